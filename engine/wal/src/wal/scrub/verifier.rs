//! Verifies the batches of one segment from a stream of its bytes.
//!
//! The verifier consumes the segment's bytes in order, in chunks of whole pages, and reports the ranges that differ
//! from what was written: a batch whose header, pointer to the previous batch, records or footer are corrupt, or a
//! range in which no batch is found. It buffers only the current record, so a large batch needs no large buffer, and
//! the work per call is bounded by the chunk.
//!
//! It does no I/O and, unlike the index, does not know which entries are live. The caller specifies where the segment's
//! batches end, because the bytes after them may be a torn write or left over from an earlier use of the file.

use crate::batch::frozen::BatchPointer;
use crate::error::BatchDefect;
use crate::format::{BATCH_HEADER_BYTES, BatchHeader, SegmentHeader, Span};
use crate::scan::scanner::{check_placement, footer_of};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Lsn, RecordHeader};

const PAGE: u64 = PAGE_BYTES as u64;

/// A corrupt range of a segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ScrubCorruption {
    pub(crate) from: Lsn,
    pub(crate) to: Lsn,
    pub(crate) reason: String,
    /// The list of the records that the batch contained, if it is known from the batch's footer or from the echo in the
    /// next batch's footer.
    pub(crate) spans: Option<Vec<Span>>,
    /// Whether only the footer is corrupt, and the records are intact.
    pub(crate) footer_only: bool,
}

/// The batch that is being verified.
#[derive(Debug)]
struct CurrentBatch {
    header: BatchHeader,
    /// The offset of the next record within the batch.
    offset: usize,
    remaining_records: u32,
    /// The running checksum over the headers of the records so far.
    crc: u32,
    /// The first defect that was found in the batch.
    defect: Option<String>,
}

/// The state of a segment's verification.
#[derive(Debug)]
pub(crate) struct Verifier {
    segment: SegmentHeader,
    /// The LSN at which the segment's batches end.
    batches_end: Lsn,
    /// The LSN up to which the segment may be read.
    read_limit: Lsn,
    /// The previous batch, if it is known.
    prev_pointer: Option<BatchPointer>,
    current: Option<CurrentBatch>,
    /// A range without a valid batch, which is extended until the next valid batch tells what it contained.
    gap: Option<ScrubCorruption>,
    /// The buffered bytes, the page-aligned LSN at which they start, and the verifier's offset in them.
    buffer: Vec<u8>,
    buffer_start: Lsn,
    buffer_offset: usize,
    /// Unreadable pages, which were replaced by zeros.
    unreadable_pages: Vec<Lsn>,
    findings: Vec<ScrubCorruption>,
}

impl Verifier {
    /// Creates a verifier for `segment`. `pointer` identifies the batch before the segment's first batch, if it is
    /// known.
    pub(crate) fn new(segment: SegmentHeader, batches_end: Lsn, pointer: Option<BatchPointer>) -> Verifier {
        let start = segment.start();
        Verifier {
            segment,
            batches_end: batches_end.min(segment.end()),
            read_limit: segment.end(),
            prev_pointer: pointer,
            current: None,
            gap: None,
            buffer: Vec::new(),
            buffer_start: start,
            buffer_offset: 0,
            unreadable_pages: Vec::new(),
            findings: Vec::new(),
        }
    }

    pub(crate) const fn base(&self) -> Lsn {
        self.segment.base
    }

    pub(crate) const fn epoch(&self) -> u64 {
        self.segment.epoch
    }

    pub(crate) const fn end(&self) -> Lsn {
        self.segment.end()
    }

    /// Allows reading up to `limit`.
    pub(crate) fn set_read_limit(&mut self, limit: Lsn) {
        self.read_limit = limit.min(self.segment.end());
    }

    /// The last batch seen.
    pub(crate) const fn pointer(&self) -> Option<BatchPointer> {
        self.prev_pointer
    }

    fn lsn(&self) -> Lsn {
        self.buffer_start.plus(self.buffer_offset as u64)
    }

    /// The next range to read, of at most `bytes_max`. Returns `None` if there is nothing to read, either yet or at
    /// all.
    pub(crate) fn next_extent(&self, bytes_max: usize) -> Option<(Lsn, usize)> {
        if self.is_finished() {
            return None;
        }
        let from = if self.buffer_offset >= self.buffer.len() {
            Lsn(self.lsn().0 / PAGE * PAGE) // the bytes before this page are not checked
        } else {
            self.buffer_start.plus(self.buffer.len() as u64)
        };
        let bytes = self.read_limit.0.saturating_sub(from.0).min(bytes_max as u64) / PAGE * PAGE;
        (bytes > 0).then_some((from, bytes as usize)) // at most `bytes_max`
    }

    /// Whether the verifier has reached the end of the segment's batches.
    pub(crate) fn is_finished(&self) -> bool {
        self.current.is_none() && self.lsn() >= self.batches_end
    }

    /// Consumes the bytes of [`Self::next_extent`], or a prefix of them. If `is_unreadable` is set, the bytes are
    /// zeros that stand in for an unreadable page.
    pub(crate) fn consume(&mut self, bytes: &[u8], is_unreadable: bool) {
        let Some((from, _)) = self.next_extent(bytes.len()) else { return };
        let consumed_bytes = (self.buffer_offset / PAGE_BYTES * PAGE_BYTES).min(self.buffer.len());
        if self.buffer_offset >= self.buffer.len() {
            self.buffer.clear();
            self.buffer_offset = (self.lsn().0 - from.0) as usize; // below a page
            self.buffer_start = from;
        } else {
            self.buffer.drain(..consumed_bytes);
            self.buffer_offset -= consumed_bytes;
            self.buffer_start = self.buffer_start.plus(consumed_bytes as u64);
        }
        let retain_from = self.current.as_ref().map_or(self.lsn(), |current| current.header.lsn);
        self.unreadable_pages.retain(|page| page.plus(PAGE) > retain_from);
        if is_unreadable {
            self.unreadable_pages.push(from);
        }
        self.buffer.extend_from_slice(bytes);
        while self.step() {}
    }

    /// Takes the corruption found since the last call. Once the verifier has finished, this includes a trailing gap.
    pub(crate) fn take_findings(&mut self) -> Vec<ScrubCorruption> {
        if self.is_finished() {
            self.findings.extend(self.gap.take());
        }
        std::mem::take(&mut self.findings)
    }

    /// Verifies one batch header, or the rest of a batch. Returns `false` if more bytes are needed, or at the end.
    fn step(&mut self) -> bool {
        if self.is_finished() {
            return false;
        }
        match self.current.take() {
            Some(current) => self.verify_body(current),
            None => self.verify_header(),
        }
    }

    fn verify_header(&mut self) -> bool {
        let lsn = self.lsn();
        let Some(page) = self.buffer.get(self.buffer_offset..self.buffer_offset + PAGE_BYTES) else {
            return false;
        };
        let end = self.batches_end;
        let decoded = BatchHeader::decode(page).map_err(BatchDefect::Header);
        let decoded =
            decoded.and_then(|header| check_placement(&header, &self.segment, lsn).map(|()| header));
        let decoded =
            decoded.and_then(|header| if header.end() > end { Err(BatchDefect::Length) } else { Ok(header) });
        let decoded =
            if self.unreadable_pages.contains(&lsn) { Err(BatchDefect::Unreadable) } else { decoded };
        match decoded {
            Ok(header) => {
                let follows_previous = self.prev_pointer.is_none_or(|pointer| {
                    header.prev == pointer.lsn
                        && header.prev_crc == pointer.crc
                        && header.batch_seq == pointer.seq.wrapping_add(1)
                });
                let reason = (!follows_previous).then(|| "it does not follow the batch before it".to_owned());
                let remaining_records = header.record_count;
                self.current = Some(CurrentBatch {
                    header,
                    offset: BATCH_HEADER_BYTES,
                    remaining_records,
                    crc: 0,
                    defect: reason,
                });
                self.buffer_offset += BATCH_HEADER_BYTES;
            }
            Err(reason) => {
                let to = lsn.plus(PAGE);
                match &mut self.gap {
                    Some(gap) => gap.to = to,
                    None => {
                        let reason = reason.to_string();
                        self.gap =
                            Some(ScrubCorruption { from: lsn, to, reason, spans: None, footer_only: false });
                    }
                }
                // After a gap, the next batch's pointer cannot be checked.
                self.prev_pointer = None;
                self.buffer_offset += PAGE_BYTES;
            }
        }
        true
    }

    /// Continues with the records and footer of the current batch. Returns `false` if more bytes are needed.
    fn verify_body(&mut self, mut current: CurrentBatch) -> bool {
        let header = current.header;
        let footer_offset = header.footer_offset as usize;
        let total_bytes = header.total_len as usize;
        while current.remaining_records > 0 {
            let bytes_to_footer = footer_offset.saturating_sub(current.offset);
            let remaining_bytes = self.buffer.get(self.buffer_offset..).unwrap_or_default();
            let remaining_bytes =
                remaining_bytes.get(..bytes_to_footer.min(remaining_bytes.len())).unwrap_or_default();
            if remaining_bytes.len() < bytes_to_footer.min(2 * HEADER_BYTES) {
                self.current = Some(current);
                return false;
            }
            let record = match RecordHeader::decode(remaining_bytes) {
                Ok(record) if record.record_bytes() > bytes_to_footer => {
                    Err("its records overrun its footer".to_owned())
                }
                Ok(record) if record.record_bytes() > remaining_bytes.len() => {
                    self.current = Some(current);
                    return false;
                }
                Ok(_) => RecordHeader::decode_record(remaining_bytes)
                    .map(|(record, _)| record)
                    .map_err(|e| e.to_string()),
                Err(error) => Err(error.to_string()),
            };
            match record {
                Ok(record) => {
                    let header_bytes = remaining_bytes.get(..HEADER_BYTES).unwrap_or_default();
                    current.crc = crc32c::crc32c_append(current.crc, header_bytes);
                    current.offset += record.record_bytes();
                    current.remaining_records -= 1;
                    self.buffer_offset += record.record_bytes();
                }
                Err(error) => {
                    current
                        .defect
                        .get_or_insert(format!("record at byte {} of the batch: {error}", current.offset));
                    // Skip the remaining records, and make the checksum match, because the defect is already recorded.
                    current.remaining_records = 0;
                    current.crc = header.records_crc;
                }
            }
        }
        // Skip to the footer. The bytes in between are not checked.
        self.buffer_offset += footer_offset.saturating_sub(current.offset);
        current.offset = footer_offset;
        let Some(bytes) =
            self.buffer.get(self.buffer_offset..self.buffer_offset + (total_bytes - footer_offset))
        else {
            self.current = Some(current);
            return false;
        };
        let footer = footer_of(bytes, &header);
        if current.crc != header.records_crc {
            current
                .defect
                .get_or_insert("the records do not match the checksum in the batch header".to_owned());
        }
        let end = header.end();
        if self.unreadable_pages.iter().any(|page| *page >= header.lsn && *page < end) {
            current.defect.get_or_insert(BatchDefect::Unreadable.to_string());
        }
        if let Some(mut gap) = self.gap.take() {
            let echo = footer
                .as_ref()
                .filter(|f| header.prev == gap.from && f.echo_batch_seq.wrapping_add(1) == header.batch_seq);
            gap.spans = echo.map(|f| f.echo.clone());
            self.findings.push(gap);
        }
        let footer_only = current.defect.is_none();
        let reason = current.defect.or_else(|| footer.is_none().then(|| "its footer is corrupt".to_owned()));
        if let Some(reason) = reason {
            let spans = footer.map(|f| f.current);
            self.findings.push(ScrubCorruption { from: header.lsn, to: end, reason, spans, footer_only });
        }
        self.prev_pointer = Some(BatchPointer { lsn: header.lsn, crc: header.crc, seq: header.batch_seq });
        self.buffer_offset += total_bytes - header.footer_offset as usize;
        true
    }
}
