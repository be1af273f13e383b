//! Orders: membership changes that the core requests, and the steps in which a partition's leader carries them out.
//!
//! A leader takes a step only from exactly the configuration that its copy of the map has for the partition. The next
//! step waits until the map has the report of this one. So a leader with an outdated map does nothing, because its log
//! has another configuration. For the same reason, a cancelled order ends only with a new configuration, even if the
//! members stay the same.
//!
//! The step that removes a voter's replica cannot be undone, and may come hours after the previous one. So the leader
//! asks the core again when the new voters have caught up ([`Order::confirmed`]). An order that was cancelled meanwhile
//! is not confirmed.

use crate::map::Members;
use serde::{Deserialize, Serialize};
use tidelog_types::NodeId;

/// A membership change of one partition, requested by the core.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Order {
    /// The version of the map that introduced the order.
    pub number: u64,
    /// The members when the order was given.
    pub from: Members,
    /// The desired members. Their position is not used.
    pub to: Members,
    /// The reason for the change.
    pub reason: Reason,
    /// Whether the leader has reported that the new voters have caught up, while the order was still current.
    pub confirmed: bool,
}

/// Why a partition's members are to change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Reason {
    /// This node is drained, or leaves the cluster.
    Drained(NodeId),
    /// The partition has fewer replicas than its log should have.
    Missing,
    /// Two of its replicas are in one zone.
    Zones,
    /// Other shards hold fewer partitions.
    Load,
    /// The previous move was cancelled or could not be finished, so the members stay as they were.
    Cancelled,
    /// An operator requested the move.
    Operator,
    /// This node has a new data directory, which takes the place of the lost one.
    Replaced(NodeId),
    /// The log's number of replicas was lowered.
    Surplus,
    /// This node runs no state machine for the partition.
    Plain(NodeId),
    /// This node was away for `heal-after`.
    Failed(NodeId),
    /// The disk of this node is above `disk-high`.
    Crowded(NodeId),
    /// Two of its voters are on one host.
    Hosts,
}

impl core::fmt::Display for Reason {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            Reason::Drained(node) => write!(f, "node {node} is drained"),
            Reason::Missing => f.write_str("the partition has too few replicas"),
            Reason::Zones => f.write_str("two replicas are in one zone"),
            Reason::Load => f.write_str("other shards hold fewer partitions"),
            Reason::Failed(node) => write!(f, "node {node} has failed"),
            Reason::Crowded(node) => write!(f, "the disk of node {node} is nearly full"),
            Reason::Hosts => f.write_str("two replicas are on one host"),
            Reason::Cancelled => f.write_str("the move is taken back"),
            Reason::Operator => f.write_str("an operator wants it"),
            Reason::Replaced(node) => write!(f, "node {node} has a new data directory"),
            Reason::Plain(node) => write!(f, "node {node} runs no state machine for it"),
            Reason::Surplus => f.write_str("the partition has too many replicas"),
        }
    }
}

impl Order {
    /// Whether the node is among the desired members.
    pub(crate) fn names(&self, node: NodeId) -> bool {
        self.to.has(node)
    }

    /// Whether the change of members from `before` to `now` ends the order: they are the desired ones, or something
    /// else has changed the voters.
    pub(crate) fn ends(&self, before: &Members, now: &Members) -> bool {
        let overtaken = now.voters != before.voters && now.voters != before.step_towards(&self.to).voters;
        overtaken || now.are_same(&self.to)
    }

    /// Whether the step from `now` to `next` has to wait for the core's consent.
    pub fn needs_consent(&self, now: &Members, next: &Members) -> bool {
        !self.confirmed && now.voters.iter().any(|node| !next.has(*node))
    }

    /// Returns the nodes that get a vote or a new replica, and those that lose their vote.
    pub fn moved(&self) -> (Vec<NodeId>, Vec<NodeId>) {
        let (from, to) = (&self.from, &self.to);
        let comes = |node: &NodeId| {
            to.voters.contains(node) && !from.voters.contains(node) || self.reason == Reason::Replaced(*node)
        };
        let goes = from.voters.iter().copied().filter(|node| !to.voters.contains(node));
        (to.all().filter(comes).collect(), goes.collect())
    }
}

impl Members {
    /// The members after the next step from these to `to`. Their position is not used.
    ///
    /// 1. A voter whose data directory is being replaced becomes a learner.
    /// 2. New voters, and new directories of learners, begin as learners.
    /// 3. The members become the desired ones.
    pub fn step_towards(&self, to: &Members) -> Members {
        let is_new = |node: &NodeId| {
            to.has(*node) && (!self.has(*node) || self.directory(*node) != to.directory(*node))
        };
        let (lost, voters): (Vec<NodeId>, Vec<NodeId>) = self.voters.iter().copied().partition(is_new);
        if !lost.is_empty() {
            return Members::new(voters, [&self.learners[..], &lost].concat(), |node| self.directory(node));
        }
        if !to.voters.iter().chain(&self.learners).any(is_new) {
            return to.clone();
        }
        let strangers = to.voters.iter().filter(|node| !self.has(**node));
        let learners = self.learners.iter().chain(strangers).copied().collect();
        Members::new(voters, learners, |node| if is_new(&node) { to } else { self }.directory(node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `renewed` is the node on a new data directory, or 0 for none.
    fn members(voters: &[u64], learners: &[u64], renewed: u64) -> Members {
        let nodes = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect();
        Members::new(nodes(voters), nodes(learners), |node| u32::from(node.0 == renewed))
    }

    fn steps(mut now: Members, to: &Members) -> Vec<Members> {
        let mut steps = Vec::new();
        while !now.are_same(to) {
            now = now.step_towards(to);
            steps.push(now.clone());
        }
        steps
    }

    #[test]
    fn a_replica_learns_before_it_votes_and_before_the_other_one_goes() {
        let (from, to) = (members(&[1, 2, 3], &[7], 0), members(&[1, 2, 4], &[7], 4));
        let learning = members(&[1, 2, 3], &[4, 7], 4);
        assert_eq!(steps(from.clone(), &to), [learning.clone(), to.clone()]);
        let order = Order { number: 1, from, to, reason: Reason::Load, confirmed: false };
        assert_eq!(order.moved(), (vec![NodeId(4)], vec![NodeId(3)]));
        assert!(!order.needs_consent(&order.from, &learning) && order.needs_consent(&learning, &order.to));
    }

    #[test]
    fn a_lost_directory_loses_its_vote_before_the_new_one_takes_its_place() {
        let (from, to) = (members(&[1, 2, 3], &[], 0), members(&[1, 2, 3], &[], 3));
        assert_eq!(steps(from, &to), [members(&[1, 2], &[3], 0), members(&[1, 2], &[3], 3), to]);
    }
}
