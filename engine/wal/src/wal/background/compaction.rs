//! Compaction: moving live records out of the oldest segment, so that the segment can be given back.
//!
//! The log looks at its oldest segment once for each segment that is begun, and a while after entries were
//! let go: which entries in it are live, and how many bytes are they? If they are a quarter or less of the
//! segment, they are moved: read, verified, and written to the log's end as the same bytes behind a `Moved`
//! marker.
//!
//! If they are more, the log also measures the segments behind the oldest, a few at each look. The oldest
//! segment is emptied as well if the live records of it and of any number of segments right behind it are a
//! quarter or less of these segments together. So one full segment does not hold up a hundred that are nearly
//! empty.
//!
//! A fuller segment is moved only if the log is over its budget of bytes or space is short. The log then asks
//! for snapshots first. After three requests it moves the segment all the same, provided that other segments
//! hold nothing and only wait for this one: moving segments that are live everywhere would go on for ever and
//! gain nothing.
//!
//! So space comes back as the low-water marks rise, not all at once when a budget is used up. Freeing a
//! segment costs at most a third of the bytes that it frees, and moves take at most a third of the bytes that
//! the traffic writes. Cheap moves also happen when the log is idle.
//!
//! A move only relocates. Between reading and putting, an entry may have been cut or trimmed: it is put only
//! if the index still has it, of that generation, in that segment. A crash in between leaves two equal
//! copies, and the later one counts.

use super::summary::{RESIDENT_SEGMENTS, Summaries};
use crate::error::ReadError;
use crate::event::{ReadId, Run, WalEvent};
use crate::format::{SummarySpan, visit_summary};
use crate::index::span::Place;
use crate::segment::table::{Piece, Worth};
use crate::wal::Wal;
use crate::wal::log_core::{LogCore, records_in};
use crate::wal::read::job::{Purpose, ReadJob};
use crate::wal::read::reader::Reader;
use bytes::Bytes;
use core::time::Duration;
use std::collections::VecDeque;
use tidelog_io::Io;
use tidelog_types::{Index, Lsn, Monotonic, PartitionId};

/// Most bytes of one unit of moving.
const MOVE_BYTES_MAX: usize = 128 << 10;
/// Most reads of one unit.
const MOVE_RUNS_MAX: usize = 512;
/// Reads for moving in flight.
const MOVES_READING_MAX: usize = 16;
/// Most ranges of entries that are remembered at once; what is left is found by looking again.
const RANGES_MAX: usize = 1 << 16;
/// Of a segment, the part that may be live to be moved without asking for snapshots.
const MOVED_PART: u64 = 4;
/// Of the traffic's bytes, the part that moves may add.
const TRAFFIC_PART: u64 = 3;
/// Most bytes of this allowance that can be saved up: a burst of moves delays the batches beside it.
const ALLOWANCE_MAX: u64 = 1 << 20;
/// Requests for snapshots before a fuller segment is moved.
const REQUESTS: u8 = 3;
/// Segments behind the oldest that are measured at each look.
const SURVEYS: u8 = 4;
const ASK_AGAIN: Duration = Duration::from_secs(5);
/// The same when nothing came of them.
const ASK_SELDOM: Duration = Duration::from_secs(60);
/// Partitions asked at once.
const ASKED_MAX: usize = 64;
/// Without traffic for so long, the log is idle. A batch that the disk takes long to write is traffic, and moves
/// would only make it slower.
const IDLE_AFTER: Duration = Duration::from_millis(100);

/// Fewer segments are not worth a look.
const LOOKED_AT_MIN: usize = RESIDENT_SEGMENTS + 2;

/// The emptying of the oldest segment.
#[derive(Debug, Default)]
pub(crate) struct Compaction {
    /// The segment.
    base: Option<Lsn>,
    /// How many pieces of its summary were looked at. None: it is decided what becomes of the segment.
    measured: Option<usize>,
    live_bytes: u64,
    /// The log's removals when the measurement began.
    removals: u64,
    /// Partitions with live entries in it, the first of them.
    holders: Vec<PartitionId>,
    /// The segment is only measured, for the sake of those before it.
    survey: bool,
    /// How many segments may still be measured in that way before the next look, and the
    /// one that was measured last.
    surveys: u8,
    surveyed: Lsn,
    /// Ranges of entries still to be read.
    todo: VecDeque<(PartitionId, Index, Index)>,
    /// Reads for this in flight.
    reading: usize,
    /// Entries that were read and are to be put, and their bytes.
    ready: VecDeque<(PartitionId, Run)>,
    ready_bytes: usize,
    /// The log is over its budget, or space is short: the segment is moved also if it is fuller.
    over: bool,
    /// The last look without that: at which segment, the active one then, how often entries had been let go,
    /// and when the next look may come for that alone.
    looked: (Lsn, Lsn, u64),
    look_again: Monotonic,
    /// The segment for which snapshots were requested, and how often.
    asked: (Lsn, u8),
    ask_again: Monotonic,
    /// Bytes that may be moved beside the traffic.
    allowance: u64,
    /// The move is worth an idle disk's time.
    cheap: bool,
    traffic_at: Monotonic,
    failed: bool,
    /// The entries that are left in the segment are not in its summary.
    unsummed: bool,
}

/// A read that compaction needs next.
pub(crate) enum Wanted {
    /// Live entries of the segment.
    Entries(ReadJob),
    /// A piece of the segment's summary.
    Piece(ReadJob, Piece),
}

impl Compaction {
    /// A batch of the traffic's has left.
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

    /// Whether entries are ready to be put, and may be.
    fn is_ready(&self, core: &LogCore) -> bool {
        let idle = self.cheap && core.is_idle() && core.clock.now >= self.traffic_at.after(IDLE_AFTER);
        !self.ready.is_empty() && (self.allowance > 0 || core.is_full() || idle)
    }

    /// Whether there is work that only waits for a turn, and a place for it.
    pub(crate) fn has_work(&self, core: &LogCore) -> bool {
        self.is_ready(core) && core.has_place(core.class_of_moves())
    }

    /// When an idle log has entries to move. None while moves find no place: a new segment gives
    /// the log its next turn then.
    pub(crate) fn next_at(&self, core: &LogCore) -> Option<Monotonic> {
        let able = self.cheap && !self.ready.is_empty() && core.has_place(core.class_of_moves());
        able.then(|| self.traffic_at.after(IDLE_AFTER))
    }

    /// The segment that should be looked at, and whether it should be emptied although that is not cheap.
    fn choose(&self, core: &LogCore) -> Option<(Lsn, bool)> {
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
        // It could not be read a moment ago.
        if waits && self.asked.1 == 0 {
            return None;
        }
        let news = (self.looked.0, self.looked.1) != (base, active)
            || (self.looked.2 != files.times_let_go() && now >= self.look_again);
        (news && files.len() >= LOOKED_AT_MIN && core.options.steady).then_some((base, false))
    }

    /// The next read, if one is needed and may begin.
    fn next_read(&mut self, core: &mut LogCore, reader: &mut Reader) -> Option<Wanted> {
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
                // Cut, trimmed, or moved already: only this one is known to be.
                if first < last {
                    self.todo.push_front((partition, first.next(), last));
                }
                continue;
            }
            let bytes_max = MOVE_BYTES_MAX.min(core.message_bytes_max() / 2);
            let mut job = ReadJob::new(ReadId(0), partition, first, last, bytes_max);
            job.purpose = Purpose::Move;
            self.reading += 1;
            return Some(Wanted::Entries(job));
        }
        if self.reading == 0 && self.ready.is_empty() {
            self.stop();
        }
        None
    }

    /// A segment to be measured because the oldest one is too full to be emptied for itself.
    fn next_survey(&mut self, core: &LogCore) -> Option<Lsn> {
        let active = core.active.base();
        self.surveys = self.surveys.checked_sub(1)?;
        let next = match core.files.worth_emptying(active, MOVED_PART) {
            Worth::Yes => {
                // The oldest one is looked at again, and emptied.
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

    /// Looks at the pieces of the segment's summary, and decides. Returns the next
    /// piece if it has to be read.
    fn measure(&mut self, core: &mut LogCore, reader: &mut Reader, base: Lsn) -> Option<Wanted> {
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
                return Some(Wanted::Piece(job, piece));
            };
            self.measure_piece(core, base, &bytes);
            self.measured = Some(at + 1);
        }
        None
    }

    fn measure_piece(&mut self, core: &LogCore, base: Lsn, bytes: &Bytes) {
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
        // It was verified when it was read.
        let _ = visit_summary(bytes, &mut take);
    }

    fn decide(&mut self, core: &mut LogCore, base: Lsn) {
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
            // The live entries could not be read when the summary was written: the refs
            // say which entries they are.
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

    /// All ranges that refs have in the segment, without their bytes.
    fn measure_by_refs(&mut self, core: &LogCore) {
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

    /// A piece of the segment's summary was read. `whole`: it is good, and in the reader's cache.
    pub(crate) fn piece_read(&mut self, core: &LogCore, summaries: &mut Summaries, whole: bool) {
        self.reading -= 1;
        if !whole {
            summaries.note_damaged(&core.files, self.base.unwrap_or_default());
            self.measure_by_refs(core);
        }
    }

    /// A piece of the segment's summary could not be read.
    pub(crate) fn piece_failed(&mut self, core: &LogCore, error: &ReadError) {
        self.reading -= 1;
        tracing::warn!(%error, "a segment's summary is damaged; its live entries are found by reading the segment");
        self.measure_by_refs(core);
    }

    /// A read of live entries has ended, which was to go to `last`.
    pub(crate) fn entries_read(
        &mut self,
        core: &mut LogCore,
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
                // Entries that were let go or cut meanwhile are no failure of the disk: the
                // segment is measured again.
                let gone = matches!(error, ReadError::NotHere { .. } | ReadError::Cut);
                if !self.failed && !gone {
                    tracing::warn!(%partition, %error, "an entry cannot be moved; its segment stays for now");
                }
                // Its replica fetches it; when it is written again, nothing holds the segment any more.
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

    /// Puts entries that were read at the log's end, into the growing batch, which is
    /// empty. False: nothing was put.
    pub(crate) fn put(&mut self, core: &mut LogCore) -> bool {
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
                Wanted::Piece(job, piece) => return self.read_piece(io, job, piece),
                Wanted::Entries(job) => self.start_read(io, job),
            }
            // A read that failed at once has ended the work on this segment: the next turn looks again.
            if self.compaction.base.is_none() {
                return;
            }
        }
    }
}
