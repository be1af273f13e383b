//! The end of the back-end: the wait until the kernel has finished with its memory.

use super::ring::KernelWait;
use super::slots::OpSlots;
use super::{BELL, CANCELLATION, UringIo};
use crate::sys::{self, FAREWELL};
use crate::table::HandleTable;
use core::time::Duration;
use io_uring::opcode;
use tidelog_types::Monotonic;

/// Maximum time for which the end waits for peers to acknowledge zero-copy sends.
const LOANS_FAREWELL: Duration = Duration::from_millis(250);

/// The steps of the end. Each wait has its deadline.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RingShutdown {
    NotBegun,
    Operations(Monotonic),
    Loans(Monotonic),
    /// The kernel did not finish in time.
    Leaked,
}

impl UringIo {
    /// Takes the steps of the end that are due. Returns the time until which to wait for completions, if any.
    pub(super) fn advance_shutdown(&mut self) -> Option<Monotonic> {
        let now = sys::monotonic();
        loop {
            self.farewell = match self.farewell {
                RingShutdown::NotBegun => {
                    self.cancel_sockets();
                    RingShutdown::Operations(now.after(FAREWELL))
                }
                RingShutdown::Operations(_) if self.slots.in_use() == 0 && !self.bell_armed => {
                    self.conns = HandleTable::new(0);
                    RingShutdown::Loans(now.after(LOANS_FAREWELL))
                }
                RingShutdown::Operations(until) if now < until && !self.is_starved() => return Some(until),
                RingShutdown::Operations(_) => {
                    self.leak();
                    RingShutdown::Leaked
                }
                RingShutdown::Loans(until) => {
                    return (now < until && !self.loans.is_empty()).then_some(until);
                }
                RingShutdown::Leaked => return None,
            };
        }
    }

    /// Blocks until the end is complete. Returns whether the kernel has finished every operation.
    pub(super) fn wait_for_kernel(&mut self) -> bool {
        while let Some(until) = self.advance_shutdown() {
            let stay = KernelWait::AtMost(until.since(sys::monotonic()));
            self.ring.enter(self.polled.as_ref().and_then(|polled| polled.shorten(stay)).unwrap_or(stay));
            self.settle_all();
        }
        self.farewell != RingShutdown::Leaked
    }

    fn cancel_sockets(&mut self) {
        self.leaving = true;
        self.shut_down_sockets();
        self.ring.enter(KernelWait::No);
        let mut pending: Vec<u64> = self
            .slots
            .occupied()
            .filter(|(_, slot)| !slot.work.is_of_files())
            .map(|(at, _)| u64::from(at) << 1)
            .collect();
        if self.bell_armed {
            pending.push(BELL);
        }
        for user_data in pending {
            let entry = opcode::AsyncCancel::new(user_data).build().user_data(CANCELLATION);
            // SAFETY: a cancellation points to nothing.
            if !unsafe { self.ring.offer(&[entry]) } {
                break; // the queue is full: the rest is waited for
            }
        }
    }

    /// Leaks the buffers, because the kernel may still write into them. The ring must not be reaped afterwards.
    fn leak(&mut self) {
        tracing::warn!(
            operations = self.slots.in_use(),
            "the kernel did not finish in time: buffers are leaked"
        );
        std::mem::forget(std::mem::replace(&mut self.slots, OpSlots::new(0)));
        Box::leak(std::mem::take(&mut self.bell_word));
        std::mem::forget(self.pool.clone());
    }
}

impl Drop for UringIo {
    fn drop(&mut self) {
        self.wait_for_kernel();
    }
}
