//! The program that embeds a node. It appends and reads through the engine's own handles, without a connection.
//!
//! It runs after the shard's turn, on the same thread, so nothing here waits: futures are polled, and many of them are
//! dropped. Its answers are checked like those of clients. It also checks that pinned entries are kept (invariant 10),
//! and that a result is missing only for a valid reason (invariant 27).

mod machines;
mod permits;
mod tails;

use crate::checkers::{Appending, Checkers, Reading, Verdict, broken, ensure};
use crate::cluster::Replicas;
use crate::machine::Journal;
use crate::payload::Ident;
use machines::Machines;
use permits::Permits;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::pin::Pin as Pinned;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tails::Tails;
use tidelog::internal::engine::Handles;
use tidelog::{Appended, Completed, Level, Partition, Pending, Pin, PinFor, RequestError, RequestQueue};
use tidelog_sim::Random;
use tidelog_types::{Generation, Index, Monotonic, PartitionId, Position};

/// An embedder's client id in payloads is this factor times the node id, plus the process number.
const EMBEDDERS_FROM: u64 = 1_000;
/// The maximum number of pending futures of one kind.
const PENDING_MAX: usize = 16;
/// The capacity of the request queue.
const QUEUED_MAX: usize = 32;
const PINS_MAX: usize = 3;
/// The mean time between two operations.
const INTERVAL_NS: u64 = 20_000_000;
const PAYLOAD_MAX: u64 = 4096;
/// The longest staleness that a read allows.
const STALENESS_MAX_NS: u64 = 3_000_000_000;

/// Counters of embedder operations.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Embedded {
    pub(crate) answers: u64,
    pub(crate) queued: u64,
    pub(crate) dropped: u64,
    pub(crate) reads: u64,
    pub(crate) barriers: u64,
    /// The number of records received from tails.
    pub(crate) tailed: u64,
    pub(crate) pins: u64,
    pub(crate) permits: u64,
    /// State machines that were detached and attached again.
    pub(crate) machines: u64,
}

/// The embedder of one process of a node.
pub(crate) struct Embedder {
    id: u64,
    handles: Handles,
    partitions: u64,
    random: Random,
    next_at: Monotonic,
    number: u64,
    pending: VecDeque<(Appending, Pending<Appended>)>,
    reads: VecDeque<(Reading, Pending<tidelog::Read>)>,
    /// Pending read barriers. Each waits until the state machine shows what a read must reflect.
    barriers: VecDeque<(Reading, Pending<Index>)>,
    queue: RequestQueue,
    queued: BTreeMap<u64, Appending>,
    answers: Vec<Completed>,
    pins: Vec<(u64, Pin)>,
    /// Partitions whose replica was damaged at the end of the last turn.
    damaged: BTreeSet<u64>,
    permits: Permits,
    tails: Tails,
    machines: Machines,
    done: Embedded,
}

impl std::ops::AddAssign for Embedded {
    fn add_assign(&mut self, more: Embedded) {
        let Embedded { answers, queued, dropped, reads, barriers, tailed, pins, permits, machines } = more;
        self.answers += answers;
        self.queued += queued;
        self.dropped += dropped;
        self.reads += reads;
        self.barriers += barriers;
        self.tailed += tailed;
        self.pins += pins;
        self.permits += permits;
        self.machines += machines;
    }
}

impl Embedder {
    /// `machines`: the journal of the partitions' state machines, if they have any.
    pub(crate) fn new(
        node: u64,
        boot: u64,
        partitions: u64,
        machines: Option<Journal>,
        handles: Handles,
        random: Random,
    ) -> Embedder {
        Embedder {
            id: EMBEDDERS_FROM * node + boot,
            queue: handles.request_queue(QUEUED_MAX),
            handles,
            partitions,
            next_at: Monotonic(0),
            number: 0,
            pending: VecDeque::new(),
            reads: VecDeque::new(),
            barriers: VecDeque::new(),
            queued: BTreeMap::new(),
            answers: Vec::new(),
            pins: Vec::new(),
            damaged: BTreeSet::new(),
            permits: Permits::default(),
            tails: Tails::default(),
            machines: Machines::new(machines, random.clone()),
            done: Embedded::default(),
            random,
        }
    }

    /// The handles of its node, for requests of a script.
    #[cfg(test)]
    pub(crate) fn handles(&self) -> &Handles {
        &self.handles
    }

    /// Returns the counters so far.
    pub(crate) fn done(&self) -> Embedded {
        Embedded { tailed: self.tails.records, ..self.done }
    }

    /// The handle of a partition, for a script that acts in the program's place.
    #[cfg(test)]
    pub(crate) fn partition(&self, id: PartitionId) -> Partition {
        self.handles.partition_by_id(id).expect("the cluster has this partition")
    }

    /// Detaches a partition's state machine now. The embedder also does this at random.
    #[cfg(test)]
    pub(crate) fn detach(&mut self, id: PartitionId) {
        self.machines.detach(&self.handles, id);
    }

    /// Whether nothing is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty()
            && self.reads.is_empty()
            && self.barriers.is_empty()
            && self.queued.is_empty()
            && self.machines.are_idle()
    }

    /// Runs after a turn of `shard`. `asks` allows new requests, and `pins` allows pins on logs.
    pub(crate) fn turn(
        &mut self,
        now: Monotonic,
        asks: bool,
        pins: bool,
        shard: &Replicas<'_>,
        checkers: &mut Checkers,
    ) -> Verdict {
        self.take_answers(shard, checkers)?;
        let is_damaged =
            |id: &u64| shard.replica(PartitionId(*id)).is_some_and(|r| r.log().damaged_entries() > 0);
        self.damaged = (0..self.partitions).filter(is_damaged).collect();
        self.judge_pins(shard)?;
        self.machines.turn(now, asks && pins, self.partitions, &self.handles, &mut self.done.machines)?;
        if !pins {
            self.pins.clear();
        }
        match asks {
            true => self.done.permits += self.permits.take(),
            false => {
                self.permits = Permits::default();
                self.tails.end();
            }
        }
        self.tails.turn(checkers)?;
        while asks && now >= self.next_at {
            let interval = Duration::from_nanos(self.random.between((0, 2 * INTERVAL_NS)));
            self.next_at = self.next_at.max(now).after(interval);
            let partition = self.random.below(self.partitions);
            if let Some(handle) = self.handles.partition_by_id(PartitionId(partition)) {
                self.act(partition, &handle, pins, checkers)?;
            }
        }
        self.queue.flush();
        Ok(())
    }

    fn act(&mut self, partition: u64, handle: &Partition, pins: bool, checkers: &mut Checkers) -> Verdict {
        match self.random.below(100) {
            0..=29 if self.pending.len() < PENDING_MAX => {
                let (append, payload) = self.append(partition, checkers);
                self.pending.push_back((append, handle.append(payload)));
            }
            30..=34 => self.permits.reserve(partition, handle, PAYLOAD_MAX as usize),
            35..=37 if self.pending.len() < PENDING_MAX => {
                if let Some((partition, permit)) = self.permits.one() {
                    let (append, payload) = self.append(partition, checkers);
                    self.pending.push_back((append, permit.append(payload)));
                }
            }
            38 => self.permits.forget_one(),
            39 => self.tails.begin(partition, handle, &mut self.random, checkers),
            40..=49 => {
                // The future is dropped, so the outcome stays unknown.
                let (_, payload) = self.append(partition, checkers);
                drop(handle.append(payload));
                self.done.dropped += 1;
            }
            50..=74 => {
                for _ in 0..self.random.between((1, 8)) {
                    let (append, payload) = self.append(partition, checkers);
                    match self.queue.append(handle, append.ident.number, payload) {
                        Ok(()) => _ = self.queued.insert(append.ident.number, append),
                        Err(error) => checkers.denied(&append, &error.to_string())?,
                    }
                }
            }
            75..=76 => {
                let left = std::mem::replace(&mut self.queue, self.handles.request_queue(QUEUED_MAX));
                self.done.dropped += left.in_flight() as u64;
                self.queued.clear();
            }
            77..=79 => self.done.dropped += u64::from(self.pending.pop_front().is_some()),
            80..=89 if self.reads.len() < PENDING_MAX => {
                let marks = handle.marks();
                let from = self.random.between((marks.first_readable.0, marks.high_water.0 + 1));
                let (level, floor) = self.level(partition, handle, checkers);
                let (asked_ns, linearizable) = (checkers.history.now, level.is_linearizable());
                let reading = Reading { partition, from, floor, asked_ns, linearizable };
                if self.random.below(3) == 0 {
                    self.barriers.push_back((reading, handle.read_barrier(level)));
                    return Ok(());
                }
                let read = handle.read(Index(from).., level);
                // Some reads are abandoned.
                if self.random.below(4) == 0 { drop(read) } else { self.reads.push_back((reading, read)) }
            }
            90..=92 if pins && self.pins.len() < PINS_MAX => {
                let marks = handle.marks();
                let first = self.random.between((marks.low_water.0, marks.high_water.0 + 1));
                let purpose = if self.random.coin() { PinFor::Reader } else { PinFor::Backup };
                if let Ok(pin) = handle.pin(Index(first), purpose) {
                    self.pins.push((partition, pin));
                    self.done.pins += 1;
                }
            }
            93..=96 => {
                if let Some((partition, pin)) = self.random.pick(&self.pins)
                    && let Some(handle) = self.handles.partition_by_id(PartitionId(*partition))
                {
                    pin.advance(handle.marks().applied);
                }
            }
            97..=99 if !self.pins.is_empty() => drop(self.pins.remove(0)),
            _ => {}
        }
        Ok(())
    }

    /// Draws a consistency level, and returns it with the index that a read at this level must reflect.
    fn level(&mut self, partition: u64, handle: &Partition, checkers: &Checkers) -> (Level, u64) {
        let history = &checkers.history;
        match self.random.below(4) {
            0 => (Level::Linearizable, history.floor(partition)),
            1 => {
                let most = self.random.between((0, STALENESS_MAX_NS));
                (Level::Stale(Duration::from_nanos(most)), history.floor_before(partition, most))
            }
            2 if let Some((index, generation)) = history.newest(partition)
                && let Some(token) = handle.token(Position::new(Index(index), Generation(generation))) =>
            {
                (Level::Session(token), index)
            }
            _ => (Level::Local, 0),
        }
    }

    fn append(&mut self, partition: u64, checkers: &Checkers) -> (Appending, bytes::Bytes) {
        self.number += 1;
        let ident = Ident { client: self.id, number: self.number, random: self.random.bits() };
        let len = usize::try_from(self.random.between((0, PAYLOAD_MAX))).unwrap_or(0);
        (Appending::plain(partition, ident, &checkers.history), ident.payload(len))
    }

    fn take_answers(&mut self, shard: &Replicas<'_>, checkers: &mut Checkers) -> Verdict {
        let mut cx = Context::from_waker(Waker::noop());
        for (append, mut pending) in std::mem::take(&mut self.pending) {
            match Pinned::new(&mut pending).poll(&mut cx) {
                Poll::Ready(outcome) => self.answered(&append, outcome, shard, checkers)?,
                Poll::Pending => self.pending.push_back((append, pending)),
            }
        }
        for (reading, mut barrier) in std::mem::take(&mut self.barriers) {
            match Pinned::new(&mut barrier).poll(&mut cx) {
                Poll::Ready(Ok(applied)) => {
                    self.done.barriers += 1;
                    checkers.history.reflects(&reading, applied.0, None)?;
                }
                Poll::Ready(Err(_)) => {}
                Poll::Pending => self.barriers.push_back((reading, barrier)),
            }
        }
        for (reading, mut read) in std::mem::take(&mut self.reads) {
            let partition = reading.partition;
            match Pinned::new(&mut read).poll(&mut cx) {
                Poll::Ready(Ok(read)) => {
                    self.done.reads += 1;
                    checkers.history.reflects(&reading, read.high_water.0, read.staleness)?;
                    for record in read.records {
                        let committed = checkers.commits_mut().get(partition, record.index.0);
                        let found = Ident::of(&record.payload);
                        ensure(5, committed.is_some_and(|entry| entry.ident == found), || {
                            format!(
                                "embedder {}: partition {partition} index {} was read as {found:?}, committed is {committed:?}",
                                self.id, record.index
                            )
                        })?;
                    }
                }
                Poll::Ready(Err(_)) => {}
                Poll::Pending => self.reads.push_back((reading, read)),
            }
        }
        let mut answers = std::mem::take(&mut self.answers);
        _ = self.queue.poll(&mut cx, &mut answers);
        for answer in answers.drain(..) {
            let Some(append) = self.queued.remove(&answer.tag) else {
                return broken(
                    17,
                    format!("embedder {}: an answer to what was not queued: {answer:?}", self.id),
                );
            };
            self.done.queued += 1;
            self.answered(&append, answer.outcome, shard, checkers)?;
        }
        self.answers = answers;
        Ok(())
    }

    fn answered(
        &mut self,
        append: &Appending,
        outcome: Result<Appended, RequestError>,
        shard: &Replicas<'_>,
        checkers: &mut Checkers,
    ) -> Verdict {
        self.done.answers += 1;
        match outcome {
            Ok(done) => {
                let (history, commits) = checkers.clients();
                history.acked(append, &done, commits)?;
                let is_missing = done.result.is_none()
                    && history.result(append.partition, done.index.0, commits).is_some();
                ensure(27, !is_missing || self.may_lack_result(&done, append.partition, shard), || {
                    format!(
                        "embedder {}: partition {}: entry {} was acknowledged without its result, by a leader that can apply it",
                        self.id, append.partition, done.index
                    )
                })
            }
            Err(RequestError::Unknown) => Ok(()),
            Err(error) => checkers.denied(append, &error.to_string()),
        }
    }

    /// Whether an append may have been acknowledged without its result. Valid reasons: the leader was deposed, its WAL
    /// was closed, its state machine was detached or behind, or damage kept the entry from being applied.
    fn may_lack_result(&self, done: &Appended, partition: u64, shard: &Replicas<'_>) -> bool {
        self.machines.is_moving(partition)
            || shard.replica(PartitionId(partition)).is_none_or(|replica| {
                !replica.is_leader()
                    || replica.generation() != done.generation
                    || replica.log().damaged_entries() > 0
                    || self.damaged.contains(&partition)
            })
    }

    /// Checks that the shard keeps the pinned entries.
    fn judge_pins(&self, shard: &Replicas<'_>) -> Verdict {
        self.pins.iter().try_for_each(|(partition, pin)| {
            let Some(replica) = shard.replica(PartitionId(*partition)) else { return Ok(()) };
            let (low, first) = (replica.marks().low_water, pin.first());
            ensure(10, first.is_none_or(|first| low <= first), || {
                format!("embedder {}: partition {partition} is pinned from {first:?} on, it is kept from {low} on", self.id)
            })
        })
    }
}
