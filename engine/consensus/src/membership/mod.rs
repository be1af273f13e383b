//! The members of a partition, and the decisions of their majorities.
//!
//! [`Configuration`] names the members and counts; [`Membership`] is one replica's view of it. Every majority
//! in this crate is counted here, so a joint configuration is handled everywhere or nowhere. Values of single
//! members are kept by node ([`PerNode`]), never by position. [`Reconfiguration`] is the content of an entry
//! that changes the members; `state/configurations.rs` knows the entries that a log has. Nothing here knows
//! logs, generations or time.

mod configuration;
mod joined_node;
mod per_node;
mod reconfiguration;

pub use configuration::{Configuration, Member};
pub use joined_node::JoinedNode;
pub(crate) use per_node::PerNode;
pub use reconfiguration::{Change, ChangeRefused, Reconfiguration};
use std::sync::Arc;
use tidelog_types::NodeId;

/// The configuration that a replica uses, and the replica's own place in it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Membership {
    own: Member,
    configuration: Arc<Configuration>,
    /// The partition's initial configuration, which is in force before the first configuration entry.
    initial: Arc<Configuration>,
    /// All members but this node. Derived from `configuration`.
    peers: Vec<NodeId>,
    /// Whether this replica is a voter. Derived from `configuration`.
    voting: bool,
}

impl Membership {
    /// Creates the view of `own` in the partition's `initial` configuration.
    pub(crate) fn new(own: Member, initial: Arc<Configuration>) -> Membership {
        Membership::of(own, Arc::clone(&initial), initial)
    }

    fn of(own: Member, configuration: Arc<Configuration>, initial: Arc<Configuration>) -> Membership {
        let mut peers = configuration.members();
        peers.retain(|member| *member != own.node);
        let voting = configuration.is_voter(own.node) && configuration.names(own);
        Membership { own, peers, voting, configuration, initial }
    }

    /// Returns the view of `own` in another configuration of the partition.
    pub(crate) fn changed(&self, own: Member, configuration: Arc<Configuration>) -> Membership {
        Membership::of(own, configuration, Arc::clone(&self.initial))
    }

    /// Returns an equal view that uses `initial`, another allocation of its initial configuration.
    pub(crate) fn sharing(&self, initial: Arc<Configuration>) -> Membership {
        let configuration = if self.is_of(&self.initial) { &initial } else { &self.configuration };
        Membership::of(self.own, Arc::clone(configuration), initial)
    }

    pub(crate) fn initial(&self) -> &Arc<Configuration> {
        &self.initial
    }

    #[inline]
    pub(crate) fn own(&self) -> Member {
        self.own
    }

    /// Whether this view was built from that same `Arc`.
    pub(crate) fn is_of(&self, configuration: &Arc<Configuration>) -> bool {
        Arc::ptr_eq(&self.configuration, configuration)
    }

    #[inline]
    pub(crate) fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// Every member but this node, in ascending order.
    #[inline]
    pub(crate) fn peers(&self) -> &[NodeId] {
        &self.peers
    }

    /// Returns the peers as members.
    pub(crate) fn members(&self) -> impl Iterator<Item = Member> {
        self.peers.iter().filter_map(|node| self.configuration.member(*node))
    }

    /// Returns the incoming and outgoing voters, without this node.
    pub(crate) fn electors(&self) -> impl Iterator<Item = Member> {
        self.members().filter(|member| self.configuration.is_voter(member.node))
    }

    /// Whether this replica is a voter.
    pub(crate) fn is_voting(&self) -> bool {
        self.voting
    }

    /// Whether this replica is the only member.
    #[inline]
    pub(crate) fn is_alone(&self) -> bool {
        self.voting && self.peers.is_empty()
    }

    /// [`Configuration::agreed`], with `own` as this replica's value and `of` giving the peers' values.
    pub(crate) fn agreed<T: Ord + Copy + Default>(&self, own: T, of: impl Fn(NodeId) -> T) -> T {
        self.configuration.agreed(|node| match node == self.own.node {
            true if self.voting => own,
            // An earlier or a later replica of this node is the member.
            true => T::default(),
            false => of(node),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Generation, Index, Position};

    fn of(node: u64, configuration: Configuration) -> Membership {
        Membership::new(Member::initial(NodeId(node)), Arc::new(configuration))
    }

    #[test]
    fn a_node_outside_the_configuration_has_peers_and_no_say() {
        let configuration = Configuration::new(vec![NodeId(2), NodeId(5), NodeId(7)]);
        let inside = of(5, configuration.clone());
        assert_eq!((inside.peers(), inside.is_voting()), (&[NodeId(2), NodeId(7)][..], true));
        assert_eq!(inside.agreed(9, |node| node.0), 7);
        let outside = of(6, configuration);
        assert_eq!((outside.peers().len(), outside.is_voting(), outside.is_alone()), (3, false, false));
        assert_eq!(outside.agreed(9, |node| node.0), 5, "its own value counts for nothing");
        assert!(of(1, Configuration::new(vec![NodeId(1)])).is_alone());
    }

    #[test]
    fn an_earlier_replica_of_a_member_has_no_say() {
        let without = Configuration::new(vec![NodeId(1), NodeId(2)]);
        let again = without
            .changed(Position::new(Index(7), Generation(1)), &[NodeId(1), NodeId(2), NodeId(3)], &[])
            .left();
        let earlier = of(3, again.clone());
        assert!(!earlier.is_voting() && earlier.agreed(9, |node| node.0) == 1);
        let member = again.member(NodeId(3)).expect("it was added");
        assert!(Membership::new(member, Arc::new(again)).is_voting());
    }
}
