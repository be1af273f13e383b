//! Checks watches on the key space of the consistent core (invariant 35).
//!
//! For each version that it covers, a watch response reports all changes to the keys with some prefix. The
//! acknowledgement of a put reports the single change of its version. All reports about a version must agree,
//! regardless of which node sent them. Every version has a change, so a watch on all keys must return at least one
//! change per version.

use super::{CheckResult, ensure};
use std::collections::BTreeMap;
use tidelog_metadata::Change;

/// The bytes of keys and values that the core's change history retains, according to `docs/reference/limits.md`.
const HISTORY_BYTES: usize = 4 << 20;
/// The number of changes that the change history retains.
const HISTORY_CHANGES: u64 = 16_384;
/// Versions continue from here after the core has recovered from a lost quorum, because the high 16 bits of a version
/// are the recovery epoch.
const FIRST_RECOVERED_VERSION: u64 = 1 << 48;

/// A report of all changes in one version to the keys with `prefix`. Each change is the key and the checksum of its
/// value, or `None` for a deletion.
#[derive(PartialEq, Eq, Debug)]
struct VersionChanges {
    prefix: &'static str,
    changes: Vec<(Vec<u8>, Option<u32>)>,
}

impl VersionChanges {
    fn new(prefix: &'static str, changes: &[Change]) -> VersionChanges {
        let digest = |change: &Change| (change.key.clone(), change.value.as_deref().map(crc32c::crc32c));
        VersionChanges { prefix, changes: changes.iter().map(digest).collect() }
    }

    /// Returns the changes whose keys the other report also covers.
    fn shared_with(&self, other: &VersionChanges) -> impl Iterator<Item = &(Vec<u8>, Option<u32>)> {
        self.changes.iter().filter(|(key, _)| key.starts_with(other.prefix.as_bytes()))
    }
}

/// Compares all reports about each version.
#[derive(Debug, Default)]
pub(crate) struct WatchChecker {
    /// The distinct reports about each version.
    versions: BTreeMap<u64, Vec<VersionChanges>>,
    /// The total bytes of the values that the simulated applications have sent.
    sent_bytes: usize,
    /// The number of versions that watches have covered.
    pub(crate) versions_covered: u64,
}

impl WatchChecker {
    /// Records that an application is about to put a value of `bytes` bytes.
    pub(crate) fn record_put(&mut self, bytes: usize) {
        self.sent_bytes += bytes;
    }

    /// Checks an acknowledged put.
    pub(crate) fn check_put(&mut self, change: Change) -> CheckResult {
        self.record_report(change.version, VersionChanges::new("", &[change]))
    }

    /// Checks the response to a watch from version `from`, which returned `changes` and says to resume at version
    /// `next`.
    pub(crate) fn check_response(
        &mut self,
        prefix: &'static str,
        from: u64,
        changes: &[Change],
        next: u64,
    ) -> CheckResult {
        // A watch of a prefix may skip dropped changes of other keys, but never a forced recovery of the core.
        let max_span = if prefix.is_empty() { HISTORY_CHANGES } else { FIRST_RECOVERED_VERSION / 2 };
        ensure(35, from < next && next - from <= max_span, || {
            format!("a watch from version {from} is asked to resume at {next}")
        })?;
        let mut remaining_changes = changes;
        for version in from..next {
            let (version_changes, later_changes) = remaining_changes
                .split_at(remaining_changes.iter().take_while(|change| change.version == version).count());
            remaining_changes = later_changes;
            ensure(35, !version_changes.is_empty() || !prefix.is_empty(), || {
                format!("a watch of all keys from version {from} to {next} is missing version {version}")
            })?;
            let report = VersionChanges::new(prefix, version_changes);
            let keys = || report.changes.iter().map(|(key, _)| key);
            let is_valid = |key: &Vec<u8>| {
                key.starts_with(prefix.as_bytes()) && keys().filter(|other| *other == key).count() == 1
            };
            ensure(35, keys().all(is_valid), || {
                format!("version {version} has a key twice, or one that was not requested: {report:?}")
            })?;
            self.record_report(version, report)?;
        }
        self.versions_covered += next - from;
        ensure(35, remaining_changes.is_empty(), || {
            let versions: Vec<u64> = changes.iter().map(|change| change.version).collect();
            format!("a watch from version {from} to {next} got the versions {versions:?}")
        })
    }

    /// Checks a response that rejects a watch from version `from` because the history retains changes only from `first`
    /// on.
    pub(crate) fn check_compacted(&self, from: u64, first: u64) -> CheckResult {
        // Keys and the small values of other clients are not counted, but they take far less than a quarter of the
        // history.
        let is_full =
            self.sent_bytes >= HISTORY_BYTES * 3 / 4 || self.latest_version() >= HISTORY_CHANGES * 3 / 4;
        ensure(35, from < first && (is_full || first > FIRST_RECOVERED_VERSION), || {
            format!(
                "a watch from version {from} is rejected because the history begins at {first}, after values of {} bytes",
                self.sent_bytes
            )
        })
    }

    /// Returns the highest version that any application has seen.
    pub(crate) fn latest_version(&self) -> u64 {
        self.versions.last_key_value().map_or(0, |(version, _)| *version)
    }

    /// Records a report about `version`, and checks that it agrees with all earlier reports.
    fn record_report(&mut self, version: u64, new: VersionChanges) -> CheckResult {
        let earlier_reports = self.versions.entry(version).or_default();
        for old in earlier_reports.iter() {
            ensure(35, old.shared_with(&new).eq(new.shared_with(old)), || {
                format!("version {version} was {old:?}, and now it is {new:?}")
            })?;
        }
        if !earlier_reports.contains(&new) {
            earlier_reports.push(new);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(version: u64, key: &str) -> Change {
        Change { version, key: key.into(), value: Some(vec![1]) }
    }

    /// Checks the response to a watch from version 1, after a put of key `a` was acknowledged with version 2.
    fn check_watch(prefix: &'static str, changes: &[Change], next: u64) -> CheckResult {
        let mut watches = WatchChecker::default();
        watches.check_put(put(2, "a")).unwrap();
        watches.check_response(prefix, 1, changes, next)
    }

    #[test]
    fn detects_gaps_duplicates_and_wrong_changes() {
        check_watch("", &[put(1, "b"), put(2, "a")], 3).unwrap();
        check_watch("b", &[put(1, "b")], 4).unwrap();
        assert!(check_watch("", &[put(2, "a")], 3).is_err(), "a gap");
        assert!(check_watch("a", &[], 3).is_err(), "an acknowledged put is missing");
        assert!(check_watch("", &[put(1, "b"), put(1, "b")], 2).is_err(), "a duplicate");
        assert!(check_watch("b", &[put(3, "b"), put(1, "b")], 4).is_err(), "the wrong order");
        assert!(check_watch("b", &[put(1, "b")], 1).is_err(), "the change would be delivered again");
        assert!(check_watch("", &[put(1, "b"), Change { value: None, ..put(2, "a") }], 3).is_err());
    }

    #[test]
    fn detects_history_compacted_too_early() {
        let mut watches = WatchChecker::default();
        assert!(watches.check_compacted(1, 5).is_err());
        watches.check_compacted(1, FIRST_RECOVERED_VERSION + 1).unwrap();
        watches.record_put(HISTORY_BYTES);
        watches.check_compacted(1, 5).unwrap();
        assert!(watches.check_compacted(5, 5).is_err());
    }
}
