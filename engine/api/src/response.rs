//! Delivery of responses from the thread of a backend (an embedded node or a network client) to the caller.
//!
//! Storing a response and waking its caller are two separate steps: a shard stores all responses of one event-loop
//! iteration, and only then wakes the callers. With an ordinary channel, a caller would wake up for one response, take
//! it, sleep, and be woken again for the next. A caller with many requests in flight can have its responses put into a
//! queue, and is then woken once for all of them.
//!
//! A response is stored either in a slot of a shared page (a fixed array of slots) or under a caller-chosen tag in a
//! shared queue. The requests of one thread get consecutive slots or tags, so a backend can [merge](Responder::merge)
//! the responders of consecutive requests and complete all of them with a single lock acquisition. An append that is
//! added to a queued request needs neither a slot nor a tag, because it joins an [`AppendGroup`] instead.
//!
//! Dropping a `Responder` without responding completes its requests with an unknown outcome, so no caller waits
//! forever. A waker is never woken or dropped while a lock is held, because that may run or drop a task that has
//! another response in the same page or queue.

use crate::Error;
use crate::append_group::{AppendGroup, GroupMember};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use tidelog_protocol::{Appended, NoResultReason, RecordResults, Reply, RequestError, Response};
use tidelog_types::{Monotonic, Offsets};

type RequestResult = Result<Reply, Error>;

/// The arrival time of a response whose backend does not report one.
const NO_ARRIVAL_TIME: Monotonic = Monotonic(0);

/// The number of response slots in a page. A long-running request keeps its entire page (about 3 KiB) allocated.
const PAGE_SLOTS: usize = 32;
/// The maximum number of pages that a thread retains for reuse by later requests.
const PAGES_MAX: usize = 64;

thread_local! {
    static PAGE_POOL: RefCell<PagePool> = const { RefCell::new(PagePool { pages: VecDeque::new(), used_slots: PAGE_SLOTS }) };
}

/// A completed request of a [`RequestQueue`](crate::writes::RequestQueue).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Completed<T = Appended> {
    /// The tag that the caller assigned to the request.
    pub tag: u64,
    /// The result, or the error.
    pub outcome: Result<T, Error>,
    /// The time at which a network client received the response, or at which the queue took it from an embedded node.
    /// It is measured on this machine's monotonic boot clock.
    pub at: Monotonic,
}

/// A backend's handle for responding to one request, or to several consecutive requests whose responders were merged.
#[derive(Debug)]
pub struct Responder {
    /// The destination of the responses, or `None` once they have been stored.
    sink: Option<ResponseSink>,
    /// The slot or the tag of the first request.
    first_key: u64,
    request_count: u32,
    /// Whether the partition was looked up in a cached copy of the catalog. The error for a deleted log is then
    /// reported as `Error::StaleCatalog`.
    uses_cached_catalog: bool,
    /// Whether the embedded node may forward the request to another node instead of rejecting it.
    may_forward: bool,
    /// Whether other responders complete some of the requests that this one was created for.
    is_split: bool,
}

#[derive(Clone, Debug)]
enum ResponseSink {
    Page(Arc<SlotPage>),
    Queue(Arc<Mutex<SharedQueue>>),
    Group(Arc<AppendGroup>),
}

type SlotPage = Mutex<[Slot; PAGE_SLOTS]>;

/// The storage for one response.
#[derive(Debug, Default)]
enum Slot {
    /// The caller has not polled yet, or has already taken its response.
    #[default]
    Empty,
    /// The caller has polled, and waits for the response.
    Waiting(Waker),
    /// The response has arrived, and the caller has not taken it yet.
    Ready(RequestResult),
    /// The caller has dropped its receiver, and the response has not arrived yet.
    Abandoned,
}

/// The pages of a thread, oldest first.
struct PagePool {
    pages: VecDeque<Arc<SlotPage>>,
    /// The number of slots of the newest page that have been handed out.
    used_slots: usize,
}

impl PagePool {
    #[inline]
    fn next_slot(&mut self) -> (Arc<SlotPage>, usize) {
        if self.used_slots == PAGE_SLOTS {
            self.start_page();
        }
        self.used_slots += 1;
        (Arc::clone(self.pages.back().expect("the pool has a current page")), self.used_slots - 1)
    }

    /// Starts a new page, and reuses the oldest page if nothing else references it. All slots of an unreferenced page
    /// are empty, because whichever end of a slot (responder or receiver) finishes last clears the slot.
    fn start_page(&mut self) {
        let reusable = self.pages.pop_front_if(|oldest| Arc::get_mut(oldest).is_some());
        if self.pages.len() == PAGES_MAX {
            self.pages.pop_front();
        }
        self.pages.push_back(reusable.unwrap_or_default());
        self.used_slots = 0;
    }
}

/// The part of a `ResponseQueue` that it shares with its responders.
#[derive(Debug, Default)]
struct SharedQueue {
    responses: VecDeque<Completed<Reply>>,
    waker: Option<Waker>,
    /// Set when the `ResponseQueue` is dropped. Later responses are discarded.
    is_closed: bool,
}

#[inline]
fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Responder {
    /// Returns the responder of a new group of single-record appends. At least one append must [join](Self::join_group)
    /// the group.
    pub fn for_group() -> Responder {
        let sink = Some(ResponseSink::Group(Arc::default()));
        Responder {
            sink,
            first_key: 0,
            request_count: 0,
            uses_cached_catalog: false,
            may_forward: false,
            is_split: false,
        }
    }

    /// Adds an append after the others, if this is the responder of a group.
    #[inline]
    pub fn join_group(&mut self) -> Option<GroupMember> {
        let Some(ResponseSink::Group(group)) = &self.sink else { return None };
        self.request_count += 1;
        Some(GroupMember::new(Arc::clone(group), self.request_count - 1))
    }

    /// Marks the request as coming from a handle whose log was found in a cached copy of the catalog.
    pub(crate) fn for_cached_catalog(mut self) -> Responder {
        self.uses_cached_catalog = true;
        self
    }

    /// Allows the embedded node to forward the request to another node instead of rejecting it.
    #[inline]
    pub const fn allow_forwarding(&mut self) {
        self.may_forward = true;
    }

    /// Whether [`Self::allow_forwarding`] was called.
    pub const fn may_forward(&self) -> bool {
        self.may_forward
    }

    /// Stores a node's response. Returns the waker of the waiting task, which the backend must wake.
    #[must_use = "the waiting task must be woken"]
    #[inline]
    pub fn respond(self, response: Response) -> Option<Waker> {
        self.finish(response.map_err(Error::from))
    }

    /// Stores the outcome, as [`Self::respond`] does.
    #[must_use = "the waiting task must be woken"]
    #[inline]
    pub fn finish(self, outcome: RequestResult) -> Option<Waker> {
        self.finish_at(outcome, NO_ARRIVAL_TIME)
    }

    /// Stores the outcome together with its arrival time. If requests were merged, each gets a copy of the outcome, and
    /// their tasks are woken immediately, because only one waker can be returned.
    #[must_use = "the waiting task must be woken"]
    pub fn finish_at(self, outcome: RequestResult, arrived_at: Monotonic) -> Option<Waker> {
        let outcome =
            if self.uses_cached_catalog { outcome.map_err(Error::for_cached_catalog) } else { outcome };
        let mut waker = None;
        if self.request_count == 1 {
            let mut outcome = Some(outcome);
            self.store(
                || outcome.take().expect("a single request takes its outcome only once"),
                arrived_at,
                |task_waker| waker = Some(task_waker),
            );
        } else {
            let mut wakers = Vec::new();
            self.store(|| outcome.clone(), arrived_at, |task_waker| wakers.push(task_waker));
            wakers.into_iter().for_each(Waker::wake);
        }
        waker
    }

    /// Acknowledges appends whose records are in one log entry. Merged appends have equally many records, so they get
    /// consecutive, equal shares of the offsets and the results. The backend must wake the wakers that are added to
    /// `wakers`.
    #[inline]
    pub fn acknowledge_each(self, appended: Appended, wakers: &mut Vec<Waker>) {
        self.acknowledge_each_at(appended, NO_ARRIVAL_TIME, wakers);
    }

    /// Like [`Self::acknowledge_each`], with the arrival time of the response.
    #[inline]
    pub fn acknowledge_each_at(mut self, appended: Appended, arrived_at: Monotonic, wakers: &mut Vec<Waker>) {
        if let Some(ResponseSink::Group(group)) = &self.sink
            && !self.is_split
        {
            group.acknowledge(appended, wakers);
            self.sink = None;
            return;
        }
        let Appended { offsets, position, .. } = appended;
        let mut results = appended.into_results();
        if self.request_count == 1 {
            // Move the results, instead of searching for the end of the request's share.
            let next_reply = || {
                let results =
                    std::mem::replace(&mut results, RecordResults::missing(NoResultReason::NoStateMachine));
                Ok(Reply::Appended { offsets, position, results })
            };
            return self.store(next_reply, arrived_at, |waker| wakers.push(waker));
        }
        let records_per_request = (offsets.end.0 - offsets.start.0) / u64::from(self.request_count);
        let mut end = offsets.start;
        let next_reply = || {
            let start = end;
            end = start.plus(records_per_request);
            let results = results.take_first(records_per_request);
            Ok(Reply::Appended { offsets: Offsets { start, end }, position, results })
        };
        self.store(next_reply, arrived_at, |waker| wakers.push(waker));
    }

    /// Stores an error, and wakes the waiting task.
    pub fn fail(self, error: impl Into<Error>) {
        if let Some(waker) = self.finish(Err(error.into())) {
            waker.wake();
        }
    }

    /// Absorbs the requests of `following` if their slots or tags directly follow those of `self`. Returns whether they were
    /// merged.
    #[inline]
    pub fn merge(&mut self, following: &mut Responder) -> bool {
        let is_same_sink = match (&self.sink, &following.sink) {
            (Some(ResponseSink::Page(this)), Some(ResponseSink::Page(other))) => Arc::ptr_eq(this, other),
            (Some(ResponseSink::Queue(this)), Some(ResponseSink::Queue(other))) => Arc::ptr_eq(this, other),
            _ => false,
        };
        let can_merge = is_same_sink
            && self.uses_cached_catalog == following.uses_cached_catalog
            && self.first_key.checked_add(self.request_count.into()) == Some(following.first_key);
        if can_merge {
            self.request_count += following.request_count;
            following.sink = None;
        }
        can_merge
    }

    /// Undoes [`Self::merge`]: returns a responder for each request, in order.
    pub fn split(mut self) -> impl Iterator<Item = Responder> {
        // `self` remains responsible for the requests that have not been returned yet, so they fail with an unknown
        // outcome if the iterator is dropped.
        std::iter::from_fn(move || (self.request_count > 0).then(|| self.take_first(1)))
    }

    /// Returns a responder for the first `count` requests. `self` then responds only to the others.
    #[must_use]
    pub(crate) fn take_first(&mut self, count: u32) -> Responder {
        self.request_count -= count;
        self.is_split |= self.request_count > 0;
        let sink = if self.request_count == 0 { self.sink.take() } else { self.sink.clone() };
        let first = Responder { sink, request_count: count, ..*self };
        self.first_key = self.first_key.wrapping_add(count.into());
        first
    }

    /// Returns a new responder for the same requests. Responding through `self` then has no effect.
    #[must_use]
    pub fn take(&mut self) -> Responder {
        Responder { sink: self.sink.take(), ..*self }
    }

    /// The number of requests that this responder completes.
    #[inline]
    pub fn request_count(&self) -> u32 {
        self.request_count
    }

    /// Whether any receiver of the responses still exists.
    pub fn is_awaited(&self) -> bool {
        match &self.sink {
            Some(ResponseSink::Page(page)) => {
                !lock(page)[self.slots()].iter().all(|slot| matches!(slot, Slot::Abandoned))
            }
            Some(ResponseSink::Queue(queue)) => !lock(queue).is_closed,
            Some(ResponseSink::Group(group)) => Arc::strong_count(group) > 1,
            None => false,
        }
    }

    fn slots(&self) -> std::ops::Range<usize> {
        self.first_key as usize..self.first_key as usize + self.request_count as usize
    }

    /// Stores an outcome for each request. `collect_waker` runs under the lock, so it must only store the wakers, not
    /// wake them.
    #[inline]
    fn store(
        mut self,
        mut outcome: impl FnMut() -> RequestResult,
        arrived_at: Monotonic,
        mut collect_waker: impl FnMut(Waker),
    ) {
        match self.sink.take() {
            Some(ResponseSink::Page(page)) => {
                for slot in &mut lock(&page)[self.slots()] {
                    match std::mem::replace(slot, Slot::Ready(outcome())) {
                        Slot::Empty => {}
                        Slot::Waiting(waker) => collect_waker(waker),
                        Slot::Abandoned => *slot = Slot::Empty,
                        Slot::Ready(_) => panic!("a request got a second response"),
                    }
                }
            }
            Some(ResponseSink::Queue(queue)) => {
                let mut queue = lock(&queue);
                if !queue.is_closed {
                    let tags = (0..self.request_count).map(|n| self.first_key + u64::from(n));
                    queue.responses.extend(tags.map(|tag| Completed {
                        tag,
                        outcome: outcome(),
                        at: arrived_at,
                    }));
                    queue.waker.take().into_iter().for_each(collect_waker);
                }
            }
            Some(ResponseSink::Group(group)) => {
                self.slots().filter_map(|index| group.store(index, outcome())).for_each(collect_waker)
            }
            None => {}
        }
    }

    /// Fails the requests with an unknown outcome, because their records may or may not be in the log.
    fn fail_as_unknown(&mut self) {
        self.take().fail(RequestError::Unknown);
    }
}

impl Drop for Responder {
    #[inline]
    fn drop(&mut self) {
        if self.sink.is_some() {
            self.fail_as_unknown();
        }
    }
}

/// The caller's end of the channel for a single request.
#[derive(Debug)]
pub struct ResponseReceiver {
    /// `None` once the response has been taken.
    page: Option<Arc<SlotPage>>,
    slot: usize,
}

/// Creates a one-shot channel for a single response.
#[inline]
pub fn channel() -> (Responder, ResponseReceiver) {
    // The thread-local pool is unavailable while the thread exits, so a new page is allocated in that case.
    let (page, slot) = PAGE_POOL.try_with(|pages| pages.borrow_mut().next_slot()).unwrap_or_default();
    let sink = Some(ResponseSink::Page(Arc::clone(&page)));
    (
        Responder {
            sink,
            first_key: slot as u64,
            request_count: 1,
            uses_cached_catalog: false,
            may_forward: false,
            is_split: false,
        },
        ResponseReceiver { page: Some(page), slot },
    )
}

impl ResponseReceiver {
    /// Returns the response if it has arrived. Otherwise `cx` is woken when it arrives.
    #[inline]
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<RequestResult> {
        let Some(page) = &self.page else { return Poll::Pending };
        let mut slots = lock(page);
        let slot = &mut slots[self.slot];
        match slot {
            Slot::Empty | Slot::Abandoned => *slot = Slot::Waiting(cx.waker().clone()),
            Slot::Waiting(waker) if waker.will_wake(cx.waker()) => {}
            Slot::Waiting(waker) => {
                // Release the lock before the old waker is dropped; see the module comment.
                let _old_waker = std::mem::replace(waker, cx.waker().clone());
                drop(slots);
            }
            Slot::Ready(_) => {
                if let Slot::Ready(outcome) = std::mem::take(slot) {
                    drop(slots);
                    self.page = None;
                    return Poll::Ready(outcome);
                }
            }
        }
        Poll::Pending
    }

    /// Gives up the slot: clears it if the response has arrived, and otherwise leaves that to the responder.
    fn abandon(&self, page: &SlotPage) {
        let mut slots = lock(page);
        let slot = &mut slots[self.slot];
        let new_state = if matches!(slot, Slot::Ready(_)) { Slot::Empty } else { Slot::Abandoned };
        // The old state may hold a waker, which must be dropped only after the lock is released.
        let _old_slot = std::mem::replace(slot, new_state);
        drop(slots);
    }
}

impl Drop for ResponseReceiver {
    #[inline]
    fn drop(&mut self) {
        if let Some(page) = &self.page {
            self.abandon(page);
        }
    }
}

/// The caller's end for the responses to many requests. The queue is unbounded, so its owner must limit the number of
/// requests in flight.
#[derive(Debug, Default)]
pub struct ResponseQueue {
    queue: Arc<Mutex<SharedQueue>>,
    /// The responses that were last swapped out of the shared queue, and can be taken without locking.
    arrived: VecDeque<Completed<Reply>>,
}

impl ResponseQueue {
    /// Returns a `Responder` that puts its response into this queue under `tag`.
    #[inline]
    pub fn responder_for(&self, tag: u64) -> Responder {
        Responder {
            sink: Some(ResponseSink::Queue(Arc::clone(&self.queue))),
            first_key: tag,
            request_count: 1,
            uses_cached_catalog: false,
            may_forward: false,
            is_split: false,
        }
    }

    /// The number of queued responses.
    pub fn len(&self) -> usize {
        self.arrived.len() + lock(&self.queue).responses.len()
    }

    /// Whether no response is queued.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Takes the next response.
    #[inline]
    pub fn take(&mut self) -> Option<Completed<Reply>> {
        self.take_with_waker(None)
    }

    /// Takes the next response. If there is none, `cx` is woken when one arrives.
    #[inline]
    pub fn take_or_register(&mut self, cx: &mut Context<'_>) -> Option<Completed<Reply>> {
        self.take_with_waker(Some(cx.waker()))
    }

    /// Takes the next response. If there is none, registers `waker`, if given.
    #[inline]
    fn take_with_waker(&mut self, waker: Option<&Waker>) -> Option<Completed<Reply>> {
        if self.arrived.is_empty() {
            let mut queue = lock(&self.queue);
            std::mem::swap(&mut self.arrived, &mut queue.responses);
            // The replaced waker must be dropped only after the lock is released.
            let _old_waker =
                waker.filter(|_| self.arrived.is_empty()).map(|waker| queue.waker.replace(waker.clone()));
            drop(queue);
        }
        self.arrived.pop_front()
    }
}

impl Drop for ResponseQueue {
    fn drop(&mut self) {
        let closed = SharedQueue { is_closed: true, ..SharedQueue::default() };
        // The old queue may hold a waker, which must be dropped only after the lock is released.
        let _old_queue = std::mem::replace(&mut *lock(&self.queue), closed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::task::Wake;
    use std::time::Duration;
    use tidelog_types::Offset;

    fn wait(receiver: ResponseReceiver) -> RequestResult {
        crate::Pending::new(receiver, Ok).wait()
    }

    /// Returns a reply of an arbitrary kind that carries `value`.
    fn reply(value: u64) -> RequestResult {
        Ok(Reply::Admin(tidelog_protocol::AdminReply::Drained { partitions_led: value }))
    }

    /// A waker that counts its wake-ups.
    #[derive(Default)]
    struct WakeCounter(AtomicU32);

    impl WakeCounter {
        fn wake_count(&self) -> u32 {
            self.0.load(Ordering::Relaxed)
        }
    }

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn storing_response_does_not_wake_caller() {
        let counter = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&counter));
        let mut cx = Context::from_waker(&waker);
        let (responder, mut receiver) = channel();
        assert_eq!(receiver.poll(&mut cx), Poll::Pending);
        let returned_waker = responder.finish(reply(7));
        assert_eq!(counter.wake_count(), 0);
        assert!(returned_waker.is_some_and(|waker| waker.will_wake(cx.waker())));
        assert_eq!(receiver.poll(&mut cx), Poll::Ready(reply(7)));
        // There is no waker if the caller has not polled yet, or has dropped its receiver.
        let (responder, mut receiver) = channel();
        assert!(responder.finish(reply(8)).is_none());
        assert_eq!(receiver.poll(&mut cx), Poll::Ready(reply(8)));
        let (responder, receiver) = channel();
        drop(receiver);
        assert!(responder.finish(reply(9)).is_none());
    }

    #[test]
    fn dropped_responder_reports_unknown_outcome() {
        let counter = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&counter));
        let mut cx = Context::from_waker(&waker);
        let (responder, mut receiver) = channel();
        assert_eq!(receiver.poll(&mut cx), Poll::Pending);
        drop(responder);
        assert_eq!(counter.wake_count(), 1);
        assert_eq!(receiver.poll(&mut cx), Poll::Ready(Err(RequestError::Unknown.into())));
        let (responder, receiver) = channel();
        drop(responder);
        assert_eq!(wait(receiver), Err(RequestError::Unknown.into()));
    }

    #[test]
    fn queue_owner_is_woken_once_for_many_responses() {
        let counter = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&counter));
        let mut cx = Context::from_waker(&waker);
        let mut queue = ResponseQueue::default();
        let take_tag_and_outcome =
            |queue: &mut ResponseQueue| queue.take().map(|completed| (completed.tag, completed.outcome));
        let mut responders = (0..3).map(|tag| queue.responder_for(tag)).collect::<Vec<_>>().into_iter();
        assert_eq!(queue.take_or_register(&mut cx), None);
        let wakers: Vec<_> =
            responders.by_ref().take(2).map(|responder| responder.finish(reply(1))).collect();
        assert!(wakers[0].is_some() && wakers[1].is_none(), "only the first response returns the waker");
        assert_eq!(
            (take_tag_and_outcome(&mut queue), take_tag_and_outcome(&mut queue)),
            (Some((0, reply(1))), Some((1, reply(1))))
        );
        assert_eq!(queue.take_or_register(&mut cx), None);
        // The third responder is dropped without a response, which wakes the owner.
        drop(responders);
        assert_eq!(counter.wake_count(), 1);
        assert_eq!(take_tag_and_outcome(&mut queue), Some((2, Err(RequestError::Unknown.into()))));
        // A response to a dropped queue is discarded.
        let responder = queue.responder_for(3);
        drop(queue);
        assert!(responder.finish(reply(1)).is_none());
    }

    #[test]
    fn timed_out_wait_leaves_no_waker_registered() {
        let (responder, receiver) = channel();
        assert!(responder.is_awaited());
        assert!(crate::Pending::new(receiver, Ok).wait_timeout(Duration::from_millis(1)).is_err());
        assert!(!responder.is_awaited());
        assert!(responder.finish(reply(1)).is_none(), "no task is woken");
    }

    #[test]
    fn merged_requests_get_own_offsets_despite_dropped_receiver() {
        // The loop reuses the pages several times, and a page boundary may split the five requests into two merged
        // responders.
        for first_offset in (0..1000).step_by(5) {
            let (responders, mut receivers): (Vec<_>, Vec<_>) = (0..5).map(|_| channel()).unzip();
            let mut merged: Vec<Responder> = Vec::new();
            for mut responder in responders {
                assert!(responder.is_awaited());
                if !merged.last_mut().is_some_and(|group| group.merge(&mut responder)) {
                    merged.push(responder);
                }
            }
            assert!(merged.len() <= 2);
            // The receiver of request 2 is dropped before its response arrives.
            receivers.remove(2);
            let mut next_offset = first_offset;
            for group in merged {
                let offset = Offset(next_offset);
                next_offset += u64::from(group.request_count());
                let offsets = Offsets::new(offset, group.request_count());
                let results = RecordResults::missing(NoResultReason::NoStateMachine);
                group.acknowledge_each(
                    Appended::new(offsets, tidelog_types::Position::ZERO, results),
                    &mut Vec::new(),
                );
            }
            // The receiver of request 0 is dropped after its response has arrived.
            receivers.remove(0);
            let relative_offset = |receiver| {
                wait(receiver).and_then(crate::pending::into_appended).unwrap().offsets.start.0 - first_offset
            };
            assert_eq!(Vec::from_iter(receivers.into_iter().map(relative_offset)), [1, 3, 4]);
        }
        assert!(PAGE_POOL.with_borrow(|pages| pages.pages.len()) <= 2, "the pages are reused");
    }

    #[test]
    fn only_consecutive_tags_merge_and_each_gets_the_failure() {
        let mut queue = ResponseQueue::default();
        let other_queue = ResponseQueue::default();
        let mut merged = queue.responder_for(u64::MAX - 1);
        // A responder of another queue does not merge, and neither does tag 0 after the largest tag. Tag 0 fails first,
        // because its responder is dropped at once.
        assert!(!merged.merge(&mut other_queue.responder_for(u64::MAX)));
        assert!(merged.merge(&mut queue.responder_for(u64::MAX)));
        assert!(!merged.merge(&mut queue.responder_for(0)));
        drop(merged);
        let outcomes = Vec::from_iter(
            std::iter::from_fn(|| queue.take()).map(|completed| (completed.tag, completed.outcome)),
        );
        assert_eq!(outcomes, [0, u64::MAX - 1, u64::MAX].map(|tag| (tag, Err(RequestError::Unknown.into()))));
    }

    #[test]
    fn no_response_is_lost_between_threads() {
        for round in 0..2000 {
            let (responder, receiver) = channel();
            let thread = std::thread::spawn(move || responder.finish(reply(round)).map(Waker::wake));
            assert_eq!(wait(receiver), reply(round));
            thread.join().unwrap();
        }
    }
}
