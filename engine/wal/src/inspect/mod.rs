//! Read-only inspection of a WAL directory, for tools. The node may be stopped or running.
//!
//! [`walk`] visits segments, batches and records in order, including those before the newest checkpoint, and continues
//! past corrupt ranges. Its report agrees with what recovery would find, because the same code reads the log from the
//! checkpoint on ([`WalOpener::read`]). For segments before the checkpoint, the index decides whether corruption
//! affects live entries (see `before_checkpoint`). Summaries and sorted segments are visited last (see `record_files`).
//!
//! On a running node, the end of the log moves during the walk. A batch that is being written looks torn or suspect
//! (see [`Classification`]), and a batch that looks corrupt is read a second time before it is reported.

mod before_checkpoint;
mod record_files;
mod surviving;

pub use surviving::{FoundEntry, SurvivingEntries, newest_header, replay};

use crate::error::{BatchDefect, Classification, Finding, OpenError};
use crate::format::{BatchHeader, Footer, FormatError, SegmentHeader, Span};
use crate::inspect::before_checkpoint::CorruptionReport;
use crate::options::Options;
use crate::recovery::open::WalOpener;
use crate::recovery::report::RecoveryReport;
use crate::recovery::scan_result::ScanResult;
use crate::scan::classify::classify;
use crate::scan::directory::{build_finding, list_directory, newest_epoch_in_use, sources_for_inspection};
use crate::scan::disk::BlockingDisk;
use crate::scan::epochs::retained_ranges;
use crate::scan::salvage::LostEntries;
use crate::scan::scanner::{ScanEvent, Scanner, SegmentSource, footer_of, records_of};
use crate::segment::owner::Owner;
use crate::state::log_state::ReplayedState;
use crate::state::replay::Replay;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use tidelog_io::{Io, IoErrorKind};
use tidelog_types::{
    EntryMeta, Generation, Incarnation, Index, Lsn, NodeId, PartitionId, Position, RecordHeader, RecordKind,
    ShardId,
};

/// An item that [`walk`] passes to its visitor.
#[derive(Debug)]
pub enum Item<'a> {
    /// A segment of the log; its batches follow.
    Segment {
        /// The file.
        file: &'a Path,
        /// Its header.
        header: &'a SegmentHeader,
    },
    /// A valid batch; its records follow.
    Batch {
        /// The file.
        file: &'a Path,
        /// The byte offset in the file.
        offset: u64,
        /// Its header.
        header: &'a BatchHeader,
        /// Its footer, if that is valid too.
        footer: Option<&'a Footer>,
    },
    /// A sorted segment. Its live entries and the records of its summary follow.
    SortedSegment {
        /// The file.
        file: &'a Path,
        /// Its base LSN.
        base: Lsn,
        /// The total size of its entries, in bytes.
        stored_bytes: u64,
        /// The estimated size of its live entries, in bytes.
        live_bytes: u64,
    },
    /// The summary of a segment. Its records follow.
    Summary {
        /// The file.
        file: &'a Path,
        /// The base LSN of the segment.
        segment: Lsn,
    },
    /// A record of a valid batch (including padding records), of a sorted segment, or of a summary.
    Record {
        /// The file.
        file: &'a Path,
        /// The byte offset in the file.
        offset: u64,
        /// Its LSN.
        lsn: Lsn,
        /// Its header.
        header: &'a RecordHeader,
        /// Its payload.
        payload: &'a [u8],
    },
    /// An invalid batch. Whether later records supersede it is known only at the end of the walk: see
    /// [`Report::findings`].
    Invalid(&'a Finding),
}

/// The state of a partition's log at the end of the WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PartitionEnd {
    /// The first retained entry, or 0 if there is none.
    pub first: Index,
    /// The last entry.
    pub last: Position,
    /// The generation in the hard state.
    pub generation: Generation,
    /// The vote in the hard state.
    pub vote: Option<NodeId>,
    /// The last recorded high-water mark. It is only a hint, so the true mark may be higher.
    pub high_water: Index,
    /// The low-water mark. 0 means that nothing was trimmed.
    pub low_water: Index,
    /// The last entry that a snapshot covers.
    pub snapshot: Position,
}

/// The findings of a walk.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The newest WAL epoch whose recovery completed, or 0 if there is none. Each open of the WAL begins an epoch.
    pub epoch: u64,
    /// The number of segments in the log.
    pub segments: usize,
    /// The number of sorted segments with live entries.
    pub sorted_segments: usize,
    /// The number of valid batches.
    pub batches: u64,
    /// The number of records visited, including padding records.
    pub records: u64,
    /// Bytes read.
    pub bytes: u64,
    /// The final state of each partition.
    pub partitions: BTreeMap<PartitionId, PartitionEnd>,
    /// The invalid batches, with their final classifications.
    pub findings: Vec<Finding>,
    /// The number of log entries that are corrupt and have no newer intact copy.
    pub lost: u64,
    /// The number of invalid entries in the tail that is not known to be durable. They may never have been completely
    /// written.
    pub suspect: u64,
    /// The first corrupt or suspect entry of each partition, as recovery would find it.
    pub first_lost: BTreeMap<PartitionId, Index>,
    /// The error with which recovery would fail, if any. `partitions` then shows how far recovery would have got.
    pub open_error: Option<OpenError>,
    /// The LSN of the newest valid checkpoint, where recovery would start.
    pub checkpoint: Option<Lsn>,
    /// The corrupt checkpoints: the LSN at which each ends, and what is wrong with it.
    pub bad_checkpoints: Vec<(Lsn, String)>,
    /// Segments that are not part of the log, because they belong to an interrupted recovery or to a tail that was
    /// rewritten.
    pub left_over: Vec<PathBuf>,
    /// The number of spare segments, which are prepared but not yet in use.
    pub spares: usize,
}

impl Report {
    /// Whether any data that may have been acknowledged is corrupt.
    pub fn is_corrupt(&self) -> bool {
        self.open_error.is_some()
            || self.lost > 0
            || self
                .findings
                .iter()
                .any(|f| matches!(f.classification, Classification::Corrupt | Classification::Unknown))
    }
}

/// The node's settings that affect the outcome of recovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct InspectOptions {
    /// The cluster's tag. If `None`, the tag of the first record is used.
    pub cluster_tag: Option<u32>,
    /// The newest WAL epoch recorded in the data directory's identity file ([`Options::epoch_min`]).
    pub epoch_min: u64,
}

/// Walks the log without a visitor, and returns the report.
///
/// # Errors
/// If the files cannot be read, or a segment's header is not valid.
pub fn verify(io: &mut dyn Io, dir: &Path, inspect_options: InspectOptions) -> Result<Report, OpenError> {
    for _ in 1..VERIFY_ATTEMPTS {
        match walk(io, dir, inspect_options, &mut |_| {}) {
            // A running node reclaimed a segment during the walk, so start over.
            Err(OpenError::Io(error)) if error.kind == IoErrorKind::NotFound => {}
            result => return result,
        }
    }
    walk(io, dir, inspect_options, &mut |_| {})
}

/// The number of walks before a missing file counts as an error, because a running node may remove files at any time.
const VERIFY_ATTEMPTS: usize = 3;

/// Visits everything in a WAL directory, and reports what recovery would find.
///
/// # Errors
/// If the files cannot be read, or a segment's header is not valid.
pub fn walk(
    io: &mut dyn Io,
    dir: &Path,
    inspect_options: InspectOptions,
    visit: &mut dyn FnMut(Item<'_>),
) -> Result<Report, OpenError> {
    let mut disk = BlockingDisk::new(io);
    let mut inspector = Inspector {
        visit,
        report: Report::default(),
        cluster_tag: inspect_options.cluster_tag,
        gap_findings: Vec::new(),
    };
    let result = inspector.run(&mut disk, dir, inspect_options);
    // A tool has its own io_uring, so there are no completions of other submitters to pass on.
    drop(disk.finish());
    result.map(|()| inspector.report)
}

/// Collects the corrupt entries that a replica would learn of during recovery.
#[derive(Default)]
struct CorruptEntries {
    /// For each partition, the corrupt index ranges as `(first, last, suspect)`.
    ranges: BTreeMap<PartitionId, Vec<(Index, Index, bool)>>,
}

impl CorruptEntries {
    /// Removes the entries `first..=last`, which were repaired or are no longer needed.
    fn remove_range(&mut self, partition: PartitionId, first: Index, last: Index) {
        let Some(ranges) = self.ranges.get_mut(&partition) else { return };
        for (from, to, suspect) in std::mem::take(ranges) {
            if from < first {
                ranges.push((from, to.min(first.prev()), suspect));
            }
            if to > last {
                ranges.push((from.max(last.next()), to, suspect));
            }
        }
    }

    /// The number of entries whose suspect flag equals `suspect`.
    fn count(&self, suspect: bool) -> u64 {
        let matching = self.ranges.values().flatten().filter(|(_, _, is_suspect)| *is_suspect == suspect);
        matching.map(|(first, last, _)| last.0 - first.0 + 1).sum()
    }

    fn overlaps(&self, span: &Span) -> bool {
        span.describes_entries()
            && self.ranges.get(&span.partition).is_some_and(|ranges| {
                ranges.iter().any(|(first, last, _)| span.index <= *last && *first <= span.last())
            })
    }
}

impl Replay for CorruptEntries {
    fn entry(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn truncate(&mut self, partition: PartitionId, keep: Position) {
        self.remove_range(partition, keep.index.next(), Index(u64::MAX));
    }
    fn hard_state(&mut self, _: PartitionId, _: Generation, _: Option<NodeId>) {}
    fn corrupt(&mut self, partition: PartitionId, lost: LostEntries) {
        self.remove_range(partition, lost.first, lost.last);
        self.ranges.entry(partition).or_default().push((lost.first, lost.last, lost.suspect));
    }
    fn moved(&mut self, partition: PartitionId, meta: &EntryMeta, _: &[u8]) {
        self.remove_range(partition, meta.position.index, meta.position.index);
    }
    fn checkpoint(&mut self, _: PartitionId, _: &[u8]) {}
    fn still_corrupt(&mut self, partition: PartitionId, first: Index, last: Index, _: Generation) {
        self.ranges.entry(partition).or_default().push((first, last, false));
    }
    fn high_water(&mut self, _: PartitionId, _: Index) {}
    fn low_water(&mut self, partition: PartitionId, first: Index) {
        self.remove_range(partition, Index::ZERO, first.prev());
    }
}

/// The state of one [`walk`].
struct Inspector<'v> {
    visit: &'v mut dyn FnMut(Item<'_>),
    report: Report,
    /// The cluster's tag, taken from the first record unless the caller supplied one.
    cluster_tag: Option<u32>,
    /// Provisional findings at the end of each contiguous range of segments that is followed by reclaimed segments.
    /// Only the index can tell whether batches were lost there.
    gap_findings: Vec<Finding>,
}

impl Inspector<'_> {
    fn run(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        dir: &Path,
        inspect_options: InspectOptions,
    ) -> Result<(), OpenError> {
        let directory = list_directory(disk, dir)?;
        let (mut sources, header_findings) = sources_for_inspection(disk, &directory.segments)?;
        // Skip the segments of other WALs here, because the dry-run recovery below reports them. Segment headers have
        // no cluster tag, so any tag will do for this check.
        let owner = Owner::of(&infer_options(dir, &sources, 0, inspect_options));
        sources.retain(|source| owner.mismatch(&source.header).is_none());
        self.report.spares = directory.spares.len();
        let mut all_findings = header_findings;
        all_findings.extend(self.visit_all(disk, &sources)?);
        let options = infer_options(dir, &sources, self.cluster_tag.unwrap_or_default(), inspect_options);
        let report = RecoveryReport::default();
        let mut corrupt_entries = CorruptEntries::default();
        let mut opener = WalOpener { options: &options, replay: &mut corrupt_entries, report, dry_run: true };
        let mut scan_result = ScanResult::default();
        let scanned = opener.read(disk, &mut scan_result);
        let RecoveryReport { checkpoint, bad_checkpoints, findings, .. } = opener.report;
        (self.report.checkpoint, self.report.bad_checkpoints) = (checkpoint, bad_checkpoints);
        let state = &scan_result.state;
        let replay_start = checkpoint.unwrap_or(Lsn(0));
        let mut old_findings: Vec<_> =
            all_findings.into_iter().filter(|finding| finding.lsn < replay_start).collect();
        match scanned {
            Ok(scanned) => {
                self.report.epoch = scanned.newest_epoch;
                let leftovers =
                    scanned.chain.leftovers.iter().filter_map(|&index| scanned.sources.get(index));
                self.report.left_over = leftovers.map(|source| source.path.clone()).collect();
                old_findings.extend(record_files::visit_all(
                    disk,
                    &options,
                    &scanned.directory,
                    state,
                    &mut self.report,
                    self.visit,
                )?);
                let gap_findings = std::mem::take(&mut self.gap_findings);
                let old_corruption = before_checkpoint::classify_findings(
                    disk,
                    &options,
                    &scanned.directory,
                    state,
                    old_findings,
                    findings,
                    gap_findings,
                )?;
                self.finish_report(state, old_corruption, &corrupt_entries);
            }
            Err(error @ (OpenError::Io(_) | OpenError::SegmentHeader { .. } | OpenError::Foreign { .. })) => {
                return Err(error);
            }
            Err(error) => {
                self.report.findings = old_findings;
                self.report.findings.extend(findings);
                if let OpenError::Corrupt(finding) = &error {
                    self.report.findings.push((**finding).clone());
                }
                self.report.open_error = Some(error);
            }
        }
        self.report.partitions = partition_ends(state);
        Ok(())
    }

    /// Visits all segments, batches and records, regardless of what recovery would read. Returns a finding for each
    /// invalid batch.
    fn visit_all(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        sources: &[SegmentSource],
    ) -> Result<Vec<Finding>, OpenError> {
        let newest_epoch = newest_epoch_in_use(disk, sources)?;
        self.report.epoch = newest_epoch;
        let headers: Vec<_> = sources.iter().map(|s| s.header).collect();
        // Visit every retained segment, including those before the checkpoint.
        let ranges = retained_ranges(&headers, newest_epoch);
        let mut findings = Vec::new();
        for (range_index, segment_range) in ranges.iter().enumerate() {
            // The batch before this range may have been reclaimed, so there is no pointer to check.
            let mut scanner = Scanner::new(sources, segment_range, None);
            self.visit_range(disk, &mut scanner, &mut findings)?;
            if segment_range.end.is_none()
                && range_index + 1 < ranges.len()
                && let Some(source) = scanner.current_source()
            {
                self.gap_findings.push(Finding {
                    classification: Classification::Corrupt,
                    file: source.path.clone(),
                    offset: source.offset(scanner.lsn),
                    lsn: scanner.lsn.min(Lsn(source.header.end().0 - 1)),
                    epoch: segment_range.epoch,
                    bytes: source.header.end().0.saturating_sub(scanner.lsn.0),
                    reason: BatchDefect::Header(FormatError::Magic),
                    spans: Vec::new(),
                    quarantined: None,
                    read_error: None,
                });
            }
            scanner.finish(disk)?;
            self.report.bytes += scanner.bytes_read();
        }
        Ok(findings)
    }

    /// Visits one contiguous range of segments up to the end of its batches, and adds a finding for each invalid batch.
    fn visit_range(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        scanner: &mut Scanner<'_>,
        findings: &mut Vec<Finding>,
    ) -> Result<(), OpenError> {
        let epoch = scanner.part.epoch;
        let mut current_segment = None;
        let mut reread_lsn = None;
        loop {
            let event = match scanner.next(disk) {
                Ok(event) => event,
                Err(OpenError::BatchesLost { file, offset }) => {
                    // Batches are missing, so restart the chain at the next batch.
                    scanner.pointer = None;
                    let lsn = scanner.lsn;
                    findings.push(Finding {
                        classification: Classification::Unknown,
                        file,
                        offset,
                        lsn,
                        epoch,
                        bytes: 0,
                        reason: BatchDefect::Length,
                        spans: Vec::new(),
                        quarantined: None,
                        read_error: None,
                    });
                    continue;
                }
                // Recovery reports this error if it gets this far.
                Err(OpenError::NewerVersion { .. }) => break,
                Err(error) => return Err(error),
            };
            if let Some(source) = scanner.current_source()
                && current_segment != Some(source.header.base)
                && !matches!(event, ScanEvent::End)
            {
                current_segment = Some(source.header.base);
                self.report.segments += 1;
                (self.visit)(Item::Segment { file: &source.path, header: &source.header });
            }
            match event {
                ScanEvent::End => break,
                ScanEvent::Valid(header) => self.visit_batch(disk, scanner, &header)?,
                ScanEvent::Invalid(invalid) => {
                    let evidence = scanner.gather_evidence(disk, &invalid)?;
                    let looks_corrupt =
                        matches!(classify(&evidence), Classification::Corrupt | Classification::Unknown);
                    if looks_corrupt
                        && reread_lsn
                            .replace(invalid.lsn)
                            .is_none_or(|previous_lsn| previous_lsn != invalid.lsn)
                    {
                        // A running node may have been writing this batch. Close the segment, so that the scanner
                        // reads the batch from the disk once more.
                        scanner.finish(disk)?;
                        continue;
                    }
                    let Some(finding) = build_finding(scanner, &invalid, &evidence, epoch) else {
                        break;
                    };
                    // If nothing was written here, this is simply the end of the log.
                    if finding.classification == Classification::Torn && evidence.written_ranges.is_empty() {
                        break;
                    }
                    (self.visit)(Item::Invalid(&finding));
                    let is_end_of_log =
                        matches!(finding.classification, Classification::Torn | Classification::Suspect);
                    findings.push(finding);
                    match evidence.end {
                        _ if is_end_of_log => break,
                        Some((end, pointer)) => scanner.step_over(end, pointer, evidence.next_header),
                        None => scanner.skip(evidence.next_header),
                    }
                }
            }
        }
        Ok(())
    }

    fn visit_batch(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        scanner: &mut Scanner<'_>,
        header: &BatchHeader,
    ) -> Result<(), OpenError> {
        let Some(source) = scanner.current_source() else { return Ok(()) };
        let bytes = scanner.batch_bytes(disk, header)?;
        let file = source.path.as_path();
        let offset = source.offset(header.lsn);
        let footer = footer_of(bytes.get(header.footer_offset as usize..).unwrap_or_default(), header);
        self.report.batches += 1;
        (self.visit)(Item::Batch { file, offset, header, footer: footer.as_ref() });
        for (record_offset, record, payload, _) in records_of(bytes, header) {
            self.report.records += 1;
            if record.kind != RecordKind::Pad {
                self.cluster_tag.get_or_insert(record.cluster);
            }
            let lsn = header.lsn.plus(record_offset as u64);
            let offset = offset + record_offset as u64;
            (self.visit)(Item::Record { file, offset, lsn, header: &record, payload });
        }
        Ok(())
    }

    /// Completes the report after a successful dry-run recovery.
    fn finish_report(
        &mut self,
        state: &ReplayedState,
        old_corruption: CorruptionReport,
        corrupt: &CorruptEntries,
    ) {
        let CorruptionReport { mut findings, corrupt_entries: corrupt_before_checkpoint } = old_corruption;
        // Replay also flags entries as suspect if an earlier recovery wrote a `Lost` record for them. Unless the WAL
        // has a suspect batch now, those entries count as lost.
        let suspect_count: u64 =
            match findings.iter().any(|finding| finding.classification == Classification::Suspect) {
                true => corrupt.count(true),
                false => 0,
            };
        self.report.suspect = suspect_count;
        let first_index = |ranges: &Vec<(Index, Index, bool)>| ranges.iter().map(|range| range.0).min();
        self.report.first_lost =
            corrupt.ranges.iter().filter_map(|(id, ranges)| Some((*id, first_index(ranges)?))).collect();
        self.report.lost =
            corrupt_before_checkpoint + corrupt.count(false) + corrupt.count(true) - suspect_count;
        // Corruption no longer matters once a later record has made the data obsolete: entries that were truncated,
        // rewritten or trimmed, or a hard state that a newer one replaced. Truncations and marks (such as the
        // low-water mark) never count as lost, because the spans in the batch footer repeat them.
        for finding in &mut findings {
            let is_current_hard_state = |span: &Span| {
                span.kind == RecordKind::HardState && state.salvaged_partitions.contains(&span.partition)
            };
            let is_still_needed =
                finding.spans.iter().any(|span| is_current_hard_state(span) || corrupt.overlaps(span));
            // `before_checkpoint` has already given these findings their final classification.
            let is_already_classified = matches!(
                finding.reason,
                BatchDefect::Short { .. }
                    | BatchDefect::Missing
                    | BatchDefect::Foreign
                    | BatchDefect::UnbatchedRecord(_)
            ) || self.report.checkpoint > Some(finding.lsn);
            if finding.classification == Classification::Corrupt && !is_already_classified && !is_still_needed
            {
                finding.classification = Classification::Superseded;
            }
        }
        self.report.findings = findings;
    }
}

/// Derives the options for a dry-run recovery from the segment headers.
fn infer_options(
    dir: &Path,
    sources: &[SegmentSource],
    cluster_tag: u32,
    inspect_options: InspectOptions,
) -> Options {
    let header = sources.last().map(|source| source.header);
    let (node, shard, incarnation) =
        header.map_or((NodeId(1), ShardId(0), Incarnation(0)), |h| (h.node, h.shard, h.incarnation));
    Options {
        cluster_tag,
        epoch_min: inspect_options.epoch_min,
        ..Options::new(dir, node, shard, incarnation)
    }
}

/// The final state of each partition's log.
fn partition_ends(state: &ReplayedState) -> BTreeMap<PartitionId, PartitionEnd> {
    let end_of = |log: &crate::index::partition::PartitionLog| {
        let first = log.low_water.max(Index(1));
        PartitionEnd {
            first: if first <= log.last.index { first } else { Index::ZERO },
            last: log.last,
            generation: log.generation,
            vote: log.vote,
            high_water: log.high_water,
            low_water: log.low_water,
            snapshot: log.snapshot,
        }
    };
    state.partitions.iter_from(PartitionId(0)).map(|(id, log)| (id, end_of(log))).collect()
}
