//! Creates a backup. Each of the following steps completes for all partitions before the next step begins:
//!
//! 1. Read the start offsets, and place a hold on the records that the destination does not have yet.
//! 2. Read the cursors.
//! 3. Read the metadata keys, the accounts and the log settings, all as of one entry of the consistent core.
//! 4. Copy the snapshots of the state machines.
//! 5. Read the end offsets and the fencing tokens.
//!
//! Because of this order, any cursor, key or snapshot that refers to a log is newer than the log's saved start and
//! older than its saved end. After these steps, the records are copied and the manifest is written. It takes the next
//! number in the destination's history.

use crate::codec::Recipient;
use crate::copy::PartitionCopy;
use crate::file::BackupFile;
use crate::history::BackupHistory;
use crate::holds::Holds;
use crate::inventory::{Coverage, Gap};
use crate::manifest::{BackupKind, Manifest, SavedCore, SavedLog, SavedPartition, SavedUsers, Summary};
use crate::nodes::ReachableNodes;
use crate::remote::{CORE_SUBJECT, RemotePartition};
use crate::requirements::{DirectoryListing, Requirements};
use crate::uploader::Uploader;
use crate::{
    ATTEMPTS_MAX, COPIES_MAX, Error, LISTINGS_MAX, Progress, REQUESTS_MAX, Result, Store, run_concurrently,
};
use futures_util::future::{Either, select};
use serde::Serialize;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::pin::{Pin, pin};
use tidelog_client::Client;
use tidelog_client::logs::{LogInfo, LogState};
use tidelog_metadata::{Command, Core};
use tidelog_protocol::Bounds;
use tidelog_types::{CursorName, Offset, OffsetAndEpoch, PartitionId};

/// The maximum number of rounds of the first three steps. Each round adds the partitions that were created during the
/// previous round.
const ROUNDS_MAX: u32 = 4;
/// The maximum number of earlier manifests that are read in search of a complete backup.
const EARLIER_MANIFESTS_MAX: usize = 8;

/// The options of a backup. By default, a backup is complete and not encrypted.
#[derive(Clone, Debug, Default)]
pub struct BackupOptions {
    /// The maximum read rate, in bytes per second.
    pub rate: Option<NonZeroU64>,
    /// The names of the logs to leave out. The backup is then [partial](BackupKind::Partial).
    pub skip: Vec<String>,
    /// The public keys for which the files are encrypted.
    pub recipients: Vec<Recipient>,
    /// Whether to take a [stale](BackupKind::Stale) backup, which reads from the most up-to-date reachable replicas. It
    /// needs no quorum and writes nothing to the cluster.
    pub stale: bool,
    /// Whether to skip recording the backup in the cluster. If set, trims that wait for the next backup keep waiting,
    /// and the age of the cluster's last backup is not reset.
    pub copy_only: bool,
}

/// The result of a backup.
#[derive(Clone, Debug, Serialize)]
pub struct BackupOutcome {
    /// The summary of the new backup.
    #[serde(flatten)]
    pub summary: Summary,
    /// The total size of the files that this call wrote, excluding the manifest.
    pub new_bytes: u64,
    /// The logs that are not in the backup, because they were skipped or were being created, deleted or restored.
    pub skipped_logs: Vec<String>,
    /// The ranges of records that were removed since the last backup, and are therefore in no backup.
    pub gaps: Vec<Gap>,
    /// Warnings for the operator.
    pub warnings: Vec<String>,
}

/// Takes a backup. If the `interrupted` future completes first, the call releases its holds and fails.
///
/// # Errors
/// Fails if a request to a partition or to the store fails. The next call reuses the files that this call wrote.
pub async fn create(
    client: &Client,
    store: &Store,
    options: &BackupOptions,
    progress: &dyn Progress,
    interrupted: Pin<&mut dyn Future<Output = ()>>,
) -> Result<BackupOutcome> {
    let recipients = &options.recipients;
    let rate = options.rate;
    let holds = &Holds::new(client);
    let tentative_number = Cell::default();
    let new_bytes = Cell::default();
    let now = Cell::new(client.cluster().backend().clock().now());
    let uploader = &Uploader {
        client,
        store,
        progress,
        recipients,
        rate_limit: rate,
        tentative_number,
        new_bytes,
        next_read_at: now,
    };
    let attempts = async {
        let mut last_error = Error::too_many_conflicts(store);
        let earliest_starts = &mut BTreeMap::new();
        for _ in 0..ATTEMPTS_MAX {
            let nodes = ReachableNodes::query(client).await?;
            let history = BackupHistory::read(store).await?;
            uploader.tentative_number.set(history.next_number());
            let (earlier_manifests, copies, lost_partitions, warnings) = Default::default();
            match (BackupAttempt {
                options,
                uploader,
                holds,
                nodes,
                history,
                earlier_manifests,
                copies,
                lost_partitions,
                warnings,
            })
            .run(earliest_starts)
            .await
            {
                Ok(Some(outcome)) => return Ok(outcome),
                // The attempt lost a race with another backup or a prune.
                Ok(None) => {}
                // An admin has trimmed past a hold, so the backup must start again.
                Err(error) if error.is_trimmed() => last_error = error,
                Err(error) => return Err(error),
            }
        }
        Err(last_error)
    };
    let result = match select(pin!(attempts), select(pin!(holds.renew(client)), interrupted)).await {
        Either::Left((result, _)) => result,
        Either::Right(_) => Err(Error::Rejected("the backup was interrupted".into())),
    };
    holds.release_all().await;
    result
}

/// One attempt at a backup.
struct BackupAttempt<'a> {
    options: &'a BackupOptions,
    uploader: &'a Uploader<'a>,
    holds: &'a Holds,
    nodes: ReachableNodes,
    history: BackupHistory<'a>,
    /// The earlier manifests, oldest first, starting at the last complete backup.
    earlier_manifests: Vec<Manifest>,
    /// The state of each partition's copy.
    copies: PartitionCopies<'a>,
    /// The partitions for which a stale backup found no reachable replica.
    lost_partitions: BTreeSet<PartitionId>,
    warnings: Vec<String>,
}

/// The partitions whose copy has begun. The value is `None` if the partition's log was deleted or the partition is
/// lost.
#[derive(Default)]
struct PartitionCopies<'a>(BTreeMap<PartitionId, Option<PartitionCopy<'a>>>);

impl<'a> PartitionCopies<'a> {
    /// Runs `step` on every remaining copy, up to `concurrency` at a time, and drops the copies whose log was deleted.
    async fn run_step(
        &mut self,
        concurrency: usize,
        step: impl AsyncFn(&mut PartitionCopy<'a>) -> Result<()>,
    ) -> Result<()> {
        let steps = self.0.values_mut().map(async |slot| {
            if let Some(copy) = slot
                && Error::none_if_deleted(step(copy).await)?.is_none()
            {
                *slot = None;
            }
            Ok(())
        });
        run_concurrently(concurrency, steps).await.map(drop)
    }
}

impl BackupAttempt<'_> {
    /// Runs the attempt. Returns `None` if it lost a race with another backup or a prune and must be retried.
    ///
    /// `earliest_starts` maps each partition's directory to the start offset that the earliest attempt recorded for it.
    /// If a later attempt finds a higher start, the records in between were trimmed and are reported as a gap.
    async fn run(mut self, earliest_starts: &mut BTreeMap<String, Offset>) -> Result<Option<BackupOutcome>> {
        let began_ms = self.nodes.now_ms();
        let holds = self.holds;
        let mut core_source = RemotePartition::core(self.uploader.client);
        if self.options.stale {
            core_source = self
                .nodes
                .best_replica(&core_source, self.nodes.statuses.keys().copied())
                .await?
                .unwrap_or(core_source);
        }
        let (mut core, mut snapshot_header) = core_source.read_core().await?;
        // The cluster's tag in hexadecimal, which names the cluster's directory in the destination.
        let cluster = format!("{:08x}", snapshot_header.cluster);
        self.read_destination(&cluster).await?;
        if core.map().logs().count() > 0 && core.map().logs().all(|log| log.settings.is_restoring()) {
            return Err(Error::Rejected(
                "the cluster is being restored: wait for `tidelog restore` to finish".into(),
            ));
        }
        for _ in 0..ROUNDS_MAX {
            if !self.begin_partitions(&core, &cluster).await? {
                break;
            }
            self.copies.run_step(REQUESTS_MAX, async |copy| copy.read_cursors(holds).await).await?;
            (core, snapshot_header) = core_source.read_core().await?;
        }
        for copy @ PartitionCopy { saved, .. } in self.copies.0.values().flatten() {
            earliest_starts.entry(saved.dir.clone()).or_insert(copy.log_start());
        }
        self.uploader
            .progress
            .begin_stage("copying", self.copies.0.values().flatten().map(|it| it.missing_bytes).sum());
        let has_state_machine =
            |partition| core.map().entry(partition).is_some_and(|it| it.state_machines.has_state_machine);
        self.copies
            .run_step(COPIES_MAX, async |copy| copy.copy_state(has_state_machine(copy.remote.id)).await)
            .await?;
        // The time by which everything except the end offsets had been read.
        let metadata_read_ms = self.nodes.now_ms();
        let read_end = async |copy: &mut PartitionCopy<'_>| {
            copy.read_end().await?;
            if !copy.has_missing_records() {
                drop(holds.release(copy.remote.id).await);
            }
            Ok(())
        };
        self.copies.run_step(REQUESTS_MAX, read_end).await?;
        self.copies.run_step(COPIES_MAX, async |copy| copy.copy_records(holds).await).await?;

        let (logs, skipped_logs) = self.saved_logs(&core, &cluster);
        let kind = match skipped_logs.iter().any(|name| self.options.skip.contains(name)) {
            _ if self.options.stale => BackupKind::Stale,
            true => BackupKind::Partial,
            false => BackupKind::Complete,
        };
        let mut manifest = Manifest {
            // `publish` assigns these two numbers.
            number: 0,
            after_prune: 0,
            kind,
            keys: self.save_core(&core, &cluster).await?,
            cluster,
            cluster_name: self.nodes.cluster_name(),
            began_ms,
            metadata_read_ms,
            recipients: self.uploader.public_keys(),
            recovery_epoch: snapshot_header.generation.recovery_epoch(),
            logs,
            is_version_0_3: false,
        };
        if !publish(&mut self.history, &mut manifest).await? {
            return Ok(None);
        }
        if let Err(error) = self.notify_cluster(&manifest).await {
            self.warnings
                .push(format!("the backup is complete, but could not be recorded in the cluster: {error}"));
        }
        self.warnings.extend(manifest.lost_partition_warnings());
        let gaps = self.find_gaps(&manifest, earliest_starts);
        if !self.options.stale {
            self.warn_about_rollbacks(&manifest);
        }
        Ok(Some(BackupOutcome {
            summary: manifest.summary(),
            new_bytes: self.uploader.new_bytes.get(),
            skipped_logs,
            gaps,
            warnings: self.warnings,
        }))
    }

    /// Returns the ranges of records that were removed before the new backup, `manifest`, could copy them.
    fn find_gaps(&self, manifest: &Manifest, earliest_starts: &BTreeMap<String, Offset>) -> Vec<Gap> {
        let mut coverage = Coverage::default();
        self.earlier_manifests.iter().for_each(|earlier_manifest| _ = coverage.add(earlier_manifest));
        let mut gaps = coverage.add(manifest);
        let has_earlier_complete = self.earlier_manifests.iter().any(|it| it.kind == BackupKind::Complete);
        if self.options.stale || has_earlier_complete {
            return gaps;
        }
        // In a partition's first backup, `coverage` has nothing to compare with, so report the records that were
        // trimmed since the earliest attempt.
        let previous_bounds = previous_bounds(&self.earlier_manifests);
        for (log, partition, saved) in manifest.named_partitions() {
            if !previous_bounds.contains_key(&saved.dir)
                && let Some(&start) = earliest_starts.get(&saved.dir)
                && start < saved.log_start()
            {
                gaps.push(Gap { log: log.into(), partition, start, end: saved.log_start() });
            }
        }
        gaps
    }

    /// Adds a warning for each partition in `manifest` that may have lost records since an earlier backup.
    fn warn_about_rollbacks(&mut self, manifest: &Manifest) {
        let previous_bounds = previous_bounds(&self.earlier_manifests);
        for (log, partition, SavedPartition { dir, bounds, .. }) in manifest.named_partitions() {
            let Some((backup, old_bounds)) = previous_bounds.get(dir) else { continue };
            let was_recovered =
                old_bounds.end > Offset::ZERO && old_bounds.recovery_epoch != bounds.recovery_epoch;
            let has_moved_back = old_bounds.end > bounds.end;
            if was_recovered || has_moved_back {
                self.warnings.push(format!(
                    "partition {partition} of the log {log} was recovered or rolled back: backup {backup} may have the \
                     only copy of its lost records"
                ));
            }
        }
    }

    /// Checks that the destination can accept this backup, and reads the earlier manifests.
    async fn read_destination(&mut self, cluster: &str) -> Result<()> {
        self.history.check_writable()?;
        let store = self.history.store;
        let reject =
            |reason: String| Err(Error::Rejected(format!("{} contains {reason}", store.destination())));
        // A destination belongs to one cluster. A restore uses its newest backup, so a new, empty cluster must not be
        // able to add a backup there.
        let existing_clusters = match self.history.cluster.clone() {
            Some(owner) => [owner].into(),
            None => store.clusters().await?,
        };
        if let Some(other_cluster) = existing_clusters.iter().find(|owner| *owner != cluster) {
            return reject(format!(
                "the backups of another cluster ({other_cluster}): use a separate destination for each cluster"
            ));
        }
        for &number in self.history.backups.iter().rev().take(EARLIER_MANIFESTS_MAX) {
            match self.history.manifest(number).await? {
                Ok(manifest) => self.earlier_manifests.insert(0, manifest),
                Err(corruption) => self.warnings.push(corruption.to_string()),
            }
            if self.earlier_manifests.first().is_some_and(|it| it.kind == BackupKind::Complete) {
                break;
            }
        }
        // Reject a plaintext backup after an encrypted one. Otherwise, encode an empty file to find out early whether
        // the recipients can be combined.
        match self
            .earlier_manifests
            .last()
            .filter(|it| !it.recipients.is_empty() && self.options.recipients.is_empty())
        {
            Some(last_manifest) => {
                reject(format!("encrypted backups: add --encrypt-to {}", last_manifest.recipients.join(",")))
            }
            None => self.uploader.encode(&[]).map(drop),
        }
    }

    fn should_back_up(&self, log: &LogInfo) -> bool {
        !self.options.skip.contains(&log.name)
            && log.state != LogState::Deleting
            && !log.settings.is_restoring()
    }

    /// Starts a copy of each partition that has none yet, which fixes its start offset. Returns whether there were any
    /// such partitions.
    async fn begin_partitions(&mut self, core: &Core, cluster: &str) -> Result<bool> {
        let map = core.map();
        let recipients = self.uploader.public_keys();
        let earlier_partitions = self
            .earlier_manifests
            .iter()
            .filter(|it| it.recipients == recipients)
            .flat_map(Manifest::partitions);
        let last_backups =
            BTreeMap::from_iter(earlier_partitions.filter(|it| !it.lost).map(|it| (&it.dir, it)));
        let nodes_with_full_disk = BTreeSet::from_iter(map.nodes().full_nodes());
        let begin_copy = async |mut remote: RemotePartition, dir: String| {
            let members = Vec::from_iter(map.entry(remote.id).into_iter().flat_map(|it| it.members.all()));
            if self.options.stale {
                let Some(replica) = self.nodes.best_replica(&remote, members.iter().copied()).await? else {
                    return Ok(None);
                };
                remote = replica;
            }
            // Skip the hold if a replica's disk is full. Writing the hold would use up some of the space that this node
            // has reserved for emergencies, and the hold would block the trims that free space.
            let may_hold =
                !self.options.stale && !members.iter().any(|node| nodes_with_full_disk.contains(node));
            // A compaction cycle must not replace the records while they are compared with the destination.
            if may_hold
                && map.entry(remote.id).and_then(|it| map.log(it.log)).is_some_and(LogInfo::is_compacted)
            {
                self.holds.try_hold(&remote, Offset::ZERO).await?;
            }
            let (files, _unusable) = self.history.list_files(&dir).await?;
            let last_backup = last_backups.get(&dir).copied();
            let mut copy = PartitionCopy::begin(self.uploader, remote, dir, &files, last_backup).await?;
            if may_hold {
                copy.acquire_hold(self.holds).await?;
            }
            Ok(Some(copy))
        };
        let partitions = map.logs().filter(|log| self.should_back_up(log));
        let partitions = partitions.flat_map(|log| {
            RemotePartition::for_log(self.uploader.client, log).zip(partition_dirs(cluster, log))
        });
        let new_partitions = partitions.filter(|(remote, _)| !self.copies.0.contains_key(&remote.id));
        let begin_tasks = new_partitions.map(async |(remote, dir)| {
            Ok((remote.id, Error::none_if_deleted(begin_copy(remote, dir).await)?))
        });
        let new_copies = run_concurrently(LISTINGS_MAX, begin_tasks).await?;
        let has_new = !new_copies.is_empty();
        for (partition, copy) in new_copies {
            // `None` means that the log was deleted, and `Some(None)` that a stale backup found no replica.
            self.lost_partitions.extend(matches!(copy, Some(None)).then_some(partition));
            self.copies.0.insert(partition, copy.flatten());
        }
        Ok(has_new)
    }

    /// Returns the logs that were copied, and the names of the logs that were left out.
    fn saved_logs(&self, core: &Core, cluster: &str) -> (Vec<SavedLog>, Vec<String>) {
        let mut logs = Vec::new();
        let mut skipped_logs = Vec::new();
        for log @ &LogInfo { owner, replicas, settings, .. } in core.map().logs() {
            // Partitions that were created too late to be copied are cut off. A partition of a deleted log yields
            // `None`, which leaves the entire log out.
            let saved_partitions =
                log.partitions.iter().zip(partition_dirs(cluster, log)).map_while(|(id, dir)| {
                    let empty_if_lost = self.lost_partitions.contains(&id).then(|| SavedPartition {
                        dir,
                        lost: true,
                        ..Default::default()
                    });
                    Some(self.copies.0.get(&id)?.as_ref().map(|copy| copy.saved.clone()).or(empty_if_lost))
                });
            match saved_partitions
                .collect::<Option<Vec<_>>>()
                .filter(|saved_partitions| self.should_back_up(log) && !saved_partitions.is_empty())
            {
                Some(partitions) => logs.push(SavedLog {
                    name: log.name.clone(),
                    owner,
                    replicas,
                    settings,
                    properties: log.properties.clone(),
                    partitions,
                }),
                None => skipped_logs.push(log.name.clone()),
            }
        }
        (logs, skipped_logs)
    }

    /// Writes the file with the accounts, the users, and the metadata keys that are not attached to a lease. If the
    /// previous backup's file is identical and intact, it is reused.
    async fn save_core(&self, core: &Core, cluster: &str) -> Result<BackupFile> {
        let keys =
            core.unleased_keys().map(|(key, value, owner)| (key.into(), (value.into(), owner))).collect();
        let access = core.map().access();
        let users = SavedUsers {
            decoy_key: access.users().decoy_key().unwrap_or_default(),
            verifiers: access
                .users()
                .iter()
                .map(|user| (user.name.clone(), user.verifiers.clone()))
                .collect(),
        };
        let saved = SavedCore { keys, accounts: access.accounts().cloned().collect(), users };
        let encoded = self.uploader.encode(&saved.encode())?;
        if let Some(Manifest { keys, .. }) =
            self.earlier_manifests.last().filter(|last| last.keys.matches(&encoded.bytes))
            && self
                .history
                .store
                .read(&keys.0, keys.bytes())
                .await
                .is_ok_and(|stored| stored == encoded.bytes)
        {
            return Ok(keys.clone());
        }
        self.uploader.write(&format!("{cluster}/core/keys"), encoded).await
    }

    /// Reports the finished backup to the cluster: advances the `NEXT_BACKUP` cursors, which releases the records that
    /// were retained for this backup, and records the backup's time if it is complete.
    async fn notify_cluster(&mut self, manifest: &Manifest) -> Result<()> {
        if self.options.stale || self.options.copy_only {
            return Ok(());
        }
        let name: CursorName = CursorName::NEXT_BACKUP.parse().expect("`NEXT_BACKUP` is a valid cursor name");
        let advance_cursor = async |PartitionCopy { remote, saved, .. }: &mut PartitionCopy<'_>| {
            let is_waiting = |it: &tidelog_protocol::Cursor| it.name == name && it.offset < saved.bounds.end;
            // The cursor may have been deleted or moved since it was saved.
            if saved.cursors.iter().any(is_waiting) && remote.cursors().await?.iter().any(is_waiting) {
                remote
                    .set_cursor(
                        name,
                        OffsetAndEpoch::new(saved.bounds.end, saved.bounds.recovery_epoch),
                        /* expiry */ None,
                    )
                    .await?;
            }
            Ok(())
        };
        self.copies.run_step(REQUESTS_MAX, advance_cursor).await?;
        if manifest.kind == BackupKind::Complete {
            let core = self.uploader.client.consistent_core();
            core.execute(Command::RecordBackup { began_ms: manifest.began_ms })
                .await
                .map_err(Error::with_subject(CORE_SUBJECT))?;
        }
        Ok(())
    }
}

/// Returns the directory paths for a log's partitions, in partition order. The iterator does not end.
fn partition_dirs(cluster: &str, log: &LogInfo) -> impl Iterator<Item = String> {
    (0u32..).map(move |number| format!("{cluster}/{}/{number}", log.id))
}

/// Maps each partition's directory to the number of the last of `manifests` that has the partition, and to its bounds
/// in that backup.
fn previous_bounds(manifests: &[Manifest]) -> BTreeMap<&String, (u64, Bounds)> {
    manifests
        .iter()
        .flat_map(|it| it.partitions().map(|saved| (&saved.dir, (it.number, saved.bounds))))
        .collect()
}

/// Assigns the next backup number to the manifest and writes it. Returns false if the backup must be taken again,
/// either because another backup finished first and may be newer, or because a prune has marked one of its files for
/// deletion.
async fn publish(history: &mut BackupHistory<'_>, manifest: &mut Manifest) -> Result<bool> {
    let first_number = history.next_number();
    let mut requirements = Requirements::default();
    requirements.add(manifest);
    for _ in 0..ATTEMPTS_MAX {
        (manifest.number, manifest.after_prune) = (history.next_number(), history.last_prune.number);
        if !manifest.is_valid() {
            return Err(Error::Rejected(
                "the nodes returned inconsistent responses: run the backup again".into(),
            ));
        } else if history.append(manifest).await? {
            return Ok(true);
        }
        // Another backup or a prune took the number, and `history` now includes it. After a prune, try the next number,
        // provided that all files of this backup are still usable.
        let has_missing_files = requirements.0.iter().map(async |(dir, requirements)| {
            Ok(DirectoryListing::new(dir, requirements, &history.list_files(dir).await?.0)
                .missing_files(history.store)
                .next()
                .is_some())
        });
        if history.backups.last() >= Some(&first_number)
            || run_concurrently(LISTINGS_MAX, has_missing_files).await?.contains(&true)
        {
            break;
        }
    }
    Ok(false)
}
