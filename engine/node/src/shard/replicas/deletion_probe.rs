//! [`DeletionProbe`]: a shard with a full disk asks other nodes which of its partitions were deleted.
//!
//! A node with a full disk accepts few entries of the consistent core, so its own copy of the catalog of logs may never
//! show a deletion, although the deletion would free space. The shard therefore stops a replica once two nodes confirm
//! the deletion within one round of queries. The replica is recorded as removed, so that a late message cannot recreate
//! it.

use crate::model::transport::{PeerBody, PeerMessage};
use crate::replica::Context;
use crate::replica::schedule::Partitions;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_metadata::PartitionLifecycle;
use tidelog_types::{Monotonic, NodeId, PartitionId};

/// The time between two rounds. A shard ticks at least once a second, so this needs no deadline.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum numbers of partitions and of nodes that one round queries.
const PARTITIONS_MAX: usize = 256;
const NODES_MAX: usize = 4;

/// The state of the current round of queries.
#[derive(Debug, Default)]
pub(in crate::shard) struct DeletionProbe {
    next_round_at: Monotonic,
    /// The partition at which the next round begins.
    next_partition: PartitionId,
    /// The partitions of this round, each with the first node that has confirmed its deletion.
    queried: BTreeMap<PartitionId, Option<NodeId>>,
}

impl DeletionProbe {
    /// Handles and removes the deletion queries and responses in `messages`, and starts a round if one is due.
    pub(in crate::shard) fn run(
        &mut self,
        cx: &mut Context<'_>,
        partitions: &Partitions,
        messages: &mut Vec<(NodeId, PeerMessage)>,
    ) {
        messages.retain(|&(from, PeerMessage { partition, ref message, .. })| {
            let PeerBody::Deleted { is_response } = *message else { return true };
            if is_response && self.record_confirmation(from, partition) {
                tracing::info!(%partition, "other nodes confirm that the partition was deleted");
                cx.outbox.report_removed(partition);
            } else if !is_response
                && cx
                    .cluster
                    .catalog
                    .is_some_and(|map| map.lifecycle(partition) == PartitionLifecycle::Deleted)
            {
                send(cx, from, partition, true);
            }
            false
        });
        if !cx.storage.wal.is_full() {
            self.next_round_at = cx.clock.now.after(ROUND_INTERVAL);
        } else if cx.clock.now >= self.next_round_at {
            self.start_round(cx, partitions);
        }
    }

    /// Records that `from` has confirmed the deletion. Returns whether it is the second node to do so.
    fn record_confirmation(&mut self, from: NodeId, partition: PartitionId) -> bool {
        let is_second_node = self
            .queried
            .get_mut(&partition)
            .is_some_and(|first_node| *first_node.get_or_insert(from) != from);
        is_second_node && self.queried.remove(&partition).is_some()
    }

    fn start_round(&mut self, cx: &mut Context<'_>, partitions: &Partitions) {
        self.next_round_at = cx.clock.now.after(ROUND_INTERVAL);
        let mut ids = partitions
            .iter()
            .map(|(id, _)| id)
            .filter(|id| (self.next_partition..PartitionId::CORE).contains(id));
        self.queried = ids.by_ref().take(PARTITIONS_MAX).map(|id| (id, None)).collect();
        self.next_partition = ids.next().unwrap_or_default();
        // Other nodes may be full or down too, so each round picks its nodes at random.
        let mut nodes = Vec::from_iter(cx.network.addresses.peers());
        nodes.sort_by_cached_key(|_| cx.storage.io.random());
        for node in nodes.into_iter().take(NODES_MAX) {
            self.queried.keys().for_each(|id| send(cx, node, *id, false));
        }
    }
}

/// Asks a node whether a partition was deleted or, with `is_response`, confirms to the node that it was.
fn send(cx: &mut Context<'_>, to: NodeId, partition: PartitionId, is_response: bool) {
    let message = PeerBody::Deleted { is_response };
    let replicas = Default::default();
    let records = Default::default();
    cx.network.transport.send(to, PeerMessage { partition, replicas, message, records });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletion_needs_solicited_confirmations_from_two_nodes() {
        let mut probe =
            DeletionProbe { queried: [(PartitionId(7), None)].into(), ..DeletionProbe::default() };
        // Partition 8 was not queried. Node 1 confirms partition 7 twice, so only node 2 completes the confirmation.
        let confirmed = [(1, 8), (2, 8), (1, 7), (1, 7), (2, 7), (3, 7)]
            .map(|(node, id)| probe.record_confirmation(NodeId(node), PartitionId(id)));
        assert_eq!(confirmed, [false, false, false, false, true, false]);
    }
}
