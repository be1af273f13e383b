//! SlateDB's `WalAdmin` for a WAL in a Tidelog log: deletes a database's log, and checks whether the database can be
//! cloned.
//!
//! A [`TidelogWal`] belongs to one database, and rejects the path of any other.

use crate::TidelogWal;
use crate::error::AdapterError;
use crate::reader::BatchIterator;
use async_trait::async_trait;
use slatedb::VersionedManifest;
use slatedb::object_store::path::Path;
use slatedb::wal::{WalAdmin, WalError, WalFileRange, WalGc, WalIterator};
use std::sync::Arc;
use std::time::Duration;
use tidelog_api::Error;

impl TidelogWal {
    fn check_path(&self, requested: &Path) -> Result<(), WalError> {
        if *requested == self.path {
            return Ok(());
        }
        Err(AdapterError::PathMismatch { expected: self.path.clone(), requested: requested.clone() }
            .into_wal_error(&self.log))
    }
}

#[async_trait]
impl WalAdmin for TidelogWal {
    fn garbage_collector(&self, path: &Path) -> Arc<dyn WalGc> {
        match self.check_path(path) {
            Ok(()) => Arc::new(self.clone()),
            Err(rejection) => Arc::new(RejectingCollector(rejection)),
        }
    }

    async fn delete_wal(&self, path: &Path, dry_run: bool) -> Result<Vec<String>, WalError> {
        self.check_path(path)?;
        // Only a dry run opens the log. If an earlier deletion is still incomplete, `open_log` no longer finds the log,
        // whereas `delete_log` finds it and waits for that deletion.
        let result = if dry_run {
            self.cluster.open_log(&self.log).await.map(drop)
        } else {
            self.cluster.delete_log(&self.log).await
        };
        match result {
            Ok(()) => Ok(vec![format!("Tidelog log {}", self.log)]),
            Err(Error::NoSuchLog { .. }) => Ok(Vec::new()),
            Err(error) => Err(AdapterError::from(error).into_wal_error(&self.log)),
        }
    }

    async fn is_empty(
        &self,
        path: &Path,
        replay_after_wal_id: u64,
        wal_id_last_seen: u64,
    ) -> Result<bool, WalError> {
        self.check_path(path)?;
        Ok(BatchIterator::new(
            self.clone(),
            /* partition */ None,
            replay_after_wal_id,
            Some(wal_id_last_seen),
        )
        .next()
        .await?
        .is_none())
    }

    /// Succeeds only if all writes of the source have been flushed to its LSM tree. The clone then starts with an empty
    /// log of its own.
    async fn clone_wal(
        &self,
        from: &Path,
        manifest: VersionedManifest,
        _: &Path,
    ) -> Result<(u64, u64), WalError> {
        self.check_path(from)?;
        let last_wal_id = manifest.next_wal_sst_id().saturating_sub(1);
        let mut batches = BatchIterator::new(
            self.clone(),
            /* partition */ None,
            manifest.replay_after_wal_id(),
            Some(last_wal_id),
        );
        while let Some(batch) = batches.next().await? {
            // A row above `last_l0_seq` has not been flushed to the LSM tree, so it exists only in the log.
            if batch.rows.iter().any(|row| row.seq > manifest.last_l0_seq()) {
                return Err(AdapterError::NotFlushed.into_wal_error(&self.log));
            }
        }
        // The clone's range of WAL file ids is empty: it replays after id 0, and its last id is 0.
        Ok((0, 0))
    }
}

/// The garbage collector returned for the path of another database. It always fails.
struct RejectingCollector(WalError);

#[async_trait]
impl WalGc for RejectingCollector {
    async fn collect(&self, _: Vec<WalFileRange>, _: Duration, _: bool) -> Result<(), WalError> {
        Err(self.0.clone())
    }
}
