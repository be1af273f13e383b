//! The last step of recovery: starting a new WAL epoch.
//!
//! This creates the epoch's first segment and rewrites the previous epoch's unconfirmed tail into it, because those
//! batches may exist only in the device's volatile cache. [`TailRecords`] chooses the records, and [`EpochWriter`] puts
//! them into batches.

use crate::batch::builder::GrowingBatch;
use crate::error::{Classification, Finding, OpenError};
use crate::format::{FLAG_DONE, FLAG_OPEN, SegmentHeader};
use crate::recovery::epoch_tail::TailBatch;
use crate::recovery::epoch_writer::EpochWriter;
use crate::recovery::open::WalOpener;
use crate::recovery::scan_result::ScanResult;
use crate::recovery::tail_records::{LoadedBatch, RewindPoint, TailRecord, TailRecords};
use crate::scan::disk::BlockingDisk;
use crate::scan::read_ahead::ReadAhead;
use crate::scan::salvage::{SalvagedContent, SalvagedItem, lost_entries_record};
use crate::scan::scanner::{SegmentSource, check_records};
use crate::segment::allocator::{JobOutcome, RESERVED_SEGMENTS, SegmentAllocator, Spare};
use crate::segment::name;
use crate::segment::sizing::SegmentSizing;
use crate::state::log_state::{ReplayedState, is_checkpoint_record};
use crate::wal::{BadFile, Wal};
use std::collections::{BTreeSet, VecDeque};
use tidelog_io::{IoError, OpenMode, Output};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Index, Lsn, NodeId, PartitionId, RecordHeader, RecordKind};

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
        let clock = disk.clock();
        let sizing = SegmentSizing::new(self.options, clock.now);
        let newest_header = headers().max_by_key(|header| header.segment_seq);
        let segment_bytes = sizing.clamp(newest_header.map_or(0, |header| header.bytes));
        let first_header = SegmentHeader {
            shard: self.options.shard,
            incarnation: self.options.incarnation,
            node: self.options.node,
            segment_seq: 1 + headers().map(|h| h.segment_seq).max().unwrap_or(0),
            // Start after all segments, including those that are no longer part of the log, because their files still
            // exist.
            base: segment_ends.max().unwrap_or(Lsn(0)),
            bytes: segment_bytes,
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
            if sizing.clamp(bytes) == bytes
                && usable_spares.len() <= self.options.spares.max(RESERVED_SEGMENTS)
            {
                // A recycled file still has its old segment header. If that is unreadable, the file may be recycled.
                let mut reader = ReadAhead::new(file, bytes);
                let recycled = reader.view(disk, 0, PAGE_BYTES)?.iter().any(|b| *b != 0)
                    || reader.has_unreadable_page(0, 1);
                usable_spares.push_back(Spare { file, path, bytes, recycled });
            } else {
                disk.close(file)?;
                self.discard(disk, &path);
            }
        }
        let pool = disk.buffers();
        let dir = self.options.dir.clone();
        let mut allocator =
            SegmentAllocator::new(self.options, pool.clone(), first_header, usable_spares, next_spare_number);
        if sizing.is_light(segment_bytes) {
            allocator.start_small();
        }
        let next_only = true;
        if let Some(error) = self.prepare_segments(disk, &mut allocator, next_only)? {
            return Err(OpenError::NoSpace { dir, segment_bytes, error });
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
        let tail = std::mem::take(&mut scan_result.tail);
        let batches =
            tail.into_iter().map(|batch| load_batch(disk, batch.contents)).collect::<Result<_, _>>()?;
        self.rewrite_records(disk, writer, &TailRecords::new(batches))?;
        for record in std::mem::take(&mut scan_result.torn_records) {
            self.rewrite_control(disk, writer, &record)?;
        }
        self.skip_recovery_epochs(writer, &mut scan_result.salvaged_partitions);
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

    /// Copies the records that are not obsolete into the new epoch, and points the index at the copies.
    fn rewrite_records(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        writer: &mut EpochWriter<'_>,
        records: &TailRecords,
    ) -> Result<(), OpenError> {
        // Rewind each partition's index to just before the first entry that the tail affects, because the rewrite
        // indexes these entries again at their new locations.
        let mut last_entries_before_rewind = Vec::new();
        for RewindPoint { partition, index, generation } in records.rewind_points() {
            if writer.wal().has_partition(partition) {
                last_entries_before_rewind.push((partition, writer.wal().last(partition)));
                writer.rewind_index(partition, index, generation);
            }
        }
        for record in records.needed() {
            match record {
                TailRecord::Intact(record, encoded) => self.rewrite_record(disk, writer, &record, encoded)?,
                TailRecord::Moved(record, encoded) => self.rewrite_moved(disk, writer, &record, encoded)?,
                TailRecord::Salvaged { batch_bytes, item } => {
                    self.rewrite_salvaged(disk, writer, batch_bytes, item)?
                }
            }
            self.report.rewritten += 1;
        }
        for (partition, last) in last_entries_before_rewind.into_iter().rev() {
            assert_eq!(
                writer.wal().last(partition),
                last,
                "rewriting the tail must move entries without adding or removing any"
            );
        }
        Ok(())
    }

    /// Skips generations in every log, if the options say that acknowledged entries may have been lost, so that fencing
    /// tokens and session IDs never repeat. The partitions are added to `unwritten_states`, so that their new hard
    /// states become durable together with the new WAL epoch.
    fn skip_recovery_epochs(
        &mut self,
        writer: &mut EpochWriter<'_>,
        unwritten_states: &mut BTreeSet<PartitionId>,
    ) {
        let recovery_epochs = self.options.skip_recovery_epochs;
        if recovery_epochs == 0 {
            return;
        }
        for partition in writer.partitions_with_entries() {
            let (generation, vote) = writer.wal().hard_state(partition);
            let generation = generation.plus_recovery_epochs(recovery_epochs);
            // A vote does not carry over to the new generation, except for `NOBODY`, which records that the replica is
            // waiting for an operator to recover a lost quorum.
            let vote = vote.filter(|vote| *vote == NodeId::NOBODY);
            writer.set_hard_state(partition, generation, vote);
            self.replay.hard_state(partition, generation, vote);
            unwritten_states.insert(partition);
        }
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
                    true => self.rewrite_moved(disk, writer, record, encoded),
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

    /// Rewrites the copy of a moved entry, and marks it as moved again.
    fn rewrite_moved(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        writer: &mut EpochWriter<'_>,
        record: &RecordHeader,
        encoded: &[u8],
    ) -> Result<(), OpenError> {
        self.put_with_retry(disk, writer, |writer| writer.rewrite_moved(record, encoded))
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

/// Returns the contents of a batch of the tail. A valid batch is read and verified again, because the scan did not
/// retain its bytes.
fn load_batch(disk: &mut BlockingDisk<'_>, batch: TailBatch) -> Result<LoadedBatch, OpenError> {
    let (source, header) = match batch {
        TailBatch::Invalid { bytes, items, .. } => return Ok(LoadedBatch::Invalid { bytes, items }),
        TailBatch::Valid(source, header) => (source, header),
    };
    let offset = source.offset(header.lsn);
    let (file, file_bytes) = disk.open(&source.path, OpenMode::Read)?;
    let mut reader = ReadAhead::new(file, file_bytes);
    let bytes = reader.view(disk, offset, header.total_len as usize)?.to_vec();
    disk.close(file)?;
    if let Err(reason) = check_records(&bytes, &header) {
        // The scan has just read these records, so a read error may be transient, and is no evidence of corruption.
        if let Some(error) = reader.read_error(offset, header.total_len.into()) {
            return Err(error.clone().into());
        }
        return Err(OpenError::Corrupt(Box::new(Finding {
            classification: Classification::Suspect,
            file: source.path,
            offset,
            lsn: header.lsn,
            epoch: header.epoch,
            bytes: u64::from(header.total_len),
            reason,
            spans: Vec::new(),
            quarantined: None,
            read_error: None,
        })));
    }
    Ok(LoadedBatch::Valid { bytes, header })
}
