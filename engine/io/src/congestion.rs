//! The kernel's estimate of how fast a connection can send.

use core::time::Duration;

/// The state of TCP's congestion control for one connection, which can send about `bytes` in each `round_trip`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CongestionWindow {
    /// The bytes that may be in flight.
    pub bytes: u64,
    /// The payload of a full packet (the maximum segment size).
    pub segment_bytes: u32,
    /// The smoothed round-trip time, which includes the time that packets wait in queues.
    pub round_trip: Duration,
}
