//! The state machine of a replica, and the answers to appends.
//!
//! On a partition with a state machine an append is answered when its entry has been applied here, with the
//! result of its last record. Without one it is answered when its entry is committed. An entry that is committed and will not be
//! applied while its appender waits is answered without a result. That happens if it was applied before a retry came,
//! if it or an earlier entry is damaged here, or if this node stops leading first.
//!
//! A state machine that was attached while the node runs may be far behind. Until it has caught up, appends
//! do not wait for it: they are answered as on a partition without one.

use super::apply_share::Pace;
use super::core_machine::CoreMachine;
use super::stall::Stall;
use super::waiters::WaitingList;
use super::{Restore, Start, Waiter, refuse_ahead};
use crate::mailbox::machine::{Detached, MachineError, MachineRefusal};
use crate::model::error::{Error, RecoveryReason};
use crate::model::state_machine::{Applied, Fatal, SnapshotView, StateMachine};
use crate::request::{InvalidReason, Reply, RequestError, Response, UnavailableReason};
use bytes::Bytes;
use std::any::Any;
use std::time::Duration;
use tidelog_consensus::Replica;
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::memory::Prefetch;
use tidelog_types::{
    Generation, Index, Monotonic, Offset, PartitionId, Position, RecordHeader, RecordKind, record,
};
use tidelog_wal::Run;

/// The state machine of one replica, if it has one, and the appends that wait for their answers.
pub(super) struct Applier {
    machine: Option<Box<Machine>>,
    /// The state machine that a snapshot replaces, kept until the installation takes effect.
    replaced: Option<Box<Machine>>,
    /// The applied index of a replica without a state machine: everything that could have been applied.
    applied: Index,
    /// Whether a disk read for the state machine is in flight.
    reading: bool,
    waiting: WaitingList<Waiter>,
}

/// The clock of an applier, and the receiver of its answers.
pub(super) trait Host {
    /// The time now, which moves within a turn.
    fn moment(&self) -> Monotonic;

    /// Answers a request whose entry is committed.
    fn acknowledge(&mut self, position: Position, waiter: Waiter, result: Option<Bytes>);

    /// Tells a request that its outcome is unknown.
    fn give_up(&mut self, waiter: Waiter);
}

impl Applier {
    /// Creates the applier of a log whose entries up to `applied` were applied earlier.
    pub(super) fn new(machine: Option<Machine>, applied: Index) -> Applier {
        Applier {
            machine: machine.map(Box::new),
            replaced: None,
            applied,
            reading: false,
            waiting: WaitingList::new(),
        }
    }

    pub(super) fn machine(&self) -> Option<&Machine> {
        self.machine.as_deref()
    }

    /// Whether the state machine is being restored from a snapshot, or waits for one.
    pub(super) fn is_away(&self) -> bool {
        self.machine().is_some_and(Machine::is_away)
    }

    /// Returns the state machine, for reuse when the shard reopens its WAL.
    pub(super) fn into_machine(self) -> Option<Machine> {
        self.replaced.or(self.machine).map(|machine| *machine)
    }

    /// The applied index as readers see it. After a restart, the state machine itself may be ahead of the marks.
    pub(super) fn applied(&self, replica: &Replica) -> Index {
        self.machine().map_or(self.applied, |machine| {
            let marks = replica.marks();
            machine.applied.min(marks.high_water.min(marks.durable))
        })
    }

    /// The offset after the last applied record, or a lower bound if none was applied since a snapshot or a start.
    /// Returns `None` without a state machine.
    pub(super) fn applied_end(&self, replica: &Replica) -> Option<Offset> {
        Some(self.machine()?.end.max(replica.log().end_at_least(self.applied(replica))))
    }

    // --- waiting appends ------------------------------------------------------------------------------------

    /// The number of requests that wait for their entries.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Keeps a request until the entry that was just proposed for it is committed and applied.
    pub(super) fn await_new(&mut self, position: Position, waiter: Waiter) {
        self.waiting.push(position, waiter);
    }

    /// Keeps a retried request whose entry is already in the log of the leader of `generation`.
    pub(super) fn await_known(&mut self, generation: Generation, position: Position, waiter: Waiter) {
        self.waiting.attach(generation, position, waiter);
    }

    /// Records that the entries up to `high_water` are committed.
    pub(super) fn committed(&mut self, high_water: Index) {
        self.waiting.committed(high_water);
    }

    /// Answers the appends whose entries are committed but will not be applied while they wait.
    pub(super) fn answer_unapplied(&mut self, replica: &Replica, host: &mut impl Host) {
        if self.waiting.is_empty() {
            return;
        }
        let committed = self.waiting.committed_to();
        let to = match &self.machine {
            // The waiters get *unknown* when the node ends.
            Some(machine) if machine.failed => return,
            Some(machine) if machine.catches_up => committed,
            Some(machine) => {
                let next = machine.applied.next();
                let is_stuck = replica.log().damaged_from(next) == Some(next);
                if is_stuck { committed } else { machine.applied.min(committed) }
            }
            None => committed,
        };
        self.waiting.take(to, |position, waiter| host.acknowledge(position, waiter, None));
    }

    /// Answers all waiting appends when leadership is lost or the WAL closes. Committed appends get their position, and
    /// the others get *unknown*.
    pub(super) fn abandon(&mut self, host: &mut impl Host) {
        if self.machine.as_ref().is_none_or(|machine| !machine.failed) {
            let committed = self.waiting.committed_to();
            self.waiting.take(committed, |position, waiter| host.acknowledge(position, waiter, None));
        }
        self.waiting.abandon(|waiter| host.give_up(waiter));
    }

    // --- applying -------------------------------------------------------------------------------------------

    /// The last entry that was applied or, during a stall, scanned.
    pub(super) fn seen_to(&self) -> Index {
        self.machine().map_or(self.applied, Machine::seen_to)
    }

    /// The first index and the maximum bytes of the next run, if the state machine can take entries up to `limit` now.
    pub(super) fn next_run(&self, limit: Index) -> Option<(Index, usize)> {
        let machine = self.machine().filter(|machine| machine.may_apply() && !self.reading)?;
        Some((machine.seen_to().next(), machine.pace.bytes())).filter(|(first, _)| *first <= limit)
    }

    /// Records whether a disk read for the next run is in flight.
    pub(super) fn set_reading(&mut self, reading: bool) {
        self.reading = reading;
    }

    /// Whether a run that was read from the disk is still the next one.
    pub(super) fn is_next(&self, run: &Run) -> bool {
        self.machine().is_some_and(|machine| machine.may_apply() && run.first == machine.seen_to().next())
    }

    /// Applies the entries of a run and answers their appends. It stops after the entry that ends at `until` or later.
    /// Returns the record bytes that were applied, and the error if the state machine has failed.
    pub(super) fn apply_run(
        &mut self,
        id: PartitionId,
        run: &Run,
        (now, until): (Monotonic, Monotonic),
        result: &mut Vec<u8>,
        host: &mut impl Host,
    ) -> (usize, Option<Error>) {
        let machine = self.machine.as_mut().expect("only called with a state machine");
        let mut bytes = 0;
        for record in record::in_pieces(&run.pieces) {
            let (header, _, payload) = record.expect("runs hold verified records");
            let answers = match machine.take(&header, payload, result) {
                Ok(answers) => answers,
                Err(why) if id == PartitionId::CORE => {
                    machine.stall = Some(Box::new(Stall::begin(header.index, &why, now)));
                    false
                }
                Err(why) => {
                    machine.failed = true;
                    let why = why.to_string();
                    return (bytes, Some(Error::StateMachine { partition: id, index: header.index, why }));
                }
            };
            if self.waiting.has_waiter_up_to(header.index) {
                let sent = if answers { machine.sent(id, header.index, result) } else { None };
                self.waiting.take(header.index, |position, waiter| {
                    let own = sent.clone().filter(|_| position.index == header.index);
                    host.acknowledge(position, waiter, own);
                });
            }
            bytes += header.record_bytes();
            if host.moment() >= until {
                break;
            }
        }
        (bytes, None)
    }

    /// Adapts the size of the next run to the duration of the last one.
    pub(super) fn note_pace(&mut self, took: Duration) {
        if let Some(machine) = &mut self.machine {
            machine.pace.note(took);
        }
    }

    /// Records that the entries up to `limit` could have been applied by now.
    pub(super) fn note_applicable(&mut self, limit: Index) {
        match &mut self.machine {
            None => self.applied = self.applied.max(limit),
            Some(machine) if machine.may_apply() && machine.applied >= limit => machine.catches_up = false,
            Some(_) => {}
        }
    }

    /// Answers a query from the state machine's current state.
    pub(super) fn answer_query(&self, id: PartitionId, query: &[u8]) -> Response {
        let Some(machine) = &self.machine else {
            let why = format!("partition {} has no state machine on this node", id);
            return Err(RequestError::invalid(InvalidReason::NotPermitted, why));
        };
        if machine.is_away() {
            let why = format!("the state machine of partition {} is being restored", id);
            return Err(RequestError::unavailable(UnavailableReason::Opening, why));
        }
        match machine.query(query) {
            Some(answer) if answer.len() <= RESULT_BYTES_MAX => Ok(Reply::Answer { answer: answer.into() }),
            Some(answer) => {
                Err(RequestError::TooLarge { bytes: answer.len() as u64, limit: RESULT_BYTES_MAX as u64 })
            }
            None => {
                let why = format!("the state machine of partition {} does not answer this question", id);
                Err(RequestError::invalid(InvalidReason::NotPermitted, why))
            }
        }
    }

    /// The stall of the consistent core's state machine, if it has failed at an entry.
    pub(super) fn stall(&self) -> Option<&Stall> {
        self.machine()?.stall.as_deref()
    }

    /// Returns whether a leader is to try a transfer now because of a stall. If so, schedules the next attempt.
    pub(super) fn wants_transfer(&mut self, now: Monotonic) -> bool {
        self.machine
            .as_mut()
            .and_then(|machine| machine.stall.as_mut())
            .is_some_and(|stall| stall.transfers(now))
    }

    /// A leader has every committed entry. A state machine that was exempt in [`refuse_ahead`] and is still ahead
    /// holds the state of another log. Returns the error with which the node then ends, before it acknowledges an entry
    /// that is never applied.
    pub(super) fn check_new_leader(&mut self, partition: PartitionId, replica: &Replica) -> Option<Error> {
        let machine = self.machine.as_mut().filter(|_| replica.is_leader())?;
        // The last entry is the first one of this leadership.
        let (applied, last) = (machine.durable(), replica.log().last().index.prev());
        if applied <= last.max(replica.marks().high_water) {
            return None;
        }
        machine.failed = true;
        let why = MachineRefusal::Ahead { partition, applied, last }.to_string();
        Some(Error::recovery(RecoveryReason::StateMachine, why))
    }

    // --- attachment and snapshots ---------------------------------------------------------------------------

    /// Attaches a state machine, which begins to catch up. If it needs the snapshot first, it is returned in a
    /// `Restore` order, and [`Self::come_back`] completes the attachment.
    pub(super) fn attach(
        &mut self,
        (cluster_here, partition): (u32, PartitionId),
        replica: &Replica,
        snapshot_every: u64,
        machine: Detached,
    ) -> Result<Option<Restore>, MachineError> {
        let start = match machine.of {
            _ if self.machine.is_some() => Err(MachineRefusal::Occupied(partition)),
            Some((cluster, of)) if (cluster, of) != (cluster_here, partition) => {
                Err(MachineRefusal::OtherLog(of))
            }
            _ => refuse_ahead(partition, replica, machine.applied)
                .and_then(|()| Start::of(partition, replica, machine.applied)),
        };
        match start {
            Err(reason) => Err(MachineError::new(reason, Some(machine))),
            Ok(Start::Snapshot(covered)) => {
                tracing::info!(%partition, covered = %covered.index, "a state machine is attached: its snapshot is read");
                self.machine = Some(Box::new(Machine::away(covered.index)));
                Ok(Some(Restore { partition, covered, machine: machine.machine }))
            }
            Ok(Start::Log) => {
                tracing::info!(%partition, applied = %machine.applied, "a state machine is attached");
                let mut attached = Machine::attached(machine.machine, machine.applied);
                // The log no longer has the entries that a restart would need, so a snapshot is due at once.
                if attached.durable().max(replica.log().snapshot().index).next() < replica.marks().low_water {
                    attached.bytes = snapshot_every;
                }
                self.machine = Some(Box::new(attached));
                Ok(None)
            }
        }
    }

    /// Puts a restored state machine into the place that is kept for it, if there is one.
    pub(super) fn come_back(&mut self, restored: Box<dyn StateMachine>) {
        if let Some(machine) = &mut self.machine {
            machine.come_back(restored);
        }
    }

    /// Takes the state machine away. The applied index does not fall.
    pub(super) fn remove(&mut self, replica: &Replica) -> Option<Machine> {
        self.applied = self.applied.max(self.applied(replica));
        self.machine.take().map(|machine| *machine)
    }

    /// Asks the state machine, if there is one, for a snapshot of what is applied now.
    pub(super) fn snapshot(&mut self) -> Option<std::io::Result<SnapshotView>> {
        let machine = self.machine.as_mut()?;
        Some(machine.view().inspect(|_| machine.bytes = 0))
    }

    /// Sets the state machine aside if it is behind a peer's snapshot or base up to `covered`.
    pub(super) fn replace_if_behind(&mut self, covered: Index) {
        if self.machine().is_some_and(|machine| machine.applied < covered) {
            let behind = self.machine.replace(Box::new(Machine::away(covered)));
            self.replaced = self.replaced.take().or(behind);
        }
    }

    pub(super) fn has_replaced(&self) -> bool {
        self.replaced.is_some()
    }

    /// Returns the state machine that was set aside, to be restored from the snapshot.
    pub(super) fn take_replaced(&mut self) -> Option<Box<dyn StateMachine>> {
        self.replaced.take()?.into_inner()
    }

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

/// A state machine and its applied index, which may be ahead of a mark that restarted at its last durable hint.
pub(crate) struct Machine {
    /// `None` while it is being restored from a snapshot elsewhere ([`crate::snapshot::Restores`]).
    machine: Option<Box<dyn StateMachine>>,
    applied: Index,
    /// The offset after the last record that this process has given to it.
    end: Offset,
    /// Record bytes applied since the last snapshot began.
    bytes: u64,
    pace: Pace,
    /// Whether a result over the size limit was already logged.
    told_of_long: bool,
    /// Whether the state machine has failed. It then gets no further entries.
    failed: bool,
    /// Set if this is the consistent core's state machine and it has failed at an entry.
    stall: Option<Box<Stall>>,
    /// Whether it was attached to a running partition and has not yet applied everything committed.
    catches_up: bool,
}

impl Machine {
    /// Wraps a state machine that this process has given no entry yet.
    pub(crate) fn new(machine: Box<dyn StateMachine>) -> Machine {
        let applied = machine.applied();
        Machine { machine: Some(machine), catches_up: false, ..Machine::away(applied) }
    }

    /// Wraps a state machine that is attached to a running partition and catches up from `applied`.
    fn attached(machine: Box<dyn StateMachine>, applied: Index) -> Machine {
        Machine { machine: Some(machine), ..Machine::away(applied) }
    }

    /// Creates the placeholder of a state machine that is being restored from the snapshot that covers `covered`. The
    /// log retains the entries after that index.
    fn away(covered: Index) -> Machine {
        Machine {
            machine: None,
            applied: covered,
            end: Offset::ZERO,
            bytes: 0,
            pace: Pace::default(),
            told_of_long: false,
            failed: false,
            stall: None,
            catches_up: true,
        }
    }

    /// Whether the state machine is being restored elsewhere.
    pub(crate) fn is_away(&self) -> bool {
        self.machine.is_none()
    }

    /// Installs the restored state machine.
    pub(crate) fn come_back(&mut self, machine: Box<dyn StateMachine>) {
        assert!(self.is_away(), "only one state machine is restored for a partition");
        self.machine = Some(machine);
    }

    /// Returns the state machine, unless it is being restored elsewhere.
    pub(super) fn into_inner(self) -> Option<Box<dyn StateMachine>> {
        self.machine
    }

    /// The record bytes applied since the last snapshot began.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    fn may_apply(&self) -> bool {
        !self.failed && !self.is_away()
    }

    /// Records that the state machine was restored from a snapshot up to `covered`.
    pub(crate) fn restored(&mut self, covered: Index) {
        self.applied = covered;
    }

    /// The last entry that was given to the state machine.
    pub(crate) fn applied(&self) -> Index {
        self.applied
    }

    /// The last entry that the state machine has made durable itself.
    pub(crate) fn durable(&self) -> Index {
        self.machine.as_ref().map_or(Index::ZERO, |machine| machine.applied())
    }

    fn view(&mut self) -> std::io::Result<SnapshotView> {
        match &mut self.machine {
            Some(machine) => machine.snapshot(),
            None => Err(std::io::Error::other("it is being restored")),
        }
    }

    /// The state machine, unless it is being restored elsewhere.
    pub(crate) fn inner(&mut self) -> Option<&mut dyn StateMachine> {
        self.machine.as_deref_mut()
    }

    /// A shared reference to the state machine, unless it is being restored elsewhere.
    pub(super) fn seen(&self) -> Option<&dyn StateMachine> {
        self.machine.as_deref()
    }

    /// Queries the state machine. Returns `None` if it is being restored elsewhere, or does not answer the query.
    fn query(&self, query: &[u8]) -> Option<Vec<u8>> {
        let mut answer = Vec::new();
        self.machine.as_ref()?.query(query, &mut answer).then_some(answer)
    }

    /// The last entry that was applied or, during a stall, scanned.
    fn seen_to(&self) -> Index {
        self.stall.as_ref().map_or(self.applied, |stall| stall.scanned())
    }

    /// Scans the next entry during a stall. Returns whether the state machine resumes with this entry.
    #[cold]
    fn resumes_at(&mut self, header: &RecordHeader, payload: &[u8]) -> bool {
        let Some(stall) = self.stall.take_if(|stall| stall.ends_with(header, payload)) else { return false };
        tracing::warn!(first = %stall.index(), last = %header.index.prev(), "the consistent core skips these entries");
        let core = self.inner().and_then(|machine| (machine as &mut dyn Any).downcast_mut::<CoreMachine>());
        core.expect("only the consistent core stalls").skip(stall.index());
        // A snapshot is due at once: after an update, a start could apply the skipped entries.
        (self.applied, self.bytes) = (header.index.prev(), u64::MAX / 2);
        true
    }

    /// Applies the records of the next entry. Returns whether there were any. The result of the last one is then in
    /// `result`.
    fn take(&mut self, header: &RecordHeader, payload: &[u8], result: &mut Vec<u8>) -> Result<bool, Fatal> {
        if self.stall.is_some() && !self.resumes_at(header, payload) {
            return Ok(false);
        }
        assert!(header.index == self.applied.next(), "applied without a gap (invariant 5)");
        let answers = header.kind == RecordKind::Data;
        if answers {
            let machine = self.machine.as_mut().expect("entries are given to a state machine that is here");
            let (offsets, session) = (header.offsets(), header.session());
            for (offset, payload) in offsets.into_iter().zip(header.batch.records(payload)) {
                let RecordHeader { index, generation, timestamp, .. } = *header;
                let ends_batch = offset.next() == offsets.end;
                result.clear();
                machine.apply(
                    Applied { offset, index, ends_batch, generation, timestamp, session, payload },
                    result,
                )?;
            }
        }
        (self.applied, self.end) = (header.index, header.offsets().end);
        self.bytes += header.record_bytes() as u64;
        Ok(answers)
    }

    /// Returns the result to send, or `None` if it is too long.
    fn sent(&mut self, partition: PartitionId, index: Index, result: &[u8]) -> Option<Bytes> {
        if result.len() <= RESULT_BYTES_MAX {
            return Some(Bytes::copy_from_slice(result));
        }
        if !std::mem::replace(&mut self.told_of_long, true) {
            tracing::warn!(
                %partition, %index, bytes = result.len(), limit = RESULT_BYTES_MAX,
                "the result of a state machine is over the limit and is not sent. The append is acknowledged without a result. Further cases are not reported"
            );
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mailbox::origin::Origin;
    use crate::replica::Asked;
    use crate::replica::testing::{ID, follower, run};

    /// A state machine whose result is the index of the entry. It fails at the given index.
    struct FailsAt(u64);

    impl StateMachine for FailsAt {
        fn apply(&mut self, entry: Applied<'_>, result: &mut Vec<u8>) -> Result<(), Fatal> {
            result.push(entry.index.0 as u8);
            if entry.index.0 == self.0 { Err(Fatal::new("as planned")) } else { Ok(()) }
        }

        fn snapshot(&mut self) -> std::io::Result<SnapshotView> {
            unreachable!("no test takes a snapshot")
        }

        fn restore(&mut self, _: Index, _: &mut dyn std::io::Read) -> std::io::Result<()> {
            unreachable!("no test takes a snapshot")
        }
    }

    #[derive(Default)]
    struct Answers {
        results: Vec<(u64, Option<u8>)>,
        unknown: usize,
    }

    impl Host for Answers {
        fn moment(&self) -> Monotonic {
            Monotonic(5)
        }

        fn acknowledge(&mut self, position: Position, _: Waiter, result: Option<Bytes>) {
            self.results.push((position.index.0, result.map(|result| result[0])));
        }

        fn give_up(&mut self, _: Waiter) {
            self.unknown += 1;
        }
    }

    /// An applier with appends that wait for the entries 1 to 4, of which three are committed.
    fn waiting(machine: Machine) -> (Applier, Answers) {
        let mut applier = Applier::new(Some(machine), Index::ZERO);
        for index in 1..=4 {
            let waiter = Waiter { origin: Origin::Node, asked: Asked::Append(Default::default()) };
            applier.await_new(Position::new(Index(index), Generation(1)), waiter);
        }
        applier.committed(Index(3));
        (applier, Answers::default())
    }

    fn apply(applier: &mut Applier, until: u64, answers: &mut Answers) -> Option<Error> {
        applier.apply_run(ID, &run(1, 3), (Monotonic(0), Monotonic(until)), &mut Vec::new(), answers).1
    }

    #[test]
    fn an_append_waits_for_its_result_until_the_leadership_is_lost() {
        let (mut applier, mut answers) = waiting(Machine::new(Box::new(FailsAt(0))));
        assert!(apply(&mut applier, 5, &mut answers).is_none());
        applier.answer_unapplied(&follower(|_| {}), &mut answers);
        assert_eq!(answers.results, [(1, Some(1))], "the time was up after one entry");
        assert_eq!(applier.next_run(Index(3)).map(|(first, _)| first), Some(Index(2)));
        applier.abandon(&mut answers);
        assert_eq!((answers.results, answers.unknown), (vec![(1, Some(1)), (2, None), (3, None)], 1));
    }

    #[test]
    fn nothing_is_applied_or_acknowledged_after_a_failure() {
        let (mut applier, mut answers) = waiting(Machine::new(Box::new(FailsAt(2))));
        assert!(apply(&mut applier, 9, &mut answers).is_some() && applier.next_run(Index(3)).is_none());
        applier.answer_unapplied(&follower(|_| {}), &mut answers);
        applier.abandon(&mut answers);
        assert_eq!((answers.results, answers.unknown), (vec![(1, Some(1))], 3));
    }

    #[test]
    fn appends_do_not_wait_for_a_state_machine_that_catches_up() {
        let (mut applier, mut answers) = waiting(Machine::attached(Box::new(FailsAt(0)), Index::ZERO));
        applier.answer_unapplied(&follower(|_| {}), &mut answers);
        assert_eq!(answers.results, [(1, None), (2, None), (3, None)]);
    }
}
