//! The program that embeds a node. It appends and reads through the engine's own handles, without a connection.
//!
//! It runs after the shard's turn, on the same thread, so nothing here waits: futures are polled, and many of them are
//! dropped. Its answers are checked like those of clients. It also checks that a result is missing only for a
//! valid reason (invariant 27).

mod tails;

use crate::checkers::{AwaitedAppend, AwaitedRead, Checkers, Verdict, broken, ensure};
use crate::cluster::Replicas;
use crate::payload::AppendId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tails::Tails;
use tidelog::internal::engine::Handles;
use tidelog::reads::Page;
use tidelog::writes::{Completed, RequestQueue};
use tidelog::{Appended, Batch, Error, Level, Partition, Pending};
use tidelog_sim::Random;
use tidelog_types::limits::LARGE_PAYLOAD_BYTES;
use tidelog_types::{Generation, Index, Monotonic, Offset, PartitionId, Position};

/// An embedder's client id in payloads is this factor times the node id, plus the process number.
const EMBEDDERS_FROM: u64 = 1_000;
/// The maximum number of pending futures of one kind.
const PENDING_MAX: usize = 16;
/// The capacity of the request queue.
const QUEUED_MAX: usize = 32;
/// The longest life of a cursor, in milliseconds.
const CURSOR_MAX_MS: u64 = 2_000;
/// The mean time between two operations.
const INTERVAL_NS: u64 = 20_000_000;
const PAYLOAD_MAX: u64 = 4096;

/// A copy of a batch that the node may write from where it lies.
fn in_place(batch: &Batch) -> Batch {
    let mut buffer = tidelog::hosting::BufferPool::new(0).take(batch.payload().len());
    buffer.truncate(batch.payload().len());
    buffer.copy_from_slice(batch.payload());
    Batch::from_parts(batch.head(), buffer.freeze()).in_place()
}
/// The longest staleness that a read allows.
const STALENESS_MAX_NS: u64 = 3_000_000_000;

/// Counters of embedder operations.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EmbedderCounters {
    pub(crate) answers: u64,
    pub(crate) queued: u64,
    pub(crate) dropped: u64,
    pub(crate) reads: u64,
    pub(crate) barriers: u64,
    /// The number of records received from tails.
    pub(crate) tailed: u64,
    pub(crate) cursors: u64,
}

/// The embedder of one process of a node.
pub(crate) struct Embedder {
    id: u64,
    handles: Handles,
    partitions: u64,
    random: Random,
    next_at: Monotonic,
    number: u64,
    pending: VecDeque<(AwaitedAppend, Pending<Appended>)>,
    reads: VecDeque<(AwaitedRead, Pending<Page>)>,
    /// Pending read barriers. Each waits until the state machine shows what a read must reflect.
    barriers: VecDeque<(AwaitedRead, Pending<Offset>)>,
    queue: RequestQueue,
    queued: BTreeMap<u64, AwaitedAppend>,
    answers: Vec<Completed>,

    /// Partitions whose replica was damaged at the end of the last turn.
    damaged: BTreeSet<u64>,
    tails: Tails,
    /// Whether the node's states may be lost, so that a leader cannot apply its entries.
    loses_states: bool,
    done: EmbedderCounters,
}

impl std::ops::AddAssign for EmbedderCounters {
    fn add_assign(&mut self, more: EmbedderCounters) {
        let EmbedderCounters { answers, queued, dropped, reads, barriers, tailed, cursors } = more;
        self.answers += answers;
        self.queued += queued;
        self.dropped += dropped;
        self.reads += reads;
        self.barriers += barriers;
        self.tailed += tailed;
        self.cursors += cursors;
    }
}

impl Embedder {
    pub(crate) fn new(
        node: u64,
        boot: u64,
        partitions: u64,
        loses_states: bool,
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

            damaged: BTreeSet::new(),
            tails: Tails::default(),
            loses_states,
            done: EmbedderCounters::default(),
            random,
        }
    }

    /// Returns the counters so far.
    pub(crate) fn done(&self) -> EmbedderCounters {
        EmbedderCounters { tailed: self.tails.records, ..self.done }
    }

    /// The handle of a partition, for a script that acts in the program's place.
    #[cfg(test)]
    pub(crate) fn partition(&self, id: PartitionId) -> tidelog::LocalReplica {
        self.handles.replica(id)
    }

    /// Whether nothing is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.reads.is_empty() && self.barriers.is_empty() && self.queued.is_empty()
    }

    /// Runs after a turn of `shard`. `asks` allows new requests, and `holds` allows holding entries back.
    pub(crate) fn turn(
        &mut self,
        now: Monotonic,
        asks: bool,
        holds: bool,
        shard: &Replicas<'_>,
        checkers: &mut Checkers,
    ) -> Verdict {
        self.handles.set_time(now);
        self.take_answers(shard, checkers)?;
        let is_damaged =
            |id: &u64| shard.replica(PartitionId(*id)).is_some_and(|r| r.log().damaged_entries() > 0);
        self.damaged = (0..self.partitions).filter(is_damaged).collect();

        if !asks {
            self.tails.end();
        }
        self.tails.turn(now, checkers)?;
        while asks && now >= self.next_at {
            let interval = Duration::from_nanos(self.random.between((0, 2 * INTERVAL_NS)));
            self.next_at = self.next_at.max(now).after(interval);
            let partition = self.random.below(self.partitions);
            self.act(partition, shard, holds, checkers)?;
        }
        self.queue.flush();
        Ok(())
    }

    /// Draws an offset of the records that the node has.
    fn offset(&mut self, partition: u64, shard: &Replicas<'_>) -> Offset {
        let Some(replica) = shard.replica(PartitionId(partition)) else { return Offset::ZERO };
        let first = replica.log().end_at_least(replica.marks().low_water.prev()).max(replica.state().start());
        Offset(self.random.between((first.0, replica.end_offset().max(first).0)))
    }

    fn act(&mut self, partition: u64, shard: &Replicas<'_>, holds: bool, checkers: &mut Checkers) -> Verdict {
        let handle = &self.handles.replica(PartitionId(partition));
        match self.random.below(100) {
            0..=32 if self.pending.len() < PENDING_MAX => {
                let (append, payload) = self.append(partition, checkers);
                self.pending.push_back((append, handle.append(payload)));
            }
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
                let from = self.offset(partition, shard);
                let (level, floor) = self.level(partition, handle, checkers);
                let (asked_ns, linearizable) = (checkers.history.now, level.is_linearizable());
                let reading =
                    AwaitedRead { partition, from: from.into(), to: None, floor, asked_ns, linearizable };
                if self.random.below(3) == 0 {
                    self.barriers.push_back((reading, handle.read_barrier(level)));
                    return Ok(());
                }
                let read = handle.read_page(from.., level);
                // Some reads are abandoned.
                if self.random.below(4) == 0 { drop(read) } else { self.reads.push_back((reading, read)) }
            }
            90..=92 if holds => {
                // The checkers find the cursor in the log, so its answer is not needed.
                let (name, at) = (format!("program-{}", self.random.below(2)), self.offset(partition, shard));
                let expiry = Duration::from_millis(self.random.between((1, CURSOR_MAX_MS)));
                drop(handle.set_cursor_for(&name, at, expiry));
                self.done.cursors += 1;
            }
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
                && let Some(token) =
                    handle.read_token(Position::new(Index(index), Generation(generation))) =>
            {
                (Level::Session(token), index)
            }
            _ => (Level::Local, 0),
        }
    }

    fn append(&mut self, partition: u64, checkers: &Checkers) -> (AwaitedAppend, Batch) {
        self.number += 1;
        let ident = AppendId { client: self.id, number: self.number, random: self.random.bits() };
        let len = usize::try_from(self.random.between((0, PAYLOAD_MAX))).unwrap_or(0);
        let batch = match ident.random % 16 {
            0 => in_place(&ident.batch(LARGE_PAYLOAD_BYTES + len)),
            _ => ident.batch(len),
        };
        (AwaitedAppend::plain(partition, ident, &checkers.history), batch)
    }

    fn take_answers(&mut self, shard: &Replicas<'_>, checkers: &mut Checkers) -> Verdict {
        let mut cx = Context::from_waker(Waker::noop());
        for (append, mut pending) in std::mem::take(&mut self.pending) {
            match Pin::new(&mut pending).poll(&mut cx) {
                Poll::Ready(outcome) => self.answered(&append, outcome, shard, checkers)?,
                Poll::Pending => self.pending.push_back((append, pending)),
            }
        }
        for (reading, mut barrier) in std::mem::take(&mut self.barriers) {
            match Pin::new(&mut barrier).poll(&mut cx) {
                Poll::Ready(Ok(applied)) => {
                    self.done.barriers += 1;
                    let (history, commits) = checkers.clients();
                    history.reflects(&reading, commits.last_below(reading.partition, applied.0), None)?;
                }
                Poll::Ready(Err(_)) => {}
                Poll::Pending => self.barriers.push_back((reading, barrier)),
            }
        }
        for (reading, mut read) in std::mem::take(&mut self.reads) {
            match Pin::new(&mut read).poll(&mut cx) {
                Poll::Ready(Ok(read)) => {
                    self.done.reads += 1;
                    let (history, commits) = checkers.clients();
                    history.page(&reading, &read, commits)?;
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
        append: &AwaitedAppend,
        outcome: Result<Appended, Error>,
        shard: &Replicas<'_>,
        checkers: &mut Checkers,
    ) -> Verdict {
        self.done.answers += 1;
        match outcome {
            Ok(done) => {
                let (history, commits) = checkers.clients();
                history.acked(append, &done, commits)?;
                let is_missing =
                    done.result.is_err() && history.result(append.partition, done.index.0, commits).is_some();
                ensure(27, !is_missing || self.may_lack_result(&done, append.partition, shard), || {
                    format!(
                        "embedder {}: partition {}: entry {} was acknowledged without its result, by a leader that can apply it",
                        self.id, append.partition, done.index
                    )
                })
            }
            Err(error) => checkers.failed(append, &error),
        }
    }

    /// Whether an append may have been acknowledged without its result. Valid reasons: the leader was deposed, its WAL
    /// was closed, its state machine was lost, or damage kept the entry from being applied.
    fn may_lack_result(&self, done: &Appended, partition: u64, shard: &Replicas<'_>) -> bool {
        self.loses_states
            || shard.replica(PartitionId(partition)).is_none_or(|replica| {
                !replica.is_leader()
                    || replica.generation() != done.generation
                    || replica.log().damaged_entries() > 0
                    || self.damaged.contains(&partition)
            })
    }
}
