//! Tests of Produce and Fetch: record batches, idempotent producers and reads. A *native* client uses Tidelog's own API
//! on the same log as the Kafka clients.
//!
//! The harness is called as `Harness::new(seed, broker_count, settings)`, `produce(broker, batch)`, `call(broker,
//! request)`, `batch((producer_id, epoch, sequence), values)` and `fetch_request(offset, max_bytes)`.

use crate::harness::*;
use std::io::Write;
use tidelog::{Batch, NodeId, Offset};
use tidelog_protocol::kafka::KafkaBatch;
use tidelog_types::BatchHead;

fn gzip_batch(values: &[&str]) -> bytes::Bytes {
    let mut out = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    out.write_all(&encode_records(values)).unwrap();
    let gzip_attribute = 1;
    encode_batch(NO_PRODUCER, gzip_attribute, values.len(), &out.finish().unwrap())
}

#[test]
fn kafka_and_native_readers_see_same_records_and_offsets() {
    let mut harness = Harness::new(1, 1, &[]);
    let log = harness.log();
    assert_eq!(harness.produce(1, gzip_batch(&["a", "b"])), Ok(0));
    harness.run(log.append(Batch::from_iter(["c", ""]))).unwrap();
    let expected_records = Vec::from_iter((0..).zip(["a", "b", "c", ""].map(String::from)));
    // A fetch returns whole batches, so a fetch from offset 1 also returns offset 0.
    assert_eq!(fetched_records(harness.call(1, &fetch_request(1, 1000))).unwrap(), expected_records);
    assert_eq!(
        fetched_records(harness.call(1, &fetch_request(1, 1))).unwrap(),
        expected_records[..2],
        "only the first batch may exceed the limit"
    );
    let native_records = harness.run(log.read(Offset(1)..).all()).unwrap();
    assert!(native_records.iter().map(|it| &it.payload).eq(["b", "c", ""]));
    let kafka_fields = native_records[0].kafka.as_ref().unwrap();
    assert!(kafka_fields.headers().eq([(&b"h"[..], None)]) && kafka_fields.key == Some("k".into()));
    // The timestamps -2 and -1 request the earliest and the latest offset. The Kafka records have the timestamps 1000
    // and 1001, and the native records have later ones. The offset -1 means that no record is that recent.
    for (timestamp, offset) in [(-2, 0), (-1, 4), (1001, 1), (1002, 2), (i64::MAX, -1)] {
        let request = list_offsets::Request {
            topics: single_partition(list_offsets::Partition { timestamp, ..Default::default() }),
            ..Default::default()
        };
        assert_eq!(harness.call(1, &request).topics[0].partitions[0].offset, offset);
    }
    harness.run(log.trim(Offset(1))).unwrap();
    // After the trim, the log has the offsets 1 to 3. A fetch at its end is valid, and returns nothing.
    for (offset, expected) in
        [(0, Err(Code::OFFSET_OUT_OF_RANGE)), (4, Ok(vec![])), (5, Err(Code::OFFSET_OUT_OF_RANGE))]
    {
        assert_eq!(fetched_records(harness.call(1, &fetch_request(offset, 1))), expected);
    }
}

#[test]
fn large_batches_replicate_and_native_read_pages_stay_bounded() {
    let mut harness = Harness::new(1, 3, &[]);
    let leader = harness.leader();
    let log = harness.log();
    let large_value = "x".repeat(1 << 20);
    // A batch may have at most 16 MiB after decompression.
    assert_eq!(harness.produce(leader, gzip_batch(&[&*large_value; 16])), Err(Code::MESSAGE_TOO_LARGE));
    for batch in vec![gzip_batch(&[&*large_value; 9]); 3] {
        harness.produce(leader, batch).unwrap();
    }
    // The three batches are small when compressed, but a page ends after two of them.
    let page = harness.run(log.read_page(.., Default::default())).unwrap();
    assert_eq!((page.records.len(), page.next.offset), (18, Offset(18)));
    // A batch with very many records is accepted as well.
    assert_eq!(harness.produce(leader, batch(NO_PRODUCER, &vec![""; 70_000])), Ok(27));
}

#[test]
fn producer_batch_is_rejected_from_native_clients_and_state_machine_logs() {
    let mut harness = Harness::new(1, 1, &[]);
    let log = harness.log();
    let valid_batch = batch(NO_PRODUCER, &["a"]);
    // A native client appends a Kafka batch as it is stored, without the 21 bytes up to and including the CRC.
    assert!(
        harness
            .run(log.append(Batch::from_parts(
                BatchHead { format: BatchHead::KAFKA, count: 1 },
                valid_batch.slice(21..)
            )))
            .is_err()
    );
    // The topic `machine` has a state machine.
    let mut request = produce_request(valid_batch);
    request.topics[0].name = harness.call(1, &metadata_request("machine")).topics.remove(0).name.unwrap();
    assert_eq!(produce_result(harness.call(1, &request)), Err(Code::POLICY_VIOLATION));
    // Each batch has two uncompressed records, and is invalid: its count is too low or too high, it is transactional
    // (16) or a control batch (32), its codec is unknown (5), or it claims to be compressed with gzip (1).
    for (attributes, count) in [(0, 1), (0, 3), (16, 2), (32, 2), (5, 2), (1, 2)] {
        assert_eq!(
            harness.produce(1, encode_batch(NO_PRODUCER, attributes, count, &encode_records(&["a", "b"]))),
            Err(Code::INVALID_RECORD)
        );
    }
}

#[test]
fn producer_sequence_and_epoch_checks_survive_failover() {
    let mut harness = Harness::new(1, 3, &[]);
    let max_sequence = i32::MAX;
    let out_of_order = Err(Code::OUT_OF_ORDER_SEQUENCE);
    // Each batch has two records, and the leader loses power after each batch.
    for (epoch, sequence, expected) in [
        (0, max_sequence, Ok(0)),
        // The sequence number has wrapped around within the first batch.
        (0, 1, Ok(2)),
        // A retry returns the original offset.
        (0, max_sequence, Ok(0)),
        // The next sequence number is 3, so 4 leaves a gap, and 2 overlaps the previous batch.
        (0, 4, out_of_order),
        (0, 2, out_of_order),
        // A new epoch starts at sequence number 0, and fences the old epoch.
        (1, 0, Ok(4)),
        (0, 3, Err(Code::INVALID_PRODUCER_EPOCH)),
        (1, 0, Ok(4)),
    ] {
        let leader = harness.leader();
        assert_eq!(
            harness.produce(leader, batch((7, epoch, sequence), &["a", "b"])),
            expected,
            "epoch {epoch}, sequence {sequence}"
        );
        harness.lose_power(leader);
        harness.wait(3 * SECOND);
        harness.start(leader);
        harness.wait(3 * SECOND);
    }
}

#[test]
fn new_epoch_of_known_producer_starts_at_sequence_0() {
    let mut harness = Harness::new(1, 3, &[]);
    let leader = harness.leader();
    let out_of_order = Err(Code::OUT_OF_ORDER_SEQUENCE);
    assert_eq!(
        [(7, 0, 0), (7, 1, 1)].map(|fields| harness.produce(leader, batch(fields, &["a"]))),
        [Ok(0), out_of_order]
    );
    harness.lose_power(leader);
    harness.wait(5 * SECOND);
    // Producer 8 is unknown, as it would be after a long pause, so it may continue with any number.
    let leader = harness.leader();
    assert_eq!(
        [(7, 1, 1), (7, 1, 0), (7, 1, 1), (8, 1, 5)]
            .map(|fields| harness.produce(leader, batch(fields, &["a"]))),
        [out_of_order, Ok(1), Ok(2), Ok(3)]
    );
}

/// The gateways' wall clocks are unrelated to the nodes' replicated time, and the leader's host is stepped by an hour.
#[test]
fn log_append_time_is_replicated_time_for_producers_consumers_and_lookups() {
    let mut harness = Harness::new(1, 3, &[]);
    let value = Some("LogAppendTime".into());
    let changes = vec![incremental_alter_configs::Change {
        name: "message.timestamp.type".into(),
        operation: 0,
        value,
    }];
    let resources = vec![incremental_alter_configs::Resource { kind: 2, name: TOPIC.into(), changes }];
    let leader = harness.leader();
    let log = harness.log();
    harness.call(leader, &incremental_alter_configs::Request { resources, validate_only: false });
    let produce = |harness: &mut Harness, sequence| {
        harness.wait(SECOND);
        let leader = harness.leader();
        harness.call(leader, &produce_request(batch((7, 0, sequence), &["a"]))).topics[0].partitions[0]
            .append_time_ms
    };
    let first_ms = produce(&mut harness, 0);
    harness.cluster.world().jump_wall_clock(leader as u64, 3_600_000);
    let times = [first_ms, produce(&mut harness, 1)];
    // A retry gets the time of its first attempt, also from another leader.
    harness.lose_power(leader);
    harness.wait(5 * SECOND);
    assert_eq!([0, 1].map(|sequence| produce(&mut harness, sequence)), times);
    let leader = harness.leader();
    let native_records = harness.run(log.read(..).all()).unwrap();
    for (offset, timestamp) in (0..).zip(times) {
        let record = &native_records[offset as usize];
        assert_eq!([record.timestamp.0 as i64, record.kafka.as_ref().unwrap().timestamp_ms], [timestamp; 2]);
        let response = harness.call(leader, &fetch_request(offset, 1));
        let fetched_batch = KafkaBatch::parse(response.topics[0].partitions[0].records.slice(21..)).unwrap();
        fetched_batch.visit(|_, record| assert_eq!(record.timestamp_ms, timestamp)).unwrap();
        // This also checks the batch's CRC.
        assert_eq!(fetched_records(response), Ok(vec![(offset, "a".into())]));
        let topics = single_partition(list_offsets::Partition { timestamp, ..Default::default() });
        let response = harness.call(leader, &list_offsets::Request { topics, ..Default::default() });
        let found = &response.topics[0].partitions[0];
        assert_eq!((found.offset, found.timestamp), (offset, timestamp));
    }
}

/// A broker rejects a producer's batch 0 and then becomes the leader. It must not accept batch 1 before batch 0 is
/// resent, because batch 0 could then never be appended (KAFKA-15591).
#[test]
fn rejected_first_batch_is_not_overtaken() {
    let mut harness = Harness::new(1, 3, &[]);
    let next_leader = harness.leader() % 3 + 1;
    let log = harness.log();
    harness.wait(SECOND);
    assert_eq!(harness.produce(next_leader, batch((7, 0, 0), &["a"])), Err(Code::NOT_LEADER));
    harness.run(log.transfer_leadership(Some(NodeId(next_leader as u64)))).unwrap();
    assert_eq!(
        [1, 0, 1].map(|sequence| harness.produce(next_leader, batch((7, 0, sequence), &["a"]))),
        [Err(Code::NOT_LEADER), Ok(0), Ok(1)]
    );
}

#[test]
fn small_batch_does_not_overtake_backpressured_batch() {
    let mut harness = Harness::new(1, 1, &[("test_hooks", "replication.uncommitted_bytes=4MiB")]);
    let mut connection = harness.net.connect(1);
    let large_value = "x".repeat(1500 << 10);
    // Three large batches exceed the limit on uncommitted bytes, so one must wait while the small batch would still
    // fit. The producer ID -1 is non-idempotent. The sequence numbers are chosen to equal the expected offsets.
    for (first_sequence, producer) in [(0, -1), (4, 7), (8, 7)] {
        (first_sequence..).zip([&large_value, &large_value, &large_value, "small"]).for_each(
            |(sequence, value)| connection.send(&produce_request(batch((producer, 0, sequence), &[value]))),
        );
        for sequence in first_sequence..first_sequence + 4 {
            assert_eq!(
                produce_result(harness.run(connection.receive::<produce::Request>()).unwrap()),
                Ok(sequence.into())
            );
        }
    }
}

#[test]
fn acks_0_batches_are_stored_after_connection_closes() {
    let mut harness = Harness::new(1, 1, &[]);
    let connection = harness.net.connect(1);
    (0..40).for_each(|_| {
        connection.send(&produce::Request { acks: 0, ..produce_request(batch(NO_PRODUCER, &["a"])) })
    });
    drop(connection);
    harness.wait(SECOND);
    assert_eq!(fetched_records(harness.call(1, &fetch_request(0, 1 << 20))).unwrap().len(), 40);
}

/// A partition deduplicates batches with one session for each idempotent producer, and has room for 4,096 sessions. A
/// session may be dropped only after 15 minutes (900 seconds) without a batch.
#[test]
fn full_session_table_retains_producers_for_fifteen_minutes() {
    let mut harness = Harness::new(1, 1, &[]);
    let first_batch = |producer| batch((producer, 0, 0), &["a"]);
    (0..4096).for_each(|producer| assert_eq!(harness.produce(1, first_batch(producer)), Ok(producer)));
    (0..2).for_each(|_| harness.cluster.run_for(400 * SECOND));
    // After 800 seconds, a new producer is still rejected, and a retry of the oldest producer is still deduplicated.
    assert_eq!(
        [4096, 0].map(|producer| harness.produce(1, first_batch(producer))),
        [Err(Code::NOT_ENOUGH_REPLICAS), Ok(0)]
    );
    harness.cluster.run_for(100 * SECOND);
    assert_eq!(harness.produce(1, first_batch(4096)), Ok(4096));
}

#[test]
fn isolated_leader_never_reports_offset_out_of_range() {
    let mut harness = Harness::new(1, 3, &[]);
    let leader = harness.leader();
    let mut connection = harness.net.connect(leader);
    assert_eq!(fetched_records(harness.run(connection.call(&fetch_request(0, 1))).unwrap()), Ok(vec![]));
    harness.cluster.isolate(NodeId(leader as u64));
    // Offset 1 is past the end of this broker's log, but a new leader may have appended records in the meantime.
    assert_eq!(
        fetched_records(harness.run(connection.call(&fetch_request(1, 1))).unwrap()),
        Err(Code::NOT_LEADER)
    );
}
