//! Records the events that a WAL replays during recovery, and checks that they are consistent with each other.
//!
//! A *moved* record is a second copy of an entry, which was appended later, for example as a repair.

use super::model::{PartitionState, State};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::{EntryMeta, Generation, Index, NodeId, PartitionId, Position};
use tidelog_wal::{LostEntries, Replay};

/// The state that a replay reported.
#[derive(Default)]
pub struct ReplayRecorder {
    pub state: State,
    /// The entries whose bytes are corrupt, by (partition, index). The value is `true` if the entry is only suspect.
    pub lost: BTreeMap<(u64, u64), bool>,
    /// The lost entries for which the WAL has the evidence of a torn write, unless a later entry or copy has ended it.
    pub torn: BTreeSet<(u64, u64)>,
    /// The last replayed high-water mark of each partition.
    pub high_water_marks: BTreeMap<u64, u64>,
    /// The number of snapshot points whose payload is lost.
    pub lost_snapshot_points: u64,
    /// The payloads of the creation records of partitions, or `None` if the payload is lost.
    pub creation_payloads: BTreeMap<u64, Option<Vec<u8>>>,
}

impl Replay for ReplayRecorder {
    fn entry(&mut self, partition: PartitionId, meta: &EntryMeta, payload: &[u8]) {
        let state = self.state.entry(partition.0).or_default();
        assert_eq!(meta.position.index, state.last().index.next(), "replay has no gaps");
        assert_eq!(meta.prev_generation, state.last().generation);
        state.entries.push((meta.position.generation.0, payload.to_vec()));
        self.torn.retain(|(id, _)| *id != partition.0);
    }
    fn truncate(&mut self, partition: PartitionId, keep: Position) {
        let state = self.state.entry(partition.0).or_default();
        assert_eq!(state.position(keep.index.0), keep, "a truncation refers to an existing entry");
        state.entries.truncate(keep.index.0 as usize);
        self.lost.retain(|(id, index), _| *id != partition.0 || *index <= keep.index.0);
    }
    fn corrupt(&mut self, partition: PartitionId, lost: LostEntries) {
        let state = self.state.entry(partition.0).or_default();
        for index in lost.first.0..=lost.last.0 {
            if index > state.last().index.0 {
                assert_eq!(index, state.last().index.0 + 1, "replay has no gaps");
                state.entries.push((lost.generation.0, Vec::new()));
            }
            assert_eq!(state.position(index).generation, lost.generation);
            self.lost.insert((partition.0, index), lost.suspect);
            self.torn.remove(&(partition.0, index));
        }
    }
    fn torn(&mut self, partition: PartitionId, first: Position, last: Index) {
        self.torn.extend((first.index.0..=last.0).map(|index| (partition.0, index)));
    }
    fn moved(&mut self, partition: PartitionId, meta: &EntryMeta, payload: &[u8]) {
        let state = self.state.entry(partition.0).or_default();
        assert_eq!(
            state.position(meta.position.index.0),
            meta.position,
            "a moved record is a copy of an existing entry"
        );
        let key = (partition.0, meta.position.index.0);
        let (_, recorded_payload) = &mut state.entries[meta.position.index.0 as usize - 1];
        if self.lost.remove(&key).is_some() {
            *recorded_payload = payload.to_vec();
        }
        assert_eq!(*recorded_payload, payload, "a copy has the same bytes");
    }
    fn hard_state(&mut self, partition: PartitionId, generation: Generation, vote: Option<NodeId>) {
        self.state.entry(partition.0).or_default().hard_state = (generation.0, vote.map_or(0, |node| node.0));
    }
    fn low_water(&mut self, partition: PartitionId, first: Index) {
        let state = self.state.entry(partition.0).or_default();
        assert!(first.0 >= state.low_water, "a low-water mark never decreases");
        state.low_water = first.0;
    }
    fn joined(&mut self, partition: PartitionId, added_at: Position) {
        self.state.entry(partition.0).or_default().join((added_at.index.0, added_at.generation.0));
        self.lost.retain(|(id, _), _| *id != partition.0);
    }
    fn created(&mut self, partition: PartitionId, payload: Option<&[u8]>) {
        self.creation_payloads.insert(partition.0, payload.map(<[u8]>::to_vec));
    }
    /// The partition was deleted.
    fn forgotten(&mut self, partition: PartitionId) {
        self.state.remove(&partition.0);
        self.high_water_marks.remove(&partition.0);
        self.creation_payloads.remove(&partition.0);
        self.lost.retain(|(id, _), _| *id != partition.0);
    }
    fn snapshot_point(
        &mut self,
        partition: PartitionId,
        start: Position,
        keeps_entries: bool,
        payload: Option<&[u8]>,
    ) {
        let state = self.state.entry(partition.0).or_default();
        assert!(
            !keeps_entries || state.position(start.index.0) == start,
            "a log that keeps its entries contains the snapshot point"
        );
        assert!(start.index.0 + 1 >= state.low_water, "the start of a log never decreases");
        state.set_snapshot_point(
            start.index.0,
            start.generation.0,
            keeps_entries,
            payload.unwrap_or_default(),
        );
        self.lost.retain(|(id, index), _| *id != partition.0 || keeps_entries && *index > start.index.0);
        self.lost_snapshot_points += u64::from(payload.is_none());
    }
    /// Recovery starts from a checkpoint, in which the harness has stored the partition's state as `saved`.
    fn checkpoint(&mut self, partition: PartitionId, saved: &[u8]) {
        let (state, high_water) = PartitionState::load(saved);
        assert!(
            self.state.insert(partition.0, state).is_none(),
            "the checkpoint is the first event of a partition"
        );
        if high_water > 0 {
            self.high_water_marks.insert(partition.0, high_water);
        }
    }
    fn still_corrupt(&mut self, partition: PartitionId, first: Index, last: Index, generation: Generation) {
        for index in first.0..=last.0 {
            assert_eq!(self.state[&partition.0].position(index).generation, generation);
            self.lost.insert((partition.0, index), false);
        }
    }
    fn high_water(&mut self, partition: PartitionId, mark: Index) {
        self.high_water_marks.insert(partition.0, mark.0);
        assert!(
            mark <= self.state[&partition.0].last().index,
            "a high-water mark is replayed after its entries"
        );
    }
}
