//! Batches, producers and reads.

use crate::rig::*;
use std::io::Write;
use tidelog::{Batch, NodeId, Offset};
use tidelog_types::BatchHead;

fn gzip(values: &[&str]) -> bytes::Bytes {
    let mut out = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    out.write_all(&records(values)).unwrap();
    seal(NOBODY, 1, values.len(), &out.finish().unwrap())
}

#[test]
fn both_kinds_of_reader_see_both_kinds_of_record_at_the_same_offsets() {
    let mut rig = Rig::new(1, 1, &[]);
    let log = rig.log();
    assert_eq!(rig.produce(1, gzip(&["a", "b"])), Ok(0));
    rig.run(log.append(Batch::from_iter(["c", ""]))).unwrap();
    let all = Vec::from_iter((0..).zip(["a", "b", "c", ""].map(String::from)));
    assert_eq!(fetched(rig.call(1, &fetching(1, 1000))).unwrap(), all);
    assert_eq!(
        fetched(rig.call(1, &fetching(1, 1))).unwrap(),
        all[..2],
        "only the first batch exceeds the limit"
    );
    let native = rig.run(log.read(Offset(1)..).all()).unwrap();
    assert!(native.iter().map(|it| &it.payload).eq(["b", "c", ""]));
    let kafka = native[0].kafka.as_ref().unwrap();
    assert!(kafka.headers().eq([(&b"h"[..], None)]) && kafka.key == Some("k".into()));
    for (timestamp, offset) in [(-2, 0), (-1, 4), (1001, 1), (1002, 2), (i64::MAX, -1)] {
        let request = list_offsets::Request {
            topics: one(list_offsets::Partition { timestamp, ..Default::default() }),
            ..Default::default()
        };
        assert_eq!(rig.call(1, &request).topics[0].partitions[0].offset, offset);
    }
    rig.run(log.trim(Offset(1))).unwrap();
    for (offset, answer) in
        [(0, Err(Code::OFFSET_OUT_OF_RANGE)), (4, Ok(vec![])), (5, Err(Code::OFFSET_OUT_OF_RANGE))]
    {
        assert_eq!(fetched(rig.call(1, &fetching(offset, 1))), answer);
    }
}

#[test]
fn large_batches_are_replicated_and_a_native_page_of_them_is_bounded() {
    let mut rig = Rig::new(1, 3, &[]);
    let (leader, log, large) = (rig.leader(), rig.log(), "x".repeat(1 << 20));
    assert_eq!(rig.produce(leader, gzip(&[&*large; 16])), Err(Code::MESSAGE_TOO_LARGE));
    for batch in vec![gzip(&[&*large; 9]); 3] {
        rig.produce(leader, batch).unwrap();
    }
    let page = rig.run(log.read_page(.., Default::default())).unwrap();
    assert_eq!((page.records.len(), page.next.offset), (18, Offset(18)));
    assert_eq!(rig.produce(leader, batch(NOBODY, &vec![""; 70_000])), Ok(27));
}

#[test]
fn only_the_gateway_appends_its_format_and_no_state_machine_gets_it() {
    let mut rig = Rig::new(1, 1, &[]);
    let (log, sound) = (rig.log(), batch(NOBODY, &["a"]));
    assert!(
        rig.run(
            log.append(Batch::from_parts(
                BatchHead { format: BatchHead::KAFKA, count: 1 },
                sound.slice(21..)
            ))
        )
        .is_err()
    );
    let mut request = producing(sound);
    request.topics[0].name = rig.call(1, &metadata_of("machine")).topics.remove(0).name;
    assert_eq!(produced(rig.call(1, &request)), Err(Code::POLICY_VIOLATION));
    for (attributes, count) in [(0, 1), (0, 3), (16, 2), (32, 2), (5, 2), (1, 2)] {
        assert_eq!(
            rig.produce(1, seal(NOBODY, attributes, count, &records(&["a", "b"]))),
            Err(Code::INVALID_RECORD)
        );
    }
}

#[test]
fn the_next_leader_judges_a_producer_as_its_predecessor_would() {
    let (mut rig, last, gap) = (Rig::new(1, 3, &[]), i32::MAX, Err(Code::OUT_OF_ORDER_SEQUENCE));
    for (epoch, sequence, answer) in [
        (0, last, Ok(0)),
        (0, 1, Ok(2)),
        (0, last, Ok(0)),
        (0, 4, gap),
        (0, 2, gap),
        (1, 0, Ok(4)),
        (0, 3, Err(Code::INVALID_PRODUCER_EPOCH)),
        (1, 0, Ok(4)),
    ] {
        let leader = rig.leader();
        assert_eq!(
            rig.produce(leader, batch((7, epoch, sequence), &["a", "b"])),
            answer,
            "{epoch} {sequence}"
        );
        rig.cut_power(leader);
        rig.wait(3 * SECOND);
        rig.start(leader);
        rig.wait(3 * SECOND);
    }
}

#[test]
fn a_refused_first_batch_is_not_overtaken() {
    let mut rig = Rig::new(1, 3, &[]);
    let (next, log) = (rig.leader() % 3 + 1, rig.log());
    rig.wait(SECOND);
    assert_eq!(rig.produce(next, batch((7, 0, 0), &["a"])), Err(Code::NOT_LEADER));
    rig.run(log.transfer_leadership(Some(NodeId(next as u64)))).unwrap();
    assert_eq!(
        [1, 0, 1].map(|sequence| rig.produce(next, batch((7, 0, sequence), &["a"]))),
        [Err(Code::NOT_LEADER), Ok(0), Ok(1)]
    );
}

#[test]
fn a_small_batch_does_not_overtake_a_busy_one() {
    let mut rig = Rig::new(1, 1, &[("replication.uncommitted_bytes", "4MiB")]);
    let (mut connection, large) = (rig.net.connect(1), "x".repeat(1500 << 10));
    for (first, producer) in [(0, -1), (4, 7), (8, 7)] {
        (first..)
            .zip([&large, &large, &large, "small"])
            .for_each(|(at, value)| connection.send(&producing(batch((producer, 0, at), &[value]))));
        for at in first..first + 4 {
            assert_eq!(produced(rig.run(connection.receive::<produce::Request>()).unwrap()), Ok(at.into()));
        }
    }
}

#[test]
fn batches_without_answers_outlive_their_connection() {
    let mut rig = Rig::new(1, 1, &[]);
    let connection = rig.net.connect(1);
    (0..40).for_each(|_| connection.send(&produce::Request { acks: 0, ..producing(batch(NOBODY, &["a"])) }));
    drop(connection);
    rig.wait(SECOND);
    assert_eq!(fetched(rig.call(1, &fetching(0, 1 << 20))).unwrap().len(), 40);
}

#[test]
fn a_full_table_keeps_its_producers_for_fifteen_minutes() {
    let mut rig = Rig::new(1, 1, &[]);
    let first = |producer| batch((producer, 0, 0), &["a"]);
    (0..4096).for_each(|producer| assert_eq!(rig.produce(1, first(producer)), Ok(producer)));
    (0..2).for_each(|_| rig.cluster.run_for(400 * SECOND));
    assert_eq!(
        [4096, 0].map(|producer| rig.produce(1, first(producer))),
        [Err(Code::NOT_ENOUGH_REPLICAS), Ok(0)]
    );
    rig.cluster.run_for(100 * SECOND);
    assert_eq!(rig.produce(1, first(4096)), Ok(4096));
}

#[test]
fn a_leader_that_is_cut_off_calls_no_offset_out_of_range() {
    let mut rig = Rig::new(1, 3, &[]);
    let leader = rig.leader();
    let mut connection = rig.net.connect(leader);
    assert_eq!(fetched(rig.run(connection.call(&fetching(0, 1))).unwrap()), Ok(vec![]));
    rig.cluster.isolate(NodeId(leader as u64));
    assert_eq!(fetched(rig.run(connection.call(&fetching(1, 1))).unwrap()), Err(Code::NOT_LEADER));
}
