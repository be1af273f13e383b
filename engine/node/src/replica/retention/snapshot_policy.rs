//! The snapshot policy: when a replica's snapshot is due, and which of a shard's due snapshots comes first.
//!
//! A snapshot costs a write of the whole state, and saves the log since the last snapshot. While the disk has room, a
//! snapshot therefore waits until that log is as large as the state, so snapshots write no more than the log does. When
//! space is short, it is taken as soon as it releases anything of note.
//!
//! This module only decides. [`Snapshotter`](super::Snapshotter) knows whether a snapshot can begin.

use crate::model::retention::RetentionOptions;
use std::time::Duration;
use tidelog_types::Monotonic;

/// A log that grows slowly is snapshotted after this long, so that it takes little disk space and replays quickly.
const SLOW_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// A log below this size is not worth the fsyncs of a snapshot, unless space is short.
const SMALL_LOG_BYTES: u64 = 256 << 10;
/// The pause between two snapshots of a replica that are taken in order to release entries.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);
/// The least log that a snapshot must release when space is short. Its mark and the trim take some space themselves.
const RELEASED_BYTES_MIN: u64 = 32 << 10;
/// When space is short but the disk is not full, the log must reach the size of the state divided by this number.
const SHORT_SPACE_DIVISOR: u64 = 4;
/// The room that a shard leaves on its disk in addition to its largest snapshot and a quarter of that.
const EXTRA_ROOM_BYTES: u64 = 128 << 10;

/// How much room a shard's disk has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum DiskRoom {
    #[default]
    Ample,
    Short,
    Full,
}

impl DiskRoom {
    pub(crate) fn of(wal: &tidelog_wal::Wal) -> DiskRoom {
        match wal.lag_bytes_max() {
            _ if wal.is_full() => DiskRoom::Full,
            Some(_) => DiskRoom::Short,
            None => DiskRoom::Ample,
        }
    }
}

/// The facts about a replica whose state machine has applied entries since its last snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SnapshotFacts {
    /// The bytes of those entries.
    pub(super) log_bytes: u64,
    /// The size of the last snapshot, or 0 if there is none. A state on disk is only flushed, so its snapshot is tiny.
    pub(super) snapshot_bytes: u64,
    /// The time at which the last snapshot began.
    pub(super) last_at: Monotonic,
    /// Whether a restart could not rebuild the state without a new snapshot, or would have to repeat an installation.
    pub(super) is_required: bool,
    /// Whether a snapshot would let the log remove entries.
    pub(super) releases_log: bool,
    /// Whether a state on disk has to be flushed before entries below the log start can be removed.
    pub(super) awaits_flush: bool,
    pub(super) room: DiskRoom,
}

impl SnapshotFacts {
    /// Returns the time from which a snapshot is due, unless the facts change.
    #[inline]
    pub(super) fn due_at(&self, options: &RetentionOptions) -> Option<Monotonic> {
        let outweighs_state = |bytes_min: u64| self.log_bytes >= self.snapshot_bytes.max(bytes_min);
        let is_for_space = self.room != DiskRoom::Ample && self.releases_log;
        let log_bytes_max =
            if is_for_space { options.snapshot_every.min(SMALL_LOG_BYTES) } else { options.snapshot_every };
        if self.is_required || outweighs_state(log_bytes_max) {
            return Some(Monotonic(0));
        }
        let frees_space = match self.room {
            DiskRoom::Ample => false,
            DiskRoom::Short => self.log_bytes >= self.snapshot_bytes / SHORT_SPACE_DIVISOR,
            DiskRoom::Full => true,
        };
        let relieves_disk = frees_space && is_for_space && self.log_bytes >= RELEASED_BYTES_MIN;
        let delay = if self.awaits_flush || relieves_disk {
            Some(RELEASE_INTERVAL)
        } else {
            outweighs_state(SMALL_LOG_BYTES).then_some(SLOW_LOG_INTERVAL)
        };
        Monotonic::earliest([delay, options.snapshot_interval].map(|delay| Some(self.last_at.after(delay?))))
    }

    /// Returns a key by which the greatest of a shard's due snapshots comes first. When space is short, that is the one
    /// which releases the most log for its size. Otherwise the replicas take turns.
    pub(crate) fn urgency(&self) -> impl Ord + use<> {
        let is_for_space = self.room != DiskRoom::Ample && self.releases_log;
        let released_bytes = if is_for_space { self.log_bytes } else { 0 };
        let gain = released_bytes.saturating_mul(1024) / (self.snapshot_bytes + RELEASED_BYTES_MIN);
        (self.is_required, gain, std::cmp::Reverse(self.last_at))
    }
}

/// Returns the free space that the WAL must leave for the next snapshot of a state whose last one had `snapshot_bytes`.
/// The old file is removed only when the new one is complete.
pub(super) fn room_bytes(snapshot_bytes: u64) -> u64 {
    snapshot_bytes + snapshot_bytes / 4 + EXTRA_ROOM_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn facts(log_bytes: u64, snapshot_bytes: u64, room: DiskRoom) -> SnapshotFacts {
        SnapshotFacts {
            log_bytes,
            snapshot_bytes,
            last_at: Monotonic(0),
            is_required: false,
            releases_log: true,
            awaits_flush: false,
            room,
        }
    }

    /// Returns the seconds after the last snapshot at which the next one is due.
    fn due_after(facts: SnapshotFacts) -> Option<u64> {
        let options = RetentionOptions {
            snapshot_every: 64 * MIB,
            snapshot_interval: None,
            follower_bytes: 0,
            follower_age: Duration::ZERO,
            fetcher_bytes: 0,
            removed_age: Duration::ZERO,
        };
        facts.due_at(&options).map(|at| at.since(Monotonic(0)).as_secs())
    }

    #[test]
    fn snapshots_write_no_more_than_the_log_while_the_disk_has_room() {
        let due = |(log_bytes, snapshot_bytes)| due_after(facts(log_bytes, snapshot_bytes, DiskRoom::Ample));
        assert_eq!(
            [(64 * MIB, 16), (399 * MIB, 400 * MIB), (400 * MIB, 400 * MIB)].map(due),
            [Some(0), None, Some(0)]
        );
        assert_eq!([(4 * MIB, 4 * MIB), (3 * MIB, 4 * MIB), (1000, 16)].map(due), [Some(60), None, None]);
    }

    #[test]
    fn short_space_brings_forward_only_snapshots_that_release_log() {
        let due = |(log_bytes, room)| due_after(facts(log_bytes, 400 * MIB, room));
        let cases = [(99 * MIB, DiskRoom::Short), (100 * MIB, DiskRoom::Short), (MIB, DiskRoom::Full)];
        assert_eq!(cases.map(due), [None, Some(1), Some(1)]);
        assert_eq!(due_after(facts(MIB, 16, DiskRoom::Short)), Some(0));
        assert_eq!(
            due_after(SnapshotFacts { releases_log: false, ..facts(MIB, 2 * MIB, DiskRoom::Full) }),
            None
        );
    }

    #[test]
    fn snapshot_that_releases_most_for_its_size_comes_first_only_when_space_is_short() {
        let is_small_state_first = |room| {
            let small_state = SnapshotFacts { last_at: Monotonic(1), ..facts(10 * MIB, 16, room) };
            small_state.urgency() > facts(200 * MIB, 100 * MIB, room).urgency()
        };
        assert_eq!([DiskRoom::Ample, DiskRoom::Short].map(is_small_state_first), [false, true]);
    }
}
