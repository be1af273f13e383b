//! Reads a source file of a segment rewrite: `SpanLoader` first finds the spans of its live entries, and `RecordReader`
//! then reads their records. The file's summary lists its spans, in chunks that are verified separately.
//!
//! Neither type does I/O itself. Each returns the bytes that it needs next, and works in steps that are bounded by a
//! budget. A record is copied only from a span that the index still points to, and only if it is intact and belongs to
//! this WAL. Other entries are skipped, so the index keeps pointing to the source for them, which is how a rewrite
//! detects corruption.

use super::corrupt_sources::CorruptEntries;
use super::planner::Source;
use crate::format::Boundary;
use crate::index::span::LookupSpan;
use crate::scan::segment_scan::SegmentScan;
use crate::segment::name;
use crate::segment::owner::Owner;
use crate::wal::read::job::IO_RETRIES_MAX;
use crate::wal::shared_state::SharedState;
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use tidelog_types::limits::{PAGE_BYTES, RECORD_ALIGN};
use tidelog_types::record::TrustedHeader;
use tidelog_types::{Index, Lsn, PartitionId, Position, RecordHeader};

const PAGE: u64 = PAGE_BYTES as u64;
/// Spans that begin in the same window of this many bytes are read together.
const WINDOW_BYTES: u64 = 1 << 20;
/// A read is split at any gap without live entries that is longer than this many bytes.
const GAP_MAX: u64 = 64 << 10;
/// Maximum bytes of one read of a summary.
const SUMMARY_READ_BYTES: u64 = 256 << 10;
/// The cost of decoding a byte of a summary, and of handling a span or record, each as an equivalent number of copied
/// bytes.
const SUMMARY_COST: usize = 16;
const ITEM_COST: usize = 128;

/// What a job needs in order to continue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Need {
    /// A read of `bytes` at `extent`, in the file at `base`.
    Read { base: Lsn, extent: Lsn, bytes: usize },
    /// Another call of `step`.
    Step,
    /// Nothing, because the work is finished.
    Nothing,
}

impl Need {
    fn read_pages(base: Lsn, from: Lsn, to: Lsn) -> Need {
        let extent = Lsn(from.0 / PAGE * PAGE);
        Need::Read { base, extent, bytes: (to.0 - extent.0).next_multiple_of(PAGE) as usize } // within a file
    }
}

/// The entries `first ..= last` of a span, which were live when it was loaded.
#[derive(Clone, Copy, Debug)]
pub(super) struct LiveSpan {
    pub(super) partition: PartitionId,
    pub(super) span: LookupSpan,
    pub(super) first: Index,
    pub(super) last: Index,
}

impl LiveSpan {
    /// The span's entries up to `last`, marked as corrupt.
    const fn corrupt_through(&self, last: Index) -> CorruptEntries {
        CorruptEntries {
            partition: self.partition,
            generation: self.span.generation,
            first: self.first,
            last,
        }
    }
}

/// Loads the live spans of a file from its summary, or by scanning the file if the summary is corrupt.
#[derive(Debug)]
pub(super) struct SpanLoader {
    source: Source,
    /// The index of the next summary chunk.
    next_chunk: usize,
    /// The result of the last read, which covers the start of that chunk. The bytes are empty after a read error.
    loaded: Option<(Lsn, Bytes)>,
    scan: Option<Box<SegmentScan>>,
}

impl SpanLoader {
    pub(super) const fn new(source: Source) -> SpanLoader {
        SpanLoader { source, next_chunk: 0, loaded: None, scan: None }
    }

    /// Delivers the result of the requested read. `bytes` is empty if the extent was unreadable.
    pub(super) fn on_read(&mut self, extent: Lsn, bytes: Bytes) {
        self.loaded = Some((extent, bytes));
    }

    /// Passes the live spans of the next summary chunk to `on_span`.
    pub(super) fn step(
        &mut self,
        shared: &SharedState,
        budget: &mut usize,
        on_span: &mut dyn FnMut(LiveSpan),
    ) -> Need {
        let Source { base, skipped_partition } = self.source;
        let Some(file) = shared.files.get(base).filter(|file| file.stats.live_bytes > 0) else {
            return Need::Nothing;
        };
        let mut emit_live = |partition: PartitionId, span: LookupSpan| {
            let Some(log) = shared.partitions.get(partition).filter(|_| skipped_partition != Some(partition))
            else {
                return;
            };
            let mut from = span.first;
            while let Some((first, last, _)) = log.next_range_in(base, from, span.last()) {
                if log.generation_at(first) == Some(span.generation) && span.end() <= file.end {
                    on_span(LiveSpan { partition, span, first, last: log.last_of_generation(first, last) });
                }
                from = last.next();
            }
        };
        if let Some(scan) = &mut self.scan {
            if let Some((_, bytes)) = self.loaded.take() {
                *budget = 0;
                if !scan.consume(&bytes) {
                    let spans_by_partition = BTreeMap::from_iter(scan.take_spans());
                    spans_by_partition
                        .into_iter()
                        .for_each(|(id, spans)| spans.into_iter().for_each(|span| emit_live(id, span)));
                    return Need::Nothing;
                }
            }
            let (extent, bytes) = scan.next_read();
            return Need::Read { base, extent, bytes };
        }
        let chunks = file.summary.as_deref().unwrap_or_default();
        let chunk_payload = match (chunks.get(self.next_chunk), &self.loaded) {
            (None, _) if !chunks.is_empty() => return Need::Nothing,
            (None, _) => None,
            (Some(chunk), Some((from, bytes))) => {
                // If the read began at this chunk's page, reading again would not return more. Verification then
                // fails if the bytes are short.
                let is_loaded = from.0 + PAGE > chunk.lsn.0 || chunk.end().0 <= from.0 + bytes.len() as u64;
                if !is_loaded {
                    self.loaded = None;
                    return Need::Step;
                }
                let chunk_bytes = bytes.get((chunk.lsn.0 - from.0) as usize..).unwrap_or_default(); // within a read
                chunk.verify(chunk_bytes, shared.options.incarnation, base)
            }
            (Some(chunk), None) => {
                let ends = chunks.iter().skip(self.next_chunk).map(|next| next.end());
                let end = ends.take_while(|end| end.0 <= chunk.lsn.0 + SUMMARY_READ_BYTES).last();
                let summary_file = if name::is_sorted(base) { base } else { name::summary_of(base) };
                return Need::read_pages(summary_file, chunk.lsn, end.unwrap_or(chunk.end()));
            }
        };
        match chunk_payload {
            Some(payload) => {
                *budget = budget.saturating_sub(payload.len() * SUMMARY_COST);
                let _ = crate::format::visit_summary(payload, &mut |partition, span| {
                    emit_live(partition, LookupSpan::from_summary(&span, base));
                });
                self.next_chunk += 1;
            }
            None => {
                (self.scan, self.loaded) =
                    (Some(Box::new(SegmentScan::new(&shared.options, base, file))), None)
            }
        }
        Need::Step
    }

    /// Whether the loader has fallen back to scanning the file, which yields the spans of earlier chunks again.
    pub(super) const fn is_scanning(&self) -> bool {
        self.scan.is_some()
    }
}

/// An intact record. `before` bounds the log offsets and timestamps of the entries before it, for use in searches.
#[derive(Clone, Copy, Debug)]
pub(super) struct LiveRecord<'r> {
    pub(super) header: &'r RecordHeader,
    pub(super) bytes: &'r [u8],
    pub(super) before: Boundary,
}

/// The bytes of one read, retained while the records of its spans are copied.
#[derive(Debug)]
struct LoadedExtent {
    from: Lsn,
    bytes: Bytes,
    /// For each 64-byte slot, whether a verified header begins there. This avoids verifying a header repeatedly,
    /// because spans overlap and step over each other's records.
    verified: Vec<bool>,
}

/// Reads the records of live spans, each page once.
#[derive(Debug, Default)]
pub(super) struct RecordReader {
    /// The spans that have not been assigned to a read yet, keyed by the window in which they begin.
    windows: BTreeMap<u64, Vec<LiveSpan>>,
    /// The spans of each upcoming read, in ascending order of LSN.
    reads: VecDeque<VecDeque<LiveSpan>>,
    loaded: Option<LoadedExtent>,
    /// The number of failed attempts of the next read.
    failed_attempts: u8,
    /// The first entries that were skipped as corrupt since the caller last took this field.
    pub(super) corrupt_entries: Option<CorruptEntries>,
}

impl RecordReader {
    pub(super) fn add(&mut self, live_span: LiveSpan) {
        self.windows.entry(live_span.span.lsn.0 / WINDOW_BYTES).or_default().push(live_span);
    }

    /// Delivers the result of the requested read. `bytes` is empty if the extent was unreadable.
    pub(super) fn on_read(&mut self, from: Lsn, bytes: Bytes) {
        if !bytes.is_empty() {
            self.failed_attempts = 0;
            self.loaded =
                Some(LoadedExtent { from, verified: vec![false; bytes.len() / RECORD_ALIGN], bytes });
            return;
        }
        // Split the read, because an unreadable page may affect only some spans. Retry a single span, because the fault
        // may be transient.
        let Some(mut spans) = self.reads.pop_front() else { return };
        if spans.len() > 1 {
            self.reads.push_front(spans.split_off(spans.len() / 2));
            self.reads.push_front(spans);
        } else if self.failed_attempts < IO_RETRIES_MAX {
            self.failed_attempts += 1;
            self.reads.push_front(spans);
        } else {
            self.failed_attempts = 0;
            self.corrupt_entries = self
                .corrupt_entries
                .or(spans.front().map(|live_span| live_span.corrupt_through(live_span.last)));
        }
    }

    /// Passes the records of the next span to `copy`. If `copy` rejects a record, that record is offered again in the
    /// next step.
    pub(super) fn step(
        &mut self,
        owner: Owner,
        base: Lsn,
        budget: &mut usize,
        copy: &mut dyn FnMut(LiveRecord<'_>) -> bool,
    ) -> Need {
        let Some(spans) = self.reads.front_mut() else { return self.plan_reads(budget) };
        // The end of the read is computed only while the read has yet to be requested.
        let (end, Some(live_span)) = (
            spans.iter().filter(|_| self.loaded.is_none()).map(|live_span| live_span.span.end()).max(),
            spans.front_mut(),
        ) else {
            (self.loaded, _) = (None, self.reads.pop_front());
            return Need::Step;
        };
        let Some(loaded) = &mut self.loaded else {
            return Need::read_pages(base, live_span.span.lsn, end.unwrap_or(live_span.span.end()));
        };
        if loaded.copy_span(owner, live_span, &mut self.corrupt_entries, budget, copy) {
            spans.pop_front();
        }
        Need::Step
    }

    /// Divides the next window into reads.
    fn plan_reads(&mut self, budget: &mut usize) -> Need {
        let Some((_, mut spans)) = self.windows.pop_first() else { return Need::Nothing };
        *budget = budget.saturating_sub(spans.len() * ITEM_COST);
        spans.sort_by_key(|live_span| live_span.span.lsn);
        let mut end = Lsn(0);
        for live_span in spans {
            match self.reads.back_mut() {
                Some(read) if live_span.span.lsn.0 <= end.0 + GAP_MAX => read.push_back(live_span),
                _ => self.reads.push_back([live_span].into()),
            }
            end = end.max(live_span.span.end());
        }
        Need::Step
    }
}

impl LoadedExtent {
    /// Offers the live records of a span to `copy`. Returns `false` if `copy` rejected a record, in which case
    /// `live_span` is advanced to begin with that record.
    fn copy_span(
        &mut self,
        owner: Owner,
        live_span: &mut LiveSpan,
        corrupt_entries: &mut Option<CorruptEntries>,
        budget: &mut usize,
        copy: &mut dyn FnMut(LiveRecord<'_>) -> bool,
    ) -> bool {
        let LiveSpan { partition, span, .. } = *live_span;
        let mut offset = (span.lsn.0 - self.from.0) as usize; // within the read
        let end = self.bytes.len().min(offset + span.bytes as usize);
        let mut boundary = if live_span.first == span.first { span.before } else { Boundary::UNKNOWN };
        while live_span.first <= live_span.last {
            let remaining_bytes = self.bytes.get(offset..end).unwrap_or_default();
            let (Some(raw_header), Some(verified)) =
                (TrustedHeader::at(remaining_bytes), self.verified.get_mut(offset / RECORD_ALIGN))
            else {
                break;
            };
            let is_next_entry =
                raw_header.is_entry_at(partition, Position::new(live_span.first, span.generation));
            let intact_record =
                if is_next_entry { RecordHeader::decode_record(remaining_bytes).ok() } else { None };
            let intact_record = intact_record.filter(|(header, _)| owner.owns_entry(header));
            // A corrupt header makes the records after it impossible to locate.
            *verified = *verified || intact_record.is_some() || RecordHeader::decode(remaining_bytes).is_ok();
            if !*verified {
                break;
            }
            if let Some((header, _)) = &intact_record {
                let bytes = &remaining_bytes[..header.record_bytes()];
                let before = Boundary::before(header).tighter(boundary);
                if !copy(LiveRecord { header, bytes, before }) {
                    live_span.span = LookupSpan { before, ..span.rest_from(live_span.first, before) };
                    return false;
                }
                *budget = budget.saturating_sub(bytes.len() + ITEM_COST);
            }
            if is_next_entry {
                if intact_record.is_none() {
                    corrupt_entries.get_or_insert(live_span.corrupt_through(live_span.first));
                }
                boundary = intact_record.map_or(Boundary::UNKNOWN, |(header, _)| Boundary::after(&header));
                live_span.first = live_span.first.next();
            }
            offset += raw_header.record_bytes();
        }
        if live_span.first <= live_span.last {
            corrupt_entries.get_or_insert(live_span.corrupt_through(live_span.last));
        }
        true
    }
}
