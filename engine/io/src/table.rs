//! Handle tables, which map the ids of open files, connections and listeners to their state. Ids are never reused.

/// A table of up to 65,536 values. An id consists of the slot index (the low 16 bits) and an insertion counter (the
/// other bits), so a lookup takes one array access and one comparison.
pub(crate) struct HandleTable<T> {
    /// Each occupied slot holds a value with its full id, so that a stale id for the same slot finds nothing.
    slots: Vec<Option<(u64, T)>>,
    /// The indexes of the empty slots.
    free_slots: Vec<u16>,
    capacity: usize,
    insertions: u64,
}

const SLOT_BITS: u32 = 16;

/// The slot index of an id.
fn slot_of(id: u64) -> usize {
    usize::from(id as u16)
}

impl<T> HandleTable<T> {
    pub(crate) fn new(capacity: u16) -> HandleTable<T> {
        HandleTable {
            slots: Vec::new(),
            free_slots: Vec::new(),
            capacity: usize::from(capacity),
            insertions: 0,
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.vacancies() == 0
    }

    /// The number of values that can still be inserted.
    pub(crate) fn vacancies(&self) -> usize {
        self.capacity - self.slots.len() + self.free_slots.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.free_slots.len() == self.slots.len()
    }

    /// Inserts a value and returns its id, or returns the value as the error if the table is full.
    pub(crate) fn insert(&mut self, value: T) -> Result<u64, T> {
        let slot = match self.free_slots.pop() {
            Some(slot) => slot,
            None if self.slots.len() < self.capacity => {
                self.slots.push(None);
                (self.slots.len() - 1) as u16
            }
            None => return Err(value),
        };
        self.insertions += 1;
        let id = (self.insertions << SLOT_BITS) | u64::from(slot);
        self.slots[usize::from(slot)] = Some((id, value));
        Ok(id)
    }

    pub(crate) fn get(&self, id: u64) -> Option<&T> {
        match self.slots.get(slot_of(id)) {
            Some(Some((stored_id, value))) if *stored_id == id => Some(value),
            _ => None,
        }
    }

    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut T> {
        match self.slots.get_mut(slot_of(id)) {
            Some(Some((stored_id, value))) if *stored_id == id => Some(value),
            _ => None,
        }
    }

    pub(crate) fn remove(&mut self, id: u64) -> Option<T> {
        self.get(id)?;
        let (_, value) = self.slots.get_mut(slot_of(id))?.take()?;
        self.free_slots.push(id as u16);
        Some(value)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.slots.iter_mut().flatten().map(|(_, value)| value)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.slots.iter().flatten().map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_never_reused_and_capacity_is_enforced() {
        let mut table = HandleTable::new(2);
        let id_a = table.insert('a').unwrap();
        let id_b = table.insert('b').unwrap();
        assert!(table.is_full());
        assert_eq!(table.insert('c'), Err('c'));
        assert_eq!(table.remove(id_a), Some('a'));
        assert_eq!(table.remove(id_a), None);
        let id_c = table.insert('c').unwrap();
        assert_ne!(id_a, id_c);
        assert_eq!(slot_of(id_a), slot_of(id_c));
        assert_eq!(table.get(id_a), None);
        assert_eq!(table.get(id_c), Some(&'c'));
        assert_eq!(table.get_mut(id_b), Some(&mut 'b'));
        assert_eq!(table.get(0), None);
        assert_eq!(table.get(u64::MAX), None);
    }
}
