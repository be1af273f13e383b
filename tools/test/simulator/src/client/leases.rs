//! Simulated clients that hold leases on resources for a while. They renew their leases or let them expire, and append
//! with their fencing tokens.

use super::{Client, SentRequest};
use crate::checkers::{CheckResult, Checkers};
use core::time::Duration;
use tidelog_metadata::{Command, Outcome};
use tidelog_net::ClientRequest;
use tidelog_types::{Fence, Monotonic, ResourceId};

/// A holder shortens its lease by 1/`DRIFT_DIVISOR` of its duration to allow for clock drift, as the client library
/// does.
const DRIFT_DIVISOR: u32 = 100;
/// The resources that clients compete for.
const RESOURCES: [&str; 2] = ["disk", "printer"];

/// A lease that a client holds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeldLease {
    /// The leased resource and the fencing token, which is also the lease's ID.
    pub(crate) fence: Fence,
    ttl: Duration,
    /// The end of the lease, by the client's own clock.
    expires_at: Monotonic,
}

/// A request to grant or renew a lease that has no response yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingLeaseRequest {
    sent_at: Monotonic,
    ttl: Duration,
    /// The lease to renew, or `None` if a new one was requested.
    renews: Option<Fence>,
    /// The number of leases that the client had revoked when it sent the request.
    revocations: u64,
}

impl Client {
    /// Requests a lease, or renews or revokes the one that the client holds.
    pub(super) fn submit_lease_request(&mut self, checkers: &mut Checkers) {
        let sent_at = self.net.io.clock().now;
        self.held_lease = self.held_lease.take().filter(|lease| lease.expires_at > sent_at);
        let (command, pending) = match self.held_lease {
            Some(HeldLease { fence, .. }) if self.random.below(6) == 0 => {
                checkers.holders.record_release(self.id, fence, checkers.history.now);
                self.held_lease = None;
                self.revoked_leases += 1;
                return self.send_core_command(&Command::Revoke(fence.token));
            }
            Some(HeldLease { fence, ttl, .. }) => (
                Command::Renew(vec![fence.token]),
                PendingLeaseRequest { sent_at, ttl, renews: Some(fence), revocations: self.revoked_leases },
            ),
            None => {
                let resource = self.random.pick(&RESOURCES).copied().unwrap_or_default().into();
                // Every request with this holder name uses the same duration, because otherwise a delayed request could
                // shorten the lease. The primes only scatter the durations between 1 and 2.5 seconds.
                let ttl_ms = 1000
                    + u32::try_from((self.id * 7919 + self.revoked_leases * 104_729) % 1500).unwrap_or(0);
                let ttl = Duration::from_millis(u64::from(ttl_ms));
                let holder = format!("client {}.{}", self.id, self.revoked_leases);
                (
                    Command::Grant { resource, holder, ttl_ms },
                    PendingLeaseRequest { sent_at, ttl, renews: None, revocations: self.revoked_leases },
                )
            }
        };
        self.submit(ClientRequest::command(&command), SentRequest::Lease(pending));
    }

    /// Handles the response to a lease request.
    pub(super) fn on_lease_response(
        &mut self,
        pending: PendingLeaseRequest,
        result: &[u8],
        checkers: &mut Checkers,
    ) -> CheckResult {
        let PendingLeaseRequest { sent_at, ttl, renews, revocations } = pending;
        if revocations != self.revoked_leases {
            return Ok(()); // The client has revoked this lease since.
        }
        let fence = match (Outcome::decode(result), renews) {
            (Some(Outcome::Granted { lease, resource }), None) => Fence { resource, token: lease },
            (Some(Outcome::LostLeases(lost)), Some(fence)) if lost.is_empty() => fence,
            (Some(Outcome::LostLeases(_)), Some(fence)) => {
                checkers.holders.record_release(self.id, fence, checkers.history.now);
                self.held_lease = self.held_lease.take().filter(|lease| lease.fence != fence);
                return Ok(());
            }
            _ => return Ok(()), // Another client holds the resource.
        };
        // The client may have released this lease in the meantime, or acquired another one.
        if renews.is_some() && self.held_lease.map(|lease| lease.fence) != renews {
            return Ok(());
        }
        let now = self.net.io.clock().now;
        let expires_at = sent_at.after(ttl - ttl / DRIFT_DIVISOR);
        let expires_at = expires_at.max(
            self.held_lease.filter(|lease| lease.fence == fence).map_or(expires_at, |lease| lease.expires_at),
        );
        self.held_lease = Some(HeldLease { fence, ttl, expires_at });
        let true_now = checkers.history.now;
        let remaining_ns = u64::try_from(expires_at.since(now).as_nanos()).unwrap_or(u64::MAX);
        checkers.holders.check_holder(self.id, fence, true_now, true_now.saturating_add(remaining_ns))
    }

    /// Picks a random fence for an append: none, the client's own (which may have expired), or one that was never
    /// granted.
    pub(super) fn draw_fence(&mut self) -> Option<Fence> {
        match self.random.below(40) {
            0 => {
                Some(Fence { resource: ResourceId::named(self.random.below(3).into()), token: u64::MAX - 7 })
            }
            // A lease's token is the index of its entry, and the first entry of the core grants nothing.
            10..=15 => self.held_lease.map(|lease| Fence { token: 1, ..lease.fence }),
            1..=9 => self.held_lease.map(|lease| lease.fence),
            _ => None,
        }
    }
}
