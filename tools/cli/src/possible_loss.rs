//! The partitions that have the alarm `possible_loss`, according to the statuses of the nodes.

use std::collections::{BTreeMap, BTreeSet};
use tidelog::status::{NodeStatus, PossibleLoss};
use tidelog_types::{NodeId, PartitionId};

/// A partition that may have given up records.
pub(crate) struct AffectedPartition<'a> {
    pub(crate) id: PartitionId,
    /// The name of the partition's log. Empty for the consistent core.
    pub(crate) log: &'a str,
    /// The partition's number in its log.
    pub(crate) number: u32,
    pub(crate) loss: PossibleLoss,
    /// The nodes whose replicas report the alarm.
    pub(crate) nodes: BTreeSet<NodeId>,
}

impl<'a> AffectedPartition<'a> {
    /// Returns the partitions for which any replica reports the alarm, beginning with the consistent core.
    pub(crate) fn all(nodes: impl IntoIterator<Item = &'a NodeStatus>) -> Vec<AffectedPartition<'a>> {
        let mut partitions = BTreeMap::new();
        for node in nodes {
            for replica in &node.partitions {
                let Some(loss) = replica.possible_loss else { continue };
                let id = replica.partition;
                let log = replica.log.as_str();
                let number = replica.number;
                let first_report = AffectedPartition { id, log, number, loss, nodes: BTreeSet::new() };
                let partition = partitions.entry((log, number, id)).or_insert(first_report);
                partition.loss = partition.loss.merge(loss);
                partition.nodes.insert(node.node);
            }
        }
        partitions.into_values().collect()
    }
}

impl std::fmt::Display for AffectedPartition<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.loss.describe(self.id, self.log, self.number))
    }
}
