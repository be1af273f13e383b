//! Scans the batches of one WAL epoch in order.
//!
//! A batch is valid if its header belongs at its LSN, and its records are intact and match the header's checksum.
//! `docs/internals/formats/batch.md` describes the algorithm, and the `classify` module decides what an invalid batch
//! means. Both recovery and inspection use the scanner, which never writes.
//!
//! Each batch header *points* to the previous batch by its LSN, checksum and sequence number, which is how the scanner
//! notices a missing batch. A *recycled* segment reuses the file of an older segment, so its unwritten pages hold stale
//! data instead of zeros.

use crate::batch::frozen::BatchPointer;
use crate::error::{BatchDefect, OpenError};
use crate::format::{BATCH_HEADER_BYTES, BatchHeader, FOOTER_MAGIC, Footer, FormatError, SegmentHeader};
use crate::scan::disk::BlockingDisk;
use crate::scan::epochs::EpochPart;
use crate::scan::read_ahead::ReadAhead;
use std::path::PathBuf;
use tidelog_io::{FileId, OpenMode};
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES, RECORD_ALIGN};
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Lsn, RecordError, RecordHeader};

const PAGE: u64 = PAGE_BYTES as u64;
static ZERO_PAGE: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
/// The error for a segment index that the epoch does not have, which only a bug can cause.
const NO_SEGMENT: OpenError = OpenError::Options { description: "segment" };

/// A segment to be scanned: its path and its header.
#[derive(Clone, Debug)]
pub(crate) struct SegmentSource {
    pub(crate) path: PathBuf,
    pub(crate) header: SegmentHeader,
}

impl SegmentSource {
    /// The file offset of `lsn`.
    pub(crate) fn offset(&self, lsn: Lsn) -> u64 {
        lsn.0 - self.header.base.0
    }
}

/// The result of one step of the scan.
#[derive(Debug)]
pub(crate) enum ScanEvent {
    /// A valid batch. [`Scanner::batch_bytes`] returns its bytes.
    Valid(BatchHeader),
    /// A position that does not hold a valid batch.
    Invalid(RejectedBatch),
    /// The epoch's recorded end, or the end of its last segment.
    End,
}

/// A batch that failed its checks.
#[derive(Clone, Debug)]
pub(crate) struct RejectedBatch {
    pub(crate) lsn: Lsn,
    pub(crate) reason: BatchDefect,
    /// Its header, if that is valid and belongs at this position.
    pub(crate) header: Option<BatchHeader>,
}

/// A cursor over the batches of one epoch.
pub(crate) struct Scanner<'a> {
    pub(crate) sources: &'a [SegmentSource],
    /// The epoch to scan. Its segments are indexes into `sources`.
    pub(crate) part: &'a EpochPart,
    /// The index of the current segment in the epoch's list of segments.
    pub(crate) segment_index: usize,
    /// The current position, at which the next batch is expected.
    pub(crate) lsn: Lsn,
    /// The pointer to the previous batch, or `None` if that is unknown after an invalid batch.
    pub(crate) pointer: Option<BatchPointer>,
    current: Option<OpenSegment>,
    /// A second open segment, usually the next one, which is being prefetched.
    prefetched: Option<OpenSegment>,
    /// The number of bytes read from segments that have been closed.
    closed_bytes_read: u64,
}

/// A segment that is open for reading.
#[derive(Debug)]
struct OpenSegment {
    /// Its index in the epoch's list of segments.
    index: usize,
    file: FileId,
    reader: ReadAhead,
}

impl<'a> Scanner<'a> {
    pub(crate) fn new(
        sources: &'a [SegmentSource],
        part: &'a EpochPart,
        pointer: Option<BatchPointer>,
    ) -> Scanner<'a> {
        Scanner {
            sources,
            part,
            segment_index: 0,
            lsn: part.start,
            pointer,
            current: None,
            prefetched: None,
            closed_bytes_read: 0,
        }
    }

    /// The segment at `index` in the epoch's list of segments.
    pub(crate) fn source(&self, index: usize) -> Option<&'a SegmentSource> {
        self.sources.get(*self.part.segments.get(index)?)
    }

    /// The segment that contains the current position.
    pub(crate) fn current_source(&self) -> Option<&'a SegmentSource> {
        self.source(self.segment_index)
    }

    /// The epoch's segments after the current one, with their indexes.
    pub(crate) fn later_sources(&self) -> impl Iterator<Item = (usize, &'a SegmentSource)> {
        (self.segment_index + 1..self.part.segments.len())
            .filter_map(|index| Some((index, self.source(index)?)))
    }

    /// Bytes read so far.
    pub(crate) fn bytes_read(&self) -> u64 {
        let open_segments = self.current.iter().chain(&self.prefetched);
        self.closed_bytes_read + open_segments.map(|segment| segment.reader.bytes_read).sum::<u64>()
    }

    /// Closes the open segments.
    pub(crate) fn finish(&mut self, disk: &mut BlockingDisk<'_>) -> Result<(), OpenError> {
        for segment in [self.current.take(), self.prefetched.take()].into_iter().flatten() {
            self.close(disk, segment)?;
        }
        Ok(())
    }

    fn close(&mut self, disk: &mut BlockingDisk<'_>, mut segment: OpenSegment) -> Result<(), OpenError> {
        segment.reader.drain(disk);
        self.closed_bytes_read += segment.reader.bytes_read;
        Ok(disk.close(segment.file)?)
    }

    fn open(&self, disk: &mut BlockingDisk<'_>, segment_index: usize) -> Result<OpenSegment, OpenError> {
        let source = self.source(segment_index).ok_or(NO_SEGMENT)?;
        let (file, bytes) = disk.open(&source.path, OpenMode::Read)?;
        // Inherit the read-ahead size only if the scan is about to enter this segment, because an earlier probe reads
        // little.
        let previous = self
            .current
            .as_ref()
            .filter(|previous| previous.index + 1 == segment_index && previous.reader.is_fully_issued());
        let previous = previous.map(|previous| &previous.reader);
        let reader = ReadAhead::background(file, bytes.min(source.header.bytes), previous);
        Ok(OpenSegment { index: segment_index, file, reader })
    }

    /// Opens a second segment in addition to the current one.
    fn open_second(&mut self, disk: &mut BlockingDisk<'_>, segment_index: usize) -> Result<(), OpenError> {
        if self.prefetched.as_ref().is_some_and(|prefetched| prefetched.index == segment_index) {
            return Ok(());
        }
        if let Some(other) = self.prefetched.take() {
            self.close(disk, other)?;
        }
        self.prefetched = Some(self.open(disk, segment_index)?);
        Ok(())
    }

    /// Returns the reader of a segment, and opens the segment if necessary.
    pub(crate) fn reader(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        segment_index: usize,
    ) -> Result<&mut ReadAhead, OpenError> {
        let is_open = self.current.as_ref().is_some_and(|segment| segment.index == segment_index);
        if !is_open && segment_index != self.segment_index {
            self.open_second(disk, segment_index)?;
            return self.prefetched.as_mut().map(|segment| &mut segment.reader).ok_or(NO_SEGMENT);
        }
        if !is_open {
            self.open_second(disk, segment_index)?;
            let segment = self.prefetched.take();
            if let Some(previous) = std::mem::replace(&mut self.current, segment) {
                self.close(disk, previous)?;
            }
        }
        // Read ahead in the next segment while the rest of this one is scanned.
        if self.current.as_ref().is_some_and(|segment| segment.reader.is_fully_issued())
            && let Some(next) = self.source(segment_index + 1)
        {
            self.open_second(disk, segment_index + 1)?;
            if let (Some(prefetched), Some(previous)) = (&mut self.prefetched, &self.current) {
                prefetched.reader.prefetch(disk, next.offset(next.header.start()), &previous.reader);
            }
        }
        self.current.as_mut().map(|segment| &mut segment.reader).ok_or(NO_SEGMENT)
    }

    /// The bytes of a valid batch.
    pub(crate) fn batch_bytes(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        header: &BatchHeader,
    ) -> Result<&[u8], OpenError> {
        let segment_index = self.part.segments.iter().position(|source_index| {
            self.sources
                .get(*source_index)
                .is_some_and(|source| source.header.base <= header.lsn && header.lsn < source.header.end())
        });
        let segment_index = segment_index.unwrap_or(self.segment_index);
        let offset = self.source(segment_index).map_or(0, |s| s.offset(header.lsn));
        Ok(self.reader(disk, segment_index)?.view(disk, offset, header.total_len as usize)?)
    }

    /// Reads the batch header at `lsn` in the given segment. The inner error says why no valid header belongs there.
    pub(crate) fn read_header(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        segment_index: usize,
        lsn: Lsn,
    ) -> Result<Result<BatchHeader, BatchDefect>, OpenError> {
        let Some(source) = self.source(segment_index) else { return Ok(Err(BatchDefect::Length)) };
        let offset = source.offset(lsn);
        let reader = self.reader(disk, segment_index)?;
        let page = reader.view(disk, offset, PAGE_BYTES)?;
        let decoded = BatchHeader::decode(page);
        if reader.has_unreadable_page(offset, PAGE) {
            return Ok(Err(BatchDefect::Unreadable));
        }
        Ok(match decoded {
            Ok(header) => check_placement(&header, &source.header, lsn).map(|()| header),
            Err(FormatError::Version(version)) => {
                return Err(OpenError::NewerVersion {
                    file: source.path.clone(),
                    offset,
                    description: format!("batch version {version}"),
                });
            }
            Err(e) => Err(BatchDefect::Header(e)),
        })
    }

    /// Whether the batch of `header` points to the previous batch. This is `true` if the previous batch is unknown.
    fn follows(&self, header: &BatchHeader) -> bool {
        let follows = |pointer: BatchPointer| {
            header.prev == pointer.lsn
                && header.prev_crc == pointer.crc
                && header.batch_seq == pointer.seq + 1
        };
        self.pointer.is_none_or(follows)
    }

    /// Examines the current position, and advances past the batch there if it is valid.
    pub(crate) fn next(&mut self, disk: &mut BlockingDisk<'_>) -> Result<ScanEvent, OpenError> {
        loop {
            if let Some(end) = self.part.end
                && self.lsn >= end
            {
                return Ok(ScanEvent::End);
            }
            let Some(source) = self.current_source() else { return Ok(ScanEvent::End) };
            let is_segment_full = self.lsn.0 + PAGE > source.header.end().0;
            let header_result = if is_segment_full {
                Err(BatchDefect::Length)
            } else {
                self.read_header(disk, self.segment_index, self.lsn)?
            };
            let reason = match header_result {
                Ok(header) => {
                    if !self.follows(&header) {
                        let file = source.path.clone();
                        let offset = source.offset(self.lsn);
                        return Err(OpenError::BatchesLost { file, offset });
                    }
                    return self.check_body(disk, header);
                }
                Err(reason) => reason,
            };
            // Either the WAL continues in the next segment, or there is an invalid batch here or at the start of the
            // next segment.
            let Some(next) = self.source(self.segment_index + 1) else {
                return if is_segment_full { Ok(ScanEvent::End) } else { Ok(self.invalid(reason, None)) };
            };
            let next_start = next.header.start();
            let next_header = self.read_header(disk, self.segment_index + 1, next_start)?;
            let next_header_follows =
                next_header.as_ref().is_ok_and(|header| self.pointer.is_some() && self.follows(header));
            // A valid header in the next segment that does not point to the previous batch means that a batch is
            // missing here. If no batch was started here and one was started there, the WAL had rolled over, unless the
            // sequence number of that batch shows that it is not the next one.
            let may_have_rolled = next_header.is_err() && reason != BatchDefect::Unreadable;
            let continues_in_next = next_header_follows
                || is_segment_full
                || (may_have_rolled && self.has_rolled_to(disk, next_start)?);
            if !continues_in_next {
                return Ok(self.invalid(reason, None));
            }
            self.segment_index += 1;
            self.lsn = next_start;
        }
    }

    /// Whether no batch was started at the current position, and the next one was started at `next_start` in the next
    /// segment. Neither position has a valid header.
    fn has_rolled_to(&mut self, disk: &mut BlockingDisk<'_>, next_start: Lsn) -> Result<bool, OpenError> {
        Ok(self.is_unwritten(disk, self.segment_index, self.lsn)?
            && self.continued_at(disk, self.segment_index + 1, next_start)?)
    }

    /// The event for an invalid batch at the current position.
    fn invalid(&self, reason: BatchDefect, header: Option<BatchHeader>) -> ScanEvent {
        ScanEvent::Invalid(RejectedBatch { lsn: self.lsn, reason, header })
    }

    pub(crate) fn is_zero_page(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        segment_index: usize,
        lsn: Lsn,
    ) -> Result<bool, OpenError> {
        let offset = self.source(segment_index).map_or(0, |s| s.offset(lsn));
        Ok(self.reader(disk, segment_index)?.view(disk, offset, PAGE_BYTES)? == ZERO_PAGE)
    }

    /// Whether no batch was ever started at `lsn`, which has no valid header. This is the case if the page is all zeros
    /// or, in a recycled file, if there is neither a footer of a batch at `lsn` nor another batch shortly after it.
    fn is_unwritten(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        segment_index: usize,
        lsn: Lsn,
    ) -> Result<bool, OpenError> {
        let Some(source) = self.source(segment_index) else { return Ok(true) };
        if !source.header.recycled {
            return self.is_zero_page(disk, segment_index, lsn);
        }
        if self.find_footer(disk, segment_index, lsn, u64::MAX)?.is_some() {
            return Ok(false);
        }
        let end = source.header.end().0.min(lsn.0 + BATCH_BYTES_MAX as u64);
        let mut probe_lsn = lsn.plus(PAGE);
        while probe_lsn.0 + PAGE <= end {
            if self.read_header(disk, segment_index, probe_lsn)?.is_ok() {
                return Ok(false);
            }
            probe_lsn = probe_lsn.plus(PAGE);
        }
        Ok(true)
    }

    /// The sequence number of the batch at `lsn`, if the next valid header points to it.
    fn seq_from_successor(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        segment_index: usize,
        lsn: Lsn,
    ) -> Result<Option<u64>, OpenError> {
        let Some(source) = self.source(segment_index) else { return Ok(None) };
        let end = source.header.end().0.min(lsn.0 + BATCH_BYTES_MAX as u64 + PAGE);
        let mut probe_lsn = lsn.plus(PAGE);
        while probe_lsn.0 + PAGE <= end {
            if let Ok(header) = self.read_header(disk, segment_index, probe_lsn)? {
                return Ok((header.prev == lsn).then(|| header.batch_seq.saturating_sub(1)));
            }
            probe_lsn = probe_lsn.plus(PAGE);
        }
        Ok(None)
    }

    /// Whether the WAL continued at `lsn`, which has no valid header. A batch must have been started there, or the
    /// following batch must point to it. If its sequence number shows that it is not the next batch, then the next
    /// batch was one of several in flight and never reached the disk.
    fn continued_at(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        segment_index: usize,
        lsn: Lsn,
    ) -> Result<bool, OpenError> {
        let successor_seq = self.seq_from_successor(disk, segment_index, lsn)?;
        if successor_seq.is_none() && self.is_unwritten(disk, segment_index, lsn)? {
            return Ok(false);
        }
        let footer = self.find_footer(disk, segment_index, lsn, u64::MAX)?;
        let seq = footer.map(|(footer, _)| footer.batch_seq).or(successor_seq);
        Ok(self.pointer.is_none_or(|pointer| seq.is_none_or(|seq| seq == pointer.seq + 1)))
    }

    /// Searches up to `len` bytes for the footer of the batch at `lsn`, whose header is unknown. Returns the footer and
    /// the LSN at which it ends.
    pub(crate) fn find_footer(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        segment_index: usize,
        lsn: Lsn,
        len: u64,
    ) -> Result<Option<(Footer, u64)>, OpenError> {
        let Some(source) = self.source(segment_index) else { return Ok(None) };
        let offset = source.offset(lsn);
        let len = len.min(BATCH_BYTES_MAX as u64).min(source.header.bytes.saturating_sub(offset));
        let segment_header = source.header;
        let bytes = self.reader(disk, segment_index)?.view(disk, offset, len as usize)?;
        for from in (0..bytes.len()).step_by(RECORD_ALIGN) {
            let candidate_bytes = bytes.get(from..).unwrap_or_default();
            if candidate_bytes.starts_with(&FOOTER_MAGIC)
                && let Ok(footer) = Footer::decode(candidate_bytes)
                && footer.incarnation == segment_header.incarnation
                && footer.segment_seq == segment_header.segment_seq
                && footer.lsn == lsn
            {
                let end = from + crate::format::footer_bytes(footer.current.len() + footer.echo.len());
                return Ok(Some((footer, lsn.0 + end as u64)));
            }
        }
        Ok(None)
    }

    /// Validates the records of the batch whose header is valid, and advances past the batch if they are intact.
    fn check_body(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        header: BatchHeader,
    ) -> Result<ScanEvent, OpenError> {
        let Some(source) = self.current_source() else { return Ok(ScanEvent::End) };
        if header.end() > source.header.end() {
            return Ok(self.invalid(BatchDefect::Length, Some(header)));
        }
        let offset = source.offset(header.lsn);
        let len = u64::from(header.total_len);
        let segment_index = self.segment_index;
        let reader = self.reader(disk, segment_index)?;
        let checked = check_records(reader.view(disk, offset, header.total_len as usize)?, &header);
        if reader.has_unreadable_page(offset, len) && checked.is_err() {
            return Ok(self.invalid(BatchDefect::Unreadable, Some(header)));
        }
        match checked {
            Ok(()) => {
                self.lsn = header.end();
                self.pointer = Some(BatchPointer { lsn: header.lsn, crc: header.crc, seq: header.batch_seq });
                Ok(ScanEvent::Valid(header))
            }
            Err(BatchDefect::Record {
                offset: record_offset,
                error: RecordError::Version(_) | RecordError::Kind(_),
            }) => Err(OpenError::NewerVersion {
                file: source.path.clone(),
                offset: offset + u64::from(record_offset),
                description: "record of an unknown kind or version".into(),
            }),
            Err(reason) => Ok(self.invalid(reason, Some(header))),
        }
    }

    /// The bytes of an invalid batch that ends at `end`, as far as they lie within its segment. Unreadable pages read
    /// as zeros.
    pub(crate) fn invalid_bytes(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        invalid: &RejectedBatch,
        end: Lsn,
    ) -> Result<&[u8], OpenError> {
        let segment_index = self.segment_index;
        let Some(source) = self.source(segment_index) else { return Ok(&[]) };
        let len = end.min(source.header.end()).0.saturating_sub(invalid.lsn.0).min(BATCH_BYTES_MAX as u64);
        Ok(self.reader(disk, segment_index)?.view(disk, source.offset(invalid.lsn), len as usize)?)
    }

    /// Whether a read has failed at or after an invalid batch, in its segment. Call this after [`Self::invalid_bytes`].
    pub(crate) fn has_read_error_from(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        invalid: &RejectedBatch,
    ) -> Result<bool, OpenError> {
        let segment_index = self.segment_index;
        let Some(offset) = self.source(segment_index).map(|source| source.offset(invalid.lsn)) else {
            return Ok(true);
        };
        Ok(self.reader(disk, segment_index)?.has_unreadable_page(offset, u64::MAX))
    }

    /// Continues after an invalid batch whose end is known. `next` is the next valid header, if there is one.
    pub(crate) fn step_over(&mut self, end: Lsn, pointer: BatchPointer, next: Option<(usize, BatchHeader)>) {
        self.pointer = Some(pointer);
        self.lsn = end;
        if let Some((segment_index, header)) = next
            && header.lsn == end
        {
            self.segment_index = segment_index;
        }
    }

    /// Continues after an invalid batch whose end is unknown: at the next valid header, or else at the end of the
    /// epoch. The pointer to the previous batch is then unknown.
    pub(crate) fn skip(&mut self, next: Option<(usize, BatchHeader)>) {
        self.pointer = None;
        match next {
            Some((segment_index, header)) => (self.segment_index, self.lsn) = (segment_index, header.lsn),
            None => self.segment_index = self.part.segments.len(),
        }
    }
}

/// Decodes the footer at the start of `bytes`, if it is valid and belongs to `header`.
pub(crate) fn footer_of(bytes: &[u8], header: &BatchHeader) -> Option<Footer> {
    Footer::decode(bytes).ok().filter(|f| {
        f.incarnation == header.incarnation
            && f.segment_seq == header.segment_seq
            && f.lsn == header.lsn
            && f.batch_seq == header.batch_seq
            && f.header_crc == header.crc
    })
}

/// Checks that a valid header belongs to a batch that was written to this segment at `lsn`, and is not stale or
/// misdirected.
pub(crate) fn check_placement(
    header: &BatchHeader,
    segment: &SegmentHeader,
    lsn: Lsn,
) -> Result<(), BatchDefect> {
    let fields = [
        ("store", header.incarnation.0, segment.incarnation.0),
        ("segment", header.segment_seq, segment.segment_seq),
        ("epoch", header.epoch, segment.epoch),
        ("lsn", header.lsn.0, lsn.0),
    ];
    for (field, found, expected) in fields {
        if found != expected {
            return Err(BatchDefect::Misplaced { field, found, expected });
        }
    }
    Ok(())
}

/// Verifies the records of a batch against its header.
pub(crate) fn check_records(bytes: &[u8], header: &BatchHeader) -> Result<(), BatchDefect> {
    let records = bytes.get(..header.footer_offset as usize).ok_or(BatchDefect::Length)?;
    let mut offset = BATCH_HEADER_BYTES;
    let mut crc = 0;
    for _ in 0..header.record_count {
        let rest = records.get(offset..).unwrap_or_default();
        let record_defect = |error| BatchDefect::Record { offset: offset as u32, error }; // the offset fits in `u32`
        let (record, _) = RecordHeader::decode_record(rest).map_err(record_defect)?;
        crc = crc32c::crc32c_append(crc, rest.get(..HEADER_BYTES).unwrap_or_default());
        offset += record.record_bytes();
    }
    if crc == header.records_crc { Ok(()) } else { Err(BatchDefect::Records) }
}

/// Iterates over the records of a valid batch, as (offset in the batch, header, payload, entire encoded record).
pub(crate) fn records_of<'b>(
    bytes: &'b [u8],
    header: &BatchHeader,
) -> impl Iterator<Item = (usize, RecordHeader, &'b [u8], &'b [u8])> {
    let mut next_offset = BATCH_HEADER_BYTES;
    let end = header.footer_offset as usize;
    (0..header.record_count).map_while(move |_| {
        let rest = bytes.get(next_offset..end)?;
        let record = RecordHeader::decode(rest).ok()?;
        let encoded = rest.get(..record.record_bytes())?;
        let payload = encoded.get(record.header_bytes()..)?.get(..record.payload_len as usize)?;
        let offset = next_offset;
        next_offset += encoded.len();
        Some((offset, record, payload, encoded))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Footer;
    use tidelog_types::{Generation, Incarnation, Index, PartitionId, RecordKind, WallMs};

    fn entry(index: u64, fill: u8) -> Vec<u8> {
        let payload = [fill; 40];
        let header = RecordHeader {
            index: Index(index),
            generation: Generation(1),
            prev_generation: Generation(1),
            ..RecordHeader::new(RecordKind::Data, PartitionId(1))
        };
        header.with_payload(&payload)
    }

    fn batch(records: &[Vec<u8>]) -> (BatchHeader, Vec<u8>) {
        let mut bytes = vec![0; BATCH_HEADER_BYTES];
        let mut crc = 0;
        for record in records {
            bytes.extend_from_slice(record);
            crc = crc32c::crc32c_append(crc, &record[..HEADER_BYTES]);
        }
        let header = BatchHeader {
            crc: 0,
            flags: 0,
            incarnation: Incarnation(1),
            segment_seq: 1,
            epoch: 1,
            lsn: Lsn(8192),
            batch_seq: 1,
            prev: Lsn(0),
            durable: Lsn(8192),
            checkpoint: Lsn(0),
            older_checkpoint: Lsn(0),
            total_len: 4096,
            footer_offset: 1024,
            record_count: records.len() as u32,
            records_crc: crc,
            prev_crc: 0,
            wall: WallMs(0),
        };
        bytes.resize(4096, 0);
        (header, bytes)
    }

    #[test]
    fn stale_but_valid_record_fails_batch_checksum() {
        let (header, intact) = batch(&[entry(1, 7), entry(2, 8)]);
        assert_eq!(check_records(&intact, &header), Ok(()));
        // The second record occupies bytes 256..384. Replace it with another record that is valid in itself.
        let mut stale = intact.clone();
        stale[256..384].copy_from_slice(&entry(2, 9));
        assert_eq!(check_records(&stale, &header), Err(BatchDefect::Records));
        let mut zeroed = intact;
        zeroed[256..384].fill(0);
        assert!(matches!(check_records(&zeroed, &header), Err(BatchDefect::Record { offset: 256, .. })));
    }

    #[test]
    fn batch_header_must_match_store_segment_epoch_and_lsn() {
        let (header, _) = batch(&[]);
        let segment = SegmentHeader::nth(0, 1 << 20);
        assert_eq!(check_placement(&header, &segment, Lsn(8192)), Ok(()));
        let misplaced_headers = [
            (BatchHeader { incarnation: Incarnation(2), ..header }, "store"),
            (BatchHeader { segment_seq: 2, ..header }, "segment"),
            (BatchHeader { epoch: 2, ..header }, "epoch"),
            (BatchHeader { lsn: Lsn(12288), ..header }, "lsn"),
        ];
        for (other, field) in misplaced_headers {
            match check_placement(&other, &segment, Lsn(8192)) {
                Err(BatchDefect::Misplaced { field: reported, .. }) => assert_eq!(reported, field),
                result => panic!("{field}: {result:?}"),
            }
        }
    }

    #[test]
    fn footer_must_match_its_header() {
        let (header, _) = batch(&[]);
        let footer = Footer {
            incarnation: header.incarnation,
            segment_seq: 1,
            lsn: header.lsn,
            batch_seq: 1,
            echo_batch_seq: 0,
            header_crc: 0,
            current: vec![],
            echo: vec![],
        };
        let mut bytes = Vec::new();
        footer.encode(&[], &[], &mut bytes);
        assert!(footer_of(&bytes, &header).is_some());
        assert!(footer_of(&bytes, &BatchHeader { crc: 9, ..header }).is_none());
        assert!(footer_of(&bytes, &BatchHeader { batch_seq: 9, ..header }).is_none());
    }
}
