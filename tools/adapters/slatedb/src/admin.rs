//! The deletion of a database's log, and the checks for its clones.
//!
//! A [`TidelogWal`] knows one database. It refuses the path of any other.

use crate::TidelogWal;
use crate::fault::Fault;
use crate::reader::Batches;
use async_trait::async_trait;
use slatedb::VersionedManifest;
use slatedb::object_store::path::Path;
use slatedb::wal::{WalAdmin, WalError, WalFileRange, WalGc, WalIterator};
use std::sync::Arc;
use std::time::Duration;
use tidelog_api::Error;

impl TidelogWal {
    fn check_path(&self, asked: &Path) -> Result<(), WalError> {
        if *asked == self.path {
            return Ok(());
        }
        Err(Fault::OtherPath { own: self.path.clone(), asked: asked.clone() }.at(&self.log))
    }
}

#[async_trait]
impl WalAdmin for TidelogWal {
    fn garbage_collector(&self, path: &Path) -> Arc<dyn WalGc> {
        match self.check_path(path) {
            Ok(()) => Arc::new(self.clone()),
            Err(refusal) => Arc::new(RefusingCollector(refusal)),
        }
    }

    async fn delete_wal(&self, path: &Path, dry_run: bool) -> Result<Vec<String>, WalError> {
        self.check_path(path)?;
        // Only a deletion finds a log whose earlier deletion is incomplete, and waits for it.
        let found = if dry_run {
            self.cluster.open_log(&self.log).await.map(drop)
        } else {
            self.cluster.delete_log(&self.log).await
        };
        match found {
            Ok(()) => Ok(vec![format!("Tidelog log {}", self.log)]),
            Err(Error::NoSuchLog { .. }) => Ok(Vec::new()),
            Err(error) => Err(Fault::from(error).at(&self.log)),
        }
    }

    async fn is_empty(
        &self,
        path: &Path,
        replay_after_wal_id: u64,
        wal_id_last_seen: u64,
    ) -> Result<bool, WalError> {
        self.check_path(path)?;
        Ok(Batches::new(self.clone(), None, replay_after_wal_id, Some(wal_id_last_seen))
            .next()
            .await?
            .is_none())
    }

    /// Succeeds only if the source's tree has all its writes. The clone then begins with an empty log of its own.
    async fn clone_wal(
        &self,
        from: &Path,
        manifest: VersionedManifest,
        _: &Path,
    ) -> Result<(u64, u64), WalError> {
        self.check_path(from)?;
        let to = manifest.next_wal_sst_id().saturating_sub(1);
        let mut batches = Batches::new(self.clone(), None, manifest.replay_after_wal_id(), Some(to));
        while let Some(batch) = batches.next().await? {
            if batch.rows.iter().any(|row| row.seq > manifest.last_l0_seq()) {
                return Err(Fault::NotFlushed.at(&self.log));
            }
        }
        Ok((0, 0))
    }
}

/// The collector for the path of another database.
struct RefusingCollector(WalError);

#[async_trait]
impl WalGc for RefusingCollector {
    async fn collect(&self, _: Vec<WalFileRange>, _: Duration, _: bool) -> Result<(), WalError> {
        Err(self.0.clone())
    }
}
