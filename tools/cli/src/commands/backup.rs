//! `tidelog backup` and `tidelog restore`. The implementation is in the crate `tidelog-backup`.
//!
//! A *destination* (a `Store`) is a directory or an S3 prefix with numbered, incremental backups.

use super::ClusterArgs;
use super::confirmation::YesArgs;
use crate::clock;
use crate::failure::{Exit, Failure};
use crate::flag::{self, Limit};
use crate::output::{OutputArgs, count, human_size, iso_time};
use crate::progress::CopyProgress;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;
use tidelog::RequestError;
use tidelog_backup::{
    BackupKind, BackupOptions, Error, Identities, ListedBackup, NodeSpace, PruneOptions, Recipient,
    RestoreOptions, RestoreOutcome, Span, Store, Summary, block_on,
};
use tidelog_net::Client;
use tidelog_types::{LogName, Offsets, ReplicatedMs};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog backup create --to backups --cluster 127.0.0.1:7101
  tidelog backup list --from backups
  tidelog backup verify --from backups
  tidelog backup prune --from backups --keep 14d

Backups are taken while the cluster is running, and go to a destination: a directory, or s3://BUCKET/PREFIX. They \
are incremental, so run `tidelog backup create` regularly with the same destination, and `tidelog backup prune` to \
delete old backups. To restore a cluster or a single log, use `tidelog restore`.";
const CREATE_EXAMPLES: &str = "Examples:
  tidelog backup create --to backups --cluster 127.0.0.1:7101
  tidelog backup create --to s3://bucket/tidelog --rate 50MiB --cluster 127.0.0.1:7101

A backup contains the logs, cursors, metadata keys, permissions and state machine snapshots of the cluster. It \
includes every record that was acknowledged before it began, but it is not atomic across partitions. Only the \
records that the destination does not have yet are copied, so repeating the command also resumes an interrupted \
backup. With TLS, the command requires the admin permission.

Each destination holds the backups of one cluster. Check them with `tidelog backup verify`, and restore one with \
`tidelog restore`.

S3 requires a build with the s3 feature, and is configured by the environment variables AWS_ACCESS_KEY_ID, \
AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT.";
const LIST_EXAMPLES: &str = "Examples:
  tidelog backup create --to backups --cluster 127.0.0.1:7101
  tidelog backup list --from backups

The command reads only the manifest of each backup, which is the file that lists its contents. To check the data \
too, use `tidelog backup verify`. Pass a backup's ID to `tidelog restore --backup`. IDs increase, but are not \
consecutive.";
const VERIFY_EXAMPLES: &str = "Examples:
  tidelog backup create --to backups --cluster 127.0.0.1:7101
  tidelog backup verify --from backups
  tidelog backup verify --from backups --backup 1

The command does not need a running cluster. The exit code is 1 if a file is missing or corrupt.";
const PRUNE_EXAMPLES: &str = "Examples:
  tidelog backup create --to backups --cluster 127.0.0.1:7101
  tidelog backup prune --from backups --keep 14d --dry-run
  tidelog backup prune --from backups --keep 14d

The newest complete backup is always kept. It is safe to prune while a backup is running, and to interrupt the \
command at any time.";
pub(crate) const RESTORE_EXAMPLES: &str = "Examples:
  tidelog backup create --to backups --cluster 127.0.0.1:7101
  tidelog restore --from backups --log default --as copy --dry-run --cluster 127.0.0.1:7101
  tidelog restore --from backups --log default --as copy --cluster 127.0.0.1:7101
  tidelog restore --from backups --log default --as earlier --until 10min --cluster 127.0.0.1:7101

To restore a single log into a cluster that is in use, name it with --log, and add --as if that name is taken. Add \
--until for a point-in-time restore.

To restore a whole cluster, stop the old nodes and their clients, start a new cluster of any size with empty data \
directories, and run `tidelog restore --from DESTINATION` without --log. This restores all logs, cursors, metadata \
keys and permissions, but not sessions or leases. Then start your applications, run `tidelog log alter NAME \
--resume-retention` for each log that the output asks for, and back up the new cluster to a new destination.

The backup's files, the nodes' free space and the timestamps are checked before anything is changed. If a restore is \
interrupted, repeat the command to resume it, or use --abort to delete the unfinished logs.";

/// The maximum number of list items that text output shows before abbreviating.
const LISTED_ITEMS_MAX: usize = 10;
/// How long an interrupted backup gets to release its holds, which keep the cluster from trimming the records being
/// copied.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Take an incremental backup of a running cluster, to a directory or to S3
    #[command(after_help = CREATE_EXAMPLES)]
    Create(Box<CreateArgs>),
    /// List the backups, and the offsets and times that they can restore
    #[command(after_help = LIST_EXAMPLES)]
    List(FromArgs),
    /// Read the backups in full, and report missing or corrupt files
    #[command(after_help = VERIFY_EXAMPLES)]
    Verify {
        #[command(flatten)]
        destination: FromArgs,
        /// Verify only the backup with this ID. Default: all backups
        #[arg(long, value_name = "ID")]
        backup: Option<u64>,
        #[command(flatten)]
        keys: IdentityArgs,
    },
    /// Delete old backups, and the files that no remaining backup needs
    #[command(after_help = PRUNE_EXAMPLES)]
    Prune(PruneArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct CreateArgs {
    /// Where to store the backup: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "DESTINATION")]
    to: String,
    /// Read at most this many bytes per second from the cluster, such as 50MiB
    #[arg(long, value_name = "SIZE|none", default_value = "none", value_parser = flag::bytes_limit)]
    rate: Limit<u64>,
    /// Skip these logs, for example one with an unavailable partition. The backup is marked as partial, and is only
    /// restored if you select it with --backup
    #[arg(long, value_name = "LOG,...", value_delimiter = ',', help_heading = "Advanced")]
    skip: Vec<String>,
    /// Encrypt the backup to these age public keys (see age-keygen). Restoring it requires the secret key of any one of
    /// them. Requires a build with the encryption feature
    #[arg(long, value_name = "PUBLIC_KEY,...", value_delimiter = ',')]
    encrypt_to: Vec<Recipient>,
    /// Back up what the surviving nodes have, even without a quorum. The last acknowledged records may be missing, so
    /// the backup is marked as stale, and is only restored if you select it with --backup
    #[arg(long, help_heading = "Advanced")]
    stale: bool,
    /// Take a one-off backup that does not count as the cluster's last backup. Logs with --wait-for-backup keep their
    /// records until the next regular backup
    #[arg(long, help_heading = "Advanced")]
    copy_only: bool,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct FromArgs {
    /// Where the backups are stored: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "DESTINATION")]
    from: String,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct IdentityArgs {
    /// File with the age secret keys that decrypt encrypted backups, as written by age-keygen
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
}

impl IdentityArgs {
    /// Opens an existing destination, with the secret keys from `--identity` for decrypting its backups.
    fn open_store(&self, destination: &str) -> Result<Store, Failure> {
        let read_identities = |path: &PathBuf| {
            let keys = std::fs::read(path).and_then(|file| Identities::parse(&file));
            keys.map_err(|error| Failure::usage(format!("--identity {}: {error}", path.display())))
        };
        Ok(Store::open(destination, /* create_if_missing */ false)?
            .with_identities(self.identity.as_ref().map(read_identities).transpose()?.unwrap_or_default()))
    }
}

#[derive(clap::Args, Debug)]
pub(crate) struct PruneArgs {
    #[command(flatten)]
    destination: FromArgs,
    /// Keep everything needed for a point-in-time restore within this period (such as 14d), counted back from the
    /// newest backup
    #[arg(long, value_name = "DURATION", value_parser = flag::duration)]
    keep: Duration,
    /// Give up on the backups with these IDs, whose manifests are missing or corrupt. Otherwise pruning stops at an
    /// unreadable manifest
    #[arg(long, value_name = "ID,...", value_delimiter = ',', help_heading = "Advanced")]
    forget: Vec<u64>,
    /// Print what would be removed, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    yes: YesArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct RestoreArgs {
    /// Where the backups are stored: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "DESTINATION", required_unless_present = "abort")]
    from: Option<String>,
    /// ID of the backup to restore, as shown by `tidelog backup list`. Default: the newest complete backup
    #[arg(long, value_name = "ID")]
    backup: Option<u64>,
    /// Restore only this log, without metadata keys. The cluster may be in use and have other logs
    #[arg(long, value_name = "NAME")]
    log: Option<LogName>,
    /// Restore the log given by --log under this name
    #[arg(long = "as", value_name = "NEW_NAME", requires = "log")]
    new_name: Option<LogName>,
    /// Point-in-time restore: omit the records after this time, given as a timestamp (`2026-03-01T12:00:00Z`) or as a
    /// time ago (`10min`). Metadata keys and cursors come from the last backup before that time
    #[arg(long, value_name = "TIME", value_parser = flag::time)]
    until: Option<ReplicatedMs>,
    /// Restore what is available even if some records are missing, because no backup has them or their files are lost
    #[arg(long, help_heading = "Advanced")]
    allow_gaps: bool,
    /// Restore a log with a state machine snapshot even if no replica runs that state machine. Later backups will not
    /// contain the state machine's state
    #[arg(long, help_heading = "Advanced")]
    allow_missing_state: bool,
    /// Replace record timestamps that are in the future with the current time
    #[arg(long, help_heading = "Advanced")]
    clamp_times: bool,
    /// Restore even if a node may run out of disk space
    #[arg(long, help_heading = "Advanced")]
    ignore_space: bool,
    /// Run all checks, print the plan, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Abort an unfinished restore by deleting the logs that are still being restored, or only the log named by --log
    /// or --as
    #[arg(long, conflicts_with = "dry_run")]
    abort: bool,
    #[command(flatten)]
    yes: YesArgs,
    #[command(flatten)]
    keys: IdentityArgs,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(clap::Args, Debug)]
struct ClientArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Timeout for each request to the cluster, including retries
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = flag::positive_duration)]
    timeout: Duration,
}

impl ClientArgs {
    fn connect(&self) -> Result<Client, Failure> {
        self.cluster.connect_with(self.cluster.options()?.timeout(self.timeout))
    }
}

const RETRY_HINT: &str = "check `tidelog health`, then repeat this command to resume";
const CORRUPT_HINT: &str = "find an intact backup with `tidelog backup verify`, and select it with --backup. If there \
    is none, move the corrupt files away and restore with --allow-gaps";
const UNREADABLE_HINT: &str = "If a partition has lost its quorum, omit its log with --skip, or back up the surviving replicas with --stale";

/// Whether a request to the cluster failed in a way that a retry may fix.
fn is_transient(error: &Error) -> bool {
    matches!(error, Error::Cluster { error, .. } if !error.is_denied() && !matches!(error.rejection(), Some(RequestError::Invalid { .. })))
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let failure = Failure::failed(&error);
        match error {
            Error::Store { destination, .. } if destination.starts_with("s3://") => failure.advise(
                "check the bucket, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT. An endpoint without TLS needs AWS_ALLOW_HTTP=true",
            ),
            Error::Store { .. } => failure.advise("check that the path exists, and check its permissions and free space"),
            Error::Corrupt { .. } => failure.advise(CORRUPT_HINT),
            Error::Rejected(_) => failure,
            _ if is_transient(&error) => failure.advise(RETRY_HINT),
            // The message names the permission for the request that came first, and granting only that would not help.
            Error::Cluster { error, .. } if error.is_denied() => {
                failure.advise("check that the client has the permission admin, which backups and restores need")
            }
            Error::Cluster { .. } => failure,
        }
    }
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Create(args) => create(&args),
        Command::List(destination) => list(&destination),
        Command::Verify { destination, backup, keys } => verify(&destination, backup, &keys),
        Command::Prune(args) => prune(args),
    }
}

fn create(args: &CreateArgs) -> Result<Exit, Failure> {
    let client = args.client.connect()?;
    let store = Store::open(&args.to, /* create_if_missing */ true)?;
    let options = BackupOptions {
        rate: args.rate.0.and_then(NonZeroU64::new),
        skip: args.skip.clone(),
        recipients: args.encrypt_to.clone(),
        stale: args.stale,
        copy_only: args.copy_only,
    };
    // On Ctrl-C, the cleanup action interrupts the backup by dropping `interrupt_tx`. It then delays the exit until
    // `finished_tx` is dropped, so that the backup can release its holds.
    let (interrupt_tx, interrupt_rx) = futures_channel::oneshot::channel::<()>();
    let (finished_tx, finished_rx) = std::sync::mpsc::channel::<()>();
    let _cleanup = crate::signals::register_cleanup(move || {
        drop(interrupt_tx);
        _ = finished_rx.recv_timeout(RELEASE_TIMEOUT);
    })?;
    let interrupted = pin!(async { _ = interrupt_rx.await });
    let outcome =
        block_on(tidelog_backup::create(&client, &store, &options, &CopyProgress::new(), interrupted));
    drop(finished_tx);
    let outcome = outcome.map_err(|error| match is_transient(&error) {
        true => Failure::failed(&error).advise(format!("{RETRY_HINT}. {UNREADABLE_HINT}")),
        false => error.into(),
    })?;
    warn(&outcome.warnings);
    warn(&outcome.gaps);
    if !outcome.gaps.is_empty() {
        crate::logging::eprint_line(
            "  next: to prevent gaps, back up more often, or run `tidelog log alter NAME --wait-for-backup`",
        );
    }
    for log in args.skip.iter().filter(|log| !outcome.skipped_logs.contains(log)) {
        crate::logging::eprint_line(&format!(
            "warning: --skip {log} has no effect, because the cluster has no such log"
        ));
    }
    for log in &outcome.skipped_logs {
        let reason =
            if args.skip.contains(log) { "" } else { ", because it was being created, deleted or restored" };
        args.output.print_summary(format!("log {log} was skipped{reason}"))?;
    }
    let number = outcome.summary.backup;
    let totals = format_totals(&outcome.summary);
    let new_size = human_size(outcome.new_bytes);
    args.output.print(
        &outcome,
        format!("backup {number} is in {}: {totals}, of which {new_size} are new", args.to),
    )?;
    Ok(Exit::Success)
}

/// Formats a backup's numbers of logs, records and bytes, preceded by its kind unless it is complete.
fn format_totals(summary: &Summary) -> String {
    let kind = match summary.kind {
        BackupKind::Complete => "",
        BackupKind::Partial => "PARTIAL, ",
        BackupKind::Stale => "STALE, ",
    };
    format!(
        "{kind}{}, {}, {}",
        count(summary.logs.len() as u64, "log"),
        count(summary.records, "record"),
        human_size(summary.bytes)
    )
}

/// Joins the first items of a list, followed by the number of omitted items.
fn abbreviate(items: impl IntoIterator<Item = impl ToString>, separator: &str) -> String {
    let mut items = items.into_iter();
    let mut shown = Vec::from_iter(items.by_ref().take(LISTED_ITEMS_MAX).map(|item| item.to_string()));
    shown.extend(
        Some(items.count()).filter(|omitted| *omitted > 0).map(|omitted| format!("and {omitted} more")),
    );
    shown.join(separator)
}

fn warn(warnings: &[impl std::fmt::Display]) {
    if !warnings.is_empty() {
        crate::logging::eprint_line(&format!("warning: {}", abbreviate(warnings, "\nwarning: ")));
    }
}

/// Prints backups and the ranges of offsets that they can restore. `describe` formats an intact backup. Returns the
/// number of corrupt backups.
fn print_backups(
    output: OutputArgs,
    backups: &[ListedBackup],
    describe: fn(&Summary) -> String,
) -> Result<u64, Failure> {
    let mut spans_by_log = std::collections::BTreeMap::<&str, Vec<&Span>>::new();
    for backup @ ListedBackup { summary, faults, gaps, restorable } in backups {
        if !gaps.is_empty() {
            output.print_summary(format!("  {}", abbreviate(gaps, "\n  ")))?;
        }
        let description = if faults.is_empty() {
            describe(summary)
        } else if summary.cluster.is_empty() {
            // Without a readable manifest, the summary has only the backup's number.
            format!("cannot be read: {}", abbreviate(faults, "\n  "))
        } else {
            format!("is corrupt:\n  {}", abbreviate(faults, "\n  "))
        };
        output.print(backup, format!("backup {} {description}", summary.backup))?;
        restorable.iter().for_each(|span| spans_by_log.entry(&span.log).or_default().push(span));
    }
    for (log, mut spans) in spans_by_log {
        // Only the first spans are shown, so sort the non-empty ones first, and then by their last backup, newest
        // first.
        spans.sort_by_key(|span| (span.start == span.end, std::cmp::Reverse(span.backups[1])));
        let lines =
            spans.iter().map(|Span { partition, start, end, backups: [first, last], until_ms, .. }| {
                let backups = if first == last {
                    format!("backup {last}")
                } else {
                    format!("the backups {first} to {last}")
                };
                let times = match *until_ms {
                    Some([0, last]) => format!(", --until from its first record to {}", iso_time(last)),
                    Some([first, last]) => format!(", --until {} to {}", iso_time(first), iso_time(last)),
                    None => String::new(),
                };
                format!("partition {partition}: offsets {start}..{end} from {backups}{times}")
            });
        output.print_summary(format!("the log {log} can be restored:\n  {}", abbreviate(lines, "\n  ")))?;
    }
    Ok(backups.iter().filter(|backup| !backup.faults.is_empty()).count() as u64)
}

fn list(FromArgs { from, output }: &FromArgs) -> Result<Exit, Failure> {
    let backups = block_on(tidelog_backup::list(&Store::open(from, /* create_if_missing */ false)?))?;
    let corrupt_count =
        print_backups(*output, &backups, |summary @ Summary { cluster, cluster_name, .. }| {
            let began = iso_time(summary.began_ms);
            let totals = format_totals(summary);
            let logs = abbreviate(&summary.logs, ", ");
            // An X25519 public key of age has 62 characters. Longer keys are cut off.
            let keys =
                String::from_iter(summary.recipients.iter().map(|key| format!(", encrypted for {key:.62}")));
            format!("of cluster {cluster_name:?} ({cluster}), begun at {began}: {totals} ({logs}){keys}")
        })?;
    output.print_summary(format!("{from} has {}", count(backups.len() as u64, "backup")))?;
    match corrupt_count {
        0 => Ok(Exit::Success),
        _ => Err(Failure::failed(format!("{} cannot be read", count(corrupt_count, "manifest"))).advise(
            "put the manifest files back, or take a new backup and drop the unreadable ones with `tidelog backup \
             prune --forget ID`",
        )),
    }
}

fn verify(
    FromArgs { from, output }: &FromArgs,
    backup: Option<u64>,
    keys: &IdentityArgs,
) -> Result<Exit, Failure> {
    let backups = block_on(tidelog_backup::verify(&keys.open_store(from)?, backup, &CopyProgress::new()))?;
    if keys.identity.is_none() && backups.iter().any(|listed| !listed.summary.recipients.is_empty()) {
        warn(&[
            "encrypted files were verified only by their checksums; add --identity to check that they can be \
            decrypted",
        ]);
    }
    match print_backups(*output, &backups, |summary| format!("is intact: {}", format_totals(summary)))? {
        0 => Ok(Exit::Success),
        corrupt_count => Err(Failure::failed(format!("{} cannot be restored in full", count(corrupt_count, "backup")))
            .advise("delete the corrupt files and run `tidelog backup create`, which copies the records that the \
                cluster still has again. If a manifest is lost, drop its backup with `tidelog backup prune --forget \
                ID`")),
    }
}

fn prune(
    PruneArgs { destination: FromArgs { from, output }, keep, forget, dry_run, yes }: PruneArgs,
) -> Result<Exit, Failure> {
    let now_ms = u64::try_from(clock::wall().as_millis()).unwrap_or(0);
    let store = Store::open(&from, /* create_if_missing */ false)?;
    let options = PruneOptions { keep, now_ms, forget, dry_run };
    let period = tidelog::config::unit::format_duration(keep);
    let action =
        format!("permanently delete the backups that a point-in-time restore within {period} does not need");
    yes.begin_in(&from, dry_run).confirm(&action)?;
    let pruned = block_on(tidelog_backup::prune(&store, &options, &CopyProgress::new()))?;
    let [removed, retained] = [&pruned.removed, &pruned.kept].map(|numbers| match numbers.len() as u64 {
        0 => "no backup".into(),
        len => format!("{} ({})", count(len, "backup"), abbreviate(numbers, ", ")),
    });
    let verb = if dry_run { "would remove" } else { "removed" };
    let files = count(pruned.files, "file");
    output.print(
        &pruned,
        format!("{verb} {removed} and {files} with {}; {from} keeps {retained}", human_size(pruned.bytes)),
    )?;
    Ok(Exit::Success)
}

pub(crate) fn restore(args: RestoreArgs) -> Result<Exit, Failure> {
    let RestoreArgs { backup, until, allow_gaps, clamp_times, ignore_space, dry_run, output, .. } = args;
    let confirmation = args.abort.then(|| args.yes.begin(&args.client.cluster, dry_run)).transpose()?;
    let client = args.client.connect()?;
    let allow_missing_state = args.allow_missing_state;
    // The name of the log in the backup, and the name to restore it under.
    let log = args.log.map(|log| (log.to_string(), String::from(args.new_name.unwrap_or(log))));
    if let Some(confirmation) = confirmation {
        let logs =
            log.as_ref().map_or("all logs that are".into(), |(_, name)| format!("log {name:?} if it is"));
        confirmation.confirm(&format!("delete {logs} still being restored"))?;
    }
    let Some(from) = args.from.filter(|_| !args.abort) else {
        let deleted =
            block_on(tidelog_backup::abort_restore(&client, log.as_ref().map(|(_, name)| &**name)))?;
        let text = if deleted.is_empty() {
            "no restore is in progress".into()
        } else {
            format!("deleted {}", abbreviate(&deleted, ", "))
        };
        output.print(&serde_json::json!({ "deleted": deleted }), text)?;
        return Ok(Exit::Success);
    };
    let caller = args.client.cluster.client_name();
    let options = RestoreOptions {
        caller,
        backup,
        log,
        until,
        allow_gaps,
        allow_missing_state,
        clamp_times,
        ignore_space,
        dry_run,
    };
    let restored = block_on(tidelog_backup::restore(
        &client,
        &args.keys.open_store(&from)?,
        &options,
        &CopyProgress::new(),
    ));
    let restored = restored.map_err(|error| match is_transient(&error) {
        true => Failure::failed(&error)
            .advise(format!("{RETRY_HINT}. To cancel the restore instead, add --abort")),
        false => error.into(),
    })?;
    warn(&restored.warnings);
    output.print(&restored, describe_restore(&restored))?;
    Ok(Exit::Success)
}

/// Formats the offsets of all partitions of a log. If they are too many to list, the empty ones are omitted first.
fn format_offsets(partitions: &[Offsets]) -> String {
    let format_range = |offsets: &Offsets| format!("{}..{}", offsets.start, offsets.end);
    if partitions.len() <= LISTED_ITEMS_MAX {
        return format!("offsets by partition: {}", abbreviate(partitions.iter().map(format_range), ", "));
    }
    let non_empty = partitions.iter().enumerate().filter(|(_, offsets)| !offsets.is_empty());
    let listed = non_empty.map(|(index, offsets)| format!("{} in partition {index}", format_range(offsets)));
    match abbreviate(listed, ", ") {
        listed if listed.is_empty() => format!("{} empty partitions", partitions.len()),
        listed => format!("offsets {listed}"),
    }
}

fn describe_restore(restored @ RestoreOutcome { backup, dry_run, .. }: &RestoreOutcome) -> String {
    if restored.was_restored {
        return format!(
            "backup {backup} has already been restored to this cluster, so no records or keys were written. `tidelog \
             log list` shows the logs that still need --resume-retention"
        );
    }
    let logs = restored.logs.iter().map(|log| {
        let name = &log.name;
        let records = count(log.records, "record");
        let replicas = count(log.replicas.into(), "replica");
        let offsets = format_offsets(&log.partitions);
        let advice = format!(
            "; its retention is suspended until you run `tidelog log alter {name} --resume-retention`"
        );
        format!(
            "{name}: {records} ({offsets}), {replicas}{}\n",
            if log.retention_suspended { &advice } else { "" }
        )
    });
    let nodes = restored.nodes.iter().filter(|_| *dry_run).map(
        |NodeSpace { node, needed_bytes, available_bytes }| {
            let space = available_bytes.map_or("has not reported its space".into(), |bytes| {
                format!("has space for {}", human_size(bytes))
            });
            format!("node {node} needs {}, and {space}\n", human_size(*needed_bytes))
        },
    );
    let base_backup = restored.base_backup.map(|base_backup| {
        format!("start offsets, cursors and metadata keys come from backup {base_backup}\n")
    });
    let mut counts = vec![
        count(restored.logs.len() as u64, "log"),
        count(restored.keys, "key"),
        count(restored.accounts, "account"),
    ];
    counts.extend((restored.users > 0).then(|| count(restored.users, "user")));
    let verb = if *dry_run { "would be" } else { "is" };
    logs.chain(nodes)
        .chain(base_backup)
        .chain([format!("backup {backup} {verb} restored: {}", counts.join(", "))])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::Offset;

    /// Regression test: the summary of a restore showed ten empty partitions, and omitted the one with the records.
    #[test]
    fn offsets_of_many_partitions_omit_the_empty_ones() {
        let mut partitions = vec![Offsets::new(Offset(3), 0); 16];
        assert_eq!(format_offsets(&partitions), "16 empty partitions");
        partitions[12] = Offsets::new(Offset(0), 5);
        assert_eq!(format_offsets(&partitions), "offsets 0..5 in partition 12");
    }
}
