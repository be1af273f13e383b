//! The state that the callers of a local log share with the log's thread. It has two parts: the frontend, which accepts
//! writes and numbers them from 1, and the *storage*, which holds the WAL and runs the steps of a tick.
//!
//! Ticks normally run on the log's thread. In an inline tick, a blocking caller writes a batch on its own thread
//! instead, which saves the handoff to the log's thread.
//!
//! Such a caller never blocks on the lock of the storage or of `inline_slot`. It leaves whatever it cannot do
//! immediately to the log's thread, and wakes that thread. The storage is never locked during I/O.

use crate::Error;
use crate::frontend::{Frontend, POLL_INTERVAL, WriteWaiter, notify};
use crate::storage::LogStorage;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, PoisonError, TryLockError};
use tidelog_io::{Completion, Io};
use tidelog_wal::Wal;

const CALLER_PANICKED: &str = "a caller panicked during an inline write";

pub(crate) struct SharedLog {
    pub(crate) frontend: Frontend,
    /// `None` once the log has stopped.
    storage: Mutex<Option<LogStorage>>,
    /// A caller holds this lock for its entire inline tick. If another thread holds the storage when the caller's disk
    /// write returns, the caller leaves the completion of that write here for the log's thread.
    inline_slot: Mutex<Option<Completion>>,
}

impl SharedLog {
    pub(crate) fn new(frontend: Frontend, storage: LogStorage) -> SharedLog {
        SharedLog { frontend, storage: Mutex::new(Some(storage)), inline_slot: Mutex::new(None) }
    }

    /// Writes at most one batch on the calling thread, and wakes the log's thread if work is left.
    pub(crate) fn write_inline(&self) {
        let mut waiters = Vec::new();
        // A panic poisons the inline slot, which fails the log. A thread that is already unwinding would not poison it,
        // so it must not write.
        let is_done = !std::thread::panicking()
            && matches!(catch_unwind(AssertUnwindSafe(|| self.tick_inline(&mut waiters))), Ok(Some(())));
        if !is_done {
            self.frontend.wake_thread();
        }
        notify(waiters, &Ok(()));
    }

    /// Runs one tick on the calling thread. Returns `None` if work is left for the log's thread.
    fn tick_inline(&self, waiters: &mut Vec<WriteWaiter>) -> Option<()> {
        let mut slot = self.inline_slot.try_lock().ok().filter(|slot| slot.is_none())?;
        let (write_batch, needs_thread) = self.try_with_storage(|storage| {
            storage.accept(&self.frontend);
            let wait = storage.write(POLL_INTERVAL);
            Some((storage.outbox.take_batch_write()?, storage.needs_thread(wait)))
        })?;
        if needs_thread {
            self.frontend.wake_thread();
        }
        *slot = Some(write_batch());
        self.try_with_storage(|storage| {
            storage.complete(slot.take()?);
            let last_expected_write = storage.report_durable(&self.frontend, waiters)?;
            storage.expect_writes(storage.outbox.clock().now, last_expected_write);
            (!storage.needs_thread(storage.wait_after_batch(POLL_INTERVAL))).then_some(())
        })
    }

    /// Runs `step` on the storage, unless the storage is locked, the log has stopped, inline writes are impossible, or
    /// earlier results are still waiting for the log's thread. Returns `None` in those cases.
    fn try_with_storage<T>(&self, step: impl FnOnce(&mut LogStorage) -> Option<T>) -> Option<T> {
        let mut storage = self.storage.try_lock().ok()?;
        let storage = storage
            .as_mut()
            .filter(|storage| storage.outbox.allows_inline_writes() && !storage.has_unreported())?;
        storage.outbox.advance_clock(tidelog_io::clock());
        step(storage)
    }

    /// Calls `f` with the WAL, between two steps of a tick.
    pub(crate) fn with_wal<T>(&self, f: impl FnOnce(&mut Wal) -> T) -> Result<T, Error> {
        // A callback may run while the log's thread holds the storage, so that thread must not block on the lock.
        let mut storage = match self.frontend.is_log_thread() {
            true => self.storage.try_lock().map_err(|_| Error::WouldDeadlock)?,
            false => self.storage.lock().map_err(|_| Error::failed(CALLER_PANICKED))?,
        };
        storage.as_mut().map(|storage| f(&mut storage.wal)).ok_or_else(|| self.frontend.stop_reason())
    }

    // Methods called by the log's thread.

    pub(crate) fn with_storage<T>(&self, step: impl FnOnce(&mut LogStorage) -> T) -> T {
        step(self.storage.lock().expect(CALLER_PANICKED).as_mut().expect("a stopped log does not tick"))
    }

    /// Takes the completion that a caller has left. If a caller still holds the inline slot, that caller wakes the
    /// log's thread again.
    pub(crate) fn take_completion(&self) -> Option<Completion> {
        match self.inline_slot.try_lock() {
            Ok(mut slot) => slot.take(),
            Err(TryLockError::WouldBlock) => None,
            Err(TryLockError::Poisoned(_)) => panic!("{CALLER_PANICKED}"),
        }
    }

    /// Stops the log with `reason`, and waits for any batch that a caller is writing inline. The first call returns the
    /// storage and the completion of that batch, unless a caller has panicked.
    pub(crate) fn stop(&self, reason: Error) -> Option<(LogStorage, Option<Completion>)> {
        let storage = self.storage.lock().unwrap_or_else(PoisonError::into_inner).take();
        self.frontend.stop(reason);
        storage.zip(self.inline_slot.lock().ok().map(|mut slot| slot.take()))
    }
}

impl std::fmt::Debug for SharedLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.frontend.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::Driver;
    use crate::{Batch, Options};
    use std::task::{Poll, Waker};
    use std::time::Duration;
    use tidelog_io::testing::watch_file_calls;
    use tidelog_io::{BlockingIo, IoOptions};

    const FIRST_WRITE: u64 = 1;
    const IS_BLOCKING: bool = true;

    /// Opens a log, and queues one blocking write, which gets the number `FIRST_WRITE`.
    fn open_with_queued_write(dir: &tempfile::TempDir) -> Driver {
        let io = Box::new(BlockingIo::open(&IoOptions::small()).unwrap());
        let driver =
            Driver::open(io, &Options { segment_bytes: 256 << 10, ..Options::new(dir.path()) }).unwrap();
        assert!(driver.log().frontend.write(&mut Batch::new(), Waker::noop(), IS_BLOCKING).is_ready());
        driver
    }

    #[test]
    fn inline_writer_leaves_completion_if_storage_is_locked() {
        for stop_log in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let mut driver = open_with_queued_write(&dir);
            let log = driver.log();
            let mut storage_guard = None;
            // Lock the storage just before the caller's system call, so that the caller finds it locked afterwards.
            watch_file_calls(|| log.write_inline(), |_| storage_guard = log.storage.try_lock().ok()).unwrap();
            drop(storage_guard.expect("the storage is unlocked during the write"));
            // A second inline tick does nothing, because the slot is occupied. Either `stop` or the next tick of the
            // log's thread must pick up the completion.
            log.write_inline();
            assert!(!log.frontend.is_durable(FIRST_WRITE));
            if stop_log {
                assert!(matches!(log.stop(Error::Closed), Some((_, Some(_)))));
            } else {
                assert!(driver.tick(Duration::ZERO) && log.frontend.is_durable(FIRST_WRITE));
            }
        }
    }

    #[test]
    fn first_write_after_group_commit_counts_as_contended() {
        let dir = tempfile::tempdir().unwrap();
        let driver = open_with_queued_write(&dir);
        let log = driver.log();
        // The first of these writes queues behind `FIRST_WRITE`. The second finds the log idle, but follows a batch
        // with two writes. Only the third is uncontended, which means that its caller may write inline.
        for is_uncontended in [false, false, true] {
            let result = log.frontend.write(&mut Batch::new(), Waker::noop(), IS_BLOCKING);
            let Poll::Ready(Ok((write_number, uncontended))) = result else { panic!("{result:?}") };
            assert_eq!(uncontended.is_some(), is_uncontended);
            log.frontend.mark_durable(write_number, &mut Vec::new());
        }
    }

    #[test]
    fn panic_during_inline_write_fails_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut driver = open_with_queued_write(&dir);
        let log = driver.log();
        let panicking_tick = || {
            let _slot = log.inline_slot.lock();
            panic!("this caller panics on purpose");
        };
        assert!(catch_unwind(AssertUnwindSafe(panicking_tick)).is_err());
        log.write_inline();
        assert!(catch_unwind(AssertUnwindSafe(move || driver.tick(Duration::ZERO))).is_err());
        assert!(
            !log.frontend.is_durable(FIRST_WRITE)
                && matches!(log.frontend.stop_reason(), Error::Failed { .. })
        );
    }
}
