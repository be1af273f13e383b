//! The space that records take in a batch, and the classes of records that may use its reserve.
//!
//! This is arithmetic only; it does not look at a batch.

use core::ops::Range;
use tidelog_types::RecordHeader;
use tidelog_types::limits::{PAGE_BYTES, RECORD_ALIGN};

/// The sizes that determine the placement of a record, or of encoded records that lie back to back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordShape {
    /// Bytes of the header and its extension.
    pub(crate) head: usize,
    pub(crate) payload: usize,
    /// Bytes of the payload that stay in their own memory. They are whole pages.
    pub(crate) borrowed: usize,
}

impl RecordShape {
    pub(crate) const fn of(header: &RecordHeader) -> RecordShape {
        RecordShape { head: header.head_bytes(), payload: header.payload_len as usize, borrowed: 0 }
    }
    pub(crate) const fn bytes(self) -> usize {
        (self.head + self.payload + (RECORD_ALIGN - 1)) & !(RECORD_ALIGN - 1)
    }
    /// The most bytes that it takes in a batch. Padding moves borrowed pages to pages of the batch.
    const fn bytes_max(self) -> usize {
        self.bytes() + if self.borrowed > 0 { PAGE_BYTES } else { 0 }
    }
}

/// Rounds `bytes` up to whole pages. Unlike `next_multiple_of`, this needs no branch.
pub(crate) const fn in_pages(bytes: usize) -> usize {
    (bytes + (PAGE_BYTES - 1)) & !(PAGE_BYTES - 1)
}

/// The range of `bytes` that consists of whole pages of memory.
pub(crate) fn whole_pages(bytes: &[u8]) -> Range<usize> {
    let start = (bytes.as_ptr().addr().wrapping_neg() % PAGE_BYTES).min(bytes.len());
    start..bytes.len() - (bytes.len() - start) % PAGE_BYTES
}

/// The class of a record, which decides whether it may use reserved space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RecordClass {
    /// Entries leave room for control records.
    Bulk,
    /// Records that free space on a full disk. Within a batch they count as entries, but they may also go to a segment
    /// that is reserved for control records.
    Room,
    /// Hard state, truncations and hints, which may use the whole batch.
    Control,
}

/// The most bytes that `shapes` take in a batch, and how many of them are borrowed.
pub(crate) fn measure(shapes: impl Iterator<Item = RecordShape>) -> (usize, usize) {
    shapes.fold((0, 0), |(bytes, borrowed), shape| (bytes + shape.bytes_max(), borrowed + shape.borrowed))
}
