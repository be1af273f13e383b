//! SlateDB on three real nodes. The variable `TIDELOG` names their program.
//!
//! This program has no test harness, because it also starts itself as the writers.

mod contender;
mod fight;
mod processes;

use processes::{Nodes, PATIENCE};
use slatedb::object_store::memory::InMemory;
use slatedb::wal::WalReader;
use slatedb::{ErrorKind, Settings};
use std::sync::Arc;
use std::time::Duration;
use tidelog_slatedb::TidelogWal;

#[tokio::main]
async fn main() {
    if let [_, flag, name, store, addresses @ ..] = &std::env::args().collect::<Vec<_>>()[..]
        && flag == "--contend"
    {
        contender::run(name, store.as_ref(), addresses).await;
        std::process::exit(0);
    }
    let bounded =
        tokio::time::timeout(2 * PATIENCE, without_a_majority_writes_wait_and_then_close_the_database());
    bounded.await.expect("the test hangs");
    println!("ok: without a majority");
    fight::fighting_writers_lose_no_acknowledged_put_and_the_disk_stays_flat().await;
    println!("ok: the fight");
}

async fn without_a_majority_writes_wait_and_then_close_the_database() {
    let (mut nodes, store) = (Nodes::start(), Arc::new(InMemory::new()));
    let wal = TidelogWal::new(nodes.connect(), "wal", "db").timeout(PATIENCE);
    let hasty = wal.clone().timeout(Duration::from_secs(3)).buffer_bytes(100_000);
    // A busy host can exceed the short time-out while all nodes are up.
    let db = loop {
        let opened = async {
            let db = hasty.db_builder(store.clone(), Settings::default()).build().await?;
            db.put("durable", "1").await?.await_durable().await.map(|()| db)
        };
        match opened.await {
            Ok(db) => break db,
            Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}"),
        }
    };
    let mut tail = wal.iterator((1..).into()).await.unwrap();
    assert!(tail.next().await.unwrap().is_some());

    (0..2).for_each(|node| nodes.kill(node));
    let mut accepted = Vec::new();
    let error = loop {
        match db.put(accepted.len().to_string(), [0; 10_000]).await {
            Ok(write) => accepted.push(write),
            Err(error) => break error,
        }
        assert!(accepted.len() <= 10, "the buffer has no bound");
    };
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    for write in &accepted {
        assert!(write.await_durable().await.is_err());
    }

    (0..2).for_each(|node| nodes.begin(node));
    let db = wal.db_builder(store, Settings::default()).build().await.unwrap();
    assert!(db.get("durable").await.unwrap().is_some());
    let mut kept = Vec::new();
    for key in (0..=accepted.len()).map(|number| number.to_string()) {
        kept.push(db.get(&key).await.unwrap().map(|_| key));
    }
    assert!(kept.is_sorted_by_key(Option::is_none), "the unknown writes are no prefix: {kept:?}");

    // The tail has outlived the outage, and agrees with the replay.
    db.put("last", "2").await.unwrap().await_durable().await.unwrap();
    let mut expected = kept.into_iter().flatten().chain(["last".into()]).peekable();
    while let Some(key) = expected.peek() {
        let row = tail.next().await.unwrap().unwrap().rows.remove(0);
        if row.key != "durable" {
            assert_eq!(row.key, *key);
            expected.next();
        }
    }
    db.close().await.unwrap();
}
