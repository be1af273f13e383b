//! The order in which partitions read from the disk for a lagging peer, which is the order of the WAL.
//!
//! The entries of many partitions lie side by side, and the WAL keeps only a few blocks in memory. Partitions that read
//! whenever they could would drift apart, and each would read every block for itself. So those that are furthest back
//! go first, and the others wait until the sweep reaches them (the elevator algorithm).
//!
//! A partition is *urgent* if its entries wait for a majority. It keeps its place, and no rate limit applies to its peer's
//! queue meanwhile. A sweep may take hours, so each group without an urgent partition takes one along from further ahead.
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
    members: BTreeMap<PartitionId, Lsn>,
    /// The urgent ones among `by_position`.
    urgent: BTreeSet<(Lsn, PartitionId)>,
}

impl SweepQueue {
    fn remove(&mut self, (at, id): (Lsn, PartitionId)) {
        self.by_position.remove(&(at, id));
        self.members.remove(&id);
        self.urgent.remove(&(at, id));
    }
}

/// The permission for one read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SweepTurn {
    /// The number of the partition's neighbours.
    pub(super) others: usize,
    /// Whether the queue had an urgent partition.
    pub(super) is_urgent: bool,
}

/// The queues of partitions that wait to read for lagging peers.
#[derive(Debug, Default)]
pub(super) struct Sweeps {
    /// No queue is empty.
    lines: BTreeMap<NodeId, SweepQueue>,
    /// The partitions that may read in this turn.
    let_in: BTreeMap<(NodeId, PartitionId), SweepTurn>,
}

impl Sweeps {
    /// Queues a partition at a position of the WAL, unless it is already queued, and notes whether it is urgent.
    pub(super) fn wait(
        &mut self,
        peer: NodeId,
        id: PartitionId,
        is_urgent: bool,
        position: impl FnOnce() -> Lsn,
    ) {
        let line = self.lines.entry(peer).or_default();
        let place = (*line.members.entry(id).or_insert_with(position), id);
        line.by_position.insert(place);
        if is_urgent {
            line.urgent.insert(place);
        } else {
            line.urgent.remove(&place);
        }
    }

    /// Takes a partition's turn, if it may read now.
    pub(super) fn take_turn(&mut self, peer: NodeId, id: PartitionId) -> Option<SweepTurn> {
        self.let_in.remove(&(peer, id))
    }

    /// Whether no partition waits or is admitted.
    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty() && self.let_in.is_empty()
    }

    /// The peers for which partitions wait, and whether one of those is urgent.
    pub(super) fn peers(&self) -> impl Iterator<Item = (NodeId, bool)> {
        self.lines.iter().map(|(peer, line)| (*peer, !line.urgent.is_empty()))
    }

    /// Admits the first partitions of these peers, replacing those admitted before.
    pub(super) fn advance(&mut self, peers: &[NodeId]) -> impl Iterator<Item = PartitionId> + use<'_> {
        self.let_in.clear();
        for (peer, line) in self.lines.iter_mut().filter(|(peer, _)| peers.contains(peer)) {
            let reach = line.by_position.first().map_or(Lsn(0), |(at, _)| at.plus(Sweep::NEAR_BYTES));
            let near = line.by_position.iter().take(NEAR_MAX).take_while(|(at, _)| *at < reach).count();
            let first_urgent = line.urgent.first().copied();
            let first = line.by_position.iter().take(near.clamp(TOGETHER_MIN, TOGETHER_MAX));
            let group: BTreeSet<_> = first.copied().chain(first_urgent).collect();
            for (at, id) in group {
                line.remove((at, id));
                let others = if at < reach { near - 1 } else { 0 };
                self.let_in.insert((*peer, id), SweepTurn { others, is_urgent: first_urgent.is_some() });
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
        (0..)
            .zip(&blocks)
            .for_each(|(id, block)| sweeps.wait(PEER, PartitionId(id), false, position(*block)));
        let mut read = Vec::new();
        while sweeps.peers().next().is_some() {
            for id in sweeps.advance(&[PEER]).collect::<Vec<_>>() {
                assert!(sweeps.take_turn(PEER, id).is_some_and(|turn| turn.others >= TOGETHER_MAX - 1));
                let block = &mut blocks[id.0 as usize];
                read.push(std::mem::replace(block, *block + 1));
                if *block < 20 {
                    sweeps.wait(PEER, id, false, position(*block));
                }
            }
        }
        read.dedup();
        assert_eq!(read, (0..20).collect::<Vec<_>>(), "each block once");
    }

    #[test]
    fn an_urgent_partition_does_not_wait_for_a_long_sweep() {
        let (mut sweeps, urgent) = (Sweeps::default(), PartitionId(100));
        (0..100).for_each(|id| sweeps.wait(PEER, PartitionId(id), false, || Lsn(0)));
        [false, true].into_iter().for_each(|is| sweeps.wait(PEER, urgent, is, || Lsn(1 << 40)));
        assert_eq!(sweeps.advance(&[PEER]).count(), TOGETHER_MAX + 1);
        assert_eq!(sweeps.take_turn(PEER, urgent), Some(SweepTurn { others: 0, is_urgent: true }));
        assert_eq!(sweeps.peers().next(), Some((PEER, false)));
    }

    #[test]
    fn a_partition_that_does_not_use_its_turn_holds_up_nobody() {
        let (mut sweeps, id) = (Sweeps::default(), PartitionId(1));
        sweeps.wait(PEER, id, false, || Lsn(5));
        sweeps.wait(PEER, id, false, || Lsn(9));
        assert_eq!(sweeps.advance(&[NodeId(2)]).count(), 0);
        assert_eq!(sweeps.advance(&[PEER]).collect::<Vec<_>>(), [id]);
        assert_eq!(sweeps.advance(&[PEER]).count(), 0);
        assert_eq!((sweeps.take_turn(PEER, id), sweeps.peers().next()), (None, None));
    }
}
