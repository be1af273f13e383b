//! The two ends of a leadership transfer: the request to the leader, and the target's campaign.
//!
//! `leading/transfers.rs` describes the protocol, and has the leader's steps in between.

use super::{DerivedState, Raft, RoleState, TransferCause};
use crate::codec::NUMBER_MAX;
use crate::raft::disk::DiskHealth;
use crate::raft::effects::{Effects, Outgoing};
use crate::raft::membership::Member;
use crate::raft::message::ImmediateMessage;
use crate::raft::transfer_error::TransferError;
use tidelog_types::{Clock, Generation, NodeId};

impl<S: DerivedState> Raft<S> {
    /// Transfers leadership to `to`, or to the fittest voter if that is `None`, and returns the target. If the same
    /// transfer is already in progress, it continues. This replica leads until the target's vote request arrives. If
    /// the transfer is aborted instead, [`Effects::transfer_aborted`] has the reason.
    ///
    /// # Errors
    /// If the transfer cannot be started.
    pub fn transfer(
        &mut self,
        clock: Clock,
        cause: TransferCause,
        to: Option<NodeId>,
        effects: &mut Effects,
    ) -> Result<NodeId, TransferError> {
        match self.leading() {
            Some(mut leading) => leading.begin_transfer(clock, cause, to, effects),
            None => Err(TransferError::NotLeader { hint: self.contact.leader() }),
        }
    }

    /// Handles the leader's request to campaign. `transfer` is the number of a planned transfer, or 0 if the leader's
    /// disk has stalled or the leader is no longer a voter. A late or duplicate request is ignored, because its
    /// generation is outdated.
    pub(super) fn on_transfer_leadership(
        &mut self,
        clock: Clock,
        from: Member,
        generation: Generation,
        transfer: u64,
        effects: &mut Effects,
    ) {
        let is_following = generation == self.generation
            && self.contact.leader() == Some(from.node)
            && matches!(self.state, RoleState::Follower);
        let can_campaign = self.may_campaign()
            && !self.log().is_corrupt()
            && !self.has_gap()
            && self.environment.disk.health != DiskHealth::Stalled
            && self.is_electable()
            && !self.excluded
            && generation.0 < NUMBER_MAX;
        if is_following && can_campaign {
            self.become_candidate(clock, true, effects);
        } else if is_following && transfer > 0 {
            // Notify the leader at once, because it accepts no appends in the meantime.
            let message = ImmediateMessage::TransferRejected { generation, transfer };
            effects.send_now.push(Outgoing { to: from, message });
        }
    }
}
