//! The I/O backend of a guest. It polls a real backend without waiting, and yields to the host where that backend would
//! sleep. The host resumes the guest when the guest's eventfd becomes readable.

use super::{GuestHandle, HostedBackEnd, Next, instant_in};
use crate::spin::TIMER_WAIT_MIN;
use crate::{
    BackEnd, BackEndError, BlockingIo, BufferPool, Completion, ConnId, Io, IoOptions, IoPlan, IoTag, Op,
    Wait, Waker, sys,
};
use std::time::Duration;
use tidelog_types::{Clock, Monotonic};

/// The longest idle time that is reported to the host.
const IDLE_MAX: Duration = Duration::from_secs(3600);

pub(super) struct GuestIo<'a> {
    handle: &'a GuestHandle<'a>,
    /// The real backend.
    inner: Box<dyn HostedBackEnd>,
}

impl<'a> GuestIo<'a> {
    pub(super) fn open(handle: &'a GuestHandle<'a>, plan: &IoPlan) -> Result<GuestIo<'a>, BackEndError> {
        // Disable polled I/O, because the completion of a polled write does not signal the eventfd.
        let options = IoOptions { polled: false, ..plan.options.clone() };
        let inner = plan.open_with(|back_end| {
            let inner: Box<dyn HostedBackEnd> = match back_end {
                #[cfg(feature = "uring")]
                BackEnd::Uring => Box::new(crate::UringIo::open_hosted(&options, &handle.wake_fd)?),
                #[cfg(not(feature = "uring"))]
                BackEnd::Uring => return Err(BackEndError::NotBuilt),
                BackEnd::Blocking => Box::new(BlockingIo::open_hosted(&options, &handle.wake_fd)?),
            };
            Ok(inner)
        })?;
        Ok(GuestIo { handle, inner })
    }

    /// Appends the available completions to `out`. Returns whether one of them ends a wait. All do, except the quiet
    /// ones.
    fn collect_completions(&mut self, out: &mut Vec<Completion>) -> bool {
        let initial_len = out.len();
        self.inner.poll(Wait::No, out);
        out.len() - initial_len > self.inner.quiet_completions()
    }

    /// Yields to the host until an event may have occurred, unless there is work already. Returns `true` if a waker was
    /// called.
    fn yield_until_event(&mut self, wait: Wait) -> bool {
        let handle = self.handle;
        let now = self.inner.clock().now;
        let timeout = match wait {
            Wait::Until(deadline) | Wait::Briefly(deadline) => deadline.since(now).min(IDLE_MAX),
            Wait::No | Wait::Forever => IDLE_MAX,
        };
        if matches!(wait, Wait::Briefly(_)) && timeout <= TIMER_WAIT_MIN {
            // Host timers are not precise enough for such a short wait, so just let the host run its other tasks.
            handle.yield_to_host(Next::Again);
            return false;
        }
        // Reset the eventfd before the final checks, so that any later event leaves it readable.
        handle.wake_fd.reset();
        if !self.inner.is_idle() {
            // There is work, so yield only if this tick's time budget is used up.
            if now >= handle.deadline.get() {
                handle.yield_to_host(Next::Again);
            }
            return false;
        }
        // `begin_sleep` fails if a wake-up is already pending.
        if !handle.wake_fd.begin_sleep() {
            return true;
        }
        handle.yield_to_host(Next::IdleUntil(instant_in(timeout)));
        handle.wake_fd.end_sleep()
    }
}

impl Io for GuestIo<'_> {
    fn submit(&mut self, tag: IoTag, op: Op) {
        self.inner.submit(tag, op);
    }

    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        let initial_len = out.len();
        let mut should_return = false;
        if sys::monotonic() >= self.handle.deadline.get() {
            // This tick's time budget is used up. Poll once before yielding, which submits the queued operations, so
            // that the kernel works while the host runs its other tasks.
            should_return |= self.collect_completions(out);
            self.handle.yield_to_host(Next::Again);
        }
        loop {
            should_return |= self.handle.wake_fd.take_wakeup();
            // This also reads the clocks, so the caller never sees a time from before the last yield.
            should_return |= self.collect_completions(out);
            let is_wait_over = match wait {
                Wait::No => true,
                Wait::Until(deadline) | Wait::Briefly(deadline) => self.inner.clock().now >= deadline,
                Wait::Forever => false,
            };
            if should_return || is_wait_over {
                return out.len() - initial_len;
            }
            should_return = self.yield_until_event(wait);
        }
    }

    fn clock(&self) -> Clock {
        self.inner.clock()
    }

    fn precise_now(&self) -> Monotonic {
        sys::monotonic()
    }

    fn is_peer_closed(&self, conn: ConnId) -> bool {
        self.inner.is_peer_closed(conn)
    }

    fn limit_unsent(&self, conn: ConnId, bytes: u32) {
        self.inner.limit_unsent(conn, bytes);
    }

    fn congestion_window(&self, conn: ConnId) -> Option<crate::CongestionWindow> {
        self.inner.congestion_window(conn)
    }

    fn random(&mut self) -> u64 {
        self.inner.random()
    }

    fn buffers(&self) -> BufferPool {
        self.inner.buffers()
    }

    fn waker(&self) -> Waker {
        self.handle.waker.clone()
    }

    fn shutdown(&mut self) -> bool {
        while let Some(deadline) = self.inner.poll_shutdown() {
            self.yield_until_event(Wait::Until(deadline));
            self.collect_completions(&mut Vec::new());
        }
        self.inner.shutdown()
    }
}
