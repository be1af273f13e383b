//! Plans a restore: selects the records to import, and builds the entries that import them. Nothing in this module
//! contacts a cluster.
//!
//! A point-in-time restore combines two backups. The base is the last backup before the target time, and provides the
//! start offsets, cursors, metadata keys and state machine snapshots. The first backup after that time provides the
//! records since the base, the fencing tokens and the accounts.

use crate::chain::Chains;
use crate::file::{BackupFile, Chunk, Fingerprint};
use crate::history::BackupHistory;
use crate::manifest::{
    BackupKind, Manifest, RECOVERY_EPOCHS_SKIPPED, SavedCore, SavedLog, SavedPartition, SavedSet, SavedState,
};
use crate::{COPIES_MAX, Error, Result, Store, requirements, run_concurrently};
use bytes::Bytes;
use std::time::Duration;
use tidelog_metadata::{Command, LocalRetention, LogInfo, LogSpec, Properties};
use tidelog_protocol::Cursor;
use tidelog_types::record::records_in_buffers;
use tidelog_types::{
    Compaction, Control, Import, Index, LogId, LogName, LogSettings, Offset, Offsets, Prefix, PrincipalId,
    RecordHeader, RecoveryEpoch, ReplicatedMs, Suspended,
};

/// The maximum number of bytes and of entries in one import request. A single larger entry is sent in a request of its
/// own.
const BATCH_BYTES_MAX: usize = 512 << 10;
const BATCH_ENTRIES_MAX: usize = 1024;
/// The maximum number of trimmed records that one gap entry stands for, and the size of such an entry. A gap entry
/// takes up offsets without holding records, so that the imported records get their original offsets.
const GAP_RECORDS_MAX: u64 = u32::MAX as u64;
const GAP_ENTRY_BYTES: u64 = 128;
/// How far a partition may exceed its local retention, because the archive uploads whole objects, and several at once.
const LOCAL_EXCESS_BYTES: u64 = 32 << 20;
const LOCAL_EXCESS_MS: u64 = 3600 * 1000;

pub(crate) const SET_BUCKET: &str = "Set one with `tidelog cluster set --archive`";

/// The options of a restore. By default, everything in the newest complete backup is restored.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The number of the backup.
    pub backup: Option<u64>,
    /// Restores only one log: its name in the backup, and the name to restore it under.
    pub log: Option<(String, String)>,
    /// For a point-in-time restore, the timestamp of the newest record to restore.
    pub until: Option<ReplicatedMs>,
    /// Whether records may be missing, because no backup contains them or their files are lost. Each affected partition
    /// gets a warning.
    pub allow_gaps: bool,
    /// Whether to open a log that needs a state machine even if none of its replicas runs one. Later backups and trims
    /// then treat it as a log without state.
    pub allow_missing_state: bool,
    /// Whether timestamps that lie in the future are clamped to the current time.
    pub clamp_times: bool,
    /// Whether to proceed even if the disks appear to be too small.
    pub ignore_space: bool,
    /// The name in the caller's certificate. The restore is rejected if the backup revokes this client.
    pub caller: Option<String>,
    /// Whether to stop after the checks, without changing anything.
    pub dry_run: bool,
}

impl RestoreOptions {
    fn includes(&self, log: &SavedLog) -> bool {
        self.log.as_ref().is_none_or(|(name, _)| *name == log.name)
    }
}

/// Everything that a restore will write to the cluster.
pub(crate) struct Plan {
    /// The number of the backup that provides the newest records.
    pub(crate) backup: u64,
    /// For a point-in-time restore, the number of the base backup.
    pub(crate) base_backup: Option<u64>,
    /// The number that the next backup or prune at the destination will get.
    pub(crate) next_number: u64,
    /// The recovery epoch of the original cluster's consistent core.
    pub(crate) recovery_epoch: RecoveryEpoch,
    /// The metadata keys and accounts, or `None` if only one log is restored.
    pub(crate) core: Option<SavedCore>,
    pub(crate) logs: Vec<LogPlan>,
    pub(crate) warnings: Vec<String>,
}

pub(crate) struct LogPlan {
    pub(crate) name: String,
    pub(crate) owner: PrincipalId,
    /// The log's partition count, replica count and settings during the restore.
    pub(crate) spec: LogSpec,
    properties: Properties,
    pub(crate) partitions: Vec<PartitionPlan>,
    /// The upper half of the new log's id, by which a repeated restore recognizes the log that it created earlier.
    id_prefix: u64,
}

pub(crate) struct PartitionPlan {
    /// The partition as it should be after the restore.
    pub(crate) saved: SavedPartition,
    /// The chunks to import. They are contiguous, and cover at least the range from the partition's start to its end.
    pub(crate) chunks: Vec<Chunk>,
    /// Whether the original partition fed a state machine. A point-in-time restore may replay it without a snapshot.
    pub(crate) needs_state_machine: bool,
    /// If the log is tiered, the size of the records that the nodes keep while the archive is up to date.
    pub(crate) local_bytes_max: Option<u64>,
    /// The reason why the partition may be missing records that it had at the target time.
    gap_reason: Option<String>,
}

/// One step of an import: the entries of `file` that lie within `offsets`, imported in `recovery_epoch` or a later
/// epoch.
pub(crate) struct ImportStep<'a> {
    pub(crate) file: &'a BackupFile,
    pub(crate) offsets: Offsets,
    pub(crate) recovery_epoch: RecoveryEpoch,
}

impl ImportStep<'_> {
    /// The `offsets` of a step that imports carried entries. These entries consume no offsets, so the range is unlimited
    /// in order to select every entry of the file.
    const CARRIED: Offsets = Offsets { start: Offset::ZERO, end: Offset(u64::MAX) };

    pub(crate) fn is_carried(&self) -> bool {
        self.offsets == ImportStep::CARRIED
    }
}

pub(crate) fn iso_time(ms: u64) -> String {
    let time = chrono::DateTime::from_timestamp_millis(ms.cast_signed()).unwrap_or_default();
    time.to_rfc3339_opts(chrono::SecondsFormat::Millis, true)
}

impl Plan {
    pub(crate) async fn new(store: &Store, options: &RestoreOptions) -> Result<Plan> {
        let history = BackupHistory::read(store).await?;
        let (manifest, base, mut gaps) = choose_backups(&history, options).await?;
        let has_consumer_groups = manifest.logs.iter().any(|log| log.name == LogName::GROUPS);
        let planner =
            Planner { history, has_consumer_groups, options, manifest: &manifest, base: base.as_ref() };
        let backup = manifest.number;
        let logs = planner.plan_logs(&mut gaps).await?;
        if let Some(gap) = gaps.first().filter(|_| !options.allow_gaps) {
            let suffix = if gaps.len() > 1 {
                format!(", and there are {} more gaps", gaps.len() - 1)
            } else {
                String::new()
            };
            let suggested_backup = base.as_ref().map_or(backup, |base| base.number);
            return Err(Error::Rejected(format!(
                "{gap}{suffix}. Nothing was changed. Use --backup {suggested_backup} without --until, or accept the loss with --allow-gaps"
            )));
        } else if let Some((name, _)) = options.log.as_ref().filter(|_| logs.is_empty()) {
            return Err(Error::Rejected(format!(
                "backup {backup} has no log {name}: `tidelog backup list` shows its logs"
            )));
        }
        let mut core = None;
        if options.log.is_none() {
            let core = core.insert(planner.history.saved_core(&manifest).await?);
            if let Some(caller_account) =
                core.accounts.iter().find(|it| it.revoked && options.caller.as_ref() == Some(&it.name))
            {
                return Err(Error::Rejected(format!(
                    "backup {backup} revokes the client {}, which is running this restore. Nothing was changed. \
                     Restore with the certificate of another admin",
                    caller_account.name
                )));
            }
            if let Some(base) = &base {
                core.keys = planner.history.saved_core(base).await?.keys;
            }
        }
        let has_newer_backups = options.backup.is_none()
            && options.until.is_none()
            && planner.history.backups.last() > Some(&backup);
        let notices = [
            (
                manifest.kind == BackupKind::Partial && core.is_some(),
                "is partial: it does not contain the logs that were skipped",
            ),
            (manifest.kind == BackupKind::Stale, "is stale: acknowledged records may be missing from it"),
            (
                has_newer_backups,
                "is the newest complete backup. Later backups are partial or stale; select one with --backup",
            ),
            (
                options.until.is_some() && base.is_none(),
                "has no predecessor from before the --until time, so keys, cursors, trims and log deletions are \
                 restored as of this later backup",
            ),
        ];
        let notices = notices
            .into_iter()
            .filter(|(applies, _)| *applies)
            .map(|(_, notice)| format!("backup {backup} {notice}"));
        let warnings = notices.chain(manifest.lost_partition_warnings()).chain(gaps).collect();
        Ok(Plan {
            backup,
            base_backup: base.as_ref().map(|base| base.number),
            next_number: planner.history.next_number(),
            recovery_epoch: manifest.recovery_epoch,
            core,
            logs,
            warnings,
        })
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = &PartitionPlan> {
        self.logs.iter().flat_map(|log| &log.partitions)
    }
}

/// Returns the backup that provides the newest records, the base backup, and a message for each gap that the backups
/// between them reveal.
async fn choose_backups(
    history: &BackupHistory<'_>,
    options: &RestoreOptions,
) -> Result<(Manifest, Option<Manifest>, Vec<String>)> {
    let mut newest = None;
    for number in history.select(options.backup)?.into_iter().rev() {
        let manifest = match history.manifest(number).await? {
            // Skip the corrupt manifest, because an earlier backup may cover the target time.
            Err(_)
                if options.until.is_some()
                    && options.backup.is_none()
                    && history.backups.first() < Some(&number) =>
            {
                continue;
            }
            manifest => manifest?,
        };
        if options.backup.is_some() || manifest.kind == BackupKind::Complete {
            newest = Some(manifest);
            break;
        }
    }
    let no_complete_backup = "has only partial or stale backups: select one with --backup";
    let mut chosen = newest
        .ok_or_else(|| Error::Rejected(format!("{} {no_complete_backup}", history.store.destination())))?;
    let Some(ReplicatedMs(until)) = options.until else { return Ok((chosen, None, Vec::new())) };
    if chosen.began_ms < until {
        let number = chosen.number;
        let time = iso_time(chosen.began_ms);
        return Err(Error::Rejected(format!(
            "backup {number} is only complete up to {time}. Choose an earlier time, omit --until, or take a new backup \
             first"
        )));
    }
    // Walk back through the earlier backups. `intermediate_logs` collects the logs of those that lie between the base
    // and the chosen backup: by the directory of its partition 0, each log's name and a backup that has it.
    let mut base = None;
    let mut gaps = Vec::new();
    let mut intermediate_logs = std::collections::BTreeMap::new();
    for &number in history.backups.range(..chosen.number).rev() {
        // The boolean says whether the backup is complete.
        match history.manifest(number).await?.map(|it| (it.kind == BackupKind::Complete, it)) {
            // An earlier backup also began after the target time, so it is the better choice.
            Ok((true, earlier)) if earlier.began_ms >= until && options.backup.is_none() => {
                (chosen, gaps, intermediate_logs) = (earlier, Vec::new(), Default::default());
            }
            Ok((true, earlier)) if earlier.ended_ms() <= until => {
                base = Some(earlier);
                break;
            }
            Ok((_, intermediate)) => {
                let logs = intermediate.logs.into_iter().filter(|log| options.includes(log));
                intermediate_logs.extend(logs.map(|log| (log.partitions[0].dir.clone(), (log.name, number))));
            }
            Err(corruption) => gaps.push(format!(
                "backup {number} may contain the logs and keys as of the --until time, but {corruption}"
            )),
        }
    }
    // A log that only an intermediate backup has cannot be restored, so it counts as a gap.
    base.iter()
        .chain([&chosen])
        .flat_map(Manifest::partitions)
        .for_each(|it| _ = intermediate_logs.remove(&it.dir));
    gaps.extend(intermediate_logs.into_values().map(|(log, number)| {
        format!("the log {log} may have existed at the --until time, but only backup {number} contains it")
    }));
    Ok((chosen, base, gaps))
}

struct Planner<'a> {
    history: BackupHistory<'a>,
    options: &'a RestoreOptions,
    /// The backup that provides the newest records.
    manifest: &'a Manifest,
    base: Option<&'a Manifest>,
    /// Whether the backup has the log in which Kafka's consumer groups store their offsets.
    has_consumer_groups: bool,
}

impl Planner<'_> {
    /// Plans all selected logs, and adds a message to `gaps` for each gap.
    async fn plan_logs(&self, gaps: &mut Vec<String>) -> Result<Vec<LogPlan>> {
        let is_selected = |log: &&SavedLog| self.options.includes(log);
        let base_logs = self.base.into_iter().flat_map(|base| &base.logs).filter(is_selected);
        // The directory of partition 0 identifies a log, because its path contains the log's id. A name can be reused.
        let mut base_logs =
            std::collections::BTreeMap::from_iter(base_logs.map(|log| (&log.partitions[0].dir, log)));
        let mut logs = Vec::new();
        for log in self.manifest.logs.iter().filter(is_selected) {
            let base_log = base_logs.remove(&log.partitions[0].dir);
            let plans =
                log.partitions.iter().enumerate().map(async |(number, saved)| match self.options.until {
                    // The consumer groups log is always restored in full, because its older rows may have been
                    // rewritten after the target time.
                    Some(until) if log.name != LogName::GROUPS => {
                        self.plan_until(
                            until,
                            &log.name,
                            saved,
                            base_log.and_then(|it| it.partitions.get(number)),
                        )
                        .await
                    }
                    _ => self.plan_as_saved(saved, saved.bounds.start).await,
                });
            let plans = run_concurrently(COPIES_MAX, plans).await?;
            let partition_gaps =
                plans.iter().enumerate().filter_map(|(number, it)| Some((number, it.gap_reason.as_ref()?)));
            gaps.extend(
                partition_gaps
                    .map(|(number, gap)| format!("partition {number} of the log {} {gap}", log.name)),
            );
            let base_may_be_pruned =
                self.options.until.is_some() && self.base.is_none() && self.history.last_prune.number > 0;
            if base_may_be_pruned
                && self.options.log.is_some()
                && plans.iter().all(|it| it.saved.bounds.end == Offset::ZERO)
            {
                gaps.push(format!(
                    "the log {} has no records as of the --until time, and a pruned backup may have \
                     contained an earlier log with the same name",
                    log.name
                ));
            }
            logs.push(self.plan_log(log, plans));
        }
        // The remaining logs of the base were deleted before the later backup.
        for log in base_logs.into_values() {
            let plans = log.partitions.iter().map(|saved| self.plan_as_saved(saved, saved.bounds.start));
            let plan = self.plan_log(log, run_concurrently(COPIES_MAX, plans).await?);
            // If a later log of the same name had been appended to by the target time, then this log had already been
            // deleted. Otherwise this log takes the later log's place.
            logs.retain(|it: &LogPlan| {
                it.name != plan.name || it.partitions.iter().any(PartitionPlan::has_appended_record)
            });
            if logs.iter().all(|it| it.name != plan.name) {
                let name = &log.name;
                let later_backup = self.manifest.number;
                gaps.push(format!(
                    "the log {name} was deleted before backup {later_backup}, so its last records are not in any backup"
                ));
                logs.push(plan);
            }
        }
        Ok(logs)
    }

    fn plan_log(&self, saved: &SavedLog, partitions: Vec<PartitionPlan>) -> LogPlan {
        let name = self.options.log.as_ref().map_or(&saved.name, |(_, name)| name).clone();
        let saved_partitions = Vec::from_iter(partitions.iter().map(|it| &it.saved));
        // The same backup and options yield the same prefix, so a repeated restore continues its own log and no other.
        let identity =
            serde_json::to_vec(&(self.manifest.began_ms, self.options.log.is_some(), saved_partitions));
        let id_prefix =
            twox_hash::XxHash64::oneshot(0, &identity.expect("numbers and strings always serialize to JSON"));
        // The log rejects reads and ordinary writes until the restore is finished.
        let settings = LogSettings { suspended: Suspended::Everything, ..saved.settings };
        let spec = LogSpec { partitions: partitions.len() as u32, replicas: Some(saved.replicas), settings };
        // A copy that an operator restores under another name does not count against the owner's quota.
        let owner = if name == saved.name { saved.owner } else { PrincipalId::NONE };
        let mut properties = saved.properties.clone();
        if self.options.log.is_some() {
            properties.remove(LogInfo::TOPIC_ID);
        } else if self.has_consumer_groups {
            // The committed offsets of consumer groups refer to topics by id, so the original id must be preserved. It
            // is the second component of the directory `CLUSTER/LOG/PARTITION`.
            properties
                .entry(LogInfo::TOPIC_ID.into())
                .or_insert(saved.partitions[0].dir.split('/').nth(1).unwrap_or_default().into());
        }
        LogPlan { name, owner, spec, properties, partitions, id_prefix }
    }

    /// Plans a partition exactly as it was saved. Its chain of chunks is followed back towards `min_offset`.
    async fn plan_as_saved(&self, saved: &SavedPartition, min_offset: Offset) -> Result<PartitionPlan> {
        let mut plan = PartitionPlan {
            saved: saved.clone(),
            chunks: Vec::new(),
            needs_state_machine: saved.state.is_some(),
            local_bytes_max: None,
            gap_reason: None,
        };
        let chains = Chains::new(&self.history.list_files(&saved.dir).await?.0);
        plan.follow_chain(&chains, min_offset);
        let chain_start = plan.first_offset();
        if chain_start <= saved.bounds.start {
            return Ok(plan);
        } else if !self.options.allow_gaps
            || saved.state.as_ref().is_some_and(|state| state.end < chain_start)
        {
            return Err(requirements::broken_chain_error(self.history.store, &saved.dir, chain_start));
        }
        // A file is missing, and gaps are allowed. A partition cannot have holes, so it gets only the records on one
        // side of the missing file: the last contiguous range of chunks that begins before the target time.
        while let Some(until) = self.options.until
            && plan.chunks.first().is_none_or(|chunk| chunk.time_ms > until.0)
            && let Some(tip) =
                chains.tips().find(|(end, _)| (saved.bounds.start..plan.first_offset()).contains(end))
        {
            (plan.saved.bounds.end, plan.saved.last) = tip;
            plan.follow_chain(&chains, min_offset);
        }
        plan.saved.bounds.start = saved.bounds.start.max(plan.first_offset());
        plan.saved.carried.take_if(|_| plan.saved.bounds.start > saved.bounds.start);
        Ok(PartitionPlan {
            gap_reason: Some(format!(
                "is missing the backup file with its records below offset {chain_start}"
            )),
            ..plan
        })
    }

    /// Plans a partition as it was at the time `until`. `saved` is the partition in the first backup after that time,
    /// and `base_partition` is the same partition in the base backup.
    async fn plan_until(
        &self,
        until: ReplicatedMs,
        log: &str,
        saved: &SavedPartition,
        base_partition: Option<&SavedPartition>,
    ) -> Result<PartitionPlan> {
        let empty = SavedPartition::default();
        // The source of the start offset, the cursors and the seal. A partition that the base does not have was created
        // later, so it starts out empty. Without a base, the later backup has to serve.
        let at_base = base_partition.or(self.base.map(|_| &empty)).unwrap_or(saved);
        // The later backup's set is not used if it begins after the base's start, because the restore must undo a trim
        // that happened after the base backup.
        let has_later_set = usable_set(saved, until).is_some_and(|set| set.start <= at_base.log_start());
        let start =
            if has_later_set { saved.bounds.start } else { at_base.bounds.start.min(saved.bounds.start) };
        let mut plan = self.plan_as_saved(saved, start).await?;
        if let Some(base_partition) = base_partition {
            self.join_chains(&mut plan, base_partition, start).await?;
        }
        let first_offset = plan.first_offset();
        let end = self.end_at(until, &plan).await?;
        // Without a base or a carried set, nothing shows whether the records below the start existed at the target
        // time.
        let has_unknown_prefix = start > Offset::ZERO && self.base.is_none() && !has_later_set;
        let ends_before_backups = end < start || end == start && has_unknown_prefix;
        let gap = match base_partition {
            _ if plan.gap_reason.is_some() => plan.gap_reason.take(),
            _ if first_offset > start => {
                let covered_end =
                    base_partition.map(|it| it.bounds.end).filter(|end| *end < first_offset).unwrap_or(start);
                Some(format!("has no backup of the records from offset {covered_end} to {first_offset}"))
            }
            _ if ends_before_backups => Some(format!(
                "has no backup of its records as of the --until time, which are below offset {start}"
            )),
            Some(base_partition) if !self.continues_base(base_partition, &plan).await? => {
                Some("lost records between the backups before and after the --until time".into())
            }
            _ => None,
        };
        // Prefer the later backup's snapshot to that of the base. Either is usable only if it ends within the imported
        // records.
        let candidate_states = [
            saved.state.as_ref().filter(|_| first_offset < end),
            at_base.state.as_ref().filter(|_| gap.is_none()),
        ];
        let state = candidate_states
            .into_iter()
            .flatten()
            .find(|state| (first_offset..=end).contains(&state.end))
            .cloned();
        // Without a snapshot, a state can be rebuilt only by replaying from offset 0.
        let is_state_missing = saved.state.is_some() && state.is_none() && first_offset > Offset::ZERO;
        // After a gap, fall back to the base backup if the later backup adds no records to it, or leaves no usable
        // state.
        let is_base_better =
            |base: &SavedPartition| is_state_missing || end <= first_offset.max(base.bounds.end);
        if let Some(base_partition) = base_partition.filter(|it| gap.is_some() && is_base_better(it)) {
            plan = self.plan_as_saved(base_partition, base_partition.bounds.start).await?;
            plan.saved.tokens.clone_from(&saved.tokens);
        } else if is_state_missing {
            return Err(Error::Rejected(format!(
                "the log {log} has a state machine, but no usable snapshot from before the --until time. Nothing was \
                 changed. Choose a later time, or omit --until"
            )));
        } else {
            let SavedPartition { bounds, cursors, carried, .. } = &mut plan.saved;
            bounds.sealed = at_base.bounds.sealed && end == bounds.end;
            (bounds.start, bounds.end) = (start.clamp(first_offset, end), end);
            *carried = [at_base, saved]
                .into_iter()
                .filter(|it| it.bounds.start == bounds.start)
                .find_map(|it| usable_set(it, until));
            rewind_cursors(cursors, &at_base.cursors, start.min(at_base.log_start()));
            plan.saved.state = state;
        }
        plan.needs_state_machine = saved.state.is_some() || plan.saved.state.is_some();
        // If records were appended after the base backup and lost before the next backup, the only trace is a new
        // recovery epoch. A partition that a restore created since the base has a higher epoch too, but has lost
        // nothing. It is recognized because a restore skips `RECOVERY_EPOCHS_SKIPPED` epochs, which is more than a
        // recovery does.
        let epoch_delta = saved.bounds.recovery_epoch.0.saturating_sub(at_base.bounds.recovery_epoch.0);
        let was_recovered =
            epoch_delta > 0 && (base_partition.is_some() || epoch_delta < RECOVERY_EPOCHS_SKIPPED);
        let recovery_warning = "went through a disaster recovery between the backups before and after the --until time, and may have lost \
             records";
        Ok(PartitionPlan { gap_reason: gap.or(was_recovered.then(|| recovery_warning.into())), ..plan })
    }

    /// Puts the base backup's chunks from `start` on before those in `plan`, if the encryption keys were rotated
    /// between the two backups. Chunks that are encrypted for different keys are not linked to each other.
    async fn join_chains(
        &self,
        plan: &mut PartitionPlan,
        base_partition: &SavedPartition,
        start: Offset,
    ) -> Result<()> {
        let boundary = plan.first_offset();
        let keys_rotated = self.base.is_some_and(|base| base.recipients != self.manifest.recipients);
        let is_contiguous = base_partition.bounds.recovery_epoch == plan.recovery_epoch()
            && base_partition.bounds.end >= boundary;
        if !keys_rotated || !is_contiguous {
            return Ok(());
        }
        let mut older_chunks = self.plan_as_saved(base_partition, start).await?.chunks;
        older_chunks.retain(|chunk| chunk.offsets.start < boundary);
        if let Some(last) = older_chunks.last_mut().filter(|last| last.offsets.end >= boundary) {
            // Cut the last old chunk at the boundary. Its timestamp no longer applies, and 0 keeps the search for the
            // target time from stopping at this chunk.
            last.offsets.end = boundary;
            last.time_ms = 0;
            plan.chunks.splice(..0, older_chunks);
        }
        Ok(())
    }

    /// Returns the offset of the first record in `plan` that is newer than `until`, or the plan's end if there is none.
    async fn end_at(&self, until: ReplicatedMs, plan: &PartitionPlan) -> Result<Offset> {
        let end = plan.saved.bounds.end;
        let Some(chunk) = plan.chunks.iter().find(|chunk| chunk.time_ms > until.0) else { return Ok(end) };
        let headers = self.history.store.read_headers(&chunk.file).await?;
        Ok(headers.iter().find(|it| it.timestamp > until).map_or(end, |newer_header| newer_header.offset))
    }

    /// Whether the chunks in `plan` continue the history that the base backup saved for this partition.
    async fn continues_base(&self, base_partition: &SavedPartition, plan: &PartitionPlan) -> Result<bool> {
        let end = base_partition.bounds.end;
        let recipients = self.base.map_or(&[][..], |base| &base.recipients);
        Ok(match plan.chunks.iter().find(|chunk| chunk.offsets.end >= end) {
            // The chunks do not overlap the base, so only the recovery epochs can be compared.
            _ if end <= plan.first_offset() => {
                end == Offset::ZERO || base_partition.bounds.recovery_epoch == plan.recovery_epoch()
            }
            // Otherwise, the chunk at the base's end must contain the base's last entry.
            Some(chunk) if chunk.last == base_partition.last => true,
            Some(chunk) => self
                .history
                .store
                .read_headers(&chunk.file)
                .await?
                .iter()
                .any(|it| Fingerprint::from_entry(it, recipients) == base_partition.last),
            None => false,
        })
    }
}

/// Returns the partition's carried set, if it can replace the records below the saved start because none of them is
/// newer than `until`.
fn usable_set(partition: &SavedPartition, until: ReplicatedMs) -> Option<SavedSet> {
    partition.carried.clone().filter(|set| set.is_complete_at(until))
}

/// Moves the later backup's `cursors` back to where the base backup has them. A cursor that was created after the base
/// backup could have been at any offset, so it is restored at `log_start`.
fn rewind_cursors(cursors: &mut Vec<Cursor>, base_cursors: &[Cursor], log_start: Offset) {
    cursors.retain(|later_cursor| base_cursors.iter().all(|it| it.name != later_cursor.name));
    cursors.iter_mut().for_each(|later_cursor| later_cursor.offset = log_start);
    cursors.splice(..0, base_cursors.iter().copied());
    cursors.truncate(tidelog_types::limits::CURSORS_MAX);
}

impl LogPlan {
    /// Returns an id for the new log. Half of it is random, because the consistent core rejects the id of a deleted
    /// log, so a restore that is repeated after an abort needs a different id.
    pub(crate) fn id(&self, random: u64) -> LogId {
        LogId(u128::from(self.id_prefix) << 64 | u128::from(random))
    }

    pub(crate) fn create_command(&self, random: u64) -> Command {
        let name = self.name.clone();
        let mut properties = self.properties.clone();
        if self.pauses_uploads() {
            properties.insert(LocalRetention::PAUSED.into(), "true".into());
        }
        Command::CreateTopic {
            log: self.id(random),
            name,
            spec: self.spec,
            placement_nodes: Default::default(),
            properties,
        }
    }

    /// Plans for the archive to take the old records of a tiered log during its restore. Returns a warning if that is
    /// not possible.
    pub(crate) fn plan_tiering(&mut self, has_bucket: bool, now_ms: u64) -> Option<String> {
        let name = &self.name;
        let retention = LocalRetention::enforced(&self.properties)?;
        if !has_bucket {
            return Some(format!("the log {name} is tiered, but this cluster has no bucket. {SET_BUCKET}"));
        } else if self.pauses_uploads() {
            return Some(format!(
                "the log {name} has compacted records, and is not archived until they expire or are trimmed"
            ));
        }
        for partition in self.partitions.iter_mut().filter(|partition| !partition.needs_state_machine) {
            let young_bytes = retention.age_ms.map(|age_ms| {
                let oldest_ms = now_ms.saturating_sub(age_ms).saturating_sub(age_ms.min(LOCAL_EXCESS_MS));
                let chunks = partition.chunks.iter().filter(|chunk| chunk.time_ms >= oldest_ms);
                chunks.map(|chunk| chunk.file.content_bytes()).sum()
            });
            let local_bytes = young_bytes.into_iter().chain(retention.bytes).min();
            partition.local_bytes_max = local_bytes.map(|bytes| bytes.saturating_add(LOCAL_EXCESS_BYTES));
        }
        None
    }

    /// Whether the uploads of a tiered log must pause during its restore. A carried set is imported last, and a
    /// partition with archived records would reject it.
    pub(crate) fn pauses_uploads(&self) -> bool {
        let is_uploading =
            LocalRetention::enforced(&self.properties).is_some_and(|it| it != Default::default());
        is_uploading && self.partitions.iter().any(|partition| partition.saved.carried.is_some())
    }

    pub(crate) fn is_tiered(&self) -> bool {
        LocalRetention::of(&self.properties).is_some()
    }

    /// Whether the log with this id was created from this plan, possibly by an earlier call.
    pub(crate) fn has_created(&self, log: LogId) -> bool {
        log.0 >> 64 == u128::from(self.id_prefix)
    }
}

impl PartitionPlan {
    /// Replaces the chunks with the chain that leads from the partition's end back towards `min_offset`.
    fn follow_chain(&mut self, chains: &Chains, min_offset: Offset) {
        self.chunks = chains.walk_back(self.saved.tip(), min_offset).cloned().collect();
        self.chunks.reverse();
    }

    /// The offset of the first imported record.
    fn first_offset(&self) -> Offset {
        self.chunks.first().map_or(self.saved.bounds.end, |chunk| chunk.offsets.start)
    }

    /// The records that readers will see.
    pub(crate) fn offsets(&self) -> Offsets {
        Offsets { start: self.saved.log_start(), end: self.saved.bounds.end }
    }

    /// Whether the partition has a record that was appended to it rather than imported by a restore. Imported records
    /// are older than their log, and belong to earlier recovery epochs.
    fn has_appended_record(&self) -> bool {
        self.chunks.iter().any(|chunk| {
            chunk.recovery_epoch == self.recovery_epoch() && chunk.offsets.start < self.saved.bounds.end
        })
    }

    /// The recovery epoch of the original partition at the time of the backup.
    pub(crate) fn recovery_epoch(&self) -> RecoveryEpoch {
        self.saved.bounds.recovery_epoch
    }

    /// The recovery epoch in which the import begins. A reader's position from an earlier epoch cannot be validated, so
    /// it counts as diverged from the restored log.
    pub(crate) fn first_recovery_epoch(&self) -> RecoveryEpoch {
        self.chunks.first().map_or(self.recovery_epoch(), |chunk| chunk.recovery_epoch)
    }

    /// The disk space that a replica still needs if it already has the records below `imported_end`. A snapshot counts
    /// twice, because it is stored both in the log and in a file.
    pub(crate) fn disk_bytes(&self, imported_end: Offset) -> u64 {
        // A step without offsets imports a part of the snapshot, and the shift doubles its size.
        let step_bytes =
            |step: ImportStep<'_>| step.file.content_bytes() << u8::from(step.offsets.is_empty());
        self.steps(imported_end).map(step_bytes).sum::<u64>().min(self.local_bytes_max.unwrap_or(u64::MAX))
            + self.first_offset().0.saturating_sub(imported_end.0) / GAP_RECORDS_MAX * GAP_ENTRY_BYTES
    }

    /// Returns the control entries that precede the first record, batched into request payloads. They announce the
    /// snapshot, and cover the trimmed offsets with gap entries.
    pub(crate) fn leading_entries(&self) -> impl Iterator<Item = Bytes> {
        let snapshot_start = |state: &SavedState| {
            Control::Import(Import::SnapshotStart { end: state.end, chunks: state.chunks.len() as u64 })
        };
        let announcements = self
            .saved
            .state
            .iter()
            .map(move |state| RecordHeader::of_control(snapshot_start(state), Offset::ZERO));
        let first_offset = self.first_offset().0;
        let gaps = (0..first_offset).step_by(GAP_RECORDS_MAX as usize).map(Offset).map(move |start| {
            let count = u32::try_from(first_offset - start.0).unwrap_or(u32::MAX);
            let mut gap = RecordHeader::of_control(
                Control::Import(Import::Gap { end: start.plus(count.into()) }),
                start,
            );
            gap.batch.count = count;
            gap
        });
        let mut entries = announcements.chain(gaps).map(|header| header.with_payload(&[]));
        std::iter::repeat_with(move || Bytes::from_iter(entries.by_ref().take(BATCH_ENTRIES_MAX).flatten()))
            .take_while(|batch| !batch.is_empty())
    }

    /// Returns the steps that may remain if the partition already has the records below `imported_end`. The snapshot's
    /// chunks are imported after the records that the snapshot covers, and a carried set after all records.
    pub(crate) fn steps(&self, imported_end: Offset) -> impl Iterator<Item = ImportStep<'_>> {
        let record_steps = |start: Offset, end: Offset| {
            self.chunks.iter().filter_map(move |chunk| {
                let offsets =
                    Offsets { start: start.max(chunk.offsets.start), end: end.min(chunk.offsets.end) };
                (!offsets.is_empty()).then_some(ImportStep {
                    file: &chunk.file,
                    offsets,
                    recovery_epoch: chunk.recovery_epoch,
                })
            })
        };
        let snapshot_end = self.saved.state.as_ref().map_or(Offset::ZERO, |state| state.end);
        let snapshot_chunks = self.saved.state.iter().flat_map(|state| &state.chunks);
        let snapshot_chunks = snapshot_chunks.map(move |file| ImportStep {
            file,
            offsets: Offsets::new(snapshot_end, 0),
            recovery_epoch: RecoveryEpoch(0),
        });
        let all_steps = record_steps(Offset::ZERO, snapshot_end)
            .chain(snapshot_chunks)
            .chain(record_steps(snapshot_end, self.saved.bounds.end))
            .chain(self.saved.carried.iter().flat_map(|set| &set.files).map(|file| ImportStep {
                file,
                offsets: ImportStep::CARRIED,
                recovery_epoch: RecoveryEpoch(0),
            }));
        all_steps.filter(move |step| step.offsets.end > imported_end || step.offsets.start == imported_end)
    }

    /// Returns the request that makes the imported carried entries the partition's set, if there are any.
    pub(crate) fn compaction(&self) -> Option<Compaction> {
        self.saved.carried.as_ref().map(|set| Compaction {
            cycle: set.cycle,
            start: set.start,
            end: self.saved.bounds.start.into(),
            oldest_tombstone: set.oldest_tombstone,
            ..Compaction::default()
        })
    }

    /// Returns the control entries that follow the last record: the fencing tokens, the start offset, the seal and the
    /// cursors.
    pub(crate) fn trailing_entries(&self) -> Bytes {
        let Offsets { start, end } = self.offsets();
        let tokens = self.saved.tokens.iter().map(|fence| Control::Import(Import::Token(*fence)));
        let trim = Control::LogStart { index: Index::ZERO, offset: start, prefix: Prefix::None };
        let seal = self.saved.bounds.sealed.then_some(Control::Seal);
        let to_ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1);
        let cursors = self.saved.cursors.iter().map(|cursor| Control::Cursor {
            name: cursor.name.pack(),
            offset: Some(cursor.offset.clamp(start, end)),
            expiry_ms: cursor.expires_in.map_or(0, to_ms),
            token: self.saved.cursor_tokens.get(&cursor.name).copied().unwrap_or(0),
        });
        let controls = tokens.chain([trim]).chain(seal).chain(cursors);
        controls.flat_map(|control| RecordHeader::of_control(control, end).with_payload(&[])).collect()
    }
}

/// Splits the entries that lie within `offsets` into request payloads. Stops at the first bytes that are not a valid
/// entry.
pub(crate) fn split_into_batches(entries: &Bytes, offsets: Offsets) -> Vec<Bytes> {
    // Each batch is a byte range of `entries`, and the number of entries in that range.
    let mut batches = Vec::<(std::ops::Range<usize>, usize)>::new();
    let mut position = 0;
    for (header, ..) in records_in_buffers(std::slice::from_ref(entries)).flatten() {
        let end = position + header.record_bytes();
        match batches.last_mut() {
            _ if header.offset < offsets.start || header.offsets().end > offsets.end => {}
            Some((range, count)) if end - range.start <= BATCH_BYTES_MAX && *count < BATCH_ENTRIES_MAX => {
                (range.end, *count) = (end, *count + 1);
            }
            _ => batches.push((position..end, 1)),
        }
        position = end;
    }
    batches.into_iter().map(|(range, _)| entries.slice(range)).collect()
}
