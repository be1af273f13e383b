//! The public handle of a log, and the futures that its reads and writes return.
//!
//! The handle passes each call to the frontend. The log's thread runs the `Driver`, which performs the I/O. As a
//! shortcut, a caller that blocks on an *uncontended* write (no other write is pending) writes it to disk on its own
//! thread.

mod log_thread;

pub use log_thread::{Closing, Opening};

use crate::driver::Driver;
use crate::frontend::{Frontend, Lookup, UncontendedWrite, WriteWaiter};
use crate::shared::SharedLog;
use crate::usage::{GroupSize, Metrics};
use crate::{Batch, Error, Options, identity};
use bytes::Bytes;
use log_thread::ThreadExit;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tidelog_io::{Io, IoOptions, IoPlan, Storage};
use tidelog_types::Index;

/// A caller's wait is *prompt* if it begins within this time after its write. In that case, leaving the write for the
/// caller to do inline has cost less than waking the log's thread would have.
const PROMPT_WAIT_MAX: Duration = Duration::from_micros(10);

/// A write-ahead log with many groups, each of which has entries and a few keys (for example, a Raft group). Clones are
/// handles to the same log, and any thread may use them. Dropping the last handle [closes](Self::close) the log.
///
/// The log has one thread, which uses io_uring where the system allows it. Its futures work with any executor. The
/// [crate documentation](crate) has the guarantees and an example.
#[derive(Clone, Debug)]
pub struct LocalLog(Arc<LogOwner>);

/// The part that all clones of a `LocalLog` share. Dropping it closes the log.
#[derive(Debug)]
struct LogOwner {
    log: Arc<SharedLog>,
    exit: Arc<ThreadExit>,
}

impl LocalLog {
    /// Opens the log in `options.dir`, or creates it, and locks the directory. Recovery reads only the tail of the log,
    /// from the newest checkpoint on. Everything that is visible afterwards is durable. On a full disk, recovery also
    /// spends up to 30 s freeing the space that the next open needs. For the errors, see [`Opening::wait`].
    pub fn open(options: Options) -> Opening {
        Opening::start(options)
    }

    fn new(log: Arc<SharedLog>, exit: Arc<ThreadExit>) -> LocalLog {
        LocalLog(Arc::new(LogOwner { log, exit }))
    }

    /// Applies a batch, which is visible to every reader when the call returns. The returned future completes when the
    /// batch is durable; dropping it does not cancel the write. The call blocks only while
    /// [`Options::pending_bytes_max`] bytes are waiting for the disk.
    ///
    /// If the previous write was immediately followed by [`Durable::wait`], an idle log expects the same for this
    /// write, and defers it so that the caller can write it inline. The batch then goes to disk when the result is used
    /// or dropped, with the next write, or after 5 ms. [`Self::write_async`] never defers a batch in this way.
    ///
    /// # Errors
    /// [`Error::NonContiguous`], [`Error::IndexOverflow`], [`Error::MetadataFull`], [`Error::DiskFull`],
    /// [`Error::WouldDeadlock`], [`Error::Failed`] or [`Error::Closed`]. In that case the batch has changed nothing.
    pub fn write(&self, mut batch: Batch) -> Result<Durable, Error> {
        let is_blocking = true;
        block_on(&self.0.log.frontend, poll_fn(|cx| self.poll_write(&mut batch, cx, is_blocking)))
    }

    /// Like [`Self::write`], but waits for buffer space without blocking the thread. The batch is applied when the
    /// future completes, and not at all if the future is dropped earlier.
    ///
    /// # Errors
    /// As [`Self::write`].
    ///
    /// # Examples
    /// ```
    /// use tidelog_local::{Batch, Error, LocalLog};
    /// async fn vote(log: &LocalLog, group: u64, node: u64) -> Result<(), Error> {
    ///     let mut batch = Batch::new();
    ///     batch.put(group, "vote", node.to_le_bytes());
    ///     let durable = log.write_async(batch).await?;
    ///     durable.await
    /// }
    /// ```
    pub async fn write_async(&self, mut batch: Batch) -> Result<Durable, Error> {
        let is_blocking = false;
        poll_fn(|cx| self.poll_write(&mut batch, cx, is_blocking)).await
    }

    fn poll_write(
        &self,
        batch: &mut Batch,
        cx: &Context<'_>,
        is_blocking: bool,
    ) -> Poll<Result<Durable, Error>> {
        let log = &self.0.log;
        log.frontend.write(batch, cx.waker(), is_blocking).map_ok(|(write_number, uncontended)| Durable {
            log: Arc::clone(log),
            write_number,
            uncontended,
        })
    }

    /// Reads the entries of `range` that the group has at the time of this call; later writes do not change the result.
    /// The read stops before an entry that would bring the total above `bytes_max`, but always includes the first
    /// entry. For its errors, see [`Reading::wait`].
    ///
    /// # Examples
    /// ```
    /// # fn replay(log: &tidelog_local::LocalLog) -> Result<(), tidelog_local::Error> {
    /// let group = 7;
    /// let bytes_max = 1 << 20;
    /// let mut remaining = log.bounds(group)?;
    /// while !remaining.is_empty() {
    ///     let entries = log.read(group, remaining.clone(), bytes_max).wait()?;
    ///     remaining.start += entries.len() as u64;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn read(&self, group: u64, range: Range<u64>, bytes_max: usize) -> Reading {
        let log = &self.0.log;
        Reading { lookup: log.frontend.read(group, range, bytes_max), log: Arc::clone(log) }
    }

    /// The index range of the group's entries. If the group has no entries, the range is empty and starts at the
    /// highest index to which the group was purged, or at 0.
    ///
    /// # Errors
    /// [`Error::Failed`] or [`Error::Closed`].
    pub fn bounds(&self, group: u64) -> Result<Range<u64>, Error> {
        self.0.log.frontend.with_table(|table| table.group(group).map_or(0..0, |group| group.bounds()))
    }

    /// The value of a key of the group.
    ///
    /// # Errors
    /// [`Error::Failed`] or [`Error::Closed`].
    pub fn get(&self, group: u64, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        let key = key.as_ref();
        self.0.log.frontend.with_table(|table| table.group(group)?.get(key).map(<[u8]>::to_vec))
    }

    /// The keys of the group that begin with `prefix`, and their values. The empty prefix returns all keys.
    ///
    /// # Errors
    /// [`Error::Failed`] or [`Error::Closed`].
    pub fn scan(&self, group: u64, prefix: impl AsRef<[u8]>) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Error> {
        let prefix = prefix.as_ref();
        self.0.log.frontend.with_table(|table| {
            let pairs = table.group(group).into_iter().flat_map(|group| group.scan(prefix));
            pairs.map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
        })
    }

    /// The size of the group. It is zero if there is no such group.
    ///
    /// # Errors
    /// As [`Self::metrics`].
    pub fn size(&self, group: u64) -> Result<GroupSize, Error> {
        let group_info = self.0.log.frontend.with_table(|table| {
            let group = table.group(group)?;
            let key_bytes = group.scan(&[]).map(|(key, value)| (key.len() + value.len()) as u64).sum();
            Some((group.partition(), group.bounds(), key_bytes))
        })?;
        let Some((partition, bounds, key_bytes)) = group_info else { return Ok(GroupSize::default()) };
        let entry_bytes = self.0.log.with_wal(|wal| wal.retained_bytes(partition))?;
        Ok(GroupSize { entries: bounds.end - bounds.start, entry_bytes, key_bytes })
    }

    /// Returns at most `count_max` groups whose entries keep the oldest files from being freed, oldest first. Purge
    /// these groups to free those files. Entries that the log has already copied out of an old file, in order to free
    /// it, count as equally old, and as older than all others. The call scans every group.
    ///
    /// # Errors
    /// As [`Self::metrics`].
    pub fn oldest_groups(&self, count_max: usize) -> Result<Vec<u64>, Error> {
        // Each group's entries are chunks in its own partition of the WAL. Sort the groups by the WAL position of their
        // first chunk.
        let first_chunks: Vec<_> = self.0.log.frontend.with_table(|table| {
            let non_empty = table.groups().filter(|(_, group)| !group.bounds().is_empty());
            non_empty.map(|(id, group)| (id, group.partition(), Index(group.first_chunk()))).collect()
        })?;
        let mut locations: Vec<_> = self.0.log.with_wal(|wal| {
            first_chunks
                .into_iter()
                .filter_map(|(id, partition, first_chunk)| {
                    Some((wal.position_of(partition, first_chunk)?, id))
                })
                .collect()
        })?;
        locations.sort_unstable();
        Ok(locations.into_iter().take(count_max).map(|(_, id)| id).collect())
    }

    /// The log's counters and gauges. The call does not wait for the disk. [`usage`](crate::usage) has an example.
    ///
    /// # Errors
    /// [`Error::Failed`] or [`Error::Closed`]. [`Error::WouldDeadlock`] in a callback.
    pub fn metrics(&self) -> Result<Metrics, Error> {
        self.0.log.frontend.metrics(self.0.log.with_wal(|wal| Metrics::from_wal(wal))?)
    }

    /// The groups that exist, in ascending order.
    ///
    /// # Errors
    /// [`Error::Failed`] or [`Error::Closed`].
    pub fn groups(&self) -> Result<Vec<u64>, Error> {
        let mut groups: Vec<u64> =
            self.0.log.frontend.with_table(|table| table.groups().map(|(id, _)| id).collect())?;
        groups.sort_unstable();
        Ok(groups)
    }

    /// Closes the log for all handles. This records the end of the log, so that the next open detects a lost tail. For
    /// the errors, see [`Closing::wait`].
    pub fn close(&self) -> Closing {
        Closing::start(&self.0.log, &self.0.exit)
    }
}

impl Drop for LogOwner {
    fn drop(&mut self) {
        // The error can be ignored, because each write has already reported its own result.
        let _ = Closing::start(&self.log, &self.exit).wait();
    }
}

/// Opens an I/O backend for the files in `dir`.
pub(crate) fn open_io(dir: &Path) -> Result<Box<dyn Io>, Error> {
    let mut io_options = IoOptions::default();
    // A local log uses no sockets, so it does not need a ring that is sized for many connections.
    io_options.connections_max = IoOptions::small().connections_max;
    let backend = None; // chosen automatically
    IoPlan::new(backend, io_options, &Storage::of(dir)).open().map_err(Error::io)
}

/// Opens a log on `io`, without a directory lock and without a thread. The calling thread must tick the driver.
///
/// # Errors
/// As [`Opening::wait`].
pub fn open_unlocked(mut io: Box<dyn Io>, options: &Options) -> Result<(LocalLog, Driver), Error> {
    options.validate()?;
    identity::create_directory(&mut *io, &options.dir)?;
    let driver = Driver::open(io, options)?;
    Ok((LocalLog::new(driver.log(), ThreadExit::without_thread()), driver))
}

/// Blocks on `future`, or fails if this is the log's thread, because that thread has to complete the future.
fn block_on<T>(frontend: &Frontend, future: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let mut future = pin!(future);
    let poll = |cx: &mut Context<'_>| match future.as_mut().poll(cx) {
        Poll::Pending if frontend.is_log_thread() => Poll::Ready(Err(Error::WouldDeadlock)),
        other => other,
    };
    tidelog_io::wait_on_this_thread(None, poll).expect("a wait without a timeout returns a value")
}

/// A future that completes when a write, and with it every earlier write, is durable.
#[derive(Debug)]
pub struct Durable {
    log: Arc<SharedLog>,
    write_number: u64,
    /// Set for an uncontended write, until it is known whether the caller blocks on it.
    uncontended: Option<UncontendedWrite>,
}

impl Durable {
    /// Blocks until the write is durable. If the call to [`LocalLog::write`] was uncontended, the batch is written on
    /// this thread.
    ///
    /// # Errors
    /// [`Error::Failed`], after which the write may or may not be in the log. [`Error::WouldDeadlock`] in a callback.
    pub fn wait(mut self) -> Result<(), Error> {
        let frontend = &self.log.frontend;
        if let Some(uncontended) = self.uncontended.take_if(|_| !frontend.is_log_thread()) {
            let now = tidelog_io::monotonic();
            frontend
                .record_prompt_wait((now.since(uncontended.returned_at) <= PROMPT_WAIT_MAX).then_some(now));
            if !frontend.is_durable(self.write_number) {
                self.log.write_inline();
            }
        }
        if frontend.is_durable(self.write_number) {
            return Ok(());
        }
        block_on(&Arc::clone(&self.log).frontend, self)
    }

    /// Calls `callback` once, with the result of [`Self::wait`]. It runs immediately if the write has already completed
    /// or failed. Otherwise it runs on the log's thread, in the order of the writes, and blocks the log while it runs.
    ///
    /// # Examples
    /// ```
    /// # fn send(log: &tidelog_local::LocalLog, batch: tidelog_local::Batch) -> Result<(), tidelog_local::Error> {
    /// let (acknowledge, acknowledgements) = std::sync::mpsc::channel();
    /// log.write(batch)?.then(move |result| _ = acknowledge.send(result));
    /// # Ok(()) }
    /// ```
    pub fn then(self, callback: impl FnOnce(Result<(), Error>) + Send + 'static) {
        if let Some((waiter, result)) =
            self.log.frontend.register_waiter(self.write_number, WriteWaiter::Callback(Box::new(callback)))
        {
            waiter.notify(result);
        }
    }

    /// Leaves an uncontended write to the log's thread, because the caller is not going to write it inline.
    fn hand_off_to_log_thread(&mut self) {
        if let Some(uncontended) = self.uncontended.take() {
            self.log.frontend.record_prompt_wait(None);
            if !uncontended.is_thread_woken {
                self.log.frontend.wake_thread();
            }
        }
    }
}

impl Drop for Durable {
    fn drop(&mut self) {
        self.hand_off_to_log_thread();
    }
}

impl Future for Durable {
    type Output = Result<(), Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.hand_off_to_log_thread();
        if self.log.frontend.is_durable(self.write_number) {
            return Poll::Ready(Ok(()));
        }
        let immediate_result =
            self.log.frontend.register_waiter(self.write_number, WriteWaiter::Task(cx.waker().clone()));
        immediate_result.map_or(Poll::Pending, |(_, result)| Poll::Ready(result))
    }
}

/// A future for the entries of a [read](LocalLog::read). It is ready immediately if they are in memory.
#[derive(Debug)]
#[must_use = "the entries are the result of this future"]
pub struct Reading {
    log: Arc<SharedLog>,
    lookup: Result<Lookup, Error>,
}

impl Reading {
    /// Blocks until the entries have been read. The first entry is the one at the start of the requested range.
    ///
    /// # Errors
    /// [`Error::Purged`], [`Error::Corrupt`], [`Error::Io`], [`Error::TooManyReads`], [`Error::WouldDeadlock`],
    /// [`Error::Failed`] or [`Error::Closed`].
    pub fn wait(self) -> Result<Vec<Bytes>, Error> {
        block_on(&Arc::clone(&self.log).frontend, self)
    }
}

impl Future for Reading {
    type Output = Result<Vec<Bytes>, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Reading { log, lookup } = self.get_mut();
        Poll::Ready(match lookup {
            Ok(Lookup::Ready(entries)) => Ok(std::mem::take(entries)),
            Ok(Lookup::Pending(receiver)) => {
                ready!(Pin::new(receiver).poll(cx)).unwrap_or_else(|_| Err(log.frontend.stop_reason()))
            }
            Err(error) => Err(error.clone()),
        })
    }
}
