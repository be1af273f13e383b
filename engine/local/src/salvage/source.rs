//! The source of a salvage: the newest state that a damaged log can prove, and the chunks that are left of it.

use super::target::NewLog;
use super::{GroupReport, Report};
use crate::Error;
use crate::batch::GroupChange;
use crate::closing::{ClosingState, Generations};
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

/// Entries are read in steps of about this many bytes.
const STEP_BYTES: usize = 1 << 20;

pub(super) struct DamagedLog {
    pub(super) segment_bytes: u64,
    pub(super) report: Report,
    remains: SurvivingEntries,
    state: CommittedState,
    generations: Generations,
}

impl DamagedLog {
    pub(super) fn read(io: &mut dyn Io, dir: &Path) -> Result<DamagedLog, Error> {
        let (identity, is_guessed) = StoreIdentity::find_or_guess(io, dir)?;
        let (settings, closing) = (identity.wal_options(dir), ClosingState::load(io, dir, identity.store)?);
        let mut journal = Journal::new(identity.record, closing.as_ref().map(|it| it.state.clone()));
        // The last record that counts, if it is known.
        let (end, refusal) = match inspect::replay(io, &settings, &mut journal) {
            Err(OpenError::Io(error)) if error.kind != IoErrorKind::Device => return Err(Error::io(error)),
            Err(error @ OpenError::Newer { .. }) => return Err(Error::of_opening(error)),
            Err(error) => (None, Some(Error::of_opening(error))),
            Ok(()) if is_guessed => (None, Some(Error::damaged("the file with its identity is missing"))),
            Ok(()) => (journal.last_state().ok().map(|state| state.record), journal.judge().err()),
        };
        // An opening raises the epoch before it takes a write.
        let last_close = closing.as_ref().filter(|it| it.epoch == identity.epoch && !is_guessed);
        let end = end.or(last_close.map(|it| it.state.record));
        let remains = SurvivingEntries::find(io, &settings).map_err(Error::of_opening)?;
        let (state, generations) = newest_table(&remains, closing)?;
        let report = Report { refusal: refusal.map(Error::into_reason), ..Report::default() };
        let mut log =
            DamagedLog { segment_bytes: identity.segment_bytes, report, remains, state, generations };
        let lost = log.replay(io, end.unwrap_or(u64::MAX))?;
        log.report.may_be_outdated = end != Some(log.state.record);
        log.report.groups = log.state.table.groups().map(|(id, group)| (id, log.judge(group))).collect();
        for (group, change) in lost {
            note_lost(log.report.groups.entry(group).or_default(), change);
        }
        Ok(log)
    }

    /// Applies the commits up to the record `end`, or up to the first gap. Returns the readable changes behind that gap.
    fn replay(&mut self, io: &mut dyn Io, end: u64) -> Result<Vec<(u64, GroupChange)>, Error> {
        let mut last = self.generations.position(JOURNAL, self.state.record);
        let found = self.remains.entries(JOURNAL, last.index.next()).take_while(|(at, _)| at.index.0 <= end);
        // Of two records with one index, the older one was cut off.
        let newest: BTreeMap<_, _> = found.map(|record| (record.0.index, record)).collect();
        let places: Vec<_> = newest.values().map(|(_, place)| *place).collect();
        let records = self.remains.read(io, &places).0.map_err(Error::of_opening)?;
        let (mut reader, mut lost, mut has_gap) = (CommitReader::default(), Vec::new(), false);
        for (&(at, place), record) in newest.values().zip(records) {
            let was_cut =
                newest.get(&at.index.next()).is_some_and(|(_, next)| next.prev_generation > at.generation);
            if was_cut || Position::new(at.index.prev(), place.prev_generation) != last {
                (reader, has_gap) = (CommitReader::default(), true);
            }
            last = at;
            match reader.take(&record) {
                Ok(None) => {}
                Ok(Some(changes)) if !has_gap && self.state.table.check(&changes).is_ok() => {
                    self.apply(at, &changes)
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
    fn apply(&mut self, at: Position, changes: &[(u64, GroupChange)]) {
        self.state.record = at.index.0;
        for (group, change) in changes {
            if let Effect::Placed(partition, extent) = self.state.table.apply(*group, change) {
                self.generations.extend(partition, [Position::new(Index(extent.chunk), at.generation)]);
            }
        }
    }

    fn judge(&self, group: &Group) -> GroupReport {
        let Range { start, end } = group.bounds();
        let cut = start + self.whole_entries(group).count() as u64;
        GroupReport { kept: start..cut, lost: cut..end, ..GroupReport::default() }
    }

    /// The chunks of each entry of the group, up to the first entry that lacks one.
    fn whole_entries(&self, group: &Group) -> impl Iterator<Item = Vec<FoundEntry>> {
        let partition = group.partition();
        let find = move |chunk| self.remains.entry(partition, self.generations.position(partition, chunk));
        let entries = group.extents(group.bounds()).flat_map(|it| {
            (0..it.count).map(move |nth| it.chunk + nth * it.chunks..it.chunk + (nth + 1) * it.chunks)
        });
        entries.map_while(move |chunks| chunks.map(find).collect())
    }

    pub(super) fn copy_to(&self, target: &mut NewLog) -> Result<(), Error> {
        for (id, group) in self.state.table.groups() {
            let batch = target.batch()?;
            for (key, value) in group.scan(&[]) {
                batch.put(id, key, value);
            }
            let (mut next, mut entries) = (group.bounds().start, self.whole_entries(group).peekable());
            while entries.peek().is_some() {
                let (mut step, mut bytes) = (Vec::new(), 0);
                while let Some(chunks) = entries.next_if(|_| bytes < STEP_BYTES) {
                    bytes += chunks.iter().map(|chunk| chunk.bytes).sum::<usize>();
                    step.push(chunks);
                }
                let read = target.driver.lend_io(|io| self.remains.read(io, &step.concat()));
                let mut payloads = read.map_err(Error::of_opening)?.into_iter();
                let joined =
                    step.iter().map(|chunks| Vec::from_iter(payloads.by_ref().take(chunks.len())).concat());
                target.batch()?.append(id, next, joined);
                next += step.len() as u64;
            }
            // This also creates a group that has nothing else.
            target.batch()?.purge_to(id, group.purged());
        }
        Ok(())
    }
}

/// The state of the checkpoint or of the last close, whichever is newer.
fn newest_table(
    remains: &SurvivingEntries,
    closing: Option<ClosingState>,
) -> Result<(CommittedState, Generations), Error> {
    let state = CommittedState::load(remains.checkpoint.get(&JOURNAL).map(|(saved, _)| saved.as_slice()))?;
    if let Some(closing) = closing.filter(|it| it.state.record >= state.record) {
        return Ok((closing.state, closing.generations));
    }
    let mut generations = Generations::default();
    for (partition, (_, starts)) in &remains.checkpoint {
        generations.extend(*partition, starts.iter().copied());
    }
    Ok((state, generations))
}

fn note_lost(group: &mut GroupReport, change: GroupChange) {
    match change {
        GroupChange::Append { first, count, .. } => {
            group.lost = group.lost.start.min(first)..group.lost.end.max(first.saturating_add(count));
        }
        GroupChange::Put { key, .. } | GroupChange::Remove { key } => _ = group.outdated_keys.insert(key),
        GroupChange::TruncateFrom { .. } | GroupChange::PurgeTo { .. } | GroupChange::DropGroup => {
            group.undoes_removal = true;
        }
    }
}
