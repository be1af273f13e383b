//! A simulated operator who continually changes the members of partitions, regardless of other faults.
//!
//! Nodes join as learners, become voters when the leader allows it, and leave again. Each request carries the
//! configuration that the leader had a moment ago as its expected configuration. Some requests arrive late, and some
//! deliberately expect the wrong one. A configuration is identified by the index of its entry in the log.

use super::{ALARM_CHANGE_MEMBERS, Run, SECOND};
use crate::checkers::{CheckResult, ensure};
use tidelog_types::{NodeId, PartitionId};

/// The range of the pause between two requests.
const PAUSE_NS: (u64, u64) = (SECOND / 20, 3 * SECOND / 4);
/// The time limit in the fault-free phase for a request and the membership change that it started.
const SETTLE_NS: u64 = 10 * SECOND;

impl Run {
    /// Requests the next membership change, and schedules the one after it.
    pub(super) fn change_members(&mut self) {
        if self.fault_free {
            return;
        }
        let mut pause = self.random.between(PAUSE_NS);
        if let Some((partition, expected_config, voters, learners)) = self.repeated_change.take() {
            self.workload.change_members(partition, expected_config, &voters, &learners);
        } else {
            self.request_random_change();
            pause = if self.repeated_change.is_some() { PAUSE_NS.0 } else { pause };
        }
        self.world.set_alarm(self.world.now() + pause, ALARM_CHANGE_MEMBERS);
    }

    fn request_random_change(&mut self) {
        let partition = self.random.below(self.profile.partitions);
        let Some(node) = self.random.pick(&self.profile.nodes).copied() else { return };
        let Some(leader) = self.checkers.leader(partition) else { return };
        let Some(replica) = self.cluster.replica(leader, PartitionId(partition)) else { return };
        let (config, expected_config) = (replica.configuration(), replica.log().configured_at().index.0);
        let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect::<Vec<u64>>();
        let (mut voters, mut learners) = (ids(config.voters()), ids(config.learners()));
        let has_minimum_voters = voters.len() <= self.profile.replication.clamp(2, 3);
        if learners.contains(&node) {
            learners.retain(|other| *other != node);
            if self.random.below(8) != 0 {
                // The learner replaces a voter, or is added to the voters.
                if !has_minimum_voters || self.random.coin() {
                    let removed_index = usize::try_from(self.random.below(voters.len() as u64)).unwrap_or(0);
                    voters.remove(removed_index);
                }
                voters.push(node);
            }
        } else if !voters.contains(&node) {
            learners.push(node);
        } else if !has_minimum_voters
            || self.profile.replication > 2 && voters.len() > 2 && self.random.below(3) == 0
        {
            voters.retain(|other| *other != node);
            if self.random.below(4) == 0 {
                learners.push(node);
            }
        } else {
            return;
        }
        voters.sort_unstable();
        learners.sort_unstable();
        let expected_config =
            if self.random.below(16) == 0 { expected_config.saturating_sub(1) } else { expected_config };
        self.workload.change_members(partition, expected_config, &voters, &learners);
        // Repeat the request later, because the first one may only make the leader query the replicas' copies of the
        // state machine's state.
        self.repeated_change =
            self.profile.state_machines.then_some((partition, expected_config, voters, learners));
    }

    /// Checks that membership changes in progress complete in the fault-free phase (invariant 15).
    pub(super) fn settle_members(&mut self) -> CheckResult {
        if !self.profile.membership_changes || self.undecided {
            return Ok(());
        }
        let is_change_pending = |run: &Run| {
            let leader =
                |partition| run.cluster.replica(run.checkers.leader(partition)?, PartitionId(partition));
            let mut partitions = 0..run.profile.partitions;
            run.workload.is_changing_members()
                || partitions.any(|partition| {
                    leader(partition).is_none_or(|replica| {
                        let config_index = replica.log().configured_at().index;
                        !replica.is_leader()
                            || replica.configuration().is_joint()
                            || config_index > replica.watermarks().high_water
                    })
                })
        };
        let settled = self.run_until(self.world.now() + SETTLE_NS, |run| !is_change_pending(run))?;
        ensure(15, settled || !is_change_pending(self), || "a membership change does not complete".into())
    }
}
