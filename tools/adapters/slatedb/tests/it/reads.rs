//! Readers, ranges and tails.

use crate::fixture::*;
use slatedb::DbReader;
use slatedb::config::DbReaderOptions;
use slatedb::wal::{WalError, WalFileRange, WalReader};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use tidelog::Offset;
use tidelog::writes::Authority;

#[tokio::test]
async fn range_returns_complete_batches_by_id() {
    let fixture = Fixture::new();
    let wal = fixture.wal();
    assert_eq!(wal.last_wal_file_id(0).await.unwrap(), 0);
    let db = fixture.open().await;
    put(&db, "a", "1").await.unwrap();
    put(&db, "b", three_chunk_value()).await.unwrap();
    put(&db, "c", "3").await.unwrap();
    assert_eq!(wal.last_wal_file_id(1).await.unwrap(), 5);

    let all = [(1, "1: a"), (4, "4: b"), (5, "5: c")];
    for ids in (0..=6).flat_map(|from| (0..=6).map(move |to| from..to)) {
        let mut batches = wal.iterator(ids.clone().into()).await.unwrap();
        for (_, batch) in all.iter().filter(|(id, _)| ids.contains(id)) {
            assert_eq!(next(&mut batches).await.unwrap().as_deref(), Some(*batch), "{ids:?}");
        }
        assert_eq!(next(&mut batches).await.unwrap(), None, "{ids:?}");
    }
    let mut past_end = wal.iterator(WalFileRange(Bound::Excluded(4), Bound::Included(6))).await.unwrap();
    assert_eq!(next(&mut past_end).await.unwrap().unwrap(), "5: c");
    assert_fails(next(&mut past_end).await, "records up to offset 6 are needed");
    assert_fails(wal.iterator(WalFileRange(Bound::Unbounded, Bound::Unbounded)).await, "has no start");
}

#[tokio::test]
async fn tail_follows_log_from_before_creation_until_deletion() {
    let fixture = Fixture::new();
    let mut tail = fixture.wal().iterator((1..).into()).await.unwrap();
    for (key, value, expected) in [("a", vec![1], "1: a"), ("b", three_chunk_value(), "4: b")] {
        // The tail blocks, and cancelling the wait loses nothing.
        assert!(tokio::time::timeout(Duration::from_millis(20), tail.next()).await.is_err());
        let write = async { put(&fixture.open().await, key, value).await.unwrap() };
        assert_eq!(tokio::join!(next(&mut tail), write).0.unwrap().unwrap(), expected);
    }
    fixture.engine.cluster().delete_log(LOG).await.unwrap();
    assert_fails(next(&mut tail).await, "deleted");
}

#[tokio::test]
async fn read_of_trimmed_batches_fails_instead_of_skipping() {
    let fixture = Fixture::new();
    let db = fixture.open().await;
    for key in ["a", "b", "c"] {
        put(&db, key, "1").await.unwrap();
    }
    fixture.partition().await.trim_with(Authority::Force, Offset(2)).await.unwrap();
    for ids in [(2..4).into(), (2..).into()] {
        let mut batches = fixture.wal().iterator(ids).await.unwrap();
        for _ in 0..2 {
            assert!(matches!(next(&mut batches).await, Err(WalError::WalTruncated(2))));
        }
    }
}

#[tokio::test]
async fn db_reader_sees_writes_only_in_log() {
    let fixture = Fixture::new();
    let db = fixture.open().await;
    put(&db, "before", "1").await.unwrap();
    let options = DbReaderOptions { manifest_poll_interval: Duration::from_millis(10), ..Default::default() };
    let reader = DbReader::builder(PATH, fixture.store.clone()).with_options(options);
    let reader = reader.with_wal_reader(Arc::new(fixture.wal())).build().await.unwrap();
    assert!(reader.get("before").await.unwrap().is_some());

    put(&db, "after", three_chunk_value()).await.unwrap();
    eventually(async || reader.get("after").await.unwrap().is_some()).await;
}
