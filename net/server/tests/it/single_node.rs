//! Tests of an application that embeds a cluster of one node. Its handles have no other node to turn to, so they report
//! a rejection instead of retrying the request.

use std::time::Duration;
use tidelog::{LogOptions, NodeId, Offset};
use tidelog_testing::TestCluster;

/// Regression test: the append was rejected with `NotLeader` if the first election took half an election timeout.
#[test]
fn new_log_accepts_appends_at_once_on_slow_disk() {
    for fsync_ms in [0, 100, 400, 2000] {
        let mut cluster = TestCluster::new(1, |_| tidelog::embedded::no_machines());
        cluster.run(cluster.client().cluster().open_log("default")).unwrap();
        cluster.world().slow_flushes(1, Duration::from_millis(fsync_ms));
        let embedded = cluster.config_and_handles(NodeId(1)).1.cluster();
        let log = cluster.run(embedded.create_log("orders", LogOptions::until_trimmed())).unwrap();
        let appended = cluster.run(log.partition(0).append("first"));
        assert_eq!(appended.map(|appended| appended.offsets.start), Ok(Offset(0)), "fsync in {fsync_ms} ms");
    }
}
