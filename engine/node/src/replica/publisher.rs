//! Publishes a replica's watermarks and leadership to the application's handles, which read them from other threads.

use crate::mailbox::watermarks::{Leadership, SharedWatermarks, Watermarks};
use std::sync::Arc;
use tidelog_consensus::{DiskHealth, DiskState, Replica};
use tidelog_types::{Index, Position};

/// A replica can be held back only while a write has been pending for at least this many milliseconds.
const HELD_BACK_AFTER_MS: u64 = 20;

/// The values that a replica has last published or reported to its shard.
pub(super) struct Publisher {
    shared: Arc<SharedWatermarks>,
    leadership: Option<Leadership>,
    /// The position of the newest configuration entry at the last check. Before the first check, it is a position that
    /// no log has, so that the first check reports a change.
    configured_at: Position,
}

impl Publisher {
    pub(super) fn new(shared: Arc<SharedWatermarks>) -> Publisher {
        shared.set_held_back(false);
        Publisher {
            shared,
            leadership: None,
            configured_at: Position { index: Index(u64::MAX), ..Position::ZERO },
        }
    }

    /// Whether a task in this process, such as a fetch of the Kafka gateway, waits for the partition's commits.
    #[inline]
    pub(super) fn is_watched(&self) -> bool {
        self.shared.is_watched()
    }

    /// Publishes a new high-water mark ahead of the other watermarks. Call this before acknowledging the entries up to
    /// it, so that no writer sees a high-water mark below its own append.
    #[inline]
    pub(super) fn raise_high_water(&self, high_water: Index) {
        self.shared.raise_high_water(high_water);
    }

    /// Publishes the watermarks, and asserts that they are consistent (invariants 5 and 10 in
    /// `docs/internals/invariants.md`). Returns the leadership if it has changed since the last call.
    #[inline]
    pub(super) fn publish(&mut self, replica: &Replica, watermarks: Watermarks) -> Option<Leadership> {
        assert!(
            watermarks.low_water.prev() <= watermarks.applied && watermarks.applied <= watermarks.high_water,
            "partition {}: inconsistent watermarks: {watermarks:?}",
            replica.partition()
        );
        self.shared.publish(watermarks);
        let leadership = Leadership {
            generation: replica.generation(),
            leader: replica.leader(),
            role: replica.status().role,
        };
        if self.leadership == Some(leadership) {
            return None;
        }
        self.leadership = Some(leadership);
        self.shared.set_leadership(self.leadership);
        self.leadership
    }

    /// Whether the replica is *held back*: it cannot follow its leader until its disk completes a write.
    #[inline]
    pub(super) fn is_held_back(&self) -> bool {
        self.shared.is_held_back()
    }

    /// Publishes whether the replica is held back. Returns `true` if it has just become so.
    #[inline]
    pub(super) fn update_held_back(&self, replica: &Replica, disk: DiskState) -> bool {
        // A follower responds to a new leader only once it has stored the new generation.
        let is_held_back = disk.oldest_write_age_ms >= HELD_BACK_AFTER_MS
            && !replica.is_leader()
            && !replica.is_sole_member()
            && (disk.health == DiskHealth::Stalled
                || replica.status().durable_generation < replica.generation());
        let has_changed = self.is_held_back() != is_held_back;
        if has_changed {
            self.shared.set_held_back(is_held_back);
        }
        has_changed && is_held_back
    }

    /// Whether the partition's configuration has changed since the last call.
    #[inline]
    pub(super) fn take_members_changed(&mut self, replica: &Replica) -> bool {
        let configured_at = replica.log().configured_at();
        std::mem::replace(&mut self.configured_at, configured_at) != configured_at
    }

    /// Tells the handles that the partition has no replica on this node any more.
    pub(super) fn close(self) {
        self.shared.set_leadership(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::apply::Applier;
    use crate::replica::testing::follower;
    use tidelog_types::Generation;

    #[test]
    fn leadership_and_members_are_reported_once_per_change() {
        let shared = Arc::<SharedWatermarks>::default();
        let mut publisher = Publisher::new(Arc::clone(&shared));
        // Returns whether the leadership and the members have changed.
        let mut poll = |replica: &Replica| {
            let watermarks = Applier::new(None, Index::ZERO).watermarks(replica);
            (publisher.publish(replica, watermarks).is_some(), publisher.take_members_changed(replica))
        };
        let first = follower(|_| {});
        let later = follower(|log| log.hard_state(Generation(2), None));
        assert_eq!([&first, &first, &later].map(&mut poll), [(true, true), (false, false), (true, false)]);
        assert_eq!(shared.leadership().map(|leadership| leadership.generation), Some(Generation(2)));
        publisher.close();
        assert_eq!(shared.leadership(), None);
    }
}
