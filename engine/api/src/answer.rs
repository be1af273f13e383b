//! Delivery of answers from a back-end's thread to the caller.
//!
//! Storing an answer and waking its caller are two steps: a shard stores all answers of a turn, and then
//! wakes the callers. With a channel, the first of many callers would wake up for one answer, take it, sleep,
//! and be woken again for the next. A caller with many requests can have its answers put into a queue, and is
//! then woken once for all of them.
//!
//! A `Responder` that is dropped without an answer answers *unknown*, so no caller waits for ever.

use crate::{Completed, Error};
use atomic_waker::AtomicWaker;
use crossbeam_channel::{Receiver, Sender, TrySendError};
use std::cell::RefCell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use tidelog_protocol::{Reply, RequestError, Response};
use tidelog_types::Monotonic;

type RequestResult = Result<Reply, Error>;

/// The most places for answers that a thread keeps for its next requests.
const SPARES_MAX: usize = 1024;

thread_local! {
    /// Empty places of answers that this thread has taken.
    static SPARES: RefCell<Vec<Arc<AnswerSlot>>> = const { RefCell::new(Vec::new()) };
}

/// A back-end's handle for answering one request.
#[derive(Debug)]
pub struct Responder {
    /// `None` once the request is answered.
    to: Option<AnswerSink>,
}

#[derive(Debug)]
enum AnswerSink {
    One(Arc<AnswerSlot>),
    Queue { tag: u64, queue: Arc<AnswerQueue> },
}

#[derive(Debug, Default)]
struct AnswerSlot {
    outcome: OnceLock<RequestResult>,
    waiting: AtomicWaker,
}

#[derive(Debug)]
struct AnswerQueue {
    /// Has room for the maximum number of unanswered requests, so it is never full.
    answers: Sender<Completed<Reply>>,
    waiting: AtomicWaker,
    is_gone: AtomicBool,
}

impl Responder {
    /// Stores a node's answer. Returns the waker of the waiting task, which the caller must wake.
    #[must_use = "somebody waits"]
    #[inline]
    pub fn answer(self, response: Response) -> Option<Waker> {
        self.finish(response.map_err(Error::from))
    }

    /// Stores the outcome, as [`Self::answer`] does.
    #[must_use = "somebody waits"]
    #[inline]
    pub fn finish(self, outcome: RequestResult) -> Option<Waker> {
        self.finish_at(outcome, Monotonic(0))
    }

    /// Stores the outcome with the time of its arrival.
    #[must_use = "somebody waits"]
    #[inline]
    pub fn finish_at(mut self, outcome: RequestResult, at: Monotonic) -> Option<Waker> {
        self.to.take()?.put(outcome, at)
    }

    /// Stores an error, and wakes the waiting task.
    pub fn fail(self, error: impl Into<Error>) {
        if let Some(waker) = self.finish(Err(error.into())) {
            waker.wake();
        }
    }

    /// Whether the receiver of the answer still exists.
    pub fn is_awaited(&self) -> bool {
        match &self.to {
            Some(AnswerSink::One(one)) => Arc::strong_count(one) > 1,
            Some(AnswerSink::Queue { queue, .. }) => !queue.is_gone.load(Ordering::Relaxed),
            None => false,
        }
    }
}

impl Drop for Responder {
    #[inline]
    fn drop(&mut self) {
        if self.to.is_some() {
            // Whether the record is in the log is not known.
            Responder { to: self.to.take() }.fail(RequestError::Unknown);
        }
    }
}

impl AnswerSink {
    #[inline]
    fn put(self, outcome: RequestResult, at: Monotonic) -> Option<Waker> {
        match self {
            AnswerSink::One(one) => {
                let stored = one.outcome.set(outcome);
                assert!(stored.is_ok(), "an asker is answered once: answering consumes it");
                one.waiting.take()
            }
            AnswerSink::Queue { tag, queue } => {
                match queue.answers.try_send(Completed { tag, outcome, at }) {
                    // Disconnected means that the owner is gone and nobody waits.
                    Ok(()) | Err(TrySendError::Disconnected(_)) => queue.waiting.take(),
                    Err(TrySendError::Full(_)) => panic!("a queue has room for every unanswered request"),
                }
            }
        }
    }
}

/// The caller's end for a single request.
#[derive(Debug)]
pub struct Answer {
    /// `None` once the answer was taken and its place was kept for another one.
    one: Option<Arc<AnswerSlot>>,
}

/// Creates both ends for one answer.
#[inline]
pub fn channel() -> (Responder, Answer) {
    let one = SPARES.try_with(|spares| spares.borrow_mut().pop()).ok().flatten().unwrap_or_default();
    (Responder { to: Some(AnswerSink::One(Arc::clone(&one))) }, Answer { one: Some(one) })
}

impl Answer {
    /// Returns the answer if it has arrived. Otherwise `cx` is woken when it arrives.
    #[inline]
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<RequestResult> {
        if let Some(outcome) = self.take() {
            return Poll::Ready(outcome);
        }
        self.one.iter().for_each(|one| one.waiting.register(cx.waker()));
        // The answer may have arrived before the waker was registered.
        self.take().map_or(Poll::Pending, Poll::Ready)
    }

    /// Unregisters the waker, so that a late answer wakes nobody.
    pub(crate) fn give_up(&self) {
        drop(self.one.as_ref().and_then(|one| one.waiting.take()));
    }

    #[inline]
    fn take(&mut self) -> Option<RequestResult> {
        let shared = self.one.as_mut().filter(|one| one.outcome.get().is_some())?;
        // The `Responder` drops its reference a moment after it has stored the outcome.
        let Some(one) = Arc::get_mut(shared) else { return shared.outcome.get().cloned() };
        let outcome = std::mem::take(one).outcome.into_inner();
        // A thread that is ending keeps nothing.
        _ = SPARES.try_with(|spares| {
            let mut spares = spares.borrow_mut();
            if spares.len() < SPARES_MAX {
                spares.extend(self.one.take());
            }
        });
        outcome
    }
}

/// The caller's end for many requests.
#[derive(Debug)]
pub struct Answers {
    queue: Arc<AnswerQueue>,
    arrived: Receiver<Completed<Reply>>,
}

/// Creates an answer queue. Its owner must keep at most `unanswered_max` requests outstanding.
pub fn queue(unanswered_max: usize) -> Answers {
    let (answers, arrived) = crossbeam_channel::bounded(unanswered_max);
    let queue = AnswerQueue { answers, waiting: AtomicWaker::new(), is_gone: AtomicBool::new(false) };
    Answers { queue: Arc::new(queue), arrived }
}

impl Answers {
    /// Returns a `Responder` that puts its answer into this queue under `tag`.
    #[inline]
    pub fn responder_for(&self, tag: u64) -> Responder {
        Responder { to: Some(AnswerSink::Queue { tag, queue: Arc::clone(&self.queue) }) }
    }

    /// The number of queued answers.
    pub fn len(&self) -> usize {
        self.arrived.len()
    }

    /// Whether no answer is queued.
    pub fn is_empty(&self) -> bool {
        self.arrived.is_empty()
    }

    /// Takes the next answer.
    #[inline]
    pub fn take(&self) -> Option<Completed<Reply>> {
        self.arrived.try_recv().ok()
    }

    /// Registers `cx` to be woken by the next answer, then checks again for one that arrived meanwhile.
    pub fn take_or_wake(&self, cx: &mut Context<'_>) -> Option<Completed<Reply>> {
        self.queue.waiting.register(cx.waker());
        self.take()
    }
}

impl Drop for Answers {
    fn drop(&mut self) {
        self.queue.is_gone.store(true, Ordering::Relaxed);
        drop(self.queue.waiting.take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicU32;
    use std::task::Wake;
    use std::time::Duration;

    fn wait(answer: Answer) -> RequestResult {
        crate::Pending::new(answer, Ok).wait()
    }

    fn at(leads: u64) -> RequestResult {
        Ok(Reply::Admin(tidelog_protocol::AdminReply::Drained { leads }))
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
        let woken = asker.finish(at(7));
        assert_eq!(count.0.load(Ordering::Relaxed), 0);
        assert!(woken.is_some_and(|waker| waker.will_wake(cx.waker())));
        assert_eq!(answer.poll(&mut cx), Poll::Ready(at(7)));
        // There is no waker if the caller has not polled yet, or is gone.
        let (asker, mut answer) = channel();
        assert!(asker.finish(at(8)).is_none());
        assert_eq!(answer.poll(&mut cx), Poll::Ready(at(8)));
        let (asker, answer) = channel();
        drop(answer);
        assert!(asker.finish(at(9)).is_none());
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
        assert_eq!(answer.poll(&mut cx), Poll::Ready(Err(RequestError::Unknown.into())));
        let (asker, answer) = channel();
        drop(asker);
        assert_eq!(wait(answer), Err(RequestError::Unknown.into()));
    }

    #[test]
    fn the_owner_of_a_queue_is_woken_once_for_all_that_came() {
        let count = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&count));
        let mut cx = Context::from_waker(&waker);
        let answers = queue(3);
        let next = || answers.take().map(|done| (done.tag, done.outcome));
        let mut askers = (0..3).map(|tag| answers.responder_for(tag)).collect::<Vec<_>>().into_iter();
        assert_eq!(answers.take_or_wake(&mut cx), None);
        let wakers: Vec<_> = askers.by_ref().take(2).map(|asker| asker.finish(at(1))).collect();
        assert!(wakers[0].is_some() && wakers[1].is_none());
        assert_eq!((next(), next()), (Some((0, at(1))), Some((1, at(1)))));
        assert_eq!(answers.take_or_wake(&mut cx), None);
        drop(askers);
        assert_eq!(count.0.load(Ordering::Relaxed), 1);
        assert_eq!(next(), Some((2, Err(RequestError::Unknown.into()))));
        // An owner that is gone is not answered.
        let asker = answers.responder_for(3);
        drop(answers);
        assert!(asker.finish(at(1)).is_none());
    }

    #[test]
    fn a_wait_whose_time_is_up_leaves_no_waker_behind() {
        let (asker, answer) = channel();
        assert!(asker.is_awaited());
        assert!(crate::Pending::new(answer, Ok).wait_timeout(Duration::from_millis(1)).is_err());
        assert!(!asker.is_awaited());
        assert!(asker.finish(at(1)).is_none(), "nobody is woken");
    }

    #[test]
    fn no_answer_is_missed_between_threads() {
        for round in 0..2000 {
            let (asker, answer) = channel();
            let other = std::thread::spawn(move || asker.finish(at(round)).map(Waker::wake));
            assert_eq!(wait(answer), at(round));
            other.join().unwrap();
        }
    }
}
