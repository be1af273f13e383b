//! The apply threads of a shard: a thread pool for calls that may block, namely calls into state machines and their
//! snapshots.
//!
//! Calls are queued in lanes. The calls of one lane run sequentially, while different lanes run concurrently. A thread
//! is spawned when a lane has a call and no thread is idle, and exits after it has been idle for a while, unless it is
//! the last one. The shard never blocks on a call. It holds a [`CallHandle`], and is woken when the result is ready.
//!
//! A node that is driven by its caller, as in the simulator, has no threads. Its shard executes the calls itself in a
//! later step of its tick, so that results still arrive asynchronously.

use super::result_cache::ResultCache;
use crate::mailbox::lifecycle::panic_message;
use crate::mailbox::node_thread::enter_node_thread;
use crate::model::error::Error;
use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tidelog_io::{BackEnd, Completion, Foreground, Io, IoOptions, Wait, Waker, open_back_end};
use tidelog_types::{Monotonic, PartitionId};

/// The maximum number of apply threads per shard, and thus of state machines that can block without delaying another.
const THREADS_MAX: usize = 32;
/// The time after which an idle thread exits, unless it is the last one. If periodic calls such as snapshots each ran
/// on a new thread, glibc could give these threads one malloc arena after another, and every arena would retain the
/// memory that such a call had used.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after which a call counts as stuck.
pub(crate) const CALL_STUCK_AFTER: Duration = Duration::from_secs(10);
/// The interval between checks for stuck calls.
const STUCK_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum time for which a node's shutdown waits for outstanding calls.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies a lane: its partition, and whether it reads snapshots (`true`) or calls the state machine (`false`).
type LaneKey = (PartitionId, bool);
type ApplyJob = Box<dyn FnOnce(&mut CallingThread<'_, '_>) + Send>;

/// The shard's handle to its apply threads.
pub(crate) struct ApplyThreads {
    pool: Arc<Pool>,
    /// Without threads, the maximum delay before a call is executed.
    delay_max: Duration,
    /// Without threads, a further delay for the calls with a certain name.
    extra_delays: BTreeMap<&'static str, Duration>,
    /// Without threads, the time at which each lane's next call is due, and the earliest of these times.
    due_times: BTreeMap<LaneKey, Monotonic>,
    first_due_at: Option<Monotonic>,
    /// The calls that were running at the last check.
    running: BTreeMap<LaneKey, RunningCall>,
    next_check: Monotonic,
}

/// A call that has not returned yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunningCall {
    pub(crate) partition: PartitionId,
    pub(crate) call: &'static str,
    /// The time at which the shard first saw the call running.
    pub(crate) since: Monotonic,
    /// Distinguishes this call from later calls in the same lane.
    sequence: u64,
    is_stuck: bool,
}

/// The state that the shard shares with its apply threads.
struct Pool {
    state: Mutex<Lanes>,
    has_work: Condvar,
    /// Wakes the shard. `None` if there are no threads.
    waker: Option<Waker>,
    /// Whether the shard has work: a call has finished or, without threads, is waiting to be executed.
    has_pending_events: AtomicBool,
    is_shutting_down: AtomicBool,
    results: Mutex<ResultCache>,
}

#[derive(Default)]
struct Lanes {
    /// The queue of each lane that has a waiting or running call.
    queues: BTreeMap<LaneKey, CallQueue>,
    /// The lanes whose next call may begin.
    ready: VecDeque<LaneKey>,
    /// The partitions whose calls have finished.
    finished: Vec<PartitionId>,
    /// The first panic of a call, or the failure to start a thread. The node must then shut down.
    failure: Option<Error>,
    calls_started: u64,
    thread_count: usize,
    idle_threads: usize,
}

#[derive(Default)]
struct CallQueue {
    waiting: VecDeque<(&'static str, ApplyJob)>,
    /// The name and the sequence number of the running call.
    running: Option<(&'static str, u64)>,
}

impl Lanes {
    fn start_call(&mut self, key: LaneKey) -> ApplyJob {
        self.calls_started += 1;
        let queue = self.queues.get_mut(&key).expect("a ready lane has calls");
        let (name, job) = queue.waiting.pop_front().expect("a ready lane has a waiting call");
        queue.running = Some((name, self.calls_started));
        job
    }

    fn finish_call(&mut self, key: LaneKey) {
        self.finished.push(key.0);
        match self.queues.get_mut(&key).filter(|queue| !queue.waiting.is_empty()) {
            Some(queue) => {
                queue.running = None;
                self.ready.push_back(key);
            }
            None => _ = self.queues.remove(&key),
        }
    }
}

impl Pool {
    fn lock(&self) -> MutexGuard<'_, Lanes> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn notify_shard(&self) {
        self.has_pending_events.store(true, Ordering::Release);
        self.waker.iter().for_each(Waker::wake);
    }

    fn push(self: &Arc<Pool>, key: LaneKey, name: &'static str, job: ApplyJob) {
        if self.waker.is_none() && self.is_shutting_down.load(Ordering::Acquire) {
            return;
        }
        let mut lanes = self.lock();
        let was_lane_idle = !lanes.queues.contains_key(&key);
        lanes.queues.entry(key).or_default().waiting.push_back((name, job));
        if !was_lane_idle {
            // The lane is already in `ready`, or returns there when its running call finishes.
            return;
        }
        lanes.ready.push_back(key);
        if self.waker.is_none() {
            return self.notify_shard();
        }
        if lanes.ready.len() > lanes.idle_threads && lanes.thread_count < THREADS_MAX {
            let pool = Arc::clone(self);
            match std::thread::Builder::new().name("tidelog-apply".into()).spawn(move || pool.run_worker()) {
                Ok(_) => {
                    (lanes.thread_count, lanes.idle_threads) =
                        (lanes.thread_count + 1, lanes.idle_threads + 1)
                }
                // One of the existing threads will execute the call.
                Err(_) if lanes.thread_count > 0 => {}
                Err(error) => {
                    let reason = format!("no thread could be started for the state machines: {error}");
                    lanes.failure.get_or_insert(Error::Host { reason });
                    self.notify_shard();
                }
            }
        }
        drop(lanes);
        self.has_work.notify_one();
    }

    /// The main loop of an apply thread.
    fn run_worker(&self) {
        enter_node_thread();
        tidelog_io::unpin();
        let mut lanes = self.lock();
        let mut timed_out = false;
        loop {
            let Some(key) = lanes.ready.pop_front() else {
                if (timed_out && lanes.thread_count > 1) || self.is_shutting_down.load(Ordering::Acquire) {
                    (lanes.thread_count, lanes.idle_threads) =
                        (lanes.thread_count - 1, lanes.idle_threads - 1);
                    return;
                }
                let wait_result =
                    self.has_work.wait_timeout(lanes, IDLE_TIMEOUT).unwrap_or_else(PoisonError::into_inner);
                (lanes, timed_out) = (wait_result.0, wait_result.1.timed_out());
                continue;
            };
            let job = lanes.start_call(key);
            (lanes.idle_threads, timed_out) = (lanes.idle_threads - 1, false);
            drop(lanes);
            let mut caller = CallingThread { pool: self, shard_io: None };
            let panic = catch_unwind(AssertUnwindSafe(|| job(&mut caller))).err();
            lanes = self.lock();
            if let Some(panic) = panic {
                lanes.failure.get_or_insert(Error::Panicked { message: panic_message(&*panic) });
            }
            lanes.finish_call(key);
            lanes.idle_threads += 1;
            drop(lanes);
            if self.is_shutting_down.load(Ordering::Acquire) {
                self.has_work.notify_all();
            }
            self.notify_shard();
            lanes = self.lock();
        }
    }
}

impl ApplyThreads {
    /// Without a `waker` there are no threads, and the shard executes each call after a random delay of up to
    /// `delay_max`. The threads share a [`ResultCache`] of `result_cache_bytes`.
    pub(crate) fn new(waker: Option<Waker>, delay_max: Duration, result_cache_bytes: usize) -> ApplyThreads {
        let pool = Pool {
            state: Mutex::default(),
            has_work: Condvar::new(),
            waker,
            has_pending_events: AtomicBool::new(false),
            is_shutting_down: AtomicBool::new(false),
            results: Mutex::new(ResultCache::new(result_cache_bytes)),
        };
        ApplyThreads {
            pool: Arc::new(pool),
            delay_max,
            extra_delays: BTreeMap::new(),
            due_times: BTreeMap::new(),
            first_due_at: None,
            running: BTreeMap::new(),
            next_check: Monotonic(0),
        }
    }

    /// Without threads, delays each later call with this name.
    pub(crate) fn delay_calls(&mut self, name: &'static str, delay: Duration) {
        self.extra_delays.insert(name, delay);
    }

    /// Returns the lane for a partition's state machine calls. Successive state machines of the partition share the
    /// lane, so a new one is only called after the last call of its predecessor.
    pub(crate) fn lane(&self, partition: PartitionId) -> Lane {
        Lane { pool: Arc::clone(&self.pool), key: (partition, false) }
    }

    /// The time at which [`Self::take_finished`] has work, unless a thread wakes the shard earlier.
    #[inline]
    pub(crate) fn deadline(&self, now: Monotonic) -> Option<Monotonic> {
        if self.pool.has_pending_events.load(Ordering::Acquire) { Some(now) } else { self.first_due_at }
    }

    /// Returns the partitions whose calls have finished. Without threads, it first executes the calls that are due, and
    /// collects unrelated I/O completions that arrive meanwhile in `other_completions`.
    ///
    /// # Errors
    /// Fails if a call has panicked or no thread can be started. The node must then shut down.
    pub(crate) fn take_finished(
        &mut self,
        io: &mut dyn Io,
        other_completions: &mut Vec<Completion>,
    ) -> Result<Vec<PartitionId>, Error> {
        self.pool.has_pending_events.swap(false, Ordering::Acquire);
        if self.pool.waker.is_none() {
            self.run_due_calls(io, other_completions);
        }
        let mut lanes = self.pool.lock();
        lanes.failure.take().map_or_else(|| Ok(std::mem::take(&mut lanes.finished)), Err)
    }

    fn run_due_calls(&mut self, io: &mut dyn Io, other_completions: &mut Vec<Completion>) {
        let now = io.precise_now();
        let ready_lanes = std::mem::take(&mut self.pool.lock().ready);
        for key in ready_lanes {
            let name = self.pool.lock().queues.get(&key).and_then(|queue| Some(queue.waiting.front()?.0));
            let extra_delay = name.and_then(|name| self.extra_delays.get(name)).copied().unwrap_or_default();
            let delay_ns = match u64::try_from(self.delay_max.as_nanos()).unwrap_or(u64::MAX) {
                0 => 0,
                delay_max_ns => io.random() % delay_max_ns,
            };
            self.due_times.insert(key, now.after(Duration::from_nanos(delay_ns) + extra_delay));
        }
        for (key, _) in self.due_times.extract_if(.., |_, at| *at <= now) {
            let job = self.pool.lock().start_call(key);
            let mut foreground = Foreground::new(io);
            job(&mut CallingThread { pool: &self.pool, shard_io: Some(&mut foreground) });
            other_completions.extend(foreground.finish());
            self.pool.lock().finish_call(key);
        }
        self.first_due_at = self.due_times.values().copied().min();
        if !self.pool.lock().ready.is_empty() {
            self.pool.notify_shard();
        }
    }

    /// Periodically checks for stuck calls, and passes each of them to `report` once.
    #[inline]
    pub(crate) fn check_stuck_calls(&mut self, now: Monotonic, mut report: impl FnMut(&RunningCall)) {
        if now < self.next_check {
            return;
        }
        self.next_check = now.after(STUCK_CHECK_INTERVAL);
        let previously_running = std::mem::take(&mut self.running);
        for (key, queue) in &self.pool.lock().queues {
            let Some((call, sequence)) = queue.running else { continue };
            let new_call = RunningCall { partition: key.0, call, since: now, sequence, is_stuck: false };
            self.running.insert(
                *key,
                previously_running
                    .get(key)
                    .copied()
                    .filter(|running| running.sequence == sequence)
                    .unwrap_or(new_call),
            );
        }
        for running in self
            .running
            .values_mut()
            .filter(|running| !running.is_stuck && now.since(running.since) >= CALL_STUCK_AFTER)
        {
            running.is_stuck = true;
            report(running);
        }
    }

    /// The calls that were stuck at the last check.
    pub(crate) fn stuck(&self) -> impl Iterator<Item = &RunningCall> {
        self.running.values().filter(|running| running.is_stuck)
    }

    /// Shuts the pool down and waits for the remaining calls. It waits by polling `io`, so that it does not block
    /// an application's thread that drives the shard. The I/O completions that arrive meanwhile are discarded.
    ///
    /// # Errors
    /// Fails if a call has panicked or does not return in time. A hung thread is left running.
    pub(crate) fn shutdown(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        self.begin_shutdown();
        let deadline = io.precise_now().after(SHUTDOWN_TIMEOUT);
        loop {
            let mut lanes = self.pool.lock();
            if let Some(failure) = lanes.failure.take_if(|_| io.precise_now() >= deadline) {
                return Err(failure);
            }
            let running = lanes.queues.iter().find_map(|(key, queue)| Some((key.0, queue.running?.0)));
            match running {
                Some((partition, call)) if io.precise_now() >= deadline => {
                    return Err(Error::StateMachineHangs { partition, call, waited: SHUTDOWN_TIMEOUT });
                }
                _ if lanes.queues.is_empty() || io.precise_now() >= deadline => {
                    return lanes.failure.take().map_or(Ok(()), Err);
                }
                _ => drop(lanes),
            }
            io.poll(Wait::Until(deadline), &mut Vec::new());
        }
    }

    /// Signals running calls to return early and the threads to exit. Returns whether the shutdown began with this
    /// call.
    fn begin_shutdown(&self) -> bool {
        let mut lanes = self.pool.lock();
        let is_first = !self.pool.is_shutting_down.swap(true, Ordering::AcqRel);
        let cancelled_calls = self.pool.waker.is_none().then(|| std::mem::take(&mut *lanes));
        drop(lanes);
        drop(cancelled_calls);
        self.pool.has_work.notify_all();
        is_first
    }
}

impl Drop for ApplyThreads {
    /// Waits for the remaining calls if the shard has panicked and therefore skipped [`Self::shutdown`].
    fn drop(&mut self) {
        if self.begin_shutdown() {
            drop(
                self.pool
                    .has_work
                    .wait_timeout_while(self.pool.lock(), SHUTDOWN_TIMEOUT, |lanes| !lanes.queues.is_empty()),
            );
        }
    }
}

/// A handle to a queue of calls that run sequentially.
#[derive(Clone)]
pub(crate) struct Lane {
    pool: Arc<Pool>,
    key: LaneKey,
}

impl Lane {
    /// The lane that reads the snapshots of the same partition.
    pub(crate) fn for_snapshots(&self) -> Lane {
        Lane { pool: Arc::clone(&self.pool), key: (self.key.0, true) }
    }

    /// The shard's cache of state machine results for retried requests.
    pub(crate) fn results(&self) -> MutexGuard<'_, ResultCache> {
        self.pool.results.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a call. `name` identifies it in log and error messages.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl FnOnce(&mut CallingThread<'_, '_>) -> T + Send + 'static,
    ) -> CallHandle<T> {
        let handle = CallHandle::default();
        let result_slot = handle.clone();
        self.pool.push(self.key, name, Box::new(move |caller| result_slot.set(work(caller))));
        handle
    }
}

/// A slot for the result of a call, which all clones share. The call is executed even if nobody waits for the result.
pub(crate) struct CallHandle<T>(Arc<Mutex<Option<T>>>);

impl<T> CallHandle<T> {
    pub(crate) fn ready(result: T) -> CallHandle<T> {
        CallHandle(Arc::new(Mutex::new(Some(result))))
    }

    pub(crate) fn set(&self, result: T) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
    }

    pub(crate) fn is_done(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// Takes the result, if it is ready.
    pub(crate) fn take(&self) -> Option<T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl<T> Default for CallHandle<T> {
    fn default() -> CallHandle<T> {
        CallHandle(Arc::default())
    }
}

impl<T> Clone for CallHandle<T> {
    fn clone(&self) -> CallHandle<T> {
        CallHandle(Arc::clone(&self.0))
    }
}

/// The context of the thread that executes a call.
pub(crate) struct CallingThread<'a, 'io> {
    pool: &'a Pool,
    /// The shard's I/O backend, if there are no threads and the shard executes the call itself.
    shard_io: Option<&'a mut Foreground<'io>>,
}

impl<'a> CallingThread<'a, '_> {
    /// The flag that is set when the node shuts down. A long call should then return early.
    pub(crate) fn shutdown_flag(&self) -> &'a AtomicBool {
        &self.pool.is_shutting_down
    }

    /// Returns a function that reports whether `duration` has elapsed. Without threads, it always returns `false`.
    #[allow(clippy::disallowed_methods, reason = "a simulated node has no threads")]
    pub(crate) fn timer(&self, duration: Duration) -> impl Fn() -> bool + use<> {
        let started_at = self.pool.waker.is_some().then(std::time::Instant::now);
        move || started_at.is_some_and(|started_at| started_at.elapsed() >= duration)
    }

    /// Calls `work` with blocking access to the node's files.
    ///
    /// # Errors
    /// Fails if no I/O backend can be opened on this thread.
    pub(crate) fn with_io<T>(&mut self, work: impl FnOnce(&mut Foreground<'_>) -> T) -> Result<T, String> {
        if let Some(foreground) = &mut self.shard_io {
            return Ok(work(foreground));
        }
        let mut io =
            open_back_end(BackEnd::Blocking, &IoOptions::default()).map_err(|error| error.to_string())?;
        Ok(work(&mut Foreground::new(&mut *io)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;

    /// Regression test: each periodic snapshot ran on a new thread, and the memory of an idle node doubled.
    #[test]
    #[ignore = "it waits for real timeouts: `.ci/long` runs it"]
    #[allow(clippy::disallowed_methods, reason = "the test shows that a real thread outlasts a timeout")]
    fn idle_threads_exit_except_for_the_last() {
        let threads = ApplyThreads::new(Some(Waker::none()), Duration::ZERO, 0);
        let barrier = Arc::new(Barrier::new(4));
        for partition in 0..3 {
            let barrier = Arc::clone(&barrier);
            threads.lane(PartitionId(partition)).spawn("apply", move |_| barrier.wait());
        }
        // The barrier opens once each call has a thread of its own.
        barrier.wait();
        std::thread::sleep(2 * IDLE_TIMEOUT);
        assert_eq!(threads.pool.lock().thread_count, 1);
    }
}
