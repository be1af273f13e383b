//! The source of a salvage, which copies the intact data of a corrupt local log into a new log. This module
//! reconstructs the newest possible state of the corrupt log, and finds the surviving entries of that state.
//!
//! The state is a table of all groups, which results from applying the commits of the journal to a saved table.
//!
//! A record carries the WAL epoch that wrote it as its generation. Recovery may truncate a record and reuse its index,
//! and the old record can remain on disk, so only the generation tells the two apart.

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
    /// Every intact record that a search of the WAL's files has found.
    surviving_records: SurvivingEntries,
    state: CommittedState,
    /// The generations of the records that belong to `state`.
    generations: Generations,
}

impl CorruptLog {
    /// Reads the log in `dir` without modifying it, and works out what a salvage keeps and loses.
    pub(super) fn read(io: &mut dyn Io, dir: &Path) -> Result<CorruptLog, Error> {
        // The identity is the file whose name holds the log's id and its newest WAL epoch.
        let (identity, is_reconstructed) = StoreIdentity::find_or_reconstruct(io, dir)?;
        let wal_options = identity.wal_options(dir);
        let close_state = CleanCloseState::load(io, dir, identity.store_id)?;
        let mut journal = Journal::new(close_state.as_ref().map(|close| close.state.clone()));
        // Replay the WAL as an open would. `last_valid_record` is the last valid record of the journal, if it is known,
        // and `rejection` is the error with which the open would fail.
        let (last_valid_record, rejection) = match inspect::replay(io, &wal_options, &mut journal) {
            Err(OpenError::Io(error)) if error.kind != IoErrorKind::Device => return Err(Error::io(error)),
            Err(error @ OpenError::NewerVersion { .. }) => return Err(Error::from_open_error(error)),
            Err(error) => (None, Some(Error::from_open_error(error))),
            Ok(()) if is_reconstructed => {
                (None, Some(Error::corrupt("its identity file (local-*) is missing")))
            }
            Ok(()) => {
                (journal.last_valid_state().ok().map(|state| state.last_record), journal.validate().err())
            }
        };
        // Opening the log advances the epoch before any write is accepted, so an equal epoch means that nothing was
        // written after that close.
        let last_close =
            close_state.as_ref().filter(|close| close.epoch == identity.epoch && !is_reconstructed);
        let last_valid_record = last_valid_record.or(last_close.map(|close| close.state.last_record));
        let surviving_records = SurvivingEntries::find(io, &wal_options).map_err(Error::from_open_error)?;
        let (state, generations) = newest_table(&surviving_records, close_state)?;
        let report = Report { rejection: rejection.map(Error::into_reason), ..Report::default() };
        let mut log = CorruptLog {
            segment_bytes: identity.segment_bytes,
            report,
            surviving_records,
            state,
            generations,
        };
        let lost_changes = log.replay(io, last_valid_record.unwrap_or(u64::MAX))?;
        log.report.may_be_outdated = last_valid_record != Some(log.state.last_record);
        log.report.groups =
            log.state.table.groups().map(|(id, group)| (id, log.group_report(group))).collect();
        for (group, change) in lost_changes {
            record_lost_change(log.report.groups.entry(group).or_default(), change);
        }
        Ok(log)
    }

    /// Applies the commits up to `last_valid_record`, or up to the first gap. Later commits cannot be applied, because
    /// the locations of their chunks depend on the lost commit. Returns those of their changes that are still readable.
    fn replay(&mut self, io: &mut dyn Io, last_valid_record: u64) -> Result<Vec<(u64, GroupChange)>, Error> {
        let mut previous_position = self.generations.position(JOURNAL, self.state.last_record);
        let candidates = self
            .surviving_records
            .entries(JOURNAL, previous_position.index.next())
            .take_while(|(position, _)| position.index.0 <= last_valid_record);
        // If two records have the same index, the older one was truncated. The newer one comes later and replaces it in
        // the map.
        let newest_by_index: BTreeMap<_, _> =
            candidates.map(|record @ (position, _)| (position.index, record)).collect();
        let locations: Vec<_> = newest_by_index.values().map(|(_, location)| *location).collect();
        let (read_result, _other_completions) = self.surviving_records.read(io, &locations);
        let records = read_result.map_err(Error::from_open_error)?;
        let mut reader = CommitReader::default();
        let mut lost_changes = Vec::new();
        let mut has_gap = false;
        for (&(position, location), record) in newest_by_index.values().zip(records) {
            // Each record names the generation of its predecessor. If the next record names a newer one, then this
            // record was truncated and its replacement is lost.
            let was_truncated = newest_by_index
                .get(&position.index.next())
                .is_some_and(|(_, next)| next.prev_generation > position.generation);
            if was_truncated
                || Position::new(position.index.prev(), location.prev_generation) != previous_position
            {
                (reader, has_gap) = (CommitReader::default(), true);
            }
            previous_position = position;
            match reader.push_record(&record) {
                Ok(None) => {}
                Ok(Some(changes)) if !has_gap && self.state.table.check_indexes(&changes).is_ok() => {
                    self.apply(position, &changes)
                }
                unusable_commit => {
                    has_gap = true;
                    lost_changes.extend(unusable_commit.ok().flatten().unwrap_or_default());
                }
            }
        }
        Ok(lost_changes)
    }

    /// Applies a commit whose last record is at `position`. A commit and its chunks are written in the same WAL epoch,
    /// so the chunks have that record's generation.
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
        let find_chunk =
            move |chunk| self.surviving_records.entry(partition, self.generations.position(partition, chunk));
        let chunk_ranges = group.extents(group.bounds()).flat_map(|extent| {
            (0..extent.count).map(move |nth| {
                extent.first_chunk + nth * extent.chunks_per_entry
                    ..extent.first_chunk + (nth + 1) * extent.chunks_per_entry
            })
        });
        chunk_ranges.map_while(move |chunks| chunks.map(find_chunk).collect())
    }

    /// Writes the keys and the intact entries of every group to `target`.
    pub(super) fn copy_to(&self, target: &mut NewLog) -> Result<(), Error> {
        for (id, group) in self.state.table.groups() {
            let batch = target.batch()?;
            for (key, value) in group.scan(&[]) {
                batch.put(id, key, value);
            }
            let mut next_index = group.bounds().start;
            let mut entries = self.intact_entries(group).peekable();
            while entries.peek().is_some() {
                let mut read_batch = Vec::new();
                let mut bytes = 0;
                while let Some(chunks) = entries.next_if(|_| bytes < READ_BATCH_BYTES) {
                    bytes += chunks.iter().map(|chunk| chunk.bytes).sum::<usize>();
                    read_batch.push(chunks);
                }
                let result =
                    target.driver.lend_io(|io| self.surviving_records.read(io, &read_batch.concat()));
                let mut payloads = result.map_err(Error::from_open_error)?.into_iter();
                let joined_entries = read_batch
                    .iter()
                    .map(|chunks| Vec::from_iter(payloads.by_ref().take(chunks.len())).concat());
                target.batch()?.append(id, next_index, joined_entries);
                next_index += read_batch.len() as u64;
            }
            // Restore the index up to which the group was purged. This also creates a group that has neither entries
            // nor keys.
            target.batch()?.purge_to(id, group.purged());
        }
        Ok(())
    }
}

/// The state from the checkpoint or from the last clean close, whichever is newer.
fn newest_table(
    surviving_records: &SurvivingEntries,
    close_state: Option<CleanCloseState>,
) -> Result<(CommittedState, Generations), Error> {
    let state =
        CommittedState::load(surviving_records.checkpoint.get(&JOURNAL).map(|(saved, _)| saved.as_slice()))?;
    if let Some(close_state) = close_state.filter(|close| close.state.last_record >= state.last_record) {
        return Ok((close_state.state, close_state.generations));
    }
    let mut generations = Generations::default();
    for (partition, (_, generation_starts)) in &surviving_records.checkpoint {
        generations.extend(*partition, generation_starts.iter().copied());
    }
    Ok((state, generations))
}

/// Adds a change that could not be applied to the report of its group.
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
