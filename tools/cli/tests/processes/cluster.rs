//! Several nodes that make a cluster, and what clients do with them.

use crate::clock::{Watch, wait_for};
use crate::command::{PROGRAM, ProgramOutput, tidelog, tidelog_with};
use crate::node::{Place, ProcessExt, free_address};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tempfile::TempDir;
use tidelog_launcher::LocalCluster;

/// The id of the consistent core.
pub(crate) const CORE: u64 = tidelog_types::PartitionId::CORE.get();

/// The configuration of a test cluster.
#[derive(Clone)]
pub(crate) struct Shape<'a> {
    pub(crate) name: &'a str,
    pub(crate) nodes: u64,
    pub(crate) partitions: u64,
    /// More lines of configuration.
    pub(crate) extra: &'a str,
}

impl Default for Shape<'_> {
    fn default() -> Self {
        Shape { name: "acceptance", nodes: 3, partitions: 1, extra: "" }
    }
}

/// Settings for tests that count elections or must not see one. A host that pauses for a second then changes no leader.
pub(crate) const STEADY: &str =
    "[replication]\nelection_timeout = \"2s\"\nchannel_timeout = \"2s\"\nstall_timeout = \"5s\"\n";

/// Small files: a node of a test writes little.
const SMALL: &str = "[wal]\nsegment_size = \"16MiB\"\nspare_segments = 1\n";

/// A [`LocalCluster`] in a temporary directory. Its nodes log to pipes, because some tests fill the disk.
pub(crate) struct Cluster {
    local: LocalCluster,
    places: Vec<Place>,
    _dir: Option<TempDir>,
    _watch: Watch,
}

impl Cluster {
    /// Writes the configurations, without starting anything.
    pub(crate) fn prepare(shape: &Shape<'_>) -> Cluster {
        let dir = TempDir::new().expect("a temporary directory");
        let mut cluster = Cluster::prepare_in(dir.path(), shape);
        cluster._dir = Some(dir);
        cluster
    }

    /// Like `prepare`, in an existing directory that is not deleted.
    pub(crate) fn prepare_in(dir: &Path, shape: &Shape<'_>) -> Cluster {
        let small = if shape.extra.contains("[wal]") { "" } else { SMALL };
        let shape = tidelog_launcher::Shape {
            program: PROGRAM.into(),
            adjust: |_| (),
            name: shape.name.into(),
            addresses: (0..shape.nodes).map(|_| free_address()).collect(),
            profiles: vec!["laptop".into(), "balanced".into()],
            node_lines: "create = true\n".into(),
            cluster_lines: format!("partitions = {}\n{small}{}", shape.partitions, shape.extra),
        };
        let local = LocalCluster::prepare(dir, shape).expect("the configurations");
        let places = local
            .nodes()
            .map(|id| Place { config: local.config_path(id), data: local.data_dir(id) })
            .collect();
        Cluster { local, places, _dir: None, _watch: Watch::over_this_test() }
    }

    /// Raises the time limit of the whole test.
    pub(crate) fn allow(&mut self, time: std::time::Duration) {
        self._watch = Watch::with_extra(time);
    }

    /// Writes the configuration of one more node, which is not an initial member.
    pub(crate) fn prepare_joined_node(&mut self) -> u64 {
        let id = self.add_node(free_address()).expect("a configuration");
        self.places.push(Place { config: self.config_path(id), data: self.data_dir(id) });
        id
    }

    /// Starts a node with a new directory that is to join the cluster of node 1 or 2.
    pub(crate) fn begin_joining(&mut self, node: u64) {
        self.spawn_with(node, true, Some(Stdio::piped())).expect("the program starts");
    }

    /// Puts a node's data somewhere else, before its first start.
    pub(crate) fn move_data(&mut self, node: u64, data: PathBuf) {
        let place = &mut self.places[slot(node)];
        place.edit(&format!("{:?}", place.data), &format!("{data:?}"));
        place.data = data;
    }

    /// Starts every node, and waits until each partition has a leader that all know.
    pub(crate) fn start(shape: &Shape<'_>) -> Cluster {
        let mut cluster = Cluster::prepare(shape);
        cluster.start_until_led();
        for node in cluster.nodes() {
            wait_for("a leader of every partition", || {
                let is_led = |p: &Value| p["leader"].is_u64() && p["high_water"].as_u64() > Some(0);
                cluster.status(node)?["partitions"].as_array()?.iter().all(is_led).then_some(())
            });
        }
        cluster
    }

    pub(crate) fn place(&self, node: u64) -> &Place {
        &self.places[slot(node)]
    }

    /// Starts a node without waiting for it.
    pub(crate) fn begin(&mut self, node: u64) {
        self.begin_logging_to(node, Stdio::piped());
    }

    /// Like `begin`, with another stderr.
    pub(crate) fn begin_logging_to(&mut self, node: u64, stderr: Stdio) {
        self.spawn_with(node, false, Some(stderr)).expect("the program starts");
    }

    pub(crate) fn start_node(&mut self, node: u64) -> Value {
        self.begin(node);
        self.node(node).wait_ready()
    }

    pub(crate) fn start_all(&mut self) {
        self.nodes().for_each(|node| self.begin(node));
        self.nodes().for_each(|node| drop(self.node(node).wait_ready()));
    }

    /// Starts every node, and waits for a leader of partition 0.
    pub(crate) fn start_until_led(&mut self) {
        self.start_all();
        self.wait_leader(0);
    }

    pub(crate) fn kill_and_start(&mut self, node: u64) {
        self.take(node).kill();
        self.start_node(node);
    }

    /// Kills a node, and deletes its data directory.
    pub(crate) fn wipe(&mut self, node: u64) {
        self.take(node).kill();
        std::fs::remove_dir_all(&self.place(node).data).expect("it is removed");
    }

    /// Sends SIGKILL to all nodes, so that none has time to notice the others' end.
    pub(crate) fn kill_all(&mut self) {
        drop(self.end_all(Signal::SIGKILL));
    }

    /// SIGTERM to all; each must end with exit code 0.
    pub(crate) fn stop(&mut self) {
        for process in self.end_all(Signal::SIGTERM).into_values() {
            let (code, log) = process.wait_end();
            assert_eq!(code, Some(0), "a node that was asked to stop: {log}");
        }
    }

    /// Runs `wal verify` on a node's directory.
    pub(crate) fn verify(&self, node: u64) -> ProgramOutput {
        tidelog(&["wal", "verify", self.place(node).data_name()])
    }

    /// Asserts that `wal verify` finds no damage on any node. Neither a kill nor a power cut is damage.
    #[track_caller]
    pub(crate) fn assert_all_sound(&self) {
        for node in self.nodes() {
            self.verify(node).succeeded();
        }
    }

    /// Runs a client command against all nodes.
    pub(crate) fn tidelog(&self, command: &str, args: &[&str]) -> ProgramOutput {
        self.command(&[&[command], args].concat())
    }

    /// Like `tidelog`, for a command of several words with its arguments.
    pub(crate) fn command(&self, args: &[&str]) -> ProgramOutput {
        tidelog(&[args, &["--cluster", &self.contact(), "--output", "json"]].concat())
    }

    /// Runs a client command that must succeed, and returns its JSON lines.
    pub(crate) fn done(&self, args: &[&str]) -> Vec<Value> {
        self.command(args).succeeded().json()
    }

    /// Appends lines; a cluster that has just lost a leader has time to find another.
    pub(crate) fn append(&self, lines: &str, args: &[&str]) -> ProgramOutput {
        let contact = self.contact();
        let timeout: &[&str] = if args.contains(&"--timeout") { &[] } else { &["--timeout", "40s"] };
        let fixed = ["append", "--cluster", &contact, "--output", "json"];
        tidelog_with(&[&fixed, timeout, args].concat(), lines.as_bytes().to_vec())
    }

    /// Appends lines, each of which must be acknowledged, and returns the indexes of their entries.
    pub(crate) fn append_all(&self, lines: &str, args: &[&str]) -> Vec<u64> {
        let said = self.append(lines, args);
        assert_eq!((said.code, said.stderr.as_str()), (0, ""), "{said:?}");
        let index = |line: &Value| {
            assert_eq!(line["outcome"], "acked", "{said:?}");
            line["index"].as_u64().expect("an index")
        };
        said.json().iter().map(index).collect()
    }

    /// Waits until every node and every partition serves.
    pub(crate) fn wait_served(&self) {
        wait_for("all partitions to be served", || (self.command(&["status"]).code == 0).then_some(()));
    }

    /// Returns a node's status, or `None` if it does not answer.
    pub(crate) fn status(&self, node: u64) -> Option<Value> {
        let said = tidelog(&["status", "--cluster", &self.address(node).to_string(), "--output", "json"]);
        let line = said.json().into_iter().next().expect("a line for the node asked");
        (line["reachable"] == true).then_some(line)
    }

    /// Returns a node's status of one partition.
    pub(crate) fn partition(&self, node: u64, partition: u64) -> Option<Value> {
        let status = self.status(node)?;
        status["partitions"].as_array()?.iter().find(|p| p["partition"] == partition).cloned()
    }

    /// Waits until the nodes that run agree on a leader of a partition that runs and has
    /// committed in its generation.
    pub(crate) fn wait_leader(&self, partition: u64) -> u64 {
        self.wait_leader_among(partition, &self.running())
    }

    /// Like `wait_leader`, among the given nodes only.
    pub(crate) fn wait_leader_among(&self, partition: u64, nodes: &[u64]) -> u64 {
        wait_for("one leader that all know", || {
            let views: Option<Vec<Value>> =
                nodes.iter().map(|node| self.partition(*node, partition)).collect();
            let views = views?;
            let leader = views.first()?["leader"].as_u64().filter(|leader| nodes.contains(leader))?;
            let generation = views.first()?["generation"].as_u64()?;
            let agree = |v: &Value| v["leader"] == leader && v["generation"] == generation;
            let leads = views.iter().filter(|v| v["role"] == "leader").count() == 1;
            (leads && views.iter().all(|v| agree(v) && v["high_water"].as_u64() > Some(0))).then_some(leader)
        })
    }

    /// Waits until the leader knows that a node has an entry durably. A follower's high-water mark does not say that.
    pub(crate) fn wait_confirmed(&self, node: u64, partition: u64, index: u64) {
        self.wait_high_water(node, partition, index);
        wait_for(&format!("node {node} to confirm index {index}"), || {
            let leader = self.partition(node, partition)?["leader"].as_u64()?;
            let told = self.partition(leader, partition)?;
            let has =
                |follower: &Value| follower["node"] == node && follower["confirmed"].as_u64() >= Some(index);
            let own = leader == node && told["durable"].as_u64() >= Some(index);
            (own || told["followers"].as_array()?.iter().any(has)).then_some(())
        });
    }

    /// Gives the leadership of a partition to a node.
    pub(crate) fn make_leader(&self, node: u64, partition: u64) {
        let (node, partition) = (node.to_string(), partition.to_string());
        self.done(&["leader", "transfer", "--partition", &partition, "--to", &node, "--timeout", "40s"]);
    }

    /// Waits until every node knows that an entry of partition 0 is committed.
    pub(crate) fn wait_committed_everywhere(&self, index: u64) {
        self.nodes().for_each(|node| self.wait_high_water(node, 0, index));
    }

    /// Waits until a node's own high-water mark of a partition is at least this.
    pub(crate) fn wait_high_water(&self, node: u64, partition: u64, index: u64) {
        wait_for(&format!("index {index} to be committed on node {node}"), || {
            let mark = self.partition(node, partition)?["high_water"].as_u64()?;
            (mark >= index).then_some(())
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

fn slot(node: u64) -> usize {
    usize::try_from(node).expect("a small number") - 1
}
