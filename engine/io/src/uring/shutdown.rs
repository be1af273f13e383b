//! Shutdown of the io_uring backend, which must wait until the kernel has finished with its memory.

use super::ring::KernelWait;
use super::slots::OpSlots;
use super::{CANCELLATION, UringIo, WAKE_FD_READ};
use crate::sys::{self, SHUTDOWN_TIMEOUT};
use crate::table::HandleTable;
use core::time::Duration;
use io_uring::opcode;
use tidelog_types::Monotonic;

/// Maximum time for which shutdown waits for peers to acknowledge zero-copy sends.
const ZERO_COPY_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(250);

/// The phases of the shutdown. Each waiting phase carries its deadline.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RingShutdown {
    NotStarted,
    AwaitingOperations(Monotonic),
    AwaitingZeroCopySends(Monotonic),
    /// The kernel did not finish in time, so the buffers were leaked.
    Leaked,
}

impl UringIo {
    /// Advances the shutdown as far as possible. Returns the deadline until which to wait for completions, or `None`
    /// when the shutdown is over.
    pub(super) fn advance_shutdown(&mut self) -> Option<Monotonic> {
        let now = sys::monotonic();
        loop {
            self.shutdown_state = match self.shutdown_state {
                RingShutdown::NotStarted => {
                    self.cancel_sockets();
                    RingShutdown::AwaitingOperations(now.after(SHUTDOWN_TIMEOUT))
                }
                RingShutdown::AwaitingOperations(_) if self.slots.in_use() == 0 && !self.wake_fd_armed => {
                    self.conns = HandleTable::new(0);
                    RingShutdown::AwaitingZeroCopySends(now.after(ZERO_COPY_SHUTDOWN_TIMEOUT))
                }
                RingShutdown::AwaitingOperations(deadline) if now < deadline && !self.is_out_of_memory() => {
                    return Some(deadline);
                }
                RingShutdown::AwaitingOperations(_) => {
                    self.leak();
                    RingShutdown::Leaked
                }
                RingShutdown::AwaitingZeroCopySends(deadline) => {
                    return (now < deadline && !self.zero_copy_sends.is_empty()).then_some(deadline);
                }
                RingShutdown::Leaked => return None,
            };
        }
    }

    /// Blocks until the shutdown is over. Returns whether the kernel has finished every operation.
    pub(super) fn wait_for_kernel(&mut self) -> bool {
        while let Some(deadline) = self.advance_shutdown() {
            let kernel_wait = KernelWait::AtMost(deadline.since(sys::monotonic()));
            self.ring.enter(
                self.polled
                    .as_ref()
                    .and_then(|polled| polled.shorten_wait(kernel_wait))
                    .unwrap_or(kernel_wait),
            );
            self.reap_completions();
        }
        self.shutdown_state != RingShutdown::Leaked
    }

    fn cancel_sockets(&mut self) {
        self.is_shutting_down = true;
        self.shut_down_sockets();
        self.ring.enter(KernelWait::No);
        let mut pending: Vec<u64> = self
            .slots
            .occupied()
            .filter(|(_, slot)| !slot.op.is_file_op())
            .map(|(slot_index, _)| u64::from(slot_index) << 1)
            .collect();
        if self.wake_fd_armed {
            pending.push(WAKE_FD_READ);
        }
        for user_data in pending {
            let entry = opcode::AsyncCancel::new(user_data).build().user_data(CANCELLATION);
            // SAFETY: a cancellation entry points to no memory.
            if !unsafe { self.ring.try_push(&[entry]) } {
                break; // the queue is full, so wait for the remaining operations instead
            }
        }
    }

    /// Leaks the buffers, because the kernel may still write into them. The ring must not be reaped afterwards.
    fn leak(&mut self) {
        tracing::warn!(
            operations = self.slots.in_use(),
            "io_uring operations did not finish before the shutdown timeout; leaking their buffers"
        );
        std::mem::forget(std::mem::replace(&mut self.slots, OpSlots::new(0)));
        Box::leak(std::mem::take(&mut self.wake_fd_buffer));
        std::mem::forget(self.pool.clone());
    }
}

impl Drop for UringIo {
    fn drop(&mut self) {
        self.wait_for_kernel();
    }
}
