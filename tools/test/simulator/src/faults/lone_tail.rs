//! The *lone tail* fault, which has several stages. Only some nodes have the tail of a log, and the leader's disk loses
//! it, so that its replica must find out whether the lost entries were committed.
//!
//! A leader continues to append while it is partitioned, either alone or with just enough followers to commit. Then it
//! loses power, either in the middle of a write or with its last batch corrupted. The followers on its side lose power
//! as well, once their disks are idle. The leader restarts first and can reach only the other nodes. They elect it
//! because its log is the longest, and they cannot commit without it. They may have none of the lost entries, even if
//! these were committed, because the nodes that have them restart later.

mod plan;

use crate::checkers::CheckResult;
use crate::corruption;
use crate::schedule::InjectedFault;
use crate::scheduled_event::{ScheduledEvent, TailStage};
use crate::testbed::Testbed;
use crate::time::{MILLISECOND, SECOND};
use plan::TailPlan;
use tidelog_sim::CrashPoint;

/// How often the lone-tail faults of a run may be postponed, because they need a healthy cluster.
const POSTPONEMENTS_MAX: u64 = 40;
/// The interval between checks of whether the leader's WAL ends with a batch that is suitable for corruption.
const POLL_INTERVAL_NS: u64 = MILLISECOND / 2;

/// The lone-tail faults of a run. At most one is in progress at a time.
#[derive(Debug, Default)]
pub(crate) struct LoneTail {
    in_progress: Option<TailPlan>,
    postponements: u64,
}

impl LoneTail {
    /// Begins the fault in a partition. If that is not possible yet, schedules the event `retry` for a little later.
    pub(crate) fn begin_or_postpone(&mut self, testbed: &mut Testbed, partition: u64, retry: ScheduledEvent) {
        if !self.begin(testbed, partition) && self.postponements < POSTPONEMENTS_MAX {
            self.postponements += 1;
            testbed.schedule_after(SECOND / 4, retry);
        }
    }

    /// Begins the fault if all voters of the partition are up and follow the leader, and no such fault is in progress.
    /// Returns whether it did.
    fn begin(&mut self, testbed: &mut Testbed, partition: u64) -> bool {
        let Some(leader) = testbed.checkers.leader(partition).filter(|_| self.in_progress.is_none()) else {
            return false;
        };
        let voters = testbed.cluster.voters(leader, partition);
        let follows_leader = |id: &u64| testbed.cluster.leader_of(*id, partition) == Some(leader);
        if voters.len() < 3 || !voters.iter().all(follows_leader) {
            return false;
        }
        testbed.fault_counts.record(InjectedFault::LoneTail.name());
        let now_ns = testbed.now();
        let plan =
            TailPlan::draw(&mut testbed.random, now_ns, &voters, leader, testbed.profile.election_timeout);
        for (node, other) in plan.partitioned_pairs() {
            // Otherwise the data in transit would reach the other nodes when the link heals.
            testbed.world.break_connections(node, other);
            testbed.world.partition(node, other);
        }
        for (stage, at_ns) in plan.stages() {
            testbed.schedule_at(at_ns, ScheduledEvent::LoneTail(stage));
        }
        for (node, at_ns) in plan.restarts() {
            testbed.restart_policy.plan_restart(node, at_ns);
        }
        self.in_progress = Some(plan);
        true
    }

    /// Handles [`ScheduledEvent::LoneTail`]: executes one stage of the fault in progress.
    pub(crate) fn advance(&mut self, testbed: &mut Testbed, stage: TailStage) -> CheckResult {
        let Some(plan) = &self.in_progress else { return Ok(()) };
        match stage {
            TailStage::CrashLeader => crash_leader(testbed, plan)?,
            TailStage::CrashFollowers => {
                for id in plan.connected_followers.iter().chain([&plan.leader]) {
                    if testbed.world.is_up(*id) {
                        testbed.terminate(*id, true);
                    }
                }
            }
            TailStage::ReconnectLeader => {
                for other in &plan.others {
                    testbed.world.heal(plan.leader, *other);
                }
            }
            TailStage::HealNetwork => {
                for (node, other) in plan.partitioned_pairs() {
                    testbed.world.heal(node, other);
                }
                for (node, _) in plan.restarts() {
                    testbed.restart_policy.cancel_planned_restart(node);
                }
                self.in_progress = None;
            }
        }
        Ok(())
    }
}

/// Cuts the leader's power so that its disk loses the tail, either by a torn write or by corruption of the last batch.
fn crash_leader(testbed: &mut Testbed, plan: &TailPlan) -> CheckResult {
    let leader = plan.leader;
    if !testbed.world.is_up(leader) {
        return Ok(());
    }
    if let Some(ops) = plan.torn_after_ops {
        testbed.world.crash_at(leader, testbed.world.disk_ops(leader) + ops, CrashPoint::Inside);
    } else if !last_batch_has_only_entries(testbed, leader) && testbed.now() < plan.leader_crash_deadline() {
        // Only a batch that holds nothing but entries may be corrupted, so check again a moment later.
        testbed.schedule_after(POLL_INTERVAL_NS, ScheduledEvent::LoneTail(TailStage::CrashLeader));
    } else {
        testbed.terminate(leader, true);
        testbed.checkers.read_disk(leader)?;
        let Testbed { atlas, world, checkers, random, fault_counts, .. } = testbed;
        if atlas.corrupt_tail(world, checkers, random, (leader, 0)) {
            fault_counts.record(corruption::TAIL_CORRUPTED);
        }
    }
    Ok(())
}

/// Whether a WAL ends with a batch that holds entries and nothing else whose loss would matter.
pub(crate) fn last_batch_has_only_entries(testbed: &Testbed, id: u64) -> bool {
    let disk = testbed.checkers.disk((id, 0));
    disk.and_then(|disk| disk.batches().get(disk.last_batch_index()?)).is_some_and(|batch| batch.only_entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_lone_tail_is_postponed_until_the_first_has_ended() {
        let mut testbed = Testbed::started(1);
        let mut fault = LoneTail::default();
        let retry = ScheduledEvent::Fault { index: 0 };
        fault.begin_or_postpone(&mut testbed, 0, retry);
        fault.begin_or_postpone(&mut testbed, 0, retry);
        assert_eq!(testbed.fault_counts.get(InjectedFault::LoneTail.name()), 1);

        let mut retries = 0;
        testbed.run_for(20 * SECOND, |testbed, event| match event {
            ScheduledEvent::LoneTail(stage) => fault.advance(testbed, stage).unwrap(),
            event => retries += u64::from(event == retry),
        });
        assert_eq!(retries, 1);
        assert!(testbed.crashes() > 0);
        assert!(fault.in_progress.is_none());
    }
}
