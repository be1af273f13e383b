//! Inspects a WAL that may be in use.
//!
//! While a tool reads, a running node may write and reuse segments. A fault that one scan finds may therefore be a
//! write in progress, or a file that was reused in the meantime. So a fault counts as corruption only if two
//! consecutive scans find it at the same location. An intact WAL is read once, and a corrupt one twice. This module
//! does not know whether a node is running.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use tidelog_io::{Io, IoErrorKind};
use tidelog_types::{Offset, PartitionId, Position};
use tidelog_wal::inspect::{InspectOptions, Item, Report, walk};
use tidelog_wal::{Classification, Finding, OpenError};

/// The maximum number of scans. If it is reached, the result of the last scan is accepted.
const SCANS_MAX: usize = 6;

/// The result of the final scan of a WAL.
pub(super) struct Inspection {
    pub(super) report: Report,
    /// The error that prevented the scan, if any.
    pub(super) error: Option<OpenError>,
    /// The number of intact batches with a corrupt footer. Their content is still known, because the next batch's
    /// footer repeats its description.
    pub(super) corrupt_footers: u64,
    /// For each partition, the newest entry whose bytes were read, and the offset after that entry.
    last_entries: BTreeMap<PartitionId, (Position, Offset)>,
}

impl Inspection {
    /// Returns the offset after a partition's last entry, if that entry was read.
    pub(super) fn end_offset(&self, partition: PartitionId) -> Option<Offset> {
        let (position, end) = self.last_entries.get(&partition)?;
        (self.report.partitions.get(&partition)?.last == *position).then_some(*end)
    }

    /// Whether any data that may have been acknowledged is corrupt.
    pub(super) fn is_corrupt(&self) -> bool {
        self.read_error().is_none() && (self.error.is_some() || self.report.is_corrupt())
    }

    /// Whether WAL recovery would reach the end of the WAL.
    pub(super) fn can_open(&self) -> bool {
        self.error.is_none() && self.report.open_error.is_none()
    }

    /// Returns the error if the files could not be read for a reason other than corruption.
    pub(super) fn read_error(&self) -> Option<&OpenError> {
        let is_inconclusive =
            |error: &&OpenError| matches!(error, OpenError::Io(io) if io.kind != IoErrorKind::Device);
        self.error.as_ref().filter(is_inconclusive)
    }

    /// Returns the errors that would prevent the WAL from opening, except for corrupt batches, which are among the
    /// findings.
    pub(super) fn rejections(&self) -> impl Iterator<Item = &OpenError> {
        self.error
            .iter()
            .chain(&self.report.open_error)
            .filter(|error| !matches!(error, OpenError::Corrupt(_)))
    }

    /// Describes the entries that an earlier startup found corrupt or suspect, and that have not been repaired yet.
    /// They need a separate description, because no corrupt batch reveals them any more.
    pub(super) fn earlier_losses(&self) -> Option<String> {
        let Report { lost, first_lost, findings, .. } = &self.report;
        let first_lost_texts: Vec<_> = first_lost
            .iter()
            .map(|(id, index)| format!("partition {id}, starting at entry {index}"))
            .collect();
        (*lost > 0 && !findings.iter().any(is_corruption)).then(|| {
            format!(
                "corrupt or suspect entries that an earlier startup found and that are not repaired yet: {lost} ({})",
                first_lost_texts.join(", ")
            )
        })
    }

    /// Returns the locations of the corruption. An error counts as a location too, identified by its text.
    fn corrupt_locations(&self) -> BTreeSet<(PathBuf, u64)> {
        let location = |finding: &Finding| (finding.file.clone(), finding.offset);
        let mut locations: BTreeSet<_> =
            self.report.findings.iter().filter(|f| is_corruption(f)).map(location).collect();
        for error in self.error.iter().chain(&self.report.open_error) {
            locations.insert((error.to_string().into(), 0));
        }
        locations
    }
}

/// Whether a finding is corruption, rather than a leftover of a crash.
pub(super) fn is_corruption(finding: &Finding) -> bool {
    matches!(finding.classification, Classification::Corrupt | Classification::Unknown)
}

/// Scans the WAL of a shard repeatedly, until a scan finds no corruption or two consecutive scans find corruption at
/// the same location.
pub(super) fn inspect_wal(io: &mut dyn Io, dir: &Path, options: InspectOptions) -> Inspection {
    scan_until_stable(&mut || scan_once(io, dir, options))
}

fn scan_until_stable(scan: &mut dyn FnMut() -> Inspection) -> Inspection {
    let mut latest_scan = scan();
    for _ in 1..SCANS_MAX {
        if !latest_scan.is_corrupt() && latest_scan.read_error().is_none() {
            break;
        }
        let previous_locations = latest_scan.corrupt_locations();
        latest_scan = scan();
        let current_locations = latest_scan.corrupt_locations();
        if previous_locations.intersection(&current_locations).next().is_some() {
            break;
        }
    }
    latest_scan
}

fn scan_once(io: &mut dyn Io, dir: &Path, options: InspectOptions) -> Inspection {
    let mut corrupt_footers = 0;
    let mut last_entries = BTreeMap::new();
    let result = walk(io, dir, options, &mut |item| {
        corrupt_footers += u64::from(matches!(item, Item::Batch { footer: None, .. }));
        if let Item::Record { header, .. } = item
            && header.kind.is_entry()
        {
            let this_entry = (header.position(), header.offsets().end);
            let last_entry = last_entries.entry(header.partition).or_insert(this_entry);
            *last_entry = this_entry.max(*last_entry);
        }
    });
    match result {
        Ok(report) => Inspection { report, error: None, corrupt_footers, last_entries },
        Err(error) => {
            Inspection { report: Report::default(), error: Some(error), corrupt_footers, last_entries }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::Lsn;
    use tidelog_wal::BatchDefect;

    fn finding(offset: u64) -> Finding {
        Finding {
            classification: Classification::Corrupt,
            file: "a.wal".into(),
            offset,
            lsn: Lsn(offset),
            epoch: 1,
            bytes: 4096,
            reason: BatchDefect::Records,
            spans: Vec::new(),
            quarantined: None,
            read_error: None,
        }
    }

    /// Fakes a series of scans, each of which finds corruption at the given byte offsets. Returns the number of scans
    /// that ran, and the final result.
    fn run_scans(corrupt_offsets_by_scan: &[&[u64]]) -> (usize, Inspection) {
        let mut remaining_scans = corrupt_offsets_by_scan.iter();
        let inspection = scan_until_stable(&mut || {
            let findings = remaining_scans
                .next()
                .expect("no more scans than the test provides for")
                .iter()
                .map(|offset| finding(*offset))
                .collect();
            Inspection {
                report: Report { findings, ..Report::default() },
                error: None,
                corrupt_footers: 0,
                last_entries: BTreeMap::new(),
            }
        });
        (corrupt_offsets_by_scan.len() - remaining_scans.len(), inspection)
    }

    #[test]
    fn corruption_requires_two_scans_to_agree() {
        for (corrupt_offsets_by_scan, expected_scans, expected_corrupt) in [
            (&[&[][..]][..], 1, false),
            (&[&[8192], &[8192]], 2, true),
            (&[&[8192], &[]], 2, false),
            (&[&[8192], &[12288], &[]], 3, false),
            (&[&[8192], &[12288], &[12288]], 3, true),
            (&[&[1], &[2], &[3], &[4], &[5], &[6]], 6, true),
        ] {
            let (scans, inspection) = run_scans(corrupt_offsets_by_scan);
            assert_eq!(
                (scans, inspection.is_corrupt()),
                (expected_scans, expected_corrupt),
                "{corrupt_offsets_by_scan:?}"
            );
        }
    }
}
