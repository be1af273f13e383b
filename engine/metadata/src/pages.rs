//! [`PagedMap`]: an ordered copy-on-write map.
//!
//! A snapshot is read piece by piece while commands go on. A copy of the map shares its pages with it, and only pages
//! that change are copied. The copy of a page shares the entries, so its cost does not depend on their size.

use std::sync::Arc;
use tidelog_types::{LogId, PartitionId};

/// A page with more entries than this is split.
const ENTRIES_MAX: usize = 128;

pub(crate) type Page<V, K = Vec<u8>> = Vec<Arc<(K, V)>>;

/// A key of [`PagedMap`]. Its order is that of its borrowed form.
pub(crate) trait Key: Ord + Clone {
    type Borrowed: Ord + ?Sized;

    fn borrowed(&self) -> &Self::Borrowed;
}

impl Key for Vec<u8> {
    type Borrowed = [u8];

    fn borrowed(&self) -> &[u8] {
        self
    }
}

impl Key for PartitionId {
    type Borrowed = Self;

    fn borrowed(&self) -> &Self {
        self
    }
}

impl Key for LogId {
    type Borrowed = Self;

    fn borrowed(&self) -> &Self {
        self
    }
}

/// Values by keys, in the order of the keys.
#[derive(Clone, Debug)]
pub(crate) struct PagedMap<V, K = Vec<u8>> {
    /// No page is empty.
    pages: Vec<Arc<Page<V, K>>>,
}

impl<V, K> Default for PagedMap<V, K> {
    fn default() -> Self {
        PagedMap { pages: Vec::new() }
    }
}

/// Maps with the same entries are equal, wherever their pages end.
impl<V: Clone + PartialEq, K: Key> PartialEq for PagedMap<V, K> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<V: Clone + Eq, K: Key> Eq for PagedMap<V, K> {}

impl<V: Clone> PagedMap<V> {
    /// The entries from these bytes on, in order.
    pub(crate) fn from<'a>(&'a self, key: impl AsRef<[u8]> + 'a) -> impl Iterator<Item = (&'a [u8], &'a V)> {
        self.starting_at(key.as_ref()).map(|(key, value)| (key.as_slice(), value))
    }
}

impl<V: Clone, K: Key> PagedMap<V, K> {
    /// The page that has the key, or would have it.
    fn page_of(&self, key: &K::Borrowed) -> usize {
        self.pages.partition_point(|page| page[0].0.borrowed() <= key).saturating_sub(1)
    }

    pub(crate) fn get(&self, key: &K::Borrowed) -> Option<&V> {
        let page = self.pages.get(self.page_of(key))?;
        let at = page.binary_search_by(|entry| entry.0.borrowed().cmp(key)).ok()?;
        Some(&page[at].1)
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        let page = self.page_of(key.borrowed());
        let Some(entries) = self.pages.get_mut(page).map(Arc::make_mut) else {
            self.pages.push(Arc::new(vec![Arc::new((key, value))]));
            return;
        };
        match entries.binary_search_by(|entry| entry.0.cmp(&key)) {
            Ok(at) => entries[at] = Arc::new((key, value)),
            Err(at) => {
                entries.insert(at, Arc::new((key, value)));
                if entries.len() > ENTRIES_MAX {
                    let rest = entries.split_off(ENTRIES_MAX / 2);
                    self.pages.insert(page + 1, Arc::new(rest));
                }
            }
        }
    }

    /// Changes a value in place. Returns `None` if the key is absent.
    pub(crate) fn change<R>(&mut self, key: &K::Borrowed, change: impl FnOnce(&mut V) -> R) -> Option<R> {
        let page = self.page_of(key);
        let at = self.pages.get(page)?.binary_search_by(|entry| entry.0.borrowed().cmp(key)).ok()?;
        let entries = Arc::make_mut(&mut self.pages[page]);
        Some(change(&mut Arc::make_mut(&mut entries[at]).1))
    }

    /// Removes a key, and returns its entry.
    pub(crate) fn remove(&mut self, key: &K::Borrowed) -> Option<Arc<(K, V)>> {
        let page = self.page_of(key);
        let at = self.pages.get(page)?.binary_search_by(|entry| entry.0.borrowed().cmp(key)).ok()?;
        let entries = Arc::make_mut(&mut self.pages[page]);
        let entry = entries.remove(at);
        if entries.is_empty() {
            self.pages.remove(page);
        } else {
            self.merge(page);
        }
        self.merge(page.saturating_sub(1));
        Some(entry)
    }

    /// Merges this page with the next if both are small. Otherwise copying the map could cost as much as copying its
    /// entries.
    fn merge(&mut self, page: usize) {
        if let Some([first, second]) = self.pages.get_mut(page..page + 2)
            && first.len() + second.len() <= ENTRIES_MAX / 2
        {
            Arc::make_mut(first).extend(second.iter().cloned());
            self.pages.remove(page + 1);
        }
    }

    /// All entries, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.pages.iter().flat_map(|page| page.iter()).map(|entry| (&entry.0, &entry.1))
    }

    /// The entries from this key on, in order.
    pub(crate) fn starting_at<'a>(
        &'a self,
        key: &K::Borrowed,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, V, K> {
        let pages = &self.pages[self.page_of(key)..];
        let before = pages.first().map_or(0, |page| page.partition_point(|entry| entry.0.borrowed() < key));
        pages.iter().flat_map(|page| page.iter()).skip(before).map(|entry| (&entry.0, &entry.1))
    }

    /// Returns the keys of the entries that the two maps do not share, in order. Shared pages are not looked into.
    pub(crate) fn differences(&self, other: &Self) -> Vec<K> {
        let (mut own, mut others) = (self.pages.iter().peekable(), other.pages.iter().peekable());
        let (mut unshared, mut unshared_others) = (Vec::new(), Vec::new());
        loop {
            match (own.peek(), others.peek()) {
                (None, None) => break,
                (Some(a), Some(b)) if Arc::ptr_eq(a, b) => _ = (own.next(), others.next()),
                (Some(a), b) if b.is_none_or(|b| a[0].0 <= b[0].0) => {
                    unshared.extend(own.next().into_iter().flat_map(|page| page.iter()));
                }
                _ => unshared_others.extend(others.next().into_iter().flat_map(|page| page.iter())),
            }
        }
        // Both lists are in order, so the sort only merges them.
        unshared.append(&mut unshared_others);
        unshared.sort_by(|a, b| a.0.cmp(&b.0));
        let differs = |same: &&[&Arc<(K, V)>]| !matches!(same, [a, b] if Arc::ptr_eq(a, b));
        unshared.chunk_by(|a, b| a.0 == b.0).filter(differs).map(|same| same[0].0.clone()).collect()
    }

    /// The pages, for a snapshot.
    pub(crate) fn shared(&self) -> Vec<Arc<Page<V, K>>> {
        self.pages.clone()
    }

    /// Appends a page of a snapshot. Returns false if its keys are out of order, or not above the existing ones.
    pub(crate) fn append(&mut self, page: Page<V, K>) -> bool {
        let last = self.pages.last().and_then(|page| page.last()).map(|entry| &entry.0);
        let follows = page.first().is_some_and(|entry| last.is_none_or(|last| *last < entry.0));
        let good = follows && page.is_sorted_by(|a, b| a.0 < b.0);
        if good {
            self.pages.push(Arc::new(page));
        }
        good
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    #[test]
    fn small_pages_are_merged() {
        let mut pages = PagedMap::<u16>::default();
        (0..6400u16).for_each(|number| pages.insert(number.to_be_bytes().to_vec(), number));
        for number in (0..6400u16).filter(|number| number % 64 != 0) {
            pages.remove(&number.to_be_bytes());
        }
        assert!(pages.from(b"").map(|(_, number)| *number).eq((0..6400).step_by(64)));
        assert!(pages.shared().len() <= 4, "{} pages", pages.shared().len());
    }

    proptest! {
        /// `PagedMap` behaves like a `BTreeMap`, and its copies do not change.
        #[test]
        fn it_is_an_ordered_map(steps in proptest::collection::vec((any::<bool>(), 0u16..600), 0..900), from in 0u16..600) {
            let (mut pages, mut map) = (PagedMap::<usize>::default(), BTreeMap::new());
            let key = |number: u16| number.to_be_bytes().to_vec();
            let mut copies = Vec::new();
            for (at, (inserts, number)) in steps.into_iter().enumerate() {
                if at % 300 == 0 {
                    copies.push((pages.clone(), map.clone()));
                }
                if inserts && at % 7 == 0 {
                    let changed = map.get_mut(&key(number)).map(|value| std::mem::replace(value, at));
                    prop_assert_eq!(pages.change(&key(number), |value| std::mem::replace(value, at)), changed);
                } else if inserts {
                    pages.insert(key(number), at);
                    map.insert(key(number), at);
                } else {
                    prop_assert_eq!(pages.remove(&key(number)).map(|entry| entry.1), map.remove(&key(number)));
                }
                prop_assert_eq!(pages.get(&key(number)), map.get(&key(number)));
            }
            for (earlier, then) in &copies {
                let keys: std::collections::BTreeSet<_> = map.keys().chain(then.keys()).cloned().collect();
                let changed: Vec<_> = keys.into_iter().filter(|key| map.get(key) != then.get(key)).collect();
                prop_assert_eq!(pages.differences(earlier), changed);
            }
            copies.push((pages, map));
            for (pages, map) in copies {
                let from = key(from);
                let behind: Vec<_> = map.range(from.clone()..).map(|(key, value)| (key.as_slice(), value)).collect();
                prop_assert_eq!(pages.from(&from).collect::<Vec<_>>(), behind);
                prop_assert_eq!(pages.from(b"").count(), map.len());
                let mut again = PagedMap::<usize>::default();
                for page in pages.shared() {
                    prop_assert!(again.append(page.to_vec()));
                }
                prop_assert_eq!(&again, &pages);
                prop_assert!(!again.append(vec![Arc::new((vec![], 0))]) || map.is_empty());
            }
        }
    }
}
