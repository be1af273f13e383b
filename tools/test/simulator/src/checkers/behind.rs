//! Checks replicas that lack entries which their leader no longer keeps. They restart their log from a base or a peer's
//! snapshot, and must have caught up once the faults have ended. The disks show which replicas have not, regardless of
//! what their leader reports.

use super::Checkers;
use crate::cluster::{Node, Process};
use std::collections::BTreeSet;
use tidelog_types::PartitionId;

impl Checkers {
    /// Checks that no replica is left behind.
    ///
    /// # Errors
    /// Names the replicas that are behind, and those that the leader reports as needing a snapshot.
    pub(crate) fn left_behind<'a>(
        &self,
        nodes: impl Iterator<Item = &'a Node> + Clone,
    ) -> Result<(), String> {
        for &partition in self.partitions() {
            let processes = nodes.clone().filter_map(|node| Some((node.id, node.process.as_ref()?)));
            let leads = |(id, process): (u64, &'a Process)| {
                let replica =
                    process.replica(PartitionId(partition)).filter(|replica| replica.is_leader())?;
                Some((replica.generation(), id, process, replica))
            };
            let Some((_, id, process, leader)) = processes.filter_map(leads).max_by_key(|found| found.0)
            else {
                continue;
            };
            let base = leader.marks().low_water.0.saturating_sub(1);
            let lacks = |node: &u64| self.agreed(*node, partition) < base;
            let behind: BTreeSet<u64> =
                leader.peers().iter().map(|node| node.0).filter(|node| lacks(node)).collect();
            let status = process.status();
            let told = status.iter().find(|status| status.partition.0 == partition);
            let named: BTreeSet<u64> =
                told.into_iter().flat_map(|status| status.needs_snapshot.iter().map(|node| node.0)).collect();
            if !behind.is_empty() || !named.is_empty() {
                return Err(format!(
                    "partition {partition}: leader {id} keeps entries from {} on, and nodes {behind:?} do not catch up; it says that {named:?} need a snapshot",
                    base + 1
                ));
            }
        }
        Ok(())
    }

    /// Returns the last index up to which the log on a node's disk matches the committed log.
    fn agreed(&self, node: u64, partition: u64) -> u64 {
        let Some(log) = self.log(node, partition) else { return 0 };
        let mut last = log.last().min(self.commits.len(partition));
        while last > 0 && log.generation_at(last) != self.committed_generation(partition, last) {
            last -= 1;
        }
        last
    }
}
