//! Summaries of segments: writing them, and releasing the spans that they replace.
//!
//! When a segment is no longer among the newest, its spans are written to a file beside it. When that is durable, the
//! spans leave memory, and reads of the segment look them up in the summary. A summary is not authoritative: entries may
//! have been truncated or moved since, which only the refs reflect. An opening uses only the summaries that its
//! checkpoint lists.
//!
//! Entries that the opening found damaged are left out, and their spans stay in memory. A failed write is tried again.
//! On a full disk, or if a bad file has the name, the segment does without a summary instead, so that a pass can still free it. Readers then scan it.

use crate::error::WalError;
use crate::format::{PieceStart, SummaryHead, SummarySpan, encode_summary};
use crate::index::span::LookupSpan;
use crate::options::Options;
use crate::segment::contents::{Contents, Layout};
use crate::segment::file_writer::FileWriter;
use crate::segment::name;
use crate::segment::table::SummaryPiece;
use crate::wal::operations::PendingOp;
use crate::wal::wal_core::WalCore;
use core::time::Duration;
use std::ops::Range;
use tidelog_io::{FileId, Io, IoError, IoErrorKind, Output};
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Index, Lsn, Monotonic, PartitionId, RecordHeader, RecordKind};

/// The number of newest segments whose spans stay in memory, including the active one.
const RESIDENT_SEGMENTS: usize = 2;
/// Maximum bytes of a summary's piece, which a read of an old entry may have to load.
const PIECE_BYTES_MAX: usize = (16 << 10) - HEADER_BYTES;
/// Maximum partitions visited in one turn.
const VISITS_MAX: usize = 512;
/// A segment of at most this many partitions counts as sorted if its runs have `RUN_BYTES_MIN` on average.
const SORTED_PARTITIONS_MAX: usize = 64;
const RUN_BYTES_MIN: u64 = 16 << 10;
/// The delay before a failed write is tried again.
const AGAIN: Duration = Duration::from_secs(1);

/// The spans of a file, by ascending partition.
#[derive(Debug, Default)]
pub(super) struct PartitionSpans {
    spans: Vec<SummarySpan>,
    /// Each partition, with its range of `spans`.
    ranges: Vec<(PartitionId, Range<usize>)>,
}

impl PartitionSpans {
    /// Adds the spans of the next partition, if it has any.
    pub(super) fn add(&mut self, partition: PartitionId, spans: impl Iterator<Item = SummarySpan>) {
        let start = self.spans.len();
        self.spans.extend(spans);
        if self.spans.len() > start {
            self.ranges.push((partition, start..self.spans.len()));
        }
    }

    fn iter(&self) -> impl Iterator<Item = (PartitionId, &[SummarySpan])> {
        self.ranges.iter().map(|(partition, range)| (*partition, &self.spans[range.clone()]))
    }

    /// Encodes the summary of the file at `base`. Returns its records, and their places if they begin at `start`.
    pub(super) fn encode(
        &self,
        options: &Options,
        (base, segment_seq): (Lsn, u64),
        start: Lsn,
    ) -> (Vec<u8>, Box<[SummaryPiece]>) {
        let head = SummaryHead { store: options.store, segment_seq, base, piece: 0, pieces: 1 };
        let pieces: Vec<(PieceStart, Vec<u8>)> = encode_summary(&head, self.iter(), PIECE_BYTES_MAX);
        let header = RecordHeader {
            index: Index(base.0),
            cluster: options.cluster_tag,
            ..RecordHeader::new(RecordKind::Summary, PartitionId(0))
        };
        let records: Vec<_> = pieces.iter().map(|(_, payload)| header.with_payload(payload)).collect();
        let lengths = pieces.iter().map(|(first, payload)| (*first, payload.len() as u32)); // at most PIECE_BYTES_MAX
        (records.concat(), SummaryPiece::all(start, lengths))
    }

    /// The contents of a segment of `capacity` bytes with these spans.
    fn contents(&self, capacity: u64) -> Contents {
        let held = |spans: &[SummarySpan]| spans.iter().map(|span| u64::from(span.held)).sum::<u64>();
        let stored = held(&self.spans);
        let covered: u64 = self.spans.iter().map(|span| u64::from(span.bytes)).sum();
        let has_long_runs = stored >= self.spans.len() as u64 * RUN_BYTES_MIN && stored * 5 >= covered * 4;
        let stays = self.iter().find(|(_, spans)| held(spans) * 5 >= capacity * 4).map(|(id, _)| id);
        let layout = match self.ranges.len() {
            ..=SORTED_PARTITIONS_MAX if has_long_runs && stored * 5 >= capacity * 4 => Layout::Sorted,
            1 if stays.is_some() => Layout::Sorted,
            _ => Layout::Interleaved { stays },
        };
        Contents { layout, stored: stored.min(capacity), capacity, ..Contents::default() }
    }
}

/// The work on one segment.
#[derive(Debug)]
enum SummaryStage {
    /// The spans of the partitions before `next` are collected. Truncations and repairs meanwhile only shorten spans,
    /// because nothing is appended to the segment any more.
    Collect {
        next: PartitionId,
        groups: PartitionSpans,
    },
    Write {
        pieces: Box<[SummaryPiece]>,
        contents: Contents,
    },
    /// The spans of the partitions before `next` have become refs.
    Release {
        next: PartitionId,
    },
}

/// The summaries of one WAL's segments.
#[derive(Debug)]
pub(crate) struct Summaries {
    /// The segment's base, and the stage of its summary.
    job: Option<(Lsn, SummaryStage)>,
    writer: FileWriter,
    retry_at: Option<Monotonic>,
}

impl Summaries {
    pub(crate) const fn new(writer: FileWriter) -> Summaries {
        Summaries { job: None, writer, retry_at: None }
    }

    /// The oldest segment whose spans need not stay in memory, once its batches are durable.
    fn next_segment(core: &WalCore) -> Option<Lsn> {
        // On a tight disk, the segment before the active one may be the one that a pass can free.
        let resident = if core.is_tight() { 1 } else { RESIDENT_SEGMENTS };
        core.files.resident().front().copied().filter(|_| core.files.resident().len() > resident)
    }

    /// Whether no summary is under way or wanted.
    pub(crate) fn may_idle(&self, core: &WalCore) -> bool {
        self.job.is_none() && Self::next_segment(core).is_none()
    }

    /// The time of the next step that waits for no completion.
    pub(crate) fn next_at(&self, core: &WalCore) -> Option<Monotonic> {
        match &self.job {
            Some(_) => (self.writer.backlog() == 0).then_some(core.clock.now),
            None => {
                let file = core.files.get(Self::next_segment(core)?)?;
                (file.written <= core.durable || core.is_idle())
                    .then(|| self.retry_at.unwrap_or(core.clock.now))
            }
        }
    }

    /// Whether a segment has both spans and refs, so that its live bytes are not known.
    pub(crate) const fn is_releasing(&self) -> bool {
        matches!(self.job, Some((_, SummaryStage::Release { .. })))
    }

    /// The files that are open.
    pub(crate) fn files(&self) -> impl Iterator<Item = FileId> {
        self.writer.files()
    }

    /// Does a bounded part of the work.
    pub(crate) fn advance(&mut self, core: &mut WalCore, io: &mut dyn Io) {
        if self.next_at(core).is_none_or(|at| core.clock.now < at) {
            return;
        }
        let first = SummaryStage::Collect { next: PartitionId(0), groups: PartitionSpans::default() };
        let Some((base, stage)) = self.job.take().or_else(|| Some((Self::next_segment(core)?, first))) else {
            return;
        };
        self.retry_at = None;
        let next = match stage {
            SummaryStage::Collect { next, groups } => self.collect(core, base, next, groups),
            SummaryStage::Write { pieces, contents } => self.settle(core, base, pieces, contents),
            SummaryStage::Release { next } => Self::release(core, base, next),
        };
        self.job = next.map(|stage| (base, stage));
        self.submit(core, io);
    }

    fn collect(
        &mut self,
        core: &mut WalCore,
        base: Lsn,
        next: PartitionId,
        mut groups: PartitionSpans,
    ) -> Option<SummaryStage> {
        // A segment without live entries needs no summary, and none of them can become live again.
        let Some(file) = core.files.get(base).filter(|file| file.holds > 0) else {
            core.files.release(base);
            return None;
        };
        for (visited, (id, log)) in core.partitions.iter_from(next).enumerate() {
            if visited == VISITS_MAX {
                return Some(SummaryStage::Collect { next: id, groups });
            }
            let inside = log.spans.iter().filter(|s| base <= s.lsn && s.lsn < file.end && !s.is_damaged());
            groups.add(id, inside.map(|span| summed(span, base)));
        }
        let at = name::summary_of(base);
        let (records, pieces) = groups.encode(&core.options, (base, file.seq), at);
        self.writer.create(at);
        self.writer.finish(at, &records);
        self.writer.sync_names();
        core.stats.summary_bytes += records.len() as u64;
        Some(SummaryStage::Write { pieces, contents: groups.contents(file.end.0 - base.0) })
    }

    /// Gives the segment its summary, whose writing has ended.
    fn settle(
        &mut self,
        core: &mut WalCore,
        base: Lsn,
        mut pieces: Box<[SummaryPiece]>,
        contents: Contents,
    ) -> Option<SummaryStage> {
        if let Some(error) = self.writer.take_error() {
            tracing::warn!(%error, "the summary of a segment could not be written");
            // A bad file may block the summary's name for good, and the summaries of all later segments would wait.
            if !core.is_full() && !matches!(error.kind, IoErrorKind::Denied | IoErrorKind::Exists) {
                self.retry_at = Some(core.clock.now.after(AGAIN));
                return None;
            }
            pieces = Box::default();
        }
        self.writer.keep();
        if core.files.get(base).is_none() {
            core.segments.discard(core.path_of(name::summary_of(base)), None);
            return None;
        }
        core.stats.summaries += 1;
        core.files.set_summary(base, pieces, contents);
        Self::release(core, base, PartitionId(0))
    }

    fn release(core: &mut WalCore, base: Lsn, next: PartitionId) -> Option<SummaryStage> {
        let end = core.files.get(base)?.end;
        let left =
            core.partitions.change_from(next, VISITS_MAX, |log| log.demote(base, end, &mut core.files));
        left.map(|next| SummaryStage::Release { next })
    }

    fn submit(&mut self, core: &mut WalCore, io: &mut dyn Io) {
        if let Some(op) = self.writer.operation() {
            core.submit(io, PendingOp::WriteSummary, op);
        }
    }

    /// Handles the completion of an operation on the summary's file.
    #[cold]
    pub(crate) fn written(
        &mut self,
        core: &mut WalCore,
        io: &mut dyn Io,
        result: Result<Output, IoError>,
    ) -> Result<(), WalError> {
        self.writer.done(result)?;
        if !core.failed {
            self.submit(core, io);
        }
        Ok(())
    }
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
