//! Clients that hold resources for a while. They renew their leases or fail to, and append under their fencing tokens.

use super::{Client, SentRequest};
use crate::checkers::{Checkers, Verdict};
use core::time::Duration;
use tidelog_metadata::{Command, Outcome};
use tidelog_net::ClientRequest;
use tidelog_types::{Fence, Monotonic, ResourceId};

/// A holder shortens its lease by 1/`DRIFT` of its duration, as the client library does.
const DRIFT: u32 = 100;
/// The resources that clients want.
const RESOURCES: [&str; 2] = ["disk", "printer"];

/// A lease that a client holds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeldLease {
    pub(crate) fence: Fence,
    time: Duration,
    /// The end of the lease, by the client's own clock.
    until: Monotonic,
}

/// A request about a lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingLeaseRequest {
    sent: Monotonic,
    time: Duration,
    /// The lease to renew, or `None` if a new one was requested.
    keeps: Option<Fence>,
    /// The number of leases that the client had revoked when it sent the request.
    revoked: u64,
}

impl Client {
    /// Requests a lease, or renews or revokes the one that the client holds.
    pub(super) fn ask_lease(&mut self, checkers: &mut Checkers) {
        let sent = self.net.io.clock().now;
        self.holding = self.holding.take().filter(|holding| holding.until > sent);
        let (command, asked) = match self.holding {
            Some(HeldLease { fence, .. }) if self.random.below(6) == 0 => {
                checkers.holders.gives_up(self.id, fence, checkers.history.now);
                self.holding = None;
                self.revoked += 1;
                return self.command_core(&Command::Revoke(fence.token));
            }
            Some(HeldLease { fence, time, .. }) => (
                Command::Keep(vec![fence.token]),
                PendingLeaseRequest { sent, time, keeps: Some(fence), revoked: self.revoked },
            ),
            None => {
                let resource = self.random.pick(&RESOURCES).copied().unwrap_or_default().into();
                // Every request under this name uses the same duration. Otherwise a late one could shorten the lease.
                let time_ms =
                    1000 + u32::try_from((self.id * 7919 + self.revoked * 104_729) % 1500).unwrap_or(0);
                let time = Duration::from_millis(u64::from(time_ms));
                let holder = format!("client {}.{}", self.id, self.revoked);
                (
                    Command::Grant { resource, holder, time_ms },
                    PendingLeaseRequest { sent, time, keeps: None, revoked: self.revoked },
                )
            }
        };
        self.submit(ClientRequest::command(&command), SentRequest::Lease(asked));
    }

    /// Handles the answer to a lease request.
    pub(super) fn answered(
        &mut self,
        asked: PendingLeaseRequest,
        result: &[u8],
        checkers: &mut Checkers,
    ) -> Verdict {
        let PendingLeaseRequest { sent, time, keeps, revoked } = asked;
        if revoked != self.revoked {
            return Ok(()); // The client has revoked this lease since.
        }
        let fence = match (Outcome::decode(result), keeps) {
            (Some(Outcome::Granted { lease, resource }), None) => Fence { resource, token: lease },
            (Some(Outcome::Lost(lost)), Some(fence)) if lost.is_empty() => fence,
            (Some(Outcome::Lost(_)), Some(fence)) => {
                checkers.holders.gives_up(self.id, fence, checkers.history.now);
                self.holding = self.holding.take().filter(|holding| holding.fence != fence);
                return Ok(());
            }
            _ => return Ok(()), // Another client holds the resource.
        };
        // The client may have given up this lease meanwhile, or got another one.
        if keeps.is_some() && self.holding.map(|holding| holding.fence) != keeps {
            return Ok(());
        }
        let (now, until) = (self.net.io.clock().now, sent.after(time - time / DRIFT));
        let until =
            until.max(self.holding.filter(|held| held.fence == fence).map_or(until, |held| held.until));
        self.holding = Some(HeldLease { fence, time, until });
        let true_now = checkers.history.now;
        let left = u64::try_from(until.since(now).as_nanos()).unwrap_or(u64::MAX);
        checkers.holders.holds(self.id, fence, true_now, true_now.saturating_add(left))
    }

    /// Draws a fence for an append: the client's own, an earlier one, or one that was never granted.
    pub(super) fn draw_fence(&mut self) -> Option<Fence> {
        match self.random.below(40) {
            0 => {
                Some(Fence { resource: ResourceId::named(self.random.below(3).into()), token: u64::MAX - 7 })
            }
            1..=9 => self.holding.map(|holding| holding.fence),
            _ => None,
        }
    }
}
