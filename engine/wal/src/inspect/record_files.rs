//! Visits the files that consist of bare records without batches: sorted segments and summaries.
//!
//! Only the index knows which of these files are part of the WAL, and which of their entries are live. Each corrupt
//! file yields one finding, which `before_checkpoint` classifies.

use super::{Item, Report};
use crate::error::{BatchDefect, Classification, Finding, OpenError};
use crate::format::visit_summary;
use crate::index::span::LookupSpan;
use crate::index::summary_cache::SegmentSpans;
use crate::options::Options;
use crate::scan::directory::WalDirectory;
use crate::scan::disk::BlockingDisk;
use crate::scan::read_ahead::ReadAhead;
use crate::scan::record_walk::RecordWalk;
use crate::segment::name::{self, is_sorted};
use crate::segment::owner::Owner;
use crate::segment::table::SegmentFile;
use crate::state::log_state::ReplayedState;
use tidelog_io::OpenMode;
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Lsn, PartitionId, RecordHeader};

/// The number of bytes that a walk reads at a time.
const READ_BYTES: usize = 1 << 20;

/// An open file of bare records.
pub(super) struct RecordFile {
    base: Lsn,
    reader: ReadAhead,
}

impl RecordFile {
    /// Opens the file whose base LSN is `base`, calls `read` on it, and closes it.
    pub(super) fn with_open<T>(
        disk: &mut BlockingDisk<'_>,
        options: &Options,
        base: Lsn,
        read: impl FnOnce(&mut BlockingDisk<'_>, &mut RecordFile) -> Result<T, OpenError>,
    ) -> Result<T, OpenError> {
        let (file, bytes) = disk.open(&options.dir.join(name::file(base)), OpenMode::Read)?;
        let result = read(disk, &mut RecordFile { base, reader: ReadAhead::new(file, bytes) })?;
        disk.close(file)?;
        Ok(result)
    }

    /// Runs `walk` to its end, visiting each intact record, and returns the finished walk.
    pub(super) fn walk(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        mut walk: RecordWalk,
        visit: &mut dyn FnMut(Lsn, &RecordHeader, &[u8]),
    ) -> Result<RecordWalk, OpenError> {
        while let Some((lsn, len)) = walk.next_read(READ_BYTES) {
            walk.consume(self.reader.view(disk, lsn.0 - self.base.0, len)?, &mut *visit);
        }
        Ok(walk)
    }

    /// Reads the spans of a sorted segment from its summary, in LSN order. Returns `None` if the summary is corrupt.
    fn read_spans(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        options: &Options,
        segment: &SegmentFile,
    ) -> Result<Option<Vec<(PartitionId, LookupSpan)>>, OpenError> {
        let mut spans = Vec::new();
        let base = self.base;
        for chunk in segment.summary.iter().flatten() {
            let offset = chunk.lsn.0 - base.0;
            let page_offset = chunk.lsn.0 as usize % PAGE_BYTES;
            let bytes = self.reader.view(
                disk,
                offset - page_offset as u64,
                page_offset + (chunk.end().0 - chunk.lsn.0) as usize,
            )?;
            let Some(payload) =
                chunk.verify(bytes.get(page_offset..).unwrap_or_default(), options.incarnation, base)
            else {
                return Ok(None);
            };
            let _ = visit_summary(payload, &mut |id, span| {
                spans.push((id, LookupSpan::from_summary(&span, base)))
            });
        }
        spans.sort_by_key(|(_, span)| span.lsn);
        Ok(Some(spans))
    }

    /// Visits the intact entries of a sorted segment the way readers find them: through its summary, if that is intact.
    /// Returns the LSN and description of the first corruption.
    pub(super) fn visit_entries(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        options: &Options,
        segment: &SegmentFile,
        visit: &mut dyn FnMut(Lsn, &RecordHeader, &[u8]),
    ) -> Result<Option<(Lsn, String)>, OpenError> {
        let owner = Owner::of(options);
        let Some(spans) = self.read_spans(disk, options, segment)? else {
            // Without a summary, first check that the file belongs to this WAL, and only then visit its entries.
            let ownership_check =
                self.walk(disk, RecordWalk::of_sorted_segment(owner, self.base, segment), &mut |_, _, _| {})?;
            if ownership_check.is_foreign {
                return Ok(ownership_check.corruption);
            }
            return Ok(self
                .walk(disk, RecordWalk::of_entries(owner, self.base..segment.written_end), visit)?
                .corruption);
        };
        let mut first_corruption = None;
        for (_, span) in spans {
            first_corruption = first_corruption
                .or(self.walk(disk, RecordWalk::of_entries(owner, span.lsn..span.end()), visit)?.corruption);
        }
        Ok(first_corruption)
    }
}

/// Visits the summaries and sorted segments that have live entries. Returns a finding for each corrupt file.
pub(super) fn visit_all(
    disk: &mut BlockingDisk<'_>,
    options: &Options,
    directory: &WalDirectory,
    state: &ReplayedState,
    report: &mut Report,
    visit: &mut dyn FnMut(Item<'_>),
) -> Result<Vec<Finding>, OpenError> {
    let mut findings = Vec::new();
    for (base, segment) in state
        .files
        .iter_from(Lsn(0))
        .filter(|(base, file)| file.ref_count > 0 && directory.contains(*base) && !file.is_foreign)
    {
        let Some(last_chunk) = segment.summary.iter().flatten().last() else { continue };
        let file_base = if is_sorted(base) { base } else { name::summary_of(base) };
        let file = &options.dir.join(name::file(file_base));
        let stored_bytes = segment.stats.stored_bytes;
        let live_bytes = segment.stats.live_bytes;
        let corruption = if is_sorted(base) || directory.summaries.contains(&base) {
            report.sorted_segments += usize::from(is_sorted(base));
            report.bytes += last_chunk.end().0 - file_base.0;
            visit(match is_sorted(base) {
                true => Item::SortedSegment { file, base, stored_bytes, live_bytes },
                false => Item::Summary { file, segment: base },
            });
            let mut visit_record = |lsn: Lsn, header: &RecordHeader, payload: &[u8]| {
                // An entry is live only if the index still locates it in this file.
                let log = state.partitions.get(header.partition);
                if !header.kind.is_entry()
                    || log.is_some_and(|log| log.next_range_in(base, header.index, header.index).is_some())
                {
                    report.records += 1;
                    visit(Item::Record { file, offset: lsn.0 - file_base.0, lsn, header, payload });
                }
            };
            RecordFile::with_open(disk, options, file_base, |disk, record_file| {
                let entry_corruption = if is_sorted(base) {
                    record_file.visit_entries(disk, options, segment, &mut visit_record)?
                } else {
                    None
                };
                let summary_walk = RecordWalk::of_summary(Owner::of(options), base, segment);
                Ok(entry_corruption.or(record_file.walk(disk, summary_walk, &mut visit_record)?.corruption))
            })?
        } else {
            Some((file_base, "the file is missing".to_owned()))
        };
        if let Some((lsn, reason)) = corruption {
            let finding = Finding {
                classification: Classification::Corrupt,
                file: file.clone(),
                offset: lsn.0 - file_base.0,
                lsn,
                epoch: segment.epoch,
                bytes: 0,
                reason: BatchDefect::UnbatchedRecord(reason),
                spans: Vec::new(),
                quarantined: None,
                read_error: None,
            };
            visit(Item::Invalid(&finding));
            findings.push(finding);
        }
    }
    Ok(findings)
}

/// Returns the intact entries of the sorted segment at `base`, with one span for each entry.
pub(super) fn intact_entries(
    disk: &mut BlockingDisk<'_>,
    options: &Options,
    base: Lsn,
    segment: &SegmentFile,
) -> Result<SegmentSpans, OpenError> {
    let mut intact_spans = SegmentSpans::default();
    RecordFile::with_open(disk, options, base, |disk, record_file| {
        record_file.visit_entries(disk, options, segment, &mut |lsn, header, _| {
            let first = header.index;
            let generation = header.generation;
            let bytes = header.record_bytes() as u32; // a record's length fits in `u32`
            let before = crate::format::Boundary::before(header);
            let span = LookupSpan {
                first,
                generation,
                lsn,
                count: 1,
                bytes,
                record_bytes: bytes,
                is_contiguous: true,
                before,
                record_time: header.record_time(),
            };
            intact_spans.entry(header.partition).or_default().push(span);
        })
    })?;
    intact_spans.values_mut().for_each(|spans| spans.sort_by_key(|span| span.first));
    Ok(intact_spans)
}
