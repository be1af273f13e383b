//! Membership changes: translates requests and rejections, and finds the nodes that may know of a replica's removal.

use crate::model::address_book::AddressBook;
use crate::replica::ports::Clients;
use crate::request::RequestError;
use crate::services::Liveness;
use std::collections::BTreeSet;
use tidelog_consensus::{ChangeRejected, MembershipChange, Replica};
use tidelog_metadata::PartitionMap;
use tidelog_types::{Index, NodeId};

/// Builds the membership change that leads to these voters and learners. All of them must be on known nodes.
pub(crate) fn requested_change(
    replica: &Replica,
    addresses: &AddressBook,
    expected_index: Index,
    voters: Vec<NodeId>,
    learners: Vec<NodeId>,
) -> MembershipChange {
    let current_members = replica.configuration();
    let new_nodes = voters.iter().chain(&learners).filter(|node| current_members.member(**node).is_none());
    let joined_nodes = new_nodes.filter_map(|node| addresses.joined_node(*node)).collect();
    MembershipChange { expected_index, voters, learners, joined_nodes, always_append: false }
}

/// Returns the client's error for a membership change that `replica` has rejected.
pub(crate) fn change_error(
    replica: &Replica,
    clients: &Clients<'_>,
    rejected: &ChangeRejected,
) -> RequestError {
    match *rejected {
        ChangeRejected::NotLeader { hint } => clients.not_leader(replica.partition(), hint),
        _ => RequestError::MembersUnchanged {
            current: replica.log().configured_at().index,
            retryable: rejected.is_retryable(),
            reason: rejected.to_string(),
        },
    }
}

/// Returns the nodes that a leaderless replica asks whether it was removed while it was offline. If any node has
/// reported the removal, it asks all nodes. Otherwise it asks the voters in the partition map, if these are newer than
/// its own. If it cannot reach a quorum, it also asks every connected node, because the partition may have continued
/// on a node that this node has never heard of.
pub(crate) fn nodes_to_ask_about_removal(
    replica: &Replica,
    liveness: &Liveness,
    addresses: &AddressBook,
    map: Option<&PartitionMap>,
) -> Vec<NodeId> {
    let id = replica.partition();
    let local_node = replica.member().node;
    let is_reachable = |node| node == local_node || liveness.is_connected(node, id);
    let removal_reported = replica.removal_reporters().next().is_some();
    let mut targets = BTreeSet::new();
    if removal_reported || !replica.configuration().has_majority(is_reachable) {
        targets.extend(liveness.connected_nodes(id));
    }
    if removal_reported {
        targets.extend(addresses.iter().map(|(node, _)| node));
    } else if let Some(entry) = map.and_then(|map| map.entry(id))
        && entry.members.position > replica.log().configured_at()
    {
        targets.extend(&entry.members.voters);
    }
    Vec::from_iter(targets)
}
