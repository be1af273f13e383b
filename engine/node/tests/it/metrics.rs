//! Tests the engine's metrics, on a simulated node that the test drives itself.

use crate::sim_node::{NODE, SimNode, options};
use std::time::Duration;
use tidelog_sim::{DiskFault, World};
use tidelog_types::{AppendOptions, Offset};

#[test]
fn counters_include_acknowledged_appends_and_survive_wal_failure() {
    let mut node = SimNode::open(World::new(1), options());
    let at_start = node.handles.metrics();
    assert_eq!((at_start.elections_won, at_start.wal_failures), (1, 0));
    for n in 1..=50 {
        node.run(node.log().append(vec![7; 100])).unwrap();
        let metrics = node.handles.metrics();
        assert!(
            metrics.records >= at_start.records + n
                && metrics.payload_bytes >= at_start.payload_bytes + 100 * n
        );
    }
    let after_appends = node.handles.metrics();
    assert!(
        after_appends.batches >= at_start.batches + 50
            && after_appends.log_bytes > after_appends.payload_bytes
    );
    node.run_for(Duration::from_secs(2));
    let report = node.handles.reports().remove(0);
    assert_eq!(
        (report.batch_bytes.count(), report.batch_bytes.sum()),
        (report.metrics.batches, report.metrics.log_bytes)
    );
    assert!(report.commit_us.count() >= 50 && report.commit_us.sum() > 0 && report.alarms.is_empty());
    let write_us_histogram = report.write_us;
    assert!(write_us_histogram.count() >= 50 && write_us_histogram.quantile(0.5).unwrap() < 5000);
    assert!(write_us_histogram.quantile(0.5) <= write_us_histogram.quantile(0.99));

    node.world.fail_next(NODE, DiskFault::WriteError);
    assert!(node.run(node.log().append("lost?")).is_err());
    node.run_until(|node| node.shard().is_settled().then_some(()));
    node.run(node.log().append("again")).unwrap();
    let after_failure = node.handles.metrics();
    assert_eq!(after_failure.wal_failures, 1);
    assert!(
        after_failure.records > after_appends.records
            && after_failure.syncs > after_appends.syncs
            && after_failure.elections_won == 2
    );
    node.run_for(Duration::from_secs(2));
    assert!(node.handles.reports()[0].commit_us.count() > report.commit_us.count());
}

#[test]
fn gauges_show_hung_disk() {
    let mut node = SimNode::open(World::new(2), options());
    let log = node.log();
    node.world.hang_disk(NODE, Duration::from_secs(10));
    let pending = log.append("waits");
    node.run_for(Duration::from_secs(5));
    let metrics = node.handles.metrics();
    assert!(
        metrics.stalls == 1 && metrics.stalled_ms >= 1_000 && metrics.batches_in_flight == 1,
        "{metrics:?}"
    );
    node.run(pending).unwrap();
    node.tick();
    assert_eq!((node.handles.metrics().stalled_ms, node.handles.metrics().stalls), (0, 1));
}

/// When a node starts, a deadline may still be at the zero point of the host's clock, which must not count as a pause.
#[test]
fn only_suspended_process_counts_as_paused() {
    let world = World::new(3);
    let advance_to =
        |world: &World, seconds: u64| while world.step_until(seconds * 1_000_000_000).is_some() {};
    // The host is up for 20 minutes before the node starts.
    drop(world.boot(NODE));
    advance_to(&world, 1200);
    let mut node = SimNode::open(world, options());
    node.run(node.log().append("works")).unwrap();
    node.run_for(Duration::from_secs(10));
    assert_eq!(node.handles.metrics().pauses, 0);
    // More than a minute passes without a tick.
    advance_to(&node.world, 1300);
    node.run_for(Duration::from_secs(1));
    assert_eq!(node.handles.metrics().pauses, 1);
}

/// Regression: only the requests from the network were counted, so an embedded node seemed idle.
#[test]
fn requests_of_embedding_application_are_counted() {
    let mut options = options();
    options.limits.inbox = 8;
    let mut node = SimNode::open(World::new(4), options);
    let log = node.log();
    let embedded_requests = |node: &mut SimNode| {
        node.run_for(Duration::from_secs(2));
        let ways = node.handles.reports()[0].traffic.requests.clone();
        ways.into_iter().find(|way| way.via == "embedded").unwrap()
    };
    let before = embedded_requests(&mut node);
    // The shard merges the appends that fit into its inbox, and never sees the other two.
    let appends = [(); 10].map(|()| log.append("an order"));
    assert_eq!(appends.map(|append| node.run(append).is_ok()).iter().filter(|is_ok| **is_ok).count(), 8);
    node.run(log.read(..).next()).unwrap().unwrap();
    assert!(node.run(log.append_with(AppendOptions::new().expect(Offset(3)), "too late")).is_err());

    let after = embedded_requests(&mut node);
    assert_eq!(after.requests["append"] - before.requests["append"], 11);
    assert!(after.requests["read"] > before.requests["read"]);
    assert_eq!(["busy", "rejected"].map(|kind| after.errors[kind] - before.errors[kind]), [2, 1]);
    let latencies = after.append_us.since(&before.append_us);
    assert!(latencies.count() == 8 && latencies.sum() > 0 && latencies.quantile(1.0) < Some(50_000));
}
