//! The loads of shards: how many replicas, or leaderships, each has for its size.
//!
//! A partition lies in the shard whose number is its id modulo the node's number of shards. So a placement compares the
//! shards on which a partition would land, and only then the nodes.
//!
//! A shard's *weight* is its share of its node's disk, divided by the median share in the cluster. It is at most 1: a large
//! disk has no more cores. A load is a count divided by the weight. All arithmetic is in whole numbers, because the
//! creation of a log must give the same result on every node.

use crate::map::PartitionMap;
use std::collections::BTreeMap;
use tidelog_types::{NodeId, PartitionId};

/// The weight 1.
const WEIGHT_MAX: u64 = 1 << 10;
/// The load of one replica on a shard of the least weight.
const UNIT: u64 = 1 << 30;

/// The load of a shard, and then that of its node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Load {
    shard: u64,
    node: u64,
}

/// A shard of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct NodeShard {
    pub(crate) node: NodeId,
    number: usize,
}

/// A count for each shard of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ShardCounts {
    /// Never empty.
    shards: Vec<u32>,
    total: u32,
}

impl ShardCounts {
    pub(crate) fn new(shards: u32) -> ShardCounts {
        ShardCounts { shards: vec![0; shards.max(1) as usize], total: 0 }
    }

    pub(crate) fn total(&self) -> u32 {
        self.total
    }

    fn number(&self, partition: PartitionId) -> usize {
        (partition.get() % self.shards.len() as u64) as usize // below the length
    }

    pub(crate) fn add(&mut self, partition: PartitionId, step: i32) {
        let at = self.number(partition);
        self.shards[at] = self.shards[at].saturating_add_signed(step);
        self.total = self.total.saturating_add_signed(step);
    }
}

/// The counts and the weights of some nodes. Other nodes have no load.
#[derive(Debug)]
pub(crate) struct Loads(BTreeMap<NodeId, (u64, ShardCounts)>);

impl Loads {
    /// Returns the loads of `nodes`. Without `counts`, a node begins empty.
    pub(crate) fn new<'a>(
        map: &PartitionMap,
        nodes: impl IntoIterator<Item = NodeId>,
        counts: impl Fn(NodeId) -> Option<&'a ShardCounts>,
    ) -> Loads {
        let share = |node| {
            Some(map.nodes().disk(node)?.report.usage.total_bytes / u64::from(map.nodes().shards(node)))
        };
        let staying = map.nodes().iter().map(|(node, _)| node).filter(|node| !map.leaves(*node));
        let mut shares: Vec<u64> = staying.filter_map(share).collect();
        shares.sort_unstable();
        let median = shares.get(shares.len() / 2).copied().unwrap_or(0);
        // Drives of one nominal size differ by some percent.
        let weight = |node| match share(node).filter(|share| *share < median - median / 8) {
            Some(share) => (share / median.div_ceil(WEIGHT_MAX)).max(1),
            None => WEIGHT_MAX,
        };
        let counts =
            |node| counts(node).cloned().unwrap_or_else(|| ShardCounts::new(map.nodes().shards(node)));
        Loads(nodes.into_iter().map(|node| (node, (weight(node), counts(node)))).collect())
    }

    pub(crate) fn add(&mut self, node: NodeId, partition: PartitionId, step: i32) {
        self.0.entry(node).and_modify(|(_, counts)| counts.add(partition, step));
    }

    /// The shard in which a node holds a partition.
    pub(crate) fn shard(&self, node: NodeId, partition: PartitionId) -> NodeShard {
        NodeShard { node, number: self.0.get(&node).map_or(0, |(_, counts)| counts.number(partition)) }
    }

    /// The load of a shard now.
    pub(crate) fn of(&self, shard: NodeShard) -> Load {
        self.after(shard, 0)
    }

    /// The load of a node's shard if it took the partition.
    pub(crate) fn with(&self, node: NodeId, partition: PartitionId) -> Load {
        self.after(self.shard(node, partition), 1)
    }

    fn after(&self, NodeShard { node, number }: NodeShard, more: u32) -> Load {
        let Some((weight, ShardCounts { shards, total })) = self.0.get(&node) else { return Load::default() };
        Load {
            shard: u64::from(shards[number] + more) * UNIT / weight,
            node: u64::from(total + more) * UNIT / (weight * shards.len() as u64),
        }
    }

    /// Whether a move makes the loads more even. It lowers the higher of the two shards' loads, or swaps these and lowers
    /// the higher of the nodes' loads. So every series of such moves ends.
    pub(crate) fn is_levelled_by(&self, from: NodeShard, to: NodeShard) -> bool {
        let (before, after) = (self.of(from), self.after(to, 1));
        let weight = |shard: NodeShard| self.0.get(&shard.node).map(|(weight, _)| *weight);
        after.shard < before.shard || after < before && weight(from) == weight(to)
    }

    /// The shards of other nodes to which a partition of `from` could move with a gain, the least loaded first.
    pub(crate) fn lighter_than(&self, from: NodeShard) -> Vec<NodeShard> {
        let own = self.0.get(&from.node).map_or(1, |(_, counts)| counts.shards.len());
        let reachable =
            self.0.iter().filter(|(node, _)| **node != from.node).flat_map(|(&node, (_, counts))| {
                let step = common_divisor(own, counts.shards.len());
                (from.number % step..counts.shards.len())
                    .step_by(step)
                    .map(move |number| NodeShard { node, number })
            });
        let mut lighter: Vec<NodeShard> = reachable.filter(|to| self.is_levelled_by(from, *to)).collect();
        lighter.sort_by_cached_key(|to| self.after(*to, 1));
        lighter
    }

    /// The number of ids to leave out, so that `count` consecutive ones after `next` fall on the emptiest shards.
    pub(crate) fn ids_to_skip(&self, next: PartitionId, count: u32) -> u32 {
        let period = self.0.values().map(|(_, counts)| counts.shards.len()).max().unwrap_or(1);
        let replicas = |ahead: usize| {
            let id = PartitionId(next.get().wrapping_add(ahead as u64));
            self.0.values().map(|(_, counts)| u64::from(counts.shards[counts.number(id)])).sum()
        };
        let replicas: Vec<u64> = (0..2 * period).map(replicas).collect();
        let met = |skip: &usize| replicas[*skip..][..count as usize % period].iter().sum::<u64>();
        (0..period).min_by_key(met).unwrap_or(0) as u32 // below a number of shards
    }
}

/// The most channels that one shard needs among nodes with these numbers of shards. A shard connects to each shard with which
/// it can share a partition.
pub fn channels_of_a_shard(shards: &[u32]) -> u32 {
    let to = |own: u32, other: u32| other / common_divisor(own.max(1) as usize, other as usize) as u32;
    shards.iter().map(|own| shards.iter().map(|other| to(*own, *other)).sum::<u32>() - 1).max().unwrap_or(0)
}

fn common_divisor(a: usize, b: usize) -> usize {
    if b == 0 { a } else { common_divisor(b, a % b) }
}
