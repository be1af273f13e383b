//! The newest entries, in memory. They make a write readable before the WAL has it, and spare most reads the log's thread.
//!
//! Entries are found by their first chunk. No other entry ever gets that place, so truncations and purges need not be
//! known here. The oldest entries leave first, and only when they are durable.

use crate::batch::OVERHEAD_BYTES;
use crate::table::Extent;
use bytes::Bytes;
use std::collections::VecDeque;
use tidelog_types::{FixedMap, PartitionId};

#[derive(Debug)]
pub(crate) struct RecentEntries {
    /// The entries of each partition, each with its first chunk, in ascending order.
    entries: FixedMap<PartitionId, VecDeque<(u64, Bytes)>>,
    /// The write and the partition of each entry, oldest first.
    order: VecDeque<(u64, PartitionId)>,
    bytes: usize,
    bytes_max: usize,
}

impl RecentEntries {
    pub(crate) fn new(bytes_max: usize) -> RecentEntries {
        RecentEntries { entries: FixedMap::default(), order: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Adds the entries of an extent of the write with the number `write`.
    pub(crate) fn add(&mut self, write: u64, partition: PartitionId, extent: Extent, entries: &[Bytes]) {
        let own = self.entries.entry(partition).or_default();
        for (nth, entry) in (0..).zip(entries) {
            own.push_back((extent.chunk + nth * extent.chunks, entry.clone()));
            self.order.push_back((write, partition));
            self.bytes += entry.len() + OVERHEAD_BYTES;
        }
    }

    /// Drops entries above the limit, but only those of the writes up to `durable`.
    pub(crate) fn shrink(&mut self, durable: u64) {
        while self.bytes > self.bytes_max
            && let Some((_, partition)) = self.order.pop_front_if(|(write, _)| *write <= durable)
        {
            let own = self.entries.get_mut(&partition).expect("the order names entries that are here");
            self.bytes -= own.pop_front().map_or(0, |(_, entry)| entry.len() + OVERHEAD_BYTES);
            if own.is_empty() {
                self.entries.remove(&partition);
            } else if own.len() < own.capacity() / 4 {
                own.shrink_to(2 * own.len());
            }
        }
    }

    /// The entries of `extent` that are here. They are its last ones.
    pub(crate) fn of(&self, partition: PartitionId, extent: Extent) -> impl ExactSizeIterator<Item = &Bytes> {
        static NONE: VecDeque<(u64, Bytes)> = VecDeque::new();
        let own = self.entries.get(&partition).unwrap_or(&NONE);
        let at = |chunk| own.partition_point(|(first, _)| *first < chunk);
        own.range(at(extent.chunk)..at(extent.end_chunk())).map(|(_, entry)| entry)
    }
}
