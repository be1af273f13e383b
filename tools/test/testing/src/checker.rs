//! Checks that all replicas agree. Each state machine is wrapped, so that it reports every state that it reaches.
//!
//! A state is identified by the number of records that it reflects. The first state reported for a given number is the
//! reference, and every later one must equal it, whether it was reached by applying entries, installing a snapshot or
//! opening files on disk.

use crate::files::FileTracker;
use crate::shadows::{COPY_NODE, ShadowReplicas, TWIN_NODE};
use crate::simulation::Subject;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry as MapEntry;
use std::io::{self, Read};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tidelog::NodeId;
use tidelog::state_machine::{Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored};

/// The maximum number of differing lines that an error message shows for each state.
const LINES_SHOWN: usize = 3;
const DETERMINISM_ADVICE: &str = "`apply` must depend only on the entries: not on a clock, on random numbers, on the order of a hash map, or on where a batch ends";

pub(crate) fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Records and cross-checks everything that the state machines report during one run.
#[derive(Default)]
pub(crate) struct Checker {
    /// The committed records, each with the result of its entry and the replica that applied it first.
    pub(crate) records: Vec<(Vec<u8>, Option<Vec<u8>>, ReplicaName)>,
    /// The reference state for each record count: the first description that was reported, and the replica that
    /// reported it.
    reference_states: BTreeMap<u64, (String, ReplicaName)>,
    pub(crate) nodes: BTreeMap<NodeId, MachineStatus>,
    /// The first violation that was found.
    pub(crate) violation: Option<String>,
    pub(crate) installs: u64,
    pub(crate) states_compared: u64,
}

/// Formats a replica's name for error messages.
#[derive(Clone, Copy)]
pub(crate) struct ReplicaName(NodeId);

impl std::fmt::Display for ReplicaName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            TWIN_NODE => f.write_str("a replica with batches of one entry"),
            COPY_NODE => f.write_str("a replica"),
            node => write!(f, "node {node}"),
        }
    }
}

/// What is known about the state machine of one node.
#[derive(Default)]
pub(crate) struct MachineStatus {
    /// The number of records that the state reflects, or `None` if it is not open.
    pub(crate) end: Option<u64>,
    /// The number of records that the last flush made durable.
    pub(crate) flushed: u64,
    /// How the previous process exited, as a phrase for error messages, such as "after a kill".
    pub(crate) last_exit: String,
}

impl Checker {
    pub(crate) fn machine_status(&mut self, node: NodeId) -> &mut MachineStatus {
        self.nodes.entry(node).or_default()
    }

    fn report_violation(&mut self, description: String) {
        self.violation.get_or_insert(description);
    }

    /// Compares the state of `node` after `end` records with the reference. For the error message, `action` describes
    /// how the state was reached.
    fn check_state(&mut self, node: NodeId, end: u64, state: String, (action, advice): (&str, &str)) {
        self.machine_status(node).end = Some(end);
        let replica = ReplicaName(node);
        let (reference, first_replica) = match self.reference_states.entry(end) {
            MapEntry::Vacant(slot) => {
                slot.insert((state, replica));
                return;
            }
            MapEntry::Occupied(slot) => slot.into_mut(),
        };
        self.states_compared += 1;
        if *reference != state {
            let mut lines =
                lines_only_in("now", &state, reference) + &lines_only_in("earlier", reference, &state);
            if lines.is_empty() {
                lines = "\n  the same lines, in another order or number".into();
            }
            let description = format!(
                "{replica} {action}. Its state should hold {end} records, and differs from the one that {first_replica} had earlier with as many:{lines}\n{advice}"
            );
            self.report_violation(description);
        }
    }

    fn check_entry(&mut self, node: NodeId, entry: &Entry<'_>, result: Option<&[u8]>) {
        let replica = ReplicaName(node);
        for (offset, record) in entry.offsets.into_iter().zip(entry.records()) {
            match self.records.get(offset.0 as usize) {
                None => self.records.push((record.to_vec(), result.map(<[u8]>::to_vec), replica)),
                Some((expected, ..)) if expected != record => self.report_violation(format!("the log has two records at offset {offset}")),
                Some((_, expected, first_replica)) if expected.as_deref() != result => self.report_violation(format!(
                    "the record \"{}\" has the result \"{}\" on {replica}, and had \"{}\" on {first_replica}.\n{DETERMINISM_ADVICE}",
                    record.escape_ascii(),
                    result.unwrap_or_default().escape_ascii(),
                    expected.as_deref().unwrap_or_default().escape_ascii()
                )),
                Some(_) => {}
            }
        }
    }
}

/// Lists the first few lines of `state` that are missing from `other`.
fn lines_only_in(label: &str, state: &str, other: &str) -> String {
    let lines: Vec<&str> =
        state.lines().filter(|line| !other.lines().any(|other_line| other_line == *line)).collect();
    let shown = lines.iter().take(LINES_SHOWN).map(|line| format!("\n  only {label}: {line}"));
    let omitted = lines.len().checked_sub(LINES_SHOWN).filter(|omitted| *omitted > 0);
    shown.chain(omitted.map(|omitted| format!("\n  only {label}: {omitted} further lines"))).collect()
}

/// The state of a run that is shared with its state machines.
pub(crate) struct RunState<S: Subject> {
    pub(crate) subject: S,
    pub(crate) checker: Mutex<Checker>,
    pub(crate) files: Mutex<FileTracker>,
    /// `None` outside a run, and while a shadow replica is being called.
    pub(crate) shadows: Mutex<Option<ShadowReplicas<S>>>,
}

/// Wraps the application's state machine on one node, and reports each of its states to the checker.
pub(crate) struct CheckedMachine<S: Subject> {
    pub(crate) node: NodeId,
    pub(crate) machine: Arc<Mutex<S::Machine>>,
    pub(crate) shared: Arc<RunState<S>>,
}

impl<S: Subject> CheckedMachine<S> {
    pub(crate) fn new(node: NodeId, shared: &Arc<RunState<S>>) -> CheckedMachine<S> {
        let dir = lock(&shared.files).dir(node);
        std::fs::create_dir_all(&dir).expect("the temporary directory is writable");
        CheckedMachine {
            node,
            machine: Arc::new(Mutex::new(shared.subject.machine(&dir))),
            shared: Arc::clone(shared),
        }
    }

    /// Calls the state machine. The node may be made to crash during the call.
    fn call<T>(&self, name: &'static str, call: impl FnOnce(&mut S::Machine) -> T) -> T {
        lock(&self.shared.files).current_call = Some((self.node, name));
        let outcome = call(&mut lock(&self.machine));
        lock(&self.shared.files).current_call = None;
        outcome
    }

    fn check_state(&self, end: u64, explanation: (&str, &str)) {
        let state = self.shared.subject.describe(&lock(&self.machine));
        lock(&self.shared.checker).check_state(self.node, end, state, explanation);
    }
}

impl<S: Subject> StateMachine for CheckedMachine<S> {
    fn open(&mut self) -> Result<Stored> {
        let (node, opened) = (self.node, self.call("open", StateMachine::open));
        let replica = ReplicaName(node);
        let end = if let Ok(Stored::At(at)) = opened { at.end.0 } else { 0 };
        let mut checker = lock(&self.shared.checker);
        let (flushed, last_exit) =
            (checker.machine_status(node).flushed, checker.machine_status(node).last_exit.clone());
        match &opened {
            Err(MachineError::RetryAfter(_)) => return opened,
            Err(error) => checker.report_violation(format!(
                "{replica} cannot open its state {last_exit}: {error}\nA state on disk must survive a crash at any moment"
            )),
            Ok(_) if end < flushed => checker.report_violation(format!(
                "{replica} had flushed {flushed} records, but {last_exit} its state holds only {end}.\n`flush` must make everything durable that was applied"
            )),
            Ok(_) => {
                drop(checker);
                let advice = "`apply` and `install` must store the position of the last entry atomically with their changes";
                self.check_state(end, (&format!("has opened its state {last_exit}"), advice));
            }
        }
        opened
    }

    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        self.call("apply", |machine| machine.apply(batch, results))?;
        let mut checker = lock(&self.shared.checker);
        batch.iter().for_each(|entry| checker.check_entry(self.node, entry, results.get(entry.index)));
        drop(checker);
        let end = batch.last().map_or(0, |last| last.offsets.end.0);
        self.check_state(end, ("has applied a batch", DETERMINISM_ADVICE));
        let Some(mut shadows) = lock(&self.shared.shadows).take() else { return Ok(()) };
        match shadows.on_batch_applied(self.node, batch, results) {
            Ok(()) => *lock(&self.shared.shadows) = Some(shadows),
            // Shadow replicas cannot wait for a retry, so the run continues without them.
            Err(MachineError::RetryAfter(_)) => {}
            Err(error) => {
                lock(&self.shared.checker).report_violation(format!("a replica has failed: {error}"))
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        self.call("flush", StateMachine::flush)?;
        // If the node crashed during the call, the flush guarantees nothing.
        if lock(&self.shared.files).crash_image.is_none() {
            let mut checker = lock(&self.shared.checker);
            let status = checker.machine_status(self.node);
            status.flushed = status.end.unwrap_or(0);
        }
        Ok(())
    }

    fn snapshot(&mut self) -> io::Result<Snapshot> {
        self.call("snapshot", StateMachine::snapshot)
    }

    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> Result<()> {
        // Once it installs a snapshot, the node no longer relies on what the old state had flushed.
        lock(&self.shared.checker).machine_status(self.node).flushed = 0;
        self.call("install", |machine| machine.install(at, snapshot))?;
        lock(&self.shared.checker).installs += u64::from(self.node != COPY_NODE);
        let advice = "`snapshot` must return the whole state as it is at the call, and `install` must replace the whole state";
        self.check_state(at.end.0, ("has installed a snapshot", advice));
        Ok(())
    }

    fn query(&self, query: &[u8], response: &mut Vec<u8>) -> bool {
        lock(&self.machine).query(query, response)
    }

    fn runs_on_shard(&self) -> bool {
        lock(&self.machine).runs_on_shard()
    }
}
