//! The source of a salvage: the newest state that can be reconstructed from a corrupt log, and the surviving chunks of
//! that state.

use super::target::NewLog;
use super::{GroupReport, Report};
use crate::Error;
use crate::batch::GroupChange;
use crate::clean_close::{CleanCloseState, Generations};
use crate::identity::StoreIdentity;
use crate::journal::{CommitReader, CommittedState, JOURNAL, Journal};
use crate::table::{Effect, Group};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use tidelog_io::{Io, IoErrorKind};
use tidelog_types::{Index, Position};
use tidelog_wal::OpenError;
use tidelog_wal::inspect::{self, FoundEntry, SurvivingEntries};

/// Entries are read in batches of about this many bytes.
const READ_BATCH_BYTES: usize = 1 << 20;

pub(super) struct CorruptLog {
    pub(super) segment_bytes: u64,
    pub(super) report: Report,
    surviving: SurvivingEntries,
    state: CommittedState,
    generations: Generations,
}

impl CorruptLog {
    pub(super) fn read(io: &mut dyn Io, dir: &Path) -> Result<CorruptLog, Error> {
        let (identity, is_reconstructed) = StoreIdentity::find_or_reconstruct(io, dir)?;
        let (wal_options, close_state) =
            (identity.wal_options(dir), CleanCloseState::load(io, dir, identity.store_id)?);
        let mut journal = Journal::new(identity.last_record, close_state.as_ref().map(|it| it.state.clone()));
        // `end` is the last valid journal record, if it is known.
        let (end, rejection) = match inspect::replay(io, &wal_options, &mut journal) {
            Err(OpenError::Io(error)) if error.kind != IoErrorKind::Device => return Err(Error::io(error)),
            Err(error @ OpenError::NewerVersion { .. }) => return Err(Error::from_open_error(error)),
            Err(error) => (None, Some(Error::from_open_error(error))),
            Ok(()) if is_reconstructed => {
                (None, Some(Error::corrupt("the file with its identity is missing")))
            }
            Ok(()) => {
                (journal.last_valid_state().ok().map(|state| state.last_record), journal.validate().err())
            }
        };
        // Opening the log advances the epoch before any write is accepted, so an equal epoch means that nothing was
        // written after that close.
        let last_close = close_state.as_ref().filter(|it| it.epoch == identity.epoch && !is_reconstructed);
        let end = end.or(last_close.map(|it| it.state.last_record));
        let surviving = SurvivingEntries::find(io, &wal_options).map_err(Error::from_open_error)?;
        let (state, generations) = newest_table(&surviving, close_state)?;
        let report = Report { rejection: rejection.map(Error::into_reason), ..Report::default() };
        let mut log =
            CorruptLog { segment_bytes: identity.segment_bytes, report, surviving, state, generations };
        let lost = log.replay(io, end.unwrap_or(u64::MAX))?;
        log.report.may_be_outdated = end != Some(log.state.last_record);
        log.report.groups =
            log.state.table.groups().map(|(id, group)| (id, log.group_report(group))).collect();
        for (group, change) in lost {
            record_lost_change(log.report.groups.entry(group).or_default(), change);
        }
        Ok(log)
    }

    /// Applies the commits up to the record `end`, or up to the first gap. Returns the changes after that gap that are
    /// still readable.
    fn replay(&mut self, io: &mut dyn Io, end: u64) -> Result<Vec<(u64, GroupChange)>, Error> {
        let mut last = self.generations.position(JOURNAL, self.state.last_record);
        let candidates = self
            .surviving
            .entries(JOURNAL, last.index.next())
            .take_while(|(position, _)| position.index.0 <= end);
        // If two records have the same index, the older one was truncated.
        let newest: BTreeMap<_, _> = candidates.map(|record| (record.0.index, record)).collect();
        let locations: Vec<_> = newest.values().map(|(_, location)| *location).collect();
        let records = self.surviving.read(io, &locations).0.map_err(Error::from_open_error)?;
        let (mut reader, mut lost, mut has_gap) = (CommitReader::default(), Vec::new(), false);
        for (&(position, location), record) in newest.values().zip(records) {
            let was_truncated = newest
                .get(&position.index.next())
                .is_some_and(|(_, next)| next.prev_generation > position.generation);
            if was_truncated || Position::new(position.index.prev(), location.prev_generation) != last {
                (reader, has_gap) = (CommitReader::default(), true);
            }
            last = position;
            match reader.push_record(&record) {
                Ok(None) => {}
                Ok(Some(changes)) if !has_gap && self.state.table.check_indexes(&changes).is_ok() => {
                    self.apply(position, &changes)
                }
                changes => {
                    has_gap = true;
                    lost.extend(changes.ok().flatten().unwrap_or_default());
                }
            }
        }
        Ok(lost)
    }

    /// Applies a commit. Its chunks have the generation of its records.
    fn apply(&mut self, position: Position, changes: &[(u64, GroupChange)]) {
        self.state.last_record = position.index.0;
        for (group, change) in changes {
            if let Effect::Appended(partition, extent) = self.state.table.apply(*group, change) {
                self.generations
                    .extend(partition, [Position::new(Index(extent.first_chunk), position.generation)]);
            }
        }
    }

    fn group_report(&self, group: &Group) -> GroupReport {
        let Range { start, end } = group.bounds();
        let first_lost = start + self.intact_entries(group).count() as u64;
        GroupReport { kept: start..first_lost, lost: first_lost..end, ..GroupReport::default() }
    }

    /// The chunks of each entry of the group, up to the first entry that is missing a chunk.
    fn intact_entries(&self, group: &Group) -> impl Iterator<Item = Vec<FoundEntry>> {
        let partition = group.partition();
        let find = move |chunk| self.surviving.entry(partition, self.generations.position(partition, chunk));
        let entries = group.extents(group.bounds()).flat_map(|it| {
            (0..it.count).map(move |nth| {
                it.first_chunk + nth * it.chunks_per_entry..it.first_chunk + (nth + 1) * it.chunks_per_entry
            })
        });
        entries.map_while(move |chunks| chunks.map(find).collect())
    }

    pub(super) fn copy_to(&self, target: &mut NewLog) -> Result<(), Error> {
        for (id, group) in self.state.table.groups() {
            let batch = target.batch()?;
            for (key, value) in group.scan(&[]) {
                batch.put(id, key, value);
            }
            let (mut next, mut entries) = (group.bounds().start, self.intact_entries(group).peekable());
            while entries.peek().is_some() {
                let (mut read_batch, mut bytes) = (Vec::new(), 0);
                while let Some(chunks) = entries.next_if(|_| bytes < READ_BATCH_BYTES) {
                    bytes += chunks.iter().map(|chunk| chunk.bytes).sum::<usize>();
                    read_batch.push(chunks);
                }
                let result = target.driver.lend_io(|io| self.surviving.read(io, &read_batch.concat()));
                let mut payloads = result.map_err(Error::from_open_error)?.into_iter();
                let joined = read_batch
                    .iter()
                    .map(|chunks| Vec::from_iter(payloads.by_ref().take(chunks.len())).concat());
                target.batch()?.append(id, next, joined);
                next += read_batch.len() as u64;
            }
            // This also creates a group that has nothing else.
            target.batch()?.purge_to(id, group.purged());
        }
        Ok(())
    }
}

/// The state from the checkpoint or from the last clean close, whichever is newer.
fn newest_table(
    surviving: &SurvivingEntries,
    close_state: Option<CleanCloseState>,
) -> Result<(CommittedState, Generations), Error> {
    let state = CommittedState::load(surviving.checkpoint.get(&JOURNAL).map(|(saved, _)| saved.as_slice()))?;
    if let Some(close_state) = close_state.filter(|it| it.state.last_record >= state.last_record) {
        return Ok((close_state.state, close_state.generations));
    }
    let mut generations = Generations::default();
    for (partition, (_, starts)) in &surviving.checkpoint {
        generations.extend(*partition, starts.iter().copied());
    }
    Ok((state, generations))
}

fn record_lost_change(group: &mut GroupReport, change: GroupChange) {
    match change {
        GroupChange::Append { first_index: first, count, .. } => {
            group.lost = group.lost.start.min(first)..group.lost.end.max(first.saturating_add(count));
        }
        GroupChange::Put { key, .. } | GroupChange::Remove { key } => _ = group.outdated_keys.insert(key),
        GroupChange::TruncateFrom { .. } | GroupChange::PurgeTo { .. } | GroupChange::DropGroup => {
            group.undoes_removal = true;
        }
    }
}
