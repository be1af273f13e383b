//! The logs of the [owners](crate::owner) in the calm: every creation, change and deletion ends, and nothing is left of a
//! deleted log (invariants 45, 46).

use super::{Run, SECOND};
use crate::checkers::{Verdict, broken, ensure, is_created};
use tidelog_metadata::{Command, LogSpec, LogState};

/// The time limit for each step.
const STEP_MAX_NS: u64 = 60 * SECOND;
/// The interval between two checks, and between two attempts of a command.
const LOOK_NS: u64 = SECOND / 8;

impl Run {
    /// Waits for the owners' last requests, and checks that the catalog comes to rest and that every log serves.
    pub(super) fn settle_logs(&mut self) -> Verdict {
        if self.profile.owners == 0 || self.undecided {
            return Ok(());
        }
        self.workload.let_owners_act(false);
        self.owners_end("their last requests")?;
        self.look_until(46, Run::catalog_rests)?;
        self.look_until(45, |run| run.checkers.nothing_is_left(run.cluster.nodes.values()))?;
        self.workload.prove_logs();
        self.owners_end("a take-over of every partition")
    }

    /// The owners go on for a second, after nodes have lost their disks.
    pub(super) fn use_logs_again(&mut self) -> Verdict {
        if self.profile.owners == 0 {
            return Ok(());
        }
        self.workload.let_owners_act(true);
        self.until(self.world.now() + SECOND, |_| false)?;
        *self.dealt.entry("logs: used after disks were lost").or_insert(0) += 1;
        self.settle_logs()?;
        self.settle_map()
    }

    fn owners_end(&mut self, work: &str) -> Verdict {
        let idle = |run: &mut Run| run.workload.owners_are_idle();
        let ended = idle(self) || self.until(self.world.now() + STEP_MAX_NS, idle)?;
        ensure(18, ended, || format!("everything works, and the owners of logs do not complete {work}"))
    }

    fn look_until(&mut self, invariant: u8, holds: impl Fn(&mut Run) -> Result<(), String>) -> Verdict {
        let limit = self.world.now() + STEP_MAX_NS;
        while let Err(why) = holds(self) {
            if self.world.now() >= limit {
                return broken(invariant, why);
            }
            self.until(self.world.now() + LOOK_NS, |_| false)?;
        }
        Ok(())
    }

    /// Checks that every partition has committed the settings of its log. The later trials take nodes away, so each log
    /// is deleted, or gets as many replicas as the log `default`.
    fn catalog_rests(&mut self) -> Result<(), String> {
        let map = self.leading_map().ok_or("the core has no leader")?;
        let replicas = self.profile.replication as u32;
        for log in map.logs().filter(|log| log.partitions.iter().all(|id| is_created(id.0))) {
            if log.state != LogState::Live {
                return Err(format!("{log:?} does not come to rest"));
            }
            if log.replicas != replicas {
                let spec = LogSpec {
                    partitions: log.partitions.len(),
                    replicas: Some(replicas),
                    settings: log.settings,
                };
                self.checkers.catalog.note_deletion_request(log.id, false);
                let command = match self.random.coin() {
                    true => Command::alter_log(log.id, None, spec),
                    false => Command::DeleteLog { log: log.id, force: false },
                };
                self.workload.command_core(&command);
                return Err(format!("{log:?} keeps its number of replicas"));
            }
            for id in log.partitions.iter() {
                let wanted = map.goal(id).map(|goal| (goal.version, goal.settings.to_numbers()));
                let committed = self.checkers.commits_mut().state(id.0).and_then(|state| state.settings);
                if committed != wanted {
                    return Err(format!(
                        "partition {id} has the settings {committed:?}, and the core wants {wanted:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}
