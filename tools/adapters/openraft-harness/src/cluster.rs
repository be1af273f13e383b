//! A cluster of three openraft node processes in a temporary directory, and a client for that cluster.

use crate::network::{Peer, Request};
use crate::{Record, Result};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

pub const NODES: [u64; 3] = [1, 2, 3];
/// The delay before a failed request is retried.
pub const RETRY_AFTER: Duration = Duration::from_millis(20);
/// Only a broken cluster makes no progress for this long.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(180);
/// Requests need a timeout, because a deposed leader may never respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Cluster {
    /// The harness binary, whose `node` command runs one node.
    executable: PathBuf,
    /// The name of the log store that the nodes use, such as `tidelog` or `raft-log`.
    store: String,
    /// The process of node n is at index n - 1.
    nodes: Vec<Child>,
    dir: TempDir,
}

impl Cluster {
    pub fn start(executable: &Path, parent_dir: &Path, store: &str) -> Result<Cluster> {
        let dir = tempfile::tempdir_in(parent_dir)?;
        let mut cluster =
            Cluster { executable: executable.into(), store: store.into(), nodes: Vec::new(), dir };
        for node in NODES {
            cluster.nodes.push(cluster.spawn(node)?);
        }
        Ok(cluster)
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn spawn(&self, node: u64) -> Result<Child> {
        let mut command = Command::new(&self.executable);
        command.arg("node").arg(self.dir()).args([&node.to_string(), &self.store]);
        // A node exits when its stdin closes, so the pipe keeps it from outliving this process.
        Ok(command.stdin(Stdio::piped()).spawn()?)
    }

    /// Sends SIGKILL to a node. Fails if the node has already exited on its own.
    pub fn kill(&mut self, node: u64) -> Result<()> {
        let process = &mut self.nodes[node as usize - 1];
        match process.try_wait()? {
            Some(status) => Err(format!("node {node} has ended by itself: {status}").into()),
            None => Ok(process.kill()?),
        }
    }

    /// Waits for a killed node to exit, and starts it again on the same files.
    pub fn restart(&mut self, node: u64) -> Result<()> {
        self.nodes[node as usize - 1].wait()?;
        self.nodes[node as usize - 1] = self.spawn(node)?;
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in &mut self.nodes {
            let _ = process.kill().and_then(|()| process.wait());
        }
    }
}

/// A client that finds the leader by trying the nodes round-robin.
pub struct Client {
    peers: [Peer; 3],
    /// The presumed leader, which is tried first.
    pub leader: u64,
}

impl Client {
    pub fn new(dir: &Path) -> Client {
        Client { peers: NODES.map(|node| Peer::new(dir, node)), leader: 1 }
    }

    pub fn peer(&mut self, node: u64) -> &mut Peer {
        &mut self.peers[node as usize - 1]
    }

    /// Retries a record until it is acknowledged. Returns the state machine's response: the number of records that it
    /// has applied from `record.writer`.
    pub async fn write(&mut self, record: Record) -> u64 {
        loop {
            let call = self.peer(self.leader).call(Request::Write(record.clone()));
            if let Ok(Ok(count)) = tokio::time::timeout(RESPONSE_TIMEOUT, call).await {
                return count;
            }
            self.leader = self.leader % 3 + 1;
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }
}
