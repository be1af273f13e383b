//! The driver owns the back-end. The log's thread calls [`Driver::turn`] until the log has ended.

use crate::Error;
use crate::closing::ClosingState;
use crate::committer::Committer;
use crate::front::{Front, WATCH_EVERY, WriteWaiter, notify};
use crate::identity::StoreIdentity;
use crate::journal::Journal;
use crate::log_core::LogCore;
use crate::options::Options;
use crate::shared::SharedLog;
use crate::space::SpaceWatch;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tidelog_io::{Completion, Io, IoTag, Op, Wait};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_wal::RESERVED_SEGMENTS;

/// An opening stops waiting for the reserved segments when the WAL has done nothing for this long.
const REGAIN_QUIET: Duration = Duration::from_millis(300);
/// The longest time for which an opening waits for them.
const REGAIN_MAX: Duration = Duration::from_secs(30);

/// The side of a log that does its I/O.
pub struct Driver {
    log: Arc<SharedLog>,
    io: Box<dyn Io>,
    dir: PathBuf,
    identity: StoreIdentity,
    has_ended: bool,
    // These are kept for their memory.
    ops: Vec<(IoTag, Op)>,
    completions: Vec<Completion>,
    waiters: Vec<WriteWaiter>,
}

impl Driver {
    /// Opens the log in a directory that exists and that nobody else uses.
    pub(crate) fn open(mut io: Box<dyn Io>, options: &Options) -> Result<Driver, Error> {
        let identity = StoreIdentity::establish(&mut *io, options)?;
        Driver::open_as(io, options, identity)
    }

    /// Like [`Self::open`], for a directory whose identity is known.
    pub(crate) fn open_as(
        mut io: Box<dyn Io>,
        options: &Options,
        mut identity: StoreIdentity,
    ) -> Result<Driver, Error> {
        let (dir, settings) = (&options.dir, identity.wal_options(&options.dir));
        let chunk_bytes = settings.batch_bytes_max / 8;
        let space = SpaceWatch::new(dir, settings.segment_bytes);
        let closing = ClosingState::load(&mut *io, dir, identity.store)?;
        let (wal, state) =
            Journal::new(identity.record, closing.map(|it| it.state)).open(&mut *io, settings)?;
        identity.raise(&mut *io, dir, wal.epoch(), &state)?;
        assert!(chunk_bytes + PAGE_BYTES <= wal.message_bytes_max(), "a chunk fits any empty batch");
        let front = Front::new(state.table.clone(), options, chunk_bytes, io.waker());
        front.note_full(wal.is_full());
        let committer = Committer::new(state, &wal, chunk_bytes)?;
        let log = Arc::new(SharedLog::new(front, LogCore::new(wal, committer, &*io, space)));
        let mut driver = Driver {
            log,
            io,
            dir: dir.clone(),
            identity,
            has_ended: false,
            ops: Vec::new(),
            completions: Vec::new(),
            waiters: Vec::new(),
        };
        driver.regain_spare()?;
        Ok(driver)
    }

    /// Lets the WAL free segments if the opening has taken a reserved one of a full disk. Otherwise a program that
    /// ends soon would leave none for the next opening.
    fn regain_spare(&mut self) -> Result<(), Error> {
        let latest = self.io.clock().now.after(REGAIN_MAX);
        let (mut done, mut until) = (None, latest);
        loop {
            let (stats, now) = (self.log.with_core(|core| core.wal.stats()), self.io.clock().now);
            let work = (stats.batches, stats.disk_reads, stats.reclaimed);
            if done.replace(work) != Some(work) || stats.in_flight + stats.reads > 0 {
                until = latest.min(now.after(REGAIN_QUIET));
            }
            if stats.spares >= RESERVED_SEGMENTS || now >= until {
                return Ok(());
            }
            if !self.turn(until.since(now)) {
                return Err(self.log.front.end_reason());
            }
        }
    }

    pub(crate) fn log(&self) -> Arc<SharedLog> {
        Arc::clone(&self.log)
    }

    /// The back-end of a log that has ended.
    pub(crate) fn io(&mut self) -> &mut dyn Io {
        &mut *self.io
    }

    /// Lends the back-end between two turns. `work` returns the log's completions that it has met.
    pub(crate) fn lend_io<T>(&mut self, work: impl FnOnce(&mut dyn Io) -> (T, Vec<Completion>)) -> T {
        let (result, completions) = work(&mut *self.io);
        self.log.with_core(|core| completions.into_iter().for_each(|completion| core.complete(completion)));
        result
    }

    /// Does the work that is due, and waits at most `wait_max` for more. Returns `false` once the log has ended.
    pub fn turn(&mut self, wait_max: Duration) -> bool {
        if !self.has_ended
            && let Err(reason) = self.work(wait_max)
        {
            self.has_ended = true;
            let is_clean = reason == Error::Closed;
            if let Some((mut core, completion)) = self.log.end(reason) {
                completion.into_iter().for_each(|completion| core.complete(completion));
                let closing = is_clean.then(|| core.closing_state(self.identity.store));
                core.close(&mut *self.io);
                if let Some(Err(error)) = closing.map(|closing| self.record_end(&closing)) {
                    self.log.front.fail_close(Error::failed(format!(
                        "all writes are durable, but their end was not recorded: {error}"
                    )));
                }
            }
        }
        !self.has_ended
    }

    fn record_end(&mut self, closing: &ClosingState) -> Result<(), Error> {
        // A full disk has no room for the state, but still takes the new name.
        if let Err(error) = closing.save(&mut *self.io, &self.dir) {
            tracing::warn!(%error, "a local log is closed without a copy of its table");
        }
        self.identity.raise(&mut *self.io, &self.dir, closing.epoch, &closing.state)
    }

    /// The error is the reason for the log's end.
    fn work(&mut self, wait_max: Duration) -> Result<(), Error> {
        let wait = self.prepare(wait_max)?;
        self.submit();
        self.io.poll(wait, &mut self.completions);
        self.completions.extend(self.log.take_completion());
        let result = self.report();
        notify(self.waiters.drain(..), &Ok(()));
        self.submit();
        result
    }

    /// Begins the new work. Returns how long the turn may wait.
    fn prepare(&mut self, wait_max: Duration) -> Result<Wait, Error> {
        let front = &self.log.front;
        self.log.with_core(|core| {
            if core.has_reports() {
                return Ok(Wait::No);
            }
            core.outbox.advance(self.io.clock());
            // This precedes `accept`, which then takes every write that has relied on the last watch.
            let watches = front.renew_watch(core.outbox.clock().now);
            core.accept(front);
            if core.is_done() {
                return Err(Error::Closed);
            }
            core.read();
            let wait = core.write(if watches { wait_max.min(WATCH_EVERY) } else { wait_max });
            core.thread_turns_at = core.end_of(wait);
            core.outbox.follow(&*self.io, core.wal.active_file());
            self.ops.append(&mut core.outbox.ops);
            Ok(wait)
        })
    }

    fn submit(&mut self) {
        self.ops.drain(..).for_each(|(tag, op)| self.io.submit(tag, op));
    }

    /// Handles the completions, and tells the callers what has happened.
    fn report(&mut self) -> Result<(), Error> {
        let front = &self.log.front;
        self.log.with_core(|core| {
            core.outbox.advance(self.io.clock());
            self.completions.drain(..).for_each(|completion| core.complete(completion));
            core.tick();
            if let Some(awaited) = core.report_durable(front, &mut self.waiters) {
                // The last task is woken when the core is free. A lone writer could otherwise find it taken every time.
                let last = self.waiters.pop_if(|waiter| matches!(waiter, WriteWaiter::Task(_)));
                notify(self.waiters.drain(..), &Ok(()));
                self.waiters.extend(last);
                core.expect_writes(self.io.moment(), awaited);
            }
            self.ops.append(&mut core.outbox.ops);
            core.report_events(front)
        })
    }
}

impl Drop for Driver {
    /// Nobody waits for ever, also after a panic of the log's thread.
    fn drop(&mut self) {
        notify(self.waiters.drain(..), &Ok(()));
        self.log.end(Error::failed("its thread has ended unexpectedly"));
    }
}

impl std::fmt::Debug for Driver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Driver").field("log", &self.log).finish_non_exhaustive()
    }
}
