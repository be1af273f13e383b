//! The space that records take in a batch, and the classes of records that may use its reserve.
//!
//! This is arithmetic only; it does not look at a batch.

use tidelog_types::RecordHeader;
use tidelog_types::limits::{PAGE_BYTES, PAGED_PAYLOAD_BYTES, RECORD_ALIGN};

/// The sizes that determine a record's placement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    /// Bytes of the header and its extension.
    pub(crate) head: usize,
    pub(crate) payload: usize,
}

impl Shape {
    pub(crate) const fn of(header: &RecordHeader) -> Shape {
        Shape { head: header.head_bytes(), payload: header.payload_len as usize }
    }
    pub(crate) const fn bytes(self) -> usize {
        (self.head + self.payload).next_multiple_of(RECORD_ALIGN)
    }
    /// Bytes of padding before the record at offset `at`, so that a large payload starts on a page.
    pub(crate) const fn gap(self, at: usize) -> usize {
        if self.payload < PAGED_PAYLOAD_BYTES {
            return 0;
        }
        let payload_at = at + self.head;
        payload_at.next_multiple_of(PAGE_BYTES) - payload_at
    }
}

/// The class of a record, which decides whether it may use reserved space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Class {
    /// Entries leave room for control records.
    Bulk,
    /// Records that free space on a full disk. Within a batch they count as entries, but they may also go to a segment
    /// that is reserved for control records.
    Room,
    /// Hard state, truncations and hints, which may use the whole batch.
    Control,
}

/// The end offset of `shapes` when they begin at `at`.
pub(crate) fn measure(at: usize, shapes: impl Iterator<Item = Shape>) -> usize {
    shapes.fold(at, |at, shape| at + shape.gap(at) + shape.bytes())
}
