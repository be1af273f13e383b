//! Restoring a backup into a running cluster.
//!
//! 1. The cluster is compared with the plan, and [`crate::preflight`] checks the rest. Nothing has changed so far.
//! 2. The consistent core begins a later era, revoked clients are shut out, and the logs are created as being restored.
//! 3. The catalog learns that the partitions with a state have state machines. From then on it protects their states.
//! 4. The partitions import their entries, and begin a later era. Their state machines install their states.
//! 5. The keys, quotas and grants are written, and the logs are opened.
//!
//! The cluster's own state says how far an earlier call has come. The restore of one log leaves the core's era, keys and
//! accounts alone.

use crate::manifest::{ERAS_SKIPPED, SavedCore};
use crate::nodes::Nodes;
use crate::plan::{ImportStep, LogPlan, PartitionPlan, Plan, RestoreOptions, runs};
use crate::preflight::{NodeSpace, Rehearsal, check_clocks, check_files};
use crate::remote::{CORE, RemotePartition, random, sleep};
use crate::{COPIES_MAX, Error, Progress, REQUESTS_MAX, Result, Store, each};
use bytes::Bytes;
use futures_util::future::{OptionFuture, join};
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_client::Client;
use tidelog_client::errors::LogRefusal;
use tidelog_client::logs::{LogInfo, LogState};
use tidelog_metadata::Command;
use tidelog_protocol::{Bounds, Operation};
use tidelog_types::{Authority, Era, LogName, Offset, Offsets, RecordHeader, ReplicatedMs, Suspended};

/// The most attempts at a command. The client does not repeat every one whose outcome is unknown.
const ATTEMPTS_MAX: u32 = 4;
/// The pause between two looks for state machines in the catalog, and the most looks in a row that find no new one.
const MACHINES_PAUSE: Duration = Duration::from_millis(500);
const MACHINES_LOOKS_MAX: u32 = 20;

/// The result of a restore, or the plan of a dry run.
#[derive(Clone, Debug, Serialize)]
pub struct RestoreOutcome {
    /// The number of the backup.
    pub backup: u64,
    /// For a restore up to a time: the earlier backup that gives the starts, cursors and keys.
    pub base: Option<u64>,
    /// The logs.
    pub logs: Vec<RestoredLog>,
    /// The number of keys.
    pub keys: u64,
    /// The number of clients with rights, quotas or a revocation.
    pub accounts: u64,
    /// The space on the nodes.
    pub nodes: Vec<NodeSpace>,
    /// Sentences for the operator.
    pub warnings: Vec<String>,
    /// Whether nothing was changed.
    pub dry_run: bool,
    /// Whether an earlier call had written all records and keys. Programs may have changed them since.
    pub was_restored: bool,
}

/// A log that was restored.
#[derive(Clone, Debug, Serialize)]
pub struct RestoredLog {
    /// Its new name.
    pub name: String,
    /// The number of its restored records.
    pub records: u64,
    /// The records of each partition.
    pub partitions: Vec<Offsets>,
    /// The replicas of each partition: as in the backup, or one on each node of a smaller cluster.
    pub replicas: u32,
    /// Whether it has a retention that waits to be resumed.
    pub retention_suspended: bool,
}

/// Restores a whole backup into a cluster that has no data, or one log into any cluster.
///
/// # Errors
/// If a check fails; nothing was changed then. After any other error, the same call goes on, and [`abort_restore`] gives up.
pub async fn restore(
    client: &Client,
    store: &Store,
    options: &RestoreOptions,
    progress: &dyn Progress,
) -> Result<RestoreOutcome> {
    let mut plan = Plan::new(store, options).await?;
    let target = RestoreTarget::survey(client, &plan.logs, plan.core.as_ref()).await?;
    let nodes = Nodes::ask(client).await?;
    let spaces =
        Rehearsal::run(client, &nodes, &mut plan).await?.check_space(client, &nodes, &plan, options).await?;
    check_clocks(&nodes, &plan, options)?;
    check_files(store, &plan, progress).await?;
    let mut warnings = std::mem::take(&mut plan.warnings);
    if !options.dry_run {
        let time_max = options.clamp_times.then(|| ReplicatedMs(nodes.now_ms()));
        warnings.extend(target.carry_out(&plan, store, options, time_max, progress).await?);
    }
    let logs = plan.logs.iter().map(|LogPlan { name, spec, partitions, .. }| RestoredLog {
        name: name.clone(),
        records: partitions.iter().map(|it| it.offsets().len()).sum(),
        partitions: partitions.iter().map(PartitionPlan::offsets).collect(),
        replicas: spec.replicas.unwrap_or(1),
        retention_suspended: spec.settings.has_retention(),
    });
    let SavedCore { keys, accounts } = plan.core.unwrap_or_default();
    Ok(RestoreOutcome {
        backup: plan.backup,
        base: plan.base,
        logs: logs.collect(),
        keys: keys.len() as u64,
        accounts: accounts.len() as u64,
        nodes: spaces,
        warnings,
        dry_run: options.dry_run,
        was_restored: target.has_opened,
    })
}

/// Deletes the logs that are being restored, or only the one of this name. Returns their names. It needs neither the backup, nor
/// space, nor a leader of their partitions: these have acknowledged nothing.
///
/// # Errors
/// If the consistent core does not answer.
pub async fn abort_restore(client: &Client, only: Option<&str>) -> Result<Vec<String>> {
    let mut logs = client.cluster().list_logs().await.map_err(Error::of(CORE))?;
    logs.retain(|log| log.settings.is_restoring() && only.is_none_or(|name| name == log.name));
    command_all(client, logs.iter().map(|log| Command::DeleteLog { log: log.id, force: true })).await?;
    Ok(logs.into_iter().map(|log| log.name).collect())
}

async fn command_all(client: &Client, commands: impl Iterator<Item = Command>) -> Result<()> {
    let send = async |command: Command| {
        let mut attempts = 1;
        loop {
            match client.consistent_core().outcome(command.clone()).await {
                Err(tidelog_client::Error::Unknown { .. }) if attempts < ATTEMPTS_MAX => attempts += 1,
                outcome => return outcome.map(drop).map_err(Error::of(CORE)),
            }
        }
    };
    each(REQUESTS_MAX, commands.map(send)).await.map(drop)
}

fn era_after(saved: Era) -> Operation {
    Operation::BeginEra(Era(saved.0.saturating_add(ERAS_SKIPPED)))
}

/// The catalog and the keys of the cluster that is restored into.
struct RestoreTarget<'a> {
    client: &'a Client,
    /// The logs before this call, by their names.
    logs: BTreeMap<String, LogInfo>,
    /// Whether an earlier call has opened a log. It has then written all keys, and programs may have changed them.
    has_opened: bool,
}

impl<'a> RestoreTarget<'a> {
    /// Fails if other data is in the way. A restore with a `core` needs the whole cluster.
    async fn survey(
        client: &'a Client,
        plans: &[LogPlan],
        core: Option<&SavedCore>,
    ) -> Result<RestoreTarget<'a>> {
        let logs = client.cluster().list_logs().await.map_err(Error::of(CORE))?;
        let plans: BTreeMap<_, _> = plans.iter().map(|plan| (&*plan.name, plan)).collect();
        let mut has_opened = false;
        for log in &logs {
            match plans.get(&*log.name) {
                Some(plan) if plan.has_made(log.id) => has_opened |= !log.settings.is_restoring(),
                None if core.is_none() => {}
                _ => check_unused(client, log).await?,
            }
        }
        let is_gone =
            |name: &&&str| logs.iter().all(|log| log.name != **name || log.state == LogState::Deleting);
        if let Some(name) = plans.keys().filter(|_| has_opened).find(is_gone) {
            return Err(Error::Refused(format!(
                "this backup was restored here before, and the log {name} was deleted since. Restore that log with --log"
            )));
        }
        if let Some(SavedCore { keys, .. }) = core.filter(|_| !has_opened) {
            let present = client.consistent_core().list("").await.map_err(Error::of(CORE))?;
            if let Some(other) =
                present.iter().find(|it| keys.get(&it.key).is_none_or(|(value, _)| *value != it.value))
            {
                return Err(conflict_error(&format!("the key {}", other.key.escape_ascii())));
            }
        }
        Ok(RestoreTarget {
            client,
            logs: logs.into_iter().map(|log| (log.name.clone(), log)).collect(),
            has_opened,
        })
    }

    /// Returns a warning if no state machine has taken a state.
    async fn carry_out(
        &self,
        plan: &Plan,
        store: &Store,
        options: &RestoreOptions,
        time_max: Option<ReplicatedMs>,
        progress: &dyn Progress,
    ) -> Result<Option<String>> {
        let (client, core) = (self.client, plan.core.as_ref().filter(|_| !self.has_opened));
        if let Some(core) = core {
            RemotePartition::core(client).operate(era_after(plan.era)).await?;
            command_all(client, core.revocations()).await?;
        }
        let logs = each(REQUESTS_MAX, plan.logs.iter().map(|plan| self.create(plan))).await?;
        let unfinished = || plan.logs.iter().zip(&logs).filter(|(_, log)| log.settings.is_restoring());
        let partitions = unfinished()
            .flat_map(|(plan, log)| plan.partitions.iter().zip(RemotePartition::all_of(client, log)));
        let fillings =
            each(REQUESTS_MAX, partitions.map(|(plan, remote)| PartitionRestore::begin(plan, remote)))
                .await?;
        if !options.allow_missing_state {
            await_state_machines(client, &fillings).await?;
        }
        let steps = fillings.iter().flat_map(PartitionRestore::steps);
        progress.stage("restoring", steps.map(|step| step.file.content_bytes()).sum());
        each(COPIES_MAX, fillings.iter().map(|filling| filling.fill(store, time_max, progress))).await?;
        each(REQUESTS_MAX, fillings.iter().map(PartitionRestore::finish)).await?;
        let unused = each(REQUESTS_MAX, fillings.iter().map(|filling| filling.await_state(options))).await?;
        let owned = unfinished().filter(|(plan, log)| plan.owner != log.owner);
        let owners = owned.map(|(plan, log)| Command::RestoreOwner { log: log.id, owner: plan.owner });
        command_all(client, owners.chain(core.into_iter().flat_map(SavedCore::commands))).await?;
        each(REQUESTS_MAX, logs.iter().map(|log| self.open(log))).await?;
        Ok(unused.into_iter().flatten().next())
    }

    async fn command(&self, name: &str, command: Command) -> Result<Option<LogInfo>> {
        self.client.cluster().command_log(command).await.map_err(Error::of(&format!("the log {name}")))
    }

    /// Returns the log of a plan. It replaces the unused log `default` of the bootstrap.
    async fn create(&self, plan: &LogPlan) -> Result<LogInfo> {
        match self.logs.get(&plan.name) {
            Some(log) if plan.has_made(log.id) => return Ok(log.clone()),
            Some(log) => self.remove_unused(log).await?,
            None => {}
        }
        let create = plan.creation(random(self.client));
        self.command(&plan.name, create).await?.ok_or_else(|| deleted(&plan.name))
    }

    /// The seal comes before the last check, so that no record is acknowledged between that and the deletion.
    async fn remove_unused(&self, log: &LogInfo) -> Result<()> {
        let live = RemotePartition::all_of(self.client, log).filter(|_| log.state != LogState::Deleting);
        each(
            REQUESTS_MAX,
            live.map(async |remote| remote.operate(Operation::Seal { by: Authority::Force }).await),
        )
        .await?;
        check_unused(self.client, log).await?;
        match self.command(&log.name, Command::DeleteLog { log: log.id, force: false }).await {
            Err(Error::Cluster { error: tidelog_client::Error::Log(LogRefusal::NotFound), .. }) => Ok(()),
            deleted => deleted.map(drop),
        }
    }

    /// Lets a log serve, and waits until all its partitions do.
    async fn open(&self, log: &LogInfo) -> Result<()> {
        let mut spec = log.spec();
        let most = if spec.settings.has_retention() { Suspended::Retention } else { Suspended::Nothing };
        spec.settings.suspended = spec.settings.suspended.min(most);
        let opened = self.command(&log.name, Command::alter_log(log.id, Some(log.version), spec)).await?;
        opened.map(drop).ok_or_else(|| deleted(&log.name))
    }
}

/// Waits until the catalog knows a state machine for each partition that needs one.
///
/// Only a replica that runs the state machine can tell the catalog. Without that report, the cluster would take the partition
/// for a log without a state, so a backup would leave the state out, and a trim would delete its only copy.
async fn await_state_machines(client: &Client, partitions: &[PartitionRestore<'_>]) -> Result<()> {
    let mut waiting = Vec::from_iter(partitions.iter().filter(|it| it.plan.needs_state_machine));
    let mut looks = 0;
    while let Some(first) = waiting.first() {
        if looks == MACHINES_LOOKS_MAX {
            return Err(first.missing_state_machine());
        }
        let (before, (core, _)) = (waiting.len(), RemotePartition::core(client).read_core().await?);
        waiting.retain(|it| !core.map().held(it.remote.id).is_some_and(|held| held.machines.fed));
        looks = if waiting.len() < before { 0 } else { looks + 1 };
        if !waiting.is_empty() {
            sleep(client, MACHINES_PAUSE).await;
        }
    }
    Ok(())
}

/// Fails unless a log is being deleted, or is `default` and has never had a record.
async fn check_unused(client: &Client, log: &LogInfo) -> Result<()> {
    if log.state == LogState::Deleting {
        return Ok(());
    } else if log.settings.is_restoring() {
        return Err(Error::Refused(format!(
            "another restore has begun the log {0}. Repeat that one with its --backup and --until, or run `tidelog restore --abort`",
            log.name
        )));
    } else if log.name == LogName::DEFAULT {
        let all = each(
            REQUESTS_MAX,
            RemotePartition::all_of(client, log).map(async |remote| remote.describe().await),
        )
        .await?;
        if all.iter().all(|partition| partition.bounds.end == Offset::ZERO) {
            return Ok(());
        }
    }
    Err(conflict_error(&format!("the log {}", log.name)))
}

fn conflict_error(data: &str) -> Error {
    Error::Refused(format!(
        "the cluster has {data} already, and a restore replaces no data. Restore into a new cluster, or restore one log under a free name with --log and --as"
    ))
}

fn deleted(log: &str) -> Error {
    Error::Refused(format!("the log {log} was deleted during its restore: run the restore again"))
}

/// A partition that is being restored.
struct PartitionRestore<'a> {
    plan: &'a PartitionPlan,
    remote: RemotePartition,
    /// The partition's bounds before this call has imported a record.
    had: Bounds,
}

impl<'a> PartitionRestore<'a> {
    async fn begin(plan: &'a PartitionPlan, remote: RemotePartition) -> Result<PartitionRestore<'a>> {
        remote.operate(Operation::BeginEra(plan.first_era())).await?;
        let had = remote.describe().await?.bounds;
        for run in plan.opening() {
            remote.import(&[run]).await?;
        }
        Ok(PartitionRestore { plan, remote, had })
    }

    /// The steps that may still have to be done.
    fn steps(&self) -> impl Iterator<Item = ImportStep<'a>> {
        self.plan.steps(self.had.end)
    }

    /// Imports each file while the next one is read.
    async fn fill(
        &self,
        store: &Store,
        time_max: Option<ReplicatedMs>,
        progress: &dyn Progress,
    ) -> Result<()> {
        let mut reads =
            self.steps().map(async |step| store.content(step.file).await.map(|content| (step, content)));
        let (mut read, mut era) = (OptionFuture::from(reads.next()).await, self.had.era);
        while let Some((step, content)) = read.transpose()? {
            if step.era > era {
                era = step.era;
                self.remote.operate(Operation::BeginEra(era)).await?;
            }
            let content = time_max.map_or(content.clone(), |time| clamp_times(&content, time));
            let imported;
            (imported, read) =
                join(self.remote.import(&runs(&content, step.offsets)), OptionFuture::from(reads.next()))
                    .await;
            imported?;
            progress.moved(step.file.content_bytes());
        }
        Ok(())
    }

    /// The closing entries are admitted only at the planned end, so no partition is opened with records missing. The
    /// backup's own era is entered first, so that a place of that era stays valid.
    async fn finish(&self) -> Result<()> {
        self.remote.import(&runs(&self.plan.closing(), self.plan.offsets())).await?;
        self.remote.operate(Operation::BeginEra(self.plan.era())).await?;
        self.remote.operate(era_after(self.plan.era())).await.map(drop)
    }

    /// Waits until the state is installed. Returns a warning if the options allow that no state machine has taken it.
    async fn await_state(&self, options: &RestoreOptions) -> Result<Option<String>> {
        let Some(state) = &self.plan.saved.state else { return Ok(None) };
        let is_installed = self.remote.await_state(state.end).await.map_err(|error| Error::Refused(format!("a state was not installed: {error}. Mend the program and repeat the restore, or run `tidelog restore --abort`")))?;
        match is_installed {
            true => Ok(None),
            false if options.allow_missing_state => Ok(Some(format!(
                "{} has a state, and no state machine has taken it. Until one has, backups of this cluster do not contain that state, and a trim deletes it",
                self.remote.subject
            ))),
            false => Err(self.missing_state_machine()),
        }
    }

    fn missing_state_machine(&self) -> Error {
        Error::Refused(format!(
            "no replica runs the state machine of {}, so its state would be lost. Start the application on these nodes and repeat the restore, or add --allow-missing-state to restore only the records",
            self.remote.subject
        ))
    }
}

/// Gives the entries that are newer than `time` that timestamp.
fn clamp_times(entries: &[u8], time: ReplicatedMs) -> Bytes {
    let clamp = |(_, header, payload): (_, RecordHeader, _)| {
        RecordHeader { timestamp: header.timestamp.min(time), ..header }.with_payload(payload)
    };
    Vec::from_iter(tidelog_types::record::records(entries).flatten().map(clamp)).concat().into()
}
