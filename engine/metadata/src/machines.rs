//! The catalog's knowledge of state machines.
//!
//! Each node's program decides which partitions have a state machine there, so only the replicas can tell. The planner uses
//! their reports to avoid moves that could not end. The leader of a partition decides whether a move is safe.

use serde::{Deserialize, Serialize};
use tidelog_types::NodeId;

/// A node's statement about its state machine for one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MachineReport {
    /// Its replica has a state machine.
    Runs,
    /// Its replica has none.
    Plain,
    /// It has no replica, and may run another program than at its last report.
    Unknown,
}

/// The state machines of one partition, as the nodes have reported them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Machines {
    /// Whether the partition feeds a state machine. Only an operator takes this back.
    pub fed: bool,
    /// The nodes that are known to run no state machine for a partition that feeds one. They need not be members.
    pub plain: Vec<NodeId>,
}

impl Machines {
    /// Whether a replica on this node would be no copy of the state.
    pub fn is_plain(&self, node: NodeId) -> bool {
        self.plain.contains(&node)
    }

    /// Whether a report would change anything.
    pub(crate) fn is_news(&self, node: NodeId, report: MachineReport) -> bool {
        match report {
            MachineReport::Runs => !self.fed || self.is_plain(node),
            MachineReport::Plain => self.fed && !self.is_plain(node),
            MachineReport::Unknown => self.is_plain(node),
        }
    }

    pub(crate) fn note(&mut self, node: NodeId, report: MachineReport) {
        self.fed |= report == MachineReport::Runs;
        self.plain.retain(|other| *other != node);
        self.plain.extend((self.fed && report == MachineReport::Plain).then_some(node));
    }

    /// Whether the move of a replica would give up a copy of the state.
    pub(crate) fn is_loss(&self, from: NodeId, to: NodeId) -> bool {
        self.is_plain(to) && !self.is_plain(from)
    }

    /// The number of these nodes that are not known to be plain.
    pub(crate) fn among(&self, nodes: &[NodeId]) -> usize {
        nodes.iter().filter(|node| !self.is_plain(**node)).count()
    }
}
