//! An operator who changes the members of partitions all the time, regardless of other faults.
//!
//! Nodes come as learners, become voters when the leader lets them, and leave. The requests name the
//! configuration that a leader had a moment ago; some are late, and some name another one.

use super::{MEMBERS, Run, SECOND};
use crate::checkers::{Verdict, ensure};
use tidelog_types::{NodeId, PartitionId};

/// The range of the pause between two requests.
const PAUSE_NS: (u64, u64) = (SECOND / 20, 3 * SECOND / 4);
/// The time limit in the calm for a request and the change that it began.
const SETTLE_NS: u64 = 10 * SECOND;

impl Run {
    /// Requests the next membership change, and schedules the one after it.
    pub(super) fn change_members(&mut self) {
        if self.calm {
            return;
        }
        let mut pause = self.random.between(PAUSE_NS);
        if let Some((partition, expect, voters, learners)) = self.repeated_change.take() {
            self.workload.change_members(partition, expect, &voters, &learners);
        } else {
            self.draw_change();
            pause = if self.repeated_change.is_some() { PAUSE_NS.0 } else { pause };
        }
        self.world.alarm(self.world.now() + pause, MEMBERS);
    }

    fn draw_change(&mut self) {
        let partition = self.random.below(self.profile.partitions);
        let Some(node) = self.random.pick(&self.profile.nodes).copied() else { return };
        let Some(leader) = self.checkers.leader(partition) else { return };
        let Some(replica) = self.cluster.replica(leader, PartitionId(partition)) else { return };
        let (now, expect) = (replica.configuration(), replica.log().configured_at().index.0);
        let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect::<Vec<u64>>();
        let (mut voters, mut learners) = (ids(now.voters()), ids(now.learners()));
        let few = voters.len() <= self.profile.replication.clamp(2, 3);
        if learners.contains(&node) {
            learners.retain(|other| *other != node);
            if self.random.below(8) != 0 {
                // The learner replaces a voter, or is added to the voters.
                if !few || self.random.coin() {
                    let gone = usize::try_from(self.random.below(voters.len() as u64)).unwrap_or(0);
                    voters.remove(gone);
                }
                voters.push(node);
            }
        } else if !voters.contains(&node) {
            learners.push(node);
        } else if !few || self.profile.replication > 2 && voters.len() > 2 && self.random.below(3) == 0 {
            voters.retain(|other| *other != node);
            if self.random.below(4) == 0 {
                learners.push(node);
            }
        } else {
            return;
        }
        voters.sort_unstable();
        learners.sort_unstable();
        let expect = if self.random.below(16) == 0 { expect.saturating_sub(1) } else { expect };
        self.workload.change_members(partition, expect, &voters, &learners);
        // The first request may only make the leader ask for the copies of the state.
        self.repeated_change = self.profile.machines.then_some((partition, expect, voters, learners));
    }

    /// Checks that membership changes in progress complete in the calm (invariant 15).
    pub(super) fn settle_members(&mut self) -> Verdict {
        if !self.profile.moves || self.undecided {
            return Ok(());
        }
        let changing = |run: &Run| {
            let leader =
                |partition| run.cluster.replica(run.checkers.leader(partition)?, PartitionId(partition));
            let mut partitions = 0..run.profile.partitions;
            run.workload.changes_members()
                || partitions.any(|partition| {
                    leader(partition).is_none_or(|replica| {
                        let at = replica.log().configured_at().index;
                        !replica.is_leader()
                            || replica.configuration().is_joint()
                            || at > replica.marks().high_water
                    })
                })
        };
        let settled = self.until(self.world.now() + SETTLE_NS, |run| !changing(run))?;
        ensure(15, settled || !changing(self), || "a change of the members does not come to its end".into())
    }
}
