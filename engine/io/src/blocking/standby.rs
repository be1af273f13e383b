//! [`Standby`]: a thread's wait for a blocking back-end that it does not hold, so that other threads can use it meanwhile.
//!
//! An outer epoll instance reports the events of the back-end's own instance, and takes none of them.

use super::BlockingIo;
use crate::BackEndError;
use crate::guest::system;
use crate::sys::{self, Errno, check};
use core::time::Duration;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use tidelog_types::Monotonic;

/// Watches one [`BlockingIo`] between its [`leave`](BlockingIo::leave_to_standby) and the next [`enter`](BlockingIo::enter).
#[derive(Debug)]
pub struct Standby(OwnedFd);

impl Standby {
    /// Begins to watch `io`.
    ///
    /// # Errors
    /// If the system has no descriptors left.
    pub fn new(io: &BlockingIo) -> Result<Standby, BackEndError> {
        // SAFETY: no memory is passed.
        let fd = check(unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) }).map_err(system("epoll"))?;
        // SAFETY: the descriptor is new and has no other owner.
        let standby = Standby(unsafe { OwnedFd::from_raw_fd(fd) });
        standby.control(io, libc::EPOLL_CTL_ADD, libc::EPOLLIN).map_err(system("epoll"))?;
        Ok(standby)
    }

    /// Waits until the back-end has an event or is woken, or until the deadline. It may return earlier.
    pub fn wait(&self, deadline: Option<Monotonic>) {
        let left = deadline.map(|deadline| deadline.since(sys::monotonic()));
        let millis = left.map_or(-1, |left| left.as_nanos().div_ceil(1_000_000).min(1 << 30) as i32);
        let mut event = libc::epoll_event { events: 0, u64: 0 };
        // SAFETY: `event` is valid for writing one event during the call.
        unsafe { libc::epoll_wait(self.0.as_raw_fd(), &mut event, 1, millis) };
    }

    /// Sets whether [`Self::wait`] ignores the back-end, because another thread waits in its poll.
    ///
    /// # Panics
    /// If `io` is not the watched back-end.
    pub fn set_muted(&self, io: &BlockingIo, is_muted: bool) {
        let events = if is_muted { 0 } else { libc::EPOLLIN };
        self.control(io, libc::EPOLL_CTL_MOD, events).expect("the back-end is registered");
    }

    fn control(&self, io: &BlockingIo, op: libc::c_int, events: libc::c_int) -> Result<(), Errno> {
        let mut event = libc::epoll_event { events: events as u32, u64: 0 };
        // SAFETY: the event is valid for reading during the call.
        check(unsafe { libc::epoll_ctl(self.0.as_raw_fd(), op, io.poller.fd.as_raw_fd(), &mut event) })
            .map(drop)
    }
}

impl BlockingIo {
    /// Begins a thread's use of the back-end. Like a poll, it takes a wake-up and reads the clocks.
    pub fn enter(&mut self) {
        self.bell.end_sleep();
        if !self.resolver.is_idle() {
            self.poll_resolver();
        }
        self.clock = sys::clock();
    }

    /// Takes the events that have ended a [`Standby::wait`]. The next poll acts on them.
    pub fn take_events(&mut self) {
        self.watch(Some(Duration::ZERO));
    }

    /// Ends a thread's use, and starts everything submitted. A completion or a wake-up that no poll has returned ends the
    /// wait of the [`Standby`].
    pub fn leave_to_standby(&mut self) {
        self.try_queued();
        if !self.ready.is_empty() || !self.hopeful.is_empty() || !self.bell.begin_sleep() {
            self.bell.signal();
        }
    }
}
