//! Three real nodes. Every process is killed when its handle is dropped.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Child;
use std::time::Duration;
use tempfile::TempDir;
use tidelog_client::Cluster;
use tidelog_launcher::{LocalCluster, Shape, free_address};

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

/// The methods number the nodes from 0.
pub(crate) struct Nodes {
    cluster: LocalCluster,
    pub(crate) addresses: [String; 3],
    dir: TempDir,
}

impl Nodes {
    pub(crate) fn start() -> Nodes {
        let (addresses, dir) = ([(); 3].map(|()| free_address()), TempDir::new().unwrap());
        let lines = "partitions = 1\n[retention]\nfollower_bytes = \"16MiB\"\n\
                     [wal]\nsegment_size = \"16MiB\"\nbudget = \"64MiB\"\nspare_segments = 1\ncheckpoint_every = \"8MiB\"\n";
        let shape = Shape {
            program: std::env::var_os("TIDELOG").expect("set TIDELOG to the program tidelog").into(),
            adjust: |_| (),
            name: "fight".into(),
            addresses: addresses.into(),
            profiles: vec!["laptop".into()],
            node_lines: "create = true\n".into(),
            cluster_lines: lines.into(),
        };
        let cluster = LocalCluster::prepare(dir.path(), shape).unwrap();
        let mut nodes = Nodes { cluster, addresses: addresses.map(|it| it.to_string()), dir };
        (0..3).for_each(|node| nodes.begin(node));
        nodes
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Starts a node, and does not wait for it.
    pub(crate) fn begin(&mut self, node: usize) {
        self.cluster.spawn(node as u64 + 1).unwrap();
    }

    pub(crate) fn kill(&mut self, node: usize) {
        let mut process = self.cluster.take(node as u64 + 1);
        assert_eq!(process.ended(), None, "node {} has ended by itself", node + 1);
    }

    pub(crate) fn connect(&self) -> Cluster {
        tidelog_client::connect(&self.addresses).unwrap().within(PATIENCE)
    }

    /// The bytes that the files of the fullest node take on its disk.
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.cluster.nodes().map(|node| disk_bytes(&self.cluster.data_dir(node))).max().unwrap_or(0)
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
        for node in self.cluster.nodes().filter(|_| std::thread::panicking()) {
            let log = fs::read_to_string(self.cluster.log_path(node)).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            eprintln!("--- node {node}\n{}", lines[lines.len().saturating_sub(30)..].join("\n"));
        }
    }
}
