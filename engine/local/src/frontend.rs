//! The frontend: the state that the callers of a local log share with the log's thread, under one lock.
//!
//! The frontend orders writes, numbers them from 1, and makes them visible to readers immediately. For that it has a
//! table of the log's groups, and a cache of the newest entries. The frontend performs no I/O. Wakers and callbacks are
//! the caller's code, so they are run and dropped only outside the lock.
//!
//! A blocking caller with an *uncontended* write (no other writer is active) may perform the I/O on its own thread when
//! it waits for the write. While callers do that, they do not wake the log's thread. That thread *polls* instead: it
//! runs a tick at short intervals.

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

/// While callers write their batches inline, the log's thread ticks at least this often.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Writes are merged up to `chunk_bytes` divided by this number. Larger merged writes would fill the WAL's batches
/// unevenly.
const MERGE_SIZE_DIVISOR: usize = 4;

pub(crate) type Callback = Box<dyn FnOnce(Result<(), Error>) + Send>;
pub(crate) type ReadResult = Result<Vec<Bytes>, Error>;

/// The caller-facing state of one log.
pub(crate) struct Frontend {
    state: Mutex<FrontendState>,
    /// The number of the last durable write. It is written under the lock, but may be read without it.
    last_durable_write: AtomicU64,
    /// Until this time (a `Monotonic` value), a blocking caller is expected to wait *promptly*, that is, immediately
    /// after its write. It is 0 if the last such caller did not wait promptly.
    prompt_wait_until: AtomicU64,
    /// Whether the log's thread will pick up work within [`POLL_INTERVAL`] without being woken. The thread sets this
    /// before it takes the work, and writers read it under the lock.
    is_thread_polling: AtomicBool,
    /// Wakes the log's thread.
    thread_waker: tidelog_io::Waker,
    log_thread: ThreadId,
    /// The maximum size of a chunk. An entry is stored as one or more chunks, which are WAL records.
    chunk_bytes: usize,
    pending_bytes_max: usize,
}

struct FrontendState {
    /// The groups after all writes, durable or not.
    table: GroupTable,
    /// The cache of the newest entries.
    recent: RecentEntries,
    /// The work that the log's thread has not taken yet.
    work: DriverWork,
    /// Whether the log's thread has been woken for the writes in `work`.
    is_thread_woken: bool,
    /// The size in bytes and the waiter, if any, of each write after the last durable one.
    pending_writes: VecDeque<(usize, Option<WriteWaiter>)>,
    pending_bytes: usize,
    /// Whether several writes were pending when the last batch completed. If so, their writers will probably write
    /// again soon and share the next fsync, so the next write must not go to disk alone.
    was_contended: bool,
    /// The writers that are waiting for `pending_bytes` to fall below the limit.
    blocked_writers: Vec<Waker>,
    /// The number of disk reads that were queued and have not completed yet.
    pending_reads: usize,
    disk_is_full: bool,
    /// Whether small writes have used up their share of the disk space that the WAL reserves for a full disk.
    is_reserve_exhausted: bool,
    /// The error that all further calls return. No write becomes durable once it is set.
    stop_reason: Option<Error>,
}

/// Work for the log's thread.
#[derive(Default)]
pub(crate) struct DriverWork {
    pub(crate) writes: Vec<MergedWrites>,
    pub(crate) reads: Vec<DiskRead>,
    /// Whether the log is being closed, so that no further work will arrive.
    pub(crate) closing: bool,
}

/// The state of a blocking write that found the log idle, with no other writers. Its caller may write the batch inline.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UncontendedWrite {
    /// The time at which the `write` call returned.
    pub(crate) returned_at: Monotonic,
    /// Whether the log's thread was woken for this write.
    pub(crate) is_thread_woken: bool,
}

/// Consecutive writes, merged into one batch. The log's thread then handles fewer batches, and does not have to free
/// every caller's vectors, which would make the two threads contend in the allocator.
pub(crate) struct MergedWrites {
    pub(crate) batch: Batch,
    /// The number of writes that were merged.
    pub(crate) count: u64,
}

/// A read whose first entries are not in memory.
pub(crate) struct DiskRead {
    pub(crate) group: u64,
    /// The WAL partition that holds the group's entries.
    pub(crate) partition: PartitionId,
    /// The locations of the entries that must be read from disk, which are all durable.
    pub(crate) extents: VecDeque<Extent>,
    /// The cached entries that follow them.
    pub(crate) recent: Vec<Bytes>,
    pub(crate) bytes_max: usize,
    pub(crate) result_sender: oneshot::Sender<ReadResult>,
}

/// The entries of a read, or a channel on which they will arrive.
#[derive(Debug)]
pub(crate) enum Lookup {
    Ready(Vec<Bytes>),
    Pending(oneshot::Receiver<ReadResult>),
}

/// A task or a callback that waits for a write.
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

/// The entries that a read has collected so far. They stay within a byte limit, except that the first entry is always
/// included.
#[derive(Debug)]
pub(crate) struct GatheredEntries {
    pub(crate) entries: Vec<Bytes>,
    pub(crate) remaining_bytes: usize,
}

impl GatheredEntries {
    pub(crate) const fn new(bytes_max: usize) -> GatheredEntries {
        GatheredEntries { entries: Vec::new(), remaining_bytes: bytes_max }
    }

    /// Adds the entry if it fits. Returns whether it did.
    pub(crate) fn add(&mut self, entry: Bytes) -> bool {
        let fits = self.entries.is_empty() || entry.len() <= self.remaining_bytes;
        if fits {
            self.remaining_bytes = self.remaining_bytes.saturating_sub(entry.len());
            self.entries.push(entry);
        }
        fits
    }
}

impl Frontend {
    /// Creates the frontend of a log. The calling thread becomes the log's thread.
    pub(crate) fn new(
        table: GroupTable,
        options: &Options,
        chunk_bytes: usize,
        thread_waker: tidelog_io::Waker,
    ) -> Frontend {
        let state = FrontendState {
            table,
            recent: RecentEntries::new(options.cache_bytes),
            work: DriverWork::default(),
            is_thread_woken: false,
            pending_writes: VecDeque::new(),
            pending_bytes: 0,
            was_contended: false,
            blocked_writers: Vec::new(),
            pending_reads: 0,
            disk_is_full: false,
            is_reserve_exhausted: false,
            stop_reason: None,
        };
        Frontend {
            state: Mutex::new(state),
            last_durable_write: AtomicU64::new(0),
            prompt_wait_until: AtomicU64::new(0),
            is_thread_polling: AtomicBool::new(false),
            thread_waker,
            log_thread: std::thread::current().id(),
            chunk_bytes,
            pending_bytes_max: options.pending_bytes_max,
        }
    }

    fn lock(&self) -> MutexGuard<'_, FrontendState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the state, or fails if the log no longer accepts calls.
    fn lock_open(&self) -> Result<MutexGuard<'_, FrontendState>, Error> {
        let state = self.lock();
        match &state.stop_reason {
            Some(error) => Err(error.clone()),
            None if state.work.closing => Err(Error::Closed),
            None => Ok(state),
        }
    }

    pub(crate) fn is_log_thread(&self) -> bool {
        std::thread::current().id() == self.log_thread
    }

    pub(crate) fn is_durable(&self, write_number: u64) -> bool {
        write_number <= self.last_durable_write.load(Ordering::Acquire)
    }

    // Methods called by the handles.

    pub(crate) fn wake_thread(&self) {
        self.thread_waker.wake();
    }

    /// Records the time at which a caller began to wait promptly for its [`UncontendedWrite`]. `None` means that the
    /// caller waited late or not at all.
    pub(crate) fn record_prompt_wait(&self, waited_at: Option<Monotonic>) {
        self.prompt_wait_until
            .store(waited_at.map_or(0, |waited_at| waited_at.after(POLL_INTERVAL).0), Ordering::Relaxed);
    }

    /// Accepts the batch, and returns the number of its write, with an `UncontendedWrite` if the caller may write it
    /// inline. If too many bytes are pending, it returns `Pending` and wakes `waker` later.
    pub(crate) fn write(
        &self,
        batch: &mut Batch,
        waker: &Waker,
        is_blocking: bool,
    ) -> Poll<Result<(u64, Option<UncontendedWrite>), Error>> {
        // A large entry is stored as several chunks of at most `chunk_bytes`. The table requires all entries of one
        // append to have the same number of chunks.
        batch.split_appends_for_chunk_size(self.chunk_bytes);
        let mut guard = self.lock_open()?;
        let state = &mut *guard;
        if state.pending_bytes >= self.pending_bytes_max {
            if !state.blocked_writers.iter().any(|registered| registered.will_wake(waker)) {
                state.blocked_writers.push(waker.clone());
            }
            drop(guard);
            // Wake the log's thread, because the write that occupies the buffer may have been left for its caller to
            // write inline.
            self.thread_waker.wake();
            return Poll::Pending;
        }
        if state.disk_is_full && !batch.is_allowed_on_full_disk(state.is_reserve_exhausted) {
            return Poll::Ready(Err(Error::DiskFull));
        }
        state.table.check_indexes(&batch.changes)?;
        state.table.check_size(&batch.changes)?;
        let last_durable_write = self.last_durable_write.load(Ordering::Relaxed);
        let write_number = last_durable_write + state.pending_writes.len() as u64 + 1;
        let mut entries = batch.entries.as_slice();
        for (group, change) in &batch.changes {
            if let Effect::Appended(partition, extent) = state.table.apply(*group, change) {
                let appended;
                (appended, entries) = entries.split_at(extent.count as usize);
                state.recent.add(write_number, partition, extent, appended);
            }
        }
        state.recent.evict(last_durable_write);
        // Count the struct itself, so that even empty batches eventually reach the limit.
        let bytes = batch.bytes + size_of::<Batch>();
        state.pending_writes.push_back((bytes, None));
        state.pending_bytes += bytes;
        let is_uncontended = is_blocking && write_number == last_durable_write + 1 && !state.was_contended;
        let expects_inline_write = is_uncontended
            && self.is_thread_polling.load(Ordering::Relaxed)
            && self.prompt_wait_until.load(Ordering::Relaxed) != 0;
        let should_wake = !expects_inline_write && !std::mem::replace(&mut state.is_thread_woken, true);
        match state.work.writes.last_mut() {
            Some(last_merged)
                if last_merged.batch.bytes + batch.bytes <= self.chunk_bytes / MERGE_SIZE_DIVISOR =>
            {
                last_merged.batch.merge(batch);
                last_merged.count += 1;
            }
            _ => state.work.writes.push(MergedWrites { batch: std::mem::take(batch), count: 1 }),
        }
        drop(guard);
        if should_wake {
            self.thread_waker.wake();
        }
        let uncontended = is_uncontended.then(|| UncontendedWrite {
            returned_at: tidelog_io::monotonic(),
            is_thread_woken: !expects_inline_write,
        });
        Poll::Ready(Ok((write_number, uncontended)))
    }

    /// Registers `waiter` for a write. If the write has already completed or failed, returns the waiter with the result
    /// instead.
    pub(crate) fn register_waiter(
        &self,
        write_number: u64,
        waiter: WriteWaiter,
    ) -> Option<(WriteWaiter, Result<(), Error>)> {
        let mut state = self.lock();
        let Some(pending_index) =
            write_number.checked_sub(self.last_durable_write.load(Ordering::Relaxed) + 1)
        else {
            return Some((waiter, Ok(())));
        };
        if let Some(error) = &state.stop_reason {
            return Some((waiter, Err(error.clone())));
        }
        let (_, waiter_slot) = &mut state.pending_writes[pending_index as usize];
        let replaced_waiter = waiter_slot.replace(waiter);
        drop(state);
        drop(replaced_waiter);
        None
    }

    /// Calls `f` with the group table, which reflects all accepted writes.
    pub(crate) fn with_table<T>(&self, f: impl FnOnce(&GroupTable) -> T) -> Result<T, Error> {
        Ok(f(&self.lock_open()?.table))
    }

    /// Adds the frontend's metrics to those of the WAL.
    pub(crate) fn metrics(&self, wal_metrics: Metrics) -> Result<Metrics, Error> {
        let state = self.lock_open()?;
        let pending_bytes = state.pending_bytes;
        let metadata_bytes = state.table.metadata_bytes();
        Ok(Metrics {
            writes: self.last_durable_write.load(Ordering::Relaxed),
            pending_bytes,
            metadata_bytes,
            ..wal_metrics
        })
    }

    /// Starts a read. The set of entries is fixed at this point, so later writes do not affect the result.
    pub(crate) fn read(&self, group_id: u64, range: Range<u64>, bytes_max: usize) -> Result<Lookup, Error> {
        let mut guard = self.lock_open()?;
        let state = &mut *guard;
        let Some(group) = state.table.group(group_id).filter(|_| !range.is_empty()) else {
            return Ok(Lookup::Ready(Vec::new()));
        };
        if range.start < group.bounds().start {
            return Err(Error::Purged { group: group_id, first: group.bounds().start });
        }
        let partition = group.partition();
        let mut disk_extents = VecDeque::new();
        let mut gathered = GatheredEntries::new(bytes_max);
        // The cache holds only the newest entries, so those that must be read from disk come first.
        for extent in group.extents(range) {
            let mut cached_entries = state.recent.get(partition, extent);
            let uncached_count = extent.count - cached_entries.len() as u64;
            disk_extents.extend(extent.intersect(&(extent.first_index..extent.first_index + uncached_count)));
            if !cached_entries.all(|entry| gathered.add(entry.clone())) {
                break;
            }
        }
        if disk_extents.is_empty() {
            return Ok(Lookup::Ready(gathered.entries));
        }
        if state.pending_reads >= READS_MAX {
            return Err(Error::TooManyReads);
        }
        state.pending_reads += 1;
        let (result_sender, result_receiver) = oneshot::channel();
        state.work.reads.push(DiskRead {
            group: group_id,
            partition,
            extents: disk_extents,
            recent: gathered.entries,
            bytes_max,
            result_sender,
        });
        drop(guard);
        self.thread_waker.wake();
        Ok(Lookup::Pending(result_receiver))
    }

    /// Rejects further calls. The log's thread stops once it has finished its work.
    pub(crate) fn close(&self) {
        let mut state = self.lock();
        state.work.closing = true;
        let blocked_writers = std::mem::take(&mut state.blocked_writers);
        drop(state);
        blocked_writers.into_iter().for_each(Waker::wake);
        self.thread_waker.wake();
    }

    /// The reason why the log has stopped.
    pub(crate) fn stop_reason(&self) -> Error {
        self.lock().stop_reason.clone().unwrap_or(Error::Closed)
    }

    /// Returns whether a stopped log was closed cleanly.
    pub(crate) fn close_result(&self) -> Result<(), Error> {
        match self.stop_reason() {
            Error::Closed => Ok(()),
            error => Err(error),
        }
    }

    // Methods called during a tick.

    /// Updates and returns whether the log's thread is polling, in which case it must tick again within
    /// [`POLL_INTERVAL`].
    pub(crate) fn update_polling(&self, now: Monotonic) -> bool {
        let is_polling = now.0 < self.prompt_wait_until.load(Ordering::Relaxed);
        self.is_thread_polling.store(is_polling, Ordering::Relaxed);
        is_polling
    }

    /// Takes the new work, by swapping it with `work`. That must be empty, and its allocations are reused.
    pub(crate) fn take_work(&self, work: &mut DriverWork) {
        let mut state = self.lock();
        std::mem::swap(&mut state.work, work);
        (state.work.closing, state.is_thread_woken) = (work.closing, false);
    }

    pub(crate) fn on_read_completed(&self) {
        self.lock().pending_reads -= 1;
    }

    pub(crate) fn set_reserve_exhausted(&self, is_exhausted: bool) {
        self.lock().is_reserve_exhausted = is_exhausted;
    }

    pub(crate) fn set_disk_full(&self, is_full: bool) {
        self.lock().disk_is_full = is_full;
    }

    /// Marks the writes up to `last_write` as durable, and adds their waiters to `waiters`.
    ///
    /// Each writer that is acknowledged now is expected to write once more. Returns the number that the newest write
    /// will then have, so that the next group commit can wait for that write.
    ///
    /// Callbacks must run on the log's thread. So if one of the writes has a callback and this is another thread,
    /// nothing changes and the result is `None`.
    pub(crate) fn mark_durable(&self, last_write: u64, waiters: &mut Vec<WriteWaiter>) -> Option<u64> {
        let mut guard = self.lock();
        let state = &mut *guard;
        let count = (last_write - self.last_durable_write.load(Ordering::Relaxed)) as usize;
        if state
            .pending_writes
            .range(..count)
            .any(|(_, waiter)| matches!(waiter, Some(WriteWaiter::Callback(_))))
            && !self.is_log_thread()
        {
            return None;
        }
        self.last_durable_write.store(last_write, Ordering::Release);
        state.was_contended = state.pending_writes.len() > 1;
        let last_expected_write = last_write + state.pending_writes.len() as u64;
        for (bytes, waiter) in state.pending_writes.drain(..count) {
            state.pending_bytes -= bytes;
            waiters.extend(waiter);
        }
        waiters.extend(state.blocked_writers.drain(..).map(WriteWaiter::Task));
        Some(last_expected_write)
    }

    /// Stops the log, and fails all waiters with `error`. If the log has already stopped, the first error is kept.
    pub(crate) fn stop(&self, error: Error) {
        let mut guard = self.lock();
        let state = &mut *guard;
        let error = state.stop_reason.get_or_insert(error).clone();
        let mut waiters: Vec<_> = state.pending_writes.drain(..).filter_map(|(_, waiter)| waiter).collect();
        waiters.extend(state.blocked_writers.drain(..).map(WriteWaiter::Task));
        let discarded =
            (std::mem::take(&mut state.work), std::mem::replace(&mut state.recent, RecentEntries::new(0)));
        drop(guard);
        drop(discarded);
        notify(waiters, &Err(error));
    }
}

/// Notifies the waiters in order. A panicking callback does not prevent the other waiters from getting their result.
pub(crate) fn notify(waiters: impl IntoIterator<Item = WriteWaiter>, result: &Result<(), Error>) {
    for waiter in waiters {
        if std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| waiter.notify(result.clone()))).is_err() {
            tracing::error!("a callback of a local log panicked");
        }
    }
}

impl std::fmt::Debug for Frontend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Front").field("durable", &self.last_durable_write).finish_non_exhaustive()
    }
}
