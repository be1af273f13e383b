//! The router finds the shard of a node that holds a partition.
//!
//! Each node decides this for itself: nodes may have different numbers of shards, and no map of the cluster
//! names shards. A peer's hello says which shard sends it, and how many there are.

use tidelog_types::{NodeId, PartitionId, ShardId};

/// Returns the shard that holds a partition on a node with `shards` shards. Shard 0 holds the consistent core.
#[inline]
pub fn owner(partition: PartitionId, shards: u32) -> ShardId {
    if shards <= 1 || partition == PartitionId::CORE {
        return ShardId(0);
    }
    let shard = partition.get() % u64::from(shards);
    ShardId(u32::try_from(shard).unwrap_or(0))
}

/// Whether two shards can have a partition in common. Each is given with its node's shard count.
pub fn share_partition(own: (ShardId, u32), other: (ShardId, u32)) -> bool {
    // A number with both remainders exists if they agree modulo the greatest common divisor.
    let (mut divisor, mut rest) = (own.1.max(1), other.1.max(1));
    while rest != 0 {
        (divisor, rest) = (rest, divisor % rest);
    }
    own.0.get() % divisor == other.0.get() % divisor
}

/// A shard of a node: one end of a channel between two nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PeerShard {
    /// The node.
    pub node: NodeId,
    /// The shard.
    pub shard: ShardId,
    /// The node's number of shards.
    pub shards: u32,
}

impl PeerShard {
    /// Whether this shard holds the partition, if its node does.
    pub fn holds(&self, partition: PartitionId) -> bool {
        self.shards <= 1 || owner(partition, self.shards) == self.shard
    }
}

impl std::fmt::Display for PeerShard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.node, self.shard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_with_a_partition_in_common_are_found() {
        for (own, other) in [(1, 1), (2, 4), (4, 2), (3, 5), (6, 4)] {
            for (s, t) in (0..own).flat_map(|s| (0..other).map(move |t| (ShardId(s), ShardId(t)))) {
                let common = (0..100)
                    .map(PartitionId)
                    .any(|partition| owner(partition, own) == s && owner(partition, other) == t);
                let said = share_partition((s, own), (t, other));
                assert_eq!(said, common, "{s} of {own}, {t} of {other}");
            }
        }
    }
}
