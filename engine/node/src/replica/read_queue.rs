//! The reads that wait at a replica: for the proof that they may be served, for an entry, or for the state machine.
//!
//! A waiting read has a deadline, at which it is answered in any case, and the number of reads is bounded. They cost
//! nothing while they wait, because a committed entry finds the reads to wake by index or offset, and a change of the
//! consistent core finds its watches by their subject. Readers that wait for the same record
//! are served by one read of the log and share its bytes.
//!
//! The queue only keeps reads and gives them back. A read that is ready goes on to the shard's read scheduler, which
//! divides each turn among the reads of all partitions.

use super::Context;
use super::core_machine::CoreMachine;
use crate::mailbox::origin::Origin;
use crate::request::{RequestError, TakenOver};
use crate::services::PendingRead;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_metadata::{WatchIndex, WatchProgress};
use tidelog_types::memory::{ConstDefault, LazyBox};
use tidelog_types::{Index, Monotonic, Offset};

/// The maximum number of a partition's linearizable reads that wait for their round.
pub(crate) const READS_WAITING_MAX: usize = 4096;
/// The maximum number of a partition's reads that wait for an entry or for the state machine.
pub(crate) const PARKED_MAX: usize = 16 << 10;
/// Fewer parked reads are not searched for abandoned ones.
const SWEPT_MIN: usize = 8;
/// The maximum number of queries that an apply thread answers between two batches.
const QUERIES_MAX: usize = 256;
/// The number of unanswered queries that can be re-evaluated on each change without a pause.
const ASKED_AT_ONCE: u32 = 64;
/// The pause in re-evaluation for each query beyond `ASKED_AT_ONCE`, about ten times the cost of one. Otherwise
/// thousands of queries would leave no time for changes.
const REST: Duration = Duration::from_micros(40);
/// The maximum bytes, beyond the first record, for a read that has waited for that record. Many such reads may be
/// answered at once, and none has reserved room for its answer.
const WOKEN_BYTES_MAX: usize = 64 << 10;

/// The condition that a read waits for. `First` concerns a record, and the others after `RoundWaiter` an entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Condition {
    /// A read round completes.
    Round,
    /// The entry of a token is committed here.
    Token,
    /// The first record that is wanted is committed here.
    First,
    /// The entry is applied here.
    Applied,
    /// The entry is applied here. The query had no answer before it.
    Answer,
    /// The consistent core has changed the subject of the query.
    Change,
    /// An apply thread has answered the query.
    Query,
    /// The entry is durable here. A majority may have committed it before this disk has it.
    Durable,
}

impl Condition {
    /// The conditions that only a state machine can meet.
    pub(super) const OF_MACHINE: [Condition; 4] =
        [Condition::Applied, Condition::Answer, Condition::Change, Condition::Query];
}

/// The key of a waiting read: its condition, the index or offset that the condition concerns, and the number of its
/// round or of its arrival.
pub(super) type WaitKey = (Condition, u64, u64);

/// A request that waits for one of the leader's read rounds.
#[derive(Debug)]
pub(super) enum RoundWaiter {
    /// A read, to be served at the round's high-water mark.
    Read(PendingRead),
    /// A refusal that is based on this replica's log. It is valid, and is sent, once that part of the log is committed
    /// under this leadership.
    Refusal(Origin, RequestError),
    /// An operation that was admitted. It is answered once the log is committed up to its entry.
    Operation(Origin, AwaitedReply),
}

/// The answer that an operation waits for.
#[derive(Clone, Copy, Debug)]
pub(super) enum AwaitedReply {
    Bounds,
    TakeOver(TakenOver),
    Description,
}

impl RoundWaiter {
    /// Answers a request whose round does not complete. The entry of an operation may still be committed.
    pub(super) fn fail(self, cx: &mut Context<'_>, error: RequestError) {
        match self {
            RoundWaiter::Read(wanted) => cx.respond_reader(wanted, Err(error)),
            RoundWaiter::Refusal(origin, _) | RoundWaiter::Operation(origin, AwaitedReply::Description) => {
                cx.respond(origin, Err(error))
            }
            RoundWaiter::Operation(origin, _) => cx.respond(origin, Err(RequestError::Unknown)),
        }
    }
}

/// The waiting reads of one replica.
#[derive(Debug, Default)]
pub(super) struct ReadQueue {
    last_round: u64,
    rounds: LazyBox<BTreeMap<u64, RoundWaiter>>,
    parked: LazyBox<ParkedReads>,
}

/// The reads that wait for an entry, and the deadlines of all reads.
#[derive(Debug, Default)]
struct ParkedReads {
    reads: BTreeMap<WaitKey, PendingRead>,
    deadlines: BTreeSet<(Monotonic, WaitKey)>,
    /// The reads that wait for [`Condition::Change`].
    watches: WatchIndex,
    last: u64,
    /// No query is re-evaluated before this time.
    rests_until: Monotonic,
    /// Whether queries that could have an answer are delayed by `rests_until`.
    rests: bool,
    /// The time of the last turn in which the list was searched for abandoned reads.
    swept: Monotonic,
    /// The lowest number of reads since then.
    fewest: usize,
}

impl ConstDefault for ParkedReads {
    const UNUSED: &ParkedReads = &ParkedReads {
        reads: BTreeMap::new(),
        deadlines: BTreeSet::new(),
        watches: WatchIndex::EMPTY,
        last: 0,
        rests_until: Monotonic(0),
        rests: false,
        swept: Monotonic(0),
        fewest: 0,
    };
}

impl ReadQueue {
    /// The number of requests that wait for a read round.
    pub(super) fn rounds(&self) -> usize {
        self.rounds.len()
    }

    /// The number of reads that wait for an entry or for the state machine.
    pub(super) fn parked(&self) -> usize {
        self.parked.allocated().map_or(0, |parked| parked.reads.len())
    }

    /// The time at which a read expires, or at which delayed queries are evaluated again.
    #[inline]
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        let parked = self.parked.allocated()?;
        let asks_again = (parked.rests && !parked.reads.is_empty()).then_some(parked.rests_until);
        Monotonic::earliest([parked.deadlines.first().map(|(at, _)| *at), asks_again])
    }

    /// Returns the number for a new read round.
    pub(super) fn next_round(&mut self) -> u64 {
        self.last_round += 1;
        self.last_round
    }

    /// Keeps a request until its round ends.
    pub(super) fn await_round(&mut self, round: u64, request: RoundWaiter) {
        if let RoundWaiter::Read(PendingRead { until: Some(until), .. }) = &request {
            self.parked.deadlines.insert((*until, (Condition::Round, 0, round)));
        }
        self.rounds.insert(round, request);
    }

    /// Returns the request that waits for a round, unless it has expired.
    pub(super) fn end_round(&mut self, round: u64) -> Option<RoundWaiter> {
        let request = self.rounds.remove(&round)?;
        if let RoundWaiter::Read(PendingRead { until: Some(until), .. }) = &request {
            self.parked.deadlines.remove(&(*until, (Condition::Round, 0, round)));
        }
        Some(request)
    }

    /// Returns whether another read may be parked. If the queue has doubled or is full, first removes the reads that the
    /// program has dropped. A program that waits for the first of many partitions drops one at each of the others.
    pub(super) fn make_room(&mut self, now: Monotonic) -> bool {
        self.parked.fewest = self.parked.fewest.min(self.parked());
        let limit = PARKED_MAX.min(2 * self.parked.fewest + SWEPT_MIN);
        if self.parked() >= limit && std::mem::replace(&mut self.parked.swept, now) != now {
            self.forget(&|origin| !origin.is_awaited());
            self.parked.fewest = self.parked();
        }
        self.parked() < PARKED_MAX
    }

    /// Keeps a read that has a deadline until the entry or record with this number meets the condition.
    pub(super) fn park(&mut self, condition: Condition, number: u64, read: PendingRead) {
        let parked = &mut *self.parked;
        parked.last += 1;
        let place = (condition, number, parked.last);
        parked.deadlines.insert((read.until.expect("only a read with a deadline waits"), place));
        parked.reads.insert(place, read);
    }

    /// Keeps a query that the consistent core has just left without an answer, until its subject changes. A query without a
    /// subject waits for the entry `next`.
    pub(super) fn park_watch(&mut self, core: &CoreMachine, next: u64, read: PendingRead) {
        let (number, query) = (self.parked.last + 1, read.query.as_deref().unwrap_or_default());
        if self.parked.watches.insert(core.core(), core.claims(), number, query) {
            self.park(Condition::Change, 0, read);
        } else {
            self.park(Condition::Answer, next, read);
        }
    }

    /// Removes the watches that the latest changes of the consistent core match. Each continues after the changes that it has
    /// slept through.
    pub(super) fn take_matching(&mut self, core: &CoreMachine) -> Vec<PendingRead> {
        let (numbers, progress) = self.parked.watches.matches(core.core(), core.claims());
        let mut reads = Vec::from_iter(
            numbers.into_iter().filter_map(|number| self.remove((Condition::Change, 0, number))),
        );
        for query in reads.iter_mut().filter_map(|read| read.query.as_mut()) {
            if let Some((next, _)) = progress.advance(query) {
                *query = next.encode().into();
            }
        }
        reads
    }

    /// The progress of the watches that still wait, or have just expired.
    pub(super) fn watch_progress(&self) -> WatchProgress {
        self.parked.watches.progress()
    }

    /// Removes the first read that waits for the condition at a number up to `reached`.
    pub(super) fn pop(&mut self, condition: Condition, reached: u64) -> Option<PendingRead> {
        self.remove(*self.first(condition, reached)?.0)
    }

    /// Returns the first queries that wait for an apply thread, each with the number of its arrival. Abandoned ones at the front are dropped.
    pub(super) fn queries(&mut self) -> Vec<(u64, Bytes)> {
        while let Some((&place, _)) = self.first(Condition::Query, 0).filter(|(_, read)| !read.is_awaited()) {
            self.remove(place);
        }
        let waiting = self.parked.reads.range((Condition::Query, 0, 0)..(Condition::Query, 1, 0));
        waiting.take(QUERIES_MAX).filter_map(|(place, read)| Some((place.2, read.query.clone()?))).collect()
    }

    /// Removes a read, if it still waits.
    pub(super) fn remove(&mut self, place: WaitKey) -> Option<PendingRead> {
        let read = self.parked.reads.remove(&place)?;
        read.until.into_iter().for_each(|until| _ = self.parked.deadlines.remove(&(until, place)));
        if let ((Condition::Change, _, number), Some(query)) = (place, &read.query) {
            self.parked.watches.remove(number, query);
        }
        Some(read)
    }

    fn first(&self, condition: Condition, reached: u64) -> Option<(&WaitKey, &PendingRead)> {
        self.parked.reads.range((condition, 0, 0)..=(condition, reached, u64::MAX)).next()
    }

    /// Removes the first read whose first record is at most `last`, merged with the next reads of the same range.
    pub(super) fn pop_merged(&mut self, last: Offset) -> Option<PendingRead> {
        let mut merged = self.pop(Condition::First, last.0)?;
        merged.bytes_max = merged.bytes_max.min(WOKEN_BYTES_MAX);
        let range = (merged.from, merged.least, merged.to);
        while self
            .first(Condition::First, last.0)
            .is_some_and(|(_, next)| (next.from, next.least, next.to) == range)
            && let Some(mut next) = self.pop(Condition::First, last.0)
        {
            merged.others.push(next.origin);
            merged.others.append(&mut next.others);
            merged.bytes_max = merged.bytes_max.min(next.bytes_max);
            merged.fresh = merged.fresh.min(next.fresh);
        }
        Some(merged)
    }

    /// Returns whether unanswered queries may be evaluated again now. If not, [`Self::deadline`] says when.
    pub(super) fn may_ask_again(&mut self, now: Monotonic, applied: Index) -> bool {
        self.parked.rests =
            now < self.parked.rests_until && self.first(Condition::Answer, applied.0).is_some();
        !self.parked.rests
    }

    /// Records that `queries` unanswered queries were evaluated again.
    pub(super) fn asked_again(&mut self, now: Monotonic, queries: u32) {
        if queries > ASKED_AT_ONCE {
            self.parked.rests_until = now.after(REST * (queries - ASKED_AT_ONCE));
        }
    }

    /// Removes the next read whose time is up.
    pub(super) fn pop_expired(&mut self, now: Monotonic) -> Option<(WaitKey, PendingRead)> {
        while let Some((at, place)) = self.parked.deadlines.first().copied().filter(|(at, _)| *at <= now) {
            self.parked.deadlines.remove(&(at, place));
            let request = match place {
                (Condition::Round, _, round) => self.rounds.remove(&round),
                _ => self.remove(place).map(RoundWaiter::Read),
            };
            if let Some(RoundWaiter::Read(read)) = request {
                return Some((place, read));
            }
        }
        None
    }

    /// Forgets the readers of parked reads that are gone. A read stays as long as one of its readers does.
    pub(super) fn forget(&mut self, gone: &impl Fn(&Origin) -> bool) {
        let Some(parked) = self.parked.used() else { return };
        let abandoned =
            parked.reads.iter_mut().filter_map(|(place, read)| (!read.forget(gone)).then_some(*place));
        for place in Vec::from_iter(abandoned) {
            self.remove(place);
        }
    }

    /// Removes all reads that wait for an entry or for the state machine.
    pub(super) fn take_parked(&mut self) -> impl Iterator<Item = PendingRead> + use<> {
        self.parked.deadlines.retain(|(_, (condition, ..))| *condition == Condition::Round);
        self.parked.watches = WatchIndex::EMPTY;
        std::mem::take(&mut self.parked.reads).into_values()
    }

    /// Empties the queue.
    pub(super) fn abandon(&mut self) -> impl Iterator<Item = RoundWaiter> + use<> {
        self.parked.deadlines.clear();
        std::mem::take(&mut *self.rounds).into_values().chain(self.take_parked().map(RoundWaiter::Read))
    }

    /// Frees unused memory.
    pub(super) fn shrink(&mut self) {
        self.rounds.shrink_if(BTreeMap::is_empty);
        self.parked.shrink_if(|parked| parked.reads.is_empty() && parked.deadlines.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::transport::ClientRef;
    use crate::request::{Level, WaitPolicy};

    fn client(connection: u64) -> Origin {
        Origin::Client(ClientRef { connection, request: 0 })
    }

    fn of(connection: u64) -> impl Fn(&Origin) -> bool {
        move |origin| matches!(origin, Origin::Client(client) if client.connection == connection)
    }

    fn read(connection: u64, from: u64, until: u64) -> PendingRead {
        PendingRead {
            from: Offset(from).into(),
            bytes_max: usize::MAX,
            until: Some(Monotonic(until)),
            ..PendingRead::new(Monotonic(0), client(connection), Level::Local, WaitPolicy::NONE)
        }
    }

    /// Regression: the read was dropped with its first reader, and the others never got an answer.
    #[test]
    fn a_merged_read_waits_as_long_as_one_of_its_readers_does() {
        let mut queue = ReadQueue::default();
        let merged = PendingRead { others: vec![client(2), client(3)], ..read(1, 5, 9) };
        queue.park(Condition::Durable, 5, merged);
        queue.forget(&of(1));
        queue.forget(&of(3));
        let (_, left) = queue.first(Condition::Durable, 5).expect("one reader is left");
        assert!(of(2)(&left.origin) && left.others.is_empty());
        assert_eq!(queue.deadline(), Some(Monotonic(9)));
        queue.forget(&of(2));
        assert_eq!((queue.parked(), queue.deadline()), (0, None));
    }

    /// Regression: each fetch of a Kafka consumer left a read at every idle partition, until its deadline.
    #[test]
    fn dropped_reads_do_not_pile_up_at_an_idle_partition() {
        let mut queue = ReadQueue::default();
        queue.park(Condition::First, 5, read(1, 5, 999));
        for now in 1..100 {
            let (responder, _answer) = tidelog_api::backend::channel();
            assert!(queue.make_room(Monotonic(now)) && queue.parked() < 2 + SWEPT_MIN);
            queue.park(
                Condition::First,
                5,
                PendingRead { origin: Origin::Local(responder), ..read(2, 5, 999) },
            );
        }
        assert!(of(1)(&queue.pop(Condition::First, 5).unwrap().origin), "the awaited read stays");
    }

    #[test]
    fn readers_of_the_same_record_are_woken_as_one_read() {
        let mut queue = ReadQueue::default();
        for (connection, from) in [(1, 5), (2, 6), (3, 5), (4, 7)] {
            queue.park(Condition::First, from, read(connection, from, 9));
        }
        assert!(queue.pop_merged(Offset(4)).is_none() && queue.pop(Condition::Token, 9).is_none());
        let woken = std::iter::from_fn(|| queue.pop_merged(Offset(6)));
        let woken: Vec<_> = woken.map(|read| (read.from, read.others.len(), read.bytes_max)).collect();
        assert_eq!(woken, [(Offset(5).into(), 1, WOKEN_BYTES_MAX), (Offset(6).into(), 0, WOKEN_BYTES_MAX)]);
        assert_eq!(queue.abandon().count(), 1);
    }

    #[test]
    fn a_read_leaves_once_by_its_round_or_by_its_deadline() {
        let mut queue = ReadQueue::default();
        let (first, second) = (queue.next_round(), queue.next_round());
        queue.await_round(first, RoundWaiter::Read(read(1, 1, 10)));
        queue.await_round(second, RoundWaiter::Read(read(2, 1, 20)));
        assert!(queue.end_round(first).is_some() && queue.pop_expired(Monotonic(19)).is_none());
        let (place, _) = queue.pop_expired(Monotonic(20)).expect("its time is up");
        assert_eq!(place, (Condition::Round, 0, second));
        assert!(queue.end_round(second).is_none() && queue.deadline().is_none());
    }

    #[test]
    fn many_unanswered_queries_are_evaluated_again_only_after_a_pause() {
        let (mut queue, now) = (ReadQueue::default(), Monotonic(1));
        queue.park(Condition::Answer, 5, read(1, 1, u64::MAX));
        queue.asked_again(now, ASKED_AT_ONCE);
        assert!(queue.may_ask_again(now, Index(5)));
        queue.asked_again(now, ASKED_AT_ONCE + 1);
        assert!(!queue.may_ask_again(now, Index(5)));
        assert_eq!(queue.deadline(), Some(now.after(REST)));
        assert!(queue.may_ask_again(now.after(REST), Index(5)));
    }
}
