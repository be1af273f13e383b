//! One node's knowledge of the nodes in its cluster. The node owns the address book, and its shards have copies.
//!
//! | Fact | Owner | Source |
//! |---|---|---|
//! | address and topology | the node itself, in a versioned [`Registration`] | its hello, verified by connecting back to it; the core's node registry; the file `addresses` |
//! | admitted data directory | the consistent core | the node registry in the partition map |
//! | number and ports of shards | the node itself | its hello |
//!
//! All other addresses are only candidates to try: seeds from the configuration, and *hints*, which are unverified
//! addresses that other nodes have reported. A node can therefore find its peers without any quorum.
//!
//! A data directory belongs either to an initial member or to a joined node.

mod file;

pub use tidelog_metadata::{DirectoryRegistration, Registration, Topology};

use crate::model::peer_allowlist::{KNOWN_NODES_MAX, PeerAllowlist};
use crate::model::router;
use std::collections::BTreeMap;
use tidelog_consensus::JoinedNode;
use tidelog_metadata::{NodeRegistry, PartitionMap};
use tidelog_types::limits::NODES_MAX;
use tidelog_types::{Address, DirectoryKey, Incarnation, NodeId, PartitionId, ShardId};

/// The maximum number of address hints for one node. A new hint replaces the oldest.
const HINTS_MAX: usize = 3;

/// The shards of a node, as listed in its hello.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeShards {
    /// Number of shards.
    pub shards: u32,
    /// The ports of the shards. Empty until all of them are listening.
    ports: Vec<u16>,
}

impl NodeShards {
    pub(crate) fn new(shard_count: u32, ports: Vec<u16>) -> NodeShards {
        NodeShards { shards: shard_count.max(1), ports }
    }

    /// The ports of its shards; empty while they are not known.
    pub(crate) fn ports(&self) -> &[u16] {
        &self.ports
    }

    /// Returns the address of a shard, or `None` if it is unknown. `node_address` is the address of the node's shard 0.
    pub fn address(&self, node_address: &Address, shard: ShardId) -> Option<Address> {
        let port = self.ports.get(usize::try_from(shard.get()).ok()?);
        if shard.get() == 0 {
            Some(node_address.clone())
        } else {
            port.map(|port| node_address.with_port(*port))
        }
    }
}

/// The addresses, admitted data directories and shards of the cluster's nodes, as one node knows them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AddressBook {
    local_node: NodeId,
    seeds: BTreeMap<NodeId, Address>,
    /// The accepted registrations, including this node's own.
    registrations: BTreeMap<NodeId, DirectoryRegistration>,
    /// This node's copy of the core's node registry, which may be stale.
    registry: NodeRegistry,
    /// Unverified addresses of each node, oldest first.
    hints: BTreeMap<NodeId, Vec<Address>>,
    /// The shards of each node. A node that is not listed is assumed to have one shard.
    node_shards: BTreeMap<NodeId, NodeShards>,
    /// The peers that may connect over TLS. Only a node with a certificate maintains this list.
    allowlist: PeerAllowlist,
}

impl AddressBook {
    /// Creates the address book of `local_node`, with the nodes from its configuration as seeds.
    pub fn new(local_node: NodeId, seeds: impl IntoIterator<Item = (NodeId, Address)>) -> AddressBook {
        AddressBook { local_node, seeds: seeds.into_iter().collect(), ..AddressBook::default() }
    }

    // --- Updates: each returns whether the address book changed ------------------------------------------

    /// Sets this node's address, topology and key. If they differ from the previous values, the version of its
    /// registration is incremented.
    pub fn set_local_registration(
        &mut self,
        (incarnation, joined): (Incarnation, bool),
        address: Address,
        topology: Topology,
        key: Option<DirectoryKey>,
    ) -> bool {
        let previous = self.registration(self.local_node, incarnation);
        if previous.is_some_and(|previous| {
            previous.address == address && previous.topology == topology && previous.key == key
        }) {
            return false;
        }
        let version = previous.map_or(0, |previous| previous.version).saturating_add(1);
        let registration = Registration { version, address, topology, key };
        // Without a key (no TLS), nothing would keep the allowlist up to date.
        if key.is_none() {
            self.allowlist = PeerAllowlist::default();
        }
        self.registrations.insert(
            self.local_node,
            DirectoryRegistration { node: self.local_node, incarnation, joined, registration },
        );
        true
    }

    /// Raises the version of this node's registration above `version`, which another node has stored for it. The
    /// current registration must supersede the stored one, even if this node has forgotten that one.
    pub fn raise_local_version_above(&mut self, version: u64) -> bool {
        let local_version =
            self.registrations.get_mut(&self.local_node).map(|local| &mut local.registration.version);
        let Some(local_version) = local_version.filter(|current| **current < version) else { return false };
        // The increase is limited, so that no message from a peer can exhaust the versions.
        *local_version =
            version.min(local_version.saturating_add(Registration::VERSION_STEP_MAX - 1)).saturating_add(1);
        true
    }

    /// Accepts the registration of another node if it is the newest. The caller must have reached the node at that
    /// address.
    pub fn accept_registration(&mut self, announced: &DirectoryRegistration) -> bool {
        let Some(registration) = self.registration_update(announced) else { return false };
        self.hints.remove(&announced.node);
        self.registrations.insert(announced.node, DirectoryRegistration { registration, ..*announced });
        true
    }

    /// Records an unverified address of another node.
    pub fn add_hint(&mut self, node: NodeId, address: &Address) -> bool {
        if !self.is_new_hint(node, address) {
            return false;
        }
        let hints = self.hints.entry(node).or_default();
        hints.drain(..hints.len().saturating_sub(HINTS_MAX - 1));
        hints.push(address.clone());
        true
    }

    /// Updates the address book from the core's node registry. The core's leader has verified these registrations by
    /// connecting back to each node.
    pub fn update_from_map(&mut self, map: &PartitionMap) -> bool {
        if self.registry == *map.registry() {
            return false;
        }
        self.registry.clone_from(map.registry());
        let local_node = self.local_node;
        let registry = map.registry();
        self.registrations
            .retain(|node, announced| *node == local_node || !is_replaced_or_departed(registry, announced));
        self.hints.retain(|node, _| registry.get(*node).is_none_or(|registered| !registered.has_left));
        for (node, registered) in registry.iter() {
            let Some(registration) = map.registration(node) else { continue };
            let accepted = self.registrations.get(&node);
            // Retain the registration of a different directory that is not marked as replaced yet, because this copy of
            // the registry may be stale.
            if accepted.is_some_and(|accepted| {
                accepted.incarnation != registered.incarnation
                    || accepted.registration.version >= registered.version
            }) {
                continue;
            }
            if node == local_node {
                self.raise_local_version_above(registered.version);
            } else if registered.joined || !self.seeds.contains_key(&node) {
                // An initial member that is listed in the configuration is dialled at its configured address instead,
                // because a restored copy of a cluster has the registry of the original and must not connect to the
                // original's nodes.
                self.accept_registration(&DirectoryRegistration {
                    node,
                    incarnation: registered.incarnation,
                    joined: registered.joined,
                    registration,
                });
            }
        }
        true
    }

    /// Replaces the peer allowlist if `allowlist` is newer.
    pub fn update_allowlist(&mut self, allowlist: PeerAllowlist) -> bool {
        allowlist.replaces(&self.allowlist).then(|| self.allowlist = allowlist).is_some()
    }

    /// Records a node's shard count and ports from its hello. A first report of a single shard does not count as a
    /// change.
    pub fn record_shards(&mut self, node: NodeId, shards: NodeShards) -> bool {
        self.node_shards.insert(node, shards.clone()).map_or(shards.shards > 1, |previous| previous != shards)
    }

    // --- Queries -----------------------------------------------------------------------------------------

    /// The newest peer allowlist that this node knows.
    pub fn allowlist(&self) -> &PeerAllowlist {
        &self.allowlist
    }

    /// Returns the registration that [`Self::accept_registration`] would store, or `None` if it would change nothing.
    pub fn registration_update(&self, announced: &DirectoryRegistration) -> Option<Registration> {
        let has_room = self.registrations.len() < KNOWN_NODES_MAX
            || self.registrations.contains_key(&announced.node)
            || self.registry.get(announced.node).is_some();
        let registration =
            announced.registration.superseding(self.registration(announced.node, announced.incarnation))?;
        let is_acceptable = announced.node != self.local_node
            && has_room
            && !is_replaced_or_departed(&self.registry, announced);
        (is_acceptable && registration.is_dialable()).then_some(registration)
    }

    /// Whether [`Self::add_hint`] would store this address.
    pub fn is_new_hint(&self, node: NodeId, address: &Address) -> bool {
        node != self.local_node
            && !address.is_wildcard()
            && address.port() != 0
            && !self.candidates(node).contains(address)
            && self.registry.get(node).is_none_or(|registered| !registered.has_left)
            && (self.hints.len() < NODES_MAX || self.hints.contains_key(&node))
    }

    /// The accepted registration of a node, whichever data directory made it.
    pub fn node_registration(&self, node: NodeId) -> Option<&DirectoryRegistration> {
        self.registrations.get(&node)
    }

    /// The accepted registration of a specific data directory.
    pub fn registration(&self, node: NodeId, incarnation: Incarnation) -> Option<&Registration> {
        self.node_registration(node)
            .filter(|accepted| accepted.incarnation == incarnation)
            .map(|accepted| &accepted.registration)
    }

    /// The address of a node: its registered address, or else its seed.
    pub fn get(&self, node: &NodeId) -> Option<&Address> {
        self.node_registration(*node).map(|accepted| &accepted.registration.address).or(self.seeds.get(node))
    }

    /// Whether the node's address is known.
    pub fn contains_key(&self, node: &NodeId) -> bool {
        self.get(node).is_some()
    }

    /// All nodes with their addresses, in ascending order of node id.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Address)> {
        let registered =
            self.registrations.iter().map(|(node, accepted)| (*node, &accepted.registration.address));
        let seeds = self.seeds.iter().map(|(node, address)| (*node, address));
        seeds.chain(registered).collect::<BTreeMap<_, _>>().into_iter().take(KNOWN_NODES_MAX)
    }

    /// The other nodes to connect to: nodes with a known address, and nodes with only a hint.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> {
        let hinted = self.hints.keys().copied().filter(|node| !self.contains_key(node));
        self.iter().map(|(node, _)| node).chain(hinted).filter(|node| *node != self.local_node)
    }

    /// The addresses to try for a node, without duplicates. The address from [`Self::get`] comes first, if there is
    /// one.
    pub fn candidates(&self, node: NodeId) -> Vec<Address> {
        let hints = self.hints.get(&node).into_iter().flatten().rev();
        let mut candidates = Vec::new();
        for address in self.get(&node).into_iter().chain(self.seeds.get(&node)).chain(hints) {
            if !candidates.contains(address) {
                candidates.push(address.clone());
            }
        }
        candidates
    }

    /// Whether this address comes from the configuration or from an admitted directory of the node. Hints do not count.
    pub fn is_trusted_address(&self, node: NodeId, address: &Address) -> bool {
        let admitted = self
            .node_registration(node)
            .filter(|accepted| !accepted.joined || self.admits(node, accepted.incarnation));
        admitted.is_some_and(|accepted| accepted.registration.address == *address)
            || self.seeds.get(&node) == Some(address)
    }

    /// The shards of a node, if they are known.
    pub fn shards(&self, node: NodeId) -> Option<&NodeShards> {
        self.node_shards.get(&node)
    }

    /// The address of the shard that hosts a partition on a node, or the node's address if the shard's port is unknown.
    pub(crate) fn partition_address(&self, node: NodeId, partition: PartitionId) -> Option<Address> {
        let node_address = self.get(&node)?;
        let shards = self.node_shards.get(&node);
        let shard_address =
            shards.and_then(|shards| shards.address(node_address, router::owner(partition, shards.shards)));
        Some(shard_address.unwrap_or_else(|| node_address.clone()))
    }

    /// The admitted data directory of a node, if the cluster was not bootstrapped with it.
    pub fn joined_node(&self, node: NodeId) -> Option<JoinedNode> {
        self.registry.directory(node).map(|incarnation| JoinedNode { node, incarnation })
    }

    /// Whether the core has admitted this directory as that of a joined node.
    pub fn admits(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.registry.directory(node) == Some(incarnation)
    }

    /// Whether another directory has replaced the directory `incarnation`. `joined` says whether that directory belongs
    /// to a node that joined after the bootstrap.
    pub fn is_replaced(&self, node: NodeId, incarnation: Incarnation, joined: bool) -> bool {
        self.registry.is_replaced(node, incarnation, joined)
    }
}

/// Whether the directory that made a registration was replaced or has left the cluster.
fn is_replaced_or_departed(
    registry: &NodeRegistry,
    &DirectoryRegistration { node, incarnation, joined, .. }: &DirectoryRegistration,
) -> bool {
    registry.is_replaced(node, incarnation, joined)
        || registry
            .get(node)
            .is_some_and(|registered| registered.has_left && registered.incarnation == incarnation)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_metadata::{Command, Core};
    use tidelog_types::Position;

    fn nodes(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    fn address(port: u16) -> Address {
        format!("db:{port}").parse().unwrap()
    }

    /// A registration at `db:{port}`. Nodes 1 to 3 are initial members, and all others are joined nodes.
    pub(super) fn registration_of(
        node: u64,
        incarnation: u64,
        version: u64,
        port: u16,
    ) -> DirectoryRegistration {
        let registration =
            Registration { version, address: address(port), topology: Topology::default(), key: None };
        DirectoryRegistration {
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
            joined: node > 3,
            registration,
        }
    }

    /// The address book of node 1 in a cluster of three initial members on the ports 1, 2 and 3.
    pub(super) fn address_book() -> AddressBook {
        AddressBook::new(NodeId(1), (1..=3).map(|node| (NodeId(node.into()), address(node))))
    }

    /// The map of a core that has admitted these directories, in order.
    fn map_with_admitted(directories: &[DirectoryRegistration]) -> PartitionMap {
        let mut core = Core::bootstrap([nodes(&[1, 2, 3])], 3);
        for registration in directories.iter().cloned() {
            let replaces =
                core.map().registry().get(registration.node).map(|registered| registered.incarnation);
            core.apply(Position::ZERO, &Command::Admit { registration, replaces }.encode());
        }
        core.map().clone()
    }

    #[test]
    fn first_hello_with_one_shard_is_not_a_change() {
        let mut addresses = AddressBook::default();
        for (node, shard_count) in [(2, 4), (3, 6), (4, 1)] {
            let mut record =
                || addresses.record_shards(NodeId(node), NodeShards::new(shard_count, Vec::new()));
            assert_eq!((record(), record()), (shard_count > 1, false));
        }
    }

    #[test]
    fn newest_registration_wins_and_seeds_and_hints_are_only_candidates() {
        let mut addresses = address_book();
        let node_2 = NodeId(2);
        assert!(
            addresses.accept_registration(&registration_of(2, 7, 5, 50))
                && addresses.accept_registration(&registration_of(2, 7, 6, 40))
        );
        assert!(
            !addresses.accept_registration(&registration_of(2, 7, 5, 50))
                && !addresses.accept_registration(&registration_of(2, 7, 6, 40))
        );
        assert!(
            (60..65).all(|port| addresses.add_hint(node_2, &address(port)))
                && !addresses.add_hint(node_2, &address(2))
        );
        // The registered address comes first, then the seed, and then the three latest hints, newest first.
        assert_eq!(addresses.candidates(node_2), [40, 2, 64, 63, 62].map(address));
        assert_eq!(
            [40, 2, 64].map(|port| addresses.is_trusted_address(node_2, &address(port))),
            [true, true, false]
        );
        assert!(addresses.add_hint(NodeId(9), &address(9)) && !addresses.contains_key(&NodeId(9)));
        assert_eq!(addresses.peers().collect::<Vec<_>>(), nodes(&[2, 3, 9]));
        assert!(
            !addresses.accept_registration(&registration_of(1, 7, 9, 90)),
            "no other node can change this node's registration"
        );
    }

    /// Node 4's `first` directory is replaced by its `second`. A stale registry that lists only the first directory
    /// must not revoke the registration of the second, but the current registry must revoke that of the first.
    #[test]
    fn registry_revokes_replaced_registration_unless_stale() {
        let mut addresses = address_book();
        let node_4 = NodeId(4);
        let first = registration_of(4, 99, 8, 80);
        let second = registration_of(4, 11, 1, 10);
        assert!(
            addresses.accept_registration(&second)
                && addresses.update_from_map(&map_with_admitted(std::slice::from_ref(&first)))
        );
        assert_eq!(addresses.get(&node_4), Some(&address(10)));
        assert!(!addresses.is_replaced(node_4, second.incarnation, true));
        assert!(
            addresses.accept_registration(&first)
                && addresses.update_from_map(&map_with_admitted(&[first.clone(), second.clone()]))
        );
        assert_eq!(
            (addresses.get(&node_4), addresses.admits(node_4, second.incarnation)),
            (Some(&address(10)), true)
        );
        assert!(
            addresses.is_replaced(node_4, first.incarnation, true) && !addresses.accept_registration(&first)
        );
    }

    #[test]
    fn local_version_rises_above_versions_stored_by_peers() {
        let mut addresses = address_book();
        let directory = (Incarnation(7), false);
        let version =
            |addresses: &AddressBook| addresses.registration(NodeId(1), directory.0).unwrap().version;
        assert!(
            addresses.set_local_registration(
                directory,
                address(1),
                Topology { zone: "".into(), ..Topology::default() },
                None
            ) && !addresses.set_local_registration(
                directory,
                address(1),
                Topology { zone: "".into(), ..Topology::default() },
                None
            ) && addresses.set_local_registration(
                directory,
                address(1),
                Topology { zone: "a".into(), ..Topology::default() },
                None
            )
        );
        assert!(!addresses.raise_local_version_above(2) && addresses.raise_local_version_above(5));
        assert_eq!(version(&addresses), 6);
        addresses.update_from_map(&map_with_admitted(&[registration_of(1, 7, 20, 30)]));
        assert_eq!((version(&addresses), addresses.get(&NodeId(1))), (21, Some(&address(1))));
        assert!(addresses.raise_local_version_above(u64::MAX));
        assert_eq!(version(&addresses), 21 + Registration::VERSION_STEP_MAX);
    }
}
