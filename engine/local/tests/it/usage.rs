//! Scans, sizes and metrics of a local log.
//!
//! The `Harness` runs the log on a simulated disk. The first argument of most calls is a group id.
//! `harness.append(group, lengths)` appends one random entry of each length, and `harness.write` takes
//! `(group, change)` pairs.

use crate::harness::{Change, Harness, SEED};
use std::time::Duration;
use tidelog_local::{Batch, Error};

#[test]
fn scan_returns_keys_of_one_group_by_prefix() {
    let harness = Harness::opened(SEED);
    let mut batch = Batch::new();
    batch.put(1, "a", "1").put(1, "b", "2").put(1, "bb", "3").put(1, "c", "4").put(2, "ba", "5");
    harness.log().write(batch).unwrap();
    // Concatenates the values that a scan returns. Group 3 does not exist.
    let scanned_values =
        |group, prefix| Vec::from_iter(harness.log().scan(group, prefix).unwrap().into_values().flatten());
    assert_eq!(
        [scanned_values(1, "b"), scanned_values(1, ""), scanned_values(3, "")],
        [&b"23"[..], b"1234", b""]
    );
}

#[test]
fn sizes_and_oldest_groups_track_writes_and_purges() {
    let mut harness = Harness::opened(SEED);
    // Group 3 is written first, so it is the oldest. The entries total 3 * 40 * 8000 = 960_000 bytes.
    for group in [3, 1, 2] {
        harness.append(group, &[8000; 40]).unwrap();
    }
    let log = harness.log();
    assert!(log.metrics().unwrap().pending_bytes > 960_000);
    harness.wait_durable();
    let count_max = 2;
    assert_eq!(log.oldest_groups(count_max), Ok(vec![3, 1]));
    // Purge all of group 3 and half of group 1, which leaves 480_000 bytes of entries.
    harness
        .write([(3, Change::Purge(40)), (1, Change::Purge(20)), (1, Change::Put("a", "vote".into()))])
        .unwrap();
    harness.run_for(Duration::from_secs(1));
    assert_eq!(log.oldest_groups(usize::MAX), Ok(vec![1, 2]));
    let size = log.size(1).unwrap();
    let metrics = log.metrics().unwrap();
    assert_eq!(size.entries, 20);
    assert_eq!(size.key_bytes, ("a".len() + "vote".len()) as u64);
    assert_eq!(log.size(3).unwrap().entry_bytes, 0);
    // The size is an estimate, for 20 entries of 8000 bytes.
    assert!((150_000..230_000).contains(&size.entry_bytes), "{size:?}");
    assert_eq!(metrics.writes, 4);
    assert_eq!(metrics.pending_bytes, 0);
    assert!(metrics.written_bytes > 960_000 && metrics.disk_bytes > 480_000, "{metrics:?}");
}

#[test]
fn metrics_call_in_callback_does_not_deadlock() {
    let mut harness = Harness::opened(SEED);
    let (result_tx, result_rx) = std::sync::mpsc::channel();
    let log = harness.log();
    // The callback runs on the log's thread, while that thread holds the lock that `metrics` needs.
    harness.log().write(Batch::new()).unwrap().then(move |_| result_tx.send(log.metrics()).unwrap());
    harness.run_for(Duration::from_millis(50));
    assert_eq!(result_rx.try_recv(), Ok(Err(Error::WouldDeadlock)));
}
