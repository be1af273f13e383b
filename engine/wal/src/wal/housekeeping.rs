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
        if self.shared.failed {
            return;
        }
        self.shared.resize_segments_if_due();
        self.checkpoints.abandon_if_stuck(&mut self.shared);
        if self.shared.growing.is_empty()
            && let Some(save) = save
            && self.checkpoint_is_due()
        {
            self.checkpoints.begin(&mut self.shared, save);
        }
        self.checkpoints.encode(&self.shared);
        if self.shared.growing.is_empty() {
            // Background work goes to the front of the next batch, because there might never be room for it after the
            // entries.
            self.append_background_work();
            if self.may_submit() && !self.shared.growing.is_empty() {
                self.submit(io, NO_FLAGS);
            }
        }
        self.checkpoints.submit_verify_read(&mut self.shared, io);
        self.update_fullness();
        self.maintain_files(io);
        self.update_fullness();
        self.shared.close_cold_files(io);
        self.shared.retry_bad_file(io);
        self.drive_allocator(io);
        self.read_for_scrubber(io);
        self.scrubber.start_header_repair(&mut self.shared, io);
        self.shared.idle_limits =
            if self.may_idle() { self.next_idle_limits() } else { IdleLimits::default() };
    }

    /// Whether housekeeping may be skipped, because no work is waiting for the next tick or for a batch.
    fn may_idle(&self) -> bool {
        let shared = &self.shared;
        self.rewriter.may_idle()
            && self.checkpoints.may_idle()
            && self.summaries.may_idle(shared)
            && self.scrubber.may_idle(&self.checkpoints)
            && shared.allocator.may_idle(shared.spare_demand())
            && shared.space.may_idle()
            && shared.arbiter.may_idle()
            && !shared.open_files.has_surplus()
            && !reclaim::has_candidate(shared, &self.checkpoints)
    }

    fn next_idle_limits(&self) -> IdleLimits {
        let shared = &self.shared;
        let lsn = self.shared.growing.lsn;
        let idle_deadline = self.earliest_timer(true);
        let busy_deadline = self.earliest_timer(false);
        let until = Monotonic::earliest([idle_deadline, self.checkpoints.due_at(shared)]);
        let mut until_lsn = self.checkpoints.due_lsn(shared);
        if lsn == shared.active.header.start() {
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
        let shared = &self.shared;
        Monotonic::earliest([
            self.files_deadline(),
            // A checkpoint can start only when the caller supplies a save callback, so an overdue one does not request
            // a tick.
            self.checkpoints.due_at(shared).filter(|at| *at > shared.clock.now),
            shared.allocator.next_deadline(),
            shared.resize_at(),
            shared.bad_files.retry_at(),
            self.scrubber.next_deadline(shared, is_idle, self.reader.is_busy()),
            shared.space.rejection_deadline(shared.clock.now),
        ])
    }

    /// Computes [`Self::deadline`] without using the deadlines cached in `idle_limits`.
    pub(super) fn compute_deadline(&self) -> Option<Monotonic> {
        let shared = &self.shared;
        let is_idle = self.shared.is_idle();
        if !shared.events.is_empty() {
            return Some(shared.clock.now);
        }
        // Housekeeping runs only after the batch is submitted, so a deadline would make a caller that delays the batch
        // spin until then.
        if shared.failed || self.is_ready() && shared.idle_limits.has_expired(shared.clock.now) {
            return None;
        }
        if is_idle && self.has_background_work() {
            return Some(shared.clock.now);
        }
        Monotonic::earliest([self.marker_deadline(), self.earliest_timer(is_idle)])
    }

    /// Runs a round of housekeeping during an idle period, and asserts that it does nothing.
    pub(super) fn assert_housekeeping_idle(&mut self, io: &mut dyn Io, save: Option<&mut SaveCallback<'_>>) {
        let effects = |wal: &Wal| {
            let shared = &wal.shared;
            (
                shared.idle_limits,
                shared.operations.next_token(),
                shared.events.len(),
                shared.growing.bytes(),
                shared.stats,
            )
        };
        let effects_before = effects(self);
        assert!(self.may_idle(), "new work must end the idle period of housekeeping");
        self.run_housekeeping(io, save);
        assert_eq!(effects(self), effects_before, "skipped housekeeping must have nothing to do");
    }
}
