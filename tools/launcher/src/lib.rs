//! Node processes on this host, with real data directories. `demo`, `dev`, `bench` and the tests start them here.
//!
//! This crate knows a node only from outside: its configuration file, its command line and its stdout.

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

/// How long a node may take to say that it is ready, recovery included.
const READY_MAX: Duration = Duration::from_secs(120);

/// The settings of a local cluster.
#[derive(Debug)]
pub struct Shape {
    /// The program `tidelog`.
    pub program: PathBuf,
    /// Changes the command of each node before it runs.
    pub adjust: fn(&mut Command),
    /// The name of the cluster.
    pub name: String,
    /// The address of shard 0 of each initial member.
    pub addresses: Vec<SocketAddr>,
    /// The profiles, by name or file.
    pub profiles: Vec<String>,
    /// More lines of the section `[node]`.
    pub node_lines: String,
    /// More lines of the section `[cluster]`, and further sections.
    pub cluster_lines: String,
}

/// Node processes, numbered from 1. Dropping it kills those that still run.
#[derive(Debug)]
pub struct LocalCluster {
    dir: PathBuf,
    shape: Shape,
    addresses: Vec<SocketAddr>,
    running: BTreeMap<u64, Process>,
}

/// Why a node did not start or stop as it should.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum ClusterError {
    #[error("{}: {}", .0.display(), .1)]
    Io(PathBuf, io::Error),
    #[error("node {node} did not become ready: {why}; its log is {}", .log.display())]
    NotReady { node: u64, why: String, log: PathBuf },
    #[error("node {node} ended with {status}; its log is {}", .log.display())]
    Ended { node: u64, status: String, log: PathBuf },
}

impl LocalCluster {
    /// Writes the configurations into `dir`, and starts nothing.
    pub fn prepare(dir: &Path, shape: Shape) -> Result<LocalCluster, ClusterError> {
        fs::create_dir_all(dir).map_err(io_error(dir))?;
        let addresses = shape.addresses.clone();
        let cluster = LocalCluster { dir: dir.into(), shape, addresses, running: BTreeMap::new() };
        cluster.nodes().try_for_each(|node| cluster.configure(node))?;
        Ok(cluster)
    }

    /// Writes the configuration of one more node, which is not an initial member. Returns its id.
    pub fn add_node(&mut self, address: SocketAddr) -> Result<u64, ClusterError> {
        self.addresses.push(address);
        let node = self.addresses.len() as u64;
        self.configure(node).map(|()| node)
    }

    /// Adds a section to the configuration of one node.
    pub fn add_section(&self, node: u64, text: &str) -> Result<(), ClusterError> {
        let path = self.config_path(node);
        write!(append_to(&path)?, "\n{text}").map_err(io_error(&path))
    }

    /// Starts all nodes that do not run, and waits until they are ready.
    pub fn start_stopped(&mut self) -> Result<(), ClusterError> {
        let stopped: Vec<u64> = self.nodes().filter(|node| !self.running.contains_key(node)).collect();
        // All initial members must be up before any can be ready, so all are spawned before the first wait.
        stopped.iter().try_for_each(|node| self.spawn(*node))?;
        for node in stopped {
            if !self.is_ready(node, READY_MAX)? {
                return Err(self.not_ready(node, format!("it was still starting after {READY_MAX:?}")));
            }
        }
        Ok(())
    }

    /// Starts a node that does not run, and does not wait. It logs to [`Self::log_path`].
    pub fn spawn(&mut self, node: u64) -> Result<(), ClusterError> {
        self.spawn_with(node, false, None)
    }

    /// Like [`Self::spawn`], perhaps with another stderr. A node that `joins` waits until the cluster admits it.
    pub fn spawn_with(&mut self, node: u64, joins: bool, stderr: Option<Stdio>) -> Result<(), ClusterError> {
        assert!(!self.running.contains_key(&node), "node {node} runs already");
        let stderr = stderr.map_or_else(|| append_to(&self.log_path(node)).map(Stdio::from), Ok)?;
        let mut command = Command::new(&self.shape.program);
        command.args(["serve", "--config"]).arg(self.config_path(node)).stdin(Stdio::null()).stderr(stderr);
        if joins {
            command.arg("--join").arg(self.list(self.nodes().filter(|other| *other != node)));
        }
        (self.shape.adjust)(&mut command);
        self.running.insert(node, Process::spawn(&mut command).map_err(io_error(&self.shape.program))?);
        Ok(())
    }

    /// Whether a running node says within this time that it is ready.
    pub fn is_ready(&self, node: u64, patience: Duration) -> Result<bool, ClusterError> {
        match self.running[&node].stdout.readiness(patience) {
            Readiness::Ready(_) => Ok(true),
            Readiness::Starting => Ok(false),
            Readiness::Unexpected(line) => Err(self.not_ready(node, format!("it printed {line:?}"))),
            Readiness::Ended => {
                let log = fs::read_to_string(self.log_path(node)).unwrap_or_default();
                let last = log.lines().rfind(|line| line.contains("error:")).or_else(|| log.lines().last());
                Err(self.not_ready(node, format!("it ended; its last words: {}", last.unwrap_or("none"))))
            }
        }
    }

    /// Returns the process of a node. Panics unless the node runs.
    pub fn node(&mut self, node: u64) -> &mut Process {
        self.running.get_mut(&node).expect("the node runs")
    }

    /// Takes ownership of a node's process. Panics unless the node runs.
    pub fn take(&mut self, node: u64) -> Process {
        self.running.remove(&node).expect("the node runs")
    }

    /// Returns a node whose process has ended by itself. Each is returned once.
    pub fn take_ended(&mut self) -> Option<(u64, ClusterError)> {
        let (node, status) = self.running.iter_mut().find_map(|(node, it)| Some((*node, it.ended()?)))?;
        self.running.remove(&node);
        Some((node, ClusterError::Ended { node, status: status.to_string(), log: self.log_path(node) }))
    }

    /// Sends a signal to all running nodes, and takes ownership of their processes.
    pub fn end_all(&mut self, signal: Signal) -> BTreeMap<u64, Process> {
        self.running.values().for_each(|process| process.signal(signal));
        std::mem::take(&mut self.running)
    }

    /// Sends SIGTERM to all running nodes, and waits. Each must exit with code 0.
    pub fn stop(&mut self) -> Result<(), ClusterError> {
        for (node, mut process) in self.end_all(Signal::SIGTERM) {
            let status = process.wait().map_err(io_error(&self.shape.program))?;
            if !status.success() {
                let (status, log) = (status.to_string(), self.log_path(node));
                return Err(ClusterError::Ended { node, status, log });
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

    /// Returns all addresses, as `--cluster` takes them.
    pub fn contact(&self) -> String {
        self.list(self.nodes())
    }

    /// Returns a node's data directory.
    pub fn data_dir(&self, node: u64) -> PathBuf {
        self.dir.join(format!("n{node}"))
    }

    /// Returns a node's configuration file.
    pub fn config_path(&self, node: u64) -> PathBuf {
        self.dir.join(format!("n{node}.toml"))
    }

    /// Returns the file with the stderr of all starts of a node.
    pub fn log_path(&self, node: u64) -> PathBuf {
        self.dir.join(format!("n{node}.log"))
    }

    fn list(&self, nodes: impl Iterator<Item = u64>) -> String {
        Vec::from_iter(nodes.map(|node| self.address(node).to_string())).join(",")
    }

    fn configure(&self, node: u64) -> Result<(), ClusterError> {
        let Shape { name, addresses, profiles, node_lines, cluster_lines, .. } = &self.shape;
        let listed = self.nodes().filter(|id| *id <= addresses.len() as u64 || *id == node);
        let nodes: String =
            listed.map(|id| format!("  {{ id = {id}, address = \"{}\" }},\n", self.address(id))).collect();
        let (path, data) = (self.config_path(node), self.data_dir(node));
        let text = format!(
            "profile = {profiles:?}\n\n[node]\nid = {node}\ndata_dir = {data:?}\n{node_lines}\n\
             [cluster]\nname = {name:?}\nnodes = [\n{nodes}]\n{cluster_lines}"
        );
        fs::write(&path, text).map_err(io_error(&path))
    }

    fn not_ready(&self, node: u64, why: String) -> ClusterError {
        ClusterError::NotReady { node, why, log: self.log_path(node) }
    }
}

/// Returns an address that no other test and no outgoing connection uses: each process has a loopback address of its
/// own. The next port is free too, for a second shard.
pub fn free_address() -> SocketAddr {
    static NEXT: AtomicU16 = AtomicU16::new(7101);
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    SocketAddr::from(([127, 64 + high % 64, middle, low], NEXT.fetch_add(2, Ordering::Relaxed)))
}

fn append_to(path: &Path) -> Result<File, ClusterError> {
    File::options().create(true).append(true).open(path).map_err(io_error(path))
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> ClusterError {
    move |error| ClusterError::Io(path.into(), error)
}
