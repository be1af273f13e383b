//! The apply threads of a shard, which make the calls that may block: those of state machines and of their snapshots.
//!
//! Calls wait in *lanes*. The calls of one lane run one after the other, and different lanes run side by side. A thread
//! starts when a lane has a call and no thread is idle, and ends when it has been idle for a while. The shard never waits
//! for a call. It holds a [`CallHandle`], and is woken when the result is there.
//!
//! A node that its caller drives, as the simulator does, has no threads. Its shard makes the calls itself in a later step
//! of its turn, so that their results also come late.

use super::kept_results::KeptResults;
use crate::mailbox::life_cycle::words;
use crate::mailbox::own_thread::enter_node_thread;
use crate::model::error::Error;
use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tidelog_io::{BackEnd, Completion, Foreground, Io, IoOptions, Wait, Waker, open_back_end};
use tidelog_types::{Monotonic, PartitionId};

/// The maximum number of a shard's threads, and so of its state machines that can block without delaying another.
const THREADS_MAX: usize = 32;
/// The time after which an idle thread ends.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// The time after which a call counts as stalled.
pub(crate) const STALLS_AFTER: Duration = Duration::from_secs(10);
/// The interval between two searches for stalled calls.
const WATCH_EVERY: Duration = Duration::from_millis(500);
/// The longest time for which the end of a node waits for the calls.
const END_MAX: Duration = Duration::from_secs(5);

/// A partition, and whether the lane reads its snapshots or calls its state machine.
type LaneKey = (PartitionId, bool);
type ApplyJob = Box<dyn FnOnce(&mut CallingThread<'_, '_>) + Send>;

/// The shard's end of its apply threads.
pub(crate) struct ApplyThreads {
    pool: Arc<Pool>,
    /// The longest delay of a call without threads.
    delay_max: Duration,
    /// The times of the next calls without threads, and the earliest of them.
    due: BTreeMap<LaneKey, Monotonic>,
    first_due: Option<Monotonic>,
    /// The calls that were running at the last search.
    running: BTreeMap<LaneKey, RunningCall>,
    watch_at: Monotonic,
}

/// A call that has not returned yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunningCall {
    pub(crate) partition: PartitionId,
    pub(crate) call: &'static str,
    /// The time at which the shard first saw it.
    pub(crate) since: Monotonic,
    number: u64,
    is_stalled: bool,
}

struct Pool {
    state: Mutex<Lanes>,
    has_work: Condvar,
    /// Wakes the shard. `None` if there are no threads.
    waker: Option<Waker>,
    /// Whether the shard has something to do: a call has ended or, without threads, waits.
    has_news: AtomicBool,
    is_ending: AtomicBool,
    results: Mutex<KeptResults>,
}

#[derive(Default)]
struct Lanes {
    /// The calls of each lane that has one waiting or running.
    calls: BTreeMap<LaneKey, CallQueue>,
    /// The lanes whose next call may begin.
    ready: VecDeque<LaneKey>,
    /// The partitions of the calls that have ended.
    done: Vec<PartitionId>,
    failure: Option<Error>,
    begun: u64,
    threads: usize,
    idle: usize,
}

#[derive(Default)]
struct CallQueue {
    waiting: VecDeque<(&'static str, ApplyJob)>,
    /// The name and the number of the running call.
    running: Option<(&'static str, u64)>,
}

impl Lanes {
    fn begin(&mut self, key: LaneKey) -> ApplyJob {
        self.begun += 1;
        let calls = self.calls.get_mut(&key).expect("a ready lane has calls");
        let (name, work) = calls.waiting.pop_front().expect("a ready lane has a waiting call");
        calls.running = Some((name, self.begun));
        work
    }

    fn end(&mut self, key: LaneKey) {
        self.done.push(key.0);
        match self.calls.get_mut(&key).filter(|calls| !calls.waiting.is_empty()) {
            Some(calls) => {
                calls.running = None;
                self.ready.push_back(key);
            }
            None => _ = self.calls.remove(&key),
        }
    }
}

impl Pool {
    fn lock(&self) -> MutexGuard<'_, Lanes> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn notify_shard(&self) {
        self.has_news.store(true, Ordering::Release);
        self.waker.iter().for_each(Waker::wake);
    }

    fn push(self: &Arc<Pool>, key: LaneKey, name: &'static str, work: ApplyJob) {
        if self.waker.is_none() && self.is_ending.load(Ordering::Acquire) {
            return;
        }
        let mut lanes = self.lock();
        let is_ready = !lanes.calls.contains_key(&key);
        lanes.calls.entry(key).or_default().waiting.push_back((name, work));
        if !is_ready {
            return;
        }
        lanes.ready.push_back(key);
        if self.waker.is_none() {
            return self.notify_shard();
        }
        if lanes.ready.len() > lanes.idle && lanes.threads < THREADS_MAX {
            let pool = Arc::clone(self);
            match std::thread::Builder::new().name("tidelog-apply".into()).spawn(move || pool.serve()) {
                Ok(_) => (lanes.threads, lanes.idle) = (lanes.threads + 1, lanes.idle + 1),
                Err(_) if lanes.threads > 0 => {}
                Err(error) => {
                    let why = format!("no thread could be started for the state machines: {error}");
                    lanes.failure.get_or_insert(Error::Host { why });
                    self.notify_shard();
                }
            }
        }
        drop(lanes);
        self.has_work.notify_one();
    }

    /// The life of a thread.
    fn serve(&self) {
        enter_node_thread();
        tidelog_io::unpin();
        let (mut lanes, mut was_idle) = (self.lock(), false);
        loop {
            let Some(key) = lanes.ready.pop_front() else {
                if was_idle || self.is_ending.load(Ordering::Acquire) {
                    (lanes.threads, lanes.idle) = (lanes.threads - 1, lanes.idle - 1);
                    return;
                }
                let woken =
                    self.has_work.wait_timeout(lanes, IDLE_MAX).unwrap_or_else(PoisonError::into_inner);
                (lanes, was_idle) = (woken.0, woken.1.timed_out());
                continue;
            };
            let work = lanes.begin(key);
            (lanes.idle, was_idle) = (lanes.idle - 1, false);
            drop(lanes);
            let mut caller = CallingThread { pool: self, shard_io: None };
            let panic = catch_unwind(AssertUnwindSafe(|| work(&mut caller))).err();
            lanes = self.lock();
            if let Some(panic) = panic {
                lanes.failure.get_or_insert(Error::Panicked { what: words(&*panic) });
            }
            lanes.end(key);
            lanes.idle += 1;
            drop(lanes);
            if self.is_ending.load(Ordering::Acquire) {
                self.has_work.notify_all();
            }
            self.notify_shard();
            lanes = self.lock();
        }
    }
}

impl ApplyThreads {
    /// Without a `waker` there are no threads, and each call is made after a random delay of up to `delay_max`.
    pub(crate) fn new(waker: Option<Waker>, delay_max: Duration) -> ApplyThreads {
        let (has_news, is_ending, results) = Default::default();
        let pool =
            Pool { state: Mutex::default(), has_work: Condvar::new(), waker, has_news, is_ending, results };
        let (due, running) = Default::default();
        ApplyThreads {
            pool: Arc::new(pool),
            delay_max,
            due,
            first_due: None,
            running,
            watch_at: Monotonic(0),
        }
    }

    /// Returns the lane for the calls of a partition's state machines. A later one follows the last call of an earlier one.
    pub(crate) fn lane(&self, partition: PartitionId) -> Lane {
        Lane { pool: Arc::clone(&self.pool), key: (partition, false) }
    }

    /// The time at which [`Self::take_done`] has something to do, unless a thread wakes the shard before.
    #[inline]
    pub(crate) fn deadline(&self, now: Monotonic) -> Option<Monotonic> {
        if self.pool.has_news.load(Ordering::Acquire) { Some(now) } else { self.first_due }
    }

    /// Returns the partitions whose calls have ended. Without threads, it first makes the calls that are due, and
    /// `others` receives the completions that arrive meanwhile.
    ///
    /// # Errors
    /// If a call has panicked, or no thread can be started. The node must end.
    pub(crate) fn take_done(
        &mut self,
        io: &mut dyn Io,
        others: &mut Vec<Completion>,
    ) -> Result<Vec<PartitionId>, Error> {
        self.pool.has_news.swap(false, Ordering::Acquire);
        if self.pool.waker.is_none() {
            self.call_due(io, others);
        }
        let mut lanes = self.pool.lock();
        lanes.failure.take().map_or_else(|| Ok(std::mem::take(&mut lanes.done)), Err)
    }

    fn call_due(&mut self, io: &mut dyn Io, others: &mut Vec<Completion>) {
        let now = io.moment();
        for key in std::mem::take(&mut self.pool.lock().ready) {
            let delay = match u64::try_from(self.delay_max.as_nanos()).unwrap_or(u64::MAX) {
                0 => 0,
                max => io.random() % max,
            };
            self.due.insert(key, now.after(Duration::from_nanos(delay)));
        }
        for (key, _) in self.due.extract_if(.., |_, at| *at <= now) {
            let (work, mut fg) = (self.pool.lock().begin(key), Foreground::new(io));
            work(&mut CallingThread { pool: &self.pool, shard_io: Some(&mut fg) });
            others.extend(fg.finish());
            self.pool.lock().end(key);
        }
        self.first_due = self.due.values().copied().min();
        if !self.pool.lock().ready.is_empty() {
            self.pool.notify_shard();
        }
    }

    /// Searches for stalled calls from time to time, and passes each to `report` once.
    #[inline]
    pub(crate) fn watch(&mut self, now: Monotonic, mut report: impl FnMut(&RunningCall)) {
        if now < self.watch_at {
            return;
        }
        self.watch_at = now.after(WATCH_EVERY);
        let before = std::mem::take(&mut self.running);
        for (key, calls) in &self.pool.lock().calls {
            let Some((call, number)) = calls.running else { continue };
            let new = RunningCall { partition: key.0, call, since: now, number, is_stalled: false };
            self.running
                .insert(*key, before.get(key).copied().filter(|it| it.number == number).unwrap_or(new));
        }
        for running in
            self.running.values_mut().filter(|it| !it.is_stalled && now.since(it.since) >= STALLS_AFTER)
        {
            running.is_stalled = true;
            report(running);
        }
    }

    /// The stalled calls, as of the last search.
    pub(crate) fn stalled(&self) -> impl Iterator<Item = &RunningCall> {
        self.running.values().filter(|running| running.is_stalled)
    }

    /// Waits for the remaining calls. The wait polls `io`, so it blocks no host, and it discards the completions.
    ///
    /// # Errors
    /// If a call does not return in time, or has panicked. A thread that hangs is left running.
    pub(crate) fn end(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        self.begin_end();
        let until = io.moment().after(END_MAX);
        loop {
            let mut lanes = self.pool.lock();
            if let Some(failure) = lanes.failure.take_if(|_| io.moment() >= until) {
                return Err(failure);
            }
            let running = lanes.calls.iter().find_map(|(key, calls)| Some((key.0, calls.running?.0)));
            match running {
                Some((partition, call)) if io.moment() >= until => {
                    return Err(Error::MachineHangs { partition, call, waited: END_MAX });
                }
                _ if lanes.calls.is_empty() || io.moment() >= until => {
                    return lanes.failure.take().map_or(Ok(()), Err);
                }
                _ => drop(lanes),
            }
            io.poll(Wait::Until(until), &mut Vec::new());
        }
    }

    /// Tells the calls to end early, and the threads to end. Returns whether this is the first time.
    fn begin_end(&self) -> bool {
        let mut lanes = self.pool.lock();
        let is_first = !self.pool.is_ending.swap(true, Ordering::AcqRel);
        let unmade = self.pool.waker.is_none().then(|| std::mem::take(&mut *lanes));
        drop(lanes);
        drop(unmade);
        self.pool.has_work.notify_all();
        is_first
    }
}

impl Drop for ApplyThreads {
    /// Waits for the calls after a panic of the shard, which skips [`Self::end`].
    fn drop(&mut self) {
        if self.begin_end() {
            drop(self.pool.has_work.wait_timeout_while(self.pool.lock(), END_MAX, |it| !it.calls.is_empty()));
        }
    }
}

/// A handle for calls that run one after the other.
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

    /// The results that the shard keeps for retries.
    pub(crate) fn results(&self) -> MutexGuard<'_, KeptResults> {
        self.pool.results.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a call. `name` stands for it in messages.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl FnOnce(&mut CallingThread<'_, '_>) -> T + Send + 'static,
    ) -> CallHandle<T> {
        let task = CallHandle::default();
        let result = task.clone();
        self.pool.push(self.key, name, Box::new(move |caller| result.put(work(caller))));
        task
    }
}

/// The place for the result of a call. Clones share it. The call is made even if nobody waits for it.
pub(crate) struct CallHandle<T>(Arc<Mutex<Option<T>>>);

impl<T> CallHandle<T> {
    pub(crate) fn ready(result: T) -> CallHandle<T> {
        CallHandle(Arc::new(Mutex::new(Some(result))))
    }

    pub(crate) fn put(&self, result: T) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
    }

    pub(crate) fn is_done(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// Takes the result, if it is there.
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

/// The thread that makes a call.
pub(crate) struct CallingThread<'a, 'io> {
    pool: &'a Pool,
    shard_io: Option<&'a mut Foreground<'io>>,
}

impl<'a> CallingThread<'a, '_> {
    /// The flag that is set when the node ends. A long call should then return early.
    pub(crate) fn ending(&self) -> &'a AtomicBool {
        &self.pool.is_ending
    }

    /// Returns a function that says whether this time has passed. Without threads it never has.
    #[allow(clippy::disallowed_methods, reason = "a simulated node has no threads")]
    pub(crate) fn timer(&self, time: Duration) -> impl Fn() -> bool + use<> {
        let began = self.pool.waker.is_some().then(std::time::Instant::now);
        move || began.is_some_and(|began| began.elapsed() >= time)
    }

    /// Calls `work` with the node's files.
    ///
    /// # Errors
    /// If this thread cannot have a back-end.
    pub(crate) fn with_io<T>(&mut self, work: impl FnOnce(&mut Foreground<'_>) -> T) -> Result<T, String> {
        if let Some(fg) = &mut self.shard_io {
            return Ok(work(fg));
        }
        let mut io =
            open_back_end(BackEnd::Blocking, &IoOptions::default()).map_err(|error| error.to_string())?;
        Ok(work(&mut Foreground::new(&mut *io)))
    }
}
