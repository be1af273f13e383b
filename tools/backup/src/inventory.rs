//! Lists and verifies the backups in a destination. Neither needs a cluster.
//!
//! A *complete* backup covers all logs and was read from a quorum, unlike a partial or a stale one.

use crate::history::BackupHistory;
use crate::manifest::{BackupKind, Manifest, Summary};
use crate::requirements::{DirectoryListing, Requirements};
use crate::{COPIES_MAX, Error, LISTINGS_MAX, Progress, Result, Store, run_concurrently};
use futures_util::{StreamExt, stream};
use serde::Serialize;
use std::collections::BTreeMap;
use tidelog_types::{LogName, Offset, RecoveryEpoch};

/// The maximum number of faults (missing or corrupt files) that are reported for one backup.
const FAULTS_MAX: usize = 1000;

/// One backup in a destination.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ListedBackup {
    /// The backup's summary. If the manifest cannot be read, only the backup number is set.
    #[serde(flatten)]
    pub summary: Summary,
    /// One message for each file that was found to be missing or corrupt.
    pub faults: Vec<String>,
    /// The records that are missing between the earlier backups and this one.
    pub gaps: Vec<Gap>,
    /// The restorable spans that end with this backup. A backup with faults is not part of any span.
    pub restorable: Vec<Span>,
}

/// Records that were removed from their partition before a backup saved them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Gap {
    /// The name of the log.
    pub log: String,
    /// The number of the partition.
    pub partition: u32,
    /// The first offset.
    pub start: Offset,
    /// The offset after the last one.
    pub end: Offset,
}

impl std::fmt::Display for Gap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Gap { log, partition, start, end } = self;
        write!(
            f,
            "partition {partition} of the log {log} has a gap: the offsets {start}..{end} are not in any backup"
        )
    }
}

/// A range of a partition's records that consecutive backups cover without a gap.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Span {
    /// The name of the log.
    pub log: String,
    /// The number of the partition.
    pub partition: u32,
    /// The first offset.
    pub start: Offset,
    /// The offset after the last one.
    pub end: Offset,
    /// The numbers of the first and the last of these backups.
    pub backups: [u64; 2],
    /// The earliest and the latest time to which the partition can be restored, in milliseconds since the Unix epoch. A
    /// point-in-time restore needs two complete backups, or one that contains the partition from its first record
    /// onward, in which case the earliest time is 0.
    pub until_ms: Option<[u64; 2]>,
}

/// Accumulates the spans that a series of backups covers. The backups must be added oldest first.
#[derive(Default)]
pub(crate) struct Coverage {
    /// The latest span of each partition, which the next backup may extend, keyed by the partition's directory. A span
    /// cannot continue across a disaster recovery, so it is stored with its recovery epoch, which each recovery
    /// increases.
    open_spans: BTreeMap<String, (Span, RecoveryEpoch)>,
    /// The spans that a gap or a recovery has ended.
    closed_spans: Vec<Span>,
    /// Whether a complete backup has been added. Any partition that is missing from that backup was created later.
    has_complete_backup: bool,
}

impl Coverage {
    /// Adds the next backup, and returns the gaps before it.
    pub(crate) fn add(&mut self, manifest: &Manifest) -> Vec<Gap> {
        let mut gaps = Vec::new();
        let is_complete = manifest.kind == BackupKind::Complete;
        // A partition is `lost` if a stale backup found no replica of it.
        for (log, partition, saved) in manifest.named_partitions().filter(|(.., it)| !it.lost) {
            let mut previous_span = self.open_spans.remove(&saved.dir);
            let start = saved.bounds.start;
            let end = saved.bounds.end;
            let covered_end = previous_span
                .as_ref()
                .map(|(span, _)| span.end)
                .or(self.has_complete_backup.then_some(Offset::ZERO));
            // The log of Kafka's consumer groups is exempt, because it rewrites its rows before it removes the old
            // ones. Records that compaction has replaced do not count as a gap either, but a new span begins after them.
            if let Some(covered_end) =
                covered_end.filter(|covered_end| *covered_end < saved.log_start() && log != LogName::GROUPS)
            {
                gaps.push(Gap { log: log.into(), partition, start: covered_end, end: saved.log_start() });
            }
            let covers_from_zero = previous_span.is_none() && start == Offset::ZERO;
            let ended_span = previous_span.take_if(|(span, recovery_epoch)| {
                span.end < start || *recovery_epoch != saved.bounds.recovery_epoch
            });
            self.closed_spans.extend(ended_span.map(|(span, _)| span));
            let new_span = || Span {
                log: log.into(),
                partition,
                start,
                end,
                backups: [manifest.number; 2],
                until_ms: None,
            };
            let mut span = previous_span.map_or_else(new_span, |(span, _)| span);
            // Index 1 of `backups` and of `until_ms` is the latest value.
            (span.end, span.backups[1]) = (span.end.max(end), manifest.number);
            if is_complete {
                let earliest_ms = if covers_from_zero { 0 } else { manifest.ended_ms() };
                span.until_ms.get_or_insert([earliest_ms; 2])[1] = manifest.began_ms;
            }
            self.open_spans.insert(saved.dir.clone(), (span, saved.bounds.recovery_epoch));
        }
        self.has_complete_backup |= is_complete;
        gaps
    }

    fn into_spans(self) -> Vec<Span> {
        let mut spans = self.closed_spans;
        spans.extend(self.open_spans.into_values().map(|(span, _)| span));
        // Drop the time ranges that are empty.
        spans
            .iter_mut()
            .for_each(|span| _ = span.until_ms.take_if(|[earliest_ms, latest_ms]| earliest_ms >= latest_ms));
        spans.sort_by(|a, b| (&a.log, a.partition).cmp(&(&b.log, b.partition)));
        spans
    }
}

/// Returns the backups in a destination, oldest first. Only their manifests are read.
///
/// # Errors
/// If the store fails.
pub async fn list(store: &Store) -> Result<Vec<ListedBackup>> {
    let history = BackupHistory::read(store).await?;
    describe_backups(&history, &Vec::from_iter(history.backups.clone()), BTreeMap::new()).await
}

/// Verifies one backup, or all of them, by reading every byte. A file that several backups share is read only once.
///
/// # Errors
/// Fails if there is no such backup, if the store fails, or if the store's secret keys cannot decrypt a backup.
pub async fn verify(
    store: &Store,
    backup: Option<u64>,
    progress: &dyn Progress,
) -> Result<Vec<ListedBackup>> {
    let history = BackupHistory::read(store).await?;
    let mut requirements = Requirements::default();
    let numbers = history.select(backup)?;
    for number in &numbers {
        history.manifest(*number).await?.iter().for_each(|manifest| requirements.add(manifest));
    }
    let sizes = requirements.0.iter().map(async |(dir, requirements)| {
        let (files, _unusable) = history.list_files(dir).await?;
        Ok(DirectoryListing::new(dir, requirements, &files)
            .required_files()
            .into_iter()
            .map(|file| file.bytes())
            .sum::<u64>())
    });
    progress.begin_stage("verifying", run_concurrently(LISTINGS_MAX, sizes).await?.into_iter().sum());

    let mut faults = BTreeMap::<u64, Vec<String>>::new();
    let mut record_fault = |backup, fault: &Error| {
        let faults = faults.entry(backup).or_default();
        faults.extend((faults.len() < FAULTS_MAX).then(|| fault.to_string()));
    };
    for (dir, requirements) in &requirements.0 {
        let (files, _unusable) = history.list_files(dir).await?;
        let listing = DirectoryListing::new(dir, requirements, &files);
        listing.missing_files(store).for_each(|(backup, fault)| record_fault(backup, &fault));
        let checks = listing.required_files().into_iter().map(async |file| {
            let result = Error::catch_corruption(store.check(file).await)?;
            progress.on_transferred(file.bytes());
            Ok(result.err().map(|fault| (file, fault)))
        });
        for (file, fault) in run_concurrently(COPIES_MAX, checks).await?.into_iter().flatten() {
            listing.backups_requiring(file).for_each(|backup| record_fault(backup, &fault));
        }
    }
    describe_backups(&history, &numbers, faults).await
}

/// Reads the manifests of the backups in `numbers`, and describes each with its gaps and spans. `faults` has the faults
/// that were already found, by backup number.
async fn describe_backups(
    history: &BackupHistory<'_>,
    numbers: &[u64],
    mut faults: BTreeMap<u64, Vec<String>>,
) -> Result<Vec<ListedBackup>> {
    let mut listed = BTreeMap::<u64, ListedBackup>::new();
    let mut coverage = Coverage::default();
    let read_manifest = async |number: &u64| (*number, history.manifest(*number).await);
    let mut manifests = stream::iter(numbers).map(read_manifest).buffered(COPIES_MAX);
    while let Some((number, manifest)) = manifests.next().await {
        let backup = listed.entry(number).or_default();
        (backup.summary.backup, backup.faults) = (number, faults.remove(&number).unwrap_or_default());
        match manifest? {
            Ok(manifest) if backup.faults.is_empty() => {
                (backup.summary, backup.gaps) = (manifest.summary(), coverage.add(&manifest))
            }
            Ok(manifest) => backup.summary = manifest.summary(),
            Err(corruption) => backup.faults.push(corruption.to_string()),
        }
    }
    coverage
        .into_spans()
        .into_iter()
        .for_each(|span| listed.entry(span.backups[1]).or_default().restorable.push(span));
    // A backup that a concurrent prune has removed must not be reported as corrupt. It stays in the list only if it is
    // the single backup that was requested.
    let current_backups = BackupHistory::read(history.store).await?.backups;
    listed.retain(|number, backup| {
        backup.faults.is_empty() || current_backups.contains(number) || numbers.len() == 1
    });
    Ok(listed.into_values().collect())
}
