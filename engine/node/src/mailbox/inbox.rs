//! The inbox of the shard: a bounded queue and a wake-up, for handles on any thread (R14).
//!
//! Handles add their requests to a buffer under a lock. The shard swaps that buffer for an empty one, so it takes the lock
//! once for all requests that have come. Requests that are still queued when the shard ends are refused.
//!
//! A shard that cannot write now lets small appends gather: they wake it only in groups. It would otherwise take a turn,
//! and contend for the lock, for every few of them.

use crate::mailbox::answer::Responder;
use crate::mailbox::life_cycle::LifeCycle;
use crate::mailbox::metrics::SharedMetrics;
use crate::mailbox::origin::{Origin, QueuedRequest};
use crate::mailbox::shared_view::SharedView;
use crate::request::{Request, RequestError, UnavailableReason, Write};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tidelog_io::{Processor, Waker};
use tidelog_protocol::RUN_RECORD_BYTES_MAX;
use tidelog_types::PartitionId;

/// A caller needs about as long for so many requests as memory needs to come from another core.
const CLAIMED_AHEAD: usize = 4;

/// The state that the handles share with the shard.
#[derive(Debug, Default)]
struct SharedQueue {
    buffer: Mutex<Buffer>,
    /// The length of the buffer. It is written under the lock.
    queued: AtomicUsize,
    /// The number of commands that the shard has swapped out, and left for a later turn. It rises under the lock.
    left: AtomicUsize,
    /// The number of small appends that may gather without a wake-up. It is read under the lock.
    may_gather: AtomicUsize,
    /// Whether a caller has dropped a read since the shard last looked.
    has_dropped: AtomicBool,
}

#[derive(Debug, Default)]
struct Buffer {
    commands: VecDeque<QueuedRequest>,
    is_closed: bool,
}

impl SharedQueue {
    #[inline]
    fn lock(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The shard's side of the queue. Dropping it answers what is queued.
#[derive(Debug, Default)]
pub struct Commands {
    shared: Arc<SharedQueue>,
    /// The buffer that was swapped out last.
    taken: VecDeque<QueuedRequest>,
    /// The last value that the handles were given.
    may_gather: usize,
    pub(crate) life_cycle: Arc<LifeCycle>,
    /// Whether the shard runs on a thread of its own and may use worker threads.
    pub(crate) has_threads: bool,
    pub(crate) metrics: Arc<SharedMetrics>,
    /// The state shared between the shards, if the node has several.
    pub(crate) shared_view: Option<Arc<SharedView>>,
}

impl Commands {
    /// Creates an empty queue, for a shard that gets work only from its transport.
    pub fn none() -> Commands {
        Commands::default()
    }

    /// Whether a caller has dropped a read since the last call.
    #[inline]
    pub(crate) fn take_dropped(&self) -> bool {
        let has_dropped = &self.shared.has_dropped;
        has_dropped.load(Ordering::Relaxed) && has_dropped.swap(false, Ordering::Acquire)
    }

    /// The oldest commands, for the shard to take out. [`Self::free_room`] must follow the last call of a turn.
    #[inline]
    pub(crate) fn oldest(&mut self) -> &mut VecDeque<QueuedRequest> {
        if self.taken.is_empty() && !self.is_empty() {
            let mut buffer = self.shared.lock();
            std::mem::swap(&mut self.taken, &mut buffer.commands);
            self.shared.left.store(self.taken.len(), Ordering::Relaxed);
            self.shared.queued.store(0, Ordering::Relaxed);
        }
        &mut self.taken
    }

    /// Lets so many small appends gather without a wake-up. Unless it is 0, something else must cause a turn soon.
    /// [`Self::is_due`] must follow before the shard sleeps.
    #[inline]
    pub(crate) fn let_gather(&mut self, appends: usize) {
        if appends != self.may_gather {
            // With the lock, a handle either sees the lower limit, or has already counted its append.
            let _lock = (appends < self.may_gather).then(|| self.shared.lock());
            self.shared.may_gather.store(appends, Ordering::Relaxed);
            self.may_gather = appends;
        }
    }

    /// Whether commands need a turn now, although no wake-up may come for them.
    #[inline]
    pub(crate) fn is_due(&self) -> bool {
        !self.taken.is_empty() || self.len() > self.may_gather
    }

    /// Gives the room of the commands that were taken back to the handles.
    pub(crate) fn free_room(&self) {
        self.shared.left.store(self.taken.len(), Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// A command counts at the latest when its wake-up has arrived.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.taken.len() + self.shared.queued.load(Ordering::Relaxed)
    }
}

impl Drop for Commands {
    /// Refuses the requests that the shard did not take before it ended. None of them was carried out.
    fn drop(&mut self) {
        self.shared.lock().is_closed = true;
        while let Some(QueuedRequest { origin: Origin::Local(asker), .. }) = self.oldest().pop_front() {
            asker.fail(ended(&self.life_cycle));
        }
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
    shared: Arc<SharedQueue>,
    capacity: usize,
    waker: Waker,
    life_cycle: Arc<LifeCycle>,
    metrics: Arc<SharedMetrics>,
}

/// The time after which a refused caller of a handle may try again.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(10);

pub(crate) fn inbox(capacity: usize, waker: Waker, life_cycle: Arc<LifeCycle>) -> (Inbox, Commands) {
    let mut commands = Commands::none();
    commands.life_cycle = Arc::clone(&life_cycle);
    let (shared, metrics) = (Arc::clone(&commands.shared), Arc::clone(&commands.metrics));
    (Inbox { shared, capacity, waker, life_cycle, metrics }, commands)
}

impl Inbox {
    /// Queues a request without waking the shard. Returns whether the caller must wake it. A full
    /// queue answers *busy*, a stopped shard *unavailable*.
    #[inline(always)]
    pub(crate) fn hand_over(&self, request: Request, asker: Responder) -> bool {
        let mut buffer = self.shared.lock();
        let is_closed = buffer.is_closed;
        if is_closed || buffer.commands.len() + self.shared.left.load(Ordering::Relaxed) >= self.capacity {
            drop(buffer);
            // This is the requester's own thread, but the answer may also be awaited elsewhere.
            asker.fail(if is_closed { self.ended() } else { RequestError::busy(RETRY_AFTER) });
            return false;
        }
        let partition = request.partition().unwrap_or(PartitionId::CORE);
        let is_small = matches!(&request, Request::Write(Write::Append { batch, .. }) if batch.payload().len() <= RUN_RECORD_BYTES_MAX);
        if let Some(last) = buffer.commands.back() {
            // The shard has used this memory last.
            Processor::claim(std::ptr::from_ref(last).wrapping_add(CLAIMED_AHEAD), 1);
        }
        buffer.commands.push_back(QueuedRequest::new(Origin::Local(asker), partition, request));
        self.shared.queued.store(buffer.commands.len(), Ordering::Relaxed);
        !is_small
            || buffer.commands.len() > self.shared.may_gather.load(Ordering::Relaxed).min(self.capacity / 4)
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
        self.shared.has_dropped.store(true, Ordering::Release);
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
        let answers = tidelog_api::backend::Answers::default();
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Admin;

    const REQUEST: Request = Request::Admin(Admin::AcceptTime);

    #[test]
    fn commands_that_the_shard_has_left_count_against_the_bound() {
        let (inbox, mut commands) = inbox(3, Waker::new(|| {}), Arc::default());
        let fill = || (0..9).filter(|_| inbox.hand_over(REQUEST, tidelog_api::backend::channel().0)).count();
        assert_eq!(fill(), 3);
        commands.oldest().pop_front().unwrap();
        commands.free_room();
        assert_eq!((fill(), commands.len()), (1, 3));
    }

    #[test]
    fn only_small_appends_gather_and_none_is_overlooked_when_the_shard_can_write_again() {
        let (inbox, mut commands) = inbox(100, Waker::new(|| {}), Arc::default());
        let wakes = |request| inbox.hand_over(request, tidelog_api::backend::channel().0);
        let append = |bytes| Request::append(PartitionId(0), Default::default(), vec![0; bytes].into());
        commands.let_gather(4);
        assert!(!wakes(append(1)) && !commands.is_due());
        commands.let_gather(0);
        assert!(commands.is_due());
        commands.let_gather(4);
        assert_eq!([REQUEST, append(5000), append(1), append(1)].map(wakes), [true, true, false, true]);
    }

    #[test]
    fn every_request_that_races_with_the_end_is_refused() {
        for _ in 0..200 {
            let (inbox, mut commands) = inbox(100, Waker::new(|| {}), Arc::default());
            let [_, left] = [(); 2].map(|()| inbox.request(REQUEST));
            commands.oldest().pop_front().unwrap();
            let shard = std::thread::spawn(move || drop(commands));
            let racing = [(); 50].map(|()| inbox.request(REQUEST));
            shard.join().unwrap();
            for mut answer in racing.into_iter().chain([left]) {
                let cx = &mut std::task::Context::from_waker(std::task::Waker::noop());
                assert_eq!(answer.poll(cx), Err(inbox.ended()).into());
            }
        }
    }
}
