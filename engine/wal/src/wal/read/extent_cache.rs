//! A cache of extents that were read from disk for one partition, but contain entries of many partitions.
//!
//! A node that catches up after being offline needs the same part of the WAL for each of its partitions, because their
//! entries are interleaved. Without this cache, that part would be read once per partition.
//!
//! Partitions that move to another node are read only a few at a time. Reading entire extents for a few entries each
//! would be wasteful, so such reads fetch only the pages that they need, as do client reads and all reads of sorted
//! segments.

use crate::event::ReadLocality;
use crate::segment::name::is_sorted;
use crate::wal::read::job::ReadJob;
use bytes::Bytes;
use core::time::Duration;
use std::collections::VecDeque;
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Lsn, Monotonic};

const PAGE: u64 = PAGE_BYTES as u64;
/// The minimum number of extents that fit in the cache.
const EXTENTS_MIN: usize = 4;
/// Extents unused for this long are dropped to make room for recent batches.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The fixed cost of a disk operation, expressed in bytes.
const OPERATION_BYTES: usize = 16 << 10;

/// The cache of shared extents.
#[derive(Debug, Default)]
pub(crate) struct ExtentCache {
    /// The cached extents, the newest last.
    cached_extents: VecDeque<(Lsn, Bytes)>,
    memory_bytes: usize,
    memory_bytes_max: usize,
    last_used_at: Monotonic,
    /// The LSNs and lengths of the extents that are being read.
    in_flight: Vec<(Lsn, usize)>,
}

/// The memory that an extent of `bytes` occupies, given that the pool's buffer sizes are powers of two.
pub(super) fn buffer_size(bytes: usize) -> usize {
    bytes.next_power_of_two()
}

impl ExtentCache {
    pub(crate) fn new(memory_bytes_max: usize) -> ExtentCache {
        ExtentCache { memory_bytes_max, ..ExtentCache::default() }
    }

    /// The memory in use, in bytes.
    pub(crate) const fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Decides whether a read's extent should be cached for the other partitions that own most of it. If so, the read
    /// is aligned to a fixed-size block of the WAL, so that all partitions advance from block to block together. `end`
    /// is the end of the readable WAL.
    pub(crate) fn try_share(&self, job: &mut ReadJob, end: Lsn) -> bool {
        let block_bytes = (self.memory_bytes_max / EXTENTS_MIN) as u64 / PAGE * PAGE;
        let (bytes, span_count) = job.nearby_spans(ReadLocality::NEAR_BYTES);
        // Sharing is cheaper if reading their own pages would cost the nearby partitions more than one read of the
        // entire range.
        let is_cheaper = job.locality.nearby_partitions * (bytes + span_count * OPERATION_BYTES)
            >= ReadLocality::NEAR_BYTES as usize;
        let is_sparse = bytes < ReadLocality::NEAR_BYTES as usize / 4;
        // A read that failed on the device is retried with `bytes_max` 1, so that it fetches as few pages as possible.
        // Sharing would widen that read to the whole block again.
        is_cheaper
            && is_sparse
            && job.bytes_max > 1
            && !is_sorted(job.base)
            && block_bytes > 0
            && job.align(block_bytes, end)
    }

    /// Returns the leading part of a read that lies in a cached extent, together with that extent's bytes.
    pub(crate) fn find(&mut self, job: &ReadJob, now: Monotonic) -> Option<(ReadJob, Bytes)> {
        let part_in_extent =
            |(lsn, bytes): &(Lsn, Bytes)| Some((job.part_in(*lsn, bytes.len())?, bytes.clone()));
        let cache_hit = self.cached_extents.iter().rev().find_map(part_in_extent);
        self.last_used_at = if cache_hit.is_some() { now } else { self.last_used_at };
        cache_hit
    }

    /// Whether the extent in which a read begins is being read.
    pub(crate) fn is_loading(&self, job: &ReadJob) -> bool {
        self.in_flight.iter().any(|(lsn, bytes)| job.part_in(*lsn, *bytes).is_some())
    }

    /// Whether exactly the job's extent is being read.
    pub(crate) fn is_reading(&self, job: &ReadJob) -> bool {
        self.in_flight.contains(&(job.extent, job.extent_bytes))
    }

    /// Records that the job's extent is being read.
    pub(crate) fn begin_read(&mut self, job: &ReadJob) {
        self.in_flight.push((job.extent, job.extent_bytes));
    }

    /// Records that the read of the job's extent has ended.
    pub(crate) fn end_read(&mut self, job: &ReadJob) {
        let extent = (job.extent, job.extent_bytes);
        if let Some(i) = self.in_flight.iter().position(|other| *other == extent) {
            self.in_flight.swap_remove(i);
        }
    }

    /// Caches an extent, and evicts the oldest ones if necessary.
    pub(crate) fn insert(&mut self, lsn: Lsn, bytes: Bytes, now: Monotonic) {
        self.last_used_at = now;
        self.memory_bytes += buffer_size(bytes.len());
        self.cached_extents.push_back((lsn, bytes));
        while self.memory_bytes > self.memory_bytes_max
            && let Some((_, bytes)) = self.cached_extents.pop_front()
        {
            self.memory_bytes -= buffer_size(bytes.len());
        }
    }

    /// Drops all extents if no read has used one for a while.
    #[inline]
    pub(crate) fn evict_if_idle(&mut self, now: Monotonic) {
        if !self.cached_extents.is_empty() && now.since(self.last_used_at) >= IDLE_TIMEOUT {
            self.cached_extents.clear();
            self.memory_bytes = 0;
        }
    }
}
