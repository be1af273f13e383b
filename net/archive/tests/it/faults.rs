//! Tests that a bucket with a fault raises an alarm that names the cause, releases no record, and makes no reader skip.

use crate::bucket::{Fault, immediately, with_flipped_bit};
use crate::harness::*;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use tidelog::Offset;

/// Returns a node with archived records that it has not read yet.
fn with_archived_records() -> Harness {
    let mut harness = Harness::new(1, 1, tiered());
    harness.append(400);
    harness.wait(2);
    harness
}

/// Appends records, and asserts that they raise the alarm instead of being released.
#[track_caller]
fn expect_no_release(harness: &mut Harness, cause: &str) {
    let local_start = harness.local_start();
    harness.append(200);
    harness.wait(15);
    harness.expect_alarm(1, cause);
    assert_eq!(harness.local_start(), local_start, "{cause}");
    harness.read_page(1, local_start).unwrap();
}

#[track_caller]
fn expect_recovery(harness: &mut Harness, start: u64) {
    harness.wait(40);
    assert_eq!(harness.alarm(1), None);
    assert!(harness.local_start() + 100 > harness.end);
    harness.check_log(1, start);
}

fn get(harness: &Harness, path: &Path) -> bytes::Bytes {
    immediately(immediately(harness.bucket.objects.get(path)).unwrap().bytes()).unwrap()
}

#[test]
fn failing_bucket_stops_the_release_of_records_until_it_works_again() {
    for (fault, cause) in [
        (Fault::Down, "connection refused"),
        (Fault::Denied, "has rejected this node's credentials"),
        (Fault::Full, "no space left"),
        (Fault::CorruptsUploads, "is corrupt or missing right after its upload"),
        (Fault::LosesUploads, "is corrupt or missing right after its upload"),
    ] {
        let mut harness = with_archived_records();
        harness.bucket.state().fault = fault;
        expect_no_release(&mut harness, cause);
        if matches!(fault, Fault::Down | Fault::Denied) {
            expect_unavailable(harness.read_page(1, 0));
        }
        harness.bucket.state().fault = Fault::None;
        expect_recovery(&mut harness, 0);
    }
}

#[test]
fn failed_uploads_do_not_pile_up_while_the_backlog_grows() {
    let mut harness = Harness::new(1, 1, tidelog::LogOptions::until_trimmed().local_retention_bytes(0));
    harness.bucket.state().fault = Fault::CorruptsUploads;
    for _ in 0..20 {
        harness.append(1);
        harness.wait(2);
    }
    assert_eq!(harness.bucket.chunks().len(), 1);
    harness.bucket.state().fault = Fault::None;
    expect_recovery(&mut harness, 0);
}

#[test]
fn bucket_that_hangs_or_cannot_keep_up_is_reported() {
    let mut harness = with_archived_records();
    harness.bucket.state().fault = Fault::Slow(40_000);
    expect_unavailable(harness.read_page(1, 0));
    harness.wait(60);
    expect_no_release(&mut harness, "has not responded within 30 seconds");
    harness.bucket.state().fault = Fault::Slow(1000);
    for _ in 0..150 {
        harness.append(120);
        harness.wait(1);
    }
    harness.expect_alarm(1, "the bucket is slower than the appends");
    harness.bucket.state().fault = Fault::None;
    expect_recovery(&mut harness, 0);
}

/// Regression: the chunks of a backlog shared the link, so all of them timed out in every attempt.
#[test]
fn backlog_is_uploaded_over_a_slow_link() {
    let mut harness = with_archived_records();
    harness.bucket.state().fault = Fault::Down;
    harness.append(400);
    harness.bucket.state().fault = Fault::SlowLink;
    harness.wait(200);
    assert!(harness.local_start() + 100 > harness.end);
}

#[test]
fn bucket_that_is_emptied_or_foreign_is_not_used() {
    let identity = Path::from("tidelog-archive");
    for (replacement, cause) in [
        (None, "has no identity file"),
        (Some("0123456789abcdef 7\n"), "belongs to another cluster"),
        (Some("\0\0"), "has a corrupt identity file"),
    ] {
        let mut harness = with_archived_records();
        let (objects, original) = (harness.bucket.objects.clone(), get(&harness, &identity));
        immediately(objects.delete(&identity)).unwrap();
        replacement.inspect(|text| _ = immediately(objects.put(&identity, (*text).into())).unwrap());
        expect_no_release(&mut harness, cause);
        expect_unavailable(harness.read_page(1, 0));
        immediately(objects.put(&identity, original.into())).unwrap();
        expect_recovery(&mut harness, 0);
    }
}

/// Regression: the first alarm named a missing object, for which the runbook advises a trim.
#[test]
fn bucket_that_vanishes_is_not_reported_as_a_lost_object() {
    let mut harness = with_archived_records();
    for path in harness.bucket.chunks().into_iter().chain(["tidelog-archive".into()]) {
        immediately(harness.bucket.objects.delete(&path)).unwrap();
    }
    let error = harness.read_page(1, 0).unwrap_err().to_string();
    assert!(error.contains("has no identity file"), "{error}");
}

/// Regression: a cluster adopted the objects of another one, and returned their records as its own.
#[test]
fn bucket_with_objects_but_no_identity_is_not_adopted() {
    let mut harness = with_archived_records();
    harness.nodes.run(harness.cluster.set_archive(None)).unwrap();
    immediately(harness.bucket.objects.delete(&"tidelog-archive".into())).unwrap();
    harness.nodes.run(harness.cluster.set_archive(Some("s3://bucket"))).unwrap();
    expect_no_release(&mut harness, "has objects but no identity file");
    expect_unavailable(harness.read_page(1, 0));
}

#[test]
fn corrupt_or_missing_chunk_is_unavailable_until_it_is_restored_or_trimmed() {
    for cause in ["is corrupt", "is missing"] {
        let mut harness = with_archived_records();
        let (objects, path) = (harness.bucket.objects.clone(), harness.bucket.chunks().remove(1));
        let (original, end) = (get(&harness, &path), crate::bucket::end_of(&path).unwrap());
        immediately(objects.put(&path, with_flipped_bit(&original))).unwrap();
        if cause == "is missing" {
            immediately(objects.delete(&path)).unwrap();
        }
        expect_unavailable(harness.read_page(1, end - 1));
        assert!(harness.nodes.run(harness.log.within(5 * SECOND).read(..).all()).is_err());
        harness.read_page(1, end).unwrap();
        harness.wait(3);
        expect_no_release(&mut harness, cause);
        if cause == "is missing" {
            harness.nodes.run(harness.log.trim(Offset(end))).unwrap();
            expect_recovery(&mut harness, end);
        } else {
            immediately(objects.put(&path, original.into())).unwrap();
            expect_recovery(&mut harness, 0);
        }
    }
}

#[test]
fn loss_of_the_first_or_the_last_chunk_is_noticed_without_a_request() {
    for is_first in [true, false] {
        let mut harness = with_archived_records();
        let chunks = harness.bucket.chunks();
        immediately(harness.bucket.objects.delete(&chunks[if is_first { 0 } else { chunks.len() - 1 }]))
            .unwrap();
        harness.wait(10);
        harness.expect_alarm(1, "is missing");
        expect_no_release(&mut harness, "is missing");
    }
}

/// Returns three nodes with archived records, and their leader.
fn cluster_with_archived_records() -> (Harness, u64) {
    let mut harness = Harness::new(1, 3, tiered());
    harness.append(400);
    harness.wait(2);
    let leader = harness.leader();
    (harness, leader)
}

#[test]
fn leader_without_the_bucket_hands_over_and_stays_a_follower() {
    let (mut harness, leader) = cluster_with_archived_records();
    harness.bucket.state().fault = Fault::DeniedTo(leader);
    expect_unavailable(harness.read_page(leader, 0));
    // A reader that names no node begins at the leader, and continues at a follower.
    let records = harness.nodes.run(harness.log.read(..).at_most(8 << 10).all()).unwrap();
    check(&records, 0);
    assert_eq!((records.len(), harness.leader()), (400, leader));
    harness.wait(40);
    for _ in 0..30 {
        assert_ne!(harness.leader(), leader);
        harness.append(20);
        harness.wait(5);
    }
    assert!(harness.local_start() + 100 > harness.end);
    harness.expect_alarm(leader, "has rejected this node's credentials");
}

#[test]
fn outage_of_the_bucket_moves_no_leadership() {
    let (mut harness, leader) = cluster_with_archived_records();
    // The nodes check the bucket at different times.
    harness.stop_archive(1 + leader % 3);
    harness.wait(6);
    harness.start(1 + leader % 3);
    harness.wait(60);
    let leader = harness.leader();
    let leadership =
        |harness: &Harness| harness.nodes.replica(tidelog::NodeId(leader), harness.log.id()).leadership();
    let before = leadership(&harness);
    for fault in [Fault::Down, Fault::None, Fault::Slow(40_000), Fault::None] {
        harness.bucket.state().fault = fault;
        harness.wait(120);
        assert_eq!(leadership(&harness), before, "{fault:?}");
    }
    // A node that restarts during an outage must not pass for one that has the bucket.
    harness.bucket.state().fault = Fault::Slow(40_000);
    harness.wait(120);
    for downtime in [0, 1, 5, 20] {
        harness.cut_power(1 + leader % 3);
        harness.wait(downtime);
        harness.start(1 + leader % 3);
        harness.wait(30);
        assert_eq!(leadership(&harness), before, "after {downtime} s");
    }
}

#[test]
fn node_without_an_archive_rejects_archived_reads_and_is_reported() {
    let (mut harness, leader) = cluster_with_archived_records();
    harness.stop_archive(leader);
    harness.wait(5);
    expect_unavailable(harness.read_page(leader, 0));
    harness.check_log(1 + leader % 3, 0);
    assert_ne!(harness.leader(), leader);
    harness.cut_power(leader);
    harness.nodes.start(tidelog::NodeId(leader));
    harness.wait(5);
    harness.expect_alarm(leader, "this node runs no archive");
}

#[test]
fn tiered_log_without_a_bucket_is_reported() {
    let mut harness = with_archived_records();
    harness.nodes.run(harness.cluster.set_archive(None)).unwrap();
    expect_no_release(&mut harness, "the cluster has no bucket");
    harness.wait(20);
    harness.nodes.run(harness.cluster.set_archive(Some("s3://bucket"))).unwrap();
    harness.wait(4);
    assert_eq!(harness.alarm(1), None, "a new bucket must end the pause between two attempts");
    expect_recovery(&mut harness, 0);
}
