//! Visits the files that consist of plain records: sorted files, and the summaries of segments.
//!
//! Only the index says which of these files count, and which of their entries are live. A file with damage gets one
//! finding, which `before_checkpoint` judges.

use super::{Item, Report};
use crate::error::{BatchDefect, Finding, OpenError, Verdict};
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
use crate::wal::read::reader::verified_piece;
use tidelog_io::OpenMode;
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Lsn, PartitionId, RecordHeader};

/// Bytes of one step of a walk.
const STEP_BYTES: usize = 1 << 20;

/// One open file of records.
pub(super) struct RecordFile {
    base: Lsn,
    window: ReadAhead,
}

impl RecordFile {
    /// Opens the file at `base` for the duration of `read`.
    pub(super) fn with<T>(
        disk: &mut BlockingDisk<'_>,
        options: &Options,
        base: Lsn,
        read: impl FnOnce(&mut BlockingDisk<'_>, &mut RecordFile) -> Result<T, OpenError>,
    ) -> Result<T, OpenError> {
        let (file, bytes) = disk.open(&options.dir.join(name::file(base)), OpenMode::Read)?;
        let result = read(disk, &mut RecordFile { base, window: ReadAhead::new(file, bytes) })?;
        disk.close(file)?;
        Ok(result)
    }

    /// Visits the intact records of a walk, and returns the finished walk.
    pub(super) fn walk(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        mut walk: RecordWalk,
        visit: &mut dyn FnMut(Lsn, &RecordHeader, &[u8]),
    ) -> Result<RecordWalk, OpenError> {
        while let Some((at, len)) = walk.extent(STEP_BYTES) {
            walk.take(self.window.view(disk, at.0 - self.base.0, len)?, &mut *visit);
        }
        Ok(walk)
    }

    /// The spans of a sorted file, ascending by position, or `None` if its summary is damaged.
    fn spans(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        options: &Options,
        known: &SegmentFile,
    ) -> Result<Option<Vec<(PartitionId, LookupSpan)>>, OpenError> {
        let (mut spans, base) = (Vec::new(), self.base);
        for piece in known.summary.iter().flatten() {
            let (offset, skip) = (piece.lsn.0 - base.0, piece.lsn.0 as usize % PAGE_BYTES);
            let bytes = self.window.view(
                disk,
                offset - skip as u64,
                skip + (piece.end().0 - piece.lsn.0) as usize,
            )?;
            let Some(payload) =
                verified_piece(bytes.get(skip..).unwrap_or_default(), options.store, base, piece)
            else {
                return Ok(None);
            };
            let _ =
                visit_summary(payload, &mut |id, span| spans.push((id, LookupSpan::of_summary(&span, base))));
        }
        spans.sort_by_key(|(_, span)| span.lsn);
        Ok(Some(spans))
    }

    /// Visits the whole entries of a sorted file as readers find them: by its summary, if that is whole. Returns the
    /// first damage.
    pub(super) fn entries(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        options: &Options,
        known: &SegmentFile,
        visit: &mut dyn FnMut(Lsn, &RecordHeader, &[u8]),
    ) -> Result<Option<(Lsn, String)>, OpenError> {
        let owner = Owner::of(options);
        let Some(spans) = self.spans(disk, options, known)? else {
            let checked =
                self.walk(disk, RecordWalk::of_sorted_file(owner, self.base, known), &mut |_, _, _| {})?;
            if checked.is_foreign {
                return Ok(checked.damage);
            }
            return Ok(self
                .walk(disk, RecordWalk::of_entries(owner, self.base..known.written), visit)?
                .damage);
        };
        let mut first = None;
        for (_, span) in spans {
            first =
                first.or(self.walk(disk, RecordWalk::of_entries(owner, span.lsn..span.end()), visit)?.damage);
        }
        Ok(first)
    }
}

/// Visits the summaries and the sorted files that have live entries. Returns a finding for each damaged one.
pub(super) fn visit_all(
    disk: &mut BlockingDisk<'_>,
    options: &Options,
    directory: &WalDirectory,
    state: &ReplayedState,
    report: &mut Report,
    visit: &mut dyn FnMut(Item<'_>),
) -> Result<Vec<Finding>, OpenError> {
    let mut findings = Vec::new();
    for (base, known) in state
        .files
        .iter_from(Lsn(0))
        .filter(|(base, file)| file.holds > 0 && directory.has(*base) && !file.is_foreign)
    {
        let Some(last) = known.summary.iter().flatten().last() else { continue };
        let at = if is_sorted(base) { base } else { name::summary_of(base) };
        let file = &options.dir.join(name::file(at));
        let (stored_bytes, live_bytes) = (known.contents.stored, known.contents.live);
        let damage = if is_sorted(base) || directory.summaries.contains(&base) {
            report.sorted_files += usize::from(is_sorted(base));
            report.bytes += last.end().0 - at.0;
            visit(match is_sorted(base) {
                true => Item::SortedFile { file, base, stored_bytes, live_bytes },
                false => Item::Summary { file, segment: base },
            });
            let mut record = |lsn: Lsn, header: &RecordHeader, payload: &[u8]| {
                let log = state.partitions.get(header.partition);
                if !header.kind.is_entry()
                    || log.is_some_and(|log| log.next_in(base, header.index, header.index).is_some())
                {
                    report.records += 1;
                    visit(Item::Record { file, offset: lsn.0 - at.0, lsn, header, payload });
                }
            };
            RecordFile::with(disk, options, at, |disk, open| {
                let entries =
                    if is_sorted(base) { open.entries(disk, options, known, &mut record)? } else { None };
                let summary = RecordWalk::of_summary(Owner::of(options), base, known);
                Ok(entries.or(open.walk(disk, summary, &mut record)?.damage))
            })?
        } else {
            Some((at, "the file is missing".to_owned()))
        };
        if let Some((lsn, why)) = damage {
            let finding = Finding {
                verdict: Verdict::Damaged,
                file: file.clone(),
                offset: lsn.0 - at.0,
                lsn,
                epoch: known.epoch,
                bytes: 0,
                why: BatchDefect::Plain(why),
                spans: Vec::new(),
                quarantined: None,
            };
            visit(Item::Bad(&finding));
            findings.push(finding);
        }
    }
    Ok(findings)
}

/// The whole entries of the sorted file at `base`, each as a span.
pub(super) fn whole_entries(
    disk: &mut BlockingDisk<'_>,
    options: &Options,
    base: Lsn,
    known: &SegmentFile,
) -> Result<SegmentSpans, OpenError> {
    let mut found = SegmentSpans::default();
    RecordFile::with(disk, options, base, |disk, open| {
        open.entries(disk, options, known, &mut |lsn, header, _| {
            let (first, generation, bytes) = (header.index, header.generation, header.record_bytes() as u32); // a record
            let before = crate::format::Boundary::before(header);
            let span =
                LookupSpan { first, generation, lsn, count: 1, bytes, held: bytes, pure: true, before };
            found.entry(header.partition).or_default().push(span);
        })
    })?;
    found.values_mut().for_each(|spans| spans.sort_by_key(|span| span.first));
    Ok(found)
}
