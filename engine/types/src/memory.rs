//! Memory helpers for per-partition state: fields that are allocated only on first use. They matter because a shard
//! holds the state of thousands of partitions.

use core::ops::{Deref, DerefMut};
use std::collections::{BTreeMap, VecDeque};

/// The capacity to which a shard shrinks a queue when it releases memory. Shrinking is needed because bursts, such as
/// simultaneous elections in thousands of partitions, make the queues far longer.
pub const RETAINED_QUEUE_CAPACITY: usize = 256;

/// A type whose default value is available as a static reference, so that reading it needs no allocation.
pub trait ConstDefault: Default + 'static {
    /// A value equal to `Default::default()`.
    const DEFAULT: &'static Self;
}

impl<T: 'static> ConstDefault for Vec<T> {
    const DEFAULT: &'static Self = &Vec::new();
}

impl<T: 'static> ConstDefault for VecDeque<T> {
    const DEFAULT: &'static Self = &VecDeque::new();
}

impl<K: 'static, V: 'static> ConstDefault for BTreeMap<K, V> {
    const DEFAULT: &'static Self = &BTreeMap::new();
}

/// A lazily allocated box for a field that is rarely modified. It occupies one word and reads as the default value
/// until it is first borrowed mutably.
#[derive(Clone, Default)]
pub struct LazyBox<T>(Option<Box<T>>);

impl<T> LazyBox<T> {
    /// An unallocated box, for use in constants.
    pub const NONE: LazyBox<T> = LazyBox(None);

    /// Returns the value if it is allocated. Querying an unallocated box this way costs a single comparison.
    pub fn allocated(&self) -> Option<&T> {
        self.0.as_deref()
    }

    /// Returns the value mutably if it is allocated. Use this for updates that would leave a default value unchanged,
    /// to avoid allocating it.
    pub fn allocated_mut(&mut self) -> Option<&mut T> {
        self.0.as_deref_mut()
    }

    /// Frees the value if `is_default` reports that it equals the default again.
    pub fn shrink_if(&mut self, is_default: impl FnOnce(&T) -> bool) {
        self.0.take_if(|value| is_default(value));
    }
}

impl<T> From<T> for LazyBox<T> {
    fn from(value: T) -> LazyBox<T> {
        LazyBox(Some(Box::new(value)))
    }
}

impl<T: ConstDefault> Deref for LazyBox<T> {
    type Target = T;
    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or(T::DEFAULT)
    }
}

impl<T: ConstDefault> DerefMut for LazyBox<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }
}

impl<T: ConstDefault + PartialEq> PartialEq for LazyBox<T> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl<T: ConstDefault + Eq> Eq for LazyBox<T> {}

impl<T: ConstDefault + core::fmt::Debug> core::fmt::Debug for LazyBox<T> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        T::fmt(self, f)
    }
}
