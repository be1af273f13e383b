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
    /// The list, for a change.
    pub(crate) fn edit(&mut self) -> &mut RefList {
        Arc::make_mut(self.0.get_or_insert_default())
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
