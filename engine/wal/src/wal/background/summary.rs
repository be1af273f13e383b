//! Segment summaries: writing them, releasing the spans that they replace, and rewriting a damaged one.
//!
//! When a segment is no longer among the newest, its spans are written as summary records at the WAL's end. When those
//! are durable, the spans leave memory, and reads of the segment look them up in the summary. A summary is not
//! authoritative: entries may have been truncated or moved since, which only the refs reflect.
//!
//! A segment with entries that the opening found damaged gets no summary until they are repaired or released. The
//! summary would make a possibly transient device fault permanent; without it the next opening reads the entries once
//! more.
//!
//! A damaged summary is not repaired in place. The scrubber or a reader notes it. The segment is then scanned, one
//! segment at a time, and its spans go to the WAL's end as a new summary, which counts as soon as it is durable. Until
//! then readers scan the segment. The new summary has only the spans that refs still point to. Unreadable entries are
//! left out: single records if the damaged batch has a valid footer, and otherwise the whole batch. A reader that looks
//! for them scans the segment again.

use crate::batch::layout::{RecordClass, RecordShape};
use crate::format::{PieceStart, SummaryHead, SummarySpan, encode_summary};
use crate::index::span::LookupSpan;
use crate::index::summary_cache::SegmentSpans;
use crate::segment::table::{SegmentTable, SummaryPiece};
use crate::wal::wal_core::WalCore;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Index, Lsn, PartitionId, RecordHeader, RecordKind};

/// The number of newest segments whose spans stay in memory, including the active one.
pub(crate) const RESIDENT_SEGMENTS: usize = 2;
/// Maximum bytes of a summary's piece, which a read of an old entry may have to load.
const PIECE_BYTES_MAX: usize = (64 << 10) - HEADER_BYTES;
/// Maximum partitions visited in one turn.
const VISITS_MAX: usize = 512;

/// A segment whose spans are being collected.
#[derive(Debug)]
struct SummaryCollection {
    base: Lsn,
    /// The partition to visit next.
    next: PartitionId,
    /// The spans of the partitions visited so far.
    groups: PartitionSpans,
}

/// The spans of a segment, by ascending partition.
#[derive(Debug, Default)]
struct PartitionSpans {
    spans: Vec<SummarySpan>,
    /// Each partition, with its range of `spans`.
    ranges: Vec<(PartitionId, Range<usize>)>,
}

impl PartitionSpans {
    /// Adds the spans of the next partition in the segment at `base`, if it has any.
    fn add<'a>(&mut self, partition: PartitionId, spans: impl Iterator<Item = &'a LookupSpan>, base: Lsn) {
        let start = self.spans.len();
        self.spans.extend(spans.map(|span| summed(span, base)));
        if self.spans.len() > start {
            self.ranges.push((partition, start..self.spans.len()));
        }
    }

    fn iter(&self) -> impl Iterator<Item = (PartitionId, &[SummarySpan])> {
        self.ranges.iter().map(|(partition, range)| (*partition, &self.spans[range.clone()]))
    }
}

/// A segment's summary that is being written.
#[derive(Debug)]
struct SummaryWrite {
    base: Lsn,
    /// The pieces still to be put, the next one last.
    left: Vec<(PieceStart, Vec<u8>)>,
    put: Vec<SummaryPiece>,
    /// The batch that the last piece went into.
    seq: u64,
    /// Whether it replaces a damaged summary.
    again: bool,
}

/// A segment with a durable summary whose spans leave memory.
#[derive(Debug)]
struct SpanRelease {
    base: Lsn,
    end: Lsn,
    /// The partition to visit next.
    next: PartitionId,
}

/// The summaries of one WAL.
#[derive(Debug, Default)]
pub(crate) struct Summaries {
    collecting: Option<SummaryCollection>,
    writing: Option<SummaryWrite>,
    releasing: Option<SpanRelease>,
    /// The active segment, and the segments skipped for their damaged entries while it is active.
    postponed: (Lsn, BTreeSet<Lsn>),
    /// Segments whose summary is damaged.
    damaged: BTreeSet<Lsn>,
}

impl Summaries {
    /// Whether work is waiting, and there is room for it.
    pub(crate) fn has_work(&self, core: &WalCore) -> bool {
        let more = self.collecting.is_some() || self.writing.as_ref().is_some_and(|w| !w.left.is_empty());
        self.is_releasing() || (more && !core.is_full() && core.has_background_room(RecordClass::Bulk))
    }

    /// Whether no summary is under way or wanted.
    pub(crate) fn may_rest(&self, files: &SegmentTable) -> bool {
        let is_busy = self.collecting.is_some() || self.is_writing() || self.is_releasing();
        !is_busy && self.damaged.is_empty() && files.resident().len() <= RESIDENT_SEGMENTS
    }

    pub(crate) const fn is_releasing(&self) -> bool {
        self.releasing.is_some()
    }

    pub(crate) const fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// Puts a piece of a summary into the empty growing batch. Returns `false` if there is none, or no room for it.
    pub(crate) fn put(&mut self, core: &mut WalCore) -> bool {
        if self.writing.is_none() {
            self.collect(core);
        }
        let Some(writing) = &mut self.writing else { return false };
        let Some((first, payload)) = writing.left.pop() else { return false };
        let header = RecordHeader {
            index: Index(writing.base.0),
            cluster: core.options.cluster_tag,
            payload_len: payload.len() as u32, // at most PIECE_BYTES_MAX
            payload_crc: crc32c::crc32c(&payload),
            ..RecordHeader::new(RecordKind::Summary, PartitionId(0))
        };
        // A disk that is filling up has no room for records that only save memory.
        let placed = if core.is_full() {
            None
        } else {
            core.place(std::iter::once(RecordShape::of(&header)), 1, RecordClass::Bulk).ok()
        };
        let Some(plan) = placed else {
            writing.left.push((first, payload));
            return false;
        };
        core.growing.begin(plan);
        let offset = core.growing.put_local(&header, &payload);
        writing.put.push(SummaryPiece {
            first,
            lsn: core.growing.lsn.plus(offset as u64),
            len: header.payload_len,
        });
        writing.seq = core.growing.seq;
        true
    }

    /// Collects a segment's spans, a limited number of partitions per call, so that thousands of partitions do not
    /// delay appends. A truncation or a move meanwhile can only shorten a collected span, because nothing is appended
    /// to the segment any more.
    fn collect(&mut self, core: &mut WalCore) {
        if self.collecting.is_none() {
            self.collecting = self.next_to_collect(core);
        }
        let Some(SummaryCollection { base, next, mut groups }) = self.collecting.take() else { return };
        let Some(file) = core.files.peek(base) else { return };
        let (end, seq) = (file.end, file.seq);
        for (visited, (id, log)) in core.partitions.iter_from(next).enumerate() {
            if visited == VISITS_MAX {
                self.collecting = Some(SummaryCollection { base, next: id, groups });
                return;
            }
            let inside = |s: &&LookupSpan| base <= s.lsn && s.lsn < end;
            if log.spans.iter().filter(inside).any(LookupSpan::is_damaged) {
                self.postponed.1.insert(base);
                return;
            }
            groups.add(id, log.spans.iter().filter(inside), base);
        }
        self.write(core, base, seq, &groups, false);
    }

    /// The oldest segment whose spans need not stay in memory. One with damaged entries is retried after the next roll.
    fn next_to_collect(&mut self, core: &mut WalCore) -> Option<SummaryCollection> {
        let active = core.active.base();
        if self.postponed.0 != active {
            self.postponed = (active, BTreeSet::new());
        }
        let mut at = 0;
        while core.files.resident().len() > RESIDENT_SEGMENTS + at
            && let Some(&base) = core.files.resident().get(at)
        {
            // The segment has no live entries, and none can become live again.
            if core.files.peek(base).is_none_or(|file| file.holds == 0) {
                core.files.release(base);
            } else if self.postponed.1.contains(&base) {
                at += 1;
            } else {
                return Some(SummaryCollection {
                    base,
                    next: PartitionId(0),
                    groups: PartitionSpans::default(),
                });
            }
        }
        None
    }

    /// Begins to write the summary of the segment at `base`.
    fn write(&mut self, core: &WalCore, base: Lsn, segment_seq: u64, groups: &PartitionSpans, again: bool) {
        let head = SummaryHead { store: core.options.store, segment_seq, base, piece: 0, pieces: 1 };
        let mut left = encode_summary(&head, groups.iter(), piece_bytes_max(core));
        left.reverse();
        self.writing = Some(SummaryWrite { base, left, put: Vec::new(), seq: 0, again });
    }

    /// Begins to write a copy of the summary of the segment at `base`, so that the segment with its pieces can be
    /// reclaimed. No other summary may be in progress.
    pub(crate) fn write_copy(&mut self, core: &WalCore, base: Lsn, mut left: Vec<(PieceStart, Vec<u8>)>) {
        // The batches of an earlier run may have been larger.
        if left.iter().any(|(_, payload)| payload.len() > piece_bytes_max(core)) {
            return self.note_damaged(&core.files, base);
        }
        left.reverse();
        self.writing = Some(SummaryWrite { base, left, put: Vec::new(), seq: 0, again: false });
    }

    /// Begins to release the spans if the written summary is durable. Returns `true` if it replaced a damaged one.
    #[cold]
    pub(crate) fn settle(&mut self, core: &mut WalCore) -> bool {
        let durable = core.durable_seq;
        let Some(written) = self.writing.take_if(|w| w.left.is_empty() && durable >= w.seq) else {
            return false;
        };
        core.files.release(written.base);
        core.stats.summaries += 1;
        if let Some(file) = core.files.get(written.base) {
            let end = file.end;
            core.files.set_summary(written.base, Some(written.put));
            while self.releasing.is_some() {
                self.release_spans(core);
            }
            self.releasing = Some(SpanRelease { base: written.base, end, next: PartitionId(0) });
        }
        written.again
    }

    /// Turns the spans of a segment with a durable summary into refs, a limited number of partitions per call.
    pub(crate) fn release_spans(&mut self, core: &mut WalCore) {
        let Some(SpanRelease { base, end, next }) = self.releasing.take() else { return };
        let left =
            core.partitions.change_from(next, VISITS_MAX, |log| log.demote(base, end, &mut core.files));
        self.releasing = left.map(|next| SpanRelease { base, end, next });
    }

    /// Abandons the work on the reclaimed segment at `base`.
    pub(crate) fn forget(&mut self, base: Lsn) {
        self.collecting.take_if(|c| c.base == base);
        self.writing.take_if(|w| w.base == base);
    }

    // Damaged summaries.

    /// Notes that the summary of the segment at `base` is damaged.
    pub(crate) fn note_damaged(&mut self, files: &SegmentTable, base: Lsn) {
        if files.peek(base).is_some_and(|file| file.summary.is_some()) {
            self.damaged.insert(base);
        }
    }

    /// The next segment that is to be read because its summary is damaged.
    pub(crate) fn next_damaged(&mut self, files: &SegmentTable) -> Option<Lsn> {
        while let Some(&base) = self.damaged.first() {
            if files.peek(base).is_some_and(|file| file.holds > 0) {
                return Some(base);
            }
            self.damaged.remove(&base);
        }
        None
    }

    /// Abandons the new summary of the segment at `base`, which cannot be read now.
    pub(crate) fn give_up(&mut self, base: Lsn) {
        self.damaged.remove(&base);
    }

    /// Rewrites the summary of the segment at `base` if it is damaged. `found` has the spans that a full scan could
    /// read.
    pub(crate) fn write_again(&mut self, core: &WalCore, base: Lsn, found: &SegmentSpans) {
        if self.writing.is_some() || core.is_full() || !self.damaged.remove(&base) {
            return;
        }
        let Some(file) = core.files.peek(base) else { return };
        let mut groups = PartitionSpans::default();
        for (id, spans) in BTreeMap::from_iter(found) {
            let Some(log) = core.partitions.get(*id) else { continue };
            if log.refs.iter().any(|r| r.segment == base) {
                groups.add(*id, spans.iter().filter(|span| span.last() >= log.low_water), base);
            }
        }
        self.write(core, base, file.seq, &groups, true);
    }
}

fn piece_bytes_max(core: &WalCore) -> usize {
    PIECE_BYTES_MAX.min(core.message_bytes_max().saturating_sub(HEADER_BYTES))
}

fn summed(span: &LookupSpan, base: Lsn) -> SummarySpan {
    SummarySpan {
        first: span.first,
        count: span.count,
        generation: span.generation,
        offset: span.lsn.0 - base.0,
        bytes: span.bytes,
        held: if span.pure { span.bytes } else { span.held / 64 * 64 },
        pure: span.pure,
        before: span.before,
    }
}
