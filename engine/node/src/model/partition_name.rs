//! The name by which users know a partition.

use tidelog_types::{LogName, PartitionId};

/// The description of a partition that is passed to a [`MachineFactory`](crate::embedded::MachineFactory).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PartitionName {
    /// The partition's id, which is never reused. A log that is deleted and created again gets new ids, so a state
    /// machine that stores files should name them after this id.
    pub id: PartitionId,
    /// The name of its log.
    pub log: LogName,
    /// The partition's number within the log, starting at 0.
    pub number: u32,
}
