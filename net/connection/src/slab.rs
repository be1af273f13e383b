//! A slab (a vector whose free slots are reused) with generational keys. A slot gets a new key each time it is reused,
//! so a stale key, such as that of a late I/O completion for a closed connection, does not find the new entry. The keys
//! of a slot repeat only after 2^24 uses.

/// The key of an entry: its slot (the low 24 bits) and the number of earlier uses of that slot (the next 24 bits). It
/// is short enough to fit, together with the kind of operation, into the tag that identifies an I/O operation when it
/// completes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SlabKey(pub u64);

const SLOT_BITS: u32 = 24;
const SLOT_MASK: u64 = (1 << SLOT_BITS) - 1;
/// The number of significant bits in a [`SlabKey`].
pub const KEY_BITS: u32 = 2 * SLOT_BITS;

impl SlabKey {
    fn slot(self) -> usize {
        // The masked value always fits into a `usize`.
        (self.0 & SLOT_MASK) as usize
    }
}

#[derive(Debug)]
struct SlabSlot<T> {
    /// The key of the current entry, or of the next entry if the slot is free.
    key: SlabKey,
    value: Option<T>,
}

/// A collection of entries addressed by [`SlabKey`]. Freed slots are reused in LIFO order, under a new key.
///
/// # Examples
/// ```
/// use tidelog_connection::Slab;
/// let mut slab = Slab::new();
/// let first = slab.insert("a");
/// assert_eq!(slab.remove(first), Some("a"));
/// let second = slab.insert("b");
/// assert_eq!((slab.get(first), slab.get(second)), (None, Some(&"b")));
/// ```
#[derive(Debug)]
pub struct Slab<T> {
    slots: Vec<SlabSlot<T>>,
    free_slots: Vec<usize>,
}

impl<T> Default for Slab<T> {
    fn default() -> Slab<T> {
        Slab::new()
    }
}

impl<T> Slab<T> {
    /// Creates an empty slab.
    pub fn new() -> Slab<T> {
        Slab { slots: Vec::new(), free_slots: Vec::new() }
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.slots.len() - self.free_slots.len()
    }

    /// Whether the slab is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds an entry and returns its key.
    ///
    /// # Panics
    /// If the slab already has 2^24 entries. The limits on connections and requests keep it far below that.
    #[inline]
    pub fn insert(&mut self, value: T) -> SlabKey {
        let slot = self.free_slots.pop().unwrap_or_else(|| self.grow());
        let entry = &mut self.slots[slot];
        entry.value = Some(value);
        entry.key
    }

    /// Adds an empty slot, and returns its index.
    fn grow(&mut self) -> usize {
        let slot = self.slots.len();
        assert!(
            slot as u64 <= SLOT_MASK,
            "the limits on connections and requests must keep a slab below 2^{SLOT_BITS} entries"
        );
        self.slots.push(SlabSlot { key: SlabKey(slot as u64), value: None });
        slot
    }

    /// Returns the entry with this key, or `None` if it was removed.
    pub fn get(&self, key: SlabKey) -> Option<&T> {
        let entry = self.slots.get(key.slot())?;
        if key == entry.key { entry.value.as_ref() } else { None }
    }

    /// Returns the entry with this key mutably, or `None` if it was removed.
    pub fn get_mut(&mut self, key: SlabKey) -> Option<&mut T> {
        let entry = self.slots.get_mut(key.slot())?;
        if key == entry.key { entry.value.as_mut() } else { None }
    }

    /// Removes the entry with this key.
    #[inline]
    pub fn remove(&mut self, key: SlabKey) -> Option<T> {
        self.get(key)?;
        let entry = self.slots.get_mut(key.slot())?;
        // Increment the slot's use count, wrapping around, so that the removed key no longer matches.
        entry.key = SlabKey((key.0 + (1 << SLOT_BITS)) & ((1 << KEY_BITS) - 1));
        self.free_slots.push(key.slot());
        entry.value.take()
    }

    /// Iterates over all entries in slot order.
    pub fn iter(&self) -> impl Iterator<Item = (SlabKey, &T)> {
        self.slots.iter().filter_map(|entry| entry.value.as_ref().map(|value| (entry.key, value)))
    }

    /// Returns the keys of all entries in the order of their slots.
    pub fn keys(&self) -> Vec<SlabKey> {
        self.iter().map(|(key, _)| key).collect()
    }
}

/// A side table with additional state for some entries of a [`Slab`]. Lookup by key takes constant time.
#[derive(Debug)]
pub struct KeyMap<T> {
    /// Indexed by the slot of the key. Entries of the slab without a value leave their element empty, so the values are
    /// boxed to keep empty elements small.
    slots: Vec<Option<(SlabKey, Box<T>)>>,
    len: usize,
}

impl<T> Default for KeyMap<T> {
    fn default() -> KeyMap<T> {
        KeyMap { slots: Vec::new(), len: 0 }
    }
}

impl<T> KeyMap<T> {
    /// Returns the number of values.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the map is empty.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Inserts the value for a key.
    ///
    /// # Panics
    /// If the key's slot already has a value.
    #[inline]
    pub fn insert(&mut self, key: SlabKey, value: T) {
        if self.slots.len() <= key.slot() {
            self.slots.resize_with(key.slot() + 1, || None);
        }
        let previous = self.slots[key.slot()].replace((key, Box::new(value)));
        assert!(previous.is_none(), "a value must be removed from the map before the slab reuses its slot");
        self.len += 1;
    }

    /// Returns the value of a key.
    pub fn get(&self, key: SlabKey) -> Option<&T> {
        let (stored_key, value) = self.slots.get(key.slot())?.as_ref()?;
        (*stored_key == key).then_some(&**value)
    }

    /// Returns the value of a key mutably.
    pub fn get_mut(&mut self, key: SlabKey) -> Option<&mut T> {
        let (stored_key, value) = self.slots.get_mut(key.slot())?.as_mut()?;
        (*stored_key == key).then_some(&mut **value)
    }

    /// Removes the value of a key.
    #[inline]
    pub fn remove(&mut self, key: SlabKey) -> Option<T> {
        let (_, value) = self.slots.get_mut(key.slot())?.take_if(|(stored_key, _)| *stored_key == key)?;
        self.len -= 1;
        Some(*value)
    }

    /// Iterates over all keys and values in slot order.
    pub fn iter(&self) -> impl Iterator<Item = (SlabKey, &T)> {
        self.slots.iter().flatten().map(|(key, value)| (*key, &**value))
    }

    /// Iterates mutably over all values in slot order.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.slots.iter_mut().flatten().map(|(_, value)| &mut **value)
    }

    /// Returns all keys in the order of their slots.
    pub fn keys(&self) -> Vec<SlabKey> {
        self.iter().map(|(key, _)| key).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_key_does_not_match_reused_slot() {
        let mut slab = Slab::new();
        let a = slab.insert('a');
        let b = slab.insert('b');
        assert_eq!((slab.get(a), slab.get(b), slab.len()), (Some(&'a'), Some(&'b'), 2));
        assert_eq!(slab.remove(a), Some('a'));
        let c = slab.insert('c');
        assert_ne!(a, c);
        assert_eq!((slab.get(a), slab.get(c)), (None, Some(&'c')));
        assert_eq!(slab.remove(a), None);
        assert_eq!(slab.keys(), [c, b]);
        assert_eq!(slab.get(SlabKey(u64::MAX)), None);
    }

    #[test]
    fn key_map_distinguishes_reuses_of_a_slot() {
        let mut slab = Slab::new();
        let mut map = KeyMap::default();
        let unmapped_key = slab.insert(());
        let old_key = slab.insert(());
        map.insert(old_key, 'a');
        assert_eq!((map.remove(old_key), slab.remove(old_key)), (Some('a'), Some(())));
        let new_key = slab.insert(());
        map.insert(new_key, 'b');
        assert_eq!(map.remove(old_key), None);
        assert_eq!((map.get(unmapped_key), map.get(old_key), map.get(new_key)), (None, None, Some(&'b')));
        assert_eq!((map.keys(), map.len()), (vec![new_key], 1));
    }
}
