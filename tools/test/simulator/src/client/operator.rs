//! The requests of an operator: members, lost majorities, feature levels.

use super::{Client, SentRequest};
use std::net::SocketAddr;
use tidelog::internal::request::{Operation, Request};
use tidelog_metadata::Command;
use tidelog_net::ClientRequest;
use tidelog_sim::Random;
use tidelog_types::{Authority, Index, NodeId, Offset, PartitionId};

impl Client {
    /// Asks a node to raise the feature level to the one that its program supports.
    pub(crate) fn raise(&mut self, node: u64) {
        self.submit(ClientRequest::raise(NodeId(node)), SentRequest::Raise);
    }

    /// Sends a command to the consistent core.
    pub(crate) fn command_core(&mut self, command: &Command) {
        self.submit(ClientRequest::command(command), SentRequest::Core);
    }

    /// Sends any command that operators may send.
    pub(super) fn draw_core_command(&mut self, partition: u64, nodes: &[u64]) {
        let command = draw_command(&mut self.random, PartitionId(partition), nodes);
        match command {
            // The client does not know which nodes hold the partition: it tries them all.
            Command::Move { partition, to, .. } => {
                for from in nodes.iter().copied().map(NodeId).filter(|from| *from != to) {
                    self.command_core(&Command::Move { partition, from, to });
                }
            }
            command => self.command_core(&command),
        }
    }

    /// Requests a forced membership change, as an operator does in an emergency.
    pub(crate) fn change_members(&mut self, partition: u64, expect: u64, voters: &[u64], learners: &[u64]) {
        let nodes = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect::<Vec<_>>();
        let (partition, expect) = (PartitionId(partition), Index(expect));
        let request = ClientRequest::change_members(partition, expect, nodes(voters), nodes(learners));
        self.submit(request.forced(), SentRequest::Change);
    }

    /// Requests a forced trim.
    pub(crate) fn trim(&mut self, partition: u64, before: u64) {
        let operation = Operation::Trim { before: Offset(before).into(), by: Authority::Force };
        let request = Request::operate(PartitionId(partition), operation);
        self.submit(ClientRequest::new(request), SentRequest::Trim);
    }

    /// Asks for a step of a recovery.
    pub(crate) fn recover(&mut self, step: ClientRequest) {
        self.submit(step, SentRequest::Change);
    }

    /// Asks the core to admit a node; with `replace`, in place of a lost data directory.
    pub(crate) fn admit(&mut self, node: u64, address: SocketAddr, replace: bool) {
        self.submit(ClientRequest::admit(NodeId(node), address, replace), SentRequest::Change);
    }

    /// Whether a membership request is pending.
    pub(crate) fn changes_members(&self) -> bool {
        self.asked.values().any(|asked| matches!(asked, SentRequest::Change))
    }
}

fn draw_command(random: &mut Random, partition: PartitionId, nodes: &[u64]) -> Command {
    let node = NodeId(random.pick(nodes).copied().unwrap_or(1));
    match random.below(16) {
        0 | 1 => Command::Drain { node, drained: true },
        // Undrain too. If most nodes are drained, no operator can move anything.
        2 | 3 => Command::Drain { node, drained: false },
        4 => Command::Cancel(partition),
        5 => Command::Freeze(random.below(3) == 0),
        6 => Command::Set { heal_after_ms: Some(15_000), disk_high_percent: None },
        7 => Command::Maintain { nodes: vec![node], time_ms: random.below(10_000) },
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
    fn operators_also_move_replicas() {
        let mut random = Random::new(1);
        let mut draw = || draw_command(&mut random, PartitionId(2), &[1, 2, 3, 4]);
        let wanted = Command::Move { partition: PartitionId(2), from: NodeId(1), to: NodeId(4) };
        assert!((0..1000).any(|_| draw() == wanted));
    }
}
