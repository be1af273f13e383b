//! Disk space management: which segments the WAL reserves for control records, and when it rejects entries.
//!
//! A disk counts as full when no further segment can be created and only the reserve of prepared segments is left:
//! - one for control records or the next recovery, and one for the recovery after that;
//! - up to two for segment rewrites, which fill them in order to free other segments;
//! - room for the checkpoints that free space, if they exceed the rest of the active segment.
//!
//! Until then, entries go into the rest of the active segment. [`DiskPressure`] defines the levels before the disk is
//! full. When space is tight, an entry may roll to another segment only if that leaves the reserve intact.
//!
//! The WAL does not query the file system itself. The caller does, and reports the result
//! ([`crate::Wal::record_space`]).

use crate::options::Options;
use crate::segment::allocator::RESERVED_SEGMENTS;
use crate::wal::disk_pressure::DiskPressure;
use tidelog_io::Space;
use tidelog_types::Monotonic;

/// On a full disk, entries leave at least the segment size divided by this number free in the active segment, for work
/// that frees space.
const RECLAIM_SHARE_DIVISOR: u64 = 4;
/// The maximum number of segments reserved for segment rewrites. A smaller WAL reserves one for every
/// `SEGMENTS_PER_REWRITE_SPARE` segments that it has.
const REWRITE_SPARES_MAX: u64 = 2;
const SEGMENTS_PER_REWRITE_SPARE: u64 = 4;
/// The number of checkpoints that must be written before a file can be freed. The WAL retains that many checkpoints,
/// and reserves room for the same number of new ones.
const CHECKPOINTS_RESERVED: u64 = 2;

impl Options {
    /// The minimum disk space for the WAL to accept entries: the active segment, the next one, and the reserved ones.
    pub const fn disk_bytes_min(segment_bytes: u64) -> u64 {
        segment_bytes.saturating_mul(2 + RESERVED_SEGMENTS as u64)
    }

    /// The bytes that a full set of spares and one more segment would take.
    pub(super) const fn needed_bytes(&self) -> u64 {
        let spares = self.spares;
        let spares = if spares > RESERVED_SEGMENTS { spares } else { RESERVED_SEGMENTS };
        (1 + spares) as u64 * self.segment_bytes
    }
}

/// What the WAL knows about the free disk space.
#[derive(Debug, Default)]
pub(super) struct SpaceState {
    /// Whether entries are rejected.
    is_full: bool,
    /// Whether a spare could not be created.
    is_exhausted: bool,
    /// The last free-space figures that the caller reported.
    pub(super) reported: Option<Space>,
    /// Entries are rejected until this time, because a batch write recently ran out of space.
    pub(super) reject_until: Monotonic,
    /// The number of segments that are reserved in addition to [`RESERVED_SEGMENTS`].
    extra_reserve: usize,
    /// How many of those extra segments are for checkpoints.
    checkpoint_reserve: u64,
    /// The size of the replica state that the caller expects to save in the next checkpoint, in bytes.
    pub(super) state_bytes: u64,
    /// The free space that the caller needs for its own files, in bytes.
    pub(super) kept_free_bytes: u64,
}

/// The space that the WAL occupies and has prepared, which determines whether the disk is full.
#[derive(Clone, Copy, Debug)]
pub(super) struct SpaceUsage {
    /// The total size of the segments and sorted segments that are in use.
    pub(super) file_bytes: u64,
    /// The unwritten rest of the active segment.
    pub(super) active_free_bytes: u64,
    /// The number of prepared segments.
    pub(super) ready_segments: usize,
    /// The space that the next checkpoint is expected to take on disk.
    pub(super) checkpoint_bytes: u64,
}

impl SpaceState {
    /// Whether entries are rejected because there is no space.
    pub(super) const fn is_full(&self) -> bool {
        self.is_full
    }

    /// The pressure on the disk of a WAL whose files take `file_bytes`.
    #[inline]
    pub(super) fn pressure(&self, options: &Options, file_bytes: u64) -> DiskPressure {
        let free_bytes = self.available_bytes().unwrap_or(u64::MAX);
        // Without retaining more entries, the WAL may still grow by the garbage that builds up under load, and by its
        // next checkpoints.
        let garbage_bytes = options.interleaved_budget.min(file_bytes / 2);
        let growth_bytes = garbage_bytes + self.checkpoint_reserve * options.segment_bytes;
        DiskPressure::new(free_bytes, self.is_full || self.is_exhausted, options.needed_bytes(), growth_bytes)
    }

    /// Decides whether the disk is full, by comparing the prepared segments with the reserve. Returns whether that has
    /// changed.
    pub(super) fn update(&mut self, options: &Options, usage: SpaceUsage, now: Monotonic) -> bool {
        let segment_bytes = options.segment_bytes;
        let checkpoint_bytes = usage.checkpoint_bytes;
        // The segments that the retained checkpoints occupy need no reserve. Otherwise a WAL without entries could stay
        // full.
        let checkpoint_segments =
            (CHECKPOINTS_RESERVED * checkpoint_bytes + segment_bytes / 2) / segment_bytes;
        let entry_segments = (usage.file_bytes / segment_bytes).saturating_sub(checkpoint_segments);
        let rewrite_reserve = REWRITE_SPARES_MAX.min(entry_segments / SEGMENTS_PER_REWRITE_SPARE);
        // A WAL that is large enough also reserves room for one more checkpoint, in case a restart interrupts one.
        let extra_checkpoints =
            u64::from(entry_segments * segment_bytes >= SEGMENTS_PER_REWRITE_SPARE * checkpoint_bytes);
        // Checkpoints that free space may also use the segments for control records, except for half of one.
        let checkpoint_reserve = ((CHECKPOINTS_RESERVED + extra_checkpoints) * checkpoint_bytes)
            .saturating_sub(segment_bytes / 2)
            / segment_bytes;
        self.checkpoint_reserve = checkpoint_reserve;
        self.extra_reserve = (rewrite_reserve + checkpoint_reserve) as usize; // only a few segments
        if usage.ready_segments > self.reserve() {
            self.is_exhausted = false;
        } else if self.is_held_back(options) {
            self.is_exhausted = true;
        }
        let is_rejecting = now < self.reject_until;
        let is_full = is_rejecting || self.is_exhausted && !self.accepts_without_spare(options, usage);
        std::mem::replace(&mut self.is_full, is_full) != is_full
    }

    /// Whether entries are still accepted although no further segment can be created.
    fn accepts_without_spare(&self, options: &Options, usage: SpaceUsage) -> bool {
        // The rest of the active segment must hold a batch of any size, and then the work that frees space: trims, and
        // two checkpoints as far as the reserve has no room for them.
        let batch_bytes_max = options.batch_bytes_max as u64;
        let reserved_bytes = self.checkpoint_reserve * options.segment_bytes;
        let checkpoints_bytes =
            (CHECKPOINTS_RESERVED * usage.checkpoint_bytes).saturating_sub(reserved_bytes);
        let reclaim_bytes =
            checkpoints_bytes.max(options.segment_bytes / RECLAIM_SHARE_DIVISOR).max(2 * batch_bytes_max);
        usage.active_free_bytes >= batch_bytes_max + reclaim_bytes && usage.ready_segments >= self.reserve()
    }

    /// The free space that was last reported, minus the size of the files that were created since.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        self.reported.map(|space| space.free_bytes)
    }

    /// The part of the free space that the WAL may take.
    pub(super) fn available_bytes(&self) -> Option<u64> {
        self.free_bytes().map(|bytes| bytes.saturating_sub(self.kept_free_bytes))
    }

    /// Whether a further segment would take space that the caller needs. Only the reserve is then replenished.
    pub(super) fn is_held_back(&self, options: &Options) -> bool {
        self.kept_free_bytes > 0 && self.available_bytes().is_some_and(|bytes| bytes < options.segment_bytes)
    }

    /// Records that a spare could not be created. Returns `true` if that was not known before.
    pub(super) fn mark_exhausted(&mut self) -> bool {
        !std::mem::replace(&mut self.is_exhausted, true)
    }

    /// The number of prepared segments that entries may not use on a tight disk.
    pub(super) const fn reserve(&self) -> usize {
        RESERVED_SEGMENTS + self.extra_reserve
    }

    /// About the bytes of prepared space that entries may not use: the reserve, and the end of the active segment.
    pub(super) const fn reserved_bytes(&self, options: &Options) -> u64 {
        self.reserve() as u64 * options.segment_bytes + options.segment_bytes / RECLAIM_SHARE_DIVISOR
    }

    /// Whether housekeeping may be skipped, because neither time nor new batches can change whether the disk is full.
    pub(super) const fn may_idle(&self) -> bool {
        !self.is_full && !self.is_exhausted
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
        (self.is_full && self.reject_until > now).then_some(self.reject_until)
    }
}
