//! The partition map's record of which nodes run a state machine for each partition.
//!
//! The application on each node decides which partitions have a state machine there, so only the replicas know. A
//! replica without one is log-only, and so is not a copy of the state. The planner uses the replicas' reports to avoid
//! moves that could never finish. Whether a move is safe is decided by the partition's leader.

use serde::{Deserialize, Serialize};
use tidelog_types::NodeId;

/// A node's report about its state machine for one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StateMachineReport {
    /// The node's replica has a state machine.
    Running,
    /// The node's replica has no state machine.
    LogOnly,
    /// The node has no replica, and may now run a different application than at its last report.
    Unknown,
}

/// The state machines of one partition, as the nodes have reported them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StateMachineInfo {
    /// Whether any replica has reported a state machine for the partition. Only an operator can reset this flag.
    pub has_state_machine: bool,
    /// The nodes that are known to run no state machine for the partition, although other nodes do. They need not be
    /// members.
    pub log_only_nodes: Vec<NodeId>,
}

impl StateMachineInfo {
    /// Whether a replica on this node would hold only the log, and no copy of the state.
    pub fn is_log_only(&self, node: NodeId) -> bool {
        self.log_only_nodes.contains(&node)
    }

    /// Whether a report would change anything.
    pub(crate) fn is_changed_by(&self, node: NodeId, report: StateMachineReport) -> bool {
        match report {
            StateMachineReport::Running => !self.has_state_machine || self.is_log_only(node),
            StateMachineReport::LogOnly => self.has_state_machine && !self.is_log_only(node),
            StateMachineReport::Unknown => self.is_log_only(node),
        }
    }

    /// Records a node's report. A `LogOnly` report is ignored as long as no replica has reported a state machine.
    pub(crate) fn record(&mut self, node: NodeId, report: StateMachineReport) {
        self.has_state_machine |= report == StateMachineReport::Running;
        self.log_only_nodes.retain(|other| *other != node);
        self.log_only_nodes
            .extend((self.has_state_machine && report == StateMachineReport::LogOnly).then_some(node));
    }

    /// Whether moving a replica from `from` to `to` would lose a copy of the state.
    pub(crate) fn loses_state_copy(&self, from: NodeId, to: NodeId) -> bool {
        self.is_log_only(to) && !self.is_log_only(from)
    }

    /// The number of `nodes` that are not known to be log-only.
    pub(crate) fn count_state_copies(&self, nodes: &[NodeId]) -> usize {
        nodes.iter().filter(|node| !self.is_log_only(**node)).count()
    }
}
