//! The evidence about an invalid batch, and the verdict that follows from it.
//!
//! The batch's own footer, the later batches and the next epoch say whether it was once durable, what it held, and
//! where the scan continues. `docs/formats/batch.md` has the table of verdicts. `recovery` decides what becomes of the
//! WAL.

use crate::batch::frozen::BatchLink;
use crate::error::{BatchDefect, OpenError, Verdict};
use crate::format::{BatchHeader, Footer, Span};
use crate::scan::disk::BlockingDisk;
use crate::scan::scanner::{RejectedBatch, Scanner, footer_of};
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};
use tidelog_types::{Lsn, RecordKind};

const PAGE: u64 = PAGE_BYTES as u64;

/// The known facts about an invalid batch.
#[derive(Clone, Debug, Default)]
pub(crate) struct Evidence {
    /// Whether the batch is proven to have been durable.
    pub(crate) proven: bool,
    /// The batch's contents, if they are known.
    pub(crate) spans: Option<Vec<Span>>,
    /// The next valid batch header, where the scan may continue.
    pub(crate) next: Option<(usize, BatchHeader)>,
    /// The batch's end and its link in the chain. Both are known whenever its spans are.
    pub(crate) end: Option<(Lsn, BatchLink)>,
    /// The end of the batch whose footer gave the spans: this batch, or the one that echoes it.
    pub(crate) known_by: Lsn,
    /// Whether an unreadable page, here or at the start of a later segment, may hide a complete batch or its footer.
    pub(crate) unreadable: bool,
    /// The non-zero ranges from the batch on, as (segment of the part, first offset, end offset).
    pub(crate) leavings: Vec<(usize, u64, u64)>,
}

/// Whether a record of this kind can be lost without harm: a hint, or data that an opening verifies by itself and can
/// do without.
const fn is_dispensable(kind: RecordKind) -> bool {
    matches!(kind, RecordKind::HighWater | RecordKind::CheckpointChunk | RecordKind::CheckpointEnd)
}

/// Derives the verdict from the evidence about an invalid batch. `docs/formats/batch.md` has the table.
pub(crate) fn verdict(evidence: &Evidence) -> Verdict {
    let dispensable =
        evidence.spans.as_ref().is_some_and(|spans| spans.iter().all(|s| is_dispensable(s.kind)));
    match (evidence.proven, &evidence.spans) {
        (true, Some(_)) if dispensable => Verdict::Superseded,
        (true, Some(_)) => Verdict::Damaged,
        (true, None) => Verdict::Unknown,
        (false, Some(_)) if dispensable => Verdict::Torn,
        (false, Some(_)) => Verdict::Suspect,
        (false, None) if evidence.unreadable => Verdict::Unknown,
        (false, None) => Verdict::Torn,
    }
}

impl Scanner<'_> {
    /// Gathers the evidence about an invalid batch. The rest of the epoch is searched until the batch is proven.
    pub(crate) fn evidence(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        invalid: &RejectedBatch,
    ) -> Result<Evidence, OpenError> {
        let proven = self.part.end.is_some() || self.part.durable > invalid.lsn;
        let mut evidence = Evidence { proven, ..Evidence::default() };
        evidence.unreadable =
            invalid.why == BatchDefect::Unreadable && self.may_hide_a_batch(disk, self.at, invalid)?;
        self.search(disk, invalid, &mut evidence)?;
        if let Some((footer, end, link)) = self.own_footer(disk, invalid, &mut evidence)? {
            evidence.spans = Some(footer.own);
            (evidence.end, evidence.known_by) = (Some((end, link)), end);
        }
        if evidence.spans.is_none()
            && let Some((at, next)) = evidence.next
            && next.prev == invalid.lsn
        {
            let footer = self.footer(disk, at, &next)?;
            evidence.spans = footer.filter(|f| f.echo_batch_seq + 1 == next.batch_seq).map(|f| f.echo);
            let link =
                BatchLink { lsn: invalid.lsn, crc: next.prev_crc, seq: next.batch_seq.saturating_sub(1) };
            evidence.end = evidence.spans.as_ref().map(|_| (next.lsn, link));
            evidence.known_by = next.end();
        }
        Ok(evidence)
    }

    /// Looks for valid headers after the invalid batch, page by page.
    fn search(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        invalid: &RejectedBatch,
        evidence: &mut Evidence,
    ) -> Result<(), OpenError> {
        for at in self.at..self.part.segments.len() {
            let Some(source) = self.source(at) else { break };
            let mut lsn = if at == self.at { invalid.lsn } else { source.header.start() };
            let recycled = source.header.recycled;
            let mut leavings: Option<(u64, u64)> = None;
            if recycled
                && at == self.at
                && let Some(header) = &invalid.header
            {
                leavings =
                    Some((source.offset(invalid.lsn), source.offset(header.end().min(source.header.end()))));
            }
            while lsn.0 + PAGE <= source.header.end().0
                && self.part.end.is_none_or(|end| lsn < end)
                && (evidence.next.is_none() || !evidence.proven)
            {
                let offset = source.offset(lsn);
                // In a recycled file, non-zero bytes may be from its earlier use and not from a batch.
                if !recycled && !self.is_blank(disk, at, lsn)? {
                    let from = leavings.map_or(offset, |l| l.0);
                    leavings = Some((from, offset + PAGE));
                }
                if lsn > invalid.lsn {
                    match self.header(disk, at, lsn)? {
                        Ok(header) => {
                            if recycled {
                                let end = source.offset(header.end().min(source.header.end()));
                                let from = leavings.map_or(offset, |l| l.0);
                                leavings = Some((from, leavings.map_or(end, |l| l.1.max(end))));
                            }
                            evidence.proven |= header.durable > invalid.lsn;
                            evidence.next.get_or_insert((at, header));
                        }
                        // Any other unreadable page stems from the file's earlier use, or lies in a batch whose first
                        // page was readable and that still has its footer.
                        Err(why @ BatchDefect::Unreadable) if lsn == source.header.start() => {
                            let there = RejectedBatch { lsn, why, header: None };
                            evidence.unreadable |= self.may_hide_a_batch(disk, at, &there)?;
                        }
                        Err(_) => {}
                    }
                }
                lsn = lsn.plus(PAGE);
            }
            evidence.leavings.extend(leavings.map(|(from, to)| (at, from, to)));
        }
        Ok(())
    }

    /// Whether an unreadable page may be all that is left of a once complete batch. A batch keeps its footer until it
    /// has an echo. If there is no footer and none can be hidden, the write never completed.
    fn may_hide_a_batch(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        at: usize,
        invalid: &RejectedBatch,
    ) -> Result<bool, OpenError> {
        let Some(source) = self.source(at) else { return Ok(true) };
        let offset = source.offset(invalid.lsn);
        if let Some(header) = &invalid.header {
            let from = offset + u64::from(header.footer_offset);
            let len = header.total_len - header.footer_offset;
            let window = self.window(disk, at)?;
            window.view(disk, from, len as usize)?;
            return Ok(window.unreadable(from, u64::from(len)));
        }
        if self.footer_at(disk, at, invalid.lsn, u64::MAX)?.is_some() {
            return Ok(true);
        }
        let behind = offset + PAGE;
        let len = source.header.bytes.saturating_sub(behind).min(BATCH_BYTES_MAX as u64 - PAGE);
        Ok(self.window(disk, at)?.unreadable(behind, len))
    }

    /// Spans from the invalid batch's own footer.
    fn own_footer(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        invalid: &RejectedBatch,
        evidence: &mut Evidence,
    ) -> Result<Option<(Footer, Lsn, BatchLink)>, OpenError> {
        if let Some(header) = &invalid.header {
            let link = BatchLink { lsn: header.lsn, crc: header.crc, seq: header.batch_seq };
            return Ok(self.footer(disk, self.at, header)?.map(|f| (f, header.end(), link)));
        }
        let Some(source) = self.here() else { return Ok(None) };
        let len = match evidence.next {
            Some((at, next)) if at == self.at => next.lsn.0 - invalid.lsn.0,
            _ => u64::MAX,
        };
        let Some((footer, end)) = self.footer_at(disk, self.at, invalid.lsn, len)? else { return Ok(None) };
        if source.header.recycled {
            let (from, to) = (source.offset(invalid.lsn), source.offset(Lsn(end)).next_multiple_of(PAGE));
            match evidence.leavings.iter_mut().find(|l| l.0 == self.at) {
                Some(leaving) => (leaving.1, leaving.2) = (leaving.1.min(from), leaving.2.max(to)),
                None => evidence.leavings.insert(0, (self.at, from, to)),
            }
        }
        let link = BatchLink { lsn: invalid.lsn, crc: footer.header_crc, seq: footer.batch_seq };
        let end = invalid.lsn.plus((end - invalid.lsn.0).next_multiple_of(PAGE));
        Ok(Some((footer, end, link)))
    }

    /// The footer of a batch with a valid header, if the footer is valid and matches the header.
    fn footer(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        at: usize,
        header: &BatchHeader,
    ) -> Result<Option<Footer>, OpenError> {
        let Some(source) = self.source(at) else { return Ok(None) };
        let offset = source.offset(header.lsn) + u64::from(header.footer_offset);
        let len = header.total_len - header.footer_offset;
        let bytes = self.window(disk, at)?.view(disk, offset, len as usize)?;
        Ok(footer_of(bytes, header))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Generation, Index, PartitionId};

    /// The table of `docs/formats/batch.md`.
    #[test]
    fn verdicts() {
        let span = |kind| Span {
            partition: PartitionId(1),
            generation: Generation(1),
            a: Index(1),
            count: 1,
            offset: 128,
            kind,
        };
        let entry = Some(vec![span(RecordKind::HighWater), span(RecordKind::Data)]);
        let hints = Some(vec![span(RecordKind::HighWater)]);
        let table = [
            (true, entry.clone(), false, Verdict::Damaged),
            (true, hints.clone(), false, Verdict::Superseded),
            (true, Some(vec![]), true, Verdict::Superseded),
            (true, None, false, Verdict::Unknown),
            (false, entry.clone(), false, Verdict::Suspect),
            (false, entry, true, Verdict::Suspect),
            (false, hints, false, Verdict::Torn),
            (false, None, false, Verdict::Torn),
            (false, None, true, Verdict::Unknown),
        ];
        for (proven, spans, unreadable, expected) in table {
            let evidence = Evidence { proven, spans, unreadable, ..Evidence::default() };
            assert_eq!(verdict(&evidence), expected, "{evidence:?}");
        }
    }
}
