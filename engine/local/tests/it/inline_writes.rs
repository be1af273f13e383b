//! Tests of inline writes, on a real disk. A caller that blocks on its write to an idle local log writes the batch
//! itself, instead of handing it to the log's thread.
//!
//! In most tests the test thread acts as the log's thread, and runs its event loop one tick at a time. The caller runs
//! on another thread, where `watch_file_calls` pauses it just before its system call, so that the test can intervene.
//! `append(group, index, entry)` builds a batch with one entry.

use crate::real_disk::{append, options};
use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::task::Context;
use std::thread;
use std::time::Duration;
use tidelog_io::testing::watch_file_calls;
use tidelog_io::{
    BlockingIo, BufferPool, Completion, ConnId, FileId, Foreground, Io, IoOptions, IoTag, Op, OpenMode,
    Output, SharedFile, Wait, Waker, wait_on_this_thread,
};
use tidelog_local::internal::{Driver, open_unlocked};
use tidelog_local::{Batch, Durable, Error, LocalLog};
use tidelog_types::Clock;

/// A wait limit that no timer of the log reaches, so that a long wait shows that the log is idle.
const LONG_WAIT: Duration = Duration::from_secs(3600);

/// An I/O backend that records its wake-ups and its last wait, and never sleeps.
struct RecordingIo {
    io: BlockingIo,
    /// Set when the log's thread is woken.
    woken: Arc<AtomicBool>,
    last_wait: Rc<Cell<Wait>>,
    /// If set, inline writes go to this file instead of the WAL segment.
    substitute_file: Option<FileId>,
}

impl Io for RecordingIo {
    fn submit(&mut self, tag: IoTag, op: Op) {
        self.io.submit(tag, op);
    }
    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        self.last_wait.set(wait);
        self.io.poll(Wait::No, out)
    }
    fn clock(&self) -> Clock {
        self.io.clock()
    }
    fn is_peer_closed(&self, _: ConnId) -> bool {
        false
    }
    fn random(&mut self) -> u64 {
        self.io.random()
    }
    fn buffers(&self) -> BufferPool {
        self.io.buffers()
    }
    fn share(&self, file: FileId) -> Option<SharedFile> {
        self.io.share(self.substitute_file.unwrap_or(file))
    }
    fn waker(&self) -> Waker {
        let woken = Arc::clone(&self.woken);
        Waker::new(move || woken.store(true, Ordering::SeqCst))
    }
}

/// A log without a thread, whose event loop the test runs through `driver`.
struct Fixture {
    log: LocalLog,
    driver: Driver,
    woken: Arc<AtomicBool>,
    last_wait: Rc<Cell<Wait>>,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture::with_substitute(|_| None)
    }

    fn with_substitute(open_substitute: impl FnOnce(&mut BlockingIo) -> Option<FileId>) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let mut io = BlockingIo::open(&IoOptions::small()).unwrap();
        let woken = Arc::default();
        let last_wait = Rc::new(Cell::new(Wait::No));
        let recording_io = RecordingIo {
            substitute_file: open_substitute(&mut io),
            io,
            woken: Arc::clone(&woken),
            last_wait: Rc::clone(&last_wait),
        };
        let (log, driver) = open_unlocked(Box::new(recording_io), &options(dir.path())).unwrap();
        let mut fixture = Fixture { log, driver, woken, last_wait, dir };
        fixture.run_until_idle();
        fixture
    }

    /// Ticks the log until it has no work and no timer.
    fn run_until_idle(&mut self) {
        let mut idle_ticks = 0;
        while idle_ticks < 3 {
            assert!(self.driver.tick(LONG_WAIT));
            idle_ticks = if self.is_idle() { idle_ticks + 1 } else { 0 };
        }
    }

    fn is_idle(&self) -> bool {
        matches!(self.last_wait.get(), Wait::Until(deadline) if deadline > tidelog_io::monotonic().after(LONG_WAIT / 2))
    }

    /// Whether the log's thread was woken since the last call.
    fn take_woken(&self) -> bool {
        self.woken.swap(false, Ordering::SeqCst)
    }

    /// Runs `caller` on another thread, and ticks the log once it has been woken.
    fn run_caller<T: Send>(&mut self, caller: impl FnOnce() -> T + Send) -> T {
        thread::scope(|scope| {
            let caller = scope.spawn(caller);
            let mut is_awake = false;
            while !caller.is_finished() {
                is_awake = (is_awake || self.take_woken()) && self.driver.tick(LONG_WAIT);
                thread::yield_now();
            }
            caller.join().unwrap()
        })
    }

    /// Waits for `durable` on another thread. Calls `before_write` before each disk write of that thread, and returns
    /// the number of disk writes. Earlier wake-ups are cleared, so `take_woken` reports only those after the disk
    /// write.
    fn wait_inline(&mut self, durable: Durable, mut before_write: impl FnMut(&mut Fixture)) -> usize {
        let mut disk_writes = 0;
        let on_file_call = |_| {
            disk_writes += 1;
            before_write(self);
            self.take_woken();
        };
        watch_file_calls(|| durable.wait(), on_file_call).unwrap().unwrap();
        disk_writes
    }

    /// Returns a *deferred* write: one for which the log's thread was not woken, because the log expects the caller to
    /// write it inline. The log expects that after writes that were waited for immediately. This depends on real time,
    /// so the function retries until it succeeds.
    fn deferred_write(&mut self) -> Durable {
        loop {
            let log = self.log.clone();
            self.run_caller(|| (0..3).for_each(|_| log.write(Batch::new()).unwrap().wait().unwrap()));
            self.driver.tick(LONG_WAIT);
            self.take_woken();
            let durable = log.write(Batch::new()).unwrap();
            if !self.take_woken() {
                assert!(
                    !self.is_idle(),
                    "the log's thread must not sleep for long while a write is deferred"
                );
                return durable;
            }
            self.run_until_idle();
        }
    }
}

fn is_ready(durable: &mut Durable) -> bool {
    Pin::new(durable).poll(&mut Context::from_waker(std::task::Waker::noop())).map(Result::unwrap).is_ready()
}

#[test]
fn waiting_caller_writes_one_batch_for_all_writers() {
    let mut fixture = Fixture::new();
    let [callers_write, mut other_write] =
        [1, 2].map(|group| fixture.log.write(append(group, 0, vec![7])).unwrap());
    let mut later_write = None;
    // A write that arrives during the inline write is not part of its batch.
    let disk_writes = fixture.wait_inline(callers_write, |fixture| {
        later_write = fixture.log.write(append(3, 0, vec![7])).ok();
        fixture.driver.tick(Duration::ZERO);
        assert!(!is_ready(&mut other_write));
    });
    assert_eq!(disk_writes, 1);
    assert!(is_ready(&mut other_write), "the caller's batch includes the other pending write");
    assert!(!is_ready(&mut later_write.unwrap()), "the caller writes only one batch");
    assert!(fixture.take_woken(), "the later write is left to the log's thread");
    drop(fixture.driver);
    assert_eq!(LocalLog::open(options(fixture.dir.path())).wait().unwrap().groups(), Ok(vec![1, 2]));
}

#[test]
fn deferred_write_wakes_log_thread_unless_caller_waits() {
    let mut fixture = Fixture::new();
    for case in 0..4 {
        let mut durable = fixture.deferred_write();
        // The caller drops the future, sets a callback, polls the future, or writes again.
        match case {
            0 => drop(durable),
            1 => durable.then(drop),
            2 => assert!(!is_ready(&mut durable)),
            _ => drop(fixture.log.write(Batch::new())),
        }
        assert!(fixture.take_woken(), "case {case}: the log's thread was not woken");
        fixture.run_until_idle();
    }
}

#[test]
fn close_waits_for_inline_write() {
    let mut fixture = Fixture::new();
    let disk_writes = fixture.wait_inline(fixture.log.write(Batch::new()).unwrap(), |fixture| {
        // This is the log's thread, so `close` cannot wait and only begins the close. The log must keep running.
        assert_eq!(fixture.log.close().wait(), Err(Error::WouldDeadlock));
        assert!((0..3).all(|_| fixture.driver.tick(Duration::ZERO)));
    });
    // After the write, the caller wakes the log's thread, whose next tick stops the log.
    assert!(disk_writes == 1 && fixture.take_woken() && !fixture.driver.tick(LONG_WAIT));
}

#[test]
fn callback_in_inline_batch_runs_on_log_thread_during_close() {
    let mut fixture = Fixture::new();
    let callers_write = fixture.log.write(Batch::new()).unwrap();
    let (result_tx, result_rx) = mpsc::channel();
    fixture
        .log
        .write(Batch::new())
        .unwrap()
        .then(move |result| _ = result_tx.send((result, thread::current().id())));
    // This is the log's thread, so `close` cannot wait and only begins the close.
    assert_eq!(fixture.log.close().wait(), Err(Error::WouldDeadlock));
    let woken = Arc::clone(&fixture.woken);
    let (write_started_tx, write_started_rx) = mpsc::channel();
    let on_file_call = move |_| {
        woken.store(false, Ordering::SeqCst);
        write_started_tx.send(()).unwrap();
    };
    let caller = thread::spawn(|| watch_file_calls(|| callers_write.wait(), on_file_call).unwrap());
    write_started_rx.recv().unwrap();
    assert_eq!(fixture.run_caller(|| caller.join().unwrap()), Ok(()));
    assert_eq!(result_rx.recv(), Ok((Ok(()), thread::current().id())));
}

#[test]
fn failed_inline_write_fails_log_permanently() {
    // Inline writes go to a file that is open for reading only, so they fail.
    let read_only = tempfile::NamedTempFile::new().unwrap();
    let open_op = Op::Open { path: read_only.path().into(), mode: OpenMode::Read };
    let mut fixture = Fixture::with_substitute(|io| match Foreground::new(io).run(open_op) {
        Ok(Output::Opened { file, .. }) => Some(file),
        other => panic!("{other:?}"),
    });
    let durable = fixture.log.write(Batch::new()).unwrap();
    fixture.take_woken();
    let failure = fixture.run_caller(|| durable.wait()).unwrap_err();
    assert!(matches!(failure, Error::Failed { .. }), "{failure}");
    assert_eq!(fixture.log.bounds(1), Err(failure));
}

#[test]
fn blocking_async_and_callback_writes_race_with_reads_and_close() {
    const LAST_INDEX: u64 = 300;
    for writers in [1, 2, 4] {
        let dir = tempfile::tempdir().unwrap();
        let log = &LocalLog::open(options(dir.path())).wait().unwrap();
        // Some entries exceed a batch, and together they fill several segments.
        let entry = |index: u64| vec![index as u8; if index % 100 == 50 { 300_000 } else { 100 }];
        // Appends one entry, and waits for it in one of four ways: as a future, with a callback, by blocking with a
        // read in flight, or (mostly) just by blocking. The first writer to reach `LAST_INDEX` closes the log, so that
        // the others' writes fail.
        let append_and_wait = move |group: u64, index: u64| {
            let mut durable = log.write(append(group, index, entry(index)))?;
            let result = match (index + group) % 13 {
                0 => wait_on_this_thread(None, |cx| Pin::new(&mut durable).poll(cx)).unwrap(),
                4 => {
                    let (result_tx, result_rx) = mpsc::channel();
                    durable.then(move |result| _ = result_tx.send(result));
                    result_rx.recv().unwrap()
                }
                8 => {
                    drop(log.read(group, 0..index, 1));
                    durable.wait()
                }
                _ => durable.wait(),
            };
            assert_eq!(result, Ok(()), "a close waits for every accepted write");
            if index == LAST_INDEX { log.close().wait() } else { Ok(()) }
        };
        let append_until_closed =
            move |group| (0..).find(|index| append_and_wait(group, *index).is_err()).unwrap();
        let end_indexes: Vec<u64> = thread::scope(|scope| {
            let threads: Vec<_> =
                (0..writers).map(|group| scope.spawn(move || append_until_closed(group))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        assert!(end_indexes.contains(&(LAST_INDEX + 1)));
        let log = LocalLog::open(options(dir.path())).wait().unwrap();
        for (group, end) in (0..).zip(end_indexes) {
            let entries = log.read(group, 0..u64::MAX, usize::MAX).wait().unwrap();
            assert!(entries == (0..end).map(entry).collect::<Vec<_>>());
        }
    }
}
