//! The inboxes of all shards of a node. A handle computes locally which shard serves a partition.

use crate::mailbox::archive::{ArchiveReads, BucketAccess};
use crate::mailbox::inbox::Inbox;
use crate::model::router;
use crate::request::{Metrics, ShardReport};
use std::sync::Arc;
use tidelog_types::PartitionId;

#[derive(Clone, Debug)]
pub(crate) struct Inboxes {
    /// The inbox of shard 0.
    first: Inbox,
    /// The inboxes of shards 1, 2 and so on.
    others: Arc<[Inbox]>,
}

impl Inboxes {
    /// Takes the inbox of shard 0 and those of the other shards, in order.
    pub(crate) fn new(first: Inbox, others: Vec<Inbox>) -> Inboxes {
        Inboxes { first, others: others.into() }
    }

    /// The inbox of shard 0, which handles node-wide requests.
    pub(crate) fn first(&self) -> &Inbox {
        &self.first
    }

    /// The index of the shard that hosts a partition.
    pub(crate) fn shard_of(&self, partition: PartitionId) -> usize {
        if self.others.is_empty() {
            return 0;
        }
        let shard_count = u32::try_from(1 + self.others.len()).unwrap_or(u32::MAX);
        router::owner(partition, shard_count).get() as usize
    }

    /// The inbox of a shard.
    fn for_shard(&self, shard: usize) -> &Inbox {
        shard.checked_sub(1).and_then(|index| self.others.get(index)).unwrap_or(&self.first)
    }

    /// The inbox of a partition's shard.
    pub(crate) fn for_partition(&self, partition: PartitionId) -> &Inbox {
        self.for_shard(self.shard_of(partition))
    }

    /// The counters and gauges of all shards, merged.
    pub(crate) fn metrics(&self) -> Metrics {
        self.others
            .iter()
            .fold(self.first.metrics().load(), |total, inbox| total.merge(&inbox.metrics().load()))
    }

    /// Makes the shards pass their reads of archived records to the caller.
    pub(crate) fn archive_reads(&self) -> ArchiveReads {
        ArchiveReads::new(
            std::iter::once(&self.first).chain(&*self.others).map(Inbox::archive_link).collect(),
        )
    }

    pub(crate) fn set_bucket_access(&self, access: BucketAccess) {
        for inbox in std::iter::once(&self.first).chain(&*self.others) {
            inbox.archive_link().set_bucket_access(access);
        }
    }

    /// The last report of each shard.
    pub(crate) fn reports(&self) -> Vec<Arc<ShardReport>> {
        std::iter::once(&self.first).chain(&*self.others).map(|inbox| inbox.metrics().report()).collect()
    }

    /// Requests that all shards stop, without waiting for them.
    pub(crate) fn stop(&self) {
        // The shards share one stop flag, so the other shards only need to be woken.
        self.first.stop();
        self.others.iter().for_each(Inbox::wake);
    }
}
