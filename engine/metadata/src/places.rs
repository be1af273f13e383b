//! The nodes that could take a replica. The planner chooses among them, and a stall says that there are none.

use crate::disks::{DiskForecast, DiskMark};
use crate::map::PartitionMap;
use crate::plan::PlacementNode;
use crate::table::PartitionEntry;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::NodeId;

/// A replica that needs a node.
#[derive(Clone, Copy)]
pub(crate) struct UnplacedReplica<'a> {
    pub(crate) held: &'a PartitionEntry,
    /// The voter that it replaces.
    pub(crate) from: Option<NodeId>,
    /// The mark up to which it may fill a disk.
    pub(crate) mark: DiskMark,
}

impl UnplacedReplica<'_> {
    /// The voters after `to` has taken the place.
    fn voters_with(&self, to: NodeId) -> impl Iterator<Item = NodeId> + Clone {
        self.staying().chain([to])
    }

    fn staying(&self) -> impl Iterator<Item = NodeId> + Clone {
        self.held.members.voters.iter().copied().filter(|node| Some(*node) != self.from)
    }
}

/// The nodes that may get replicas, and the room on their disks.
pub(crate) struct Places<'a> {
    map: &'a PartitionMap,
    pub(crate) open: BTreeSet<NodeId>,
    pub(crate) room: DiskForecast<'a>,
}

impl<'a> Places<'a> {
    pub(crate) fn new(map: &'a PartitionMap, sites: &BTreeMap<NodeId, PlacementNode>) -> Places<'a> {
        let open = sites.iter().filter(|(node, site)| site.is_up && map.takes_replicas(**node));
        Places { map, open: open.map(|(node, _)| *node).collect(), room: DiskForecast::of(map) }
    }

    /// Whether a node could vote beside the voters that stay: it is none of them, and on none of their hosts.
    pub(crate) fn is_apart(&self, vacancy: UnplacedReplica<'_>, node: NodeId) -> bool {
        !vacancy.held.members.voters.contains(&node)
            && !vacancy.staying().any(|other| self.map.nodes().share_host(node, other))
    }

    /// Whether a node is apart from the other voters, and has room or has the log already.
    pub(crate) fn can_store(&self, vacancy: UnplacedReplica<'_>, node: NodeId) -> bool {
        let UnplacedReplica { held, mark, .. } = vacancy;
        (held.members.has(node) || self.room.left(node, mark).is_some_and(|left| held.bytes <= left))
            && self.is_apart(vacancy, node)
    }

    /// Whether a node can store the replica, and would be as good a copy of the partition's state.
    pub(crate) fn can_hold(&self, vacancy: UnplacedReplica<'_>, node: NodeId) -> bool {
        let machines = &vacancy.held.machines;
        self.can_store(vacancy, node)
            && !vacancy.from.is_some_and(|from| machines.is_loss(from, node))
            && !(machines.fed && self.map.nodes().standing(node).barred_ms > 0)
    }

    /// The number of pairs of voters that share a zone, after `to` has taken the place.
    pub(crate) fn zone_pairs(&self, vacancy: UnplacedReplica<'_>, to: NodeId) -> usize {
        self.map.nodes().zone_pairs(vacancy.voters_with(to))
    }

    /// Whether the voters would be spread over the zones at least as well as now.
    pub(crate) fn keeps_spread(&self, vacancy: UnplacedReplica<'_>, to: NodeId) -> bool {
        self.zone_pairs(vacancy, to)
            <= self.map.nodes().zone_pairs(vacancy.held.members.voters.iter().copied())
    }

    /// The open nodes that could hold the replica. Healing takes none that would spread the voters less over the zones.
    pub(crate) fn all(&self, vacancy: UnplacedReplica<'_>) -> impl Iterator<Item = NodeId> {
        let heals = vacancy.from.is_some_and(|from| self.map.is_healed(from));
        let fits =
            move |to: &NodeId| self.can_hold(vacancy, *to) && (!heals || self.keeps_spread(vacancy, *to));
        self.open.iter().copied().filter(fits)
    }

    /// The fewest pairs in one zone that the replica can lead to, or `None` if no node could hold it.
    pub(crate) fn fewest_pairs(&self, vacancy: UnplacedReplica<'_>) -> Option<usize> {
        self.all(vacancy).map(|to| self.zone_pairs(vacancy, to)).min()
    }
}
