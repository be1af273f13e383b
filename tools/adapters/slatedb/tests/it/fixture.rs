//! A test fixture for SlateDB on Tidelog, with one embedded Tidelog node for the WAL and one in-memory object store.

use async_trait::async_trait;
use slatedb::admin::Admin;
use slatedb::config::{
    CloseOptions, FlushOptions, FlushType, GarbageCollectorDirectoryOptions, GarbageCollectorOptions,
};
use slatedb::object_store::{ObjectStore, memory::InMemory};
use slatedb::wal::{WalError, WalEvent, WalIterator, WriterInit, WriterInitResult, WriterManifest};
use slatedb::{Db, Settings};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;
use tidelog::config::Config;
use tidelog::logs::Bounds;
use tidelog::{Engine, Partition};
use tidelog_slatedb::TidelogWal;

/// The name of the Tidelog log that holds the WAL.
pub(crate) const LOG: &str = "wal";
/// The path of the database in the object store.
pub(crate) const PATH: &str = "db";

pub(crate) struct Fixture {
    pub(crate) engine: Engine,
    pub(crate) store: Arc<dyn ObjectStore>,
    dir: TempDir,
}

fn start_node(dir: &TempDir) -> Engine {
    let text = format!(
        "profile = [\"laptop\"]\n[node]\nid = 1\ndata_dir = {:?}\ncreate = true\n[cluster]\nname = \"test\"\n\
         nodes = [{{ id = 1, address = \"127.0.0.1:0\" }}]\npartitions = 1\n\
         [wal]\nsegment_size = \"16MiB\"\nspare_segments = 1\n",
        dir.path().join("node")
    );
    tidelog::open(Config::parse(&text, "the test").unwrap()).wait().unwrap()
}

/// Settings without background activity. A writer does not poll the manifest, so only the log can tell it that it is
/// fenced.
pub(crate) fn settings() -> Settings {
    Settings {
        manifest_poll_interval: Duration::from_secs(3600),
        compactor_options: None,
        garbage_collector_options: None,
        ..Settings::default()
    }
}

/// Waits for the manifest poll that SlateDB makes at startup on a zero-length timer. Otherwise that poll could run
/// after a test has opened a second writer, and fence the first writer through the manifest instead of the log.
async fn after_first_poll(db: Db) -> Result<Db, slatedb::Error> {
    // The first call starts the polling task. Timers fire in order, so the second call is queued after the poll.
    db.refresh_manifest().await?;
    tokio::time::sleep(Duration::from_millis(1)).await;
    tokio::task::yield_now().await;
    db.refresh_manifest().await.map(|()| db)
}

impl Fixture {
    pub(crate) fn new() -> Fixture {
        let dir = TempDir::new().unwrap();
        Fixture { engine: start_node(&dir), store: Arc::new(InMemory::new()), dir }
    }

    /// Starts the node again after it was closed.
    pub(crate) fn restart(&mut self) {
        self.engine = start_node(&self.dir);
    }

    pub(crate) fn wal(&self) -> TidelogWal {
        self.wal_of(LOG, PATH)
    }

    pub(crate) fn wal_of(&self, log: &str, path: &str) -> TidelogWal {
        TidelogWal::new(self.engine.cluster(), log, path).timeout(Duration::from_secs(300))
    }

    pub(crate) async fn open(&self) -> Db {
        self.open_with(self.wal()).await.unwrap()
    }

    pub(crate) async fn open_with(&self, wal: TidelogWal) -> Result<Db, slatedb::Error> {
        after_first_poll(wal.db_builder(self.store.clone(), settings()).build().await?).await
    }

    /// Opens the database with a wrapper around its WAL.
    pub(crate) async fn open_with_writer_init(&self, init: impl WriterInit) -> Result<Db, slatedb::Error> {
        let builder = Db::builder(PATH, self.store.clone()).with_settings(settings());
        after_first_poll(builder.with_wal_writer(Box::new(init)).build().await?).await
    }

    /// Opens the database, and records the events of its WAL before SlateDB gets them.
    pub(crate) async fn open_observed(&self, wal: TidelogWal) -> (Db, Arc<Mutex<Vec<WalEvent>>>) {
        let events = Arc::default();
        (self.open_with_writer_init(ObservedWal(wal, Arc::clone(&events))).await.unwrap(), events)
    }

    pub(crate) async fn partition(&self) -> Partition {
        self.engine.cluster().open_log(LOG).await.unwrap().partition(0)
    }

    /// Returns the start and end offsets of the log.
    pub(crate) async fn bounds(&self) -> Bounds {
        self.partition().await.describe().await.unwrap().bounds
    }

    pub(crate) fn admin(&self, path: &str) -> Admin {
        Admin::builder(path, self.store.clone()).with_wal_admin(Arc::new(self.wal())).build()
    }

    /// Runs SlateDB's garbage collector once. Returns the start offset of the log.
    pub(crate) async fn collect(&self, min_age: Duration, dry_run: bool) -> u64 {
        let wal_options = Some(GarbageCollectorDirectoryOptions { interval: None, min_age, dry_run });
        self.admin(PATH)
            .run_gc_once(GarbageCollectorOptions { wal_options, ..Default::default() })
            .await
            .unwrap();
        self.bounds().await.start.0
    }
}

/// A WAL, and the list in which its events are recorded.
struct ObservedWal(TidelogWal, Arc<Mutex<Vec<WalEvent>>>);

#[async_trait]
impl WriterInit for ObservedWal {
    async fn fence_and_init(&self, manifest: &mut WriterManifest) -> Result<WriterInitResult, WalError> {
        let result = self.0.fence_and_init(manifest).await?;
        let events = Arc::clone(&self.1);
        result.wal_writer.observer().subscribe(Arc::new(move |event| events.lock().unwrap().push(event)))?;
        Ok(result)
    }
}

pub(crate) async fn put(db: &Db, key: &str, value: impl AsRef<[u8]>) -> Result<(), slatedb::Error> {
    db.put(key, value).await?.await_durable().await
}

pub(crate) async fn flush_memtable(db: &Db) {
    db.flush_with_options(FlushOptions { flush_type: FlushType::MemTable }).await.unwrap();
}

/// Closes a database without a flush, so that its last writes are only in the log.
pub(crate) async fn close_without_flush(db: Db) {
    db.close_with_options(CloseOptions { flush_type: None }).await.unwrap();
}

pub(crate) async fn keys(db: &Db) -> Vec<String> {
    let mut rows = db.scan(..).await.unwrap();
    let mut keys = Vec::new();
    while let Some(row) = rows.next().await.unwrap() {
        keys.push(String::from_utf8(row.key.to_vec()).unwrap());
    }
    keys
}

/// Returns the WAL file id and the keys of the next write batch, as in `3: a b`.
pub(crate) async fn next(batches: &mut Box<dyn WalIterator>) -> Result<Option<String>, WalError> {
    Ok(batches.next().await?.map(|batch| {
        let keys: Vec<_> = batch.rows.iter().map(|row| String::from_utf8_lossy(&row.key)).collect();
        format!("{}: {}", batch.last_consumed_wal_file_id, keys.join(" "))
    }))
}

/// A value that is large enough to be split into three chunks, each of which is one record.
pub(crate) fn three_chunk_value() -> Vec<u8> {
    vec![3; 600 << 10]
}

#[track_caller]
pub(crate) fn assert_fails<T>(result: Result<T, impl std::fmt::Display>, expected_text: &str) {
    let Err(error) = result else { panic!("the call succeeded instead of failing with {expected_text:?}") };
    assert!(error.to_string().contains(expected_text), "{error}");
}

pub(crate) async fn eventually(condition: impl AsyncFn() -> bool) {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(300), wait).await.expect("the condition never held");
}
