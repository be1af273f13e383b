//! Launch settings for the local node processes that `demo`, `dev` and `bench` spawn from this executable.

use std::io::{Error, ErrorKind};
use std::net::{SocketAddr, TcpListener};
use std::process::{Command, Stdio};
use tidelog_launcher::ClusterSpec;

/// The lines on its standard input that begin and end the simulated disk hang of a node with `--hang-disk-from-stdin`.
pub(crate) const HANG_DISK: &str = "hang disk";
pub(crate) const RESUME_DISK: &str = "resume disk";

/// Describes a local cluster that runs this executable, with no configuration profiles.
pub(crate) fn cluster_spec(
    name: &str,
    addresses: Vec<SocketAddr>,
    shards: u32,
    replication: u64,
) -> Result<ClusterSpec, Error> {
    Ok(ClusterSpec {
        program: std::env::current_exe()
            .map_err(|e| Error::other(format!("cannot find the path of the tidelog executable: {e}")))?,
        customize_command: configure_command,
        name: name.into(),
        addresses,
        profiles: Vec::new(),
        node_lines: format!("shards = {shards}\n"),
        cluster_lines: format!("partitions = 1\nreplication = {replication}\n"),
    })
}

/// Adjusts the command of a node that runs as a child of this process.
pub(crate) fn configure_command(command: &mut Command) {
    // This process holds the child's stdin open, so the nodes stop no matter how this process exits.
    command.arg("--until-stdin-closes").stdin(Stdio::piped());
    // Environment settings meant for another node, such as its data directory, must not leak into these nodes.
    for variable in tidelog::config::Environment::from_process().names() {
        command.env_remove(variable);
    }
    command.env("TIDELOG_NODE_CREATE", "true");
}

/// The maximum number of attempts to find a range of consecutive free ports.
const ATTEMPTS_MAX: u32 = 1000;

/// Returns one loopback address per node. Its port, and the consecutive ports for the node's other shards, were free a
/// moment ago.
pub(crate) fn free_addresses(nodes: u64, shards: u32) -> std::io::Result<Vec<SocketAddr>> {
    // The listeners stay open until the end, because otherwise the kernel could hand out the same port twice.
    let mut listeners = Vec::new();
    let mut addresses = Vec::new();
    let mut attempts = 0;
    let no_free_ports = |error| Error::other(format!("cannot find free loopback ports: {error}"));
    while (addresses.len() as u64) < nodes {
        let first_listener = TcpListener::bind("127.0.0.1:0").map_err(no_free_ports)?;
        let first_address = first_listener.local_addr()?;
        match bind_other_shards(first_address, shards) {
            Ok(shard_listeners) => {
                addresses.push(first_address);
                listeners.extend(shard_listeners);
            }
            Err(error) if attempts == ATTEMPTS_MAX => return Err(no_free_ports(error)),
            Err(_) => attempts += 1,
        }
        listeners.push(first_listener);
    }
    Ok(addresses)
}

/// Binds the ports of all shards but the first, which follow the port of `first_address`.
fn bind_other_shards(first_address: SocketAddr, shards: u32) -> std::io::Result<Vec<TcpListener>> {
    let bind = |shard: u32| {
        let port = u16::try_from(u32::from(first_address.port()) + shard)
            .map_err(|_| Error::new(ErrorKind::InvalidInput, "a shard would need a port above 65535"))?;
        TcpListener::bind((first_address.ip(), port))
    };
    (1..shards).map(bind).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_above_65535_is_not_free() {
        let highest_port_address = SocketAddr::from(([127, 0, 0, 1], u16::MAX));
        assert!(bind_other_shards(highest_port_address, 1).unwrap().is_empty());
        assert_eq!(bind_other_shards(highest_port_address, 2).unwrap_err().kind(), ErrorKind::InvalidInput);
    }
}
