//! `tidelog wal`: examines the WALs in the data directory of a stopped or a running node. Only `repair --apply` changes
//! anything.

mod backup;
mod diff;
mod dump;
mod entries;
mod headers;
mod look;
mod repair;
mod salvage;
mod selection;
mod verify;

use crate::failure::{Exit, Failure};
use crate::output::OutputArgs;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use tidelog::EngineError;
use tidelog::internal::DataDir;
use tidelog::internal::directory::DryRun;
use tidelog::internal::identity::{CopyDamage, Identity, IdentityFile};
use tidelog_io::{BackEnd, Foreground, Io, IoErrorKind, IoOptions, Op, Output, open_back_end};
use tidelog_types::{RecordKind, ShardId};
use tidelog_wal::inspect::InspectOptions;

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog wal verify data/n1
  tidelog wal dump data/n1 --partition 0 --output json";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Print each batch and record, in the order of the WAL
    #[command(after_help = "Examples:
  tidelog wal dump data/n1
  tidelog wal dump data/n1 --partition 0 --from 100 --to 120 --payload hex
  tidelog wal dump data/n1 --kind promise --kind cut --output json

The node may run. Records are shown as they were written, including entries that a later `cut` record removed. With a \
filter, only the segments and batches with a matching record are shown. --from and --to select entries in this range of \
indexes, and the control records that concern it. `at` is a byte position in the file, and `offsets` are those of the \
records in an entry. Partitions are named by their ids, which `tidelog log describe` shows.")]
    Dump(DumpArgs),
    /// Check every byte of the WAL, the snapshots and the other files that a start reads, and report corruption
    #[command(after_help = "Examples:
  tidelog wal verify data/n1
  tidelog wal verify data/n1 data/n2 data/n3 --output json

Exit code 1 if a start would reject the directory, or on corruption: bytes that may belong to an acknowledged record, or to a \
snapshot that replaces such records, are not intact. Two findings are reported and are no \
failure. A torn or suspect tail is left by a crash; the next start deals with it. Superseded damage concerns records that are \
no longer needed.\n\nThe command does not check the write permissions that a start needs. The node may run. The batch that it is writing then looks like a torn tail.")]
    Verify(VerifyArgs),
    /// List the damage that can be repaired without another node; repair it with --apply
    #[command(after_help = "Examples:
  tidelog wal repair data/n1
  tidelog wal repair data/n1 --apply
  tidelog wal repair data/n1 --apply --backup /var/tmp
  tidelog wal repair app/log --apply --into app/salvaged

Without --apply nothing is changed. With --apply the node must be stopped, and each file is copied before it is changed. \
The command restores damaged segment headers from their second copies, and removes files that are not part of the WAL. A \
torn or suspect tail is left to the next start, where each partition decides by its own voters.\n\n\
It never removes an entry that may be committed. Damaged entries are fetched from the other replicas when the node runs. \
Exit code 1 if damage is left.\n\n\
For a closed LocalLog, the command lists what each group would lose. --apply --into copies the rest into a new log.")]
    Repair(RepairArgs),
    /// Compare the logs of two nodes, and report where a partition differs and whether that is an error
    #[command(after_help = "Examples:
  tidelog wal diff data/n1 data/n2
  tidelog wal diff data/n1 data/n2 --partition 0 --output json

Exit code 0 if the logs agree, or differ only in entries that are not committed: the next leader removes those. Exit code 1 \
if committed entries differ, if two entries have the same index and generation but another content, or if a log is damaged. \
The command needs 16 bytes of memory for each entry.")]
    Diff(DiffArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct DumpArgs {
    /// Data directories of nodes
    #[arg(required = true, value_name = "DIR")]
    dirs: Vec<PathBuf>,
    #[command(flatten)]
    selection: selection::Selection,
    /// How payloads are shown. Default: the first bytes with --output text, base64 with --output json
    #[arg(long, value_enum, value_name = "ENCODING")]
    payload: Option<dump::Encoding>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct VerifyArgs {
    /// Data directories of nodes
    #[arg(required = true, value_name = "DIR")]
    dirs: Vec<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RepairArgs {
    /// Data directory of the node, or directory of a local log
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Repair, instead of only listing what would be done; the node must be stopped
    #[arg(long)]
    apply: bool,
    /// Directory for copies of the changed files. Default: the data directory itself
    #[arg(long, value_name = "DIR", requires = "apply")]
    backup: Option<PathBuf>,
    /// New directory for what is left of a local log
    #[arg(long, value_name = "DIR", requires = "apply", conflicts_with = "backup")]
    into: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DiffArgs {
    /// Data directory of one node
    #[arg(value_name = "DIR")]
    a: PathBuf,
    /// Data directory of another node
    #[arg(value_name = "DIR")]
    b: PathBuf,
    /// Compare only this partition; may be given several times
    #[arg(long = "partition", value_name = "P", value_parser = crate::flag::partition)]
    partitions: Vec<u64>,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Dump(args) => dump::run(&args),
        Command::Verify(args) => verify::run(&args),
        Command::Repair(args) => repair::run(&args),
        Command::Diff(args) => diff::run(&args),
    }
}

fn open_io() -> Result<Box<dyn Io>, Failure> {
    open_back_end(BackEnd::Blocking, &IoOptions::small()).map_err(Failure::failed)
}

/// Returns the WAL directories below `dirs`. Each of `dirs` is a data directory or the directory of one shard.
fn logs(io: &mut dyn Io, dirs: &[PathBuf]) -> Result<Vec<PathBuf>, Failure> {
    let mut logs = Vec::new();
    for dir in dirs {
        let names = list(io, dir)?;
        let is_shard = names.iter().any(|name| name.ends_with(".wal"));
        let data_dir = dir.parent().filter(|_| is_shard).unwrap_or(dir);
        if std::fs::read(data_dir.join("identity")).is_ok_and(|file| IdentityFile::is_earlier_format(&file))
            && let Some(Err(why)) = identity(io, data_dir)?
        {
            return Err(Failure::failed(why));
        }
        if is_shard {
            logs.push(dir.clone());
            continue;
        }
        let shards = names.iter().filter(|name| name.starts_with("shard-"));
        let before = logs.len();
        logs.extend(shards.map(|name| dir.join(name)));
        if logs.len() > before {
            continue;
        }
        let found = identity(io, dir)?;
        let dir = dir.display();
        return Err(match found {
            None => Failure::usage(format!("{dir} has no WAL"))
                .advise("use the data directory of a node: the path in [node] data_dir of its configuration"),
            Some(Err(why)) => Failure::failed(format!("{dir} has no WAL, and its identity file is damaged: {why}")),
            Some(Ok(found)) if found.identity.wal_epoch > 0 => Failure::failed(format!(
                "the WAL is gone from {dir}, although its identity file says that there was one. A node without its WAL must not vote"
            ))
            .advise("restore the directory, or replace the node"),
            Some(Ok(_)) => {
                Failure::failed(format!("{dir} has no WAL yet: the WAL is created when the cluster is bootstrapped"))
            }
        });
    }
    Ok(logs)
}

/// Like [`identity`], for the data directory of a WAL. Each shard has a file of its own, which gives the WAL's last epoch.
fn identity_of_wal(io: &mut dyn Io, log: &Path) -> Result<Option<Result<IdentityFile, String>>, Failure> {
    let Some(data_dir) = log.parent() else { return Ok(None) };
    let (mut node, shard) = match (identity(io, data_dir)?, shard_of(log)) {
        (Some(Ok(node)), Some(shard @ ShardId(1..))) => (node, shard),
        (node, _) => return Ok(node),
    };
    let missing = || {
        Err(format!(
            "the identity file of shard {shard} is missing, so a node refuses to start. Restore the file"
        ))
    };
    Ok(Some(identity_of_shard(io, data_dir, shard)?.unwrap_or_else(missing).map(|own| {
        node.identity.wal_epoch = own.identity.wal_epoch;
        node.flaw = own.flaw.or(node.flaw);
        node
    })))
}

fn shard_of(log: &Path) -> Option<ShardId> {
    log.file_name()?.to_str()?.strip_prefix("shard-")?.parse().ok().map(ShardId)
}

/// Predicts the start of the shard that has this WAL. A WAL outside a data directory has nothing else to validate.
///
/// # Errors
/// If a file cannot be read for a reason other than corruption.
fn dry_run(io: &mut dyn Io, log: &Path) -> Result<DryRun, Failure> {
    let (Some(data_dir), Some(shard)) = (log.parent(), shard_of(log)) else { return Ok(DryRun::default()) };
    let data_dir = if data_dir.as_os_str().is_empty() { Path::new(".") } else { data_dir };
    let found = DryRun::of_directory(io, &DataDir::new(data_dir), shard);
    match &found.rejection {
        Some(EngineError::Io(error)) if error.kind != IoErrorKind::Device => Err(cannot_read(error)),
        _ => Ok(found),
    }
}

/// The operator's next step for a snapshot that a node needs and cannot use.
const CORRUPT_SNAPSHOT: &str = "start the node while the other replicas run, so that it fetches their snapshot. Without other replicas, restore a backup, unless the state machine keeps its own state on disk";

/// Returns the settings for inspecting a WAL whose data directory has this identity.
fn inspect_options(found: Option<&IdentityFile>) -> InspectOptions {
    let identity = found.map(|found| &found.identity);
    InspectOptions {
        cluster_tag: identity
            .and_then(|identity| identity.bootstrapped.as_ref())
            .map(|bootstrapped| bootstrapped.cluster.tag()),
        epoch_min: identity.map_or(0, |identity| identity.wal_epoch.into()),
    }
}

/// Returns the failure for a WAL whose files cannot be read, and whose state is therefore unknown.
fn cannot_read(error: impl Display) -> Failure {
    Failure::failed(format!("the WAL cannot be read, so its state is unknown: {error}"))
        .advise("run this command as the user of the node, or as root")
}

fn list(io: &mut dyn Io, dir: &Path) -> Result<Vec<String>, Failure> {
    match Foreground::new(io).run(Op::List { path: dir.to_owned() }) {
        Ok(Output::Names(names)) => Ok(names),
        Ok(other) => Err(Failure::failed(format!("list {}: answered with {other:?}", dir.display()))),
        Err(error) => {
            Err(Failure::usage(error).advise("use the data directory of a node, as a user who may read it"))
        }
    }
}

/// Reads the identity file of a data directory. Returns `None` if there is none, and an inner error if it is damaged.
///
/// # Errors
/// If the file cannot be read for a reason other than damage, such as its permissions.
fn identity(io: &mut dyn Io, data_dir: &Path) -> Result<Option<Result<IdentityFile, String>>, Failure> {
    identity_of_shard(io, data_dir, ShardId(0))
}

fn identity_of_shard(
    io: &mut dyn Io,
    data_dir: &Path,
    shard: ShardId,
) -> Result<Option<Result<IdentityFile, String>>, Failure> {
    let data_dir = if data_dir.as_os_str().is_empty() { Path::new(".") } else { data_dir };
    match Identity::load_of(&mut Foreground::new(io), &DataDir::new(data_dir), shard) {
        Ok(loaded) => Ok(loaded.map(|loaded| Ok(loaded.found))),
        Err(EngineError::Io(error)) if error.kind != IoErrorKind::Device => Err(cannot_read(error)),
        Err(error) => Ok(Some(Err(error.to_string()))),
    }
}

/// The message for a data directory without an identity file.
const NO_IDENTITY: &str = "there is no identity file in the data directory: a node refuses to start, since nobody can know whose WAL this is. Restore the file";

/// Whether a WAL was found below a data directory, which must have an identity, rather than named directly.
fn is_below(dirs: &[PathBuf], log: &Path) -> bool {
    !dirs.iter().any(|dir| dir == log)
}

/// Describes the damaged copy of an identity, if there is one.
fn damaged_copy(found: &IdentityFile) -> Option<String> {
    found.flaw.as_ref().map(CopyDamage::to_string)
}

/// A record's kind in one word.
fn kind_name(kind: RecordKind) -> &'static str {
    match kind {
        RecordKind::Noop => "noop",
        RecordKind::Data => "data",
        RecordKind::SessionOpen => "session_open",
        RecordKind::LogStart => "log_start",
        RecordKind::Configuration => "configuration",
        RecordKind::TakeOver => "take_over",
        RecordKind::Seal => "seal",
        RecordKind::Import => "import",
        RecordKind::Delete => "delete",
        RecordKind::Settings => "settings",
        RecordKind::Cursor => "cursor",
        RecordKind::HardState => "promise",
        RecordKind::Truncate => "cut",
        RecordKind::HighWater => "high_water",
        RecordKind::LowWater => "low_water",
        RecordKind::SnapshotMark => "snapshot_mark",
        RecordKind::CheckpointChunk => "checkpoint_chunk",
        RecordKind::CheckpointEnd => "checkpoint_end",
        RecordKind::Moved => "moved",
        RecordKind::Summary => "summary",
        RecordKind::Pad => "pad",
        RecordKind::Lost => "lost",
        RecordKind::LostCopies => "lost_copies",
        RecordKind::LostConfiguration => "lost_configuration",
        RecordKind::Joined => "joined",
        RecordKind::Removed => "removed",
        RecordKind::Left => "left",
        RecordKind::Base => "base",
        RecordKind::KnownBase => "known_base",
        RecordKind::Forget => "forget",
        RecordKind::CatalogMark => "catalog_mark",
        RecordKind::Created => "created",
    }
}

/// A replica's vote, in words.
fn vote(node: u64) -> String {
    match node == tidelog_types::NodeId::NOBODY.get() {
        true => "vote for nobody (prepared for a recovery)".to_owned(),
        false => format!("vote for node {node}"),
    }
}
