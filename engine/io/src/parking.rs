//! Waiting for a future on the current thread, without an executor.

use crate::sys;
use std::sync::Arc;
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
    UNPARK.with(|waker| f(&mut Context::from_waker(waker)))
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
    on_this_thread(|cx| {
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
                    std::thread::park_timeout(left);
                }
                _ => std::thread::park(),
            }
        }
    })
}

thread_local! {
    static UNPARK: Waker = Waker::from(Arc::new(Unpark(std::thread::current())));
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
    fn wake_by_ref(self: &Arc<Self>) {
        self.0.unpark();
    }
}
