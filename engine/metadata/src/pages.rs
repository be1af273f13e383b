//! [`PagedMap`]: an ordered copy-on-write map.
//!
//! A snapshot is read chunk by chunk while commands continue to be applied, so it needs a cheap, immutable copy of the
//! state. A clone of the map shares its pages with the original, and only pages that change are copied. A copied page
//! still shares its entries, so the cost of a copy does not depend on their size.

use std::sync::Arc;
use tidelog_types::{LogId, PartitionId};

/// A page with more entries than this is split.
const ENTRIES_MAX: usize = 128;

pub(crate) type Page<V, K = Vec<u8>> = Vec<Arc<(K, V)>>;

/// A key of a [`PagedMap`]. Its ordering must match that of its borrowed form.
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

/// An ordered map from `K` to `V`, stored as reference-counted pages.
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

/// Maps with the same entries are equal, regardless of their page boundaries.
impl<V: Clone + PartialEq, K: Key> PartialEq for PagedMap<V, K> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<V: Clone + Eq, K: Key> Eq for PagedMap<V, K> {}

impl<V: Clone> PagedMap<V> {
    /// The entries whose keys are at or after `key`, in order.
    pub(crate) fn iter_from<'a>(
        &'a self,
        key: impl AsRef<[u8]> + 'a,
    ) -> impl Iterator<Item = (&'a [u8], &'a V)> {
        self.starting_at(key.as_ref()).map(|(key, value)| (key.as_slice(), value))
    }
}

impl<V: Clone, K: Key> PagedMap<V, K> {
    /// The index of the page that contains the key, or would contain it.
    fn page_of(&self, key: &K::Borrowed) -> usize {
        self.pages.partition_point(|page| page[0].0.borrowed() <= key).saturating_sub(1)
    }

    pub(crate) fn get(&self, key: &K::Borrowed) -> Option<&V> {
        let page = self.pages.get(self.page_of(key))?;
        let index = page.binary_search_by(|entry| entry.0.borrowed().cmp(key)).ok()?;
        Some(&page[index].1)
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        let page = self.page_of(key.borrowed());
        let Some(entries) = self.pages.get_mut(page).map(Arc::make_mut) else {
            self.pages.push(Arc::new(vec![Arc::new((key, value))]));
            return;
        };
        match entries.binary_search_by(|entry| entry.0.cmp(&key)) {
            Ok(index) => entries[index] = Arc::new((key, value)),
            Err(index) => {
                entries.insert(index, Arc::new((key, value)));
                if entries.len() > ENTRIES_MAX {
                    let upper_half = entries.split_off(ENTRIES_MAX / 2);
                    self.pages.insert(page + 1, Arc::new(upper_half));
                }
            }
        }
    }

    /// Updates a value in place. Returns `None` if the key is absent.
    pub(crate) fn update<R>(&mut self, key: &K::Borrowed, update: impl FnOnce(&mut V) -> R) -> Option<R> {
        let page = self.page_of(key);
        let index = self.pages.get(page)?.binary_search_by(|entry| entry.0.borrowed().cmp(key)).ok()?;
        let entries = Arc::make_mut(&mut self.pages[page]);
        Some(update(&mut Arc::make_mut(&mut entries[index]).1))
    }

    /// Removes a key, and returns its entry.
    pub(crate) fn remove(&mut self, key: &K::Borrowed) -> Option<Arc<(K, V)>> {
        let page = self.page_of(key);
        let index = self.pages.get(page)?.binary_search_by(|entry| entry.0.borrowed().cmp(key)).ok()?;
        let entries = Arc::make_mut(&mut self.pages[page]);
        let entry = entries.remove(index);
        if entries.is_empty() {
            self.pages.remove(page);
        } else {
            self.merge(page);
        }
        self.merge(page.saturating_sub(1));
        Some(entry)
    }

    /// Merges this page with the next one if both are small. Otherwise pages could become so small that cloning the map
    /// costs as much as cloning its entries.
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

    /// The entries whose keys are at or after `key`, in order.
    pub(crate) fn starting_at<'a>(
        &'a self,
        key: &K::Borrowed,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, V, K> {
        let pages = &self.pages[self.page_of(key)..];
        let entries_before_key =
            pages.first().map_or(0, |page| page.partition_point(|entry| entry.0.borrowed() < key));
        pages.iter().flat_map(|page| page.iter()).skip(entries_before_key).map(|entry| (&entry.0, &entry.1))
    }

    /// Returns, in order, the keys of the entries that the two maps do not share. Shared pages are skipped without
    /// being inspected.
    pub(crate) fn differences(&self, other: &Self) -> Vec<K> {
        let mut our_pages = self.pages.iter().peekable();
        let mut their_pages = other.pages.iter().peekable();
        let mut unshared_entries = Vec::new();
        let mut their_unshared_entries = Vec::new();
        loop {
            match (our_pages.peek(), their_pages.peek()) {
                (None, None) => break,
                (Some(a), Some(b)) if Arc::ptr_eq(a, b) => _ = (our_pages.next(), their_pages.next()),
                (Some(a), b) if b.is_none_or(|b| a[0].0 <= b[0].0) => {
                    unshared_entries.extend(our_pages.next().into_iter().flat_map(|page| page.iter()));
                }
                _ => {
                    their_unshared_entries.extend(their_pages.next().into_iter().flat_map(|page| page.iter()))
                }
            }
        }
        // Both lists are in order, so the sort only merges them.
        unshared_entries.append(&mut their_unshared_entries);
        unshared_entries.sort_by(|a, b| a.0.cmp(&b.0));
        // Copied pages still share their unchanged entries. Such an entry is in the list twice, with the same pointer.
        let differs = |same_key: &&[&Arc<(K, V)>]| !matches!(same_key, [a, b] if Arc::ptr_eq(a, b));
        unshared_entries
            .chunk_by(|a, b| a.0 == b.0)
            .filter(differs)
            .map(|same_key| same_key[0].0.clone())
            .collect()
    }

    /// The pages, for a snapshot.
    pub(crate) fn shared_pages(&self) -> Vec<Arc<Page<V, K>>> {
        self.pages.clone()
    }

    /// Appends a page of a snapshot. Returns false if its keys are out of order, or not above the existing keys.
    pub(crate) fn append(&mut self, page: Page<V, K>) -> bool {
        let last = self.pages.last().and_then(|page| page.last()).map(|entry| &entry.0);
        let follows_last_key = page.first().is_some_and(|entry| last.is_none_or(|last| *last < entry.0));
        let is_valid = follows_last_key && page.is_sorted_by(|a, b| a.0 < b.0);
        if is_valid {
            self.pages.push(Arc::new(page));
        }
        is_valid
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
        assert!(pages.iter_from(b"").map(|(_, number)| *number).eq((0..6400).step_by(64)));
        assert!(pages.shared_pages().len() <= 4, "{} pages", pages.shared_pages().len());
    }

    proptest! {
        /// `PagedMap` behaves like a `BTreeMap`, and its clones are unaffected by later changes.
        #[test]
        fn paged_map_behaves_like_btree_map(steps in proptest::collection::vec((any::<bool>(), 0u16..600), 0..900), from in 0u16..600) {
            let mut pages = PagedMap::<usize>::default();
            let mut map = BTreeMap::new();
            let key = |number: u16| number.to_be_bytes().to_vec();
            let mut copies = Vec::new();
            for (step, (is_insert, number)) in steps.into_iter().enumerate() {
                if step % 300 == 0 {
                    copies.push((pages.clone(), map.clone()));
                }
                if is_insert && step % 7 == 0 {
                    let changed = map.get_mut(&key(number)).map(|value| std::mem::replace(value, step));
                    prop_assert_eq!(pages.update(&key(number), |value| std::mem::replace(value, step)), changed);
                } else if is_insert {
                    pages.insert(key(number), step);
                    map.insert(key(number), step);
                } else {
                    prop_assert_eq!(pages.remove(&key(number)).map(|entry| entry.1), map.remove(&key(number)));
                }
                prop_assert_eq!(pages.get(&key(number)), map.get(&key(number)));
            }
            for (earlier, earlier_map) in &copies {
                let keys: std::collections::BTreeSet<_> = map.keys().chain(earlier_map.keys()).cloned().collect();
                let changed: Vec<_> = keys.into_iter().filter(|key| map.get(key) != earlier_map.get(key)).collect();
                prop_assert_eq!(pages.differences(earlier), changed);
            }
            copies.push((pages, map));
            for (pages, map) in copies {
                let from = key(from);
                let expected: Vec<_> = map.range(from.clone()..).map(|(key, value)| (key.as_slice(), value)).collect();
                prop_assert_eq!(pages.iter_from(&from).collect::<Vec<_>>(), expected);
                prop_assert_eq!(pages.iter_from(b"").count(), map.len());
                let mut rebuilt = PagedMap::<usize>::default();
                for page in pages.shared_pages() {
                    prop_assert!(rebuilt.append(page.to_vec()));
                }
                prop_assert_eq!(&rebuilt, &pages);
                prop_assert!(!rebuilt.append(vec![Arc::new((vec![], 0))]) || map.is_empty());
            }
        }
    }
}
