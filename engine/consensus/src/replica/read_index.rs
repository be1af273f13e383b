//! Linearizable reads at the leader: read-index requests, and the rounds that confirm them.
//!
//! A leader may answer from its own state only if it was still the leader at some moment after the request arrived. A
//! majority proves this by answering a round that began after the request. One round serves all requests that wait when
//! it begins. A shard heartbeat sent after the request serves as well, and needs no messages of this partition.
//!
//! The leader must also wait until an entry of its own generation is committed. Until then it does not know which
//! entries its predecessors committed. The number of waiting requests is bounded, and each is answered exactly once.
//! This module does not know the clients, or how rounds are sent.

use crate::effects::{Effects, Outgoing, ReadOutcome};
use crate::membership::Member;
use crate::message::FreeMessage;
use std::collections::VecDeque;
use tidelog_types::{Generation, Index};

/// Most requests that wait at once.
pub const READS_MAX: usize = 16 << 10;

/// The requester of a read index.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReadRequester {
    /// The local caller, with its request number.
    Own(u64),
    /// A follower, with the id of its request ([`super::follower_reads`]).
    Peer { to: Member, run_id: u64, number: u64 },
}

impl ReadRequester {
    /// Answers with `index`, which this leader of `generation` has committed, and which covers everything acknowledged
    /// before the request arrived.
    fn answer(self, generation: Generation, index: Index, effects: &mut Effects) {
        match self {
            ReadRequester::Own(request) => effects.reads.push((request, ReadOutcome::At(index))),
            ReadRequester::Peer { to, run_id, number } => {
                let message = FreeMessage::ReadIndexReply { generation, run_id, number, index };
                effects.send_now.push(Outgoing { to, message });
            }
        }
    }

    /// Answers that this replica is not the leader.
    pub(super) fn refuse(self, effects: &mut Effects) {
        match self {
            ReadRequester::Own(request) => effects.reads.push((request, ReadOutcome::NotLeader)),
            ReadRequester::Peer { .. } => self.answer(Generation::ZERO, Index::ZERO, effects),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct PendingReadIndex {
    reader: ReadRequester,
    /// The first round begun after the request.
    round: u64,
    /// The first shard heartbeat sent after the request, or 0 if only the round can confirm it.
    shard_heartbeat: u64,
    /// The answer must include everything up to here.
    index: Index,
}

/// The pending requests in order of arrival. Their rounds and indexes ascend.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadIndexQueue {
    waiting: VecDeque<PendingReadIndex>,
    /// The highest round awaited by a request that no shard heartbeat can confirm.
    by_round: u64,
}

impl ReadIndexQueue {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.waiting.len() >= READS_MAX
    }

    /// Queues `reader` until `round` or `shard_heartbeat` is confirmed, and `index` is committed.
    pub(super) fn push(&mut self, reader: ReadRequester, (round, shard_heartbeat): (u64, u64), index: Index) {
        if shard_heartbeat == 0 {
            self.by_round = round;
        }
        self.waiting.push_back(PendingReadIndex { reader, round, shard_heartbeat, index });
    }

    /// Returns the highest round that a request needs. With `by_shard_heartbeats`, a majority answers shard heartbeats, and
    /// requests that these can confirm need no round.
    pub(super) fn round_wanted(&self, by_shard_heartbeats: bool) -> Option<u64> {
        let last = self.waiting.back()?;
        Some(if by_shard_heartbeats { self.by_round } else { last.round })
    }

    /// Answers the requests that are confirmed by `round` or `shard_heartbeat`, and committed at `high_water`.
    pub(super) fn answer(
        &mut self,
        (round, shard_heartbeat): (u64, u64),
        (generation, high_water): (Generation, Index),
        effects: &mut Effects,
    ) {
        let is_led = |read: &PendingReadIndex| {
            read.round <= round || (1..=shard_heartbeat).contains(&read.shard_heartbeat)
        };
        while let Some(read) = self.waiting.front().filter(|read| is_led(read) && read.index <= high_water) {
            read.reader.answer(generation, read.index, effects);
            self.waiting.pop_front();
        }
    }

    /// Refuses all requests, because leadership was lost.
    pub(super) fn refuse_all(&mut self, effects: &mut Effects) {
        tidelog_types::Branch::WaitingReadsRefused.mark_if(!self.waiting.is_empty());
        self.waiting.drain(..).for_each(|read| read.reader.refuse(effects));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(high_water: u64) -> (Generation, Index) {
        (Generation(1), Index(high_water))
    }

    #[test]
    fn a_request_needs_its_round_and_its_index() {
        let (mut reads, mut effects) = (ReadIndexQueue::default(), Effects::default());
        reads.push(ReadRequester::Own(1), (5, 0), Index(3));
        reads.push(ReadRequester::Own(2), (5, 0), Index(3));
        reads.push(ReadRequester::Own(3), (6, 0), Index(4));
        assert_eq!(reads.round_wanted(true), Some(6));
        reads.answer((5, 0), at(2), &mut effects);
        reads.answer((4, 9), at(3), &mut effects);
        assert!(effects.reads.is_empty());
        reads.answer((5, 9), at(9), &mut effects);
        assert_eq!(effects.reads, [(1, ReadOutcome::At(Index(3))), (2, ReadOutcome::At(Index(3)))]);
        effects.reads.clear();
        reads.refuse_all(&mut effects);
        assert_eq!(effects.reads, [(3, ReadOutcome::NotLeader)]);
        assert_eq!(reads.round_wanted(true), None);
    }

    #[test]
    fn an_answered_beat_serves_as_well_as_a_round() {
        let (mut reads, mut effects) = (ReadIndexQueue::default(), Effects::default());
        reads.push(ReadRequester::Own(1), (5, 70), Index(3));
        assert_eq!((reads.round_wanted(true), reads.round_wanted(false)), (Some(0), Some(5)));
        reads.answer((4, 69), at(3), &mut effects);
        assert!(effects.reads.is_empty());
        reads.answer((4, 70), at(3), &mut effects);
        assert_eq!(effects.reads, [(1, ReadOutcome::At(Index(3)))]);
        reads.push(ReadRequester::Own(2), (5, 71), Index(3));
        reads.answer((5, 0), at(3), &mut effects);
        assert_eq!(effects.reads.len(), 2);
    }
}
