//! Watches of the key space (invariant 35).
//!
//! An answer to a watch states, for each version that it covers, all changes of the keys with some prefix. The
//! acknowledgement of a put states the one change of its version. All statements about a version must agree, whichever node
//! made them. Every version has a change, so a watch of all keys must give one for each.

use super::{Verdict, ensure};
use std::collections::BTreeMap;
use tidelog_metadata::Change;

/// The bytes of keys and values that the history keeps, by `docs/guarantees.md`, "Limits".
const KEPT_BYTES: usize = 4 << 20;
/// The number of changes that the history keeps.
const KEPT_CHANGES: u64 = 16_384;
/// Versions continue from here after a recovery of the core.
const RECOVERED_FROM: u64 = 1 << 48;

/// All changes of one version whose keys have the prefix: the key, and the checksum of its value.
#[derive(PartialEq, Eq, Debug)]
struct VersionChanges {
    prefix: &'static str,
    changes: Vec<(Vec<u8>, Option<u32>)>,
}

impl VersionChanges {
    fn of(prefix: &'static str, changes: &[Change]) -> VersionChanges {
        let short = |change: &Change| (change.key.clone(), change.value.as_deref().map(crc32c::crc32c));
        VersionChanges { prefix, changes: changes.iter().map(short).collect() }
    }

    /// Returns the changes whose keys the other statement covers too.
    fn shared_with(&self, other: &VersionChanges) -> impl Iterator<Item = &(Vec<u8>, Option<u32>)> {
        self.changes.iter().filter(|(key, _)| key.starts_with(other.prefix.as_bytes()))
    }
}

/// Compares all statements about each version.
#[derive(Debug, Default)]
pub(crate) struct WatchChecker {
    versions: BTreeMap<u64, Vec<VersionChanges>>,
    /// The total bytes of the values that programs have sent.
    sent_bytes: usize,
    /// The number of versions that watches have covered.
    pub(crate) covered: u64,
}

impl WatchChecker {
    /// Records that a program is about to put a value of `bytes` bytes.
    pub(crate) fn puts(&mut self, bytes: usize) {
        self.sent_bytes += bytes;
    }

    /// Checks an acknowledged put.
    pub(crate) fn acknowledged(&mut self, change: Change) -> Verdict {
        self.state(change.version, VersionChanges::of("", &[change]))
    }

    /// Checks the answer to a watch from version `from`: these changes, and `next` as the version to continue at.
    pub(crate) fn told(&mut self, prefix: &'static str, from: u64, changes: &[Change], next: u64) -> Verdict {
        // A watch of a prefix may skip dropped changes of other keys, but never a recovery of the core.
        let most = if prefix.is_empty() { KEPT_CHANGES } else { RECOVERED_FROM / 2 };
        ensure(35, from < next && next - from <= most, || {
            format!("a watch from version {from} is told to go on at {next}")
        })?;
        let mut rest = changes;
        for version in from..next {
            let (these, later) = rest.split_at(rest.iter().take_while(|it| it.version == version).count());
            rest = later;
            ensure(35, !these.is_empty() || !prefix.is_empty(), || {
                format!("a watch of all keys from version {from} to {next} lacks version {version}")
            })?;
            let statement = VersionChanges::of(prefix, these);
            let keys = || statement.changes.iter().map(|(key, _)| key);
            let fits = |key: &Vec<u8>| {
                key.starts_with(prefix.as_bytes()) && keys().filter(|other| *other == key).count() == 1
            };
            ensure(35, keys().all(fits), || {
                format!("version {version} has a key twice, or one that was not asked for: {statement:?}")
            })?;
            self.state(version, statement)?;
        }
        self.covered += next - from;
        ensure(35, rest.is_empty(), || {
            let versions: Vec<u64> = changes.iter().map(|change| change.version).collect();
            format!("a watch from version {from} to {next} got the versions {versions:?}")
        })
    }

    /// Checks an answer that tells a watch from version `from` that changes are kept only from `first` on.
    pub(crate) fn compacted(&self, from: u64, first: u64) -> Verdict {
        // Keys and the small values of other clients are not counted. They take far less than a quarter.
        let is_full = self.sent_bytes >= KEPT_BYTES * 3 / 4 || self.newest() >= KEPT_CHANGES * 3 / 4;
        ensure(35, from < first && (is_full || first > RECOVERED_FROM), || {
            format!(
                "a watch from version {from} is told that changes begin at {first}, after values of {} bytes",
                self.sent_bytes
            )
        })
    }

    /// The highest version that a program knows of.
    pub(crate) fn newest(&self) -> u64 {
        self.versions.last_key_value().map_or(0, |(version, _)| *version)
    }

    fn state(&mut self, version: u64, new: VersionChanges) -> Verdict {
        let known = self.versions.entry(version).or_default();
        for old in known.iter() {
            ensure(35, old.shared_with(&new).eq(new.shared_with(old)), || {
                format!("version {version} was {old:?}, and now it is {new:?}")
            })?;
        }
        if !known.contains(&new) {
            known.push(new);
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

    /// The put of key `a` has version 2. Judges the answer to a watch from version 1.
    fn judged(prefix: &'static str, changes: &[Change], next: u64) -> Verdict {
        let mut watches = WatchChecker::default();
        watches.acknowledged(put(2, "a")).unwrap();
        watches.told(prefix, 1, changes, next)
    }

    #[test]
    fn gaps_doubles_and_wrong_changes_are_found() {
        judged("", &[put(1, "b"), put(2, "a")], 3).unwrap();
        judged("b", &[put(1, "b")], 4).unwrap();
        assert!(judged("", &[put(2, "a")], 3).is_err(), "a gap");
        assert!(judged("a", &[], 3).is_err(), "an acknowledged put is missing");
        assert!(judged("", &[put(1, "b"), put(1, "b")], 2).is_err(), "a double");
        assert!(judged("b", &[put(3, "b"), put(1, "b")], 4).is_err(), "the wrong order");
        assert!(judged("b", &[put(1, "b")], 1).is_err(), "it would come again");
        assert!(judged("", &[put(1, "b"), Change { value: None, ..put(2, "a") }], 3).is_err());
    }

    #[test]
    fn a_history_that_is_dropped_too_early_is_found() {
        let mut watches = WatchChecker::default();
        assert!(watches.compacted(1, 5).is_err());
        watches.compacted(1, RECOVERED_FROM + 1).unwrap();
        watches.puts(KEPT_BYTES);
        watches.compacted(1, 5).unwrap();
        assert!(watches.compacted(5, 5).is_err());
    }
}
