//! The memory that a receive fills.
//!
//! One receive can end a large payload in an aligned buffer, and continue with the next frame in another one. So the
//! payload needs no copy on its way to the disk, and no receive of its own.

use crate::AlignedBuf;
use bytes::BytesMut;

/// The destination of [`Op::Recv`](crate::Op::Recv): the rest of `aligned`, and then up to `room` further `bytes`.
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
    /// A buffer that is filled first, and the number of bytes in use at its front.
    pub aligned: Option<(AlignedBuf, usize)>,
    /// The buffer to which further bytes are appended. It never grows beyond its capacity.
    pub bytes: BytesMut,
    /// The most bytes that may still be appended to `bytes`.
    pub room: usize,
}

impl RecvBuffer {
    /// An empty buffer for up to `room` bytes.
    pub fn new(room: usize) -> RecvBuffer {
        RecvBuffer { aligned: None, bytes: BytesMut::with_capacity(room), room }
    }

    /// The number of bytes that fit into each of the two buffers.
    #[inline]
    fn free_each(&self) -> (usize, usize) {
        let first = self.aligned.as_ref().map_or(0, |(buffer, filled)| buffer.len().saturating_sub(*filled));
        (first, self.room.min(self.bytes.capacity() - self.bytes.len()))
    }

    /// The number of bytes that fit.
    #[inline]
    pub fn free(&self) -> usize {
        let (first, second) = self.free_each();
        first + second
    }

    /// Copies as many bytes as fit, as a receive does. Returns their number.
    pub fn put(&mut self, arrived: &[u8]) -> usize {
        let (first, second) = self.free_each();
        let (first, rest) = arrived.split_at(first.min(arrived.len()));
        if let Some((buffer, filled)) = self.aligned.as_mut().filter(|_| !first.is_empty()) {
            buffer[*filled..][..first.len()].copy_from_slice(first);
            *filled += first.len();
        }
        let second = second.min(rest.len());
        self.bytes.extend_from_slice(&rest[..second]);
        self.room -= second;
        first.len() + second
    }

    /// The free memory, for the kernel. It stays in place when this value is moved. Either piece may be empty.
    pub(crate) fn pieces(&mut self) -> [libc::iovec; 2] {
        let (first, second) = self.free_each();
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

    /// Counts the bytes that the kernel has received.
    ///
    /// # Safety
    /// The first `count` bytes of [`Self::pieces`] must have been written.
    pub(crate) unsafe fn advance(&mut self, count: usize) {
        let (first, second) = self.free_each();
        assert!(count <= first + second, "the kernel receives no more than there is room for");
        let first = first.min(count);
        if let Some((_, filled)) = &mut self.aligned {
            *filled += first;
        }
        self.room -= count - first;
        // SAFETY: these bytes lie within the capacity, and the caller has had them written.
        unsafe { self.bytes.set_len(self.bytes.len() + count - first) };
    }
}
