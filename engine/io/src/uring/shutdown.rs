//! Shutdown of the io_uring backend. The kernel holds pointers into the buffers of the operations in flight, so the
//! backend must wait for those operations before it frees its memory.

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
    /// The socket operations were cancelled, and some operations have not completed yet.
    AwaitingOperations(Monotonic),
    /// The sockets are closed, but the kernel may still read the buffers of zero-copy sends.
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
                    self.cancel_socket_operations();
                    RingShutdown::AwaitingOperations(now.after(SHUTDOWN_TIMEOUT))
                }
                // Besides the operations in `slots`, a read of the wake-up eventfd may be in flight (`wake_fd_armed`).
                RingShutdown::AwaitingOperations(_) if self.slots.in_use() == 0 && !self.wake_fd_armed => {
                    // Replacing the table drops the connections, which closes their sockets.
                    self.conns = HandleTable::new(0);
                    RingShutdown::AwaitingZeroCopySends(now.after(ZERO_COPY_SHUTDOWN_TIMEOUT))
                }
                RingShutdown::AwaitingOperations(deadline) if now < deadline && !self.is_out_of_memory() => {
                    return Some(deadline);
                }
                RingShutdown::AwaitingOperations(_) => {
                    self.leak_buffers();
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

    /// Cancels the socket operations and the read of the wake-up eventfd, which might otherwise never complete.
    fn cancel_socket_operations(&mut self) {
        self.is_shutting_down = true;
        self.shut_down_sockets();
        self.ring.enter(KernelWait::No);
        // An operation's user data is its slot index shifted left by one bit. The low bit marks a linked fsync.
        let mut user_data_to_cancel: Vec<u64> = self
            .slots
            .occupied()
            .filter(|(_, slot)| !slot.op.is_file_op())
            .map(|(slot_index, _)| u64::from(slot_index) << 1)
            .collect();
        if self.wake_fd_armed {
            user_data_to_cancel.push(WAKE_FD_READ);
        }
        for user_data in user_data_to_cancel {
            let entry = opcode::AsyncCancel::new(user_data).build().user_data(CANCELLATION);
            // SAFETY: a cancellation entry points to no memory.
            if !unsafe { self.ring.try_push(&[entry]) } {
                break; // the queue is full, so wait for the remaining operations instead
            }
        }
    }

    /// Leaks the buffers, because the kernel may still write into them. The ring must not be reaped afterwards.
    fn leak_buffers(&mut self) {
        tracing::warn!(
            operations = self.slots.in_use(),
            "io_uring operations did not finish before the shutdown timeout; leaking their buffers"
        );
        self.files.abandon();
        std::mem::forget(std::mem::replace(&mut self.slots, OpSlots::new(0)));
        Box::leak(std::mem::take(&mut self.wake_fd_buffer));
    }
}

impl Drop for UringIo {
    fn drop(&mut self) {
        self.wait_for_kernel();
    }
}
