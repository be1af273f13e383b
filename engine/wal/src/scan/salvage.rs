//! Salvaging the intact records of an invalid batch.
//!
//! The spans of the batch (from its footer, or from the echo in the next batch) list its contents. A span repeats a
//! control record in full. An entry is salvaged if a valid record of its partition, index and generation is found;
//! otherwise it is damaged, but its header is kept if that is intact. Records are walked only from known starts: the batch's first record and those that spans
//! point at. They are never searched for, because a payload may contain the image of a record.
//!
//! The pieces come in the order of the spans. A partition's log can be replayed in that order, because a run of entries
//! never extends over a truncation.

use crate::format::{BATCH_HEADER_BYTES, Span};
use std::collections::BTreeMap;
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Generation, Index, PartitionId, Position, RecordHeader, RecordKind, ReplicatedMs};

/// Entries whose bytes are damaged: they are in the log, and cannot be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LostEntries {
    /// First index.
    pub first: Index,
    /// Last index.
    pub last: Index,
    /// Their generation.
    pub generation: Generation,
    /// Whether their write was never proven durable, and so may have been incomplete.
    pub suspect: bool,
    /// The kind of a single entry that has [a span of its own](Span::kind), and otherwise `Data`. Among suspect
    /// entries, only a membership change is sure to keep its kind.
    pub kind: RecordKind,
}

/// One salvaged item of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SalvagedItem {
    pub(crate) partition: PartitionId,
    pub(crate) what: PieceKind,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum PieceKind {
    /// A control record, rebuilt from its span.
    Control(RecordHeader),
    /// A log's base or origin, at `offset` in the batch. The record has no payload if the payload is damaged.
    Base { offset: usize, record: RecordHeader },
    /// An entry at `offset` in the batch. If `moved`, it is the newest copy of an entry that is already in the log.
    Entry { offset: usize, record: RecordHeader, moved: bool },
    /// Damaged entries, or with `moved` their damaged newer copies. `kind` is that of their span. `headers` has
    /// the intact headers among them, in order, with their offsets in the batch.
    Damaged {
        first: Index,
        last: Index,
        generation: Generation,
        moved: bool,
        kind: RecordKind,
        headers: Vec<(usize, RecordHeader)>,
    },
}

impl PieceKind {
    /// The payload of a base in the batch `bytes`. It is empty if it is damaged, or if the piece is not a base.
    pub(crate) fn payload<'b>(&self, bytes: &'b [u8]) -> &'b [u8] {
        let PieceKind::Base { offset, record } = self else { return &[] };
        let from = offset + record.head_bytes();
        bytes.get(from..from + record.payload_len as usize).unwrap_or_default()
    }
}

/// Salvages the pieces of an invalid batch that is known to have held `spans`. Without `cluster`, entries of any
/// cluster are accepted, for tools that do not know the tag.
pub(crate) fn salvaged(bytes: &[u8], spans: &[Span], cluster: Option<u32>) -> Vec<SalvagedItem> {
    let found = entry_headers(bytes, spans, cluster);
    let mut pieces: Vec<SalvagedItem> = Vec::new();
    let mut moving = 0;
    for (at, span) in spans.iter().enumerate() {
        let partition = span.partition;
        if !span.is_of_entries() {
            if span.kind == RecordKind::Moved {
                moving = span.a.0;
            }
            let control = RecordHeader {
                index: span.a,
                generation: span.generation,
                timestamp: ReplicatedMs(if is_of_lost(span.kind) { u64::from(span.count) } else { 0 }),
                cluster: cluster.unwrap_or_default(),
                ..RecordHeader::new(span.kind, partition)
            };
            let what = if matches!(span.kind, RecordKind::Base | RecordKind::KnownBase | RecordKind::Created)
            {
                let offset = span.offset as usize;
                let whole = bytes.get(offset..).and_then(|rest| RecordHeader::decode_record(rest).ok());
                let same = |found: &RecordHeader| {
                    (found.kind, found.partition, found.position())
                        == (span.kind, partition, control.position())
                        && cluster.is_none_or(|cluster| found.cluster == cluster)
                };
                let record = whole.map(|(found, _)| found).filter(same).unwrap_or(control);
                PieceKind::Base { offset, record }
            } else {
                PieceKind::Control(control)
            };
            pieces.push(SalvagedItem { partition, what });
            continue;
        }
        let kind = span.kind;
        for index in span.a.0..=span.last().0 {
            let (index, generation) = (Index(index), span.generation);
            let moved = moving > 0;
            moving -= u64::from(moved);
            let header = found.get(&(at, index)).copied();
            let is_intact = |(offset, _): &(usize, RecordHeader)| {
                bytes.get(*offset..).is_some_and(|rest| RecordHeader::decode_record(rest).is_ok())
            };
            if let Some((offset, record)) = header.filter(is_intact) {
                pieces.push(SalvagedItem { partition, what: PieceKind::Entry { offset, record, moved } });
                continue;
            }
            if let Some(SalvagedItem {
                partition: of,
                what:
                    PieceKind::Damaged { last, generation: g, moved: m, kind: RecordKind::Data, headers, .. },
            }) = pieces.last_mut()
                && (*of, *g, *m, kind) == (partition, generation, moved, RecordKind::Data)
                && last.next() == index
            {
                *last = index;
                headers.extend(header);
            } else {
                let headers = Vec::from_iter(header);
                let what = PieceKind::Damaged { first: index, last: index, generation, moved, kind, headers };
                pieces.push(SalvagedItem { partition, what });
            }
        }
    }
    pieces
}

/// Whether a record of this kind reports lost entries. Its timestamp holds their number.
const fn is_of_lost(kind: RecordKind) -> bool {
    matches!(kind, RecordKind::Lost | RecordKind::LostCopies | RecordKind::LostConfiguration)
}

/// Finds the valid headers of the entries that the spans name, with their offsets, keyed by (position of the span, index).
fn entry_headers(
    bytes: &[u8],
    spans: &[Span],
    cluster: Option<u32>,
) -> BTreeMap<(usize, Index), (usize, RecordHeader)> {
    let mut starts: Vec<usize> = spans.iter().map(|span| span.offset as usize).collect();
    starts.push(BATCH_HEADER_BYTES);
    starts.sort_unstable();
    starts.dedup();
    let mut found = BTreeMap::new();
    let mut walked = 0;
    for start in starts {
        // Skip a start that an earlier walk has passed, because it found the same records.
        let mut at = start.max(BATCH_HEADER_BYTES);
        if at < walked {
            continue;
        }
        while let Some(rest) = bytes.get(at..).filter(|rest| rest.len() >= HEADER_BYTES)
            && let Ok(record) = RecordHeader::decode(rest)
        {
            let len = record.record_bytes();
            let Position { index, generation } = record.position();
            // A record belongs to the latest span of its partition that starts at or before it, because an index recurs
            // after a truncation.
            let of = |span: &&Span| {
                span.is_of_entries() && span.partition == record.partition && span.offset as usize <= at
            };
            let own =
                spans.iter().enumerate().filter(|(_, span)| of(span)).max_by_key(|(_, span)| span.offset);
            if let Some((own, span)) = own
                && record.kind.is_entry()
                && cluster.is_none_or(|cluster| record.cluster == cluster)
                && span.generation == generation
                && span.a <= index
                && index <= span.last()
            {
                found.entry((own, index)).or_insert((at, record));
            }
            at += len;
            walked = at;
        }
    }
    found
}

/// The record that reports a damaged run to the next epoch. `index` is its first entry, and the timestamp its length.
pub(crate) fn damaged_record(
    kind: RecordKind,
    partition: PartitionId,
    first: Index,
    last: Index,
    generation: Generation,
) -> RecordHeader {
    RecordHeader {
        index: first,
        generation,
        timestamp: ReplicatedMs(last.0.saturating_sub(first.0) + 1),
        ..RecordHeader::new(kind, partition)
    }
}

/// The range of entries that a *Lost* record reports, or `None` if the range is invalid.
pub(crate) fn damaged_range(record: &RecordHeader) -> Option<(Index, Index)> {
    let last = record.index.0.checked_add(record.timestamp.0.checked_sub(1)?)?;
    Some((record.index, Index(last)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAG: u32 = 9;

    fn record(partition: u64, index: u64, payload: &[u8]) -> Vec<u8> {
        let header = RecordHeader {
            index: Index(index),
            generation: Generation(2),
            prev_generation: Generation(2),
            cluster: TAG,
            ..RecordHeader::new(RecordKind::Data, PartitionId(partition))
        };
        header.with_payload(payload)
    }

    fn span(partition: u64, a: u64, count: u32, offset: usize) -> Span {
        Span {
            partition: PartitionId(partition),
            generation: Generation(2),
            a: Index(a),
            count,
            offset: offset as u32,
            kind: RecordKind::Data,
        }
    }

    /// Entries 5..=7 of partition 1 with one of partition 2 between, 128 bytes each, from offset 128.
    fn batch() -> (Vec<u8>, Vec<Span>) {
        let mut bytes = vec![0; BATCH_HEADER_BYTES];
        for (partition, index) in [(1, 5), (2, 1), (1, 6), (1, 7)] {
            bytes.extend(record(partition, index, &[index as u8; 60]));
        }
        bytes.resize(4096, 0);
        (bytes, vec![span(1, 5, 3, 128), span(2, 1, 1, 256)])
    }

    fn lost(bytes: &[u8], spans: &[Span]) -> Vec<(u64, u64, u64)> {
        let lost = |piece: &SalvagedItem| match piece.what {
            PieceKind::Damaged { first, last, .. } => Some((piece.partition.0, first.0, last.0)),
            _ => None,
        };
        salvaged(bytes, spans, Some(TAG)).iter().filter_map(lost).collect()
    }

    #[test]
    fn what_is_good_is_kept_in_the_order_of_the_spans() {
        let (bytes, spans) = batch();
        let order: Vec<_> = salvaged(&bytes, &spans, Some(TAG))
            .iter()
            .map(|p| match &p.what {
                PieceKind::Entry { offset, record, moved: false } => {
                    (*offset, record.partition.0, record.index.0)
                }
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(order, [(128, 1, 5), (384, 1, 6), (512, 1, 7), (256, 2, 1)]);
        assert_eq!(lost(&bytes, &spans), []);
    }

    #[test]
    fn a_bad_payload_costs_its_entry_a_bad_header_what_lies_behind_up_to_the_next_known_start() {
        let (mut bytes, spans) = batch();
        bytes[384 + 70] ^= 1;
        assert_eq!(lost(&bytes, &spans), [(1, 6, 6)]);
        bytes[128 + 9] ^= 1;
        assert_eq!(lost(&bytes, &spans), [(1, 5, 6)], "the span of partition 2 is a start");
        bytes[256 + 9] ^= 1;
        assert_eq!(lost(&bytes, &spans), [(1, 5, 7), (2, 1, 1)]);
    }

    #[test]
    fn an_image_in_a_payload_is_not_a_record() {
        let image = record(1, 6, b"forged");
        let mut bytes = vec![0; BATCH_HEADER_BYTES];
        bytes.extend(record(1, 5, &image));
        bytes.extend(record(1, 6, b"true"));
        bytes.resize(4096, 0);
        bytes[128 + 5] ^= 1; // so the record's length is unknown
        assert_eq!(lost(&bytes, &[span(1, 5, 2, 128)]), [(1, 5, 6)]);
    }

    #[test]
    fn only_what_the_spans_name_of_this_cluster_counts() {
        let (bytes, mut spans) = batch();
        spans[0].count = 2;
        assert!(salvaged(&bytes, &spans, Some(TAG)).len() == 3);
        spans[0].generation = Generation(3);
        assert_eq!(lost(&bytes, &spans), [(1, 5, 6)]);
        assert_eq!(salvaged(&bytes, &spans, Some(TAG + 1)).len(), 2, "two lost runs");
    }

    #[test]
    fn copies_are_told_from_entries_by_their_marker() {
        let (bytes, mut spans) = batch();
        let marker = Span { a: Index(2), kind: RecordKind::Moved, count: 1, ..spans[0] };
        spans.insert(0, marker);
        let moved: Vec<_> = salvaged(&bytes, &spans, Some(TAG))
            .iter()
            .filter_map(|p| match p.what {
                PieceKind::Entry { moved, .. } => Some(moved),
                _ => None,
            })
            .collect();
        assert_eq!(moved, [true, true, false, false]);
    }
}
