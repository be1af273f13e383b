//! Leases of the consistent core, as their holders see them (invariant 13).
//!
//! At any time, at most one client considers itself the holder of a resource. Later holders have higher tokens, and an
//! append with a token that was never granted is never acknowledged.

use super::{Verdict, ensure};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::{Fence, ResourceId};

/// Tracks the holder of each resource.
#[derive(Debug, Default)]
pub(crate) struct HolderChecker {
    /// Whether clocks drift beyond the bound. Two clients may then hold a resource at once, but tokens still rise.
    wild_clocks: bool,
    /// The last holder of each resource, its token, and the true time at which its lease ends.
    held: BTreeMap<ResourceId, (u64, u64, u64)>,
    granted: BTreeSet<Fence>,
    /// The number of distinct leases that clients were granted.
    pub(crate) grants: u64,
    /// The number of times that a resource passed to another client.
    pub(crate) successions: u64,
}

impl HolderChecker {
    pub(crate) fn new(wild_clocks: bool) -> HolderChecker {
        HolderChecker { wild_clocks, ..HolderChecker::default() }
    }

    /// Checks a client that considers itself the holder from `now` to `until`.
    pub(crate) fn holds(&mut self, client: u64, fence: Fence, now: u64, until: u64) -> Verdict {
        let is_new = self.granted.insert(fence);
        self.grants += u64::from(is_new);
        if until <= now {
            return Ok(()); // The answer arrived after the lease had ended.
        }
        if let Some(&(other, token, theirs)) = self.held.get(&fence.resource)
            && other != client
        {
            ensure(13, theirs <= now || self.wild_clocks, || {
                format!(
                    "client {client} holds resource {} with token {} from {now} on, and client {other} with token {token} until {theirs}",
                    fence.resource, fence.token
                )
            })?;
            // With `wild_clocks`, the answer to a renewal may arrive when another client already has the next lease.
            let rises = token < fence.token || self.wild_clocks && !is_new;
            ensure(13, rises, || {
                format!("client {client} got token {} behind client {other} with token {token}", fence.token)
            })?;
            self.successions += 1;
        }
        self.held.insert(fence.resource, (client, fence.token, until));
        Ok(())
    }

    /// Records that a client no longer considers itself the holder.
    pub(crate) fn gives_up(&mut self, client: u64, fence: Fence, now: u64) {
        if let Some(held) = self.held.get_mut(&fence.resource).filter(|held| held.0 == client) {
            held.2 = held.2.min(now);
        }
    }

    /// Checks that the fence of an acknowledged append was granted.
    pub(crate) fn acked(&self, fence: Fence) -> Verdict {
        ensure(13, self.granted.contains(&fence), || {
            format!("an append was acknowledged under {fence:?}, which nobody was granted")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_holders_at_a_time_are_found() {
        let fence = |token| Fence { resource: ResourceId::NAMED_FROM, token };
        let mut holders = HolderChecker::default();
        holders.holds(1, fence(5), 100, 200).unwrap();
        holders.holds(1, fence(5), 150, 250).unwrap();
        assert!(holders.holds(2, fence(9), 249, 300).is_err(), "both hold it");
        assert!(holders.holds(2, fence(4), 250, 300).is_err(), "a lower token");
        holders.gives_up(1, fence(5), 180);
        holders.holds(2, fence(9), 181, 300).unwrap();
        assert!(holders.acked(fence(9)).is_ok() && holders.acked(fence(10)).is_err());

        let mut wild = HolderChecker::new(true);
        wild.holds(1, fence(5), 100, 200).unwrap();
        wild.holds(2, fence(9), 150, 300).unwrap();
        assert!(wild.holds(3, fence(8), 160, 300).is_err(), "tokens rise with any clocks");
    }
}
