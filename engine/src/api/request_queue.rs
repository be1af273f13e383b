//! Many appends of one thread or task, with answers in bulk.
//!
//! A future costs an allocation and a wake-up for each record. A thread or task with many records in flight, such as a
//! server that writes for its own clients, can take its answers in groups instead. The shard wakes the caller once for
//! all available answers, and the caller wakes the shard once for all appends before its next wait.

use crate::api::partition::Partition;
use crate::mailbox::answer::{self, Answers};
use crate::mailbox::inboxes::Inboxes;
use crate::mailbox::pending::appended;
use crate::request::{Appended, Request, RequestError, Response};
use bytes::Bytes;
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog_types::{AppendOptions, SessionRef};

/// The maximum number of records that one queue may have in flight.
pub(crate) const IN_FLIGHT_LIMIT: usize = 1 << 16;

/// The number of records after which the shard is woken without a flush, so that it can encode them while more are
/// appended.
const FLUSH_AT: usize = 32;

/// A completed request of a [`RequestQueue`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Completed {
    /// The tag that the request was given.
    pub tag: u64,
    /// The record's position and result, or the error.
    pub outcome: Result<Appended, RequestError>,
}

/// A queue for many appends of one thread or task, with answers in bulk. Made by [`crate::Engine::request_queue`].
/// Dropping it cancels no append. It does not keep the engine open.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let mut config = tidelog::config::Config::single(dir.path());
/// # config.wal.segment_size = 16 << 20;
/// let engine = tidelog::Engine::open(config)?;
/// let orders = engine.partition(b"orders");
/// let mut queue = engine.request_queue(100);
/// for tag in 0..100 {
///     queue.append(&orders, tag, format!("order {tag}"))?;
/// }
/// let mut done = Vec::new();
/// while queue.in_flight() > 0 {
///     queue.wait(None, &mut done);
/// }
/// assert!(done.len() == 100 && done.iter().all(|order| order.outcome.is_ok()));
/// engine.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct RequestQueue {
    inboxes: Inboxes,
    answers: Answers,
    in_flight: usize,
    in_flight_max: usize,
    /// The number of records queued for each shard since it was last woken.
    unrung: Vec<usize>,
}

impl RequestQueue {
    pub(crate) fn new(inboxes: Inboxes, in_flight_max: usize) -> RequestQueue {
        let in_flight_max = in_flight_max.clamp(1, IN_FLIGHT_LIMIT);
        let unrung = vec![0; inboxes.len()];
        RequestQueue { inboxes, answers: answer::queue(in_flight_max), in_flight: 0, in_flight_max, unrung }
    }

    /// Appends a record. `tag` identifies its answer. The shard may see the record only at the next [`Self::flush`],
    /// [`Self::poll`] or [`Self::wait`].
    ///
    /// # Errors
    /// [`RequestError::Busy`] if as many records as the queue allows are in flight: take answers first.
    /// Other errors come as answers.
    pub fn append(
        &mut self,
        partition: &Partition,
        tag: u64,
        payload: impl Into<Bytes>,
    ) -> Result<(), RequestError> {
        self.append_with(partition, AppendOptions::new(), tag, payload)
    }

    /// Appends a record at most once under (session, sequence), as [`Partition::append_once`] does.
    ///
    /// # Errors
    /// As [`Self::append`].
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.partition(b"orders");
    /// use tidelog::{Sequence, SessionKey, SessionRef};
    /// let session = orders.open_session(SessionKey(7)).wait()?;
    /// let mut queue = engine.request_queue(100);
    /// for number in 1..=3 {
    ///     let once = SessionRef { session, sequence: Sequence(number) };
    ///     queue.append_once(&orders, once, number, format!("order {number}"))?;
    /// }
    /// let mut done = Vec::new();
    /// queue.wait(None, &mut done);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append_once(
        &mut self,
        partition: &Partition,
        session: SessionRef,
        tag: u64,
        payload: impl Into<Bytes>,
    ) -> Result<(), RequestError> {
        self.append_with(partition, AppendOptions::new().session(session), tag, payload)
    }

    /// Appends a record under conditions, as [`Partition::append_with`] does.
    ///
    /// # Errors
    /// As [`Self::append`].
    pub fn append_with(
        &mut self,
        partition: &Partition,
        options: AppendOptions,
        tag: u64,
        payload: impl Into<Bytes>,
    ) -> Result<(), RequestError> {
        let partition = partition.id();
        if self.in_flight == self.in_flight_max {
            return Err(RequestError::busy(Duration::ZERO));
        }
        self.in_flight += 1;
        let request = Request::append(partition, options, payload.into());
        let shard = self.inboxes.shard_of(partition);
        let inbox = self.inboxes.at(shard);
        let taken = inbox.hand_over(request, self.answers.asker(tag));
        if let Some(unrung) = self.unrung.get_mut(shard) {
            *unrung += usize::from(taken);
            if *unrung >= FLUSH_AT {
                *unrung = 0;
                inbox.ring();
            }
        }
        Ok(())
    }

    /// The number of records whose answers have not been taken yet.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Wakes the shards that have queued appends.
    pub fn flush(&mut self) {
        for (shard, unrung) in self.unrung.iter_mut().enumerate() {
            if std::mem::take(unrung) > 0 {
                self.inboxes.at(shard).ring();
            }
        }
    }

    /// Flushes, and adds the available answers to `done`. If there are none and records are in flight, `cx` is woken
    /// when an answer arrives.
    pub fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<Completed>) -> Poll<()> {
        self.flush();
        let before = done.len();
        self.take(self.answers.next(), done);
        if done.len() == before && self.in_flight > 0 {
            self.take(self.answers.next_or_wake(cx), done);
        }
        if done.len() > before || self.in_flight == 0 { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Flushes, waits without blocking the thread until there are answers, and adds them to `done`. Ready at
    /// once if nothing is in flight. No answer is lost if the future is dropped.
    pub async fn next(&mut self, done: &mut Vec<Completed>) {
        std::future::poll_fn(|cx| self.poll(cx, done)).await;
    }

    /// Flushes, waits until there are answers, for `time_max` at most, and adds them to `done`. It returns
    /// without any only when the time is up, or if nothing is in flight.
    ///
    /// # Panics
    /// On a shard's own thread (in a state machine, in a waker), where it would wait for itself.
    pub fn wait(&mut self, time_max: Option<Duration>, done: &mut Vec<Completed>) {
        crate::mailbox::own_thread::assert_may_wait("RequestQueue::wait");
        // A spurious wake-up does not end the wait.
        tidelog_io::wait_on_this_thread(time_max, |cx| self.poll(cx, done));
    }

    /// Moves `next` and all other available answers to `done`.
    fn take(&mut self, mut next: Option<(u64, Response)>, done: &mut Vec<Completed>) {
        while let Some((tag, response)) = next {
            self.in_flight -= 1;
            done.push(Completed { tag, outcome: appended(response) });
            next = self.answers.next();
        }
    }
}

impl Drop for RequestQueue {
    fn drop(&mut self) {
        self.flush();
    }
}
