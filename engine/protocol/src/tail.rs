//! Tails: a reader of a partition's committed records, which waits for each new one.
//!
//! `Cursor` holds a tail's position and decides its next request. The position is kept at the reader, so nodes keep no
//! state for a tail, and it can continue at any replica. A tail that has nothing to read asks for its next record and
//! lets the node wait for it. Embedded handles and clients each supply their own way to send requests.

use crate::{Level, Read, Record, Records, Reply, Request, RequestError, Until, WaitPolicy};
use core::future::Future;
use core::pin::Pin;
use core::task::{Context, Poll};
use core::time::Duration;
use std::collections::VecDeque;
use tidelog_types::record::{RecordError, RecordHeader, records};
use tidelog_types::{Index, PartitionId, Position, ReplicatedMs};

/// How long a node waits for the next record. It then answers that there is none, and is asked again.
const WAIT: Duration = Duration::from_secs(20);
/// The wait while no leader has confirmed the end of the log. The tail asks for the end again afterwards.
const WAIT_UNCONFIRMED: Duration = Duration::from_secs(1);

/// Where a tail begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum From {
    /// At the first record that is kept.
    First,
    /// At this index, or at the first record after it.
    Index(Index),
    /// After everything that was acknowledged before the tail was first polled.
    Now,
    /// At the first record that was appended at this replicated time or later.
    Time(ReplicatedMs),
}

/// An item that a tail returns.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum TailEvent {
    /// The next record.
    Record(Record),
    /// The tail has returned every record that was acknowledged before it was first polled, even if the answering node
    /// was behind. This is returned once, and only after a leader has confirmed the end of the log.
    CaughtUp {
        /// The last committed index.
        high_water: Index,
    },
}

/// The reason why a tail did not return its next record. The tail can be polled again in every case.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TailError<E> {
    /// The log no longer has the next record, because the reader was too slow. The next poll continues at `first`, and
    /// skips the records in between.
    #[error("the tail was too slow: the log begins at index {first} now")]
    Lagged {
        /// The first index that can be read.
        first: Index,
    },
    /// The log has lost its end in a recovery or a restore. Some records that this tail has returned are not in it, and
    /// some that are in it were not returned. The next poll continues at `next`.
    #[error(
        "the log has other records than this tail has given: it has lost its end in a recovery or a restore. The tail goes on at index {next}"
    )]
    Replaced {
        /// The next index.
        next: Index,
    },
    /// The request for the next records has failed. The next poll continues at the same position.
    #[error(transparent)]
    Failed(E),
}

/// A sender of requests, implemented by the crates that can send them.
pub trait Ask {
    /// The error of a request.
    type Error: AsRefusal;
    /// The future of an answer.
    type Answer: Future<Output = Result<Reply, Self::Error>> + Unpin;
    /// Sends a request.
    fn ask(&mut self, request: Request) -> Self::Answer;
}

/// An error that may be a node's refusal.
pub trait AsRefusal {
    /// The refusal, if it is one.
    fn as_refusal(&self) -> Option<&RequestError>;
    /// The error for an answer that does not fit its request.
    fn mismatched(why: String) -> Self;
}

impl AsRefusal for RequestError {
    fn as_refusal(&self) -> Option<&RequestError> {
        Some(self)
    }

    fn mismatched(why: String) -> RequestError {
        RequestError::unavailable(crate::UnavailableReason::Unreadable, why)
    }
}

/// The search that a tail runs before it reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Search {
    /// Looking for the last committed index, after which the tail begins.
    End,
    /// Looking for the last committed index, as the upper bound of a search by time.
    Bounds(ReplicatedMs),
    /// A binary search. The first entry at time `at` or later is in `low ..= high`.
    Time { at: ReplicatedMs, low: Index, high: Index },
}

/// The progress towards reporting that the tail has caught up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CatchUpState {
    /// The known commit indexes may be stale. The tail asks for the true one when it has no more to read.
    Unconfirmed,
    /// That request has failed. The tail reads once before it asks again.
    Postponed,
    /// The tail knows a commit index that is not older than the tail itself.
    Confirmed,
    Told,
}

/// The state of a tail.
#[derive(Clone, Debug)]
struct Cursor {
    partition: PartitionId,
    bytes_max: u32,
    search: Option<Search>,
    next: Index,
    /// Whether the tail starts at the log's start and has read nothing yet, so that removed entries are not a loss.
    fresh: bool,
    /// Records before this time are skipped. The log may have had none that late when the search ended.
    since: ReplicatedMs,
    /// The last entry that was read.
    last: Position,
    /// The highest commit index that any node has reported.
    high_water: Index,
    /// Whether the node has no more records, so that the next request waits for one.
    waits: bool,
    catching: CatchUpState,
    /// Whether a node reported a commit index below `high_water`. It is behind, or the log has lost its end.
    doubts: bool,
    read: VecDeque<Record>,
}

impl Cursor {
    fn new(partition: PartitionId, from: From, bytes_max: u32) -> Cursor {
        let (search, next) = match from {
            From::First => (None, Index(1)),
            From::Index(index) => (None, index.max(Index(1))),
            From::Now => (Some(Search::End), Index(1)),
            From::Time(at) => (Some(Search::Bounds(at)), Index(1)),
        };
        Cursor {
            partition,
            bytes_max,
            search,
            next,
            fresh: matches!(from, From::First | From::Time(_)),
            since: ReplicatedMs(0),
            last: Position::ZERO,
            high_water: Index::ZERO,
            waits: false,
            catching: CatchUpState::Unconfirmed,
            doubts: false,
            read: VecDeque::new(),
        }
    }

    /// Returns the next item that needs no request.
    fn pop(&mut self) -> Option<TailEvent> {
        if let Some(record) = self.read.pop_front() {
            return Some(TailEvent::Record(record));
        }
        let caught_up = self.search.is_none() && self.waits && self.next > self.high_water;
        (caught_up && self.catching == CatchUpState::Confirmed).then(|| {
            self.catching = CatchUpState::Told;
            TailEvent::CaughtUp { high_water: self.high_water }
        })
    }

    /// Whether its next request only confirms the end of the log.
    fn confirms(&self) -> bool {
        self.search.is_none() && self.waits && (self.catching == CatchUpState::Unconfirmed || self.doubts)
    }

    fn request(&self) -> Request {
        // This index is beyond every log, so the refusal names the last committed index.
        let end = (Index(u64::MAX), 1, Level::Linearizable);
        let (from, bytes_max, level) = match self.search {
            Some(Search::End | Search::Bounds(_)) => end,
            None if self.confirms() => end,
            Some(Search::Time { low, high, .. }) => (middle(low, high), 1, Level::Local),
            None => (self.next, self.bytes_max, Level::Local),
        };
        let waits = self.waits && self.search.is_none() && !self.confirms();
        let time = if self.catching == CatchUpState::Postponed { WAIT_UNCONFIRMED } else { WAIT };
        let wait_policy =
            if waits { WaitPolicy { time, until: Until::FirstRecord } } else { WaitPolicy::NONE };
        Request::Read { partition: self.partition, from, to: None, bytes_max, level, wait_policy }
    }

    /// Handles the result of the request for the log's end. Returns false if the log ends before entries that were
    /// committed. The tail then continues at that end.
    fn confirm(&mut self, refusal: Option<&RequestError>) -> bool {
        self.doubts = false;
        let Some(&RequestError::Ahead { high_water, .. }) = refusal else {
            if self.catching == CatchUpState::Unconfirmed {
                self.catching = CatchUpState::Postponed;
            }
            return true;
        };
        let is_whole = high_water >= self.high_water;
        if !is_whole {
            (self.high_water, self.last) = (high_water, Position::ZERO);
            self.next = self.next.min(high_water.next());
        }
        if !is_whole || self.catching == CatchUpState::Unconfirmed {
            self.ends_at(high_water);
        }
        is_whole
    }

    /// Records a commit index that a node reported.
    fn note_mark(&mut self, high_water: Index) {
        self.doubts = high_water < self.high_water;
        self.high_water = self.high_water.max(high_water);
    }

    /// Records the last committed index, as reported by a linearizable read.
    fn ends_at(&mut self, high_water: Index) {
        self.high_water = self.high_water.max(high_water);
        if self.catching != CatchUpState::Told {
            self.catching = CatchUpState::Confirmed;
        }
    }

    /// Handles an answer with records. Returns false if they do not follow the earlier ones; they must then be read
    /// again.
    fn take(&mut self, answer: &Records) -> Result<bool, String> {
        self.note_mark(answer.high_water);
        if let Some(Search::Time { at, low, high }) = self.search {
            let first = answer.records.first().and_then(|piece| records(piece).next());
            let Some(first) = first else { return Err("the node gave no record that it has".into()) };
            let (_, header, _) = first.map_err(|e| e.to_string())?;
            let (low, high) =
                if header.timestamp < at { (header.index.next(), high) } else { (low, header.index) };
            self.narrow(at, low, high);
            return Ok(true);
        }
        let read = Read::try_from(answer).map_err(|e| e.to_string())?;
        if read.next < self.next || read.records.first().is_some_and(|first| first.index < self.next) {
            return Err(format!("records from index {} on were asked for, and others came", self.next));
        }
        if read.next == self.next && self.next <= answer.high_water {
            return Err(format!("the node gave no record from index {} on", self.next));
        }
        if let Some((before, last)) = ends(answer).map_err(|e| e.to_string())? {
            let known = core::mem::replace(&mut self.last, last);
            if known.index > Index::ZERO && known.index == before.index && known != before {
                return Ok(false);
            }
        }
        self.waits = read.next > answer.high_water;
        (self.next, self.fresh) = (read.next, false);
        self.read.extend(read.records.into_iter().filter(|record| record.timestamp >= self.since));
        Ok(true)
    }

    /// Continues the search in `low ..= high`, or begins to read if it has ended.
    fn narrow(&mut self, at: ReplicatedMs, low: Index, high: Index) {
        let found = low >= high;
        self.search = (!found).then_some(Search::Time { at, low, high });
        if found {
            (self.next, self.since) = (low, at);
        }
    }

    /// Handles a refusal.
    fn refused(&mut self, refusal: &RequestError) -> Refused {
        match (refusal, self.search) {
            (RequestError::Ahead { high_water, .. }, Some(Search::End)) => {
                self.ends_at(*high_water);
                (self.next, self.search) = (high_water.next(), None);
            }
            (RequestError::Ahead { high_water, .. }, Some(Search::Bounds(at))) => {
                self.ends_at(*high_water);
                self.narrow(at, Index(1), high_water.next());
            }
            // This replica lacks what another one had.
            (RequestError::Ahead { .. }, Some(Search::Time { at, .. })) => {
                self.search = Some(Search::Bounds(at))
            }
            (RequestError::Ahead { high_water, .. }, None) => {
                self.note_mark(*high_water);
                self.waits = true;
            }
            (RequestError::Truncated { first }, Some(Search::Time { at, high, .. })) => {
                self.narrow(at, *first, high.max(*first));
            }
            (RequestError::Truncated { first }, None) if *first > self.next => {
                let lagged = !core::mem::take(&mut self.fresh);
                self.next = *first;
                if lagged {
                    return Refused::Lagged(*first);
                }
            }
            _ => return Refused::Fails,
        }
        Refused::GoesOn
    }
}

/// The effect of a refusal on a tail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Refused {
    GoesOn,
    Lagged(Index),
    Fails,
}

/// A tail that sends its requests through `A`.
#[derive(Debug)]
pub struct Tail<A: Ask> {
    ask: A,
    cursor: Cursor,
    asked: Option<A::Answer>,
}

impl<A: Ask> Tail<A> {
    /// Creates a tail that begins at `from`, and asks for `bytes_max` bytes at a time.
    pub fn new(ask: A, partition: PartitionId, from: From, bytes_max: u32) -> Tail<A> {
        Tail { ask, cursor: Cursor::new(partition, from, bytes_max), asked: None }
    }

    /// Returns the tail's sender of requests.
    pub fn asker(&mut self) -> &mut A {
        &mut self.ask
    }

    /// Returns the index at which the tail continues.
    pub fn position(&self) -> Index {
        self.cursor.read.front().map_or(self.cursor.next, |record| record.index)
    }

    /// Polls for the next item. Nothing is lost if the caller stops polling.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<TailEvent, TailError<A::Error>>> {
        loop {
            if let Some(tailed) = self.cursor.pop() {
                return Poll::Ready(Ok(tailed));
            }
            let Tail { ask, cursor, asked } = self;
            let answer = asked.get_or_insert_with(|| ask.ask(cursor.request()));
            let Poll::Ready(answer) = Pin::new(answer).poll(cx) else { return Poll::Pending };
            *asked = None;
            // Records can be read without a leader, so a failure of this request does not fail the tail.
            if cursor.confirms() {
                if cursor.confirm(answer.as_ref().err().and_then(AsRefusal::as_refusal)) {
                    continue;
                }
                return Poll::Ready(Err(TailError::Replaced { next: cursor.next }));
            }
            if cursor.catching == CatchUpState::Postponed {
                cursor.catching = CatchUpState::Unconfirmed;
            }
            let failed = match answer {
                Ok(Reply::Records(records)) => match cursor.take(&records) {
                    Ok(true) => continue,
                    Ok(false) => {
                        let next = cursor.next;
                        cursor.last = Position::ZERO;
                        return Poll::Ready(Err(TailError::Replaced { next }));
                    }
                    Err(why) => A::Error::mismatched(why),
                },
                Ok(_) => A::Error::mismatched("the answer does not belong to a read".into()),
                Err(error) => {
                    match error.as_refusal().map_or(Refused::Fails, |refusal| cursor.refused(refusal)) {
                        Refused::GoesOn => continue,
                        Refused::Lagged(first) => return Poll::Ready(Err(TailError::Lagged { first })),
                        Refused::Fails => error,
                    }
                }
            };
            return Poll::Ready(Err(TailError::Failed(failed)));
        }
    }
}

/// The entry before the first one of an answer, and its last one; none if it has no records.
fn ends(answer: &Records) -> Result<Option<(Position, Position)>, RecordError> {
    let mut ends: Option<(Position, Position)> = None;
    for piece in &answer.records {
        let mut rest = &piece[..];
        while !rest.is_empty() {
            let header = RecordHeader::decode(rest)?;
            let before = Position::new(header.index.prev(), header.prev_generation);
            ends = Some((ends.map_or(before, |(first, _)| first), header.position()));
            rest = rest.get(header.record_bytes()..).unwrap_or_default();
        }
    }
    Ok(ends)
}

/// The entry that halves the range.
fn middle(low: Index, high: Index) -> Index {
    Index(low.0 + (high.0.saturating_sub(low.0)) / 2)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use core::future::{Ready, ready};
    use core::task::Waker;
    use tidelog_types::{Generation, RecordKind, filled};

    /// A log without payloads: its marks, and what was asked of it.
    #[derive(Default)]
    struct Log {
        first: u64,
        last: u64,
        /// The number of entries that the replica lacks until a read waits for them.
        lacks: u64,
        /// The number of linearizable reads that find no leader.
        leaderless: u32,
        asked: Vec<(u64, bool)>,
    }

    /// The request for the end of the log.
    const END: (u64, bool) = (u64::MAX, false);

    impl Ask for Log {
        type Error = RequestError;
        type Answer = Ready<Result<Reply, RequestError>>;
        fn ask(&mut self, request: Request) -> Self::Answer {
            let Request::Read { from, wait_policy, level, .. } = request else { panic!("{request:?}") };
            self.asked.push((from.0, wait_policy.until == Until::FirstRecord));
            if level == Level::Linearizable && self.leaderless > 0 {
                self.leaderless -= 1;
                return ready(Err(RequestError::NotLeader { hint: None, address: None }));
            }
            if wait_policy.until == Until::FirstRecord {
                self.lacks = 0;
            }
            let high_water = Index(self.last - if level == Level::Linearizable { 0 } else { self.lacks });
            ready(if from < Index(self.first) {
                Err(RequestError::Truncated { first: Index(self.first) })
            } else if from > high_water.next() && wait_policy.until == Until::Fresh {
                Err(RequestError::Ahead { asked: from, high_water })
            } else {
                let next = from.max(high_water.next());
                let records: Vec<Bytes> = Vec::new();
                Ok(Reply::Records(filled!(Records { next, high_water, records })))
            })
        }
    }

    fn next(tail: &mut Tail<Log>) -> Result<TailEvent, TailError<RequestError>> {
        match tail.poll_next(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(next) => next,
            Poll::Pending => panic!("every answer is there at once"),
        }
    }

    #[test]
    fn a_tail_says_once_that_it_has_caught_up_and_then_waits() {
        let mut tail = Tail::new(Log { first: 5, last: 9, ..Log::default() }, PartitionId(0), From::First, 1);
        assert_eq!(next(&mut tail), Ok(TailEvent::CaughtUp { high_water: Index(9) }));
        assert_eq!(tail.ask.asked, [(1, false), (5, false), END], "what was never there is not missed");
        assert_eq!(tail.position(), Index(10));
        tail.ask.first = 20;
        tail.ask.last = 30;
        assert_eq!(next(&mut tail), Err(TailError::Lagged { first: Index(20) }));
        assert_eq!(tail.ask.asked.last(), Some(&(10, true)));
        assert_eq!(tail.position(), Index(20));
    }

    /// A follower that had not heard of two acknowledged records yet made a tail say that it had caught up.
    #[test]
    fn a_tail_has_not_caught_up_before_it_has_given_what_was_acknowledged() {
        let mut tail = Tail::new(Log { last: 9, lacks: 2, ..Log::default() }, PartitionId(0), From::First, 1);
        assert_eq!(next(&mut tail), Ok(TailEvent::CaughtUp { high_water: Index(9) }));
        assert_eq!(tail.ask.asked, [(1, false), END, (8, true)]);
    }

    #[test]
    fn a_tail_reads_on_while_no_leader_confirms_the_end() {
        let log = Log { last: 9, leaderless: 2, ..Log::default() };
        let mut tail = Tail::new(log, PartitionId(0), From::First, 1);
        assert_eq!(next(&mut tail), Ok(TailEvent::CaughtUp { high_water: Index(9) }));
        assert_eq!(tail.ask.asked, [(1, false), END, (10, true), END, (10, true), END]);
    }

    /// After a recovery, a tail that was ahead of the new log said nothing until that log had passed it.
    #[test]
    fn a_tail_that_is_ahead_of_a_shorter_log_is_told() {
        let mut tail = Tail::new(Log { last: 9, ..Log::default() }, PartitionId(0), From::First, 1);
        assert_eq!(next(&mut tail), Ok(TailEvent::CaughtUp { high_water: Index(9) }));
        tail.ask.last = 4;
        assert_eq!(next(&mut tail), Err(TailError::Replaced { next: Index(5) }));
        assert_eq!(tail.ask.asked[2..], [(10, true), END]);
        assert_eq!(tail.position(), Index(5));
    }

    /// An answer with one record without a payload.
    fn one(index: u64, generation: u64, before: u64) -> Records {
        let header = RecordHeader {
            index: Index(index),
            generation: Generation(generation),
            prev_generation: Generation(before),
            payload_crc: tidelog_types::checksum(&[]),
            ..RecordHeader::new(RecordKind::Data, PartitionId(0))
        };
        let mut bytes = vec![0; header.record_bytes()];
        header.encode(&mut bytes);
        let (next, high_water, records) = (Index(index + 1), Index(index), vec![bytes.into()]);
        filled!(Records { next, high_water, records })
    }

    #[test]
    fn a_log_that_was_replaced_is_noticed() {
        let mut cursor = Cursor::new(PartitionId(0), From::Index(Index(5)), 1);
        assert_eq!(cursor.take(&one(5, 2, 1)), Ok(true), "nothing is known of what was before");
        assert_eq!(cursor.take(&one(6, 3, 2)), Ok(true));
        assert_eq!(cursor.take(&one(7, 9, 1)), Ok(false), "entry 6 is of another generation there");
        assert_eq!((cursor.next, cursor.read.len()), (Index(7), 2), "nothing of it was taken");
        cursor.last = Position::ZERO;
        assert_eq!(cursor.take(&one(7, 9, 1)), Ok(true));
    }

    #[test]
    fn a_replica_that_is_behind_does_not_make_it_caught_up() {
        let mut tail = Tail::new(Log { first: 1, last: 9, ..Log::default() }, PartitionId(0), From::Now, 1);
        assert_eq!(next(&mut tail), Ok(TailEvent::CaughtUp { high_water: Index(9) }));
        assert_eq!(tail.position(), Index(10));
        let mut cursor = Cursor::new(PartitionId(0), From::Index(Index(5)), 1);
        cursor.ends_at(Index(9));
        assert_eq!(
            cursor.refused(&RequestError::Ahead { asked: Index(5), high_water: Index(2) }),
            Refused::GoesOn
        );
        assert_eq!((cursor.pop(), cursor.waits), (None, true));
    }
}
