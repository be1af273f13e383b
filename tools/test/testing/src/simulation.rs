//! [`simulate`]: runs the application's state machine on three nodes, under load and with injected faults.
//!
//! A run consists of rounds. Each round picks a random fault and a node, keeps the load running for a while, and then
//! repairs the fault. A round that destroys data lasts until the node has caught up again, so the cluster never loses
//! more data than it can tolerate.

use crate::checked_machine::{CheckedMachine, RunState};
use crate::checker::Checker;
use crate::cluster::{TestCluster, poll_once};
use crate::files::{self, DiskImage, FileTracker};
use crate::internal::EventLoop;
use crate::lock;
use crate::shadows::{self, ShadowReplicas, SharedShadows};
use crate::subject::Subject;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tidelog::embedded::RecoveryReason;
use tidelog::{Appended, EngineError, NodeId, Partition, PartitionId, Pending};
use tidelog_sim::Random;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const PARTITION: PartitionId = PartitionId(0);
/// The number of faults in a run.
const ROUNDS: usize = 16;
/// The maximum number of appends in flight.
const IN_FLIGHT_MAX: usize = 8;
/// The maximum simulated time between two appends.
const APPEND_INTERVAL_MAX_MS: u64 = 60;
/// The simulated time within which a cluster without faults must bring all replicas to the same state.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// With these settings snapshots are frequent, and a node that was offline for a second needs one to catch up.
const SETTINGS: [(&str, &str); 2] = [("snapshot.every", "1MiB"), ("retention.follower_bytes", "0B")];

/// Statistics for the runs that passed.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Report {
    /// The number of committed records.
    pub records: u64,
    /// The number of states that were compared with a reference state.
    pub states_compared: u64,
    /// The number of snapshots that were installed.
    pub installs: u64,
    /// The number of faults of each kind.
    pub faults: BTreeMap<&'static str, u64>,
}

/// A failed run. The same seed reproduces it, provided that the state machine is deterministic.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failure {
    /// The seed of the run.
    pub seed: u64,
    /// A description of what went wrong.
    pub description: String,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "seed {}: {}", self.seed, self.description)
    }
}

/// Delegates to `Display`, so that a test that returns or unwraps the failure prints a readable multi-line message.
impl std::fmt::Debug for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}

/// Runs a simulated cluster with the subject's state machine once for each seed. A run has up to 2,000 records and 16
/// faults: killed processes, power loss with torn writes, network partitions, clock drift and jumps, WAL corruption,
/// loss of the state machine's files, and node replacement.
///
/// Every state that a replica reaches by applying entries, installing a snapshot or opening its files must equal every
/// other state that reflects the same records. The results of `apply` must be equal too, every acknowledged record must
/// be in the log, and flushed state must survive a power loss. Snapshots are read only after further entries have been
/// applied, and are installed the way a restore from a backup installs them. Some appends contain several records.
///
/// A persistent state machine uses real files in a temporary directory. A node may crash before any system call that
/// modifies one of them. A power loss then either reverts each file to its last `fsync` or leaves it as it is. The
/// model does not lose directory entries, does not tear writes within a file, and does not see data being synced
/// through `O_SYNC` or io_uring. Power never fails inside a call, so renaming a file before its fsync goes undetected.
///
/// # Errors
/// Returns the first run that fails. Also fails if the kernel does not allow system calls to be intercepted, which
/// needs seccomp and Linux 5.5.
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
    let shared = Arc::new(RunState { subject, checker: Mutex::default(), files: Mutex::default() });
    let mut report = Report::default();
    for seed in seeds {
        let fail = |description| Failure { seed, description };
        let root =
            tempfile::tempdir().map_err(|error| fail(format!("there is no temporary directory: {error}")))?;
        (*lock(&shared.files), *lock(&shared.checker)) = (FileTracker::new(root.path()), Checker::default());
        let run = || {
            let shadows = Arc::new(Mutex::new(Some(ShadowReplicas::new(&shared))));
            let result = Run::new(seed, &shared, &shadows, &mut report).execute();
            *lock(&shadows) = None;
            result
        };
        let intercepted =
            tidelog_io::testing::watch_file_calls(run, |call| lock(&shared.files).on_file_call(call));
        intercepted
            .map_err(|error| fail(format!("this host does not let system calls be watched: {error}")))?
            .map_err(fail)?;
    }
    Ok(report)
}

type CheckResult = Result<(), String>;
/// The state machine of each node, for as long as the node keeps it alive.
type StateMachines<M> = Arc<Mutex<BTreeMap<NodeId, Weak<Mutex<M>>>>>;

/// One simulation run, for one seed.
struct Run<'a, S: Subject> {
    shared: &'a RunState<S>,
    report: &'a mut Report,
    state_machines: StateMachines<S::Machine>,
    cluster: TestCluster,
    log: Partition,
    random: Random,
    /// The time of the next append, or `None` while the load is paused.
    next_append_at: Option<u64>,
    /// The records of each unanswered append, with its pending response.
    in_flight: Vec<(Vec<Vec<u8>>, Pending<Appended>)>,
    /// The records of each acknowledged append, with its response.
    acknowledged: Vec<(Vec<Vec<u8>>, Appended)>,
    /// The only node whose WAL gets corrupted. It may detect the corruption much later, and then fail to start.
    corrupt_node: NodeId,
}

impl<'a, S: Subject> Run<'a, S> {
    fn new(
        seed: u64,
        shared: &'a Arc<RunState<S>>,
        shadows: &SharedShadows<S>,
        report: &'a mut Report,
    ) -> Run<'a, S> {
        let state_machines = StateMachines::default();
        let registry = Arc::clone(&state_machines);
        let run_state = Arc::clone(shared);
        let shadows = Arc::clone(shadows);
        let cluster = TestCluster::with(seed, NODES.len() as u64, &SETTINGS, move |node| {
            let registry = Arc::clone(&registry);
            let shared = Arc::clone(&run_state);
            let shadows = Arc::clone(&shadows);
            tidelog::machines(move |_| {
                let mut checked = CheckedMachine::new(node, &shared);
                let shadows = Arc::clone(&shadows);
                checked.observer =
                    Some(Box::new(move |batch, results| shadows::feed(&shadows, node, batch, results)));
                lock(&registry).insert(node, Arc::downgrade(&checked.machine));
                Some(checked)
            })
        });
        let log = cluster.client().partition_by_id(PARTITION);
        let random = Random::new(seed);
        let (in_flight, acknowledged) = Default::default();
        let corrupt_node = NODES[seed as usize % NODES.len()];
        Run {
            shared,
            report,
            state_machines,
            cluster,
            log,
            random,
            next_append_at: Some(0),
            in_flight,
            acknowledged,
            corrupt_node,
        }
    }

    fn execute(mut self) -> CheckResult {
        self.await_convergence()?;
        let mut remaining_faults = Vec::new();
        for _ in 0..ROUNDS {
            self.run_for_random_time(1_000)?;
            self.run_round(&mut remaining_faults)?;
        }
        self.next_append_at = None;
        self.run_until(CONVERGENCE_TIMEOUT, |run| run.in_flight.is_empty())?;
        self.await_convergence()?;
        self.check_final_state()
    }

    fn count_fault(&mut self, fault: &'static str) {
        *self.report.faults.entry(fault).or_default() += 1;
    }

    /// Injects one fault, drawn from `remaining_faults` without replacement so that every run includes every kind of
    /// fault.
    fn run_round(&mut self, remaining_faults: &mut Vec<u8>) -> CheckResult {
        if remaining_faults.is_empty() {
            // Each number selects an arm of the `match` below, so a fault with more numbers occurs more often.
            remaining_faults.extend(0..12);
        }
        let node = NODES[self.random.below(3) as usize];
        match remaining_faults.swap_remove(self.random.below(remaining_faults.len() as u64) as usize) {
            0..=1 => self.crash_and_restart(&[node], false),
            2..=4 => self.crash_and_restart(&[node], true),
            5 => self.crash_and_restart(&NODES, true),
            6..=7 => {
                self.count_fault("partitions");
                self.cluster.isolate(node);
                self.run_for_random_time(3_000)?;
                self.cluster.heal();
                Ok(())
            }
            8 => {
                self.count_fault("clocks that drift and jump");
                // The clock drifts by up to 1% (in parts per million), and jumps by up to 10 s (in milliseconds).
                self.cluster.world.set_drift(node.0, self.random.below(20_000) as i64 - 10_000);
                self.cluster.world.jump_wall_clock(node.0, self.random.below(20_000) as i64 - 10_000);
                Ok(())
            }
            9 => self.inject_data_loss(self.corrupt_node, Self::corrupt_file),
            10 => self.inject_data_loss(node, Self::lose_state),
            _ => self.inject_data_loss(node, Self::replace_node),
        }
    }

    fn crash_and_restart(&mut self, nodes: &[NodeId], loses_power: bool) -> CheckResult {
        nodes.iter().try_for_each(|node| self.crash(*node, loses_power))?;
        self.run_for_random_time(3_000)?;
        nodes.iter().for_each(|node| self.cluster.start(*node));
        self.run_for_random_time(0)
    }

    /// Crashes a node, if possible just before one of its state machine's next system calls.
    fn crash(&mut self, node: NodeId, loses_power: bool) -> CheckResult {
        let shared = self.shared;
        // The crash comes after up to 23 further system calls.
        lock(&shared.files).scheduled_crash = Some((node, self.random.below(24)));
        self.run_until(Duration::from_millis(200), |_| lock(&shared.files).crash_image.is_some())?;
        let mut files = lock(&shared.files);
        let (mut image, interrupted_call) =
            files.crash_image.take().unwrap_or_else(|| (files.image(node), ""));
        files.scheduled_crash = None;
        drop(files);
        self.count_fault(if loses_power { "power cuts" } else { "kills" });
        let mut last_exit = format!("after {}", if loses_power { "a power cut" } else { "a kill" });
        if !interrupted_call.is_empty() {
            self.count_fault("crashes within a call");
            last_exit += &format!(" within `{interrupted_call}`");
        }
        if loses_power {
            self.cluster.cut_power(node);
            // One file in four keeps its current content. The others revert to their last fsync.
            for (current, synced) in image.values_mut() {
                if self.random.below(4) == 0 {
                    synced.clone_from(current)
                } else {
                    current.clone_from(synced)
                }
            }
        } else {
            self.cluster.kill(node);
        }
        self.replace_files(node, image, last_exit)
    }

    /// Replaces the state files of a stopped node with `image`.
    fn replace_files(&mut self, node: NodeId, image: DiskImage, last_exit: String) -> CheckResult {
        let mut checker = lock(&self.shared.checker);
        (checker.machine_status(node).end, checker.machine_status(node).last_exit) = (None, last_exit);
        drop(checker);
        let dir = lock(&self.shared.files).dir(node);
        let restored = files::restore(&dir, &image).and_then(|()| {
            image
                .into_iter()
                .try_for_each(|(path, (_, synced))| lock(&self.shared.files).record_synced(&path, synced))
        });
        restored.map_err(|error| format!("{} cannot be written: {error}", dir.display()))
    }

    /// Waits until all nodes are caught up, destroys data on one node with `inject_fault`, and waits until that node
    /// has caught up again.
    fn inject_data_loss(
        &mut self,
        node: NodeId,
        inject_fault: fn(&mut Self, NodeId) -> CheckResult,
    ) -> CheckResult {
        self.await_convergence()?;
        self.crash(node, true)?;
        self.run_for_random_time(2_000)?;
        inject_fault(self, node)?;
        self.cluster.start(node);
        self.await_convergence()
    }

    fn corrupt_file(&mut self, node: NodeId) -> CheckResult {
        self.count_fault("corrupt files");
        let mut files = self.cluster.world.files(node.0);
        let is_data_file =
            |path: &str| [".snap", ".wal", ".sorted"].iter().any(|extension| path.ends_with(extension));
        // Skip the `free-` files, which are spare segments that hold no live data.
        files.retain(|(path, _)| is_data_file(path) && !path.contains("free-"));
        if let Some((path, bytes)) = self.random.pick(&files) {
            self.cluster.world.flip_bit(node.0, path, self.random.below((*bytes).min(256 << 10)));
        }
        Ok(())
    }

    fn lose_state(&mut self, node: NodeId) -> CheckResult {
        self.count_fault("lost states");
        lock(&self.shared.checker).machine_status(node).flushed = 0;
        self.replace_files(node, DiskImage::new(), "after the loss of its files".into())
    }

    /// Replaces a stopped node. In half of the cases, the node keeps its state machine's files.
    fn replace_node(&mut self, node: NodeId) -> CheckResult {
        self.count_fault("replaced nodes");
        if self.random.coin() {
            self.lose_state(node)?;
        }
        let mut replacement = self.cluster.begin_replacement(node);
        let mut outcome = None;
        self.run_until(CONVERGENCE_TIMEOUT, |_| {
            outcome = poll_once(Pin::new(&mut replacement));
            outcome.is_some()
        })?;
        outcome
            .and_then(Result::ok)
            .map(drop)
            .ok_or_else(|| self.timeout_message(&format!("node {node} is not replaced")))
    }

    /// Runs the cluster for a random time of up to `ms_max`. Along the way, randomly trims the log and makes nodes take
    /// snapshots.
    fn run_for_random_time(&mut self, ms_max: u64) -> CheckResult {
        for _ in 0..2 {
            let time = Duration::from_millis(self.random.below(ms_max / 2 + 1));
            self.run_until(time, |_| false)?;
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
    fn await_convergence(&mut self) -> CheckResult {
        let next_append_at = self.next_append_at.take();
        let acknowledged_before = self.acknowledged.len();
        let has_converged = self.run_until(CONVERGENCE_TIMEOUT, |run| {
            if run.in_flight.is_empty() && run.acknowledged.len() == acknowledged_before {
                run.append();
            }
            let mut checker = lock(&run.shared.checker);
            let end = Some(checker.records.len() as u64);
            run.in_flight.is_empty() && NODES.into_iter().all(|node| checker.machine_status(node).end == end)
        })?;
        self.next_append_at = next_append_at;
        if has_converged {
            Ok(())
        } else {
            Err(self.timeout_message("the replicas do not reach the same entry"))
        }
    }

    fn timeout_message(&self, problem: &str) -> String {
        let mut checker = lock(&self.shared.checker);
        let record_counts = NODES
            .map(|node| checker.machine_status(node).end.map_or("no state".into(), |end| end.to_string()))
            .join(", ");
        let seconds = CONVERGENCE_TIMEOUT.as_secs();
        let records = checker.records.len();
        format!(
            "{problem} within {seconds} simulated seconds. Of {records} records, the nodes hold: {record_counts}"
        )
    }

    /// Runs the cluster under load until `is_done` returns true or `time_max` has passed. Returns whether `is_done`
    /// returned true.
    fn run_until(
        &mut self,
        time_max: Duration,
        mut is_done: impl FnMut(&mut Self) -> bool,
    ) -> Result<bool, String> {
        let deadline = self.cluster.deadline_after(time_max);
        while !is_done(self) {
            let now = self.cluster.world.now();
            if now >= deadline {
                return Ok(false);
            } else if self.next_append_at.is_some_and(|at| at <= now) {
                self.next_append_at = Some(
                    self.cluster
                        .deadline_after(Duration::from_millis(self.random.below(APPEND_INTERVAL_MAX_MS))),
                );
                // Send a burst of four appends one time in four, and a single append otherwise.
                (0..=self.random.below(4) / 3 * 3).for_each(|_| self.append());
            }
            let Ok(_) = self.cluster.step(self.next_append_at.map_or(deadline, |at| at.min(deadline)));
            self.poll_results()?;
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

    /// Collects the responses to appends, and checks for violations and for nodes that have exited.
    fn poll_results(&mut self) -> CheckResult {
        self.in_flight.retain_mut(|(records, append)| {
            let Some(response) = poll_once(Pin::new(append)) else { return true };
            self.acknowledged.extend(response.ok().map(|appended| (std::mem::take(records), appended)));
            false
        });
        lock(&self.shared.checker).violation.take().map_or(Ok(()), Err)?;
        for node in NODES {
            match self.cluster.failure(node) {
                None => {}
                Some(EngineError::Recovery { reason, .. })
                    if node == self.corrupt_node && *reason != RecoveryReason::StateMachine =>
                {
                    self.replace_node(node)?;
                }
                Some(error) => return Err(format!("node {node} has ended: {error}")),
            }
        }
        Ok(())
    }

    /// Checks the acknowledged appends against the log, and lets the subject check each replica.
    fn check_final_state(self) -> CheckResult {
        let checker = std::mem::take(&mut *lock(&self.shared.checker));
        let acknowledged = self.acknowledged.iter().flat_map(|(records, appended)| {
            records.iter().zip(appended.offsets).zip(appended.results()).map(move |record| (record, appended))
        });
        for (((record, offset), acked_result), appended) in acknowledged {
            let logged = checker.records.get(offset.0 as usize);
            let result_matches = |result: &Option<Vec<u8>>| {
                acked_result
                    .as_deref()
                    .ok()
                    .is_none_or(|acked_result| Some(acked_result) == result.as_deref())
            };
            if !logged
                .is_some_and(|(logged_record, result, _)| logged_record == record && result_matches(result))
            {
                return Err(format!(
                    "the record \"{}\" was acknowledged as {appended:?}, and the log differs",
                    record.escape_ascii()
                ));
            }
        }
        let records: Vec<&[u8]> = checker.records.iter().map(|(record, ..)| &record[..]).collect();
        for (node, machine) in lock(&self.state_machines).iter() {
            let machine = machine.upgrade().ok_or_else(|| format!("node {node} has no state machine"))?;
            self.shared
                .subject
                .check(&lock(&machine), &records)
                .map_err(|reason| format!("node {node}: {reason}"))?;
        }
        self.report.records += records.len() as u64;
        self.report.states_compared += checker.states_compared;
        self.report.installs += checker.installs;
        Ok(())
    }
}
