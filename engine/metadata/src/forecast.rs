//! Dry runs: predicts the replica moves that a command would cause, by running the planner to completion on a copy of
//! the partition map.
//!
//! The forecast assumes that all moves of a plan finish together. In a real cluster they finish one by one, so the
//! planner may choose differently among equally good partitions. The forecast does not account for nodes that fail or
//! return in the meantime.

use crate::command::Command;
use crate::disks::DiskWatermark;
use crate::map::PartitionMap;
use crate::members::Members;
use crate::move_request::MoveRequest;
use crate::nodes::{NodeEntry, PlacementNode};
use crate::outcome::Outcome;
use crate::plan::plan;
use crate::query::{NodeView, PartitionView};
use crate::rereplication::ClusterSettings;
use crate::table::PartitionEntry;
use std::collections::BTreeMap;
use tidelog_types::{NodeId, PartitionId, Position};

/// The input of a forecast: a cluster as described by the consistent core and the nodes.
#[derive(Clone, Debug, Default)]
pub struct Forecast {
    /// All partitions, in order.
    pub partitions: Vec<PartitionView>,
    /// The nodes, with their topology, disk usage and operator flags.
    pub nodes: Vec<NodeView>,
    /// The settings of the cluster.
    pub settings: ClusterSettings,
    /// Whether balancing is off, so that partitions move only off drained nodes.
    pub frozen: bool,
    /// The nodes of the cluster, and whether each is up.
    pub placement_nodes: BTreeMap<NodeId, PlacementNode>,
}

/// A partition whose final nodes differ from its current ones.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Relocation {
    /// The partition.
    pub partition: PartitionId,
    /// The current members.
    pub from: Members,
    /// The final members. Their position is not used.
    pub to: Members,
}

impl Forecast {
    /// Returns the partitions that would move after these commands, including those that are already moving.
    ///
    /// # Errors
    /// The reason, if the core would reject a command.
    pub fn relocations_after(
        &self,
        commands: impl IntoIterator<Item = Command>,
    ) -> Result<Vec<Relocation>, String> {
        let mut map = self.to_map();
        let initial_map = map.clone();
        for command in commands {
            if let Outcome::Rejected(reason) | Outcome::NotYet(reason) = map.apply(command) {
                return Err(reason);
            }
        }
        loop {
            // The core plans while moves are in progress, so it does not undo an operator's move.
            let version = map.version();
            map.apply(Command::Plan(plan(&map, &self.placement_nodes, &[])));
            let completed_moves = map.move_requests().filter_map(|(partition, request)| {
                let current_position = map.entry(partition)?.members.position;
                let position = Position::new(current_position.index.next(), current_position.generation);
                Some((partition, Members { position, ..request.to.clone() }))
            });
            map.apply(Command::ReportMembers(completed_moves.collect()));
            if map.version() == version {
                break;
            }
        }
        let relocations = initial_map.entries().zip(map.entries()).filter_map(
            |((partition, old_entry), (_, new_entry))| {
                let from = &old_entry.members;
                let to = &new_entry.members;
                (!from.eq_ignoring_position(to)).then(|| Relocation {
                    partition,
                    from: from.clone(),
                    to: to.clone(),
                })
            },
        );
        Ok(relocations.collect())
    }

    /// Returns the nodes whose replicas could not be re-replicated after a failure because space is short, each with
    /// the bytes that would not fit. Only partitions that have a replica on every host are counted, because only the
    /// other nodes of the same host can take those replicas.
    pub fn space_shortfalls(&self) -> Vec<(NodeId, u64)> {
        let map = self.to_map();
        let disks = map.disk_forecast();
        let eligible_nodes =
            || self.placement_nodes.keys().copied().filter(|node| map.accepts_replicas(*node));
        let host_count = map.nodes().count_hosts(eligible_nodes());
        // For each node, the bytes of the replicas that only another node of its host could take.
        let mut host_bound_bytes = BTreeMap::<NodeId, u64>::new();
        for (_, entry) in map.entries().filter(|(_, entry)| entry.members.voters.len() >= host_count) {
            for node in &entry.members.voters {
                let bytes = host_bound_bytes.entry(*node).or_default();
                *bytes = bytes.saturating_add(entry.bytes);
            }
        }
        let shortfall = |(node, bytes): (NodeId, u64)| {
            let same_host_nodes = eligible_nodes().filter(|other| map.nodes().share_host(node, *other));
            let free_bytes = same_host_nodes
                .map(|other| disks.available_bytes(other, DiskWatermark::Repair).unwrap_or(0))
                .reduce(u64::saturating_add)?;
            (bytes > free_bytes && map.accepts_replicas(node) && self.settings.rereplicate_after_ms > 0)
                .then(|| (node, bytes - free_bytes))
        };
        host_bound_bytes.into_iter().filter_map(shortfall).collect()
    }

    /// Builds a map from the query responses. The map has no node registry, so the members' data directories are
    /// cleared. Otherwise replicas on directories that were admitted after bootstrap would count as lost.
    fn to_map(&self) -> PartitionMap {
        let without_directories = |members: &Members| Members { directories: Vec::new(), ..members.clone() };
        let nodes = self.nodes.iter().map(|view| {
            let &NodeView { node, ref topology, drained, leaving, rereplication, disk } = view;
            let topology = topology.clone();
            (node, NodeEntry { topology, drained, leaving, forced: false, rereplication, disk })
        });
        let partitions = self.partitions.iter().map(|view| {
            let entry = PartitionEntry {
                members: without_directories(&view.members),
                reported: view.reported,
                replicas: view.replicas,
                state_machines: view.state_machines.clone(),
                preferred_leader: view.preferred_leader,
                bytes: view.bytes,
                ..PartitionEntry::default()
            };
            (view.partition, entry)
        });
        let requests = self.partitions.iter().filter_map(|view| {
            let request = view.move_request.as_ref()?;
            let from = without_directories(&request.from);
            let to = without_directories(&request.to);
            Some((view.partition, MoveRequest { from, to, ..*request }))
        });
        PartitionMap::for_planning(
            nodes.collect(),
            partitions,
            requests.collect(),
            self.settings,
            self.frozen,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a cluster of `nodes` nodes, each with an empty disk of 1000 bytes, and eight partitions on nodes 1 to 3.
    fn cluster(nodes: u64) -> Forecast {
        let members = Members { voters: [1, 2, 3].map(NodeId).to_vec(), ..Members::default() };
        let view = |id| PartitionView {
            partition: PartitionId(id),
            members: members.clone(),
            reported: true,
            replicas: 3,
            ..PartitionView::default()
        };
        let placement_nodes = (1..=nodes).map(|node| (NodeId(node), PlacementNode { is_up: true })).collect();
        let node = |node| {
            let report =
                crate::DiskReport { usage: crate::DiskUsage::new(1000, 1000, 0), ..Default::default() };
            let topology = Default::default();
            let rereplication = Default::default();
            let disk = crate::Disk { report, ..Default::default() };
            NodeView {
                node: NodeId(node),
                topology,
                drained: false,
                leaving: false,
                rereplication,
                disk: Some(disk),
            }
        };
        let nodes = (1..=nodes).map(node).collect();
        Forecast { partitions: (0..8).map(view).collect(), nodes, placement_nodes, ..Forecast::default() }
    }

    /// Once nodes 1 and 4 share a host, only node 4 could take the 808 bytes of node 1. Re-replication may fill a disk
    /// to five percentage points below `disk-high`: 800 bytes with the default of 85 %, and 810 bytes with 86 %.
    #[test]
    fn three_hosts_need_spare_space_on_same_host() {
        let mut cluster = cluster(4);
        cluster.partitions.iter_mut().for_each(|view| view.bytes = 101);
        assert_eq!(cluster.space_shortfalls(), [], "four hosts");
        [0, 3].into_iter().for_each(|i| cluster.nodes[i].topology.host = "db1".into());
        assert_eq!(cluster.space_shortfalls(), [(NodeId(1), 8)]);
        cluster.settings.disk_high_percent = 86;
        assert_eq!(cluster.space_shortfalls(), []);
    }

    #[test]
    fn forecast_runs_planner_to_completion() {
        let drain = || [Command::Drain { node: NodeId(2), drained: true }];
        assert_eq!(cluster(3).relocations_after(drain()), Ok(vec![]), "no other node could hold them");
        assert_eq!(cluster(4).relocations_after([]).unwrap().len(), 6, "a new node gets its share");
        let drained = cluster(4).relocations_after(drain()).unwrap();
        assert!(drained.len() == 8 && drained.iter().all(|moved| moved.to.voters == [1, 3, 4].map(NodeId)));
        assert_eq!(Forecast { frozen: true, ..cluster(4) }.relocations_after([]), Ok(vec![]));
        let mut full = cluster(4);
        full.nodes[3].disk.as_mut().unwrap().report.usage.is_full = true;
        assert_eq!(full.relocations_after(drain()), Ok(vec![]));
    }

    /// Regression: the forecast moved the partition back, and reported that nothing would move.
    #[test]
    fn operator_move_is_rebalanced_by_moving_another_partition() {
        let mut balanced = cluster(4);
        for moved in balanced.relocations_after([]).unwrap() {
            balanced.partitions[moved.partition.get() as usize].members.voters = moved.to.voters;
        }
        for view in &balanced.partitions {
            let to = (1..=4).map(NodeId).find(|node| !view.members.contains(*node)).unwrap();
            let command = Command::Move { partition: view.partition, from: view.members.voters[0], to };
            let moved = balanced.relocations_after([command]).unwrap();
            assert!(
                moved.len() == 2 && moved.iter().any(|moved| moved.partition == view.partition),
                "{moved:?}"
            );
        }
    }

    #[test]
    fn forecast_rejects_commands_like_core() {
        let command = Command::Move { partition: PartitionId(0), from: NodeId(1), to: NodeId(2) };
        assert_eq!(
            cluster(4).relocations_after([command]),
            Err("node 2 already has a replica of partition 0".into())
        );
    }
}
