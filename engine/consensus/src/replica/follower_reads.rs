//! Linearizable reads at a replica that does not lead.
//!
//! The replica asks the leader for a read index, which covers everything acknowledged before the request was sent. The
//! local log serves the read once it is committed up to that index. One request (a `Question`) serves all reads that
//! arrived before it was sent. While a request is in flight, the next one waits for its answer, but only briefly,
//! because the answer may be lost.
//!
//! A request carries an id of this replica's run (`life`) and a number. Neither is ever reused. An answer counts only
//! for reads that arrived before its request was sent. A late answer, or one for an earlier process of this node, may
//! be older than the state that a read must reflect.
//!
//! Requests and answers may be lost, and leaders change. So the request is repeated as long as a read waits. The caller
//! cancels a read with [`Replica::forget_read`].

use super::{Replica, State};
use crate::effects::{Effects, Outgoing, ReadOutcome};
use crate::membership::Member;
use crate::message::Free;
use crate::proposal::Refused;
use crate::replica::READS_MAX;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tidelog_types::memory::Unused;
use tidelog_types::{Clock, Generation, Index, Monotonic, NodeId};

/// The most requests that await an answer. Beyond it, the oldest are dropped.
const QUESTIONS_MAX: usize = 32;
/// A request is repeated after the election time-out divided by this.
const ASKS_IN_TIMEOUT: u32 = 4;
/// New reads wait for the answer to an earlier request for at most the heartbeat interval divided by this.
const ASKS_IN_HEARTBEAT: u32 = 8;

#[derive(Clone, Copy, Debug)]
struct Question {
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
    questions: VecDeque<Question>,
    /// The leadership that was asked last.
    leadership: (Option<NodeId>, Generation),
    /// The time of the next request, if a read still waits then.
    again: Monotonic,
    /// The time until which new reads wait for the answer to the request in flight.
    free_at: Monotonic,
    /// The entries committed here cover everything acknowledged before this time.
    fresh: Option<Monotonic>,
}

impl Unused for FollowerReads {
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
    fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.answered.is_empty()
    }

    /// Repeats the request at once, because the channel to the leader changed and messages may be lost.
    pub(super) fn ask_again(&mut self) {
        self.again = Monotonic(0);
    }

    /// Answers the reads whose index is at most `mark`, the local commit index.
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

impl Replica {
    /// Starts a linearizable read at a non-leader. The answer appears in [`Effects::reads`] under the caller's number,
    /// which must be higher than all earlier ones. If this replica becomes leader meanwhile, the answer is
    /// [`ReadOutcome::NotLeader`], and the caller uses [`Replica::read_index`] instead.
    ///
    /// # Errors
    /// If too many reads are pending.
    pub fn ask_read_index(&mut self, request: u64) -> Result<(), Refused> {
        assert!(!self.is_leader(), "a leader asks nobody");
        let reads = &mut *self.follower_reads;
        if reads.waiting.len() + reads.answered.len() >= READS_MAX {
            return Err(Refused::Busy);
        }
        if reads.waiting.last_key_value().is_none_or(|(_, question)| *question <= reads.asked) {
            reads.again = reads.free_at;
        }
        reads.waiting.insert(request, reads.asked + 1);
        Ok(())
    }

    /// Cancels a pending read.
    pub fn forget_read(&mut self, request: u64) {
        let reads = &mut self.follower_reads;
        if reads.waiting.remove(&request).is_none() {
            reads.answered.retain(|(_, answered, _)| *answered != request);
        }
    }

    /// Returns the leader to ask, if reads are waiting and the leader is known.
    fn answerer(&self) -> Option<Member> {
        let asks = !self.follower_reads.waiting.is_empty() && matches!(self.state, State::Follower);
        self.leader.filter(|_| asks && !self.barred).and_then(|leader| self.member_of(leader))
    }

    /// Returns the time at which the next request is due.
    pub(super) fn question_deadline(&self) -> Monotonic {
        self.answerer().map_or(Monotonic(u64::MAX), |_| self.follower_reads.again)
    }

    /// Returns the read-index request that is due now, if any. Call this at the end of a turn, so that the request
    /// serves all reads of the turn.
    pub fn take_question(&mut self, clock: Clock) -> Option<Outgoing<Free>> {
        let to = self.answerer()?;
        let leadership = (self.leader, self.generation);
        let reads = &mut self.follower_reads;
        if clock.now < reads.again && reads.leadership == leadership {
            return None;
        }
        let pause = self.config.heartbeat.max(self.config.election_timeout / ASKS_IN_TIMEOUT);
        (reads.leadership, reads.again) = (leadership, clock.now.after(pause));
        reads.asked += 1;
        if reads.questions.len() >= QUESTIONS_MAX {
            reads.questions.pop_front();
        }
        let (life, number) = (self.life, reads.asked);
        reads.questions.push_back(Question { number, to: to.node, sent: clock.now });
        reads.free_at = clock.now.after(self.config.heartbeat / ASKS_IN_HEARTBEAT);
        Some(Outgoing { to, message: Free::ReadIndex { life, number } })
    }

    /// Handles the answer to a read-index request.
    pub(super) fn on_read_index_reply(
        &mut self,
        clock: Clock,
        from: Member,
        (life, number): (u64, u64),
        (generation, index): (Generation, Index),
        effects: &mut Effects,
    ) {
        let reads = &mut self.follower_reads;
        let known = |question: &&Question| question.number == number && question.to == from.node;
        let Some(question) = reads.questions.iter().find(known).copied().filter(|_| life == self.life) else {
            return;
        };
        if index == Index::ZERO {
            // The responder is not the leader. The new leader will be known soon.
            reads.questions.retain(|question| question.number != number);
            reads.again = reads.again.min(clock.now.after(self.config.heartbeat));
            return;
        }
        reads.questions.retain(|question| question.number > number);
        if number == reads.asked {
            (reads.free_at, reads.again) = (Monotonic(0), Monotonic(0)); // reads that arrived since need not wait
        }
        let served: Vec<u64> = reads
            .waiting
            .iter()
            .take_while(|(_, first)| **first <= number)
            .map(|(request, _)| *request)
            .collect();
        for request in served {
            reads.waiting.remove(&request);
            reads.answered.insert((index, request, question.sent));
        }
        // The leader has committed everything up to `index`, so the verified entries up to it are committed.
        let follows = matches!(self.state, State::Follower) && self.leader == Some(from.node);
        if follows && generation == self.generation && !self.barred {
            self.commit(index.min(self.verified), effects);
        }
        self.serve_follower_reads(effects);
    }

    /// Answers the reads whose index is committed here.
    pub(super) fn serve_follower_reads(&mut self, effects: &mut Effects) {
        if self.beginning.is_none() && !self.follower_reads.is_empty() {
            self.follower_reads.reach(self.high_water, effects);
        }
    }

    /// Returns a time such that the entries committed here cover everything acknowledged before it, or `None` if no
    /// such time is known. A follower relies only on answers to its own requests, because an unsolicited message may
    /// come from a deposed leader.
    pub fn fresh_since(&self, clock: Clock) -> Option<Monotonic> {
        match &self.state {
            State::Leader(leader) if self.high_water < leader.first => None,
            State::Leader(leader) => Some(leader.evidence(clock.now, &self.membership)),
            _ => self.follower_reads.fresh,
        }
    }

    /// Keeps the freshness that this replica had as leader, when its leadership ends.
    pub(super) fn keep_freshness(&mut self, clock: Clock) {
        if self.is_leader() {
            self.follower_reads.fresh = self.follower_reads.fresh.max(self.fresh_since(clock));
        }
    }

    /// Returns the maximum staleness of this replica's log. See [`Self::fresh_since`].
    pub fn staleness(&self, clock: Clock) -> Option<Duration> {
        self.fresh_since(clock).map(|since| clock.now.since(since))
    }
}
