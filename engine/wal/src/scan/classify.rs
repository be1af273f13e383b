//! Gathers the evidence about an invalid batch, and classifies the batch as torn, suspect, superseded, corrupt or
//! unknown.
//!
//! The batch's own footer, later batches and the next epoch show whether the batch was once durable, what it contained,
//! and where the scan can continue. `docs/internals/formats/batch.md` has the classification table. The `recovery`
//! module decides what then happens to the WAL.
//!
//! - *Torn*: the write never completed, or it is not known to be durable and held nothing that is needed.
//! - *Suspect*: the contents are known, but not whether the batch was ever durable.
//! - *Superseded*: the batch was durable, but held nothing that is needed.
//! - *Corrupt*: the batch was durable, and its contents are known.
//! - *Unknown*: the batch was or may have been durable, and its contents are not known.

use crate::batch::frozen::BatchPointer;
use crate::error::{BatchDefect, Classification, OpenError};
use crate::format::{BatchHeader, Footer, Span};
use crate::scan::disk::BlockingDisk;
use crate::scan::scanner::{RejectedBatch, Scanner, footer_of};
use tidelog_io::IoError;
use tidelog_types::Lsn;
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};

const PAGE: u64 = PAGE_BYTES as u64;

/// The known facts about an invalid batch.
#[derive(Clone, Debug, Default)]
pub(crate) struct Evidence {
    /// Whether a later header or the next epoch records that the batch was durable.
    pub(crate) known_durable: bool,
    /// The batch's contents, if they are known.
    pub(crate) spans: Option<Vec<Span>>,
    /// The next valid batch header with the index of its segment, where the scan may continue.
    pub(crate) next_header: Option<(usize, BatchHeader)>,
    /// The batch's end LSN and its pointer (the identity by which the next batch refers to it). Both are known whenever
    /// its spans are.
    pub(crate) end: Option<(Lsn, BatchPointer)>,
    /// The end of the batch whose footer supplied the spans: this batch, or the next one, which echoes them.
    pub(crate) evidence_end: Lsn,
    /// Whether an unreadable page, here or at the start of a later segment, may hide a complete batch or its footer.
    pub(crate) may_hide_batch: bool,
    /// The error of such a page, if it is in a later segment.
    pub(crate) later_read_error: Option<IoError>,
    /// The ranges that contain data from this batch on, as (index of the segment in its epoch, start offset, end
    /// offset).
    pub(crate) written_ranges: Vec<(usize, u64, u64)>,
}

/// Classifies an invalid batch from the evidence about it. `docs/internals/formats/batch.md` has the table.
pub(crate) fn classify(evidence: &Evidence) -> Classification {
    let is_all_dispensable =
        evidence.spans.as_ref().is_some_and(|spans| spans.iter().all(Span::is_dispensable));
    match (evidence.known_durable, &evidence.spans) {
        (true, Some(_)) if is_all_dispensable => Classification::Superseded,
        (true, Some(_)) => Classification::Corrupt,
        (true, None) => Classification::Unknown,
        (false, Some(_)) if is_all_dispensable => Classification::Torn,
        (false, Some(_)) => Classification::Suspect,
        (false, None) if evidence.may_hide_batch => Classification::Unknown,
        (false, None) => Classification::Torn,
    }
}

impl Scanner<'_> {
    /// Gathers the evidence about an invalid batch. The rest of the epoch is searched until the batch is known to have
    /// been durable.
    pub(crate) fn gather_evidence(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        invalid_batch: &RejectedBatch,
    ) -> Result<Evidence, OpenError> {
        // An epoch that has a recorded end was durable up to that end, and the scan never goes past it.
        let known_durable = self.part.end.is_some() || self.part.durable > invalid_batch.lsn;
        let mut evidence = Evidence { known_durable, ..Evidence::default() };
        evidence.may_hide_batch = invalid_batch.reason == BatchDefect::Unreadable
            && self.may_hide_batch(disk, self.segment_index, invalid_batch)?;
        self.search_later_headers(disk, invalid_batch, &mut evidence)?;
        if let Some((footer, end, pointer)) = self.find_own_footer(disk, invalid_batch, &mut evidence)? {
            evidence.spans = Some(footer.current);
            (evidence.end, evidence.evidence_end) = (Some((end, pointer)), end);
        }
        // Without the batch's own footer, fall back to the echo in the footer of the batch that directly follows it.
        if evidence.spans.is_none()
            && let Some((segment_index, next)) = evidence.next_header
            && next.prev == invalid_batch.lsn
        {
            let footer = self.read_footer(disk, segment_index, &next)?;
            evidence.spans = footer.filter(|f| f.echo_batch_seq + 1 == next.batch_seq).map(|f| f.echo);
            let pointer = BatchPointer {
                lsn: invalid_batch.lsn,
                crc: next.prev_crc,
                seq: next.batch_seq.saturating_sub(1),
            };
            evidence.end = evidence.spans.as_ref().map(|_| (next.lsn, pointer));
            evidence.evidence_end = next.end();
        }
        Ok(evidence)
    }

    /// Searches page by page for valid batch headers after the invalid batch, and records what they reveal in
    /// `evidence`.
    fn search_later_headers(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        invalid_batch: &RejectedBatch,
        evidence: &mut Evidence,
    ) -> Result<(), OpenError> {
        for segment_index in self.segment_index..self.part.segments.len() {
            let Some(source) = self.source(segment_index) else { break };
            let mut lsn =
                if segment_index == self.segment_index { invalid_batch.lsn } else { source.header.start() };
            // A recycled file was an older segment before, and still holds that segment's bytes.
            let recycled = source.header.recycled;
            let mut written_range: Option<(u64, u64)> = None;
            if recycled
                && segment_index == self.segment_index
                && let Some(header) = &invalid_batch.header
            {
                written_range = Some((
                    source.offset(invalid_batch.lsn),
                    source.offset(header.end().min(source.header.end())),
                ));
            }
            while lsn.0 + PAGE <= source.header.end().0
                && self.part.end.is_none_or(|end| lsn < end)
                && (evidence.next_header.is_none() || !evidence.known_durable)
            {
                let offset = source.offset(lsn);
                // In a recycled file, non-zero bytes may be stale data from its earlier use and not part of a batch.
                if !recycled && !self.is_zero_page(disk, segment_index, lsn)? {
                    let from = written_range.map_or(offset, |range| range.0);
                    written_range = Some((from, offset + PAGE));
                }
                if lsn > invalid_batch.lsn {
                    match self.read_header(disk, segment_index, lsn)? {
                        Ok(header) => {
                            if recycled {
                                let end = source.offset(header.end().min(source.header.end()));
                                let from = written_range.map_or(offset, |range| range.0);
                                written_range =
                                    Some((from, written_range.map_or(end, |range| range.1.max(end))));
                            }
                            evidence.known_durable |= header.durable > invalid_batch.lsn;
                            evidence.next_header.get_or_insert((segment_index, header));
                        }
                        // Only an unreadable page at the start of a segment's batches can hide a batch. Any other
                        // unreadable page either belongs to the file's earlier use, or lies in a batch whose first page
                        // was readable and that still has its footer.
                        Err(reason @ BatchDefect::Unreadable) if lsn == source.header.start() => {
                            let first_batch = RejectedBatch { lsn, reason, header: None };
                            if self.may_hide_batch(disk, segment_index, &first_batch)? {
                                let reader = self.reader(disk, segment_index)?;
                                evidence.later_read_error = reader.read_error(offset, u64::MAX).cloned();
                                evidence.may_hide_batch = true;
                            }
                        }
                        Err(_) => {}
                    }
                }
                lsn = lsn.plus(PAGE);
            }
            evidence.written_ranges.extend(written_range.map(|(from, to)| (segment_index, from, to)));
        }
        Ok(())
    }

    /// Whether an unreadable page may be all that is left of a batch that was once complete. A complete batch is
    /// assumed to keep its footer until the next batch echoes it. So if there is no footer, and no unreadable page can
    /// be hiding one, the write never completed.
    fn may_hide_batch(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        segment_index: usize,
        invalid_batch: &RejectedBatch,
    ) -> Result<bool, OpenError> {
        let Some(source) = self.source(segment_index) else { return Ok(true) };
        let offset = source.offset(invalid_batch.lsn);
        if let Some(header) = &invalid_batch.header {
            let footer_file_offset = offset + u64::from(header.footer_offset);
            let len = header.total_len - header.footer_offset;
            let reader = self.reader(disk, segment_index)?;
            reader.view(disk, footer_file_offset, len as usize)?;
            return Ok(reader.has_unreadable_page(footer_file_offset, u64::from(len)));
        }
        if self.find_footer(disk, segment_index, invalid_batch.lsn, u64::MAX)?.is_some() {
            return Ok(true);
        }
        let after_first_page = offset + PAGE;
        let len = source.header.bytes.saturating_sub(after_first_page).min(BATCH_BYTES_MAX as u64 - PAGE);
        Ok(self.reader(disk, segment_index)?.has_unreadable_page(after_first_page, len))
    }

    /// Finds the invalid batch's own footer. Returns it with the batch's end LSN and its pointer.
    fn find_own_footer(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        invalid_batch: &RejectedBatch,
        evidence: &mut Evidence,
    ) -> Result<Option<(Footer, Lsn, BatchPointer)>, OpenError> {
        if let Some(header) = &invalid_batch.header {
            let pointer = BatchPointer { lsn: header.lsn, crc: header.crc, seq: header.batch_seq };
            return Ok(self
                .read_footer(disk, self.segment_index, header)?
                .map(|f| (f, header.end(), pointer)));
        }
        let Some(source) = self.current_source() else { return Ok(None) };
        let search_bytes = match evidence.next_header {
            Some((segment_index, next)) if segment_index == self.segment_index => {
                next.lsn.0 - invalid_batch.lsn.0
            }
            _ => u64::MAX,
        };
        let Some((footer, end)) =
            self.find_footer(disk, self.segment_index, invalid_batch.lsn, search_bytes)?
        else {
            return Ok(None);
        };
        if source.header.recycled {
            let from = source.offset(invalid_batch.lsn);
            let to = source.offset(Lsn(end)).next_multiple_of(PAGE);
            match evidence.written_ranges.iter_mut().find(|range| range.0 == self.segment_index) {
                Some(existing) => (existing.1, existing.2) = (existing.1.min(from), existing.2.max(to)),
                None => evidence.written_ranges.insert(0, (self.segment_index, from, to)),
            }
        }
        let pointer = BatchPointer { lsn: invalid_batch.lsn, crc: footer.header_crc, seq: footer.batch_seq };
        let end = invalid_batch.lsn.plus((end - invalid_batch.lsn.0).next_multiple_of(PAGE));
        Ok(Some((footer, end, pointer)))
    }

    /// The footer of a batch with a valid header, if the footer is valid and matches the header.
    fn read_footer(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        segment_index: usize,
        header: &BatchHeader,
    ) -> Result<Option<Footer>, OpenError> {
        let Some(source) = self.source(segment_index) else { return Ok(None) };
        let offset = source.offset(header.lsn) + u64::from(header.footer_offset);
        let len = header.total_len - header.footer_offset;
        let bytes = self.reader(disk, segment_index)?.view(disk, offset, len as usize)?;
        Ok(footer_of(bytes, header))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Generation, Index, PartitionId, RecordKind};

    /// Checks the classification table in `docs/internals/formats/batch.md`.
    #[test]
    fn classification_matches_documented_table() {
        let span = |kind| Span {
            partition: PartitionId(1),
            generation: Generation(1),
            index: Index(1),
            count: 1,
            offset: 128,
            kind,
        };
        let with_entries = Some(vec![span(RecordKind::HighWater), span(RecordKind::Data)]);
        let hints_only = Some(vec![span(RecordKind::HighWater)]);
        // Each row is (known_durable, spans, may_hide_batch, expected classification).
        let table = [
            (true, with_entries.clone(), false, Classification::Corrupt),
            (true, hints_only.clone(), false, Classification::Superseded),
            (true, Some(vec![]), true, Classification::Superseded),
            (true, None, false, Classification::Unknown),
            (false, with_entries.clone(), false, Classification::Suspect),
            (false, with_entries, true, Classification::Suspect),
            (false, hints_only, false, Classification::Torn),
            (false, None, false, Classification::Torn),
            (false, None, true, Classification::Unknown),
        ];
        for (known_durable, spans, may_hide_batch, expected) in table {
            let evidence = Evidence { known_durable, spans, may_hide_batch, ..Evidence::default() };
            assert_eq!(classify(&evidence), expected, "{evidence:?}");
        }
    }
}
