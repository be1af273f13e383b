//! The journal: the commits of all writes, in partition 0 of the WAL, and their replay.
//!
//! A *commit* lists the changes of one or more writes, and follows their chunks. It is stored in one or more records. Each
//! record has one byte that says whether it is the commit's last, and then its part of the list.
//!
//! The commits count up to the last one that is whole, follows only whole ones, and leaves no entry with a torn chunk.
//! An opening is refused if a durable commit does not count, or if an entry needs a damaged chunk. Other damage is harmless.

use crate::Error;
use crate::batch::GroupChange;
use crate::table::{Group, GroupTable};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_io::Io;
use tidelog_types::{EntryMeta, Generation, Index, NodeId, PartitionId, Position, RecordKind};
use tidelog_wal::{LostEntries, Replay, Wal};

pub(crate) const JOURNAL: PartitionId = PartitionId(0);
/// The kind of the journal's records. The WAL reserves space for it, so that a purge can be committed on a full disk.
pub(crate) const KIND: RecordKind = RecordKind::Configuration;
/// Maximum bytes of a record of that kind that may use the reserve.
const RECORD_BYTES_MAX: usize = 4096;
const MORE: u8 = 0;
const LAST: u8 = 1;

/// Appends the encoding of `value` to `out`.
pub(crate) fn encode(value: &impl Serialize, out: &mut Vec<u8>) {
    *out = postcard::to_extend(value, std::mem::take(out)).expect("a vector takes any value of known length");
}

/// Fills `out` with the next record of a commit of which `rest` is left. Returns the number of those bytes that it holds.
pub(crate) fn record(rest: &[u8], out: &mut Vec<u8>) -> usize {
    let taken = rest.len().min(RECORD_BYTES_MAX - 1);
    out.clear();
    out.push(if taken == rest.len() { LAST } else { MORE });
    out.extend_from_slice(&rest[..taken]);
    taken
}

/// Joins consecutive records to commits.
#[derive(Default)]
pub(crate) struct CommitReader(Vec<u8>);

impl CommitReader {
    /// Returns the changes of a commit with its last record. The error tells why the record is invalid.
    pub(crate) fn take(&mut self, record: &[u8]) -> Result<Option<Vec<(u64, GroupChange)>>, String> {
        let Some((&flag @ (MORE | LAST), part)) = record.split_first() else {
            return Err("its first byte is unknown".into());
        };
        self.0.extend_from_slice(part);
        if flag == MORE {
            return Ok(None);
        }
        let (commit, mut changes) = (std::mem::take(&mut self.0), Vec::new());
        let mut rest = commit.as_slice();
        while !rest.is_empty() {
            let change;
            (change, rest) = postcard::take_from_bytes(rest).map_err(|error| error.to_string())?;
            changes.push(change);
        }
        Ok(Some(changes))
    }
}

/// The state after a commit.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CommittedState {
    /// The index of the commit's last record.
    pub(crate) record: u64,
    pub(crate) table: GroupTable,
}

impl CommittedState {
    /// Encodes a partition's state for a checkpoint. Only the journal has one.
    pub(crate) fn save(&self, partition: PartitionId, out: &mut Vec<u8>) {
        if partition == JOURNAL {
            encode(self, out);
        }
    }

    /// The state in a checkpoint, or the empty one.
    pub(crate) fn load(saved: Option<&[u8]>) -> Result<CommittedState, Error> {
        saved
            .map_or(Ok(CommittedState::default()), postcard::from_bytes)
            .map_err(|error| Error::damaged(format!("the table of groups in the checkpoint: {error}")))
    }
}

/// The journal since the checkpoint, as an opening finds it.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// A record that is known to have been durable.
    known_end: u64,
    /// The state at the last clean close.
    closed: Option<CommittedState>,
    checkpoint: Option<Vec<u8>>,
    /// The whole records, with their indexes.
    records: Vec<(u64, Vec<u8>)>,
    /// The records and chunks without bytes. A torn write can explain the suspect ones.
    lost: BTreeMap<PartitionId, Vec<LostEntries>>,
    verdict: Option<Result<CommittedState, Error>>,
}

impl Journal {
    pub(crate) fn new(known_end: u64, closed: Option<CommittedState>) -> Journal {
        Journal { known_end, closed, ..Journal::default() }
    }

    /// Opens the WAL, and returns it with its state. A WAL that lacks needed bytes is left as it is.
    pub(crate) fn open(
        mut self,
        io: &mut dyn Io,
        settings: tidelog_wal::Options,
    ) -> Result<(Wal, CommittedState), Error> {
        let dir = settings.dir.clone();
        let opened = Wal::open(io, settings, &mut self);
        let locate = |error: Error| Error::damaged(format!("{}: {}", dir.display(), error.into_reason()));
        let state = self.verdict.transpose().map_err(locate)?;
        Ok((opened.map_err(Error::of_opening)?.0, state.expect("an opening asks for the verdict")))
    }

    /// Like [`Self::last_state`], but also fails if an entry needs a lost chunk.
    pub(crate) fn judge(&self) -> Result<CommittedState, Error> {
        let state = self.last_state()?;
        let damaged =
            state.table.groups().filter_map(|(id, group)| Some((id, self.lost_entry(group, |_| true)?)));
        match damaged.min() {
            Some((group, index)) => {
                Err(Error::damaged(format!("group {group}, index {index}: the entry is not whole")))
            }
            None => Ok(state),
        }
    }

    /// Returns the state after the last commit that counts. Fails if a durable commit is lost.
    pub(crate) fn last_state(&self) -> Result<CommittedState, Error> {
        let mut state = CommittedState::load(self.checkpoint.as_deref())?;
        let found = self.lost_of(JOURNAL).map(|lost| lost.last.0).chain(self.records.last().map(|it| it.0));
        let found = found.fold(state.record, u64::max);
        if let Some(closed) = self.closed.as_ref().filter(|closed| closed.record > state.record) {
            state = closed.clone();
        }
        let known = self.known_end.max(state.record);
        if found < known {
            return Err(Error::damaged(format!(
                "its end is lost: the journal has {found} of {known} records"
            )));
        }
        // A torn commit shows only while it is applied, so a trial finds the end first.
        let end = if self.lost.is_empty() { u64::MAX } else { self.replay(&mut state.clone(), u64::MAX)? };
        self.replay(&mut state, end)?;
        let damaged = self.lost_of(JOURNAL).filter(|lost| !lost.suspect).map(|lost| lost.last.0);
        if state.record < damaged.fold(known, u64::max) {
            return Err(Error::damaged(format!(
                "the commit after record {} of the journal is not whole",
                state.record
            )));
        }
        Ok(state)
    }

    /// Applies the whole commits up to the record `end`. Returns the last record of the last one that counts.
    fn replay(&self, state: &mut CommittedState, end: u64) -> Result<u64, Error> {
        let (mut reader, mut torn_groups, mut counted) =
            (CommitReader::default(), BTreeSet::new(), state.record);
        let later = self.records.iter().skip(self.records.partition_point(|(index, _)| *index <= counted));
        for (expected, (index, record)) in (state.record + 1..=end).zip(later) {
            if *index != expected {
                break;
            }
            let invalid = |why| Error::damaged(format!("record {index} of the journal is invalid: {why}"));
            let Some(changes) = reader.take(record).map_err(invalid)? else { continue };
            state.table.check(&changes).map_err(|error| invalid(error.to_string()))?;
            for (id, change) in &changes {
                state.table.apply(*id, change);
                match state.table.group(*id).and_then(|group| self.lost_entry(group, |lost| lost.suspect)) {
                    Some(_) => torn_groups.insert(*id),
                    None => torn_groups.remove(id),
                };
            }
            state.record = *index;
            if torn_groups.is_empty() {
                counted = *index;
            }
        }
        Ok(counted)
    }

    /// The first entry of the group that needs one of the selected lost chunks.
    fn lost_entry(&self, group: &Group, selects: fn(&&LostEntries) -> bool) -> Option<u64> {
        self.lost_of(group.partition())
            .filter(selects)
            .find_map(|lost| group.entry_in(&(lost.first.0..lost.last.0 + 1)))
    }

    fn lost_of(&self, partition: PartitionId) -> impl Iterator<Item = &LostEntries> {
        self.lost.get(&partition).into_iter().flatten()
    }
}

impl Replay for Journal {
    fn checkpoint(&mut self, partition: PartitionId, state: &[u8]) {
        if partition == JOURNAL {
            self.checkpoint = Some(state.to_vec());
        }
    }

    fn entry(&mut self, partition: PartitionId, meta: &EntryMeta, payload: &[u8]) {
        if partition == JOURNAL {
            self.records.push((meta.position.index.0, payload.to_vec()));
        }
    }

    /// An earlier opening has removed what did not count.
    fn truncate(&mut self, partition: PartitionId, keep: Position) {
        if partition == JOURNAL {
            self.records.retain(|(index, _)| *index <= keep.index.0);
        }
        if let Some(runs) = self.lost.get_mut(&partition) {
            runs.retain(|lost| lost.first <= keep.index);
            runs.iter_mut().for_each(|lost| lost.last = lost.last.min(keep.index));
        }
    }

    fn damaged(&mut self, partition: PartitionId, lost: LostEntries) {
        self.lost.entry(partition).or_default().push(lost);
    }

    fn accepts(&mut self) -> bool {
        self.verdict.insert(self.judge()).is_ok()
    }

    fn hard_state(&mut self, _: PartitionId, _: Generation, _: Option<NodeId>) {}
    fn moved(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn high_water(&mut self, _: PartitionId, _: Index) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `docs/design/local-log.md` describes them. If this test fails, raise the version in the identity.
    #[test]
    fn the_formats_of_a_commit_and_of_the_table_are_fixed() {
        let changes = [
            (9, GroupChange::Append { first: 5, count: 3, chunks: 2 }),
            (9, GroupChange::TruncateFrom { index: 7 }),
            (9, GroupChange::PurgeTo { index: 6 }),
            (9, GroupChange::Put { key: b"k".into(), value: b"v".into() }),
            (9, GroupChange::Remove { key: b"x".into() }),
            (300, GroupChange::DropGroup),
        ];
        let (mut state, mut commit, mut saved) = (CommittedState::default(), Vec::new(), Vec::new());
        for change in &changes {
            encode(change, &mut commit);
            state.table.apply(change.0, &change.1);
        }
        let expected =
            [1, 9, 0, 5, 3, 2, 9, 1, 7, 9, 2, 6, 9, 3, 1, b'k', 1, b'v', 9, 4, 1, b'x', 0xac, 2, 5];
        let mut found = Vec::new();
        record(&commit, &mut found);
        assert_eq!(found, expected);
        state.record = 1;
        state.save(JOURNAL, &mut saved);
        assert_eq!(saved, [1, 2, 0xc2, 2, 1, 9, 1, 6, 6, 6, 7, 1, 6, 1, 3, 2, 1, 1, b'k', 1, b'v']);
        let journal = Journal { records: vec![(1, expected.to_vec())], ..Journal::default() };
        assert_eq!(journal.judge().unwrap().table, CommittedState::load(Some(&saved)).unwrap().table);
    }

    #[test]
    fn a_record_that_is_no_commit_is_an_error() {
        let gap = [1, 9, 0, 5, 1, 1, 9, 0, 7, 1, 1];
        for record in [&[][..], &[2], &[1, 9], &[1, 9, 6], &gap] {
            let journal = Journal { records: vec![(1, record.to_vec())], ..Journal::default() };
            assert!(matches!(journal.judge(), Err(Error::Damaged { .. })), "{record:?}");
        }
    }
}
