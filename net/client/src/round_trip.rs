//! [`RoundTrip`]: the network's share of the latency of a connection.
//!
//! Readers need it to tell a distant node from a busy one. The latency of a single request cannot do that, because it
//! includes the node's disk and the responses that are queued ahead. The estimate is therefore the shortest latency.
//! It rises only through *probes*, which are exchanges that wait for neither: the hello, and small reads that are sent
//! while the connection is idle.

use core::time::Duration;

#[derive(Clone, Copy, Debug)]
pub(crate) struct RoundTrip {
    /// The shortest latency since the last but one probe, so that a single slow probe does not raise it.
    estimate: Duration,
    last_probe: Duration,
}

impl RoundTrip {
    pub(crate) const UNKNOWN: RoundTrip = RoundTrip { estimate: Duration::MAX, last_probe: Duration::MAX };

    pub(crate) const fn estimate(self) -> Duration {
        self.estimate
    }

    pub(crate) fn on_probe(&mut self, latency: Duration) {
        self.estimate = std::mem::replace(&mut self.last_probe, latency).min(latency);
    }

    /// Learns from any other response, which may have waited.
    pub(crate) fn on_response(&mut self, latency: Duration) {
        self.estimate = self.estimate.min(latency);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_rises_only_after_two_slow_probes() {
        let (mut round_trip, ms) = (RoundTrip::UNKNOWN, Duration::from_millis);
        round_trip.on_probe(ms(1));
        (0..100).for_each(|_| round_trip.on_response(ms(20)));
        round_trip.on_probe(ms(80));
        assert_eq!(round_trip.estimate(), ms(1));
        round_trip.on_probe(ms(90));
        assert_eq!(round_trip.estimate(), ms(80));
        round_trip.on_response(ms(2));
        assert_eq!(round_trip.estimate(), ms(2));
    }
}
