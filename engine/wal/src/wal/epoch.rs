//! The writing half of an opening: a new epoch takes over the replayed WAL and rewrites its unproven tail.
//!
//! `recovery` decides which records are rewritten and drives the disk. Here they are put into the growing batch like
//! any others, in the class of control records, and the index learns their new positions. None of this counts before
//! the opening's last batch is durable.

use super::Wal;
use crate::batch::builder::RecordPlacement;
use crate::batch::frozen::BatchExtent;
use crate::batch::layout::{RecordClass, RecordShape};
use crate::batch::spans::EntrySpan;
use crate::format::Boundary;
use crate::index::span::{EntryLocation, LookupSpan};
use crate::scan::salvage::damaged_range;
use crate::segment::allocator::SegmentAllocator;
use crate::state::checkpoint::StoredCheckpoint;
use crate::state::log_state::ReplayedState;
use std::path::PathBuf;
use tidelog_io::FileId;
use tidelog_types::{Generation, Index, Lsn, NodeId, PartitionId, Position, RecordHeader, RecordKind};

impl Wal {
    /// Takes over the state replayed up to `end`, and the checkpoints that are kept. `read` is the number of batch
    /// bytes replayed. Returns the segments after `end`, which are removed once their records have been rewritten.
    pub(crate) fn adopt(
        &mut self,
        state: ReplayedState,
        (newest, older): (Option<StoredCheckpoint>, Option<StoredCheckpoint>),
        end: Lsn,
        read: u64,
    ) -> Vec<Lsn> {
        let behind = state.files.segments().map(|(base, _)| base).filter(|base| *base >= end).collect();
        self.checkpoints.restore(newest, older, self.core.growing.lsn, read);
        (self.core.partitions, self.core.catalog_mark) = (state.partitions, state.catalog_mark);
        self.core.files.adopt(state.files, end);
        self.core.files.set_written(end);
        behind
    }

    /// The preparation of further segments.
    pub(crate) fn segments(&mut self) -> &mut SegmentAllocator {
        &mut self.core.segments
    }

    /// Files that the log has open.
    pub(crate) fn open_files(&self) -> impl Iterator<Item = FileId> {
        self.core.segments.files().chain(self.core.open.files())
    }

    /// Moves on to the next segment, if it is ready; otherwise returns the position where it should begin.
    pub(crate) fn next_segment(&mut self) -> Result<(), Lsn> {
        if self.core.roll() { Ok(()) } else { Err(self.core.active.header.end()) }
    }

    /// Forgets a partition's entries above `keep`, which are to be rewritten. `generation` is that of `keep`, if known.
    pub(crate) fn forget_above(
        &mut self,
        partition: PartitionId,
        keep: Index,
        generation: Option<Generation>,
    ) {
        let core = &mut self.core;
        if let Some(log) = core.partitions.get_mut(partition) {
            let generation = generation.or_else(|| log.generation_at(keep)).unwrap_or_default();
            log.truncate(Position::new(keep, generation), &mut core.files);
        }
    }

    /// Whether this WAL has any state of the partition.
    pub(crate) fn knows(&self, partition: PartitionId) -> bool {
        self.core.partitions.get(partition).is_some()
    }

    /// The partitions that have had an entry here.
    pub(crate) fn partitions_with_entries(&self) -> std::collections::BTreeSet<PartitionId> {
        self.core
            .partitions
            .iter()
            .filter(|(_, log)| log.last.index > Index::ZERO)
            .map(|(id, _)| id)
            .collect()
    }

    fn place_again(&self, shapes: &[RecordShape]) -> Option<RecordPlacement> {
        self.core.growing.plan(shapes.iter().copied(), shapes.len(), RecordClass::Control)
    }

    /// Rewrites a record unchanged. Returns `false` if the batch has no room for it.
    pub(crate) fn put_again(&mut self, record: &RecordHeader, whole: &[u8]) -> bool {
        let shape = RecordShape::of(record);
        let Some(plan) = self.place_again(&[shape]) else { return false };
        let core = &mut self.core;
        core.growing.begin(plan);
        let lsn = core.growing.lsn;
        // The replay has applied these already, and they must not create a partition.
        if matches!(record.kind, RecordKind::Forget | RecordKind::CatalogMark) {
            core.growing.put_control(record);
            return true;
        }
        let log = core.partitions.of(record.partition);
        if record.kind.is_entry() {
            let offset = core.growing.put_encoded(whole, shape);
            let place = lsn.plus(offset as u64);
            log.note(
                record.position(),
                Boundary::before(record),
                place,
                whole.len() as u32,
                lsn,
                &mut core.files,
            );
            let (partition, generation, index) = (record.partition, record.generation, record.index);
            let span = EntrySpan { partition, generation, index, offset, kind: record.kind };
            core.growing.span_entry(log, &span);
            return true;
        }
        match record.kind {
            RecordKind::Truncate => log.truncate(record.position(), &mut core.files),
            RecordKind::LowWater => log.trim(record.index, &mut core.files),
            RecordKind::Joined | RecordKind::Left => log.clear(&mut core.files),
            RecordKind::Base => log.restart_after(record.position(), &mut core.files),
            RecordKind::KnownBase => log.start_after_own_entry(record.index, &mut core.files),
            RecordKind::Lost | RecordKind::LostConfiguration => {
                let (first, last) = damaged_range(record).unwrap_or((record.index, record.index));
                log.note_damaged(first, Position::new(last, record.generation), lsn, &mut core.files);
            }
            RecordKind::LostCopies => {
                let (first, last) = damaged_range(record).unwrap_or((record.index, record.index));
                for index in first.max(log.low_water).0..=last.min(log.last.index).0 {
                    log.mark_damaged(Position::new(Index(index), record.generation), lsn, &mut core.files);
                }
            }
            _ => {}
        }
        let payload = whole.get(record.head_bytes()..).unwrap_or_default();
        core.growing.put_local(record, payload.get(..record.payload_len as usize).unwrap_or_default());
        true
    }

    /// Rewrites a moved copy after its own marker, unless the entry has been truncated since. Returns `false` if the
    /// batch has no room for it.
    pub(crate) fn move_again(&mut self, record: &RecordHeader, whole: &[u8]) -> bool {
        let live = self.core.partitions.get(record.partition).is_some_and(|log| {
            log.find(record.index).is_some() && log.generation_at(record.index) == Some(record.generation)
        });
        if !live {
            return true;
        }
        let marker = self.core.moved_marker(1);
        let Some(plan) = self.place_again(&[RecordShape::of(&marker), RecordShape::of(record)]) else {
            return false;
        };
        self.core.growing.begin(plan);
        self.core.growing.put_control(&marker);
        self.core.put_moved(record, whole);
        true
    }

    /// Whether the newest copy of an entry is damaged, and no older one is left.
    pub(crate) fn is_damaged(&self, partition: PartitionId, index: Index) -> bool {
        self.core.partitions.get(partition).is_some_and(|log| match log.find(index) {
            Some(EntryLocation::Span(at)) => log.span(at).is_some_and(LookupSpan::is_damaged),
            _ => false,
        })
    }

    /// Replaces a partition's hard state in memory. The caller writes it ([`Self::state_records`]).
    pub(crate) fn set_hard_state(
        &mut self,
        partition: PartitionId,
        generation: Generation,
        vote: Option<NodeId>,
    ) {
        let log = self.core.partitions.of(partition);
        (log.generation, log.vote) = (generation, vote);
    }

    /// Control records that repeat a partition's hard state and marks.
    pub(crate) fn state_records(&self, partition: PartitionId) -> Vec<RecordHeader> {
        self.core.state_records(partition)
    }

    /// Records that a batch of the opening is durable.
    pub(crate) fn note_written(&mut self, frozen: &BatchExtent) {
        self.core.durable = frozen.end();
        self.core.durable_seq = frozen.link.seq;
    }

    /// Puts the epoch into use, which every segment prepared from now on records. `proven` says that nothing was
    /// rewritten.
    pub(crate) fn begin_service(&mut self, proven: bool) {
        self.core.segments.note_durable(self.core.durable);
        self.proven = proven;
        for log in self.core.partitions.iter_mut() {
            log.sequenced = log.last.index;
        }
    }

    /// Forgets the segment at `base`, whose records were rewritten, and returns its path.
    pub(crate) fn drop_segment(&mut self, base: Lsn) -> Option<PathBuf> {
        self.core.files.remove(base).map(|_| self.core.path_of(base))
    }
}
