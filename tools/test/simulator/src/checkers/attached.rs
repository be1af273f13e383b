//! Checks keys that are attached to a lease (invariant 34).
//!
//! Each value begins with the lease that it was put with. The checker follows the changes that watches of all keys
//! deliver, so it knows which keys each lease has. A deletion that no program asked for is the end of a lease: it must
//! take all keys of that lease and no others. [`LeaseExpiryChecker`] judges whether the lease could have ended.

use super::tenures::LeaseExpiryChecker;
use super::{Verdict, Violation, ensure};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_metadata::{Change, KeyView};

/// Keys with this prefix may be attached to a lease.
pub(crate) const OWNED: &str = "owned/";

/// Tracks which keys are attached to which lease.
#[derive(Debug, Default)]
pub(crate) struct LeasedKeyChecker {
    /// The last version that was followed.
    version: u64,
    /// The lease of each key at that version, or 0 for none. Keys from before a gap in the history are missing.
    keys: BTreeMap<Vec<u8>, u64>,
    /// Keys that programs have asked to delete.
    deleted: BTreeSet<Vec<u8>>,
}

/// The lease that a value was put with.
fn lease_of(value: &[u8]) -> u64 {
    value.first_chunk().map_or(0, |lease| u64::from_le_bytes(*lease))
}

fn about(key: &[u8], why: &Violation) -> Violation {
    Violation { invariant: 34, message: format!("key {}: {}", key.escape_ascii(), why.message) }
}

impl LeasedKeyChecker {
    /// The last version that a watch of all keys has delivered.
    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    /// Records that a program is about to delete a key.
    pub(crate) fn deletes(&mut self, key: &[u8]) {
        self.deleted.insert(key.to_vec());
    }

    /// Applies and checks the changes that a watch of all keys delivered.
    pub(crate) fn follow(
        &mut self,
        changes: &[Change],
        tenures: &mut LeaseExpiryChecker,
        now: u64,
    ) -> Verdict {
        for together in changes.chunk_by(|one, next| one.version == next.version) {
            let Change { version, key, value } = &together[0];
            if *version <= self.version {
                continue;
            }
            if std::mem::replace(&mut self.version, *version) + 1 != *version {
                self.keys.clear();
            }
            match value {
                _ if !key.starts_with(OWNED.as_bytes()) => {}
                Some(value) => _ = self.keys.insert(key.clone(), lease_of(value)),
                None if together.len() == 1 && self.deleted.contains(key) => _ = self.keys.remove(key),
                None => self.lease_ends(together, tenures, now)?,
            }
        }
        Ok(())
    }

    fn lease_ends(&mut self, deleted: &[Change], tenures: &mut LeaseExpiryChecker, now: u64) -> Verdict {
        let gone: Vec<_> = deleted.iter().filter_map(|change| self.keys.remove_entry(&change.key)).collect();
        let (Some((key, lease)), version) = (gone.first(), self.version) else { return Ok(()) };
        ensure(34, *lease != 0 && gone.iter().all(|(_, other)| other == lease), || {
            let leases: Vec<u64> = gone.iter().map(|(_, lease)| *lease).collect();
            format!("version {version} deletes keys of the leases {leases:?}, and no program asked for that")
        })?;
        let stays = self.keys.iter().find(|(_, other)| *other == lease).map(|(key, _)| key.escape_ascii());
        ensure(34, stays.is_none(), || {
            let stays: String = stays.into_iter().flatten().map(char::from).collect();
            format!("version {version} deletes keys of lease {lease}, but not its key {stays}")
        })?;
        tenures.ended(*lease, now, "its keys were deleted").map_err(|why| about(key, &why))
    }

    /// Checks a linearizable list of all keys with the prefix [`OWNED`]. The request was sent at `asked`.
    pub(crate) fn listed(
        &self,
        version: u64,
        listed: &[KeyView],
        tenures: &LeaseExpiryChecker,
        asked: u64,
    ) -> Verdict {
        for KeyView { key, value, .. } in listed {
            tenures.lives(lease_of(value), asked, "its key was found").map_err(|why| about(key, &why))?;
        }
        self.keys.iter().filter(|_| version == self.version).try_for_each(|(key, lease)| {
            let found = listed.iter().find(|view| view.key == *key).map(|view| lease_of(&view.value));
            ensure(34, found == Some(*lease), || {
                let key = key.escape_ascii();
                format!(
                    "at version {version}, key {key} has lease {lease} by a watch and {found:?} by a list"
                )
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(version: u64, key: char, lease: Option<u64>) -> Change {
        let value = lease.map(|lease| lease.to_le_bytes().to_vec());
        Change { version, key: format!("{OWNED}{key}").into_bytes(), value }
    }

    /// Lease 5 lasts until 990 and has the keys `a` and `b`. Key `c` has no lease.
    fn attached() -> (LeasedKeyChecker, LeaseExpiryChecker) {
        let (mut attached, mut tenures) = (LeasedKeyChecker::default(), LeaseExpiryChecker::new(false));
        tenures.confirmed(5, 0, 1000, 1).unwrap();
        let puts = [change(1, 'a', Some(5)), change(2, 'b', Some(5)), change(3, 'c', Some(0))];
        attached.follow(&puts, &mut tenures, 2).unwrap();
        (attached, tenures)
    }

    #[test]
    fn the_end_of_a_lease_takes_exactly_its_keys() {
        let judged = |keys: &str, now| {
            let (mut attached, mut tenures) = attached();
            let changes: Vec<Change> = keys.chars().map(|key| change(4, key, None)).collect();
            attached.follow(&changes, &mut tenures, now).map_err(|why| why.invariant)
        };
        assert_eq!(judged("ab", 990), Ok(()));
        assert_eq!([judged("ab", 500), judged("b", 990), judged("abc", 990), judged("c", 990)], [Err(34); 4]);
    }

    #[test]
    fn a_key_that_outlives_its_lease_or_is_missing_is_found() {
        let (attached, mut tenures) = attached();
        let Change { key, value, .. } = change(1, 'a', Some(5));
        let listed = [KeyView { key, value: value.unwrap(), version: 1 }];
        assert!(attached.listed(3, &listed, &tenures, 10).is_err(), "two keys are missing");
        tenures.ended(5, 1000, "").unwrap();
        attached.listed(9, &listed, &tenures, 999).unwrap();
        assert!(attached.listed(9, &listed, &tenures, 1001).is_err());
    }
}
