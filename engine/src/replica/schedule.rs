//! The replicas of a shard, and the time at which each wants its tick.
//!
//! A shard may have thousands of replicas, of which a turn visits few. Replicas are found in [`PartitionSlots`].
//! The queue of ticks changes only when a replica wants its tick earlier than before. The order
//! in which a turn visits replicas follows from the inputs, so that a simulated run can be repeated; nothing
//! else is promised about it.

use crate::model::keep::RetentionOptions;
use crate::replica::PartitionReplica;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::SharedValues;
use tidelog_types::memory::VisitPurpose;
use tidelog_types::{Monotonic, PartitionId, PartitionSlots};
use tidelog_wal::Wal;

/// Replicas by partition.
#[derive(Default)]
pub(crate) struct Partitions {
    slots: PartitionSlots<Box<PartitionReplica>>,
    ids: BTreeSet<PartitionId>,
    /// The values that the replicas share.
    common: SharedValues,
    keep: Option<Arc<RetentionOptions>>,
}

impl Partitions {
    pub(crate) fn insert(&mut self, id: PartitionId, mut partition: PartitionReplica) {
        partition.share(&mut self.common, &mut self.keep);
        self.slots.insert(id, Box::new(partition));
        self.ids.insert(id);
    }

    pub(crate) fn remove(&mut self, id: PartitionId) -> Option<PartitionReplica> {
        self.ids.remove(&id);
        self.slots.remove(id).map(|partition| *partition)
    }

    #[inline]
    pub(crate) fn get(&self, id: PartitionId) -> Option<&PartitionReplica> {
        self.slots.get(id).map(|partition| &**partition)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, id: PartitionId) -> Option<&mut PartitionReplica> {
        self.slots.get_mut(id).map(|partition| &mut **partition)
    }

    /// Whether there are more replicas than fit into the processor's nearest caches.
    pub(crate) fn are_many(&self) -> bool {
        self.ids.len() >= MANY
    }

    /// Prefetches the parts of the first [`AHEAD`] of these replicas, and of their logs if `wal` is given, that an append
    /// touches. The misses in the processor's caches, which visits would take one after the other, then overlap.
    pub(crate) fn prefetch(&self, ids: impl Iterator<Item = PartitionId> + Clone, wal: Option<&Wal>) {
        if self.are_many() {
            let visits = ids.take(AHEAD).map(|id| (id, VisitPurpose::Append));
            visits.clone().for_each(|visit| self.prefetch_depth::<0>(visit, wal));
            visits.clone().for_each(|visit| self.prefetch_depth::<1>(visit, wal));
            visits.for_each(|visit| self.prefetch_depth::<2>(visit, wal));
        }
    }

    #[inline(always)]
    fn prefetch_depth<const DEPTH: usize>(
        &self,
        (id, visit): (PartitionId, VisitPurpose),
        wal: Option<&Wal>,
    ) {
        if let Some(replica) = self.get(id) {
            replica.prefetch::<DEPTH>(visit, wal);
        }
    }

    /// Iterates over all replicas, in the order of their numbers.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (PartitionId, &PartitionReplica)> {
        self.starting_at(PartitionId(0))
    }

    /// Iterates over the replicas from `first` on.
    pub(crate) fn starting_at(
        &self,
        first: PartitionId,
    ) -> impl Iterator<Item = (PartitionId, &PartitionReplica)> {
        self.ids.range(first..).filter_map(|id| Some((*id, self.get(*id)?)))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut PartitionReplica> {
        self.slots.values_mut().map(|partition| &mut **partition)
    }

    pub(crate) fn into_iter(self) -> impl Iterator<Item = (PartitionId, PartitionReplica)> {
        let Partitions { mut slots, ids, .. } = self;
        ids.into_iter().filter_map(move |id| Some((id, *slots.remove(id)?)))
    }
}

/// The number of replicas that are prefetched ahead of their visits. It is enough for their cache misses to overlap,
/// and small enough for them to stay in the nearest caches until then.
pub(crate) const AHEAD: usize = 16;

/// The number of replicas that fit into a core's own caches (some 3 KiB each).
const MANY: usize = 256;

/// The upcoming visits to replicas, in order, so that their memory can be prefetched.
#[derive(Debug, Default)]
pub(crate) struct Visits {
    /// Empty if there are few replicas.
    visits: Vec<(PartitionId, VisitPurpose)>,
    visited: usize,
}

impl Visits {
    /// Starts a sequence of visits, in this order.
    #[inline]
    pub(crate) fn begin(
        &mut self,
        partitions: &Partitions,
        visits: impl Iterator<Item = (PartitionId, VisitPurpose)>,
    ) {
        self.visited = 0;
        self.visits.clear();
        if partitions.are_many() {
            self.visits.extend(visits);
        }
    }

    /// Prefetches before the next visit. `wal` is given if the visits also touch the WAL.
    #[inline]
    pub(crate) fn next(&mut self, partitions: &Partitions, wal: Option<&Wal>) {
        if self.visited + 1 < self.visits.len() {
            self.prefetch(partitions, wal);
        }
    }

    /// Each replica passes through the depths during the visits before its own.
    fn prefetch(&mut self, partitions: &Partitions, wal: Option<&Wal>) {
        self.visited += 1;
        let ahead = self.visits.get(self.visited..).unwrap_or_default();
        if let Some(visit) = ahead.get(2) {
            partitions.prefetch_depth::<0>(*visit, wal);
        }
        if let Some(visit) = ahead.get(1) {
            partitions.prefetch_depth::<1>(*visit, wal);
        }
        if let Some(visit) = ahead.first() {
            partitions.prefetch_depth::<2>(*visit, wal);
        }
    }
}

/// Partitions to be visited, each once, in the order in which they were put in.
#[derive(Debug, Default)]
pub(crate) struct TouchedPartitions {
    list: Vec<PartitionId>,
    /// The partitions that are in the list.
    marked: PartitionSlots<()>,
}

impl TouchedPartitions {
    pub(crate) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub(crate) fn insert(&mut self, id: PartitionId) {
        if self.marked.insert(id, ()).is_none() {
            self.list.push(id);
        }
    }

    /// Takes the list and reuses `emptied` as the new one. Later insertions are visited the next time.
    #[inline]
    pub(crate) fn take(&mut self, mut emptied: Vec<PartitionId>) -> Vec<PartitionId> {
        emptied.clear();
        core::mem::swap(&mut self.list, &mut emptied);
        for id in &emptied {
            self.marked.remove(*id);
        }
        emptied
    }
}

/// Finds replicas that were in use and have become idle, so that they give memory back.
#[derive(Debug, Default)]
pub(crate) struct IdleTracker {
    /// Replicas that were visited in this period, and in the one before.
    used: TouchedPartitions,
    before: Vec<PartitionId>,
    ends: Monotonic,
}

impl IdleTracker {
    /// A replica is idle when it was not visited for a whole period.
    const PERIOD: Duration = Duration::from_secs(1);
    /// The maximum number of replicas that one turn checks.
    const LOOKS_MAX: usize = 256;

    /// Records a turn's visits, and calls `idle` for some replicas that have become idle. Returns whether a period has
    /// ended.
    pub(crate) fn turn(
        &mut self,
        now: Monotonic,
        visited: &[PartitionId],
        idle: impl FnMut(PartitionId),
    ) -> bool {
        visited.iter().for_each(|id| self.used.insert(*id));
        if now < self.ends {
            return false;
        }
        let looked_at = self.before.drain(self.before.len().saturating_sub(IdleTracker::LOOKS_MAX)..);
        looked_at.filter(|id| self.used.marked.get(*id).is_none()).for_each(idle);
        let ended = self.before.is_empty();
        if ended {
            self.before = self.used.take(core::mem::take(&mut self.before));
            self.ends = now.after(IdleTracker::PERIOD);
        }
        ended
    }
}

/// The queue of the replicas' tick deadlines.
#[derive(Debug, Default)]
pub(crate) struct TickQueue {
    queue: BTreeSet<(Monotonic, PartitionId)>,
    /// The time for which each replica is queued, at or before its real deadline.
    at: PartitionSlots<Monotonic>,
}

/// Not queued.
const NEVER: Monotonic = Monotonic(u64::MAX);

impl TickQueue {
    /// Schedules a replica's tick for `at`. A deadline later than the queued one is noticed only when that one expires.
    #[inline]
    pub(crate) fn want(&mut self, id: PartitionId, at: Monotonic) {
        if at < self.at.get(id).copied().unwrap_or(NEVER) {
            if let Some(queued) = self.at.insert(id, at) {
                self.queue.remove(&(queued, id));
            }
            self.queue.insert((at, id));
        }
    }

    /// Cancels the tick of a replica that has ended.
    pub(crate) fn forget(&mut self, id: PartitionId) {
        if let Some(queued) = self.at.remove(id) {
            self.queue.remove(&(queued, id));
        }
    }

    /// The earliest queued time.
    pub(crate) fn next(&self) -> Option<Monotonic> {
        self.queue.first().map(|(at, _)| *at)
    }

    /// Takes a replica whose queued time has come. Its own deadline says whether it is due, and when to queue it again.
    pub(crate) fn pop(&mut self, now: Monotonic) -> Option<PartitionId> {
        let (_, id) = self.queue.first().copied().filter(|(at, _)| *at <= now)?;
        self.queue.pop_first();
        self.at.remove(id);
        Some(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: [PartitionId; 3] = [PartitionId(0), PartitionId(1 << 48), PartitionId::CORE];

    #[test]
    fn each_is_visited_once_in_the_order_of_the_inputs() {
        let mut touched = TouchedPartitions::default();
        [P[1], P[0], P[1], P[2], P[0]].into_iter().for_each(|id| touched.insert(id));
        let list = touched.take(Vec::new());
        assert_eq!(list, [P[1], P[0], P[2]]);
        touched.insert(P[1]);
        assert_eq!(touched.take(list), [P[1]]);
        assert_eq!(touched.take(Vec::new()), []);
    }

    #[test]
    fn a_replica_is_idle_once_after_a_whole_period_without_a_visit() {
        let (mut idle, mut found) = (IdleTracker::default(), Vec::new());
        for tenth in 0..60 {
            let visited = if tenth <= 15 { &P[..2] } else { &P[..1] };
            idle.turn(Monotonic(0).after(IdleTracker::PERIOD / 10 * tenth), visited, |id| {
                found.push((tenth, id))
            });
        }
        assert_eq!(found, [(30, P[1])]);
    }

    #[test]
    fn a_tick_comes_at_the_earliest_time_that_was_wanted() {
        let mut ticks = TickQueue::default();
        ticks.want(P[1], Monotonic(50));
        ticks.want(P[1], Monotonic(70)); // seen at 50
        ticks.want(P[2], Monotonic(60));
        ticks.want(P[2], Monotonic(40));
        ticks.want(P[0], NEVER);
        assert_eq!(ticks.next(), Some(Monotonic(40)));
        assert_eq!(ticks.pop(Monotonic(39)), None);
        assert_eq!((ticks.pop(Monotonic(50)), ticks.pop(Monotonic(50))), (Some(P[2]), Some(P[1])));
        assert_eq!((ticks.pop(Monotonic(100)), ticks.next()), (None, None), "each is queued once");
        ticks.want(P[1], Monotonic(70));
        assert_eq!(ticks.pop(Monotonic(70)), Some(P[1]));
    }
}
