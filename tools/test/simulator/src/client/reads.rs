//! Reads of a simulated client: at every level, and of any node.

use super::{Client, SentRequest};
use crate::checkers::{AwaitedRead, Checkers};
use std::time::Duration;
use tidelog::internal::request::{Level, ReadToken, Start};
use tidelog_net::ClientRequest;
use tidelog_net::reads::Target;
use tidelog_types::{Generation, Index, NodeId, Offset, PartitionId, Position, ReplicatedMs};

/// The longest staleness that a read allows.
const STALENESS_MAX_NS: u64 = 3_000_000_000;

impl Client {
    /// Submits a read at a random consistency level, to a random node or to the leader.
    pub(super) fn read(&mut self, partition: u64, nodes: &[u64], checkers: &Checkers) {
        let history = &checkers.history;
        let (from, to) = self.range(partition, checkers);
        let (level, floor) = match self.random.below(5) {
            0 | 1 => (self.linearizable(), history.floor(partition)),
            2 => (Level::Local, 0),
            3 => {
                let most = self.random.between((0, STALENESS_MAX_NS));
                (Level::Stale(Duration::from_nanos(most)), history.floor_before(partition, most))
            }
            _ => match (self.net.core.cluster(), history.newest(partition)) {
                (Some(cluster), Some((index, generation))) => {
                    let at = Position::new(Index(index), Generation(generation));
                    (Level::Session(ReadToken::new(cluster, PartitionId(partition), at)), index)
                }
                _ => (Level::Linearizable, history.floor(partition)),
            },
        };
        let mut request = ClientRequest::read_from(PartitionId(partition), from, to, level);
        if (level == Level::Local || self.random.coin())
            && let Some(node) = self.random.pick(nodes).copied()
        {
            request = request.at(Target::Node(NodeId(node)));
        }
        let (asked_ns, linearizable) = (history.now, level.is_linearizable());
        self.submit(
            request,
            SentRequest::Read(AwaitedRead { partition, from, to, floor, asked_ns, linearizable }),
        );
    }

    /// Draws the beginning and the end of a read. Both may lie inside a batch.
    fn range(&mut self, partition: u64, checkers: &Checkers) -> (Start, Option<Offset>) {
        let end = checkers.history.end(partition);
        let first = if self.random.coin() { self.random.between((0, end)) } else { end.saturating_sub(10) };
        let to = (self.random.below(4) == 0).then(|| Offset(first + self.random.below(40)));
        match self.random.below(10) {
            0 => (Start::First, to),
            1 => (Start::End, None),
            2 | 3 => {
                let later = if self.random.below(4) == 0 { 2_000 } else { 2 };
                let time = checkers.timestamp(partition, first) + self.random.below(later);
                (Start::Time(ReplicatedMs(time)), None)
            }
            _ => (Offset(first).into(), to),
        }
    }

    /// A level that promises linearizable reads.
    pub(super) fn linearizable(&self) -> Level {
        if self.leases && self.tag.is_multiple_of(2) { Level::Lease } else { Level::Linearizable }
    }

    /// Submits a linearizable read of the newest records to one node, whatever role it claims.
    pub(crate) fn read_at(&mut self, partitions: u64, node: u64, checkers: &Checkers) {
        let partition = self.random.below(partitions);
        let (floor, asked_ns) = (checkers.history.floor(partition), checkers.history.now);
        let from = Offset(checkers.history.end(partition).saturating_sub(10));
        let level = if self.leases { Level::Lease } else { Level::Linearizable };
        let request = ClientRequest::read(PartitionId(partition), from.., level);
        let read =
            AwaitedRead { partition, from: from.into(), to: None, floor, asked_ns, linearizable: true };
        self.submit(request.at(Target::Node(NodeId(node))), SentRequest::Read(read));
    }
}
