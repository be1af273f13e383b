//! The entries of each partition in a node's WAL, after replaying all records. Truncations are applied, and moved
//! records count once.
//!
//! An entry is represented by its generation, its offsets, and the checksums of its header and payload.
//! This is enough to compare two logs, because index and generation determine the bytes. Payloads are not
//! kept. Entries in damaged batches appear as gaps.

use std::collections::BTreeMap;
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Generation, Index, Offset, PartitionId, RecordHeader, RecordKind};

/// Entries of one chunk.
const CHUNK: usize = 1024;

/// The fingerprint of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct EntryFingerprint {
    pub(super) generation: Generation,
    /// The offset of its first record, and the number of its records.
    pub(super) offset: Offset,
    pub(super) count: u32,
    /// Checksum of the header with all its fields, and the payload's.
    crcs: (u32, u32),
}

/// One partition of one node.
#[derive(Default)]
pub(super) struct Entries {
    chunks: BTreeMap<u64, Box<[Option<EntryFingerprint>; CHUNK]>>,
    pub(super) last: Index,
    /// The first index that is kept, according to the WAL; 0 if all are kept.
    pub(super) low_water: Index,
    /// A lower bound of the commit index, according to the WAL.
    pub(super) high_water: Index,
    /// Indexes at which two records of the same generation have different bytes.
    pub(super) contradictions: Vec<Index>,
}

/// All partitions of one node.
pub(super) type Logs = BTreeMap<PartitionId, Entries>;

/// Applies the next record of a WAL.
pub(super) fn take(logs: &mut Logs, header: &RecordHeader) {
    let of = |logs| BTreeMap::entry(logs, header.partition).or_insert_with(Entries::default);
    match header.kind {
        kind if kind.is_entry() => Entries::put(of(logs), header),
        RecordKind::Truncate => Entries::truncate(of(logs), header.index),
        // A new replica begins or the old one is deleted, so earlier entries are gone.
        RecordKind::Joined | RecordKind::Left => *of(logs) = Entries::default(),
        RecordKind::Forget => drop(logs.remove(&header.partition)),
        RecordKind::Base => {
            let low_water = header.index.next();
            let (high_water, last) = (header.index, header.index);
            *of(logs) = Entries { high_water, low_water, last, ..Entries::default() };
        }
        RecordKind::KnownBase => {
            let entries: &mut Entries = of(logs);
            entries.low_water = entries.low_water.max(header.index.next());
        }
        RecordKind::HighWater => {
            let entries: &mut Entries = of(logs);
            entries.high_water = entries.high_water.max(header.index);
        }
        RecordKind::LowWater => {
            let entries: &mut Entries = of(logs);
            entries.low_water = entries.low_water.max(header.index);
        }
        _ => {}
    }
}

fn place(index: Index) -> (u64, usize) {
    let chunk = CHUNK as u64;
    (index.get() / chunk, usize::try_from(index.get() % chunk).unwrap_or(0))
}

impl Entries {
    fn put(&mut self, header: &RecordHeader) {
        let mut bytes = [0; 2 * HEADER_BYTES];
        header.encode(&mut bytes);
        let crc = bytes.first_chunk().map_or(0, |crc| u32::from_le_bytes(*crc));
        let known = EntryFingerprint {
            generation: header.generation,
            offset: header.offset,
            count: header.batch.count,
            crcs: (crc, header.payload_crc),
        };
        let (chunk, at) = place(header.index);
        let slots = self.chunks.entry(chunk).or_insert_with(|| Box::new([None; CHUNK]));
        let Some(slot) = slots.get_mut(at) else { return };
        if slot.is_some_and(|there| there.generation == known.generation && there != known) {
            self.contradictions.push(header.index);
        }
        *slot = Some(known);
        self.last = self.last.max(header.index);
    }

    fn truncate(&mut self, keep: Index) {
        let (chunk, at) = place(keep.next());
        drop(self.chunks.split_off(&(chunk + u64::from(at > 0))));
        if at > 0
            && let Some(slots) = self.chunks.get_mut(&chunk)
        {
            slots.iter_mut().skip(at).for_each(|slot| *slot = None);
        }
        self.last = self.last.min(keep);
    }

    /// Drops the entries that an opening would not have. The records that removed them may lie in reclaimed segments.
    pub(super) fn limit(&mut self, end: &tidelog_wal::inspect::PartitionEnd) {
        self.truncate(end.last.index);
        self.low_water = self.low_water.max(end.low_water);
        self.high_water = self.high_water.min(end.high_water);
    }

    pub(super) fn get(&self, index: Index) -> Option<EntryFingerprint> {
        let (chunk, at) = place(index);
        *self.chunks.get(&chunk)?.get(at)?
    }

    /// All entries that are kept, by index.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Index, EntryFingerprint)> {
        let first = self.low_water;
        let all = self.chunks.iter().flat_map(|(chunk, slots)| {
            let base = chunk * CHUNK as u64;
            (base..).zip(slots.iter()).filter_map(|(index, slot)| Some((Index(index), (*slot)?)))
        });
        all.filter(move |(index, _)| *index >= first)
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
    fn cuts_moves_and_marks_are_followed() {
        let mut logs = Logs::new();
        for index in 1..=3000 {
            take(&mut logs, &entry(index, 1, 0));
        }
        for (keep, left) in [(2500, 2500), (2048, 2048), (2047, 2047), (1000, 1000)] {
            take(&mut logs, &control(RecordKind::Truncate, keep));
            assert_eq!(
                (indexes(&logs[&PartitionId(0)]).len(), logs[&PartitionId(0)].last),
                (left, Index(keep))
            );
        }
        take(&mut logs, &entry(1001, 2, 0));
        take(&mut logs, &entry(5, 1, 0)); // a moved record repeats an entry
        take(&mut logs, &control(RecordKind::HighWater, 900));
        take(&mut logs, &control(RecordKind::LowWater, 999));
        let entries = &logs[&PartitionId(0)];
        assert_eq!(
            (indexes(entries), entries.first(), entries.last),
            (vec![999, 1000, 1001], Index(999), Index(1001))
        );
        assert_eq!((entries.high_water, entries.contradictions.len()), (Index(900), 0));
        assert_eq!(entries.get(Index(1001)).map(|known| known.generation), Some(Generation(2)));
        take(&mut logs, &entry(1001, 2, 7));
        assert_eq!(logs[&PartitionId(0)].contradictions, [Index(1001)]);
        take(&mut logs, &control(RecordKind::Forget, 0));
        assert!(logs.is_empty(), "a deleted partition is not compared");
    }
}
