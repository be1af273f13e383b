//! Sorting: passes copy the entries that survive into immutable *sorted files*, where each partition has long runs.
//! That makes old reads dense, keeps the index small, and frees the space of dead entries.
//!
//! [`Sorter`] runs one job at a time: a [`pass`], or a [`recount`]. [`choice`] says which, and [`pace`] how fast. A job
//! has one read and one write in flight, and does a bounded amount of work in a turn. A failed write abandons only
//! the job, and a source that cannot be opened is skipped.

mod choice;
mod corrupt_sources;
pub(crate) mod output;
mod pace;
mod pass;
mod recount;
mod source;

use crate::error::{ReadError, WalError};
use crate::segment::file_writer::FileWriter;
use crate::segment::name;
use crate::segment::table::TableVersion;
use crate::wal::bad_files::is_access_error;
use crate::wal::operations::PendingOp;
use crate::wal::read::job::{ReadJob, ReadPurpose};
use crate::wal::wal_core::WalCore;
use bytes::Bytes;
use choice::PassConditions;
use core::time::Duration;
use corrupt_sources::CorruptSources;
use pace::Pace;
use pass::{Pass, Progress};
use recount::Recount;
use source::Need;
use tidelog_io::{FileId, Io, IoError, IoErrorKind, Op, Output};
use tidelog_types::{Lsn, Monotonic};

/// Minimum time between two choices for which only live bytes or free space have changed.
const CHOOSE_EVERY: Duration = Duration::from_millis(100);
/// Maximum time for which no job begins after a failure. The time doubles from [`CHOOSE_EVERY`] on.
const BACKOFF_MAX: Duration = Duration::from_secs(30);

#[derive(Debug)]
enum Job {
    Pass(Box<Pass>),
    Recount(Box<Recount>),
}

/// The times and the facts on which the next choice depends.
#[derive(Debug, Default)]
struct Schedule {
    /// The facts of the last choice, or `None` if the next one is needed in any case.
    seen: Option<(TableVersion, PassConditions)>,
    chosen_at: Monotonic,
    /// The time at which a pause of the appends would change the choice.
    pause_at: Option<Monotonic>,
    /// The pause after the last job, if it failed.
    backoff: Option<Duration>,
    /// Whether that job found no space, whatever the file system has reported.
    lacks_room: bool,
}

/// The findings of a pass that has ended.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PassFindings {
    /// Entries that it reported as damaged.
    pub(crate) lost: u64,
    /// Damaged files whose readable entries it copied.
    pub(crate) mended: u64,
}

/// The sorting of one WAL.
#[derive(Debug)]
pub(crate) struct Sorter {
    job: Option<Job>,
    /// The job's need. A read is not submitted yet, unless `is_reading`.
    progress: Progress,
    is_reading: bool,
    writer: FileWriter,
    pace: Pace,
    schedule: Schedule,
    corrupt_sources: CorruptSources,
    /// Whether appends were let go in the last turn, so that they need another one.
    has_let_go: bool,
    findings: PassFindings,
}

impl Sorter {
    pub(crate) fn new(writer: FileWriter, now: Monotonic) -> Sorter {
        Sorter {
            job: None,
            progress: Progress::Needs(Need::Step),
            is_reading: false,
            writer,
            pace: Pace::new(now),
            schedule: Schedule::default(),
            corrupt_sources: CorruptSources::default(),
            has_let_go: false,
            findings: PassFindings::default(),
        }
    }

    /// Counts a batch that somebody waits for.
    #[inline]
    pub(crate) fn note_traffic(&mut self, bytes: u64, now: Monotonic) {
        self.pace.note_traffic(bytes, now);
    }

    /// Whether no job is under way.
    pub(crate) const fn may_idle(&self) -> bool {
        self.job.is_none() && !self.has_let_go
    }

    pub(crate) const fn is_passing(&self) -> bool {
        matches!(self.job, Some(Job::Pass(_)))
    }

    /// The files that are open for writing.
    pub(crate) fn files(&self) -> impl Iterator<Item = FileId> {
        self.writer.files()
    }

    /// Takes the findings of the passes that have ended.
    pub(crate) fn findings(&mut self) -> PassFindings {
        std::mem::take(&mut self.findings)
    }

    /// The time of the next step that waits for no completion. A job begins only if it `may_begin`, and reads only if
    /// it `may_read`.
    pub(crate) fn next_at(&self, core: &WalCore, may_begin: bool, may_read: bool) -> Option<Monotonic> {
        let now = core.clock.now;
        let step = match self.progress {
            _ if self.has_let_go => Some(now),
            _ if self.job.is_none() => self.choice_at(core).filter(|_| may_begin),
            _ if self.is_reading => None,
            _ if self.writer.has_failed() => (self.writer.backlog() == 0).then_some(now),
            Progress::Needs(Need::Read { .. }) => may_read.then(|| self.read_from(core)),
            Progress::Needs(_) => Some(now),
            Progress::AwaitsWriter => None,
        };
        let write = self.writer.has_next().then(|| self.write_from(core));
        Monotonic::earliest([step, write, self.pace.holds_until().filter(|_| core.holds_appends)])
    }

    fn is_far_behind(core: &WalCore) -> bool {
        core.files.totals().unsorted / 2 > core.options.log_bytes_target
    }

    fn is_urgent(core: &WalCore) -> bool {
        core.is_tight() || Self::is_far_behind(core)
    }

    fn read_from(&self, core: &WalCore) -> Monotonic {
        if Self::is_urgent(core) { core.clock.now } else { self.pace.read_from() }
    }

    fn write_from(&self, core: &WalCore) -> Monotonic {
        if Self::is_urgent(core) { core.clock.now } else { self.pace.write_from() }
    }

    /// The situation while appends go on.
    fn situation(&self, core: &WalCore) -> PassConditions {
        let (segment_bytes, pressure) = (core.options.segment_bytes, core.disk_pressure());
        PassConditions {
            segment_bytes,
            budget: core.options.log_bytes_target,
            is_steady: core.options.steady,
            is_thorough: pressure.is_short(),
            pressure,
            room: if self.schedule.lacks_room { 0 } else { core.room_for_files() },
            has_spare: core.segments.free.iter().any(|spare| spare.bytes == segment_bytes),
            has_surplus: core.segments.has_surplus(),
        }
    }

    /// Whether the pressure on the disk makes passes consider all files, and not only the table's candidates.
    fn considers_all_files(core: &WalCore) -> bool {
        let totals = core.files.totals();
        core.disk_pressure().rewrites_dense_files(totals.live, totals.garbage)
    }

    /// The time of the next choice.
    fn choice_at(&self, core: &WalCore) -> Option<Monotonic> {
        let Schedule { seen, chosen_at, pause_at, backoff, .. } = self.schedule;
        let version = core.files.version();
        let has_sources = core.files.candidates().next().is_some() || Self::considers_all_files(core);
        match seen {
            _ if !has_sources && !core.segments.has_surplus() => None,
            None => Some(chosen_at.after(backoff.unwrap_or_default())),
            Some((seen, _)) if seen.files != version.files => Some(chosen_at),
            Some(seen) if seen != (version, self.situation(core)) => Some(chosen_at.after(CHOOSE_EVERY)),
            Some(_) => pause_at,
        }
    }

    /// Chooses the next job, if any.
    fn choose(&mut self, core: &mut WalCore) {
        let (now, situation) = (core.clock.now, self.situation(core));
        let is_paused = now >= self.pace.paused_from();
        if is_paused {
            core.segments.drop_surplus();
        }
        let mut candidates = match Self::considers_all_files(core) {
            true => Vec::from_iter(core.files.movable()),
            false => Vec::from_iter(core.files.candidates()),
        };
        self.corrupt_sources.forget_released(core);
        candidates.retain(|(base, _)| !(situation.is_tight() && self.corrupt_sources.contains(*base)));
        let totals = core.files.totals();
        let thorough = PassConditions { is_thorough: true, ..situation };
        let current = if is_paused { thorough } else { situation };
        let estimated = candidates
            .iter()
            .find(|(_, file)| file.is_estimated && (current.is_steady || current.is_tight()));
        if let Some(plan) = current.choose(&candidates, totals) {
            tracing::debug!(sources = plan.sources.len(), plan.level, plan.fills_spare, "a pass begins");
            self.job = Some(Job::Pass(Box::new(Pass::new(plan))));
        } else if let Some(&(base, _)) = estimated.filter(|_| current.is_thorough) {
            self.job = Some(Job::Recount(Box::new(Recount::new(core, base))));
        }
        let awaits_pause = self.job.is_none()
            && !is_paused
            && (estimated.is_some()
                || core.segments.has_surplus()
                || thorough.choose(&candidates, totals).is_some());
        // If a spare does not help either, the next attempt trusts the file system again.
        let is_settled = self.job.is_none() && !std::mem::take(&mut self.schedule.lacks_room);
        self.schedule.seen = is_settled.then(|| (core.files.version(), situation));
        (self.schedule.chosen_at, self.schedule.pause_at) =
            (now, awaits_pause.then(|| self.pace.paused_from()));
        self.progress = Progress::Needs(Need::Step);
        self.pace.begin();
    }

    /// Does the work of one turn, and returns the read that it needs. A checkpoint from `next_checkpoint` on has not
    /// begun yet.
    pub(crate) fn advance(
        &mut self,
        core: &mut WalCore,
        io: &mut dyn Io,
        (may_begin, may_read): (bool, bool),
        next_checkpoint: Lsn,
    ) -> Option<ReadJob> {
        let now = core.clock.now;
        if self.job.is_none() && may_begin && self.choice_at(core).is_some_and(|at| now >= at) {
            self.choose(core);
        }
        self.work(core, next_checkpoint);
        self.submit(core, io);
        let read = self.next_read().filter(|_| may_read && now >= self.read_from(core));
        if let Some(read) = &read {
            self.is_reading = true;
            self.pace.note_read(read.extent_bytes, now);
            core.stats.sort_read_bytes += read.extent_bytes as u64;
        }
        let is_copying = matches!(&self.job, Some(Job::Pass(pass)) if pass.is_copying());
        let holds = is_copying
            && Self::is_far_behind(core)
            && self.pace.holds_until().is_some_and(|until| now < until);
        self.has_let_go = std::mem::replace(&mut core.holds_appends, holds) && !holds;
        read
    }

    fn next_read(&self) -> Option<ReadJob> {
        let Progress::Needs(Need::Read { base, extent, bytes }) = self.progress else { return None };
        let is_wanted = self.job.is_some() && !self.is_reading && !self.writer.has_failed();
        is_wanted.then(|| ReadJob::raw(ReadPurpose::Sort, base, extent, bytes))
    }

    /// Runs the job until it waits, ends, or has used the turn.
    fn work(&mut self, core: &mut WalCore, next_checkpoint: Lsn) {
        if self.is_reading || self.job.is_none() {
            return;
        }
        if self.writer.has_failed() {
            if let Some(error) = self.writer.take_error() {
                self.fail(core, &error);
            }
            return;
        }
        let mut budget = self.pace.turn_bytes();
        while budget > 0 && self.progress == Progress::Needs(Need::Step) {
            self.progress = match &mut self.job {
                Some(Job::Pass(pass)) => pass.step(core, &mut self.writer, next_checkpoint, &mut budget),
                Some(Job::Recount(recount)) => Progress::Needs(recount.step(core, &mut budget)),
                None => return,
            };
            if let Some(Job::Pass(pass)) = &mut self.job
                && let Some((base, entries)) = pass.corrupt.take()
                && core.is_tight()
                && self.corrupt_sources.insert(core, base, entries)
            {
                let (subject, message) =
                    (core.path_of(base).display().to_string(), "it has a corrupt entry".into());
                self.writer.abandon(IoError {
                    kind: IoErrorKind::Other,
                    operation: "free",
                    subject,
                    message,
                });
                // The next pass has other sources, so its pause need not grow.
                self.schedule.backoff = None;
                return;
            }
        }
        if self.progress == Progress::Needs(Need::Nothing) {
            if let Some(Job::Pass(pass)) = self.job.take() {
                core.stats.passes += 1;
                self.findings = PassFindings { lost: pass.lost, mended: pass.mended };
            }
            (self.schedule.backoff, self.schedule.lacks_room) = (None, false);
        }
    }

    /// Ends a job whose files are removed.
    fn fail(&mut self, core: &WalCore, error: &IoError) {
        tracing::warn!(%error, "a pass is abandoned; its sources stay, and it is tried again");
        let schedule = &mut self.schedule;
        schedule.backoff =
            Some(schedule.backoff.map_or(CHOOSE_EVERY, |backoff| BACKOFF_MAX.min(2 * backoff)));
        schedule.lacks_room = matches!(error.kind, IoErrorKind::NoSpace | IoErrorKind::ShortWrite);
        (schedule.chosen_at, self.job) = (core.clock.now, None);
    }

    fn submit(&mut self, core: &mut WalCore, io: &mut dyn Io) {
        if !core.failed
            && self.writer.has_next()
            && core.clock.now >= self.write_from(core)
            && let Some(op) = self.writer.operation()
        {
            if let Op::Write { data, .. } = &op {
                self.pace.note_write(data.iter().map(Bytes::len).sum(), core.clock.now);
            }
            core.submit(io, PendingOp::WriteSorted, op);
        }
    }

    /// Handles the result of the job's read.
    pub(crate) fn read_done(&mut self, extent: Lsn, result: Result<Bytes, ReadError>) {
        (self.is_reading, self.progress) = (false, Progress::Needs(Need::Step));
        let bytes = match result {
            Ok(bytes) => bytes,
            Err(error) => {
                // Without its summary, a segment is scanned.
                if matches!(&error, ReadError::Io(error) if is_access_error(error))
                    && name::owner(extent) == extent
                    && let Some(Job::Pass(pass)) = &mut self.job
                {
                    return pass.skip_source();
                }
                Bytes::new()
            }
        };
        match &mut self.job {
            Some(Job::Pass(pass)) => pass.take(extent, bytes),
            Some(Job::Recount(recount)) => recount.take(extent, bytes),
            None => {}
        }
    }

    /// Handles the completion of an operation on a sorted file.
    #[cold]
    pub(crate) fn written(
        &mut self,
        core: &mut WalCore,
        io: &mut dyn Io,
        result: Result<Output, IoError>,
    ) -> Result<(), WalError> {
        self.writer.done(result)?;
        if self.progress == Progress::AwaitsWriter {
            self.progress = Progress::Needs(Need::Step);
        }
        self.submit(core, io);
        Ok(())
    }
}
