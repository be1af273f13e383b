//! [`Standby`] lets a thread wait for events of a blocking backend without borrowing it, so that other threads can use
//! the backend in the meantime. The client's background thread waits this way, so that a calling thread can send its
//! request itself.
//!
//! An outer epoll instance reports the events of the backend's own epoll instance without consuming them.

use super::BlockingIo;
use crate::BackEndError;
use crate::guest::system_error;
use crate::sys::{self, Errno, check};
use core::time::Duration;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use tidelog_types::Monotonic;

/// Watches a [`BlockingIo`] while no thread is using it: between a call to
/// [`leave_to_standby`](BlockingIo::leave_to_standby) and the next call to [`enter`](BlockingIo::enter).
#[derive(Debug)]
pub struct Standby(OwnedFd);

impl Standby {
    /// Starts watching `io`.
    ///
    /// # Errors
    /// If no file descriptor is available.
    pub fn new(io: &BlockingIo) -> Result<Standby, BackEndError> {
        // SAFETY: no memory is passed.
        let fd = check(unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) }).map_err(system_error("epoll"))?;
        // SAFETY: the descriptor is new and has no other owner.
        let standby = Standby(unsafe { OwnedFd::from_raw_fd(fd) });
        standby.epoll_ctl(io, libc::EPOLL_CTL_ADD, libc::EPOLLIN).map_err(system_error("epoll"))?;
        Ok(standby)
    }

    /// Waits until the backend has an event or is woken, or until the deadline. It may return spuriously.
    pub fn wait(&self, deadline: Option<Monotonic>) {
        let timeout = deadline.map(|deadline| deadline.since(sys::monotonic()));
        // Round up to milliseconds, and cap the value so that it fits an `i32`. -1 means no timeout.
        let millis = timeout.map_or(-1, |timeout| timeout.as_nanos().div_ceil(1_000_000).min(1 << 30) as i32);
        let mut event = libc::epoll_event { events: 0, u64: 0 };
        // SAFETY: `event` is valid for writing one event during the call.
        unsafe { libc::epoll_wait(self.0.as_raw_fd(), &mut event, 1, millis) };
    }

    /// Sets whether [`Self::wait`] ignores the backend. Mute the standby while another thread is waiting in the
    /// backend's `poll`, because each event would otherwise wake both threads.
    ///
    /// # Panics
    /// If `io` is not the watched backend.
    pub fn set_muted(&self, io: &BlockingIo, is_muted: bool) {
        let events = if is_muted { 0 } else { libc::EPOLLIN };
        self.epoll_ctl(io, libc::EPOLL_CTL_MOD, events)
            .expect("`io` must be the backend that this standby watches");
    }

    fn epoll_ctl(&self, io: &BlockingIo, op: libc::c_int, events: libc::c_int) -> Result<(), Errno> {
        let mut event = libc::epoll_event { events: events as u32, u64: 0 };
        // SAFETY: the event is valid for reading during the call.
        check(unsafe { libc::epoll_ctl(self.0.as_raw_fd(), op, io.poller.fd.as_raw_fd(), &mut event) })
            .map(drop)
    }
}

impl BlockingIo {
    /// Starts a thread's use of the backend. Like a poll, it consumes a pending wake-up and reads the clocks.
    pub fn enter(&mut self) {
        self.wake_fd.end_sleep();
        if !self.resolver.is_idle() {
            self.poll_resolver();
        }
        self.clock = sys::clock();
    }

    /// Consumes the events that ended a [`Standby::wait`]. The next poll acts on them.
    pub fn take_events(&mut self) {
        self.poll_events(Some(Duration::ZERO));
    }

    /// Ends a thread's use of the backend, and starts all submitted operations. A completion or wake-up that no poll
    /// has returned yet ends the wait of the [`Standby`].
    pub fn leave_to_standby(&mut self) {
        self.try_queued();
        // `begin_sleep` makes later wake-ups signal the eventfd, and fails if a wake-up is already pending.
        if !self.ready.is_empty() || !self.try_queue.is_empty() || !self.wake_fd.begin_sleep() {
            self.wake_fd.signal();
        }
    }
}
