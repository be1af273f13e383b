//! The state machines of a shard that no replica holds, and the program's orders to attach and detach them.
//!
//! Orders wait until the WAL is open, and until the partition is between two steps that concern its state machine: a
//! snapshot, the removal of entries, a restore. They are checked again in each turn.

use super::MachineFactory;
use super::open_wal::Parts;
use super::recovery::InitialPlacement;
use crate::mailbox::inbox::Commands;
use crate::mailbox::machine::{MachineError, MachineOrder, MachineRefusal, Moved, ORDERS_MAX};
use crate::model::error::{Error, RecoveryReason};
use crate::model::options::Options;
use crate::model::partition_name::PartitionName;
use crate::model::state_machine::StateMachine;
use crate::replica::core_machine::CoreMachine;
use crate::replica::{Machine, Restore};
use crate::request::{RequestError, UnavailableReason};
use crate::snapshot::{Restored, Restores};
use futures_channel::oneshot;
use std::collections::{BTreeMap, VecDeque};
use tidelog_cluster::{Placement, Ring};
use tidelog_io::{Completion, Io};
use tidelog_types::{Index, LogName, PartitionId};

/// The source of a shard's state machines, and the pending orders to attach and detach them.
pub(super) struct Machines {
    factory: MachineFactory,
    /// The state machines, kept while the WAL is closed.
    kept: BTreeMap<PartitionId, Option<Machine>>,
    waiting: VecDeque<MachineOrder>,
    restores: Restores,
    /// The callers that wait for a state machine to be restored.
    restoring: BTreeMap<PartitionId, oneshot::Sender<Moved<()>>>,
    /// Set if a state machine could not be restored from a peer's snapshot. The node must end with this error.
    failed: Option<Error>,
}

impl Machines {
    pub(super) fn new(factory: MachineFactory, restores: Restores) -> Machines {
        Machines {
            factory,
            kept: BTreeMap::new(),
            waiting: VecDeque::new(),
            restores,
            restoring: BTreeMap::new(),
            failed: None,
        }
    }

    /// Makes the state machine of a partition, if it has one.
    pub(super) fn make(
        &mut self,
        options: &Options,
        initial_placement: &InitialPlacement,
        name: &PartitionName,
    ) -> Option<Machine> {
        let core = || {
            Box::new(CoreMachine::new(initial_placement.metadata(), options.core_fault))
                as Box<dyn StateMachine>
        };
        let machine = match name.id == PartitionId::CORE {
            true => Some(core()),
            false => (self.factory)(name),
        };
        machine.map(Machine::new)
    }

    /// Makes the state machines of an initial member before the bootstrap. Its logs will be empty, so a state machine
    /// with entries is refused now, while the program's call to open the node can still fail.
    pub(super) fn make_first(&mut self, options: &Options) -> Result<(), Error> {
        let initial_members = Ring::new(options.nodes.iter().map(|(node, _)| *node));
        let placement = Placement::initial(&initial_members, options.partitions, options.replication);
        let Some(placement) = placement.ok().filter(|_| !options.joins) else { return Ok(()) };
        for partition in placement.held_by(options.node).filter(|id| options.is_here(*id)) {
            let number = u32::try_from(partition.get()).unwrap_or(u32::MAX);
            let name = PartitionName { id: partition, log: LogName::default(), number };
            let machine = (self.factory)(&name).map(Machine::new);
            if let Some(applied) = machine.as_ref().map(Machine::applied).filter(|at| *at > Index::ZERO) {
                let ahead = MachineRefusal::Ahead { partition, applied, last: Index::ZERO };
                return Err(Error::recovery(RecoveryReason::StateMachine, ahead.to_string()));
            }
            self.kept.insert(partition, machine);
        }
        Ok(())
    }

    /// Keeps the state machines of a WAL that is closed, for the next opening.
    pub(super) fn keep(&mut self, machines: BTreeMap<PartitionId, Option<Machine>>) {
        self.kept = machines;
    }

    /// Returns the state machine that was kept for a partition, or makes one.
    pub(super) fn take_or_make(
        &mut self,
        options: &Options,
        initial_placement: &InitialPlacement,
        name: &PartitionName,
    ) -> Option<Machine> {
        self.kept.remove(&name.id).unwrap_or_else(|| self.make(options, initial_placement, name))
    }

    /// Whether a restore has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.failed.is_some()
    }

    /// Takes the error with which the node must end, if a restore has failed.
    pub(super) fn take_failure(&mut self) -> Option<Error> {
        self.failed.take()
    }

    /// Begins a restore. Returns the completions of other operations that arrived if it ran on this thread.
    pub(super) fn begin_restore(&mut self, io: &mut dyn Io, restore: Restore) -> Vec<Completion> {
        self.restores.begin(io, restore)
    }

    /// See [`Restores::end`].
    pub(super) fn end_restores(&mut self, io: &mut dyn Io) {
        self.restores.end(io);
    }

    /// Takes a restore that has ended, for [`Self::restored`].
    pub(super) fn next_restored(&mut self) -> Option<Restored> {
        self.restores.next()
    }

    /// Takes new orders from the inbox. Returns the number of those that wait.
    pub(super) fn receive(&mut self, inbox: &Commands) -> usize {
        while self.waiting.len() < ORDERS_MAX
            && let Some(order) = inbox.next_order()
        {
            self.waiting.push_back(order);
        }
        self.waiting.len()
    }

    /// Queues an order for the next turn.
    fn postpone(&mut self, order: MachineOrder) -> Option<Restore> {
        self.waiting.push_back(order);
        None
    }

    /// Carries out the first order, or queues it again if it must wait. Returns the restore that it needs, if any.
    pub(super) fn carry_out(&mut self, open: Option<Parts<'_>>, is_stopping: bool) -> Option<Restore> {
        let order = self.waiting.pop_front()?;
        if is_stopping {
            order.refuse(RequestError::unavailable(UnavailableReason::Stopped, "the node is stopping"));
            return None;
        }
        let id = order.partition();
        let Some((replicas, snapshots, mut cx)) = open else { return self.postpone(order) };
        let Some(partition) = replicas.partitions.get_mut(id) else {
            order.refuse(RequestError::NoSuchPartition(id));
            return None;
        };
        if partition.is_restoring() {
            return self.postpone(order);
        }
        replicas.touched.insert(id);
        match order {
            // An attachment depends on the snapshot and the low-water mark, which must not change afterwards.
            MachineOrder::Attach { .. }
                if snapshots.is_taking(id)
                    || partition.lacks_state()
                    || partition.replica().is_marking()
                    || partition.replica().is_raising() =>
            {
                self.postpone(order)
            }
            MachineOrder::Attach { machine, answer, .. } => {
                match partition.attach(&mut cx, machine) {
                    Ok(None) => drop(answer.send(Ok(()))),
                    Err(refused) => drop(answer.send(Err(refused))),
                    Ok(Some(restore)) => {
                        self.restoring.insert(id, answer);
                        return Some(restore);
                    }
                }
                None
            }
            // The caller has given up.
            MachineOrder::Detach { answer, .. } if answer.is_canceled() => None,
            MachineOrder::Detach { answer, .. } => {
                let detached = partition.detach(&mut cx).map_err(|reason| MachineError::new(reason, None));
                if let Err(Ok(machine)) = answer.send(detached) {
                    // The caller has just given up, so undo the detachment.
                    drop(partition.attach(&mut cx, machine));
                }
                None
            }
        }
    }

    /// Handles the end of a state machine's restore. The WAL may have been closed meanwhile.
    pub(super) fn restored(&mut self, open: Option<Parts<'_>>, restored: Restored) {
        let Restored { partition, covered, machine, outcome } = restored;
        let is_gone = match &open {
            Some((replicas, ..)) => replicas.partitions.get(partition).is_none(),
            None => !self.kept.contains_key(&partition),
        };
        let (machine, refused) = match outcome {
            Ok(()) => (machine, None),
            // The snapshot of a deleted partition may have been removed meanwhile.
            Err(_) if is_gone && !self.restoring.contains_key(&partition) => return,
            // The log begins after this snapshot, so the state machine has no other way to catch up.
            Err(why) if !self.restoring.contains_key(&partition) => {
                self.failed = Some(Error::StateMachine { partition, index: covered, why });
                return;
            }
            Err(why) => {
                tracing::warn!(%partition, %why, "the state machine is not attached: it was not restored from its snapshot");
                let reason = MachineRefusal::Snapshot { partition, covered, why };
                (None, Some(MachineError::new(reason, machine.map(Into::into))))
            }
        };
        if let Some((replicas, _, mut cx)) = open {
            if let Some(replica) = replicas.partitions.get_mut(partition) {
                replicas.touched.insert(partition);
                replica.restored(&mut cx, machine);
            }
        } else if let Some(place) = self.kept.get_mut(&partition) {
            match (machine, &mut *place) {
                (Some(machine), Some(away)) => away.come_back(machine),
                _ => *place = None::<Machine>,
            }
        }
        if let Some(answer) = self.restoring.remove(&partition) {
            drop(answer.send(refused.map_or(Ok(()), Err)));
        }
    }
}
