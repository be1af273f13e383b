//! The last step of recovery: starting a new WAL epoch. An epoch lasts from one open of the WAL to the next, and writes
//! only to segments of its own.
//!
//! This creates the epoch's first segment and rewrites the previous epoch's *unconfirmed tail* into it. That tail
//! consists of the batches that are readable but not known to be durable, so they may exist only in the device's
//! volatile cache.
//!
//! *Salvaged* items are what recovery could still read or infer from an invalid batch. *Moved* entries are copies of
//! older entries that a repair or scrubbing wrote to the end of the WAL; a `Moved` record announces how many follow.
//! *Spares* are segment files that were prepared but not yet used.

use crate::batch::builder::GrowingBatch;
use crate::error::{Classification, Finding, OpenError};
use crate::format::{BatchHeader, FLAG_DONE, FLAG_OPEN, SegmentHeader};
use crate::options::Options;
use crate::recovery::epoch_tail::TailBatch;
use crate::recovery::epoch_writer::EpochWriter;
use crate::recovery::open::WalOpener;
use crate::recovery::scan_result::ScanResult;
use crate::scan::disk::BlockingDisk;
use crate::scan::read_ahead::ReadAhead;
use crate::scan::salvage::{SalvagedContent, SalvagedItem, lost_entries_record};
use crate::scan::scanner::{SegmentSource, records_of};
use crate::segment::allocator::{JobOutcome, RESERVED_SEGMENTS, SegmentAllocator, Spare};
use crate::segment::name;
use crate::state::log_state::{ReplayedState, is_checkpoint_record};
use crate::wal::{BadFile, Wal};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tidelog_io::{IoError, OpenMode, Output};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Generation, Index, Lsn, NodeId, PartitionId, RecordHeader, RecordKind};

/// The kinds of records that discard a partition's entries.
const RESET_KINDS: [RecordKind; 4] =
    [RecordKind::Joined, RecordKind::Left, RecordKind::SnapshotPoint, RecordKind::Forget];

/// A batch of the unconfirmed tail whose records are rewritten into the new epoch.
enum BatchToRewrite {
    Valid(BatchHeader),
    Invalid(Vec<SalvagedItem>),
}

/// For each partition, the location of its last record of one of `kinds`, as (batch index, record index).
fn last_records_of_kinds(
    batches: &[(Vec<u8>, BatchToRewrite)],
    kinds: &[RecordKind],
) -> BTreeMap<PartitionId, (usize, usize)> {
    let is_match = |kind| kinds.contains(&kind);
    let mut locations = BTreeMap::new();
    for (batch_index, (bytes, batch)) in batches.iter().enumerate() {
        match batch {
            BatchToRewrite::Valid(header) => {
                let records = records_of(bytes, header).enumerate();
                let matching = records.filter(|(_, (_, record, _, _))| is_match(record.kind));
                locations.extend(matching.map(|(record_index, (_, record, _, _))| {
                    (record.partition, (batch_index, record_index))
                }));
            }
            BatchToRewrite::Invalid(items) => {
                let matching = items.iter().enumerate().filter(|(_, item)| {
                    matches!(&item.content, SalvagedContent::Control(record) | SalvagedContent::ControlWithPayload { record, .. } if is_match(record.kind))
                });
                locations.extend(
                    matching.map(|(record_index, item)| (item.partition, (batch_index, record_index))),
                );
            }
        }
    }
    locations
}

/// The index of the last entry that `record` leaves unchanged, with its generation if the record states it. Returns
/// `None` if the record affects no entry.
fn last_unaffected(record: &RecordHeader) -> Option<(Index, Option<Generation>)> {
    match record.kind {
        kind if RESET_KINDS.contains(&kind) => Some((Index::ZERO, Some(Generation::ZERO))),
        RecordKind::Truncate => Some((record.index, Some(record.generation))),
        RecordKind::Lost | RecordKind::LostConfiguration => Some((record.index.prev(), None)),
        kind if kind.is_entry() => Some((record.index.prev(), Some(record.prev_generation))),
        _ => None,
    }
}

impl WalOpener<'_, '_> {
    /// Creates the new epoch's first segment, and returns a WAL that writes to it.
    pub(crate) fn begin_epoch(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        spares: &[u64],
        sources: &[SegmentSource],
        scan_result: &ScanResult,
        state: &ReplayedState,
    ) -> Result<Wal, OpenError> {
        // The segments known only from the checkpoint are older than those that were read, so these headers include the
        // newest epoch.
        let headers = || sources.iter().map(|s| s.header);
        let epoch = 1 + headers().map(|h| h.epoch).max().unwrap_or(0);
        self.report.epoch = epoch;
        let segment_ends = state.files.segments().map(|(_, file)| file.end).chain(headers().map(|h| h.end()));
        let full_bytes = self.options.segment_bytes;
        let small_bytes = Options::small_segment_bytes(self.options.batch_bytes_max);
        let mut starts_small =
            self.options.starts_small && headers().all(|header| header.bytes <= small_bytes);
        let first_header = SegmentHeader {
            shard: self.options.shard,
            incarnation: self.options.incarnation,
            node: self.options.node,
            segment_seq: 1 + headers().map(|h| h.segment_seq).max().unwrap_or(0),
            // Start after all segments, including those that are no longer part of the log, because their files still
            // exist.
            base: segment_ends.max().unwrap_or(Lsn(0)),
            bytes: full_bytes,
            epoch,
            prev_epoch_end: scan_result.end,
            recycled: false,
            durable: Lsn(0),
        };
        let mut usable_spares = VecDeque::new();
        let mut next_spare_number = 1;
        for &number in spares {
            next_spare_number = next_spare_number.max(number + 1);
            let path = self.options.dir.join(name::spare(number));
            let Ok((file, bytes)) = disk.open(&path, OpenMode::ReadWrite) else {
                self.discard(disk, &path);
                continue;
            };
            starts_small &= bytes <= small_bytes;
            let has_usable_size = bytes == full_bytes || self.options.starts_small && bytes == small_bytes;
            if has_usable_size && usable_spares.len() <= self.options.spares.max(RESERVED_SEGMENTS) {
                // A recycled file still has its old segment header.
                let mut reader = ReadAhead::new(file, bytes);
                let recycled = reader.view(disk, 0, PAGE_BYTES)?.iter().any(|b| *b != 0);
                usable_spares.push_back(Spare { file, path, bytes, recycled });
            } else {
                disk.close(file)?;
                self.discard(disk, &path);
            }
        }
        let pool = disk.buffers();
        let clock = disk.clock();
        let dir = self.options.dir.clone();
        let mut allocator =
            SegmentAllocator::new(self.options, pool.clone(), first_header, usable_spares, next_spare_number);
        if starts_small {
            allocator.start_small(small_bytes);
        }
        let next_only = true;
        if let Some(error) = self.prepare_segments(disk, &mut allocator, next_only)? {
            return Err(OpenError::NoSpace { dir, segment_bytes: full_bytes, error });
        }
        let Some(active) = allocator.roll() else {
            return Err(OpenError::SegmentMissing { dir, lsn: first_header.base });
        };
        let growing = GrowingBatch::new(pool, first_header.start(), scan_result.pointer.seq + 1);
        Ok(Wal::new(self.options.clone(), epoch, growing, active, allocator, scan_result.pointer, clock))
    }

    /// Prepares segments synchronously: only the next one if `next_only`, and otherwise all spares too. Returns `Some`
    /// with the I/O error if there is not enough disk space.
    pub(crate) fn prepare_segments(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        allocator: &mut SegmentAllocator,
        next_only: bool,
    ) -> Result<Option<IoError>, OpenError> {
        let mut no_space_error = None;
        while !(next_only && allocator.next.is_some()) {
            let now = disk.clock().now;
            let Some(op) = allocator.next_operation(now) else { break };
            let result = disk.run(op);
            if let Ok(Output::Opened { file, .. }) = &result {
                disk.track_file(*file);
            }
            match allocator.on_complete(result, now) {
                JobOutcome::Continue => {}
                JobOutcome::NoSpace(error) => no_space_error = Some(error),
                JobOutcome::Undeletable(path, error) => {
                    self.report.bad_files.push(BadFile::undeletable(path, error))
                }
                JobOutcome::Failed(error) => return Err(OpenError::Io(error.error)),
            }
        }
        Ok(no_space_error.filter(|_| !(next_only && allocator.next.is_some())))
    }

    /// Rewrites the accepted part of the unconfirmed tail into the new epoch, followed by the hard state and marks that
    /// were salvaged from invalid batches. The last batch has the DONE flag, which commits the epoch.
    pub(super) fn rewrite_tail(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        writer: &mut EpochWriter<'_>,
        scan_result: &mut ScanResult,
    ) -> Result<(), OpenError> {
        let mut batches = Vec::new();
        for unconfirmed in std::mem::take(&mut scan_result.tail) {
            let (source, header) = match unconfirmed.contents {
                TailBatch::Invalid { bytes, items, .. } => {
                    batches.push((bytes, BatchToRewrite::Invalid(items)));
                    continue;
                }
                TailBatch::Valid(source, header) => (source, header),
            };
            let (file, bytes) = disk.open(&source.path, OpenMode::Read)?;
            let mut reader = ReadAhead::new(file, bytes);
            let view = reader.view(disk, source.offset(header.lsn), header.total_len as usize)?;
            let bytes = view.to_vec();
            disk.close(file)?;
            if let Err(reason) = crate::scan::scanner::check_records(&bytes, &header) {
                return Err(OpenError::Corrupt(Box::new(Finding {
                    classification: Classification::Suspect,
                    file: source.path.clone(),
                    offset: source.offset(header.lsn),
                    lsn: header.lsn,
                    epoch: header.epoch,
                    bytes: u64::from(header.total_len),
                    reason,
                    spans: Vec::new(),
                    quarantined: None,
                })));
            }
            batches.push((bytes, BatchToRewrite::Valid(header)));
        }
        // A reset discards a partition's entries, so the records before the partition's last reset need no rewrite,
        // except for its hard state. A snapshot point is a reset too, but the replica is still the one that joined, so
        // its membership record is preserved. A snapshot point is the last entry before the retained log, together with
        // the log's state at that entry.
        let resets = last_records_of_kinds(&batches, &RESET_KINDS);
        let membership_changes = last_records_of_kinds(&batches, &[RecordKind::Joined, RecordKind::Left]);
        // Preserve the last `Joined` record, so that the WAL still says which replica has left.
        let joins = last_records_of_kinds(&batches, &[RecordKind::Joined]);
        let is_before_reset = |batch: usize, record: usize, partition: PartitionId| {
            resets.get(&partition).is_some_and(|reset| (batch, record) < *reset)
                && [&membership_changes, &joins]
                    .iter()
                    .all(|locations| locations.get(&partition) != Some(&(batch, record)))
        };
        // A `Forget` record deletes a partition, so all of the partition's earlier records are obsolete, even its hard
        // state. A `CatalogMark` record belongs to no partition, so it is never obsolete.
        let forgets = last_records_of_kinds(&batches, &[RecordKind::Forget]);
        let is_obsolete = |batch: usize, record: usize, partition: PartitionId, kind: Option<RecordKind>| {
            let order_to_forget = forgets.get(&partition).map(|forget| (batch, record).cmp(forget));
            match (kind, order_to_forget) {
                (Some(RecordKind::CatalogMark), _) | (_, Some(Ordering::Equal)) => false,
                (_, Some(Ordering::Less)) => true,
                (Some(RecordKind::HardState | RecordKind::Created), _) => false,
                _ => is_before_reset(batch, record, partition),
            }
        };
        // Rewind each partition's index to just before the first entry that the tail affects, because the rewrite
        // indexes these entries again at their new locations.
        let mut last_entries_before_rewind = Vec::new();
        let mut rewound_partitions = BTreeSet::new();
        for (batch_index, (bytes, tail_batch)) in batches.iter().enumerate() {
            let mut rewind =
                |record_index: usize,
                 partition: PartitionId,
                 last_retained: Option<(Index, Option<Generation>)>| {
                    if let Some((index, generation)) = last_retained
                        && !is_before_reset(batch_index, record_index, partition)
                        && writer.wal().has_partition(partition)
                        && rewound_partitions.insert(partition)
                    {
                        last_entries_before_rewind.push((partition, writer.wal().last(partition)));
                        writer.rewind_index(partition, index, generation);
                    }
                };
            match tail_batch {
                BatchToRewrite::Valid(header) => {
                    // Moved entries are only copies and do not change the log, so they cause no rewind.
                    let mut moved_remaining = 0;
                    for (record_index, (_, record, _, _)) in records_of(bytes, header).enumerate() {
                        match record.kind {
                            RecordKind::Moved => moved_remaining = record.index.0,
                            kind if kind.is_entry() && moved_remaining > 0 => moved_remaining -= 1,
                            _ => rewind(record_index, record.partition, last_unaffected(&record)),
                        }
                    }
                }
                BatchToRewrite::Invalid(items) => {
                    for (record_index, item) in items.iter().enumerate() {
                        let last_retained = match &item.content {
                            SalvagedContent::Control(record)
                            | SalvagedContent::ControlWithPayload { record, .. } => last_unaffected(record),
                            SalvagedContent::Entry { record, moved, .. } => {
                                last_unaffected(record).filter(|_| !moved)
                            }
                            SalvagedContent::Corrupt { first, moved, .. } => {
                                (!moved).then(|| (first.prev(), None))
                            }
                        };
                        rewind(record_index, item.partition, last_retained);
                    }
                }
            }
        }
        // Copy the records that are not obsolete into the new epoch, in their original order.
        for (batch_index, (bytes, tail_batch)) in batches.iter().enumerate() {
            let header = match tail_batch {
                BatchToRewrite::Invalid(items) => {
                    for (record_index, item) in items.iter().enumerate() {
                        let kind = match &item.content {
                            SalvagedContent::Control(record)
                            | SalvagedContent::ControlWithPayload { record, .. } => Some(record.kind),
                            SalvagedContent::Entry { .. } | SalvagedContent::Corrupt { .. } => None,
                        };
                        if is_obsolete(batch_index, record_index, item.partition, kind) {
                            continue;
                        }
                        self.rewrite_salvaged(disk, writer, bytes, item)?;
                        self.report.rewritten += 1;
                    }
                    continue;
                }
                BatchToRewrite::Valid(header) => header,
            };
            let mut moved_entries = Vec::new();
            let mut moved_remaining = 0;
            for (record_index, (_, record, _, encoded)) in records_of(bytes, header).enumerate() {
                let is_record_obsolete =
                    is_obsolete(batch_index, record_index, record.partition, Some(record.kind));
                match record.kind {
                    // Padding and checkpoint records are not copied, because new ones are written when they are needed.
                    kind if kind == RecordKind::Pad || is_checkpoint_record(kind) => {}
                    RecordKind::Moved => moved_remaining = record.index.0,
                    kind if kind.is_entry() && moved_remaining > 0 => {
                        moved_remaining -= 1;
                        if !is_record_obsolete {
                            moved_entries.push((record, encoded));
                        }
                    }
                    _ if is_record_obsolete => {}
                    _ => {
                        self.rewrite_record(disk, writer, &record, encoded)?;
                        self.report.rewritten += 1;
                    }
                }
                if moved_remaining == 0 && !moved_entries.is_empty() {
                    self.report.rewritten += moved_entries.len() as u64;
                    self.rewrite_moved(disk, writer, &std::mem::take(&mut moved_entries))?;
                }
            }
        }
        for (partition, last) in last_entries_before_rewind.into_iter().rev() {
            assert_eq!(
                writer.wal().last(partition),
                last,
                "rewriting the tail must move entries without adding or removing any"
            );
        }
        for record in std::mem::take(&mut scan_result.torn_records) {
            self.rewrite_control(disk, writer, &record)?;
        }
        // A log that may have lost acknowledged entries starts a new recovery epoch by skipping generations, so that
        // fencing tokens and session IDs never repeat. This becomes durable together with the new WAL epoch.
        let recovery_epochs = self.options.skip_recovery_epochs;
        let partitions_to_advance =
            if recovery_epochs == 0 { BTreeSet::new() } else { writer.partitions_with_entries() };
        for partition in partitions_to_advance {
            let (generation, vote) = writer.wal().hard_state(partition);
            // A vote does not carry over to the new generation, except for `NOBODY`, which records that the replica is
            // waiting for an operator to recover a lost quorum.
            let generation = generation.plus_recovery_epochs(recovery_epochs);
            let vote = vote.filter(|vote| *vote == NodeId::NOBODY);
            writer.set_hard_state(partition, generation, vote);
            self.replay.hard_state(partition, generation, vote);
            scan_result.salvaged_partitions.insert(partition);
        }
        // Persist the state that was known only from the footer spans of an invalid batch.
        for partition in std::mem::take(&mut scan_result.salvaged_partitions) {
            for record in writer.state_records(partition) {
                self.rewrite_control(disk, writer, &record)?;
                self.report.salvaged_state_records += 1;
            }
        }
        writer.write_batch(disk, FLAG_OPEN | FLAG_DONE)?;
        writer.finish_recovery(self.report.rewritten + self.report.salvaged_state_records == 0);
        Ok(())
    }

    /// Rewrites one item that was salvaged from an invalid batch.
    fn rewrite_salvaged(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        writer: &mut EpochWriter<'_>,
        bytes: &[u8],
        item: &SalvagedItem,
    ) -> Result<(), OpenError> {
        match &item.content {
            // Skip these records, because `rewrite_moved` writes new `Moved` records, and a new checkpoint is written
            // when the next one is due.
            SalvagedContent::Control(record)
                if record.kind == RecordKind::Moved || is_checkpoint_record(record.kind) =>
            {
                Ok(())
            }
            SalvagedContent::Control(record) => self.rewrite_control(disk, writer, record),
            // If the payload is corrupt, the record has none and carries only its index and generation.
            SalvagedContent::ControlWithPayload { offset, record } if record.payload_len > 0 => {
                let encoded = bytes.get(*offset..offset + record.record_bytes()).unwrap_or_default();
                self.rewrite_record(disk, writer, record, encoded)
            }
            SalvagedContent::ControlWithPayload { record, .. } => self.rewrite_control(disk, writer, record),
            SalvagedContent::Entry { offset, record, moved } => {
                let encoded = bytes.get(*offset..offset + record.record_bytes()).unwrap_or_default();
                match moved {
                    true => self.rewrite_moved(disk, writer, &[(*record, encoded)]),
                    false => self.rewrite_record(disk, writer, record, encoded),
                }
            }
            SalvagedContent::Corrupt { first, last, generation, moved: false, kind, .. } => {
                let is_configuration = *kind == RecordKind::Configuration;
                let kind = if is_configuration { RecordKind::LostConfiguration } else { RecordKind::Lost };
                self.rewrite_control(
                    disk,
                    writer,
                    &lost_entries_record(kind, item.partition, *first, *last, *generation),
                )
            }
            // A corrupt copy falls back to an older copy. If there is none, record the corruption so that the next
            // recovery sees it too.
            SalvagedContent::Corrupt { first, last, generation, moved: true, .. } => {
                for index in first.0..=last.0 {
                    let index = Index(index);
                    if writer.is_corrupt(item.partition, index) {
                        let record = lost_entries_record(
                            RecordKind::LostCopies,
                            item.partition,
                            index,
                            index,
                            *generation,
                        );
                        self.rewrite_control(disk, writer, &record)?;
                    }
                }
                Ok(())
            }
        }
    }

    fn rewrite_control(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        writer: &mut EpochWriter<'_>,
        header: &RecordHeader,
    ) -> Result<(), OpenError> {
        let header = RecordHeader { cluster: self.options.cluster_tag, ..*header };
        let mut record = [0; tidelog_types::record::HEADER_BYTES];
        header.encode(&mut record);
        self.rewrite_record(disk, writer, &header, &record)
    }

    fn rewrite_record(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        writer: &mut EpochWriter<'_>,
        record: &RecordHeader,
        encoded: &[u8],
    ) -> Result<(), OpenError> {
        self.put_with_retry(disk, writer, |writer| writer.rewrite_record(record, encoded))
    }

    /// Rewrites copies of moved entries from the tail, and marks them as moved again.
    fn rewrite_moved(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        writer: &mut EpochWriter<'_>,
        records: &[(RecordHeader, &[u8])],
    ) -> Result<(), OpenError> {
        for (record, encoded) in records {
            self.put_with_retry(disk, writer, |writer| writer.rewrite_moved(record, encoded))?;
        }
        Ok(())
    }

    /// Calls `try_put` until the record fits: in the current batch, in the next batch, or in the next segment.
    fn put_with_retry(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        writer: &mut EpochWriter<'_>,
        try_put: impl Fn(&mut EpochWriter<'_>) -> bool,
    ) -> Result<(), OpenError> {
        while !try_put(writer) {
            writer.write_batch(disk, FLAG_OPEN)?;
            if try_put(writer) {
                break;
            }
            let next_only = true;
            if let Some(error) = self.prepare_segments(disk, writer.allocator(), next_only)? {
                let dir = self.options.dir.clone();
                let segment_bytes = self.options.segment_bytes;
                return Err(OpenError::NoSpace { dir, segment_bytes, error });
            }
            writer
                .roll_segment()
                .map_err(|lsn| OpenError::SegmentMissing { dir: self.options.dir.clone(), lsn })?;
        }
        Ok(())
    }
}
