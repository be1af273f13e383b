//! A randomized test in which nodes with and without state machines go through additions, removals, drains, changes of
//! the replication factor, backups and kills. Meanwhile, short-lived writers append, and the logs are trimmed to their
//! ends. The state of every state machine must match the ledger of its log, which records the expected digest after
//! each record.
//!
//! `STATES_SECONDS` sets the duration, and `STATES_SEED` determines the steps. A node with state machines is a child
//! process that runs this test binary.

use crate::clock::{Deadline, wait_for};
use crate::cluster::{Cluster, ClusterSpec, STABLE_LEADER_CONFIG, STABLE_LEADER_HOOKS};
use crate::command::{ProgramOutput, tidelog};
use crate::node::{self, Process};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine, Stored};
use tidelog_client::reads::Target;
use tidelog_client::{ConsistencyLevel, Error, LogOptions, Offset, Partition};
use tidelog_types::NodeId;

const TEST_NAME: &str = "states::every_state_matches_its_ledger";
const LOGS: [&str; 4] = ["disk-a", "disk-b", "memory-a", "memory-b"];
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of records, and a checksum over all of them.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
struct Digest {
    records: u32,
    checksum: u32,
}

impl Digest {
    fn with_record(self, record: &[u8]) -> Digest {
        Digest { records: self.records + 1, checksum: crc32c::crc32c_append(self.checksum, record) }
    }

    fn encode(self) -> Vec<u8> {
        [self.records, self.checksum].map(u32::to_le_bytes).concat()
    }

    fn decode(bytes: &[u8]) -> Digest {
        Digest { records: tidelog_types::u32_at(bytes, 0), checksum: tidelog_types::u32_at(bytes, 4) }
    }
}

/// A state machine that keeps a digest either in memory, or in a file that only `flush` writes.
struct DigestMachine {
    file: Option<PathBuf>,
    digest: Digest,
    /// The position of the last applied entry.
    applied: Option<Applied>,
}

impl StateMachine for DigestMachine {
    fn open(&mut self) -> state_machine::Result<Stored> {
        let Some(file) = &self.file else { return Ok(Stored::InMemory) };
        if file.exists() {
            let bytes = std::fs::read(file)?;
            (self.digest, self.applied) = (Digest::decode(&bytes), Some(Applied::from_bytes(&bytes[8..])?));
        }
        Ok(self.applied.map_or(Stored::Empty, Stored::At))
    }

    fn apply(&mut self, batch: &[Entry<'_>], _: &mut Results) -> state_machine::Result<()> {
        for entry in batch {
            (self.digest, self.applied) =
                (entry.records().fold(self.digest, Digest::with_record), Some(entry.applied()));
        }
        Ok(())
    }

    /// No fsync is needed, because the test only kills processes.
    fn flush(&mut self) -> state_machine::Result<()> {
        let (Some(file), Some(applied)) = (&self.file, self.applied) else { return Ok(()) };
        let temp_file = file.with_added_extension("new");
        std::fs::write(&temp_file, [&self.digest.encode()[..], &applied.to_bytes()].concat())?;
        Ok(std::fs::rename(temp_file, file)?)
    }

    fn snapshot(&mut self) -> state_machine::Result<Snapshot> {
        Ok(Box::new(io::Cursor::new(self.digest.encode())))
    }

    fn install(&mut self, applied: Applied, snapshot: &mut dyn Read) -> state_machine::Result<()> {
        let mut bytes = [0; 8];
        snapshot.read_exact(&mut bytes)?;
        (self.digest, self.applied) = (Digest::decode(&bytes), Some(applied));
        Ok(())
    }

    fn query(&self, _: &[u8]) -> state_machine::Result<Vec<u8>> {
        Ok(self.digest.encode())
    }

    fn removed(self: Box<Self>) {
        drop(self.file.map(std::fs::remove_file));
    }
}

/// Runs a node with state machines until it is killed. `path` is its configuration file.
fn run_embedded_node(path: PathBuf) {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let mut config = tidelog::config::Config::load(&path).expect("a configuration");
    config.joins = std::env::var_os("STATES_JOINS").is_some();
    let machines = tidelog::machines(move |name| {
        let file = name.log.as_str().starts_with("disk").then(|| path.with_extension(name.id.to_string()));
        LOGS.contains(&name.log.as_str()).then_some(DigestMachine {
            file,
            digest: Digest::default(),
            applied: None,
        })
    });
    tidelog::open_with(config, machines)
        .wait()
        .expect("the node starts")
        .ended()
        .wait()
        .expect("the node runs");
}

/// Starts this test binary as a node with state machines. If `joins` is set, the node joins the running cluster.
fn start_embedded(config: &Path, joins: bool) -> Process {
    let mut command = Command::new(std::env::current_exe().expect("the test binary"));
    command.args(["--exact", TEST_NAME, "--nocapture"]).env("STATES_NODE", config);
    command.envs(joins.then_some(("STATES_JOINS", "1")));
    node::spawn(command)
}

/// The expected digest of a log after each number of records.
struct Ledger(Mutex<Vec<Digest>>);

impl Ledger {
    fn last(&self) -> Digest {
        *self.0.lock().expect("no panic").last().expect("the ledger starts with the digest of no records")
    }

    /// Appends with one new writer, adds the new records to the ledger, and trims them from the log. `acked` holds the
    /// acknowledged records that are not in the ledger yet.
    fn run_job(&self, log: &Partition, job: u64, acked: &mut BTreeMap<Offset, String>) -> Result<(), Error> {
        let writer = log.writer().wait()?;
        for record in (0..3).map(|number| format!("job {job}, record {number}")) {
            acked.insert(writer.send(record.clone()).wait()?.wait()?.offsets.start, record);
        }
        drop(writer);
        for record in log.read(Offset(self.last().records.into())..).all().wait()? {
            assert!(acked.remove(&record.offset).is_none_or(|sent| sent == record.payload), "{record:?}");
            let next = self.last().with_record(&record.payload);
            self.0.lock().expect("no panic").push(next);
        }
        assert!(acked.is_empty(), "acknowledged records are lost: {acked:?}");
        log.trim(Offset(self.last().records.into())).wait().map(drop)
    }

    /// Checks that a state equals the ledger's digest for the same number of records, and is no older than `min_digest`.
    fn check(&self, subject: &str, state: &[u8], min_digest: Digest) {
        let state = Digest::decode(state);
        let expected =
            wait_for("the ledger", || self.0.lock().expect("no panic").get(state.records as usize).copied());
        assert!(
            state == expected && state.records >= min_digest.records,
            "{subject}: the state is {state:?}, but must be {expected:?} and no older than {min_digest:?}"
        );
    }
}

/// A log, and the thread that runs its writers. The thread ends when the ledger is dropped.
struct TestLog {
    name: &'static str,
    log: Partition,
    ledger: Arc<Ledger>,
    writers: JoinHandle<()>,
}

impl TestLog {
    fn create(cluster: &tidelog_client::Cluster, name: &'static str) -> TestLog {
        let log = cluster.create_log(name, LogOptions::until_trimmed()).wait().expect("a log");
        let log = log.partition(0).within(REQUEST_TIMEOUT);
        let ledger = Arc::new(Ledger(vec![Digest::default()].into()));
        let writer_log = log.clone();
        let weak_ledger = Arc::downgrade(&ledger);
        let writers = std::thread::spawn(move || {
            let mut acked = BTreeMap::new();
            for (job, ledger) in (0..).map_while(|job| Some((job, weak_ledger.upgrade()?))) {
                if let Err(error) = ledger.run_job(&writer_log, job, &mut acked) {
                    eprintln!("{name}: job {job}: {error}");
                }
                std::thread::park_timeout(Duration::from_millis(250));
            }
        });
        TestLog { name, log, ledger, writers }
    }
}

struct Harness {
    cluster: Cluster,
    /// The addresses of the initial members, which never leave.
    contact: String,
    nodes: BTreeMap<u64, Process>,
    logs: Vec<TestLog>,
    /// For each log, the minimum number of voters with a state machine that it must have now.
    min_copies: [usize; LOGS.len()],
    /// For each log, its current replication factor.
    replicas: [usize; LOGS.len()],
    /// The state of the random number generator.
    random: u64,
}

/// Every third node is a log-only node, which runs `tidelog serve` and has no state machines.
fn is_log_only(node: u64) -> bool {
    node.is_multiple_of(3)
}

impl Harness {
    fn random_below(&mut self, bound: usize) -> usize {
        self.random = tidelog_metadata::key_hash(&self.random.to_le_bytes());
        self.random as usize % bound
    }

    fn random_node(&mut self) -> u64 {
        let index = self.random_below(self.nodes.len());
        *self.nodes.keys().nth(index).expect("a node")
    }

    fn command(&self, line: &str) -> ProgramOutput {
        tidelog(&Vec::from_iter(line.split(' ').chain(["--cluster", &self.contact, "--output", "json"])))
    }

    /// Repeats a command until it succeeds.
    fn retry_until_ok(&self, line: &str) -> ProgramOutput {
        let is_done = |output: &ProgramOutput| {
            eprint!("{}", output.stderr);
            output.code == 0
        };
        wait_for(line, || Some(self.command(line)).filter(is_done))
    }

    fn start(&mut self, node: u64) {
        let config = &self.cluster.paths(node).config;
        // Nodes 1 to 3 are the initial members, and later nodes join.
        let process = match (is_log_only(node), node > 3) {
            (true, true) => node::serve(config, &["--join", &self.contact]),
            (true, false) => node::serve(config, &[]),
            (false, joins) => start_embedded(config, joins),
        };
        self.nodes.insert(node, process);
    }

    /// Adds a node. If there are six nodes already, the oldest node that is not an initial member is removed first. At
    /// least three nodes with state machines remain.
    fn add_node(&mut self) {
        if let Some(&node) = self.nodes.keys().nth(3).filter(|_| self.nodes.len() == 6) {
            self.retry_until_ok(&format!("node remove {node} --timeout 20s"));
            self.nodes.remove(&node);
            std::fs::remove_dir_all(&self.cluster.paths(node).data).expect("its directory");
        }
        let node = self.cluster.prepare_joining_node();
        self.start(node);
        self.retry_until_ok(&format!(
            "node add {node} --address {} --timeout 20s",
            self.cluster.address(node)
        ));
    }

    /// Drains a node, which moves its replicas to other nodes, and then undrains it. The drain may time out, because it
    /// cannot finish while only log-only nodes could take the replicas. Some drains are interrupted by a kill.
    fn drain(&mut self) {
        let node = self.random_node();
        if self.random_below(2) == 0 {
            self.command(&format!("node drain {node} --timeout 300ms"));
            self.kill();
        }
        self.command(&format!("node drain {node} --timeout 5s"));
        self.retry_until_ok(&format!("node undrain {node}"));
    }

    fn change_replication_factors(&mut self) {
        for (i, name) in LOGS.iter().enumerate() {
            let replicas = [1, 1, 2, 3][self.random_below(4)];
            (self.replicas[i], self.min_copies[i]) = (replicas, self.min_copies[i].min(replicas));
            self.retry_until_ok(&format!("log alter {name} --replicas {replicas}"));
        }
    }

    /// Kills one or two nodes, and restarts them after up to five seconds.
    fn kill(&mut self) {
        let mut nodes = vec![self.random_node(), self.random_node()];
        nodes.dedup();
        nodes.iter().for_each(|node| drop(self.nodes.remove(node)));
        std::thread::park_timeout(Duration::from_millis(self.random_below(5000) as u64));
        nodes.into_iter().for_each(|node| self.start(node));
    }

    /// Takes a backup, and restores it into a new node.
    fn back_up(&mut self) {
        let backup_dir = self.cluster.paths(1).data.with_file_name("backup").display().to_string();
        let digests_before = Vec::from_iter(self.logs.iter().map(|it| it.ledger.last()));
        self.retry_until_ok(&format!("backup create --to {backup_dir}"));
        let new_cluster =
            Cluster::prepare(&ClusterSpec { name: "restored", nodes: 1, ..ClusterSpec::default() });
        let _node = start_embedded(&new_cluster.paths(1).config, false);
        new_cluster.wait_serving();
        new_cluster.run_ok(&["restore", "--from", &backup_dir]);
        let restored = tidelog_client::connect([new_cluster.cluster_addresses().as_str()]).expect("a client");
        for (TestLog { name, ledger, .. }, min_digest) in self.logs.iter().zip(digests_before) {
            let log = restored.open_log(name).wait().expect("the log").partition(0);
            let state = log.query("", ConsistencyLevel::Linearizable).wait().expect("a state");
            ledger.check(&format!("the restored {name}"), &state, min_digest);
        }
    }

    /// Checks that every log accepts records and still has its copies of the state, and that each copy matches the
    /// ledger.
    fn check(&mut self) {
        for (i, TestLog { name, log, ledger, writers }) in self.logs.iter().enumerate() {
            let digest_before = ledger.last();
            let states = wait_for(&format!("the states of {name}"), || {
                let partition_info = self.retry_until_ok(&format!("partition list {name}")).json().pop()?;
                let voters = partition_info["voters"].as_array()?.iter().filter_map(|node| node.as_u64());
                let query_state = |node| {
                    log.at(Target::Node(NodeId(node)))
                        .within(REQUEST_TIMEOUT / 5)
                        .query("", ConsistencyLevel::Linearizable)
                };
                let states = voters
                    .filter(|node| !is_log_only(*node))
                    .map(|node| Some((node, query_state(node).wait().ok()?)));
                states.collect::<Option<Vec<_>>>()
            });
            assert!(
                states.len() >= self.min_copies[i],
                "{name} must have at least {} copies of its state, but has: {states:?}",
                self.min_copies[i]
            );
            self.min_copies[i] = states.len().min(self.replicas[i]);
            states.iter().for_each(|(node, state)| {
                ledger.check(&format!("{name} on node {node}"), state, digest_before)
            });
            wait_for(&format!("a new record of {name}"), || {
                assert!(!writers.is_finished(), "the writers of {name} have failed");
                (ledger.last() != digest_before).then_some(())
            });
        }
        self.nodes
            .iter_mut()
            .for_each(|(node, process)| assert!(process.exit_status().is_none(), "node {node} has exited"));
    }
}

#[test]
fn every_state_matches_its_ledger() {
    if let Some(config) = std::env::var_os("STATES_NODE") {
        return run_embedded_node(config.into());
    }
    let env_number =
        |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let duration = Duration::from_secs(env_number("STATES_SECONDS", 60));
    let random = env_number("STATES_SEED", 1);
    let extra_config =
        format!("{STABLE_LEADER_CONFIG}[io]\nspin = \"0s\"\n[retention]\nfollower_bytes = \"0B\"\n");
    let test_hooks = &format!("{STABLE_LEADER_HOOKS},snapshot.interval=2s");
    let mut cluster =
        Cluster::prepare(&ClusterSpec { extra_config: &extra_config, test_hooks, ..ClusterSpec::default() });
    cluster.extend_timeout(duration);
    // Of the three initial members, nodes 1 and 2 have state machines.
    let contact = cluster.cluster_addresses();
    let min_copies = [2; LOGS.len()];
    let replicas = [3; LOGS.len()];
    let mut harness =
        Harness { cluster, contact, nodes: BTreeMap::new(), logs: Vec::new(), min_copies, replicas, random };
    (1..=3).for_each(|node| harness.start(node));
    harness.cluster.wait_serving();
    let client = tidelog_client::connect(harness.contact.split(',')).expect("a client");
    harness.logs.extend(LOGS.map(|name| TestLog::create(&client, name)));
    harness.check();

    let deadline = Deadline::after(duration);
    for round in (1..).take_while(|_| !deadline.has_passed()) {
        let mut steps = vec![
            Harness::add_node,
            Harness::drain,
            Harness::change_replication_factors,
            Harness::kill,
            Harness::back_up,
        ];
        while !steps.is_empty() {
            steps.swap_remove(harness.random_below(steps.len()))(&mut harness);
            harness.check();
        }
        let nodes = harness.nodes.keys();
        let records = harness.logs.iter().map(|it| it.ledger.last().records).sum::<u32>();
        // Write directly, because the test harness captures the output of print macros.
        writeln!(
            io::stderr(),
            "round {round}: nodes {nodes:?}, copies {:?}, {records} records",
            harness.min_copies
        )
        .expect("stderr");
    }
}
