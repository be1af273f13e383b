//! The queue through which a shard passes reads of archived records to the node's archive, and gets the results.
//!
//! The replica has already checked a read's consistency level, lineage and bounds. Every [`ArchiveRead`] gets exactly
//! one result, even if the archive drops it.

use crate::mailbox::inbox::{READS_ARCHIVED, SharedQueue};
use crate::request::Start;
use atomic_waker::AtomicWaker;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use tidelog_io::Waker;
use tidelog_types::{Offsets, PartitionId, RecoveryEpochs};

/// A read of archived records.
#[derive(Clone, Debug)]
pub struct ArchiveRequest {
    /// The partition.
    pub partition: PartitionId,
    /// The archived records among which the read searches, and at whose end it stops.
    pub offsets: Offsets,
    /// A time makes the read skip older entries. Any other start means the start of `offsets`.
    pub from: Start,
    /// The maximum size of the entries. The first entry is returned whatever its size.
    pub bytes_max: usize,
    /// The history of the log, which tells which uploads belong to it.
    pub epochs: RecoveryEpochs,
}

/// The entries that an [`ArchiveRequest`] has found.
#[derive(Clone, Debug, Default)]
pub struct ArchivedPage {
    /// The offsets of the requested records in the entries. If a search by time has found nothing yet, the range is
    /// empty, and the search continues at its end.
    pub offsets: Offsets,
    /// The entries in the WAL's encoding.
    pub entries: Vec<Bytes>,
}

/// The entries, or the reason why they are unavailable.
pub(crate) type ArchiveResult = Result<ArchivedPage, String>;

/// Whether a node can use the cluster's bucket. It decides which replicas of tiered partitions should lead.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum BucketAccess {
    /// Nothing speaks against the node.
    #[default]
    Working,
    /// The access is unchecked, or has failed or returned only recently, so the other nodes may not have noticed the
    /// same yet. This node should not take over a leadership, but keeps those that it has.
    Uncertain,
    /// The access has failed for so long that a node whose access counts as working should take over.
    Lost,
}

#[derive(Debug, Default)]
struct Queues {
    /// Whether the node has an archive that takes the requests.
    is_served: bool,
    access: BucketAccess,
    last_id: u64,
    requests: VecDeque<(u64, ArchiveRequest)>,
    results: Vec<(u64, ArchiveResult)>,
}

/// The state that one shard shares with the archive. The shard bounds the number of requests.
#[derive(Debug, Default)]
pub(crate) struct ArchiveMailbox {
    queues: Mutex<Queues>,
    archive_waker: AtomicWaker,
}

impl ArchiveMailbox {
    fn lock(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a request, and returns the id of its result. Returns `None` if the node has no archive.
    pub(crate) fn submit(&self, request: ArchiveRequest) -> Option<u64> {
        let mut queues = self.lock();
        queues.last_id += 1;
        let id = queues.is_served.then_some(queues.last_id)?;
        queues.requests.push_back((id, request));
        drop(queues);
        self.archive_waker.wake();
        Some(id)
    }

    /// A node without an archive has no access.
    pub(crate) fn access(&self) -> BucketAccess {
        let queues = self.lock();
        if queues.is_served { queues.access } else { BucketAccess::Lost }
    }

    pub(crate) fn take_results(&self) -> Vec<(u64, ArchiveResult)> {
        std::mem::take(&mut self.lock().results)
    }
}

/// The way back to a shard.
#[derive(Clone, Debug)]
pub(super) struct ShardLink {
    pub(super) shared: Arc<SharedQueue>,
    pub(super) waker: Waker,
}

impl ShardLink {
    /// Sets the access that the shard sees in its next housekeeping.
    pub(super) fn set_bucket_access(&self, access: BucketAccess) {
        self.shared.archive.lock().access = access;
    }
}

/// The archive's end of the queues of all shards. While it does not exist, the shards reject reads of archived records.
#[derive(Debug)]
pub struct ArchiveReads {
    shards: VecDeque<ShardLink>,
}

impl ArchiveReads {
    pub(super) fn new(shards: VecDeque<ShardLink>) -> ArchiveReads {
        shards.iter().for_each(|shard| shard.shared.archive.lock().is_served = true);
        ArchiveReads { shards }
    }

    /// Takes the next read. The shards take turns.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<ArchiveRead> {
        for _ in 0..self.shards.len() {
            self.shards.rotate_left(1);
            let shard = &self.shards[0];
            shard.shared.archive.archive_waker.register(cx.waker());
            if let Some((id, request)) = shard.shared.archive.lock().requests.pop_front() {
                return Poll::Ready(ArchiveRead { request, id, shard: shard.clone(), result: None });
            }
        }
        Poll::Pending
    }
}

impl Drop for ArchiveReads {
    fn drop(&mut self) {
        self.shards.iter().for_each(|shard| shard.shared.archive.lock().is_served = false);
        while self.poll_next(&mut Context::from_waker(std::task::Waker::noop())).is_ready() {}
    }
}

/// A request that a shard waits for.
#[derive(Debug)]
pub struct ArchiveRead {
    /// What to read.
    pub request: ArchiveRequest,
    id: u64,
    shard: ShardLink,
    result: Option<ArchiveResult>,
}

impl ArchiveRead {
    /// Sends the entries to the shard, or the reason why they are unavailable.
    pub fn respond(mut self, result: Result<ArchivedPage, String>) {
        self.result = Some(result);
    }
}

impl Drop for ArchiveRead {
    fn drop(&mut self) {
        let result = self.result.take().unwrap_or_else(|| Err("the archive has stopped".into()));
        self.shard.shared.archive.lock().results.push((self.id, result));
        self.shard.shared.read_events.fetch_or(READS_ARCHIVED, Ordering::Release);
        self.shard.waker.wake();
    }
}
