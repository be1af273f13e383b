//! Clusters, a destination for their backups, and the comparison of logs.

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

pub(crate) fn no_machines(_: NodeId) -> MachineFactory {
    Box::new(|_| None)
}

/// Returns a cluster that has run for `age` seconds. All simulated worlds begin at the same time.
pub(crate) fn cluster(
    nodes: u64,
    age: u32,
    machines: impl FnMut(NodeId) -> MachineFactory + 'static,
) -> TestCluster {
    let mut cluster =
        TestCluster::with(nodes + u64::from(age), nodes, &[("retention.follower_bytes", "0B")], machines);
    cluster.run_for(age * SECOND);
    cluster
}

pub(crate) fn create(cluster: &mut TestCluster, name: &str, options: LogOptions) -> Partition {
    cluster.run(cluster.client().cluster().create_log(name, options)).unwrap().partition(0)
}

pub(crate) fn open(cluster: &mut TestCluster, name: &str) -> Partition {
    cluster.run(cluster.client().cluster().open_log(name)).unwrap().partition(0)
}

/// Appends batches of three records, each at a time of its own.
pub(crate) fn append(cluster: &mut TestCluster, log: &Partition, batches: u8, record_bytes: usize) {
    for batch in 0..batches {
        cluster.run_for(SECOND / 100);
        cluster.run(log.append(Batch::from_iter((0..3).map(|at| vec![batch ^ at; record_bytes])))).unwrap();
    }
}

/// Each record's offset, timestamp and checksum, and whether it shares its batch with the one before.
pub(crate) fn content(cluster: &mut TestCluster, log: &Partition) -> Vec<(u64, ReplicatedMs, u32, bool)> {
    let (records, mut entry) = (cluster.run(log.read(..).try_collect::<Vec<_>>()).unwrap(), None);
    let facts = records.iter().map(|it| {
        (
            it.offset.0,
            it.timestamp,
            tidelog_types::checksum(&it.payload),
            entry.replace(it.index) == Some(it.index),
        )
    });
    facts.collect()
}

#[track_caller]
pub(crate) fn fails_with<T: std::fmt::Debug>(result: Result<T, Error>, words: &str) {
    let text = result.unwrap_err().to_string();
    assert!(text.contains(words), "{text}");
}

/// Runs a call that uses only a store in memory.
pub(crate) fn at_once<T>(call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    tidelog_backup::block_on(call)
}

pub(crate) fn only(log: &str, name: &str) -> RestoreOptions {
    RestoreOptions { log: Some((log.into(), name.into())), ..RestoreOptions::default() }
}

pub(crate) struct Destination {
    pub(crate) objects: Arc<InMemory>,
    pub(crate) store: Store,
    /// The files that were copied since the stage began, unless that is a verification.
    copied: Cell<Option<u64>>,
}

impl Progress for Destination {
    fn stage(&self, title: &str, _: u64) {
        self.copied.set((!title.starts_with("verifying")).then_some(0));
    }

    fn moved(&self, _: u64) {
        self.copied.update(|files| files.map(|files| files + 1));
    }
}

impl Destination {
    pub(crate) fn new() -> Destination {
        let objects = Arc::new(InMemory::new());
        Destination {
            store: Store::of(objects.clone(), "place", |_| async {}),
            objects,
            copied: Cell::new(None),
        }
    }

    pub(crate) fn backing_up(
        &self,
        cluster: &TestCluster,
    ) -> Pin<Box<dyn Future<Output = Result<BackupOutcome, Error>> + '_>> {
        self.backing_up_with(cluster, BackupOptions::default())
    }

    pub(crate) fn backing_up_with(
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
        at_once(tidelog_backup::list(&self.store)).unwrap()
    }

    /// The faults of all backups.
    pub(crate) fn faults(&self) -> Vec<String> {
        at_once(tidelog_backup::verify(&self.store, None, self))
            .unwrap()
            .into_iter()
            .flat_map(|it| it.faults)
            .collect()
    }

    /// Keeps as little as a prune can.
    pub(crate) fn prune(&self, forget: &[u64]) -> Result<PruneOutcome, Error> {
        at_once(tidelog_backup::prune(
            &self.store,
            &PruneOptions { now_ms: u64::MAX, forget: forget.into(), ..Default::default() },
            self,
        ))
    }

    /// The first file whose path has these letters.
    pub(crate) fn file(&self, part: &str) -> (String, Bytes) {
        self.files().into_iter().find(|(path, _)| path.contains(part)).unwrap()
    }

    pub(crate) fn restoring(
        &self,
        cluster: &TestCluster,
        selection: RestoreOptions,
    ) -> Pin<Box<dyn Future<Output = Result<RestoreOutcome, Error>> + '_>> {
        let client = cluster.client();
        Box::pin(async move { tidelog_backup::restore(&client, &self.store, &selection, self).await })
    }

    pub(crate) fn back_up(&self, cluster: &mut TestCluster) -> BackupOutcome {
        cluster.run(self.backing_up(cluster)).unwrap()
    }

    pub(crate) fn restore(
        &self,
        cluster: &mut TestCluster,
        selection: RestoreOptions,
    ) -> Result<RestoreOutcome, Error> {
        cluster.run(self.restoring(cluster, selection))
    }

    /// Runs a new call until it has copied so many files.
    pub(crate) fn begin<F: Future<Output: std::fmt::Debug> + Unpin>(
        &self,
        cluster: &mut TestCluster,
        mut call: F,
        files: u64,
    ) -> F {
        self.copied.set(None);
        cluster.until(|_| {
            let ended = (&mut call).now_or_never();
            assert!(ended.is_none(), "{ended:?}");
            (self.copied.get() >= Some(files)).then_some(())
        });
        call
    }

    pub(crate) fn files(&self) -> Vec<(String, Bytes)> {
        let read = self.objects.list(None).and_then(async |it| {
            Ok((it.location.to_string(), self.objects.get(&it.location).await?.bytes().await?))
        });
        read.try_collect().now_or_never().unwrap().unwrap()
    }

    pub(crate) fn set(&self, path: &str, content: Option<Bytes>) {
        match content {
            Some(content) => {
                drop(self.objects.put(&path.into(), content.into()).now_or_never().unwrap().unwrap())
            }
            None => self.objects.delete(&path.into()).now_or_never().unwrap().unwrap(),
        }
    }
}
