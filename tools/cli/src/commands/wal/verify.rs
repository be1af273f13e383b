//! `tidelog wal verify`: checks whether a WAL is intact, and names the places where it is not. A [`DryRun`] of the start
//! validates the rest of the data directory.
//!
//! The exit code is 1 if something that may have been acknowledged is not intact, if its state is unknown, or if the
//! WAL cannot be read. Other faults are listed but are not damage: the remains of a crash (a torn or suspect tail,
//! left-over files), records that a later one made obsolete, and parts of which another copy is intact (a footer, one
//! copy of a header). On a running node, a fault counts as damage only after two passes have found it.

use super::headers::{BadCopy, bad_copies};
use super::look::{Inspection, look};
use super::{
    CORRUPT_SNAPSHOT, NO_IDENTITY, VerifyArgs, cannot_read, damaged_copy, dry_run, identity, identity_of_wal,
    inspect_options, is_below, kind_name, logs, open_io,
};
use crate::failure::{Exit, Failure};
use crate::output::{Output, Printer, about, count, ignore_broken_pipe};
use serde::Serialize;
use std::path::{Path, PathBuf};
use tidelog::internal::DataDir;
use tidelog::internal::directory::DryRun;
use tidelog_io::Io;
use tidelog_types::ShardId;
use tidelog_wal::{Finding, Verdict as WalVerdict};

pub(super) fn run(args: &VerifyArgs) -> Result<Exit, Failure> {
    let mut io = open_io()?;
    let mut printer = Printer::new();
    let mut damaged = false;
    let logs = logs(io.as_mut(), &args.dirs)?;
    for dir in &logs {
        let identity = identity_of_wal(io.as_mut(), dir)?;
        let eyes = inspect_options(identity.as_ref().and_then(|found| found.as_ref().ok()));
        let looked = look(io.as_mut(), dir, eyes);
        if let Some(error) = looked.unread() {
            return Err(cannot_read(error));
        }
        let headers_bad = bad_copies(io.as_mut(), dir);
        // Otherwise the dry run would only repeat the error.
        let can_start = looked.opens() && matches!(identity, Some(Ok(_)));
        let start = if can_start { dry_run(io.as_mut(), dir)? } else { DryRun::default() };
        let identity = match identity {
            Some(Ok(found)) => damaged_copy(&found).map(|why| {
                format!("{why}. The node uses the good copy, and writes both again when it starts")
            }),
            Some(Err(why)) => Some(why),
            None => is_below(&args.dirs, dir).then(|| NO_IDENTITY.to_owned()),
        };
        let verdict = VerifyOutput::of(dir, &looked, headers_bad, identity, start);
        damaged |= verdict.outcome == "damaged";
        // Continue if the reader is gone, so that the exit code still covers all WALs.
        let written = match args.output.output {
            Output::Json => printer.object(&verdict),
            Output::Text => verdict.lines().into_iter().try_for_each(|line| printer.line(line)),
        };
        ignore_broken_pipe(written.and_then(|()| printer.flush()))?;
    }
    args.dirs.iter().try_for_each(|dir| check_missing_shards(io.as_mut(), dir, &logs))?;
    Ok(if damaged { Exit::Failed } else { Exit::Done })
}

/// Fails if a data directory lacks the WAL directory of a shard that a start needs.
fn check_missing_shards(io: &mut dyn Io, data_dir: &Path, logs: &[PathBuf]) -> Result<(), Failure> {
    let Some(Ok(found)) = identity(io, data_dir)? else { return Ok(()) };
    let all = (0..found.identity.shard_count).map(|shard| DataDir::new(data_dir).wal(ShardId(shard)));
    for log in all.filter(|log| !logs.contains(log)) {
        if let Some(rejection) = dry_run(io, &log)?.rejection {
            return Err(Failure::failed(rejection));
        }
    }
    Ok(())
}

/// The result of verifying one WAL.
#[derive(Serialize)]
struct VerifyOutput {
    dir: String,
    /// `ok` or `damaged`.
    outcome: &'static str,
    epoch: u64,
    segments: usize,
    batches: u64,
    records: u64,
    bytes: u64,
    spares: usize,
    left_over: Vec<String>,
    partitions: Vec<VerifiedPartition>,
    findings: Vec<BadBatch>,
    /// Good batches whose footer is damaged.
    footers_bad: u64,
    /// Damaged copies of segment headers whose other copy is good.
    headers_bad: Vec<BadCopy>,
    /// The reason why the next start would refuse the WAL, apart from the findings; null if there is none.
    stopped: Option<String>,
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
    why: String,
    /// Whether nothing else in the directory has its content.
    needed: bool,
}

#[derive(Serialize)]
struct VerifiedPartition {
    partition: u64,
    /// The first index, or 0 if there is no entry.
    first: u64,
    last: u64,
    /// The offset after the last entry, committed or not; null if that entry is damaged or removed.
    end_offset: Option<u64>,
    generation: u64,
    promised: u64,
    vote: Option<u64>,
    high_water: u64,
}

/// A batch that is not good.
#[derive(Serialize)]
pub(super) struct BadBatch {
    verdict: String,
    file: String,
    offset: u64,
    lsn: u64,
    epoch: u64,
    bytes: u64,
    why: String,
    /// The batch's content; empty if it is unknown.
    spans: Vec<Span>,
    #[serde(skip)]
    text: String,
}

#[derive(Serialize)]
struct Span {
    partition: u64,
    kind: &'static str,
    generation: u64,
    first: u64,
    last: u64,
}

impl From<&Finding> for BadBatch {
    fn from(finding: &Finding) -> BadBatch {
        let spans = finding.spans.iter().map(|span| Span {
            partition: span.partition.get(),
            kind: if span.is_of_entries() { "entries" } else { kind_name(span.kind) },
            generation: span.generation.get(),
            first: span.a.get(),
            last: span.last().get(),
        });
        BadBatch {
            verdict: finding.verdict.to_string(),
            file: finding.file.display().to_string(),
            offset: finding.offset,
            lsn: finding.lsn.get(),
            epoch: finding.epoch,
            bytes: finding.bytes,
            why: finding.why.to_string(),
            spans: spans.collect(),
            text: finding.to_string(),
        }
    }
}

impl std::fmt::Display for BadBatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl VerifyOutput {
    fn of(
        dir: &Path,
        looked: &Inspection,
        headers_bad: Vec<BadCopy>,
        identity: Option<String>,
        start: DryRun,
    ) -> VerifyOutput {
        let wal_damaged = looked.is_damaged() || identity.is_some();
        let has_file = |is_needed| start.corrupt_files.iter().any(|file| file.is_needed == is_needed);
        let damaged = wal_damaged || start.rejection.is_some() || has_file(true);
        let stopped = looked.refusals().next().map(ToString::to_string);
        let stopped = stopped.or(start.rejection.as_ref().map(ToString::to_string));
        let of_start = [
            (has_file(true), CORRUPT_SNAPSHOT),
            (
                has_file(false),
                "a corrupt file that is not needed loses nothing, because the node writes it again",
            ),
            (
                start.is_copy,
                "this directory is a copy. A node starts on it only after `tidelog node adopt`, or with node.place = \"unchecked\"",
            ),
        ];
        let of_start = of_start.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned());
        let earlier = looked.earlier_losses();
        let (report, footers_bad) = (&looked.report, looked.footers_bad);
        let covered = footers_bad > 0 || !headers_bad.is_empty();
        let notes = earlier
            .into_iter()
            .chain(notes(&report.findings, wal_damaged, covered))
            .chain(of_start)
            .collect();
        VerifyOutput {
            dir: dir.display().to_string(),
            outcome: if damaged { "damaged" } else { "ok" },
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
                    end_offset: looked.end_offset(*partition).map(|offset| offset.get()),
                    generation: end.last.generation.get(),
                    promised: end.generation.get(),
                    vote: end.vote.map(|node| node.get()),
                    high_water: end.high_water.get(),
                })
                .collect(),
            findings: report.findings.iter().map(BadBatch::from).collect(),
            footers_bad,
            headers_bad,
            stopped,
            identity,
            corrupt_files: start
                .corrupt_files
                .into_iter()
                .map(|it| CorruptFileLine {
                    file: it.path.display().to_string(),
                    why: it.why,
                    needed: it.is_needed,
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
            about(self.bytes),
        )];
        for p in &self.partitions {
            let entries = if p.last == 0 {
                "no entries".into()
            } else {
                let end = p.end_offset.map_or(String::new(), |end| format!(", next offset {end}"));
                format!("entries {}..={} (last of generation {}){end}", p.first, p.last, p.generation)
            };
            let vote = p.vote.map_or(String::new(), |node| format!(", {}", super::vote(node)));
            lines.push(format!(
                "  partition {}: {entries}, promised generation {}{vote}, high-water hint {}",
                tidelog_types::PartitionId(p.partition),
                p.promised,
                p.high_water
            ));
        }
        for path in &self.left_over {
            lines.push(format!("  left over: {path}: not part of the WAL"));
        }
        lines.extend(self.findings.iter().map(|found| format!("  {found}")));
        lines.extend(self.headers_bad.iter().map(|copy| format!("  {copy}")));
        if self.footers_bad > 0 {
            lines.push(format!("  {} good batches have a damaged footer", self.footers_bad));
        }
        for CorruptFileLine { file, why, needed } in &self.corrupt_files {
            lines.push(format!("  {file}: {why}{}", if *needed { "" } else { " (not needed)" }));
        }
        if let Some(why) = &self.stopped {
            lines.push(format!("  not to be opened: {why}"));
        }
        if let Some(why) = &self.identity {
            lines.push(format!("  identity: {why}"));
        }
        lines.extend(self.notes.iter().map(|note| format!("  note: {note}")));
        lines
    }
}

/// Returns one explanation for each kind of verdict among the findings.
fn notes(findings: &[Finding], damaged: bool, covered: bool) -> Vec<String> {
    let has = |verdict| findings.iter().any(|finding| finding.verdict == verdict);
    let mut notes = Vec::new();
    let mut say = |when: bool, what: &str| {
        if when {
            notes.push(what.to_owned());
        }
    };
    say(
        has(WalVerdict::Torn),
        "torn: this write was interrupted by a crash, or is in progress. It was not acknowledged, and the next start removes it",
    );
    say(
        has(WalVerdict::Suspect),
        "suspect: this write was interrupted by a crash, or was complete and is damaged; one disk cannot tell. The next start copies it to `quarantine/`. A partition without other replicas then removes its entries, and the others fetch them. If nobody has them, `tidelog recover plan` names the entry",
    );
    say(
        has(WalVerdict::Superseded),
        "superseded: damaged, but no longer needed, because later records replace it",
    );
    say(covered, "a damaged footer or header copy loses nothing, because the other copy is good");
    say(damaged, "damaged: keep this directory as it is; `tidelog wal repair DIR` says what can be done");
    notes
}
