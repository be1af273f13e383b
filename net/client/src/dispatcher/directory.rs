//! [`Directory`] holds what the client has learned about the cluster: its identity, its nodes, their addresses, and how
//! each address has behaved recently.
//!
//! The directory stays with the first cluster that it learns of. Its list of known addresses is bounded, and always
//! begins with the seeds. It does no I/O, and knows nothing of connections, requests or leaders.

use crate::connect_error::{ConnectStatus, ConnectionFailure};
use crate::route::{AddressId, AddressState, Addresses};
use crate::{ClientOptions, Error};
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use tidelog_protocol::frame::ServerHello;
use tidelog_protocol::{COALESCED_APPENDS_MAX, InvalidReason, RequestError};
use tidelog_types::limits::PARTITIONS_MAX;
use tidelog_types::{Address, Monotonic, NodeId, PartitionId};

/// The maximum number of addresses that the client tries when it knows no leader.
const ADDRESSES_MAX: usize = 64;
/// The number of redirects from one shard after which the client requests its routes.
const REDIRECTS_BEFORE_REFRESH: u32 = 4;
/// The shortest interval between two requests for routes to one shard.
const ROUTES_REQUEST_INTERVAL_MIN: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Directory {
    /// The tag of the first cluster that the client reached. Nodes of other clusters are rejected.
    cluster_tag: Option<u32>,
    /// The name of that cluster, or empty before the first hello.
    cluster_name: String,
    /// The number of partitions that were created when the cluster was bootstrapped.
    bootstrap_partitions: Option<NonZeroU64>,
    /// The maximum number of appends in a coalesced request. It is derived from the in-flight limit in the latest
    /// hello.
    coalesced_appends_max: usize,
    nodes: BTreeMap<NodeId, AddressId>,
    /// Maps between addresses and their IDs.
    address_table: Addresses,
    /// The addresses that the client tries when it knows no leader. The first `seed_count` are the seeds.
    addresses: Vec<AddressId>,
    seed_count: usize,
    address_states: BTreeMap<AddressId, AddressState>,
    /// See [`ClientOptions::back_off`].
    back_off: (Duration, Duration),
    uses_tls: bool,
}

impl core::ops::Index<AddressId> for Directory {
    type Output = Address;

    fn index(&self, id: AddressId) -> &Address {
        &self.address_table[id]
    }
}

impl Directory {
    /// Creates a directory that knows only the seeds.
    pub(super) fn new(options: &ClientOptions) -> Directory {
        let mut address_table = Addresses::default();
        let addresses = options.addresses.iter().map(|address| address_table.id(address.clone())).collect();
        Directory {
            cluster_tag: None,
            cluster_name: String::new(),
            bootstrap_partitions: None,
            coalesced_appends_max: 1,
            nodes: BTreeMap::new(),
            address_table,
            addresses,
            seed_count: options.addresses.len(),
            address_states: BTreeMap::new(),
            back_off: options.back_off,
            uses_tls: options.tls.is_some(),
        }
    }

    // --- the cluster -------------------------------------------------------------------------------------

    pub(super) fn cluster_tag(&self) -> Option<u32> {
        self.cluster_tag
    }

    pub(super) fn cluster_name(&self) -> &str {
        &self.cluster_name
    }

    pub(super) fn bootstrap_partitions(&self) -> Option<NonZeroU64> {
        self.bootstrap_partitions
    }

    pub(super) fn coalesced_appends_max(&self) -> usize {
        self.coalesced_appends_max
    }

    /// Restricts the directory to the cluster with this tag, unless it already has a cluster.
    pub(super) fn pin_cluster(&mut self, cluster: u32) {
        self.cluster_tag.get_or_insert(cluster);
    }

    /// Learns the cluster's identity from a hello. Fails if the node belongs to another cluster than the earlier ones.
    pub(super) fn learn_cluster(&mut self, hello: &ServerHello) -> Result<(), ConnectionFailure> {
        if let (Some(our_cluster), Some(their_cluster)) = (self.cluster_tag, hello.cluster)
            && our_cluster != their_cluster
        {
            let reason = format!("node {} belongs to a different cluster than the other nodes", hello.node);
            return Err(ConnectionFailure::new(ConnectStatus::WrongNode, reason));
        }
        self.cluster_tag = self.cluster_tag.or(hello.cluster);
        self.cluster_name.clone_from(&hello.cluster_name);
        self.bootstrap_partitions = self
            .bootstrap_partitions
            .or(NonZeroU64::new(hello.partitions).filter(|_| hello.cluster.is_some()));
        Ok(())
    }

    // --- nodes and their addresses -----------------------------------------------------------------------

    /// Returns the ID of an address, and assigns one if the address is new.
    pub(super) fn id(&mut self, address: Address) -> AddressId {
        self.address_table.id(address)
    }

    /// Returns the ID of an address that the node at `reporter` has reported. See [`Addresses::resolve_wildcard`].
    pub(super) fn resolve_wildcard(&mut self, address: Address, reporter: AddressId) -> AddressId {
        self.address_table.resolve_wildcard(address, reporter)
    }

    /// Returns the addresses that the client tries when it knows no leader.
    pub(super) fn known_addresses(&self) -> &[AddressId] {
        &self.addresses
    }

    pub(super) fn seed_addresses(&self) -> &[AddressId] {
        &self.addresses[..self.seed_count]
    }

    /// Returns the known addresses, and all others about which something was recorded.
    pub(super) fn all_addresses(&self) -> BTreeSet<AddressId> {
        self.addresses.iter().chain(self.address_states.keys()).copied().collect()
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = (NodeId, AddressId)> {
        self.nodes.iter().map(|(node, address)| (*node, *address))
    }

    pub(super) fn node_address(&self, node: NodeId) -> Option<AddressId> {
        self.nodes.get(&node).copied()
    }

    /// Returns the error for a request to a node that is not in the cluster. Always returns `None` until the cluster's
    /// nodes are known.
    pub(super) fn unknown_node_error(&self, node: NodeId) -> Option<Error> {
        if self.nodes.is_empty() || self.nodes.contains_key(&node) {
            return None;
        }
        let known_nodes: Vec<String> = self.nodes.keys().map(ToString::to_string).collect();
        let reason = format!("this cluster has no node {node}; its nodes are {}", known_nodes.join(", "));
        Some(Error::Rejected(RequestError::invalid(InvalidReason::UnknownNode, reason)))
    }

    /// Learns the addresses of the nodes from the hello that has arrived from `sender`.
    pub(super) fn learn_nodes(&mut self, sender: AddressId, hello: &ServerHello) {
        // Each shard of a node has its own address, and that of shard 0 serves as the node's address.
        if hello.shard == 0 {
            self.nodes.insert(hello.node, sender);
        }
        for (node, address) in &hello.nodes {
            let Ok(address) = address.parse() else { continue };
            let address = self.resolve_wildcard(address, sender);
            self.learn_node(*node, address);
        }
    }

    /// Records a node's address, as reported by another node. A known address is not replaced as long as it works.
    /// Earlier failures of the reported address do not count, because the client may never have tried it again.
    pub(super) fn learn_node(&mut self, node: NodeId, address: AddressId) {
        self.expect_node(address, node);
        let address = self.node_address(node).filter(|known| !self.is_unreachable(*known)).unwrap_or(address);
        self.nodes.insert(node, address);
        if self.addresses.contains(&address) {
            return;
        }
        let is_evictable =
            |known: &AddressId| self.is_unreachable(*known) && !self.seed_addresses().contains(known);
        if self.addresses.len() < ADDRESSES_MAX {
            self.addresses.push(address);
        } else if let Some(evicted) = self.addresses.iter().position(is_evictable) {
            self.addresses[evicted] = address;
        }
    }

    /// Records that the cluster has named `node` for an address, so that its TLS certificate can be checked. Seed
    /// addresses are exempt, because they may lead to any node.
    pub(super) fn expect_node(&mut self, address: AddressId, node: NodeId) {
        if self.uses_tls && !self.seed_addresses().contains(&address) {
            self.state_mut(address).expected_node = Some(node);
        }
    }

    // --- the health of addresses -------------------------------------------------------------------------

    /// Returns what was recorded about an address, if anything.
    pub(super) fn state(&self, address: AddressId) -> Option<&AddressState> {
        self.address_states.get(&address)
    }

    fn state_mut(&mut self, address: AddressId) -> &mut AddressState {
        self.address_states.entry(address).or_default()
    }

    pub(super) fn is_suspected(&self, address: AddressId) -> bool {
        self.state(address).is_some_and(|state| state.is_suspected)
    }

    pub(super) fn is_any_suspected(&self) -> bool {
        self.address_states.values().any(|state| state.is_suspected)
    }

    /// Whether the last connection to this address failed, or its node is suspected.
    pub(super) fn is_unreachable(&self, address: AddressId) -> bool {
        self.state(address).is_some_and(AddressState::is_unreachable)
    }

    /// Whether the backoff after a failed connection to this address is still running.
    pub(super) fn is_backing_off(&self, address: AddressId, now: Monotonic) -> bool {
        self.state(address).is_some_and(|state| state.retry_at > now)
    }

    /// Whether the address is not suspected, and the client may connect to it now.
    #[inline]
    pub(super) fn is_usable(&self, address: AddressId, now: Monotonic) -> bool {
        self.state(address).is_none_or(|state| {
            !state.is_suspected && state.next_connect_at(now, self.back_off, self.addresses.len()) <= now
        })
    }

    /// Returns the earliest time of the next connect to an address.
    pub(super) fn next_connect_at(&self, address: AddressId, now: Monotonic) -> Monotonic {
        self.state(address)
            .map_or(Monotonic(0), |state| state.next_connect_at(now, self.back_off, self.addresses.len()))
    }

    /// Whether every known address has denied this client access.
    pub(super) fn is_denied_everywhere(&self) -> bool {
        self.addresses.iter().all(|address| self.state(*address).is_some_and(AddressState::denies_client))
    }

    /// Returns the unreachable nodes if the remaining nodes are not a majority of the cluster. Returns `None` if no
    /// node is reachable, because the problem is then more likely on the client's side.
    pub(super) fn missing_quorum(&self) -> Option<Vec<NodeId>> {
        // A surviving node holds a read while it waits for a quorum, so it may be suspected too. In that case, count
        // only the nodes whose connections have failed.
        [AddressState::is_unreachable, AddressState::has_failed].into_iter().find_map(|is_down| {
            let is_unreachable = |address| self.address_states.get(address).is_some_and(is_down);
            let unreachable = self.nodes.iter().filter(|(_, address)| is_unreachable(address));
            let unreachable = Vec::from_iter(unreachable.map(|(node, _)| *node));
            (1..=self.nodes.len() / 2)
                .contains(&(self.nodes.len() - unreachable.len()))
                .then_some(unreachable)
        })
    }

    /// Records the last response or failure of a node.
    pub(super) fn record_outcome(&mut self, address: AddressId, description: impl Into<String>) {
        self.state_mut(address).last_outcome = description.into();
    }

    /// Records an accepted hello from `address`, whose connection may have `in_flight_max` requests in flight.
    pub(super) fn record_hello(&mut self, address: AddressId, hello: &ServerHello, in_flight_max: usize) {
        // A coalesced request is sent only when there is a free slot for each of its appends. It is limited to an
        // eighth of the slots, so that it does not have to wait for those that slow requests occupy.
        self.coalesced_appends_max = in_flight_max.div_ceil(8).min(COALESCED_APPENDS_MAX);
        let state = self.state_mut(address);
        state.connect_status = ConnectStatus::Pending;
        // The reconnect backoff is reset only if the node has joined a cluster, and otherwise keeps growing.
        if hello.cluster.is_some() {
            state.record_success();
        }
        state.last_outcome = format!("connected to node {}", hello.node);
    }

    /// Records that a connection to `address` has ended, which also ends a suspicion, and starts a backoff.
    pub(super) fn record_failure(
        &mut self,
        address: AddressId,
        status: ConnectStatus,
        reason: &str,
        now: Monotonic,
        random: u64,
    ) {
        let back_off = self.back_off;
        let state = self.state_mut(address);
        state.record_failure(now, back_off, random);
        state.is_suspected = false;
        state.connect_status = status;
        reason.clone_into(&mut state.last_outcome);
    }

    /// Marks the node at `address` as suspected. Returns whether that is a change.
    pub(super) fn suspect(&mut self, address: AddressId, reason: &str) -> bool {
        let state = self.state_mut(address);
        if !state.denies_client() {
            reason.clone_into(&mut state.last_outcome);
        }
        !std::mem::replace(&mut state.is_suspected, true)
    }

    /// Clears the suspicion of `address`. Returns whether that is a change.
    #[inline]
    pub(super) fn clear_suspicion(&mut self, address: AddressId) -> bool {
        self.address_states.get_mut(&address).is_some_and(|state| std::mem::take(&mut state.is_suspected))
    }

    /// Counts a connect that the client has given up on, but that the kernel has not completed yet.
    pub(super) fn record_abandoned_connect(&mut self, address: AddressId) {
        self.state_mut(address).abandoned_connects += 1;
    }

    /// Handles the completion of an abandoned connect. A success shows that the address is reachable again.
    pub(super) fn on_abandoned_connect_done(&mut self, address: AddressId, connected: bool) {
        if let Some(state) = self.address_states.get_mut(&address) {
            state.abandoned_connects = state.abandoned_connects.saturating_sub(1);
            if connected {
                state.retry_at = Monotonic(0);
            }
        }
    }

    /// Counts a redirect from `address`. Returns whether it has sent so many that its routes should be requested.
    pub(super) fn count_redirect(&mut self, address: AddressId) -> bool {
        let state = self.state_mut(address);
        state.redirects = state.redirects.saturating_add(1);
        state.redirects >= REDIRECTS_BEFORE_REFRESH
    }

    /// Records a request for routes to `address`. Returns `false` instead if the previous one is too recent.
    pub(super) fn try_begin_routes_request(&mut self, address: AddressId, now: Monotonic) -> bool {
        let state = self.state_mut(address);
        if now < state.next_routes_request_at {
            return false;
        }
        state.redirects = 0;
        state.next_routes_request_at = now.after(ROUTES_REQUEST_INTERVAL_MIN);
        true
    }
}

/// Whether a partition can exist in a cluster that was bootstrapped with `bootstrap_count` partitions. The IDs of
/// partitions that are created later begin at `PARTITIONS_MAX`.
pub(super) fn may_exist(bootstrap_count: Option<NonZeroU64>, partition: PartitionId) -> bool {
    bootstrap_count.is_none_or(|count| partition.0 < count.get() || partition.0 >= PARTITIONS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dispatcher::fixtures::{address_of, at_ms, hello, options_with_seeds};

    fn fail(directory: &mut Directory, address: AddressId) {
        directory.record_failure(address, ConnectStatus::Refused, "connection refused", at_ms(0), 0);
    }

    #[test]
    fn directory_stays_with_the_first_cluster() {
        let mut directory = Directory::new(&options_with_seeds(1));
        directory.learn_cluster(&hello(None)).unwrap();
        assert_eq!(directory.bootstrap_partitions(), None);
        directory.learn_cluster(&hello(Some(7))).unwrap();
        assert_eq!(directory.learn_cluster(&hello(Some(8))).unwrap_err().status, ConnectStatus::WrongNode);
        assert_eq!(directory.cluster_tag(), Some(7));
        assert_eq!(directory.bootstrap_partitions(), NonZeroU64::new(4));
    }

    #[test]
    fn node_is_unknown_only_after_a_hello_has_listed_the_nodes() {
        let mut directory = Directory::new(&options_with_seeds(1));
        assert!(directory.unknown_node_error(NodeId(4)).is_none());
        directory.learn_nodes(directory.seed_addresses()[0], &hello(Some(7)));
        assert_eq!(directory.known_addresses().len(), 3);
        assert!(directory.unknown_node_error(NodeId(3)).is_none());
        assert!(directory.unknown_node_error(NodeId(4)).is_some());
    }

    #[test]
    fn address_of_a_node_is_replaced_only_if_it_is_unreachable() {
        let mut directory = Directory::new(&options_with_seeds(1));
        let [old, new] = [2, 3].map(|node| directory.id(address_of(node)));
        directory.learn_node(NodeId(2), old);
        directory.learn_node(NodeId(2), new);
        assert_eq!(directory.node_address(NodeId(2)), Some(old));
        fail(&mut directory, old);
        directory.learn_node(NodeId(2), new);
        assert_eq!(directory.node_address(NodeId(2)), Some(new));
    }

    /// Regression test: one outdated report, while the node was down, made the client keep the old address for ever.
    #[test]
    fn unreachable_address_is_replaced_by_one_that_has_failed_earlier() {
        let mut directory = Directory::new(&options_with_seeds(1));
        let [old, new] = [2, 3].map(|node| directory.id(address_of(node)));
        for address in [new, old] {
            directory.learn_node(NodeId(2), address);
            fail(&mut directory, address);
        }
        directory.learn_node(NodeId(2), new);
        assert_eq!(directory.node_address(NodeId(2)), Some(new));
    }

    #[test]
    fn known_addresses_are_bounded_and_keep_the_seeds() {
        let mut directory = Directory::new(&options_with_seeds(1));
        for node in 1..=100 {
            let address = directory.id(address_of(node));
            directory.learn_node(NodeId(node), address);
            fail(&mut directory, address);
        }
        let known = directory.known_addresses();
        assert_eq!(known.len(), ADDRESSES_MAX);
        assert_eq!(directory[known[0]], address_of(1));
        assert_eq!(directory[known[1]], address_of(100));
    }

    #[test]
    fn failure_ends_a_suspicion_and_starts_a_backoff() {
        let mut directory = Directory::new(&options_with_seeds(1));
        let seed = directory.seed_addresses()[0];
        assert!(directory.suspect(seed, "silent"));
        assert!(!directory.suspect(seed, "still silent"));
        assert!(!directory.is_usable(seed, at_ms(1000)));
        fail(&mut directory, seed);
        assert!(!directory.is_usable(seed, at_ms(0)));
        assert!(directory.is_usable(seed, at_ms(1000)));
    }

    #[test]
    fn quorum_is_missing_if_a_majority_but_not_every_node_is_unreachable() {
        let mut directory = Directory::new(&options_with_seeds(3));
        let seeds = directory.seed_addresses().to_vec();
        directory.learn_nodes(seeds[0], &hello(Some(7)));
        let after_each_failure = seeds.iter().map(|seed| {
            fail(&mut directory, *seed);
            directory.missing_quorum()
        });
        assert_eq!(Vec::from_iter(after_each_failure), [None, Some(vec![NodeId(1), NodeId(2)]), None]);
    }
}
