//! Checks the leases of the consistent core from the point of view of their holders (invariant 13).
//!
//! At any time, at most one client considers itself the holder of a resource. Later holders have higher fencing tokens,
//! and an append with a token that was never granted is never acknowledged.

use super::{CheckResult, ensure};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::{Fence, ResourceId};

/// Tracks the holder of each resource.
#[derive(Debug, Default)]
pub(crate) struct HolderChecker {
    /// Whether clocks drift beyond the supported bound. Two clients may then hold a resource at once, but fencing
    /// tokens must still increase.
    excess_drift: bool,
    /// The last holder of each resource, as (client, fencing token, true time at which its lease ends).
    holders: BTreeMap<ResourceId, (u64, u64, u64)>,
    /// Every fence that a client was granted.
    granted: BTreeSet<Fence>,
    /// The number of distinct leases that clients were granted.
    pub(crate) grants: u64,
    /// The number of times that a resource passed to another client.
    pub(crate) holder_changes: u64,
}

impl HolderChecker {
    pub(crate) fn new(excess_drift: bool) -> HolderChecker {
        HolderChecker { excess_drift, ..HolderChecker::default() }
    }

    /// Checks a client that considers itself the holder from `now` to `until`. Both are true (simulator) times in
    /// nanoseconds.
    pub(crate) fn check_holder(&mut self, client: u64, fence: Fence, now: u64, until: u64) -> CheckResult {
        let is_new = self.granted.insert(fence);
        self.grants += u64::from(is_new);
        if until <= now {
            return Ok(()); // The response arrived after the lease had ended.
        }
        if let Some(&(other_client, other_token, other_until)) = self.holders.get(&fence.resource)
            && other_client != client
        {
            ensure(13, other_until <= now || self.excess_drift, || {
                format!(
                    "client {client} holds resource {} with token {} from {now} on, and client {other_client} with token {other_token} until {other_until}",
                    fence.resource, fence.token
                )
            })?;
            // With excess drift, the response to a renewal may arrive when another client already has the next lease.
            let token_increases = other_token < fence.token || self.excess_drift && !is_new;
            ensure(13, token_increases, || {
                format!(
                    "client {client} got token {} after client {other_client} with token {other_token}",
                    fence.token
                )
            })?;
            self.holder_changes += 1;
        }
        self.holders.insert(fence.resource, (client, fence.token, until));
        Ok(())
    }

    /// Records that a client no longer considers itself the holder.
    pub(crate) fn record_release(&mut self, client: u64, fence: Fence, now: u64) {
        if let Some(holder) = self.holders.get_mut(&fence.resource).filter(|holder| holder.0 == client) {
            holder.2 = holder.2.min(now);
        }
    }

    /// Checks that the fence of an acknowledged append was granted.
    pub(crate) fn check_granted(&self, fence: Fence) -> CheckResult {
        ensure(13, self.granted.contains(&fence), || {
            format!("an append was acknowledged under {fence:?}, which nobody was granted")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_overlapping_holders_and_invalid_tokens() {
        let fence = |token| Fence { resource: ResourceId::NAMED_MIN, token };
        let mut holders = HolderChecker::default();
        // Client 1 holds the resource with token 5 from time 100 to 200, and then renews its lease until 250.
        holders.check_holder(1, fence(5), 100, 200).unwrap();
        holders.check_holder(1, fence(5), 150, 250).unwrap();
        assert!(holders.check_holder(2, fence(9), 249, 300).is_err(), "the two leases overlap");
        assert!(holders.check_holder(2, fence(4), 250, 300).is_err(), "the later holder has a lower token");
        holders.record_release(1, fence(5), 180);
        holders.check_holder(2, fence(9), 181, 300).unwrap();
        assert!(holders.check_granted(fence(9)).is_ok() && holders.check_granted(fence(10)).is_err());

        // With excess clock drift, overlapping holders are tolerated.
        let mut drifting = HolderChecker::new(true);
        drifting.check_holder(1, fence(5), 100, 200).unwrap();
        drifting.check_holder(2, fence(9), 150, 300).unwrap();
        assert!(
            drifting.check_holder(3, fence(8), 160, 300).is_err(),
            "tokens must increase despite clock drift"
        );
    }
}
