//! Cleans up *stray learners*: the learners that interrupted moves of replicas leave behind.
//!
//! A move request ends when something else changes the voters of its partition. The learner that the move added then
//! stays, and the partition map cannot distinguish it from a learner that an operator added. So each node remembers the
//! members that moves have added, and the consistent core's leader removes those that remain as learners. This is only
//! tracked in memory, so a stray learner stays if the leader's process started after the move had ended.

use crate::map::PartitionMap;
use crate::move_request::{MoveReason, PlannedChange};
use std::collections::BTreeSet;
use tidelog_types::{NodeId, PartitionId};

/// Tracks the learners that moves have added.
#[derive(Debug, Default)]
pub struct LearnerTracker {
    /// The partition and node of each member that a move was adding.
    added_by_moves: BTreeSet<(PartitionId, NodeId)>,
}

impl LearnerTracker {
    /// Updates the tracker from a new version of the map.
    pub fn update(&mut self, map: &PartitionMap) {
        // Forget a member once it has been promoted or removed, unless a move is still adding it.
        self.added_by_moves.retain(|(partition, node)| {
            let is_learner = map.entry(*partition).is_some_and(|entry| entry.members.learners.contains(node));
            is_learner
                || map.move_request(*partition).is_some_and(|request| request.has_desired_member(*node))
        });
        for (partition, request) in map.move_requests() {
            let new_voters = request.to.voters.iter().filter(|node| !request.from.contains(**node));
            self.added_by_moves.extend(new_voters.map(|node| (partition, *node)));
        }
    }

    /// Returns the changes that remove stray learners. A partition that is missing a voter keeps its learners, because
    /// one of them may be promoted.
    pub fn plan(&self, map: &PartitionMap) -> Vec<PlannedChange> {
        let partitions: BTreeSet<PartitionId> =
            self.added_by_moves.iter().map(|(partition, _)| *partition).collect();
        let plan_removal = |partition: PartitionId| {
            let entry = map.entry(partition).filter(|_| map.move_request(partition).is_none())?;
            let members = &entry.members;
            let mut learners = members.learners.clone();
            learners.retain(|node| !self.added_by_moves.contains(&(partition, *node)));
            let based_on = members.position;
            let voters = members.voters.clone();
            let reason = MoveReason::Cancelled;
            (learners != members.learners && !entry.is_missing_voters()).then_some(PlannedChange {
                partition,
                based_on,
                replaces: None,
                voters,
                learners,
                reason,
            })
        };
        partitions.into_iter().filter_map(plan_removal).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, Members};
    use tidelog_types::{Generation, Index, Position};

    /// Regression: a node was replaced while one of its partitions was moving, and the move's learner stayed forever.
    #[test]
    fn superseded_move_learner_is_removed_but_operator_learner_stays() {
        let partition = PartitionId(0);
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        // Reports the members as of the configuration entry at `index`. Node 7 is an operator's learner throughout.
        let report = |index, voters: &[u64], learners: &[u64]| {
            let position = Position::new(Index(index), Generation(1));
            Command::ReportMembers(vec![(
                partition,
                Members { position, voters: nodes(voters), learners: nodes(learners), directories: vec![] },
            )])
        };
        let mut map = PartitionMap::bootstrap([nodes(&[1, 2, 3])], 3);
        let mut tracker = LearnerTracker::default();
        let mut plan_after = |command| {
            map.apply(command);
            tracker.update(&map);
            tracker.plan(&map)
        };
        assert_eq!(plan_after(report(1, &[1, 2, 3], &[7])), []);
        assert_eq!(plan_after(Command::Move { partition, from: NodeId(1), to: NodeId(4) }), []);
        assert_eq!(plan_after(report(2, &[1, 2, 3], &[4, 7])), [], "the move is under way");
        assert_eq!(plan_after(report(4, &[1, 2], &[3, 4, 7])), [], "a voter is missing");
        let planned = plan_after(report(7, &[1, 2, 3], &[4, 7]));
        assert_eq!((&planned[0].voters, &planned[0].learners), (&nodes(&[1, 2, 3]), &nodes(&[7])));
        assert_eq!(plan_after(Command::Plan(planned)), [], "the removal is planned only once");
        assert_eq!(plan_after(report(8, &[1, 2, 3], &[7])), []);
        assert_eq!(plan_after(report(9, &[1, 2, 3], &[4, 7])), [], "an operator has added it this time");
    }
}
