//! Checks replicas that are missing entries which their leader no longer retains. Such a replica restarts its log from
//! a snapshot point or from a peer's snapshot, and must catch up once the faults have ended. The disks show which
//! replicas have not, regardless of what their leader reports.

use super::Checkers;
use crate::node::{Node, Process};
use std::collections::BTreeSet;
use tidelog_types::PartitionId;

impl Checkers {
    /// Checks that no replica still needs entries that its leader has removed.
    ///
    /// # Errors
    /// Names the replicas that are behind, and those that the leader reports as needing a snapshot.
    pub(crate) fn check_caught_up<'a>(
        &self,
        nodes: impl Iterator<Item = &'a Node> + Clone,
    ) -> Result<(), String> {
        for &partition in self.partitions() {
            let processes = nodes.clone().filter_map(|node| Some((node.id, node.process.as_ref()?)));
            let as_leader = |(id, process): (u64, &'a Process)| {
                let replica =
                    process.replica(PartitionId(partition)).filter(|replica| replica.is_leader())?;
                Some((replica.generation(), id, process, replica))
            };
            let Some((_, id, process, leader)) =
                processes.filter_map(as_leader).max_by_key(|(generation, ..)| *generation)
            else {
                continue;
            };
            let snapshot_point = leader.watermarks().low_water.0.saturating_sub(1);
            let is_behind = |node: &u64| self.last_matching_index(*node, partition) < snapshot_point;
            let lagging_nodes: BTreeSet<u64> =
                leader.peers().iter().map(|node| node.0).filter(|node| is_behind(node)).collect();
            let status = process.status();
            let partition_status = status.iter().find(|status| status.partition.0 == partition);
            let reported_nodes: BTreeSet<u64> = partition_status
                .into_iter()
                .flat_map(|status| status.needs_snapshot.iter().map(|node| node.0))
                .collect();
            if !lagging_nodes.is_empty() || !reported_nodes.is_empty() {
                return Err(format!(
                    "partition {partition}: leader {id} retains entries from {} on, and nodes {lagging_nodes:?} do not catch up; it reports that {reported_nodes:?} need a snapshot",
                    snapshot_point + 1
                ));
            }
        }
        Ok(())
    }

    /// Returns the last index up to which the log on a node's disk matches the committed log.
    fn last_matching_index(&self, node: u64, partition: u64) -> u64 {
        let Some(log) = self.log(node, partition) else { return 0 };
        let mut last = log.last().min(self.commits.len(partition));
        while last > 0 && log.generation_at(last) != self.committed_generation(partition, last) {
            last -= 1;
        }
        last
    }
}
