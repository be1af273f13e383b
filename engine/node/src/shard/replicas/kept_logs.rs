//! The logs of removed replicas, which a shard keeps for a while.
//!
//! A wrong change of members can take a partition from all nodes that have its records. These records therefore stay in
//! the WAL for `retention.removed_age`, where the `wal` tools read them. No replica exists for them, so they never vote,
//! serve or count. They go sooner if the disk is short of space or above the mark of balancing, if they are damaged, or if the node gets another replica
//! of the partition. The time begins again with each opening of the WAL.

use std::collections::VecDeque;
use tidelog_types::{Monotonic, PartitionId, Position};
use tidelog_wal::Wal;

#[derive(Clone, Copy, Debug)]
struct KeptLog {
    partition: PartitionId,
    /// The entry that had added the removed replica.
    added: Position,
    until: Monotonic,
}

/// The retained logs of removed replicas.
#[derive(Debug, Default)]
pub(in crate::shard) struct KeptLogs {
    /// Ordered by expiry. A partition has at most one.
    logs: VecDeque<KeptLog>,
}

impl KeptLogs {
    /// Keeps the log of the replica that the entry `added` had added.
    pub(in crate::shard) fn keep(&mut self, partition: PartitionId, added: Position, until: Monotonic) {
        self.logs.push_back(KeptLog { partition, added, until });
    }

    /// Forgets a partition's kept log, if any, because the log of a new replica has replaced it.
    pub(in crate::shard) fn forget(&mut self, partition: PartitionId) {
        self.logs.retain(|log| log.partition != partition);
    }

    /// Lets the next call of [`Self::release`] delete a partition's kept log, if it has one.
    pub(in crate::shard) fn give_up(&mut self, partition: PartitionId) {
        let at = self.logs.iter().position(|log| log.partition == partition);
        if let Some(log) = at.and_then(|at| self.logs.remove(at)) {
            self.logs.push_front(KeptLog { until: Monotonic(0), ..log });
        }
    }

    /// Deletes the logs whose time is over, and all of them if space is short or the disk `is_taken`. A shard has a turn at least once a second,
    /// so this needs no deadline.
    pub(in crate::shard) fn release(&mut self, wal: &mut Wal, now: Monotonic, is_taken: bool) {
        while let Some(&KeptLog { partition, added, until }) = self.logs.front()
            && (now >= until || is_taken || wal.is_short_of_space())
            && wal.append_left(partition, added).is_ok()
        {
            tracing::info!(%partition, early = now < until, "the log of the removed replica is deleted");
            self.logs.pop_front();
        }
    }
}
