//! The driver owns the I/O backend of a local log. The log's thread calls [`Driver::tick`] until the log has stopped.
//!
//! The driver connects two parts that it shares with the callers' threads. The frontend accepts their writes and reads.
//! The *storage* holds the WAL, and queues I/O operations in its *outbox* for the driver to submit.

use crate::Error;
use crate::clean_close::CleanCloseState;
use crate::committer::Committer;
use crate::frontend::{Frontend, POLL_INTERVAL, WriteWaiter, notify};
use crate::identity::StoreIdentity;
use crate::journal::Journal;
use crate::options::Options;
use crate::shared::SharedLog;
use crate::space::SpaceMonitor;
use crate::storage::LogStorage;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tidelog_io::{Completion, Io, IoTag, Op, Wait};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_wal::RESERVED_SEGMENTS;

/// The WAL keeps `RESERVED_SEGMENTS` spare segments for purges and recovery on a full disk. Opening a log stops waiting
/// for these segments once the WAL has been idle for this long.
const RESERVE_IDLE_TIMEOUT: Duration = Duration::from_millis(300);
/// The maximum time that opening a log waits for the reserved segments.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The part of a log that performs its I/O.
pub struct Driver {
    log: Arc<SharedLog>,
    io: Box<dyn Io>,
    dir: PathBuf,
    /// The log's id and newest WAL epoch, which are stored in the name of a file in `dir`.
    identity: StoreIdentity,
    is_stopped: bool,
    // Scratch buffers, kept to reuse their allocations.
    ops: Vec<(IoTag, Op)>,
    completions: Vec<Completion>,
    waiters: Vec<WriteWaiter>,
}

impl Driver {
    /// Opens the log in an existing directory to which the caller has exclusive access.
    pub(crate) fn open(mut io: Box<dyn Io>, options: &Options) -> Result<Driver, Error> {
        let identity = StoreIdentity::load_or_create(&mut *io, options)?;
        Driver::open_with_identity(io, options, identity)
    }

    /// Like [`Self::open`], for a directory whose identity is known.
    pub(crate) fn open_with_identity(
        mut io: Box<dyn Io>,
        options: &Options,
        mut identity: StoreIdentity,
    ) -> Result<Driver, Error> {
        let dir = &options.dir;
        let wal_options = identity.wal_options(&options.dir);
        // An entry is stored as chunks of at most this size.
        let chunk_bytes = wal_options.batch_bytes_max / 8;
        let space = SpaceMonitor::new(dir, wal_options.segment_bytes);
        let close_state = CleanCloseState::load(&mut *io, dir, identity.store_id)?;
        let (wal, state) =
            Journal::new(close_state.map(|close_state| close_state.state)).open(&mut *io, wal_options)?;
        identity.advance(&mut *io, dir, wal.epoch())?;
        assert!(chunk_bytes + PAGE_BYTES <= wal.message_bytes_max(), "a chunk fits any empty batch");
        let frontend = Frontend::new(state.table.clone(), options, chunk_bytes, io.waker());
        frontend.set_disk_full(wal.is_full());
        let committer = Committer::new(state, &wal, chunk_bytes)?;
        let log = Arc::new(SharedLog::new(frontend, LogStorage::new(wal, committer, &*io, space)));
        let mut driver = Driver {
            log,
            io,
            dir: dir.clone(),
            identity,
            is_stopped: false,
            ops: Vec::new(),
            completions: Vec::new(),
            waiters: Vec::new(),
        };
        driver.restore_reserve()?;
        Ok(driver)
    }

    /// Lets the WAL free segments if recovery has consumed a reserved segment on a full disk. Otherwise an application
    /// that exits soon would leave no reserved segment for the next recovery.
    fn restore_reserve(&mut self) -> Result<(), Error> {
        let hard_deadline = self.io.clock().now.after(RESERVE_TIMEOUT);
        let mut previous_counters = None;
        let mut idle_deadline = hard_deadline;
        loop {
            let stats = self.log.with_storage(|storage| storage.wal.stats());
            let now = self.io.clock().now;
            let progress_counters = (stats.batches, stats.disk_reads, stats.reclaimed);
            // Extend the wait while the WAL makes progress or has I/O in flight.
            if previous_counters.replace(progress_counters) != Some(progress_counters)
                || stats.in_flight + stats.reads > 0
            {
                idle_deadline = hard_deadline.min(now.after(RESERVE_IDLE_TIMEOUT));
            }
            if stats.spares >= RESERVED_SEGMENTS || now >= idle_deadline {
                return Ok(());
            }
            if !self.tick(idle_deadline.since(now)) {
                return Err(self.log.frontend.stop_reason());
            }
        }
    }

    pub(crate) fn log(&self) -> Arc<SharedLog> {
        Arc::clone(&self.log)
    }

    /// The I/O backend, for use after the log has stopped.
    pub(crate) fn io(&mut self) -> &mut dyn Io {
        &mut *self.io
    }

    /// Lends the I/O backend to `borrower` between two ticks. If `borrower` receives completions of the log's own
    /// operations while it polls, it must return them.
    pub(crate) fn lend_io<T>(&mut self, borrower: impl FnOnce(&mut dyn Io) -> (T, Vec<Completion>)) -> T {
        let (result, completions) = borrower(&mut *self.io);
        self.log.with_storage(|storage| {
            completions.into_iter().for_each(|completion| storage.complete(completion))
        });
        result
    }

    /// Runs one event-loop iteration: does the work that is due, and waits at most `wait_max` for more. Returns `false`
    /// once the log has stopped.
    pub fn tick(&mut self, wait_max: Duration) -> bool {
        if !self.is_stopped
            && let Err(reason) = self.try_tick(wait_max)
        {
            self.is_stopped = true;
            let is_clean = reason == Error::Closed;
            // A caller may have been writing a batch inline, on its own thread. `stop` waits for its completion.
            if let Some((mut storage, inline_completion)) = self.log.stop(reason) {
                inline_completion.into_iter().for_each(|completion| storage.complete(completion));
                let close_state = is_clean.then(|| storage.clean_close_state(self.identity.store_id));
                storage.close(&mut *self.io);
                // The log also opens without this file, for which a full disk has no space.
                if let Some(Err(error)) =
                    close_state.map(|close_state| close_state.save(&mut *self.io, &self.dir))
                {
                    tracing::warn!(%error, "closing a local log without saving a snapshot of its group table");
                }
            }
        }
        !self.is_stopped
    }

    /// The body of a tick. An error is the reason why the log stops.
    fn try_tick(&mut self, wait_max: Duration) -> Result<(), Error> {
        let wait = self.prepare(wait_max)?;
        self.submit_ops();
        self.io.poll(wait, &mut self.completions);
        self.completions.extend(self.log.take_completion());
        let result = self.process_completions();
        notify(self.waiters.drain(..), &Ok(()));
        self.submit_ops();
        result
    }

    /// Passes the callers' new writes and reads to the WAL. Returns how long this tick may wait for I/O.
    fn prepare(&mut self, wait_max: Duration) -> Result<Wait, Error> {
        let frontend = &self.log.frontend;
        self.log.with_storage(|storage| {
            // A caller that wrote a batch on its own thread has left results, which must be reported first.
            if storage.has_unreported() {
                return Ok(Wait::No);
            }
            storage.outbox.advance_clock(self.io.clock());
            // While the thread is *polling*, it ticks every `POLL_INTERVAL`, and writers do not wake it. The flag must
            // be updated before `accept`, so that `accept` takes every write that skipped the wake-up because it saw
            // the old flag.
            let is_polling = frontend.update_polling(storage.outbox.clock().now);
            storage.accept(frontend);
            if storage.is_done() {
                return Err(Error::Closed);
            }
            storage.start_reads();
            let wait = storage.write(if is_polling { wait_max.min(POLL_INTERVAL) } else { wait_max });
            storage.thread_wakes_at = storage.wait_deadline(wait);
            storage.outbox.set_active_file(&*self.io, storage.wal.active_file());
            self.ops.append(&mut storage.outbox.ops);
            Ok(wait)
        })
    }

    /// Submits the operations that were taken from the outbox to the I/O backend.
    fn submit_ops(&mut self) {
        self.ops.drain(..).for_each(|(tag, op)| self.io.submit(tag, op));
    }

    /// Handles the completions, and notifies the callers.
    fn process_completions(&mut self) -> Result<(), Error> {
        let frontend = &self.log.frontend;
        self.log.with_storage(|storage| {
            storage.outbox.advance_clock(self.io.clock());
            self.completions.drain(..).for_each(|completion| storage.complete(completion));
            storage.tick();
            if let Some(last_expected_write) = storage.report_durable(frontend, &mut self.waiters) {
                // Wake the last task only after the storage is unlocked. Otherwise a single writer, which writes again
                // as soon as it is woken, could find the storage locked every time, and never write on its own thread.
                let last_task = self.waiters.pop_if(|waiter| matches!(waiter, WriteWaiter::Task(_)));
                notify(self.waiters.drain(..), &Ok(()));
                self.waiters.extend(last_task);
                // The acknowledged writers will probably write again, so the next batch may briefly wait for them.
                storage.expect_writes(self.io.precise_now(), last_expected_write);
            }
            self.ops.append(&mut storage.outbox.ops);
            storage.report_events(frontend)
        })
    }
}

impl Drop for Driver {
    /// Fails all waiters, so that no caller waits forever even if the log's thread has panicked. The waiters in
    /// `self.waiters` are an exception, because their writes are already durable.
    fn drop(&mut self) {
        notify(self.waiters.drain(..), &Ok(()));
        self.log.stop(Error::failed("its background thread exited unexpectedly"));
    }
}

impl std::fmt::Debug for Driver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Driver").field("log", &self.log).finish_non_exhaustive()
    }
}
