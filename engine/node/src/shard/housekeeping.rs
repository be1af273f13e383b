//! The steps of a shard's housekeeping that may change the state of the WAL. `running::housekeeping` has the others.
//! The steps are spread over the phases of the tick. A tick runs either all of them or none, so every step must be safe
//! to call when it has nothing to do.
//!
//! A service declares when it needs the housekeeping by listing a task in `ShardServices::tasks`. A tick may skip the
//! housekeeping only if no task has work or an expired deadline (invariant 49 in `docs/internals/invariants.md`).

use super::Shard;
use super::offline::OfflineShard;
use super::open_wal::OpenWal;
use super::stop::StopState;
use super::wal_state::WalState;
use crate::mailbox::events::Event;
use crate::model::error::Error;
use crate::services::{CALL_STUCK_AFTER, RunningCall};
use tidelog_io::Io;

impl Shard {
    /// Retries writes of the small files, scrubs them and the snapshots, monitors the disk and the state machines, and
    /// advances the state of the WAL.
    #[cold]
    pub(super) fn run_maintenance(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        self.base.services.modify().peer_files.retry(io);
        if let Some(mut running) = self.running() {
            running.scrub_files(io);
            running.check_disk();
            running.check_bucket_access(io);
            running.open.check_state_machines()?;
        }
        self.drop_failed_wal(io);
        let base = &mut self.base;
        match &mut self.state {
            WalState::Open(open) => base.services.modify().disk.check_space(
                io,
                base.clock.now,
                &mut open.wal,
                &base.inbox.lifecycle.events,
            ),
            WalState::Offline(wal) => {
                base.services.modify().scrubber.suspend(io);
                OfflineShard { base, wal }.drain_failed_wal(io)?;
                base.services.modify().disk.check_space_offline(io, base.clock.now, wal);
            }
        }
        base.services.modify().replica_manager.state_machines.threads.check_stuck_calls(base.clock.now, |&RunningCall { partition, call, .. }| {
            tracing::warn!(%partition, call, "a state machine call has not returned for {} s", CALL_STUCK_AFTER.as_secs());
            base.inbox.lifecycle.events.publish(Event::StateMachineStuck { partition, call });
        });
        Ok(())
    }

    /// Starts the replicas of created logs, drops those of deleted logs, and releases the inputs that were waiting for
    /// them.
    #[cold]
    pub(super) fn follow_catalog(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        let (WalState::Open(open), base) = (&mut self.state, &mut self.base) else { return Ok(()) };
        let services = base.services.modify();
        let map = services.node.map.as_ref();
        let is_stopping = services.stop.rejects_work();
        if let Some(other_completions) = services.replica_manager.follow_catalog(
            io,
            open,
            &mut base.network,
            base.clock,
            map,
            is_stopping,
        )? {
            self.handle_completions(io, other_completions);
        }
        if let Some(mut running) = self.running() {
            running.release_early_inputs(io);
        }
        Ok(())
    }

    /// Publishes the metrics and schedules the next housekeeping. During a graceful stop, this also closes the WAL once
    /// the in-flight requests have finished or timed out. Returns whether the shard has stopped.
    #[cold]
    pub(super) fn finish_housekeeping(&mut self, io: &mut dyn Io) -> Result<bool, Error> {
        if let WalState::Open(open) = &mut self.state {
            open.check_state_machines()?;
            open.batch_delay.wake();
        }
        let newest_timestamp = || self.state.as_open().map(OpenWal::newest_timestamp).unwrap_or_default();
        self.base.services.modify().steady_clock.tick(io, newest_timestamp);
        let should_close = matches!(self.base.services.stop, StopState::Finishing { deadline } if self.state.is_drained() || self.base.clock.now >= deadline);
        let close_result = if should_close { self.close(io) } else { Ok(()) };
        let base = &mut self.base;
        let open = self.state.as_open();
        base.meter.update_disk_metrics(open, &base.services.disk);
        base.publish_metrics(open);
        if base.services.monitor.is_due(base.clock.now) {
            base.run_monitor(self.state.view());
        }
        let tasks = base.services.tasks(self.state.view(), base.clock.now);
        base.services.reschedule(base.clock.now, tasks.iter());
        close_result.map(|()| should_close)
    }

    /// Returns the name of any work that the last tick has skipped and that the next tick may skip too. By invariant
    /// 49, there must be none. This queries every service, and is meant for the simulator's checkers.
    pub fn missed_work(&self) -> Option<&'static str> {
        let base = &self.base;
        let now = self.base.clock.now;
        let are_metrics_missed = !base.is_housekeeping_due()
            && self
                .state
                .as_open()
                .is_some_and(|open| !base.meter.is_current(&base.inbox.metrics.load(), open));
        let missed_task = base.services.missed_task(now, base.services.tasks(self.state.view(), now).iter());
        missed_task.or(are_metrics_missed.then_some("the metrics"))
    }
}
