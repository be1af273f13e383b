//! The three clocks, each with a type of its own, because their values cannot be compared with each other.

use crate::ids::id;
use core::time::Duration;

/// Replicated time runs faster or slower than monotonic time by at most one part in this many.
pub const SLEW_PART: u32 = 20;

/// Nanoseconds on this machine's boot clock (it goes on during suspend). Orders events within one boot.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, serde::Serialize, serde::Deserialize,
)]
pub struct Monotonic(pub u64);

impl Monotonic {
    /// Returns this moment plus `d`, saturating.
    #[must_use]
    pub fn after(self, d: Duration) -> Monotonic {
        Monotonic(self.0.saturating_add(u64::try_from(d.as_nanos()).unwrap_or(u64::MAX)))
    }
    /// Time from `earlier` to this moment; zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Monotonic) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
    /// Returns the earliest of these deadlines. The end of time counts as no deadline.
    #[inline]
    pub fn earliest<const N: usize>(deadlines: [Option<Monotonic>; N]) -> Option<Monotonic> {
        // A turn compares dozens of deadlines, and `flatten().min()` takes several times as long.
        let first = deadlines.iter().fold(u64::MAX, |first, at| at.map_or(first, |at| first.min(at.0)));
        (first < u64::MAX).then_some(Monotonic(first))
    }
}

id!(
    /// Milliseconds since 1970 on this machine's wall clock, which may be wrong and may jump.
    WallMs(u64)
);
id!(
    /// Milliseconds since 1970 in a partition's log. Leaders assign this time. It is the same on every replica, and
    /// never goes back.
    ReplicatedMs(u64)
);

/// The readings of the I/O interface's clocks at the start of a turn. They are passed to code that cannot read a clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Clock {
    /// The monotonic clock.
    pub now: Monotonic,
    /// The wall clock. A shard smooths it before it gives the readings to its replicas.
    pub wall: WallMs,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_earliest_deadline_is_the_lowest_one_that_comes() {
        let at = |ns| Some(Monotonic(ns));
        assert_eq!(Monotonic::earliest([None, at(7), at(0), None, at(3)]), at(0));
        assert_eq!(Monotonic::earliest([None, at(u64::MAX)]), None);
    }
}
