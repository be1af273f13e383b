//! Follows the tutorial with its own program and configuration file, with all three nodes in this process.

use crate::http_get;
use std::net::TcpListener;
use std::time::Duration;
use tidelog::{Config, ConsistencyLevel, Offset};

#[allow(dead_code, reason = "the test calls the functions of the program, but not its `main`")]
#[path = "../../examples/kv.rs"]
mod kv;

#[test]
fn store_survives_restart_and_replacement_after_truncation() {
    let dir = tempfile::tempdir().unwrap();
    let free = [0; 3].map(|_| TcpListener::bind("127.83.1.1:0").unwrap());
    let mut text = include_str!("../../examples/kv.toml").replace("127.0.0.1:7281", "127.83.1.2:0");
    for (id, listener) in (1..).zip(&free) {
        text = text.replace(&format!("127.0.0.1:720{id}"), &listener.local_addr().unwrap().to_string());
    }
    drop(free);
    let configs = [1, 2, 3].map(|id| {
        let text = text.replacen("id = 1", &format!("id = {id}"), 1);
        let mut config = Config::parse(&format!("profile = [\"tiny\"]\n{text}"), "kv.toml").unwrap();
        config.node.data_dir = dir.path().join(id.to_string());
        // A slow fsync on a busy host must not cause a leader change.
        config.replication.stall_timeout = Duration::from_secs(10);
        config.snapshot.every = 1 << 20;
        config.retention.follower_bytes = 0;
        config
    });
    assert!(kv::start(configs[0].clone()).is_err(), "a node must be initialized first");
    configs.iter().for_each(|config| tidelog::init(config).unwrap());
    let [first, second, third] = configs.clone().map(|config| kv::start(config).unwrap());
    [&first, &second, &third].iter().for_each(|node| node.wait_serving(|_| {}).wait().unwrap());
    let store = kv::open_store(&configs[0]).unwrap();
    kv::put(&store, "colour", "red").unwrap();
    assert!(kv::put(&store, "two", "lines\n").is_err());
    assert!(
        http_get(second.ready().admin_address.unwrap(), "/metrics").contains("tidelog_wal_records_total")
    );

    // Overwrite one key until the record of the other has been removed from the log.
    for round in 0.. {
        if store.describe().wait().unwrap().bounds.start > Offset(0) {
            break;
        }
        assert!(round < 1000, "the log is never truncated");
        kv::put(&store, "large", &"x".repeat(100_000)).unwrap();
    }

    drop(first);
    assert_eq!(kv::get(&store, "colour").unwrap().as_deref(), Some("red"));
    let _first = kv::start(configs[0].clone()).unwrap();

    drop(third);
    std::fs::remove_dir_all(&configs[2].node.data_dir).unwrap();
    drop(kv::replace(configs[2].clone()).unwrap());
    let third = kv::start(configs[2].clone()).unwrap();
    third.wait_serving(|_| {}).wait().unwrap();
    let own_replica = third.replica(store.id());
    assert_eq!(own_replica.query("colour", ConsistencyLevel::Linearizable).wait().unwrap(), "=red");
    assert_eq!(kv::get(&store, "shape").unwrap(), None);
}
