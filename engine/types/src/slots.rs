//! A table by partition, for the path of an append.
//!
//! Ids are never used twice, so they grow without a bound and cannot index a vector. But a shard's ids form a few
//! arithmetic sequences, which Fibonacci hashing spreads evenly for most numbers of shards. So most lookups compare one
//! id. Collisions are resolved by linear probing (Knuth, "The Art of Computer Programming", volume 3, 6.4).

use crate::PartitionId;

/// 2^64 divided by the golden ratio.
const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

/// A map from partitions to values. Insert only the ids of partitions that exist, so that nobody outside can choose
/// its keys.
#[derive(Clone, Debug)]
pub struct PartitionSlots<T> {
    /// At least half of them are free. No slot is free between a partition's home and its own.
    slots: Vec<Option<(PartitionId, T)>>,
    used: usize,
}

impl<T> Default for PartitionSlots<T> {
    fn default() -> PartitionSlots<T> {
        PartitionSlots { slots: Vec::new(), used: 0 }
    }
}

impl<T> PartitionSlots<T> {
    /// The value of a partition.
    #[inline]
    pub fn get(&self, id: PartitionId) -> Option<&T> {
        self.slots[self.find(id).ok()?].as_ref().map(|(_, value)| value)
    }

    /// The value of a partition, to be changed.
    #[inline]
    pub fn get_mut(&mut self, id: PartitionId) -> Option<&mut T> {
        let at = self.find(id).ok()?;
        self.slots[at].as_mut().map(|(_, value)| value)
    }

    /// Returns the previous value.
    pub fn insert(&mut self, id: PartitionId, value: T) -> Option<T> {
        if let Some(present) = self.get_mut(id) {
            return Some(core::mem::replace(present, value));
        }
        if self.used == self.capacity() {
            let larger = (0..4 * self.used.max(4)).map(|_| None).collect();
            core::mem::replace(&mut self.slots, larger).into_iter().flatten().for_each(|it| self.place(it));
        }
        self.used += 1;
        self.place((id, value));
        None
    }

    /// Takes the value of a partition out.
    pub fn remove(&mut self, id: PartitionId) -> Option<T> {
        let mut at = self.find(id).ok()?;
        let (_, value) = self.slots[at].take()?;
        self.used -= 1;
        // The free slot must not hide the partitions behind it.
        loop {
            at = self.after(at);
            let Some(behind) = self.slots[at].take() else { return Some(value) };
            self.place(behind);
        }
    }

    /// Iterates in an order that follows from the insertions and removals.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.slots.iter_mut().flatten().map(|(_, value)| value)
    }

    /// The number of values for which the table has memory.
    pub fn capacity(&self) -> usize {
        self.slots.len() / 2
    }

    /// The slot at which the search for a partition begins. That of the consistent core is the first.
    #[inline]
    fn home(&self, id: PartitionId) -> usize {
        let fraction = id.0.wrapping_sub(PartitionId::CORE.0).wrapping_mul(GOLDEN);
        ((u128::from(fraction) * self.slots.len() as u128) >> 64) as usize
    }

    #[inline]
    fn after(&self, at: usize) -> usize {
        if at + 1 < self.slots.len() { at + 1 } else { 0 }
    }

    /// Returns the slot of a partition, or the free slot that it would get.
    #[inline]
    fn find(&self, id: PartitionId) -> Result<usize, usize> {
        let mut at = self.home(id);
        while let Some(Some((found, _))) = self.slots.get(at) {
            if *found == id {
                return Ok(at);
            }
            at = self.after(at);
        }
        Err(at)
    }

    fn place(&mut self, (id, value): (PartitionId, T)) {
        let free = self.find(id).expect_err("a partition has one slot");
        self.slots[free] = Some((id, value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn the_table_does_not_grow_with_the_ids() {
        let mut slots = PartitionSlots::default();
        slots.insert(PartitionId::CORE, u64::MAX);
        for id in (0..20_000).chain(1 << 48..(1 << 48) + 100) {
            assert_eq!(
                (slots.insert(PartitionId(id), 0), slots.insert(PartitionId(id), id)),
                (None, Some(0))
            );
            assert_eq!((slots.get(PartitionId(id)), slots.get(PartitionId(id + 1))), (Some(&id), None));
            assert_eq!(slots.remove(PartitionId(id)), Some(id));
        }
        assert_eq!(slots.values_mut().count(), 1);
        assert!(slots.capacity() < 16);
    }

    #[test]
    fn colliding_partitions_are_found_after_any_removal() {
        // Multiples of a Fibonacci number have neighbouring homes. These lie around the end of the table.
        let id = |n: u64| PartitionId(n.wrapping_sub(12).wrapping_mul(89).wrapping_sub(1));
        let (mut slots, mut model, mut random) = (PartitionSlots::default(), BTreeMap::new(), 1u64);
        for value in 0..5000 {
            random = random.wrapping_mul(GOLDEN).wrapping_add(1);
            let chosen = id((random >> 32) % 24);
            match random >> 63 {
                0 => assert_eq!(slots.insert(chosen, value), model.insert(chosen, value)),
                _ => assert_eq!(slots.remove(chosen), model.remove(&chosen)),
            }
            (0..24).map(id).for_each(|id| assert_eq!(slots.get(id), model.get(&id)));
        }
    }

    #[test]
    fn the_ids_of_a_shard_lie_close_to_their_homes() {
        for shards in (1..=16).chain([24, 32, 48, 64]) {
            let ids = (0..1000).map(|n| PartitionId(65_536 + n * shards));
            let mut slots = PartitionSlots::default();
            ids.clone().for_each(|id| _ = slots.insert(id, ()));
            let distance = |id| slots.find(id).unwrap().wrapping_sub(slots.home(id)) % slots.slots.len();
            let probes: usize = ids.map(distance).sum();
            assert!(probes < 2000, "{probes} further probes with {shards} shards");
        }
    }
}
