//! Tests of the disk space and the time that compaction takes.

use super::*;
use crate::metrics::{alarm, gateway_report};
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use tidelog::LogOptions;
use tidelog::logs::LogChange;
use tidelog::status::AlarmKind;

const MIB: u64 = 1 << 20;

fn noise(bytes: usize) -> Bytes {
    let mut noise = vec![0; bytes];
    Xoshiro256PlusPlus::seed_from_u64(1).fill_bytes(&mut noise);
    noise.into()
}

/// Produces a value of 64 KiB for each key.
fn fill(harness: &mut Harness, produced: &mut Records, keys: std::ops::Range<u32>) {
    let value = noise(64 << 10);
    for first_key in keys.clone().step_by(16) {
        produce_records(
            harness,
            produced,
            0,
            with_value(first_key..keys.end.min(first_key + 16), Some(&value)),
        );
    }
}

fn topic_bytes(harness: &mut Harness) -> u64 {
    let log = harness.log();
    harness.run(log.describe()).unwrap().bytes
}

/// The number of entries that the topic has ever had.
fn entry_count(harness: &mut Harness) -> u64 {
    let (leader, id) = (harness.leader(), harness.log().id());
    harness.cluster.replica(NodeId(leader as u64), id).watermarks().high_water.0
}

/// Regression: gzip could not see the repetitions, so 2 MiB became 222 MiB, in spite of a quota.
#[test]
fn compressed_topic_does_not_grow_beyond_its_quota() {
    let mut harness = Harness::new(1, 1, &[]);
    harness.run(harness.net.cluster.alter_log(TOPIC, LogChange::new().quota(Some(MIB / 2)))).unwrap();
    let mut produced = Records::new();
    let value = noise(64 << 10);
    for first_key in [0, 100, 150] {
        produce_records(&mut harness, &mut produced, 4, with_value(first_key..first_key + 100, Some(&value)));
    }
    let bytes_before = topic_bytes(&mut harness);
    enable_compaction(&mut harness);
    harness.wait(14 * SECOND);
    assert!(read(&mut harness, 1) == survivors(&produced));
    assert!(topic_bytes(&mut harness) <= bytes_before + bytes_before / 10);
}

/// Regression: the producer's LZ4 blocks were larger than those of a cycle, so the new set locked all producers out.
#[test]
fn cycle_waits_while_its_compression_would_exceed_the_quota() {
    let mut harness = Harness::new(1, 1, &[]);
    let mut produced = Records::new();
    let value = noise(32 << 10);
    produce_records(&mut harness, &mut produced, 3, with_value(0..100, Some(&value)));
    let quota = topic_bytes(&mut harness) + MIB / 8;
    harness.run(harness.net.cluster.alter_log(TOPIC, LogChange::new().quota(Some(quota)))).unwrap();
    enable_compaction(&mut harness);
    let entries_before = entry_count(&mut harness);
    harness.wait(30 * SECOND);
    assert_eq!(entry_count(&mut harness), entries_before, "no record is copied");
    let text = alarm(&harness, 1, AlarmKind::CompactionFailing).unwrap();
    assert!(text.contains("more than the log's quota"), "{text}");

    produce(&mut harness, &mut produced, 0..95, 10);
    harness.wait(60 * SECOND);
    assert!(read(&mut harness, 1) == survivors(&produced));
}

/// Regression: the cycle's window of 2 MiB missed repetitions that the producer's window had found.
#[test]
fn zstd_keeps_repetitions_that_are_far_apart() {
    let mut harness = Harness::new(1, 1, &[]);
    let value = noise(300 << 10);
    let gap = Bytes::from(vec![0; 900 << 10]);
    let values = [&value, &gap, &gap, &gap, &value];
    let records =
        Vec::from_iter((0..).zip(values).flat_map(|(key, value)| with_value(key..key + 1, Some(value))));
    let mut encoder = zstd::bulk::Compressor::new(3).unwrap();
    encoder.set_parameter(zstd::zstd_safe::CParameter::WindowLog(23)).unwrap();
    encoder.set_parameter(zstd::zstd_safe::CParameter::EnableLongDistanceMatching(true)).unwrap();
    let compressed = encoder.compress(&encode_records(&records)).unwrap();
    harness.produce(1, encode_batch(NO_PRODUCER, 4, records.len(), &compressed)).unwrap();
    let bytes_before = topic_bytes(&mut harness);
    enable_compaction(&mut harness);
    harness.wait(14 * SECOND);
    assert!(gateway_report(&harness, 1).compaction.cycles > 0);
    assert!(topic_bytes(&mut harness) <= bytes_before + bytes_before / 10);
}

/// Regression: each new leader started over, and the copies of the interrupted cycles filled the disks.
#[test]
fn new_leaders_continue_the_cycle() {
    let mut harness = Harness::new(1, 3, &[("test_hooks", "kafka.compaction_rate=4MiB")]);
    let mut produced = Records::new();
    fill(&mut harness, &mut produced, 0..16);
    fill(&mut harness, &mut produced, 0..110);
    harness.wait(2 * SECOND);
    enable_compaction(&mut harness);
    let log = harness.log();
    let entries_before = entry_count(&mut harness);
    for _ in 0..3 {
        let target = entry_count(&mut harness) + 2;
        let has_progressed = (0..600).any(|_| {
            harness.wait(SECOND / 20);
            entry_count(&mut harness) >= target
        });
        assert!(has_progressed && topic_bytes(&mut harness) > 7 * MIB, "a cycle is running");
        harness.run(log.transfer_leadership(None)).unwrap();
    }
    harness.wait(20 * SECOND);
    assert!(consume(&mut harness) == survivors(&produced));
    // The set has eleven records in each entry. There are also three elections, and the log start.
    assert_eq!(entry_count(&mut harness) - entries_before, 10 + 3 + 1);
}

/// Returns a single broker with a disk of 256 MiB, of which the topic's distinct keys take 112 MiB.
fn broker_with_half_full_disk(produced: &mut Records) -> Harness {
    let mut harness = Harness::new(1, 1, &[]);
    harness.cluster.world().set_capacity(1, Some(256 * MIB));
    fill(&mut harness, produced, 0..1792);
    harness.wait(2 * SECOND);
    harness
}

/// Regression: a single node filled its disk with the copy. And on a cluster, a cycle that would have freed everything
/// waited for room for the records that it was about to drop.
#[test]
fn cycle_runs_only_if_its_survivors_fit() {
    let mut produced = Records::new();
    let mut harness = broker_with_half_full_disk(&mut produced);
    let other = harness
        .run(harness.net.cluster.create_log("other", LogOptions::until_trimmed()))
        .unwrap()
        .partition(0);
    enable_compaction(&mut harness);
    let entries_before = entry_count(&mut harness);
    for _ in 0..15 {
        harness.wait(SECOND);
        harness.run(other.append("an order")).unwrap();
    }
    assert_eq!(entry_count(&mut harness), entries_before, "no record is copied");

    produce(&mut harness, &mut produced, 0..1792, 0);
    harness.wait(60 * SECOND);
    assert!(topic_bytes(&mut harness) < MIB);
}

#[test]
fn backlog_and_failures_are_reported_until_cycle_succeeds() {
    let mut produced = Records::new();
    let mut harness = broker_with_half_full_disk(&mut produced);
    enable_compaction(&mut harness);
    harness.wait(30 * SECOND);
    let report = gateway_report(&harness, 1).compaction;
    assert!(report.dirty_bytes >= 112 * MIB && report.failures >= 3 && report.cycles == 0, "{report:?}");
    let text = alarm(&harness, 1, AlarmKind::CompactionFailing).unwrap();
    assert!(
        text.contains("log orders has failed") && text.contains("the disks have room for only"),
        "{text}"
    );

    produce(&mut harness, &mut produced, 0..1792, 0);
    harness.wait(60 * SECOND);
    let report = gateway_report(&harness, 1).compaction;
    assert!(report.dirty_bytes < MIB && report.cycles > 0 && report.due_partitions == 0, "{report:?}");
    assert_eq!(alarm(&harness, 1, AlarmKind::CompactionFailing), None);
}

/// Other data takes the space that the cycle has counted on.
#[test]
fn cycle_stops_before_the_disk_is_full_and_continues_later() {
    let mut harness = Harness::new(1, 1, &[("test_hooks", "kafka.compaction_rate=16MiB")]);
    let mut produced = Records::new();
    fill(&mut harness, &mut produced, 0..1024);
    fill(&mut harness, &mut produced, 0..16);
    harness.wait(2 * SECOND);
    enable_compaction(&mut harness);
    let entries_before = entry_count(&mut harness);
    while entry_count(&mut harness) == entries_before {
        harness.wait(SECOND / 20);
    }
    let space = harness.cluster.world().disk_space(1).unwrap();
    harness.cluster.world().set_capacity(1, Some(space.total_bytes - space.free_bytes + 48 * MIB));
    // A full disk would also stop the cycle, and soon get its space back, so the test looks throughout.
    for _ in 0..80 {
        harness.wait(SECOND / 4);
        assert_eq!(alarm(&harness, 1, AlarmKind::DiskFull), None);
    }
    assert!(topic_bytes(&mut harness) > 65 * MIB, "the cycle has not ended");
    let free_bytes = harness.cluster.world().disk_space(1).unwrap().free_bytes;
    assert!(free_bytes >= 12 * MIB, "the cycle has left only {free_bytes} bytes");
    // The disk still has room for records.
    fill(&mut harness, &mut produced, 2000..2128);

    harness.cluster.world().set_capacity(1, None);
    harness.wait(60 * SECOND);
    assert!(consume(&mut harness) == survivors(&produced));
}

/// Regression: a node ran one cycle at a time, so a deleted value stayed readable for as long as a large cycle took.
#[test]
fn neither_a_large_partition_nor_a_decompression_bomb_delays_a_small_one() {
    let bomb = keyed_batch(4, &with_value(0..8, Some(&vec![0; 1 << 20].into())));
    let large = keyed_batch(0, &with_value(0..16, Some(&noise(64 << 10))));
    // Each of the two takes at least 16 seconds. The bombs are small enough to begin in the small partition's lane.
    for (batch, count, rate) in
        [(large, 32, "kafka.compaction_rate=4MiB"), (bomb, 64, "kafka.compaction_rate=64MiB")]
    {
        let mut harness = Harness::new(1, 1, &[("test_hooks", rate)]);
        harness.run(harness.net.cluster.alter_log(TOPIC, LogChange::new().partitions(2))).unwrap();
        let mut request = produce_request(batch);
        request.topics[0].partitions[0].index = 1;
        harness.wait(2 * SECOND);
        (0..count).for_each(|_| _ = produce_result(harness.call(1, &request)).unwrap());
        harness.wait(2 * SECOND);
        enable_compaction(&mut harness);
        harness.wait(SECOND);

        let mut produced = Records::new();
        [10, 0].into_iter().for_each(|value_bytes| produce(&mut harness, &mut produced, 0..1, value_bytes));
        harness.wait(8 * SECOND);
        assert_eq!(consume(&mut harness), survivors(&produced), "{rate}");
        let slow = harness.run(harness.net.cluster.open_log(TOPIC)).unwrap().partition(1);
        let first_record = harness.run(slow.read(..).next()).unwrap().unwrap();
        assert_eq!(first_record.offset, Offset(0), "the other cycle is still running");
    }
}
