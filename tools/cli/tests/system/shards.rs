//! Nodes of several shards, in real processes.

use crate::cluster::{Cluster, Shape};
use crate::command::tidelog;
use crate::history::{Load, judge, last_acked, read_partition};
use crate::node::free_address;
use std::fs::{DirEntry, read_dir, read_link};
use std::time::Duration;
use tidelog_net::{Client, ClientOptions};
use tidelog_types::PartitionId;

/// Shards of nodes 1, 2 and 3.
const SHARDS: [u64; 3] = [2, 1, 4];
/// A partition that nodes 1 and 3 hold in shard 1.
const PARTITION: u64 = 5;

fn start() -> Cluster {
    let mut cluster = Cluster::prepare(&Shape { partitions: 8, ..Shape::default() });
    for (node, shards) in (1..).zip(SHARDS).filter(|(_, shards)| *shards > 1) {
        let place = cluster.place(node);
        place.edit("[node]\n", &format!("[node]\nshards = {shards}\n"));
        let first = cluster.address(node);
        let others: String = (1..shards).map(|_| format!(", \"{}\"", free_address())).collect();
        for other in cluster.nodes() {
            let (one, all) = (format!("address = \"{first}\""), format!("addresses = [\"{first}\"{others}]"));
            cluster.place(other).edit(&one, &all);
        }
    }
    cluster.start_all();
    for partition in 0..8 {
        cluster.wait_leader(partition);
    }
    cluster
}

#[test]
fn a_node_needs_the_addresses_of_all_its_shards() {
    let cluster = Cluster::prepare(&Shape { nodes: 1, ..Shape::default() });
    let (first, taken) = (cluster.address(1), free_address());
    let place = cluster.place(1);
    place.edit("[node]\n", "[node]\nshards = 2\n");
    place.edit(&format!("address = \"{first}\""), &format!("addresses = [\"{first}\", \"{taken}\"]"));
    let _holder = std::net::TcpListener::bind(taken).expect("it was free");
    let said = tidelog(&["serve", "--config", place.config_name()]);
    said.refused(1, &["cannot listen", &taken.to_string(), "is in use"]);
    assert!(!place.data.exists(), "nothing is made for a node that cannot listen");
}

/// Regression: the limit on connections was divided among the shards, although a client needs them all.
#[test]
fn two_hundred_clients_reach_each_of_32_shards_with_the_default_limits() {
    let mut cluster = Cluster::prepare(&Shape { nodes: 1, partitions: 32, ..Shape::default() });
    let (first, place) = (cluster.address(1), cluster.place(1));
    let others: String = (1..32).map(|_| format!(", \"{}\"", free_address())).collect();
    place.edit("[node]\n", "[node]\nshards = 32\n");
    // The test's segments are small. The WAL keeps as many of them open as it would of the default ones.
    place.edit("[wal]\n", "[wal]\nbudget = \"1GiB\"\n");
    place.edit(&format!("address = \"{first}\""), &format!("addresses = [\"{first}\"{others}]"));
    cluster.start_all();
    let options = ClientOptions::new(vec![first]).timeout(Duration::from_secs(60));
    let clients = Vec::from_iter((0..200).map(|_| Client::connect(options.clone()).expect("a thread")));
    let descriptors = format!("/proc/{}/fd", cluster.process_ids()[0]);
    // The first shard may serve a client's first appends for the others.
    crate::clock::wait_for("the node to hold a connection of each client to each shard", || {
        for client in &clients {
            let appends =
                Vec::from_iter((0..32).map(|id| client.partition_by_id(PartitionId(id)).append("x")));
            appends.into_iter().for_each(|append| _ = append.wait().expect("every shard takes the client"));
        }
        let is_socket = |file: &DirEntry| {
            read_link(file.path()).is_ok_and(|it| it.to_string_lossy().starts_with("socket:"))
        };
        let sockets = read_dir(&descriptors).expect("the node runs").flatten().filter(is_socket).count();
        // Each shard also listens.
        (sockets >= 201 * 32).then_some(())
    });
    cluster.stop();
}

#[test]
fn the_status_shows_each_queue_in_its_fullest_shard() {
    let cluster = start();
    let (partition, address) = (PARTITION.to_string(), cluster.address(3).to_string());
    let load = Load::start(&cluster, "load", &["--partition", &partition, "--in-flight", "4"]);
    load.wait_acked(2000);
    cluster.wait_high_water(3, PARTITION, last_acked(&load.finish()));
    let bounds =
        |node| cluster.status(node).expect("it answers")["bounds"].as_array().cloned().expect("a list");
    let named = |node, name: &str| bounds(node).into_iter().find(|bound| bound["name"] == name).expect(name);
    assert_eq!(named(3, "cache_bytes")["shard"], 1, "the shard with the load");
    assert_eq!(named(2, "peer_shards")["used"], 2 + 4);
    let limit = |node| named(node, "client_connections")["limit"].as_u64().expect("a number");
    assert_eq!(limit(3), limit(2), "the limit is that of each shard");

    let table = tidelog(&["status", "--bounds", "--cluster", &address]);
    for bound in bounds(3) {
        let name = bound["name"].as_str().expect("a text");
        assert!(table.stdout.contains(name), "{name} in {table:?}");
        assert!(
            include_str!("../../../../docs/guarantees.md").contains(&format!("| `{name}` |")),
            "{name} is explained"
        );
    }
}

#[test]
fn nodes_with_different_numbers_of_shards_are_killed_under_load() {
    let mut cluster = start();
    let (partition, patient) = (PARTITION.to_string(), ["--in-flight", "64", "--timeout", "20s"]);
    let load = Load::start(&cluster, "load", &[&patient[..], &["--partition", &partition]].concat());
    for node in cluster.nodes() {
        load.wait_acked(300);
        cluster.take(node).kill();
        load.wait_acked(300);
        cluster.start_node(node);
    }
    load.wait_acked(300);
    let told = load.finish();
    for (node, shards) in (1..).zip(SHARDS) {
        cluster.wait_high_water(node, PARTITION, last_acked(&told));
        assert!(judge(&read_partition(&cluster, node, PARTITION, None), &told) >= 2100);
        let status = cluster.status(node).expect("it answers");
        assert_eq!((&status["shards"], &status["waiting"]), (&shards.into(), &"".into()));
        assert_eq!(status["partitions"].as_array().map(Vec::len), Some(9), "of all shards, and the core");
    }
    cluster.stop();
    cluster.assert_all_sound();
}
