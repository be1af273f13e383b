//! Replays the batches of one WAL epoch, and decides how recovery continues at each invalid batch.
//!
//! That decision follows from the batch's [classification](crate::scan::classify):
//! - At a torn batch, the WAL is truncated.
//! - A superseded batch is skipped, but remains part of the chain of batches.
//! - The WAL continues after a corrupt batch. Its intact entries are salvaged, its control records are rebuilt from the
//!   spans in its footer, and its other entries are reported as corrupt.
//! - A suspect batch is treated as corrupt, a copy is quarantined, and everything that it held is rewritten. Each
//!   partition then decides the outcome of these entries according to its own voters.
//! - At a batch with unknown contents, recovery fails, and the files are left unchanged.
//!
//! [`EpochReplay`] writes nothing except quarantine copies. It does not know how the epoch's segments were chosen, and
//! it leaves the choice of the batches that stay in place to [`EpochTail`].

use crate::batch::frozen::BatchPointer;
use crate::error::{Classification, Finding, OpenError};
use crate::format::BatchHeader;
use crate::options::Options;
use crate::recovery::epoch_tail::{EpochTail, TailBatch, UnconfirmedBatch};
use crate::recovery::quarantine;
use crate::recovery::report::RecoveryReport;
use crate::recovery::scan_result::ScanResult;
use crate::recovery::torn_writes::TornWrites;
use crate::scan::classify::{Evidence, classify};
use crate::scan::directory::build_finding;
use crate::scan::disk::BlockingDisk;
use crate::scan::epochs::EpochPart;
use crate::scan::salvage::salvage_batch;
use crate::scan::scanner::{RejectedBatch, ScanEvent, Scanner, SegmentSource};
use crate::state::log_state::InvalidBatch;
use crate::state::replay::Replay;
use core::ops::ControlFlow;
use tidelog_types::Lsn;

/// The inputs and the results that the epochs of one recovery share.
pub(super) struct ReplayContext<'c> {
    pub(super) options: &'c Options,
    /// Whether the files may be in use. Nothing is then quarantined, and a batch that looks corrupt is read again.
    pub(super) dry_run: bool,
    /// The LSN of the checkpoint from which recovery started, or 0 if there is none. The batches before it are known
    /// to have been durable.
    pub(super) checkpoint_lsn: Lsn,
    /// The LSN of the end mark, or 0 if there is none.
    pub(super) marked_end: Lsn,
    pub(super) replay: &'c mut dyn Replay,
    pub(super) report: &'c mut RecoveryReport,
    pub(super) scan_result: &'c mut ScanResult,
    pub(super) torn_writes: &'c mut TornWrites,
}

/// The replay of one epoch.
pub(super) struct EpochReplay<'a, 'c> {
    cx: &'a mut ReplayContext<'c>,
    scanner: Scanner<'a>,
    tail: EpochTail<'a>,
    /// In a dry run, the LSN of the last invalid batch that was read a second time.
    reread_lsn: Option<Lsn>,
}

impl<'a, 'c> EpochReplay<'a, 'c> {
    /// Begins at the start of `part`. `pointer` identifies the batch before that, if it is known.
    pub(super) fn new(
        cx: &'a mut ReplayContext<'c>,
        sources: &'a [SegmentSource],
        part: &'a EpochPart,
        pointer: Option<BatchPointer>,
    ) -> EpochReplay<'a, 'c> {
        let tail = EpochTail::new(
            part,
            pointer.unwrap_or(cx.scan_result.pointer),
            cx.checkpoint_lsn,
            cx.scan_result.disk_was_full,
            cx.options.batch_bytes_max,
        );
        EpochReplay { cx, scanner: Scanner::new(sources, part, pointer), tail, reread_lsn: None }
    }

    /// Replays the epoch into the context. Returns the pointer to its last batch, if that is known.
    pub(super) fn run(mut self, disk: &mut BlockingDisk<'_>) -> Result<Option<BatchPointer>, OpenError> {
        loop {
            let flow = match self.scanner.next(disk)? {
                ScanEvent::Valid(header) => self.on_valid(disk, header)?,
                ScanEvent::Invalid(batch) => self.on_invalid(disk, &batch)?,
                ScanEvent::End => ControlFlow::Break(()),
            };
            if flow.is_break() {
                return self.finish(disk);
            }
        }
    }

    /// Replays the records of a valid batch.
    fn on_valid(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        header: BatchHeader,
    ) -> Result<ControlFlow<()>, OpenError> {
        let Some(source) = self.scanner.current_source() else { return Ok(ControlFlow::Break(())) };
        let bytes = self.scanner.batch_bytes(disk, &header)?;
        let cx = &mut *self.cx;
        cx.report.batches += 1;
        cx.report.records += cx.scan_result.state.apply(source, &header, bytes, cx.replay)?;
        cx.scan_result.bytes += u64::from(header.total_len);
        self.tail.push_valid(source, header);
        Ok(ControlFlow::Continue(()))
    }

    /// Classifies an invalid batch, and then continues after it, ends the epoch before it, or fails.
    fn on_invalid(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        batch: &RejectedBatch,
    ) -> Result<ControlFlow<()>, OpenError> {
        let mut evidence = self.scanner.gather_evidence(disk, batch)?;
        let is_before_mark = batch.lsn < self.cx.marked_end;
        // If the contents are unknown too, the scan ends here, and `finish` reports the loss.
        evidence.known_durable |= is_before_mark && evidence.spans.is_some();
        if self.needs_second_read(batch, &evidence) {
            self.reread_lsn = Some(batch.lsn);
            // This drops the buffered bytes, but keeps the position.
            self.scanner.finish(disk)?;
            return Ok(ControlFlow::Continue(()));
        }
        let Some(mut finding) = build_finding(&self.scanner, batch, &evidence, self.scanner.part.epoch)
        else {
            return Ok(ControlFlow::Break(()));
        };
        match (finding.classification, evidence.end) {
            (Classification::Torn, _) => {
                if !is_before_mark && !evidence.written_ranges.is_empty() {
                    self.cx.report.findings.push(finding);
                }
                self.record_unwritten_segments(&evidence);
                return Ok(ControlFlow::Break(()));
            }
            (Classification::Unknown, _) | (_, None) => {
                let reader = self.scanner.reader(disk, self.scanner.segment_index)?;
                finding.read_error =
                    reader.read_error(finding.offset, u64::MAX).cloned().or(evidence.later_read_error);
                return Err(OpenError::Corrupt(Box::new(finding)));
            }
            // A batch that cannot be distinguished from a torn write is treated as corrupt: its entries keep their
            // positions in the log, but cannot be read.
            (Classification::Corrupt | Classification::Suspect, Some((end, pointer))) => {
                self.keep_in_segment(batch, end);
                let contents = self.salvage(disk, batch, end, &evidence, &mut finding)?;
                self.tail.push_invalid(UnconfirmedBatch {
                    required_durable_lsn: evidence.evidence_end,
                    pointer,
                    has_records: true,
                    contents,
                });
                self.scanner.step_over(end, pointer, evidence.next_header);
            }
            // The batch has nothing to rewrite, but it keeps its position in the chain. If it is the last batch that
            // stays in place, the new epoch must point to it.
            (Classification::Superseded, Some((end, pointer))) => {
                self.keep_in_segment(batch, end);
                let contents = TailBatch::Invalid { lsn: batch.lsn, bytes: Vec::new(), items: Vec::new() };
                self.tail.push_invalid(UnconfirmedBatch {
                    required_durable_lsn: evidence.evidence_end,
                    pointer,
                    has_records: false,
                    contents,
                });
                self.scanner.step_over(end, pointer, evidence.next_header);
            }
        }
        self.cx.report.findings.push(finding);
        Ok(ControlFlow::Continue(()))
    }

    /// Records that an invalid batch stays in its segment. The scan continues at `end`, which may lie in the next
    /// segment. If the batch's header is lost too, it then counts as reaching to the end of its own segment.
    fn keep_in_segment(&mut self, batch: &RejectedBatch, end: Lsn) {
        let Some(source) = self.scanner.current_source() else { return };
        let batch_end = batch.header.map_or(end, |header| header.end()).min(source.header.end());
        self.cx.scan_result.state.files.set_written_end(batch_end);
    }

    /// Whether a dry run has to read the batch again, because it may have seen a write in progress. The batch is
    /// durable by now, so it is corrupt if the second read finds it invalid too.
    fn needs_second_read(&self, batch: &RejectedBatch, evidence: &Evidence) -> bool {
        let looks_corrupt = matches!(classify(evidence), Classification::Corrupt | Classification::Unknown);
        self.cx.dry_run && looks_corrupt && self.reread_lsn != Some(batch.lsn)
    }

    /// Replays what is left of a corrupt or suspect batch that ends at `end`, and returns it. A suspect batch is
    /// quarantined first, and `finding` receives the path of the copy.
    fn salvage(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        batch: &RejectedBatch,
        end: Lsn,
        evidence: &Evidence,
        finding: &mut Finding,
    ) -> Result<TailBatch, OpenError> {
        let cx = &mut *self.cx;
        let suspect = finding.classification == Classification::Suspect;
        if !cx.dry_run {
            if suspect {
                finding.quarantined =
                    quarantine::save_copy(disk, cx.options, &self.scanner, batch, evidence)?;
            }
            tracing::error!(%finding, "invalid batch in the WAL; recovery continues after it");
        }
        let bytes = self.scanner.invalid_bytes(disk, batch, end)?.to_vec();
        let items = salvage_batch(&bytes, &finding.spans, Some(cx.options.cluster_tag));
        if suspect {
            let has_read_error = self.scanner.has_read_error_from(disk, batch)?;
            cx.torn_writes.add(&items, has_read_error || evidence.may_hide_batch);
        }
        let lsn = batch.lsn;
        let invalid =
            InvalidBatch { file: &finding.file, offset: finding.offset, lsn, bytes: &bytes, suspect };
        cx.scan_result.state.apply_invalid(&invalid, &items, cx.replay)?;
        Ok(TailBatch::Invalid { lsn, bytes, items })
    }

    /// Records the segments after a torn batch that hold no data, so that recovery removes them.
    fn record_unwritten_segments(&mut self, evidence: &Evidence) {
        let is_written =
            |segment_index| evidence.written_ranges.iter().any(|(index, ..)| *index == segment_index);
        self.cx.scan_result.unwritten_segments = self
            .scanner
            .later_sources()
            .filter(|(segment_index, _)| !is_written(*segment_index))
            .map(|(_, source)| source.path.clone())
            .collect();
    }

    /// Closes the segments, and records where the epoch ends. Returns the pointer to its last batch, if that is known.
    fn finish(self, disk: &mut BlockingDisk<'_>) -> Result<Option<BatchPointer>, OpenError> {
        let EpochReplay { cx, mut scanner, tail, .. } = self;
        scanner.finish(disk)?;
        cx.report.bytes += scanner.bytes_read();
        // Only the newest epoch has no recorded end.
        if scanner.part.end.is_some() {
            cx.scan_result.pointer = scanner.pointer.unwrap_or(tail.last_pointer());
            return Ok(scanner.pointer);
        }
        if scanner.lsn < cx.marked_end {
            let dir = cx.options.dir.clone();
            return Err(OpenError::EndLost { dir, found: scanner.lsn, known: cx.marked_end });
        }
        let end = tail.into_end();
        cx.scan_result.end = end.lsn;
        cx.scan_result.pointer = end.pointer;
        cx.scan_result.tail = end.tail;
        Ok(scanner.pointer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{BATCH_HEADER_BYTES, SegmentHeader};
    use crate::recovery::epoch_writer::EpochWriter;
    use crate::recovery::fixtures::{PARTITION, empty_wal, entry, options};
    use crate::scan::read_ahead::ReadAhead;
    use crate::scan::salvage::LostEntries;
    use crate::segment::table::SegmentFile;
    use tidelog_io::{Op, OpenMode};
    use tidelog_sim::{SimIo, World};
    use tidelog_types::{EntryMeta, Generation, Index, NodeId, PartitionId, Position};

    /// The first index of each range that was reported as corrupt, and whether the range is suspect.
    #[derive(Default)]
    struct CorruptRanges(Vec<(Index, bool)>);

    impl Replay for CorruptRanges {
        fn entry(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
        fn truncate(&mut self, _: PartitionId, _: Position) {}
        fn hard_state(&mut self, _: PartitionId, _: Generation, _: Option<NodeId>) {}
        fn high_water(&mut self, _: PartitionId, _: Index) {}
        fn moved(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
        fn checkpoint(&mut self, _: PartitionId, _: &[u8]) {}
        fn corrupt(&mut self, _: PartitionId, lost: LostEntries) {
            self.0.push((lost.first, lost.suspect));
        }
    }

    /// An epoch of three batches, and the results of its replay. Batch N holds entry N, and proves the batch before it
    /// durable.
    struct Epoch {
        io: SimIo,
        source: SegmentSource,
        /// The LSN of each batch, followed by the end of the last batch.
        lsns: Vec<Lsn>,
        corrupt: CorruptRanges,
        report: RecoveryReport,
        result: ScanResult,
    }

    impl Epoch {
        fn write() -> Epoch {
            let mut io = World::new(1).boot(1);
            let mut disk = BlockingDisk::new(&mut io);
            let mut wal = empty_wal(&mut disk);
            let mut writer = EpochWriter::new(&mut wal);
            let mut lsns = vec![writer.wal().shared.durable];
            for (record, encoded) in (1..=3).map(entry) {
                assert!(writer.rewrite_record(&record, &encoded));
                writer.write_batch(&mut disk, 0).unwrap();
                lsns.push(writer.wal().shared.durable);
            }
            disk.finish();
            let source =
                SegmentSource { path: wal.shared.active.path.clone(), header: wal.shared.active.header };
            let mut result = ScanResult::default();
            result.state.files.insert(source.header.base, SegmentFile::of_header(&source.header));
            Epoch {
                io,
                source,
                lsns,
                corrupt: CorruptRanges::default(),
                report: RecoveryReport::default(),
                result,
            }
        }

        fn lsn(&self, batch: usize) -> Lsn {
            self.lsns[batch - 1]
        }

        fn edit_batch(&mut self, batch: usize, edit: impl FnOnce(&mut [u8])) {
            let offset = self.source.offset(self.lsn(batch));
            let len = (self.lsn(batch + 1).0 - self.lsn(batch).0) as usize;
            let mut disk = BlockingDisk::new(&mut self.io);
            let (file, file_bytes) = disk.open(&self.source.path, OpenMode::ReadWrite).unwrap();
            let mut bytes = disk.buffers().take(len);
            bytes.copy_from_slice(ReadAhead::new(file, file_bytes).view(&mut disk, offset, len).unwrap());
            edit(&mut bytes);
            disk.run(Op::WriteDurable { file, offset, data: vec![bytes.freeze()] }).unwrap();
            disk.finish();
        }

        fn corrupt_payload(&mut self, batch: usize) {
            self.edit_batch(batch, |bytes| bytes[BATCH_HEADER_BYTES + 150] ^= 1);
        }

        fn replay(&mut self, marked_end: Lsn, dry_run: bool) -> Result<(), OpenError> {
            let SegmentHeader { epoch, prev_epoch_end, durable, .. } = self.source.header;
            let part = EpochPart {
                epoch,
                segments: vec![0],
                start: self.lsn(1),
                end: None,
                prev_epoch_end,
                durable,
            };
            let mut cx = ReplayContext {
                options: &options(),
                dry_run,
                checkpoint_lsn: Lsn(0),
                marked_end,
                replay: &mut self.corrupt,
                report: &mut self.report,
                scan_result: &mut self.result,
                torn_writes: &mut TornWrites::default(),
            };
            let sources = std::slice::from_ref(&self.source);
            let mut disk = BlockingDisk::new(&mut self.io);
            let result =
                EpochReplay::new(&mut cx, sources, &part, Some(BatchPointer::default())).run(&mut disk);
            disk.finish();
            result.map(drop)
        }

        fn classifications(&self) -> Vec<Classification> {
            self.report.findings.iter().map(|finding| finding.classification).collect()
        }

        fn last_index(&self) -> Index {
            self.result.state.partitions.get(PARTITION).unwrap().last.index
        }
    }

    #[test]
    fn last_batch_of_intact_epoch_is_its_unconfirmed_tail() {
        let mut epoch = Epoch::write();
        epoch.replay(Lsn(0), false).unwrap();
        assert_eq!(epoch.classifications(), []);
        assert_eq!(epoch.last_index(), Index(3));
        assert_eq!(epoch.result.end, epoch.lsn(3));
        assert_eq!(epoch.result.pointer.lsn, epoch.lsn(2));
        assert_eq!(epoch.result.tail.len(), 1);
    }

    #[test]
    fn replay_continues_after_corrupt_batch() {
        for dry_run in [false, true] {
            let mut epoch = Epoch::write();
            epoch.corrupt_payload(2);
            epoch.replay(Lsn(0), dry_run).unwrap();
            assert_eq!(epoch.classifications(), [Classification::Corrupt]);
            assert_eq!(epoch.corrupt.0, [(Index(2), false)]);
            assert_eq!(epoch.last_index(), Index(3));
        }
    }

    #[test]
    fn suspect_batch_is_quarantined_except_in_a_dry_run() {
        for dry_run in [false, true] {
            let mut epoch = Epoch::write();
            epoch.corrupt_payload(3);
            epoch.replay(Lsn(0), dry_run).unwrap();
            assert_eq!(epoch.classifications(), [Classification::Suspect]);
            assert_eq!(epoch.corrupt.0, [(Index(3), true)]);
            assert_eq!(epoch.report.findings[0].quarantined.is_some(), !dry_run);
        }
    }

    #[test]
    fn end_mark_proves_last_batch_durable() {
        let mut epoch = Epoch::write();
        epoch.corrupt_payload(3);
        epoch.replay(epoch.lsn(4), false).unwrap();
        assert_eq!(epoch.classifications(), [Classification::Corrupt]);
    }

    #[test]
    fn torn_batch_ends_the_epoch_unless_the_end_mark_is_after_it() {
        let torn_epoch = || {
            let mut epoch = Epoch::write();
            epoch.edit_batch(3, |bytes| bytes[BATCH_HEADER_BYTES..].fill(0));
            epoch
        };
        let mut crashed = torn_epoch();
        crashed.replay(Lsn(0), false).unwrap();
        assert_eq!(crashed.classifications(), [Classification::Torn]);
        assert_eq!(crashed.last_index(), Index(2));
        let mut closed = torn_epoch();
        assert!(matches!(closed.replay(closed.lsn(4), false), Err(OpenError::EndLost { .. })));
    }

    #[test]
    fn durable_batch_with_unknown_contents_fails_the_replay() {
        let mut epoch = Epoch::write();
        epoch.edit_batch(1, |bytes| bytes.fill(0));
        epoch.edit_batch(2, |bytes| bytes.fill(0));
        let Err(OpenError::Corrupt(finding)) = epoch.replay(Lsn(0), false) else {
            panic!("the replay must fail")
        };
        assert_eq!(finding.classification, Classification::Unknown);
    }
}
