//! Waiting for a future on the current thread, without an executor.
//!
//! A waiting thread may poll before it parks. It belongs to no node, so it takes the limit from the thread that woke it
//! last. Nodes with different limits can thus share a process.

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
/// let value = tidelog_io::on_this_thread(|cx| {
///     loop {
///         match future.as_mut().poll(cx) {
///             Poll::Ready(value) => return value,
///             Poll::Pending => std::thread::park(),
///         }
///     }
/// });
/// assert_eq!(value, 7);
/// ```
pub fn on_this_thread<T>(f: impl FnOnce(&mut Context<'_>) -> T) -> T {
    PARKER.with(|parker| f(&mut Context::from_waker(&parker.waker)))
}

/// Blocks this thread until `poll` is ready or `time_max`, if given, has passed. Returns `None` on a time-out. `poll`
/// is called at least once.
///
/// # Examples
/// ```
/// use std::{task::Poll, time::Duration};
/// assert_eq!(tidelog_io::wait_on_this_thread(None, |_| Poll::Ready(7)), Some(7));
/// assert_eq!(tidelog_io::wait_on_this_thread(Some(Duration::ZERO), |_| Poll::<u8>::Pending), None);
/// ```
pub fn wait_on_this_thread<T>(
    time_max: Option<Duration>,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Option<T> {
    PARKER.with(|parker| {
        let cx = &mut Context::from_waker(&parker.waker);
        // Only a wait with a time-out reads the clock.
        let begun = time_max.map(|_| sys::clock().now);
        loop {
            if let Poll::Ready(value) = poll(cx) {
                return Some(value);
            }
            match (time_max, begun) {
                (Some(time_max), Some(begun)) => {
                    let left = time_max.saturating_sub(sys::clock().now.since(begun));
                    if left.is_zero() {
                        return None;
                    }
                    parker.wait(Some(left));
                }
                _ => parker.wait(None),
            }
        }
    })
}

/// Lets the threads that this thread wakes poll for up to `limit` in their next waits, if the limit is meant for that.
pub(crate) fn let_callers_spin(limit: Duration) {
    let micros = if spin::is_eager(limit) { u32::try_from(limit.as_micros()).unwrap_or(u32::MAX) } else { 0 };
    CALLERS_SPIN_US.set(micros);
}

thread_local! {
    static PARKER: Parker = Parker::new();
    static CALLERS_SPIN_US: Cell<u32> = const { Cell::new(0) };
}

/// The waiting thread's side.
struct Parker {
    unpark: Arc<Unpark>,
    waker: Waker,
    policy: Cell<SpinPolicy>,
}

impl Parker {
    fn new() -> Parker {
        let thread = std::thread::current();
        let unpark = Arc::new(Unpark { thread, woken: AtomicBool::new(false), spin_us: AtomicU32::new(0) });
        let policy = Cell::new(SpinPolicy::new(Duration::ZERO));
        Parker { waker: Waker::from(Arc::clone(&unpark)), unpark, policy }
    }

    /// Waits for a wake-up, or until `time_max` has passed. It may return earlier.
    fn wait(&self, time_max: Option<Duration>) {
        let park =
            |time_max: Option<Duration>| time_max.map_or_else(std::thread::park, std::thread::park_timeout);
        let spin_us = self.unpark.spin_us.load(Ordering::Relaxed);
        if spin_us == 0 {
            return park(time_max);
        }
        let (mut policy, began) = (self.policy.get(), sys::monotonic());
        policy.limit = Duration::from_micros(spin_us.into()).min(time_max.unwrap_or(Duration::MAX));
        let (woken, until) = (&self.unpark.woken, policy.until(began));
        while !woken.load(Ordering::Relaxed) && until.is_some_and(|until| sys::monotonic() < until) {
            spin::relax();
        }
        // The token of an earlier wake-up may end one `park`.
        let mut waited = sys::monotonic().since(began);
        let in_time = woken.load(Ordering::Relaxed);
        while !woken.swap(false, Ordering::Acquire) && time_max.is_none_or(|time| waited < time) {
            park(time_max.map(|time| time - waited));
            waited = sys::monotonic().since(began);
        }
        match until {
            Some(_) => policy.note_spin_result(in_time),
            None => policy.slept(waited, time_max.is_none_or(|time| waited < time)),
        }
        self.policy.set(policy);
    }
}

/// The waking threads' side.
struct Unpark {
    thread: Thread,
    woken: AtomicBool,
    /// The limit of polling of the thread that woke this one last.
    spin_us: AtomicU32,
}

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.spin_us.store(CALLERS_SPIN_US.get(), Ordering::Relaxed);
        self.woken.store(true, Ordering::Release);
        self.thread.unpark();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    /// Waits `rounds` times for a thread with this limit. Returns the limit that the waiting thread has then.
    fn limit_after_answers_of(limit: Duration, rounds: u32) -> u32 {
        let (ask, asked) = channel::<Waker>();
        let answers = &AtomicU32::new(0);
        std::thread::scope(|scope| {
            scope.spawn(move || {
                let_callers_spin(limit);
                for waker in asked {
                    answers.fetch_add(1, Ordering::Release);
                    waker.wake();
                }
            });
            for round in 0..rounds {
                on_this_thread(|cx| ask.send(cx.waker().clone())).expect("the other thread lives");
                // A lost wake-up would leave this thread here for ever.
                wait_on_this_thread(None, |_| {
                    if answers.load(Ordering::Acquire) > round { Poll::Ready(()) } else { Poll::Pending }
                });
            }
            drop(ask);
        });
        PARKER.with(|parker| parker.unpark.spin_us.load(Ordering::Relaxed))
    }

    #[test]
    fn a_caller_polls_as_long_as_its_last_waker_allows_and_loses_no_wake_up() {
        assert_eq!(limit_after_answers_of(Duration::from_micros(200), 200), 200);
        assert_eq!(wait_on_this_thread(Some(Duration::from_micros(10)), |_| Poll::<()>::Pending), None);
        assert_eq!(limit_after_answers_of(spin::DEFAULT, 2), 0);
    }
}
