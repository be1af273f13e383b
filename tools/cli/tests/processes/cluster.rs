//! A test cluster of real node processes, with helpers that run client commands against it.
//!
//! Nodes are numbered from 1.

use crate::clock::{Watchdog, wait_for};
use crate::command::{ProgramOutput, TIDELOG_BIN, tidelog, tidelog_with_stdin};
use crate::node::{NodePaths, ProcessExt, free_address};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tempfile::TempDir;
use tidelog_launcher::LocalCluster;

/// The partition id of the consistent core.
pub(crate) const CORE: u64 = tidelog_types::PartitionId::CORE.get();

/// The configuration of a test cluster.
#[derive(Clone)]
pub(crate) struct ClusterSpec<'a> {
    pub(crate) name: &'a str,
    pub(crate) nodes: u64,
    /// The number of partitions of the log `default`. Their ids count from 0.
    pub(crate) partitions: u64,
    /// Additional TOML that is appended to the configuration of every node.
    pub(crate) extra_config: &'a str,
    /// The constants that the nodes change, as `Config::apply_test_hooks` takes them.
    pub(crate) test_hooks: &'a str,
}

impl Default for ClusterSpec<'_> {
    fn default() -> Self {
        ClusterSpec { name: "acceptance", nodes: 3, partitions: 1, extra_config: "", test_hooks: "" }
    }
}

/// Long timeouts for tests that count elections or must not see one, so that a host that pauses for a second does not
/// cause a leader change.
pub(crate) const STABLE_LEADER_CONFIG: &str = "[replication]\nelection_timeout = \"2s\"\n";
/// The hooks that belong to [`STABLE_LEADER_CONFIG`].
pub(crate) const STABLE_LEADER_HOOKS: &str = "replication.channel_timeout=2s,replication.stall_timeout=5s";

/// Small WAL segments, and only one preallocated spare segment, because a node writes little in a test.
const SMALL_WAL_CONFIG: &str = "[wal]\nsegment_size = \"16MiB\"\nspare_segments = 1\n";

/// A [`LocalCluster`] in a temporary directory. Its nodes log to pipes instead of files, because some tests fill the
/// disk.
pub(crate) struct Cluster {
    local: LocalCluster,
    node_paths: Vec<NodePaths>,
    _dir: Option<TempDir>,
    _watchdog: Watchdog,
}

impl Cluster {
    /// Writes the configurations, without starting anything.
    pub(crate) fn prepare(spec: &ClusterSpec<'_>) -> Cluster {
        let dir = TempDir::new().expect("a temporary directory");
        let mut cluster = Cluster::prepare_in(dir.path(), spec);
        cluster._dir = Some(dir);
        cluster
    }

    /// Like `prepare`, in an existing directory that is not deleted.
    pub(crate) fn prepare_in(dir: &Path, spec: &ClusterSpec<'_>) -> Cluster {
        let wal_config = if spec.extra_config.contains("[wal]") { "" } else { SMALL_WAL_CONFIG };
        let launcher_spec = tidelog_launcher::ClusterSpec {
            program: TIDELOG_BIN.into(),
            customize_command: |_| (),
            name: spec.name.into(),
            addresses: (0..spec.nodes).map(|_| free_address()).collect(),
            profiles: vec!["laptop".into(), "balanced".into()],
            node_lines: "create = true\n".into(),
            cluster_lines: format!("partitions = {}\n{wal_config}{}", spec.partitions, spec.extra_config),
        };
        let mut local = LocalCluster::prepare(dir, launcher_spec).expect("the configurations");
        local.set_env("TIDELOG_TEST_HOOKS", spec.test_hooks);
        let node_paths = local
            .nodes()
            .map(|id| NodePaths { config: local.config_path(id), data: local.data_dir(id) })
            .collect();
        Cluster { local, node_paths, _dir: None, _watchdog: Watchdog::for_current_test() }
    }

    /// Extends the timeout of the entire test by `extra_time`.
    pub(crate) fn extend_timeout(&mut self, extra_time: std::time::Duration) {
        self._watchdog = Watchdog::with_extra_time(extra_time);
    }

    /// Writes the configuration of one more node, which is not an initial member, and returns its id.
    pub(crate) fn prepare_joining_node(&mut self) -> u64 {
        let id = self.add_node(free_address()).expect("a configuration");
        self.node_paths.push(NodePaths { config: self.config_path(id), data: self.data_dir(id) });
        id
    }

    /// Starts a node on a new directory, to join the cluster through node 1 or 2. Does not wait until it is ready.
    pub(crate) fn spawn_joining(&mut self, node: u64) {
        let joins = true;
        self.spawn_with(node, joins, Some(Stdio::piped())).expect("the program starts");
    }

    /// Changes a node's data directory. Call this before the node's first start.
    pub(crate) fn set_data_dir(&mut self, node: u64, data_dir: PathBuf) {
        let paths = &mut self.node_paths[node_index(node)];
        paths.edit_config(&format!("{:?}", paths.data), &format!("{data_dir:?}"));
        paths.data = data_dir;
    }

    /// Starts every node, and waits until each node knows a leader for each of its partitions.
    pub(crate) fn start(spec: &ClusterSpec<'_>) -> Cluster {
        let mut cluster = Cluster::prepare(spec);
        cluster.start_and_wait_leader();
        for node in cluster.nodes() {
            wait_for("a leader of every partition", || {
                let has_leader = |partition: &Value| {
                    partition["leader"].is_u64() && partition["high_water"].as_u64() > Some(0)
                };
                cluster.status(node)?["partitions"].as_array()?.iter().all(has_leader).then_some(())
            });
        }
        cluster
    }

    pub(crate) fn paths(&self, node: u64) -> &NodePaths {
        &self.node_paths[node_index(node)]
    }

    /// Starts a node without waiting until it is ready.
    pub(crate) fn spawn_node(&mut self, node: u64) {
        self.spawn_logging_to(node, Stdio::piped());
    }

    /// Like `spawn_node`, but the node logs to the given `stderr`.
    pub(crate) fn spawn_logging_to(&mut self, node: u64, stderr: Stdio) {
        let joins = false;
        self.spawn_with(node, joins, Some(stderr)).expect("the program starts");
    }

    /// Starts a node, waits until it is ready, and returns its ready line, the JSON event that it prints at that point.
    pub(crate) fn start_node(&mut self, node: u64) -> Value {
        self.spawn_node(node);
        self.node(node).wait_ready()
    }

    /// Starts every node, and waits until all are ready. They start together, because they wait for each other.
    pub(crate) fn start_all(&mut self) {
        self.nodes().for_each(|node| self.spawn_node(node));
        self.nodes().for_each(|node| drop(self.node(node).wait_ready()));
    }

    /// Starts every node, and waits for a leader of partition 0.
    pub(crate) fn start_and_wait_leader(&mut self) {
        self.start_all();
        self.wait_leader(0);
    }

    pub(crate) fn kill_and_restart(&mut self, node: u64) {
        self.take(node).kill();
        self.start_node(node);
    }

    /// Kills a node, and deletes its data directory.
    pub(crate) fn wipe(&mut self, node: u64) {
        self.take(node).kill();
        std::fs::remove_dir_all(&self.paths(node).data).expect("the removal succeeds");
    }

    /// Sends SIGKILL to all nodes at once, so that no node has time to notice that the others have died.
    pub(crate) fn kill_all(&mut self) {
        drop(self.signal_and_take_all(Signal::SIGKILL));
    }

    /// Sends SIGTERM to all nodes, and asserts that each exits with code 0.
    pub(crate) fn stop(&mut self) {
        for process in self.signal_and_take_all(Signal::SIGTERM).into_values() {
            let (code, log) = process.wait_exit();
            assert_eq!(code, Some(0), "a node must exit cleanly on SIGTERM: {log}");
        }
    }

    /// Runs `wal verify` on a node's directory.
    pub(crate) fn verify(&self, node: u64) -> ProgramOutput {
        tidelog(&["wal", "verify", self.paths(node).data_str()])
    }

    /// Asserts that `wal verify` finds no corruption on any node. Neither a kill nor a power loss may count as
    /// corruption.
    #[track_caller]
    pub(crate) fn assert_wals_intact(&self) {
        for node in self.nodes() {
            self.verify(node).assert_success();
        }
    }

    /// Runs a one-word client subcommand against the cluster, with JSON output.
    pub(crate) fn subcommand(&self, command: &str, args: &[&str]) -> ProgramOutput {
        self.command(&[&[command], args].concat())
    }

    /// Like `subcommand`, but `args` is the entire command line.
    pub(crate) fn command(&self, args: &[&str]) -> ProgramOutput {
        tidelog(&[args, &["--cluster", &self.cluster_addresses(), "--output", "json"]].concat())
    }

    /// Runs a client command that must succeed, and returns its JSON lines.
    pub(crate) fn run_ok(&self, args: &[&str]) -> Vec<Value> {
        self.command(args).assert_success().json()
    }

    /// Appends one record per line. The default timeout gives a cluster that has just lost its leader time to elect
    /// another.
    pub(crate) fn append(&self, lines: &str, args: &[&str]) -> ProgramOutput {
        let addresses = self.cluster_addresses();
        let timeout: &[&str] = if args.contains(&"--timeout") { &[] } else { &["--timeout", "40s"] };
        let common_args = ["append", "--cluster", &addresses, "--output", "json"];
        tidelog_with_stdin(&[&common_args, timeout, args].concat(), lines.as_bytes().to_vec())
    }

    /// Appends lines, each of which must be acknowledged, and returns the indexes of their entries.
    pub(crate) fn append_acked(&self, lines: &str, args: &[&str]) -> Vec<u64> {
        let output = self.append(lines, args);
        assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{output:?}");
        let acked_index = |line: &Value| {
            assert_eq!(line["outcome"], "acked", "{output:?}");
            line["index"].as_u64().expect("an index")
        };
        output.json().iter().map(acked_index).collect()
    }

    /// Waits until `status` succeeds, which means that every node and every partition is serving.
    pub(crate) fn wait_serving(&self) {
        wait_for("all partitions to be served", || (self.command(&["status"]).code == 0).then_some(()));
    }

    /// Returns a node's status, or `None` if the node is unreachable.
    pub(crate) fn status(&self, node: u64) -> Option<Value> {
        let output = tidelog(&["status", "--cluster", &self.address(node).to_string(), "--output", "json"]);
        let line = output.json().into_iter().next().expect("a line for the queried node");
        (line["reachable"] == true).then_some(line)
    }

    /// Returns a node's status of one partition.
    pub(crate) fn partition_status(&self, node: u64, partition: u64) -> Option<Value> {
        let status = self.status(node)?;
        status["partitions"].as_array()?.iter().find(|replica| replica["partition"] == partition).cloned()
    }

    /// Returns the members of a partition as its leader reports them, or `None` if no reachable node leads it.
    pub(crate) fn membership(&self, partition: u64) -> Option<Value> {
        let nodes = self.command(&["status"]).json();
        let replicas = nodes.iter().filter_map(|node| node["partitions"].as_array()).flatten();
        let leaders =
            replicas.filter(|replica| replica["partition"] == partition && replica["role"] == "leader");
        let leader = leaders.max_by_key(|replica| replica["generation"].as_u64())?;
        let fields = ["partition", "log", "number", "configuration", "leader", "voters", "learners"];
        Some(Value::from_iter(fields.map(|name| (name, leader[name].clone()))))
    }

    /// Waits until the running nodes agree on a partition's leader, which must be running and must have committed in
    /// its generation. Returns the leader's id.
    pub(crate) fn wait_leader(&self, partition: u64) -> u64 {
        self.wait_leader_among(partition, &self.running())
    }

    /// Like `wait_leader`, among the given nodes only.
    pub(crate) fn wait_leader_among(&self, partition: u64, nodes: &[u64]) -> u64 {
        wait_for("a leader that all nodes agree on", || {
            let statuses: Option<Vec<Value>> =
                nodes.iter().map(|node| self.partition_status(*node, partition)).collect();
            let statuses = statuses?;
            let leader = statuses.first()?["leader"].as_u64().filter(|leader| nodes.contains(leader))?;
            let generation = statuses.first()?["generation"].as_u64()?;
            let agrees_on_leader =
                |status: &Value| status["leader"] == leader && status["generation"] == generation;
            let has_one_leader = statuses.iter().filter(|status| status["role"] == "leader").count() == 1;
            (has_one_leader
                && statuses
                    .iter()
                    .all(|status| agrees_on_leader(status) && status["high_water"].as_u64() > Some(0)))
            .then_some(leader)
        })
    }

    /// Waits until the leader knows that an entry is durable on `node`. A follower's high-water mark does not imply
    /// that, because the other replicas may have committed the entry.
    pub(crate) fn wait_confirmed(&self, node: u64, partition: u64, index: u64) {
        self.wait_high_water(node, partition, index);
        wait_for(&format!("node {node} to confirm index {index}"), || {
            let leader = self.partition_status(node, partition)?["leader"].as_u64()?;
            let leader_status = self.partition_status(leader, partition)?;
            let has_confirmed =
                |follower: &Value| follower["node"] == node && follower["confirmed"].as_u64() >= Some(index);
            let is_durable_on_leader = leader == node && leader_status["durable"].as_u64() >= Some(index);
            (is_durable_on_leader || leader_status["followers"].as_array()?.iter().any(has_confirmed))
                .then_some(())
        });
    }

    /// Transfers the leadership of a partition to a node.
    pub(crate) fn make_leader(&self, node: u64, partition: u64) {
        let node = node.to_string();
        let partition = partition.to_string();
        self.run_ok(&["partition", "transfer-leader", &partition, "--to", &node, "--timeout", "40s"]);
    }

    /// Waits until every node knows that an entry of partition 0 is committed.
    pub(crate) fn wait_committed_everywhere(&self, index: u64) {
        self.nodes().for_each(|node| self.wait_high_water(node, 0, index));
    }

    /// Waits until a node's own high-water mark of a partition is at least `index`.
    pub(crate) fn wait_high_water(&self, node: u64, partition: u64, index: u64) {
        wait_for(&format!("index {index} to be committed on node {node}"), || {
            let high_water = self.partition_status(node, partition)?["high_water"].as_u64()?;
            (high_water >= index).then_some(())
        });
    }
}

impl Deref for Cluster {
    type Target = LocalCluster;

    fn deref(&self) -> &LocalCluster {
        &self.local
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut LocalCluster {
        &mut self.local
    }
}

/// Returns a node's position in `node_paths`.
fn node_index(node: u64) -> usize {
    usize::try_from(node).expect("a small number") - 1
}
