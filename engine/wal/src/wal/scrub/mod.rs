//! Scrubbing: reading old segments again, so that damage is found while other replicas still have the
//! entries.
//!
//! Each pass goes over the WAL, oldest segment first, up to the durable end. It verifies both copies of each segment's
//! header, and each batch's header, link in the chain, records and footer (`verifier`). There is one read at a time, of
//! at most [`CHUNK_BYTES`], no faster than the set rate. A read waits up to [`PATIENCE`] for a moment without a batch
//! in flight. Then it runs alongside the batches, so load slows the scrubber down and not the WAL.
//!
//! A damaged range does not mean that entries are lost. The index says which live entries lie in it, and each
//! of them is read as any reader would read it (`live_entries`):
//! - Entries that cannot be read are reported ([`crate::WalEvent::Damaged`]); the replica fetches them from
//!   its peers.
//! - Entries that can be read are rewritten at the WAL's end, so that the next fault there does not hit the only copy.
//! - Hard state and marks of such a batch are rewritten as well.
//! - A new checkpoint is begun if an opening would have to read the range.
//!
//! Nothing is written in place, because a torn write would damage its neighbour. The one exception is a copy of a
//! segment's header (`header`). Damage to bytes that nothing needs is only counted.
//!
//! After the segments come their summaries and the sorted files, which are plain records (`records`). A file with any
//! damage there is left to the sorter, which copies its readable entries and reports the others.
//!
//! An entry is reported damaged only if the index still pointed to the damaged bytes after they were read. The scrubber
//! pins nothing between two reads, and skips a segment that is reclaimed meanwhile. A restart begins a new pass.

pub(crate) mod header;
pub(crate) mod live_entries;
mod records;
pub(crate) mod verifier;

use crate::batch::frozen::BatchLink;
use crate::event::RecordRun;
use crate::format::{BATCHES_START, BatchHeader, SegmentHeader};
use crate::scan::record_walk::RecordWalk;
use crate::scan::scanner::belongs;
use crate::segment::name::is_sorted;
use crate::wal::Wal;
use crate::wal::background::checkpoint::Checkpoints;
use crate::wal::background::sort::PassFindings;
use crate::wal::read::job::{ReadJob, ReadPurpose};
use crate::wal::scrub::header::HeaderRepairs;
use crate::wal::scrub::verifier::{ScrubDamage, SegmentEnd, Verifier};
use crate::wal::wal_core::WalCore;
use bytes::Bytes;
use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};
use tidelog_io::{Io, IoError, IoErrorKind};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Index, Lsn, Monotonic, PartitionId, RecordKind};

/// Maximum bytes of one read, except for a single larger record.
const CHUNK_BYTES: usize = 256 << 10;
/// The time for which a due read waits for a moment without a batch in flight.
const PATIENCE: Duration = Duration::from_millis(20);
/// The delay before a step that could not run is retried.
const AGAIN: Duration = Duration::from_millis(10);
/// Minimum time between two passes, regardless of the settings.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// Maximum steps in one turn.
const STEPS_MAX: usize = 64;
/// Minimum time between two checkpoints that only the scrubber asks for, because their read-back may keep failing.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);
const PAGE: u64 = PAGE_BYTES as u64;

/// The scrubbing counters since the WAL was opened.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScrubStats {
    /// Completed passes.
    pub passes: u64,
    /// Bytes read in the pass under way, or in the last one.
    pub bytes: u64,
    /// Entries that could not be read, and were reported for repair.
    pub lost: u64,
    /// Readable entries that were rewritten because they lay in a damaged batch.
    pub moved: u64,
    /// Damaged places that held nothing still needed.
    pub superseded: u64,
    /// Damaged summaries, sorted files and copies of headers that were replaced.
    pub rewritten: u64,
    /// A description of the last damage found.
    pub last: String,
}

/// The scrubber's next step.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum ScrubPhase {
    /// Wait for the next pass.
    #[default]
    Resting,
    /// Read the segment's header.
    Head,
    /// Read the start of the next segment, which says where this one's batches end.
    Next,
    /// Read the segment's batches.
    Batches,
    /// Read the live entries in its damaged ranges.
    Entries,
    /// Read a summary or a sorted file.
    Records,
}

/// A range that was found damaged, and whether it held anything still needed.
#[derive(Clone, Copy, Debug)]
struct DamagedRange {
    from: Lsn,
    to: Lsn,
    counted: bool,
}

/// The scrubber of one WAL.
#[derive(Debug, Default)]
pub(crate) struct Scrubber {
    phase: ScrubPhase,
    /// The earliest time of the next step.
    next_at: Monotonic,
    /// The start time of the current pass.
    began: Monotonic,
    /// The pass is at the first segment at or after this position.
    at: Lsn,
    /// The WAL's durable end when the pass began. The pass stops there.
    until: Lsn,
    /// The end position, epoch and last batch of the previous segment.
    link: Option<(Lsn, u64, BatchLink)>,
    verifier: Option<Verifier>,
    /// The walk over the records of the file at `at`.
    records: Option<RecordWalk>,
    reading: bool,
    /// The number of pages still to be read singly after a read error.
    by_page: usize,
    /// The header pages read singly so far, after reading both at once failed.
    header_pages: Option<Vec<Result<Bytes, String>>>,
    /// Copies of headers that are to be written again.
    headers: HeaderRepairs,
    /// The damaged ranges of the current segment.
    damaged: Vec<DamagedRange>,
    /// Live entries in the damaged ranges that are still to be read.
    todo: VecDeque<(PartitionId, Index, Index)>,
    /// Readable entries that wait to be rewritten.
    readable: VecDeque<(PartitionId, RecordRun)>,
    /// Partitions whose hard state and marks are to be rewritten.
    restate: BTreeSet<PartitionId>,
    /// The end of the last damage. An opening should not have to read anything before it.
    behind: Lsn,
    stats: ScrubStats,
}

impl Scrubber {
    fn overlaps(&self, from: Lsn, to: Lsn) -> bool {
        self.damaged.iter().any(|damaged| from < damaged.to && damaged.from < to)
    }

    /// Marks the damaged ranges that overlap `from .. to` as holding something still needed.
    fn counted(&mut self, from: Lsn, to: Lsn) {
        for damaged in self.damaged.iter_mut().filter(|damaged| from < damaged.to && damaged.from < to) {
            damaged.counted = true;
        }
    }
}

impl Wal {
    /// Begins the next read of the scrubber, if one is due.
    pub(crate) fn read_for_scrubber(&mut self, io: &mut dyn Io) {
        for _ in 0..STEPS_MAX {
            let next = self.scrubber.next_at(&self.core, self.core.is_idle(), self.reader.is_busy());
            if next.is_none_or(|at| self.core.clock.now < at) {
                return;
            }
            let read = self.scrubber.step(&mut self.core, &mut self.checkpoints);
            let (reader, cx) = &mut self.reads(io);
            match read {
                Some(job) if job.is_raw() => reader.begin_read(cx, job),
                Some(job) => reader.start_read(cx, job),
                None => {}
            }
        }
    }
}

impl Scrubber {
    /// The first pass is due at once.
    pub(crate) fn new(now: Monotonic) -> Scrubber {
        Scrubber { next_at: now, ..Scrubber::default() }
    }

    pub(crate) const fn stats(&self) -> &ScrubStats {
        &self.stats
    }

    /// Counts the damage that the sorter has dealt with.
    pub(crate) const fn note_pass(&mut self, findings: PassFindings) {
        self.stats.lost += findings.lost;
        self.stats.rewritten += findings.mended;
    }

    /// Whether no finding waits for a write or a checkpoint.
    pub(crate) fn may_idle(&self, checkpoints: &Checkpoints) -> bool {
        let is_written = self.readable.is_empty() && self.restate.is_empty() && self.headers.is_empty();
        is_written && self.behind <= checkpoints.replay_start() && !checkpoints.is_requested()
    }

    /// The time of the scrubber's next step in a WAL that is `idle` or not. `crowded` says that so many reads are in
    /// progress that one must end first.
    pub(crate) fn next_at(&self, core: &WalCore, idle: bool, crowded: bool) -> Option<Monotonic> {
        let waits_for_room = !self.readable.is_empty();
        if core.options.scrub_rate == 0 || core.failed || self.reading || waits_for_room || crowded {
            return None;
        }
        Some(if idle { self.next_at } else { self.next_at.after(PATIENCE) })
    }

    /// Advances by one step, and returns the read that it needs.
    fn step(&mut self, core: &mut WalCore, checkpoints: &mut Checkpoints) -> Option<ReadJob> {
        match self.phase {
            ScrubPhase::Resting => {
                (self.began, self.at, self.link) = (core.clock.now, Lsn(0), None);
                self.until = core.durable;
                self.stats.bytes = 0;
                self.next_segment(core);
            }
            ScrubPhase::Head | ScrubPhase::Next => match self.header_extent(core) {
                // The next segment was begun, and its first batch is not durable yet.
                Some((base, _))
                    if core.durable <= base.plus(BATCHES_START) && self.phase == ScrubPhase::Next =>
                {
                    self.next_at = core.clock.now.after(AGAIN);
                }
                Some((base, bytes)) => {
                    let page = self.header_pages.as_ref().map_or(0, Vec::len);
                    return Some(self.read(core, base, base.plus(page as u64 * PAGE), bytes));
                }
                None => self.next_segment(core),
            },
            ScrubPhase::Batches => return self.read_batches(core, checkpoints),
            ScrubPhase::Entries => return self.read_entries(core),
            ScrubPhase::Records => return self.read_records(core),
        }
        None
    }

    /// Moves to the next segment at or after the position, or to the other files if there is none.
    fn next_segment(&mut self, core: &WalCore) {
        self.close_segment();
        let base =
            core.files.iter_from(self.at).next().map(|(base, _)| base).filter(|base| *base < self.until);
        self.header_pages = None;
        (self.at, self.phase) = base.map_or((Lsn(0), ScrubPhase::Records), |base| (base, ScrubPhase::Head));
    }

    /// Finishes the current segment, and counts its harmless damage as superseded.
    fn close_segment(&mut self) {
        self.stats.superseded += self.damaged.iter().filter(|damaged| !damaged.counted).count() as u64;
        self.damaged.clear();
        self.todo.clear();
        if let Some(verifier) = self.verifier.take() {
            // The link is unknown if the segment was reclaimed before the walk reached its end.
            let link = if verifier.is_over() { verifier.link() } else { None };
            self.link = link.map(|link| (verifier.end(), verifier.epoch(), link));
            self.at = verifier.base().plus(1);
        }
    }

    /// The current segment and the next one. Returns `None` if the current one was reclaimed.
    fn segments(&self, core: &WalCore) -> Option<(Lsn, Option<Lsn>)> {
        let at = self.at;
        core.files.get(at)?;
        let next =
            core.files.iter_from(at.plus(1)).next().map(|(base, _)| base).filter(|base| !is_sorted(*base));
        Some((at, next))
    }

    /// The header pages to read: this segment's, or the next segment's with the header of its first batch.
    fn header_extent(&self, core: &WalCore) -> Option<(Lsn, usize)> {
        let (base, next) = self.segments(core)?;
        match self.phase {
            ScrubPhase::Head if self.header_pages.is_some() => Some((base, PAGE_BYTES)),
            ScrubPhase::Head => Some((base, 2 * PAGE_BYTES)),
            _ => next.map(|next| (next, 3 * PAGE_BYTES)),
        }
    }

    fn read(&mut self, core: &WalCore, base: Lsn, extent: Lsn, bytes: usize) -> ReadJob {
        self.charge(core, bytes);
        self.reading = true;
        ReadJob::raw(ReadPurpose::Scrub, base, extent, bytes)
    }

    /// Charges a read of `bytes` against the rate, which delays the next read.
    fn charge(&mut self, core: &WalCore, bytes: usize) {
        let nanos = bytes as u64 * 1_000_000_000 / core.options.scrub_rate.max(1);
        self.next_at = core.clock.now.after(Duration::from_nanos(nanos));
        self.stats.bytes += bytes as u64;
    }

    /// Handles the result of reading `asked` raw bytes of a segment. A short file returns fewer.
    fn bytes_read(&mut self, core: &mut WalCore, base: Lsn, asked: usize, result: Result<&[u8], &IoError>) {
        self.reading = false;
        if core.failed {
            return;
        }
        match (self.phase, result) {
            (ScrubPhase::Head, result) => self.header_read(core, base, result),
            (ScrubPhase::Next, result) => self.next_read(core, base, result),
            (ScrubPhase::Batches, Ok(bytes)) => {
                self.by_page = self.by_page.saturating_sub(1);
                let there = bytes.len() / PAGE_BYTES * PAGE_BYTES;
                if let Some(verifier) = self.verifier.as_mut().filter(|verifier| verifier.base() == base) {
                    if there > 0 {
                        verifier.take(bytes.get(..there).unwrap_or_default(), false);
                    }
                    // The file is too short. The missing pages count as unreadable, and the pass continues.
                    for _ in (there..asked).step_by(PAGE_BYTES) {
                        verifier.take(&[0; PAGE_BYTES], true);
                    }
                }
                if there < asked
                    && let Some(file) = core.files.get_mut(base)
                {
                    file.unfit = true;
                }
            }
            (ScrubPhase::Batches, Err(error)) if error.kind == IoErrorKind::Device => {
                if let Some(file) = core.files.get_mut(base) {
                    file.unfit = true;
                }
                if self.by_page > 0 {
                    self.by_page -= 1;
                    if let Some(verifier) = &mut self.verifier {
                        verifier.take(&[0; PAGE_BYTES], true);
                    }
                } else {
                    self.by_page = CHUNK_BYTES / PAGE_BYTES;
                }
            }
            (ScrubPhase::Batches, Err(error)) => self.skip_segment(core, base, error),
            (ScrubPhase::Records, result) => self.records_read(core, result.map_err(IoError::to_string)),
            (ScrubPhase::Resting | ScrubPhase::Entries, _) => {}
        }
    }

    /// Skips a segment that cannot be read for a reason other than damage.
    fn skip_segment(&mut self, core: &WalCore, base: Lsn, error: &dyn core::fmt::Display) {
        tracing::warn!(segment = base.0, %error, "scrubbing passes over a segment that it cannot read");
        (self.verifier, self.link, self.at) = (None, None, base.plus(1));
        self.next_segment(core);
    }

    fn header_read(&mut self, core: &WalCore, base: Lsn, result: Result<&[u8], &IoError>) {
        let Some(known) = known_segment(core, base) else { return self.next_segment(core) };
        let pages = match (self.header_pages.take(), result) {
            (None, Ok(bytes)) => {
                let page = |at: usize| bytes.get(at * PAGE_BYTES..(at + 1) * PAGE_BYTES).unwrap_or_default();
                [0, 1].map(|at| Ok(Bytes::copy_from_slice(page(at)))).into()
            }
            // Retry page by page, because one copy may be readable.
            (None, Err(_)) => return self.header_pages = Some(Vec::new()),
            (Some(mut pages), result) => {
                let page = result.map(Bytes::copy_from_slice).map_err(IoError::to_string);
                pages.push(page);
                if pages.len() < 2 {
                    return self.header_pages = Some(pages);
                }
                pages
            }
        };
        let mut good = None;
        let mut damaged = Vec::new();
        for (copy, page) in pages.into_iter().enumerate() {
            let header = page.and_then(|page| match SegmentHeader::decode(&page) {
                Ok(header) if is_same(&header, &known) => Ok((header, page)),
                Ok(_) => Err("another segment's".to_owned()),
                Err(error) => Err(error.to_string()),
            });
            match header {
                Ok(header) => good = Some(header),
                Err(why) => damaged.push((copy, why)),
            }
        }
        for (copy, why) in damaged {
            self.stats.superseded += 1;
            // An opening that begins after this segment does not need its header.
            let what = format!("copy {} of the segment's header: {why}", copy + 1);
            self.note_damage(core, base, base.plus(copy as u64 * PAGE), known.end(), &what);
            if let Some((header, page)) = &good {
                self.note_damaged_header(base, copy, *header, page.clone());
            }
        }
        // An epoch's first batch follows the last proven batch of the previous epoch, wherever that lies.
        let link = self.link.take().filter(|(end, epoch, _)| (*end, *epoch) == (base, known.epoch));
        let link = link.map(|(_, _, link)| link);
        // The newest segment is verified up to where it was when the pass was begun. It has no successor, even if full.
        let open = base == core.active.base();
        let ends = if open { SegmentEnd::At(self.until) } else { SegmentEnd::Unknown };
        self.verifier = Some(Verifier::new(known, ends, link));
        self.by_page = 0;
        self.phase = if open { ScrubPhase::Batches } else { ScrubPhase::Next };
    }

    /// Derives the end of this segment's batches from the start of the next segment.
    fn next_read(&mut self, core: &WalCore, next: Lsn, result: Result<&[u8], &IoError>) {
        let own = core.files.get(self.at).map(|file| (file.epoch, file.end, file.written));
        let known = known_segment(core, next);
        let (Some((epoch, end, written)), Some(known)) = (own, known) else { return self.next_segment(core) };
        let bytes = result.unwrap_or_default();
        let head = SegmentHeader::decode_either(bytes).ok().filter(|header| is_same(header, &known));
        let first = bytes.get(2 * PAGE_BYTES..).and_then(|page| BatchHeader::decode(page).ok());
        let first = first.filter(|batch| belongs(batch, &known, known.start()).is_ok());
        // If the segments between the two were reclaimed, the next one says nothing about this one.
        let ends = match (head, first) {
            (Some(head), _) if head.epoch > epoch && head.prev_epoch_end <= end => {
                SegmentEnd::At(head.prev_epoch_end)
            }
            (_, Some(batch)) if known.epoch == epoch && next == end => SegmentEnd::Behind(batch.prev),
            _ if next > end => SegmentEnd::At(written),
            _ => SegmentEnd::Unknown,
        };
        if let Some(verifier) = &mut self.verifier {
            verifier.ends(ends);
        }
        self.phase = ScrubPhase::Batches;
    }

    fn read_batches(&mut self, core: &mut WalCore, checkpoints: &mut Checkpoints) -> Option<ReadJob> {
        let (base, durable) = (self.at, core.durable);
        if core.files.get(base).is_none() {
            // The segment was reclaimed.
            self.next_segment(core);
            return None;
        }
        let most = if self.by_page > 0 { PAGE_BYTES } else { CHUNK_BYTES };
        let Some(verifier) = &mut self.verifier else {
            self.next_segment(core);
            return None;
        };
        verifier.reach(durable);
        let damage = verifier.found();
        let (extent, over) = (verifier.extent(most), verifier.is_over());
        self.take_damage(core, checkpoints, base, damage);
        match extent {
            Some((from, bytes)) => return Some(self.read(core, base, from, bytes)),
            None if over => self.begin_entries(core, base),
            // Its last batch is not durable yet.
            None => self.next_at = core.clock.now.after(AGAIN),
        }
        None
    }

    /// Records and logs a damaged place. An opening should avoid reading anything before `to`.
    fn note_damage(&mut self, core: &WalCore, base: Lsn, lsn: Lsn, to: Lsn, what: &str) {
        let file = core.path_of(base).display().to_string();
        self.stats.last = format!("{file}: byte {}: {what}", lsn.0 - base.0);
        tracing::warn!(place = self.stats.last, "scrubbing found a damaged range");
        self.behind = self.behind.max(to);
    }

    fn take_damage(
        &mut self,
        core: &WalCore,
        checkpoints: &mut Checkpoints,
        base: Lsn,
        damage: Vec<ScrubDamage>,
    ) {
        for ScrubDamage { from, to, why, spans, footer_only, maybe } in damage {
            if maybe {
                // The range is a finding only if it has live entries.
                self.damaged.push(DamagedRange { from, to, counted: true });
                continue;
            }
            self.note_damage(core, base, from, to, &why);
            if footer_only {
                self.stats.superseded += 1;
                continue;
            }
            self.damaged.push(DamagedRange { from, to, counted: false });
            checkpoints.drop_damaged(from, to, spans.as_deref());
            match spans {
                Some(spans) => {
                    let state = spans.iter().filter(|span| {
                        matches!(
                            span.kind,
                            RecordKind::HardState | RecordKind::LowWater | RecordKind::SnapshotMark
                        )
                    });
                    self.restate.extend(state.map(|span| span.partition));
                }
                None => self.restate.extend(core.partitions.ids()),
            }
        }
    }

    /// Whether an opening would read a damaged place, or depend on a single checkpoint.
    pub(crate) fn wants_checkpoint(&self, core: &WalCore, checkpoints: &Checkpoints) -> bool {
        let paced = core.clock.now >= checkpoints.begun_at().after(CHECKPOINT_EVERY);
        let behind = self.behind;
        let rests_on_damage =
            behind > Lsn(0) && checkpoints.replay_start() < behind && behind <= core.growing.lsn;
        paced && (rests_on_damage || checkpoints.is_requested())
    }
}

/// The segment's expected header, built from the segment table.
fn known_segment(core: &WalCore, base: Lsn) -> Option<SegmentHeader> {
    let file = core.files.get(base)?;
    Some(SegmentHeader {
        base,
        bytes: file.end.0 - base.0,
        segment_seq: file.seq,
        epoch: file.epoch,
        ..core.active.header
    })
}

/// Whether a header identifies the same segment as `known`.
fn is_same(header: &SegmentHeader, known: &SegmentHeader) -> bool {
    header.store == known.store
        && header.shard == known.shard
        && header.node == known.node
        && header.base == known.base
        && header.bytes == known.bytes
        && header.segment_seq == known.segment_seq
        && header.epoch == known.epoch
}
