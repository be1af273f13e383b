//! A read of older entries from disk: which bytes to read, and which records to extract from them.
//!
//! The index locates entries by spans. A read fetches the pages of its spans from one file, with one disk operation per
//! extent. It may return fewer entries than requested, but returns at least one. Each record is verified (both
//! checksums, cluster, partition, index and generation) and compared with the index as it is when the bytes arrive, so
//! entries that were truncated meanwhile are not returned.

use crate::error::FOREIGN_FILE;
use crate::event::{ReadId, ReadLocality, RecordRange};
use crate::index::partition::PartitionLog;
use crate::index::seek::Seek;
use crate::index::span::{EntryLocation, LookupSpan};
use crate::scan::segment_scan::SegmentScan;
use crate::segment::owner::Owner;
use crate::segment::table::SummaryChunk;
use bytes::Bytes;
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};
use tidelog_types::{Generation, Index, Lsn, PartitionId, RecordHeader};

const PAGE: u64 = PAGE_BYTES as u64;
/// Maximum reads in flight.
pub(crate) const READS_MAX: usize = 64;
/// Maximum extents of one read.
pub(crate) const EXTENTS_MAX: usize = 32;
/// Maximum number of attempts of a read whose entries are truncated while it is in flight.
pub(crate) const ATTEMPTS_MAX: u8 = 3;
/// Maximum retries of a read after a device error.
pub(crate) const IO_RETRIES_MAX: u8 = 2;

/// The kind of data that a job is currently reading.
#[derive(Debug, Default)]
pub(crate) enum ReadStage {
    /// The entries.
    #[default]
    Entries,
    /// A chunk of the file's summary, which locates the entries.
    Summary(SummaryChunk),
    /// An entire segment, because its summary does not locate the entries.
    Segment(Box<SegmentScan>),
    /// A byte range that the requester interprets itself.
    Raw,
}

/// The requester of a read, which receives its result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum ReadPurpose {
    /// A caller of the WAL's public read API, which identifies the read by the job's `id`.
    #[default]
    Caller,
    /// A segment rewrite, which reads raw bytes.
    Rewrite,
    /// Scrubbing, which verifies the bytes.
    Scrub,
}

/// A read in progress.
#[derive(Debug)]
pub(crate) struct ReadJob {
    pub(crate) stage: ReadStage,
    pub(crate) purpose: ReadPurpose,
    pub(crate) id: ReadId,
    pub(crate) partition: PartitionId,
    pub(crate) first: Index,
    /// The target of a search by offset or time. `first` is then a lower bound, which rises as the search proceeds.
    pub(crate) seek: Option<Seek>,
    pub(crate) last: Index,
    /// The last index that was requested. Unlike `last`, it is not lowered when the read is planned.
    pub(crate) requested_last: Index,
    pub(crate) bytes_max: usize,
    pub(crate) attempts: u8,
    pub(crate) io_retries: u8,
    /// The base LSN of the file that is read.
    pub(crate) base: Lsn,
    /// The start and length of the first extent, which is page-aligned.
    pub(crate) extent: Lsn,
    pub(crate) extent_bytes: usize,
    /// The start and length of each further extent.
    pub(crate) extra_extents: Vec<(Lsn, usize)>,
    /// The start and bytes of each further extent that has arrived.
    pub(crate) fetched: Vec<(Lsn, Bytes)>,
    /// Whether the extent is cached for other partitions.
    pub(crate) is_shared: bool,
    /// Whether other reads of the same entries are likely, as for the consumers of a log.
    pub(crate) is_for_client: bool,
    /// Whether the extents are cached for such reads.
    pub(crate) is_retained: bool,
    pub(crate) locality: ReadLocality,
    spans: Vec<LookupSpan>,
}

impl ReadJob {
    pub(crate) fn new(
        id: ReadId,
        partition: PartitionId,
        first: Index,
        last: Index,
        bytes_max: usize,
    ) -> ReadJob {
        ReadJob {
            stage: ReadStage::Entries,
            purpose: ReadPurpose::Caller,
            id,
            partition,
            first,
            seek: None,
            last,
            requested_last: last,
            bytes_max: bytes_max.min(BATCH_BYTES_MAX),
            attempts: 0,
            io_retries: 0,
            base: Lsn(0),
            extent: Lsn(0),
            extent_bytes: 0,
            extra_extents: Vec::new(),
            fetched: Vec::new(),
            is_shared: false,
            is_for_client: false,
            is_retained: false,
            locality: ReadLocality::default(),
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

    /// Limits the read to the leading spans for which `overlaps` returns the same value as for the first span. Returns
    /// that value and the last index of those spans.
    pub(crate) fn limit_to_same_overlap(&mut self, overlaps: impl Fn(Lsn, Lsn) -> bool) -> (bool, Index) {
        let span_overlaps = |span: &LookupSpan| overlaps(span.lsn, span.end());
        let first_overlaps = self.spans.first().is_some_and(span_overlaps);
        let count = self.spans.iter().take_while(|span| span_overlaps(span) == first_overlaps).count();
        self.spans.truncate(count);
        self.choose_extents(1);
        (first_overlaps, self.last_planned_index())
    }

    /// The range from the start of the first span to the end of the last.
    pub(crate) fn range(&self) -> (Lsn, Lsn) {
        let from = self.spans.first().map_or(Lsn(0), |span| span.lsn);
        (from, self.spans.iter().map(LookupSpan::end).max().unwrap_or(from))
    }

    /// The index of the last entry in the read's spans.
    pub(crate) fn last_planned_index(&self) -> Index {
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

    /// The total bytes and the number of the spans that begin within `distance` bytes of the first span.
    pub(crate) fn nearby_spans(&self, distance: u64) -> (usize, usize) {
        let from = self.range().0;
        let nearby = self.spans.iter().take_while(|span| (from..from.plus(distance)).contains(&span.lsn));
        nearby.fold((0, 0), |(bytes, count), span| (bytes + span.bytes as usize, count + 1))
    }

    /// Aligns the read to the entire block in which it begins, up to `end`, and drops the spans after that block.
    /// Returns `false` and changes nothing if the first span extends past the block.
    pub(crate) fn align(&mut self, block_bytes: u64, end: Lsn) -> bool {
        let block_start = self.range().0.0 / block_bytes * block_bytes;
        let from = block_start.max(self.base.0);
        let to = (block_start + block_bytes).min(end.0 / PAGE * PAGE);
        let fitting_spans =
            self.spans.iter().take_while(|span| span.lsn.0 >= from && span.end().0 <= to).count();
        if fitting_spans > 0 {
            self.spans.truncate(fitting_spans);
            (self.extent, self.extent_bytes) = (Lsn(from), (to - from) as usize); // less than a block
        }
        fitting_spans > 0
    }

    /// Plans the extents that cover the read's spans, at most `extents_max` of them, and drops the spans that do not
    /// fit.
    pub(crate) fn choose_extents(&mut self, extents_max: usize) {
        let mut extents = Vec::new();
        let fits = |span: &&LookupSpan| {
            add_span_pages(&mut extents, span);
            // Results are matched to extents by start LSN, so each start must be unique.
            let is_unique =
                |(from, _): &(Lsn, usize)| extents.iter().filter(|extent| extent.0 == *from).count() == 1;
            let fits = extents.len() <= extents_max && extents.last().is_some_and(is_unique);
            extents.truncate(extents.len() - usize::from(!fits));
            fits
        };
        let fitting_spans = self.spans.iter().take_while(fits).count();
        self.spans.truncate(fitting_spans);
        (self.extent, self.extent_bytes) =
            if extents.is_empty() { (self.base, 0) } else { extents.remove(0) };
        self.extra_extents = extents;
    }

    /// The part of this read within an extent, or `None` if it does not begin there.
    pub(crate) fn part_in(&self, extent: Lsn, extent_bytes: usize) -> Option<ReadJob> {
        let end = extent.plus(extent_bytes as u64);
        let spans = self.spans.iter().take_while(|span| span.lsn >= extent && span.end() <= end);
        let spans: Vec<LookupSpan> = spans.copied().collect();
        let new_job = ReadJob::new(self.id, self.partition, self.first, self.last, self.bytes_max);
        (!spans.is_empty()).then_some(ReadJob {
            base: self.base,
            extent,
            extent_bytes,
            spans,
            seek: self.seek,
            ..new_job
        })
    }

    /// The start and length of each planned extent.
    pub(crate) fn extents(&self) -> impl Iterator<Item = (Lsn, usize)> {
        std::iter::once((self.extent, self.extent_bytes)).chain(self.extra_extents.iter().copied())
    }

    /// Drops the spans from the first one on for whose start and end `is_excluded` is true. Returns `false` and changes
    /// nothing if no span would be left.
    pub(crate) fn stop_before(&mut self, is_excluded: impl Fn(Lsn, Lsn) -> bool) -> bool {
        let count = self.spans.iter().take_while(|span| !is_excluded(span.lsn, span.end())).count();
        if count > 0 {
            self.spans.truncate(count);
        }
        count > 0
    }

    /// The leading part of this read for which `find` returns extents that are already in memory, together with the
    /// bytes of its first extent.
    pub(crate) fn part_in_memory<'a>(
        &self,
        find: impl Fn(Lsn, Lsn) -> Option<(Lsn, &'a Bytes)>,
    ) -> Option<(ReadJob, Bytes)> {
        let first_span = self.spans.first()?;
        let (extent, first_bytes) = find(first_span.lsn, first_span.end())?;
        let mut part = self.part_in(extent, first_bytes.len())?;
        for span in self.spans.iter().skip(part.spans.len()) {
            let Some((extent, bytes)) = find(span.lsn, span.end()) else { break };
            if part.extra_extents.last() != Some(&(extent, bytes.len())) {
                part.extra_extents.push((extent, bytes.len()));
                part.fetched.push((extent, bytes.clone()));
            }
            part.spans.push(*span);
        }
        Some((part, first_bytes.clone()))
    }

    /// Chooses which of `spans` to read from the file at `base .. end`, so that their pages add up to at most
    /// `bytes_max`. The first span must contain the first entry. Returns `false` if there is nothing to read.
    pub(crate) fn plan(&mut self, spans: impl Iterator<Item = LookupSpan>, (base, end): (Lsn, Lsn)) -> bool {
        self.spans.clear();
        let mut extents = Vec::new();
        let mut bytes = 0;
        for span in spans {
            if span.is_corrupt() || span.first > self.last || span.lsn < base || span.end() > end {
                break;
            }
            bytes += add_span_pages(&mut extents, &span);
            if self
                .spans
                .last()
                .is_some_and(|previous| previous.last().next() != span.first || bytes > self.bytes_max)
            {
                break;
            }
            self.spans.push(span);
        }
        (self.stage, self.base) = (ReadStage::Entries, base);
        self.extra_extents.clear();
        !self.spans.is_empty()
    }

    /// Drops the spans that the index no longer points to. Returns `false` if nothing is left.
    pub(crate) fn retain_indexed_spans(&mut self, log: &PartitionLog) -> bool {
        let mut retained_spans = 0;
        for span in &mut self.spans {
            // Check only from the first requested entry on, because earlier entries of the span may have been moved.
            let first = span.first.max(log.low_water).max(self.first);
            if first > span.last() || log.generation_at(first) != Some(span.generation) {
                break;
            }
            let indexed_last = match log.find(first) {
                Some(EntryLocation::Span(span_index)) => {
                    log.span(span_index).filter(|current| current.lsn == span.lsn).map(LookupSpan::last)
                }
                // The segment's spans may have been evicted from memory since the read was planned.
                Some(EntryLocation::Segment { segment, last }) => (segment == self.base).then_some(last),
                None => None,
            };
            let Some(indexed_last) = indexed_last.filter(|last| *last >= first) else { break };
            retained_spans += 1;
            if indexed_last < span.last() {
                *span = span.up_to(indexed_last);
                break;
            }
        }
        self.spans.truncate(retained_spans);
        self.spans.first().is_some_and(|s| s.last() >= self.first)
    }

    /// Extracts the records from the bytes of the first extent and from the fetched extra extents. If a search skips
    /// all of the records, the result is empty and begins after them.
    pub(crate) fn extract(&self, owner: Owner, first_bytes: &Bytes) -> Result<RecordRange, CorruptEntries> {
        let mut range = RecordRange {
            first: self.first,
            last: Index::ZERO,
            prev_generation: Generation::ZERO,
            buffers: Default::default(),
            bytes: 0,
            read_bytes: self.extent_bytes + self.extra_extents.iter().map(|(_, bytes)| bytes).sum::<usize>(),
        };
        // Adjacent records are returned as one buffer. This is the buffer being extended, as (extent bytes, start
        // offset, end offset).
        let mut pending_slice: Option<(&Bytes, usize, usize)> = None;
        // The next entry to return. `expected_index` below is the next entry in the span, which may be an earlier one.
        let mut next_index = self.first;
        'spans: for span in &self.spans {
            let extra_extent = self.extra_extents.iter().find(|extent| extent_contains(**extent, span));
            let fetched =
                extra_extent.and_then(|(from, _)| self.fetched.iter().find(|(start, _)| start == from));
            let (extent, bytes) =
                fetched.map_or((self.extent, first_bytes), |(start, bytes)| (*start, bytes));
            let mut offset = (span.lsn.0 - extent.0) as usize; // within the extent
            let end = offset + span.bytes as usize;
            let mut expected_index = span.first;
            while expected_index <= span.last() && expected_index <= self.last {
                let lsn = extent.plus(offset as u64);
                // A corrupt header makes the records after it impossible to locate. Entries before the first requested
                // entry are not reported, because they may have an intact copy elsewhere by now.
                let index = expected_index.max(next_index);
                let corruption = |reason: String| CorruptEntries { lsn, index, last: span.last(), reason };
                if offset >= end {
                    // A misplaced record may have led past the span, and even past the end of its file.
                    return Err(CorruptEntries {
                        lsn: span.lsn,
                        ..corruption("the record is missing".into())
                    });
                }
                let remaining_bytes = bytes.get(offset..end.min(bytes.len())).unwrap_or_default();
                // Return the intact entries before a corrupt entry on their own. The next read reports the corruption.
                let header = match RecordHeader::decode(remaining_bytes) {
                    Err(_) if range.bytes > 0 => break 'spans,
                    decoded => decoded.map_err(|e| corruption(e.to_string()))?,
                };
                let len = header.record_bytes();
                if header.partition == self.partition
                    && header.kind.is_entry()
                    && header.index == expected_index
                    && header.generation == span.generation
                {
                    if !owner.owns_entry(&header) {
                        return Err(corruption(FOREIGN_FILE.into()));
                    }
                    if expected_index == next_index
                        && range.bytes == 0
                        && self.seek.is_some_and(|seek| seek.skips(&header))
                    {
                        next_index = next_index.next();
                        range.first = next_index;
                    } else if expected_index == next_index {
                        match RecordHeader::decode_record(remaining_bytes) {
                            Ok(_) => {}
                            Err(_) if range.bytes > 0 => break 'spans,
                            Err(e) => {
                                return Err(CorruptEntries {
                                    last: expected_index,
                                    ..corruption(e.to_string())
                                });
                            }
                        }
                        if range.bytes + len > self.bytes_max && range.bytes > 0 {
                            break 'spans;
                        }
                        if range.bytes == 0 {
                            range.prev_generation = header.prev_generation;
                        }
                        range.bytes += len;
                        range.last = next_index;
                        next_index = next_index.next();
                        pending_slice = match pending_slice {
                            Some((buffer, start, stop)) if std::ptr::eq(buffer, bytes) && stop == offset => {
                                Some((buffer, start, offset + len))
                            }
                            other => {
                                range
                                    .buffers
                                    .extend(other.map(|(buffer, start, stop)| buffer.slice(start..stop)));
                                Some((bytes, offset, offset + len))
                            }
                        };
                    }
                    expected_index = expected_index.next();
                }
                offset += len;
            }
        }
        range.buffers.extend(pending_slice.map(|(buffer, start, stop)| buffer.slice(start..stop)));
        Ok(range)
    }
}

fn extent_contains((from, bytes): (Lsn, usize), span: &LookupSpan) -> bool {
    from <= span.lsn && span.end() <= from.plus(bytes as u64)
}

/// Adds the pages of a span to `extents`, extending the last extent if the gap is at most one page. Returns the number
/// of bytes added.
fn add_span_pages(extents: &mut Vec<(Lsn, usize)>, span: &LookupSpan) -> usize {
    let from = span.lsn.0 / PAGE * PAGE;
    let to = span.end().0.next_multiple_of(PAGE);
    match extents.last_mut() {
        Some((start, bytes)) if (start.0..=start.0 + *bytes as u64 + PAGE).contains(&from) => {
            let added = ((to - start.0) as usize).saturating_sub(*bytes); // within a read
            *bytes += added;
            added
        }
        _ => {
            extents.push((Lsn(from), (to - from) as usize)); // bounded by one span
            (to - from) as usize
        }
    }
}

/// Corruption found in the bytes of a read.
#[derive(Debug)]
pub(crate) struct CorruptEntries {
    pub(crate) lsn: Lsn,
    /// The first requested entry that is unreadable.
    pub(crate) index: Index,
    /// The last entry that the corruption makes unreadable.
    pub(crate) last: Index,
    pub(crate) reason: String,
}
