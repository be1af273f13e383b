//! `tidelog wal repair`: reports the repairs that are possible in the WAL of a stopped node, and makes them on request.
//!
//! **Guarantees.** Without `--apply`, nothing changes. With it, the directory is locked, every file that changes is
//! first copied durably, and nothing is removed that may have been committed.
//!
//! **Repairs.** A damaged copy of a segment's header is rewritten from the other copy. Files that are not part of a
//! sound WAL are removed. A torn or suspect tail is left to the next start, where each partition decides. Damaged
//! entries stay as they are: when the node runs, the other voters return them and can prove that they are right. A tool
//! that sees only one disk cannot.
//!
//! **Failures.** A disk error ends the repair. Every step until then was durable and safe by itself, and the
//! backup has the earlier files.

use super::backup::{Backup, list};
use super::headers::{BadCopy, bad_copies, rewrite};
use super::look::{Inspection, is_damage, look};
use super::{
    CORRUPT_SNAPSHOT, RepairArgs, cannot_read, damaged_copy, dry_run, identity_of_wal, inspect_options, logs,
    open_io, salvage,
};
use crate::failure::{Exit, Failure};
use crate::output::{Output, Printer};
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use tidelog::internal::identity::IdentityFile;
use tidelog_io::{Foreground, Io, IoError, Op};
use tidelog_wal::Verdict;
use tidelog_wal::inspect::InspectOptions;

pub(super) fn run(args: &RepairArgs) -> Result<Exit, Failure> {
    let mut io = open_io()?;
    let io = io.as_mut();
    if salvage::is_local_log(&super::list(io, &args.dir)?) {
        return salvage::run(args);
    }
    if args.into.is_some() {
        return Err(Failure::usage("--into is only for a local log").advise("a node is repaired in place"));
    }
    let dirs = logs(io, std::slice::from_ref(&args.dir))?;
    // A shard's own directory may be named: the identity and the lock are beside it.
    let data_dir = match dirs.first() {
        Some(shard) => {
            shard.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new(".")).to_owned()
        }
        None => args.dir.clone(),
    };
    let _lock = if args.apply { Some(hold(&data_dir)?) } else { None };
    let mut backup = None;
    let (mut printer, mut exit) = (Printer::new(), Exit::Done);
    for dir in dirs {
        let identity = identity_of_wal(io, &dir)?;
        let mut plan = RepairPlan::make(io, &dir, identity.as_ref())?;
        if args.apply && !plan.steps.is_empty() {
            let parent = args.backup.as_deref().unwrap_or(&data_dir);
            let kept = match &mut backup {
                Some(kept) => kept,
                none => none.insert(Backup::begin(io, parent).map_err(nothing_changed)?),
            };
            plan.apply(io, &dir, kept)?;
        }
        if !plan.left.is_empty() {
            exit = Exit::Failed;
        }
        match args.output.output {
            Output::Json => printer.object(&plan)?,
            Output::Text => {
                for line in plan.lines() {
                    printer.line(line)?;
                }
            }
        }
        printer.flush()?;
    }
    Ok(exit)
}

fn hold(data_dir: &Path) -> Result<tidelog_io::DirectoryLock, Failure> {
    crate::owner::become_owner_of(data_dir)?;
    tidelog_io::lock_directory(data_dir).map_err(|error| {
        Failure::failed(error)
            .advise("stop the node first. Without --apply the command also works while the node runs")
    })
}

fn nothing_changed(error: IoError) -> Failure {
    Failure::failed(format!("no backup could be made: {error}"))
        .advise("nothing was changed; --backup DIR puts the backup on another disk")
}

/// The repair plan for one shard's WAL.
#[derive(Serialize)]
struct RepairPlan {
    dir: String,
    /// `sound` if there is nothing to do, `planned` or `applied` for the steps, and `damaged` if something is left that
    /// this command cannot repair.
    outcome: &'static str,
    steps: Vec<RepairStep>,
    /// The problems that are not repaired.
    left: Vec<UnrepairedProblem>,
    /// The backup directory with the original files, or null if nothing was changed.
    backup: Option<String>,
}

/// One repair step. Each leaves a sound WAL.
#[derive(Serialize)]
#[serde(tag = "step", rename_all = "snake_case")]
enum RepairStep {
    /// The copy of a header that is damaged is written again from the good one.
    RewriteHeader { copy: BadCopy },
    /// A file that is not part of the WAL is removed.
    RemoveFile { file: String, why: &'static str },
}

/// A problem that this command does not repair.
#[derive(Serialize)]
struct UnrepairedProblem {
    verdict: String,
    what: String,
    next: &'static str,
}

const DAMAGED: &str = "start this node while the other replicas run: it fetches the damaged entries from them. Until then it neither confirms nor serves these entries. If nobody has them and the partition has no leader, `tidelog recover plan` says how it can go on. If a partition has no other replica, this is the only copy, and the entries may have been acknowledged, so nothing is removed. Copy the directory to another disk before you start the node. The kernel's log says whether the disk failed; if so, try to read it again. A backup can be restored, but lacks later records";
const UNKNOWN: &str = "the lost bytes may have contained a vote, so this node must not vote again from this directory. Keep the directory: it is the only copy of partitions without other replicas. The other nodes go on without this one";
const IDENTITY: &str = "restore the identity file from a backup of this directory. Without it the node does not start, and nothing can be repaired";
const REJECTED: &str =
    "keep the directory. The node does not start on it, and this command cannot change that";
const IDENTITY_COPY: &str = "start the node: it uses the good copy, and writes both again";

impl RepairPlan {
    fn make(
        io: &mut dyn Io,
        dir: &Path,
        identity: Option<&Result<IdentityFile, String>>,
    ) -> Result<RepairPlan, Failure> {
        let eyes = inspect_options(identity.and_then(|found| found.as_ref().ok()));
        let looked = look(io, dir, eyes);
        if let Some(error) = looked.unread() {
            return Err(cannot_read(error));
        }
        let mut plan = RepairPlan {
            dir: dir.display().to_string(),
            outcome: "sound",
            steps: Vec::new(),
            left: Vec::new(),
            backup: None,
        };
        let copies = bad_copies(io, dir);
        plan.steps.extend(copies.into_iter().map(|copy| RepairStep::RewriteHeader { copy }));
        match identity {
            Some(Ok(found)) => {
                if let Some(why) = damaged_copy(found) {
                    plan.leave("identity", why, IDENTITY_COPY);
                }
            }
            Some(Err(why)) => plan.leave("identity", why.clone(), IDENTITY),
            None => plan.leave("identity", "there is no identity file beside this WAL".into(), IDENTITY),
        }
        for finding in looked.report.findings.iter().filter(|finding| is_damage(finding)) {
            let next = if finding.verdict == Verdict::Damaged { DAMAGED } else { UNKNOWN };
            plan.leave(&finding.verdict.to_string(), finding.to_string(), next);
        }
        if let Some(what) = looked.earlier_losses() {
            plan.leave("damaged", what, DAMAGED);
        }
        for error in looked.refusals() {
            plan.leave("unknown", error.to_string(), UNKNOWN);
        }
        if identity.is_some_and(Result::is_ok) && looked.opens() {
            let start = dry_run(io, dir)?;
            for file in start.corrupt_files.iter().filter(|file| file.is_needed) {
                plan.leave("snapshot", format!("{}: {}", file.path.display(), file.why), CORRUPT_SNAPSHOT);
            }
            if let Some(rejection) = start.rejection {
                plan.leave("rejected", rejection.to_string(), REJECTED);
                return Ok(RepairPlan { outcome: "damaged", ..plan });
            }
        }
        // The files that belong to the WAL are known only if all of it is sound.
        if identity.is_some_and(Result::is_ok) && !looked.is_damaged() {
            plan.sound(io, dir, &looked)?;
        }
        plan.outcome = match (plan.left.is_empty(), plan.steps.is_empty()) {
            (false, _) => "damaged",
            (true, false) => "planned",
            (true, true) => "sound",
        };
        Ok(plan)
    }

    /// Adds the steps for a WAL that is sound except for the remains of a crash.
    fn sound(&mut self, io: &mut dyn Io, dir: &Path, looked: &Inspection) -> Result<(), Failure> {
        for file in &looked.report.left_over {
            let why = "a segment left by an interrupted start, or behind the end of the WAL";
            self.steps.push(RepairStep::RemoveFile { file: file.display().to_string(), why });
        }
        let names = list(&mut Foreground::new(io), dir).map_err(Failure::failed)?;
        for name in names.iter().filter(|name| is_unfinished(name)) {
            let file = dir.join(name).display().to_string();
            self.steps.push(RepairStep::RemoveFile { file, why: "a segment whose creation was interrupted" });
        }
        Ok(())
    }

    fn leave(&mut self, verdict: &str, what: String, next: &'static str) {
        self.left.push(UnrepairedProblem { verdict: verdict.to_owned(), what, next });
    }

    /// Applies the plan. The caller holds the directory's lock.
    fn apply(&mut self, io: &mut dyn Io, dir: &Path, backup: &Backup) -> Result<(), Failure> {
        let mut touched: BTreeSet<PathBuf> = BTreeSet::new();
        for step in &self.steps {
            match step {
                RepairStep::RewriteHeader { copy } => drop(touched.insert(copy.file.clone())),
                RepairStep::RemoveFile { file, .. } => drop(touched.insert(file.into())),
            }
        }
        for file in &touched {
            backup.keep(io, dir, file).map_err(nothing_changed)?;
        }
        self.backup = Some(backup.dir.display().to_string());
        let failed = |error: IoError| {
            Failure::failed(error).advise(format!("the original files are in {}", backup.dir.display()))
        };
        for step in &self.steps {
            match step {
                RepairStep::RewriteHeader { copy } => rewrite(io, copy).map_err(failed)?,
                RepairStep::RemoveFile { file, .. } => {
                    let mut fg = Foreground::new(io);
                    fg.run(Op::Remove { path: file.into() }).map_err(failed)?;
                    fg.run(Op::SyncDir { path: dir.to_owned() }).map_err(failed)?;
                }
            }
        }
        let after = look(io, dir, InspectOptions::default());
        for error in after.error.iter().chain(&after.report.stopped) {
            self.leave("unknown", error.to_string(), "keep the directory and the backup");
        }
        if self.outcome == "planned" && self.left.is_empty() {
            self.outcome = "applied";
        } else {
            self.outcome = "damaged";
        }
        Ok(())
    }

    fn lines(&self) -> Vec<String> {
        let mut lines = vec![match self.outcome {
            "sound" => format!("{}: no damage, nothing to do", self.dir),
            "planned" => {
                format!("{}: can be repaired: run again with --apply. Nothing was changed yet", self.dir)
            }
            outcome => format!("{}: {outcome}", self.dir),
        }];
        lines.extend(self.steps.iter().map(|step| format!("  {step}")));
        if let Some(backup) = &self.backup {
            lines.push(format!("  done; the original files are in {backup}"));
        }
        for left in &self.left {
            lines.push(format!("  left as it is: {}: {}", left.verdict, left.what));
            lines.push(format!("    next: {}", left.next));
        }
        lines
    }
}

impl std::fmt::Display for RepairStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            RepairStep::RewriteHeader { copy } => {
                write!(
                    f,
                    "write the header at byte {} of {} again: {}",
                    copy.offset,
                    copy.file.display(),
                    copy.why
                )
            }
            RepairStep::RemoveFile { file, why } => write!(f, "remove {file}: {why}"),
        }
    }
}

/// Whether the name is that of a segment file whose creation was interrupted.
fn is_unfinished(name: &str) -> bool {
    let base = |stem: &str| stem.len() == 16 && stem.bytes().all(|byte| byte.is_ascii_hexdigit());
    let spare = |stem: &str| stem.strip_prefix("free-").is_some_and(|number| number.parse::<u64>().is_ok());
    name.strip_suffix(".tmp").is_some_and(|stem| base(stem) || spare(stem))
}
