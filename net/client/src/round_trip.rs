//! [`RoundTrip`]: the network's share of the latency of a connection.
//!
//! Readers need it to tell a distant node from a busy one. The latency of a single request cannot do that, because it
//! includes the node's disk and the responses that are queued ahead. The estimate is therefore the shortest latency.
//! It rises only through *probes*, which are exchanges that wait for neither: the hello, and small reads that are sent
//! while the connection is idle.

use crate::request::is_long_poll;
use core::time::Duration;
use tidelog_connection::SlabKey;
use tidelog_protocol::{Reply, Request};

#[derive(Clone, Copy, Debug)]
pub(crate) struct RoundTrip {
    /// The shortest latency since the last but one probe, so that a single slow probe does not raise it.
    estimate: Duration,
    last_probe: Duration,
    /// The latest request that was sent while no other was in flight.
    unqueued_request: Option<SlabKey>,
}

impl RoundTrip {
    pub(crate) const UNKNOWN: RoundTrip =
        RoundTrip { estimate: Duration::MAX, last_probe: Duration::MAX, unqueued_request: None };

    /// Notes that a request is sent while no other is in flight.
    pub(crate) fn on_sent_while_idle(&mut self, key: SlabKey) {
        self.unqueued_request = Some(key);
    }

    pub(crate) fn on_probe(&mut self, latency: Duration) {
        self.estimate = std::mem::replace(&mut self.last_probe, latency).min(latency);
    }

    /// Learns from the reply to a read, and returns the new estimate.
    pub(crate) fn on_read(
        &mut self,
        key: SlabKey,
        read: &Request,
        reply: &Reply,
        latency: Duration,
    ) -> Duration {
        let may_have_waited = self.unqueued_request != Some(key)
            || is_long_poll(read)
            || matches!(reply, Reply::Records(page) if !page.records.is_empty());
        match may_have_waited {
            true => self.estimate = self.estimate.min(latency),
            false => self.on_probe(latency),
        }
        self.estimate
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use tidelog_protocol::{ConsistencyLevel, Read, Records, Until, WaitPolicy};
    use tidelog_types::PartitionId;

    /// Sends a read on an idle connection or behind another request, and returns the estimate after its reply.
    fn exchange(
        round_trip: &mut RoundTrip,
        is_idle: bool,
        until: Until,
        records: usize,
        millis: u64,
    ) -> u128 {
        let first = SlabKey(1);
        let second = SlabKey(2);
        let wait_policy = WaitPolicy { until, ..WaitPolicy::default() };
        let partition = PartitionId::CORE;
        let consistency = ConsistencyLevel::default();
        let read =
            Request::Read(Read::Query { partition, consistency, wait_policy, query: Bytes::new().into() });
        let mut page = Box::<Records>::default();
        page.records.resize(records, Bytes::new());
        round_trip.on_sent_while_idle(first);
        let key = if is_idle { first } else { second };
        round_trip.on_read(key, &read, &Reply::Records(page), Duration::from_millis(millis)).as_millis()
    }

    #[test]
    fn round_trip_rises_only_after_two_slow_probes() {
        let mut round_trip = RoundTrip::UNKNOWN;
        let estimates =
            [1, 80, 90, 2].map(|millis| exchange(&mut round_trip, true, Until::default(), 0, millis));
        assert_eq!(estimates, [1, 1, 80, 2]);
    }

    #[test]
    fn read_that_may_have_waited_only_lowers_the_round_trip() {
        let queued = (false, Until::default(), 0);
        let long_poll = (true, Until::FirstRecord, 0);
        let from_disk = (true, Until::default(), 1);
        for (is_idle, until, records) in [queued, long_poll, from_disk] {
            let mut round_trip = RoundTrip::UNKNOWN;
            round_trip.on_probe(Duration::from_millis(5));
            let estimates =
                [80, 80, 80, 2].map(|millis| exchange(&mut round_trip, is_idle, until, records, millis));
            assert_eq!(estimates, [5, 5, 5, 2]);
        }
    }
}
