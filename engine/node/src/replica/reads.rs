//! A replica's side of reads and queries.
//!
//! Nothing above the high-water mark is read (R18). A read is served once this log is as fresh as its level says. Until
//! then it is in the [`ReadQueue`], if it may wait. For a linearizable read, a leader proves that it still leads.
//! Any other replica asks the leader how far its log must be committed.
//!
//! The read's place is then [judged](extent::judge), and again whenever the read has waited. The WAL finds the entry
//! that holds the first record. Entries travel whole, and the answer names the offsets that count.
//!
//! The [`ReadHandler`] writes nothing, applies nothing and sends nothing to a peer. Its only step of the protocol is the
//! beginning of a round.

use super::Context;
use super::applier::Applier;
use super::extent::{self, ReadLocation};
use super::heartbeats::HeartbeatState;
use super::read_queue::{Condition, READS_WAITING_MAX, ReadQueue, RoundWaiter, WaitKey};
use super::repairer::Repairer;
use super::writes::{TRANSFERRING, restoring};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::model::transport::Work;
use crate::request::{
    Bounds, InvalidReason, Level, Records, Reply, RequestError, Response, Start, UnavailableReason, Until,
};
use crate::services::{PendingRead, STALLS_AFTER, SearchRange};
use bytes::Bytes;
use std::time::Duration;
use tidelog_consensus::{Observation, ReadOutcome, Refused, Replica, RoundKind};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{At, Index, Offset, Offsets, PartitionId, Position, filled};
use tidelog_wal::{ReadError, RecordRun, Seek};

/// Takes reads from their arrival to their answer. Its state is the [`ReadQueue`].
pub(crate) struct ReadHandler<'a> {
    id: PartitionId,
    queue: &'a mut ReadQueue,
    replica: &'a mut Replica,
    applier: &'a mut Applier,
    repairer: &'a Repairer,
    heartbeats: &'a mut HeartbeatState,
    began_round: bool,
}

impl<'a> ReadHandler<'a> {
    #[inline]
    pub(super) fn new(
        queue: &'a mut ReadQueue,
        replica: &'a mut Replica,
        applier: &'a mut Applier,
        repairer: &'a Repairer,
        heartbeats: &'a mut HeartbeatState,
    ) -> ReadHandler<'a> {
        ReadHandler {
            id: replica.status().partition,
            queue,
            replica,
            applier,
            repairer,
            heartbeats,
            began_round: false,
        }
    }

    /// Whether the last call has ended with the beginning of a round. The caller must then carry out the effects, before
    /// it makes another reader.
    pub(super) fn began_round(&self) -> bool {
        self.began_round
    }

    /// Handles a new read, or resumes one that has waited.
    pub(super) fn read(&mut self, cx: &mut Context<'_>, wanted: PendingRead) {
        match wanted.level {
            _ if self.replica.state().is_deleted() => {
                cx.respond_reader(wanted, Err(RequestError::LogDeleted))
            }
            Level::Local => self.reflect(cx, wanted, Index::ZERO),
            Level::Stale(most) => match self.replica.fresh_since(cx.clock) {
                Some(fresh) if cx.clock.now.since(fresh) <= most => {
                    self.reflect(cx, wanted, self.replica.marks().high_water)
                }
                _ => self.read_round(cx, wanted),
            },
            Level::Session(token) => {
                let (high_water, Position { index, generation }) =
                    (self.replica.marks().high_water, token.position);
                let wrong = |why| Err(RequestError::invalid(InvalidReason::Token, why));
                if token.cluster != cx.cluster {
                    cx.respond_reader(wanted, wrong("the token is of another cluster"));
                } else if token.partition != self.id {
                    let why =
                        format!("the token is of partition {}, and not of {}", token.partition, self.id);
                    cx.respond_reader(wanted, Err(RequestError::invalid(InvalidReason::Token, why)));
                } else if index > high_water {
                    self.park(cx, Condition::Token, index.0, wanted);
                } else if self.replica.log().generation_at(index).is_some_and(|found| found != generation) {
                    cx.respond_reader(
                        wanted,
                        wrong("the log has another record in the place of the token's"),
                    );
                } else {
                    self.reflect(cx, wanted, index);
                }
            }
            Level::Lease => {
                self.heartbeats.of(self.id, self.replica).handle_incoming(cx.liveness, cx.clock);
                let now = cx.io.moment();
                match self.replica.lease().and_then(|lease| lease.read_index(now)) {
                    Some(index) => self.proven(cx, wanted, index),
                    None => self.read_round(cx, wanted),
                }
            }
            _ => self.read_round(cx, wanted), // linearizable, the strictest level
        }
    }

    /// Continues a read whose level is satisfied. The read must reflect the entry at `index`.
    fn reflect(&mut self, cx: &mut Context<'_>, wanted: PendingRead, index: Index) {
        let marks = self.applier.marks(self.replica);
        match wanted.awaits {
            // A reader would take a part of the log for all of it.
            _ if self.replica.state().is_restoring() => cx.respond_reader(wanted, Err(restoring())),
            Until::Applied | Until::Answered if marks.applied < index => {
                self.park(cx, Condition::Applied, index.0, wanted);
            }
            Until::Applied | Until::Answered => self.answer_applied(cx, wanted),
            _ => {
                if let Some((wanted, _)) = self.locate(cx, wanted) {
                    self.serve(cx, wanted);
                }
            }
        }
    }

    /// Answers a read whose required entries the state machine has applied.
    fn answer_applied(&mut self, cx: &mut Context<'_>, mut wanted: PendingRead) {
        if wanted.query.is_some() && !wanted.charge(cx.transport, Work::Query) {
            return;
        }
        if let Some(query) = &wanted.query {
            if let Some(answer) = self.applier.answer_query(self.id, query) {
                return self.answer_query(cx, wanted, answer, self.applier.applied(self.replica));
            }
            // A query that may not wait for entries still waits for its thread.
            if !wanted.may_wait(cx.clock.now) && !self.applier.is_unavailable() {
                (wanted.until, wanted.awaits) = (Some(cx.clock.now.after(STALLS_AFTER)), Until::Applied);
            }
            self.park(cx, Condition::Query, 0, wanted);
            return self.ask_queries(cx);
        }
        // The applied index is already that of the snapshot, but the caller's state is not.
        if self.applier.is_unavailable() {
            return self.park(cx, Condition::Applied, 0, wanted);
        }
        let applied = self.applier.applied_end().unwrap_or_else(|| extent::bounds(self.replica).end);
        self.answer_records(cx, wanted, Offsets::new(applied, 0), Vec::new());
    }

    /// Sends the answer to a query, or lets a query that waits for one try again after the entry `applied`.
    fn answer_query(&mut self, cx: &mut Context<'_>, wanted: PendingRead, answer: Response, applied: Index) {
        let is_empty = matches!(&answer, Ok(Reply::Answer { answer }) if answer.is_empty());
        if is_empty && wanted.awaits == Until::Answered {
            return self.park(cx, Condition::Answer, applied.next().0, wanted);
        }
        cx.respond_reader(wanted, answer);
    }

    /// Sends the answers that the state machine has given, and gives it the queries that wait.
    fn ask_queries(&mut self, cx: &mut Context<'_>) {
        loop {
            if let Some((applied, answers)) = self.applier.take_answers() {
                let has_failed = answers.is_empty();
                for (number, answer) in answers {
                    if let Some(wanted) = self.queue.remove((Condition::Query, 0, number)) {
                        self.answer_query(cx, wanted, answer, applied);
                    }
                }
                if has_failed {
                    return;
                }
            }
            match self.applier.may_ask().then(|| self.queue.queries()) {
                Some(queries) if !queries.is_empty() => self.applier.ask(self.id, queries),
                _ => return,
            }
        }
    }

    fn answer_records(
        &self,
        cx: &mut Context<'_>,
        wanted: PendingRead,
        offsets: Offsets,
        records: Vec<Bytes>,
    ) {
        let records = filled!(Records {
            offsets,
            bounds: extent::bounds(self.replica),
            high_water: self.replica.marks().high_water,
            staleness: self.staleness_of(cx, &wanted),
            records,
        });
        cx.respond_reader(wanted, Ok(Reply::Records(Box::new(records))));
    }

    /// Returns an upper bound on the age of the state that an answer shows now.
    fn staleness_of(&self, cx: &Context<'_>, wanted: &PendingRead) -> Option<Duration> {
        let fresh = self.replica.fresh_since(cx.clock).max(wanted.fresh)?;
        Some(cx.clock.now.since(fresh))
    }

    /// Continues a read whose read index is confirmed. The entries up to `index` are all that it must reflect.
    fn proven(&mut self, cx: &mut Context<'_>, mut wanted: PendingRead, index: Index) {
        wanted.fresh = Some(wanted.came);
        self.reflect(cx, wanted, index);
    }

    /// Starts a read round, which waits for the proof that this replica leads, or for the leader's read index.
    pub(super) fn read_round(&mut self, cx: &mut Context<'_>, wanted: PendingRead) {
        if self.queue.rounds() >= READS_WAITING_MAX {
            let busy = RequestError::busy(RETRY_AFTER);
            return cx.respond_reader(wanted, Err(busy));
        }
        let round = self.queue.next_round();
        self.replica.environment_mut().next_shard_heartbeat = cx.liveness.next_number();
        let mut asked =
            self.replica.request_round(cx.clock, RoundKind::LeaderRead, round, &mut cx.scratch.effects);
        if matches!(asked, Err(Refused::NotLeader { .. })) {
            let high_water = self.replica.marks().high_water;
            if self.repairer.refusal(self.replica).is_some()
                && self.replica.log().damaged_from(high_water.next()).is_none()
            {
                // Damage keeps the only member from leading, and its mark covers all that it has acknowledged.
                return self.proven(cx, wanted, high_water);
            }
            if wanted.until.is_some() {
                asked = self.replica.request_round(
                    cx.clock,
                    RoundKind::FollowerRead,
                    round,
                    &mut cx.scratch.effects,
                );
            }
        }
        match asked {
            Ok(()) => {
                self.queue.await_round(round, RoundWaiter::Read(wanted));
                self.began_round = true;
            }
            Err(Refused::NotLeader { .. }) if matches!(wanted.level, Level::Stale(_)) => {
                let why = "this node does not know how old its state is: it does not lead, and the read may not wait. Let it wait, or read from the leader";
                cx.respond_reader(wanted, Err(RequestError::unavailable(UnavailableReason::Late, why)));
            }
            Err(Refused::NotLeader { hint }) => {
                let error = cx.not_leader(self.id, hint);
                cx.respond_reader(wanted, Err(error));
            }
            Err(Refused::Transferring) => cx.respond_reader(wanted, Err(TRANSFERRING)),
            Err(_) => {
                let busy = RequestError::busy(RETRY_AFTER);
                cx.respond_reader(wanted, Err(busy));
            }
        }
    }

    /// Continues a read whose round has ended. Returns it if it must start a new round.
    pub(super) fn end_round(
        &mut self,
        cx: &mut Context<'_>,
        wanted: PendingRead,
        outcome: ReadOutcome,
    ) -> Option<PendingRead> {
        match outcome {
            ReadOutcome::At(index) => {
                assert!(index <= self.replica.marks().high_water, "a read round ends at the mark or below");
                self.proven(cx, wanted, index);
            }
            // The leader has changed, possibly to this replica, so the read starts a new round.
            ReadOutcome::NotLeader if wanted.may_wait(cx.clock.now) => return Some(wanted),
            ReadOutcome::NotLeader if wanted.until.is_some() => {
                self.answer_late(cx, Condition::Round, 0, wanted)
            }
            ReadOutcome::NotLeader => {
                let error = cx.not_leader(self.id, self.replica.leader());
                cx.respond_reader(wanted, Err(error));
            }
        }
        None
    }

    /// Parks a read until the entry or record with this number meets the condition. A read that may not wait, or
    /// would wait in vain, is answered now.
    fn park(&mut self, cx: &mut Context<'_>, condition: Condition, number: u64, wanted: PendingRead) {
        if !wanted.may_wait(cx.clock.now)
            || self.applier.is_stopped() && Condition::OF_MACHINE.contains(&condition)
        {
            self.answer_late(cx, condition, number, wanted);
        } else if self.queue.make_room(cx.clock.now) {
            cx.outbox.parked(self.id);
            match (condition == Condition::Answer).then(|| self.applier.core_machine()).flatten() {
                Some(core) => self.queue.park_watch(core, number, wanted),
                None => self.queue.park(condition, number, wanted),
            }
        } else {
            cx.respond_reader(wanted, Err(RequestError::busy(RETRY_AFTER)));
        }
    }

    /// Resumes the reads whose entries are now committed or applied.
    /// Returns `true` if a read has begun a round, and the call is to be repeated for the others.
    pub(super) fn wake(&mut self, cx: &mut Context<'_>) -> bool {
        if self.replica.state().is_deleted() {
            for wanted in self.queue.take_parked() {
                cx.respond_reader(wanted, Err(RequestError::LogDeleted));
            }
            return false;
        }
        if self.applier.is_stopped() {
            for condition in Condition::OF_MACHINE {
                while let Some(wanted) = self.queue.pop(condition, u64::MAX) {
                    self.answer_late(cx, condition, 0, wanted);
                }
            }
        }
        let marks = self.applier.marks(self.replica);
        while let Some(wanted) = self.queue.pop(Condition::Token, marks.high_water.0) {
            self.read(cx, wanted);
            if self.began_round {
                return true;
            }
        }
        while !self.applier.is_unavailable()
            && let Some(wanted) = self.queue.pop(Condition::Applied, marks.applied.0)
        {
            self.answer_applied(cx, wanted);
        }
        self.ask_queries(cx);
        if self.id == PartitionId::CORE
            && let Some(core) = self.applier.core_machine()
        {
            for wanted in self.queue.take_matching(core) {
                self.answer_applied(cx, wanted);
            }
        }
        if self.queue.may_ask_again(cx.clock.now, marks.applied) {
            let mut queries = 0;
            while let Some(wanted) = self.queue.pop(Condition::Answer, marks.applied.0) {
                let before = self.queue.parked();
                self.answer_applied(cx, wanted);
                // A query that its client's account has taken back must not delay those of others.
                queries += u32::from(self.queue.parked() > before);
            }
            self.queue.asked_again(cx.clock.now, queries);
        }
        while let Some(wanted) = self.queue.pop(Condition::Durable, marks.durable.0) {
            self.serve(cx, wanted);
        }
        let Bounds { end, sealed, .. } = extent::bounds(self.replica);
        // The record that a reader of a sealed log waits for never comes.
        let reached = if sealed { Some(u64::MAX) } else { end.0.checked_sub(1) };
        while let Some(wanted) = reached.and_then(|last| self.queue.pop_merged(Offset(last))) {
            self.serve(cx, wanted);
        }
        false
    }

    /// Answers a read that has [expired](ReadQueue::pop_expired) at its place.
    pub(super) fn expire(
        &mut self,
        cx: &mut Context<'_>,
        (condition, number, round): WaitKey,
        wanted: PendingRead,
    ) {
        if condition == Condition::Round {
            self.replica.observe(cx.clock.now, Observation::ReadCancelled(round));
        }
        self.answer_late(cx, condition, number, wanted);
    }

    /// Answers a read whose condition was not met in time.
    fn answer_late(&mut self, cx: &mut Context<'_>, condition: Condition, number: u64, wanted: PendingRead) {
        let (marks, index) = (self.applier.marks(self.replica), Index(number));
        let late = |why: String| Err(RequestError::unavailable(UnavailableReason::Late, why));
        let answer = match condition {
            Condition::Round => late(format!(
                "no leader of partition {} has confirmed in time how much the read must reflect. Its log is committed up to index {}",
                self.id, marks.high_water
            )),
            _ if Condition::OF_MACHINE.contains(&condition) && self.applier.is_unavailable() => {
                let why = self.applier.trouble(self.replica);
                late(format!("the state machine {}", why.as_deref().unwrap_or("is being opened or restored")))
            }
            Condition::Answer | Condition::Change => {
                let query = wanted.query.as_deref().unwrap_or_default();
                let progress = (condition == Condition::Change).then(|| self.queue.watch_progress());
                match progress.and_then(|progress| progress.advance(query)) {
                    Some((_, answer)) => Ok(Reply::Answer { answer: answer.encode().into() }),
                    None => self
                        .applier
                        .answer_query(self.id, query)
                        .unwrap_or(Ok(Reply::Answer { answer: Bytes::new() })),
                }
            }
            Condition::Query => late("the state machine has not answered in time".into()),
            Condition::Applied => late(format!(
                "the state machine has applied entries up to index {}, and the read must reflect those up to {index}",
                marks.applied
            )),
            Condition::Durable => {
                late(format!("entry {index} is committed, and the disk of this node has not taken it yet"))
            }
            Condition::Token => Err(RequestError::Ahead { asked: index, high_water: marks.high_water }),
            // The log may have begun another era meanwhile, so the position is judged again.
            Condition::First => return self.reflect(cx, wanted, Index::ZERO),
        };
        cx.respond_reader(wanted, answer);
    }

    /// Queues a read that is ready to be answered for its share of a turn.
    fn serve(&mut self, cx: &mut Context<'_>, wanted: PendingRead) {
        if let Err(wanted) = cx.reads.wait(self.id, wanted) {
            let busy = RequestError::busy(RETRY_AFTER);
            cx.respond_reader(wanted, Err(busy));
        }
    }

    /// Returns a read with the offset from which the log has records for it. Any other read is answered, or waits.
    fn locate(&mut self, cx: &mut Context<'_>, mut wanted: PendingRead) -> Option<(PendingRead, Offset)> {
        let (bounds, state) = (extent::bounds(self.replica), self.replica.state());
        let verdict = match self.unknown_end(&wanted, bounds) {
            _ if state.is_deleted() => ReadLocation::Refused(RequestError::LogDeleted),
            Some(error) => ReadLocation::Refused(error),
            None => extent::judge(bounds, |at| state.judge(at), (wanted.from, wanted.least), wanted.to),
        };
        let waits = wanted.awaits == Until::FirstRecord;
        match verdict {
            ReadLocation::Records(first) => return Some((wanted, first)),
            ReadLocation::NotYet(first) if waits && wanted.may_wait(cx.clock.now) => {
                if wanted.from == Start::End {
                    wanted.from = At::new(first, bounds.era).into();
                }
                self.park(cx, Condition::First, first.0, wanted);
            }
            ReadLocation::NotYet(asked) if asked > bounds.end && !waits => {
                cx.respond_reader(wanted, Err(RequestError::BeyondEnd { asked, end: bounds.end }));
            }
            ReadLocation::NotYet(at) | ReadLocation::Nothing(at) => {
                self.answer_records(cx, wanted, Offsets::new(at, 0), Vec::new());
            }
            ReadLocation::LaterEra if wanted.fresh.is_none() => self.read_round(cx, wanted),
            // The log is up to date and has never had that era, so no record is known to be the reader's.
            ReadLocation::LaterEra => {
                cx.respond_reader(wanted, Err(RequestError::Diverged { from: Offset::ZERO }))
            }
            ReadLocation::Refused(error) => cx.respond_reader(wanted, Err(error)),
        }
        None
    }

    /// Returns the error for a read that depends on the end of the log, while damage hides the last committed entries
    /// or the content of the base. A reader would take the lower bound for the end, and miss acknowledged records. A local read gets what is intact.
    fn unknown_end(&self, wanted: &PendingRead, bounds: Bounds) -> Option<RequestError> {
        let (log, high_water) = (self.replica.log(), self.replica.marks().high_water);
        if !log.is_damaged() && log.knows(high_water) || log.end_after(high_water).is_some() {
            return None;
        }
        let has_records = match wanted.from {
            Start::At(at) => at.offset < bounds.end,
            Start::First | Start::Time(_) => wanted.least.max(bounds.start) < bounds.end,
            Start::End => false,
        };
        let is_content = wanted.level == Level::Local || wanted.to.is_some_and(|to| to <= bounds.end);
        let lost = log.damaged_from(log.index_at_or_before(bounds.end).min(high_water)).unwrap_or(high_water);
        (!has_records || !is_content).then(|| self.repairer.damage_error(self.id, self.replica, lost))
    }

    /// Answers a read in its turn, or starts a disk read for it. Returns the bytes that this used, or the read itself
    /// if it must wait for other disk reads.
    #[allow(clippy::result_large_err)] // the read itself, given back
    pub(crate) fn serve_now(
        &mut self,
        cx: &mut Context<'_>,
        wanted: PendingRead,
    ) -> Result<usize, PendingRead> {
        let Some((mut wanted, first)) = self.locate(cx, wanted) else { return Ok(0) };
        let from = At::new(first, extent::bounds(self.replica).era).into();
        if !wanted.charge(cx.transport, Work::Read(from)) {
            return Ok(0);
        }
        let (high_water, sequenced) = (self.replica.marks().high_water, cx.wal.sequenced(self.id));
        let (seek, needed) = match wanted.from {
            Start::Time(time) => (Seek::Time(time), high_water),
            _ => (Seek::Offset(first), self.replica.log().index_at_or_before(first).min(high_water)),
        };
        if needed > sequenced {
            self.park(cx, Condition::Durable, needed.0, wanted);
            return Ok(0);
        }
        let (last, bytes_max) = (high_water.min(sequenced), wanted.bytes_max.clamp(1, APPEND_BYTES_MAX));
        wanted.least = first;
        let found @ (Ok(from) | Err(from)) = cx.wal.find_cached(self.id, seek);
        if from > last && matches!(seek, Seek::Time(_)) {
            // Every committed entry is older than the time, so the read is answered now or waits.
            wanted.least = extent::bounds(self.replica).end;
            let located = self.locate(cx, wanted);
            assert!(located.is_none(), "no record lies behind the end");
            return Ok(0);
        }
        let found = found.ok().filter(|found| *found <= last);
        if let Some(run) = found.and_then(|found| cx.wal.cached(self.id, found, last, bytes_max)) {
            let bytes = run.bytes;
            self.answer_read(cx, wanted, run);
            return Ok(bytes);
        }
        wanted.search =
            SearchRange { floor: cx.wal.floor(self.id, seek), end: extent::bounds(self.replica).end };
        let read = cx.reads.start_for_client(self.id, wanted)?;
        cx.wal.read_at(cx.io, read, self.id, seek, last, bytes_max);
        Ok(bytes_max)
    }

    /// Answers a read with the entries that the WAL has found for it. The read is queued again if they only tell where
    /// its records begin.
    fn answer_read(&mut self, cx: &mut Context<'_>, mut wanted: PendingRead, mut run: RecordRun) {
        assert!(
            run.last <= self.replica.marks().high_water,
            "nothing above the high-water mark reaches a reader"
        );
        if let Some(trim) = self.replica.log().unknown_trim_from(run.first) {
            let error = self.repairer.damage_error(self.id, self.replica, trim);
            return cx.respond_reader(wanted, Err(error));
        }
        let last = self.replica.log().damaged_from(run.first).map_or(run.last, Index::prev);
        let Some(held) = extent::cut(&mut run.pieces, last, wanted.to) else {
            let error = self.repairer.damage_error(self.id, self.replica, run.first);
            return cx.respond_reader(wanted, Err(error));
        };
        if matches!(wanted.from, Start::At(_)) && held.start > wanted.least {
            let first = held.start.max(extent::bounds(self.replica).start);
            return cx.respond_reader(wanted, Err(RequestError::Truncated { first }));
        }
        let start = held.start.max(wanted.least);
        let end = wanted.to.map_or(held.end, |to| to.min(held.end));
        if start < end {
            return self.answer_records(cx, wanted, Offsets { start, end }, run.pieces.into_vec());
        }
        if matches!(wanted.from, Start::Time(_)) || start > wanted.least {
            (wanted.from, wanted.least) = (Start::First, start);
            return self.serve(cx, wanted);
        }
        let why = format!("the WAL has not found the record at offset {start} of partition {}", self.id);
        cx.respond_reader(wanted, Err(RequestError::unavailable(UnavailableReason::Unreadable, why)));
    }

    /// Continues a client's read after its disk read.
    pub(crate) fn read_ended(
        &mut self,
        cx: &mut Context<'_>,
        mut wanted: PendingRead,
        result: Result<RecordRun, ReadError>,
    ) {
        let error = match result {
            Ok(run) if run.last <= self.replica.marks().high_water => {
                return self.answer_read(cx, wanted, run);
            }
            // The run was read from the log of an earlier replica.
            Ok(_) | Err(ReadError::Busy) => RequestError::busy(RETRY_AFTER),
            // Every entry was older than the time. Those that were committed meanwhile may be older too.
            Err(ReadError::NotHere { .. }) if matches!(wanted.from, Start::Time(_)) => {
                wanted.least = wanted.search.end;
                return self.serve(cx, wanted);
            }
            // The records were removed meanwhile.
            Err(_) if wanted.least < extent::bounds(self.replica).start => return self.serve(cx, wanted),
            // The removal or the entry is not durable here yet.
            Err(ReadError::NotHere { .. }) => RequestError::busy(RETRY_AFTER),
            Err(ReadError::Damaged { index, .. })
                if self.replica.log().damaged_from(index) == Some(index) =>
            {
                self.repairer.damage_error(self.id, self.replica, index)
            }
            Err(error) => {
                let why = format!("the WAL could not be read: {error}");
                RequestError::unavailable(UnavailableReason::Unreadable, why)
            }
        };
        cx.respond_reader(wanted, Err(error));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLIENT, CLOCK, ID, Services, follower, header};
    use crate::request::{ReadToken, WaitPolicy};
    use tidelog_types::Era;

    const WAITS: WaitPolicy = WaitPolicy { time: Duration::from_secs(1), until: Until::FirstRecord };

    #[derive(Default)]
    struct Rig {
        services: Services,
        queue: ReadQueue,
    }

    impl Rig {
        /// Calls the reader of a follower that has committed the entries up to `last`.
        fn at<T>(&mut self, last: u64, call: impl FnOnce(&mut ReadHandler<'_>, &mut Context<'_>) -> T) -> T {
            let mut replica = follower(|log| {
                (11..=last).for_each(|index| log.entry(&header(index).meta()));
                log.high_water(Index(last));
            });
            let (mut applier, (repairer, mut heartbeats)) =
                (Applier::new(None, Index(last)), Default::default());
            let mut reader =
                ReadHandler::new(&mut self.queue, &mut replica, &mut applier, &repairer, &mut heartbeats);
            self.services.lend(|cx| call(&mut reader, cx))
        }

        fn read(&mut self, level: Level, from: Start, policy: WaitPolicy) {
            let wanted = PendingRead { from, ..PendingRead::new(CLOCK.now, CLIENT, level, policy) };
            self.at(10, |reader, cx| reader.read(cx, wanted));
        }

        fn wake(&mut self, last: u64) -> bool {
            self.at(last, |reader, cx| reader.wake(cx))
        }
    }

    fn after(index: u64) -> Level {
        Level::Session(ReadToken { cluster: 0, partition: ID, position: header(index).position() })
    }

    #[test]
    fn a_tail_waits_for_the_next_record_and_a_token_for_its_entry() {
        let mut rig = Rig::default();
        rig.read(Level::Local, Start::End, WAITS);
        rig.read(after(12), Start::First, WAITS);
        rig.read(after(12), Start::First, WaitPolicy::NONE);
        for (last, parked, ready) in [(10, 2, 0), (11, 1, 1), (12, 0, 2)] {
            assert!(!rig.wake(last));
            assert_eq!((rig.queue.parked(), rig.services.reads.waiting()), (parked, ready));
        }
        assert!(matches!(rig.services.answers(), [Err(RequestError::Ahead { asked: Index(12), .. })]));
    }

    #[test]
    fn a_follower_serves_a_linearizable_read_only_after_a_round() {
        let mut rig = Rig::default();
        for policy in [WaitPolicy::NONE, WAITS, WAITS] {
            rig.read(Level::Linearizable, Start::First, policy);
        }
        let Some(RoundWaiter::Read(wanted)) = rig.queue.end_round(2) else { panic!("the second read waits") };
        let wanted = rig.at(10, |reader, cx| reader.end_round(cx, wanted, ReadOutcome::NotLeader)).unwrap();
        assert_eq!(rig.services.reads.waiting(), 0);
        rig.at(10, |reader, cx| reader.end_round(cx, wanted, ReadOutcome::At(Index(10))));
        let (place, wanted) = rig.queue.pop_expired(CLOCK.now.after(WAITS.time)).unwrap();
        rig.at(10, |reader, cx| reader.expire(cx, place, wanted));
        assert_eq!(rig.services.reads.waiting(), 1);
        assert!(matches!(
            rig.services.answers(),
            [Err(RequestError::NotLeader { .. }), Err(RequestError::Unavailable { .. })]
        ));
    }

    #[test]
    fn waking_stops_after_each_read_that_begins_a_round() {
        let mut rig = Rig::default();
        (0..2).for_each(|_| rig.read(after(11), At::new(Offset(5), Era(1)).into(), WAITS));
        assert_eq!(
            [11; 3].map(|last| (rig.wake(last), rig.queue.rounds())),
            [(true, 1), (true, 2), (false, 2)]
        );
    }
}
