//! Linearizable reads at a replica that does not lead.
//!
//! The replica asks the leader for a read index, which covers everything acknowledged before the request was sent. The
//! local log serves the read once it is committed up to that index. One request (a `ReadIndexRequest`) serves all reads that
//! arrived before it was sent. While a request is in flight, the next one waits for its answer, but only briefly,
//! because the answer may be lost.
//!
//! A request carries an id of this replica's run (`run_id`) and a number. Neither is ever reused. An answer counts only
//! for reads that arrived before its request was sent. A late answer, or one for an earlier process of this node, may
//! be older than the state that a read must reflect.
//!
//! Requests and answers may be lost, and leaders change. So the request is repeated as long as a read waits. The caller
//! cancels a read with [`crate::Observation::ReadCancelled`].

use crate::effects::{Effects, ReadOutcome};
use crate::proposal::Refused;
use crate::replica::READS_MAX;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Generation, Index, Monotonic, NodeId};

/// The most requests that await an answer. Beyond it, the oldest are dropped.
const QUESTIONS_MAX: usize = 32;
/// A request is repeated after the election time-out divided by this.
const ASKS_IN_TIMEOUT: u32 = 4;
/// New reads wait for the answer to an earlier request for at most the heartbeat interval divided by this.
const ASKS_IN_HEARTBEAT: u32 = 8;

#[derive(Clone, Copy, Debug)]
struct ReadIndexRequest {
    number: u64,
    to: NodeId,
    sent: Monotonic,
}

/// The reads at a follower that wait for a read index, or for its commit.
#[derive(Clone, Debug, Default)]
pub(super) struct FollowerReads {
    /// The number of requests sent so far.
    asked: u64,
    /// Maps the caller's number of each read to the first request sent after the read arrived.
    waiting: BTreeMap<u64, u64>,
    /// Reads with an answer: the index that must be committed here, the caller's number, and the request's sending
    /// time.
    answered: BTreeSet<(Index, u64, Monotonic)>,
    questions: VecDeque<ReadIndexRequest>,
    /// The leadership that was asked last.
    leadership: (Option<NodeId>, Generation),
    /// The time of the next request, if a read still waits then.
    again: Monotonic,
    /// The time until which new reads wait for the answer to the request in flight.
    free_at: Monotonic,
    /// The entries committed here cover everything acknowledged before this time.
    fresh: Option<Monotonic>,
}

impl ConstDefault for FollowerReads {
    const UNUSED: &FollowerReads = &FollowerReads {
        asked: 0,
        waiting: BTreeMap::new(),
        answered: BTreeSet::new(),
        questions: VecDeque::new(),
        leadership: (None, Generation::ZERO),
        again: Monotonic(0),
        free_at: Monotonic(0),
        fresh: None,
    };
}

impl FollowerReads {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.answered.is_empty()
    }

    /// Whether a read waits for a read index.
    pub(super) fn wants_index(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The time of the next request, if a read still waits then.
    pub(super) fn deadline(&self) -> Monotonic {
        self.again
    }

    pub(super) fn fresh(&self) -> Option<Monotonic> {
        self.fresh
    }

    /// Records that the entries committed here cover everything acknowledged before `time`.
    pub(super) fn note_fresh(&mut self, time: Option<Monotonic>) {
        self.fresh = self.fresh.max(time);
    }

    /// Queues a read under the caller's number, unless too many are pending.
    pub(super) fn push(&mut self, request: u64) -> Result<(), Refused> {
        if self.waiting.len() + self.answered.len() >= READS_MAX {
            return Err(Refused::Busy);
        }
        if self.waiting.last_key_value().is_none_or(|(_, question)| *question <= self.asked) {
            self.again = self.free_at;
        }
        self.waiting.insert(request, self.asked + 1);
        Ok(())
    }

    pub(super) fn cancel(&mut self, request: u64) {
        if self.waiting.remove(&request).is_none() {
            self.answered.retain(|(_, answered, _)| *answered != request);
        }
    }

    /// Returns the number of a new request to the `leader` of `generation`, if one is due.
    pub(super) fn ask(
        &mut self,
        now: Monotonic,
        leader: NodeId,
        generation: Generation,
        heartbeat: Duration,
        election_timeout: Duration,
    ) -> Option<u64> {
        let leadership = (Some(leader), generation);
        if now < self.again && self.leadership == leadership {
            return None;
        }
        let pause = heartbeat.max(election_timeout / ASKS_IN_TIMEOUT);
        (self.leadership, self.again) = (leadership, now.after(pause));
        self.asked += 1;
        if self.questions.len() >= QUESTIONS_MAX {
            self.questions.pop_front();
        }
        self.questions.push_back(ReadIndexRequest { number: self.asked, to: leader, sent: now });
        self.free_at = now.after(heartbeat / ASKS_IN_HEARTBEAT);
        Some(self.asked)
    }

    /// Handles the answer of `from` to the request `number`. Returns true if `index` is a read index for that request.
    pub(super) fn answer(
        &mut self,
        now: Monotonic,
        from: NodeId,
        number: u64,
        index: Index,
        heartbeat: Duration,
    ) -> bool {
        let known = |question: &&ReadIndexRequest| question.number == number && question.to == from;
        let Some(question) = self.questions.iter().find(known).copied() else { return false };
        if index == Index::ZERO {
            // The responder is not the leader. The new leader will be known soon.
            self.questions.retain(|question| question.number != number);
            self.again = self.again.min(now.after(heartbeat));
            return false;
        }
        self.questions.retain(|question| question.number > number);
        if number == self.asked {
            (self.free_at, self.again) = (Monotonic(0), Monotonic(0)); // reads that arrived since need not wait
        }
        let served: Vec<u64> = self
            .waiting
            .iter()
            .take_while(|(_, first)| **first <= number)
            .map(|(request, _)| *request)
            .collect();
        for request in served {
            self.waiting.remove(&request);
            self.answered.insert((index, request, question.sent));
        }
        true
    }

    /// Repeats the request at once, because the channel to the leader changed and messages may be lost.
    pub(super) fn ask_again(&mut self) {
        self.again = Monotonic(0);
    }

    /// Answers the reads whose index is at most `mark`, the local commit index.
    #[inline(never)]
    pub(super) fn reach(&mut self, mark: Index, effects: &mut Effects) {
        while let Some((index, request, sent)) = self.answered.first().copied().filter(|(at, ..)| *at <= mark)
        {
            self.answered.pop_first();
            self.fresh = self.fresh.max(Some(sent));
            effects.reads.push((request, ReadOutcome::At(index)));
        }
    }

    /// Refuses all reads because this replica became leader. The callers must repeat them as leader reads.
    pub(super) fn refuse_all(&mut self, effects: &mut Effects) {
        let waiting = core::mem::take(&mut self.waiting).into_keys();
        let answered = core::mem::take(&mut self.answered).into_iter().map(|(_, request, _)| request);
        effects.reads.extend(waiting.chain(answered).map(|request| (request, ReadOutcome::NotLeader)));
        self.questions.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: NodeId = NodeId(2);
    const HEARTBEAT: Duration = Duration::from_nanos(80);

    fn ask(reads: &mut FollowerReads, now: u64) -> Option<u64> {
        reads.ask(Monotonic(now), LEADER, Generation(1), HEARTBEAT, HEARTBEAT * 10)
    }

    #[test]
    fn an_answer_serves_only_the_reads_that_arrived_before_its_request() {
        let (mut reads, mut effects) = (FollowerReads::default(), Effects::default());
        reads.push(1).unwrap();
        assert_eq!(ask(&mut reads, 5), Some(1));
        reads.push(2).unwrap();
        assert_eq!(ask(&mut reads, 6), None, "the second read waits for the first answer");
        assert!(!reads.answer(Monotonic(7), NodeId(3), 1, Index(4), HEARTBEAT), "that node was not asked");
        assert!(reads.answer(Monotonic(7), LEADER, 1, Index(4), HEARTBEAT));
        reads.reach(Index(3), &mut effects);
        assert!(effects.reads.is_empty());
        reads.reach(Index(9), &mut effects);
        assert_eq!(effects.reads, [(1, ReadOutcome::At(Index(4)))]);
        assert_eq!((reads.fresh(), ask(&mut reads, 7)), (Some(Monotonic(5)), Some(2)));
    }
}
