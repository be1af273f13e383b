//! Holds keep records from being trimmed (removed from the start of the log) until the running backup has copied them.
//!
//! Holds are cursors that expire unless they are renewed, so a backup that is killed cannot fill up a disk.

use crate::remote::{RemotePartition, random, sleep};
use crate::{Error, REQUESTS_MAX, Result, run_concurrently};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;
use tidelog_client::Client;
use tidelog_protocol::{Bounds, BusyReason, Operation, RequestError};
use tidelog_types::{Authority, CursorName, Offset, PartitionId};

const HOLD_EXPIRY: Duration = Duration::from_secs(120);
const RENEW_INTERVAL: Duration = Duration::from_secs(20);

/// The holds of one backup run, which all use the same random cursor name.
pub(crate) struct Holds {
    name: CursorName,
    /// The partitions that have a hold, each with the first offset to retain.
    active: RefCell<BTreeMap<PartitionId, (RemotePartition, Offset)>>,
}

impl Holds {
    pub(crate) fn new(client: &Client) -> Holds {
        let name = format!("{}{:016x}", CursorName::HOLD_PREFIX, random(client));
        Holds {
            name: name.parse().expect("a hold's name is a valid cursor name"),
            active: RefCell::default(),
        }
    }

    async fn set_cursor_at(&self, remote: &RemotePartition, from: Offset) -> Result<Bounds> {
        remote.set_cursor(self.name, from.into(), Some(HOLD_EXPIRY)).await
    }

    /// Retains the records from offset `from` onward, to the extent that the partition still has them. Returns the
    /// partition's bounds at that moment, or `None` if it has no room for a hold.
    pub(crate) async fn try_hold(&self, remote: &RemotePartition, from: Offset) -> Result<Option<Bounds>> {
        use tidelog_client::Error::{Busy, Rejected};
        self.active.borrow_mut().insert(remote.id, (remote.clone(), from));
        match self.set_cursor_at(remote, from).await {
            Err(Error::Cluster {
                error: Rejected(RequestError::CursorsFull { .. }) | Busy { reason: BusyReason::DiskFull, .. },
                ..
            }) => Ok(None),
            bounds => bounds.map(Some),
        }
    }

    pub(crate) fn name(&self) -> CursorName {
        self.name
    }

    /// Moves the hold forward, so that the next renewal releases the records below `to`.
    pub(crate) fn advance(&self, partition: PartitionId, to: Offset) {
        self.active.borrow_mut().entry(partition).and_modify(|(_, from)| *from = to);
    }

    /// Renews the cursors forever. Errors are ignored here, so a failed renewal surfaces only if a record has been
    /// trimmed by the time it is read.
    pub(crate) async fn renew(&self, client: &Client) -> Infallible {
        loop {
            sleep(client, RENEW_INTERVAL).await;
            let partitions = Vec::from_iter(self.active.borrow().keys().copied());
            let holds = partitions.iter().filter_map(|id| self.active.borrow().get(id).cloned());
            drop(
                run_concurrently(
                    REQUESTS_MAX,
                    holds.map(async |(remote, from)| Ok(self.set_cursor_at(&remote, from).await)),
                )
                .await,
            );
        }
    }

    /// Deletes the partition's cursor. If the request fails, the cursor expires on its own.
    pub(crate) async fn release(&self, partition: PartitionId) -> Result<()> {
        let Some((remote, _)) = self.active.borrow_mut().remove(&partition) else { return Ok(()) };
        let result = remote.execute(Operation::DeleteCursor { name: self.name, by: Authority::None }).await;
        Error::none_if_deleted(result).map(drop)
    }

    /// Deletes the remaining cursors, and gives up at the first error.
    pub(crate) async fn release_all(&self) {
        let partitions = Vec::from_iter(self.active.borrow().keys().copied());
        drop(
            run_concurrently(REQUESTS_MAX, partitions.into_iter().map(|partition| self.release(partition)))
                .await,
        );
    }
}
