//! The front: the state that the callers of a log share with its thread, under one lock.
//!
//! The front gives writes their order and their numbers, from 1 on, and shows them to readers at once. It does no I/O.
//! Wakers and callbacks are the caller's code, so they run and are dropped only outside the lock.

use crate::Error;
use crate::batch::Batch;
use crate::options::{Options, READS_MAX};
use crate::recent::RecentEntries;
use crate::table::{Effect, Extent, GroupTable};
use crate::usage::Metrics;
use bytes::Bytes;
use futures_channel::oneshot;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::thread::ThreadId;
use std::time::Duration;
use tidelog_types::{Monotonic, PartitionId};

/// While callers write their own batches, the log's thread takes a turn at least this often.
pub(crate) const WATCH_EVERY: Duration = Duration::from_millis(5);

/// Writes are joined up to one part in this many of a chunk, so that they still fill the WAL's batches evenly.
const JOINED_PART: usize = 4;

pub(crate) type Callback = Box<dyn FnOnce(Result<(), Error>) + Send>;
pub(crate) type Entries = Result<Vec<Bytes>, Error>;

/// The front of one log.
pub(crate) struct Front {
    state: Mutex<FrontState>,
    /// The last write that is durable. It changes under the lock, and is also read without it.
    durable: AtomicU64,
    /// Until this time, a blocking caller is expected to wait right after its write. It is 0 if the last one did not.
    expects_wait_until: AtomicU64,
    /// Whether the log's thread will take the work within [`WATCH_EVERY`] without being woken. The thread sets it before it
    /// takes the work, and writers read it under the lock.
    is_watched: AtomicBool,
    /// Wakes the log's thread.
    bell: tidelog_io::Waker,
    thread: ThreadId,
    chunk_bytes: usize,
    pending_bytes_max: usize,
}

struct FrontState {
    /// The groups after all writes, durable or not.
    table: GroupTable,
    recent: RecentEntries,
    /// The work that the log's thread has not taken yet.
    work: DriverWork,
    /// Whether the thread was woken for the writes among it.
    is_announced: bool,
    /// The size and the waiter of each write after the last durable one.
    pending: VecDeque<(usize, Option<WriteWaiter>)>,
    pending_bytes: usize,
    /// Whether several writes were pending when the last batch ended. Their writers are about to form the next group.
    was_crowded: bool,
    /// The writers that wait for fewer pending bytes.
    blocked: Vec<Waker>,
    /// The reads that were queued and are not answered yet.
    reads: usize,
    disk_is_full: bool,
    is_reserve_spent: bool,
    /// The error of all further calls. No write becomes durable once it is set.
    ended: Option<Error>,
}

/// Work for the log's thread.
#[derive(Default)]
pub(crate) struct DriverWork {
    pub(crate) writes: Vec<MergedWrites>,
    pub(crate) reads: Vec<DiskRead>,
    /// Whether no further work will come.
    pub(crate) closing: bool,
}

/// The state of a blocking write that has found the log idle, and no other writers. Its caller may write the batch itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoneWrite {
    /// The time at which the call returned.
    pub(crate) at: Monotonic,
    /// Whether the log's thread was woken for it.
    pub(crate) is_announced: bool,
}

/// Consecutive writes, joined into one batch. The log's thread then handles few batches, and does not free the lists of
/// every caller, for which the two threads would contend in the allocator.
pub(crate) struct MergedWrites {
    pub(crate) batch: Batch,
    pub(crate) count: u64,
}

/// A read whose first entries are not in memory.
pub(crate) struct DiskRead {
    pub(crate) group: u64,
    pub(crate) partition: PartitionId,
    /// The entries on the disk, which are all durable.
    pub(crate) extents: VecDeque<Extent>,
    /// The entries after those.
    pub(crate) recent: Vec<Bytes>,
    pub(crate) bytes_max: usize,
    pub(crate) answer: oneshot::Sender<Entries>,
}

/// The entries of a read, or the promise of them.
#[derive(Debug)]
pub(crate) enum Lookup {
    Now(Vec<Bytes>),
    Later(oneshot::Receiver<Entries>),
}

/// The party that waits for a write.
pub(crate) enum WriteWaiter {
    Task(Waker),
    Callback(Callback),
}

impl WriteWaiter {
    pub(crate) fn notify(self, result: Result<(), Error>) {
        match self {
            WriteWaiter::Task(waker) => waker.wake(),
            WriteWaiter::Callback(callback) => callback(result),
        }
    }
}

/// The entries of a read so far. They stay within a number of bytes, except for the first.
#[derive(Debug)]
pub(crate) struct GatheredEntries {
    pub(crate) entries: Vec<Bytes>,
    pub(crate) bytes_left: usize,
}

impl GatheredEntries {
    pub(crate) const fn new(bytes_max: usize) -> GatheredEntries {
        GatheredEntries { entries: Vec::new(), bytes_left: bytes_max }
    }

    /// Adds the entry if it fits. Returns whether it did.
    pub(crate) fn add(&mut self, entry: Bytes) -> bool {
        let fits = self.entries.is_empty() || entry.len() <= self.bytes_left;
        if fits {
            self.bytes_left = self.bytes_left.saturating_sub(entry.len());
            self.entries.push(entry);
        }
        fits
    }
}

impl Front {
    /// The front of a log that the calling thread drives.
    pub(crate) fn new(
        table: GroupTable,
        options: &Options,
        chunk_bytes: usize,
        bell: tidelog_io::Waker,
    ) -> Front {
        let state = FrontState {
            table,
            recent: RecentEntries::new(options.cache_bytes),
            work: DriverWork::default(),
            is_announced: false,
            pending: VecDeque::new(),
            pending_bytes: 0,
            was_crowded: false,
            blocked: Vec::new(),
            reads: 0,
            disk_is_full: false,
            is_reserve_spent: false,
            ended: None,
        };
        Front {
            state: Mutex::new(state),
            durable: AtomicU64::new(0),
            expects_wait_until: AtomicU64::new(0),
            is_watched: AtomicBool::new(false),
            bell,
            thread: std::thread::current().id(),
            chunk_bytes,
            pending_bytes_max: options.pending_bytes_max,
        }
    }

    fn lock(&self) -> MutexGuard<'_, FrontState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the state of a log that still takes calls.
    fn lock_open(&self) -> Result<MutexGuard<'_, FrontState>, Error> {
        let state = self.lock();
        match &state.ended {
            Some(error) => Err(error.clone()),
            None if state.work.closing => Err(Error::Closed),
            None => Ok(state),
        }
    }

    pub(crate) fn is_own_thread(&self) -> bool {
        std::thread::current().id() == self.thread
    }

    pub(crate) fn is_durable(&self, write: u64) -> bool {
        write <= self.durable.load(Ordering::Acquire)
    }

    // The calls of the handles.

    pub(crate) fn wake_thread(&self) {
        self.bell.wake();
    }

    /// Notes the time of a wait that has followed its [`LoneWrite`] at once, or that there was none.
    pub(crate) fn note_prompt_wait(&self, at: Option<Monotonic>) {
        self.expects_wait_until.store(at.map_or(0, |at| at.after(WATCH_EVERY).0), Ordering::Relaxed);
    }

    /// Takes the batch if there is room, and returns the number of its write.
    pub(crate) fn write(
        &self,
        batch: &mut Batch,
        waker: &Waker,
        is_blocking: bool,
    ) -> Poll<Result<(u64, Option<LoneWrite>), Error>> {
        batch.divide(self.chunk_bytes);
        let mut guard = self.lock_open()?;
        let state = &mut *guard;
        if state.pending_bytes >= self.pending_bytes_max {
            if !state.blocked.iter().any(|known| known.will_wake(waker)) {
                state.blocked.push(waker.clone());
            }
            drop(guard);
            // The write that takes the room may have been left to its caller.
            self.bell.wake();
            return Poll::Pending;
        }
        if state.disk_is_full && !batch.suits_full_disk(state.is_reserve_spent) {
            return Poll::Ready(Err(Error::DiskFull));
        }
        state.table.check(&batch.changes)?;
        state.table.check_size(&batch.changes)?;
        let durable = self.durable.load(Ordering::Relaxed);
        let write = durable + state.pending.len() as u64 + 1;
        let mut entries = batch.entries.as_slice();
        for (group, change) in &batch.changes {
            if let Effect::Placed(partition, extent) = state.table.apply(*group, change) {
                let own;
                (own, entries) = entries.split_at(extent.count as usize);
                state.recent.add(write, partition, extent, own);
            }
        }
        state.recent.shrink(durable);
        // An empty batch takes memory too.
        let bytes = batch.bytes + size_of::<Batch>();
        state.pending.push_back((bytes, None));
        state.pending_bytes += bytes;
        let is_lone = is_blocking && write == durable + 1 && !state.was_crowded;
        let is_left_to_caller = is_lone
            && self.is_watched.load(Ordering::Relaxed)
            && self.expects_wait_until.load(Ordering::Relaxed) != 0;
        let wakes = !is_left_to_caller && !std::mem::replace(&mut state.is_announced, true);
        match state.work.writes.last_mut() {
            Some(last) if last.batch.bytes + batch.bytes <= self.chunk_bytes / JOINED_PART => {
                last.batch.absorb(batch);
                last.count += 1;
            }
            _ => state.work.writes.push(MergedWrites { batch: std::mem::take(batch), count: 1 }),
        }
        drop(guard);
        if wakes {
            self.bell.wake();
        }
        let lone =
            is_lone.then(|| LoneWrite { at: tidelog_io::monotonic(), is_announced: !is_left_to_caller });
        Poll::Ready(Ok((write, lone)))
    }

    /// Leaves `waiter` with a write. If the write has ended, its result is returned with the waiter.
    pub(crate) fn wait(&self, write: u64, waiter: WriteWaiter) -> Option<(WriteWaiter, Result<(), Error>)> {
        let mut state = self.lock();
        let Some(at) = write.checked_sub(self.durable.load(Ordering::Relaxed) + 1) else {
            return Some((waiter, Ok(())));
        };
        if let Some(error) = &state.ended {
            return Some((waiter, Err(error.clone())));
        }
        let replaced = state.pending[at as usize].1.replace(waiter);
        drop(state);
        drop(replaced);
        None
    }

    /// Looks at the groups as they are after all writes.
    pub(crate) fn look<T>(&self, look: impl FnOnce(&GroupTable) -> T) -> Result<T, Error> {
        Ok(look(&self.lock_open()?.table))
    }

    /// Completes the metrics of the WAL.
    pub(crate) fn metrics(&self, of_wal: Metrics) -> Result<Metrics, Error> {
        let state = self.lock_open()?;
        let (pending_bytes, metadata_bytes) = (state.pending_bytes, state.table.metadata_bytes());
        Ok(Metrics { writes: self.durable.load(Ordering::Relaxed), pending_bytes, metadata_bytes, ..of_wal })
    }

    /// Begins a read. Its entries are fixed here: no later write changes them.
    pub(crate) fn read(&self, id: u64, range: Range<u64>, bytes_max: usize) -> Result<Lookup, Error> {
        let mut guard = self.lock_open()?;
        let state = &mut *guard;
        let Some(group) = state.table.group(id).filter(|_| !range.is_empty()) else {
            return Ok(Lookup::Now(Vec::new()));
        };
        if range.start < group.bounds().start {
            return Err(Error::Purged { group: id, first: group.bounds().start });
        }
        let (partition, mut extents, mut found) =
            (group.partition(), VecDeque::new(), GatheredEntries::new(bytes_max));
        for extent in group.extents(range) {
            let mut recent = state.recent.of(partition, extent);
            let older = extent.count - recent.len() as u64;
            extents.extend(extent.within(&(extent.first..extent.first + older)));
            if !recent.all(|entry| found.add(entry.clone())) {
                break;
            }
        }
        if extents.is_empty() {
            return Ok(Lookup::Now(found.entries));
        }
        if state.reads >= READS_MAX {
            return Err(Error::TooManyReads);
        }
        state.reads += 1;
        let (answer, later) = oneshot::channel();
        state.work.reads.push(DiskRead {
            group: id,
            partition,
            extents,
            recent: found.entries,
            bytes_max,
            answer,
        });
        drop(guard);
        self.bell.wake();
        Ok(Lookup::Later(later))
    }

    /// Refuses further calls. The log's thread ends when it has done its work.
    pub(crate) fn close(&self) {
        let mut state = self.lock();
        state.work.closing = true;
        let blocked = std::mem::take(&mut state.blocked);
        drop(state);
        blocked.into_iter().for_each(Waker::wake);
        self.bell.wake();
    }

    /// The reason why the log has ended.
    pub(crate) fn end_reason(&self) -> Error {
        self.lock().ended.clone().unwrap_or(Error::Closed)
    }

    /// Whether a log that has ended was closed cleanly.
    pub(crate) fn result_of_close(&self) -> Result<(), Error> {
        match self.end_reason() {
            Error::Closed => Ok(()),
            error => Err(error),
        }
    }

    // The calls of a turn.

    /// Notes that the last step of a clean close has failed.
    pub(crate) fn fail_close(&self, error: Error) {
        self.lock().ended = Some(error);
    }

    /// Returns whether the log's thread must take its next turn within [`WATCH_EVERY`].
    pub(crate) fn renew_watch(&self, now: Monotonic) -> bool {
        let watches = now.0 < self.expects_wait_until.load(Ordering::Relaxed);
        self.is_watched.store(watches, Ordering::Relaxed);
        watches
    }

    /// Exchanges the new work for `empty`, whose memory is used again.
    pub(crate) fn take_work(&self, empty: &mut DriverWork) {
        let mut state = self.lock();
        std::mem::swap(&mut state.work, empty);
        (state.work.closing, state.is_announced) = (empty.closing, false);
    }

    pub(crate) fn note_answered(&self) {
        self.lock().reads -= 1;
    }

    pub(crate) fn note_reserve(&self, is_spent: bool) {
        self.lock().is_reserve_spent = is_spent;
    }

    pub(crate) fn note_full(&self, is_full: bool) {
        self.lock().disk_is_full = is_full;
    }

    /// Reports the writes up to `last` as durable, and adds their waiters to `waiters`. Returns the number that the last write
    /// will have when each of their writers has written again. Only the log's thread may report a write that has a callback.
    /// Any other thread gets `None` then, and has changed nothing.
    pub(crate) fn note_durable(&self, last: u64, waiters: &mut Vec<WriteWaiter>) -> Option<u64> {
        let mut guard = self.lock();
        let state = &mut *guard;
        let count = (last - self.durable.load(Ordering::Relaxed)) as usize;
        if state.pending.range(..count).any(|(_, waiter)| matches!(waiter, Some(WriteWaiter::Callback(_))))
            && !self.is_own_thread()
        {
            return None;
        }
        self.durable.store(last, Ordering::Release);
        state.was_crowded = state.pending.len() > 1;
        let awaited = last + state.pending.len() as u64;
        for (bytes, waiter) in state.pending.drain(..count) {
            state.pending_bytes -= bytes;
            waiters.extend(waiter);
        }
        waiters.extend(state.blocked.drain(..).map(WriteWaiter::Task));
        Some(awaited)
    }

    /// Ends the log, and gives `error` to everybody who waits. The first error stays.
    pub(crate) fn end(&self, error: Error) {
        let mut guard = self.lock();
        let state = &mut *guard;
        let error = state.ended.get_or_insert(error).clone();
        let mut waiters: Vec<_> = state.pending.drain(..).filter_map(|(_, waiter)| waiter).collect();
        waiters.extend(state.blocked.drain(..).map(WriteWaiter::Task));
        let unserved =
            (std::mem::take(&mut state.work), std::mem::replace(&mut state.recent, RecentEntries::new(0)));
        drop(guard);
        drop(unserved);
        notify(waiters, &Err(error));
    }
}

/// Tells the waiters in order. A callback that panics keeps no other waiter from its result.
pub(crate) fn notify(waiters: impl IntoIterator<Item = WriteWaiter>, result: &Result<(), Error>) {
    for waiter in waiters {
        if std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| waiter.notify(result.clone()))).is_err() {
            tracing::error!("a callback of a local log has panicked");
        }
    }
}

impl std::fmt::Debug for Front {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Front").field("durable", &self.durable).finish_non_exhaustive()
    }
}
