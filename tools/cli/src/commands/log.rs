//! `tidelog log`: creates, changes, describes, trims, seals and deletes logs.

mod topic_configs;

use super::CommonArgs;
use super::confirmation::{Confirmation, DestructiveArgs};
use super::cursor::CursorLine;
use super::fence::{AuthorityArgs, failure_with_hint, is_held_for_backup};
use super::lookup::{CORE_TIMEOUT, NamedPartition, look_up_partition, open_log};
use crate::failure::{Exit, Failure, allow_closed_stdout};
use crate::flag::{self, Limit};
use crate::output::{JsonId, count, escaped, human_size};
use serde::Serialize;
use std::num::NonZeroU64;
use std::time::Duration;
use tidelog::logs::{LogChange, LogInfo};
use tidelog::writes::Authority;
use tidelog::{Cluster, Error, Log, LogOptions, Pending};
use tidelog_kafka::ConfigEdit;
use tidelog_metadata::{Command as CoreCommand, LogRejection, Properties};
use tidelog_types::limits::{PARTITIONS_MAX, PAYLOAD_BYTES_MAX, VOTERS_MAX};
use tidelog_types::{CursorName, LogId, LogName, LogSettings, Offset, OffsetAndEpoch, Suspended};
use topic_configs::{TopicConfigArgs, combine, warn_of_missing_bucket};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog log create orders --partitions 4 --cluster 127.0.0.1:7101
  tidelog log describe orders --cluster 127.0.0.1:7101

A log is like a Kafka topic: it has one or more partitions, and each partition is a replicated sequence of records \
with its own offsets. A new cluster has one log, named \"default\", which commands use unless you name another.

Write to a log with `tidelog append NAME`, and read it with `tidelog read NAME` or `tidelog tail NAME`.";
const CREATE_EXAMPLES: &str = "Examples:
  tidelog log create region-7 --cluster 127.0.0.1:7101
  tidelog log create clicks --partitions 8 --retention-age 7d --cluster 127.0.0.1:7101
  tidelog log create profiles --partitions 6 --config cleanup.policy=compact --cluster 127.0.0.1:7101
  tidelog log create history -c remote.storage.enable=true -c local.retention.ms=3600000 --cluster 127.0.0.1:7101

By default, a log retains its records until you remove them with `tidelog log trim`. Size limits apply to each \
partition separately, and count the data as it is stored. If the log already exists, the command \
shows its settings and does not change them: use `tidelog log alter` for that. It fails only if the log has fewer \
partitions than you ask for.

Next, write records with `tidelog append NAME`, and read them with `tidelog read NAME`.";
const ALTER_EXAMPLES: &str = "Examples:
  tidelog log create visits --cluster 127.0.0.1:7101
  tidelog log alter visits --retention-age 1d --quota 100GB --cluster 127.0.0.1:7101
  tidelog log alter visits --retention-age none --quota none --cluster 127.0.0.1:7101
  tidelog log alter visits --config cleanup.policy=compact --dry-run --cluster 127.0.0.1:7101

Settings that you do not pass keep their values, and `none` removes a limit. The command returns when every \
partition has committed the new settings. Replicas are added or removed in the background.

Adding partitions maps some routing keys to the new partitions, but the existing records of those keys are not \
moved. A log with a state machine therefore needs --force. A new partition gets the cursors (named offsets) that \
exist in all other partitions.";
const LIST_EXAMPLES: &str = "Example:
  tidelog log list --cluster 127.0.0.1:7101 --output json";
const DESCRIBE_EXAMPLES: &str = "Example:
  tidelog log describe default --cluster 127.0.0.1:7101 --output json

A partition's offsets are shown as START..END, where START is the offset of its first record and END is the offset \
that the next record will get. Exits with 1 if a partition does not respond.";
const TRIM_EXAMPLES: &str = "Examples:
  tidelog log create region-7 --cluster 127.0.0.1:7101
  seq 2000 | tidelog append region-7 --cluster 127.0.0.1:7101
  tidelog log trim region-7 --before 1000 --cluster 127.0.0.1:7101

The records before the offset are permanently removed from all replicas. The trim is rejected if the offset is past \
the end of the partition, or past a cursor (a named offset that protects the records at and after it; see `tidelog \
cursor list`).

If the log requires fencing tokens, or a client has acquired the partition's exclusive writer, pass --fence or \
--force. When an admin passes --force, the trim also removes records that are being retained for a backup.";
const SEAL_EXAMPLES: &str = "Examples:
  tidelog log create region-7 --cluster 127.0.0.1:7101
  tidelog log seal region-7 --dry-run --cluster 127.0.0.1:7101
  tidelog log seal region-7 --cluster 127.0.0.1:7101

Sealing cannot be undone. A sealed log rejects all appends, but it can still be read, trimmed and deleted. If the \
log requires fencing tokens, or a client has acquired the partition's exclusive writer, pass --fence or --force.

The command first prevents new partitions from being added, which requires a quorum of the consistent core. It then \
seals each partition separately. If a partition does not respond, \
the others are still sealed and the command exits with 1; run it again to finish.";
const DELETE_EXAMPLES: &str = "Examples:
  tidelog log create region-7 --cluster 127.0.0.1:7101
  tidelog log delete region-7 --cluster 127.0.0.1:7101

All records of the log are permanently removed. If a partition has no leader, the command reports that partition, \
and the deletion continues by itself once a leader is elected.";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Create a log
    #[command(after_help = CREATE_EXAMPLES)]
    Create(SettingsArgs),
    /// Change a log's settings, or its number of partitions or replicas
    #[command(after_help = ALTER_EXAMPLES)]
    Alter(AlterArgs),
    /// List the logs and their settings
    #[command(after_help = LIST_EXAMPLES)]
    List(CommonArgs),
    /// Show a log's settings, and the offsets, size, leader and cursors of each partition
    #[command(after_help = DESCRIBE_EXAMPLES)]
    Describe(NameArgs),
    /// Remove the records before an offset from a partition
    #[command(after_help = TRIM_EXAMPLES)]
    Trim(TrimArgs),
    /// Seal a log, so that it accepts no more records
    #[command(after_help = SEAL_EXAMPLES)]
    Seal(SealArgs),
    /// Delete a log with all its records
    #[command(after_help = DELETE_EXAMPLES)]
    Delete(DeleteArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct NameArgs {
    /// Name of the log
    #[arg(value_name = "NAME")]
    name: LogName,
    #[command(flatten)]
    common: CommonArgs,
}

impl NameArgs {
    /// Returns a function that turns an error into the failure "cannot VERB the log NAME".
    fn failure_to(&self, verb: &'static str) -> impl Fn(Error) -> Failure {
        move |error| Failure::failed(format!("cannot {verb} the log {}: {error}", self.name))
    }

    fn open(&self) -> Result<Log, Failure> {
        open_log(&self.common.connect()?, &self.name, self.common.timeout).map_err(self.failure_to("open"))
    }
}

#[derive(clap::Args, Debug)]
pub(crate) struct SettingsArgs {
    #[command(flatten)]
    log: NameArgs,
    /// Number of partitions. It can be increased later, but never decreased. Default for a new log: 1
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=PARTITIONS_MAX as i64))]
    partitions: Option<u32>,
    /// Number of replicas of each partition (the replication factor). Default for a new log: 3, or the cluster's
    /// initial replication factor if that is higher, but at most one for each host
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=VOTERS_MAX as i64))]
    replicas: Option<u32>,
    #[command(flatten)]
    topic_configs: TopicConfigArgs,
    /// Remove records that are older than this, such as 12h or 7d. Default for a new log: none
    #[arg(long, value_name = "DURATION|none", value_parser = flag::duration_limit)]
    retention_age: Option<Limit<Duration>>,
    /// Remove the oldest records of a partition when it exceeds this size, such as 10GiB. Default for a new log: none
    #[arg(long, value_name = "SIZE|none", value_parser = flag::bytes_limit)]
    retention_bytes: Option<Limit<u64>>,
    /// Remove records once a snapshot of the application's state machine covers them. This cannot be combined with
    /// --retention-age
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    until_snapshotted: Option<bool>,
    /// Reject appends to a partition that has reached this size, such as 100GiB. Default for a new log: none
    #[arg(long, value_name = "SIZE|none", value_parser = flag::bytes_limit, help_heading = "Advanced")]
    quota: Option<Limit<u64>>,
    /// Reject records that are larger than this. The maximum, and the default for a new log, is 2MiB
    #[arg(long, value_name = "SIZE", value_parser = record_bytes, help_heading = "Advanced")]
    record_bytes_max: Option<u32>,
    /// Reject appends, trims and seals that have no fencing token (--fence)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", help_heading = "Advanced")]
    require_fence: Option<bool>,
    /// Do not trim or expire records until a backup has copied them. This sets the cursor tidelog-next-backup in each
    /// partition, and each backup advances it
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    wait_for_backup: Option<bool>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct AlterArgs {
    #[command(flatten)]
    settings: SettingsArgs,
    /// Give a topic config Kafka's default value again, which for retention.ms is 7 days. The flag can be repeated
    #[arg(long, value_name = "KEY")]
    reset_config: Vec<String>,
    /// Show the settings that the log would have, and change nothing. The cluster may still reject the change, for
    /// example if it has too few nodes
    #[arg(long)]
    dry_run: bool,
    /// Resume retention after a restore or a recovery has suspended it. Records that have expired in the meantime are
    /// removed at once
    #[arg(long, help_heading = "Advanced")]
    resume_retention: bool,
    /// Add partitions even if the log has a state machine. The keys that then map to the new partitions find empty
    /// states there, and the change cannot be undone
    #[arg(long, requires = "partitions", help_heading = "Advanced")]
    force: bool,
}

/// Parses the value of `--record-bytes-max`.
fn record_bytes(text: &str) -> Result<u32, String> {
    let bytes =
        u32::try_from(flag::bytes(text)?).ok().filter(|bytes| (1..=PAYLOAD_BYTES_MAX as u32).contains(bytes));
    bytes.ok_or_else(|| "the maximum record size must be from 1 byte to 2MiB".into())
}

/// Calls a builder's setter if the corresponding flag was given.
fn set_if_given<B, T>(builder: B, flag: Option<T>, set: fn(B, T) -> B) -> B {
    flag.into_iter().fold(builder, set)
}

impl SettingsArgs {
    fn options(&self) -> LogOptions {
        let mut options = match self.until_snapshotted {
            Some(true) => LogOptions::until_snapshotted(),
            _ => LogOptions::until_trimmed(),
        };
        options = set_if_given(options, self.partitions, LogOptions::partitions);
        options = set_if_given(options, self.replicas, LogOptions::replicas);
        options =
            set_if_given(options, self.retention_age.and_then(|limit| limit.0), LogOptions::retention_age);
        options = set_if_given(
            options,
            self.retention_bytes.and_then(|limit| limit.0),
            LogOptions::retention_bytes,
        );
        options = set_if_given(options, self.quota.and_then(|limit| limit.0), LogOptions::quota);
        options = set_if_given(options, self.record_bytes_max, LogOptions::record_bytes_max);
        set_if_given(options, self.require_fence, LogOptions::require_fence)
    }

    fn backup_note(&self) -> &'static str {
        match self.wait_for_backup {
            Some(true) => "; trims wait for the next backup",
            Some(false) => "; trims do not wait for a backup",
            None => "",
        }
    }

    /// Implements `--wait-for-backup` by setting or deleting the cursor `NEXT_BACKUP` in each partition. An existing
    /// cursor is not moved.
    fn apply_wait_for_backup(&self, log: &Log) -> Result<(), Failure> {
        let Some(should_wait) = self.wait_for_backup else { return Ok(()) };
        let name = CursorName::NEXT_BACKUP;
        let to_failure = self.log.failure_to("apply --wait-for-backup to");
        for (number, description) in log.describe().wait().map_err(&to_failure)? {
            let partition = log.partition(number);
            let description = description.map_err(&to_failure)?;
            let has_cursor = description.cursors.iter().any(|cursor| cursor.name.as_str() == name);
            match (has_cursor, should_wait) {
                (false, true) => {
                    partition.set_cursor(name, description.bounds.start).wait().map_err(&to_failure)?
                }
                (true, false) => {
                    partition.delete_cursor_with(Authority::Force, name).wait().map_err(&to_failure)?
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn change(&self) -> LogChange {
        let mut change = set_if_given(LogChange::new(), self.partitions, LogChange::partitions);
        change = set_if_given(change, self.replicas, LogChange::replicas);
        change = set_if_given(change, self.retention_age.map(|limit| limit.0), LogChange::retention_age);
        change = set_if_given(change, self.retention_bytes.map(|limit| limit.0), LogChange::retention_bytes);
        change = set_if_given(change, self.quota.map(|limit| limit.0), LogChange::quota);
        change = set_if_given(change, self.record_bytes_max.map(Some), LogChange::record_bytes_max);
        change = set_if_given(change, self.until_snapshotted, LogChange::until_snapshotted);
        set_if_given(change, self.require_fence, LogChange::require_fence)
    }
}

#[derive(clap::Args, Debug)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    log: NameArgs,
    /// Delete the log without waiting for its partitions. Use this only if a partition has permanently lost its quorum.
    /// Afterwards, do not restart an offline node unless it can reach the others: it serves the deleted log until it
    /// learns of the deletion, and records that it acknowledges in the meantime are lost
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    removal: RemovalArgs,
}

// The flags of the commands that remove records.
#[derive(clap::Args, Debug)]
struct RemovalArgs {
    /// Allow the command on an internal log, such as __consumer_offsets
    #[arg(long)]
    internal: bool,
    #[command(flatten)]
    destructive: DestructiveArgs,
}

impl RemovalArgs {
    fn begin<'a>(&self, log: &'a NameArgs) -> Result<Confirmation<'a>, Failure> {
        if log.name.as_str() == LogName::GROUPS && !self.internal {
            let reason = format!(
                "log \"{}\" is internal: it stores the offsets of all Kafka consumer groups",
                log.name
            );
            return Err(Failure::usage(reason).advise("pass --internal if you really want to discard them"));
        }
        self.destructive.begin(&log.common.cluster)
    }
}

#[derive(clap::Args, Debug)]
pub(crate) struct TrimArgs {
    #[command(flatten)]
    log: NameArgs,
    /// Number of the partition to trim, counted from 0. Required if the log has several partitions
    #[arg(long, value_name = "PARTITION")]
    partition: Option<u64>,
    /// Remove the records before this offset, and retain the record at it. Add @EPOCH, the recovery epoch in which you
    /// read the offset, to have the request rejected if a disaster recovery has since replaced
    /// records before it
    #[arg(long, value_name = "OFFSET[@EPOCH]", value_parser = flag::offset_and_epoch)]
    before: OffsetAndEpoch,
    #[command(flatten)]
    authority: AuthorityArgs,
    #[command(flatten)]
    removal: RemovalArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct SealArgs {
    #[command(flatten)]
    log: NameArgs,
    #[command(flatten)]
    authority: AuthorityArgs,
    /// Show where each partition would end, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// The JSON form of a log.
#[derive(Serialize)]
struct LogLine<'a> {
    name: &'a str,
    id: String,
    state: String,
    partition_count: u32,
    settings: Settings,
    #[serde(skip_serializing_if = "Properties::is_empty")]
    properties: &'a Properties,
    /// Whether the log is compacted by key. The JSON output shows that among the properties.
    #[serde(skip)]
    is_compacted: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    dry_run: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    partitions: Vec<PartitionLine>,
}

#[derive(Serialize)]
struct Settings {
    replicas: u32,
    #[serde(flatten)]
    enforced: LogSettings,
}

#[derive(Serialize)]
struct PartitionLine {
    partition: u32,
    /// The id by which `tidelog status --partitions` and the operator commands refer to the partition.
    id: u64,
    #[serde(flatten)]
    state: Option<PartitionState>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

#[derive(Serialize)]
struct PartitionState {
    start: u64,
    end: u64,
    /// Increases when a disaster recovery may have replaced records, so that an offset can be qualified with it.
    recovery_epoch: u64,
    sealed: bool,
    /// The size of the records on the nodes' disks.
    bytes: u64,
    /// The first record that is on the nodes' disks. The records before it are in the cluster's bucket.
    local_start: u64,
    archived_bytes: u64,
    leader: u64,
    /// The fencing token of the partition's exclusive writer, if one has been acquired.
    writer_token: Option<JsonId>,
    cursors: Vec<CursorLine>,
}

impl LogLine<'_> {
    fn of(info: &LogInfo) -> LogLine<'_> {
        LogLine {
            name: info.name.as_ref(),
            id: info.id.to_string(),
            state: format!("{:?}", info.state).to_lowercase(),
            partition_count: info.partitions.len(),
            settings: Settings { replicas: info.replicas, enforced: info.settings },
            properties: &info.properties,
            is_compacted: info.is_compacted(),
            dry_run: false,
            partitions: Vec::new(),
        }
    }

    fn describe(&self) -> String {
        let partitions = count(self.partition_count.into(), "partition");
        let replicas = count(self.settings.replicas.into(), "replica");
        format!("{}: {partitions}, {replicas}, {}", self.name, self.settings_text())
    }

    fn settings_text(&self) -> String {
        let compact = if self.is_compacted { ", compacted by key" } else { "" };
        let deleting = if self.state == "deleting" { ", being deleted" } else { "" };
        format!("{}{compact}{deleting}", describe_settings(&self.settings.enforced))
    }

    /// Returns one line, which begins with a line break, for each topic config that is stored as a property.
    fn configs_text(&self) -> String {
        let configs = self.properties.iter().filter(|(name, _)| *name != LogInfo::TOPIC_ID);
        configs
            .map(|(name, value)| format!("\n  {}", escaped(format!("{name}={value}").as_bytes())))
            .collect()
    }
}

/// Describes the settings that the partitions of a log enforce.
pub(crate) fn describe_settings(settings: &LogSettings) -> String {
    let size = |bytes: NonZeroU64| human_size(bytes.get());
    let age = settings
        .retention_age_ms
        .map(|ms| tidelog::config::unit::format_duration(Duration::from_millis(ms.get())));
    let snapshot = settings.until_snapshotted.then(|| "until snapshotted".to_owned());
    let retention_limits: Vec<String> =
        age.or(snapshot).into_iter().chain(settings.retention_bytes.map(size)).collect();
    let record_bytes_max = settings.record_bytes_max;
    let parts = [
        Some(if retention_limits.is_empty() {
            "kept until trimmed".into()
        } else {
            format!("retention {}", retention_limits.join(" or "))
        }),
        (settings.suspended == Suspended::Retention).then(|| "retention suspended".into()),
        settings.is_restoring().then(|| "being restored".into()),
        settings.quota_bytes.map(|quota| format!("quota {}", size(quota))),
        ((record_bytes_max as usize) < PAYLOAD_BYTES_MAX)
            .then(|| format!("records up to {}", human_size(record_bytes_max.into()))),
        settings.require_fence.then(|| "fencing token required".into()),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

impl PartitionLine {
    fn describe(&self) -> String {
        let Some(state) = &self.state else {
            return format!(
                "partition {} (id {}): {}",
                self.partition,
                self.id,
                self.error.as_deref().unwrap_or_default()
            );
        };
        let PartitionState { start, end, leader, .. } = state;
        let mut text = format!(
            "partition {} (id {}): offsets {start}..{end}, {}, led by node {leader}",
            self.partition,
            self.id,
            human_size(state.bytes)
        );
        text.extend((state.local_start > *start).then(|| {
            format!(
                ", offsets {start}..{} archived ({} more)",
                state.local_start,
                human_size(state.archived_bytes)
            )
        }));
        text.extend(state.sealed.then_some(", sealed"));
        text.extend(state.writer_token.map(|JsonId(token)| format!(", writer's fencing token {token}")));
        text.extend(state.cursors.iter().map(|cursor| format!("\n  {}", cursor.describe())));
        text
    }
}

/// Describes each partition of a log. A partition that does not respond gets an error line, so that it does not hide
/// the others.
fn describe_partitions(log: &Log) -> Result<Vec<PartitionLine>, Error> {
    let lines = log.describe().wait()?.into_iter().map(|(number, result)| {
        let state = result.as_ref().ok().map(|description| PartitionState {
            start: description.bounds.start.get(),
            end: description.bounds.end.get(),
            recovery_epoch: description.bounds.recovery_epoch.get(),
            sealed: description.bounds.sealed,
            bytes: description.bytes,
            local_start: description.archived.map_or(description.bounds.start, |archived| archived.end).get(),
            archived_bytes: description.archived.map_or(0, |archived| archived.bytes),
            leader: description.leader.get(),
            writer_token: description.writer_token.map(JsonId),
            cursors: description.cursors.iter().map(CursorLine::of).collect(),
        });
        let error = result.err().map(|error| error.to_string());
        PartitionLine { partition: number, id: log.partition(number).id().get(), state, error }
    });
    Ok(lines.collect())
}

/// Describes what deleting a log discards. A log without a quorum can be deleted too, so this does not wait long for
/// the counts. Fails if the log is known not to exist.
fn describe_deletion(cluster: &Cluster, name: &LogName) -> Result<String, Error> {
    let log = cluster.clone().within(CORE_TIMEOUT).open_log(name.as_str()).wait();
    let partitions = log.and_then(|log| describe_partitions(&log));
    let states = partitions.as_ref().ok().and_then(|partitions| {
        partitions.iter().map(|partition| partition.state.as_ref()).collect::<Option<Vec<_>>>()
    });
    let contents = match (states, &partitions) {
        (Some(states), _) => format!(
            " with its {} ({}) in {}",
            count(states.iter().map(|state| state.end - state.start).sum(), "record"),
            human_size(states.iter().map(|state| state.bytes + state.archived_bytes).sum()),
            count(states.len() as u64, "partition"),
        ),
        // A log that is being deleted cannot be opened, but is still listed.
        (None, Err(error @ Error::NoSuchLog { .. })) => match cluster.list_logs().wait() {
            Ok(logs) if logs.iter().all(|log| log.name != name.as_str()) => return Err(error.clone()),
            _ => ", whose deletion has already begun".into(),
        },
        (None, _) => " with all its records".into(),
    };
    Ok(format!("permanently delete log \"{name}\"{contents}"))
}

/// Describes what trimming a partition up to `before` discards.
fn describe_trim(target: &NamedPartition, before: Offset) -> String {
    let records = match target.partition.describe().wait_timeout(CORE_TIMEOUT) {
        Ok(description) if before <= description.bounds.end => {
            count(before.get().saturating_sub(description.bounds.start.get()), "record")
        }
        _ => "all records".into(),
    };
    format!("permanently remove {records} below offset {before} from {target}")
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    allow_closed_stdout(match command {
        Command::Create(args) => create(&args),
        Command::Alter(args) => alter(&args),
        Command::List(args) => list(&args),
        Command::Describe(args) => describe(&args),
        Command::Trim(args) => trim(&args),
        Command::Seal(args) => seal(&args),
        Command::Delete(args) => delete(&args),
    })
}

/// The output of `log create`.
#[derive(Serialize)]
struct CreatedLine<'a> {
    #[serde(flatten)]
    log: &'a LogLine<'a>,
    /// Whether the log is new. Otherwise the command's flags were not applied.
    created: bool,
}

fn create(args: &SettingsArgs) -> Result<Exit, Failure> {
    let NameArgs { name, common } = &args.log;
    let edit = args.topic_configs.edit(name, &[])?;
    let topic = edit.map(|edit| combine(None, &args.change(), &edit)).transpose()?;
    let cluster = common.connect()?;
    let mut is_new_topic = false;
    if let Some((spec, properties)) = topic {
        let log = LogId(cluster.backend().clock().unique_id());
        let placement_nodes = Default::default();
        let command =
            CoreCommand::CreateTopic { log, name: name.to_string(), spec, placement_nodes, properties };
        is_new_topic = match execute(&cluster, command) {
            Ok(()) => true,
            Err(Error::Log(LogRejection::Exists { .. })) => false,
            Err(error) => return Err(args.log.failure_to("create")(error)),
        };
    }
    let log = match is_new_topic {
        true => cluster.open_log(name.as_str()),
        false => cluster.create_log(name.as_str(), args.options()),
    };
    let log = log.wait().map_err(args.log.failure_to("create"))?;
    warn_of_missing_bucket(&cluster, log.info());
    args.apply_wait_for_backup(&log)?;
    let line = LogLine::of(log.info());
    let is_new = is_new_topic || log.is_new();
    let outcome = if is_new { "created" } else { "already exists, and keeps these settings:" };
    common.print(&CreatedLine { log: &line, created: is_new }, || {
        format!("{outcome} {}{}{}", line.describe(), args.backup_note(), line.configs_text())
    })?;
    Ok(Exit::Success)
}

/// Executes a command that the library's handles have no method for, and waits until the log's partitions enforce it.
fn execute(cluster: &Cluster, command: CoreCommand) -> Result<(), Error> {
    let cluster = cluster.clone();
    Pending::from_future(async move { cluster.execute_log_command(command).await.map(drop) }).wait()
}

fn alter(alter_args: &AlterArgs) -> Result<Exit, Failure> {
    let AlterArgs { settings: args, reset_config, dry_run, resume_retention, force } = alter_args;
    let change = if *resume_retention { args.change().resume_retention() } else { args.change() };
    let change = if *force { change.force() } else { change };
    let NameArgs { name, common } = &args.log;
    let edit = args.topic_configs.edit(name, reset_config)?;
    if change == LogChange::new() && edit.is_none() && args.wait_for_backup.is_none() {
        return Err(Failure::usage("nothing to change: pass a setting, such as --retention-age 24h"));
    }
    let cluster = common.connect()?;
    let to_failure = args.log.failure_to("alter");
    if *dry_run || edit.is_some() {
        let log = cluster.open_log(name.as_str()).wait().map_err(&to_failure)?;
        let (altered, partition_count) = preview(log.info(), &change, &edit.unwrap_or_default())?;
        let checked_cluster = cluster.clone();
        let info = log.info().clone();
        let properties = altered.properties.clone();
        let check = async move { Ok(ConfigEdit::check_change(&checked_cluster, &info, &properties).await) };
        Pending::from_future(check).wait().map_err(&to_failure)?.map_err(Failure::failed)?;
        if *dry_run {
            warn_of_missing_bucket(&cluster, &altered);
            let line = LogLine { partition_count, dry_run: true, ..LogLine::of(&altered) };
            let text = || {
                format!(
                    "dry run: would alter {}{}{}",
                    line.describe(),
                    args.backup_note(),
                    line.configs_text()
                )
            };
            return common.print(&line, text).map(|()| Exit::Success);
        }
        // The topic configs come first, because the cleanup policy decides whether a retention is allowed.
        let LogInfo { id, version, settings, properties, .. } = altered;
        let command = CoreCommand::AlterTopic { log: id, expected: version, settings, properties };
        execute(&cluster, command).map_err(&to_failure)?;
    }
    let log = cluster.alter_log(name.as_str(), change).wait().map_err(&to_failure)?;
    warn_of_missing_bucket(&cluster, log.info());
    args.apply_wait_for_backup(&log)?;
    let line = LogLine::of(log.info());
    common.print(&line, || {
        format!("altered {}{}{}", line.describe(), args.backup_note(), line.configs_text())
    })?;
    Ok(Exit::Success)
}

/// Returns a log as it would be after `log alter`, and its number of partitions.
fn preview(log: &LogInfo, change: &LogChange, edit: &ConfigEdit) -> Result<(LogInfo, u32), Failure> {
    let (spec, properties) = combine(Some(log), change, edit)?;
    if spec.partitions < log.partitions.len() {
        let partitions = count(log.partitions.len().into(), "partition");
        return Err(Failure::failed(format!(
            "the log {} has {partitions}, and none can be removed",
            log.name
        )));
    }
    let replicas = spec.replicas.unwrap_or(log.replicas);
    Ok((LogInfo { settings: spec.settings, replicas, properties, ..log.clone() }, spec.partitions))
}

fn list(args: &CommonArgs) -> Result<Exit, Failure> {
    let logs = args.connect()?.list_logs().wait();
    let logs = logs.map_err(|error| Failure::failed(format!("cannot list the logs: {error}")))?;
    let lines = Vec::from_iter(logs.iter().map(LogLine::of));
    args.output.print_table(&["log", "partitions", "replicas", "settings"], &lines, |line| {
        let [partitions, replicas] =
            [line.partition_count, line.settings.replicas].map(|count| count.to_string());
        vec![line.name.into(), partitions, replicas, line.settings_text()]
    })?;
    Ok(Exit::Success)
}

fn describe(args: &NameArgs) -> Result<Exit, Failure> {
    let log = args.open()?;
    let partitions = describe_partitions(&log).map_err(args.failure_to("describe"))?;
    let line = LogLine { partitions, ..LogLine::of(log.info()) };
    args.common.print(&line, || {
        let header = [line.describe() + &line.configs_text(), format!("id {}", line.id)];
        header
            .into_iter()
            .chain(line.partitions.iter().map(PartitionLine::describe))
            .collect::<Vec<_>>()
            .join("\n")
    })?;
    if line.partitions.iter().any(|partition| partition.error.is_some()) {
        return Ok(Exit::Failed);
    }
    Ok(Exit::Success)
}

fn trim(args: &TrimArgs) -> Result<Exit, Failure> {
    let confirmation = args.removal.begin(&args.log)?;
    let log = args.log.open()?;
    let name = &args.log.name;
    if args.partition.is_none() && log.partition_count() > 1 {
        let reason =
            format!("the log {name} has {} partitions, each with its own offsets", log.partition_count());
        return Err(Failure::usage(reason).advise("select one with --partition"));
    }
    let common = &args.log.common;
    let target =
        look_up_partition(&common.connect()?, &log, name, args.partition.unwrap_or(0), common.timeout)?;
    let authority = args.authority.resolve(common)?;
    if !confirmation.should_proceed(&describe_trim(&target, args.before.offset), common.output)? {
        return Ok(Exit::Success);
    }
    let trim_by =
        |authority| target.partition.trim_with(authority, args.before).wait().map(|bounds| bounds.start);
    // A forced trim still stops at a backup's cursor. Only an admin may pass that cursor, so retry as an admin.
    let start = match trim_by(authority) {
        Err(error) if authority == Authority::Force && is_held_for_backup(&error) => {
            trim_by(Authority::Admin).inspect(|_| {
                crate::logging::eprint_line(
                    "warning: the trim removed records that were being retained for a backup",
                )
            })
        }
        result => result,
    };
    let start = start.map_err(|error| failure_with_hint(format!("cannot trim {target}"), &error))?;
    let json = serde_json::json!({ "log": name, "partition": target.number, "start": start });
    args.log.common.print(&json, || format!("{target} begins at offset {start}"))?;
    Ok(Exit::Success)
}

/// Seals a log, and reports each partition.
fn seal(SealArgs { log: args, authority, dry_run }: &SealArgs) -> Result<Exit, Failure> {
    if *dry_run {
        return preview_seal(args);
    }
    let name = &args.name;
    let mut sealed_count = 0;
    let mut failures = Vec::new();
    let authority = authority.resolve(&args.common)?;
    let results = args.open()?.seal_with(authority).wait();
    for (number, result) in
        results.map_err(|error| failure_with_hint(format!("cannot seal the log {name}"), &error))?
    {
        match result.map(|bounds| bounds.end) {
            Ok(end) => {
                let json = serde_json::json!({ "log": name, "partition": number, "end": end });
                let text = || format!("partition {number} of the log {name} is sealed at offset {end}");
                args.common.print(&json, text)?;
                sealed_count += 1;
            }
            Err(error) => failures.push((number, error)),
        }
    }
    if let [(number, error), others @ ..] = &failures[..] {
        let more = if others.is_empty() { String::new() } else { format!(", and {} more", others.len()) };
        let failure =
            failure_with_hint(format!("cannot seal partition {number} of the log {name}{more}"), error);
        let can_retry = error.retry() != tidelog::Retry::No;
        return Err(if can_retry { failure.advise("run the command again") } else { failure });
    } else if sealed_count > 1 {
        args.common
            .output
            .print_summary(format!("all {sealed_count} partitions of the log {name} are sealed"))?;
    }
    Ok(Exit::Success)
}

fn preview_seal(args: &NameArgs) -> Result<Exit, Failure> {
    let name = &args.name;
    let partitions = args.open()?.describe().wait().and_then(|partitions| partitions.all());
    for (number, description) in partitions.map_err(args.failure_to("describe"))?.iter().enumerate() {
        let end = description.bounds.end;
        let json = serde_json::json!({ "log": name, "partition": number, "end": end, "dry_run": true });
        let verb = if description.bounds.sealed { "is already" } else { "would be" };
        args.common.print(&json, || {
            format!("dry run: partition {number} of the log {name} {verb} sealed at offset {end}")
        })?;
    }
    Ok(Exit::Success)
}

fn delete(DeleteArgs { log: args, force, removal }: &DeleteArgs) -> Result<Exit, Failure> {
    let confirmation = removal.begin(args)?;
    let cluster = args.common.connect()?;
    let action = describe_deletion(&cluster, &args.name).map_err(|error| match error {
        // The error's own hint, to create the log, does not fit here.
        Error::NoSuchLog { name } => {
            Failure::failed(format!("cannot delete the log {name}: it does not exist"))
                .advise("`tidelog log list` shows the existing logs")
        }
        error => args.failure_to("delete")(error),
    })?;
    if !confirmation.should_proceed(&action, args.common.output)? {
        return Ok(Exit::Success);
    }
    let delete_log = if *force { Cluster::delete_log_by_force } else { Cluster::delete_log };
    delete_log(&cluster, args.name.as_str()).wait().map_err(args.failure_to("delete"))?;
    let json = serde_json::json!({ "name": args.name, "state": "deleted" });
    args.common.print(&json, || format!("deleted {}", args.name))?;
    Ok(Exit::Success)
}
