//! A consistent hash ring with virtual nodes, which the planner uses to break ties between nodes.
//!
//! Each node owns [`VIRTUAL_NODES`] points on a ring of 2^64 positions, and a partition has one point. The partition's
//! order of preference is the order in which the nodes' points follow its own. When a node is added or removed, this
//! order changes only at that node's points.

use crate::key_hash::key_hash;
use tidelog_types::{NodeId, PartitionId};

/// The number of points per node. Changing it changes where partitions are placed.
const VIRTUAL_NODES: u64 = 128;

/// A consistent hash ring of nodes.
#[derive(Clone, Debug)]
pub struct HashRing {
    /// The position and the owner of each virtual node, sorted by position and then by node.
    points: Vec<(u64, NodeId)>,
    /// The nodes, sorted and without duplicates.
    nodes: Vec<NodeId>,
}

impl HashRing {
    /// Returns a ring of these nodes. Their order and any duplicates do not matter.
    ///
    /// ```
    /// use tidelog_metadata::HashRing;
    /// use tidelog_types::{NodeId, PartitionId};
    /// let ring = HashRing::new([NodeId(1), NodeId(2), NodeId(3)]);
    /// assert_eq!(ring.preference(PartitionId(0)).count(), 3);
    /// ```
    pub fn new(nodes: impl IntoIterator<Item = NodeId>) -> HashRing {
        let mut nodes: Vec<NodeId> = nodes.into_iter().collect();
        nodes.sort_unstable();
        nodes.dedup();
        let mut points: Vec<(u64, NodeId)> = nodes
            .iter()
            .flat_map(|node| (0..VIRTUAL_NODES).map(move |index| (point(node.get(), index), *node)))
            .collect();
        points.sort_unstable();
        HashRing { points, nodes }
    }

    /// The nodes, sorted.
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// All nodes, each once, in the order in which a partition prefers them.
    pub fn preference(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> {
        let partition_position = point(partition.get(), u64::MAX);
        let first_index = self.points.partition_point(|(position, _)| *position < partition_position);
        let mut seen: Vec<NodeId> = Vec::with_capacity(self.nodes.len());
        self.points
            .iter()
            .cycle()
            .skip(first_index)
            .take(self.points.len())
            .map(|(_, node)| *node)
            .filter(move |node| {
                let is_new = !seen.contains(node);
                if is_new {
                    seen.push(*node);
                }
                is_new
            })
            .take(self.nodes.len())
    }
}

/// The position on the ring of a virtual node, or of a partition (with `index` = `u64::MAX`, which no virtual node
/// has).
fn point(id: u64, index: u64) -> u64 {
    let mut bytes = [0u8; 16];
    let (id_bytes, index_bytes) = bytes.split_at_mut(8);
    id_bytes.copy_from_slice(&id.to_le_bytes());
    index_bytes.copy_from_slice(&index.to_le_bytes());
    key_hash(&bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ring(nodes: u64) -> HashRing {
        HashRing::new((1..=nodes).map(NodeId))
    }

    #[test]
    fn preference_lists_every_node_once() {
        for nodes in 0..=9 {
            let ring = ring(nodes);
            for partition in 0..64 {
                let mut listed: Vec<NodeId> = ring.preference(PartitionId(partition)).collect();
                listed.sort_unstable();
                assert_eq!(listed, ring.nodes());
            }
        }
    }

    #[test]
    fn input_order_and_duplicates_do_not_matter() {
        let ordered = ring(3);
        let shuffled = HashRing::new([3, 1, 2, 1].map(NodeId));
        for partition in (0..64).map(PartitionId) {
            assert!(ordered.preference(partition).eq(shuffled.preference(partition)));
        }
    }

    /// Adding a node keeps the relative order of the others.
    #[test]
    fn new_node_does_not_reorder_others() {
        let old_ring = ring(5);
        let new_ring = ring(6);
        for partition in (0..256).map(PartitionId) {
            assert!(
                old_ring
                    .preference(partition)
                    .eq(new_ring.preference(partition).filter(|node| *node != NodeId(6)))
            );
        }
    }

    /// On the raw ring, before any load balancing, each node's share of first choices stays within 25 % of the mean.
    #[test]
    fn first_choices_are_spread_evenly() {
        for nodes in [3u64, 5, 9] {
            let ring = ring(nodes);
            let partitions = 1u32 << 14;
            let mut first_choice_counts = vec![0u32; usize::try_from(nodes).unwrap() + 1];
            for partition in 0..u64::from(partitions) {
                let first = ring.preference(PartitionId(partition)).next().unwrap();
                first_choice_counts[usize::try_from(first.get()).unwrap()] += 1;
            }
            let mean = f64::from(partitions) / nodes as f64;
            for count in &first_choice_counts[1..] {
                assert!(
                    (f64::from(*count) - mean).abs() < 0.25 * mean,
                    "{nodes} nodes: {first_choice_counts:?}"
                );
            }
        }
    }
}
