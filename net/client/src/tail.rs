//! [`Tail`]: the records of a partition as they are committed.

use crate::{Client, ClientError, ClientRequest, Pending, Target};
use core::future::poll_fn;
use core::task::{Context, Poll};
use core::time::Duration;
use tidelog_io::wait_on_this_thread;
use tidelog_protocol::tail::{self, AsRefusal, Ask, From, TailError, TailEvent};
use tidelog_protocol::{InvalidReason, Level, Reply, Request, RequestError, Until};
use tidelog_types::{Index, PartitionId};

/// Most bytes of records that a node is asked for at a time.
const READ_BYTES_MAX: u32 = 1 << 20;
/// The time-out of a request, in addition to the node's wait for the next record.
const TIME: Duration = Duration::from_secs(10);
/// The staleness bound of a tail that may read from any node. It keeps the tail from waiting at an isolated node, which
/// would never get the next record.
const STALENESS: Duration = Duration::from_secs(5);

/// A stream of the committed records of a partition, which follows new commits: see [`Client::tail`].
#[derive(Debug)]
pub struct Tail(tail::Tail<Asking>);

#[derive(Debug)]
struct Asking {
    client: Client,
    target: Target,
    /// The time-out of a request, if the program has set one.
    time: Option<Duration>,
}

impl AsRefusal for ClientError {
    fn as_refusal(&self) -> Option<&RequestError> {
        match self {
            ClientError::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }

    fn mismatched(why: String) -> ClientError {
        ClientError::Refused(RequestError::invalid(InvalidReason::Other, why))
    }
}

impl Ask for Asking {
    type Error = ClientError;
    type Answer = Pending<Reply>;

    fn ask(&mut self, mut request: Request) -> Pending<Reply> {
        let waits = match &mut request {
            Request::Read { wait_policy, level, .. } if wait_policy.until != Until::Fresh => {
                if self.target == Target::Leader {
                    (*level, wait_policy.time) = (Level::Stale(STALENESS), wait_policy.time.min(STALENESS));
                }
                Some(wait_policy.time.saturating_add(self.time.unwrap_or(TIME)))
            }
            _ => self.time,
        };
        let request = ClientRequest { timeout: waits, ..ClientRequest::new(request).at(self.target.clone()) };
        self.client.request(request)
    }
}

impl Tail {
    pub(crate) fn new(client: Client, partition: PartitionId, from: From, target: Target) -> Tail {
        Tail(tail::Tail::new(Asking { client, target, time: None }, partition, from, READ_BYTES_MAX))
    }

    /// Lets each request of the tail take this long before it fails. A request that waits for the next record has up to
    /// 20 s more.
    #[must_use]
    pub fn within(mut self, time: Duration) -> Tail {
        self.0.asker().time = Some(time);
        self
    }

    /// Returns the index at which the tail continues.
    pub fn position(&self) -> Index {
        self.0.position()
    }

    /// Waits for the next item. Dropping the future loses nothing.
    ///
    /// # Errors
    /// [`TailError::Lagged`] if the log does not have the next record any more; [`TailError::Failed`] if no node
    /// has answered in time. The tail can be asked again after both.
    pub async fn next(&mut self) -> Result<TailEvent, TailError<ClientError>> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Polls for the next item.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<TailEvent, TailError<ClientError>>> {
        self.0.poll_next(cx)
    }
}

impl IntoIterator for Tail {
    type Item = Result<TailEvent, TailError<ClientError>>;
    type IntoIter = BlockingTail;

    /// Returns an endless iterator that blocks its thread until the next item arrives.
    fn into_iter(self) -> BlockingTail {
        BlockingTail(self)
    }
}

/// A [`Tail`] without an executor.
#[derive(Debug)]
pub struct BlockingTail(Tail);

impl Iterator for BlockingTail {
    type Item = Result<TailEvent, TailError<ClientError>>;

    fn next(&mut self) -> Option<Self::Item> {
        wait_on_this_thread(None, |cx| self.0.poll_next(cx))
    }
}
