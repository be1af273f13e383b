//! Creates a shard's state machines, and holds them while they belong to no replica.

use crate::model::options::Options;
use crate::model::partition_name::PartitionName;
use crate::model::state_machine::StateMachine;
use crate::replica::{CoreMachine, Machine};
use crate::services::ApplyThreads;
use crate::shard::MachineFactory;
use std::collections::BTreeMap;
use tidelog_metadata::Core;
use tidelog_types::PartitionId;

/// Creates the state machines of a shard, and owns the threads that call them.
pub(in crate::shard) struct StateMachines {
    factory: MachineFactory,
    /// The state machines that are retained while the WAL is closed.
    retained: BTreeMap<PartitionId, Option<Machine>>,
    pub(in crate::shard) threads: ApplyThreads,
}

impl StateMachines {
    pub(in crate::shard) fn new(factory: MachineFactory, threads: ApplyThreads) -> StateMachines {
        StateMachines { factory, retained: BTreeMap::new(), threads }
    }

    /// Creates the state machine of a partition, if it has one.
    pub(in crate::shard) fn create(
        &mut self,
        options: &Options,
        cluster_tag: u32,
        name: &PartitionName,
    ) -> Option<Machine> {
        let machine: Box<dyn StateMachine> = match name.id {
            PartitionId::CORE => Box::new(CoreMachine::new(Core::default(), options.core_fault())),
            _ => (self.factory)(name)?,
        };
        let dir = options.data_dir.snapshots(name.id);
        Some(Machine::new(machine, self.threads.lane(name.id), (cluster_tag, name.id), dir))
    }

    /// Retains the state machines of a closed WAL until it is reopened. Any that were retained before are dropped.
    pub(in crate::shard) fn retain(&mut self, machines: BTreeMap<PartitionId, Option<Machine>>) {
        self.retained = machines;
    }

    /// Returns the state machine that was retained for a partition, or creates a new one.
    pub(in crate::shard) fn take_or_create(
        &mut self,
        options: &Options,
        cluster_tag: u32,
        name: &PartitionName,
    ) -> Option<Machine> {
        self.retained.remove(&name.id).unwrap_or_else(|| self.create(options, cluster_tag, name))
    }
}
