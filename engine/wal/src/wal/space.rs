//! Disk space management: which segments the WAL reserves for control records, and when it rejects entries.
//!
//! A disk counts as full when no further segment can be created and only the *reserve* of prepared segments is left:
//! - one for control records or the next recovery, and one for the recovery after that;
//! - up to two for segment rewrites, which fill them in order to free other segments;
//! - room for the checkpoints that free space, if they exceed the rest of the active segment.
//!
//! Until then, entries go into the rest of the active segment. [`DiskPressure`] defines the levels before the disk is
//! full. When space is *tight*, an entry may roll to another segment only if that leaves the reserve intact.
//!
//! The WAL does not query the file system itself. The caller does, and reports the result ([`Wal::record_space`]).

use super::Wal;
use super::background::checkpoint::bytes_on_disk;
use super::disk_pressure::DiskPressure;
use super::wal_core::WalCore;
use crate::event::WalEvent;
use crate::options::Options;
use crate::segment::allocator::{RESERVED_SEGMENTS, SpareDemand};
use tidelog_io::Space;
use tidelog_types::{Monotonic, PartitionId};

/// On a full disk, one over this number of the last segment available to entries is left for work that frees space.
const RECLAIM_SHARE_DIVISOR: u64 = 4;
/// The maximum number of segments reserved for segment rewrites. A smaller WAL reserves one for every
/// `SEGMENTS_PER_REWRITE_SPARE` segments that it has.
const REWRITE_SPARES_MAX: u64 = 2;
const SEGMENTS_PER_REWRITE_SPARE: u64 = 4;
/// The number of checkpoints that it takes to free a file. The WAL retains that many, and reserves room for as many
/// more.
const CHECKPOINTS_RESERVED: u64 = 2;

impl Options {
    /// The minimum disk space for the WAL to accept entries: the active segment, the next one, and the reserved ones.
    pub const fn disk_bytes_min(segment_bytes: u64) -> u64 {
        segment_bytes.saturating_mul(2 + RESERVED_SEGMENTS as u64)
    }
}

/// What the WAL knows about the free disk space.
#[derive(Debug, Default)]
pub(super) struct SpaceState {
    /// Whether entries are rejected.
    full: bool,
    /// Whether a spare could not be created.
    is_exhausted: bool,
    /// The last free-space figures that the caller reported.
    reported: Option<Space>,
    /// Entries are rejected until this time, because a batch write recently ran out of space.
    reject_until: Monotonic,
    /// The number of segments that are reserved in addition to [`RESERVED_SEGMENTS`].
    extra_reserve: usize,
    /// How many of those extra segments are for checkpoints.
    checkpoint_reserve: u64,
    /// The size of the replica state that the caller expects to save in the next checkpoint, in bytes.
    state_bytes: u64,
}

impl SpaceState {
    /// Records that a spare could not be created. Returns `true` if that was not known before.
    pub(super) fn mark_exhausted(&mut self) -> bool {
        !std::mem::replace(&mut self.is_exhausted, true)
    }

    /// The number of prepared segments that entries may not use on a tight disk.
    pub(super) const fn reserve(&self) -> usize {
        RESERVED_SEGMENTS + self.extra_reserve
    }

    /// Whether housekeeping may be skipped, because neither time nor new batches can change whether the disk is full.
    pub(super) const fn may_idle(&self) -> bool {
        !self.full && !self.is_exhausted
    }

    /// Deducts the size of new files from the free space, until the next report.
    pub(super) fn deduct(&mut self, bytes: u64) {
        if let Some(space) = &mut self.reported {
            space.free_bytes = space.free_bytes.saturating_sub(bytes);
        }
    }

    /// Whether the reported free space is below `bytes`.
    pub(super) fn is_below(&self, bytes: u64) -> bool {
        self.reported.is_some_and(|space| space.free_bytes < bytes)
    }

    /// The time until which entries are rejected because a batch write ran out of space, if that rejection is in
    /// effect.
    pub(super) fn rejection_deadline(&self, now: Monotonic) -> Option<Monotonic> {
        (self.full && self.reject_until > now).then_some(self.reject_until)
    }
}

impl WalCore {
    /// Whether entries are rejected because there is no space.
    pub(super) const fn is_full(&self) -> bool {
        self.space.full
    }

    /// The pressure on the disk, which decides how eagerly space is reclaimed.
    #[inline]
    pub(super) fn disk_pressure(&self) -> DiskPressure {
        let space = &self.space;
        let free = space.reported.map_or(u64::MAX, |space| space.free_bytes);
        let garbage = self.options.interleaved_budget.min(self.files.bytes() / 2);
        let growth = garbage + space.checkpoint_reserve * self.options.segment_bytes;
        DiskPressure::new(free, space.full || space.is_exhausted, self.needed_bytes(), growth)
    }

    /// Whether the free space is less than a full set of prepared segments would take.
    #[inline]
    pub(super) fn is_tight(&self) -> bool {
        self.disk_pressure().is_tight()
    }

    /// The bytes that a segment rewrite may allocate from the file system. It leaves half of the free space for
    /// appends.
    pub(super) fn rewrite_bytes_available(&self) -> u64 {
        match self.space.reported {
            Some(space) => (space.free_bytes / 2).saturating_sub(self.options.batch_bytes_max as u64 / 4),
            None if self.is_tight() => 0,
            None => u64::MAX,
        }
    }

    /// The state that determines how many spares the allocator maintains.
    pub(super) fn spare_demand(&self) -> SpareDemand {
        let budget = usize::try_from(self.options.interleaved_budget / self.options.segment_bytes);
        SpareDemand {
            live_segments: self.files.counts().0.min(budget.unwrap_or(usize::MAX)),
            is_tight: self.is_tight(),
            ready_min: if self.disk_pressure().is_short() { 1 + self.space.reserve() } else { 0 },
        }
    }

    /// The bytes that a full set of spares and one more segment would take.
    const fn needed_bytes(&self) -> u64 {
        let spares = self.options.spares;
        let spares = if spares > RESERVED_SEGMENTS { spares } else { RESERVED_SEGMENTS };
        (1 + spares) as u64 * self.options.segment_bytes
    }

    /// Decides whether the disk is full, by comparing the prepared segments with the reserve. `checkpoint_bytes` is the
    /// size of a checkpoint.
    pub(super) fn update_fullness(&mut self, checkpoint_bytes: u64) {
        let segment_bytes = self.options.segment_bytes;
        let checkpoint_bytes = bytes_on_disk(self, checkpoint_bytes.max(self.space.state_bytes));
        // The segments that the retained checkpoints occupy need no reserve. Otherwise a WAL without entries could stay
        // full.
        let checkpoint_segments =
            (CHECKPOINTS_RESERVED * checkpoint_bytes + segment_bytes / 2) / segment_bytes;
        let entry_segments = (self.files.bytes() / segment_bytes).saturating_sub(checkpoint_segments);
        let rewrite_reserve = REWRITE_SPARES_MAX.min(entry_segments / SEGMENTS_PER_REWRITE_SPARE);
        // A WAL that is large enough also reserves room for one more checkpoint, in case a restart interrupts one.
        let extra_checkpoints =
            u64::from(entry_segments * segment_bytes >= SEGMENTS_PER_REWRITE_SPARE * checkpoint_bytes);
        // Checkpoints that free space may also use the segments for control records, except for half of one.
        let checkpoint_reserve = ((CHECKPOINTS_RESERVED + extra_checkpoints) * checkpoint_bytes)
            .saturating_sub(segment_bytes / 2)
            / segment_bytes;
        self.space.checkpoint_reserve = checkpoint_reserve;
        self.space.extra_reserve = (rewrite_reserve + checkpoint_reserve) as usize; // only a few segments
        if self.allocator.ready_count() > self.space.reserve() {
            self.space.is_exhausted = false;
        }
        let is_rejecting = self.clock.now < self.space.reject_until;
        let full = is_rejecting || self.space.is_exhausted && !self.accepts_without_spare(checkpoint_bytes);
        if full != self.space.full {
            self.set_full(full);
        }
        self.allocator.set_demand(self.spare_demand());
    }

    /// Whether entries are still accepted although no further segment can be created.
    fn accepts_without_spare(&self, checkpoint_bytes: u64) -> bool {
        // The rest of the active segment must hold a batch of any size, and then the work that frees space: trims, and
        // two checkpoints as far as the reserve has no room for them.
        let remaining = self.active.header.end().0 - self.growing.lsn.0;
        let batch_bytes_max = self.options.batch_bytes_max as u64;
        let reserved = self.space.checkpoint_reserve * self.options.segment_bytes;
        let checkpoints_bytes = (CHECKPOINTS_RESERVED * checkpoint_bytes).saturating_sub(reserved);
        let reclaim_bytes = checkpoints_bytes
            .max(self.options.segment_bytes / RECLAIM_SHARE_DIVISOR)
            .max(2 * batch_bytes_max);
        remaining >= batch_bytes_max + reclaim_bytes && self.allocator.ready_count() >= self.space.reserve()
    }

    fn set_full(&mut self, full: bool) {
        self.space.full = full;
        if full {
            self.events.push(WalEvent::Full);
            tracing::warn!(dir = %self.options.dir.display(), "disk full: rejecting new entries");
        } else {
            self.events.push(WalEvent::SpaceAvailable);
            tracing::info!(dir = %self.options.dir.display(), "disk space is available again; accepting entries");
        }
    }
}

impl Wal {
    /// Reports the file system's free space to the WAL. The caller queries it every few seconds.
    pub fn record_space(&mut self, space: Space) {
        self.core.space.reported = Some(space);
        self.core.idle_limits.expire();
    }

    /// Reports the size of the replica state that the caller expects to save in the next checkpoint. A caller whose
    /// state can grow by whole segments between two checkpoints must report it, because the WAL otherwise sizes its
    /// reserve from the last checkpoint.
    pub fn record_state_bytes(&mut self, bytes: u64) {
        // Small changes are ignored, so that they do not cost a round of housekeeping.
        if bytes.abs_diff(self.core.space.state_bytes) >= self.core.options.segment_bytes / 16 {
            self.core.space.state_bytes = bytes;
            self.core.idle_limits.expire();
        }
    }

    /// Rejects entries before `until`, because a batch write ran out of space before the WAL was reopened. Otherwise
    /// the WAL would immediately fail and reopen again.
    pub fn reject_entries_until(&mut self, until: Monotonic) {
        self.core.space.reject_until = until;
        self.core.idle_limits.expire();
        self.update_fullness();
    }

    /// The file system's last reported free bytes, minus what new segments have allocated since. Returns `None` before
    /// the first report.
    pub fn free_bytes(&self) -> Option<u64> {
        self.core.space.reported.map(|space| space.free_bytes)
    }

    /// The amount of free space below which the WAL reclaims segments sooner, and may soon be unable to create another
    /// one.
    pub const fn needed_bytes(&self) -> u64 {
        self.core.needed_bytes()
    }

    /// The total size of the WAL's segments and sorted segments in bytes, including the prepared segments.
    pub fn disk_bytes(&self) -> u64 {
        self.core.files.bytes() + self.core.allocator.ready_bytes()
    }

    /// The estimated size of the records that a partition retains, in bytes. This call visits the partition's entire
    /// index.
    pub fn retained_bytes(&self, partition: PartitionId) -> u64 {
        let Some(log) = self.core.partitions.get(partition) else { return 0 };
        let recent = log.spans.iter().map(|span| u64::from(span.record_bytes));
        recent.chain(log.refs.iter().map(|old| u64::from(old.bytes))).sum()
    }

    /// The bytes of memory that grow with the stored data: the index refs and the segment table. This call visits all
    /// of them.
    pub fn index_bytes(&self) -> usize {
        let refs = self.core.partitions.iter().map(|(_, log)| log.refs.memory_bytes());
        refs.sum::<usize>() + self.core.files.memory_bytes()
    }

    /// Whether entries are rejected because there is no space.
    pub const fn is_full(&self) -> bool {
        self.core.is_full()
    }

    /// Whether the free space is less than a full set of prepared segments would take, or is exhausted.
    pub fn is_short_of_space(&self) -> bool {
        self.core.is_tight()
    }

    /// The bytes of trimmed entries that each partition may retain for lagging replicas, or `None` if the disk has so
    /// much room that it sets no limit.
    pub fn lag_bytes_max(&self) -> Option<u64> {
        self.core.disk_pressure().lag_bytes_max(self.core.partitions.count())
    }

    pub(super) fn update_fullness(&mut self) {
        let was_full = self.core.is_full();
        self.core.update_fullness(self.checkpoints.bytes());
        if self.core.is_full() && !was_full {
            self.checkpoints.protect_reserve(&mut self.core);
        }
    }

    /// Records that a spare could not be created.
    pub(crate) fn record_no_space(&mut self) {
        self.core.space.mark_exhausted();
        self.update_fullness();
    }
}
