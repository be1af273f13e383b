//! Scans an entire segment or sorted segment for its entries. This is the fallback when its summary is corrupt or
//! unavailable.
//!
//! The segment is read batch by batch, or page by page after a read error. From an invalid batch, the entries that its
//! footer lists are salvaged as in recovery. Pages that hold no batch of this segment are skipped, so their entries are
//! not found, which is how the caller notices corruption. The scan does not know which entries are still live.
//!
//! The result is a list of spans for each partition. A sorted segment holds records back to back without batches.

use crate::format::{BATCHES_START, BatchHeader};
use crate::index::partition::{PartitionLog, SegmentRefCounts};
use crate::index::span::SearchKeys;
use crate::index::summary_cache::SegmentSpans;
use crate::options::Options;
use crate::scan::record_walk::RecordWalk;
use crate::scan::salvage::{SalvagedContent, salvage_batch};
use crate::scan::scanner::{check_records, footer_of, records_of};
use crate::segment::name::is_sorted;
use crate::segment::owner::Owner;
use crate::segment::table::SegmentFile;
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};
use tidelog_types::{FixedMap, Incarnation, Lsn, PartitionId, Position, RecordHeader, RecordKind};

const PAGE: u64 = PAGE_BYTES as u64;
// The index adds an entry to the previous span only if that span begins after the start of the entry's batch. So these
// two values, passed as the start of the batch, allow or prevent that.
const MAY_EXTEND_SPAN: Lsn = Lsn(0);
const START_NEW_SPAN: Lsn = Lsn(u64::MAX);

/// A `SegmentRefCounts` that counts nothing, because the scan's temporary index does not keep any file alive.
struct NoRefCounts;

impl SegmentRefCounts for NoRefCounts {
    fn acquire(&mut self, _: Lsn) {}
    fn release(&mut self, _: Lsn) {}
}

/// The state of a segment scan. It does no I/O: the caller reads the ranges that it requests.
#[derive(Debug)]
pub(crate) struct SegmentScan {
    incarnation: Incarnation,
    segment_seq: u64,
    epoch: u64,
    cluster_tag: u32,
    /// The LSN of the next range to scan, and the LSN at which the file ends.
    lsn: Lsn,
    end: Lsn,
    /// The walk over a sorted segment, which has no batches. `None` for an ordinary segment.
    record_walk: Option<RecordWalk>,
    /// The pages read so far, while the range at `lsn` is read page by page after a read error.
    pages: Option<Vec<u8>>,
    /// For each partition, the index of the entries that were found so far.
    logs: FixedMap<PartitionId, PartitionLog>,
}

impl SegmentScan {
    /// Starts a scan of the file whose base LSN is `base`.
    pub(crate) fn new(options: &Options, base: Lsn, file: &SegmentFile) -> SegmentScan {
        let record_walk =
            is_sorted(base).then(|| RecordWalk::of_sorted_segment(Owner::of(options), base, file));
        SegmentScan {
            incarnation: options.incarnation,
            segment_seq: file.seq,
            epoch: file.epoch,
            cluster_tag: options.cluster_tag,
            lsn: if record_walk.is_some() { base } else { base.plus(BATCHES_START) },
            end: file.end,
            record_walk,
            pages: None,
            logs: FixedMap::default(),
        }
    }

    /// The length of the range to process next, which is at most the maximum batch size.
    fn range_len(&self) -> usize {
        (self.end.0 - self.lsn.0).min(BATCH_BYTES_MAX as u64) as usize
    }

    /// The LSN and length of the next read.
    pub(crate) fn next_read(&self) -> (Lsn, usize) {
        match &self.pages {
            Some(pages) => (self.lsn.plus(pages.len() as u64), PAGE_BYTES),
            None => (self.lsn, self.range_len()),
        }
    }

    /// Consumes the bytes that [`Self::next_read`] requested, which are empty after a read error. Returns whether there
    /// is more to read.
    pub(crate) fn consume(&mut self, bytes: &[u8]) -> bool {
        let range_len = self.range_len();
        match &mut self.pages {
            None if bytes.is_empty() => self.pages = Some(Vec::with_capacity(range_len)),
            None => self.scan_range(bytes),
            Some(pages) => {
                let new_len = pages.len() + PAGE_BYTES;
                pages.extend_from_slice(bytes.get(..PAGE_BYTES).unwrap_or(bytes));
                pages.resize(new_len, 0);
                if new_len >= range_len {
                    let pages = std::mem::take(&mut self.pages).unwrap_or_default();
                    self.scan_range(&pages);
                }
            }
        }
        self.lsn.0 + PAGE <= self.end.0
    }

    fn scan_range(&mut self, bytes: &[u8]) {
        let Some(mut walk) = self.record_walk.take() else { return self.scan_batches(bytes) };
        // A span may grow only over adjacent records, because a corrupt record may lie in a gap.
        let mut prev_end = Lsn(0);
        walk.consume(bytes, |lsn, record, _| {
            if !record.kind.is_entry() {
                return;
            }
            let is_adjacent = std::mem::replace(&mut prev_end, lsn.plus(record.record_bytes() as u64)) == lsn;
            let ends_at_record =
                |log: &PartitionLog| log.spans.iter().rev().take(1).any(|span| span.end() == lsn);
            let extends_span = is_adjacent && self.logs.get(&record.partition).is_some_and(ends_at_record);
            let moved = true; // a sorted segment holds only copies of entries
            self.index_entry(record, lsn, if extends_span { MAY_EXTEND_SPAN } else { START_NEW_SPAN }, moved);
        });
        if walk.is_foreign {
            self.logs.clear();
        }
        self.lsn = walk.next_read(0).map_or(self.end, |(next_lsn, _)| next_lsn);
        self.record_walk = Some(walk);
    }

    fn scan_batches(&mut self, bytes: &[u8]) {
        let start = self.lsn;
        loop {
            let from = (self.lsn.0 - start.0) as usize; // within the range that was read
            let batch_bytes = bytes.get(from..).unwrap_or_default();
            let decoded = BatchHeader::decode(batch_bytes).ok().filter(|h| {
                (h.incarnation, h.segment_seq, h.epoch, h.lsn)
                    == (self.incarnation, self.segment_seq, self.epoch, self.lsn)
            });
            match decoded {
                Some(header) if header.total_len as usize <= batch_bytes.len() => {
                    if check_records(batch_bytes, &header).is_ok() {
                        self.index_batch(&header, batch_bytes);
                    } else {
                        self.index_invalid_batch(&header, batch_bytes);
                    }
                    self.lsn = header.end();
                }
                // The batch extends past the range that was read, so the next read starts at this batch.
                Some(_) if self.lsn > start => break,
                _ => self.lsn = self.lsn.plus(PAGE),
            }
            if self.lsn.0 >= start.0 + bytes.len() as u64 {
                break;
            }
        }
    }

    fn index_batch(&mut self, batch: &BatchHeader, bytes: &[u8]) {
        // The number of entries that the last `Moved` record announced as copies, and that are still to come.
        let mut moved_remaining = 0;
        for (offset, record, _, _) in records_of(bytes, batch) {
            let lsn = batch.lsn.plus(offset as u64);
            match record.kind {
                RecordKind::Moved => moved_remaining = record.index.0,
                kind if kind.is_entry() => {
                    self.index_entry(&record, lsn, batch.lsn, moved_remaining > 0);
                    moved_remaining = moved_remaining.saturating_sub(1);
                }
                RecordKind::Truncate => self.truncate(&record),
                RecordKind::Joined | RecordKind::Left | RecordKind::SnapshotPoint | RecordKind::Forget => {
                    self.clear(record.partition);
                }
                _ => {}
            }
        }
    }

    /// Salvages a corrupt batch as recovery would. Nothing is salvaged without a valid footer.
    fn index_invalid_batch(&mut self, batch: &BatchHeader, bytes: &[u8]) {
        let footer = bytes.get(batch.footer_offset as usize..).and_then(|bytes| footer_of(bytes, batch));
        let Some(footer) = footer else { return };
        let bytes = bytes.get(..batch.footer_offset as usize).unwrap_or_default();
        for item in salvage_batch(bytes, &footer.current, Some(self.cluster_tag)) {
            match item.content {
                SalvagedContent::Entry { offset, record, moved } => {
                    let lsn = batch.lsn.plus(offset as u64);
                    // The bytes between two salvaged records may not be valid records, so each record gets its own
                    // span.
                    self.index_entry(&record, lsn, START_NEW_SPAN, moved);
                    self.logs.entry(record.partition).or_default().close_span();
                }
                SalvagedContent::Control(record) if record.kind == RecordKind::Truncate => {
                    self.truncate(&record)
                }
                SalvagedContent::Control(record)
                    if matches!(record.kind, RecordKind::Joined | RecordKind::Left | RecordKind::Forget) =>
                {
                    self.clear(record.partition);
                }
                SalvagedContent::ControlWithPayload { record, .. }
                    if record.kind == RecordKind::SnapshotPoint =>
                {
                    self.clear(record.partition)
                }
                SalvagedContent::Control(_)
                | SalvagedContent::ControlWithPayload { .. }
                | SalvagedContent::Corrupt { .. } => {}
            }
        }
    }

    /// Indexes the entry at `lsn`, in the batch that starts at `batch_lsn`. If `moved`, the record is a copy of an
    /// entry that was appended earlier, so it need not follow the partition's last entry.
    fn index_entry(&mut self, record: &RecordHeader, lsn: Lsn, batch_lsn: Lsn, moved: bool) {
        let log = self.logs.entry(record.partition).or_default();
        if moved {
            if record.index > log.last.index {
                (log.last, log.last_time) = (record.position(), None);
            }
            log.relocate(record, lsn, batch_lsn, &mut NoRefCounts);
            return;
        }
        if record.index <= log.last.index {
            // An unreadable range since the previous entry must have contained a truncation.
            let last_retained = Position::new(record.index.prev(), record.prev_generation);
            log.truncate(last_retained, &mut NoRefCounts);
        }
        if record.index > log.last.index.next() {
            log.last_time = None; // the previous entry was not found
        }
        let len = record.record_bytes() as u32; // a record's length fits in `u32`
        log.append(record.position(), SearchKeys::of(record), lsn, len, batch_lsn, &mut NoRefCounts);
    }

    fn truncate(&mut self, record: &RecordHeader) {
        self.logs.entry(record.partition).or_default().truncate(record.position(), &mut NoRefCounts);
    }

    fn clear(&mut self, partition: PartitionId) {
        self.logs.entry(partition).or_default().clear(&mut NoRefCounts);
    }

    /// Whether the file turned out to be a sorted segment of another WAL. The scan then has no spans.
    pub(crate) fn is_foreign(&self) -> bool {
        self.record_walk.as_ref().is_some_and(|walk| walk.is_foreign)
    }

    /// Takes the spans that the scan found.
    pub(crate) fn take_spans(&mut self) -> SegmentSpans {
        self.logs.drain().map(|(id, log)| (id, log.spans.into())).collect()
    }
}
