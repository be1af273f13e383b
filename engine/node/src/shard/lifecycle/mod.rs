//! The lifecycle of a shard's WAL: opening it, starting the replicas, draining it after a failure, and closing it.

mod teardown;

use super::recovery::{self, OpenedWal};
use super::wal_state::WalState;
use super::{CLOSE_TIMEOUT, Shard};
use crate::model::error::{Error, RecoveryReason};
use crate::model::identity::Identity;
use crate::request::UnavailableReason;
use std::sync::Arc;
use teardown::Teardown;
use tidelog_io::{Completion, Io, IoClass, IoErrorKind, Wait};
use tidelog_wal::{OpenError, WalEvent};

/// Whether opening the WAL failed for lack of space.
fn is_out_of_space(error: &OpenError) -> bool {
    match error {
        OpenError::NoSpace { .. } => true,
        OpenError::Io(error) => error.kind == IoErrorKind::NoSpace,
        _ => false,
    }
}

impl Shard {
    /// Opens the WAL. Returns `None` if there is not enough space, in which case it is retried later.
    ///
    /// # Errors
    /// If the WAL is too corrupt to be opened.
    pub(crate) fn open_wal(
        &mut self,
        io: &mut dyn Io,
        identity: &Identity,
    ) -> Result<Option<OpenedWal>, Error> {
        let mut other_completions = Vec::new();
        let opened = OpenedWal::open(io, &self.options, identity, &mut other_completions);
        self.handle_non_wal_completions(io, other_completions);
        match opened {
            Ok((opened, report)) => {
                tracing::info!(found = recovery::describe(&report), "WAL opened");
                self.replica_manager.recovery_report = Some(report);
                Ok(Some(opened))
            }
            Err(error) if is_out_of_space(&error) => {
                self.disk.wait_for_space(self.clock.now, &mut self.state, error.to_string());
                Ok(None)
            }
            Err(error @ OpenError::RolledBack { .. }) => {
                let reason = format!(
                    "{error}. If the newer state is gone for good and no other node has the records, run `tidelog node adopt {} --lift-bar`",
                    self.options.data_dir.path().display()
                );
                Err(Error::recovery(RecoveryReason::from(&error), reason))
            }
            Err(error) if RecoveryReason::from(&error) == RecoveryReason::Corrupt => {
                let reason = format!(
                    "{error}. The node may have lost a vote or a confirmed entry, so it stays down. Move its directory away, start it with `tidelog serve --join`, and run `tidelog member replace {}`. If no other node has the records, restore a backup",
                    self.options.node
                );
                Err(Error::recovery(RecoveryReason::Corrupt, reason))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Closes a WAL that was opened but cannot be used for lack of space.
    pub(crate) fn close_unused(&mut self, io: &mut dyn Io, mut opened: OpenedWal, reason: String) {
        let other_completions = opened.wal.close(io).other_completions;
        self.handle_non_wal_completions(io, other_completions);
        self.disk.wait_for_space(self.clock.now, &mut self.state, reason);
    }

    /// Starts the replicas of an opened WAL, and begins to serve them.
    ///
    /// # Errors
    /// If a partition's data in the WAL, or its snapshot, is not a valid state for a replica to start from.
    pub(crate) fn start_replicas(
        &mut self,
        io: &mut dyn Io,
        mut opened: OpenedWal,
        is_excluded: bool,
    ) -> Result<(), Error> {
        let mut other_completions = Vec::new();
        let clock = io.clock();
        if let Some(space) = self.disk.space.last_report() {
            opened.wal.record_space(space);
        }
        if let Some(until) = self.disk.space.backoff_until(clock.now) {
            opened.wal.reject_entries_until(until);
        }
        let mut open = self.replica_manager.start(io, clock, opened, is_excluded, &mut other_completions)?;
        open.disk = self.disk.health.disk_state();
        open.granted_tokens = Arc::clone(&self.node.granted_tokens);
        open.register_channels(&self.network.connected, clock);
        let (is_first_open, out_of_space_since) =
            (matches!(self.state, WalState::Unopened), self.state.out_of_space_since());
        self.state = WalState::Open(open);
        self.handle_non_wal_completions(io, other_completions);
        if let Some(since) = out_of_space_since {
            let waited = self.clock.now.since(since);
            tracing::info!(
                waited_ms = waited.as_millis() as u64,
                "disk space is available again: the WAL is open"
            );
        }
        if !is_first_open {
            self.inbox.lifecycle.events.publish(crate::mailbox::events::Event::Reopened);
        }
        Ok(())
    }

    /// Handles the completions that arrived while the node was blocked on an operation of its own.
    pub(crate) fn handle_completions(&mut self, io: &mut dyn Io, other_completions: Vec<Completion>) {
        self.clock = self.steady_clock.read(io.clock());
        self.next_tick_at = self.next_tick_at.max(self.clock.now);
        self.scheduler.request_housekeeping();
        for completion in other_completions {
            self.complete(io, completion.tag.class, |_| completion);
        }
        self.teardown().drop_failed_wal(io);
    }

    /// Like `handle_completions`, but discards the completions that concern a WAL.
    pub(super) fn handle_non_wal_completions(&mut self, io: &mut dyn Io, other_completions: Vec<Completion>) {
        self.clock = self.steady_clock.read(io.clock());
        self.next_tick_at = self.next_tick_at.max(self.clock.now);
        self.scheduler.request_housekeeping();
        for completion in other_completions {
            if matches!(completion.tag.class, IoClass::Net | IoClass::Peers) {
                self.complete(io, completion.tag.class, |_| completion);
            }
        }
    }

    #[inline]
    pub(super) fn teardown(&mut self) -> Teardown<'_> {
        Teardown {
            state: &mut self.state,
            network: &mut self.network,
            disk: &mut self.disk,
            meter: &mut self.meter,
            state_machines: &mut self.replica_manager.state_machines,
            events: &self.inbox.lifecycle.events,
            data_dir: &self.options.data_dir,
            clock: self.clock,
        }
    }

    /// Checks whether all operations of the failed WAL have completed, so that it may be reopened. Meanwhile the shard
    /// rejects its clients' requests, because a disk that has failed once may take long to complete the remaining
    /// operations.
    ///
    /// # Errors
    /// If the WAL has failed too often. The node must stop with this error.
    pub(super) fn drain_failed_wal(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        if let WalState::Draining(draining) = &self.state
            && draining.is_drained(self.clock.now)
            && let Some(mut draining) = self.state.take_draining()
        {
            let other_completions = draining.wal_mut().close(io).other_completions;
            self.handle_non_wal_completions(io, other_completions);
            return draining.into_result();
        }
        Ok(())
    }

    /// Responds to all remaining requests, and closes the WAL with a checkpoint.
    ///
    /// # Errors
    /// If the disk does not finish a write. The directory must then stay locked.
    pub(super) fn close(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        let timed_out = !self.state.is_drained();
        if timed_out {
            // The remaining requests are waiting for the disk or for other nodes, and the drain timeout has expired.
            tracing::warn!(
                "stopping: some requests did not complete in time, and their outcome is unknown. The node waits up to {} s for the disk",
                CLOSE_TIMEOUT.as_secs()
            );
            self.teardown().abandon_requests(io, UnavailableReason::Stopped, "the node has stopped");
            self.network.transport.flush(io);
        }
        let deadline = io.clock().now.after(CLOSE_TIMEOUT);
        let mut unfinished = 0;
        if let Some(open) = self.state.as_open_mut() {
            let closed = match open.replicas.may_checkpoint(&open.outbox, &open.wal, self.clock.now) {
                true => open
                    .wal
                    .close_with_checkpoint(io, Some(deadline), &mut |id, out| open.replicas.save(id, out)),
                false => open.wal.close_until(io, Some(deadline)),
            };
            unfinished += closed.unfinished;
            if !timed_out {
                // A WAL that fails in its last step is not reopened just to be closed again.
                let reported = closed.events.into_iter().filter(|e| !matches!(e, WalEvent::Failed { .. }));
                self.wal_events.extend(reported);
                self.handle_wal_events(io);
            }
            self.handle_non_wal_completions(io, closed.other_completions);
        }
        if let Some(mut draining) = self.state.take_draining() {
            let closed = draining.wal_mut().close_until(io, Some(deadline));
            unfinished += closed.unfinished;
            self.handle_non_wal_completions(io, closed.other_completions);
        }
        self.teardown().abandon_requests(io, UnavailableReason::Stopped, "the node has stopped");
        self.teardown().drop_replicas();
        self.network.transport.flush(io);
        // One more submission sends the responses that were just queued.
        self.completions.clear();
        io.poll(Wait::No, &mut self.completions);
        if unfinished > 0 {
            let path = self.options.data_dir.path().to_owned();
            return Err(Error::DiskHangs { path, unfinished, waited: CLOSE_TIMEOUT });
        }
        tracing::info!("stopped");
        Ok(())
    }
}
