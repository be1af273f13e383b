//! Verifying the batches of one segment from a stream of its bytes.
//!
//! The verifier takes the segment's bytes in order, in pieces of whole pages, and reports the ranges that
//! differ from what was written: a batch whose header, chain, records or footer are damaged, or a stretch in
//! which no batch is found. It holds no more than the record that it is at, so a large batch needs no large
//! buffer, and the work is bounded by the piece.
//!
//! It does no I/O and does not know which entries are live; the index does. The caller says where the segment's batches
//! end ([`SegmentEnd`]). If that is not known, the bytes after the last batch are reported like any other range, and the
//! index finds no entry in them.

use crate::batch::frozen::BatchLink;
use crate::error::BatchDefect;
use crate::format::{BATCH_HEADER_BYTES, BatchHeader, SegmentHeader, Span};
use crate::scan::scanner::{belongs, footer_of};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Lsn, RecordHeader};

const PAGE: u64 = PAGE_BYTES as u64;

/// The end of a segment's batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SegmentEnd {
    /// After the batch at this position, to which the next segment's first batch links.
    Behind(Lsn),
    /// At this position.
    At(Lsn),
    /// The end is not known.
    Unknown,
}

/// A damaged range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ScrubDamage {
    pub(crate) from: Lsn,
    pub(crate) to: Lsn,
    pub(crate) why: String,
    /// The batch's contents, if its footer or the echo in the next batch gives them.
    pub(crate) spans: Option<Vec<Span>>,
    /// Whether only the footer is damaged, and the records are intact.
    pub(crate) footer_only: bool,
    /// Whether the range may just be unused space after the segment's last batch, whose end is unknown.
    pub(crate) maybe: bool,
}

/// The batch that the walk is in.
#[derive(Debug)]
struct CurrentBatch {
    header: BatchHeader,
    /// Offset of the next record.
    at: usize,
    left: u32,
    crc: u32,
    why: Option<String>,
}

/// The state of a segment's verification.
#[derive(Debug)]
pub(crate) struct Verifier {
    segment: SegmentHeader,
    ends: SegmentEnd,
    /// The position up to which the segment may be read.
    reach: Lsn,
    /// The previous batch, if it is known.
    link: Option<BatchLink>,
    inside: Option<CurrentBatch>,
    /// A range without a batch, kept open until the next batch says what it held.
    gap: Option<ScrubDamage>,
    /// The buffered bytes, their page-aligned start, and the walk's offset in them.
    held: Vec<u8>,
    held_from: Lsn,
    pos: usize,
    /// Unreadable pages, which were replaced by zeros.
    unreadable: Vec<Lsn>,
    found: Vec<ScrubDamage>,
}

impl Verifier {
    /// A verifier of `segment`, whose first batch follows `link`, if that is known.
    pub(crate) fn new(segment: SegmentHeader, ends: SegmentEnd, link: Option<BatchLink>) -> Verifier {
        let start = segment.start();
        Verifier {
            segment,
            ends,
            reach: segment.end(),
            link,
            inside: None,
            gap: None,
            held: Vec::new(),
            held_from: start,
            pos: 0,
            unreadable: Vec::new(),
            found: Vec::new(),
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

    /// Allows reading up to `reach`.
    pub(crate) fn reach(&mut self, reach: Lsn) {
        self.reach = reach.min(self.segment.end());
    }

    /// Sets the end of the segment's batches.
    pub(crate) fn ends(&mut self, ends: SegmentEnd) {
        self.ends = ends;
    }

    /// The last batch seen.
    pub(crate) const fn link(&self) -> Option<BatchLink> {
        self.link
    }

    fn lsn(&self) -> Lsn {
        self.held_from.plus(self.pos as u64)
    }

    /// The next range to read, of at most `most` bytes. Returns `None` if there is nothing to read, now or at all.
    pub(crate) fn extent(&self, most: usize) -> Option<(Lsn, usize)> {
        if self.is_over() {
            return None;
        }
        let from = if self.pos >= self.held.len() {
            Lsn(self.lsn().0 / PAGE * PAGE) // what lies before it is not looked at
        } else {
            self.held_from.plus(self.held.len() as u64)
        };
        let bytes = self.reach.0.saturating_sub(from.0).min(most as u64) / PAGE * PAGE;
        (bytes > 0).then_some((from, bytes as usize)) // at most `most`
    }

    /// Whether the walk has reached the end of the segment's batches.
    pub(crate) fn is_over(&self) -> bool {
        let at = self.lsn();
        if self.inside.is_some() {
            return false;
        }
        if at.0 + PAGE > self.segment.end().0 {
            return true;
        }
        match self.ends {
            SegmentEnd::At(end) => at >= end,
            SegmentEnd::Behind(last) => match self.link {
                Some(link) if self.gap.is_none() => link.lsn == last,
                // The WAL moved on without writing a batch to this segment.
                _ => last < self.segment.start() && at == self.segment.start(),
            },
            SegmentEnd::Unknown => false,
        }
    }

    /// Consumes the bytes of [`Self::extent`], or a prefix of them. If `unreadable`, they are substitute zeros.
    pub(crate) fn take(&mut self, bytes: &[u8], unreadable: bool) {
        let Some((from, _)) = self.extent(bytes.len()) else { return };
        let done = (self.pos / PAGE_BYTES * PAGE_BYTES).min(self.held.len());
        if self.pos >= self.held.len() {
            self.held.clear();
            self.pos = (self.lsn().0 - from.0) as usize; // below a page
            self.held_from = from;
        } else {
            self.held.drain(..done);
            self.pos -= done;
            self.held_from = self.held_from.plus(done as u64);
        }
        let kept = self.inside.as_ref().map_or(self.lsn(), |inside| inside.header.lsn);
        self.unreadable.retain(|page| page.plus(PAGE) > kept);
        if unreadable {
            self.unreadable.push(from);
        }
        self.held.extend_from_slice(bytes);
        while self.step() {}
    }

    /// Takes the damage found since the last call. At the end of the walk this includes an open gap.
    pub(crate) fn found(&mut self) -> Vec<ScrubDamage> {
        if self.is_over()
            && let Some(gap) = self.gap.take()
        {
            self.found.push(ScrubDamage { maybe: self.ends == SegmentEnd::Unknown, ..gap });
        }
        std::mem::take(&mut self.found)
    }

    /// Verifies one batch header, or the rest of a batch. Returns `false` if more bytes are needed, or at the end.
    fn step(&mut self) -> bool {
        if self.is_over() {
            return false;
        }
        match self.inside.take() {
            Some(inside) => self.body(inside),
            None => self.head(),
        }
    }

    fn head(&mut self) -> bool {
        let lsn = self.lsn();
        let Some(page) = self.held.get(self.pos..self.pos + PAGE_BYTES) else { return false };
        let end = match self.ends {
            SegmentEnd::At(end) => end,
            _ => self.segment.end(),
        };
        let found = BatchHeader::decode(page).map_err(BatchDefect::Header);
        let found = found.and_then(|header| belongs(&header, &self.segment, lsn).map(|()| header));
        let found =
            found.and_then(|header| if header.end() > end { Err(BatchDefect::Length) } else { Ok(header) });
        let found = if self.unreadable.contains(&lsn) { Err(BatchDefect::Unreadable) } else { found };
        match found {
            Ok(header) => {
                let follows = self.link.is_none_or(|link| {
                    header.prev == link.lsn
                        && header.prev_crc == link.crc
                        && header.batch_seq == link.seq.wrapping_add(1)
                });
                let why = (!follows).then(|| "it does not follow the batch before it".to_owned());
                let left = header.record_count;
                self.inside = Some(CurrentBatch { header, at: BATCH_HEADER_BYTES, left, crc: 0, why });
                self.pos += BATCH_HEADER_BYTES;
            }
            Err(why) => {
                let to = lsn.plus(PAGE);
                match &mut self.gap {
                    Some(gap) => gap.to = to,
                    None => {
                        let why = why.to_string();
                        self.gap = Some(ScrubDamage {
                            from: lsn,
                            to,
                            why,
                            spans: None,
                            footer_only: false,
                            maybe: false,
                        });
                    }
                }
                // After a gap, the next batch's link cannot be checked.
                self.link = None;
                self.pos += PAGE_BYTES;
            }
        }
        true
    }

    /// Continues within a batch. Returns `false` if more bytes are needed.
    fn body(&mut self, mut inside: CurrentBatch) -> bool {
        let header = inside.header;
        let (footer, total) = (header.footer_offset as usize, header.total_len as usize);
        while inside.left > 0 {
            let room = footer.saturating_sub(inside.at);
            let rest = self.held.get(self.pos..).unwrap_or_default();
            let rest = rest.get(..room.min(rest.len())).unwrap_or_default();
            if rest.len() < room.min(2 * HEADER_BYTES) {
                self.inside = Some(inside);
                return false;
            }
            let record = match RecordHeader::decode(rest) {
                Ok(record) if record.record_bytes() > room => {
                    Err("its records overrun its footer".to_owned())
                }
                Ok(record) if record.record_bytes() > rest.len() => {
                    self.inside = Some(inside);
                    return false;
                }
                Ok(_) => {
                    RecordHeader::decode_record(rest).map(|(record, _)| record).map_err(|e| e.to_string())
                }
                Err(error) => Err(error.to_string()),
            };
            match record {
                Ok(record) => {
                    let head = rest.get(..HEADER_BYTES).unwrap_or_default();
                    inside.crc = crc32c::crc32c_append(inside.crc, head);
                    inside.at += record.record_bytes();
                    inside.left -= 1;
                    self.pos += record.record_bytes();
                }
                Err(error) => {
                    inside.why.get_or_insert(format!("record at byte {} of the batch: {error}", inside.at));
                    inside.left = 0;
                    inside.crc = header.records_crc;
                }
            }
        }
        // Skip to the footer. The bytes in between are not checked.
        self.pos += footer.saturating_sub(inside.at);
        inside.at = footer;
        let Some(bytes) = self.held.get(self.pos..self.pos + (total - footer)) else {
            self.inside = Some(inside);
            return false;
        };
        let footer = footer_of(bytes, &header);
        if inside.crc != header.records_crc {
            inside.why.get_or_insert("the records are not those of the header".to_owned());
        }
        let end = header.end();
        if self.unreadable.iter().any(|page| *page >= header.lsn && *page < end) {
            inside.why.get_or_insert(BatchDefect::Unreadable.to_string());
        }
        if let Some(mut gap) = self.gap.take() {
            let echo = footer
                .as_ref()
                .filter(|f| header.prev == gap.from && f.echo_batch_seq.wrapping_add(1) == header.batch_seq);
            gap.spans = echo.map(|f| f.echo.clone());
            self.found.push(gap);
        }
        let footer_only = inside.why.is_none();
        let why = inside.why.or_else(|| footer.is_none().then(|| "its footer is bad".to_owned()));
        if let Some(why) = why {
            let spans = footer.map(|f| f.own);
            self.found.push(ScrubDamage { from: header.lsn, to: end, why, spans, footer_only, maybe: false });
        }
        self.link = Some(BatchLink { lsn: header.lsn, crc: header.crc, seq: header.batch_seq });
        self.pos += total - header.footer_offset as usize;
        true
    }
}
