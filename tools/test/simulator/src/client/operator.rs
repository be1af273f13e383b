//! The administrative requests that a client sends among its appends: membership changes, trims and feature levels.

use super::{Client, SentRequest};
use tidelog::internal::request::{Operation, Request};
use tidelog_metadata::Command;
use tidelog_net::ClientRequest;
use tidelog_sim::Random;
use tidelog_types::{Authority, Index, NodeId, Offset, PartitionId};

impl Client {
    /// Requests that a node raise the feature level to the one that its binary supports.
    pub(crate) fn raise_feature_level(&mut self, node: u64) {
        self.submit(ClientRequest::raise_feature_level(NodeId(node)), SentRequest::RaiseFeatureLevel);
    }

    /// Sends a command to the consistent core.
    pub(crate) fn send_core_command(&mut self, command: &Command) {
        self.submit(ClientRequest::command(command), SentRequest::CoreCommand);
    }

    /// Sends a random command from among those that operators may send.
    pub(super) fn send_random_core_command(&mut self, partition: u64, nodes: &[u64]) {
        let command = draw_command(&mut self.random, PartitionId(partition), nodes);
        match command {
            // The client does not know which nodes host the partition, so it tries them all.
            Command::Move { partition, to, .. } => {
                for from in nodes.iter().copied().map(NodeId).filter(|from| *from != to) {
                    self.send_core_command(&Command::Move { partition, from, to });
                }
            }
            command => self.send_core_command(&command),
        }
    }

    /// Requests a forced membership change, as an operator does in an emergency. `expected_config` is the index of
    /// the configuration entry that the change replaces.
    pub(crate) fn change_members(
        &mut self,
        partition: u64,
        expected_config: u64,
        voters: &[u64],
        learners: &[u64],
    ) {
        let nodes = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect::<Vec<_>>();
        let partition = PartitionId(partition);
        let expected_config = Index(expected_config);
        let request =
            ClientRequest::change_members(partition, expected_config, nodes(voters), nodes(learners));
        self.submit(request.forced(), SentRequest::MembershipChange);
    }

    /// Requests a forced trim, which removes the records below the offset `before` regardless of the log's writer.
    pub(crate) fn trim(&mut self, partition: u64, before: u64) {
        let operation = Operation::Trim { before: Offset(before).into(), by: Authority::Force };
        let request = Request::operate(PartitionId(partition), operation);
        self.submit(ClientRequest::new(request), SentRequest::Trim);
    }

    /// Requests that the core admit a node. With `replace`, the node replaces a lost data directory.
    #[cfg(test)]
    pub(crate) fn admit(&mut self, node: u64, address: std::net::SocketAddr, replace: bool) {
        self.submit(ClientRequest::admit(NodeId(node), address, replace), SentRequest::MembershipChange);
    }

    /// Whether a membership request is pending.
    pub(crate) fn has_pending_membership_request(&self) -> bool {
        self.pending.values().any(|request| matches!(request, SentRequest::MembershipChange))
    }
}

fn draw_command(random: &mut Random, partition: PartitionId, nodes: &[u64]) -> Command {
    let node = NodeId(random.pick(nodes).copied().unwrap_or(1));
    match random.below(16) {
        0 | 1 => Command::Drain { node, drained: true },
        // Also undo drains, because no operator can move anything while most nodes are drained.
        2 | 3 => Command::Drain { node, drained: false },
        4 => Command::CancelMove(partition),
        5 => Command::Freeze(random.below(3) == 0),
        6 => Command::SetClusterSettings { rereplicate_after_ms: Some(15_000), disk_high_percent: None },
        7 => Command::SetMaintenance { nodes: vec![node], duration_ms: random.below(10_000) },
        _ => {
            let to = NodeId(random.pick(nodes).copied().unwrap_or(1));
            Command::Move { partition, from: node, to }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_commands_include_replica_moves() {
        let mut random = Random::new(1);
        let mut draw = || draw_command(&mut random, PartitionId(2), &[1, 2, 3, 4]);
        let expected = Command::Move { partition: PartitionId(2), from: NodeId(1), to: NodeId(4) };
        assert!((0..1000).any(|_| draw() == expected));
    }
}
