//! A Tidelog cluster of three real node processes. Every process is killed when its handle is dropped.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Child;
use std::time::Duration;
use tempfile::TempDir;
use tidelog_client::Cluster;
use tidelog_launcher::{ClusterSpec, LocalCluster, free_address};

/// A wait that takes longer than this counts as a hang.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(180);

/// A child process. Dropping it sends SIGKILL.
pub(crate) struct Process(pub(crate) Child);

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// The three nodes. The methods of this type number them from 0, whereas their node ids start at 1.
pub(crate) struct Nodes {
    cluster: LocalCluster,
    pub(crate) addresses: [String; 3],
    dir: TempDir,
}

impl Nodes {
    pub(crate) fn start() -> Nodes {
        let addresses = [(); 3].map(|()| free_address());
        let dir = TempDir::new().unwrap();
        // These lines continue the `[cluster]` section of each node's configuration. The sizes are small, so that a
        // node frees disk space soon after the log is trimmed.
        let config_lines = "partitions = 1\n[retention]\nfollower_bytes = \"16MiB\"\n\
                     [wal]\nsegment_size = \"16MiB\"\nbudget = \"64MiB\"\nspare_segments = 1\n";
        let spec = ClusterSpec {
            program: std::env::var_os("TIDELOG")
                .expect("set TIDELOG to the path of the tidelog binary")
                .into(),
            customize_command: |_| (),
            name: "fight".into(),
            addresses: addresses.into(),
            profiles: vec!["laptop".into()],
            node_lines: "create = true\n".into(),
            cluster_lines: config_lines.into(),
        };
        let mut cluster = LocalCluster::prepare(dir.path(), spec).unwrap();
        cluster.set_env("TIDELOG_TEST_HOOKS", "wal.checkpoint_every=8MiB");
        let mut nodes = Nodes { cluster, addresses: addresses.map(|it| it.to_string()), dir };
        (0..3).for_each(|node| nodes.spawn(node));
        nodes
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Starts a node without waiting until it is ready.
    pub(crate) fn spawn(&mut self, node: usize) {
        self.cluster.spawn(node as u64 + 1).unwrap();
    }

    /// Kills a node by dropping its process handle. Panics if the node has already exited.
    pub(crate) fn kill(&mut self, node: usize) {
        let mut process = self.cluster.take(node as u64 + 1);
        assert_eq!(process.exit_status(), None, "node {} exited on its own", node + 1);
    }

    pub(crate) fn connect(&self) -> Cluster {
        tidelog_client::connect(&self.addresses).unwrap().within(HANG_TIMEOUT)
    }

    /// Returns the highest disk usage among the nodes, in bytes.
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.cluster.nodes().map(|node| disk_bytes(&self.cluster.data_dir(node))).max().unwrap_or(0)
    }
}

/// Returns the disk usage of `path` in bytes. A file that a node removes concurrently counts as empty.
fn disk_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        // `path` is a file. `blocks` counts units of 512 bytes.
        Err(_) => path.metadata().map_or(0, |file| file.blocks() * 512),
    }
}

impl Drop for Nodes {
    /// If the test has failed, prints the last 30 lines of each node's log output.
    fn drop(&mut self) {
        for node in self.cluster.nodes().filter(|_| std::thread::panicking()) {
            let log = fs::read_to_string(self.cluster.log_path(node)).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            eprintln!("--- node {node}\n{}", lines[lines.len().saturating_sub(30)..].join("\n"));
        }
    }
}
