//! Tests of the log with its own thread, on a real disk.

use std::path::Path;
use std::sync::mpsc;
use tidelog_local::{Batch, Error, LocalLog, Options};

pub(crate) fn options(dir: &Path) -> Options {
    let mut options = Options::new(dir.join("log"));
    (options.segment_bytes, options.cache_bytes) = (1 << 20, 0);
    options
}

pub(crate) fn append(group: u64, index: u64, entry: Vec<u8>) -> Batch {
    let mut batch = Batch::new();
    batch.append(group, index, [entry]);
    batch
}

#[test]
fn local_log_locks_its_directory_until_closed() {
    let dir = tempfile::tempdir().unwrap();
    let log = LocalLog::open(options(dir.path())).unwrap();
    let rejection = LocalLog::open(options(dir.path())).unwrap_err();
    assert_eq!(rejection, Error::Locked { dir: dir.path().join("log"), holder: Some(std::process::id()) });
    // Closing waits for the write.
    let (clone, durable) = (log.clone(), log.write(append(1, 0, vec![1])).unwrap());
    log.close().unwrap();
    assert_eq!((durable.wait(), clone.bounds(1)), (Ok(()), Err(Error::Closed)));
    // Dropping the last handle waits for it too.
    LocalLog::open(options(dir.path())).unwrap().write(append(1, 1, vec![2])).unwrap();
    assert_eq!(LocalLog::open(options(dir.path())).unwrap().bounds(1), Ok(0..2));
}

#[test]
fn entry_larger_than_wal_record_is_read_back() {
    let dir = tempfile::tempdir().unwrap();
    let entry: Vec<u8> = (0..=250).collect::<Vec<_>>().repeat((5 << 20) / 251);
    let mut options = options(dir.path());
    LocalLog::open(options.clone()).unwrap().write(append(1, 0, entry.clone())).unwrap().wait().unwrap();
    // The log keeps its original segment size, and with it its chunk size.
    options.segment_bytes = 256 << 10;
    assert!(LocalLog::open(options).unwrap().read(1, 0..1, 0).wait().unwrap() == [entry]);
}

#[test]
fn threads_write_and_read_concurrently_under_backpressure() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(dir.path());
    options.pending_bytes_max = 3000;
    let log = LocalLog::open(options).unwrap();
    std::thread::scope(|scope| {
        for group in 0..8 {
            let log = log.clone();
            scope.spawn(move || {
                let entry = |index: u64| vec![(group * 10 + index) as u8; 1000];
                for index in 0..10 {
                    let durable = log.write(append(group, index, entry(index))).unwrap();
                    let entries = log.read(group, 0..u64::MAX, usize::MAX).wait().unwrap();
                    assert!(entries == (0..=index).map(entry).collect::<Vec<_>>());
                    durable.wait().unwrap();
                }
            });
        }
    });
}

#[test]
fn callback_can_neither_deadlock_nor_crash_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let log = LocalLog::open(options(dir.path())).unwrap();
    let caller = std::thread::current().id();
    // A callback runs on the caller's thread if its write is already durable, so repeat until one runs on the log's
    // thread.
    let result = std::iter::repeat_with(|| {
        let (callback_log, (send, receive)) = (log.clone(), mpsc::channel());
        log.write(Batch::new()).unwrap().then(move |_| {
            if std::thread::current().id() != caller {
                send.send(callback_log.write(Batch::new()).unwrap().wait()).unwrap();
                panic!("this callback panics on purpose");
            }
        });
        receive.recv().ok()
    });
    assert_eq!(result.flatten().next(), Some(Err(Error::WouldDeadlock)));
    log.write(Batch::new()).unwrap().wait().unwrap();
    log.close().unwrap();
}

#[test]
fn invalid_options_and_directories_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut small = options(dir.path());
    small.segment_bytes = 4096;
    assert!(matches!(LocalLog::open(small), Err(Error::Options { .. })));
    assert!(matches!(LocalLog::open(options(&dir.path().join("missing"))), Err(Error::Io { .. })));
    std::fs::write(dir.path().join("notes"), "").unwrap();
    assert!(matches!(LocalLog::open(Options::new(dir.path())), Err(Error::Foreign { .. })));
}
