//! A read of older entries from the disk: which bytes it reads, and which records it takes from them.
//!
//! A read fetches the pages of its spans in one file, with one operation for each extent. It may return fewer entries than requested, but at
//! least one. Each record is verified (both checksums, cluster, partition, index, generation) and compared with the index as it
//! is when the bytes arrive, so entries that were truncated meanwhile are not returned.

use crate::event::{ReadId, RecordRun, Sweep};
use crate::index::partition::PartitionLog;
use crate::index::seek::Seek;
use crate::index::span::{EntryLocation, LookupSpan};
use crate::scan::segment_scan::SegmentScan;
use crate::segment::owner::{FOREIGN_FILE, Owner};
use crate::segment::table::SummaryPiece;
use bytes::Bytes;
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};
use tidelog_types::{Generation, Index, Lsn, PartitionId, RecordHeader};

const PAGE: u64 = PAGE_BYTES as u64;
/// Maximum reads in flight.
pub(crate) const READS_MAX: usize = 64;
/// Maximum extents of one read.
pub(crate) const EXTENTS_MAX: usize = 32;
/// Maximum restarts of a read whose entries were truncated.
pub(crate) const TRIES_MAX: u8 = 3;
/// Maximum retries of a read after a device error.
pub(crate) const REPEATS_MAX: u8 = 2;

/// The kind of data that a job is currently reading.
#[derive(Debug, Default)]
pub(crate) enum ReadStage {
    /// The entries.
    #[default]
    Entries,
    /// A piece of a summary, which locates the entries.
    Summary(SummaryPiece),
    /// A whole segment, because its summary does not locate the entries.
    Segment(Box<SegmentScan>),
    /// Raw bytes.
    Raw,
}

/// The purpose of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum ReadPurpose {
    /// A call of `read`.
    #[default]
    Caller,
    /// A pass, which reads raw bytes.
    Sort,
    /// Scrubbing, which verifies the bytes.
    Scrub,
}

/// A read under way.
#[derive(Debug)]
pub(crate) struct ReadJob {
    pub(crate) stage: ReadStage,
    pub(crate) purpose: ReadPurpose,
    pub(crate) read: ReadId,
    pub(crate) partition: PartitionId,
    pub(crate) first: Index,
    /// The target of a search. `first` is then a lower bound, which rises as the search goes on.
    pub(crate) seek: Option<Seek>,
    pub(crate) last: Index,
    /// The last index that was requested.
    pub(crate) wanted: Index,
    pub(crate) bytes_max: usize,
    pub(crate) tries: u8,
    pub(crate) repeats: u8,
    /// The position of the file read from.
    pub(crate) base: Lsn,
    /// The first range that is read, in whole pages.
    pub(crate) extent: Lsn,
    pub(crate) extent_bytes: usize,
    /// The further ranges, and their bytes as they arrive.
    pub(crate) further: Vec<(Lsn, usize)>,
    pub(crate) fetched: Vec<(Lsn, Bytes)>,
    /// Whether the extent is cached for other partitions.
    pub(crate) shared: bool,
    pub(crate) sweep: Sweep,
    spans: Vec<LookupSpan>,
}

impl ReadJob {
    pub(crate) fn new(
        read: ReadId,
        partition: PartitionId,
        first: Index,
        last: Index,
        bytes_max: usize,
    ) -> ReadJob {
        ReadJob {
            stage: ReadStage::Entries,
            purpose: ReadPurpose::Caller,
            read,
            partition,
            first,
            seek: None,
            last,
            wanted: last,
            bytes_max: bytes_max.min(BATCH_BYTES_MAX),
            tries: 0,
            repeats: 0,
            base: Lsn(0),
            extent: Lsn(0),
            extent_bytes: 0,
            further: Vec::new(),
            fetched: Vec::new(),
            shared: false,
            sweep: Sweep::default(),
            spans: Vec::new(),
        }
    }

    /// A read of raw bytes of the file at `base`.
    pub(crate) fn raw(purpose: ReadPurpose, base: Lsn, extent: Lsn, bytes: usize) -> ReadJob {
        ReadJob {
            stage: ReadStage::Raw,
            purpose,
            base,
            extent,
            extent_bytes: bytes,
            ..ReadJob::new(ReadId(0), PartitionId(0), Index::ZERO, Index::ZERO, 0)
        }
    }

    pub(crate) const fn is_raw(&self) -> bool {
        matches!(self.stage, ReadStage::Raw)
    }

    /// Limits the read to the leading spans for which `overlaps` gives the same answer as for the first. Returns that
    /// answer and their last index.
    pub(crate) fn limit_to_alike_spans(&mut self, overlaps: impl Fn(Lsn, Lsn) -> bool) -> (bool, Index) {
        let says = |span: &LookupSpan| overlaps(span.lsn, span.end());
        let first = self.spans.first().is_some_and(says);
        let alike = self.spans.iter().take_while(|span| says(span) == first).count();
        self.spans.truncate(alike);
        self.choose_extents(1);
        (first, self.reaches())
    }

    /// The range from the start of the first span to the end of the last.
    pub(crate) fn range(&self) -> (Lsn, Lsn) {
        let from = self.spans.first().map_or(Lsn(0), |span| span.lsn);
        (from, self.spans.iter().map(LookupSpan::end).max().unwrap_or(from))
    }

    /// The last entry of its spans.
    pub(crate) fn reaches(&self) -> Index {
        self.spans.last().map_or(self.first, LookupSpan::last)
    }

    /// Whether the current stage only locates the entries.
    pub(crate) const fn is_looking_up(&self) -> bool {
        matches!(self.stage, ReadStage::Summary(_) | ReadStage::Segment(_))
    }

    /// Whether the read covers more than one span.
    pub(crate) fn has_several_spans(&self) -> bool {
        self.spans.len() > 1
    }

    /// The bytes of the spans that lie within `distance` of the first, and their number.
    pub(crate) fn near(&self, distance: u64) -> (usize, usize) {
        let from = self.range().0;
        let near = self.spans.iter().take_while(|span| (from..from.plus(distance)).contains(&span.lsn));
        near.fold((0, 0), |(bytes, count), span| (bytes + span.bytes as usize, count + 1))
    }

    /// Aligns the read to the whole block in which it begins, up to `end`, and drops the spans beyond it. Returns
    /// `false`, and changes nothing, if the first span reaches beyond the block.
    pub(crate) fn align(&mut self, block: u64, end: Lsn) -> bool {
        let begins = self.range().0.0 / block * block;
        let (from, to) = (begins.max(self.base.0), (begins + block).min(end.0 / PAGE * PAGE));
        let fit = self.spans.iter().take_while(|span| span.lsn.0 >= from && span.end().0 <= to).count();
        if fit > 0 {
            self.spans.truncate(fit);
            (self.extent, self.extent_bytes) = (Lsn(from), (to - from) as usize); // less than a block
        }
        fit > 0
    }

    /// Makes the read fetch the pages of its spans, in at most `most` extents. The spans beyond those are dropped.
    pub(crate) fn choose_extents(&mut self, most: usize) {
        let mut extents = Vec::new();
        let fits = |span: &&LookupSpan| {
            cover(&mut extents, span);
            // The results are told apart by their positions.
            let is_new =
                |(from, _): &(Lsn, usize)| extents.iter().filter(|extent| extent.0 == *from).count() == 1;
            let fits = extents.len() <= most && extents.last().is_some_and(is_new);
            extents.truncate(extents.len() - usize::from(!fits));
            fits
        };
        let fit = self.spans.iter().take_while(fits).count();
        self.spans.truncate(fit);
        (self.extent, self.extent_bytes) =
            if extents.is_empty() { (self.base, 0) } else { extents.remove(0) };
        self.further = extents;
    }

    /// The part of this read within an extent, or `None` if it does not begin there.
    pub(crate) fn part_in(&self, extent: Lsn, extent_bytes: usize) -> Option<ReadJob> {
        let end = extent.plus(extent_bytes as u64);
        let spans = self.spans.iter().take_while(|span| span.lsn >= extent && span.end() <= end);
        let spans: Vec<LookupSpan> = spans.copied().collect();
        let new = ReadJob::new(self.read, self.partition, self.first, self.last, self.bytes_max);
        (!spans.is_empty()).then_some(ReadJob {
            base: self.base,
            extent,
            extent_bytes,
            spans,
            seek: self.seek,
            ..new
        })
    }

    /// Chooses which of `spans` to read in the file at `base .. end`, so that their pages are at most `bytes_max`. The
    /// first span must hold the first entry. Returns `false` if there is nothing to read.
    pub(crate) fn plan(&mut self, spans: impl Iterator<Item = LookupSpan>, (base, end): (Lsn, Lsn)) -> bool {
        self.spans.clear();
        let (mut extents, mut bytes) = (Vec::new(), 0);
        for span in spans {
            if span.is_damaged() || span.first > self.last || span.lsn < base || span.end() > end {
                break;
            }
            bytes += cover(&mut extents, &span);
            if self
                .spans
                .last()
                .is_some_and(|before| before.last().next() != span.first || bytes > self.bytes_max)
            {
                break;
            }
            self.spans.push(span);
        }
        (self.stage, self.base) = (ReadStage::Entries, base);
        self.further.clear();
        !self.spans.is_empty()
    }

    /// Drops the spans that the index no longer points to. Returns `false` if nothing is left.
    pub(crate) fn retain_indexed_spans(&mut self, log: &PartitionLog) -> bool {
        let mut kept = 0;
        for span in &mut self.spans {
            // Entries before the first requested one may have been moved.
            let first = span.first.max(log.low_water).max(self.first);
            if first > span.last() || log.generation_at(first) != Some(span.generation) {
                break;
            }
            let reaches = match log.find(first) {
                Some(EntryLocation::Span(at)) => {
                    log.span(at).filter(|now| now.lsn == span.lsn).map(LookupSpan::last)
                }
                // Its spans may have left memory since.
                Some(EntryLocation::Segment { segment, last }) => (segment == self.base).then_some(last),
                None => None,
            };
            let Some(reaches) = reaches.filter(|r| *r >= first) else { break };
            kept += 1;
            if reaches < span.last() {
                *span = span.up_to(reaches);
                break;
            }
        }
        self.spans.truncate(kept);
        self.spans.first().is_some_and(|s| s.last() >= self.first)
    }

    /// Takes the records out of the first extent's bytes and the fetched ones. If a search skips all of them, the run is empty and begins behind
    /// them.
    pub(crate) fn extract(&self, owner: Owner, first: &Bytes) -> Result<RecordRun, DamagedEntries> {
        let mut run = RecordRun {
            first: self.first,
            last: Index::ZERO,
            prev_generation: Generation::ZERO,
            pieces: Default::default(),
            bytes: 0,
            read_bytes: self.extent_bytes + self.further.iter().map(|(_, bytes)| bytes).sum::<usize>(),
        };
        // Adjacent records are one piece.
        let mut pending: Option<(&Bytes, usize, usize)> = None;
        let mut next = self.first;
        'spans: for span in &self.spans {
            let further = self.further.iter().find(|extent| contains(**extent, span));
            let fetched = further.and_then(|(from, _)| self.fetched.iter().find(|(at, _)| at == from));
            let (extent, bytes) = fetched.map_or((self.extent, first), |(at, bytes)| (*at, bytes));
            let mut at = (span.lsn.0 - extent.0) as usize; // within the extent
            let end = at + span.bytes as usize;
            let mut expected = span.first;
            while expected <= span.last() && expected <= self.last {
                let lsn = extent.plus(at as u64);
                // A damaged header hides the records after it. Entries before the first requested one are not reported,
                // because they may have a good copy elsewhere by now.
                let index = expected.max(next);
                let damage = |why: String| DamagedEntries { lsn, index, through: span.last(), why };
                if at >= end {
                    return Err(damage("the record is not there".into()));
                }
                let rest = bytes.get(at..end.min(bytes.len())).unwrap_or_default();
                // The intact entries before a corrupt one are a run of their own, and the next read reports the corruption.
                let header = match RecordHeader::decode(rest) {
                    Err(_) if run.bytes > 0 => break 'spans,
                    decoded => decoded.map_err(|e| damage(e.to_string()))?,
                };
                let len = header.record_bytes();
                if header.partition == self.partition
                    && header.kind.is_entry()
                    && header.index == expected
                    && header.generation == span.generation
                {
                    if !owner.owns_entry(&header) {
                        return Err(damage(FOREIGN_FILE.into()));
                    }
                    if expected == next && run.bytes == 0 && self.seek.is_some_and(|seek| seek.skips(&header))
                    {
                        next = next.next();
                        run.first = next;
                    } else if expected == next {
                        match RecordHeader::decode_record(rest) {
                            Ok(_) => {}
                            Err(_) if run.bytes > 0 => break 'spans,
                            Err(e) => {
                                return Err(DamagedEntries { through: expected, ..damage(e.to_string()) });
                            }
                        }
                        if run.bytes + len > self.bytes_max && run.bytes > 0 {
                            break 'spans;
                        }
                        if run.bytes == 0 {
                            run.prev_generation = header.prev_generation;
                        }
                        run.bytes += len;
                        run.last = next;
                        next = next.next();
                        pending = match pending {
                            Some((of, start, stop)) if std::ptr::eq(of, bytes) && stop == at => {
                                Some((of, start, at + len))
                            }
                            other => {
                                run.pieces.extend(other.map(|(of, start, stop)| of.slice(start..stop)));
                                Some((bytes, at, at + len))
                            }
                        };
                    }
                    expected = expected.next();
                }
                at += len;
            }
        }
        run.pieces.extend(pending.map(|(of, start, stop)| of.slice(start..stop)));
        Ok(run)
    }
}

fn contains((from, bytes): (Lsn, usize), span: &LookupSpan) -> bool {
    from <= span.lsn && span.end() <= from.plus(bytes as u64)
}

/// Adds the pages of a span to `extents`: to the last one, if at most one page lies between. Returns the added bytes.
fn cover(extents: &mut Vec<(Lsn, usize)>, span: &LookupSpan) -> usize {
    let (from, to) = (span.lsn.0 / PAGE * PAGE, span.end().0.next_multiple_of(PAGE));
    match extents.last_mut() {
        Some((start, bytes)) if (start.0..=start.0 + *bytes as u64 + PAGE).contains(&from) => {
            let added = ((to - start.0) as usize).saturating_sub(*bytes); // within a read
            *bytes += added;
            added
        }
        _ => {
            extents.push((Lsn(from), (to - from) as usize)); // of one span
            (to - from) as usize
        }
    }
}

/// Damage found in the bytes of a read.
#[derive(Debug)]
pub(crate) struct DamagedEntries {
    pub(crate) lsn: Lsn,
    /// The first requested entry that is unreadable.
    pub(crate) index: Index,
    /// The last entry that the damage makes unreadable.
    pub(crate) through: Index,
    pub(crate) why: String,
}
