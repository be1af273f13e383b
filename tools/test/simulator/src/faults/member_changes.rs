//! A simulated operator who continually changes the members of partitions, regardless of other faults.
//!
//! Nodes join as learners, become voters when the leader allows it, and leave again. Each request carries the
//! configuration that the leader had a moment ago as its expected configuration. Some requests arrive late, and some
//! deliberately expect the wrong one. The operator does not look at the responses.

use crate::schedule::FAULTS_FROM_NS;
use crate::scheduled_event::ScheduledEvent;
use crate::testbed::Testbed;
use crate::time::SECOND;
use tidelog_sim::Random;
use tidelog_types::{NodeId, PartitionId};

/// The range of the pause between two requests.
const PAUSE_NS: (u64, u64) = (SECOND / 20, 3 * SECOND / 4);

/// The membership changes of a run.
#[derive(Debug, Default)]
pub(crate) struct MemberChanges {
    /// The request that the operator will send again.
    repeated: Option<Change>,
}

impl MemberChanges {
    /// Schedules the first change, if the profile has membership changes.
    pub(crate) fn start(&self, testbed: &Testbed) {
        if testbed.profile.membership_changes {
            testbed.schedule_at(FAULTS_FROM_NS, ScheduledEvent::ChangeMembers);
        }
    }

    /// Handles [`ScheduledEvent::ChangeMembers`]: requests the next change, and schedules the one after it.
    pub(crate) fn request_next(&mut self, testbed: &mut Testbed) {
        let mut pause_ns = testbed.profile.pace.draw_ns(PAUSE_NS, &mut testbed.random);
        if let Some(change) = self.repeated.take() {
            change.request(testbed);
        } else if let Some(change) = Change::draw(testbed) {
            change.request(testbed);
            // Repeat the request soon, because the first one may only make the leader query the replicas' copies of the
            // state machine's state.
            if testbed.profile.state_machines {
                self.repeated = Some(change);
                pause_ns = PAUSE_NS.0;
            }
        }
        testbed.schedule_after(pause_ns, ScheduledEvent::ChangeMembers);
    }
}

/// A request to change the members of a partition.
#[derive(Debug)]
struct Change {
    partition: u64,
    /// The index of the entry with the configuration that the request expects.
    expected_config: u64,
    voters: Vec<u64>,
    learners: Vec<u64>,
}

impl Change {
    /// Draws a change of one node's role in one partition. Returns `None` if that partition has no leader, or if the
    /// node keeps its role.
    fn draw(testbed: &mut Testbed) -> Option<Change> {
        let Testbed { profile, checkers, cluster, random, .. } = testbed;
        let partition = random.below(profile.partitions);
        let node = *random.pick(&profile.nodes)?;
        let leader = cluster.replica(checkers.leader(partition)?, PartitionId(partition))?;
        let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
        let mut change = Change {
            partition,
            expected_config: leader.log().configured_at().index.0,
            voters: ids(leader.configuration().voters()),
            learners: ids(leader.configuration().learners()),
        };
        if !change.draw_new_role(node, profile.replication, random) {
            return None;
        }
        change.voters.sort_unstable();
        change.learners.sort_unstable();
        if random.below(16) == 0 {
            change.expected_config = change.expected_config.saturating_sub(1);
        }
        Some(change)
    }

    /// Adds, promotes, demotes or removes `node`. Returns false if it stays a voter because there are too few.
    fn draw_new_role(&mut self, node: u64, replication: usize, random: &mut Random) -> bool {
        let Change { voters, learners, .. } = self;
        let has_spare_voter = voters.len() > replication.clamp(2, 3);
        let can_shrink_to_two = replication > 2 && voters.len() > 2;
        if learners.contains(&node) {
            learners.retain(|other| *other != node);
            if random.below(8) != 0 {
                // The learner replaces a voter, or is added to the voters.
                if has_spare_voter || random.coin() {
                    voters.remove(random.below(voters.len() as u64) as usize);
                }
                voters.push(node);
            }
        } else if !voters.contains(&node) {
            learners.push(node);
        } else if has_spare_voter || (can_shrink_to_two && random.below(3) == 0) {
            voters.retain(|other| *other != node);
            if random.below(4) == 0 {
                learners.push(node);
            }
        } else {
            return false;
        }
        true
    }

    fn request(&self, testbed: &mut Testbed) {
        testbed.workload.change_members(self.partition, self.expected_config, &self.voters, &self.learners);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_changes_keep_two_voters_and_one_role_for_each_node() {
        let mut random = Random::new(1);
        let mut change =
            Change { partition: 0, expected_config: 0, voters: vec![1, 2, 3], learners: Vec::new() };
        for _ in 0..1_000 {
            change.draw_new_role(random.between((1, 5)), 3, &mut random);
            assert!((2..=4).contains(&change.voters.len()), "{change:?}");
            assert!(change.learners.iter().all(|node| !change.voters.contains(node)), "{change:?}");
        }
    }
}
