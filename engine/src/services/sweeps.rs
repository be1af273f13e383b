//! The order in which partitions read from the disk for a lagging peer, which is the order of the WAL.
//!
//! The entries of many partitions lie side by side, and the WAL keeps only a few blocks in memory. Partitions that read
//! whenever they could would drift apart, and each would read every block for itself. So those that are furthest back
//! go first, and the others wait until the sweep reaches them (the elevator algorithm).
//!
//! An admitted partition has the rest of the shard's turn to begin its read. If it no longer needs one, it simply
//! leaves the queue that way.

use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::{Lsn, NodeId, PartitionId};
use tidelog_wal::Sweep;

/// The number of partitions admitted together: `TOGETHER_MIN` at any distance, up to `TOGETHER_MAX` if they are close.
const TOGETHER_MIN: usize = 3;
const TOGETHER_MAX: usize = 32;
/// The maximum number of neighbours that are counted.
const NEAR_MAX: usize = 128;

/// The partitions that wait to read for one peer, each once.
#[derive(Debug, Default)]
struct SweepQueue {
    by_position: BTreeSet<(Lsn, PartitionId)>,
    members: BTreeSet<PartitionId>,
}

/// The queues of partitions that wait to read for lagging peers.
#[derive(Debug, Default)]
pub(super) struct Sweeps {
    /// No queue is empty.
    lines: BTreeMap<NodeId, SweepQueue>,
    /// The partitions that may read in this turn, each with the number of its neighbours.
    let_in: BTreeMap<(NodeId, PartitionId), usize>,
}

impl Sweeps {
    /// Queues a partition at a position of the WAL, unless it is already queued.
    pub(super) fn wait(&mut self, peer: NodeId, id: PartitionId, position: impl FnOnce() -> Lsn) {
        let line = self.lines.entry(peer).or_default();
        if line.members.insert(id) {
            line.by_position.insert((position(), id));
        }
    }

    /// Returns the number of a partition's neighbours if it may read now, and uses up its turn.
    pub(super) fn take_turn(&mut self, peer: NodeId, id: PartitionId) -> Option<usize> {
        self.let_in.remove(&(peer, id))
    }

    /// Whether no partition waits or is admitted.
    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty() && self.let_in.is_empty()
    }

    /// The peers for which partitions wait.
    pub(super) fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.lines.keys().copied()
    }

    /// Admits the first partitions of these peers, replacing those admitted before.
    pub(super) fn advance(&mut self, peers: &[NodeId]) -> impl Iterator<Item = PartitionId> + use<'_> {
        self.let_in.clear();
        for (peer, line) in self.lines.iter_mut().filter(|(peer, _)| peers.contains(peer)) {
            let reach = line.by_position.first().map_or(Lsn(0), |(at, _)| at.plus(Sweep::NEAR_BYTES));
            let near = line.by_position.iter().take(NEAR_MAX).take_while(|(at, _)| *at < reach).count();
            let first = std::iter::from_fn(|| line.by_position.pop_first());
            for (at, id) in first.take(near.clamp(TOGETHER_MIN, TOGETHER_MAX)) {
                line.members.remove(&id);
                self.let_in.insert((*peer, id), if at < reach { near - 1 } else { 0 });
            }
        }
        self.lines.retain(|_, line| !line.members.is_empty());
        self.let_in.keys().map(|(_, id)| *id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(3);

    /// Regression: a node with 256 partitions came back. The first ones ran ahead, and 100 bytes were read for each
    /// byte that the node got.
    #[test]
    fn partitions_that_are_ahead_wait_for_the_others() {
        let mut sweeps = Sweeps::default();
        let mut blocks: Vec<u64> = (0..256).map(|id| 7 - id / 32).collect();
        let position = |block: u64| move || Lsn(block * Sweep::NEAR_BYTES);
        (0..).zip(&blocks).for_each(|(id, block)| sweeps.wait(PEER, PartitionId(id), position(*block)));
        let mut read = Vec::new();
        while sweeps.peers().next().is_some() {
            for id in sweeps.advance(&[PEER]).collect::<Vec<_>>() {
                assert!(sweeps.take_turn(PEER, id).is_some_and(|others| others >= TOGETHER_MAX - 1));
                let block = &mut blocks[id.0 as usize];
                read.push(std::mem::replace(block, *block + 1));
                if *block < 20 {
                    sweeps.wait(PEER, id, position(*block));
                }
            }
        }
        read.dedup();
        assert_eq!(read, (0..20).collect::<Vec<_>>(), "each block once");
    }

    #[test]
    fn a_partition_that_does_not_use_its_turn_holds_up_nobody() {
        let (mut sweeps, id) = (Sweeps::default(), PartitionId(1));
        sweeps.wait(PEER, id, || Lsn(5));
        sweeps.wait(PEER, id, || Lsn(9));
        assert_eq!(sweeps.advance(&[NodeId(2)]).count(), 0);
        assert_eq!(sweeps.advance(&[PEER]).collect::<Vec<_>>(), [id]);
        assert_eq!(sweeps.advance(&[PEER]).count(), 0);
        assert_eq!((sweeps.take_turn(PEER, id), sweeps.peers().next()), (None, None));
    }
}
