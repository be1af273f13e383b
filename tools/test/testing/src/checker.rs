//! [`Checker`] verifies that all replicas agree on their states, and on the results of their records.
//!
//! A state is identified by the number of records that it reflects. The first state reported for a given number is the
//! reference, and every later one must equal it, whether it was reached by applying entries, installing a snapshot or
//! opening files on disk.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as MapEntry;
use tidelog::NodeId;
use tidelog::state_machine::{Entry, Results};

/// The node ids under which the two shadow replicas report their states. They run outside the cluster: the *twin*
/// applies one entry at a time, and the *copy* installs snapshots and opens crash images (see the module `shadows`).
pub(crate) const TWIN_NODE: NodeId = NodeId(101);
pub(crate) const COPY_NODE: NodeId = NodeId(102);

/// The maximum number of differing lines that an error message shows for each state.
const LINES_SHOWN: usize = 3;
pub(crate) const DETERMINISM_ADVICE: &str = "`apply` must depend only on the entries: not on a clock, on random numbers, on the order of a hash map, or on where a batch ends";

/// Records and cross-checks everything that the state machines report during one run.
#[derive(Default)]
pub(crate) struct Checker {
    /// The committed records, each with its result and the replica that applied it first.
    pub(crate) records: Vec<(Vec<u8>, Option<Vec<u8>>, ReplicaName)>,
    /// The reference state for each record count: the first description that was reported, and the replica that
    /// reported it.
    reference_states: BTreeMap<u64, (String, ReplicaName)>,
    pub(crate) nodes: BTreeMap<NodeId, MachineStatus>,
    /// The first violation that was found.
    pub(crate) violation: Option<String>,
    /// The number of snapshots that replicas in the cluster have installed.
    pub(crate) installs: u64,
    pub(crate) states_compared: u64,
}

/// Formats a replica's name for error messages.
#[derive(Clone, Copy)]
pub(crate) struct ReplicaName(pub(crate) NodeId);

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

    pub(crate) fn report_violation(&mut self, description: String) {
        self.violation.get_or_insert(description);
    }

    /// Compares the state of `node` after `end` records with the reference. For the error message, `action` describes
    /// how the state was reached.
    pub(crate) fn check_state(
        &mut self,
        node: NodeId,
        end: u64,
        state: String,
        (action, advice): (&str, &str),
    ) {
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

    /// Stores the records of an entry and their results if no replica has applied it yet, and otherwise compares them
    /// with the stored ones.
    pub(crate) fn check_entry(&mut self, node: NodeId, entry: &Entry<'_>, results: &Results) {
        let replica = ReplicaName(node);
        for (offset, record) in entry.records_with_offsets() {
            let result = results.get(offset);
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
