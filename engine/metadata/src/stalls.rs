//! Needed membership changes that the planner cannot advance. Each waits without a time limit.

use crate::disks::DiskMark;
use crate::healing::Brake;
use crate::map::PartitionMap;
use crate::order::Reason;
use crate::places::{Places, UnplacedReplica};
use crate::plan::PlacementNode;
use crate::table::PartitionEntry;
use std::collections::BTreeMap;
use tidelog_types::{NodeId, PartitionId};

/// A reason why partitions do not have their desired members.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Stall {
    /// No node on a free host is up, undrained and has room for the replicas of this drained or failed node.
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
    /// This node stays away, and a brake keeps its replicas from moving.
    Unhealed(NodeId, Brake),
    /// Two voters are on one host, and no node can take one of them.
    SharedHost,
    /// The disk of this node is above `disk-high`, and no other node has room for its replicas.
    Crowded(NodeId),
}

/// Returns all stalls, each with the first affected partition and the number of affected partitions.
pub fn stalls(
    map: &PartitionMap,
    sites: &BTreeMap<NodeId, PlacementNode>,
) -> BTreeMap<Stall, (PartitionId, usize)> {
    let is_up = |node: NodeId| sites.get(&node).is_some_and(|site| site.is_up);
    let places = Places::new(map, sites);
    let stall_of = |partition, held: &PartitionEntry| {
        let now = &held.members;
        if let Some(order) = map.order(partition) {
            return match order.reason {
                Reason::Replaced(node) if !is_up(node) => Some(Stall::Away(node)),
                _ => order.moved().0.into_iter().find(|node| map.nodes().is_full(*node)).map(Stall::Full),
            };
        }
        let lost = now.all().find(|node| map.is_lost(now, *node) && !map.is_drained(*node));
        let leaver = now.voters.iter().copied().find(|node| map.is_drained(*node));
        let vacancy = |from| UnplacedReplica { held, from, mark: DiskMark::Refill };
        let has_place = |from| places.all(vacancy(from)).next().is_some();
        let lacks_machine = |from| {
            let mut able = places.open.iter().filter(|to| places.can_store(vacancy(from), **to)).peekable();
            able.peek().is_some() && able.all(|to| !places.can_hold(vacancy(from), *to))
        };
        let is_learner = |node: &NodeId| !map.is_drained(*node) && places.is_apart(vacancy(None), *node);
        let learners = || now.learners.iter().copied().filter(is_learner);
        let voters = || now.voters.iter().copied();
        let mates = || voters().filter(|one| voters().any(|other| map.nodes().share_host(*one, other)));
        let unhealed =
            || voters().find_map(|node| Some(Stall::Unhealed(node, map.nodes().standing(node).brake?)));
        match (lost, leaver) {
            _ if !held.reported => lost.or(leaver).map(|_| Stall::Unreported),
            (Some(node), _) if !is_up(node) => Some(Stall::Away(node)),
            (_, Some(node)) if lacks_machine(leaver) => Some(Stall::NoMachine(node)),
            (_, Some(node)) if !has_place(leaver) => Some(Stall::NoPlace(node)),
            _ if !held.lacks_voters() => {
                let is_stuck =
                    mates().next().is_some() && (map.is_frozen() || !mates().any(|it| has_place(Some(it))));
                is_stuck.then_some(Stall::SharedHost).or_else(unhealed)
            }
            _ if map.is_frozen() => Some(Stall::Frozen),
            _ if learners().any(is_up) => None,
            _ => learners()
                .next()
                .map(Stall::Away)
                .or_else(|| (!has_place(None)).then_some(Stall::TooFewNodes)),
        }
    };
    let mut stalls = BTreeMap::new();
    for (partition, stall) in map.all().filter_map(|(id, held)| Some((id, stall_of(id, held)?))) {
        stalls.entry(stall).or_insert((partition, 0)).1 += 1;
    }
    for node in places.open.iter().copied().filter(|node| places.room.must_shed(*node)) {
        let own = || map.all().filter(|(_, held)| held.members.voters.contains(&node) && held.bytes > 0);
        let can_leave = |(_, held): (PartitionId, &PartitionEntry)| {
            let vacancy = UnplacedReplica { held, from: Some(node), mark: DiskMark::Refill };
            !map.is_frozen() && places.all(vacancy).any(|to| places.keeps_spread(vacancy, to))
        };
        if let Some((first, _)) = own().next().filter(|_| !own().any(can_leave)) {
            stalls.insert(Stall::Crowded(node), (first, own().count()));
        }
    }
    stalls
}
