//! Tests the archive's own thread in a real node, with a directory as its bucket.

use crate::harness::{check, payload};
use std::time::Duration;
use tidelog::{Config, LogOptions};

#[test]
fn embedded_node_archives_to_a_directory_and_reads_after_a_restart() {
    let (dir, bucket) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let open = || tidelog_archive::attach(tidelog::open(Config::single(dir.path()))).wait().unwrap();
    let engine = open();
    let cluster = engine.cluster();
    cluster.set_archive(bucket.path().to_str()).wait().unwrap();
    let options = LogOptions::until_trimmed().local_retention_bytes(0);
    let log = cluster.create_log("events", options).wait().unwrap().partition(0);
    log.append(tidelog_protocol::Batch::from_iter((0..1000).map(payload))).wait().unwrap();
    let is_archived = (0..1200).any(|_| {
        let clock = cluster.backend().clock().clone();
        let pause = async move {
            clock.sleep(Duration::from_millis(50)).await;
            Ok(())
        };
        tidelog::Pending::from_future(pause).wait().unwrap();
        log.describe().wait().unwrap().archived.is_some()
    });
    assert!(is_archived, "{:?}", engine.reports()[0].archive);
    engine.close().wait().unwrap();

    let engine = open();
    let records = engine.cluster().open_log("events").wait().unwrap().partition(0).read(..).wait().unwrap();
    check(&records, 0);
    assert_eq!(records.len(), 1000);
}
