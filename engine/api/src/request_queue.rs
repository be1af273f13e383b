//! Pipelining of many appends from one thread or task, with responses delivered in bulk.
//!
//! A future per append costs a wake-up per append. A thread or task with many appends in flight, such as a server that
//! writes on behalf of its own clients, can take its responses in groups instead. The backend (the embedded node or the
//! network client) wakes the caller once for all available responses, and the caller wakes the backend once for all
//! appends that it queued before its next wait.

use crate::Waiting;
use crate::backend::{Backend, SendOptions};
use crate::pending::ReplyMapper;
use crate::response::{Completed, ResponseQueue};
use crate::shard_thread::assert_may_block;
use crate::{Batch, Error, Partition};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog_io::Waker;
use tidelog_protocol::{Appended, Reply, Request};
use tidelog_types::{AppendOptions, Monotonic, SessionRef};

/// The maximum number of requests that one queue may have in flight.
const IN_FLIGHT_LIMIT: usize = 1 << 16;

/// The number of requests after which the backend is woken even without a flush, so that it can encode them while more
/// are being appended.
const AUTO_FLUSH_REQUESTS: usize = 32;

/// A queue that pipelines many appends of one thread or task, and delivers their responses in bulk. Created by
/// [`Cluster::request_queue`](crate::Cluster::request_queue). Dropping it does not cancel any append. It does not keep
/// an engine open.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
/// # let cluster = engine.cluster();
/// let orders = cluster.open_log("default").wait()?.partition(0);
/// let mut queue = cluster.request_queue(100);
/// for tag in 0..100 {
///     queue.append(&orders, tag, format!("order {tag}"))?;
/// }
/// let mut completed = Vec::new();
/// while queue.in_flight() > 0 {
///     queue.wait(None, &mut completed); // in async code: queue.next(&mut completed).await
/// }
/// assert!(completed.len() == 100 && completed.iter().all(|order| order.outcome.is_ok()));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct RequestQueue<T = Appended> {
    backend: Arc<dyn Backend>,
    responses: ResponseQueue,
    map_reply: ReplyMapper<T>,
    in_flight: usize,
    in_flight_max: usize,
    pending_wakeups: PendingWakeups,
}

/// The backend threads that have received requests since the last flush.
#[derive(Debug, Default)]
struct PendingWakeups(Vec<BackendThread>);

#[derive(Debug)]
struct BackendThread {
    /// The address of the thread's waker inside the backend, which identifies the thread.
    waker_address: usize,
    waker: Waker,
    /// The number of requests that the thread has received since it was last woken.
    unflushed_requests: usize,
}

impl PendingWakeups {
    /// Records a request for the thread of `waker`, and wakes that thread if enough requests have accumulated.
    #[inline]
    fn add(&mut self, waker: &Waker) {
        let waker_address = core::ptr::from_ref(waker).addr();
        let Some(thread) = self.0.iter_mut().find(|thread| thread.waker_address == waker_address) else {
            return self.0.push(BackendThread { waker_address, waker: waker.clone(), unflushed_requests: 1 });
        };
        thread.unflushed_requests += 1;
        if thread.unflushed_requests >= AUTO_FLUSH_REQUESTS {
            thread.unflushed_requests = 0;
            waker.wake();
        }
    }

    /// Wakes every thread that has unflushed requests.
    fn wake(&mut self) {
        self.0
            .drain(..)
            .filter(|thread| thread.unflushed_requests > 0)
            .for_each(|thread| thread.waker.wake());
    }
}

impl<T> RequestQueue<T> {
    #[doc(hidden)]
    pub fn new(
        backend: Arc<dyn Backend>,
        in_flight_max: usize,
        map_reply: ReplyMapper<T>,
    ) -> RequestQueue<T> {
        let in_flight_max = in_flight_max.clamp(1, IN_FLIGHT_LIMIT);
        let responses = ResponseQueue::default();
        let pending_wakeups = PendingWakeups::default();
        RequestQueue { backend, responses, map_reply, in_flight: 0, in_flight_max, pending_wakeups }
    }

    /// Appends a batch. `tag` identifies its response. The batch may not be sent until the next [`Self::flush`],
    /// [`Self::poll`] or [`Self::wait`].
    ///
    /// # Errors
    /// [`Error::Full`] if the queue has reached its limit of requests in flight; take responses first. All other errors
    /// are delivered as responses.
    pub fn append(&mut self, partition: &Partition, tag: u64, batch: impl Into<Batch>) -> Result<(), Error> {
        self.append_with(partition, AppendOptions::new(), tag, batch)
    }

    /// Appends a batch idempotently, at most once per (session, sequence), as [`Partition::append_once`] does.
    ///
    /// # Errors
    /// As [`Self::append`].
    pub fn append_once(
        &mut self,
        partition: &Partition,
        session: SessionRef,
        tag: u64,
        batch: impl Into<Batch>,
    ) -> Result<(), Error> {
        self.append_with(partition, AppendOptions::new().session(session), tag, batch)
    }

    /// Appends a batch conditionally, as [`Partition::append_with`] does.
    ///
    /// # Errors
    /// As [`Self::append`].
    pub fn append_with(
        &mut self,
        partition: &Partition,
        options: AppendOptions,
        tag: u64,
        batch: impl Into<Batch>,
    ) -> Result<(), Error> {
        self.reserve_slot()?;
        let request = Request::append_in_process(partition.id(), options, batch.into());
        if let Some(waker) =
            partition.backend().submit(request, partition.send_options(), self.responses.responder_for(tag))
        {
            self.pending_wakeups.add(waker);
        }
        Ok(())
    }

    /// Counts one more request as in flight, or fails if the limit is reached.
    fn reserve_slot(&mut self) -> Result<(), Error> {
        if self.in_flight == self.in_flight_max {
            return Err(Error::Full);
        }
        self.in_flight += 1;
        Ok(())
    }

    /// The number of requests whose responses have not been taken yet.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Sends the queued requests.
    pub fn flush(&mut self) {
        self.pending_wakeups.wake();
    }

    /// Flushes, and adds the available responses to `completed`. If there are none and requests are in flight, `cx` is
    /// woken when a response arrives.
    pub fn poll(&mut self, cx: &mut Context<'_>, completed: &mut Vec<Completed<T>>) -> Poll<()> {
        self.flush();
        let len_before = completed.len();
        if self.in_flight > 0 {
            let first_response = self.responses.take_or_register(cx);
            self.drain_responses(first_response, completed);
        }
        if completed.len() > len_before || self.in_flight == 0 { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Flushes, waits until there are responses, and adds them to `completed`. Returns immediately if
    /// nothing is in flight. This is cancel safe: dropping the future loses no response.
    pub fn next(&mut self, completed: &mut Vec<Completed<T>>) -> Waiting<impl Future<Output = ()> + Unpin> {
        Waiting::new(std::future::poll_fn(move |cx| self.poll(cx, completed)))
    }

    /// Flushes, blocks for at most `timeout` until there are responses, and adds them to `completed`. It returns
    /// without a response only on a timeout, or if nothing is in flight.
    ///
    /// # Panics
    /// On a thread of an embedded node, as in a state machine or a waker, where blocking would deadlock.
    pub fn wait(&mut self, timeout: Option<Duration>, completed: &mut Vec<Completed<T>>) {
        assert_may_block("RequestQueue::wait");
        // A spurious wake-up does not end the wait.
        crate::blocking_wait::wait(timeout, |cx| self.poll(cx, completed));
    }

    /// Moves `next_response` and all other available responses to `completed`.
    fn drain_responses(
        &mut self,
        mut next_response: Option<Completed<Reply>>,
        completed: &mut Vec<Completed<T>>,
    ) {
        let mut now = None;
        while let Some(Completed { tag, outcome, at: arrived_at }) = next_response {
            self.in_flight -= 1;
            // An embedded node leaves the time at zero. Read the clock once for all such responses.
            let arrived_at = if arrived_at == Monotonic(0) {
                *now.get_or_insert_with(|| self.backend.clock().now())
            } else {
                arrived_at
            };
            completed.push(Completed { tag, outcome: outcome.and_then(self.map_reply), at: arrived_at });
            next_response = self.responses.take();
        }
    }
}

impl RequestQueue<Reply> {
    /// Queues a raw protocol request. `tag` identifies its response.
    ///
    /// # Errors
    /// As [`Self::append`].
    #[doc(hidden)]
    pub fn request(&mut self, tag: u64, request: impl Into<(Request, SendOptions)>) -> Result<(), Error> {
        self.reserve_slot()?;
        let (request, send_options) = request.into();
        if let Some(waker) = self.backend.submit(request, &send_options, self.responses.responder_for(tag)) {
            self.pending_wakeups.add(waker);
        }
        Ok(())
    }
}

impl<T> Drop for RequestQueue<T> {
    fn drop(&mut self) {
        self.flush();
    }
}
