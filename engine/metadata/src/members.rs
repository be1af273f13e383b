//! The members of a partition: its voters, its learners, and the data directories that hold their replicas.

use serde::{Deserialize, Serialize};
use tidelog_types::limits::{LEARNERS_MAX, VOTERS_MAX};
use tidelog_types::{Incarnation, NodeId, Position};

/// The members of a partition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Members {
    /// The position of the configuration entry that set these members, or [`Position::ZERO`] for the initial members.
    pub position: Position,
    /// The voters, in ascending order.
    pub voters: Vec<NodeId>,
    /// The learners, in ascending order.
    pub learners: Vec<NodeId>,
    /// The members whose data directories were admitted after bootstrap, in ascending order, each with the
    /// [`tag`](directory_tag) of its directory.
    pub directories: Vec<(NodeId, u32)>,
}

impl Members {
    /// Returns members without a position, from lists in any order. `directory` returns the tag of each member's data
    /// directory.
    pub fn new(
        mut voters: Vec<NodeId>,
        mut learners: Vec<NodeId>,
        directory: impl Fn(NodeId) -> u32,
    ) -> Members {
        voters.sort_unstable();
        learners.sort_unstable();
        let member_tags = voters.iter().chain(&learners).map(|node| (*node, directory(*node)));
        let mut directories: Vec<(NodeId, u32)> = member_tags.filter(|(_, tag)| *tag != 0).collect();
        directories.sort_unstable();
        Members { position: Position::ZERO, voters, learners, directories }
    }

    /// The voters, and then the learners.
    pub fn all(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().chain(&self.learners).copied()
    }

    /// The tag of a member's data directory.
    pub fn directory(&self, node: NodeId) -> u32 {
        self.directories.iter().find(|(member, _)| *member == node).map_or(0, |(_, tag)| *tag)
    }

    /// Whether the members are the same, regardless of the position of their configuration entry.
    pub fn eq_ignoring_position(&self, other: &Members) -> bool {
        (&self.voters, &self.learners, &self.directories)
            == (&other.voters, &other.learners, &other.directories)
    }

    /// Whether the node is a voter or a learner.
    pub fn contains(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }

    /// Whether these are valid members of a partition.
    pub(crate) fn is_valid(&self) -> bool {
        let is_valid_node_list =
            |nodes: &[NodeId]| nodes.is_sorted_by(|a, b| a < b) && !nodes.contains(&NodeId(0));
        (1..=VOTERS_MAX).contains(&self.voters.len())
            && self.learners.len() <= LEARNERS_MAX
            && is_valid_node_list(&self.voters)
            && is_valid_node_list(&self.learners)
            && !self.learners.iter().any(|node| self.voters.contains(node))
            && self.directories.is_sorted_by(|a, b| a.0 < b.0)
            && self.directories.iter().all(|(node, tag)| self.contains(*node) && *tag != 0)
    }
}

/// Returns a number that distinguishes the data directories of a node, or 0 for the directory that it had at bootstrap.
/// The tag is only part of the incarnation, because clients can see it.
pub fn directory_tag(directory: Option<Incarnation>) -> u32 {
    // The truncation is intended. The tag is at least 1, because 0 stands for the directory from bootstrap.
    directory.map_or(0, |directory| (directory.0 as u32).max(1))
}
