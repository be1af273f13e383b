//! The reports of peers about data directories: their own, and that of this node.

use crate::model::identity::ExclusionReason;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::{Incarnation, NodeId};

/// The data directories of the connected peers, and their verdicts on this node's directory.
#[derive(Debug, Default)]
pub(crate) struct PeerDirectories {
    /// The directory of each connected peer, and the feature level that its program supports.
    connected: BTreeMap<NodeId, (Incarnation, u32)>,
    /// Nodes that report that another directory has replaced this one.
    replaced_by: BTreeSet<NodeId>,
    /// The epoch of the last opening of this node's WAL that each peer has accepted.
    accepted_by: BTreeMap<NodeId, u64>,
}

impl PeerDirectories {
    /// Records a peer's hello.
    pub(crate) fn connected(&mut self, node: NodeId, directory: Incarnation, feature_level: u32) {
        self.connected.insert(node, (directory, feature_level));
    }

    /// Forgets a peer whose last channel is closed.
    pub(crate) fn disconnected(&mut self, node: NodeId) {
        self.connected.remove(&node);
    }

    /// The data directory on which a node runs, if it is connected.
    pub(super) fn directory(&self, node: NodeId) -> Option<Incarnation> {
        self.connected.get(&node).map(|(directory, _)| *directory)
    }

    /// The feature level that a node's program supports, if it is connected.
    pub(super) fn feature_level(&self, node: NodeId) -> Option<u32> {
        self.connected.get(&node).map(|(_, level)| *level)
    }

    /// Records that a peer has accepted this opening of the node's WAL, since its channel is up.
    pub(crate) fn note_accepted(&mut self, by: NodeId, epoch: u64) {
        self.accepted_by.insert(by, epoch);
    }

    /// Judges a node's report that another data directory has replaced this one. If a second node reports it, or
    /// `other_nodes` is only one, this directory is excluded, even after a restart. One report is not enough, because
    /// anybody who listens at a node's address can impersonate it.
    pub(crate) fn judge_replaced(&mut self, by: NodeId, other_nodes: usize) -> Option<ExclusionReason> {
        self.replaced_by.insert(by);
        (self.replaced_by.len() >= other_nodes.clamp(1, 2)).then_some(ExclusionReason::Replaced)
    }

    /// Judges a node's report that it remembers a newer state of this data directory. The directory is excluded, even
    /// after a restart. One report is enough, because the other nodes may not have seen what this directory has lost. A
    /// report from a node that has accepted the current `epoch` is ignored, since it must come from an impostor.
    pub(crate) fn judge_older(&self, by: NodeId, epoch: u64) -> Option<ExclusionReason> {
        if self.accepted_by.get(&by) == Some(&epoch) {
            tracing::warn!(%by, "a node that had accepted this data directory says now that it is an older state: it is not believed");
            return None;
        }
        Some(ExclusionReason::Older { by })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_needs_two_witnesses_if_there_are_two() {
        let mut peers = PeerDirectories::default();
        assert_eq!([2, 2, 3].map(|by| peers.judge_replaced(NodeId(by), 4).is_some()), [false, false, true]);
        assert!(PeerDirectories::default().judge_replaced(NodeId(2), 1).is_some());
    }

    #[test]
    fn a_peer_cannot_call_an_opening_outdated_that_it_has_accepted() {
        let mut peers = PeerDirectories::default();
        peers.note_accepted(NodeId(2), 7);
        let excludes = |(by, epoch)| peers.judge_older(NodeId(by), epoch).is_some();
        assert_eq!([(2, 7), (2, 8), (3, 7)].map(excludes), [false, true, true]);
    }
}
