//! Partition ids: how they are allocated, and what it means when the partition map does not contain an id.
//!
//! A partition gets the next value of a counter whose highest 16 bits are the consistent core's recovery epoch. That
//! epoch advances whenever the core may have lost the tail of its log, so ids keep increasing even then. After the
//! first log, the counter continues at [`PARTITIONS_MAX`], so that a partition's number within its log cannot be
//! mistaken for the id of another partition.
//!
//! Two clusters that are restored from the same copy reach the same recovery epoch, and know nothing of each other. So
//! in every recovery epoch but the first, the counter starts at a random one of 2^46 values.
//!
//! The core keeps no tombstones. Instead it retains the ranges of ids that were allocated in its own history, about one
//! range per recovery epoch.

use serde::{Deserialize, Serialize};
use tidelog_types::PartitionId;
use tidelog_types::limits::PARTITIONS_MAX;

/// The maximum number of ranges in a list of ids, so that the description of a log fits into one query response.
pub(crate) const RANGES_MAX: usize = 1024;

/// This bit of the counter is set once the counter has its random start in the current recovery epoch. The bits above
/// it hold the epoch.
const SEEDED_BIT: u64 = 1 << 47;

/// The status of a partition id, according to one state of the core.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PartitionLifecycle {
    /// The partition exists. Its deletion may have begun.
    Live,
    /// The partition was deleted, so its replicas must be dropped.
    Deleted,
    /// The id has not been allocated yet. A later state of the core may know it.
    Unknown,
    /// The id was not allocated in the core's history, and never will be. If replicas with this id exist, the core has
    /// lost their creation, and they are retained.
    Orphan,
}

/// The ids of a log's partitions, in the order of the partition numbers. The ids are ascending.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PartitionIds {
    /// The first id and the length of each range.
    ranges: Vec<(u64, u32)>,
}

impl PartitionIds {
    /// The number of partitions.
    pub fn len(&self) -> u32 {
        self.ranges.iter().fold(0, |sum, (_, count)| sum.saturating_add(*count))
    }

    /// Whether there is no partition.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the id of the partition with this number.
    pub fn get(&self, mut number: u32) -> Option<PartitionId> {
        for (first, count) in &self.ranges {
            if number < *count {
                return first.checked_add(number.into()).map(PartitionId);
            }
            number -= count;
        }
        None
    }

    /// Returns the number of the partition with this id.
    pub fn number_of(&self, partition: PartitionId) -> Option<u32> {
        let mut preceding_count = 0u32;
        for (first, count) in &self.ranges {
            let distance = partition.get().checked_sub(*first).and_then(|offset| u32::try_from(offset).ok());
            if let Some(offset) = distance.filter(|offset| offset < count) {
                return preceding_count.checked_add(offset);
            }
            preceding_count = preceding_count.checked_add(*count)?;
        }
        None
    }

    /// All ids.
    pub fn iter(&self) -> impl Iterator<Item = PartitionId> {
        let ids = self.ranges.iter().flat_map(|&(first, count)| first..first.saturating_add(count.into()));
        ids.take(PARTITIONS_MAX as usize).map(PartitionId)
    }

    /// Whether another range may be added.
    pub(crate) fn can_grow(&self) -> bool {
        self.ranges.len() < RANGES_MAX
    }

    /// Appends `count` consecutive ids, starting at `first`.
    pub(crate) fn push(&mut self, first: PartitionId, count: u32) {
        match self.ranges.last_mut() {
            Some((range_start, length)) if range_start.checked_add((*length).into()) == Some(first.get()) => {
                *length = length.saturating_add(count);
            }
            _ => self.ranges.push((first.get(), count)),
        }
    }
}

/// Allocates partition ids, and records which ones it has allocated.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct IdAllocator {
    next: u64,
    /// The allocated ids, as half-open ranges in ascending order. If there are too many ranges, one is dropped; its ids
    /// then count as orphans, which is safe, because the replicas of orphans are retained. The first range is never
    /// dropped, because it holds the ids of the first log.
    allocated: Vec<(u64, u64)>,
}

impl IdAllocator {
    /// The number of allocated ids below [`PARTITIONS_MAX`], which are those of the first log.
    pub(crate) fn first_log_count(&self) -> u64 {
        self.allocated.first().filter(|(first, _)| *first == 0).map_or(0, |(_, end)| PARTITIONS_MAX.min(*end))
    }

    /// Skips the ids below `floor`, because they may have been allocated in a lost part of the core's log.
    pub(crate) fn raise_floor(&mut self, floor: u64) {
        self.next = self.next.max(floor);
    }

    /// Whether the counter would still need a random start after being raised to `floor`.
    pub(crate) fn needs_random_start(&self, floor: u64) -> bool {
        let next = self.next.max(floor);
        next > SEEDED_BIT && next & SEEDED_BIT == 0
    }

    /// Gives the counter its random start in this recovery epoch, unless it already has one. Returns whether the
    /// counter changed.
    pub(crate) fn seed(&mut self, random: u64) -> bool {
        let needs_seed = self.needs_random_start(0);
        if needs_seed {
            self.skip(SEEDED_BIT + random % (SEEDED_BIT / 2));
        }
        needs_seed
    }

    /// Skips the next `count` ids without allocating them.
    pub(crate) fn skip(&mut self, count: u64) {
        self.next = self.next.saturating_add(count);
    }

    /// The id that would be allocated next.
    pub(crate) fn next(&self) -> PartitionId {
        PartitionId(self.next)
    }

    /// Allocates `count` consecutive ids, and returns the first. Returns `None` if the ids are exhausted.
    pub(crate) fn allocate(&mut self, count: u32) -> Option<PartitionId> {
        let first = self.next;
        self.next = first.checked_add(count.into())?;
        match self.allocated.last_mut() {
            Some((_, end)) if *end == first => *end = self.next,
            _ => self.allocated.push((first, self.next)),
        }
        if self.allocated.len() > RANGES_MAX {
            self.allocated.remove(1);
        }
        Some(PartitionId(first))
    }

    /// Marks the id of an [orphan](PartitionLifecycle::Orphan) as allocated, so that deleting the partition later drops
    /// its replicas.
    pub(crate) fn adopt(&mut self, PartitionId(id): PartitionId) {
        let index = self.allocated.partition_point(|(_, end)| *end < id);
        match self.allocated.get_mut(index) {
            Some((_, end)) if *end == id => *end += 1,
            _ => self.allocated.insert(index, (id, id + 1)),
        }
        if self.allocated.len() > RANGES_MAX {
            self.allocated.remove(1);
        }
    }

    /// Classifies an id that no live partition has.
    pub(crate) fn lifecycle_of_absent(&self, PartitionId(id): PartitionId) -> PartitionLifecycle {
        let range = self.allocated.get(self.allocated.partition_point(|(_, end)| *end <= id));
        match range {
            Some((first, _)) if *first <= id => PartitionLifecycle::Deleted,
            _ if id >= self.next => PartitionLifecycle::Unknown,
            _ => PartitionLifecycle::Orphan,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_ids_correspond_over_several_ranges() {
        let mut ids = PartitionIds::default();
        [(0, 2), (70_000, 1), (70_001, 2)].into_iter().for_each(|(id, n)| ids.push(PartitionId(id), n));
        assert!(ids.iter().map(PartitionId::get).eq([0, 1, 70_000, 70_001, 70_002]) && ids.ranges.len() == 2);
        for (number, id) in (0..).zip(ids.iter()) {
            assert_eq!((ids.get(number), ids.number_of(id)), (Some(id), Some(number)));
        }
        assert_eq!((ids.len(), ids.get(5), ids.number_of(PartitionId(2))), (5, None, None));
    }

    /// The core's own partition has the id `u64::MAX`.
    #[test]
    fn core_partition_id_is_never_allocated() {
        let mut allocator = IdAllocator::default();
        allocator.raise_floor(u64::MAX - 1);
        assert_eq!((allocator.allocate(1), allocator.allocate(1)), (Some(PartitionId(u64::MAX - 1)), None));
    }
}
