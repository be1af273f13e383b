//! [`CycleSpace`]: keeps a compaction cycle from filling the disks.
//!
//! A cycle needs space before it frees any, and its entries cannot be released unless it ends. So it must always leave
//! a margin free for other partitions. The margin is a few segments, or the size of the cycle if that is less, so that a
//! small cycle can still relieve a disk that is nearly full.

use crate::services::Liveness;
use tidelog_consensus::Replica;
use tidelog_metadata::PartitionMap;
use tidelog_wal::Wal;

/// The space that the disks of a partition have for its compaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CycleSpace {
    /// The free bytes of the leader's disk, or those that a majority of the voters has reported if they are fewer. Any
    /// other replica can catch up from the log start that ends the cycle.
    free_bytes: u64,
    margin_bytes_max: u64,
}

impl CycleSpace {
    pub(crate) fn of(
        leader: &Replica,
        wal: &Wal,
        catalog: Option<&PartitionMap>,
        liveness: &Liveness,
    ) -> CycleSpace {
        let free_bytes_of = |&node| match catalog.and_then(|map| map.nodes().disk(node)) {
            // The leader's own report is older than its WAL's figure, and a single node makes none.
            _ if node == leader.member().node => u64::MAX,
            // A node that is down does not help to commit the entries.
            _ if !liveness.is_connected(node, leader.partition()) => 0,
            disk => disk.map_or(u64::MAX, |disk| disk.report.usage.free_bytes()),
        };
        let mut free_bytes = Vec::from_iter(leader.configuration().voters().iter().map(free_bytes_of));
        free_bytes.sort_unstable();
        let of_majority = free_bytes.get(free_bytes.len().saturating_sub(1) / 2).copied().unwrap_or(u64::MAX);
        CycleSpace { free_bytes: of_majority.min(wal.room_on_disk()), margin_bytes_max: wal.needed_bytes() }
    }

    /// The bytes that a cycle may still append, if it has `cycle_bytes` so far.
    pub(crate) fn room(self, cycle_bytes: u64) -> u64 {
        let with_own_size_as_margin = self.free_bytes.saturating_sub(cycle_bytes) / 2;
        self.free_bytes.saturating_sub(self.margin_bytes_max).max(with_own_size_as_margin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cycle_leaves_the_margin_or_its_own_size_free() {
        let room =
            |free_bytes, cycle_bytes| CycleSpace { free_bytes, margin_bytes_max: 100 }.room(cycle_bytes);
        assert_eq!([room(1000, 0), room(1000, 5000), room(100, 5000)], [900, 900, 0]);
        assert_eq!([room(60, 0), room(50, 10), room(30, 30)], [30, 20, 0]);
    }
}
