//! Waking a thread that waits in `poll`: an eventfd that is written only while the thread sleeps.

use crate::Waker;
use crate::sys::{self, Errno};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::sync::Arc;

mod rest;
/// The atomics of [`rest`].
mod atomic {
    pub(super) use std::sync::atomic::{AtomicU32, Ordering};
}

/// The polling thread's side of the wake-up mechanism.
#[derive(Clone)]
pub(crate) struct WakeFd {
    shared: Arc<WakeState>,
    /// The waker that is handed out instead of this one's.
    redirected: Option<Waker>,
}

struct WakeState {
    rest: rest::SleepState,
    event: OwnedFd,
}

impl WakeState {
    fn signal(&self) {
        let one = 1u64.to_ne_bytes();
        // The write cannot fail: the counter is read long before it is full, and a write of 8 bytes is never short.
        // SAFETY: `one` is valid for reading 8 bytes during the call.
        unsafe { libc::write(self.event.as_raw_fd(), one.as_ptr().cast(), one.len()) };
    }
}

impl WakeFd {
    /// `flags` is 0 or `EFD_NONBLOCK`.
    pub(crate) fn new(flags: libc::c_int) -> Result<WakeFd, Errno> {
        // SAFETY: no memory is passed.
        let fd = sys::check(unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | flags) })?;
        // SAFETY: the descriptor is new and has no other owner.
        let event = unsafe { OwnedFd::from_raw_fd(fd) };
        Ok(WakeFd { shared: Arc::new(WakeState { rest: rest::SleepState::new(), event }), redirected: None })
    }

    /// The eventfd, which becomes readable when the sleeping thread is woken.
    pub(crate) fn fd(&self) -> RawFd {
        self.shared.event.as_raw_fd()
    }

    pub(crate) fn borrow_fd(&self) -> BorrowedFd<'_> {
        self.shared.event.as_fd()
    }

    /// Makes the eventfd readable, without a wake-up of the poll.
    pub(crate) fn signal(&self) {
        self.shared.signal();
    }

    /// Resets the eventfd, which must be non-blocking.
    pub(crate) fn reset(&self) {
        let mut word = [0u8; 8];
        // SAFETY: `word` is valid for writing its 8 bytes during the call. An empty counter is fine.
        unsafe { libc::read(self.fd(), word.as_mut_ptr().cast(), word.len()) };
    }

    /// Whether there was a wake-up since the last check. The waker's earlier writes are visible afterwards.
    pub(crate) fn take_wakeup(&self) -> bool {
        self.shared.rest.take_wakeup()
    }

    /// Announces a wait. Returns `false` if there was a wake-up, in which case the caller must not wait.
    pub(crate) fn begin_sleep(&self) -> bool {
        self.shared.rest.begin_sleep()
    }

    /// Ends the announced wait. Returns `true` if there was a wake-up.
    pub(crate) fn end_sleep(&self) -> bool {
        self.shared.rest.end_sleep()
    }

    /// Makes [`Self::waker`] return `waker`, for a back-end that never waits itself.
    pub(crate) fn redirect(&mut self, waker: Waker) {
        self.redirected = Some(waker);
    }

    pub(crate) fn waker(&self) -> Waker {
        self.redirected.clone().unwrap_or_else(|| self.waker_or(|| false))
    }

    /// Returns a waker that tries `shortcut` first. The shortcut returns whether it has ended the wait.
    pub(crate) fn waker_or(&self, shortcut: impl Fn() -> bool + Send + Sync + 'static) -> Waker {
        let shared = Arc::clone(&self.shared);
        Waker::new(move || {
            if shared.rest.wake() && !shortcut() {
                shared.signal();
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wake_up_is_seen_once_and_never_lost() {
        let bell = WakeFd::new(libc::EFD_NONBLOCK).unwrap();
        let waker = bell.waker();
        assert!(!bell.take_wakeup());
        waker.wake();
        waker.wake();
        assert!(bell.take_wakeup());
        assert!(!bell.take_wakeup());
        waker.wake();
        assert!(!bell.begin_sleep(), "a wake-up before the wait");
        assert!(bell.begin_sleep());
        assert!(!bell.end_sleep());
        assert!(bell.begin_sleep());
        waker.wake();
        assert!(bell.end_sleep());
        assert!(!bell.take_wakeup());
    }
}
