//! The commands `append` and `status` while a node hangs: a stopped process accepts connections but never responds.
//!
//! The client's failover to another leader is tested by the simulator's scenarios.

use crate::cluster::{Cluster, ClusterSpec};
use crate::command::tidelog;
use crate::history::{Load, check_all_logs};
use nix::sys::signal::Signal;
use serde_json::json;

/// After a record gets no response, the command holds back further records, and probes the cluster until it responds.
#[test]
fn append_resumes_when_hung_cluster_responds_again() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let load = Load::start(&cluster, "silent", &["--in-flight", "1", "--timeout", "300ms"]);
    load.wait_acked(1);
    cluster.node(1).signal(Signal::SIGSTOP);
    load.wait_unacknowledged();
    cluster.node(1).signal(Signal::SIGCONT);
    load.wait_acked(1);
    check_all_logs(&cluster, &load.finish());
}

/// Regression: `status` took the addresses in `--cluster` for the entire cluster, and a hung node delayed the responses
/// of the other nodes.
#[test]
fn status_via_one_address_lists_all_nodes_including_hung_one() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let leader = cluster.wait_leader(0);
    cluster.append_acked("a\nb\n", &[]);
    let hung_node = cluster.nodes().find(|node| *node != leader).expect("a follower");
    cluster.node(hung_node).signal(Signal::SIGSTOP);
    let output = tidelog(&["status", "--cluster", &cluster.address(leader).to_string(), "--output", "json"]);
    cluster.node(hung_node).signal(Signal::SIGCONT);
    let lines = output.json();
    assert_eq!((output.code, lines.len()), (1, 3), "{output:?}");
    assert_eq!(lines[0]["node"], json!(leader), "the node whose address was given comes first");
    for line in &lines {
        let is_hung = line["node"] == json!(hung_node);
        assert_eq!(line["reachable"], json!(!is_hung), "{line}");
        if is_hung {
            assert_eq!(line["address"], json!(cluster.address(hung_node).to_string()));
            assert!(line["error"].as_str().expect("an error message").contains("1000 ms"), "{line}");
        } else {
            let skew = &line["clock_skew_ms"];
            let skew_error = &line["clock_skew_error_ms"];
            let skew = skew.as_i64().expect("a skew");
            let skew_error = skew_error.as_u64().expect("the uncertainty of the skew");
            assert!(skew.unsigned_abs() <= skew_error, "all nodes share this host's clock: {line}");
            let partition = &line["partitions"][0];
            assert!(partition["lag"].is_u64() && partition["applied"].is_null(), "{partition}");
        }
    }
}

/// Regression: a node sent its status in a single response. With many partitions, the response was too large, and the
/// node appeared *not reachable*.
#[test]
fn status_of_many_partitions_is_paginated() {
    let cluster = Cluster::start(&ClusterSpec { nodes: 1, partitions: 600, ..ClusterSpec::default() });
    let status = cluster.status(1).expect("the node responds");
    let partitions = status["partitions"].as_array().expect("partitions");
    let partition_ids: Vec<u64> = partitions.iter().filter_map(|p| p["partition"].as_u64()).collect();
    // The list ends with the consistent core.
    assert!(
        partition_ids.into_iter().eq((0..600).chain([crate::cluster::CORE])),
        "each partition once, in order"
    );
    assert!(status.get("next_partition").is_none(), "{}", status["next_partition"]);
}
