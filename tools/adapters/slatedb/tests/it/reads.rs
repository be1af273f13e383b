//! Tests reads of a SlateDB WAL in a Tidelog log: bounded ranges, tails and `DbReader`.
//!
//! Each put is one write batch, which takes one record, or three with `three_chunk_value`. The WAL file id of a batch
//! is the offset after its last record. `next` returns a batch as the text "id: keys".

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
    // The log does not exist yet. The argument is the id after which a replay would begin.
    assert_eq!(wal.last_wal_file_id(0).await.unwrap(), 0);
    let db = fixture.open().await;
    put(&db, "a", "1").await.unwrap();
    put(&db, "b", three_chunk_value()).await.unwrap();
    put(&db, "c", "3").await.unwrap();
    assert_eq!(wal.last_wal_file_id(1).await.unwrap(), 5);

    let all_batches = [(1, "1: a"), (4, "4: b"), (5, "5: c")];
    // Try every range, including those that begin or end in the middle of batch "b".
    for ids in (0..=6).flat_map(|from| (0..=6).map(move |to| from..to)) {
        let mut batches = wal.iterator(ids.clone().into()).await.unwrap();
        for (_, batch) in all_batches.iter().filter(|(id, _)| ids.contains(id)) {
            assert_eq!(next(&mut batches).await.unwrap().as_deref(), Some(*batch), "{ids:?}");
        }
        assert_eq!(next(&mut batches).await.unwrap(), None, "{ids:?}");
    }
    // The log ends at offset 5, so a range that includes id 6 fails after the last batch.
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
        // The first write also creates the log. Field 0 of the joined results is the batch that the tail returned.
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
    // Remove "a" and "b", which have the ids 1 and 2. Both a bounded range and a tail from id 2 must then fail.
    fixture.partition().await.trim_with(Authority::Force, Offset(2)).await.unwrap();
    for ids in [(2..4).into(), (2..).into()] {
        let mut batches = fixture.wal().iterator(ids).await.unwrap();
        // The second call must fail too, instead of continuing after the gap.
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
