//! Maps each partition to the shard that hosts it on a node.
//!
//! Each node decides this for itself, because nodes may have different numbers of shards and the cluster's partition
//! map does not name shards. A peer's hello says which shard sends it, and how many shards the peer has.

use tidelog_types::{NodeId, PartitionId, ShardId};

/// Returns the shard that hosts a partition on a node with `shards` shards. Shard 0 hosts the consistent core.
#[inline]
pub fn owner(partition: PartitionId, shards: u32) -> ShardId {
    if shards <= 1 || partition == PartitionId::CORE {
        return ShardId(0);
    }
    let shard = partition.get() % u64::from(shards);
    ShardId(u32::try_from(shard).unwrap_or(0))
}

/// Whether two shards can have a partition in common. Each is given with its node's shard count.
pub fn share_partition(local: (ShardId, u32), other: (ShardId, u32)) -> bool {
    // A partition id with both remainders exists if they agree modulo the greatest common divisor of the shard counts.
    let (mut divisor, mut rest) = (local.1.max(1), other.1.max(1));
    while rest != 0 {
        (divisor, rest) = (rest, divisor % rest);
    }
    local.0.get() % divisor == other.0.get() % divisor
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
    /// Whether the partition belongs to this shard, assuming that its node has a replica of it.
    pub fn owns_partition(&self, partition: PartitionId) -> bool {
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
        for (local, other) in [(1, 1), (2, 4), (4, 2), (3, 5), (6, 4)] {
            for (s, t) in (0..local).flat_map(|s| (0..other).map(move |t| (ShardId(s), ShardId(t)))) {
                let common = (0..100)
                    .map(PartitionId)
                    .any(|partition| owner(partition, local) == s && owner(partition, other) == t);
                let computed = share_partition((s, local), (t, other));
                assert_eq!(computed, common, "{s} of {local}, {t} of {other}");
            }
        }
    }
}
