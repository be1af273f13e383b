//! The space that records take in a batch, and the classes of records. The class decides whether a record may use the
//! part of each batch that is reserved for control records.
//!
//! This module only does arithmetic, and never inspects a batch.

use core::ops::Range;
use tidelog_types::RecordHeader;
use tidelog_types::limits::{PAGE_BYTES, RECORD_ALIGN};

/// The sizes that determine the placement of a record, or of consecutive encoded records.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordShape {
    /// Bytes of the header and its extension.
    pub(crate) header: usize,
    pub(crate) payload: usize,
    /// The bytes of the payload that are written from their own memory instead of being copied. They are whole pages.
    pub(crate) borrowed: usize,
}

impl RecordShape {
    pub(crate) const fn of(header: &RecordHeader) -> RecordShape {
        RecordShape { header: header.header_bytes(), payload: header.payload_len as usize, borrowed: 0 }
    }
    /// The size of the header and the payload, rounded up to the record alignment.
    pub(crate) const fn bytes(self) -> usize {
        (self.header + self.payload + (RECORD_ALIGN - 1)) & !(RECORD_ALIGN - 1)
    }
    /// The maximum size in a batch, including the padding that aligns borrowed pages with the batch's pages.
    const fn bytes_max(self) -> usize {
        self.bytes() + if self.borrowed > 0 { PAGE_BYTES } else { 0 }
    }
}

/// Rounds `bytes` up to whole pages. Unlike `next_multiple_of`, this needs no branch.
pub(crate) const fn round_up_to_page(bytes: usize) -> usize {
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
    /// Ordinary entries, which must leave room for control records.
    Bulk,
    /// Records that free space on a full disk. Within a batch they count as entries, but they may also go to a segment
    /// that is reserved for control records.
    Reclaim,
    /// Hard state, truncations and high-water marks, which may use the whole batch.
    Control,
}

/// Returns the maximum bytes that `shapes` take in a batch, and how many of those bytes are borrowed.
pub(crate) fn measure(shapes: impl Iterator<Item = RecordShape>) -> (usize, usize) {
    shapes.fold((0, 0), |(bytes, borrowed), shape| (bytes + shape.bytes_max(), borrowed + shape.borrowed))
}
