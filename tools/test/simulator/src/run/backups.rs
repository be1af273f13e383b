//! Ends the [backups](crate::backups) of a run in the fault-free phase, and restores them (invariants 63 to 66).

use super::Run;
use crate::backups::Backups;
use crate::checkers::backups::{FINISHES, holds};
use crate::checkers::{CheckResult, ensure};
use crate::testbed::Testbed;
use crate::time::SECOND;

/// The time for which the commands that were running when the faults ended may continue.
const GRACE_NS: u64 = SECOND;
/// The time limit for the deletion of holds, and for a backup.
const STEP_MAX_NS: u64 = 60 * SECOND;
const POLL_INTERVAL_NS: u64 = SECOND / 50;

/// Ends the running commands, and deletes the holds that they have left.
pub(super) fn settle_backups(run: &mut Run) -> CheckResult {
    let Some(backups) = &run.backups else { return Ok(()) };
    backups.end_faults();
    wait_until_idle(run, run.testbed.now() + GRACE_NS)?;
    with_backups(run, Backups::kill_commands)?;
    delete_holds(run)
}

/// Restores some of the backups into a new cluster.
pub(super) fn check_restores(run: &mut Run) -> CheckResult {
    run.backups.as_mut().map_or(Ok(()), |backups| backups.check_restores(&mut run.testbed))
}

/// Checks that a backup succeeds. It may still fail because of the cluster's own activity, such as a move, so it is
/// repeated for a while.
pub(super) fn take_last_backup(run: &mut Run) -> CheckResult {
    if run.backups.is_none() {
        return Ok(());
    }
    let deadline = run.testbed.now() + STEP_MAX_NS;
    loop {
        delete_holds(run)?;
        with_backups(run, Backups::start_last_backup);
        wait_until_idle(run, deadline)?;
        let Some(error) = with_backups(run, |backups, _| backups.last_error().cloned()) else {
            return with_backups(run, |backups, testbed| backups.check_nothing_is_left(testbed));
        };
        ensure(FINISHES, run.testbed.now() < deadline, || {
            format!("no backup succeeds without faults: {error}")
        })?;
        run.run_for(SECOND / 2)?;
    }
}

fn delete_holds(run: &mut Run) -> CheckResult {
    let deadline = run.testbed.now() + STEP_MAX_NS;
    while with_backups(run, Backups::start_deleting_holds)? {
        ensure(FINISHES, run.testbed.now() < deadline, || {
            format!("the holds {:?} cannot be deleted", holds(&run.testbed.checkers).unwrap_or_default())
        })?;
        wait_until_idle(run, deadline)?;
    }
    Ok(())
}

fn wait_until_idle(run: &mut Run, deadline_ns: u64) -> CheckResult {
    while run.testbed.now() < deadline_ns && !with_backups(run, |backups, _| backups.is_idle()) {
        run.run_for(POLL_INTERVAL_NS)?;
    }
    Ok(())
}

fn with_backups<T>(run: &mut Run, action: impl FnOnce(&mut Backups, &mut Testbed) -> T) -> T {
    action(run.backups.as_mut().expect("the run has backups"), &mut run.testbed)
}
