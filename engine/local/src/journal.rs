//! The journal of a local log: the commits of all writes, in partition 0 of the WAL, and their replay.
//!
//! A commit follows the chunks of its entries in the WAL. It is stored in one or more records. Each record consists of
//! one byte that says whether it is the commit's last record, followed by its fragment of the list of changes.
//!
//! Recovery loads the state from the WAL's last checkpoint, and replays the later commits. The commits are *valid* up
//! to the last commit that is intact, follows only intact commits, and leaves no entry with a torn chunk. Recovery
//! fails if a durable commit is not valid, or if a live entry needs a corrupt chunk. Other corruption is harmless.

use crate::Error;
use crate::batch::GroupChange;
use crate::table::{Group, GroupTable};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_io::Io;
use tidelog_types::{EntryMeta, Generation, Index, NodeId, PartitionId, Position, RecordKind};
use tidelog_wal::{LostEntries, Replay, Wal};

pub(crate) const JOURNAL: PartitionId = PartitionId(0);
/// The kind of the journal's records. They are not Raft configurations, but the WAL lets records of this kind use its
/// reserved disk space, so that a purge can be committed on a full disk.
pub(crate) const KIND: RecordKind = RecordKind::Configuration;
/// The maximum size of a record of that kind that may use the reserved space.
const RECORD_BYTES_MAX: usize = 4096;
/// The values of a record's first byte: more records of the commit follow, or this record ends the commit.
const FLAG_MORE: u8 = 0;
const FLAG_LAST: u8 = 1;

/// Appends the encoding of `value` to `out`.
pub(crate) fn encode(value: &impl Serialize, out: &mut Vec<u8>) {
    postcard::to_extend(value, out).expect("encoding a value of known length into a vector cannot fail");
}

/// Fills `out` with the next record of a commit whose unwritten bytes are `remaining`. Returns how many of those bytes
/// the record holds.
pub(crate) fn encode_record(remaining: &[u8], out: &mut Vec<u8>) -> usize {
    let len = remaining.len().min(RECORD_BYTES_MAX - 1);
    out.clear();
    out.push(if len == remaining.len() { FLAG_LAST } else { FLAG_MORE });
    out.extend_from_slice(&remaining[..len]);
    len
}

/// Reassembles commits from consecutive records. It buffers the fragments of the current commit.
#[derive(Default)]
pub(crate) struct CommitReader(Vec<u8>);

impl CommitReader {
    /// Adds a record. If this was the commit's last record, returns its changes, each with the id of its group. The
    /// error explains why the record is invalid.
    pub(crate) fn push_record(&mut self, record: &[u8]) -> Result<Option<Vec<(u64, GroupChange)>>, String> {
        let Some((&flag @ (FLAG_MORE | FLAG_LAST), fragment)) = record.split_first() else {
            return Err("its first byte is not a known flag".into());
        };
        self.0.extend_from_slice(fragment);
        if flag == FLAG_MORE {
            return Ok(None);
        }
        let commit = std::mem::take(&mut self.0);
        let mut changes = Vec::new();
        let mut remaining = commit.as_slice();
        while !remaining.is_empty() {
            let change;
            (change, remaining) = postcard::take_from_bytes(remaining).map_err(|error| error.to_string())?;
            changes.push(change);
        }
        Ok(Some(changes))
    }
}

/// The state after a commit.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CommittedState {
    /// The index of the commit's last record.
    pub(crate) last_record: u64,
    /// All groups, with their keys and the locations of their entries.
    pub(crate) table: GroupTable,
}

impl CommittedState {
    /// Encodes a partition's state for a checkpoint. Only the journal partition has state.
    pub(crate) fn save(&self, partition: PartitionId, out: &mut Vec<u8>) {
        if partition == JOURNAL {
            encode(self, out);
        }
    }

    /// Decodes the state from a checkpoint, or returns the empty state if there is no checkpoint.
    pub(crate) fn load(saved: Option<&[u8]>) -> Result<CommittedState, Error> {
        saved.map_or(Ok(CommittedState::default()), postcard::from_bytes).map_err(|error| {
            Error::corrupt(format!("cannot decode the group table in the checkpoint: {error}"))
        })
    }
}

/// The journal since the checkpoint, as recovery finds it.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// The state at the last clean close.
    close_state: Option<CommittedState>,
    /// The encoded `CommittedState` from the checkpoint, if there is one.
    checkpoint: Option<Vec<u8>>,
    /// The intact records, with their indexes.
    records: Vec<(u64, Vec<u8>)>,
    /// The records and chunks whose bytes are lost. Those marked as `suspect` may be the result of a torn write rather
    /// than corruption.
    lost: BTreeMap<PartitionId, Vec<LostEntries>>,
    /// The result of `validate`, which the WAL requests during recovery.
    outcome: Option<Result<CommittedState, Error>>,
}

impl Journal {
    pub(crate) fn new(close_state: Option<CommittedState>) -> Journal {
        Journal { close_state, ..Journal::default() }
    }

    /// Opens the WAL, and returns it with the recovered state. A WAL that is missing required data is left unmodified.
    pub(crate) fn open(
        mut self,
        io: &mut dyn Io,
        wal_options: tidelog_wal::Options,
    ) -> Result<(Wal, CommittedState), Error> {
        let dir = wal_options.dir.clone();
        let open_result = Wal::open(io, wal_options, &mut self);
        let add_dir_to_error =
            |error: Error| Error::corrupt(format!("{}: {}", dir.display(), error.into_reason()));
        let state = self.outcome.transpose().map_err(add_dir_to_error)?;
        Ok((
            open_result.map(|(wal, _report, _other_completions)| wal).map_err(Error::from_open_error)?,
            state.expect("WAL recovery validates the journal"),
        ))
    }

    /// Like [`Self::last_valid_state`], but also fails if a live entry needs a lost chunk.
    pub(crate) fn validate(&self) -> Result<CommittedState, Error> {
        let state = self.last_valid_state()?;
        let corrupt_entries = state
            .table
            .groups()
            .filter_map(|(id, group)| Some((id, self.first_lost_entry(group, |_| true)?)));
        match corrupt_entries.min() {
            Some((group, index)) => {
                Err(Error::corrupt(format!("group {group}, index {index}: the entry is not intact")))
            }
            None => Ok(state),
        }
    }

    /// Returns the state after the last valid commit. Fails if a durable commit is lost.
    pub(crate) fn last_valid_state(&self) -> Result<CommittedState, Error> {
        let mut state = CommittedState::load(self.checkpoint.as_deref())?;
        // The highest index that the WAL has a record for, intact or not.
        let last_found_record = self
            .lost_ranges(JOURNAL)
            .map(|lost| lost.last.0)
            .chain(self.records.last().map(|(index, _)| *index));
        let last_found_record = last_found_record.fold(state.last_record, u64::max);
        if let Some(close_state) =
            self.close_state.as_ref().filter(|close_state| close_state.last_record > state.last_record)
        {
            state = close_state.clone();
        }
        // The saved state is useless without the records that it covers, because new records would reuse their indexes.
        let last_durable_record = state.last_record;
        if last_found_record < last_durable_record {
            return Err(Error::corrupt(format!(
                "the end of the journal is lost: found {last_found_record} of {last_durable_record} records"
            )));
        }
        // A torn commit is only detected while it is applied, so a dry run on a copy of the state finds the last valid
        // commit first.
        let end_record =
            if self.lost.is_empty() { u64::MAX } else { self.replay(&mut state.clone(), u64::MAX)? };
        self.replay(&mut state, end_record)?;
        // A record that is corrupt rather than torn was once durable, so the replay must have passed it.
        let corrupt_range_ends =
            self.lost_ranges(JOURNAL).filter(|lost| !lost.suspect).map(|lost| lost.last.0);
        if state.last_record < corrupt_range_ends.fold(0, u64::max) {
            return Err(Error::corrupt(format!(
                "the commit after record {} of the journal is not intact",
                state.last_record
            )));
        }
        Ok(state)
    }

    /// Applies the intact commits up to and including `end_record`. Returns the last record of the last valid commit,
    /// which is earlier than `state.last_record` if the commits after it have left entries with torn chunks.
    fn replay(&self, state: &mut CommittedState, end_record: u64) -> Result<u64, Error> {
        let mut reader = CommitReader::default();
        let mut torn_groups = BTreeSet::new();
        let mut last_valid = state.last_record;
        let later_records =
            self.records.iter().skip(self.records.partition_point(|(index, _)| *index <= last_valid));
        for (expected_index, (index, record)) in (state.last_record + 1..=end_record).zip(later_records) {
            if *index != expected_index {
                break;
            }
            let invalid_record_error =
                |reason| Error::corrupt(format!("record {index} of the journal is invalid: {reason}"));
            let Some(changes) = reader.push_record(record).map_err(invalid_record_error)? else { continue };
            state.table.check_indexes(&changes).map_err(|error| invalid_record_error(error.to_string()))?;
            for (id, change) in &changes {
                state.table.apply(*id, change);
                // A later change may remove the entry with the torn chunk, so a group can also leave the set.
                match state
                    .table
                    .group(*id)
                    .and_then(|group| self.first_lost_entry(group, |lost| lost.suspect))
                {
                    Some(_) => torn_groups.insert(*id),
                    None => torn_groups.remove(id),
                };
            }
            state.last_record = *index;
            if torn_groups.is_empty() {
                last_valid = *index;
            }
        }
        Ok(last_valid)
    }

    /// The first entry of the group that needs a lost chunk for which `filter` returns true.
    fn first_lost_entry(&self, group: &Group, filter: fn(&&LostEntries) -> bool) -> Option<u64> {
        self.lost_ranges(group.partition())
            .filter(filter)
            .find_map(|lost| group.first_entry_in(&(lost.first.0..lost.last.0 + 1)))
    }

    fn lost_ranges(&self, partition: PartitionId) -> impl Iterator<Item = &LostEntries> {
        self.lost.get(&partition).into_iter().flatten()
    }
}

/// The callbacks through which the WAL reports its contents during recovery.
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

    /// An earlier recovery has truncated the records past the last valid commit.
    fn truncate(&mut self, partition: PartitionId, last_retained: Position) {
        if partition == JOURNAL {
            self.records.retain(|(index, _)| *index <= last_retained.index.0);
        }
        if let Some(ranges) = self.lost.get_mut(&partition) {
            ranges.retain(|lost| lost.first <= last_retained.index);
            ranges.iter_mut().for_each(|lost| lost.last = lost.last.min(last_retained.index));
        }
    }

    fn corrupt(&mut self, partition: PartitionId, lost: LostEntries) {
        self.lost.entry(partition).or_default().push(lost);
    }

    fn allows_recovery(&mut self) -> bool {
        self.outcome.insert(self.validate()).is_ok()
    }

    // A local log needs none of these: it has no votes, it finds entries that the WAL has moved by their index, and it
    // has no Raft commit index.
    fn hard_state(&mut self, _: PartitionId, _: Generation, _: Option<NodeId>) {}
    fn moved(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn high_water(&mut self, _: PartitionId, _: Index) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `docs/internals/design/local-log.md` describes the formats. If this test fails, increase the format version in
    /// the name of the identity file.
    #[test]
    fn commit_and_table_formats_are_stable() {
        // One change of each kind, with the id of its group.
        let changes = [
            (9, GroupChange::Append { first_index: 5, count: 3, chunks_per_entry: 2 }),
            (9, GroupChange::TruncateFrom { index: 7 }),
            (9, GroupChange::PurgeTo { index: 6 }),
            (9, GroupChange::Put { key: b"k".into(), value: b"v".into() }),
            (9, GroupChange::Remove { key: b"x".into() }),
            (300, GroupChange::DropGroup),
        ];
        let mut state = CommittedState::default();
        let mut commit = Vec::new();
        let mut saved = Vec::new();
        for group_and_change @ (group, change) in &changes {
            encode(group_and_change, &mut commit);
            state.table.apply(*group, change);
        }
        // `FLAG_LAST`, and then the group id, the variant's number and the fields of each change. Numbers are LEB128,
        // so group 300 is `0xac, 2`.
        let expected =
            [1, 9, 0, 5, 3, 2, 9, 1, 7, 9, 2, 6, 9, 3, 1, b'k', 1, b'v', 9, 4, 1, b'x', 0xac, 2, 5];
        let mut actual = Vec::new();
        encode_record(&commit, &mut actual);
        assert_eq!(actual, expected);
        state.last_record = 1;
        state.save(JOURNAL, &mut saved);
        // The last record (1), the last partition (2), the metadata size (`0xc2, 2`), the number of groups (1), and
        // group 9 with its partition, last chunk, bounds, one extent and one key.
        assert_eq!(saved, [1, 2, 0xc2, 2, 1, 9, 1, 6, 6, 6, 7, 1, 6, 1, 3, 2, 1, 1, b'k', 1, b'v']);
        let journal = Journal { records: vec![(1, expected.to_vec())], ..Journal::default() };
        assert_eq!(journal.validate().unwrap().table, CommittedState::load(Some(&saved)).unwrap().table);
    }

    #[test]
    fn invalid_commit_record_is_reported_as_corruption() {
        // Two appends to group 9, of one entry each, at the indexes 5 and 7.
        let appends_with_gap = [1, 9, 0, 5, 1, 1, 9, 0, 7, 1, 1];
        // An empty record, an unknown flag, a group id without a change, an unknown kind of change, and the gap.
        for record in [&[][..], &[2], &[1, 9], &[1, 9, 6], &appends_with_gap] {
            let journal = Journal { records: vec![(1, record.to_vec())], ..Journal::default() };
            assert!(matches!(journal.validate(), Err(Error::Corrupt { .. })), "{record:?}");
        }
    }
}
