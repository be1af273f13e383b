//! Requests to transfer a partition's leadership, and their answers.
//!
//! The protocol moves the leadership ([`tidelog_consensus::NoTransfer`] lists what prevents it). This module answers
//! the requests when the next leader is known, or when the transfer is aborted. All requests for the same ongoing
//! transfer get the same answer.

use super::log_writes::Source;
use super::{Context, Origin, PartitionReplica};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::request::{Reply, RequestError, TransferReason};
use tidelog_consensus::NoTransfer;
use tidelog_types::{Generation, Monotonic, NodeId};

/// The maximum number of requests that wait for one transfer.
pub(crate) const WAITING_MAX: usize = 64;

/// A transfer whose outcome is not known yet.
#[derive(Debug)]
pub(crate) struct Transfer {
    to: NodeId,
    /// The generation that the transfer ends.
    generation: Generation,
    asked: Vec<Origin>,
    /// The deadline for learning the new leader.
    until: Monotonic,
}

impl PartitionReplica {
    /// The number of requests that wait for the end of the transfer.
    pub(crate) fn asked_transfers(&self) -> usize {
        self.transfer.as_ref().map_or(0, |transfer| transfer.asked.len())
    }

    /// Handles a request to transfer the leadership to `to`, or to the best-placed voter if `to` is `None`.
    pub(super) fn ask_transfer(&mut self, cx: &mut Context<'_>, origin: Origin, to: Option<NodeId>) {
        let (leader, generation) = (self.replica.leader(), self.replica.generation());
        if let Some(leader) = leader.filter(|node| self.replica.is_leader() && to == Some(*node)) {
            return cx.respond(origin, Ok(Reply::Transferred { leader, generation }));
        }
        if self.transfer.as_ref().is_some_and(|transfer| transfer.asked.len() >= WAITING_MAX) {
            return cx.respond(origin, Err(RequestError::busy(RETRY_AFTER)));
        }
        match self.begin_transfer(cx, to) {
            Ok(()) => {
                if let Some(transfer) = &mut self.transfer {
                    transfer.asked.push(origin);
                }
            }
            Err(NoTransfer::NotLeader { .. }) => {
                let refused = self.replica.not_leading();
                self.refuse(cx, origin, refused);
            }
            Err(why) => cx.respond(
                origin,
                Err(RequestError::NotTransferred { reason: reason(&why), why: why.to_string() }),
            ),
        }
    }

    /// Begins a transfer, or continues the ongoing one.
    pub(crate) fn begin_transfer(
        &mut self,
        cx: &mut Context<'_>,
        to: Option<NodeId>,
    ) -> Result<(), NoTransfer> {
        let before = self.replica.transferring_to();
        self.replica.note_disk(cx.disk);
        self.hear_beats(cx.beats, cx.clock);
        let to = self.replica.transfer(cx.clock, to, &mut cx.scratch.effects)?;
        if before.is_none() {
            self.forget_transfer(cx, TransferReason::Changing, "another transfer has begun");
            let (partition, generation) = (self.id, self.replica.generation());
            tracing::info!(%partition, %to, "the leadership is being handed over");
            // Two stages of the transfer, and an election if the target fails.
            let until = cx.clock.now.after(self.replica.election_timeout() * 5);
            self.transfer = Some(Box::new(Transfer { to, generation, asked: Vec::new(), until }));
        }
        self.settle(cx, Source::None);
        Ok(())
    }

    /// Handles an aborted transfer. This replica remains the leader.
    pub(super) fn transfer_aborted(&mut self, cx: &mut Context<'_>, why: NoTransfer) {
        tracing::warn!(partition = %self.id, %why, "the leadership was not handed over; this node leads on");
        self.forget_transfer(cx, reason(&why), &why.to_string());
    }

    /// Answers the waiting requests if the next leader is known, or the deadline has passed.
    pub(super) fn look_after_transfer(&mut self, cx: &mut Context<'_>) {
        let Some(transfer) = &self.transfer else { return };
        let (leader, generation) = (self.replica.leader(), self.replica.generation());
        match leader {
            Some(leader) if generation > transfer.generation && leader == transfer.to => {
                tracing::info!(partition = %self.id, %leader, %generation, "the leadership is handed over");
                for origin in self.transfer.take().into_iter().flat_map(|transfer| transfer.asked) {
                    cx.respond(origin, Ok(Reply::Transferred { leader, generation }));
                }
            }
            Some(leader) if generation > transfer.generation => {
                let to = transfer.to;
                let why = format!("node {leader} was elected before node {to} took over");
                self.forget_transfer(cx, TransferReason::Overtaken, &why);
            }
            _ if cx.clock.now >= transfer.until => {
                let why = "this node leads no more, and no new leader is known to it yet";
                self.forget_transfer(cx, TransferReason::Late, why);
            }
            _ => {}
        }
    }

    /// The deadline for learning the next leader.
    pub(super) fn transfer_deadline(&self) -> Option<Monotonic> {
        self.transfer.as_ref().map(|transfer| transfer.until)
    }

    /// Ends the transfer and answers the waiting requests with a failure.
    pub(super) fn forget_transfer(&mut self, cx: &mut Context<'_>, reason: TransferReason, why: &str) {
        for origin in self.transfer.take().into_iter().flat_map(|transfer| transfer.asked) {
            cx.respond(origin, Err(RequestError::NotTransferred { reason, why: why.to_owned() }));
        }
    }
}

fn reason(why: &NoTransfer) -> TransferReason {
    match why {
        NoTransfer::NotLeader { .. } => TransferReason::Overtaken,
        NoTransfer::Running { .. } | NoTransfer::Changing => TransferReason::Changing,
        NoTransfer::NoVoter(_) => TransferReason::NoVoter,
        NoTransfer::Unsteady(_)
        | NoTransfer::Nobody
        | NoTransfer::NoQuorum
        | NoTransfer::Refused(_)
        | NoTransfer::Lost(_) => TransferReason::Unsteady,
        NoTransfer::Behind { .. } | NoTransfer::TooSlow(_) => TransferReason::Behind,
        NoTransfer::TimedOut(_) => TransferReason::Late,
    }
}
