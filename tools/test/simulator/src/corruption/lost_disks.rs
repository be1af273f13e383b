//! The part of the fault atlas that concerns disks which are lost for good.
//!
//! The atlas assumes that a majority has every committed entry and knows its effect. That does not hold while lost
//! disks await their replacement, so the atlas spares the nodes that the cluster then depends on.

use super::FaultAtlas;
use crate::checkers::Checkers;
use std::collections::BTreeSet;

impl FaultAtlas {
    /// Corrupts no entry or checkpoint on these nodes until the next call.
    pub(crate) fn spare(&mut self, nodes: BTreeSet<u64>) {
        self.spared_nodes = nodes;
    }

    /// Whether no batch and no sorted segment on a node's disk is corrupt.
    pub(crate) fn is_intact(&self, checkers: &Checkers, node: u64) -> bool {
        checkers.disks().filter(|(shard, _)| shard.0 == node).all(|(shard, disk)| {
            !self.corrupt_tails.contains_key(&shard)
                && self
                    .corrupt_batches
                    .get(&shard)
                    .is_none_or(|lsns| !lsns.iter().any(|lsn| disk.has_batch(*lsn)))
                && !disk.sorted.iter().any(|file| self.files.is_corrupt(shard, file))
        })
    }

    /// Forgets the corruption of a disk that was emptied. The checkers must have forgotten that disk already.
    pub(crate) fn forget_disk(&mut self, checkers: &Checkers, node: u64) {
        self.prune(checkers);
        self.corrupt_headers.retain(|(shard, _)| shard.0 != node);
        self.files.forget_summaries(node);
    }
}
