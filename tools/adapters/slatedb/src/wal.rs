//! [`TidelogWal`]: the WAL of one SlateDB database in a Tidelog log, and the fencing of the database's earlier writers.
//!
//! A log has at most one exclusive writer. *Acquiring* the writer with a higher fencing token makes the log reject all
//! appends of earlier writers. The token is the writer epoch from SlateDB's manifest.

use crate::error::AdapterError;
use crate::reader::BatchIterator;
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
/// [`WalAdmin`](slatedb::wal::WalAdmin). Each write batch is one *WAL file*, whose id is the offset after its last
/// record. Ids therefore increase, but may have gaps. The [crate documentation](crate) has examples.
#[derive(Clone, Debug)]
pub struct TidelogWal {
    pub(crate) cluster: Cluster,
    pub(crate) log: Arc<str>,
    pub(crate) path: Path,
    pub(crate) timeout: Duration,
    pub(crate) buffer_bytes: usize,
}

impl TidelogWal {
    /// Creates a handle that uses `log` as the WAL of the database at `path` in its object store. This call sends no
    /// request.
    ///
    /// The first writer creates the log with the cluster's default replication factor. To use other options, create the
    /// log beforehand.
    pub fn new(cluster: Cluster, log: &str, path: impl Into<Path>) -> TidelogWal {
        let timeout = Duration::from_secs(30);
        let buffer_bytes = 16 << 20;
        TidelogWal { cluster, log: log.into(), path: path.into(), timeout, buffer_bytes }
    }

    /// Sets how long an operation may make no progress before a read fails, or a write closes the database. The default
    /// is 30 s.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> TidelogWal {
        TidelogWal { timeout, ..self }
    }

    /// Sets the limit on the bytes of writes that are not durable yet. Once it is reached, further writes wait
    /// (backpressure). One write batch may exceed the limit. The default is 16 MiB.
    #[must_use]
    pub fn buffer_bytes(self, buffer_bytes: usize) -> TidelogWal {
        TidelogWal { buffer_bytes, ..self }
    }

    /// Returns the builder of a database that writes to this WAL, and whose garbage collector trims it. Pass the
    /// settings here instead of to the builder, because the collector takes its options from them.
    ///
    /// The builder's `build` fails if the log is unreachable, has a retention policy, is missing records that the
    /// manifest references, or has had a writer with a later epoch.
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

    /// Returns the log's partition, or `None` if the log does not exist yet and `required_end` is 0, so that no records
    /// are expected.
    pub(crate) async fn find_partition(&self, required_end: u64) -> Result<Option<Partition>, AdapterError> {
        match self.retry().run(|| self.cluster.open_log(&self.log)).await {
            Ok(log) => Ok(Some(log.partition(0))),
            Err(Error::NoSuchLog { .. }) if required_end == 0 => Ok(None),
            Err(Error::NoSuchLog { .. }) => Err(AdapterError::LogTooShort { end: 0, required_end }),
            Err(error) => Err(error.into()),
        }
    }

    /// Acquires the log's writer, with the manifest's epoch as the fencing token. The checks come first, so that a
    /// database that is configured with the wrong log does not fence that log's writer.
    async fn acquire_writer(&self, manifest: &VersionedManifest) -> Result<Writer, WalError> {
        let to_wal_error = |error: AdapterError| error.into_wal_error(&self.log);
        let replay_from = manifest.replay_after_wal_id();
        let epoch = manifest.writer_epoch();
        // A WAL file id is an end offset, so the log must reach the highest id that the manifest mentions.
        let required_end = manifest.next_wal_sst_id().saturating_sub(1).max(replay_from);
        let partition = match self.find_partition(required_end).await.map_err(to_wal_error)? {
            Some(partition) => partition,
            None => {
                // Records stay until the garbage collector trims them, and every append needs a fencing token.
                let create =
                    || self.cluster.create_log(&self.log, LogOptions::until_trimmed().require_fence(true));
                self.retry().run(create).await.map_err(|error| to_wal_error(error.into()))?.partition(0)
            }
        };
        let description =
            self.retry().run(|| partition.describe()).await.map_err(|error| to_wal_error(error.into()))?;
        if description.settings.has_retention() {
            return Err(to_wal_error(AdapterError::HasRetention));
        }
        if description.bounds.end.0 < required_end {
            return Err(to_wal_error(AdapterError::LogTooShort {
                end: description.bounds.end.0,
                required_end,
            }));
        }
        if description.bounds.start.0 > replay_from {
            return Err(WalError::WalTruncated(replay_from + 1));
        }
        let options =
            WriterOptions::exclusive_with_token(epoch).timeout(self.timeout).buffer_bytes(self.buffer_bytes);
        partition.writer_with(options).await.map_err(|error| match error {
            // This means another database, unless `fence_and_init` finds that a later writer of this one is the cause.
            Error::Rejected(RequestError::TokenTooOld { newest }) => {
                to_wal_error(AdapterError::ForeignLog { newest_epoch: newest, epoch })
            }
            error => to_wal_error(error.into()),
        })
    }
}

#[async_trait]
impl WriterInit for TidelogWal {
    async fn fence_and_init(&self, manifest: &mut WriterManifest) -> Result<WriterInitResult, WalError> {
        let acquire_result = self.acquire_writer(&manifest.manifest()).await;
        // Refresh the manifest before checking the result. A higher fencing token or a trimmed log may be due to a
        // later writer of this database. In that case the refresh fails with `Fenced`, which is the error to report.
        manifest.refresh().await?;
        let writer = acquire_result?;
        // Replay up to the end of the log at the acquisition, which includes everything that earlier writers committed.
        let replay_from = manifest.replay_after_wal_id();
        let replay_to = writer.end().0;
        let replay =
            BatchIterator::new(self.clone(), Some(writer.partition().clone()), replay_from, Some(replay_to));
        let writer = BatchWriter::start(self, writer);
        Ok(WriterInitResult { replay_iterator: Box::new(replay), wal_writer: Box::new(writer) })
    }
}
