//! Tests SlateDB with its WAL on three real Tidelog nodes. The environment variable `TIDELOG` gives the path of the
//! node binary.
//!
//! This binary does not use the test harness, because it also spawns itself as the writer processes.

mod competing_writers;
mod contender;
mod processes;

use processes::{HANG_TIMEOUT, Nodes};
use slatedb::object_store::memory::InMemory;
use slatedb::wal::WalReader;
use slatedb::{ErrorKind, Settings};
use std::sync::Arc;
use std::time::Duration;
use tidelog_slatedb::TidelogWal;

#[tokio::main]
async fn main() {
    // With `--contend`, this process is one of the writers that `competing_writers` spawns.
    if let [_, flag, name, store, addresses @ ..] = &std::env::args().collect::<Vec<_>>()[..]
        && flag == "--contend"
    {
        contender::run(name, store.as_ref(), addresses).await;
        std::process::exit(0);
    }
    let test_with_timeout =
        tokio::time::timeout(2 * HANG_TIMEOUT, quorum_loss_blocks_writes_then_closes_database());
    test_with_timeout.await.expect("the test hangs");
    println!("ok: without a majority");
    competing_writers::competing_writers_lose_nothing_and_disk_usage_stays_bounded().await;
    println!("ok: the fight");
}

async fn quorum_loss_blocks_writes_then_closes_database() {
    let mut nodes = Nodes::start();
    let store = Arc::new(InMemory::new());
    let wal = TidelogWal::new(nodes.connect(), "wal", "db").timeout(HANG_TIMEOUT);
    let short_timeout_wal = wal.clone().timeout(Duration::from_secs(3)).buffer_bytes(100_000);
    // Retry, because a busy host can exceed the short timeout even while all nodes are up.
    let db = loop {
        let open_and_write = async {
            let db = short_timeout_wal.db_builder(store.clone(), Settings::default()).build().await?;
            db.put("durable", "1").await?.await_durable().await.map(|()| db)
        };
        match open_and_write.await {
            Ok(db) => break db,
            Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}"),
        }
    };
    // Tail the WAL from its first file id, and keep the tail open through the outage.
    let mut tail = wal.iterator((1..).into()).await.unwrap();
    assert!(tail.next().await.unwrap().is_some());

    // Kill two of the three nodes. Puts are then accepted until the buffer is full (ten values of 10,000 bytes), and
    // the next put blocks until the short timeout closes the database.
    (0..2).for_each(|node| nodes.kill(node));
    let mut accepted_writes = Vec::new();
    let error = loop {
        match db.put(accepted_writes.len().to_string(), [0; 10_000]).await {
            Ok(write) => accepted_writes.push(write),
            Err(error) => break error,
        }
        assert!(accepted_writes.len() <= 10, "more writes were accepted than fit in the buffer");
    };
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    for write in &accepted_writes {
        assert!(write.await_durable().await.is_err());
    }

    // Restore the quorum. The writes of the outage may or may not have been committed, but those that were must form a
    // prefix.
    (0..2).for_each(|node| nodes.spawn(node));
    let db = wal.db_builder(store, Settings::default()).build().await.unwrap();
    assert!(db.get("durable").await.unwrap().is_some());
    let mut surviving_keys = Vec::new();
    for key in (0..=accepted_writes.len()).map(|number| number.to_string()) {
        surviving_keys.push(db.get(&key).await.unwrap().map(|_| key));
    }
    assert!(
        surviving_keys.is_sorted_by_key(Option::is_none),
        "the surviving writes with an unknown outcome are not a prefix: {surviving_keys:?}"
    );

    // The tail has survived the outage, and must agree with the replay.
    db.put("last", "2").await.unwrap().await_durable().await.unwrap();
    let mut expected = surviving_keys.into_iter().flatten().chain(["last".into()]).peekable();
    while let Some(key) = expected.peek() {
        let row = tail.next().await.unwrap().unwrap().rows.remove(0);
        // Skip duplicates of "durable" from the retries at the start.
        if row.key != "durable" {
            assert_eq!(row.key, *key);
            expected.next();
        }
    }
    db.close().await.unwrap();
}
