//! Tests that readers see one log, wherever its records are.

use crate::harness::*;
use tidelog::logs::LogChange;
use tidelog::{ConsistencyLevel, LogOptions, NodeId, Offset};
use tidelog_protocol::Start;
use tidelog_types::ReplicatedMs;

#[test]
fn old_records_leave_the_disks_and_every_replica_serves_them() {
    let mut harness = Harness::new(1, 3, tiered());
    harness.append(1000);
    harness.wait(3);
    let description = harness.describe();
    let archived = description.archived.unwrap();
    assert!(
        description.bounds.start == Offset(0) && (4 << 10..20 << 10).contains(&description.bytes),
        "{description:?}"
    );
    assert!(archived.end.0 > 900 && archived.bytes > 200_000, "{archived:?}");
    harness.replace(3);
    for node in 1..=3 {
        assert!(harness.nodes.replica(NodeId(node), harness.log.id()).watermarks().low_water.0 > 300);
        harness.check_log(node, 0);
    }
    let leader = harness.leader();
    harness.wait(2);
    assert_eq!((harness.report(leader).archived_bytes, harness.alarm(leader)), (archived.bytes, None));
}

#[test]
fn read_returns_exactly_its_range_with_any_page_size() {
    let mut harness = Harness::new(1, 1, tiered());
    harness.append(400);
    harness.wait(3);
    for (from, to, bytes_max) in
        [(0, 400, 1), (3, 4, 1 << 20), (57, 233, 700), (58, 399, 5000), (101, 102, 1)]
    {
        let reader = harness.log.read(Offset(from)..Offset(to)).at_most(bytes_max);
        let records = harness.nodes.run(reader.all()).unwrap();
        check(&records, from);
        assert_eq!(records.len() as u64, to - from);
    }
}

/// Regression: the WAL returns a large entry in several buffers, which the upload took for a truncated entry.
#[test]
fn largest_records_are_archived() {
    let mut harness = Harness::new(1, 1, LogOptions::until_trimmed().local_retention_bytes(0));
    let payloads =
        [1100 << 10, 10, tidelog_types::limits::PAYLOAD_BYTES_MAX, 600 << 10].map(|len| vec![7; len]);
    for payload in &payloads {
        harness.nodes.run(harness.log.append(bytes::Bytes::from(payload.clone()))).unwrap();
    }
    harness.wait(3);
    assert_eq!(harness.local_start(), 4);
    let records = harness.nodes.run(harness.log.read(..).all()).unwrap();
    assert!(records.iter().map(|record| &record.payload).eq(&payloads));
}

#[test]
fn readers_download_little_more_than_they_receive() {
    let mut harness = Harness::new(1, 1, tiered());
    harness.append(2000);
    harness.wait(3);
    // The first reader stops early, and the second takes less than a frame at a time.
    for (range, bytes_max) in [(0..100, 4096), (200..1900, 600)] {
        let before = harness.report(1);
        harness
            .nodes
            .run(harness.log.read(Offset(range.start)..Offset(range.end)).at_most(bytes_max).all())
            .unwrap();
        harness.wait(3);
        let after = harness.report(1);
        let [downloaded, read] =
            [after.downloaded_bytes - before.downloaded_bytes, after.read_bytes - before.read_bytes];
        assert!(read > 0 && downloaded <= read + read / 2, "{downloaded} bytes were downloaded for {read}");
    }
}

#[test]
fn client_that_reads_several_ranges_at_once_causes_few_requests() {
    let mut harness = Harness::new(1, 1, tiered());
    harness.append(6000);
    harness.wait(3);
    let before = harness.report(1);
    let records = harness.nodes.run(harness.log.read(..).at_most(2048).all()).unwrap();
    check(&records, 0);
    harness.wait(3);
    let after = harness.report(1);
    let (requests, pages) = (after.requests - before.requests, (after.read_bytes - before.read_bytes) / 2048);
    assert!(requests < pages * 2 / 3, "{requests} requests for {pages} pages");
    let downloaded = after.downloaded_bytes - before.downloaded_bytes;
    let stored = harness.bucket.stored_bytes();
    assert!(downloaded < stored + stored / 10, "{downloaded} bytes were downloaded of {stored}");
}

#[test]
fn search_by_time_finds_the_first_record_with_few_requests() {
    let mut harness = Harness::new(1, 1, tiered());
    for _ in 0..100 {
        harness.append(60);
        harness.nodes.run_for(SECOND / 20);
    }
    harness.wait(3);
    let records = harness.nodes.run(harness.log.read(..).all()).unwrap();
    assert!(harness.bucket.chunks().len() > 80);
    for target in [0, 1, 777, 3000, 5900, 5999] {
        harness.cut_power(1);
        harness.start(1);
        harness.wait(4);
        // The archive also checks the bucket regularly.
        let idle_before = harness.report(1).requests;
        harness.wait(2);
        let before = harness.report(1).requests;
        let time = records[target].timestamp;
        let found =
            harness.nodes.run(harness.log.read_from(Start::Time(time)).at_most(1).next()).unwrap().unwrap();
        assert_eq!(Some(&found), records.iter().find(|record| record.timestamp >= time));
        harness.wait(2);
        let requests = (harness.report(1).requests - before).saturating_sub(before - idle_before);
        assert!(requests <= 16, "{requests} requests for the record {target}");
    }
    let after_all = Start::Time(ReplicatedMs(records[5999].timestamp.0 + 1));
    assert_eq!(harness.nodes.run(harness.log.read_from(after_all).all()).unwrap(), []);
}

/// A restart can forget that the log start which released the entries was committed.
#[test]
fn restarted_replica_without_a_leader_does_not_report_archived_records_as_trimmed() {
    for seed in 0..6 {
        let mut harness = Harness::new(seed, 3, LogOptions::until_trimmed());
        harness.append(60);
        harness
            .nodes
            .run(harness.cluster.alter_log(LOG, LogChange::new().local_retention_bytes(Some(0))))
            .unwrap();
        let (node, id) = (1 + seed % 3, harness.log.id());
        harness
            .nodes
            .until(|nodes| (nodes.replica(NodeId(node), id).watermarks().low_water.0 > 5).then_some(()));
        (1..=3).for_each(|node| harness.cut_power(node));
        harness.start(node);
        harness.wait(2);
        let read = harness.replica(node).within(SECOND).read_page(.., ConsistencyLevel::Local);
        if let Ok(page) = harness.nodes.run(read) {
            assert_eq!(page.records[0].offset, Offset(0));
        }
        (1..=3).for_each(|node| harness.start(node));
        harness.check_log(node, 0);
    }
}

#[test]
fn records_stay_readable_after_tiering_is_switched_off() {
    let mut harness = Harness::new(1, 1, tiered());
    harness.append(300);
    harness.wait(2);
    let local_start = harness.local_start();
    harness.nodes.run(harness.cluster.alter_log(LOG, LogChange::new().local_retention_bytes(None))).unwrap();
    harness.append(300);
    harness.wait(3);
    assert!(local_start > 0 && harness.local_start() == local_start);
    harness.check_log(1, 0);
}
