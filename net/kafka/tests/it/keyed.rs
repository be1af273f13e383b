//! Tests of keyed batches, which a client of the native protocol appends and the partition's leader validates.

use crate::harness::*;
use tidelog::{Batch, Error, Offset};
use tidelog_kafka::RecordTemplate;
use tidelog_protocol::kafka::KafkaBatch;
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::{AppendOptions, BatchHead, Fence, Sequence, SessionKey, SessionRef};

const APPEND_TIME: u8 = KafkaBatch::APPEND_TIME as u8;

fn template() -> RecordTemplate {
    RecordTemplate { key: Some("k".into()), headers: vec![("h".into(), "1".into())] }
}

/// Returns a batch that claims `count` records, without the 21 bytes that Tidelog does not store.
fn stored(count: u32, kafka_batch: bytes::Bytes) -> Batch {
    Batch::from_parts(BatchHead { format: BatchHead::KAFKA, count }, kafka_batch.slice(21..))
}

#[test]
fn keyed_batch_is_read_by_both_kinds_of_client() {
    let mut harness = Harness::new(1, 3, &[]);
    let log = harness.log();
    harness.run(log.append(template().batch(&[Some(b"a"), Some(b"b")]))).unwrap();
    let leader = harness.leader();
    let fetched = fetched_records(harness.call(leader, &fetch_request(0, 1 << 20)));
    assert_eq!(fetched, Ok(vec![(0, "a".into()), (1, "b".into())]));

    harness.run(log.append(template().batch(&[None]))).unwrap();
    let tombstone = harness.run(log.read(Offset(2)..).all()).unwrap().remove(0);
    let kafka = tombstone.kafka.unwrap();
    assert_eq!((kafka.key.as_deref(), kafka.value.as_deref()), (Some(&b"k"[..]), None));
    assert_eq!(Vec::from_iter(kafka.headers()), [(&b"h"[..], Some(&b"1"[..]))]);
    assert_eq!(kafka.timestamp_ms.cast_unsigned(), tombstone.timestamp.get());
}

#[test]
fn invalid_keyed_batch_is_never_stored() {
    let mut harness = Harness::new(1, 1, &[]);
    let log = harness.log();
    let records = encode_records(&["a", "b"]);
    let valid = stored(2, encode_batch(NO_PRODUCER, APPEND_TIME, 2, &records));
    let mut invalid = vec![
        stored(1, encode_batch(NO_PRODUCER, APPEND_TIME, 2, &records)),
        stored(1, encode_batch(NO_PRODUCER, APPEND_TIME, 1, &records)),
        stored(3, encode_batch(NO_PRODUCER, APPEND_TIME, 3, &records)),
        stored(0, encode_batch(NO_PRODUCER, APPEND_TIME, 0, &[])),
        stored(2, encode_batch((7, 0, 0), APPEND_TIME, 2, &records)),
        // This record fits into an entry, but not into the entry that compaction would write.
        template().batch(&[Some(&vec![0; PAYLOAD_BYTES_MAX - 80])]),
    ];
    // The batch has the producer's timestamps, claims to be compressed, is transactional, or is a control batch.
    for attributes in [0, APPEND_TIME | 1, APPEND_TIME | 16, APPEND_TIME | 32] {
        invalid.push(stored(2, encode_batch(NO_PRODUCER, attributes, 2, &records)));
    }
    let payload = valid.payload();
    invalid.extend((0..payload.len()).map(|length| Batch::from_parts(valid.head(), payload.slice(..length))));
    for (number, batch) in invalid.into_iter().enumerate() {
        let result = harness.run(log.append(batch));
        assert!(matches!(result, Err(Error::Rejected(_))), "batch {number}: {result:?}");
    }
    let session = harness.run(log.open_session(SessionKey(1))).unwrap();
    assert!(
        harness.run(log.append_once(SessionRef { session, sequence: Sequence(1) }, valid.clone())).is_err()
    );
    assert_eq!(harness.run(log.append(valid)).unwrap().offsets.start, Offset(0));
}

#[test]
fn keyed_batch_is_subject_to_the_rules_for_native_appends() {
    let mut harness = Harness::new(1, 1, &[]);
    let log = harness.log();
    let batch = |value: &str| template().batch(&[Some(value.as_bytes())]);
    let limit = tidelog::logs::LogChange::new().record_bytes_max(Some(100));
    harness.run(harness.net.cluster.alter_log(TOPIC, limit)).unwrap();
    assert!(harness.run(log.append(batch(&"x".repeat(100)))).is_err());
    // Nobody has acquired a writer with this token.
    let forged = AppendOptions::new().fence(Fence::writer(1 << 40));
    assert!(harness.run(log.append_with(forged, "x")).is_err());
    assert!(harness.run(log.append_with(forged, batch("x"))).is_err());
    harness.run(log.append(batch("x"))).unwrap();

    // The topic `machine` has a state machine.
    harness.call(1, &metadata_request("machine"));
    let machine = harness.run(harness.net.cluster.open_log("machine")).unwrap().partition(0);
    assert!(harness.run(machine.append(batch("x"))).unwrap_err().to_string().contains("state machine"));
}
