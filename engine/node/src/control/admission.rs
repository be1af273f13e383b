//! Nodes that join the cluster after its bootstrap.
//!
//! An operator names the node's id and an address. The leader of the consistent core connects to that address, and
//! learns the data directory and the statement of the node that waits there. The core records both in its register.
//! Every node follows the register: it connects to the joined node, accepts it, and tells clients its address.
//!
//! Clients are never told the name of a data directory, so a leader finds it out itself. The operator's
//! command asks again until it is known.

use super::view::joined_node_in;
use super::{ClusterNodes, ReplicaView};
use crate::model::address_book::{AddressBook, DirectoryStatement};
use crate::model::bootstrap::excess;
use crate::model::transport::{DiscoveredNode, NotFound};
use crate::request::{AdminReply, InvalidReason, Reply, RequestError, Response, UnavailableReason};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_consensus::JoinedNode;
use tidelog_metadata::{Command, PartitionMap};
use tidelog_types::{Address, Monotonic, NodeId, PartitionId};

/// How long the answer of a node is used before it is asked again. A node that is emptied meanwhile has
/// another directory.
const FOUND_FOR: Duration = Duration::from_secs(5);
/// Time between two lookups of a node that was not found.
const SEEK_AGAIN: Duration = Duration::from_millis(500);
/// Time after which a lookup without an answer is restarted.
const SEEK_MAX: Duration = Duration::from_secs(3);
/// The maximum number of concurrent lookups.
const SOUGHT_MAX: usize = 64;

/// The admissions that operators have asked this node for.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    /// The lookups of the nodes to admit.
    sought: BTreeMap<NodeId, PendingLookup>,
}

/// The step that a request for an admission has made necessary.
#[derive(PartialEq, Debug)]
pub(crate) enum AdmissionAction {
    /// Ask the node at this address for its data directory, and pass the result to [`Admission::found`].
    Lookup(NodeId, Address),
    /// Append this command to the core's log.
    Record(Command),
}

/// The result of a lookup.
type LookupResult = Result<DiscoveredNode, NotFound>;

#[derive(Debug)]
struct PendingLookup {
    address: Address,
    since: Monotonic,
    found: Option<LookupResult>,
}

impl Admission {
    /// Records the result of a lookup.
    pub(crate) fn found(&mut self, node: NodeId, found: LookupResult) {
        if let Some(sought) = self.sought.get_mut(&node) {
            sought.found = Some(found);
        }
    }

    /// Forgets the lookups of nodes that were admitted between two versions of the address book. Such a lookup may have
    /// found the directory that the admission replaced.
    pub(crate) fn follow_book(&mut self, before: &AddressBook, after: &AddressBook) {
        self.sought.retain(|node, _| before.joined_node(*node) == after.joined_node(*node));
    }

    /// Admits the node at an address to the cluster, and sets `action` if a step is due. The core carries the admission
    /// out by itself; the request is refused as too early until the node is a member of the core. `map` is the state of
    /// the replica `core`, or `None` while that is being restored.
    pub(crate) fn admit(
        &mut self,
        now: Monotonic,
        (node, address, replace): (NodeId, &Address, bool),
        (core, map): (&impl ReplicaView, Option<&PartitionMap>),
        nodes: ClusterNodes<'_>,
        action: &mut Option<AdmissionAction>,
    ) -> Response {
        if !core.is_leader() {
            let hint = core.leader();
            let address = hint.and_then(|leader| nodes.book.of(leader, PartitionId::CORE));
            return Err(RequestError::NotLeader { hint, address: address.map(|at| at.to_string()) });
        }
        let (named, position) = (core.configuration(), core.configured_at());
        let refused =
            |again, why| Err(RequestError::MembersUnchanged { current: position.index, again, why });
        let is_member = named.member(node).is_some();
        // A node that has left, or that a recovery has left out, may come back on any directory.
        let stated = match self.identify(now, (node, address, replace || !is_member), nodes, action) {
            Ok(stated) => stated,
            Err(NotFound { again, why }) => return refused(again, why),
        };
        let found = stated.joined.then_some(JoinedNode { node, incarnation: stated.incarnation });
        let Some(map) = map else {
            return Err(RequestError::unavailable(
                UnavailableReason::Opening,
                "the state of the core is being restored",
            ));
        };
        let joins = map.joining().any(|other| other == node);
        if replace && !is_member && !joins && !map.holds(node) {
            let why = format!(
                "node {node} is no member of the cluster: `tidelog member add {node} --address {address}` adds it"
            );
            return refused(false, why);
        }
        if map.register().is_replaced(node, stated.incarnation, stated.joined) {
            let why = format!(
                "node {node} runs on a data directory that was replaced: start it on the one that replaced it"
            );
            return refused(false, why);
        }
        if found != joined_node_in(map, node) || !is_member && !joins || map.leaves(node) && !replace {
            let others = named.members().into_iter().chain(map.joining()).filter(|other| *other != node);
            let shards =
                BTreeMap::from_iter(others.map(|other| (other, map.nodes().shards(other)))).into_values();
            if let Some(why) = excess(&Vec::from_iter(shards.chain([stated.statement.site.shards.max(1)]))) {
                return refused(false, format!("node {node} is not admitted: {why}"));
            }
            let replaces = map.register().get(node).map(|it| it.incarnation);
            *action = Some(AdmissionAction::Record(Command::Admit { stated, replaces }));
            return refused(true, format!("the consistent core is recording the admission of node {node}"));
        }
        // With an even number of voters, a vote is about to go to a learner.
        let has_its_role = named.is_voter(node)
            || named.voters().len() % 2 == 1
            || map.nodes().is_full(node)
            || named.voters().iter().any(|voter| map.nodes().share_host(node, *voter));
        match is_member && named.joined_node(node) == found && has_its_role && core.has_stable_members() {
            true => Ok(Reply::Admin(AdminReply::Reconfigured { position })),
            false => refused(
                true,
                format!("node {node} is admitted, and is becoming a member of the consistent core"),
            ),
        }
    }

    /// The data directory and the statement of the node at an address.
    fn identify(
        &mut self,
        now: Monotonic,
        (node, address, replace): (NodeId, &Address, bool),
        nodes: ClusterNodes<'_>,
        action: &mut Option<AdmissionAction>,
    ) -> Result<DirectoryStatement, NotFound> {
        let never = |why: String| NotFound { again: false, why };
        if node == nodes.own {
            // This node needs no lookup at its own address.
            if let Some(own) = nodes.book.stated(node).filter(|own| own.statement.address == *address) {
                return Ok(own.clone());
            }
            return Err(never(format!(
                "node {node} leads the consistent core: it is a member, and runs at another address than {address}. A node states its own address (node.advertise)"
            )));
        }
        let connected = nodes.connected.directory(node);
        // A connected node is dialled too: the connection to a machine that has lost its power looks alive for a while.
        let DiscoveredNode { waits, statement } =
            self.at(now, node, address, || *action = Some(AdmissionAction::Lookup(node, address.clone())))?;
        if let Some(found) = waits
            && connected.is_none()
            && nodes.book.admits(node, found)
        {
            // The node was admitted and has yet to connect, or it was emptied since, so look it up again.
            self.sought.remove(&node);
            let why = format!("node {node} was admitted, and is not connected to the leader yet");
            return Err(NotFound { again: true, why });
        }
        let incarnation = match (waits, connected) {
            (Some(waits), Some(runs)) if waits != runs => {
                let why = format!(
                    "node {node} runs already, on another data directory than the node that waits at {address}. Give the new node another id. If it is to take the place of the other one, stop that one first"
                );
                // Allow a retry, because the connection to a node that lost power stays open for a while.
                return Err(NotFound { again: true, why });
            }
            (Some(incarnation), _) | (None, Some(incarnation)) => incarnation,
            (None, None) => {
                let why = format!(
                    "node {node} runs at {address}, does not wait to be admitted, and is not connected to the leader. A node of this cluster connects by itself. If this lasts, check the address: it may be that of a node of another cluster"
                );
                return Err(NotFound { again: true, why });
            }
        };
        if nodes.initial_directory(node) == Some(incarnation) {
            return Ok(DirectoryStatement { node, incarnation, joined: false, statement });
        }
        // A directory that is connected was admitted before, though a recovery of the core may have lost that.
        let another = match nodes.book.joined_node(node) {
            Some(known) => known.incarnation != incarnation,
            None => nodes.initial_directory(node).is_some(),
        };
        if another && !replace && connected != Some(incarnation) {
            return Err(never(format!(
                "node {node} is a member with another data directory. If that is lost, `tidelog member replace {node}` gives its place to the new one"
            )));
        }
        Ok(DirectoryStatement { node, incarnation, joined: true, statement })
    }

    /// Returns the directory of the node that waits at an address. Calls `seek` to start a lookup if there is no recent
    /// one.
    fn at(&mut self, now: Monotonic, node: NodeId, address: &Address, seek: impl FnOnce()) -> LookupResult {
        let told = self.sought.get(&node).filter(|sought| sought.address == *address);
        let known = told.and_then(|sought| {
            let age = now.since(sought.since);
            match &sought.found {
                Some(Ok(_)) if age >= FOUND_FOR => None,
                Some(Err(_)) if age >= SEEK_AGAIN => None,
                None if age >= SEEK_MAX => None,
                found => Some(found.clone()),
            }
        });
        let last = told.and_then(|sought| sought.found.clone());
        if known.is_none() {
            if self.sought.len() >= SOUGHT_MAX {
                self.sought.clear();
            }
            self.sought.insert(node, PendingLookup { address: address.clone(), since: now, found: None });
            seek();
        }
        let looking =
            || NotFound { again: true, why: format!("node {node} is being looked for at {address}") };
        match (known.flatten(), last) {
            // A final error is reported only once, because the operator may fix its cause and ask again.
            (Some(Err(not_found)), _) if !not_found.again => {
                self.sought.remove(&node);
                Err(not_found)
            }
            (Some(found), _) => found,
            // During a repeated lookup, report the previous error, unless it was final and the operator may have fixed
            // it.
            (None, Some(Err(not_found))) if not_found.again => Err(not_found),
            (None, _) => Err(looking()),
        }
    }
}

/// Checks the members that an operator wants for a partition, before its `leader` proposes them. `force` allows fewer
/// voters than the partition's log asks for.
///
/// # Errors
/// If there would be too few voters, or if a node was removed, is unknown or is not connected.
pub(crate) fn check_members(
    (partition, leader): (PartitionId, &impl ReplicaView),
    (voters, learners, force): (&[NodeId], &[NodeId], bool),
    map: Option<&PartitionMap>,
    nodes: ClusterNodes<'_>,
) -> Result<(), RequestError> {
    let refused = |why: String| Err(RequestError::invalid(InvalidReason::NotPermitted, why));
    let now = leader.configuration();
    let usual = if partition == PartitionId::CORE { map.map(PartitionMap::replication) } else { None };
    let wanted = map.and_then(|map| map.held(partition)).map(|held| held.replicas as usize);
    let replication = wanted.or(usual).unwrap_or(now.voters().len());
    if voters.len() < replication.min(now.voters().len()) && !force {
        return refused(format!(
            "partition {partition} would have fewer voters than its {replication} replicas. If that is meant, add --force"
        ));
    }
    if let Some(mates) = map.and_then(|map| map.nodes().new_host_mates(now.voters(), voters)) {
        return refused(format!("partition {partition} cannot have both as voters: {mates}"));
    }
    let all = || voters.iter().chain(learners).copied();
    let new = || all().filter(|node| now.member(*node).is_none());
    if let Some(node) = new().find(|node| map.is_some_and(|map| map.leaves(*node))) {
        return refused(format!(
            "node {node} was removed from the cluster: `tidelog member add {node}` adds it again"
        ));
    }
    if let Some(node) = all().find(|node| !nodes.book.contains_key(node) || nodes.is_unregistered(*node)) {
        return Err(RequestError::invalid(
            InvalidReason::UnknownNode,
            format!(
                "node {node} is not known here: `tidelog member add {node} --address ADDRESS` says where it is"
            ),
        ));
    }
    // A new member that is not connected would only hold the log back.
    if let Some(away) = new().find(|node| *node != nodes.own && nodes.connected.directory(*node).is_none()) {
        let why = format!("node {away} is not connected to the leader: start it");
        return Err(RequestError::MembersUnchanged {
            current: leader.configured_at().index,
            again: true,
            why,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, FakeReplica, P, address, at, ids, stated};
    use tidelog_types::Incarnation;

    /// Asks twice for the admission of a node that waits on a new directory. Returns whether the operator's command
    /// may ask again, and the actions.
    fn admit(cluster: &Cluster, node: u64, replace: bool) -> (bool, Vec<AdmissionAction>) {
        let (mut admission, mut actions) = (Admission::default(), Vec::new());
        let (core, address) = (FakeReplica::leader(&[1, 2, 3]), address(node));
        let [_, answer] = [0, 100].map(|ms| {
            let (asked, core) = ((NodeId(node), &address, replace), (&core, Some(cluster.map())));
            let mut action = None;
            let answer = admission.admit(at(ms), asked, core, cluster.nodes(), &mut action);
            actions.extend(action);
            let found = DiscoveredNode { waits: Some(Incarnation(77)), statement: stated(node).statement };
            admission.found(NodeId(node), Ok(found));
            answer
        });
        (matches!(answer, Err(RequestError::MembersUnchanged { again: true, .. })), actions)
    }

    #[test]
    fn a_new_node_is_looked_up_and_then_recorded() {
        let stated = DirectoryStatement { incarnation: Incarnation(77), joined: true, ..stated(4) };
        let record = AdmissionAction::Record(Command::Admit { stated, replaces: None });
        let lookup = AdmissionAction::Lookup(NodeId(4), address(4));
        assert_eq!(admit(&Cluster::new(3, &[]), 4, false), (true, vec![lookup, record]));
    }

    #[test]
    fn a_member_is_replaced_only_on_request_and_only_when_it_is_down() {
        let mut cluster = Cluster::new(3, &[]);
        let outcome = |(again, actions): (bool, Vec<_>)| {
            (again, matches!(actions[..], [_, AdmissionAction::Record(_)]))
        };
        assert_eq!(outcome(admit(&cluster, 3, true)), (true, false));
        cluster.connected.disconnected(NodeId(3));
        assert_eq!(outcome(admit(&cluster, 3, false)), (false, false));
        assert_eq!(outcome(admit(&cluster, 3, true)), (true, true));
    }

    #[test]
    fn new_members_must_be_enough_known_and_connected() {
        let (mut cluster, leader) = (Cluster::new(5, &[]), FakeReplica::leader(&[1, 2, 3]));
        [3, 5].into_iter().for_each(|node| cluster.connected.disconnected(NodeId(node)));
        let accepts = |voters: &[u64], force| {
            check_members((P, &leader), (&ids(voters), &[], force), None, cluster.nodes()).is_ok()
        };
        assert!(accepts(&[1, 3, 4], false) && accepts(&[1, 2], true));
        assert!(!accepts(&[1, 2], false) && !accepts(&[1, 2, 5], true) && !accepts(&[1, 2, 9], true));
    }

    /// Regression: an operator fixed the error that a lookup had found, and got the same error again.
    #[test]
    fn a_final_answer_is_forgotten_when_a_node_is_looked_for_again() {
        let (node, address) = (NodeId(3), "db3:7301".parse::<Address>().unwrap());
        let mut admission = Admission::default();
        let mut ask = |ms, answer: Option<LookupResult>| {
            answer.into_iter().for_each(|found| admission.found(node, found));
            admission.at(at(ms), node, &address, || {}).map_err(|not_found| not_found.again)
        };
        let wrong = Err(NotFound { again: false, why: "it was started without --join".into() });
        assert_eq!((ask(0, None), ask(100, Some(wrong))), (Err(true), Err(false)));
        assert_eq!(ask(5000, None), Err(true), "it is looked for");
        let statement = tidelog_metadata::Statement { address: address.clone(), ..stated(3).statement };
        let found = DiscoveredNode { waits: Some(Incarnation(7)), statement };
        assert_eq!(ask(5100, Some(Ok(found.clone()))), Ok(found));
    }
}
