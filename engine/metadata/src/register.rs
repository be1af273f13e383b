//! The register of nodes: the data directory that each node id stands for, and the address that the node has stated.
//!
//! The register decides which directory is admitted. It only records addresses: a node owns its [`Statement`].
//!
//! A directory is called replaced only if the register lists it as such. That never becomes untrue, so a node whose
//! copy of the register is old cannot expel a directory that was admitted since.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use tidelog_types::limits::{SHARDS_MAX, ZONE_BYTES_MAX};
use tidelog_types::{Address, DirectoryKey, Incarnation, NodeId};

/// Most nodes in the register. Nodes that have left make room for others.
const NODES_MAX: usize = 1024;
/// Most replaced directories that are remembered.
const REPLACED_MAX: usize = 1024;

/// The facts about a node by which replicas are placed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Site {
    /// The failure domain, such as a rack or a building. If it is empty, the node shares no zone.
    pub zone: String,
    /// The machine that the node runs on. If it is empty, the node shares no host.
    pub host: String,
    /// The number of its shards, or 0 if that is not known.
    pub shards: u32,
}

impl Site {
    /// Whether a decoded value is within its bounds.
    pub fn is_valid(&self) -> bool {
        self.zone.len().max(self.host.len()) <= ZONE_BYTES_MAX && self.shards <= SHARDS_MAX
    }
}

/// A node's statement about itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Statement {
    /// A number that rises with each new statement. Only numbers of the same data directory are compared.
    pub number: u64,
    /// The address of its shard 0, for peers and clients.
    pub address: Address,
    /// Its zone, its host and its shards.
    pub site: Site,
    /// The key with which its data directory proves itself over TLS, or `None` if the node has no certificate.
    pub key: Option<DirectoryKey>,
}

impl Statement {
    /// The largest step of the number, so that no message can exhaust the numbers.
    pub const STEP_MAX: u64 = 1 << 16;

    /// Returns the statement to store when this one arrives, or `None` if this one is older or changes nothing. `held`
    /// is the stored statement of the same data directory.
    pub fn after(&self, held: Option<&Statement>) -> Option<Statement> {
        let before = held.map_or(0, |held| held.number);
        let number = self.number.min(before.saturating_add(Statement::STEP_MAX));
        let is_new = number >= before && held != Some(self);
        is_new.then(|| Statement { number, ..self.clone() })
    }

    /// Whether other nodes can connect to its address.
    pub fn is_dialable(&self) -> bool {
        !self.address.is_wildcard() && self.address.port() != 0
    }
}

/// A node in the register. The site of its statement is in its [entry of the map](crate::NodeEntry).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RegisteredNode {
    /// Its data directory.
    pub incarnation: Incarnation,
    /// Whether the directory joined after bootstrap.
    pub joined: bool,
    /// The node has left the cluster. It must be admitted again.
    pub left: bool,
    /// The number of its statement.
    pub number: u64,
    /// The address of its statement.
    pub address: Address,
    /// The key of its statement.
    pub key: Option<DirectoryKey>,
}

/// The register of nodes, with the directories that were replaced.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Register {
    nodes: BTreeMap<NodeId, RegisteredNode>,
    /// Directories that had joined and were replaced, the oldest first.
    replaced: VecDeque<(NodeId, Incarnation)>,
}

impl Register {
    /// Returns a node's entry, even if the node has left.
    pub fn get(&self, node: NodeId) -> Option<&RegisteredNode> {
        self.nodes.get(&node)
    }

    /// All nodes in ascending order, also those that have left.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &RegisteredNode)> {
        self.nodes.iter().map(|(node, registered)| (*node, registered))
    }

    /// Returns the data directory of a joined node. Returns `None` for an initial member's first directory, and for a
    /// non-member.
    pub fn directory(&self, node: NodeId) -> Option<Incarnation> {
        self.get(node).filter(|it| it.joined && !it.left).map(|it| it.incarnation)
    }

    /// Whether another directory has replaced this one. `joined` says whether this one joined after bootstrap.
    pub fn is_replaced(&self, node: NodeId, incarnation: Incarnation, joined: bool) -> bool {
        match joined {
            true => self.replaced.contains(&(node, incarnation)),
            false => self.get(node).is_some_and(|it| it.joined),
        }
    }

    /// Whether statements of this directory are recorded. An initial member needs no admission.
    pub(crate) fn takes(&self, node: NodeId, incarnation: Incarnation, joined: bool) -> bool {
        match self.get(node) {
            Some(it) => it.incarnation == incarnation && !it.left,
            None => !joined,
        }
    }

    /// Whether the node is in the register, or can be added.
    pub(crate) fn has_room_for(&self, node: NodeId) -> bool {
        self.nodes.len() < NODES_MAX
            || self.nodes.contains_key(&node)
            || self.nodes.values().any(|it| it.left)
    }

    /// Stores a node's directory. The register must have room for it.
    pub(crate) fn put(&mut self, node: NodeId, registered: RegisteredNode) {
        if self.nodes.len() >= NODES_MAX && !self.nodes.contains_key(&node) {
            let left = self.iter().find(|(_, it)| it.left).map(|(left, _)| left);
            self.nodes.retain(|other, _| Some(*other) != left);
        }
        let incarnation = registered.incarnation;
        let before = self.nodes.insert(node, registered);
        if let Some(before) = before.filter(|before| before.joined && before.incarnation != incarnation) {
            self.replaced.drain(..self.replaced.len().saturating_sub(REPLACED_MAX - 1));
            self.replaced.push_back((node, before.incarnation));
        }
    }

    /// Marks a node as having left the cluster.
    pub(crate) fn leave(&mut self, node: NodeId) {
        self.nodes.get_mut(&node).into_iter().for_each(|it| it.left = true);
    }
}

/// A statement, and the data directory that made it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DirectoryStatement {
    /// The node.
    pub node: NodeId,
    /// Its data directory.
    pub incarnation: Incarnation,
    /// Whether the directory joined after bootstrap.
    pub joined: bool,
    /// Its statement.
    pub statement: Statement,
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{Command, Outcome, PartitionMap};

    const NODE: NodeId = NodeId(4);

    fn stated(incarnation: u64, number: u64, port: u16) -> DirectoryStatement {
        let site = Site { zone: "a".into(), ..Site::default() };
        let statement = Statement { number, address: format!("db:{port}").parse().unwrap(), site, key: None };
        DirectoryStatement { node: NODE, incarnation: Incarnation(incarnation), joined: true, statement }
    }

    /// Records that a node is in this zone. The register treats an unknown node as an initial member.
    pub(crate) fn set_zone(map: &mut PartitionMap, node: NodeId, zone: &str) {
        map.apply(in_zone(map, node, zone));
    }

    pub(crate) fn set_site(map: &mut PartitionMap, node: NodeId, site: Site) {
        map.apply(at_site(map, node, site));
    }

    /// Returns the command that `set_zone` applies.
    pub(crate) fn in_zone(map: &PartitionMap, node: NodeId, zone: &str) -> Command {
        let site = map.nodes().get(node).map(|entry| entry.site.clone()).unwrap_or_default();
        at_site(map, node, Site { zone: zone.into(), ..site })
    }

    fn at_site(map: &PartitionMap, node: NodeId, site: Site) -> Command {
        let (incarnation, joined) =
            map.register().get(node).map_or((Incarnation(1), false), |it| (it.incarnation, it.joined));
        let held = map.statement(node).unwrap_or(stated(1, 1, 1).statement);
        Command::Record(vec![DirectoryStatement {
            node,
            incarnation,
            joined,
            statement: Statement { site, ..held },
        }])
    }

    /// Returns the admission of a node without a zone. `directory` is `None` for an initial member.
    pub(crate) fn admission(map: &PartitionMap, node: NodeId, directory: Option<u64>) -> Command {
        let mut stated =
            DirectoryStatement { node, joined: directory.is_some(), ..stated(directory.unwrap_or(1), 1, 1) };
        stated.statement.site = Site::default();
        Command::Admit { stated, replaces: map.register().get(node).map(|it| it.incarnation) }
    }

    fn admit(map: &mut PartitionMap, stated: DirectoryStatement, replaces: u64) -> bool {
        let replaces = (replaces != 0).then_some(Incarnation(replaces));
        matches!(map.apply(Command::Admit { stated, replaces }), Outcome::Done { .. })
    }

    fn map() -> PartitionMap {
        PartitionMap::bootstrap(vec![vec![NodeId(1)]], 1)
    }

    #[test]
    fn the_newest_statement_of_the_admitted_directory_wins() {
        let mut map = map();
        let record = |map: &mut PartitionMap, stated| {
            map.apply(Command::Record(vec![stated]));
            map.statement(NODE).map(|statement| (statement.number, statement.address.port()))
        };
        assert_eq!(record(&mut map, stated(7, 5, 50)), None, "it is not admitted");
        assert!(admit(&mut map, stated(7, 5, 50), 0));
        assert_eq!(map.nodes().zone(NODE), Some("a"), "the zone comes with the admission");
        assert_eq!(record(&mut map, stated(7, 6, 40)), Some((6, 40)), "the order of addresses is no matter");
        assert_eq!(record(&mut map, stated(7, 5, 50)), Some((6, 40)));
        assert_eq!(record(&mut map, stated(8, 9, 60)), Some((6, 40)));
        assert_eq!(record(&mut map, stated(7, u64::MAX, 70)), Some((6 + Statement::STEP_MAX, 70)));
        assert!(admit(&mut map, stated(3, 1, 80), 7));
        assert_eq!(record(&mut map, stated(7, 1 << 20, 90)), Some((1, 80)), "a new directory counts anew");
    }

    #[test]
    fn a_late_admission_replaces_nothing() {
        let mut map = map();
        assert!(admit(&mut map, stated(9, 1, 1), 0) && admit(&mut map, stated(2, 1, 1), 9));
        assert!(admit(&mut map, stated(2, 1, 1), 9), "given again, it changes nothing");
        assert!(!admit(&mut map, stated(5, 1, 1), 9), "its sender did not know of directory 2");
        assert!(!admit(&mut map, stated(9, 1, 1), 2), "a replaced directory never comes back");
        assert!(
            !admit(&mut map, DirectoryStatement { joined: false, ..stated(1, 1, 1) }, 2),
            "nor does an initial member's"
        );
        assert_eq!(map.directory(NODE), Some(Incarnation(2)));
        let is_replaced = |incarnation| map.register().is_replaced(NODE, Incarnation(incarnation), true);
        assert_eq!([9, 2, 5].map(is_replaced), [true, false, false]);
    }
}
