//! Reading a WAL directory without changing it, for tools, while its node is stopped or running.
//!
//! [`walk`] visits segments, batches and records in order, those before the newest checkpoint as well, and
//! goes on behind damaged ranges. Its report agrees with an opening, because the same code reads the log from
//! the checkpoint on ([`WalOpener::read`]). For the segments before the checkpoint the index says which damage
//! counts (`before_checkpoint`). The summaries and the sorted files come last (`sorted`).
//!
//! On a running node the end moves. A batch that is being written looks torn or suspect; one that looks
//! damaged is read again before it is reported.

mod before_checkpoint;
mod sorted;
mod surviving;

pub use surviving::{FoundEntry, SurvivingEntries, newest_header, replay};

use crate::error::{BatchDefect, Finding, OpenError, Verdict};
use crate::format::{BatchHeader, Footer, FormatError, SegmentHeader, Span};
use crate::inspect::before_checkpoint::OldDamage;
use crate::options::Options;
use crate::recovery::open::{RecoveryReport, ScanResult, WalOpener};
use crate::scan::directory::{finding, newest_in_use, sources_for_inspection, survey};
use crate::scan::disk::BlockingDisk;
use crate::scan::epochs::kept;
use crate::scan::salvage::LostEntries;
use crate::scan::scanner::{ScanEvent, Scanner, SegmentSource, footer_of, records_of};
use crate::scan::verdict::verdict;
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

/// An item that a walk visits.
#[derive(Debug)]
pub enum Item<'a> {
    /// A segment of the log; its batches follow.
    Segment {
        /// The file.
        file: &'a Path,
        /// Its header.
        header: &'a SegmentHeader,
    },
    /// A good batch; its records follow.
    Batch {
        /// The file.
        file: &'a Path,
        /// The byte offset in the file.
        offset: u64,
        /// Its header.
        header: &'a BatchHeader,
        /// Its footer, if that is good, too.
        footer: Option<&'a Footer>,
    },
    /// A sorted file. Its live entries and the records of its summary follow.
    SortedFile {
        /// The file.
        file: &'a Path,
        /// Its position.
        base: Lsn,
        /// Bytes of its entries.
        stored_bytes: u64,
        /// The estimated bytes of its live entries.
        live_bytes: u64,
    },
    /// The summary of a segment. Its records follow.
    Summary {
        /// The file.
        file: &'a Path,
        /// The base of the segment.
        segment: Lsn,
    },
    /// A record of a good batch, padding included, or of a sorted file or a summary.
    Record {
        /// The file.
        file: &'a Path,
        /// The byte offset in the file.
        offset: u64,
        /// Its position.
        lsn: Lsn,
        /// Its header.
        header: &'a RecordHeader,
        /// Its payload.
        payload: &'a [u8],
    },
    /// A bad batch. Whether its damage is superseded is known only at the end: see [`Report::findings`].
    Bad(&'a Finding),
}

/// The state of a partition's log at the end of the WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PartitionEnd {
    /// First entry that is kept, or 0 if there is none.
    pub first: Index,
    /// Last entry.
    pub last: Position,
    /// The generation of the hard state.
    pub generation: Generation,
    /// The vote of the hard state.
    pub vote: Option<NodeId>,
    /// High-water hint.
    pub high_water: Index,
    /// First index still kept. 0 means that everything is kept.
    pub low_water: Index,
    /// The last entry that a snapshot covers.
    pub snapshot: Position,
}

/// The findings of a walk.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The newest epoch in use, or 0 if there is none.
    pub epoch: u64,
    /// Segments of the log.
    pub segments: usize,
    /// Sorted files with live entries.
    pub sorted_files: usize,
    /// Good batches.
    pub batches: u64,
    /// Their records, padding included.
    pub records: u64,
    /// Bytes read.
    pub bytes: u64,
    /// The partitions.
    pub partitions: BTreeMap<PartitionId, PartitionEnd>,
    /// Bad batches, with their final verdicts.
    pub findings: Vec<Finding>,
    /// Entries of the log whose bytes are damaged and were not written again.
    pub lost: u64,
    /// Entries with bad bytes in the unproven tail. They may never have been completely written.
    pub suspect: u64,
    /// The first entry of each partition that is damaged or suspect, as an opening would find it.
    pub first_lost: BTreeMap<PartitionId, Index>,
    /// The error with which opening would fail, if any. `partitions` then shows how far an opening would have come.
    pub stopped: Option<OpenError>,
    /// The newest good checkpoint: an opening would begin there.
    pub checkpoint: Option<Lsn>,
    /// Damaged checkpoints: the position where each ends, and its defect.
    pub bad_checkpoints: Vec<(Lsn, String)>,
    /// Segments that are not part of the log: leftovers of openings and of tails that were written again.
    pub left_over: Vec<PathBuf>,
    /// The number of spare segments.
    pub spares: usize,
}

impl Report {
    /// Whether the log ends with a write that may have been incomplete or is damaged.
    pub fn suspect_tail(&self) -> bool {
        self.findings.iter().any(|f| f.verdict == Verdict::Suspect)
    }

    /// Whether anything that may have been acknowledged is damaged.
    pub fn is_damaged(&self) -> bool {
        self.stopped.is_some()
            || self.lost > 0
            || self.findings.iter().any(|f| matches!(f.verdict, Verdict::Damaged | Verdict::Unknown))
    }
}

/// The node's settings that affect what an opening would do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct InspectOptions {
    /// The cluster's tag. If `None`, the tag of the first record is used.
    pub cluster_tag: Option<u32>,
    /// The epoch that its directory's identity knows of ([`Options::epoch_min`]).
    pub epoch_min: u64,
}

/// Walks over the log without a visitor.
///
/// # Errors
/// If the files cannot be read, or a segment's header is not valid.
pub fn verify(io: &mut dyn Io, dir: &Path, eyes: InspectOptions) -> Result<Report, OpenError> {
    for _ in 1..VERIFY_TRIES {
        match walk(io, dir, eyes, &mut |_| {}) {
            // A running node reclaimed a segment meanwhile.
            Err(OpenError::Io(error)) if error.kind == IoErrorKind::NotFound => {}
            result => return result,
        }
    }
    walk(io, dir, eyes, &mut |_| {})
}

/// The number of walks before a missing file counts as an error. A running node may remove files.
const VERIFY_TRIES: usize = 3;

/// Visits everything in a WAL directory, and reports what an opening would find.
///
/// # Errors
/// If the files cannot be read, or a segment's header is not valid.
pub fn walk(
    io: &mut dyn Io,
    dir: &Path,
    eyes: InspectOptions,
    visit: &mut dyn FnMut(Item<'_>),
) -> Result<Report, OpenError> {
    let mut disk = BlockingDisk::new(io);
    let mut walk =
        InspectWalk { visit, report: Report::default(), cluster: eyes.cluster_tag, open_ends: Vec::new() };
    let result = walk.run(&mut disk, dir, eyes);
    // A tool has its own ring, so there are no completions of other submitters.
    drop(disk.finish());
    result.map(|()| walk.report)
}

/// The damaged entries, as a replica would learn of them during an opening.
#[derive(Default)]
struct DamagedEntries {
    /// For each partition, the runs as (first, last, suspect).
    runs: BTreeMap<PartitionId, Vec<(Index, Index, bool)>>,
}

impl DamagedEntries {
    /// Removes entries that were repaired or are no longer needed.
    fn without(&mut self, partition: PartitionId, first: Index, last: Index) {
        let Some(runs) = self.runs.get_mut(&partition) else { return };
        for (from, to, suspect) in std::mem::take(runs) {
            if from < first {
                runs.push((from, to.min(first.prev()), suspect));
            }
            if to > last {
                runs.push((from.max(last.next()), to, suspect));
            }
        }
    }

    fn count(&self, wanted: bool) -> u64 {
        let all = self.runs.values().flatten().filter(|run| run.2 == wanted);
        all.map(|(first, last, _)| last.0 - first.0 + 1).sum()
    }

    fn is_in(&self, span: &Span) -> bool {
        span.is_of_entries()
            && self.runs.get(&span.partition).is_some_and(|runs| {
                runs.iter().any(|(first, last, _)| span.a <= *last && *first <= span.last())
            })
    }
}

impl Replay for DamagedEntries {
    fn entry(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn truncate(&mut self, partition: PartitionId, keep: Position) {
        self.without(partition, keep.index.next(), Index(u64::MAX));
    }
    fn hard_state(&mut self, _: PartitionId, _: Generation, _: Option<NodeId>) {}
    fn damaged(&mut self, partition: PartitionId, lost: LostEntries) {
        self.without(partition, lost.first, lost.last);
        self.runs.entry(partition).or_default().push((lost.first, lost.last, lost.suspect));
    }
    fn moved(&mut self, partition: PartitionId, meta: &EntryMeta, _: &[u8]) {
        self.without(partition, meta.position.index, meta.position.index);
    }
    fn checkpoint(&mut self, _: PartitionId, _: &[u8]) {}
    fn high_water(&mut self, _: PartitionId, _: Index) {}
    fn low_water(&mut self, partition: PartitionId, first: Index) {
        self.without(partition, Index::ZERO, first.prev());
    }
}

struct InspectWalk<'v> {
    visit: &'v mut dyn FnMut(Item<'_>),
    report: Report,
    /// The cluster's tag, taken from the first record unless the caller gave one.
    cluster: Option<u32>,
    /// The ends of the runs before reclaimed segments. Only the index can tell whether batches are lost there.
    open_ends: Vec<Finding>,
}

impl InspectWalk<'_> {
    fn run(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        dir: &Path,
        eyes: InspectOptions,
    ) -> Result<(), OpenError> {
        let directory = survey(disk, dir)?;
        let (mut sources, headers_bad) = sources_for_inspection(disk, &directory.names)?;
        // The opening below reports the segments of other WALs.
        let owner = Owner::of(&options(dir, &sources, 0, eyes));
        sources.retain(|source| owner.mismatch(&source.header).is_none());
        self.report.spares = directory.spares.len();
        let mut seen = headers_bad;
        seen.extend(self.visit_all(disk, &sources)?);
        let options = options(dir, &sources, self.cluster.unwrap_or_default(), eyes);
        let report = RecoveryReport::default();
        let mut damaged = DamagedEntries::default();
        let mut opening = WalOpener { options: &options, replay: &mut damaged, report, looks_only: true };
        let mut judged = ScanResult::default();
        let read = opening.read(disk, &mut judged);
        let RecoveryReport { checkpoint, bad_checkpoints, findings, .. } = opening.report;
        (self.report.checkpoint, self.report.bad_checkpoints) = (checkpoint, bad_checkpoints);
        let state = &judged.state;
        let began = checkpoint.unwrap_or(Lsn(0));
        let mut old: Vec<_> = seen.into_iter().filter(|finding| finding.lsn < began).collect();
        match read {
            Ok(read) => {
                self.report.epoch = read.newest;
                let left_over = read.chain.left_over.iter().filter_map(|&at| read.sources.get(at));
                self.report.left_over = left_over.map(|source| source.path.clone()).collect();
                old.extend(sorted::visit_all(
                    disk,
                    &options,
                    &read.directory,
                    state,
                    &mut self.report,
                    self.visit,
                )?);
                let ends = std::mem::take(&mut self.open_ends);
                let old_damage =
                    before_checkpoint::judge(disk, &options, &read.directory, state, old, findings, ends)?;
                self.conclude(state, old_damage, &damaged);
            }
            Err(error @ (OpenError::Io(_) | OpenError::SegmentHeader { .. } | OpenError::Foreign { .. })) => {
                return Err(error);
            }
            Err(error) => {
                self.report.findings = old;
                self.report.findings.extend(findings);
                if let OpenError::Damaged(finding) = &error {
                    self.report.findings.push((**finding).clone());
                }
                self.report.stopped = Some(error);
            }
        }
        self.report.partitions = ends(state);
        Ok(())
    }

    /// Visits all segments, batches and records, regardless of what an opening would do. Returns the bad batches.
    fn visit_all(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        sources: &[SegmentSource],
    ) -> Result<Vec<Finding>, OpenError> {
        let newest = newest_in_use(disk, sources)?;
        self.report.epoch = newest;
        let headers: Vec<_> = sources.iter().map(|s| s.header).collect();
        // Visit every segment that is kept, including those before a checkpoint.
        let runs = kept(&headers, newest);
        let mut seen = Vec::new();
        for (at, part) in runs.iter().enumerate() {
            // The batch before a run may have been reclaimed.
            let mut scanner = Scanner::new(sources, part, None);
            let (mut segment, mut again) = (None, None);
            loop {
                let found = match scanner.next(disk) {
                    Ok(found) => found,
                    Err(OpenError::Lost { file, offset }) => {
                        // After lost batches, the chain restarts at the next batch.
                        scanner.link = None;
                        let lsn = scanner.lsn;
                        seen.push(Finding {
                            verdict: Verdict::Unknown,
                            file,
                            offset,
                            lsn,
                            epoch: part.epoch,
                            bytes: 0,
                            why: BatchDefect::Length,
                            spans: Vec::new(),
                            quarantined: None,
                        });
                        continue;
                    }
                    // An opening reports this if it gets this far.
                    Err(OpenError::Newer { .. }) => break,
                    Err(error) => return Err(error),
                };
                if let Some(source) = scanner.here()
                    && segment != Some(source.header.base)
                    && !matches!(found, ScanEvent::End)
                {
                    segment = Some(source.header.base);
                    self.report.segments += 1;
                    (self.visit)(Item::Segment { file: &source.path, header: &source.header });
                }
                match found {
                    ScanEvent::End => break,
                    ScanEvent::Good(header) => self.good(disk, &mut scanner, &header)?,
                    ScanEvent::Invalid(invalid) => {
                        let evidence = scanner.evidence(disk, &invalid)?;
                        let damaged = matches!(verdict(&evidence), Verdict::Damaged | Verdict::Unknown);
                        if damaged && again.replace(invalid.lsn).is_none_or(|at| at != invalid.lsn) {
                            scanner.finish(disk)?;
                            continue;
                        }
                        let Some(finding) = finding(&scanner, &invalid, &evidence, part.epoch) else { break };
                        if finding.verdict == Verdict::Torn && evidence.leavings.is_empty() {
                            break;
                        }
                        (self.visit)(Item::Bad(&finding));
                        let ends = matches!(finding.verdict, Verdict::Torn | Verdict::Suspect);
                        seen.push(finding);
                        match evidence.end {
                            _ if ends => break,
                            Some((end, link)) => scanner.step_over(end, link, evidence.next),
                            None => scanner.skip(evidence.next),
                        }
                    }
                }
            }
            if part.end.is_none()
                && at + 1 < runs.len()
                && let Some(source) = scanner.here()
            {
                self.open_ends.push(Finding {
                    verdict: Verdict::Damaged,
                    file: source.path.clone(),
                    offset: source.offset(scanner.lsn),
                    lsn: scanner.lsn.min(Lsn(source.header.end().0 - 1)),
                    epoch: part.epoch,
                    bytes: source.header.end().0.saturating_sub(scanner.lsn.0),
                    why: BatchDefect::Header(FormatError::Magic),
                    spans: Vec::new(),
                    quarantined: None,
                });
            }
            scanner.finish(disk)?;
            self.report.bytes += scanner.bytes_read();
        }
        Ok(seen)
    }

    fn good(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        scanner: &mut Scanner<'_>,
        header: &BatchHeader,
    ) -> Result<(), OpenError> {
        let Some(source) = scanner.here() else { return Ok(()) };
        let bytes = scanner.bytes(disk, header)?;
        let (file, offset) = (source.path.as_path(), source.offset(header.lsn));
        let footer = footer_of(bytes.get(header.footer_offset as usize..).unwrap_or_default(), header);
        self.report.batches += 1;
        (self.visit)(Item::Batch { file, offset, header, footer: footer.as_ref() });
        for (at, record, payload, _) in records_of(bytes, header) {
            self.report.records += 1;
            if record.kind != RecordKind::Pad {
                self.cluster.get_or_insert(record.cluster);
            }
            let (lsn, offset) = (header.lsn.plus(at as u64), offset + at as u64);
            (self.visit)(Item::Record { file, offset, lsn, header: &record, payload });
        }
        Ok(())
    }

    /// Fills in the report after a successful opening.
    fn conclude(&mut self, state: &ReplayedState, old_damage: OldDamage, damaged: &DamagedEntries) {
        let OldDamage { mut findings, damaged: before } = old_damage;
        // Entries that *Lost* records mark as suspect were so when the records were written. By now they count as lost.
        let tail: u64 = match findings.iter().any(|finding| finding.verdict == Verdict::Suspect) {
            true => damaged.count(true),
            false => 0,
        };
        self.report.suspect = tail;
        let first = |runs: &Vec<(Index, Index, bool)>| runs.iter().map(|run| run.0).min();
        self.report.first_lost =
            damaged.runs.iter().filter_map(|(id, runs)| Some((*id, first(runs)?))).collect();
        self.report.lost = before + damaged.count(false) + damaged.count(true) - tail;
        // Damage no longer counts once a later record has made it obsolete: entries that were truncated, rewritten or
        // released, or a hard state that a newer one replaced. Truncations and marks are known from the spans, which is
        // enough.
        for finding in &mut findings {
            let promised =
                |span: &Span| span.kind == RecordKind::HardState && state.adopted.contains(&span.partition);
            let open = finding.spans.iter().any(|span| promised(span) || damaged.is_in(span));
            let old_damage = matches!(
                finding.why,
                BatchDefect::Short { .. }
                    | BatchDefect::Missing
                    | BatchDefect::Foreign
                    | BatchDefect::Plain(_)
            ) || self.report.checkpoint > Some(finding.lsn);
            if finding.verdict == Verdict::Damaged && !old_damage && !open {
                finding.verdict = Verdict::Superseded;
            }
        }
        self.report.findings = findings;
    }
}

/// The options for an opening, as far as the files reveal them.
fn options(dir: &Path, sources: &[SegmentSource], cluster_tag: u32, eyes: InspectOptions) -> Options {
    let header = sources.last().map(|source| source.header);
    let (node, shard, store) =
        header.map_or((NodeId(1), ShardId(0), Incarnation(0)), |h| (h.node, h.shard, h.store));
    Options { cluster_tag, epoch_min: eyes.epoch_min, ..Options::new(dir, node, shard, store) }
}

/// The final state of each partition's log.
fn ends(state: &ReplayedState) -> BTreeMap<PartitionId, PartitionEnd> {
    let end = |log: &crate::index::partition::PartitionLog| {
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
    state.partitions.iter_from(PartitionId(0)).map(|(id, log)| (id, end(log))).collect()
}
