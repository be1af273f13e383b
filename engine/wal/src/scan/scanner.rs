//! Walking over the batches of one epoch.
//!
//! A batch is valid if its header belongs at its position, and its records are intact and match the header's checksum.
//! `docs/formats/batch.md` has the algorithm. `verdict` says what an invalid batch means. Opening and inspecting both
//! use the scanner, which never writes.

use crate::batch::frozen::BatchLink;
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
static BLANK: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
const NO_SEGMENT: OpenError = OpenError::Options { what: "segment" };

/// A segment's file.
#[derive(Clone, Debug)]
pub(crate) struct SegmentSource {
    pub(crate) path: PathBuf,
    pub(crate) header: SegmentHeader,
}

impl SegmentSource {
    /// Offset of a position in the file.
    pub(crate) fn offset(&self, lsn: Lsn) -> u64 {
        lsn.0 - self.header.base.0
    }
}

/// The result of one step of the scan.
#[derive(Debug)]
pub(crate) enum ScanEvent {
    /// A good batch. [`Scanner::bytes`] returns its bytes.
    Good(BatchHeader),
    /// Anything but a good batch.
    Invalid(RejectedBatch),
    /// The epoch's recorded end, or the end of its last segment.
    End,
}

/// A batch that failed its checks.
#[derive(Clone, Debug)]
pub(crate) struct RejectedBatch {
    pub(crate) lsn: Lsn,
    pub(crate) why: BatchDefect,
    /// Its header, if that is valid and belongs at this position.
    pub(crate) header: Option<BatchHeader>,
}

/// Walks over one epoch's batches.
pub(crate) struct Scanner<'a> {
    pub(crate) sources: &'a [SegmentSource],
    pub(crate) part: &'a EpochPart,
    /// Position in the part's list of segments.
    pub(crate) at: usize,
    pub(crate) lsn: Lsn,
    /// The previous batch, or `None` if it is unknown after an invalid one.
    pub(crate) link: Option<BatchLink>,
    /// The batch before the superseded batches that the scan has just stepped over. Version 0.2.0 linked a new epoch to
    /// this batch if the previous epoch ended with superseded ones, so the next batch may follow either link.
    pub(crate) link_before_superseded: Option<BatchLink>,
    window: Option<OpenSegment>,
    /// Another segment, mostly the next one, which is read ahead.
    prepared: Option<OpenSegment>,
    read: u64,
}

/// A segment that is open for reading.
#[derive(Debug)]
struct OpenSegment {
    /// Its position in the part's list.
    at: usize,
    file: FileId,
    window: ReadAhead,
}

impl<'a> Scanner<'a> {
    pub(crate) fn new(
        sources: &'a [SegmentSource],
        part: &'a EpochPart,
        link: Option<BatchLink>,
    ) -> Scanner<'a> {
        Scanner {
            sources,
            part,
            at: 0,
            lsn: part.start,
            link,
            link_before_superseded: None,
            window: None,
            prepared: None,
            read: 0,
        }
    }

    /// The segment at a position of the part's list.
    pub(crate) fn source(&self, at: usize) -> Option<&'a SegmentSource> {
        self.sources.get(*self.part.segments.get(at)?)
    }

    /// The segment of the current position.
    pub(crate) fn here(&self) -> Option<&'a SegmentSource> {
        self.source(self.at)
    }

    /// The part's segments after the current one, with their positions in its list.
    pub(crate) fn behind(&self) -> impl Iterator<Item = (usize, &'a SegmentSource)> {
        (self.at + 1..self.part.segments.len()).filter_map(|at| Some((at, self.source(at)?)))
    }

    /// Bytes read so far.
    pub(crate) fn bytes_read(&self) -> u64 {
        let opened = self.window.iter().chain(&self.prepared);
        self.read + opened.map(|opened| opened.window.read).sum::<u64>()
    }

    /// Closes the open segments.
    pub(crate) fn finish(&mut self, disk: &mut BlockingDisk<'_>) -> Result<(), OpenError> {
        for opened in [self.window.take(), self.prepared.take()].into_iter().flatten() {
            self.close(disk, opened)?;
        }
        Ok(())
    }

    fn close(&mut self, disk: &mut BlockingDisk<'_>, mut opened: OpenSegment) -> Result<(), OpenError> {
        opened.window.end(disk);
        self.read += opened.window.read;
        Ok(disk.close(opened.file)?)
    }

    fn open(&self, disk: &mut BlockingDisk<'_>, at: usize) -> Result<OpenSegment, OpenError> {
        let source = self.source(at).ok_or(NO_SEGMENT)?;
        let (file, bytes) = disk.open(&source.path, OpenMode::Read)?;
        // Inherit the read-ahead only if the scan is about to enter this segment. An earlier probe is short.
        let before =
            self.window.as_ref().filter(|before| before.at + 1 == at && before.window.is_fully_issued());
        let before = before.map(|before| &before.window);
        let window = ReadAhead::ahead(file, bytes.min(source.header.bytes), before);
        Ok(OpenSegment { at, file, window })
    }

    /// Opens a second segment beside the current one.
    fn open_beside(&mut self, disk: &mut BlockingDisk<'_>, at: usize) -> Result<(), OpenError> {
        if self.prepared.as_ref().is_some_and(|prepared| prepared.at == at) {
            return Ok(());
        }
        if let Some(other) = self.prepared.take() {
            self.close(disk, other)?;
        }
        self.prepared = Some(self.open(disk, at)?);
        Ok(())
    }

    pub(crate) fn window(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        at: usize,
    ) -> Result<&mut ReadAhead, OpenError> {
        let here = self.window.as_ref().is_some_and(|w| w.at == at);
        if !here && at != self.at {
            self.open_beside(disk, at)?;
            return self.prepared.as_mut().map(|opened| &mut opened.window).ok_or(NO_SEGMENT);
        }
        if !here {
            self.open_beside(disk, at)?;
            let opened = self.prepared.take();
            if let Some(before) = std::mem::replace(&mut self.window, opened) {
                self.close(disk, before)?;
            }
        }
        // Read ahead in the next segment while the rest of this one is scanned.
        if self.window.as_ref().is_some_and(|w| w.window.is_fully_issued())
            && let Some(next) = self.source(at + 1)
        {
            self.open_beside(disk, at + 1)?;
            if let (Some(prepared), Some(before)) = (&mut self.prepared, &self.window) {
                prepared.window.prepare(disk, next.offset(next.header.start()), &before.window);
            }
        }
        self.window.as_mut().map(|opened| &mut opened.window).ok_or(NO_SEGMENT)
    }

    /// The bytes of a good batch.
    pub(crate) fn bytes(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        header: &BatchHeader,
    ) -> Result<&[u8], OpenError> {
        let at = self.part.segments.iter().position(|s| {
            self.sources.get(*s).is_some_and(|s| s.header.base <= header.lsn && header.lsn < s.header.end())
        });
        let at = at.unwrap_or(self.at);
        let offset = self.source(at).map_or(0, |s| s.offset(header.lsn));
        Ok(self.window(disk, at)?.view(disk, offset, header.total_len as usize)?)
    }

    /// The header at `lsn` of segment `at`, if it belongs there.
    pub(crate) fn header(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        at: usize,
        lsn: Lsn,
    ) -> Result<Result<BatchHeader, BatchDefect>, OpenError> {
        let Some(source) = self.source(at) else { return Ok(Err(BatchDefect::Length)) };
        let offset = source.offset(lsn);
        let window = self.window(disk, at)?;
        let page = window.view(disk, offset, PAGE_BYTES)?;
        let decoded = BatchHeader::decode(page);
        if window.unreadable(offset, PAGE) {
            return Ok(Err(BatchDefect::Unreadable));
        }
        Ok(match decoded {
            Ok(header) => belongs(&header, &source.header, lsn).map(|()| header),
            Err(FormatError::Version(version)) => {
                return Err(OpenError::Newer {
                    file: source.path.clone(),
                    offset,
                    what: format!("batch version {version}"),
                });
            }
            Err(e) => Err(BatchDefect::Header(e)),
        })
    }

    /// Whether the batch of `header` follows the previous one. True if the previous one is unknown.
    fn follows(&self, header: &BatchHeader) -> bool {
        let follows = |link: BatchLink| {
            header.prev == link.lsn && header.prev_crc == link.crc && header.batch_seq == link.seq + 1
        };
        self.link.is_none_or(follows) || self.link_before_superseded.is_some_and(follows)
    }

    /// Examines the current position, and advances past a good batch.
    pub(crate) fn next(&mut self, disk: &mut BlockingDisk<'_>) -> Result<ScanEvent, OpenError> {
        loop {
            if let Some(end) = self.part.end
                && self.lsn >= end
            {
                return Ok(ScanEvent::End);
            }
            let Some(source) = self.here() else { return Ok(ScanEvent::End) };
            let full = self.lsn.0 + PAGE > source.header.end().0;
            let found = if full { Err(BatchDefect::Length) } else { self.header(disk, self.at, self.lsn)? };
            let why = match found {
                Ok(header) => {
                    if !self.follows(&header) {
                        let (file, offset) = (source.path.clone(), source.offset(self.lsn));
                        return Err(OpenError::Lost { file, offset });
                    }
                    return self.body(disk, header);
                }
                Err(why) => why,
            };
            // Either the WAL continues in the next segment, or a batch is bad here or at the start of the next segment.
            let Some(next) = self.source(self.at + 1) else {
                return if full { Ok(ScanEvent::End) } else { Ok(self.invalid(why, None)) };
            };
            let start = next.header.start();
            let follower = self.header(disk, self.at + 1, start)?;
            let rolled = follower.as_ref().is_ok_and(|header| self.link.is_some() && self.follows(header));
            // A valid header there that does not follow means that a batch is missing here. If this position is vacant
            // and a batch was begun there, the WAL had rolled over, unless that batch is later than the next one.
            let there = rolled
                || full
                || (follower.is_err()
                    && why != BatchDefect::Unreadable
                    && self.is_vacant(disk, self.at, self.lsn)?
                    && self.continued_at(disk, self.at + 1, start)?);
            if !there {
                return Ok(self.invalid(why, None));
            }
            self.at += 1;
            self.lsn = start;
        }
    }

    fn invalid(&self, why: BatchDefect, header: Option<BatchHeader>) -> ScanEvent {
        ScanEvent::Invalid(RejectedBatch { lsn: self.lsn, why, header })
    }

    pub(crate) fn is_blank(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        at: usize,
        lsn: Lsn,
    ) -> Result<bool, OpenError> {
        let offset = self.source(at).map_or(0, |s| s.offset(lsn));
        Ok(self.window(disk, at)?.view(disk, offset, PAGE_BYTES)? == BLANK)
    }

    /// Whether no batch was begun at `lsn`, which has no valid header. That is so if the page is zero or, in a recycled
    /// file, if there is neither a footer of a batch at `lsn` nor a batch soon after it.
    fn is_vacant(&mut self, disk: &mut BlockingDisk<'_>, at: usize, lsn: Lsn) -> Result<bool, OpenError> {
        let Some(source) = self.source(at) else { return Ok(true) };
        if !source.header.recycled {
            return self.is_blank(disk, at, lsn);
        }
        if self.footer_at(disk, at, lsn, u64::MAX)?.is_some() {
            return Ok(false);
        }
        let end = source.header.end().0.min(lsn.0 + BATCH_BYTES_MAX as u64);
        let mut behind = lsn.plus(PAGE);
        while behind.0 + PAGE <= end {
            if self.header(disk, at, behind)?.is_ok() {
                return Ok(false);
            }
            behind = behind.plus(PAGE);
        }
        Ok(true)
    }

    /// The number of the batch at `lsn` of segment `at`, if the next valid header links to it.
    fn named(&mut self, disk: &mut BlockingDisk<'_>, at: usize, lsn: Lsn) -> Result<Option<u64>, OpenError> {
        let Some(source) = self.source(at) else { return Ok(None) };
        let end = source.header.end().0.min(lsn.0 + BATCH_BYTES_MAX as u64 + PAGE);
        let mut behind = lsn.plus(PAGE);
        while behind.0 + PAGE <= end {
            if let Ok(header) = self.header(disk, at, behind)? {
                return Ok((header.prev == lsn).then(|| header.batch_seq.saturating_sub(1)));
            }
            behind = behind.plus(PAGE);
        }
        Ok(None)
    }

    /// Whether the WAL continued at `lsn` of segment `at`, which has no valid header. A batch must have been begun
    /// there, or the following batch must link to it. If its number shows that it is not the next batch, then the next
    /// one was among several in flight and never arrived.
    fn continued_at(&mut self, disk: &mut BlockingDisk<'_>, at: usize, lsn: Lsn) -> Result<bool, OpenError> {
        let named = self.named(disk, at, lsn)?;
        if named.is_none() && self.is_vacant(disk, at, lsn)? {
            return Ok(false);
        }
        let footer = self.footer_at(disk, at, lsn, u64::MAX)?;
        let seq = footer.map(|(footer, _)| footer.batch_seq).or(named);
        Ok(self.link.is_none_or(|link| seq.is_none_or(|seq| seq == link.seq + 1)))
    }

    /// Searches `len` bytes for the footer of the batch at `lsn` of segment `at`, whose header is unknown. Returns the
    /// footer and its end.
    pub(crate) fn footer_at(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        at: usize,
        lsn: Lsn,
        len: u64,
    ) -> Result<Option<(Footer, u64)>, OpenError> {
        let Some(source) = self.source(at) else { return Ok(None) };
        let offset = source.offset(lsn);
        let len = len.min(BATCH_BYTES_MAX as u64).min(source.header.bytes.saturating_sub(offset));
        let identity = source.header;
        let bytes = self.window(disk, at)?.view(disk, offset, len as usize)?;
        for from in (0..bytes.len()).step_by(RECORD_ALIGN) {
            let rest = bytes.get(from..).unwrap_or_default();
            if rest.starts_with(&FOOTER_MAGIC)
                && let Ok(footer) = Footer::decode(rest)
                && footer.store == identity.store
                && footer.segment_seq == identity.segment_seq
                && footer.lsn == lsn
            {
                let end = from + crate::format::footer_bytes(footer.own.len() + footer.echo.len());
                return Ok(Some((footer, lsn.0 + end as u64)));
            }
        }
        Ok(None)
    }

    fn body(&mut self, disk: &mut BlockingDisk<'_>, header: BatchHeader) -> Result<ScanEvent, OpenError> {
        let Some(source) = self.here() else { return Ok(ScanEvent::End) };
        if header.end() > source.header.end() {
            return Ok(self.invalid(BatchDefect::Length, Some(header)));
        }
        let (offset, len) = (source.offset(header.lsn), u64::from(header.total_len));
        let at = self.at;
        let window = self.window(disk, at)?;
        let checked = check_records(window.view(disk, offset, header.total_len as usize)?, &header);
        if window.unreadable(offset, len) && checked.is_err() {
            return Ok(self.invalid(BatchDefect::Unreadable, Some(header)));
        }
        match checked {
            Ok(()) => {
                self.lsn = header.end();
                self.link = Some(BatchLink { lsn: header.lsn, crc: header.crc, seq: header.batch_seq });
                self.link_before_superseded = None;
                Ok(ScanEvent::Good(header))
            }
            Err(BatchDefect::Record {
                offset: within,
                error: RecordError::Version(_) | RecordError::Kind(_),
            }) => Err(OpenError::Newer {
                file: source.path.clone(),
                offset: offset + u64::from(within),
                what: "record of an unknown kind or version".into(),
            }),
            Err(why) => Ok(self.invalid(why, Some(header))),
        }
    }

    /// The bytes of an invalid batch that ends at `end`, as far as its segment has them. Unreadable pages are zeros.
    pub(crate) fn invalid_bytes(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        invalid: &RejectedBatch,
        end: Lsn,
    ) -> Result<&[u8], OpenError> {
        let at = self.at;
        let Some(source) = self.source(at) else { return Ok(&[]) };
        let len = end.min(source.header.end()).0.saturating_sub(invalid.lsn.0).min(BATCH_BYTES_MAX as u64);
        Ok(self.window(disk, at)?.view(disk, source.offset(invalid.lsn), len as usize)?)
    }

    /// Continues after an invalid batch whose end is known. `next` is the next valid header, if there is one.
    pub(crate) fn step_over(&mut self, end: Lsn, link: BatchLink, next: Option<(usize, BatchHeader)>) {
        (self.link, self.link_before_superseded) = (Some(link), None);
        self.lsn = end;
        if let Some((at, header)) = next
            && header.lsn == end
        {
            self.at = at;
        }
    }

    /// Like [`Self::step_over`], for a batch that held nothing that is needed.
    pub(crate) fn step_over_superseded(
        &mut self,
        end: Lsn,
        link: BatchLink,
        next: Option<(usize, BatchHeader)>,
    ) {
        let before = self.link_before_superseded.or(self.link);
        self.step_over(end, link, next);
        self.link_before_superseded = before;
    }

    /// Continues after an invalid batch, at the next valid header or at the end. The previous batch is then unknown.
    pub(crate) fn skip(&mut self, next: Option<(usize, BatchHeader)>) {
        self.link = None;
        match next {
            Some((at, header)) => (self.at, self.lsn) = (at, header.lsn),
            None => self.at = self.part.segments.len(),
        }
    }
}

/// The footer that `bytes` begin with, if it is that of `header`.
pub(crate) fn footer_of(bytes: &[u8], header: &BatchHeader) -> Option<Footer> {
    Footer::decode(bytes).ok().filter(|f| {
        f.store == header.store
            && f.segment_seq == header.segment_seq
            && f.lsn == header.lsn
            && f.batch_seq == header.batch_seq
            && f.header_crc == header.crc
    })
}

/// Whether a valid header is that of a batch of this segment at `lsn`.
pub(crate) fn belongs(header: &BatchHeader, segment: &SegmentHeader, lsn: Lsn) -> Result<(), BatchDefect> {
    let pairs = [
        ("store", header.store.0, segment.store.0),
        ("segment", header.segment_seq, segment.segment_seq),
        ("epoch", header.epoch, segment.epoch),
        ("lsn", header.lsn.0, lsn.0),
    ];
    for (field, found, expected) in pairs {
        if found != expected {
            return Err(BatchDefect::Misplaced { field, found, expected });
        }
    }
    Ok(())
}

/// Verifies the records of a batch against its header.
pub(crate) fn check_records(bytes: &[u8], header: &BatchHeader) -> Result<(), BatchDefect> {
    let records = bytes.get(..header.footer_offset as usize).ok_or(BatchDefect::Length)?;
    let (mut at, mut crc) = (BATCH_HEADER_BYTES, 0);
    for _ in 0..header.record_count {
        let rest = records.get(at..).unwrap_or_default();
        let invalid = |error| BatchDefect::Record { offset: at as u32, error }; // below a batch's length
        let (record, _) = RecordHeader::decode_record(rest).map_err(invalid)?;
        crc = crc32c::crc32c_append(crc, rest.get(..HEADER_BYTES).unwrap_or_default());
        at += record.record_bytes();
    }
    if crc == header.records_crc { Ok(()) } else { Err(BatchDefect::Records) }
}

/// Walks over the records of a good batch: (offset in the batch, header, payload, whole record).
pub(crate) fn records_of<'b>(
    bytes: &'b [u8],
    header: &BatchHeader,
) -> impl Iterator<Item = (usize, RecordHeader, &'b [u8], &'b [u8])> {
    let mut at = BATCH_HEADER_BYTES;
    let end = header.footer_offset as usize;
    (0..header.record_count).map_while(move |_| {
        let rest = bytes.get(at..end)?;
        let record = RecordHeader::decode(rest).ok()?;
        let whole = rest.get(..record.record_bytes())?;
        let payload = whole.get(record.head_bytes()..)?.get(..record.payload_len as usize)?;
        let offset = at;
        at += whole.len();
        Some((offset, record, payload, whole))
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
        let (mut bytes, mut crc) = (vec![0; BATCH_HEADER_BYTES], 0);
        for record in records {
            bytes.extend_from_slice(record);
            crc = crc32c::crc32c_append(crc, &record[..HEADER_BYTES]);
        }
        let header = BatchHeader {
            crc: 0,
            flags: 0,
            store: Incarnation(1),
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
    fn a_valid_record_of_another_life_does_not_pass() {
        let (header, good) = batch(&[entry(1, 7), entry(2, 8)]);
        assert_eq!(check_records(&good, &header), Ok(()));
        let mut ghost = good.clone();
        ghost[256..384].copy_from_slice(&entry(2, 9));
        assert_eq!(check_records(&ghost, &header), Err(BatchDefect::Records));
        let mut lost = good;
        lost[256..384].fill(0);
        assert!(matches!(check_records(&lost, &header), Err(BatchDefect::Record { offset: 256, .. })));
    }

    #[test]
    fn a_batch_belongs_to_one_place_and_life() {
        let (header, _) = batch(&[]);
        let segment = SegmentHeader::nth(0, 1 << 20);
        assert_eq!(belongs(&header, &segment, Lsn(8192)), Ok(()));
        let others = [
            (BatchHeader { store: Incarnation(2), ..header }, "store"),
            (BatchHeader { segment_seq: 2, ..header }, "segment"),
            (BatchHeader { epoch: 2, ..header }, "epoch"),
            (BatchHeader { lsn: Lsn(12288), ..header }, "lsn"),
        ];
        for (other, field) in others {
            match belongs(&other, &segment, Lsn(8192)) {
                Err(BatchDefect::Misplaced { field: named, .. }) => assert_eq!(named, field),
                result => panic!("{field}: {result:?}"),
            }
        }
    }

    #[test]
    fn a_footer_belongs_to_its_header() {
        let (header, _) = batch(&[]);
        let footer = Footer {
            store: header.store,
            segment_seq: 1,
            lsn: header.lsn,
            batch_seq: 1,
            echo_batch_seq: 0,
            header_crc: 0,
            own: vec![],
            echo: vec![],
        };
        let mut bytes = Vec::new();
        footer.encode(&[], &[], &mut bytes);
        assert!(footer_of(&bytes, &header).is_some());
        assert!(footer_of(&bytes, &BatchHeader { crc: 9, ..header }).is_none());
        assert!(footer_of(&bytes, &BatchHeader { batch_seq: 9, ..header }).is_none());
    }
}
