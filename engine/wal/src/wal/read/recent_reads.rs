//! [`RecentReads`]: the extents that were recently read from disk for clients.
//!
//! The lagging consumers of a log need the same bytes at about the same time. The first of them reads the disk, and the
//! others wait for that read or find its bytes here. They are faster than the first, so the group stays together.
//!
//! Extents are found by their LSN, and durable bytes never change, so nothing here can become stale. Each reader still
//! verifies its records, and locates them through the current index.

use super::extent_cache::{IDLE_TIMEOUT, buffer_size};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use tidelog_types::{Lsn, Monotonic};

/// The cached extents, and those that are being read.
#[derive(Debug, Default)]
pub(super) struct RecentReads {
    extents: BTreeMap<Lsn, Bytes>,
    /// The keys of `extents`, oldest first.
    order: VecDeque<Lsn>,
    memory_bytes: usize,
    memory_bytes_max: usize,
    last_read_at: Monotonic,
    /// The start and the length of each extent that is being read.
    in_flight: Vec<(Lsn, usize)>,
}

impl RecentReads {
    pub(super) fn new(memory_bytes_max: usize) -> RecentReads {
        RecentReads { memory_bytes_max, ..RecentReads::default() }
    }

    pub(super) const fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Whether the extents of a read are small enough to stay cached until the reads that wait for them have resumed.
    pub(super) fn has_room_for(&self, extents: impl Iterator<Item = (Lsn, usize)>) -> bool {
        extents.map(|(_, bytes)| buffer_size(bytes)).sum::<usize>() <= self.memory_bytes_max / 2
    }

    /// Returns a cached extent that contains the range from `from` to `to`.
    pub(super) fn find(&self, from: Lsn, to: Lsn) -> Option<(Lsn, &Bytes)> {
        let (start, bytes) = self.extents.range(..=from).next_back()?;
        (to <= start.plus(bytes.len() as u64)).then_some((*start, bytes))
    }

    /// Whether an extent that contains the range is being read.
    pub(super) fn is_loading(&self, from: Lsn, to: Lsn) -> bool {
        self.in_flight.iter().any(|(start, bytes)| *start <= from && to <= start.plus(*bytes as u64))
    }

    pub(super) fn begin_read(&mut self, extents: impl Iterator<Item = (Lsn, usize)>) {
        self.in_flight.extend(extents);
    }

    pub(super) fn end_read(&mut self, extents: impl Iterator<Item = (Lsn, usize)>) {
        for extent in extents {
            if let Some(i) = self.in_flight.iter().position(|other| *other == extent) {
                self.in_flight.swap_remove(i);
            }
        }
    }

    /// Caches an extent, and evicts the oldest ones if necessary.
    pub(super) fn insert(&mut self, start: Lsn, bytes: Bytes, now: Monotonic) {
        self.last_read_at = now;
        if self.extents.get(&start).is_some_and(|cached| cached.len() >= bytes.len()) {
            return;
        }
        self.memory_bytes += buffer_size(bytes.len());
        match self.extents.insert(start, bytes) {
            Some(replaced) => self.memory_bytes -= buffer_size(replaced.len()),
            None => self.order.push_back(start),
        }
        while self.memory_bytes > self.memory_bytes_max
            && let Some(evicted) = self.order.pop_front().and_then(|oldest| self.extents.remove(&oldest))
        {
            self.memory_bytes -= buffer_size(evicted.len());
        }
    }

    /// Drops all extents if nothing has been read from disk for a while.
    #[inline]
    pub(super) fn evict_if_idle(&mut self, now: Monotonic) {
        if self.memory_bytes > 0 && now.since(self.last_read_at) >= IDLE_TIMEOUT {
            self.clear();
        }
    }

    pub(super) fn clear(&mut self) {
        (self.extents, self.order, self.memory_bytes) = Default::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a cache with room for two extents of 4,096 bytes, into which such extents were inserted at these LSNs.
    /// Each extent is filled with its position in `starts`.
    fn cache_with(starts: &[u64]) -> RecentReads {
        let mut cache = RecentReads::new(2 * 4096);
        for (start, fill) in starts.iter().zip(0u8..) {
            cache.insert(Lsn(*start), Bytes::from(vec![fill; 4096]), Monotonic(0));
        }
        cache
    }

    #[test]
    fn range_is_found_only_in_an_extent_that_contains_all_of_it() {
        let cache = cache_with(&[4096, 16_384]);
        let find = |from, to| cache.find(Lsn(from), Lsn(to)).map(|(start, bytes)| (start.0, bytes[0]));
        assert_eq!([find(4096, 8192), find(17_000, 17_100)], [Some((4096, 0)), Some((16_384, 1))]);
        assert_eq!([find(4095, 4100), find(8000, 8193), find(9000, 9100)], [None; 3]);
    }

    #[test]
    fn oldest_extent_is_evicted_at_the_memory_limit() {
        let starts = [8192, 0, 4096];
        let cache = cache_with(&starts);
        assert_eq!(cache.memory_bytes(), 2 * 4096);
        assert_eq!(starts.map(|start| cache.find(Lsn(start), Lsn(start + 1)).is_some()), [false, true, true]);
    }
}
