//! The rule by which clients share a bounded resource without any quota.
//!
//! A client may hold a fixed multiple of what it leaves free. So it can use most of an idle resource, and never the rest. These
//! are the dynamic thresholds of Choudhury and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches" (1998).

/// The use of a resource after a request, in any unit.
#[derive(Clone, Copy, Debug)]
pub struct Share {
    /// The amount that the request's client would hold.
    pub own: u64,
    /// The amount that all clients would hold.
    pub used: u64,
    /// The amount that all may hold.
    pub capacity: u64,
}

impl Share {
    /// Returns the part of a capacity that is not reserved for admins and nodes.
    pub const fn unreserved(capacity: u64) -> u64 {
        capacity - capacity / 16
    }

    /// Whether the share is fair, of a resource that requests give back. A lone client gets three quarters.
    pub const fn may_borrow(self) -> bool {
        self.own <= self.capacity.saturating_sub(self.used).saturating_mul(3)
    }

    /// Whether the share is fair, of a resource that is never taken back. A lone client gets half.
    pub const fn may_keep(self) -> bool {
        self.own <= self.capacity.saturating_sub(self.used)
    }
}
