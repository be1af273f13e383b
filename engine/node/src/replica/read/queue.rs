//! The reads that wait at a replica: for a read round, for an entry, or for the state machine. A *query* is a read that
//! the state machine answers instead of the log. A *watch* is a query to the consistent core that waits until its
//! *subject*, such as a metadata key, changes.
//!
//! A waiting read has a deadline, at which it gets a response in any case, and the number of reads is bounded. Reads
//! cost nothing while they wait, because a committed entry finds the reads to wake by index or offset, and a change in
//! the consistent core finds its watches by their subject. Readers that wait for the same record are served by one read
//! of the log and share its bytes.
//!
//! The queue only stores reads and returns them. A read that is ready moves on to the shard's read scheduler, which
//! divides each event-loop iteration among the reads of all partitions.

use super::round_waiter::RoundWaiter;
use crate::mailbox::reply_to::ReplyTo;
use crate::replica::apply::CoreMachine;
use crate::request::QueryBody;
use crate::services::PendingRead;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_metadata::{WatchIndex, WatchProgress};
use tidelog_types::memory::{ConstDefault, LazyBox};
use tidelog_types::{Index, Monotonic, Offset};

/// The maximum number of a partition's linearizable reads that wait for their round.
pub(crate) const READS_WAITING_MAX: usize = 4096;
/// The maximum number of a partition's reads that wait for an entry or for the state machine.
pub(crate) const PARKED_MAX: usize = 16 << 10;
/// Below this number of parked reads, the queue is not *swept*, that is, scanned for reads whose readers have stopped
/// waiting.
const SWEEP_THRESHOLD: usize = 8;
/// The maximum number of queries that an apply thread executes between two batches.
const QUERIES_MAX: usize = 256;
/// The number of waiting queries that can be re-evaluated on each change without a delay.
const REEVALUATE_BURST: u32 = 64;
/// The delay in re-evaluation for each query beyond `REEVALUATE_BURST`, about ten times the cost of one query.
/// Otherwise thousands of queries would leave no time for changes.
const REEVALUATE_DELAY: Duration = Duration::from_micros(40);
/// The maximum bytes, beyond the first record, for a read that has waited for that record. Many such reads may complete
/// at once, and none has reserved memory for its response.
const WOKEN_BYTES_MAX: usize = 64 << 10;

/// The condition that a read waits for. In a [`WaitKey`], `FirstRecord` comes with a record offset, and the conditions
/// on an entry come with its index. `Round`, `WatchFired` and `QueryExecuted` need neither, so they come with 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Condition {
    /// A read round completes.
    Round,
    /// The entry named by the read's session token is committed here.
    TokenCommitted,
    /// The first requested record is committed here.
    FirstRecord,
    /// The entry is applied here.
    Applied,
    /// The entry is applied here, so that a query whose result was empty before that entry can be evaluated again.
    Reevaluate,
    /// The consistent core has changed the subject of the query.
    WatchFired,
    /// An apply thread has executed the query.
    QueryExecuted,
    /// The WAL can read the entry. A quorum may have committed it before this node has submitted it to its disk.
    Readable,
}

impl Condition {
    /// The conditions that only a state machine can meet.
    pub(super) const NEEDS_STATE_MACHINE: [Condition; 4] =
        [Condition::Applied, Condition::Reevaluate, Condition::WatchFired, Condition::QueryExecuted];
}

/// The key of a waiting read: its condition, the index or offset that the condition refers to, and its round number or
/// arrival number.
pub(super) type WaitKey = (Condition, u64, u64);

/// The waiting reads of one replica.
#[derive(Debug, Default)]
pub(crate) struct ReadQueue {
    last_round: u64,
    rounds: LazyBox<BTreeMap<u64, RoundWaiter>>,
    parked: LazyBox<ParkedReads>,
}

/// The reads that wait for an entry, and the deadlines of all reads.
#[derive(Debug, Default)]
struct ParkedReads {
    reads: BTreeMap<WaitKey, PendingRead>,
    deadlines: BTreeSet<(Monotonic, WaitKey)>,
    /// The reads that wait for [`Condition::WatchFired`].
    watches: WatchIndex,
    /// The arrival number of the last parked read.
    last_arrival_number: u64,
    /// No query is re-evaluated before this time.
    reevaluate_at: Monotonic,
    /// Whether queries that could now have a result are delayed until `reevaluate_at`.
    is_throttled: bool,
    /// The time of the last event-loop iteration in which the queue was swept for abandoned reads.
    last_sweep_at: Monotonic,
    /// The lowest number of parked reads since that sweep.
    min_count_since_sweep: usize,
}

impl ConstDefault for ParkedReads {
    const DEFAULT: &ParkedReads = &ParkedReads {
        reads: BTreeMap::new(),
        deadlines: BTreeSet::new(),
        watches: WatchIndex::EMPTY,
        last_arrival_number: 0,
        reevaluate_at: Monotonic(0),
        is_throttled: false,
        last_sweep_at: Monotonic(0),
        min_count_since_sweep: 0,
    };
}

impl ReadQueue {
    /// The number of requests that wait for a read round.
    pub(crate) fn round_count(&self) -> usize {
        self.rounds.len()
    }

    /// The number of reads that wait for an entry or for the state machine.
    pub(crate) fn parked_count(&self) -> usize {
        self.parked.allocated().map_or(0, |parked| parked.reads.len())
    }

    /// The time at which the next read expires, or at which throttled queries are re-evaluated.
    #[inline]
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        let parked = self.parked.allocated()?;
        let reevaluate_at = (parked.is_throttled && !parked.reads.is_empty()).then_some(parked.reevaluate_at);
        Monotonic::earliest([parked.deadlines.first().map(|(at, _)| *at), reevaluate_at])
    }

    /// Returns the number for a new read round.
    pub(super) fn next_round(&mut self) -> u64 {
        self.last_round += 1;
        self.last_round
    }

    /// Queues a request until its round ends.
    pub(super) fn await_round(&mut self, round: u64, request: RoundWaiter) {
        if let RoundWaiter::Read(PendingRead { deadline: Some(deadline), .. }) = &request {
            self.parked.deadlines.insert((*deadline, (Condition::Round, 0, round)));
        }
        self.rounds.insert(round, request);
    }

    /// Returns the request that waits for a round, unless it has expired.
    pub(super) fn end_round(&mut self, round: u64) -> Option<RoundWaiter> {
        let request = self.rounds.remove(&round)?;
        if let RoundWaiter::Read(PendingRead { deadline: Some(deadline), .. }) = &request {
            self.parked.deadlines.remove(&(*deadline, (Condition::Round, 0, round)));
        }
        Some(request)
    }

    /// Returns whether another read may be parked. If the queue has doubled or is full, this first removes the reads
    /// that the application has dropped, at most once per event-loop iteration. Such reads accumulate because an
    /// application that waits for the first of many partitions drops a read at each of the others.
    pub(super) fn make_room(&mut self, now: Monotonic) -> bool {
        self.parked.min_count_since_sweep = self.parked.min_count_since_sweep.min(self.parked_count());
        let sweep_at_count = PARKED_MAX.min(2 * self.parked.min_count_since_sweep + SWEEP_THRESHOLD);
        if self.parked_count() >= sweep_at_count
            && std::mem::replace(&mut self.parked.last_sweep_at, now) != now
        {
            self.drop_readers(&|reply_to| !reply_to.is_awaited());
            self.parked.min_count_since_sweep = self.parked_count();
        }
        self.parked_count() < PARKED_MAX
    }

    /// Parks a read, which must have a deadline, until the entry or record at `index_or_offset` meets the condition.
    pub(super) fn park(&mut self, condition: Condition, index_or_offset: u64, read: PendingRead) {
        let parked = &mut *self.parked;
        parked.last_arrival_number += 1;
        let key = (condition, index_or_offset, parked.last_arrival_number);
        parked.deadlines.insert((read.deadline.expect("a parked read must have a deadline"), key));
        parked.reads.insert(key, read);
    }

    /// Parks a query for which the consistent core has just returned an empty result, until its subject changes. A
    /// query without a subject waits for the entry at `next_index`.
    pub(super) fn park_watch(&mut self, core: &CoreMachine, next_index: u64, read: PendingRead) {
        let arrival_number = self.parked.last_arrival_number + 1;
        let query = read.query.as_deref().unwrap_or_default();
        if self.parked.watches.insert(core.core(), core.claims(), arrival_number, query) {
            self.park(Condition::WatchFired, 0, read);
        } else {
            self.park(Condition::Reevaluate, next_index, read);
        }
    }

    /// Removes the watches that match the latest changes in the consistent core. Each query is advanced past the
    /// changes that occurred while it was parked and did not match it.
    pub(super) fn take_matching(&mut self, core: &CoreMachine) -> Vec<PendingRead> {
        let (arrival_numbers, progress) = self.parked.watches.matches(core.core(), core.claims());
        let mut reads = Vec::from_iter(
            arrival_numbers
                .into_iter()
                .filter_map(|arrival_number| self.remove((Condition::WatchFired, 0, arrival_number))),
        );
        for query in reads.iter_mut().filter_map(|read| read.query.as_mut()) {
            if let Some((advanced_query, _)) = progress.advance(query) {
                *query = advanced_query.encode().into();
            }
        }
        reads
    }

    /// The progress of the watches that still wait, or have just expired.
    pub(super) fn watch_progress(&self) -> WatchProgress {
        self.parked.watches.progress()
    }

    /// Removes the first read that waits for the condition at an index or offset up to `up_to`.
    pub(super) fn pop(&mut self, condition: Condition, up_to: u64) -> Option<PendingRead> {
        self.remove(*self.first(condition, up_to)?.0)
    }

    /// Returns the first queries that wait for an apply thread, each with its arrival number. Abandoned queries at the
    /// front are dropped.
    pub(super) fn next_queries(&mut self) -> Vec<(u64, QueryBody)> {
        while let Some((&key, _)) =
            self.first(Condition::QueryExecuted, 0).filter(|(_, read)| !read.is_awaited())
        {
            self.remove(key);
        }
        let waiting_queries =
            self.parked.reads.range((Condition::QueryExecuted, 0, 0)..(Condition::QueryExecuted, 1, 0));
        waiting_queries
            .take(QUERIES_MAX)
            .filter_map(|(key, read)| Some((key.2, read.query.clone()?)))
            .collect()
    }

    /// Removes a read, if it still waits.
    pub(super) fn remove(&mut self, key: WaitKey) -> Option<PendingRead> {
        let read = self.parked.reads.remove(&key)?;
        read.deadline.into_iter().for_each(|deadline| _ = self.parked.deadlines.remove(&(deadline, key)));
        if let ((Condition::WatchFired, _, arrival_number), Some(query)) = (key, &read.query) {
            self.parked.watches.remove(arrival_number, query);
        }
        Some(read)
    }

    /// Returns the first read that waits for the condition at an index or offset up to `up_to`.
    fn first(&self, condition: Condition, up_to: u64) -> Option<(&WaitKey, &PendingRead)> {
        self.parked.reads.range((condition, 0, 0)..=(condition, up_to, u64::MAX)).next()
    }

    /// Removes the first read whose first record is at most `last`, merged with the next reads of the same range.
    pub(super) fn pop_merged(&mut self, last: Offset) -> Option<PendingRead> {
        let mut merged = self.pop(Condition::FirstRecord, last.0)?;
        merged.bytes_max = merged.bytes_max.min(WOKEN_BYTES_MAX);
        let range = (merged.from, merged.min_offset, merged.to);
        while self
            .first(Condition::FirstRecord, last.0)
            .is_some_and(|(_, next)| (next.from, next.min_offset, next.to) == range)
            && let Some(mut next) = self.pop(Condition::FirstRecord, last.0)
        {
            merged.merged_readers.push(next.reply_to);
            merged.merged_readers.append(&mut next.merged_readers);
            merged.bytes_max = merged.bytes_max.min(next.bytes_max);
            merged.fresh_as_of = merged.fresh_as_of.min(next.fresh_as_of);
        }
        Some(merged)
    }

    /// Returns whether waiting queries may be re-evaluated now. If not, [`Self::deadline`] returns when.
    pub(super) fn may_reevaluate(&mut self, now: Monotonic, applied_index: Index) -> bool {
        self.parked.is_throttled =
            now < self.parked.reevaluate_at && self.first(Condition::Reevaluate, applied_index.0).is_some();
        !self.parked.is_throttled
    }

    /// Records that `queries` waiting queries were re-evaluated.
    pub(super) fn record_reevaluated(&mut self, now: Monotonic, queries: u32) {
        if queries > REEVALUATE_BURST {
            self.parked.reevaluate_at = now.after(REEVALUATE_DELAY * (queries - REEVALUATE_BURST));
        }
    }

    /// Removes the next read whose deadline has passed.
    pub(super) fn pop_expired(&mut self, now: Monotonic) -> Option<(WaitKey, PendingRead)> {
        while let Some((at, key)) = self.parked.deadlines.first().copied().filter(|(at, _)| *at <= now) {
            self.parked.deadlines.remove(&(at, key));
            let request = match key {
                (Condition::Round, _, round) => self.rounds.remove(&round),
                _ => self.remove(key).map(RoundWaiter::Read),
            };
            if let Some(RoundWaiter::Read(read)) = request {
                return Some((key, read));
            }
        }
        None
    }

    /// Drops the readers for which `is_gone` returns `true`. A parked read stays as long as one of its readers does.
    pub(crate) fn drop_readers(&mut self, is_gone: &impl Fn(&ReplyTo) -> bool) {
        let Some(parked) = self.parked.allocated_mut() else { return };
        let abandoned_keys =
            parked.reads.iter_mut().filter_map(|(key, read)| (!read.remove_readers(is_gone)).then_some(*key));
        for key in Vec::from_iter(abandoned_keys) {
            self.remove(key);
        }
    }

    /// Removes all reads that wait for an entry or for the state machine.
    pub(super) fn take_parked(&mut self) -> impl Iterator<Item = PendingRead> + use<> {
        self.parked.deadlines.retain(|(_, (condition, ..))| *condition == Condition::Round);
        self.parked.watches = WatchIndex::EMPTY;
        std::mem::take(&mut self.parked.reads).into_values()
    }

    /// Expires the reads that `should_expire` selects, so that [`Self::pop_expired`] returns them next.
    pub(super) fn expire_early(&mut self, should_expire: impl Fn(Condition, &PendingRead) -> bool) {
        let Some(parked) = self.parked.allocated_mut() else { return };
        for (mut deadline, key @ (condition, _, round)) in std::mem::take(&mut parked.deadlines) {
            let read = match self.rounds.allocated_mut().and_then(|rounds| rounds.get_mut(&round)) {
                Some(RoundWaiter::Read(read)) if condition == Condition::Round => Some(read),
                _ => parked.reads.get_mut(&key),
            };
            if let Some(read) = read.filter(|read| should_expire(condition, read)) {
                (deadline, read.deadline) = (read.arrived_at, Some(read.arrived_at));
            }
            parked.deadlines.insert((deadline, key));
        }
    }

    /// Empties the queue.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = RoundWaiter> + use<> {
        self.parked.deadlines.clear();
        std::mem::take(&mut *self.rounds).into_values().chain(self.take_parked().map(RoundWaiter::Read))
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.rounds.shrink_if(BTreeMap::is_empty);
        self.parked.shrink_if(|parked| parked.reads.is_empty() && parked.deadlines.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::transport::ClientRef;
    use crate::request::{ConsistencyLevel, WaitPolicy};

    fn client(connection: u64) -> ReplyTo {
        ReplyTo::Client(ClientRef { connection, request: 0 })
    }

    fn is_from(connection: u64) -> impl Fn(&ReplyTo) -> bool {
        move |reply_to| matches!(reply_to, ReplyTo::Client(client) if client.connection == connection)
    }

    /// A read by the client on `connection`, which begins at the offset `from` and expires at the time `deadline`.
    fn read(connection: u64, from: u64, deadline: u64) -> PendingRead {
        PendingRead {
            from: Offset(from).into(),
            bytes_max: usize::MAX,
            deadline: Some(Monotonic(deadline)),
            ..PendingRead::new(Monotonic(0), client(connection), ConsistencyLevel::Local, WaitPolicy::NONE)
        }
    }

    /// Regression: the read was dropped with its first reader, and the others never got a response.
    #[test]
    fn merged_read_waits_while_any_reader_remains() {
        let mut queue = ReadQueue::default();
        let merged = PendingRead { merged_readers: vec![client(2), client(3)], ..read(1, 5, 9) };
        queue.park(Condition::Readable, 5, merged);
        queue.drop_readers(&is_from(1));
        queue.drop_readers(&is_from(3));
        let (_, remaining) = queue.first(Condition::Readable, 5).expect("one reader is left");
        assert!(is_from(2)(&remaining.reply_to) && remaining.merged_readers.is_empty());
        assert_eq!(queue.deadline(), Some(Monotonic(9)));
        queue.drop_readers(&is_from(2));
        assert_eq!((queue.parked_count(), queue.deadline()), (0, None));
    }

    /// Regression: each fetch of a Kafka consumer left a read at every idle partition, until its deadline.
    #[test]
    fn dropped_reads_do_not_accumulate_at_idle_partition() {
        let mut queue = ReadQueue::default();
        queue.park(Condition::FirstRecord, 5, read(1, 5, 999));
        for now in 1..100 {
            let (responder, _receiver) = tidelog_api::backend::channel();
            assert!(queue.make_room(Monotonic(now)) && queue.parked_count() < 2 + SWEEP_THRESHOLD);
            queue.park(
                Condition::FirstRecord,
                5,
                PendingRead { reply_to: ReplyTo::Local(responder, Default::default()), ..read(2, 5, 999) },
            );
        }
        assert!(
            is_from(1)(&queue.pop(Condition::FirstRecord, 5).unwrap().reply_to),
            "the awaited read stays"
        );
    }

    /// Two reads wait for offset 5, one for offset 6 and one for offset 7. When offset 6 is committed, the first two
    /// are merged, and only the read of offset 7 keeps waiting.
    #[test]
    fn readers_of_the_same_record_are_woken_as_one_read() {
        let mut queue = ReadQueue::default();
        for (connection, from) in [(1, 5), (2, 6), (3, 5), (4, 7)] {
            queue.park(Condition::FirstRecord, from, read(connection, from, 9));
        }
        assert!(queue.pop_merged(Offset(4)).is_none() && queue.pop(Condition::TokenCommitted, 9).is_none());
        let woken = std::iter::from_fn(|| queue.pop_merged(Offset(6)));
        let woken: Vec<_> =
            woken.map(|read| (read.from, read.merged_readers.len(), read.bytes_max)).collect();
        assert_eq!(woken, [(Offset(5).into(), 1, WOKEN_BYTES_MAX), (Offset(6).into(), 0, WOKEN_BYTES_MAX)]);
        assert_eq!(queue.take_all().count(), 1);
    }

    #[test]
    fn read_is_removed_once_by_round_or_deadline() {
        let mut queue = ReadQueue::default();
        let first_round = queue.next_round();
        let second_round = queue.next_round();
        queue.await_round(first_round, RoundWaiter::Read(read(1, 1, 10)));
        queue.await_round(second_round, RoundWaiter::Read(read(2, 1, 20)));
        assert!(queue.end_round(first_round).is_some() && queue.pop_expired(Monotonic(19)).is_none());
        let (key, _) = queue.pop_expired(Monotonic(20)).expect("its deadline has passed");
        assert_eq!(key, (Condition::Round, 0, second_round));
        assert!(queue.end_round(second_round).is_none() && queue.deadline().is_none());
    }

    #[test]
    fn reevaluation_of_many_queries_is_throttled() {
        let mut queue = ReadQueue::default();
        let now = Monotonic(1);
        queue.park(Condition::Reevaluate, 5, read(1, 1, u64::MAX));
        queue.record_reevaluated(now, REEVALUATE_BURST);
        assert!(queue.may_reevaluate(now, Index(5)));
        queue.record_reevaluated(now, REEVALUATE_BURST + 1);
        assert!(!queue.may_reevaluate(now, Index(5)));
        assert_eq!(queue.deadline(), Some(now.after(REEVALUATE_DELAY)));
        assert!(queue.may_reevaluate(now.after(REEVALUATE_DELAY), Index(5)));
    }
}
