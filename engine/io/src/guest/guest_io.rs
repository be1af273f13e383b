//! The back-end of a guest: it polls a real one without waiting, and returns to the host where that would sleep.

use super::file_thread::FileThread;
use super::{GuestHandle, HostedBackEnd, Next, instant_in};
use crate::spin::UNTIMED;
use crate::{
    BackEnd, BackEndError, BlockingIo, BufferPool, Completion, ConnId, Io, IoOptions, IoPlan, IoTag, Op,
    Wait, Waker, sys,
};
use std::time::Duration;
use tidelog_types::{Clock, Monotonic};

/// The longest idle time that a host is told.
const IDLE_MAX: Duration = Duration::from_secs(3600);

pub(super) struct GuestIo<'a> {
    visit: &'a GuestHandle<'a>,
    inner: Box<dyn HostedBackEnd>,
    back_end: BackEnd,
    /// Runs the operations that `inner` would run inside `submit`.
    files: FileThread,
}

impl<'a> GuestIo<'a> {
    pub(super) fn open(visit: &'a GuestHandle<'a>, plan: &IoPlan) -> Result<GuestIo<'a>, BackEndError> {
        // The end of a polled write signals nothing.
        let options = IoOptions { polled: false, ..plan.options.clone() };
        let (inner, back_end) = plan.open_with(|back_end| {
            let inner: Box<dyn HostedBackEnd> = match back_end {
                #[cfg(feature = "uring")]
                BackEnd::Uring => Box::new(crate::UringIo::open_hosted(&options, &visit.bell)?),
                #[cfg(not(feature = "uring"))]
                BackEnd::Uring => return Err(BackEndError::NotBuilt),
                BackEnd::Blocking => Box::new(BlockingIo::open_hosted(&options, &visit.bell)?),
            };
            Ok((inner, back_end))
        })?;
        Ok(GuestIo { visit, inner, back_end, files: FileThread::new(options, visit.bell.clone()) })
    }

    /// Appends the available completions. Returns whether one of them ends a wait.
    fn collect(&mut self, out: &mut Vec<Completion>) -> bool {
        let before = out.len();
        self.inner.poll(Wait::No, out);
        self.files.collect(out);
        out.len() - before > self.inner.quiet_completions()
    }

    /// Returns to the host until something may have happened. Returns `true` if a waker was called.
    fn idle(&mut self, wait: Wait) -> bool {
        let (visit, now) = (self.visit, self.inner.clock().now);
        let left = match wait {
            Wait::Until(deadline) | Wait::Briefly(deadline) => deadline.since(now).min(IDLE_MAX),
            Wait::No | Wait::Forever => IDLE_MAX,
        };
        if matches!(wait, Wait::Briefly(_)) && left <= UNTIMED {
            // The wait is for the host's other tasks, and no timer of a host is this exact.
            visit.pause(Next::Again);
            return false;
        }
        // The eventfd is reset before the last checks, so that every later event leaves it readable.
        visit.bell.reset();
        if !self.files.is_quiet() || !self.inner.is_quiet() {
            if now >= visit.until.get() {
                visit.pause(Next::Again);
            }
            return false;
        }
        if !visit.bell.begin_sleep() {
            return true;
        }
        visit.pause(Next::IdleUntil(instant_in(left)));
        visit.bell.end_sleep()
    }
}

/// Whether this back-end would wait for the disk while it submits `op`.
fn blocks(back_end: BackEnd, op: &Op) -> bool {
    matches!(op, Op::List { .. } | Op::CreateDir { .. })
        || back_end == BackEnd::Blocking && !op.is_of_socket()
}

impl Io for GuestIo<'_> {
    fn submit(&mut self, tag: IoTag, op: Op) {
        if blocks(self.back_end, &op) { self.files.submit(tag, op) } else { self.inner.submit(tag, op) }
    }

    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        let before = out.len();
        let mut woken = false;
        if sys::monotonic() >= self.visit.until.get() {
            // The kernel works on the submissions while the host runs its other tasks.
            woken |= self.collect(out);
            self.visit.pause(Next::Again);
        }
        loop {
            woken |= self.visit.bell.take_wakeup();
            // This also reads the clocks, so the caller never sees a time from before a pause.
            woken |= self.collect(out);
            let is_due = match wait {
                Wait::No => true,
                Wait::Until(deadline) | Wait::Briefly(deadline) => self.inner.clock().now >= deadline,
                Wait::Forever => false,
            };
            if woken || is_due {
                return out.len() - before;
            }
            woken = self.idle(wait);
        }
    }

    fn clock(&self) -> Clock {
        self.inner.clock()
    }

    fn moment(&self) -> Monotonic {
        sys::monotonic()
    }

    fn is_abandoned(&self, conn: ConnId) -> bool {
        self.inner.is_abandoned(conn)
    }

    fn limit_unsent(&self, conn: ConnId, bytes: u32) {
        self.inner.limit_unsent(conn, bytes);
    }

    fn random(&mut self) -> u64 {
        self.inner.random()
    }

    fn buffers(&self) -> BufferPool {
        self.inner.buffers()
    }

    fn waker(&self) -> Waker {
        self.visit.waker.clone()
    }

    fn end(&mut self) -> bool {
        // The ring is last, because it must not be polled once it has given up on its operations.
        while let Some(until) = self.files.leave().or_else(|| self.inner.leave()) {
            self.idle(Wait::Until(until));
            self.collect(&mut Vec::new());
        }
        self.inner.end() && self.files.has_ended()
    }
}
