//! Who answers before a recovery, and who does not.
//!
//! A node that was away does not know the nodes that joined meanwhile, and one of those may have the newest log. So every
//! sign of a node that was not asked holds a recovery up.

use super::super::{Cluster, Nodes};
use crate::commands::status::ask_all;
use crate::failure::Failure;
use tidelog::internal::request::NodeStatus;

/// See the module.
#[derive(Default)]
pub(super) struct RollCall {
    pub(super) answered: Vec<NodeStatus>,
    /// Nodes that do not answer at the addresses that the others know.
    pub(super) silent: Nodes,
    /// Addresses that were given and do not answer, of which no node knows whose they are.
    pub(super) nameless: Vec<String>,
}

impl RollCall {
    pub(super) fn take(cluster: &Cluster<'_>) -> Result<RollCall, Failure> {
        let mut call = RollCall::default();
        for line in ask_all(&cluster.client, &cluster.args.cluster)? {
            match (line.reachable, line.status.node) {
                (true, _) => call.answered.push(line.status),
                (false, 0) => call.nameless.push(line.status.address),
                (false, node) => call.silent.extend([node]),
            }
        }
        Ok(call)
    }

    /// Those of these nodes that may have replicas which they have not shown. One that serves has shown all.
    pub(super) fn unheard(&self, nodes: &Nodes) -> Nodes {
        let serves = |node: &&NodeStatus| {
            node.waiting.is_empty() && node.has_all_shards() && !node.partitions.iter().any(|p| p.barred)
        };
        nodes - &self.answered.iter().filter(serves).map(|node| node.node).collect()
    }

    /// Fails if there is a sign of a node that no answer names.
    pub(super) fn is_complete(&self) -> Result<(), Failure> {
        let is_known =
            |id: &u64| self.silent.contains(id) || self.answered.iter().any(|node| node.node == *id);
        for node in &self.answered {
            if let Some(other) = node.connected.iter().find(|id| !is_known(id)) {
                let why = format!(
                    "node {other} is connected to node {}, which does not know its address. It may have newer replicas",
                    node.node
                );
                return Err(
                    Failure::failed(why).advise(format!("add the address of node {other} to --cluster"))
                );
            }
        }
        if self.nameless.is_empty() {
            return Ok(());
        }
        let why = format!(
            "nobody answers at {}, and the other nodes do not know who should. A node that joined while they were away may have newer replicas",
            self.nameless.join(", ")
        );
        Err(Failure::failed(why)
            .advise("start that node. If it never comes back, leave its address out of --cluster"))
    }
}
