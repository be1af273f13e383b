//! Tests the writer of a SlateDB WAL in a Tidelog log: replay, fencing, durability events and failures.
//!
//! A write batch is stored as one or more chunks, and its WAL file id is the offset after the last chunk. A database
//! that opens first fences its predecessor in the manifest, and then in the log, where the manifest's writer epoch is
//! the fencing token.

use crate::fixture::*;
use async_trait::async_trait;
use slatedb::config::{PutOptions, Ttl, WriteOptions};
use slatedb::wal::{WalError, WalEvent, WriterInit, WriterInitResult, WriterManifest};
use slatedb::{CloseReason, ErrorKind, WriteBatch};
use std::sync::Arc;
use std::time::Duration;
use tidelog::logs::LogChange;
use tidelog::writes::{AppendOptions, Authority};
use tidelog::{Fence, LogOptions, Offset};
use tidelog_slatedb::TidelogWal;
use tokio::sync::Barrier;

const FENCED: ErrorKind = ErrorKind::Closed(CloseReason::Fenced);

#[tokio::test]
async fn replay_restores_writes_after_last_memtable_flush() {
    let mut fixture = Fixture::new();
    let db = fixture.open().await;
    put(&db, "deleted", "1").await.unwrap();
    put(&db, "flushed", "2").await.unwrap();
    flush_memtable(&db).await;
    db.delete("deleted").await.unwrap();
    let expiring = PutOptions { ttl: Ttl::ExpireAfterMillis(1 << 40) };
    db.put_with_options("logged", "3", &expiring, &WriteOptions::default()).await.unwrap();
    db.flush().await.unwrap();
    let logged_row = db.get_key_value("logged").await.unwrap();
    close_without_flush(db).await;
    fixture.engine.close().wait().unwrap();
    fixture.restart();

    // Remove the two flushed batches from the log, so that a replay that wrongly began at offset 0 would fail.
    fixture.partition().await.trim_with(Authority::Force, Offset(2)).await.unwrap();
    let db = fixture.open().await;
    assert_eq!(keys(&db).await, ["flushed", "logged"]);
    assert_eq!(db.get_key_value("logged").await.unwrap(), logged_row);
}

#[tokio::test]
async fn later_writer_fences_earlier_writer_through_log() {
    let fixture = Fixture::new();
    let (first, events) = fixture.open_observed(fixture.wal()).await;
    put(&first, "before", "1").await.unwrap();
    let second = fixture.open().await;
    assert_eq!(put(&first, "too late", "2").await.unwrap_err().kind(), FENCED);
    let Some(WalEvent::WalClosed(status)) = events.lock().unwrap().pop() else {
        panic!("the last event is not `WalClosed`")
    };
    assert!(matches!(status.closed_reason, Some(WalError::Fenced)) && status.last_flushed_wal_id == 1);
    // The second writer has epoch 2.
    assert_eq!(fixture.partition().await.describe().await.unwrap().writer_token, Some(2));

    put(&second, "after", "3").await.unwrap();
    close_without_flush(second).await;
    assert_eq!(keys(&fixture.open().await).await, ["after", "before"]);
}

/// A writer that pauses after fencing the manifest and before fencing the log. It meets the test twice at the barrier:
/// when the pause begins, and when it ends.
struct PausedWal(TidelogWal, Arc<Barrier>);

#[async_trait]
impl WriterInit for PausedWal {
    async fn fence_and_init(&self, manifest: &mut WriterManifest) -> Result<WriterInitResult, WalError> {
        self.1.wait().await;
        self.1.wait().await;
        self.0.fence_and_init(manifest).await
    }
}

#[tokio::test]
async fn writer_superseded_during_open_does_not_fence_successor() {
    let fixture = Fixture::new();
    let barrier = Arc::new(Barrier::new(2));
    let (paused_open, successor) =
        tokio::join!(fixture.open_with_writer_init(PausedWal(fixture.wal(), barrier.clone())), async {
            barrier.wait().await;
            let successor = fixture.open().await;
            barrier.wait().await;
            successor
        });
    assert_eq!(paused_open.err().map(|error| error.kind()), Some(FENCED));
    put(&successor, "a", "1").await.unwrap();
}

#[tokio::test]
async fn write_between_manifest_and_log_fencing_is_replayed() {
    let fixture = Fixture::new();
    let barrier = Arc::new(Barrier::new(2));
    let first = fixture.open().await;
    put(&first, "before", "1").await.unwrap();
    let (second, ()) =
        tokio::join!(fixture.open_with_writer_init(PausedWal(fixture.wal(), barrier.clone())), async {
            barrier.wait().await;
            put(&first, "between", "2").await.unwrap();
            barrier.wait().await;
        });
    assert_eq!(keys(&second.unwrap()).await, ["before", "between"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_are_reported_in_order_before_flush_returns() {
    let fixture = Fixture::new();
    let (db, events) = fixture.open_observed(fixture.wal()).await;
    let mut last_wal_id = 0;
    let mut expected_ids_and_seqs = Vec::new();
    for number in 0..300 {
        let (value, records) = if number % 100 == 50 { (three_chunk_value(), 3) } else { (vec![1], 1) };
        last_wal_id += records;
        expected_ids_and_seqs
            .push((last_wal_id, Some(db.put(format!("{number}"), value).await.unwrap().seqnum())));
    }
    db.flush().await.unwrap();
    assert_eq!(events.lock().unwrap().len(), expected_ids_and_seqs.len());
    assert_eq!(fixture.bounds().await.end.0, last_wal_id);
    db.close().await.unwrap();

    let mut events = events.lock().unwrap();
    let Some(WalEvent::WalClosed(final_status)) = events.pop() else {
        panic!("the last event is not `WalClosed`")
    };
    assert!(matches!(final_status.closed_reason, Some(WalError::Closed)));
    assert_eq!((final_status.estimated_bytes, final_status.buffered_wal_entries_count), (0, 0));
    let reported = events.iter().map(|event| match event {
        WalEvent::WalFlushed(status) => (status.last_flushed_wal_id, status.last_flushed_seq),
        WalEvent::WalClosed(_) => panic!("the WAL closed twice"),
    });
    assert_eq!(reported.collect::<Vec<_>>(), expected_ids_and_seqs);
}

#[tokio::test]
async fn batch_larger_than_2_mib_is_replayed_atomically() {
    // A 3 MiB value. The prime period makes a misplaced chunk visible.
    let value: Vec<u8> = (0..3 << 20).map(|i| (i % 251) as u8).collect();
    let batch = |name: &str| {
        let mut batch = WriteBatch::new();
        batch.put(format!("{name} 1"), "small");
        batch.put(format!("{name} 2"), &value);
        batch.put(format!("{name} 3"), &value);
        batch
    };
    // The log's 4 MiB quota makes the writer fail in the middle of the 6 MiB batch.
    let fixture = Fixture::new();
    let options = LogOptions::until_trimmed().quota(4 << 20);
    fixture.engine.cluster().create_log(LOG, options).await.unwrap();
    let db = fixture.open().await;
    assert_fails(async { db.write(batch("torn")).await?.await_durable().await }.await, "quota");
    assert!(fixture.bounds().await.end.0 > 1, "some chunks are in the log");

    // Without the quota, the replay discards the torn batch. A new batch succeeds although it exceeds the buffer.
    fixture.engine.cluster().alter_log(LOG, LogChange::new().quota(None)).await.unwrap();
    let db = fixture.open_with(fixture.wal().buffer_bytes(1 << 20)).await.unwrap();
    assert!(keys(&db).await.is_empty());
    db.write(batch("whole")).await.unwrap().await_durable().await.unwrap();
    close_without_flush(db).await;
    let db = fixture.open().await;
    assert_eq!(keys(&db).await, ["whole 1", "whole 2", "whole 3"]);
    assert!(db.get("whole 3").await.unwrap().unwrap() == value);
}

#[tokio::test]
async fn write_waits_while_buffer_is_full() {
    let fixture = Fixture::new();
    let (db, events) = fixture.open_observed(fixture.wal().buffer_bytes(4096)).await;
    let value = [0; 1000];
    let mut writes = tokio::task::JoinSet::new();
    for number in 0..200 {
        let db = db.clone();
        writes.spawn(async move { put(&db, &format!("{number}"), value).await.unwrap() });
    }
    writes.join_all().await;
    let events = events.lock().unwrap();
    assert_eq!(events.len(), 200);
    // The buffer may exceed its limit by one batch, and each event has just released one batch, so the rest must be
    // below the limit.
    for event in events.iter() {
        assert!(matches!(event, WalEvent::WalFlushed(status) if status.estimated_bytes < 4096), "{event:?}");
    }
}

#[tokio::test]
async fn node_shutdown_closes_database() {
    let mut fixture = Fixture::new();
    let db = fixture.open().await;
    put(&db, "durable", "1").await.unwrap();
    fixture.engine.close().wait().unwrap();
    assert_eq!(put(&db, "refused", "2").await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(db.status().close_reason.is_some() && db.flush().await.is_err());
    fixture.restart();
    assert_eq!(keys(&fixture.open().await).await, ["durable"]);
}

#[tokio::test]
async fn foreign_record_fails_writer_and_replay() {
    let fixture = Fixture::new();
    let db = fixture.open().await;
    // The log rejects an append without a fencing token, so borrow the database's token, its epoch 1.
    let with_writer_token = AppendOptions::new().fence(Fence::writer(1));
    assert!(fixture.partition().await.append("without a fence").await.is_err());
    fixture.partition().await.append_with(with_writer_token, "stray").await.unwrap();
    // The stray record has taken offset 0, so the batch does not get the id that the writer predicted.
    assert_fails(put(&db, "a", "1").await, "ends at offset 2 instead of 1");
    assert_fails(fixture.open_with(fixture.wal()).await, "offset 0 is no piece of a write batch");
}

#[tokio::test]
async fn log_inconsistent_with_manifest_is_rejected() {
    let fixture = Fixture::new();
    let other_log = "other";
    let cluster = fixture.engine.cluster();
    let db = fixture.open().await;
    put(&db, "a", "1").await.unwrap();
    // A new database must not take over a log that already has a writer, and must leave that writer working.
    assert_fails(fixture.open_with(fixture.wal_of(LOG, "another db")).await, "belongs to another database");
    put(&db, "b", "2").await.unwrap();
    flush_memtable(&db).await;
    put(&db, "c", "3").await.unwrap();
    close_without_flush(db).await;

    // The manifest now references three records. Point the database at a log that is missing, then empty, then has a
    // retention policy, and finally at an invalid log name.
    let open_on_other_log = || fixture.open_with(fixture.wal_of(other_log, PATH));
    assert_fails(open_on_other_log().await, "records up to offset 3 are needed");
    assert!(cluster.open_log(other_log).await.is_err(), "no log was created");
    cluster.create_log(other_log, LogOptions::until_trimmed()).await.unwrap();
    assert_fails(open_on_other_log().await, "records up to offset 3 are needed");
    cluster
        .alter_log(other_log, LogChange::new().retention_age(Some(Duration::from_secs(60))))
        .await
        .unwrap();
    assert_fails(open_on_other_log().await, "has a retention");
    assert_fails(fixture.open_with(fixture.wal_of("a/b", PATH)).await, "Tidelog log \"a/b\"");

    // Remove "c" from the database's own log, although the replay needs it.
    fixture.partition().await.trim_with(Authority::Force, Offset(3)).await.unwrap();
    assert_fails(fixture.open_with(fixture.wal()).await, "truncated");
}
