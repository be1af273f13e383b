//! Linearizable reads at the leader: read-index requests, and the heartbeat rounds that confirm them.
//!
//! A leader may respond from its own state only if it was still the leader at some moment after the request arrived. A
//! majority confirms this by responding to a round that began after the request. One round serves all requests that are
//! waiting when it begins. A shard heartbeat serves as well if it is sent after the request, and needs no messages for
//! this partition.
//!
//! The leader must also wait until an entry of its own generation is committed, because until then it does not know
//! which entries its predecessors committed. The number of waiting requests is bounded, and each gets exactly one
//! response. This module does not know the clients, or how rounds are sent.

use crate::raft::effects::{Effects, Outgoing, ReadOutcome};
use crate::raft::membership::Member;
use crate::raft::message::ImmediateMessage;
use std::collections::VecDeque;
use tidelog_types::{Generation, Index};

/// The maximum number of read-index requests that may wait at once.
pub const READS_MAX: usize = 16 << 10;

/// The requester of a read index.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReadRequester {
    /// The local caller, with its request number.
    Local(u64),
    /// A follower. `run_id` identifies the follower's process lifetime, and `number` the request within that lifetime
    /// ([`super::follower_reads`]).
    Peer { to: Member, run_id: u64, number: u64 },
}

impl ReadRequester {
    /// Responds with `index`, which this leader of `generation` has committed, and which covers everything acknowledged
    /// before the request arrived.
    fn respond(self, generation: Generation, index: Index, effects: &mut Effects) {
        match self {
            ReadRequester::Local(request) => effects.reads.push((request, ReadOutcome::At(index))),
            ReadRequester::Peer { to, run_id, number } => {
                let message = ImmediateMessage::ReadIndexReply { generation, run_id, number, index };
                effects.send_now.push(Outgoing { to, message });
            }
        }
    }

    /// Responds that this replica is not the leader. To a follower, the read index 0 has that meaning.
    pub(super) fn reject(self, effects: &mut Effects) {
        match self {
            ReadRequester::Local(request) => effects.reads.push((request, ReadOutcome::NotLeader)),
            ReadRequester::Peer { .. } => self.respond(Generation::ZERO, Index::ZERO, effects),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct PendingReadIndex {
    requester: ReadRequester,
    /// The first round that began after the request.
    round: u64,
    /// The number of the first shard heartbeat sent after the request, or 0 if only `round` can confirm the request.
    shard_heartbeat: u64,
    /// The read index: the response must reflect all entries up to here.
    index: Index,
}

/// The pending requests in order of arrival. Their rounds and indexes ascend.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadIndexQueue {
    waiting: VecDeque<PendingReadIndex>,
    /// The highest round awaited by a request that no shard heartbeat can confirm.
    required_round: u64,
}

impl ReadIndexQueue {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.waiting.len() >= READS_MAX
    }

    /// Queues `requester` until `round` or `shard_heartbeat` is confirmed, and `index` is committed. A
    /// `shard_heartbeat` of 0 means that only the round can confirm the request.
    pub(super) fn push(
        &mut self,
        requester: ReadRequester,
        (round, shard_heartbeat): (u64, u64),
        index: Index,
    ) {
        if shard_heartbeat == 0 {
            self.required_round = round;
        }
        self.waiting.push_back(PendingReadIndex { requester, round, shard_heartbeat, index });
    }

    /// Returns the highest round that a waiting request needs. `has_shard_heartbeat_quorum` says that a majority
    /// responds to shard heartbeats, in which case a request that a shard heartbeat can confirm needs no round. Returns
    /// `None` if no request is waiting.
    pub(super) fn round_needed(&self, has_shard_heartbeat_quorum: bool) -> Option<u64> {
        let newest_request = self.waiting.back()?;
        Some(if has_shard_heartbeat_quorum { self.required_round } else { newest_request.round })
    }

    /// Responds to the requests that are confirmed, and whose index is at or below `high_water`. `confirmed_round` and
    /// `confirmed_heartbeat` are the newest round and the newest shard heartbeat that a majority has acknowledged.
    pub(super) fn release_confirmed(
        &mut self,
        (confirmed_round, confirmed_heartbeat): (u64, u64),
        (generation, high_water): (Generation, Index),
        effects: &mut Effects,
    ) {
        let is_confirmed = |read: &PendingReadIndex| {
            read.round <= confirmed_round || (1..=confirmed_heartbeat).contains(&read.shard_heartbeat)
        };
        while let Some(read) =
            self.waiting.front().filter(|read| is_confirmed(read) && read.index <= high_water)
        {
            read.requester.respond(generation, read.index, effects);
            self.waiting.pop_front();
        }
    }

    /// Rejects all requests, because the leadership was lost.
    pub(super) fn reject_all(&mut self, effects: &mut Effects) {
        tidelog_types::Branch::WaitingReadsRejected.mark_if(!self.waiting.is_empty());
        self.waiting.drain(..).for_each(|read| read.requester.reject(effects));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn committed(high_water: u64) -> (Generation, Index) {
        (Generation(1), Index(high_water))
    }

    #[test]
    fn read_waits_for_its_round_and_its_index() {
        // The pairs are (round, shard heartbeat). These reads have no shard heartbeat, so only a round confirms them.
        let mut reads = ReadIndexQueue::default();
        let mut effects = Effects::default();
        reads.push(ReadRequester::Local(1), (5, 0), Index(3));
        reads.push(ReadRequester::Local(2), (5, 0), Index(3));
        reads.push(ReadRequester::Local(3), (6, 0), Index(4));
        assert_eq!(reads.round_needed(true), Some(6));
        reads.release_confirmed((5, 0), committed(2), &mut effects);
        reads.release_confirmed((4, 9), committed(3), &mut effects);
        assert!(effects.reads.is_empty());
        reads.release_confirmed((5, 9), committed(9), &mut effects);
        assert_eq!(effects.reads, [(1, ReadOutcome::At(Index(3))), (2, ReadOutcome::At(Index(3)))]);
        effects.reads.clear();
        reads.reject_all(&mut effects);
        assert_eq!(effects.reads, [(3, ReadOutcome::NotLeader)]);
        assert_eq!(reads.round_needed(true), None);
    }

    #[test]
    fn acked_shard_heartbeat_confirms_read_without_round() {
        // The first read waits for round 5 or shard heartbeat 70, and the heartbeat is acknowledged first. For the
        // second read, the round is acknowledged first.
        let mut reads = ReadIndexQueue::default();
        let mut effects = Effects::default();
        reads.push(ReadRequester::Local(1), (5, 70), Index(3));
        assert_eq!((reads.round_needed(true), reads.round_needed(false)), (Some(0), Some(5)));
        reads.release_confirmed((4, 69), committed(3), &mut effects);
        assert!(effects.reads.is_empty());
        reads.release_confirmed((4, 70), committed(3), &mut effects);
        assert_eq!(effects.reads, [(1, ReadOutcome::At(Index(3)))]);
        reads.push(ReadRequester::Local(2), (5, 71), Index(3));
        reads.release_confirmed((5, 0), committed(3), &mut effects);
        assert_eq!(effects.reads.len(), 2);
    }
}
