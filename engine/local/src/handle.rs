//! The handle of a log, its thread, and the futures of its calls.

use crate::driver::Driver;
use crate::front::{Front, LoneWrite, Lookup, WriteWaiter};
use crate::shared::SharedLog;
use crate::usage::{GroupSize, Metrics};
use crate::{Batch, Error, Options, identity};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::task::{Context, Poll, ready};
use std::thread::JoinHandle;
use std::time::Duration;
use tidelog_io::{DirectoryLock, Io, IoOptions, IoPlan, Storage};
use tidelog_types::Index;

/// The longest sleep of an idle log's thread.
const IDLE_WAIT: Duration = Duration::from_secs(60);
/// A wait this soon after its write has lost less time than waking the log's thread takes.
const PROMPT_WAIT: Duration = Duration::from_micros(10);

/// A write-ahead log with many groups. Clones are handles of the same log, and any thread may use them. Dropping the last
/// one [closes](Self::close) the log.
///
/// The log has one thread, which uses io_uring where that is allowed. Its futures work with any executor. The
/// [crate's page](crate) has the guarantees and an example.
#[derive(Clone, Debug)]
pub struct LocalLog(Arc<LogOwner>);

#[derive(Debug)]
struct LogOwner {
    log: Arc<SharedLog>,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// The process that has the thread. A forked child must not wait for it.
    process: u32,
}

impl LocalLog {
    /// Opens the log in `options.dir`, or creates it, and locks the directory. The call blocks. It reads only the end of
    /// the log, from the newest checkpoint on. Everything that the log then shows is durable. On a full disk the call also
    /// frees the space that the next opening needs, for at most 30 s.
    ///
    /// # Errors
    /// [`Error::Options`], [`Error::Locked`], [`Error::Foreign`], [`Error::UnfinishedSalvage`] or [`Error::Io`].
    /// After [`Error::Damaged`], see [`salvage`](crate::salvage).
    pub fn open(options: Options) -> Result<LocalLog, Error> {
        options.check()?;
        let options = Options { dir: std::path::absolute(&options.dir).map_err(Error::io)?, ..options };
        let (opened, result) = mpsc::sync_channel(1);
        let run = move || match open_locked(&options) {
            Ok((lock, mut driver)) => {
                let _ = opened.send(Ok(driver.log()));
                while driver.turn(IDLE_WAIT) {}
                drop(driver);
                drop(lock);
            }
            Err(error) => _ = opened.send(Err(error)),
        };
        let thread =
            std::thread::Builder::new().name("tidelog-local".into()).spawn(run).map_err(Error::io)?;
        let log =
            result.recv().map_err(|_| Error::io("the log's thread has ended while it opened the log"))??;
        Ok(LocalLog(Arc::new(LogOwner {
            log,
            thread: Mutex::new(Some(thread)),
            process: std::process::id(),
        })))
    }

    /// Applies a batch, which every reader sees on return. The result tells when it is durable; the write goes on if that
    /// is dropped. The call blocks only while [`Options::pending_bytes_max`] bytes wait for the disk.
    ///
    /// If the last write was followed by [`Durable::wait`] at once, an idle log expects the same of this one. The disk then
    /// gets the batch when the result is used or dropped, with the next write, or after 5 ms. [`Self::write_async`] never
    /// delays a batch in this way.
    ///
    /// # Errors
    /// [`Error::NotNext`], [`Error::IndexOverflow`], [`Error::MetadataFull`], [`Error::DiskFull`], [`Error::OwnThread`],
    /// [`Error::Failed`] or [`Error::Closed`]. The batch has changed nothing then.
    pub fn write(&self, mut batch: Batch) -> Result<Durable, Error> {
        block_on(&self.0.log.front, poll_fn(|cx| self.poll_write(&mut batch, cx, true)))
    }

    /// Like [`Self::write`], but the wait for room does not block the thread. The batch is applied when the future
    /// returns, and not at all if it is dropped earlier.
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
        poll_fn(|cx| self.poll_write(&mut batch, cx, false)).await
    }

    fn poll_write(
        &self,
        batch: &mut Batch,
        cx: &Context<'_>,
        is_blocking: bool,
    ) -> Poll<Result<Durable, Error>> {
        let log = &self.0.log;
        log.front.write(batch, cx.waker(), is_blocking).map_ok(|(write, lone)| Durable {
            log: Arc::clone(log),
            write,
            lone,
        })
    }

    /// Reads the entries of `range` that the group has at this call; later writes do not change the result. The read ends
    /// early before an entry that would exceed `bytes_max` in all, but never before the first. Its errors are those of
    /// [`Reading::wait`].
    ///
    /// # Examples
    /// ```
    /// # fn replay(log: &tidelog_local::LocalLog) -> Result<(), tidelog_local::Error> {
    /// let mut left = log.bounds(7)?;
    /// while !left.is_empty() {
    ///     let entries = log.read(7, left.clone(), 1 << 20).wait()?;
    ///     left.start += entries.len() as u64;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn read(&self, group: u64, range: Range<u64>, bytes_max: usize) -> Reading {
        let log = &self.0.log;
        Reading { found: log.front.read(group, range, bytes_max), log: Arc::clone(log) }
    }

    /// The indexes of the group's entries. Without entries the range is empty, and begins at the highest index to which
    /// the group was purged, or at 0.
    ///
    /// # Errors
    /// [`Error::Failed`] or [`Error::Closed`].
    pub fn bounds(&self, group: u64) -> Result<Range<u64>, Error> {
        self.0.log.front.look(|table| table.group(group).map_or(0..0, |group| group.bounds()))
    }

    /// The value of a key of the group.
    ///
    /// # Errors
    /// [`Error::Failed`] or [`Error::Closed`].
    pub fn get(&self, group: u64, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        let key = key.as_ref();
        self.0.log.front.look(|table| table.group(group)?.get(key).map(<[u8]>::to_vec))
    }

    /// The keys of the group that begin with `prefix`, and their values. The empty prefix gives all.
    ///
    /// # Errors
    /// [`Error::Failed`] or [`Error::Closed`].
    pub fn scan(&self, group: u64, prefix: impl AsRef<[u8]>) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Error> {
        let prefix = prefix.as_ref();
        self.0.log.front.look(|table| {
            let found = table.group(group).into_iter().flat_map(|group| group.scan(prefix));
            found.map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
        })
    }

    /// The size of the group. It is zero if there is no such group.
    ///
    /// # Errors
    /// As [`Self::metrics`].
    pub fn size(&self, group: u64) -> Result<GroupSize, Error> {
        let found = self.0.log.front.look(|table| {
            let group = table.group(group)?;
            let key_bytes = group.scan(&[]).map(|(key, value)| (key.len() + value.len()) as u64).sum();
            Some((group.partition(), group.bounds(), key_bytes))
        })?;
        let Some((partition, bounds, key_bytes)) = found else { return Ok(GroupSize::default()) };
        let entry_bytes = self.0.log.look_at_wal(|wal| wal.kept_bytes(partition))?;
        Ok(GroupSize { entries: bounds.end - bounds.start, entry_bytes, key_bytes })
    }

    /// At most `count_max` groups that hold the oldest files, oldest first. Purge them to free those files. Entries that
    /// the log has had to rewrite count as equally old, and as older than all others. The call visits every group.
    ///
    /// # Errors
    /// As [`Self::metrics`].
    pub fn oldest_groups(&self, count_max: usize) -> Result<Vec<u64>, Error> {
        let firsts: Vec<_> = self.0.log.front.look(|table| {
            let filled = table.groups().filter(|(_, group)| !group.bounds().is_empty());
            filled.map(|(id, group)| (id, group.partition(), Index(group.first_chunk()))).collect()
        })?;
        let mut places: Vec<_> = self.0.log.look_at_wal(|wal| {
            firsts
                .into_iter()
                .filter_map(|(id, partition, first)| Some((wal.position_of(partition, first)?, id)))
                .collect()
        })?;
        places.sort_unstable();
        Ok(places.into_iter().take(count_max).map(|(_, id)| id).collect())
    }

    /// The log's counters and gauges. The call does not wait for the disk. [`usage`](crate::usage) has an example.
    ///
    /// # Errors
    /// [`Error::Failed`] or [`Error::Closed`]. [`Error::OwnThread`] in a callback.
    pub fn metrics(&self) -> Result<Metrics, Error> {
        self.0.log.front.metrics(self.0.log.look_at_wal(|wal| Metrics::of(wal))?)
    }

    /// The groups that exist, in ascending order.
    ///
    /// # Errors
    /// [`Error::Failed`] or [`Error::Closed`].
    pub fn groups(&self) -> Result<Vec<u64>, Error> {
        let mut groups: Vec<u64> =
            self.0.log.front.look(|table| table.groups().map(|(id, _)| id).collect())?;
        groups.sort_unstable();
        Ok(groups)
    }

    /// Closes the log for all handles. The call blocks until all writes are durable and the directory is unlocked. It
    /// records the end of the log, so that the next opening notices a lost end.
    ///
    /// # Errors
    /// [`Error::Failed`] if the log has failed; it is closed then too. [`Error::OwnThread`] in a callback; the log then
    /// closes after the callback.
    pub fn close(&self) -> Result<(), Error> {
        self.0.close()
    }
}

impl LogOwner {
    fn close(&self) -> Result<(), Error> {
        if self.process != std::process::id() {
            return Err(Error::io("the log belongs to the parent of this forked process"));
        }
        self.log.front.close();
        if self.log.front.is_own_thread() {
            return Err(Error::OwnThread);
        }
        // A second caller waits for the lock, and so for the thread's end.
        let mut thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner);
        // After a panic, the front has the error.
        let _ = thread.take().map(JoinHandle::join);
        self.log.front.result_of_close()
    }
}

impl Drop for LogOwner {
    fn drop(&mut self) {
        // Each write has reported its own result.
        let _ = self.close();
    }
}

/// A back-end for the files in `dir`.
pub(crate) fn open_io(dir: &Path) -> Result<Box<dyn Io>, Error> {
    let mut wanted = IoOptions::default();
    wanted.connections_max = IoOptions::small().connections_max;
    IoPlan::new(None, wanted, &Storage::of(dir)).open().map_err(Error::io)
}

fn open_locked(options: &Options) -> Result<(DirectoryLock, Driver), Error> {
    let mut io = open_io(&options.dir)?;
    identity::create_directory(&mut *io, &options.dir)?;
    let lock = tidelog_io::lock_directory(&options.dir).map_err(Error::of_lock)?;
    Ok((lock, Driver::open(io, options)?))
}

/// Opens a log on `io`, without a lock and without a thread. The calling thread must turn the driver.
///
/// # Errors
/// As [`LocalLog::open`].
pub fn open_unlocked(mut io: Box<dyn Io>, options: &Options) -> Result<(LocalLog, Driver), Error> {
    options.check()?;
    identity::create_directory(&mut *io, &options.dir)?;
    let driver = Driver::open(io, options)?;
    Ok((
        LocalLog(Arc::new(LogOwner {
            log: driver.log(),
            thread: Mutex::new(None),
            process: std::process::id(),
        })),
        driver,
    ))
}

/// Waits for `future`, unless the wait would block the thread that ends it.
fn block_on<T>(front: &Front, future: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let mut future = pin!(future);
    let poll = |cx: &mut Context<'_>| match future.as_mut().poll(cx) {
        Poll::Pending if front.is_own_thread() => Poll::Ready(Err(Error::OwnThread)),
        other => other,
    };
    tidelog_io::wait_on_this_thread(None, poll).expect("a wait without a time-out ends with a value")
}

/// A future that ends when a write, and with it every earlier one, is durable.
#[derive(Debug)]
pub struct Durable {
    log: Arc<SharedLog>,
    write: u64,
    /// It is taken when the caller shows whether it waits.
    lone: Option<LoneWrite>,
}

impl Durable {
    /// Blocks until the write is durable. A lone caller of [`LocalLog::write`] writes its batch on this thread.
    ///
    /// # Errors
    /// [`Error::Failed`], after which the write may or may not be in the log. [`Error::OwnThread`] in a callback.
    pub fn wait(mut self) -> Result<(), Error> {
        let front = &self.log.front;
        if let Some(lone) = self.lone.take_if(|_| !front.is_own_thread()) {
            let now = tidelog_io::monotonic();
            front.note_prompt_wait((now.since(lone.at) <= PROMPT_WAIT).then_some(now));
            if !front.is_durable(self.write) {
                self.log.drive();
            }
        }
        if front.is_durable(self.write) {
            return Ok(());
        }
        block_on(&Arc::clone(&self.log).front, self)
    }

    /// Calls `callback` once, with the result of [`Self::wait`]. It runs at once if the write has ended. Otherwise it runs
    /// on the log's thread, in the order of the writes, and delays the log while it runs.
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
            self.log.front.wait(self.write, WriteWaiter::Callback(Box::new(callback)))
        {
            waiter.notify(result);
        }
    }

    fn leave_to_thread(&mut self) {
        if let Some(lone) = self.lone.take() {
            self.log.front.note_prompt_wait(None);
            if !lone.is_announced {
                self.log.front.wake_thread();
            }
        }
    }
}

impl Drop for Durable {
    fn drop(&mut self) {
        self.leave_to_thread();
    }
}

impl Future for Durable {
    type Output = Result<(), Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.leave_to_thread();
        if self.log.front.is_durable(self.write) {
            return Poll::Ready(Ok(()));
        }
        let ended = self.log.front.wait(self.write, WriteWaiter::Task(cx.waker().clone()));
        ended.map_or(Poll::Pending, |(_, result)| Poll::Ready(result))
    }
}

/// A future with the entries of a [read](LocalLog::read). It is ready at once if they are in memory.
#[derive(Debug)]
#[must_use = "the entries are the result of this future"]
pub struct Reading {
    log: Arc<SharedLog>,
    found: Result<Lookup, Error>,
}

impl Reading {
    /// Blocks until the entries are read. The first has the index at which the range begins.
    ///
    /// # Errors
    /// [`Error::Purged`], [`Error::Damaged`], [`Error::Io`], [`Error::TooManyReads`], [`Error::OwnThread`],
    /// [`Error::Failed`] or [`Error::Closed`].
    pub fn wait(self) -> Result<Vec<Bytes>, Error> {
        block_on(&Arc::clone(&self.log).front, self)
    }
}

impl Future for Reading {
    type Output = Result<Vec<Bytes>, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Reading { log, found } = self.get_mut();
        Poll::Ready(match found {
            Ok(Lookup::Now(entries)) => Ok(std::mem::take(entries)),
            Ok(Lookup::Later(answer)) => {
                ready!(Pin::new(answer).poll(cx)).unwrap_or_else(|_| Err(log.front.end_reason()))
            }
            Err(error) => Err(error.clone()),
        })
    }
}
