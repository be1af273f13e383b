//! The replicas of a shard, and the time at which each wants its tick.
//!
//! A shard may have thousands of replicas, of which a turn visits few. Replicas are found by their number in
//! dense tables. The queue of ticks changes only when a replica wants its tick earlier than before. The order
//! in which a turn visits replicas follows from the inputs, so that a simulated run can be repeated; nothing
//! else is promised about it.

use crate::model::keep::Keep;
use crate::replica::PartitionReplica;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::Common;
use tidelog_types::limits::PARTITIONS_MAX;
use tidelog_types::{Monotonic, PartitionId};
use tidelog_wal::Wal;

/// Replicas by partition. Partitions are numbered densely from 0; those that live elsewhere leave a gap.
#[derive(Default)]
pub(crate) struct Partitions {
    slots: Vec<Option<Box<PartitionReplica>>>,
    /// The values that the replicas share.
    common: Common,
    keep: Option<Arc<Keep>>,
}

impl Partitions {
    pub(crate) fn insert(&mut self, id: PartitionId, mut partition: PartitionReplica) {
        partition.share(&mut self.common, &mut self.keep);
        let at = slot(id).expect("the configuration's partitions are checked against the limit");
        if self.slots.len() <= at {
            self.slots.resize_with(at + 1, || None);
        }
        if let Some(slot) = self.slots.get_mut(at) {
            *slot = Some(Box::new(partition));
        }
    }

    pub(crate) fn remove(&mut self, id: PartitionId) -> Option<PartitionReplica> {
        self.slots.get_mut(slot(id)?)?.take().map(|partition| *partition)
    }

    pub(crate) fn get(&self, id: PartitionId) -> Option<&PartitionReplica> {
        self.slots.get(slot(id)?)?.as_deref()
    }

    pub(crate) fn get_mut(&mut self, id: PartitionId) -> Option<&mut PartitionReplica> {
        self.slots.get_mut(slot(id)?)?.as_deref_mut()
    }

    /// Whether there are more replicas than fit into the processor's nearest caches.
    pub(crate) fn are_many(&self) -> bool {
        self.slots.len() >= MANY
    }

    /// Prefetches the parts of the first [`AHEAD`] of these replicas, and of their logs if `wal` is given, that a visit
    /// touches. The misses in the processor's caches, which visits would take one after the other, then overlap.
    pub(crate) fn prefetch(&self, ids: impl Iterator<Item = PartitionId>, wal: Option<&Wal>) {
        if self.are_many() {
            let (mut ahead, mut count) = ([PartitionId(0); AHEAD], 0);
            for (place, id) in ahead.iter_mut().zip(ids) {
                *place = id;
                count += 1;
            }
            self.prefetch_depths(|_| &ahead[..count], wal);
        }
    }

    /// Prefetches, depth by depth, the replicas that `ids` returns for that depth.
    fn prefetch_depths<'a>(&self, ids: impl Fn(usize) -> &'a [PartitionId], wal: Option<&Wal>) {
        // Constant depths leave no branches in the loops. The WAL has two depths.
        self.prefetch_depth::<0>(ids(0), wal);
        self.prefetch_depth::<1>(ids(1), wal);
        self.prefetch_depth::<2>(ids(2), None);
        self.prefetch_depth::<3>(ids(3), None);
    }

    #[inline]
    fn prefetch_depth<const DEPTH: usize>(&self, ids: &[PartitionId], wal: Option<&Wal>) {
        for id in ids {
            self.get(*id).inspect(|replica| replica.prefetch::<DEPTH>());
            wal.inspect(|wal| wal.prefetch(*id, DEPTH));
        }
    }

    /// Iterates over all replicas, in the order of their numbers.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (PartitionId, &PartitionReplica)> {
        let data = (0..).map(PartitionId).zip(self.slots.iter().skip(1));
        let core = self.slots.first().map(|slot| (PartitionId::CORE, slot));
        data.chain(core).filter_map(|(id, slot)| Some((id, slot.as_deref()?)))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut PartitionReplica> {
        self.slots.iter_mut().filter_map(Option::as_deref_mut)
    }

    pub(crate) fn into_iter(self) -> impl Iterator<Item = (PartitionId, PartitionReplica)> {
        let ids = std::iter::once(PartitionId::CORE).chain((0..).map(PartitionId));
        ids.zip(self.slots).filter_map(|(id, slot)| Some((id, *slot?)))
    }
}

/// The number of replicas that are prefetched ahead of their visits. It is enough for their cache misses to overlap,
/// and small enough for them to stay in the nearest caches until then.
pub(crate) const AHEAD: usize = 16;

/// The number of steps in which a replica is prefetched. Each step follows the pointers of the one before.
const DEPTHS: usize = 4;

/// The number of replicas that fit into a core's own caches (some 3 KiB each).
const MANY: usize = 256;

/// Returns a partition's index in the dense tables: 0 for the consistent core, and p + 1 for partition p. Returns
/// `None` for a number that no cluster can have, so that it causes no allocation.
fn slot(id: PartitionId) -> Option<usize> {
    const _: () = assert!(PartitionId::CORE.0.wrapping_add(1) == 0);
    let at = id.0.wrapping_add(1);
    (at <= PARTITIONS_MAX).then_some(at as usize)
}

/// Returns the index of `id` in a dense table, which is grown as needed.
fn place<T: Clone>(list: &mut Vec<T>, id: PartitionId, none: &T) -> Option<usize> {
    let at = slot(id)?;
    if list.len() <= at {
        list.resize(at + 1, none.clone());
    }
    Some(at)
}

/// The upcoming visits to replicas, in order, so that their memory can be prefetched.
#[derive(Debug, Default)]
pub(crate) struct Visits {
    /// Empty if there are few replicas.
    ids: Vec<PartitionId>,
    visited: usize,
}

impl Visits {
    /// Starts a sequence of visits to `ids`, in this order.
    pub(crate) fn begin(&mut self, partitions: &Partitions, ids: impl Iterator<Item = PartitionId>) {
        self.visited = 0;
        self.ids.clear();
        if partitions.are_many() {
            self.ids.extend(ids);
        }
    }

    /// Prefetches before the next visit. `wal` is given if the visits also touch the WAL.
    #[inline]
    pub(crate) fn next(&mut self, partitions: &Partitions, wal: Option<&Wal>) {
        if self.visited >= self.ids.len() {
            return;
        }
        // Each replica passes through the depths during the visits before its own.
        let ids = |depth: usize| {
            let last = self.visited + DEPTHS - depth;
            let first = if self.visited == 0 { 0 } else { last };
            self.ids.get(first..self.ids.len().min(last + 1)).unwrap_or_default()
        };
        partitions.prefetch_depths(ids, wal);
        self.visited += 1;
    }
}

/// Partitions to be visited, each once, in the order in which they were put in.
#[derive(Debug, Default)]
pub(crate) struct Touched {
    list: Vec<PartitionId>,
    /// Indexed by partition: whether it is in the list.
    marked: Vec<bool>,
}

impl Touched {
    pub(crate) fn insert(&mut self, id: PartitionId) {
        if let Some(at) = place(&mut self.marked, id, &false)
            && let Some(marked) = self.marked.get_mut(at)
            && !core::mem::replace(marked, true)
        {
            self.list.push(id);
        }
    }

    /// Takes the list and reuses `emptied` as the new one. Later insertions are visited the next time.
    pub(crate) fn take(&mut self, mut emptied: Vec<PartitionId>) -> Vec<PartitionId> {
        emptied.clear();
        core::mem::swap(&mut self.list, &mut emptied);
        for id in &emptied {
            if let Some(marked) = slot(*id).and_then(|at| self.marked.get_mut(at)) {
                *marked = false;
            }
        }
        emptied
    }
}

/// Finds replicas that were in use and have become idle, so that they give memory back.
#[derive(Debug, Default)]
pub(crate) struct Idle {
    /// Replicas that were visited in this period, and in the one before.
    used: Touched,
    before: Vec<PartitionId>,
    ends: Monotonic,
}

impl Idle {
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
        let looked_at = self.before.drain(self.before.len().saturating_sub(Idle::LOOKS_MAX)..);
        looked_at
            .filter(|id| slot(*id).and_then(|at| self.used.marked.get(at)) != Some(&true))
            .for_each(idle);
        let ended = self.before.is_empty();
        if ended {
            self.before = self.used.take(core::mem::take(&mut self.before));
            self.ends = now.after(Idle::PERIOD);
        }
        ended
    }
}

/// The queue of the replicas' tick deadlines.
#[derive(Debug, Default)]
pub(crate) struct Ticks {
    queue: BTreeSet<(Monotonic, PartitionId)>,
    /// Indexed by partition: the time for which it is queued, at or before its real deadline.
    at: Vec<Monotonic>,
}

/// Not queued.
const NEVER: Monotonic = Monotonic(u64::MAX);

impl Ticks {
    /// Schedules a replica's tick for `at`. A deadline later than the queued one is noticed only when that one expires.
    pub(crate) fn want(&mut self, id: PartitionId, at: Monotonic) {
        if let Some(index) = place(&mut self.at, id, &NEVER)
            && let Some(queued) = self.at.get_mut(index)
            && at < *queued
        {
            if *queued < NEVER {
                self.queue.remove(&(*queued, id));
            }
            *queued = at;
            self.queue.insert((at, id));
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
        if let Some(queued) = slot(id).and_then(|at| self.at.get_mut(at)) {
            *queued = NEVER;
        }
        Some(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: [PartitionId; 3] = [PartitionId(0), PartitionId(7), PartitionId::CORE];

    #[test]
    fn each_is_visited_once_in_the_order_of_the_inputs() {
        let mut touched = Touched::default();
        [P[1], P[0], P[1], P[2], P[0]].into_iter().for_each(|id| touched.insert(id));
        let list = touched.take(Vec::new());
        assert_eq!(list, [P[1], P[0], P[2]]);
        touched.insert(P[1]);
        assert_eq!(touched.take(list), [P[1]]);
        assert_eq!(touched.take(Vec::new()), []);
        touched.insert(PartitionId(PARTITIONS_MAX));
        assert_eq!(touched.take(Vec::new()), [], "there is none of this number");
    }

    #[test]
    fn a_replica_is_idle_once_after_a_whole_period_without_a_visit() {
        let (mut idle, mut found) = (Idle::default(), Vec::new());
        for tenth in 0..60 {
            let visited = if tenth <= 15 { &P[..2] } else { &P[..1] };
            idle.turn(Monotonic(0).after(Idle::PERIOD / 10 * tenth), visited, |id| found.push((tenth, id)));
        }
        assert_eq!(found, [(30, P[1])]);
    }

    #[test]
    fn a_tick_comes_at_the_earliest_time_that_was_wanted() {
        let mut ticks = Ticks::default();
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
