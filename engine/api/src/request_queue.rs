//! Many appends of one thread or task, with answers in bulk.
//!
//! A future costs a wake-up for each append. A thread or task with many appends in flight, such as a
//! server that writes for its own clients, can take its answers in groups instead. The back-end wakes the caller once
//! for all available answers, and the caller wakes the back-end once for all appends before its next wait.

use crate::answer::Answers;
use crate::backend::{Backend, Via};
use crate::own_thread::assert_may_wait;
use crate::pending::ReplyMapper;
use crate::{Batch, Error, Partition};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog_io::Waker;
use tidelog_protocol::{Appended, Reply, Request};
use tidelog_types::{AppendOptions, Monotonic, SessionRef};

/// The maximum number of requests that one queue may have in flight.
const IN_FLIGHT_LIMIT: usize = 1 << 16;

/// The number of requests after which the back-end is woken without a flush, so that it can encode them while more
/// are appended.
const FLUSH_AT: usize = 32;

/// A completed request of a [`RequestQueue`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Completed<T = Appended> {
    /// The tag that the request was given.
    pub tag: u64,
    /// The result, or the error.
    pub outcome: Result<T, Error>,
    /// The time at which a client received the answer, or at which it was taken from an embedded node, on this
    /// machine's boot clock.
    pub at: Monotonic,
}

/// A queue for many appends of one thread or task, with answers in bulk. Made by
/// [`Cluster::request_queue`](crate::Cluster::request_queue). Dropping it cancels no append. It does not keep an engine
/// open.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
/// # let cluster = engine.cluster();
/// let orders = cluster.open_log("default").wait()?.partition(0);
/// let mut queue = cluster.request_queue(100);
/// for tag in 0..100 {
///     queue.append(&orders, tag, format!("order {tag}"))?;
/// }
/// let mut done = Vec::new();
/// while queue.in_flight() > 0 {
///     queue.wait(None, &mut done); // a task: queue.next(&mut done).await
/// }
/// assert!(done.len() == 100 && done.iter().all(|order| order.outcome.is_ok()));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct RequestQueue<T = Appended> {
    backend: Arc<dyn Backend>,
    answers: Answers,
    map: ReplyMapper<T>,
    in_flight: usize,
    in_flight_max: usize,
    unwoken: PendingWakeups,
}

/// The threads of the back-end that have got requests since the last flush.
#[derive(Debug, Default)]
struct PendingWakeups(Vec<BackendThread>);

#[derive(Debug)]
struct BackendThread {
    /// The address of the back-end's own waker, which tells the threads apart.
    address: usize,
    waker: Waker,
    requests: usize,
}

impl PendingWakeups {
    #[inline]
    fn add(&mut self, waker: &Waker) {
        let address = core::ptr::from_ref(waker).addr();
        let Some(thread) = self.0.iter_mut().find(|thread| thread.address == address) else {
            return self.0.push(BackendThread { address, waker: waker.clone(), requests: 1 });
        };
        thread.requests += 1;
        if thread.requests >= FLUSH_AT {
            thread.requests = 0;
            waker.wake();
        }
    }

    fn wake(&mut self) {
        self.0.drain(..).filter(|thread| thread.requests > 0).for_each(|thread| thread.waker.wake());
    }
}

impl<T> RequestQueue<T> {
    #[doc(hidden)]
    pub fn new(backend: Arc<dyn Backend>, in_flight_max: usize, map: ReplyMapper<T>) -> RequestQueue<T> {
        let in_flight_max = in_flight_max.clamp(1, IN_FLIGHT_LIMIT);
        let (answers, unwoken) = (Answers::default(), PendingWakeups::default());
        RequestQueue { backend, answers, map, in_flight: 0, in_flight_max, unwoken }
    }

    /// Appends a batch. `tag` identifies its answer. The batch may leave only at the next [`Self::flush`],
    /// [`Self::poll`] or [`Self::wait`].
    ///
    /// # Errors
    /// [`Error::Full`] if as many requests as the queue allows are in flight: take answers first. Other errors come
    /// as answers.
    pub fn append(&mut self, partition: &Partition, tag: u64, batch: impl Into<Batch>) -> Result<(), Error> {
        self.append_with(partition, AppendOptions::new(), tag, batch)
    }

    /// Appends a batch at most once under (session, sequence), as [`Partition::append_once`] does.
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

    /// Appends a batch under conditions, as [`Partition::append_with`] does.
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
        self.count()?;
        let request = Request::append_in_process(partition.id(), options, batch.into());
        if let Some(waker) =
            partition.backend().submit(request, partition.via(), self.answers.responder_for(tag))
        {
            self.unwoken.add(waker);
        }
        Ok(())
    }

    fn count(&mut self) -> Result<(), Error> {
        if self.in_flight == self.in_flight_max {
            return Err(Error::Full);
        }
        self.in_flight += 1;
        Ok(())
    }

    /// The number of requests whose answers have not been taken yet.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Sends the queued requests.
    pub fn flush(&mut self) {
        self.unwoken.wake();
    }

    /// Flushes, and adds the available answers to `done`. If there are none and requests are in flight, `cx` is woken
    /// when an answer arrives.
    pub fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<Completed<T>>) -> Poll<()> {
        self.flush();
        let before = done.len();
        if self.in_flight > 0 {
            let first = self.answers.take_or_wake(cx);
            self.take(first, done);
        }
        if done.len() > before || self.in_flight == 0 { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Flushes, waits without blocking the thread until there are answers, and adds them to `done`. Ready at
    /// once if nothing is in flight. No answer is lost if the future is dropped.
    pub async fn next(&mut self, done: &mut Vec<Completed<T>>) {
        std::future::poll_fn(|cx| self.poll(cx, done)).await;
    }

    /// Flushes, waits until there are answers, for `time_max` at most, and adds them to `done`. It returns
    /// without any only when the time is up, or if nothing is in flight.
    ///
    /// # Panics
    /// On a shard's own thread (in a state machine, in a waker), where it would wait for itself.
    pub fn wait(&mut self, time_max: Option<Duration>, done: &mut Vec<Completed<T>>) {
        assert_may_wait("RequestQueue::wait");
        // A spurious wake-up does not end the wait.
        crate::waiting::wait(time_max, |cx| self.poll(cx, done));
    }

    /// Moves `next` and all other available answers to `done`.
    fn take(&mut self, mut next: Option<Completed<Reply>>, done: &mut Vec<Completed<T>>) {
        let mut now = None;
        while let Some(Completed { tag, outcome, at }) = next {
            self.in_flight -= 1;
            let at =
                if at == Monotonic(0) { *now.get_or_insert_with(|| self.backend.clock().now()) } else { at };
            done.push(Completed { tag, outcome: outcome.and_then(self.map), at });
            next = self.answers.take();
        }
    }
}

impl RequestQueue<Reply> {
    /// Adds any request of the protocol; `tag` identifies its answer.
    ///
    /// # Errors
    /// As [`Self::append`].
    #[doc(hidden)]
    pub fn request(&mut self, tag: u64, request: impl Into<(Request, Via)>) -> Result<(), Error> {
        self.count()?;
        let (request, via) = request.into();
        if let Some(waker) = self.backend.submit(request, &via, self.answers.responder_for(tag)) {
            self.unwoken.add(waker);
        }
        Ok(())
    }
}

impl<T> Drop for RequestQueue<T> {
    fn drop(&mut self) {
        self.flush();
    }
}
