//! A second ring, for durable writes whose end the thread polls for instead of waiting for an interrupt.
//!
//! A ring with `IORING_SETUP_IOPOLL` takes only direct reads and writes: no sync and no socket. So it gets only the
//! writes with `RWF_DSYNC`, and everything else stays on the main ring.
//!
//! **Durability** does not depend on the ring. The file system reports such a write only after the device has confirmed
//! it with FUA, or after the flush and the journal commit that it needs (`iomap_dio_complete` in Linux's
//! `fs/iomap/direct-io.c`). Polling changes only how the thread learns of it. The kernel itself uses interrupts for the
//! writes that it cannot poll for, such as those that extend a file.

use super::ring::{KernelWait, Ring};
use crate::sys;
use core::time::Duration;
use io_uring::opcode::Writev;
use io_uring::types::Fd;
use std::os::fd::RawFd;
use tidelog_types::Monotonic;

/// The time after a submission for which the thread polls without a pause. A slower write gains nothing from it.
const BUSY: Duration = Duration::from_millis(1);
/// The sleep between two polls after that time, so that a hanging disk does not take a core.
const NAP: Duration = Duration::from_micros(200);

/// The ring, and the writes that it has in flight.
pub(super) struct PolledRing {
    ring: Ring,
    in_flight: usize,
    /// The time of the latest write.
    submitted: Monotonic,
}

impl PolledRing {
    /// A ring for `writes_max` writes in flight.
    pub(super) fn open(writes_max: usize) -> std::io::Result<PolledRing> {
        Ok(PolledRing { ring: Ring::open_polled(writes_max)?, in_flight: 0, submitted: Monotonic::default() })
    }

    /// Queues a durable write for the next [`PolledRing::poll_device`].
    ///
    /// # Safety
    /// The pieces and their memory must stay valid and in place until the completion has been taken.
    pub(super) unsafe fn write(&mut self, user_data: u64, fd: RawFd, offset: u64, pieces: &[libc::iovec]) {
        let entry = Writev::new(Fd(fd), pieces.as_ptr(), pieces.len() as u32)
            .offset(offset)
            .rw_flags(libc::RWF_DSYNC)
            .build()
            .user_data(user_data);
        self.in_flight += 1;
        self.submitted = sys::monotonic();
        // SAFETY: the caller keeps the memory valid.
        unsafe { self.ring.push(&[entry]) };
    }

    /// Submits the queued writes, and asks the device once for those in flight.
    pub(super) fn poll_device(&mut self) {
        if self.in_flight > 0 {
            self.ring.poll_device();
        }
    }

    /// Takes a completion as (user data, result).
    pub(super) fn next_completion(&mut self) -> Option<(u64, i32)> {
        self.ring.reap_one().inspect(|_| self.in_flight -= 1)
    }

    /// Shortens a wait on the main ring, which the end of a polled write does not interrupt. Returns `None` if no write
    /// is in flight.
    pub(super) fn shorten(&self, stay: KernelWait) -> Option<KernelWait> {
        (self.in_flight > 0).then(|| match stay {
            _ if sys::monotonic().since(self.submitted) < BUSY => KernelWait::No,
            KernelWait::No => KernelWait::No,
            KernelWait::AtMost(time) => KernelWait::AtMost(time.min(NAP)),
            KernelWait::Forever => KernelWait::AtMost(NAP),
        })
    }

    /// See [`Ring::refused_for`].
    pub(super) fn refused_for(&self) -> Duration {
        self.ring.refused_for()
    }
}

/// Whether the kernel declined a write: the file cannot be polled, or the device's poll queue is full. No sync has failed
/// then, so the main ring may write the same bytes again.
pub(super) fn is_declined(result: i32) -> bool {
    result == -libc::EOPNOTSUPP || result == -libc::EAGAIN
}
