//! Salvages the intact records of an invalid batch.
//!
//! The batch's spans list its contents. They come from its footer, or from the echo in the next batch's footer. The
//! span of a control record repeats that record in full. An entry is salvaged if a valid record with its partition,
//! index and generation is found. Otherwise the entry is corrupt, but its header is retained if that is intact. Records
//! are read only from known offsets: that of the batch's first record, and those that the spans point to. They are
//! never searched for, because a payload may contain bytes that look like a record.
//!
//! The salvaged items are in the order of the spans. A partition's log can be replayed in that order, because a span of
//! entries never extends across a truncation.

use crate::format::{BATCH_HEADER_BYTES, Span};
use std::collections::BTreeMap;
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Generation, Index, PartitionId, Position, RecordHeader, RecordKind, ReplicatedMs};

/// A range of corrupt entries: they are part of the log, but cannot be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LostEntries {
    /// First index.
    pub first: Index,
    /// Last index.
    pub last: Index,
    /// Their generation.
    pub generation: Generation,
    /// Whether their write is not known to have become durable, and so may have been incomplete.
    pub suspect: bool,
    /// The kind of a single entry that has [a span of its own](Span::kind), and otherwise `Data`. Among suspect
    /// entries, only a membership change is guaranteed to keep its kind.
    pub kind: RecordKind,
}

/// One salvaged item of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SalvagedItem {
    pub(crate) partition: PartitionId,
    pub(crate) content: SalvagedContent,
}

/// The content of a [`SalvagedItem`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SalvagedContent {
    /// A control record, rebuilt from its span.
    Control(RecordHeader),
    /// A control record with a payload, at `offset` in the batch: a snapshot point, or the `Created` record of a
    /// partition. If the payload is corrupt, `record` has none.
    ControlWithPayload { offset: usize, record: RecordHeader },
    /// An entry at `offset` in the batch. If `moved`, it is the newest copy of an entry that is already in the log.
    Entry { offset: usize, record: RecordHeader, moved: bool },
    /// Corrupt entries or, if `moved`, corrupt newer copies of entries. `kind` is the kind of their span. `headers` has
    /// the record headers that are still intact, in order, with their offsets in the batch.
    Corrupt {
        first: Index,
        last: Index,
        generation: Generation,
        moved: bool,
        kind: RecordKind,
        headers: Vec<(usize, RecordHeader)>,
    },
}

impl SalvagedContent {
    /// The payload of a control record, taken from the batch `bytes`. It is empty if it is corrupt, or if this is
    /// another kind of item.
    pub(crate) fn payload<'b>(&self, bytes: &'b [u8]) -> &'b [u8] {
        let SalvagedContent::ControlWithPayload { offset, record } = self else { return &[] };
        let from = offset + record.header_bytes();
        bytes.get(from..from + record.payload_len as usize).unwrap_or_default()
    }
}

/// Salvages the items of an invalid batch whose contents are known to be `spans`. If `cluster` is `None`, entries of
/// any cluster are accepted, which is for tools that do not know the cluster tag.
pub(crate) fn salvage_batch(bytes: &[u8], spans: &[Span], cluster: Option<u32>) -> Vec<SalvagedItem> {
    let found_headers = entry_headers(bytes, spans, cluster);
    let mut items: Vec<SalvagedItem> = Vec::new();
    // A `Moved` record announces that the next entries are copies of entries already in the log, and its index field
    // holds their number. This counts how many of those copies are still to come.
    let mut moved_remaining = 0;
    for (span_index, span) in spans.iter().enumerate() {
        let partition = span.partition;
        if !span.describes_entries() {
            if span.kind == RecordKind::Moved {
                moved_remaining = span.index.0;
            }
            let rebuilt_header = RecordHeader {
                index: span.index,
                generation: span.generation,
                timestamp: ReplicatedMs(if span.kind.reports_lost_entries() {
                    u64::from(span.count)
                } else {
                    0
                }),
                cluster: cluster.unwrap_or_default(),
                ..RecordHeader::new(span.kind, partition)
            };
            let content = if matches!(
                span.kind,
                RecordKind::SnapshotPoint | RecordKind::KnownSnapshotPoint | RecordKind::Created
            ) {
                let offset = span.offset as usize;
                let decoded = bytes.get(offset..).and_then(|rest| RecordHeader::decode_record(rest).ok());
                let matches_span = |header: &RecordHeader| {
                    (header.kind, header.partition, header.position())
                        == (span.kind, partition, rebuilt_header.position())
                        && cluster.is_none_or(|cluster_tag| header.cluster == cluster_tag)
                };
                let record = decoded.map(|(header, _)| header).filter(matches_span).unwrap_or(rebuilt_header);
                SalvagedContent::ControlWithPayload { offset, record }
            } else {
                SalvagedContent::Control(rebuilt_header)
            };
            items.push(SalvagedItem { partition, content });
            continue;
        }
        let kind = span.kind;
        for index in span.index.0..=span.last().0 {
            let index = Index(index);
            let generation = span.generation;
            let moved = moved_remaining > 0;
            moved_remaining -= u64::from(moved);
            let header = found_headers.get(&(span_index, index)).copied();
            let is_intact = |(offset, _): &(usize, RecordHeader)| {
                bytes.get(*offset..).is_some_and(|rest| RecordHeader::decode_record(rest).is_ok())
            };
            if let Some((offset, record)) = header.filter(is_intact) {
                items.push(SalvagedItem {
                    partition,
                    content: SalvagedContent::Entry { offset, record, moved },
                });
                continue;
            }
            // The entry is corrupt. Extend the previous corrupt range if the entry continues it, or else start a range.
            if let Some(SalvagedItem {
                partition: prev_partition,
                content:
                    SalvagedContent::Corrupt {
                        last,
                        generation: prev_generation,
                        moved: prev_moved,
                        kind: RecordKind::Data,
                        headers,
                        ..
                    },
            }) = items.last_mut()
                && (*prev_partition, *prev_generation, *prev_moved, kind)
                    == (partition, generation, moved, RecordKind::Data)
                && last.next() == index
            {
                *last = index;
                headers.extend(header);
            } else {
                let headers = Vec::from_iter(header);
                let content =
                    SalvagedContent::Corrupt { first: index, last: index, generation, moved, kind, headers };
                items.push(SalvagedItem { partition, content });
            }
        }
    }
    items
}

/// Finds the valid headers of the entries that the spans describe, with their offsets in the batch. The key is (index
/// of the span, index of the entry).
fn entry_headers(
    bytes: &[u8],
    spans: &[Span],
    cluster: Option<u32>,
) -> BTreeMap<(usize, Index), (usize, RecordHeader)> {
    let mut start_offsets: Vec<usize> = spans.iter().map(|span| span.offset as usize).collect();
    start_offsets.push(BATCH_HEADER_BYTES);
    start_offsets.sort_unstable();
    start_offsets.dedup();
    let mut headers = BTreeMap::new();
    let mut walked_end_offset = 0;
    for start in start_offsets {
        // Skip a start that an earlier walk has passed, because that walk found the same records.
        let mut offset = start.max(BATCH_HEADER_BYTES);
        if offset < walked_end_offset {
            continue;
        }
        while let Some(rest) = bytes.get(offset..).filter(|rest| rest.len() >= HEADER_BYTES)
            && let Ok(record) = RecordHeader::decode(rest)
        {
            let len = record.record_bytes();
            let Position { index, generation } = record.position();
            // A record belongs to the last span of its partition that starts at or before it, because an index can
            // occur again after a truncation.
            let is_candidate = |span: &&Span| {
                span.describes_entries()
                    && span.partition == record.partition
                    && span.offset as usize <= offset
            };
            let owning_span = spans
                .iter()
                .enumerate()
                .filter(|(_, span)| is_candidate(span))
                .max_by_key(|(_, span)| span.offset);
            if let Some((span_index, span)) = owning_span
                && record.kind.is_entry()
                && cluster.is_none_or(|cluster| record.cluster == cluster)
                && span.generation == generation
                && span.index <= index
                && index <= span.last()
            {
                headers.entry((span_index, index)).or_insert((offset, record));
            }
            offset += len;
            walked_end_offset = offset;
        }
    }
    headers
}

/// Builds the record that reports a range of corrupt entries in the next epoch. Its `index` is the first entry, and its
/// timestamp field holds the number of entries.
pub(crate) fn lost_entries_record(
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

/// The range of entries that a `Lost` record reports, or `None` if the range is invalid.
pub(crate) fn lost_entries_range(record: &RecordHeader) -> Option<(Index, Index)> {
    let last = record.index.0.checked_add(record.timestamp.0.checked_sub(1)?)?;
    Some((record.index, Index(last)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER_TAG: u32 = 9;

    fn record(partition: u64, index: u64, payload: &[u8]) -> Vec<u8> {
        let header = RecordHeader {
            index: Index(index),
            generation: Generation(2),
            prev_generation: Generation(2),
            cluster: CLUSTER_TAG,
            ..RecordHeader::new(RecordKind::Data, PartitionId(partition))
        };
        header.with_payload(payload)
    }

    fn span(partition: u64, first: u64, count: u32, offset: usize) -> Span {
        Span {
            partition: PartitionId(partition),
            generation: Generation(2),
            index: Index(first),
            count,
            offset: offset as u32,
            kind: RecordKind::Data,
        }
    }

    /// Entries 5..=7 of partition 1, interleaved with one entry of partition 2. Each has 128 bytes, starting at offset
    /// 128.
    fn batch() -> (Vec<u8>, Vec<Span>) {
        let mut bytes = vec![0; BATCH_HEADER_BYTES];
        for (partition, index) in [(1, 5), (2, 1), (1, 6), (1, 7)] {
            bytes.extend(record(partition, index, &[index as u8; 60]));
        }
        bytes.resize(4096, 0);
        (bytes, vec![span(1, 5, 3, 128), span(2, 1, 1, 256)])
    }

    /// The corrupt ranges that salvage reports, as (partition, first index, last index).
    fn corrupt_ranges(bytes: &[u8], spans: &[Span]) -> Vec<(u64, u64, u64)> {
        let corrupt_range = |item: &SalvagedItem| match item.content {
            SalvagedContent::Corrupt { first, last, .. } => Some((item.partition.0, first.0, last.0)),
            _ => None,
        };
        salvage_batch(bytes, spans, Some(CLUSTER_TAG)).iter().filter_map(corrupt_range).collect()
    }

    #[test]
    fn intact_entries_are_salvaged_in_span_order() {
        let (bytes, spans) = batch();
        let order: Vec<_> = salvage_batch(&bytes, &spans, Some(CLUSTER_TAG))
            .iter()
            .map(|item| match &item.content {
                SalvagedContent::Entry { offset, record, moved: false } => {
                    (*offset, record.partition.0, record.index.0)
                }
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(order, [(128, 1, 5), (384, 1, 6), (512, 1, 7), (256, 2, 1)]);
        assert_eq!(corrupt_ranges(&bytes, &spans), []);
    }

    #[test]
    fn corrupt_payload_loses_one_entry_and_corrupt_header_loses_until_next_span() {
        let (mut bytes, spans) = batch();
        bytes[384 + 70] ^= 1; // the payload of entry 6 of partition 1
        assert_eq!(corrupt_ranges(&bytes, &spans), [(1, 6, 6)]);
        bytes[128 + 9] ^= 1; // the header of entry 5 of partition 1
        assert_eq!(
            corrupt_ranges(&bytes, &spans),
            [(1, 5, 6)],
            "the walk resumes at the span of partition 2"
        );
        bytes[256 + 9] ^= 1; // the header of the entry of partition 2
        assert_eq!(corrupt_ranges(&bytes, &spans), [(1, 5, 7), (2, 1, 1)]);
    }

    #[test]
    fn record_embedded_in_payload_is_not_salvaged() {
        let embedded = record(1, 6, b"forged");
        let mut bytes = vec![0; BATCH_HEADER_BYTES];
        bytes.extend(record(1, 5, &embedded));
        bytes.extend(record(1, 6, b"true"));
        bytes.resize(4096, 0);
        bytes[128 + 5] ^= 1; // corrupt the header, so that the record's length is unknown
        assert_eq!(corrupt_ranges(&bytes, &[span(1, 5, 2, 128)]), [(1, 5, 6)]);
    }

    #[test]
    fn salvage_requires_matching_span_and_cluster() {
        let (bytes, mut spans) = batch();
        spans[0].count = 2;
        assert!(salvage_batch(&bytes, &spans, Some(CLUSTER_TAG)).len() == 3);
        spans[0].generation = Generation(3);
        assert_eq!(corrupt_ranges(&bytes, &spans), [(1, 5, 6)]);
        assert_eq!(salvage_batch(&bytes, &spans, Some(CLUSTER_TAG + 1)).len(), 2, "two corrupt ranges");
    }

    #[test]
    fn moved_marker_distinguishes_copies_from_new_entries() {
        let (bytes, mut spans) = batch();
        // The marker's index field says that the next two entries are copies.
        let marker = Span { index: Index(2), kind: RecordKind::Moved, count: 1, ..spans[0] };
        spans.insert(0, marker);
        let moved: Vec<_> = salvage_batch(&bytes, &spans, Some(CLUSTER_TAG))
            .iter()
            .filter_map(|item| match item.content {
                SalvagedContent::Entry { moved, .. } => Some(moved),
                _ => None,
            })
            .collect();
        assert_eq!(moved, [true, true, false, false]);
    }
}
