//! Restores a backup into a running cluster.
//!
//! A restore is an ordinary client. It relies on these concepts:
//! - A log that is being restored is *suspended*. It rejects reads and appends, and accepts only *imports*: saved
//!   entries, each at its original offset. To *open* the log is to lift this suspension.
//!
//! The steps are:
//!
//! 1. The cluster is compared with the plan (the logs, files and keys to restore), and [`crate::preflight`] runs the
//!    remaining checks. Nothing has changed up to this point.
//! 2. The restore claims a later recovery epoch at the destination. The consistent core enters that epoch, revoked
//!    clients are locked out, and the logs are created in the suspended state.
//! 3. The catalog learns which partitions have state machines. From then on, backups and trims protect their state.
//! 4. The partitions import their entries and enter the claimed epoch. Their state machines install their
//!    snapshots.
//! 5. The metadata keys, users, quotas and grants are written, and the logs are opened.
//!
//! A restore can be resumed, because the cluster's own state shows how far an earlier call got. Restoring a single log
//! does not touch the core's recovery epoch, keys or accounts.

use crate::epoch_claim::EpochClaim;
use crate::manifest::{RECOVERY_EPOCHS_SKIPPED, SavedCore};
use crate::nodes::ReachableNodes;
use crate::plan::{ImportStep, LogPlan, PartitionPlan, Plan, RestoreOptions, split_into_batches};
use crate::preflight::{CorePreview, NodeSpace, check_clocks, check_files};
use crate::remote::{CORE_SUBJECT, RemotePartition, random, sleep};
use crate::{COPIES_MAX, Error, Progress, REQUESTS_MAX, Result, Store, run_concurrently};
use bytes::Bytes;
use futures_util::future::{OptionFuture, join};
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_client::Client;
use tidelog_client::errors::LogRejection;
use tidelog_client::logs::{LogInfo, LogState};
use tidelog_metadata::{Command, LocalRetention};
use tidelog_protocol::{Bounds, Operation};
use tidelog_types::{
    Authority, LogName, Offset, Offsets, RecordHeader, RecoveryEpoch, ReplicatedMs, Suspended,
};

/// The maximum number of attempts at a command. The client itself does not retry every command whose outcome is
/// unknown.
const ATTEMPTS_MAX: u32 = 4;
/// The interval at which the catalog is polled until it lists the partitions' state machines.
const STATE_MACHINE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of consecutive polls without a newly listed state machine after which the restore fails.
const STATE_MACHINE_POLLS_MAX: u32 = 20;
/// The interval at which a partition is polled until the archive has made room, and the polls in two minutes.
const UPLOAD_POLL_INTERVAL: Duration = Duration::from_millis(100);
const UPLOAD_POLLS_MAX: usize = 1200;

/// The result of a restore, or the plan of a dry run.
#[derive(Clone, Debug, Serialize)]
pub struct RestoreOutcome {
    /// The number of the backup.
    pub backup: u64,
    /// For a point-in-time restore, the earlier backup that provides the start offsets, the cursors and the metadata
    /// keys.
    pub base_backup: Option<u64>,
    /// The restored logs.
    pub logs: Vec<RestoredLog>,
    /// The number of metadata keys.
    pub keys: u64,
    /// The number of clients that have permissions, quotas or a revocation.
    pub accounts: u64,
    /// The number of clients that have a password.
    pub users: u64,
    /// The required and available disk space on each node.
    pub nodes: Vec<NodeSpace>,
    /// Warnings for the operator.
    pub warnings: Vec<String>,
    /// Whether this was a dry run, which changed nothing.
    pub dry_run: bool,
    /// Whether an earlier call had already written all records and keys. Applications may have changed them since.
    pub was_restored: bool,
}

/// A log that was restored.
#[derive(Clone, Debug, Serialize)]
pub struct RestoredLog {
    /// The name under which the log was restored.
    pub name: String,
    /// The number of restored records.
    pub records: u64,
    /// The range of offsets in each partition.
    pub partitions: Vec<Offsets>,
    /// The number of replicas per partition: the same as in the backup, or one per host if the cluster has fewer
    /// hosts.
    pub replicas: u32,
    /// Whether the log has a retention policy, which stays suspended until the operator resumes it.
    pub retention_suspended: bool,
}

/// Restores an entire backup into an empty cluster, or a single log into any cluster.
///
/// # Errors
/// If a check fails, nothing has been changed. After any other error, repeat the call to resume the restore, or call
/// [`abort_restore`] to abandon it.
pub async fn restore(
    client: &Client,
    store: &Store,
    options: &RestoreOptions,
    progress: &dyn Progress,
) -> Result<RestoreOutcome> {
    let mut plan = Plan::new(store, options).await?;
    let target = RestoreTarget::inspect(client, &plan.logs, plan.core.as_ref()).await?;
    let nodes = ReachableNodes::query(client).await?;
    let node_spaces = CorePreview::run(client, &nodes, &mut plan)
        .await?
        .check_space(client, &nodes, &plan, options)
        .await?;
    if options.ignore_space {
        plan.logs.iter_mut().flat_map(|log| &mut log.partitions).for_each(|it| it.local_bytes_max = None);
    }
    check_clocks(&nodes, &plan, options)?;
    check_files(store, &plan, progress).await?;
    let mut warnings = std::mem::take(&mut plan.warnings);
    if !options.dry_run {
        let timestamp_max = options.clamp_times.then(|| ReplicatedMs(nodes.now_ms()));
        // A call that has opened a log has also moved the core and all partitions to the epoch of its own claim.
        let claim = match target.was_restored {
            true => EpochClaim::lowest(&plan),
            false => EpochClaim::make(store, &plan).await?,
        };
        warnings.extend(claim.warning);
        warnings.extend(target.execute((&plan, claim.epoch), store, options, timestamp_max, progress).await?);
    }
    let logs = plan.logs.iter().map(|LogPlan { name, spec, partitions, .. }| RestoredLog {
        name: name.clone(),
        records: partitions.iter().map(|it| it.offsets().len()).sum(),
        partitions: partitions.iter().map(PartitionPlan::offsets).collect(),
        replicas: spec.replicas.unwrap_or(1),
        retention_suspended: spec.settings.has_retention(),
    });
    let SavedCore { keys, accounts, users } = plan.core.unwrap_or_default();
    Ok(RestoreOutcome {
        backup: plan.backup,
        base_backup: plan.base_backup,
        logs: logs.collect(),
        keys: keys.len() as u64,
        accounts: accounts.len() as u64,
        users: users.verifiers.len() as u64,
        nodes: node_spaces,
        warnings,
        dry_run: options.dry_run,
        was_restored: target.was_restored,
    })
}

/// Deletes the logs that are being restored, or just the log named `only_log`, and returns their names. The deletion is
/// forced, which loses nothing because these logs have not acknowledged any append. It therefore needs neither the
/// backup, nor free space, nor a leader for the logs' partitions.
///
/// # Errors
/// Fails if the consistent core does not respond.
pub async fn abort_restore(client: &Client, only_log: Option<&str>) -> Result<Vec<String>> {
    let mut logs = client.cluster().list_logs().await.map_err(Error::with_subject(CORE_SUBJECT))?;
    logs.retain(|log| log.settings.is_restoring() && only_log.is_none_or(|name| name == log.name));
    execute_core_commands(client, logs.iter().map(|log| Command::DeleteLog { log: log.id, force: true }))
        .await?;
    Ok(logs.into_iter().map(|log| log.name).collect())
}

/// Executes the commands concurrently on the consistent core, and retries those whose outcome is unknown.
async fn execute_core_commands(client: &Client, commands: impl Iterator<Item = Command>) -> Result<()> {
    let send = async |command: Command| {
        let mut attempts = 1;
        loop {
            match client.consistent_core().execute(command.clone()).await {
                Err(tidelog_client::Error::Unknown { .. }) if attempts < ATTEMPTS_MAX => attempts += 1,
                outcome => return outcome.map(drop).map_err(Error::with_subject(CORE_SUBJECT)),
            }
        }
    };
    run_concurrently(REQUESTS_MAX, commands.map(send)).await.map(drop)
}

/// Moves a partition from the recovery epoch `from` to `to`. The partition needs an election for every few epochs, so
/// a single request could time out.
async fn advance_recovery_epoch(
    remote: &RemotePartition,
    from: RecoveryEpoch,
    to: RecoveryEpoch,
) -> Result<RecoveryEpoch> {
    for epoch in (from.0..to.0).step_by(RECOVERY_EPOCHS_SKIPPED as usize) {
        remote.execute(Operation::BeginRecoveryEpoch(RecoveryEpoch(epoch))).await?;
    }
    Ok(remote.execute(Operation::BeginRecoveryEpoch(to)).await?.recovery_epoch)
}

/// The cluster that a backup is restored into, with its catalog of logs.
struct RestoreTarget<'a> {
    client: &'a Client,
    /// The logs that existed before this call, by name.
    logs: BTreeMap<String, LogInfo>,
    /// Whether an earlier call has already opened a log. If so, that call also wrote all keys, and applications may
    /// have changed them since.
    was_restored: bool,
}

impl<'a> RestoreTarget<'a> {
    /// Inspects the cluster, and fails if it contains conflicting data. `saved_core` has the backup's keys and
    /// accounts, and is `None` if only one log is restored. A restore that includes them needs the entire cluster to
    /// itself.
    async fn inspect(
        client: &'a Client,
        plans: &[LogPlan],
        saved_core: Option<&SavedCore>,
    ) -> Result<RestoreTarget<'a>> {
        let logs = client.cluster().list_logs().await.map_err(Error::with_subject(CORE_SUBJECT))?;
        let plans: BTreeMap<_, _> = plans.iter().map(|plan| (&*plan.name, plan)).collect();
        let mut was_restored = false;
        let mut has_groups = false;
        for log in &logs {
            match plans.get(&*log.name) {
                // An earlier call of the same restore created this log.
                Some(plan) if plan.has_created(log.id) => was_restored |= !log.settings.is_restoring(),
                // The restore of a single log ignores unrelated logs.
                None if saved_core.is_none() => {}
                _ if log.name == LogName::GROUPS && is_in_use(log) => has_groups = true,
                _ => check_unused(client, log).await?,
            }
        }
        let is_deleted =
            |name: &&&str| logs.iter().all(|log| log.name != **name || log.state == LogState::Deleting);
        if let Some(name) = plans.keys().filter(|_| was_restored).find(is_deleted) {
            return Err(Error::Rejected(format!(
                "this backup was already restored into this cluster, and the log {name} has since been deleted. \
                 Restore that log with --log"
            )));
        }
        if let Some(SavedCore { keys, .. }) = saved_core.filter(|_| !was_restored) {
            // Existing keys are tolerated only if they match the backup, because an earlier call may have written them.
            let existing_keys =
                client.consistent_core().list("").await.map_err(Error::with_subject(CORE_SUBJECT))?;
            if let Some(conflicting) = existing_keys
                .iter()
                .find(|existing| keys.get(&existing.key).is_none_or(|(value, _)| *value != existing.value))
            {
                return Err(conflict_error(&format!("the key {}", conflicting.key.escape_ascii())));
            }
        }
        // This advice destroys data, so it is given only if nothing else keeps the restore from succeeding.
        if has_groups {
            return Err(Error::Rejected(format!(
                "a Kafka consumer group has already used this cluster, and a restore never overwrites data. To discard \
                 all groups, stop the consumers, and run `tidelog log delete {} --internal`",
                LogName::GROUPS
            )));
        }
        Ok(RestoreTarget {
            client,
            logs: logs.into_iter().map(|log| (log.name.clone(), log)).collect(),
            was_restored,
        })
    }

    /// Executes the plan, which ends in `new_epoch`. If `timestamp_max` is set, later timestamps are lowered to it.
    /// Returns a warning if a snapshot was not installed by any state machine.
    async fn execute(
        &self,
        (plan, new_epoch): (&Plan, RecoveryEpoch),
        store: &Store,
        options: &RestoreOptions,
        timestamp_max: Option<ReplicatedMs>,
        progress: &dyn Progress,
    ) -> Result<Option<String>> {
        let client = self.client;
        let saved_core = plan.core.as_ref().filter(|_| !self.was_restored);
        if let Some(saved_core) = saved_core {
            let core = RemotePartition::core(client);
            let seen = advance_recovery_epoch(&core, plan.recovery_epoch, new_epoch).await?;
            // Unlike the log of a restored partition, the core's log does not show that this epoch began on purpose.
            core.execute(Operation::ClearAlarm { seen }).await?;
            execute_core_commands(client, saved_core.revocations()).await?;
        }
        let logs = run_concurrently(REQUESTS_MAX, plan.logs.iter().map(|plan| self.create_log(plan))).await?;
        let unfinished_logs = || plan.logs.iter().zip(&logs).filter(|(_, log)| log.settings.is_restoring());
        let partitions = unfinished_logs()
            .flat_map(|(plan, log)| plan.partitions.iter().zip(RemotePartition::for_log(client, log)));
        let restores = run_concurrently(
            REQUESTS_MAX,
            partitions.map(|(plan, remote)| PartitionRestore::begin(plan, remote)),
        )
        .await?;
        if !options.allow_missing_state {
            await_state_machines(client, &restores).await?;
        }
        let steps = restores.iter().flat_map(PartitionRestore::steps);
        progress.begin_stage("restoring", steps.map(|step| step.file.content_bytes()).sum());
        run_concurrently(
            COPIES_MAX,
            restores.iter().map(|partition| partition.import_files(store, timestamp_max, progress)),
        )
        .await?;
        run_concurrently(REQUESTS_MAX, restores.iter().map(|partition| partition.finish(new_epoch))).await?;
        let warnings = run_concurrently(
            REQUESTS_MAX,
            restores.iter().map(|partition| partition.await_snapshot_installed(options)),
        )
        .await?;
        let owner_changes = unfinished_logs().filter(|(plan, log)| plan.owner != log.owner);
        let owner_commands =
            owner_changes.map(|(plan, log)| Command::RestoreOwner { log: log.id, owner: plan.owner });
        execute_core_commands(
            client,
            owner_commands.chain(saved_core.into_iter().flat_map(SavedCore::commands)),
        )
        .await?;
        let openings = plan.logs.iter().zip(&logs).map(|(plan, log)| self.open_log(plan, log));
        run_concurrently(REQUESTS_MAX, openings).await?;
        Ok(warnings.into_iter().flatten().next())
    }

    async fn execute_log_command(&self, name: &str, command: Command) -> Result<Option<LogInfo>> {
        self.client
            .cluster()
            .execute_log_command(command)
            .await
            .map_err(Error::with_subject(&format!("the log {name}")))
    }

    /// Creates the planned log, or returns it if an earlier call created it. If the name belongs to the `default` log
    /// that every new cluster starts with, and that log is unused, it is replaced.
    async fn create_log(&self, plan: &LogPlan) -> Result<LogInfo> {
        match self.logs.get(&plan.name) {
            Some(log) if plan.has_created(log.id) => return Ok(log.clone()),
            Some(log) => self.remove_unused(log).await?,
            None => {}
        }
        let create = plan.create_command(random(self.client));
        self.execute_log_command(&plan.name, create).await?.ok_or_else(|| deleted_error(&plan.name))
    }

    /// Deletes an unused log. The log is sealed before the final check, so that no record can be acknowledged between
    /// the check and the deletion.
    async fn remove_unused(&self, log: &LogInfo) -> Result<()> {
        let partitions_to_seal =
            RemotePartition::for_log(self.client, log).filter(|_| log.state != LogState::Deleting);
        run_concurrently(
            REQUESTS_MAX,
            partitions_to_seal
                .map(async |remote| remote.execute(Operation::Seal { by: Authority::Force }).await),
        )
        .await?;
        check_unused(self.client, log).await?;
        match self.execute_log_command(&log.name, Command::DeleteLog { log: log.id, force: false }).await {
            Err(Error::Cluster { error: tidelog_client::Error::Log(LogRejection::NotFound), .. }) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Lifts the suspension of a restored log, except for its retention, and waits until all of its partitions serve
    /// requests. If the restore has paused the log's uploads, they resume.
    async fn open_log(&self, plan: &LogPlan, log: &LogInfo) -> Result<()> {
        let mut settings = log.settings;
        let mut properties = log.properties.clone();
        if settings.is_restoring() && plan.pauses_uploads() {
            properties.remove(LocalRetention::PAUSED);
        }
        let max_suspended = if settings.has_retention() { Suspended::Retention } else { Suspended::Nothing };
        // `Suspended` is ordered from `Nothing` to `Everything`, so this can only reduce the suspension.
        settings.suspended = settings.suspended.min(max_suspended);
        let open = Command::AlterTopic { log: log.id, expected: log.version, settings, properties };
        let opened = self.execute_log_command(&log.name, open).await?;
        opened.map(drop).ok_or_else(|| deleted_error(&log.name))
    }
}

/// Waits until the catalog records a state machine for every partition that needs one.
///
/// Only a replica that runs the state machine can report it to the catalog. Without that report, the cluster would
/// treat the partition as a log without state, so a backup would leave the state out, and a trim would delete its only
/// copy.
async fn await_state_machines(client: &Client, partitions: &[PartitionRestore<'_>]) -> Result<()> {
    let mut waiting_partitions = Vec::from_iter(partitions.iter().filter(|it| it.plan.needs_state_machine));
    let mut polls_without_progress = 0;
    while let Some(first) = waiting_partitions.first() {
        if polls_without_progress == STATE_MACHINE_POLLS_MAX {
            return Err(first.missing_state_machine_error());
        }
        let previous_count = waiting_partitions.len();
        let (core, _) = RemotePartition::core(client).read_core().await?;
        waiting_partitions.retain(|partition| {
            !core.map().entry(partition.remote.id).is_some_and(|entry| entry.state_machines.has_state_machine)
        });
        polls_without_progress =
            if waiting_partitions.len() < previous_count { 0 } else { polls_without_progress + 1 };
        if !waiting_partitions.is_empty() {
            sleep(client, STATE_MACHINE_POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Fails unless the log is being deleted, or is the `default` log and has never had a record.
async fn check_unused(client: &Client, log: &LogInfo) -> Result<()> {
    if log.state == LogState::Deleting {
        return Ok(());
    } else if log.settings.is_restoring() {
        return Err(Error::Rejected(format!(
            "the log {0} belongs to another, unfinished restore. Resume that restore with its --backup and --until, or \
             run `tidelog restore --abort`",
            log.name
        )));
    } else if log.name == LogName::DEFAULT {
        let descriptions = run_concurrently(
            REQUESTS_MAX,
            RemotePartition::for_log(client, log).map(async |remote| remote.describe().await),
        )
        .await?;
        if descriptions.iter().all(|partition| partition.bounds.end == Offset::ZERO) {
            return Ok(());
        }
    }
    Err(conflict_error(&format!("the log {}", log.name)))
}

/// Whether a log is neither being deleted nor being restored.
fn is_in_use(log: &LogInfo) -> bool {
    log.state != LogState::Deleting && !log.settings.is_restoring()
}

fn conflict_error(conflicting_data: &str) -> Error {
    Error::Rejected(format!(
        "the cluster already has {conflicting_data}, and a restore never overwrites data. Restore into a new cluster, \
         or restore one log under an unused name with --log and --as"
    ))
}

fn deleted_error(log: &str) -> Error {
    Error::Rejected(format!("the log {log} was deleted during its restore: run the restore again"))
}

/// A partition that is being restored.
struct PartitionRestore<'a> {
    plan: &'a PartitionPlan,
    /// The client's handle to the partition in the target cluster.
    remote: RemotePartition,
    /// The partition's bounds before this call imported any records.
    initial_bounds: Bounds,
}

impl<'a> PartitionRestore<'a> {
    /// Enters the recovery epoch of the first saved record, and imports the control entries that precede the records.
    /// These announce the snapshot, and skip the offsets that had been trimmed.
    async fn begin(plan: &'a PartitionPlan, remote: RemotePartition) -> Result<PartitionRestore<'a>> {
        remote.execute(Operation::BeginRecoveryEpoch(plan.first_recovery_epoch())).await?;
        let initial_bounds = remote.describe().await?.bounds;
        for batch in plan.leading_entries() {
            remote.import(&[batch]).await?;
        }
        Ok(PartitionRestore { plan, remote, initial_bounds })
    }

    /// The import steps that may still be outstanding.
    fn steps(&self) -> impl Iterator<Item = ImportStep<'a>> {
        self.plan.steps(self.initial_bounds.end)
    }

    /// Imports the files in order, reading the next file while the current one is being imported.
    async fn import_files(
        &self,
        store: &Store,
        timestamp_max: Option<ReplicatedMs>,
        progress: &dyn Progress,
    ) -> Result<()> {
        let mut reads =
            self.steps().map(async |step| store.read_content(step.file).await.map(|content| (step, content)));
        let mut next_file = OptionFuture::from(reads.next()).await;
        let mut recovery_epoch = self.initial_bounds.recovery_epoch;
        while let Some((step, content)) = next_file.transpose()? {
            // Records are imported in their original recovery epoch, so that their old positions stay valid.
            if step.recovery_epoch > recovery_epoch {
                recovery_epoch = step.recovery_epoch;
                self.remote.execute(Operation::BeginRecoveryEpoch(recovery_epoch)).await?;
            }
            let content = timestamp_max.map_or(content.clone(), |limit| clamp_timestamps(&content, limit));
            let batches = split_into_batches(&content, step.offsets);
            // Carried entries are imported one batch at a time. If they were pipelined, a later entry could arrive
            // first, and the partition would take it for the beginning of the set.
            let import = async {
                for batches in batches.chunks(if step.is_carried() { 1 } else { usize::MAX }) {
                    self.remote.import(batches).await?;
                }
                Ok::<(), Error>(())
            };
            let import_result;
            (import_result, next_file) = join(import, OptionFuture::from(reads.next())).await;
            import_result?;
            progress.on_transferred(step.file.content_bytes());
            self.await_uploads().await?;
        }
        Ok(())
    }

    /// Waits while the nodes have more records of a tiered log than the check of their disks has allowed for.
    async fn await_uploads(&self) -> Result<()> {
        let Some(bytes_max) = self.plan.local_bytes_max else { return Ok(()) };
        let mut delays = std::iter::repeat_n(UPLOAD_POLL_INTERVAL, UPLOAD_POLLS_MAX);
        while self.remote.describe().await?.bytes > bytes_max {
            let delay = delays.next().ok_or_else(|| {
                Error::Rejected(format!(
                    "{}: its records do not move to the archive. `tidelog health` shows why. Repeat the restore to \
                     resume it, with --ignore-space if the disks can hold the whole log",
                    self.remote.subject
                ))
            })?;
            sleep(&self.remote.client, delay).await;
        }
        Ok(())
    }

    /// Imports the trailing control entries (fencing tokens, start offset, seal and cursors), and advances the recovery
    /// epoch. The partition accepts these entries only at the planned end offset, so it cannot be opened with records
    /// missing. It enters the backup's own recovery epoch before it skips ahead, so that positions from that epoch stay
    /// valid.
    async fn finish(&self, new_epoch: RecoveryEpoch) -> Result<()> {
        if let Some(compaction) = self.plan.compaction() {
            self.remote.execute(Operation::Compact(compaction)).await?;
        }
        self.remote.import(&split_into_batches(&self.plan.trailing_entries(), self.plan.offsets())).await?;
        advance_recovery_epoch(&self.remote, self.plan.recovery_epoch(), new_epoch).await.map(drop)
    }

    /// Waits until the snapshot is installed. If no state machine installed it and the options allow that, returns a
    /// warning.
    async fn await_snapshot_installed(&self, options: &RestoreOptions) -> Result<Option<String>> {
        let Some(state) = &self.plan.saved.state else { return Ok(None) };
        let is_installed = self.remote.await_state(state.end).await.map_err(|error| Error::Rejected(format!("a state \
             machine snapshot was not installed: {error}. Fix the application and repeat the restore, or run `tidelog \
             restore --abort`")))?;
        match is_installed {
            true => Ok(None),
            false if options.allow_missing_state => Ok(Some(format!(
                "{} has a snapshot that no state machine has installed. Until it is installed, backups of this cluster \
                 do not contain that state, and a trim deletes it",
                self.remote.subject
            ))),
            false => Err(self.missing_state_machine_error()),
        }
    }

    fn missing_state_machine_error(&self) -> Error {
        Error::Rejected(format!(
            "no replica runs the state machine of {}, so its state would be lost. Start the application on these nodes and repeat the restore, or add --allow-missing-state to restore only the records",
            self.remote.subject
        ))
    }
}

/// Clamps the timestamp of every entry to at most `timestamp_max`.
fn clamp_timestamps(entries: &[u8], timestamp_max: ReplicatedMs) -> Bytes {
    let clamp = |(_, header, payload): (_, RecordHeader, _)| {
        RecordHeader { timestamp: header.timestamp.min(timestamp_max), ..header }.with_payload(payload)
    };
    Vec::from_iter(tidelog_types::record::records(entries).flatten().map(clamp)).concat().into()
}
