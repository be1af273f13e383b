//! Checks that the procedures of the [operator](crate::operator) finish in the fault-free phase.

use super::Run;
use crate::checkers::CheckResult;
use crate::operator::tiering;
use crate::time::SECOND;

/// The time for which the clients keep appending. They then pause, because a new replica would never catch up with a
/// log that grows as fast as it is sent.
const UNDER_LOAD_NS: u64 = 5 * SECOND;
/// The time limit for all procedures.
const FINISH_MAX_NS: u64 = 90 * SECOND;
/// The interval between two checks.
const POLL_INTERVAL_NS: u64 = SECOND / 20;

/// Runs until the operator has finished every procedure.
pub(super) fn wait_for_operator(run: &mut Run) -> CheckResult {
    let started_at = run.testbed.now();
    while !run.operator.is_idle() && run.testbed.now() < started_at + FINISH_MAX_NS {
        run.testbed.workload.set_paused(run.testbed.now() >= started_at + UNDER_LOAD_NS);
        run.run_for(POLL_INTERVAL_NS)?;
    }
    run.testbed.workload.set_paused(false);
    run.operator.check_finished()
}

/// Checks that the uploads of tiered logs catch up, and that all archived records can be read (invariant 70).
pub(super) fn verify_archive(run: &mut Run) -> CheckResult {
    if !run.testbed.profile.is_tiered {
        return Ok(());
    }
    run.operator.begin(&run.testbed, tiering::verify);
    wait_for_operator(run)
}
