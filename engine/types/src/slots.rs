//! A hash table keyed by partition id, optimised for the append path.
//!
//! Partition ids are never reused, so they grow without bound and cannot index a vector. But the ids of the partitions
//! that one shard owns form a few arithmetic sequences, which Fibonacci hashing spreads evenly for most shard counts.
//! So most lookups compare a single id. Collisions are resolved by linear probing (Knuth, "The Art of Computer
//! Programming", volume 3, 6.4).

use crate::PartitionId;

/// 2^64 divided by the golden ratio.
const FIBONACCI_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// A map from partition ids to values. Insert only the ids of existing partitions, so that an attacker cannot choose
/// colliding keys.
#[derive(Clone, Debug)]
pub struct PartitionSlots<T> {
    /// At least half of the slots are free. There is no free slot between a partition's home slot (the slot that its id
    /// hashes to) and the slot that it occupies.
    slots: Vec<Option<(PartitionId, T)>>,
    len: usize,
}

impl<T> Default for PartitionSlots<T> {
    fn default() -> PartitionSlots<T> {
        PartitionSlots { slots: Vec::new(), len: 0 }
    }
}

impl<T> PartitionSlots<T> {
    /// Returns the value for a partition.
    #[inline]
    pub fn get(&self, id: PartitionId) -> Option<&T> {
        self.slots[self.find(id).ok()?].as_ref().map(|(_, value)| value)
    }

    /// Returns the value for a partition mutably.
    #[inline]
    pub fn get_mut(&mut self, id: PartitionId) -> Option<&mut T> {
        let slot = self.find(id).ok()?;
        self.slots[slot].as_mut().map(|(_, value)| value)
    }

    /// Inserts a value, and returns the partition's previous value if it had one.
    pub fn insert(&mut self, id: PartitionId, value: T) -> Option<T> {
        if let Some(existing) = self.get_mut(id) {
            return Some(core::mem::replace(existing, value));
        }
        if self.len == self.capacity() {
            let larger_table = (0..4 * self.len.max(4)).map(|_| None).collect();
            core::mem::replace(&mut self.slots, larger_table)
                .into_iter()
                .flatten()
                .for_each(|entry| self.insert_new(entry));
        }
        self.len += 1;
        self.insert_new((id, value));
        None
    }

    /// Removes and returns the value for a partition.
    pub fn remove(&mut self, id: PartitionId) -> Option<T> {
        let mut slot = self.find(id).ok()?;
        let (_, value) = self.slots[slot].take()?;
        self.len -= 1;
        // Reinsert the rest of the probe sequence, because a lookup would otherwise stop at the freed slot.
        loop {
            slot = self.next_slot(slot);
            let Some(displaced) = self.slots[slot].take() else { return Some(value) };
            self.insert_new(displaced);
        }
    }

    /// Iterates over the values. The order is determined by the history of insertions and removals.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.slots.iter_mut().flatten().map(|(_, value)| value)
    }

    /// The number of values that the table can hold without growing.
    pub fn capacity(&self) -> usize {
        self.slots.len() / 2
    }

    /// Returns the slot at which probing for a partition starts. The partition of the consistent core maps to slot 0.
    #[inline]
    fn home_slot(&self, id: PartitionId) -> usize {
        // The hash is a fixed-point fraction in [0, 1), which is then scaled to the number of slots.
        let fraction = id.0.wrapping_sub(PartitionId::CORE.0).wrapping_mul(FIBONACCI_MULTIPLIER);
        ((u128::from(fraction) * self.slots.len() as u128) >> 64) as usize
    }

    #[inline]
    fn next_slot(&self, slot: usize) -> usize {
        if slot + 1 < self.slots.len() { slot + 1 } else { 0 }
    }

    /// Returns `Ok` with the partition's slot, or `Err` with the free slot where it would be inserted.
    #[inline]
    fn find(&self, id: PartitionId) -> Result<usize, usize> {
        let mut slot = self.home_slot(id);
        while let Some(Some((occupant, _))) = self.slots.get(slot) {
            if *occupant == id {
                return Ok(slot);
            }
            slot = self.next_slot(slot);
        }
        Err(slot)
    }

    /// Stores a partition that is not in the table yet, without changing `len`. The table must have a free slot.
    fn insert_new(&mut self, (id, value): (PartitionId, T)) {
        let free_slot = self.find(id).expect_err("the partition is not in the table yet");
        self.slots[free_slot] = Some((id, value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn table_size_is_independent_of_id_range() {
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
        // Multiples of a Fibonacci number, here 89, have adjacent home slots. These 24 ids lie around the id with home
        // slot 0, so their probe sequences wrap around the end of the table.
        let colliding_id = |n: u64| PartitionId(n.wrapping_sub(12).wrapping_mul(89).wrapping_sub(1));
        let mut slots = PartitionSlots::default();
        let mut model = BTreeMap::new();
        let mut random = 1u64;
        for value in 0..5000 {
            random = random.wrapping_mul(FIBONACCI_MULTIPLIER).wrapping_add(1);
            let partition = colliding_id((random >> 32) % 24);
            match random >> 63 {
                0 => assert_eq!(slots.insert(partition, value), model.insert(partition, value)),
                _ => assert_eq!(slots.remove(partition), model.remove(&partition)),
            }
            (0..24).map(colliding_id).for_each(|id| assert_eq!(slots.get(id), model.get(&id)));
        }
    }

    #[test]
    fn shard_partition_ids_need_few_probes() {
        for shards in (1..=16).chain([24, 32, 48, 64]) {
            // Partitions are assigned to shards round-robin, so one shard's ids are `shards` apart.
            let ids = (0..1000).map(|n| PartitionId(65_536 + n * shards));
            let mut slots = PartitionSlots::default();
            ids.clone().for_each(|id| _ = slots.insert(id, ()));
            let distance = |id| slots.find(id).unwrap().wrapping_sub(slots.home_slot(id)) % slots.slots.len();
            let extra_probes: usize = ids.map(distance).sum();
            assert!(extra_probes < 2000, "{extra_probes} extra probes with {shards} shards");
        }
    }
}
