//! Linearizable reads at a replica that does not lead.
//!
//! The replica asks the leader for a read index: an index that covers everything that was acknowledged before
//! the question left. Its own log serves the read once it is committed here up to that index. One question
//! serves all reads that came before it left. While one is under way, the next one waits for its answer, but not
//! for long: the answer may be lost.
//!
//! A question has the name of this replica's life and a number. Neither is ever used again. An answer counts for
//! the reads that came before its question left, and for no others: an answer that was late, or was meant for an
//! earlier process of this node, may be older than what a read has to reflect.
//!
//! Questions and answers may be lost, and leaders change. A question is then asked again as long as a read waits;
//! the caller says when nobody waits for a read any more ([`Replica::forget_read`]).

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

/// Most questions whose answers are awaited; the oldest are forgotten.
const QUESTIONS_MAX: usize = 32;
/// A question is asked again after the election time-out divided by this.
const ASKS_IN_TIMEOUT: u32 = 4;
/// New reads wait no longer than the heartbeat interval divided by this for the answer to an earlier question.
const ASKS_IN_HEARTBEAT: u32 = 8;

#[derive(Clone, Copy, Debug)]
struct Question {
    number: u64,
    to: NodeId,
    sent: Monotonic,
}

/// Reads that wait here for a leader's word.
#[derive(Clone, Debug, Default)]
pub(super) struct FollowerReads {
    /// Questions sent so far.
    asked: u64,
    /// Each read by the caller's number, and the first question that leaves after it came.
    waiting: BTreeMap<u64, u64>,
    /// Reads with an answer: the index that must be committed here, the caller's number, and when the question left.
    answered: BTreeSet<(Index, u64, Monotonic)>,
    questions: VecDeque<Question>,
    /// The leadership that was asked last.
    leadership: (Option<NodeId>, Generation),
    /// When the next question leaves, if a read still waits then.
    again: Monotonic,
    /// A question is under way, for whose answer new reads wait until then.
    free_at: Monotonic,
    /// What is committed here covers everything that was acknowledged before this time.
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

    /// The channel to the leader is another one: questions and answers may be lost.
    pub(super) fn ask_again(&mut self) {
        self.again = Monotonic(0);
    }

    /// Everything up to `mark` is committed here.
    pub(super) fn reach(&mut self, mark: Index, effects: &mut Effects) {
        while let Some((index, request, sent)) = self.answered.first().copied().filter(|(at, ..)| *at <= mark)
        {
            self.answered.pop_first();
            self.fresh = self.fresh.max(Some(sent));
            effects.reads.push((request, ReadOutcome::At(index)));
        }
    }

    /// This replica leads from now on: whoever waits is to ask it as the leader.
    pub(super) fn refuse_all(&mut self, effects: &mut Effects) {
        let waiting = core::mem::take(&mut self.waiting).into_keys();
        let answered = core::mem::take(&mut self.answered).into_iter().map(|(_, request, _)| request);
        effects.reads.extend(waiting.chain(answered).map(|request| (request, ReadOutcome::NotLeader)));
        self.questions.clear();
    }
}

impl Replica {
    /// A linearizable read at a replica that does not lead. The answer comes among [`Effects::reads`] under the
    /// caller's number, which is higher than those before. It is [`ReadOutcome::NotLeader`] if this replica leads
    /// meanwhile: then the read is one for [`Replica::read_index`].
    ///
    /// # Errors
    /// If too many wait.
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

    /// Nobody waits for this read any more.
    pub fn forget_read(&mut self, request: u64) {
        let reads = &mut self.follower_reads;
        if reads.waiting.remove(&request).is_none() {
            reads.answered.retain(|(_, answered, _)| *answered != request);
        }
    }

    /// Whom it asks: the leader, if reads wait and it is known.
    fn answerer(&self) -> Option<Member> {
        let asks = !self.follower_reads.waiting.is_empty() && matches!(self.state, State::Follower);
        self.leader.filter(|_| asks && !self.barred).and_then(|leader| self.member_of(leader))
    }

    /// When the next question is to leave.
    pub(super) fn question_deadline(&self) -> Monotonic {
        self.answerer().map_or(Monotonic(u64::MAX), |_| self.follower_reads.again)
    }

    /// The question for the leader that is to leave now, if there is one. To be called at the end of a turn: it
    /// serves all reads that came before.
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

    /// A leader's answer to a question.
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
            // It does not lead, or not any more. Who leads will be known soon.
            reads.questions.retain(|question| question.number != number);
            reads.again = reads.again.min(clock.now.after(self.config.heartbeat));
            return;
        }
        reads.questions.retain(|question| question.number > number);
        if number == reads.asked {
            (reads.free_at, reads.again) = (Monotonic(0), Monotonic(0)); // whoever came since is next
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
        // The leader has committed everything up to there. What is known to be the same here is committed here.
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

    /// What is committed here covers everything that was acknowledged before this time; none if that is not
    /// known. A replica that follows knows it by the questions that it has asked itself: whatever a leader says
    /// unasked may come from one that has been deposed.
    pub fn fresh_since(&self, clock: Clock) -> Option<Monotonic> {
        match &self.state {
            State::Leader(leader) if self.high_water < leader.first => None,
            State::Leader(leader) => Some(leader.evidence(clock.now, &self.membership)),
            _ => self.follower_reads.fresh,
        }
    }

    /// A leadership ends: what it knew holds on.
    pub(super) fn keep_freshness(&mut self, clock: Clock) {
        if self.is_leader() {
            self.follower_reads.fresh = self.follower_reads.fresh.max(self.fresh_since(clock));
        }
    }

    /// How old the state of this replica's log may be: see [`Self::fresh_since`].
    pub fn staleness(&self, clock: Clock) -> Option<Duration> {
        self.fresh_since(clock).map(|since| clock.now.since(since))
    }
}
