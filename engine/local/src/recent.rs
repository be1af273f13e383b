//! An in-memory cache of the newest entries of a local log. It makes a write readable before the WAL has it, and lets
//! most reads complete without involving the log's thread.
//!
//! The cache keys an entry by the WAL partition of its group and the index of its first chunk. That index is never
//! assigned to another entry, so the cache does not need to know about truncations and purges. The oldest entries are
//! evicted first, and only once they are durable.

use crate::batch::OVERHEAD_BYTES;
use crate::table::Extent;
use bytes::Bytes;
use std::collections::VecDeque;
use tidelog_types::{FixedMap, PartitionId};

#[derive(Debug)]
pub(crate) struct RecentEntries {
    /// The entries of each partition, each with the index of its first chunk, in ascending order.
    entries: FixedMap<PartitionId, VecDeque<(u64, Bytes)>>,
    /// For each entry, oldest first: the sequence number of the write that added it, and its partition.
    eviction_order: VecDeque<(u64, PartitionId)>,
    bytes: usize,
    bytes_max: usize,
}

impl RecentEntries {
    pub(crate) fn new(bytes_max: usize) -> RecentEntries {
        RecentEntries { entries: FixedMap::default(), eviction_order: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Adds the entries of one extent, which belong to the write `write_number`.
    pub(crate) fn add(
        &mut self,
        write_number: u64,
        partition: PartitionId,
        extent: Extent,
        entries: &[Bytes],
    ) {
        let partition_entries = self.entries.entry(partition).or_default();
        for (nth, entry) in (0..).zip(entries) {
            partition_entries.push_back((extent.first_chunk + nth * extent.chunks_per_entry, entry.clone()));
            self.eviction_order.push_back((write_number, partition));
            self.bytes += entry.len() + OVERHEAD_BYTES;
        }
    }

    /// Evicts entries while the cache exceeds its limit, but only entries of the writes up to `last_durable_write`.
    pub(crate) fn evict(&mut self, last_durable_write: u64) {
        while self.bytes > self.bytes_max
            && let Some((_, partition)) =
                self.eviction_order.pop_front_if(|(write_number, _)| *write_number <= last_durable_write)
        {
            let partition_entries =
                self.entries.get_mut(&partition).expect("the eviction order lists only cached entries");
            self.bytes -= partition_entries.pop_front().map_or(0, |(_, entry)| entry.len() + OVERHEAD_BYTES);
            if partition_entries.is_empty() {
                self.entries.remove(&partition);
            } else if partition_entries.len() < partition_entries.capacity() / 4 {
                partition_entries.shrink_to(2 * partition_entries.len());
            }
        }
    }

    /// The cached entries of `extent`. They are always a suffix of the extent, because older entries are evicted first.
    pub(crate) fn get(
        &self,
        partition: PartitionId,
        extent: Extent,
    ) -> impl ExactSizeIterator<Item = &Bytes> {
        static EMPTY: VecDeque<(u64, Bytes)> = VecDeque::new();
        let partition_entries = self.entries.get(&partition).unwrap_or(&EMPTY);
        let queue_position_of =
            |chunk| partition_entries.partition_point(|(first_chunk, _)| *first_chunk < chunk);
        partition_entries
            .range(queue_position_of(extent.first_chunk)..queue_position_of(extent.end_chunk()))
            .map(|(_, entry)| entry)
    }
}
