//! Tests of Produce and Fetch: record batches, idempotent producers and reads.

use crate::harness::*;
use std::io::Write;
use tidelog::{Batch, NodeId, Offset};
use tidelog_types::BatchHead;

fn gzip_batch(values: &[&str]) -> bytes::Bytes {
    let mut out = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    out.write_all(&encode_records(values)).unwrap();
    encode_batch(NO_PRODUCER, 1, values.len(), &out.finish().unwrap())
}

#[test]
fn kafka_and_native_readers_see_same_records_and_offsets() {
    let mut harness = Harness::new(1, 1, &[]);
    let log = harness.log();
    assert_eq!(harness.produce(1, gzip_batch(&["a", "b"])), Ok(0));
    harness.run(log.append(Batch::from_iter(["c", ""]))).unwrap();
    let expected_records = Vec::from_iter((0..).zip(["a", "b", "c", ""].map(String::from)));
    assert_eq!(fetched_records(harness.call(1, &fetch_request(1, 1000))).unwrap(), expected_records);
    assert_eq!(
        fetched_records(harness.call(1, &fetch_request(1, 1))).unwrap(),
        expected_records[..2],
        "only the first batch may exceed the limit"
    );
    let native = harness.run(log.read(Offset(1)..).all()).unwrap();
    assert!(native.iter().map(|it| &it.payload).eq(["b", "c", ""]));
    let kafka = native[0].kafka.as_ref().unwrap();
    assert!(kafka.headers().eq([(&b"h"[..], None)]) && kafka.key == Some("k".into()));
    for (timestamp, offset) in [(-2, 0), (-1, 4), (1001, 1), (1002, 2), (i64::MAX, -1)] {
        let request = list_offsets::Request {
            topics: single_partition(list_offsets::Partition { timestamp, ..Default::default() }),
            ..Default::default()
        };
        assert_eq!(harness.call(1, &request).topics[0].partitions[0].offset, offset);
    }
    harness.run(log.trim(Offset(1))).unwrap();
    for (offset, expected) in
        [(0, Err(Code::OFFSET_OUT_OF_RANGE)), (4, Ok(vec![])), (5, Err(Code::OFFSET_OUT_OF_RANGE))]
    {
        assert_eq!(fetched_records(harness.call(1, &fetch_request(offset, 1))), expected);
    }
}

#[test]
fn large_batches_replicate_and_native_read_pages_stay_bounded() {
    let mut harness = Harness::new(1, 3, &[]);
    let (leader, log, large) = (harness.leader(), harness.log(), "x".repeat(1 << 20));
    assert_eq!(harness.produce(leader, gzip_batch(&[&*large; 16])), Err(Code::MESSAGE_TOO_LARGE));
    for batch in vec![gzip_batch(&[&*large; 9]); 3] {
        harness.produce(leader, batch).unwrap();
    }
    let page = harness.run(log.read_page(.., Default::default())).unwrap();
    assert_eq!((page.records.len(), page.next.offset), (18, Offset(18)));
    assert_eq!(harness.produce(leader, batch(NO_PRODUCER, &vec![""; 70_000])), Ok(27));
}

#[test]
fn kafka_format_is_rejected_from_native_clients_and_state_machine_logs() {
    let mut harness = Harness::new(1, 1, &[]);
    let (log, valid) = (harness.log(), batch(NO_PRODUCER, &["a"]));
    assert!(
        harness
            .run(log.append(Batch::from_parts(
                BatchHead { format: BatchHead::KAFKA, count: 1 },
                valid.slice(21..)
            )))
            .is_err()
    );
    let mut request = produce_request(valid);
    request.topics[0].name = harness.call(1, &metadata_request("machine")).topics.remove(0).name;
    assert_eq!(produce_result(harness.call(1, &request)), Err(Code::POLICY_VIOLATION));
    for (attributes, count) in [(0, 1), (0, 3), (16, 2), (32, 2), (5, 2), (1, 2)] {
        assert_eq!(
            harness.produce(1, encode_batch(NO_PRODUCER, attributes, count, &encode_records(&["a", "b"]))),
            Err(Code::INVALID_RECORD)
        );
    }
}

#[test]
fn producer_sequence_and_epoch_checks_survive_failover() {
    let (mut harness, last_sequence, gap) =
        (Harness::new(1, 3, &[]), i32::MAX, Err(Code::OUT_OF_ORDER_SEQUENCE));
    for (epoch, sequence, expected) in [
        (0, last_sequence, Ok(0)),
        (0, 1, Ok(2)),
        (0, last_sequence, Ok(0)),
        (0, 4, gap),
        (0, 2, gap),
        (1, 0, Ok(4)),
        (0, 3, Err(Code::INVALID_PRODUCER_EPOCH)),
        (1, 0, Ok(4)),
    ] {
        let leader = harness.leader();
        assert_eq!(
            harness.produce(leader, batch((7, epoch, sequence), &["a", "b"])),
            expected,
            "{epoch} {sequence}"
        );
        harness.lose_power(leader);
        harness.wait(3 * SECOND);
        harness.start(leader);
        harness.wait(3 * SECOND);
    }
}

#[test]
fn rejected_first_batch_is_not_overtaken() {
    let mut harness = Harness::new(1, 3, &[]);
    let (next_leader, log) = (harness.leader() % 3 + 1, harness.log());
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
    let mut harness = Harness::new(1, 1, &[("replication.uncommitted_bytes", "4MiB")]);
    let (mut connection, large) = (harness.net.connect(1), "x".repeat(1500 << 10));
    for (first, producer) in [(0, -1), (4, 7), (8, 7)] {
        (first..).zip([&large, &large, &large, "small"]).for_each(|(sequence, value)| {
            connection.send(&produce_request(batch((producer, 0, sequence), &[value])))
        });
        for sequence in first..first + 4 {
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

#[test]
fn full_session_table_retains_producers_for_fifteen_minutes() {
    let mut harness = Harness::new(1, 1, &[]);
    let first_batch = |producer| batch((producer, 0, 0), &["a"]);
    (0..4096).for_each(|producer| assert_eq!(harness.produce(1, first_batch(producer)), Ok(producer)));
    (0..2).for_each(|_| harness.cluster.run_for(400 * SECOND));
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
    assert_eq!(
        fetched_records(harness.run(connection.call(&fetch_request(1, 1))).unwrap()),
        Err(Code::NOT_LEADER)
    );
}
