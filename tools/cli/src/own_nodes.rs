//! The settings of the node processes that `demo`, `dev` and `bench` start from this program.

use std::io::Error;
use std::net::{SocketAddr, TcpListener};
use std::process::{Command, Stdio};
use tidelog_launcher::Shape;

/// Returns the shape of a cluster of this program, without profiles.
pub(crate) fn shape(
    name: &str,
    addresses: Vec<SocketAddr>,
    shards: u32,
    replication: u64,
) -> Result<Shape, Error> {
    Ok(Shape {
        program: std::env::current_exe()
            .map_err(|e| Error::other(format!("cannot find this program: {e}")))?,
        adjust,
        name: name.into(),
        addresses,
        profiles: Vec::new(),
        node_lines: format!("shards = {shards}\n"),
        cluster_lines: format!("partitions = 1\nreplication = {replication}\n"),
    })
}

pub(crate) fn adjust(command: &mut Command) {
    // This process holds the child's stdin open, so the nodes stop however this process ends.
    command.arg("--until-stdin-closes").stdin(Stdio::piped());
    // Settings for another node, such as its data directory, must not reach these.
    for variable in tidelog::config::Environment::of_process().names() {
        command.env_remove(variable);
    }
    command.env("TIDELOG_NODE_CREATE", "true");
}

/// Attempts to find free ports that follow each other.
const ATTEMPTS_MAX: u32 = 1000;

/// Returns loopback addresses that were free a moment ago, as were the following ports for further shards.
pub(crate) fn free_addresses(nodes: u64, shards: u32) -> std::io::Result<Vec<SocketAddr>> {
    let (mut held, mut addresses, mut attempts) = (Vec::new(), Vec::new(), 0);
    let none = |error| Error::other(format!("cannot find free loopback ports: {error}"));
    while (addresses.len() as u64) < nodes {
        let first = TcpListener::bind("127.0.0.1:0").map_err(none)?;
        let base = first.local_addr()?;
        let port = |shard: u32| u16::try_from(u32::from(base.port()) + shard).unwrap_or(0);
        let others: std::io::Result<Vec<_>> =
            (1..shards).map(|shard| TcpListener::bind((base.ip(), port(shard)))).collect();
        match others {
            Ok(others) => {
                addresses.push(base);
                held.extend(others);
            }
            Err(error) if attempts == ATTEMPTS_MAX => return Err(none(error)),
            Err(_) => attempts += 1,
        }
        held.push(first);
    }
    Ok(addresses)
}
