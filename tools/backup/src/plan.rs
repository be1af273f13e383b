//! The part of a backup that a restore imports, and the entries that do it. Nothing here reaches a cluster.

use crate::manifest::{BackupFile, Manifest, SavedLog, SavedPartition, SavedState};
use crate::{COPIES_MAX, Error, Result, Store, each};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_types::record::in_pieces;
use tidelog_types::{
    Control, Era, Import, Index, LogId, Offset, Offsets, RecordHeader, ReplicatedMs, checksum,
};

/// The most bytes and entries of one request, unless its only entry is larger.
const RUN_BYTES_MAX: usize = 512 << 10;
const RUN_ENTRIES_MAX: usize = 1024;

/// The part of a destination's backups that is to be restored. The default is all of the newest one.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// The number of the backup.
    pub backup: Option<u64>,
    /// The name of one log in the backup, and the name that it is to get.
    pub log: Option<(String, String)>,
    /// The time of the newest record to restore.
    pub until: Option<ReplicatedMs>,
}

pub(crate) struct LogPlan<'a> {
    pub(crate) saved: &'a SavedLog,
    pub(crate) name: &'a str,
    pub(crate) partitions: Vec<PartitionPlan<'a>>,
    /// The upper half of the new log's id. A repeated restore knows its own log by it.
    mark: u64,
}

pub(crate) struct PartitionPlan<'a> {
    saved: &'a SavedPartition,
    pub(crate) end: Offset,
    state: Option<SavedState>,
}

/// The import of those entries of a file that lie within `offsets`, in `era` or a later one.
pub(crate) struct ImportStep<'a> {
    pub(crate) file: &'a BackupFile,
    pub(crate) offsets: Offsets,
    pub(crate) era: Era,
}

impl<'a> LogPlan<'a> {
    pub(crate) async fn all(
        store: &Store,
        manifest: &'a Manifest,
        selection: &'a Selection,
    ) -> Result<Vec<LogPlan<'a>>> {
        let mut logs = Vec::new();
        for saved in &manifest.logs {
            let name = match &selection.log {
                Some((wanted, _)) if *wanted != saved.name => continue,
                Some((_, name)) => name,
                None => &saved.name,
            };
            let cuts = saved.partitions.iter().map(|it| PartitionPlan::new(store, it, selection.until));
            logs.push(LogPlan { saved, name, partitions: each(COPIES_MAX, cuts).await?, mark: 0 });
        }
        if let Some((name, _)) = selection.log.as_ref().filter(|_| logs.is_empty()) {
            let number = manifest.number;
            return Err(Error::Refused(format!(
                "backup {number} has no log {name}: `tidelog backup list` shows its logs"
            )));
        }
        if let Some(until) = selection.until {
            choose_states(store, manifest.number, until, &mut logs).await?;
        }
        let backup = u64::from(checksum(&manifest.encode()));
        for log in &mut logs {
            let parts = Vec::from_iter(log.partitions.iter().map(|it| (&it.saved.dir, it.end, &it.state)));
            let parts = postcard::to_allocvec(&(selection.log.is_some(), parts))
                .expect("these are numbers and texts");
            log.mark = backup << 32 | u64::from(checksum(&parts));
        }
        Ok(logs)
    }

    /// An id for the new log. The core refuses that of a deleted log, so a part of it is random.
    pub(crate) fn id(&self, random: u64) -> LogId {
        LogId(u128::from(self.mark) << 64 | u128::from(random))
    }

    pub(crate) fn has_made(&self, log: LogId) -> bool {
        log.0 >> 64 == u128::from(self.mark)
    }
}

/// Gives each partition with a state machine the newest snapshot that has no record after `until`. Without one, the state
/// machine needs the log from its first record on.
async fn choose_states(
    store: &Store,
    backup: u64,
    until: ReplicatedMs,
    logs: &mut [LogPlan<'_>],
) -> Result<()> {
    let partitions =
        logs.iter_mut().flat_map(|log| log.partitions.iter_mut().map(|it| (&log.saved.name, it)));
    let mut open = BTreeMap::new();
    for (log, plan) in partitions {
        if plan.state.take().is_some() {
            open.insert(&plan.saved.dir, (log, plan));
        }
    }
    let mut numbers = store.numbers().await?.into_iter().rev().filter(|number| *number <= backup);
    while let Some(number) = numbers.next().filter(|_| !open.is_empty()) {
        for earlier in store.manifest_if_whole(number).await?.iter().flat_map(Manifest::partitions) {
            let (Some(state), Some((_, plan))) = (&earlier.state, open.get_mut(&earlier.dir)) else {
                continue;
            };
            // Without a restored record, the offsets do not tell whether the state is older than the cut.
            let is_older =
                state.end <= plan.end && (plan.saved.first() < plan.end || state.time_ms <= until.0);
            let last = earlier.chunks.last().filter(|last| last.offsets.end > plan.saved.first());
            let is_shared = last.is_none_or(|last| plan.saved.chunks.iter().any(|it| it.file == last.file));
            if is_older
                && is_shared
                && state.end >= plan.saved.first()
                && earlier.bounds.era == plan.saved.bounds.era
            {
                plan.state = Some(state.clone());
                open.remove(&earlier.dir);
            }
        }
    }
    open.values().find(|(_, plan)| plan.saved.first() > Offset::ZERO).map_or(Ok(()), |(log, _)| {
        Err(Error::Refused(format!(
            "the log {log} has a state machine, and no snapshot from before that time leads to the records of backup {backup}. Nothing was changed. Choose a later time, or an earlier backup with --backup"
        )))
    })
}

impl<'a> PartitionPlan<'a> {
    async fn new(
        store: &Store,
        saved: &'a SavedPartition,
        until: Option<ReplicatedMs>,
    ) -> Result<PartitionPlan<'a>> {
        let mut end = saved.bounds.end;
        if let Some(until) = until
            && let Some(chunk) = saved.chunks.iter().find(|chunk| chunk.time_ms > until.0)
        {
            let content = [store.get(&chunk.file).await?];
            let later = in_pieces(&content).flatten().find(|(header, ..)| header.timestamp > until);
            end = later.ok_or_else(|| store.damaged(&chunk.file.0, "lacks its last entry"))?.0.offset;
        }
        Ok(PartitionPlan { saved, end, state: saved.state.clone() })
    }

    /// The records that readers will see.
    pub(crate) fn offsets(&self) -> Offsets {
        Offsets { start: self.saved.bounds.start.min(self.end), end: self.end }
    }

    /// The era of the original partition at the backup.
    pub(crate) fn era(&self) -> Era {
        self.saved.bounds.era
    }

    /// The era in which the import begins. Places of earlier eras cannot be judged, and count as diverged.
    pub(crate) fn first_era(&self) -> Era {
        self.saved.chunks.first().map_or(self.era(), |chunk| chunk.era)
    }

    /// The entries before the first record.
    pub(crate) fn opening(&self) -> Bytes {
        let announce = |state: &SavedState| {
            Control::Import(Import::State { end: state.end, pieces: state.pieces.len() as u64 })
        };
        let announced =
            self.state.iter().map(|state| RecordHeader::of_control(announce(state), Offset::ZERO));
        let first = self.saved.first().0;
        let gaps = (0..first).step_by(u32::MAX as usize).map(Offset).map(|start| {
            let count = u32::try_from(first - start.0).unwrap_or(u32::MAX);
            let mut gap = RecordHeader::of_control(
                Control::Import(Import::Gap { end: start.plus(count.into()) }),
                start,
            );
            gap.batch.count = count;
            gap
        });
        announced.chain(gaps).flat_map(|header| header.with_payload(&[])).collect()
    }

    /// The records, and the pieces of the snapshot after those that it holds.
    pub(crate) fn steps(&self) -> impl Iterator<Item = ImportStep<'_>> {
        let records = |start: Offset, end: Offset| {
            self.saved.chunks.iter().filter_map(move |chunk| {
                let offsets =
                    Offsets { start: start.max(chunk.offsets.start), end: end.min(chunk.offsets.end) };
                (!offsets.is_empty()).then_some(ImportStep { file: &chunk.file, offsets, era: chunk.era })
            })
        };
        let covered = self.state.as_ref().map_or(Offset::ZERO, |state| state.end);
        let pieces = self.state.iter().flat_map(|state| &state.pieces);
        let pieces =
            pieces.map(move |file| ImportStep { file, offsets: Offsets::new(covered, 0), era: Era(0) });
        records(Offset::ZERO, covered).chain(pieces).chain(records(covered, self.end))
    }

    /// The entries after the last record. A log that is cut before its seal stays open.
    pub(crate) fn closing(&self) -> Bytes {
        let Offsets { start, end } = self.offsets();
        let tokens = self.saved.tokens.iter().map(|fence| Control::Import(Import::Token(*fence)));
        let trim = Control::LogStart { index: Index::ZERO, offset: start };
        let seal = (self.saved.bounds.sealed && end == self.saved.bounds.end).then_some(Control::Seal);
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
