//! A second ring for durable writes, whose completions the thread polls for instead of waiting for an interrupt.
//!
//! A ring with `IORING_SETUP_IOPOLL` accepts only direct reads and writes, but no fsyncs or socket operations. It
//! therefore gets only the writes with `RWF_DSYNC`, and everything else stays on the main ring.
//!
//! **Durability** does not depend on the ring. The file system reports such a write only after the device has confirmed
//! it with FUA (force unit access), or after the flush and the journal commit that it needs (`iomap_dio_complete` in
//! Linux's `fs/iomap/direct-io.c`). Polling changes only how the thread learns of the completion. The kernel itself
//! uses interrupts for the writes that it cannot poll for, such as those that extend a file.

use super::ring::{KernelWait, Ring};
use crate::sys;
use core::time::Duration;
use io_uring::opcode::Writev;
use io_uring::squeue::Flags;
use io_uring::types::Fd;
use std::os::fd::RawFd;
use tidelog_types::Monotonic;

/// How long after a submission the thread busy-polls. A write that takes longer gains nothing from busy-polling.
const BUSY_POLL_TIME: Duration = Duration::from_millis(1);
/// The sleep between two polls after `BUSY_POLL_TIME`, so that a hung disk does not occupy a core.
const POLL_INTERVAL: Duration = Duration::from_micros(200);

/// The ring, and the writes that it has in flight.
pub(super) struct PolledRing {
    ring: Ring,
    in_flight: usize,
    /// When the most recent write was submitted.
    last_submitted: Monotonic,
}

impl PolledRing {
    /// Opens a ring with room for `writes_max` writes in flight.
    pub(super) fn open(writes_max: usize) -> std::io::Result<PolledRing> {
        Ok(PolledRing {
            ring: Ring::open_polled(writes_max)?,
            in_flight: 0,
            last_submitted: Monotonic::default(),
        })
    }

    /// Queues a durable write for the next [`PolledRing::poll_device`].
    ///
    /// # Safety
    /// The iovecs and their memory must stay valid and in place until the completion has been reaped.
    pub(super) unsafe fn write(
        &mut self,
        user_data: u64,
        fd: RawFd,
        offset: u64,
        iovecs: &[libc::iovec],
        flags: Flags,
    ) {
        let entry = Writev::new(Fd(fd), iovecs.as_ptr(), iovecs.len() as u32)
            .offset(offset)
            .rw_flags(libc::RWF_DSYNC)
            .build()
            .flags(flags)
            .user_data(user_data);
        self.in_flight += 1;
        self.last_submitted = sys::monotonic();
        // SAFETY: the caller keeps the memory valid.
        unsafe { self.ring.push(&[entry]) };
    }

    /// Submits the queued writes, and polls the device once for the writes in flight.
    pub(super) fn poll_device(&mut self) {
        if self.in_flight > 0 {
            self.ring.poll_device();
        }
    }

    /// Reaps one completion as (user data, result).
    pub(super) fn next_completion(&mut self) -> Option<(u64, i32)> {
        self.ring.reap_one().inspect(|_| self.in_flight -= 1)
    }

    /// Shortens a wait on the main ring, because the completion of a polled write does not interrupt that wait. Returns
    /// `None` if no polled write is in flight, so that the wait can stay as it is.
    pub(super) fn shorten_wait(&self, wait: KernelWait) -> Option<KernelWait> {
        (self.in_flight > 0).then(|| match wait {
            _ if sys::monotonic().since(self.last_submitted) < BUSY_POLL_TIME => KernelWait::No,
            KernelWait::No => KernelWait::No,
            KernelWait::AtMost(time) => KernelWait::AtMost(time.min(POLL_INTERVAL)),
            KernelWait::Forever => KernelWait::AtMost(POLL_INTERVAL),
        })
    }

    /// How long submissions to this ring have been failing for lack of kernel memory. See [`Ring::out_of_memory_for`].
    pub(super) fn out_of_memory_for(&self) -> Duration {
        self.ring.out_of_memory_for()
    }
}

/// Whether the kernel declined a write, because the file cannot be polled or the device's poll queue is full. No fsync
/// has failed in that case, so it is safe to write the same bytes again through the main ring.
pub(super) fn is_declined(result: i32) -> bool {
    result == -libc::EOPNOTSUPP || result == -libc::EAGAIN
}
