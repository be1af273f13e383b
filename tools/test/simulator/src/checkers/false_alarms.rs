//! Checks that a node considers only those entries and files corrupt that a fault has touched on its own disk
//! (invariant 8).
//!
//! The world reports every range that was corrupted or could not be read, so no fault has to declare itself. A range of
//! a segment excuses the entries of the batches that it overlaps. A range of a sorted segment excuses all entries of
//! that file, because a corrupt record header hides the records after it. A summary excuses no entry, because its
//! segment has the same information.

use super::disk::DiskChecker;
use super::durable_log::DurableLog;
use super::violation::{CheckResult, ensure};
use crate::wal_reader;
use std::collections::BTreeSet;
use tidelog_consensus::Replica;
use tidelog_sim::FaultyRange;
use tidelog_types::Index;

/// The entries and files that faults have touched.
#[derive(Debug, Default)]
pub(super) struct FalseAlarmChecker {
    /// The entries, as (node, partition, index).
    entries: BTreeSet<(u64, u64, u64)>,
    /// The entries whose write was torn. They stay suspect for a moment after their repair has become durable.
    torn: BTreeSet<(u64, u64, u64)>,
    /// The files, as (node, path without its extension). A segment and its summary differ only in the extension.
    files: BTreeSet<(u64, String)>,
}

fn without_extension(path: &str) -> &str {
    path.rsplit_once('.').map_or(path, |(stem, _)| stem)
}

impl FalseAlarmChecker {
    /// Records a fault in a file of the WAL that `disk` models.
    pub(super) fn record_fault(&mut self, node: u64, range: &FaultyRange, disk: &DiskChecker) {
        self.files.insert((node, without_extension(&range.path).to_owned()));
        let on_node = |(partition, index)| (node, partition, index);
        if let Some(base) = wal_reader::segment_base(&range.path) {
            let end = base.saturating_add(range.bytes.end).min(disk.segment_end(base));
            self.entries.extend(disk.entries_in(&(base + range.bytes.start..end)).map(on_node));
        }
        for file in disk.sorted.iter().filter(|file| file.path == range.path) {
            self.entries.extend(file.entries().map(on_node));
        }
    }

    /// Forgets the faults of a disk that was replaced.
    pub(super) fn record_wipe(&mut self, node: u64) {
        self.entries.retain(|(other, ..)| *other != node);
        self.torn.retain(|(other, ..)| *other != node);
        self.files.retain(|(other, _)| *other != node);
    }

    /// Checks the entries that a replica considers corrupt. Unless a fault has touched such an entry, its write must
    /// have been torn, and the replica must consider it only suspect. `log` is the model of the replica's log.
    pub(super) fn check_entries(&mut self, node: u64, replica: &Replica, log: &DurableLog) -> CheckResult {
        let partition = replica.partition().get();
        let next_corrupt = |index: &Index| replica.log().corrupt_from(index.next());
        let corrupt = std::iter::successors(replica.log().corrupt_from(Index(1)), next_corrupt);
        let untouched = corrupt.filter(|index| !self.entries.contains(&(node, partition, index.0)));
        for (count, index) in (1..).zip(untouched) {
            let generation = replica.log().generation_at(index).map(|generation| generation.0);
            let stored = log.entry(index.0).filter(|stored| Some(stored.generation) == generation);
            if stored.is_none_or(|stored| !stored.was_durable()) {
                self.torn.insert((node, partition, index.0));
            }
            let is_torn = self.torn.contains(&(node, partition, index.0));
            ensure(8, is_torn && count <= replica.log().suspect_entries(), || {
                format!(
                    "node {node} partition {partition}: entry {index} is considered corrupt, although no fault has touched it; the disk has {stored:x?}"
                )
            })?;
        }
        Ok(())
    }

    /// Checks the scrubber's latest finding, which is empty or begins with the path of a file.
    pub(super) fn check_finding(&self, node: u64, finding: &str) -> CheckResult {
        let Some(path) = finding.split(": ").next().filter(|path| !path.is_empty()) else { return Ok(()) };
        ensure(8, self.files.contains(&(node, without_extension(path).to_owned())), || {
            format!("node {node} reports corruption in a file that no fault has touched: {finding}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_excuses_findings_only_in_its_own_file_on_its_own_node() {
        let mut checker = FalseAlarmChecker::default();
        let range = FaultyRange { path: "/wal/0000000000042000.summary".into(), bytes: 0..1 };
        checker.record_fault(1, &range, &DiskChecker::new(1));
        let is_excused = |checker: &FalseAlarmChecker, node, base: u64| {
            checker.check_finding(node, &format!("/wal/{base:016x}.wal: byte 0: read error")).is_ok()
        };
        assert!(is_excused(&checker, 1, 0x42000));
        assert!(!is_excused(&checker, 1, 0) && !is_excused(&checker, 2, 0x42000));
        checker.record_wipe(1);
        assert!(!is_excused(&checker, 1, 0x42000));
    }
}
