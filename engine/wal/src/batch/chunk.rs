//! A chunk: consecutive pages of the batch that is being filled.
//!
//! A chunk has one aligned buffer for the bytes that are copied. Large payloads are *borrowed* instead: their whole
//! pages stay in their own memory and take no room in the buffer. One vectored write sends the pages of both kinds to
//! the disk.

use crate::batch::frozen::OffsetBuffers;
use crate::batch::layout::whole_pages;
use bytes::{Buf, Bytes};
use tidelog_io::{AlignedBuf, BUFFERS_MAX};
use tidelog_types::limits::{BATCH_BYTES_MAX, LARGE_PAYLOAD_BYTES, PAGE_BYTES};

const _: () = assert!(
    3 * (BATCH_BYTES_MAX / LARGE_PAYLOAD_BYTES) <= BUFFERS_MAX,
    "one vectored write must hold all borrowed payloads, the pages between them, and the chunk ends"
);

/// Consecutive pages of a batch. All offsets are relative to the start of the batch.
#[derive(Debug)]
pub(super) struct Chunk {
    start: usize,
    buffer: AlignedBuf,
    /// The borrowed buffers, with their offsets.
    borrowed_buffers: Vec<(usize, Bytes)>,
    /// The total size of the whole pages in the borrowed buffers.
    borrowed_bytes: usize,
}

impl Chunk {
    pub(super) const fn new(start: usize, buffer: AlignedBuf) -> Chunk {
        Chunk { start, buffer, borrowed_buffers: Vec::new(), borrowed_bytes: 0 }
    }

    pub(super) const fn start(&self) -> usize {
        self.start
    }

    /// The offset at which the buffer is full.
    pub(super) fn end(&self) -> usize {
        self.start + self.borrowed_bytes + self.buffer.len()
    }

    /// Returns the memory for `len` bytes at `offset`, which must be after all borrowed bytes.
    #[inline]
    pub(super) fn slot(&mut self, offset: usize, len: usize) -> &mut [u8] {
        &mut self.buffer[offset - self.start - self.borrowed_bytes..][..len]
    }

    /// The bytes from `offset` up to the end of the buffer that holds them, or up to the next borrowed buffer.
    pub(super) fn bytes_at(&self, offset: usize) -> &[u8] {
        let mut position = offset - self.start;
        for (start, bytes) in &self.borrowed_buffers {
            if offset < *start {
                return &self.buffer[position..][..start - offset];
            } else if offset < start + bytes.len() {
                return &bytes[offset - start..];
            }
            position -= whole_pages(bytes).len();
        }
        &self.buffer[position..]
    }

    /// The first `N` bytes.
    pub(super) fn front<const N: usize>(&mut self) -> &mut [u8; N] {
        self.buffer.first_chunk_mut().expect("a chunk is at least one page long")
    }

    /// Borrows the whole pages of `bytes`, and copies the rest.
    pub(super) fn borrow(&mut self, offset: usize, bytes: &Bytes) {
        let pages = whole_pages(bytes);
        assert!(
            (offset + pages.start).is_multiple_of(PAGE_BYTES),
            "borrowed pages must align with the batch's pages"
        );
        self.slot(offset, pages.start).copy_from_slice(&bytes[..pages.start]);
        self.borrowed_bytes += pages.len();
        self.slot(offset + pages.end, bytes.len() - pages.end).copy_from_slice(&bytes[pages.end..]);
        self.borrowed_buffers.push((offset, bytes.clone()));
    }

    /// Ends the chunk at `offset`.
    #[inline]
    pub(super) fn close(&mut self, offset: usize) {
        assert!(offset.is_multiple_of(PAGE_BYTES) && offset <= self.end(), "chunks end at page boundaries");
        self.buffer.truncate(offset - self.start - self.borrowed_bytes);
    }

    /// The maximum number of buffers that [`Self::freeze`] adds to each list.
    pub(super) fn buffers_max(&self) -> usize {
        2 * self.borrowed_buffers.len() + 1
    }

    /// Appends the chunk's bytes to two lists. `pages`, for the disk, is split at page boundaries. `buffers`, for
    /// readers, is split only before and after borrowed bytes, and holds the offset of each buffer.
    #[inline]
    pub(super) fn freeze(self, pages: &mut Vec<Bytes>, buffers: &mut OffsetBuffers) {
        let mut copied = self.buffer.freeze();
        // `pages_end` and `buffers_end` say how much of `copied` is already in each list. `start` is the chunk's start
        // plus the borrowed pages so far, so adding it to a position in `copied` gives the offset in the batch.
        let mut pages_end = 0;
        let mut buffers_end = 0;
        let mut start = self.start;
        for (offset, bytes) in self.borrowed_buffers {
            let borrowed_pages = whole_pages(&bytes);
            let position = offset - start;
            let parts = [
                copied.slice(pages_end..position + borrowed_pages.start),
                bytes.slice(borrowed_pages.clone()),
            ];
            pages.extend(parts.into_iter().filter(|part| !part.is_empty()));
            if buffers_end < position {
                buffers.push((start + buffers_end, copied.slice(buffers_end..position)));
            }
            (pages_end, buffers_end) =
                (position + borrowed_pages.start, position + bytes.len() - borrowed_pages.len());
            start += borrowed_pages.len();
            buffers.push((offset, bytes));
        }
        if pages_end < copied.len() {
            pages.push(copied.slice(pages_end..));
        }
        if buffers_end < copied.len() {
            copied.advance(buffers_end);
            buffers.push((start + buffers_end, copied));
        }
    }
}
