//! A simulated application that embeds a node. It appends and reads through the engine's in-process handles, without a
//! network connection.
//!
//! The application runs on the node's thread after each tick, so nothing here may block: futures are polled by hand,
//! and many are dropped on purpose. Responses are checked like those of network clients. The application also checks
//! that an append is acknowledged without its state machine's result only for a valid reason (invariant 27).

mod tails;

use crate::checkers::{AwaitedAppend, AwaitedRead, CheckResult, Checkers, ensure, violated};
use crate::node::Process;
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
use tidelog::{Appended, Batch, ConsistencyLevel, Error, Partition, Pending};
use tidelog_sim::Random;
use tidelog_types::limits::LARGE_PAYLOAD_BYTES;
use tidelog_types::{Generation, Index, Monotonic, Offset, PartitionId, Position};

/// The client id in an application's payloads is this factor times the node id, plus the node's boot count.
const CLIENT_ID_FACTOR: u64 = 1_000;
/// The maximum number of pending futures of one kind.
const PENDING_MAX: usize = 16;
/// The capacity of the request queue.
const QUEUED_MAX: usize = 32;
/// The longest expiry of a cursor, in milliseconds.
const CURSOR_MAX_MS: u64 = 2_000;
/// The mean time between two operations.
const INTERVAL_NS: u64 = 20_000_000;
/// The maximum length of an ordinary payload, in bytes.
const PAYLOAD_MAX: u64 = 4096;
/// The longest staleness that a read allows.
const STALENESS_MAX_NS: u64 = 3_000_000_000;

/// Copies a batch into a pooled buffer, from which the node may write it without copying it again.
fn in_place_copy(batch: &Batch) -> Batch {
    let mut buffer = tidelog::hosting::BufferPool::new(0).take(batch.payload().len());
    buffer.truncate(batch.payload().len());
    buffer.copy_from_slice(batch.payload());
    Batch::from_parts(batch.head(), buffer.freeze()).in_place()
}

/// Counts the operations of an embedding application.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AppCounters {
    /// The number of responses to appends.
    pub(crate) responses: u64,
    /// The number of those responses that arrived through the request queue.
    pub(crate) queue_responses: u64,
    /// The number of appends that were abandoned before their response arrived.
    pub(crate) dropped: u64,
    pub(crate) reads: u64,
    pub(crate) barriers: u64,
    /// The number of records received from tails.
    pub(crate) tail_records: u64,
    pub(crate) cursors: u64,
}

/// The application that embeds one process of a node.
pub(crate) struct EmbeddedApp {
    id: u64,
    handles: Handles,
    partitions: u64,
    random: Random,
    next_operation_at: Monotonic,
    last_append_number: u64,
    appends: VecDeque<(AwaitedAppend, Pending<Appended>)>,
    reads: VecDeque<(AwaitedRead, Pending<Page>)>,
    /// Pending read barriers. Each resolves once the state machine has applied every entry that a read at its
    /// consistency level must reflect.
    barriers: VecDeque<(AwaitedRead, Pending<Offset>)>,
    /// Submits appends and reports their completions by tag, without a future for each append.
    queue: RequestQueue,
    /// The appends in `queue`, by tag.
    queued: BTreeMap<u64, AwaitedAppend>,
    /// A reusable buffer for the completions of `queue`.
    completions: Vec<Completed>,

    /// The partitions whose local replica had corrupt entries at the end of the last tick.
    corrupt_partitions: BTreeSet<u64>,
    tails: Tails,
    /// Whether the node's state machines may lose their state or be absent, so that a leader cannot apply its entries.
    may_lose_state: bool,
    counters: AppCounters,
}

impl std::ops::AddAssign for AppCounters {
    fn add_assign(&mut self, other: AppCounters) {
        let AppCounters { responses, queue_responses, dropped, reads, barriers, tail_records, cursors } =
            other;
        self.responses += responses;
        self.queue_responses += queue_responses;
        self.dropped += dropped;
        self.reads += reads;
        self.barriers += barriers;
        self.tail_records += tail_records;
        self.cursors += cursors;
    }
}

impl EmbeddedApp {
    pub(crate) fn new(
        node: u64,
        boot: u64,
        partitions: u64,
        may_lose_state: bool,
        handles: Handles,
        random: Random,
    ) -> EmbeddedApp {
        EmbeddedApp {
            id: CLIENT_ID_FACTOR * node + boot,
            queue: handles.request_queue(QUEUED_MAX),
            handles,
            partitions,
            next_operation_at: Monotonic(0),
            last_append_number: 0,
            appends: VecDeque::new(),
            reads: VecDeque::new(),
            barriers: VecDeque::new(),
            queued: BTreeMap::new(),
            completions: Vec::new(),

            corrupt_partitions: BTreeSet::new(),
            tails: Tails::default(),
            may_lose_state,
            counters: AppCounters::default(),
            random,
        }
    }

    /// Returns the counters so far.
    pub(crate) fn counters(&self) -> AppCounters {
        AppCounters { tail_records: self.tails.records, ..self.counters }
    }

    /// Returns the handle of a partition, for a scenario that acts in place of the application.
    #[cfg(test)]
    pub(crate) fn partition(&self, id: PartitionId) -> tidelog::LocalReplica {
        self.handles.replica(id)
    }

    /// Whether nothing is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.appends.is_empty() && self.reads.is_empty() && self.barriers.is_empty() && self.queued.is_empty()
    }

    /// Runs after a tick of the node. `may_send` allows new requests, and `may_set_cursors` allows cursors, which hold
    /// back retention.
    pub(crate) fn tick(
        &mut self,
        process: &Process,
        may_send: bool,
        may_set_cursors: bool,
        checkers: &mut Checkers,
    ) -> CheckResult {
        let now = process.now();
        self.handles.set_time(now);
        self.poll_responses(process, checkers)?;
        let is_corrupt = |id: &u64| {
            process.replica(PartitionId(*id)).is_some_and(|replica| replica.log().corrupt_entries() > 0)
        };
        self.corrupt_partitions = (0..self.partitions).filter(is_corrupt).collect();

        if !may_send {
            self.tails.clear();
        }
        self.tails.tick(now, checkers)?;
        while may_send && now >= self.next_operation_at {
            let interval = Duration::from_nanos(self.random.between((0, 2 * INTERVAL_NS)));
            self.next_operation_at = self.next_operation_at.max(now).after(interval);
            let partition = self.random.below(self.partitions);
            self.run_random_operation(partition, process, may_set_cursors, checkers)?;
        }
        self.queue.flush();
        Ok(())
    }

    /// Draws a random offset within the records that the local replica retains.
    fn draw_offset(&mut self, partition: u64, process: &Process) -> Offset {
        let Some(replica) = process.replica(PartitionId(partition)) else { return Offset::ZERO };
        let first =
            replica.log().end_at_least(replica.watermarks().low_water.prev()).max(replica.state().start());
        Offset(self.random.between((first.0, replica.end_offset().max(first).0)))
    }

    fn run_random_operation(
        &mut self,
        partition: u64,
        process: &Process,
        may_set_cursors: bool,
        checkers: &mut Checkers,
    ) -> CheckResult {
        let handle = &self.handles.replica(PartitionId(partition));
        match self.random.below(100) {
            0..=32 if self.appends.len() < PENDING_MAX => {
                let (append, payload) = self.new_append(partition, checkers);
                self.appends.push_back((append, handle.append(payload)));
            }
            39 => self.tails.start(partition, handle, &mut self.random, checkers),
            40..=49 => {
                // The future is dropped, so the outcome stays unknown.
                let (_, payload) = self.new_append(partition, checkers);
                drop(handle.append(payload));
                self.counters.dropped += 1;
            }
            50..=74 => {
                for _ in 0..self.random.between((1, 8)) {
                    let (append, payload) = self.new_append(partition, checkers);
                    match self.queue.append(handle, append.append_id.number, payload) {
                        Ok(()) => _ = self.queued.insert(append.append_id.number, append),
                        Err(error) => checkers.record_not_appended(&append, &error.to_string())?,
                    }
                }
            }
            75..=76 => {
                // Drop the whole queue while its appends are in flight.
                let abandoned = std::mem::replace(&mut self.queue, self.handles.request_queue(QUEUED_MAX));
                self.counters.dropped += abandoned.in_flight() as u64;
                self.queued.clear();
            }
            77..=79 => self.counters.dropped += u64::from(self.appends.pop_front().is_some()),
            80..=89 if self.reads.len() < PENDING_MAX => {
                let from = self.draw_offset(partition, process);
                let (consistency, min_index) = self.draw_consistency(partition, handle, checkers);
                let submitted_ns = checkers.history.now;
                let linearizable = consistency.is_linearizable();
                let awaited = AwaitedRead {
                    partition,
                    from: from.into(),
                    to: None,
                    min_index,
                    submitted_ns,
                    linearizable,
                };
                if self.random.below(3) == 0 {
                    self.barriers.push_back((awaited, handle.read_barrier(consistency)));
                    return Ok(());
                }
                let read = handle.read_page(from.., consistency);
                // Some reads are abandoned.
                if self.random.below(4) == 0 { drop(read) } else { self.reads.push_back((awaited, read)) }
            }
            90..=92 if may_set_cursors => {
                // The checkers find the cursor in the log, so the response is not needed.
                let name = format!("program-{}", self.random.below(2));
                let offset = self.draw_offset(partition, process);
                let expiry = Duration::from_millis(self.random.between((1, CURSOR_MAX_MS)));
                drop(handle.set_cursor_for(&name, offset, expiry));
                self.counters.cursors += 1;
            }
            _ => {}
        }
        Ok(())
    }

    /// Draws a consistency level, and returns it with the index that a read at this level must reflect.
    fn draw_consistency(
        &mut self,
        partition: u64,
        handle: &Partition,
        checkers: &Checkers,
    ) -> (ConsistencyLevel, u64) {
        let history = &checkers.history;
        match self.random.below(4) {
            0 => (ConsistencyLevel::Linearizable, history.acked_index(partition)),
            1 => {
                let staleness_ns = self.random.between((0, STALENESS_MAX_NS));
                (
                    ConsistencyLevel::Stale(Duration::from_nanos(staleness_ns)),
                    history.acked_index_before(partition, staleness_ns),
                )
            }
            2 if let Some((index, generation)) = history.latest_acked(partition)
                && let Some(token) =
                    handle.read_token(Position::new(Index(index), Generation(generation))) =>
            {
                (ConsistencyLevel::Session(token), index)
            }
            _ => (ConsistencyLevel::Local, 0),
        }
    }

    fn new_append(&mut self, partition: u64, checkers: &Checkers) -> (AwaitedAppend, Batch) {
        self.last_append_number += 1;
        let append_id =
            AppendId { client: self.id, number: self.last_append_number, random: self.random.bits() };
        let len = usize::try_from(self.random.between((0, PAYLOAD_MAX))).unwrap_or(0);
        let batch = match append_id.random % 16 {
            0 => in_place_copy(&append_id.batch(LARGE_PAYLOAD_BYTES + len)),
            _ => append_id.batch(len),
        };
        (AwaitedAppend::non_idempotent(partition, append_id, &checkers.history), batch)
    }

    fn poll_responses(&mut self, process: &Process, checkers: &mut Checkers) -> CheckResult {
        let mut cx = Context::from_waker(Waker::noop());
        for (append, mut pending) in std::mem::take(&mut self.appends) {
            match Pin::new(&mut pending).poll(&mut cx) {
                Poll::Ready(outcome) => self.check_append_outcome(&append, outcome, process, checkers)?,
                Poll::Pending => self.appends.push_back((append, pending)),
            }
        }
        for (awaited, mut barrier) in std::mem::take(&mut self.barriers) {
            match Pin::new(&mut barrier).poll(&mut cx) {
                Poll::Ready(Ok(applied_offset)) => {
                    self.counters.barriers += 1;
                    let (history, commits) = checkers.history_and_commits();
                    history.check_freshness(
                        &awaited,
                        commits.last_below(awaited.partition, applied_offset.0),
                        None,
                    )?;
                }
                Poll::Ready(Err(_)) => {}
                Poll::Pending => self.barriers.push_back((awaited, barrier)),
            }
        }
        for (awaited, mut read) in std::mem::take(&mut self.reads) {
            match Pin::new(&mut read).poll(&mut cx) {
                Poll::Ready(Ok(page)) => {
                    self.counters.reads += 1;
                    let (history, commits) = checkers.history_and_commits();
                    history.check_page(&awaited, &page, commits)?;
                }
                Poll::Ready(Err(_)) => {}
                Poll::Pending => self.reads.push_back((awaited, read)),
            }
        }
        let mut completions = std::mem::take(&mut self.completions);
        _ = self.queue.poll(&mut cx, &mut completions);
        for completion in completions.drain(..) {
            let Some(append) = self.queued.remove(&completion.tag) else {
                return violated(
                    17,
                    format!(
                        "application {}: response to an append that was never queued: {completion:?}",
                        self.id
                    ),
                );
            };
            self.counters.queue_responses += 1;
            self.check_append_outcome(&append, completion.outcome, process, checkers)?;
        }
        self.completions = completions;
        Ok(())
    }

    fn check_append_outcome(
        &mut self,
        append: &AwaitedAppend,
        outcome: Result<Appended, Error>,
        process: &Process,
        checkers: &mut Checkers,
    ) -> CheckResult {
        self.counters.responses += 1;
        match outcome {
            Ok(appended) => {
                let (history, commits) = checkers.history_and_commits();
                history.check_append(append, &appended, commits)?;
                let is_result_missing =
                    appended.offsets.into_iter().zip(appended.results()).any(|(offset, result)| {
                        result.is_err()
                            && history
                                .expected_result(append.partition, appended.index.0, offset, commits)
                                .is_some()
                    });
                ensure(
                    27,
                    !is_result_missing || self.may_omit_result(&appended, append.partition, process),
                    || {
                        format!(
                            "application {}: partition {}: entry {} was acknowledged without its result, by a leader that can apply it",
                            self.id, append.partition, appended.index
                        )
                    },
                )
            }
            Err(error) => checkers.check_append_error(append, &error),
        }
    }

    /// Whether an append may be acknowledged without its result. The valid reasons are that the leader was deposed, its
    /// WAL was closed, its state machine's state was lost, or corruption prevented the entry from being applied.
    fn may_omit_result(&self, appended: &Appended, partition: u64, process: &Process) -> bool {
        self.may_lose_state
            || process.replica(PartitionId(partition)).is_none_or(|replica| {
                !replica.is_leader()
                    || replica.generation() != appended.generation
                    || replica.log().corrupt_entries() > 0
                    || self.corrupt_partitions.contains(&partition)
            })
    }
}
