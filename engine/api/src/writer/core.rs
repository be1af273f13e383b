//! [`WriterCore`]: the rules of a writer, without I/O or threads.
//!
//! Entries go under consecutive sequence numbers of one session, and a partition admits no gap in them. So the log
//! always holds a prefix of what was sent, whatever is lost, repeated or overtaken on the way.
//!
//! After a failure the writer waits for the answers to all requests in flight, pauses, and sends the open entries
//! again in their order. It judges a final refusal only when the entries before it are acknowledged.
//!
//! A state machine sets one result for an entry. So sends are packed only after an answer has shown that there is none. If
//! there is one, a writer with a backlog changes to a session with a wider window instead.

use super::backlog::{Backlog, PackedSends, cost};
use super::options::{WriterMode, WriterOptions};
use crate::Error;
use std::collections::VecDeque;
use std::time::Duration;
use tidelog_protocol::{
    Appended, Batch, InvalidReason, NoResult, Operation, Outcome, Reply, Request, RequestError, Write,
};
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::{
    AppendOptions, At, Era, Fence, Monotonic, Offsets, PartitionId, Sequence, SessionId, SessionKey,
    SessionRef, SessionTerms,
};

/// The first and the longest pause before a retry.
const BACK_OFF: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(200));
/// The tag of the request that opens the session. An entry's tag is its sequence number.
const OPENING: u64 = 0;
/// The tag of the request that closes the session.
const CLOSING: u64 = u64::MAX;
/// The most retries of an acknowledged entry for the sake of its result.
const RESULT_TRIES_MAX: u32 = 16;
/// The most bytes of results that are expected at a time. A node has bounded memory for those that it has not sent yet.
const RESULT_BYTES_IN_FLIGHT: usize = 128 << 10;

/// The state machine of a writer. Its driver sends each request, and reports each answer exactly once.
#[derive(Debug)]
pub struct WriterCore {
    partition: PartitionId,
    options: WriterOptions,
    key: SessionKey,
    session: Option<SessionId>,
    /// The newest era in which the partition has answered. `None` until the first session is open.
    era: Option<Era>,
    fence: Option<Fence>,
    end: Option<At>,
    /// The entries that were sent and are not acknowledged, and the sequence number of the first one.
    open: VecDeque<InFlightEntry>,
    first: u64,
    backlog: Backlog,
    /// Whether the partition has a state machine, by its last acknowledgement.
    has_machine: Option<bool>,
    /// The length of the largest recent result, and at least 1.
    result_bytes: usize,
    /// The cost of all sends without an outcome.
    buffered: usize,
    in_flight: usize,
    retry: RetryTimer,
    outcomes: VecDeque<Result<Appended, Error>>,
    failure: Option<Error>,
    /// Whether no send will follow.
    is_closing: bool,
}

#[derive(Debug)]
struct InFlightEntry {
    pack: PackedSends,
    state: EntryState,
    /// Whether a try has ended with an unknown outcome.
    in_doubt: bool,
    /// The acknowledgement of an entry that is repeated only for its result, and the retries so far.
    acknowledged: Option<(Appended, u32)>,
}

#[derive(Debug)]
enum EntryState {
    Waiting,
    /// In flight. `as_first` says whether all earlier entries were acknowledged when it left.
    Sent {
        as_first: bool,
    },
    Appended(Appended),
    Refused(Error),
}

/// The timing of retries.
#[derive(Debug)]
struct RetryTimer {
    /// The time of the last progress, or of the first send after an idle time.
    since: Monotonic,
    /// The end of the pause after a failure.
    at: Option<Monotonic>,
    pause: Duration,
    /// The last failure.
    obstacle: Option<Error>,
    /// Whether a take-over has ended with an unknown outcome.
    opening_in_doubt: bool,
}

impl RetryTimer {
    fn new(since: Monotonic) -> RetryTimer {
        RetryTimer { since, at: None, pause: BACK_OFF.0, obstacle: None, opening_in_doubt: false }
    }

    /// Begins a pause. The failures of one round count once.
    fn failed(&mut self, error: Error, now: Monotonic) {
        if self.at.is_none() {
            self.at = Some(now.after(self.pause));
            self.pause = (self.pause * 2).min(BACK_OFF.1);
            self.obstacle = Some(error);
        }
    }
}

impl InFlightEntry {
    /// Turns an acknowledgement whose result may still be had into a reason for a retry. If the retries fail, it counts.
    fn await_result(&mut self, answer: Result<Appended, Error>) -> Result<Appended, Error> {
        let (first, tries) = self.acknowledged.take().unzip();
        let (done, may_come) = match (answer, first) {
            (Ok(done @ Appended { result: Err(NoResult::NotApplied | NoResult::NoRoom), .. }), _) => {
                (done, true)
            }
            (Err(error), Some(first)) => (first, error.is_worth_a_retry()),
            (answer, _) => return answer,
        };
        if !may_come || tries == Some(RESULT_TRIES_MAX) {
            return Ok(done);
        }
        self.acknowledged = Some((done, tries.unwrap_or(0) + 1));
        Err(Error::Unknown { why: "no leader has applied an acknowledged send".into() })
    }

    fn may_be_in_log(&self) -> bool {
        self.in_doubt || matches!(self.state, EntryState::Sent { .. } | EntryState::Appended(..))
    }

    /// Whether this refusal also holds for every earlier try. A leader looks for the sequence number before it checks
    /// these conditions, and they never hold again.
    fn is_settled_by(&self, error: &Error) -> bool {
        match error.refusal() {
            Some(RequestError::TokenTooOld { .. } | RequestError::Sealed { .. }) => true,
            Some(RequestError::Mismatch { end }) => self.pack.expected.is_some_and(|at| *end > at.offset),
            _ => false,
        }
    }
}

impl WriterCore {
    /// Creates a writer. `key` must be random: it names the writer's session and its take-over. The first request is
    /// due at once.
    pub fn new(
        partition: PartitionId,
        key: SessionKey,
        options: WriterOptions,
        now: Monotonic,
    ) -> WriterCore {
        WriterCore {
            partition,
            options,
            key,
            session: None,
            era: None,
            fence: None,
            end: None,
            open: VecDeque::new(),
            first: 1,
            backlog: Backlog::default(),
            has_machine: None,
            result_bytes: 1,
            buffered: 0,
            in_flight: 0,
            retry: RetryTimer::new(now),
            outcomes: VecDeque::new(),
            failure: None,
            is_closing: false,
        }
    }

    /// Whether the take-over, or the first session, is committed.
    pub fn is_open(&self) -> bool {
        self.era.is_some()
    }

    /// The place behind the last acknowledged record, or that of the take-over.
    pub fn end(&self) -> Option<At> {
        self.end
    }

    /// The fence of the take-over.
    pub fn fence(&self) -> Option<Fence> {
        self.fence
    }

    /// The error that has ended the writer.
    pub fn failure(&self) -> Option<&Error> {
        self.failure.as_ref()
    }

    /// Whether a send with this payload would be accepted now.
    pub fn has_room(&self, payload_bytes: usize) -> bool {
        self.buffered == 0 || self.buffered + cost(payload_bytes) <= self.options.buffer_bytes
    }

    /// Accepts a send. [`Self::next_outcome`] returns its outcome.
    ///
    /// # Errors
    /// If the batch is not valid, if there is no room, or if the writer has ended. The batch is not sent.
    pub fn send(&mut self, batch: Batch, expected: Option<At>, now: Monotonic) -> Result<(), Error> {
        let bytes = batch.payload().len();
        if let Some(failure) = &self.failure {
            return Err(not_appended(failure));
        }
        if bytes > PAYLOAD_BYTES_MAX {
            return Err(Error::too_large(bytes, PAYLOAD_BYTES_MAX));
        }
        batch
            .head()
            .check(batch.payload())
            .map_err(|why| Error::invalid(InvalidReason::Batch, why.to_string()))?;
        if !self.has_room(bytes) {
            return Err(Error::Full);
        }
        if !self.has_work() {
            self.retry.since = now;
        }
        self.buffered += cost(bytes);
        self.backlog.push(
            batch,
            expected,
            if self.has_machine == Some(false) { self.options.entry_bytes } else { 0 },
        );
        Ok(())
    }

    /// Closes the session once every send has its outcome. No send may follow.
    pub fn close(&mut self) {
        self.is_closing = true;
    }

    /// Whether the writer is to close its session, and has not done so yet.
    pub fn is_closing(&self) -> bool {
        self.is_closing && (self.has_work() || self.session.is_some() || self.in_flight > 0)
    }

    /// Returns the outcome of the oldest send, once it is known.
    pub fn next_outcome(&mut self) -> Option<Result<Appended, Error>> {
        self.outcomes.pop_front()
    }

    /// The time at which [`Self::next_request`] must be called, if no answer comes before.
    pub fn deadline(&self) -> Option<Monotonic> {
        let gives_up = self.has_work().then(|| self.retry.since.after(self.options.timeout))?;
        Some(self.retry.at.filter(|_| self.in_flight == 0).map_or(gives_up, |at| at.min(gives_up)))
    }

    /// Returns the next request to send, with the tag for its answer.
    pub fn next_request(&mut self, now: Monotonic) -> Option<(u64, Request)> {
        if !self.has_work() {
            return self.closing();
        }
        if now.since(self.retry.since) >= self.options.timeout {
            self.give_up();
            return self.closing();
        }
        if self.retry.at.is_some_and(|at| self.in_flight > 0 || now < at) {
            return None;
        }
        self.retry.at = None;
        let request = match self.session {
            Some(session) if self.wants_wider_window() && self.open.is_empty() => self.widen_window(session),
            Some(session) => self.next_append(session)?,
            None if self.in_flight > 0 => return None,
            None => (OPENING, self.opening()),
        };
        self.in_flight += 1;
        Some(request)
    }

    /// Takes the answer to the request with this tag.
    pub fn answer(&mut self, tag: u64, answer: Result<Reply, Error>, now: Monotonic) {
        self.in_flight -= 1;
        if self.failure.is_some() || tag == CLOSING {
            return;
        }
        if tag == OPENING {
            return self.opened(answer, now);
        }
        let at = usize::try_from(tag - self.first).expect("few entries are open");
        let entry = &mut self.open[at];
        let EntryState::Sent { as_first } = entry.state else { panic!("a request is answered once") };
        let answer = answer.and_then(|reply| match reply {
            Reply::Appended { offsets, position, result }
                if offsets.len() == entry.pack.batch().len() as u64 =>
            {
                Ok(Appended::new(offsets, position, result))
            }
            _ => Err(Error::mismatched()),
        });
        let answer = entry.await_result(answer);
        entry.state = answer.map(EntryState::Appended).unwrap_or_else(|error| {
            entry.in_doubt |= error.outcome() != Outcome::NotDone;
            // A gap before the first open entry means that the log has lost acknowledged entries.
            let has_overtaken =
                !as_first && matches!(error.refusal(), Some(RequestError::SequenceGap { .. }));
            if !has_overtaken && !error.is_worth_a_retry() {
                return EntryState::Refused(error);
            }
            self.retry.failed(error, now);
            EntryState::Waiting
        });
        self.settle(now);
    }

    fn has_work(&self) -> bool {
        self.failure.is_none() && !(self.is_open() && self.open.is_empty() && self.backlog.is_empty())
    }

    fn may_open_entry(&self) -> bool {
        self.open.len() < self.options.entries_in_flight
            && self.open.len() * self.result_bytes < RESULT_BYTES_IN_FLIGHT
            && !self.wants_wider_window()
    }

    fn wants_wider_window(&self) -> bool {
        self.has_machine == Some(true)
            && self.options.entries_in_flight < self.options.sends_in_flight.min(self.backlog.len())
    }

    /// Leaves a session that has no open entry. That of a take-over stays open, so that a late copy of its request finds it.
    fn widen_window(&mut self, session: SessionId) -> (u64, Request) {
        let (partition, operation) = (self.partition, Operation::CloseSession { key: self.key, session });
        self.options.entries_in_flight = self.options.sends_in_flight;
        self.leave_session();
        match self.options.mode {
            WriterMode::Shared => (CLOSING, Request::operate(partition, operation)),
            WriterMode::TakeOver { .. } => (OPENING, self.opening()),
        }
    }

    fn leave_session(&mut self) {
        (self.session, self.first, self.key) = (None, 1, SessionKey(self.key.0.wrapping_add(1 << 64)));
    }

    /// Only the first opening takes over. A later session keeps the fence, so it cannot displace a successor.
    fn opening(&self) -> Request {
        let (partition, key) = (self.partition, self.key);
        let window = u16::try_from(self.options.entries_in_flight).expect("few entries are in flight");
        match self.options.mode {
            WriterMode::TakeOver { token } if !self.is_open() => {
                Request::operate(partition, Operation::TakeOver { key, token, window })
            }
            _ => Request::Write(Write::OpenSession { partition, key, terms: SessionTerms::random(window) }),
        }
    }

    /// The request is not repeated: a session that stays open is evicted, or expires.
    fn closing(&mut self) -> Option<(u64, Request)> {
        let session = self.session.take_if(|_| self.is_closing && self.in_flight == 0)?;
        self.in_flight += 1;
        let operation = Operation::CloseSession { key: self.key, session };
        Some((CLOSING, Request::operate(self.partition, operation)))
    }

    fn opened(&mut self, answer: Result<Reply, Error>, now: Monotonic) {
        let (session, era) = match answer {
            Ok(Reply::TakenOver(taken)) => {
                (self.fence, self.end) =
                    (Some(Fence::writer(taken.token)), Some(At::new(taken.end, taken.era)));
                (taken.session, taken.era)
            }
            Ok(Reply::SessionOpened { session, position }) => (session, position.generation.era()),
            Ok(_) => return self.fail(Error::mismatched()),
            Err(error) if error.is_worth_a_retry() => {
                self.retry.opening_in_doubt |= !self.is_open() && error.outcome() == Outcome::Unknown;
                return self.retry.failed(error, now);
            }
            Err(error) => return self.fail(error),
        };
        match self.era.replace(era) {
            None => self.retry = RetryTimer::new(now),
            // A recovery may have lost acknowledged entries together with the old session.
            Some(before) if before != era => return self.fail(RequestError::SessionExpired.into()),
            Some(_) => {}
        }
        self.session = Some(session);
    }

    fn next_append(&mut self, session: SessionId) -> Option<(u64, Request)> {
        let is_due =
            |entry: &InFlightEntry| matches!(entry.state, EntryState::Waiting | EntryState::Refused(_));
        let at = match self.open.iter().position(is_due) {
            Some(at) => at,
            None if self.may_open_entry() => {
                let pack = self.backlog.freeze()?;
                self.open.push_back(InFlightEntry {
                    pack,
                    state: EntryState::Waiting,
                    in_doubt: false,
                    acknowledged: None,
                });
                self.open.len() - 1
            }
            None => return None,
        };
        let (entry, sequence) = (&mut self.open[at], self.first + at as u64);
        if matches!(entry.state, EntryState::Refused(_)) {
            return None;
        }
        entry.state = EntryState::Sent { as_first: at == 0 };
        let mut options = AppendOptions::new().session(SessionRef { session, sequence: Sequence(sequence) });
        (options.expected, options.fence) = (entry.pack.expected, self.fence);
        Some((sequence, Request::append_in_process(self.partition, options, entry.pack.batch().clone())))
    }

    /// Reports the entries at the front that are acknowledged, and judges a refusal behind them.
    fn settle(&mut self, now: Monotonic) {
        while self.acknowledge_first() {
            self.retry = RetryTimer { at: self.retry.at, ..RetryTimer::new(now) };
        }
        let Some(InFlightEntry { state: EntryState::Refused(error), .. }) = self.open.front() else { return };
        if self.in_flight > 0 {
            return;
        }
        let error = error.clone();
        if error != RequestError::SessionExpired || self.open.iter().any(InFlightEntry::may_be_in_log) {
            return self.fail(error);
        }
        // The session was idle, and has expired or was evicted. No open entry is in the log, so none can be doubled.
        self.leave_session();
        self.open.iter_mut().for_each(|entry| entry.state = EntryState::Waiting);
        self.retry.failed(error, now);
    }

    /// Reports the first open entry, if it is appended.
    fn acknowledge_first(&mut self) -> bool {
        let first = self.open.pop_front_if(|first| matches!(first.state, EntryState::Appended(_)));
        let Some(InFlightEntry { pack, state: EntryState::Appended(done), .. }) = first else { return false };
        (self.end, self.era, self.first) = (Some(done.end()), done.end().era, self.first + 1);
        if let Ok(result) = &done.result {
            self.result_bytes = result.len().max(self.result_bytes - self.result_bytes / 64);
        }
        let has_machine = done.result != Err(NoResult::NoStateMachine);
        if self.has_machine.replace(has_machine).is_none() && !has_machine {
            self.backlog.pack(self.options.entry_bytes);
        }
        self.report(&pack, Ok(done));
        true
    }

    /// Gives each send of a pack its share of the outcome.
    fn report(&mut self, pack: &PackedSends, mut outcome: Result<Appended, Error>) {
        self.buffered -= pack.cost;
        self.outcomes.extend(pack.sends.iter().map(|records| {
            let rest = outcome.as_mut().map_err(|error| error.clone())?;
            let offsets = Offsets::new(rest.offsets.start, *records);
            rest.offsets.start = offsets.end;
            let result =
                if pack.sends.len() == 1 { rest.result.clone() } else { Err(NoResult::NoStateMachine) };
            Ok(Appended::new(offsets, rest.position, result))
        }));
    }

    fn give_up(&mut self) {
        let obstacle =
            self.retry.obstacle.as_ref().map_or_else(|| "no answer has come".into(), Error::to_string);
        let why = format!("the writer has made no progress for {:?}: {obstacle}", self.options.timeout);
        let may_have_taken_over = !self.is_open()
            && self.options.mode != WriterMode::Shared
            && (self.retry.opening_in_doubt || self.in_flight > 0);
        self.fail(match self.retry.obstacle {
            _ if may_have_taken_over => Error::Unknown { why },
            Some(Error::Busy { reason, .. } | Error::Refused(RequestError::Busy { reason, .. })) => {
                Error::Busy { reason, why }
            }
            _ => Error::Unavailable { why },
        });
    }

    /// Ends the writer, and gives every send its outcome.
    fn fail(&mut self, error: Error) {
        for entry in &mut self.open {
            if let Some((done, _)) = entry.acknowledged.take() {
                entry.state = EntryState::Appended(done);
            }
        }
        while self.acknowledge_first() {}
        let why = format!(
            "the writer has ended, and the batch may or may not be in the log: {error}. Read the log to tell"
        );
        let (unknown, not_done) = (Error::Unknown { why }, not_appended(&error));
        // No entry can follow one that will never be in the log.
        let mut may_follow = self.open.front().is_none_or(|first| !first.is_settled_by(&error));
        let mut failure = error;
        while let Some(entry) = self.open.pop_front() {
            may_follow &= entry.may_be_in_log();
            if may_follow {
                failure = unknown.clone();
            }
            // An entry whose answer has overtaken an earlier one fails too, so the successes are a prefix of the sends.
            self.report(&entry.pack, Err(if may_follow { unknown.clone() } else { not_done.clone() }));
        }
        while let Some(pack) = self.backlog.freeze() {
            self.report(&pack, Err(not_done.clone()));
        }
        self.failure = Some(failure);
    }
}

/// The error for a send that is certainly not in the log, because the writer has ended with `failure`.
fn not_appended(failure: &Error) -> Error {
    match failure.outcome() {
        Outcome::NotDone => failure.clone(),
        _ => Error::Unavailable {
            why: format!("nothing was appended, because an earlier send has failed ({failure})"),
        },
    }
}
