//! Leases of the consistent core, as their holders see them (invariant 13).
//!
//! At any time one client at most takes itself for the holder of a resource. Later holders have higher tokens, and an append
//! with a token that was never granted is never acknowledged.

use super::{Verdict, ensure};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::{Fence, ResourceId};

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Holders {
    /// Clocks run wrong beyond the bound: two clients may hold a resource at a time. Tokens rise all the same.
    wild_clocks: bool,
    /// By resource: who holds it last, with what token, and until what true time.
    held: BTreeMap<ResourceId, (u64, u64, u64)>,
    granted: BTreeSet<Fence>,
    /// Leases that clients were told of for the first time.
    pub(crate) grants: u64,
    /// Those that ended while somebody else was granted the resource.
    pub(crate) successions: u64,
}

impl Holders {
    pub(crate) fn new(wild_clocks: bool) -> Holders {
        Holders { wild_clocks, ..Holders::default() }
    }

    /// A client takes itself for the holder from now on, until then.
    pub(crate) fn holds(&mut self, client: u64, fence: Fence, now: u64, until: u64) -> Verdict {
        let is_new = self.granted.insert(fence);
        self.grants += u64::from(is_new);
        if until <= now {
            return Ok(()); // the word came too late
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
            // A lease that is kept is not new: with wild clocks, the word may come when another client has the next one.
            let rises = token < fence.token || self.wild_clocks && !is_new;
            ensure(13, rises, || {
                format!("client {client} got token {} behind client {other} with token {token}", fence.token)
            })?;
            self.successions += 1;
        }
        self.held.insert(fence.resource, (client, fence.token, until));
        Ok(())
    }

    /// It does not take itself for the holder any more.
    pub(crate) fn gives_up(&mut self, client: u64, fence: Fence, now: u64) {
        if let Some(held) = self.held.get_mut(&fence.resource).filter(|held| held.0 == client) {
            held.2 = held.2.min(now);
        }
    }

    /// An append with such a fence was acknowledged.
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
        let mut holders = Holders::default();
        holders.holds(1, fence(5), 100, 200).unwrap();
        holders.holds(1, fence(5), 150, 250).unwrap();
        assert!(holders.holds(2, fence(9), 249, 300).is_err(), "both hold it");
        assert!(holders.holds(2, fence(4), 250, 300).is_err(), "a lower token");
        holders.gives_up(1, fence(5), 180);
        holders.holds(2, fence(9), 181, 300).unwrap();
        assert!(holders.acked(fence(9)).is_ok() && holders.acked(fence(10)).is_err());

        let mut wild = Holders::new(true);
        wild.holds(1, fence(5), 100, 200).unwrap();
        wild.holds(2, fence(9), 150, 300).unwrap();
        assert!(wild.holds(3, fence(8), 160, 300).is_err(), "tokens rise with any clocks");
    }
}
