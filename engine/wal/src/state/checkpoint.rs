//! The content of a base checkpoint: the encoded state of the whole shard's WAL at one position.
//! `docs/formats/checkpoint.md` describes it.
//!
//! A WAL that starts from these bytes and replays the later batches has the same state as one that replayed everything.
//! There is no I/O here. The replicas' part is opaque; [`crate::format::CheckpointEnd`] says where the bytes lie, and
//! `recovery::find_checkpoint` finds them.

use crate::batch::frozen::BatchLink;
use crate::format::{Boundary, Fields, FormatError, PieceStart, varint};
use crate::index::partition::PartitionLog;
use crate::index::span::{GenerationRun, LookupSpan, SegmentRef};
use crate::segment::table::{SegmentTable, SummaryPiece};
use tidelog_types::limits::RECORD_ALIGN;
use tidelog_types::{Generation, Index, Lsn, NodeId, PartitionId, Position, ReplicatedMs};

/// Maximum bytes of a checkpoint, which an opening must hold in memory.
pub(crate) const CHECKPOINT_BYTES_MAX: u64 = 1 << 30;
const CONTENT_VERSION: u64 = 2;
const UNIT: u64 = RECORD_ALIGN as u64;

/// A checkpoint that was read back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StoredCheckpoint {
    /// The checkpoint covers everything before this position.
    pub(crate) at: Lsn,
    /// The batch that ends it.
    pub(crate) batch: Lsn,
    /// Its length.
    pub(crate) bytes: u64,
}

/// A segment as a checkpoint records it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct KnownSegment {
    pub(crate) base: Lsn,
    pub(crate) bytes: u64,
    /// The end of its batches.
    pub(crate) written: Lsn,
    pub(crate) seq: u64,
    pub(crate) epoch: u64,
    pub(crate) summary: Option<Vec<SummaryPiece>>,
}

/// A checkpoint's content.
#[derive(Debug, Default)]
pub(crate) struct CheckpointContent {
    /// The last batch before the position.
    pub(crate) link: BatchLink,
    /// The newest checkpoint that was kept when this one was begun.
    pub(crate) older: Option<StoredCheckpoint>,
    /// The shard's catalog mark.
    pub(crate) catalog_mark: Position,
    /// Ascending by base.
    pub(crate) segments: Vec<KnownSegment>,
    /// Each partition's index, with the replica state that the shard supplied.
    pub(crate) partitions: Vec<(PartitionId, PartitionLog, Vec<u8>)>,
}

/// Encodes the part of a checkpoint that precedes the partitions.
pub(crate) fn begin(
    out: &mut Vec<u8>,
    link: BatchLink,
    older: Option<StoredCheckpoint>,
    catalog_mark: Position,
    files: &SegmentTable,
    at: Lsn,
    partitions: usize,
) {
    varint::put(out, CONTENT_VERSION);
    varint::put(out, link.lsn.0);
    varint::put(out, u64::from(link.crc));
    varint::put(out, link.seq);
    for field in older.map_or([0; 3], |k| [k.at.0, k.batch.0, k.bytes]) {
        varint::put(out, field);
    }
    varint::put(out, catalog_mark.index.0);
    varint::put(out, catalog_mark.generation.0);
    let known = || files.iter().filter(|(base, _)| *base < at);
    varint::put(out, known().count() as u64);
    let (mut before, mut boundary) = (0, Boundary::default());
    for (base, file) in known() {
        varint::put(out, base.0 - before);
        before = base.0;
        varint::put(out, file.end.0 - base.0);
        varint::put(out, file.end.0 - file.written.0);
        varint::put(out, file.seq);
        varint::put(out, file.epoch);
        match &file.summary {
            None => varint::put(out, 0),
            Some(pieces) => {
                varint::put(out, 1 + pieces.len() as u64);
                for piece in pieces {
                    varint::put(out, piece.first.partition.0);
                    varint::put(out, piece.first.index.0);
                    piece.first.before.put(out, &mut boundary);
                    varint::put(out, piece.lsn.0);
                    varint::put(out, u64::from(piece.len));
                }
            }
        }
    }
    varint::put(out, partitions as u64);
}

/// Encodes a partition. Partitions must be added in ascending order.
pub(crate) fn partition(out: &mut Vec<u8>, id: PartitionId, log: &PartitionLog, state: &[u8]) {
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
    varint::put(out, log.runs.len() as u64);
    let mut index = 0;
    for run in &log.runs {
        varint::put(out, run.first.0 - index);
        varint::put(out, run.generation.0);
        index = run.first.0;
    }
    varint::put(out, log.refs.len() as u64);
    index = 0;
    let mut boundary = Boundary::default();
    for r in &log.refs {
        varint::put(out, r.first.0 - index);
        varint::put(out, r.segment.0);
        r.before.put(out, &mut boundary);
        index = r.first.0;
    }
    varint::put(out, log.spans.len() as u64);
    let mut at = 0;
    index = 0;
    for span in &log.spans {
        varint::put(out, span.first.0 - index);
        varint::put(out, u64::from(span.count));
        varint::put(out, span.generation.0);
        varint::put_delta(out, span.lsn.0 / UNIT, at);
        varint::put(out, u64::from(span.bytes) / UNIT * 2 + u64::from(span.pure));
        varint::put(out, u64::from(span.held));
        span.before.put(out, &mut boundary);
        index = span.last().0 + 1;
        at = span.lsn.0 / UNIT;
    }
    varint::put(out, state.len() as u64);
    out.extend_from_slice(state);
}

/// Decodes a checkpoint's content.
///
/// # Errors
/// If the bytes are not a valid checkpoint.
pub(crate) fn decode(bytes: &[u8]) -> Result<CheckpointContent, FormatError> {
    let mut fields = Fields::new(bytes);
    let version = fields.varint()?;
    if version != CONTENT_VERSION {
        return Err(FormatError::Version(u32::try_from(version).unwrap_or(u32::MAX)));
    }
    let mut content = CheckpointContent {
        link: BatchLink { lsn: Lsn(fields.varint()?), crc: fields.small()?, seq: fields.varint()? },
        ..CheckpointContent::default()
    };
    let (at, batch, bytes) = (Lsn(fields.varint()?), Lsn(fields.varint()?), fields.varint()?);
    content.older = (batch != Lsn(0)).then_some(StoredCheckpoint { at, batch, bytes });
    content.catalog_mark = position(&mut fields)?;
    let mut boundary = Boundary::default();
    let mut reached = 0u64;
    let mut before = 0u64;
    for _ in 0..fields.count()? {
        let base = before.checked_add(fields.varint()?).ok_or(FormatError::Field("base"))?;
        before = base;
        let bytes = fields.varint()?;
        let end = base.checked_add(bytes).ok_or(FormatError::Field("size"))?;
        if base < reached {
            return Err(FormatError::Field("base"));
        }
        reached = end;
        let written = end.checked_sub(fields.varint()?).filter(|written| *written > base);
        let written = Lsn(written.ok_or(FormatError::Field("unused"))?);
        let (seq, epoch) = (fields.varint()?, fields.varint()?);
        let summary = match fields.count()?.checked_sub(1) {
            None => None,
            Some(count) => Some(
                (0..count)
                    .map(|_| {
                        let (partition, index) = (PartitionId(fields.varint()?), Index(fields.varint()?));
                        let first = PieceStart { partition, index, before: fields.boundary(&mut boundary)? };
                        Ok(SummaryPiece { first, lsn: Lsn(fields.varint()?), len: fields.small()? })
                    })
                    .collect::<Result<Vec<_>, FormatError>>()?,
            ),
        };
        content.segments.push(KnownSegment { base: Lsn(base), bytes, written, seq, epoch, summary });
    }
    let mut last = None;
    for _ in 0..fields.count()? {
        let id = PartitionId(fields.varint()?);
        if last.replace(id).is_some_and(|last| last >= id) {
            return Err(FormatError::Field("partition"));
        }
        let log = decode_log(&mut fields)?;
        let len = fields.count()?;
        content.partitions.push((id, log, fields.bytes(len)?.to_vec()));
    }
    if fields.left() > 0 { Err(FormatError::Field("trailing")) } else { Ok(content) }
}

fn decode_log(fields: &mut Fields<'_>) -> Result<PartitionLog, FormatError> {
    let mut log = PartitionLog { generation: Generation(fields.varint()?), ..PartitionLog::default() };
    let vote = fields.varint()?;
    log.vote = (vote != 0).then_some(NodeId(vote));
    log.last = position(fields)?;
    log.last_time = Some(ReplicatedMs(fields.varint()?)).filter(|time| time.0 > 0);
    log.sequenced = log.last.index;
    log.high_water = Index(fields.varint()?);
    log.high_water_written = log.high_water;
    log.low_water = Index(fields.varint()?);
    log.snapshot = position(fields)?;
    if log.high_water > log.last.index || log.low_water.prev() > log.last.index || log.last.index.0 >= 1 << 62
    {
        return Err(FormatError::Field("marks"));
    }
    let mut index = 0u64;
    let runs = fields.count()?;
    log.runs.reserve_exact(runs);
    for _ in 0..runs {
        index = index.checked_add(fields.varint()?).ok_or(FormatError::Field("run"))?;
        let run = GenerationRun { first: Index(index), generation: Generation(fields.varint()?) };
        let rises = log.runs.last().is_none_or(|r| r.first < run.first && r.generation < run.generation);
        if !rises || run.first > log.last.index {
            return Err(FormatError::Field("run"));
        }
        log.runs.push(run);
    }
    index = 0;
    let mut boundary = Boundary::default();
    let refs = fields.count()?;
    log.refs.reserve_exact(refs);
    for _ in 0..refs {
        index = index.checked_add(fields.varint()?).ok_or(FormatError::Field("ref"))?;
        let segment = Lsn(fields.varint()?);
        let r = SegmentRef { first: Index(index), segment, before: fields.boundary(&mut boundary)? };
        if log.refs.last().is_some_and(|before| before.first >= r.first) {
            return Err(FormatError::Field("ref"));
        }
        log.refs.push(r);
    }
    index = 0;
    let (mut at, spans) = (0, fields.count()?);
    log.spans.reserve_exact(spans);
    for _ in 0..spans {
        index = index.checked_add(fields.varint()?).ok_or(FormatError::Field("span"))?;
        let count = fields.small()?;
        let generation = Generation(fields.varint()?);
        at = fields.delta(at)?;
        let units = fields.varint()?;
        let bytes = (units / 2).checked_mul(UNIT).and_then(|b| u32::try_from(b).ok());
        let bytes = bytes.ok_or(FormatError::Field("bytes"))?;
        let lsn = at.checked_mul(UNIT).ok_or(FormatError::Field("lsn"))?;
        lsn.checked_add(u64::from(bytes)).ok_or(FormatError::Field("lsn"))?;
        let (first, lsn, pure) = (Index(index), Lsn(lsn), units & 1 == 1);
        index = index.checked_add(u64::from(count)).ok_or(FormatError::Field("count"))?;
        if count == 0 || first == Index::ZERO || index > log.last.index.0 + 1 {
            return Err(FormatError::Field("count"));
        }
        let (held, before) = (fields.small()?, fields.boundary(&mut boundary)?);
        log.spans.push_back(LookupSpan { first, generation, lsn, count, bytes, held, pure, before });
    }
    Ok(log)
}

fn position(fields: &mut Fields<'_>) -> Result<Position, FormatError> {
    Ok(Position::new(Index(fields.varint()?), Generation(fields.varint()?)))
}

impl Fields<'_> {
    fn small(&mut self) -> Result<u32, FormatError> {
        u32::try_from(self.varint()?).map_err(|_| FormatError::Field("number"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::SegmentHeader;
    use crate::worked;
    use tidelog_types::Offset;

    const DOCUMENT: &str = include_str!("../../pages/checkpoint.txt");

    /// A WAL of two segments, the older one with a summary. Of its two partitions one is busy, and one has only a hard
    /// state.
    fn content() -> Vec<u8> {
        let mut files = SegmentTable::default();
        for nth in 0..3 {
            let header = SegmentHeader { epoch: 2, ..SegmentHeader::nth(nth, 0x40_0000) };
            files.insert(&header, "a.wal".into(), None);
        }
        let boundary = |offset, time| Boundary { offset: Offset(offset), time: ReplicatedMs(time) };
        let first = PieceStart { partition: PartitionId(3), index: Index(1), before: boundary(0, 1000) };
        let piece = SummaryPiece { first, lsn: Lsn(0x3f_f080), len: 89 };
        files.set_summary(Lsn(0), Some(vec![piece]));
        files.set_written(Lsn(0x40_0000));
        files.set_written(Lsn(0x40_4000));
        let link = BatchLink { lsn: Lsn(0x40_3000), crc: 0xdead_beef, seq: 6 };
        let older = StoredCheckpoint { at: Lsn(0x2000), batch: Lsn(0x4000), bytes: 300 };
        let busy = PartitionLog {
            last: Position::new(Index(9), Generation(2)),
            last_time: Some(ReplicatedMs(1030)),
            high_water: Index(7),
            low_water: Index(3),
            generation: Generation(4),
            vote: Some(NodeId(1)),
            snapshot: Position::new(Index(5), Generation(1)),
            runs: vec![
                GenerationRun { first: Index(2), generation: Generation(1) },
                GenerationRun { first: Index(6), generation: Generation(2) },
            ],
            spans: [
                (Index(7), Lsn(0x40_2080), 2, 192, 192, true, boundary(12, 1010)),
                (Index(9), Lsn(0x40_2200), 1, 128, 64, false, boundary(17, 1020)),
            ]
            .map(|(first, lsn, count, bytes, held, pure, before)| LookupSpan {
                first,
                generation: Generation(2),
                lsn,
                count,
                bytes,
                held,
                pure,
                before,
            })
            .into(),
            refs: vec![SegmentRef { first: Index(3), segment: Lsn(0), before: boundary(0, 1000) }],
            ..PartitionLog::default()
        };
        let promised = PartitionLog { generation: Generation(1), ..PartitionLog::default() };
        let mut out = Vec::new();
        let mark = Position::new(Index(40), Generation(6));
        begin(&mut out, link, Some(older), mark, &files, Lsn(0x40_4000), 2);
        partition(&mut out, PartitionId(3), &busy, b"busy");
        partition(&mut out, PartitionId(200), &promised, b"");
        out
    }

    /// Decodes varints as the document describes them, independently of the crate's decoder.
    fn numbers(bytes: &[u8], at: &mut usize, count: usize) -> Vec<u64> {
        let number = |at: &mut usize| {
            let (mut value, mut shift) = (0, 0);
            loop {
                let byte = bytes[*at];
                *at += 1;
                value |= u64::from(byte & 127) << shift;
                shift += 7;
                if byte < 128 {
                    return value;
                }
            }
        };
        (0..count).map(|_| number(at)).collect()
    }

    #[test]
    fn the_worked_example() {
        worked::pinned(DOCUMENT, 1, &content());

        let bytes = worked::example(DOCUMENT, 1);
        let mut at = 0;
        let mut take = |count| numbers(&bytes, &mut at, count);
        assert_eq!(take(4), [2, 0x40_3000, 0xdead_beef, 6], "version, last batch");
        assert_eq!(take(3), [0x2000, 0x4000, 300], "older checkpoint");
        assert_eq!(take(2), [40, 6], "catalog mark");
        let folded = |delta: u64| delta * 2;
        assert_eq!(take(1), [2], "segments: the third begins behind the position");
        assert_eq!(take(6), [0, 0x40_0000, 0, 1, 2, 2], "one piece of a summary");
        assert_eq!(take(6), [3, 1, 0, folded(1000), 0x3f_f080, 89], "its start and its place");
        assert_eq!(take(6), [0x40_0000, 0x40_0000, 0x3f_c000, 2, 2, 0], "no summary yet");
        assert_eq!(take(1), [2], "partitions");
        assert_eq!(take(10), [3, 4, 1, 9, 2, 1030, 7, 3, 5, 1], "promise, last, marks, snapshot");
        assert_eq!(take(5), [2, 2, 1, 4, 2], "generations: from 2 on, and from 6");
        assert_eq!(take(5), [1, 3, 0, 0, folded(1000)], "refs: from 3 on, in the first segment");
        assert_eq!(take(1), [2], "spans");
        assert_eq!(take(8), [7, 2, 2, folded(0x40_2080 / 64), 3 * 2 + 1, 192, folded(12), folded(10)]);
        assert_eq!(take(8), [0, 1, 2, folded((0x2200 - 0x2080) / 64), 2 * 2, 64, folded(5), folded(10)]);
        assert_eq!(take(1), [4]);
        assert_eq!(&bytes[at..at + 4], b"busy");
        at += 4;
        assert_eq!(
            numbers(&bytes, &mut at, 13),
            [200, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            "promised, and no more"
        );
        assert_eq!(numbers(&bytes, &mut at, 1), [0], "no state");
        assert_eq!(at, bytes.len());

        // The crate reads the same, and refuses it at every other length.
        let read = decode(&bytes).expect("it is a content");
        assert_eq!((read.link.seq, read.segments.len(), read.partitions.len()), (6, 2, 2));
        let (id, log, state) = &read.partitions[0];
        assert_eq!(
            (*id, log.spans.len(), log.refs.len(), state.as_slice()),
            (PartitionId(3), 2, 1, &b"busy"[..])
        );
        assert_eq!((log.spans[1].lsn, log.spans[1].before.offset), (Lsn(0x40_2200), Offset(17)));
        for len in 0..bytes.len() {
            assert!(decode(&bytes[..len]).is_err(), "{len}");
        }
    }
}
