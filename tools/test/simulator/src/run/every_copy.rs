//! Corrupts a committed record on every replica, so that no replica can repair it. The partition must keep accepting
//! appends, even after two rolling restarts, and a trim must remove the record (invariant 18).

use super::{Run, SECOND};
use crate::checkers::{CheckResult, ensure};
use crate::corruption::RecordPart;
use tidelog_types::PartitionId;

/// The time limit for a restart, and for the trim, which waits for the cursors of the embedded applications to expire.
const STEP_MAX_NS: u64 = 60 * SECOND;
/// The number of candidate entries, counting back from the newest that all replicas know to be committed.
const CANDIDATES_MAX: usize = 64;
const FAULT_NAME: &str = "corruption: every copy of a record";

impl Run {
    /// Runs the trial. It is skipped if partitions have state machines, because a state machine that is rebuilt from
    /// the log cannot get past such a record; scenario tests cover that case.
    pub(super) fn corrupt_every_copy(&mut self) -> CheckResult {
        let partition = self.random.below(self.profile.partitions);
        let id = PartitionId(partition);
        let replicas = Vec::from_iter(
            self.cluster.running_nodes().into_iter().filter_map(|node| self.cluster.replica(node, id)),
        );
        let is_eligible = !self.profile.state_machines
            && self.lost_entries.is_empty()
            && self.cluster.corrupt_entries().is_empty();
        let Some(committed_index) =
            replicas.iter().map(|replica| replica.watermarks().high_water.0).min().filter(|_| is_eligible)
        else {
            return Ok(());
        };
        let end_offset = replicas.iter().map(|replica| replica.end_offset().0).max().unwrap_or(0);
        let Run { atlas, world, checkers, .. } = self;
        let mut try_corrupt =
            |index| atlas.corrupt_every_copy(world, checkers, (partition, index), RecordPart::Payload);
        let Some(_) = (1..=committed_index)
            .rev()
            .take(CANDIDATES_MAX)
            .find_map(&mut try_corrupt)
            .filter(|copies| !copies.is_empty())
        else {
            return Ok(());
        };
        *self.fault_counts.entry(FAULT_NAME).or_insert(0) += 1;

        // Either the scrubber or the next WAL recovery finds the corruption.
        let pause_ns = self.random.below(3 * SECOND);
        self.run_until(self.world.now() + pause_ns, |_| false)?;
        for _ in 0..2 {
            for node in self.cluster.running_nodes() {
                self.restart(node)?;
            }
            self.wait_for_progress()?;
        }
        self.trim(partition, end_offset)?;
        self.wait_for_repairs()
    }

    /// Stops a node cleanly and waits until it is back. In the fault-free phase, a stopped node restarts immediately.
    fn restart(&mut self, node: u64) -> CheckResult {
        self.cluster.stop(node);
        for is_up in [false, true] {
            let reached_state = self.run_until(self.world.now() + STEP_MAX_NS, |run| {
                run.cluster.running_nodes().contains(&node) == is_up
            })?;
            ensure(18, reached_state, || format!("node {node} does not restart"))?;
        }
        Ok(())
    }

    /// Removes the records before `trim_offset`, and repeats the request until the trim is committed.
    fn trim(&mut self, partition: u64, trim_offset: u64) -> CheckResult {
        self.checkers.commits_mut().ledger(partition).forced_trims.insert(trim_offset);
        let deadline = self.world.now() + STEP_MAX_NS;
        while self.checkers.commits_mut().ledger(partition).latest_state().start < trim_offset {
            ensure(18, self.world.now() < deadline, || {
                format!("partition {partition} cannot be trimmed to {trim_offset}")
            })?;
            self.workload.trim(partition, trim_offset);
            self.run_until(self.world.now() + SECOND / 2, |_| false)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_survives_record_corrupt_on_every_replica() {
        let mut run = Run::warmed_up(1, |profile| profile.payload_max = 256);
        run.corrupt_every_copy().unwrap();
        assert_eq!(run.fault_counts[FAULT_NAME], 1);
        assert_eq!(run.cluster.corrupt_entries(), []);
    }
}
