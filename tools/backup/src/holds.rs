//! The cursors that keep records until a backup has copied them. They expire, so a backup that is killed fills no disk.

use crate::remote::RemotePartition;
use crate::{REQUESTS_MAX, Result, each};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;
use tidelog_client::Client;
use tidelog_protocol::{Operation, RequestError};
use tidelog_types::{Authority, CursorName, Offset, PartitionId, checksum};

/// The beginning of the names of these cursors.
pub(crate) const PREFIX: &str = "tidelog-backup-";
const EXPIRY: Duration = Duration::from_secs(300);
const RENEW_EVERY: Duration = Duration::from_secs(30);

pub(crate) struct BackupCursors {
    /// Backups to one destination share it, so the next one takes over the cursors of one that was killed.
    name: CursorName,
    held: RefCell<BTreeMap<PartitionId, (RemotePartition, Offset)>>,
}

impl BackupCursors {
    pub(crate) fn new(destination: &str) -> BackupCursors {
        let name =
            format!("{PREFIX}{:08x}", checksum(destination.as_bytes())).parse().expect("the name is valid");
        BackupCursors { name, held: RefCell::default() }
    }

    async fn set(&self, remote: &RemotePartition, from: Offset) -> Result<()> {
        remote
            .operate(Operation::SetCursor {
                name: self.name.pack(),
                at: from.into(),
                expiry: Some(EXPIRY).into(),
                by: Authority::None,
            })
            .await
    }

    /// Keeps the records from `from` on. A partition without room for a cursor is copied without one.
    pub(crate) async fn hold(&self, remote: &RemotePartition, from: Offset) -> Result<()> {
        self.held.borrow_mut().insert(remote.id, (remote.clone(), from));
        match self.set(remote, from).await {
            Err(error) if matches!(error.refusal(), Some(RequestError::CursorsFull { .. })) => Ok(()),
            set => set,
        }
    }

    /// Lets the next renewal release the records below `to`.
    pub(crate) fn advance(&self, partition: PartitionId, to: Offset) {
        self.held.borrow_mut().entry(partition).and_modify(|(_, from)| *from = to);
    }

    /// Renews the cursors for ever. A failure is noticed only if a record is then gone when it is read.
    pub(crate) async fn renew(&self, client: &Client) -> Infallible {
        loop {
            client.cluster().backend().clock().sleep(RENEW_EVERY).await;
            let partitions = Vec::from_iter(self.held.borrow().keys().copied());
            let held = partitions.iter().filter_map(|id| self.held.borrow().get(id).cloned());
            drop(
                each(REQUESTS_MAX, held.map(async |(remote, from)| self.set(&remote, from).await.or(Ok(()))))
                    .await,
            );
        }
    }

    pub(crate) async fn release(&self, remote: &RemotePartition) -> Result<()> {
        self.held.borrow_mut().remove(&remote.id);
        remote.operate(Operation::DeleteCursor { name: self.name, by: Authority::None }).await
    }

    /// Deletes the remaining cursors, as long as the cluster answers.
    pub(crate) async fn release_all(&self) {
        drop(each(REQUESTS_MAX, self.held.take().values().map(|(remote, _)| self.release(remote))).await);
    }
}
