//! An in-memory cache of the newest entries. It makes a write readable before the WAL has it, and lets most reads
//! complete without involving the log's thread.
//!
//! Entries are keyed by the index of their first chunk in the WAL. That index is never assigned to another entry, so
//! the cache does not need to know about truncations and purges. The oldest entries are evicted first, and only once
//! they are durable.

use crate::batch::OVERHEAD_BYTES;
use crate::table::Extent;
use bytes::Bytes;
use std::collections::VecDeque;
use tidelog_types::{FixedMap, PartitionId};

#[derive(Debug)]
pub(crate) struct RecentEntries {
    /// The entries of each partition, each with the index of its first chunk, in ascending order.
    entries: FixedMap<PartitionId, VecDeque<(u64, Bytes)>>,
    /// The write number and the partition of each entry, oldest first.
    eviction_order: VecDeque<(u64, PartitionId)>,
    bytes: usize,
    bytes_max: usize,
}

impl RecentEntries {
    pub(crate) fn new(bytes_max: usize) -> RecentEntries {
        RecentEntries { entries: FixedMap::default(), eviction_order: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Adds the entries of one extent, which belong to the write with the number `write`.
    pub(crate) fn add(&mut self, write: u64, partition: PartitionId, extent: Extent, entries: &[Bytes]) {
        let cached = self.entries.entry(partition).or_default();
        for (nth, entry) in (0..).zip(entries) {
            cached.push_back((extent.first_chunk + nth * extent.chunks_per_entry, entry.clone()));
            self.eviction_order.push_back((write, partition));
            self.bytes += entry.len() + OVERHEAD_BYTES;
        }
    }

    /// Evicts entries while the cache exceeds its limit, but only entries of the writes up to `durable`.
    pub(crate) fn evict(&mut self, durable: u64) {
        while self.bytes > self.bytes_max
            && let Some((_, partition)) = self.eviction_order.pop_front_if(|(write, _)| *write <= durable)
        {
            let cached =
                self.entries.get_mut(&partition).expect("the eviction order lists only cached entries");
            self.bytes -= cached.pop_front().map_or(0, |(_, entry)| entry.len() + OVERHEAD_BYTES);
            if cached.is_empty() {
                self.entries.remove(&partition);
            } else if cached.len() < cached.capacity() / 4 {
                cached.shrink_to(2 * cached.len());
            }
        }
    }

    /// The cached entries of `extent`, which are always a suffix of it.
    pub(crate) fn get(
        &self,
        partition: PartitionId,
        extent: Extent,
    ) -> impl ExactSizeIterator<Item = &Bytes> {
        static EMPTY: VecDeque<(u64, Bytes)> = VecDeque::new();
        let cached = self.entries.get(&partition).unwrap_or(&EMPTY);
        let index_of = |chunk| cached.partition_point(|(first, _)| *first < chunk);
        cached.range(index_of(extent.first_chunk)..index_of(extent.end_chunk())).map(|(_, entry)| entry)
    }
}
