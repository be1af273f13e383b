//! [`HandleCounters`] counts the requests that reach a shard from within its process: those of the Kafka gateway, and
//! those of the embedding application. The transport counts the requests from the network.

use crate::mailbox::metrics::SharedMetrics;
use crate::mailbox::reply_to::{QueuedRequest, ReplyTo};
use crate::request::{ErrorKind, Reply, RequestCounts, RequestKind, RequestReport, Response, Via};
use std::collections::VecDeque;
use tidelog_types::Monotonic;

/// The sender of a request from within the process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Caller {
    /// The Kafka gateway, on behalf of a client.
    Kafka,
    /// The application that embeds the node.
    Application,
    /// A service or another shard of the node. These requests are not counted, because either no client has sent them,
    /// or they were counted where they arrived.
    #[default]
    Node,
    /// The archive. It is not counted either, and may read a log that is being restored.
    Archive,
}

/// The counts of each [`Caller`], in the order of its variants.
pub(crate) type CallerCounts = [RequestCounts; 4];

/// The caller of a request, and the time at which the shard has received the request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Arrival {
    pub(crate) caller: Caller,
    /// Microseconds that wrap around after 71 minutes. A full timestamp would make every queued request larger.
    at_us: u32,
}

impl From<Caller> for Arrival {
    #[inline]
    fn from(caller: Caller) -> Arrival {
        Arrival { caller, at_us: 0 }
    }
}

fn wrapping_us(time: Monotonic) -> u32 {
    (time.0 / 1000) as u32
}

/// The counters of one shard.
#[derive(Debug, Default)]
pub(crate) struct HandleCounters {
    counts: CallerCounts,
    /// The arrivals of the appends that were acknowledged in this tick, each with the number of appends.
    acknowledged: Vec<(Arrival, u64)>,
}

impl HandleCounters {
    /// Counts the requests that the shard has just received, and stamps them with the time.
    #[inline]
    pub(crate) fn on_received(&mut self, requests: &mut VecDeque<QueuedRequest>, now: Monotonic) {
        let now_us = wrapping_us(now);
        for queued in requests {
            if let ReplyTo::Local(_, arrival) = &mut queued.reply_to {
                arrival.at_us = now_us;
                self.counts[arrival.caller as usize].add_requests(RequestKind::of(&queued.request), 1);
            }
        }
    }

    /// Counts a response to `count` merged requests.
    pub(crate) fn on_response(&mut self, arrival: Arrival, response: &Response, count: u32) {
        match response {
            Ok(Reply::Appended { .. }) => self.on_acknowledged(arrival, count),
            Ok(_) => {}
            Err(error) => self.counts[arrival.caller as usize].add_errors(ErrorKind::of(error), count.into()),
        }
    }

    /// Counts the acknowledgement of `count` merged appends.
    #[inline]
    pub(crate) fn on_acknowledged(&mut self, arrival: Arrival, count: u32) {
        match self.acknowledged.last_mut() {
            Some((last_arrival, total)) if *last_arrival == arrival => *total += u64::from(count),
            _ => self.acknowledged.push((arrival, count.into())),
        }
    }

    /// Records the latencies of the appends that were acknowledged in the tick that ends at `now`.
    #[inline]
    pub(crate) fn on_tick_end(&mut self, now: Monotonic) {
        while let Some((Arrival { caller, at_us }, count)) = self.acknowledged.pop() {
            self.counts[caller as usize].append_us.add(wrapping_us(now).wrapping_sub(at_us).into(), count);
        }
    }

    /// Returns the counts, including the requests that were rejected before they reached the shard.
    pub(crate) fn reports(&mut self, shared: &SharedMetrics) -> [RequestReport; 2] {
        let rejections = shared.take_rejections();
        self.counts.iter_mut().zip(rejections).for_each(|(counts, rejected)| counts.absorb(rejected));
        let [kafka, application, ..] = &self.counts;
        [kafka.report(Via::Kafka), application.report(Via::Embedded)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_is_correct_when_timestamp_wraps_around() {
        let mut counters = HandleCounters::default();
        let received_at = Monotonic((u64::from(u32::MAX) - 100) * 1000);
        counters.on_acknowledged(Arrival { caller: Caller::Kafka, at_us: wrapping_us(received_at) }, 2);
        counters.on_tick_end(Monotonic(received_at.0 + 700_000));
        let [kafka, _] = counters.reports(&SharedMetrics::default());
        assert_eq!((kafka.append_us.count(), kafka.append_us.sum()), (2, 1400));
    }
}
