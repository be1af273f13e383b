//! Compaction: moving what is live out of old segments, so that they can be reclaimed.
//!
//! `survey` says when a segment is measured, and `round` which segments are emptied. Their live entries are read,
//! verified, and written unchanged to the WAL's end after a `Moved` marker. Summaries that lie in them are copied too.
//!
//! Moves take at most a third of the bytes that the traffic writes, unless the WAL is idle or the disk is full. A burst
//! is not paced. It puts several times the traffic's bytes into each batch, so that its segments are dense.
//!
//! A move only relocates. An entry may be truncated or trimmed between its read and its write, so it is written only if
//! the index still has it, with that generation, in that segment. A crash in between leaves two equal copies, and the
//! later one counts.

use super::round::{CompactionRound, candidates};
use super::summary::Summaries;
use super::survey::{AGAIN, SELDOM, SegmentSurvey, SurveyStep};
use crate::batch::layout::RecordClass;
use crate::error::ReadError;
use crate::event::{ReadId, RecordRun, WalEvent};
use crate::format::{PieceStart, SummarySpan, visit_summary};
use crate::index::span::EntryLocation;
use crate::segment::table::SummaryPiece;
use crate::segment::usage::Density;
use crate::wal::Wal;
use crate::wal::read::job::{ReadJob, ReadPurpose};
use crate::wal::read::reader::WalReader;
use crate::wal::wal_core::WalCore;
use bytes::Bytes;
use core::time::Duration;
use std::collections::VecDeque;
use tidelog_io::Io;
use tidelog_types::{Index, Lsn, Monotonic, PartitionId};

/// Maximum bytes moved in one step.
const MOVE_BYTES_MAX: usize = 128 << 10;
/// Maximum bytes moved in one step of a burst.
const BURST_BYTES_MAX: usize = 1 << 20;
/// A step of a burst moves this many times the bytes of the last batch of traffic.
const BURST_TIMES: usize = 8;
/// The number of reads that a burst has in flight, and of their results that it keeps.
const BURST_READS: usize = 8;
/// Maximum runs that have been read and wait to be written.
const MOVE_RUNS_MAX: usize = 512;
/// Maximum compaction reads in flight.
const MOVES_READING_MAX: usize = 16;
/// Maximum ranges of entries remembered at once. A later measurement finds the rest.
const RANGES_MAX: usize = 1 << 16;
/// Moves may add one part in this many to the traffic's bytes.
const TRAFFIC_PART: u64 = 3;
/// Maximum allowance that can be saved up, because a burst of moves delays the other batches.
const ALLOWANCE_MAX: u64 = 1 << 20;
/// Maximum partitions asked for a snapshot at once.
const ASKED_MAX: usize = 64;
/// The WAL is idle after this time without traffic. A batch whose write takes long counts as traffic, because moves
/// would only make it slower.
const IDLE_AFTER: Duration = Duration::from_millis(100);

/// The state of compaction.
#[derive(Debug, Default)]
pub(crate) struct Compaction {
    survey: SegmentSurvey,
    /// The round under way, without the segment that is being emptied.
    round: Option<CompactionRound>,
    /// The work on one segment.
    work: Option<CompactionJob>,
    /// Compaction reads in flight.
    reading: usize,
    /// The segment that the burst under way has last written to.
    filling: Option<Lsn>,
    /// The newest segment that was reclaimed.
    cold_before: Lsn,
    /// Bytes that may be moved beside the traffic.
    allowance: u64,
    /// The time and the length of the last batch of traffic.
    traffic_at: Monotonic,
    traffic_bytes: usize,
    /// Whether a failure was logged.
    failed: bool,
}

/// A segment that is being measured, or emptied if a round is under way.
#[derive(Debug, Default)]
struct CompactionJob {
    base: Lsn,
    /// The number of pieces of its summary measured so far, or `None` once that is done.
    measured: Option<usize>,
    live_bytes: u64,
    /// The segment table's removal count when the measurement began.
    removals: u64,
    /// The first partitions with live entries in the segment, if they are to be asked for snapshots.
    holders: Option<Vec<PartitionId>>,
    /// Ranges of entries still to be read, and the bytes of the last range.
    todo: VecDeque<(PartitionId, Index, Index)>,
    range_bytes: usize,
    /// Entries that were read and wait to be written, with their bytes and the memory that they hold.
    ready: VecDeque<(PartitionId, RecordRun)>,
    ready_bytes: usize,
    ready_held: usize,
    /// Whether the segment's remaining entries are missing from its summary.
    unsummed: bool,
    /// The summaries that lie in the segment and are still to be copied, and the pieces of the last one read so far.
    hosted: Vec<(Lsn, Vec<SummaryPiece>)>,
    copied: Vec<(PieceStart, Vec<u8>)>,
}

/// A read that compaction needs next.
pub(crate) enum NextRead {
    /// Live entries of the segment.
    Entries(ReadJob),
    /// A piece of the segment's summary.
    Piece(ReadJob, SummaryPiece),
}

impl Compaction {
    /// Records a submitted batch of traffic, which adds to the allowance.
    pub(crate) fn note_traffic(&mut self, bytes: u64, now: Monotonic) {
        self.allowance = (self.allowance + bytes / TRAFFIC_PART).min(ALLOWANCE_MAX);
        (self.traffic_at, self.traffic_bytes) = (now, bytes as usize); // a batch
    }

    /// Records that the segment at `base` was reclaimed, which makes the older ones cold.
    pub(crate) fn note_reclaimed(&mut self, base: Lsn) {
        self.cold_before = self.cold_before.max(base);
    }

    /// Whether no segment is being measured or emptied.
    pub(crate) const fn may_rest(&self) -> bool {
        self.work.is_none() && self.round.is_none()
    }

    /// The time from which a turn checks the segments. No turn is started for that.
    pub(crate) fn check_at(&self, core: &WalCore) -> Option<Monotonic> {
        self.survey.due_at(core)
    }

    fn is_burst(&self) -> bool {
        self.round.as_ref().is_some_and(|round| round.burst)
    }

    fn has_entries(&self) -> bool {
        self.work.as_ref().is_some_and(|work| !work.ready.is_empty())
    }

    /// Whether entries are ready to be written, and allowed to be.
    fn is_ready(&self, core: &WalCore) -> bool {
        let idle = || core.is_idle() && core.clock.now >= self.traffic_at.after(IDLE_AFTER);
        self.has_entries() && (self.allowance > 0 || self.is_burst() || core.is_full() || idle())
    }

    /// Whether entries are waiting to be written, and there is room for them.
    pub(crate) fn has_work(&self, core: &WalCore) -> bool {
        self.is_ready(core) && core.has_background_room(core.class_of_moves())
    }

    /// The time at which an idle WAL starts to move entries. Returns `None` while there is no room for moves; a new
    /// segment then triggers the next turn.
    pub(crate) fn next_at(&self, core: &WalCore) -> Option<Monotonic> {
        let able = self.has_entries() && core.has_background_room(core.class_of_moves());
        able.then(|| self.traffic_at.after(IDLE_AFTER))
    }

    /// Maximum bytes of one read, or of one step.
    fn step_bytes(core: &WalCore, wanted: usize) -> usize {
        wanted.clamp(MOVE_BYTES_MAX, BURST_BYTES_MAX).min(core.message_bytes_max() / 2)
    }

    /// The next read, if one is needed and may begin.
    fn next_read(
        &mut self,
        core: &mut WalCore,
        reader: &mut WalReader,
        summaries: &mut Summaries,
    ) -> Option<NextRead> {
        // A burst would take the space that is left.
        if core.is_tight() && self.is_burst() {
            (self.round, self.work) = (None, None);
            self.survey.extend();
        }
        // Entries whose spans are leaving memory would not be counted.
        while !reader.is_busy() && !summaries.is_releasing() {
            let Some(work) = &self.work else {
                if self.reading > 0 {
                    return None;
                }
                self.begin(core)?;
                continue;
            };
            let measuring = work.measured.is_some();
            let next = match work.measured {
                Some(_) if self.reading > 0 => return None,
                Some(_) => self.measure(core, reader),
                None => self.empty(core, reader, summaries),
            };
            if next.is_some() {
                self.reading += 1;
                return next;
            }
            if self.work.is_some() && !measuring {
                break;
            }
        }
        None
    }

    /// Takes the next step between two segments. Returns `None` if there is nothing to do.
    fn begin(&mut self, core: &WalCore) -> Option<()> {
        let (base, asks) = match self.round.as_mut().map(|round| round.segments.pop_front()) {
            Some(Some(base)) => (base, false),
            Some(None) => {
                self.round = None;
                return Some(());
            }
            None => match self.survey.next(core)? {
                SurveyStep::Measure(base) => (base, false),
                SurveyStep::Ask(base) => (base, true),
                // The room that is left goes first to the checkpoints that free the unused segments.
                SurveyStep::Choose if core.is_full() && core.unused_segments().next().is_some() => {
                    return Some(());
                }
                SurveyStep::Choose => {
                    let (mut found, bytes) =
                        (candidates(&core.files, core.clock.now), core.options.segment_bytes);
                    // Larger checkpoints do not fit the reserve, so a further empty segment could not be freed.
                    if core.is_tight() && core.stats.checkpoint_bytes > bytes / 2 {
                        found.retain(|candidate| candidate.oldest);
                    }
                    self.round = CompactionRound::choose(&found, self.cold_before, bytes, core.is_tight());
                    self.filling = None;
                    return Some(());
                }
            },
        };
        let (removals, holders) = (core.files.removals(), asks.then(Vec::new));
        self.work =
            Some(CompactionJob { base, measured: Some(0), removals, holders, ..CompactionJob::default() });
        Some(())
    }

    /// Measures the segment by the pieces of its summary, and then decides. Returns the next piece if it has to be read
    /// first.
    fn measure(&mut self, core: &mut WalCore, reader: &mut WalReader) -> Option<NextRead> {
        let range_max = if self.is_burst() { Self::step_bytes(core, BURST_BYTES_MAX) } else { usize::MAX };
        let work = self.work.as_mut()?;
        let file = core.files.peek(work.base).filter(|file| file.holds > 0);
        let pieces = file.and_then(|file| file.summary.as_deref()).unwrap_or_default();
        while let Some(at) = work.measured
            && let Some(piece) = pieces.get(at).copied()
        {
            let Some(bytes) = reader.summary_piece(piece) else { return Some(NextRead::of(piece)) };
            work.measure_piece(core, &bytes, range_max);
            work.measured = Some(at + 1);
        }
        self.decide(core);
        None
    }

    /// Records the measurement, and ends the work unless the segment is to be emptied.
    fn decide(&mut self, core: &mut WalCore) {
        let Some(mut work) = self.work.take() else { return };
        let Some((base, end)) = core.files.holding(work.base) else { return };
        let density = |live| Density::of(live, end.0 - base.0);
        let Some(usage) = core.files.usage(base) else { return };
        let before = usage.live_most.replace(work.live_bytes).map_or(Density::Dense, density);
        usage.measured_at = Some(work.removals);
        core.stats.measured += 1;
        let found = density(work.live_bytes);
        let Some(round) = &self.round else {
            if found < before {
                self.survey.extend();
            }
            let holders = work.holders.filter(|_| found > Density::Sparse).into_iter().flatten();
            return core.events.extend(holders.map(|partition| WalEvent::SnapshotWanted { partition }));
        };
        if found > round.density {
            return;
        }
        if work.todo.is_empty() {
            // The summary or the live entries were unreadable, so find them by their refs.
            work.queue_refs(core);
        }
        let others = core.files.summarised_in(base, end).filter(|of| !round.segments.contains(of));
        work.hosted = others.filter_map(|of| Some((of, core.files.peek(of)?.summary.clone()?))).collect();
        tracing::debug!(base = base.0, live = work.live_bytes, "a segment is emptied");
        work.measured = None;
        self.work = Some(work);
    }

    /// The next read of the segment's live entries, and then of the summaries in it. Ends the work after the last.
    fn empty(
        &mut self,
        core: &mut WalCore,
        reader: &mut WalReader,
        summaries: &mut Summaries,
    ) -> Option<NextRead> {
        let burst = self.is_burst();
        let work = self.work.as_mut()?;
        let enough = match burst {
            true => self.reading >= BURST_READS || work.ready_held >= BURST_READS * BURST_BYTES_MAX,
            false => self.reading >= MOVES_READING_MAX || work.ready_bytes >= MOVE_BYTES_MAX,
        };
        if enough || work.ready.len() >= MOVE_RUNS_MAX {
            return None;
        }
        while let Some((partition, first, last)) = work.todo.pop_front() {
            let log = core.partitions.get(partition);
            let first = log.map_or(first, |log| first.max(log.low_water));
            match log.and_then(|log| log.find(first)).filter(|_| first <= last) {
                Some(EntryLocation::Segment { segment, .. }) if segment == work.base => {
                    let bytes_max = Self::step_bytes(core, if burst { BURST_BYTES_MAX } else { 0 });
                    let mut job = ReadJob::new(ReadId(0), partition, first, last, bytes_max);
                    job.purpose = ReadPurpose::Move;
                    return Some(NextRead::Entries(job));
                }
                // This entry was moved already. The rest of the range may still be live.
                Some(_) if first < last => work.todo.push_front((partition, first.next(), last)),
                _ => {}
            }
        }
        if self.reading > 0 || !work.ready.is_empty() {
            return None;
        }
        while let Some((owner, pieces)) = work.hosted.last().filter(|_| !core.is_full()) {
            if let Some(piece) = pieces.get(work.copied.len()).copied() {
                let Some(bytes) = reader.summary_piece(piece) else { return Some(NextRead::of(piece)) };
                work.copied.push((piece.first, bytes.to_vec()));
                continue;
            }
            if summaries.is_writing() {
                return None;
            }
            let (active, bytes) = (core.active.base(), pieces.iter().map(|p| u64::from(p.len)).sum::<u64>());
            summaries.write_copy(core, *owner, std::mem::take(&mut work.copied));
            core.files.usage(active).into_iter().for_each(|usage| usage.moved_in += bytes);
            work.hosted.pop();
        }
        // A segment that is not empty now waits, so that the same round is not chosen again and again.
        self.postpone(core, AGAIN);
        self.survey.extend();
        None
    }

    /// Ends the work on the segment, and leaves the segment alone for a while.
    fn postpone(&mut self, core: &mut WalCore, delay: Duration) {
        if let Some(usage) = self.work.take().and_then(|work| core.files.usage(work.base)) {
            usage.not_before = core.clock.now.after(delay);
        }
    }

    /// Handles the read of a piece of a summary. `whole` says that it is valid and in the reader's cache.
    pub(crate) fn piece_read(&mut self, core: &mut WalCore, summaries: &mut Summaries, whole: bool) {
        self.reading -= 1;
        let Some(work) = self.work.as_mut().filter(|_| !whole) else { return };
        let of = work.hosted.last().map_or(work.base, |(owner, _)| *owner);
        summaries.note_damaged(&core.files, of);
        self.do_without_summary(core);
    }

    /// Handles a failed read of a piece of a summary.
    pub(crate) fn piece_failed(&mut self, core: &mut WalCore, error: &ReadError) {
        self.reading -= 1;
        tracing::warn!(%error, "a segment's summary cannot be read; its live entries are found by reading the segment");
        self.do_without_summary(core);
    }

    /// Gives up the copy of an unreadable summary, or the measurement by it. A segment that a round has chosen is emptied
    /// all the same. Any other may be dense, and waits for its new summary.
    fn do_without_summary(&mut self, core: &mut WalCore) {
        let Some(work) = &mut self.work else { return };
        if work.hosted.pop().is_some() {
            work.copied.clear();
        } else if self.round.is_some() {
            (work.live_bytes, work.todo) = (0, VecDeque::new());
            self.decide(core);
        } else {
            self.postpone(core, AGAIN);
        }
    }

    /// Handles the result of a read of live entries up to `last`.
    pub(crate) fn entries_read(
        &mut self,
        core: &mut WalCore,
        partition: PartitionId,
        last: Index,
        result: Result<RecordRun, ReadError>,
    ) {
        self.reading -= 1;
        match result {
            Ok(run) => {
                let Some(work) = &mut self.work else { return }; // given up meanwhile
                if run.last < last {
                    work.todo.push_front((partition, run.last.next(), last));
                }
                work.ready_bytes += run.bytes;
                work.ready_held += run.bytes.max(run.read_bytes);
                work.ready.push_back((partition, run));
            }
            // The entries were released or truncated meanwhile. A later measurement finds any others of the range.
            Err(ReadError::NotHere { .. } | ReadError::Truncated) => {}
            Err(error) => {
                if !std::mem::replace(&mut self.failed, true) {
                    tracing::warn!(%partition, %error, "an entry cannot be moved; its segment stays for now");
                }
                // The replica fetches the entry from a peer. Once it is rewritten, it no longer holds the segment.
                if let ReadError::Damaged { index: first, through: last, .. } = error
                    && let Some(generation) =
                        core.partitions.get(partition).and_then(|log| log.generation_at(first))
                {
                    core.events.push(WalEvent::Damaged { partition, first, last, generation, error });
                }
                // Each attempt may read all of the segment.
                let unsummed = self.work.as_ref().is_some_and(|work| work.unsummed);
                self.postpone(core, if unsummed { SELDOM } else { AGAIN });
            }
        }
    }

    /// Puts entries that were read into the empty growing batch. Returns `false` if nothing was put.
    pub(crate) fn put(&mut self, core: &mut WalCore) -> bool {
        if !self.is_ready(core) {
            return false;
        }
        let burst = self.is_burst();
        let Some(work) = &mut self.work else { return false };
        let is_used = core.growing.lsn > core.active.header.start();
        if burst && self.filling.is_none() && is_used && core.may_roll(RecordClass::Bulk) {
            core.roll();
        }
        let bytes_max = Self::step_bytes(core, if burst { self.traffic_bytes * BURST_TIMES } else { 0 });
        let (mut taken, mut bytes) = (0, 0);
        let mut live = Vec::new();
        for (partition, run) in &work.ready {
            if taken > 0 && bytes + run.bytes > bytes_max {
                break;
            }
            taken += 1;
            bytes += run.bytes;
            let Some(log) = core.partitions.get(*partition) else { continue };
            let there = run.whole_records().into_iter().filter(|(header, _)| {
                log.generation_at(header.index) == Some(header.generation)
                    && matches!(log.find(header.index), Some(EntryLocation::Segment { segment, .. }) if segment == work.base)
            });
            live.extend(there);
        }
        if !live.is_empty() && !core.put_moves(&live, core.class_of_moves()) {
            return false;
        }
        for (_, run) in work.ready.drain(..taken) {
            work.ready_bytes -= run.bytes;
            work.ready_held -= run.bytes.max(run.read_bytes);
        }
        let (active, moved) = (core.active.base(), live.iter().map(|(_, whole)| whole.len() as u64).sum());
        self.allowance = self.allowance.saturating_sub(moved);
        core.files.usage(active).into_iter().for_each(|usage| usage.moved_in += moved);
        if burst
            && let Some(filled) = self.filling.replace(active).filter(|filled| *filled != active)
            && let Some(usage) = core.files.usage(filled)
        {
            usage.packed = true;
        }
        moved > 0
    }
}

impl NextRead {
    fn of(piece: SummaryPiece) -> NextRead {
        let mut job = ReadJob::new(ReadId(0), piece.first.partition, Index(1), Index(1), 1);
        job.purpose = ReadPurpose::Measure;
        NextRead::Piece(job, piece)
    }
}

impl CompactionJob {
    /// Counts and queues the live entries that a piece of the summary names. A range ends after `range_max` bytes, so
    /// that several reads of one partition can be in flight.
    fn measure_piece(&mut self, core: &WalCore, bytes: &Bytes, range_max: usize) {
        let mut take = |id: PartitionId, span: SummarySpan| {
            let Some(log) = core.partitions.get(id) else { return };
            let end = Index(span.first.0 + u64::from(span.count) - 1);
            let (mut index, mut live) = (span.first.max(log.low_water), 0);
            while index <= end {
                index = match log.find(index) {
                    Some(EntryLocation::Segment { segment, last }) if segment == self.base => {
                        let last = last.min(end);
                        live += last.0 + 1 - index.0;
                        let (ranges, grows) = (self.todo.len(), self.range_bytes < range_max);
                        match self.todo.back_mut() {
                            Some(back) if back.0 == id && back.2.next() == index && grows => back.2 = last,
                            _ if ranges < RANGES_MAX => {
                                self.todo.push_back((id, index, last));
                                self.range_bytes = 0;
                            }
                            _ => {}
                        }
                        last.next()
                    }
                    Some(EntryLocation::Segment { last, .. }) => last.next(),
                    Some(EntryLocation::Span(at)) => log.span(at).map_or(index, |s| s.last()).next(),
                    None => break,
                };
            }
            if live > 0 {
                self.live_bytes += u64::from(span.held) * live / u64::from(span.count);
                self.range_bytes += span.held as usize;
                if let Some(holders) = &mut self.holders
                    && holders.len() < ASKED_MAX
                    && holders.last() != Some(&id)
                {
                    holders.push(id);
                }
            }
        };
        // The piece was verified when it was read.
        let _ = visit_summary(bytes, &mut take);
    }

    /// Queues all ranges that refs have in the segment, without counting their bytes.
    fn queue_refs(&mut self, core: &WalCore) {
        if core.files.peek(self.base).is_none_or(|file| file.holds == 0) {
            return;
        }
        self.unsummed = true;
        for (id, log) in core.partitions.iter() {
            for r in log.refs.iter().filter(|r| r.segment == self.base) {
                if let Some(EntryLocation::Segment { last, .. }) = log.find(r.first)
                    && self.todo.len() < RANGES_MAX
                {
                    self.todo.push_back((id, r.first, last));
                }
            }
        }
    }
}

impl Wal {
    /// Begins the reads that compaction needs, as far as it may.
    pub(crate) fn read_for_compaction(&mut self, io: &mut dyn Io) {
        while let Some(wanted) =
            self.compaction.next_read(&mut self.core, &mut self.reader, &mut self.summaries)
        {
            match wanted {
                NextRead::Piece(job, piece) => self.read_piece(io, job, piece),
                NextRead::Entries(job) => self.start_read(io, job),
            }
        }
    }
}
