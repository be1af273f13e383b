//! Futures that wait for a change in the node's state: a leader becomes known, the node starts serving, or it stops.
//!
//! Any executor can run or spawn these futures. A thread without an executor calls `wait`, or `wait_timeout` to bound
//! the wait. A future that is dropped or times out leaves no waker registered.

use crate::api::backend::EmbeddedBackend;
use crate::mailbox::inbox::Inbox;
use crate::mailbox::lifecycle::Lifecycle;
use crate::mailbox::node_thread::assert_may_block;
use crate::model::error::Error;
use crate::request::{RequestError, UnavailableReason};
use atomic_waker::AtomicWaker;
use core::pin::Pin;
use std::future::Future;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog_api::Pending;
use tidelog_io::wait_on_this_thread;
use tidelog_types::NodeId;

/// Waits until this node knows the leader of a partition.
pub(crate) fn wait_for_leader(replica: Arc<EmbeddedBackend>) -> Pending<NodeId> {
    let waker = Arc::<AtomicWaker>::default();
    let leadership = std::future::poll_fn(move |cx| {
        let lifecycle = replica.inbox.lifecycle();
        // Register before checking, so that a change in between is not missed.
        lifecycle.wake_on_change(&waker, cx);
        let leader = replica.watermarks.leadership().and_then(|leadership| leadership.leader);
        match (leader, lifecycle.outcome()) {
            (_, Some(_)) => Poll::Ready(Err(replica.inbox.stopped_error().into())),
            (Some(leader), None) => Poll::Ready(Ok(leader)),
            (None, None) => Poll::Pending,
        }
    });
    Pending::from_future(leadership).with_timeout_error(|timeout| {
        let reason = format!(
            "timed out after {timeout:?} waiting for the partition to have a leader: a majority of its nodes must be \
             running and connected"
        );
        RequestError::unavailable(UnavailableReason::TimedOut, reason).into()
    })
}

/// A future that completes when the node serves its log, from [`crate::Engine::wait_serving`]. It does not keep the
/// engine open.
#[must_use = "this does nothing unless it is awaited or wait() is called"]
pub struct WaitServing<F> {
    inbox: Inbox,
    waker: Arc<AtomicWaker>,
    on_waiting: F,
    /// The last reason for not serving that was passed to `on_waiting`.
    reason: Option<String>,
}

// No field is structurally pinned.
impl<F> Unpin for WaitServing<F> {}

impl<F: FnMut(&str)> WaitServing<F> {
    pub(crate) fn new(inbox: Inbox, on_waiting: F) -> WaitServing<F> {
        WaitServing { inbox, waker: Arc::default(), on_waiting, reason: None }
    }

    /// Blocks this thread until the node serves its log.
    ///
    /// # Errors
    /// [`RequestError::Unavailable`] if the node has stopped; [`crate::Engine::ended`] returns the reason.
    ///
    /// # Panics
    /// On a shard thread (in a state machine or a waker), where blocking would deadlock.
    pub fn wait(self) -> Result<(), tidelog_api::Error> {
        self.wait_timeout(Duration::MAX)
    }

    /// Blocks this thread until the node serves its log, for at most `timeout`.
    ///
    /// # Errors
    /// [`RequestError::Unavailable`] if the node does not serve its log by then, or has stopped.
    ///
    /// # Panics
    /// As [`Self::wait`].
    pub fn wait_timeout(mut self, timeout: Duration) -> Result<(), tidelog_api::Error> {
        assert_may_block("WaitServing::wait");
        wait_on_this_thread(Some(timeout), |cx| Pin::new(&mut self).poll(cx)).unwrap_or_else(|| {
            let reason = self.reason.as_deref().unwrap_or("the node is still starting");
            let reason =
                format!("timed out after {timeout:?} waiting for this node to serve its log: {reason}");
            Err(RequestError::unavailable(UnavailableReason::TimedOut, reason).into())
        })
    }
}

impl<F: FnMut(&str)> Future for WaitServing<F> {
    type Output = Result<(), tidelog_api::Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let WaitServing { inbox, waker, on_waiting, reason } = &mut *self;
        let lifecycle = inbox.lifecycle();
        // Register before checking, so that a change in between is not missed.
        lifecycle.wake_on_change(waker, cx);
        match (lifecycle.serving(), lifecycle.outcome()) {
            (_, Some(_)) => Poll::Ready(Err(inbox.stopped_error().into())),
            (Some(Ok(())), None) => Poll::Ready(Ok(())),
            (Some(Err(current_reason)), None) => {
                if reason.as_ref() != Some(&current_reason) {
                    on_waiting(&current_reason);
                    *reason = Some(current_reason);
                }
                Poll::Pending
            }
            (None, None) => Poll::Pending,
        }
    }
}

/// A future that completes when the node has stopped, from [`crate::Engine::ended`] or [`crate::Engine::close`]. It
/// does not keep the engine open.
#[derive(Debug)]
#[must_use = "this does nothing unless it is awaited or wait() is called"]
pub struct Ended {
    lifecycle: Arc<Lifecycle>,
    waker: Arc<AtomicWaker>,
}

impl Ended {
    pub(crate) fn new(lifecycle: Arc<Lifecycle>) -> Ended {
        Ended { lifecycle, waker: Arc::default() }
    }

    /// Blocks this thread until the node has stopped.
    ///
    /// # Errors
    /// The cause of the failure, if the node has failed. [`Error::OwnThread`] if called from a state machine or a
    /// waker, because the node's thread cannot wait for itself.
    pub fn wait(self) -> Result<(), Error> {
        self.lifecycle.wait()
    }

    /// Blocks this thread until the node has stopped, for at most `timeout`. Returns `None` on a timeout.
    ///
    /// # Panics
    /// On a shard thread (in a state machine or a waker), where blocking would deadlock.
    pub fn wait_timeout(mut self, timeout: Duration) -> Option<Result<(), Error>> {
        assert_may_block("Ended::wait_timeout");
        wait_on_this_thread(Some(timeout), |cx| Pin::new(&mut self).poll(cx))
    }
}

impl Future for Ended {
    /// The cause of the failure, if the node has failed.
    type Output = Result<(), Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.lifecycle.wake_on_change(&self.waker, cx);
        self.lifecycle.outcome().map_or(Poll::Pending, Poll::Ready)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mailbox::inbox_receiver::inbox;
    use std::sync::Mutex;
    use std::task::Waker;
    use tidelog_io::{BackEnd, IoOptions, open_back_end};

    #[test]
    fn wait_serving_reports_each_reason_once() {
        let io = open_back_end(BackEnd::Blocking, &IoOptions::small()).unwrap();
        let lifecycle = Arc::<Lifecycle>::default();
        let (inbox, _receiver) = inbox(1, io.waker(), Arc::clone(&lifecycle));
        let reported_reasons = Mutex::new(Vec::new());
        let wait_serving = || {
            WaitServing::new(inbox.clone(), |reason: &str| {
                reported_reasons.lock().unwrap().push(reason.to_owned())
            })
        };
        let mut waiting = wait_serving();
        let mut poll = || Pin::new(&mut waiting).poll(&mut Context::from_waker(Waker::noop()));
        assert!(poll().is_pending());
        for reason in ["not formed", "not formed", "refused"] {
            lifecycle.publish_serving(Err(reason.into()));
            assert!(poll().is_pending() && poll().is_pending());
        }
        assert_eq!(*reported_reasons.lock().unwrap(), ["not formed", "refused"]);
        let timeout_error = wait_serving().wait_timeout(Duration::from_millis(1)).unwrap_err();
        assert!(timeout_error.to_string().ends_with(": refused"), "{timeout_error}");

        std::thread::scope(|scope| {
            let waiter = scope.spawn(|| wait_serving().wait());
            lifecycle.publish_serving(Ok(()));
            waiter.join().unwrap().unwrap();
            assert_eq!(poll(), Poll::Ready(Ok(())));
            scope.spawn(|| lifecycle.finish(Ok(()))).join().unwrap();
        });
        let stopped_error = wait_serving().wait().unwrap_err();
        assert!(matches!(
            stopped_error.rejection(),
            Some(RequestError::Unavailable { reason: UnavailableReason::Stopped, .. })
        ));
    }
}
