//! Callers that write their own batches, on the real disk. Most tests play the log's thread, and act while the caller is
//! stopped before its system call.

use crate::kernel::{append, options};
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

const LONG: Duration = Duration::from_secs(3600);

/// A back-end that shows its wake-ups and its last wait, and never sleeps.
struct Probe {
    io: BlockingIo,
    woken: Arc<AtomicBool>,
    wait: Rc<Cell<Wait>>,
    /// Callers get this file instead of the segment.
    substitute: Option<FileId>,
}

impl Io for Probe {
    fn submit(&mut self, tag: IoTag, op: Op) {
        self.io.submit(tag, op);
    }
    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        self.wait.set(wait);
        self.io.poll(Wait::No, out)
    }
    fn clock(&self) -> Clock {
        self.io.clock()
    }
    fn is_abandoned(&self, _: ConnId) -> bool {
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

struct Stage {
    log: LocalLog,
    driver: Driver,
    woken: Arc<AtomicBool>,
    wait: Rc<Cell<Wait>>,
    dir: tempfile::TempDir,
}

impl Stage {
    fn new() -> Stage {
        Stage::with(|_| None)
    }

    fn with(substitute: impl FnOnce(&mut BlockingIo) -> Option<FileId>) -> Stage {
        let (dir, mut io) = (tempfile::tempdir().unwrap(), BlockingIo::open(&IoOptions::small()).unwrap());
        let (woken, wait) = (Arc::default(), Rc::new(Cell::new(Wait::No)));
        let probe =
            Probe { substitute: substitute(&mut io), io, woken: Arc::clone(&woken), wait: Rc::clone(&wait) };
        let (log, driver) = open_unlocked(Box::new(probe), &options(dir.path())).unwrap();
        let mut stage = Stage { log, driver, woken, wait, dir };
        stage.rest();
        stage
    }

    /// Turns the log until it has no work and no timer.
    fn rest(&mut self) {
        let mut quiet = 0;
        while quiet < 3 {
            assert!(self.driver.turn(LONG));
            quiet = if self.sleeps_long() { quiet + 1 } else { 0 };
        }
    }

    fn sleeps_long(&self) -> bool {
        matches!(self.wait.get(), Wait::Until(at) if at > tidelog_io::monotonic().after(LONG / 2))
    }

    fn was_woken(&self) -> bool {
        self.woken.swap(false, Ordering::SeqCst)
    }

    /// Runs `caller` on another thread, and turns the log whenever it is woken.
    fn serve<T: Send>(&mut self, caller: impl FnOnce() -> T + Send) -> T {
        thread::scope(|scope| {
            let caller = scope.spawn(caller);
            let mut is_awake = false;
            while !caller.is_finished() {
                is_awake = (is_awake || self.was_woken()) && self.driver.turn(LONG);
                thread::yield_now();
            }
            caller.join().unwrap()
        })
    }

    /// Waits for `durable` on another thread. Calls `during` before each write of that thread, and returns their number.
    fn drive(&mut self, durable: Durable, mut during: impl FnMut(&mut Stage)) -> usize {
        let mut calls = 0;
        let seen = |_| {
            calls += 1;
            during(self);
            self.was_woken();
        };
        watch_file_calls(|| durable.wait(), seen).unwrap().unwrap();
        calls
    }

    /// Returns a write for which the log's thread was not woken.
    fn unannounced(&mut self) -> Durable {
        loop {
            let log = self.log.clone();
            self.serve(|| (0..3).for_each(|_| log.write(Batch::new()).unwrap().wait().unwrap()));
            self.driver.turn(LONG);
            self.was_woken();
            let durable = log.write(Batch::new()).unwrap();
            if !self.was_woken() {
                assert!(!self.sleeps_long(), "the thread comes for a write that is only held");
                return durable;
            }
            self.rest();
        }
    }
}

fn is_ready(durable: &mut Durable) -> bool {
    Pin::new(durable).poll(&mut Context::from_waker(std::task::Waker::noop())).map(Result::unwrap).is_ready()
}

#[test]
fn a_waiting_caller_writes_one_batch_for_everybody() {
    let mut stage = Stage::new();
    let [own, mut other] = [1, 2].map(|group| stage.log.write(append(group, 0, vec![7])).unwrap());
    let mut later = None;
    let calls = stage.drive(own, |stage| {
        later = stage.log.write(append(3, 0, vec![7])).ok();
        stage.driver.turn(Duration::ZERO);
        assert!(!is_ready(&mut other));
    });
    assert_eq!((calls, is_ready(&mut other), is_ready(&mut later.unwrap())), (1, true, false));
    assert!(stage.was_woken(), "the later write is left to the thread");
    drop(stage.driver);
    assert_eq!(LocalLog::open(options(stage.dir.path())).unwrap().groups(), Ok(vec![1, 2]));
}

#[test]
fn a_write_that_its_caller_does_not_wait_for_wakes_the_thread() {
    let mut stage = Stage::new();
    for way in 0..4 {
        let mut durable = stage.unannounced();
        match way {
            0 => drop(durable),
            1 => durable.then(drop),
            2 => assert!(!is_ready(&mut durable)),
            _ => drop(stage.log.write(Batch::new())),
        }
        assert!(stage.was_woken(), "way {way}");
        stage.rest();
    }
}

#[test]
fn a_log_closes_only_after_the_batch_of_a_caller() {
    let mut stage = Stage::new();
    let calls = stage.drive(stage.log.write(Batch::new()).unwrap(), |stage| {
        assert_eq!(stage.log.close(), Err(Error::OwnThread));
        assert!((0..3).all(|_| stage.driver.turn(Duration::ZERO)));
    });
    assert!(calls == 1 && stage.was_woken() && !stage.driver.turn(LONG));
}

#[test]
fn a_callback_in_the_batch_of_a_caller_runs_on_the_thread_also_at_the_close() {
    let mut stage = Stage::new();
    let (own, (send, receive)) = (stage.log.write(Batch::new()).unwrap(), mpsc::channel());
    stage
        .log
        .write(Batch::new())
        .unwrap()
        .then(move |result| _ = send.send((result, thread::current().id())));
    assert_eq!(stage.log.close(), Err(Error::OwnThread));
    let (woken, (written, was_written)) = (Arc::clone(&stage.woken), mpsc::channel());
    let seen = move |_| {
        woken.store(false, Ordering::SeqCst);
        written.send(()).unwrap();
    };
    let caller = thread::spawn(|| watch_file_calls(|| own.wait(), seen).unwrap());
    was_written.recv().unwrap();
    assert_eq!(stage.serve(|| caller.join().unwrap()), Ok(()));
    assert_eq!(receive.recv(), Ok((Ok(()), thread::current().id())));
}

#[test]
fn a_failed_write_of_a_caller_is_final() {
    let read_only = tempfile::NamedTempFile::new().unwrap();
    let open = Op::Open { path: read_only.path().into(), mode: OpenMode::Read };
    let mut stage = Stage::with(|io| match Foreground::new(io).run(open) {
        Ok(Output::Opened { file, .. }) => Some(file),
        other => panic!("{other:?}"),
    });
    let durable = stage.log.write(Batch::new()).unwrap();
    stage.was_woken();
    let failure = stage.serve(|| durable.wait()).unwrap_err();
    assert!(matches!(failure, Error::Failed { .. }), "{failure}");
    assert_eq!(stage.log.bounds(1), Err(failure));
}

#[test]
fn callers_futures_and_callbacks_race_with_reads_and_the_close() {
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
            let found = log.read(group, 0..u64::MAX, usize::MAX).wait().unwrap();
            assert!(found == (0..end).map(entry).collect::<Vec<_>>());
        }
    }
}
