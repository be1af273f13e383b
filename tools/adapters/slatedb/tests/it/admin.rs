//! Tests garbage collection, deletion and clones of a SlateDB database whose WAL is a Tidelog log.
//!
//! Each put is one write batch. It takes one offset of the log, or three with `three_chunk_value`. `Fixture::collect`
//! runs the garbage collector, and returns the offset at which the log then starts.

use crate::fixture::*;
use slatedb::admin::CloneSourceSpec;
use slatedb::config::{
    CheckpointOptions, CheckpointScope, GarbageCollectorDirectoryOptions, GarbageCollectorOptions,
};
use slatedb::wal::WalAdmin;
use slatedb::{DbReader, DbReaderMode, Settings};
use std::sync::Arc;
use std::time::Duration;

#[tokio::test]
async fn collector_retains_referenced_and_recent_batches() {
    let fixture = Fixture::new();
    // The offsets will be: "a" 0, "b" 1, "checkpoint" 2, "d" 3, "e" 4 to 6, and "logged" 7.
    let db = fixture.open().await;
    put(&db, "a", "1").await.unwrap();
    put(&db, "b", "2").await.unwrap();
    assert_eq!(fixture.collect(Duration::ZERO, /* dry_run */ false).await, 0);
    flush_memtable(&db).await;
    let options = CheckpointOptions::default();
    // This checkpoint references no batch, so it does not hold back the collector.
    db.create_checkpoint(CheckpointScope::Durable, &options).await.unwrap();
    put(&db, "checkpoint", "3").await.unwrap();
    let checkpoint = db.create_checkpoint(CheckpointScope::Durable, &options).await.unwrap().id;
    put(&db, "d", "4").await.unwrap();
    put(&db, "e", three_chunk_value()).await.unwrap();
    flush_memtable(&db).await;
    put(&db, "logged", "6").await.unwrap();

    // A dry run removes nothing, nor does a minimum age of a day. Otherwise the log is trimmed up to the batch that the
    // second checkpoint references.
    assert_eq!(fixture.collect(Duration::ZERO, /* dry_run */ true).await, 0);
    assert_eq!(fixture.collect(Duration::from_secs(86_400), /* dry_run */ false).await, 0);
    assert_eq!(fixture.collect(Duration::ZERO, /* dry_run */ false).await, 2);
    let reader = DbReader::builder(PATH, fixture.store.clone()).with_wal_reader(Arc::new(fixture.wal()));
    let reader = reader.with_reader_mode(DbReaderMode::Checkpoint(checkpoint)).build().await.unwrap();
    assert!(reader.get("checkpoint").await.unwrap().is_some() && reader.get("d").await.unwrap().is_none());

    // SlateDB also references the last flushed batch, "e", so all its chunks are retained.
    fixture.admin(PATH).delete_checkpoint(checkpoint).await.unwrap();
    assert_eq!(fixture.collect(Duration::ZERO, /* dry_run */ false).await, 4);
    assert_eq!(keys(&fixture.open().await).await, ["a", "b", "checkpoint", "d", "e", "logged"]);
}

#[tokio::test]
async fn database_trims_its_log_automatically() {
    let fixture = Fixture::new();
    let interval = Duration::from_millis(10);
    let wal_options = Some(GarbageCollectorDirectoryOptions {
        interval: Some(interval),
        min_age: interval,
        dry_run: false,
    });
    let garbage_collector_options = Some(GarbageCollectorOptions { wal_options, ..Default::default() });
    let settings = Settings { garbage_collector_options, ..settings() };
    let db = fixture.wal().db_builder(fixture.store.clone(), settings).build().await.unwrap();
    for key in ["a", "b", "c"] {
        put(&db, key, "1").await.unwrap();
    }
    flush_memtable(&db).await;
    // Only the last flushed batch, "c" at offset 2, is still referenced.
    eventually(async || fixture.bounds().await.start.0 == 2).await;
}

#[tokio::test]
async fn deleting_database_deletes_only_its_own_log() {
    let fixture = Fixture::new();
    let db = fixture.open().await;
    put(&db, "a", "1").await.unwrap();
    close_without_flush(db).await;
    let wal = fixture.wal();
    let other_path = "other".into();
    let log_description = "Tidelog log wal".to_owned();
    // The WAL rejects the path of another database.
    assert_fails(wal.delete_wal(&other_path, /* dry_run */ false).await, "not of other");
    let collector = wal.garbage_collector(&other_path);
    assert_fails(
        collector.collect(vec![(2..).into()], Duration::ZERO, /* dry_run */ false).await,
        "not of other",
    );
    // An unconfirmed deletion is a dry run: it lists the log, but leaves it intact.
    assert!(fixture.admin(PATH).delete_db(/* confirm */ false).await.unwrap().contains(&log_description));
    assert_eq!(fixture.bounds().await.start.0, 0);

    assert!(fixture.admin(PATH).delete_db(/* confirm */ true).await.unwrap().contains(&log_description));
    assert!(fixture.engine.cluster().open_log(LOG).await.is_err());
    assert!(wal.delete_wal(&PATH.into(), /* dry_run */ false).await.unwrap().is_empty());
    assert!(keys(&fixture.open().await).await.is_empty());
}

#[tokio::test]
async fn clone_is_rejected_until_all_writes_are_flushed() {
    let fixture = Fixture::new();
    let db = fixture.open().await;
    let clone_to = async |path| {
        let checkpoint =
            db.create_checkpoint(CheckpointScope::Durable, &CheckpointOptions::default()).await?;
        let source = CloneSourceSpec::with_checkpoint(PATH, checkpoint.id);
        fixture.admin(path).create_clone_builder_from_source(source).build().await
    };
    put(&db, "a", "1").await.unwrap();
    // "a" has the WAL file id 1. It lies in the range of ids (0, 1], but not in (1, 1].
    assert!(!fixture.wal().is_empty(&PATH.into(), 0, 1).await.unwrap());
    assert!(fixture.wal().is_empty(&PATH.into(), 1, 1).await.unwrap());
    assert_fails(clone_to("refused").await, "Flush the memtable");

    db.put("b", "2").await.unwrap();
    flush_memtable(&db).await;
    clone_to("clone").await.unwrap();
    let open_clone = || fixture.open_with(fixture.wal_of("wal-of-clone", "clone"));
    put(&open_clone().await.unwrap(), "c", "3").await.unwrap();
    assert_eq!(keys(&open_clone().await.unwrap()).await, ["a", "b", "c"]);
    assert_eq!(keys(&db).await, ["a", "b"]);
}
