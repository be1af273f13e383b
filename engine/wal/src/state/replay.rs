//! The replay: events from which a caller rebuilds its state while a WAL is opened.

use crate::scan::salvage::LostEntries;
use tidelog_types::{EntryMeta, Generation, Index, NodeId, PartitionId, Position};

/// A receiver of the WAL's contents, in LSN order, during an opening.
pub trait Replay {
    /// An entry that follows the partition's last one.
    fn entry(&mut self, partition: PartitionId, meta: &EntryMeta, payload: &[u8]);
    /// A truncation, which removes every entry above `keep`.
    fn truncate(&mut self, partition: PartitionId, keep: Position);
    /// A hard state: generation and vote.
    fn hard_state(&mut self, partition: PartitionId, generation: Generation, vote: Option<NodeId>);
    /// The bytes of entries are damaged. Either they follow the partition's last one, or they are in the log
    /// already and only their newest copies are damaged.
    fn damaged(&mut self, partition: PartitionId, lost: LostEntries);
    /// The intact header of a durable entry that follows the partition's last one, and whose payload is corrupt. The
    /// header holds all effects of the entry, so this is never a configuration. [`Self::damaged`] reports the entry next.
    fn header_of_corrupt_entry(&mut self, partition: PartitionId, meta: &EntryMeta) {
        let _ = (partition, meta);
    }
    /// A good copy of an entry that is already in the log. It repairs the entry if that was damaged.
    fn moved(&mut self, partition: PartitionId, meta: &EntryMeta, payload: &[u8]);
    /// A lower bound of the high-water mark.
    fn high_water(&mut self, partition: PartitionId, mark: Index);
    /// The state of a partition that the caller of [`crate::Wal::flush_saving`] saved. All partitions of a checkpoint
    /// come first, and then only the records after it.
    fn checkpoint(&mut self, partition: PartitionId, state: &[u8]);
    /// Entries below `first` are not kept any more.
    fn low_water(&mut self, partition: PartitionId, first: Index) {
        let _ = (partition, first);
    }
    /// The start of a new replica, which the entry `added` added to the partition. Everything earlier is discarded,
    /// except the hard state.
    fn joined(&mut self, partition: PartitionId, added: Position) {
        let _ = added;
        self.truncate(partition, Position::ZERO);
    }
    /// The end of the replica that the entry `added` had added. Everything is discarded, except the hard state.
    fn left(&mut self, partition: PartitionId, added: Position) {
        let _ = added;
        self.truncate(partition, Position::ZERO);
    }
    /// The removal of the replica that the entry `added` had added. Its entries stay in the WAL, and their marks,
    /// copies and damage are still replayed.
    fn removed(&mut self, partition: PartitionId, added: Position) {
        let _ = (partition, added);
    }
    /// The origin given to [`crate::Wal::append_created`], or `None` if it is damaged. It discards nothing, and may be
    /// repeated.
    fn created(&mut self, partition: PartitionId, origin: Option<&[u8]>) {
        let _ = (partition, origin);
    }
    /// The end of a deleted partition. Everything is discarded, including the hard state.
    fn forgotten(&mut self, partition: PartitionId) {
        self.truncate(partition, Position::ZERO);
    }
    /// The log now begins after the entry `start`. If `keeps`, the log has that entry and keeps the later ones;
    /// otherwise everything earlier is discarded, except the hard state. `base` is the payload given to
    /// [`crate::Wal::append_base`], or `None` if it is damaged.
    fn base(&mut self, partition: PartitionId, start: Position, keeps: bool, base: Option<&[u8]>) {
        let _ = base;
        if !keeps {
            self.truncate(partition, Position::ZERO);
        }
        self.low_water(partition, start.index.next());
    }
    /// A durable snapshot covers everything up to `covered`.
    fn snapshot_mark(&mut self, partition: PartitionId, covered: Position) {
        let _ = (partition, covered);
    }
    /// Whether the opening may go on. It asks once, after the last record and before it changes the WAL. Its rewrite can
    /// turn damaged entries into suspect ones, so a caller without peers must refuse here if it needs them.
    fn accepts(&mut self) -> bool {
        true
    }
}
