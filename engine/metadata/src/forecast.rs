//! Forecasts of the moves after a command. The planner runs to its end on a copy of the map.
//!
//! The forecast assumes that all moves of a plan end together. In a cluster they end one by one, so the planner may
//! choose other partitions among equals. Nodes that fail or return meanwhile are not foreseen.

use crate::command::{Command, Outcome};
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
    /// The marks that operators have set on nodes, such as zones and drains.
    pub nodes: Vec<NodeView>,
    /// Nodes whose disks are full.
    pub full: Vec<NodeId>,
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
        Forecast { partitions: (0..8).map(view).collect(), sites, ..Forecast::default() }
    }

    #[test]
    fn the_planner_runs_to_its_end() {
        let drain = || [Command::Drain { node: NodeId(2), drained: true }];
        assert_eq!(cluster(3).after(drain()), Ok(vec![]), "no other node could hold them");
        assert_eq!(cluster(4).after([]).unwrap().len(), 6, "a new node gets its share");
        let drained = cluster(4).after(drain()).unwrap();
        assert!(drained.len() == 8 && drained.iter().all(|moved| moved.to.voters == [1, 3, 4].map(NodeId)));
        assert_eq!(Forecast { frozen: true, ..cluster(4) }.after([]), Ok(vec![]));
        assert_eq!(Forecast { full: vec![NodeId(4)], ..cluster(4) }.after(drain()), Ok(vec![]));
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
