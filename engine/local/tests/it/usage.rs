//! Scans, sizes and metrics.

use crate::rig::{Rig, Step};
use std::time::Duration;
use tidelog_local::{Batch, Error};

#[test]
fn a_scan_gives_the_keys_of_one_group_with_a_prefix() {
    let (rig, mut batch) = (Rig::opened(1), Batch::new());
    batch.put(1, "a", "1").put(1, "b", "2").put(1, "bb", "3").put(1, "c", "4").put(2, "ba", "5");
    rig.log().write(batch).unwrap();
    let values =
        |group, prefix| Vec::from_iter(rig.log().scan(group, prefix).unwrap().into_values().flatten());
    assert_eq!([values(1, "b"), values(1, ""), values(3, "")], [&b"23"[..], b"1234", b""]);
}

#[test]
fn sizes_and_the_oldest_groups_follow_writes_and_purges() {
    let mut rig = Rig::opened(1);
    for group in [3, 1, 2] {
        rig.append(group, &[8000; 40]).unwrap();
    }
    let log = rig.log();
    assert!(log.metrics().unwrap().pending_bytes > 960_000);
    rig.settle();
    assert_eq!(log.oldest_groups(2), Ok(vec![3, 1]));
    rig.write([(3, Step::Purge(40)), (1, Step::Purge(20)), (1, Step::Put("a", "vote".into()))]).unwrap();
    rig.rest(Duration::from_secs(1));
    assert_eq!(log.oldest_groups(9), Ok(vec![1, 2]));
    let (size, metrics) = (log.size(1).unwrap(), log.metrics().unwrap());
    assert_eq!((size.entries, size.key_bytes, log.size(3).unwrap().entry_bytes), (20, 5, 0));
    assert!((150_000..230_000).contains(&size.entry_bytes), "{size:?}");
    assert_eq!((metrics.writes, metrics.pending_bytes), (4, 0));
    assert!(metrics.written_bytes > 960_000 && metrics.disk_bytes > 480_000, "{metrics:?}");
}

#[test]
fn a_callback_that_asks_for_metrics_does_not_hang() {
    let (mut rig, (send, answer)) = (Rig::opened(1), std::sync::mpsc::channel());
    let log = rig.log();
    rig.log().write(Batch::new()).unwrap().then(move |_| send.send(log.metrics()).unwrap());
    rig.rest(Duration::from_millis(50));
    assert_eq!(answer.try_recv(), Ok(Err(Error::OwnThread)));
}
