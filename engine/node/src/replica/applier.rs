//! The state machine of a replica, and the answers to appends.
//!
//! On a partition with a state machine an append is answered when its entry has been applied here, with the entry's result.
//! Without one it is answered when its entry is committed. An entry that is committed and will not be applied while its
//! appender waits is answered without a result. That happens if it was applied before a retry came, if it or an earlier
//! entry is damaged here, if the state machine has stopped or is rebuilt, or if this node stops leading first.

use super::Waiter;
use super::core_machine::CoreMachine;
use super::machine::Machine;
use super::slot::GuardedMachine;
use super::stall::CoreStall;
use super::waiters::WaitingList;
use crate::mailbox::inbox::RETRY_AFTER;
use crate::mailbox::life_cycle::words;
use crate::mailbox::marks::Marks;
use crate::model::state_machine::{Results, StateMachine};
use crate::request::{InvalidReason, NoResult, Reply, RequestError, Response, UnavailableReason};
use crate::services::CallHandle;
use bytes::Bytes;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use tidelog_consensus::Replica;
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::memory::Prefetch;
use tidelog_types::{Generation, Index, Monotonic, Offset, PartitionId, Position, record};
use tidelog_wal::RecordRun;

/// The number of appends that may wait for a partition's state machine. Further ones are told *busy*.
const WAITING_MAX: usize = 64 << 10;
/// The time after which no further query begins before the next batch of entries.
const QUERY_SLICE: Duration = Duration::from_millis(2);

/// The answers to queries, each with the number that its caller gave it, and the applied index that they reflect at least.
pub(super) type QueryAnswers = (Index, Vec<(u64, Response)>);

/// The state machine of one replica, if it has one, and the appends that wait for their answers.
pub(super) struct Applier {
    machine: Option<Box<HostedMachine>>,
    /// The last entry that the log cannot give to the state machine. Without one: everything that could have been applied.
    floor: Index,
    waiting: WaitingList<Waiter>,
}

/// A state machine, and what its replica keeps for it.
struct HostedMachine {
    machine: Machine,
    /// The queries that are with the apply threads.
    asking: Option<CallHandle<QueryAnswers>>,
    /// Whether a disk read for the state machine is in flight.
    reading: bool,
    /// The time at which the last batch went to the apply threads.
    batch_began: Monotonic,
}

/// The clock of an applier, and the receiver of its answers.
pub(super) trait ApplierHost {
    /// The time now, which moves within a turn.
    fn moment(&self) -> Monotonic;

    /// Answers a request whose entry is committed.
    fn acknowledge(&mut self, position: Position, waiter: Waiter, result: Result<Bytes, NoResult>);

    /// Tells a request that its outcome is unknown.
    fn give_up(&mut self, waiter: Waiter);

    /// Records the time that a batch of entries took in the state machine.
    fn applied_in(&mut self, time: Duration);
}

impl Applier {
    /// Creates the applier of a log whose entries up to `floor` were removed.
    pub(super) fn new(machine: Option<Machine>, floor: Index) -> Applier {
        let machine = machine.map(|machine| {
            Box::new(HostedMachine { machine, asking: None, reading: false, batch_began: Monotonic(0) })
        });
        let mut applier = Applier { machine, floor, waiting: WaitingList::new() };
        applier.skip_to(floor);
        applier
    }

    pub(super) fn machine(&self) -> Option<&Machine> {
        self.machine.as_ref().map(|it| &it.machine)
    }

    /// The state machine of the consistent core, if this replica has it and it can be read.
    pub(super) fn core_machine(&self) -> Option<&CoreMachine> {
        let machine: &dyn Any = self.machine().filter(|_| !self.is_unavailable())?.on_shard()?;
        machine.downcast_ref()
    }

    pub(super) fn machine_mut(&mut self) -> Option<&mut Machine> {
        self.machine.as_mut().map(|it| &mut it.machine)
    }

    /// Returns the state machine, for reuse when the shard reopens its WAL.
    pub(super) fn into_machine(self) -> Option<Machine> {
        self.machine.map(|it| it.machine)
    }

    /// See [`Machine::is_unavailable`].
    pub(super) fn is_unavailable(&self) -> bool {
        self.machine().is_some_and(|machine| machine.is_unavailable(self.floor))
    }

    /// See [`Machine::is_stopped`].
    pub(super) fn is_stopped(&self) -> bool {
        self.machine().is_some_and(Machine::is_stopped)
    }

    /// See [`Machine::is_restoring`].
    pub(super) fn is_restoring(&self) -> bool {
        self.machine().is_some_and(|machine| machine.is_restoring(self.floor))
    }

    /// Whether the state machine [lacks](Machine::lacks) a snapshot, or may turn out to when it is open, or would
    /// after a restart.
    pub(super) fn lacks(&self, replica: &Replica) -> bool {
        self.machine().is_some_and(|machine| {
            let mark = replica.log().snapshot().index;
            machine.lacks(mark, self.floor)
                || machine.is_opening() && mark < self.floor
                || machine.has_unmarked()
        })
    }

    /// See [`Machine::trouble`].
    pub(super) fn trouble(&self, replica: &Replica) -> Option<String> {
        self.machine()?.trouble(replica.log().snapshot().index, self.floor)
    }

    /// The last entry that the state machine has, or that it will get with a snapshot.
    pub(super) fn reached(&self) -> Index {
        self.machine().map_or(self.floor, |machine| machine.applied().max(self.floor))
    }

    /// The applied index as readers see it. After a restart, the state machine itself may be ahead of the marks.
    #[inline(always)]
    pub(super) fn applied(&self, replica: &Replica) -> Index {
        if self.machine.is_none() {
            return self.floor;
        }
        let marks = replica.marks();
        self.reached().min(marks.high_water.min(marks.durable))
    }

    /// The last entry that the state machine does not need after a restart.
    pub(super) fn flushed(&self, replica: &Replica) -> Index {
        self.machine().map_or(Index::ZERO, |machine| machine.flushed(replica.log().snapshot().index))
    }

    /// The marks of the log and of the state machine, as readers see them.
    #[inline(always)]
    pub(super) fn marks(&self, replica: &Replica) -> Marks {
        let (m, applied) = (replica.marks(), self.applied(replica));
        // A committed log start counts for readers also where entries below it are still held.
        let first_readable = replica.status().log_start.max(m.low_water);
        let (low_water, flushed) = (m.low_water, self.flushed(replica));
        Marks { low_water, first_readable, flushed, applied, durable: m.durable, high_water: m.high_water }
    }

    /// The offset after the last applied record. Returns `None` without a state machine.
    pub(super) fn applied_end(&self) -> Option<Offset> {
        self.machine().map(Machine::end)
    }

    // --- waiting appends ------------------------------------------------------------------------------------

    /// The number of requests that wait for their entries.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the answer to an append that the state machine could not take: it is far behind, or applies nothing. The
    /// consistent core has rules of its own.
    #[inline]
    pub(super) fn refusal(&self, id: PartitionId, replica: &Replica) -> Option<RequestError> {
        self.machine().filter(|_| id != PartitionId::CORE)?;
        let why = self.trouble(replica).map(|why| format!("the state machine of partition {id} {why}"));
        why.map(|why| RequestError::unavailable(UnavailableReason::Other, why))
            .or_else(|| (self.waiting() >= WAITING_MAX).then(|| RequestError::busy(RETRY_AFTER)))
    }

    /// Keeps a request until the entry that was just proposed for it is committed and applied.
    pub(super) fn await_new(&mut self, position: Position, waiter: Waiter) {
        self.waiting.push(position, waiter);
    }

    /// Keeps a retried request whose entry is already in the log of the leader of `generation`.
    pub(super) fn await_known(&mut self, generation: Generation, position: Position, waiter: Waiter) {
        self.waiting.attach(generation, position, waiter);
    }

    /// The time of the oldest proposal that this high-water mark commits.
    #[inline]
    pub(super) fn proposed_at(&self, high_water: Index) -> Option<Monotonic> {
        self.waiting.first_uncommitted(high_water).map(|waiter| waiter.since)
    }

    /// Records that the entries up to `high_water` are committed.
    pub(super) fn committed(&mut self, high_water: Index) {
        self.waiting.committed(high_water);
    }

    /// Whether a request waits although its entry is committed.
    #[inline]
    pub(super) fn has_committed_waiters(&self) -> bool {
        !self.waiting.is_empty() && self.waiting.has_waiter_up_to(self.waiting.committed_to())
    }

    /// Answers the appends whose entries are committed but will not be applied while they wait.
    pub(super) fn answer_unapplied(&mut self, replica: &Replica, host: &mut impl ApplierHost) {
        if self.waiting.is_empty() {
            return;
        }
        let committed = self.waiting.committed_to();
        let to = match self.machine() {
            // The waiters get *unknown* when the node ends.
            Some(machine) if machine.has_failed() => return,
            Some(machine) => {
                let next = self.reached().next();
                let is_damaged = !self.is_restoring() && replica.log().damaged_from(next) == Some(next);
                let is_stuck = is_damaged || self.trouble(replica).is_some();
                if is_stuck { committed } else { machine.applied().min(committed) }
            }
            None => committed,
        };
        if self.machine.is_none() && !replica.status().environment.is_plain {
            self.waiting.take(to, |position, waiter| {
                host.acknowledge(position, waiter, Err(NoResult::NoStateMachine))
            });
        } else {
            self.answer_late(to, NoResult::NotApplied, host);
        }
    }

    /// Answers the requests up to `last` with the results that are kept. `otherwise` applies without a state machine.
    #[inline(never)]
    fn answer_late(&mut self, last: Index, otherwise: NoResult, host: &mut impl ApplierHost) {
        let result =
            |position| self.machine.as_ref().map_or(Err(otherwise), |it| it.machine.result_of(position));
        self.waiting.take(last, |position, waiter| {
            // Only a leader that knew of no state machine has packed appends.
            let result =
                if waiter.origin.requests() > 1 { Err(NoResult::NoStateMachine) } else { result(position) };
            host.acknowledge(position, waiter, result);
        });
    }

    /// Answers all waiting appends when leadership is lost or the WAL closes. Committed appends get their position, and
    /// the others get *unknown*.
    pub(super) fn abandon(&mut self, host: &mut impl ApplierHost) {
        if !self.machine().is_some_and(Machine::has_failed) {
            self.answer_late(self.waiting.committed_to(), NoResult::NoStateMachine, host);
        }
        self.waiting.abandon(|waiter| host.give_up(waiter));
    }

    /// Answers the requests for the entries up to `last`, with their results if those are in `results`.
    fn answer(&mut self, last: Index, results: &Results, host: &mut impl ApplierHost) {
        let Some(held) = &mut self.machine else { return };
        // A batch may have begun before the WAL was reopened, and its entries be committed only in the earlier log.
        self.waiting.take(last.min(self.waiting.committed_to()), |position, waiter| {
            let index = position.index;
            let result = results.get(index).map(Bytes::copy_from_slice).ok_or(NoResult::TooLarge);
            host.acknowledge(
                position,
                waiter,
                if results.has(index) { result } else { held.machine.result_of(position) },
            );
        });
    }

    // --- applying -------------------------------------------------------------------------------------------

    /// The last entry that was applied or, during a stall, scanned.
    pub(super) fn processed_to(&self) -> Index {
        self.machine().map_or(self.floor, |machine| machine.processed_to().max(self.floor))
    }

    /// Lets the state machine of a new replica begin to restore its state. No request waits for it yet.
    pub(super) fn start(&mut self, replica: &Replica, now: Monotonic) {
        let floor = self.floor;
        self.machine_mut().map(|machine| machine.advance(replica, floor, now));
    }

    /// See [`Machine::advance`]. Answers the appends of a batch that has ended.
    pub(super) fn advance(&mut self, replica: &Replica, now: Monotonic, host: &mut impl ApplierHost) {
        let floor = self.floor;
        let Some(HostedMachine { machine, batch_began, .. }) = self.machine.as_deref_mut() else { return };
        if let Some(results) = machine.advance(replica, floor, now) {
            host.applied_in(now.since(*batch_began));
            let last = machine.applied();
            self.answer(last, &results, host);
        }
    }

    /// See [`Machine::next_run`].
    pub(super) fn next_run(&self, limit: Index) -> Option<(Index, Index, usize)> {
        self.machine.as_ref().filter(|it| !it.reading)?.machine.next_run(self.floor, limit)
    }

    /// Records whether a disk read for the next run is in flight.
    pub(super) fn set_reading(&mut self, reading: bool) {
        self.machine.iter_mut().for_each(|it| it.reading = reading);
    }

    /// Whether a run that was read from the disk is still the next one.
    pub(super) fn is_next(&self, run: &RecordRun) -> bool {
        self.next_run(run.last).is_some_and(|(first, ..)| first == run.first)
    }

    /// Gives the entries of a run to the state machine. On the shard, it applies them and answers their appends, and
    /// stops after the entry that ends at `until` or later. Returns the record bytes that the shard has applied.
    pub(super) fn apply_run(
        &mut self,
        (replica, run): (&Replica, RecordRun),
        (now, until): (Monotonic, Monotonic),
        results: &mut Results,
        host: &mut impl ApplierHost,
    ) -> usize {
        let (mut bytes, begun) = (0, host.moment());
        if let Some(machine) = self.machine_mut()
            && let Some(awaited) = machine.awaited(replica)
        {
            machine.begin_import(run, awaited);
            return 0;
        }
        if let Some(held) = self.machine.as_mut().filter(|held| held.machine.on_shard().is_none()) {
            held.batch_began = now;
            held.machine.begin_batch(run, now);
            return 0;
        }
        for record in record::in_pieces(&run.pieces) {
            let (header, _, payload) = record.expect("runs hold verified records");
            let machine = self.machine_mut().expect("only called with a state machine");
            if !machine.apply_on_shard((&header, payload), results, (replica, now)) {
                break;
            }
            if self.waiting.has_waiter_up_to(header.index) {
                self.answer(header.index, results, host);
            }
            bytes += header.record_bytes();
            if host.moment() >= until {
                break;
            }
        }
        let took = host.moment().since(begun);
        host.applied_in(took);
        self.machine_mut().into_iter().for_each(|machine| machine.note_pace(took));
        bytes
    }

    /// Records that the entries up to `limit` could have been applied by now.
    pub(super) fn note_applicable(&mut self, limit: Index) {
        if self.machine.is_none() {
            self.floor = self.floor.max(limit);
        }
    }

    /// Records that a peer's snapshot or base has replaced the entries up to `covered`.
    pub(super) fn skip_to(&mut self, covered: Index) {
        if let Some(machine) = self.machine_mut() {
            machine.skip_to(covered);
            self.floor = self.floor.max(covered);
        }
    }

    /// The stall of the consistent core's state machine, if it has failed at an entry.
    pub(super) fn stall(&self) -> Option<&CoreStall> {
        self.machine()?.stall()
    }

    /// See [`Machine::wants_transfer`].
    pub(super) fn wants_transfer(&mut self, replica: &Replica, now: Monotonic) -> bool {
        let (mark, floor) = (replica.log().snapshot().index, self.floor);
        self.machine_mut().is_some_and(|machine| machine.wants_transfer(mark, floor, now))
    }

    // --- queries --------------------------------------------------------------------------------------------

    /// Answers a query at once. Returns `None` if it must wait for the state machine or for an apply thread.
    pub(super) fn answer_query(&self, id: PartitionId, query: &[u8]) -> Option<Response> {
        let Some(machine) = self.machine() else {
            let why = format!("partition {id} has no state machine on this node");
            return Some(Err(RequestError::invalid(InvalidReason::NotPermitted, why)));
        };
        Some(answer_of(machine.on_shard().filter(|_| !self.is_unavailable())?, id, query))
    }

    /// Whether [`Self::ask`] may be called now.
    pub(super) fn may_ask(&self) -> bool {
        self.machine.as_ref().is_some_and(|it| it.asking.is_none()) && !self.is_unavailable()
    }

    /// Queues numbered queries. [`Self::take_answers`] returns their answers.
    pub(super) fn ask(&mut self, id: PartitionId, queries: Vec<(u64, Bytes)>) {
        let Some(HostedMachine { machine, asking, .. }) = self.machine.as_deref_mut() else { return };
        let applied = machine.applied();
        let answer = move |guarded: &mut GuardedMachine, is_over: &dyn Fn() -> bool| {
            let mut answers = Vec::new();
            // The other queries stay in their queue, as do those of a state that has just failed.
            for (number, query) in queries.iter().filter(|_| guarded.check().is_ok()) {
                answers.push((*number, answer_of(&*guarded.machine, id, query)));
                if is_over() {
                    break;
                }
            }
            (applied, answers)
        };
        *asking = Some(match machine.on_shard() {
            Some(_) => machine.slot().call("query", move |guarded| answer(guarded, &|| false)),
            None => machine
                .slot()
                .call_on_thread("query", move |guarded, caller| answer(guarded, &caller.timer(QUERY_SLICE))),
        });
    }

    pub(super) fn take_answers(&mut self) -> Option<QueryAnswers> {
        let asking = &mut self.machine.as_mut()?.asking;
        asking.as_ref()?.take().inspect(|_| *asking = None)
    }

    // --- memory ---------------------------------------------------------------------------------------------

    /// Prefetches the memory that the next entry touches.
    #[inline]
    pub(super) fn prefetch<P: Prefetch>(&self) {
        self.waiting.prefetch::<P>();
    }

    /// Frees unused memory.
    pub(super) fn shrink(&mut self) {
        self.waiting.shrink();
    }
}

fn answer_of(machine: &dyn StateMachine, id: PartitionId, query: &[u8]) -> Response {
    let mut answer = Vec::new();
    // A query changes nothing. The refusal is final, so that the client does not carry it to the next node.
    let is_understood =
        catch_unwind(AssertUnwindSafe(|| machine.query(query, &mut answer))).map_err(|panic| {
            let why =
                format!("the state machine of partition {id} has panicked at this query: {}", words(&*panic));
            RequestError::invalid(InvalidReason::Other, why)
        })?;
    if !is_understood {
        let why = format!("the state machine of partition {id} does not answer this question");
        Err(RequestError::invalid(InvalidReason::NotPermitted, why))
    } else if answer.len() > RESULT_BYTES_MAX {
        Err(RequestError::TooLarge { bytes: answer.len() as u64, limit: RESULT_BYTES_MAX as u64 })
    } else {
        Ok(Reply::Answer { answer: answer.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mailbox::origin::Origin;
    use crate::model::state_machine::{Applied, Entry, MachineError, Result, Snapshot};
    use crate::replica::AwaitedEntry;
    use crate::replica::testing::{ID, follower, run};
    use crate::services::ApplyThreads;

    /// A state machine on the shard whose result is the index of the entry. It fails at the given index.
    struct FailsAt(u64);

    impl StateMachine for FailsAt {
        fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
            let [entry] = batch else { unreachable!("a batch on the shard has one entry") };
            results.set(entry, [entry.index.0 as u8]);
            if entry.index.0 == self.0 { Err(MachineError::StopNode("as planned".into())) } else { Ok(()) }
        }

        fn snapshot(&mut self) -> std::io::Result<Snapshot> {
            unreachable!("no test takes a snapshot")
        }

        fn install(&mut self, _: Applied, _: &mut dyn std::io::Read) -> Result<()> {
            unreachable!("no test takes a snapshot")
        }

        fn runs_on_shard(&self) -> bool {
            true
        }
    }

    #[derive(Default)]
    struct FakeHost {
        results: Vec<(u64, Option<u8>)>,
        unknown: usize,
    }

    impl ApplierHost for FakeHost {
        fn moment(&self) -> Monotonic {
            Monotonic(5)
        }

        fn acknowledge(
            &mut self,
            position: Position,
            _: Waiter,
            result: std::result::Result<Bytes, NoResult>,
        ) {
            self.results.push((position.index.0, result.ok().map(|result| result[0])));
        }

        fn applied_in(&mut self, _: Duration) {}

        fn give_up(&mut self, _: Waiter) {
            self.unknown += 1;
        }
    }

    /// An applier with appends that wait for the entries 1 to 4, of which three are committed. It has applied those up to
    /// the time `until`.
    fn applied(machine: FailsAt, until: u64) -> (Applier, FakeHost) {
        let lane = ApplyThreads::new(None, Default::default()).lane(ID);
        let machine = Machine::new(Box::new(machine), lane, (0, ID), Default::default());
        let (mut applier, mut told, replica) =
            (Applier::new(Some(machine), Index::ZERO), FakeHost::default(), follower(|_| {}));
        applier.start(&replica, Monotonic(0));
        for index in 1..=4 {
            let waiter = Waiter {
                origin: Origin::Node,
                asked: AwaitedEntry::Append(Default::default()),
                requests: 1,
                since: Monotonic(0),
            };
            applier.await_new(Position::new(Index(index), Generation(1)), waiter);
        }
        applier.committed(Index(3));
        let times = (Monotonic(0), Monotonic(until));
        applier.apply_run((&replica, run(1, 3)), times, &mut Results::default(), &mut told);
        applier.answer_unapplied(&replica, &mut told);
        (applier, told)
    }

    #[test]
    fn an_append_waits_for_its_result_until_the_leadership_is_lost() {
        let (mut applier, mut told) = applied(FailsAt(0), 5);
        assert_eq!(told.results, [(1, Some(1))], "the time was up after one entry");
        assert_eq!(applier.next_run(Index(3)).map(|(first, ..)| first), Some(Index(2)));
        applier.abandon(&mut told);
        assert_eq!((told.results, told.unknown), (vec![(1, Some(1)), (2, None), (3, None)], 1));
    }

    #[test]
    fn nothing_is_applied_or_acknowledged_after_a_failure() {
        let (mut applier, mut told) = applied(FailsAt(2), 9);
        assert!(
            applier.machine_mut().unwrap().take_failure().is_some() && applier.next_run(Index(3)).is_none()
        );
        applier.abandon(&mut told);
        assert_eq!((told.results, told.unknown), (vec![(1, Some(1))], 3));
    }
}
