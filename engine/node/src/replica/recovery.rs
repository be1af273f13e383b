//! [`RecoveryHandler`]: admin requests to a replica that has lost its quorum or its membership.
//!
//! The protocol makes the decisions. Each request gets its response immediately, and the caller executes the resulting
//! effects.

use super::Context;
use crate::mailbox::inbox::RETRY_AFTER;
use crate::mailbox::reply_to::ReplyTo;
use crate::request::{AdminReply, InvalidReason, Reply, RequestError};
use tidelog_consensus::Replica;
use tidelog_types::{Generation, NodeId, PartitionId, Position};

/// The handler for one replica.
pub(super) struct RecoveryHandler<'a> {
    id: PartitionId,
    replica: &'a mut Replica,
}

impl<'a> RecoveryHandler<'a> {
    pub(super) fn of(replica: &'a mut Replica) -> Self {
        RecoveryHandler { id: replica.status().partition, replica }
    }

    /// Handles an operator's confirmation that this replica no longer belongs to the partition. Returns whether it is
    /// accepted.
    pub(super) fn forget(&mut self, cx: &mut Context<'_>, reply_to: ReplyTo, is_last_copy: bool) -> bool {
        if is_last_copy {
            let (node, id) = (self.replica.member().node, self.id);
            let reason = format!(
                "node {node} keeps its replica of partition {id}, because no member runs its state machine. `tidelog partition forget-state {id}` gives the state up"
            );
            cx.respond(reply_to, Err(RequestError::invalid(InvalidReason::NotPermitted, reason)));
            return false;
        }
        if self.replica.confirm_removal(cx.clock, &mut cx.scratch.effects) {
            cx.respond(reply_to, Ok(Reply::Admin(AdminReply::Forgotten)));
            return true;
        }
        let reason = format!(
            "node {} keeps its replica of partition {}: no other node says that it was removed, or a leader counts it as a member. \
             `tidelog member remove` removes a member",
            self.replica.member().node,
            self.id
        );
        cx.respond(reply_to, Err(RequestError::invalid(InvalidReason::NotPermitted, reason)));
        false
    }

    /// Handles an operator's request to prepare for the recovery of a lost quorum at the replica on `chosen`.
    pub(super) fn prepare(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        generation: Generation,
        chosen: NodeId,
    ) {
        let response = match self.replica.prepare_recovery(
            cx.clock,
            generation,
            chosen,
            &mut cx.scratch.effects,
        ) {
            Ok(true) => {
                tracing::info!(partition = %self.id, %generation, %chosen, "replica prepared for recovery");
                Ok(Reply::Admin(AdminReply::Prepared))
            }
            Ok(false) => Err(RequestError::busy(RETRY_AFTER)),
            Err(reason) => {
                let node = self.replica.member().node;
                let reason =
                    format!("node {node} does not prepare the recovery of partition {}: {reason}", self.id);
                Err(RequestError::invalid(InvalidReason::NotPermitted, reason))
            }
        };
        cx.respond(reply_to, response);
    }

    /// Requests a checkpoint if this replica has just become leader through a recovery and has corrupt entries, because
    /// only a checkpoint records that they were skipped. If the node crashes before that, the operator must repeat the
    /// recovery.
    pub(super) fn save_skipped_entries(&self, cx: &mut Context<'_>) {
        let log = self.replica.log();
        let has_recovered =
            self.replica.is_leader() && log.configured_at().generation == self.replica.generation();
        if has_recovered && log.is_corrupt() {
            cx.wal.request_checkpoint();
            cx.outbox.accept_corruption(self.id);
        }
    }

    /// Handles an operator's request to continue with this replica as the only voter. Returns whether it is accepted.
    pub(super) fn recover_as_sole_voter(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        end: Position,
        prepared: Generation,
        retained_nodes: &[NodeId],
    ) -> bool {
        let node = self.replica.member().node;
        let skipped = self.replica.first_blocking_entry().filter(|first| *first <= end.index);
        match self.replica.recover_as_sole_voter(
            cx.clock,
            end,
            prepared,
            retained_nodes,
            &mut cx.scratch.effects,
        ) {
            Ok(position) => {
                if let Some(first) = skipped {
                    tracing::warn!(partition = %self.id, %first, "corrupt entries are skipped at an operator's request");
                }
                tracing::warn!(partition = %self.id, entry = %position.index, "an operator has declared the quorum lost: the partition continues with this node as its only voter");
                cx.respond(reply_to, Ok(Reply::Admin(AdminReply::Reconfigured { position })));
                true
            }
            Err(reason) => {
                let reason = format!("node {node} does not go on alone with partition {}: {reason}", self.id);
                cx.respond(reply_to, Err(RequestError::invalid(InvalidReason::NotPermitted, reason)));
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLIENT, Services, follower};

    #[test]
    fn forget_is_rejected_for_member_and_last_state_copy() {
        for is_last_copy in [false, true] {
            let (mut replica, mut services) = (follower(|_| {}), Services::default());
            assert!(!services.with_context(|cx| RecoveryHandler::of(&mut replica).forget(
                cx,
                CLIENT,
                is_last_copy
            )));
            assert!(matches!(services.responses(), [Err(RequestError::Invalid { .. })]));
        }
    }
}
