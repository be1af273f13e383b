//! The reads that wait at a replica: for the proof that they may be served, for an entry, or for the state machine.
//!
//! A waiting read has a deadline, at which it is answered in any case, and the number of reads is bounded. They cost
//! nothing while they wait, because a committed entry finds the reads to wake by its index. Readers that wait for the
//! same entry are served by one read of the log and share its bytes.
//!
//! The queue only keeps reads and gives them back. A read that is ready goes on to the shard's read scheduler, which
//! divides each turn among the reads of all partitions.

use crate::mailbox::origin::Origin;
use crate::request::RequestError;
use crate::services::PendingRead;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_types::memory::{Rare, Unused};
use tidelog_types::{Index, Monotonic};

/// The maximum number of a partition's linearizable reads that wait for their round.
pub(crate) const READS_WAITING_MAX: usize = 4096;
/// The maximum number of a partition's reads that wait for an entry or for the state machine.
pub(crate) const PARKED_MAX: usize = 16 << 10;
/// The number of unanswered queries that can be re-evaluated on each change without a pause.
const ASKED_AT_ONCE: u32 = 64;
/// The pause in re-evaluation for each query beyond `ASKED_AT_ONCE`, about ten times the cost of one. Otherwise
/// thousands of queries would leave no time for changes.
const REST: Duration = Duration::from_micros(40);
/// The maximum bytes, beyond the first record, for a read that has waited for that record. Many such reads may be
/// answered at once, and none has reserved room for its answer.
const WOKEN_BYTES_MAX: usize = 64 << 10;

/// The condition that a read waits for. All but the first concern the entry at some index.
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
    /// The entry is durable here. A majority may have committed it before this disk has it.
    Durable,
}

/// The key of a waiting read: its condition, the index of the entry, and the number of its round or of its arrival.
pub(super) type Place = (Condition, Index, u64);

/// A request that waits for one of the leader's read rounds.
#[derive(Debug)]
pub(super) enum Round {
    /// A read, to be served at the round's high-water mark.
    Read(PendingRead),
    /// A refusal that is based on this replica's log. It is valid, and is sent, once that part of the log is committed
    /// under this leadership.
    Refusal(Origin, RequestError),
}

/// The waiting reads of one replica.
#[derive(Debug, Default)]
pub(super) struct ReadQueue {
    last_round: u64,
    rounds: Rare<BTreeMap<u64, Round>>,
    parked: Rare<Parked>,
}

/// The reads that wait for an entry, and the deadlines of all reads.
#[derive(Debug, Default)]
struct Parked {
    reads: BTreeMap<Place, PendingRead>,
    deadlines: BTreeSet<(Monotonic, Place)>,
    last: u64,
    /// No query is re-evaluated before this time.
    rests_until: Monotonic,
    /// Whether queries that could have an answer are delayed by `rests_until`.
    rests: bool,
    /// The time of the last turn in which the list was full and was searched for abandoned reads.
    swept: Monotonic,
}

impl Unused for Parked {
    const UNUSED: &Parked = &Parked {
        reads: BTreeMap::new(),
        deadlines: BTreeSet::new(),
        last: 0,
        rests_until: Monotonic(0),
        rests: false,
        swept: Monotonic(0),
    };
}

impl ReadQueue {
    /// The number of requests that wait for a read round.
    pub(super) fn rounds(&self) -> usize {
        self.rounds.len()
    }

    /// The number of reads that wait for an entry or for the state machine.
    pub(super) fn parked(&self) -> usize {
        self.parked.reads.len()
    }

    /// The time at which a read expires, or at which delayed queries are evaluated again.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        let parked = &*self.parked;
        let asks_again = (parked.rests && !parked.reads.is_empty()).then_some(parked.rests_until);
        parked.deadlines.first().map(|(at, _)| *at).into_iter().chain(asks_again).min()
    }

    /// Returns the number for a new read round.
    pub(super) fn next_round(&mut self) -> u64 {
        self.last_round += 1;
        self.last_round
    }

    /// Keeps a request until its round ends.
    pub(super) fn await_round(&mut self, round: u64, request: Round) {
        if let Round::Read(PendingRead { until: Some(until), .. }) = &request {
            self.parked.deadlines.insert((*until, (Condition::Round, Index::ZERO, round)));
        }
        self.rounds.insert(round, request);
    }

    /// Returns the request that waits for a round, unless it has expired.
    pub(super) fn end_round(&mut self, round: u64) -> Option<Round> {
        let request = self.rounds.remove(&round)?;
        if let Round::Read(PendingRead { until: Some(until), .. }) = &request {
            self.parked.deadlines.remove(&(*until, (Condition::Round, Index::ZERO, round)));
        }
        Some(request)
    }

    /// Returns whether another read may be parked. If the queue is full, first removes the reads that the program has
    /// dropped.
    pub(super) fn make_room(&mut self, now: Monotonic) -> bool {
        if self.parked() >= PARKED_MAX && std::mem::replace(&mut self.parked.swept, now) != now {
            self.forget(&|origin| !origin.is_awaited());
        }
        self.parked() < PARKED_MAX
    }

    /// Keeps a read that has a deadline until the entry at `index` meets the condition.
    pub(super) fn park(&mut self, condition: Condition, index: Index, read: PendingRead) {
        let parked = &mut *self.parked;
        parked.last += 1;
        let place = (condition, index, parked.last);
        parked.deadlines.insert((read.until.expect("only a read with a deadline waits"), place));
        parked.reads.insert(place, read);
    }

    /// Removes the first read that waits for the condition at an entry up to `reached`.
    pub(super) fn pop(&mut self, condition: Condition, reached: Index) -> Option<PendingRead> {
        let place = *self.first(condition, reached)?.0;
        let read = self.parked.reads.remove(&place)?;
        read.until.into_iter().for_each(|until| _ = self.parked.deadlines.remove(&(until, place)));
        Some(read)
    }

    fn first(&self, condition: Condition, reached: Index) -> Option<(&Place, &PendingRead)> {
        self.parked.reads.range((condition, Index::ZERO, 0)..=(condition, reached, u64::MAX)).next()
    }

    /// Removes the first read whose first record is committed, merged with the next reads of the same range.
    pub(super) fn pop_merged(&mut self, high_water: Index) -> Option<PendingRead> {
        let mut merged = self.pop(Condition::First, high_water)?;
        merged.bytes_max = merged.bytes_max.min(WOKEN_BYTES_MAX);
        let range = (merged.from, merged.to);
        while self.first(Condition::First, high_water).is_some_and(|(_, next)| (next.from, next.to) == range)
            && let Some(mut next) = self.pop(Condition::First, high_water)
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
        self.parked.rests = now < self.parked.rests_until && self.first(Condition::Answer, applied).is_some();
        !self.parked.rests
    }

    /// Records that `queries` unanswered queries were evaluated again.
    pub(super) fn asked_again(&mut self, now: Monotonic, queries: u32) {
        if queries > ASKED_AT_ONCE {
            self.parked.rests_until = now.after(REST * (queries - ASKED_AT_ONCE));
        }
    }

    /// Removes the next read whose time is up.
    pub(super) fn pop_expired(&mut self, now: Monotonic) -> Option<(Place, PendingRead)> {
        while let Some((at, place)) = self.parked.deadlines.first().copied().filter(|(at, _)| *at <= now) {
            self.parked.deadlines.remove(&(at, place));
            let request = match place {
                (Condition::Round, _, round) => self.rounds.remove(&round),
                _ => self.parked.reads.remove(&place).map(Round::Read),
            };
            if let Some(Round::Read(read)) = request {
                return Some((place, read));
            }
        }
        None
    }

    /// Forgets the readers of parked reads that are gone. A read stays as long as one of its readers does.
    pub(super) fn forget(&mut self, gone: &impl Fn(&Origin) -> bool) {
        let Some(Parked { reads, deadlines, .. }) = self.parked.used() else { return };
        reads.retain(|place, read| {
            let stays = read.forget(gone);
            if let Some(until) = read.until.filter(|_| !stays) {
                deadlines.remove(&(until, *place));
            }
            stays
        });
    }

    /// Empties the queue, and returns the senders of all requests.
    pub(super) fn abandon(&mut self) -> impl Iterator<Item = Origin> + use<> {
        self.parked.deadlines.clear();
        let rounds = std::mem::take(&mut *self.rounds).into_values();
        let reads = std::mem::take(&mut self.parked.reads).into_values();
        rounds
            .map(|(Round::Read(PendingRead { origin, .. }) | Round::Refusal(origin, _))| origin)
            .chain(reads.flat_map(|read| read.others.into_iter().chain([read.origin])))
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
    use crate::request::{Level, Until};

    fn client(connection: u64) -> Origin {
        Origin::Client(ClientRef { connection, request: 0 })
    }

    fn of(connection: u64) -> impl Fn(&Origin) -> bool {
        move |origin| matches!(origin, Origin::Client(client) if client.connection == connection)
    }

    fn read(connection: u64, from: u64, until: u64) -> PendingRead {
        PendingRead {
            origin: client(connection),
            others: Vec::new(),
            from: Index(from),
            to: None,
            bytes_max: usize::MAX,
            level: Level::Local,
            awaits: Until::FirstRecord,
            query: None,
            until: Some(Monotonic(until)),
            came: Monotonic(0),
            fresh: None,
        }
    }

    /// Regression: the read was dropped with its first reader, and the others never got an answer.
    #[test]
    fn a_merged_read_waits_as_long_as_one_of_its_readers_does() {
        let mut queue = ReadQueue::default();
        let merged = PendingRead { others: vec![client(2), client(3)], ..read(1, 5, 9) };
        queue.park(Condition::Durable, Index(5), merged);
        queue.forget(&of(1));
        queue.forget(&of(3));
        let (_, left) = queue.first(Condition::Durable, Index(5)).expect("one reader is left");
        assert!(of(2)(&left.origin) && left.others.is_empty());
        assert_eq!(queue.deadline(), Some(Monotonic(9)));
        queue.forget(&of(2));
        assert_eq!((queue.parked(), queue.deadline()), (0, None));
    }

    #[test]
    fn readers_of_the_same_record_are_woken_as_one_read() {
        let mut queue = ReadQueue::default();
        for (connection, from) in [(1, 5), (2, 6), (3, 5), (4, 7)] {
            queue.park(Condition::First, Index(from), read(connection, from, 9));
        }
        assert!(queue.pop_merged(Index(4)).is_none() && queue.pop(Condition::Token, Index(9)).is_none());
        let woken = std::iter::from_fn(|| queue.pop_merged(Index(6)));
        let woken: Vec<_> = woken.map(|read| (read.from.0, read.others.len(), read.bytes_max)).collect();
        assert_eq!(woken, [(5, 1, WOKEN_BYTES_MAX), (6, 0, WOKEN_BYTES_MAX)]);
        assert_eq!(queue.abandon().count(), 1);
    }

    #[test]
    fn a_read_leaves_once_by_its_round_or_by_its_deadline() {
        let mut queue = ReadQueue::default();
        let (first, second) = (queue.next_round(), queue.next_round());
        queue.await_round(first, Round::Read(read(1, 1, 10)));
        queue.await_round(second, Round::Read(read(2, 1, 20)));
        assert!(queue.end_round(first).is_some() && queue.pop_expired(Monotonic(19)).is_none());
        let (place, _) = queue.pop_expired(Monotonic(20)).expect("its time is up");
        assert_eq!(place, (Condition::Round, Index::ZERO, second));
        assert!(queue.end_round(second).is_none() && queue.deadline().is_none());
    }

    #[test]
    fn many_unanswered_queries_are_evaluated_again_only_after_a_pause() {
        let (mut queue, now) = (ReadQueue::default(), Monotonic(1));
        queue.park(Condition::Answer, Index(5), read(1, 1, u64::MAX));
        queue.asked_again(now, ASKED_AT_ONCE);
        assert!(queue.may_ask_again(now, Index(5)));
        queue.asked_again(now, ASKED_AT_ONCE + 1);
        assert!(!queue.may_ask_again(now, Index(5)));
        assert_eq!(queue.deadline(), Some(now.after(REST)));
        assert!(queue.may_ask_again(now.after(REST), Index(5)));
    }
}
