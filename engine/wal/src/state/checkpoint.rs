//! Encodes and decodes the content of a checkpoint: the state of a shard's entire WAL at one LSN.
//! `docs/internals/formats/checkpoint.md` describes the format.
//!
//! A WAL that starts from a checkpoint and replays the later batches has the same state as one that replayed
//! everything. This module does no I/O, and the state of the replicas is opaque to it. [`crate::format::CheckpointEnd`]
//! records where the bytes are stored, and `recovery::find_checkpoint` finds them.
//!
//! The content is mostly the WAL's index. Spans give the exact location of ranges of recent entries. Refs only name the
//! file that holds a range of older entries, whose summary has the details. Both carry a [`Boundary`], the record
//! offset and the time at which the range begins.

use crate::batch::frozen::BatchPointer;
use crate::format::{Boundary, ChunkStart, FieldReader, FormatError, varint};
use crate::index::partition::PartitionLog;
use crate::index::refs::Refs;
use crate::index::span::{GenerationStart, LookupSpan, SegmentRef};
use crate::segment::name::is_sorted;
use crate::segment::stats::{Layout, SegmentStats};
use crate::segment::table::{SegmentFile, SegmentTable, SummaryChunk};
use std::collections::VecDeque;
use tidelog_types::limits::{PAGE_BYTES, RECORD_ALIGN};
use tidelog_types::{Generation, Index, Lsn, NodeId, PartitionId, Position, ReplicatedMs};

/// The maximum size of a checkpoint in bytes, because recovery must hold it in memory.
pub(crate) const CHECKPOINT_BYTES_MAX: u64 = 1 << 30;
const CONTENT_VERSION: u64 = 4;
const PAGE: u64 = PAGE_BYTES as u64;
/// Records are aligned to this many bytes, so their positions and lengths are stored in these units.
const UNIT: u64 = RECORD_ALIGN as u64;

/// The location of a checkpoint that is durable and was verified by reading it back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StoredCheckpoint {
    /// The checkpoint covers everything before this LSN.
    pub(crate) lsn: Lsn,
    /// The LSN of the batch that contains its end record.
    pub(crate) end_batch: Lsn,
    /// The length of its content, in bytes.
    pub(crate) bytes: u64,
}

/// A checkpoint's content.
#[derive(Debug, Default)]
pub(crate) struct CheckpointContent {
    /// The last batch before the checkpoint's LSN.
    pub(crate) pointer: BatchPointer,
    /// The newest retained checkpoint at the time when this one was started.
    pub(crate) older: Option<StoredCheckpoint>,
    /// How far the shard has followed the catalog.
    pub(crate) catalog_mark: Position,
    /// The base LSN of the next sorted segment.
    pub(crate) next_sorted: Lsn,
    /// The segments and sorted segments, ordered by base LSN.
    pub(crate) files: Vec<(Lsn, SegmentFile)>,
    /// Each partition's index, with the replica state that the shard supplied.
    pub(crate) partitions: Vec<(PartitionId, PartitionLog, Vec<u8>)>,
}

/// Encodes a checkpoint incrementally, so that a large index does not delay appends.
///
/// Spans and replica states change with every append, so they are encoded immediately. The file table and the refs grow
/// with the stored data, so they follow in bounded steps. Meanwhile the refs are shared with the index, copy-on-write.
/// The caller must not add a sorted segment or a summary, or remove a file, before the last step.
#[derive(Debug)]
pub(crate) struct CheckpointEncoder {
    /// The content that has been encoded so far.
    pub(crate) out: Vec<u8>,
    /// The checkpoint covers everything before this LSN.
    lsn: Lsn,
    /// The files that remain to be encoded: their number, and the LSN from which they start.
    files_remaining: usize,
    next_file: Lsn,
    /// The base LSN of the previous file and the boundary of its last summary chunk, which delta encoding needs.
    previous_file: (Lsn, Boundary),
    /// The refs that remain to be encoded, with one element per partition.
    refs: VecDeque<Refs>,
}

impl CheckpointEncoder {
    /// Starts the checkpoint at `lsn`, after the batch that `pointer` identifies. The caller must then call
    /// [`Self::add_partition`] `partition_count` times.
    pub(crate) fn new(
        mut out: Vec<u8>,
        (lsn, pointer): (Lsn, BatchPointer),
        older: Option<StoredCheckpoint>,
        catalog_mark: Position,
        files: &SegmentTable,
        partition_count: usize,
    ) -> CheckpointEncoder {
        let (segment_count, sorted_count) = files.counts();
        let files_remaining = segment_count + sorted_count;
        let header_fields = [CONTENT_VERSION, pointer.lsn.0, u64::from(pointer.crc), pointer.seq].into_iter();
        let header_fields = header_fields.chain(
            older.map_or([0; 3], |checkpoint| [checkpoint.lsn.0, checkpoint.end_batch.0, checkpoint.bytes]),
        );
        let header_fields =
            header_fields.chain([catalog_mark.index.0, catalog_mark.generation.0, files.next_sorted().0]);
        header_fields
            .chain([files_remaining as u64, partition_count as u64])
            .for_each(|field| varint::put(&mut out, field));
        let refs = VecDeque::with_capacity(partition_count);
        CheckpointEncoder {
            out,
            lsn,
            files_remaining,
            next_file: Lsn(0),
            previous_file: Default::default(),
            refs,
        }
    }

    /// Encodes a partition. Partitions must be added in ascending order.
    pub(crate) fn add_partition(&mut self, id: PartitionId, log: &PartitionLog, state: &[u8]) {
        encode_partition(&mut self.out, id, log, state);
        self.refs.push_back(log.refs.clone());
    }

    /// Encodes about `bytes` more bytes. Returns `true` once the content is complete.
    pub(crate) fn step(&mut self, files: &SegmentTable, bytes: usize) -> bool {
        let lsn = self.lsn;
        let target_len = self.out.len() + bytes;
        let mut files_to_encode =
            files.iter_from(self.next_file).filter(|(base, _)| *base < lsn || is_sorted(*base));
        while self.out.len() < target_len {
            if self.files_remaining > 0 {
                let (base, file) =
                    files_to_encode.next().expect("no file is removed while a checkpoint is encoded");
                self.encode_file(base, file);
                (self.files_remaining, self.next_file) = (self.files_remaining - 1, base.plus(1));
            } else if let Some(partition_refs) = self.refs.pop_front() {
                encode_refs(&mut self.out, &partition_refs);
            } else {
                return true;
            }
        }
        false
    }

    fn encode_file(&mut self, base: Lsn, file: &SegmentFile) {
        let out = &mut self.out;
        let (prev_base, boundary) = &mut self.previous_file;
        let mut put = |fields: &[u64]| fields.iter().for_each(|field| varint::put(out, *field));
        // The active segment has grown since the checkpoint began.
        let written_end = if is_sorted(base) { file.written_end } else { file.written_end.min(self.lsn) };
        let base_delta = base.0 - std::mem::replace(prev_base, base).0;
        put(&[
            base_delta,
            file.end.0 - base.0,
            file.end.0 - written_end.0,
            file.seq,
            file.epoch,
            file.needed_until.0,
        ]);
        // The next field is 0 for a file without a summary, and otherwise 1 plus the number of summary chunks.
        let Some(chunks) = &file.summary else { return put(&[0]) };
        put(&[1 + chunks.len() as u64, file.stats.stored_bytes, file.stats.capacity_bytes]);
        match file.stats.layout {
            Layout::Sorted => put(&[0]),
            Layout::Interleaved { dominant: None } => put(&[1]),
            Layout::Interleaved { dominant: Some(partition) } => put(&[2, partition.0]),
            Layout::SmallPartitions { level, first, last } => put(&[3, level.into(), first.0, last.0]),
        }
        for chunk in chunks {
            varint::put(out, chunk.first.partition.0);
            varint::put(out, chunk.first.index.0);
            chunk.first.before.put(out, boundary);
            varint::put(out, u64::from(chunk.len));
        }
    }
}

fn encode_refs(out: &mut Vec<u8>, refs: &[SegmentRef]) {
    varint::put(out, refs.len() as u64);
    let mut prev_index = 0;
    let mut prev_page = 0;
    let mut boundary = Boundary::default();
    for segment_ref in refs {
        varint::put(out, segment_ref.first.0 - prev_index);
        varint::put_delta(out, segment_ref.segment.0 / PAGE, prev_page);
        varint::put(out, u64::from(segment_ref.bytes).div_ceil(UNIT));
        segment_ref.before.put(out, &mut boundary);
        segment_ref.before.put_record_time(out, segment_ref.record_time.to_ms());
        (prev_index, prev_page) = (segment_ref.first.0, segment_ref.segment.0 / PAGE);
    }
}

fn encode_partition(out: &mut Vec<u8>, id: PartitionId, log: &PartitionLog, state: &[u8]) {
    varint::put(out, id.0);
    varint::put(out, log.generation.0);
    varint::put(out, log.vote.map_or(0, NodeId::get));
    varint::put(out, log.last.index.0);
    varint::put(out, log.last.generation.0);
    varint::put(out, log.last_time.map_or(0, |time| time.0));
    varint::put(out, log.high_water.min(log.last.index).0);
    varint::put(out, log.low_water.0);
    varint::put(out, log.snapshot.index.0);
    varint::put(out, log.snapshot.generation.0);
    varint::put(out, log.generation_starts.len() as u64);
    let mut index = 0;
    for generation_start in &log.generation_starts {
        varint::put(out, generation_start.first.0 - index);
        varint::put(out, generation_start.generation.0);
        index = generation_start.first.0;
    }
    let mut boundary = Boundary::default();
    varint::put(out, log.spans.len() as u64);
    let mut prev_lsn_units = 0;
    index = 0;
    for span in &log.spans {
        varint::put(out, span.first.0 - index);
        varint::put(out, u64::from(span.count));
        varint::put(out, span.generation.0);
        varint::put_delta(out, span.lsn.0 / UNIT, prev_lsn_units);
        // The lowest bit holds `is_contiguous`, and the other bits hold the length.
        varint::put(out, u64::from(span.bytes) / UNIT * 2 + u64::from(span.is_contiguous));
        varint::put(out, u64::from(span.record_bytes));
        span.before.put(out, &mut boundary);
        span.before.put_record_time(out, span.record_time);
        index = span.last().0 + 1;
        prev_lsn_units = span.lsn.0 / UNIT;
    }
    varint::put(out, state.len() as u64);
    out.extend_from_slice(state);
}

/// Decodes a checkpoint's content.
///
/// # Errors
/// If the bytes are not a valid checkpoint.
pub(crate) fn decode(bytes: &[u8]) -> Result<CheckpointContent, FormatError> {
    let mut fields = FieldReader::new(bytes);
    let version = fields.varint()?;
    if version != CONTENT_VERSION {
        return Err(FormatError::Version(u32::try_from(version).unwrap_or(u32::MAX)));
    }
    let mut content = CheckpointContent {
        pointer: BatchPointer {
            lsn: Lsn(fields.varint()?),
            crc: fields.varint_u32()?,
            seq: fields.varint()?,
        },
        ..CheckpointContent::default()
    };
    let lsn = Lsn(fields.varint()?);
    let end_batch = Lsn(fields.varint()?);
    let bytes = fields.varint()?;
    content.older = (end_batch != Lsn(0)).then_some(StoredCheckpoint { lsn, end_batch, bytes });
    content.catalog_mark = decode_position(&mut fields)?;
    content.next_sorted = Lsn(fields.varint()?);
    let file_count = fields.count()?;
    let partition_count = fields.count()?;
    let mut prev_id = None;
    for _ in 0..partition_count {
        let id = PartitionId(fields.varint()?);
        if prev_id.replace(id).is_some_and(|prev_id| prev_id >= id) {
            return Err(FormatError::Field("partition"));
        }
        let log = decode_log(&mut fields)?;
        let len = fields.count()?;
        content.partitions.push((id, log, fields.bytes(len)?.to_vec()));
    }
    let mut boundary = Boundary::default();
    for _ in 0..file_count {
        let (prev_base, prev_end) =
            content.files.last().map_or((Lsn(0), Lsn(0)), |(base, file)| (*base, file.end));
        let base = prev_base.0.checked_add(fields.varint()?).map(Lsn).filter(|base| *base >= prev_end);
        let base = base.ok_or(FormatError::Field("base"))?;
        content.files.push((base, decode_file(&mut fields, base, &mut boundary)?));
    }
    for (_, log, _) in &mut content.partitions {
        log.refs = decode_refs(&mut fields, &content.files)?.into();
    }
    if fields.remaining() > 0 { Err(FormatError::Field("trailing")) } else { Ok(content) }
}

fn decode_file(
    fields: &mut FieldReader<'_>,
    base: Lsn,
    boundary: &mut Boundary,
) -> Result<SegmentFile, FormatError> {
    let end = base.0.checked_add(fields.varint()?).filter(|end| *end > base.0 && end >> 63 == 0);
    let end = end.ok_or(FormatError::Field("size"))?;
    let written_end = end.checked_sub(fields.varint()?).filter(|written_end| *written_end >= base.0);
    let mut file = SegmentFile {
        end: Lsn(end),
        written_end: Lsn(written_end.ok_or(FormatError::Field("unused"))?),
        seq: fields.varint()?,
        epoch: fields.varint()?,
        needed_until: Lsn(fields.varint()?),
        ..SegmentFile::default()
    };
    // This field is 0 for a file without a summary.
    let Some(chunk_count) = fields.count()?.checked_sub(1) else { return Ok(file) };
    let stored_bytes = fields.varint()?;
    let capacity_bytes = fields.varint()?;
    if stored_bytes.max(capacity_bytes) > end - base.0 {
        return Err(FormatError::Field("capacity"));
    }
    let layout = match fields.varint()? {
        0 => Layout::Sorted,
        1 => Layout::Interleaved { dominant: None },
        2 => Layout::Interleaved { dominant: Some(PartitionId(fields.varint()?)) },
        3 => Layout::SmallPartitions {
            level: u8::try_from(fields.varint()?).map_err(|_| FormatError::Field("level"))?,
            first: PartitionId(fields.varint()?),
            last: PartitionId(fields.varint()?),
        },
        _ => return Err(FormatError::Field("layout")),
    };
    let chunks = (0..chunk_count).map(|_| {
        let partition = PartitionId(fields.varint()?);
        let index = Index(fields.varint()?);
        Ok((ChunkStart { partition, index, before: fields.boundary(boundary)? }, fields.varint_u32()?))
    });
    let chunks = chunks.collect::<Result<Vec<_>, FormatError>>()?;
    file.summary = Some(SummaryChunk::lay_out(file.summary_start(base), chunks.into_iter()));
    file.stats = SegmentStats { layout, stored_bytes, capacity_bytes, ..SegmentStats::default() };
    Ok(file)
}

fn decode_refs(
    fields: &mut FieldReader<'_>,
    files: &[(Lsn, SegmentFile)],
) -> Result<Vec<SegmentRef>, FormatError> {
    let count = fields.count()?;
    let mut refs: Vec<SegmentRef> = Vec::with_capacity(count);
    let mut index = 0u64;
    let mut page = 0;
    let mut boundary = Boundary::default();
    for _ in 0..count {
        index = index.checked_add(fields.varint()?).ok_or(FormatError::Field("ref"))?;
        page = fields.delta(page)?;
        let segment = Lsn(page.saturating_mul(PAGE));
        let bytes = fields.varint_u32()?.saturating_mul(UNIT as u32);
        let is_listed = files.binary_search_by_key(&segment, |(base, _)| *base).is_ok();
        if !is_listed || bytes == 0 || refs.last().is_some_and(|prev| prev.first.0 >= index) {
            return Err(FormatError::Field("ref"));
        }
        refs.push(SegmentRef {
            first: Index(index),
            segment,
            before: fields.boundary(&mut boundary)?,
            record_time: fields.record_time(boundary)?.into(),
            bytes,
        });
    }
    Ok(refs)
}

fn decode_log(fields: &mut FieldReader<'_>) -> Result<PartitionLog, FormatError> {
    let mut log = PartitionLog { generation: Generation(fields.varint()?), ..PartitionLog::default() };
    let vote = fields.varint()?;
    log.vote = (vote != 0).then_some(NodeId(vote));
    log.last = decode_position(fields)?;
    log.last_time = Some(ReplicatedMs(fields.varint()?)).filter(|time| time.0 > 0);
    log.last_submitted = log.last.index;
    log.high_water = Index(fields.varint()?);
    log.high_water_written = log.high_water;
    log.low_water = Index(fields.varint()?);
    log.snapshot = decode_position(fields)?;
    if log.high_water > log.last.index || log.low_water.prev() > log.last.index || log.last.index.0 >= 1 << 62
    {
        return Err(FormatError::Field("marks"));
    }
    let mut index = 0u64;
    let generation_count = fields.count()?;
    log.generation_starts.reserve_exact(generation_count);
    for _ in 0..generation_count {
        index = index.checked_add(fields.varint()?).ok_or(FormatError::Field("run"))?;
        let generation_start =
            GenerationStart { first: Index(index), generation: Generation(fields.varint()?) };
        let is_ascending = log.generation_starts.last().is_none_or(|previous| {
            previous.first < generation_start.first && previous.generation < generation_start.generation
        });
        if !is_ascending || generation_start.first > log.last.index {
            return Err(FormatError::Field("run"));
        }
        log.generation_starts.push(generation_start);
    }
    index = 0;
    let mut boundary = Boundary::default();
    let mut lsn_units = 0;
    let span_count = fields.count()?;
    log.spans.reserve_exact(span_count);
    for _ in 0..span_count {
        index = index.checked_add(fields.varint()?).ok_or(FormatError::Field("span"))?;
        let count = fields.varint_u32()?;
        let generation = Generation(fields.varint()?);
        lsn_units = fields.delta(lsn_units)?;
        let length_and_flag = fields.varint()?;
        let bytes = (length_and_flag / 2).checked_mul(UNIT).and_then(|b| u32::try_from(b).ok());
        let bytes = bytes.ok_or(FormatError::Field("bytes"))?;
        let lsn = lsn_units.checked_mul(UNIT).ok_or(FormatError::Field("lsn"))?;
        lsn.checked_add(u64::from(bytes)).ok_or(FormatError::Field("lsn"))?;
        let first = Index(index);
        let lsn = Lsn(lsn);
        let is_contiguous = length_and_flag & 1 == 1;
        index = index.checked_add(u64::from(count)).ok_or(FormatError::Field("count"))?;
        if count == 0 || first == Index::ZERO || index > log.last.index.0 + 1 {
            return Err(FormatError::Field("count"));
        }
        let record_bytes = fields.varint_u32()?;
        let before = fields.boundary(&mut boundary)?;
        log.spans.push_back(LookupSpan {
            first,
            generation,
            lsn,
            count,
            bytes,
            record_bytes,
            is_contiguous,
            before,
            record_time: fields.record_time(before)?,
        });
    }
    Ok(log)
}

fn decode_position(fields: &mut FieldReader<'_>) -> Result<Position, FormatError> {
    Ok(Position::new(Index(fields.varint()?), Generation(fields.varint()?)))
}

impl FieldReader<'_> {
    fn varint_u32(&mut self) -> Result<u32, FormatError> {
        u32::try_from(self.varint()?).map_err(|_| FormatError::Field("number"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::SegmentHeader;
    use crate::segment::name::SORTED_START;
    use crate::worked;
    use tidelog_types::Offset;
    use tidelog_types::RecordMs;

    const DOCUMENT: &str = include_str!("../../pages/checkpoint.txt");

    /// Encodes a WAL with two segments, the older of which has a summary, and one sorted segment. One of its two
    /// partitions has entries, and the other has only a hard state.
    fn example_content() -> Vec<u8> {
        let mut files = SegmentTable::default();
        let add_segment = |files: &mut SegmentTable, nth| {
            files.add_active(&SegmentHeader { epoch: 2, ..SegmentHeader::nth(nth, 0x40_0000) })
        };
        (0..2).for_each(|nth| add_segment(&mut files, nth));
        let boundary = |offset, time| Boundary { offset: Offset(offset), time: ReplicatedMs(time) };
        let summary = |start, index, before| {
            let first = ChunkStart { partition: PartitionId(3), index: Index(index), before };
            SummaryChunk::lay_out(start, [(first, 51)].into_iter())
        };
        let layout = Layout::Interleaved { dominant: None };
        let stats =
            SegmentStats { layout, stored_bytes: 256, capacity_bytes: 0x40_0000, ..SegmentStats::default() };
        files.set_summary(Lsn(0), summary(Lsn(0), 5, boundary(8, 1004)), stats);
        let layout = Layout::SmallPartitions { level: 0, first: PartitionId(3), last: PartitionId(3) };
        let sorted = SegmentFile {
            end: SORTED_START.plus(4096),
            written_end: SORTED_START.plus(512),
            epoch: 2,
            summary: Some(summary(Lsn(0), 1, boundary(0, 1000))),
            stats: SegmentStats { layout, stored_bytes: 512, capacity_bytes: 512, ..SegmentStats::default() },
            ..SegmentFile::default()
        };
        files.insert(SORTED_START, sorted);
        files.reserve_sorted_until(SORTED_START.plus(0x80_0000));
        files.set_written_end(Lsn(0x40_0000));
        files.set_written_end(Lsn(0x40_4000));
        let pointer = BatchPointer { lsn: Lsn(0x40_3000), crc: 0xdead_beef, seq: 6 };
        let older = StoredCheckpoint { lsn: Lsn(0x2000), end_batch: Lsn(0x4000), bytes: 300 };
        let mut log_with_entries = PartitionLog {
            last: Position::new(Index(9), Generation(2)),
            last_time: Some(ReplicatedMs(1030)),
            high_water: Index(7),
            low_water: Index(3),
            generation: Generation(4),
            vote: Some(NodeId(1)),
            snapshot: Position::new(Index(5), Generation(1)),
            generation_starts: vec![
                GenerationStart { first: Index(2), generation: Generation(1) },
                GenerationStart { first: Index(6), generation: Generation(2) },
            ],
            spans: [
                (Index(7), Lsn(0x40_2080), 2, 192, 192, true, boundary(12, 1010)),
                (Index(9), Lsn(0x40_2200), 1, 128, 64, false, boundary(17, 1020)),
            ]
            .map(|(first, lsn, count, bytes, record_bytes, is_contiguous, before)| LookupSpan {
                first,
                generation: Generation(2),
                lsn,
                count,
                bytes,
                record_bytes,
                is_contiguous,
                before,
                record_time: RecordMs(before.time.0 + 10),
            })
            .into(),
            refs: vec![
                SegmentRef {
                    first: Index(3),
                    segment: SORTED_START,
                    before: boundary(0, 1000),
                    record_time: RecordMs(1004).into(),
                    bytes: 256,
                },
                SegmentRef {
                    first: Index(5),
                    segment: Lsn(0),
                    before: boundary(8, 1004),
                    record_time: RecordMs(999).into(),
                    bytes: 256,
                },
            ]
            .into(),
            ..PartitionLog::default()
        };
        let hard_state_only = PartitionLog { generation: Generation(1), ..PartitionLog::default() };
        let mark = Position::new(Index(40), Generation(6));
        let mut encoder =
            CheckpointEncoder::new(Vec::new(), (Lsn(0x40_4000), pointer), Some(older), mark, &files, 2);
        encoder.add_partition(PartitionId(3), &log_with_entries, b"busy");
        encoder.add_partition(PartitionId(200), &hard_state_only, b"");
        // The WAL keeps changing between the steps.
        add_segment(&mut files, 2);
        files.set_written_end(Lsn(0x80_0000));
        log_with_entries.refs.make_mut().clear();
        while !encoder.step(&files, 1) {}
        encoder.out
    }

    /// Decodes varints as the document describes them, independently of the crate's decoder.
    fn read_varints(bytes: &[u8], cursor: &mut usize, count: usize) -> Vec<u64> {
        let read_varint = |cursor: &mut usize| {
            let mut value = 0;
            let mut shift = 0;
            loop {
                let byte = bytes[*cursor];
                *cursor += 1;
                value |= u64::from(byte & 127) << shift;
                shift += 7;
                if byte < 128 {
                    return value;
                }
            }
        };
        (0..count).map(|_| read_varint(cursor)).collect()
    }

    #[test]
    fn encoding_matches_documented_example() {
        worked::assert_matches_example(DOCUMENT, 1, &example_content());

        let bytes = worked::example(DOCUMENT, 1);
        let mut cursor = 0;
        let mut take = |count| read_varints(&bytes, &mut cursor, count);
        assert_eq!(take(4), [4, 0x40_3000, 0xdead_beef, 6], "version, last batch");
        assert_eq!(take(3), [0x2000, 0x4000, 300], "older checkpoint");
        assert_eq!(take(2), [40, 6], "catalog mark");
        // The zigzag encoding of a positive difference. That of `-delta` is `zigzag(delta) - 1`.
        let zigzag = |delta: u64| delta * 2;
        assert_eq!(take(3), [(1 << 62) + 0x80_0000, 3, 2], "next sorted segment, files, partitions");
        assert_eq!(take(10), [3, 4, 1, 9, 2, 1030, 7, 3, 5, 1], "hard state, last, marks, snapshot");
        assert_eq!(take(5), [2, 2, 1, 4, 2], "generations: from 2 on, and from 6");
        assert_eq!(take(1), [2], "spans");
        assert_eq!(
            take(9),
            [7, 2, 2, zigzag(0x40_2080 / 64), 3 * 2 + 1, 192, zigzag(12), zigzag(1010), zigzag(10)]
        );
        assert_eq!(
            take(9),
            [0, 1, 2, zigzag((0x2200 - 0x2080) / 64), 2 * 2, 64, zigzag(5), zigzag(10), zigzag(10)]
        );
        assert_eq!(take(1), [4]);
        assert_eq!(&bytes[cursor..cursor + 4], b"busy");
        cursor += 4;
        let mut take = |count| read_varints(&bytes, &mut cursor, count);
        assert_eq!(
            take(13),
            [200, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            "only a hard state, and no replica state"
        );
        assert_eq!(
            take(10),
            [0, 0x40_0000, 0, 1, 2, 0x40_0001, 2, 256, 0x40_0000, 1],
            "an interleaved segment"
        );
        assert_eq!(take(5), [3, 5, zigzag(8), zigzag(1004), 51], "the chunk of its summary");
        assert_eq!(take(7), [0x40_0000, 0x40_0000, 0x3f_c000, 2, 2, 0x80_0001, 0], "no summary yet");
        assert_eq!(take(9), [(1 << 62) - 0x40_0000, 4096, 3584, 0, 2, 0, 2, 512, 512], "a sorted segment");
        assert_eq!(
            take(9),
            [3, 0, 3, 3, 3, 1, zigzag(8) - 1, zigzag(4) - 1, 51],
            "small partitions, and the summary chunk"
        );
        assert_eq!(
            take(7),
            [2, 3, zigzag(1 << 50), 4, 0, zigzag(1000), zigzag(1000)],
            "refs: from 3 on, in the sorted segment"
        );
        assert_eq!(
            take(6),
            [2, zigzag(1 << 50) - 1, 4, zigzag(8), zigzag(4), zigzag(4) - 1],
            "from 5 on, in the first segment"
        );
        assert_eq!(take(1), [0], "no refs");
        assert_eq!(cursor, bytes.len());

        // The crate's decoder reads the same values, and rejects every shorter prefix.
        let decoded = decode(&bytes).expect("the example is a valid checkpoint");
        assert_eq!((decoded.pointer.seq, decoded.files.len(), decoded.partitions.len()), (6, 3, 2));
        let (id, log, state) = &decoded.partitions[0];
        assert_eq!(
            (*id, log.spans.len(), log.refs.len(), state.as_slice()),
            (PartitionId(3), 2, 2, &b"busy"[..])
        );
        assert_eq!((log.spans[1].lsn, log.spans[1].before.offset), (Lsn(0x40_2200), Offset(17)));
        for len in 0..bytes.len() {
            assert!(decode(&bytes[..len]).is_err(), "{len}");
        }
    }
}
