//! The clocks of a simulated node. They are derived from the world's true time, but the monotonic clock starts at an
//! arbitrary value, both clocks drift, and the wall clock can jump.
//!
//! *True time* is the simulation's global time, in nanoseconds since its start, which no node can observe. In this file
//! `now` is a true time, and a *local* time is a reading of the node's monotonic clock.

use tidelog_types::{Clock, Monotonic, WallMs};

/// The wall-clock time at true time 0, in milliseconds (2025-10-09).
const WALL_START_MS: i128 = 1_760_000_000_000;

/// Converts true time into the clock readings of one node.
#[derive(Clone, Debug)]
pub(crate) struct NodeClock {
    /// The reference point of the conversion: at true time `true_base`, the monotonic clock read `local_base`.
    true_base: u64,
    local_base: u64,
    drift_ppm: i64,
    wall_offset_ms: i64,
}

impl NodeClock {
    pub(crate) const fn new(now: u64, local: u64) -> NodeClock {
        NodeClock { true_base: now, local_base: local, drift_ppm: 0, wall_offset_ms: 0 }
    }

    fn monotonic_at(&self, now: u64) -> u64 {
        let true_elapsed_ns = i128::from(now.saturating_sub(self.true_base));
        let local_elapsed_ns =
            true_elapsed_ns + (true_elapsed_ns * i128::from(self.drift_ppm)).div_euclid(1_000_000);
        self.local_base.saturating_add(u64::try_from(local_elapsed_ns).unwrap_or(0))
    }

    /// Returns the first true time at which the monotonic clock reads `local` or more.
    pub(crate) fn true_time(&self, local: Monotonic) -> u64 {
        let local_elapsed_ns = i128::from(local.0.saturating_sub(self.local_base));
        let local_rate_ppm = i128::from(1_000_000 + self.drift_ppm);
        let true_elapsed_ns =
            u64::try_from(local_elapsed_ns * 1_000_000 / local_rate_ppm).unwrap_or(u64::MAX);
        let mut at = self.true_base.saturating_add(true_elapsed_ns);
        // The two conversions round differently, by a few nanoseconds at most.
        while at < u64::MAX && self.monotonic_at(at) < local.0 {
            at += 1;
        }
        at
    }

    /// Returns the node's monotonic and wall-clock readings at true time `now`.
    pub(crate) fn at(&self, now: u64) -> Clock {
        // The divisor removes the factor of a million from the drift, and converts nanoseconds to milliseconds.
        let elapsed_ms = i128::from(now) * i128::from(1_000_000 + self.drift_ppm) / 1_000_000_000_000;
        let wall = WALL_START_MS + elapsed_ms + i128::from(self.wall_offset_ms);
        Clock { now: Monotonic(self.monotonic_at(now)), wall: WallMs(u64::try_from(wall).unwrap_or(0)) }
    }

    /// Changes the drift from `now` on, without a jump of the monotonic clock.
    pub(crate) fn set_drift(&mut self, now: u64, ppm: i64) {
        self.local_base = self.monotonic_at(now);
        self.true_base = now;
        self.drift_ppm = ppm.clamp(-500_000, 500_000);
    }

    pub(crate) fn jump_wall_clock(&mut self, ms: i64) {
        self.wall_offset_ms = self.wall_offset_ms.saturating_add(ms);
    }

    /// Restarts the monotonic clock at `local`, as a reboot does.
    pub(crate) fn reboot(&mut self, now: u64, local: u64) {
        self.true_base = now;
        self.local_base = local;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn true_time_is_first_instant_that_meets_deadline(start in 0u64..1 << 40, ppm in -1000i64..1000, delay_ns in 0u64..1 << 45) {
            let mut clock = NodeClock::new(start, 77);
            clock.set_drift(start, ppm);
            let deadline = Monotonic(77 + delay_ns);
            let at = clock.true_time(deadline);
            prop_assert!(clock.at(at).now >= deadline);
            prop_assert!(at == start || clock.at(at - 1).now < deadline);
        }

        #[test]
        fn monotonic_clock_never_goes_backwards(steps in proptest::collection::vec((0u64..1 << 30, -1000i64..1000), 1..20)) {
            let mut clock = NodeClock::new(0, 5);
            let mut now = 0;
            let mut last_reading = Monotonic(0);
            for (step, ppm) in steps {
                now += step;
                clock.jump_wall_clock(-ppm);
                prop_assert!(clock.at(now).now >= last_reading);
                last_reading = clock.at(now).now;
                clock.set_drift(now, ppm);
                prop_assert!(clock.at(now).now >= last_reading);
            }
        }
    }
}
