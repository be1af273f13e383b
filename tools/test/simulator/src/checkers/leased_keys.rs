//! Checks keys that are attached to a lease (invariant 34).
//!
//! Each value begins with the id of the lease that it was put with. The checker follows the changes delivered by
//! watches of the entire key space, so it knows which keys each lease has. A deletion that no application requested
//! means that a lease has ended, so it must delete all keys of that lease and no others. [`LeaseExpiryChecker`] checks
//! whether the lease could have ended.

use super::lease_expiry::LeaseExpiryChecker;
use super::{CheckResult, Violation, ensure};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_metadata::{Change, KeyView};

/// Keys with this prefix may be attached to a lease.
pub(crate) const LEASED_KEY_PREFIX: &str = "owned/";

/// Tracks which keys are attached to which lease.
#[derive(Debug, Default)]
pub(crate) struct LeasedKeyChecker {
    /// The last version of the key space that the checker has applied.
    version: u64,
    /// The lease of each key at that version, or 0 for none. Keys from before a gap in the history are missing.
    keys: BTreeMap<Vec<u8>, u64>,
    /// The keys whose deletion an application has requested.
    deletion_requested: BTreeSet<Vec<u8>>,
}

/// The lease that a value was put with.
fn lease_of(value: &[u8]) -> u64 {
    value.first_chunk().map_or(0, |lease| u64::from_le_bytes(*lease))
}

fn key_violation(key: &[u8], violation: &Violation) -> Violation {
    Violation { invariant: 34, message: format!("key {}: {}", key.escape_ascii(), violation.message) }
}

impl LeasedKeyChecker {
    /// The last version that a watch of all keys has delivered.
    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    /// Records that an application is about to delete a key.
    pub(crate) fn record_deletion_request(&mut self, key: &[u8]) {
        self.deletion_requested.insert(key.to_vec());
    }

    /// Applies and checks the changes that a watch of all keys delivered.
    pub(crate) fn apply_changes(
        &mut self,
        changes: &[Change],
        lease_expiry: &mut LeaseExpiryChecker,
        now: u64,
    ) -> CheckResult {
        for same_version in changes.chunk_by(|one, next| one.version == next.version) {
            let Change { version, key, value } = &same_version[0];
            if *version <= self.version {
                continue;
            }
            // After a gap in the versions, any key may have changed unobserved.
            if std::mem::replace(&mut self.version, *version) + 1 != *version {
                self.keys.clear();
            }
            match value {
                _ if !key.starts_with(LEASED_KEY_PREFIX.as_bytes()) => {}
                Some(value) => _ = self.keys.insert(key.clone(), lease_of(value)),
                None if same_version.len() == 1 && self.deletion_requested.contains(key) => {
                    _ = self.keys.remove(key)
                }
                None => self.check_lease_end(same_version, lease_expiry, now)?,
            }
        }
        Ok(())
    }

    /// Checks the deletions of one version that no application requested. They must remove exactly the keys of one
    /// lease, and that lease must have been allowed to end.
    fn check_lease_end(
        &mut self,
        deleted: &[Change],
        lease_expiry: &mut LeaseExpiryChecker,
        now: u64,
    ) -> CheckResult {
        let removed: Vec<_> =
            deleted.iter().filter_map(|change| self.keys.remove_entry(&change.key)).collect();
        let (Some((key, lease)), version) = (removed.first(), self.version) else { return Ok(()) };
        ensure(34, *lease != 0 && removed.iter().all(|(_, other_lease)| other_lease == lease), || {
            let leases: Vec<u64> = removed.iter().map(|(_, lease)| *lease).collect();
            format!(
                "version {version} deletes keys of the leases {leases:?}, but no application requested that"
            )
        })?;
        let survivor = self
            .keys
            .iter()
            .find(|(_, other_lease)| *other_lease == lease)
            .map(|(key, _)| key.escape_ascii());
        ensure(34, survivor.is_none(), || {
            let survivor: String = survivor.into_iter().flatten().map(char::from).collect();
            format!("version {version} deletes keys of lease {lease}, but not its key {survivor}")
        })?;
        lease_expiry
            .check_ended(*lease, now, "its keys were deleted")
            .map_err(|violation| key_violation(key, &violation))
    }

    /// Checks the result of a linearizable listing of all keys with the prefix [`LEASED_KEY_PREFIX`]. The request was
    /// sent at `sent_ns`.
    pub(crate) fn check_listing(
        &self,
        version: u64,
        listed: &[KeyView],
        lease_expiry: &LeaseExpiryChecker,
        sent_ns: u64,
    ) -> CheckResult {
        for KeyView { key, value, .. } in listed {
            lease_expiry
                .check_alive(lease_of(value), sent_ns, "its key was found")
                .map_err(|violation| key_violation(key, &violation))?;
        }
        self.keys.iter().filter(|_| version == self.version).try_for_each(|(key, lease)| {
            let listed_lease = listed.iter().find(|view| view.key == *key).map(|view| lease_of(&view.value));
            ensure(34, listed_lease == Some(*lease), || {
                let key = key.escape_ascii();
                format!(
                    "at version {version}, key {key} has lease {lease} according to a watch, but {listed_lease:?} according to a listing"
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
        Change { version, key: format!("{LEASED_KEY_PREFIX}{key}").into_bytes(), value }
    }

    /// Lease 5 lasts until 990 and has the keys `a` and `b`. Key `c` has no lease.
    fn fixture() -> (LeasedKeyChecker, LeaseExpiryChecker) {
        let mut checker = LeasedKeyChecker::default();
        let mut lease_expiry = LeaseExpiryChecker::new(false);
        lease_expiry.record_renewal(5, 0, 1000, 1).unwrap();
        let puts = [change(1, 'a', Some(5)), change(2, 'b', Some(5)), change(3, 'c', Some(0))];
        checker.apply_changes(&puts, &mut lease_expiry, 2).unwrap();
        (checker, lease_expiry)
    }

    #[test]
    fn lease_end_must_delete_exactly_its_keys() {
        let delete_at = |keys: &str, now| {
            let (mut checker, mut lease_expiry) = fixture();
            let changes: Vec<Change> = keys.chars().map(|key| change(4, key, None)).collect();
            checker.apply_changes(&changes, &mut lease_expiry, now).map_err(|violation| violation.invariant)
        };
        assert_eq!(delete_at("ab", 990), Ok(()));
        // In order: the lease ends early, one of its keys survives, an unleased key is deleted along with its keys,
        // and only an unleased key is deleted.
        assert_eq!(
            [delete_at("ab", 500), delete_at("b", 990), delete_at("abc", 990), delete_at("c", 990)],
            [Err(34); 4]
        );
    }

    #[test]
    fn listing_detects_missing_keys_and_keys_of_ended_leases() {
        let (checker, mut lease_expiry) = fixture();
        let Change { key, value, .. } = change(1, 'a', Some(5));
        let listed = [KeyView { key, value: value.unwrap(), version: 1 }];
        assert!(checker.check_listing(3, &listed, &lease_expiry, 10).is_err(), "two keys are missing");
        lease_expiry.check_ended(5, 1000, "").unwrap();
        // The checker has not seen version 9, so it checks only that the key's lease had not ended before the request.
        checker.check_listing(9, &listed, &lease_expiry, 999).unwrap();
        assert!(checker.check_listing(9, &listed, &lease_expiry, 1001).is_err());
    }
}
