//! The lifecycle of a shard's WAL: opening it, starting the replicas, draining it after a failure, and closing it.

use super::offline::OfflineShard;
use super::open_wal::OpenWal;
use super::recovery::{self, OpenedWal};
use super::running::RunningShard;
use super::wal_state::{Draining, OfflineWal, WalState};
use super::{CLOSE_TIMEOUT, Shard};
use crate::model::error::{Error, RecoveryReason};
use crate::model::identity::Identity;
use crate::snapshot::Snapshots;
use std::sync::Arc;
use tidelog_io::{Completion, Io, IoErrorKind, Wait};
use tidelog_wal::{OpenError, Wal};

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
        let opened_wal = OpenedWal::open(io, &self.base.options, identity, &mut other_completions);
        self.base.handle_non_wal_completions(io, other_completions);
        match opened_wal {
            Ok((opened_wal, report)) => {
                tracing::info!(found = recovery::describe(&report), "WAL opened");
                self.base.services.modify().replica_manager.recovery_report = Some(report);
                Ok(Some(opened_wal))
            }
            Err(error) if is_out_of_space(&error) => {
                self.wait_for_space(error.to_string());
                Ok(None)
            }
            Err(error @ OpenError::RolledBack { .. }) => {
                let reason = format!(
                    "{error}. If the newer state is permanently lost and no other node has the records, run `tidelog \
                     node adopt {} --lift-exclusion`",
                    self.base.options.data_dir.path().display()
                );
                Err(Error::recovery(RecoveryReason::from(&error), reason))
            }
            Err(error @ OpenError::EndLost { .. }) => {
                let reason = format!(
                    "{error}. Move the data directory aside and run `tidelog serve --join`, then `tidelog node replace \
                     {}`. If no other node has the records, accept their loss with `tidelog node adopt {} \
                     --lift-exclusion`",
                    self.base.options.node,
                    self.base.options.data_dir.path().display()
                );
                Err(Error::recovery(RecoveryReason::from(&error), reason))
            }
            Err(OpenError::Corrupt(finding)) if finding.read_error.is_some() => {
                let reason =
                    format!("{finding}. Start the node again, and replace it only if the error persists");
                Err(Error::recovery(RecoveryReason::Corrupt, reason))
            }
            Err(error) if RecoveryReason::from(&error) == RecoveryReason::Corrupt => {
                let reason = format!(
                    "{error}. The node may have lost a vote or an acknowledged entry, so it will not start. Move its \
                     directory aside and run `tidelog serve --join`, then `tidelog node replace {}`. If no other \
                     node has the records, restore a backup",
                    self.base.options.node
                );
                Err(Error::recovery(RecoveryReason::Corrupt, reason))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Closes a WAL that was opened but cannot be used for lack of space.
    pub(crate) fn close_unused(&mut self, io: &mut dyn Io, mut opened_wal: OpenedWal, reason: String) {
        let other_completions = opened_wal.wal.close(io).other_completions;
        self.base.handle_non_wal_completions(io, other_completions);
        self.wait_for_space(reason);
    }

    /// Leaves the WAL, which could not be opened, closed until there is space.
    fn wait_for_space(&mut self, reason: String) {
        let WalState::Offline(wal) = &mut self.state else {
            unreachable!("only a WAL that is not open can wait for space")
        };
        self.base.services.modify().disk.wait_for_space(self.base.clock.now, wal, reason);
    }

    /// Starts the replicas of an opened WAL, and begins to serve them. `is_excluded` tells whether this node's data
    /// directory was excluded from the cluster, for example because it was replaced or rolled back.
    ///
    /// # Errors
    /// If a partition's data in the WAL, or its snapshot, is not a valid state for a replica to start from.
    pub(crate) fn start_replicas(
        &mut self,
        io: &mut dyn Io,
        mut opened_wal: OpenedWal,
        is_excluded: bool,
    ) -> Result<(), Error> {
        let mut other_completions = Vec::new();
        let clock = io.clock();
        if let Some(space) = self.base.services.disk.space.last_report() {
            opened_wal.wal.record_space(space);
        }
        if let Some(until) = self.base.services.disk.space.backoff_until(clock.now) {
            opened_wal.wal.reject_entries_until(until);
        }
        let mut open = self.base.services.modify().replica_manager.start(
            io,
            clock,
            opened_wal,
            is_excluded,
            &mut other_completions,
        )?;
        open.disk = self.base.services.disk.health.disk_state();
        open.granted_tokens = Arc::clone(&self.base.services.node.granted_tokens);
        open.replicas.running.register_channels(&mut open.liveness, clock, &self.base.network.connected);
        let is_first_open = matches!(self.state, WalState::Offline(OfflineWal::Unopened));
        let out_of_space_since = self.state.view().space_wait().map(|wait| wait.since);
        self.state = WalState::Open(open);
        self.base.handle_non_wal_completions(io, other_completions);
        if let Some(since) = out_of_space_since {
            let waited = self.base.clock.now.since(since);
            tracing::info!(
                waited_ms = waited.as_millis() as u64,
                "disk space is available again: the WAL is open"
            );
        }
        if !is_first_open {
            self.base.inbox.lifecycle.events.publish(crate::mailbox::events::Event::Reopened);
        }
        Ok(())
    }

    /// Handles the completions that arrived while the node was blocked on an operation of its own.
    pub(crate) fn handle_completions(&mut self, io: &mut dyn Io, other_completions: Vec<Completion>) {
        let base = &mut self.base;
        base.resume_after_blocking(io);
        for completion in other_completions {
            match &mut self.state {
                WalState::Open(open) => {
                    RunningShard { base, open }.complete(io, completion.tag.class, |_| completion)
                }
                WalState::Offline(wal) => OfflineShard { base, wal }.complete(io, completion),
            }
        }
        self.drop_failed_wal(io);
    }

    /// Fails the shard if its WAL has reported an error, so that nothing more is acknowledged. All waiting requests get
    /// a response, in-flight operations are drained and discarded, and the WAL is then reopened. No input may reach the
    /// replicas between the error and this call.
    pub(super) fn drop_failed_wal(&mut self, io: &mut dyn Io) {
        let Some(mut running) = self.running() else { return };
        let Some(error) = running.open.failure.take() else { return };
        let fatal_error = running.announce_failure(io, &error);
        if let Some((wal, snapshots)) = self.drop_replicas() {
            let draining = Draining::new(wal, snapshots, self.base.clock.now, fatal_error);
            self.state = WalState::Offline(OfflineWal::Draining(draining));
        }
    }

    /// Drops the replicas, and returns the WAL and its snapshots. The state machines are retained until the WAL is
    /// reopened.
    fn drop_replicas(&mut self) -> Option<(Wal, Snapshots)> {
        let open = self.state.take_open()?;
        self.base.meter.on_wal_close(&open);
        let OpenWal { mut replicas, wal, snapshots, .. } = open;
        self.base.services.modify().replica_manager.state_machines.retain(
            replicas
                .running
                .take_all()
                .into_iter()
                .map(|(id, replica)| (id, replica.into_machine()))
                .collect(),
        );
        Some((wal, snapshots))
    }

    /// Responds to all remaining requests, and closes the WAL with a checkpoint.
    ///
    /// # Errors
    /// If the disk does not finish a write. The directory must then stay locked, because the write could still land
    /// after another process has opened the WAL.
    pub(super) fn close(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        let is_drained = self.state.is_drained();
        if !is_drained {
            tidelog_types::Branch::StopAbandonsRequests.mark();
            // The remaining requests are waiting for the disk or for other nodes, and the drain timeout has expired.
            tracing::warn!(
                "stopping: some requests did not complete in time, and their outcome is unknown. The node waits up to {} s for the disk",
                CLOSE_TIMEOUT.as_secs()
            );
            if let Some(mut running) = self.running() {
                running.abandon_for_stop(io);
            }
            self.base.network.transport.flush(io);
        }
        let deadline = io.clock().now.after(CLOSE_TIMEOUT);
        let base = &mut self.base;
        let unfinished_operations = match &mut self.state {
            WalState::Open(open) => RunningShard { base, open }.close_wal(io, deadline, is_drained),
            WalState::Offline(wal) => OfflineShard { base, wal }.close_wal(io, deadline),
        };
        self.drop_replicas();
        self.base.network.transport.flush(io);
        // One more submission sends the responses that were just queued.
        self.base.completions.clear();
        io.poll(Wait::No, &mut self.base.completions);
        if unfinished_operations > 0 {
            let path = self.base.options.data_dir.path().to_owned();
            return Err(Error::DiskHangs { path, unfinished: unfinished_operations, waited: CLOSE_TIMEOUT });
        }
        tracing::info!("stopped");
        Ok(())
    }
}
