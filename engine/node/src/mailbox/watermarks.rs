//! A partition's watermarks, which any thread can read.

use crate::mailbox::watchers::Watchers;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Waker;
use tidelog_consensus::Role;
use tidelog_types::{Generation, Index, NodeId};

/// The watermarks of a partition on this node. `low_water - 1 <= applied <= high_water` always holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Watermarks {
    /// The first index that this node retains, for itself and its peers. The first index available to readers may be
    /// higher: see `first_readable`.
    pub low_water: Index,
    /// The first index that can be read: the higher of the first index retained on this node and the log start that all
    /// replicas agreed on.
    pub first_readable: Index,
    /// The highest index that the state machine would still have after a restart, thanks to a flush or a snapshot. Zero
    /// if there is no state machine.
    pub flushed: Index,
    /// The highest index applied on this node. While a state machine is being restored, this is already the index of
    /// its snapshot, so only a read barrier guarantees that the state may be read.
    pub applied: Index,
    /// The highest index that is durable on this node. It may be below `applied` while this node's disk is slower than
    /// those of a majority.
    pub durable: Index,
    /// The highest index known to be committed, inclusive.
    pub high_water: Index,
}

/// The leadership of a partition, as known to this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Leadership {
    /// The latest generation known to this node.
    pub generation: Generation,
    /// The leader of that generation, if it is known.
    pub leader: Option<NodeId>,
    /// The role of this node's replica.
    pub role: Role,
}

/// The watermarks that the owning shard writes at the end of an event-loop tick and that handles read. Each watermark
/// is exact as of some recent tick, but they are not read atomically as a set. The high-water mark never lags behind a
/// response, because it is raised before a caller learns that its entry is committed.
#[derive(Debug, Default)]
#[repr(C)] // keeps the watermarks adjacent in memory
pub(crate) struct SharedWatermarks {
    low_water: AtomicU64,
    first_readable: AtomicU64,
    flushed: AtomicU64,
    applied: AtomicU64,
    durable: AtomicU64,
    high_water: AtomicU64,
    /// Woken when the high-water mark rises or the leadership changes.
    watchers: Watchers,
    /// Whether the replica cannot follow its leader until its disk completes a write.
    is_held_back: AtomicBool,
    /// The cluster tag shifted left by one. The low bit is set once the tag is known.
    cluster: AtomicU64,
    /// The shard takes this lock only when the leadership changes.
    leadership: Mutex<Option<Leadership>>,
}

impl SharedWatermarks {
    /// Marks the entries up to `commit_index` as committed. The high-water mark never decreases, even if the replica's
    /// own commit index is lower for a while after its WAL was reopened.
    pub(crate) fn raise_high_water(&self, commit_index: Index) {
        // The shard is the only writer, so a separate load and store cannot race.
        if self.high_water.load(Ordering::Relaxed) < commit_index.0 {
            self.high_water.store(commit_index.0, Ordering::Release);
            self.watchers.wake();
        }
    }

    /// Whether the partition has a [`Watch`].
    #[inline]
    pub(crate) fn is_watched(&self) -> bool {
        self.watchers.is_watched()
    }

    /// Records the cluster tag when the WAL is opened.
    pub(crate) fn set_cluster(&self, tag: u32) {
        self.cluster.store(u64::from(tag) << 1 | 1, Ordering::Release);
    }

    /// The cluster tag, or `None` if the WAL has never been open.
    pub(crate) fn cluster(&self) -> Option<u32> {
        let cluster = self.cluster.load(Ordering::Acquire);
        u32::try_from(cluster >> 1).ok().filter(|_| cluster & 1 == 1)
    }

    pub(crate) fn set_leadership(&self, leadership: Option<Leadership>) {
        *self.leadership.lock().unwrap_or_else(PoisonError::into_inner) = leadership;
        self.watchers.wake();
    }

    pub(crate) fn leadership(&self) -> Option<Leadership> {
        *self.leadership.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_held_back(&self, is_held_back: bool) {
        self.is_held_back.store(is_held_back, Ordering::Release);
    }

    pub(crate) fn is_held_back(&self) -> bool {
        self.is_held_back.load(Ordering::Acquire)
    }

    pub(crate) fn publish(&self, watermarks: Watermarks) {
        self.raise_high_water(watermarks.high_water);
        self.durable.store(watermarks.durable.0, Ordering::Release);
        self.applied.store(watermarks.applied.0, Ordering::Release);
        self.flushed.store(watermarks.flushed.0, Ordering::Release);
        self.low_water.store(watermarks.low_water.0, Ordering::Release);
        self.first_readable.store(watermarks.first_readable.0, Ordering::Release);
    }

    pub(crate) fn load(&self) -> Watermarks {
        Watermarks {
            low_water: Index(self.low_water.load(Ordering::Acquire)),
            first_readable: Index(self.first_readable.load(Ordering::Acquire)),
            flushed: Index(self.flushed.load(Ordering::Acquire)),
            applied: Index(self.applied.load(Ordering::Acquire)),
            durable: Index(self.durable.load(Ordering::Acquire)),
            high_water: Index(self.high_water.load(Ordering::Acquire)),
        }
    }
}

/// Wakes a waker whenever a partition commits entries or its leadership changes on this node, until it is dropped. See
/// [`Handles::watch`](crate::api::engine::Handles::watch).
#[derive(Debug)]
#[must_use = "dropping a watch ends it"]
pub struct Watch {
    watermarks: Arc<SharedWatermarks>,
    waker: Arc<Waker>,
}

impl Watch {
    pub(crate) fn new(watermarks: Arc<SharedWatermarks>, waker: Waker) -> Watch {
        let waker = Arc::new(waker);
        watermarks.watchers.add(&waker);
        Watch { watermarks, waker }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.watermarks.watchers.remove(&self.waker);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Wake;

    #[derive(Default)]
    struct WakeCount(AtomicU64);

    impl Wake for WakeCount {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn watch_reports_commits_and_leadership_changes_until_dropped() {
        let shared = Arc::<SharedWatermarks>::default();
        let counts = [(); 2].map(|()| Arc::<WakeCount>::default());
        let [first, _second] =
            counts.each_ref().map(|count| Watch::new(Arc::clone(&shared), Arc::clone(count).into()));
        let take_counts = || counts.each_ref().map(|count| count.0.swap(0, Ordering::Relaxed));
        shared.raise_high_water(Index(1));
        assert_eq!(take_counts(), [1, 1]);
        // The shard publishes the watermarks in every tick that touches the replica.
        shared.publish(Watermarks { durable: Index(2), ..shared.load() });
        assert_eq!(take_counts(), [0, 0]);
        drop(first);
        shared.set_leadership(None);
        assert_eq!(take_counts(), [0, 1]);
    }
}
