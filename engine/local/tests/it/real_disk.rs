//! Tests of a local log with its own thread, on a real disk. The first argument of `append`, `bounds` and `read` is a
//! group id.

use std::path::Path;
use std::sync::mpsc;
use tidelog_local::{Batch, Error, LocalLog, Options};

/// Settings with small segments and no cache, so that reads of durable entries go to the disk.
pub(crate) fn options(dir: &Path) -> Options {
    let mut options = Options::new(dir.join("log"));
    (options.segment_bytes, options.cache_bytes) = (1 << 20, 0);
    options
}

/// Returns a batch that appends one entry to `group` at `index`.
pub(crate) fn append(group: u64, index: u64, entry: Vec<u8>) -> Batch {
    let mut batch = Batch::new();
    batch.append(group, index, [entry]);
    batch
}

#[test]
fn local_log_locks_its_directory_until_closed() {
    let dir = tempfile::tempdir().unwrap();
    let log = LocalLog::open(options(dir.path())).wait().unwrap();
    let rejection = LocalLog::open(options(dir.path())).wait().unwrap_err();
    assert_eq!(rejection, Error::Locked { dir: dir.path().join("log"), holder: Some(std::process::id()) });
    // Closing waits for the write.
    let second_handle = log.clone();
    let durable = log.write(append(1, 0, vec![1])).unwrap();
    log.close().wait().unwrap();
    assert_eq!((durable.wait(), second_handle.bounds(1)), (Ok(()), Err(Error::Closed)));
    // Dropping the last handle also waits for the pending write.
    LocalLog::open(options(dir.path())).wait().unwrap().write(append(1, 1, vec![2])).unwrap();
    assert_eq!(LocalLog::open(options(dir.path())).wait().unwrap().bounds(1), Ok(0..2));
}

#[test]
fn entry_larger_than_wal_record_is_read_back() {
    let dir = tempfile::tempdir().unwrap();
    // About 5 MiB, in a pattern whose prime period reveals misplaced parts.
    let entry: Vec<u8> = (0..=250).collect::<Vec<_>>().repeat((5 << 20) / 251);
    let mut options = options(dir.path());
    LocalLog::open(options.clone())
        .wait()
        .unwrap()
        .write(append(1, 0, entry.clone()))
        .unwrap()
        .wait()
        .unwrap();
    // The log must keep its original segment size, from which it derives the size of the records that an entry was
    // split into.
    options.segment_bytes = 256 << 10;
    let bytes_max = 0; // the first entry is returned regardless of the limit
    assert!(LocalLog::open(options).wait().unwrap().read(1, 0..1, bytes_max).wait().unwrap() == [entry]);
}

#[test]
fn threads_write_and_read_concurrently_under_backpressure() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(dir.path());
    // Only about three entries may be pending, so the eight writers must block.
    options.pending_bytes_max = 3000;
    let log = LocalLog::open(options).wait().unwrap();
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
    let log = LocalLog::open(options(dir.path())).wait().unwrap();
    let test_thread = std::thread::current().id();
    // A callback runs on the caller's thread if its write is already durable, so repeat until a callback runs on the
    // log's thread. That callback waits for a write, which must fail instead of deadlocking, and then panics.
    let attempts = std::iter::repeat_with(|| {
        let callback_log = log.clone();
        let (result_tx, result_rx) = mpsc::channel();
        log.write(Batch::new()).unwrap().then(move |_| {
            if std::thread::current().id() != test_thread {
                result_tx.send(callback_log.write(Batch::new()).unwrap().wait()).unwrap();
                panic!("this callback panics on purpose");
            }
        });
        result_rx.recv().ok()
    });
    assert_eq!(attempts.flatten().next(), Some(Err(Error::WouldDeadlock)));
    // The log has survived the panic.
    log.write(Batch::new()).unwrap().wait().unwrap();
    log.close().wait().unwrap();
}

#[test]
fn invalid_options_and_directories_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut small_segments = options(dir.path());
    small_segments.segment_bytes = 4096;
    assert!(matches!(LocalLog::open(small_segments).wait(), Err(Error::Options { .. })));
    // The parent of the log's directory does not exist.
    assert!(matches!(LocalLog::open(options(&dir.path().join("missing"))).wait(), Err(Error::Io { .. })));
    // The directory contains an unrelated file.
    std::fs::write(dir.path().join("notes"), "").unwrap();
    assert!(matches!(LocalLog::open(Options::new(dir.path())).wait(), Err(Error::Foreign { .. })));
}

/// Polls a future as an executor would.
fn run<T>(mut future: impl Future<Output = T> + Unpin) -> T {
    tidelog_io::wait_on_this_thread(None, |cx| std::pin::Pin::new(&mut future).poll(cx)).unwrap()
}

#[test]
fn open_and_close_can_be_awaited() {
    let dir = tempfile::tempdir().unwrap();
    let log = run(LocalLog::open(options(dir.path()))).unwrap();
    log.write(append(1, 0, vec![1])).unwrap();
    let first_close = log.close();
    let second_close = log.close();
    assert_eq!((run(first_close), run(second_close)), (Ok(()), Ok(())));
    assert_eq!(run(LocalLog::open(options(dir.path()))).unwrap().bounds(1), Ok(0..1));
}

/// A cancelled task must not leave the directory locked for the life of the process.
#[test]
fn dropped_opening_unlocks_the_directory() {
    let dir = tempfile::tempdir().unwrap();
    let opening = LocalLog::open(options(dir.path()));
    // The log writes its files only while it holds the lock.
    while std::fs::read_dir(dir.path().join("log")).map_or(0, Iterator::count) < 2 {
        std::thread::yield_now();
    }
    drop(opening);
    let reopened = std::iter::repeat_with(|| LocalLog::open(options(dir.path())).wait())
        .take(1_000_000)
        .find(|result| !matches!(result, Err(Error::Locked { .. })));
    assert_eq!(reopened.expect("the lock is released").unwrap().groups(), Ok(vec![]));
}
