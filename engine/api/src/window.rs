//! [`Window`]: how many bytes a stream of requests should keep in flight on its network path.
//!
//! A stream fills its path only if it keeps the *bandwidth-delay product* in flight, and anything beyond that waits in
//! a queue. The window finds that product from latencies alone, in the manner of TCP Vegas (Brakmo and Peterson, 1995).
//! If a request was sent with `n` bytes in flight and took the time `t`, the path carries at least `n / t` bytes per
//! second. The *base latency* is that of a request that waits behind no other.
//!
//! The window knows neither what the requests are, nor how much memory its owner may use.

use core::time::Duration;
use tidelog_types::Monotonic;

/// The base latency from which a path counts as long. On a shorter path, the fixed windows of readers and writers
/// already carry hundreds of MiB per second.
pub(crate) const LONG_PATH_LATENCY: Duration = Duration::from_millis(5);
/// The longest time for which a stream's requests should be queued behind each other. It is well below the default
/// timeouts, so that a narrow path causes backpressure instead of timeouts.
const QUEUE_TIME_MAX: Duration = Duration::from_secs(1);
/// The value of [`Window::limit`] before the first response.
const LIMIT_INITIAL: usize = 1 << 20;
/// The lowest value of [`Window::limit`].
const LIMIT_MIN: usize = 256 << 10;

/// The circumstances in which a request was sent, which its sender keeps until the response arrives.
#[derive(Clone, Copy, Debug)]
pub struct Departure {
    /// The time at which the request was sent.
    pub at: Monotonic,
    /// The bytes that the stream had in flight, including those of this request.
    pub bytes_in_flight: usize,
    /// Whether no other request of the stream was in flight.
    pub is_alone: bool,
}

/// Estimates the capacity of a path from the responses to a stream's requests.
#[derive(Debug)]
pub struct Window {
    /// The lowest latency among the last two requests that were sent alone, and all responses since then. A stream's
    /// own queue therefore never raises it, and neither does a single slow response.
    base_latency: Duration,
    /// The latency of the last request that was sent alone.
    lone_latency: Duration,
    /// The longest time for which requests should be queued behind each other.
    queue_time: Duration,
    target: usize,
    limit: usize,
}

impl Default for Window {
    fn default() -> Window {
        Window::for_timeout(Duration::MAX)
    }
}

impl Window {
    /// Returns the window for requests with this timeout. It limits their queueing time to one second, or to a fifth of
    /// the timeout if that is shorter.
    pub fn for_timeout(timeout: Duration) -> Window {
        let base_latency = Duration::MAX;
        let lone_latency = Duration::MAX;
        let queue_time = QUEUE_TIME_MAX.min(timeout / 5);
        Window { base_latency, lone_latency, queue_time, target: 0, limit: LIMIT_INITIAL }
    }

    /// The bytes in flight that fill a long path: twice the bandwidth-delay product, so that the stream notices spare
    /// bandwidth and doubles its rate in each round trip. It is 0 on a short path.
    pub fn target(&self) -> usize {
        self.target
    }

    /// The number of bytes in flight at which further requests should wait, because the path would need more than about
    /// a second to carry them.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Learns from the successful response to a request.
    pub fn on_response(&mut self, departure: Departure, now: Monotonic) {
        let latency = now.since(departure.at);
        if departure.is_alone {
            self.base_latency = std::mem::replace(&mut self.lone_latency, latency);
        }
        self.base_latency = self.base_latency.min(latency);
        // Moves `bytes` towards the amount that the path carries in `time`. A fast response never lowers it, because
        // the stream may have had little to send.
        let adjust = |bytes: usize, time: Duration| {
            let carried =
                (departure.bytes_in_flight as u64).saturating_mul(nanos(time)) / nanos(latency).max(1);
            let carried = usize::try_from(carried).unwrap_or(usize::MAX);
            if latency <= time { bytes.max(carried) } else { bytes.min(2 * carried).midpoint(carried) }
        };
        let two_round_trips = 2 * self.base_latency;
        self.limit = adjust(self.limit, two_round_trips.max(self.queue_time)).max(LIMIT_MIN);
        self.target = match self.base_latency >= LONG_PATH_LATENCY {
            true => adjust(self.target, two_round_trips.min(self.queue_time)),
            false => 0,
        };
    }

    /// Forgets the base latency, because the requests now go to another node.
    pub fn on_path_changed(&mut self) {
        (self.base_latency, self.lone_latency) = (Duration::MAX, Duration::MAX);
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn respond(window: &mut Window, bytes_in_flight: usize, latency_ms: u64) {
        let departure = Departure { at: Monotonic(0), bytes_in_flight, is_alone: bytes_in_flight <= MIB };
        window.on_response(departure, Monotonic(0).after(Duration::from_millis(latency_ms)));
    }

    /// Keeps the target in flight, or at least 1 MiB, on a path with this round trip and bandwidth.
    fn saturate(window: &mut Window, round_trip_ms: u64, mib_per_second: usize) {
        for _ in 0..40 {
            let bytes = window.target().max(MIB);
            respond(window, bytes, round_trip_ms.max((bytes * 1000 / (mib_per_second * MIB)) as u64));
        }
    }

    #[test]
    fn target_follows_bandwidth_and_round_trip() {
        let mut window = Window::default();
        // The bandwidth falls, and then the round trip grows.
        for (round_trip_ms, mib_per_second, target_mib) in [(80, 50, 8), (80, 25, 4), (400, 25, 20)] {
            saturate(&mut window, round_trip_ms, mib_per_second);
            assert_eq!((window.target() + MIB / 2) / MIB, target_mib);
        }
        respond(&mut window, MIB, 2);
        assert_eq!(window.target(), 0, "the path has become short");
    }

    #[test]
    fn one_slow_response_does_not_make_path_long() {
        let mut window = Window::default();
        for latency_ms in [1, 300, 1, 300] {
            respond(&mut window, MIB, latency_ms);
            assert_eq!(window.target(), 0);
        }
    }

    #[test]
    fn narrow_path_gets_no_deep_queue() {
        let mut window = Window::default();
        respond(&mut window, 100, 80);
        (0..10).for_each(|_| respond(&mut window, 8 * MIB, 8000));
        assert!((MIB..MIB + MIB / 8).contains(&window.limit()) && window.target() < MIB);
        // The limit recovers with the first fast response.
        respond(&mut window, MIB, 100);
        assert_eq!(window.limit(), 10 * MIB);
    }
}
