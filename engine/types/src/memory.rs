//! Tools for state of which a shard has thousands of copies: parts that take no memory until they are used, and parts
//! that are fetched into the processor's caches before they are needed.

use core::ops::{Deref, DerefMut};
use std::collections::{BTreeMap, VecDeque};

/// The capacity that a shard's queue keeps when it frees memory. Elections in thousands of partitions make it far
/// longer.
pub const QUEUE_KEPT: usize = 256;

/// A type with a constant that stands for every value of it that was never changed.
pub trait ConstDefault: Default + 'static {
    /// The same value as the default one.
    const UNUSED: &'static Self;
}

impl<T: 'static> ConstDefault for Vec<T> {
    const UNUSED: &'static Self = &Vec::new();
}

impl<T: 'static> ConstDefault for VecDeque<T> {
    const UNUSED: &'static Self = &VecDeque::new();
}

impl<K: 'static, V: 'static> ConstDefault for BTreeMap<K, V> {
    const UNUSED: &'static Self = &BTreeMap::new();
}

/// A part that few of its owners ever change. It takes one word until it is first borrowed mutably.
#[derive(Clone, Default)]
pub struct LazyBox<T>(Option<Box<T>>);

impl<T> LazyBox<T> {
    /// An unused part, for constants.
    pub const NONE: LazyBox<T> = LazyBox(None);

    /// Returns the part if it is allocated. A question about an unused part then costs one comparison.
    pub fn allocated(&self) -> Option<&T> {
        self.0.as_deref()
    }

    /// Returns the part if it is allocated. Meant for changes that would leave an unused part as it is.
    pub fn used(&mut self) -> Option<&mut T> {
        self.0.as_deref_mut()
    }

    /// Frees the part if `is_unused` says that it equals an unused one again.
    pub fn shrink_if(&mut self, is_unused: impl FnOnce(&T) -> bool) {
        self.0.take_if(|part| is_unused(part));
    }
}

impl<T> From<T> for LazyBox<T> {
    fn from(part: T) -> LazyBox<T> {
        LazyBox(Some(Box::new(part)))
    }
}

impl<T: ConstDefault> Deref for LazyBox<T> {
    type Target = T;
    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or(T::UNUSED)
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

/// The purpose of a visit to a replica, which decides what is worth prefetching.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VisitPurpose {
    /// Entries are appended to its log.
    Append,
    /// Entries have become durable or committed, or the turn ends.
    Other,
}

/// A way to ask the processor for memory that is needed soon. It does not wait, so many cache misses overlap.
pub trait Prefetch {
    /// Prefetches the bytes of `part`, but not memory that it points to.
    fn part<T: ?Sized>(part: &T);

    /// Prefetches the first and the last element of a queue, or the next slot of an empty one.
    #[inline]
    fn ends<T>(queue: &VecDeque<T>) {
        match queue.front().zip(queue.back()) {
            Some((first, last)) => [first, last].into_iter().for_each(Self::part),
            None if queue.capacity() > 0 => Self::part(queue.as_slices().0),
            None => {}
        }
    }
}
