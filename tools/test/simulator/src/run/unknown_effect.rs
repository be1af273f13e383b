//! Corrupts the header of a committed entry on every replica, and cuts the power before a checkpoint has saved the
//! entry's effect. No replica may lead then, and the operator's recovery must make the partition serve again without
//! giving up any other entry that is known to be committed (invariant 36).

use super::Run;
use super::fault_free::{recover_partitions, wait_for_leaders, wait_for_progress};
use crate::checkers::{CheckResult, violated};
use crate::corruption::RecordPart;
use crate::operator::Records;
use crate::testbed::Testbed;
use crate::time::SECOND;
use tidelog_types::PartitionId;

/// The name in reports of a run in which the entry had to be skipped.
pub(super) const SKIPPED: &str = "corruption: every copy of a header, skipped by a recovery";
/// The time limit for the replicas to become equal once the clients have paused.
const SETTLE_MAX_NS: u64 = 5 * SECOND;
/// The number of candidate entries, counting back from the newest.
const CANDIDATES_MAX: usize = 16;

/// Runs the trial. It is skipped if partitions have state machines, which cannot skip an entry.
pub(super) fn skip_entry_with_unknown_effect(run: &mut Run) -> CheckResult {
    if run.testbed.profile.state_machines || !run.testbed.lost_entries.is_empty() {
        return Ok(());
    }
    // A recovery can skip an entry only if all replicas have the same log.
    run.testbed.workload.set_paused(true);
    let partition = run.testbed.random.below(run.testbed.profile.partitions);
    let is_settled = |testbed: &Testbed| testbed.workload.is_idle() && testbed.check_converged().is_ok();
    if run.run_within(SETTLE_MAX_NS, is_settled)? && corrupt_header(&mut run.testbed, partition).is_some() {
        for node in run.testbed.cluster.running_nodes() {
            run.testbed.power_off(node)?;
        }
        for node in run.testbed.profile.nodes.clone() {
            run.testbed.boot(node)?;
        }
        if wait_for_leaders(run)?.is_err() {
            recover_partitions(run, Records::CorruptIn(partition))?;
            wait_for_leaders(run)?.or_else(|reason| violated(36, reason))?;
            run.testbed.fault_counts.record(SKIPPED);
        }
    }
    run.testbed.workload.set_paused(false);
    wait_for_progress(run)?;
    let testbed = &mut run.testbed;
    testbed.lost_entries = testbed.atlas.unrepaired_entries(&testbed.checkers);
    testbed.lost_entries.extend(testbed.cluster.corrupt_entries());
    Ok(())
}

/// Corrupts one of the last entries of a partition on every replica. Returns its index, if it found a suitable one.
fn corrupt_header(testbed: &mut Testbed, partition: u64) -> Option<u64> {
    let Testbed { atlas, world, checkers, cluster, .. } = testbed;
    let leader = cluster.replica(checkers.leader(partition)?, PartitionId(partition))?;
    let after_configuration = leader.log().configured_at().index.0 + 1..=checkers.committed_index(partition);
    after_configuration.rev().take(CANDIDATES_MAX).find(|index| {
        let copies = atlas.corrupt_every_copy(world, checkers, (partition, *index), RecordPart::Header);
        copies.is_some_and(|nodes| !nodes.is_empty())
    })
}
