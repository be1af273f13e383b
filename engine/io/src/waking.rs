//! Waking a thread that waits in `Io::poll`. The wake-up uses an eventfd, which is written only while the thread is
//! asleep, so waking a busy thread costs no system call.

use crate::Waker;
use crate::sys::{self, Errno};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::sync::Arc;

mod sleep_state;
/// The atomics that [`sleep_state`] uses. Its loom tests substitute their own.
mod atomic {
    pub(super) use std::sync::atomic::{AtomicU32, Ordering};
}

/// The polling thread's side of the wake-up mechanism.
#[derive(Clone)]
pub(crate) struct WakeFd {
    shared: Arc<WakeState>,
    /// If set, this waker is handed out instead of one for this eventfd.
    redirect_waker: Option<Waker>,
}

/// The state that the polling thread shares with its wakers.
struct WakeState {
    sleep_state: sleep_state::SleepState,
    eventfd: OwnedFd,
}

impl WakeState {
    fn signal(&self) {
        let one = 1u64.to_ne_bytes();
        // The write cannot fail: the counter is read long before it is full, and a write of 8 bytes is never short.
        // SAFETY: `one` is valid for reading 8 bytes during the call.
        unsafe { libc::write(self.eventfd.as_raw_fd(), one.as_ptr().cast(), one.len()) };
    }
}

impl WakeFd {
    /// `flags` is 0 or `EFD_NONBLOCK`.
    pub(crate) fn new(flags: libc::c_int) -> Result<WakeFd, Errno> {
        // SAFETY: no memory is passed.
        let fd = sys::check(unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | flags) })?;
        // SAFETY: the descriptor is new and has no other owner.
        let eventfd = unsafe { OwnedFd::from_raw_fd(fd) };
        Ok(WakeFd {
            shared: Arc::new(WakeState { sleep_state: sleep_state::SleepState::new(), eventfd }),
            redirect_waker: None,
        })
    }

    /// The eventfd, which becomes readable when the sleeping thread is woken.
    pub(crate) fn fd(&self) -> RawFd {
        self.shared.eventfd.as_raw_fd()
    }

    pub(crate) fn borrow_fd(&self) -> BorrowedFd<'_> {
        self.shared.eventfd.as_fd()
    }

    /// Makes the eventfd readable without recording a wake-up, so `take_wakeup` and `end_sleep` do not report one.
    pub(crate) fn signal(&self) {
        self.shared.signal();
    }

    /// Resets the eventfd, which must be non-blocking.
    pub(crate) fn reset(&self) {
        let mut counter = [0u8; 8];
        // SAFETY: `counter` is valid for writing its 8 bytes during the call. An empty counter is fine.
        unsafe { libc::read(self.fd(), counter.as_mut_ptr().cast(), counter.len()) };
    }

    /// Whether there was a wake-up since the last check. The waker's earlier writes are visible afterwards.
    pub(crate) fn take_wakeup(&self) -> bool {
        self.shared.sleep_state.take_wakeup()
    }

    /// Announces a wait. Returns `false` if there was a wake-up, in which case the caller must not wait.
    pub(crate) fn begin_sleep(&self) -> bool {
        self.shared.sleep_state.begin_sleep()
    }

    /// Ends the wait announced by `begin_sleep`. Returns `true` if there was a wake-up.
    pub(crate) fn end_sleep(&self) -> bool {
        self.shared.sleep_state.end_sleep()
    }

    /// Makes [`Self::waker`] return `waker`. This is for a backend that never sleeps itself because another event loop
    /// sleeps on its behalf, so that wake-ups must go to that event loop.
    pub(crate) fn redirect(&mut self, waker: Waker) {
        self.redirect_waker = Some(waker);
    }

    pub(crate) fn waker(&self) -> Waker {
        self.redirect_waker.clone().unwrap_or_else(|| self.waker_with_shortcut(|| false))
    }

    /// Returns a waker that, if the thread is asleep, first calls `shortcut` to end the wait by other means. The waker
    /// writes to the eventfd only if `shortcut` returns `false`.
    pub(crate) fn waker_with_shortcut(&self, shortcut: impl Fn() -> bool + Send + Sync + 'static) -> Waker {
        let shared = Arc::clone(&self.shared);
        Waker::new(move || {
            if shared.sleep_state.wake() && !shortcut() {
                shared.signal();
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wakeup_is_seen_exactly_once() {
        let wake_fd = WakeFd::new(libc::EFD_NONBLOCK).unwrap();
        let waker = wake_fd.waker();
        assert!(!wake_fd.take_wakeup());
        waker.wake();
        waker.wake();
        assert!(wake_fd.take_wakeup());
        assert!(!wake_fd.take_wakeup());
        waker.wake();
        assert!(!wake_fd.begin_sleep(), "an earlier wake-up must prevent the sleep");
        assert!(wake_fd.begin_sleep());
        assert!(!wake_fd.end_sleep());
        assert!(wake_fd.begin_sleep());
        waker.wake();
        assert!(wake_fd.end_sleep());
        assert!(!wake_fd.take_wakeup());
    }
}
