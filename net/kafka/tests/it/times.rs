//! Tests of ListOffsets, and above all of lookups by time.

use crate::harness::*;
use crate::random::Random;
use bytes::{Buf, Bytes};
use futures_util::StreamExt;
use tidelog::{NodeId, Offset};
use tidelog_kafka::wire::Decoder;

const MAX_TIMESTAMP: i64 = -3;
const NOT_FOUND: (i64, i64) = (-1, -1);
const MIB: u64 = 1 << 20;

/// Returns a batch whose records have these timestamps, their index as the key, and values of `value_bytes`. Its header
/// claims that the highest timestamp is 1000, which a broker must not believe.
fn timed_batch(timestamps: &[i64], value_bytes: usize) -> Bytes {
    let varint = |number: i64| {
        let zigzag = (number << 1 ^ number >> 63).cast_unsigned();
        let parts = std::iter::successors(Some(zigzag), |rest| (*rest > 127).then_some(rest >> 7));
        Vec::from_iter(parts.map(|rest| rest.min(rest & 127 | 128) as u8))
    };
    let records = (0..).zip(timestamps).flat_map(|(index, timestamp)| {
        // The attributes, the timestamp delta, the offset delta, a key of one byte, the value, and no headers.
        let fields = [0, timestamp - 1000, index, 1, index, value_bytes as i64].map(varint).concat();
        let record = [fields, vec![0; value_bytes + 1]].concat();
        [varint(record.len() as i64), record]
    });
    encode_batch(NO_PRODUCER, 0, timestamps.len(), &Vec::from_iter(records).concat())
}

fn request(timestamp: i64) -> list_offsets::Request {
    let topics =
        single_partition(list_offsets::Partition { timestamp, max_offsets: 9, ..Default::default() });
    list_offsets::Request { topics, ..Default::default() }
}

/// Returns the offset and the timestamp in a response.
fn found(response: &list_offsets::Response) -> Result<(i64, i64), Code> {
    let partition = &response.topics[0].partitions[0];
    to_result(partition.code, (partition.offset, partition.timestamp))
}

/// Repeats the lookup if the leadership moves meanwhile.
fn look_up_at_leader(harness: &mut Harness, timestamp: i64) -> Result<(i64, i64), Code> {
    let mut attempts = (0..10).map(|_| {
        let leader = harness.leader();
        found(&harness.call(leader, &request(timestamp)))
    });
    attempts.find(|result| *result != Err(Code::NOT_LEADER)).expect("the partition has a leader")
}

#[test]
fn lookups_by_time_are_exact_after_trims_failovers_and_restarts() {
    let mut harness = Harness::new(1, 3, &[]);
    let mut random = Random::new(1);
    let log = harness.log();
    let mut timestamps = Vec::new();
    let mut start = 0;
    for round in 0..4 {
        let leader = harness.leader();
        for _ in 0..3 {
            // The timestamps are unordered, and repeat. The first record is from the far future, until it is trimmed.
            let mut batch = [(); 4].map(|()| random.below(20) as i64 - 1);
            batch[0] = if timestamps.is_empty() { i64::MAX } else { batch[0] };
            assert_eq!(harness.produce(leader, timed_batch(&batch, 1)), Ok(timestamps.len() as i64));
            timestamps.extend(batch);
        }
        if round == 3 {
            let offset = harness.run(log.append("native")).unwrap().offsets.start;
            timestamps.push(harness.run(log.read(offset..).all()).unwrap()[0].timestamp.0.cast_signed());
        }
        let check = |harness: &mut Harness, start: usize| {
            let records = || (0..).zip(timestamps.iter().copied()).skip(start);
            for timestamp in (0..=20).chain([i64::MAX, MAX_TIMESTAMP]) {
                let highest = records().map(|record| record.1).max().unwrap();
                let min_ms = if timestamp == MAX_TIMESTAMP { highest } else { timestamp };
                let expected = records().find(|record| record.1 >= min_ms).unwrap_or(NOT_FOUND);
                assert_eq!(
                    look_up_at_leader(harness, timestamp),
                    Ok(expected),
                    "round {round}, timestamp {timestamp}"
                );
            }
        };
        check(&mut harness, start);
        // The new start is inside a batch.
        start = 5 + 4 * round;
        harness.run(log.trim(Offset(start as u64))).unwrap();
        check(&mut harness, start);
        harness.lose_power(leader);
        harness.wait(3 * SECOND);
        harness.start(leader);
        harness.wait(3 * SECOND);
        check(&mut harness, start);
    }
}

#[test]
fn lookups_by_time_find_only_the_survivors_of_compaction() {
    let mut harness = crate::compaction::start(1);
    let produce = |harness: &mut Harness, timestamps: &[i64]| {
        let leader = harness.leader();
        harness.produce(leader, timed_batch(timestamps, 1)).unwrap();
    };
    let look_up_all =
        |harness: &mut Harness| [MAX_TIMESTAMP, 0, 25, 31].map(|it| look_up_at_leader(harness, it).unwrap());
    produce(&mut harness, &[900, 10, 20, 30]);
    assert_eq!(look_up_all(&mut harness), [(0, 900); 4]);
    // These records replace the first two, whose timestamps are still in the index of the leader's WAL.
    produce(&mut harness, &[5, 15]);
    harness.wait(14 * SECOND);
    assert_eq!(look_up_all(&mut harness), [(3, 30), (2, 20), (3, 30), NOT_FOUND]);
    // Another node leads next, and the log has a record after the compacted ones.
    let leader = harness.leader();
    harness.lose_power(leader);
    harness.wait(5 * SECOND);
    produce(&mut harness, &[40]);
    assert_eq!(look_up_all(&mut harness), [(6, 40), (2, 20), (3, 30), (6, 40)]);
}

/// The log has 24 MiB, of which a node caches the last 8 MiB.
#[test]
fn lookup_reads_little_after_restart_and_on_node_that_has_never_led() {
    let mut harness = Harness::new(1, 3, &[("wal.cache", "8MiB"), ("scrub.rate", "0B")]);
    // Record n has the timestamp 10 n, except that record 29 has the highest one.
    for offset in 0..48 {
        let timestamp = if offset == 29 { 5000 } else { 10 * offset };
        let leader = harness.leader();
        assert_eq!(harness.produce(leader, timed_batch(&[timestamp], 512 << 10)), Ok(offset));
    }
    for _ in 0..3 {
        let leader = harness.leader();
        let node = harness.cluster.config_and_handles(NodeId(leader as u64)).1.clone();
        for (timestamp, expected) in [(275, (28, 280)), (MAX_TIMESTAMP, (29, 5000)), (5001, NOT_FOUND)] {
            let bytes_before = node.metrics().read_bytes;
            assert_eq!(found(&harness.call(leader, &request(timestamp))), Ok(expected));
            harness.wait(SECOND);
            let bytes = node.metrics().read_bytes - bytes_before;
            assert!(bytes < 2 * MIB, "the lookup of {timestamp} has read {bytes} bytes");
        }
        (1..=3).for_each(|node| harness.lose_power(node));
        (1..=3).filter(|node| *node != leader).for_each(|node| harness.start(node));
        harness.leader();
        harness.start(leader);
        harness.wait(3 * SECOND);
    }
}

#[test]
fn special_timestamps_need_their_version_and_version_0_lists_offsets() {
    let mut harness = Harness::new(1, 1, &[]);
    let call = |harness: &mut Harness, request: &list_offsets::Request, version| {
        let Connection { requests, mut responses } = harness.net.connect(1);
        requests.unbounded_send(encode_request(request, version).into()).unwrap();
        let mut frame = harness.run(responses.next()).unwrap();
        // Skip the length and the correlation ID.
        frame.advance(8);
        Decoder::new(frame).body::<list_offsets::Response>(&list_offsets::Request::API, version).unwrap()
    };
    let log = harness.log();
    assert_eq!(found(&call(&mut harness, &request(MAX_TIMESTAMP), 7)), Ok(NOT_FOUND));
    assert_eq!(harness.produce(1, timed_batch(&[10, 20, 40, 40], 1)), Ok(0));
    harness.run(log.trim(Offset(1))).unwrap();
    // -4 is the earliest local offset, and -5 and -6 are offsets in tiered storage.
    for (timestamp, version, expected) in
        [(MAX_TIMESTAMP, 7, (2, 40)), (-4, 8, (1, -1)), (-5, 9, NOT_FOUND), (-6, 11, NOT_FOUND)]
    {
        let results =
            [version - 1, version].map(|version| found(&call(&mut harness, &request(timestamp), version)));
        assert_eq!(results, [Err(Code::UNSUPPORTED_VERSION), Ok(expected)]);
    }
    for (timestamp, expected) in [(-1, &[4, 1][..]), (-2, &[1]), (30, &[2, 1]), (41, &[4, 1])] {
        assert_eq!(call(&mut harness, &request(timestamp), 0).topics[0].partitions[0].offsets, expected);
    }
    let mut latest = request(-1);
    latest.topics[0].partitions[0].max_offsets = 1;
    assert_eq!(call(&mut harness, &latest, 0).topics[0].partitions[0].offsets, [4]);
    // A partition that is named twice gets no offset.
    latest.topics[0].partitions.extend_from_within(..);
    let response = call(&mut harness, &latest, 1);
    assert!(response.topics[0].partitions.iter().map(|it| it.code).eq([Code::INVALID_REQUEST; 2]));
}
