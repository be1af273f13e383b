//! Fixtures for Raft's unit tests, including the simplest possible layer above it.

use super::log::derived::blank_entry;
use super::{Configuration, DerivedState, DurableState, Raft, Settings, SnapshotData};
use core::time::Duration;
use std::collections::BTreeMap;
use tidelog_types::{
    Clock, EntryMeta, Generation, Index, Monotonic, NodeId, PartitionId, Position, RecordKind, ReplicatedMs,
    WallMs,
};

/// A derived state that is just the list of all entries. An entry's *value* is its payload checksum.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct EntryList {
    /// The entries by index. An unknown entry, which was corrupt before the replica read it, is `None`.
    entries: BTreeMap<Index, Option<EntryMeta>>,
    /// The last entry that was taken from a snapshot.
    covered_to: Index,
}

impl EntryList {
    /// Returns the values of the known data entries, in log order.
    pub(super) fn values(&self) -> Vec<u32> {
        let data = self.entries.values().flatten().filter(|entry| entry.kind == RecordKind::Data);
        data.map(|entry| entry.payload_crc).collect()
    }

    /// Returns the entries from `first` to `last`, as a shard would read them from its WAL.
    pub(super) fn read(&self, first: Index, last: Index) -> Vec<EntryMeta> {
        (first.0..=last.0).map(|index| self.entries[&Index(index)].expect("the entry is intact")).collect()
    }
}

impl SnapshotData for EntryList {
    const BYTES_MAX: usize = 4 << 10;

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.values().into_iter().flat_map(u32::to_le_bytes));
    }
}

impl DerivedState for EntryList {
    type Snapshot = EntryList;
    type Fault = core::convert::Infallible;

    fn is_valid_entry(entry: &EntryMeta) -> bool {
        entry.kind.is_entry()
    }

    fn can_append_after(&self, _: Index) -> bool {
        true
    }

    fn complete_entry(&self, _: &mut EntryMeta) -> Option<ReplicatedMs> {
        None
    }

    fn append(&mut self, entry: &EntryMeta, _: Index) -> Result<(), Self::Fault> {
        self.entries.insert(entry.position.index, Some(*entry));
        Ok(())
    }

    fn append_all(&mut self, entries: &[EntryMeta], high_water: Index) -> bool {
        entries.iter().all(|entry| self.append(entry, high_water).is_ok())
    }

    fn truncate(&mut self, keep: Index) {
        self.entries.retain(|index, _| *index <= keep.max(self.covered_to));
    }

    fn commit(&mut self, _: Index) {}

    fn drop_below(&mut self, _: Index) {}

    fn timestamp_at(&self, index: Index) -> Option<ReplicatedMs> {
        self.entries.get(&index)?.map(|entry| entry.timestamp)
    }

    fn shrink(&mut self, _: Index) {}

    fn append_unknown(&mut self, first: Position, last: Index) {
        self.entries.extend((first.index.0..=last.0).map(|index| (Index(index), None)));
    }

    fn unknown_from(&self, from: Index) -> Option<Index> {
        self.entries.range(from..).find(|(_, entry)| entry.is_none()).map(|(index, _)| *index)
    }

    fn patch(&mut self, entry: &EntryMeta, high_water: Index) -> Result<(), Self::Fault> {
        self.append(entry, high_water)
    }

    fn skip_unknown(&mut self, _: Index, _: Index) {
        self.entries.retain(|_, entry| entry.is_some());
    }

    fn entries_after_skip(&self, _: ReplicatedMs) -> Result<Vec<EntryMeta>, &'static str> {
        let payload_len = 0;
        let is_extended = false;
        Ok(vec![blank_entry(RecordKind::Noop, payload_len, is_extended)])
    }

    fn snapshot_at(&self, covered: Index) -> Option<EntryList> {
        let entries = self.entries.range(..=covered).map(|(index, entry)| (*index, *entry)).collect();
        Some(EntryList { entries, covered_to: covered })
    }

    fn covered_to(&self) -> Index {
        self.covered_to
    }

    fn awaited_entry(&self) -> Option<Position> {
        None
    }

    fn retains_entries(&self) -> bool {
        false
    }

    fn restarted_after(&self, _: Position, _: Position, snapshot: &EntryList, _: Index) -> EntryList {
        snapshot.clone()
    }

    fn resolve_prefix(&mut self, _: Index, snapshot: &EntryList, _: Index) -> bool {
        self.entries.extend(&snapshot.entries);
        true
    }

    fn advance_to(&mut self, _: Position, snapshot: &EntryList) {
        self.clone_from(snapshot);
    }
}

/// The election timeout of the replicas that [`start`] creates.
pub(super) const ELECTION_TIMEOUT: Duration = Duration::from_millis(100);

/// Returns the settings of the replica on `node`.
pub(super) fn settings(node: u64) -> Settings {
    Settings {
        node: NodeId(node),
        election_timeout: ELECTION_TIMEOUT,
        stall_timeout: 2 * ELECTION_TIMEOUT,
        heartbeat: ELECTION_TIMEOUT / 10,
        in_flight_messages_max: 4,
        in_flight_bytes_max: 1 << 20,
        uncommitted_entries_max: 8,
        uncommitted_bytes_max: 1 << 20,
    }
}

/// Starts the replica on `node` at time 0, with `entries` in its log and none of them known to be committed.
pub(super) fn start(node: u64, members: Configuration, entries: &[EntryMeta]) -> Raft<EntryList> {
    let mut durable = DurableState::<EntryList>::default();
    entries.iter().for_each(|entry| durable.log.append(entry).unwrap());
    durable.generation = durable.log.last().generation;
    let seed = 0;
    Raft::new(settings(node), PartitionId(0), members, seed, durable, Clock::default())
}

/// Returns a data entry whose predecessor has the generation `prev_generation`. Its timestamp is ten times its index.
pub(super) fn entry(index: u64, generation: u64, prev_generation: u64) -> EntryMeta {
    let payload_len = 1;
    let is_extended = false;
    EntryMeta {
        position: position(index, generation),
        prev_generation: Generation(prev_generation),
        timestamp: ReplicatedMs(10 * index),
        ..blank_entry(RecordKind::Data, payload_len, is_extended)
    }
}

pub(crate) fn position(index: u64, generation: u64) -> Position {
    Position::new(Index(index), Generation(generation))
}

pub(crate) fn clock_at(ms: u64) -> Monotonic {
    Monotonic(ms * 1_000_000)
}

pub(crate) fn clock(ms: u64) -> Clock {
    Clock { now: clock_at(ms), wall: WallMs(ms) }
}
