//! A shard's inbox: a bounded request queue with a waker, to which an application's handles can send from any thread.
//!
//! Handles push their requests into a buffer under a lock. The shard swaps that buffer for an empty one, so it takes
//! the lock only once for all requests that have arrived. Requests that are still queued when the shard stops are
//! rejected.
//!
//! While a shard cannot start another WAL write, it lets small appends accumulate, so that they wake it only in groups.
//! Otherwise the shard would run an event-loop tick, and contend for the lock, for every few appends.

use crate::mailbox::archive::{ArchiveMailbox, ShardLink};
use crate::mailbox::handle_counters::Caller;
use crate::mailbox::lifecycle::Lifecycle;
use crate::mailbox::metrics::SharedMetrics;
use crate::mailbox::reply_to::{QueuedRequest, ReplyTo};
use crate::mailbox::response::Responder;
use crate::request::{ErrorKind, Request, RequestError, RequestKind, UnavailableReason, Write};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tidelog_io::Waker;
use tidelog_protocol::COALESCED_RECORD_BYTES_MAX;
use tidelog_types::PartitionId;

/// The state that the handles share with the shard.
#[derive(Debug, Default)]
pub(super) struct SharedQueue {
    buffer: Mutex<Buffer>,
    /// The number of requests in the buffer. It is written under the lock, but the shard reads it without the lock.
    pub(super) queued: AtomicUsize,
    /// The number of requests that the shard has swapped out but left for a later tick. It only increases under the
    /// lock.
    pub(super) unprocessed: AtomicUsize,
    /// The number of small appends that may accumulate without a wake-up. Senders read it under the lock.
    pub(super) wake_threshold: AtomicUsize,
    /// What has happened to reads since the shard last checked: [`READS_CANCELLED`] and [`READS_ARCHIVED`].
    pub(super) read_events: AtomicU8,
    pub(super) archive: ArchiveMailbox,
}

/// The flag that says that a caller has dropped (cancelled) a read.
pub(crate) const READS_CANCELLED: u8 = 1;
/// The flag that says that the archive has results.
pub(crate) const READS_ARCHIVED: u8 = 2;

#[derive(Debug, Default)]
pub(super) struct Buffer {
    pub(super) requests: VecDeque<QueuedRequest>,
    pub(super) is_closed: bool,
}

impl SharedQueue {
    #[inline]
    pub(super) fn lock(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the error for requests to a node that has stopped.
pub(super) fn stopped_error(lifecycle: &Lifecycle) -> RequestError {
    let reason = match lifecycle.outcome() {
        Some(Err(error)) => format!("the engine has stopped: {error}"),
        _ => "the engine is closed".into(),
    };
    RequestError::unavailable(UnavailableReason::Stopped, reason)
}

/// The sending end of a shard's inbox.
#[derive(Clone, Debug)]
pub(crate) struct Inbox {
    shared: Arc<SharedQueue>,
    capacity: usize,
    waker: Waker,
    lifecycle: Arc<Lifecycle>,
    metrics: Arc<SharedMetrics>,
}

/// How long a caller should wait before retrying a request that was rejected as busy.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(10);

impl Inbox {
    pub(super) fn new(
        shared: Arc<SharedQueue>,
        capacity: usize,
        waker: Waker,
        lifecycle: Arc<Lifecycle>,
        metrics: Arc<SharedMetrics>,
    ) -> Inbox {
        Inbox { shared, capacity, waker, lifecycle, metrics }
    }

    /// Queues a request without waking the shard, and returns whether the caller must wake it. The request fails as
    /// busy if the queue is full, and as *unavailable* if the shard has stopped.
    #[inline]
    pub(crate) fn enqueue(&self, request: Request, responder: Responder, caller: Caller) -> bool {
        let mut buffer = self.shared.lock();
        let is_closed = buffer.is_closed;
        if is_closed
            || buffer.requests.len() + self.shared.unprocessed.load(Ordering::Relaxed) >= self.capacity
        {
            drop(buffer);
            let error = if is_closed { self.stopped_error() } else { RequestError::busy(RETRY_AFTER) };
            self.metrics.count_rejection(caller, RequestKind::of(&request), ErrorKind::of(&error));
            // This runs on the requester's own thread, but the response may also be awaited on another thread.
            responder.fail(error);
            return false;
        }
        let partition = request.partition().unwrap_or(PartitionId::CORE);
        let is_small_append = matches!(&request, Request::Write(Write::Append { batch, .. }) if batch.payload().len() <= COALESCED_RECORD_BYTES_MAX);
        let reply_to = ReplyTo::Local(responder, caller.into());
        buffer.requests.push_back(QueuedRequest::new(reply_to, partition, request));
        self.shared.queued.store(buffer.requests.len(), Ordering::Relaxed);
        // The threshold is capped, so that the shard is woken well before the accumulated appends fill the queue.
        !is_small_append
            || buffer.requests.len()
                > self.shared.wake_threshold.load(Ordering::Relaxed).min(self.capacity / 4)
    }

    /// The metrics that the shard has published.
    pub(crate) fn metrics(&self) -> &SharedMetrics {
        &self.metrics
    }

    /// The waker that [`Self::wake`] wakes.
    pub(crate) fn waker(&self) -> &Waker {
        &self.waker
    }

    /// Notifies the shard that a caller has dropped a read.
    pub(crate) fn notify_cancelled_read(&self) {
        self.shared.read_events.fetch_or(READS_CANCELLED, Ordering::Release);
        self.wake();
    }

    pub(super) fn archive_link(&self) -> ShardLink {
        ShardLink { shared: Arc::clone(&self.shared), waker: self.waker.clone() }
    }

    /// Wakes the shard to process the queued requests.
    pub(crate) fn wake(&self) {
        self.waker.wake();
    }

    /// Requests that the shard stop, without waiting for it.
    pub(crate) fn stop(&self) {
        self.lifecycle.stop();
        self.waker.wake();
    }

    pub(crate) fn lifecycle(&self) -> &Arc<Lifecycle> {
        &self.lifecycle
    }

    /// Returns the error for requests to a node that has stopped.
    pub(crate) fn stopped_error(&self) -> RequestError {
        stopped_error(&self.lifecycle)
    }
}

/// The pending response to a request in a unit test.
#[cfg(test)]
pub(crate) struct TestResponse(tidelog_api::backend::ResponseQueue);

#[cfg(test)]
impl Inbox {
    /// Queues a request and wakes the shard.
    pub(crate) fn request(&self, request: Request) -> TestResponse {
        let responses = tidelog_api::backend::ResponseQueue::default();
        self.enqueue(request, responses.responder_for(0), Caller::Application);
        self.wake();
        TestResponse(responses)
    }
}

#[cfg(test)]
impl TestResponse {
    pub(crate) fn wait(mut self) -> crate::request::Response {
        tidelog_io::wait_on_this_thread(None, |cx| self.poll(cx))
            .expect("a wait without a timeout returns a value")
    }

    pub(crate) fn poll(
        &mut self,
        cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<crate::request::Response> {
        let Some(completed) = self.0.take_or_register(cx) else { return std::task::Poll::Pending };
        completed.outcome.map_err(|error| error.rejection().cloned().unwrap_or(RequestError::Unknown)).into()
    }
}
