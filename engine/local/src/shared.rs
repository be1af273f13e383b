//! The state that callers share with the log's thread, and the turn of a caller.
//!
//! A writer never waits for the core or the seat. It leaves whatever it cannot do at once to the log's thread, and wakes
//! that. Nobody holds the core during I/O.

use crate::Error;
use crate::front::{Front, WATCH_EVERY, WriteWaiter, notify};
use crate::log_core::LogCore;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, PoisonError, TryLockError};
use tidelog_io::{Completion, Io};
use tidelog_wal::Wal;

const PANICKED: &str = "a caller has panicked in its turn";

pub(crate) struct SharedLog {
    pub(crate) front: Front,
    /// It is `None` once the log has ended.
    core: Mutex<Option<LogCore>>,
    /// A caller holds the seat for its whole turn. It leaves the completion of its batch here if the core is taken.
    seat: Mutex<Option<Completion>>,
}

impl SharedLog {
    pub(crate) fn new(front: Front, core: LogCore) -> SharedLog {
        SharedLog { front, core: Mutex::new(Some(core)), seat: Mutex::new(None) }
    }

    /// Writes at most one batch on the calling thread, and wakes the log's thread if work is left.
    pub(crate) fn drive(&self) {
        let mut waiters = Vec::new();
        // A panic poisons the seat, which fails the log. A thread that unwinds already would poison nothing.
        let is_done = !std::thread::panicking()
            && matches!(catch_unwind(AssertUnwindSafe(|| self.turn(&mut waiters))), Ok(Some(())));
        if !is_done {
            self.front.wake_thread();
        }
        notify(waiters, &Ok(()));
    }

    /// Returns `None` if work is left.
    fn turn(&self, waiters: &mut Vec<WriteWaiter>) -> Option<()> {
        let mut seat = self.seat.try_lock().ok().filter(|seat| seat.is_none())?;
        let (write, needs_thread) = self.try_with_core(|core| {
            core.accept(&self.front);
            let wait = core.write(WATCH_EVERY);
            Some((core.outbox.take_batch()?, core.needs_thread(wait)))
        })?;
        if needs_thread {
            self.front.wake_thread();
        }
        *seat = Some(write());
        self.try_with_core(|core| {
            core.complete(seat.take()?);
            let awaited = core.report_durable(&self.front, waiters)?;
            core.expect_writes(core.outbox.clock().now, awaited);
            (!core.needs_thread(core.wait_after_batch(WATCH_EVERY))).then_some(())
        })
    }

    fn try_with_core<T>(&self, step: impl FnOnce(&mut LogCore) -> Option<T>) -> Option<T> {
        let mut core = self.core.try_lock().ok()?;
        let core = core.as_mut().filter(|core| core.outbox.is_shared() && !core.has_reports())?;
        core.outbox.advance(tidelog_io::clock());
        step(core)
    }

    /// Looks at the WAL between two steps of a turn.
    pub(crate) fn look_at_wal<T>(&self, look: impl FnOnce(&mut Wal) -> T) -> Result<T, Error> {
        // A callback runs while its thread has the core.
        let mut core = match self.front.is_own_thread() {
            true => self.core.try_lock().map_err(|_| Error::OwnThread)?,
            false => self.core.lock().map_err(|_| Error::failed(PANICKED))?,
        };
        core.as_mut().map(|core| look(&mut core.wal)).ok_or_else(|| self.front.end_reason())
    }

    // The calls of the log's thread.

    pub(crate) fn with_core<T>(&self, step: impl FnOnce(&mut LogCore) -> T) -> T {
        step(self.core.lock().expect(PANICKED).as_mut().expect("a log that has ended takes no turn"))
    }

    /// Takes the completion that a caller has left. A caller that still has the seat wakes the thread again for it.
    pub(crate) fn take_completion(&self) -> Option<Completion> {
        match self.seat.try_lock() {
            Ok(mut seat) => seat.take(),
            Err(TryLockError::WouldBlock) => None,
            Err(TryLockError::Poisoned(_)) => panic!("{PANICKED}"),
        }
    }

    /// Ends the log with `reason`, and waits for the batch that a caller is writing. The first call returns the core and
    /// the completion of that batch, unless a caller has panicked.
    pub(crate) fn end(&self, reason: Error) -> Option<(LogCore, Option<Completion>)> {
        let core = self.core.lock().unwrap_or_else(PoisonError::into_inner).take();
        self.front.end(reason);
        core.zip(self.seat.lock().ok().map(|mut seat| seat.take()))
    }
}

impl std::fmt::Debug for SharedLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.front.fmt(f)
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

    /// Opens a log, and gives it a write.
    fn open(dir: &tempfile::TempDir) -> Driver {
        let io = Box::new(BlockingIo::open(&IoOptions::small()).unwrap());
        let driver =
            Driver::open(io, &Options { segment_bytes: 256 << 10, ..Options::new(dir.path()) }).unwrap();
        assert!(driver.log().front.write(&mut Batch::new(), Waker::noop(), true).is_ready());
        driver
    }

    #[test]
    fn a_caller_leaves_its_completion_if_the_core_is_taken() {
        for ends in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let mut driver = open(&dir);
            let (log, mut held) = (driver.log(), None);
            watch_file_calls(|| log.drive(), |_| held = log.core.try_lock().ok()).unwrap();
            drop(held.expect("the core is free during the write"));
            log.drive();
            assert!(!log.front.is_durable(1));
            if ends {
                assert!(matches!(log.end(Error::Closed), Some((_, Some(_)))));
            } else {
                assert!(driver.turn(Duration::ZERO) && log.front.is_durable(1));
            }
        }
    }

    #[test]
    fn the_first_writer_after_a_group_is_not_taken_for_a_lone_one() {
        let dir = tempfile::tempdir().unwrap();
        let driver = open(&dir);
        let log = driver.log();
        for is_lone in [false, false, true] {
            let written = log.front.write(&mut Batch::new(), Waker::noop(), true);
            let Poll::Ready(Ok((write, lone))) = written else { panic!("{written:?}") };
            assert_eq!(lone.is_some(), is_lone);
            log.front.note_durable(write, &mut Vec::new());
        }
    }

    #[test]
    fn a_panic_in_the_seat_fails_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut driver = open(&dir);
        let log = driver.log();
        let turn = || {
            let _seat = log.seat.lock();
            panic!("this caller panics on purpose");
        };
        assert!(catch_unwind(AssertUnwindSafe(turn)).is_err());
        log.drive();
        assert!(catch_unwind(AssertUnwindSafe(move || driver.turn(Duration::ZERO))).is_err());
        assert!(!log.front.is_durable(1) && matches!(log.front.end_reason(), Error::Failed { .. }));
    }
}
