//! A replica's leadership transfers: the cause of the last one, their back-off, and the requests that wait for them.
//!
//! The consensus protocol performs the transfer ([`tidelog_consensus::TransferError`] lists what can prevent it). This
//! module responds to the requests once the next leader is known or the transfer is aborted. All requests for the same
//! ongoing transfer get the same response.

use crate::mailbox::inbox::RETRY_AFTER;
use crate::mailbox::reply_to::ReplyTo;
use crate::replica::ports::Clients;
use crate::request::{AdminReply, Reply, RequestError, Response, TransferReason};
use std::time::Duration;
use tidelog_consensus::{Replica, TransferCause, TransferError};
use tidelog_types::{Generation, Monotonic, NodeId};

/// The maximum number of requests that can wait for one transfer.
pub(crate) const TRANSFERS_WAITING_MAX: usize = 64;
/// The limits of the pause between two transfers because of a replica's state machine. It doubles with each transfer,
/// because appends wait while a transfer is failing, and because state machines may hang and resume in turns.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The shortest time between two transfers of a node that is stopping. A target may reject each of them at once.
const SHUTDOWN_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Tracks the leadership transfers of one replica. At most one transfer is pending at a time.
#[derive(Debug, Default)]
pub(crate) struct Transfers(Option<Box<LastTransfer>>);

/// The last transfer that a replica has begun.
#[derive(Debug)]
struct LastTransfer {
    cause: TransferCause,
    began_at: Monotonic,
    /// `None` once its outcome is known.
    pending: Option<PendingTransfer>,
    /// The end and the length of the last pause.
    backoff: Option<(Monotonic, Duration)>,
}

impl Transfers {
    /// Returns the response to a request that needs no transfer because `to` already leads, or that cannot wait because
    /// too many others do.
    pub(crate) fn immediate_response(&self, replica: &Replica, to: Option<NodeId>) -> Option<Response> {
        if let Some(leader) = replica.leader().filter(|node| replica.is_leader() && to == Some(*node)) {
            return Some(Ok(Reply::Admin(AdminReply::Transferred {
                leader,
                generation: replica.generation(),
            })));
        }
        (self.waiter_count() >= TRANSFERS_WAITING_MAX).then(|| Err(RequestError::busy(RETRY_AFTER)))
    }

    /// Records that the consensus protocol has begun a transfer. Requests that still wait for an earlier transfer fail.
    pub(crate) fn begin(
        &mut self,
        clients: &mut Clients<'_>,
        replica: &Replica,
        (target, cause): (NodeId, TransferCause),
        now: Monotonic,
    ) {
        let mut backoff = self.0.as_ref().and_then(|last| last.backoff);
        if matches!(cause, TransferCause::StateMachine | TransferCause::LogOnly | TransferCause::NoBucket) {
            let recent_backoff = backoff.filter(|(end, _)| now.since(*end) < BACKOFF_MAX);
            let pause = recent_backoff.map_or(BACKOFF_MIN, |(_, pause)| BACKOFF_MAX.min(2 * pause));
            backoff = Some((now.after(pause), pause));
        }
        self.fail(clients, TransferReason::ChangeInProgress, "a newer transfer request superseded this one");
        tracing::info!(partition = %replica.partition(), %target, %cause, "leadership transfer started");
        // Five election timeouts allow for the target to catch up and to campaign, plus another election if it fails.
        let deadline = now.after(replica.status().election_timeout * 5);
        let pending =
            PendingTransfer { target, generation: replica.generation(), waiters: Vec::new(), deadline };
        self.0 = Some(Box::new(LastTransfer { cause, began_at: now, pending: Some(pending), backoff }));
    }

    #[inline]
    fn pending(&self) -> Option<&PendingTransfer> {
        self.0.as_ref()?.pending.as_ref()
    }

    /// Whether the pause after a transfer because of the state machine or the bucket has yet to end.
    pub(crate) fn is_backing_off(&self, now: Monotonic) -> bool {
        self.0.as_ref().and_then(|last| last.backoff).is_some_and(|(end, _)| now < end)
    }

    /// Whether it is too early to try another transfer for a shutdown.
    pub(crate) fn delays_shutdown_retry(&self, now: Monotonic) -> bool {
        self.0.as_ref().is_some_and(|last| {
            last.cause == TransferCause::Shutdown && now.since(last.began_at) < SHUTDOWN_RETRY_DELAY
        })
    }

    /// The cause of the last transfer that this replica has begun since the node started.
    pub(crate) fn last_cause(&self) -> Option<TransferCause> {
        self.0.as_ref().map(|last| last.cause)
    }

    /// Queues a request until the outcome of the ongoing transfer is known.
    pub(crate) fn add_waiter(&mut self, reply_to: ReplyTo) {
        if let Some(transfer) = self.0.as_mut().and_then(|last| last.pending.as_mut()) {
            transfer.waiters.push(reply_to);
        }
    }

    /// The number of waiting requests.
    pub(crate) fn waiter_count(&self) -> usize {
        self.pending().map_or(0, |transfer| transfer.waiters.len())
    }

    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        self.pending().map(|transfer| transfer.deadline)
    }

    /// Responds to the waiting requests if the next leader is known or the deadline has passed.
    pub(crate) fn poll(&mut self, clients: &mut Clients<'_>, replica: &Replica, now: Monotonic) {
        let Some(transfer) = self.pending() else { return };
        let Some(outcome) = transfer.outcome(replica.leader(), replica.generation(), now) else {
            return;
        };
        if let Ok(Reply::Admin(AdminReply::Transferred { leader, generation })) = &outcome {
            tracing::info!(partition = %replica.partition(), %leader, %generation, "leadership transfer completed");
        }
        self.finish(clients, || outcome.clone());
    }

    /// Ends the transfer and fails the waiting requests.
    pub(crate) fn fail(&mut self, clients: &mut Clients<'_>, reason: TransferReason, message: &str) {
        self.finish(clients, || Err(RequestError::NotTransferred { reason, message: message.to_owned() }));
    }

    fn finish(&mut self, clients: &mut Clients<'_>, outcome: impl Fn() -> Response) {
        for reply_to in
            self.0.iter_mut().filter_map(|last| last.pending.take()).flat_map(|transfer| transfer.waiters)
        {
            clients.respond(reply_to, outcome());
        }
    }
}

/// A transfer whose outcome is not known yet.
#[derive(Debug)]
struct PendingTransfer {
    target: NodeId,
    /// The generation that the transfer ends.
    generation: Generation,
    waiters: Vec<ReplyTo>,
    /// The deadline by which the new leader must be known.
    deadline: Monotonic,
}

impl PendingTransfer {
    /// Returns the response to the waiting requests once the next leader is known or the deadline has passed.
    fn outcome(&self, leader: Option<NodeId>, generation: Generation, now: Monotonic) -> Option<Response> {
        let (reason, message) = match leader.filter(|_| generation > self.generation) {
            Some(leader) if leader == self.target => {
                return Some(Ok(Reply::Admin(AdminReply::Transferred { leader, generation })));
            }
            Some(leader) => (
                TransferReason::OtherLeaderElected,
                format!("node {leader} was elected before node {} took over", self.target),
            ),
            None if now >= self.deadline => (
                TransferReason::TimedOut,
                "this node is no longer the leader, and does not know the new leader yet".into(),
            ),
            None => return None,
        };
        Some(Err(RequestError::NotTransferred { reason, message }))
    }
}

/// Maps the consensus protocol's reason for not transferring to the reason that clients see.
pub(crate) fn client_reason(error: &TransferError) -> TransferReason {
    match error {
        TransferError::NotLeader { .. } => TransferReason::OtherLeaderElected,
        TransferError::InProgress { .. } | TransferError::MembershipChanging => {
            TransferReason::ChangeInProgress
        }
        TransferError::NotVoter(_) => TransferReason::NotVoter,
        TransferError::Unsteady(_)
        | TransferError::NoCandidate
        | TransferError::NoQuorum
        | TransferError::Rejected(_)
        | TransferError::Disconnected(_) => TransferReason::Unhealthy,
        TransferError::Behind { .. } | TransferError::TooSlow(_) => TransferReason::Behind,
        TransferError::TimedOut(_) => TransferReason::TimedOut,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLIENT, CLOCK, TestClients, follower};

    #[test]
    fn request_fails_once_on_next_transfer_or_deadline() {
        let mut clients = TestClients::default();
        let mut transfers = Transfers::default();
        let replica = follower(|_| {});
        let port = &mut clients.port();
        for to in [NodeId(2), NodeId(3)] {
            transfers.begin(port, &replica, (to, TransferCause::Requested), CLOCK.now);
            transfers.add_waiter(CLIENT);
            transfers.poll(port, &replica, CLOCK.now);
        }
        transfers.poll(port, &replica, transfers.deadline().unwrap());
        transfers.fail(port, TransferReason::Other, "nobody waits");
        assert!(matches!(
            clients.responses(),
            [
                Err(RequestError::NotTransferred { reason: TransferReason::ChangeInProgress, .. }),
                Err(RequestError::NotTransferred { reason: TransferReason::TimedOut, .. })
            ]
        ));
    }

    #[test]
    fn pause_between_transfers_for_state_machine_doubles_until_they_end() {
        let mut clients = TestClients::default();
        let mut transfers = Transfers::default();
        let replica = follower(|_| {});
        let at = |seconds| CLOCK.now.after(Duration::from_secs(seconds));
        let pause_after = |start| {
            transfers.begin(
                &mut clients.port(),
                &replica,
                (NodeId(2), TransferCause::StateMachine),
                at(start),
            );
            (0..).find(|seconds| !transfers.is_backing_off(at(start + seconds))).unwrap()
        };
        assert_eq!([0, 1, 3, 100].map(pause_after), [1, 2, 4, 1]);
    }

    /// Regression test: a node that was stopping repeated a rejected transfer 1,600 times in a second.
    #[test]
    fn only_a_recent_transfer_for_shutdown_delays_the_next() {
        let mut transfers = Transfers::default();
        let delays = |(cause, later)| {
            transfers.begin(
                &mut TestClients::default().port(),
                &follower(|_| {}),
                (NodeId(2), cause),
                CLOCK.now,
            );
            transfers.delays_shutdown_retry(CLOCK.now.after(later))
        };
        let cases = [
            (TransferCause::StateMachine, Duration::ZERO),
            (TransferCause::Shutdown, Duration::ZERO),
            (TransferCause::Shutdown, SHUTDOWN_RETRY_DELAY),
        ];
        assert_eq!(cases.map(delays), [false, true, false]);
    }

    #[test]
    fn transfer_succeeds_only_if_target_leads_later_generation() {
        let transfer = PendingTransfer {
            target: NodeId(2),
            generation: Generation(4),
            waiters: Vec::new(),
            deadline: Monotonic(9),
        };
        let outcome = |leader, generation, now| {
            transfer
                .outcome(Some(NodeId(leader)), Generation(generation), Monotonic(now))
                .map(|response| response.is_ok())
        };
        // The old leader still leads generation 4, so the request waits until the deadline and then fails.
        assert_eq!([outcome(1, 4, 8), outcome(1, 4, 9)], [None, Some(false)]);
        // Generation 5 has a leader, so the request succeeds if that is the target, and fails otherwise.
        assert_eq!([outcome(2, 5, 9), outcome(3, 5, 8)], [Some(true), Some(false)]);
    }
}
