//! Tests of Raft alone, on three replicas whose entries are plain numbers. The transcripts and the model checker in
//! `tests/it` test the protocol in more depth, together with the partition on top of it.

use super::fixtures::{self, ELECTION_TIMEOUT, EntryList, clock, entry, position};
use super::log::derived::blank_entry;
use super::*;
use std::collections::VecDeque;
use tidelog_types::{EntryMeta, RecordKind};

/// A message in flight between two replicas, which are named by their *slots* (indexes in [`Cluster::replicas`]).
struct Packet {
    from: usize,
    to: usize,
    message: Message,
    entries: Vec<EntryMeta>,
    snapshot_point: Option<SnapshotPoint<EntryList>>,
}

/// Three voters whose disks complete every write at once.
struct Cluster {
    replicas: Vec<Raft<EntryList>>,
    network: VecDeque<Packet>,
    /// The replica that can neither send nor receive.
    isolated: Option<usize>,
    now_ms: u64,
}

fn slot_of(member: Member) -> usize {
    usize::try_from(member.node.0 - 1).unwrap()
}

impl Cluster {
    /// Starts a cluster, and runs it until it has a leader.
    fn new() -> Cluster {
        let members = Configuration::new(vec![NodeId(1), NodeId(2), NodeId(3)]);
        let replicas = (1..=3).map(|node| fixtures::start(node, members.clone(), &[])).collect();
        let mut cluster = Cluster { replicas, network: VecDeque::new(), isolated: None, now_ms: 0 };
        cluster.settle();
        cluster
    }

    /// Returns the only leader that is not isolated.
    fn leader(&self) -> usize {
        let is_leader = |slot: &usize| self.replicas[*slot].is_leader() && self.isolated != Some(*slot);
        let leaders: Vec<usize> = (0..3).filter(is_leader).collect();
        assert_eq!(leaders.len(), 1, "leaders: {leaders:?}");
        leaders[0]
    }

    /// Gives the replica in slot `from` one input, and performs the effects as a shard would.
    fn input<T>(
        &mut self,
        from: usize,
        input: impl FnOnce(&mut Raft<EntryList>, Clock, &mut Effects) -> T,
    ) -> T {
        let raft = &mut self.replicas[from];
        let clock = clock(self.now_ms);
        let mut effects = Effects::default();
        let result = input(raft, clock, &mut effects);
        // Reporting the newest write as durable completes all earlier writes too, and may cause further writes.
        while let Some(newest_op) = core::mem::take(&mut effects.log_ops).pop() {
            raft.on_durable(clock, newest_op.ticket, &mut effects);
        }
        let mut send = |to, message, entries, snapshot_point| {
            self.network.push_back(Packet { from, to: slot_of(to), message, entries, snapshot_point });
        };
        for Outgoing { to, message } in effects.send_now {
            send(to, Message::Immediate(message), Vec::new(), None);
        }
        for (_, Outgoing { to, message }) in effects.send_when_durable {
            if raft.release(&message) {
                send(to, Message::Asserting(message), Vec::new(), None);
            }
        }
        for to in raft.membership.peer_members().collect::<Vec<_>>() {
            if let Some((message, point)) =
                raft.leading().and_then(|mut leading| leading.take_snapshot_point(clock, to.node, || true))
            {
                send(to, Message::Immediate(message), Vec::new(), point);
            }
            while let Some(append) = raft.leading().and_then(|mut leading| {
                leading.next_append(clock, to.node, &mut |_, last, _| Some((last, 1)))
            }) {
                let entries =
                    raft.log().derived().read(append.prev.index.next(), append.prev.index.plus(append.count));
                send(to, Message::Immediate(ImmediateMessage::Append(append)), entries, None);
            }
        }
        result
    }

    /// Runs the timers and delivers the messages for twenty election timeouts.
    fn settle(&mut self) {
        for _ in 0..20 * ELECTION_TIMEOUT.as_millis() {
            self.now_ms += 1;
            (0..3).for_each(|slot| self.input(slot, Raft::tick));
            while let Some(Packet { from, to, message, entries, snapshot_point }) = self.network.pop_front() {
                if self.isolated != Some(from) && self.isolated != Some(to) {
                    let sender = self.replicas[from].member();
                    let entries =
                        Entries { snapshot_point: snapshot_point.as_ref(), ..Entries::from_metas(&entries) };
                    self.input(to, |raft, clock, effects| {
                        raft.step(clock, sender, message, entries, effects)
                    });
                }
            }
        }
    }

    fn propose(&mut self, slot: usize, value: u32) -> Result<Position, Unavailable> {
        self.input(slot, |raft, clock, effects| {
            let entry = EntryMeta { payload_crc: value, ..blank_entry(RecordKind::Data, 1, false) };
            raft.begin_proposals(clock, effects)?;
            raft.leading_view().unwrap().check_capacity(entry.record_bytes)?;
            Ok(raft.append_control_entry(clock, entry, effects).position)
        })
    }

    /// Asserts that every replica has exactly these values, and has committed its entire log.
    #[track_caller]
    fn assert_committed(&self, values: &[u32]) {
        for raft in &self.replicas {
            assert_eq!(raft.log().derived().values(), values);
            assert_eq!(raft.watermarks().high_water, raft.log().last().index);
        }
    }
}

#[test]
fn only_the_leader_takes_proposals_and_all_replicas_commit_them() {
    let mut cluster = Cluster::new();
    let leader = cluster.leader();
    let hint = Some(cluster.replicas[leader].member().node);
    assert_eq!(cluster.propose((leader + 1) % 3, 9), Err(Unavailable::NotLeader { hint }));
    for value in [1, 2, 3] {
        cluster.propose(leader, value).unwrap();
    }
    cluster.settle();
    cluster.assert_committed(&[1, 2, 3]);
}

#[test]
fn new_leader_truncates_uncommitted_entries_and_their_derived_state() {
    let mut cluster = Cluster::new();
    let old_leader = cluster.leader();
    cluster.propose(old_leader, 1).unwrap();
    cluster.settle();
    cluster.isolated = Some(old_leader);
    // Without a quorum, the leader takes entries only up to `uncommitted_entries_max`, which is 8.
    let accepted_count = (100..200).take_while(|value| cluster.propose(old_leader, *value).is_ok()).count();
    assert_eq!((accepted_count, cluster.propose(old_leader, 0)), (8, Err(Unavailable::Busy)));
    cluster.settle();
    cluster.propose(cluster.leader(), 2).unwrap();
    cluster.isolated = None;
    cluster.settle();
    cluster.assert_committed(&[1, 2]);
}

#[test]
fn lagging_replica_gets_derived_state_from_snapshot() {
    // While one replica is isolated, the leader takes a snapshot and removes the entries that the snapshot covers.
    let mut cluster = Cluster::new();
    let leader = cluster.leader();
    let lagging = (leader + 1) % 3;
    cluster.isolated = Some(lagging);
    let snapshot_position = cluster.propose(leader, 1).unwrap();
    cluster.settle();
    for input in
        [Input::SnapshotTaken(snapshot_position), Input::RaiseLowWater(snapshot_position.index.next())]
    {
        cluster.input(leader, |raft, clock, effects| raft.handle(clock, input, effects));
    }
    cluster.propose(leader, 2).unwrap();
    cluster.isolated = None;
    cluster.settle();
    assert!(cluster.replicas[lagging].status().needs_snapshot);
    let meta = cluster.replicas[leader].snapshot_meta_at(snapshot_position.index).unwrap();
    let sender = cluster.replicas[leader].member().node;
    cluster
        .input(lagging, |raft, clock, effects| raft.handle(clock, Input::Snapshot(sender, &meta), effects));
    (0..2).for_each(|_| cluster.settle()); // the leader's probes have backed off to 32 election timeouts
    assert_eq!(cluster.replicas[lagging].log().snapshot_point(), snapshot_position);
    cluster.assert_committed(&[1, 2]);
}

#[test]
fn commit_learned_from_peer_covers_only_matching_entries() {
    // The replica has two entries of generation 1, and `node` reports that the entry at `committed` is committed.
    let high_water_after = |node, committed| {
        let mut raft =
            fixtures::start(1, Configuration::new(vec![NodeId(3)]), &[entry(1, 1, 0), entry(2, 1, 1)]);
        let from = Member { node: NodeId(node), added_at: Position::ZERO };
        raft.learn_commit(from, committed, &mut Effects::default());
        raft.log().high_water().0
    };
    assert_eq!([1, 2, 9].map(|index| high_water_after(3, position(index, 1))), [1, 2, 2]);
    assert_eq!(
        [2, 9].map(|index| high_water_after(3, position(index, 2))),
        [0, 0],
        "a later leader may have replaced them"
    );
    assert_eq!(high_water_after(7, position(2, 1)), 0, "node 7 is not a member");
}
