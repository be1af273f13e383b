//! The callbacks through which a caller rebuilds its state while the WAL is recovered.
//!
//! The WAL can hold several copies of one entry, because repairs and garbage collection write an entry again at the end
//! of the WAL. The newest copy is the one that counts.

use crate::scan::salvage::LostEntries;
use tidelog_types::{EntryMeta, Generation, Index, NodeId, PartitionId, Position};

/// Receives the WAL's contents in LSN order during recovery.
pub trait Replay {
    /// An entry that follows the partition's last entry.
    fn entry(&mut self, partition: PartitionId, meta: &EntryMeta, payload: &[u8]);
    /// A truncation, which removes every entry above `last_retained`.
    fn truncate(&mut self, partition: PartitionId, last_retained: Position);
    /// A new hard state.
    fn hard_state(&mut self, partition: PartitionId, generation: Generation, vote: Option<NodeId>);
    /// A range of corrupt entries. Either they follow the partition's last entry, or they are already in the log and
    /// only their newest copies are corrupt.
    fn corrupt(&mut self, partition: PartitionId, lost: LostEntries);
    /// The evidence that a crash has torn the entries from `first` to `last`, which [`Self::corrupt`] has reported as
    /// suspect: their batch was not proven durable, and was read without an error but failed its checksum. This follows
    /// all entries that reached the disk in that crash, so every entry after it was appended later. Some of the entries
    /// may have been truncated or repaired in between.
    fn torn(&mut self, partition: PartitionId, first: Position, last: Index) {
        let _ = (partition, first, last);
    }
    /// The intact header of a durable entry that follows the partition's last entry, and whose payload is corrupt.
    /// This is never called for a configuration entry, whose effect depends on its payload; for all other entries the
    /// header is enough to rebuild the replica's state. [`Self::corrupt`] reports the entry next.
    fn header_of_corrupt_entry(&mut self, partition: PartitionId, meta: &EntryMeta) {
        let _ = (partition, meta);
    }
    /// An intact copy of an entry that is already in the log. It repairs the entry if that was corrupt.
    fn moved(&mut self, partition: PartitionId, meta: &EntryMeta, payload: &[u8]);
    /// A lower bound on the high-water mark.
    fn high_water(&mut self, partition: PartitionId, mark: Index);
    /// The state of a partition, as the caller of [`crate::Wal::flush_with_checkpoint`] saved it in a checkpoint. All
    /// partitions of the checkpoint are reported first, followed by only the records after it.
    fn checkpoint(&mut self, partition: PartitionId, state: &[u8]);
    /// Entries for which the checkpoint has no location, because an earlier recovery found no intact copy. This follows
    /// the partition's [state](Self::checkpoint). The scrubber cannot find such entries again.
    fn still_corrupt(&mut self, partition: PartitionId, first: Index, last: Index, generation: Generation) {
        let _ = (partition, first, last, generation);
    }
    /// A new low-water mark at `first`.
    fn low_water(&mut self, partition: PartitionId, first: Index) {
        let _ = (partition, first);
    }
    /// The start of a new replica, which the configuration entry at `added_at` added to the partition. All earlier
    /// state is discarded, except the hard state.
    fn joined(&mut self, partition: PartitionId, added_at: Position) {
        let _ = added_at;
        self.truncate(partition, Position::ZERO);
    }
    /// The end of the replica that the configuration entry at `added_at` had added. All state is discarded, except the
    /// hard state.
    fn left(&mut self, partition: PartitionId, added_at: Position) {
        let _ = added_at;
        self.truncate(partition, Position::ZERO);
    }
    /// The replica that the configuration entry at `added_at` had added is no longer a member. Its entries stay in the
    /// WAL, so [`Self::low_water`], [`Self::moved`] and [`Self::corrupt`] may still be called for them.
    fn removed(&mut self, partition: PartitionId, added_at: Position) {
        let _ = (partition, added_at);
    }
    /// The creation metadata that was passed to [`crate::Wal::append_created`], or `None` if it is corrupt. This
    /// discards nothing, and may be reported more than once.
    fn created(&mut self, partition: PartitionId, metadata: Option<&[u8]>) {
        let _ = (partition, metadata);
    }
    /// The end of a deleted partition. All state is discarded, including the hard state.
    fn forgotten(&mut self, partition: PartitionId) {
        self.truncate(partition, Position::ZERO);
    }
    /// A snapshot point at the entry `start`. If `retains_entries`, the log contains that entry and retains the later
    /// ones; otherwise all earlier state is discarded, except the hard state. `payload` is what was passed to
    /// [`crate::Wal::append_snapshot_point`], or `None` if it is corrupt.
    fn snapshot_point(
        &mut self,
        partition: PartitionId,
        start: Position,
        retains_entries: bool,
        payload: Option<&[u8]>,
    ) {
        let _ = payload;
        if !retains_entries {
            self.truncate(partition, Position::ZERO);
        }
        self.low_water(partition, start.index.next());
    }
    /// A durable snapshot covers everything up to and including `last_covered`.
    fn snapshot_mark(&mut self, partition: PartitionId, last_covered: Position) {
        let _ = (partition, last_covered);
    }
    /// Whether recovery may continue. This is called once, after the last record and before the WAL is modified.
    ///
    /// Recovery then rewrites the WAL's tail into a new segment. An entry that is reported as certainly corrupt now may
    /// afterwards be only suspect. The loss would then go unnoticed, so a caller that needs such an entry and has no
    /// peer to repair it from must return `false` here.
    fn allows_recovery(&mut self) -> bool {
        true
    }
}
