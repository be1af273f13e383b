//! WAL recovery: determines which segments belong to the WAL, replays them, and decides what happens to the tail.
//!
//! Each successful open starts a new epoch, which writes only to new segments. The WAL is read in order and passed to a
//! [`Replay`], and the known-durable part of the newest epoch stays in place.
//!
//! Valid batches after that part (the *unconfirmed tail*) are accepted but not trusted in place, because their fsync
//! may never have happened, and a delayed write of the previous process may still overwrite them. They are rewritten to
//! the new epoch's first segment, in batches whose headers have `FLAG_OPEN`; the last batch also has `FLAG_DONE`. The
//! new epoch counts only when that batch is durable. An earlier crash leaves an epoch without `FLAG_DONE`, which the
//! next recovery discards before it examines the same tail again.
//!
//! Each batch header *points* to the previous batch by its LSN, checksum and sequence number, so the batches form a
//! chain. Each batch footer holds the batch's spans and the echo of the previous batch, which is how recovery can know
//! what a batch contained even if the batch cannot be read.
//!
//! [`super::epoch_replay`] says how recovery continues at an invalid batch.
//!
//! A clean close leaves an [end mark](crate::segment::end_mark). The batches before it are known durable, and recovery
//! fails if it cannot reach the mark.

use crate::error::OpenError;
use crate::options::Options;
use crate::recovery::epoch_replay::{EpochReplay, ReplayContext};
use crate::recovery::epoch_writer::EpochWriter;
use crate::recovery::find_checkpoint::{self, CheckpointSearch, LoadedCheckpoint};
use crate::recovery::report::RecoveryReport;
use crate::recovery::scan_result::ScanResult;
use crate::recovery::torn_writes::TornWrites;
use crate::scan::directory::{
    SegmentPath, WalDirectory, build_epoch_chain, foreign_file_error, list_directory, newest_epoch_in_use,
    read_sources,
};
use crate::scan::disk::BlockingDisk;
use crate::scan::epochs::{EpochChain, ScanStart};
use crate::scan::salvage;
use crate::scan::scanner::SegmentSource;
use crate::segment::allocator::RESERVED_SEGMENTS;
use crate::segment::end_mark::EndMark;
use crate::segment::name::is_sorted;
use crate::segment::owner::Owner;
use crate::segment::table::SegmentFile;
use crate::state::replay::Replay;
use crate::wal::{BadFile, Wal};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use tidelog_io::{Completion, Foreground, Io, IoError, IoErrorKind, Op, Output};
use tidelog_types::Lsn;

/// The state of one WAL recovery.
pub(crate) struct WalOpener<'o, 'r> {
    pub(crate) options: &'o Options,
    pub(crate) replay: &'r mut dyn Replay,
    pub(crate) report: RecoveryReport,
    /// Whether this is a dry run on files that may be in use. Nothing is modified, and a batch that looks corrupt is
    /// read a second time.
    pub(crate) dry_run: bool,
}

/// A WAL directory as recovery has read it, before anything is modified.
pub(crate) struct ScannedDirectory {
    pub(crate) directory: WalDirectory,
    /// The path and header of each segment from the checkpoint on.
    pub(crate) sources: Vec<SegmentSource>,
    pub(crate) chain: EpochChain,
    /// The newest epoch whose recovery completed, or 0 if there is none.
    pub(crate) newest_epoch: u64,
    /// The LSN of the last batch of each referenced checkpoint that is corrupt.
    corrupt_checkpoints: BTreeSet<Lsn>,
    /// Old files that are not part of the WAL.
    orphans: Vec<PathBuf>,
}

impl WalOpener<'_, '_> {
    /// Reads and validates the WAL, and writes nothing except quarantine copies. The result goes into `scan_result`,
    /// which is incomplete after an error.
    pub(crate) fn read(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        scan_result: &mut ScanResult,
    ) -> Result<ScannedDirectory, OpenError> {
        let dir = self.options.dir.clone();
        let wal_missing_error = || OpenError::WalMissing { dir: dir.clone() };
        let directory = list_directory(disk, &dir).map_err(|e| match e {
            OpenError::Io(error) if error.kind == IoErrorKind::NotFound && self.options.epoch_min > 0 => {
                wal_missing_error()
            }
            other => other,
        })?;
        let search = find_checkpoint::search(disk, &directory.segments, self.options.incarnation)?;
        let (scan_start, first_replayed_index) = match &search.loaded {
            Some(loaded) => {
                let lsn = loaded.location.lsn;
                self.report.checkpoint = Some(lsn);
                (
                    ScanStart::Checkpoint(lsn),
                    find_checkpoint::first_replayed_segment(&directory.segments, lsn),
                )
            }
            None => (ScanStart::Beginning, 0),
        };
        self.report.bad_checkpoints = search.corrupt.clone();
        let (old_segments, replayed_segments) = directory.segments.split_at(first_replayed_index);
        let sources = read_sources(disk, replayed_segments)?;
        for source in &sources {
            self.check_owner(source)?;
        }
        let newest_epoch = newest_epoch_in_use(disk, &sources)?;
        let chain = build_epoch_chain(&dir, &sources, newest_epoch, scan_start)
            .map_err(|e| search.attribute_to_checkpoint(&dir, e))?;
        self.report.fresh = newest_epoch == 0;
        let marked_end = directory.end_mark(self.options.incarnation).map_or(Lsn(0), |mark| mark.lsn);
        // Check this before anything is created, so that the next attempt finds the same state.
        if newest_epoch < self.options.epoch_min || newest_epoch == 0 && marked_end > Lsn(0) {
            let found = newest_epoch;
            let known = self.options.epoch_min;
            return Err(if newest_epoch == 0 {
                wal_missing_error()
            } else {
                OpenError::RolledBack { dir, found, known }
            });
        }
        let corrupt_checkpoints: BTreeSet<Lsn> =
            search.corrupt.iter().map(|checkpoint| checkpoint.0).collect();
        let orphans = self.init_state(scan_result, &directory, old_segments, &sources, &chain, search.loaded);
        let search = CheckpointSearch { loaded: None, corrupt: search.corrupt };
        // The WAL uses its reserved spare segments only when it runs out of space, so missing spares mean that the disk
        // was full in the previous run.
        scan_result.disk_was_full = directory.spares.len() < RESERVED_SEGMENTS;
        let read_start = disk.clock().now;
        self.replay_epochs(disk, &sources, &chain, marked_end, scan_result)
            .map_err(|e| search.attribute_to_checkpoint(&dir, e))?;
        self.report.read_duration = disk.clock().now.since(read_start);
        self.report.last_recovered_batch = (
            newest_epoch,
            scan_result.tail.last().map_or(scan_result.pointer.seq, |batch| batch.pointer.seq),
        );
        let replayed_from = sources.first().map_or(Lsn(0), |s| s.header.base);
        self.check_old_files(disk, &directory, replayed_from, &mut scan_result.state.files)?;
        let (segment_count, _sorted_count) = scan_result.state.files.counts();
        self.report.segments = segment_count;
        Ok(ScannedDirectory { directory, sources, chain, newest_epoch, corrupt_checkpoints, orphans })
    }

    /// Recovers the WAL: reads it, removes leftovers, and starts a new epoch.
    fn recover(&mut self, disk: &mut BlockingDisk<'_>) -> Result<Wal, OpenError> {
        let dir = self.options.dir.clone();
        // Create the directory only if no WAL is known to have existed, because a missing directory is otherwise an
        // error.
        if self.options.epoch_min == 0 {
            disk.run(Op::CreateDir { path: dir.clone() })?;
            if let Some(parent) = dir.parent().filter(|p| !p.as_os_str().is_empty()) {
                disk.run(Op::SyncDir { path: parent.to_path_buf() })?;
            }
        }
        let mut scan_result = ScanResult::default();
        let ScannedDirectory { directory, sources, chain, newest_epoch, corrupt_checkpoints, orphans } =
            self.read(disk, &mut scan_result)?;
        if !self.replay.allows_recovery() {
            return Err(OpenError::Rejected { dir });
        }
        // Files are modified from here on. Leftovers are removed first, because they may be what fills the disk.
        let unlisted_summaries =
            self.adopt_unlisted(disk, &directory, scan_result.end, &mut scan_result.state.files)?;
        tidelog_types::Branch::UnfinishedFileRemoved.mark_if(!directory.unfinished.is_empty());
        for path in &directory.unfinished {
            self.remove(disk, path)?;
        }
        unlisted_summaries.iter().chain(&orphans).for_each(|path| self.discard(disk, path));
        let end_mark = directory.end_mark(self.options.incarnation);
        for other_mark in directory.end_marks.iter().filter(|mark| Some(**mark) != end_mark) {
            self.discard(disk, &dir.join(other_mark.file_name()));
        }
        // The tails that the newest epoch truncated from older epochs must stay for now. That epoch may be readable but
        // not durable, if its recovery failed or crashed before the device confirmed the write. The old tail is then
        // the only copy.
        let leftovers = || chain.leftovers.iter().filter_map(|&index| sources.get(index));
        let (truncated_tails, aborted_segments): (Vec<_>, Vec<_>) =
            leftovers().partition(|source| source.header.epoch < newest_epoch);
        tidelog_types::Branch::AbortedEpochRemoved.mark_if(!aborted_segments.is_empty());
        for path in aborted_segments.iter().map(|source| &source.path) {
            self.remove(disk, path)?;
        }
        // Remove the highest segment first, and fsync after each removal, because a gap among them would look like a
        // missing segment to every later recovery.
        for path in scan_result.unwritten_segments.iter().rev() {
            self.remove(disk, path)?;
            disk.run(Op::SyncDir { path: dir.clone() })?;
        }
        if self.report.removed > 0 {
            // The removals must be durable, because the new epoch reuses their LSNs.
            disk.run(Op::SyncDir { path: dir.clone() })?;
        }
        let mut state = std::mem::take(&mut scan_result.state);
        let mut salvaged_partitions = std::mem::take(&mut state.salvaged_partitions);
        let mut wal = self.begin_epoch(disk, &directory.spares, &sources, &scan_result, &state)?;
        let mut writer = EpochWriter::new(&mut wal);
        writer.adopt_end_mark(end_mark);
        let checkpoints = state.retained_checkpoints(|batch| corrupt_checkpoints.contains(&batch));
        let rewritten_segments = writer.adopt(state, checkpoints, scan_result.end, scan_result.bytes);
        scan_result.salvaged_partitions = std::mem::take(&mut salvaged_partitions);
        self.rewrite_tail(disk, &mut writer, &mut scan_result)?;
        let removed_count_before = self.report.removed;
        for source in truncated_tails {
            self.remove(disk, &source.path)?;
        }
        for base in rewritten_segments {
            if let Some(path) = writer.drop_segment(base)
                && !scan_result.unwritten_segments.contains(&path)
            {
                self.remove(disk, &path)?;
            }
        }
        if self.report.removed > removed_count_before {
            // The file system may free their space only on fsync, and that may be the only space available.
            disk.run(Op::SyncDir { path: dir.clone() })?;
        }
        let next_only = false; // prepare the spares as well as the next segment
        let no_space_error = self.prepare_segments(disk, writer.allocator(), next_only)?;
        writer.allocator().finish_recovery();
        wal.add_bad_files(&self.report.bad_files);
        if let Some(error) = no_space_error {
            tracing::warn!(%error, "not enough disk space to create all spare segments");
            self.report.no_space = true;
            wal.record_no_space();
        }
        Ok(wal)
    }

    /// Initializes the state from the segment headers and the checkpoint, before the replay. Returns the old files that
    /// are not part of the WAL.
    fn init_state(
        &mut self,
        scan_result: &mut ScanResult,
        directory: &WalDirectory,
        old_segments: &[SegmentPath],
        sources: &[SegmentSource],
        chain: &EpochChain,
        loaded: Option<LoadedCheckpoint>,
    ) -> Vec<PathBuf> {
        let state = &mut scan_result.state;
        for source in chain_segments(sources, chain) {
            state.files.insert(source.header.base, SegmentFile::of_header(&source.header));
        }
        if let (Some(mut loaded), Some(first_source)) = (loaded, sources.first()) {
            for (base, file) in std::mem::take(&mut loaded.content.files) {
                if base >= first_source.header.base && !is_sorted(base) {
                    state.files.set_written_end(file.written_end);
                    continue;
                }
                if !directory.contains(base) {
                    state.missing_files.insert(base);
                }
                state.files.insert(base, file);
            }
            (scan_result.pointer, scan_result.end) = (loaded.content.pointer, loaded.location.lsn);
            state.load(loaded.location, loaded.content, self.replay);
        }
        old_segments
            .iter()
            .filter(|segment| state.files.get(segment.base).is_none())
            .map(|segment| segment.path.clone())
            .collect()
    }

    /// Rejects a segment of another data directory, node or shard.
    fn check_owner(&self, source: &SegmentSource) -> Result<(), OpenError> {
        match Owner::of(self.options).mismatch(&source.header) {
            Some((field, found, expected)) => Err(foreign_file_error(&source.path, field, found, expected)),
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

    /// Removes a file that only wastes space. A failure is recorded in the report, but does not stop recovery.
    pub(crate) fn discard(&mut self, disk: &mut BlockingDisk<'_>, path: &Path) {
        if let Err(OpenError::Io(error)) = self.remove(disk, path) {
            self.report.bad_files.push(BadFile::undeletable(path.to_path_buf(), error));
        }
    }

    /// Replays the epochs of `chain` in order, classifies their invalid batches, and determines the unconfirmed tail.
    /// `marked_end` is the LSN of the end mark, or 0 if there is none.
    fn replay_epochs(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        sources: &[SegmentSource],
        chain: &EpochChain,
        marked_end: Lsn,
        scan_result: &mut ScanResult,
    ) -> Result<(), OpenError> {
        let mut torn_writes = TornWrites::default();
        // The pointer to the previous batch is known unless that batch is invalid. It carries over from one epoch to
        // the next.
        let mut pointer = Some(scan_result.pointer);
        let mut cx = ReplayContext {
            options: self.options,
            dry_run: self.dry_run,
            checkpoint_lsn: scan_result.end,
            marked_end,
            replay: self.replay,
            report: &mut self.report,
            scan_result,
            torn_writes: &mut torn_writes,
        };
        for part in &chain.parts {
            pointer = EpochReplay::new(&mut cx, sources, part, pointer).run(disk)?;
        }
        scan_result.torn_records = torn_writes.into_records(&scan_result.state.partitions);
        for record in &scan_result.torn_records {
            let (_, last) = salvage::lost_entries_range(record).expect("the record was built from a range");
            self.replay.torn(record.partition, record.position(), last);
        }
        Ok(())
    }
}

/// The segments that belong to `chain`, which recovery replays.
fn chain_segments<'s>(
    sources: &'s [SegmentSource],
    chain: &'s EpochChain,
) -> impl Iterator<Item = &'s SegmentSource> {
    chain.parts.iter().flat_map(|part| &part.segments).filter_map(|&index| sources.get(index))
}

impl Wal {
    /// Opens the WAL in `options.dir`, or creates one.
    ///
    /// Recovery replays the WAL from its newest checkpoint into `replay`, and starts a new epoch whose first batch is
    /// durable when this call returns. The call blocks, so it also returns the completions that arrived meanwhile for
    /// other users of `io`.
    ///
    /// # Errors
    /// See [`OpenError`]. After [`OpenError::Io`] and [`OpenError::NoSpace`] the call may be retried. The other errors
    /// need an operator, and leave the files unchanged.
    pub fn open(
        io: &mut dyn Io,
        options: Options,
        replay: &mut dyn Replay,
    ) -> Result<(Wal, RecoveryReport, Vec<Completion>), OpenError> {
        let mut other_completions = Vec::new();
        let (wal, report) = Wal::open_collecting_completions(io, options, replay, &mut other_completions)?;
        Ok((wal, report, other_completions))
    }

    /// Durably discards the record of where the WAL in `dir` ended, so that it opens despite [`OpenError::EndLost`].
    /// The WAL must be closed. Its offsets will be used again, so the caller must first make sure that the next open
    /// [skips recovery epochs](Options::skip_recovery_epochs).
    ///
    /// # Errors
    /// If the directory cannot be changed. A missing directory is not an error.
    pub fn accept_lost_end(disk: &mut Foreground<'_>, dir: &Path) -> Result<(), IoError> {
        let names = match disk.run(Op::List { path: dir.to_path_buf() }) {
            Ok(Output::Names(names)) => names,
            Err(error) if error.kind != IoErrorKind::NotFound => return Err(error),
            _ => return Ok(()),
        };
        for name in names.iter().filter(|name| EndMark::parse(name).is_some()) {
            disk.run(Op::Remove { path: dir.join(name) })?;
        }
        disk.run(Op::SyncDir { path: dir.to_path_buf() }).map(drop)
    }

    /// Opens the WAL like `open`, but appends the completions of other submitters to `other_completions`, even on
    /// failure. This is for callers that continue without the WAL.
    ///
    /// # Errors
    /// As [`Wal::open`].
    pub fn open_collecting_completions(
        io: &mut dyn Io,
        options: Options,
        replay: &mut dyn Replay,
        other_completions: &mut Vec<Completion>,
    ) -> Result<(Wal, RecoveryReport), OpenError> {
        options.validate()?;
        let mut disk = BlockingDisk::new(io);
        let report = RecoveryReport::default();
        let mut opener = WalOpener { options: &options, replay, report, dry_run: false };
        let start = disk.clock().now;
        let result = opener.recover(&mut disk);
        opener.report.duration = disk.clock().now.since(start);
        let report = opener.report;
        if let Ok(wal) = &result {
            // The rewritten tail may have taken more than one segment.
            for file in wal.open_files() {
                disk.leave_open(file);
            }
        }
        other_completions.extend(disk.finish());
        let wal = result?;
        report.mark_coverage();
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
