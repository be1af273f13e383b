//! Learners that moves have left behind.
//!
//! An order ends when something else changes the voters of its partition. The learner that it added then stays, and the
//! map cannot tell it from one that an operator added. So each node remembers the nodes that orders have added, and the
//! core's leader removes those that remain as learners. A learner stays if the leader was started after its order had
//! ended.

use crate::map::PartitionMap;
use crate::order::Reason;
use crate::plan::PlannedChange;
use std::collections::BTreeSet;
use tidelog_types::{NodeId, PartitionId};

/// A tracker of the learners that orders have added.
#[derive(Debug, Default)]
pub struct LearnerTracker {
    /// The partitions and nodes of the members that orders were adding.
    brought: BTreeSet<(PartitionId, NodeId)>,
}

impl LearnerTracker {
    /// Updates the tracker from a new version of the map.
    pub fn note(&mut self, map: &PartitionMap) {
        self.brought.retain(|(partition, node)| {
            let learns = map.held(*partition).is_some_and(|held| held.members.learners.contains(node));
            learns || map.order(*partition).is_some_and(|order| order.names(*node))
        });
        for (partition, order) in map.orders() {
            let new = order.to.voters.iter().filter(|node| !order.from.has(**node));
            self.brought.extend(new.map(|node| (partition, *node)));
        }
    }

    /// Returns the changes that remove stray learners. A partition that lacks a voter keeps them, because one may be
    /// promoted.
    pub fn plan(&self, map: &PartitionMap) -> Vec<PlannedChange> {
        let partitions: BTreeSet<PartitionId> =
            self.brought.iter().map(|(partition, _)| *partition).collect();
        let ended = |partition: PartitionId| {
            let held = map.held(partition).filter(|_| map.order(partition).is_none())?;
            let now = &held.members;
            let mut learners = now.learners.clone();
            learners.retain(|node| !self.brought.contains(&(partition, *node)));
            let (after, voters, reason) = (now.at, now.voters.clone(), Reason::Cancelled);
            (learners != now.learners && !held.lacks_voters()).then_some(PlannedChange {
                partition,
                after,
                replaces: None,
                voters,
                learners,
                reason,
            })
        };
        partitions.into_iter().filter_map(ended).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, Members};
    use tidelog_types::{Generation, Index, Position};

    /// Regression: a node was replaced while one of its partitions moved, and the move's learner stayed for good.
    #[test]
    fn the_learner_of_a_move_that_was_overtaken_ends_and_that_of_an_operator_stays() {
        let (partition, nodes) = (PartitionId(0), |ids: &[u64]| ids.iter().copied().map(NodeId).collect());
        let report = |index, voters: &[u64], learners: &[u64]| {
            let at = Position::new(Index(index), Generation(1));
            Command::Report(vec![(
                partition,
                Members { at, voters: nodes(voters), learners: nodes(learners), directories: vec![] },
            )])
        };
        let (mut map, mut strays) =
            (PartitionMap::bootstrap([nodes(&[1, 2, 3])], 3), LearnerTracker::default());
        let mut after = |command| {
            map.apply(command);
            strays.note(&map);
            strays.plan(&map)
        };
        assert_eq!(after(report(1, &[1, 2, 3], &[7])), []);
        assert_eq!(after(Command::Move { partition, from: NodeId(1), to: NodeId(4) }), []);
        assert_eq!(after(report(2, &[1, 2, 3], &[4, 7])), [], "the move is under way");
        assert_eq!(after(report(4, &[1, 2], &[3, 4, 7])), [], "a voter is missing");
        let planned = after(report(7, &[1, 2, 3], &[4, 7]));
        assert_eq!((&planned[0].voters, &planned[0].learners), (&nodes(&[1, 2, 3]), &nodes(&[7])));
        assert_eq!(after(Command::Plan(planned)), [], "once is enough");
        assert_eq!(after(report(8, &[1, 2, 3], &[7])), []);
        assert_eq!(after(report(9, &[1, 2, 3], &[4, 7])), [], "an operator has added it this time");
    }
}
