//! The records that a restore imports, and the entries that do it. Nothing here reaches a cluster.
//!
//! A restore up to a time takes two backups. The *base* is the last one before that time, and gives starts, cursors, keys and
//! states. The first one after it gives the records since then, and the tokens and accounts.

use crate::chain::Chains;
use crate::file::{BackupFile, Chunk, Link};
use crate::manifest::{BackupKind, ERAS_SKIPPED, Manifest, SavedCore, SavedLog, SavedPartition, SavedState};
use crate::sequence::Sequence;
use crate::{COPIES_MAX, Error, Result, Store, each, needs};
use bytes::Bytes;
use std::time::Duration;
use tidelog_metadata::{Command, LogInfo, LogSpec, Properties};
use tidelog_types::record::in_pieces;
use tidelog_types::{
    Control, Era, Import, Index, LogId, LogName, LogSettings, Offset, Offsets, PrincipalId, RecordHeader,
    ReplicatedMs, Suspended,
};

/// The most bytes and entries of one request, unless its only entry is larger.
const RUN_BYTES_MAX: usize = 512 << 10;
const RUN_ENTRIES_MAX: usize = 1024;
/// The most trimmed records that one entry stands for, and its bytes.
const GAP_RECORDS: u64 = u32::MAX as u64;
const GAP_BYTES: u64 = 128;

/// The options of a restore. The default restores all of the newest complete backup.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The number of the backup.
    pub backup: Option<u64>,
    /// The name of one log in the backup, and the name that it is to get.
    pub log: Option<(String, String)>,
    /// The time of the newest record to restore.
    pub until: Option<ReplicatedMs>,
    /// Whether records may be missing, because no backup has them or their files are gone. Each affected partition gets a warning.
    pub allow_gaps: bool,
    /// Whether a log that needs a state machine is opened although none of its replicas runs one. Later backups and trims
    /// then treat it as a log without a state.
    pub allow_missing_state: bool,
    /// Whether records from the future get the present time.
    pub clamp_times: bool,
    /// Whether the restore begins although the disks seem too small.
    pub ignore_space: bool,
    /// The name in the caller's certificate. The backup must not revoke it.
    pub caller: Option<String>,
    /// Whether the restore ends after its checks.
    pub dry_run: bool,
}

impl RestoreOptions {
    fn wants(&self, log: &SavedLog) -> bool {
        self.log.as_ref().is_none_or(|(name, _)| *name == log.name)
    }
}

pub(crate) struct Plan {
    pub(crate) backup: u64,
    pub(crate) base: Option<u64>,
    /// The era of the original core.
    pub(crate) era: Era,
    /// `None` for the restore of one log.
    pub(crate) core: Option<SavedCore>,
    pub(crate) logs: Vec<LogPlan>,
    pub(crate) warnings: Vec<String>,
}

pub(crate) struct LogPlan {
    pub(crate) name: String,
    pub(crate) owner: PrincipalId,
    /// Its shape during the restore.
    pub(crate) spec: LogSpec,
    properties: Properties,
    pub(crate) partitions: Vec<PartitionPlan>,
    /// The upper half of the new log's id. A repeated restore knows its own log by it.
    mark: u64,
}

pub(crate) struct PartitionPlan {
    /// The partition as it is to be.
    pub(crate) saved: SavedPartition,
    /// They follow each other without a gap, from the start or an earlier offset to the end or a later one.
    pub(crate) chunks: Vec<Chunk>,
    /// Whether the original partition fed a state machine. A point-in-time restore may replay it without a snapshot.
    pub(crate) needs_state_machine: bool,
    /// The reason why it may lack records that it had at the wanted time.
    gap: Option<String>,
}

/// The import of those entries of a file that lie within `offsets`, in `era` or a later one.
pub(crate) struct ImportStep<'a> {
    pub(crate) file: &'a BackupFile,
    pub(crate) offsets: Offsets,
    pub(crate) era: Era,
}

pub(crate) fn iso_time(ms: u64) -> String {
    let time = chrono::DateTime::from_timestamp_millis(ms.cast_signed()).unwrap_or_default();
    time.to_rfc3339_opts(chrono::SecondsFormat::Millis, true)
}

impl Plan {
    pub(crate) async fn new(store: &Store, options: &RestoreOptions) -> Result<Plan> {
        let sequence = Sequence::read(store).await?;
        let (manifest, base, mut gaps) = choose_backups(&sequence, options).await?;
        let has_groups = manifest.logs.iter().any(|log| log.name == LogName::GROUPS);
        let planner = Planner { sequence, has_groups, options, manifest: &manifest, base: base.as_ref() };
        let (backup, logs) = (manifest.number, planner.logs(&mut gaps).await?);
        if let Some(gap) = gaps.first().filter(|_| !options.allow_gaps) {
            let more = if gaps.len() > 1 {
                format!(", and there are {} more gaps", gaps.len() - 1)
            } else {
                String::new()
            };
            let whole = base.as_ref().map_or(backup, |base| base.number);
            return Err(Error::Refused(format!(
                "{gap}{more}. Nothing was changed. Use --backup {whole} without --until, or accept the loss with --allow-gaps"
            )));
        } else if let Some((name, _)) = options.log.as_ref().filter(|_| logs.is_empty()) {
            return Err(Error::Refused(format!(
                "backup {backup} has no log {name}: `tidelog backup list` shows its logs"
            )));
        }
        let mut core = None;
        if options.log.is_none() {
            let core = core.insert(manifest.core(store).await?);
            if let Some(own) =
                core.accounts.iter().find(|it| it.revoked && options.caller.as_ref() == Some(&it.name))
            {
                return Err(Error::Refused(format!(
                    "backup {backup} revokes the client {}. Nothing was changed. Restore with the certificate of another admin",
                    own.name
                )));
            }
            if let Some(base) = &base {
                core.keys = base.core(store).await?.keys;
            }
        }
        let is_skipped = options.backup.is_none()
            && options.until.is_none()
            && planner.sequence.backups.last() > Some(&backup);
        let remarks = [
            (
                manifest.kind == BackupKind::Partial && core.is_some(),
                "is partial: it lacks the logs that were skipped",
            ),
            (manifest.kind == BackupKind::Stale, "is stale: it may lack acknowledged records"),
            (is_skipped, "is the newest complete one. Later ones are partial or stale, and need --backup"),
            (
                manifest.is_of_0_1() && core.is_some(),
                "is of version 0.1, which saved no rights, quotas or revocations",
            ),
            (
                options.until.is_some() && base.is_none(),
                "has no backup before that time, so the keys, cursors, trims and deleted logs are those of its own, later time",
            ),
        ];
        let remarks = remarks
            .into_iter()
            .filter(|(applies, _)| *applies)
            .map(|(_, it)| format!("backup {backup} {it}"));
        let warnings = remarks.chain(manifest.losses()).chain(gaps).collect();
        Ok(Plan { backup, base: base.map(|base| base.number), era: manifest.era, core, logs, warnings })
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = &PartitionPlan> {
        self.logs.iter().flat_map(|log| &log.partitions)
    }
}

/// Returns the backup with the last records, the base, and a sentence for each gap that the backups between them show.
async fn choose_backups(
    sequence: &Sequence<'_>,
    options: &RestoreOptions,
) -> Result<(Manifest, Option<Manifest>, Vec<String>)> {
    let mut newest = None;
    for number in sequence.select(options.backup)?.into_iter().rev() {
        let manifest = match sequence.manifest(number).await? {
            // An earlier backup may reach that time.
            Err(_)
                if options.until.is_some()
                    && options.backup.is_none()
                    && sequence.backups.first() < Some(&number) =>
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
    let none = "has only partial or stale backups: name one with --backup";
    let mut chosen =
        newest.ok_or_else(|| Error::Refused(format!("{} {none}", sequence.store.destination())))?;
    let Some(ReplicatedMs(until)) = options.until else { return Ok((chosen, None, Vec::new())) };
    if chosen.began_ms < until {
        let (number, time) = (chosen.number, iso_time(chosen.began_ms));
        return Err(Error::Refused(format!(
            "backup {number} has all records only up to {time}. Choose an earlier time, leave --until out, or take a backup first"
        )));
    }
    let (mut base, mut gaps, mut passing) = (None, Vec::new(), std::collections::BTreeMap::new());
    for &number in sequence.backups.range(..chosen.number).rev() {
        match sequence.manifest(number).await?.map(|it| (it.kind == BackupKind::Complete, it)) {
            Ok((true, earlier)) if earlier.began_ms >= until && options.backup.is_none() => {
                (chosen, gaps, passing) = (earlier, Vec::new(), Default::default());
            }
            Ok((true, earlier)) if earlier.ended_ms() <= until => {
                base = Some(earlier);
                break;
            }
            Ok((_, between)) => {
                let logs = between.logs.into_iter().filter(|log| options.wants(log));
                passing.extend(logs.map(|log| (log.partitions[0].dir.clone(), (log.name, number))));
            }
            Err(damage) => {
                gaps.push(format!("backup {number} may have the logs and keys of that time, and {damage}"))
            }
        }
    }
    base.iter().chain([&chosen]).flat_map(Manifest::partitions).for_each(|it| _ = passing.remove(&it.dir));
    gaps.extend(passing.into_values().map(|(log, number)| {
        format!("the log {log} may have existed at that time, and only backup {number} has it")
    }));
    Ok((chosen, base, gaps))
}

struct Planner<'a> {
    sequence: Sequence<'a>,
    options: &'a RestoreOptions,
    manifest: &'a Manifest,
    base: Option<&'a Manifest>,
    has_groups: bool,
}

impl Planner<'_> {
    /// Returns the logs, and adds a sentence for each gap.
    async fn logs(&self, gaps: &mut Vec<String>) -> Result<Vec<LogPlan>> {
        let is_wanted = |log: &&SavedLog| self.options.wants(log);
        let earlier = self.base.into_iter().flat_map(|base| &base.logs).filter(is_wanted);
        let mut earlier =
            std::collections::BTreeMap::from_iter(earlier.map(|log| (&log.partitions[0].dir, log)));
        let mut logs = Vec::new();
        for log in self.manifest.logs.iter().filter(is_wanted) {
            let before = earlier.remove(&log.partitions[0].dir);
            let plans =
                log.partitions.iter().enumerate().map(async |(number, saved)| match self.options.until {
                    // Its older rows may have been written again after that time.
                    Some(until) if log.name != LogName::GROUPS => {
                        self.up_to(until, &log.name, saved, before.and_then(|it| it.partitions.get(number)))
                            .await
                    }
                    _ => self.whole(saved, saved.bounds.start).await,
                });
            let plans = each(COPIES_MAX, plans).await?;
            let found = plans.iter().enumerate().filter_map(|(number, it)| Some((number, it.gap.as_ref()?)));
            gaps.extend(
                found.map(|(number, gap)| format!("partition {number} of the log {} {gap}", log.name)),
            );
            let is_pruned =
                self.options.until.is_some() && self.base.is_none() && self.sequence.prune.number > 0;
            if is_pruned
                && self.options.log.is_some()
                && plans.iter().all(|it| it.saved.bounds.end == Offset::ZERO)
            {
                gaps.push(format!("the log {} has no record of that time, and a pruned backup may have had an earlier log of its name", log.name));
            }
            logs.push(self.log(log, plans));
        }
        for log in earlier.into_values() {
            let plans = log.partitions.iter().map(|saved| self.whole(saved, saved.bounds.start));
            let plan = self.log(log, each(COPIES_MAX, plans).await?);
            // A successor that was appended to shows that the log was deleted before that time.
            logs.retain(|it: &LogPlan| {
                it.name != plan.name || it.partitions.iter().any(PartitionPlan::has_own_record)
            });
            if logs.iter().all(|it| it.name != plan.name) {
                let (name, later) = (&log.name, self.manifest.number);
                gaps.push(format!(
                    "the log {name} was deleted before backup {later}, so its last records are in no backup"
                ));
                logs.push(plan);
            }
        }
        Ok(logs)
    }

    fn log(&self, saved: &SavedLog, partitions: Vec<PartitionPlan>) -> LogPlan {
        let name = self.options.log.as_ref().map_or(&saved.name, |(_, name)| name).clone();
        let parts = Vec::from_iter(partitions.iter().map(|it| &it.saved));
        let all = serde_json::to_vec(&(self.manifest.began_ms, self.options.log.is_some(), parts));
        let mark = twox_hash::XxHash64::oneshot(0, &all.expect("these are numbers and texts"));
        let settings = LogSettings { suspended: Suspended::Everything, ..saved.settings };
        let spec = LogSpec { partitions: partitions.len() as u32, replicas: Some(saved.replicas), settings };
        // An operator's copy does not count for the owner's quota.
        let owner = if name == saved.name { saved.owner } else { PrincipalId::NONE };
        let mut properties = saved.properties.clone();
        if self.options.log.is_some() {
            properties.remove(LogInfo::TOPIC_ID);
        } else if self.has_groups {
            // The offsets of consumer groups name their topics by id.
            properties
                .entry(LogInfo::TOPIC_ID.into())
                .or_insert(saved.partitions[0].dir.split('/').nth(1).unwrap_or_default().into());
        }
        LogPlan { name, owner, spec, properties, partitions, mark }
    }

    /// Plans a partition as it was saved. Its chunks lead back towards `floor`.
    async fn whole(&self, saved: &SavedPartition, floor: Offset) -> Result<PartitionPlan> {
        let mut plan = PartitionPlan {
            saved: saved.clone(),
            chunks: saved.listed_chunks(),
            needs_state_machine: saved.state.is_some(),
            gap: None,
        };
        let mut chains = Chains::new([]);
        if plan.chunks.is_empty() && !self.manifest.is_of_0_1() {
            chains = Chains::new(&self.sequence.files(&saved.dir).await?.0);
            plan.follow(&chains, floor);
        }
        let hole = plan.first();
        if hole <= saved.bounds.start {
            return Ok(plan);
        } else if !self.options.allow_gaps || saved.state.as_ref().is_some_and(|state| state.end < hole) {
            return Err(needs::broken(self.sequence.store, &saved.dir, hole));
        }
        // A partition has no holes, so it gets the records on one side: the last run of chunks that begins before the time.
        while let Some(until) = self.options.until
            && plan.chunks.first().is_none_or(|chunk| chunk.time_ms > until.0)
            && let Some(tip) = chains.tips().find(|(end, _)| (saved.bounds.start..plan.first()).contains(end))
        {
            (plan.saved.bounds.end, plan.saved.last) = tip;
            plan.follow(&chains, floor);
        }
        plan.saved.bounds.start = saved.bounds.start.max(plan.first());
        Ok(PartitionPlan {
            gap: Some(format!("lacks the file with its records below the offset {hole}")),
            ..plan
        })
    }

    /// Plans a partition as it was at a time. `before` is its part of the base.
    async fn up_to(
        &self,
        until: ReplicatedMs,
        log: &str,
        saved: &SavedPartition,
        before: Option<&SavedPartition>,
    ) -> Result<PartitionPlan> {
        let created = SavedPartition::default();
        let then = before.or(self.base.map(|_| &created)).unwrap_or(saved);
        let start = then.bounds.start.min(saved.bounds.start);
        let mut plan = self.whole(saved, start).await?;
        let is_rotated = self.base.is_some_and(|base| base.recipients != self.manifest.recipients);
        if let Some(before) =
            before.filter(|it| is_rotated && it.bounds.era == plan.era() && it.bounds.end >= plan.first())
        {
            // Chunks for other keys have no link to each other.
            let (joint, mut below) = (plan.first(), self.whole(before, start).await?.chunks);
            below.retain(|chunk| chunk.offsets.start < joint);
            if let Some(last) = below.last_mut().filter(|last| last.offsets.end >= joint) {
                (last.offsets.end, last.time_ms) = (joint, 0);
                plan.chunks.splice(..0, below);
            }
        }
        let (first, mut end) = (plan.first(), plan.saved.bounds.end);
        if let Some(chunk) = plan.chunks.iter().find(|chunk| chunk.time_ms > until.0) {
            let headers = self.sequence.store.headers(&chunk.file).await?;
            end = headers.iter().find(|it| it.timestamp > until).map_or(end, |later| later.offset);
        }
        let gap = match before {
            _ if plan.gap.is_some() => plan.gap.take(),
            _ if first > start => {
                let reached = before.map(|it| it.bounds.end).filter(|end| *end < first).unwrap_or(start);
                Some(format!("has no backup that leads from the offset {reached} to {first}"))
            }
            _ if end < start || end == start && start > Offset::ZERO && self.base.is_none() => {
                Some(format!("has no backup of its records of that time, which lie below the offset {start}"))
            }
            Some(before) if !self.continues(before, &plan).await? => {
                Some("has lost records between the backups before and after that time".into())
            }
            _ => None,
        };
        let states =
            [saved.state.as_ref().filter(|_| first < end), then.state.as_ref().filter(|_| gap.is_none())];
        let state = states.into_iter().flatten().find(|state| (first..=end).contains(&state.end)).cloned();
        let lacks_state = saved.state.is_some() && state.is_none() && first > Offset::ZERO;
        if let Some(before) =
            before.filter(|it| gap.is_some() && (lacks_state || end <= first.max(it.bounds.end)))
        {
            plan = self.whole(before, before.bounds.start).await?;
            plan.saved.tokens.clone_from(&saved.tokens);
        } else if lacks_state {
            return Err(Error::Refused(format!(
                "the log {log} has a state machine, and no snapshot from before that time leads to its records. Nothing was changed. Choose a later time, or leave --until out"
            )));
        } else {
            let SavedPartition { bounds, cursors, .. } = &mut plan.saved;
            bounds.sealed = then.bounds.sealed && end == bounds.end;
            (bounds.start, bounds.end) = (start.clamp(first, end), end);
            // A cursor that was made after the base may have been anywhere.
            cursors.retain(|later| then.cursors.iter().all(|it| it.name != later.name));
            cursors.iter_mut().for_each(|later| later.offset = start);
            cursors.splice(..0, then.cursors.iter().copied());
            cursors.truncate(tidelog_types::limits::CURSORS_MAX);
            plan.saved.state = state;
        }
        plan.needs_state_machine = saved.state.is_some() || plan.saved.state.is_some();
        // Records that were appended after the base, and lost before the next backup, leave no trace but a new era. A
        // partition that a restore has created since the base has skipped more of them.
        let eras = saved.bounds.era.0.saturating_sub(then.bounds.era.0);
        let is_recovered = eras > 0 && (before.is_some() || eras < ERAS_SKIPPED);
        let doubt = "was recovered between the backups before and after that time, and may have lost records";
        Ok(PartitionPlan { gap: gap.or(is_recovered.then(|| doubt.into())), ..plan })
    }

    /// Whether the chunks of a plan continue the history of the base.
    async fn continues(&self, before: &SavedPartition, plan: &PartitionPlan) -> Result<bool> {
        let (end, recipients) = (before.bounds.end, self.base.map_or(&[][..], |base| &base.recipients));
        Ok(match plan.chunks.iter().find(|chunk| chunk.offsets.end >= end) {
            _ if end <= plan.first() => end == Offset::ZERO || before.bounds.era == plan.era(),
            Some(chunk) if self.manifest.is_of_0_1() => before.listed_files().any(|file| *file == chunk.file),
            Some(chunk) if chunk.last == before.last => true,
            Some(chunk) => self
                .sequence
                .store
                .headers(&chunk.file)
                .await?
                .iter()
                .any(|it| Link::of(it, recipients) == before.last),
            None => false,
        })
    }
}

impl LogPlan {
    /// An id for the new log. The core refuses that of a deleted log, so a part of it is random.
    pub(crate) fn id(&self, random: u64) -> LogId {
        LogId(u128::from(self.mark) << 64 | u128::from(random))
    }

    pub(crate) fn creation(&self, random: u64) -> Command {
        let (name, properties) = (self.name.clone(), self.properties.clone());
        Command::CreateTopic {
            log: self.id(random),
            name,
            spec: self.spec,
            sites: Default::default(),
            properties,
        }
    }

    pub(crate) fn has_made(&self, log: LogId) -> bool {
        log.0 >> 64 == u128::from(self.mark)
    }
}

impl PartitionPlan {
    /// Takes the chunks that lead from the end back towards `floor`.
    fn follow(&mut self, chains: &Chains, floor: Offset) {
        self.chunks = chains.back_from(self.saved.tip(), floor).cloned().collect();
        self.chunks.reverse();
    }

    /// The offset of the first imported record.
    fn first(&self) -> Offset {
        self.chunks.first().map_or(self.saved.bounds.end, |chunk| chunk.offsets.start)
    }

    /// The records that readers will see.
    pub(crate) fn offsets(&self) -> Offsets {
        Offsets { start: self.saved.bounds.start, end: self.saved.bounds.end }
    }

    /// Whether it has a record that no restore has brought. Restored records are older than their log, and of earlier eras.
    fn has_own_record(&self) -> bool {
        self.chunks.iter().any(|chunk| chunk.era == self.era() && chunk.offsets.start < self.saved.bounds.end)
    }

    /// The era of the original partition at the backup.
    pub(crate) fn era(&self) -> Era {
        self.saved.bounds.era
    }

    /// The era in which the import begins. Places of earlier eras cannot be judged, and count as diverged.
    pub(crate) fn first_era(&self) -> Era {
        self.chunks.first().map_or(self.era(), |chunk| chunk.era)
    }

    /// The bytes that a replica still needs if it has the records below `had`. A state lies in the log and in a file.
    pub(crate) fn disk_bytes(&self, had: Offset) -> u64 {
        let bytes = |step: ImportStep<'_>| step.file.content_bytes() << u8::from(step.offsets.is_empty());
        self.steps(had).map(bytes).sum::<u64>()
            + self.first().0.saturating_sub(had.0) / GAP_RECORDS * GAP_BYTES
    }

    /// The entries before the first record, as the payloads of requests.
    pub(crate) fn opening(&self) -> impl Iterator<Item = Bytes> {
        let announce = |state: &SavedState| {
            Control::Import(Import::State { end: state.end, pieces: state.pieces.len() as u64 })
        };
        let announced =
            self.saved.state.iter().map(move |state| RecordHeader::of_control(announce(state), Offset::ZERO));
        let first = self.first().0;
        let gaps = (0..first).step_by(GAP_RECORDS as usize).map(Offset).map(move |start| {
            let count = u32::try_from(first - start.0).unwrap_or(u32::MAX);
            let mut gap = RecordHeader::of_control(
                Control::Import(Import::Gap { end: start.plus(count.into()) }),
                start,
            );
            gap.batch.count = count;
            gap
        });
        let mut all = announced.chain(gaps).map(|header| header.with_payload(&[]));
        std::iter::repeat_with(move || Bytes::from_iter(all.by_ref().take(RUN_ENTRIES_MAX).flatten()))
            .take_while(|run| !run.is_empty())
    }

    /// The steps that a partition with the records below `had` may still need. The pieces of the snapshot follow the records
    /// that it holds.
    pub(crate) fn steps(&self, had: Offset) -> impl Iterator<Item = ImportStep<'_>> {
        let records = |start: Offset, end: Offset| {
            self.chunks.iter().filter_map(move |chunk| {
                let offsets =
                    Offsets { start: start.max(chunk.offsets.start), end: end.min(chunk.offsets.end) };
                (!offsets.is_empty()).then_some(ImportStep { file: &chunk.file, offsets, era: chunk.era })
            })
        };
        let covered = self.saved.state.as_ref().map_or(Offset::ZERO, |state| state.end);
        let pieces = self.saved.state.iter().flat_map(|state| &state.pieces);
        let pieces =
            pieces.map(move |file| ImportStep { file, offsets: Offsets::new(covered, 0), era: Era(0) });
        let all = records(Offset::ZERO, covered).chain(pieces).chain(records(covered, self.saved.bounds.end));
        all.filter(move |step| step.offsets.end > had || step.offsets.start == had)
    }

    /// The entries after the last record.
    pub(crate) fn closing(&self) -> Bytes {
        let Offsets { start, end } = self.offsets();
        let tokens = self.saved.tokens.iter().map(|fence| Control::Import(Import::Token(*fence)));
        let trim = Control::LogStart { index: Index::ZERO, offset: start };
        let seal = self.saved.bounds.sealed.then_some(Control::Seal);
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1);
        let cursors = self.saved.cursors.iter().map(|cursor| Control::Cursor {
            name: cursor.name.pack(),
            offset: Some(cursor.offset.clamp(start, end)),
            expiry_ms: cursor.expires_in.map_or(0, ms),
            token: self.saved.cursor_tokens.get(&cursor.name).copied().unwrap_or(0),
        });
        let all = tokens.chain([trim]).chain(seal).chain(cursors);
        all.flat_map(|control| RecordHeader::of_control(control, end).with_payload(&[])).collect()
    }
}

/// Divides the entries that lie within `offsets` into the payloads of requests. It ends at bytes that are no entry.
pub(crate) fn runs(entries: &Bytes, offsets: Offsets) -> Vec<Bytes> {
    let (mut runs, mut at) = (Vec::<(std::ops::Range<usize>, usize)>::new(), 0);
    for (header, ..) in in_pieces(std::slice::from_ref(entries)).flatten() {
        let end = at + header.record_bytes();
        match runs.last_mut() {
            _ if header.offset < offsets.start || header.offsets().end > offsets.end => {}
            Some((run, count)) if end - run.start <= RUN_BYTES_MAX && *count < RUN_ENTRIES_MAX => {
                (run.end, *count) = (end, *count + 1);
            }
            _ => runs.push((at..end, 1)),
        }
        at = end;
    }
    runs.into_iter().map(|(run, _)| entries.slice(run)).collect()
}
