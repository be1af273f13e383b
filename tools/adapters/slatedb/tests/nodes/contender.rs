//! One of the writer processes that compete for a SlateDB database in `competing_writers.rs`. It opens the database and
//! writes until it fails. It prints the number of each durable batch, and finally its error.

use crate::processes::HANG_TIMEOUT;
use slatedb::config::{GarbageCollectorDirectoryOptions, GarbageCollectorOptions};
use slatedb::object_store::local::LocalFileSystem;
use slatedb::{CloseReason, Db, ErrorKind, Settings, WriteBatch};
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidelog_client::Cluster;
use tidelog_slatedb::TidelogWal;

/// The name of the Tidelog log that holds the WAL.
pub(crate) const LOG: &str = "wal";
/// The line that a writer prints when a newer writer has fenced it.
pub(crate) const FENCED: &str = "fenced";
/// The number of batches in flight.
const IN_FLIGHT_MAX: u64 = 8;

/// Returns the row count and the value size in bytes for a batch number. Some batches exceed 2 MiB.
pub(crate) fn batch_shape(batch: u64) -> (u64, usize) {
    match batch % 32 {
        13 => (3, 800 << 10),
        even if even % 2 == 0 => (1, 100),
        _ => (2, 48 << 10),
    }
}

/// Returns the value for `key`: the key itself, repeated to about `bytes` bytes.
pub(crate) fn value(key: &str, bytes: usize) -> Vec<u8> {
    key.repeat(bytes / key.len()).into_bytes()
}

pub(crate) async fn open(cluster: Cluster, store: &Path) -> Result<Db, slatedb::Error> {
    let interval = Some(Duration::from_millis(200));
    let collector = GarbageCollectorOptions {
        wal_options: Some(GarbageCollectorDirectoryOptions {
            interval,
            min_age: Duration::ZERO,
            dry_run: false,
        }),
        // The local file system does not support the conditional update that garbage collection of manifests needs.
        manifest_options: None,
        compactions_options: None,
        compacted_options: None,
        ..Default::default()
    };
    // The manifest is practically never polled, so only the log fences a writer. Small memtables are flushed often,
    // which lets the collector trim the log. There is no compactor, so the L0 limits must never stall writes.
    let settings = Settings {
        manifest_poll_interval: Duration::from_secs(3600),
        l0_sst_size_bytes: 6 << 20,
        max_unflushed_bytes: 16 << 20,
        l0_max_ssts: 10_000,
        l0_max_ssts_per_key: 10_000,
        compactor_options: None,
        garbage_collector_options: Some(collector),
        ..Settings::default()
    };
    let store = Arc::new(LocalFileSystem::new_with_prefix(store).unwrap());
    TidelogWal::new(cluster, LOG, "db").timeout(HANG_TIMEOUT).db_builder(store, settings).build().await
}

/// Writes batches forever, with the keys "name/batch/row".
async fn write(name: &str, cluster: Cluster, store: &Path) -> Result<Infallible, slatedb::Error> {
    let db = open(cluster, store).await?;
    let mut in_flight = std::collections::VecDeque::new();
    let mut batch_number = 0;
    loop {
        let (rows, value_bytes) = batch_shape(batch_number);
        let mut batch = WriteBatch::new();
        for key in (0..rows).map(|row| format!("{name}/{batch_number}/{row}")) {
            batch.put(&key, value(&key, value_bytes));
        }
        in_flight.push_back((batch_number, db.write(batch).await?));
        batch_number += 1;
        if let Some((oldest_number, write)) =
            in_flight.pop_front_if(|(oldest, _)| batch_number - *oldest >= IN_FLIGHT_MAX)
        {
            write.await_durable().await?;
            // `println!` panics if the test process has exited, which ends this process too.
            println!("{oldest_number}");
        }
    }
}

pub(crate) async fn run(name: &str, store: &Path, addresses: &[String]) {
    let Err(error) = write(name, tidelog_client::connect(addresses).unwrap(), store).await;
    match error.kind() {
        ErrorKind::Closed(CloseReason::Fenced) => println!("{FENCED}"),
        _ => println!("{error:?}"),
    }
}
