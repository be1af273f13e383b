//! A cache of extents that were read from the disk for one partition, but hold entries of many.
//!
//! A node that comes back needs the same part of the WAL for each of its partitions, whose entries are interleaved.
//! Without this cache, that part would be read once for each partition.
//!
//! Partitions that move to another node are read a few at a time. For them, whole extents would be read for a few
//! entries each, so such reads fetch only their own pages. So do clients' reads, and all reads of sorted files.

use crate::event::Sweep;
use crate::segment::name::is_sorted;
use crate::wal::read::job::ReadJob;
use bytes::Bytes;
use core::time::Duration;
use std::collections::VecDeque;
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Lsn, Monotonic};

const PAGE: u64 = PAGE_BYTES as u64;
/// The minimum number of extents that fit the cache.
const EXTENTS_MIN: usize = 4;
/// Extents unused for this long are dropped to make room for recent batches.
const KEPT_FOR: Duration = Duration::from_secs(2);
/// The fixed cost of a disk operation, expressed in bytes.
const OPERATION_BYTES: usize = 16 << 10;

/// The cache of shared extents.
#[derive(Debug, Default)]
pub(crate) struct Extents {
    /// The cached extents, the newest last.
    kept: VecDeque<(Lsn, Bytes)>,
    held: usize,
    held_max: usize,
    used: Monotonic,
    /// Positions and lengths of the extents that are being read.
    reading: Vec<(Lsn, usize)>,
}

/// The memory that an extent takes. The pool's buffers are powers of two.
fn memory(bytes: usize) -> usize {
    bytes.next_power_of_two()
}

impl Extents {
    pub(crate) fn new(held_max: usize) -> Extents {
        Extents { held_max, ..Extents::default() }
    }

    /// Bytes of memory held.
    pub(crate) const fn held(&self) -> usize {
        self.held
    }

    /// Decides whether a read's extent is cached for other partitions, which own most of it. Such reads are aligned to
    /// equal blocks of the WAL, so that all partitions advance from block to block together. `end` is the end of the
    /// readable WAL.
    pub(crate) fn shares(&self, job: &mut ReadJob, end: Lsn) -> bool {
        let block = (self.held_max / EXTENTS_MIN) as u64 / PAGE * PAGE;
        let (bytes, spans) = job.near(Sweep::NEAR_BYTES);
        // All partitions of the sweep would together pay more for their own pages than for the whole stretch.
        let is_cheaper = job.sweep.others * (bytes + spans * OPERATION_BYTES) >= Sweep::NEAR_BYTES as usize;
        let is_sparse = bytes < Sweep::NEAR_BYTES as usize / 4;
        // A read that failed on the device is retried with `bytes_max` 1, and is not shared.
        is_cheaper
            && is_sparse
            && job.bytes_max > 1
            && !is_sorted(job.base)
            && block > 0
            && job.align(block, end)
    }

    /// Returns the first part of a read that lies in a cached extent, with that extent's bytes.
    pub(crate) fn find(&mut self, job: &ReadJob, now: Monotonic) -> Option<(ReadJob, Bytes)> {
        let part = |(lsn, bytes): &(Lsn, Bytes)| Some((job.part_in(*lsn, bytes.len())?, bytes.clone()));
        let found = self.kept.iter().rev().find_map(part);
        self.used = if found.is_some() { now } else { self.used };
        found
    }

    /// Whether the extent in which a read begins is being read.
    pub(crate) fn is_loading(&self, job: &ReadJob) -> bool {
        self.reading.iter().any(|(lsn, bytes)| job.part_in(*lsn, *bytes).is_some())
    }

    /// Whether exactly the job's extent is being read.
    pub(crate) fn is_reading(&self, job: &ReadJob) -> bool {
        self.reading.contains(&(job.extent, job.extent_bytes))
    }

    /// Notes that the job's extent is being read.
    pub(crate) fn begin(&mut self, job: &ReadJob) {
        self.reading.push((job.extent, job.extent_bytes));
    }

    /// Notes that the read of the job's extent has ended.
    pub(crate) fn end(&mut self, job: &ReadJob) {
        let of_job = (job.extent, job.extent_bytes);
        if let Some(at) = self.reading.iter().position(|reading| *reading == of_job) {
            self.reading.swap_remove(at);
        }
    }

    /// Caches an extent, and evicts the oldest ones if necessary.
    pub(crate) fn keep(&mut self, lsn: Lsn, bytes: Bytes, now: Monotonic) {
        self.used = now;
        self.held += memory(bytes.len());
        self.kept.push_back((lsn, bytes));
        while self.held > self.held_max
            && let Some((_, bytes)) = self.kept.pop_front()
        {
            self.held -= memory(bytes.len());
        }
    }

    /// Drops all extents if no read has used one for a while.
    #[inline(always)]
    pub(crate) fn evict_if_idle(&mut self, now: Monotonic) {
        if !self.kept.is_empty() && now.since(self.used) >= KEPT_FOR {
            self.kept.clear();
            self.held = 0;
        }
    }
}
