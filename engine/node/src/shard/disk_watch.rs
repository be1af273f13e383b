//! [`DiskWatch`]: the health and the free space of a shard's disk, kept across openings of the WAL.
//!
//! It feeds the two monitors, and passes their findings to the WAL's [`State`], the replicas and the subscribers of events.

use super::lifecycle::open_wal::OpenWal;
use super::lifecycle::state::State;
use crate::mailbox::events::EventHub;
use crate::model::options::Options;
use crate::model::space::SpaceRequirement;
use crate::services::{DiskChange, DiskMonitor, SpaceMonitor};
use tidelog_io::{Completion, Io, IoTag, Output};
use tidelog_types::Monotonic;
use tidelog_wal::Wal;

/// The number of the query for free space among the engine's own I/O operations.
pub(super) const SPACE_QUERY: u64 = 1 << 55;

/// A shard's knowledge of its disk.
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

    /// Checks whether the disk has stalled, or takes writes again.
    #[inline]
    pub(super) fn watch_writes(&mut self, now: Monotonic, open: &mut OpenWal, events: &EventHub) {
        let oldest = open.observe_writes(now);
        match self.health.observe(now, oldest) {
            Some(DiskChange::Stalled { oldest }) => {
                tracing::warn!(
                    oldest_ms = oldest.as_millis() as u64,
                    "the disk has stalled: it reports no error, and does not complete the oldest write. Partitions that this node leads are transferred to nodes with healthy disks"
                );
                events.publish(crate::mailbox::events::Event::DiskStalled { oldest });
                open.replicas.note_stall(self.health.disk());
            }
            Some(DiskChange::Back { stalled, behind }) => {
                tracing::warn!(
                    stalled_ms = stalled.as_millis() as u64,
                    ranks_behind_ms = behind.as_millis() as u64,
                    "the disk takes writes again"
                );
                events.publish(crate::mailbox::events::Event::DiskSteady { stalled });
            }
            None => {}
        }
        open.disk = self.health.disk();
    }

    /// Queries the free space, and reports when it is low. Lets a WAL that waits for space be opened once there is some.
    #[inline]
    pub(super) fn watch_space(
        &mut self,
        io: &mut dyn Io,
        now: Monotonic,
        state: &mut State,
        events: &EventHub,
    ) {
        let wal = state.open().map(|open| &open.wal);
        let is_short = || state.lacks_space().is_some() || wal.is_some_and(Wal::is_full);
        if self.space.begin_query(now, is_short) {
            io.submit(IoTag::engine(SPACE_QUERY), self.options.data_dir.free_space());
            state.open_mut().into_iter().for_each(|open| open.wal.check_segment(io));
        }
        if let Some(OpenWal { wal, .. }) = state.open()
            && let Some(free_bytes) = wal.free_bytes()
            && let Some(event) =
                self.space.observe(free_bytes, wal.needed_bytes(), self.options.wal.segment_size)
        {
            events.publish(event);
        }
        state.tick(now);
    }

    /// Handles the file system's answer to the query for free space.
    pub(super) fn space_reported(&mut self, now: Monotonic, state: &mut State, completion: &Completion) {
        self.space.end_query();
        let Ok(Output::Space(space)) = completion.result else { return };
        // An opening needs one segment.
        if space.free_bytes > self.options.wal.segment_size {
            state.found_space();
        }
        if let Some(open) = state.open_mut() {
            open.wal.note_space(space);
        }
        if self.space.report(now, space, state.open().is_some_and(|open| open.wal.is_full())) {
            let need = SpaceRequirement::of(&self.options);
            match need.lacks(space, state.log_bytes()) {
                None => tracing::info!("disk space: {}", need.beside(space)),
                Some(lacks) => tracing::warn!("disk space: {}. It is {lacks}", need.beside(space)),
            }
        }
    }

    /// Leaves the WAL closed until there is space.
    pub(super) fn wait_for_space(&mut self, now: Monotonic, state: &mut State, why: String) {
        if state.lacks_space().is_none() {
            tracing::warn!(%why, "the WAL cannot be opened for lack of disk space. It is opened when there is space");
        }
        self.space.ask_soon(now);
        state.wait_for_space(now, why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::testing::{complete_for, site};

    #[test]
    fn a_wal_without_space_is_opened_only_when_a_segment_fits() {
        let (world, mut io, options) = site();
        let (mut disk, mut state) = (DiskWatch::new(&options, io.clock().now), State::Unopened);
        disk.wait_for_space(io.clock().now, &mut state, "full".into());
        for (capacity, opens) in [(options.wal.segment_size / 2, false), (options.wal.segment_size * 2, true)]
        {
            world.set_capacity(1, Some(capacity));
            for _ in 0..3 {
                let now = io.clock().now;
                disk.watch_space(&mut io, now, &mut state, &EventHub::default());
                complete_for(&mut io, 1, |_, completion| disk.space_reported(now, &mut state, &completion));
            }
            assert_eq!((disk.space.reported().is_some(), state.wants_opening()), (true, opens));
        }
    }
}
