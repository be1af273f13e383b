//! Histories of operations on the key space, checked by an external linearizability checker (`todc-utils`, after Wing
//! and Gong, with the cache of Lowe).
//!
//! The search takes exponential time in the number of overlapping operations. So a history is short and has few changes
//! of unknown outcome. When it is full, another key is used.

use std::collections::BTreeMap;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

/// The maximum number of operations in a history.
const OPERATIONS_MAX: usize = 60;
/// The maximum number of changes of unknown outcome in a history. Each overlaps all later operations.
const UNKNOWN_MAX: usize = 5;

/// A value, as a number that no other change writes. 0 means that the key is absent.
pub(crate) type Value = u64;

/// An operation that was called.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Call {
    key: usize,
    at: usize,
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
    /// The change was made. Holds the key's new version, or `None` if it was deleted.
    Changed(Option<u64>),
    /// The change was not made: the key has this version.
    Conflict(u64),
    /// The change may take effect at any time, or never.
    Unknown,
    /// Nothing was done, and will not be.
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
        let newest = self.0.last().and_then(|history| history.versions.last_key_value());
        (self.0.len() - 1, newest.map(|(version, _)| *version))
    }

    /// Records the call of an operation on a key.
    pub(crate) fn call(&mut self, key: usize, asked: KeyRequest) -> Call {
        Call { key, at: self.0[key].call(asked) }
    }

    /// Records the answer to a call. A call without an answer has an unknown outcome.
    pub(crate) fn answer(&mut self, call: Call, told: KeyOutcome) {
        self.0[call.key].answer(call.at, told);
    }

    /// Operations in all histories.
    pub(crate) fn operations(&self) -> usize {
        self.0.iter().map(|history| history.asked.len()).sum()
    }

    /// Whether each history has an order of its operations, within their times, that explains all answers.
    ///
    /// # Errors
    /// The history that has none.
    pub(crate) fn judge(&self) -> Result<(), String> {
        match self.0.iter().position(|history| !history.is_linearizable()) {
            Some(key) => Err(format!("no order explains what was told of key {key}: {:?}", self.0[key])),
            None => Ok(()),
        }
    }
}

#[derive(Clone, Default, Debug)]
struct KeyHistory {
    asked: Vec<KeyRequest>,
    told: BTreeMap<usize, KeyOutcome>,
    /// Calls and answers in time order, as (operation, is an answer).
    events: Vec<(usize, bool)>,
    /// The value of each version that a client has seen.
    versions: BTreeMap<u64, Value>,
}

impl KeyHistory {
    fn call(&mut self, asked: KeyRequest) -> usize {
        self.asked.push(asked);
        self.events.push((self.asked.len() - 1, false));
        self.asked.len() - 1
    }

    fn answer(&mut self, at: usize, told: KeyOutcome) {
        let version = match (told, self.asked[at]) {
            (KeyOutcome::Found(value, version), _) => Some((version, value)),
            (KeyOutcome::Changed(Some(version)), KeyRequest::Change { to, .. }) => Some((version, to)),
            _ => None,
        };
        self.versions.extend(version.filter(|(version, _)| *version > 0));
        self.told.insert(at, told);
        self.events.push((at, true));
    }

    /// Whether another key is to be used from now on.
    fn is_full(&self) -> bool {
        let unknown = self.told.values().filter(|told| **told == KeyOutcome::Unknown).count();
        self.asked.len() >= OPERATIONS_MAX || unknown >= UNKNOWN_MAX
    }

    fn is_linearizable(&self) -> bool {
        let operation = |at: usize| {
            let value = |version: u64| match version {
                0 => Some(0),
                _ => self.versions.get(&version).copied(),
            };
            let told = self.told.get(&at).copied().unwrap_or(KeyOutcome::Unknown);
            match (self.asked[at], told) {
                (_, KeyOutcome::Failed) | (KeyRequest::Get, KeyOutcome::Unknown) => None,
                (KeyRequest::Get, KeyOutcome::Found(found, _)) => Some(Operation::Got(found)),
                (KeyRequest::Change { to, expected }, told) => {
                    // A version that no client has seen stands for a value that no operation uses.
                    let expected = expected.map(|version| value(version).unwrap_or(Value::MAX));
                    Some(match told {
                        KeyOutcome::Conflict(now) => Operation::Conflicted { expected, now: value(now) },
                        KeyOutcome::Unknown => Operation::MayHaveChanged { to, expected },
                        _ => Operation::Changed { to, expected },
                    })
                }
                (KeyRequest::Get, _) => Some(Operation::Impossible),
            }
        };
        let operations: Vec<Option<Operation>> = (0..self.asked.len()).map(operation).collect();
        let ends = |at: usize| !matches!(self.told.get(&at), None | Some(KeyOutcome::Unknown));
        let within = self.events.iter().filter(|(at, answer)| !answer || ends(*at)).copied();
        // An operation that may take effect at any later time gets its answer after all others.
        let open = (0..self.asked.len()).filter(|at| !ends(*at)).map(|at| (at, true));
        let actions: Vec<_> = within
            .chain(open)
            .filter_map(|(at, answer)| {
                let operation = operations[at]?;
                Some((at, if answer { Action::Response(operation) } else { Action::Call(operation) }))
            })
            .collect();
        actions.is_empty() || WGLChecker::<KeyModel>::is_linearizable(History::from_actions(actions))
    }
}

/// An operation with its outcome.
#[derive(Clone, Copy, Debug)]
enum Operation {
    Got(Value),
    Changed { to: Value, expected: Option<Value> },
    Conflicted { expected: Option<Value>, now: Option<Value> },
    MayHaveChanged { to: Value, expected: Option<Value> },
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
            Operation::Conflicted { expected, now } => {
                (!matches(expected) && now.is_none_or(|now| now == *state), *state)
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

    const PUT: fn(Value) -> KeyRequest = |to| KeyRequest::Change { to, expected: None };

    /// Builds a history of operations that do not overlap.
    fn in_turn(steps: &[(KeyRequest, KeyOutcome)]) -> KeyHistory {
        let mut history = KeyHistory::default();
        for (asked, told) in steps {
            let at = history.call(*asked);
            history.answer(at, *told);
        }
        history
    }

    #[test]
    fn answers_that_contradict_each_other_are_found() {
        let put = (PUT(1), KeyOutcome::Changed(Some(10)));
        let judged = |more: &[(KeyRequest, KeyOutcome)]| in_turn(&[&[put], more].concat()).is_linearizable();
        assert!(judged(&[(KeyRequest::Get, KeyOutcome::Found(1, 10))]));
        assert!(!judged(&[(KeyRequest::Get, KeyOutcome::Found(0, 0))]), "a stale read");
        let second = KeyRequest::Change { to: 2, expected: Some(10) };
        assert!(judged(&[
            (second, KeyOutcome::Changed(Some(11))),
            (KeyRequest::Get, KeyOutcome::Found(2, 11))
        ]));
        assert!(!judged(&[(second, KeyOutcome::Conflict(10))]), "it has the version that was expected");
        let twice = [(second, KeyOutcome::Changed(Some(11))), (second, KeyOutcome::Changed(Some(12)))];
        assert!(!judged(&twice), "two that both replace the same version");
        assert!(judged(&[(PUT(0), KeyOutcome::Changed(None)), (KeyRequest::Get, KeyOutcome::Found(0, 0))]));
        assert!(!judged(&[(PUT(0), KeyOutcome::Changed(None)), (KeyRequest::Get, KeyOutcome::Found(1, 10))]));
    }

    #[test]
    fn a_change_of_an_unknown_outcome_takes_effect_at_any_later_time_or_never() {
        let unknown = (PUT(7), KeyOutcome::Unknown);
        let got = |value, version| (KeyRequest::Get, KeyOutcome::Found(value, version));
        assert!(in_turn(&[unknown, got(0, 0), got(7, 5), got(7, 5)]).is_linearizable());
        assert!(in_turn(&[unknown, got(0, 0), got(0, 0)]).is_linearizable());
        assert!(!in_turn(&[unknown, got(7, 5), got(0, 0)]).is_linearizable(), "and not back");
        assert!(!in_turn(&[(PUT(7), KeyOutcome::Failed), got(7, 5)]).is_linearizable());
    }

    #[test]
    fn what_overlaps_may_come_in_either_order() {
        let mut history = KeyHistory::default();
        let calls = [history.call(PUT(1)), history.call(PUT(2))];
        calls.iter().zip([20, 10]).for_each(|(at, v)| history.answer(*at, KeyOutcome::Changed(Some(v))));
        let read = history.call(KeyRequest::Get);
        history.answer(read, KeyOutcome::Found(1, 20));
        assert!(history.is_linearizable());
        let again = history.call(KeyRequest::Get);
        history.answer(again, KeyOutcome::Found(2, 10));
        assert!(!history.is_linearizable());
    }
}
