//! [`RecoveryHandler`]: admin requests to a replica that has lost its quorum or its membership.
//!
//! The Raft protocol makes the decisions. Each request gets its response immediately, and the caller executes the
//! resulting [`Effects`].

use crate::mailbox::inbox::RETRY_AFTER;
use crate::request::{AdminReply, InvalidReason, Reply, RequestError, Response};
use tidelog_consensus::{Effects, Replica};
use tidelog_types::{Clock, Generation, NodeId, PartitionId, Position};

/// Handles one request.
pub(crate) struct RecoveryHandler<'a> {
    id: PartitionId,
    replica: &'a mut Replica,
    clock: Clock,
    effects: &'a mut Effects,
}

impl<'a> RecoveryHandler<'a> {
    pub(crate) fn new(replica: &'a mut Replica, clock: Clock, effects: &'a mut Effects) -> Self {
        RecoveryHandler { id: replica.partition(), replica, clock, effects }
    }

    /// Handles an operator's confirmation that this replica no longer belongs to the partition. The request is rejected
    /// if `is_last_copy` says that the replica may have the only copy of the state machine's state.
    pub(crate) fn forget(&mut self, is_last_copy: bool) -> Response {
        if is_last_copy {
            let node = self.replica.member().node;
            let id = self.id;
            let reason = format!(
                "node {node} cannot drop its replica of partition {id}, because no member runs the partition's state \
                 machine. To give up that state, run `tidelog partition forget-state {id}`"
            );
            return Err(RequestError::invalid(InvalidReason::NotPermitted, reason));
        }
        if self.replica.confirm_removal(self.clock, self.effects) {
            return Ok(Reply::Admin(AdminReply::Forgotten));
        }
        let reason = format!(
            "node {} cannot drop its replica of partition {}: no other node confirms its removal, or a leader still \
             lists it as a member. To remove a member, run `tidelog node remove`",
            self.replica.member().node,
            self.id
        );
        Err(RequestError::invalid(InvalidReason::NotPermitted, reason))
    }

    /// Handles an operator's request to prepare for the recovery of a lost quorum at the replica on `chosen`.
    pub(crate) fn prepare(&mut self, generation: Generation, chosen: NodeId) -> Response {
        match self.replica.prepare_recovery(self.clock, generation, chosen, self.effects) {
            Ok(true) => {
                tracing::info!(partition = %self.id, %generation, %chosen, "replica prepared for recovery");
                Ok(Reply::Admin(AdminReply::Prepared))
            }
            // The replica has not durably reached `generation` yet, so the request must be repeated.
            Ok(false) => Err(RequestError::busy(RETRY_AFTER)),
            Err(reason) => {
                let node = self.replica.member().node;
                let reason =
                    format!("node {node} cannot prepare the recovery of partition {}: {reason}", self.id);
                Err(RequestError::invalid(InvalidReason::NotPermitted, reason))
            }
        }
    }

    /// Handles an operator's request to continue with this replica as the only voter. `log_end` is the end of the log
    /// for which the operator chose this replica, `prepared_generation` is the generation that all surviving replicas
    /// have persisted, and `retained_nodes` stay as learners.
    pub(crate) fn recover_as_sole_voter(
        &mut self,
        log_end: Position,
        prepared_generation: Generation,
        retained_nodes: &[NodeId],
    ) -> Response {
        let node = self.replica.member().node;
        let first_skipped = self.replica.first_blocking_entry().filter(|first| *first <= log_end.index);
        match self.replica.recover_as_sole_voter(
            self.clock,
            log_end,
            prepared_generation,
            retained_nodes,
            self.effects,
        ) {
            Ok(position) => {
                if let Some(first) = first_skipped {
                    tracing::warn!(partition = %self.id, %first, "corrupt entries are skipped at an operator's request");
                    tidelog_types::Branch::CorruptEntriesSkipped.mark();
                }
                tracing::warn!(partition = %self.id, entry = %position.index, "an operator has declared the quorum lost: the partition continues with this node as its only voter");
                Ok(Reply::Admin(AdminReply::Reconfigured { position }))
            }
            Err(reason) => {
                let reason =
                    format!("node {node} cannot become the only voter of partition {}: {reason}", self.id);
                Err(RequestError::invalid(InvalidReason::NotPermitted, reason))
            }
        }
    }
}

/// Whether a replica has become leader through a recovery, and has skipped corrupt entries to do so.
pub(crate) fn has_skipped_entries(replica: &Replica) -> bool {
    let log = replica.log();
    replica.is_leader() && log.configured_at().generation == replica.generation() && log.is_corrupt()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLOCK, follower};

    #[test]
    fn forget_is_rejected_for_member_and_last_state_copy() {
        for is_last_copy in [false, true] {
            let mut replica = follower(|_| {});
            let mut effects = Effects::default();
            let response = RecoveryHandler::new(&mut replica, CLOCK, &mut effects).forget(is_last_copy);
            assert!(matches!(response, Err(RequestError::Invalid { .. })));
        }
    }
}
