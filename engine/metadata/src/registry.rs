//! The registry of nodes: the data directory that each node id stands for, and the address that the node has
//! registered.
//!
//! The registry decides which data directory is admitted for a node. A directory is identified by its incarnation.
//! Addresses are only recorded here, because each node is the authority on its own [`Registration`].
//!
//! A directory counts as replaced only if the registry lists it as such. That fact never becomes false, so a node with
//! a stale copy of the registry cannot exclude a directory that was admitted since.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use tidelog_types::limits::{SHARDS_MAX, ZONE_BYTES_MAX};
use tidelog_types::{Address, DirectoryKey, Incarnation, NodeId};

/// The maximum number of nodes in the registry. Nodes that have left are evicted to make room for others.
const NODES_MAX: usize = 1024;
/// The maximum number of replaced directories that are remembered.
const REPLACED_MAX: usize = 1024;

/// A node's failure domains and number of shards, which determine where replicas are placed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Topology {
    /// The failure domain, such as a rack or a building. If it is empty, the node shares no zone.
    pub zone: String,
    /// The machine that the node runs on. If it is empty, the node shares no host.
    pub host: String,
    /// The number of the node's shards, or 0 if it is not known.
    pub shards: u32,
}

impl Topology {
    /// Whether a decoded value is within its bounds.
    pub fn is_valid(&self) -> bool {
        self.zone.len().max(self.host.len()) <= ZONE_BYTES_MAX && self.shards <= SHARDS_MAX
    }
}

/// The information that a node publishes about itself: its address, topology and key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Registration {
    /// A number that increases with each new registration. Only versions from the same data directory are compared.
    pub version: u64,
    /// The address of the node's shard 0, for peers and clients.
    pub address: Address,
    /// The node's zone, host and number of shards.
    pub topology: Topology,
    /// The key with which the node's data directory authenticates over TLS, or `None` if the node has no certificate.
    pub key: Option<DirectoryKey>,
}

impl Registration {
    /// The largest allowed increase of the version. Otherwise one message could set it to `u64::MAX`, and no later
    /// registration could have a higher version.
    pub const VERSION_STEP_MAX: u64 = 1 << 16;

    /// Returns the registration to store when this one arrives, or `None` if this one is older or changes nothing.
    /// `stored` is the current registration of the same data directory.
    pub fn superseding(&self, stored: Option<&Registration>) -> Option<Registration> {
        let stored_version = stored.map_or(0, |stored| stored.version);
        let version = self.version.min(stored_version.saturating_add(Registration::VERSION_STEP_MAX));
        let is_new = version >= stored_version && stored != Some(self);
        is_new.then(|| Registration { version, ..self.clone() })
    }

    /// Whether other nodes can connect to the registered address.
    pub fn is_dialable(&self) -> bool {
        !self.address.is_wildcard() && self.address.port() != 0
    }
}

/// A node in the registry. The topology from its registration is stored in its [entry in the map](crate::NodeEntry).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RegisteredNode {
    /// The node's data directory.
    pub incarnation: Incarnation,
    /// Whether the directory joined after bootstrap.
    pub joined: bool,
    /// Whether the node has left the cluster. To return, it must be admitted again.
    pub has_left: bool,
    /// The version of the node's registration.
    pub version: u64,
    /// The address from the node's registration.
    pub address: Address,
    /// The key from the node's registration.
    pub key: Option<DirectoryKey>,
}

/// The registry of nodes, and of the data directories that were replaced.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeRegistry {
    nodes: BTreeMap<NodeId, RegisteredNode>,
    /// Directories that joined after bootstrap and were later replaced, oldest first.
    replaced: VecDeque<(NodeId, Incarnation)>,
}

impl NodeRegistry {
    /// Returns a node's entry, even if the node has left.
    pub fn get(&self, node: NodeId) -> Option<&RegisteredNode> {
        self.nodes.get(&node)
    }

    /// All nodes in ascending order, including those that have left.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &RegisteredNode)> {
        self.nodes.iter().map(|(node, registered)| (*node, registered))
    }

    /// Returns the data directory of a node that joined after bootstrap. Returns `None` for an initial member's first
    /// directory, and for a non-member.
    pub fn directory(&self, node: NodeId) -> Option<Incarnation> {
        self.get(node)
            .filter(|registered| registered.joined && !registered.has_left)
            .map(|registered| registered.incarnation)
    }

    /// Whether another directory has replaced this one. `joined` says whether this one joined after bootstrap.
    pub fn is_replaced(&self, node: NodeId, incarnation: Incarnation, joined: bool) -> bool {
        match joined {
            true => self.replaced.contains(&(node, incarnation)),
            // A directory from bootstrap is replaced as soon as the node has any directory that joined later.
            false => self.get(node).is_some_and(|registered| registered.joined),
        }
    }

    /// Whether registrations from this directory are accepted. An initial member needs no admission.
    pub(crate) fn accepts(&self, node: NodeId, incarnation: Incarnation, joined: bool) -> bool {
        match self.get(node) {
            Some(registered) => registered.incarnation == incarnation && !registered.has_left,
            None => !joined,
        }
    }

    /// Whether the node is in the registry, or can be added to it.
    pub(crate) fn has_room_for(&self, node: NodeId) -> bool {
        self.nodes.len() < NODES_MAX
            || self.nodes.contains_key(&node)
            || self.nodes.values().any(|registered| registered.has_left)
    }

    /// Stores a node's directory. The registry must have room for the node.
    pub(crate) fn put(&mut self, node: NodeId, registered: RegisteredNode) {
        if self.nodes.len() >= NODES_MAX && !self.nodes.contains_key(&node) {
            let evicted = self.iter().find(|(_, registered)| registered.has_left).map(|(evicted, _)| evicted);
            self.nodes.retain(|other, _| Some(*other) != evicted);
        }
        let incarnation = registered.incarnation;
        let previous = self.nodes.insert(node, registered);
        if let Some(previous) =
            previous.filter(|previous| previous.joined && previous.incarnation != incarnation)
        {
            self.replaced.drain(..self.replaced.len().saturating_sub(REPLACED_MAX - 1));
            self.replaced.push_back((node, previous.incarnation));
        }
    }

    /// Marks a node as having left the cluster.
    pub(crate) fn mark_left(&mut self, node: NodeId) {
        self.nodes.get_mut(&node).into_iter().for_each(|registered| registered.has_left = true);
    }
}

/// A registration, and the data directory that it comes from.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DirectoryRegistration {
    /// The node.
    pub node: NodeId,
    /// The node's data directory.
    pub incarnation: Incarnation,
    /// Whether the directory joined after bootstrap.
    pub joined: bool,
    /// The node's registration.
    pub registration: Registration,
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{Command, Outcome, PartitionMap};

    const NODE: NodeId = NodeId(4);

    fn registration_of(incarnation: u64, version: u64, port: u16) -> DirectoryRegistration {
        let topology = Topology { zone: "a".into(), ..Topology::default() };
        let registration =
            Registration { version, address: format!("db:{port}").parse().unwrap(), topology, key: None };
        DirectoryRegistration {
            node: NODE,
            incarnation: Incarnation(incarnation),
            joined: true,
            registration,
        }
    }

    /// Records that a node is in this zone. The registry treats an unknown node as an initial member.
    pub(crate) fn set_zone(map: &mut PartitionMap, node: NodeId, zone: &str) {
        map.apply(zone_command(map, node, zone));
    }

    pub(crate) fn set_topology(map: &mut PartitionMap, node: NodeId, topology: Topology) {
        map.apply(topology_command(map, node, topology));
    }

    /// Returns the command that `set_zone` applies.
    pub(crate) fn zone_command(map: &PartitionMap, node: NodeId, zone: &str) -> Command {
        let topology = map.nodes().get(node).map(|entry| entry.topology.clone()).unwrap_or_default();
        topology_command(map, node, Topology { zone: zone.into(), ..topology })
    }

    fn topology_command(map: &PartitionMap, node: NodeId, topology: Topology) -> Command {
        let (incarnation, joined) = map
            .registry()
            .get(node)
            .map_or((Incarnation(1), false), |registered| (registered.incarnation, registered.joined));
        let stored = map.registration(node).unwrap_or(registration_of(1, 1, 1).registration);
        Command::RegisterNodes(vec![DirectoryRegistration {
            node,
            incarnation,
            joined,
            registration: Registration { topology, ..stored },
        }])
    }

    /// Returns the command that admits a node without a zone. `directory` is `None` for an initial member.
    pub(crate) fn admission(map: &PartitionMap, node: NodeId, directory: Option<u64>) -> Command {
        let mut registration = DirectoryRegistration {
            node,
            joined: directory.is_some(),
            ..registration_of(directory.unwrap_or(1), 1, 1)
        };
        registration.registration.topology = Topology::default();
        Command::Admit {
            registration,
            replaces: map.registry().get(node).map(|registered| registered.incarnation),
        }
    }

    /// Returns whether the admission succeeds. `replaces` is the incarnation that it replaces, or 0 for none.
    fn admit(map: &mut PartitionMap, registration: DirectoryRegistration, replaces: u64) -> bool {
        let replaces = (replaces != 0).then_some(Incarnation(replaces));
        matches!(map.apply(Command::Admit { registration, replaces }), Outcome::Done { .. })
    }

    fn map() -> PartitionMap {
        PartitionMap::bootstrap(vec![vec![NodeId(1)]], 1)
    }

    #[test]
    fn newest_registration_of_admitted_directory_wins() {
        let mut map = map();
        // Returns the version and the port that are stored afterwards.
        let register = |map: &mut PartitionMap, registration| {
            map.apply(Command::RegisterNodes(vec![registration]));
            map.registration(NODE).map(|stored| (stored.version, stored.address.port()))
        };
        assert_eq!(register(&mut map, registration_of(7, 5, 50)), None, "the directory is not admitted");
        assert!(admit(&mut map, registration_of(7, 5, 50), 0));
        assert_eq!(map.nodes().zone(NODE), Some("a"), "the zone comes with the admission");
        assert_eq!(
            register(&mut map, registration_of(7, 6, 40)),
            Some((6, 40)),
            "only the version decides, not the address"
        );
        // An older version is ignored, and so is a directory that was never admitted.
        assert_eq!(register(&mut map, registration_of(7, 5, 50)), Some((6, 40)));
        assert_eq!(register(&mut map, registration_of(8, 9, 60)), Some((6, 40)));
        assert_eq!(
            register(&mut map, registration_of(7, u64::MAX, 70)),
            Some((6 + Registration::VERSION_STEP_MAX, 70))
        );
        assert!(admit(&mut map, registration_of(3, 1, 80), 7));
        assert_eq!(
            register(&mut map, registration_of(7, 1 << 20, 90)),
            Some((1, 80)),
            "versions restart with a new directory"
        );
    }

    #[test]
    fn stale_admission_replaces_nothing() {
        let mut map = map();
        assert!(admit(&mut map, registration_of(9, 1, 1), 0) && admit(&mut map, registration_of(2, 1, 1), 9));
        assert!(admit(&mut map, registration_of(2, 1, 1), 9), "a retry changes nothing");
        assert!(!admit(&mut map, registration_of(5, 1, 1), 9), "the sender did not know of directory 2");
        assert!(!admit(&mut map, registration_of(9, 1, 1), 2), "a replaced directory never comes back");
        assert!(
            !admit(&mut map, DirectoryRegistration { joined: false, ..registration_of(1, 1, 1) }, 2),
            "an initial member's directory never comes back"
        );
        assert_eq!(map.directory(NODE), Some(Incarnation(2)));
        let is_replaced = |incarnation| map.registry().is_replaced(NODE, Incarnation(incarnation), true);
        assert_eq!([9, 2, 5].map(is_replaced), [true, false, false]);
    }
}
