//! The *refs* of one partition, which say in which old segment each range of its entries is. A checkpoint shares the
//! list while it is being encoded, and a change during that time copies the list.

use crate::index::span::SegmentRef;
use smallvec::SmallVec;
use std::sync::Arc;

/// A short list is stored inline, in the same allocation as its reference count.
pub(crate) type RefList = SmallVec<[SegmentRef; 3]>;

/// A copy-on-write list of refs, ascending by index. An empty list has no allocation.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refs(Option<Arc<RefList>>);

impl Refs {
    /// Returns the list for a change that does not lengthen it, copying it first if it is shared.
    pub(crate) fn make_mut(&mut self) -> &mut RefList {
        let refs = self.0.get_or_insert_default();
        // A clone would round the capacity up to a power of two.
        if Arc::strong_count(refs) > 1 {
            *refs = Arc::new(RefList::from_slice(refs));
        }
        Arc::make_mut(refs)
    }

    /// Inserts a ref. The capacity grows by only an eighth, because refs make up most of a large WAL's memory.
    pub(crate) fn insert(&mut self, slot: usize, new: SegmentRef) {
        let refs = self.make_mut();
        if refs.len() == refs.capacity() {
            refs.reserve_exact((refs.len() / 8).max(4));
        }
        refs.insert(slot, new);
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |refs| refs.capacity() * size_of::<SegmentRef>())
    }

    /// Frees the memory of removed refs.
    pub(crate) fn shrink(&mut self) {
        match self.0.as_mut().and_then(Arc::get_mut) {
            Some(refs) if refs.is_empty() => self.0 = None,
            Some(refs) if refs.capacity() > 8 + 2 * refs.len() => refs.shrink_to_fit(),
            _ => {}
        }
    }
}

impl From<Vec<SegmentRef>> for Refs {
    fn from(refs: Vec<SegmentRef>) -> Refs {
        Refs((!refs.is_empty()).then(|| Arc::new(refs.into())))
    }
}

impl std::ops::Deref for Refs {
    type Target = [SegmentRef];

    #[inline]
    fn deref(&self) -> &[SegmentRef] {
        self.0.as_ref().map_or(&[], |refs| refs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Boundary;
    use tidelog_types::{Index, Lsn};

    #[test]
    fn shared_list_capacity_stays_close_to_length() {
        let mut refs = Refs::default();
        let mut shared_copy = Refs::default();
        for i in 0..600 {
            if i % 50 == 0 {
                shared_copy = refs.clone();
            }
            let first = Index(i as u64);
            refs.insert(
                i,
                SegmentRef {
                    first,
                    segment: Lsn(0),
                    before: Boundary::UNKNOWN,
                    record_time: Default::default(),
                    bytes: 64,
                },
            );
        }
        assert_eq!((shared_copy.len(), refs.len()), (550, 600));
        assert!(refs.memory_bytes() <= size_of_val(&*refs) * 9 / 8);
    }
}
