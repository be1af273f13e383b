//! Segment rewrites: background jobs that copy the live entries of old segments into immutable sorted segments, in
//! which the entries of each partition are contiguous. This makes reads of old entries sequential, keeps the index
//! small, and frees the space of dead entries.
//!
//! [`Rewriter`] runs one job at a time: a [`segment_rewrite`], a [`recount`] of a file's live bytes, or an
//! [`evacuation`] on a full disk.
//! [`planner`] selects the job, and [`throttle`] limits its speed. A job has one read and one write in flight, and does
//! a bounded amount of work per tick. A failed write abandons only the job, and a source file that cannot be opened is
//! skipped.

mod corrupt_sources;
mod evacuation;
pub(crate) mod output;
mod planner;
mod recent_writes;
mod recount;
mod segment_rewrite;
mod source;
mod throttle;

use crate::error::{ReadError, WalError};
use crate::segment::file_writer::FileWriter;
use crate::segment::name;
use crate::segment::table::TableVersion;
use crate::wal::bad_files::is_access_error;
use crate::wal::operations::PendingOp;
use crate::wal::read::job::{ReadJob, ReadPurpose};
use crate::wal::shared_state::SharedState;
use bytes::Bytes;
use core::time::Duration;
use corrupt_sources::CorruptSources;
use evacuation::Evacuation;
use planner::RewriteConditions;
use recent_writes::RecentWrites;
use recount::Recount;
use segment_rewrite::{Progress, SegmentRewrite};
use source::Need;
use throttle::Throttle;
use tidelog_io::{FileId, Io, IoError, IoErrorKind, Op, Output};
use tidelog_types::{Lsn, Monotonic};

/// Minimum time between two planning attempts if only live bytes or free space have changed.
const PLAN_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum delay before the next job after a failure. The delay starts at [`PLAN_INTERVAL`] and doubles.
const BACKOFF_MAX: Duration = Duration::from_secs(30);

#[derive(Debug)]
enum Job {
    Rewrite(Box<SegmentRewrite>),
    Recount(Box<Recount>),
    Evacuation(Box<Evacuation>),
}

/// The state that determines when the next job is planned.
#[derive(Debug, Default)]
struct Schedule {
    /// The inputs of the last planning attempt, or `None` if another attempt is needed even if they are unchanged.
    last_inputs: Option<(TableVersion, RewriteConditions)>,
    /// The time of the last planning attempt, or of the last failure of a job.
    planned_at: Monotonic,
    /// The time at which appends will count as paused, if that would change the plan.
    pause_at: Option<Monotonic>,
    /// The delay after the last job, if it failed.
    backoff: Option<Duration>,
    /// Whether the last job ran out of space, regardless of the free space that the file system reported.
    is_out_of_space: bool,
}

/// The corruption that a finished rewrite has handled, for the scrubber's statistics.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RewriteFindings {
    /// The number of entries that the rewrite reported as corrupt.
    pub(crate) lost_entries: u64,
    /// The number of corrupt files whose readable entries the rewrite copied.
    pub(crate) repaired_files: u64,
}

/// Plans and runs the segment rewrites of one WAL.
#[derive(Debug)]
pub(crate) struct Rewriter {
    job: Option<Job>,
    /// What the job is waiting for. If that is a read, it has been submitted only if `is_reading` is set.
    progress: Progress,
    is_reading: bool,
    writer: FileWriter,
    throttle: Throttle,
    schedule: Schedule,
    recent_writes: RecentWrites,
    corrupt_sources: CorruptSources,
    /// Set when the last tick stopped throttling appends, so that the throttled appends need another tick.
    has_unblocked_appends: bool,
    findings: RewriteFindings,
}

impl Rewriter {
    pub(crate) fn new(writer: FileWriter, now: Monotonic) -> Rewriter {
        Rewriter {
            job: None,
            progress: Progress::Needs(Need::Step),
            is_reading: false,
            writer,
            throttle: Throttle::new(now),
            schedule: Schedule::default(),
            recent_writes: RecentWrites::default(),
            corrupt_sources: CorruptSources::default(),
            has_unblocked_appends: false,
            findings: RewriteFindings::default(),
        }
    }

    /// Accounts for a batch of foreground writes, which a caller is waiting for.
    #[inline]
    pub(crate) fn record_traffic(&mut self, bytes: u64, now: Monotonic) {
        self.throttle.record_traffic(bytes, now);
    }

    /// Whether no job is in progress and no further tick is needed.
    pub(crate) const fn may_idle(&self) -> bool {
        self.job.is_none() && !self.has_unblocked_appends
    }

    pub(crate) const fn is_rewriting(&self) -> bool {
        matches!(self.job, Some(Job::Rewrite(_)))
    }

    /// Whether an evacuation has copies for the next batch, and the WAL has room for them.
    #[inline]
    pub(crate) fn awaits_batch(&self, shared: &SharedState) -> bool {
        matches!(&self.job, Some(Job::Evacuation(evacuation)) if evacuation.awaits_batch(shared))
    }

    /// Puts those copies into the growing batch, which must be empty. Returns `false` if nothing was appended.
    #[inline]
    pub(crate) fn append_next(&mut self, shared: &mut SharedState) -> bool {
        match &mut self.job {
            Some(Job::Evacuation(evacuation)) if evacuation.awaits_batch(shared) => {
                evacuation.append_copies(shared)
            }
            _ => false,
        }
    }

    /// The files that are open for writing.
    pub(crate) fn files(&self) -> impl Iterator<Item = FileId> {
        self.writer.files()
    }

    /// Takes the findings of the finished rewrites.
    pub(crate) fn take_findings(&mut self) -> RewriteFindings {
        std::mem::take(&mut self.findings)
    }

    /// The time at which the next step is due, or `None` if there is no work or it is waiting for I/O. A job starts
    /// only if `may_begin` is set, and reads only if `may_read` is set.
    pub(crate) fn next_deadline(
        &self,
        shared: &SharedState,
        may_begin: bool,
        may_read: bool,
    ) -> Option<Monotonic> {
        let now = shared.clock.now;
        let step_at = match self.progress {
            _ if self.has_unblocked_appends => Some(now),
            _ if self.job.is_none() => self.next_plan_at(shared).filter(|_| may_begin),
            _ if self.is_reading || self.awaits_batch(shared) => None,
            _ if self.writer.has_failed() => (self.writer.backlog() == 0).then_some(now),
            Progress::Needs(Need::Read { .. }) => may_read.then(|| self.next_read_at(shared)),
            Progress::Needs(_) => Some(now),
            Progress::AwaitsWriter => None,
        };
        let write_at = self.writer.has_next().then(|| self.next_write_at(shared));
        Monotonic::earliest([
            step_at,
            write_at,
            self.throttle.throttle_appends_until().filter(|_| shared.throttles_appends),
        ])
    }

    /// Whether the segments in which many partitions are interleaved take more than twice their budget.
    fn is_far_behind(shared: &SharedState) -> bool {
        shared.files.totals().unsorted_bytes / 2 > shared.options.interleaved_budget
    }

    /// Whether the rewrite ignores the throttle.
    fn is_urgent(shared: &SharedState) -> bool {
        shared.is_tight() || Self::is_far_behind(shared)
    }

    fn next_read_at(&self, shared: &SharedState) -> Monotonic {
        if Self::is_urgent(shared) { shared.clock.now } else { self.throttle.next_read_at() }
    }

    fn next_write_at(&self, shared: &SharedState) -> Monotonic {
        if Self::is_urgent(shared) { shared.clock.now } else { self.throttle.next_write_at() }
    }

    /// The conditions for planning, assuming that no writes are recent.
    fn conditions(&self, shared: &SharedState) -> RewriteConditions {
        let segment_bytes = shared.options.segment_bytes;
        let pressure = shared.disk_pressure();
        RewriteConditions {
            segment_bytes,
            is_light: shared.is_light(),
            interleaved_budget: shared.options.interleaved_budget,
            reclaims_eagerly: shared.options.reclaims_eagerly,
            recent: None,
            pressure,
            available_bytes: if self.schedule.is_out_of_space { 0 } else { shared.rewrite_bytes_available() },
            has_spare: shared.allocator.spares.iter().any(|spare| spare.bytes == segment_bytes),
        }
    }

    /// Whether disk pressure makes the planner consider all files rather than only the segment table's candidates.
    fn considers_all_files(shared: &SharedState) -> bool {
        let totals = shared.files.totals();
        shared.disk_pressure().rewrites_dense_files(totals.live_bytes, totals.garbage_bytes)
    }

    /// The time of the next planning attempt, or `None` if none is needed.
    fn next_plan_at(&self, shared: &SharedState) -> Option<Monotonic> {
        let Schedule { last_inputs, planned_at, pause_at, backoff, .. } = self.schedule;
        let version = shared.files.version();
        let has_sources = shared.files.candidates().next().is_some() || Self::considers_all_files(shared);
        match last_inputs {
            _ if !has_sources => None,
            None => Some(planned_at.after(backoff.unwrap_or_default())),
            // A file got a summary or was removed, so plan again immediately.
            Some((last_version, _)) if last_version.files != version.files => Some(planned_at),
            Some(last_inputs) if last_inputs != (version, self.conditions(shared)) => {
                Some(planned_at.after(PLAN_INTERVAL))
            }
            Some(_) => pause_at,
        }
    }

    /// Plans and starts the next job, if any is needed.
    fn plan_next_job(&mut self, shared: &mut SharedState) {
        let now = shared.clock.now;
        let conditions = self.conditions(shared);
        let is_paused = now >= self.throttle.paused_from();
        let mut candidates = match Self::considers_all_files(shared) {
            true => Vec::from_iter(shared.files.rewritable()),
            false => Vec::from_iter(shared.files.candidates()),
        };
        self.corrupt_sources.forget_released(shared);
        candidates.retain(|(base, _)| !(conditions.is_tight() && self.corrupt_sources.contains(*base)));
        let totals = shared.files.totals();
        let end = shared.growing.lsn;
        let recent = (Lsn(end.0 - self.recent_writes.observe(end, now)), end);
        let is_lenient = !is_paused && !conditions.pressure.is_short() && !conditions.is_light;
        let current_conditions = RewriteConditions { recent: is_lenient.then_some(recent), ..conditions };
        let recount_candidate = candidates.iter().find(|(_, file)| {
            file.is_estimated && (current_conditions.reclaims_eagerly || current_conditions.is_tight())
        });
        if let Some(plan) = current_conditions.plan(&candidates, totals) {
            tracing::debug!(
                sources = plan.sources.len(),
                plan.level,
                plan.fills_spare,
                "segment rewrite started"
            );
            self.job = Some(Job::Rewrite(Box::new(SegmentRewrite::new(plan))));
        } else if let Some(&(base, _)) = recount_candidate.filter(|_| !is_lenient) {
            self.job = Some(Job::Recount(Box::new(Recount::new(shared, base))));
        } else if shared.is_full()
            && let Some(base) = conditions.plan_evacuation(&candidates, shared.evacuation_bytes_available())
        {
            self.job = Some(Job::Evacuation(Box::new(Evacuation::new(base))));
        }
        let awaits_pause = self.job.is_none()
            && !is_paused
            && (recount_candidate.is_some() || conditions.plan(&candidates, totals).is_some());
        // After a job ran out of space, the planner may only overwrite a spare. If that yields no job either, another
        // attempt follows, which trusts the reported free space again.
        let has_no_work = self.job.is_none() && !std::mem::take(&mut self.schedule.is_out_of_space);
        self.schedule.last_inputs = has_no_work.then(|| (shared.files.version(), conditions));
        (self.schedule.planned_at, self.schedule.pause_at) =
            (now, awaits_pause.then(|| self.throttle.paused_from()));
        self.progress = Progress::Needs(Need::Step);
        self.throttle.begin();
    }

    /// Does one tick's work, and returns the read that the job needs next, if any. No checkpoint has been started at or
    /// after the LSN `next_checkpoint`.
    pub(crate) fn advance(
        &mut self,
        shared: &mut SharedState,
        io: &mut dyn Io,
        (may_begin, may_read): (bool, bool),
        next_checkpoint: Lsn,
    ) -> Option<ReadJob> {
        let now = shared.clock.now;
        if self.job.is_none() && may_begin && self.next_plan_at(shared).is_some_and(|at| now >= at) {
            self.plan_next_job(shared);
        }
        self.run_job(shared, next_checkpoint);
        self.submit_next_write(shared, io);
        let read = self.next_read().filter(|_| may_read && now >= self.next_read_at(shared));
        if let Some(read) = &read {
            self.is_reading = true;
            self.throttle.record_read(read.extent_bytes, now);
            shared.stats.rewrite_read_bytes += read.extent_bytes as u64;
        }
        let is_copying = matches!(&self.job, Some(Job::Rewrite(rewrite)) if rewrite.is_copying());
        let throttles_appends = is_copying
            && Self::is_far_behind(shared)
            && self.throttle.throttle_appends_until().is_some_and(|until| now < until);
        self.has_unblocked_appends =
            std::mem::replace(&mut shared.throttles_appends, throttles_appends) && !throttles_appends;
        read
    }

    fn next_read(&self) -> Option<ReadJob> {
        let Progress::Needs(Need::Read { base, extent, bytes }) = self.progress else { return None };
        let is_needed = self.job.is_some() && !self.is_reading && !self.writer.has_failed();
        is_needed.then(|| ReadJob::raw(ReadPurpose::Rewrite, base, extent, bytes))
    }

    /// Runs the job until it has to wait, finishes, or has used up this tick's budget.
    fn run_job(&mut self, shared: &mut SharedState, next_checkpoint: Lsn) {
        if self.is_reading || self.job.is_none() {
            return;
        }
        if self.writer.has_failed() {
            if let Some(error) = self.writer.take_error() {
                self.fail(shared, &error);
            }
            return;
        }
        let mut budget = self.throttle.tick_budget();
        while budget > 0 && self.progress == Progress::Needs(Need::Step) && !self.awaits_batch(shared) {
            self.progress = match &mut self.job {
                Some(Job::Rewrite(rewrite)) => {
                    rewrite.step(shared, &mut self.writer, next_checkpoint, &mut budget)
                }
                Some(Job::Recount(recount)) => Progress::Needs(recount.step(shared, &mut budget)),
                Some(Job::Evacuation(evacuation)) => Progress::Needs(evacuation.step(shared, &mut budget)),
                None => return,
            };
            if let Some(Job::Evacuation(evacuation)) = &mut self.job
                && let Some(entries) = evacuation.reader.corrupt_entries.take()
                && self.corrupt_sources.insert(shared, evacuation.base(), entries)
            {
                self.job = None;
                return;
            }
            // A corrupt entry keeps its file alive. On a tight disk, copying the other entries would then use up space
            // and free none, so the rewrite is abandoned.
            if let Some(Job::Rewrite(rewrite)) = &mut self.job
                && let Some((base, entries)) = rewrite.corrupt_entries.take()
                && shared.is_tight()
                && self.corrupt_sources.insert(shared, base, entries)
            {
                let subject = shared.path_of(base).display().to_string();
                let message = "it has a corrupt entry".into();
                self.writer.abandon(IoError {
                    kind: IoErrorKind::Other,
                    operation: "free",
                    subject,
                    message,
                });
                // The next rewrite has different sources, so the backoff need not grow.
                self.schedule.backoff = None;
                return;
            }
        }
        if self.progress == Progress::Needs(Need::Nothing) {
            let job = self.job.take();
            if let Some(Job::Evacuation(evacuation)) = &job
                && shared.files.get(evacuation.base()).is_some_and(|file| file.stats.live_bytes > 0)
            {
                return self.back_off(shared.clock.now);
            }
            if let Some(Job::Rewrite(rewrite)) = job {
                shared.stats.rewrites += 1;
                tidelog_types::Branch::RewriteFinished.mark();
                self.findings = RewriteFindings {
                    lost_entries: rewrite.lost_entries,
                    repaired_files: rewrite.repaired_files,
                };
            }
            (self.schedule.backoff, self.schedule.is_out_of_space) = (None, false);
        }
    }

    /// Ends a failed job, whose output files are deleted, and backs off.
    fn fail(&mut self, shared: &SharedState, error: &IoError) {
        tracing::warn!(%error, "segment rewrite abandoned; its sources are retained and it will be retried");
        tidelog_types::Branch::RewriteAbandoned.mark();
        self.schedule.is_out_of_space = matches!(error.kind, IoErrorKind::NoSpace | IoErrorKind::ShortWrite);
        self.back_off(shared.clock.now);
    }

    /// Ends the job, and delays the next one.
    fn back_off(&mut self, now: Monotonic) {
        let backoff = self.schedule.backoff.map_or(PLAN_INTERVAL, |backoff| BACKOFF_MAX.min(2 * backoff));
        (self.schedule.backoff, self.schedule.planned_at, self.job) = (Some(backoff), now, None);
    }

    fn submit_next_write(&mut self, shared: &mut SharedState, io: &mut dyn Io) {
        if !shared.failed
            && self.writer.has_next()
            && shared.clock.now >= self.next_write_at(shared)
            && let Some(op) = self.writer.next_operation()
        {
            if let Op::Write { data, .. } = &op {
                self.throttle.record_write(data.iter().map(Bytes::len).sum(), shared.clock.now);
            }
            shared.submit(io, PendingOp::WriteSorted, op);
        }
    }

    /// Handles the result of the job's read.
    pub(crate) fn on_read_complete(&mut self, extent: Lsn, result: Result<Bytes, ReadError>) {
        (self.is_reading, self.progress) = (false, Progress::Needs(Need::Step));
        let bytes = match result {
            Ok(bytes) => bytes,
            Err(error) => {
                // Skip the source only if the file itself is inaccessible. Any other failure is passed on as empty
                // bytes, so an inaccessible summary makes the job scan the segment instead.
                if matches!(&error, ReadError::Io(error) if is_access_error(error))
                    && name::segment_of(extent) == extent
                {
                    match &mut self.job {
                        Some(Job::Rewrite(rewrite)) => return rewrite.skip_source(),
                        Some(Job::Evacuation(_)) => return self.job = None,
                        _ => {}
                    }
                }
                Bytes::new()
            }
        };
        match &mut self.job {
            Some(Job::Rewrite(rewrite)) => rewrite.on_read(extent, bytes),
            Some(Job::Recount(recount)) => recount.on_read(extent, bytes),
            Some(Job::Evacuation(evacuation)) => evacuation.on_read(extent, bytes),
            None => {}
        }
    }

    /// Handles the completion of an operation on a sorted segment.
    pub(crate) fn on_write_complete(
        &mut self,
        shared: &mut SharedState,
        io: &mut dyn Io,
        result: Result<Output, IoError>,
    ) -> Result<(), WalError> {
        self.writer.on_complete(result)?;
        if self.progress == Progress::AwaitsWriter {
            self.progress = Progress::Needs(Need::Step);
        }
        self.submit_next_write(shared, io);
        Ok(())
    }
}
