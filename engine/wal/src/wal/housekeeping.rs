//! Housekeeping: all work of a turn that no append waits for.
//!
//! A round runs after the submission of the turn's batch. If it leaves no work under way, it begins a [`IdleLimits`]. Builds
//! with debug assertions run the skipped rounds too, and assert that they do nothing.

use super::background::reclaim;
use super::idle_limits::IdleLimits;
use super::{SaveCallback, Wal};
use tidelog_io::Io;
use tidelog_types::Monotonic;

impl Wal {
    /// Runs a round, unless the WAL has failed.
    #[cold]
    pub(super) fn keep_house(&mut self, io: &mut dyn Io, save: Option<&mut SaveCallback<'_>>) {
        if self.core.failed {
            return;
        }
        if self.core.growing.is_empty()
            && let Some(save) = save
            && self.checkpoint_is_due()
        {
            self.checkpoints.begin(&mut self.core, save);
        }
        self.checkpoints.encode(&self.core);
        if self.core.growing.is_empty() {
            // Background work goes to the front of the next batch, because there might never be room after bulk data.
            self.put_background();
            if self.may_submit() && !self.core.growing.is_empty() {
                self.submit(io, 0);
            }
        }
        self.checkpoints.verify(&mut self.core, io);
        self.update_fullness();
        self.keep_files(io);
        self.update_fullness();
        self.core.close_cold(io);
        self.core.retry_bad_file(io);
        self.make_segments(io);
        self.read_for_scrubber(io);
        self.scrubber.write_headers(&mut self.core, io);
        self.core.idle_limits = if self.may_idle() { self.next_idle_limits() } else { IdleLimits::default() };
    }

    /// Whether no work waits for the next turn, or for a batch.
    fn may_idle(&self) -> bool {
        let core = &self.core;
        self.sorter.may_idle()
            && self.checkpoints.may_idle()
            && self.summaries.may_idle(core)
            && self.scrubber.may_idle(&self.checkpoints)
            && core.segments.may_idle(core.pressure())
            && core.space.may_idle()
            && core.turns.may_idle()
            && !core.open.has_surplus()
            && !reclaim::has_candidate(core, &self.checkpoints)
    }

    fn next_idle_limits(&self) -> IdleLimits {
        let (core, lsn) = (&self.core, self.core.growing.lsn);
        let (idle_deadline, busy_deadline) = (self.timers(true), self.timers(false));
        let until = Monotonic::earliest([idle_deadline, self.checkpoints.due_at(core)]);
        let mut until_lsn = self.checkpoints.due_from(core);
        if lsn == core.active.header.start() {
            // A checkpoint may wait for the first batch of a segment.
            until_lsn = until_lsn.min(lsn.plus(1));
        }
        let mut rest = IdleLimits {
            until: until.unwrap_or(Monotonic(u64::MAX)),
            until_lsn,
            idle_deadline,
            busy_deadline,
        };
        rest.note_batch(lsn);
        rest
    }

    /// The earliest timer of housekeeping, for a WAL that is `idle` or not.
    fn timers(&self, idle: bool) -> Option<Monotonic> {
        let core = &self.core;
        Monotonic::earliest([
            self.files_deadline(),
            // Only a caller that saves can begin a checkpoint, so one that is overdue asks for no turn.
            self.checkpoints.due_at(core).filter(|at| *at > core.clock.now),
            core.segments.retry_at(),
            core.bad_files.retry_at(),
            self.scrubber.next_at(core, idle, self.reader.is_busy()),
            core.space.refusal_deadline(core.clock.now),
        ])
    }

    /// Computes [`Self::deadline`] without the help of a rest.
    #[cold]
    pub(super) fn find_deadline(&self) -> Option<Monotonic> {
        let (core, idle) = (&self.core, self.core.is_idle());
        if !core.events.is_empty() {
            return Some(core.clock.now);
        }
        // Housekeeping follows the submission of the batch. A caller that holds the batch back would spin until then.
        if core.failed || self.is_ready() && core.idle_limits.is_over(core.clock.now) {
            return None;
        }
        if idle && self.has_background() {
            return Some(core.clock.now);
        }
        Monotonic::earliest([self.marker_deadline(), self.timers(idle)])
    }

    /// Runs a round during a rest, and asserts that it does nothing.
    pub(super) fn check_rest(&mut self, io: &mut dyn Io, save: Option<&mut SaveCallback<'_>>) {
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
        let before = effects(self);
        assert!(self.may_idle(), "new work ends the rest of housekeeping");
        self.keep_house(io, save);
        assert_eq!(effects(self), before, "skipped housekeeping has nothing to do");
    }
}
