//! The summary of a segment or of a sorted file: where the entries in it lie, partition by partition. `docs/formats/summary.md`.

use super::{Boundary, Fields, FormatError, varint};
use tidelog_types::limits::RECORD_ALIGN;
use tidelog_types::{Generation, Incarnation, Index, Lsn, PartitionId};

/// The summary format written now.
pub const SUMMARY_VERSION: u32 = 2;
/// Length of a piece's head, in front of its groups.
pub const SUMMARY_HEAD_BYTES: usize = 40;
/// Maximum encoded bytes of a span.
const SPAN_BYTES_MAX: usize = 8 * 10;
const UNIT: u64 = RECORD_ALIGN as u64;

/// A run of entries in a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SummarySpan {
    /// First index.
    pub first: Index,
    /// Number of entries.
    pub count: u32,
    /// Their generation.
    pub generation: Generation,
    /// Offset in the segment at or before the first record.
    pub offset: u64,
    /// Bytes from there to the last record's end.
    pub bytes: u32,
    /// Approximate bytes of the records themselves.
    pub held: u32,
    /// Whether no other records lie between them.
    pub pure: bool,
    /// The boundary before the first entry.
    pub before: Boundary,
}

/// The first span of a piece, by which a reader chooses among the pieces without reading them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PieceStart {
    /// The span's partition.
    pub partition: PartitionId,
    /// Its first index.
    pub index: Index,
    /// The boundary before that entry.
    pub before: Boundary,
}

impl PieceStart {
    /// The start of a piece that begins with this span.
    pub const fn of(partition: PartitionId, span: &SummarySpan) -> PieceStart {
        PieceStart { partition, index: span.first, before: span.before }
    }
}

/// The head of a summary's piece.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SummaryHead {
    /// The incarnation of the data directory.
    pub store: Incarnation,
    /// The summarised segment, or 0 for a sorted file.
    pub segment_seq: u64,
    /// The position of the summarised file.
    pub base: Lsn,
    /// This piece's number, from 0.
    pub piece: u32,
    /// Number of pieces.
    pub pieces: u32,
}

impl SummaryHead {
    fn encode(&self) -> [u8; SUMMARY_HEAD_BYTES] {
        let mut out = Vec::with_capacity(SUMMARY_HEAD_BYTES);
        for field in [SUMMARY_VERSION, self.piece, self.pieces, 0] {
            out.extend_from_slice(&field.to_le_bytes());
        }
        for field in [self.store.0, self.segment_seq, self.base.0] {
            out.extend_from_slice(&field.to_le_bytes());
        }
        let mut head = [0; SUMMARY_HEAD_BYTES];
        head.copy_from_slice(&out);
        head
    }

    /// Reads the head of a piece.
    ///
    /// # Errors
    /// If the bytes are not a valid piece of a summary.
    pub fn decode(payload: &[u8]) -> Result<SummaryHead, FormatError> {
        let mut fields = Fields::new(payload);
        let version = fields.u32()?;
        if version != SUMMARY_VERSION {
            return Err(FormatError::Version(version));
        }
        let (piece, pieces) = (fields.u32()?, fields.u32()?);
        fields.zero::<4>()?;
        if piece >= pieces {
            return Err(FormatError::Field("piece"));
        }
        Ok(SummaryHead {
            store: Incarnation(fields.u64()?),
            segment_seq: fields.u64()?,
            base: Lsn(fields.u64()?),
            piece,
            pieces,
        })
    }
}

/// Encodes a segment's spans as one or more pieces of at most `piece_bytes_max` bytes, each returned with its
/// start. `groups` must be sorted by partition, and each group by index.
pub fn encode_summary<'a>(
    head: &SummaryHead,
    groups: impl Iterator<Item = (PartitionId, &'a [SummarySpan])>,
    piece_bytes_max: usize,
) -> Vec<(PieceStart, Vec<u8>)> {
    let mut pieces: Vec<(PieceStart, Vec<u8>)> = Vec::new();
    let (mut body, mut group) = (Vec::new(), Vec::new());
    let mut partition_before = 0;
    let room = piece_bytes_max.saturating_sub(SUMMARY_HEAD_BYTES + 2 * SPAN_BYTES_MAX);
    let mut first_of_piece = None;
    for (partition, spans) in groups {
        let mut rest = spans;
        while !rest.is_empty() {
            // As many spans of this group as fit; at least one, or the piece ends here.
            let (mut index, mut generation, mut offset) = (0, 0, 0);
            let (mut taken, mut boundary) = (0, Boundary::default());
            for span in rest {
                if body.len() + group.len() + SPAN_BYTES_MAX > room && (taken > 0 || !body.is_empty()) {
                    break;
                }
                varint::put(&mut group, span.first.0 - index);
                varint::put(&mut group, u64::from(span.count));
                varint::put_delta(&mut group, span.generation.0, generation);
                varint::put_delta(&mut group, span.offset / UNIT, offset);
                varint::put(&mut group, u64::from(span.bytes) / UNIT * 2 + u64::from(span.pure));
                if !span.pure {
                    varint::put(&mut group, u64::from(span.held) / UNIT);
                }
                span.before.put(&mut group, &mut boundary);
                first_of_piece.get_or_insert(PieceStart::of(partition, span));
                index = span.first.0 + u64::from(span.count);
                (generation, offset) = (span.generation.0, span.offset / UNIT);
                taken += 1;
            }
            if taken > 0 {
                varint::put(&mut body, partition.0 - partition_before);
                varint::put(&mut body, taken as u64);
                body.append(&mut group);
                partition_before = partition.0;
                rest = rest.get(taken..).unwrap_or_default();
            }
            if !rest.is_empty() {
                let next = Vec::with_capacity(body.capacity());
                pieces.push((first_of_piece.take().unwrap_or_default(), std::mem::replace(&mut body, next)));
                partition_before = 0;
            }
        }
    }
    if !body.is_empty() || pieces.is_empty() {
        pieces.push((first_of_piece.unwrap_or_default(), body));
    }
    let count = pieces.len() as u32; // a segment has at most 2^26 records
    for (at, (_, body)) in pieces.iter_mut().enumerate() {
        let head = SummaryHead { piece: at as u32, pieces: count, ..*head };
        body.splice(..0, head.encode());
    }
    pieces
}

/// Visits the spans of a piece, in order.
///
/// # Errors
/// If the bytes are not a valid piece of a summary. Some spans may have been visited already.
pub fn visit_summary(
    payload: &[u8],
    visit: &mut dyn FnMut(PartitionId, SummarySpan),
) -> Result<SummaryHead, FormatError> {
    each_group(payload, |partition, fields| group(fields, |span| visit(partition, span)))
}

/// The partitions of a valid piece in ascending order, each with the bytes from its spans to the end of the piece.
pub(crate) fn summary_groups(payload: &[u8]) -> Vec<(PartitionId, usize)> {
    let mut groups = Vec::new();
    let _ = each_group(payload, |partition, fields| {
        groups.push((partition, fields.left()));
        group(fields, drop)
    });
    groups
}

/// Visits the spans of one of the [`summary_groups`].
pub(crate) fn visit_group(payload: &[u8], left: usize, visit: impl FnMut(SummarySpan)) {
    let _ =
        group(&mut Fields::new(payload.get(payload.len().saturating_sub(left)..).unwrap_or_default()), visit);
}

fn each_group(
    payload: &[u8],
    mut take: impl FnMut(PartitionId, &mut Fields<'_>) -> Result<(), FormatError>,
) -> Result<SummaryHead, FormatError> {
    let head = SummaryHead::decode(payload)?;
    let mut fields = Fields::new(payload.get(SUMMARY_HEAD_BYTES..).ok_or(FormatError::Short)?);
    let mut partition = 0u64;
    while fields.left() > 0 {
        partition = partition.checked_add(fields.varint()?).ok_or(FormatError::Field("partition"))?;
        take(PartitionId(partition), &mut fields)?;
    }
    Ok(head)
}

/// Decodes the spans of one partition.
fn group(fields: &mut Fields<'_>, mut visit: impl FnMut(SummarySpan)) -> Result<(), FormatError> {
    let spans = fields.count()?;
    let (mut index, mut generation, mut offset) = (0u64, 0, 0);
    let mut boundary = Boundary::default();
    for _ in 0..spans {
        let first = index.checked_add(fields.varint()?).ok_or(FormatError::Field("first"))?;
        let count = u32::try_from(fields.varint()?).map_err(|_| FormatError::Field("count"))?;
        generation = fields.delta(generation)?;
        offset = fields.delta(offset)?;
        let units = fields.varint()?;
        let pure = units & 1 == 1;
        let small = |units: u64| {
            units.checked_mul(UNIT).and_then(|b| u32::try_from(b).ok()).ok_or(FormatError::Field("bytes"))
        };
        let bytes = small(units / 2)?;
        let held = if pure { bytes } else { small(fields.varint()?)? };
        index = first.checked_add(u64::from(count)).ok_or(FormatError::Field("count"))?;
        if count == 0 || first == 0 {
            return Err(FormatError::Field("count"));
        }
        let start = offset.checked_mul(UNIT).ok_or(FormatError::Field("offset"))?;
        start.checked_add(u64::from(bytes)).ok_or(FormatError::Field("offset"))?;
        let span = SummarySpan {
            first: Index(first),
            count,
            generation: Generation(generation),
            offset: start,
            bytes,
            held,
            pure,
            before: fields.boundary(&mut boundary)?,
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

    fn head() -> SummaryHead {
        SummaryHead { store: Incarnation(7), segment_seq: 3, base: Lsn(8 << 20), piece: 0, pieces: 1 }
    }

    fn spans() -> impl Strategy<Value = Vec<SummarySpan>> {
        proptest::collection::vec(
            (1u64..500, 1u32..300, 0u64..9, 0u64..1 << 20, 1u32..1024, any::<bool>()),
            1..40,
        )
        .prop_map(|list| {
            let mut next = 0;
            list.into_iter()
                .map(|(gap, count, generation, offset, units, pure)| {
                    let first = next + gap;
                    next = first + u64::from(count);
                    let bytes = units * 64;
                    let held = if pure { bytes } else { bytes / 128 * 64 };
                    SummarySpan {
                        first: Index(first),
                        count,
                        generation: Generation(generation),
                        offset: offset * 64,
                        bytes,
                        held,
                        pure,
                        before: match gap % 8 {
                            0 => Boundary::UNKNOWN,
                            _ => Boundary { offset: Offset(first * 3), time: ReplicatedMs(offset) },
                        },
                    }
                })
                .collect()
        })
    }

    proptest! {
        #[test]
        fn pieces_hold_what_was_put(
            groups in proptest::collection::btree_map(0u64..20_000, spans(), 0..30),
            limit in 400usize..6000,
        ) {
            let given = groups.iter().map(|(p, spans)| (PartitionId(*p), spans.as_slice()));
            let pieces = encode_summary(&head(), given, limit);
            let mut got: Vec<(u64, SummarySpan)> = Vec::new();
            for (at, (first, payload)) in pieces.iter().enumerate() {
                prop_assert!(payload.len() <= limit);
                let mut seen = None;
                let found = visit_summary(payload, &mut |partition, span| {
                    seen.get_or_insert(PieceStart::of(partition, &span));
                    got.push((partition.0, span));
                }).unwrap();
                prop_assert_eq!(found, SummaryHead { piece: at as u32, pieces: pieces.len() as u32, ..head() });
                prop_assert_eq!(seen.unwrap_or_default(), *first);
            }
            let all: Vec<_> = groups.iter().flat_map(|(p, spans)| spans.iter().map(|s| (*p, *s))).collect();
            prop_assert_eq!(got, all);
        }

        #[test]
        fn any_bytes_give_a_verdict(mut bytes in proptest::collection::vec(any::<u8>(), 0..200), valid: bool) {
            if valid && bytes.len() >= SUMMARY_HEAD_BYTES {
                bytes[..SUMMARY_HEAD_BYTES].copy_from_slice(&head().encode());
            }
            let _ = visit_summary(&bytes, &mut |_, _| {});
        }
    }
}
