//! Scans, sizes and metrics.

use crate::harness::{Change, Harness};
use std::time::Duration;
use tidelog_local::{Batch, Error};

#[test]
fn scan_returns_keys_of_one_group_by_prefix() {
    let (harness, mut batch) = (Harness::opened(1), Batch::new());
    batch.put(1, "a", "1").put(1, "b", "2").put(1, "bb", "3").put(1, "c", "4").put(2, "ba", "5");
    harness.log().write(batch).unwrap();
    let values =
        |group, prefix| Vec::from_iter(harness.log().scan(group, prefix).unwrap().into_values().flatten());
    assert_eq!([values(1, "b"), values(1, ""), values(3, "")], [&b"23"[..], b"1234", b""]);
}

#[test]
fn sizes_and_oldest_groups_track_writes_and_purges() {
    let mut harness = Harness::opened(1);
    for group in [3, 1, 2] {
        harness.append(group, &[8000; 40]).unwrap();
    }
    let log = harness.log();
    assert!(log.metrics().unwrap().pending_bytes > 960_000);
    harness.wait_durable();
    assert_eq!(log.oldest_groups(2), Ok(vec![3, 1]));
    harness
        .write([(3, Change::Purge(40)), (1, Change::Purge(20)), (1, Change::Put("a", "vote".into()))])
        .unwrap();
    harness.run_for(Duration::from_secs(1));
    assert_eq!(log.oldest_groups(9), Ok(vec![1, 2]));
    let (size, metrics) = (log.size(1).unwrap(), log.metrics().unwrap());
    assert_eq!((size.entries, size.key_bytes, log.size(3).unwrap().entry_bytes), (20, 5, 0));
    assert!((150_000..230_000).contains(&size.entry_bytes), "{size:?}");
    assert_eq!((metrics.writes, metrics.pending_bytes), (4, 0));
    assert!(metrics.written_bytes > 960_000 && metrics.disk_bytes > 480_000, "{metrics:?}");
}

#[test]
fn metrics_call_in_callback_does_not_deadlock() {
    let (mut harness, (send, receive)) = (Harness::opened(1), std::sync::mpsc::channel());
    let log = harness.log();
    harness.log().write(Batch::new()).unwrap().then(move |_| send.send(log.metrics()).unwrap());
    harness.run_for(Duration::from_millis(50));
    assert_eq!(receive.try_recv(), Ok(Err(Error::WouldDeadlock)));
}
