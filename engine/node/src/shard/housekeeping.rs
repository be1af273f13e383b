//! The *housekeeping* of a shard: the steps of a tick that appends do not need. `Shard::run_tick` calls each step at
//! its place in the tick, but only if the `Scheduler` says that the housekeeping is due. Every step is safe to call
//! when it has nothing to do.
//!
//! A service gets its step called in one of three ways (invariant 49): an input requests the housekeeping from the
//! scheduler; the service contributes a time to `Shard::housekeeping_deadline`; or it is listed in
//! `Shard::unfinished_work`, and then runs in every tick.

use super::Shard;
use super::offline::OfflineShard;
use super::open_wal::OpenWal;
use super::requests::siblings::Siblings;
use super::stop::StopState;
use super::wal_state::{OfflineWal, WalState};
use crate::mailbox::events::Event;
use crate::model::error::Error;
use crate::services::{CALL_STALL_THRESHOLD, RunningCall};
use tidelog_io::Io;
use tidelog_types::Monotonic;

impl Shard {
    /// Runs the timers of the small files, monitors the disk and the state machines, and advances the state of the WAL.
    pub(super) fn run_maintenance(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        self.base.network.retry_files(io);
        self.base
            .steady_clock
            .tick(io, || self.state.as_open().map(OpenWal::newest_timestamp).unwrap_or_default());
        if let Some(mut running) = self.running() {
            running.check_disk();
            running.open.check_state_machines()?;
        }
        self.drop_failed_wal(io);
        let base = &mut self.base;
        match &mut self.state {
            WalState::Open(open) => {
                base.disk.check_space(io, base.clock.now, &mut open.wal, &base.inbox.lifecycle.events)
            }
            WalState::Offline(wal) => {
                OfflineShard { base, wal }.drain_failed_wal(io)?;
                base.disk.check_space_offline(io, base.clock.now, wal);
            }
        }
        base.replica_manager.state_machines.threads.check_stalls(base.clock.now, |&RunningCall { partition, call, .. }| {
            tracing::warn!(%partition, call, "a state machine call has not returned for {} s", CALL_STALL_THRESHOLD.as_secs());
            base.inbox.lifecycle.events.publish(Event::StateMachineStalled { partition, call });
        });
        Ok(())
    }

    /// Starts the replicas of created logs, drops those of deleted logs, and releases the inputs that were waiting for
    /// them.
    pub(super) fn follow_catalog(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        let (WalState::Open(open), base) = (&mut self.state, &mut self.base) else { return Ok(()) };
        let (network, map, is_stopping) =
            (&mut base.network, base.node.map.as_ref(), base.stop.rejects_work());
        if let Some(other_completions) =
            base.replica_manager.follow_catalog(io, open, network, base.clock, map, is_stopping)?
        {
            self.handle_completions(io, other_completions);
        }
        if let Some(mut running) = self.running() {
            running.release_early_inputs(io);
        }
        Ok(())
    }

    /// Completes a stop that has drained, or schedules the next housekeeping. Returns whether the shard has stopped.
    pub(super) fn finish_housekeeping(&mut self, io: &mut dyn Io) -> Result<bool, Error> {
        if let WalState::Open(open) = &mut self.state {
            open.check_state_machines()?;
            open.batch_delay.wake();
        }
        let should_close = matches!(self.base.stop, StopState::Finishing { deadline } if self.state.is_drained() || self.base.clock.now >= deadline);
        let closed = if should_close { self.close(io) } else { Ok(()) };
        let (base, open) = (&mut self.base, self.state.as_open());
        base.meter.update_disk_metrics(open, &base.disk);
        base.publish_metrics(open);
        if base.monitor.is_due(base.clock.now) {
            base.run_monitor(self.state.view());
        }
        if self.unfinished_work().is_some() {
            self.base.scheduler.request_housekeeping();
        }
        self.base.scheduler.schedule_next(self.base.clock.now, self.housekeeping_deadline());
        closed.map(|()| should_close)
    }

    /// Returns the name of a service that may make progress in any tick, if there is such a service.
    fn unfinished_work(&self) -> Option<&'static str> {
        let Some(open) = self.state.as_open() else { return Some("the opening of the WAL") };
        first_true([
            (self.base.stop.has_begun(), "the stop"),
            (open.has_backlog(), "the work that replicas have left"),
            (open.is_blocked() || self.base.disk.health.stalled_ms() > 0, "a stall of the disk"),
            (open.snapshots.has_work(), "the snapshots"),
            (
                self.base.replica_manager.has_pending_steps
                    || !open.catalog.is_caught_up(self.base.node.map.as_ref()),
                "the catalog",
            ),
            (!open.pending_drops.is_empty(), "dropped partitions"),
            (!open.replicas.early_messages.is_empty(), "early messages"),
            (open.has_unpublished_core_state(&self.base.control.controller), "the news of the core"),
        ])
    }

    /// The earliest time at which a service has work without any input.
    fn housekeeping_deadline(&self) -> Option<Monotonic> {
        let (base, now) = (&self.base, self.base.clock.now);
        Monotonic::earliest([
            base.network.deadline(),
            base.stop.deadline(),
            base.siblings.as_ref().and_then(Siblings::deadline),
            base.disk.space.deadline(),
            match &self.state {
                WalState::Open(open) => Monotonic::earliest([
                    open.housekeeping_deadline(now),
                    base.control.balancer.deadline().filter(|_| !base.stop.has_begun()),
                    base.control.controller.deadline(),
                    base.replica_manager.has_pending_steps.then_some(now),
                ]),
                WalState::Offline(wal) => wal.deadline(now),
            },
        ])
    }

    /// Returns the name of any work that the last tick has skipped and that the next tick may skip too. By invariant
    /// 49, there must be none. This queries every service, and is meant for the simulator's checkers.
    pub fn missed_work(&self) -> Option<&'static str> {
        // A shard other than shard 0 does not tick until its node has published a view.
        if self.base.scheduler.is_housekeeping_requested()
            || matches!(self.state, WalState::Offline(OfflineWal::Unopened))
        {
            return None;
        }
        let Some(open) = self.state.as_open() else { return self.unfinished_work() };
        self.unfinished_work().or(first_true([
            (
                self.housekeeping_deadline().is_some_and(|at| at < self.base.scheduler.deadline()),
                "a deadline",
            ),
            (open.failure.is_some(), "a failure of the WAL"),
            (open.replicas.has_heartbeats() || open.liveness.has_pending_message(), "shard heartbeats"),
            (!self.base.control.commands.is_empty(), "commands for the core"),
            (!self.base.meter.is_current(&self.base.inbox.metrics.load(), open), "the metrics"),
        ]))
    }
}

fn first_true<const N: usize>(conditions: [(bool, &'static str); N]) -> Option<&'static str> {
    conditions.into_iter().find_map(|(is_true, name)| is_true.then_some(name))
}
