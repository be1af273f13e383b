//! The logs of removed replicas, which a shard retains for a limited time.
//!
//! A mistaken membership change can remove a partition from all nodes that have its records. The records therefore stay
//! in the WAL for `retention.removed_age`, where the `wal` tools can read them. These logs have no replica, so they
//! never vote, serve reads or count towards a quorum. A log is deleted early if the disk is short of space or above the
//! watermark for rebalancing, if the log is corrupt, or if the node gets a new replica of the partition. The retention
//! period restarts whenever the WAL is opened.

use std::collections::VecDeque;
use tidelog_types::{Monotonic, PartitionId, Position};
use tidelog_wal::Wal;

#[derive(Clone, Copy, Debug)]
struct RetainedLog {
    partition: PartitionId,
    /// The position of the entry that added the removed replica.
    added_at: Position,
    expires_at: Monotonic,
}

/// The retained logs of removed replicas.
#[derive(Debug, Default)]
pub(in crate::shard) struct RetainedLogs {
    /// Ordered by expiry, with at most one log per partition.
    logs: VecDeque<RetainedLog>,
}

impl RetainedLogs {
    /// Retains the log of the replica that was added by the entry at `added_at`.
    pub(in crate::shard) fn insert(
        &mut self,
        partition: PartitionId,
        added_at: Position,
        expires_at: Monotonic,
    ) {
        self.logs.push_back(RetainedLog { partition, added_at, expires_at });
    }

    /// Forgets a partition's retained log, if any, because the log of a new replica has replaced it.
    pub(in crate::shard) fn forget(&mut self, partition: PartitionId) {
        self.logs.retain(|log| log.partition != partition);
    }

    /// Expires a partition's retained log, if any, so that the next call of [`Self::delete_expired`] deletes it.
    pub(in crate::shard) fn expire(&mut self, partition: PartitionId) {
        let index = self.logs.iter().position(|log| log.partition == partition);
        if let Some(log) = index.and_then(|index| self.logs.remove(index)) {
            self.logs.push_front(RetainedLog { expires_at: Monotonic(0), ..log });
        }
    }

    /// Deletes the expired logs, or all logs if the disk is short of space or above the watermark for rebalancing. A
    /// shard ticks at least once a second, so this needs no deadline.
    pub(in crate::shard) fn delete_expired(
        &mut self,
        wal: &mut Wal,
        now: Monotonic,
        is_above_watermark: bool,
    ) {
        while let Some(&RetainedLog { partition, added_at, expires_at }) = self.logs.front()
            && (now >= expires_at || is_above_watermark || wal.is_short_of_space())
            && wal.append_left(partition, added_at).is_ok()
        {
            tracing::info!(%partition, early = now < expires_at, "deleted the log of a removed replica");
            tidelog_types::Branch::RemovedLogDeleted.mark();
            self.logs.pop_front();
        }
    }
}
