//! Housekeeping: the WAL's work in each event-loop tick that no append waits for.
//!
//! A round of housekeeping runs after the tick's batch has been submitted. If the round leaves no work in progress, it
//! starts an idle period ([`IdleLimits`]) during which later ticks skip housekeeping. Builds with debug assertions run
//! the skipped rounds too, and assert that they do nothing.
//!
//! The idle period is independent of whether the WAL itself is *idle*, which means that no batch is being filled or
//! written. Otherwise the WAL is *busy*.

use super::background::reclaim;
use super::idle_limits::IdleLimits;
use super::{NO_FLAGS, SaveCallback, Wal};
use tidelog_io::Io;
use tidelog_types::Monotonic;

impl Wal {
    /// Runs a round of housekeeping, unless the WAL has failed.
    pub(super) fn run_housekeeping(&mut self, io: &mut dyn Io, save: Option<&mut SaveCallback<'_>>) {
        if self.core.failed {
            return;
        }
        self.checkpoints.abandon_if_stuck(&mut self.core);
        if self.core.growing.is_empty()
            && let Some(save) = save
            && self.checkpoint_is_due()
        {
            self.checkpoints.begin(&mut self.core, save);
        }
        self.checkpoints.encode(&self.core);
        if self.core.growing.is_empty() {
            // Background work goes to the front of the next batch, because there might never be room for it after the
            // entries.
            self.append_background_work();
            if self.may_submit() && !self.core.growing.is_empty() {
                self.submit(io, NO_FLAGS);
            }
        }
        self.checkpoints.submit_verify_read(&mut self.core, io);
        self.update_fullness();
        self.maintain_files(io);
        self.update_fullness();
        self.core.close_cold_files(io);
        self.core.retry_bad_file(io);
        self.drive_allocator(io);
        self.read_for_scrubber(io);
        self.scrubber.start_header_repair(&mut self.core, io);
        self.core.idle_limits = if self.may_idle() { self.next_idle_limits() } else { IdleLimits::default() };
    }

    /// Whether housekeeping may be skipped, because no work is waiting for the next tick or for a batch.
    fn may_idle(&self) -> bool {
        let core = &self.core;
        self.rewriter.may_idle()
            && self.checkpoints.may_idle()
            && self.summaries.may_idle(core)
            && self.scrubber.may_idle(&self.checkpoints)
            && core.allocator.may_idle(core.spare_demand())
            && core.space.may_idle()
            && core.arbiter.may_idle()
            && !core.open_files.has_surplus()
            && !reclaim::has_candidate(core, &self.checkpoints)
    }

    fn next_idle_limits(&self) -> IdleLimits {
        let (core, lsn) = (&self.core, self.core.growing.lsn);
        let (idle_deadline, busy_deadline) = (self.earliest_timer(true), self.earliest_timer(false));
        let until = Monotonic::earliest([idle_deadline, self.checkpoints.due_at(core)]);
        let mut until_lsn = self.checkpoints.due_lsn(core);
        if lsn == core.active.header.start() {
            // A checkpoint may be waiting for the first batch of this segment, so any batch ends the idle period.
            until_lsn = until_lsn.min(lsn.plus(1));
        }
        let mut limits = IdleLimits {
            until: until.unwrap_or(Monotonic(u64::MAX)),
            until_lsn,
            idle_deadline,
            busy_deadline,
        };
        limits.on_batch(lsn);
        limits
    }

    /// The earliest housekeeping timer, for an idle WAL if `is_idle` is set and otherwise for a busy one.
    fn earliest_timer(&self, is_idle: bool) -> Option<Monotonic> {
        let core = &self.core;
        Monotonic::earliest([
            self.files_deadline(),
            // A checkpoint can start only when the caller supplies a save callback, so an overdue one does not request
            // a tick.
            self.checkpoints.due_at(core).filter(|at| *at > core.clock.now),
            core.allocator.next_deadline(),
            core.bad_files.retry_at(),
            self.scrubber.next_deadline(core, is_idle, self.reader.is_busy()),
            core.space.rejection_deadline(core.clock.now),
        ])
    }

    /// Computes [`Self::deadline`] without using the deadlines cached in `idle_limits`.
    pub(super) fn compute_deadline(&self) -> Option<Monotonic> {
        let (core, is_idle) = (&self.core, self.core.is_idle());
        if !core.events.is_empty() {
            return Some(core.clock.now);
        }
        // Housekeeping runs only after the batch is submitted, so a deadline would make a caller that delays the batch
        // spin until then.
        if core.failed || self.is_ready() && core.idle_limits.has_expired(core.clock.now) {
            return None;
        }
        if is_idle && self.has_background_work() {
            return Some(core.clock.now);
        }
        Monotonic::earliest([self.marker_deadline(), self.earliest_timer(is_idle)])
    }

    /// Runs a round of housekeeping during an idle period, and asserts that it does nothing.
    pub(super) fn assert_housekeeping_idle(&mut self, io: &mut dyn Io, save: Option<&mut SaveCallback<'_>>) {
        let effects = |wal: &Wal| {
            let core = &wal.core;
            (
                core.idle_limits,
                core.operations.next_token(),
                core.events.len(),
                core.growing.bytes(),
                core.stats,
            )
        };
        let effects_before = effects(self);
        assert!(self.may_idle(), "new work must end the idle period of housekeeping");
        self.run_housekeeping(io, save);
        assert_eq!(effects(self), effects_before, "skipped housekeeping must have nothing to do");
    }
}
