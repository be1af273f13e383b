//! [`Waiting`]: a wait that borrows its handle, such as the wait for the next item of a stream.

use crate::shard_thread::assert_may_block;
use core::pin::Pin;
use core::task::{Context, Poll};

/// A wait that is either awaited or blocked on with [`Waiting::wait`], like a [`Pending`](crate::Pending) result. Unlike
/// that, it may borrow the stream whose next item it waits for.
#[derive(Debug)]
#[must_use = "this does nothing unless it is awaited or wait() is called"]
pub struct Waiting<F>(F);

impl<F: Future + Unpin> Waiting<F> {
    /// Wraps a future.
    #[doc(hidden)]
    pub fn new(future: F) -> Waiting<F> {
        Waiting(future)
    }

    /// Blocks this thread until the result is available.
    ///
    /// # Panics
    /// On a thread of an embedded node, as in a state machine or a waker, where blocking would deadlock.
    pub fn wait(mut self) -> F::Output {
        assert_may_block("Waiting::wait");
        tidelog_io::wait_on_this_thread(None, |cx| Pin::new(&mut self.0).poll(cx))
            .expect("a wait without a timeout returns a value")
    }
}

impl<F: Future + Unpin> Future for Waiting<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        Pin::new(&mut self.0).poll(cx)
    }
}
