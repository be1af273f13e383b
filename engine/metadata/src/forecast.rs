//! Forecasts of the moves after a command. The planner runs to its end on a copy of the map.
//!
//! The forecast assumes that all moves of a plan end together. In a cluster they end one by one, so the planner may
//! choose other partitions among equals. Nodes that fail or return meanwhile are not foreseen.

use crate::command::{Command, Outcome};
use crate::disks::{DiskForecast, DiskMark};
use crate::healing::ClusterSettings;
use crate::map::{Members, PartitionMap};
use crate::plan::{PlacementNode, plan};
use crate::query::{NodeView, PartitionView};
use std::collections::BTreeMap;
use tidelog_types::{NodeId, PartitionId, Position};

/// A cluster, as the core and the nodes have described it.
#[derive(Clone, Debug, Default)]
pub struct Forecast {
    /// All partitions, in order.
    pub partitions: Vec<PartitionView>,
    /// The nodes, with their sites, disks and marks.
    pub nodes: Vec<NodeView>,
    /// The settings of the cluster.
    pub settings: ClusterSettings,
    /// Partitions move only off drained nodes.
    pub frozen: bool,
    /// The nodes of the cluster.
    pub sites: BTreeMap<NodeId, PlacementNode>,
}

/// A partition whose final nodes differ from its current ones.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Relocation {
    /// The partition.
    pub partition: PartitionId,
    /// Its members now.
    pub from: Members,
    /// Its members in the end. Their position is not used.
    pub to: Members,
}

impl Forecast {
    /// Returns the partitions that would move after these commands, including those that are already moving.
    ///
    /// # Errors
    /// The reason, if the core would refuse a command.
    pub fn after(&self, commands: impl IntoIterator<Item = Command>) -> Result<Vec<Relocation>, String> {
        let mut map = PartitionMap::of(self);
        let before = map.clone();
        for command in commands {
            if let Outcome::Refused(why) | Outcome::NotYet(why) = map.apply(command) {
                return Err(why);
            }
        }
        loop {
            // The core plans while moves are in progress, so it does not undo an operator's move.
            let version = map.version();
            map.apply(Command::Plan(plan(&map, &self.sites, &[])));
            let carried_out = map.orders().filter_map(|(partition, order)| {
                let now = map.held(partition)?.members.at;
                let at = Position::new(now.index.next(), now.generation);
                Some((partition, Members { at, ..order.to.clone() }))
            });
            map.apply(Command::Report(carried_out.collect()));
            if map.version() == version {
                break;
            }
        }
        let moved = before.all().zip(map.all()).filter_map(|((partition, before), (_, after))| {
            let (from, to) = (&before.members, &after.members);
            (!from.are_same(to)).then(|| Relocation { partition, from: from.clone(), to: to.clone() })
        });
        Ok(moved.collect())
    }

    /// Returns the nodes that could not be healed for lack of room, each with the bytes that would not fit. Only
    /// partitions that have a replica on every host are counted: the other nodes of the same host must take them.
    pub fn lacking_room(&self) -> Vec<(NodeId, u64)> {
        let map = PartitionMap::of(self);
        let (room, nodes) =
            (DiskForecast::of(&map), || self.sites.keys().copied().filter(|it| map.takes_replicas(*it)));
        let (hosts, mut confined) = (map.nodes().count_hosts(nodes()), BTreeMap::<NodeId, u64>::new());
        for (_, held) in map.all().filter(|(_, held)| held.members.voters.len() >= hosts) {
            for node in &held.members.voters {
                let bytes = confined.entry(*node).or_default();
                *bytes = bytes.saturating_add(held.bytes);
            }
        }
        let lacks = |(node, bytes): (NodeId, u64)| {
            let siblings = nodes().filter(|other| map.nodes().share_host(node, *other));
            let left = siblings
                .map(|it| room.left(it, DiskMark::Refill).unwrap_or(0))
                .reduce(u64::saturating_add)?;
            (bytes > left && map.takes_replicas(node) && self.settings.heal_after_ms > 0)
                .then(|| (node, bytes - left))
        };
        confined.into_iter().filter_map(lacks).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a cluster of `nodes` nodes, with eight partitions on nodes 1 to 3.
    fn cluster(nodes: u64) -> Forecast {
        let members = Members { voters: [1, 2, 3].map(NodeId).to_vec(), ..Members::default() };
        let view = |id| PartitionView {
            partition: PartitionId(id),
            members: members.clone(),
            reported: true,
            replicas: 3,
            ..PartitionView::default()
        };
        let sites = (1..=nodes).map(|node| (NodeId(node), PlacementNode { is_up: true })).collect();
        let node = |node| {
            let report =
                crate::DiskReport { usage: crate::DiskUsage::new(1000, 1000, 0), ..Default::default() };
            let (site, standing, disk) =
                (Default::default(), Default::default(), crate::Disk { report, ..Default::default() });
            NodeView { node: NodeId(node), site, drained: false, leaves: false, standing, disk: Some(disk) }
        };
        let nodes = (1..=nodes).map(node).collect();
        Forecast { partitions: (0..8).map(view).collect(), nodes, sites, ..Forecast::default() }
    }

    #[test]
    fn with_three_hosts_a_node_needs_room_on_its_own_host() {
        let mut cluster = cluster(4);
        cluster.partitions.iter_mut().for_each(|view| view.bytes = 101);
        assert_eq!(cluster.lacking_room(), [], "four hosts");
        [0, 3].into_iter().for_each(|at| cluster.nodes[at].site.host = "db1".into());
        assert_eq!(cluster.lacking_room(), [(NodeId(1), 8)]);
        cluster.settings.disk_high_percent = 86;
        assert_eq!(cluster.lacking_room(), []);
    }

    #[test]
    fn the_planner_runs_to_its_end() {
        let drain = || [Command::Drain { node: NodeId(2), drained: true }];
        assert_eq!(cluster(3).after(drain()), Ok(vec![]), "no other node could hold them");
        assert_eq!(cluster(4).after([]).unwrap().len(), 6, "a new node gets its share");
        let drained = cluster(4).after(drain()).unwrap();
        assert!(drained.len() == 8 && drained.iter().all(|moved| moved.to.voters == [1, 3, 4].map(NodeId)));
        assert_eq!(Forecast { frozen: true, ..cluster(4) }.after([]), Ok(vec![]));
        let mut full = cluster(4);
        full.nodes[3].disk.as_mut().unwrap().report.usage.is_full = true;
        assert_eq!(full.after(drain()), Ok(vec![]));
    }

    /// Regression: the forecast moved the partition back, and reported that nothing would move.
    #[test]
    fn the_move_of_an_operator_is_levelled_by_another_partition() {
        let mut level = cluster(4);
        for moved in level.after([]).unwrap() {
            level.partitions[moved.partition.get() as usize].members.voters = moved.to.voters;
        }
        for view in &level.partitions {
            let to = (1..=4).map(NodeId).find(|node| !view.members.has(*node)).unwrap();
            let command = Command::Move { partition: view.partition, from: view.members.voters[0], to };
            let moved = level.after([command]).unwrap();
            assert!(
                moved.len() == 2 && moved.iter().any(|moved| moved.partition == view.partition),
                "{moved:?}"
            );
        }
    }

    #[test]
    fn a_command_is_refused_as_by_the_core() {
        let command = Command::Move { partition: PartitionId(0), from: NodeId(1), to: NodeId(2) };
        assert_eq!(cluster(4).after([command]), Err("node 2 has a replica of partition 0 already".into()));
    }
}
