//! [`DiskWatch`]: tracks the health and the free space of a shard's disk. It persists when the WAL is reopened.
//!
//! It feeds the disk monitor and the space monitor, and passes their findings on to the [`WalState`], the replicas and
//! the event subscribers.

use super::open_wal::OpenWal;
use super::wal_state::WalState;
use crate::mailbox::events::EventHub;
use crate::model::options::Options;
use crate::model::space::SpaceRequirement;
use crate::services::{DiskChange, DiskMonitor, SpaceMonitor};
use tidelog_io::{Completion, Io, IoTag, Output};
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
            DiskMonitor::new(options.replication.stall_timeout, options.replication.election_timeout, now);
        DiskWatch { options: options.clone(), health, space: SpaceMonitor::default() }
    }

    /// Checks whether the disk has stalled or has recovered from a stall.
    #[inline]
    pub(super) fn check_stall(&mut self, now: Monotonic, open: &mut OpenWal, events: &EventHub) {
        let oldest_write_age = open.observe_writes(now);
        match self.health.observe(now, oldest_write_age) {
            Some(DiskChange::Stalled { oldest_write_age }) => {
                tracing::warn!(
                    oldest_ms = oldest_write_age.as_millis() as u64,
                    "the disk has stalled: it reports no error, and does not complete the oldest write. Partitions that this node leads are transferred to nodes with healthy disks"
                );
                events.publish(crate::mailbox::events::Event::DiskStalled { oldest: oldest_write_age });
                open.replicas.on_disk_stall(self.health.disk_state());
            }
            Some(DiskChange::Recovered { stalled_for, deprioritized_for }) => {
                tracing::warn!(
                    stalled_ms = stalled_for.as_millis() as u64,
                    ranks_behind_ms = deprioritized_for.as_millis() as u64,
                    "the disk takes writes again"
                );
                events.publish(crate::mailbox::events::Event::DiskSteady { stalled: stalled_for });
            }
            None => {}
        }
        open.disk = self.health.disk_state();
    }

    /// Queries the free space, and reports when it is low. If the WAL is waiting for space, it may be opened once there
    /// is some.
    #[inline]
    pub(super) fn check_space(
        &mut self,
        io: &mut dyn Io,
        now: Monotonic,
        state: &mut WalState,
        events: &EventHub,
    ) {
        let wal = state.as_open().map(|open| &open.wal);
        let needs_space = || state.out_of_space_reason().is_some() || wal.is_some_and(Wal::is_full);
        if self.space.begin_query(now, needs_space) {
            io.submit(IoTag::engine(SPACE_QUERY_ID), self.options.data_dir.free_space());
            state.as_open_mut().into_iter().for_each(|open| open.wal.check_segment(io));
        }
        if let Some(OpenWal { wal, .. }) = state.as_open()
            && let Some(free_bytes) = wal.free_bytes()
            && let Some(event) =
                self.space.observe(free_bytes, wal.needed_bytes(), self.options.wal.segment_size)
        {
            events.publish(event);
        }
        state.tick(now);
    }

    /// Handles the file system's response to the free-space query.
    pub(super) fn on_space_report(&mut self, now: Monotonic, state: &mut WalState, completion: &Completion) {
        self.space.end_query();
        let Ok(Output::Space(space)) = completion.result else { return };
        // Opening the WAL needs one segment.
        if space.free_bytes > self.options.wal.segment_size {
            state.on_space_available();
        }
        if let Some(open) = state.as_open_mut() {
            open.wal.record_space(space);
        }
        if self.space.record_report(now, space, state.as_open().is_some_and(|open| open.wal.is_full())) {
            let requirement = SpaceRequirement::for_shard(&self.options);
            match requirement.describe_shortfall(space, state.wal_bytes()) {
                None => tracing::info!("disk space: {}", requirement.summary(space)),
                Some(shortfall) => {
                    tracing::warn!("disk space: {}. It is {shortfall}", requirement.summary(space))
                }
            }
        }
    }

    /// Leaves the WAL closed until there is space.
    pub(super) fn wait_for_space(&mut self, now: Monotonic, state: &mut WalState, reason: String) {
        if state.out_of_space_reason().is_none() {
            tracing::warn!(%reason, "the WAL cannot be opened for lack of disk space. It is opened when there is space");
        }
        self.space.query_soon(now);
        state.wait_for_space(now, reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::testing::{poll_for, sim_node};

    #[test]
    fn wal_waiting_for_space_opens_only_when_segment_fits() {
        let (world, mut io, options) = sim_node();
        let (mut disk, mut state) = (DiskWatch::new(&options, io.clock().now), WalState::Unopened);
        disk.wait_for_space(io.clock().now, &mut state, "full".into());
        for (capacity, opens) in [(options.wal.segment_size / 2, false), (options.wal.segment_size * 2, true)]
        {
            world.set_capacity(1, Some(capacity));
            for _ in 0..3 {
                let now = io.clock().now;
                disk.check_space(&mut io, now, &mut state, &EventHub::default());
                poll_for(&mut io, 1, |_, completion| disk.on_space_report(now, &mut state, &completion));
            }
            assert_eq!((disk.space.last_report().is_some(), state.should_reopen()), (true, opens));
        }
    }
}
