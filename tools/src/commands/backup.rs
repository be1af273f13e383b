//! `tidelog backup` and `tidelog restore`. The crate `tidelog-backup` does the work.

use super::ClusterArgs;
use crate::failure::{Exit, Failure};
use crate::flag::{self, Limit};
use crate::output::{OutputArgs, about, count, iso_time};
use crate::progress::CopyProgress;
use std::num::NonZeroU64;
use std::time::Duration;
use tidelog::RequestError;
use tidelog_backup::{Error, Selection, Store, Summary, block_on};
use tidelog_bench::clock;
use tidelog_net::Client;
use tidelog_types::{LogName, ReplicatedMs};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog backup create --to backups --cluster 127.0.0.1:7101
  tidelog backup list --from backups
  tidelog backup verify --from backups";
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
pub(crate) const RESTORE_EXAMPLES: &str = "Examples:
  tidelog backup create --to backups --cluster 127.0.0.1:7101
  tidelog restore --from backups --log default --as copy --cluster 127.0.0.1:7101
  tidelog restore --from backups --log default --as earlier --until 10min --cluster 127.0.0.1:7101

Without --log, all logs and keys are restored, and the cluster must be new. All files are verified before anything \
changes. The same command continues a restore that was interrupted.";

/// The most logs or faults that the text names for one backup.
const NAMED_MAX: usize = 10;

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Copy the logs, cursors, keys and states of a running cluster to a directory or to S3
    #[command(after_help = CREATE_EXAMPLES)]
    Create(CreateArgs),
    /// List the backups in a destination
    #[command(after_help = LIST_EXAMPLES)]
    List(FromArgs),
    /// Read every byte of the backups in a destination, and name the files that are missing or damaged
    #[command(after_help = VERIFY_EXAMPLES)]
    Verify {
        #[command(flatten)]
        destination: FromArgs,
        /// Verify only the backup with this number
        #[arg(long, value_name = "N")]
        backup: Option<u64>,
    },
}

#[derive(clap::Args, Debug)]
pub(crate) struct CreateArgs {
    /// The destination of the backups: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "DESTINATION")]
    to: String,
    /// Read at most this many bytes in a second
    #[arg(long, value_name = "B|none", default_value = "none", value_parser = flag::bytes_limit)]
    rate: Limit<u64>,
    /// Leave these logs out, such as one with a partition that is not served
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    skip: Vec<String>,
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
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    destination: FromArgs,
    /// The number of the backup. The default is the newest
    #[arg(long, value_name = "N")]
    backup: Option<u64>,
    /// Restore only this log, and no keys. The cluster may have other logs
    #[arg(long, value_name = "NAME")]
    log: Option<LogName>,
    /// Give that log another name
    #[arg(long = "as", value_name = "NEW", requires = "log")]
    new_name: Option<LogName>,
    /// Leave out the records after this time: `2026-03-01T12:00:00Z`, or a time ago (`10min`). Keys are not rewound
    #[arg(long, value_name = "TIME", value_parser = flag::time)]
    until: Option<ReplicatedMs>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(clap::Args, Debug)]
struct ClientArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Time for each request to the cluster, retries included
    #[arg(long, value_name = "D", default_value = "30s", value_parser = flag::positive_duration)]
    timeout: Duration,
}

impl ClientArgs {
    fn connect(&self) -> Result<Client, Failure> {
        Client::connect(self.cluster.options()?.timeout(self.timeout)).map_err(Failure::failed)
    }
}

const REPEAT: &str = "run the same command again: it goes on where it has stopped";

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let failure = Failure::failed(&error);
        match error {
            Error::Store { destination, .. } if destination.starts_with("s3://") => failure.advise(
                "check the bucket, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT. An endpoint without TLS needs AWS_ALLOW_HTTP=true",
            ),
            Error::Store { .. } => failure.advise("check the path, its permissions and its free space"),
            Error::Damaged { .. } => failure.advise("`tidelog backup verify` shows which backups are whole"),
            Error::Refused(_) => failure,
            _ if matches!(error.refusal(), Some(RequestError::Invalid { .. })) => failure,
            Error::Cluster { .. } => failure.advise(REPEAT),
        }
    }
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Create(args) => create(&args),
        Command::List(destination) => list(&destination),
        Command::Verify { destination, backup } => verify(&destination, backup),
    }
}

fn create(args: &CreateArgs) -> Result<Exit, Failure> {
    let (client, store) = (args.client.connect()?, Store::open(&args.to, true)?);
    let now = u64::try_from(clock::wall().as_millis()).unwrap_or(u64::MAX);
    let rate = args.rate.0.and_then(NonZeroU64::new);
    let created =
        block_on(tidelog_backup::create(&client, &store, now, rate, &args.skip, &CopyProgress::new()))
            .map_err(|error| match error {
                Error::Cluster { .. } if !matches!(error.refusal(), Some(RequestError::Invalid { .. })) => {
                    Failure::failed(&error)
                        .advise(format!("{REPEAT}. --skip leaves out a log that stays unreadable"))
                }
                _ => error.into(),
            })?;
    for log in args.skip.iter().filter(|log| !created.left_out.contains(log)) {
        crate::logging::say(&format!(
            "warning: --skip {log} has no effect, because the cluster has no such log"
        ));
    }
    for log in &created.left_out {
        let why = if args.skip.contains(log) { "" } else { ", because it was being deleted or restored" };
        args.output.sum_up(format!("the log {log} is left out{why}"))?;
    }
    let (number, totals, new) = (created.summary.backup, totals(&created.summary), about(created.new_bytes));
    args.output
        .print(&created, format!("backup {number} is in {}: {totals}, of which {new} are new", args.to))?;
    Ok(Exit::Done)
}

fn totals(summary: &Summary) -> String {
    format!(
        "{}, {}, {}",
        count(summary.logs.len() as u64, "log"),
        count(summary.records, "record"),
        about(summary.bytes)
    )
}

/// The first items of a list, and the number of the others.
fn abbreviate(items: &[String], separator: &str) -> String {
    let more =
        items.len().checked_sub(NAMED_MAX).filter(|more| *more > 0).map(|more| format!("and {more} more"));
    Vec::from_iter(items.iter().take(NAMED_MAX).cloned().chain(more)).join(separator)
}

fn list(destination: &FromArgs) -> Result<Exit, Failure> {
    let backups = block_on(tidelog_backup::list(&Store::open(&destination.from, false)?))?;
    for summary @ Summary { backup, cluster, cluster_name, began_ms, logs, .. } in backups.iter().flatten() {
        let (began, totals, logs) = (iso_time(*began_ms), totals(summary), abbreviate(logs, ", "));
        destination.output.print(
            summary,
            format!(
                "backup {backup} of cluster {cluster_name:?} ({cluster}), begun at {began}: {totals} ({logs})"
            ),
        )?;
    }
    destination.output.sum_up(format!(
        "{} has {}",
        destination.from,
        count(backups.len() as u64, "backup")
    ))?;
    backups.into_iter().find_map(Result::err).map_or(Ok(Exit::Done), |error| Err(error.into()))
}

fn verify(destination: &FromArgs, backup: Option<u64>) -> Result<Exit, Failure> {
    let verdicts = block_on(tidelog_backup::verify(
        &Store::open(&destination.from, false)?,
        backup,
        &CopyProgress::new(),
    ))?;
    for verdict in &verdicts {
        let words = match &verdict.faults[..] {
            [] => "is whole".into(),
            faults => format!("is damaged:\n  {}", abbreviate(faults, "\n  ")),
        };
        destination.output.print(verdict, format!("backup {} {words}", verdict.backup))?;
    }
    match verdicts.iter().filter(|verdict| !verdict.faults.is_empty()).count() as u64 {
        0 => Ok(Exit::Done),
        damaged => Err(Failure::failed(format!("{} cannot be restored in full", count(damaged, "backup")))
            .advise("delete the damaged files, and run `tidelog backup create`: it copies the records again that the cluster still has")),
    }
}

pub(crate) fn restore(args: RestoreArgs) -> Result<Exit, Failure> {
    let (client, store) = (args.client.connect()?, Store::open(&args.destination.from, false)?);
    let log = args.log.map(|log| (log.to_string(), args.new_name.unwrap_or(log).into()));
    let selection = Selection { backup: args.backup, log, until: args.until };
    let restored = block_on(tidelog_backup::restore(&client, &store, &selection, &CopyProgress::new()))?;
    if restored.was_restored {
        let words = format!(
            "backup {} was restored here before: no record and no key was written again",
            restored.backup
        );
        args.destination.output.print(&restored, words)?;
        return Ok(Exit::Done);
    }
    for log in &restored.logs {
        let (name, records, replicas) =
            (&log.name, count(log.records, "record"), count(log.replicas.into(), "replica"));
        let advice =
            format!("; its retention is suspended until `tidelog log alter {name} --resume-retention`");
        let advice = if log.retention_suspended { &advice } else { "" };
        args.destination.output.sum_up(format!("{name}: {records}, {replicas}{advice}"))?;
    }
    let (logs, keys) = (count(restored.logs.len() as u64, "log"), count(restored.keys, "key"));
    args.destination
        .output
        .print(&restored, format!("backup {} is restored: {logs}, {keys}", restored.backup))?;
    Ok(Exit::Done)
}
