//! The WAL's interface for the state of its disk: the caller reports the free space, and learns how much of it the WAL
//! uses, whether the disk is full, and which files cannot be accessed. [`super::space`] has the rules for a full disk.

use super::Wal;
use super::background::checkpoint::bytes_on_disk;
use super::bad_files::BadFile;
use super::space::SpaceUsage;
use crate::event::WalEvent;
use tidelog_io::Space;
use tidelog_types::{Monotonic, PartitionId};

impl Wal {
    /// Reports the file system's free space to the WAL. The caller queries it every few seconds.
    pub fn record_space(&mut self, space: Space) {
        self.shared.space.reported = Some(space);
        self.shared.idle_limits.expire();
    }

    /// Reports the size of the replica state that the caller expects to save in the next checkpoint. A caller whose
    /// state can grow by whole segments between two checkpoints must report it, because the WAL otherwise sizes its
    /// reserve from the last checkpoint.
    pub fn record_state_bytes(&mut self, bytes: u64) {
        // Small changes are ignored, so that they do not cost a round of housekeeping.
        if bytes.abs_diff(self.shared.space.state_bytes) >= self.shared.options.segment_bytes / 16 {
            self.shared.space.state_bytes = bytes;
            self.shared.idle_limits.expire();
        }
    }

    /// Makes the WAL leave `bytes` of its file system free, by counting the disk as full that much earlier. The caller
    /// needs them for files that let it release entries, such as snapshots.
    pub fn keep_free(&mut self, bytes: u64) {
        if std::mem::replace(&mut self.shared.space.kept_free_bytes, bytes) != bytes {
            self.shared.idle_limits.expire();
        }
    }

    /// Rejects entries before `until`, because a batch write ran out of space before the WAL was reopened. Otherwise
    /// the WAL would immediately fail and reopen again.
    pub fn reject_entries_until(&mut self, until: Monotonic) {
        self.shared.space.reject_until = until;
        self.shared.idle_limits.expire();
        self.update_fullness();
    }

    /// The file system's last reported free bytes, minus what new segments have allocated since. Returns `None` before
    /// the first report.
    pub fn free_bytes(&self) -> Option<u64> {
        self.shared.space.free_bytes()
    }

    /// About how many bytes of entries fit before the disk is full, without reclaiming anything. It is `u64::MAX` before
    /// the first report of the free space.
    pub fn room_on_disk(&self) -> u64 {
        let shared = &self.shared;
        let active_free_bytes = shared.active.header.end().0 - shared.growing.lsn.0;
        let Some(free_bytes) = shared.space.available_bytes() else { return u64::MAX };
        // Space for less than a segment is of no use.
        let new_segment_bytes = free_bytes - free_bytes % shared.options.segment_bytes;
        let total_bytes =
            new_segment_bytes.saturating_add(shared.allocator.ready_bytes() + active_free_bytes);
        if shared.is_full() {
            0
        } else {
            total_bytes.saturating_sub(shared.space.reserved_bytes(&shared.options))
        }
    }

    /// The amount of free space below which the WAL reclaims segments sooner, and may soon be unable to create another
    /// one.
    pub const fn needed_bytes(&self) -> u64 {
        self.shared.options.needed_bytes()
    }

    /// The current length of new segments, which is at most [`crate::Options::segment_bytes`].
    pub const fn segment_bytes(&self) -> u64 {
        self.shared.options.segment_bytes
    }

    /// The total size of the WAL's segments and sorted segments in bytes, including the prepared segments.
    pub fn disk_bytes(&self) -> u64 {
        self.shared.files.bytes() + self.shared.allocator.ready_bytes()
    }

    /// The estimated size of the records that a partition retains, in bytes. This call visits the partition's entire
    /// index.
    pub fn retained_bytes(&self, partition: PartitionId) -> u64 {
        let Some(log) = self.shared.partitions.get(partition) else { return 0 };
        let span_bytes = log.spans.iter().map(|span| u64::from(span.record_bytes));
        span_bytes.chain(log.refs.iter().map(|segment_ref| u64::from(segment_ref.bytes))).sum()
    }

    /// The bytes of memory that grow with the stored data: the segment table, and the index's pointers to old files.
    /// This call visits every partition and file.
    pub fn index_bytes(&self) -> usize {
        let ref_bytes = self.shared.partitions.iter().map(|(_, log)| log.refs.memory_bytes());
        ref_bytes.sum::<usize>() + self.shared.files.memory_bytes()
    }

    /// Whether entries are rejected because there is no space.
    pub const fn is_full(&self) -> bool {
        self.shared.is_full()
    }

    /// Whether the free space is less than a full set of prepared segments would take, or is exhausted.
    pub fn is_short_of_space(&self) -> bool {
        self.shared.is_tight()
    }

    /// The bytes of trimmed entries that each partition may retain for lagging replicas, or `None` if the disk has so
    /// much room that it sets no limit.
    pub fn lag_bytes_max(&self) -> Option<u64> {
        self.shared.disk_pressure().lag_bytes_max(self.shared.partitions.count())
    }

    /// Decides again whether the disk is full, and acts on a change.
    pub(super) fn update_fullness(&mut self) {
        let shared = &mut self.shared;
        let usage = SpaceUsage {
            file_bytes: shared.files.bytes(),
            active_free_bytes: shared.active.header.end().0 - shared.growing.lsn.0,
            ready_segments: shared.allocator.ready_count(),
            checkpoint_bytes: bytes_on_disk(shared, self.checkpoints.bytes().max(shared.space.state_bytes)),
        };
        let has_changed = shared.space.update(&shared.options, usage, shared.clock.now);
        shared.allocator.set_demand(shared.spare_demand());
        if has_changed && shared.is_full() {
            shared.events.push(WalEvent::Full);
            tidelog_types::Branch::DiskFull.mark();
            tracing::warn!(dir = %shared.options.dir.display(), "disk full: rejecting new entries");
            self.checkpoints.protect_reserve(shared);
        } else if has_changed {
            shared.events.push(WalEvent::SpaceAvailable);
            tidelog_types::Branch::SpaceAvailable.mark();
            tracing::info!(dir = %shared.options.dir.display(), "disk space is available again; accepting entries");
        }
    }

    /// Records that a spare could not be created.
    pub(crate) fn record_no_space(&mut self) {
        self.shared.space.mark_exhausted();
        self.update_fullness();
    }

    /// The files that this WAL has failed to open, read or delete, and for which retries still fail. The WAL works
    /// without them, but their space is not freed, and reads of their entries fail.
    pub fn bad_files(&self) -> impl ExactSizeIterator<Item = &BadFile> {
        self.shared.bad_files.iter()
    }

    /// Registers the inaccessible files that recovery found.
    pub(crate) fn add_bad_files(&mut self, files: &[BadFile]) {
        files.iter().for_each(|file| self.shared.record_bad_file(file.clone()));
    }
}
