//! Opening a WAL: which segments belong to it, what they hold, and what becomes of its unproven tail.
//!
//! The WAL is read in order and passed to a [`Replay`]. The proven part of the newest epoch stays in place. Valid
//! batches after it (the *window*) are accepted, but not trusted in place: their sync may never have happened, and a
//! late write of the earlier epoch may still reach them. They are rewritten to the new epoch's first segment, in
//! batches flagged OPEN, the last one DONE. The new epoch counts only when that batch is durable. An earlier crash
//! leaves an epoch without DONE, which the next opening discards before it judges the same tail again.
//!
//! The verdict on an invalid batch decides how the opening goes on:
//! - *torn*: the WAL is truncated there.
//! - *superseded*: the batch held nothing that is needed. It is skipped, but remains a link in the chain of batches.
//! - *damaged*: the WAL continues after it. Its good entries are kept, its control records are known from its spans,
//!   and its other entries are reported as damaged.
//! - *suspect*: like damaged; a copy is quarantined, and everything that it held is written again. Each partition then
//!   decides about its entries by its own voters.
//! - *unknown*: the opening ends with an error, and the files stay as they are.
//!
//! Whatever one opening accepts, the next must accept too (invariant 51). So every invalid batch that the WAL continues
//! after goes through the same queue as the good ones, and stays in place only together with the evidence about it.

use crate::batch::frozen::BatchLink;
use crate::error::{Finding, OpenError, Verdict};
use crate::format::BatchHeader;
use crate::options::{FOLD_BYTES_MAX, Options};
use crate::recovery::find_checkpoint::{self, CheckpointSearch, LoadedCheckpoint};
use crate::recovery::quarantine;
use crate::scan::directory::{
    NamedSegment, WalDirectory, chain_of, finding, foreign, newest_in_use, sources, survey,
};
use crate::scan::disk::BlockingDisk;
use crate::scan::epochs::{EpochChain, ScanStart};
use crate::scan::salvage::{self, SalvagedItem as Part};
use crate::scan::scanner::{ScanEvent, Scanner, SegmentSource};
use crate::scan::verdict::verdict;
use crate::segment::allocator::RESERVED_SEGMENTS;
use crate::segment::name::is_sorted;
use crate::segment::owner::Owner;
use crate::segment::table::SegmentFile;
use crate::state::log_state::{InvalidBatch, ReplayedState};
use crate::state::replay::Replay;
use crate::wal::{BadFile, Wal};
use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use tidelog_io::{Completion, Io, IoErrorKind, Op};
use tidelog_types::{Lsn, PartitionId};

/// The report of an opening.
#[derive(Clone, Debug, Default)]
pub struct RecoveryReport {
    /// Whether no earlier opening had completed, so that there was no WAL. If the directory should have one, it has
    /// lost it.
    pub fresh: bool,
    /// The epoch that this opening began.
    pub epoch: u64,
    /// The previous completed epoch, and the number of its last batch that this opening took over. 0 if there is none.
    pub taken: (u64, u64),
    /// Segments that make up the log.
    pub segments: usize,
    /// Batches read.
    pub batches: u64,
    /// Records read, padding included.
    pub records: u64,
    /// Bytes read.
    pub bytes: u64,
    /// Time taken.
    pub duration: Duration,
    /// The part of `duration` in which `bytes` were read and judged. The rest went to finding the checkpoint, preparing
    /// segments, and the new epoch.
    pub reading: Duration,
    /// Bad batches and their verdicts.
    pub findings: Vec<Finding>,
    /// Records of the previous epoch's unproven tail that were rewritten.
    pub rewritten: u64,
    /// Hard states and marks that were known only from the spans of invalid batches, and were rewritten.
    pub adopted: u64,
    /// Leftover files of earlier epochs that were removed.
    pub removed: usize,
    /// Files that could not be opened or deleted, and that the opening did not need.
    pub bad_files: Vec<BadFile>,
    /// The disk was too full for all spares.
    pub no_space: bool,
    /// The position of the checkpoint that the opening began with. Nothing before it was read.
    pub checkpoint: Option<Lsn>,
    /// Damaged checkpoints: the position where each ends, and its defect.
    pub bad_checkpoints: Vec<(Lsn, String)>,
}

/// The result of reading the WAL.
#[derive(Default)]
pub(crate) struct ScanResult {
    pub(crate) state: ReplayedState,
    /// The new end of the earlier epochs.
    pub(crate) end: Lsn,
    /// The last batch before `end`.
    pub(crate) link: BatchLink,
    /// The batches after the proven end.
    pub(crate) window: Vec<UnprovenBatch>,
    /// Partitions whose hard state or marks are known only from the spans of an invalid batch.
    pub(crate) adopted: BTreeSet<PartitionId>,
    /// Segments at the end in which nothing was ever written.
    pub(crate) blank: Vec<PathBuf>,
    /// Whether the disk was full. Then even the first epoch is rewritten whole if it is small.
    pub(crate) fold: bool,
    /// Bytes of the good batches.
    pub(crate) bytes: u64,
}

/// A batch of the newest epoch that is not proven yet.
pub(crate) struct UnprovenBatch {
    /// The batch may stay in place once everything before this position is proven. That covers the batch itself and, if
    /// only an echo gives its contents, the batch with the echo. The next opening cannot see an echo after the epoch's
    /// end.
    until: Lsn,
    link: BatchLink,
    /// Whether the batch has any records.
    holds: bool,
    pub(crate) what: TailBatch,
}

pub(crate) enum TailBatch {
    /// A good batch, which is read again for the rewrite.
    Good(SegmentSource, BatchHeader),
    /// An invalid batch: its bytes as they were found, and its known contents.
    Invalid { lsn: Lsn, bytes: Vec<u8>, parts: Vec<Part> },
}

impl TailBatch {
    fn lsn(&self) -> Lsn {
        match self {
            TailBatch::Good(_, header) => header.lsn,
            TailBatch::Invalid { lsn, .. } => *lsn,
        }
    }
}

pub(crate) struct WalOpener<'o, 'r> {
    pub(crate) options: &'o Options,
    pub(crate) replay: &'r mut dyn Replay,
    pub(crate) report: RecoveryReport,
    /// A dry run, on files that may be in use. Nothing is changed, and a batch that looks damaged is read again.
    pub(crate) looks_only: bool,
}

/// A directory as an opening has read it, before it changes anything.
pub(crate) struct ScannedDirectory {
    pub(crate) directory: WalDirectory,
    pub(crate) sources: Vec<SegmentSource>,
    pub(crate) chain: EpochChain,
    /// The newest epoch in use, or 0 if there is none.
    pub(crate) newest: u64,
    /// The last batches of the named checkpoints that are damaged.
    invalid: BTreeSet<Lsn>,
    /// Old files that are not part of the WAL.
    unknown: Vec<PathBuf>,
}

impl WalOpener<'_, '_> {
    /// Reads and judges the WAL, and writes nothing except quarantine copies. `judged` holds the result, which is
    /// partial after an error.
    pub(crate) fn read(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        judged: &mut ScanResult,
    ) -> Result<ScannedDirectory, OpenError> {
        let dir = self.options.dir.clone();
        let gone = || OpenError::Gone { dir: dir.clone() };
        let directory = survey(disk, &dir).map_err(|e| match e {
            OpenError::Io(error) if error.kind == IoErrorKind::NotFound && self.options.epoch_min > 0 => {
                gone()
            }
            other => other,
        })?;
        let search = find_checkpoint::search(disk, &directory.names, self.options.store)?;
        let (from, floor) = match &search.loaded {
            Some(loaded) => {
                let at = loaded.kept.at;
                self.report.checkpoint = Some(at);
                (ScanStart::Checkpoint(at), find_checkpoint::floor(&directory.names, at))
            }
            None => (ScanStart::Beginning, 0),
        };
        self.report.bad_checkpoints = search.damaged.clone();
        let (old, read) = directory.names.split_at(floor);
        let sources = sources(disk, read)?;
        for source in &sources {
            self.own(source)?;
        }
        let newest = newest_in_use(disk, &sources)?;
        let chain =
            chain_of(&dir, &sources, newest, from).map_err(|e| search.attribute_to_checkpoint(&dir, e))?;
        self.report.fresh = newest == 0;
        // Check before anything is created, so that the next attempt finds the same state.
        if newest < self.options.epoch_min {
            let (found, known) = (newest, self.options.epoch_min);
            return Err(if newest == 0 { gone() } else { OpenError::Older { dir, found, known } });
        }
        let invalid: BTreeSet<Lsn> = search.damaged.iter().map(|b| b.0).collect();
        let unknown = self.begin(judged, &directory, old, &sources, &chain, search.loaded);
        let search = CheckpointSearch { loaded: None, damaged: search.damaged };
        // Missing spares mean that the disk was full in the last run. Otherwise the first epoch stays in place.
        judged.fold = directory.spares.len() < RESERVED_SEGMENTS;
        let began = disk.clock().now;
        self.judge(disk, &sources, &chain, judged).map_err(|e| search.attribute_to_checkpoint(&dir, e))?;
        self.report.reading = disk.clock().now.since(began);
        self.report.taken = (newest, judged.window.last().map_or(judged.link.seq, |held| held.link.seq));
        let read_from = sources.first().map_or(Lsn(0), |s| s.header.base);
        self.check_old_files(disk, &directory, read_from, &mut judged.state.files)?;
        self.report.segments = judged.state.files.counts().0;
        Ok(ScannedDirectory { directory, sources, chain, newest, invalid, unknown })
    }

    fn run(&mut self, disk: &mut BlockingDisk<'_>) -> Result<Wal, OpenError> {
        let dir = self.options.dir.clone();
        if self.options.epoch_min == 0 {
            disk.run(Op::CreateDir { path: dir.clone() })?;
            if let Some(parent) = dir.parent().filter(|p| !p.as_os_str().is_empty()) {
                disk.run(Op::SyncDir { path: parent.to_path_buf() })?;
            }
        }
        let mut judged = ScanResult::default();
        let ScannedDirectory { directory, sources, chain, newest, invalid, unknown } =
            self.read(disk, &mut judged)?;
        if !self.replay.accepts() {
            return Err(OpenError::Refused { dir });
        }
        // From here on files change. Leftovers are removed first, because they may be what fills the disk.
        let summaries = self.adopt_unlisted(disk, &directory, judged.end, &mut judged.state.files)?;
        for path in &directory.unfinished {
            self.remove(disk, path)?;
        }
        summaries.iter().chain(&unknown).for_each(|path| self.discard(disk, path));
        // Keep for now the tails that the newest epoch has truncated from older ones. That epoch may be readable but
        // not durable, if its opening failed or crashed before the device confirmed it. The old tail is then the only
        // copy.
        let left_over = || chain.left_over.iter().filter_map(|&at| sources.get(at));
        let (cut, begun): (Vec<_>, Vec<_>) = left_over().partition(|source| source.header.epoch < newest);
        for path in begun.iter().map(|source| &source.path) {
            self.remove(disk, path)?;
        }
        // Remove from the highest down, each durably before the next. A gap among them would look like a missing
        // segment to every later opening.
        for path in judged.blank.iter().rev() {
            self.remove(disk, path)?;
            disk.run(Op::SyncDir { path: dir.clone() })?;
        }
        if self.report.removed > 0 {
            // The removals must be durable, because their positions are reused.
            disk.run(Op::SyncDir { path: dir.clone() })?;
        }
        let mut state = std::mem::take(&mut judged.state);
        let mut adopted = std::mem::take(&mut state.adopted);
        let mut wal = self.begin_epoch(disk, &directory.spares, &sources, &judged, &state)?;
        let kept = state.kept(|batch| invalid.contains(&batch));
        let behind = wal.adopt(state, kept, judged.end, judged.bytes);
        judged.adopted = std::mem::take(&mut adopted);
        self.rewrite(disk, &mut wal, &mut judged)?;
        let before = self.report.removed;
        for source in cut {
            self.remove(disk, &source.path)?;
        }
        for base in behind {
            if let Some(path) = wal.drop_segment(base)
                && !judged.blank.contains(&path)
            {
                self.remove(disk, &path)?;
            }
        }
        if self.report.removed > before {
            // Their space may be freed only by the sync, and may be the only space available.
            disk.run(Op::SyncDir { path: dir.clone() })?;
        }
        let made = self.make_all(disk, wal.segments(), false)?;
        wal.segments().pace(self.options.segment_bytes);
        wal.adopt_bad_files(&self.report.bad_files);
        if let Some(error) = made {
            tracing::warn!(%error, "no space for all spares");
            self.report.no_space = true;
            wal.note_no_space();
        }
        Ok(wal)
    }

    /// Seeds the state with the segments and the checkpoint before the replay. Returns old files that are not part of
    /// the WAL.
    fn begin(
        &mut self,
        judged: &mut ScanResult,
        directory: &WalDirectory,
        old: &[NamedSegment],
        sources: &[SegmentSource],
        chain: &EpochChain,
        loaded: Option<LoadedCheckpoint>,
    ) -> Vec<PathBuf> {
        let state = &mut judged.state;
        for source in live(sources, chain) {
            state.files.insert(source.header.base, SegmentFile::of_header(&source.header));
        }
        if let (Some(mut loaded), Some(first)) = (loaded, sources.first()) {
            for (base, file) in std::mem::take(&mut loaded.content.files) {
                if base >= first.header.base && !is_sorted(base) {
                    state.files.set_written(file.written);
                    continue;
                }
                if !directory.has(base) {
                    state.gone.insert(base);
                }
                state.files.insert(base, file);
            }
            (judged.link, judged.end) = (loaded.content.link, loaded.kept.at);
            state.load(loaded.kept, loaded.content, self.replay);
        }
        old.iter().filter(|name| state.files.get(name.base).is_none()).map(|name| name.path.clone()).collect()
    }

    /// Refuses a segment of another data directory, node or shard.
    fn own(&self, source: &SegmentSource) -> Result<(), OpenError> {
        match Owner::of(self.options).mismatch(&source.header) {
            Some((field, found, expected)) => Err(foreign(&source.path, field, found, expected)),
            None => Ok(()),
        }
    }

    pub(crate) fn remove(&mut self, disk: &mut BlockingDisk<'_>, path: &Path) -> Result<(), OpenError> {
        match disk.run(Op::Remove { path: path.to_path_buf() }) {
            Ok(_) => self.report.removed += 1,
            Err(e) if e.kind == IoErrorKind::NotFound => {}
            Err(e) => return Err(e.into()),
        }
        Ok(())
    }

    /// Removes a file that only takes space, so that a failure does not stop the opening.
    pub(crate) fn discard(&mut self, disk: &mut BlockingDisk<'_>, path: &Path) {
        if let Err(OpenError::Io(error)) = self.remove(disk, path) {
            self.report.bad_files.push(BadFile::undeletable(path.to_path_buf(), error));
        }
    }

    /// Replays the WAL and judges its tail.
    fn judge(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        sources: &[SegmentSource],
        chain: &EpochChain,
        judged: &mut ScanResult,
    ) -> Result<(), OpenError> {
        // The previous batch is known unless it is invalid.
        let (mut link, mut link_before_superseded) = (Some(judged.link), None);
        // The batches before a checkpoint are known to have been durable.
        let checkpoint = judged.end;
        for part in &chain.parts {
            let before = link.unwrap_or(judged.link);
            let mut scanner = Scanner::new(sources, part, link);
            scanner.link_before_superseded = link_before_superseded;
            let mut proven = part.start;
            let mut batches: VecDeque<UnprovenBatch> = VecDeque::new();
            let mut last_proven = None;
            let mut proven_records = 0;
            let mut folded = Vec::new();
            let worth = part.prev_epoch_end > Lsn(0) || judged.fold;
            let mut foldable = worth && part.end.is_none() && part.start > checkpoint;
            let fold_bytes_max =
                FOLD_BYTES_MAX + if judged.fold { self.options.batch_bytes_max as u64 } else { 0 };
            let mut bytes_of_part = 0;
            let mut again = None;
            loop {
                match scanner.next(disk)? {
                    ScanEvent::Good(header) => {
                        let Some(source) = scanner.here().cloned() else { break };
                        let bytes = scanner.bytes(disk, &header)?;
                        self.report.batches += 1;
                        self.report.records += judged.state.apply(&source, &header, bytes, self.replay)?;
                        bytes_of_part += u64::from(header.total_len);
                        judged.bytes += u64::from(header.total_len);
                        foldable &= bytes_of_part <= fold_bytes_max && header.checkpoint < part.start;
                        if foldable {
                            let link = BatchLink { lsn: header.lsn, crc: header.crc, seq: header.batch_seq };
                            let what = TailBatch::Good(source.clone(), header);
                            folded.push(UnprovenBatch { until: header.end(), link, holds: true, what });
                        }
                        proven = proven.max(header.durable);
                        let link = BatchLink { lsn: header.lsn, crc: header.crc, seq: header.batch_seq };
                        let (until, holds) = (header.end(), header.record_count > 0);
                        batches.push_back(UnprovenBatch {
                            until,
                            link,
                            holds,
                            what: TailBatch::Good(source, header),
                        });
                        while batches.front().is_some_and(|b| b.until <= proven || part.end.is_some())
                            && let Some(first) = batches.pop_front()
                        {
                            proven_records += u64::from(first.holds);
                            last_proven = Some(first.link);
                        }
                    }
                    ScanEvent::Invalid(invalid) => {
                        let evidence = scanner.evidence(disk, &invalid)?;
                        let damaged = matches!(verdict(&evidence), Verdict::Damaged | Verdict::Unknown);
                        if self.looks_only
                            && damaged
                            && again.replace(invalid.lsn).is_none_or(|at| at != invalid.lsn)
                        {
                            // The batch was already durable, so read it again: damage that is still there is not a
                            // write in progress.
                            scanner.finish(disk)?;
                            continue;
                        }
                        let Some(mut finding) = finding(&scanner, &invalid, &evidence, part.epoch) else {
                            break;
                        };
                        // A batch that cannot be told from a torn write counts as damaged: its entries keep their
                        // places, but cannot be read.
                        let accepts_without_spare =
                            finding.verdict == Verdict::Suspect || finding.verdict == Verdict::Damaged;
                        if let Some((end, _)) = evidence.end.filter(|_| finding.verdict != Verdict::Torn) {
                            judged.state.files.set_written(end);
                        }
                        if let (true, Some((end, link))) = (accepts_without_spare, evidence.end) {
                            foldable = false;
                            let suspect = finding.verdict == Verdict::Suspect;
                            if suspect && !self.looks_only {
                                finding.quarantined =
                                    quarantine::keep(disk, self.options, &scanner, &invalid, &evidence)?;
                            }
                            if !self.looks_only {
                                tracing::error!(%finding, "the WAL goes on behind it");
                            }
                            let bytes = scanner.invalid_bytes(disk, &invalid, end)?.to_vec();
                            let parts =
                                salvage::salvaged(&bytes, &finding.spans, Some(self.options.cluster_tag));
                            let (file, offset) = (&finding.file, finding.offset);
                            let batch =
                                InvalidBatch { file, offset, lsn: invalid.lsn, bytes: &bytes, suspect };
                            judged.state.apply_invalid(&batch, &parts, self.replay)?;
                            let (until, what) =
                                (evidence.known_by, TailBatch::Invalid { lsn: invalid.lsn, bytes, parts });
                            batches.push_back(UnprovenBatch { until, link, holds: true, what });
                            self.report.findings.push(finding);
                            scanner.step_over(end, link, evidence.next);
                            continue;
                        }
                        match finding.verdict {
                            Verdict::Damaged | Verdict::Suspect | Verdict::Unknown => {
                                return Err(OpenError::Damaged(Box::new(finding)));
                            }
                            Verdict::Superseded => {
                                foldable = false;
                                let Some((end, link)) = evidence.end else {
                                    return Err(OpenError::Damaged(Box::new(finding)));
                                };
                                // The batch holds nothing to rewrite, but it keeps its position in the chain. If it is
                                // the last one that stays, the new epoch must link to it.
                                let (lsn, until) = (invalid.lsn, evidence.known_by);
                                let what = TailBatch::Invalid { lsn, bytes: Vec::new(), parts: Vec::new() };
                                batches.push_back(UnprovenBatch { until, link, holds: false, what });
                                scanner.step_over_superseded(end, link, evidence.next);
                                self.report.findings.push(finding);
                                continue;
                            }
                            Verdict::Torn if evidence.leavings.is_empty() => {}
                            Verdict::Torn => self.report.findings.push(finding),
                        }
                        judged.blank = scanner
                            .behind()
                            .filter(|(at, _)| evidence.leavings.iter().all(|l| l.0 != *at))
                            .map(|(_, s)| s.path.clone())
                            .collect();
                        break;
                    }
                    ScanEvent::End => break,
                }
            }
            scanner.finish(disk)?;
            self.report.bytes += scanner.bytes_read();
            (link, link_before_superseded) = (scanner.link, scanner.link_before_superseded);
            if part.end.is_some()
                && let Some(last) = batches.drain(..).next_back()
            {
                // The epoch ends with an invalid batch, which the next epoch links to.
                last_proven = Some(last.link);
            }
            if part.end.is_none() {
                // An epoch without proven records is dropped whole. The previous epoch then keeps the end that it
                // already had.
                if proven_records > 0 || checkpoint > part.prev_epoch_end {
                    judged.end = batches.front().map_or(proven, |held| proven.min(held.what.lsn()));
                    judged.link = last_proven.unwrap_or(before);
                } else {
                    judged.end = part.prev_epoch_end;
                    judged.link = before;
                }
                judged.window = batches.into();
                if foldable && proven_records > 0 {
                    (judged.end, judged.link) = (part.prev_epoch_end, before);
                    judged.window = folded;
                }
            } else {
                judged.link = link.unwrap_or(last_proven.unwrap_or(before));
            }
        }
        Ok(())
    }
}

/// The segments that are read.
fn live<'s>(sources: &'s [SegmentSource], chain: &'s EpochChain) -> impl Iterator<Item = &'s SegmentSource> {
    chain.parts.iter().flat_map(|p| &p.segments).filter_map(|&at| sources.get(at))
}

impl Wal {
    /// Opens the WAL in `options.dir`, or creates one. It replays the WAL from its newest checkpoint into `replay`, and
    /// begins a new epoch whose first batch is durable when this returns. The call blocks, and returns the completions
    /// of other submitters that arrive meanwhile.
    ///
    /// # Errors
    /// See [`OpenError`]. After [`OpenError::Io`] and [`OpenError::NoSpace`] the call may be retried. The other errors
    /// need an operator, and nothing was changed.
    pub fn open(
        io: &mut dyn Io,
        options: Options,
        replay: &mut dyn Replay,
    ) -> Result<(Wal, RecoveryReport, Vec<Completion>), OpenError> {
        let mut others = Vec::new();
        let (wal, report) = Wal::open_beside(io, options, replay, &mut others)?;
        Ok((wal, report, others))
    }

    /// Opens the WAL like `open`, but puts the completions of other submitters into `others` even on failure. This is
    /// for callers that continue without the WAL.
    ///
    /// # Errors
    /// As [`Wal::open`].
    pub fn open_beside(
        io: &mut dyn Io,
        options: Options,
        replay: &mut dyn Replay,
        others: &mut Vec<Completion>,
    ) -> Result<(Wal, RecoveryReport), OpenError> {
        options.check()?;
        let mut disk = BlockingDisk::new(io);
        let report = RecoveryReport::default();
        let mut opening = WalOpener { options: &options, replay, report, looks_only: false };
        let began = disk.clock().now;
        let result = opening.run(&mut disk);
        opening.report.duration = disk.clock().now.since(began);
        let report = opening.report;
        if let Ok(wal) = &result {
            // The window may have taken more than one segment.
            for file in wal.open_files() {
                disk.keep(file);
            }
        }
        others.extend(disk.finish());
        let wal = result?;
        tracing::info!(
            epoch = report.epoch,
            segments = report.segments,
            batches = report.batches,
            rewritten = report.rewritten,
            findings = report.findings.len(),
            "WAL opened"
        );
        Ok((wal, report))
    }
}
