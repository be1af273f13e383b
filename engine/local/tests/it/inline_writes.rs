//! Callers that write their own batches inline, on a real disk. In most tests the test thread acts as the log's thread,
//! and intervenes while the caller is paused just before its system call.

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

const LONG_WAIT: Duration = Duration::from_secs(3600);

/// An I/O backend that records its wake-ups and its last wait, and never sleeps.
struct RecordingIo {
    io: BlockingIo,
    woken: Arc<AtomicBool>,
    last_wait: Rc<Cell<Wait>>,
    /// Callers get this file instead of the segment.
    substitute: Option<FileId>,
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
        self.io.share(self.substitute.unwrap_or(file))
    }
    fn waker(&self) -> Waker {
        let woken = Arc::clone(&self.woken);
        Waker::new(move || woken.store(true, Ordering::SeqCst))
    }
}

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

    fn with_substitute(substitute: impl FnOnce(&mut BlockingIo) -> Option<FileId>) -> Fixture {
        let (dir, mut io) = (tempfile::tempdir().unwrap(), BlockingIo::open(&IoOptions::small()).unwrap());
        let (woken, last_wait) = (Arc::default(), Rc::new(Cell::new(Wait::No)));
        let recording_io = RecordingIo {
            substitute: substitute(&mut io),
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
        matches!(self.last_wait.get(), Wait::Until(at) if at > tidelog_io::monotonic().after(LONG_WAIT / 2))
    }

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
    /// the number of writes.
    fn wait_inline(&mut self, durable: Durable, mut before_write: impl FnMut(&mut Fixture)) -> usize {
        let mut calls = 0;
        let on_file_call = |_| {
            calls += 1;
            before_write(self);
            self.take_woken();
        };
        watch_file_calls(|| durable.wait(), on_file_call).unwrap().unwrap();
        calls
    }

    /// Returns a write for which the log's thread was not woken.
    fn deferred_write(&mut self) -> Durable {
        loop {
            let log = self.log.clone();
            self.run_caller(|| (0..3).for_each(|_| log.write(Batch::new()).unwrap().wait().unwrap()));
            self.driver.tick(LONG_WAIT);
            self.take_woken();
            let durable = log.write(Batch::new()).unwrap();
            if !self.take_woken() {
                assert!(!self.is_idle(), "the log's thread must poll for a deferred write");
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
    let calls = fixture.wait_inline(callers_write, |fixture| {
        later_write = fixture.log.write(append(3, 0, vec![7])).ok();
        fixture.driver.tick(Duration::ZERO);
        assert!(!is_ready(&mut other_write));
    });
    assert_eq!((calls, is_ready(&mut other_write), is_ready(&mut later_write.unwrap())), (1, true, false));
    assert!(fixture.take_woken(), "the later write is left to the log's thread");
    drop(fixture.driver);
    assert_eq!(LocalLog::open(options(fixture.dir.path())).unwrap().groups(), Ok(vec![1, 2]));
}

#[test]
fn deferred_write_wakes_log_thread_unless_caller_waits() {
    let mut fixture = Fixture::new();
    for case in 0..4 {
        let mut durable = fixture.deferred_write();
        match case {
            0 => drop(durable),
            1 => durable.then(drop),
            2 => assert!(!is_ready(&mut durable)),
            _ => drop(fixture.log.write(Batch::new())),
        }
        assert!(fixture.take_woken(), "case {case}");
        fixture.run_until_idle();
    }
}

#[test]
fn close_waits_for_inline_write() {
    let mut fixture = Fixture::new();
    let calls = fixture.wait_inline(fixture.log.write(Batch::new()).unwrap(), |fixture| {
        assert_eq!(fixture.log.close(), Err(Error::WouldDeadlock));
        assert!((0..3).all(|_| fixture.driver.tick(Duration::ZERO)));
    });
    assert!(calls == 1 && fixture.take_woken() && !fixture.driver.tick(LONG_WAIT));
}

#[test]
fn callback_in_inline_batch_runs_on_log_thread_during_close() {
    let mut fixture = Fixture::new();
    let (callers_write, (send, receive)) = (fixture.log.write(Batch::new()).unwrap(), mpsc::channel());
    fixture
        .log
        .write(Batch::new())
        .unwrap()
        .then(move |result| _ = send.send((result, thread::current().id())));
    assert_eq!(fixture.log.close(), Err(Error::WouldDeadlock));
    let (woken, (write_started_tx, write_started_rx)) = (Arc::clone(&fixture.woken), mpsc::channel());
    let on_file_call = move |_| {
        woken.store(false, Ordering::SeqCst);
        write_started_tx.send(()).unwrap();
    };
    let caller = thread::spawn(|| watch_file_calls(|| callers_write.wait(), on_file_call).unwrap());
    write_started_rx.recv().unwrap();
    assert_eq!(fixture.run_caller(|| caller.join().unwrap()), Ok(()));
    assert_eq!(receive.recv(), Ok((Ok(()), thread::current().id())));
}

#[test]
fn failed_inline_write_fails_log_permanently() {
    let read_only = tempfile::NamedTempFile::new().unwrap();
    let open = Op::Open { path: read_only.path().into(), mode: OpenMode::Read };
    let mut fixture = Fixture::with_substitute(|io| match Foreground::new(io).run(open) {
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
    for writers in [1, 2, 4] {
        let dir = tempfile::tempdir().unwrap();
        let log = &LocalLog::open(options(dir.path())).unwrap();
        // Some entries exceed a batch, and together they fill several segments.
        let entry = |index: u64| vec![index as u8; if index % 100 == 50 { 300_000 } else { 100 }];
        let step = move |group: u64, index: u64| {
            let mut durable = log.write(append(group, index, entry(index)))?;
            let result = match (index + group) % 13 {
                0 => wait_on_this_thread(None, |cx| Pin::new(&mut durable).poll(cx)).unwrap(),
                4 => {
                    let (send, receive) = mpsc::channel();
                    durable.then(move |result| _ = send.send(result));
                    receive.recv().unwrap()
                }
                8 => {
                    drop(log.read(group, 0..index, 1));
                    durable.wait()
                }
                _ => durable.wait(),
            };
            assert_eq!(result, Ok(()), "a close waits for every accepted write");
            if index == 300 { log.close() } else { Ok(()) }
        };
        let write = move |group| (0..).find(|index| step(group, *index).is_err()).unwrap();
        let ends: Vec<u64> = thread::scope(|scope| {
            let threads: Vec<_> = (0..writers).map(|group| scope.spawn(move || write(group))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        assert!(ends.contains(&301));
        let log = LocalLog::open(options(dir.path())).unwrap();
        for (group, end) in (0..).zip(ends) {
            let entries = log.read(group, 0..u64::MAX, usize::MAX).wait().unwrap();
            assert!(entries == (0..end).map(entry).collect::<Vec<_>>());
        }
    }
}
