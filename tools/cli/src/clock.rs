//! The real clocks, for commands and threads that run outside a shard. A shard reads the time through its `Io`
//! interface instead, so that the simulator can control it.

use nix::time::{ClockId, clock_gettime};
use std::time::Duration;
use tidelog_types::Monotonic;

/// Returns the current time on the monotonic clock.
pub(crate) fn now() -> Monotonic {
    let time = clock_gettime(ClockId::CLOCK_MONOTONIC).expect("Linux always provides this clock");
    Monotonic(0).after(time.into())
}

/// Returns the wall-clock time, as a duration since the Unix epoch.
pub(crate) fn wall() -> Duration {
    clock_gettime(ClockId::CLOCK_REALTIME).expect("Linux always provides this clock").into()
}
