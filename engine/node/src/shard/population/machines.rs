//! The source of a shard's state machines, and those that no replica holds.

use crate::model::options::Options;
use crate::model::partition_name::PartitionName;
use crate::model::state_machine::StateMachine;
use crate::replica::Machine;
use crate::replica::core_machine::CoreMachine;
use crate::services::ApplyThreads;
use crate::shard::MachineFactory;
use std::collections::BTreeMap;
use tidelog_metadata::Core;
use tidelog_types::PartitionId;

/// Makes the state machines of a shard, and has the threads that call them.
pub(in crate::shard) struct Machines {
    factory: MachineFactory,
    /// The state machines, kept while the WAL is closed.
    kept: BTreeMap<PartitionId, Option<Machine>>,
    pub(in crate::shard) threads: ApplyThreads,
}

impl Machines {
    pub(in crate::shard) fn new(factory: MachineFactory, threads: ApplyThreads) -> Machines {
        Machines { factory, kept: BTreeMap::new(), threads }
    }

    /// Makes the state machine of a partition, if it has one.
    pub(in crate::shard) fn make(
        &mut self,
        options: &Options,
        cluster: u32,
        name: &PartitionName,
    ) -> Option<Machine> {
        let machine: Box<dyn StateMachine> = match name.id {
            PartitionId::CORE => Box::new(CoreMachine::new(Core::default(), options.core_fault())),
            _ => (self.factory)(name)?,
        };
        let dir = options.data_dir.snapshots(name.id);
        Some(Machine::new(machine, self.threads.lane(name.id), (cluster, name.id), dir))
    }

    /// Keeps the state machines of a WAL that is closed, for the next opening. Those that were kept before are dropped.
    pub(in crate::shard) fn keep(&mut self, machines: BTreeMap<PartitionId, Option<Machine>>) {
        self.kept = machines;
    }

    /// Returns the state machine that was kept for a partition, or makes one.
    pub(in crate::shard) fn take_or_make(
        &mut self,
        options: &Options,
        cluster: u32,
        name: &PartitionName,
    ) -> Option<Machine> {
        self.kept.remove(&name.id).unwrap_or_else(|| self.make(options, cluster, name))
    }
}
