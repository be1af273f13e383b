//! [`Tail`]: the committed records of a partition, and each new one.
//!
//! A tail that has nothing to read asks for its next record, and lets the node wait for it.

use crate::backend::Via;
use crate::reader::{PageFetcher, ReadProgress, unreadable};
use crate::reads::{Blocking, Target};
use crate::{Error, Partition};
use core::future::poll_fn;
use core::pin::Pin;
use core::task::{Context, Poll, ready};
use core::time::Duration;
use futures_core::Stream;
use tidelog_protocol::{Bounds, Level, Page, Read, Record, Request, RequestError, Start, Until, WaitPolicy};
use tidelog_types::{At, Era, Offset};

/// How long a node waits for the next record. It then answers that there is none, and is asked again.
const WAIT: Duration = Duration::from_secs(20);
/// The wait while no leader has confirmed the end of the log. The tail asks for the end again afterwards.
const WAIT_UNCONFIRMED: Duration = Duration::from_secs(1);
/// The time for a leader to name the era of a bare offset. A longer wait could span a recovery.
const ERA_WITHIN: Duration = Duration::from_secs(1);
/// The time-out of a request over the network, in addition to the node's wait for the next record.
const TIME: Duration = Duration::from_secs(10);
/// The staleness bound of a tail that may read from any node. It keeps the tail from waiting at an isolated node, which
/// would never get the next record.
const STALENESS: Duration = Duration::from_secs(5);

/// An item that a tail returns.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum TailEvent {
    /// The next record.
    Record(Record),
    /// The tail has returned every record that was acknowledged before it was first polled, even if the answering node
    /// was behind. This is returned once, and only after a leader has confirmed the end of the log.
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
    #[error("the tail was too slow: the log begins at offset {first} now")]
    Lagged {
        /// The first offset that can be read.
        first: Offset,
    },
    /// The log has lost its end in a recovery. The records from `next` on that this tail has returned are not in it.
    /// The next poll continues at `next`.
    ///
    /// A tail that begins at an offset without an era, and finds no leader, assumes the era of its replica. It also gets
    /// this error if that replica has missed a recovery. Begin at a saved [`Tail::position`] to avoid that.
    #[error(
        "the tail's position is not from this log's history: its era is wrong, or the log has lost records in a recovery or a restore. The tail goes on at offset {next}"
    )]
    Diverged {
        /// The first offset whose record is lost.
        next: Offset,
    },
    /// The request for the next records has failed. The next poll continues at the same position. The stream ends
    /// instead if the log was deleted, or if the position lies beyond its end ([`RequestError::BeyondEnd`]).
    #[error(transparent)]
    Failed(#[from] Error),
}

/// A stream of a partition's committed records, which follows new commits: see [`Partition::tail`].
///
/// It continues through fail-overs, restarts and changes of members, without gaps or duplicates. It fetches more only
/// when all of its records were consumed, so a slow reader buffers one answer. It ends with a sealed or deleted log.
/// Dropping it cancels its request at the node.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
/// # let orders = engine.cluster().open_log("default").wait()?.partition(0);
/// use tidelog::reads::{Start, TailEvent};
/// orders.append("two apples").wait()?;
/// for next in orders.tail(Start::First) { // a task: while let Some(next) = tail.next().await
///     match next? {
///         TailEvent::Record(record) => println!("{}: {:?}", record.offset, record.payload),
///         _ => break, // it has caught up, and would wait for the next record now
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

    /// Lets each request of the tail take this long before it fails. A request that waits for the next record has up to
    /// 20 s more.
    pub fn within(mut self, time: Duration) -> Tail {
        self.fetcher.partition = self.fetcher.partition.within(time);
        self
    }

    /// The place at which the tail continues, once it is known.
    pub fn position(&self) -> Option<At> {
        self.state.progress.position()
    }

    /// Waits for the next item. Dropping the future loses nothing.
    pub async fn next(&mut self) -> Option<Result<TailEvent, TailError>> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Polls for the next item, as [`Stream::poll_next`] does.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<TailEvent, TailError>>> {
        while !self.state.has_ended {
            if let Some(event) = self.state.pop() {
                return Poll::Ready(Some(Ok(event)));
            }
            let answer = ready!(self.fetcher.poll(cx, |partition| request(partition, self.state.read())));
            if let Err(error) = self.state.take(answer) {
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

/// Fits a read to the node that serves it.
fn request(
    partition: &Partition,
    (from, mut level, mut wait_policy): (Start, Level, WaitPolicy),
) -> (Request, Via) {
    let mut via = partition.via().clone();
    if wait_policy.until == Until::FirstRecord {
        if via.target == Target::Leader && !partition.backend().reads_locally() {
            (level, wait_policy.time) = (Level::Stale(STALENESS), wait_policy.time.min(STALENESS));
        }
        via.timeout = Some(wait_policy.time.saturating_add(via.timeout.unwrap_or(TIME)));
    }
    // A leader only judges a position, so the range is empty.
    let to = match from {
        Start::At(at) if level.is_linearizable() => {
            via.timeout = if at.era.is_none() { Some(ERA_WITHIN) } else { via.timeout };
            Some(at.offset)
        }
        _ => None,
    };
    let bytes_max = if from == Start::End || to.is_some() { 1 } else { partition.read_bytes_max() };
    (Request::Read(Read::Records { partition: partition.id(), from, to, bytes_max, level, wait_policy }), via)
}

/// The progress towards reporting that the tail has caught up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CatchUp {
    /// The known end may be stale. The tail asks for the true one when it has no more to read.
    Unconfirmed,
    /// That request has failed. The tail reads once before it asks again.
    Postponed,
    /// The tail knows an end that is not older than the tail itself.
    Confirmed,
    Told,
}

/// The decisions of a tail.
#[derive(Debug)]
struct TailState {
    progress: ReadProgress,
    /// The highest end that any node has reported.
    end: Offset,
    /// The era that a node has reported last.
    era: Option<Era>,
    /// Whether `end` is final.
    is_sealed: bool,
    /// Whether the node has no more records, so that the next request waits for one.
    waits: bool,
    catching: CatchUp,
    has_ended: bool,
}

impl TailState {
    fn new(from: Start) -> TailState {
        let (progress, catching) = (ReadProgress::new(from), CatchUp::Unconfirmed);
        TailState {
            progress,
            end: Offset::ZERO,
            era: None,
            is_sealed: false,
            waits: false,
            catching,
            has_ended: false,
        }
    }

    /// Returns the next item that needs no request.
    fn pop(&mut self) -> Option<TailEvent> {
        if let Some(record) = self.progress.records.pop_front() {
            return Some(TailEvent::Record(record));
        }
        if !self.waits || self.progress.next()?.offset < self.end {
            return None;
        }
        if self.catching == CatchUp::Confirmed {
            self.catching = CatchUp::Told;
            return Some(TailEvent::CaughtUp { end: self.end });
        }
        self.has_ended = self.is_sealed;
        self.is_sealed.then_some(TailEvent::Sealed { end: self.end })
    }

    /// Whether the tail is about to wait at a bare offset, where it would not notice a recovery.
    fn lacks_era(&self) -> bool {
        self.waits && self.progress.next().is_some_and(|at| at.era.is_none())
    }

    /// Whether the next request only asks a replica for its era.
    fn asks_era(&self) -> bool {
        self.lacks_era() && self.era.is_none()
    }

    /// Whether the next request only has a leader confirm the position and the end of the log.
    fn confirms(&self) -> bool {
        self.waits && self.catching == CatchUp::Unconfirmed || self.lacks_era()
    }

    /// The next read.
    fn read(&self) -> (Start, Level, WaitPolicy) {
        let time = if self.catching == CatchUp::Postponed { WAIT_UNCONFIRMED } else { WAIT };
        match self.progress.from {
            _ if self.asks_era() => (Start::End, Level::Local, WaitPolicy::NONE),
            from if self.confirms() => (from, Level::Linearizable, WaitPolicy::NONE),
            from @ (Start::End | Start::Time(_)) => (from, Level::Linearizable, WaitPolicy::NONE),
            from if self.waits => (from, Level::Local, WaitPolicy { time, until: Until::FirstRecord }),
            from => (from, Level::Local, WaitPolicy::NONE),
        }
    }

    /// Handles the answer to [`Self::read`].
    fn take(&mut self, answer: Result<Page, Error>) -> Result<(), TailError> {
        let is_linearizable = self.read().1.is_linearizable();
        if self.asks_era() {
            return answer.map(|page| self.era = Some(page.bounds.era)).or_else(|error| self.refused(error));
        } else if self.confirms() {
            return self.confirmed(answer);
        }
        if self.catching == CatchUp::Postponed {
            self.catching = CatchUp::Unconfirmed;
        }
        let page = match answer {
            Ok(page) => page,
            Err(error) => return self.refused(error),
        };
        let (bounds, next) = (page.bounds, page.next.offset);
        if page.records.is_empty() && next < bounds.end {
            return Err(unreadable(format!("the node gave no record from offset {next} on")).into());
        }
        self.progress.take(page)?;
        self.waits = next >= bounds.end;
        self.note(bounds, is_linearizable);
        Ok(())
    }

    /// Handles a leader's judgement of the position. A bare offset gets the leader's era, or else the replica's.
    fn confirmed(&mut self, answer: Result<Page, Error>) -> Result<(), TailError> {
        use RequestError::{BeyondEnd, Diverged, Truncated};
        match answer {
            Ok(page) => self.note(page.bounds, true),
            Err(error @ Error::Refused(BeyondEnd { .. } | Diverged { .. } | Truncated { .. })) => {
                return self.refused(error);
            }
            // Records can be read without a leader, so a failure of this request does not fail the tail.
            Err(_) if self.catching == CatchUp::Unconfirmed => self.catching = CatchUp::Postponed,
            Err(_) => {}
        }
        if let Start::At(at) = &mut self.progress.from {
            at.era = at.era.or(self.era);
        }
        Ok(())
    }

    /// Records the extent that a node has reported.
    fn note(&mut self, bounds: Bounds, is_confirmed: bool) {
        self.era = Some(bounds.era);
        // A replica that has missed a recovery reports an end that the log has lost. A leader corrects that.
        self.end = if is_confirmed || bounds.sealed { bounds.end } else { self.end.max(bounds.end) };
        self.is_sealed |= bounds.sealed;
        if (is_confirmed || bounds.sealed) && self.catching != CatchUp::Told {
            self.catching = CatchUp::Confirmed;
        }
    }

    fn refused(&mut self, error: Error) -> Result<(), TailError> {
        let next = self.progress.next();
        match error.refusal() {
            // A leader has confirmed that end, or it is sealed. Waiting would skip the records below the position.
            Some(RequestError::BeyondEnd { .. }) if self.waits => {
                self.has_ended = true;
                Err(error.into())
            }
            // This replica may only be behind.
            Some(RequestError::BeyondEnd { .. } | RequestError::Ahead { .. }) if next.is_some() => {
                self.waits = true;
                Ok(())
            }
            Some(&RequestError::Truncated { first }) if next.is_none_or(|next| first > next.offset) => {
                (self.progress.from, self.waits) = (first.into(), false);
                next.map_or(Ok(()), |_| Err(TailError::Lagged { first }))
            }
            Some(&RequestError::Diverged { from }) => {
                (self.progress.from, self.waits) = (from.into(), false);
                (self.end, self.era, self.is_sealed) = (from, None, false);
                if self.catching != CatchUp::Told {
                    self.catching = CatchUp::Unconfirmed;
                }
                Err(TailError::Diverged { next: from })
            }
            refusal => {
                self.has_ended = refusal == Some(&RequestError::LogDeleted) || error == Error::StaleCatalog;
                Err(error.into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_protocol::Records;
    use tidelog_types::{BatchHead, Generation, Offsets, PartitionId, RecordHeader, RecordKind, filled};

    /// A log of empty records, and the reads that it has got.
    #[derive(Default)]
    struct Log {
        start: u64,
        end: u64,
        sealed: bool,
        /// The offset at which era 1 began, if it has.
        recovered_at: Option<u64>,
        /// The number of records that the replica lacks until a read waits for them.
        lacks: u64,
        /// The number of linearizable reads that find no leader.
        leaderless: u32,
        asked: Vec<(Option<u64>, bool)>,
    }

    /// The request for the end of the log.
    const END: (Option<u64>, bool) = (Some(u64::MAX), false);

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

    impl Log {
        fn answer(
            &mut self,
            (from, level, wait_policy): (Start, Level, WaitPolicy),
        ) -> Result<Page, RequestError> {
            let waits = wait_policy.until == Until::FirstRecord;
            let at = if let Start::At(at) = from { Some(at) } else { None };
            self.asked.push(if level == Level::Linearizable {
                END
            } else {
                (at.map(|at| at.offset.0), waits)
            });
            if level == Level::Linearizable && self.leaderless > 0 {
                self.leaderless -= 1;
                return Err(RequestError::NotLeader { hint: None, address: None });
            }
            self.lacks *= u64::from(!waits);
            let (start, end) =
                (Offset(self.start), Offset(self.end - self.lacks * u64::from(level == Level::Local)));
            let first = at.map_or(if from == Start::End { end } else { start }, |at| at.offset);
            match self.recovered_at.map(Offset) {
                Some(from) if at.is_some_and(|at| at.era == Some(Era(0))) && from < first => {
                    Err(RequestError::Diverged { from })
                }
                _ if first < start => Err(RequestError::Truncated { first: start }),
                _ if first > end && (!waits || self.sealed) => {
                    Err(RequestError::BeyondEnd { asked: first, end })
                }
                recovered => {
                    let bounds =
                        Bounds { start, end, era: Era(recovered.is_some().into()), sealed: self.sealed };
                    Ok(page(Offsets { start: first, end: end.max(first) }, bounds))
                }
            }
        }

        /// Returns the tail's next item that is not a record.
        fn next(&mut self, tail: &mut TailState) -> Result<TailEvent, TailError> {
            loop {
                match tail.pop() {
                    Some(TailEvent::Record(_)) => {}
                    Some(event) => return Ok(event),
                    None => tail.take(self.answer(tail.read()).map_err(Error::from))?,
                }
                assert!(self.asked.len() < 100, "the tail asks for ever");
            }
        }
    }

    fn position(tail: &TailState) -> Option<u64> {
        tail.progress.position().map(|at| at.offset.0)
    }

    #[test]
    fn a_tail_says_once_that_it_has_caught_up_and_then_waits() {
        let (mut log, mut tail) = (Log { start: 5, end: 9, ..Log::default() }, TailState::new(Start::First));
        assert_eq!(log.next(&mut tail), Ok(TailEvent::CaughtUp { end: Offset(9) }));
        assert_eq!(log.asked, [(None, false), END], "what was never there is not missed");
        assert_eq!(position(&tail), Some(9));
        (log.start, log.end) = (20, 30);
        assert_eq!(log.next(&mut tail), Err(TailError::Lagged { first: Offset(20) }));
        assert_eq!(log.asked.last(), Some(&(Some(9), true)));
        assert_eq!(position(&tail), Some(20));
    }

    /// A follower that had not heard of two acknowledged records yet made a tail say that it had caught up.
    #[test]
    fn a_tail_has_not_caught_up_before_it_has_given_what_was_acknowledged() {
        let (mut log, mut tail) = (Log { end: 9, lacks: 2, ..Log::default() }, TailState::new(Start::First));
        assert_eq!(log.next(&mut tail), Ok(TailEvent::CaughtUp { end: Offset(9) }));
        assert_eq!(log.asked, [(None, false), END, (Some(7), true)]);
    }

    #[test]
    fn a_tail_reads_on_while_no_leader_confirms_the_end() {
        let (mut log, mut tail) =
            (Log { end: 9, leaderless: 2, ..Log::default() }, TailState::new(Start::First));
        assert_eq!(log.next(&mut tail), Ok(TailEvent::CaughtUp { end: Offset(9) }));
        assert_eq!(log.asked, [(None, false), END, (Some(9), true), END, (Some(9), true), END]);
    }

    /// After a recovery, a tail that was ahead of the new log said nothing until that log had passed it.
    #[test]
    fn a_tail_that_is_ahead_of_a_shorter_log_is_told() {
        let (mut log, mut tail) = (Log { end: 9, ..Log::default() }, TailState::new(Start::First));
        assert_eq!(log.next(&mut tail), Ok(TailEvent::CaughtUp { end: Offset(9) }));
        (log.end, log.recovered_at) = (4, Some(4));
        assert_eq!(log.next(&mut tail), Err(TailError::Diverged { next: Offset(4) }));
        assert_eq!(position(&tail), Some(4));
    }

    #[test]
    fn a_log_that_was_replaced_is_noticed() {
        let (mut log, mut tail) = (Log { end: 9, ..Log::default() }, TailState::new(Offset(5).into()));
        assert_eq!(log.next(&mut tail), Ok(TailEvent::CaughtUp { end: Offset(9) }));
        (log.end, log.recovered_at, log.sealed) = (12, Some(6), true);
        assert_eq!(log.next(&mut tail), Err(TailError::Diverged { next: Offset(6) }));
        assert_eq!(log.next(&mut tail), Ok(TailEvent::Sealed { end: Offset(12) }));
    }

    #[test]
    fn a_replica_that_has_missed_a_recovery_gives_no_record() {
        let (mut log, mut tail) =
            (Log { end: 9, ..Log::default() }, TailState::new(At::new(Offset(5), Era(1)).into()));
        assert!(matches!(log.next(&mut tail), Err(TailError::Failed(_))));
        assert_eq!((position(&tail), tail.pop()), (Some(5), None));
    }

    /// The replica is still in era 0, which has ended at offset 4.
    #[test]
    fn a_bare_offset_gets_a_stale_era_only_without_a_leader() {
        let (caught_up, diverged) =
            (TailEvent::CaughtUp { end: Offset(9) }, TailError::Diverged { next: Offset(4) });
        for (leaderless, expected) in [(0, Ok(caught_up)), (1, Err(diverged))] {
            let (mut replica, mut tail) =
                (Log { end: 4, ..Log::default() }, TailState::new(Offset(7).into()));
            for _ in ["its records", "its era"] {
                assert_eq!(tail.read().1, Level::Local);
                tail.take(replica.answer(tail.read()).map_err(Error::from)).unwrap();
            }
            let mut log = Log { end: 9, recovered_at: Some(4), leaderless, ..Log::default() };
            assert_eq!(log.next(&mut tail), expected);
        }
    }

    #[test]
    fn a_replica_that_is_behind_does_not_make_it_caught_up() {
        let (mut log, mut tail) = (Log { end: 9, lacks: 3, ..Log::default() }, TailState::new(Start::End));
        assert_eq!(log.next(&mut tail), Ok(TailEvent::CaughtUp { end: Offset(9) }));
        assert_eq!(position(&tail), Some(9));
        let mut tail = TailState::new(Offset(5).into());
        tail.note(Bounds { end: Offset(9), ..Bounds::default() }, true);
        assert_eq!(
            tail.take(Err(RequestError::BeyondEnd { asked: Offset(5), end: Offset(2) }.into())),
            Ok(())
        );
        assert_eq!((tail.pop(), tail.waits), (None, true));
    }

    #[test]
    fn a_tail_beyond_the_confirmed_end_is_refused() {
        for (sealed, leaderless) in [(false, 0), (false, 2), (true, 0), (true, 99)] {
            let mut log = Log { end: 9, sealed, leaderless, ..Log::default() };
            let mut tail = TailState::new(Offset(50).into());
            let beyond = RequestError::BeyondEnd { asked: Offset(50), end: Offset(9) };
            assert_eq!((log.next(&mut tail), tail.has_ended), (Err(Error::from(beyond).into()), true));
        }
        let (mut log, mut tail) =
            (Log { end: 9, lacks: 3, ..Log::default() }, TailState::new(Offset(8).into()));
        assert_eq!(log.next(&mut tail), Ok(TailEvent::CaughtUp { end: Offset(9) }), "a replica only lags");
    }

    #[test]
    fn a_tail_that_has_read_nothing_notices_a_replaced_log() {
        for (lacks, leaderless) in [(0, 0), (5, 0), (0, 1), (5, 1)] {
            let mut log = Log { end: 9, lacks, leaderless, ..Log::default() };
            let mut tail = TailState::new(Offset(9).into());
            while tail.pop().is_some() || tail.read().2.until != Until::FirstRecord {
                tail.take(log.answer(tail.read()).map_err(Error::from)).unwrap();
                assert!(log.asked.len() < 100, "the tail never waits");
            }
            (log.end, log.recovered_at) = (12, Some(4));
            assert_eq!(log.next(&mut tail), Err(TailError::Diverged { next: Offset(4) }));
        }
    }

    #[test]
    fn a_tail_of_a_sealed_log_ends_behind_its_last_record() {
        for from in [Start::First, Start::End, Offset(9).into()] {
            let (mut log, mut tail) = (Log { end: 9, sealed: true, ..Log::default() }, TailState::new(from));
            assert_eq!(log.next(&mut tail), Ok(TailEvent::CaughtUp { end: Offset(9) }));
            assert_eq!(log.next(&mut tail), Ok(TailEvent::Sealed { end: Offset(9) }));
            assert!(tail.has_ended);
        }
    }
}
