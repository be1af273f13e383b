//! The write side of recovery: a new WAL epoch adopts the replayed state, and takes the records that recovery rewrites.
//!
//! [`EpochWriter`] puts those records into the growing batch like any others, and updates the index with their new
//! LSNs. They count as control records, so they may use the whole batch. None of this takes effect until the last batch
//! of the recovery is durable.
//!
//! The writer does not know which records are rewritten, or what to do if a record does not fit.
//! [`super::new_epoch`] decides both.

use crate::batch::builder::RecordPlacement;
use crate::batch::layout::{RecordClass, RecordShape};
use crate::batch::spans::EntrySpan;
use crate::index::span::SearchKeys;
use crate::scan::disk::BlockingDisk;
use crate::scan::salvage::lost_entries_range;
use crate::segment::allocator::SegmentAllocator;
use crate::segment::end_mark::EndMark;
use crate::state::checkpoint::StoredCheckpoint;
use crate::state::log_state::ReplayedState;
use crate::wal::Wal;
use std::collections::BTreeSet;
use std::path::PathBuf;
use tidelog_io::IoError;
use tidelog_types::{Generation, Index, Lsn, NodeId, PartitionId, Position, RecordHeader, RecordKind};

/// The operations that only recovery may perform on a WAL, before that WAL is put into use.
pub(super) struct EpochWriter<'a>(&'a mut Wal);

impl<'a> EpochWriter<'a> {
    pub(super) fn new(wal: &'a mut Wal) -> EpochWriter<'a> {
        EpochWriter(wal)
    }

    /// The WAL that is being written, for queries.
    pub(super) fn wal(&self) -> &Wal {
        self.0
    }

    /// Adopts the state replayed up to `end`, and the retained checkpoints. `replayed_bytes` is the total size of the
    /// replayed batches. Returns the segments after `end`, which are removed once their records have been rewritten.
    pub(super) fn adopt(
        &mut self,
        state: ReplayedState,
        (newest, older): (Option<StoredCheckpoint>, Option<StoredCheckpoint>),
        end: Lsn,
        replayed_bytes: u64,
    ) -> Vec<Lsn> {
        let later_segments =
            state.files.segments().map(|(base, _)| base).filter(|base| *base >= end).collect();
        self.0.checkpoints.restore(newest, older, self.0.shared.growing.lsn, replayed_bytes);
        (self.0.shared.partitions, self.0.shared.catalog_mark) = (state.partitions, state.catalog_mark);
        self.0.shared.files.adopt(state.files, end);
        self.0.shared.files.set_written_end(end);
        later_segments
    }

    /// Adopts the end mark that is in the directory, which the next clean close replaces.
    pub(super) fn adopt_end_mark(&mut self, mark: Option<EndMark>) {
        self.0.shared.end_mark.previous = mark;
    }

    /// The allocator that prepares further segments.
    pub(super) fn allocator(&mut self) -> &mut SegmentAllocator {
        &mut self.0.shared.allocator
    }

    /// Rolls to the next segment if it is ready. Otherwise the error is the LSN at which that segment should begin.
    pub(super) fn roll_segment(&mut self) -> Result<(), Lsn> {
        if self.0.shared.roll() { Ok(()) } else { Err(self.0.shared.active.header.end()) }
    }

    /// Removes a partition's entries above `last_kept` from the index, because they are about to be rewritten.
    /// `generation` is the generation of the entry at `last_kept`, if it is known.
    pub(super) fn rewind_index(
        &mut self,
        partition: PartitionId,
        last_kept: Index,
        generation: Option<Generation>,
    ) {
        let shared = &mut self.0.shared;
        if let Some(log) = shared.partitions.get_mut(partition) {
            let generation = generation.or_else(|| log.generation_at(last_kept)).unwrap_or_default();
            log.truncate(Position::new(last_kept, generation), &mut shared.files);
        }
    }

    /// The partitions that have ever had an entry in this WAL.
    pub(super) fn partitions_with_entries(&self) -> BTreeSet<PartitionId> {
        self.0
            .shared
            .partitions
            .iter()
            .filter(|(_, log)| log.last.index > Index::ZERO)
            .map(|(id, _)| id)
            .collect()
    }

    fn plan_rewrite(&self, shapes: &[RecordShape]) -> Option<RecordPlacement> {
        self.0.shared.growing.plan(shapes.iter().copied(), shapes.len(), RecordClass::Control)
    }

    /// Rewrites a record unchanged. Returns `false` if the batch has no room for it.
    pub(super) fn rewrite_record(&mut self, record: &RecordHeader, encoded: &[u8]) -> bool {
        let shape = RecordShape::of(record);
        let Some(plan) = self.plan_rewrite(&[shape]) else { return false };
        let shared = &mut self.0.shared;
        shared.growing.apply_plan(plan);
        let batch_lsn = shared.growing.lsn;
        // Replay has applied these records already, and they must not create a partition.
        if matches!(record.kind, RecordKind::Forget | RecordKind::CatalogMark) {
            shared.growing.put_control(record);
            return true;
        }
        let log = shared.partitions.get_or_create(record.partition);
        if record.kind.is_entry() {
            let offset = shared.growing.put_encoded(encoded, shape);
            let record_lsn = batch_lsn.plus(offset as u64);
            log.append(
                record.position(),
                SearchKeys::of(record),
                record_lsn,
                encoded.len() as u32,
                batch_lsn,
                &mut shared.files,
            );
            let RecordHeader { partition, generation, index, kind, .. } = *record;
            let span = EntrySpan { partition, generation, index, offset, kind };
            shared.growing.add_entry_span(log, &span);
            return true;
        }
        match record.kind {
            RecordKind::Truncate => log.truncate(record.position(), &mut shared.files),
            RecordKind::LowWater => log.trim(record.index, &mut shared.files),
            RecordKind::Joined | RecordKind::Left => log.clear(&mut shared.files),
            RecordKind::SnapshotPoint => log.restart_after(record.position(), &mut shared.files),
            RecordKind::KnownSnapshotPoint => log.trim_through(record.index, &mut shared.files),
            RecordKind::Lost | RecordKind::LostConfiguration => {
                let (first, last) = lost_entries_range(record).unwrap_or((record.index, record.index));
                log.append_corrupt(
                    first,
                    Position::new(last, record.generation),
                    batch_lsn,
                    &mut shared.files,
                );
            }
            RecordKind::LostCopies => {
                let (first, last) = lost_entries_range(record).unwrap_or((record.index, record.index));
                for index in first.max(log.low_water).0..=last.min(log.last.index).0 {
                    log.mark_corrupt(
                        Position::new(Index(index), record.generation),
                        batch_lsn,
                        &mut shared.files,
                    );
                }
            }
            _ => {}
        }
        let payload = encoded.get(record.header_bytes()..).unwrap_or_default();
        shared.growing.put_local(record, payload.get(..record.payload_len as usize).unwrap_or_default());
        true
    }

    /// Rewrites the copy of a moved entry, unless the entry has been truncated since. The copy follows its own `Moved`
    /// marker, which tells replay that it relocates an existing entry and does not append a new one.
    /// Returns `false` if the batch has no room for it.
    pub(super) fn rewrite_moved(&mut self, record: &RecordHeader, encoded: &[u8]) -> bool {
        let is_live = self.0.shared.partitions.get(record.partition).is_some_and(|log| {
            log.find(record.index).is_some() && log.generation_at(record.index) == Some(record.generation)
        });
        if !is_live {
            return true;
        }
        let marker = self.0.shared.moved_marker(1);
        let Some(plan) = self.plan_rewrite(&[RecordShape::of(&marker), RecordShape::of(record)]) else {
            return false;
        };
        self.0.shared.growing.apply_plan(plan);
        self.0.shared.growing.put_control(&marker);
        self.0.shared.put_moved(record, encoded);
        true
    }

    /// Whether the newest copy of an entry is corrupt, and no older copy is left.
    pub(super) fn is_corrupt(&self, partition: PartitionId, index: Index) -> bool {
        self.0.shared.partitions.get(partition).is_some_and(|log| log.is_corrupt(index))
    }

    /// Replaces a partition's hard state in memory. The caller writes it ([`Self::state_records`]).
    pub(super) fn set_hard_state(
        &mut self,
        partition: PartitionId,
        generation: Generation,
        vote: Option<NodeId>,
    ) {
        let log = self.0.shared.partitions.get_or_create(partition);
        (log.generation, log.vote) = (generation, vote);
    }

    /// Control records that repeat a partition's hard state, snapshot mark and low-water mark.
    pub(super) fn state_records(&self, partition: PartitionId) -> Vec<RecordHeader> {
        self.0.shared.state_records(partition)
    }

    /// Finishes the growing batch with the given header flags, writes it, and waits until it is durable.
    pub(super) fn write_batch(&mut self, disk: &mut BlockingDisk<'_>, flags: u32) -> Result<(), IoError> {
        let (extent, write) = self.0.freeze(flags);
        disk.run(write)?;
        self.0.shared.durable = extent.end();
        self.0.shared.durable_seq = extent.pointer.seq;
        Ok(())
    }

    /// Puts the epoch into use, which every segment header records from now on. `is_tail_confirmed` means that nothing
    /// was rewritten, so no sync marker is needed.
    pub(super) fn finish_recovery(&mut self, is_tail_confirmed: bool) {
        self.0.shared.allocator.on_batch_durable(self.0.shared.durable);
        self.0.is_tail_confirmed = is_tail_confirmed;
        for log in self.0.shared.partitions.iter_mut() {
            log.last_submitted = log.last.index;
        }
    }

    /// Removes the segment at `base` from the table after its records were rewritten, and returns its path.
    pub(super) fn drop_segment(&mut self, base: Lsn) -> Option<PathBuf> {
        self.0.shared.files.remove(base).map(|_| self.0.shared.path_of(base))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::FLAG_OPEN;
    use crate::recovery::fixtures::{PARTITION, control, empty_wal, entry};
    use tidelog_sim::World;

    fn rewrite(writer: &mut EpochWriter<'_>, (record, encoded): (RecordHeader, Vec<u8>)) -> bool {
        writer.rewrite_record(&record, &encoded)
    }

    #[test]
    fn rewound_entries_are_indexed_again_when_they_are_rewritten() {
        let mut io = World::new(1).boot(1);
        let mut wal = empty_wal(&mut BlockingDisk::new(&mut io));
        let mut writer = EpochWriter::new(&mut wal);
        assert!((1..=3).all(|index| rewrite(&mut writer, entry(index))));
        writer.rewind_index(PARTITION, Index(1), None);
        assert_eq!(writer.wal().last(PARTITION), Position::new(Index(1), Generation(1)));
        assert!((2..=3).all(|index| rewrite(&mut writer, entry(index))));
        assert_eq!(writer.wal().last(PARTITION).index, Index(3));
    }

    #[test]
    fn full_batch_rejects_a_record_until_it_is_written() {
        let mut io = World::new(1).boot(1);
        let mut disk = BlockingDisk::new(&mut io);
        let mut wal = empty_wal(&mut disk);
        let mut writer = EpochWriter::new(&mut wal);
        let rejected = (1..).find(|index| !rewrite(&mut writer, entry(*index))).unwrap();
        assert_eq!(writer.wal().last(PARTITION).index, Index(rejected - 1));
        let durable_before = writer.wal().shared.durable;
        writer.write_batch(&mut disk, FLAG_OPEN).unwrap();
        assert!(writer.wal().shared.durable > durable_before);
        assert!(rewrite(&mut writer, entry(rejected)));
    }

    #[test]
    fn forget_record_and_catalog_mark_create_no_partition() {
        let mut io = World::new(1).boot(1);
        let mut wal = empty_wal(&mut BlockingDisk::new(&mut io));
        let mut writer = EpochWriter::new(&mut wal);
        assert!(rewrite(&mut writer, control(RecordKind::Forget, 0)));
        assert!(rewrite(&mut writer, control(RecordKind::CatalogMark, 7)));
        assert!(!writer.wal().has_partition(PARTITION));
    }

    #[test]
    fn copy_is_rewritten_only_if_its_entry_is_in_the_log() {
        let mut io = World::new(1).boot(1);
        let mut disk = BlockingDisk::new(&mut io);
        let mut wal = empty_wal(&mut disk);
        let mut writer = EpochWriter::new(&mut wal);
        assert!(rewrite(&mut writer, entry(1)));
        writer.write_batch(&mut disk, FLAG_OPEN).unwrap();
        for (index, is_in_log) in [(2, false), (1, true)] {
            let (record, encoded) = entry(index);
            assert!(writer.rewrite_moved(&record, &encoded));
            assert_eq!(writer.wal().shared.growing.is_empty(), !is_in_log, "entry {index}");
        }
    }
}
