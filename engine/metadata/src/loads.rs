//! The loads of shards: how many replicas or leaderships each shard has, relative to its disk capacity.
//!
//! A partition lives on the shard whose number is the partition id modulo the node's number of shards. So placement
//! first compares the shards on which a partition would land, and only then the nodes.
//!
//! A shard's *weight* is its share of its node's disk, divided by the median share in the cluster. The weight is at
//! most 1, because a shard with a large disk still has only one CPU core. A *load* is a count divided by the weight.
//! All arithmetic uses integers, because creating a log must give the same result on every node.

use crate::nodes::NodeTable;
use std::collections::BTreeMap;
use tidelog_types::{NodeId, PartitionId};

/// The fixed-point representation of the weight 1.
const WEIGHT_MAX: u64 = 1 << 10;
/// The load of one replica on a shard with the minimum weight.
const LOAD_UNIT: u64 = 1 << 30;

/// The load of a shard and of its node. Comparisons use the shard's load first.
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

    fn shard_of(&self, partition: PartitionId) -> usize {
        (partition.get() % self.shards.len() as u64) as usize // less than the length, so the cast is lossless
    }

    pub(crate) fn add(&mut self, partition: PartitionId, delta: i32) {
        let shard = self.shard_of(partition);
        self.shards[shard] = self.shards[shard].saturating_add_signed(delta);
        self.total = self.total.saturating_add_signed(delta);
    }
}

/// For each node of a set, the weight of its shards and their counts. Nodes outside the set have no load.
#[derive(Debug)]
pub(crate) struct Loads(BTreeMap<NodeId, (u64, ShardCounts)>);

impl Loads {
    /// Returns the loads of `nodes`. A node for which `counts` returns `None` starts empty. Nodes that are leaving
    /// do not count towards the median share.
    pub(crate) fn new<'a>(
        table: &NodeTable,
        is_leaving: impl Fn(NodeId) -> bool,
        nodes: impl IntoIterator<Item = NodeId>,
        counts: impl Fn(NodeId) -> Option<&'a ShardCounts>,
    ) -> Loads {
        let disk_share =
            |node| Some(table.disk(node)?.report.usage.total_bytes / u64::from(table.shard_count(node)));
        let staying_nodes = table.iter().map(|(node, _)| node).filter(|node| !is_leaving(*node));
        let mut shares: Vec<u64> = staying_nodes.filter_map(disk_share).collect();
        shares.sort_unstable();
        let median_share = shares.get(shares.len() / 2).copied().unwrap_or(0);
        // Drives of the same nominal size differ by a few percent, so a share close to the median gets the full weight.
        let weight = |node| match disk_share(node).filter(|share| *share < median_share - median_share / 8) {
            Some(share) => (share / median_share.div_ceil(WEIGHT_MAX)).max(1),
            None => WEIGHT_MAX,
        };
        let counts =
            |node| counts(node).cloned().unwrap_or_else(|| ShardCounts::new(table.shard_count(node)));
        Loads(nodes.into_iter().map(|node| (node, (weight(node), counts(node)))).collect())
    }

    pub(crate) fn add(&mut self, node: NodeId, partition: PartitionId, delta: i32) {
        self.0.entry(node).and_modify(|(_, counts)| counts.add(partition, delta));
    }

    /// The shard in which a node holds a partition.
    pub(crate) fn shard(&self, node: NodeId, partition: PartitionId) -> NodeShard {
        NodeShard { node, number: self.0.get(&node).map_or(0, |(_, counts)| counts.shard_of(partition)) }
    }

    /// The current load of a shard.
    pub(crate) fn load(&self, shard: NodeShard) -> Load {
        self.load_plus(shard, 0)
    }

    /// The load that the partition's shard on `node` would have if the partition were added.
    pub(crate) fn load_if_added(&self, node: NodeId, partition: PartitionId) -> Load {
        self.load_plus(self.shard(node, partition), 1)
    }

    fn load_plus(&self, NodeShard { node, number }: NodeShard, additional: u32) -> Load {
        let Some((weight, ShardCounts { shards, total })) = self.0.get(&node) else { return Load::default() };
        Load {
            shard: u64::from(shards[number] + additional) * LOAD_UNIT / weight,
            node: u64::from(total + additional) * LOAD_UNIT / (weight * shards.len() as u64),
        }
    }

    /// Whether moving a partition from `from` to `to` makes the loads more even. Such a move either lowers the higher
    /// of the two shard loads, or swaps the shard loads and lowers the higher of the two node loads. So every sequence
    /// of such moves terminates.
    pub(crate) fn improves_balance(&self, from: NodeShard, to: NodeShard) -> bool {
        let source_load = self.load(from);
        let new_target_load = self.load_plus(to, 1);
        let weight = |shard: NodeShard| self.0.get(&shard.node).map(|(weight, _)| *weight);
        new_target_load.shard < source_load.shard
            || new_target_load < source_load && weight(from) == weight(to)
    }

    /// Returns the shards of other nodes to which moving a partition from `from` would improve the balance, least
    /// loaded first.
    pub(crate) fn lighter_than(&self, from: NodeShard) -> Vec<NodeShard> {
        let source_shards = self.0.get(&from.node).map_or(1, |(_, counts)| counts.shards.len());
        let reachable_shards =
            self.0.iter().filter(|(node, _)| **node != from.node).flat_map(|(&node, (_, counts))| {
                // The partitions on `from` can only land on shards whose number equals `from.number` modulo the
                // greatest common divisor of the two shard counts.
                let step = gcd(source_shards, counts.shards.len());
                (from.number % step..counts.shards.len())
                    .step_by(step)
                    .map(move |number| NodeShard { node, number })
            });
        let mut lighter_shards: Vec<NodeShard> =
            reachable_shards.filter(|to| self.improves_balance(from, *to)).collect();
        lighter_shards.sort_by_cached_key(|to| self.load_plus(*to, 1));
        lighter_shards
    }

    /// The number of ids to skip after `next`, so that the following `count` consecutive ids land on the emptiest
    /// shards.
    pub(crate) fn ids_to_skip(&self, next: PartitionId, count: u32) -> u32 {
        let period = self.0.values().map(|(_, counts)| counts.shards.len()).max().unwrap_or(1);
        // The number of replicas on all the shards on which the id `next + id_offset` would land.
        let replicas_at = |id_offset: usize| {
            let id = PartitionId(next.get().wrapping_add(id_offset as u64));
            self.0.values().map(|(_, counts)| u64::from(counts.shards[counts.shard_of(id)])).sum()
        };
        let replicas_by_offset: Vec<u64> = (0..2 * period).map(replicas_at).collect();
        // Each full round of `period` ids covers all shards, so only the remaining ids are compared.
        let existing_replicas =
            |skip: &usize| replicas_by_offset[*skip..][..count as usize % period].iter().sum::<u64>();
        (0..period).min_by_key(existing_replicas).unwrap_or(0) as u32 // less than a shard count
    }
}

/// The maximum number of peer channels that any one shard needs, in a cluster whose nodes have these shard counts. A
/// shard connects to every shard with which it can share a partition.
pub fn channels_per_shard(shards: &[u32]) -> u32 {
    // The sum includes one channel from a shard to itself, which is subtracted.
    let channels_to = |local: u32, remote: u32| remote / gcd(local.max(1) as usize, remote as usize) as u32;
    shards
        .iter()
        .map(|local| shards.iter().map(|remote| channels_to(*local, *remote)).sum::<u32>() - 1)
        .max()
        .unwrap_or(0)
}

fn gcd(a: usize, b: usize) -> usize {
    if b == 0 { a } else { gcd(b, a % b) }
}
