//! How full the shard's queues are. `docs/guarantees.md` says what happens at each bound.

use super::Shard;
use super::siblings::Siblings;
use crate::model::transport::Queue;
use crate::replica::{PARKED_MAX, PartitionReplica, READS_WAITING_MAX, TRANSFERS_WAITING_MAX};
use crate::request::BoundStatus;
use crate::snapshot::PIECES_WAITING_MAX;
use tidelog_types::filled;

impl Shard {
    /// The queues whose bounds do not depend on the configuration. For per-partition queues, the longest is reported.
    pub fn queues(&self) -> impl Iterator<Item = Queue> {
        self.state.open().into_iter().flat_map(|life| {
            let lengths = [
                PartitionReplica::held,
                PartitionReplica::rounds,
                PartitionReplica::parked,
                PartitionReplica::asked_transfers,
            ];
            let mut longest = [0; 4];
            for (_, replica) in life.replicas.partitions.iter() {
                longest.iter_mut().zip(lengths).for_each(|(most, length)| *most = length(replica).max(*most));
            }
            let [held, rounds, parked, transfers] = longest;
            let [disk_reads, queued_reads] = life.reads.queues();
            [
                Queue { name: "peer_messages", used: life.replicas.messages.len(), limit: None },
                Queue { name: "held_answers", used: held, limit: None },
                disk_reads,
                queued_reads,
                Queue::new("unconfirmed_reads", rounds, READS_WAITING_MAX),
                Queue::new("parked_reads", parked, PARKED_MAX),
                Queue::new("snapshot_requests", life.snapshots.asked_pieces(), PIECES_WAITING_MAX),
                Queue::new("transfer_requests", transfers, TRANSFERS_WAITING_MAX),
            ]
        })
    }

    /// All queues of the shard and of its transport that have a limit of their own.
    pub(super) fn bounds(&self) -> Vec<BoundStatus> {
        let options = &self.options;
        let mut queues = self.transport.queues();
        queues.push(Queue::new("inbox_requests", self.inbox.len(), options.inbox_max));
        queues.extend(self.siblings.as_ref().map(Siblings::queue));
        if let Some(life) = self.state.open() {
            let leaders = life.replicas.partitions.iter().map(|(_, p)| p.replica()).filter(|r| r.is_leader());
            let uncommitted = leaders.map(|r| r.marks().last.get() - r.marks().high_water.get()).max();
            let count = |entries: u64| usize::try_from(entries).unwrap_or(usize::MAX);
            queues.extend([
                Queue::new("peer_bytes", life.replicas.arrivals.bytes(), options.peer_bytes_max),
                Queue::new("cache_bytes", life.wal.stats().cache_bytes, options.cache_bytes_max),
                Queue::new(
                    "uncommitted_entries",
                    uncommitted.map_or(0, count),
                    count(options.uncommitted_entries_max),
                ),
            ]);
        }
        let status = |Queue { name, used, limit }| {
            let (name, shard) = (name.to_owned(), options.shard.get());
            Some(filled!(BoundStatus { name, shard, used: used as u64, limit: limit? as u64 }))
        };
        queues.into_iter().chain(self.queues()).filter_map(status).collect()
    }
}

/// Merges the bounds of another shard into those of the node. The fullest shard represents all.
pub(super) fn add_bounds(all: &mut Vec<BoundStatus>, part: Vec<BoundStatus>) {
    for bound in part {
        match all.iter_mut().find(|known| known.name == bound.name) {
            Some(known) if known.used < bound.used => *known = bound,
            Some(_) => {}
            None => all.push(bound),
        }
    }
}
