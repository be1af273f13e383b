//! The inbox of the shard: a bounded queue and a wake-up, for handles on any thread (R14).
//!
//! Requests that are still queued when the shard ends are refused. Queueing can race with that end. The shard
//! first announces that it takes no more requests, and then answers those in the queue. A handle first queues
//! its request, then looks for the announcement, and if it is there, answers the queue's requests itself.
//! Each request is found by one of the two, because both orders are sequentially consistent.

use crate::mailbox::answer::Responder;
use crate::mailbox::door::Door;
use crate::mailbox::life_cycle::LifeCycle;
use crate::mailbox::metrics::SharedMetrics;
use crate::mailbox::shared_view::SharedView;
use crate::request::{Request, RequestError, UnavailableReason};
use crossbeam_channel::{Receiver, Sender, TrySendError};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidelog_io::Waker;

/// A request from this process, with the handle for its answer.
#[derive(Debug)]
pub(crate) struct InboxCommand {
    pub(crate) request: Request,
    pub(crate) asker: Responder,
}

/// The shard's side of the queue. Dropping it answers what is queued.
#[derive(Debug)]
pub struct Commands {
    queue: Receiver<InboxCommand>,
    door: Arc<Door>,
    pub(crate) life_cycle: Arc<LifeCycle>,
    /// Whether a caller has dropped a read since the shard last looked.
    has_dropped: Arc<AtomicBool>,
    /// Whether the shard runs on a thread of its own and may use worker threads.
    pub(crate) has_threads: bool,
    pub(crate) metrics: Arc<SharedMetrics>,
    /// The state shared between the shards, if the node has several.
    pub(crate) shared_view: Option<Arc<SharedView>>,
}

impl Commands {
    /// Creates an empty queue, for a shard that gets work only from its transport.
    pub fn none() -> Commands {
        Commands {
            queue: crossbeam_channel::never(),
            door: Arc::new(Door::open()),
            life_cycle: Arc::default(),
            has_dropped: Arc::default(),
            has_threads: false,
            metrics: Arc::default(),
            shared_view: None,
        }
    }

    /// Whether a caller has dropped a read since the last call.
    pub(crate) fn take_dropped(&self) -> bool {
        self.has_dropped.load(Ordering::Relaxed) && self.has_dropped.swap(false, Ordering::Acquire)
    }

    #[inline]
    pub(crate) fn next(&self) -> Option<InboxCommand> {
        self.queue.try_recv().ok()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }
}

impl Drop for Commands {
    fn drop(&mut self) {
        self.door.shut();
        refuse_all(&self.queue, &self.life_cycle);
    }
}

/// Refuses the requests that the shard did not take before it ended. None of them was carried out.
fn refuse_all(queue: &Receiver<InboxCommand>, life_cycle: &LifeCycle) {
    while let Ok(InboxCommand { asker, .. }) = queue.try_recv() {
        asker.fail(ended(life_cycle));
    }
}

/// Returns the error for requests to a node that has ended.
fn ended(life_cycle: &LifeCycle) -> RequestError {
    let why = match life_cycle.outcome() {
        Some(Err(error)) => format!("the engine has stopped: {error}"),
        _ => "the engine is closed".into(),
    };
    RequestError::unavailable(UnavailableReason::Stopped, why)
}

/// The sending side.
#[derive(Clone, Debug)]
pub(crate) struct Inbox {
    queue: Sender<InboxCommand>,
    /// A second receiver, for draining the queue after the shard has ended.
    left: Receiver<InboxCommand>,
    door: Arc<Door>,
    waker: Waker,
    life_cycle: Arc<LifeCycle>,
    has_dropped: Arc<AtomicBool>,
    metrics: Arc<SharedMetrics>,
}

/// The time after which a refused caller of a handle may try again.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(10);

pub(crate) fn inbox(capacity: usize, waker: Waker, life_cycle: Arc<LifeCycle>) -> (Inbox, Commands) {
    let (queue, receiver) = crossbeam_channel::bounded(capacity);
    let (door, left) = (Arc::new(Door::open()), receiver.clone());
    let commands = Commands {
        queue: receiver,
        door: Arc::clone(&door),
        life_cycle: Arc::clone(&life_cycle),
        has_dropped: Arc::default(),
        has_threads: false,
        metrics: Arc::default(),
        shared_view: None,
    };
    let (metrics, has_dropped) = (Arc::clone(&commands.metrics), Arc::clone(&commands.has_dropped));
    (Inbox { queue, left, door, waker, life_cycle, has_dropped, metrics }, commands)
}

impl Inbox {
    /// Queues a request without waking the shard. Returns `false` if the request is already answered: a full
    /// queue answers *busy*, a stopped shard *unavailable*.
    pub(crate) fn hand_over(&self, request: Request, asker: Responder) -> bool {
        let (asker, error) = match self.queue.try_send(InboxCommand { request, asker }) {
            Ok(()) => {
                let closed = self.door.is_shut_after_send();
                if closed {
                    refuse_all(&self.left, &self.life_cycle);
                }
                return !closed;
            }
            Err(TrySendError::Full(InboxCommand { asker, .. })) if !self.door.is_shut() => {
                (asker, RequestError::busy(RETRY_AFTER))
            }
            Err(error) => (error.into_inner().asker, self.ended()),
        };
        // This is the requester's own thread, but the answer may also be awaited elsewhere.
        asker.fail(error);
        false
    }

    /// The shard's published figures.
    pub(crate) fn metrics(&self) -> &SharedMetrics {
        &self.metrics
    }

    /// The waker that [`Self::ring`] wakes.
    pub(crate) fn waker(&self) -> &Waker {
        &self.waker
    }

    /// Tells the shard that a caller has dropped a read.
    pub(crate) fn note_dropped(&self) {
        self.has_dropped.store(true, Ordering::Release);
        self.ring();
    }

    /// Wakes the shard to process the queued requests.
    pub(crate) fn ring(&self) {
        self.waker.wake();
    }

    /// Asks the shard to stop, without waiting.
    pub(crate) fn stop(&self) {
        self.life_cycle.stop();
        self.waker.wake();
    }

    pub(crate) fn life_cycle(&self) -> &Arc<LifeCycle> {
        &self.life_cycle
    }

    /// Returns the error for requests to a node that has ended.
    pub(crate) fn ended(&self) -> RequestError {
        ended(&self.life_cycle)
    }
}

/// The answer to a request of a unit test.
#[cfg(test)]
pub(crate) struct TestAnswer(tidelog_api::backend::Answers);

#[cfg(test)]
impl Inbox {
    /// Queues a request and wakes the shard.
    pub(crate) fn request(&self, request: Request) -> TestAnswer {
        let answers = tidelog_api::backend::queue(1);
        self.hand_over(request, answers.responder_for(0));
        self.ring();
        TestAnswer(answers)
    }
}

#[cfg(test)]
impl TestAnswer {
    pub(crate) fn wait(mut self) -> crate::request::Response {
        tidelog_io::wait_on_this_thread(None, |cx| self.poll(cx)).expect("there is no time limit")
    }

    pub(crate) fn poll(
        &mut self,
        cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<crate::request::Response> {
        let Some(completed) = self.0.take_or_wake(cx) else { return std::task::Poll::Pending };
        completed.outcome.map_err(|error| error.refusal().cloned().unwrap_or(RequestError::Unknown)).into()
    }
}
