//! The table of a shard's replicas, and the time at which each needs its next tick.
//!
//! A shard may have thousands of replicas, of which one event-loop iteration polls only a few. Replicas are looked up
//! in [`PartitionSlots`]. The tick queue changes only when a replica needs its tick earlier than before. The order in
//! which replicas are polled depends only on the inputs, so that a simulation is reproducible; nothing else is
//! guaranteed about it.

use crate::model::retention::RetentionOptions;
use crate::replica::PartitionReplica;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::SharedValues;
use tidelog_types::{Monotonic, PartitionId, PartitionSlots};

/// The number of replicas that fit into the private caches of a CPU core, at about 3 KiB each.
const CACHED_REPLICAS_MAX: usize = 256;

/// Replicas by partition.
#[derive(Default)]
pub(crate) struct Partitions {
    slots: PartitionSlots<Box<PartitionReplica>>,
    ids: BTreeSet<PartitionId>,
    /// Values that are equal in many replicas, which share one allocation to save memory.
    shared: SharedValues,
    /// The retention options of the most recently inserted replica, which are shared in the same way.
    retention: Option<Arc<RetentionOptions>>,
}

impl Partitions {
    pub(crate) fn insert(&mut self, id: PartitionId, mut partition: PartitionReplica) {
        partition.share(&mut self.shared, &mut self.retention);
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

    /// Starts to load the replica that the caller will use next into the CPU's caches. With thousands of active
    /// partitions, a shard otherwise spends a third of its time on cache misses. `next` is not called if there are few.
    #[inline]
    pub(crate) fn prefetch(&self, next: impl FnOnce() -> Option<PartitionId>) {
        if self.ids.len() > CACHED_REPLICAS_MAX
            && let Some(replica) = next().and_then(|id| self.get(id))
        {
            tidelog_io::prefetch(replica);
        }
    }

    /// Iterates over all replicas, in the order of their partition IDs.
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

/// A replica's membership in the lists and queues of its shard. The replica stores it, so that it needs no lookup.
#[derive(Debug)]
pub(super) struct ScheduleState {
    /// The time under which the replica is in the [`TickQueue`], at or before its real deadline.
    tick_at: Monotonic,
    /// The [`IdleTracker`] period in which the replica was last polled.
    last_used_period: u32,
    /// Whether the replica is in each [`ReplicaList`], indexed by the list's `KIND`.
    is_listed: [bool; 2],
}

impl ScheduleState {
    pub(super) const NEW: ScheduleState =
        ScheduleState { tick_at: NEVER, last_used_period: u32::MAX, is_listed: [false; 2] };
}

/// Replicas to be polled, each once, in insertion order. A shard has one list of each `KIND`.
#[derive(Debug, Default)]
pub(crate) struct ReplicaList<const KIND: usize>(Vec<PartitionId>);

/// The replicas to poll at the end of the event-loop iteration.
pub(crate) type TouchedPartitions = ReplicaList<0>;
/// The leaders whose watermarks the next shard heartbeat may have to carry.
pub(crate) type WatermarkSenders = ReplicaList<1>;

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

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn contains(&self, replica: &PartitionReplica) -> bool {
        replica.schedule.is_listed[KIND]
    }

    /// Polls the replicas that still exist, and empties the list.
    #[inline]
    pub(crate) fn drain(&mut self, partitions: &mut Partitions, mut poll: impl FnMut(&mut PartitionReplica)) {
        for (position, id) in self.0.iter().enumerate() {
            partitions.prefetch(|| self.0.get(position + 1).copied());
            if let Some(replica) = partitions.get_mut(*id)
                && core::mem::take(&mut replica.schedule.is_listed[KIND])
            {
                poll(replica);
            }
        }
        self.0.clear();
    }
}

/// Finds replicas that were in use and have become idle, so that they can release memory.
#[derive(Debug, Default)]
pub(crate) struct IdleTracker {
    /// The replicas that were polled in this period.
    used: Vec<PartitionId>,
    /// The replicas that were polled in the previous period and have not been checked yet.
    previously_used: Vec<PartitionId>,
    period: u32,
    period_ends_at: Monotonic,
}

impl IdleTracker {
    /// A replica is idle if it was not polled for an entire period.
    const PERIOD: Duration = Duration::from_secs(1);
    /// The maximum number of replicas that one event-loop iteration checks.
    const CHECKS_MAX: usize = 256;

    #[inline]
    pub(crate) fn record_poll(&mut self, replica: &mut PartitionReplica) {
        if replica.schedule.last_used_period != self.period {
            replica.schedule.last_used_period = self.period;
            self.used.push(replica.id);
        }
    }

    /// Calls `on_idle` for some of the replicas that have become idle. Returns whether a period has ended.
    #[inline]
    pub(crate) fn tick(
        &mut self,
        now: Monotonic,
        partitions: &mut Partitions,
        on_idle: impl FnMut(&mut PartitionReplica),
    ) -> bool {
        now >= self.period_ends_at && self.end_period(now, partitions, on_idle)
    }

    /// Checks up to `CHECKS_MAX` replicas of the previous period, and begins a new period once all are checked.
    fn end_period(
        &mut self,
        now: Monotonic,
        partitions: &mut Partitions,
        mut on_idle: impl FnMut(&mut PartitionReplica),
    ) -> bool {
        for id in
            self.previously_used.drain(self.previously_used.len().saturating_sub(IdleTracker::CHECKS_MAX)..)
        {
            partitions
                .get_mut(id)
                .into_iter()
                .filter(|replica| replica.schedule.last_used_period != self.period)
                .for_each(&mut on_idle);
        }
        let has_period_ended = self.previously_used.is_empty();
        if has_period_ended {
            core::mem::swap(&mut self.previously_used, &mut self.used);
            (self.period, self.period_ends_at) =
                (self.period.wrapping_add(1), now.after(IdleTracker::PERIOD));
        }
        has_period_ended
    }
}

/// The queue of the replicas' tick deadlines.
#[derive(Debug, Default)]
pub(crate) struct TickQueue {
    queue: BTreeSet<(Monotonic, PartitionId)>,
    /// The first time in the queue. It is cached because every event-loop iteration reads it.
    next: Option<Monotonic>,
}

/// The tick time of a replica that is not queued.
const NEVER: Monotonic = Monotonic(u64::MAX);

impl TickQueue {
    /// Schedules a replica's tick for its deadline. A deadline that was postponed leaves the queue unchanged, which
    /// saves work: [`Self::pop`] queues the replica again when the earlier time arrives.
    #[inline]
    pub(crate) fn schedule(&mut self, replica: &mut PartitionReplica) {
        let deadline = replica.deadline_before(replica.schedule.tick_at);
        if deadline < replica.schedule.tick_at {
            self.move_to(replica, deadline);
        }
    }

    /// Cancels the tick of a replica that was closed.
    pub(crate) fn cancel(&mut self, replica: &mut PartitionReplica) {
        self.move_to(replica, NEVER);
    }

    /// The earliest queued time.
    pub(crate) fn next(&self) -> Option<Monotonic> {
        self.next
    }

    /// Takes a replica whose deadline has passed, with the time under which it was queued. Replicas whose deadlines
    /// were postponed are queued again.
    #[inline]
    pub(crate) fn pop(
        &mut self,
        now: Monotonic,
        partitions: &mut Partitions,
    ) -> Option<(PartitionId, Monotonic)> {
        while let Some(queued_at) = self.next.filter(|at| *at <= now) {
            if let Some(id) = self.pop_first(now, partitions) {
                return Some((id, queued_at));
            }
        }
        None
    }

    fn pop_first(&mut self, now: Monotonic, partitions: &mut Partitions) -> Option<PartitionId> {
        let (_, id) = self.queue.pop_first().expect("`next` is set only while the queue is not empty");
        self.next = self.queue.first().map(|(deadline, _)| *deadline);
        let replica = partitions.get_mut(id)?;
        replica.schedule.tick_at = NEVER;
        let deadline = replica.deadline_before(NEVER);
        if deadline > now {
            self.move_to(replica, deadline);
        }
        (deadline <= now).then_some(id)
    }

    fn move_to(&mut self, replica: &mut PartitionReplica, at: Monotonic) {
        let queued_at = core::mem::replace(&mut replica.schedule.tick_at, at);
        if queued_at != NEVER {
            self.queue.remove(&(queued_at, replica.id));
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
    use crate::replica::testing::{CLOCK, follower, retention};

    const IDS: [PartitionId; 3] = [PartitionId(0), PartitionId(1 << 48), PartitionId::CORE];

    fn add(partitions: &mut Partitions, id: PartitionId) {
        partitions.insert(
            id,
            PartitionReplica::new(id, follower(|_| {}), None, Arc::default(), retention(0), CLOCK),
        );
    }

    fn partitions() -> Partitions {
        let mut partitions = Partitions::default();
        IDS.into_iter().for_each(|id| add(&mut partitions, id));
        partitions
    }

    /// Inserts `ids` into a list, and returns the replicas that draining it polls.
    fn polled_after_insert<const KIND: usize>(
        list: &mut ReplicaList<KIND>,
        replicas: &mut Partitions,
        ids: &[PartitionId],
    ) -> Vec<PartitionId> {
        ids.iter().for_each(|id| list.insert(replicas.get_mut(*id).unwrap()));
        let mut polled = Vec::new();
        list.drain(replicas, |replica| polled.push(replica.id));
        polled
    }

    #[test]
    fn replicas_are_polled_once_in_insertion_order() {
        let replicas = &mut partitions();
        let touched = &mut TouchedPartitions::default();
        let senders = &mut WatermarkSenders::default();
        senders.insert(replicas.get_mut(IDS[0]).unwrap());
        assert_eq!(
            polled_after_insert(touched, replicas, &[IDS[1], IDS[0], IDS[1], IDS[2], IDS[0]]),
            [IDS[1], IDS[0], IDS[2]]
        );
        assert_eq!(polled_after_insert(touched, replicas, &[IDS[1]]), [IDS[1]]);
        assert_eq!(polled_after_insert(touched, replicas, &[]), []);
        assert_eq!(polled_after_insert(senders, replicas, &[]), [IDS[0]]);
    }

    #[test]
    fn listed_replica_may_be_removed_or_replaced() {
        let replicas = &mut partitions();
        let touched = &mut TouchedPartitions::default();
        for id in [IDS[0], IDS[1]] {
            touched.insert(replicas.get_mut(id).unwrap());
            replicas.remove(id);
        }
        add(replicas, IDS[1]);
        assert_eq!(polled_after_insert(touched, replicas, &[IDS[1]]), [IDS[1]]);
    }

    #[test]
    fn replica_is_reported_idle_once_after_unpolled_period() {
        let replicas = &mut partitions();
        let mut tracker = IdleTracker::default();
        let mut reported_idle = Vec::new();
        // Time advances in tenths of a period. The second replica is last polled at 1.5 periods, so the first entire
        // period without a poll ends at 3.0.
        for tenth in 0..60 {
            let polled = if tenth <= 15 { &IDS[..2] } else { &IDS[..1] };
            polled.iter().for_each(|id| tracker.record_poll(replicas.get_mut(*id).unwrap()));
            tracker.tick(Monotonic(0).after(IdleTracker::PERIOD / 10 * tenth), replicas, |replica| {
                reported_idle.push((tenth, replica.id))
            });
        }
        assert_eq!(reported_idle, [(30, IDS[1])]);
    }

    #[test]
    fn tick_fires_at_earliest_scheduled_deadline() {
        let replicas = &mut partitions();
        let mut ticks = TickQueue::default();
        for (id, at) in [(IDS[1], 50), (IDS[1], 70), (IDS[2], 60), (IDS[2], 40), (IDS[0], 30)] {
            let replica = replicas.get_mut(id).unwrap();
            replica.read_retry_at = std::num::NonZeroU64::new(at);
            ticks.schedule(replica);
        }
        ticks.cancel(replicas.get_mut(IDS[0]).unwrap());
        // Returns the replica that is due at `now`, and the earliest time that remains in the queue.
        let mut pop =
            |now| (ticks.pop(Monotonic(now), replicas).map(|(id, _)| id), ticks.next().map(|at| at.0));
        assert_eq!(pop(39), (None, Some(40)));
        assert_eq!(pop(50), (Some(IDS[2]), Some(50)));
        assert_eq!(pop(50), (None, Some(70)), "the later deadline is seen now");
        assert_eq!(pop(100), (Some(IDS[1]), None), "each replica is queued only once");
        ticks.schedule(replicas.get_mut(IDS[1]).unwrap());
        assert_eq!(ticks.pop(Monotonic(70), replicas), Some((IDS[1], Monotonic(70))));
    }
}
