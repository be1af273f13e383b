//! The cursors that keep records until one run of a backup has copied them. They expire, so a run that is killed fills no disk.

use crate::remote::{RemotePartition, random, sleep};
use crate::{REQUESTS_MAX, Result, each};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;
use tidelog_client::Client;
use tidelog_protocol::{Bounds, Operation};
use tidelog_types::{Authority, CursorName, Offset, PartitionId};

const EXPIRY: Duration = Duration::from_secs(120);
const RENEW_EVERY: Duration = Duration::from_secs(20);

pub(crate) struct Holds {
    name: CursorName,
    held: RefCell<BTreeMap<PartitionId, (RemotePartition, Offset)>>,
}

impl Holds {
    pub(crate) fn new(client: &Client) -> Holds {
        let name = format!("{}{:016x}", CursorName::HOLD_PREFIX, random(client));
        Holds { name: name.parse().expect("the name is valid"), held: RefCell::default() }
    }

    async fn set(&self, remote: &RemotePartition, from: Offset) -> Result<Bounds> {
        remote.set_cursor(self.name, from.into(), Some(EXPIRY)).await
    }

    /// Keeps the records from `from` on, as far as the partition still has them. Returns its bounds at that moment.
    pub(crate) async fn hold(&self, remote: &RemotePartition, from: Offset) -> Result<Bounds> {
        self.held.borrow_mut().insert(remote.id, (remote.clone(), from));
        self.set(remote, from).await
    }

    pub(crate) fn name(&self) -> CursorName {
        self.name
    }

    /// Lets the next renewal release the records below `to`.
    pub(crate) fn advance(&self, partition: PartitionId, to: Offset) {
        self.held.borrow_mut().entry(partition).and_modify(|(_, from)| *from = to);
    }

    /// Renews the cursors for ever. A failure is noticed only if a record is then gone when it is read.
    pub(crate) async fn renew(&self, client: &Client) -> Infallible {
        loop {
            sleep(client, RENEW_EVERY).await;
            let partitions = Vec::from_iter(self.held.borrow().keys().copied());
            let held = partitions.iter().filter_map(|id| self.held.borrow().get(id).cloned());
            drop(
                each(REQUESTS_MAX, held.map(async |(remote, from)| Ok(self.set(&remote, from).await))).await,
            );
        }
    }

    /// Deletes the cursor of a partition. After a failure it expires.
    pub(crate) async fn release(&self, partition: PartitionId) -> Result<()> {
        let Some((remote, _)) = self.held.borrow_mut().remove(&partition) else { return Ok(()) };
        let deleted = remote.operate(Operation::DeleteCursor { name: self.name, by: Authority::None }).await;
        crate::Error::unless_deleted(deleted).map(drop)
    }

    /// Deletes the remaining cursors, as long as the cluster answers.
    pub(crate) async fn release_all(&self) {
        let partitions = Vec::from_iter(self.held.borrow().keys().copied());
        drop(each(REQUESTS_MAX, partitions.into_iter().map(|partition| self.release(partition))).await);
    }
}
