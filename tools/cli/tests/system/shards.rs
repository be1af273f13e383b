//! Nodes with several shards, in real processes. Partition `p` belongs to shard `p % shards`.

use crate::cluster::{Cluster, ClusterSpec};
use crate::command::tidelog;
use crate::history::{Load, check_log, last_acked, read_partition};
use crate::node::free_address;
use std::fs::{DirEntry, read_dir, read_link};
use std::time::Duration;
use tidelog_net::{Client, ClientOptions};
use tidelog_types::PartitionId;

/// The number of shards of nodes 1, 2 and 3.
const SHARDS: [u64; 3] = [2, 1, 4];
/// A partition that nodes 1 and 3 hold in shard 1.
const PARTITION: u64 = 5;

/// Starts three nodes with the shard counts in `SHARDS`, and waits until all eight partitions have a leader.
fn start() -> Cluster {
    let mut cluster = Cluster::prepare(&ClusterSpec { partitions: 8, ..ClusterSpec::default() });
    for (node, shards) in (1..).zip(SHARDS).filter(|(_, shards)| *shards > 1) {
        let paths = cluster.paths(node);
        paths.edit_config("[node]\n", &format!("[node]\nshards = {shards}\n"));
        let first_address = cluster.address(node);
        let further_addresses: String = (1..shards).map(|_| format!(", \"{}\"", free_address())).collect();
        for config_owner in cluster.nodes() {
            let single_address = format!("address = \"{first_address}\"");
            let all_addresses = format!("addresses = [\"{first_address}\"{further_addresses}]");
            cluster.paths(config_owner).edit_config(&single_address, &all_addresses);
        }
    }
    cluster.start_all();
    for partition in 0..8 {
        cluster.wait_leader(partition);
    }
    cluster
}

#[test]
fn start_fails_if_any_shard_address_is_in_use() {
    let cluster = Cluster::prepare(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let first_address = cluster.address(1);
    let occupied_address = free_address();
    let paths = cluster.paths(1);
    paths.edit_config("[node]\n", "[node]\nshards = 2\n");
    paths.edit_config(
        &format!("address = \"{first_address}\""),
        &format!("addresses = [\"{first_address}\", \"{occupied_address}\"]"),
    );
    let _holder = std::net::TcpListener::bind(occupied_address).expect("the address is free");
    let output = tidelog(&["serve", "--config", paths.config_str()]);
    output.assert_failure(1, &["cannot listen", &occupied_address.to_string(), "is in use"]);
    assert!(!paths.data.exists(), "no data directory is created for a node that cannot listen");
}

/// Regression: the connection limit was divided among the shards, although each client needs a connection to every
/// shard.
#[test]
fn two_hundred_clients_reach_32_shards_with_default_limits() {
    let mut cluster = Cluster::prepare(&ClusterSpec { nodes: 1, partitions: 32, ..ClusterSpec::default() });
    let first_address = cluster.address(1);
    let paths = cluster.paths(1);
    let further_addresses: String = (1..32).map(|_| format!(", \"{}\"", free_address())).collect();
    paths.edit_config("[node]\n", "[node]\nshards = 32\n");
    // The limit on open files depends on how many segments fit into `wal.budget`. The test's segments are small, so the
    // budget is lowered to give as many segments as the defaults would.
    paths.edit_config("[wal]\n", "[wal]\nbudget = \"1GiB\"\n");
    paths.edit_config(
        &format!("address = \"{first_address}\""),
        &format!("addresses = [\"{first_address}\"{further_addresses}]"),
    );
    cluster.start_all();
    let options = ClientOptions::new(vec![first_address]).timeout(Duration::from_secs(60));
    let clients = Vec::from_iter((0..200).map(|_| Client::connect(options.clone()).expect("a thread")));
    let fd_dir = format!("/proc/{}/fd", cluster.process_ids()[0]);
    // The first shard may serve a client's first appends on behalf of the other shards, so keep appending until all
    // connections exist.
    crate::clock::wait_for("the node to hold a connection of each client to each shard", || {
        for client in &clients {
            let appends =
                Vec::from_iter((0..32).map(|id| client.partition_by_id(PartitionId(id)).append("x")));
            appends.into_iter().for_each(|append| _ = append.wait().expect("every shard accepts the client"));
        }
        let is_socket = |file: &DirEntry| {
            read_link(file.path()).is_ok_and(|it| it.to_string_lossy().starts_with("socket:"))
        };
        let sockets = read_dir(&fd_dir).expect("the node runs").flatten().filter(is_socket).count();
        // Each of the 32 shards has 200 client connections and one listening socket.
        (sockets >= 201 * 32).then_some(())
    });
    cluster.stop();
}

/// A *bound* in the status is a limited resource, such as a queue or a cache, with its current use and its limit.
#[test]
fn status_shows_each_bound_for_its_fullest_shard() {
    let cluster = start();
    let partition = PARTITION.to_string();
    let address = cluster.address(3).to_string();
    let load = Load::start(&cluster, "load", &["--partition", &partition, "--in-flight", "4"]);
    load.wait_acked(2000);
    cluster.wait_high_water(3, PARTITION, last_acked(&load.finish()));
    let bounds = |node| {
        cluster.status(node).expect("the node responds")["queues"].as_array().cloned().expect("a list")
    };
    let find_bound =
        |node, name: &str| bounds(node).into_iter().find(|bound| bound["name"] == name).expect(name);
    assert_eq!(find_bound(3, "cache_bytes")["shard"], 1, "the shard with the load");
    // Node 2 is connected to the two shards of node 1 and the four shards of node 3.
    assert_eq!(find_bound(2, "peer_shards")["used"], 2 + 4);
    let limit = |node| find_bound(node, "client_connections")["limit"].as_u64().expect("a number");
    assert_eq!(limit(3), limit(2), "the limit applies to each shard");

    let table = tidelog(&["status", "--queues", "--cluster", &address]);
    for bound in bounds(3) {
        let name = bound["name"].as_str().expect("a text");
        assert!(table.stdout.contains(name), "{name} in {table:?}");
        assert!(
            include_str!("../../../../docs/reference/limits.md").contains(&format!("| `{name}` |")),
            "{name} is documented"
        );
    }
}

#[test]
fn nodes_with_different_shard_counts_survive_kills_under_load() {
    let mut cluster = start();
    let partition = PARTITION.to_string();
    let load_args = ["--in-flight", "64", "--timeout", "20s"];
    let load = Load::start(&cluster, "load", &[&load_args[..], &["--partition", &partition]].concat());
    for node in cluster.nodes() {
        load.wait_acked(300);
        cluster.take(node).kill();
        load.wait_acked(300);
        cluster.start_node(node);
    }
    load.wait_acked(300);
    let history = load.finish();
    for (node, shards) in (1..).zip(SHARDS) {
        cluster.wait_high_water(node, PARTITION, last_acked(&history));
        // The test has waited seven times for 300 acknowledgements.
        assert!(check_log(&read_partition(&cluster, node, PARTITION, None), &history) >= 2100);
        let status = cluster.status(node).expect("the node responds");
        assert_eq!((&status["shards"], &status["waiting"]), (&shards.into(), &"".into()));
        assert_eq!(
            status["partitions"].as_array().map(Vec::len),
            Some(9),
            "the status lists all eight partitions and the metadata partition"
        );
    }
    cluster.stop();
    cluster.assert_wals_intact();
}
