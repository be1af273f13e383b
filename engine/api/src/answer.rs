//! Delivery of answers from a back-end's thread to the caller.
//!
//! Storing an answer and waking its caller are two steps: a shard stores all answers of a turn, and then
//! wakes the callers. With a channel, the first of many callers would wake up for one answer, take it, sleep,
//! and be woken again for the next. A caller with many requests can have its answers put into a queue, and is
//! then woken once for all of them.
//!
//! An answer has a shared place and a position in it. The requests of one thread get consecutive positions, so a
//! back-end can [merge](Responder::merge) the responders of a run, and answer all of them under one lock.
//!
//! A `Responder` that is dropped without an answer answers *unknown*, so no caller waits for ever. No waker is woken or
//! dropped under a lock, because that may run or drop a task with another answer in the same place.

use crate::Error;
use crate::writes::Completed;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use tidelog_protocol::{Reply, RequestError, Response};
use tidelog_types::{Monotonic, Offsets, Position};

type RequestResult = Result<Reply, Error>;

/// The number of answers in a page. A request that waits for long keeps all of its page, some 3 KiB.
const PAGE_SLOTS: usize = 32;
/// The most pages that a thread keeps for its next requests.
const PAGES_MAX: usize = 64;

thread_local! {
    static PAGES: RefCell<Pages> = const { RefCell::new(Pages { pages: VecDeque::new(), used: PAGE_SLOTS }) };
}

/// A back-end's handle for answering one request, or a run of requests that were merged.
#[derive(Debug)]
pub struct Responder {
    /// `None` once the requests are answered.
    to: Option<AnswerSink>,
    /// The slot or the tag of the first request.
    first: u64,
    requests: u32,
    /// Whether the partition was looked up in a cached copy of the catalog.
    uses_cached_catalog: bool,
}

#[derive(Debug)]
enum AnswerSink {
    Page(Arc<Page>),
    Queue(Arc<Mutex<AnswerQueue>>),
}

type Page = Mutex<[Slot; PAGE_SLOTS]>;

/// The place of one answer.
#[derive(Debug, Default)]
enum Slot {
    /// The caller has not polled yet, or has taken its answer.
    #[default]
    Empty,
    Awaited(Waker),
    Answered(RequestResult),
    /// The caller has gone, and the answer has not come yet.
    Abandoned,
}

/// The pages of a thread, oldest first.
struct Pages {
    pages: VecDeque<Arc<Page>>,
    /// The slots of the newest page that were handed out.
    used: usize,
}

impl Pages {
    #[inline]
    fn next_slot(&mut self) -> (Arc<Page>, usize) {
        if self.used == PAGE_SLOTS {
            self.begin_page();
        }
        self.used += 1;
        (Arc::clone(self.pages.back().expect("a page was begun")), self.used - 1)
    }

    /// A page that nobody else has is empty, because the later of a slot's two ends empties it.
    fn begin_page(&mut self) {
        let free = self.pages.pop_front_if(|oldest| Arc::get_mut(oldest).is_some());
        if self.pages.len() == PAGES_MAX {
            self.pages.pop_front();
        }
        self.pages.push_back(free.unwrap_or_default());
        self.used = 0;
    }
}

#[derive(Debug, Default)]
struct AnswerQueue {
    answers: VecDeque<Completed<Reply>>,
    waiting: Option<Waker>,
    is_gone: bool,
}

#[inline]
fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Responder {
    pub(crate) fn for_cached_catalog(mut self) -> Responder {
        self.uses_cached_catalog = true;
        self
    }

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

    /// Stores the outcome with the time of its arrival. Merged requests all get it, and are woken at once.
    #[must_use = "somebody waits"]
    pub fn finish_at(self, outcome: RequestResult, at: Monotonic) -> Option<Waker> {
        let outcome =
            if self.uses_cached_catalog { outcome.map_err(Error::for_cached_catalog) } else { outcome };
        let mut waker = None;
        if self.requests == 1 {
            let mut outcome = Some(outcome);
            self.put(|| outcome.take().expect("there is one request"), at, |waiting| waker = Some(waiting));
        } else {
            let mut wakers = Vec::new();
            self.put(|| outcome.clone(), at, |waiting| wakers.push(waiting));
            wakers.into_iter().for_each(Waker::wake);
        }
        waker
    }

    /// Tells appends that the entry at `position` has their records. Merged appends have equal shares of `offsets`. The
    /// caller must wake the wakers that are added to `wakers`.
    #[inline]
    pub fn acknowledge_each(self, offsets: Offsets, position: Position, wakers: &mut Vec<Waker>) {
        let each = (offsets.end.0 - offsets.start.0) / u64::from(self.requests);
        let mut end = offsets.start;
        let appended = || {
            let start = end;
            end = start.plus(each);
            Ok(Reply::Appended {
                offsets: Offsets { start, end },
                position,
                result: Err(tidelog_protocol::NoResult::NoStateMachine),
            })
        };
        self.put(appended, Monotonic(0), |waker| wakers.push(waker));
    }

    /// Stores an error, and wakes the waiting task.
    pub fn fail(self, error: impl Into<Error>) {
        if let Some(waker) = self.finish(Err(error.into())) {
            waker.wake();
        }
    }

    /// Takes over the requests of `next` if their answers directly follow this one's. Returns whether it has.
    #[inline]
    pub fn merge(&mut self, next: &mut Responder) -> bool {
        let is_same = match (&self.to, &next.to) {
            (Some(AnswerSink::Page(own)), Some(AnswerSink::Page(other))) => Arc::ptr_eq(own, other),
            (Some(AnswerSink::Queue(own)), Some(AnswerSink::Queue(other))) => Arc::ptr_eq(own, other),
            _ => false,
        };
        let follows = is_same
            && self.uses_cached_catalog == next.uses_cached_catalog
            && self.first.checked_add(self.requests.into()) == Some(next.first);
        if follows {
            self.requests += next.requests;
            next.to = None;
        }
        follows
    }

    /// The number of requests that this answers.
    #[inline]
    pub fn requests(&self) -> u32 {
        self.requests
    }

    /// Whether a receiver of the answers still exists.
    pub fn is_awaited(&self) -> bool {
        match &self.to {
            Some(AnswerSink::Page(page)) => {
                !lock(page)[self.slots()].iter().all(|slot| matches!(slot, Slot::Abandoned))
            }
            Some(AnswerSink::Queue(queue)) => !lock(queue).is_gone,
            None => false,
        }
    }

    fn slots(&self) -> std::ops::Range<usize> {
        self.first as usize..self.first as usize + self.requests as usize
    }

    /// Stores an outcome for each request. `keep` must only store the wakers.
    #[inline]
    fn put(mut self, mut outcome: impl FnMut() -> RequestResult, at: Monotonic, mut keep: impl FnMut(Waker)) {
        match self.to.take() {
            Some(AnswerSink::Page(page)) => {
                for slot in &mut lock(&page)[self.slots()] {
                    match std::mem::replace(slot, Slot::Answered(outcome())) {
                        Slot::Empty => {}
                        Slot::Awaited(waker) => keep(waker),
                        Slot::Abandoned => *slot = Slot::Empty,
                        Slot::Answered(_) => panic!("a request is answered once"),
                    }
                }
            }
            Some(AnswerSink::Queue(queue)) => {
                let mut queue = lock(&queue);
                if !queue.is_gone {
                    let tags = (0..self.requests).map(|n| self.first + u64::from(n));
                    queue.answers.extend(tags.map(|tag| Completed { tag, outcome: outcome(), at }));
                    queue.waiting.take().into_iter().for_each(keep);
                }
            }
            None => {}
        }
    }

    /// Whether the records are in the log is not known.
    #[cold]
    fn give_up(&mut self) {
        Responder { to: self.to.take(), ..*self }.fail(RequestError::Unknown);
    }
}

impl Drop for Responder {
    #[inline]
    fn drop(&mut self) {
        if self.to.is_some() {
            self.give_up();
        }
    }
}

/// The caller's end for a single request.
#[derive(Debug)]
pub struct Answer {
    /// `None` once the answer was taken.
    page: Option<Arc<Page>>,
    slot: usize,
}

/// Creates both ends for one answer.
#[inline]
pub fn channel() -> (Responder, Answer) {
    // A thread that is ending has no pages.
    let (page, slot) = PAGES.try_with(|pages| pages.borrow_mut().next_slot()).unwrap_or_default();
    let to = Some(AnswerSink::Page(Arc::clone(&page)));
    (
        Responder { to, first: slot as u64, requests: 1, uses_cached_catalog: false },
        Answer { page: Some(page), slot },
    )
}

impl Answer {
    /// Returns the answer if it has arrived. Otherwise `cx` is woken when it arrives.
    #[inline]
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<RequestResult> {
        let Some(page) = &self.page else { return Poll::Pending };
        let mut slots = lock(page);
        let slot = &mut slots[self.slot];
        match slot {
            Slot::Empty | Slot::Abandoned => *slot = Slot::Awaited(cx.waker().clone()),
            Slot::Awaited(waker) if waker.will_wake(cx.waker()) => {}
            Slot::Awaited(waker) => {
                let _before = std::mem::replace(waker, cx.waker().clone());
                drop(slots);
            }
            Slot::Answered(_) => {
                if let Slot::Answered(outcome) = std::mem::take(slot) {
                    drop(slots);
                    self.page = None;
                    return Poll::Ready(outcome);
                }
            }
        }
        Poll::Pending
    }

    fn abandon(&self, page: &Page) {
        let mut slots = lock(page);
        let slot = &mut slots[self.slot];
        let next = if matches!(slot, Slot::Answered(_)) { Slot::Empty } else { Slot::Abandoned };
        let _before = std::mem::replace(slot, next);
        drop(slots);
    }
}

impl Drop for Answer {
    #[inline]
    fn drop(&mut self) {
        if let Some(page) = &self.page {
            self.abandon(page);
        }
    }
}

/// The caller's end for many requests. Its owner bounds their number.
#[derive(Debug, Default)]
pub struct Answers {
    queue: Arc<Mutex<AnswerQueue>>,
    /// The answers that were last swapped out of the queue.
    arrived: VecDeque<Completed<Reply>>,
}

impl Answers {
    /// Returns a `Responder` that puts its answer into this queue under `tag`.
    #[inline]
    pub fn responder_for(&self, tag: u64) -> Responder {
        Responder {
            to: Some(AnswerSink::Queue(Arc::clone(&self.queue))),
            first: tag,
            requests: 1,
            uses_cached_catalog: false,
        }
    }

    /// The number of queued answers.
    pub fn len(&self) -> usize {
        self.arrived.len() + lock(&self.queue).answers.len()
    }

    /// Whether no answer is queued.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Takes the next answer.
    #[inline]
    pub fn take(&mut self) -> Option<Completed<Reply>> {
        self.take_or_keep(None)
    }

    /// Takes the next answer. If there is none, `cx` is woken by the next one.
    #[inline]
    pub fn take_or_wake(&mut self, cx: &mut Context<'_>) -> Option<Completed<Reply>> {
        self.take_or_keep(Some(cx.waker()))
    }

    #[inline]
    fn take_or_keep(&mut self, waker: Option<&Waker>) -> Option<Completed<Reply>> {
        if self.arrived.is_empty() {
            let mut queue = lock(&self.queue);
            std::mem::swap(&mut self.arrived, &mut queue.answers);
            let _before =
                waker.filter(|_| self.arrived.is_empty()).map(|it| queue.waiting.replace(it.clone()));
            drop(queue);
        }
        self.arrived.pop_front()
    }
}

impl Drop for Answers {
    fn drop(&mut self) {
        let gone = AnswerQueue { is_gone: true, ..AnswerQueue::default() };
        let _before = std::mem::replace(&mut *lock(&self.queue), gone);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::task::Wake;
    use std::time::Duration;
    use tidelog_types::Offset;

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
        let mut answers = Answers::default();
        let next = |answers: &mut Answers| answers.take().map(|done| (done.tag, done.outcome));
        let mut askers = (0..3).map(|tag| answers.responder_for(tag)).collect::<Vec<_>>().into_iter();
        assert_eq!(answers.take_or_wake(&mut cx), None);
        let wakers: Vec<_> = askers.by_ref().take(2).map(|asker| asker.finish(at(1))).collect();
        assert!(wakers[0].is_some() && wakers[1].is_none());
        assert_eq!((next(&mut answers), next(&mut answers)), (Some((0, at(1))), Some((1, at(1)))));
        assert_eq!(answers.take_or_wake(&mut cx), None);
        drop(askers);
        assert_eq!(count.0.load(Ordering::Relaxed), 1);
        assert_eq!(next(&mut answers), Some((2, Err(RequestError::Unknown.into()))));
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
    fn merged_requests_get_their_own_offsets_and_a_dropped_one_fails_no_other() {
        // The pages are used several times, and a run may end at the end of one.
        for first in (0..1000).step_by(5) {
            let (responders, mut answers): (Vec<_>, Vec<_>) = (0..5).map(|_| channel()).unzip();
            let mut runs: Vec<Responder> = Vec::new();
            for mut responder in responders {
                assert!(responder.is_awaited());
                if !runs.last_mut().is_some_and(|run| run.merge(&mut responder)) {
                    runs.push(responder);
                }
            }
            assert!(runs.len() <= 2);
            answers.remove(2);
            let mut next = first;
            for run in runs {
                let offset = Offset(next);
                next += u64::from(run.requests());
                let offsets = Offsets::new(offset, run.requests());
                run.acknowledge_each(offsets, Position::ZERO, &mut Vec::new());
            }
            answers.remove(0);
            let offset =
                |answer| wait(answer).and_then(crate::partition::appended).unwrap().offsets.start.0 - first;
            assert_eq!(Vec::from_iter(answers.into_iter().map(offset)), [1, 3, 4]);
        }
        assert!(PAGES.with_borrow(|pages| pages.pages.len()) <= 2);
    }

    #[test]
    fn only_consecutive_tags_of_one_queue_merge_and_each_hears_of_a_failure() {
        let (mut answers, other) = (Answers::default(), Answers::default());
        let mut run = answers.responder_for(u64::MAX - 1);
        assert!(!run.merge(&mut other.responder_for(u64::MAX)));
        assert!(run.merge(&mut answers.responder_for(u64::MAX)));
        assert!(!run.merge(&mut answers.responder_for(0)));
        drop(run);
        let all = Vec::from_iter(std::iter::from_fn(|| answers.take()).map(|done| (done.tag, done.outcome)));
        assert_eq!(all, [0, u64::MAX - 1, u64::MAX].map(|tag| (tag, Err(RequestError::Unknown.into()))));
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
