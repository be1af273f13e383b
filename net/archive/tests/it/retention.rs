//! Tests of the local retention, of the removal of archived records, and of the deletion of objects.

use crate::bucket::{Fault, end_of};
use crate::harness::*;
use tidelog::logs::LogChange;
use tidelog::{Error, LogOptions, Offset, RequestError};

#[test]
fn quiet_log_moves_by_age_and_keeps_its_young_records() {
    let mut harness = Harness::new(1, 1, LogOptions::until_trimmed().local_retention_age(10 * SECOND));
    harness.append(10);
    harness.wait(15);
    harness.append(5);
    assert_eq!(harness.local_start(), 0);
    harness.wait(7);
    assert_eq!(harness.local_start(), 10, "the young records stay");
    harness.wait(20);
    assert_eq!((harness.local_start(), harness.bucket.chunks().len()), (15, 2));
    harness.check_log(1, 0);
}

#[test]
fn archived_records_expire_by_age_unless_a_cursor_protects_them() {
    let mut harness =
        Harness::new(1, 3, LogOptions::until_trimmed().local_retention_bytes(0).retention_age(20 * SECOND));
    harness.append(300);
    harness.wait(10);
    harness.append(300);
    harness.nodes.run(harness.log.set_cursor("reader", Offset(77))).unwrap();
    harness.wait(8);
    assert_eq!(harness.describe().bounds.start, Offset(0));
    harness.wait(5);
    harness.check_log(1, 77);
    harness.nodes.run(harness.log.delete_cursor("reader")).unwrap();
    harness.wait(1);
    harness.check_log(2, 300);
    harness.wait(10);
    let description = harness.describe();
    assert_eq!((description.bounds.start, description.archived), (Offset(600), None));
}

#[test]
fn retention_by_size_counts_archived_and_local_records_also_after_tiering_is_off() {
    let mut harness = Harness::new(1, 1, tiered().retention_bytes(100 << 10));
    let check_size = |harness: &mut Harness, limit: u64| {
        harness.wait(5);
        let description = harness.describe();
        let bytes = description.bytes + description.archived.unwrap().bytes;
        assert!((limit..limit + (20 << 10)).contains(&bytes), "{description:?}");
        harness.check_log(1, description.bounds.start.0);
    };
    harness.append(2000);
    check_size(&mut harness, 100 << 10);
    let change = LogChange::new().local_retention_bytes(None).retention_bytes(Some(50 << 10));
    harness.cut_power(1);
    harness.nodes.start(tidelog::NodeId(1));
    harness.nodes.run(harness.cluster.alter_log(LOG, change)).unwrap();
    harness.start(1);
    check_size(&mut harness, 50 << 10);
}

/// Regression: the chunk counts its bytes from the origin of records that are gone, so it never expired by size.
#[test]
fn chunk_that_was_never_released_does_not_stop_the_retention_by_size() {
    let mut harness = Harness::new(1, 1, tiered());
    harness.append(3000);
    harness.wait(3);
    let local_start = harness.local_start();
    harness.bucket.state().fault = Fault::CorruptsUploads;
    harness.append(200);
    harness.wait(3);
    harness.nodes.run(harness.log.trim(Offset(local_start + 20))).unwrap();
    harness.bucket.state().fault = Fault::None;
    harness
        .nodes
        .run(harness.cluster.alter_log(LOG, LogChange::new().retention_bytes(Some(100 << 10))))
        .unwrap();
    for _ in 0..10 {
        harness.append(100);
        harness.wait(1);
    }
    let description = harness.describe();
    assert!(description.archived.unwrap().bytes < 120 << 10, "{description:?}");
    harness.check_log(1, description.bounds.start.0);
}

/// Regression: such a chunk was taken for the last one, so the log seemed to have all the bytes that were trimmed.
#[test]
fn chunk_that_was_never_released_does_not_hasten_the_retention_by_size() {
    let options = tidelog::LogOptions::until_trimmed().local_retention_bytes(0).retention_bytes(100 << 10);
    let mut harness = Harness::new(1, 1, options);
    harness.append(600);
    harness.wait(3);
    let local_start = harness.local_start();
    harness.bucket.state().fault = Fault::CorruptsUploads;
    harness.append(120);
    harness.wait(3);
    harness.nodes.run(harness.log.trim(Offset(local_start))).unwrap();
    harness.bucket.state().fault = Fault::None;
    harness.wait(30);
    assert!(harness.local_start() > local_start);
    harness.check_log(1, local_start);
}

#[test]
fn objects_are_deleted_only_after_the_delay_and_in_spite_of_restarts() {
    let mut harness = Harness::new(1, 1, tiered());
    harness.append(2000);
    harness.wait(2);
    let chunks = harness.bucket.chunks();
    harness.nodes.run(harness.log.trim(Offset(1500))).unwrap();
    let first = Offset(1500);
    assert!(
        matches!(harness.read_page(1, 1499), Err(Error::Rejected(RequestError::Truncated { first: it })) if it == first)
    );
    for round in 0..4 {
        assert_eq!(harness.bucket.chunks(), chunks, "after {round} restarts");
        harness.wait(7);
        harness.stop_archive(1);
        harness.nodes.kill(tidelog::NodeId(1));
        harness.start(1);
    }
    harness.wait(5);
    assert_eq!(
        harness.bucket.chunks(),
        Vec::from_iter(chunks.into_iter().filter(|path| end_of(path) > Some(1500)))
    );
    harness.check_log(1, 1500);
}

#[test]
fn objects_of_a_deleted_log_are_deleted_and_those_of_an_unknown_one_are_kept() {
    let mut harness = Harness::new(1, 3, tiered());
    harness.append(600);
    harness.wait(2);
    let unknown = format!("{}/{}", u64::MAX - 1, harness.bucket.chunks()[0].filename().unwrap()).into();
    crate::bucket::immediately(object_store::ObjectStoreExt::put(
        &*harness.bucket.objects,
        &unknown,
        "x".into(),
    ))
    .unwrap();
    harness.nodes.run(harness.cluster.delete_log(LOG)).unwrap();
    harness.wait(5);
    assert_eq!(harness.bucket.chunks(), [unknown]);
}

#[test]
fn quota_limits_only_the_local_records() {
    let mut harness = Harness::new(1, 1, tiered().quota(64 << 10));
    for _ in 0..10 {
        harness.append(100);
        harness.wait(1);
    }
    harness.check_log(1, 0);
}
