//! A majority of the nodes loses its disks permanently, and an operator recovers every partition from the remaining
//! node.
//!
//! Entries that only the lost disks had would be lost with them, so the disks are wiped at a moment when one node has
//! everything that was committed. Nothing may then be missing afterwards, and all invariants hold as usual. The lost
//! nodes come back with empty disks and become voters again.

use super::Run;
use super::disk_replacement::{CatchUpDeadline, try_admit};
use super::fault_free::wait_for_progress;
use super::logs::exercise_logs_after_disk_loss;
use crate::checkers::{CheckResult, ensure};
use crate::profile::with_core;
use crate::testbed::Testbed;
use crate::time::SECOND;
use tidelog_net::client::admin::{
    Consent, Nodes, PartitionPlan, Recovery, RecoveryOutlook, RecoveryPlan, Survey,
};
use tidelog_types::{PartitionId, filled};

/// The time limit for finding a moment at which the surviving node has every committed entry.
const UP_TO_DATE_MAX_NS: u64 = 2 * SECOND;
/// The time limit for every partition to recover.
const RECOVERY_MAX_NS: u64 = 60 * SECOND;
/// The interval between two requests.
const RETRY_INTERVAL_NS: u64 = SECOND / 8;

/// Runs the trial, if the profile allows it.
pub(super) fn lose_majority(run: &mut Run) -> CheckResult {
    let nodes = run.testbed.profile.nodes.clone();
    if !run.testbed.profile.can_lose_majority() {
        return Ok(());
    }
    // Choose a leader as the survivor, because it is up to date most of the time.
    let partition = run.testbed.random.below(run.testbed.profile.partitions);
    let Some(survivor) = run.testbed.checkers.leader(partition) else { return Ok(()) };
    let core = PartitionId::CORE.get();
    let is_up_to_date = move |testbed: &Testbed| {
        with_core(testbed.checkers.partitions()).all(|partition| {
            let replica = testbed.cluster.replica(survivor, PartitionId(partition));
            let is_healthy = replica.is_some_and(|replica| {
                let voters = replica.configuration().voters().len();
                !replica.configuration().is_joint() && voters == 3 && replica.log().corrupt_entries() == 0
            });
            let commit_index = if partition == core {
                core_high_water(testbed)
            } else {
                testbed.checkers.committed_index(partition)
            };
            is_healthy && replica.map(|replica| replica.watermarks().durable.0) >= Some(commit_index)
        })
    };
    if !run.run_within(UP_TO_DATE_MAX_NS, is_up_to_date)? {
        return Ok(()); // The node was never up to date in all partitions at once.
    }
    let lost_nodes: Vec<u64> = nodes.iter().copied().filter(|id| *id != survivor).collect();
    for id in &lost_nodes {
        run.testbed.crash_and_wipe(*id)?;
    }

    recover_quorum(run)?;
    for id in &lost_nodes {
        run.testbed.boot(*id)?;
    }
    let mut catch_up = CatchUpDeadline::new(&run.testbed);
    while let Err(reason) = try_admit(&mut run.testbed, &lost_nodes) {
        ensure(18, catch_up.has_time_left(&mut run.testbed, &lost_nodes), || {
            format!(
                "nodes {lost_nodes:?} do not become voters again: {reason}: {}",
                run.testbed.cluster.describe().join("; ")
            )
        })?;
        run.run_for(RETRY_INTERVAL_NS)?;
    }
    run.testbed.workload.set_paused(false);
    run.testbed.fault_counts.record("members: a majority is lost permanently");
    exercise_logs_after_disk_loss(run)?;
    wait_for_progress(run)
}

/// Checks that every partition serves requests, or that the recovery planner offers a plan that makes it serve, and
/// executes that plan (invariant 36). The nodes that are down count as permanently lost.
pub(super) fn recover_quorum(run: &mut Run) -> CheckResult {
    let deadline = run.testbed.now() + RECOVERY_MAX_NS;
    let mut recovery = None;
    while let Err(reason) = advance_recovery(&mut run.testbed, &mut recovery) {
        ensure(36, run.testbed.now() < deadline, || {
            format!(
                "no recovery makes all partitions serve: {reason}; {}",
                run.testbed.cluster.describe().join("; ")
            )
        })?;
        run.run_for(RETRY_INTERVAL_NS)?;
    }
    Ok(())
}

/// Accepts a recovery plan, or executes the next step of the plan in progress. The error explains why not all
/// partitions serve yet.
fn advance_recovery(testbed: &mut Testbed, in_progress: &mut Option<Recovery>) -> Result<(), String> {
    if testbed.workload.is_changing_members() {
        return Err("a request has no response".into());
    }
    let statuses: Vec<_> =
        testbed.cluster.running_nodes().into_iter().filter_map(|id| testbed.cluster.status(id)).collect();
    if let Some(mut recovery) = in_progress.take()
        && let Some(step) = recovery.next(&statuses).map_err(|error| error.to_string())?
    {
        step.requests.into_iter().for_each(|request| testbed.workload.recover(request));
        *in_progress = Some(recovery);
        return Err(step.waits_for);
    }
    let lost: Nodes = testbed.profile.all_nodes().filter(|id| !testbed.world.is_up(*id)).collect();
    let survey = filled!(Survey { statuses, unreachable: lost.clone() });
    let plan = RecoveryPlan::new(survey, None).map_err(|error| error.to_string())?;
    // Also count the missing voters, because a leader does not notice immediately that it has lost its quorum.
    let serves = |partition: &&PartitionPlan| {
        partition.outcome == RecoveryOutlook::Works && 2 * partition.missing.len() < partition.voters.len()
    };
    let Some(stuck_partition) = plan.partitions.iter().find(|partition| !serves(partition)) else {
        return Ok(());
    };
    for partition in plan.partitions.iter().filter(|partition| !serves(partition)) {
        testbed.allow_loss_in_recovery(partition.partition);
    }
    let consent = Consent { lost, plan: Some(plan.id.clone()) };
    *in_progress = Some(plan.accept(&consent).map_err(|error| error.to_string())?);
    Err(format!("{stuck_partition:?}"))
}

/// Returns the highest index of the consistent core that some replica knows to be committed.
fn core_high_water(testbed: &Testbed) -> u64 {
    let core = PartitionId::CORE;
    let replicas = testbed.profile.nodes.iter().filter_map(|node| testbed.cluster.replica(*node, core));
    replicas.map(|replica| replica.watermarks().high_water.0).max().unwrap_or(0)
}
