//! The replay: events from which a caller rebuilds its state while a log is opened.

use crate::scan::salvage::Lost;
use tidelog_types::{EntryMeta, Generation, Index, NodeId, PartitionId, Position};

/// Learns what the log holds, in LSN order, while it is opened.
pub trait Replay {
    /// An entry; it follows the partition's last one.
    fn entry(&mut self, partition: PartitionId, meta: &EntryMeta, payload: &[u8]);
    /// Every entry above `keep` is gone.
    fn cut(&mut self, partition: PartitionId, keep: Position);
    /// Generation and vote.
    fn promise(&mut self, partition: PartitionId, generation: Generation, vote: Option<NodeId>);
    /// The bytes of entries are damaged. Either they follow the partition's last one, or they are in the log
    /// already and only their newest copies are damaged.
    fn damaged(&mut self, partition: PartitionId, lost: Lost);
    /// A good copy of an entry that is in the log already: if it was damaged, it is not any more.
    fn moved(&mut self, partition: PartitionId, meta: &EntryMeta, payload: &[u8]);
    /// The high-water mark was at least here.
    fn high_water(&mut self, partition: PartitionId, mark: Index);
    /// What the caller of [`crate::Wal::flush_saving`] saved of a partition. All partitions of a checkpoint
    /// come first; then only what lies behind it.
    fn checkpoint(&mut self, partition: PartitionId, state: &[u8]);
    /// Entries below `first` are not kept any more.
    fn low_water(&mut self, partition: PartitionId, first: Index) {
        let _ = (partition, first);
    }
    /// A replica begins that the entry `added` added to the partition: everything before is
    /// gone, but for the promise.
    fn joined(&mut self, partition: PartitionId, added: Position) {
        let _ = added;
        self.cut(partition, Position::ZERO);
    }
    /// The partition does not have the replica any more that the entry `added` had added: everything is gone, but for
    /// the promise.
    fn left(&mut self, partition: PartitionId, added: Position) {
        let _ = added;
        self.cut(partition, Position::ZERO);
    }
    /// The same, but the entries stay in the log. Their marks, copies and damage are still replayed.
    fn removed(&mut self, partition: PartitionId, added: Position) {
        let _ = (partition, added);
    }
    /// The log begins behind the entry `start`. `keeps`: it has that entry, and what lies behind it stays;
    /// otherwise everything before is gone, but for the promise. `base`: what was handed to
    /// [`crate::Wal::append_base`]; none if its bytes are damaged.
    fn base(&mut self, partition: PartitionId, start: Position, keeps: bool, base: Option<&[u8]>) {
        let _ = base;
        if !keeps {
            self.cut(partition, Position::ZERO);
        }
        self.low_water(partition, start.index.next());
    }
    /// A durable snapshot covers everything up to `covered`.
    fn snapshot_mark(&mut self, partition: PartitionId, covered: Position) {
        let _ = (partition, covered);
    }
}
