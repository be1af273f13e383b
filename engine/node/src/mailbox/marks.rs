//! The marks of a partition (commit index, first readable index and others), readable from any thread.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use tidelog_consensus::Role;
use tidelog_types::memory::Prefetch;
use tidelog_types::{Generation, Index, NodeId};

/// The marks of a partition on this node. `low_water - 1 <= applied <= min(high_water, durable)` always holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Marks {
    /// First index that this node keeps, for itself and its peers. Readers may begin
    /// later: see `first_readable`.
    pub low_water: Index,
    /// First index that can be read: the later of the first one kept here, and of the log start that all
    /// replicas agreed on.
    pub first_readable: Index,
    /// Highest index that the state machine has after a restart, from its flush or its snapshot. Zero without a state
    /// machine.
    pub flushed: Index,
    /// Highest index applied here. While a state machine is restored, this is already the index of its snapshot, so only
    /// a read barrier says that its state may be read.
    pub applied: Index,
    /// Highest index durable here.
    pub durable: Index,
    /// Highest index known committed, inclusive.
    pub high_water: Index,
}

/// The leader of a partition, as this node knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Leadership {
    /// The newest generation known here.
    pub generation: Generation,
    /// The leader of that generation, if it is known.
    pub leader: Option<NodeId>,
    /// The role of this node's replica.
    pub role: Role,
}

/// The marks that the owning shard writes at the end of a turn and handles read. Each mark is exact as of some recent
/// turn, but they are not read atomically. The high-water mark never lags an answer: it is raised before a caller is
/// told that its entry is committed.
#[derive(Debug, Default)]
#[repr(C)] // the marks stay side by side
pub(crate) struct SharedMarks {
    low_water: AtomicU64,
    first_readable: AtomicU64,
    flushed: AtomicU64,
    applied: AtomicU64,
    durable: AtomicU64,
    high_water: AtomicU64,
    /// The cluster tag shifted left by one. The low bit is set once the tag is known.
    cluster: AtomicU64,
    /// Locked by the shard only when it changes.
    leadership: Mutex<Option<Leadership>>,
}

impl SharedMarks {
    /// Marks the entries up to `to` as committed. The mark never falls, even while a reopened WAL has yet to learn it
    /// again.
    pub(crate) fn raise_high_water(&self, to: Index) {
        // The shard is the only writer.
        if self.high_water.load(Ordering::Relaxed) < to.0 {
            self.high_water.store(to.0, Ordering::Release);
        }
    }

    /// Records the cluster tag when the WAL is opened.
    pub(crate) fn note_cluster(&self, tag: u32) {
        self.cluster.store(u64::from(tag) << 1 | 1, Ordering::Release);
    }

    /// The cluster tag, or `None` if the WAL has never been open.
    pub(crate) fn cluster(&self) -> Option<u32> {
        let cluster = self.cluster.load(Ordering::Acquire);
        u32::try_from(cluster >> 1).ok().filter(|_| cluster & 1 == 1)
    }

    pub(crate) fn show_leadership(&self, leadership: Option<Leadership>) {
        *self.leadership.lock().unwrap_or_else(PoisonError::into_inner) = leadership;
    }

    pub(crate) fn leadership(&self) -> Option<Leadership> {
        *self.leadership.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn publish(&self, marks: Marks) {
        self.raise_high_water(marks.high_water);
        self.durable.store(marks.durable.0, Ordering::Release);
        self.applied.store(marks.applied.0, Ordering::Release);
        self.flushed.store(marks.flushed.0, Ordering::Release);
        self.low_water.store(marks.low_water.0, Ordering::Release);
        self.first_readable.store(marks.first_readable.0, Ordering::Release);
    }

    /// Prefetches the memory that [`Self::publish`] touches.
    pub(crate) fn prefetch<P: Prefetch>(&self) {
        P::part(&self.low_water);
        P::part(&self.high_water);
    }

    pub(crate) fn load(&self) -> Marks {
        Marks {
            low_water: Index(self.low_water.load(Ordering::Acquire)),
            first_readable: Index(self.first_readable.load(Ordering::Acquire)),
            flushed: Index(self.flushed.load(Ordering::Acquire)),
            applied: Index(self.applied.load(Ordering::Acquire)),
            durable: Index(self.durable.load(Ordering::Acquire)),
            high_water: Index(self.high_water.load(Ordering::Acquire)),
        }
    }
}
