//! Node processes of this program on loopback, with real data directories. `demo`, `dev` and `bench` use them.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;

use crate::commands::pki;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tidelog_bench::clock;
use tidelog_tls::{Authority, Files, TlsError};
use tidelog_types::{NodeId, Principal};

/// How long a node may take to say that it is ready, recovery included.
const READY_MAX: Duration = Duration::from_secs(120);

/// The distance from a node's port to that of its metrics: from 7101 to 7180.
pub(crate) const ADMIN_PORT_OFFSET: u16 = 79;

/// The directory of the certificates, in that of the cluster.
const PKI: &str = "pki";

/// The settings of a local cluster.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    pub(crate) name: String,
    pub(crate) nodes: u64,
    /// Shards of each node.
    pub(crate) shards: u32,
    pub(crate) partitions: u64,
    pub(crate) replication: u64,
    /// The port of node 1, for nodes of one shard that people talk to. The other nodes follow it, and all serve their
    /// metrics. With `None` the nodes get free ports.
    pub(crate) port: Option<u16>,
    pub(crate) profiles: Vec<String>,
    /// More lines of configuration, appended to the generated ones.
    pub(crate) extra: String,
    /// Whether the nodes use TLS, with an authority of their own.
    pub(crate) tls: bool,
}

/// Node processes, numbered from 1. Dropping it kills what still runs.
#[derive(Debug)]
pub(crate) struct LocalCluster {
    dir: PathBuf,
    program: PathBuf,
    /// The address of shard 0 of each node.
    addresses: Vec<SocketAddr>,
    running: Vec<Option<Child>>,
    nodes: Nodes,
    shape: Shape,
    /// Nodes that are not initial members, or that have lost their first data directory.
    joined: BTreeSet<u64>,
}

/// The running node processes, shared so that another thread can kill them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Nodes(Arc<Mutex<Registered>>);

#[derive(Debug, Default)]
struct Registered {
    /// The ids of the processes that are not reaped yet, and so cannot have been reused.
    processes: BTreeSet<u32>,
    /// Whether new processes are refused.
    closed: bool,
}

impl Nodes {
    fn lock(&self) -> MutexGuard<'_, Registered> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a process, unless `kill_all` was called.
    fn start(&self, command: &mut Command) -> std::io::Result<Child> {
        let mut registered = self.lock();
        if registered.closed {
            return Err(std::io::Error::other("interrupted"));
        }
        let child = command.spawn()?;
        registered.processes.insert(child.id());
        Ok(child)
    }

    /// Unregisters a process that is about to be reaped.
    fn forget(&self, child: &Child) {
        self.lock().processes.remove(&child.id());
    }

    /// Sends SIGKILL to all processes, and refuses to start any more.
    pub(crate) fn kill_all(&self) {
        let mut registered = self.lock();
        registered.closed = true;
        for process in &registered.processes {
            // A process that has just exited is not reaped yet, so the signal cannot hit another one.
            let _ = kill(Pid::from_raw(*process as i32), Signal::SIGKILL);
        }
    }
}

/// The lines that a starting node prints.
pub(crate) type Readiness = mpsc::Receiver<String>;

/// Why a node did not start or stop as it should.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClusterError {
    #[error("{0}: {1}")]
    Io(String, std::io::Error),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("node {node} did not become ready: {why}; its log is {}", .log.display())]
    NotReady { node: u64, why: String, log: PathBuf },
    #[error("node {node} ended with {status}; its log is {}", .log.display())]
    Ended { node: u64, status: String, log: PathBuf },
}

fn admin() -> Principal {
    Principal::Client("admin".into())
}

fn io_error(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> ClusterError {
    let what = what.into();
    move |e| ClusterError::Io(what, e)
}

impl LocalCluster {
    /// Writes the configurations into `dir` and starts every node.
    pub(crate) fn start(
        program: &Path,
        dir: &Path,
        shape: &Shape,
        nodes: Nodes,
    ) -> Result<LocalCluster, ClusterError> {
        std::fs::create_dir_all(dir).map_err(io_error(dir.display().to_string()))?;
        let addresses = match shape.port {
            Some(first) => {
                (first..).take(shape.nodes as usize).map(|port| ([127, 0, 0, 1], port).into()).collect()
            }
            None => free_addresses(shape.nodes, shape.shards)
                .map_err(io_error("cannot find free loopback ports"))?,
        };
        let mut cluster = LocalCluster {
            dir: dir.to_owned(),
            program: program.to_owned(),
            running: addresses.iter().map(|_| None).collect(),
            addresses,
            nodes,
            shape: shape.clone(),
            joined: BTreeSet::new(),
        };
        if shape.tls {
            Authority::create(&dir.join(PKI), pki::CLUSTER)?.issue(
                &admin(),
                &[],
                pki::from_now(pki::YEAR),
            )?;
        }
        cluster.nodes().try_for_each(|node| cluster.configure(node))?;
        cluster.start_stopped()?;
        Ok(cluster)
    }

    /// Starts all nodes that do not run, and waits until they are ready.
    pub(crate) fn start_stopped(&mut self) -> Result<(), ClusterError> {
        let stopped: Vec<u64> = self.nodes().filter(|node| self.slot(*node).is_none()).collect();
        // All initial members must be up before any can be ready, so all are spawned before the first wait.
        let waiting: Vec<_> = stopped.iter().map(|node| self.spawn(*node)).collect::<Result<_, _>>()?;
        stopped.iter().zip(&waiting).try_for_each(|(node, ready)| self.wait_ready(*node, ready))
    }

    /// Returns a node whose process has ended by itself. Each is returned once.
    pub(crate) fn take_ended(&mut self) -> Option<(u64, ClusterError)> {
        let mut registered = self.nodes.lock();
        let ended = |(node, slot): (u64, &mut Option<Child>)| {
            let status = slot.as_mut()?.try_wait().ok()??;
            registered.processes.remove(&slot.take()?.id());
            Some((node, status.to_string()))
        };
        let (node, status) = (1..).zip(&mut self.running).find_map(ended)?;
        Some((node, ClusterError::Ended { node, status, log: self.log_path(node) }))
    }

    /// Returns the process ids of the running nodes.
    pub(crate) fn process_ids(&self) -> Vec<u32> {
        self.running.iter().flatten().map(Child::id).collect()
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = u64> + use<> {
        1..=self.addresses.len() as u64
    }

    pub(crate) fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// The address of a node's metrics, if the shape has a port.
    pub(crate) fn admin_address(&self, node: u64) -> SocketAddr {
        let own = self.addresses[node as usize - 1];
        SocketAddr::new(own.ip(), own.port() + ADMIN_PORT_OFFSET)
    }

    /// The files of a client with all rights, if the nodes use TLS.
    pub(crate) fn admin_files(&self) -> Option<Files> {
        self.shape.tls.then(|| Authority::files(&self.dir.join(PKI), &admin()))
    }

    /// Shards of each node.
    pub(crate) fn shards(&self) -> u32 {
        self.shape.shards
    }

    pub(crate) fn data_dir(&self, node: u64) -> PathBuf {
        self.dir.join(format!("n{node}"))
    }

    pub(crate) fn config_path(&self, node: u64) -> PathBuf {
        self.dir.join(format!("n{node}.toml"))
    }

    /// Starts a stopped node without waiting. Poll it with [`Self::is_ready`].
    pub(crate) fn begin_restart(&mut self, node: u64) -> Result<Readiness, ClusterError> {
        self.spawn(node)
    }

    /// Whether a node that was started has said that it is ready.
    pub(crate) fn is_ready(&self, node: u64, ready: &Readiness) -> Result<bool, ClusterError> {
        match next_but_waiting(ready, Duration::ZERO) {
            Ok(line) if says(&line, "ready") => Ok(true),
            Err(mpsc::RecvTimeoutError::Timeout) => Ok(false),
            Ok(line) => Err(self.not_ready(node, format!("it printed {line:?}"))),
            Err(mpsc::RecvTimeoutError::Disconnected) => Err(self.not_ready(node, self.last_words(node))),
        }
    }

    /// Starts a node that does not run, and waits until it is ready.
    pub(crate) fn restart(&mut self, node: u64) -> Result<(), ClusterError> {
        let ready = self.spawn(node)?;
        self.wait_ready(node, &ready)
    }

    /// Starts one more node, which waits until the cluster admits it.
    pub(crate) fn add_node(&mut self) -> Result<u64, ClusterError> {
        let more =
            free_addresses(1, self.shape.shards).map_err(io_error("cannot find free loopback ports"))?;
        self.addresses.extend(more);
        self.running.push(None);
        let node = self.addresses.len() as u64;
        self.configure(node)?;
        self.joined.insert(node);
        self.spawn(node).map(|_| node)
    }

    /// Starts a node that does not run, without the data that it had. It waits until the cluster admits it.
    pub(crate) fn restart_empty(&mut self, node: u64) -> Result<(), ClusterError> {
        let data = self.data_dir(node);
        std::fs::remove_dir_all(&data).map_err(io_error(data.display().to_string()))?;
        self.joined.insert(node);
        self.spawn(node).map(drop)
    }

    /// Sends SIGKILL to a node, and waits until its process is gone.
    pub(crate) fn kill(&mut self, node: u64) -> Result<(), ClusterError> {
        if let Some(mut child) = self.slot(node).take() {
            self.nodes.forget(&child);
            child.kill().map_err(io_error(format!("cannot kill node {node}")))?;
            child.wait().map_err(io_error(format!("cannot wait for node {node}")))?;
        }
        Ok(())
    }

    /// Sends a signal to a node, and does not wait. The node counts as running until [`Self::kill`].
    pub(crate) fn signal(&mut self, node: u64, signal: Signal) -> Result<(), ClusterError> {
        let send = |child: &Child| kill(Pid::from_raw(child.id() as i32), signal).map_err(Into::into);
        self.slot(node).as_ref().map_or(Ok(()), send).map_err(io_error(format!("cannot signal node {node}")))
    }

    /// Sends SIGTERM to every running node and waits. Each must exit with code 0.
    pub(crate) fn stop(&mut self) -> Result<(), ClusterError> {
        for child in self.running.iter().flatten() {
            // A process that has just ended by itself is noticed below, by its exit code.
            let _ = kill(Pid::from_raw(child.id() as i32), Signal::SIGTERM);
        }
        for node in self.nodes() {
            if let Some(mut child) = self.slot(node).take() {
                self.nodes.forget(&child);
                let status = child.wait().map_err(io_error(format!("cannot wait for node {node}")))?;
                if !status.success() {
                    return Err(ClusterError::Ended {
                        node,
                        status: status.to_string(),
                        log: self.log_path(node),
                    });
                }
            }
        }
        Ok(())
    }

    fn slot(&mut self, node: u64) -> &mut Option<Child> {
        &mut self.running[node as usize - 1]
    }

    fn log_path(&self, node: u64) -> PathBuf {
        self.dir.join(format!("n{node}.log"))
    }

    /// Writes the configuration of a node, and its certificate.
    fn configure(&self, node: u64) -> Result<(), ClusterError> {
        let (path, mut text) = (self.config_path(node), self.config(node));
        if self.shape.tls {
            let Files { ca, certificate, key } = Authority::open(&self.dir.join(PKI))?.issue(
                &Principal::Node(NodeId(node)),
                &[],
                pki::from_now(pki::YEAR),
            )?;
            text += &format!(
                "\n[security]\nmode = \"tls\"\nca = {ca:?}\ncertificate = {certificate:?}\nkey = {key:?}\n"
            );
        }
        std::fs::write(&path, text).map_err(io_error(path.display().to_string()))
    }

    fn config(&self, node: u64) -> String {
        let shape = &self.shape;
        let nodes: String = self
            .nodes()
            .zip(&self.addresses)
            .map(|(id, address)| format!("  {{ id = {id}, address = \"{address}\" }},\n"))
            .collect();
        let admin = shape
            .port
            .map(|_| format!("\n[admin]\nlisten = \"{}\"\n", self.admin_address(node)))
            .unwrap_or_default();
        format!(
            "profile = {:?}\n\n[node]\nid = {node}\ndata_dir = {:?}\nshards = {}\n\n[cluster]\nname = {:?}\nnodes = [\n{nodes}]\npartitions = {}\nreplication = {}\n{}{admin}",
            shape.profiles,
            self.data_dir(node),
            shape.shards,
            shape.name,
            shape.partitions,
            shape.replication,
            shape.extra
        )
    }

    fn spawn(&mut self, node: u64) -> Result<Readiness, ClusterError> {
        let log_path = self.log_path(node);
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&log_path)
            .map_err(io_error(log_path.display().to_string()))?;
        let mut command = Command::new(&self.program);
        command
            .arg("serve")
            .arg("--config")
            .arg(self.config_path(node))
            // This process holds the child's stdin open, so the nodes stop however this process ends.
            .arg("--until-stdin-closes");
        // Settings for another node, such as its data directory, must not reach these.
        for variable in tidelog::config::Environment::of_process().names() {
            command.env_remove(variable);
        }
        command.env("TIDELOG_NODE_CREATE", "true");
        if self.joined.contains(&node) {
            let initial_members: Vec<String> =
                self.addresses.iter().take(2).map(ToString::to_string).collect();
            command.arg("--join").arg(initial_members.join(","));
        }
        if self.shape.port.is_some() {
            // Ctrl-C must not reach the node, which would take the signal of `stop` for a second one, and abort.
            command.process_group(0);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log);
        let mut child = self
            .nodes
            .start(&mut command)
            .map_err(io_error(format!("cannot start {}", self.program.display())))?;
        let (line, lines) = mpsc::channel();
        if let Some(stdout) = child.stdout.take() {
            std::thread::spawn(move || {
                // Reading goes on when nobody listens any more, or the node would warn of its broken stdout.
                BufReader::new(stdout).lines().map_while(Result::ok).for_each(|text| _ = line.send(text));
            });
        }
        *self.slot(node) = Some(child);
        Ok(lines)
    }

    fn wait_ready(&mut self, node: u64, lines: &Readiness) -> Result<(), ClusterError> {
        let why = match next_but_waiting(lines, READY_MAX) {
            Ok(line) if says(&line, "ready") => return Ok(()),
            Ok(line) => format!("it printed {line:?}"),
            Err(mpsc::RecvTimeoutError::Timeout) => format!("it was still starting after {READY_MAX:?}"),
            Err(mpsc::RecvTimeoutError::Disconnected) => self.last_words(node),
        };
        Err(self.not_ready(node, why))
    }

    fn not_ready(&self, node: u64, why: String) -> ClusterError {
        ClusterError::NotReady { node, why, log: self.log_path(node) }
    }

    fn last_words(&self, node: u64) -> String {
        let log = std::fs::read_to_string(self.log_path(node)).unwrap_or_default();
        let last = log.lines().rev().find(|l| l.contains("error:")).or_else(|| log.lines().last());
        format!("it ended; its last words: {}", last.unwrap_or("none"))
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        for child in self.running.iter_mut().flatten() {
            // Best effort on the way out: the parent reports its own error.
            self.nodes.forget(child);
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Attempts to find free ports that follow each other.
const ATTEMPTS_MAX: u32 = 1000;

/// Returns loopback addresses that were free a moment ago, as were the following ports for further shards.
fn free_addresses(nodes: u64, shards: u32) -> std::io::Result<Vec<SocketAddr>> {
    let (mut held, mut addresses, mut attempts) = (Vec::new(), Vec::new(), 0);
    while (addresses.len() as u64) < nodes {
        let first = TcpListener::bind("127.0.0.1:0")?;
        let base = first.local_addr()?;
        let port = |shard: u32| u16::try_from(u32::from(base.port()) + shard).unwrap_or(0);
        let others: std::io::Result<Vec<_>> =
            (1..shards).map(|shard| TcpListener::bind((base.ip(), port(shard)))).collect();
        match others {
            Ok(others) => {
                addresses.push(base);
                held.extend(others);
            }
            Err(error) if attempts == ATTEMPTS_MAX => return Err(error),
            Err(_) => attempts += 1,
        }
        held.push(first);
    }
    Ok(addresses)
}

/// Whether a line that a node printed is about this event.
fn says(line: &str, event: &str) -> bool {
    line.contains(&format!("\"event\":\"{event}\""))
}

/// Returns the next line that is not a `waiting` event. Such events do not lengthen the wait.
fn next_but_waiting(lines: &Readiness, patience: Duration) -> Result<String, mpsc::RecvTimeoutError> {
    let limit = clock::now().after(patience);
    loop {
        match lines.recv_timeout(limit.since(clock::now()))? {
            line if says(&line, "waiting") => {}
            line => return Ok(line),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the demo failed because a restarted node printed a `waiting` event before it was ready.
    #[test]
    fn a_node_that_says_why_it_waits_is_not_ready_yet_and_has_not_failed() {
        let (node, lines) = mpsc::channel();
        let next = || next_but_waiting(&lines, Duration::ZERO);
        assert_eq!(next(), Err(mpsc::RecvTimeoutError::Timeout));
        let waiting = r#"{"event":"waiting","node":3,"why":"no peer has been heard yet"}"#;
        for _ in 0..2 {
            node.send(waiting.to_owned()).unwrap();
        }
        assert_eq!(next(), Err(mpsc::RecvTimeoutError::Timeout));
        node.send(waiting.to_owned()).unwrap();
        node.send(r#"{"event":"ready","node":3}"#.to_owned()).unwrap();
        assert!(next().is_ok_and(|line| says(&line, "ready")));
        node.send("something else".to_owned()).unwrap();
        assert_eq!(next().as_deref(), Ok("something else"));
        drop(node);
        assert_eq!(next(), Err(mpsc::RecvTimeoutError::Disconnected));
    }
}
