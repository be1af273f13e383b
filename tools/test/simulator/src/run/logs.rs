//! Checks the logs of the [log owners](crate::log_owner) in the fault-free phase: every creation, change and deletion
//! completes, and nothing remains of a deleted log (invariants 45, 46). The *catalog* is the consistent core's list of
//! logs and their settings.

use super::{Run, SECOND};
use crate::checkers::{CheckResult, ensure, is_created, violated};
use tidelog_metadata::{Command, LogSpec, LogState};

/// The time limit for each step.
const STEP_MAX_NS: u64 = 60 * SECOND;
/// The interval between two checks, and between two attempts of a command.
const POLL_INTERVAL_NS: u64 = SECOND / 8;

impl Run {
    /// Waits for the owners' last requests, and checks that the catalog settles and that every log serves requests.
    pub(super) fn settle_logs(&mut self) -> CheckResult {
        if self.profile.owners == 0 || self.undecided {
            return Ok(());
        }
        self.workload.set_owners_may_operate(false);
        self.wait_for_owners("their last requests")?;
        self.poll_until(46, Run::check_catalog_settled)?;
        self.poll_until(45, |run| run.checkers.check_deleted_logs_purged(run.cluster.nodes.values()))?;
        self.workload.verify_logs();
        self.wait_for_owners("acquiring the writer of every partition")
    }

    /// Lets the owners run for another second after nodes have lost their disks, and checks their logs again.
    pub(super) fn exercise_logs_after_disk_loss(&mut self) -> CheckResult {
        if self.profile.owners == 0 {
            return Ok(());
        }
        self.workload.set_owners_may_operate(true);
        self.run_until(self.world.now() + SECOND, |_| false)?;
        *self.fault_counts.entry("logs: used after disks were lost").or_insert(0) += 1;
        self.settle_logs()?;
        self.settle_map()
    }

    fn wait_for_owners(&mut self, work: &str) -> CheckResult {
        let owners_are_idle = |run: &mut Run| run.workload.owners_are_idle();
        let finished =
            owners_are_idle(self) || self.run_until(self.world.now() + STEP_MAX_NS, owners_are_idle)?;
        ensure(18, finished, || format!("there are no faults, but the log owners do not complete {work}"))
    }

    /// Runs until `check` passes, and reports a violation of `invariant` if that takes longer than `STEP_MAX_NS`.
    fn poll_until(&mut self, invariant: u8, check: impl Fn(&mut Run) -> Result<(), String>) -> CheckResult {
        let deadline = self.world.now() + STEP_MAX_NS;
        while let Err(reason) = check(self) {
            if self.world.now() >= deadline {
                return violated(invariant, reason);
            }
            self.run_until(self.world.now() + POLL_INTERVAL_NS, |_| false)?;
        }
        Ok(())
    }

    /// Checks that every partition has committed the settings of its log. Because later trials take nodes down, each
    /// log is also either deleted or given as many replicas as the cluster's initial log (named `default`).
    fn check_catalog_settled(&mut self) -> Result<(), String> {
        let map = self.leader_map().ok_or("the core has no leader")?;
        let replicas = self.profile.replication as u32;
        for log in map.logs().filter(|log| log.partitions.iter().all(|id| is_created(id.0))) {
            if log.state != LogState::Live {
                return Err(format!("{log:?} does not settle"));
            }
            if log.replicas != replicas {
                let spec = LogSpec {
                    partitions: log.partitions.len(),
                    replicas: Some(replicas),
                    settings: log.settings,
                };
                let force = false;
                self.checkers.catalog.record_deletion_by_id(log.id, force);
                let command = match self.random.coin() {
                    true => Command::alter_log(log.id, None, spec),
                    false => Command::DeleteLog { log: log.id, force },
                };
                self.workload.send_core_command(&command);
                return Err(format!("{log:?} keeps its number of replicas"));
            }
            for id in log.partitions.iter() {
                let desired_settings =
                    map.desired_state(id).map(|state| (state.version, state.settings.to_words()));
                let committed_settings =
                    self.checkers.commits_mut().state(id.0).and_then(|state| state.settings);
                if committed_settings != desired_settings {
                    return Err(format!(
                        "partition {id} has the settings {committed_settings:?}, and the core wants {desired_settings:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}
