//! A shard's inbox: a bounded request queue with a waker, which handles on any thread can send to (requirement R14).
//!
//! Handles push their requests into a buffer under a lock. The shard swaps that buffer for an empty one, so it takes
//! the lock only once for all requests that have arrived. Requests that are still queued when the shard stops are
//! rejected.
//!
//! While a shard cannot write, it lets small appends accumulate, so that they wake it only in groups. Otherwise the
//! shard would run an event-loop tick, and contend for the lock, for every few appends.

use crate::mailbox::lifecycle::Lifecycle;
use crate::mailbox::metrics::SharedMetrics;
use crate::mailbox::reply_to::{QueuedRequest, ReplyTo};
use crate::mailbox::response::Responder;
use crate::mailbox::shared_view::SharedView;
use crate::request::{Request, RequestError, UnavailableReason, Write};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tidelog_io::Waker;
use tidelog_protocol::COALESCED_RECORD_BYTES_MAX;
use tidelog_types::PartitionId;

/// The state that the handles share with the shard.
#[derive(Debug, Default)]
struct SharedQueue {
    buffer: Mutex<Buffer>,
    /// The length of the buffer. It is written under the lock.
    queued: AtomicUsize,
    /// The number of requests that the shard has swapped out but left for a later tick. It only increases under the
    /// lock.
    unprocessed: AtomicUsize,
    /// The number of small appends that may accumulate without a wake-up. Senders read it under the lock.
    wake_threshold: AtomicUsize,
    /// Whether a caller has dropped (cancelled) a read since the shard last checked.
    has_cancelled_read: AtomicBool,
}

#[derive(Debug, Default)]
struct Buffer {
    requests: VecDeque<QueuedRequest>,
    is_closed: bool,
}

impl SharedQueue {
    #[inline]
    fn lock(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The shard's end of the inbox. Dropping it rejects all queued requests.
#[derive(Debug, Default)]
pub struct InboxReceiver {
    shared: Arc<SharedQueue>,
    /// The remaining requests of the buffer that was last swapped out.
    received: VecDeque<QueuedRequest>,
    /// The threshold that was last published to the handles.
    wake_threshold: usize,
    pub(crate) lifecycle: Arc<Lifecycle>,
    /// Whether the shard runs on a thread of its own and may use worker threads.
    pub(crate) has_threads: bool,
    pub(crate) metrics: Arc<SharedMetrics>,
    /// The state shared between the shards, if the node has several.
    pub(crate) shared_view: Option<Arc<SharedView>>,
}

impl InboxReceiver {
    /// Creates a receiver without senders, for a shard that gets work only from its transport.
    pub fn detached() -> InboxReceiver {
        InboxReceiver::default()
    }

    /// Returns whether a caller has dropped a read since the last call.
    #[inline]
    pub(crate) fn take_cancelled_read(&self) -> bool {
        let flag = &self.shared.has_cancelled_read;
        flag.load(Ordering::Relaxed) && flag.swap(false, Ordering::Acquire)
    }

    /// Returns the oldest requests, for the shard to pop. The last call in a tick must be followed by
    /// [`Self::release_capacity`].
    #[inline]
    pub(crate) fn oldest(&mut self) -> &mut VecDeque<QueuedRequest> {
        if self.received.is_empty() && !self.is_empty() {
            let mut buffer = self.shared.lock();
            std::mem::swap(&mut self.received, &mut buffer.requests);
            self.shared.unprocessed.store(self.received.len(), Ordering::Relaxed);
            self.shared.queued.store(0, Ordering::Relaxed);
        }
        &mut self.received
    }

    /// Lets up to `appends` small appends accumulate without a wake-up. Unless `appends` is 0, something else must
    /// trigger a tick soon. The shard must call [`Self::needs_tick`] afterwards, before it sleeps.
    #[inline]
    pub(crate) fn set_wake_threshold(&mut self, appends: usize) {
        if appends != self.wake_threshold {
            // Holding the lock ensures that a handle either sees the lower threshold or has already counted its append.
            let _lock = (appends < self.wake_threshold).then(|| self.shared.lock());
            self.shared.wake_threshold.store(appends, Ordering::Relaxed);
            self.wake_threshold = appends;
        }
    }

    /// Whether requests need a tick now, even though no wake-up may arrive for them.
    #[inline]
    pub(crate) fn needs_tick(&self) -> bool {
        !self.received.is_empty() || self.len() > self.wake_threshold
    }

    /// Returns the capacity of the popped requests to the senders.
    pub(crate) fn release_capacity(&self) {
        self.shared.unprocessed.store(self.received.len(), Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of queued requests. A request is included at the latest by the time its wake-up arrives.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.received.len() + self.shared.queued.load(Ordering::Relaxed)
    }
}

impl Drop for InboxReceiver {
    /// Rejects the requests that the shard did not pop before it stopped. None of them was executed.
    fn drop(&mut self) {
        self.shared.lock().is_closed = true;
        while let Some(QueuedRequest { reply_to: ReplyTo::Local(responder), .. }) = self.oldest().pop_front()
        {
            responder.fail(stopped_error(&self.lifecycle));
        }
    }
}

/// Returns the error for requests to a node that has stopped.
fn stopped_error(lifecycle: &Lifecycle) -> RequestError {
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

pub(crate) fn inbox(capacity: usize, waker: Waker, lifecycle: Arc<Lifecycle>) -> (Inbox, InboxReceiver) {
    let mut receiver = InboxReceiver::detached();
    receiver.lifecycle = Arc::clone(&lifecycle);
    let (shared, metrics) = (Arc::clone(&receiver.shared), Arc::clone(&receiver.metrics));
    (Inbox { shared, capacity, waker, lifecycle, metrics }, receiver)
}

impl Inbox {
    /// Queues a request without waking the shard, and returns whether the caller must wake it. The request fails as
    /// *busy* if the queue is full, and as *unavailable* if the shard has stopped.
    #[inline]
    pub(crate) fn enqueue(&self, request: Request, responder: Responder) -> bool {
        let mut buffer = self.shared.lock();
        let is_closed = buffer.is_closed;
        if is_closed
            || buffer.requests.len() + self.shared.unprocessed.load(Ordering::Relaxed) >= self.capacity
        {
            drop(buffer);
            // This runs on the requester's own thread, but the response may also be awaited on another thread.
            responder.fail(if is_closed { self.stopped_error() } else { RequestError::busy(RETRY_AFTER) });
            return false;
        }
        let partition = request.partition().unwrap_or(PartitionId::CORE);
        let is_small = matches!(&request, Request::Write(Write::Append { batch, .. }) if batch.payload().len() <= COALESCED_RECORD_BYTES_MAX);
        buffer.requests.push_back(QueuedRequest::new(ReplyTo::Local(responder), partition, request));
        self.shared.queued.store(buffer.requests.len(), Ordering::Relaxed);
        !is_small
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
        self.shared.has_cancelled_read.store(true, Ordering::Release);
        self.wake();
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
        self.enqueue(request, responses.responder_for(0));
        self.wake();
        TestResponse(responses)
    }
}

#[cfg(test)]
impl TestResponse {
    pub(crate) fn wait(mut self) -> crate::request::Response {
        tidelog_io::wait_on_this_thread(None, |cx| self.poll(cx)).expect("there is no time limit")
    }

    pub(crate) fn poll(
        &mut self,
        cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<crate::request::Response> {
        let Some(completed) = self.0.take_or_register(cx) else { return std::task::Poll::Pending };
        completed.outcome.map_err(|error| error.rejection().cloned().unwrap_or(RequestError::Unknown)).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Admin;

    const REQUEST: Request = Request::Admin(Admin::AcceptTime);

    #[test]
    fn unprocessed_requests_count_against_capacity() {
        let (inbox, mut receiver) = inbox(3, Waker::new(|| {}), Arc::default());
        let fill = || (0..9).filter(|_| inbox.enqueue(REQUEST, tidelog_api::backend::channel().0)).count();
        assert_eq!(fill(), 3);
        receiver.oldest().pop_front().unwrap();
        receiver.release_capacity();
        assert_eq!((fill(), receiver.len()), (1, 3));
    }

    #[test]
    fn only_small_appends_defer_wakeup_and_none_is_missed() {
        let (inbox, mut receiver) = inbox(100, Waker::new(|| {}), Arc::default());
        let wakes = |request| inbox.enqueue(request, tidelog_api::backend::channel().0);
        let append = |bytes| Request::append(PartitionId(0), Default::default(), vec![0; bytes].into());
        receiver.set_wake_threshold(4);
        assert!(!wakes(append(1)) && !receiver.needs_tick());
        receiver.set_wake_threshold(0);
        assert!(receiver.needs_tick());
        receiver.set_wake_threshold(4);
        assert_eq!([REQUEST, append(5000), append(1), append(1)].map(wakes), [true, true, false, true]);
    }

    #[test]
    fn requests_racing_with_shutdown_are_rejected() {
        for _ in 0..200 {
            let (inbox, mut receiver) = inbox(100, Waker::new(|| {}), Arc::default());
            let [_, unprocessed] = [(); 2].map(|()| inbox.request(REQUEST));
            receiver.oldest().pop_front().unwrap();
            let shard = std::thread::spawn(move || drop(receiver));
            let racing = [(); 50].map(|()| inbox.request(REQUEST));
            shard.join().unwrap();
            for mut response in racing.into_iter().chain([unprocessed]) {
                let cx = &mut std::task::Context::from_waker(std::task::Waker::noop());
                assert_eq!(response.poll(cx), Err(inbox.stopped_error()).into());
            }
        }
    }
}
