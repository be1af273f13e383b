//! [`simulate`]: three nodes with the program's state machine, under load and faults.
//!
//! A run has rounds. Each round draws a fault and a node, lets the load go on for a while, and mends the fault. A round that
//! destroys data lasts until the node has everything again, so the cluster never loses more than it can.

use crate::cluster::{TestCluster, ready};
use crate::files::{self, Files, Image};
use crate::ledger::{Ledger, RunState, WatchedMachine, lock};
use crate::spares::Spares;
use std::collections::BTreeMap;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tidelog::embedded::RecoveryReason;
use tidelog::{Appended, EngineError, NodeId, Partition, PartitionId, Pending, StateMachine};
use tidelog_sim::Random;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const PARTITION: PartitionId = PartitionId(0);
const ROUNDS: usize = 16;
const IN_FLIGHT_MAX: usize = 8;
/// The longest simulated time between two appends.
const PAUSE_MAX_MS: u64 = 60;
/// The simulated time that a cluster without faults has to bring all replicas to the same state.
const CALM: Duration = Duration::from_secs(120);
/// Snapshots are frequent, and a node that was away for a second needs one.
const SETTINGS: [(&str, &str); 2] = [("snapshot.every", "1MiB"), ("retention.follower_bytes", "0B")];

/// A state machine under test, with its workload.
pub trait Subject: Send + Sync + 'static {
    /// The program's state machine.
    type Machine: StateMachine;

    /// Makes the state machine of a node that starts. A state on disk keeps all of its files below `dir`, which exists.
    fn machine(&self, dir: &Path) -> Self::Machine;

    /// Draws the next record to append. The state should stay small, because it is described after every batch.
    fn record(&self, random: &mut Random) -> Vec<u8>;

    /// Describes the whole state, with one line for each item. Equal states must get equal text.
    fn describe(&self, machine: &Self::Machine) -> String;

    /// Checks the state of each replica at the end of a run. `records` are all that were committed, in their order.
    /// Only this check finds a mistake that all replicas make alike, such as leaving out a record.
    ///
    /// # Errors
    /// A sentence that says what is wrong.
    fn check(&self, machine: &Self::Machine, records: &[&[u8]]) -> Result<(), String> {
        let _ = (machine, records);
        Ok(())
    }
}

/// The totals of the runs that have passed.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Report {
    /// Committed records.
    pub records: u64,
    /// States that were compared with an earlier one.
    pub states_compared: u64,
    /// Snapshots that were installed.
    pub installs: u64,
    /// The number of faults of each kind.
    pub faults: BTreeMap<&'static str, u64>,
}

/// A run that has failed. The same seed repeats it, as far as the state machine is deterministic.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failure {
    /// The seed of the run.
    pub seed: u64,
    /// The fault, in words.
    pub what: String,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "seed {}: {}", self.seed, self.what)
    }
}

/// A test that returns or unwraps the failure prints its lines as they are.
impl std::fmt::Debug for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}

/// Runs a simulated cluster with this state machine once for each seed. A run has up to 2,000 records and 16 faults: kills,
/// power cuts with torn writes, partitions, clocks that drift and jump, a damaged WAL, a lost state, and a replaced node.
///
/// Each state that a replica applies, installs or opens must equal every other state with the same records. Results must be
/// equal too, every acknowledged record must be in the log, and a flush must survive a power cut. Snapshots are read
/// after further entries, and installed as a restore does it. Some appends have several records.
///
/// The files of a state on disk are real, in a temporary directory. A node may crash before any system call that changes
/// one. A power cut then sets each file back to its last `fsync`, or leaves it as it is. The model does not lose names, tear
/// a file within itself, or see syncs by `O_SYNC` or io_uring. The power never fails inside a call, so a rename before its sync passes.
///
/// # Errors
/// The first run that fails. Also if the kernel does not let the system calls be watched (seccomp, Linux 5.5).
///
/// # Examples
/// ```
/// # mod doc { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/doc/counter.rs")); }
/// # use doc::Counter;
/// use tidelog_testing::{Random, Subject, simulate};
///
/// struct Counting;
///
/// impl Subject for Counting {
///     type Machine = Counter;
///     fn machine(&self, _: &std::path::Path) -> Counter {
///         Counter(0)
///     }
///     fn record(&self, random: &mut Random) -> Vec<u8> {
///         format!("order {}", random.below(100)).into()
///     }
///     fn describe(&self, counter: &Counter) -> String {
///         format!("{} orders", counter.0)
///     }
/// }
///
/// let report = simulate(Counting, 0..1)?;
/// assert!(report.states_compared > 0);
/// # Ok::<(), tidelog_testing::Failure>(())
/// ```
pub fn simulate<S: Subject>(subject: S, seeds: impl IntoIterator<Item = u64>) -> Result<Report, Failure> {
    let shared = Arc::new(RunState {
        subject,
        ledger: Mutex::default(),
        files: Mutex::default(),
        spares: Mutex::default(),
    });
    let mut report = Report::default();
    for seed in seeds {
        let fail = |what| Failure { seed, what };
        let root =
            tempfile::tempdir().map_err(|error| fail(format!("there is no temporary directory: {error}")))?;
        (*lock(&shared.files), *lock(&shared.ledger)) = (Files::new(root.path()), Ledger::default());
        let run = || {
            *lock(&shared.spares) = Some(Spares::new(&shared));
            let verdict = Run::new(seed, &shared, &mut report).play();
            *lock(&shared.spares) = None;
            verdict
        };
        let watched = tidelog_io::testing::watch_file_calls(run, |call| lock(&shared.files).see(call));
        watched
            .map_err(|error| fail(format!("this host does not let system calls be watched: {error}")))?
            .map_err(fail)?;
    }
    Ok(report)
}

type Verdict = Result<(), String>;
/// The state machine of each node, while the node has it.
type Machines<M> = Arc<Mutex<BTreeMap<NodeId, Weak<Mutex<M>>>>>;

struct Run<'a, S: Subject> {
    shared: &'a RunState<S>,
    report: &'a mut Report,
    machines: Machines<S::Machine>,
    cluster: TestCluster,
    log: Partition,
    random: Random,
    /// The time of the next append. `None` while there is no load.
    append_at: Option<u64>,
    in_flight: Vec<(Vec<Vec<u8>>, Pending<Appended>)>,
    acknowledged: Vec<(Vec<Vec<u8>>, Appended)>,
    /// The only node whose WAL gets damage. It may find that much later, and then refuse to start.
    damaged: NodeId,
}

impl<'a, S: Subject> Run<'a, S> {
    fn new(seed: u64, shared: &'a Arc<RunState<S>>, report: &'a mut Report) -> Run<'a, S> {
        let machines = Machines::default();
        let (all, parts) = (Arc::clone(&machines), Arc::clone(shared));
        let cluster = TestCluster::with(seed, NODES.len() as u64, &SETTINGS, move |node| {
            let (all, shared) = (Arc::clone(&all), Arc::clone(&parts));
            tidelog::machines(move |_| {
                let watched = WatchedMachine::new(node, &shared);
                lock(&all).insert(node, Arc::downgrade(&watched.machine));
                Some(watched)
            })
        });
        let (log, random) = (cluster.client().partition_by_id(PARTITION), Random::new(seed));
        let ((in_flight, acknowledged), damaged) = (Default::default(), NODES[seed as usize % NODES.len()]);
        Run {
            shared,
            report,
            machines,
            cluster,
            log,
            random,
            append_at: Some(0),
            in_flight,
            acknowledged,
            damaged,
        }
    }

    fn play(mut self) -> Verdict {
        self.settle()?;
        let mut deck = Vec::new();
        for _ in 0..ROUNDS {
            self.pass(1_000)?;
            self.round(&mut deck)?;
        }
        self.append_at = None;
        self.until(CALM, |run| run.in_flight.is_empty())?;
        self.settle()?;
        self.judge()
    }

    fn count(&mut self, fault: &'static str) {
        *self.report.faults.entry(fault).or_default() += 1;
    }

    /// Draws a fault from `deck` and does not put it back, so that each run has every kind.
    fn round(&mut self, deck: &mut Vec<u8>) -> Verdict {
        if deck.is_empty() {
            deck.extend(0..12);
        }
        let node = NODES[self.random.below(3) as usize];
        match deck.swap_remove(self.random.below(deck.len() as u64) as usize) {
            0..=1 => self.crash_and_start(&[node], false),
            2..=4 => self.crash_and_start(&[node], true),
            5 => self.crash_and_start(&NODES, true),
            6..=7 => {
                self.count("partitions");
                self.cluster.isolate(node);
                self.pass(3_000)?;
                self.cluster.heal();
                Ok(())
            }
            8 => {
                self.count("clocks that drift and jump");
                self.cluster.world.set_drift(node.0, self.random.below(20_000) as i64 - 10_000);
                self.cluster.world.jump_wall(node.0, self.random.below(20_000) as i64 - 10_000);
                Ok(())
            }
            9 => self.destroy(self.damaged, Self::damage),
            10 => self.destroy(node, Self::lose_state),
            _ => self.destroy(node, Self::replace),
        }
    }

    fn crash_and_start(&mut self, nodes: &[NodeId], loses_power: bool) -> Verdict {
        nodes.iter().try_for_each(|node| self.crash(*node, loses_power))?;
        self.pass(3_000)?;
        nodes.iter().for_each(|node| self.cluster.start(*node));
        self.pass(0)
    }

    /// Ends a node, if possible before one of the next system calls of its state machine.
    fn crash(&mut self, node: NodeId, loses_power: bool) -> Verdict {
        let shared = self.shared;
        lock(&shared.files).armed = Some((node, self.random.below(24)));
        self.until(Duration::from_millis(200), |_| lock(&shared.files).struck.is_some())?;
        let mut files = lock(&shared.files);
        let (mut image, call) = files.struck.take().unwrap_or_else(|| (files.image(node), ""));
        files.armed = None;
        drop(files);
        self.count(if loses_power { "power cuts" } else { "kills" });
        let mut last_end = format!("after {}", if loses_power { "a power cut" } else { "a kill" });
        if !call.is_empty() {
            self.count("crashes within a call");
            last_end += &format!(" within `{call}`");
        }
        if loses_power {
            self.cluster.cut_power(node);
            for (present, synced) in image.values_mut() {
                if self.random.below(4) == 0 {
                    synced.clone_from(present)
                } else {
                    present.clone_from(synced)
                }
            }
        } else {
            self.cluster.kill(node);
        }
        self.leave(node, image, last_end)
    }

    /// Gives a node that is down these files.
    fn leave(&mut self, node: NodeId, image: Image, last_end: String) -> Verdict {
        let mut ledger = lock(&self.shared.ledger);
        (ledger.machine_record(node).end, ledger.machine_record(node).last_end) = (None, last_end);
        drop(ledger);
        let dir = lock(&self.shared.files).dir(node);
        let restored = files::restore(&dir, &image).and_then(|()| {
            image
                .into_iter()
                .try_for_each(|(path, (_, synced))| lock(&self.shared.files).note_synced(&path, synced))
        });
        restored.map_err(|error| format!("{} cannot be written: {error}", dir.display()))
    }

    /// Lets `harm` destroy data of a node while all others have everything, and waits until the node has it again.
    fn destroy(&mut self, node: NodeId, harm: fn(&mut Self, NodeId) -> Verdict) -> Verdict {
        self.settle()?;
        self.crash(node, true)?;
        self.pass(2_000)?;
        harm(self, node)?;
        self.cluster.start(node);
        self.settle()
    }

    fn damage(&mut self, node: NodeId) -> Verdict {
        self.count("damaged files");
        let mut files = self.cluster.world.files(node.0);
        let has_data = |path: &str| [".snap", ".wal", ".sorted"].iter().any(|end| path.ends_with(end));
        files.retain(|(path, _)| has_data(path) && !path.contains("free-"));
        if let Some((path, bytes)) = self.random.pick(&files) {
            self.cluster.world.flip(node.0, path, self.random.below((*bytes).min(256 << 10)));
        }
        Ok(())
    }

    fn lose_state(&mut self, node: NodeId) -> Verdict {
        self.count("lost states");
        lock(&self.shared.ledger).machine_record(node).flushed = 0;
        self.leave(node, Image::new(), "after the loss of its files".into())
    }

    /// Replaces a node that is down. Half of them keep their state.
    fn replace(&mut self, node: NodeId) -> Verdict {
        self.count("replaced nodes");
        if self.random.coin() {
            self.lose_state(node)?;
        }
        let (mut replacement, mut outcome) = (self.cluster.begin_replacement(node), None);
        self.until(CALM, |_| {
            outcome = ready(Pin::new(&mut replacement));
            outcome.is_some()
        })?;
        outcome
            .and_then(Result::ok)
            .map(drop)
            .ok_or_else(|| self.stuck(&format!("node {node} is not replaced")))
    }

    /// Runs the cluster for a random time up to `ms_max`, and now and then trims the log and makes a node store its state.
    fn pass(&mut self, ms_max: u64) -> Verdict {
        for _ in 0..2 {
            let time = Duration::from_millis(self.random.below(ms_max / 2 + 1));
            self.until(time, |_| false)?;
            if let Some((_, last)) = self.acknowledged.last().filter(|_| self.random.coin()) {
                drop(self.log.trim(last.offsets.end));
            }
            for node in NODES.into_iter().filter(|node| self.cluster.is_up(*node) && self.random.coin()) {
                drop(self.cluster.replica(node, PARTITION).snapshot());
            }
        }
        Ok(())
    }

    /// Waits until every replica has applied an entry that was committed after this call.
    fn settle(&mut self) -> Verdict {
        let append_at = self.append_at.take();
        let before = self.acknowledged.len();
        let has_settled = self.until(CALM, |run| {
            if run.in_flight.is_empty() && run.acknowledged.len() == before {
                run.append();
            }
            let mut ledger = lock(&run.shared.ledger);
            let end = Some(ledger.records.len() as u64);
            run.in_flight.is_empty() && NODES.into_iter().all(|node| ledger.machine_record(node).end == end)
        })?;
        self.append_at = append_at;
        if has_settled { Ok(()) } else { Err(self.stuck("the replicas do not reach the same entry")) }
    }

    fn stuck(&self, what: &str) -> String {
        let mut ledger = lock(&self.shared.ledger);
        let held = NODES
            .map(|node| ledger.machine_record(node).end.map_or("no state".into(), |end| end.to_string()))
            .join(", ");
        let (seconds, records) = (CALM.as_secs(), ledger.records.len());
        format!("{what} within {seconds} simulated seconds. Of {records} records, the nodes hold: {held}")
    }

    /// Runs the cluster and the load until `is_done`, or for `time_max`. Returns whether it is done.
    fn until(
        &mut self,
        time_max: Duration,
        mut is_done: impl FnMut(&mut Self) -> bool,
    ) -> Result<bool, String> {
        let limit = self.cluster.after(time_max);
        while !is_done(self) {
            let now = self.cluster.world.now();
            if now >= limit {
                return Ok(false);
            } else if self.append_at.is_some_and(|at| at <= now) {
                self.append_at =
                    Some(self.cluster.after(Duration::from_millis(self.random.below(PAUSE_MAX_MS))));
                (0..=self.random.below(4) / 3 * 3).for_each(|_| self.append());
            }
            self.cluster.step(self.append_at.map_or(limit, |at| at.min(limit)));
            self.observe()?;
        }
        Ok(true)
    }

    fn append(&mut self) {
        if self.in_flight.len() < IN_FLIGHT_MAX {
            let count = if self.random.below(8) == 0 { 3 } else { 1 };
            let records = Vec::from_iter((0..count).map(|_| self.shared.subject.record(&mut self.random)));
            self.in_flight.push((records.clone(), self.log.append(tidelog::Batch::from_iter(records))));
        }
    }

    /// Takes the answers to appends, and looks for violations and for nodes that have ended.
    fn observe(&mut self) -> Verdict {
        self.in_flight.retain_mut(|(record, append)| {
            let Some(answer) = ready(Pin::new(append)) else { return true };
            self.acknowledged.extend(answer.ok().map(|done| (std::mem::take(record), done)));
            false
        });
        lock(&self.shared.ledger).violation.take().map_or(Ok(()), Err)?;
        for node in NODES {
            match self.cluster.failure(node) {
                None => {}
                Some(EngineError::Recovery { reason, .. })
                    if node == self.damaged && *reason != RecoveryReason::StateMachine =>
                {
                    self.replace(node)?;
                }
                Some(error) => return Err(format!("node {node} has ended: {error}")),
            }
        }
        Ok(())
    }

    /// Compares the acknowledgements with the log, and lets the subject check the replicas.
    fn judge(self) -> Verdict {
        let ledger = std::mem::take(&mut *lock(&self.shared.ledger));
        let all = self
            .acknowledged
            .iter()
            .flat_map(|(records, done)| records.iter().zip(done.offsets).map(move |it| (it, done)));
        for ((record, offset), done) in all {
            let logged = ledger.records.get(offset.0 as usize);
            let fits = |result: &Option<Vec<u8>>| {
                done.result.as_deref().ok().is_none_or(|it| Some(it) == result.as_deref())
            };
            if !logged.is_some_and(|(known, result, _)| known == record && fits(result)) {
                return Err(format!(
                    "the record \"{}\" was acknowledged as {done:?}, and the log differs",
                    record.escape_ascii()
                ));
            }
        }
        let records: Vec<&[u8]> = ledger.records.iter().map(|(record, ..)| &record[..]).collect();
        for (node, machine) in lock(&self.machines).iter() {
            let machine = machine.upgrade().ok_or_else(|| format!("node {node} has no state machine"))?;
            self.shared
                .subject
                .check(&lock(&machine), &records)
                .map_err(|why| format!("node {node}: {why}"))?;
        }
        self.report.records += records.len() as u64;
        self.report.states_compared += ledger.compared;
        self.report.installs += ledger.installs;
        Ok(())
    }
}
