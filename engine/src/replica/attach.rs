//! Attaching and detaching a partition's state machine while the node runs.
//!
//! [`Start`] is the one rule for where a state machine begins: with the entries after its own state, or with the
//! partition's snapshot. The opening of a WAL applies the same rule to the state machines of the program's factory.

use super::{Context, Machine, PartitionReplica, Restore};
use crate::mailbox::machine::{Detached, MachineError, MachineRefusal};
use crate::model::error::{Error, RecoveryReason};
use tidelog_consensus::Replica;
use tidelog_types::{Index, PartitionId, Position};

/// The source from which a state machine starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Start {
    /// The log, which has all entries that the state machine lacks.
    Log,
    /// The snapshot that covers this position.
    Snapshot(Position),
}

impl Start {
    /// Returns the start of a state machine that has applied the entries up to `applied`.
    ///
    /// # Errors
    /// If entries that it needs are neither in the log nor in a snapshot.
    pub(crate) fn of(
        partition: PartitionId,
        replica: &Replica,
        applied: Index,
    ) -> Result<Start, MachineRefusal> {
        let (covered, first) = (replica.snapshot(), replica.marks().low_water);
        let has = applied.max(covered.index);
        if has.next() < first {
            return Err(MachineRefusal::Truncated { partition, applied: has, first });
        }
        Ok(if applied < covered.index { Start::Snapshot(covered) } else { Start::Log })
    }
}

/// Refuses a state machine that has applied entries which the log does not have. It would skip the entries that get
/// these indexes.
///
/// A replica that was added to its partition is exempt until its log has reached the entry that added it, because the
/// node may have lost its log and kept its state.
pub(crate) fn refuse_ahead(
    partition: PartitionId,
    replica: &Replica,
    applied: Index,
) -> Result<(), MachineRefusal> {
    let last = replica.last().index;
    if applied > last && last >= replica.member().added.index {
        return Err(MachineRefusal::Ahead { partition, applied, last });
    }
    Ok(())
}

impl PartitionReplica {
    /// A leader has every committed entry. A state machine that was exempt in [`refuse_ahead`] and is still ahead
    /// holds the state of another log, so the node ends before it acknowledges an entry that is never applied.
    pub(super) fn check_machine_of_new_leader(&mut self, cx: &mut Context<'_>) {
        let Some(machine) = self.machine.as_mut().filter(|_| self.replica.is_leader()) else { return };
        // The last entry is the first one of this leadership.
        let (partition, applied, last) = (self.id, machine.durable(), self.replica.last().index.prev());
        if applied > last.max(self.replica.marks().high_water) {
            machine.fail();
            let why = MachineRefusal::Ahead { partition, applied, last }.to_string();
            cx.outbox.fail(Error::recovery(RecoveryReason::StateMachine, why));
        }
    }

    /// Whether the state machine is being restored, and so can neither apply entries nor be detached.
    pub(crate) fn is_restoring(&self) -> bool {
        self.machine.as_deref().is_some_and(Machine::is_away)
    }

    /// Attaches a state machine, which begins to catch up. If it needs the snapshot first, it is returned in a
    /// `Restore` order, and [`Self::restored`] completes the attachment.
    pub(crate) fn attach(
        &mut self,
        cx: &mut Context<'_>,
        machine: Detached,
    ) -> Result<Option<Restore>, MachineError> {
        let partition = self.id;
        let start = match machine.of {
            _ if self.machine.is_some() => Err(MachineRefusal::Occupied(partition)),
            Some((cluster, of)) if (cluster, of) != (cx.cluster, partition) => {
                Err(MachineRefusal::OtherLog(of))
            }
            _ => refuse_ahead(partition, &self.replica, machine.applied)
                .and_then(|()| Start::of(partition, &self.replica, machine.applied)),
        };
        match start {
            Err(reason) => Err(MachineError::new(reason, Some(machine))),
            Ok(Start::Snapshot(covered)) => {
                tracing::info!(%partition, covered = %covered.index, "a state machine is attached: its snapshot is read");
                self.machine = Some(Box::new(Machine::away(covered.index)));
                self.note_machine();
                Ok(Some(Restore { partition, covered, machine: machine.machine }))
            }
            Ok(Start::Log) => {
                tracing::info!(%partition, applied = %machine.applied, "a state machine is attached");
                let mut attached = Machine::attached(machine.machine, machine.applied);
                // The log no longer has the entries that a restart would need, so a snapshot is due at once.
                if attached.durable().max(self.replica.snapshot().index).next()
                    < self.replica.marks().low_water
                {
                    attached.bytes = self.keep.snapshot_every;
                }
                self.machine = Some(Box::new(attached));
                self.note_machine();
                self.apply(cx);
                Ok(None)
            }
        }
    }

    /// Completes a restore. `None` means that it failed, and the state machine is removed from the partition.
    pub(crate) fn restored(&mut self, cx: &mut Context<'_>, machine: Option<Box<dyn crate::StateMachine>>) {
        match (machine, &mut self.machine) {
            (Some(machine), Some(place)) => place.come_back(machine),
            _ => self.leave(),
        }
        self.apply(cx);
    }

    /// Takes the state machine off the partition. Appends that wait for its results are answered without one.
    pub(crate) fn detach(&mut self, cx: &mut Context<'_>) -> Result<Detached, MachineRefusal> {
        // After a restart the machine may be ahead of what is known to be committed here.
        let shown = self.marks().applied;
        let Some(machine) = self.machine.take() else { return Err(MachineRefusal::Vacant(self.id)) };
        let (applied, durable) = (machine.applied, machine.durable());
        tracing::info!(partition = %self.id, %applied, "the state machine is detached");
        self.applied = self.applied.max(shown);
        // Until now the log has retained the entries that a restart of the state machine would need.
        let needed = durable.max(self.replica.snapshot().index).next();
        let pin = self.marks.pins.take_for_machine(needed.max(self.replica.marks().low_water));
        let machine = machine.into_inner().expect("one that is being restored is not detached");
        self.apply(cx);
        Ok(Detached { machine, applied, of: Some((cx.cluster, self.id)), pin })
    }

    fn leave(&mut self) {
        let shown = self.marks().applied;
        if self.machine.take().is_some() {
            self.applied = self.applied.max(shown);
            self.note_machine();
        }
    }

    /// Tells the replica whether a state machine needs every entry of the log. A detached one may come back as long as
    /// its pin holds the log. The log begins above such a pin only when a peer's snapshot has replaced its beginning.
    /// The state machine then needs the entries after that snapshot.
    pub(super) fn note_machine(&mut self) {
        let comes_back = || self.marks.pins.carry_machines(self.replica.marks().low_water);
        let applies = self.machine.is_some() || comes_back();
        self.replica.note_state_machine(applies);
    }
}
