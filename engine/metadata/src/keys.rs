//! The key space: small values that the programs of a cluster agree on, such as settings and locations.
//!
//! Every change has a number, its *version*. The versions of all keys are one sequence, so of two values the one with
//! the higher version was written later. A change may name the version that the key must have, and is refused
//! otherwise: two programs that change the same key notice each other.

use crate::access::OwnershipCounts;
use crate::command::Outcome;
use crate::history::{Change, ChangeHistory};
use crate::pages::{Page, PagedMap};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tidelog_types::PrincipalId;

/// Most bytes of a key.
pub const KEY_BYTES_MAX: usize = 1024;
/// Most bytes of a value, so that it fits into an answer together with its key.
pub const VALUE_BYTES_MAX: usize = 24 << 10;
/// Most bytes of all keys and values together.
pub const SPACE_BYTES_MAX: u64 = 64 << 20;
/// The overhead counted for an entry, beside its key and value.
const ENTRY_BYTES: u64 = 64;

/// The value of a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Value {
    pub(crate) version: u64,
    pub(crate) bytes: Vec<u8>,
    /// The lease that the key is attached to, or 0 for none.
    pub(crate) lease: u64,
    /// The client that has written the value, whose quota it counts for.
    pub(crate) owner: PrincipalId,
}

/// The key space.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Keys {
    /// The version of the last change.
    pub(crate) version: u64,
    pub(crate) values: PagedMap<Value>,
    pub(crate) history: ChangeHistory,
    pub(crate) owned: OwnershipCounts,
    pub(crate) owned_bytes: OwnershipCounts,
    /// The total size of all entries.
    bytes: u64,
}

pub(crate) fn size(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64 + ENTRY_BYTES
}

impl Keys {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Counts an entry of this size in, with `step` 1, or out, with -1.
    fn count(&mut self, owner: PrincipalId, bytes: u64, step: i64) {
        let bytes = bytes.cast_signed() * step;
        self.bytes = self.bytes.saturating_add_signed(bytes);
        self.owned.count(owner, step);
        self.owned_bytes.count(owner, bytes);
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
            return Outcome::Refused(format!(
                "a key has 1 to {KEY_BYTES_MAX} bytes, and this one has {}",
                key.len()
            ));
        }
        if value.len() > VALUE_BYTES_MAX {
            return Outcome::Refused(format!(
                "a value has at most {VALUE_BYTES_MAX} bytes, and this one has {}: keep it in a partition, and its place here",
                value.len()
            ));
        }
        let before = self.values.get(&key);
        if let Some(conflict) = conflict(before, expected) {
            return conflict;
        }
        let freed = before.map_or(0, |before| size(&key, &before.bytes));
        let bytes = self.bytes - freed + size(&key, &value);
        if bytes > SPACE_BYTES_MAX && bytes > self.bytes {
            return Outcome::Refused(format!(
                "the key space is full: all keys and values have at most {SPACE_BYTES_MAX} bytes together. Delete some"
            ));
        }
        if let Some(owner) = before.map(|before| before.owner) {
            self.count(owner, freed, -1);
        }
        self.count(owner, size(&key, &value), 1);
        self.version += 1;
        self.history.add(Change { version: self.version, key: key.clone(), value: Some(value.clone()) });
        self.values.insert(key, Value { version: self.version, bytes: value, lease, owner });
        Outcome::Done { version: self.version }
    }

    /// Deletes a key, which must have the version `expected`. Deleting an absent key changes nothing.
    pub(crate) fn delete(&mut self, key: &[u8], expected: Option<u64>) -> Outcome {
        let before = self.values.get(key);
        if let Some(conflict) = conflict(before, expected) {
            return conflict;
        }
        self.delete_all(&BTreeSet::from([key.to_vec()]));
        Outcome::Done { version: self.version }
    }

    /// Deletes keys in one change, if any of them is there.
    pub(crate) fn delete_all(&mut self, keys: &BTreeSet<Vec<u8>>) {
        let version = self.version + 1;
        for key in keys {
            if let Some(before) = self.values.remove(key) {
                self.count(before.1.owner, size(key, &before.1.bytes), -1);
                self.version = version;
                self.history.add(Change { version, key: key.clone(), value: None });
            }
        }
    }

    /// Raises the version to `floor`. Lower versions may have been given to changes that are lost, so watchers must
    /// read the keys again.
    pub(crate) fn rise_above(&mut self, floor: u64) {
        if self.version < floor {
            self.version = floor;
            self.history.begin_after(floor);
            tidelog_types::Branch::VersionsRise.mark();
        }
    }

    /// Returns the lease that a key is attached to, or 0 for none.
    pub(crate) fn lease_of(&self, key: &[u8]) -> u64 {
        self.values.get(key).map_or(0, |value| value.lease)
    }

    /// Returns an empty key space at `version`.
    pub(crate) fn at(version: u64, history: ChangeHistory) -> Keys {
        Keys { version, history, ..Keys::default() }
    }

    /// Adds a page of a snapshot. Returns false if the page is invalid.
    pub(crate) fn restore(&mut self, page: Page<Value>) -> bool {
        page.iter().for_each(|entry| self.count(entry.1.owner, size(&entry.0, &entry.1.bytes), 1));
        let known = page.iter().all(|entry| (1..=self.version).contains(&entry.1.version));
        known && self.values.append(page)
    }
}

/// Returns a conflict if the key's version is not the expected one.
fn conflict(before: Option<&Value>, expected: Option<u64>) -> Option<Outcome> {
    let version = before.map_or(0, |before| before.version);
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
    fn two_programs_that_change_a_key_notice_each_other() {
        let mut keys = Keys::default();
        assert_eq!(put(&mut keys, "a", "1", Some(0)), Outcome::Done { version: 1 });
        assert_eq!(put(&mut keys, "a", "2", Some(0)), Outcome::Conflict { version: 1 });
        assert_eq!(put(&mut keys, "b", "1", None), Outcome::Done { version: 2 });
        assert_eq!(put(&mut keys, "a", "2", Some(1)), Outcome::Done { version: 3 });
        assert_eq!(keys.delete(b"a", Some(1)), Outcome::Conflict { version: 3 });
        assert_eq!(keys.delete(b"a", Some(3)), Outcome::Done { version: 4 });
        assert_eq!(keys.delete(b"a", None), Outcome::Done { version: 4 }, "it is gone already");
        assert_eq!(put(&mut keys, "a", "3", Some(3)), Outcome::Conflict { version: 0 });
        assert_eq!(keys.bytes, size(b"b", b"1"));
    }

    #[test]
    fn everything_has_a_bound() {
        let mut keys = Keys::default();
        let refused = |outcome: Outcome, expected: &str| match outcome {
            Outcome::Refused(why) => assert!(why.contains(expected), "{why}"),
            other => panic!("{other:?}"),
        };
        refused(put(&mut keys, vec![], vec![], None), "a key has 1 to 1024 bytes, and this one has 0");
        refused(put(&mut keys, vec![1; 1025], vec![], None), "this one has 1025");
        refused(
            put(&mut keys, vec![1], vec![0; VALUE_BYTES_MAX + 1], None),
            "a value has at most 24576 bytes",
        );
        let mut last = 0u32;
        while let Outcome::Done { .. } = put(&mut keys, last.to_be_bytes(), vec![0; VALUE_BYTES_MAX], None) {
            last += 1;
        }
        assert!(
            u64::from(last) * VALUE_BYTES_MAX as u64 > SPACE_BYTES_MAX - (64 << 10) - u64::from(last) * 68
        );
        refused(put(&mut keys, "more", vec![0; VALUE_BYTES_MAX], None), "the key space is full");
        let smaller = put(&mut keys, 0u32.to_be_bytes(), vec![], None);
        assert!(matches!(smaller, Outcome::Done { .. }), "who makes a value smaller is not refused");
        assert!(matches!(keys.delete(&1u32.to_be_bytes(), None), Outcome::Done { .. }));
        assert!(matches!(put(&mut keys, "more", vec![0; VALUE_BYTES_MAX], None), Outcome::Done { .. }));
    }
}
