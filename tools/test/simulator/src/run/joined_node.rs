//! A node that is not an initial member joins the cluster and gets its share of the partitions.
//!
//! This happens in the fault-free phase. From then on, the node is treated like the others.

use super::Run;
use super::disk_replacement::admit_replacement;
use super::fault_free::wait_for_progress;
use crate::checkers::CheckResult;

pub(super) fn add_node(run: &mut Run) -> CheckResult {
    let Some(id) = run.testbed.profile.joined_node else { return Ok(()) };
    run.testbed.cluster.joined.insert(id);
    run.testbed.profile.nodes.push(id);
    run.testbed.boot(id)?;
    admit_replacement(run, id)?;
    run.testbed.fault_counts.record("members: a node joined");
    wait_for_progress(run)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::fault_free::{stop_all, wait_for_convergence};

    #[test]
    fn joined_node_gets_its_share_of_partitions() {
        for seed in 51..55 {
            let mut run =
                Run::warmed_up(seed, |profile| (profile.partitions, profile.joined_node) = (2, Some(4)));
            add_node(&mut run).unwrap();
            wait_for_convergence(&mut run).unwrap();
            stop_all(&mut run).unwrap();
            run.testbed.checkers.finish(&run.testbed.lost_entries).unwrap();
            assert!(
                (0..2).any(|partition| run.testbed.checkers.disk((4, 0)).unwrap().log(partition).last() > 0)
            );
        }
    }
}
