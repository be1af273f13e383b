//! The destination buffer of a receive.
//!
//! A single receive can finish a large payload in an aligned buffer and continue with the next frame in a second
//! buffer. The payload therefore needs neither a copy on its way to the disk nor a separate receive.

use crate::AlignedBuf;
use bytes::BytesMut;

/// The destination of [`Op::Recv`](crate::Op::Recv). Received data first fills the rest of `aligned`, and up to `room`
/// further bytes are appended to `bytes`.
///
/// # Examples
/// ```
/// use tidelog_io::{BufferPool, RecvBuffer};
/// let mut payload = BufferPool::new(0).take(1);
/// payload.truncate(3);
/// let mut buffer = RecvBuffer { aligned: Some((payload, 1)), ..RecvBuffer::new(2) };
/// assert_eq!(buffer.put(b"abcde"), 4);
/// assert_eq!((&buffer.aligned.unwrap().0[1..], &buffer.bytes[..]), (&b"ab"[..], &b"cd"[..]));
/// ```
#[derive(Debug)]
pub struct RecvBuffer {
    /// A buffer that is filled first, and the number of its bytes that are already filled.
    pub aligned: Option<(AlignedBuf, usize)>,
    /// The buffer to which further bytes are appended. It never grows beyond its capacity.
    pub bytes: BytesMut,
    /// The maximum number of bytes that may still be appended to `bytes`.
    pub room: usize,
}

impl RecvBuffer {
    /// An empty buffer for up to `room` bytes.
    pub fn new(room: usize) -> RecvBuffer {
        RecvBuffer { aligned: None, bytes: BytesMut::with_capacity(room), room }
    }

    /// The free space in `aligned` and in `bytes`.
    #[inline]
    fn free_per_buffer(&self) -> (usize, usize) {
        let first = self.aligned.as_ref().map_or(0, |(buffer, filled)| buffer.len().saturating_sub(*filled));
        (first, self.room.min(self.bytes.capacity() - self.bytes.len()))
    }

    /// The total number of bytes that can still be received.
    #[inline]
    pub fn free(&self) -> usize {
        let (first, second) = self.free_per_buffer();
        first + second
    }

    /// Copies as much of `data` as fits, the way a receive would, and returns the number of bytes copied.
    pub fn put(&mut self, data: &[u8]) -> usize {
        let (first, second) = self.free_per_buffer();
        let (first, rest) = data.split_at(first.min(data.len()));
        if let Some((buffer, filled)) = self.aligned.as_mut().filter(|_| !first.is_empty()) {
            buffer[*filled..][..first.len()].copy_from_slice(first);
            *filled += first.len();
        }
        let second = second.min(rest.len());
        self.bytes.extend_from_slice(&rest[..second]);
        self.room -= second;
        first.len() + second
    }

    /// Returns the free space as two iovecs for the kernel, either of which may be empty. They stay valid when this
    /// value is moved.
    pub(crate) fn iovecs(&mut self) -> [libc::iovec; 2] {
        let (first, second) = self.free_per_buffer();
        let start = match self.aligned.as_mut().filter(|_| first > 0) {
            Some((buffer, filled)) => buffer[*filled..].as_mut_ptr(),
            None => std::ptr::null_mut(),
        };
        let spare = self.bytes.spare_capacity_mut().as_mut_ptr();
        [
            libc::iovec { iov_base: start.cast(), iov_len: first },
            libc::iovec { iov_base: spare.cast(), iov_len: second },
        ]
    }

    /// Marks `count` bytes as received after the kernel has written them.
    ///
    /// # Safety
    /// The first `count` bytes of [`Self::iovecs`] must have been written.
    pub(crate) unsafe fn advance(&mut self, count: usize) {
        let (first, second) = self.free_per_buffer();
        assert!(count <= first + second, "the kernel cannot receive more than the free space");
        let first = first.min(count);
        if let Some((_, filled)) = &mut self.aligned {
            *filled += first;
        }
        self.room -= count - first;
        // SAFETY: these bytes lie within the capacity, and the caller guarantees that they have been written.
        unsafe { self.bytes.set_len(self.bytes.len() + count - first) };
    }
}
