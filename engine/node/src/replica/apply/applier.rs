//! The state machine of a replica, and the responses to appends.
//!
//! On a partition with a state machine, an append is acknowledged when its entry has been applied on this node, and the
//! response carries the results of its records. Without a state machine, it is acknowledged when its entry is
//! committed.
//!
//! If an entry is committed but will not be applied while the client waits, the append is acknowledged without a
//! result. That happens if the entry was applied before a retry arrived, if it or an earlier entry is corrupt on this
//! node, if the state machine has stopped or is being rebuilt, or if this node loses leadership first.
//!
//! A state machine runs either on the shard or on the apply threads.

use super::core_machine::CoreMachine;
use super::halt::CoreHalt;
use super::machine::Machine;
use super::machine_slot::GuardedMachine;
use super::pacer::BatchPacer;
use super::waiters::{AwaitedEntry, Waiter, WaitingList};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::mailbox::lifecycle::panic_message;
use crate::mailbox::watermarks::Watermarks;
use crate::model::state_machine::{MachineError, Results, StateMachine};
use crate::request::{
    InvalidReason, NoResultReason, QueryBody, RecordResults, Reply, RequestError, Response, UnavailableReason,
};
use crate::services::CallHandle;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use tidelog_consensus::{Fitness, MachineProgress, Replica};
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::{Index, Monotonic, Offset, PartitionId, Position, record};
use tidelog_wal::RecordRange;

/// The maximum number of appends that wait for a partition's state machine. Further appends are rejected as busy.
const WAITING_MAX: usize = 64 << 10;
/// How long an apply thread serves queries before it lets the next batch of entries run. A running query is not
/// interrupted.
const QUERY_TIME_SLICE: Duration = Duration::from_millis(2);

/// An applied index, and the responses to queries, each with the ID that the caller gave the query. The responses
/// reflect at least that index.
pub(super) type QueryResponses = (Index, Vec<(u64, Response)>);

/// The state machine of one replica, if it has one, and the appends that wait for their responses.
pub(crate) struct Applier {
    machine: Option<Box<HostedMachine>>,
    /// The last entry that the log can no longer supply to the state machine. Without a state machine, this is the last
    /// entry that could have been applied.
    log_floor: Index,
    waiting: WaitingList<Waiter>,
}

/// A state machine, and the replica's bookkeeping for it.
struct HostedMachine {
    machine: Machine,
    /// The queries that the apply threads are executing.
    running_queries: Option<CallHandle<QueryResponses>>,
    /// Whether a disk read for the state machine is in flight.
    is_reading: bool,
    /// The time at which the last batch was submitted to the apply threads.
    batch_started_at: Monotonic,
    pacer: BatchPacer,
}

/// Provides an applier's clock, and receives its responses.
pub(crate) trait ApplierHost {
    /// The current time. Unlike the shard's cached clock, it advances within an event-loop iteration.
    fn precise_now(&self) -> Monotonic;

    /// Responds to a request whose entry is committed.
    fn acknowledge(&mut self, position: Position, waiter: Waiter, results: RecordResults);

    /// Responds that the outcome of a request is unknown.
    fn respond_unknown(&mut self, waiter: Waiter);

    /// Records the time that a batch of entries took in the state machine.
    fn record_apply_time(&mut self, time: Duration);
}

impl Applier {
    /// Creates the applier for a log whose entries up to `log_floor` were removed.
    pub(crate) fn new(machine: Option<Machine>, log_floor: Index) -> Applier {
        let machine = machine.map(|machine| {
            Box::new(HostedMachine {
                machine,
                running_queries: None,
                is_reading: false,
                batch_started_at: Monotonic(0),
                pacer: BatchPacer::default(),
            })
        });
        let mut applier = Applier { machine, log_floor, waiting: WaitingList::new() };
        applier.skip_to(log_floor);
        applier
    }

    pub(crate) fn machine(&self) -> Option<&Machine> {
        self.machine.as_ref().map(|hosted| &hosted.machine)
    }

    /// The state machine of the consistent core, if this replica has it and it can be read.
    pub(crate) fn core_machine(&self) -> Option<&CoreMachine> {
        let machine: &dyn Any = self.machine().filter(|_| !self.is_unavailable())?.on_shard()?;
        machine.downcast_ref()
    }

    pub(crate) fn machine_mut(&mut self) -> Option<&mut Machine> {
        self.machine.as_mut().map(|hosted| &mut hosted.machine)
    }

    /// Returns the state machine, for reuse when the shard reopens its WAL.
    pub(crate) fn into_machine(self) -> Option<Machine> {
        self.machine.map(|hosted| hosted.machine)
    }

    /// See [`Machine::is_unavailable`].
    pub(crate) fn is_unavailable(&self) -> bool {
        self.machine().is_some_and(|machine| machine.is_unavailable(self.log_floor))
    }

    /// See [`Machine::is_stopped`].
    pub(crate) fn is_stopped(&self) -> bool {
        self.machine().is_some_and(Machine::is_stopped)
    }

    /// See [`Machine::is_restoring`].
    pub(crate) fn is_restoring(&self) -> bool {
        self.machine().is_some_and(|machine| machine.is_restoring(self.log_floor))
    }

    /// Whether the state machine [needs](Machine::needs_peer_snapshot) a peer's snapshot now, may turn out to need one
    /// once it is open, or would need one after a restart.
    pub(super) fn needs_peer_snapshot(&self, replica: &Replica) -> bool {
        self.machine().is_some_and(|machine| {
            let snapshot_mark = replica.log().snapshot().index;
            machine.needs_peer_snapshot(snapshot_mark, self.log_floor)
                || machine.is_opening() && snapshot_mark < self.log_floor
                || machine.has_unmarked_snapshot()
        })
    }

    /// See [`Machine::blocked_reason`].
    pub(crate) fn blocked_reason(&self, replica: &Replica) -> Option<String> {
        self.machine()?.blocked_reason(replica.log().snapshot().index, self.log_floor)
    }

    /// The last entry that the state machine has applied, or that it will get from a snapshot.
    pub(crate) fn applied_or_floor(&self) -> Index {
        self.machine().map_or(self.log_floor, |machine| machine.applied().max(self.log_floor))
    }

    /// How far the state machine has come, if there is one.
    #[inline]
    pub(crate) fn progress(&self, replica: &Replica) -> Option<MachineProgress> {
        let machine = self.machine()?;
        let is_restoring_locally = self.is_restoring() && !replica.environment().missing_state;
        Some(MachineProgress {
            applied: self.applied_or_floor(),
            is_on_disk: machine.is_on_disk(),
            is_loading: is_restoring_locally || machine.is_opening() || machine.has_unmarked_snapshot(),
            failed_at: machine.halt().map(CoreHalt::index),
        })
    }

    /// The applied index as readers see it. It is capped at the high-water mark, because the state machine itself may
    /// be ahead of that mark after a restart.
    #[inline]
    pub(crate) fn applied(&self, replica: &Replica) -> Index {
        if self.machine.is_none() {
            return self.log_floor;
        }
        self.applied_or_floor().min(replica.watermarks().high_water)
    }

    /// The last entry that the state machine does not need after a restart.
    pub(super) fn flushed(&self, replica: &Replica) -> Index {
        self.machine().map_or(Index::ZERO, |machine| machine.flushed(replica.log().snapshot().index))
    }

    /// The watermarks of the log and of the state machine, as readers see them.
    #[inline]
    pub(crate) fn watermarks(&self, replica: &Replica) -> Watermarks {
        let log_marks = replica.watermarks();
        let applied = self.applied(replica);
        // A committed log start takes effect for readers even if entries below it are still retained.
        let first_readable = replica.durability().log_start().max(log_marks.low_water);
        let low_water = log_marks.low_water;
        let flushed = self.flushed(replica);
        Watermarks {
            low_water,
            first_readable,
            flushed,
            applied,
            durable: log_marks.durable,
            high_water: log_marks.high_water,
        }
    }

    /// The offset after the last applied record. Returns `None` without a state machine.
    pub(crate) fn applied_end(&self) -> Option<Offset> {
        self.machine().map(Machine::end_offset)
    }

    // --- waiting appends ------------------------------------------------------------------------------------

    /// The number of requests that wait for their entries.
    pub(crate) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the error for a new append if the state machine is far behind or cannot apply entries. The consistent
    /// core is exempt, because it has its own rules.
    #[inline]
    pub(crate) fn rejection(&self, id: PartitionId, replica: &Replica) -> Option<RequestError> {
        self.machine().filter(|_| id != PartitionId::CORE)?;
        let reason = self
            .blocked_reason(replica)
            .map(|reason| format!("the state machine of partition {id} {reason}"));
        reason
            .map(|reason| RequestError::unavailable(UnavailableReason::Other, reason))
            .or_else(|| (self.waiting_count() >= WAITING_MAX).then(|| RequestError::busy(RETRY_AFTER)))
    }

    /// Queues a request until the entry that was just proposed for it is committed and applied.
    pub(crate) fn await_new(&mut self, position: Position, waiter: Waiter) {
        self.waiting.push(position, waiter);
    }

    /// Queues a retried request whose entry is already in the leader's log. If the entry is committed and needs no
    /// further result, the request is acknowledged immediately.
    pub(crate) fn await_existing(
        &mut self,
        replica: &Replica,
        position: Position,
        waiter: Waiter,
        host: &mut impl ApplierHost,
    ) {
        self.on_committed(replica.watermarks().high_water);
        self.waiting.push_retry(replica.generation(), position, waiter);
        self.acknowledge_unapplied(replica, host);
    }

    /// The time of the oldest proposal that this high-water mark commits.
    #[inline]
    pub(crate) fn proposed_at(&self, high_water: Index) -> Option<Monotonic> {
        self.waiting.first_uncommitted(high_water).map(|waiter| waiter.since)
    }

    /// Records that the entries up to `high_water` are committed.
    pub(crate) fn on_committed(&mut self, high_water: Index) {
        self.waiting.mark_committed(high_water);
    }

    /// Whether a request waits although its entry is committed.
    #[inline]
    pub(super) fn has_committed_waiters(&self) -> bool {
        !self.waiting.is_empty() && self.waiting.has_waiter_up_to(self.waiting.committed_index())
    }

    /// Acknowledges the appends whose entries are committed but will not be applied while they wait.
    pub(super) fn acknowledge_unapplied(&mut self, replica: &Replica, host: &mut impl ApplierHost) {
        if self.waiting.is_empty() {
            return;
        }
        let committed_index = self.waiting.committed_index();
        let last_to_acknowledge = match self.machine() {
            // The waiters get an *unknown outcome* error when the node stops.
            Some(machine) if machine.has_failed() => return,
            Some(machine) => {
                let next_index = self.applied_or_floor().next();
                let is_corrupt =
                    !self.is_restoring() && replica.log().corrupt_from(next_index) == Some(next_index);
                let is_stuck = is_corrupt || self.blocked_reason(replica).is_some();
                if is_stuck { committed_index } else { machine.applied().min(committed_index) }
            }
            None => committed_index,
        };
        if self.machine.is_none() && !replica.environment().is_log_only {
            self.waiting.take_up_to(last_to_acknowledge, |position, waiter| {
                host.acknowledge(position, waiter, RecordResults::missing(NoResultReason::NoStateMachine))
            });
        } else {
            self.acknowledge_from_cache(last_to_acknowledge, NoResultReason::NotApplied, host);
        }
    }

    /// Acknowledges the requests up to `last` with their cached results. Without a state machine, they are missing
    /// for the reason `fallback`.
    fn acknowledge_from_cache(&mut self, last: Index, fallback: NoResultReason, host: &mut impl ApplierHost) {
        self.waiting.take_up_to(last, |position, waiter| {
            let cached =
                self.machine.as_ref().map(|hosted| hosted.machine.cached_results(position, waiter.kind));
            host.acknowledge(position, waiter, cached.unwrap_or(RecordResults::missing(fallback)));
        });
    }

    /// Responds to all waiting appends when leadership is lost or the WAL closes. Committed appends get their position,
    /// and the others get an *unknown outcome* error.
    pub(crate) fn abandon_waiters(&mut self, host: &mut impl ApplierHost) {
        if !self.machine().is_some_and(Machine::has_failed) {
            self.acknowledge_from_cache(self.waiting.committed_index(), NoResultReason::NoStateMachine, host);
        }
        self.waiting.abandon(|waiter| host.respond_unknown(waiter));
    }

    /// Acknowledges the requests for the entries up to `last`. Results that are not in `results` come from the cache.
    fn acknowledge_applied(&mut self, last: Index, results: &Results, host: &mut impl ApplierHost) {
        let Some(hosted) = &mut self.machine else { return };
        // The batch may have begun before the WAL was reopened, in which case the reopened log may not know yet that
        // its entries are committed.
        self.waiting.take_up_to(last.min(self.waiting.committed_index()), |position, waiter| {
            let new_results = match waiter.kind {
                AwaitedEntry::Append(offsets) => results.encode(offsets),
                AwaitedEntry::Session(_) | AwaitedEntry::Members => None,
            };
            let results = new_results.unwrap_or_else(|| hosted.machine.cached_results(position, waiter.kind));
            host.acknowledge(position, waiter, results);
        });
    }

    // --- applying -------------------------------------------------------------------------------------------

    /// The last entry that was applied or, during a [`CoreHalt`], scanned for the skip command.
    pub(super) fn processed_to(&self) -> Index {
        self.machine().map_or(self.log_floor, |machine| machine.processed_to().max(self.log_floor))
    }

    /// Lets the state machine of a new replica begin to restore its state. No request waits for it yet.
    pub(crate) fn start(&mut self, replica: &Replica, now: Monotonic) {
        let log_floor = self.log_floor;
        if let Some(machine) = self.machine_mut() {
            machine.last_snapshot_at = now;
            machine.advance(replica, log_floor, now);
        }
    }

    /// See [`Machine::advance`]. Also acknowledges the appends of a batch that has completed.
    pub(super) fn advance(&mut self, replica: &Replica, now: Monotonic, host: &mut impl ApplierHost) {
        let log_floor = self.log_floor;
        let Some(HostedMachine { machine, batch_started_at: started_at, .. }) = self.machine.as_deref_mut()
        else {
            return;
        };
        if let Some(results) = machine.advance(replica, log_floor, now) {
            host.record_apply_time(now.since(*started_at));
            let last = machine.applied();
            self.acknowledge_applied(last, &results, host);
        }
    }

    /// See [`Machine::next_range`].
    pub(super) fn next_range(&self, limit: Index) -> Option<(Index, Index, usize)> {
        self.machine.as_ref().filter(|hosted| !hosted.is_reading)?.machine.next_range(self.log_floor, limit)
    }

    /// The pacer of the batches. A state machine on the shard's thread has none, because its calls switch no threads.
    pub(super) fn pacer(&mut self) -> Option<&mut BatchPacer> {
        let hosted = self.machine.as_deref_mut().filter(|hosted| hosted.machine.on_shard().is_none());
        hosted.map(|hosted| &mut hosted.pacer)
    }

    /// The time at which entries that wait for a larger batch must be applied.
    #[inline]
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        self.machine.as_ref()?.pacer.deadline()
    }

    /// Records whether a disk read for the next range of entries is in flight.
    pub(super) fn set_reading(&mut self, reading: bool) {
        self.machine.iter_mut().for_each(|hosted| hosted.is_reading = reading);
    }

    /// Whether a range that was read from disk is still the next one to apply.
    pub(super) fn is_next_range(&self, range: &RecordRange) -> bool {
        self.next_range(range.last).is_some_and(|(first, ..)| first == range.first)
    }

    /// Passes a range of entries to the state machine. If the state machine runs on the shard, this applies the entries
    /// and acknowledges their appends, and stops after the first entry that completes at or after `deadline`. Returns
    /// the number of record bytes that were applied on the shard.
    pub(super) fn apply_range(
        &mut self,
        (replica, range): (&Replica, RecordRange),
        (now, deadline): (Monotonic, Monotonic),
        results: &mut Results,
        host: &mut impl ApplierHost,
    ) -> usize {
        let mut applied_bytes = 0;
        let started_at = host.precise_now();
        if let Some(machine) = self.machine_mut()
            && let Some(import) = machine.pending_import(replica)
        {
            machine.begin_import(range, import);
            return 0;
        }
        if let Some(hosted) = self.machine.as_mut().filter(|hosted| hosted.machine.on_shard().is_none()) {
            hosted.batch_started_at = now;
            hosted.machine.begin_batch(range, now);
            return 0;
        }
        for record in record::records_in_buffers(&range.buffers) {
            let (header, _, payload) = record.expect("the WAL returns only verified records");
            let machine = self.machine_mut().expect("only called with a state machine");
            if !machine.apply_on_shard((&header, payload), results, (replica, now)) {
                break;
            }
            if self.waiting.has_waiter_up_to(header.index) {
                self.acknowledge_applied(header.index, results, host);
            }
            applied_bytes += header.record_bytes();
            if host.precise_now() >= deadline {
                break;
            }
        }
        let elapsed = host.precise_now().since(started_at);
        host.record_apply_time(elapsed);
        self.machine_mut().into_iter().for_each(|machine| machine.adapt_range_size(elapsed));
        applied_bytes
    }

    /// Advances the applied index of a replica without a state machine to `limit`, the last entry that a state machine
    /// could have applied by now.
    pub(super) fn record_applicable(&mut self, limit: Index) {
        if self.machine.is_none() {
            self.log_floor = self.log_floor.max(limit);
        }
    }

    /// Records that a peer's snapshot or snapshot point has replaced the entries up to `covered_index`.
    pub(crate) fn skip_to(&mut self, covered_index: Index) {
        if let Some(machine) = self.machine_mut() {
            machine.skip_to(covered_index);
            self.log_floor = self.log_floor.max(covered_index);
        }
    }

    /// The halt of the consistent core's state machine, if it has failed at an entry.
    pub(crate) fn halt(&self) -> Option<&CoreHalt> {
        self.machine()?.halt()
    }

    /// See [`Machine::assess`]. A replica without a state machine is fit.
    pub(crate) fn assess(&mut self, replica: &Replica, now: Monotonic) -> Fitness {
        let log_floor = self.log_floor;
        self.machine_mut().map_or(Fitness::Fit, |machine| machine.assess(replica, log_floor, now))
    }

    // --- queries --------------------------------------------------------------------------------------------

    /// Executes a query immediately. Returns `None` if it must wait for the state machine or for an apply thread.
    pub(crate) fn try_query(&self, id: PartitionId, query: &QueryBody) -> Option<Response> {
        let Some(machine) = self.machine() else {
            let reason = format!("partition {id} has no state machine on this node");
            return Some(Err(RequestError::invalid(InvalidReason::NotPermitted, reason)));
        };
        Some(execute_query(machine.on_shard().filter(|_| !self.is_unavailable())?, id, query))
    }

    /// Whether [`Self::submit_queries`] may be called now.
    pub(crate) fn can_submit_queries(&self) -> bool {
        self.machine.as_ref().is_some_and(|hosted| hosted.running_queries.is_none()) && !self.is_unavailable()
    }

    /// Submits queries, each with an ID. [`Self::take_query_responses`] returns their responses.
    pub(crate) fn submit_queries(&mut self, id: PartitionId, queries: Vec<(u64, QueryBody)>) {
        let Some(HostedMachine { machine, running_queries, .. }) = self.machine.as_deref_mut() else {
            return;
        };
        let applied = machine.applied();
        let execute = move |guarded: &mut GuardedMachine, is_time_up: &dyn Fn() -> bool| {
            let mut responses = Vec::new();
            // Queries that are not executed stay in the read queue, whether time ran out or the state machine has just
            // failed.
            for (query_id, query) in queries.iter().filter(|_| guarded.check().is_ok()) {
                responses.push((*query_id, execute_query(&*guarded.machine, id, query)));
                if is_time_up() {
                    break;
                }
            }
            (applied, responses)
        };
        *running_queries = Some(match machine.on_shard() {
            Some(_) => machine.slot().call("query", move |guarded| execute(guarded, &|| false)),
            None => machine.slot().call_on_thread("query", move |guarded, caller| {
                execute(guarded, &caller.timer(QUERY_TIME_SLICE))
            }),
        });
    }

    pub(crate) fn take_query_responses(&mut self) -> Option<QueryResponses> {
        let running_queries = &mut self.machine.as_mut()?.running_queries;
        running_queries.as_ref()?.take().inspect(|_| *running_queries = None)
    }

    // --- memory ---------------------------------------------------------------------------------------------

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.waiting.shrink();
    }
}

fn execute_query(machine: &dyn StateMachine, id: PartitionId, query: &QueryBody) -> Response {
    let execute = || match query {
        QueryBody::Encoded(query) => machine.query(query),
        QueryBody::Function(read) => {
            read(machine);
            Ok(Vec::new())
        }
    };
    // A query changes nothing, so a panic leaves the state intact. The rejection is final, so that the client does not
    // retry the query on the next node.
    let response = catch_unwind(AssertUnwindSafe(execute)).map_err(|panic| {
        let reason =
            format!("the state machine of partition {id} panicked on this query: {}", panic_message(&*panic));
        RequestError::invalid(InvalidReason::Other, reason)
    })?;
    match response {
        Ok(result) if result.len() > RESULT_BYTES_MAX => {
            Err(RequestError::TooLarge { bytes: result.len() as u64, limit: RESULT_BYTES_MAX as u64 })
        }
        Ok(result) => Ok(Reply::QueryResult { result: result.into() }),
        Err(MachineError::RetryAfter(delay)) => Err(RequestError::busy(delay)),
        Err(error) => {
            // The application's text may quote the query, so its length is bounded.
            let reason = format!("the state machine of partition {id} rejected the query: {error:.512}");
            Err(RequestError::invalid(InvalidReason::NotPermitted, reason))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mailbox::reply_to::ReplyTo;
    use crate::model::state_machine::{Applied, Entry, Result, Snapshot};
    use crate::replica::testing::{ID, entry_range, follower};
    use crate::services::ApplyThreads;
    use tidelog_types::Generation;

    /// A state machine on the shard whose result is the index of the entry. It fails at the given index.
    struct FailsAt(u64);

    impl StateMachine for FailsAt {
        fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
            let [entry] = batch else { unreachable!("a batch on the shard has one entry") };
            results.set(entry.offsets.start, [entry.index.0 as u8]);
            if entry.index.0 == self.0 { Err(MachineError::StopNode("as planned".into())) } else { Ok(()) }
        }

        fn snapshot(&mut self) -> Result<Snapshot> {
            unreachable!("no test takes a snapshot")
        }

        fn install(&mut self, _: Applied, _: &mut dyn std::io::Read) -> Result<()> {
            unreachable!("no test takes a snapshot")
        }

        fn runs_on_shard(&self) -> bool {
            true
        }
    }

    /// The time at which the clock of [`FakeHost`] stands still.
    const HOST_TIME: u64 = 5;
    /// No entry has the index 0.
    const NEVER_FAILS: FailsAt = FailsAt(0);

    #[derive(Default)]
    struct FakeHost {
        /// The index of each acknowledged entry, and its one-byte result if it has a result.
        results: Vec<(u64, Option<u8>)>,
        /// The number of *unknown outcome* responses.
        unknown_count: usize,
    }

    impl ApplierHost for FakeHost {
        fn precise_now(&self) -> Monotonic {
            Monotonic(HOST_TIME)
        }

        fn acknowledge(&mut self, position: Position, _: Waiter, results: RecordResults) {
            self.results.push((position.index.0, results.last().ok().map(|result| result[0])));
        }

        fn record_apply_time(&mut self, _: Duration) {}

        fn respond_unknown(&mut self, _: Waiter) {
            self.unknown_count += 1;
        }
    }

    /// Returns an applier with appends that wait for the entries 1 to 4, of which three are committed. It has applied
    /// as many as `deadline` allows.
    fn applier_after_apply(machine: FailsAt, deadline: u64) -> (Applier, FakeHost) {
        let lane = ApplyThreads::new(None, Default::default(), 0).lane(ID);
        let machine = Machine::new(Box::new(machine), lane, (0, ID), Default::default());
        let mut applier = Applier::new(Some(machine), Index::ZERO);
        let mut host = FakeHost::default();
        let replica = follower(|_| {});
        applier.start(&replica, Monotonic(0));
        for index in 1..=4 {
            let waiter = Waiter {
                reply_to: ReplyTo::Node,
                kind: AwaitedEntry::Append(crate::replica::testing::header(index).offsets()),
                request_count: 1,
                since: Monotonic(0),
            };
            applier.await_new(Position::new(Index(index), Generation(1)), waiter);
        }
        applier.on_committed(Index(3));
        let now_and_deadline = (Monotonic(0), Monotonic(deadline));
        applier.apply_range(
            (&replica, entry_range(1, 3)),
            now_and_deadline,
            &mut Results::default(),
            &mut host,
        );
        applier.acknowledge_unapplied(&replica, &mut host);
        (applier, host)
    }

    #[test]
    fn append_waits_for_result_until_leadership_is_lost() {
        let (mut applier, mut host) = applier_after_apply(NEVER_FAILS, HOST_TIME);
        assert_eq!(host.results, [(1, Some(1))], "the deadline passed after one entry");
        assert_eq!(applier.next_range(Index(3)).map(|(first, ..)| first), Some(Index(2)));
        applier.abandon_waiters(&mut host);
        assert_eq!((host.results, host.unknown_count), (vec![(1, Some(1)), (2, None), (3, None)], 1));
    }

    #[test]
    fn nothing_is_applied_or_acknowledged_after_failure() {
        let (mut applier, mut host) = applier_after_apply(FailsAt(2), HOST_TIME + 4);
        assert!(
            applier.machine_mut().unwrap().take_failure().is_some() && applier.next_range(Index(3)).is_none()
        );
        applier.abandon_waiters(&mut host);
        assert_eq!((host.results, host.unknown_count), (vec![(1, Some(1))], 3));
    }
}
