//! Extents that were read from the disk for one partition, and hold entries of many.
//!
//! A node that comes back needs the same part of the log for each of its partitions, and their entries lie side by side.
//! Without this, that part would be read once for each partition.
//!
//! Partitions that move to another node are read a few at a time. Whole extents would then be read for a few entries each.

use crate::event::Sweep;
use crate::wal::read::job::ReadJob;
use bytes::Bytes;
use core::time::Duration;
use std::collections::VecDeque;
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Lsn, Monotonic};

const PAGE: u64 = PAGE_BYTES as u64;
/// So many extents fit at least.
const EXTENTS_MIN: usize = 4;
/// Extents that nobody needs for so long make room for recent batches.
const KEPT_FOR: Duration = Duration::from_secs(2);
/// An operation of the disk costs as much as so many bytes more.
const OPERATION_BYTES: usize = 16 << 10;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Extents {
    /// The newest last.
    kept: VecDeque<(Lsn, Bytes)>,
    held: usize,
    held_max: usize,
    used: Monotonic,
    /// Positions and lengths of those that are being read.
    reading: Vec<(Lsn, usize)>,
}

/// The memory that an extent takes: the pool gives buffers of such sizes.
fn memory(bytes: usize) -> usize {
    bytes.next_power_of_two()
}

impl Extents {
    pub(crate) fn new(held_max: usize) -> Extents {
        Extents { held_max, ..Extents::default() }
    }

    /// Bytes of memory.
    pub(crate) const fn held(&self) -> usize {
        self.held
    }

    /// Whether what a read brings is to be kept for other partitions: most of it is theirs. Such reads are of equal blocks of the
    /// log, so that all partitions go on from one block to the next together. `end`: the log can be read up to there.
    pub(crate) fn shares(&self, job: &mut ReadJob, end: Lsn) -> bool {
        let block = (self.held_max / EXTENTS_MIN) as u64 / PAGE * PAGE;
        let Sweep { others, paced } = job.sweep;
        let crowded = (others * OPERATION_BYTES) as u64 >= Sweep::NEAR_BYTES;
        // Its spans are all that the partition has in `bytes_max` of the log.
        let is_thin = (others + 1) * job.cost_by_spans(OPERATION_BYTES) < job.bytes_max;
        if paced && job.is_sparse() && is_thin {
            job.keep_first_span();
        }
        // A read that the device has failed is tried again with a single byte allowed, and for itself.
        (job.is_sparse() || crowded && job.bytes_max > 1) && block > 0 && job.align(block, end)
    }

    /// The first part of a read that lies in a kept extent, with the bytes of that.
    pub(crate) fn find(&mut self, job: &ReadJob, now: Monotonic) -> Option<(ReadJob, Bytes)> {
        let part = |(lsn, bytes): &(Lsn, Bytes)| Some((job.part_in(*lsn, bytes.len())?, bytes.clone()));
        let found = self.kept.iter().rev().find_map(part);
        self.used = if found.is_some() { now } else { self.used };
        found
    }

    /// Whether the extent in which a read begins is being read.
    pub(crate) fn is_coming(&self, job: &ReadJob) -> bool {
        self.reading.iter().any(|(lsn, bytes)| job.part_in(*lsn, *bytes).is_some())
    }

    /// Whether just what a read wants is being read.
    pub(crate) fn is_reading(&self, job: &ReadJob) -> bool {
        self.reading.contains(&(job.extent, job.extent_bytes))
    }

    /// An extent is being read.
    pub(crate) fn begin(&mut self, job: &ReadJob) {
        self.reading.push((job.extent, job.extent_bytes));
    }

    /// It is not any more.
    pub(crate) fn end(&mut self, job: &ReadJob) {
        let of_job = (job.extent, job.extent_bytes);
        if let Some(at) = self.reading.iter().position(|reading| *reading == of_job) {
            self.reading.swap_remove(at);
        }
    }

    /// Keeps what was read. The oldest go for it.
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

    /// Lets the extents go if no read has used one for long.
    pub(crate) fn tidy(&mut self, now: Monotonic) {
        if !self.kept.is_empty() && now.since(self.used) >= KEPT_FOR {
            self.kept.clear();
            self.held = 0;
        }
    }
}
