//! The admission of nodes that join the cluster after its bootstrap.
//!
//! An operator specifies the node's id and an address. The leader of the consistent core connects to that address, and
//! learns the incarnation and the registration of the node that is waiting there. This step is called a lookup. The
//! core records both in its node registry. Every node follows the registry: it connects to the new node, accepts its
//! connections, and advertises its address to clients.
//!
//! The incarnation of a data directory is never revealed to clients, so the leader has to look it up itself. The
//! operator's command retries until the lookup has completed. Each call of the operator has lookups of its own, because
//! an earlier lookup may have found the directory that the call is meant to replace.

use super::view::joined_node_in;
use super::{ClusterNodes, ReplicaView};
use crate::model::address_book::{AddressBook, DirectoryRegistration};
use crate::model::bootstrap::size_limit_error;
use crate::model::transport::{DiscoveredNode, LookupId, NotFound};
use crate::request::{AdminReply, InvalidReason, Reply, RequestError, Response, UnavailableReason};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_consensus::JoinedNode;
use tidelog_metadata::{Command, PartitionMap};
use tidelog_types::{Address, Monotonic, NodeId, PartitionId};

/// How long a successful lookup is used by its call before it is repeated. It must expire, because a node that is wiped
/// during the call has a different data directory.
const LOOKUP_TTL: Duration = Duration::from_secs(5);
/// The time between two lookups of a node that was not found.
const LOOKUP_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The time after which a lookup without a response is restarted.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of concurrent lookups.
const LOOKUPS_MAX: usize = 64;

/// The admissions that operators have requested from this node.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    /// The lookups of the nodes to admit.
    lookups: BTreeMap<LookupId, PendingLookup>,
}

/// The next step that an admission request requires.
#[derive(PartialEq, Debug)]
pub(crate) enum AdmissionAction {
    /// Query the node at this address for its data directory, and pass the result to [`Admission::on_lookup_result`].
    Lookup(LookupId, Address),
    /// Append this command to the core's log.
    Record(Command),
}

/// The result of a lookup.
type LookupResult = Result<DiscoveredNode, NotFound>;

#[derive(Debug)]
struct PendingLookup {
    address: Address,
    started_at: Monotonic,
    result: Option<LookupResult>,
}

impl Admission {
    /// Records the result of a lookup.
    pub(crate) fn on_lookup_result(&mut self, id: LookupId, result: LookupResult) {
        if let Some(lookup) = self.lookups.get_mut(&id) {
            lookup.result = Some(result);
        }
    }

    /// Forgets the lookups of nodes that were admitted between two versions of the address book. Such a lookup may have
    /// found the directory that the admission replaced.
    pub(crate) fn on_address_book_change(&mut self, old_book: &AddressBook, new_book: &AddressBook) {
        self.lookups.retain(|id, _| old_book.joined_node(id.node) == new_book.joined_node(id.node));
    }

    /// Admits the node at an address to the cluster, and sets `action` if a step is due. The core completes the
    /// admission in the background; until the node is a member of the core, the request is rejected as retryable. `map`
    /// is the state of the replica `core`, or `None` while that state is being restored. `replace` allows a new data
    /// directory to take the place of an existing member's directory (`tidelog node replace`).
    pub(crate) fn admit(
        &mut self,
        now: Monotonic,
        (id, address, replace): (LookupId, &Address, bool),
        (core, map): (&impl ReplicaView, Option<&PartitionMap>),
        nodes: ClusterNodes<'_>,
        action: &mut Option<AdmissionAction>,
    ) -> Response {
        if !core.is_leader() {
            let hint = core.leader();
            let address =
                hint.and_then(|leader| nodes.addresses.partition_address(leader, PartitionId::CORE));
            return Err(RequestError::NotLeader {
                hint,
                address: address.map(|leader_address| leader_address.to_string()),
            });
        }
        let node = id.node;
        let configuration = core.configuration();
        let position = core.configured_at();
        let reject = |retryable, reason| {
            Err(RequestError::MembersUnchanged { current: position.index, retryable, reason })
        };
        let is_member = configuration.member(node).is_some();
        // A node that has left the cluster, or that a forced recovery has dropped, may rejoin with any data directory.
        let directory = match self.identify(now, (id, address, replace || !is_member), nodes, action) {
            Ok(directory) => directory,
            Err(NotFound { is_retryable: retryable, reason }) => return reject(retryable, reason),
        };
        let joined_node = directory.joined.then_some(JoinedNode { node, incarnation: directory.incarnation });
        let Some(map) = map else {
            return Err(RequestError::unavailable(
                UnavailableReason::Recovering,
                "the state of the consistent core is being restored",
            ));
        };
        let is_joining = map.joining().any(|other| other == node);
        if replace && !is_member && !is_joining && !map.has_replicas_on(node) {
            let reason = format!(
                "node {node} is not a member of the cluster: add it with `tidelog node add {node} --address \
                 {address}`"
            );
            return reject(false, reason);
        }
        if map.registry().is_replaced(node, directory.incarnation, directory.joined) {
            let reason = format!(
                "node {node} is running on a data directory that was replaced: start it on the replacement directory"
            );
            return reject(false, reason);
        }
        // In each of these cases, the admission has yet to be recorded.
        let map_lists_other_directory = joined_node != joined_node_in(map, node);
        let is_new_node = !is_member && !is_joining;
        let is_added_while_leaving = map.is_leaving(node) && !replace;
        if map_lists_other_directory || is_new_node || is_added_while_leaving {
            let other_nodes =
                configuration.members().into_iter().chain(map.joining()).filter(|other| *other != node);
            let shard_counts =
                BTreeMap::from_iter(other_nodes.map(|other| (other, map.nodes().shard_count(other))))
                    .into_values();
            if let Some(reason) = size_limit_error(&Vec::from_iter(
                shard_counts.chain([directory.registration.topology.shards.max(1)]),
            )) {
                return reject(false, format!("node {node} cannot be admitted: {reason}"));
            }
            let replaces = map.registry().get(node).map(|registered| registered.incarnation);
            *action = Some(AdmissionAction::Record(Command::Admit { registration: directory, replaces }));
            return reject(true, format!("the consistent core is recording the admission of node {node}"));
        }
        // With an even number of voters, a learner is about to be promoted, so this node's role may not be final yet.
        // A node whose disk is full, or that shares a host with a voter, is not promoted and so stays a learner.
        let has_final_role = configuration.is_voter(node)
            || configuration.voters().len() % 2 == 1
            || map.nodes().is_full(node)
            || configuration.voters().iter().any(|voter| map.nodes().share_host(node, *voter));
        match is_member
            && configuration.joined_node(node) == joined_node
            && has_final_role
            && core.has_stable_members()
        {
            true => Ok(Reply::Admin(AdminReply::Reconfigured { position })),
            false => reject(
                true,
                format!("node {node} is admitted, and is becoming a member of the consistent core"),
            ),
        }
    }

    /// Returns the data directory and the registration of the node at an address, and sets `action` if a lookup must be
    /// started first.
    fn identify(
        &mut self,
        now: Monotonic,
        (id, address, replace): (LookupId, &Address, bool),
        nodes: ClusterNodes<'_>,
        action: &mut Option<AdmissionAction>,
    ) -> Result<DirectoryRegistration, NotFound> {
        let node = id.node;
        let permanent_error = |reason: String| NotFound { is_retryable: false, reason };
        if node == nodes.local_node {
            // This node needs no lookup at its own address.
            if let Some(local_registration) = nodes
                .addresses
                .node_registration(node)
                .filter(|local_registration| local_registration.registration.address == *address)
            {
                return Ok(local_registration.clone());
            }
            return Err(permanent_error(format!(
                "node {node} is already a member and leads the consistent core, but its address is not {address}. To \
                 change its address, set node.advertise on that node"
            )));
        }
        let connected_directory = nodes.peers.directory(node);
        // A connected node is dialed too, because the connection to a machine that has lost power looks alive for a
        // while.
        let DiscoveredNode { pending_directory, registration } =
            self.look_up(now, id, address, || *action = Some(AdmissionAction::Lookup(id, address.clone())))?;
        if let Some(incarnation) = pending_directory
            && connected_directory.is_none()
            && nodes.addresses.admits(node, incarnation)
        {
            // The node was admitted and has yet to connect, or it has been wiped since, so look it up again.
            self.lookups.remove(&id);
            let reason = format!("node {node} was admitted, but is not connected to the leader yet");
            return Err(NotFound { is_retryable: true, reason });
        }
        let incarnation = match (pending_directory, connected_directory) {
            (Some(pending_directory), Some(running_directory)) if pending_directory != running_directory => {
                let reason = format!(
                    "node {node} is already running, with a different data directory than the new node at {address}. \
                     Give the new node a different id, or stop the old node first if you are replacing it"
                );
                // Allow a retry, because the connection to a node that lost power stays open for a while.
                return Err(NotFound { is_retryable: true, reason });
            }
            (Some(incarnation), _) | (None, Some(incarnation)) => incarnation,
            (None, None) => {
                let reason = format!(
                    "node {node} at {address} is neither waiting to join nor connected to the leader. Members \
                     reconnect automatically; if this persists, check whether the address belongs to another cluster"
                );
                return Err(NotFound { is_retryable: true, reason });
            }
        };
        if nodes.initial_directory(node) == Some(incarnation) {
            return Ok(DirectoryRegistration { node, incarnation, joined: false, registration });
        }
        // A connected directory was admitted before, even if a forced recovery of the core has lost that admission.
        let has_other_directory = match nodes.addresses.joined_node(node) {
            Some(joined_node) => joined_node.incarnation != incarnation,
            None => nodes.initial_directory(node).is_some(),
        };
        if has_other_directory && !replace && connected_directory != Some(incarnation) {
            return Err(permanent_error(format!(
                "node {node} is already a member, with a different data directory. If that directory is lost, run \
                 `tidelog node replace {node}`"
            )));
        }
        Ok(DirectoryRegistration { node, incarnation, joined: true, registration })
    }

    /// Returns the directory of the node that is waiting at an address. Calls `start_lookup` if there is no recent
    /// lookup.
    fn look_up(
        &mut self,
        now: Monotonic,
        id: LookupId,
        address: &Address,
        start_lookup: impl FnOnce(),
    ) -> LookupResult {
        let existing_lookup = self.lookups.get(&id).filter(|lookup| lookup.address == *address);
        // `None` if a new lookup is needed, and `Some(None)` if a recent lookup is still waiting for its response.
        let fresh_result = existing_lookup.and_then(|lookup| {
            let age = now.since(lookup.started_at);
            match &lookup.result {
                Some(Ok(_)) if age >= LOOKUP_TTL => None,
                Some(Err(_)) if age >= LOOKUP_RETRY_INTERVAL => None,
                None if age >= LOOKUP_TIMEOUT => None,
                result => Some(result.clone()),
            }
        });
        let previous_result = existing_lookup.and_then(|lookup| lookup.result.clone());
        if fresh_result.is_none() {
            if self.lookups.len() >= LOOKUPS_MAX {
                self.lookups.clear();
            }
            self.lookups
                .insert(id, PendingLookup { address: address.clone(), started_at: now, result: None });
            start_lookup();
        }
        let in_progress_error = || NotFound {
            is_retryable: true,
            reason: format!("still trying to reach node {} at {address}", id.node),
        };
        match (fresh_result.flatten(), previous_result) {
            // A permanent error is reported only once, because the operator may fix its cause and retry.
            (Some(Err(not_found)), _) if !not_found.is_retryable => {
                self.lookups.remove(&id);
                Err(not_found)
            }
            (Some(result), _) => result,
            // While a lookup is repeated, report the previous error, unless it was permanent, because the operator may
            // have fixed its cause.
            (None, Some(Err(not_found))) if not_found.is_retryable => Err(not_found),
            (None, _) => Err(in_progress_error()),
        }
    }
}

/// Validates the members that an operator has requested for a partition, before its `leader` proposes them. `force`
/// allows fewer voters than the replication factor of the partition's log.
///
/// # Errors
/// If there would be too few voters, or if a node was removed, is unknown or is not connected.
pub(crate) fn check_members(
    (partition, leader): (PartitionId, &impl ReplicaView),
    (voters, learners, force): (&[NodeId], &[NodeId], bool),
    map: Option<&PartitionMap>,
    nodes: ClusterNodes<'_>,
) -> Result<(), RequestError> {
    let reject = |reason: String| Err(RequestError::invalid(InvalidReason::NotPermitted, reason));
    let current = leader.configuration();
    let core_replication =
        if partition == PartitionId::CORE { map.map(PartitionMap::replication) } else { None };
    let log_replication = map.and_then(|map| map.entry(partition)).map(|entry| entry.replicas as usize);
    let replication = log_replication.or(core_replication).unwrap_or(current.voters().len());
    if voters.len() < replication.min(current.voters().len()) && !force {
        return reject(format!(
            "partition {partition} would have fewer voters than its replication factor of {replication}. If that is \
             intended, add --force"
        ));
    }
    if let Some(conflict) = map.and_then(|map| map.nodes().new_host_conflict(current.voters(), voters)) {
        return reject(format!("partition {partition} cannot have two voters on the same host: {conflict}"));
    }
    let all_members = || voters.iter().chain(learners).copied();
    let new_members = || all_members().filter(|node| current.member(*node).is_none());
    if let Some(node) = new_members().find(|node| map.is_some_and(|map| map.is_leaving(*node))) {
        return reject(format!(
            "node {node} was removed from the cluster: add it again with `tidelog node add {node}`"
        ));
    }
    if let Some(node) =
        all_members().find(|node| !nodes.addresses.contains_key(node) || nodes.is_unregistered(*node))
    {
        return Err(RequestError::invalid(
            InvalidReason::UnknownNode,
            format!("unknown node {node}: add it with `tidelog node add {node} --address ADDRESS`"),
        ));
    }
    // A new member that is not connected could not catch up, so the leader would only have to retain its log for it.
    if let Some(offline_node) =
        new_members().find(|node| *node != nodes.local_node && nodes.peers.directory(*node).is_none())
    {
        let reason =
            format!("node {offline_node} is not connected to the leader: check that the node is running");
        return Err(RequestError::MembersUnchanged {
            current: leader.configured_at().index,
            retryable: true,
            reason,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, FakeReplica, P, address, at, ids, registration_of};
    use tidelog_protocol::AdmissionId;
    use tidelog_types::Incarnation;

    fn lookup_id(node: u64, call: u128) -> LookupId {
        LookupId { node: NodeId(node), admission: AdmissionId(call) }
    }

    /// Requests the admission of a node that is waiting with a new data directory, once before and once after its
    /// lookup completes. Returns whether the operator's command may retry after that, and the actions of both requests.
    fn admit(cluster: &Cluster, node: u64, replace: bool) -> (bool, Vec<AdmissionAction>) {
        let mut admission = Admission::default();
        let mut actions = Vec::new();
        let core = FakeReplica::leader(&[1, 2, 3]);
        let address = address(node);
        let [_, response] = [0, 100].map(|ms| {
            let request = (lookup_id(node, 1), &address, replace);
            let core = (&core, Some(cluster.map()));
            let mut action = None;
            let response = admission.admit(at(ms), request, core, cluster.nodes(), &mut action);
            actions.extend(action);
            let discovered = DiscoveredNode {
                pending_directory: Some(Incarnation(77)),
                registration: registration_of(node).registration,
            };
            admission.on_lookup_result(lookup_id(node, 1), Ok(discovered));
            response
        });
        (matches!(response, Err(RequestError::MembersUnchanged { retryable: true, .. })), actions)
    }

    #[test]
    fn new_node_is_looked_up_then_recorded() {
        let registration =
            DirectoryRegistration { incarnation: Incarnation(77), joined: true, ..registration_of(4) };
        let record = AdmissionAction::Record(Command::Admit { registration, replaces: None });
        let lookup = AdmissionAction::Lookup(lookup_id(4, 1), address(4));
        assert_eq!(admit(&Cluster::new(3, &[]), 4, false), (true, vec![lookup, record]));
    }

    #[test]
    fn member_is_replaced_only_on_request_and_when_offline() {
        let mut cluster = Cluster::new(3, &[]);
        let retryable_and_recorded = |(retryable, actions): (bool, Vec<_>)| {
            (retryable, matches!(actions[..], [_, AdmissionAction::Record(_)]))
        };
        // Node 3 is still connected on its old directory, so even a request to replace it is not recorded.
        assert_eq!(retryable_and_recorded(admit(&cluster, 3, true)), (true, false));
        cluster.peers.on_disconnected(NodeId(3));
        assert_eq!(retryable_and_recorded(admit(&cluster, 3, false)), (false, false));
        assert_eq!(retryable_and_recorded(admit(&cluster, 3, true)), (true, true));
    }

    /// Regression test: node 3 was wiped after a call had found it running, and its connection still looked alive. The
    /// next call reported success for the old directory.
    #[test]
    fn call_ignores_lookups_that_began_before_it() {
        let cluster = Cluster::new(3, &[]);
        let core = FakeReplica::leader(&[1, 2, 3]);
        let address = address(3);
        let is_replaced = |admission: &mut Admission, call| {
            let request = (lookup_id(3, call), &address, true);
            let core = (&core, Some(cluster.map()));
            admission.admit(at(0), request, core, cluster.nodes(), &mut None).is_ok()
        };
        let running =
            DiscoveredNode { pending_directory: None, registration: registration_of(3).registration };
        // The result of the first call's lookup arrives either before or after the second call has begun.
        for is_late in [false, true] {
            let mut admission = Admission::default();
            assert!(!is_replaced(&mut admission, 1));
            if is_late {
                assert!(!is_replaced(&mut admission, 2));
            }
            admission.on_lookup_result(lookup_id(3, 1), Ok(running.clone()));
            assert!(is_replaced(&mut admission, 1) && !is_replaced(&mut admission, 2));
        }
    }

    #[test]
    fn check_members_requires_enough_voters_and_known_connected_nodes() {
        let mut cluster = Cluster::new(5, &[]);
        let leader = FakeReplica::leader(&[1, 2, 3]);
        [3, 5].into_iter().for_each(|node| cluster.peers.on_disconnected(NodeId(node)));
        let accepts = |voters: &[u64], force| {
            check_members((P, &leader), (&ids(voters), &[], force), None, cluster.nodes()).is_ok()
        };
        assert!(accepts(&[1, 3, 4], false) && accepts(&[1, 2], true));
        // Two voters are too few without `force`, node 5 is new and offline, and node 9 is unknown.
        assert!(!accepts(&[1, 2], false) && !accepts(&[1, 2, 5], true) && !accepts(&[1, 2, 9], true));
    }

    /// Regression test: an operator fixed the cause of a lookup error, and still got the same error again.
    #[test]
    fn permanent_lookup_error_is_not_cached() {
        let node = lookup_id(3, 1);
        let address = "db3:7301".parse::<Address>().unwrap();
        let mut admission = Admission::default();
        // Delivers `result`, if any, and looks the node up. An error is reduced to whether it is retryable.
        let mut look_up = |ms, result: Option<LookupResult>| {
            result.into_iter().for_each(|discovered| admission.on_lookup_result(node, discovered));
            admission.look_up(at(ms), node, &address, || {}).map_err(|not_found| not_found.is_retryable)
        };
        let permanent_error =
            Err(NotFound { is_retryable: false, reason: "it was started without --join".into() });
        assert_eq!((look_up(0, None), look_up(100, Some(permanent_error))), (Err(true), Err(false)));
        assert_eq!(look_up(5000, None), Err(true), "a new lookup is in progress");
        let registration =
            tidelog_metadata::Registration { address: address.clone(), ..registration_of(3).registration };
        let discovered = DiscoveredNode { pending_directory: Some(Incarnation(7)), registration };
        assert_eq!(look_up(5100, Some(Ok(discovered.clone()))), Ok(discovered));
    }
}
