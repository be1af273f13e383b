//! The driver owns the I/O backend. The log's thread calls [`Driver::tick`] until the log has stopped.

use crate::Error;
use crate::clean_close::CleanCloseState;
use crate::committer::Committer;
use crate::frontend::{Frontend, POLL_INTERVAL, WriteWaiter, notify};
use crate::identity::StoreIdentity;
use crate::journal::Journal;
use crate::log_core::LogCore;
use crate::options::Options;
use crate::shared::SharedLog;
use crate::space::SpaceMonitor;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tidelog_io::{Completion, Io, IoTag, Op, Wait};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_wal::RESERVED_SEGMENTS;

/// Opening a log stops waiting for the reserved segments once the WAL has been idle for this long.
const RESERVE_IDLE_TIMEOUT: Duration = Duration::from_millis(300);
/// The maximum time that opening a log waits for the reserved segments.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The part of a log that performs its I/O.
pub struct Driver {
    log: Arc<SharedLog>,
    io: Box<dyn Io>,
    dir: PathBuf,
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
        let (dir, wal_options) = (&options.dir, identity.wal_options(&options.dir));
        let chunk_bytes = wal_options.batch_bytes_max / 8;
        let space = SpaceMonitor::new(dir, wal_options.segment_bytes);
        let close_state = CleanCloseState::load(&mut *io, dir, identity.store_id)?;
        let (wal, state) =
            Journal::new(identity.last_record, close_state.map(|it| it.state)).open(&mut *io, wal_options)?;
        identity.advance(&mut *io, dir, wal.epoch(), &state)?;
        assert!(chunk_bytes + PAGE_BYTES <= wal.message_bytes_max(), "a chunk fits any empty batch");
        let frontend = Frontend::new(state.table.clone(), options, chunk_bytes, io.waker());
        frontend.set_disk_full(wal.is_full());
        let committer = Committer::new(state, &wal, chunk_bytes)?;
        let log = Arc::new(SharedLog::new(frontend, LogCore::new(wal, committer, &*io, space)));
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
        let (mut last_progress, mut deadline) = (None, hard_deadline);
        loop {
            let (stats, now) = (self.log.with_core(|core| core.wal.stats()), self.io.clock().now);
            let progress = (stats.batches, stats.disk_reads, stats.reclaimed);
            if last_progress.replace(progress) != Some(progress) || stats.in_flight + stats.reads > 0 {
                deadline = hard_deadline.min(now.after(RESERVE_IDLE_TIMEOUT));
            }
            if stats.spares >= RESERVED_SEGMENTS || now >= deadline {
                return Ok(());
            }
            if !self.tick(deadline.since(now)) {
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

    /// Lends the I/O backend to `f` between two ticks. `f` must return any of the log's completions that it has
    /// received.
    pub(crate) fn lend_io<T>(&mut self, f: impl FnOnce(&mut dyn Io) -> (T, Vec<Completion>)) -> T {
        let (result, completions) = f(&mut *self.io);
        self.log.with_core(|core| completions.into_iter().for_each(|completion| core.complete(completion)));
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
            if let Some((mut core, completion)) = self.log.stop(reason) {
                completion.into_iter().for_each(|completion| core.complete(completion));
                let close_state = is_clean.then(|| core.clean_close_state(self.identity.store_id));
                core.close(&mut *self.io);
                if let Some(Err(error)) = close_state.map(|close_state| self.record_clean_close(&close_state))
                {
                    self.log.frontend.fail_close(Error::failed(format!(
                        "all writes are durable, but their end was not recorded: {error}"
                    )));
                }
            }
        }
        !self.is_stopped
    }

    fn record_clean_close(&mut self, close_state: &CleanCloseState) -> Result<(), Error> {
        // A full disk has no space for the state file, but renaming the identity file still works.
        if let Err(error) = close_state.save(&mut *self.io, &self.dir) {
            tracing::warn!(%error, "closing a local log without saving a snapshot of its group table");
        }
        self.identity.advance(&mut *self.io, &self.dir, close_state.epoch, &close_state.state)
    }

    /// The body of a tick. An error is the reason why the log stops.
    fn try_tick(&mut self, wait_max: Duration) -> Result<(), Error> {
        let wait = self.prepare(wait_max)?;
        self.submit();
        self.io.poll(wait, &mut self.completions);
        self.completions.extend(self.log.take_completion());
        let result = self.process_completions();
        notify(self.waiters.drain(..), &Ok(()));
        self.submit();
        result
    }

    /// Starts the new work. Returns how long this tick may wait for I/O.
    fn prepare(&mut self, wait_max: Duration) -> Result<Wait, Error> {
        let frontend = &self.log.frontend;
        self.log.with_core(|core| {
            if core.has_unreported() {
                return Ok(Wait::No);
            }
            core.outbox.advance_clock(self.io.clock());
            // This must precede `accept`, which then takes every write that skipped the wake-up because it relied on
            // the previous polling state.
            let is_polling = frontend.update_polling(core.outbox.clock().now);
            core.accept(frontend);
            if core.is_done() {
                return Err(Error::Closed);
            }
            core.start_reads();
            let wait = core.write(if is_polling { wait_max.min(POLL_INTERVAL) } else { wait_max });
            core.thread_wakes_at = core.wait_deadline(wait);
            core.outbox.set_active_file(&*self.io, core.wal.active_file());
            self.ops.append(&mut core.outbox.ops);
            Ok(wait)
        })
    }

    fn submit(&mut self) {
        self.ops.drain(..).for_each(|(tag, op)| self.io.submit(tag, op));
    }

    /// Handles the completions, and notifies the callers.
    fn process_completions(&mut self) -> Result<(), Error> {
        let frontend = &self.log.frontend;
        self.log.with_core(|core| {
            core.outbox.advance_clock(self.io.clock());
            self.completions.drain(..).for_each(|completion| core.complete(completion));
            core.tick();
            if let Some(expected_write) = core.report_durable(frontend, &mut self.waiters) {
                // Wake the last task only after the core is unlocked. Otherwise a single writer could find the core
                // locked every time.
                let last = self.waiters.pop_if(|waiter| matches!(waiter, WriteWaiter::Task(_)));
                notify(self.waiters.drain(..), &Ok(()));
                self.waiters.extend(last);
                core.expect_writes(self.io.precise_now(), expected_write);
            }
            self.ops.append(&mut core.outbox.ops);
            core.report_events(frontend)
        })
    }
}

impl Drop for Driver {
    /// Fails all waiters, so that no caller waits forever even if the log's thread has panicked.
    fn drop(&mut self) {
        notify(self.waiters.drain(..), &Ok(()));
        self.log.stop(Error::failed("its thread has ended unexpectedly"));
    }
}

impl std::fmt::Debug for Driver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Driver").field("log", &self.log).finish_non_exhaustive()
    }
}
