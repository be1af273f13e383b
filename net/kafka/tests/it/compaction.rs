//! Tests of compaction by key. They compare what Kafka consumers and native readers get with what was produced.

mod sizes;

use crate::harness::*;
use bytes::{Buf, Bytes};
use futures_util::TryStreamExt;
use std::collections::BTreeMap;
use std::io::Write;
use tidelog::reads::Target;
use tidelog::{NodeId, Offset};

/// A record's key and value.
type KeyValue = (Option<Bytes>, Option<Bytes>);
/// Records by their offsets.
type Records = BTreeMap<u64, KeyValue>;

/// Returns a cluster of three brokers whose topic is compacted as soon as it has records that are a second old.
pub(crate) fn start(seed: u64) -> Harness {
    let mut harness =
        Harness::new(seed, 3, &[("test_hooks", "kafka.compaction_rate=1MiB"), ("kafka.memory", "16MiB")]);
    enable_compaction(&mut harness);
    harness
}

fn enable_compaction(harness: &mut Harness) {
    let configs = [
        ("cleanup.policy", "compact"),
        ("segment.ms", "1000"),
        ("min.cleanable.dirty.ratio", "0"),
        ("delete.retention.ms", "16000"),
    ];
    // Operation 0 sets a value, and resource type 2 is a topic.
    let changes = configs.map(|(name, value)| incremental_alter_configs::Change {
        name: name.into(),
        operation: 0,
        value: Some(value.into()),
    });
    let resources =
        vec![incremental_alter_configs::Resource { kind: 2, name: TOPIC.into(), changes: changes.into() }];
    let response = harness.call(1, &incremental_alter_configs::Request { resources, validate_only: false });
    assert_eq!(response.resources[0].code, Code::NONE);
}

/// Encodes a zigzag varint.
fn varint(number: i64) -> Vec<u8> {
    let parts =
        std::iter::successors(Some(number << 1 ^ number >> 63), |rest| (*rest > 127).then_some(rest >> 7));
    parts.map(|rest| rest.min(rest & 127 | 128) as u8).collect()
}

fn nullable(bytes: Option<&[u8]>) -> Vec<u8> {
    [&varint(bytes.map_or(-1, |bytes| bytes.len() as i64))[..], bytes.unwrap_or_default()].concat()
}

fn take_varint(input: &mut Bytes) -> i64 {
    let encoded = input.split_to(1 + input.iter().position(|byte| *byte < 128).unwrap());
    let number = encoded.iter().rfold(0, |number, byte| number << 7 | i64::from(byte & 127));
    number >> 1 ^ -(number & 1)
}

fn take_nullable(input: &mut Bytes) -> Option<Bytes> {
    usize::try_from(take_varint(input)).ok().map(|len| input.split_to(len))
}

/// Compresses with the codec that has this code in Kafka.
fn compress(codec: u8, records: &[u8]) -> Vec<u8> {
    match codec {
        0 => records.into(),
        1 => {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(records).and_then(|()| encoder.finish()).unwrap()
        }
        2 => snap::raw::Encoder::new().compress_vec(records).unwrap(),
        3 => {
            let mut encoder = lz4_flex::frame::FrameEncoder::new(Vec::new());
            encoder.write_all(records).unwrap();
            encoder.finish().unwrap()
        }
        _ => zstd::bulk::compress(records, 3).unwrap(),
    }
}

fn encode_records(records: &[KeyValue]) -> Vec<u8> {
    let encoded = (0..).zip(records).map(|(index, (key, value))| {
        // The attributes and the timestamp delta come first, and the number of headers last.
        let fields =
            [vec![0, 0], varint(index), nullable(key.as_deref()), nullable(value.as_deref()), vec![0]];
        nullable(Some(&fields.concat()))
    });
    Vec::from_iter(encoded).concat()
}

fn keyed_batch(codec: u8, records: &[KeyValue]) -> Bytes {
    encode_batch(NO_PRODUCER, codec, records.len(), &compress(codec, &encode_records(records)))
}

fn with_value(keys: impl Iterator<Item = u32>, value: Option<&Bytes>) -> Vec<KeyValue> {
    keys.map(|key| (Some(Bytes::from(key.to_string())), value.cloned())).collect()
}

/// Produces one batch, and adds it to `produced`. A value is `value_bytes` long, and 0 makes a tombstone.
fn produce(
    harness: &mut Harness,
    produced: &mut Records,
    keys: impl Iterator<Item = u32>,
    value_bytes: usize,
) {
    let mut value = produced.len().to_string().into_bytes();
    value.resize(value_bytes.max(value.len()), b' ');
    produce_records(harness, produced, 0, with_value(keys, (value_bytes > 0).then(|| value.into()).as_ref()));
}

fn produce_records(harness: &mut Harness, produced: &mut Records, codec: u8, records: Vec<KeyValue>) {
    let batch = keyed_batch(codec, &records);
    let first_offset = (0..100).find_map(|_| {
        let leader = harness.leader();
        harness.produce(leader, batch.clone()).ok()
    });
    produced.extend((first_offset.unwrap() as u64..).zip(records));
}

/// Fetches from `position`, and returns the codec, the next offset and the number of records of each batch.
fn fetch_batches(harness: &mut Harness, position: i64) -> Vec<(u8, i64, u32)> {
    let leader = harness.leader();
    let response =
        harness.call(leader, &fetch::Request { max_wait_ms: 0, ..fetch_request(position, 1 << 20) });
    let mut batches = response.topics[0].partitions[0].records.clone();
    let next_batch = || {
        let (base_offset, length) = (batches.try_get_i64().ok()?, batches.get_u32());
        // Skip the partition leader epoch, the magic and the CRC.
        let batch = batches.split_to(length as usize).slice(9..);
        Some((
            batch[1] & 7,
            base_offset + i64::from(batch.slice(2..).get_i32()) + 1,
            batch.slice(36..).get_u32(),
        ))
    };
    std::iter::from_fn(next_batch).collect()
}

/// Fetches the whole topic, and decodes it as a Kafka consumer does, without any code of the gateway.
fn consume(harness: &mut Harness) -> Records {
    let leader = harness.leader();
    let mut position = 0;
    let mut records = Records::new();
    loop {
        let response = harness.call(leader, &fetch_request(position, 1 << 20));
        let fetch::PartitionData { code, records: mut batches, .. } =
            response.topics[0].partitions[0].clone();
        assert_eq!(code, Code::NONE);
        if batches.is_empty() {
            return records;
        }
        while let (Ok(base_offset), Ok(length)) = (batches.try_get_i64(), batches.try_get_u32()) {
            // Skip the partition leader epoch and the magic.
            let mut batch = batches.split_to(length as usize).slice(5..);
            assert_eq!(batch.get_u32(), tidelog_types::checksum(&batch));
            let _attributes = batch.get_u16();
            let last_offset_delta = batch.get_i32();
            batch.advance(30); // the timestamps and the producer
            for _ in 0..batch.get_u32() {
                let mut fields = take_nullable(&mut batch).unwrap().slice(1..);
                let _timestamp_delta = take_varint(&mut fields);
                let offset_delta = take_varint(&mut fields);
                let key_value = (take_nullable(&mut fields), take_nullable(&mut fields));
                records.insert((base_offset + offset_delta) as u64, key_value);
            }
            assert!(batch.is_empty());
            position = base_offset + i64::from(last_offset_delta) + 1;
        }
    }
}

/// Reads the whole log from one node with the native client.
fn read(harness: &mut Harness, node: u64) -> Records {
    let log = harness.log().at(Target::Node(NodeId(node)));
    let records = harness.run(log.read(..).try_collect::<Vec<_>>()).unwrap();
    let key_value = |record: tidelog::Record| match record.kafka {
        Some(kafka) => (kafka.key, kafka.value),
        None => (None, Some(record.payload)),
    };
    records.into_iter().map(|record| (record.offset.0, key_value(record))).collect()
}

/// Returns the newest record of each key, and all records without a key.
fn survivors(records: &Records) -> Records {
    let newest = BTreeMap::from_iter(records.iter().map(|(offset, (key, _))| (key, *offset)));
    let survivors = records.iter().filter(|(offset, (key, _))| key.is_none() || newest[key] == **offset);
    survivors.map(|(offset, record)| (*offset, record.clone())).collect()
}

#[test]
fn compacted_topic_keeps_newest_values_at_their_offsets_on_every_replica() {
    let mut harness = start(1);
    let mut produced = Records::new();
    let log = harness.log();
    harness.run(log.append("no key")).unwrap();
    produced.insert(0, (None, Some("no key".into())));
    for cycle in 0..20 {
        produce(&mut harness, &mut produced, cycle..50, 100);
    }
    produce(&mut harness, &mut produced, 45..50, 0);
    harness.wait(14 * SECOND);
    let mut expected = survivors(&produced);
    assert_eq!(consume(&mut harness), expected);
    assert!(harness.run(log.describe()).unwrap().bytes < 3 * 45 * 100);

    // The tombstones expire, except for the one that is the last record of the log.
    harness.wait(25 * SECOND);
    expected.retain(|offset, (_, value)| value.is_some() || *offset + 1 == produced.len() as u64);
    assert_eq!(consume(&mut harness), expected);
    harness.cluster.replace(NodeId(2)).unwrap();
    harness.start(2);
    for node in 1..=3 {
        assert_eq!(read(&mut harness, node), expected, "node {node}");
    }
}

#[test]
fn records_from_a_cursor_on_are_not_compacted() {
    let mut harness = start(2);
    let mut produced = Records::new();
    let log = harness.log();
    harness.run(log.set_cursor("reader", Offset(0))).unwrap();
    (0..4).for_each(|_| produce(&mut harness, &mut produced, 0..10, 10));
    harness.run(log.set_cursor("reader", Offset(25))).unwrap();
    harness.wait(14 * SECOND);
    assert_eq!(consume(&mut harness), produced.split_off(&10));
    // All records have the timestamp 1000, so a lookup of that time finds the first survivor.
    let topics = single_partition(list_offsets::Partition { timestamp: 1000, ..Default::default() });
    let leader = harness.leader();
    let response = harness.call(leader, &list_offsets::Request { topics, ..Default::default() });
    assert_eq!(response.topics[0].partitions[0].offset, 10);
}

#[test]
fn more_keys_than_fit_into_memory_are_compacted_into_one_set() {
    let mut harness = start(4);
    let mut produced = Records::new();
    let log = harness.log();
    harness.run(log.set_cursor("writer", Offset(0))).unwrap();
    // A run of the sort holds 16,384 keys. The first and the third have keys that are overwritten in the fourth.
    for first_key in (0..50_000).step_by(5000).chain([2500, 44_000]) {
        produce(&mut harness, &mut produced, first_key..first_key + 5000, 1);
    }
    harness.wait(2 * SECOND);
    harness.run(log.set_cursor("writer", Offset(60_000))).unwrap();
    let leader = NodeId(harness.leader() as u64);
    let last_index = harness.cluster.replica(leader, log.id()).watermarks().high_water;
    harness.wait(25 * SECOND);
    assert!(consume(&mut harness) == survivors(&produced));
    let first_record = harness.run(log.read(..Offset(1)).try_collect::<Vec<_>>()).unwrap();
    assert_eq!(first_record[0].index, last_index.next(), "the first set is the only one");
}

#[test]
fn native_read_that_a_cycle_overtakes_misses_no_key() {
    let mut harness = start(5);
    let mut produced = Records::new();
    (0..3).for_each(|key| produce(&mut harness, &mut produced, key..key + 1, 10));
    let mut reader = harness.log().read(..).at_most(1);
    assert_eq!(harness.run(reader.next()).unwrap().unwrap().offset, Offset(0));
    produce(&mut harness, &mut produced, 2..3, 10);
    harness.wait(14 * SECOND);
    let records = harness.run(reader.try_collect::<Vec<_>>()).unwrap();
    assert_eq!(Vec::from_iter(records.iter().map(|record| record.offset.0)), [1, 3]);
}

#[test]
fn read_from_a_time_before_a_cycle_begins_at_the_next_record() {
    let mut harness = start(6);
    let mut produced = Records::new();
    let log = harness.log();
    produce(&mut harness, &mut produced, 0..1, 10);
    let appended_at = harness.run(log.read(..).try_collect::<Vec<_>>()).unwrap()[0].timestamp;
    harness.wait(14 * SECOND);
    harness.run(log.set_cursor("reader", Offset(1))).unwrap();
    produce(&mut harness, &mut produced, 1..2, 10);
    let from = tidelog_protocol::Start::Time(tidelog_types::ReplicatedMs(appended_at.0 + 500));
    let records = harness.run(log.read_from(from).try_collect::<Vec<_>>()).unwrap();
    assert_eq!(Vec::from_iter(records.iter().map(|record| record.offset.0)), [1]);
}

#[test]
fn power_loss_during_a_cycle_loses_no_key() {
    let mut harness = start(3);
    let mut produced = Records::new();
    let id = harness.log().id();
    produce(&mut harness, &mut produced, 0..200, 1000);
    // The throttle pauses a cycle between its carried entry and its log start, which are its only two entries.
    for (entries, is_whole_cluster) in [(1, false), (2, false), (1, true), (2, true)] {
        produce(&mut harness, &mut produced, 0..10, 10);
        let leader = harness.leader();
        let high_water =
            |harness: &Harness| harness.cluster.replica(NodeId(leader as u64), id).watermarks().high_water.0;
        harness.wait(SECOND / 20);
        let cut_at = high_water(&harness) + entries;
        let has_begun = (0..1000).any(|_| {
            harness.wait(SECOND / 20);
            high_water(&harness) >= cut_at
        });
        assert!(has_begun);
        let brokers = Vec::from_iter((1..=3).filter(|broker| is_whole_cluster || *broker == leader));
        brokers.iter().for_each(|broker| harness.lose_power(*broker));
        brokers.iter().for_each(|broker| harness.start(*broker));
        assert_eq!(survivors(&read(&mut harness, leader as u64)), survivors(&produced));
    }
    harness.wait(30 * SECOND);
    assert_eq!(consume(&mut harness), survivors(&produced));
}

#[test]
fn survivors_keep_the_codec_of_their_batches() {
    for codec in 1..=4 {
        let mut harness = start(codec.into());
        let mut produced = Records::new();
        for first_key in [0, 20, 40] {
            let value = Bytes::from(format!("{first_key:300}"));
            produce_records(
                &mut harness,
                &mut produced,
                codec,
                with_value(first_key..first_key + 50, Some(&value)),
            );
        }
        harness.wait(14 * SECOND);
        assert_eq!(fetch_batches(&mut harness, 0), [(codec, 150, 90)]);
        assert_eq!(read(&mut harness, 1), survivors(&produced), "codec {codec}");
    }
}

/// Regression: KafkaJS stopped at a response that had only a batch without records.
#[test]
fn fetch_passes_offsets_without_survivors() {
    let mut harness = start(7);
    let mut produced = Records::new();
    let log = harness.log();
    // A native record of the largest size has no batch that could cover the offsets before it.
    harness.run(log.set_cursor("writer", Offset(0))).unwrap();
    produce(&mut harness, &mut produced, 0..1, 10);
    harness.run(log.append(vec![0; tidelog_types::limits::PAYLOAD_BYTES_MAX])).unwrap();
    [0, 1, 1].into_iter().for_each(|key| produce(&mut harness, &mut produced, key..key + 1, 800 << 10));
    harness.wait(2 * SECOND);
    harness.run(log.set_cursor("writer", Offset(5))).unwrap();
    harness.wait(40 * SECOND);
    let responses = [0, 1, 2, 3].map(|position| fetch_batches(&mut harness, position));
    assert_eq!(responses, [[(0, 2, 1)], [(0, 2, 1)], [(0, 3, 1)], [(0, 5, 1)]]);
}

#[test]
fn record_that_could_not_be_carried_is_rejected() {
    let mut harness = start(8);
    let half = Bytes::from(vec![0; 1 << 20]);
    let leader = harness.leader();
    let batch = keyed_batch(4, &[(Some(half.clone()), Some(half))]);
    assert_eq!(harness.produce(leader, batch), Err(Code::MESSAGE_TOO_LARGE));
}
