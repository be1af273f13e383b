//! [`TidelogWal`]: the WAL of one database, and the fencing of its earlier writers.

use crate::fault::Fault;
use crate::reader::Batches;
use crate::retry::Retry;
use crate::writer::BatchWriter;
use async_trait::async_trait;
use slatedb::object_store::ObjectStore;
use slatedb::object_store::path::Path;
use slatedb::wal::{WalError, WriterInit, WriterInitResult, WriterManifest};
use slatedb::{Db, DbBuilder, GarbageCollectorBuilder, Settings, VersionedManifest};
use std::sync::Arc;
use std::time::Duration;
use tidelog_api::writes::WriterOptions;
use tidelog_api::{Cluster, Error, LogOptions, Partition, RequestError, Writer};

/// The WAL of one SlateDB database, in partition 0 of one Tidelog log. It is a handle, and cheap to clone.
///
/// It implements SlateDB's [`WriterInit`], [`WalReader`](slatedb::wal::WalReader), [`WalGc`](slatedb::wal::WalGc) and
/// [`WalAdmin`](slatedb::wal::WalAdmin). Each write batch is one *WAL file*, whose id is the offset behind its last
/// record. So ids rise, and may have gaps. The [crate's page](crate) has examples.
#[derive(Clone, Debug)]
pub struct TidelogWal {
    pub(crate) cluster: Cluster,
    pub(crate) log: Arc<str>,
    pub(crate) path: Path,
    pub(crate) timeout: Duration,
    pub(crate) buffer_bytes: usize,
}

impl TidelogWal {
    /// Names the log of the database that has this `path` in its object store. The call sends no request.
    ///
    /// The first writer creates the log with the cluster's usual number of replicas. For other options, create it
    /// before.
    pub fn new(cluster: Cluster, log: &str, path: impl Into<Path>) -> TidelogWal {
        let (timeout, buffer_bytes) = (Duration::from_secs(30), 16 << 20);
        TidelogWal { cluster, log: log.into(), path: path.into(), timeout, buffer_bytes }
    }

    /// Sets the time without progress after which a read fails, or a write closes the database. The default is 30 s.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> TidelogWal {
        TidelogWal { timeout, ..self }
    }

    /// Sets the bytes of writes that are not durable yet, from which on a further write waits. One write batch may
    /// exceed them. The default is 16 MiB.
    #[must_use]
    pub fn buffer_bytes(self, buffer_bytes: usize) -> TidelogWal {
        TidelogWal { buffer_bytes, ..self }
    }

    /// Returns the builder of a database that writes to this WAL, and whose garbage collector trims it. Give the
    /// settings here, not to the builder, because the collector takes its options from them.
    ///
    /// The builder's `build` fails if the log cannot be reached, has a retention, lacks records that the manifest
    /// names, or has had a writer with a later epoch.
    pub fn db_builder(&self, store: Arc<dyn ObjectStore>, settings: Settings) -> DbBuilder<Path> {
        let mut builder = Db::builder(self.path.clone(), Arc::clone(&store));
        if let Some(options) = settings.garbage_collector_options.clone() {
            let collector = GarbageCollectorBuilder::new(self.path.clone(), store).with_options(options);
            builder = builder.with_gc_builder(collector.with_wal_gc(Arc::new(self.clone())));
        }
        builder.with_settings(settings).with_wal_writer(Box::new(self.clone()))
    }

    pub(crate) fn retry(&self) -> Retry {
        Retry::new(self.timeout)
    }

    /// Returns the log's partition, or `None` if there is no log yet and no record below `needed` is expected.
    pub(crate) async fn find(&self, needed: u64) -> Result<Option<Partition>, Fault> {
        match self.retry().run(|| self.cluster.open_log(&self.log)).await {
            Ok(log) => Ok(Some(log.partition(0))),
            Err(Error::NoSuchLog { .. }) if needed == 0 => Ok(None),
            Err(Error::NoSuchLog { .. }) => Err(Fault::Short { end: 0, needed }),
            Err(error) => Err(error.into()),
        }
    }

    /// Takes the log over with the manifest's epoch. The checks come first, so that a database with the name of a wrong
    /// log does not fence that log's writer.
    async fn take_over(&self, manifest: &VersionedManifest) -> Result<Writer, WalError> {
        let failed = |fault: Fault| fault.at(&self.log);
        let (replay_from, epoch) = (manifest.replay_after_wal_id(), manifest.writer_epoch());
        let needed = manifest.next_wal_sst_id().saturating_sub(1).max(replay_from);
        let partition = match self.find(needed).await.map_err(failed)? {
            Some(partition) => partition,
            None => {
                let create =
                    || self.cluster.create_log(&self.log, LogOptions::until_trimmed().require_fence(true));
                self.retry().run(create).await.map_err(|error| failed(error.into()))?.partition(0)
            }
        };
        let log = self.retry().run(|| partition.describe()).await.map_err(|error| failed(error.into()))?;
        if log.settings.retention_age_ms.is_some() || log.settings.retention_bytes.is_some() {
            return Err(failed(Fault::Retention));
        }
        if log.bounds.end.0 < needed {
            return Err(failed(Fault::Short { end: log.bounds.end.0, needed }));
        }
        if log.bounds.start.0 > replay_from {
            return Err(WalError::WalTruncated(replay_from + 1));
        }
        let options =
            WriterOptions::take_over_with(epoch).timeout(self.timeout).buffer_bytes(self.buffer_bytes);
        partition.writer_with(options).await.map_err(|error| match error {
            Error::Refused(RequestError::TokenTooOld { newest }) => failed(Fault::Foreign { newest, epoch }),
            error => failed(error.into()),
        })
    }
}

#[async_trait]
impl WriterInit for TidelogWal {
    async fn fence_and_init(&self, manifest: &mut WriterManifest) -> Result<WriterInitResult, WalError> {
        let taken = self.take_over(&manifest.manifest()).await;
        // A later writer of this database explains a higher token or a trim. The refresh then fails with `Fenced`.
        manifest.refresh().await?;
        let writer = taken?;
        let (from, to) = (manifest.replay_after_wal_id(), writer.end().0);
        let replay = Batches::new(self.clone(), Some(writer.partition().clone()), from, Some(to));
        let writer = BatchWriter::start(self, writer);
        Ok(WriterInitResult { replay_iterator: Box::new(replay), wal_writer: Box::new(writer) })
    }
}
