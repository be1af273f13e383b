//! The comparison of the replicas. Each state machine is wrapped, and reports every state that it reaches.
//!
//! A state is named by the number of its records. The first state with some number is the reference for all later ones,
//! whether they were applied, installed or opened.

use crate::files::Files;
use crate::simulation::Subject;
use crate::spares::{COPY, Spares, TWIN};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry as Place;
use std::io::{self, Read};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tidelog::NodeId;
use tidelog::state_machine::{Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored};

/// The number of differing lines that a message shows of each state.
const LINES_SHOWN: usize = 3;
const NOT_DETERMINISTIC: &str = "`apply` must depend only on the entries: not on a clock, on random numbers, on the order of a hash map, or on where a batch ends";

pub(crate) fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Everything that the state machines of one run have reported.
#[derive(Default)]
pub(crate) struct Ledger {
    /// The committed records, each with the result of its entry and the node that applied it first.
    pub(crate) records: Vec<(Vec<u8>, Option<Vec<u8>>, ReplicaName)>,
    /// The first description of the state after each number of records, and its node.
    states: BTreeMap<u64, (String, ReplicaName)>,
    pub(crate) nodes: BTreeMap<NodeId, MachineRecord>,
    /// The first violation.
    pub(crate) violation: Option<String>,
    pub(crate) installs: u64,
    pub(crate) compared: u64,
}

/// A replica in messages.
#[derive(Clone, Copy)]
pub(crate) struct ReplicaName(NodeId);

impl std::fmt::Display for ReplicaName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            TWIN => f.write_str("a replica with batches of one entry"),
            COPY => f.write_str("a replica"),
            node => write!(f, "node {node}"),
        }
    }
}

/// The state machine of one node.
#[derive(Default)]
pub(crate) struct MachineRecord {
    /// The number of records that it holds, once it is open.
    pub(crate) end: Option<u64>,
    /// The number of records that its last flush has made durable.
    pub(crate) flushed: u64,
    /// The way in which the last process ended, such as "after a power cut".
    pub(crate) last_end: String,
}

impl Ledger {
    pub(crate) fn machine_record(&mut self, node: NodeId) -> &mut MachineRecord {
        self.nodes.entry(node).or_default()
    }

    fn violate(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    /// Compares the state of `node` after `end` records with the reference. `how` says how it came about.
    fn reach(&mut self, node: NodeId, end: u64, state: String, (how, advice): (&str, &str)) {
        self.machine_record(node).end = Some(end);
        let who = ReplicaName(node);
        let (reference, first) = match self.states.entry(end) {
            Place::Vacant(place) => {
                place.insert((state, who));
                return;
            }
            Place::Occupied(place) => place.into_mut(),
        };
        self.compared += 1;
        if *reference != state {
            let mut lines = only_in("now", &state, reference) + &only_in("earlier", reference, &state);
            if lines.is_empty() {
                lines = "\n  the same lines, in another order or number".into();
            }
            let what = format!(
                "{who} {how}. Its state should hold {end} records, and differs from the one that {first} had earlier with as many:{lines}\n{advice}"
            );
            self.violate(what);
        }
    }

    fn note_entry(&mut self, node: NodeId, entry: &Entry<'_>, result: Option<&[u8]>) {
        let who = ReplicaName(node);
        for (offset, record) in entry.offsets.into_iter().zip(entry.records()) {
            match self.records.get(offset.0 as usize) {
                None => self.records.push((record.to_vec(), result.map(<[u8]>::to_vec), who)),
                Some((known, ..)) if known != record => self.violate(format!("the log has two records at offset {offset}")),
                Some((_, known, first)) if known.as_deref() != result => self.violate(format!(
                    "the record \"{}\" has the result \"{}\" on {who}, and had \"{}\" on {first}.\n{NOT_DETERMINISTIC}",
                    record.escape_ascii(),
                    result.unwrap_or_default().escape_ascii(),
                    known.as_deref().unwrap_or_default().escape_ascii()
                )),
                Some(_) => {}
            }
        }
    }
}

/// Lists the first lines of `state` that `other` lacks.
fn only_in(name: &str, state: &str, other: &str) -> String {
    let lines: Vec<&str> = state.lines().filter(|line| !other.lines().any(|same| same == *line)).collect();
    let shown = lines.iter().take(LINES_SHOWN).map(|line| format!("\n  only {name}: {line}"));
    let more = lines.len().checked_sub(LINES_SHOWN).filter(|more| *more > 0);
    shown.chain(more.map(|more| format!("\n  only {name}: {more} further lines"))).collect()
}

/// The parts of a run that its state machines use.
pub(crate) struct RunState<S: Subject> {
    pub(crate) subject: S,
    pub(crate) ledger: Mutex<Ledger>,
    pub(crate) files: Mutex<Files>,
    /// `None` outside a run, and during a call of a spare.
    pub(crate) spares: Mutex<Option<Spares<S>>>,
}

/// The program's state machine on one node.
pub(crate) struct WatchedMachine<S: Subject> {
    pub(crate) node: NodeId,
    pub(crate) machine: Arc<Mutex<S::Machine>>,
    pub(crate) shared: Arc<RunState<S>>,
}

impl<S: Subject> WatchedMachine<S> {
    pub(crate) fn new(node: NodeId, shared: &Arc<RunState<S>>) -> WatchedMachine<S> {
        let dir = lock(&shared.files).dir(node);
        std::fs::create_dir_all(&dir).expect("the temporary directory can be written");
        WatchedMachine {
            node,
            machine: Arc::new(Mutex::new(shared.subject.machine(&dir))),
            shared: Arc::clone(shared),
        }
    }

    /// Makes a call within which the node may crash.
    fn call<T>(&self, name: &'static str, call: impl FnOnce(&mut S::Machine) -> T) -> T {
        lock(&self.shared.files).calling = Some((self.node, name));
        let outcome = call(&mut lock(&self.machine));
        lock(&self.shared.files).calling = None;
        outcome
    }

    fn reach(&self, end: u64, words: (&str, &str)) {
        let state = self.shared.subject.describe(&lock(&self.machine));
        lock(&self.shared.ledger).reach(self.node, end, state, words);
    }
}

impl<S: Subject> StateMachine for WatchedMachine<S> {
    fn open(&mut self) -> Result<Stored> {
        let (node, opened) = (self.node, self.call("open", StateMachine::open));
        let who = ReplicaName(node);
        let end = if let Ok(Stored::At(at)) = opened { at.end.0 } else { 0 };
        let mut ledger = lock(&self.shared.ledger);
        let (flushed, after) =
            (ledger.machine_record(node).flushed, ledger.machine_record(node).last_end.clone());
        match &opened {
            Err(MachineError::RetryAfter(_)) => return opened,
            Err(error) => ledger.violate(format!(
                "{who} cannot open its state {after}: {error}\nA state on disk must survive a crash at any moment"
            )),
            Ok(_) if end < flushed => ledger.violate(format!(
                "{who} had flushed {flushed} records, but {after} its state holds only {end}.\n`flush` must make everything durable that was applied"
            )),
            Ok(_) => {
                drop(ledger);
                let advice = "`apply` and `install` must store the position of the last entry atomically with their changes";
                self.reach(end, (&format!("has opened its state {after}"), advice));
            }
        }
        opened
    }

    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        self.call("apply", |machine| machine.apply(batch, results))?;
        let mut ledger = lock(&self.shared.ledger);
        batch.iter().for_each(|entry| ledger.note_entry(self.node, entry, results.get(entry.index)));
        drop(ledger);
        let end = batch.last().map_or(0, |last| last.offsets.end.0);
        self.reach(end, ("has applied a batch", NOT_DETERMINISTIC));
        let Some(mut spares) = lock(&self.shared.spares).take() else { return Ok(()) };
        match spares.follow(self.node, batch, results) {
            Ok(()) => *lock(&self.shared.spares) = Some(spares),
            // A spare cannot wait, so the run goes on without them.
            Err(MachineError::RetryAfter(_)) => {}
            Err(error) => lock(&self.shared.ledger).violate(format!("a replica has failed: {error}")),
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        self.call("flush", StateMachine::flush)?;
        // A call within which the node has crashed promises nothing.
        if lock(&self.shared.files).struck.is_none() {
            let mut ledger = lock(&self.shared.ledger);
            let machine_record = ledger.machine_record(self.node);
            machine_record.flushed = machine_record.end.unwrap_or(0);
        }
        Ok(())
    }

    fn snapshot(&mut self) -> io::Result<Snapshot> {
        self.call("snapshot", StateMachine::snapshot)
    }

    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> Result<()> {
        // The node needs no entry that the old state had flushed.
        lock(&self.shared.ledger).machine_record(self.node).flushed = 0;
        self.call("install", |machine| machine.install(at, snapshot))?;
        lock(&self.shared.ledger).installs += u64::from(self.node != COPY);
        let advice = "`snapshot` must return the whole state as it is at the call, and `install` must replace the whole state";
        self.reach(at.end.0, ("has installed a snapshot", advice));
        Ok(())
    }

    fn query(&self, query: &[u8], answer: &mut Vec<u8>) -> bool {
        lock(&self.machine).query(query, answer)
    }

    fn runs_on_shard(&self) -> bool {
        lock(&self.machine).runs_on_shard()
    }
}
