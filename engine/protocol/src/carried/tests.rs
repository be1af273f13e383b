//! Tests of the payload of carried entries. Each builds the entries of a cycle, and reads them back.

use super::*;
use tidelog_types::record::records_in_buffers;
use tidelog_types::{Offsets, RecoveryEpoch};

static NO_BYTES: Bytes = Bytes::new();

fn keyed(offset: u64, value: Option<&[u8]>) -> StoredRecord<'_> {
    // The record has one header, `h`, whose value is null.
    let view = RecordView {
        timestamp_ms: 900 - offset.cast_signed(),
        key: Some(b"key"),
        value,
        headers: b"\x02h\x01",
        body: &NO_BYTES,
    };
    let (offset, appended_at) = (Offset(offset), ReplicatedMs(1000 + offset));
    StoredRecord { offset, appended_at, carried_since: None, is_native: false, codec: 0, view }
}

/// Compresses with snappy, whatever the codec.
fn compress(_: u16, records: &[u8]) -> Option<Vec<u8>> {
    #[cfg(feature = "compression")]
    return snap::raw::Encoder::new().compress_vec(records).ok();
    #[cfg(not(feature = "compression"))]
    panic!("no record is compressed, but these are to be: {records:?}");
}

/// Returns the builder of a cycle that covers the offsets from 2 up to `end`.
fn builder(end: u64) -> SetBuilder {
    SetBuilder::new(7, Offsets { start: Offset(2), end: Offset(end) }, RecoveryEpoch(0), compress)
}

/// Returns the header and the payload of each entry of a cycle that covers the offsets from 2 up to `end`.
fn build(records: &[StoredRecord<'_>], end: u64) -> Vec<(RecordHeader, Bytes)> {
    let mut builder = builder(end);
    records.iter().try_for_each(|record| builder.push(record)).unwrap();
    builder.finish(Offset(end), ReplicatedMs(0)).unwrap();
    let entries = builder.take_entries();
    let decoded = records_in_buffers(&entries).map(Result::unwrap);
    decoded.map(|(header, chunk, payload)| (header, chunk.slice_ref(payload))).collect()
}

/// Checks that the entries hold exactly `records`, and returns the offset after each entry.
fn check_round_trip(records: &[StoredRecord<'_>], end: u64) -> Vec<u64> {
    let mut expected = records.iter();
    let mut ends = Vec::new();
    for (header, payload) in build(records, end) {
        assert_eq!(header.covered_offsets().start.0, ends.last().copied().unwrap_or(2));
        ends.push(header.covered_offsets().end.0);
        visit_entry(&header, &payload, |actual| {
            let expected = expected.next().unwrap();
            let numbers = |record: &StoredRecord<'_>| {
                (
                    record.offset,
                    record.appended_at,
                    record.carried_since,
                    record.is_native,
                    record.view.timestamp_ms,
                )
            };
            assert_eq!(numbers(&actual), numbers(expected));
            let actual = actual.view;
            let expected = expected.view;
            assert!(
                actual.key == expected.key
                    && actual.value == expected.value
                    && actual.headers == expected.headers
            );
        })
        .unwrap();
    }
    assert!(expected.next().is_none());
    ends
}

#[test]
fn records_keep_their_offsets_times_and_content() {
    let payload = Bytes::from("native");
    let records = [
        keyed(3, Some(b"value")),
        StoredRecord::native(Offset(4), ReplicatedMs(1004), &payload),
        StoredRecord { carried_since: Some(ReplicatedMs(5000)), ..keyed(300, None) },
        keyed(301, Some(b"")),
    ];
    assert_eq!(check_round_trip(&records, 400), [400]);
}

#[test]
fn entries_cover_ranges_without_survivors() {
    assert_eq!(check_round_trip(&[], 9), [9]);
    let far = 2 * Carried::OFFSETS_MAX;
    let ends = check_round_trip(&[keyed(2, Some(b"a")), keyed(far, Some(b"b"))], far + 1);
    assert_eq!(ends, [Carried::OFFSETS_MAX + 2, far, far + 1]);
}

#[test]
fn entries_are_bounded_and_hold_the_largest_native_record() {
    let half = vec![1; ENTRY_BYTES / 2];
    let largest = Bytes::from(vec![2; PAYLOAD_BYTES_MAX]);
    let records = [
        keyed(2, Some(&half)),
        keyed(5, Some(&half)),
        StoredRecord::native(Offset(8), ReplicatedMs(2000), &largest),
    ];
    assert_eq!(check_round_trip(&records, 10), [3, 8, 9, 10]);
}

/// Regression: the offsets before and after a large record got entries without records, at which KafkaJS stopped.
#[test]
fn largest_kafka_record_shares_its_entry_with_the_gaps_around_it() {
    let value = vec![1; RECORD_BYTES_MAX - keyed(0, None).view.content_bytes()];
    let far = Carried::OFFSETS_MAX;
    let records = [keyed(4, Some(&value)), keyed(far, Some(&value))];
    assert_eq!(check_round_trip(&records, far + 3), [5, far + 3]);
}

#[test]
fn cycle_is_continued_from_its_last_entry() {
    let tombstone =
        |offset, since| StoredRecord { carried_since: Some(ReplicatedMs(since)), ..keyed(offset, None) };
    let mut first = builder(9);
    first.push(&tombstone(3, 5000)).unwrap();
    first.finish(Offset(5), ReplicatedMs(1004)).unwrap();
    let entries = first.take_entries();
    let last = records_in_buffers(&entries).flatten().last().unwrap().0.carried().unwrap();
    let mut second = SetBuilder::after(last, RecoveryEpoch(0), compress);
    assert_eq!(second.remaining(), Offsets::new(Offset(5), 4));
    second.push(&tombstone(6, 6000)).unwrap();
    second.finish(Offset(9), ReplicatedMs(1008)).unwrap();
    assert_eq!(second.cycle(), first.cycle());
    assert_eq!(second.cycle().oldest_tombstone, ReplicatedMs(5000));
}

#[cfg(feature = "compression")]
#[test]
fn records_of_a_compressed_batch_stay_together_in_their_codec() {
    let value = vec![b'x'; ENTRY_BYTES];
    let records = [2, 3, 4].map(|offset| StoredRecord { codec: 2, ..keyed(offset, Some(&value)) });
    assert_eq!(check_round_trip(&records, 5), [5]);
    let (_, payload) = &build(&records, 5)[0];
    assert!(payload[1] == 2 && payload.len() < ENTRY_BYTES / 4);
}

#[cfg(feature = "compression")]
#[test]
fn batch_that_no_longer_compresses_is_split() {
    let noise = (0..ENTRY_BYTES as u32 / 4)
        .flat_map(|number| tidelog_types::checksum(&number.to_le_bytes()).to_le_bytes());
    let value = Vec::from_iter(noise);
    let records = [2, 3, 4, 5, 6].map(|offset| StoredRecord { codec: 2, ..keyed(offset, Some(&value)) });
    assert_eq!(check_round_trip(&records, 9), [4, 5, 9]);
}

#[test]
fn batch_with_log_append_time_keeps_its_time() {
    let (header, payload) = build(&[keyed(2, Some(b"a")), keyed(3, Some(b"b"))], 4).remove(0);
    let mut payload = payload[..header.carried().unwrap().batch_bytes as usize].to_vec();
    payload[1] |= KafkaBatch::APPEND_TIME as u8;
    let header = RecordHeader {
        offset: Offset(2),
        timestamp: ReplicatedMs(7777),
        batch: BatchHead { format: BatchHead::KAFKA, count: 2 },
        ..RecordHeader::new(RecordKind::Data, tidelog_types::PartitionId(0))
    };
    let mut builder = builder(4);
    visit_entry(&header, &payload.into(), |record| builder.push(&record).unwrap()).unwrap();
    builder.finish(Offset(4), ReplicatedMs(7777)).unwrap();
    let entries = builder.take_entries();
    let mut records = Vec::new();
    for (header, chunk, payload) in records_in_buffers(&entries).map(Result::unwrap) {
        let note = |record: StoredRecord<'_>| records.push((record.offset.0, record.view.timestamp_ms));
        visit_entry(&header, &chunk.slice_ref(payload), note).unwrap();
    }
    assert_eq!(records, [(2, 7777), (3, 7777)]);
}

#[test]
fn record_out_of_order_and_truncated_payload_are_errors() {
    let mut builder = builder(9);
    assert_eq!(
        [3, 3, 9].map(|offset| builder.push(&keyed(offset, None))),
        [Ok(()), Err(Malformed), Err(Malformed)]
    );
    let (header, payload) = build(&[keyed(3, Some(b"value"))], 4).remove(0);
    for len in 0..payload.len() {
        assert!(visit_entry(&header, &payload.slice(..len), |_| {}).is_err(), "{len}");
    }
}
