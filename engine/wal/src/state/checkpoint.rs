//! The content of a base checkpoint: the encoded state of the whole shard's WAL at one position.
//! `docs/formats/checkpoint.md` describes it.
//!
//! A WAL that starts from these bytes and replays the later batches has the same state as one that replayed everything.
//! There is no I/O here. The replicas' part is opaque; [`crate::format::CheckpointEnd`] says where the bytes lie, and
//! `recovery::find_checkpoint` finds them.

use crate::batch::frozen::BatchLink;
use crate::format::{Boundary, Fields, FormatError, PieceStart, varint};
use crate::index::partition::PartitionLog;
use crate::index::refs::Refs;
use crate::index::span::{GenerationRun, LookupSpan, SegmentRef};
use crate::segment::contents::{Contents, Layout};
use crate::segment::name::is_sorted;
use crate::segment::table::{SegmentFile, SegmentTable, SummaryPiece};
use std::collections::VecDeque;
use tidelog_types::limits::{PAGE_BYTES, RECORD_ALIGN};
use tidelog_types::{Generation, Index, Lsn, NodeId, PartitionId, Position, ReplicatedMs};

/// Maximum bytes of a checkpoint, which an opening must hold in memory.
pub(crate) const CHECKPOINT_BYTES_MAX: u64 = 1 << 30;
const CONTENT_VERSION: u64 = 3;
const PAGE: u64 = PAGE_BYTES as u64;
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

/// A checkpoint's content.
#[derive(Debug, Default)]
pub(crate) struct CheckpointContent {
    /// The last batch before the position.
    pub(crate) link: BatchLink,
    /// The newest checkpoint that was kept when this one was begun.
    pub(crate) older: Option<StoredCheckpoint>,
    /// The shard's catalog mark.
    pub(crate) catalog_mark: Position,
    /// The position of the next sorted file.
    pub(crate) next_sorted: Lsn,
    /// The segments and sorted files, ascending by base.
    pub(crate) files: Vec<(Lsn, SegmentFile)>,
    /// Each partition's index, with the replica state that the shard supplied.
    pub(crate) partitions: Vec<(PartitionId, PartitionLog, Vec<u8>)>,
}

/// A checkpoint that is being encoded.
///
/// Spans and replica states change with every append, so they are encoded at once. Files and refs grow with the stored
/// data, and follow in bounded steps. The refs are shared with the index meanwhile. The caller adds no sorted file and no
/// summary, and removes no file, before the last step.
#[derive(Debug)]
pub(crate) struct CheckpointEncoder {
    pub(crate) out: Vec<u8>,
    at: Lsn,
    /// The files that are still to be encoded: their number, and the position from which they begin.
    files_left: usize,
    next_file: Lsn,
    /// The base of the file before, and the boundary of its last piece.
    before: (Lsn, Boundary),
    refs: VecDeque<Refs>,
}

impl CheckpointEncoder {
    /// Begins the checkpoint at `at`, behind the batch of `link`. `partitions` calls of [`Self::partition`] follow.
    pub(crate) fn new(
        mut out: Vec<u8>,
        (at, link): (Lsn, BatchLink),
        older: Option<StoredCheckpoint>,
        catalog_mark: Position,
        files: &SegmentTable,
        partitions: usize,
    ) -> CheckpointEncoder {
        let (segments, sorted) = files.counts();
        let files_left = segments + sorted;
        let head = [CONTENT_VERSION, link.lsn.0, u64::from(link.crc), link.seq].into_iter();
        let head = head.chain(older.map_or([0; 3], |k| [k.at.0, k.batch.0, k.bytes]));
        let head = head.chain([catalog_mark.index.0, catalog_mark.generation.0, files.next_sorted().0]);
        head.chain([files_left as u64, partitions as u64]).for_each(|field| varint::put(&mut out, field));
        let refs = VecDeque::with_capacity(partitions);
        CheckpointEncoder { out, at, files_left, next_file: Lsn(0), before: Default::default(), refs }
    }

    /// Encodes a partition. Partitions must be added in ascending order.
    pub(crate) fn partition(&mut self, id: PartitionId, log: &PartitionLog, state: &[u8]) {
        partition(&mut self.out, id, log, state);
        self.refs.push_back(log.refs.clone());
    }

    /// Encodes about `bytes` more. Returns `true` once the content is complete.
    pub(crate) fn step(&mut self, files: &SegmentTable, bytes: usize) -> bool {
        let (at, until) = (self.at, self.out.len() + bytes);
        let mut listed = files.iter_from(self.next_file).filter(|(base, _)| *base < at || is_sorted(*base));
        while self.out.len() < until {
            if self.files_left > 0 {
                let (base, file) = listed.next().expect("no file is removed while a checkpoint is encoded");
                self.file(base, file);
                (self.files_left, self.next_file) = (self.files_left - 1, base.plus(1));
            } else if let Some(list) = self.refs.pop_front() {
                refs(&mut self.out, &list);
            } else {
                return true;
            }
        }
        false
    }

    fn file(&mut self, base: Lsn, file: &SegmentFile) {
        let (out, (before, boundary)) = (&mut self.out, &mut self.before);
        let mut put = |fields: &[u64]| fields.iter().for_each(|field| varint::put(out, *field));
        // The active segment has grown since the checkpoint began.
        let written = if is_sorted(base) { file.written } else { file.written.min(self.at) };
        let distance = base.0 - std::mem::replace(before, base).0;
        put(&[
            distance,
            file.end.0 - base.0,
            file.end.0 - written.0,
            file.seq,
            file.epoch,
            file.needed_until.0,
        ]);
        let Some(pieces) = &file.summary else { return put(&[0]) };
        put(&[1 + pieces.len() as u64, file.contents.stored, file.contents.capacity]);
        match file.contents.layout {
            Layout::Sorted => put(&[0]),
            Layout::Interleaved { stays: None } => put(&[1]),
            Layout::Interleaved { stays: Some(partition) } => put(&[2, partition.0]),
            Layout::Thin { level, first, last } => put(&[3, level.into(), first.0, last.0]),
        }
        for piece in pieces {
            varint::put(out, piece.first.partition.0);
            varint::put(out, piece.first.index.0);
            piece.first.before.put(out, boundary);
            varint::put(out, u64::from(piece.len));
        }
    }
}

fn refs(out: &mut Vec<u8>, refs: &[SegmentRef]) {
    varint::put(out, refs.len() as u64);
    let (mut index, mut page, mut boundary) = (0, 0, Boundary::default());
    for r in refs {
        varint::put(out, r.first.0 - index);
        varint::put_delta(out, r.segment.0 / PAGE, page);
        varint::put(out, u64::from(r.bytes).div_ceil(UNIT));
        r.before.put(out, &mut boundary);
        (index, page) = (r.first.0, r.segment.0 / PAGE);
    }
}

fn partition(out: &mut Vec<u8>, id: PartitionId, log: &PartitionLog, state: &[u8]) {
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
    let mut boundary = Boundary::default();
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
    content.next_sorted = Lsn(fields.varint()?);
    let (files, partitions) = (fields.count()?, fields.count()?);
    let mut last = None;
    for _ in 0..partitions {
        let id = PartitionId(fields.varint()?);
        if last.replace(id).is_some_and(|last| last >= id) {
            return Err(FormatError::Field("partition"));
        }
        let log = decode_log(&mut fields)?;
        let len = fields.count()?;
        content.partitions.push((id, log, fields.bytes(len)?.to_vec()));
    }
    let mut boundary = Boundary::default();
    for _ in 0..files {
        let (before, reached) =
            content.files.last().map_or((Lsn(0), Lsn(0)), |(base, file)| (*base, file.end));
        let base = before.0.checked_add(fields.varint()?).map(Lsn).filter(|base| *base >= reached);
        let base = base.ok_or(FormatError::Field("base"))?;
        content.files.push((base, decode_file(&mut fields, base, &mut boundary)?));
    }
    for (_, log, _) in &mut content.partitions {
        log.refs = decode_refs(&mut fields, &content.files)?.into();
    }
    if fields.left() > 0 { Err(FormatError::Field("trailing")) } else { Ok(content) }
}

fn decode_file(
    fields: &mut Fields<'_>,
    base: Lsn,
    boundary: &mut Boundary,
) -> Result<SegmentFile, FormatError> {
    let end = base.0.checked_add(fields.varint()?).filter(|end| *end > base.0 && end >> 63 == 0);
    let end = end.ok_or(FormatError::Field("size"))?;
    let written = end.checked_sub(fields.varint()?).filter(|written| *written >= base.0);
    let mut file = SegmentFile {
        end: Lsn(end),
        written: Lsn(written.ok_or(FormatError::Field("unused"))?),
        seq: fields.varint()?,
        epoch: fields.varint()?,
        needed_until: Lsn(fields.varint()?),
        ..SegmentFile::default()
    };
    let Some(count) = fields.count()?.checked_sub(1) else { return Ok(file) };
    let (stored, capacity) = (fields.varint()?, fields.varint()?);
    if stored.max(capacity) > end - base.0 {
        return Err(FormatError::Field("capacity"));
    }
    let layout = match fields.varint()? {
        0 => Layout::Sorted,
        1 => Layout::Interleaved { stays: None },
        2 => Layout::Interleaved { stays: Some(PartitionId(fields.varint()?)) },
        3 => Layout::Thin {
            level: u8::try_from(fields.varint()?).map_err(|_| FormatError::Field("level"))?,
            first: PartitionId(fields.varint()?),
            last: PartitionId(fields.varint()?),
        },
        _ => return Err(FormatError::Field("layout")),
    };
    let pieces = (0..count).map(|_| {
        let (partition, index) = (PartitionId(fields.varint()?), Index(fields.varint()?));
        Ok((PieceStart { partition, index, before: fields.boundary(boundary)? }, fields.small()?))
    });
    let pieces = pieces.collect::<Result<Vec<_>, FormatError>>()?;
    file.summary = Some(SummaryPiece::all(file.summary_start(base), pieces.into_iter()));
    file.contents = Contents { layout, stored, capacity, ..Contents::default() };
    Ok(file)
}

fn decode_refs(
    fields: &mut Fields<'_>,
    files: &[(Lsn, SegmentFile)],
) -> Result<Vec<SegmentRef>, FormatError> {
    let count = fields.count()?;
    let mut refs: Vec<SegmentRef> = Vec::with_capacity(count);
    let (mut index, mut page, mut boundary) = (0u64, 0, Boundary::default());
    for _ in 0..count {
        index = index.checked_add(fields.varint()?).ok_or(FormatError::Field("ref"))?;
        page = fields.delta(page)?;
        let segment = Lsn(page.saturating_mul(PAGE));
        let bytes = fields.small()?.saturating_mul(UNIT as u32);
        let is_listed = files.binary_search_by_key(&segment, |(base, _)| *base).is_ok();
        if !is_listed || bytes == 0 || refs.last().is_some_and(|before| before.first.0 >= index) {
            return Err(FormatError::Field("ref"));
        }
        refs.push(SegmentRef {
            first: Index(index),
            segment,
            before: fields.boundary(&mut boundary)?,
            bytes,
        });
    }
    Ok(refs)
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
    use crate::segment::name::SORTED_START;
    use crate::worked;
    use tidelog_types::Offset;

    const DOCUMENT: &str = include_str!("../../pages/checkpoint.txt");

    /// A WAL of two segments, the older one with a summary, and of a sorted file. Of its two partitions one is busy, and
    /// one has only a hard state.
    fn content() -> Vec<u8> {
        let mut files = SegmentTable::default();
        let begin = |files: &mut SegmentTable, nth| {
            files.begin(&SegmentHeader { epoch: 2, ..SegmentHeader::nth(nth, 0x40_0000) })
        };
        (0..2).for_each(|nth| begin(&mut files, nth));
        let boundary = |offset, time| Boundary { offset: Offset(offset), time: ReplicatedMs(time) };
        let summary = |start, index, before| {
            let first = PieceStart { partition: PartitionId(3), index: Index(index), before };
            SummaryPiece::all(start, [(first, 51)].into_iter())
        };
        let layout = Layout::Interleaved { stays: None };
        let contents = Contents { layout, stored: 256, capacity: 0x40_0000, ..Contents::default() };
        files.set_summary(Lsn(0), summary(Lsn(0), 5, boundary(8, 1004)), contents);
        let layout = Layout::Thin { level: 0, first: PartitionId(3), last: PartitionId(3) };
        let sorted = SegmentFile {
            end: SORTED_START.plus(4096),
            written: SORTED_START.plus(512),
            epoch: 2,
            summary: Some(summary(Lsn(0), 1, boundary(0, 1000))),
            contents: Contents { layout, stored: 512, capacity: 512, ..Contents::default() },
            ..SegmentFile::default()
        };
        files.insert(SORTED_START, sorted);
        files.use_sorted_until(SORTED_START.plus(0x80_0000));
        files.set_written(Lsn(0x40_0000));
        files.set_written(Lsn(0x40_4000));
        let link = BatchLink { lsn: Lsn(0x40_3000), crc: 0xdead_beef, seq: 6 };
        let older = StoredCheckpoint { at: Lsn(0x2000), batch: Lsn(0x4000), bytes: 300 };
        let mut busy = PartitionLog {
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
            refs: vec![
                SegmentRef { first: Index(3), segment: SORTED_START, before: boundary(0, 1000), bytes: 256 },
                SegmentRef { first: Index(5), segment: Lsn(0), before: boundary(8, 1004), bytes: 256 },
            ]
            .into(),
            ..PartitionLog::default()
        };
        let promised = PartitionLog { generation: Generation(1), ..PartitionLog::default() };
        let mark = Position::new(Index(40), Generation(6));
        let mut encoder =
            CheckpointEncoder::new(Vec::new(), (Lsn(0x40_4000), link), Some(older), mark, &files, 2);
        encoder.partition(PartitionId(3), &busy, b"busy");
        encoder.partition(PartitionId(200), &promised, b"");
        // The WAL goes on between the steps.
        begin(&mut files, 2);
        files.set_written(Lsn(0x80_0000));
        busy.refs.edit().clear();
        while !encoder.step(&files, 1) {}
        encoder.out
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
        assert_eq!(take(4), [3, 0x40_3000, 0xdead_beef, 6], "version, last batch");
        assert_eq!(take(3), [0x2000, 0x4000, 300], "older checkpoint");
        assert_eq!(take(2), [40, 6], "catalog mark");
        let folded = |delta: u64| delta * 2;
        assert_eq!(take(3), [(1 << 62) + 0x80_0000, 3, 2], "next sorted file, files, partitions");
        assert_eq!(take(10), [3, 4, 1, 9, 2, 1030, 7, 3, 5, 1], "promise, last, marks, snapshot");
        assert_eq!(take(5), [2, 2, 1, 4, 2], "generations: from 2 on, and from 6");
        assert_eq!(take(1), [2], "spans");
        assert_eq!(take(8), [7, 2, 2, folded(0x40_2080 / 64), 3 * 2 + 1, 192, folded(12), folded(1010)]);
        assert_eq!(take(8), [0, 1, 2, folded((0x2200 - 0x2080) / 64), 2 * 2, 64, folded(5), folded(10)]);
        assert_eq!(take(1), [4]);
        assert_eq!(&bytes[at..at + 4], b"busy");
        at += 4;
        let mut take = |count| numbers(&bytes, &mut at, count);
        assert_eq!(take(13), [200, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], "promised, and no state");
        assert_eq!(
            take(10),
            [0, 0x40_0000, 0, 1, 2, 0x40_0001, 2, 256, 0x40_0000, 1],
            "an interleaved segment"
        );
        assert_eq!(take(5), [3, 5, folded(8), folded(1004), 51], "the piece of its summary");
        assert_eq!(take(7), [0x40_0000, 0x40_0000, 0x3f_c000, 2, 2, 0x80_0001, 0], "no summary yet");
        assert_eq!(take(9), [(1 << 62) - 0x40_0000, 4096, 3584, 0, 2, 0, 2, 512, 512], "a sorted file");
        assert_eq!(take(9), [3, 0, 3, 3, 3, 1, folded(8) - 1, folded(4) - 1, 51], "thin, and its piece");
        assert_eq!(
            take(6),
            [2, 3, folded(1 << 50), 4, 0, folded(1000)],
            "refs: from 3 on, in the sorted file"
        );
        assert_eq!(
            take(5),
            [2, folded(1 << 50) - 1, 4, folded(8), folded(4)],
            "from 5 on, in the first segment"
        );
        assert_eq!(take(1), [0], "no refs");
        assert_eq!(at, bytes.len());

        // The crate reads the same, and refuses it at every other length.
        let read = decode(&bytes).expect("it is a content");
        assert_eq!((read.link.seq, read.files.len(), read.partitions.len()), (6, 3, 2));
        let (id, log, state) = &read.partitions[0];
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
