//! [`Tail`]: a stream of the committed records of a partition that follows new commits.
//!
//! A tail that has nothing left to read long-polls: it requests its next record, and the node holds the request until
//! that record is committed.
//!
//! A position consists of an offset and a recovery epoch. The epoch advances when a disaster recovery or a restore may
//! have discarded committed records, so it lets the tail notice that the log has diverged. A *bare offset* is an offset
//! whose epoch is not known yet.
//!
//! The records come in pages from any replica, which may lag. Before the tail reports that it has caught up, it
//! therefore has the leader *confirm* its position and the end of the log, with a linearizable read.

use crate::Waiting;
use crate::pages::{PageFetcher, PageRead};
use crate::reader::{ReadProgress, unreadable_error};
use crate::reads::{Blocking, Target};
use crate::{Error, Partition};
use core::future::poll_fn;
use core::pin::Pin;
use core::task::{Context, Poll, ready};
use core::time::Duration;
use futures_core::Stream;
use tidelog_protocol::{Bounds, ConsistencyLevel, Page, Record, RequestError, Start, Until, WaitPolicy};
use tidelog_types::{Offset, OffsetAndEpoch, RecoveryEpoch};

/// How long a node waits for the next record. It then returns an empty page, and the tail sends a new request.
const LONG_POLL_WAIT: Duration = Duration::from_secs(20);
/// The long-poll wait while no leader has confirmed the end of the log. The tail retries the confirmation afterwards.
const UNCONFIRMED_POLL_WAIT: Duration = Duration::from_secs(1);
/// The timeout for a leader to report the recovery epoch of a bare offset. A longer wait could span a forced recovery,
/// and the offset would then get the new epoch, which would hide the divergence.
const RECOVERY_EPOCH_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a request over the network, in addition to the node's wait for the next record.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The staleness bound of a tail that may read from any node. It keeps the tail from waiting at an isolated node, which
/// would never get the next record.
const STALENESS_MAX: Duration = Duration::from_secs(5);

/// An item that a tail returns.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum TailEvent {
    /// The next record.
    Record(Record),
    /// The tail has returned every record that was acknowledged before it was first polled, even if the serving node
    /// was lagging. This event is returned once, and only after a leader has confirmed the end of the log.
    CaughtUp {
        /// The offset after the last committed record.
        end: Offset,
    },
    /// The partition is sealed, and the tail has returned its last record. The stream ends after this.
    Sealed {
        /// The offset after the last record.
        end: Offset,
    },
}

/// The reason why a tail did not return its next record. The tail can be polled again in every case.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TailError {
    /// The log no longer has the next record, because the reader was too slow. The next poll continues at `first`, and
    /// skips the records in between.
    #[error("records were removed before the tail read them: the log now begins at offset {first}")]
    Lagged {
        /// The first offset that can be read.
        first: Offset,
    },
    /// A forced recovery has discarded the end of the log, so the records that this tail has returned from `next` on
    /// are no longer in the log. The next poll continues at `next`.
    ///
    /// A tail that starts at an offset without a recovery epoch, and finds no leader, assumes the recovery epoch of its
    /// replica. It therefore also gets this error if that replica has missed a forced recovery. Start at a saved
    /// [`Tail::position`] to avoid that.
    #[error(
        "the tail's position is not from this log's history: a disaster recovery or a restore has discarded records, or its recovery epoch is wrong. The tail continues at offset {next}"
    )]
    Diverged {
        /// The first offset whose record is lost.
        next: Offset,
    },
    /// The request for the next records has failed. The next poll continues at the same position. The stream ends
    /// instead if the log was deleted, or if the position is past its end ([`RequestError::BeyondEnd`]).
    #[error(transparent)]
    Failed(#[from] Error),
}

/// A stream of a partition's committed records, which follows new commits: see [`Partition::tail`].
///
/// It continues through failovers, restarts and membership changes, without gaps or duplicates, except that it skips
/// the records that compaction has removed. It ends when the log is sealed or deleted. Dropping it cancels its requests
/// at the node.
///
/// A tail at the end of the log fetches the next page only when all buffered records have been consumed. A tail that
/// has fallen behind reads ahead like a [`Reader`](crate::reads::Reader), within [`Tail::buffer_bytes`].
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
/// # let orders = engine.cluster().open_log("default").wait()?.partition(0);
/// use tidelog::reads::{Start, TailEvent};
/// orders.append("two apples").wait()?;
/// for event in orders.tail(Start::First) { // in async code: while let Some(event) = tail.next().await
///     match event? {
///         TailEvent::Record(record) => println!("{}: {:?}", record.offset, record.payload),
///         _ => break, // the tail has caught up, and would wait for the next record now
///     }
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
#[must_use = "nothing is read before it is polled"]
pub struct Tail {
    fetcher: PageFetcher,
    state: TailState,
}

impl Tail {
    pub(crate) fn new(partition: Partition, from: Start) -> Tail {
        Tail { fetcher: PageFetcher::new(partition), state: TailState::new(from) }
    }

    /// Sets the timeout of each request of the tail. A request that waits for the next record gets up to 20 s more.
    pub fn within(mut self, timeout: Duration) -> Tail {
        self.fetcher.partition = self.fetcher.partition.within(timeout);
        self
    }

    /// Lowers the memory for the pages that the tail requests and buffers, which helps an application that follows many
    /// partitions. The default and the maximum is 32 MiB. A batch that is larger than a page still arrives, and counts
    /// as one page towards this limit. At most 64 pages are buffered.
    pub fn buffer_bytes(mut self, bytes: u32) -> Tail {
        self.fetcher.buffer_bytes = bytes.max(1);
        self
    }

    /// The position at which the tail continues, once it is known.
    pub fn position(&self) -> Option<OffsetAndEpoch> {
        self.state.progress.position()
    }

    /// Waits for the next item. This is cancel safe: dropping the future loses no item.
    #[allow(clippy::should_implement_trait, reason = "it returns a future, as the method of a stream does")]
    pub fn next(&mut self) -> Waiting<impl Future<Output = Option<Result<TailEvent, TailError>>> + Unpin> {
        Waiting::new(poll_fn(move |cx| self.poll_next(cx)))
    }

    /// Polls for the next item, as [`Stream::poll_next`] does.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<TailEvent, TailError>>> {
        while !self.state.has_ended {
            if let Some(event) = self.state.pop_event() {
                return Poll::Ready(Some(Ok(event)));
            }
            let read = page_read(&self.fetcher.partition, self.state.next_read(), self.fetcher.buffer_bytes);
            let response = ready!(self.fetcher.poll(cx, &read)).and_then(|page| Ok(Page::try_from(&*page)?));
            if let Err(error) = self.state.on_response(response) {
                return Poll::Ready(Some(Err(error)));
            }
        }
        Poll::Ready(None)
    }
}

impl Stream for Tail {
    type Item = Result<TailEvent, TailError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Tail::poll_next(self.get_mut(), cx)
    }
}

impl IntoIterator for Tail {
    type Item = Result<TailEvent, TailError>;
    type IntoIter = Blocking<Tail>;

    fn into_iter(self) -> Blocking<Tail> {
        Blocking(self)
    }
}

/// The parameters of a tail's next read.
struct ReadParams {
    from: Start,
    consistency: ConsistencyLevel,
    wait_policy: WaitPolicy,
}

/// Completes the parameters of a read, adapting its consistency level and timeout to the node that serves it.
fn page_read(
    partition: &Partition,
    ReadParams { from, mut consistency, mut wait_policy }: ReadParams,
    buffer_bytes: u32,
) -> PageRead {
    let send_options = partition.send_options();
    let mut timeout = None;
    if wait_policy.until == Until::FirstRecord {
        // A network client that was not directed to a specific node may long-poll at any replica, so bound the
        // staleness.
        if send_options.target == Target::Leader && !partition.backend().reads_locally() {
            (consistency, wait_policy.time) =
                (ConsistencyLevel::Stale(STALENESS_MAX), wait_policy.time.min(STALENESS_MAX));
        }
        timeout = Some(wait_policy.time.saturating_add(send_options.timeout.unwrap_or(REQUEST_TIMEOUT)));
    }
    // A linearizable read at a position serves only to have the leader validate that position, so it requests an empty
    // range.
    let to = match from {
        Start::At(position) if consistency.is_linearizable() => {
            timeout = position.recovery_epoch.is_none().then_some(RECOVERY_EPOCH_TIMEOUT);
            Some(position.offset)
        }
        _ => None,
    };
    // A read that only looks for the end of the log, or validates a position, needs no records.
    let bytes_max =
        if from == Start::End || to.is_some() { 1 } else { partition.read_bytes_max().min(buffer_bytes) };
    PageRead { from, to, bytes_max, consistency, wait_policy, timeout }
}

/// The progress towards reporting that the tail has caught up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CatchUp {
    /// The known end may be stale. The tail requests the true end from the leader when it has nothing more to read.
    Unconfirmed,
    /// The request for the true end has failed. The tail performs one ordinary read before it retries.
    Postponed,
    /// The tail knows an end that is at least as recent as the start of the tail.
    Confirmed,
    /// The tail has returned `TailEvent::CaughtUp`.
    Reported,
}

/// The logic of a tail, without I/O: it chooses the next read and turns responses into events.
#[derive(Debug)]
struct TailState {
    progress: ReadProgress,
    /// The end of the log: the highest end that any node has reported, unless a leader or a divergence has corrected
    /// it.
    end: Offset,
    /// The recovery epoch that a node reported most recently.
    recovery_epoch: Option<RecoveryEpoch>,
    /// Whether the partition is sealed, so that `end` is final.
    is_sealed: bool,
    /// Whether the serving node has no more records, so that the next read is a long poll.
    is_at_end: bool,
    catch_up: CatchUp,
    /// Whether the stream has ended, and returns only `None` from now on.
    has_ended: bool,
}

impl TailState {
    fn new(from: Start) -> TailState {
        let progress = ReadProgress::new(from);
        let catch_up = CatchUp::Unconfirmed;
        TailState {
            progress,
            end: Offset::ZERO,
            recovery_epoch: None,
            is_sealed: false,
            is_at_end: false,
            catch_up,
            has_ended: false,
        }
    }

    /// Returns the next item that needs no request.
    fn pop_event(&mut self) -> Option<TailEvent> {
        if let Some(record) = self.progress.records.pop_front() {
            return Some(TailEvent::Record(record));
        }
        if !self.is_at_end || self.progress.fetch_position()?.offset < self.end {
            return None;
        }
        if self.catch_up == CatchUp::Confirmed {
            self.catch_up = CatchUp::Reported;
            return Some(TailEvent::CaughtUp { end: self.end });
        }
        self.has_ended = self.is_sealed;
        self.is_sealed.then_some(TailEvent::Sealed { end: self.end })
    }

    /// Whether the tail is about to wait at a bare offset, where it would not notice a forced recovery.
    fn is_missing_recovery_epoch(&self) -> bool {
        self.is_at_end
            && self.progress.fetch_position().is_some_and(|position| position.recovery_epoch.is_none())
    }

    /// Whether the next request only fetches a replica's recovery epoch.
    fn should_fetch_recovery_epoch(&self) -> bool {
        self.is_missing_recovery_epoch() && self.recovery_epoch.is_none()
    }

    /// Whether the next request only has a leader confirm the position and the end of the log.
    fn should_confirm(&self) -> bool {
        self.is_at_end && self.catch_up == CatchUp::Unconfirmed || self.is_missing_recovery_epoch()
    }

    /// Returns the parameters of the next read.
    fn next_read(&self) -> ReadParams {
        let time = if self.catch_up == CatchUp::Postponed { UNCONFIRMED_POLL_WAIT } else { LONG_POLL_WAIT };
        let (from, consistency, wait_policy) = match self.progress.from {
            _ if self.should_fetch_recovery_epoch() => {
                (Start::End, ConsistencyLevel::Local, WaitPolicy::NONE)
            }
            from if self.should_confirm() => (from, ConsistencyLevel::Linearizable, WaitPolicy::NONE),
            // Only a linearizable read reliably converts the end of the log, or a time, to an offset.
            from @ (Start::End | Start::Time(_)) => (from, ConsistencyLevel::Linearizable, WaitPolicy::NONE),
            from if self.is_at_end => {
                (from, ConsistencyLevel::Local, WaitPolicy { time, until: Until::FirstRecord })
            }
            from => (from, ConsistencyLevel::Local, WaitPolicy::NONE),
        };
        ReadParams { from, consistency, wait_policy }
    }

    /// Handles the response to [`Self::next_read`].
    fn on_response(&mut self, response: Result<Page, Error>) -> Result<(), TailError> {
        let is_linearizable = self.next_read().consistency.is_linearizable();
        if self.should_fetch_recovery_epoch() {
            return response
                .map(|page| self.recovery_epoch = Some(page.bounds.recovery_epoch))
                .or_else(|error| self.on_error(error));
        } else if self.should_confirm() {
            return self.on_confirmation(response);
        }
        if self.catch_up == CatchUp::Postponed {
            self.catch_up = CatchUp::Unconfirmed;
        }
        let page = match response {
            Ok(page) => page,
            Err(error) => return self.on_error(error),
        };
        let bounds = page.bounds;
        let next_offset = page.next.offset;
        if page.records.is_empty() && !page.is_compacted && next_offset < bounds.end {
            return Err(unreadable_error(format!("it returned no record at offset {next_offset}")).into());
        }
        self.progress.on_page(page)?;
        self.is_at_end = next_offset >= bounds.end;
        self.record_bounds(bounds, is_linearizable);
        Ok(())
    }

    /// Handles a leader's validation of the position. A bare offset gets the leader's recovery epoch, or the replica's
    /// if no leader responded.
    fn on_confirmation(&mut self, response: Result<Page, Error>) -> Result<(), TailError> {
        use RequestError::{BeyondEnd, Diverged, Truncated};
        match response {
            Ok(page) => {
                let is_confirmed = true;
                self.record_bounds(page.bounds, is_confirmed);
            }
            Err(error @ Error::Rejected(BeyondEnd { .. } | Diverged { .. } | Truncated { .. })) => {
                return self.on_error(error);
            }
            // Records can be read without a leader, so a failure of this request does not fail the tail.
            Err(_) if self.catch_up == CatchUp::Unconfirmed => self.catch_up = CatchUp::Postponed,
            Err(_) => {}
        }
        if let Start::At(position) = &mut self.progress.from {
            position.recovery_epoch = position.recovery_epoch.or(self.recovery_epoch);
        }
        Ok(())
    }

    /// Records the bounds (start, end, recovery epoch and seal) that a node has reported. `is_confirmed` says that they
    /// come from a linearizable read.
    fn record_bounds(&mut self, bounds: Bounds, is_confirmed: bool) {
        self.recovery_epoch = Some(bounds.recovery_epoch);
        // A replica that has missed a forced recovery reports an end that the log has lost, so a confirmed or sealed
        // end replaces the known end even if it is lower.
        self.end = if is_confirmed || bounds.sealed { bounds.end } else { self.end.max(bounds.end) };
        self.is_sealed |= bounds.sealed;
        if (is_confirmed || bounds.sealed) && self.catch_up != CatchUp::Reported {
            self.catch_up = CatchUp::Confirmed;
        }
    }

    /// Handles a failed read. Returns `Ok` if the tail can continue without reporting the failure.
    fn on_error(&mut self, error: Error) -> Result<(), TailError> {
        let position = self.progress.fetch_position();
        match error.rejection() {
            // The tail was already at the end, so this rejection is final: a leader has confirmed the end, or the log
            // is sealed. If the tail waited for the log to grow instead, it would skip the records between the end and
            // its position.
            Some(RequestError::BeyondEnd { .. }) if self.is_at_end => {
                self.has_ended = true;
                Err(error.into())
            }
            // This replica may only be lagging, so the tail confirms its position with the leader, or waits.
            Some(RequestError::BeyondEnd { .. } | RequestError::Ahead { .. }) if position.is_some() => {
                self.is_at_end = true;
                Ok(())
            }
            // The records below `first` have been removed. A tail that has no position yet has missed nothing.
            Some(&RequestError::Truncated { first })
                if position.is_none_or(|position| first > position.offset) =>
            {
                (self.progress.from, self.is_at_end) = (first.into(), false);
                position.map_or(Ok(()), |_| Err(TailError::Lagged { first }))
            }
            Some(&RequestError::Diverged { from }) => {
                (self.progress.from, self.is_at_end) = (from.into(), false);
                (self.end, self.recovery_epoch, self.is_sealed) = (from, None, false);
                if self.catch_up != CatchUp::Reported {
                    self.catch_up = CatchUp::Unconfirmed;
                }
                Err(TailError::Diverged { next: from })
            }
            rejection => {
                self.has_ended = rejection == Some(&RequestError::LogDeleted) || error == Error::StaleCatalog;
                Err(error.into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use self::ReceivedRead::{ConfirmEnd, Fetch, LongPoll};
    use super::*;
    use tidelog_protocol::Records;
    use tidelog_types::{BatchHead, Generation, Offsets, PartitionId, RecordHeader, RecordKind, filled};

    /// A fake log of empty records, which keeps track of the reads that it receives.
    #[derive(Default)]
    struct FakeLog {
        start: u64,
        end: u64,
        sealed: bool,
        /// The offset at which recovery epoch 1 began, if there has been a forced recovery.
        recovered_at: Option<u64>,
        /// The number of records that `Local` reads do not see yet. The replica catches up at the first long poll.
        lag: u64,
        /// The number of linearizable reads that find no leader.
        leaderless_reads: u32,
        /// The reads received so far.
        requests: Vec<ReceivedRead>,
    }

    /// A read that the fake log has received. The offset is `None` if the read did not start at a position.
    #[derive(PartialEq, Debug)]
    enum ReceivedRead {
        /// A read from this offset that returns immediately.
        Fetch(Option<u64>),
        /// A read from this offset that waits for the next record.
        LongPoll(Option<u64>),
        /// A linearizable read, which confirms the end of the log.
        ConfirmEnd,
    }

    /// Returns a page with one empty record for each of `offsets`.
    fn page(offsets: Offsets, bounds: Bounds) -> Page {
        let entry = |offset| {
            let header = RecordHeader {
                offset,
                batch: BatchHead::ONE,
                generation: Generation(1),
                prev_generation: Generation(1),
                index: tidelog_types::Index(offset.0 + 2),
                payload_crc: tidelog_types::checksum(&[]),
                ..RecordHeader::new(RecordKind::Data, PartitionId(0))
            };
            let mut bytes = vec![0; header.record_bytes()];
            header.encode(&mut bytes);
            bytes.into()
        };
        let records = offsets.into_iter().map(entry).collect();
        Page::try_from(&filled!(Records { offsets, bounds, records })).unwrap()
    }

    impl FakeLog {
        fn respond(
            &mut self,
            ReadParams { from, consistency, wait_policy }: ReadParams,
        ) -> Result<Page, RequestError> {
            let is_long_poll = wait_policy.until == Until::FirstRecord;
            let position = if let Start::At(position) = from { Some(position) } else { None };
            self.requests.push(if consistency == ConsistencyLevel::Linearizable {
                ConfirmEnd
            } else {
                let offset = position.map(|position| position.offset.0);
                if is_long_poll { LongPoll(offset) } else { Fetch(offset) }
            });
            if consistency == ConsistencyLevel::Linearizable && self.leaderless_reads > 0 {
                self.leaderless_reads -= 1;
                return Err(RequestError::NotLeader { hint: None, address: None });
            }
            if is_long_poll {
                self.lag = 0;
            }
            let start = Offset(self.start);
            let end = Offset(self.end - self.lag * u64::from(consistency == ConsistencyLevel::Local));
            let first =
                position.map_or(if from == Start::End { end } else { start }, |position| position.offset);
            match self.recovered_at.map(Offset) {
                Some(recovered_at)
                    if position.is_some_and(|position| position.recovery_epoch == Some(RecoveryEpoch(0)))
                        && recovered_at < first =>
                {
                    Err(RequestError::Diverged { from: recovered_at })
                }
                _ if first < start => Err(RequestError::Truncated { first: start }),
                _ if first > end && (!is_long_poll || self.sealed) => {
                    Err(RequestError::BeyondEnd { requested: first, end })
                }
                recovered_at => {
                    let bounds = Bounds {
                        start,
                        end,
                        recovery_epoch: RecoveryEpoch(recovered_at.is_some().into()),
                        sealed: self.sealed,
                    };
                    Ok(page(Offsets { start: first, end: end.max(first) }, bounds))
                }
            }
        }

        /// Returns the tail's next item that is not a record.
        fn next_event(&mut self, tail: &mut TailState) -> Result<TailEvent, TailError> {
            loop {
                match tail.pop_event() {
                    Some(TailEvent::Record(_)) => {}
                    Some(event) => return Ok(event),
                    None => tail.on_response(self.respond(tail.next_read()).map_err(Error::from))?,
                }
                assert!(
                    self.requests.len() < 100,
                    "the tail keeps sending requests without returning an event"
                );
            }
        }
    }

    fn position(tail: &TailState) -> Option<u64> {
        tail.progress.position().map(|at| at.offset.0)
    }

    #[test]
    fn tail_reports_caught_up_once_then_long_polls() {
        let mut log = FakeLog { start: 5, end: 9, ..FakeLog::default() };
        let mut tail = TailState::new(Start::First);
        assert_eq!(log.next_event(&mut tail), Ok(TailEvent::CaughtUp { end: Offset(9) }));
        assert_eq!(
            log.requests,
            [Fetch(None), ConfirmEnd],
            "records trimmed before the tail started are not reported as lag"
        );
        assert_eq!(position(&tail), Some(9));
        // The log grows, and is trimmed past the tail's position.
        (log.start, log.end) = (20, 30);
        assert_eq!(log.next_event(&mut tail), Err(TailError::Lagged { first: Offset(20) }));
        assert_eq!(log.requests.last(), Some(&LongPoll(Some(9))));
        assert_eq!(position(&tail), Some(20));
    }

    /// Regression test: a follower that had not yet received two acknowledged records made a tail report that it had
    /// caught up.
    #[test]
    fn tail_returns_all_acknowledged_records_before_caught_up() {
        let mut log = FakeLog { end: 9, lag: 2, ..FakeLog::default() };
        let mut tail = TailState::new(Start::First);
        assert_eq!(log.next_event(&mut tail), Ok(TailEvent::CaughtUp { end: Offset(9) }));
        assert_eq!(log.requests, [Fetch(None), ConfirmEnd, LongPoll(Some(7))]);
    }

    #[test]
    fn tail_keeps_reading_while_no_leader_confirms_end() {
        let mut log = FakeLog { end: 9, leaderless_reads: 2, ..FakeLog::default() };
        let mut tail = TailState::new(Start::First);
        assert_eq!(log.next_event(&mut tail), Ok(TailEvent::CaughtUp { end: Offset(9) }));
        assert_eq!(
            log.requests,
            [Fetch(None), ConfirmEnd, LongPoll(Some(9)), ConfirmEnd, LongPoll(Some(9)), ConfirmEnd]
        );
    }

    /// Regression test: after a forced recovery, a tail that was ahead of the new log reported nothing until that log
    /// had grown past it.
    #[test]
    fn tail_ahead_of_recovered_log_reports_divergence() {
        let mut log = FakeLog { end: 9, ..FakeLog::default() };
        let mut tail = TailState::new(Start::First);
        assert_eq!(log.next_event(&mut tail), Ok(TailEvent::CaughtUp { end: Offset(9) }));
        (log.end, log.recovered_at) = (4, Some(4));
        assert_eq!(log.next_event(&mut tail), Err(TailError::Diverged { next: Offset(4) }));
        assert_eq!(position(&tail), Some(4));
    }

    #[test]
    fn tail_detects_replaced_log() {
        let mut log = FakeLog { end: 9, ..FakeLog::default() };
        let mut tail = TailState::new(Offset(5).into());
        assert_eq!(log.next_event(&mut tail), Ok(TailEvent::CaughtUp { end: Offset(9) }));
        // A forced recovery discards the records from offset 6 on, and the new log grows past the tail's position. It
        // is sealed, so that the tail ends.
        (log.end, log.recovered_at, log.sealed) = (12, Some(6), true);
        assert_eq!(log.next_event(&mut tail), Err(TailError::Diverged { next: Offset(6) }));
        assert_eq!(log.next_event(&mut tail), Ok(TailEvent::Sealed { end: Offset(12) }));
    }

    #[test]
    fn tail_rejects_records_from_replica_that_missed_recovery() {
        // The tail's position is from recovery epoch 1, but the replica is still in epoch 0.
        let mut log = FakeLog { end: 9, ..FakeLog::default() };
        let mut tail = TailState::new(OffsetAndEpoch::new(Offset(5), RecoveryEpoch(1)).into());
        assert!(matches!(log.next_event(&mut tail), Err(TailError::Failed(_))));
        assert_eq!((position(&tail), tail.pop_event()), (Some(5), None));
    }

    /// The tail starts at the bare offset 7, at a replica that is still in recovery epoch 0, which ended at offset 4.
    /// If a leader responds, the offset gets the leader's epoch 1, and is valid. Otherwise it gets the replica's epoch
    /// 0, in which it has diverged.
    #[test]
    fn bare_offset_gets_stale_recovery_epoch_only_without_leader() {
        let caught_up = TailEvent::CaughtUp { end: Offset(9) };
        let diverged = TailError::Diverged { next: Offset(4) };
        for (leaderless_reads, expected) in [(0, Ok(caught_up)), (1, Err(diverged))] {
            let mut replica = FakeLog { end: 4, ..FakeLog::default() };
            let mut tail = TailState::new(Offset(7).into());
            // The tail sends two reads to the stale replica: the first for records, and the second for the recovery
            // epoch.
            for _ in 0..2 {
                assert_eq!(tail.next_read().consistency, ConsistencyLevel::Local);
                tail.on_response(replica.respond(tail.next_read()).map_err(Error::from)).unwrap();
            }
            let mut log = FakeLog { end: 9, recovered_at: Some(4), leaderless_reads, ..FakeLog::default() };
            assert_eq!(log.next_event(&mut tail), expected);
        }
    }

    #[test]
    fn lagging_replica_does_not_cause_early_caught_up() {
        let mut log = FakeLog { end: 9, lag: 3, ..FakeLog::default() };
        let mut tail = TailState::new(Start::End);
        assert_eq!(log.next_event(&mut tail), Ok(TailEvent::CaughtUp { end: Offset(9) }));
        assert_eq!(position(&tail), Some(9));
        // A second tail knows that the log ends at 9, and reads at a replica that has only reached offset 2. It waits
        // there, without an error or an event.
        let mut tail = TailState::new(Offset(5).into());
        let is_confirmed = true;
        tail.record_bounds(Bounds { end: Offset(9), ..Bounds::default() }, is_confirmed);
        assert_eq!(
            tail.on_response(Err(RequestError::BeyondEnd { requested: Offset(5), end: Offset(2) }.into())),
            Ok(())
        );
        assert_eq!(tail.pop_event(), None);
        assert!(tail.is_at_end);
    }

    #[test]
    fn tail_past_confirmed_end_is_rejected() {
        // The tail fails once a leader confirms the end. A sealed log needs no leader, because its end is final.
        for (sealed, leaderless_reads) in [(false, 0), (false, 2), (true, 0), (true, 99)] {
            let mut log = FakeLog { end: 9, sealed, leaderless_reads, ..FakeLog::default() };
            let mut tail = TailState::new(Offset(50).into());
            let beyond_end = RequestError::BeyondEnd { requested: Offset(50), end: Offset(9) };
            assert_eq!(
                (log.next_event(&mut tail), tail.has_ended),
                (Err(Error::from(beyond_end).into()), true)
            );
        }
        let mut log = FakeLog { end: 9, lag: 3, ..FakeLog::default() };
        let mut tail = TailState::new(Offset(8).into());
        assert_eq!(
            log.next_event(&mut tail),
            Ok(TailEvent::CaughtUp { end: Offset(9) }),
            "the replica is only lagging"
        );
    }

    /// The tail starts at the end, so no record tells it the recovery epoch. It must learn the epoch before it waits.
    #[test]
    fn tail_without_records_detects_replaced_log() {
        for (lag, leaderless_reads) in [(0, 0), (5, 0), (0, 1), (5, 1)] {
            let mut log = FakeLog { end: 9, lag, leaderless_reads, ..FakeLog::default() };
            let mut tail = TailState::new(Offset(9).into());
            // Run the tail until its next read is a long poll.
            while tail.pop_event().is_some() || tail.next_read().wait_policy.until != Until::FirstRecord {
                tail.on_response(log.respond(tail.next_read()).map_err(Error::from)).unwrap();
                assert!(
                    log.requests.len() < 100,
                    "the tail keeps sending requests without starting a long poll"
                );
            }
            (log.end, log.recovered_at) = (12, Some(4));
            assert_eq!(log.next_event(&mut tail), Err(TailError::Diverged { next: Offset(4) }));
        }
    }

    #[test]
    fn tail_of_sealed_log_ends_after_last_record() {
        for from in [Start::First, Start::End, Offset(9).into()] {
            let mut log = FakeLog { end: 9, sealed: true, ..FakeLog::default() };
            let mut tail = TailState::new(from);
            assert_eq!(log.next_event(&mut tail), Ok(TailEvent::CaughtUp { end: Offset(9) }));
            assert_eq!(log.next_event(&mut tail), Ok(TailEvent::Sealed { end: Offset(9) }));
            assert!(tail.has_ended);
        }
    }
}
