//! A committed record becomes corrupt on every replica, so that nobody can repair it. The partition must keep serving
//! appends, also after two rolling restarts, and a trim must remove the record (invariant 18).

use super::{Run, SECOND};
use crate::checkers::{Verdict, ensure};
use crate::rot::RecordPart;
use tidelog_types::PartitionId;

/// The time limit for a restart, and for the trim, which waits for the cursors of the embedders to expire.
const STEP_MAX_NS: u64 = 60 * SECOND;
/// The number of entries that are tried, from the newest that all replicas know to be committed.
const TRIES: usize = 64;
const NAME: &str = "damage: every copy of a record";

impl Run {
    /// A state machine that is rebuilt from the log cannot pass such a record, so scenarios cover state machines.
    pub(super) fn corrupt_every_copy(&mut self) -> Verdict {
        let partition = self.random.below(self.profile.partitions);
        let id = PartitionId(partition);
        let replicas =
            Vec::from_iter(self.cluster.up().into_iter().filter_map(|node| self.cluster.replica(node, id)));
        let is_quiet =
            !self.profile.machines && self.lost.is_empty() && self.cluster.every_damaged().is_empty();
        let Some(committed) = replicas.iter().map(|it| it.marks().high_water.0).min().filter(|_| is_quiet)
        else {
            return Ok(());
        };
        let end = replicas.iter().map(|it| it.end_offset().0).max().unwrap_or(0);
        let Run { atlas, world, checkers, .. } = self;
        let mut strike =
            |index| atlas.strike_every_copy(world, checkers, (partition, index), RecordPart::Payload);
        let Some(_) = (1..=committed).rev().take(TRIES).find_map(&mut strike).filter(|hit| !hit.is_empty())
        else {
            return Ok(());
        };
        *self.dealt.entry(NAME).or_insert(0) += 1;

        // Either the scrubber or the next opening finds the corruption.
        let pause = self.random.below(3 * SECOND);
        self.until(self.world.now() + pause, |_| false)?;
        for _ in 0..2 {
            for node in self.cluster.up() {
                self.restart(node)?;
            }
            self.progress()?;
        }
        self.trim(partition, end)?;
        self.heal()
    }

    /// Stops a node cleanly. In the calm it starts again at once.
    fn restart(&mut self, node: u64) -> Verdict {
        self.cluster.stop(node);
        for is_up in [false, true] {
            let done =
                self.until(self.world.now() + STEP_MAX_NS, |run| run.cluster.up().contains(&node) == is_up)?;
            ensure(18, done, || format!("node {node} does not restart"))?;
        }
        Ok(())
    }

    fn trim(&mut self, partition: u64, before: u64) -> Verdict {
        self.checkers.commits_mut().ledger(partition).trims.insert(before);
        let limit = self.world.now() + STEP_MAX_NS;
        while self.checkers.commits_mut().ledger(partition).newest().start < before {
            ensure(18, self.world.now() < limit, || {
                format!("partition {partition} cannot be trimmed to {before}")
            })?;
            self.workload.trim(partition, before);
            self.until(self.world.now() + SECOND / 2, |_| false)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_under_load_outlives_a_record_that_is_corrupt_on_every_replica() {
        let mut run = Run::calmed(1, |profile| profile.payload_max = 256);
        run.corrupt_every_copy().unwrap();
        assert_eq!(run.dealt[NAME], 1);
        assert_eq!(run.cluster.every_damaged(), []);
    }
}
