//! Launches node processes on this host, with real data directories. It is used by the `demo`, `dev` and `bench`
//! commands and by the tests.
//!
//! This crate treats a node as a black box, and uses only its configuration file, its command line and its stdout.

mod process;

pub use process::{Output, Process, Readiness, kill_all};

use nix::sys::signal::Signal;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

/// How long a node may take to report that it is ready, including recovery.
const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// The settings of a local cluster.
#[derive(Debug)]
pub struct ClusterSpec {
    /// The path of the `tidelog` binary.
    pub program: PathBuf,
    /// A hook that can modify each node's command before it is spawned.
    pub customize_command: fn(&mut Command),
    /// The name of the cluster.
    pub name: String,
    /// The address of shard 0 of each initial member.
    pub addresses: Vec<SocketAddr>,
    /// The configuration profiles, each given by name or as a file path.
    pub profiles: Vec<String>,
    /// Extra lines for the `[node]` section of the configuration.
    pub node_lines: String,
    /// Extra lines for the `[cluster]` section, which may be followed by further sections.
    pub cluster_lines: String,
}

/// A cluster of local node processes, numbered from 1. Dropping it kills the processes that are still running.
#[derive(Debug)]
pub struct LocalCluster {
    dir: PathBuf,
    spec: ClusterSpec,
    /// The address of shard 0 of each node: first the initial members, then the nodes that were added later.
    addresses: Vec<SocketAddr>,
    running: BTreeMap<u64, Process>,
    /// Additional environment variables of the nodes.
    environment: BTreeMap<String, String>,
}

/// The reason why a node did not start or stop as expected.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum ClusterError {
    #[error("{}: {}", .0.display(), .1)]
    Io(PathBuf, io::Error),
    #[error("node {node} did not become ready: {reason}; see its log file {}", .log.display())]
    NotReady { node: u64, reason: String, log: PathBuf },
    #[error("node {node} exited with {status}; see its log file {}", .log.display())]
    Exited { node: u64, status: String, log: PathBuf },
}

impl LocalCluster {
    /// Writes the nodes' configuration files into `dir`, without starting any node.
    pub fn prepare(dir: &Path, spec: ClusterSpec) -> Result<LocalCluster, ClusterError> {
        fs::create_dir_all(dir).map_err(io_error(dir))?;
        let addresses = spec.addresses.clone();
        let cluster = LocalCluster {
            dir: dir.into(),
            spec,
            addresses,
            running: BTreeMap::new(),
            environment: BTreeMap::new(),
        };
        cluster.nodes().try_for_each(|node| cluster.write_config(node))?;
        Ok(cluster)
    }

    /// Writes the configuration for an additional node that is not an initial member. Returns its id.
    pub fn add_node(&mut self, address: SocketAddr) -> Result<u64, ClusterError> {
        self.addresses.push(address);
        let node = self.addresses.len() as u64;
        self.write_config(node).map(|()| node)
    }

    /// Adds a section to the configuration of one node.
    pub fn add_section(&self, node: u64, text: &str) -> Result<(), ClusterError> {
        let path = self.config_path(node);
        write!(append_to(&path)?, "\n{text}").map_err(io_error(&path))
    }

    /// Sets an environment variable for all nodes that start from now on.
    pub fn set_env(&mut self, name: &str, value: &str) {
        self.environment.insert(name.into(), value.into());
    }

    /// Starts all nodes that are not running, and waits until they are ready.
    pub fn start_stopped(&mut self) -> Result<(), ClusterError> {
        let stopped: Vec<u64> = self.nodes().filter(|node| !self.running.contains_key(node)).collect();
        // All initial members must be up before any can be ready, so all are spawned before the first wait.
        stopped.iter().try_for_each(|node| self.spawn(*node))?;
        for node in stopped {
            if !self.is_ready(node, READY_TIMEOUT)? {
                return Err(self.not_ready(node, format!("it was still starting after {READY_TIMEOUT:?}")));
            }
        }
        Ok(())
    }

    /// Starts a stopped node, without waiting for it to become ready. It logs to [`Self::log_path`].
    pub fn spawn(&mut self, node: u64) -> Result<(), ClusterError> {
        self.spawn_with(node, false, None)
    }

    /// Like [`Self::spawn`], but can redirect stderr. If `joins` is set, the node waits until the cluster admits it.
    pub fn spawn_with(&mut self, node: u64, joins: bool, stderr: Option<Stdio>) -> Result<(), ClusterError> {
        assert!(!self.running.contains_key(&node), "node {node} is already running");
        let stderr = stderr.map_or_else(|| append_to(&self.log_path(node)).map(Stdio::from), Ok)?;
        let mut command = Command::new(&self.spec.program);
        command.args(["serve", "--config"]).arg(self.config_path(node)).stdin(Stdio::null()).stderr(stderr);
        if joins {
            command.arg("--join").arg(self.join_addresses(self.nodes().filter(|other| *other != node)));
        }
        command.envs(&self.environment);
        (self.spec.customize_command)(&mut command);
        self.running.insert(node, Process::spawn(&mut command).map_err(io_error(&self.spec.program))?);
        Ok(())
    }

    /// Whether a running node reports that it is ready within `timeout`.
    pub fn is_ready(&self, node: u64, timeout: Duration) -> Result<bool, ClusterError> {
        match self.running[&node].stdout.readiness(timeout) {
            Readiness::Ready(_) => Ok(true),
            Readiness::Starting => Ok(false),
            Readiness::Unexpected(line) => {
                Err(self.not_ready(node, format!("it printed the unexpected line {line:?}")))
            }
            Readiness::Exited => {
                let log = fs::read_to_string(self.log_path(node)).unwrap_or_default();
                let last_line =
                    log.lines().rfind(|line| line.contains("error:")).or_else(|| log.lines().last());
                Err(self
                    .not_ready(node, format!("it exited; last log message: {}", last_line.unwrap_or("none"))))
            }
        }
    }

    /// Returns the process of a node. Panics if the node is not running.
    pub fn node(&mut self, node: u64) -> &mut Process {
        self.running.get_mut(&node).expect("the node is running")
    }

    /// Takes ownership of a node's process. Panics if the node is not running.
    pub fn take(&mut self, node: u64) -> Process {
        self.running.remove(&node).expect("the node is running")
    }

    /// Returns a node whose process has exited on its own. Each such node is returned only once.
    pub fn take_exited(&mut self) -> Option<(u64, ClusterError)> {
        let (node, status) =
            self.running.iter_mut().find_map(|(node, process)| Some((*node, process.exit_status()?)))?;
        self.running.remove(&node);
        Some((node, ClusterError::Exited { node, status: status.to_string(), log: self.log_path(node) }))
    }

    /// Sends a signal to all running nodes, and takes ownership of their processes.
    pub fn signal_and_take_all(&mut self, signal: Signal) -> BTreeMap<u64, Process> {
        self.running.values().for_each(|process| process.signal(signal));
        std::mem::take(&mut self.running)
    }

    /// Sends SIGTERM to all running nodes, and waits. Each must exit with code 0.
    pub fn stop(&mut self) -> Result<(), ClusterError> {
        for (node, mut process) in self.signal_and_take_all(Signal::SIGTERM) {
            let status = process.wait().map_err(io_error(&self.spec.program))?;
            if !status.success() {
                let status = status.to_string();
                let log = self.log_path(node);
                return Err(ClusterError::Exited { node, status, log });
            }
        }
        Ok(())
    }

    /// Returns the ids of all nodes.
    pub fn nodes(&self) -> RangeInclusive<u64> {
        1..=self.addresses.len() as u64
    }

    /// Returns the ids of the running nodes. A node counts as running until its process is taken.
    pub fn running(&self) -> Vec<u64> {
        self.running.keys().copied().collect()
    }

    /// Returns the process ids of the running nodes.
    pub fn process_ids(&self) -> Vec<u32> {
        self.running.values().map(Process::id).collect()
    }

    /// Returns the address of a node's shard 0.
    pub fn address(&self, node: u64) -> SocketAddr {
        self.addresses[node as usize - 1]
    }

    /// Returns the addresses of all nodes, in the format that `--cluster` accepts.
    pub fn cluster_addresses(&self) -> String {
        self.join_addresses(self.nodes())
    }

    /// Returns a node's data directory.
    pub fn data_dir(&self, node: u64) -> PathBuf {
        self.dir.join(format!("n{node}"))
    }

    /// Returns a node's configuration file.
    pub fn config_path(&self, node: u64) -> PathBuf {
        self.dir.join(format!("n{node}.toml"))
    }

    /// Returns the file that collects a node's stderr across all of its runs.
    pub fn log_path(&self, node: u64) -> PathBuf {
        self.dir.join(format!("n{node}.log"))
    }

    fn join_addresses(&self, nodes: impl Iterator<Item = u64>) -> String {
        Vec::from_iter(nodes.map(|node| self.address(node).to_string())).join(",")
    }

    fn write_config(&self, node: u64) -> Result<(), ClusterError> {
        let ClusterSpec { name, addresses, profiles, node_lines, cluster_lines, .. } = &self.spec;
        let members = self.nodes().filter(|id| *id <= addresses.len() as u64 || *id == node);
        let nodes: String =
            members.map(|id| format!("  {{ id = {id}, address = \"{}\" }},\n", self.address(id))).collect();
        let path = self.config_path(node);
        let data_dir = self.data_dir(node);
        let text = format!(
            "profile = {profiles:?}\n\n[node]\nid = {node}\ndata_dir = {data_dir:?}\n{node_lines}\n\
             [cluster]\nname = {name:?}\nnodes = [\n{nodes}]\n{cluster_lines}"
        );
        fs::write(&path, text).map_err(io_error(&path))
    }

    fn not_ready(&self, node: u64, reason: String) -> ClusterError {
        ClusterError::NotReady { node, reason, log: self.log_path(node) }
    }
}

/// Returns an address that no other test and no outgoing connection uses, because each process gets its own loopback
/// address. The next port is free too, for a second shard.
pub fn free_address() -> SocketAddr {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(7101);
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    SocketAddr::from(([127, 64 + high % 64, middle, low], NEXT_PORT.fetch_add(2, Ordering::Relaxed)))
}

fn append_to(path: &Path) -> Result<File, ClusterError> {
    File::options().create(true).append(true).open(path).map_err(io_error(path))
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> ClusterError {
    move |error| ClusterError::Io(path.into(), error)
}
