//! Blockers: the reasons why the planner cannot advance a required membership change. A blocked change waits
//! indefinitely.
//!
//! A *drained* node is a node whose replicas must move elsewhere, because an operator requested it or because the node
//! has been offline for too long.

use crate::disks::DiskWatermark;
use crate::map::PartitionMap;
use crate::move_request::MoveReason;
use crate::nodes::PlacementNode;
use crate::rereplication::RereplicationHold;
use crate::table::PartitionEntry;
use crate::targets::{PlacementTargets, UnplacedReplica};
use std::collections::BTreeMap;
use tidelog_types::{NodeId, PartitionId};

/// A reason why partitions do not have their desired members.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Blocker {
    /// No node can take the replicas of this drained or failed node. A target must be up, not drained, have disk space,
    /// and be on a host without another voter.
    NoTarget(NodeId),
    /// The nodes that could take the replicas of this drained node run no state machine for them.
    NoStateMachine(NodeId),
    /// Partitions are missing replicas, and no node can take one.
    TooFewNodes,
    /// Partitions are missing replicas, and balancing is off (the partition map is *frozen*).
    Frozen,
    /// This node should get replicas back or be promoted to voter, but is offline.
    Offline(NodeId),
    /// This node should get replicas, but its disk is full.
    DiskFull(NodeId),
    /// Partitions need a change, but no leader has ever reported their members.
    Unreported,
    /// This node remains offline, but a hold prevents its replicas from being re-replicated.
    RereplicationOnHold(NodeId, RereplicationHold),
    /// Two voters are on one host, and either no node can take one of them or balancing is off.
    SharedHost,
    /// The disk of this node is above the `disk-high` watermark, and no other node has space for its replicas.
    DiskPressure(NodeId),
}

/// Returns all blockers, each with the first affected partition and the number of affected partitions.
pub fn blockers(
    map: &PartitionMap,
    placement_nodes: &BTreeMap<NodeId, PlacementNode>,
) -> BTreeMap<Blocker, (PartitionId, usize)> {
    let is_up = |node: NodeId| placement_nodes.get(&node).is_some_and(|status| status.is_up);
    let placement = PlacementTargets::new(map, placement_nodes);
    let blocker_of = |partition, entry: &PartitionEntry| {
        let members = &entry.members;
        if let Some(request) = map.move_request(partition) {
            return match request.reason {
                MoveReason::Replaced(node) if !is_up(node) => Some(Blocker::Offline(node)),
                _ => request
                    .targets_and_sources()
                    .0
                    .into_iter()
                    .find(|node| map.nodes().is_full(*node))
                    .map(Blocker::DiskFull),
            };
        }
        // A member is lost if its data directory has been replaced, so that its replica must be rebuilt.
        let lost_member = members.all().find(|node| map.is_lost(members, *node) && !map.is_drained(*node));
        let drained_voter = members.voters.iter().copied().find(|node| map.is_drained(*node));
        // `source` is the voter that a new replica would replace, or `None` if the replica is an additional voter.
        let replica = |source| UnplacedReplica { entry, source, watermark: DiskWatermark::Repair };
        let has_target = |source| placement.candidates(replica(source)).next().is_some();
        let targets_lack_state_machine = |source| {
            let mut nodes_with_space =
                placement.eligible.iter().filter(|to| placement.can_store(replica(source), **to)).peekable();
            nodes_with_space.peek().is_some()
                && nodes_with_space.all(|to| !placement.can_host(replica(source), *to))
        };
        let is_promotable =
            |node: &NodeId| !map.is_drained(*node) && placement.is_on_distinct_host(replica(None), *node);
        let promotable_learners = || members.learners.iter().copied().filter(is_promotable);
        let voters = || members.voters.iter().copied();
        let colocated_voters =
            || voters().filter(|voter| voters().any(|other| map.nodes().share_host(*voter, other)));
        let hold_blocker = || {
            voters().find_map(|node| {
                Some(Blocker::RereplicationOnHold(node, map.nodes().rereplication(node).hold?))
            })
        };
        match (lost_member, drained_voter) {
            _ if !entry.reported => lost_member.or(drained_voter).map(|_| Blocker::Unreported),
            (Some(node), _) if !is_up(node) => Some(Blocker::Offline(node)),
            (_, Some(node)) if targets_lack_state_machine(drained_voter) => {
                Some(Blocker::NoStateMachine(node))
            }
            (_, Some(node)) if !has_target(drained_voter) => Some(Blocker::NoTarget(node)),
            _ if !entry.is_missing_voters() => {
                let is_stuck = colocated_voters().next().is_some()
                    && (map.is_frozen() || !colocated_voters().any(|voter| has_target(Some(voter))));
                is_stuck.then_some(Blocker::SharedHost).or_else(hold_blocker)
            }
            _ if map.is_frozen() => Some(Blocker::Frozen),
            _ if promotable_learners().any(is_up) => None,
            _ => promotable_learners()
                .next()
                .map(Blocker::Offline)
                .or_else(|| (!has_target(None)).then_some(Blocker::TooFewNodes)),
        }
    };
    let mut blockers = BTreeMap::new();
    for (partition, blocker) in map.entries().filter_map(|(id, entry)| Some((id, blocker_of(id, entry)?))) {
        blockers.entry(blocker).or_insert((partition, 0)).1 += 1;
    }
    // A node whose disk is too full is blocked if none of its non-empty replicas can move.
    for node in placement.eligible.iter().copied().filter(|node| placement.disks.must_shed(*node)) {
        let partitions =
            || map.entries().filter(|(_, entry)| entry.members.voters.contains(&node) && entry.bytes > 0);
        let can_move = |(_, entry): (PartitionId, &PartitionEntry)| {
            let replica = UnplacedReplica { entry, source: Some(node), watermark: DiskWatermark::Repair };
            !map.is_frozen()
                && placement.candidates(replica).any(|to| placement.keeps_zone_spread(replica, to))
        };
        if let Some((first_partition, _)) = partitions().next().filter(|_| !partitions().any(can_move)) {
            blockers.insert(Blocker::DiskPressure(node), (first_partition, partitions().count()));
        }
    }
    blockers
}
