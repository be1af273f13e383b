//! A reference model of a WAL: the operations that were appended, and the resulting state of each partition's Raft log.

use std::collections::BTreeMap;
use tidelog_types::{Generation, Index, Position};

/// The state of one partition in the model.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PartitionState {
    /// The generation and payload of each entry, from index 1 on.
    pub entries: Vec<(u64, Vec<u8>)>,
    /// The generation and the vote, which is 0 if there is none.
    pub hard_state: (u64, u64),
    /// The first retained index. 0 means that everything is retained.
    pub low_water: u64,
    /// The payload of the snapshot point after which the log begins, or empty if there is none.
    pub snapshot_point: Vec<u8>,
    /// Index and generation of the entry that added the replica, or zeros for an initial member.
    pub added_at: (u64, u64),
}

impl PartitionState {
    /// The generation in the hard state.
    pub fn generation(&self) -> u64 {
        self.hard_state.0
    }
    /// Encodes the state and `high_water` for a checkpoint, from which recovery can start.
    pub fn save(&self, high_water: u64, out: &mut Vec<u8>) {
        let (generation, vote) = self.hard_state;
        let (added_index, added_generation) = self.added_at;
        let count = self.entries.len() as u64;
        for number in [generation, vote, added_index, added_generation, self.low_water, high_water, count] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        for (i, (generation, payload)) in self.entries.iter().enumerate() {
            let payload = if (i as u64) + 1 < self.low_water { &[] } else { payload.as_slice() };
            out.extend_from_slice(&generation.to_le_bytes());
            out.extend_from_slice(&(payload.len() as u64).to_le_bytes());
            out.extend_from_slice(payload);
        }
        out.extend_from_slice(&self.snapshot_point);
    }
    /// A copy without the payloads below the low-water mark.
    pub fn retained(&self) -> PartitionState {
        let mut retained = self.clone();
        for (_, payload) in retained.entries.iter_mut().take(self.low_water.saturating_sub(1) as usize) {
            payload.clear();
        }
        retained
    }
    /// The inverse of `save`. Returns the state and the high-water mark.
    pub fn load(mut bytes: &[u8]) -> (PartitionState, u64) {
        let read_u64 = |bytes: &mut &[u8]| {
            let (head, rest) = bytes.split_first_chunk().expect("the saved state is complete");
            *bytes = rest;
            u64::from_le_bytes(*head)
        };
        let hard_state = (read_u64(&mut bytes), read_u64(&mut bytes));
        let added_at = (read_u64(&mut bytes), read_u64(&mut bytes));
        let low_water = read_u64(&mut bytes);
        let high_water = read_u64(&mut bytes);
        let count = read_u64(&mut bytes);
        let mut state = PartitionState { hard_state, added_at, low_water, ..PartitionState::default() };
        for _ in 0..count {
            let generation = read_u64(&mut bytes);
            let len = read_u64(&mut bytes);
            let (payload, rest) = bytes.split_at(len as usize);
            state.entries.push((generation, payload.to_vec()));
            bytes = rest;
        }
        state.snapshot_point = bytes.to_vec();
        (state, high_water)
    }
    /// Replaces the replica with a new one, which retains only the hard state.
    pub fn join(&mut self, added_at: (u64, u64)) {
        *self = PartitionState { hard_state: self.hard_state, added_at, ..PartitionState::default() };
    }
    /// Restarts the log after a snapshot point. Existing entries are discarded unless `keeps_entries` is set.
    pub fn set_snapshot_point(
        &mut self,
        index: u64,
        generation: u64,
        keeps_entries: bool,
        snapshot_point: &[u8],
    ) {
        if !keeps_entries {
            self.entries = vec![(generation, Vec::new()); index as usize];
        }
        (self.low_water, self.snapshot_point) = (index + 1, snapshot_point.to_vec());
    }
    /// The position of the last entry.
    pub fn last(&self) -> Position {
        let index = self.entries.len() as u64;
        Position::new(Index(index), Generation(self.entries.last().map_or(0, |(generation, _)| *generation)))
    }
    /// The position of the entry at `index`. Index 0 has generation 0.
    pub fn position(&self, index: u64) -> Position {
        let slot = (index as usize).checked_sub(1);
        Position::new(Index(index), Generation(slot.map_or(0, |slot| self.entries[slot].0)))
    }
}

/// The state of each partition, by partition id.
pub type State = BTreeMap<u64, PartitionState>;

/// An operation that was appended to the WAL.
#[derive(Clone, Debug)]
pub enum ModelOp {
    Entry {
        partition: u64,
        generation: u64,
        payload: Vec<u8>,
    },
    HardState {
        partition: u64,
        generation: u64,
        vote: u64,
    },
    /// Removes the entries after the index `keep`.
    Truncate {
        partition: u64,
        keep: u64,
    },
    /// Trims the log, so that `first` is its first retained index.
    LowWater {
        partition: u64,
        first: u64,
    },
    /// The start of a new replica, which the entry at `added_at` added to the partition.
    Joined {
        partition: u64,
        added_at: (u64, u64),
    },
    /// A snapshot point at this entry, which the log contains if `keeps_entries` is set.
    SnapshotPoint {
        partition: u64,
        index: u64,
        generation: u64,
        keeps_entries: bool,
        payload: Vec<u8>,
    },
    /// Lost entries were repaired by appending them again.
    Repaired,
    /// Deletes a partition with all of its state.
    Forget {
        partition: u64,
    },
    /// Records how far the shard has followed the cluster's list of logs. It changes no partition.
    CatalogMark(Position),
}

pub fn apply(state: &mut State, op: &ModelOp) {
    match op {
        ModelOp::Entry { partition, generation, payload } => {
            state.entry(*partition).or_default().entries.push((*generation, payload.clone()));
        }
        ModelOp::HardState { partition, generation, vote } => {
            state.entry(*partition).or_default().hard_state = (*generation, *vote);
        }
        ModelOp::Truncate { partition, keep } => {
            state.entry(*partition).or_default().entries.truncate(*keep as usize);
        }
        ModelOp::Repaired | ModelOp::CatalogMark(_) => {}
        ModelOp::Forget { partition } => _ = state.remove(partition),
        ModelOp::Joined { partition, added_at } => state.entry(*partition).or_default().join(*added_at),
        ModelOp::SnapshotPoint { partition, index, generation, keeps_entries, payload } => {
            state.entry(*partition).or_default().set_snapshot_point(
                *index,
                *generation,
                *keeps_entries,
                payload,
            );
        }
        ModelOp::LowWater { partition, first } => state.entry(*partition).or_default().low_water = *first,
    }
}

/// A copy of the state without the payloads below the low-water marks.
pub fn retained(state: &State) -> State {
    state.iter().map(|(id, partition)| (*id, partition.retained())).collect()
}

/// A short description of a state, for failure messages.
pub fn describe(state: &State) -> BTreeMap<u64, String> {
    state
        .iter()
        .map(|(id, partition)| {
            let entries: Vec<_> = partition
                .entries
                .iter()
                .map(|(generation, payload)| format!("{generation}:{}", payload.len()))
                .collect();
            (*id, format!("hard state {:?} entries {}", partition.hard_state, entries.join(" ")))
        })
        .collect()
}
