//! A set of indexes, stored as ranges. It stays small when few entries are corrupt, however long the log is.

use crate::codec::{DecodeError, NumberReader, put_u64};
use tidelog_types::Index;
use tidelog_types::memory::LazyBox;

/// A set of indexes, as ascending inclusive ranges (first, last) that are disjoint and never adjacent.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct IndexSet {
    ranges: LazyBox<Vec<(Index, Index)>>,
}

impl IndexSet {
    pub(crate) const EMPTY: IndexSet = IndexSet { ranges: LazyBox::NONE };

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.allocated().is_none_or(Vec::is_empty)
    }

    /// The number of indexes in the set.
    pub(crate) fn count(&self) -> u64 {
        self.ranges.iter().map(|(first, last)| last.0 - first.0 + 1).sum()
    }

    /// Appends the encoding: the number of ranges, then the first and last index of each.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_u64(out, self.ranges.len() as u64);
        for (first, last) in self.ranges.iter() {
            put_u64(out, first.0);
            put_u64(out, last.0);
        }
    }

    /// Decodes a set of indexes up to `end`.
    ///
    /// # Errors
    /// If the bytes are not such a set.
    pub(crate) fn decode(input: &mut NumberReader<'_>, end: Index) -> Result<IndexSet, DecodeError> {
        let mut set = IndexSet::default();
        let mut next_first_min = Index(1);
        let range_bytes = 16; // the first and the last index
        for _ in 0..input.count(range_bytes)? {
            let first = Index(input.number()?);
            let last = Index(input.number()?);
            if first < next_first_min || last < first || last > end {
                return Err(DecodeError::Contradiction("ranges"));
            }
            set.ranges.push((first, last));
            next_first_min = last.next().next(); // ranges are never adjacent
        }
        Ok(set)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Index, Index)> {
        self.ranges.iter().copied()
    }

    pub(crate) fn contains(&self, index: Index) -> bool {
        self.first_from(index).is_some_and(|(first, _)| first == index)
    }

    /// Returns the first range at or after `from`, clipped to begin no earlier than `from`.
    #[inline]
    pub(crate) fn first_from(&self, from: Index) -> Option<(Index, Index)> {
        if self.is_empty() { None } else { self.search(from) }
    }

    /// The binary search of [`Self::first_from`]. It is a separate function so that only the check for an empty set is
    /// inlined, because the sets of a healthy log are empty and are queried many times for each entry.
    fn search(&self, from: Index) -> Option<(Index, Index)> {
        let slot = self.ranges.partition_point(|(_, last)| *last < from);
        self.ranges.get(slot).map(|(first, last)| (from.max(*first), *last))
    }

    /// Returns how many indexes of `first ..= last` are in the set.
    pub(crate) fn count_within(&self, first: Index, last: Index) -> u64 {
        let start_slot = self.ranges.partition_point(|(_, end)| *end < first);
        let ranges = self.ranges.get(start_slot..).unwrap_or_default();
        let overlapping = ranges.iter().take_while(|(start, _)| *start <= last);
        overlapping.map(|(start, end)| (*end).min(last).0 - (*start).max(first).0 + 1).sum()
    }

    pub(crate) fn insert(&mut self, first: Index, last: Index) {
        assert!(Index::ZERO < first && first <= last, "a range must be non-empty and exclude index 0");
        let start_slot = self.ranges.partition_point(|(_, end)| end.next() < first);
        let end_slot = self.ranges.partition_point(|(start, _)| *start <= last.next());
        let ranges_to_merge = self.ranges.get(start_slot..end_slot).unwrap_or_default();
        let first = ranges_to_merge.first().map_or(first, |range| range.0.min(first));
        let last = ranges_to_merge.last().map_or(last, |range| range.1.max(last));
        self.ranges.splice(start_slot..end_slot, [(first, last)]);
    }

    pub(crate) fn remove(&mut self, first: Index, last: Index) {
        let start_slot = self.ranges.partition_point(|(_, end)| *end < first);
        let end_slot = self.ranges.partition_point(|(start, _)| *start <= last);
        let overlapping = self.ranges.get(start_slot..end_slot).unwrap_or_default();
        let remainder_below =
            overlapping.first().filter(|range| range.0 < first).map(|range| (range.0, first.prev()));
        let remainder_above =
            overlapping.last().filter(|range| last < range.1).map(|range| (last.next(), range.1));
        if let Some(ranges) = self.ranges.allocated_mut() {
            ranges.splice(
                start_slot..end_slot.max(start_slot),
                remainder_below.into_iter().chain(remainder_above),
            );
        }
    }

    /// Removes everything above `keep`.
    pub(crate) fn truncate(&mut self, keep: Index) {
        self.remove(keep.next(), Index(u64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn index_set_matches_model_set(steps in proptest::collection::vec((0u8..5, 1u64..40, 0u64..8), 1..60)) {
            let mut set = IndexSet::default();
            let mut model = BTreeSet::new();
            for (action, first, extra) in steps {
                let (first, last) = (Index(first), Index(first + extra));
                match action {
                    0 => {
                        set.truncate(first);
                        model.retain(|i| *i <= first.0);
                    }
                    1 => {
                        set.remove(first, last);
                        model.retain(|i| *i < first.0 || *i > last.0);
                    }
                    _ => {
                        set.insert(first, last);
                        model.extend(first.0..=last.0);
                    }
                }
                prop_assert_eq!(set.count(), model.len() as u64);
                prop_assert_eq!(set.is_empty(), model.is_empty());
                prop_assert_eq!(set.count_within(first, last), model.range(first.0..=last.0).count() as u64);
                for i in 1..50 {
                    prop_assert_eq!(set.contains(Index(i)), model.contains(&i));
                    prop_assert_eq!(set.first_from(Index(i)).map(|r| r.0.0), model.range(i..).next().copied());
                }
                let ranges: Vec<_> = set.iter().collect();
                prop_assert!(ranges.windows(2).all(|pair| pair[0].1.next() < pair[1].0));
            }
        }
    }
}
