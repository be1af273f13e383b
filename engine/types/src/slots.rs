//! A table by partition, for the path of an append.
//!
//! Ids are never used twice, so they grow without a bound while the number of partitions does not. Only the lowest ids
//! therefore index a vector. The others are hashed, and take memory only while they are in the table.

use crate::{FixedMap, PartitionId};

/// The length of the vector: the consistent core and the lowest ids.
const DENSE_MAX: u64 = 4096;

/// A map from partitions to values. Insert only the ids of partitions that exist, so that nobody outside can choose
/// its keys.
#[derive(Clone, Debug)]
pub struct PartitionSlots<T> {
    /// Slot 0 is that of the consistent core, and slot p + 1 that of partition p.
    dense: Vec<Option<T>>,
    sparse: FixedMap<PartitionId, T>,
}

impl<T> Default for PartitionSlots<T> {
    fn default() -> PartitionSlots<T> {
        PartitionSlots { dense: Vec::new(), sparse: FixedMap::default() }
    }
}

#[inline]
fn slot(id: PartitionId) -> usize {
    const _: () = assert!(PartitionId::CORE.0.wrapping_add(1) == 0);
    usize::try_from(id.0.wrapping_add(1)).unwrap_or(usize::MAX)
}

impl<T> PartitionSlots<T> {
    /// The value of a partition.
    #[inline]
    pub fn get(&self, id: PartitionId) -> Option<&T> {
        match self.dense.get(slot(id)) {
            Some(value) => value.as_ref(),
            None => self.get_sparse(id),
        }
    }

    /// The value of a partition, to be changed.
    #[inline]
    pub fn get_mut(&mut self, id: PartitionId) -> Option<&mut T> {
        match self.dense.get_mut(slot(id)) {
            Some(value) => value.as_mut(),
            None => Self::get_sparse_mut(&mut self.sparse, id),
        }
    }

    /// Returns the previous value.
    #[inline]
    pub fn insert(&mut self, id: PartitionId, value: T) -> Option<T> {
        match self.dense.get_mut(slot(id)) {
            Some(place) => place.replace(value),
            None => self.insert_beyond(id, value),
        }
    }

    /// Takes the value of a partition out.
    #[inline]
    pub fn remove(&mut self, id: PartitionId) -> Option<T> {
        match self.dense.get_mut(slot(id)) {
            Some(value) => value.take(),
            None => self.sparse.remove(&id),
        }
    }

    /// Iterates in an order that follows from the insertions and removals.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.dense.iter_mut().flatten().chain(self.sparse.values_mut())
    }

    /// The number of values for which the hashed part has memory. The vector has a fixed bound.
    pub fn hashed_capacity(&self) -> usize {
        self.sparse.capacity()
    }

    // The hashing is not inlined, because there are dozens of lookups.

    #[inline(never)]
    fn get_sparse(&self, id: PartitionId) -> Option<&T> {
        self.sparse.get(&id)
    }

    #[inline(never)]
    fn get_sparse_mut(sparse: &mut FixedMap<PartitionId, T>, id: PartitionId) -> Option<&mut T> {
        sparse.get_mut(&id)
    }

    #[inline(never)]
    fn insert_beyond(&mut self, id: PartitionId, value: T) -> Option<T> {
        if id.0.wrapping_add(1) >= DENSE_MAX {
            return self.sparse.insert(id, value);
        }
        self.dense.resize_with(slot(id), || None);
        self.dense.push(Some(value));
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(slots.dense.len() as u64 <= DENSE_MAX && slots.sparse.capacity() < 16);
    }
}
