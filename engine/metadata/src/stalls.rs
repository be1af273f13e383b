//! Needed membership changes that the planner cannot advance. Each waits without a time limit.

use crate::map::PartitionMap;
use crate::order::Reason;
use crate::plan::PlacementNode;
use crate::table::PartitionEntry;
use std::collections::BTreeMap;
use tidelog_types::{NodeId, PartitionId};

/// A reason why partitions do not have their desired members.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Stall {
    /// No other node is up, undrained and has room for the replicas of this drained node.
    NoPlace(NodeId),
    /// The nodes that could take the replicas of this drained node run no state machine for them.
    NoMachine(NodeId),
    /// Partitions lack replicas, and no node can take one.
    TooFewNodes,
    /// Partitions lack replicas, and balancing is off.
    Frozen,
    /// This node should get replicas or votes back, but is down.
    Away(NodeId),
    /// This node should get replicas, but its disk is full.
    Full(NodeId),
    /// Partitions need a change, but no leader has ever reported their members.
    Unreported,
}

/// Returns all stalls, each with the first affected partition and the number of affected partitions.
pub fn stalls(
    map: &PartitionMap,
    sites: &BTreeMap<NodeId, PlacementNode>,
) -> BTreeMap<Stall, (PartitionId, usize)> {
    let is_up = |node: NodeId| sites.get(&node).is_some_and(|site| site.is_up);
    let open: Vec<NodeId> =
        sites.keys().copied().filter(|node| is_up(*node) && !map.is_drained(*node)).collect();
    let stall_of = |partition, held: &PartitionEntry| {
        let now = &held.members;
        if let Some(order) = map.order(partition) {
            return match order.reason {
                Reason::Replaced(node) if !is_up(node) => Some(Stall::Away(node)),
                _ => order.moved().0.into_iter().find(|node| map.is_full(*node)).map(Stall::Full),
            };
        }
        let lost = now.all().find(|node| map.is_lost(now, *node) && !map.is_drained(*node));
        let leaver = now.voters.iter().copied().find(|node| map.is_drained(*node));
        let is_place =
            |node: &&NodeId| !now.voters.contains(node) && (now.has(**node) || !map.is_full(**node));
        let places = || open.iter().filter(is_place);
        let has_place = || places().next().is_some();
        let learners = || now.learners.iter().copied().filter(|node| !map.is_drained(*node));
        match (lost, leaver) {
            _ if !held.reported => lost.or(leaver).map(|_| Stall::Unreported),
            (Some(node), _) if !is_up(node) => Some(Stall::Away(node)),
            (_, Some(node)) if !has_place() => Some(Stall::NoPlace(node)),
            (_, Some(node)) if places().all(|to| held.machines.is_loss(node, *to)) => {
                Some(Stall::NoMachine(node))
            }
            _ if !held.lacks_voters() => None,
            _ if map.is_frozen() => Some(Stall::Frozen),
            _ if learners().any(is_up) => None,
            _ => learners().next().map(Stall::Away).or_else(|| (!has_place()).then_some(Stall::TooFewNodes)),
        }
    };
    let mut stalls = BTreeMap::new();
    for (partition, stall) in map.all().filter_map(|(id, held)| Some((id, stall_of(id, held)?))) {
        stalls.entry(stall).or_insert((partition, 0)).1 += 1;
    }
    stalls
}
