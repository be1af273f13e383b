//! The name by which users know a partition.

use tidelog_types::{LogName, PartitionId};

/// A partition, as a [`MachineFactory`](crate::embedded::MachineFactory) learns it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PartitionName {
    /// The partition's id, which is never used twice. A log that is deleted and created again has other ids, so a state
    /// machine that keeps files should name them by this id.
    pub id: PartitionId,
    /// The name of its log.
    pub log: LogName,
    /// Its number in the log, from 0.
    pub number: u32,
}
