//! The test harness: simulated clusters, an in-memory destination, and helpers to compare logs.

use bytes::Bytes;
use futures_util::{FutureExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::{ObjectStore, ObjectStoreExt};
use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tidelog::embedded::MachineFactory;
use tidelog::{Batch, NodeId};
use tidelog_backup::{
    BackupOptions, BackupOutcome, Error, ListedBackup, Progress, PruneOptions, PruneOutcome, RestoreOptions,
    RestoreOutcome, Store,
};
use tidelog_client::reads::ReplicatedMs;
use tidelog_client::{LogOptions, Partition};
use tidelog_testing::TestCluster;

pub(crate) const SECOND: Duration = Duration::from_secs(1);

pub(crate) fn no_state_machines(_: NodeId) -> MachineFactory {
    Box::new(|_| None)
}

/// Returns a cluster that has already run for `age_secs` seconds. All simulations begin at the same wall-clock time, so
/// the age determines the cluster's time. The target of a restore is usually given a higher age than the source, so
/// that the saved timestamps are not in its future.
pub(crate) fn start_cluster(
    nodes: u64,
    age_secs: u32,
    state_machines: impl FnMut(NodeId) -> MachineFactory + 'static,
) -> TestCluster {
    // The first argument is the seed. The setting keeps leaders from retaining trimmed entries for lagging followers.
    let mut cluster = TestCluster::with(
        nodes + u64::from(age_secs),
        nodes,
        &[("retention.follower_bytes", "0B")],
        state_machines,
    );
    cluster.run_for(age_secs * SECOND);
    cluster
}

/// Creates a log, and returns its first partition.
pub(crate) fn create_log(cluster: &mut TestCluster, name: &str, options: LogOptions) -> Partition {
    cluster.run(cluster.client().cluster().create_log(name, options)).unwrap().partition(0)
}

/// Returns the first partition of an existing log.
pub(crate) fn open_log(cluster: &mut TestCluster, name: &str) -> Partition {
    cluster.run(cluster.client().cluster().open_log(name)).unwrap().partition(0)
}

/// Appends `batches` batches of three records of `record_bytes` bytes. Each batch gets a different timestamp.
pub(crate) fn append_batches(cluster: &mut TestCluster, log: &Partition, batches: u8, record_bytes: usize) {
    for batch in 0..batches {
        cluster.run_for(SECOND / 100);
        cluster.run(log.append(Batch::from_iter((0..3).map(|i| vec![batch ^ i; record_bytes])))).unwrap();
    }
}

/// The properties of a record that a restore must preserve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RecordSummary {
    offset: u64,
    pub(crate) timestamp: ReplicatedMs,
    /// The checksum of the payload.
    pub(crate) checksum: u32,
    /// Whether the record is in the same batch as the previous record.
    continues_batch: bool,
}

/// Returns a summary of each record in the log.
pub(crate) fn log_content(cluster: &mut TestCluster, log: &Partition) -> Vec<RecordSummary> {
    let records = cluster.run(log.read(..).try_collect::<Vec<_>>()).unwrap();
    let mut previous_index = None;
    let summaries = records.iter().map(|record| RecordSummary {
        offset: record.offset.0,
        timestamp: record.timestamp,
        checksum: tidelog_types::checksum(&record.payload),
        continues_batch: previous_index.replace(record.index) == Some(record.index),
    });
    summaries.collect()
}

#[track_caller]
pub(crate) fn assert_fails_with<T: std::fmt::Debug>(result: Result<T, Error>, expected: &str) {
    let message = result.unwrap_err().to_string();
    assert!(message.contains(expected), "{message}");
}

/// Runs a call that uses only the in-memory store, and so needs no simulated cluster.
pub(crate) fn run_without_cluster<T>(call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    tidelog_backup::block_on(call)
}

/// Returns the options that restore only `log`, under `new_name`.
pub(crate) fn single_log(log: &str, new_name: &str) -> RestoreOptions {
    RestoreOptions { log: Some((log.into(), new_name.into())), ..RestoreOptions::default() }
}

/// An in-memory backup destination. It also receives progress reports, so that a test can pause a call partway through.
pub(crate) struct Destination {
    pub(crate) objects: Arc<InMemory>,
    pub(crate) store: Store,
    /// The number of files copied since the current stage of the backup or restore began. `None` before the first
    /// stage, and during a stage that only verifies files.
    files_copied: Cell<Option<u64>>,
}

impl Progress for Destination {
    fn begin_stage(&self, title: &str, _: u64) {
        self.files_copied.set((!title.starts_with("verifying")).then_some(0));
    }

    fn on_transferred(&self, _: u64) {
        self.files_copied.update(|files| files.map(|files| files + 1));
    }
}

impl Destination {
    pub(crate) fn new() -> Destination {
        let objects = Arc::new(InMemory::new());
        Destination {
            // The last argument makes retries immediate.
            store: Store::new(objects.clone(), "place", |_| async {}),
            objects,
            files_copied: Cell::new(None),
        }
    }

    /// Returns a backup call that has not begun. It makes progress only while the test polls it.
    pub(crate) fn backup_future(
        &self,
        cluster: &TestCluster,
    ) -> Pin<Box<dyn Future<Output = Result<BackupOutcome, Error>> + '_>> {
        self.backup_future_with(cluster, BackupOptions::default())
    }

    pub(crate) fn backup_future_with(
        &self,
        cluster: &TestCluster,
        options: BackupOptions,
    ) -> Pin<Box<dyn Future<Output = Result<BackupOutcome, Error>> + '_>> {
        let client = cluster.client();
        Box::pin(async move {
            tidelog_backup::create(
                &client,
                &self.store,
                &options,
                self,
                // The signal to stop, which never comes.
                std::pin::pin!(std::future::pending()),
            )
            .await
        })
    }

    pub(crate) fn list(&self) -> Vec<ListedBackup> {
        run_without_cluster(tidelog_backup::list(&self.store)).unwrap()
    }

    /// Verifies all backups, and returns a message for each missing or corrupt file.
    pub(crate) fn faults(&self) -> Vec<String> {
        run_without_cluster(tidelog_backup::verify(&self.store, None, self))
            .unwrap()
            .into_iter()
            .flat_map(|it| it.faults)
            .collect()
    }

    /// Prunes as many old backups as possible. The backups in `forget` are discarded if their manifests are unreadable.
    pub(crate) fn prune(&self, forget: &[u64]) -> Result<PruneOutcome, Error> {
        run_without_cluster(tidelog_backup::prune(
            &self.store,
            &PruneOptions { now_ms: u64::MAX, forget: forget.into(), ..Default::default() },
            self,
        ))
    }

    /// Returns the path and the content of the first file whose path contains `pattern`.
    pub(crate) fn file(&self, pattern: &str) -> (String, Bytes) {
        self.files().into_iter().find(|(path, _)| path.contains(pattern)).unwrap()
    }

    /// Returns a restore call that has not begun. It makes progress only while the test polls it.
    pub(crate) fn restore_future(
        &self,
        cluster: &TestCluster,
        options: RestoreOptions,
    ) -> Pin<Box<dyn Future<Output = Result<RestoreOutcome, Error>> + '_>> {
        let client = cluster.client();
        Box::pin(async move { tidelog_backup::restore(&client, &self.store, &options, self).await })
    }

    pub(crate) fn back_up(&self, cluster: &mut TestCluster) -> BackupOutcome {
        cluster.run(self.backup_future(cluster)).unwrap()
    }

    pub(crate) fn restore(
        &self,
        cluster: &mut TestCluster,
        options: RestoreOptions,
    ) -> Result<RestoreOutcome, Error> {
        cluster.run(self.restore_future(cluster, options))
    }

    /// Drives a new backup or restore call until it has copied `files` files, and returns the unfinished call. With 0,
    /// the call is paused just before it copies its first file.
    pub(crate) fn run_until_copied<F: Future<Output: std::fmt::Debug> + Unpin>(
        &self,
        cluster: &mut TestCluster,
        mut call: F,
        files: u64,
    ) -> F {
        self.files_copied.set(None);
        cluster.until(|_| {
            let result = (&mut call).now_or_never();
            assert!(result.is_none(), "the call ended before it could be paused: {result:?}");
            (self.files_copied.get() >= Some(files)).then_some(())
        });
        call
    }

    /// Returns the path and the content of every file.
    pub(crate) fn files(&self) -> Vec<(String, Bytes)> {
        let files = self.objects.list(None).and_then(async |object| {
            Ok((object.location.to_string(), self.objects.get(&object.location).await?.bytes().await?))
        });
        files.try_collect().now_or_never().unwrap().unwrap()
    }

    /// Overwrites the file at `path`, or deletes it if `content` is `None`.
    pub(crate) fn set_file(&self, path: &str, content: Option<Bytes>) {
        match content {
            Some(content) => {
                drop(self.objects.put(&path.into(), content.into()).now_or_never().unwrap().unwrap())
            }
            None => self.objects.delete(&path.into()).now_or_never().unwrap().unwrap(),
        }
    }
}
