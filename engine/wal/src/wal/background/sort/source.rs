//! Reading a source of a pass: first the spans of its live entries, and then their records.
//!
//! Neither type does I/O. Each names the bytes that it needs next, and works in steps that a budget bounds. A record is
//! taken only from a span that the index still points to, and only if it is whole and belongs to this WAL. Other entries are skipped: their
//! refs stay with the source, which is how a pass finds damage.

use super::choice::Source;
use super::corrupt_sources::CorruptEntries;
use crate::format::Boundary;
use crate::index::span::LookupSpan;
use crate::scan::segment_scan::SegmentScan;
use crate::segment::name;
use crate::segment::owner::Owner;
use crate::wal::read::job::REPEATS_MAX;
use crate::wal::read::reader::verified_piece;
use crate::wal::wal_core::WalCore;
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use tidelog_types::limits::{PAGE_BYTES, RECORD_ALIGN};
use tidelog_types::record::TrustedHeader;
use tidelog_types::{Index, Lsn, PartitionId, Position, RecordHeader};

const PAGE: u64 = PAGE_BYTES as u64;
/// The spans that begin within this many bytes are read together.
const WINDOW_BYTES: u64 = 1 << 20;
/// A read ends before a longer stretch without live entries.
const GAP_MAX: u64 = 64 << 10;
/// Maximum bytes of one read of a summary.
const SUMMARY_READ_BYTES: u64 = 256 << 10;
/// The work for a byte of a summary, and for a span or a record, in copied bytes.
const SUMMARY_COST: usize = 16;
const ITEM_COST: usize = 128;

/// The next need of a reader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Need {
    /// These bytes of the file at `base`.
    Read { base: Lsn, extent: Lsn, bytes: usize },
    /// Another step.
    Step,
    /// Nothing, because it has ended.
    Nothing,
}

impl Need {
    fn pages(base: Lsn, from: Lsn, to: Lsn) -> Need {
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
    /// Its entries up to `last`, as corrupt ones.
    const fn corrupt_through(&self, last: Index) -> CorruptEntries {
        CorruptEntries {
            partition: self.partition,
            generation: self.span.generation,
            first: self.first,
            last,
        }
    }
}

/// Loads the live spans of a file from its summary, or by a scan if that is damaged.
#[derive(Debug)]
pub(super) struct SpanLoader {
    source: Source,
    /// The next piece of the summary.
    piece: usize,
    /// The bytes from the page of that piece on. They are empty after a read error.
    loaded: Option<(Lsn, Bytes)>,
    scan: Option<Box<SegmentScan>>,
}

impl SpanLoader {
    pub(super) const fn new(source: Source) -> SpanLoader {
        SpanLoader { source, piece: 0, loaded: None, scan: None }
    }

    /// Takes the result of the read that it needed: no bytes if they were unreadable.
    pub(super) fn take(&mut self, extent: Lsn, bytes: Bytes) {
        self.loaded = Some((extent, bytes));
    }

    /// Passes the live spans of one more piece to `found`.
    pub(super) fn step(
        &mut self,
        core: &WalCore,
        budget: &mut usize,
        found: &mut dyn FnMut(LiveSpan),
    ) -> Need {
        let Source { base, stays } = self.source;
        let Some(file) = core.files.get(base).filter(|file| file.contents.live > 0) else {
            return Need::Nothing;
        };
        let mut keep_live = |partition: PartitionId, span: LookupSpan| {
            let Some(log) = core.partitions.get(partition).filter(|_| stays != Some(partition)) else {
                return;
            };
            let mut from = span.first;
            while let Some((first, last, _)) = log.next_in(base, from, span.last()) {
                if log.generation_at(first) == Some(span.generation) && span.end() <= file.end {
                    found(LiveSpan { partition, span, first, last: log.last_of_generation(first, last) });
                }
                from = last.next();
            }
        };
        if let Some(scan) = &mut self.scan {
            if let Some((_, bytes)) = self.loaded.take() {
                *budget = 0;
                if !scan.take(&bytes) {
                    let all = BTreeMap::from_iter(scan.spans());
                    all.into_iter()
                        .for_each(|(id, spans)| spans.into_iter().for_each(|span| keep_live(id, span)));
                    return Need::Nothing;
                }
            }
            let (extent, bytes) = scan.extent();
            return Need::Read { base, extent, bytes };
        }
        let pieces = file.summary.as_deref().unwrap_or_default();
        let record = match (pieces.get(self.piece), &self.loaded) {
            (None, _) if !pieces.is_empty() => return Need::Nothing,
            (None, _) => None,
            (Some(piece), Some((from, bytes))) => {
                let is_read = from.0 + PAGE > piece.lsn.0 || piece.end().0 <= from.0 + bytes.len() as u64;
                if !is_read {
                    self.loaded = None;
                    return Need::Step;
                }
                let rest = bytes.get((piece.lsn.0 - from.0) as usize..).unwrap_or_default(); // within a read
                verified_piece(rest, core.options.store, base, piece)
            }
            (Some(piece), None) => {
                let ends = pieces.iter().skip(self.piece).map(|next| next.end());
                let end = ends.take_while(|end| end.0 <= piece.lsn.0 + SUMMARY_READ_BYTES).last();
                let of = if name::is_sorted(base) { base } else { name::summary_of(base) };
                return Need::pages(of, piece.lsn, end.unwrap_or(piece.end()));
            }
        };
        match record {
            Some(payload) => {
                *budget = budget.saturating_sub(payload.len() * SUMMARY_COST);
                let _ = crate::format::visit_summary(payload, &mut |partition, span| {
                    keep_live(partition, LookupSpan::of_summary(&span, base));
                });
                self.piece += 1;
            }
            None => {
                (self.scan, self.loaded) = (Some(Box::new(SegmentScan::new(&core.options, base, file))), None)
            }
        }
        Need::Step
    }

    /// Whether it has begun anew with a scan, which finds the spans of the pieces before again.
    pub(super) const fn is_scanning(&self) -> bool {
        self.scan.is_some()
    }
}

/// A whole record, with the boundary before it.
#[derive(Clone, Copy, Debug)]
pub(super) struct LiveRecord<'r> {
    pub(super) header: &'r RecordHeader,
    pub(super) bytes: &'r [u8],
    pub(super) before: Boundary,
}

/// The bytes of one read, while its spans are walked.
#[derive(Debug)]
struct LoadedExtent {
    from: Lsn,
    bytes: Bytes,
    /// For each 64 bytes, whether a verified header begins there. Spans overlap, and walk over each other's records.
    verified: Vec<bool>,
}

/// Reads the records of live spans, each page once.
#[derive(Debug, Default)]
pub(super) struct RecordReader {
    /// The spans that are not planned yet, by the window in which they begin.
    windows: BTreeMap<u64, Vec<LiveSpan>>,
    /// The spans of the next reads, each list ascending by position.
    reads: VecDeque<VecDeque<LiveSpan>>,
    loaded: Option<LoadedExtent>,
    /// The failed attempts of the next read.
    failures: u8,
    /// The first entries that it has skipped since the caller last took them.
    pub(super) corrupt: Option<CorruptEntries>,
}

impl RecordReader {
    pub(super) fn add(&mut self, live: LiveSpan) {
        self.windows.entry(live.span.lsn.0 / WINDOW_BYTES).or_default().push(live);
    }

    /// Takes the result of the read that it needed: no bytes if they were unreadable.
    pub(super) fn take(&mut self, from: Lsn, bytes: Bytes) {
        if !bytes.is_empty() {
            self.failures = 0;
            self.loaded =
                Some(LoadedExtent { from, verified: vec![false; bytes.len() / RECORD_ALIGN], bytes });
            return;
        }
        // An unreadable page may concern only some of the spans, and a fault may pass.
        let Some(mut spans) = self.reads.pop_front() else { return };
        if spans.len() > 1 {
            self.reads.push_front(spans.split_off(spans.len() / 2));
            self.reads.push_front(spans);
        } else if self.failures < REPEATS_MAX {
            self.failures += 1;
            self.reads.push_front(spans);
        } else {
            self.failures = 0;
            self.corrupt = self.corrupt.or(spans.front().map(|live| live.corrupt_through(live.last)));
        }
    }

    /// Passes the records of one more span to `copy`. A record that it refuses is offered again in the next step.
    pub(super) fn step(
        &mut self,
        owner: Owner,
        base: Lsn,
        budget: &mut usize,
        copy: &mut dyn FnMut(LiveRecord<'_>) -> bool,
    ) -> Need {
        let Some(spans) = self.reads.front_mut() else { return self.plan(budget) };
        let (end, Some(live)) = (
            spans.iter().filter(|_| self.loaded.is_none()).map(|live| live.span.end()).max(),
            spans.front_mut(),
        ) else {
            (self.loaded, _) = (None, self.reads.pop_front());
            return Need::Step;
        };
        let Some(loaded) = &mut self.loaded else {
            return Need::pages(base, live.span.lsn, end.unwrap_or(live.span.end()));
        };
        if loaded.walk(owner, live, &mut self.corrupt, budget, copy) {
            spans.pop_front();
        }
        Need::Step
    }

    /// Divides the next window into reads.
    fn plan(&mut self, budget: &mut usize) -> Need {
        let Some((_, mut spans)) = self.windows.pop_first() else { return Need::Nothing };
        *budget = budget.saturating_sub(spans.len() * ITEM_COST);
        spans.sort_by_key(|live| live.span.lsn);
        let mut end = Lsn(0);
        for live in spans {
            match self.reads.back_mut() {
                Some(read) if live.span.lsn.0 <= end.0 + GAP_MAX => read.push_back(live),
                _ => self.reads.push_back([live].into()),
            }
            end = end.max(live.span.end());
        }
        Need::Step
    }
}

impl LoadedExtent {
    /// Offers the live records of a span to `copy`. Returns `false` if it refused one, with which `live` then begins.
    fn walk(
        &mut self,
        owner: Owner,
        live: &mut LiveSpan,
        corrupt: &mut Option<CorruptEntries>,
        budget: &mut usize,
        copy: &mut dyn FnMut(LiveRecord<'_>) -> bool,
    ) -> bool {
        let LiveSpan { partition, span, .. } = *live;
        let mut at = (span.lsn.0 - self.from.0) as usize; // within the read
        let end = self.bytes.len().min(at + span.bytes as usize);
        let mut known = if live.first == span.first { span.before } else { Boundary::UNKNOWN };
        while live.first <= live.last {
            let rest = self.bytes.get(at..end).unwrap_or_default();
            let (Some(found), Some(verified)) =
                (TrustedHeader::at(rest), self.verified.get_mut(at / RECORD_ALIGN))
            else {
                break;
            };
            let is_next = found.is_entry_at(partition, Position::new(live.first, span.generation));
            let whole = if is_next { RecordHeader::decode_record(rest).ok() } else { None };
            let whole = whole.filter(|(header, _)| owner.owns_entry(header));
            // A damaged header hides the records behind it.
            *verified = *verified || whole.is_some() || RecordHeader::decode(rest).is_ok();
            if !*verified {
                break;
            }
            if let Some((header, _)) = &whole {
                let (bytes, before) =
                    (&rest[..header.record_bytes()], Boundary::before(header).tighter(known));
                if !copy(LiveRecord { header, bytes, before }) {
                    live.span = LookupSpan { before, ..span.rest_from(live.first, before) };
                    return false;
                }
                *budget = budget.saturating_sub(bytes.len() + ITEM_COST);
            }
            if is_next {
                if whole.is_none() {
                    corrupt.get_or_insert(live.corrupt_through(live.first));
                }
                known = whole.map_or(Boundary::UNKNOWN, |(header, _)| Boundary::after(&header));
                live.first = live.first.next();
            }
            at += found.record_bytes();
        }
        if live.first <= live.last {
            corrupt.get_or_insert(live.corrupt_through(live.last));
        }
        true
    }
}
