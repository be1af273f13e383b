//! [`Teardown`]: shuts down the replicas of a WAL that has failed or is being closed.
//!
//! Every waiting request gets a response, and the state machines are retained. Nothing in this module waits for the
//! disk.

use crate::mailbox::events::{Event, EventHub};
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::request::{RequestError, UnavailableReason};
use crate::shard::disk_watch::DiskWatch;
use crate::shard::network::Network;
use crate::shard::open_wal::OpenWal;
use crate::shard::replica_manager::state_machines::StateMachines;
use crate::shard::status::meter::Meter;
use crate::shard::wal_state::split;
use crate::shard::wal_state::{Draining, WalState};
use crate::snapshot::Snapshots;
use std::path::Path;
use tidelog_io::{Io, IoErrorKind};
use tidelog_types::Clock;
use tidelog_wal::{Wal, WalError};

/// Borrows the components of a shard that are affected when its WAL is closed.
pub(in crate::shard) struct Teardown<'a> {
    pub(super) state: &'a mut WalState,
    pub(super) network: &'a mut Network,
    pub(super) disk: &'a mut DiskWatch,
    pub(super) meter: &'a mut Meter,
    pub(super) state_machines: &'a mut StateMachines,
    pub(super) events: &'a EventHub,
    pub(super) data_dir: &'a DataDir,
    pub(super) clock: Clock,
}

impl Teardown<'_> {
    /// Fails the shard if its WAL has reported an error. No input may reach the replicas between the error and this
    /// call.
    #[inline]
    pub(in crate::shard) fn drop_failed_wal(&mut self, io: &mut dyn Io) {
        if let Some(error) = self.state.as_open_mut().and_then(|open| open.failure.take()) {
            self.fail(io, &error);
        }
    }

    /// Fails the shard after a WAL error, so that nothing more is acknowledged. All waiting requests get a response,
    /// in-flight operations are drained and discarded, and the WAL is then reopened.
    fn fail(&mut self, io: &mut dyn Io, error: &WalError) {
        let reason = error.to_string();
        self.meter.on_wal_failure();
        self.events.publish(Event::ShardFailed { reason: reason.clone() });
        let is_out_of_space = error.error.kind == IoErrorKind::NoSpace;
        if is_out_of_space {
            tracing::warn!(%reason, "no space: nothing is acknowledged until the WAL is open again");
            self.disk.space.start_backoff(self.clock.now);
        } else {
            tracing::error!(%reason, "the shard has failed: nothing is acknowledged until its WAL is open again");
        }
        let is_fatal = self.disk.health.record_failure(self.clock.now, is_out_of_space);
        self.abandon_requests(io, UnavailableReason::Recovering, "the shard is being recovered");
        if let Some(OpenWal { liveness, disk, .. }) = self.state.as_open_mut() {
            liveness.close(self.clock, *disk, |peer, heartbeat| {
                self.network.transport.send_heartbeat(peer, heartbeat)
            });
        }
        self.network.transport.flush(io);
        if let Some((wal, snapshots)) = self.drop_replicas() {
            // After a deletion, reopening could find only a part of the WAL, or an older copy, so the failure is fatal.
            let fatal_error = match error.is_deletion() {
                true => Some(deleted_segment_error(self.data_dir, &error.file)),
                false => is_fatal.then_some(Error::WalFailed { reason }),
            };
            *self.state = WalState::Draining(Draining::new(wal, snapshots, self.clock.now, fatal_error));
        }
    }

    /// Fails all requests that are waiting for the open WAL.
    pub(super) fn abandon_requests(&mut self, io: &mut dyn Io, reason: UnavailableReason, message: &str) {
        if let Some((replicas, mut cx)) = split(self.state, io, self.network, self.clock) {
            replicas.abandon(&mut cx, reason, message);
        }
        let waiters = self.state.as_open_mut().map(|open| open.snapshots.abandon()).unwrap_or_default();
        for reply_to in waiters {
            self.network.respond(reply_to, Err(RequestError::unavailable(reason, message)));
        }
        self.state.wake_responded_callers();
    }

    /// Drops the replicas, and returns the WAL and its snapshots. The state machines are retained until the WAL is
    /// reopened.
    pub(super) fn drop_replicas(&mut self) -> Option<(Wal, Snapshots)> {
        let open = self.state.take_open()?;
        self.meter.on_wal_close(&open);
        let OpenWal { replicas, wal, snapshots, .. } = open;
        self.state_machines.retain(
            replicas.partitions.into_iter().map(|(id, replica)| (id, replica.into_machine())).collect(),
        );
        Some((wal, snapshots))
    }
}

fn deleted_segment_error(data_dir: &DataDir, segment: &Path) -> Error {
    let reason = format!(
        "{} was deleted while the node was running. Start the node on an empty directory with `tidelog serve --join`, and run `tidelog member replace`. If no other node has the records, restore a backup",
        segment.display()
    );
    data_dir.rejection(reason)
}
