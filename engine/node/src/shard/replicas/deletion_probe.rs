//! [`DeletionProbe`]: a shard with a full disk asks other nodes which of its partitions were deleted.
//!
//! A full disk takes few entries of the consistent core, so the node's own catalog may never learn of a deletion. A replica
//! ends if two nodes confirm its deletion within one round. It ends as a removed one, so no late message can begin it again.

use crate::model::transport::{PeerBody, PeerMessage};
use crate::replica::Context;
use crate::replica::schedule::Partitions;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_metadata::PartitionLifecycle;
use tidelog_types::{Monotonic, NodeId, PartitionId};

/// The time between two rounds. A shard has a turn at least once a second, so this needs no deadline.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// The most partitions and nodes of one round.
const PARTITIONS_MAX: usize = 256;
const NODES_MAX: usize = 4;

/// The questions of the current round.
#[derive(Debug, Default)]
pub(in crate::shard) struct DeletionProbe {
    ask_at: Monotonic,
    /// The partition at which the next round begins.
    next: PartitionId,
    /// The partitions of this round, each with the first node that has confirmed its deletion.
    asked: BTreeMap<PartitionId, Option<NodeId>>,
}

impl DeletionProbe {
    /// Takes the questions and answers out of `messages`, and begins a round if one is due.
    pub(in crate::shard) fn run(
        &mut self,
        cx: &mut Context<'_>,
        partitions: &Partitions,
        messages: &mut Vec<(NodeId, PeerMessage)>,
    ) {
        messages.retain(|&(from, PeerMessage { partition, ref message, .. })| {
            let PeerBody::Deleted { is_answer } = *message else { return true };
            if is_answer && self.confirms(from, partition) {
                tracing::info!(%partition, "other nodes confirm that the partition was deleted");
                cx.outbox.removed(partition);
            } else if !is_answer
                && cx.catalog.is_some_and(|map| map.lifecycle(partition) == PartitionLifecycle::Deleted)
            {
                send(cx, from, partition, true);
            }
            false
        });
        if !cx.wal.is_full() {
            self.ask_at = cx.clock.now.after(ASK_EVERY);
        } else if cx.clock.now >= self.ask_at {
            self.ask(cx, partitions);
        }
    }

    /// Counts an answer. Returns whether it is that of the second node.
    fn confirms(&mut self, from: NodeId, partition: PartitionId) -> bool {
        let is_second =
            self.asked.get_mut(&partition).is_some_and(|first| *first.get_or_insert(from) != from);
        is_second && self.asked.remove(&partition).is_some()
    }

    fn ask(&mut self, cx: &mut Context<'_>, partitions: &Partitions) {
        self.ask_at = cx.clock.now.after(ASK_EVERY);
        let mut ids =
            partitions.iter().map(|(id, _)| id).filter(|id| (self.next..PartitionId::CORE).contains(id));
        self.asked = ids.by_ref().take(PARTITIONS_MAX).map(|id| (id, None)).collect();
        self.next = ids.next().unwrap_or_default();
        // Other nodes may be full or down, so each round draws its own.
        let mut nodes = Vec::from_iter(cx.addresses.peers());
        nodes.sort_by_cached_key(|_| cx.io.random());
        for node in nodes.into_iter().take(NODES_MAX) {
            self.asked.keys().for_each(|id| send(cx, node, *id, false));
        }
    }
}

fn send(cx: &mut Context<'_>, to: NodeId, partition: PartitionId, is_answer: bool) {
    let (message, (ends, records)) = (PeerBody::Deleted { is_answer }, Default::default());
    cx.transport.send(to, PeerMessage { partition, ends, message, records });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_one_node_alone_nor_an_unasked_answer_ends_a_replica() {
        let mut probe = DeletionProbe { asked: [(PartitionId(7), None)].into(), ..DeletionProbe::default() };
        let ends = [(1, 8), (2, 8), (1, 7), (1, 7), (2, 7), (3, 7)]
            .map(|(node, id)| probe.confirms(NodeId(node), PartitionId(id)));
        assert_eq!(ends, [false, false, false, false, true, false]);
    }
}
