//! A chunk: consecutive pages of the growing batch.
//!
//! A chunk has one aligned buffer for the bytes that are copied. Large payloads are *borrowed* instead: their whole pages
//! stay in their own memory, and take no room in the buffer. The disk gets the pages of both in one vectored write.

use crate::batch::frozen::OffsetPieces;
use crate::batch::layout::whole_pages;
use bytes::{Buf, Bytes};
use tidelog_io::{AlignedBuf, PIECES_MAX};
use tidelog_types::limits::{BATCH_BYTES_MAX, LARGE_PAYLOAD_BYTES, PAGE_BYTES};

const _: () = assert!(
    3 * (BATCH_BYTES_MAX / LARGE_PAYLOAD_BYTES) <= PIECES_MAX,
    "one write takes each borrowed payload, the pages between them, and the ends of the chunks"
);

/// Consecutive pages of a batch. All offsets are those in the batch.
#[derive(Debug)]
pub(super) struct Chunk {
    start: usize,
    buffer: AlignedBuf,
    /// The borrowed bytes, with their offsets.
    loans: Vec<(usize, Bytes)>,
    /// The bytes of their whole pages.
    borrowed: usize,
}

impl Chunk {
    pub(super) const fn new(start: usize, buffer: AlignedBuf) -> Chunk {
        Chunk { start, buffer, loans: Vec::new(), borrowed: 0 }
    }

    /// The offset at which the buffer is full.
    pub(super) fn end(&self) -> usize {
        self.start + self.borrowed + self.buffer.len()
    }

    /// The memory of `len` bytes at `at`, which lie behind everything that is borrowed.
    #[inline]
    pub(super) fn slot(&mut self, at: usize, len: usize) -> &mut [u8] {
        &mut self.buffer[at - self.start - self.borrowed..][..len]
    }

    /// The first `N` bytes.
    pub(super) fn front<const N: usize>(&mut self) -> &mut [u8; N] {
        self.buffer.first_chunk_mut().expect("a chunk has a page")
    }

    /// Borrows the whole pages of `bytes`, and copies the rest.
    pub(super) fn borrow(&mut self, at: usize, bytes: &Bytes) {
        let pages = whole_pages(bytes);
        assert!((at + pages.start).is_multiple_of(PAGE_BYTES), "a page of memory is a page of the batch");
        self.slot(at, pages.start).copy_from_slice(&bytes[..pages.start]);
        self.borrowed += pages.len();
        self.slot(at + pages.end, bytes.len() - pages.end).copy_from_slice(&bytes[pages.end..]);
        self.loans.push((at, bytes.clone()));
    }

    /// Ends the chunk at `at`.
    #[inline]
    pub(super) fn close(&mut self, at: usize) {
        assert!(at.is_multiple_of(PAGE_BYTES) && at <= self.end(), "chunks end at pages");
        self.buffer.truncate(at - self.start - self.borrowed);
    }

    /// The most pieces that [`Self::freeze`] adds to each list.
    pub(super) fn pieces_max(&self) -> usize {
        2 * self.loans.len() + 1
    }

    /// Appends the chunk's bytes to two lists. `pages` is divided at pages, for the disk. `pieces` is divided only
    /// before and after borrowed bytes, for readers, and has the offset of each piece.
    #[inline(always)]
    pub(super) fn freeze(self, pages: &mut Vec<Bytes>, pieces: &mut OffsetPieces) {
        let mut own = self.buffer.freeze();
        // The bytes of `own` that each list has, and the offset that its first byte would have without further loans.
        let (mut written, mut read, mut start) = (0, 0, self.start);
        for (at, bytes) in self.loans {
            let (whole, place) = (whole_pages(&bytes), at - start);
            let parts = [own.slice(written..place + whole.start), bytes.slice(whole.clone())];
            pages.extend(parts.into_iter().filter(|part| !part.is_empty()));
            if read < place {
                pieces.push((start + read, own.slice(read..place)));
            }
            (written, read) = (place + whole.start, place + bytes.len() - whole.len());
            start += whole.len();
            pieces.push((at, bytes));
        }
        if written < own.len() {
            pages.push(own.slice(written..));
        }
        if read < own.len() {
            own.advance(read);
            pieces.push((start + read, own));
        }
    }
}
