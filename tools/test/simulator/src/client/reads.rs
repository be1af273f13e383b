//! The reads of a simulated client, which use every consistency level and may go to any node.

use super::{Client, SentRequest};
use crate::checkers::{AwaitedRead, Checkers};
use std::time::Duration;
use tidelog::internal::request::{ConsistencyLevel, ReadToken, Start};
use tidelog_net::ClientRequest;
use tidelog_net::reads::Target;
use tidelog_types::{Generation, Index, NodeId, Offset, PartitionId, Position, ReplicatedMs};

/// The longest staleness that a read allows.
const STALENESS_MAX_NS: u64 = 3_000_000_000;

impl Client {
    /// Submits a read at a random consistency level, to a random node or to the leader.
    pub(super) fn submit_read(&mut self, partition: u64, nodes: &[u64], checkers: &Checkers) {
        let history = &checkers.history;
        let (from, to) = self.draw_range(partition, checkers);
        let (consistency, min_index) = match self.random.below(5) {
            0 | 1 => (self.linearizable_consistency(), history.acked_index(partition)),
            2 => (ConsistencyLevel::Local, 0),
            3 => {
                let staleness_ns = self.random.between((0, STALENESS_MAX_NS));
                (
                    ConsistencyLevel::Stale(Duration::from_nanos(staleness_ns)),
                    history.acked_index_before(partition, staleness_ns),
                )
            }
            _ => match (self.net.dispatcher.cluster(), history.latest_acked(partition)) {
                (Some(cluster), Some((index, generation))) => {
                    let position = Position::new(Index(index), Generation(generation));
                    (
                        ConsistencyLevel::Session(ReadToken::new(cluster, PartitionId(partition), position)),
                        index,
                    )
                }
                _ => (ConsistencyLevel::Linearizable, history.acked_index(partition)),
            },
        };
        let mut request = ClientRequest::read_from(PartitionId(partition), from, to, consistency);
        if (consistency == ConsistencyLevel::Local || self.random.coin())
            && let Some(node) = self.random.pick(nodes).copied()
        {
            request = request.at(Target::Node(NodeId(node)));
        }
        let submitted_ns = history.now;
        let linearizable = consistency.is_linearizable();
        self.submit(
            request,
            SentRequest::Read(AwaitedRead { partition, from, to, min_index, submitted_ns, linearizable }),
        );
    }

    /// Picks a random start and end for a read. Both may be inside a batch.
    fn draw_range(&mut self, partition: u64, checkers: &Checkers) -> (Start, Option<Offset>) {
        let acked_end = checkers.history.acked_end(partition);
        let start_offset = if self.random.coin() {
            self.random.between((0, acked_end))
        } else {
            acked_end.saturating_sub(10)
        };
        let to = (self.random.below(4) == 0).then(|| Offset(start_offset + self.random.below(40)));
        match self.random.below(10) {
            0 => (Start::First, to),
            1 => (Start::End, None),
            2 | 3 => {
                let spread_ms = if self.random.below(4) == 0 { 2_000 } else { 2 };
                let time = checkers.timestamp(partition, start_offset) + self.random.below(spread_ms);
                (Start::Time(ReplicatedMs(time)), None)
            }
            _ => (Offset(start_offset).into(), to),
        }
    }

    /// Returns a consistency level that guarantees linearizable reads.
    pub(super) fn linearizable_consistency(&self) -> ConsistencyLevel {
        if self.uses_lease_reads && self.last_tag.is_multiple_of(2) {
            ConsistencyLevel::Lease
        } else {
            ConsistencyLevel::Linearizable
        }
    }

    /// Submits a linearizable read of the newest records to one specific node, regardless of its role.
    pub(crate) fn submit_read_at(&mut self, partitions: u64, node: u64, checkers: &Checkers) {
        let partition = self.random.below(partitions);
        let min_index = checkers.history.acked_index(partition);
        let submitted_ns = checkers.history.now;
        let from = Offset(checkers.history.acked_end(partition).saturating_sub(10));
        let consistency =
            if self.uses_lease_reads { ConsistencyLevel::Lease } else { ConsistencyLevel::Linearizable };
        let request = ClientRequest::read(PartitionId(partition), from.., consistency);
        let read = AwaitedRead {
            partition,
            from: from.into(),
            to: None,
            min_index,
            submitted_ns,
            linearizable: true,
        };
        self.submit(request.at(Target::Node(NodeId(node))), SentRequest::Read(read));
    }
}
