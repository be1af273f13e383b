//! Trials: events that happen to a copy of a replica or of the world, which is checked and then discarded.
//!
//! A forged message, a disk that goes back in time or a careless recovery voids the invariants that compare nodes. But
//! the documents still promise how one replica reacts. A trial checks that promise in any state that a run reaches, and
//! the run continues as if nothing had happened.

use super::{Body, ELECTION_TIMEOUT, HEARTBEAT_INTERVAL, World, reconfigurations};
use core::time::Duration;
use tidelog_consensus::{
    AssertingMessage, DiskState, Effects, Entries, ImmediateMessage, Input, LogOpKind, Member, Message,
    Observation, Replica,
};
use tidelog_types::{Clock, Generation, Index, NodeId, Offset};

/// The most by which the messages of one node may raise a replica's generation in an election timeout.
const GENERATION_STEP_MAX: u64 = 1 << 20;

/// The amounts that a forger adds to the fields of a packet.
#[derive(Clone, Copy, Debug)]
pub struct Forgery {
    pub generation: u64,
    pub offset: i64,
}

impl World {
    /// Returns a copy of the running replica of node `id`.
    fn copy_of(&self, id: u64) -> Option<Replica> {
        self.node(id).replica.clone()
    }

    /// Tries a forged version of each packet in flight from `from` to `to`. The generation must rise only by a bounded
    /// step, and the offsets must stay without gaps.
    pub fn try_forgery(&self, from: u64, to: u64, forgery: Forgery) {
        let event = &self.event;
        let disk = &self.node(to).disk;
        for packet in self.wire.iter().filter(|packet| (packet.from, packet.to) == (from, to)) {
            let (Body::Raft(mut message), Some(mut replica)) = (packet.message.clone(), self.copy_of(to))
            else {
                continue;
            };
            let generation = match &mut message {
                Message::Immediate(ImmediateMessage::Append(append)) => &mut append.generation,
                Message::Immediate(ImmediateMessage::Heartbeat { generation, .. })
                | Message::Asserting(
                    AssertingMessage::Vote { generation, .. }
                    | AssertingMessage::AppendReply { generation, .. }
                    | AssertingMessage::HeartbeatReply { generation, .. },
                ) => generation,
                _ => continue,
            };
            generation.0 = generation.0.saturating_add(forgery.generation);
            let mut metas = Vec::from_iter(packet.entries.iter().map(|entry| entry.meta));
            for meta in &mut metas {
                meta.offset = Offset(meta.offset.0.saturating_add_signed(forgery.offset));
            }
            let changes = reconfigurations(&packet.entries);
            let entries = Entries { metas: &metas, changes: &changes, snapshot_point: None };
            let sender = Member { node: NodeId(from), added_at: packet.added_at.0 };
            let generation_max = replica.generation().0 + GENERATION_STEP_MAX;
            let mut effects = Effects::default();
            replica.step(self.clock(to), sender, message, entries, &mut effects);
            assert!(
                replica.generation().0 <= generation_max,
                "invariant 17, {event}: one message raises the generation of node {to} beyond the bound"
            );
            for op in effects.log_ops {
                // A replica knows where its log ends only if it could read the previous entry.
                if let LogOpKind::Append { first, .. } = op.kind
                    && first.prev() > self.replica(to).log().snapshot_point().index
                    && !self.replica(to).log().is_corrupt()
                {
                    let end = disk.entry(first.prev()).map(|previous| previous.meta.offsets().end);
                    assert!(
                        metas.iter().any(|meta| meta.position.index == first && Some(meta.offset) == end),
                        "invariant 40, {event}: node {to} accepts an entry that does not begin at its end"
                    );
                }
            }
        }
    }

    /// Tries to exclude node `id`, which must then neither lead nor campaign.
    pub fn try_exclusion(&self, id: u64) {
        let Some(mut replica) = self.copy_of(id) else { return };
        let clock = self.clock(id);
        let mut effects = Effects::default();
        replica.observe(clock.now, Observation::Excluded);
        if replica.deadline_before(clock.now.after(ELECTION_TIMEOUT)) <= clock.now {
            replica.tick(clock, &mut effects);
        }
        assert!(
            !replica.is_leader() && effects.log_ops.is_empty(),
            "invariant 20, {}: node {id} leads or campaigns although it is excluded",
            self.event
        );
    }

    /// Tries to restart node `id` on its saved disk. If that lacks an entry which the node has confirmed to the leader,
    /// and which the leader retains, then the leader must notice.
    pub fn try_rollback(&self, id: u64) {
        let node = self.node(id);
        let (Some(leader), Some(saved)) = (self.leader().filter(|leader| *leader != id), &node.saved_disk)
        else {
            return;
        };
        let mut world = self.clone();
        let confirmed = world.follower(leader, id).map_or(Index::ZERO, |follower| follower.confirmed);
        let replica = self.replica(leader);
        if !replica.configuration().contains(Member { node: NodeId(id), added_at: saved.added_at })
            || replica.status().transferring_to.is_some()
            || saved.added_at != node.disk.added_at
            || saved.durable.len() as u64 >= confirmed.0
            || confirmed <= replica.log().snapshot_point().index
        {
            return;
        }
        world.node_mut(leader).health = DiskState::default();
        world.wire.clear();
        world.roll_back(id);
        world.node_mut(id).machine = None;
        world.start(id);
        // Only the rejection of a later round proves the loss.
        world.advance_time(HEARTBEAT_INTERVAL * 3);
        world.tick(leader);
        world.heal_link(leader, id);
        world.settle(&[leader, id]);
        let mut peers = world.node(leader).replica.iter().flat_map(|replica| replica.followers());
        assert!(
            peers.all(|peer| peer.node.0 != id || peer.lost_entries),
            "invariant 20, {}: leader {leader} does not notice that node {id} has lost confirmed entries",
            self.event
        );
    }

    /// Tries the steps of a recovery on the node `chosen`, as node `id` sees them after hearing nothing for `silence`.
    /// The operator's last step names a generation that is `error` above the prepared one.
    pub fn try_recovery(&self, id: u64, chosen: u64, silence: Duration, error: i64) {
        let event = &self.event;
        let Some(mut replica) = self.copy_of(id) else { return };
        let after = |duration| Clock { now: self.now.after(duration), ..self.clock(id) };
        replica.tick(after(silence.min(ELECTION_TIMEOUT * 2)), &mut Effects::default());
        let clock = after(silence);
        let old_generation = replica.generation();
        let prepared = old_generation.plus_recovery_epochs(2);
        if replica.prepare_recovery(clock, prepared, NodeId(chosen), &mut Effects::default()).is_err() {
            return;
        }
        assert!(
            clock.now.since(self.node(id).witness.had_leader_at) >= ELECTION_TIMEOUT * 10,
            "invariant 7, {event}: node {id} takes part in a recovery although it recently had a leader"
        );
        let mut effects = Effects::default();
        if chosen == id {
            let end =
                replica.durability().recoverable_end(replica.environment()).unwrap_or(replica.log().last());
            let named = Generation(prepared.0.saturating_add_signed(error));
            if replica.recover_as_sole_voter(clock, end, named, &[], &mut Effects::default()).is_err() {
                return;
            }
            assert!(error == 0, "invariant 4, {event}: node {id} recovers from an unprepared generation");
            for (peer, node) in self.nodes.iter().filter(|(peer, _)| **peer != id) {
                if let Some(meta) = node.disk.snapshot_meta() {
                    replica.handle(clock, Input::Snapshot(NodeId(*peer), &meta), &mut effects);
                }
            }
            assert!(effects.log_ops.is_empty(), "invariant 8, {event}: node {id} changes the chosen log");
        }
        // The lost replicas return, with their packets in flight and with a new campaign.
        let campaign =
            ImmediateMessage::PreVote { generation: old_generation.next(), last: replica.log().last() };
        let members = replica.peers().iter().filter_map(|peer| replica.configuration().member(*peer));
        let mut messages = Vec::from_iter(members.map(|from| (from, Message::Immediate(campaign.clone()))));
        for packet in self.wire.iter().filter(|packet| packet.to == id && packet.entries.is_empty()) {
            if let Body::Raft(message) = &packet.message
                && message.generation().recovery_epoch() <= old_generation.recovery_epoch()
            {
                messages.push((
                    Member { node: NodeId(packet.from), added_at: packet.added_at.0 },
                    message.clone(),
                ));
            }
        }
        for (from, message) in messages {
            replica.step(clock, from, message, Entries::default(), &mut effects);
        }
        assert!(
            effects.log_ops.is_empty() && effects.send_now.is_empty() && effects.send_when_durable.is_empty(),
            "invariant 15, {event}: node {id} reacts to the lost replicas during a recovery"
        );
    }

    /// Asks node `id` for the snapshot points that peers could need, as it is and as a log-only replica.
    pub fn try_snapshot_points(&self, id: u64) {
        let event = &self.event;
        let Some(mut log_only) = self.copy_of(id) else { return };
        let environment = log_only.environment_mut();
        (environment.is_log_only, environment.has_state_machine) = (true, false);
        let (replica, disk) = (self.replica(id), &self.node(id).disk);
        let last_removed = replica.log().snapshot_point().index;
        let high_water = replica.watermarks().high_water;
        // A replica that could lead, and whose disk does not lag, can let any peer catch up.
        let must_supply = self.kind.retains_records()
            && disk.pending_count() == 0
            && disk.covered_to <= high_water
            && replica.log().configured_at().index <= high_water
            && replica.first_blocking_entry().is_none();
        for removed in (last_removed.0.max(1)..=high_water.0).map(Index) {
            let point = replica.snapshot_point(removed);
            assert!(
                point.is_some() || !must_supply,
                "invariant 18, {event}: node {id} has no snapshot point for a peer that has removed entry {removed}"
            );
            if let Some(point) = &point
                && let Some(configuration) = point.configuration()
            {
                assert!(
                    *configuration == self.configuration_at(id, point.start().index),
                    "invariant 18, {event}: a snapshot point of node {id} has the wrong members: {configuration:?}"
                );
            }
        }
        assert!(
            log_only.snapshot_point(Index::ZERO).is_none_or(|point| point.start().index <= last_removed),
            "invariant 48, {event}: as a log-only replica, node {id} would skip entries that it retains"
        );
    }
}
