//! The *send budget* of a channel: how much bulk data it hands to the kernel at once.
//!
//! A heartbeat cannot overtake the bytes that the kernel already has, so their amount must be bounded by time, whatever
//! the speed of the link. The budget is the number of bytes that the connection sends in [`SEND_TIME`], according to
//! TCP's own congestion window. It limits both the size of a send and the unsent bytes in the kernel, so a heartbeat
//! waits for about four budgets at most. A *fast* link gets no limits, because smaller sends would cost system calls.
//!
//! The budget does not limit the bytes in flight, which remains the task of TCP. This module does no I/O.

use core::time::Duration;
use tidelog_connection::SEND_BYTES_MAX;
use tidelog_io::CongestionWindow;
use tidelog_types::Monotonic;
use tidelog_types::limits::LARGE_PAYLOAD_BYTES;

/// The time for which one send may occupy the link.
const SEND_TIME: Duration = Duration::from_millis(5);
/// The smallest budget, at which the frame headers still take only a few percent of the link.
const BYTES_MIN: usize = 4 << 10;
/// The budget of a channel whose speed is unknown. Less data than this is sent without a measurement.
const UNMEASURED_BYTES: usize = LARGE_PAYLOAD_BYTES;
/// The bytes that a send leaves free in its last packet, for the header and the tag of a TLS record.
const TLS_ALLOWANCE_BYTES: usize = 64;
/// The limit on a fast link's unsent bytes, which is Linux's default limit for the whole send buffer.
const FAST_UNSENT_BYTES: u32 = 4 << 20;
/// The interval between measurements while the budget holds nothing back.
const MEASUREMENT_INTERVAL: Duration = Duration::from_millis(10);
/// The age at which a measurement expires, because TCP shrinks a window that is not used.
const MEASUREMENT_AGE_MAX: Duration = Duration::from_secs(1);

/// The send budget of one channel.
#[derive(Debug)]
pub(crate) struct SendBudget {
    bytes: usize,
    measured_at: Option<Monotonic>,
    /// The limit on unsent bytes that the socket has, or 0 if it has none yet.
    unsent_limit: u32,
}

impl Default for SendBudget {
    fn default() -> SendBudget {
        SendBudget { bytes: UNMEASURED_BYTES, measured_at: None, unsent_limit: 0 }
    }
}

impl SendBudget {
    /// The bytes of bulk data for one send.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the link is so fast that even the largest frame delays a heartbeat only briefly.
    #[inline]
    pub(crate) fn is_fast(&self) -> bool {
        self.bytes == SEND_BYTES_MAX
    }

    /// Whether to measure before a send, for which `queued_bytes` of bulk data are waiting.
    #[inline]
    pub(crate) fn is_measurement_due(&self, queued_bytes: usize, now: Monotonic) -> bool {
        let is_limited_by_budget = || queued_bytes > self.bytes && !self.is_fast();
        let is_outdated = || self.measured_at.is_none_or(|at| now.since(at) >= MEASUREMENT_INTERVAL);
        queued_bytes > self.bytes.min(UNMEASURED_BYTES) && (is_limited_by_budget() || is_outdated())
    }

    /// Derives the budget from the connection's congestion window. Without a window, the link counts as fast.
    pub(crate) fn measure(&mut self, window: Option<CongestionWindow>, now: Monotonic) {
        self.measured_at = Some(now);
        self.bytes = window.map_or(SEND_BYTES_MAX, |window| {
            // A budget is never more than one window. A short round trip on an idle link says nothing about its
            // bandwidth, whereas the window grows only as far as the link has delivered.
            let bytes =
                u128::from(window.bytes) * SEND_TIME.as_nanos() / window.round_trip.max(SEND_TIME).as_nanos();
            let bytes = usize::try_from(bytes).unwrap_or(usize::MAX).clamp(BYTES_MIN, SEND_BYTES_MAX);
            // The window counts packets, so a send should fill whole packets.
            let segment_bytes = (window.segment_bytes as usize).max(1);
            match bytes {
                SEND_BYTES_MAX => bytes,
                _ => (bytes.next_multiple_of(segment_bytes) - TLS_ALLOWANCE_BYTES).min(SEND_BYTES_MAX),
            }
        });
    }

    /// Forgets a measurement that is too old.
    pub(crate) fn expire(&mut self, now: Monotonic) {
        if self.measured_at.take_if(|at| now.since(*at) >= MEASUREMENT_AGE_MAX).is_some() {
            self.bytes = UNMEASURED_BYTES;
        }
    }

    /// Returns the new limit for the socket's unsent bytes, if it has changed. The limit is a power of two, so that it
    /// changes rarely.
    pub(crate) fn take_unsent_limit(&mut self) -> Option<u32> {
        let limit = if self.is_fast() { FAST_UNSENT_BYTES } else { 1 << self.bytes.ilog2() };
        (std::mem::replace(&mut self.unsent_limit, limit) != limit).then_some(limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Monotonic = Monotonic(0);

    fn measured(packets: u64, segment_bytes: u32, round_trip_us: u64) -> SendBudget {
        let bytes = packets * u64::from(segment_bytes);
        let round_trip = Duration::from_micros(round_trip_us);
        let mut budget = SendBudget::default();
        budget.measure(Some(CongestionWindow { bytes, segment_bytes, round_trip }), NOW);
        budget
    }

    #[test]
    fn budget_is_a_few_milliseconds_of_the_link() {
        // 50 Mbit/s over 80 ms, the same path with heavy packet loss, and an idle link of unknown bandwidth.
        let budgets = [measured(345, 1448, 80_000), measured(5, 1448, 80_000), measured(10, 1448, 200)];
        assert_eq!(budgets.map(|budget| (budget.bytes() + TLS_ALLOWANCE_BYTES) / 1448), [22, 3, 10]);
        // Loopback, and 1 Gbit/s over 80 ms.
        assert!(measured(10, 65_483, 50).is_fast() && measured(6900, 1448, 80_000).is_fast());
    }

    #[test]
    fn fast_link_is_measured_rarely_and_forgotten_when_idle() {
        let mut budget = measured(10, 65_483, 50);
        assert_eq!([(); 2].map(|()| budget.take_unsent_limit()), [Some(FAST_UNSENT_BYTES), None]);
        assert!(!budget.is_measurement_due(8 << 20, NOW));
        assert!(budget.is_measurement_due(8 << 20, NOW.after(MEASUREMENT_INTERVAL)));
        budget.expire(NOW.after(MEASUREMENT_AGE_MAX));
        assert_eq!(budget.take_unsent_limit(), Some(16 << 10));
        assert!(!budget.is_measurement_due(1000, NOW), "small appends cost no system call");
    }
}
