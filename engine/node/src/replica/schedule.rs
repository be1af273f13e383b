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

    /// Prefetches for the visits that follow the present one. Each replica passes through the depths during the visits
    /// before its own.
    #[inline(never)]
    fn prefetch_ahead<T: Copy>(
        &self,
        ahead: &[T],
        visit: impl Fn(T) -> (PartitionId, VisitPurpose),
        wal: Option<&Wal>,
    ) {
        if let Some(third) = ahead.get(2) {
            self.prefetch_depth::<0>(visit(*third), wal);
        }
        if let Some(second) = ahead.get(1) {
            self.prefetch_depth::<1>(visit(*second), wal);
        }
        if let Some(first) = ahead.first() {
            self.prefetch_depth::<2>(visit(*first), wal);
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
            self.visited += 1;
            partitions.prefetch_ahead(&self.visits[self.visited..], |visit| visit, wal);
        }
    }
}

/// A replica's places in the lists and queues of its shard. The replica holds them, so that they need no lookup.
#[derive(Debug)]
pub(super) struct Schedule {
    /// The time for which the replica is in the [`TickQueue`], at or before its real deadline.
    tick_at: Monotonic,
    /// The [`IdleTracker`]'s period of the last visit.
    used_in: u32,
    /// Whether the replica is in each [`ReplicaList`].
    is_listed: [bool; 2],
}

impl Schedule {
    pub(super) const NEW: Schedule = Schedule { tick_at: NEVER, used_in: u32::MAX, is_listed: [false; 2] };
}

/// Replicas to be visited, each once, in the order in which they were put in. A shard has one list of each `KIND`.
#[derive(Debug, Default)]
pub(crate) struct ReplicaList<const KIND: usize>(Vec<PartitionId>);

/// The replicas that the end of the turn visits.
pub(crate) type TouchedPartitions = ReplicaList<0>;
/// The leaders whose marks may have to go with the next shard heartbeat.
pub(crate) type MarkedPartitions = ReplicaList<1>;

impl<const KIND: usize> ReplicaList<KIND> {
    #[inline]
    pub(crate) fn insert(&mut self, replica: &mut PartitionReplica) {
        if !core::mem::replace(&mut replica.schedule.is_listed[KIND], true) {
            self.0.push(replica.id);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, replica: &PartitionReplica) -> bool {
        replica.schedule.is_listed[KIND]
    }

    /// Visits the replicas that still exist, and empties the list. They were used when they were put in, so only those
    /// of a long list have left the processor's caches.
    #[inline(always)]
    pub(crate) fn drain(
        &mut self,
        partitions: &mut Partitions,
        mut visit: impl FnMut(&mut PartitionReplica),
    ) {
        let is_long = self.0.len() > MANY;
        for (at, id) in self.0.iter().enumerate() {
            if is_long {
                partitions.prefetch_ahead(&self.0[at + 1..], |id| (id, VisitPurpose::Other), None);
            }
            if let Some(replica) = partitions.get_mut(*id)
                && core::mem::take(&mut replica.schedule.is_listed[KIND])
            {
                visit(replica);
            }
        }
        self.0.clear();
    }
}

/// Finds replicas that were in use and have become idle, so that they give memory back.
#[derive(Debug, Default)]
pub(crate) struct IdleTracker {
    /// Replicas that were visited in this period, and in the one before.
    used: Vec<PartitionId>,
    before: Vec<PartitionId>,
    period: u32,
    ends: Monotonic,
}

impl IdleTracker {
    /// A replica is idle when it was not visited for a whole period.
    const PERIOD: Duration = Duration::from_secs(1);
    /// The maximum number of replicas that one turn checks.
    const LOOKS_MAX: usize = 256;

    #[inline]
    pub(crate) fn note_visit(&mut self, replica: &mut PartitionReplica) {
        if replica.schedule.used_in != self.period {
            replica.schedule.used_in = self.period;
            self.used.push(replica.id);
        }
    }

    /// Calls `idle` for some replicas that have become idle. Returns whether a period has ended.
    #[inline]
    pub(crate) fn turn(
        &mut self,
        now: Monotonic,
        partitions: &mut Partitions,
        idle: impl FnMut(&mut PartitionReplica),
    ) -> bool {
        now >= self.ends && self.end_period(now, partitions, idle)
    }

    #[cold]
    fn end_period(
        &mut self,
        now: Monotonic,
        partitions: &mut Partitions,
        mut idle: impl FnMut(&mut PartitionReplica),
    ) -> bool {
        for id in self.before.drain(self.before.len().saturating_sub(IdleTracker::LOOKS_MAX)..) {
            partitions
                .get_mut(id)
                .into_iter()
                .filter(|it| it.schedule.used_in != self.period)
                .for_each(&mut idle);
        }
        let ended = self.before.is_empty();
        if ended {
            core::mem::swap(&mut self.before, &mut self.used);
            (self.period, self.ends) = (self.period.wrapping_add(1), now.after(IdleTracker::PERIOD));
        }
        ended
    }
}

/// The queue of the replicas' tick deadlines.
#[derive(Debug, Default)]
pub(crate) struct TickQueue {
    queue: BTreeSet<(Monotonic, PartitionId)>,
    /// The first time in the queue. Every turn asks for it.
    next: Option<Monotonic>,
}

/// Not queued.
const NEVER: Monotonic = Monotonic(u64::MAX);

impl TickQueue {
    /// Schedules a replica's tick for its deadline. A deadline later than the queued one is noticed only when that one
    /// expires.
    #[inline(always)]
    pub(crate) fn want(&mut self, replica: &mut PartitionReplica) {
        let at = replica.deadline_before(replica.schedule.tick_at);
        if at < replica.schedule.tick_at {
            self.move_to(replica, at);
        }
    }

    /// Cancels the tick of a replica that has ended.
    pub(crate) fn forget(&mut self, replica: &mut PartitionReplica) {
        self.move_to(replica, NEVER);
    }

    /// The earliest queued time.
    pub(crate) fn next(&self) -> Option<Monotonic> {
        self.next
    }

    /// Takes a replica whose deadline has come. Those whose deadlines have moved on are queued again.
    #[inline]
    pub(crate) fn pop(&mut self, now: Monotonic, partitions: &mut Partitions) -> Option<PartitionId> {
        while self.next? <= now {
            if let Some(id) = self.pop_first(now, partitions) {
                return Some(id);
            }
        }
        None
    }

    #[inline(never)]
    fn pop_first(&mut self, now: Monotonic, partitions: &mut Partitions) -> Option<PartitionId> {
        let (_, id) = self.queue.pop_first().expect("the next time is in the queue");
        self.next = self.queue.first().map(|(at, _)| *at);
        let replica = partitions.get_mut(id)?;
        replica.schedule.tick_at = NEVER;
        let at = replica.deadline_before(NEVER);
        if at > now {
            self.move_to(replica, at);
        }
        (at <= now).then_some(id)
    }

    #[inline(never)]
    fn move_to(&mut self, replica: &mut PartitionReplica, at: Monotonic) {
        let queued = core::mem::replace(&mut replica.schedule.tick_at, at);
        if queued != NEVER {
            self.queue.remove(&(queued, replica.id));
        }
        if at != NEVER {
            self.queue.insert((at, replica.id));
        }
        self.next = self.queue.first().map(|(at, _)| *at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLOCK, follower, keep};

    const P: [PartitionId; 3] = [PartitionId(0), PartitionId(1 << 48), PartitionId::CORE];

    fn add(partitions: &mut Partitions, id: PartitionId) {
        partitions
            .insert(id, PartitionReplica::new(id, follower(|_| {}), None, Arc::default(), keep(0), CLOCK));
    }

    fn partitions() -> Partitions {
        let mut partitions = Partitions::default();
        P.into_iter().for_each(|id| add(&mut partitions, id));
        partitions
    }

    /// Inserts `ids` into a list, and returns its visits.
    fn visits<const KIND: usize>(
        list: &mut ReplicaList<KIND>,
        all: &mut Partitions,
        ids: &[PartitionId],
    ) -> Vec<PartitionId> {
        ids.iter().for_each(|id| list.insert(all.get_mut(*id).unwrap()));
        let mut visited = Vec::new();
        list.drain(all, |replica| visited.push(replica.id));
        visited
    }

    #[test]
    fn each_is_visited_once_in_the_order_of_the_inputs() {
        let (all, touched, marked) =
            (&mut partitions(), &mut TouchedPartitions::default(), &mut MarkedPartitions::default());
        marked.insert(all.get_mut(P[0]).unwrap());
        assert_eq!(visits(touched, all, &[P[1], P[0], P[1], P[2], P[0]]), [P[1], P[0], P[2]]);
        assert_eq!(visits(touched, all, &[P[1]]), [P[1]]);
        assert_eq!(visits(touched, all, &[]), []);
        assert_eq!(visits(marked, all, &[]), [P[0]]);
    }

    #[test]
    fn a_listed_replica_may_end_or_be_replaced() {
        let (all, touched) = (&mut partitions(), &mut TouchedPartitions::default());
        for id in [P[0], P[1]] {
            touched.insert(all.get_mut(id).unwrap());
            all.remove(id);
        }
        add(all, P[1]);
        assert_eq!(visits(touched, all, &[P[1]]), [P[1]]);
    }

    #[test]
    fn a_replica_is_idle_once_after_a_whole_period_without_a_visit() {
        let (all, mut idle, mut found) = (&mut partitions(), IdleTracker::default(), Vec::new());
        for tenth in 0..60 {
            let visited = if tenth <= 15 { &P[..2] } else { &P[..1] };
            visited.iter().for_each(|id| idle.note_visit(all.get_mut(*id).unwrap()));
            idle.turn(Monotonic(0).after(IdleTracker::PERIOD / 10 * tenth), all, |it| {
                found.push((tenth, it.id))
            });
        }
        assert_eq!(found, [(30, P[1])]);
    }

    #[test]
    fn a_tick_comes_at_the_earliest_time_that_was_wanted() {
        let (all, mut ticks) = (&mut partitions(), TickQueue::default());
        for (id, at) in [(P[1], 50), (P[1], 70), (P[2], 60), (P[2], 40), (P[0], 30)] {
            let replica = all.get_mut(id).unwrap();
            replica.read_again_at = Some(Monotonic(at));
            ticks.want(replica);
        }
        ticks.forget(all.get_mut(P[0]).unwrap());
        let mut pop = |now| (ticks.pop(Monotonic(now), all), ticks.next().map(|at| at.0));
        assert_eq!(pop(39), (None, Some(40)));
        assert_eq!(pop(50), (Some(P[2]), Some(50)));
        assert_eq!(pop(50), (None, Some(70)), "the later deadline is seen now");
        assert_eq!(pop(100), (Some(P[1]), None), "each is queued once");
        ticks.want(all.get_mut(P[1]).unwrap());
        assert_eq!(ticks.pop(Monotonic(70), all), Some(P[1]));
    }
}
