//! Checks that the [membership changes](crate::faults::member_changes) of a run complete once the faults have ended.

use super::Run;
use crate::checkers::{CheckResult, ensure};
use crate::testbed::Testbed;
use crate::time::SECOND;
use tidelog_types::PartitionId;

/// The time limit in the fault-free phase for a request and the membership change that it started.
const SETTLE_NS: u64 = 10 * SECOND;

/// Checks that membership changes in progress complete in the fault-free phase (invariant 15).
pub(super) fn settle_members(run: &mut Run) -> CheckResult {
    if !run.testbed.profile.membership_changes {
        return Ok(());
    }
    let is_change_pending = |testbed: &Testbed| {
        let leader =
            |partition| testbed.cluster.replica(testbed.checkers.leader(partition)?, PartitionId(partition));
        let mut partitions = 0..testbed.profile.partitions;
        testbed.workload.is_changing_members()
            || partitions.any(|partition| {
                leader(partition).is_none_or(|replica| {
                    let config_index = replica.log().configured_at().index;
                    !replica.is_leader()
                        || replica.configuration().is_joint()
                        || config_index > replica.watermarks().high_water
                })
            })
    };
    let settled = run.run_within(SETTLE_NS, |testbed| !is_change_pending(testbed))?;
    ensure(15, settled || !is_change_pending(&run.testbed), || "a membership change does not complete".into())
}
