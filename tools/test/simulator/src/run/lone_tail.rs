//! Executes the lone-tail fault, in which the tail of a partition's log reaches only some nodes, which then crash.
//! [`crate::lone_tail_fault`] plans its stages.

use super::{ALARM_LONE_TAIL, Run};
use crate::checkers::CheckResult;
use crate::corruption;
use crate::faults::InjectedFault;
use crate::lone_tail_fault::{self, LoneTailFault};
use tidelog_sim::CrashPoint;

impl Run {
    /// Begins a lone-tail fault if all voters of the partition are up and follow the leader, and no such fault is in
    /// progress. Returns whether it did.
    pub(super) fn begin_lone_tail(&mut self, partition: u64) -> bool {
        let Some(leader) = self.checkers.leader(partition).filter(|_| self.lone_tail.is_none()) else {
            return false;
        };
        let voters = self.cluster.voters(leader, partition);
        let follows_leader = |id: &u64| self.cluster.leader_of(*id, partition) == Some(leader);
        if voters.len() < 3 || !voters.iter().all(follows_leader) {
            return false;
        }
        *self.fault_counts.entry(InjectedFault::LoneTail.name()).or_insert(0) += 1;
        let fault = LoneTailFault::draw(
            &mut self.random,
            self.world.now(),
            &voters,
            leader,
            self.profile.election_timeout,
        );
        for (node, other) in fault.partitioned_pairs() {
            // Otherwise the data in transit would reach the other nodes when the link heals.
            self.world.break_connections(node, other);
            self.world.partition(node, other);
        }
        for (stage_index, (_, at)) in (0..).zip(fault.stages()) {
            self.world.set_alarm(at, ALARM_LONE_TAIL + stage_index);
        }
        self.lone_tail = Some(fault);
        true
    }

    /// Whether a WAL ends with a batch that holds entries and nothing else whose loss would matter.
    pub(super) fn last_batch_has_only_entries(&self, id: u64) -> bool {
        let disk = self.checkers.disk((id, 0));
        disk.and_then(|disk| disk.batches().get(disk.last_batch_index()?))
            .is_some_and(|batch| batch.only_entries)
    }

    /// Executes one stage of the fault in progress.
    pub(super) fn advance_lone_tail(&mut self, stage: lone_tail_fault::TailStage) -> CheckResult {
        let Some(fault) = self.lone_tail.clone() else { return Ok(()) };
        let leader = fault.leader;
        match stage {
            lone_tail_fault::TailStage::CrashLeader => match fault.torn_after_ops {
                _ if !self.world.is_up(leader) => {}
                // Only a batch that holds nothing but entries may be corrupted, so check again a moment later.
                None if !self.last_batch_has_only_entries(leader)
                    && self.world.now() < fault.leader_crash_deadline() =>
                {
                    self.world
                        .set_alarm(self.world.now() + lone_tail_fault::POLL_INTERVAL_NS, ALARM_LONE_TAIL);
                }
                Some(ops) => {
                    self.world.crash_at(leader, self.world.disk_ops(leader) + ops, CrashPoint::Inside)
                }
                None => {
                    self.terminate(leader, true);
                    self.checkers.read_disk(leader)?;
                    let Run { atlas, world, checkers, random, .. } = self;
                    if atlas.corrupt_tail(world, checkers, random, (leader, 0)) {
                        *self.fault_counts.entry(corruption::TAIL_CORRUPTED).or_insert(0) += 1;
                    }
                }
            },
            lone_tail_fault::TailStage::CrashFollowers => {
                for id in fault.connected_followers.iter().chain([&leader]) {
                    if self.world.is_up(*id) {
                        self.terminate(*id, true);
                    }
                }
            }
            lone_tail_fault::TailStage::ReconnectLeader => {
                for other in &fault.others {
                    self.world.heal(leader, *other);
                }
            }
            lone_tail_fault::TailStage::HealNetwork => {
                for (node, other) in fault.partitioned_pairs() {
                    self.world.heal(node, other);
                }
                self.lone_tail = None;
            }
        }
        Ok(())
    }
}
