//! The read-only views through which the control plane sees the replicas of its shard and the nodes of the cluster.

use super::PeerDirectories;
use crate::model::address_book::AddressBook;
use crate::model::bootstrap::BootstrapRecord;
use crate::model::view::NodeView;
use tidelog_consensus::{ChangeRefused, Configuration, JoinedNode};
use tidelog_metadata::{Goal, Members, PartitionMap, directory_tag};
use tidelog_types::{Clock, Generation, Incarnation, NodeId, PartitionId, Position};

/// The facts about one replica on which decisions depend.
pub(crate) trait ReplicaView {
    fn is_leader(&self) -> bool;
    fn leader(&self) -> Option<NodeId>;
    fn generation(&self) -> Generation;
    /// Whether a leadership transfer is in progress.
    fn is_transferring(&self) -> bool;
    /// The best of the `wanted` voters that could take the leadership over now.
    fn successor(&self, clock: Clock, wanted: &dyn Fn(NodeId) -> bool) -> Option<NodeId>;
    /// The configuration in force.
    fn configuration(&self) -> &Configuration;
    /// The entry of that configuration.
    fn configured_at(&self) -> Position;
    /// Whether that configuration is committed, and not joint.
    fn has_stable_members(&self) -> bool;
    /// Whether a peer of this leader has nearly the whole log.
    fn has_caught_up(&self, node: NodeId, clock: Clock) -> bool;
    /// Whether a peer of this leader has just said that its state machine has stopped.
    fn has_stopped_machine(&self, node: NodeId, clock: Clock) -> bool;
    /// The committed settings and deletion, or `None` while damage hides them.
    fn attained(&self) -> Option<Goal>;
    /// Whether this node runs a state machine for the partition.
    fn has_machine(&self) -> bool;
    /// Checks that this leader knows of enough usable copies of the state among the `next` members.
    fn check_copies(
        &self,
        clock: Clock,
        next: &Members,
        map: &PartitionMap,
        is_connected: &dyn Fn(NodeId) -> bool,
    ) -> Result<(), ChangeRefused>;

    /// The committed members of a partition that this replica leads, or `None` while they change.
    fn led_members(&self) -> Option<Members> {
        let (now, at) = (self.configuration(), self.configured_at());
        let directory = |node| tag_in(now, node).unwrap_or(0);
        (self.is_leader() && self.has_stable_members()).then(|| Members {
            at,
            ..Members::new(now.voters().to_vec(), now.learners().to_vec(), directory)
        })
    }
}

/// The replicas of a shard.
pub(crate) trait ReplicaSet {
    type Replica: ReplicaView;

    fn find(&self, partition: PartitionId) -> Option<&Self::Replica>;
    /// All replicas, in the order of their partitions.
    fn all(&self) -> impl Iterator<Item = (PartitionId, &Self::Replica)>;

    /// The replica of a partition, if it leads.
    fn led(&self, partition: PartitionId) -> Option<&Self::Replica> {
        self.find(partition).filter(|replica| replica.is_leader())
    }
}

/// The nodes of the cluster, as a shard knows them.
#[derive(Clone, Copy)]
pub(crate) struct ClusterNodes<'a> {
    pub(super) own: NodeId,
    pub(super) bootstrapped: Option<&'a BootstrapRecord>,
    pub(super) book: &'a AddressBook,
    pub(super) connected: &'a PeerDirectories,
}

impl<'a> ClusterNodes<'a> {
    pub(crate) fn new(
        own: NodeId,
        view: &'a NodeView,
        book: &'a AddressBook,
        connected: &'a PeerDirectories,
    ) -> Self {
        ClusterNodes { own, bootstrapped: view.bootstrapped.as_ref(), book, connected }
    }

    /// The nodes that took part in the bootstrap.
    pub(crate) fn initial_members(&self) -> Vec<NodeId> {
        self.bootstrapped.iter().flat_map(|it| &it.members).map(|member| member.node).collect()
    }

    /// The data directory with which a node took part in the bootstrap.
    pub(super) fn initial_directory(&self, node: NodeId) -> Option<Incarnation> {
        self.bootstrapped?.member(node).map(|member| member.incarnation)
    }

    /// The tag of the data directory on which a node runs, if it is connected.
    pub(super) fn runs_on(&self, node: NodeId) -> Option<u32> {
        let directory = self.connected.directory(node)?;
        Some(directory_tag(Some(directory).filter(|it| self.initial_directory(node) != Some(*it))))
    }

    /// Whether a connected node runs on a directory that the register here does not name.
    pub(super) fn is_unregistered(&self, node: NodeId) -> bool {
        let directory = self.connected.directory(node);
        directory.is_some_and(|it| self.initial_directory(node) != Some(it) && !self.book.admits(node, it))
    }
}

/// Returns the tag of the data directory with which a node is a member, or `None` if it is not one.
pub(super) fn tag_in(configuration: &Configuration, node: NodeId) -> Option<u32> {
    let directory = configuration.joined_node(node).map(|joined_node| joined_node.incarnation);
    configuration.member(node).map(|_| directory_tag(directory))
}

/// Returns the entry by which configurations name a node that was admitted after the bootstrap.
pub(super) fn joined_node_in(map: &PartitionMap, node: NodeId) -> Option<JoinedNode> {
    Some(JoinedNode { node, incarnation: map.directory(node)? })
}
