//! [`Tasks`] is an executor for simulated time. It has no thread and no timers: its owner advances a clock, and then
//! calls [`Tasks::run`]. Only the tasks that have been woken are polled, in the order in which they were woken.

use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// A set of futures. Dropping it cancels them.
#[derive(Default)]
pub(crate) struct Tasks {
    futures: FuturesUnordered<LocalBoxFuture<'static, ()>>,
    is_woken: Arc<Flag>,
}

#[derive(Default)]
struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Flag>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Tasks {
    /// Adds a task, which the next call of [`Tasks::run`] polls for the first time.
    pub(crate) fn spawn(&mut self, task: impl Future<Output = ()> + 'static) {
        self.futures.push(Box::pin(task));
        self.is_woken.0.store(true, Ordering::Relaxed);
    }

    /// Polls the tasks until all of them wait. Returns whether any was polled.
    pub(crate) fn run(&mut self) -> bool {
        let mut has_polled = false;
        while self.is_woken.0.swap(false, Ordering::Relaxed) {
            has_polled = true;
            let waker = Waker::from(Arc::clone(&self.is_woken));
            while self.futures.poll_next_unpin(&mut Context::from_waker(&waker)) == Poll::Ready(Some(())) {}
        }
        has_polled
    }

    /// Whether all tasks have completed.
    pub(crate) fn is_empty(&self) -> bool {
        self.futures.is_empty()
    }
}
