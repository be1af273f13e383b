//! Restoring a backup into a running cluster.
//!
//! 1. The cluster is compared with the plan, and the files are verified. Nothing has changed so far.
//! 2. The consistent core begins a later era, and the logs are created as being restored.
//! 3. The partitions import their entries, and begin a later era. The keys are written.
//! 4. The logs are opened.
//!
//! The cluster's own state says how far an earlier call has come. The restore of one log leaves the core's era and keys alone.

use crate::plan::{ImportStep, LogPlan, PartitionPlan, Selection, runs};
use crate::remote::{CORE, RemotePartition};
use crate::{COPIES_MAX, Error, Progress, REQUESTS_MAX, Result, Store, each, verify};
use bytes::Bytes;
use futures_util::future::{OptionFuture, join};
use serde::Serialize;
use std::collections::BTreeMap;
use tidelog_client::{Client, LogInfo, LogRefusal, LogState};
use tidelog_metadata::{Command, LogSpec};
use tidelog_protocol::{Bounds, Operation};
use tidelog_types::{Authority, Era, LogName, LogSettings, Offset, Offsets, Suspended};

/// The eras between a backup and its restoration. The original cluster may have gone through two recoveries since.
const ERAS_SKIPPED: u64 = 8;
/// The most attempts to write a key. The client does not repeat a command whose outcome is unknown.
const PUT_ATTEMPTS_MAX: u32 = 4;

type Keys = BTreeMap<Vec<u8>, Vec<u8>>;

/// The result of a restore.
#[derive(Clone, Debug, Serialize)]
pub struct RestoreOutcome {
    /// The number of the backup.
    pub backup: u64,
    /// The logs.
    pub logs: Vec<RestoredLog>,
    /// The number of keys.
    pub keys: u64,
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
    /// The replicas of each partition: as in the backup, or one on each node of a smaller cluster.
    pub replicas: u32,
    /// Whether it has a retention that waits to be resumed.
    pub retention_suspended: bool,
}

/// Restores a whole backup into a cluster that has no data, or one log into any cluster.
///
/// # Errors
/// If a file is damaged or the cluster has other data; nothing was changed then. After any other error, the same call goes on.
pub async fn restore(
    client: &Client,
    store: &Store,
    selection: &Selection,
    progress: &dyn Progress,
) -> Result<RestoreOutcome> {
    let backup = store.select(selection.backup).await?.pop_last().expect("there is at least one");
    let manifest = store.manifest(backup).await?;
    let plans = LogPlan::all(store, &manifest, selection).await?;
    let keys = match selection.log {
        Some(_) => None,
        None => {
            let keys = postcard::from_bytes::<Keys>(&store.get(&manifest.keys).await?);
            Some(keys.map_err(|_| store.damaged(&manifest.keys.0, "is no list of keys"))?)
        }
    };
    let target = RestoreTarget::survey(client, &plans, keys.as_ref()).await?;
    let files =
        plans.iter().flat_map(|log| &log.partitions).flat_map(PartitionPlan::steps).map(|step| step.file);
    if let Some(damage) =
        verify::check(store, backup, &files.collect(), progress).await?.into_iter().flatten().next()
    {
        return Err(damage);
    }

    if keys.is_some() {
        RemotePartition::core(client).operate(era_after(manifest.era)).await?;
    }
    let logs = each(REQUESTS_MAX, plans.iter().map(|plan| target.create(plan))).await?;
    let unfinished = plans.iter().zip(&logs).filter(|(_, log)| log.settings.is_restoring());
    let partitions =
        unfinished.flat_map(|(plan, log)| plan.partitions.iter().zip(RemotePartition::all_of(client, log)));
    let fillings =
        each(REQUESTS_MAX, partitions.map(|(plan, remote)| PartitionRestore::begin(plan, remote))).await?;
    progress.stage(
        "restoring",
        fillings.iter().flat_map(PartitionRestore::steps).map(|step| step.file.bytes()).sum(),
    );
    each(COPIES_MAX, fillings.iter().map(|filling| filling.fill(store, progress))).await?;
    each(REQUESTS_MAX, fillings.iter().map(PartitionRestore::finish)).await?;
    let missing = keys.iter().flatten().filter(|_| !target.has_opened);
    each(REQUESTS_MAX, missing.map(|(key, value)| target.put(key, value))).await?;
    let logs = each(REQUESTS_MAX, plans.iter().zip(&logs).map(|(plan, log)| target.open(plan, log))).await?;
    Ok(RestoreOutcome {
        backup,
        logs,
        keys: keys.map_or(0, |keys| keys.len() as u64),
        was_restored: target.has_opened,
    })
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
    /// Fails if other data is in the way. A restore with `keys` needs the whole cluster.
    async fn survey(
        client: &'a Client,
        plans: &[LogPlan<'_>],
        keys: Option<&Keys>,
    ) -> Result<RestoreTarget<'a>> {
        let logs = client.cluster().list_logs().await.map_err(Error::of(CORE))?;
        let plans: BTreeMap<_, _> = plans.iter().map(|plan| (plan.name, plan)).collect();
        let mut has_opened = false;
        for log in &logs {
            match plans.get(&*log.name) {
                Some(plan) if plan.has_made(log.id) => has_opened |= !log.settings.is_restoring(),
                None if keys.is_none() => {}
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
        if let Some(keys) = keys.filter(|_| !has_opened) {
            let present = client.consistent_core().list("").await.map_err(Error::of(CORE))?;
            if let Some(other) = present.iter().find(|it| keys.get(&it.key) != Some(&it.value)) {
                return Err(conflict_error(&format!("the key {}", other.key.escape_ascii())));
            }
        }
        Ok(RestoreTarget {
            client,
            logs: logs.into_iter().map(|log| (log.name.clone(), log)).collect(),
            has_opened,
        })
    }

    async fn command(&self, name: &str, command: Command) -> Result<Option<LogInfo>> {
        self.client.cluster().command_log(command).await.map_err(Error::of(&format!("the log {name}")))
    }

    /// Returns the log of a plan. It replaces the unused log `default` of the bootstrap.
    async fn create(&self, plan: &LogPlan<'_>) -> Result<LogInfo> {
        match self.logs.get(plan.name) {
            Some(log) if plan.has_made(log.id) => return Ok(log.clone()),
            Some(log) => self.remove_unused(log).await?,
            None => {}
        }
        let id = plan.id(self.client.cluster().backend().clock().unique() as u64);
        let settings = LogSettings { suspended: Suspended::Everything, ..plan.saved.settings };
        let create = |replicas| {
            let spec =
                LogSpec { partitions: plan.partitions.len() as u32, replicas: Some(replicas), settings };
            self.command(plan.name, Command::create_log(id, plan.name, spec))
        };
        let created = match create(plan.saved.replicas).await {
            Err(Error::Cluster {
                error: tidelog_client::Error::Log(LogRefusal::TooFewNodes { nodes, .. }),
                ..
            }) => create(nodes).await,
            created => created,
        };
        created?.ok_or_else(|| deleted(plan.name))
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

    /// Writes a key unless it exists.
    async fn put(&self, key: &[u8], value: &[u8]) -> Result<()> {
        let mut attempts = 1;
        loop {
            match self.client.consistent_core().put_if(key, value, 0).await {
                Err(tidelog_client::Error::Unknown { .. }) if attempts < PUT_ATTEMPTS_MAX => attempts += 1,
                put => return put.map(drop).map_err(Error::of(CORE)),
            }
        }
    }

    /// Lets a log serve, and waits until all its partitions do.
    async fn open(&self, plan: &LogPlan<'_>, log: &LogInfo) -> Result<RestoredLog> {
        let mut spec = log.spec();
        let most = if spec.settings.has_retention() { Suspended::Retention } else { Suspended::Nothing };
        spec.settings.suspended = spec.settings.suspended.min(most);
        let opened = self.command(&log.name, Command::alter_log(log.id, Some(log.version), spec)).await?;
        let LogInfo { name, replicas, settings, .. } = opened.ok_or_else(|| deleted(&log.name))?;
        let records = plan.partitions.iter().map(|it| it.offsets().len()).sum();
        Ok(RestoredLog {
            name,
            records,
            replicas,
            retention_suspended: settings.suspended == Suspended::Retention,
        })
    }
}

/// Fails unless a log is being deleted, or is `default` and has never had a record.
async fn check_unused(client: &Client, log: &LogInfo) -> Result<()> {
    if log.state == LogState::Deleting {
        return Ok(());
    } else if log.settings.is_restoring() {
        return Err(Error::Refused(format!(
            "another restore has begun the log {0}. Repeat that one with its --backup and --until, or run `tidelog log delete {0}`",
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
    plan: &'a PartitionPlan<'a>,
    remote: RemotePartition,
    /// The partition's bounds before this call has imported a record.
    had: Bounds,
}

impl<'a> PartitionRestore<'a> {
    async fn begin(plan: &'a PartitionPlan<'a>, remote: RemotePartition) -> Result<PartitionRestore<'a>> {
        remote.operate(Operation::BeginEra(plan.first_era())).await?;
        let filling = PartitionRestore { plan, had: remote.describe().await?.bounds, remote };
        filling.import(&plan.opening()).await.map(|()| filling)
    }

    async fn import(&self, entries: &Bytes) -> Result<()> {
        self.remote.import(&runs(entries, Offsets { start: Offset::ZERO, end: self.plan.end })).await
    }

    /// The steps that may still have to be done.
    fn steps(&self) -> impl Iterator<Item = ImportStep<'a>> {
        self.plan.steps().filter(|step| step.offsets.end > self.had.end || step.offsets.start == self.had.end)
    }

    /// Imports each file while the next one is read.
    async fn fill(&self, store: &Store, progress: &dyn Progress) -> Result<()> {
        let mut reads =
            self.steps().map(async |step| store.get(step.file).await.map(|content| (step, content)));
        let (mut read, mut era) = (OptionFuture::from(reads.next()).await, self.had.era);
        while let Some((step, content)) = read.transpose()? {
            if step.era > era {
                era = step.era;
                self.remote.operate(Operation::BeginEra(era)).await?;
            }
            let imported;
            (imported, read) =
                join(self.remote.import(&runs(&content, step.offsets)), OptionFuture::from(reads.next()))
                    .await;
            imported?;
            progress.moved(step.file.bytes());
        }
        Ok(())
    }

    /// The closing entries are admitted only at the planned end, so no partition is opened with records missing. The
    /// backup's own era is entered first, so that a place of that era stays valid.
    async fn finish(&self) -> Result<()> {
        self.import(&self.plan.closing()).await?;
        self.remote.operate(Operation::BeginEra(self.plan.era())).await?;
        self.remote.operate(era_after(self.plan.era())).await
    }
}
