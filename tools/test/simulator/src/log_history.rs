//! Appends and linearizable reads of one partition, checked by an external linearizability checker (`todc-utils`).
//!
//! The model is a log: an append adds the next entry, and a read says where the log ends. Any part of a linearizable
//! history is linearizable. So the history is judged in windows, and of many reads at the same time only a few are
//! kept. That bounds the search, which therefore needs no time limit and always comes to a verdict.

use std::collections::BTreeMap;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

/// The number of operations in a window. Each window shares half of them with the next one.
const WINDOW: usize = 128;
/// The maximum number of overlapping reads in a window. The search may try every subset of them.
const READS_MAX: usize = 5;

/// An operation with the times of its call and of its answer, by one clock for all.
#[derive(Clone, Copy, Debug)]
struct TimedOperation {
    operation: Operation,
    called: u64,
    answered: u64,
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    /// The entry got this index.
    Appended(u64),
    /// The log ended at this index.
    Read(u64),
}

/// The history of one partition. Operations that failed, or whose outcome is unknown, are left out.
#[derive(Clone, Default, Debug)]
pub(crate) struct LogHistory {
    operations: Vec<TimedOperation>,
    /// The entries that several appends share, by index.
    packed: BTreeMap<u64, TimedOperation>,
}

impl LogHistory {
    /// An append was acknowledged at `index`.
    pub(crate) fn appended(&mut self, called: u64, answered: u64, index: u64) {
        self.operations.push(TimedOperation { operation: Operation::Appended(index), called, answered });
    }

    /// One of the appends of the entry `index` was acknowledged. They take effect at one moment, within the times of each.
    pub(crate) fn packed(&mut self, called: u64, answered: u64, index: u64) {
        let operation = Operation::Appended(index);
        let entry = self.packed.entry(index).or_insert(TimedOperation { operation, called, answered });
        (entry.called, entry.answered) = (entry.called.max(called), entry.answered.min(answered));
    }

    /// A read that promises to be linearizable showed the log up to `end`.
    pub(crate) fn read(&mut self, called: u64, answered: u64, end: u64) {
        self.operations.push(TimedOperation { operation: Operation::Read(end), called, answered });
    }

    /// Whether each window has an order of its operations, within their times, that explains all answers.
    ///
    /// # Errors
    /// The window that has none.
    pub(crate) fn judge(&self) -> Result<(), String> {
        if let Some(entry) = self.packed.values().find(|entry| entry.called > entry.answered) {
            return Err(format!("an entry was acknowledged before one of its appends was called: {entry:?}"));
        }
        let mut all = Vec::from_iter(self.operations.iter().chain(self.packed.values()).copied());
        // A stale read shows beside the appends that were answered just before it was called.
        all.sort_by_key(|timed| match timed.operation {
            Operation::Appended(_) => timed.answered,
            Operation::Read(_) => timed.called,
        });
        let mut windows = (0..all.len()).step_by(WINDOW / 2).map(|at| &all[at..all.len().min(at + WINDOW)]);
        match windows.find(|window| !is_linearizable(window)) {
            Some(window) => Err(format!("no order explains these appends and reads: {window:?}")),
            None => Ok(()),
        }
    }
}

fn is_linearizable(window: &[TimedOperation]) -> bool {
    let (mut kept, mut reading, mut acknowledged) = (Vec::new(), Vec::new(), BTreeMap::new());
    for timed in window {
        match timed.operation {
            Operation::Appended(index) => drop(acknowledged.insert(index, true)),
            Operation::Read(end) => {
                reading.retain(|answered| *answered >= timed.called);
                if reading.len() == READS_MAX {
                    continue;
                }
                reading.push(timed.answered);
                acknowledged.entry(end).or_insert(false);
            }
        }
        kept.push(*timed);
    }
    // An entry that only reads have shown may have been appended at any time.
    let unknown = acknowledged.iter().filter(|(_, is)| !**is).map(|(index, _)| Operation::Appended(*index));
    kept.extend(unknown.map(|operation| TimedOperation { operation, called: 0, answered: u64::MAX }));
    // The model's log has only the entries that the window names.
    let places: BTreeMap<u64, u64> = acknowledged.into_keys().zip(1..).collect();
    let mut events = Vec::new();
    for (number, timed) in kept.iter().enumerate() {
        let operation = match timed.operation {
            Operation::Appended(index) => Operation::Appended(places[&index]),
            Operation::Read(end) => Operation::Read(places[&end]),
        };
        events.push(((timed.called, false), (number, Action::Call(operation))));
        events.push(((timed.answered, true), (number, Action::Response(operation))));
    }
    events.sort_by_key(|(at, _)| *at);
    WGLChecker::<LogModel>::is_linearizable(History::from_actions(
        events.into_iter().map(|(_, event)| event).collect(),
    ))
}

/// The sequential specification of a log. Its state is its length.
struct LogModel;

impl Specification for LogModel {
    type State = u64;
    type Operation = Operation;

    fn init() -> u64 {
        0
    }

    fn apply(operation: &Operation, length: &u64) -> (bool, u64) {
        match *operation {
            Operation::Appended(index) => (index == length + 1, index),
            Operation::Read(end) => (end == *length, end),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Entry n is appended from the time 10 n to 10 n + 8.
    fn holds(more: impl FnOnce(&mut LogHistory)) -> bool {
        let mut history = LogHistory::default();
        (1..500).for_each(|n| history.appended(10 * n, 10 * n + 8, n));
        more(&mut history);
        history.judge().is_ok()
    }

    #[test]
    fn a_read_beside_an_append_may_show_it_or_not() {
        assert!(holds(|history| (0..40).for_each(|n| history.read(3001, 3007, 299 + n % 2))));
        assert!(holds(|history| history.read(6000, 6001, 777)), "entries of others");
    }

    #[test]
    fn false_answers_are_noticed() {
        assert!(!holds(|history| history.read(3009, 9000, 299)), "stale");
        assert!(!holds(|history| history.read(3001, 3009, 301)), "not yet asked for");
        assert!(!holds(|history| history.appended(3001, 3009, 300)), "one index twice");
        let share = |called| {
            holds(|history| [6000, called].into_iter().for_each(|at| history.packed(at, at + 8, 500)))
        };
        assert!(share(6007) && !share(6009), "one entry for appends that do not overlap");
        let goes_back = |history: &mut LogHistory| {
            history.read(3001, 3002, 300);
            history.read(3003, 3004, 299);
        };
        assert!(!holds(goes_back));
    }
}
