//! Blocking the current thread on a future, without an executor.
//!
//! A waiting thread may spin (busy-poll) before it parks. The limit on spinning is a setting of a Tidelog node, but the
//! waiting thread belongs to the application. It therefore takes its limit from the node's thread that last woke it, so
//! that nodes with different limits can share a process.

use crate::spin::{self, SpinPolicy};
use crate::sys;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;

/// Calls `f` with a context whose waker unparks this thread.
///
/// # Examples
/// ```
/// use std::task::Poll;
/// let mut future = std::pin::pin!(std::future::ready(7));
/// let value = tidelog_io::with_thread_context(|cx| {
///     loop {
///         match future.as_mut().poll(cx) {
///             Poll::Ready(value) => return value,
///             Poll::Pending => std::thread::park(),
///         }
///     }
/// });
/// assert_eq!(value, 7);
/// ```
pub fn with_thread_context<T>(f: impl FnOnce(&mut Context<'_>) -> T) -> T {
    PARKER.with(|parker| f(&mut Context::from_waker(&parker.waker)))
}

/// Blocks this thread until `poll` returns `Ready`, or until `timeout` has passed if one is given. Returns `None` on
/// timeout. `poll` is called at least once.
///
/// # Examples
/// ```
/// use std::{task::Poll, time::Duration};
/// assert_eq!(tidelog_io::wait_on_this_thread(None, |_| Poll::Ready(7)), Some(7));
/// assert_eq!(tidelog_io::wait_on_this_thread(Some(Duration::ZERO), |_| Poll::<u8>::Pending), None);
/// ```
pub fn wait_on_this_thread<T>(
    timeout: Option<Duration>,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Option<T> {
    PARKER.with(|parker| {
        let cx = &mut Context::from_waker(&parker.waker);
        // Read the clock only if there is a timeout.
        let start = timeout.map(|_| sys::clock().now);
        loop {
            if let Poll::Ready(value) = poll(cx) {
                return Some(value);
            }
            match (timeout, start) {
                (Some(timeout), Some(start)) => {
                    let remaining = timeout.saturating_sub(sys::clock().now.since(start));
                    if remaining.is_zero() {
                        return None;
                    }
                    parker.wait(Some(remaining));
                }
                _ => parker.wait(None),
            }
        }
    })
}

/// Sets the spin limit that this thread passes to the threads it wakes. They spin for up to `limit` in their next
/// waits, but only if `limit` is above the default.
pub(crate) fn set_caller_spin_limit(limit: Duration) {
    let micros = if spin::is_eager(limit) { u32::try_from(limit.as_micros()).unwrap_or(u32::MAX) } else { 0 };
    WOKEN_THREADS_SPIN_US.set(micros);
}

thread_local! {
    static PARKER: Parker = Parker::new();
    /// The spin limit in microseconds that this thread passes to the threads it wakes, or 0 for no spinning.
    static WOKEN_THREADS_SPIN_US: Cell<u32> = const { Cell::new(0) };
}

/// The state that a waiting thread keeps for itself.
struct Parker {
    unpark: Arc<Unpark>,
    waker: Waker,
    /// Decides from the recent waits whether spinning pays off.
    policy: Cell<SpinPolicy>,
}

impl Parker {
    fn new() -> Parker {
        let thread = std::thread::current();
        let unpark = Arc::new(Unpark { thread, woken: AtomicBool::new(false), spin_us: AtomicU32::new(0) });
        let policy = Cell::new(SpinPolicy::new(Duration::ZERO));
        Parker { waker: Waker::from(Arc::clone(&unpark)), unpark, policy }
    }

    /// Waits for a wake-up, or until `timeout` has passed. It may return spuriously.
    fn wait(&self, timeout: Option<Duration>) {
        let park =
            |timeout: Option<Duration>| timeout.map_or_else(std::thread::park, std::thread::park_timeout);
        let spin_us = self.unpark.spin_us.load(Ordering::Relaxed);
        if spin_us == 0 {
            return park(timeout);
        }
        let mut policy = self.policy.get();
        let start = sys::monotonic();
        policy.limit = Duration::from_micros(spin_us.into()).min(timeout.unwrap_or(Duration::MAX));
        let woken = &self.unpark.woken;
        let spin_deadline = policy.spin_deadline(start);
        while !woken.load(Ordering::Relaxed)
            && spin_deadline.is_some_and(|spin_deadline| sys::monotonic() < spin_deadline)
        {
            spin::relax();
        }
        // Park in a loop, because the unpark token of an earlier wake-up can end one `park` early.
        let mut waited = sys::monotonic().since(start);
        let woken_while_spinning = woken.load(Ordering::Relaxed);
        while !woken.swap(false, Ordering::Acquire) && timeout.is_none_or(|timeout| waited < timeout) {
            park(timeout.map(|timeout| timeout - waited));
            waited = sys::monotonic().since(start);
        }
        match spin_deadline {
            Some(_) => policy.record_spin(woken_while_spinning),
            None => {
                let was_woken = timeout.is_none_or(|timeout| waited < timeout);
                policy.record_sleep(waited, was_woken)
            }
        }
        self.policy.set(policy);
    }
}

/// The state that a waiting thread shares with the threads that wake it.
struct Unpark {
    thread: Thread,
    woken: AtomicBool,
    /// The spin limit in microseconds, set by the thread that last woke this one.
    spin_us: AtomicU32,
}

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.spin_us.store(WOKEN_THREADS_SPIN_US.get(), Ordering::Relaxed);
        self.woken.store(true, Ordering::Release);
        self.thread.unpark();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    /// Waits `rounds` times for a wake-up from a thread with this spin limit. Returns the waiting thread's resulting
    /// limit in microseconds.
    fn spin_limit_after_wakeups(limit: Duration, rounds: u32) -> u32 {
        let (waker_tx, waker_rx) = channel::<Waker>();
        let wakeups = &AtomicU32::new(0);
        std::thread::scope(|scope| {
            scope.spawn(move || {
                set_caller_spin_limit(limit);
                for waker in waker_rx {
                    wakeups.fetch_add(1, Ordering::Release);
                    waker.wake();
                }
            });
            for round in 0..rounds {
                with_thread_context(|cx| waker_tx.send(cx.waker().clone()))
                    .expect("the waking thread is running");
                // A lost wake-up would block this thread here forever.
                wait_on_this_thread(None, |_| {
                    if wakeups.load(Ordering::Acquire) > round { Poll::Ready(()) } else { Poll::Pending }
                });
            }
            drop(waker_tx);
        });
        PARKER.with(|parker| parker.unpark.spin_us.load(Ordering::Relaxed))
    }

    #[test]
    fn waiter_inherits_spin_limit_and_loses_no_wakeup() {
        let limit_us = 200u32;
        let rounds = 200;
        assert_eq!(spin_limit_after_wakeups(Duration::from_micros(limit_us.into()), rounds), limit_us);
        // The thread now has a spin limit, and a wait must still time out.
        assert_eq!(wait_on_this_thread(Some(Duration::from_micros(10)), |_| Poll::<()>::Pending), None);
        // The default limit is not passed on.
        assert_eq!(spin_limit_after_wakeups(spin::DEFAULT_LIMIT, 2), 0);
    }
}
