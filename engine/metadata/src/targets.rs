//! Finds the nodes that could take a replica. The planner chooses among them. If there are none, the change is reported
//! as a [blocker](crate::Blocker).

use crate::disk_forecast::DiskForecast;
use crate::disks::DiskWatermark;
use crate::map::PartitionMap;
use crate::nodes::PlacementNode;
use crate::table::PartitionEntry;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::NodeId;

/// A replica that needs a node.
#[derive(Clone, Copy)]
pub(crate) struct UnplacedReplica<'a> {
    pub(crate) entry: &'a PartitionEntry,
    /// The voter that the replica replaces, if any.
    pub(crate) source: Option<NodeId>,
    /// The disk usage threshold up to which the replica may fill a disk.
    pub(crate) watermark: DiskWatermark,
}

impl UnplacedReplica<'_> {
    /// The voters after the replica has been placed on `target`.
    fn voters_with(&self, target: NodeId) -> impl Iterator<Item = NodeId> + Clone {
        self.remaining_voters().chain([target])
    }

    /// The current voters, except the voter that the replica replaces.
    fn remaining_voters(&self) -> impl Iterator<Item = NodeId> + Clone {
        self.entry.members.voters.iter().copied().filter(|node| Some(*node) != self.source)
    }
}

/// The nodes that may get replicas, and the space on their disks.
pub(crate) struct PlacementTargets<'a> {
    map: &'a PartitionMap,
    /// The nodes that are up, and neither drained nor recently failed.
    pub(crate) eligible: BTreeSet<NodeId>,
    /// The expected usage of each disk, including the moves that its last report does not reflect.
    pub(crate) disks: DiskForecast<'a>,
}

impl<'a> PlacementTargets<'a> {
    pub(crate) fn new(
        map: &'a PartitionMap,
        placement_nodes: &BTreeMap<NodeId, PlacementNode>,
    ) -> PlacementTargets<'a> {
        let eligible =
            placement_nodes.iter().filter(|(node, status)| status.is_up && map.accepts_replicas(**node));
        PlacementTargets {
            map,
            eligible: eligible.map(|(node, _)| *node).collect(),
            disks: map.disk_forecast(),
        }
    }

    /// Whether a node could become a voter: it is not one already, and shares no host with the remaining voters.
    pub(crate) fn is_on_distinct_host(&self, replica: UnplacedReplica<'_>, node: NodeId) -> bool {
        !replica.entry.members.voters.contains(&node)
            && !replica.remaining_voters().any(|other| self.map.nodes().share_host(node, other))
    }

    /// Whether a node is on a distinct host, and either has space for the replica or already stores the partition's
    /// log.
    pub(crate) fn can_store(&self, replica: UnplacedReplica<'_>, node: NodeId) -> bool {
        let UnplacedReplica { entry, watermark, .. } = replica;
        (entry.members.contains(node)
            || self.disks.available_bytes(node, watermark).is_some_and(|available| entry.bytes <= available))
            && self.is_on_distinct_host(replica, node)
    }

    /// Whether a node can store the replica without the partition losing a copy of its state, and is not backing off
    /// after a state machine failure.
    pub(crate) fn can_host(&self, replica: UnplacedReplica<'_>, node: NodeId) -> bool {
        let state_machines = &replica.entry.state_machines;
        self.can_store(replica, node)
            && !replica.source.is_some_and(|source| state_machines.loses_state_copy(source, node))
            && !(state_machines.has_state_machine
                && self.map.nodes().rereplication(node).state_machine_backoff_ms > 0)
    }

    /// The number of pairs of voters that share a zone after the replica has been placed on `target`.
    pub(crate) fn same_zone_pairs(&self, replica: UnplacedReplica<'_>, target: NodeId) -> usize {
        self.map.nodes().same_zone_pairs(replica.voters_with(target))
    }

    /// Whether the voters would be spread over the zones at least as well as now.
    pub(crate) fn keeps_zone_spread(&self, replica: UnplacedReplica<'_>, target: NodeId) -> bool {
        self.same_zone_pairs(replica, target)
            <= self.map.nodes().same_zone_pairs(replica.entry.members.voters.iter().copied())
    }

    /// The eligible nodes that could host the replica. Automatic re-replication excludes nodes that would worsen the
    /// spread over the zones.
    pub(crate) fn candidates(&self, replica: UnplacedReplica<'_>) -> impl Iterator<Item = NodeId> {
        let is_rereplication = replica.source.is_some_and(|source| self.map.is_auto_drained(source));
        let is_candidate = move |target: &NodeId| {
            self.can_host(replica, *target) && (!is_rereplication || self.keeps_zone_spread(replica, *target))
        };
        self.eligible.iter().copied().filter(is_candidate)
    }

    /// The lowest number of same-zone pairs that placing the replica can achieve, or `None` if no node could host it.
    pub(crate) fn min_same_zone_pairs(&self, replica: UnplacedReplica<'_>) -> Option<usize> {
        self.candidates(replica).map(|target| self.same_zone_pairs(replica, target)).min()
    }
}
