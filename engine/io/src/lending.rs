//! A buffer whose finished part is read by others while the rest is still written.

use crate::buffer::AlignedBuf;
use bytes::Bytes;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::Arc;

/// An [`AlignedBuf`] that lends ranges without a copy. A byte that was lent can never be written again.
#[derive(Debug)]
pub struct LendingBuf {
    start: NonNull<u8>,
    len: usize,
    /// Covers every range that was lent.
    lent: Range<usize>,
    /// The memory's owner until the first loan, and from then on. Nothing reads or writes through `shared`.
    own: Option<AlignedBuf>,
    shared: Option<Arc<AlignedBuf>>,
}

// SAFETY: the pointer leads into an AlignedBuf that the value keeps alive, and which any thread may use.
unsafe impl Send for LendingBuf {}
// SAFETY: shared access does not touch the memory.
unsafe impl Sync for LendingBuf {}

impl LendingBuf {
    /// Takes `buffer` over.
    #[inline]
    pub fn new(mut buffer: AlignedBuf) -> LendingBuf {
        let (len, start) = (buffer.len(), NonNull::from(&mut *buffer).cast());
        LendingBuf { start, len, lent: 0..0, own: Some(buffer), shared: None }
    }

    /// The length.
    #[inline]
    pub const fn bytes(&self) -> usize {
        self.len
    }

    /// Shortens the buffer to at most `len` bytes.
    #[inline]
    pub fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }

    /// The memory of `len` bytes at `at`.
    ///
    /// # Panics
    /// If they are not within the buffer, or lie among lent bytes.
    #[inline]
    pub fn slot(&mut self, at: usize, len: usize) -> &mut [u8] {
        assert!(at <= self.len && len <= self.len - at, "a slot is within the buffer");
        assert!(self.lent.end <= at || at + len <= self.lent.start, "lent bytes never change");
        // SAFETY: the range is initialised memory that self keeps alive. No loan covers it, and `&mut self` excludes
        // other slots.
        unsafe { std::slice::from_raw_parts_mut(self.start.add(at).as_ptr(), len) }
    }

    /// Makes `range` immutable, and returns it. So are the bytes between it and earlier loans.
    ///
    /// # Panics
    /// If the range is not within the buffer.
    pub fn lend(&mut self, range: Range<usize>) -> Bytes {
        assert!(range.start <= range.end && range.end <= self.len, "a loan is within the buffer");
        if let Some(own) = self.own.take() {
            (self.shared, self.lent) = (Some(Arc::new(own)), range.clone());
        }
        self.lent = self.lent.start.min(range.start)..self.lent.end.max(range.end);
        // SAFETY: within the buffer, as asserted above.
        let start = unsafe { self.start.add(range.start) };
        Bytes::from_owner(Loan { start, len: range.len(), _owner: self.shared.clone() })
    }

    /// See [`AlignedBuf::freeze`].
    #[inline]
    pub fn freeze(mut self) -> Bytes {
        let Some(mut own) = self.own else {
            return self.lend(0..self.len);
        };
        own.truncate(self.len);
        own.freeze()
    }
}

/// A lent range.
struct Loan {
    start: NonNull<u8>,
    len: usize,
    _owner: Option<Arc<AlignedBuf>>,
}

// SAFETY: a Loan only reads, and its owner may be dropped on any thread.
unsafe impl Send for Loan {}

impl AsRef<[u8]> for Loan {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: `_owner` keeps the memory alive, and `LendingBuf::slot` refuses to write to this range.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.len) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BufferPool;

    #[test]
    fn a_loan_shares_the_memory_and_keeps_it() {
        let pool = BufferPool::new(0);
        let mut buffer = LendingBuf::new(pool.take(1));
        buffer.slot(1, 4).fill(7);
        let loan = buffer.lend(1..3);
        buffer.slot(0, 1).fill(1);
        buffer.truncate(5);
        let whole = buffer.freeze();
        assert_eq!((&whole[..], whole[1..].as_ptr()), (&[1, 7, 7, 7, 7][..], loan.as_ptr()));
        drop(whole);
        assert!(pool.live_bytes() > 0 && loan[..] == [7, 7]);
        drop(loan);
        assert_eq!(pool.live_bytes(), 0);
    }

    #[test]
    #[should_panic(expected = "lent bytes never change")]
    fn lent_bytes_cannot_be_written() {
        let mut buffer = LendingBuf::new(BufferPool::new(0).take(1));
        let _loans = [buffer.lend(4..8), buffer.lend(8..12)];
        buffer.slot(0, 5);
    }
}
