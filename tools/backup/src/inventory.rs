//! Listing and checking backups, without a cluster.

use crate::manifest::{BackupKind, Manifest, Summary};
use crate::needs::{Directory, Needs};
use crate::sequence::Sequence;
use crate::{COPIES_MAX, Error, LISTINGS_MAX, Progress, Result, Store, each};
use futures_util::{StreamExt, stream};
use serde::Serialize;
use std::collections::BTreeMap;
use tidelog_types::{Era, LogName, Offset};

/// The most faults that are kept for one backup.
const FAULTS_MAX: usize = 1000;

/// One backup of a destination.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ListedBackup {
    /// It has only the number if the manifest cannot be read.
    #[serde(flatten)]
    pub summary: Summary,
    /// One sentence for each file that was found missing or damaged.
    pub faults: Vec<String>,
    /// The records between the backups before it and this one.
    pub gaps: Vec<Gap>,
    /// The spans that end with it. A backup with faults counts for none.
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
            "partition {partition} of the log {log} has a gap: the offsets {start}..{end} are in no backup"
        )
    }
}

/// Records of a partition that consecutive backups have without a gap.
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
    /// The first and the last time to which the partition can be restored, in ms since 1970. That takes two complete backups,
    /// or one that has the partition from its first record on. The first time is then 0.
    pub until_ms: Option<[u64; 2]>,
}

/// The spans of backups that are added in their order.
#[derive(Default)]
pub(crate) struct Coverage {
    /// The last span of each partition by its directory, with its era.
    open: BTreeMap<String, (Span, Era)>,
    closed: Vec<Span>,
    /// Whether a complete backup was added. A partition that it lacks was created later.
    has_complete: bool,
}

impl Coverage {
    /// Adds the next backup, and returns the gaps before it.
    pub(crate) fn add(&mut self, manifest: &Manifest) -> Vec<Gap> {
        let (mut gaps, is_complete) = (Vec::new(), manifest.kind == BackupKind::Complete);
        for (log, partition, saved) in manifest.named_partitions().filter(|(.., it)| !it.lost) {
            let (mut before, start, end) =
                (self.open.remove(&saved.dir), saved.bounds.start, saved.bounds.end);
            let reached =
                before.as_ref().map(|(span, _)| span.end).or(self.has_complete.then_some(Offset::ZERO));
            if let Some(reached) = reached.filter(|reached| *reached < start && log != LogName::GROUPS) {
                gaps.push(Gap { log: log.into(), partition, start: reached, end: start });
            }
            let is_all = before.is_none() && start == Offset::ZERO;
            let ended = before.take_if(|(span, era)| span.end < start || *era != saved.bounds.era);
            self.closed.extend(ended.map(|(span, _)| span));
            let new = || Span {
                log: log.into(),
                partition,
                start,
                end,
                backups: [manifest.number; 2],
                until_ms: None,
            };
            let mut span = before.map_or_else(new, |(span, _)| span);
            (span.end, span.backups[1]) = (span.end.max(end), manifest.number);
            if is_complete {
                let first = if is_all { 0 } else { manifest.ended_ms() };
                span.until_ms.get_or_insert([first; 2])[1] = manifest.began_ms;
            }
            self.open.insert(saved.dir.clone(), (span, saved.bounds.era));
        }
        self.has_complete |= is_complete;
        gaps
    }

    fn spans(self) -> Vec<Span> {
        let mut spans = self.closed;
        spans.extend(self.open.into_values().map(|(span, _)| span));
        spans.iter_mut().for_each(|span| _ = span.until_ms.take_if(|[first, last]| first >= last));
        spans.sort_by(|one, other| (&one.log, one.partition).cmp(&(&other.log, other.partition)));
        spans
    }
}

/// Returns the backups of a destination, the oldest first. It reads only their manifests.
///
/// # Errors
/// If the store fails.
pub async fn list(store: &Store) -> Result<Vec<ListedBackup>> {
    let sequence = Sequence::read(store).await?;
    describe(&sequence, &Vec::from_iter(sequence.backups.clone()), BTreeMap::new()).await
}

/// Reads every byte of one backup, or of all. A file that several backups share is read once.
///
/// # Errors
/// If there is no such backup, the store fails, or its secret keys are not those of a backup.
pub async fn verify(
    store: &Store,
    backup: Option<u64>,
    progress: &dyn Progress,
) -> Result<Vec<ListedBackup>> {
    let (sequence, mut needs) = (Sequence::read(store).await?, Needs::default());
    let numbers = sequence.select(backup)?;
    for number in &numbers {
        sequence.manifest(*number).await?.iter().for_each(|manifest| needs.add(manifest));
    }
    let sizes = needs.0.iter().map(async |(dir, needs)| {
        let files = sequence.files(dir).await?.0;
        Ok(Directory::new(dir, needs, &files).needed().into_iter().map(|file| file.bytes()).sum::<u64>())
    });
    progress.stage("verifying", each(LISTINGS_MAX, sizes).await?.into_iter().sum());

    let mut faults = BTreeMap::<u64, Vec<String>>::new();
    let mut note = |backup, fault: &Error| {
        let faults = faults.entry(backup).or_default();
        faults.extend((faults.len() < FAULTS_MAX).then(|| fault.to_string()));
    };
    for (dir, needs) in &needs.0 {
        let files = sequence.files(dir).await?.0;
        let dir = Directory::new(dir, needs, &files);
        dir.missing(store).for_each(|(backup, fault)| note(backup, &fault));
        let checks = dir.needed().into_iter().map(async |file| {
            let checked = Error::unless_damaged(store.check(file).await)?;
            progress.moved(file.bytes());
            Ok(checked.err().map(|fault| (file, fault)))
        });
        for (file, fault) in each(COPIES_MAX, checks).await?.into_iter().flatten() {
            dir.users(file).for_each(|backup| note(backup, &fault));
        }
    }
    describe(&sequence, &numbers, faults).await
}

async fn describe(
    sequence: &Sequence<'_>,
    numbers: &[u64],
    mut faults: BTreeMap<u64, Vec<String>>,
) -> Result<Vec<ListedBackup>> {
    let (mut listed, mut coverage) = (BTreeMap::<u64, ListedBackup>::new(), Coverage::default());
    let read = async |number: &u64| (*number, sequence.manifest(*number).await);
    let mut manifests = stream::iter(numbers).map(read).buffered(COPIES_MAX);
    while let Some((number, manifest)) = manifests.next().await {
        let backup = listed.entry(number).or_default();
        (backup.summary.backup, backup.faults) = (number, faults.remove(&number).unwrap_or_default());
        match manifest? {
            Ok(manifest) if backup.faults.is_empty() => {
                (backup.summary, backup.gaps) = (manifest.summary(), coverage.add(&manifest))
            }
            Ok(manifest) => backup.summary = manifest.summary(),
            Err(damage) => backup.faults.push(damage.to_string()),
        }
    }
    coverage
        .spans()
        .into_iter()
        .for_each(|span| listed.entry(span.backups[1]).or_default().restorable.push(span));
    // A backup that was pruned meanwhile is not damaged.
    let kept = Sequence::read(sequence.store).await?.backups;
    listed.retain(|number, backup| backup.faults.is_empty() || kept.contains(number) || numbers.len() == 1);
    Ok(listed.into_values().collect())
}
