//! The commands `append` and `status` while a node hangs: a stopped process accepts connections and answers nothing.
//!
//! The client's way to another leader is tested by scenarios of the simulator.

use crate::cluster::{Cluster, Shape};
use crate::command::tidelog;
use crate::history::{Load, judge_all};
use nix::sys::signal::Signal;
use serde_json::json;

/// The command holds records back after one got no answer, and asks the cluster until it answers.
#[test]
fn an_append_goes_on_when_a_silent_cluster_answers_again() {
    let mut cluster = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    let load = Load::start(&cluster, "silent", &["--in-flight", "1", "--timeout", "300ms"]);
    load.wait_acked(1);
    cluster.node(1).signal(Signal::SIGSTOP);
    load.wait_unacknowledged();
    cluster.node(1).signal(Signal::SIGCONT);
    load.wait_acked(1);
    judge_all(&cluster, &load.finish());
}

/// Regression: the given addresses were taken for the whole cluster, and a hanging node delayed the others' answers.
#[test]
fn the_status_of_one_address_shows_every_node_with_one_that_hangs() {
    let mut cluster = Cluster::start(&Shape::default());
    let leader = cluster.wait_leader(0);
    cluster.append_all("a\nb\n", &[]);
    let stopped = cluster.nodes().find(|node| *node != leader).expect("a follower");
    cluster.node(stopped).signal(Signal::SIGSTOP);
    let said = tidelog(&["status", "--cluster", &cluster.address(leader).to_string(), "--output", "json"]);
    cluster.node(stopped).signal(Signal::SIGCONT);
    let lines = said.json();
    assert_eq!((said.code, lines.len()), (1, 3), "{said:?}");
    assert_eq!(lines[0]["node"], json!(leader), "the one given comes first");
    for line in &lines {
        let hangs = line["node"] == json!(stopped);
        assert_eq!(line["reachable"], json!(!hangs), "{line}");
        if hangs {
            assert_eq!(line["address"], json!(cluster.address(stopped).to_string()));
            assert!(line["error"].as_str().expect("why").contains("1000 ms"), "{line}");
        } else {
            let (skew, error) = (&line["clock_skew_ms"], &line["clock_skew_error_ms"]);
            let (skew, error) = (skew.as_i64().expect("a skew"), error.as_u64().expect("an error"));
            assert!(skew.unsigned_abs() <= error, "one machine has one clock: {line}");
            let partition = &line["partitions"][0];
            assert!(partition["lag"].is_u64() && partition["applied"].is_null(), "{partition}");
        }
    }
}

/// Regression: a status was one answer, and too large a one made the node *not reachable*.
#[test]
fn a_status_of_many_partitions_comes_in_pieces() {
    let cluster = Cluster::start(&Shape { nodes: 1, partitions: 600, ..Shape::default() });
    let status = cluster.status(1).expect("it answers");
    let partitions = status["partitions"].as_array().expect("partitions");
    let numbers: Vec<u64> = partitions.iter().filter_map(|p| p["partition"].as_u64()).collect();
    assert!(numbers.into_iter().eq((0..600).chain([crate::cluster::CORE])), "each once, in order");
    assert!(status.get("next_partition").is_none(), "{}", status["next_partition"]);
}
