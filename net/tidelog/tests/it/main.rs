//! Tests of a complete embedded node, through the API that applications see.

mod ports;
mod tutorial;
mod waits;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;
use tidelog::Config;

fn small_config(dir: &tempfile::TempDir) -> Config {
    let mut config = Config::single(dir.path());
    config.apply_profile("tiny").unwrap();
    config
}

/// Returns the configurations of the tutorial's three nodes, with free ports in a loopback subnet of the test's own.
fn three_configs(dir: &tempfile::TempDir, subnet: &str) -> [Config; 3] {
    let free = [0; 3].map(|_| TcpListener::bind(format!("{subnet}.1:0")).unwrap());
    let mut text = include_str!("../../examples/kv.toml").replace("127.0.0.1:7281", &format!("{subnet}.2:0"));
    for (id, listener) in (1..).zip(&free) {
        text = text.replace(&format!("127.0.0.1:720{id}"), &listener.local_addr().unwrap().to_string());
    }
    drop(free);
    [1, 2, 3].map(|id| {
        let text = text.replacen("id = 1", &format!("id = {id}"), 1);
        let mut config = Config::parse(&format!("profile = [\"tiny\"]\n{text}"), "kv.toml").unwrap();
        config.node.data_dir = dir.path().join(id.to_string());
        // A slow fsync on a busy host must not cause a leader change.
        config.replication.stall_timeout_override = Some(Duration::from_secs(10));
        config.snapshot.every = 1 << 20;
        config.retention.follower_bytes = 0;
        config
    })
}

/// Returns the whole HTTP response.
fn http_get(address: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    let mut response = String::new();
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).unwrap();
    stream.read_to_string(&mut response).unwrap();
    response
}
