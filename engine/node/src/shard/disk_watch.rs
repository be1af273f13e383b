//! [`DiskWatch`]: tracks the health and the free space of a shard's disk. It persists when the WAL is reopened.
//!
//! It feeds the disk monitor and the space monitor, and passes their findings on to the WAL, the replicas and
//! the event subscribers.

use super::open_wal::OpenWal;
use super::wal_state::OfflineWal;
use crate::mailbox::events::EventHub;
use crate::model::options::Options;
use crate::model::space::SpaceRequirement;
use crate::services::{DiskChange, DiskMonitor, SpaceMonitor};
use tidelog_io::{Completion, Io, IoTag, Output, Space};
use tidelog_types::Monotonic;
use tidelog_wal::Wal;

/// The id of the free-space query among the engine's own I/O operations.
pub(super) const SPACE_QUERY_ID: u64 = 1 << 55;

/// What a shard knows about its disk.
pub(crate) struct DiskWatch {
    options: Options,
    pub(crate) health: DiskMonitor,
    pub(super) space: SpaceMonitor,
}

impl DiskWatch {
    pub(super) fn new(options: &Options, now: Monotonic) -> DiskWatch {
        let health =
            DiskMonitor::new(options.replication.stall_timeout(), options.replication.election_timeout, now);
        DiskWatch { options: options.clone(), health, space: SpaceMonitor::default() }
    }

    /// Checks whether the disk lags behind the followers' disks, has stalled, or has recovered.
    #[inline]
    pub(super) fn check_stall(&mut self, now: Monotonic, open: &mut OpenWal, events: &EventHub) {
        let oldest_write_started_at = open.observe_writes(now);
        let change = self.health.observe(now, oldest_write_started_at);
        if self.health.check_lag(open.outbox.take_remote_commit(), || open.is_disk_the_bottleneck()) {
            tracing::warn!(
                oldest_ms = self.health.disk_state().oldest_write_age_ms,
                "the disk is much slower than those of the other replicas. This node is transferring its partition \
                 leaderships to them"
            );
        }
        match change {
            Some(DiskChange::Stalled { oldest_write_age }) => {
                tracing::warn!(
                    oldest_ms = oldest_write_age.as_millis() as u64,
                    "the disk has stalled: the oldest write has neither completed nor failed. This node is \
                     transferring its partition leaderships to nodes with healthy disks"
                );
                events.publish(crate::mailbox::events::Event::DiskStalled { oldest: oldest_write_age });
                open.replicas.running.on_disk_change(self.health.disk_state());
            }
            Some(DiskChange::Recovered { stalled_for, deprioritized_for }) => {
                tracing::warn!(
                    stalled_ms = stalled_for.as_millis() as u64,
                    deprioritized_ms = deprioritized_for.as_millis() as u64,
                    "the disk is completing writes again"
                );
                events.publish(crate::mailbox::events::Event::DiskSteady { stalled: stalled_for });
                open.replicas.running.on_disk_change(self.health.disk_state());
            }
            None => {}
        }
        open.disk = self.health.disk_state();
    }

    /// Queries the free space when that is due, and reports when it is low.
    #[inline]
    pub(super) fn check_space(&mut self, io: &mut dyn Io, now: Monotonic, wal: &mut Wal, events: &EventHub) {
        // Other shards and programs may be growing too, and a compaction cycle must notice that in time.
        let reported_bytes = self.space.last_report().map(|space| space.free_bytes);
        if self.query_space(io, now, || wal.is_full() || wal.free_bytes() != reported_bytes) {
            // An idle WAL would not notice by itself that its active segment was deleted.
            wal.check_segment(io);
        }
        if let Some(free_bytes) = wal.free_bytes()
            && let Some(event) = self.space.observe(free_bytes, wal.needed_bytes(), wal.segment_bytes())
        {
            events.publish(event);
        }
    }

    /// Queries the free space when that is due. If the WAL is waiting for space, it may be opened once there is some.
    pub(super) fn check_space_offline(&mut self, io: &mut dyn Io, now: Monotonic, wal: &mut OfflineWal) {
        self.query_space(io, now, || wal.space_wait().is_some());
        wal.tick(now);
    }

    /// Asks the file system for its free space if that is due, and returns whether it asked.
    fn query_space(&mut self, io: &mut dyn Io, now: Monotonic, needs_space: impl Fn() -> bool) -> bool {
        let is_due = self.space.begin_query(now, needs_space);
        if is_due {
            io.submit(IoTag::engine(SPACE_QUERY_ID), self.options.data_dir.free_space());
        }
        is_due
    }

    /// Handles the file system's response to the free-space query.
    pub(super) fn on_space_report(&mut self, now: Monotonic, wal: &mut Wal, completion: &Completion) {
        self.space.end_query();
        let Ok(Output::Space(space)) = completion.result else { return };
        wal.record_space(space);
        if self.space.record_report(now, space, wal.is_full()) {
            self.log_space(space, wal.disk_bytes());
        }
    }

    /// Like [`Self::on_space_report`], while the WAL is not open.
    pub(super) fn on_space_report_offline(
        &mut self,
        now: Monotonic,
        wal: &mut OfflineWal,
        completion: &Completion,
    ) {
        self.space.end_query();
        let Ok(Output::Space(space)) = completion.result else { return };
        // Opening the WAL needs one segment.
        if space.free_bytes > self.options.wal.segment_size {
            wal.on_space_available();
        }
        if self.space.record_report(now, space, false) {
            self.log_space(space, 0);
        }
    }

    fn log_space(&self, space: Space, wal_bytes: u64) {
        let requirement = SpaceRequirement::for_shard(&self.options);
        match requirement.describe_shortfall(space, wal_bytes) {
            None => tracing::info!("disk space: {}", requirement.summary(space)),
            Some(shortfall) => {
                tracing::warn!("disk space: {}. The disk is {shortfall}", requirement.summary(space))
            }
        }
    }

    /// Leaves the WAL closed until there is space.
    pub(super) fn wait_for_space(&mut self, now: Monotonic, wal: &mut OfflineWal, reason: String) {
        if wal.space_wait().is_none() {
            tracing::warn!(%reason, "the WAL cannot be opened for lack of disk space. It will be opened once space is freed");
        }
        self.space.query_soon(now);
        wal.wait_for_space(now, reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::testing::{poll_for, sim_node};

    #[test]
    fn wal_waiting_for_space_opens_only_when_segment_fits() {
        let (world, mut io, options) = sim_node();
        let mut disk = DiskWatch::new(&options, io.clock().now);
        let mut offline_wal = OfflineWal::Unopened;
        disk.wait_for_space(io.clock().now, &mut offline_wal, "full".into());
        for (capacity, should_open) in
            [(options.wal.segment_size / 2, false), (options.wal.segment_size * 2, true)]
        {
            world.set_capacity(1, Some(capacity));
            for _ in 0..3 {
                let now = io.clock().now;
                disk.check_space_offline(&mut io, now, &mut offline_wal);
                poll_for(&mut io, 1, |_, completion| {
                    disk.on_space_report_offline(now, &mut offline_wal, &completion)
                });
            }
            assert_eq!(
                (disk.space.last_report().is_some(), offline_wal.should_reopen()),
                (true, should_open)
            );
        }
    }
}
