//! A slab with short generational keys, which are not reused soon.

/// The key of an entry: its slot (the low 24 bits) and the number of earlier uses of that slot (the next 24 bits). It
/// fits into an I/O tag together with the kind of an operation.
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
    free: Vec<usize>,
}

impl<T> Default for Slab<T> {
    fn default() -> Slab<T> {
        Slab::new()
    }
}

impl<T> Slab<T> {
    /// Creates an empty slab.
    pub fn new() -> Slab<T> {
        Slab { slots: Vec::new(), free: Vec::new() }
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.slots.len() - self.free.len()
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
        let slot = self.free.pop().unwrap_or_else(|| self.grow());
        let entry = &mut self.slots[slot];
        entry.value = Some(value);
        entry.key
    }

    fn grow(&mut self) -> usize {
        let slot = self.slots.len();
        assert!(slot as u64 <= SLOT_MASK, "bounds elsewhere keep a slab below 2^{SLOT_BITS} entries");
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
        entry.key = SlabKey((key.0 + (1 << SLOT_BITS)) & ((1 << KEY_BITS) - 1));
        self.free.push(key.slot());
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
    /// The values are boxed to save memory, because the slots of the slab's other entries stay empty.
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
        assert!(previous.is_none(), "a value is removed before its slab reuses the slot");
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
        let (mut slab, mut map) = (Slab::new(), KeyMap::default());
        let (other, old) = (slab.insert(()), slab.insert(()));
        map.insert(old, 'a');
        assert_eq!((map.remove(old), slab.remove(old)), (Some('a'), Some(())));
        let new = slab.insert(());
        map.insert(new, 'b');
        assert_eq!(map.remove(old), None);
        assert_eq!((map.get(other), map.get(old), map.get(new)), (None, None, Some(&'b')));
        assert_eq!((map.keys(), map.len()), (vec![new], 1));
    }
}
