//! Nodes with and without state machines go through adds, removals, drains, changes of the replication factor, backups and
//! kills. Short-lived writers append meanwhile, and the logs are trimmed to their ends. Every state must equal its ledger.
//!
//! `STATES_SECONDS` is the length, and `STATES_SEED` decides the steps. A node with state machines is this program itself.

use crate::clock::{Deadline, wait_for};
use crate::cluster::{Cluster, STEADY, Shape};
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
use tidelog_client::{Error, Level, LogOptions, Offset, Partition};
use tidelog_types::NodeId;

const TEST: &str = "states::every_state_equals_its_ledger";
const LOGS: [&str; 4] = ["disk-a", "disk-b", "memory-a", "memory-b"];
const REQUEST: Duration = Duration::from_secs(10);

/// The number of records, and a checksum over all of them.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
struct Digest(u32, u32);

impl Digest {
    fn with(self, record: &[u8]) -> Digest {
        Digest(self.0 + 1, crc32c::crc32c_append(self.1, record))
    }

    fn encode(self) -> Vec<u8> {
        [self.0, self.1].map(u32::to_le_bytes).concat()
    }

    fn decode(bytes: &[u8]) -> Digest {
        Digest(tidelog_types::u32_at(bytes, 0), tidelog_types::u32_at(bytes, 4))
    }
}

/// A digest in memory, or in a file that only a flush writes.
struct Machine {
    file: Option<PathBuf>,
    digest: Digest,
    at: Option<Applied>,
}

impl StateMachine for Machine {
    fn open(&mut self) -> state_machine::Result<Stored> {
        let Some(file) = &self.file else { return Ok(Stored::InMemory) };
        if file.exists() {
            let bytes = std::fs::read(file)?;
            (self.digest, self.at) = (Digest::decode(&bytes), Some(Applied::from_bytes(&bytes[8..])?));
        }
        Ok(self.at.map_or(Stored::Empty, Stored::At))
    }

    fn apply(&mut self, batch: &[Entry<'_>], _: &mut Results) -> state_machine::Result<()> {
        for entry in batch {
            (self.digest, self.at) = (entry.records().fold(self.digest, Digest::with), Some(entry.applied()));
        }
        Ok(())
    }

    /// No sync is needed, because only processes are killed.
    fn flush(&mut self) -> state_machine::Result<()> {
        let (Some(file), Some(at)) = (&self.file, self.at) else { return Ok(()) };
        let new = file.with_added_extension("new");
        std::fs::write(&new, [&self.digest.encode()[..], &at.to_bytes()].concat())?;
        Ok(std::fs::rename(new, file)?)
    }

    fn snapshot(&mut self) -> io::Result<Snapshot> {
        Ok(Box::new(io::Cursor::new(self.digest.encode())))
    }

    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> state_machine::Result<()> {
        let mut bytes = [0; 8];
        snapshot.read_exact(&mut bytes)?;
        (self.digest, self.at) = (Digest::decode(&bytes), Some(at));
        Ok(())
    }

    fn query(&self, _: &[u8], answer: &mut Vec<u8>) -> bool {
        answer.extend(self.digest.encode());
        true
    }

    fn removed(self: Box<Self>) {
        drop(self.file.map(std::fs::remove_file));
    }
}

/// Runs a node with state machines until it is killed.
fn embed(path: PathBuf) {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let mut config = tidelog::config::Config::load(&path).expect("a configuration");
    config.joins = std::env::var_os("STATES_JOINS").is_some();
    let machines = tidelog::machines(move |name| {
        let file = name.log.as_str().starts_with("disk").then(|| path.with_extension(name.id.to_string()));
        LOGS.contains(&name.log.as_str()).then_some(Machine { file, digest: Digest::default(), at: None })
    });
    tidelog_net::open_with(config, machines).expect("the node starts").join().expect("the node runs");
}

fn start_embedded(config: &Path, joins: bool) -> Process {
    let mut command = Command::new(std::env::current_exe().expect("this program"));
    command.args(["--exact", TEST, "--nocapture"]).env("STATES_NODE", config);
    command.envs(joins.then_some(("STATES_JOINS", "1")));
    node::spawn(command)
}

/// The digest of a log after each number of records.
struct Ledger(Mutex<Vec<Digest>>);

impl Ledger {
    fn last(&self) -> Digest {
        *self.0.lock().expect("no panic").last().expect("the empty digest")
    }

    /// Lets one writer append, enters the new records, and trims them. `acked` has the records that are not entered yet.
    fn run_job(&self, log: &Partition, job: u64, acked: &mut BTreeMap<Offset, String>) -> Result<(), Error> {
        let mut writer = log.writer().wait()?;
        for record in (0..3).map(|number| format!("job {job}, record {number}")) {
            acked.insert(writer.send(record.clone()).wait()?.wait()?.offsets.start, record);
        }
        drop(writer);
        for record in log.read(Offset(self.last().0.into())..).all().wait()? {
            assert!(acked.remove(&record.offset).is_none_or(|sent| sent == record.payload), "{record:?}");
            let next = self.last().with(&record.payload);
            self.0.lock().expect("no panic").push(next);
        }
        assert!(acked.is_empty(), "acknowledged records are lost: {acked:?}");
        log.trim(Offset(self.last().0.into())).wait().map(drop)
    }

    /// Checks that a state is one of the ledger, and no older than `least`.
    fn check(&self, subject: &str, state: &[u8], least: Digest) {
        let state = Digest::decode(state);
        let entered =
            wait_for("the ledger", || self.0.lock().expect("no panic").get(state.0 as usize).copied());
        assert!(
            state == entered && state.0 >= least.0,
            "{subject}: {state:?}, not {entered:?} after {least:?}"
        );
    }
}

/// A log, and the thread of its writers, which ends with the ledger.
struct Written {
    name: &'static str,
    log: Partition,
    ledger: Arc<Ledger>,
    writers: JoinHandle<()>,
}

impl Written {
    fn create(cluster: &tidelog_client::Cluster, name: &'static str) -> Written {
        let log = cluster.create_log(name, LogOptions::until_trimmed()).wait().expect("a log");
        let (log, ledger) =
            (log.partition(0).within(REQUEST), Arc::new(Ledger(vec![Digest::default()].into())));
        let (own, shared) = (log.clone(), Arc::downgrade(&ledger));
        let writers = std::thread::spawn(move || {
            let mut acked = BTreeMap::new();
            for (job, ledger) in (0..).map_while(|job| Some((job, shared.upgrade()?))) {
                if let Err(error) = ledger.run_job(&own, job, &mut acked) {
                    eprintln!("{name}: job {job}: {error}");
                }
                std::thread::park_timeout(Duration::from_millis(250));
            }
        });
        Written { name, log, ledger, writers }
    }
}

struct Trial {
    cluster: Cluster,
    /// The addresses of the initial members, which never leave.
    contact: String,
    nodes: BTreeMap<u64, Process>,
    logs: Vec<Written>,
    /// The fewest voters with a state machine that each log may have now.
    copies: [usize; LOGS.len()],
    replicas: [usize; LOGS.len()],
    random: u64,
}

/// Every third node is `tidelog serve`.
fn is_plain(node: u64) -> bool {
    node.is_multiple_of(3)
}

impl Trial {
    fn below(&mut self, bound: usize) -> usize {
        self.random = tidelog_metadata::key_hash(&self.random.to_le_bytes());
        self.random as usize % bound
    }

    fn draw_node(&mut self) -> u64 {
        let at = self.below(self.nodes.len());
        *self.nodes.keys().nth(at).expect("a node")
    }

    fn command(&self, words: &str) -> ProgramOutput {
        tidelog(&Vec::from_iter(words.split(' ').chain(["--cluster", &self.contact, "--output", "json"])))
    }

    /// Repeats a command until it succeeds.
    fn insist(&self, words: &str) -> ProgramOutput {
        let is_done = |said: &ProgramOutput| {
            eprint!("{}", said.stderr);
            said.code == 0
        };
        wait_for(words, || Some(self.command(words)).filter(is_done))
    }

    fn start(&mut self, node: u64) {
        let config = &self.cluster.place(node).config;
        let process = match (is_plain(node), node > 3) {
            (true, true) => node::serve(config, &["--join", &self.contact]),
            (true, false) => node::serve(config, &[]),
            (false, joins) => start_embedded(config, joins),
        };
        self.nodes.insert(node, process);
    }

    /// Adds a node. Of six nodes one leaves first, and at least three with state machines stay.
    fn add(&mut self) {
        if let Some(&node) = self.nodes.keys().nth(3).filter(|_| self.nodes.len() == 6) {
            self.insist(&format!("member remove {node} --timeout 20s"));
            self.nodes.remove(&node);
            std::fs::remove_dir_all(&self.cluster.place(node).data).expect("its directory");
        }
        let node = self.cluster.prepare_joined_node();
        self.start(node);
        self.insist(&format!("member add {node} --address {} --timeout 20s", self.cluster.address(node)));
    }

    /// A drain cannot end while only plain nodes could take the states. A node is killed in the middle of some.
    fn drain(&mut self) {
        let node = self.draw_node();
        if self.below(2) == 0 {
            self.command(&format!("node drain {node} --timeout 300ms"));
            self.kill();
        }
        self.command(&format!("node drain {node} --timeout 5s"));
        self.insist(&format!("node undrain {node}"));
    }

    fn alter(&mut self) {
        for (at, name) in LOGS.iter().enumerate() {
            let replicas = [1, 1, 2, 3][self.below(4)];
            (self.replicas[at], self.copies[at]) = (replicas, self.copies[at].min(replicas));
            self.insist(&format!("log alter {name} --replicas {replicas}"));
        }
    }

    /// One or two nodes are down for up to five seconds.
    fn kill(&mut self) {
        let mut nodes = vec![self.draw_node(), self.draw_node()];
        nodes.dedup();
        nodes.iter().for_each(|node| drop(self.nodes.remove(node)));
        std::thread::park_timeout(Duration::from_millis(self.below(5000) as u64));
        nodes.into_iter().for_each(|node| self.start(node));
    }

    /// Takes a backup, and restores it into a new node.
    fn back_up(&mut self) {
        let place = self.cluster.place(1).data.with_file_name("backup").display().to_string();
        let least = Vec::from_iter(self.logs.iter().map(|it| it.ledger.last()));
        self.insist(&format!("backup create --to {place}"));
        let new = Cluster::prepare(&Shape { name: "restored", nodes: 1, ..Shape::default() });
        let _node = start_embedded(&new.place(1).config, false);
        new.wait_served();
        new.done(&["restore", "--from", &place]);
        let restored = tidelog_client::connect([new.contact().as_str()]).expect("a client");
        for (Written { name, ledger, .. }, least) in self.logs.iter().zip(least) {
            let log = restored.open_log(name).wait().expect("the log").partition(0);
            let state = log.query("", Level::Linearizable).wait().expect("a state");
            ledger.check(&format!("the restored {name}"), &state, least);
        }
    }

    /// Checks that every log takes records, has kept its copies, and that each copy equals the ledger.
    fn check(&mut self) {
        for (at, Written { name, log, ledger, writers }) in self.logs.iter().enumerate() {
            let least = ledger.last();
            let states = wait_for(&format!("the states of {name}"), || {
                let listed = self.insist(&format!("partition list --log {name}")).json().pop()?;
                let voters = listed["voters"].as_array()?.iter().filter_map(|node| node.as_u64());
                let ask = |node| {
                    log.at(Target::Node(NodeId(node))).within(REQUEST / 5).query("", Level::Linearizable)
                };
                let states =
                    voters.filter(|node| !is_plain(*node)).map(|node| Some((node, ask(node).wait().ok()?)));
                states.collect::<Option<Vec<_>>>()
            });
            assert!(states.len() >= self.copies[at], "{name} had {} copies: {states:?}", self.copies[at]);
            self.copies[at] = states.len().min(self.replicas[at]);
            states
                .iter()
                .for_each(|(node, state)| ledger.check(&format!("{name} on node {node}"), state, least));
            wait_for(&format!("a new record of {name}"), || {
                assert!(!writers.is_finished(), "the writers of {name} have failed");
                (ledger.last() != least).then_some(())
            });
        }
        self.nodes
            .iter_mut()
            .for_each(|(node, process)| assert!(process.ended().is_none(), "node {node} has ended"));
    }
}

#[test]
fn every_state_equals_its_ledger() {
    if let Some(config) = std::env::var_os("STATES_NODE") {
        return embed(config.into());
    }
    let number = |name, usual| std::env::var(name).map_or(usual, |text| text.parse().expect("a number"));
    let (length, random) = (Duration::from_secs(number("STATES_SECONDS", 60)), number("STATES_SEED", 1));
    let extra = format!(
        "{STEADY}[io]\nspin = \"0s\"\n[retention]\nfollower_bytes = \"0B\"\n[snapshot]\ninterval = \"2s\"\n"
    );
    let mut cluster = Cluster::prepare(&Shape { extra: &extra, ..Shape::default() });
    cluster.allow(length);
    let (contact, copies, replicas) = (cluster.contact(), [2; LOGS.len()], [3; LOGS.len()]);
    let mut trial =
        Trial { cluster, contact, nodes: BTreeMap::new(), logs: Vec::new(), copies, replicas, random };
    (1..=3).for_each(|node| trial.start(node));
    trial.cluster.wait_served();
    let client = tidelog_client::connect(trial.contact.split(',')).expect("a client");
    trial.logs.extend(LOGS.map(|name| Written::create(&client, name)));
    trial.check();

    let end = Deadline::after(length);
    for round in (1..).take_while(|_| !end.is_over()) {
        let mut steps = vec![Trial::add, Trial::drain, Trial::alter, Trial::kill, Trial::back_up];
        while !steps.is_empty() {
            steps.swap_remove(trial.below(steps.len()))(&mut trial);
            trial.check();
        }
        let (nodes, records) =
            (trial.nodes.keys(), trial.logs.iter().map(|it| it.ledger.last().0).sum::<u32>());
        // The harness holds back the output of print macros.
        writeln!(
            io::stderr(),
            "round {round}: nodes {nodes:?}, copies {:?}, {records} records",
            trial.copies
        )
        .expect("stderr");
    }
}
