//! The rule by which clients share a bounded resource when no quota is set.
//!
//! A client may hold at most a fixed multiple of the capacity that remains free. So it can use most of an idle
//! resource, but never all of it. These are the dynamic thresholds of Choudhury and Hahne, "Dynamic Queue Length
//! Thresholds for Shared-Memory Packet Switches" (1998).

use std::collections::BTreeMap;
use tidelog_types::PrincipalId;

/// The usage of a resource if a request were granted, in any unit.
#[derive(Clone, Copy, Debug)]
pub struct FairShare {
    /// The amount that the requesting client would hold.
    pub client_usage: u64,
    /// The amount that all clients together would hold.
    pub total_usage: u64,
    /// The amount that all clients together may hold.
    pub capacity: u64,
}

impl FairShare {
    /// Returns the part of a capacity that is not reserved for admins and nodes.
    pub const fn unreserved(capacity: u64) -> u64 {
        capacity - capacity / 16
    }

    /// Whether the client stays within its share of a resource that is released when requests complete. A single client
    /// may use up to three quarters.
    pub const fn allows_temporary_use(self) -> bool {
        self.client_usage <= self.capacity.saturating_sub(self.total_usage).saturating_mul(3)
    }

    /// Whether the client stays within its share of a resource that is never reclaimed. A single client may use up to
    /// half.
    pub const fn allows_permanent_use(self) -> bool {
        self.client_usage <= self.capacity.saturating_sub(self.total_usage)
    }
}

/// The amount of something (keys, bytes, leases) that each client owns.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct OwnershipCounts(BTreeMap<PrincipalId, u64>);

impl OwnershipCounts {
    pub(crate) fn adjust(&mut self, owner: PrincipalId, delta: i64) {
        match self.get(owner).saturating_add_signed(delta) {
            0 => self.0.remove(&owner),
            count => self.0.insert(owner, count),
        };
    }

    pub(crate) fn get(&self, owner: PrincipalId) -> u64 {
        self.0.get(&owner).copied().unwrap_or(0)
    }
}
