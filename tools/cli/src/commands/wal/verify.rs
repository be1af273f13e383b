//! `tidelog wal verify`: checks whether a WAL is intact, and reports the locations where it is not. A [`DryRun`] of the
//! node's startup validates the rest of the data directory.
//!
//! The exit code is 1 if data that may have been acknowledged is not intact, if its state is unknown, or if the WAL
//! cannot be read. Other faults are listed but do not count as corruption: the leftovers of a crash (a torn or suspect
//! tail, stray files), records that a later record made obsolete, and parts of which another copy is intact (a footer,
//! one copy of a header). Because the node may be running, a fault counts as corruption only after two scans have found
//! it.

use super::diff::compare_pairs;
use super::headers::{CorruptHeaderCopy, find_corrupt_copies};
use super::inspection::{Inspection, inspect_wal};
use super::{
    CORRUPT_SNAPSHOT_ADVICE, LOST_END_ADVICE, NO_IDENTITY, VerifyArgs, cannot_read, describe_corrupt_copy,
    dry_run, find_wal_dirs, inspect_options, is_in_data_dir, kind_name, load_identity, load_wal_identity,
    open_io,
};
use crate::failure::{Exit, Failure};
use crate::output::{Output, Printer, count, human_size, ignore_broken_pipe};
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use tidelog::internal::DataDir;
use tidelog::internal::directory::DryRun;
use tidelog_io::Io;
use tidelog_types::ShardId;
use tidelog_wal::{Classification, Finding, OpenError};

pub(super) fn run(args: &VerifyArgs) -> Result<Exit, Failure> {
    let distinct_dirs =
        BTreeSet::from_iter(args.dirs.iter().map(|dir| dir.canonicalize().unwrap_or(dir.clone())));
    if args.compare && distinct_dirs.len() < 2 {
        return Err(Failure::usage("--compare needs the data directories of at least two nodes"));
    }
    let mut io = open_io()?;
    let mut printer = Printer::new();
    let mut any_corrupt = false;
    let wal_dirs = find_wal_dirs(io.as_mut(), &args.dirs)?;
    for dir in &wal_dirs {
        let identity = load_wal_identity(io.as_mut(), dir)?;
        let options = inspect_options(identity.as_ref().and_then(|file| file.as_ref().ok()));
        let inspection = inspect_wal(io.as_mut(), dir, options);
        if let Some(error) = inspection.read_error() {
            return Err(cannot_read(error));
        }
        let corrupt_headers = find_corrupt_copies(io.as_mut(), dir);
        // If the WAL or the identity file is unusable, the dry run would only repeat that error.
        let can_start = inspection.can_open() && matches!(identity, Some(Ok(_)));
        let startup = if can_start { dry_run(io.as_mut(), dir)? } else { DryRun::default() };
        let identity_problem = match identity {
            Some(Ok(file)) => describe_corrupt_copy(&file).map(|reason| {
                format!(
                    "{reason}. At its next startup, the node uses the intact copy and rewrites both copies"
                )
            }),
            Some(Err(reason)) => Some(reason),
            None => is_in_data_dir(&args.dirs, dir).then(|| NO_IDENTITY.to_owned()),
        };
        let output = VerifyOutput::new(dir, &inspection, corrupt_headers, identity_problem, startup);
        any_corrupt |= output.outcome == "corrupt";
        // Continue if the reader has closed the pipe, so that the exit code still covers all WALs.
        let write_result = match args.output.output {
            Output::Json => printer.object(&output),
            Output::Text => output.lines().into_iter().try_for_each(|line| printer.line(line)),
        };
        ignore_broken_pipe(write_result.and_then(|()| printer.flush()))?;
    }
    args.dirs.iter().try_for_each(|dir| check_missing_shards(io.as_mut(), dir, &wal_dirs))?;
    drop(printer);
    let is_consistent = !args.compare || compare_pairs(io.as_mut(), &args.dirs, args.output.output)?;
    Ok(if any_corrupt || !is_consistent { Exit::Failed } else { Exit::Success })
}

/// Fails if a data directory is missing the WAL directory of a shard that the node needs to start.
fn check_missing_shards(io: &mut dyn Io, data_dir: &Path, wal_dirs: &[PathBuf]) -> Result<(), Failure> {
    let Some(Ok(identity_file)) = load_identity(io, data_dir)? else { return Ok(()) };
    let expected_dirs =
        (0..identity_file.identity.shard_count).map(|shard| DataDir::new(data_dir).wal(ShardId(shard)));
    for wal_dir in expected_dirs.filter(|wal_dir| !wal_dirs.contains(wal_dir)) {
        if let Some(rejection) = dry_run(io, &wal_dir)?.rejection {
            return Err(Failure::failed(rejection));
        }
    }
    Ok(())
}

/// The result of verifying one WAL.
#[derive(Serialize)]
struct VerifyOutput {
    dir: String,
    /// `"ok"` or `"corrupt"`.
    outcome: &'static str,
    /// The newest WAL epoch whose recovery completed. Each open of the WAL begins an epoch.
    epoch: u64,
    segments: usize,
    batches: u64,
    records: u64,
    bytes: u64,
    /// The number of spare segments, which are preallocated but not in use yet.
    spares: usize,
    /// The segment files that are not part of the WAL, such as those of an interrupted recovery.
    left_over: Vec<String>,
    partitions: Vec<VerifiedPartition>,
    findings: Vec<InvalidBatch>,
    /// The number of intact batches whose footer is corrupt.
    footers_bad: u64,
    /// The corrupt copies of segment headers whose other copy is intact.
    headers_bad: Vec<CorruptHeaderCopy>,
    /// The reason why the next startup would reject the WAL, apart from the findings; null if there is none.
    startup_error: Option<String>,
    /// The problem with the data directory's identity file; null if there is none or the file was not checked.
    identity: Option<String>,
    /// Snapshots and small files that are not intact.
    corrupt_files: Vec<CorruptFileLine>,
    /// Explanations for the operator.
    notes: Vec<String>,
}

#[derive(Serialize)]
struct CorruptFileLine {
    file: String,
    reason: String,
    /// Whether the file is required, because nothing else in the directory has its content.
    needed: bool,
}

#[derive(Serialize)]
struct VerifiedPartition {
    partition: u64,
    /// The first index, or 0 if there is no entry.
    first: u64,
    last: u64,
    /// The offset after the last entry, committed or not; null if that entry is corrupt or has been removed.
    end_offset: Option<u64>,
    /// The generation of the last entry.
    generation: u64,
    /// The generation in the replica's hard state.
    hard_state_generation: u64,
    vote: Option<u64>,
    high_water: u64,
}

/// A batch that failed validation.
#[derive(Serialize)]
pub(super) struct InvalidBatch {
    classification: String,
    file: String,
    offset: u64,
    lsn: u64,
    epoch: u64,
    bytes: u64,
    reason: String,
    /// The ranges of records that the batch contained; empty if they are unknown.
    spans: Vec<Span>,
    /// The finding as a line of text output.
    #[serde(skip)]
    text: String,
}

/// A range of one partition's records within a batch. `first` and `last` are indexes.
#[derive(Serialize)]
struct Span {
    partition: u64,
    kind: &'static str,
    generation: u64,
    first: u64,
    last: u64,
}

impl From<&Finding> for InvalidBatch {
    fn from(finding: &Finding) -> InvalidBatch {
        let spans = finding.spans.iter().map(|span| Span {
            partition: span.partition.get(),
            kind: if span.describes_entries() { "entries" } else { kind_name(span.kind) },
            generation: span.generation.get(),
            first: span.index.get(),
            last: span.last().get(),
        });
        InvalidBatch {
            classification: finding.classification.to_string(),
            file: finding.file.display().to_string(),
            offset: finding.offset,
            lsn: finding.lsn.get(),
            epoch: finding.epoch,
            bytes: finding.bytes,
            reason: finding.reason.to_string(),
            spans: spans.collect(),
            text: finding.to_string(),
        }
    }
}

impl std::fmt::Display for InvalidBatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl VerifyOutput {
    fn new(
        dir: &Path,
        inspection: &Inspection,
        corrupt_headers: Vec<CorruptHeaderCopy>,
        identity_problem: Option<String>,
        startup: DryRun,
    ) -> VerifyOutput {
        let wal_corrupt = inspection.is_corrupt() || identity_problem.is_some();
        let has_corrupt_required_file = startup.corrupt_files.iter().any(|file| file.is_required);
        let has_corrupt_optional_file = startup.corrupt_files.iter().any(|file| !file.is_required);
        let corrupt = wal_corrupt || startup.rejection.is_some() || has_corrupt_required_file;
        let startup_error = inspection.rejections().next().map(ToString::to_string);
        let startup_error = startup_error.or(startup.rejection.as_ref().map(ToString::to_string));
        let has_lost_end = inspection.rejections().any(|error| matches!(error, OpenError::EndLost { .. }));
        let startup_notes = [
            (has_lost_end, LOST_END_ADVICE),
            (has_corrupt_required_file, CORRUPT_SNAPSHOT_ADVICE),
            (
                has_corrupt_optional_file,
                "a corrupt file marked \"not needed\" causes no data loss, because the node recreates it",
            ),
            (
                startup.is_copy,
                "this directory is a copy of a data directory. A node starts from it only after `tidelog node \
                 adopt`, or with node.reject_copied_dir = false",
            ),
        ];
        let startup_notes =
            startup_notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned());
        let earlier_losses = inspection.earlier_losses();
        let report = &inspection.report;
        let footers_bad = inspection.corrupt_footers;
        let has_redundant_corruption = footers_bad > 0 || !corrupt_headers.is_empty();
        let notes = earlier_losses
            .into_iter()
            .chain(explain_findings(&report.findings, wal_corrupt, has_redundant_corruption))
            .chain(startup_notes)
            .collect();
        VerifyOutput {
            dir: dir.display().to_string(),
            outcome: if corrupt { "corrupt" } else { "ok" },
            epoch: report.epoch,
            segments: report.segments,
            batches: report.batches,
            records: report.records,
            bytes: report.bytes,
            spares: report.spares,
            left_over: report.left_over.iter().map(|path| path.display().to_string()).collect(),
            partitions: report
                .partitions
                .iter()
                .map(|(partition, end)| VerifiedPartition {
                    partition: partition.get(),
                    first: end.first.get(),
                    last: end.last.index.get(),
                    end_offset: inspection.end_offset(*partition).map(|offset| offset.get()),
                    generation: end.last.generation.get(),
                    hard_state_generation: end.generation.get(),
                    vote: end.vote.map(|node| node.get()),
                    high_water: end.high_water.get(),
                })
                .collect(),
            findings: report.findings.iter().map(InvalidBatch::from).collect(),
            footers_bad,
            headers_bad: corrupt_headers,
            startup_error,
            identity: identity_problem,
            corrupt_files: startup
                .corrupt_files
                .into_iter()
                .map(|file| CorruptFileLine {
                    file: file.path.display().to_string(),
                    reason: file.reason,
                    needed: file.is_required,
                })
                .collect(),
            notes,
        }
    }

    fn lines(&self) -> Vec<String> {
        let mut lines = vec![format!(
            "{}: {}: epoch {}, {}, {}, {}, {}, {} read",
            self.dir,
            self.outcome,
            self.epoch,
            count(self.segments as u64, "segment"),
            count(self.spares as u64, "spare"),
            if self.batches == 1 { "1 batch".to_owned() } else { format!("{} batches", self.batches) },
            count(self.records, "record"),
            human_size(self.bytes),
        )];
        for partition in &self.partitions {
            let entries = if partition.last == 0 {
                "no entries".into()
            } else {
                let end = partition.end_offset.map_or(String::new(), |end| format!(", next offset {end}"));
                format!(
                    "entries {}..={} (the last from generation {}){end}",
                    partition.first, partition.last, partition.generation
                )
            };
            let vote =
                partition.vote.map_or(String::new(), |node| format!(", {}", super::describe_vote(node)));
            lines.push(format!(
                "  partition {}: {entries}, current generation {}{vote}, high-water mark at least {}",
                tidelog_types::PartitionId(partition.partition),
                partition.hard_state_generation,
                partition.high_water
            ));
        }
        for path in &self.left_over {
            lines.push(format!("  leftover file: {path} is not part of the WAL"));
        }
        lines.extend(self.findings.iter().map(|finding| format!("  {finding}")));
        lines.extend(self.headers_bad.iter().map(|copy| format!("  {copy}")));
        if self.footers_bad > 0 {
            lines.push(format!("  intact batches with a corrupt footer: {}", self.footers_bad));
        }
        for CorruptFileLine { file, reason, needed } in &self.corrupt_files {
            lines.push(format!("  {file}: {reason}{}", if *needed { "" } else { " (not needed)" }));
        }
        if let Some(reason) = &self.startup_error {
            lines.push(format!("  the node cannot start: {reason}"));
        }
        if let Some(reason) = &self.identity {
            lines.push(format!("  identity: {reason}"));
        }
        lines.extend(self.notes.iter().map(|note| format!("  note: {note}")));
        lines
    }
}

/// Returns one explanation for each classification among the findings. `has_redundant_corruption` means that a footer
/// or a header copy is corrupt, but its other copy is intact.
fn explain_findings(findings: &[Finding], corrupt: bool, has_redundant_corruption: bool) -> Vec<String> {
    let has_finding =
        |classification| findings.iter().any(|finding| finding.classification == classification);
    let mut notes = Vec::new();
    let mut add_note = |applies: bool, note: &str| {
        if applies {
            notes.push(note.to_owned());
        }
    };
    add_note(
        has_finding(Classification::Torn),
        "torn: this write was interrupted by a crash, or is still in progress. It was not acknowledged, and the next \
         startup removes it",
    );
    add_note(
        has_finding(Classification::Suspect),
        "suspect: this write was either interrupted by a crash, or completed and was corrupted later. The next \
         startup copies it to `quarantine/` and fetches its entries from other replicas. If no replica has them, the \
         partition drops them once all its nodes run, and raises the alarm possible_loss",
    );
    add_note(
        has_finding(Classification::Superseded),
        "superseded: this data is corrupt but no longer needed, because later records replace it",
    );
    add_note(
        has_redundant_corruption,
        "a corrupt footer or header copy causes no data loss, because the other copy is intact",
    );
    add_note(
        corrupt,
        "corrupt: do not change or delete this directory; run `tidelog wal repair DIR` to see how to repair the \
         corruption",
    );
    notes
}
