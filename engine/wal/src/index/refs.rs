//! The refs of one partition. A checkpoint shares them while it is encoded, and a change meanwhile copies them.

use crate::index::span::SegmentRef;
use smallvec::SmallVec;
use std::sync::Arc;

/// A short list shares its allocation with its counter.
pub(crate) type RefList = SmallVec<[SegmentRef; 3]>;

/// A copy-on-write list, ascending by index. An empty one has no allocation.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refs(Option<Arc<RefList>>);

impl Refs {
    /// The list, for a change that does not lengthen it.
    pub(crate) fn edit(&mut self) -> &mut RefList {
        let refs = self.0.get_or_insert_default();
        // A clone would round the capacity up to a power of two.
        if Arc::strong_count(refs) > 1 {
            *refs = Arc::new(RefList::from_slice(refs));
        }
        Arc::make_mut(refs)
    }

    /// Inserts a ref. The list grows by an eighth, because refs are most of a large WAL's memory.
    pub(crate) fn insert(&mut self, at: usize, new: SegmentRef) {
        let refs = self.edit();
        if refs.len() == refs.capacity() {
            refs.reserve_exact((refs.len() / 8).max(4));
        }
        refs.insert(at, new);
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |refs| refs.capacity() * size_of::<SegmentRef>())
    }

    /// Gives back the memory of refs that are gone.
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
    fn a_list_that_checkpoints_share_stays_near_its_length() {
        let (mut refs, mut shared) = (Refs::default(), Refs::default());
        for at in 0..600 {
            if at % 50 == 0 {
                shared = refs.clone();
            }
            let first = Index(at as u64);
            refs.insert(at, SegmentRef { first, segment: Lsn(0), before: Boundary::UNKNOWN, bytes: 64 });
        }
        assert_eq!((shared.len(), refs.len()), (550, 600));
        assert!(refs.memory_bytes() <= size_of_val(&*refs) * 9 / 8);
    }
}
