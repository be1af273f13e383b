//! Many requests of one thread or task, with results in bulk.

use crate::worker::{Command, Shared};
use crate::{ClientError, ClientRequest};
use bytes::Bytes;
use core::future::Future;
use core::pin::pin;
use core::task::{Context, Poll};
use core::time::Duration;
use futures_channel::mpsc::{UnboundedReceiver, unbounded};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidelog_io::wait_on_this_thread;
use tidelog_protocol::Reply;
use tidelog_types::{Monotonic, PartitionId, SessionRef};

/// The result of a request of a [`RequestQueue`].
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct Completed {
    /// The tag that the request was given.
    pub tag: u64,
    /// The reply, or the error.
    pub outcome: Result<Reply, ClientError>,
    /// The time at which the client received it, on this machine's boot clock.
    pub at: Monotonic,
}

/// Many requests at a time, from [`Client::request_queue`](crate::Client::request_queue). They leave in
/// batches, and the result of each comes back exactly once.
///
/// A queue belongs to one thread or task. A client may have several.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
/// # let address = node.ready().address.expect("it listens");
/// use tidelog_client::{Client, ClientOptions};
/// use tidelog_types::PartitionId;
/// let client = Client::connect(ClientOptions::new(vec![address]))?;
/// let mut queue = client.request_queue();
/// for tag in 0..100 {
///     queue.append(PartitionId(0), tag, format!("order {tag}"))?;
/// }
/// let mut done = Vec::new();
/// while queue.in_flight() > 0 {
///     queue.wait(None, &mut done); // a task: queue.next(&mut done).await
/// }
/// assert!(done.len() == 100 && done.iter().all(|order| order.outcome.is_ok()));
/// # drop((queue, client));
/// # node.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct RequestQueue {
    shared: Arc<Shared>,
    id: u64,
    results: UnboundedReceiver<Vec<Completed>>,
    batch: Vec<(u64, ClientRequest)>,
    in_flight: usize,
    in_flight_max: usize,
}

impl RequestQueue {
    pub(crate) fn new(shared: Arc<Shared>, in_flight_max: usize) -> RequestQueue {
        let id = shared.queues.fetch_add(1, Ordering::Relaxed);
        let (sink, results) = unbounded();
        shared.send(Command::Open(id, sink));
        RequestQueue { shared, id, results, batch: Vec::new(), in_flight: 0, in_flight_max }
    }

    /// Appends a record, as [`Client::append`](crate::Client::append) does; `tag` names it in its result.
    ///
    /// # Errors
    /// As [`Self::request`].
    pub fn append(
        &mut self,
        partition: PartitionId,
        tag: u64,
        payload: impl Into<Bytes>,
    ) -> Result<(), ClientError> {
        self.request(tag, ClientRequest::append(partition, payload))
    }

    /// Appends a record at most once, as [`Client::append_once`](crate::Client::append_once) does.
    ///
    /// # Errors
    /// As [`Self::request`].
    pub fn append_once(
        &mut self,
        partition: PartitionId,
        session: SessionRef,
        tag: u64,
        payload: impl Into<Bytes>,
    ) -> Result<(), ClientError> {
        self.request(tag, ClientRequest::append_once(partition, session, payload))
    }

    /// Adds a request to the batch; `tag` names it in its result. The batch is sent by the next
    /// [`Self::flush`], [`Self::poll`] or [`Self::wait`].
    ///
    /// # Errors
    /// [`ClientError::Full`] if as much is in flight as the client's options allow: take results first. Other
    /// errors come as results.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
    /// # let address = node.ready().address.expect("it listens");
    /// # let client = tidelog_client::Client::connect(tidelog_client::ClientOptions::new(vec![address]))?;
    /// use tidelog_client::{ClientRequest, Target};
    /// let mut queue = client.request_queue();
    /// queue.request(1, ClientRequest::status(Target::Address(address.into())))?;
    /// let mut done = Vec::new();
    /// queue.wait(None, &mut done);
    /// assert_eq!(done[0].tag, 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn request(&mut self, tag: u64, request: ClientRequest) -> Result<(), ClientError> {
        if self.in_flight >= self.in_flight_max {
            return Err(ClientError::Full);
        }
        self.in_flight += 1;
        self.batch.push((tag, request));
        Ok(())
    }

    /// Requests whose results were not taken yet.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Sends the batch.
    pub fn flush(&mut self) {
        if !self.batch.is_empty() {
            self.shared.send(Command::Many(self.id, std::mem::take(&mut self.batch)));
        }
    }

    /// Sends the batch, and adds the available results to `done`. If there are none and requests are in flight, `cx` is
    /// woken when results arrive.
    pub fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<Completed>) -> Poll<()> {
        self.flush();
        let before = done.len();
        while self.in_flight > 0 {
            let mut batch = match self.results.try_recv() {
                Ok(batch) => batch,
                Err(_) if done.len() > before => break,
                Err(_) => match pin!(self.results.recv()).poll(cx) {
                    Poll::Ready(Ok(batch)) => batch,
                    // The client's thread has panicked.
                    Poll::Ready(Err(_)) => {
                        self.in_flight = 0;
                        break;
                    }
                    Poll::Pending => return Poll::Pending,
                },
            };
            self.in_flight -= batch.len();
            done.append(&mut batch);
        }
        Poll::Ready(())
    }

    /// Sends the batch, waits without blocking the thread until there are results, and adds them to `done`.
    /// Ready at once if nothing is in flight. No result is lost if the future is dropped.
    pub async fn next(&mut self, done: &mut Vec<Completed>) {
        core::future::poll_fn(|cx| self.poll(cx, done)).await;
    }

    /// Sends the batch, waits until there are results, for `time_max` at most, and adds them to `done`. It
    /// returns without any only when the time is up, or if nothing is in flight.
    pub fn wait(&mut self, time_max: Option<Duration>, done: &mut Vec<Completed>) {
        wait_on_this_thread(time_max, |cx| self.poll(cx, done));
    }
}

impl Drop for RequestQueue {
    fn drop(&mut self) {
        self.flush();
        self.shared.send(Command::Shut(self.id));
    }
}
