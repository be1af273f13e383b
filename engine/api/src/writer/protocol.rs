//! [`WriterProtocol`]: the protocol logic of a writer, without I/O or threads.
//!
//! Sends wait in the backlog, where several may be *packed* into one log entry. Entries carry consecutive sequence
//! numbers of one session, and a partition rejects any gap in them. So the log always holds a prefix of what was sent,
//! no matter which messages are lost, duplicated or reordered.
//!
//! A shared writer only opens a session. An exclusive writer *acquires* the partition: a single request opens its
//! session and gives it a fencing token, which fences all earlier writers.
//!
//! After a failure, the writer waits for the responses to all requests in flight, backs off, and resends the
//! unacknowledged entries in order. It acts on a permanent rejection only when all earlier entries are acknowledged.
//!
//! A partition rejects a typed command until all its replicas run the command's version. So that this does not
//! terminate the writer, commands of a version that has not been accepted yet get an entry of their own, and nothing is
//! sent after that entry until it has its outcome.
//!
//! A state machine returns one result for each record with the acknowledgement, and [`RecordLimit`] adapts the entries
//! to it. A writer switches to a session with a wider window if the round trip to the leader is so long that a window
//! of full entries does not use the available bandwidth.

use super::backlog::{Backlog, Joining, PackedSends, Records, buffer_cost};
use super::options::{WriterMode, WriterOptions};
use super::record_limit::RecordLimit;
use crate::Error;
use crate::window::{Departure, Window};
use std::collections::VecDeque;
use std::time::Duration;
use tidelog_protocol::{
    Appended, Batch, InvalidReason, NoResultReason, Operation, Outcome, Reply, Request, RequestError, Write,
};
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::{
    AppendOptions, BatchHead, Fence, Generation, Monotonic, OffsetAndEpoch, Offsets, PartitionId,
    RecoveryEpoch, Sequence, SessionId, SessionKey, SessionRef, SessionTerms,
};

/// The first backoff before a retry. It doubles with each further failure, up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(2);
const BACKOFF_MAX: Duration = Duration::from_millis(200);
/// The tag of the request that opens the session. A tag matches a response to its request, and an entry's tag is its
/// sequence number, which starts at 1.
const OPEN_TAG: u64 = 0;
/// The tag of the request that closes the session.
const CLOSE_TAG: u64 = u64::MAX;
/// The tag of the request that closes the session of this writer's predecessor.
const CLOSE_STALE_TAG: u64 = u64::MAX - 1;
/// The maximum number of times that an acknowledged entry is resent only to fetch its result.
const RESULT_RETRIES_MAX: u32 = 16;

/// The version for records that the partition will probably reject for their size. It never counts as accepted, so they
/// always get an entry of their own.
pub(super) const PROBABLY_TOO_LARGE: u16 = u16::MAX;

/// A session of a terminated writer, with the key that closes it.
pub(super) type StaleSession = (SessionKey, SessionId);

/// The outcome of a send. A group of sends that was divided among entries has one for each entry.
#[derive(Debug)]
pub(super) struct SendOutcome {
    pub(super) records: u32,
    pub(super) outcome: Result<Appended, Error>,
}

/// The protocol state of a writer. The caller sends each request that `next_request` returns, and passes exactly one
/// response for it to `on_response`.
#[derive(Debug)]
pub(super) struct WriterProtocol {
    partition: PartitionId,
    options: WriterOptions,
    /// Identifies the request that opens the session, so that a retry of that request finds the same session.
    session_key: SessionKey,
    session: Option<SessionId>,
    /// The session of this writer's predecessor, until it is closed. No session is opened before that, so that no
    /// delayed append of the predecessor can follow this writer's records.
    stale_session: Option<StaleSession>,
    /// The highest version of a typed command that the partition has accepted. The first version needs no upgrade.
    accepted_version: u16,
    /// The most entries that may be in flight in the session, which the writer declares when it opens the session.
    session_entries: usize,
    /// Whether the network path has room for more full entries than `options.entries_in_flight`, and some are waiting.
    has_long_path: bool,
    window: Window,
    /// The generation of the last acknowledged entry. Another generation may have another leader.
    generation: Option<Generation>,
    /// The newest recovery epoch in which the partition has responded, or `None` until the first session is open. The
    /// recovery epoch advances whenever the log may have lost its tail.
    recovery_epoch: Option<RecoveryEpoch>,
    /// The fencing token of an exclusive writer, which each of its appends carries.
    fence: Option<Fence>,
    /// The end of the log, as far as this writer knows it: see the method `end`.
    end: Option<OffsetAndEpoch>,
    /// The entries that have left the backlog and have a sequence number, but whose outcome is not reported yet.
    unacked: VecDeque<InFlightEntry>,
    /// The total `buffer_cost` of `unacked`.
    unacked_bytes: usize,
    /// The sequence number of the first entry in `unacked`.
    first_sequence: u64,
    backlog: Backlog,
    record_limit: RecordLimit,
    /// The total `buffer_cost` of all sends that have no outcome yet.
    buffered_bytes: usize,
    requests_in_flight: usize,
    retry: RetryTimer,
    /// The outcomes that `next_outcome` has not returned yet, in the order of their sends.
    outcomes: VecDeque<SendOutcome>,
    /// The error that has terminated the writer.
    failure: Option<Error>,
    /// Whether the writer was closed, so that no more sends will follow.
    is_close_requested: bool,
}

#[derive(Debug)]
struct InFlightEntry {
    pack: PackedSends,
    state: EntryState,
    /// Whether an attempt has ended with an unknown outcome.
    in_doubt: bool,
    /// The acknowledgement of an entry that is resent only to fetch its result, and the number of retries so far.
    ack_without_result: Option<(Appended, u32)>,
}

#[derive(Debug)]
enum EntryState {
    /// Waiting for its first attempt, or for a retry.
    Unsent,
    /// In flight. It was sent alone if all earlier entries were already acknowledged.
    Sent(Departure),
    Appended(Appended),
    /// Rejected with an error that a retry cannot fix.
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
            backoff: BACKOFF_MIN,
            last_error: None,
            open_in_doubt: false,
        }
    }

    /// Starts a backoff, unless one is pending. Requests that were in flight together and all fail therefore double the
    /// backoff only once.
    fn on_failure(&mut self, error: Error, now: Monotonic) {
        if self.retry_at.is_none() {
            self.retry_at = Some(now.after(self.backoff));
            self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
            self.last_error = Some(error);
        }
    }
}

/// Whether an acknowledgement has no results, for a reason that may pass.
fn may_get_results(ack: &Appended) -> bool {
    matches!(ack.record_results().encoded(), Err(NoResultReason::NotApplied | NoResultReason::NoMemory))
}

impl InFlightEntry {
    /// Turns an acknowledgement without a result into a retryable error if the result may still become available.
    /// Resending is safe, because the leader recognises the duplicate and responds without appending it again. If the
    /// retries fail, the original acknowledgement is returned.
    fn retry_for_result(&mut self, response: Result<Appended, Error>) -> Result<Appended, Error> {
        let (first_ack, retries) = self.ack_without_result.take().unzip();
        let (ack, may_get_result) = match (response, first_ack) {
            (Ok(ack), _) if may_get_results(&ack) => (ack, true),
            (Err(error), Some(first_ack)) => (first_ack, error.is_retryable()),
            (response, _) => return response,
        };
        if !may_get_result || retries == Some(RESULT_RETRIES_MAX) {
            return Ok(ack);
        }
        self.ack_without_result = Some((ack, retries.unwrap_or(0) + 1));
        Err(Error::Unknown { reason: "the batch was acknowledged, but no leader has applied it".into() })
    }

    fn may_be_in_log(&self) -> bool {
        self.in_doubt || matches!(self.state, EntryState::Sent(_) | EntryState::Appended(..))
    }

    /// Whether this rejection proves that no earlier attempt has appended the entry either. A leader checks for a
    /// duplicate sequence number first, so an entry that was already in the log would have been acknowledged instead. A
    /// delayed attempt cannot succeed later, because these conditions are permanent: a fenced writer stays fenced, a
    /// sealed partition accepts no more appends, and the log has grown past the expected end.
    fn is_ruled_out_by(&self, error: &Error) -> bool {
        match error.rejection() {
            Some(RequestError::TokenTooOld { .. } | RequestError::Sealed { .. }) => true,
            Some(RequestError::Mismatch { end }) => {
                self.pack.expected_end.is_some_and(|expected| *end > expected.offset)
            }
            _ => false,
        }
    }
}

impl WriterProtocol {
    /// Creates a writer. `session_key` must be random, because the partition recognises retries of the request that
    /// opens the session, or acquires the writer, by it. The first request is due immediately.
    pub(super) fn new(
        partition: PartitionId,
        session_key: SessionKey,
        options: WriterOptions,
        now: Monotonic,
    ) -> WriterProtocol {
        WriterProtocol {
            partition,
            options,
            session_key,
            session: None,
            stale_session: None,
            accepted_version: 1,
            session_entries: options.entries_in_flight,
            has_long_path: false,
            window: Window::default(),
            generation: None,
            recovery_epoch: None,
            fence: None,
            end: None,
            unacked: VecDeque::new(),
            unacked_bytes: 0,
            first_sequence: 1,
            backlog: Backlog::default(),
            record_limit: RecordLimit::new(),
            buffered_bytes: 0,
            requests_in_flight: 0,
            retry: RetryTimer::new(now),
            outcomes: VecDeque::new(),
            failure: None,
            is_close_requested: false,
        }
    }

    /// Makes a new writer close this session before it opens its own.
    pub(super) fn succeeding(self, stale_session: Option<StaleSession>) -> WriterProtocol {
        WriterProtocol { stale_session, ..self }
    }

    /// The session in which delayed appends of this writer, or of its predecessors, could still succeed.
    pub(super) fn unclosed_session(&self) -> Option<StaleSession> {
        self.stale_session.or(self.session.map(|session| (self.session_key, session)))
    }

    /// Whether the writer has started: the request that acquires the partition, or opens the first session, is
    /// committed.
    pub(super) fn is_open(&self) -> bool {
        self.recovery_epoch.is_some()
    }

    /// The position after the last acknowledged record, or the end of the log when the writer was acquired.
    pub(super) fn end(&self) -> Option<OffsetAndEpoch> {
        self.end
    }

    /// The fence obtained when the writer was acquired.
    pub(super) fn fence(&self) -> Option<Fence> {
        self.fence
    }

    /// The error that has terminated the writer.
    pub(super) fn failure(&self) -> Option<&Error> {
        self.failure.as_ref()
    }

    /// Whether a send with this payload need not wait, if `reserved_bytes` of the buffer are set aside for other sends.
    /// No send waits once the writer has terminated.
    #[inline]
    pub(super) fn has_space(&self, reserved_bytes: usize, payload_bytes: usize) -> bool {
        let used_bytes = self.buffered_bytes + reserved_bytes;
        used_bytes + buffer_cost(payload_bytes) <= self.options.buffer_bytes
            || used_bytes == 0
            || self.failure.is_some()
    }

    /// Accepts a single record if it can join the entry at the end of the backlog. Unlike [`Self::send`], this changes
    /// neither [`Self::next_request`] nor [`Self::deadline`]. The caller has checked [`Self::has_space`].
    #[inline]
    pub(super) fn try_pack(&mut self, records: Records<'_>, version: u16, joining: Joining) -> bool {
        let (head, payload) = records;
        // A terminated writer has no backlog.
        let is_packed = head == BatchHead::ONE
            && self.backlog.add_to_last(records, self.if_new(version), self.options.entry_bytes, joining);
        if is_packed {
            self.buffered_bytes += buffer_cost(payload.len());
        }
        is_packed
    }

    /// Returns the version of a typed command if the partition has not accepted that version yet, and otherwise 0.
    #[inline]
    fn if_new(&self, version: u16) -> u16 {
        if version > self.accepted_version { version } else { 0 }
    }

    /// Accepts a send. [`Self::next_outcome`] returns its outcome. With `expected_end`, the append succeeds only if the
    /// log ends at that position. `version` is that of a typed command, or 0.
    ///
    /// # Errors
    /// If the batch is invalid, the buffer is full, or the writer has terminated. The batch is not sent.
    pub(super) fn send(
        &mut self,
        batch: Batch,
        expected_end: Option<OffsetAndEpoch>,
        version: u16,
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
        if !self.has_space(0, bytes) {
            return Err(Error::Full);
        }
        if !self.has_work() {
            self.retry.last_progress = now;
        }
        self.buffered_bytes += buffer_cost(bytes);
        self.backlog.push(batch, expected_end, self.if_new(version), self.options.entry_bytes);
        Ok(())
    }

    /// Closes the session once every send has its outcome. No send may follow.
    pub(super) fn close(&mut self) {
        self.is_close_requested = true;
    }

    /// Whether the writer was closed, but has not finished closing its session yet.
    pub(super) fn is_closing(&self) -> bool {
        self.is_close_requested && (self.has_work() || self.session.is_some() || self.requests_in_flight > 0)
    }

    /// Returns the outcome of the oldest send, once it is known.
    pub(super) fn next_outcome(&mut self) -> Option<SendOutcome> {
        self.outcomes.pop_front()
    }

    /// The time at which [`Self::next_request`] must be called, unless a response arrives earlier.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        let timeout_at = self.has_work().then(|| self.retry.last_progress.after(self.options.timeout))?;
        Some(
            self.retry
                .retry_at
                .filter(|_| self.requests_in_flight == 0)
                .map_or(timeout_at, |retry_at| retry_at.min(timeout_at)),
        )
    }

    /// Returns the next request to send, with the tag that identifies its response.
    pub(super) fn next_request(&mut self, now: Monotonic) -> Option<(u64, Request)> {
        if !self.has_work() {
            return self.close_request();
        }
        if now.since(self.retry.last_progress) >= self.options.timeout {
            self.fail_with_timeout();
            return self.close_request();
        }
        // After a failure, wait for all outstanding responses and for the end of the backoff.
        if self.retry.retry_at.is_some_and(|retry_at| self.requests_in_flight > 0 || now < retry_at) {
            return None;
        }
        self.retry.retry_at = None;
        let request = match self.session {
            Some(session) if self.needs_wider_window() && self.unacked.is_empty() => {
                self.widen_window(session)
            }
            Some(session) => self.next_append(session, now)?,
            None if self.requests_in_flight > 0 => return None,
            None if let Some((key, session)) = self.stale_session => {
                (CLOSE_STALE_TAG, Request::operate(self.partition, Operation::CloseSession { key, session }))
            }
            None => (OPEN_TAG, self.open_request()),
        };
        self.requests_in_flight += 1;
        Some(request)
    }

    /// Handles the response to the request with this tag.
    pub(super) fn on_response(&mut self, tag: u64, response: Result<Reply, Error>, now: Monotonic) {
        self.requests_in_flight -= 1;
        if self.failure.is_some() || tag == CLOSE_TAG {
            return;
        }
        if tag == OPEN_TAG {
            return self.on_open_response(response, now);
        }
        if tag == CLOSE_STALE_TAG {
            return match response {
                Ok(_) => self.stale_session = None,
                Err(error) if error.is_retryable() => self.retry.on_failure(error, now),
                Err(error) => self.fail(error),
            };
        }
        let index = usize::try_from(tag - self.first_sequence)
            .expect("the number of unacknowledged entries is small");
        let entry = &mut self.unacked[index];
        let EntryState::Sent(departure) = entry.state else {
            panic!("got a response for an entry that is not in flight")
        };
        let response = response.and_then(|reply| match reply {
            Reply::Appended { offsets, position, results }
                if offsets.len() == entry.pack.batch().len() as u64 =>
            {
                self.record_limit.record_acknowledgement(
                    entry.pack.batch().head().count,
                    &results,
                    now.since(departure.at),
                );
                Ok(Appended::new(offsets, position, results))
            }
            _ => Err(Error::unexpected_reply()),
        });
        if let Ok(Appended { position, .. }) = &response {
            if self.generation.replace(position.generation) != Some(position.generation) {
                self.window.on_path_changed();
            }
            self.window.on_response(departure, now);
        }
        let response = entry.retry_for_result(response);
        entry.state = response.map(EntryState::Appended).unwrap_or_else(|error| {
            entry.in_doubt |= error.outcome() != Outcome::NotDone;
            // A sequence gap is expected if this entry overtook an earlier entry in flight. A gap before the first
            // unacknowledged entry means that the log has lost acknowledged entries.
            let was_reordered =
                !departure.is_alone && matches!(error.rejection(), Some(RequestError::SequenceGap { .. }));
            if !was_reordered && !error.is_retryable() {
                return EntryState::Rejected(error);
            }
            self.retry.on_failure(error, now);
            EntryState::Unsent
        });
        // The target is twice the bandwidth-delay product, so it exceeds the bytes in flight for as long as the path
        // has spare bandwidth. The margin of a quarter keeps a writer that only just fills its path from replacing its
        // session.
        self.has_long_path |= self.unacked.len() >= self.options.entries_in_flight
            && self.has_full_entry()
            && self.window.target() > self.unacked_bytes + self.unacked_bytes / 4;
        self.complete_entries(now);
    }

    /// Whether the writer is still opening or has sends without an outcome, and has not terminated.
    fn has_work(&self) -> bool {
        self.failure.is_none() && !(self.is_open() && self.unacked.is_empty() && self.backlog.is_empty())
    }

    /// Whether the backlog has an entry to which no further send can be added.
    fn has_full_entry(&self) -> bool {
        self.backlog.has_full_entry(self.record_limit.per_entry())
    }

    /// Whether the window, the network path and the limit on result bytes allow another entry to leave the backlog.
    fn can_start_entry(&self) -> bool {
        let entries = self.unacked.len();
        let fits_window = entries < self.options.entries_in_flight
            || entries < self.session_entries
                && self.has_full_entry()
                && self.unacked_bytes < self.window.target();
        fits_window
            && self.unacked.back().is_none_or(|last| self.if_new(last.pack.new_version) == 0)
            && self.unacked_bytes < self.window.limit()
            && self.record_limit.allows_entry(self.unacked.iter().map(|entry| entry.pack.batch().len()).sum())
            && !self.needs_wider_window()
    }

    /// Whether a wider window is permitted, and useful because the network path is long.
    fn needs_wider_window(&self) -> bool {
        self.has_long_path && self.session_entries < self.options.long_path_entries
    }

    /// Switches to a session with a wider window; the current session must have no unacknowledged entries. A shared
    /// writer first closes its old session. An exclusive writer leaves it open, so that a delayed duplicate of the
    /// acquire request still finds that session instead of acquiring the partition again.
    fn widen_window(&mut self, session: SessionId) -> (u64, Request) {
        let partition = self.partition;
        let operation = Operation::CloseSession { key: self.session_key, session };
        self.session_entries = self.options.long_path_entries;
        self.abandon_session();
        match self.options.mode {
            WriterMode::Shared => (CLOSE_TAG, Request::operate(partition, operation)),
            WriterMode::Exclusive { .. } => (OPEN_TAG, self.open_request()),
        }
    }

    /// Forgets the session without closing it. The key changes too, because the old key would find the old session
    /// again.
    fn abandon_session(&mut self) {
        (self.session, self.first_sequence, self.session_key) =
            (None, 1, SessionKey(self.session_key.0.wrapping_add(1 << 64)));
    }

    /// Returns the request that opens a session. An exclusive writer acquires the partition only with its first
    /// session. Later sessions keep the existing fencing token, so they cannot fence a writer that has taken over
    /// meanwhile.
    fn open_request(&self) -> Request {
        let partition = self.partition;
        let session_key = self.session_key;
        let window = u16::try_from(self.session_entries).expect("the window fits in a u16");
        match self.options.mode {
            WriterMode::Exclusive { token } if !self.is_open() => {
                Request::operate(partition, Operation::AcquireWriter { key: session_key, token, window })
            }
            _ => Request::Write(Write::OpenSession {
                partition,
                key: session_key,
                terms: SessionTerms::random(window),
            }),
        }
    }

    /// Returns the request that closes the session, if it is due. It is not retried, because a session that stays open
    /// is eventually evicted or expires.
    fn close_request(&mut self) -> Option<(u64, Request)> {
        let session = self.session.take_if(|_| self.is_close_requested && self.requests_in_flight == 0)?;
        self.requests_in_flight += 1;
        let operation = Operation::CloseSession { key: self.session_key, session };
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
            // The recovery epoch has changed, so the log may have lost acknowledged entries together with the old
            // session. Continuing could leave a gap in the writer's records.
            Some(previous) if previous != recovery_epoch => {
                return self.fail(RequestError::SessionExpired.into());
            }
            Some(_) => {}
        }
        self.session = Some(session);
    }

    /// Returns the append for the oldest entry that needs sending, or else for a new entry from the backlog. Nothing
    /// after a rejected entry is sent.
    fn next_append(&mut self, session: SessionId, now: Monotonic) -> Option<(u64, Request)> {
        let is_unsent_or_rejected =
            |entry: &InFlightEntry| matches!(entry.state, EntryState::Unsent | EntryState::Rejected(_));
        let index = match self.unacked.iter().position(is_unsent_or_rejected) {
            Some(index) => index,
            None if !self.backlog.is_empty() && self.can_start_entry() => {
                let pack = self.backlog.pop_frozen(self.record_limit.per_entry())?;
                self.unacked_bytes += pack.buffer_cost;
                self.unacked.push_back(InFlightEntry {
                    pack,
                    state: EntryState::Unsent,
                    in_doubt: false,
                    ack_without_result: None,
                });
                self.unacked.len() - 1
            }
            None => return None,
        };
        let entry = &mut self.unacked[index];
        let sequence = self.first_sequence + index as u64;
        if matches!(entry.state, EntryState::Rejected(_)) {
            return None;
        }
        let bytes_in_flight = if index == 0 { entry.pack.buffer_cost } else { self.unacked_bytes };
        entry.state = EntryState::Sent(Departure { at: now, bytes_in_flight, is_alone: index == 0 });
        let mut options = AppendOptions::new().session(SessionRef { session, sequence: Sequence(sequence) });
        (options.expected, options.fence) = (entry.pack.expected_end, self.fence);
        Some((sequence, Request::append_in_process(self.partition, options, entry.pack.batch().clone())))
    }

    /// Reports the acknowledged entries at the front of the queue, and then handles a rejection of the next entry.
    fn complete_entries(&mut self, now: Monotonic) {
        while self.pop_first_if_appended() {
            self.retry = RetryTimer { retry_at: self.retry.retry_at, ..RetryTimer::new(now) };
        }
        let Some(InFlightEntry { state: EntryState::Rejected(error), .. }) = self.unacked.front() else {
            return;
        };
        if self.requests_in_flight > 0 {
            return;
        }
        let error = error.clone();
        let fails_only_its_entry = match error.rejection() {
            Some(RequestError::Invalid { reason: InvalidReason::NewerVersion, .. }) => true,
            Some(RequestError::TooLarge { .. }) => self.unacked[0].pack.new_version == PROBABLY_TOO_LARGE,
            _ => false,
        };
        if fails_only_its_entry
            && self.unacked.len() == 1
            && let Some(entry) = self.unacked.pop_front_if(|entry| !entry.in_doubt)
        {
            // Every attempt was rejected, so the next entry can take this one's sequence number.
            self.unacked_bytes -= entry.pack.buffer_cost;
            self.retry = RetryTimer::new(now);
            return self.report_outcome(&entry.pack, Err(error));
        }
        if error != RequestError::SessionExpired || self.unacked.iter().any(InFlightEntry::may_be_in_log) {
            return self.fail(error);
        }
        // The session was idle, and has expired or been evicted. No unacknowledged entry is in the log, so resending
        // them in a new session cannot create duplicates.
        self.abandon_session();
        self.unacked.iter_mut().for_each(|entry| entry.state = EntryState::Unsent);
        self.retry.on_failure(error, now);
    }

    /// Removes the first entry and reports its outcome, if it has been appended. Returns whether it has.
    fn pop_first_if_appended(&mut self) -> bool {
        let first = self.unacked.pop_front_if(|first| matches!(first.state, EntryState::Appended(_)));
        let Some(InFlightEntry { pack, state: EntryState::Appended(appended), .. }) = first else {
            return false;
        };
        self.unacked_bytes -= pack.buffer_cost;
        if pack.new_version != PROBABLY_TOO_LARGE {
            self.accepted_version = self.accepted_version.max(pack.new_version);
        }
        (self.end, self.recovery_epoch, self.first_sequence) =
            (Some(appended.end()), appended.end().recovery_epoch, self.first_sequence + 1);
        self.report_outcome(&pack, Ok(appended));
        true
    }

    /// Reports an outcome for each send of a pack. On success, each send gets its own part of the entry's offsets and
    /// results.
    fn report_outcome(&mut self, pack: &PackedSends, outcome: Result<Appended, Error>) {
        self.buffered_bytes -= pack.buffer_cost;
        let mut remaining = outcome.map(|entry| (entry.offsets.start, entry.position, entry.into_results()));
        self.outcomes.extend(pack.sends.iter().map(|send| {
            let outcome =
                remaining.as_mut().map_err(|error| error.clone()).map(|(start, position, results)| {
                    let offsets = Offsets::new(*start, send.records);
                    *start = offsets.end;
                    Appended::new(offsets, *position, results.take_first(offsets.len()))
                });
            SendOutcome { records: send.records, outcome }
        }));
    }

    fn fail_with_timeout(&mut self) {
        // The advice in the message of an unknown outcome is for a caller that numbers its own appends.
        let last_error = self.retry.last_error.as_ref().filter(|error| error.outcome() != Outcome::Unknown);
        let last_error = last_error.map_or_else(|| "no response".into(), Error::to_string);
        let message = format!(
            "the writer timed out after making no progress for {:?}: {last_error}",
            self.options.timeout
        );
        let may_have_acquired = !self.is_open()
            && self.options.mode != WriterMode::Shared
            && (self.retry.open_in_doubt || self.requests_in_flight > 0);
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
        // An entry that was resent only to fetch its result is in the log, so it counts as a success.
        for entry in &mut self.unacked {
            if let Some((appended, _)) = entry.ack_without_result.take() {
                entry.state = EntryState::Appended(appended);
            }
        }
        while self.pop_first_if_appended() {}
        let reason = format!(
            "the writer has given up ({error}). The batch may or may not be in the log, so do not resend it blindly"
        );
        let unknown = Error::Unknown { reason };
        let not_done = not_appended(&error);
        // Sequence numbers allow no gap, so if an entry can never be in the log, no later entry can be either.
        let mut may_be_appended = self.unacked.front().is_none_or(|first| !first.is_ruled_out_by(&error));
        let mut failure = error;
        while let Some(entry) = self.unacked.pop_front() {
            self.unacked_bytes -= entry.pack.buffer_cost;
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
        while let Some(pack) = self.backlog.pop_frozen(u32::MAX) {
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
            reason: format!("an earlier send has failed ({failure}); nothing was written"),
        },
    }
}
