//! The key space: the core's key-value store, for small values that the applications of a cluster agree on, such as
//! settings and locations.
//!
//! Every change has a number, its *version*. All keys share one sequence of versions, so of two values the one with the
//! higher version was written later. A change may name the version that the key must have, and is rejected otherwise
//! (compare-and-swap), so two applications that change the same key detect the conflict.

use crate::fair_share::OwnershipCounts;
use crate::history::{Change, ChangeHistory};
use crate::outcome::Outcome;
use crate::pages::{Page, PagedMap};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tidelog_types::PrincipalId;

/// The maximum size of a key, in bytes.
pub const KEY_BYTES_MAX: usize = 1024;
/// The maximum size of a value in bytes, so that it fits into a query response together with its key.
pub const VALUE_BYTES_MAX: usize = 24 << 10;
/// The maximum total size of all keys and values, in bytes.
pub const KEY_SPACE_BYTES_MAX: u64 = 64 << 20;
/// The overhead that is counted for each entry, in addition to its key and value.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// The value of a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Value {
    pub(crate) version: u64,
    pub(crate) bytes: Vec<u8>,
    /// The lease that the key is attached to, or 0 for none.
    pub(crate) lease: u64,
    /// The client that wrote the value, and whose quota it counts against.
    pub(crate) owner: PrincipalId,
}

/// The key space.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Keys {
    /// The version of the last change.
    pub(crate) version: u64,
    pub(crate) values: PagedMap<Value>,
    pub(crate) history: ChangeHistory,
    pub(crate) keys_by_owner: OwnershipCounts,
    pub(crate) bytes_by_owner: OwnershipCounts,
    /// The total size of all entries.
    bytes: u64,
}

/// The bytes that a key and its value count against [`KEY_SPACE_BYTES_MAX`].
pub(crate) fn entry_size(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64 + ENTRY_OVERHEAD_BYTES
}

impl Keys {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds an entry of `bytes` to the totals if `sign` is 1, or subtracts it if `sign` is -1.
    fn adjust_usage(&mut self, owner: PrincipalId, bytes: u64, sign: i64) {
        let bytes = bytes.cast_signed() * sign;
        self.bytes = self.bytes.saturating_add_signed(bytes);
        self.keys_by_owner.adjust(owner, sign);
        self.bytes_by_owner.adjust(owner, bytes);
    }

    /// Sets a key. `expected` is the version that it must have, where 0 means that it must not exist. `lease` is the
    /// lease to attach it to, or 0 for none.
    pub(crate) fn put(
        &mut self,
        key: Vec<u8>,
        value: Vec<u8>,
        expected: Option<u64>,
        lease: u64,
        owner: PrincipalId,
    ) -> Outcome {
        if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
            return Outcome::Rejected(format!(
                "a key must have 1 to {KEY_BYTES_MAX} bytes, but this key has {}",
                key.len()
            ));
        }
        if value.len() > VALUE_BYTES_MAX {
            return Outcome::Rejected(format!(
                "a value can have at most {VALUE_BYTES_MAX} bytes, but this value has {}: append it to a log, and \
                 store its offset under the key",
                value.len()
            ));
        }
        let previous = self.values.get(&key);
        if let Some(conflict) = conflict(previous, expected) {
            return conflict;
        }
        let freed_bytes = previous.map_or(0, |previous| entry_size(&key, &previous.bytes));
        let new_total_bytes = self.bytes - freed_bytes + entry_size(&key, &value);
        if new_total_bytes > KEY_SPACE_BYTES_MAX && new_total_bytes > self.bytes {
            return Outcome::Rejected(format!(
                "the key space is full: keys and values are limited to {KEY_SPACE_BYTES_MAX} bytes in total. Delete \
                 some keys"
            ));
        }
        if let Some(owner) = previous.map(|previous| previous.owner) {
            self.adjust_usage(owner, freed_bytes, -1);
        }
        self.adjust_usage(owner, entry_size(&key, &value), 1);
        self.version += 1;
        self.history.add(Change { version: self.version, key: key.clone(), value: Some(value.clone()) });
        self.values.insert(key, Value { version: self.version, bytes: value, lease, owner });
        Outcome::Done { version: self.version }
    }

    /// Deletes a key, which must have the version `expected`. Deleting an absent key changes nothing.
    pub(crate) fn delete(&mut self, key: &[u8], expected: Option<u64>) -> Outcome {
        let previous = self.values.get(key);
        if let Some(conflict) = conflict(previous, expected) {
            return conflict;
        }
        self.delete_all(&BTreeSet::from([key.to_vec()]));
        Outcome::Done { version: self.version }
    }

    /// Deletes those of `keys` that exist, all under one version.
    pub(crate) fn delete_all(&mut self, keys: &BTreeSet<Vec<u8>>) {
        let version = self.version + 1;
        for key in keys {
            if let Some(previous) = self.values.remove(key) {
                self.adjust_usage(previous.1.owner, entry_size(key, &previous.1.bytes), -1);
                self.version = version;
                self.history.add(Change { version, key: key.clone(), value: None });
            }
        }
    }

    /// Raises the version to `floor`, the lower bound of the current [recovery epoch](crate::epoch). Lower versions may
    /// have been used by changes in a lost part of the core's log, so watchers must read the keys again.
    pub(crate) fn raise_floor(&mut self, floor: u64) {
        if self.version < floor {
            self.version = floor;
            self.history.begin_after(floor);
            tidelog_types::Branch::KeyVersionsRaised.mark();
        }
    }

    /// Returns the lease that a key is attached to, or 0 for none.
    pub(crate) fn lease_of(&self, key: &[u8]) -> u64 {
        self.values.get(key).map_or(0, |value| value.lease)
    }

    /// Returns an empty key space at `version`.
    pub(crate) fn at_version(version: u64, history: ChangeHistory) -> Keys {
        Keys { version, history, ..Keys::default() }
    }

    /// Adds a page of a snapshot. Returns false if the page is invalid.
    pub(crate) fn restore(&mut self, page: Page<Value>) -> bool {
        page.iter()
            .for_each(|entry| self.adjust_usage(entry.1.owner, entry_size(&entry.0, &entry.1.bytes), 1));
        let has_valid_versions = page.iter().all(|entry| (1..=self.version).contains(&entry.1.version));
        has_valid_versions && self.values.append(page)
    }
}

/// Returns a conflict if the key's version is not the expected one.
fn conflict(previous: Option<&Value>, expected: Option<u64>) -> Option<Outcome> {
    let version = previous.map_or(0, |previous| previous.version);
    expected.is_some_and(|expected| expected != version).then_some(Outcome::Conflict { version })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(
        keys: &mut Keys,
        key: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
        expected: Option<u64>,
    ) -> Outcome {
        keys.put(key.into(), value.into(), expected, 0, Default::default())
    }

    #[test]
    fn conditional_writes_detect_conflicts() {
        let mut keys = Keys::default();
        assert_eq!(put(&mut keys, "a", "1", Some(0)), Outcome::Done { version: 1 });
        assert_eq!(put(&mut keys, "a", "2", Some(0)), Outcome::Conflict { version: 1 });
        assert_eq!(put(&mut keys, "b", "1", None), Outcome::Done { version: 2 });
        assert_eq!(put(&mut keys, "a", "2", Some(1)), Outcome::Done { version: 3 });
        assert_eq!(keys.delete(b"a", Some(1)), Outcome::Conflict { version: 3 });
        assert_eq!(keys.delete(b"a", Some(3)), Outcome::Done { version: 4 });
        assert_eq!(keys.delete(b"a", None), Outcome::Done { version: 4 }, "the key is already deleted");
        assert_eq!(put(&mut keys, "a", "3", Some(3)), Outcome::Conflict { version: 0 });
        assert_eq!(keys.bytes, entry_size(b"b", b"1"));
    }

    #[test]
    fn key_value_and_total_sizes_are_limited() {
        let mut keys = Keys::default();
        let assert_rejected = |outcome: Outcome, expected: &str| match outcome {
            Outcome::Rejected(reason) => assert!(reason.contains(expected), "{reason}"),
            other => panic!("{other:?}"),
        };
        assert_rejected(
            put(&mut keys, vec![], vec![], None),
            "a key must have 1 to 1024 bytes, but this key has 0",
        );
        assert_rejected(put(&mut keys, vec![1; 1025], vec![], None), "this key has 1025");
        assert_rejected(
            put(&mut keys, vec![1], vec![0; VALUE_BYTES_MAX + 1], None),
            "a value can have at most 24576 bytes",
        );
        let mut key_count = 0u32;
        while let Outcome::Done { .. } =
            put(&mut keys, key_count.to_be_bytes(), vec![0; VALUE_BYTES_MAX], None)
        {
            key_count += 1;
        }
        // The values fill the key space to within 64 KiB, apart from 68 bytes per entry for its key and its overhead.
        assert!(
            u64::from(key_count) * VALUE_BYTES_MAX as u64
                > KEY_SPACE_BYTES_MAX - (64 << 10) - u64::from(key_count) * 68
        );
        assert_rejected(put(&mut keys, "more", vec![0; VALUE_BYTES_MAX], None), "the key space is full");
        let shrink_outcome = put(&mut keys, 0u32.to_be_bytes(), vec![], None);
        assert!(matches!(shrink_outcome, Outcome::Done { .. }), "shrinking a value is not rejected");
        assert!(matches!(keys.delete(&1u32.to_be_bytes(), None), Outcome::Done { .. }));
        assert!(matches!(put(&mut keys, "more", vec![0; VALUE_BYTES_MAX], None), Outcome::Done { .. }));
    }
}
