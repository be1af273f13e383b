//! `tidelog backup` and `tidelog restore`. The implementation is in the crate `tidelog-backup`.
//!
//! A *destination* (a `Store`) is a directory or an S3 prefix with numbered, incremental backups. Each backup has a
//! *manifest*, which lists its contents.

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
use tidelog_types::{LogName, ReplicatedMs};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog backup create --to backups --cluster 127.0.0.1:7101
  tidelog backup list --from backups
  tidelog backup verify --from backups
  tidelog backup prune --from backups --keep 14d";
const CREATE_EXAMPLES: &str = "Examples:
  tidelog backup create --to backups --cluster 127.0.0.1:7101
  tidelog backup create --to s3://bucket/tidelog --rate 50MiB --cluster 127.0.0.1:7101

The backup has every record that was acknowledged before it began. It copies only the records that the destination lacks, so \
the same command also continues a backup that was interrupted.

S3 takes its settings from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT.";
const LIST_EXAMPLES: &str = "Examples:
  tidelog backup create --to backups --cluster 127.0.0.1:7101
  tidelog backup list --from backups";
const VERIFY_EXAMPLES: &str = "Examples:
  tidelog backup create --to backups --cluster 127.0.0.1:7101
  tidelog backup verify --from backups
  tidelog backup verify --from backups --backup 1

The exit code is 1 if a file is missing or damaged.";
const PRUNE_EXAMPLES: &str = "Examples:
  tidelog backup create --to backups --cluster 127.0.0.1:7101
  tidelog backup prune --from backups --keep 14d --dry-run
  tidelog backup prune --from backups --keep 14d

The newest complete backup always stays. The command may run beside a backup, and may be killed at any time.";
pub(crate) const RESTORE_EXAMPLES: &str = "Examples:
  tidelog backup create --to backups --cluster 127.0.0.1:7101
  tidelog restore --from backups --log default --as copy --dry-run --cluster 127.0.0.1:7101
  tidelog restore --from backups --log default --as copy --cluster 127.0.0.1:7101
  tidelog restore --from backups --log default --as earlier --until 10min --cluster 127.0.0.1:7101

Without --log, all logs, keys and rights are restored, and the cluster must be new. Files, space and clocks are checked before anything \
changes. The same command continues a restore that was interrupted, and --abort gives it up.";

/// The maximum number of list items that text output shows before abbreviating.
const LISTED_ITEMS_MAX: usize = 10;
/// How long an interrupted backup gets to release its holds, which keep the cluster from trimming the records being
/// copied.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Copy the logs, cursors, keys, permissions and state machine snapshots of a running cluster to a directory or to
    /// S3
    #[command(after_help = CREATE_EXAMPLES)]
    Create(CreateArgs),
    /// List the backups in a destination, and the offsets and times that they can restore
    #[command(after_help = LIST_EXAMPLES)]
    List(FromArgs),
    /// Read every byte of the backups in a destination, and list the files that are missing or corrupt
    #[command(after_help = VERIFY_EXAMPLES)]
    Verify {
        #[command(flatten)]
        destination: FromArgs,
        /// Verify only the backup with this number
        #[arg(long, value_name = "N")]
        backup: Option<u64>,
        #[command(flatten)]
        keys: IdentityArgs,
    },
    /// Remove old backups, and the files that no other backup needs
    #[command(after_help = PRUNE_EXAMPLES)]
    Prune(PruneArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct CreateArgs {
    /// The destination of the backups: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "DESTINATION")]
    to: String,
    /// Read at most this many bytes per second
    #[arg(long, value_name = "B|none", default_value = "none", value_parser = flag::bytes_limit)]
    rate: Limit<u64>,
    /// Omit these logs, for example one with an unavailable partition. The backup is marked as partial
    #[arg(long, value_name = "A,B", value_delimiter = ',', help_heading = "Advanced")]
    skip: Vec<String>,
    /// Encrypt for these age public keys. The secret key of any one of them can restore the backup
    #[arg(long, value_name = "KEY,KEY", value_delimiter = ',')]
    encrypt_to: Vec<Recipient>,
    /// Back up what the surviving nodes have, without a quorum. The backup is marked as stale
    #[arg(long, help_heading = "Advanced")]
    stale: bool,
    /// Take an extra copy, which does not release trims that wait for a backup and does not count as the cluster's last
    /// backup
    #[arg(long, help_heading = "Advanced")]
    copy_only: bool,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct FromArgs {
    /// The destination of the backups: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "DESTINATION")]
    from: String,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct IdentityArgs {
    /// The file with the secret keys for encrypted backups, as age-keygen writes it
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
    /// Keep everything needed for a point-in-time restore within this period, counted back from the newest backup
    #[arg(long, value_name = "D", value_parser = flag::duration)]
    keep: Duration,
    /// Abandon these backups, whose manifests are missing or corrupt
    #[arg(long, value_name = "N,M", value_delimiter = ',', help_heading = "Advanced")]
    forget: Vec<u64>,
    /// Print what would be removed, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    yes: YesArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct RestoreArgs {
    /// The destination of the backups: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "DESTINATION", required_unless_present = "abort")]
    from: Option<String>,
    /// The number of the backup. The default is the newest complete one
    #[arg(long, value_name = "N")]
    backup: Option<u64>,
    /// Restore only this log, and no keys. The cluster may have other logs
    #[arg(long, value_name = "NAME")]
    log: Option<LogName>,
    /// Restore that log under another name
    #[arg(long = "as", value_name = "NEW", requires = "log")]
    new_name: Option<LogName>,
    /// Restore the logs as of this time: `2026-03-01T12:00:00Z`, or a time ago (`10min`). Keys and cursors come from the last backup before it
    #[arg(long, value_name = "TIME", value_parser = flag::time)]
    until: Option<ReplicatedMs>,
    /// Continue even if some records are in no backup, or their files are missing
    #[arg(long, help_heading = "Advanced")]
    allow_gaps: bool,
    /// Restore a log that has a state machine snapshot even if no replica runs its state machine. Later backups do not
    /// contain that state
    #[arg(long, help_heading = "Advanced")]
    allow_missing_state: bool,
    /// Replace record timestamps that are in the future with the current time
    #[arg(long, help_heading = "Advanced")]
    clamp_times: bool,
    /// Start even if a disk may fill up
    #[arg(long, help_heading = "Advanced")]
    ignore_space: bool,
    /// Run all checks, print the plan, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Abort the restore: delete the logs that are being restored, or only the one that --log or --as names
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
    #[arg(long, value_name = "D", default_value = "30s", value_parser = flag::positive_duration)]
    timeout: Duration,
}

impl ClientArgs {
    fn connect(&self) -> Result<Client, Failure> {
        self.cluster.connect_with(self.cluster.options()?.timeout(self.timeout))
    }
}

const RETRY_HINT: &str =
    "check the nodes with `tidelog status`, and run the same command again: it goes on where it has stopped";
const CORRUPT_HINT: &str = "`tidelog backup verify` shows which backups are whole, and --backup selects one. If none is, move the damaged files away, and restore with --allow-gaps";
const UNREADABLE_HINT: &str =
    "--skip leaves out a log that stays unreadable, and --stale saves nodes that have no majority";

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
            Error::Store { .. } => failure.advise("check the path, its permissions and its free space"),
            Error::Corrupt { .. } => failure.advise(CORRUPT_HINT),
            Error::Rejected(_) => failure,
            _ if is_transient(&error) => failure.advise(RETRY_HINT),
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
    let (client, store) = (args.client.connect()?, Store::open(&args.to, /* create_if_missing */ true)?);
    let options = BackupOptions {
        rate: args.rate.0.and_then(NonZeroU64::new),
        skip: args.skip.clone(),
        recipients: args.encrypt_to.clone(),
        stale: args.stale,
        copy_only: args.copy_only,
    };
    // On Ctrl-C, the cleanup action interrupts the backup by dropping `interrupt_tx`. It then delays the exit until
    // `finished_tx` is dropped, so that the backup can release its holds.
    let ((interrupt_tx, interrupt_rx), (finished_tx, finished_rx)) =
        (futures_channel::oneshot::channel::<()>(), std::sync::mpsc::channel::<()>());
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
            "  next: back up more often, or run `tidelog log alter NAME --wait-for-backup`",
        );
    }
    for log in args.skip.iter().filter(|log| !outcome.left_out.contains(log)) {
        crate::logging::eprint_line(&format!(
            "warning: --skip {log} has no effect, because the cluster has no such log"
        ));
    }
    for log in &outcome.left_out {
        let reason =
            if args.skip.contains(log) { "" } else { ", because it was being created, deleted or restored" };
        args.output.print_summary(format!("the log {log} is left out{reason}"))?;
    }
    let (number, totals, new_size) =
        (outcome.summary.backup, format_totals(&outcome.summary), human_size(outcome.new_bytes));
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
        } else {
            format!("is damaged:\n  {}", abbreviate(faults, "\n  "))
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
            let (began, totals, logs) =
                (iso_time(summary.began_ms), format_totals(summary), abbreviate(&summary.logs, ", "));
            // An X25519 public key of age has 62 characters. Longer keys are cut off.
            let keys =
                String::from_iter(summary.recipients.iter().map(|key| format!(", encrypted for {key:.62}")));
            format!("of cluster {cluster_name:?} ({cluster}), begun at {began}: {totals} ({logs}){keys}")
        })?;
    output.print_summary(format!("{from} has {}", count(backups.len() as u64, "backup")))?;
    match corrupt_count {
        0 => Ok(Exit::Success),
        _ => Err(Failure::failed(format!("{} cannot be read", count(corrupt_count, "manifest"))).advise(
            "put the files back, or take a backup and give them up with `tidelog backup prune --forget`",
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
        warn(&["encrypted files were checked only by their checksums: --identity also decrypts them"]);
    }
    match print_backups(*output, &backups, |summary| format!("is whole: {}", format_totals(summary)))? {
        0 => Ok(Exit::Success),
        corrupt_count => Err(Failure::failed(format!("{} cannot be restored in full", count(corrupt_count, "backup")))
            .advise("delete the damaged files, and run `tidelog backup create`: it copies the records again that the cluster still has. `tidelog backup prune --forget` gives up a lost manifest")),
    }
}

fn prune(
    PruneArgs { destination: FromArgs { from, output }, keep, forget, dry_run, yes }: PruneArgs,
) -> Result<Exit, Failure> {
    let now_ms = u64::try_from(clock::wall().as_millis()).unwrap_or(0);
    let (store, options) =
        (Store::open(&from, /* create_if_missing */ false)?, PruneOptions { keep, now_ms, forget, dry_run });
    let period = tidelog::config::unit::format_duration(keep);
    let action =
        format!("permanently delete the backups that a point-in-time restore within {period} does not need");
    yes.begin_in(&from, dry_run).confirm(&action)?;
    let pruned = block_on(tidelog_backup::prune(&store, &options, &CopyProgress::new()))?;
    let [removed, retained] = [&pruned.removed, &pruned.kept].map(|numbers| match numbers.len() as u64 {
        0 => "no backup".into(),
        len => format!("{} ({})", count(len, "backup"), abbreviate(numbers, ", ")),
    });
    let (verb, files) = (if dry_run { "would remove" } else { "removed" }, count(pruned.files, "file"));
    output.print(
        &pruned,
        format!("{verb} {removed} and {files} with {}; {from} keeps {retained}", human_size(pruned.bytes)),
    )?;
    Ok(Exit::Success)
}

pub(crate) fn restore(args: RestoreArgs) -> Result<Exit, Failure> {
    let RestoreArgs { backup, until, allow_gaps, clamp_times, ignore_space, dry_run, output, .. } = args;
    let confirmation = args.abort.then(|| args.yes.begin(&args.client.cluster, dry_run)).transpose()?;
    let (client, allow_missing_state) = (args.client.connect()?, args.allow_missing_state);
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
            "no restore is under way".into()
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
        true => Failure::failed(&error).advise(format!("{RETRY_HINT}. --abort gives the restore up")),
        false => error.into(),
    })?;
    warn(&restored.warnings);
    output.print(&restored, describe_restore(&restored))?;
    Ok(Exit::Success)
}

fn describe_restore(restored @ RestoreOutcome { backup, dry_run, .. }: &RestoreOutcome) -> String {
    if restored.was_restored {
        return format!(
            "backup {backup} was restored here before: no record and no key was written again. `tidelog log list` shows the logs that still need --resume-retention"
        );
    }
    let logs = restored.logs.iter().map(|log| {
        let (name, records, replicas) =
            (&log.name, count(log.records, "record"), count(log.replicas.into(), "replica"));
        let offsets = abbreviate(
            log.partitions.iter().map(|partition| format!("{}..{}", partition.start, partition.end)),
            ", ",
        );
        let advice =
            format!("; its retention is suspended until `tidelog log alter {name} --resume-retention`");
        format!(
            "{name}: {records} ({offsets}), {replicas}{}\n",
            if log.retention_suspended { &advice } else { "" }
        )
    });
    let nodes =
        restored.nodes.iter().filter(|_| *dry_run).map(|NodeSpace { node, needed_bytes, room_bytes }| {
            let space = room_bytes.map_or("has not reported its space".into(), |bytes| {
                format!("has space for {}", human_size(bytes))
            });
            format!("node {node} gets {}, and {space}\n", human_size(*needed_bytes))
        });
    let base_backup = restored
        .base
        .map(|base_backup| format!("starts, cursors and keys are those of backup {base_backup}\n"));
    let counts = [
        count(restored.logs.len() as u64, "log"),
        count(restored.keys, "key"),
        count(restored.accounts, "account"),
    ];
    let verb = if *dry_run { "would be" } else { "is" };
    logs.chain(nodes)
        .chain(base_backup)
        .chain([format!("backup {backup} {verb} restored: {}", counts.join(", "))])
        .collect()
}
