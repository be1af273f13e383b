//! Requests to transfer a partition's leadership, and their answers.
//!
//! The protocol moves the leadership ([`tidelog_consensus::NoTransfer`] lists what prevents it). This module answers
//! the requests when the next leader is known, or when the transfer is aborted. All requests for the same ongoing
//! transfer get the same answer.

use super::Context;
use crate::mailbox::origin::Origin;
use crate::request::{AdminReply, Reply, RequestError, Response, TransferReason};
use tidelog_consensus::{NoTransfer, Replica};
use tidelog_types::{Generation, Monotonic, NodeId};

/// The maximum number of requests that wait for one transfer.
pub(crate) const WAITING_MAX: usize = 64;

/// The planned transfers of one replica, of which at most one has no outcome yet.
#[derive(Debug, Default)]
pub(super) struct Transfers(Option<Box<PendingTransfer>>);

impl Transfers {
    /// Records that the protocol has begun a transfer. The requests for an earlier one fail.
    pub(super) fn begin(&mut self, cx: &mut Context<'_>, replica: &Replica, to: NodeId) {
        self.fail(cx, TransferReason::Changing, "another transfer has begun");
        tracing::info!(partition = %replica.status().partition, %to, "the leadership is being transferred");
        // Two stages of the transfer, and an election if the target fails.
        let until = cx.clock.now.after(replica.status().election_timeout * 5);
        self.0 = Some(Box::new(PendingTransfer {
            to,
            generation: replica.generation(),
            asked: Vec::new(),
            until,
        }));
    }

    /// Keeps a request until the outcome of the ongoing transfer is known.
    pub(super) fn wait(&mut self, origin: Origin) {
        if let Some(transfer) = &mut self.0 {
            transfer.asked.push(origin);
        }
    }

    /// The number of requests that wait.
    pub(super) fn waiting(&self) -> usize {
        self.0.as_ref().map_or(0, |transfer| transfer.asked.len())
    }

    pub(super) fn deadline(&self) -> Option<Monotonic> {
        self.0.as_ref().map(|transfer| transfer.until)
    }

    /// Answers the waiting requests if the next leader is known, or the deadline has passed.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, replica: &Replica) {
        let Some(transfer) = &self.0 else { return };
        let Some(outcome) = transfer.outcome(replica.leader(), replica.generation(), cx.clock.now) else {
            return;
        };
        if let Ok(Reply::Admin(AdminReply::Transferred { leader, generation })) = &outcome {
            tracing::info!(partition = %replica.status().partition, %leader, %generation, "the leadership is transferred");
        }
        self.end(cx, || outcome.clone());
    }

    /// Ends the transfer and answers the waiting requests with a failure.
    pub(super) fn fail(&mut self, cx: &mut Context<'_>, reason: TransferReason, why: &str) {
        self.end(cx, || Err(RequestError::NotTransferred { reason, why: why.to_owned() }));
    }

    fn end(&mut self, cx: &mut Context<'_>, outcome: impl Fn() -> Response) {
        for origin in self.0.take().into_iter().flat_map(|transfer| transfer.asked) {
            cx.respond(origin, outcome());
        }
    }
}

/// A transfer whose outcome is not known yet.
#[derive(Debug)]
struct PendingTransfer {
    to: NodeId,
    /// The generation that the transfer ends.
    generation: Generation,
    asked: Vec<Origin>,
    /// The deadline for learning the new leader.
    until: Monotonic,
}

impl PendingTransfer {
    /// The answer to the requests, if the next leader is known or the deadline has passed.
    fn outcome(&self, leader: Option<NodeId>, generation: Generation, now: Monotonic) -> Option<Response> {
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
    use crate::replica::testing::{CLIENT, Services, follower};

    #[test]
    fn a_request_is_answered_once_by_the_next_transfer_or_at_its_deadline() {
        let (mut services, mut transfers, replica) =
            (Services::default(), Transfers::default(), follower(|_| {}));
        services.lend(|cx| {
            for to in [NodeId(2), NodeId(3)] {
                transfers.begin(cx, &replica, to);
                transfers.wait(CLIENT);
                transfers.poll(cx, &replica);
            }
            cx.clock.now = transfers.deadline().unwrap();
            transfers.poll(cx, &replica);
            transfers.fail(cx, TransferReason::Other, "nobody waits");
        });
        assert!(matches!(
            services.answers(),
            [
                Err(RequestError::NotTransferred { reason: TransferReason::Changing, .. }),
                Err(RequestError::NotTransferred { reason: TransferReason::Late, .. })
            ]
        ));
    }

    #[test]
    fn a_transfer_succeeds_only_if_its_target_leads_a_later_generation() {
        let transfer = PendingTransfer {
            to: NodeId(2),
            generation: Generation(4),
            asked: Vec::new(),
            until: Monotonic(9),
        };
        let outcome = |leader, generation, now| {
            transfer
                .outcome(Some(NodeId(leader)), Generation(generation), Monotonic(now))
                .map(|answer| answer.is_ok())
        };
        assert_eq!([outcome(1, 4, 8), outcome(1, 4, 9)], [None, Some(false)]);
        assert_eq!([outcome(2, 5, 9), outcome(3, 5, 8)], [Some(true), Some(false)]);
    }
}
