//! Partition membership and quorum decisions.
//!
//! [`Configuration`] lists the members and computes quorums; [`Membership`] is one replica's view of it. Every quorum
//! in this crate is computed here, so no caller can overlook a joint configuration. Per-member values are keyed by node
//! ([`PerNode`]), never by list position. [`Reconfiguration`] is the content of an entry that changes the membership;
//! `raft/log/configurations.rs` tracks those entries in a log. Nothing here knows about logs, generations or time.

mod configuration;
mod joined_node;
mod per_node;
mod reconfiguration;

pub use configuration::{Configuration, Member};
pub use joined_node::JoinedNode;
pub(crate) use per_node::PerNode;
pub use reconfiguration::{ChangeRejected, MembershipChange, Reconfiguration};
use std::sync::Arc;
use tidelog_types::NodeId;

/// The configuration that a replica uses, and the replica's own identity in it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Membership {
    local: Member,
    configuration: Arc<Configuration>,
    /// The partition's initial configuration, which is in force before the first configuration entry.
    initial: Arc<Configuration>,
    /// All members except this node. Derived from `configuration`.
    peers: Vec<NodeId>,
    /// Whether this replica is a voter. Derived from `configuration`.
    voting: bool,
}

impl Membership {
    /// Creates the view that the replica `local` has of the partition's `initial` configuration.
    pub(crate) fn new(local: Member, initial: Arc<Configuration>) -> Membership {
        Membership::build(local, Arc::clone(&initial), initial)
    }

    fn build(local: Member, configuration: Arc<Configuration>, initial: Arc<Configuration>) -> Membership {
        let mut peers = configuration.members();
        peers.retain(|member| *member != local.node);
        let voting = configuration.is_voter(local.node) && configuration.contains(local);
        Membership { local, peers, voting, configuration, initial }
    }

    /// Returns the view that the replica `local` has of another configuration of the partition.
    pub(crate) fn with_configuration(&self, local: Member, configuration: Arc<Configuration>) -> Membership {
        Membership::build(local, configuration, Arc::clone(&self.initial))
    }

    /// Returns an equal view that points to `initial`, a shared allocation of the same initial configuration.
    pub(crate) fn with_shared_initial(&self, initial: Arc<Configuration>) -> Membership {
        let configuration =
            if self.uses_configuration(&self.initial) { &initial } else { &self.configuration };
        Membership::build(self.local, Arc::clone(configuration), initial)
    }

    pub(crate) fn initial(&self) -> &Arc<Configuration> {
        &self.initial
    }

    #[inline]
    pub(crate) fn local(&self) -> Member {
        self.local
    }

    /// Whether this view was built from the same `Arc` as `configuration`.
    pub(crate) fn uses_configuration(&self, configuration: &Arc<Configuration>) -> bool {
        Arc::ptr_eq(&self.configuration, configuration)
    }

    #[inline]
    pub(crate) fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// Returns every member except this node, in ascending order.
    #[inline]
    pub(crate) fn peers(&self) -> &[NodeId] {
        &self.peers
    }

    /// Returns the peers as members.
    pub(crate) fn peer_members(&self) -> impl Iterator<Item = Member> {
        self.peers.iter().filter_map(|node| self.configuration.member(*node))
    }

    /// Returns the incoming and outgoing voters, except this node.
    pub(crate) fn voting_peers(&self) -> impl Iterator<Item = Member> {
        self.peer_members().filter(|member| self.configuration.is_voter(member.node))
    }

    /// Whether this replica is a voter.
    pub(crate) fn is_voting(&self) -> bool {
        self.voting
    }

    /// Whether this replica is the only member.
    #[inline]
    pub(crate) fn is_sole_member(&self) -> bool {
        self.voting && self.peers.is_empty()
    }

    /// [`Configuration::majority_value`], with `local_value` as this replica's value and `peer_value` giving the peers'
    /// values.
    pub(crate) fn majority_value<T: Ord + Copy + Default>(
        &self,
        local_value: T,
        peer_value: impl Fn(NodeId) -> T,
    ) -> T {
        self.configuration.majority_value(|node| match node == self.local.node {
            true if self.voting => local_value,
            // The member on this node, if any, is an earlier or later replica, so this replica's value does not count.
            true => T::default(),
            false => peer_value(node),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Generation, Index, Position};

    fn membership(node: u64, configuration: Configuration) -> Membership {
        Membership::new(Member::initial(NodeId(node)), Arc::new(configuration))
    }

    #[test]
    fn non_member_has_peers_but_no_vote() {
        let configuration = Configuration::new(vec![NodeId(2), NodeId(5), NodeId(7)]);
        let member_view = membership(5, configuration.clone());
        assert_eq!((member_view.peers(), member_view.is_voting()), (&[NodeId(2), NodeId(7)][..], true));
        // The local value is 9 and each peer's value is its node ID, so a majority of {2, 9, 7} has reached 7.
        assert_eq!(member_view.majority_value(9, |node| node.0), 7);
        let non_member_view = membership(6, configuration);
        assert_eq!(
            (non_member_view.peers().len(), non_member_view.is_voting(), non_member_view.is_sole_member()),
            (3, false, false)
        );
        assert_eq!(
            non_member_view.majority_value(9, |node| node.0),
            5,
            "a non-member's own value does not count"
        );
        assert!(membership(1, Configuration::new(vec![NodeId(1)])).is_sole_member());
    }

    #[test]
    fn earlier_replica_of_readded_node_has_no_vote() {
        let two_voters = Configuration::new(vec![NodeId(1), NodeId(2)]);
        let readded = two_voters
            .with_members(Position::new(Index(7), Generation(1)), &[NodeId(1), NodeId(2), NodeId(3)], &[])
            .leave_joint();
        let earlier_replica = membership(3, readded.clone());
        // The local value 9 does not count, which leaves the values {1, 2, 0}.
        assert!(!earlier_replica.is_voting() && earlier_replica.majority_value(9, |node| node.0) == 1);
        let member = readded.member(NodeId(3)).expect("node 3 was added");
        assert!(Membership::new(member, Arc::new(readded)).is_voting());
    }
}
