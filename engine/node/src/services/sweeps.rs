//! Orders the disk reads of partitions for a lagging peer by their position in the WAL. One pass over the WAL in this
//! order is a *sweep*.
//!
//! The entries of many partitions are interleaved in the WAL, which caches only a few blocks in memory. If partitions
//! read whenever they could, they would drift apart, and each would read every block separately. The partitions with
//! the lowest position therefore go first, and the others wait until the sweep reaches them (the elevator algorithm).
//!
//! The sweep advances by *admitting* a group of partitions from the front of the queue. An admitted partition leaves
//! the queue, and gets a permit to start one read during the rest of the shard's current tick. If it no longer needs to
//! read, its permit expires unused, so a queued partition never has to be cancelled.
//!
//! An urgent partition, whose entries are still waiting for a majority, keeps its position in the queue, but no rate
//! limit applies to its peer's queue meanwhile. A sweep may take hours, so each admitted group that has no urgent
//! partition also includes the first urgent partition from later in the WAL.

use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::{Lsn, NodeId, PartitionId};
use tidelog_wal::ReadLocality;

/// The number of partitions that are admitted together: `GROUP_SIZE_MIN` at any distance, and up to `GROUP_SIZE_MAX` if
/// they are close to each other in the WAL.
const GROUP_SIZE_MIN: usize = 3;
const GROUP_SIZE_MAX: usize = 32;
/// The limit for counting *nearby* partitions, which are those within [`ReadLocality::NEAR_BYTES`] of the queue's
/// front.
const NEARBY_MAX: usize = 128;

/// The partitions that are waiting to read for one peer. Each partition is queued at most once.
#[derive(Debug, Default)]
struct SweepQueue {
    by_position: BTreeSet<(Lsn, PartitionId)>,
    positions: BTreeMap<PartitionId, Lsn>,
    /// The subset of `by_position` that is urgent.
    urgent: BTreeSet<(Lsn, PartitionId)>,
}

impl SweepQueue {
    fn remove(&mut self, (lsn, id): (Lsn, PartitionId)) {
        self.by_position.remove(&(lsn, id));
        self.positions.remove(&id);
        self.urgent.remove(&(lsn, id));
    }
}

/// Allows an admitted partition to start one read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SweepPermit {
    /// The number of other partitions that are about to read nearby in the WAL.
    pub(super) nearby_partitions: usize,
    /// Whether the queue had an urgent partition.
    pub(super) is_urgent: bool,
}

/// The queues of partitions that are waiting to read for lagging peers.
#[derive(Debug, Default)]
pub(super) struct Sweeps {
    /// One queue per peer. Empty queues are removed.
    queues: BTreeMap<NodeId, SweepQueue>,
    /// The partitions that may read in this tick.
    admitted: BTreeMap<(NodeId, PartitionId), SweepPermit>,
}

impl Sweeps {
    /// Queues a partition at a WAL position, unless it is already queued, and records whether it is urgent.
    pub(super) fn enqueue(
        &mut self,
        peer: NodeId,
        id: PartitionId,
        is_urgent: bool,
        position: impl FnOnce() -> Lsn,
    ) {
        let queue = self.queues.entry(peer).or_default();
        let key = (*queue.positions.entry(id).or_insert_with(position), id);
        queue.by_position.insert(key);
        if is_urgent {
            queue.urgent.insert(key);
        } else {
            queue.urgent.remove(&key);
        }
    }

    /// Takes a partition's permit, if it may read now.
    pub(super) fn take_permit(&mut self, peer: NodeId, id: PartitionId) -> Option<SweepPermit> {
        self.admitted.remove(&(peer, id))
    }

    /// Whether no partition is waiting or admitted.
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty() && self.admitted.is_empty()
    }

    /// The peers that have waiting partitions, each with whether any of these partitions is urgent.
    pub(super) fn peers(&self) -> impl Iterator<Item = (NodeId, bool)> {
        self.queues.iter().map(|(peer, queue)| (*peer, !queue.urgent.is_empty()))
    }

    /// Admits the next group of partitions for each of these peers. The permits from the previous call expire.
    pub(super) fn advance(&mut self, peers: &[NodeId]) -> impl Iterator<Item = PartitionId> + use<'_> {
        self.admitted.clear();
        for (peer, queue) in self.queues.iter_mut().filter(|(peer, _)| peers.contains(peer)) {
            let nearby_end =
                queue.by_position.first().map_or(Lsn(0), |(lsn, _)| lsn.plus(ReadLocality::NEAR_BYTES));
            let nearby_count =
                queue.by_position.iter().take(NEARBY_MAX).take_while(|(lsn, _)| *lsn < nearby_end).count();
            let first_urgent = queue.urgent.first().copied();
            let front = queue.by_position.iter().take(nearby_count.clamp(GROUP_SIZE_MIN, GROUP_SIZE_MAX));
            let group: BTreeSet<_> = front.copied().chain(first_urgent).collect();
            for (lsn, id) in group {
                queue.remove((lsn, id));
                let nearby_partitions = if lsn < nearby_end { nearby_count - 1 } else { 0 };
                self.admitted.insert(
                    (*peer, id),
                    SweepPermit { nearby_partitions, is_urgent: first_urgent.is_some() },
                );
            }
        }
        self.queues.retain(|_, queue| !queue.positions.is_empty());
        self.admitted.keys().map(|(_, id)| *id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(3);

    /// Regression test: when a node with 256 partitions came back online, the first partitions ran ahead, and 100 bytes
    /// were read from disk for each byte that the node received.
    #[test]
    fn partitions_that_are_ahead_wait_for_the_others() {
        let mut sweeps = Sweeps::default();
        // The block that each partition reads next. Groups of 32 partitions start at each of the blocks 0 to 7, and
        // every partition reads up to block 19.
        let mut next_blocks: Vec<u64> = (0..256).map(|id| 7 - id / 32).collect();
        let position = |block: u64| move || Lsn(block * ReadLocality::NEAR_BYTES);
        (0..)
            .zip(&next_blocks)
            .for_each(|(id, block)| sweeps.enqueue(PEER, PartitionId(id), false, position(*block)));
        let mut blocks_read = Vec::new();
        while sweeps.peers().next().is_some() {
            for id in sweeps.advance(&[PEER]).collect::<Vec<_>>() {
                assert!(
                    sweeps
                        .take_permit(PEER, id)
                        .is_some_and(|permit| permit.nearby_partitions >= GROUP_SIZE_MAX - 1)
                );
                let block = &mut next_blocks[id.0 as usize];
                blocks_read.push(std::mem::replace(block, *block + 1));
                if *block < 20 {
                    sweeps.enqueue(PEER, id, false, position(*block));
                }
            }
        }
        blocks_read.dedup();
        assert_eq!(blocks_read, (0..20).collect::<Vec<_>>(), "each block is read once");
    }

    #[test]
    fn urgent_partition_does_not_wait_for_long_sweep() {
        let mut sweeps = Sweeps::default();
        let urgent_id = PartitionId(100);
        (0..100).for_each(|id| sweeps.enqueue(PEER, PartitionId(id), false, || Lsn(0)));
        // The last partition is queued far after the other 100, and becomes urgent while it waits.
        [false, true]
            .into_iter()
            .for_each(|is_urgent| sweeps.enqueue(PEER, urgent_id, is_urgent, || Lsn(1 << 40)));
        assert_eq!(sweeps.advance(&[PEER]).count(), GROUP_SIZE_MAX + 1);
        assert_eq!(
            sweeps.take_permit(PEER, urgent_id),
            Some(SweepPermit { nearby_partitions: 0, is_urgent: true })
        );
        assert_eq!(sweeps.peers().next(), Some((PEER, false)));
    }

    #[test]
    fn unused_permit_does_not_block_other_partitions() {
        let mut sweeps = Sweeps::default();
        let id = PartitionId(1);
        sweeps.enqueue(PEER, id, false, || Lsn(5));
        sweeps.enqueue(PEER, id, false, || Lsn(9));
        // The partition is admitted once, only for its own peer, and its permit expires with the next advance.
        assert_eq!(sweeps.advance(&[NodeId(2)]).count(), 0);
        assert_eq!(sweeps.advance(&[PEER]).collect::<Vec<_>>(), [id]);
        assert_eq!(sweeps.advance(&[PEER]).count(), 0);
        assert_eq!((sweeps.take_permit(PEER, id), sweeps.peers().next()), (None, None));
    }
}
