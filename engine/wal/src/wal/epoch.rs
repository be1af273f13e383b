//! The write side of recovery: a new WAL epoch adopts the replayed state, and rewrites the tail of the previous epoch
//! that is not known to be durable. A WAL epoch begins each time the WAL is opened, and writes only to new segments.
//!
//! The `recovery` module decides which records are rewritten, and performs the I/O. The methods here put those records
//! into the growing batch (the next batch to be written) like any others, and update the index with their new LSNs.
//! They count as control records, so they may use the whole batch. None of this takes effect until the last batch of
//! the recovery is durable.
//!
//! A *control record* is a WAL record that is not a log entry, such as a vote or a truncation.

use super::Wal;
use crate::batch::builder::RecordPlacement;
use crate::batch::frozen::BatchExtent;
use crate::batch::layout::{RecordClass, RecordShape};
use crate::batch::spans::EntrySpan;
use crate::format::Boundary;
use crate::scan::salvage::lost_entries_range;
use crate::segment::allocator::SegmentAllocator;
use crate::segment::end_mark::EndMark;
use crate::state::checkpoint::StoredCheckpoint;
use crate::state::log_state::ReplayedState;
use std::path::PathBuf;
use tidelog_io::FileId;
use tidelog_types::{Generation, Index, Lsn, NodeId, PartitionId, Position, RecordHeader, RecordKind};

impl Wal {
    /// Adopts the state replayed up to `end`, and the retained checkpoints. `replayed_bytes` is the total size of the
    /// replayed batches. Returns the segments after `end`, which are removed once their records have been rewritten.
    pub(crate) fn adopt(
        &mut self,
        state: ReplayedState,
        (newest, older): (Option<StoredCheckpoint>, Option<StoredCheckpoint>),
        end: Lsn,
        replayed_bytes: u64,
    ) -> Vec<Lsn> {
        let later_segments =
            state.files.segments().map(|(base, _)| base).filter(|base| *base >= end).collect();
        self.checkpoints.restore(newest, older, self.shared.growing.lsn, replayed_bytes);
        (self.shared.partitions, self.shared.catalog_mark) = (state.partitions, state.catalog_mark);
        self.shared.files.adopt(state.files, end);
        self.shared.files.set_written_end(end);
        later_segments
    }

    /// Adopts the end mark that is in the directory, which the next clean close replaces.
    pub(crate) fn adopt_end_mark(&mut self, mark: Option<EndMark>) {
        self.shared.end_mark.previous = mark;
    }

    /// The allocator that prepares further segments.
    pub(crate) fn allocator(&mut self) -> &mut SegmentAllocator {
        &mut self.shared.allocator
    }

    /// The files that the WAL has open.
    pub(crate) fn open_files(&self) -> impl Iterator<Item = FileId> {
        self.shared.allocator.files().chain(self.shared.open_files.files())
    }

    /// Rolls to the next segment if it is ready. Otherwise the error is the LSN at which that segment should begin.
    pub(crate) fn roll_segment(&mut self) -> Result<(), Lsn> {
        if self.shared.roll() { Ok(()) } else { Err(self.shared.active.header.end()) }
    }

    /// Removes a partition's entries above `last_kept` from the index, because they are about to be rewritten.
    /// `generation` is the generation of the entry at `last_kept`, if it is known.
    pub(crate) fn rewind_index(
        &mut self,
        partition: PartitionId,
        last_kept: Index,
        generation: Option<Generation>,
    ) {
        let shared = &mut self.shared;
        if let Some(log) = shared.partitions.get_mut(partition) {
            let generation = generation.or_else(|| log.generation_at(last_kept)).unwrap_or_default();
            log.truncate(Position::new(last_kept, generation), &mut shared.files);
        }
    }

    /// Whether this WAL has any state for the partition.
    pub(crate) fn has_partition(&self, partition: PartitionId) -> bool {
        self.shared.partitions.get(partition).is_some()
    }

    /// The partitions that have ever had an entry in this WAL.
    pub(crate) fn partitions_with_entries(&self) -> std::collections::BTreeSet<PartitionId> {
        self.shared
            .partitions
            .iter()
            .filter(|(_, log)| log.last.index > Index::ZERO)
            .map(|(id, _)| id)
            .collect()
    }

    fn plan_rewrite(&self, shapes: &[RecordShape]) -> Option<RecordPlacement> {
        self.shared.growing.plan(shapes.iter().copied(), shapes.len(), RecordClass::Control)
    }

    /// Rewrites a record unchanged. Returns `false` if the batch has no room for it.
    pub(crate) fn rewrite_record(&mut self, record: &RecordHeader, encoded: &[u8]) -> bool {
        let shape = RecordShape::of(record);
        let Some(plan) = self.plan_rewrite(&[shape]) else { return false };
        let shared = &mut self.shared;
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
                Boundary::before(record),
                record_lsn,
                encoded.len() as u32,
                batch_lsn,
                &mut shared.files,
            );
            let (partition, generation, index) = (record.partition, record.generation, record.index);
            let span = EntrySpan { partition, generation, index, offset, kind: record.kind };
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
    pub(crate) fn rewrite_moved(&mut self, record: &RecordHeader, encoded: &[u8]) -> bool {
        let is_live = self.shared.partitions.get(record.partition).is_some_and(|log| {
            log.find(record.index).is_some() && log.generation_at(record.index) == Some(record.generation)
        });
        if !is_live {
            return true;
        }
        let marker = self.shared.moved_marker(1);
        let Some(plan) = self.plan_rewrite(&[RecordShape::of(&marker), RecordShape::of(record)]) else {
            return false;
        };
        self.shared.growing.apply_plan(plan);
        self.shared.growing.put_control(&marker);
        self.shared.put_moved(record, encoded);
        true
    }

    /// Whether the newest copy of an entry is corrupt, and no older copy is left.
    pub(crate) fn is_corrupt(&self, partition: PartitionId, index: Index) -> bool {
        self.shared.partitions.get(partition).is_some_and(|log| log.is_corrupt(index))
    }

    /// Replaces a partition's hard state in memory. The caller writes it ([`Self::state_records`]).
    pub(crate) fn set_hard_state(
        &mut self,
        partition: PartitionId,
        generation: Generation,
        vote: Option<NodeId>,
    ) {
        let log = self.shared.partitions.get_or_create(partition);
        (log.generation, log.vote) = (generation, vote);
    }

    /// Control records that repeat a partition's hard state, snapshot mark and low-water mark.
    pub(crate) fn state_records(&self, partition: PartitionId) -> Vec<RecordHeader> {
        self.shared.state_records(partition)
    }

    /// Records that a batch written by recovery is durable.
    pub(crate) fn on_recovery_batch_durable(&mut self, extent: &BatchExtent) {
        self.shared.durable = extent.end();
        self.shared.durable_seq = extent.pointer.seq;
    }

    /// Puts the epoch into use, which every segment header records from now on. `is_tail_confirmed` means that nothing
    /// was rewritten, so no sync marker (an empty batch that records that the batches before it are durable) is needed.
    pub(crate) fn finish_recovery(&mut self, is_tail_confirmed: bool) {
        self.shared.allocator.on_batch_durable(self.shared.durable);
        self.is_tail_confirmed = is_tail_confirmed;
        for log in self.shared.partitions.iter_mut() {
            log.last_submitted = log.last.index;
        }
    }

    /// Removes the segment at `base` from the table after its records were rewritten, and returns its path.
    pub(crate) fn drop_segment(&mut self, base: Lsn) -> Option<PathBuf> {
        self.shared.files.remove(base).map(|_| self.shared.path_of(base))
    }
}
