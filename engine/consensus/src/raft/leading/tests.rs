//! Tests of [`Leading`] alone. Node 1 leads the voters 1 to 3 in generation 2, and the tests play its peers and its
//! disk. Its log starts with entry 1 of the previous generation and its own entry 2, which are both durable.

use super::*;
use crate::raft::disk::DiskState;
use crate::raft::effects::{Anomaly, Effects, ReadOutcome};
use crate::raft::fixtures::{self, EntryList, clock, entry, position};
use crate::raft::membership::{Configuration, Member, PerNode};
use crate::raft::message::{AssertingMessage, ImmediateMessage};
use crate::raft::progress::Progress;
use crate::raft::read_index::ReadRequester;
use crate::raft::transfer_error::TransferError;
use crate::raft::unavailable::Unavailable;
use std::sync::Arc;
use tidelog_types::{Index, Monotonic, NodeId, Position, Ticket, WallMs};

const GENERATION: Generation = Generation(2);

/// The parts of a replica that [`Leading`] borrows.
struct Parts {
    leader: Leader,
    durability: LogDurability<EntryList>,
    membership: Membership,
    settings: Settings,
    environment: Environment,
}

impl Parts {
    /// Returns a leader that has begun round 1 at time 0.
    fn new() -> Parts {
        let settings = fixtures::settings(1);
        let local = Member { node: settings.node, added_at: Position::ZERO };
        let voters = Configuration::new(vec![NodeId(1), NodeId(2), NodeId(3)]);
        let membership = Membership::new(local, Arc::new(voters));
        let progress =
            PerNode::new(membership.peer_members(), |_| Progress::new(Index(1), Monotonic(0), None));
        let mut log = RaftLog::default();
        log.append(&entry(1, 1, 0)).unwrap();
        let mut parts = Parts {
            leader: Leader::new(Index(2), progress, Monotonic(0), settings.heartbeat),
            durability: LogDurability::new(log, GENERATION, Ticket(0)),
            membership,
            settings,
            environment: Environment::default(),
        };
        let ticket = parts.append();
        parts.durability.on_durable(ticket);
        let to_all = true;
        parts.leading().begin_round(clock(0), to_all, &mut Effects::default());
        parts.leader.mark_round_sent();
        parts
    }

    fn leading(&mut self) -> Leading<'_, EntryList> {
        Leading {
            leader: &mut self.leader,
            log: self.durability.log(),
            durability: &self.durability,
            membership: &self.membership,
            settings: &self.settings,
            environment: &self.environment,
            generation: GENERATION,
            partition: PartitionId(0),
        }
    }

    /// Appends an entry, and returns the ticket of its write.
    fn append(&mut self) -> Ticket {
        let last = self.durability.log().last();
        let entry = entry(last.index.0 + 1, GENERATION.0, last.generation.0);
        self.durability.log_mut().append(&entry).unwrap();
        self.leader.count_uncommitted(entry.record_bytes);
        self.durability.issue_ticket(GENERATION)
    }

    /// Delivers the response of `node` to a heartbeat of `round`.
    fn reply(&mut self, node: u64, round: u64, matched: u64) -> ReplyOutcome {
        let reply = AssertingMessage::HeartbeatReply {
            generation: GENERATION,
            round,
            matched: Index(matched),
            wall: WallMs(0),
            disk: DiskState::default(),
        };
        self.leading().on_reply(clock(0), NodeId(node), reply, &mut Effects::default())
    }

    /// Commits the entries that a quorum has, and returns the last of them if there are any.
    fn commit(&mut self) -> Option<Index> {
        let index = self.leading().take_committable()?;
        self.durability.log_mut().commit(index);
        Some(index)
    }
}

#[test]
fn peer_is_probed_before_it_is_sent_entries() {
    let mut parts = Parts::new();
    let next_append = |parts: &mut Parts| {
        let append = parts.leading().next_append(clock(0), NodeId(2), &mut |_, last, _| Some((last, 1)))?;
        Some((append.prev, append.count))
    };
    assert_eq!(next_append(&mut parts), Some((position(1, 1), 0)));
    assert_eq!(next_append(&mut parts), None);

    parts.reply(2, 1, 1);
    assert_eq!(next_append(&mut parts), Some((position(1, 1), 1)));
    assert_eq!(next_append(&mut parts), None);
}

#[test]
fn earlier_generation_is_committed_only_with_an_own_entry() {
    let mut parts = Parts::new();
    assert_eq!(parts.reply(2, 1, 1), ReplyOutcome::Confirmed(Index(1)));
    assert_eq!(parts.commit(), None);
    parts.reply(2, 1, 2);
    assert_eq!(parts.commit(), Some(Index(2)));
}

#[test]
fn leader_counts_its_own_entry_only_once_it_is_durable() {
    let mut parts = Parts::new();
    let ticket = parts.append();
    parts.reply(2, 1, 3);
    assert_eq!(parts.commit(), Some(Index(2)));
    parts.durability.on_durable(ticket);
    assert_eq!(parts.commit(), Some(Index(3)));
}

#[test]
fn impossible_and_unrelated_replies_do_not_count() {
    let mut parts = Parts::new();
    assert_eq!(parts.reply(2, 2, 2), ReplyOutcome::Malformed, "round 2 has not begun");
    assert_eq!(parts.reply(2, 1, 3), ReplyOutcome::Malformed, "entry 3 does not exist");
    assert_eq!(parts.reply(2, 0, 2), ReplyOutcome::Ignored, "the reply is to an earlier leadership");
    assert_eq!(parts.reply(7, 1, 2), ReplyOutcome::Ignored, "node 7 is no member");
    assert_eq!(parts.commit(), None);
}

#[test]
fn peer_that_lost_confirmed_entries_no_longer_counts() {
    let mut parts = Parts::new();
    let mut effects = Effects::default();
    parts.reply(2, 1, 2);
    parts.leading().send_heartbeats(clock(10), &mut effects);
    let rejection = AssertingMessage::AppendRejected {
        generation: GENERATION,
        prev: Index(2),
        hint: position(1, 1),
        round: 2,
        corrupt: false,
    };
    parts.leading().on_reply(clock(10), NodeId(2), rejection, &mut effects);
    let anomaly = Anomaly::PeerLostEntries { node: NodeId(2), confirmed: position(2, 2), end: Index(1) };
    assert_eq!(effects.anomalies, [anomaly]);
    assert_eq!(parts.commit(), None);
}

#[test]
fn full_leader_is_busy_until_entries_are_committed() {
    let mut parts = Parts::new();
    for _ in 1..parts.settings.uncommitted_entries_max {
        assert_eq!(parts.leading().view().check_capacity(1), Ok(()));
        parts.append();
    }
    assert_eq!(parts.leading().view().check_capacity(1), Err(Unavailable::Busy));
    parts.reply(2, 1, 2);
    parts.commit();
    assert_eq!(parts.leading().view().check_capacity(1), Ok(()));
}

#[test]
fn read_waits_for_a_round_that_began_after_it() {
    let mut parts = Parts::new();
    let mut effects = Effects::default();
    parts.reply(2, 1, 2);
    parts.commit();
    parts.leading().push_read(clock(0), ReadRequester::Local(7), &mut effects).unwrap();
    assert_eq!(effects.send_now.len(), 2, "round 2 goes to both peers");

    parts.reply(3, 1, 2);
    parts.leading().serve_reads(clock(0), &mut effects);
    assert_eq!(effects.reads, []);
    parts.reply(3, 2, 2);
    parts.leading().serve_reads(clock(0), &mut effects);
    assert_eq!(effects.reads, [(7, ReadOutcome::At(Index(2)))]);
}

#[test]
fn check_quorum_fails_an_election_timeout_after_the_last_confirmed_round() {
    let mut parts = Parts::new();
    parts.leading().send_heartbeats(clock(50), &mut Effects::default());
    parts.reply(2, 2, 2);
    assert!(parts.leading().check_quorum(clock(149)));
    assert!(!parts.leading().check_quorum(clock(150)));
}

#[test]
fn transfer_blocks_appends_until_it_times_out_and_ends_the_lease() {
    let mut parts = Parts::new();
    let mut effects = Effects::default();
    parts.reply(2, 1, 2);
    assert!(parts.leading().view().lease().is_none(), "no entry of this generation is committed");
    parts.commit();
    let mut leading = parts.leading();
    assert!(leading.view().lease().is_some());

    assert_eq!(
        leading.begin_transfer(clock(0), crate::TransferCause::Requested, None, &mut effects),
        Ok(NodeId(2))
    );
    let request = ImmediateMessage::TransferLeadership { generation: GENERATION, transfer: 1 };
    assert_eq!(effects.send_now[0].message, request);
    assert_eq!(leading.view().check_capacity(1), Err(Unavailable::Transferring));

    leading.abort_expired_transfer(clock(100), &mut effects);
    assert_eq!(effects.transfer_aborted, Some(TransferError::TimedOut(NodeId(2))));
    assert_eq!(leading.view().check_capacity(1), Ok(()));
    assert!(leading.view().lease().is_none());
}
