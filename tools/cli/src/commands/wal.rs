//! `tidelog wal`: inspects the WALs in the data directory of a stopped or running node. Each shard has one WAL, in its
//! own `shard-N` directory. All subcommands are read-only, except for `repair --apply`.
//!
//! The *identity file* of a data directory says which node and cluster the directory belongs to. It also records the
//! last WAL epoch, so that a missing or rolled-back WAL is detected.

mod backup;
mod diff;
mod dump;
mod entries;
mod headers;
mod inspection;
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
use tidelog::internal::identity::{CopyCorruption, Identity, IdentityFile};
use tidelog_io::{BackEnd, Foreground, Io, IoErrorKind, IoOptions, Op, Output, open_back_end};
use tidelog_types::{RecordKind, ShardId};
use tidelog_wal::inspect::InspectOptions;

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog wal verify data/n1
  tidelog wal dump data/n1 --partition 0 --output json

These commands read the write-ahead log (WAL) files in a node's data directory directly, so they work whether the \
node is running or stopped. Only `tidelog wal repair --apply` changes anything, and it needs the node to be stopped.";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Print the batches and records in a WAL, in write order
    #[command(after_help = "Examples:
  tidelog wal dump data/n1
  tidelog wal dump data/n1 --partition 0 --from 100 --to 120 --payload hex
  tidelog wal dump data/n1 --kind hard_state --kind truncate --output json

The node may be running. Records are shown as they were written, including entries that a later `truncate` record \
removed. A `hard_state` record stores a replica's generation and vote.

With a filter, only the segments and batches that contain a matching record are shown. --from and --to select the \
entries in a range of Raft indexes, and the control records that affect that range. Partitions are identified by \
their ids, which `tidelog log describe` shows. In the output, `at` is a byte position in the file, and `offsets` are \
the offsets of the records in an entry.")]
    Dump(DumpArgs),
    /// Check data directories for corruption, and compare their replicas
    #[command(after_help = "Examples:
  tidelog wal verify data/n1
  tidelog wal verify data/n1 data/n2 data/n3 --output json
  tidelog wal verify data/n1 data/n2 data/n3 --compare

Checks every byte of the WAL, the snapshots and the other files that a node reads at startup, but not their write \
permissions. Exits with code 1 if the node would not start on the directory, or if there is corruption in bytes that \
may belong to an acknowledged record, or to a snapshot that replaces such records. In that case, run \
`tidelog wal repair` to see what can be repaired.

Two findings are reported but are not failures. A torn or suspect tail is a write that a crash interrupted or may \
have interrupted, and the next start handles it. Superseded corruption affects only records that are no longer \
needed.

The node may be running, but the batch that it is writing then looks like a torn tail.

With --compare, the logs may differ only in uncommitted entries, which the next leader removes. The command also exits \
with code 1 if committed entries differ, or if two entries have the same index and generation but \
different contents.")]
    Verify(VerifyArgs),
    /// List or repair corruption that needs no other replica
    #[command(after_help = "Examples:
  tidelog wal repair data/n1
  tidelog wal repair data/n1 --apply
  tidelog wal repair data/n1 --apply --save-originals /var/tmp
  tidelog wal repair app/log --apply --into app/salvaged

Without --apply, the command only lists what it would do. With --apply, the node must be stopped, and each file is \
copied before it is changed. Exits with code 1 if corruption remains.

The command restores corrupt segment headers from their second copies, and removes files that are not part of the \
WAL. It never removes an entry that may be committed: a running node fetches corrupt entries from the other replicas. \
A torn or suspect tail (a write that a crash may have interrupted) is left for the next start, where each partition \
resolves it with its own voters.

For a closed LocalLog (the embedded log without replication), the command lists what each group would lose, and \
--apply --into copies the remaining records into a new log.")]
    Repair(RepairArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct DumpArgs {
    /// Data directories of one or more nodes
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
    /// Data directories of one or more nodes
    #[arg(required = true, value_name = "DIR")]
    dirs: Vec<PathBuf>,
    /// Also compare the logs of each pair of directories, and report where they diverge. This needs 16 bytes of memory
    /// for each entry
    #[arg(long)]
    compare: bool,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RepairArgs {
    /// Data directory of the node, or directory of a local log
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Perform the repairs instead of only listing them. The node must be stopped
    #[arg(long)]
    apply: bool,
    /// Directory in which files are saved before they are changed. Default: the data directory
    #[arg(long = "save-originals", value_name = "DIR", requires = "apply")]
    backup: Option<PathBuf>,
    /// New directory for the salvaged records of a local log
    #[arg(long, value_name = "DIR", requires = "apply", conflicts_with = "backup")]
    into: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Dump(args) => dump::run(&args),
        Command::Verify(args) => verify::run(&args),
        Command::Repair(args) => repair::run(&args),
    }
}

fn open_io() -> Result<Box<dyn Io>, Failure> {
    open_back_end(BackEnd::Blocking, &IoOptions::small()).map_err(Failure::failed)
}

/// Returns the WAL directories in `dirs`. Each element of `dirs` is either a data directory or the directory of one
/// shard.
fn find_wal_dirs(io: &mut dyn Io, dirs: &[PathBuf]) -> Result<Vec<PathBuf>, Failure> {
    let mut wal_dirs = Vec::new();
    for dir in dirs {
        let names = list_dir(io, dir)?;
        let is_shard_dir = names.iter().any(|name| name.ends_with(".wal"));
        let data_dir = dir.parent().filter(|_| is_shard_dir).unwrap_or(dir);
        // The segments are in the directory of a local log, but one level below the data directory of a node.
        [dir.as_path(), data_dir].into_iter().try_for_each(crate::old_directory::reject)?;
        if is_shard_dir {
            wal_dirs.push(dir.clone());
            continue;
        }
        let shard_dir_names = names.iter().filter(|name| name.starts_with("shard-"));
        let count_before = wal_dirs.len();
        wal_dirs.extend(shard_dir_names.map(|name| dir.join(name)));
        if wal_dirs.len() > count_before {
            continue;
        }
        // There is no WAL here. The identity file tells whether there should be one.
        let identity_file = load_identity(io, dir)?;
        let dir = dir.display();
        return Err(match identity_file {
            None => Failure::usage(format!("{dir} has no WAL"))
                .advise("use the data directory of a node: the path in node.data_dir of its configuration"),
            Some(Err(reason)) => Failure::failed(format!("{dir} has no WAL, and its identity file is corrupt: \
             {reason}")),
            Some(Ok(identity_file)) if identity_file.identity.wal_epoch > 0 => Failure::failed(format!(
                "the WAL is missing from {dir}, although its identity file records that it had one. A node without its \
                 WAL must not vote"
            ))
            .advise("restore the directory, or replace the node (see `tidelog node replace --help`)"),
            Some(Ok(_)) => {
                Failure::failed(format!("{dir} has no WAL yet: the WAL is created when the cluster is bootstrapped"))
            }
        });
    }
    Ok(wal_dirs)
}

/// Like [`load_identity`], for the data directory that contains a WAL. Each shard has its own identity file, which records
/// the last epoch of that shard's WAL.
fn load_wal_identity(
    io: &mut dyn Io,
    wal_dir: &Path,
) -> Result<Option<Result<IdentityFile, String>>, Failure> {
    let Some(data_dir) = wal_dir.parent() else { return Ok(None) };
    // Shard 0 uses the node's identity file, so only the other shards have a second file to merge in.
    let (mut node_file, shard) = match (load_identity(io, data_dir)?, shard_of(wal_dir)) {
        (Some(Ok(node_file)), Some(shard @ ShardId(1..))) => (node_file, shard),
        (node_file, _) => return Ok(node_file),
    };
    let missing_file_error = || {
        Err(format!(
            "the identity file of shard {shard} is missing, so the node will not start. Restore the file"
        ))
    };
    Ok(Some(load_shard_identity(io, data_dir, shard)?.unwrap_or_else(missing_file_error).map(|shard_file| {
        node_file.identity.wal_epoch = shard_file.identity.wal_epoch;
        node_file.corruption = shard_file.corruption.or(node_file.corruption);
        node_file
    })))
}

fn shard_of(wal_dir: &Path) -> Option<ShardId> {
    wal_dir.file_name()?.to_str()?.strip_prefix("shard-")?.parse().ok().map(ShardId)
}

/// Predicts whether the shard that owns this WAL would start. For a WAL outside a data directory, there is nothing else
/// to validate.
///
/// # Errors
/// If a file cannot be read for a reason other than corruption.
fn dry_run(io: &mut dyn Io, wal_dir: &Path) -> Result<DryRun, Failure> {
    let (Some(data_dir), Some(shard)) = (wal_dir.parent(), shard_of(wal_dir)) else {
        return Ok(DryRun::default());
    };
    let data_dir = if data_dir.as_os_str().is_empty() { Path::new(".") } else { data_dir };
    let outcome = DryRun::for_directory(io, &DataDir::new(data_dir), shard);
    match &outcome.rejection {
        Some(EngineError::Io(error)) if error.kind != IoErrorKind::Device => Err(cannot_read(error)),
        _ => Ok(outcome),
    }
}

/// Advice to the operator when a snapshot that the node needs is unusable.
const CORRUPT_SNAPSHOT_ADVICE: &str = "start the node while the other replicas run, so that it fetches their snapshot. Without other replicas, restore a backup, unless the state machine keeps its own state on disk";

/// Advice to the operator when a WAL ends before the position that it had at a clean shutdown.
const LOST_END_ADVICE: &str = "replace the node with `tidelog node replace`. If no other node has the lost records, \
    accept their loss with `tidelog node adopt DIR --lift-exclusion`, which begins a new recovery epoch";

/// Returns the settings for inspecting a WAL whose data directory has this identity.
fn inspect_options(identity_file: Option<&IdentityFile>) -> InspectOptions {
    let identity = identity_file.map(|identity_file| &identity_file.identity);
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
        .advise("run this command as the user that runs the node, or as root")
}

fn list_dir(io: &mut dyn Io, dir: &Path) -> Result<Vec<String>, Failure> {
    match Foreground::new(io).run(Op::List { path: dir.to_owned() }) {
        Ok(Output::Names(names)) => Ok(names),
        Ok(other) => {
            Err(Failure::failed(format!("cannot list {}: unexpected result {other:?}", dir.display())))
        }
        Err(error) => {
            Err(Failure::usage(error).advise("use the data directory of a node, as a user who may read it"))
        }
    }
}

/// Reads the identity file of a data directory. Returns `None` if there is no such file, and an inner error if it is
/// corrupt.
///
/// # Errors
/// If the file cannot be read for a reason other than corruption, such as its permissions.
fn load_identity(io: &mut dyn Io, data_dir: &Path) -> Result<Option<Result<IdentityFile, String>>, Failure> {
    load_shard_identity(io, data_dir, ShardId(0))
}

fn load_shard_identity(
    io: &mut dyn Io,
    data_dir: &Path,
    shard: ShardId,
) -> Result<Option<Result<IdentityFile, String>>, Failure> {
    let data_dir = if data_dir.as_os_str().is_empty() { Path::new(".") } else { data_dir };
    match Identity::load_for_shard(&mut Foreground::new(io), &DataDir::new(data_dir), shard) {
        Ok(loaded) => Ok(loaded.map(|loaded| Ok(loaded.content))),
        Err(EngineError::Io(error)) if error.kind != IoErrorKind::Device => Err(cannot_read(error)),
        Err(error) => Ok(Some(Err(error.to_string()))),
    }
}

/// The message for a data directory without an identity file.
const NO_IDENTITY: &str = "there is no identity file in the data directory, so the WAL's owner is unknown and the node \
 will not start. Restore the file";

/// Whether the WAL was found inside a data directory, which must have an identity file, rather than named directly on
/// the command line.
fn is_in_data_dir(dirs: &[PathBuf], wal_dir: &Path) -> bool {
    !dirs.iter().any(|dir| dir == wal_dir)
}

/// The identity file stores redundant copies of the identity. Describes the corrupt copy, if there is one.
fn describe_corrupt_copy(identity_file: &IdentityFile) -> Option<String> {
    identity_file.corruption.as_ref().map(CopyCorruption::to_string)
}

/// Returns the name of a record kind, as it appears in the output.
fn kind_name(kind: RecordKind) -> &'static str {
    match kind {
        RecordKind::Noop => "noop",
        RecordKind::Data => "data",
        RecordKind::SessionOpen => "session_open",
        RecordKind::LogStart => "log_start",
        RecordKind::Configuration => "configuration",
        RecordKind::AcquireWriter => "acquire_writer",
        RecordKind::Seal => "seal",
        RecordKind::Import => "import",
        RecordKind::Carried => "carried",
        RecordKind::SessionClose => "session_close",
        RecordKind::ClearAlarm => "clear_alarm",
        RecordKind::Skip => "skip",
        RecordKind::Delete => "delete",
        RecordKind::Settings => "settings",
        RecordKind::Cursor => "cursor",
        RecordKind::HardState => "hard_state",
        RecordKind::Truncate => "truncate",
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
        RecordKind::Torn => "torn",
        RecordKind::LostConfiguration => "lost_configuration",
        RecordKind::Joined => "joined",
        RecordKind::Removed => "removed",
        RecordKind::Left => "left",
        RecordKind::SnapshotPoint => "snapshot_point",
        RecordKind::KnownSnapshotPoint => "known_snapshot_point",
        RecordKind::Forget => "forget",
        RecordKind::CatalogMark => "catalog_mark",
        RecordKind::Created => "created",
    }
}

/// Describes a replica's vote for the text output. A vote for `NodeId::NOBODY` marks a replica that `tidelog recover`
/// has prepared for a disaster recovery.
fn describe_vote(node: u64) -> String {
    match node == tidelog_types::NodeId::NOBODY.get() {
        true => "vote for nobody (prepared for a recovery)".to_owned(),
        false => format!("vote for node {node}"),
    }
}
