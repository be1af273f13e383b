//! Scanning a whole segment or sorted file for its entries, when its summary is damaged.
//!
//! The segment is read batch by batch, or page by page after a read error. From an invalid batch, the entries that its
//! footer names are salvaged as in an opening. Pages that hold no batch of the segment are skipped. Their entries are
//! then not found, which is how damage shows. The scan does not know which entries are still live.

use crate::format::{BATCHES_START, BatchHeader, Boundary};
use crate::index::partition::{PartitionLog, SegmentRefCounts};
use crate::index::summary_cache::SegmentSpans;
use crate::options::Options;
use crate::scan::record_walk::RecordWalk;
use crate::scan::salvage::{PieceKind, salvaged};
use crate::scan::scanner::{check_records, footer_of, records_of};
use crate::segment::name::is_sorted;
use crate::segment::owner::Owner;
use crate::segment::table::SegmentFile;
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};
use tidelog_types::{FixedMap, Incarnation, Lsn, PartitionId, Position, RecordHeader, RecordKind};

const PAGE: u64 = PAGE_BYTES as u64;

/// A `SegmentRefCounts` that counts nothing.
struct NoRefCounts;

impl SegmentRefCounts for NoRefCounts {
    fn hold(&mut self, _: Lsn) {}
    fn release_hold(&mut self, _: Lsn) {}
}

/// The state of a segment's scan.
#[derive(Debug)]
pub(crate) struct SegmentScan {
    store: Incarnation,
    seq: u64,
    epoch: u64,
    cluster: u32,
    at: Lsn,
    end: Lsn,
    /// The walk over a sorted file, which has no batches.
    records: Option<RecordWalk>,
    /// The pages read so far, while the extent at `at` is read page by page after a read error.
    pages: Option<Vec<u8>>,
    found: FixedMap<PartitionId, PartitionLog>,
}

impl SegmentScan {
    /// A scan of the file at `base`.
    pub(crate) fn new(options: &Options, base: Lsn, file: &SegmentFile) -> SegmentScan {
        let records = is_sorted(base).then(|| RecordWalk::of_sorted_file(Owner::of(options), base, file));
        SegmentScan {
            store: options.store,
            seq: file.seq,
            epoch: file.epoch,
            cluster: options.cluster_tag,
            at: if records.is_some() { base } else { base.plus(BATCHES_START) },
            end: file.end,
            records,
            pages: None,
            found: FixedMap::default(),
        }
    }

    /// The length of the extent at `at`, which is at most the maximum batch size.
    fn whole(&self) -> usize {
        (self.end.0 - self.at.0).min(BATCH_BYTES_MAX as u64) as usize
    }

    /// The position and length of the next read.
    pub(crate) fn extent(&self) -> (Lsn, usize) {
        match &self.pages {
            Some(pages) => (self.at.plus(pages.len() as u64), PAGE_BYTES),
            None => (self.at, self.whole()),
        }
    }

    /// Consumes the bytes of [`Self::extent`], which are empty after a read error. Returns whether there is more to
    /// read.
    pub(crate) fn take(&mut self, bytes: &[u8]) -> bool {
        let whole = self.whole();
        match &mut self.pages {
            None if bytes.is_empty() => self.pages = Some(Vec::with_capacity(whole)),
            None => self.walk(bytes),
            Some(pages) => {
                let behind = pages.len() + PAGE_BYTES;
                pages.extend_from_slice(bytes.get(..PAGE_BYTES).unwrap_or(bytes));
                pages.resize(behind, 0);
                if behind >= whole {
                    let pages = std::mem::take(&mut self.pages).unwrap_or_default();
                    self.walk(&pages);
                }
            }
        }
        self.at.0 + PAGE <= self.end.0
    }

    fn walk(&mut self, bytes: &[u8]) {
        let Some(mut walk) = self.records.take() else { return self.walk_batches(bytes) };
        // A span grows only over adjacent records, because a damaged one may lie between others.
        let mut end = Lsn(0);
        walk.take(bytes, |lsn, record, _| {
            if !record.kind.is_entry() {
                return;
            }
            let is_adjacent = std::mem::replace(&mut end, lsn.plus(record.record_bytes() as u64)) == lsn;
            let is_last = |log: &PartitionLog| log.spans.iter().rev().take(1).any(|span| span.end() == lsn);
            let grows = is_adjacent && self.found.get(&record.partition).is_some_and(is_last);
            self.entry(record, lsn, if grows { Lsn(0) } else { Lsn(u64::MAX) }, true);
        });
        if walk.is_foreign {
            self.found.clear();
        }
        self.at = walk.extent(0).map_or(self.end, |(at, _)| at);
        self.records = Some(walk);
    }

    fn walk_batches(&mut self, bytes: &[u8]) {
        let start = self.at;
        loop {
            let from = (self.at.0 - start.0) as usize; // within the extent
            let rest = bytes.get(from..).unwrap_or_default();
            let whole = BatchHeader::decode(rest).ok().filter(|h| {
                (h.store, h.segment_seq, h.epoch, h.lsn) == (self.store, self.seq, self.epoch, self.at)
            });
            match whole {
                Some(header) if header.total_len as usize <= rest.len() => {
                    if check_records(rest, &header).is_ok() {
                        self.batch(&header, rest);
                    } else {
                        self.invalid_batch(&header, rest);
                    }
                    self.at = header.end();
                }
                // The batch extends past the extent, so the next read starts at this batch.
                Some(_) if self.at > start => break,
                _ => self.at = self.at.plus(PAGE),
            }
            if self.at.0 >= start.0 + bytes.len() as u64 {
                break;
            }
        }
    }

    fn batch(&mut self, batch: &BatchHeader, bytes: &[u8]) {
        let mut moved = 0;
        for (offset, record, _, _) in records_of(bytes, batch) {
            let lsn = batch.lsn.plus(offset as u64);
            match record.kind {
                RecordKind::Moved => moved = record.index.0,
                kind if kind.is_entry() => {
                    self.entry(&record, lsn, batch.lsn, moved > 0);
                    moved = moved.saturating_sub(1);
                }
                RecordKind::Truncate => self.truncate(&record),
                RecordKind::Joined | RecordKind::Left | RecordKind::Base | RecordKind::Forget => {
                    self.clear(record.partition);
                }
                _ => {}
            }
        }
    }

    /// Salvages a damaged batch as an opening would. Without a valid footer nothing is salvaged.
    fn invalid_batch(&mut self, batch: &BatchHeader, bytes: &[u8]) {
        let footer = bytes.get(batch.footer_offset as usize..).and_then(|bytes| footer_of(bytes, batch));
        let Some(footer) = footer else { return };
        let bytes = bytes.get(..batch.footer_offset as usize).unwrap_or_default();
        for piece in salvaged(bytes, &footer.own, Some(self.cluster)) {
            match piece.what {
                PieceKind::Entry { offset, record, moved } => {
                    let lsn = batch.lsn.plus(offset as u64);
                    // The bytes between two salvaged records may not be records, so each gets its own span.
                    self.entry(&record, lsn, Lsn(u64::MAX), moved);
                    self.found.entry(record.partition).or_default().close();
                }
                PieceKind::Control(record) if record.kind == RecordKind::Truncate => self.truncate(&record),
                PieceKind::Control(record)
                    if matches!(record.kind, RecordKind::Joined | RecordKind::Left | RecordKind::Forget) =>
                {
                    self.clear(record.partition);
                }
                PieceKind::Base { record, .. } if record.kind == RecordKind::Base => {
                    self.clear(record.partition)
                }
                PieceKind::Control(_) | PieceKind::Base { .. } | PieceKind::Damaged { .. } => {}
            }
        }
    }

    fn entry(&mut self, record: &RecordHeader, lsn: Lsn, batch: Lsn, moved: bool) {
        let log = self.found.entry(record.partition).or_default();
        if moved {
            if record.index > log.last.index {
                (log.last, log.last_time) = (record.position(), None);
            }
            log.relocate(record, lsn, batch, &mut NoRefCounts);
            return;
        }
        if record.index <= log.last.index {
            // An unreadable range in between held a truncation.
            let before = Position::new(record.index.prev(), record.prev_generation);
            log.truncate(before, &mut NoRefCounts);
        }
        if record.index > log.last.index.next() {
            log.last_time = None; // the previous entry was not found
        }
        let len = record.record_bytes() as u32; // a record
        log.note(record.position(), Boundary::before(record), lsn, len, batch, &mut NoRefCounts);
    }

    fn truncate(&mut self, record: &RecordHeader) {
        self.found.entry(record.partition).or_default().truncate(record.position(), &mut NoRefCounts);
    }

    fn clear(&mut self, partition: PartitionId) {
        self.found.entry(partition).or_default().clear(&mut NoRefCounts);
    }

    /// Whether the scan has found a sorted file of another WAL. It then has no spans.
    pub(crate) fn is_foreign(&self) -> bool {
        self.records.as_ref().is_some_and(|walk| walk.is_foreign)
    }

    /// The spans that the scan found.
    pub(crate) fn spans(&mut self) -> SegmentSpans {
        self.found.drain().map(|(id, log)| (id, log.spans.into())).collect()
    }
}
