//! The journal: the commits of all writes, in partition 0 of the WAL, and their replay.
//!
//! A *commit* lists the changes of one or more writes, and follows their chunks. It is stored in one or more records. Each
//! record has one byte that says whether it is the commit's last, and then its part of the list.
//!
//! A commit counts if and only if all its records and all its chunks are whole, and every commit before it counts. Only
//! the last batch of the WAL can lack any of them, because the WAL refuses to open after other damage.

use crate::Error;
use crate::batch::GroupChange;
use crate::table::{Effect, GroupTable};
use serde::Serialize;
use std::ops::Range;
use tidelog_types::{EntryMeta, Generation, Index, NodeId, PartitionId, Position, RecordKind};
use tidelog_wal::{LostEntries, Replay};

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

/// The state after a commit.
#[derive(Clone, Debug, Default)]
pub(crate) struct CommittedState {
    /// The index of the commit's last record.
    pub(crate) record: u64,
    pub(crate) table: GroupTable,
}

impl CommittedState {
    /// Encodes a partition's state for a checkpoint. Only the journal has one.
    pub(crate) fn save(&self, partition: PartitionId, out: &mut Vec<u8>) {
        if partition == JOURNAL {
            encode(&(self.record, &self.table), out);
        }
    }

    fn load(bytes: &[u8]) -> Result<CommittedState, Error> {
        let (record, table) = postcard::from_bytes(bytes)
            .map_err(|error| Error::damaged(format!("the table of groups in the checkpoint: {error}")))?;
        Ok(CommittedState { record, table })
    }
}

/// The journal since the checkpoint, as an opening finds it.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    checkpoint: Option<Vec<u8>>,
    /// The whole records, with their indexes.
    records: Vec<(u64, Vec<u8>)>,
    /// The chunks that a torn write has left without bytes.
    torn: Vec<(PartitionId, Range<u64>)>,
}

impl Journal {
    /// Returns the state after the last commit that counts.
    pub(crate) fn finish(self) -> Result<CommittedState, Error> {
        let mut state =
            self.checkpoint.as_deref().map_or(Ok(CommittedState::default()), CommittedState::load)?;
        // A torn commit shows only while it is applied, so a trial finds the end first.
        let end = if self.torn.is_empty() { u64::MAX } else { self.replay(&mut state.clone(), u64::MAX)? };
        self.replay(&mut state, end)?;
        Ok(state)
    }

    /// Applies the commits up to the record `end`, and stops within the first one that has a torn chunk. Returns the last
    /// record of the last commit that counts.
    fn replay(&self, state: &mut CommittedState, end: u64) -> Result<u64, Error> {
        let mut commit = Vec::new();
        for (expected, (index, record)) in (state.record + 1..=end).zip(&self.records) {
            if *index != expected {
                break;
            }
            let invalid = |why: &dyn ToString| {
                Error::damaged(format!("record {index} of the journal is invalid: {}", why.to_string()))
            };
            let Some((&flag @ (MORE | LAST), part)) = record.split_first() else {
                return Err(invalid(&"its first byte is unknown"));
            };
            commit.extend_from_slice(part);
            if flag == MORE {
                continue;
            }
            let mut rest = commit.as_slice();
            while !rest.is_empty() {
                let change: (u64, GroupChange);
                (change, rest) = postcard::take_from_bytes(rest).map_err(|error| invalid(&error))?;
                state.table.check(std::slice::from_ref(&change)).map_err(|error| invalid(&error))?;
                if self.is_torn(state.table.apply(change.0, &change.1)) {
                    return Ok(state.record);
                }
            }
            commit.clear();
            state.record = *index;
        }
        Ok(state.record)
    }

    fn is_torn(&self, effect: Effect) -> bool {
        let Effect::Placed(partition, extent) = effect else { return false };
        let overlaps = |torn: &Range<u64>| torn.start < extent.end_chunk() && extent.chunk < torn.end;
        self.torn.iter().any(|(of, torn)| *of == partition && overlaps(torn))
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
        self.torn.retain(|(of, torn)| *of != partition || torn.start <= keep.index.0);
    }

    /// A torn record of the journal needs no note, because it leaves a gap in `records`.
    fn damaged(&mut self, partition: PartitionId, lost: LostEntries) {
        if partition != JOURNAL {
            self.torn.push((partition, lost.first.0..lost.last.0 + 1));
        }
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
        assert_eq!(journal.finish().unwrap().table, CommittedState::load(&saved).unwrap().table);
    }

    #[test]
    fn a_record_that_is_no_commit_is_an_error() {
        let gap = [1, 9, 0, 5, 1, 1, 9, 0, 7, 1, 1];
        for record in [&[][..], &[2], &[1, 9], &[1, 9, 6], &gap] {
            let journal = Journal { records: vec![(1, record.to_vec())], ..Journal::default() };
            assert!(matches!(journal.finish(), Err(Error::Damaged { .. })), "{record:?}");
        }
    }
}
