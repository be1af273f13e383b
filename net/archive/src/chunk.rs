//! The objects of the archive. `docs/internals/formats/archive.md` defines their names and their content.
//!
//! A *chunk* holds consecutive data entries of one partition, in *frames* that can be downloaded separately. It begins
//! with a table of these frames. The table has the checksum of each frame, and the name has the checksum of the table.
//! The decoders accept arbitrary bytes.

use bytes::{Buf, BufMut, Bytes};
use std::ops::Range;
use tidelog_protocol::Start;
use tidelog_types::limits::BATCH_BYTES_MAX;
use tidelog_types::{
    Lineage, Offset, OffsetAndEpoch, Offsets, RecordHeader, RecordMs, RecoveryEpoch, RecoveryEpochs,
    ReplicatedMs, checksum,
};

const ROW_BYTES: u64 = 36;

/// The highest timestamps of some records, which let a search by time skip them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Times {
    pub(crate) appended: ReplicatedMs,
    pub(crate) record: RecordMs,
}

impl Times {
    pub(crate) fn of(header: &RecordHeader) -> Times {
        Times { appended: header.timestamp, record: header.record_time() }
    }

    fn merge(self, other: Times) -> Times {
        Times { appended: self.appended.max(other.appended), record: self.record.max(other.record) }
    }

    /// Whether a read with this start may need one of the records.
    pub(crate) fn may_match(self, from: Start) -> bool {
        match from {
            Start::Time(time) => self.appended >= time,
            Start::RecordTime { min, .. } => self.record >= min,
            Start::First | Start::At(_) | Start::End => true,
        }
    }
}

/// What a chunk and the archived records before it have in total.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Totals {
    /// The size of the entries. Only the difference between two chunks has a meaning.
    pub(crate) bytes: u64,
    pub(crate) record_time: RecordMs,
}

/// The name of a chunk. Chunks are ordered by their ends, as their names are.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Chunk {
    pub(crate) end: Offset,
    pub(crate) start: Offset,
    /// The recovery epoch of the last entry.
    recovery_epoch: RecoveryEpoch,
    pub(crate) times: Times,
    pub(crate) totals: Totals,
    frame_count: u16,
    table_crc: u32,
}

impl Chunk {
    /// Returns a value that is ordered after all chunks that end at or before `offset`, and before all others.
    pub(crate) fn first_after(offset: Offset) -> Chunk {
        Chunk { end: Offset(offset.0.saturating_add(1)), ..Chunk::default() }
    }

    pub(crate) fn name(&self) -> String {
        let Chunk { end, start, recovery_epoch, times, totals, frame_count, table_crc } = self;
        let Times { appended, record } = times;
        format!(
            "{:020}-{start}-{recovery_epoch}-{}-{record}-{}-{}-{frame_count}-{table_crc}",
            end.0, appended.0, totals.record_time, totals.bytes
        )
    }

    pub(crate) fn parse(name: &str) -> Option<Chunk> {
        let numbers: Vec<u64> = name.split('-').map(|number| number.parse().ok()).collect::<Option<_>>()?;
        let [end, start, epoch, appended, record, record_time, bytes, frame_count, table_crc] = numbers[..]
        else {
            return None;
        };
        let chunk = Chunk {
            end: Offset(end),
            start: Offset(start),
            recovery_epoch: RecoveryEpoch(epoch),
            times: Times { appended: ReplicatedMs(appended), record: RecordMs(record) },
            totals: Totals { bytes, record_time: RecordMs(record_time) },
            frame_count: frame_count.try_into().ok()?,
            table_crc: table_crc.try_into().ok()?,
        };
        (start < end && frame_count > 0 && chunk.name() == name).then_some(chunk)
    }

    /// Whether the chunk's records are in the history of a log with these epochs. A disaster recovery may have given
    /// their offsets to other records.
    pub(crate) fn belongs_to(&self, epochs: &RecoveryEpochs) -> bool {
        epochs.lineage(OffsetAndEpoch::new(self.end, self.recovery_epoch)) == Lineage::Shared
    }

    /// The times of this chunk together with all archived records before it.
    pub(crate) fn times_so_far(&self) -> Times {
        Times { record: self.totals.record_time, ..self.times }
    }

    pub(crate) fn table_range(&self) -> Range<u64> {
        0..ROW_BYTES * u64::from(self.frame_count)
    }

    /// Returns `None` if the table is corrupt.
    pub(crate) fn decode_table(&self, mut table: &[u8]) -> Option<Vec<FrameInfo>> {
        let mut position = self.table_range().end;
        if table.len() as u64 != position || checksum(table) != self.table_crc {
            return None;
        }
        let mut start = self.start;
        let mut next_row = || {
            let end = Offset(table.get_u64_le());
            let times =
                Times { appended: ReplicatedMs(table.get_u64_le()), record: RecordMs(table.get_u64_le()) };
            let [stored_len, content_len, crc] = [(); 3].map(|()| table.get_u32_le());
            let stored = position..position + u64::from(stored_len);
            let offsets = Offsets { start, end };
            (position, start) = (stored.end, end);
            let is_valid =
                offsets.start < end && stored_len <= content_len && content_len as usize <= BATCH_BYTES_MAX;
            is_valid.then_some(FrameInfo { offsets, times, stored, content_len: content_len as usize, crc })
        };
        let frames = (0..self.frame_count).map(|_| next_row()).collect::<Option<Vec<_>>>()?;
        (start == self.end).then_some(frames)
    }
}

/// A row of a chunk's table.
#[derive(Clone, Debug)]
pub(crate) struct FrameInfo {
    pub(crate) offsets: Offsets,
    pub(crate) times: Times,
    /// The position of the frame in the object.
    pub(crate) stored: Range<u64>,
    /// The size of the entries. A frame that is stored with fewer bytes is an LZ4 block.
    pub(crate) content_len: usize,
    crc: u32,
}

impl FrameInfo {
    /// Returns the frame's entries, or `None` if it is corrupt.
    pub(crate) fn decode(&self, stored: Bytes) -> Option<Bytes> {
        if checksum(&stored) != self.crc {
            None
        } else if stored.len() == self.content_len {
            Some(stored)
        } else {
            let entries = lz4_flex::block::decompress(&stored, self.content_len).ok()?;
            (entries.len() == self.content_len).then(|| entries.into())
        }
    }
}

/// Encodes consecutive data entries as a chunk.
pub(crate) struct ChunkBuilder {
    frame_bytes: usize,
    /// The name, as far as the entries determine it.
    chunk: Chunk,
    content_bytes: usize,
    table: Vec<u8>,
    frames: Vec<Bytes>,
    /// The entries of the next frame, and their times.
    entries: Vec<u8>,
    times: Times,
}

impl ChunkBuilder {
    /// `earlier` has the totals of the previous chunk.
    pub(crate) fn new(frame_bytes: usize, earlier: Totals) -> ChunkBuilder {
        ChunkBuilder {
            frame_bytes,
            chunk: Chunk { totals: earlier, ..Chunk::default() },
            content_bytes: 0,
            table: Vec::new(),
            frames: Vec::new(),
            entries: Vec::new(),
            times: Times::default(),
        }
    }

    /// The size of the entries so far.
    pub(crate) fn content_bytes(&self) -> usize {
        self.content_bytes
    }

    /// Adds the next entry, in the WAL's encoding.
    pub(crate) fn push(&mut self, header: &RecordHeader, entry: &[u8]) {
        if self.entries.len() + entry.len() > self.frame_bytes {
            self.end_frame();
        }
        if self.content_bytes == 0 {
            self.chunk.start = header.offset;
        }
        self.chunk.end = header.offsets().end;
        self.chunk.recovery_epoch = header.generation.recovery_epoch();
        self.times = self.times.merge(Times::of(header));
        self.content_bytes += entry.len();
        self.entries.reserve(self.frame_bytes.saturating_sub(self.entries.len()));
        self.entries.extend_from_slice(entry);
    }

    fn end_frame(&mut self) {
        let (entries, times) = (std::mem::take(&mut self.entries), std::mem::take(&mut self.times));
        let content_len = entries.len();
        if content_len == 0 {
            return;
        }
        // A frame that hardly shrinks is stored as it is, so that readers need not copy it.
        let compressed = lz4_flex::block::compress(&entries);
        let mut stored = if compressed.len() < content_len - content_len / 8 { compressed } else { entries };
        stored.shrink_to_fit();
        [self.chunk.end.0, times.appended.0, times.record.0]
            .into_iter()
            .for_each(|word| self.table.put_u64_le(word));
        [stored.len() as u32, content_len as u32, checksum(&stored)]
            .into_iter()
            .for_each(|word| self.table.put_u32_le(word));
        self.chunk.times = self.chunk.times.merge(times);
        self.chunk.frame_count += 1;
        self.frames.push(stored.into());
    }

    /// Returns the chunk and the parts of its object, or `None` if it has no entries.
    pub(crate) fn finish(mut self) -> Option<(Chunk, Vec<Bytes>)> {
        self.end_frame();
        let Chunk { totals, times, .. } = self.chunk;
        let totals = Totals {
            bytes: totals.bytes.saturating_add(self.content_bytes as u64),
            record_time: totals.record_time.max(times.record),
        };
        let chunk = Chunk { totals, table_crc: checksum(&self.table), ..self.chunk };
        (self.content_bytes > 0)
            .then(|| (chunk, std::iter::once(self.table.into()).chain(self.frames).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidelog_types::{PartitionId, RecordKind};

    /// Returns a chunk with the offsets 7 to 10 in two frames, its object, and its entries.
    fn example() -> (Chunk, Vec<u8>, Vec<u8>) {
        let mut builder = ChunkBuilder::new(400, Totals { bytes: 1000, record_time: RecordMs(99) });
        let mut entries = Vec::new();
        for offset in 7..10 {
            let header = RecordHeader::new(RecordKind::Data, PartitionId(3));
            let header =
                RecordHeader { offset: Offset(offset), timestamp: ReplicatedMs(offset * 10), ..header };
            let entry = header.with_payload(&[0; 100]);
            builder.push(&header, &entry);
            entries.extend(entry);
        }
        let (chunk, parts) = builder.finish().unwrap();
        (chunk, parts.concat(), entries)
    }

    fn decode(chunk: &Chunk, object: &[u8]) -> Option<Vec<u8>> {
        let part = |range: Range<u64>| object.get(range.start as usize..range.end as usize);
        let frames = chunk.decode_table(part(chunk.table_range())?)?;
        let decode = |frame: &FrameInfo| frame.decode(Bytes::copy_from_slice(part(frame.stored.clone())?));
        Some(frames.iter().map(decode).collect::<Option<Vec<_>>>()?.concat())
    }

    #[test]
    fn name_has_the_documented_fields() {
        let (chunk, _, entries) = example();
        let expected = format!("00000000000000000010-7-0-90-90-99-{}-2-", 1000 + entries.len());
        assert!(chunk.name().starts_with(&expected), "{}", chunk.name());
        assert_eq!(Chunk::parse(&chunk.name()), Some(chunk));
        assert_eq!(Chunk::parse(&chunk.name()[1..]), None);
        assert!(
            Chunk::first_after(Offset(9)).name() < chunk.name() && chunk < Chunk::first_after(Offset(10))
        );
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_detected() {
        let (chunk, object, entries) = example();
        assert_eq!(decode(&chunk, &object), Some(entries));
        for position in 0..object.len() {
            let mut corrupt = object.clone();
            corrupt[position] ^= 1 << (position % 8);
            assert_eq!((decode(&chunk, &corrupt), decode(&chunk, &object[..position])), (None, None));
        }
    }

    #[test]
    fn chunk_of_a_lost_tail_does_not_belong_to_the_log() {
        let (chunk, ..) = example();
        let epochs = |first| RecoveryEpochs::new(vec![(RecoveryEpoch(1), Offset(first))]).unwrap();
        assert!(chunk.belongs_to(&epochs(10)) && !chunk.belongs_to(&epochs(9)));
    }

    proptest! {
        #[test]
        fn forged_table_with_a_valid_checksum_never_yields_other_offsets(position in 0..72usize, byte: u8) {
            let (chunk, mut object, _) = example();
            object[position] = byte;
            let chunk = Chunk { table_crc: checksum(&object[..72]), ..chunk };
            drop(decode(&chunk, &object));
            if let Some(frames) = chunk.decode_table(&object[..72]) {
                prop_assert_eq!((frames[0].offsets.start, frames[1].offsets.end), (chunk.start, chunk.end));
            }
        }
    }
}
