//! Checks the logs of the [log owners](crate::log_owner) in the fault-free phase: every creation, change and deletion
//! completes, and nothing remains of a deleted log (invariants 45, 46).

use super::Run;
use crate::checkers::{CheckResult, ensure, is_created, violated};
use crate::kafka::is_kafka_log;
use crate::testbed::Testbed;
use crate::time::SECOND;
use tidelog_metadata::{Command, LogSpec, LogState};
use tidelog_types::{PartitionId, Suspended};

/// The time limit for each step.
const STEP_MAX_NS: u64 = 60 * SECOND;
/// The interval between two checks, and between two attempts of a command.
const POLL_INTERVAL_NS: u64 = SECOND / 8;

/// Waits for the owners' last requests, and checks that the catalog settles and that every log serves requests.
pub(super) fn settle_logs(run: &mut Run) -> CheckResult {
    if run.testbed.profile.owners == 0 {
        return Ok(());
    }
    run.testbed.workload.set_owners_may_operate(false);
    wait_for_owners(run, "their last requests")?;
    poll_until(run, 46, check_catalog_settled)?;
    poll_until(run, 45, |testbed| {
        testbed.checkers.check_deleted_logs_purged(testbed.cluster.nodes.values())
    })?;
    run.testbed.workload.verify_logs();
    wait_for_owners(run, "acquiring the writer of every partition")
}

fn wait_for_owners(run: &mut Run, work: &str) -> CheckResult {
    let owners_are_idle = |testbed: &Testbed| testbed.workload.owners_are_idle();
    let finished = owners_are_idle(&run.testbed) || run.run_within(STEP_MAX_NS, owners_are_idle)?;
    ensure(18, finished, || format!("there are no faults, but the log owners do not complete {work}"))
}

/// Runs until `check` passes, and reports a violation of `invariant` if that takes longer than `STEP_MAX_NS`.
fn poll_until(
    run: &mut Run,
    invariant: u8,
    check: impl Fn(&mut Testbed) -> Result<(), String>,
) -> CheckResult {
    let deadline = run.testbed.now() + STEP_MAX_NS;
    while let Err(reason) = check(&mut run.testbed) {
        if run.testbed.now() >= deadline {
            return violated(invariant, reason);
        }
        run.run_for(POLL_INTERVAL_NS)?;
    }
    Ok(())
}

/// Checks that every partition has committed the settings of its log. Because later trials take nodes down, each log of
/// the owners is also either deleted or given as many replicas as the log `default`.
fn check_catalog_settled(testbed: &mut Testbed) -> Result<(), String> {
    let map = testbed.leader_map().ok_or("the core has no leader")?;
    let replicas = testbed.profile.replication as u32;
    for log in map.logs().filter(|log| log.partitions.iter().all(|id| is_created(id.0))) {
        if log.state != LogState::Live {
            return Err(format!("{log:?} does not settle"));
        }
        if log.replicas != replicas && !is_kafka_log(&log.name) {
            let spec = LogSpec {
                partitions: log.partitions.len(),
                replicas: Some(replicas),
                settings: log.settings,
            };
            let force = false;
            testbed.checkers.catalog.record_deletion_by_id(log.id, force);
            let command = match testbed.random.coin() {
                true => Command::alter_log(log.id, None, spec),
                false => Command::DeleteLog { log: log.id, force },
            };
            testbed.workload.send_core_command(&command);
            return Err(format!("{log:?} keeps its number of replicas"));
        }
        for id in log.partitions.iter() {
            let desired_settings =
                map.desired_state(id).map(|state| (state.version, state.settings.to_words()));
            let committed_settings =
                testbed.checkers.commits_mut().state(id.0).and_then(|state| state.settings);
            if committed_settings != desired_settings {
                return Err(format!(
                    "partition {id} has the settings {committed_settings:?}, and the core wants {desired_settings:?}"
                ));
            }
        }
    }
    Ok(())
}

/// Checks that retention by age also removes the records of a log to which nobody appends any more (invariant 25).
pub(super) fn check_idle_retention(run: &mut Run) -> CheckResult {
    /// A leader checks its retention once a second, and its clock may be slow.
    const DELAY_MAX_NS: u64 = 4 * SECOND;
    let Some(age) = run.testbed.profile.retention_age() else { return Ok(()) };
    let retains_records = |testbed: &Testbed, partition: u64| {
        let leader = testbed.checkers.leader(partition);
        leader.and_then(|leader| testbed.cluster.replica(leader, PartitionId(partition))).is_some_and(
            |replica| {
                let has_cursor = replica.state().cursors(replica.log().newest_timestamp()).next().is_some();
                // A recovery suspends the retention until an operator resumes it.
                let is_suspended = replica.state().settings().suspended != Suspended::Nothing;
                !has_cursor && !is_suspended && replica.state().start() < replica.end_offset()
            },
        )
    };
    let retaining =
        |testbed: &Testbed| (0..testbed.profile.partitions).find(|id| retains_records(testbed, *id));
    run.run_within(crate::time::nanos(age) + DELAY_MAX_NS, |testbed| retaining(testbed).is_none())?;
    let partition = retaining(&run.testbed);
    ensure(25, partition.is_none(), || {
        format!("partition {partition:?} retains records older than {age:?}")
    })?;
    super::fault_free::wait_for_convergence(run)
}
