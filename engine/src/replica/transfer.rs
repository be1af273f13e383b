//! Requests to transfer a partition's leadership, and their answers.
//!
//! The protocol moves the leadership ([`tidelog_consensus::NoTransfer`] lists what prevents it). This module answers
//! the requests when the next leader is known, or when the transfer is aborted. All requests for the same ongoing
//! transfer get the same answer.

use crate::mailbox::origin::Origin;
use crate::request::{AdminReply, Reply, RequestError, Response, TransferReason};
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

impl Transfer {
    pub(super) fn new(to: NodeId, generation: Generation, until: Monotonic) -> Transfer {
        Transfer { to, generation, asked: Vec::new(), until }
    }

    pub(super) fn deadline(&self) -> Monotonic {
        self.until
    }

    /// Keeps a request until the outcome is known.
    pub(super) fn wait(&mut self, origin: Origin) {
        self.asked.push(origin);
    }

    /// The number of requests that wait.
    pub(super) fn waiting(&self) -> usize {
        self.asked.len()
    }

    pub(super) fn into_waiting(self) -> Vec<Origin> {
        self.asked
    }

    /// The answer to the requests, if the next leader is known or the deadline has passed.
    pub(super) fn outcome(
        &self,
        leader: Option<NodeId>,
        generation: Generation,
        now: Monotonic,
    ) -> Option<Response> {
        let (reason, why) = match leader.filter(|_| generation > self.generation) {
            Some(leader) if leader == self.to => {
                return Some(Ok(Reply::Admin(AdminReply::Transferred { leader, generation })));
            }
            Some(leader) => (
                TransferReason::Overtaken,
                format!("node {leader} was elected before node {} took over", self.to),
            ),
            None if now >= self.until => {
                (TransferReason::Late, "this node leads no more, and no new leader is known to it yet".into())
            }
            None => return None,
        };
        Some(Err(RequestError::NotTransferred { reason, why }))
    }
}

pub(super) fn reason(why: &NoTransfer) -> TransferReason {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_succeeds_only_if_its_target_leads_a_later_generation() {
        let transfer = Transfer::new(NodeId(2), Generation(4), Monotonic(9));
        let outcome = |leader, generation, now| {
            transfer
                .outcome(Some(NodeId(leader)), Generation(generation), Monotonic(now))
                .map(|answer| answer.is_ok())
        };
        assert_eq!([outcome(1, 4, 8), outcome(1, 4, 9)], [None, Some(false)]);
        assert_eq!([outcome(2, 5, 9), outcome(3, 5, 8)], [Some(true), Some(false)]);
    }
}
