//! State machines that the program attaches to partitions, and detaches, while the node runs.
//!
//! Orders wait until the WAL is open, and until the partition is between two steps that concern its state machine: a
//! snapshot, the removal of entries, a restore. They are checked again in each turn.

use super::Shard;
use super::turn::split;
use crate::mailbox::machine::{MachineError, MachineOrder, MachineRefusal, Moved, ORDERS_MAX};
use crate::model::error::{Error, RecoveryReason};
use crate::replica::Machine;
use crate::request::{RequestError, UnavailableReason};
use crate::snapshot::{Restored, Restores};
use futures_channel::oneshot;
use std::collections::{BTreeMap, VecDeque};
use tidelog_cluster::{Placement, Ring};
use tidelog_io::Io;
use tidelog_types::{Index, PartitionId};

/// The pending orders to attach and detach state machines.
pub(super) struct Orders {
    waiting: VecDeque<MachineOrder>,
    restores: Restores,
    /// The callers that wait for a state machine to be restored.
    restoring: BTreeMap<PartitionId, oneshot::Sender<Moved<()>>>,
    /// Set if a state machine could not be restored from a peer's snapshot. The node must end with this error.
    pub(super) failed: Option<Error>,
}

impl Orders {
    pub(super) fn new(restores: Restores) -> Orders {
        Orders { waiting: VecDeque::new(), restores, restoring: BTreeMap::new(), failed: None }
    }
}

impl Shard {
    /// Makes the state machines of an initial member before the bootstrap. Its logs will be empty, so a state machine
    /// with entries is refused now, while the program's call to open the node can still fail.
    pub(crate) fn make_first_machines(&mut self) -> Result<(), Error> {
        let options = &self.options;
        let founders = Ring::new(options.nodes.iter().map(|(node, _)| *node));
        let placement = Placement::initial(&founders, options.partitions, options.replication);
        let Some(placement) = placement.ok().filter(|_| !options.joins) else { return Ok(()) };
        for partition in placement.held_by(options.node).filter(|id| options.is_here(*id)) {
            let machine = (self.machines)(partition).map(Machine::new);
            if let Some(applied) = machine.as_ref().map(Machine::applied).filter(|at| *at > Index::ZERO) {
                let ahead = MachineRefusal::Ahead { partition, applied, last: Index::ZERO };
                return Err(Error::recovery(RecoveryReason::StateMachine, ahead.to_string()));
            }
            self.machines_kept.insert(partition, machine);
        }
        Ok(())
    }

    /// Carries out the orders that can be carried out now.
    pub(super) fn take_orders(&mut self, io: &mut dyn Io) {
        self.restore_installed(io);
        while let Some(restored) = self.orders.restores.next() {
            self.restored(io, restored);
        }
        while self.orders.waiting.len() < ORDERS_MAX
            && let Some(order) = self.inbox.next_order()
        {
            self.orders.waiting.push_back(order);
        }
        for _ in 0..self.orders.waiting.len() {
            if let Some(order) = self.orders.waiting.pop_front()
                && let Some(later) = self.carry_out(io, order)
            {
                self.orders.waiting.push_back(later);
            }
        }
    }

    /// Starts to restore state machines from the peers' snapshots that have taken effect.
    fn restore_installed(&mut self, io: &mut dyn Io) {
        let Some(life) = self.state.open_mut() else { return };
        let replicas = &mut life.replicas.partitions;
        let installed = life.outbox.take_installed();
        let restores: Vec<_> =
            installed.iter().filter_map(|id| replicas.get_mut(*id)?.take_restore()).collect();
        for restore in restores {
            let others = self.orders.restores.begin(io, restore);
            self.take_back(io, others);
        }
    }

    /// Carries out an order, or returns it if it must wait.
    fn carry_out(&mut self, io: &mut dyn Io, order: MachineOrder) -> Option<MachineOrder> {
        if self.stop.refuses_work() {
            order.refuse(RequestError::unavailable(UnavailableReason::Stopped, "the node is stopping"));
            return None;
        }
        let id = order.partition();
        let takes_snapshot = self.state.open().is_some_and(|life| life.snapshots.is_taking(id));
        let Some((replicas, mut cx)) =
            split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
        else {
            return Some(order);
        };
        let Some(partition) = replicas.partitions.get_mut(id) else {
            order.refuse(RequestError::NoSuchPartition(id));
            return None;
        };
        if partition.is_restoring() {
            return Some(order);
        }
        replicas.touched.insert(id);
        match order {
            // An attachment depends on the snapshot and the low-water mark, which must not change afterwards.
            MachineOrder::Attach { .. } if takes_snapshot || partition.replica().is_raising() => Some(order),
            MachineOrder::Attach { machine, answer, .. } => {
                match partition.attach(&mut cx, machine) {
                    Ok(None) => drop(answer.send(Ok(()))),
                    Err(refused) => drop(answer.send(Err(refused))),
                    Ok(Some(restore)) => {
                        self.orders.restoring.insert(id, answer);
                        let others = self.orders.restores.begin(io, restore);
                        self.take_back(io, others);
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
    fn restored(&mut self, io: &mut dyn Io, restored: Restored) {
        let Restored { partition, covered, machine, outcome } = restored;
        let (machine, refused) = match outcome {
            Ok(()) => (machine, None),
            // The log begins after this snapshot, so the state machine has no other way to catch up.
            Err(why) if !self.orders.restoring.contains_key(&partition) => {
                self.orders.failed = Some(Error::StateMachine { partition, index: covered, why });
                return;
            }
            Err(why) => {
                tracing::warn!(%partition, %why, "the state machine is not attached: it was not restored from its snapshot");
                let reason = MachineRefusal::Snapshot { partition, covered, why };
                (None, Some(MachineError::new(reason, machine.map(Into::into))))
            }
        };
        if let Some((replicas, mut cx)) =
            split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
        {
            if let Some(replica) = replicas.partitions.get_mut(partition) {
                replicas.touched.insert(partition);
                replica.restored(&mut cx, machine);
            }
        } else if let Some(place) = self.machines_kept.get_mut(&partition) {
            match (machine, &mut *place) {
                (Some(machine), Some(away)) => away.come_back(machine),
                _ => *place = None::<Machine>,
            }
        }
        if let Some(answer) = self.orders.restoring.remove(&partition) {
            drop(answer.send(refused.map_or(Ok(()), Err)));
        }
    }
}
