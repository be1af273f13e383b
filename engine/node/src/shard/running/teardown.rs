//! The last steps of a running shard, whose WAL has failed or is being closed. Every waiting request gets a response.

use super::RunningShard;
use crate::mailbox::events::Event;
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::request::{RequestError, UnavailableReason};
use std::path::Path;
use tidelog_io::{Io, IoErrorKind};
use tidelog_types::Monotonic;
use tidelog_wal::{WalError, WalEvent};

impl RunningShard<'_> {
    /// Tells the waiting requests, the peers and the event subscribers that the WAL has failed. This does not wait for
    /// the disk. Returns the error with which the node must stop, if the WAL may not be reopened.
    pub(in crate::shard) fn announce_failure(&mut self, io: &mut dyn Io, error: &WalError) -> Option<Error> {
        let base = &mut *self.base;
        let reason = error.to_string();
        base.meter.on_wal_failure();
        base.inbox.lifecycle.events.publish(Event::ShardFailed { reason: reason.clone() });
        let is_out_of_space = error.error.kind == IoErrorKind::NoSpace;
        if is_out_of_space {
            tracing::warn!(%reason, "out of disk space: no writes are acknowledged until the WAL is reopened");
            base.services.modify().disk.space.start_backoff(base.clock.now);
        } else {
            tracing::error!(%reason, "the shard has failed: no writes are acknowledged until its WAL is reopened");
        }
        let is_fatal = base.services.modify().disk.health.record_failure(base.clock.now, is_out_of_space);
        self.abandon_requests(io, UnavailableReason::Recovering, "the shard is being recovered");
        let RunningShard { base, open } = self;
        let transport = &mut base.network.transport;
        open.liveness
            .close(base.clock, open.disk, |peer, heartbeat| transport.send_heartbeat(peer, heartbeat));
        transport.flush(io);
        // If a segment file was deleted, reopening could find only a part of the WAL, or an older copy, so the failure
        // is fatal.
        match error.is_deletion() {
            true => Some(deleted_segment_error(&base.options.data_dir, &error.file)),
            false => is_fatal.then_some(Error::WalFailed { reason }),
        }
    }

    /// Closes the WAL, with a checkpoint if possible. Returns the number of its operations that have not completed by
    /// the deadline. `is_drained` means that the in-flight requests finished before the stop timed out. Only then do
    /// the replicas still learn which records have become durable.
    pub(in crate::shard) fn close_wal(
        &mut self,
        io: &mut dyn Io,
        deadline: Monotonic,
        is_drained: bool,
    ) -> usize {
        let RunningShard { base, open } = self;
        let close_outcome = match open.replicas.may_checkpoint(&open.outbox, &open.wal, base.clock.now) {
            true => {
                open.wal.close_with_checkpoint(io, Some(deadline), &mut |id, out| open.replicas.save(id, out))
            }
            false => open.wal.close_until(io, Some(deadline)),
        };
        if is_drained {
            // A WAL that fails in its last step is not reopened just to be closed again.
            let wal_events =
                close_outcome.events.into_iter().filter(|event| !matches!(event, WalEvent::Failed { .. }));
            base.wal_events.extend(wal_events);
            self.handle_wal_events(io);
        }
        self.base.handle_non_wal_completions(io, close_outcome.other_completions);
        self.abandon_for_stop(io);
        close_outcome.unfinished
    }

    /// Fails all requests that are waiting for the WAL, because the node stops.
    pub(in crate::shard) fn abandon_for_stop(&mut self, io: &mut dyn Io) {
        self.abandon_requests(io, UnavailableReason::Stopped, "the node has stopped");
    }

    fn abandon_requests(&mut self, io: &mut dyn Io, reason: UnavailableReason, message: &str) {
        self.with_replicas(io, |replicas, cx| replicas.abandon(cx, reason, message));
        for reply_to in self.open.snapshots.abandon() {
            self.base.network.respond(reply_to, Err(RequestError::unavailable(reason, message)));
        }
        self.open.batch_delay.wake();
    }
}

fn deleted_segment_error(data_dir: &DataDir, segment: &Path) -> Error {
    let reason = format!(
        "{} was deleted while the node was running. Start the node on an empty directory with `tidelog serve --join`, and run `tidelog node replace`. If no other node has the records, restore a backup",
        segment.display()
    );
    data_dir.rejection(reason)
}
