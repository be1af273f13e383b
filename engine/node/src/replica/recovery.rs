//! [`RecoveryHandler`]: an operator's orders to a replica that has lost its quorum or its membership.
//!
//! The protocol decides. Each order is answered at once, and the caller carries out its effects.

use super::Context;
use crate::mailbox::inbox::RETRY_AFTER;
use crate::mailbox::origin::Origin;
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

    /// Handles an operator's statement that this replica no longer belongs to the partition. Returns whether it is accepted.
    pub(super) fn forget(&mut self, cx: &mut Context<'_>, origin: Origin, is_last_copy: bool) -> bool {
        if is_last_copy {
            let (node, id) = (self.replica.member().node, self.id);
            let why = format!(
                "node {node} keeps its replica of partition {id}, because no member runs its state machine. `tidelog partition forget-state {id}` gives the state up"
            );
            cx.respond(origin, Err(RequestError::invalid(InvalidReason::NotPermitted, why)));
            return false;
        }
        if self.replica.forget(cx.clock, &mut cx.scratch.effects) {
            cx.respond(origin, Ok(Reply::Admin(AdminReply::Forgotten)));
            return true;
        }
        let why = format!(
            "node {} keeps its replica of partition {}: no other node says that it was removed, or a leader counts it as a member. \
             `tidelog member remove` removes a member",
            self.replica.member().node,
            self.id
        );
        cx.respond(origin, Err(RequestError::invalid(InvalidReason::NotPermitted, why)));
        false
    }

    /// Handles an operator's request to prepare for the recovery of a lost quorum at the replica on `chosen`.
    pub(super) fn prepare(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        generation: Generation,
        chosen: NodeId,
    ) {
        let answer = match self.replica.prepare_recovery(
            cx.clock,
            generation,
            chosen,
            &mut cx.scratch.effects,
        ) {
            Ok(true) => {
                tracing::info!(partition = %self.id, %generation, %chosen, "the replica is prepared for a recovery");
                Ok(Reply::Admin(AdminReply::Prepared))
            }
            Ok(false) => Err(RequestError::busy(RETRY_AFTER)),
            Err(why) => {
                let node = self.replica.member().node;
                let why =
                    format!("node {node} does not prepare the recovery of partition {}: {why}", self.id);
                Err(RequestError::invalid(InvalidReason::NotPermitted, why))
            }
        };
        cx.respond(origin, answer);
    }

    /// Requests a checkpoint if this replica has just begun to lead by a recovery, and has corrupt entries. Only a
    /// checkpoint records that they were skipped. After a crash before it, the operator repeats the recovery.
    pub(super) fn save_skipped_entries(&self, cx: &mut Context<'_>) {
        let log = self.replica.log();
        let has_recovered =
            self.replica.is_leader() && log.configured_at().generation == self.replica.generation();
        if has_recovered && log.is_damaged() {
            cx.wal.request_checkpoint();
            cx.outbox.damage_accepted(self.id);
        }
    }

    /// Handles an operator's request to continue with this replica as the only voter. Returns whether it is accepted.
    pub(super) fn recover_alone(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        end: Position,
        prepared: Generation,
        kept: &[NodeId],
    ) -> bool {
        let node = self.replica.member().node;
        let skipped = self.replica.first_blocking_entry().filter(|first| *first <= end.index);
        match self.replica.recover_alone(cx.clock, end, prepared, kept, &mut cx.scratch.effects) {
            Ok(position) => {
                if let Some(first) = skipped {
                    tracing::warn!(partition = %self.id, %first, "corrupt entries are skipped at an operator's request");
                }
                tracing::warn!(partition = %self.id, entry = %position.index, "the majority is lost, as an operator says: the partition goes on with this node as its only voter");
                cx.respond(origin, Ok(Reply::Admin(AdminReply::Reconfigured { position })));
                true
            }
            Err(why) => {
                let why = format!("node {node} does not go on alone with partition {}: {why}", self.id);
                cx.respond(origin, Err(RequestError::invalid(InvalidReason::NotPermitted, why)));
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
    fn neither_a_member_nor_the_last_copy_of_a_state_is_forgotten() {
        for is_last_copy in [false, true] {
            let (mut replica, mut services) = (follower(|_| {}), Services::default());
            assert!(!services.lend(|cx| RecoveryHandler::of(&mut replica).forget(cx, CLIENT, is_last_copy)));
            assert!(matches!(services.answers(), [Err(RequestError::Invalid { .. })]));
        }
    }
}
