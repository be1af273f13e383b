//! Beginning a new epoch: creating its first segment, and rewriting the previous epoch's unproven tail into it.

use crate::batch::builder::GrowingBatch;
use crate::error::{Finding, OpenError, Verdict};
use crate::format::{BatchHeader, FLAG_DONE, FLAG_OPEN, SegmentHeader};
use crate::options::Options;
use crate::recovery::open::{ScanResult, TailBatch, WalOpener};
use crate::scan::disk::BlockingDisk;
use crate::scan::read_ahead::ReadAhead;
use crate::scan::salvage::{PieceKind, SalvagedItem as Part, damaged_record};
use crate::scan::scanner::{SegmentSource, records_of};
use crate::segment::allocator::{JobOutcome, RESERVED_SEGMENTS, SegmentAllocator, Spare};
use crate::segment::name;
use crate::state::log_state::{ReplayedState, is_local};
use crate::wal::{BadFile, Wal};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tidelog_io::{IoError, OpenMode, Output};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Generation, Index, Lsn, NodeId, PartitionId, RecordHeader, RecordKind};

/// The kinds of records that discard a partition's entries.
const RESETS: [RecordKind; 4] = [RecordKind::Joined, RecordKind::Left, RecordKind::Base, RecordKind::Forget];

/// A batch whose content is written again.
enum Rewrite {
    Good(BatchHeader),
    Invalid(Vec<Part>),
}

/// For each partition, the position (batch, record) of its last record of one of these kinds.
fn last_of(batches: &[(Vec<u8>, Rewrite)], kinds: &[RecordKind]) -> BTreeMap<PartitionId, (usize, usize)> {
    let is_reset = |kind| kinds.contains(&kind);
    let mut resets = BTreeMap::new();
    for (at, (bytes, again)) in batches.iter().enumerate() {
        match again {
            Rewrite::Good(header) => {
                let records = records_of(bytes, header).enumerate();
                let found = records.filter(|(_, (_, record, _, _))| is_reset(record.kind));
                resets.extend(found.map(|(nth, (_, record, _, _))| (record.partition, (at, nth))));
            }
            Rewrite::Invalid(parts) => {
                let found = parts.iter().enumerate().filter(|(_, part)| {
                    matches!(&part.what, PieceKind::Control(record) | PieceKind::Base { record, .. } if is_reset(record.kind))
                });
                resets.extend(found.map(|(nth, part)| (part.partition, (at, nth))));
            }
        }
    }
    resets
}

/// The last entry that a record leaves as it is, with its generation if the record tells it. Returns `None` if the
/// record affects no entry.
fn last_unaffected(record: &RecordHeader) -> Option<(Index, Option<Generation>)> {
    match record.kind {
        kind if RESETS.contains(&kind) => Some((Index::ZERO, Some(Generation::ZERO))),
        RecordKind::Truncate => Some((record.index, Some(record.generation))),
        RecordKind::Lost | RecordKind::LostConfiguration => Some((record.index.prev(), None)),
        kind if kind.is_entry() => Some((record.index.prev(), Some(record.prev_generation))),
        _ => None,
    }
}

impl WalOpener<'_, '_> {
    /// Creates the new epoch's first segment and the running WAL on it.
    pub(crate) fn begin_epoch(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        spares: &[u64],
        sources: &[SegmentSource],
        judged: &ScanResult,
        state: &ReplayedState,
    ) -> Result<Wal, OpenError> {
        // A checkpoint's segments are older than those that were read.
        let headers = || sources.iter().map(|s| s.header);
        let epoch = 1 + headers().map(|h| h.epoch).max().unwrap_or(0);
        self.report.epoch = epoch;
        let ends = state.files.segments().map(|(_, file)| file.end).chain(headers().map(|h| h.end()));
        let (full, small) = (self.options.segment_bytes, Options::small_bytes(self.options.batch_bytes_max));
        let mut is_young = self.options.starts_small && headers().all(|header| header.bytes <= small);
        let upcoming = SegmentHeader {
            shard: self.options.shard,
            store: self.options.store,
            node: self.options.node,
            segment_seq: 1 + headers().map(|h| h.segment_seq).max().unwrap_or(0),
            // Start after the left-over segments too, which still exist.
            base: ends.max().unwrap_or(Lsn(0)),
            bytes: full,
            epoch,
            prev_epoch_end: judged.end,
            recycled: false,
            durable: Lsn(0),
        };
        let mut free = VecDeque::new();
        let mut spare_number = 1;
        for &number in spares {
            spare_number = spare_number.max(number + 1);
            let path = self.options.dir.join(name::spare(number));
            let Ok((file, bytes)) = disk.open(&path, OpenMode::ReadWrite) else {
                self.discard(disk, &path);
                continue;
            };
            is_young &= bytes <= small;
            let fits = bytes == full || self.options.starts_small && bytes == small;
            if fits && free.len() <= self.options.spares.max(RESERVED_SEGMENTS) {
                // A recycled file still has its old segment header.
                let mut window = ReadAhead::new(file, bytes);
                let recycled = window.view(disk, 0, PAGE_BYTES)?.iter().any(|b| *b != 0);
                free.push_back(Spare { file, path, bytes, recycled });
            } else {
                disk.close(file)?;
                self.discard(disk, &path);
            }
        }
        let (pool, clock) = (disk.buffers(), disk.clock());
        let dir = self.options.dir.clone();
        let mut segments = SegmentAllocator::new(self.options, pool.clone(), upcoming, free, spare_number);
        if is_young {
            segments.start_small(small);
        }
        if let Some(error) = self.make_all(disk, &mut segments, true)? {
            return Err(OpenError::NoSpace { dir, segment_bytes: full, error });
        }
        let Some(active) = segments.roll() else {
            return Err(OpenError::Missing { dir, lsn: upcoming.base });
        };
        let growing = GrowingBatch::new(pool, upcoming.start(), judged.link.seq + 1);
        Ok(Wal::new(self.options.clone(), epoch, growing, active, segments, judged.link, clock))
    }

    /// Prepares segments synchronously: only the next one, or all. Returns the error if there is not enough space.
    pub(crate) fn make_all(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        segments: &mut SegmentAllocator,
        next_only: bool,
    ) -> Result<Option<IoError>, OpenError> {
        let mut full = None;
        while !(next_only && segments.next.is_some()) {
            let now = disk.clock().now;
            let Some(op) = segments.operation(now) else { break };
            let result = disk.run(op);
            if let Ok(Output::Opened { file, .. }) = &result {
                disk.adopt(*file);
            }
            match segments.done(result, now) {
                JobOutcome::On => {}
                JobOutcome::NoSpace(error) => full = Some(error),
                JobOutcome::Undeletable(path, error) => {
                    self.report.bad_files.push(BadFile::undeletable(path, error))
                }
                JobOutcome::Failed(error) => return Err(OpenError::Io(error.error)),
            }
        }
        Ok(full.filter(|_| !(next_only && segments.next.is_some())))
    }

    /// Rewrites the accepted unproven tail and the adopted hard state to the new epoch, and ends with the DONE batch.
    pub(crate) fn rewrite(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        wal: &mut Wal,
        judged: &mut ScanResult,
    ) -> Result<(), OpenError> {
        let mut batches = Vec::new();
        for held in std::mem::take(&mut judged.window) {
            let (source, header) = match held.what {
                TailBatch::Invalid { bytes, parts, .. } => {
                    batches.push((bytes, Rewrite::Invalid(parts)));
                    continue;
                }
                TailBatch::Good(source, header) => (source, header),
            };
            let (file, bytes) = disk.open(&source.path, OpenMode::Read)?;
            let mut window = ReadAhead::new(file, bytes);
            let view = window.view(disk, source.offset(header.lsn), header.total_len as usize)?;
            let bytes = view.to_vec();
            disk.close(file)?;
            if let Err(why) = crate::scan::scanner::check_records(&bytes, &header) {
                return Err(OpenError::Damaged(Box::new(Finding {
                    verdict: Verdict::Suspect,
                    file: source.path.clone(),
                    offset: source.offset(header.lsn),
                    lsn: header.lsn,
                    epoch: header.epoch,
                    bytes: u64::from(header.total_len),
                    why,
                    spans: Vec::new(),
                    quarantined: None,
                })));
            }
            batches.push((bytes, Rewrite::Good(header)));
        }
        // If a replica was replaced within the unproven tail, only its hard state is rewritten. A base restarts the
        // log, but the replica remains the one that had joined.
        let resets = last_of(&batches, &RESETS);
        let members = last_of(&batches, &[RecordKind::Joined, RecordKind::Left]);
        // Keep the last `Joined` record, so that the WAL still says which replica has left.
        let joins = last_of(&batches, &[RecordKind::Joined]);
        let is_past = |batch: usize, record: usize, partition: PartitionId| {
            resets.get(&partition).is_some_and(|reset| (batch, record) < *reset)
                && [&members, &joins].iter().all(|kept| kept.get(&partition) != Some(&(batch, record)))
        };
        let forgets = last_of(&batches, &[RecordKind::Forget]);
        let is_left_out = |batch: usize, record: usize, partition: PartitionId, kind: Option<RecordKind>| {
            let forgotten = forgets.get(&partition).map(|forget| (batch, record).cmp(forget));
            match (kind, forgotten) {
                (Some(RecordKind::CatalogMark), _) | (_, Some(Ordering::Equal)) => false,
                (_, Some(Ordering::Less)) => true,
                (Some(RecordKind::HardState | RecordKind::Created), _) => false,
                _ => is_past(batch, record, partition),
            }
        };
        // Rewind each partition's index to the first entry that the tail affects. The rewrite indexes the entries
        // again.
        let mut before = Vec::new();
        let mut rewound = BTreeSet::new();
        for (at, (bytes, again)) in batches.iter().enumerate() {
            let mut rewind =
                |nth: usize, partition: PartitionId, keep: Option<(Index, Option<Generation>)>| {
                    if let Some((index, generation)) = keep
                        && !is_past(at, nth, partition)
                        && wal.knows(partition)
                        && rewound.insert(partition)
                    {
                        before.push((partition, wal.last(partition)));
                        wal.forget_above(partition, index, generation);
                    }
                };
            match again {
                Rewrite::Good(header) => {
                    let mut moved = 0;
                    for (nth, (_, record, _, _)) in records_of(bytes, header).enumerate() {
                        match record.kind {
                            RecordKind::Moved => moved = record.index.0,
                            kind if kind.is_entry() && moved > 0 => moved -= 1,
                            _ => rewind(nth, record.partition, last_unaffected(&record)),
                        }
                    }
                }
                Rewrite::Invalid(parts) => {
                    for (nth, part) in parts.iter().enumerate() {
                        let keep = match &part.what {
                            PieceKind::Control(record) | PieceKind::Base { record, .. } => {
                                last_unaffected(record)
                            }
                            PieceKind::Entry { record, moved, .. } => {
                                last_unaffected(record).filter(|_| !moved)
                            }
                            PieceKind::Damaged { first, moved, .. } => (!moved).then(|| (first.prev(), None)),
                        };
                        rewind(nth, part.partition, keep);
                    }
                }
            }
        }
        for (at, (bytes, again)) in batches.iter().enumerate() {
            let header = match again {
                Rewrite::Invalid(parts) => {
                    for (nth, part) in parts.iter().enumerate() {
                        let kind = match &part.what {
                            PieceKind::Control(record) | PieceKind::Base { record, .. } => Some(record.kind),
                            PieceKind::Entry { .. } | PieceKind::Damaged { .. } => None,
                        };
                        if is_left_out(at, nth, part.partition, kind) {
                            continue;
                        }
                        self.put_part(disk, wal, bytes, part)?;
                        self.report.rewritten += 1;
                    }
                    continue;
                }
                Rewrite::Good(header) => header,
            };
            let mut moved = Vec::new();
            let mut left = 0;
            for (nth, (_, record, _, whole)) in records_of(bytes, header).enumerate() {
                let past = is_left_out(at, nth, record.partition, Some(record.kind));
                match record.kind {
                    // These are written afresh when they are next due.
                    kind if kind == RecordKind::Pad || is_local(kind) => {}
                    RecordKind::Moved => left = record.index.0,
                    kind if kind.is_entry() && left > 0 => {
                        left -= 1;
                        if !past {
                            moved.push((record, whole));
                        }
                    }
                    _ if past => {}
                    _ => {
                        self.put_again(disk, wal, &record, whole)?;
                        self.report.rewritten += 1;
                    }
                }
                if left == 0 && !moved.is_empty() {
                    self.report.rewritten += moved.len() as u64;
                    self.move_again(disk, wal, &std::mem::take(&mut moved))?;
                }
            }
        }
        for (partition, last) in before.into_iter().rev() {
            assert_eq!(
                wal.last(partition),
                last,
                "writing the window again changes where entries lie, not which there are"
            );
        }
        // A log that may have lost acknowledged entries begins a new era, in the same durable step.
        let eras = self.options.skip_eras;
        let lost_ends = if eras == 0 { BTreeSet::new() } else { wal.partitions_with_entries() };
        for partition in lost_ends {
            let (generation, vote) = wal.hard_state(partition);
            let (generation, vote) =
                (generation.plus_eras(eras), vote.filter(|vote| *vote == NodeId::NOBODY));
            wal.set_hard_state(partition, generation, vote);
            self.replay.hard_state(partition, generation, vote);
            judged.adopted.insert(partition);
        }
        // Write out the state that was known only from the spans of an invalid batch.
        for partition in std::mem::take(&mut judged.adopted) {
            for record in wal.state_records(partition) {
                self.put_control(disk, wal, &record)?;
                self.report.adopted += 1;
            }
        }
        self.write(disk, wal, FLAG_OPEN | FLAG_DONE)?;
        wal.begin_service(self.report.rewritten + self.report.adopted == 0);
        Ok(())
    }

    /// Rewrites one salvaged part of an invalid batch.
    fn put_part(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        wal: &mut Wal,
        bytes: &[u8],
        part: &Part,
    ) -> Result<(), OpenError> {
        match &part.what {
            // Copies get their own markers. A checkpoint is written afresh when it is next due.
            PieceKind::Control(record) if record.kind == RecordKind::Moved || is_local(record.kind) => Ok(()),
            PieceKind::Control(record) => self.put_control(disk, wal, record),
            // If the payload is damaged, the record carries only its position.
            PieceKind::Base { offset, record } if record.payload_len > 0 => {
                let whole = bytes.get(*offset..offset + record.record_bytes()).unwrap_or_default();
                self.put_again(disk, wal, record, whole)
            }
            PieceKind::Base { record, .. } => self.put_control(disk, wal, record),
            PieceKind::Entry { offset, record, moved } => {
                let whole = bytes.get(*offset..offset + record.record_bytes()).unwrap_or_default();
                match moved {
                    true => self.move_again(disk, wal, &[(*record, whole)]),
                    false => self.put_again(disk, wal, record, whole),
                }
            }
            PieceKind::Damaged { first, last, generation, moved: false, kind, .. } => {
                let is_configuration = *kind == RecordKind::Configuration;
                let kind = if is_configuration { RecordKind::LostConfiguration } else { RecordKind::Lost };
                self.put_control(disk, wal, &damaged_record(kind, part.partition, *first, *last, *generation))
            }
            // A damaged copy falls back to an older copy. Without one, record the damage for the next opening too.
            PieceKind::Damaged { first, last, generation, moved: true, .. } => {
                for index in first.0..=last.0 {
                    let index = Index(index);
                    if wal.is_damaged(part.partition, index) {
                        let record =
                            damaged_record(RecordKind::LostCopies, part.partition, index, index, *generation);
                        self.put_control(disk, wal, &record)?;
                    }
                }
                Ok(())
            }
        }
    }

    fn put_control(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        wal: &mut Wal,
        header: &RecordHeader,
    ) -> Result<(), OpenError> {
        let header = RecordHeader { cluster: self.options.cluster_tag, ..*header };
        let mut record = [0; tidelog_types::record::HEADER_BYTES];
        header.encode(&mut record);
        self.put_again(disk, wal, &header, &record)
    }

    fn put_again(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        wal: &mut Wal,
        record: &RecordHeader,
        whole: &[u8],
    ) -> Result<(), OpenError> {
        self.put(disk, wal, |wal| wal.put_again(record, whole))
    }

    /// Rewrites the moved copies of the unproven tail, again as moves.
    fn move_again(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        wal: &mut Wal,
        records: &[(RecordHeader, &[u8])],
    ) -> Result<(), OpenError> {
        for (record, whole) in records {
            self.put(disk, wal, |wal| wal.move_again(record, whole))?;
        }
        Ok(())
    }

    /// Runs `put` until it finds room: in this batch, in the next one, or in the next segment.
    fn put(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        wal: &mut Wal,
        put: impl Fn(&mut Wal) -> bool,
    ) -> Result<(), OpenError> {
        while !put(wal) {
            self.write(disk, wal, FLAG_OPEN)?;
            if put(wal) {
                break;
            }
            if let Some(error) = self.make_all(disk, wal.segments(), true)? {
                let (dir, segment_bytes) = (self.options.dir.clone(), self.options.segment_bytes);
                return Err(OpenError::NoSpace { dir, segment_bytes, error });
            }
            wal.next_segment().map_err(|lsn| OpenError::Missing { dir: self.options.dir.clone(), lsn })?;
        }
        Ok(())
    }

    fn write(&mut self, disk: &mut BlockingDisk<'_>, wal: &mut Wal, flags: u32) -> Result<(), OpenError> {
        let (frozen, op) = wal.freeze(flags);
        disk.run(op)?;
        wal.note_written(&frozen);
        Ok(())
    }
}
