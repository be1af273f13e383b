//! Classifies corruption before the checkpoint from which recovery starts.
//!
//! Recovery does not read this part of the WAL, so the replayed index has to say which entries are live in a segment. A
//! segment with an invalid batch is scanned in full, as a reader would scan it without a summary, and the live entries
//! that the scan does not find are corrupt. An entry therefore counts as present exactly if a reader would find it, and
//! an invalid batch without live entries is harmless.

use crate::error::{BatchDefect, Classification, Finding, OpenError};
use crate::format::Span;
use crate::index::partition::PartitionLog;
use crate::index::span::EntryLocation;
use crate::index::summary_cache::SegmentSpans;
use crate::options::Options;
use crate::scan::directory::WalDirectory;
use crate::scan::disk::BlockingDisk;
use crate::scan::read_ahead::ReadAhead;
use crate::scan::segment_scan::SegmentScan;
use crate::segment::name;
use crate::state::log_state::ReplayedState;
use std::collections::BTreeMap;
use tidelog_io::OpenMode;
use tidelog_types::{Generation, Index, Lsn, PartitionId, RecordKind};

/// All corruption in a WAL that can still be opened.
pub(crate) struct CorruptionReport {
    /// The findings, in WAL order.
    pub(crate) findings: Vec<Finding>,
    /// The number of corrupt entries before the checkpoint from which recovery starts.
    pub(crate) corrupt_entries: u64,
}

/// A range of entries that have no intact copy where the index points.
#[derive(Clone, Copy, Debug)]
struct MissingRange {
    partition: PartitionId,
    generation: Generation,
    first: Index,
    last: Index,
}

impl MissingRange {
    fn count(&self) -> u64 {
        self.last.0 - self.first.0 + 1
    }

    fn overlaps(&self, span: &Span) -> bool {
        span.describes_entries()
            && span.partition == self.partition
            && span.generation == self.generation
            && span.index <= self.last
            && self.first <= span.last()
    }

    fn as_span(&self) -> Span {
        let count = u32::try_from(self.count()).unwrap_or(u32::MAX);
        let MissingRange { partition, generation, first, .. } = *self;
        Span { partition, generation, index: first, count, offset: 0, kind: RecordKind::Data }
    }
}

/// Gives each finding its final classification.
///
/// `old_findings` lie before the checkpoint, and `recovery_findings` come from the dry-run recovery. `gap_findings`
/// are provisional: they mark where the batches end before reclaimed segments. A gap finding counts only if its segment
/// is missing live entries and has no other finding.
pub(crate) fn classify_findings(
    disk: &mut BlockingDisk<'_>,
    options: &Options,
    directory: &WalDirectory,
    state: &ReplayedState,
    old_findings: Vec<Finding>,
    recovery_findings: Vec<Finding>,
    gap_findings: Vec<Finding>,
) -> Result<CorruptionReport, OpenError> {
    let mut by_segment: BTreeMap<Lsn, Vec<Finding>> = BTreeMap::new();
    let mut findings = Vec::new();
    let (file_findings, recovery_findings): (Vec<_>, Vec<_>) = recovery_findings
        .into_iter()
        .partition(|f| matches!(f.reason, BatchDefect::Short { .. }) || f.reason.is_file_lost());
    for mut finding in old_findings.into_iter().chain(file_findings) {
        match state.files.file_containing(finding.lsn) {
            Some((base, _)) => by_segment.entry(base).or_default().push(finding),
            None => {
                // The LSN is no longer part of the WAL.
                finding.classification = Classification::Superseded;
                findings.push(finding);
            }
        }
    }
    for gap in gap_findings {
        if let Some((base, _)) = state.files.file_containing(gap.lsn)
            && !by_segment.contains_key(&base)
            && !missing_entries(disk, options, directory, state, base)?.is_empty()
        {
            by_segment.insert(base, vec![gap]);
        }
    }
    let mut corrupt_entries = 0;
    for (base, mut segment_findings) in by_segment {
        let missing_ranges = missing_entries(disk, options, directory, state, base)?;
        corrupt_entries += missing_ranges.iter().map(MissingRange::count).sum::<u64>();
        let mut unexplained_ranges: Vec<_> = missing_ranges.clone();
        for finding in &mut segment_findings {
            let affects_live_entries =
                finding.spans.iter().any(|span| missing_ranges.iter().any(|range| range.overlaps(span)));
            unexplained_ranges.retain(|range| !finding.spans.iter().any(|span| range.overlaps(span)));
            finding.classification =
                if affects_live_entries { Classification::Corrupt } else { Classification::Superseded };
        }
        // Attribute the missing entries that no finding lists to a finding whose contents are unknown, or else to the
        // first one.
        let fallback_index = segment_findings.iter().position(|f| f.spans.is_empty()).unwrap_or(0);
        if let Some(finding) =
            segment_findings.get_mut(fallback_index).filter(|_| !unexplained_ranges.is_empty())
        {
            finding.classification = Classification::Corrupt;
            finding.spans.extend(unexplained_ranges.iter().map(MissingRange::as_span));
        }
        findings.extend(segment_findings);
    }
    findings.sort_by_key(|finding| finding.lsn);
    findings.extend(recovery_findings);
    Ok(CorruptionReport { findings, corrupt_entries })
}

/// Returns the live entries of the segment at `base` that a scan does not find.
fn missing_entries(
    disk: &mut BlockingDisk<'_>,
    options: &Options,
    directory: &WalDirectory,
    state: &ReplayedState,
    base: Lsn,
) -> Result<Vec<MissingRange>, OpenError> {
    let Some(segment) = state.files.get(base) else { return Ok(Vec::new()) };
    let mut scan = SegmentScan::new(options, base, segment);
    if directory.contains(base) && !segment.is_foreign && !name::is_sorted(base) {
        let (file, bytes) = disk.open(&options.dir.join(name::file(base)), OpenMode::Read)?;
        let mut reader = ReadAhead::new(file, bytes.min(segment.end.0 - base.0));
        loop {
            let (lsn, len) = scan.next_read();
            let mut bytes = reader.view(disk, lsn.0 - base.0, len)?.to_vec();
            bytes.resize(len, 0); // the missing part of a truncated file reads as zeros
            if len == 0 || !scan.consume(&bytes) {
                break;
            }
        }
        disk.close(file)?;
    }
    let found_spans = match directory.sorted_segments.contains(&base) && !segment.is_foreign {
        true => super::record_files::intact_entries(disk, options, base, segment)?,
        false => scan.take_spans(),
    };
    let mut missing_ranges = Vec::new();
    for (partition, log) in state.partitions.iter_from(PartitionId(0)) {
        for (first, last) in live_ranges(log, base, segment.end) {
            for index in (first.0..=last.0).map(Index) {
                let Some(generation) = log.generation_at(index) else { continue };
                if contains_entry(&found_spans, partition, index, generation) {
                    continue;
                }
                match missing_ranges.last_mut() {
                    Some(MissingRange {
                        partition: range_partition,
                        generation: range_generation,
                        last,
                        ..
                    }) if (*range_partition, *range_generation, last.next())
                        == (partition, generation, index) =>
                    {
                        *last = index;
                    }
                    _ => {
                        missing_ranges.push(MissingRange { partition, generation, first: index, last: index })
                    }
                }
            }
        }
    }
    Ok(missing_ranges)
}

fn contains_entry(
    found_spans: &SegmentSpans,
    partition: PartitionId,
    index: Index,
    generation: Generation,
) -> bool {
    found_spans.get(&partition).is_some_and(|spans| {
        let position = spans.partition_point(|span| span.last() < index);
        spans
            .get(position)
            .is_some_and(|span| span.first <= index && span.generation == generation && !span.is_corrupt())
    })
}

/// The ranges of entries that the index locates in the segment covering the LSNs `base..end`.
fn live_ranges(log: &PartitionLog, base: Lsn, end: Lsn) -> Vec<(Index, Index)> {
    let mut ranges = Vec::new();
    let mut index = log.low_water.max(Index(1));
    while index <= log.last.index {
        let (is_in_segment, last) = match log.find(index) {
            Some(EntryLocation::Span(span_index)) => {
                let Some(span) = log.span(span_index) else { break };
                (base <= span.lsn && span.lsn < end && !span.is_corrupt(), span.last())
            }
            Some(EntryLocation::Segment { segment, last }) => (segment == base, last),
            None => (false, index),
        };
        if is_in_segment {
            ranges.push((index, last));
        }
        index = last.next();
    }
    ranges
}
