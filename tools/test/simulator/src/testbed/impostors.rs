//! The machines that run on a disk other than their node's own, which are called *impostors*.
//!
//! The checkers' models of the disks do not track an impostor. Only one rule applies to it: a node that lost
//! acknowledged entries must neither vote nor acknowledge (invariant 20), which is checked from its messages. This
//! module keeps the original disks, and does not know which fault has replaced them.

use super::identities::{Identities, runs_replicas};
use crate::checkers::{CheckResult, ensure, violated};
use crate::node::Node;
use std::collections::BTreeMap;
use tidelog::internal::transport::PeerBody;
use tidelog_consensus::{AssertingMessage, Message};
use tidelog_sim::DiskImage;
use tidelog_types::Index;

/// How a machine's disk differs from its node's original one. Each variant holds the original disk.
#[derive(Debug)]
pub(crate) enum Impostor {
    /// The disk is empty, so the node must not participate.
    Wiped(DiskImage),
    /// The disk is rolled back to an earlier state.
    RolledBack(DiskImage),
}

/// The current impostors of a cluster.
#[derive(Debug, Default)]
pub(crate) struct Impostors {
    by_node: BTreeMap<u64, Impostor>,
}

impl Impostors {
    /// Records that a node's disk has been replaced.
    pub(crate) fn insert(&mut self, id: u64, impostor: Impostor) {
        self.by_node.insert(id, impostor);
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.by_node.contains_key(&id)
    }

    /// Whether a node is wiped, and can never take part because the others have bootstrapped with its old incarnation.
    pub(super) fn is_left_out(&self, id: u64, identities: Identities<'_>) -> bool {
        matches!(self.by_node.get(&id), Some(Impostor::Wiped(_))) && identities.is_bootstrapped_without(id)
    }

    /// Stops treating a node as an impostor. Returns its original disk, if it needs that disk back.
    pub(super) fn remove(&mut self, id: u64, identities: Identities<'_>) -> Option<DiskImage> {
        match self.by_node.remove(&id)? {
            // It was wiped before the bootstrap, so the cluster knows its new incarnation.
            Impostor::Wiped(_) if identities.is_member_with_current_incarnation(id) => None,
            Impostor::Wiped(disk) | Impostor::RolledBack(disk) => Some(disk),
        }
    }

    /// Checks an impostor after its tick or its start.
    pub(super) fn check(&mut self, node: &mut Node, identities: Identities<'_>) -> CheckResult {
        let id = node.id;
        let Some(impostor) = self.by_node.get(&id) else { return Ok(()) };
        let sent = node.take_sent();
        node.take_applied();
        match impostor {
            Impostor::Wiped(_) if runs_replicas(node) => {
                // Before the others have bootstrapped, it is an initial member like any other.
                ensure(20, identities.is_known_to_all_bootstrapped(id), || {
                    format!("node {id} was wiped, but participates")
                })?;
                self.by_node.remove(&id);
                Ok(())
            }
            Impostor::Wiped(_) => {
                // A wiped node that has not bootstrapped must stay silent.
                let first_message = sent.first().map(|(_, message)| format!("{message:?}"));
                ensure(20, first_message.is_none(), || {
                    format!("node {id} was wiped, but sent {first_message:?}")
                })
            }
            Impostor::RolledBack(_) => sent.iter().try_for_each(|(to, message)| {
                let Some(claim) = forbidden_claim(&message.message) else { return Ok(()) };
                violated(
                    20,
                    format!("node {id} runs on an older disk, and sent {claim} to node {to}: {message:?}"),
                )
            }),
        }
    }
}

/// Describes the message if a node that has lost acknowledged entries must not send it.
fn forbidden_claim(message: &PeerBody) -> Option<&'static str> {
    let PeerBody::Raft(Message::Asserting(message)) = message else { return None };
    match message {
        AssertingMessage::VoteReply { granted: true, .. } => Some("its vote"),
        AssertingMessage::Vote { .. } => Some("a vote request"),
        AssertingMessage::AppendReply { matched, .. } | AssertingMessage::HeartbeatReply { matched, .. } => {
            (*matched > Index::ZERO).then_some("an acknowledgement")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_sim::World;

    #[test]
    fn original_disk_is_returned_once() {
        let world = World::new(1);
        world.wipe(1);
        let identities = Identities::new(&world, &[1]);
        let mut impostors = Impostors::default();
        impostors.insert(1, Impostor::Wiped(world.disk_image(1)));
        assert!(impostors.contains(1));
        assert!(!impostors.is_left_out(1, identities), "no node has bootstrapped");
        assert!(impostors.remove(1, identities).is_some());
        assert!(impostors.remove(1, identities).is_none());
    }
}
