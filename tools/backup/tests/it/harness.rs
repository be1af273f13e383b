//! The test harness: simulated clusters, an in-memory destination for their backups, and helpers to compare logs.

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
/// the age determines the cluster's time.
pub(crate) fn start_cluster(
    nodes: u64,
    age_secs: u32,
    state_machines: impl FnMut(NodeId) -> MachineFactory + 'static,
) -> TestCluster {
    let mut cluster = TestCluster::with(
        nodes + u64::from(age_secs),
        nodes,
        &[("retention.follower_bytes", "0B")],
        state_machines,
    );
    cluster.run_for(age_secs * SECOND);
    cluster
}

pub(crate) fn create_log(cluster: &mut TestCluster, name: &str, options: LogOptions) -> Partition {
    cluster.run(cluster.client().cluster().create_log(name, options)).unwrap().partition(0)
}

pub(crate) fn open_log(cluster: &mut TestCluster, name: &str) -> Partition {
    cluster.run(cluster.client().cluster().open_log(name)).unwrap().partition(0)
}

/// Appends batches of three records, each batch with a different timestamp.
pub(crate) fn append(cluster: &mut TestCluster, log: &Partition, batches: u8, record_bytes: usize) {
    for batch in 0..batches {
        cluster.run_for(SECOND / 100);
        cluster.run(log.append(Batch::from_iter((0..3).map(|i| vec![batch ^ i; record_bytes])))).unwrap();
    }
}

/// Returns each record's offset, timestamp and checksum, and whether it is in the same batch as the previous record.
pub(crate) fn log_content(cluster: &mut TestCluster, log: &Partition) -> Vec<(u64, ReplicatedMs, u32, bool)> {
    let (records, mut previous_index) = (cluster.run(log.read(..).try_collect::<Vec<_>>()).unwrap(), None);
    let summaries = records.iter().map(|it| {
        (
            it.offset.0,
            it.timestamp,
            tidelog_types::checksum(&it.payload),
            previous_index.replace(it.index) == Some(it.index),
        )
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
    /// The number of files copied since the current stage began, or `None` during verification.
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
            store: Store::new(objects.clone(), "place", |_| async {}),
            objects,
            files_copied: Cell::new(None),
        }
    }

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
                std::pin::pin!(std::future::pending()),
            )
            .await
        })
    }

    pub(crate) fn list(&self) -> Vec<ListedBackup> {
        run_without_cluster(tidelog_backup::list(&self.store)).unwrap()
    }

    /// Verifies all backups, and returns their faults.
    pub(crate) fn faults(&self) -> Vec<String> {
        run_without_cluster(tidelog_backup::verify(&self.store, None, self))
            .unwrap()
            .into_iter()
            .flat_map(|it| it.faults)
            .collect()
    }

    /// Prunes as many backups as possible.
    pub(crate) fn prune(&self, forget: &[u64]) -> Result<PruneOutcome, Error> {
        run_without_cluster(tidelog_backup::prune(
            &self.store,
            &PruneOptions { now_ms: u64::MAX, forget: forget.into(), ..Default::default() },
            self,
        ))
    }

    /// Returns the first file whose path contains `pattern`.
    pub(crate) fn file(&self, pattern: &str) -> (String, Bytes) {
        self.files().into_iter().find(|(path, _)| path.contains(pattern)).unwrap()
    }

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

    /// Drives a new call until it has copied `files` files, and returns the unfinished call.
    pub(crate) fn run_until_copied<F: Future<Output: std::fmt::Debug> + Unpin>(
        &self,
        cluster: &mut TestCluster,
        mut call: F,
        files: u64,
    ) -> F {
        self.files_copied.set(None);
        cluster.until(|_| {
            let result = (&mut call).now_or_never();
            assert!(result.is_none(), "{result:?}");
            (self.files_copied.get() >= Some(files)).then_some(())
        });
        call
    }

    pub(crate) fn files(&self) -> Vec<(String, Bytes)> {
        let read = self.objects.list(None).and_then(async |it| {
            Ok((it.location.to_string(), self.objects.get(&it.location).await?.bytes().await?))
        });
        read.try_collect().now_or_never().unwrap().unwrap()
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
