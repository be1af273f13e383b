//! The engine's counters, on a node that the test drives itself.

use crate::turned::{NODE, Turned, options};
use std::time::Duration;
use tidelog_sim::{DiskFault, World};

#[test]
fn what_was_acknowledged_is_counted_and_counters_outlive_a_failure_of_the_log() {
    let mut node = Turned::open(World::new(1), options());
    let before = node.handles.metrics();
    assert_eq!((before.elections_won, before.wal_failures), (1, 0));
    for n in 1..=50 {
        node.run(node.log().append(vec![7; 100])).unwrap();
        let now = node.handles.metrics();
        assert!(now.records >= before.records + n && now.payload_bytes >= before.payload_bytes + 100 * n);
    }
    let full = node.handles.metrics();
    assert!(full.batches >= before.batches + 50 && full.log_bytes > full.payload_bytes);
    node.run_for(Duration::from_secs(2));
    let report = node.handles.reports().remove(0);
    assert_eq!(
        (report.batch_bytes.count(), report.batch_bytes.sum()),
        (report.metrics.batches, report.metrics.log_bytes)
    );
    assert!(report.commit_us.count() >= 50 && report.commit_us.sum() > 0 && report.symptoms.is_empty());
    let writes = report.write_us;
    assert!(writes.count() >= 50 && writes.quantile(0.5).unwrap() < 5000);
    assert!(writes.quantile(0.5) <= writes.quantile(0.99));

    node.world.fail_next(NODE, DiskFault::WriteError);
    assert!(node.run(node.log().append("lost?")).is_err());
    node.until(|node| node.shard().is_settled().then_some(()));
    node.run(node.log().append("again")).unwrap();
    let after = node.handles.metrics();
    assert_eq!(after.wal_failures, 1);
    assert!(after.records > full.records && after.syncs > full.syncs && after.elections_won == 2);
    node.run_for(Duration::from_secs(2));
    assert!(node.handles.reports()[0].commit_us.count() > report.commit_us.count());
}

#[test]
fn levels_show_a_disk_that_hangs() {
    let mut node = Turned::open(World::new(2), options());
    let log = node.log();
    node.world.hang_disk(NODE, Duration::from_secs(10));
    let pending = log.append("waits");
    node.run_for(Duration::from_secs(5));
    let now = node.handles.metrics();
    assert!(now.stalls == 1 && now.stalled_ms >= 1_000 && now.batches_in_flight == 1, "{now:?}");
    node.run(pending).unwrap();
    node.turn();
    assert_eq!((node.handles.metrics().stalled_ms, node.handles.metrics().stalls), (0, 1));
}

/// At a node's start, a deadline may date from the start of the host's clock. That must not count as a pause.
#[test]
fn only_a_process_that_did_not_run_counts_as_paused() {
    let world = World::new(3);
    let until = |world: &World, seconds: u64| while world.step_until(seconds * 1_000_000_000).is_some() {};
    // The host is up for 20 minutes before the node starts.
    drop(world.node(NODE));
    until(&world, 1200);
    let mut node = Turned::open(world, options());
    node.run(node.log().append("works")).unwrap();
    node.run_for(Duration::from_secs(10));
    assert_eq!(node.handles.metrics().pauses, 0);
    // More than a minute goes by without a turn.
    until(&node.world, 1300);
    node.run_for(Duration::from_secs(1));
    assert_eq!(node.handles.metrics().pauses, 1);
}
