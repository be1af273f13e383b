//! The ids of partitions: how they are given out, and what the absence of one means.
//!
//! A partition gets the next number of a counter that has the core's era in its highest 16 bits. So the ids rise even
//! if the core loses the end of its log. After the first log the counter goes on at [`PARTITIONS_MAX`], so that nobody can take
//! a partition's number for the id of another one.
//!
//! Two restores of one copy reach the same era, and know nothing of each other. So in each era but the first, the counter
//! begins at a random one of 2^46 numbers.
//!
//! The core keeps no tombstones. It keeps the ranges of ids that its own history has given out, about one for each era.

use serde::{Deserialize, Serialize};
use tidelog_types::PartitionId;
use tidelog_types::limits::PARTITIONS_MAX;

/// The most ranges in a list of ids. The description of a log must fit one answer.
pub(crate) const RANGES_MAX: usize = 1024;

/// The counter has this bit once its start in the era is drawn. The era lies above it.
const DRAWN: u64 = 1 << 47;

/// The judgement of one state of the core about a partition's id.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PartitionLifecycle {
    /// The partition exists. Its deletion may have begun.
    Live,
    /// The partition was deleted. Its replicas are to be dropped.
    Deleted,
    /// The id has not been given out yet. A later state may know it.
    Unknown,
    /// This history has not given the id out, and never will. If there are replicas, the core has lost their creation.
    /// They are kept.
    Orphan,
}

/// The ids of a log's partitions, in the order of their numbers. The ids ascend.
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
        let mut before = 0u32;
        for (first, count) in &self.ranges {
            let within = partition.get().checked_sub(*first).and_then(|at| u32::try_from(at).ok());
            if let Some(at) = within.filter(|at| at < count) {
                return before.checked_add(at);
            }
            before = before.checked_add(*count)?;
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

    /// Adds `count` ids from `first` on.
    pub(crate) fn push(&mut self, first: PartitionId, count: u32) {
        match self.ranges.last_mut() {
            Some((last, length)) if last.checked_add((*length).into()) == Some(first.get()) => {
                *length = length.saturating_add(count);
            }
            _ => self.ranges.push((first.get(), count)),
        }
    }
}

/// The source of ids, and the record of those that were given out.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct IdSource {
    next: u64,
    /// Half-open ranges in ascending order. The ids of a range that was dropped count as orphans, which is safe.
    issued: Vec<(u64, u64)>,
}

impl IdSource {
    /// The number of ids below [`PARTITIONS_MAX`] that were given out.
    pub(crate) fn first_count(&self) -> u64 {
        self.issued.first().filter(|(first, _)| *first == 0).map_or(0, |(_, end)| PARTITIONS_MAX.min(*end))
    }

    /// Leaves out the ids below `floor`, which another history may have given out.
    pub(crate) fn rise_above(&mut self, floor: u64) {
        self.next = self.next.max(floor);
    }

    /// Whether the counter still needs a random start, once it has risen to `floor`.
    pub(crate) fn needs_random_start(&self, floor: u64) -> bool {
        let next = self.next.max(floor);
        next > DRAWN && next & DRAWN == 0
    }

    /// Gives the counter its start in this era, unless it has one. Returns whether it had none.
    pub(crate) fn draw(&mut self, random: u64) -> bool {
        let awaited = self.needs_random_start(0);
        if awaited {
            self.skip(DRAWN + random % (DRAWN / 2));
        }
        awaited
    }

    /// Leaves out the next `count` ids.
    pub(crate) fn skip(&mut self, count: u64) {
        self.next = self.next.saturating_add(count);
    }

    /// The next id that would be given out.
    pub(crate) fn next(&self) -> PartitionId {
        PartitionId(self.next)
    }

    /// Gives out `count` consecutive ids, and returns the first. Returns `None` if there are no more.
    pub(crate) fn take(&mut self, count: u32) -> Option<PartitionId> {
        let first = self.next;
        self.next = first.checked_add(count.into())?;
        match self.issued.last_mut() {
            Some((_, end)) if *end == first => *end = self.next,
            _ => self.issued.push((first, self.next)),
        }
        if self.issued.len() > RANGES_MAX {
            self.issued.remove(1);
        }
        Some(PartitionId(first))
    }

    /// Counts an orphan's id as given out, so that its deletion drops its replicas.
    pub(crate) fn adopt(&mut self, PartitionId(id): PartitionId) {
        let at = self.issued.partition_point(|(_, end)| *end < id);
        match self.issued.get_mut(at) {
            Some((_, end)) if *end == id => *end += 1,
            _ => self.issued.insert(at, (id, id + 1)),
        }
        if self.issued.len() > RANGES_MAX {
            self.issued.remove(1);
        }
    }

    /// Judges an id that no live partition has.
    pub(crate) fn lifecycle_of_absent(&self, PartitionId(id): PartitionId) -> PartitionLifecycle {
        let range = self.issued.get(self.issued.partition_point(|(_, end)| *end <= id));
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

    #[test]
    fn the_id_of_the_core_is_never_given_out() {
        let mut source = IdSource::default();
        source.rise_above(u64::MAX - 1);
        assert_eq!((source.take(1), source.take(1)), (Some(PartitionId(u64::MAX - 1)), None));
    }
}
