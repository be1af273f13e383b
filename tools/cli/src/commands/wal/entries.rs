//! Reconstructs the entries of each partition by replaying all records of a node's WAL. Truncations are applied, and an
//! entry that was copied within the WAL counts once.
//!
//! An entry is represented by a fingerprint: its generation, its offsets, and the checksums of its header and payload.
//! That is enough to compare two logs, because the index and generation determine the bytes, so payloads are not
//! retained. Entries in corrupt batches appear as gaps.

use std::collections::BTreeMap;
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Generation, Index, Offset, PartitionId, RecordHeader, RecordKind};

/// The number of entries in one chunk.
const CHUNK_ENTRIES: usize = 1024;

/// The fingerprint of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct EntryFingerprint {
    pub(super) generation: Generation,
    /// The offset of the entry's first record, and its number of records.
    pub(super) offset: Offset,
    pub(super) count: u32,
    /// The checksums of the complete header and of the payload.
    crcs: (u32, u32),
}

/// The entries of one partition on one node, stored in fixed-size chunks by index.
#[derive(Default)]
pub(super) struct Entries {
    chunks: BTreeMap<u64, Box<[Option<EntryFingerprint>; CHUNK_ENTRIES]>>,
    pub(super) last: Index,
    /// The first retained index according to the WAL, or 0 if all entries are retained.
    pub(super) low_water: Index,
    /// A lower bound of the high-water mark, according to the WAL.
    pub(super) high_water: Index,
    /// Indexes at which two records of the same generation have different bytes.
    pub(super) contradictions: Vec<Index>,
}

/// The entries of all partitions of one node.
pub(super) type Logs = BTreeMap<PartitionId, Entries>;

/// Applies the next record of a WAL to `logs`.
pub(super) fn replay_record(logs: &mut Logs, header: &RecordHeader) {
    let entries_of = |logs| BTreeMap::entry(logs, header.partition).or_insert_with(Entries::default);
    match header.kind {
        kind if kind.is_entry() => Entries::insert(entries_of(logs), header),
        RecordKind::Truncate => Entries::truncate(entries_of(logs), header.index),
        // Either a new replica starts or the old one is deleted, so the earlier entries no longer exist.
        RecordKind::Joined | RecordKind::Left => *entries_of(logs) = Entries::default(),
        // The partition was deleted.
        RecordKind::Forget => drop(logs.remove(&header.partition)),
        // The log restarts after this index, so all earlier entries are dropped.
        RecordKind::SnapshotPoint => {
            let low_water = header.index.next();
            let high_water = header.index;
            let last = header.index;
            *entries_of(logs) = Entries { high_water, low_water, last, ..Entries::default() };
        }
        // The log already contains the entry at this index, so the entries after it are retained.
        RecordKind::KnownSnapshotPoint => {
            let entries: &mut Entries = entries_of(logs);
            entries.low_water = entries.low_water.max(header.index.next());
        }
        RecordKind::HighWater => {
            let entries: &mut Entries = entries_of(logs);
            entries.high_water = entries.high_water.max(header.index);
        }
        RecordKind::LowWater => {
            let entries: &mut Entries = entries_of(logs);
            entries.low_water = entries.low_water.max(header.index);
        }
        _ => {}
    }
}

/// Returns the chunk that holds `index`, and the slot within that chunk.
fn locate(index: Index) -> (u64, usize) {
    let chunk = CHUNK_ENTRIES as u64;
    (index.get() / chunk, usize::try_from(index.get() % chunk).unwrap_or(0))
}

impl Entries {
    fn insert(&mut self, header: &RecordHeader) {
        // The buffer has room for the header and its extension. An encoded header begins with its checksum.
        let mut bytes = [0; 2 * HEADER_BYTES];
        header.encode(&mut bytes);
        let header_crc = bytes.first_chunk().map_or(0, |header_crc| u32::from_le_bytes(*header_crc));
        let fingerprint = EntryFingerprint {
            generation: header.generation,
            offset: header.offset,
            count: header.batch.count,
            crcs: (header_crc, header.payload_crc),
        };
        let (chunk, slot_index) = locate(header.index);
        let slots = self.chunks.entry(chunk).or_insert_with(|| Box::new([None; CHUNK_ENTRIES]));
        let Some(slot) = slots.get_mut(slot_index) else { return };
        if slot.is_some_and(|existing_entry| {
            existing_entry.generation == fingerprint.generation && existing_entry != fingerprint
        }) {
            self.contradictions.push(header.index);
        }
        *slot = Some(fingerprint);
        self.last = self.last.max(header.index);
    }

    fn truncate(&mut self, last_retained: Index) {
        let (chunk, slot_index) = locate(last_retained.next());
        // Drop the chunks that are removed entirely, and then clear the end of a partly retained chunk.
        drop(self.chunks.split_off(&(chunk + u64::from(slot_index > 0))));
        if slot_index > 0
            && let Some(slots) = self.chunks.get_mut(&chunk)
        {
            slots.iter_mut().skip(slot_index).for_each(|slot| *slot = None);
        }
        self.last = self.last.min(last_retained);
    }

    /// Drops the entries that WAL recovery would not restore. The replay alone can miss this, because the records that
    /// removed them may be in reclaimed segments.
    pub(super) fn clamp_to(&mut self, end: &tidelog_wal::inspect::PartitionEnd) {
        self.truncate(end.last.index);
        self.low_water = self.low_water.max(end.low_water);
        self.high_water = self.high_water.min(end.high_water);
    }

    pub(super) fn get(&self, index: Index) -> Option<EntryFingerprint> {
        let (chunk, slot_index) = locate(index);
        *self.chunks.get(&chunk)?.get(slot_index)?
    }

    /// Iterates over all retained entries in index order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Index, EntryFingerprint)> {
        let low_water = self.low_water;
        let all_entries = self.chunks.iter().flat_map(|(chunk, slots)| {
            let first_index = chunk * CHUNK_ENTRIES as u64;
            (first_index..).zip(slots.iter()).filter_map(|(index, slot)| Some((Index(index), (*slot)?)))
        });
        all_entries.filter(move |(index, _)| *index >= low_water)
    }

    /// Returns the first index that is present, or 0 if there is none.
    pub(super) fn first(&self) -> Index {
        self.iter().next().map_or(Index::ZERO, |(index, _)| index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, generation: u64, payload_crc: u32) -> RecordHeader {
        RecordHeader {
            index: Index(index),
            generation: Generation(generation),
            payload_crc,
            ..RecordHeader::new(RecordKind::Data, PartitionId(0))
        }
    }

    fn control(kind: RecordKind, index: u64) -> RecordHeader {
        RecordHeader { index: Index(index), ..RecordHeader::new(kind, PartitionId(0)) }
    }

    fn indexes(entries: &Entries) -> Vec<u64> {
        entries.iter().map(|(index, _)| index.get()).collect()
    }

    #[test]
    fn replay_applies_truncations_copies_and_watermarks() {
        let mut logs = Logs::new();
        for index in 1..=3000 {
            replay_record(&mut logs, &entry(index, 1, 0));
        }
        // Truncate within a chunk, and on both sides of the chunk boundary at index 2048.
        for (last_retained, remaining_count) in [(2500, 2500), (2048, 2048), (2047, 2047), (1000, 1000)] {
            replay_record(&mut logs, &control(RecordKind::Truncate, last_retained));
            assert_eq!(
                (indexes(&logs[&PartitionId(0)]).len(), logs[&PartitionId(0)].last),
                (remaining_count, Index(last_retained))
            );
        }
        replay_record(&mut logs, &entry(1001, 2, 0));
        replay_record(&mut logs, &entry(5, 1, 0)); // A record that was copied within the WAL repeats an entry.
        replay_record(&mut logs, &control(RecordKind::HighWater, 900));
        replay_record(&mut logs, &control(RecordKind::LowWater, 999));
        let entries = &logs[&PartitionId(0)];
        assert_eq!(
            (indexes(entries), entries.first(), entries.last),
            (vec![999, 1000, 1001], Index(999), Index(1001))
        );
        assert_eq!((entries.high_water, entries.contradictions.len()), (Index(900), 0));
        assert_eq!(entries.get(Index(1001)).map(|fingerprint| fingerprint.generation), Some(Generation(2)));
        // The same index and generation with another payload checksum is a contradiction.
        replay_record(&mut logs, &entry(1001, 2, 7));
        assert_eq!(logs[&PartitionId(0)].contradictions, [Index(1001)]);
        replay_record(&mut logs, &control(RecordKind::Forget, 0));
        assert!(logs.is_empty(), "a deleted partition is not compared");
    }
}
