//! Tests of the payload of carried entries. Each builds the entries of a cycle, and reads them back.

use super::*;
use tidelog_types::record::records_in_buffers;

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
    StoredRecord { offset, appended_at, carried_since: None, is_native: false, is_compressed: false, view }
}

/// Returns the header and the payload of each entry of a cycle that covers the offsets from 2 up to `end`.
fn build(records: &[StoredRecord<'_>], end: u64) -> Vec<(RecordHeader, Bytes)> {
    let mut builder = SetBuilder::new(7, Offset(2));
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

#[cfg(feature = "compression")]
#[test]
fn compressed_records_stay_compressed() {
    let value = vec![b'x'; 10_000];
    let records = [StoredRecord { is_compressed: true, ..keyed(2, Some(&value)) }];
    assert_eq!(check_round_trip(&records, 3), [3]);
    assert!(build(&records, 3)[0].1.len() < 1000);
}

/// The batch is compressed, so it is much smaller than its records, which need an entry each.
#[cfg(feature = "compression")]
#[test]
fn large_batch_with_log_append_time_is_split_and_keeps_its_time() {
    let value = vec![b'x'; ENTRY_BYTES];
    let mut batch = OpenEntry::default();
    (0..3).for_each(|delta| batch.push(delta, &keyed(delta, Some(&value)), &mut Vec::new()));
    let (mut payload, batch_bytes) = batch.into_payload(3);
    payload.truncate(batch_bytes);
    payload[1] |= KafkaBatch::APPEND_TIME as u8;
    let header = RecordHeader {
        offset: Offset(2),
        timestamp: ReplicatedMs(7777),
        batch: BatchHead { format: BatchHead::KAFKA, count: 3 },
        ..RecordHeader::new(RecordKind::Data, tidelog_types::PartitionId(0))
    };
    let mut builder = SetBuilder::new(7, Offset(2));
    visit_entry(&header, &payload.into(), |record| builder.push(&record).unwrap()).unwrap();
    let entries = builder.take_entries();
    let mut records = Vec::new();
    for (header, chunk, payload) in records_in_buffers(&entries).map(Result::unwrap) {
        visit_entry(&header, &chunk.slice_ref(payload), |record| {
            assert!(record.view.value == Some(&value[..]) && record.view.headers == b"\x02h\x01");
            records.push((record.offset.0, record.view.timestamp_ms));
        })
        .unwrap();
    }
    assert_eq!((entries.len(), records), (3, vec![(2, 7777), (3, 7777), (4, 7777)]));
}

#[test]
fn record_out_of_order_and_truncated_payload_are_errors() {
    let mut builder = SetBuilder::new(7, Offset(2));
    assert_eq!([3, 3].map(|offset| builder.push(&keyed(offset, None))), [Ok(()), Err(Malformed)]);
    let (header, payload) = build(&[keyed(3, Some(b"value"))], 4).remove(0);
    for len in 0..payload.len() {
        assert!(visit_entry(&header, &payload.slice(..len), |_| {}).is_err(), "{len}");
    }
}
