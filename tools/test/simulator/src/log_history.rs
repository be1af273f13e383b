//! Appends and linearizable reads of one partition, checked by an external linearizability checker (`todc-utils`).
//!
//! The model is a log: an append adds the next entry, and a read returns the index at which the log ends. Any subset of
//! a linearizable history is linearizable, so the history is checked in windows, and only a few of many concurrent
//! reads are included. That bounds the search, which therefore needs no time limit and always reaches a result.

use std::collections::BTreeMap;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

/// The number of operations in a window. Each window shares half of them with the next one.
const WINDOW_OPERATIONS: usize = 128;
/// The maximum number of overlapping reads in a window. The search may try every subset of them.
const OVERLAPPING_READS_MAX: usize = 5;

/// An operation with the times of its call and its response. All operations use the same clock.
#[derive(Clone, Copy, Debug)]
struct TimedOperation {
    operation: Operation,
    called_at: u64,
    responded_at: u64,
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    /// An append whose entry was assigned this index.
    Appended(u64),
    /// A read that saw the log end at this index.
    Read(u64),
}

/// The history of one partition. Operations that failed, or whose outcome is unknown, are left out.
#[derive(Clone, Default, Debug)]
pub(crate) struct LogHistory {
    operations: Vec<TimedOperation>,
    /// The entries into which the leader packed several appends, by index.
    packed_entries: BTreeMap<u64, TimedOperation>,
}

impl LogHistory {
    /// Records that an append was acknowledged at `index`.
    pub(crate) fn record_append(&mut self, called_at: u64, responded_at: u64, index: u64) {
        self.operations.push(TimedOperation {
            operation: Operation::Appended(index),
            called_at,
            responded_at,
        });
    }

    /// Records that one of the appends packed into entry `index` was acknowledged. They all take effect at the same
    /// moment, which must lie between the call and the response of each.
    pub(crate) fn record_packed_append(&mut self, called_at: u64, responded_at: u64, index: u64) {
        let operation = Operation::Appended(index);
        let entry =
            self.packed_entries.entry(index).or_insert(TimedOperation { operation, called_at, responded_at });
        (entry.called_at, entry.responded_at) =
            (entry.called_at.max(called_at), entry.responded_at.min(responded_at));
    }

    /// Records that a linearizable read saw the log end at index `end`.
    pub(crate) fn record_read(&mut self, called_at: u64, responded_at: u64, end: u64) {
        self.operations.push(TimedOperation { operation: Operation::Read(end), called_at, responded_at });
    }

    /// Forgets the operations that depend on the entries from `first_lost` on.
    pub(crate) fn forget_from(&mut self, first_lost: u64) {
        self.operations.retain(|timed| {
            let (Operation::Appended(index) | Operation::Read(index)) = timed.operation;
            index < first_lost
        });
        self.packed_entries.retain(|index, _| *index < first_lost);
    }

    /// Checks that each window is linearizable: some order of its operations, consistent with their call and response
    /// times, explains all responses.
    ///
    /// # Errors
    /// Describes the first window that is not linearizable.
    pub(crate) fn check_linearizable(&self) -> Result<(), String> {
        if let Some(entry) = self.packed_entries.values().find(|entry| entry.called_at > entry.responded_at) {
            return Err(format!("an entry was acknowledged before one of its appends was called: {entry:?}"));
        }
        let mut operations =
            Vec::from_iter(self.operations.iter().chain(self.packed_entries.values()).copied());
        // Sort each read next to the appends that completed just before it was called, so that a stale read shares a
        // window with the appends that expose it.
        operations.sort_by_key(|timed| match timed.operation {
            Operation::Appended(_) => timed.responded_at,
            Operation::Read(_) => timed.called_at,
        });
        let mut windows = (0..operations.len()).step_by(WINDOW_OPERATIONS / 2).map(|window_start| {
            &operations[window_start..operations.len().min(window_start + WINDOW_OPERATIONS)]
        });
        match windows.find(|window| !is_linearizable(window)) {
            Some(window) => Err(format!("these appends and reads are not linearizable: {window:?}")),
            None => Ok(()),
        }
    }
}

/// Whether one window is linearizable. Reads that would exceed `OVERLAPPING_READS_MAX` are left out.
fn is_linearizable(window: &[TimedOperation]) -> bool {
    let mut included_operations = Vec::new();
    let mut open_read_response_times = Vec::new();
    let mut is_acked_by_index = BTreeMap::new();
    for timed in window {
        match timed.operation {
            Operation::Appended(index) => drop(is_acked_by_index.insert(index, true)),
            Operation::Read(end) => {
                open_read_response_times.retain(|responded_at| *responded_at >= timed.called_at);
                if open_read_response_times.len() == OVERLAPPING_READS_MAX {
                    continue;
                }
                open_read_response_times.push(timed.responded_at);
                is_acked_by_index.entry(end).or_insert(false);
            }
        }
        included_operations.push(*timed);
    }
    // An entry that was only seen by reads may have been appended at any time.
    let unacked_appends = is_acked_by_index
        .iter()
        .filter(|(_, is_acked)| !**is_acked)
        .map(|(index, _)| Operation::Appended(*index));
    included_operations.extend(unacked_appends.map(|operation| TimedOperation {
        operation,
        called_at: 0,
        responded_at: u64::MAX,
    }));
    // The model's log contains only the entries that occur in the window, so renumber them from 1.
    let model_indexes: BTreeMap<u64, u64> = is_acked_by_index.into_keys().zip(1..).collect();
    let mut events = Vec::new();
    for (number, timed) in included_operations.iter().enumerate() {
        let operation = match timed.operation {
            Operation::Appended(index) => Operation::Appended(model_indexes[&index]),
            Operation::Read(end) => Operation::Read(model_indexes[&end]),
        };
        events.push(((timed.called_at, false), (number, Action::Call(operation))));
        events.push(((timed.responded_at, true), (number, Action::Response(operation))));
    }
    // The key is (time, is a response), so a call sorts before a response at the same time and the two overlap.
    events.sort_by_key(|(sort_key, _)| *sort_key);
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

    /// Whether a history stays linearizable after `extend` adds to it. In that history, entry `n` is appended between
    /// the times `10 * n` and `10 * n + 8`.
    fn is_linearizable_with(extend: impl FnOnce(&mut LogHistory)) -> bool {
        let mut history = LogHistory::default();
        (1..500).for_each(|n| history.record_append(10 * n, 10 * n + 8, n));
        extend(&mut history);
        history.check_linearizable().is_ok()
    }

    #[test]
    fn read_may_see_or_miss_concurrent_append() {
        // Entry 300 is appended between the times 3000 and 3008, so a read in that interval may end at 299 or 300.
        assert!(is_linearizable_with(|history| (0..40).for_each(|n| history.record_read(
            3001,
            3007,
            299 + n % 2
        ))));
        assert!(
            is_linearizable_with(|history| history.record_read(6000, 6001, 777)),
            "entries appended by other clients"
        );
    }

    #[test]
    fn impossible_responses_are_not_linearizable() {
        // Entry 300 is acknowledged at time 3008, and the append of entry 301 is called at time 3010.
        assert!(!is_linearizable_with(|history| history.record_read(3009, 9000, 299)), "a stale read");
        assert!(
            !is_linearizable_with(|history| history.record_read(3001, 3009, 301)),
            "read of an entry before its append was called"
        );
        assert!(
            !is_linearizable_with(|history| history.record_append(3001, 3009, 300)),
            "two appends got the same index"
        );
        let can_share_entry = |second_called_at| {
            is_linearizable_with(|history| {
                [6000, second_called_at]
                    .into_iter()
                    .for_each(|at| history.record_packed_append(at, at + 8, 500))
            })
        };
        assert!(can_share_entry(6007) && !can_share_entry(6009), "one entry for appends that do not overlap");
        let non_monotonic_reads = |history: &mut LogHistory| {
            history.record_read(3001, 3002, 300);
            history.record_read(3003, 3004, 299);
        };
        assert!(!is_linearizable_with(non_monotonic_reads));
    }
}
