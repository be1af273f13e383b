//! [`Tail`]: the records of a partition as they are committed.

use crate::api::partition::{Partition, READ_TIME};
use crate::mailbox::pending::Pending;
use crate::request::tail::{self, Ask, From, TailError, TailEvent};
use crate::request::{Reply, Request, RequestError, WaitPolicy};
use std::future::poll_fn;
use std::task::{Context, Poll};
use tidelog_types::Index;
use tidelog_types::limits::APPEND_BYTES_MAX;

/// A stream of a partition's committed records from a given start, including each new record when it commits. See
/// [`Partition::tail`].
#[derive(Debug)]
pub struct Tail(tail::Tail<Partition>);

impl Ask for Partition {
    type Error = RequestError;
    type Answer = Pending<Reply>;

    fn ask(&mut self, mut request: Request) -> Pending<Reply> {
        if let Request::Read { wait_policy, .. } = &mut request
            && *wait_policy == WaitPolicy::NONE
        {
            *wait_policy = WaitPolicy::of(READ_TIME);
        }
        self.request(request, |response| response).without_effect()
    }
}

impl Tail {
    pub(super) fn new(partition: Partition, from: From) -> Tail {
        let id = partition.id();
        Tail(tail::Tail::new(partition, id, from, APPEND_BYTES_MAX as u32))
    }

    /// The index at which the tail continues.
    pub fn position(&self) -> Index {
        self.0.position()
    }

    /// Waits for the next item. Dropping the future loses nothing.
    ///
    /// # Errors
    /// [`TailError::Lagged`] if the log does not have the next record any more; [`TailError::Failed`] if the node
    /// cannot serve it now. The tail can be asked again after both.
    pub async fn next(&mut self) -> Result<TailEvent, TailError<RequestError>> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Polls for the next item.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<TailEvent, TailError<RequestError>>> {
        self.0.poll_next(cx)
    }
}

impl IntoIterator for Tail {
    type Item = Result<TailEvent, TailError<RequestError>>;
    type IntoIter = BlockingTail;

    /// Returns an endless iterator that blocks its thread until the next item is available.
    fn into_iter(self) -> BlockingTail {
        BlockingTail(self)
    }
}

/// A [`Tail`] without an executor.
#[derive(Debug)]
pub struct BlockingTail(Tail);

impl Iterator for BlockingTail {
    type Item = Result<TailEvent, TailError<RequestError>>;

    /// # Panics
    /// On a shard's own thread (in a state machine, in a waker), where it would wait for itself.
    fn next(&mut self) -> Option<Self::Item> {
        crate::mailbox::own_thread::assert_may_wait("a tail");
        tidelog_io::wait_on_this_thread(None, |cx| self.0.poll_next(cx))
    }
}
