//! [`Teardown`]: ends the replicas of a WAL that has failed or closes.
//!
//! Every waiting request is answered, and the state machines are kept. Nothing here waits for the disk.

use super::open_wal::{OpenWal, split};
use super::state::{Draining, State};
use crate::mailbox::events::{Event, EventHub};
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::request::{RequestError, UnavailableReason};
use crate::shard::disk_watch::DiskWatch;
use crate::shard::network::Network;
use crate::shard::population::machines::Machines;
use crate::shard::status::meter::Meter;
use crate::snapshot::Snapshots;
use std::path::Path;
use tidelog_io::{Io, IoErrorKind};
use tidelog_types::Clock;
use tidelog_wal::{Wal, WalError};

/// The parts of a shard that the end of its WAL concerns.
pub(in crate::shard) struct Teardown<'a> {
    pub(super) state: &'a mut State,
    pub(super) network: &'a mut Network,
    pub(super) disk: &'a mut DiskWatch,
    pub(super) meter: &'a mut Meter,
    pub(super) machines: &'a mut Machines,
    pub(super) events: &'a EventHub,
    pub(super) data_dir: &'a DataDir,
    pub(super) clock: Clock,
}

impl Teardown<'_> {
    /// Fails the shard if its WAL has reported an error. No input may reach the replicas between the two.
    #[inline]
    pub(in crate::shard) fn drop_failed_wal(&mut self, io: &mut dyn Io) {
        if let Some(why) = self.state.open_mut().and_then(|open| open.failure.take()) {
            self.fail(io, &why);
        }
    }

    /// Fails the shard after a WAL error, so that nothing more is acknowledged. All waiting requests are answered,
    /// operations in flight drain and are discarded, and the WAL is then reopened.
    fn fail(&mut self, io: &mut dyn Io, error: &WalError) {
        let why = error.to_string();
        self.meter.failed();
        self.events.publish(Event::ShardFailed { why: why.clone() });
        let lacks_space = error.error.kind == IoErrorKind::NoSpace;
        if lacks_space {
            tracing::warn!(%why, "no space: nothing is acknowledged until the WAL is open again");
            self.disk.space.back_off(self.clock.now);
        } else {
            tracing::error!(%why, "the shard has failed: nothing is acknowledged until its WAL is open again");
        }
        let is_fatal = self.disk.health.failed(self.clock.now, lacks_space);
        self.abandon(io, UnavailableReason::Opening, "the shard is being recovered");
        if let Some(OpenWal { liveness, disk, .. }) = self.state.open_mut() {
            liveness.close(self.clock, *disk, |peer, heartbeat| {
                self.network.transport.send_heartbeat(peer, heartbeat)
            });
        }
        self.network.transport.flush(io);
        if let Some((wal, snapshots)) = self.drop_replicas() {
            // Another opening could find a part of the WAL, or an older copy.
            let fatal = match error.is_deletion() {
                true => Some(deleted(self.data_dir, &error.file)),
                false => is_fatal.then_some(Error::WalFailed { why }),
            };
            *self.state = State::Draining(Draining::new(wal, snapshots, self.clock.now, fatal));
        }
    }

    /// Answers all requests that wait for the open WAL.
    pub(super) fn abandon(&mut self, io: &mut dyn Io, reason: UnavailableReason, why: &str) {
        if let Some((replicas, mut cx)) = split(self.state, io, self.network, self.clock) {
            replicas.abandon(&mut cx, reason, why);
        }
        let askers = self.state.open_mut().map(|open| open.snapshots.abandon()).unwrap_or_default();
        for origin in askers {
            self.network.answer(origin, Err(RequestError::unavailable(reason, why)));
        }
        self.state.wake_answered();
    }

    /// Drops the replicas, and returns the WAL and its snapshots. The state machines are kept for the next opening.
    pub(super) fn drop_replicas(&mut self) -> Option<(Wal, Snapshots)> {
        let open = self.state.take_open()?;
        self.meter.wal_closes(&open);
        let OpenWal { replicas, wal, snapshots, .. } = open;
        self.machines.keep(replicas.partitions.into_iter().map(|(id, p)| (id, p.into_machine())).collect());
        Some((wal, snapshots))
    }
}

fn deleted(data_dir: &DataDir, segment: &Path) -> Error {
    let why = format!(
        "{} was deleted while the node was running. Start the node on an empty directory with `tidelog serve --join`, and run `tidelog member replace`. If no other node has the records, restore a backup",
        segment.display()
    );
    data_dir.refusal(why)
}
