//! The read-only views through which the control plane sees the replicas of its shard and the nodes of the cluster.
//!
//! The partition map refers to a member's directory by a shorter tag, which is 0 for the directory that the node had
//! when the cluster was bootstrapped.

use super::PeerDirectories;
use crate::model::address_book::AddressBook;
use crate::model::bootstrap::BootstrapRecord;
use crate::model::view::NodeView;
use tidelog_consensus::{ChangeRejected, Configuration, JoinedNode, TransferCause};
use tidelog_metadata::{DesiredState, Members, PartitionMap, directory_tag};
use tidelog_types::{Clock, Generation, Incarnation, NodeId, PartitionId, Position};

/// The properties of a replica on which the control plane bases its decisions.
pub(crate) trait ReplicaView {
    fn is_leader(&self) -> bool;
    fn leader(&self) -> Option<NodeId>;
    fn generation(&self) -> Generation;
    /// Whether a leadership transfer is in progress.
    fn is_transferring(&self) -> bool;
    /// Returns the fittest voter that satisfies `is_candidate`, and to which a transfer for `cause` could begin now.
    fn successor(
        &self,
        clock: Clock,
        cause: TransferCause,
        is_candidate: &dyn Fn(NodeId) -> bool,
    ) -> Option<NodeId>;
    /// The active membership configuration.
    fn configuration(&self) -> &Configuration;
    /// The position of the log entry that holds the active configuration.
    fn configured_at(&self) -> Position;
    /// Whether the active configuration is committed and is not a joint configuration.
    fn has_stable_members(&self) -> bool;
    /// Whether a peer of this leader has replicated nearly the entire log.
    fn has_caught_up(&self, node: NodeId, clock: Clock) -> bool;
    /// Whether a peer of this leader has recently reported that its state machine has stopped.
    fn has_stopped_state_machine(&self, node: NodeId, clock: Clock) -> bool;
    /// The log's committed settings and whether it is deleted, or `None` while corruption makes them unreadable.
    fn committed_state(&self) -> Option<DesiredState>;
    /// Whether this node runs a state machine for the partition.
    fn has_state_machine(&self) -> bool;
    /// The schema of that state machine, if it is typed.
    fn schema(&self) -> Option<tidelog_types::SchemaTag>;
    /// Checks that this leader knows of enough usable copies of the state machine's state among the `next` members.
    fn check_state_copies(
        &self,
        clock: Clock,
        next: &Members,
        map: &PartitionMap,
        is_connected: &dyn Fn(NodeId) -> bool,
    ) -> Result<(), ChangeRejected>;

    /// The committed members of the partition, or `None` if this replica is not the leader or a membership change is in
    /// progress.
    fn members_if_leader(&self) -> Option<Members> {
        let configuration = self.configuration();
        let position = self.configured_at();
        let directory = |node| member_directory_tag(configuration, node).unwrap_or(0);
        (self.is_leader() && self.has_stable_members()).then(|| Members {
            position,
            ..Members::new(configuration.voters().to_vec(), configuration.learners().to_vec(), directory)
        })
    }
}

/// The replicas of a shard.
pub(crate) trait ReplicaViews {
    type Replica: ReplicaView;

    fn find(&self, partition: PartitionId) -> Option<&Self::Replica>;
    /// All replicas, in partition order.
    fn all(&self) -> impl Iterator<Item = (PartitionId, &Self::Replica)>;

    /// The local replica of a partition, if it is the leader.
    fn find_leader(&self, partition: PartitionId) -> Option<&Self::Replica> {
        self.find(partition).filter(|replica| replica.is_leader())
    }
}

/// The nodes of the cluster, as known to a shard.
#[derive(Clone, Copy)]
pub(crate) struct ClusterNodes<'a> {
    pub(super) local_node: NodeId,
    pub(super) bootstrapped: Option<&'a BootstrapRecord>,
    pub(super) addresses: &'a AddressBook,
    pub(super) peers: &'a PeerDirectories,
}

impl<'a> ClusterNodes<'a> {
    pub(crate) fn new(
        local_node: NodeId,
        view: &'a NodeView,
        addresses: &'a AddressBook,
        peers: &'a PeerDirectories,
    ) -> Self {
        ClusterNodes { local_node, bootstrapped: view.bootstrapped.as_ref(), addresses, peers }
    }

    /// The nodes that took part in the bootstrap.
    pub(crate) fn initial_members(&self) -> Vec<NodeId> {
        self.bootstrapped.iter().flat_map(|record| &record.members).map(|member| member.node).collect()
    }

    /// The data directory with which a node took part in the bootstrap.
    pub(super) fn initial_directory(&self, node: NodeId) -> Option<Incarnation> {
        self.bootstrapped?.member(node).map(|member| member.incarnation)
    }

    /// The tag of the data directory on which a node runs, if the node is connected.
    pub(super) fn connected_directory_tag(&self, node: NodeId) -> Option<u32> {
        let directory = self.peers.directory(node)?;
        Some(directory_tag(
            Some(directory).filter(|incarnation| self.initial_directory(node) != Some(*incarnation)),
        ))
    }

    /// Whether a connected node runs on a directory that the local copy of the node registry does not list.
    pub(super) fn is_unregistered(&self, node: NodeId) -> bool {
        let directory = self.peers.directory(node);
        directory.is_some_and(|incarnation| {
            self.initial_directory(node) != Some(incarnation) && !self.addresses.admits(node, incarnation)
        })
    }
}

/// Returns the tag of the data directory with which a node is a member of `configuration`, or `None` if it is not a
/// member.
pub(super) fn member_directory_tag(configuration: &Configuration, node: NodeId) -> Option<u32> {
    let directory = configuration.joined_node(node).map(|joined_node| joined_node.incarnation);
    configuration.member(node).map(|_| directory_tag(directory))
}

/// Returns the record by which configurations identify a node that was admitted after the bootstrap.
pub(super) fn joined_node_in(map: &PartitionMap, node: NodeId) -> Option<JoinedNode> {
    Some(JoinedNode { node, incarnation: map.directory(node)? })
}
