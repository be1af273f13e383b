//! The three clocks: monotonic, wall and replicated time. Each has its own type, because readings of different clocks
//! cannot be compared.

use crate::ids::id;
use core::time::Duration;

/// Bounds how fast replicated time is adjusted towards the wall clock (the slew rate): it runs faster or slower than
/// monotonic time by at most `1 / SLEW_DIVISOR`.
pub const SLEW_DIVISOR: u32 = 20;

/// Nanoseconds on this machine's boot clock, which keeps running during suspend. It orders events within one boot.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, serde::Serialize, serde::Deserialize,
)]
pub struct Monotonic(pub u64);

impl Monotonic {
    /// Returns this instant plus `duration`, saturating on overflow.
    #[must_use]
    pub fn after(self, duration: Duration) -> Monotonic {
        Monotonic(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
    /// Returns the time elapsed since `earlier`, or zero if `earlier` is after this instant.
    #[must_use]
    pub fn since(self, earlier: Monotonic) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
    /// Returns the earliest of these deadlines. A deadline of `u64::MAX` counts as no deadline.
    #[inline]
    pub fn earliest<const N: usize>(deadlines: [Option<Monotonic>; N]) -> Option<Monotonic> {
        // Each event-loop iteration compares dozens of deadlines, and `flatten().min()` takes several times as long as
        // this fold.
        let min = deadlines
            .iter()
            .fold(u64::MAX, |min, deadline| deadline.map_or(min, |deadline| min.min(deadline.0)));
        (min < u64::MAX).then_some(Monotonic(min))
    }
}

id!(
    /// Milliseconds since 1970 on this machine's wall clock, which may be wrong and may jump.
    WallMs(u64)
);
id!(
    /// Milliseconds since 1970 as recorded in a partition's log. The leader assigns this time to each entry, so it is
    /// the same on every replica, and it never goes backwards.
    ReplicatedMs(u64)
);

/// The clock readings taken at the start of an event-loop iteration. They are passed to code that must not read a clock
/// itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Clock {
    /// The monotonic clock.
    pub now: Monotonic,
    /// The wall clock. A shard smooths out this clock's jumps before passing the reading to its replicas.
    pub wall: WallMs,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earliest_ignores_missing_and_infinite_deadlines() {
        let deadline = |ns| Some(Monotonic(ns));
        assert_eq!(Monotonic::earliest([None, deadline(7), deadline(0), None, deadline(3)]), deadline(0));
        assert_eq!(Monotonic::earliest([None, deadline(u64::MAX)]), None);
    }
}
