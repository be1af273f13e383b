//! Maps each partition to the shard that hosts it on a node.
//!
//! Each node decides this for itself, because nodes may have different numbers of shards and the cluster's partition
//! map does not name shards. A peer's handshake says which shard sends it, and how many shards the peer has.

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
    // Euclid's algorithm computes that divisor.
    let mut divisor = local.1.max(1);
    let mut remainder = other.1.max(1);
    while remainder != 0 {
        (divisor, remainder) = (remainder, divisor % remainder);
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
        for (local_count, other_count) in [(1, 1), (2, 4), (4, 2), (3, 5), (6, 4)] {
            for (local_shard, other_shard) in (0..local_count).flat_map(|local_shard| {
                (0..other_count).map(move |other_shard| (ShardId(local_shard), ShardId(other_shard)))
            }) {
                let found_by_search = (0..100).map(PartitionId).any(|partition| {
                    owner(partition, local_count) == local_shard
                        && owner(partition, other_count) == other_shard
                });
                let computed = share_partition((local_shard, local_count), (other_shard, other_count));
                assert_eq!(
                    computed, found_by_search,
                    "{local_shard} of {local_count}, {other_shard} of {other_count}"
                );
            }
        }
    }
}
