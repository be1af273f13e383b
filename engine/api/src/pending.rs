//! [`Pending`]: a request in progress, as a future for any executor or a blocking wait without one.

use crate::Error;
use crate::answer::Answer;
use crate::own_thread::assert_may_wait;
use core::future::Future;
use core::pin::Pin;
use core::task::{Context, Poll, Waker};
use core::time::Duration;
use tidelog_protocol::{Reply, RequestError, UnavailableReason};

pub(crate) type ReplyMapper<T> = fn(Reply) -> Result<T, Error>;

/// The pending result of a call: a future that any executor can run or spawn. `.await` it, or [`Pending::wait`] for
/// it without an executor. Dropping it does not cancel a write. A call that takes several requests sends the later
/// ones only while it is awaited.
///
/// # Deadlines
/// [`Pending::wait_timeout`] gives up after a time; in an executor, its own time-out around the future does
/// the same. A passed deadline ends the wait, not the request:
///
/// - An append may still be carried out, or may have been: its outcome is [`Error::Unknown`]. An append in a session
///   can be sent again under the same sequence, and is in the log at most once.
/// - A read has no effect. One that nobody waits for is not read from the disk any more.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
/// use std::time::Duration;
/// use tidelog::Outcome;
/// let orders = engine.cluster().open_log("default").wait()?.partition(0);
/// match orders.append("two apples").wait_timeout(Duration::from_secs(2)) {
///     Ok(at) => println!("in the log at offsets {}", at.offsets),
///     Err(error) if error.outcome() == Outcome::Unknown => println!("perhaps in the log: read it to tell"),
///     Err(error) => println!("not in the log: {error}"),
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "nothing is known of the request's outcome before this is awaited"]
pub struct Pending<T> {
    source: PendingSource<T>,
    /// Makes the error for a wait whose time is up.
    late: fn(Duration) -> Error,
}

enum PendingSource<T> {
    Answer(Answer, ReplyMapper<T>),
    Steps(Pin<Box<dyn Future<Output = Result<T, Error>> + Send>>),
}

impl<T> core::fmt::Debug for Pending<T> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str("Pending")
    }
}

impl<T> Pending<T> {
    /// The result of one request.
    #[doc(hidden)]
    pub fn new(answer: Answer, map: ReplyMapper<T>) -> Pending<T> {
        Pending { source: PendingSource::Answer(answer, map), late: |_| RequestError::Unknown.into() }
    }

    /// The result of a sequence of steps. Nothing happens before the first poll.
    #[doc(hidden)]
    pub fn from_future(steps: impl Future<Output = Result<T, Error>> + Send + 'static) -> Pending<T> {
        let late = |time| Error::Unknown {
            why: format!("there was no answer within {time:?}, and the call may still take effect"),
        };
        Pending { source: PendingSource::Steps(Box::pin(steps)), late }
    }

    /// Sets the error for a wait whose time is up.
    #[doc(hidden)]
    pub fn with_timeout_error(self, late: fn(Duration) -> Error) -> Pending<T> {
        Pending { late, ..self }
    }

    /// Marks the request as one that writes nothing to the log.
    #[doc(hidden)]
    pub fn without_effect(self) -> Pending<T> {
        self.with_timeout_error(|time| {
            RequestError::unavailable(UnavailableReason::Late, format!("there was no answer within {time:?}"))
                .into()
        })
    }

    /// Blocks this thread until the result is there.
    ///
    /// # Errors
    /// The request's own; [`Error::Unknown`] if the engine went away without an answer.
    ///
    /// # Panics
    /// On a shard's own thread (in a state machine, in a waker), where it would wait for itself.
    pub fn wait(self) -> Result<T, Error> {
        self.wait_for(None)
    }

    /// Blocks this thread until the result is there, for `time_max` at most.
    ///
    /// # Errors
    /// As [`Self::wait`]. If the time is up: [`Error::Unknown`] for a request that may still take effect,
    /// [`RequestError::Unavailable`] for one that changes nothing.
    ///
    /// # Panics
    /// As [`Self::wait`].
    pub fn wait_timeout(self, time_max: Duration) -> Result<T, Error> {
        self.wait_for(Some(time_max))
    }

    fn wait_for(mut self, time_max: Option<Duration>) -> Result<T, Error> {
        assert_may_wait("Pending::wait");
        crate::waiting::wait(time_max, |cx| Pin::new(&mut self).poll(cx))
            .unwrap_or_else(|| Err((self.late)(time_max.unwrap_or_default())))
    }
}

impl<T: Send + 'static> Pending<T> {
    /// A result that is already known.
    pub(crate) fn ready(result: Result<T, Error>) -> Pending<T> {
        Pending::from_future(core::future::ready(result))
    }

    /// The result of a sequence of steps whose first request is sent at once.
    pub(crate) fn started(steps: impl Future<Output = Result<T, Error>> + Send + 'static) -> Pending<T> {
        let mut pending = Pending::from_future(steps);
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
            PendingSource::Answer(answer, map) => answer.poll(cx).map(|outcome| outcome.and_then(*map)),
            PendingSource::Steps(steps) => steps.as_mut().poll(cx),
        }
    }
}
