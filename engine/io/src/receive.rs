//! The destination buffer of a socket receive.
//!
//! A single receive can finish a large payload in a page-aligned buffer, and continue with the next network frame in a
//! second buffer. The payload therefore needs neither a copy on its way to the disk (direct I/O requires that
//! alignment) nor a separate receive.

use crate::AlignedBuf;
use bytes::BytesMut;

/// The destination of [`Op::Recv`](crate::Op::Recv). Received data first fills the rest of `aligned`, and up to `room`
/// further bytes are appended to `bytes`.
///
/// # Examples
/// ```
/// use tidelog_io::{BufferPool, RecvBuffer};
/// let mut payload = BufferPool::new(0).take(1);
/// payload.truncate(3); // a payload of 3 bytes, of which 1 has already arrived
/// let mut buffer = RecvBuffer { aligned: Some((payload, 1)), ..RecvBuffer::new(2) };
/// assert_eq!(buffer.put(b"abcde"), 4); // 2 bytes complete the payload, and 2 more fit the room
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
        let aligned_free =
            self.aligned.as_ref().map_or(0, |(buffer, filled)| buffer.len().saturating_sub(*filled));
        (aligned_free, self.room.min(self.bytes.capacity() - self.bytes.len()))
    }

    /// The total number of bytes that can still be received.
    #[inline]
    pub fn free(&self) -> usize {
        let (aligned_free, bytes_free) = self.free_per_buffer();
        aligned_free + bytes_free
    }

    /// Copies as much of `data` as fits, the way a receive would, and returns the number of bytes copied.
    pub fn put(&mut self, data: &[u8]) -> usize {
        let (aligned_free, bytes_free) = self.free_per_buffer();
        let (aligned_part, rest) = data.split_at(aligned_free.min(data.len()));
        if let Some((buffer, filled)) = self.aligned.as_mut().filter(|_| !aligned_part.is_empty()) {
            buffer[*filled..][..aligned_part.len()].copy_from_slice(aligned_part);
            *filled += aligned_part.len();
        }
        let appended_len = bytes_free.min(rest.len());
        self.bytes.extend_from_slice(&rest[..appended_len]);
        self.room -= appended_len;
        aligned_part.len() + appended_len
    }

    /// Returns the free space as two iovecs for the kernel, either of which may be empty. They stay valid when this
    /// value is moved.
    pub(crate) fn iovecs(&mut self) -> [libc::iovec; 2] {
        let (aligned_free, bytes_free) = self.free_per_buffer();
        let aligned_start = match self.aligned.as_mut().filter(|_| aligned_free > 0) {
            Some((buffer, filled)) => buffer[*filled..].as_mut_ptr(),
            None => std::ptr::null_mut(),
        };
        let bytes_start = self.bytes.spare_capacity_mut().as_mut_ptr();
        [
            libc::iovec { iov_base: aligned_start.cast(), iov_len: aligned_free },
            libc::iovec { iov_base: bytes_start.cast(), iov_len: bytes_free },
        ]
    }

    /// Marks `count` bytes as received after the kernel has written them.
    ///
    /// # Safety
    /// The first `count` bytes of [`Self::iovecs`] must have been written.
    pub(crate) unsafe fn advance(&mut self, count: usize) {
        let (aligned_free, bytes_free) = self.free_per_buffer();
        assert!(count <= aligned_free + bytes_free, "the kernel cannot receive more than the free space");
        let aligned_count = aligned_free.min(count);
        if let Some((_, filled)) = &mut self.aligned {
            *filled += aligned_count;
        }
        self.room -= count - aligned_count;
        // SAFETY: these bytes lie within the capacity, and the caller guarantees that they have been written.
        unsafe { self.bytes.set_len(self.bytes.len() + count - aligned_count) };
    }
}
