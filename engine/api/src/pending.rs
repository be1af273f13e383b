//! [`Pending`]: a request in progress, which can be awaited on any executor or waited for by a blocking call.

use crate::Error;
use crate::append_group::GroupMember;
use crate::response::ResponseReceiver;
use crate::shard_thread::assert_may_block;
use core::future::Future;
use core::pin::Pin;
use core::task::{Context, Poll, Waker};
use core::time::Duration;
use tidelog_protocol::{Appended, Reply, RequestError, UnavailableReason};

/// Converts a node's reply to the result of a call.
pub(crate) type ReplyMapper<T> = fn(Reply) -> Result<T, Error>;

#[inline]
pub(crate) fn into_appended(reply: Reply) -> Result<Appended, Error> {
    match reply {
        Reply::Appended { offsets, position, results } => Ok(Appended::new(offsets, position, results)),
        _ => Err(Error::unexpected_reply()),
    }
}

/// The pending result of a call: a future that any executor can run or spawn. `.await` it, or block on it with
/// [`Pending::wait`] without an executor. Dropping it does not cancel a write. A call that consists of several requests
/// sends the later requests only while it is awaited.
///
/// # Deadlines
/// [`Pending::wait_timeout`] gives up after a timeout; on an executor, wrap the future in the executor's own timeout.
/// An expired deadline ends the wait, not the request:
///
/// - An append may still be executed, or may already have been: its outcome is [`Error::Unknown`]. An idempotent append
///   (one in a session) can be retried with the same sequence number, and is in the log at most once.
/// - A read has no effect. Once its caller has stopped waiting, it is no longer served from disk.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
/// use std::time::Duration;
/// use tidelog::Outcome;
/// let orders = engine.cluster().open_log("default").wait()?.partition(0);
/// match orders.append("two apples").wait_timeout(Duration::from_secs(2)) {
///     Ok(appended) => println!("in the log at offsets {}", appended.offsets),
///     Err(error) if error.outcome() == Outcome::Unknown => println!("perhaps in the log: read it to tell"),
///     Err(error) => println!("not in the log: {error}"),
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "the request's outcome is unknown until this is awaited"]
pub struct Pending<T> {
    source: PendingSource<T>,
    /// Builds the error for a wait that has timed out.
    timeout_error: fn(Duration) -> Error,
}

enum PendingSource<T> {
    /// The response to a single request.
    Response(ResponseReceiver, ReplyMapper<T>),
    /// The response to one of several appends in a request.
    Member(GroupMember, ReplyMapper<T>),
    /// A call that consists of several steps.
    Future(Pin<Box<dyn Future<Output = Result<T, Error>> + Send>>),
}

impl<T> core::fmt::Debug for Pending<T> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str("Pending")
    }
}

impl<T> Pending<T> {
    /// The result of one request.
    #[doc(hidden)]
    pub fn new(receiver: ResponseReceiver, map_reply: ReplyMapper<T>) -> Pending<T> {
        Pending {
            source: PendingSource::Response(receiver, map_reply),
            timeout_error: |_| RequestError::Unknown.into(),
        }
    }

    /// The result of a multi-step call. Nothing happens before the first poll.
    #[doc(hidden)]
    pub fn from_future(future: impl Future<Output = Result<T, Error>> + Send + 'static) -> Pending<T> {
        let timeout_error = |timeout| Error::Unknown {
            reason: format!("no response within {timeout:?}, but the request may still take effect"),
        };
        Pending { source: PendingSource::Future(Box::pin(future)), timeout_error }
    }

    /// Sets the error for a wait that has timed out.
    #[doc(hidden)]
    pub fn with_timeout_error(self, timeout_error: fn(Duration) -> Error) -> Pending<T> {
        Pending { timeout_error, ..self }
    }

    /// Marks the request as writing nothing to the log, so a timeout is reported as unavailability instead of an
    /// unknown outcome.
    #[doc(hidden)]
    pub fn read_only(self) -> Pending<T> {
        self.with_timeout_error(|timeout| {
            RequestError::unavailable(UnavailableReason::TimedOut, format!("no response within {timeout:?}"))
                .into()
        })
    }

    /// Blocks this thread until the result is available.
    ///
    /// # Errors
    /// Returns the request's error, or [`Error::Unknown`] if the engine stopped without responding.
    ///
    /// # Panics
    /// On a thread of an embedded node, as in a state machine or a waker, where blocking would deadlock.
    pub fn wait(self) -> Result<T, Error> {
        self.wait_for(None)
    }

    /// Blocks this thread until the result is available, for at most `timeout`.
    ///
    /// # Errors
    /// As [`Self::wait`]. On a timeout, returns [`Error::Unknown`] for a request that may still take effect, and
    /// [`RequestError::Unavailable`] for a request that changes nothing.
    ///
    /// # Panics
    /// As [`Self::wait`].
    pub fn wait_timeout(self, timeout: Duration) -> Result<T, Error> {
        self.wait_for(Some(timeout))
    }

    fn wait_for(mut self, timeout: Option<Duration>) -> Result<T, Error> {
        assert_may_block("Pending::wait");
        crate::blocking_wait::wait(timeout, |cx| Pin::new(&mut self).poll(cx))
            .unwrap_or_else(|| Err((self.timeout_error)(timeout.unwrap_or_default())))
    }
}

impl Pending<Appended> {
    /// Returns the future of an append that travels in one request with other appends.
    #[inline]
    pub(crate) fn appended(member: GroupMember) -> Pending<Appended> {
        let timeout_error = |_| RequestError::Unknown.into();
        Pending { source: PendingSource::Member(member, into_appended), timeout_error }
    }

    /// Returns the future of a writer's send, with another conversion of its reply.
    #[inline]
    pub(crate) fn with_mapper<T>(self, map_reply: ReplyMapper<T>) -> Pending<T> {
        let source = match self.source {
            PendingSource::Response(receiver, _) => PendingSource::Response(receiver, map_reply),
            PendingSource::Member(member, _) => PendingSource::Member(member, map_reply),
            PendingSource::Future(_) => unreachable!("a send is a single request"),
        };
        Pending { source, timeout_error: self.timeout_error }
    }
}

impl<T: Send + 'static> Pending<T> {
    /// A result that is already known.
    pub(crate) fn ready(result: Result<T, Error>) -> Pending<T> {
        Pending::from_future(core::future::ready(result))
    }

    /// The result of a multi-step call. The future is polled once, so that its first request is sent immediately.
    pub(crate) fn start(future: impl Future<Output = Result<T, Error>> + Send + 'static) -> Pending<T> {
        let mut pending = Pending::from_future(future);
        match Pin::new(&mut pending).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => Pending::ready(result),
            Poll::Pending => pending,
        }
    }
}

impl<T> Future for Pending<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.source {
            PendingSource::Response(receiver, map_reply) => {
                receiver.poll(cx).map(|outcome| outcome.and_then(*map_reply))
            }
            PendingSource::Member(member, map_reply) => {
                member.poll(cx).map(|outcome| outcome.and_then(*map_reply))
            }
            PendingSource::Future(future) => future.as_mut().poll(cx),
        }
    }
}
