//! Delivery of responses from the shard's thread to the caller.
//!
//! Storing an answer and waking its caller are two steps: the shard stores all answers of a turn, and then
//! wakes the callers. With a channel, the first of many callers would wake up for one answer, take it, sleep,
//! and be woken again for the next. A caller with many requests can have its answers put into a queue, and is
//! then woken once for all of them.
//!
//! A `Responder` that is dropped without an answer answers `Unknown`, so no caller waits for ever.

use crate::request::{RequestError, Response};
use atomic_waker::AtomicWaker;
use crossbeam_channel::{Receiver, Sender, TrySendError};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog_io::wait_on_this_thread;

/// The shard's handle for answering one request.
#[derive(Debug)]
pub(crate) struct Responder {
    /// `None` once the request is answered.
    to: Option<To>,
}

#[derive(Debug)]
enum To {
    One(Arc<One>),
    Queue { tag: u64, queue: Arc<Queue> },
}

#[derive(Debug, Default)]
struct One {
    response: OnceLock<Response>,
    waiting: AtomicWaker,
}

#[derive(Debug)]
struct Queue {
    /// Has room for the maximum number of unanswered requests, so it is never full.
    answers: Sender<(u64, Response)>,
    waiting: AtomicWaker,
}

impl Responder {
    /// Stores the answer. Returns the waker of the waiting task, which the caller must wake.
    #[must_use = "somebody waits"]
    pub(crate) fn answer(mut self, response: Response) -> Option<Waker> {
        self.to.take()?.put(response)
    }
}

impl Responder {
    /// Whether the receiver of the answer still exists.
    pub(crate) fn is_awaited(&self) -> bool {
        match &self.to {
            Some(To::One(one)) => Arc::strong_count(one) > 1,
            Some(To::Queue { .. }) => true,
            None => false,
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        // Whether the record is in the log is not known.
        if let Some(waker) = self.to.take().and_then(|to| to.put(Err(RequestError::Unknown))) {
            waker.wake();
        }
    }
}

impl To {
    fn put(self, response: Response) -> Option<Waker> {
        match self {
            To::One(one) => {
                let stored = one.response.set(response);
                assert!(stored.is_ok(), "an asker is answered once: answering consumes it");
                one.waiting.take()
            }
            To::Queue { tag, queue } => match queue.answers.try_send((tag, response)) {
                // Disconnected means that the owner is gone and nobody waits.
                Ok(()) | Err(TrySendError::Disconnected(_)) => queue.waiting.take(),
                Err(TrySendError::Full(_)) => panic!("a queue has room for every unanswered request"),
            },
        }
    }
}

/// The caller's end for a single request.
#[derive(Debug)]
pub(crate) struct Answer {
    one: Arc<One>,
}

pub(crate) fn channel() -> (Responder, Answer) {
    let one = Arc::<One>::default();
    (Responder { to: Some(To::One(Arc::clone(&one))) }, Answer { one })
}

impl Answer {
    /// Returns the answer if it has arrived. Otherwise `cx` is woken when it arrives.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Response> {
        if let Some(response) = self.take() {
            return Poll::Ready(response);
        }
        self.one.waiting.register(cx.waker());
        // The answer may have arrived before the waker was registered.
        self.take().map_or(Poll::Pending, Poll::Ready)
    }

    /// Blocks this thread until the answer is there.
    pub(crate) fn wait(self) -> Response {
        self.wait_for(None).unwrap_or(Err(RequestError::Unknown))
    }

    /// Blocks for at most `time_max`. Returns `None` on a timeout.
    pub(crate) fn wait_timeout(self, time_max: Duration) -> Option<Response> {
        self.wait_for(Some(time_max))
    }

    fn wait_for(mut self, time_max: Option<Duration>) -> Option<Response> {
        crate::mailbox::own_thread::assert_may_wait("Pending::wait");
        let response = wait_on_this_thread(time_max, |cx| self.poll(cx));
        if response.is_none() {
            // Unregister the waker, so that a late answer wakes nobody.
            drop(self.one.waiting.take());
        }
        response
    }

    fn take(&mut self) -> Option<Response> {
        match Arc::get_mut(&mut self.one) {
            // The `Responder` has dropped its reference.
            Some(one) => one.response.take(),
            None => self.one.response.get().cloned(),
        }
    }
}

/// The caller's end for many requests.
#[derive(Debug)]
pub(crate) struct Answers {
    queue: Arc<Queue>,
    arrived: Receiver<(u64, Response)>,
}

/// Creates an answer queue. Its owner must keep at most `unanswered_max` requests outstanding.
pub(crate) fn queue(unanswered_max: usize) -> Answers {
    let (answers, arrived) = crossbeam_channel::bounded(unanswered_max);
    Answers { queue: Arc::new(Queue { answers, waiting: AtomicWaker::new() }), arrived }
}

impl Answers {
    /// Returns a `Responder` that puts its answer into this queue under `tag`.
    pub(crate) fn asker(&self, tag: u64) -> Responder {
        Responder { to: Some(To::Queue { tag, queue: Arc::clone(&self.queue) }) }
    }

    /// The number of queued answers.
    pub(crate) fn len(&self) -> usize {
        self.arrived.len()
    }

    pub(crate) fn next(&self) -> Option<(u64, Response)> {
        self.arrived.try_recv().ok()
    }

    /// Registers `cx` to be woken by the next answer, then checks again for one that arrived meanwhile.
    pub(crate) fn next_or_wake(&self, cx: &mut Context<'_>) -> Option<(u64, Response)> {
        self.queue.waiting.register(cx.waker());
        self.next()
    }
}

impl Drop for Answers {
    fn drop(&mut self) {
        drop(self.queue.waiting.take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Reply;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::task::Wake;
    use tidelog_types::{Generation, Index, Position};

    fn at(index: u64) -> Response {
        Ok(Reply::Appended { position: Position::new(Index(index), Generation(1)), result: None })
    }

    #[derive(Default)]
    struct Count(AtomicU32);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn storing_does_not_wake() {
        let count = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&count));
        let mut cx = Context::from_waker(&waker);
        let (asker, mut answer) = channel();
        assert_eq!(answer.poll(&mut cx), Poll::Pending);
        let woken = asker.answer(at(7));
        assert_eq!(count.0.load(Ordering::Relaxed), 0);
        assert!(woken.is_some_and(|waker| waker.will_wake(cx.waker())));
        assert_eq!(answer.poll(&mut cx), Poll::Ready(at(7)));
        // There is no waker if the caller has not polled yet, or is gone.
        let (asker, mut answer) = channel();
        assert!(asker.answer(at(8)).is_none());
        assert_eq!(answer.poll(&mut cx), Poll::Ready(at(8)));
        let (asker, answer) = channel();
        drop(answer);
        assert!(asker.answer(at(9)).is_none());
    }

    #[test]
    fn an_asker_that_goes_away_answers_that_nothing_is_known() {
        let count = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&count));
        let mut cx = Context::from_waker(&waker);
        let (asker, mut answer) = channel();
        assert_eq!(answer.poll(&mut cx), Poll::Pending);
        drop(asker);
        assert_eq!(count.0.load(Ordering::Relaxed), 1);
        assert_eq!(answer.poll(&mut cx), Poll::Ready(Err(RequestError::Unknown)));
        let (asker, answer) = channel();
        drop(asker);
        assert_eq!(answer.wait(), Err(RequestError::Unknown));
    }

    #[test]
    fn the_owner_of_a_queue_is_woken_once_for_all_that_came() {
        let count = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&count));
        let mut cx = Context::from_waker(&waker);
        let answers = queue(3);
        let mut askers = (0..3).map(|tag| answers.asker(tag)).collect::<Vec<_>>().into_iter();
        assert_eq!(answers.next_or_wake(&mut cx), None);
        let wakers: Vec<_> = askers.by_ref().take(2).map(|asker| asker.answer(at(1))).collect();
        assert!(wakers[0].is_some() && wakers[1].is_none());
        assert_eq!((answers.next(), answers.next()), (Some((0, at(1))), Some((1, at(1)))));
        assert_eq!(answers.next_or_wake(&mut cx), None);
        drop(askers);
        assert_eq!(count.0.load(Ordering::Relaxed), 1);
        assert_eq!(answers.next(), Some((2, Err(RequestError::Unknown))));
        // An owner that is gone is not answered.
        let asker = answers.asker(3);
        drop(answers);
        assert!(asker.answer(at(1)).is_none());
    }

    #[test]
    fn a_wait_whose_time_is_up_leaves_no_waker_behind() {
        let (asker, answer) = channel();
        assert!(asker.is_awaited());
        assert_eq!(answer.wait_timeout(Duration::from_millis(1)), None);
        assert!(!asker.is_awaited());
        assert!(asker.answer(at(1)).is_none(), "nobody is woken");
    }

    #[test]
    fn no_answer_is_missed_between_threads() {
        for round in 0..2000 {
            let (asker, answer) = channel();
            let other = std::thread::spawn(move || asker.answer(at(round)).map(Waker::wake));
            assert_eq!(answer.wait(), at(round));
            other.join().unwrap();
        }
    }
}
