//! Three real nodes. Every process is killed when its handle is dropped.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;
use tidelog_client::Cluster;

/// The time after which a wait counts as a hang.
pub(crate) const PATIENCE: Duration = Duration::from_secs(180);

/// A child process. Dropping it sends SIGKILL.
pub(crate) struct Process(pub(crate) Child);

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

pub(crate) struct Nodes {
    running: [Option<Process>; 3],
    pub(crate) addresses: [String; 3],
    dir: TempDir,
}

impl Nodes {
    pub(crate) fn start() -> Nodes {
        // Each test process has a loopback address of its own.
        let [_, high, middle, low] = std::process::id().to_be_bytes();
        let addresses =
            [7101, 7102, 7103].map(|port| format!("127.{}.{middle}.{low}:{port}", 64 + high % 64));
        let members = (1..).zip(&addresses).map(|(id, at)| format!("{{ id = {id}, address = {at:?} }}"));
        let members = members.collect::<Vec<_>>().join(", ");
        let mut nodes = Nodes { running: [None, None, None], addresses, dir: TempDir::new().unwrap() };
        for node in 0..3 {
            let config = format!(
                "profile = [\"laptop\"]\n[node]\nid = {}\ndata_dir = {:?}\ncreate = true\n\
                 [cluster]\nname = \"fight\"\nnodes = [{members}]\npartitions = 1\n\
                 [wal]\nsegment_size = \"16MiB\"\nspare_segments = 1\ncheckpoint_every = \"8MiB\"\n\
                 [retention]\nfollower_bytes = \"16MiB\"\n",
                node + 1,
                nodes.data(node)
            );
            fs::write(nodes.data(node).with_extension("toml"), config).unwrap();
            nodes.begin(node);
        }
        nodes
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn data(&self, node: usize) -> PathBuf {
        self.dir().join(format!("node{node}"))
    }

    /// Starts a node, and does not wait for it.
    pub(crate) fn begin(&mut self, node: usize) {
        let program = std::env::var_os("TIDELOG").expect("set TIDELOG to the path of the program tidelog");
        let log = File::options().create(true).append(true).open(self.data(node).with_extension("log"));
        let mut command = Command::new(program);
        command.args(["serve", "--config"]).arg(self.data(node).with_extension("toml"));
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log.unwrap()).spawn();
        self.running[node] = Some(Process(child.expect("TIDELOG names a program")));
    }

    pub(crate) fn kill(&mut self, node: usize) {
        let mut process = self.running[node].take().expect("the node runs");
        assert_eq!(process.0.try_wait().unwrap(), None, "node {node} has ended by itself");
    }

    pub(crate) fn connect(&self) -> Cluster {
        tidelog_client::connect(&self.addresses).unwrap().within(PATIENCE)
    }

    /// The bytes that the files of the fullest node take on its disk.
    pub(crate) fn disk_bytes(&self) -> u64 {
        (0..3).map(|node| disk_bytes(&self.data(node))).max().unwrap_or(0)
    }
}

/// A file that a node removes meanwhile counts as empty.
fn disk_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.blocks() * 512),
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for node in (0..3).filter(|_| std::thread::panicking()) {
            let log = fs::read_to_string(self.data(node).with_extension("log")).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            eprintln!("--- node {node}\n{}", lines[lines.len().saturating_sub(30)..].join("\n"));
        }
    }
}
