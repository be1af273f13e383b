//! [`WriterCore`]: the protocol logic of a writer, without I/O or threads.
//!
//! Entries carry consecutive sequence numbers of one session, and a partition rejects any gap in them. So the log
//! always holds a prefix of what was sent, no matter which messages are lost, duplicated or reordered.
//!
//! After a failure, the writer waits for the responses to all requests in flight, backs off, and resends the
//! unacknowledged entries in order. It acts on a permanent rejection only when all earlier entries are acknowledged.
//!
//! A state machine produces one result per entry, so sends are packed only after a response has shown that the
//! partition has no state machine. If it has one, a writer with a backlog switches to a session with a wider window
//! (more entries in flight) instead.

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
    AppendOptions, Fence, Monotonic, OffsetAndEpoch, Offsets, PartitionId, RecoveryEpoch, Sequence,
    SessionId, SessionKey, SessionRef, SessionTerms,
};

/// The initial and the maximum backoff before a retry.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(200));
/// The tag of the request that opens the session. An entry's tag is its sequence number.
const OPEN_TAG: u64 = 0;
/// The tag of the request that closes the session.
const CLOSE_TAG: u64 = u64::MAX;
/// The maximum number of times that an acknowledged entry is resent only to fetch its result.
const RESULT_RETRIES_MAX: u32 = 16;
/// The maximum number of result bytes expected in flight, because a node has limited memory for results that it has not
/// sent yet.
const RESULT_BYTES_IN_FLIGHT: usize = 128 << 10;

/// The state machine of a writer. Its driver sends each request, and reports each response exactly once.
#[derive(Debug)]
pub struct WriterCore {
    partition: PartitionId,
    options: WriterOptions,
    key: SessionKey,
    session: Option<SessionId>,
    /// The newest recovery epoch in which the partition has responded. `None` until the first session is open.
    recovery_epoch: Option<RecoveryEpoch>,
    fence: Option<Fence>,
    end: Option<OffsetAndEpoch>,
    /// The entries that were sent but are not yet acknowledged, and the sequence number of the first of them.
    unacked: VecDeque<InFlightEntry>,
    first_sequence: u64,
    backlog: Backlog,
    /// Whether the partition has a state machine, according to its last acknowledgement.
    has_state_machine: Option<bool>,
    /// The length of the largest recent result, and at least 1.
    result_bytes: usize,
    /// The total `cost` of all sends that have no outcome yet.
    buffered_bytes: usize,
    in_flight: usize,
    retry: RetryTimer,
    outcomes: VecDeque<Result<Appended, Error>>,
    failure: Option<Error>,
    /// Whether the writer was closed, so that no more sends will follow.
    is_closing: bool,
}

#[derive(Debug)]
struct InFlightEntry {
    pack: PackedSends,
    state: EntryState,
    /// Whether an attempt has ended with an unknown outcome.
    in_doubt: bool,
    /// The acknowledgement of an entry that is resent only to fetch its result, and the number of retries so far.
    acknowledged: Option<(Appended, u32)>,
}

#[derive(Debug)]
enum EntryState {
    Unsent,
    /// In flight. `was_first` is whether all earlier entries were already acknowledged when it was sent.
    Sent {
        was_first: bool,
    },
    Appended(Appended),
    Rejected(Error),
}

/// The timing of retries.
#[derive(Debug)]
struct RetryTimer {
    /// The time of the last progress, or of the first send after an idle period.
    last_progress: Monotonic,
    /// The time at which the backoff after a failure ends.
    retry_at: Option<Monotonic>,
    backoff: Duration,
    /// The last failure.
    last_error: Option<Error>,
    /// Whether the request that acquires the writer has ended with an unknown outcome.
    open_in_doubt: bool,
}

impl RetryTimer {
    fn new(last_progress: Monotonic) -> RetryTimer {
        RetryTimer {
            last_progress,
            retry_at: None,
            backoff: BACKOFF.0,
            last_error: None,
            open_in_doubt: false,
        }
    }

    /// Starts a backoff. The failures of one round of requests count only once.
    fn on_failure(&mut self, error: Error, now: Monotonic) {
        if self.retry_at.is_none() {
            self.retry_at = Some(now.after(self.backoff));
            self.backoff = (self.backoff * 2).min(BACKOFF.1);
            self.last_error = Some(error);
        }
    }
}

impl InFlightEntry {
    /// Turns an acknowledgement without a result into a retryable error if the result may still become available. If
    /// the retries fail, the original acknowledgement is returned.
    fn retry_for_result(&mut self, response: Result<Appended, Error>) -> Result<Appended, Error> {
        let (first_ack, retries) = self.acknowledged.take().unzip();
        let (ack, may_get_result) = match (response, first_ack) {
            (Ok(ack @ Appended { result: Err(NoResult::NotApplied | NoResult::NoMemory), .. }), _) => {
                (ack, true)
            }
            (Err(error), Some(first_ack)) => (first_ack, error.is_retryable()),
            (response, _) => return response,
        };
        if !may_get_result || retries == Some(RESULT_RETRIES_MAX) {
            return Ok(ack);
        }
        self.acknowledged = Some((ack, retries.unwrap_or(0) + 1));
        Err(Error::Unknown { reason: "no leader has applied an acknowledged send".into() })
    }

    fn may_be_in_log(&self) -> bool {
        self.in_doubt || matches!(self.state, EntryState::Sent { .. } | EntryState::Appended(..))
    }

    /// Whether this rejection proves that no earlier attempt has appended the entry either. That is the case because a
    /// leader checks for a duplicate sequence number before it checks these conditions, and once they fail they can
    /// never be met again.
    fn is_ruled_out_by(&self, error: &Error) -> bool {
        match error.rejection() {
            Some(RequestError::TokenTooOld { .. } | RequestError::Sealed { .. }) => true,
            Some(RequestError::Mismatch { end }) => self.pack.expected_end.is_some_and(|at| *end > at.offset),
            _ => false,
        }
    }
}

impl WriterCore {
    /// Creates a writer. `key` must be random, because it identifies the writer's session and its acquisition. The
    /// first request is due immediately.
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
            recovery_epoch: None,
            fence: None,
            end: None,
            unacked: VecDeque::new(),
            first_sequence: 1,
            backlog: Backlog::default(),
            has_state_machine: None,
            result_bytes: 1,
            buffered_bytes: 0,
            in_flight: 0,
            retry: RetryTimer::new(now),
            outcomes: VecDeque::new(),
            failure: None,
            is_closing: false,
        }
    }

    /// Whether the writer's acquisition, or its first session, is committed.
    pub fn is_open(&self) -> bool {
        self.recovery_epoch.is_some()
    }

    /// The position after the last acknowledged record, or the end of the log when the writer was acquired.
    pub fn end(&self) -> Option<OffsetAndEpoch> {
        self.end
    }

    /// The fence obtained when the writer was acquired.
    pub fn fence(&self) -> Option<Fence> {
        self.fence
    }

    /// The error that has terminated the writer.
    pub fn failure(&self) -> Option<&Error> {
        self.failure.as_ref()
    }

    /// Whether a send with this payload would be accepted now.
    pub fn has_space(&self, payload_bytes: usize) -> bool {
        self.buffered_bytes == 0 || self.buffered_bytes + cost(payload_bytes) <= self.options.buffer_bytes
    }

    /// Accepts a send. [`Self::next_outcome`] returns its outcome.
    ///
    /// # Errors
    /// If the batch is invalid, the buffer is full, or the writer has terminated. The batch is not sent.
    pub fn send(
        &mut self,
        batch: Batch,
        expected_end: Option<OffsetAndEpoch>,
        now: Monotonic,
    ) -> Result<(), Error> {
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
            .map_err(|reason| Error::invalid(InvalidReason::Batch, reason.to_string()))?;
        if !self.has_space(bytes) {
            return Err(Error::Full);
        }
        if !self.has_work() {
            self.retry.last_progress = now;
        }
        self.buffered_bytes += cost(bytes);
        self.backlog.push(
            batch,
            expected_end,
            if self.has_state_machine == Some(false) { self.options.entry_bytes } else { 0 },
        );
        Ok(())
    }

    /// Closes the session once every send has its outcome. No send may follow.
    pub fn close(&mut self) {
        self.is_closing = true;
    }

    /// Whether the writer was closed, but has not finished closing its session yet.
    pub fn is_closing(&self) -> bool {
        self.is_closing && (self.has_work() || self.session.is_some() || self.in_flight > 0)
    }

    /// Returns the outcome of the oldest send, once it is known.
    pub fn next_outcome(&mut self) -> Option<Result<Appended, Error>> {
        self.outcomes.pop_front()
    }

    /// The time at which [`Self::next_request`] must be called, unless a response arrives earlier.
    pub fn deadline(&self) -> Option<Monotonic> {
        let timeout_at = self.has_work().then(|| self.retry.last_progress.after(self.options.timeout))?;
        Some(self.retry.retry_at.filter(|_| self.in_flight == 0).map_or(timeout_at, |at| at.min(timeout_at)))
    }

    /// Returns the next request to send, with the tag that identifies its response.
    pub fn next_request(&mut self, now: Monotonic) -> Option<(u64, Request)> {
        if !self.has_work() {
            return self.close_request();
        }
        if now.since(self.retry.last_progress) >= self.options.timeout {
            self.fail_with_timeout();
            return self.close_request();
        }
        if self.retry.retry_at.is_some_and(|at| self.in_flight > 0 || now < at) {
            return None;
        }
        self.retry.retry_at = None;
        let request = match self.session {
            Some(session) if self.needs_wider_window() && self.unacked.is_empty() => {
                self.widen_window(session)
            }
            Some(session) => self.next_append(session)?,
            None if self.in_flight > 0 => return None,
            None => (OPEN_TAG, self.open_request()),
        };
        self.in_flight += 1;
        Some(request)
    }

    /// Handles the response to the request with this tag.
    pub fn on_response(&mut self, tag: u64, response: Result<Reply, Error>, now: Monotonic) {
        self.in_flight -= 1;
        if self.failure.is_some() || tag == CLOSE_TAG {
            return;
        }
        if tag == OPEN_TAG {
            return self.on_open_response(response, now);
        }
        let index = usize::try_from(tag - self.first_sequence)
            .expect("the number of unacknowledged entries is small");
        let entry = &mut self.unacked[index];
        let EntryState::Sent { was_first } = entry.state else { panic!("a request gets only one response") };
        let response = response.and_then(|reply| match reply {
            Reply::Appended { offsets, position, result }
                if offsets.len() == entry.pack.batch().len() as u64 =>
            {
                Ok(Appended::new(offsets, position, result))
            }
            _ => Err(Error::unexpected_reply()),
        });
        let response = entry.retry_for_result(response);
        entry.state = response.map(EntryState::Appended).unwrap_or_else(|error| {
            entry.in_doubt |= error.outcome() != Outcome::NotDone;
            // A sequence gap is expected if this entry overtook an earlier entry in flight. A gap before the first
            // unacknowledged entry means that the log has lost acknowledged entries.
            let was_reordered =
                !was_first && matches!(error.rejection(), Some(RequestError::SequenceGap { .. }));
            if !was_reordered && !error.is_retryable() {
                return EntryState::Rejected(error);
            }
            self.retry.on_failure(error, now);
            EntryState::Unsent
        });
        self.complete_entries(now);
    }

    fn has_work(&self) -> bool {
        self.failure.is_none() && !(self.is_open() && self.unacked.is_empty() && self.backlog.is_empty())
    }

    fn can_start_entry(&self) -> bool {
        self.unacked.len() < self.options.entries_in_flight
            && self.unacked.len() * self.result_bytes < RESULT_BYTES_IN_FLIGHT
            && !self.needs_wider_window()
    }

    fn needs_wider_window(&self) -> bool {
        self.has_state_machine == Some(true)
            && self.options.entries_in_flight < self.options.sends_in_flight.min(self.backlog.len())
    }

    /// Switches to a session with a wider window; the current session must have no unacknowledged entries. The session
    /// of an acquisition stays open, so that a delayed duplicate of the acquire request still finds it.
    fn widen_window(&mut self, session: SessionId) -> (u64, Request) {
        let (partition, operation) = (self.partition, Operation::CloseSession { key: self.key, session });
        self.options.entries_in_flight = self.options.sends_in_flight;
        self.abandon_session();
        match self.options.mode {
            WriterMode::Shared => (CLOSE_TAG, Request::operate(partition, operation)),
            WriterMode::Exclusive { .. } => (OPEN_TAG, self.open_request()),
        }
    }

    fn abandon_session(&mut self) {
        (self.session, self.first_sequence, self.key) =
            (None, 1, SessionKey(self.key.0.wrapping_add(1 << 64)));
    }

    /// Returns the request that opens a session. Only the first one acquires the writer. A later session keeps the
    /// existing fence, so it cannot fence a successor.
    fn open_request(&self) -> Request {
        let (partition, key) = (self.partition, self.key);
        let window = u16::try_from(self.options.entries_in_flight).expect("the window fits in a u16");
        match self.options.mode {
            WriterMode::Exclusive { token } if !self.is_open() => {
                Request::operate(partition, Operation::AcquireWriter { key, token, window })
            }
            _ => Request::Write(Write::OpenSession { partition, key, terms: SessionTerms::random(window) }),
        }
    }

    /// Returns the request that closes the session, if it is due. It is not retried, because a session that stays open
    /// is eventually evicted or expires.
    fn close_request(&mut self) -> Option<(u64, Request)> {
        let session = self.session.take_if(|_| self.is_closing && self.in_flight == 0)?;
        self.in_flight += 1;
        let operation = Operation::CloseSession { key: self.key, session };
        Some((CLOSE_TAG, Request::operate(self.partition, operation)))
    }

    fn on_open_response(&mut self, response: Result<Reply, Error>, now: Monotonic) {
        let (session, recovery_epoch) = match response {
            Ok(Reply::WriterAcquired(acquired)) => {
                (self.fence, self.end) = (
                    Some(Fence::writer(acquired.token)),
                    Some(OffsetAndEpoch::new(acquired.end, acquired.recovery_epoch)),
                );
                (acquired.session, acquired.recovery_epoch)
            }
            Ok(Reply::SessionOpened { session, position }) => (session, position.generation.recovery_epoch()),
            Ok(_) => return self.fail(Error::unexpected_reply()),
            Err(error) if error.is_retryable() => {
                self.retry.open_in_doubt |= !self.is_open() && error.outcome() == Outcome::Unknown;
                return self.retry.on_failure(error, now);
            }
            Err(error) => return self.fail(error),
        };
        match self.recovery_epoch.replace(recovery_epoch) {
            None => self.retry = RetryTimer::new(now),
            // A recovery may have lost acknowledged entries together with the old session.
            Some(previous) if previous != recovery_epoch => {
                return self.fail(RequestError::SessionExpired.into());
            }
            Some(_) => {}
        }
        self.session = Some(session);
    }

    fn next_append(&mut self, session: SessionId) -> Option<(u64, Request)> {
        let is_due =
            |entry: &InFlightEntry| matches!(entry.state, EntryState::Unsent | EntryState::Rejected(_));
        let index = match self.unacked.iter().position(is_due) {
            Some(index) => index,
            None if self.can_start_entry() => {
                let pack = self.backlog.pop_frozen()?;
                self.unacked.push_back(InFlightEntry {
                    pack,
                    state: EntryState::Unsent,
                    in_doubt: false,
                    acknowledged: None,
                });
                self.unacked.len() - 1
            }
            None => return None,
        };
        let (entry, sequence) = (&mut self.unacked[index], self.first_sequence + index as u64);
        if matches!(entry.state, EntryState::Rejected(_)) {
            return None;
        }
        entry.state = EntryState::Sent { was_first: index == 0 };
        let mut options = AppendOptions::new().session(SessionRef { session, sequence: Sequence(sequence) });
        (options.expected, options.fence) = (entry.pack.expected_end, self.fence);
        Some((sequence, Request::append_in_process(self.partition, options, entry.pack.batch().clone())))
    }

    /// Reports the acknowledged entries at the front of the queue, and then handles a rejection of the next entry.
    fn complete_entries(&mut self, now: Monotonic) {
        while self.acknowledge_first() {
            self.retry = RetryTimer { retry_at: self.retry.retry_at, ..RetryTimer::new(now) };
        }
        let Some(InFlightEntry { state: EntryState::Rejected(error), .. }) = self.unacked.front() else {
            return;
        };
        if self.in_flight > 0 {
            return;
        }
        let error = error.clone();
        if error != RequestError::SessionExpired || self.unacked.iter().any(InFlightEntry::may_be_in_log) {
            return self.fail(error);
        }
        // The session was idle, and has expired or been evicted. No unacknowledged entry is in the log, so resending
        // them in a new session cannot create duplicates.
        self.abandon_session();
        self.unacked.iter_mut().for_each(|entry| entry.state = EntryState::Unsent);
        self.retry.on_failure(error, now);
    }

    /// Reports the first unacknowledged entry, if it has been appended.
    fn acknowledge_first(&mut self) -> bool {
        let first = self.unacked.pop_front_if(|first| matches!(first.state, EntryState::Appended(_)));
        let Some(InFlightEntry { pack, state: EntryState::Appended(appended), .. }) = first else {
            return false;
        };
        (self.end, self.recovery_epoch, self.first_sequence) =
            (Some(appended.end()), appended.end().recovery_epoch, self.first_sequence + 1);
        if let Ok(result) = &appended.result {
            self.result_bytes = result.len().max(self.result_bytes - self.result_bytes / 64);
        }
        let has_state_machine = appended.result != Err(NoResult::NoStateMachine);
        if self.has_state_machine.replace(has_state_machine).is_none() && !has_state_machine {
            self.backlog.repack(self.options.entry_bytes);
        }
        self.report_outcome(&pack, Ok(appended));
        true
    }

    /// Gives each send of a pack its share of the outcome.
    fn report_outcome(&mut self, pack: &PackedSends, mut outcome: Result<Appended, Error>) {
        self.buffered_bytes -= pack.cost;
        self.outcomes.extend(pack.records_per_send.iter().map(|records| {
            let remaining = outcome.as_mut().map_err(|error| error.clone())?;
            let offsets = Offsets::new(remaining.offsets.start, *records);
            remaining.offsets.start = offsets.end;
            let result = if pack.records_per_send.len() == 1 {
                remaining.result.clone()
            } else {
                Err(NoResult::NoStateMachine)
            };
            Ok(Appended::new(offsets, remaining.position, result))
        }));
    }

    fn fail_with_timeout(&mut self) {
        let last_error =
            self.retry.last_error.as_ref().map_or_else(|| "no answer has come".into(), Error::to_string);
        let message = format!("the writer has made no progress for {:?}: {last_error}", self.options.timeout);
        let may_have_acquired = !self.is_open()
            && self.options.mode != WriterMode::Shared
            && (self.retry.open_in_doubt || self.in_flight > 0);
        self.fail(match self.retry.last_error {
            _ if may_have_acquired => Error::Unknown { reason: message },
            Some(Error::Busy { reason, .. } | Error::Rejected(RequestError::Busy { reason, .. })) => {
                Error::Busy { reason, message }
            }
            _ => Error::Unavailable { reason: message },
        });
    }

    /// Terminates the writer, and reports an outcome for every send.
    fn fail(&mut self, error: Error) {
        for entry in &mut self.unacked {
            if let Some((appended, _)) = entry.acknowledged.take() {
                entry.state = EntryState::Appended(appended);
            }
        }
        while self.acknowledge_first() {}
        let reason = format!(
            "the writer has ended, and the batch may or may not be in the log: {error}. Read the log to tell"
        );
        let (unknown, not_done) = (Error::Unknown { reason }, not_appended(&error));
        // Once an entry is known never to reach the log, no later entry can be in the log either.
        let mut may_be_appended = self.unacked.front().is_none_or(|first| !first.is_ruled_out_by(&error));
        let mut failure = error;
        while let Some(entry) = self.unacked.pop_front() {
            may_be_appended &= entry.may_be_in_log();
            if may_be_appended {
                failure = unknown.clone();
            }
            // An entry that was acknowledged ahead of an earlier entry fails too, so that the successes are a prefix of
            // the sends.
            self.report_outcome(
                &entry.pack,
                Err(if may_be_appended { unknown.clone() } else { not_done.clone() }),
            );
        }
        while let Some(pack) = self.backlog.pop_frozen() {
            self.report_outcome(&pack, Err(not_done.clone()));
        }
        self.failure = Some(failure);
    }
}

/// The error for a send that is certainly not in the log, because the writer has terminated with `failure`.
fn not_appended(failure: &Error) -> Error {
    match failure.outcome() {
        Outcome::NotDone => failure.clone(),
        _ => Error::Unavailable {
            reason: format!("nothing was appended, because an earlier send has failed ({failure})"),
        },
    }
}
