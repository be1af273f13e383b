//! Histories of operations on the consistent core's key-value store, checked by an external linearizability checker
//! (`todc-utils`, which implements the algorithm of Wing and Gong with Lowe's cache).
//!
//! The search takes time exponential in the number of overlapping operations, so each history is kept short and has few
//! changes of unknown outcome. When a history is full, clients move on to another key.

use std::collections::BTreeMap;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

/// The maximum number of operations in a history.
const OPERATIONS_MAX: usize = 60;
/// The maximum number of changes of unknown outcome in a history. Each overlaps all later operations.
const UNKNOWN_OUTCOMES_MAX: usize = 5;

/// A value, as a number that no other change writes. 0 means that the key is absent.
pub(crate) type Value = u64;

/// Identifies a recorded call by the number of its key and its index in that key's history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Call {
    key: usize,
    index: usize,
}

/// A request on a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum KeyRequest {
    /// Reads the value.
    Get,
    /// Sets the value if the key has the expected version.
    Change {
        /// The new value.
        to: Value,
        /// The version that the key must have. 0 requires an absent key, and `None` accepts any version.
        expected: Option<u64>,
    },
}

/// The outcome of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum KeyOutcome {
    /// The key has this value and version. Both are 0 if it is absent.
    Found(Value, u64),
    /// The change was applied. Holds the key's new version, or `None` if the key was deleted.
    Changed(Option<u64>),
    /// The change was rejected, because the key has this version.
    Conflict(u64),
    /// The change may take effect at any time, or never.
    Unknown,
    /// The request had no effect and never will.
    Failed,
}

/// The histories of keys that were used one after the other.
#[derive(Clone, Default, Debug)]
pub(crate) struct KeyHistories(Vec<KeyHistory>);

impl KeyHistories {
    /// Returns the number of the key to use, and its newest version that any client has seen.
    pub(crate) fn key(&mut self) -> (usize, Option<u64>) {
        if self.0.last().is_none_or(KeyHistory::is_full) {
            self.0.push(KeyHistory::default());
        }
        let newest_version = self.0.last().and_then(|history| history.versions.last_key_value());
        (self.0.len() - 1, newest_version.map(|(version, _)| *version))
    }

    /// Records the call of an operation on a key.
    pub(crate) fn call(&mut self, key: usize, request: KeyRequest) -> Call {
        Call { key, index: self.0[key].call(request) }
    }

    /// Records the response to a call. A call without a response has an unknown outcome.
    pub(crate) fn respond(&mut self, call: Call, outcome: KeyOutcome) {
        if !self.0[call.key].has_ended {
            self.0[call.key].respond(call.index, outcome);
        }
    }

    /// Ends the histories of the keys so far, because a recovery may have undone their changes. Their pending calls get
    /// no response, and clients continue with a new key.
    pub(crate) fn end_histories(&mut self) {
        self.0.iter_mut().for_each(|history| history.has_ended = true);
    }

    /// Returns the number of operations in all histories.
    pub(crate) fn operations(&self) -> usize {
        self.0.iter().map(|history| history.requests.len()).sum()
    }

    /// Checks that each history is linearizable: some order of its operations, consistent with their call and response
    /// times, explains all responses.
    ///
    /// # Errors
    /// Describes the first history that is not linearizable.
    pub(crate) fn check_linearizable(&self) -> Result<(), String> {
        match self.0.iter().position(|history| !history.is_linearizable()) {
            Some(key) => Err(format!("the history of key {key} is not linearizable: {:?}", self.0[key])),
            None => Ok(()),
        }
    }
}

#[derive(Clone, Default, Debug)]
struct KeyHistory {
    requests: Vec<KeyRequest>,
    outcomes: BTreeMap<usize, KeyOutcome>,
    /// Calls and responses in time order, as (operation index, is a response).
    events: Vec<(usize, bool)>,
    /// The value of each version that a client has seen.
    versions: BTreeMap<u64, Value>,
    has_ended: bool,
}

impl KeyHistory {
    fn call(&mut self, request: KeyRequest) -> usize {
        self.requests.push(request);
        self.events.push((self.requests.len() - 1, false));
        self.requests.len() - 1
    }

    fn respond(&mut self, index: usize, outcome: KeyOutcome) {
        let version = match (outcome, self.requests[index]) {
            (KeyOutcome::Found(value, version), _) => Some((version, value)),
            (KeyOutcome::Changed(Some(version)), KeyRequest::Change { to, .. }) => Some((version, to)),
            _ => None,
        };
        self.versions.extend(version.filter(|(version, _)| *version > 0));
        self.outcomes.insert(index, outcome);
        self.events.push((index, true));
    }

    /// Whether this history has reached its limits, so that clients must use another key from now on.
    fn is_full(&self) -> bool {
        let unknown_outcomes =
            self.outcomes.values().filter(|outcome| **outcome == KeyOutcome::Unknown).count();
        self.has_ended || self.requests.len() >= OPERATIONS_MAX || unknown_outcomes >= UNKNOWN_OUTCOMES_MAX
    }

    fn is_linearizable(&self) -> bool {
        let operation = |index: usize| {
            let value_at = |version: u64| match version {
                0 => Some(0),
                _ => self.versions.get(&version).copied(),
            };
            let outcome = self.outcomes.get(&index).copied().unwrap_or(KeyOutcome::Unknown);
            match (self.requests[index], outcome) {
                (_, KeyOutcome::Failed) | (KeyRequest::Get, KeyOutcome::Unknown) => None,
                (KeyRequest::Get, KeyOutcome::Found(found, _)) => Some(Operation::Got(found)),
                (KeyRequest::Change { to, expected }, outcome) => {
                    // A version that no client has seen stands for a value that no operation uses.
                    let expected = expected.map(|version| value_at(version).unwrap_or(Value::MAX));
                    Some(match outcome {
                        KeyOutcome::Conflict(current_version) => {
                            Operation::Conflicted { expected, current: value_at(current_version) }
                        }
                        KeyOutcome::Unknown => Operation::MayHaveChanged { to, expected },
                        _ => Operation::Changed { to, expected },
                    })
                }
                (KeyRequest::Get, _) => Some(Operation::Impossible),
            }
        };
        let operations: Vec<Option<Operation>> = (0..self.requests.len()).map(operation).collect();
        let has_outcome =
            |index: usize| !matches!(self.outcomes.get(&index), None | Some(KeyOutcome::Unknown));
        let observed_events =
            self.events.iter().filter(|(index, is_response)| !is_response || has_outcome(*index)).copied();
        // An operation that may take effect at any later time gets its response after all others.
        let deferred_responses =
            (0..self.requests.len()).filter(|index| !has_outcome(*index)).map(|index| (index, true));
        let actions: Vec<_> = observed_events
            .chain(deferred_responses)
            .filter_map(|(index, is_response)| {
                let operation = operations[index]?;
                Some((index, if is_response { Action::Response(operation) } else { Action::Call(operation) }))
            })
            .collect();
        actions.is_empty() || WGLChecker::<KeyModel>::is_linearizable(History::from_actions(actions))
    }
}

/// An operation with its outcome.
#[derive(Clone, Copy, Debug)]
enum Operation {
    /// A read that returned this value.
    Got(Value),
    /// A change that was applied. Every value is unique, so `expected` names the expected version by its value.
    Changed { to: Value, expected: Option<Value> },
    /// A change that was rejected. `current` is `None` if no client has seen the value of the key's current version.
    Conflicted { expected: Option<Value>, current: Option<Value> },
    /// A change whose outcome is unknown.
    MayHaveChanged { to: Value, expected: Option<Value> },
    /// A read that got the response of a change, which no order of operations can explain.
    Impossible,
}

/// The sequential specification of one key.
struct KeyModel;

impl Specification for KeyModel {
    type State = Value;
    type Operation = Operation;

    fn init() -> Value {
        0
    }

    fn apply(operation: &Operation, state: &Value) -> (bool, Value) {
        let matches = |expected: &Option<Value>| expected.is_none_or(|expected| expected == *state);
        match operation {
            Operation::Got(found) => (found == state, *state),
            Operation::Changed { to, expected } => (matches(expected), *to),
            Operation::Conflicted { expected, current } => {
                (!matches(expected) && current.is_none_or(|current| current == *state), *state)
            }
            Operation::MayHaveChanged { to, expected } => {
                (true, if matches(expected) { *to } else { *state })
            }
            Operation::Impossible => (false, *state),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an unconditional change to the given value. The value 0 deletes the key.
    const PUT: fn(Value) -> KeyRequest = |to| KeyRequest::Change { to, expected: None };

    /// Builds a history of operations that do not overlap.
    fn sequential_history(steps: &[(KeyRequest, KeyOutcome)]) -> KeyHistory {
        let mut history = KeyHistory::default();
        for (request, outcome) in steps {
            let call_index = history.call(*request);
            history.respond(call_index, *outcome);
        }
        history
    }

    #[test]
    fn contradictory_responses_are_not_linearizable() {
        let put = (PUT(1), KeyOutcome::Changed(Some(10)));
        let is_linearizable_with = |steps: &[(KeyRequest, KeyOutcome)]| {
            sequential_history(&[&[put], steps].concat()).is_linearizable()
        };
        assert!(is_linearizable_with(&[(KeyRequest::Get, KeyOutcome::Found(1, 10))]));
        assert!(!is_linearizable_with(&[(KeyRequest::Get, KeyOutcome::Found(0, 0))]), "a stale read");
        let replace_version_10 = KeyRequest::Change { to: 2, expected: Some(10) };
        assert!(is_linearizable_with(&[
            (replace_version_10, KeyOutcome::Changed(Some(11))),
            (KeyRequest::Get, KeyOutcome::Found(2, 11))
        ]));
        assert!(
            !is_linearizable_with(&[(replace_version_10, KeyOutcome::Conflict(10))]),
            "conflict although the key has the expected version"
        );
        let replaced_twice = [
            (replace_version_10, KeyOutcome::Changed(Some(11))),
            (replace_version_10, KeyOutcome::Changed(Some(12))),
        ];
        assert!(!is_linearizable_with(&replaced_twice), "two changes replace the same version");
        assert!(is_linearizable_with(&[
            (PUT(0), KeyOutcome::Changed(None)),
            (KeyRequest::Get, KeyOutcome::Found(0, 0))
        ]));
        assert!(!is_linearizable_with(&[
            (PUT(0), KeyOutcome::Changed(None)),
            (KeyRequest::Get, KeyOutcome::Found(1, 10))
        ]));
    }

    #[test]
    fn change_with_unknown_outcome_takes_effect_later_or_never() {
        let unknown_put = (PUT(7), KeyOutcome::Unknown);
        let got = |value, version| (KeyRequest::Get, KeyOutcome::Found(value, version));
        assert!(sequential_history(&[unknown_put, got(0, 0), got(7, 5), got(7, 5)]).is_linearizable());
        assert!(sequential_history(&[unknown_put, got(0, 0), got(0, 0)]).is_linearizable());
        assert!(
            !sequential_history(&[unknown_put, got(7, 5), got(0, 0)]).is_linearizable(),
            "a change cannot be undone"
        );
        assert!(!sequential_history(&[(PUT(7), KeyOutcome::Failed), got(7, 5)]).is_linearizable());
    }

    #[test]
    fn overlapping_changes_may_apply_in_either_order() {
        let mut history = KeyHistory::default();
        let calls = [history.call(PUT(1)), history.call(PUT(2))];
        calls
            .iter()
            .zip([20, 10])
            .for_each(|(call, version)| history.respond(*call, KeyOutcome::Changed(Some(version))));
        let read = history.call(KeyRequest::Get);
        history.respond(read, KeyOutcome::Found(1, 20));
        assert!(history.is_linearizable());
        let second_read = history.call(KeyRequest::Get);
        history.respond(second_read, KeyOutcome::Found(2, 10));
        assert!(!history.is_linearizable());
    }
}
