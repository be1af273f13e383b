//! Reads of a simulated client: at every level, and of any node.

use super::{Asked, Client};
use crate::checkers::{Checkers, Reading};
use std::time::Duration;
use tidelog::internal::request::{Level, ReadToken};
use tidelog_net::{ClientRequest, Target};
use tidelog_types::{Generation, Index, NodeId, PartitionId, Position};

/// The longest staleness that a read allows.
const STALENESS_MAX_NS: u64 = 3_000_000_000;

impl Client {
    /// Submits a read at a random consistency level, to a random node or to the leader.
    pub(super) fn read(&mut self, partition: u64, nodes: &[u64], checkers: &Checkers) {
        let history = &checkers.history;
        let newest = history.floor(partition).max(1);
        let from = if self.random.coin() {
            self.random.between((1, newest))
        } else {
            newest.saturating_sub(10).max(1)
        };
        let (level, floor) = match self.random.below(5) {
            0 | 1 => (self.linearizable(), history.floor(partition)),
            2 => (Level::Local, 0),
            3 => {
                let most = self.random.between((0, STALENESS_MAX_NS));
                (Level::Stale(Duration::from_nanos(most)), history.floor_before(partition, most))
            }
            _ => match (self.core.cluster(), history.newest(partition)) {
                (Some(cluster), Some((index, generation))) => {
                    let at = Position::new(Index(index), Generation(generation));
                    (Level::Session(ReadToken::new(cluster, PartitionId(partition), at)), index)
                }
                _ => (Level::Linearizable, history.floor(partition)),
            },
        };
        let mut request = ClientRequest::read(PartitionId(partition), Index(from).., level);
        if (level == Level::Local || self.random.coin())
            && let Some(node) = self.random.pick(nodes).copied()
        {
            request = request.at(Target::Node(NodeId(node)));
        }
        let (asked_ns, linearizable) = (history.now, level.is_linearizable());
        self.submit(request, Asked::Read(Reading { partition, from, floor, asked_ns, linearizable }));
    }

    /// A level that promises linearizable reads.
    pub(super) fn linearizable(&self) -> Level {
        if self.leases && self.tag.is_multiple_of(2) { Level::Lease } else { Level::Linearizable }
    }

    /// Submits a linearizable read of the newest records to one node, whatever role it claims.
    pub(crate) fn read_at(&mut self, partitions: u64, node: u64, checkers: &Checkers) {
        let partition = self.random.below(partitions);
        let (floor, asked_ns) = (checkers.history.floor(partition), checkers.history.now);
        let from = floor.saturating_sub(10).max(1);
        let level = if self.leases { Level::Lease } else { Level::Linearizable };
        let request = ClientRequest::read(PartitionId(partition), Index(from).., level);
        let read = Reading { partition, from, floor, asked_ns, linearizable: true };
        self.submit(request.at(Target::Node(NodeId(node))), Asked::Read(read));
    }
}
