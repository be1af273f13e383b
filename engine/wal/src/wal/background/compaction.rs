//! Compaction: moving live records out of the oldest segment, so that the segment can be reclaimed.
//!
//! The WAL measures the live bytes of its oldest segment at each roll, and a while after entries were released. If they
//! are a quarter or less of the segment, they are moved: read, verified, and written unchanged to the WAL's end after a
//! `Moved` marker.
//!
//! If they are more, the WAL also measures the following segments, a few at each check. The oldest segment is still
//! emptied if at most a quarter is live of it and any number of directly following segments together. So one full
//! segment does not hold up a hundred that are nearly empty.
//!
//! A fuller segment is moved only if the WAL is over its budget or space is short. The WAL then asks for snapshots
//! first. After three requests it moves the segment anyway, provided that other segments are empty and only wait for
//! this one. Moving segments that are all live would go on for ever and gain nothing.
//!
//! So space comes back as the low-water marks rise, not all at once when a budget is used up. Freeing a segment costs
//! at most a third of the bytes that it frees, and moves take at most a third of the bytes that the traffic writes.
//! Cheap moves also happen when the WAL is idle.
//!
//! A move only relocates. An entry may be truncated or trimmed between its read and its write, so it is written only if
//! the index still has it, with that generation, in that segment. A crash in between leaves two equal copies, and the
//! later one counts.

use super::summary::{RESIDENT_SEGMENTS, Summaries};
use crate::error::ReadError;
use crate::event::{ReadId, Run, WalEvent};
use crate::format::{SummarySpan, visit_summary};
use crate::index::span::Place;
use crate::segment::table::{Piece, Worth};
use crate::wal::Wal;
use crate::wal::read::job::{Purpose, ReadJob};
use crate::wal::read::reader::Reader;
use crate::wal::wal_core::{WalCore, records_in};
use bytes::Bytes;
use core::time::Duration;
use std::collections::VecDeque;
use tidelog_io::Io;
use tidelog_types::{Index, Lsn, Monotonic, PartitionId};

/// Maximum bytes moved in one step.
const MOVE_BYTES_MAX: usize = 128 << 10;
/// Maximum runs that have been read and wait to be written.
const MOVE_RUNS_MAX: usize = 512;
/// Maximum compaction reads in flight.
const MOVES_READING_MAX: usize = 16;
/// Maximum ranges of entries remembered at once. A later measurement finds the rest.
const RANGES_MAX: usize = 1 << 16;
/// A segment is moved without asking for snapshots if at most one part in this many is live.
const MOVED_PART: u64 = 4;
/// Moves may add one part in this many to the traffic's bytes.
const TRAFFIC_PART: u64 = 3;
/// Maximum allowance that can be saved up, because a burst of moves delays the other batches.
const ALLOWANCE_MAX: u64 = 1 << 20;
/// Requests for snapshots before a fuller segment is moved.
const REQUESTS: u8 = 3;
/// The number of further segments measured at each check.
const SURVEYS: u8 = 4;
const ASK_AGAIN: Duration = Duration::from_secs(5);
/// The longer retry interval, used after earlier attempts had no effect.
const ASK_SELDOM: Duration = Duration::from_secs(60);
/// Maximum partitions asked for a snapshot at once.
const ASKED_MAX: usize = 64;
/// The WAL is idle after this time without traffic. A batch whose write takes long counts as traffic, because moves
/// would only make it slower.
const IDLE_AFTER: Duration = Duration::from_millis(100);

/// The minimum number of segments for which a check is worthwhile.
const LOOKED_AT_MIN: usize = RESIDENT_SEGMENTS + 2;

/// The state of compaction.
#[derive(Debug, Default)]
pub(crate) struct Compaction {
    /// The segment that is being measured or emptied.
    base: Option<Lsn>,
    /// The number of pieces of its summary measured so far, or `None` once the decision is made.
    measured: Option<usize>,
    live_bytes: u64,
    /// The segment table's removal count when the measurement began.
    removals: u64,
    /// The first partitions with live entries in the segment.
    holders: Vec<PartitionId>,
    /// Whether the segment is only measured, to decide about the segments before it.
    survey: bool,
    /// The number of such surveys left before the next check, and the segment surveyed last.
    surveys: u8,
    surveyed: Lsn,
    /// Ranges of entries still to be read.
    todo: VecDeque<(PartitionId, Index, Index)>,
    /// Compaction reads in flight.
    reading: usize,
    /// Entries that were read and wait to be written, and their bytes.
    ready: VecDeque<(PartitionId, Run)>,
    ready_bytes: usize,
    /// Whether the WAL is over its budget or space is short, so that a fuller segment is moved too.
    over: bool,
    /// The oldest segment, the active segment and the count of released holds at the last check. Further releases alone
    /// cause a new check only from `look_again` on.
    looked: (Lsn, Lsn, u64),
    look_again: Monotonic,
    /// The segment for which snapshots were requested, and how often.
    asked: (Lsn, u8),
    ask_again: Monotonic,
    /// Bytes that may be moved beside the traffic.
    allowance: u64,
    /// Whether the move is cheap enough to be made while the WAL is idle.
    cheap: bool,
    traffic_at: Monotonic,
    failed: bool,
    /// Whether the segment's remaining entries are missing from its summary.
    unsummed: bool,
}

/// A read that compaction needs next.
pub(crate) enum NextRead {
    /// Live entries of the segment.
    Entries(ReadJob),
    /// A piece of the segment's summary.
    Piece(ReadJob, Piece),
}

impl Compaction {
    /// Records a submitted batch of traffic, which adds to the allowance.
    pub(crate) fn note_traffic(&mut self, bytes: u64, now: Monotonic) {
        self.allowance = (self.allowance + bytes / TRAFFIC_PART).min(ALLOWANCE_MAX);
        self.traffic_at = now;
    }

    fn stop(&mut self) {
        self.base = None;
        self.measured = None;
        self.survey = false;
        self.unsummed = false;
        self.live_bytes = 0;
        self.holders.clear();
        self.todo.clear();
        self.ready.clear();
        self.ready_bytes = 0;
    }

    /// Whether entries are ready to be written, and allowed to be.
    fn is_ready(&self, core: &WalCore) -> bool {
        let idle = self.cheap && core.is_idle() && core.clock.now >= self.traffic_at.after(IDLE_AFTER);
        !self.ready.is_empty() && (self.allowance > 0 || core.is_full() || idle)
    }

    /// Whether entries are waiting to be written, and there is room for them.
    pub(crate) fn has_work(&self, core: &WalCore) -> bool {
        self.is_ready(core) && core.has_place(core.class_of_moves())
    }

    /// The time at which an idle WAL starts to move entries. Returns `None` while there is no room for moves; a new
    /// segment then triggers the next turn.
    pub(crate) fn next_at(&self, core: &WalCore) -> Option<Monotonic> {
        let able = self.cheap && !self.ready.is_empty() && core.has_place(core.class_of_moves());
        able.then(|| self.traffic_at.after(IDLE_AFTER))
    }

    /// The segment to check, and whether it should be emptied even if that is not cheap.
    fn choose(&self, core: &WalCore) -> Option<(Lsn, bool)> {
        let (files, active, now) = (&core.files, core.active.base(), core.clock.now);
        let over = core.is_tight() || files.bytes() > core.options.log_bytes_target;
        let (base, oldest) = files.oldest()?;
        if base == active || oldest.holds == 0 || oldest.summary.is_none() {
            return None;
        }
        let waits = self.asked.0 == base && now < self.ask_again;
        if over && !waits {
            return Some((base, true));
        }
        // A read of this segment failed a moment ago.
        if waits && self.asked.1 == 0 {
            return None;
        }
        let news = (self.looked.0, self.looked.1) != (base, active)
            || (self.looked.2 != files.times_let_go() && now >= self.look_again);
        (news && files.len() >= LOOKED_AT_MIN && core.options.steady).then_some((base, false))
    }

    /// The next read, if one is needed and may begin.
    fn next_read(&mut self, core: &mut WalCore, reader: &mut Reader) -> Option<NextRead> {
        if self.reading >= MOVES_READING_MAX
            || self.ready_bytes >= MOVE_BYTES_MAX
            || self.ready.len() >= MOVE_RUNS_MAX
            || reader.is_busy()
        {
            return None;
        }
        let Some(base) = self.base else {
            let Some((base, over)) = self.choose(core) else {
                let base = self.next_survey(core)?;
                self.stop();
                (self.base, self.measured, self.survey) = (Some(base), Some(0), true);
                self.removals = core.files.removals();
                return self.measure(core, reader, base);
            };
            self.stop();
            (self.base, self.measured, self.over) = (Some(base), Some(0), over);
            self.removals = core.files.removals();
            self.looked = (base, core.active.base(), core.files.times_let_go());
            self.look_again = core.clock.now.after(ASK_AGAIN);
            return self.measure(core, reader, base);
        };
        if self.measured.is_some() {
            return if self.reading == 0 { self.measure(core, reader, base) } else { None };
        }
        while let Some((partition, first, last)) = self.todo.pop_front() {
            let live = core.partitions.get(partition).and_then(|log| log.find(first));
            if !matches!(live, Some(Place::Segment { segment, .. }) if segment == base) {
                // This entry was truncated, trimmed or moved already. The rest of the range may still be live.
                if first < last {
                    self.todo.push_front((partition, first.next(), last));
                }
                continue;
            }
            let bytes_max = MOVE_BYTES_MAX.min(core.message_bytes_max() / 2);
            let mut job = ReadJob::new(ReadId(0), partition, first, last, bytes_max);
            job.purpose = Purpose::Move;
            self.reading += 1;
            return Some(NextRead::Entries(job));
        }
        if self.reading == 0 && self.ready.is_empty() {
            self.stop();
        }
        None
    }

    /// The next segment to measure when the oldest one is too full to be emptied on its own.
    fn next_survey(&mut self, core: &WalCore) -> Option<Lsn> {
        let active = core.active.base();
        self.surveys = self.surveys.checked_sub(1)?;
        let next = match core.files.worth_emptying(active, MOVED_PART) {
            Worth::Yes => {
                // Check the oldest segment again, which then empties it.
                (self.surveys, self.looked) = (0, Default::default());
                return None;
            }
            Worth::Unmeasured(base) => base,
            // Segments that were measured long ago may hold less now.
            Worth::No => core.files.measurable_behind(self.surveyed, active).or_else(|| {
                let (oldest, _) = core.files.oldest()?;
                core.files.measurable_behind(oldest, active)
            })?,
        };
        self.surveyed = next;
        Some(next)
    }

    /// Measures the segment by the pieces of its summary, and then decides. Returns the next piece if it has to be read
    /// first.
    fn measure(&mut self, core: &mut WalCore, reader: &mut Reader, base: Lsn) -> Option<NextRead> {
        while let Some(at) = self.measured {
            let Some(file) = core.files.peek(base) else {
                self.stop();
                return None;
            };
            let pieces = file.summary.as_deref().unwrap_or_default();
            let Some(piece) = pieces.get(at).copied() else {
                self.decide(core, base);
                return None;
            };
            let Some(bytes) = reader.summary_piece(piece) else {
                let mut job = ReadJob::new(ReadId(0), piece.first, Index(1), Index(1), 1);
                job.purpose = Purpose::Measure;
                self.reading += 1;
                return Some(NextRead::Piece(job, piece));
            };
            self.measure_piece(core, base, &bytes);
            self.measured = Some(at + 1);
        }
        None
    }

    fn measure_piece(&mut self, core: &WalCore, base: Lsn, bytes: &Bytes) {
        let mut take = |id: PartitionId, span: SummarySpan| {
            let Some(log) = core.partitions.get(id) else { return };
            let end = Index(span.first.0 + u64::from(span.count) - 1);
            let (mut index, mut live) = (span.first.max(log.low_water), 0);
            while index <= end {
                index = match log.find(index) {
                    Some(Place::Segment { segment, last }) if segment == base => {
                        let last = last.min(end);
                        live += last.0 + 1 - index.0;
                        let ranges = self.todo.len();
                        match self.todo.back_mut() {
                            Some(back) if back.0 == id && back.2.next() == index => back.2 = last,
                            _ if ranges < RANGES_MAX => self.todo.push_back((id, index, last)),
                            _ => {}
                        }
                        last.next()
                    }
                    Some(Place::Segment { last, .. }) => last.next(),
                    Some(Place::Span(at)) => log.span(at).map_or(index, |s| s.last()).next(),
                    None => break,
                };
            }
            if live > 0 {
                self.live_bytes += u64::from(span.held) * live / u64::from(span.count);
                if self.holders.len() < ASKED_MAX && self.holders.last() != Some(&id) {
                    self.holders.push(id);
                }
            }
        };
        // The piece was verified when it was read.
        let _ = visit_summary(bytes, &mut take);
    }

    fn decide(&mut self, core: &mut WalCore, base: Lsn) {
        core.files.measured(base, self.live_bytes, self.removals);
        core.stats.measured += 1;
        if self.survey {
            return self.stop();
        }
        let (now, active) = (core.clock.now, core.active.base());
        let waiting = core.files.iter().any(|(b, file)| b != base && b != active && file.holds == 0);
        self.measured = None;
        if self.asked.0 != base {
            (self.asked, self.ask_again) = ((base, 0), now);
        }
        self.cheap = core.files.worth_emptying(active, MOVED_PART) == Worth::Yes;
        if self.todo.is_empty() {
            // The live entries were unreadable when the summary was written, so find them by their refs.
            self.unsummed = true;
            return self.measure_by_refs(core);
        }
        if self.cheap || (self.over && waiting && (self.asked.1 >= REQUESTS || core.is_tight())) {
            tracing::debug!(base = base.0, live = self.live_bytes, "a segment is emptied");
            return;
        }
        if !self.over {
            self.surveys = SURVEYS;
            return self.stop();
        }
        self.asked.1 = self.asked.1.saturating_add(1);
        self.ask_again = now.after(if self.asked.1 > REQUESTS { ASK_SELDOM } else { ASK_AGAIN });
        let holders = std::mem::take(&mut self.holders);
        self.stop();
        core.events.extend(holders.into_iter().map(|partition| WalEvent::SnapshotWanted { partition }));
    }

    /// Queues all ranges that refs have in the segment, without counting their bytes.
    fn measure_by_refs(&mut self, core: &WalCore) {
        if self.survey {
            return self.stop();
        }
        let Some(base) = self.base else { return };
        self.todo.clear();
        self.measured = None;
        for (id, log) in core.partitions.iter() {
            for r in log.refs.iter().filter(|r| r.segment == base) {
                if let Some(Place::Segment { segment, last }) = log.find(r.first.max(log.low_water))
                    && segment == base
                    && self.todo.len() < RANGES_MAX
                {
                    self.todo.push_back((id, r.first.max(log.low_water), last));
                }
            }
        }
    }

    /// Handles the read of a piece of the segment's summary. `whole` says that it is valid and in the reader's cache.
    pub(crate) fn piece_read(&mut self, core: &WalCore, summaries: &mut Summaries, whole: bool) {
        self.reading -= 1;
        if !whole {
            summaries.note_damaged(&core.files, self.base.unwrap_or_default());
            self.measure_by_refs(core);
        }
    }

    /// Handles a failed read of a piece of the segment's summary.
    pub(crate) fn piece_failed(&mut self, core: &WalCore, error: &ReadError) {
        self.reading -= 1;
        tracing::warn!(%error, "a segment's summary is damaged; its live entries are found by reading the segment");
        self.measure_by_refs(core);
    }

    /// Handles the result of a read of live entries up to `last`.
    pub(crate) fn entries_read(
        &mut self,
        core: &mut WalCore,
        partition: PartitionId,
        last: Index,
        result: Result<Run, ReadError>,
    ) {
        self.reading -= 1;
        match result {
            Ok(run) => {
                if self.base.is_none() {
                    return; // given up meanwhile
                }
                if run.last < last {
                    self.todo.push_front((partition, run.last.next(), last));
                }
                self.ready_bytes += run.bytes;
                self.ready.push_back((partition, run));
            }
            Err(error) => {
                // Entries that were released or truncated meanwhile are not a disk failure. The segment is measured
                // again.
                let gone = matches!(error, ReadError::NotHere { .. } | ReadError::Truncated);
                if !self.failed && !gone {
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
                let again = if self.unsummed { ASK_SELDOM } else { ASK_AGAIN };
                self.failed |= !gone;
                let base = self.base.unwrap_or_default();
                self.stop();
                self.asked = (base, 0);
                self.ask_again = core.clock.now.after(again);
            }
        }
    }

    /// Puts entries that were read into the empty growing batch. Returns `false` if nothing was put.
    pub(crate) fn put(&mut self, core: &mut WalCore) -> bool {
        if !self.is_ready(core) {
            return false;
        }
        let bytes_max = MOVE_BYTES_MAX.min(core.message_bytes_max() / 2);
        let (mut taken, mut bytes) = (0, 0);
        let mut live = Vec::new();
        for (partition, run) in &self.ready {
            if taken > 0 && bytes + run.bytes > bytes_max {
                break;
            }
            taken += 1;
            bytes += run.bytes;
            let Some(log) = core.partitions.get(*partition) else { continue };
            let records = run.pieces.iter().flat_map(|piece| records_in(piece));
            let there = records.filter(|(header, _)| {
                log.generation_at(header.index) == Some(header.generation)
                    && matches!(log.find(header.index),
                        Some(Place::Segment { segment, .. }) if Some(segment) == self.base)
            });
            live.extend(there.map(|(header, whole)| (header, Bytes::copy_from_slice(whole))));
        }
        if !live.is_empty() && !core.put_moves(&live, core.class_of_moves()) {
            return false;
        }
        for (_, run) in self.ready.drain(..taken) {
            self.ready_bytes -= run.bytes;
        }
        let moved: usize = live.iter().map(|(_, whole)| whole.len()).sum();
        self.allowance = self.allowance.saturating_sub(moved as u64);
        moved > 0
    }
}

impl Wal {
    /// Begins the reads that compaction needs, as far as it may.
    pub(crate) fn read_for_compaction(&mut self, io: &mut dyn Io) {
        while let Some(wanted) = self.compaction.next_read(&mut self.core, &mut self.reader) {
            match wanted {
                NextRead::Piece(job, piece) => return self.read_piece(io, job, piece),
                NextRead::Entries(job) => self.start_read(io, job),
            }
            // A read that failed at once has ended the work on this segment: the next turn looks again.
            if self.compaction.base.is_none() {
                return;
            }
        }
    }
}
