//! A request in progress: a future for any executor, or a blocking wait without one.

use crate::mailbox::answer::Answer;
use crate::request::{Appended, InvalidReason, Reply, RequestError, Response, UnavailableReason};
use core::future::Future;
use core::pin::Pin;
use core::task::{Context, Poll};
use core::time::Duration;

type Map<T> = fn(Response) -> Result<T, RequestError>;

/// The pending answer to a request: a future that any executor can run or spawn. `.await` it, or [`Pending::wait`] for
/// it without an executor. Dropping it does not cancel the request.
///
/// # Deadlines
/// [`Pending::wait_timeout`] gives up after a time; in an executor, its own time-out around the future does
/// the same. A passed deadline ends the wait, not the request:
///
/// - An append may still be carried out, or may have been: its outcome is *unknown*
///   ([`RequestError::Unknown`]). An append in a session can be sent again under the same sequence, and is in
///   the log at most once.
/// - A read has no effect. One that nobody waits for is not read from the disk any more.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use tidelog::{Engine, Outcome, config::Config};
/// # let dir = tempfile::tempdir()?;
/// let engine = Engine::open(Config::single(dir.path()))?;
/// let orders = engine.partition(b"orders");
/// match orders.append("two apples").wait_timeout(Duration::from_secs(2)) {
///     Ok(at) => println!("in the log at {}", at.index),
///     Err(error) if error.outcome() == Outcome::Unknown => println!("perhaps in the log: read it to tell"),
///     Err(error) => println!("not in the log: {error}"),
/// }
/// engine.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "nothing is known of the request's outcome before this is awaited"]
#[derive(Debug)]
pub struct Pending<T> {
    answer: Answer,
    map: Map<T>,
    /// Whether the request may change anything.
    has_effect: bool,
}

impl<T> Pending<T> {
    pub(crate) fn new(answer: Answer, map: Map<T>) -> Pending<T> {
        Pending { answer, map, has_effect: true }
    }

    /// Marks the request as one that writes nothing to the log.
    pub(crate) fn without_effect(self) -> Pending<T> {
        Pending { has_effect: false, ..self }
    }

    /// Blocks this thread until the answer is there.
    ///
    /// # Errors
    /// The request's own; [`RequestError::Unknown`] if the engine went away without an answer.
    ///
    /// # Panics
    /// On a shard's own thread (in a state machine, in a waker), where it would wait for itself.
    pub fn wait(self) -> Result<T, RequestError> {
        (self.map)(self.answer.wait())
    }

    /// Blocks this thread until the answer is there, for `time_max` at most.
    ///
    /// # Errors
    /// As [`Self::wait`]. If the time is up: [`RequestError::Unknown`] for a request that may still take
    /// effect, [`RequestError::Unavailable`] for one that changes nothing.
    ///
    /// # Panics
    /// As [`Self::wait`].
    pub fn wait_timeout(self, time_max: Duration) -> Result<T, RequestError> {
        (self.map)(self.answer.wait_timeout(time_max).unwrap_or_else(|| {
            Err(match self.has_effect {
                true => RequestError::Unknown,
                false => RequestError::unavailable(
                    UnavailableReason::Late,
                    format!("there was no answer within {time_max:?}"),
                ),
            })
        }))
    }
}

impl<T> Future for Pending<T> {
    type Output = Result<T, RequestError>;
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let map = self.map;
        self.answer.poll(cx).map(map)
    }
}

/// Converts the response to an append.
pub(crate) fn appended(response: Response) -> Result<Appended, RequestError> {
    match response? {
        Reply::Appended { position, result } => Ok(Appended::new(position, result)),
        _ => Err(mismatched()),
    }
}

pub(crate) fn mismatched() -> RequestError {
    RequestError::invalid(InvalidReason::Other, "the answer does not fit the request")
}
