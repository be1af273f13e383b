//! Disk space: which segments the WAL reserves for control records, and when it refuses entries.
//!
//! A disk counts as full when no further segment could be created and only the *reserve* of prepared segments is left:
//! - one for control records or the next opening, and one for the opening after that;
//! - up to two for passes, which fill them to free others;
//! - room for the checkpoints that free space, if they exceed the rest of the active segment.
//!
//! Until then entries go into the rest of the active segment. [`DiskPressure`] has the levels before that. When space is
//! *tight*, an entry rolls to another segment only if the reserve remains.
//!
//! The WAL does not query the file system itself. The caller does, and reports the result ([`Wal::note_space`]).

use super::Wal;
use super::background::checkpoint::bytes_on_disk;
use super::disk_pressure::DiskPressure;
use super::wal_core::WalCore;
use crate::event::WalEvent;
use crate::options::Options;
use crate::segment::allocator::{Pressure, RESERVED_SEGMENTS};
use tidelog_io::Space;
use tidelog_types::{Monotonic, PartitionId};

/// On a full disk, one part in this many of the last segment open to entries is left for work that frees space.
const OWN_PART: u64 = 4;
/// Maximum segments that are reserved for passes. A smaller WAL has one for every `SEGMENTS_PER_PASS_SPARE` of its own.
const PASS_SPARES_MAX: u64 = 2;
const SEGMENTS_PER_PASS_SPARE: u64 = 4;
/// The number of checkpoints that it takes to free a file. The WAL keeps as many, and reserves room for as many more.
const CHECKPOINTS_RESERVED: u64 = 2;

impl Options {
    /// The minimum disk space for the WAL to accept entries: the active segment, the next one, and the reserved ones.
    pub const fn least_bytes(segment_bytes: u64) -> u64 {
        segment_bytes.saturating_mul(2 + RESERVED_SEGMENTS as u64)
    }
}

/// The WAL's knowledge of the free disk space.
#[derive(Debug, Default)]
pub(super) struct SpaceLevel {
    /// Whether entries are refused.
    full: bool,
    /// Whether a spare could not be created.
    no_space: bool,
    /// The file system's last report.
    reported: Option<Space>,
    /// Entries are refused until this time, because a batch recently found no space.
    doubted_until: Monotonic,
    /// The segments that are reserved beyond [`RESERVED_SEGMENTS`].
    further_reserve: usize,
    /// The segments of that reserve which are for checkpoints.
    for_checkpoints: u64,
    /// The bytes that the caller expects to save in the next checkpoint.
    state_bytes: u64,
}

impl SpaceLevel {
    /// Notes that a spare could not be created. Returns `true` if that is new.
    pub(super) fn note_exhausted(&mut self) -> bool {
        !std::mem::replace(&mut self.no_space, true)
    }

    /// The number of prepared segments that entries leave on a tight disk.
    pub(super) const fn reserve(&self) -> usize {
        RESERVED_SEGMENTS + self.further_reserve
    }

    /// Whether neither time nor batches can change the disk's fullness.
    pub(super) const fn may_idle(&self) -> bool {
        !self.full && !self.no_space
    }

    /// Deducts the bytes of new files from the free space, until the next report.
    pub(super) fn deduct(&mut self, bytes: u64) {
        if let Some(space) = &mut self.reported {
            space.free_bytes = space.free_bytes.saturating_sub(bytes);
        }
    }

    /// Whether the reported free space is below `bytes`.
    pub(super) fn is_below(&self, bytes: u64) -> bool {
        self.reported.is_some_and(|space| space.free_bytes < bytes)
    }

    /// The end of the refusal of entries that a batch without space has caused, if it is in force.
    pub(super) fn refusal_deadline(&self, now: Monotonic) -> Option<Monotonic> {
        (self.full && self.doubted_until > now).then_some(self.doubted_until)
    }
}

impl WalCore {
    /// Whether entries are refused because there is no space.
    pub(super) const fn is_full(&self) -> bool {
        self.space.full
    }

    /// The pressure on the disk, which decides how eagerly space is reclaimed.
    #[inline]
    pub(super) fn disk_pressure(&self) -> DiskPressure {
        let space = &self.space;
        let free = space.reported.map_or(u64::MAX, |space| space.free_bytes);
        let garbage = self.options.log_bytes_target.min(self.files.bytes() / 2);
        let growth = garbage + space.for_checkpoints * self.options.segment_bytes;
        DiskPressure::new(free, space.full || space.no_space, self.needed_bytes(), growth)
    }

    /// Whether the free space is less than a full set of prepared segments would take.
    #[inline]
    pub(super) fn is_tight(&self) -> bool {
        self.disk_pressure().is_tight()
    }

    /// The bytes that a pass may take from the file system. It leaves half of them to the traffic.
    pub(super) fn room_for_files(&self) -> u64 {
        match self.space.reported {
            Some(space) => (space.free_bytes / 2).saturating_sub(self.options.batch_bytes_max as u64 / 4),
            None if self.is_tight() => 0,
            None => u64::MAX,
        }
    }

    /// The facts that decide how many spares there are.
    pub(super) fn pressure(&self) -> Pressure {
        let budget = usize::try_from(self.options.log_bytes_target / self.options.segment_bytes);
        Pressure {
            live: self.files.counts().0.min(budget.unwrap_or(usize::MAX)),
            tight: self.is_tight(),
            least: if self.disk_pressure().is_short() { 1 + self.space.reserve() } else { 0 },
        }
    }

    /// The bytes that a full set of spares and one more segment would take.
    const fn needed_bytes(&self) -> u64 {
        let spares = self.options.spares;
        let spares = if spares > RESERVED_SEGMENTS { spares } else { RESERVED_SEGMENTS };
        (1 + spares) as u64 * self.options.segment_bytes
    }

    /// Decides whether the disk is full, by comparing the prepared segments with those that control records need.
    /// `checkpoint_bytes` is the length of a checkpoint.
    pub(super) fn update_fullness(&mut self, checkpoint_bytes: u64) {
        let segment = self.options.segment_bytes;
        let checkpoint_bytes = bytes_on_disk(self, checkpoint_bytes.max(self.space.state_bytes));
        // The segments of the checkpoints that are kept need no reserve, or a WAL without entries could stay full.
        let kept = (CHECKPOINTS_RESERVED * checkpoint_bytes + segment / 2) / segment;
        let with_entries = (self.files.bytes() / segment).saturating_sub(kept);
        let for_passes = PASS_SPARES_MAX.min(with_entries / SEGMENTS_PER_PASS_SPARE);
        // A WAL that can afford it also has room for a checkpoint that a restart interrupts.
        let interrupted = u64::from(with_entries * segment >= SEGMENTS_PER_PASS_SPARE * checkpoint_bytes);
        // Checkpoints that free space may also use the segments for control records, except for half of one.
        let for_checkpoints =
            ((CHECKPOINTS_RESERVED + interrupted) * checkpoint_bytes).saturating_sub(segment / 2) / segment;
        self.space.for_checkpoints = for_checkpoints;
        self.space.further_reserve = (for_passes + for_checkpoints) as usize; // a few
        if self.segments.ready() > self.space.reserve() {
            self.space.no_space = false;
        }
        let doubted = self.clock.now < self.space.doubted_until;
        let full = doubted || self.space.no_space && !self.accepts_without_spare(checkpoint_bytes);
        if full != self.space.full {
            self.set_full(full);
        }
        self.segments.set_pressure(self.pressure());
    }

    /// Whether entries are taken although no further segment can be created.
    fn accepts_without_spare(&self, checkpoint_bytes: u64) -> bool {
        // The rest of the active segment must hold a batch of any size, and then the work that frees space: two
        // checkpoints, as far as the reserve has no room for them, and trims.
        let left = self.active.header.end().0 - self.growing.lsn.0;
        let batch = self.options.batch_bytes_max as u64;
        let reserved = self.space.for_checkpoints * self.options.segment_bytes;
        let checkpoints = (CHECKPOINTS_RESERVED * checkpoint_bytes).saturating_sub(reserved);
        let own = checkpoints.max(self.options.segment_bytes / OWN_PART).max(2 * batch);
        left >= batch + own && self.segments.ready() >= self.space.reserve()
    }

    #[cold]
    fn set_full(&mut self, full: bool) {
        self.space.full = full;
        if full {
            self.events.push(WalEvent::Full);
            tracing::warn!(dir = %self.options.dir.display(), "disk full: entries are refused");
        } else {
            self.events.push(WalEvent::SpaceBack);
            tracing::info!(dir = %self.options.dir.display(), "there is space again");
        }
    }
}

impl Wal {
    /// Records the file system's space. The caller queries it every few seconds.
    pub fn note_space(&mut self, space: Space) {
        self.core.space.reported = Some(space);
        self.core.idle_limits.end();
    }

    /// Records the bytes that the caller expects to save in the next checkpoint. A caller whose state can grow by segments
    /// between two checkpoints must report it, because the WAL otherwise sizes its reserve by the last checkpoint.
    pub fn note_state_bytes(&mut self, bytes: u64) {
        // Small changes are ignored, so that they do not cost a round of housekeeping.
        if bytes.abs_diff(self.core.space.state_bytes) >= self.core.options.segment_bytes / 16 {
            self.core.space.state_bytes = bytes;
            self.core.idle_limits.end();
        }
    }

    /// Refuses entries before `until`, because a batch found no space before this opening. Otherwise the WAL would fail
    /// and reopen again at once.
    pub fn refuse_entries_until(&mut self, until: Monotonic) {
        self.core.space.doubted_until = until;
        self.core.idle_limits.end();
        self.update_fullness();
    }

    /// The file system's last reported free bytes, less what new segments took since. Returns `None` before the first
    /// report.
    pub fn free_bytes(&self) -> Option<u64> {
        self.core.space.reported.map(|space| space.free_bytes)
    }

    /// The free bytes below which the WAL reclaims segments sooner, and may soon find no space for another one.
    pub const fn needed_bytes(&self) -> u64 {
        self.core.needed_bytes()
    }

    /// Bytes of the WAL's segments and sorted files, including the prepared segments.
    pub fn disk_bytes(&self) -> u64 {
        self.core.files.bytes() + self.core.segments.ready_bytes()
    }

    /// The estimated bytes of the records that a partition keeps. The call visits its whole index.
    pub fn kept_bytes(&self, partition: PartitionId) -> u64 {
        let Some(log) = self.core.partitions.get(partition) else { return 0 };
        let recent = log.spans.iter().map(|span| u64::from(span.held));
        recent.chain(log.refs.iter().map(|old| u64::from(old.bytes))).sum()
    }

    /// Bytes of memory that grow with the stored data: the refs, and the table of files. The call visits all of them.
    pub fn index_bytes(&self) -> usize {
        let refs = self.core.partitions.iter().map(|(_, log)| log.refs.memory_bytes());
        refs.sum::<usize>() + self.core.files.memory_bytes()
    }

    /// Whether entries are refused because there is no space.
    pub const fn is_full(&self) -> bool {
        self.core.is_full()
    }

    /// Whether there is less space than the next prepared segments would take, or none.
    pub fn is_short_of_space(&self) -> bool {
        self.core.is_tight()
    }

    /// The bytes of trimmed entries that each partition may keep for replicas that lag, or `None` if the disk has so much
    /// room that it sets no limit.
    pub fn lag_bytes_max(&self) -> Option<u64> {
        self.core.disk_pressure().lag_bytes_max(self.core.partitions.count())
    }

    pub(super) fn update_fullness(&mut self) {
        let was_full = self.core.is_full();
        self.core.update_fullness(self.checkpoints.bytes());
        if self.core.is_full() && !was_full {
            self.checkpoints.spare_reserve(&mut self.core);
        }
    }

    /// Notes that a spare could not be made.
    pub(crate) fn note_no_space(&mut self) {
        self.core.space.note_exhausted();
        self.update_fullness();
    }
}
