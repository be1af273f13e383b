//! Tracks what peers report about data directories, both their own and this node's.
//!
//! A cluster member is a data directory, identified by its incarnation. A node whose directory was replaced or rolled
//! back may have lost acknowledged data, so it excludes itself from the cluster when peers report this. Peers detect a
//! rollback from the WAL epochs in the node's handshake: each open of a WAL begins a new epoch.

use crate::model::identity::ExclusionReason;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::{Incarnation, NodeId};

/// The data directories of the connected peers, and their reports about this node's directory.
#[derive(Debug, Default)]
pub(crate) struct PeerDirectories {
    /// The directory of each connected peer, and the feature level that its binary supports.
    connected: BTreeMap<NodeId, (Incarnation, u32)>,
    /// Nodes that report that another directory has replaced this one.
    replacement_reporters: BTreeSet<NodeId>,
    /// The latest WAL epoch of this node that each peer has accepted.
    accepted_epochs: BTreeMap<NodeId, u64>,
}

impl PeerDirectories {
    /// Records the directory and feature level from a peer's handshake.
    pub(crate) fn on_connected(&mut self, node: NodeId, directory: Incarnation, feature_level: u32) {
        self.connected.insert(node, (directory, feature_level));
    }

    /// Forgets a peer whose last channel is closed.
    pub(crate) fn on_disconnected(&mut self, node: NodeId) {
        self.connected.remove(&node);
    }

    /// The data directory on which a node runs, if it is connected.
    pub(super) fn directory(&self, node: NodeId) -> Option<Incarnation> {
        self.connected.get(&node).map(|(directory, _)| *directory)
    }

    /// The feature level that a node's binary supports, if the node is connected.
    pub(super) fn feature_level(&self, node: NodeId) -> Option<u32> {
        self.connected.get(&node).map(|(_, level)| *level)
    }

    /// Records that a peer has accepted this WAL epoch of the node, which is implied by its channel being up.
    pub(crate) fn record_accepted_epoch(&mut self, peer: NodeId, epoch: u64) {
        self.accepted_epochs.insert(peer, epoch);
    }

    /// Handles a node's report that another data directory has replaced this one. Once a second node reports it, or if
    /// there is only one other node, this directory is excluded, even across restarts. A single report is not enough,
    /// because anyone who listens on a node's address can impersonate it.
    pub(crate) fn on_replaced_report(
        &mut self,
        reporter: NodeId,
        other_node_count: usize,
    ) -> Option<ExclusionReason> {
        self.replacement_reporters.insert(reporter);
        (self.replacement_reporters.len() >= other_node_count.clamp(1, 2))
            .then_some(ExclusionReason::Replaced)
    }

    /// Handles a node's report that it has seen a newer state of this data directory, which means that the directory
    /// was rolled back. The directory is excluded, even across restarts. A single report is enough, because the other
    /// nodes may not have seen the data that was lost. A report from a node that has accepted the current WAL `epoch`
    /// is ignored, since it must come from an impostor.
    pub(crate) fn on_rollback_report(&self, by: NodeId, epoch: u64) -> Option<ExclusionReason> {
        if self.accepted_epochs.get(&by) == Some(&epoch) {
            tracing::warn!(%by, "ignoring a report that this data directory was rolled back, because the same node has already accepted it");
            return None;
        }
        Some(ExclusionReason::RolledBack { by })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacement_needs_two_reports_unless_there_is_one_peer() {
        let mut peers = PeerDirectories::default();
        let other_node_count = 4;
        assert_eq!(
            [2, 2, 3].map(|reporter| peers.on_replaced_report(NodeId(reporter), other_node_count).is_some()),
            [false, false, true]
        );
        assert!(PeerDirectories::default().on_replaced_report(NodeId(2), 1).is_some());
    }

    #[test]
    fn rollback_report_for_accepted_wal_epoch_is_ignored() {
        let mut peers = PeerDirectories::default();
        peers.record_accepted_epoch(NodeId(2), 7);
        let excludes = |(by, epoch)| peers.on_rollback_report(NodeId(by), epoch).is_some();
        assert_eq!([(2, 7), (2, 8), (3, 7)].map(excludes), [false, true, true]);
    }
}
