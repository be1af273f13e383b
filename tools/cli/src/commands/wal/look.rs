//! Reading a WAL that may be in use.
//!
//! While a tool reads, a running node writes and reuses segments. A fault in one pass may be a write in progress, or a
//! file that was reused meanwhile. So a fault counts as damage only if two successive passes find it at the same place.
//! A sound WAL is read once and a damaged one twice. The module does not know whether a node is running.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use tidelog_io::{Io, IoErrorKind};
use tidelog_types::{Offset, PartitionId, Position};
use tidelog_wal::inspect::{InspectOptions, Item, Report, walk};
use tidelog_wal::{Finding, OpenError, Verdict};

/// The most passes. The result of the last one is then accepted.
const LOOKS_MAX: usize = 6;

/// The result of the final pass over a WAL.
pub(super) struct Inspection {
    pub(super) report: Report,
    /// The error that kept the WAL from being walked, if any.
    pub(super) error: Option<OpenError>,
    /// The number of good batches with a damaged footer. The echo in the next batch still names their content.
    pub(super) footers_bad: u64,
    /// The newest entry of each partition whose bytes were read, and the offset after it.
    ends: BTreeMap<PartitionId, (Position, Offset)>,
}

impl Inspection {
    /// Returns the offset after a partition's last entry, if that entry was read.
    pub(super) fn end_offset(&self, partition: PartitionId) -> Option<Offset> {
        let (position, end) = self.ends.get(&partition)?;
        (self.report.partitions.get(&partition)?.last == *position).then_some(*end)
    }

    /// Whether anything that may have been acknowledged is not whole.
    pub(super) fn is_damaged(&self) -> bool {
        self.unread().is_none() && (self.error.is_some() || self.report.is_damaged())
    }

    /// Whether an opening would get to the end of the WAL.
    pub(super) fn opens(&self) -> bool {
        self.error.is_none() && self.report.stopped.is_none()
    }

    /// Returns the error if the files could not be read for a reason other than damage.
    pub(super) fn unread(&self) -> Option<&OpenError> {
        let says_nothing =
            |error: &&OpenError| matches!(error, OpenError::Io(io) if io.kind != IoErrorKind::Device);
        self.error.as_ref().filter(says_nothing)
    }

    /// Returns the errors that would keep the WAL from opening, except damaged batches, which are among the findings.
    pub(super) fn refusals(&self) -> impl Iterator<Item = &OpenError> {
        self.error.iter().chain(&self.report.stopped).filter(|error| !matches!(error, OpenError::Damaged(_)))
    }

    /// Describes the entries that an earlier start found damaged or suspect, and that are not repaired yet. No bad
    /// batch shows them any more.
    pub(super) fn earlier_losses(&self) -> Option<String> {
        let Report { lost, first_lost, findings, .. } = &self.report;
        let first: Vec<_> =
            first_lost.iter().map(|(id, index)| format!("partition {id} from entry {index} on")).collect();
        (*lost > 0 && !findings.iter().any(is_damage)).then(|| {
            format!("entries without their bytes since an earlier start: {lost} ({})", first.join(", "))
        })
    }

    /// Returns the locations of the damage.
    fn places(&self) -> BTreeSet<(PathBuf, u64)> {
        let place = |finding: &Finding| (finding.file.clone(), finding.offset);
        let mut places: BTreeSet<_> =
            self.report.findings.iter().filter(|f| is_damage(f)).map(place).collect();
        for error in self.error.iter().chain(&self.report.stopped) {
            places.insert((error.to_string().into(), 0));
        }
        places
    }
}

/// Whether a finding is damage, rather than the remains of a crash.
pub(super) fn is_damage(finding: &Finding) -> bool {
    matches!(finding.verdict, Verdict::Damaged | Verdict::Unknown)
}

/// Walks the WAL of a shard repeatedly, until a pass finds no damage or two passes agree.
pub(super) fn look(io: &mut dyn Io, dir: &Path, eyes: InspectOptions) -> Inspection {
    look_with(&mut || once(io, dir, eyes))
}

fn look_with(once: &mut dyn FnMut() -> Inspection) -> Inspection {
    let mut last = once();
    for _ in 1..LOOKS_MAX {
        if !last.is_damaged() && last.unread().is_none() {
            break;
        }
        let before = last.places();
        last = once();
        let same = last.places();
        if before.intersection(&same).next().is_some() {
            break;
        }
    }
    last
}

fn once(io: &mut dyn Io, dir: &Path, eyes: InspectOptions) -> Inspection {
    let (mut footers_bad, mut ends) = (0, BTreeMap::new());
    let result = walk(io, dir, eyes, &mut |item| {
        footers_bad += u64::from(matches!(item, Item::Batch { footer: None, .. }));
        if let Item::Record { header, .. } = item
            && header.kind.is_entry()
        {
            let newest = (header.position(), header.offsets().end);
            let end = ends.entry(header.partition).or_insert(newest);
            *end = newest.max(*end);
        }
    });
    match result {
        Ok(report) => Inspection { report, error: None, footers_bad, ends },
        Err(error) => Inspection { report: Report::default(), error: Some(error), footers_bad, ends },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::Lsn;
    use tidelog_wal::BatchDefect;

    fn finding(offset: u64) -> Finding {
        Finding {
            verdict: Verdict::Damaged,
            file: "a.wal".into(),
            offset,
            lsn: Lsn(offset),
            epoch: 1,
            bytes: 4096,
            why: BatchDefect::Records,
            spans: Vec::new(),
            quarantined: None,
        }
    }

    fn looks(damage: &[&[u64]]) -> (usize, Inspection) {
        let mut left = damage.iter();
        let looked = look_with(&mut || {
            let findings =
                left.next().expect("no more looks than that").iter().map(|at| finding(*at)).collect();
            Inspection {
                report: Report { findings, ..Report::default() },
                error: None,
                footers_bad: 0,
                ends: BTreeMap::new(),
            }
        });
        (damage.len() - left.len(), looked)
    }

    #[test]
    fn damage_is_what_two_looks_find_at_one_place() {
        for (damage, taken, damaged) in [
            (&[&[][..]][..], 1, false),
            (&[&[8192], &[8192]], 2, true),
            (&[&[8192], &[]], 2, false),
            (&[&[8192], &[12288], &[]], 3, false),
            (&[&[8192], &[12288], &[12288]], 3, true),
            (&[&[1], &[2], &[3], &[4], &[5], &[6]], 6, true),
        ] {
            let (looked_times, looked) = looks(damage);
            assert_eq!((looked_times, looked.is_damaged()), (taken, damaged), "{damage:?}");
        }
    }
}
