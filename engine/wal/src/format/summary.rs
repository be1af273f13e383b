//! A *summary* is the on-disk index of a segment or a sorted segment: it lists where the entries are, partition by
//! partition. It is stored in chunks that can be read separately, and each chunk has one *group* of spans per
//! partition. See `docs/internals/formats/summary.md`.

use super::{Boundary, FieldReader, FormatError, varint};
use tidelog_types::limits::RECORD_ALIGN;
use tidelog_types::{Generation, Incarnation, Index, Lsn, PartitionId, RecordMs};

/// The version of the summary format that is currently written.
pub const SUMMARY_VERSION: u32 = 3;
/// The length of a chunk's header, which precedes its groups.
pub const SUMMARY_HEADER_BYTES: usize = 40;
/// Maximum encoded bytes of a span: nine varints of up to ten bytes each.
const SPAN_BYTES_MAX: usize = 9 * 10;
/// Offsets and lengths are encoded in multiples of this many bytes.
const UNIT: u64 = RECORD_ALIGN as u64;

/// A range of one partition's entries in a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SummarySpan {
    /// First index.
    pub first: Index,
    /// Number of entries.
    pub count: u32,
    /// The generation of the entries.
    pub generation: Generation,
    /// An offset in the segment, at or before the first record.
    pub offset: u64,
    /// The bytes from `offset` to the end of the last record.
    pub bytes: u32,
    /// The approximate bytes of the records themselves, without other records between them.
    pub record_bytes: u32,
    /// Whether no other records lie between the span's records.
    pub is_contiguous: bool,
    /// The boundary before the first entry.
    pub before: Boundary,
    /// No entry has a higher [record time](tidelog_types::RecordHeader::record_time).
    pub record_time: RecordMs,
}

/// The first span of a chunk, which lets a reader choose among the chunks without reading them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ChunkStart {
    /// The span's partition.
    pub partition: PartitionId,
    /// The span's first index.
    pub index: Index,
    /// The boundary before that entry.
    pub before: Boundary,
}

impl ChunkStart {
    /// Returns the start of a chunk that begins with this span.
    pub const fn of(partition: PartitionId, span: &SummarySpan) -> ChunkStart {
        ChunkStart { partition, index: span.first, before: span.before }
    }
}

/// The header of a summary chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SummaryHeader {
    /// The incarnation of the data directory.
    pub incarnation: Incarnation,
    /// The sequence number of the summarised segment, or 0 for a sorted segment.
    pub segment_seq: u64,
    /// The LSN of the summarised file's first byte.
    pub base: Lsn,
    /// The number of this chunk, counting from 0.
    pub chunk: u32,
    /// The number of chunks in the summary.
    pub chunk_count: u32,
}

impl SummaryHeader {
    fn encode(&self) -> [u8; SUMMARY_HEADER_BYTES] {
        let mut out = Vec::with_capacity(SUMMARY_HEADER_BYTES);
        for field in [SUMMARY_VERSION, self.chunk, self.chunk_count, 0] {
            out.extend_from_slice(&field.to_le_bytes());
        }
        for field in [self.incarnation.0, self.segment_seq, self.base.0] {
            out.extend_from_slice(&field.to_le_bytes());
        }
        let mut header = [0; SUMMARY_HEADER_BYTES];
        header.copy_from_slice(&out);
        header
    }

    /// Decodes the header of a chunk.
    ///
    /// # Errors
    /// If the bytes are not a valid summary chunk.
    pub fn decode(payload: &[u8]) -> Result<SummaryHeader, FormatError> {
        let mut fields = FieldReader::new(payload);
        let version = fields.u32()?;
        if version != SUMMARY_VERSION {
            return Err(FormatError::Version(version));
        }
        let chunk = fields.u32()?;
        let chunk_count = fields.u32()?;
        fields.expect_zeros::<4>()?;
        if chunk >= chunk_count {
            return Err(FormatError::Field("chunk"));
        }
        Ok(SummaryHeader {
            incarnation: Incarnation(fields.u64()?),
            segment_seq: fields.u64()?,
            base: Lsn(fields.u64()?),
            chunk,
            chunk_count,
        })
    }
}

/// Encodes a segment's spans as one or more chunks of at most `chunk_bytes_max` bytes, each returned with its start.
/// `groups` must be sorted by partition, and each group by index.
pub fn encode_summary<'a>(
    header: &SummaryHeader,
    groups: impl Iterator<Item = (PartitionId, &'a [SummarySpan])>,
    chunk_bytes_max: usize,
) -> Vec<(ChunkStart, Vec<u8>)> {
    let mut chunks: Vec<(ChunkStart, Vec<u8>)> = Vec::new();
    let mut body = Vec::new();
    let mut group = Vec::new();
    let mut previous_partition = 0;
    let body_bytes_max = chunk_bytes_max.saturating_sub(SUMMARY_HEADER_BYTES + 2 * SPAN_BYTES_MAX);
    let mut chunk_start = None;
    for (partition, spans) in groups {
        let mut remaining_spans = spans;
        while !remaining_spans.is_empty() {
            // Encode as many spans of this group as fit. If none fits, the chunk ends here, unless it is still empty.
            // Each span is encoded as differences from the previous span, whose values these variables hold.
            let mut index = 0;
            let mut generation = 0;
            let mut offset = 0;
            let mut encoded_spans = 0;
            let mut boundary = Boundary::default();
            for span in remaining_spans {
                if body.len() + group.len() + SPAN_BYTES_MAX > body_bytes_max
                    && (encoded_spans > 0 || !body.is_empty())
                {
                    break;
                }
                varint::put(&mut group, span.first.0 - index);
                varint::put(&mut group, u64::from(span.count));
                varint::put_delta(&mut group, span.generation.0, generation);
                varint::put_delta(&mut group, span.offset / UNIT, offset);
                // The lowest bit of the length holds the `is_contiguous` flag.
                varint::put(&mut group, u64::from(span.bytes) / UNIT * 2 + u64::from(span.is_contiguous));
                if !span.is_contiguous {
                    varint::put(&mut group, u64::from(span.record_bytes) / UNIT);
                }
                span.before.put(&mut group, &mut boundary);
                span.before.put_record_time(&mut group, span.record_time);
                chunk_start.get_or_insert(ChunkStart::of(partition, span));
                index = span.first.0 + u64::from(span.count);
                (generation, offset) = (span.generation.0, span.offset / UNIT);
                encoded_spans += 1;
            }
            if encoded_spans > 0 {
                varint::put(&mut body, partition.0 - previous_partition);
                varint::put(&mut body, encoded_spans as u64);
                body.append(&mut group);
                previous_partition = partition.0;
                remaining_spans = remaining_spans.get(encoded_spans..).unwrap_or_default();
            }
            if !remaining_spans.is_empty() {
                let next_body = Vec::with_capacity(body.capacity());
                chunks
                    .push((chunk_start.take().unwrap_or_default(), std::mem::replace(&mut body, next_body)));
                previous_partition = 0;
            }
        }
    }
    if !body.is_empty() || chunks.is_empty() {
        chunks.push((chunk_start.unwrap_or_default(), body));
    }
    let count = chunks.len() as u32; // a segment has at most 2^26 records
    for (i, (_, body)) in chunks.iter_mut().enumerate() {
        let header = SummaryHeader { chunk: i as u32, chunk_count: count, ..*header };
        body.splice(..0, header.encode());
    }
    chunks
}

/// Visits the spans of a chunk, in order.
///
/// # Errors
/// If the bytes are not a valid summary chunk. Some spans may have been visited already.
pub fn visit_summary(
    payload: &[u8],
    visit: &mut dyn FnMut(PartitionId, SummarySpan),
) -> Result<SummaryHeader, FormatError> {
    for_each_group(payload, |partition, fields| decode_group(fields, |span| visit(partition, span)))
}

/// Returns the partitions of a valid chunk in ascending order, each with the distance in bytes from its spans to the
/// end of the chunk.
pub(crate) fn summary_groups(payload: &[u8]) -> Vec<(PartitionId, usize)> {
    let mut groups = Vec::new();
    let _ = for_each_group(payload, |partition, fields| {
        groups.push((partition, fields.remaining()));
        decode_group(fields, drop)
    });
    groups
}

/// Visits the spans of one of the [`summary_groups`].
pub(crate) fn visit_group(payload: &[u8], distance_from_end: usize, visit: impl FnMut(SummarySpan)) {
    let _ = decode_group(
        &mut FieldReader::new(
            payload.get(payload.len().saturating_sub(distance_from_end)..).unwrap_or_default(),
        ),
        visit,
    );
}

fn for_each_group(
    payload: &[u8],
    mut on_group: impl FnMut(PartitionId, &mut FieldReader<'_>) -> Result<(), FormatError>,
) -> Result<SummaryHeader, FormatError> {
    let header = SummaryHeader::decode(payload)?;
    let mut fields = FieldReader::new(payload.get(SUMMARY_HEADER_BYTES..).ok_or(FormatError::Short)?);
    let mut partition = 0u64;
    while fields.remaining() > 0 {
        partition = partition.checked_add(fields.varint()?).ok_or(FormatError::Field("partition"))?;
        on_group(PartitionId(partition), &mut fields)?;
    }
    Ok(header)
}

/// Decodes the spans of one partition.
fn decode_group(fields: &mut FieldReader<'_>, mut visit: impl FnMut(SummarySpan)) -> Result<(), FormatError> {
    let span_count = fields.count()?;
    let mut index = 0u64;
    let mut generation = 0;
    let mut offset = 0;
    let mut boundary = Boundary::default();
    for _ in 0..span_count {
        let first = index.checked_add(fields.varint()?).ok_or(FormatError::Field("first"))?;
        let count = u32::try_from(fields.varint()?).map_err(|_| FormatError::Field("count"))?;
        generation = fields.delta(generation)?;
        offset = fields.delta(offset)?;
        let length_and_flag = fields.varint()?;
        let is_contiguous = length_and_flag & 1 == 1;
        let to_bytes = |units: u64| {
            units.checked_mul(UNIT).and_then(|b| u32::try_from(b).ok()).ok_or(FormatError::Field("bytes"))
        };
        let bytes = to_bytes(length_and_flag / 2)?;
        let record_bytes = if is_contiguous { bytes } else { to_bytes(fields.varint()?)? };
        index = first.checked_add(u64::from(count)).ok_or(FormatError::Field("count"))?;
        if count == 0 || first == 0 {
            return Err(FormatError::Field("count"));
        }
        let byte_offset = offset.checked_mul(UNIT).ok_or(FormatError::Field("offset"))?;
        byte_offset.checked_add(u64::from(bytes)).ok_or(FormatError::Field("offset"))?;
        let span = SummarySpan {
            first: Index(first),
            count,
            generation: Generation(generation),
            offset: byte_offset,
            bytes,
            record_bytes,
            is_contiguous,
            before: fields.boundary(&mut boundary)?,
            record_time: fields.record_time(boundary)?,
        };
        visit(span);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidelog_types::{Offset, ReplicatedMs};

    fn header() -> SummaryHeader {
        SummaryHeader {
            incarnation: Incarnation(7),
            segment_seq: 3,
            base: Lsn(8 << 20),
            chunk: 0,
            chunk_count: 1,
        }
    }

    fn spans() -> impl Strategy<Value = Vec<SummarySpan>> {
        proptest::collection::vec(
            (1u64..500, 1u32..300, 0u64..9, 0u64..1 << 20, 1u32..1024, any::<bool>()),
            1..40,
        )
        .prop_map(|list| {
            let mut next = 0;
            list.into_iter()
                .map(|(gap, count, generation, offset, units, is_contiguous)| {
                    let first = next + gap;
                    next = first + u64::from(count);
                    let bytes = units * 64;
                    let record_bytes = if is_contiguous { bytes } else { bytes / 128 * 64 };
                    SummarySpan {
                        first: Index(first),
                        count,
                        generation: Generation(generation),
                        offset: offset * 64,
                        bytes,
                        record_bytes,
                        is_contiguous,
                        before: match gap % 8 {
                            0 => Boundary::UNKNOWN,
                            _ => Boundary { offset: Offset(first * 3), time: ReplicatedMs(offset) },
                        },
                        record_time: if gap % 5 == 0 { RecordMs::UNKNOWN } else { RecordMs(gap << 12) },
                    }
                })
                .collect()
        })
    }

    proptest! {
        #[test]
        fn spans_round_trip_through_chunks(
            groups in proptest::collection::btree_map(0u64..20_000, spans(), 0..30),
            chunk_bytes_max in 400usize..6000,
        ) {
            let input = groups.iter().map(|(p, spans)| (PartitionId(*p), spans.as_slice()));
            let chunks = encode_summary(&header(), input, chunk_bytes_max);
            let mut decoded: Vec<(u64, SummarySpan)> = Vec::new();
            for (i, (chunk_start, payload)) in chunks.iter().enumerate() {
                prop_assert!(payload.len() <= chunk_bytes_max);
                let mut first_seen = None;
                let decoded_header = visit_summary(payload, &mut |partition, span| {
                    first_seen.get_or_insert(ChunkStart::of(partition, &span));
                    decoded.push((partition.0, span));
                }).unwrap();
                prop_assert_eq!(decoded_header, SummaryHeader { chunk: i as u32, chunk_count: chunks.len() as u32, ..header() });
                prop_assert_eq!(first_seen.unwrap_or_default(), *chunk_start);
            }
            let expected: Vec<_> = groups.iter().flat_map(|(p, spans)| spans.iter().map(|s| (*p, *s))).collect();
            prop_assert_eq!(decoded, expected);
        }

        #[test]
        fn decode_never_panics(mut bytes in proptest::collection::vec(any::<u8>(), 0..200), has_valid_header: bool) {
            if has_valid_header && bytes.len() >= SUMMARY_HEADER_BYTES {
                bytes[..SUMMARY_HEADER_BYTES].copy_from_slice(&header().encode());
            }
            let _ = visit_summary(&bytes, &mut |_, _| {});
        }
    }
}
