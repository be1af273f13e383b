//! A node that is not an initial member joins the cluster and gets its share of the partitions.
//!
//! This happens in the fault-free phase. From then on, the node is treated like the others.

use super::Run;
use crate::checkers::CheckResult;

impl Run {
    pub(super) fn add_node(&mut self) -> CheckResult {
        let Some(id) = self.profile.joined_node else { return Ok(()) };
        self.cluster.joined.insert(id);
        self.profile.nodes.push(id);
        self.boot(id)?;
        self.admit_replacement(id)?;
        *self.fault_counts.entry("members: a node joined").or_insert(0) += 1;
        self.wait_for_progress()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_node_gets_its_share_of_partitions() {
        for seed in 51..55 {
            let mut run =
                Run::warmed_up(seed, |profile| (profile.partitions, profile.joined_node) = (2, Some(4)));
            run.add_node().unwrap();
            run.wait_for_convergence().unwrap();
            run.stop_all().unwrap();
            run.checkers.finish(&run.lost_entries).unwrap();
            assert!((0..2).any(|partition| run.checkers.disk((4, 0)).unwrap().log(partition).last() > 0));
        }
    }
}
