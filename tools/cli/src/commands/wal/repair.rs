//! `tidelog wal repair`: lists the repairs that are possible in the WAL of a stopped node, and performs them with
//! `--apply`.
//!
//! **Guarantees.** Without `--apply`, nothing changes. With it, the directory is locked, every file is durably backed
//! up before it changes, and nothing that may have been committed is removed.
//!
//! **Repairs.** A corrupt copy of a segment header is rewritten from the other copy. If the WAL is intact, files that
//! are not part of it are removed. A tail that is torn or suspect is left to the next startup, where each partition
//! decides what to do with it. Corrupt entries are left as they are, because a running node fetches them from the other
//! voters, which can prove that they are the right entries. A tool that sees only one disk cannot do that.
//!
//! **Failures.** A disk error aborts the repair. Every step before it was durable and safe on its own, and the backup
//! has the original files.

use super::backup::{Backup, list};
use super::headers::{CorruptHeaderCopy, find_corrupt_copies, rewrite};
use super::inspection::{Inspection, inspect_wal, is_corruption};
use super::{
    CORRUPT_SNAPSHOT_ADVICE, LOST_END_ADVICE, RepairArgs, cannot_read, describe_corrupt_copy, dry_run,
    find_wal_dirs, inspect_options, load_wal_identity, open_io, salvage,
};
use crate::failure::{Exit, Failure};
use crate::output::{Output, Printer};
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use tidelog::internal::identity::IdentityFile;
use tidelog_io::{Foreground, Io, IoError, Op};
use tidelog_wal::inspect::InspectOptions;
use tidelog_wal::{Classification, OpenError};

pub(super) fn run(args: &RepairArgs) -> Result<Exit, Failure> {
    let mut io = open_io()?;
    let io = io.as_mut();
    crate::old_directory::reject(&args.dir)?;
    if salvage::is_local_log(&super::list_dir(io, &args.dir)?) {
        return salvage::run(args);
    }
    if args.into.is_some() {
        return Err(Failure::usage(
            "--into applies only to the directory of a local log (the embedded LocalLog)",
        )
        .advise("omit --into, because a node's data directory is repaired in place"));
    }
    let dirs = find_wal_dirs(io, std::slice::from_ref(&args.dir))?;
    // The user may have named a shard's directory. The identity file and the lock are always in its parent.
    let data_dir = match dirs.first() {
        Some(shard_dir) => shard_dir
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty())
            .unwrap_or(Path::new("."))
            .to_owned(),
        None => args.dir.clone(),
    };
    let _lock = if args.apply { Some(lock_data_dir(&data_dir)?) } else { None };
    let mut backup = None;
    let mut printer = Printer::new();
    let mut exit = Exit::Success;
    for dir in dirs {
        let identity = load_wal_identity(io, &dir)?;
        let mut plan = RepairPlan::build(io, &dir, identity.as_ref())?;
        if args.apply && !plan.steps.is_empty() {
            let parent = args.backup.as_deref().unwrap_or(&data_dir);
            let backup_dir = match &mut backup {
                Some(backup_dir) => backup_dir,
                empty_slot => empty_slot.insert(Backup::create(io, parent).map_err(backup_failure)?),
            };
            plan.apply(io, &dir, backup_dir)?;
        }
        if !plan.unrepaired.is_empty() {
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

fn lock_data_dir(data_dir: &Path) -> Result<tidelog_io::DirectoryLock, Failure> {
    crate::owner::switch_to_owner_of(data_dir)?;
    tidelog_io::lock_directory(data_dir).map_err(|error| {
        Failure::failed(error)
            .advise("stop the node first, or omit --apply to only list the repairs while the node is running")
    })
}

fn backup_failure(error: IoError) -> Failure {
    Failure::failed(format!("cannot save copies of the original files: {error}"))
        .advise("this WAL was not changed; use --save-originals DIR to put the copies on another disk")
}

/// The repair plan for one shard's WAL.
#[derive(Serialize)]
struct RepairPlan {
    dir: String,
    /// `"intact"` if there is nothing to do, `"planned"` or `"applied"` if there are steps, and `"corrupt"`
    /// if a problem remains that this command cannot repair.
    outcome: &'static str,
    steps: Vec<RepairStep>,
    /// The problems that are not repaired.
    unrepaired: Vec<UnrepairedProblem>,
    /// The backup directory with the original files, or null if nothing was changed.
    backup: Option<String>,
}

/// One repair step. The WAL is valid after each step.
#[derive(Serialize)]
#[serde(tag = "step", rename_all = "snake_case")]
enum RepairStep {
    /// Rewrites a corrupt copy of a segment header from the intact copy.
    RewriteHeader { copy: CorruptHeaderCopy },
    /// Removes a file that is not part of the WAL.
    RemoveFile { file: String, reason: &'static str },
}

/// A problem that this command does not repair.
#[derive(Serialize)]
struct UnrepairedProblem {
    classification: String,
    description: String,
    advice: &'static str,
}

const CORRUPT_ENTRIES_ADVICE: &str = "start this node while the other replicas are running, so that it fetches the \
    corrupt entries from them. Until then it neither acknowledges nor serves these entries. If no replica has them \
    and the partition has no leader, run `tidelog recover plan`. If a partition has no other replica, this is the \
    only copy of entries that may have been acknowledged, so nothing is removed. In that case, copy the directory to \
    another disk before you start the node, and retry the read if the kernel log shows a disk error. Restoring a \
    backup instead loses the records written after it";
const UNKNOWN_LOSS_ADVICE: &str = "the lost bytes may have contained a Raft vote, so this node must not vote again \
    from this directory. Keep the directory, because it has the only copy of any partition without other replicas. \
    The other nodes continue without this node";
const NO_LOSS_ADVICE: &str =
    "this is not corruption, so there is nothing to repair. Fix the cause, and start the node";
const IDENTITY_ADVICE: &str = "restore the identity file from a copy of this directory. Without that file, the node \
    cannot start and the WAL cannot be repaired";
const REJECTED_ADVICE: &str =
    "keep the directory. The node cannot start from it, and this command cannot fix the cause";
const IDENTITY_COPY_ADVICE: &str = "start the node, which uses the intact copy and rewrites both copies";

impl RepairPlan {
    fn build(
        io: &mut dyn Io,
        dir: &Path,
        identity: Option<&Result<IdentityFile, String>>,
    ) -> Result<RepairPlan, Failure> {
        let options = inspect_options(identity.and_then(|file| file.as_ref().ok()));
        let inspection = inspect_wal(io, dir, options);
        if let Some(error) = inspection.read_error() {
            return Err(cannot_read(error));
        }
        let mut plan = RepairPlan {
            dir: dir.display().to_string(),
            outcome: "intact",
            steps: Vec::new(),
            unrepaired: Vec::new(),
            backup: None,
        };
        let copies = find_corrupt_copies(io, dir);
        plan.steps.extend(copies.into_iter().map(|copy| RepairStep::RewriteHeader { copy }));
        match identity {
            Some(Ok(file)) => {
                if let Some(reason) = describe_corrupt_copy(file) {
                    plan.add_unrepaired("identity", reason, IDENTITY_COPY_ADVICE);
                }
            }
            Some(Err(reason)) => plan.add_unrepaired("identity", reason.clone(), IDENTITY_ADVICE),
            None => plan.add_unrepaired(
                "identity",
                "the data directory of this WAL has no identity file".into(),
                IDENTITY_ADVICE,
            ),
        }
        for finding in inspection.report.findings.iter().filter(|finding| is_corruption(finding)) {
            let advice = if finding.classification == Classification::Corrupt {
                CORRUPT_ENTRIES_ADVICE
            } else {
                UNKNOWN_LOSS_ADVICE
            };
            plan.add_unrepaired(&finding.classification.to_string(), finding.to_string(), advice);
        }
        if let Some(description) = inspection.earlier_losses() {
            plan.add_unrepaired("corrupt", description, CORRUPT_ENTRIES_ADVICE);
        }
        for error in inspection.rejections() {
            let advice = match error {
                OpenError::Options { .. } | OpenError::NoSpace { .. } | OpenError::NewerVersion { .. } => {
                    NO_LOSS_ADVICE
                }
                OpenError::EndLost { .. } => LOST_END_ADVICE,
                _ => UNKNOWN_LOSS_ADVICE,
            };
            plan.add_unrepaired("unknown", error.to_string(), advice);
        }
        if identity.is_some_and(Result::is_ok) && inspection.can_open() {
            let dry_run_report = dry_run(io, dir)?;
            for file in dry_run_report.corrupt_files.iter().filter(|file| file.is_required) {
                plan.add_unrepaired(
                    "snapshot",
                    format!("{}: {}", file.path.display(), file.reason),
                    CORRUPT_SNAPSHOT_ADVICE,
                );
            }
            if let Some(rejection) = dry_run_report.rejection {
                plan.add_unrepaired("rejected", rejection.to_string(), REJECTED_ADVICE);
                return Ok(RepairPlan { outcome: "corrupt", ..plan });
            }
        }
        // Which files belong to the WAL is known only if the entire WAL is intact.
        if identity.is_some_and(Result::is_ok) && !inspection.is_corrupt() {
            plan.add_cleanup_steps(io, dir, &inspection)?;
        }
        plan.outcome = match (plan.unrepaired.is_empty(), plan.steps.is_empty()) {
            (false, _) => "corrupt",
            (true, false) => "planned",
            (true, true) => "intact",
        };
        Ok(plan)
    }

    /// Adds the steps that remove the leftovers of a crash from an otherwise intact WAL.
    fn add_cleanup_steps(
        &mut self,
        io: &mut dyn Io,
        dir: &Path,
        inspection: &Inspection,
    ) -> Result<(), Failure> {
        for file in &inspection.report.left_over {
            let reason = "a segment that was left by an interrupted startup or lies after the end of the WAL";
            self.steps.push(RepairStep::RemoveFile { file: file.display().to_string(), reason });
        }
        let names = list(&mut Foreground::new(io), dir).map_err(Failure::failed)?;
        for name in names.iter().filter(|name| is_unfinished(name)) {
            let file = dir.join(name).display().to_string();
            self.steps
                .push(RepairStep::RemoveFile { file, reason: "a segment whose creation was interrupted" });
        }
        Ok(())
    }

    fn add_unrepaired(&mut self, classification: &str, description: String, advice: &'static str) {
        self.unrepaired.push(UnrepairedProblem {
            classification: classification.to_owned(),
            description,
            advice,
        });
    }

    /// Applies the plan. The caller holds the directory's lock.
    fn apply(&mut self, io: &mut dyn Io, dir: &Path, backup: &Backup) -> Result<(), Failure> {
        let mut affected_files: BTreeSet<PathBuf> = BTreeSet::new();
        for step in &self.steps {
            match step {
                RepairStep::RewriteHeader { copy } => drop(affected_files.insert(copy.file.clone())),
                RepairStep::RemoveFile { file, .. } => drop(affected_files.insert(file.into())),
            }
        }
        for file in &affected_files {
            backup.copy_file(io, dir, file).map_err(backup_failure)?;
        }
        self.backup = Some(backup.dir.display().to_string());
        let to_failure = |error: IoError| {
            Failure::failed(error).advise(format!("the original files are in {}", backup.dir.display()))
        };
        for step in &self.steps {
            match step {
                RepairStep::RewriteHeader { copy } => rewrite(io, copy).map_err(to_failure)?,
                RepairStep::RemoveFile { file, .. } => {
                    let mut fg = Foreground::new(io);
                    fg.run(Op::Remove { path: file.into() }).map_err(to_failure)?;
                    fg.run(Op::SyncDir { path: dir.to_owned() }).map_err(to_failure)?;
                }
            }
        }
        // Scan the WAL again, to report if it cannot be opened after the repair.
        let inspection = inspect_wal(io, dir, InspectOptions::default());
        for error in inspection.error.iter().chain(&inspection.report.open_error) {
            self.add_unrepaired(
                "unknown",
                error.to_string(),
                "keep the directory and the saved original files",
            );
        }
        if self.outcome == "planned" && self.unrepaired.is_empty() {
            self.outcome = "applied";
        } else {
            self.outcome = "corrupt";
        }
        Ok(())
    }

    fn lines(&self) -> Vec<String> {
        let mut lines = vec![match self.outcome {
            "intact" => format!("{}: no corruption found, nothing to do", self.dir),
            "planned" => {
                format!(
                    "{}: can be repaired. Nothing was changed yet; stop the node and run again with --apply",
                    self.dir
                )
            }
            outcome => format!("{}: {outcome}", self.dir),
        }];
        lines.extend(self.steps.iter().map(|step| format!("  {step}")));
        if let Some(backup) = &self.backup {
            lines.push(format!("  done; the original files are in {backup}"));
        }
        for problem in &self.unrepaired {
            lines.push(format!("  not repaired: {}: {}", problem.classification, problem.description));
            lines.push(format!("    next: {}", problem.advice));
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
                    "rewrite the segment header at byte {} of {}: {}",
                    copy.offset,
                    copy.file.display(),
                    copy.reason
                )
            }
            RepairStep::RemoveFile { file, reason } => write!(f, "remove {file}: {reason}"),
        }
    }
}

/// Whether the name is that of a segment file or a spare whose creation was interrupted.
fn is_unfinished(name: &str) -> bool {
    let is_segment = |stem: &str| stem.len() == 16 && stem.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_spare =
        |stem: &str| stem.strip_prefix("free-").is_some_and(|number| number.parse::<u64>().is_ok());
    name.strip_suffix(".tmp").is_some_and(|stem| is_segment(stem) || is_spare(stem))
}
