//! Traffic shaping: links and network cards with a finite bandwidth, a round-trip time and packet loss.
//!
//! A packet passes up to three bottlenecks: the sender's network card, the link, and the receiver's card. Each serves
//! the packets of all connections in FIFO order. Congestion control is modelled by its result, which is a short
//! standing queue: a connection sends its next packet once the previous one is within [`QUEUE_NS`] of having left the
//! queue. Connections with a backlog therefore take turns, and a connection with little data waits only for that queue.
//!
//! Times are in nanoseconds of the global simulation time.

use crate::random::Rate;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_io::CongestionWindow;

/// The queue that connections with a backlog keep in front of a bottleneck. Each adds up to one packet to it.
const QUEUE_NS: u64 = 20_000_000;
/// The longest time for which one packet occupies a bottleneck. A simulated packet stands for a burst of real ones,
/// because every packet costs its receiver a tick.
const PACKET_NS: u64 = 4_000_000;
/// The payload of one Ethernet frame, which is the least that a packet can carry.
const SEGMENT_BYTES: u64 = 1448;
/// Linux's lowest retransmission timeout, which is added to the round-trip time.
const RETRANSMISSION_TIMEOUT_NS: u64 = 200_000_000;

/// A data rate.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Bandwidth {
    bytes_per_second: u64,
}

impl Bandwidth {
    /// A rate in megabits per second.
    ///
    /// # Panics
    /// If the rate is 0. A link that carries nothing is a [partition](crate::World::partition).
    pub const fn mbit(megabits: u64) -> Bandwidth {
        assert!(megabits > 0, "a bandwidth is positive");
        Bandwidth { bytes_per_second: megabits * 125_000 }
    }

    /// Returns the rate in bytes per second.
    pub const fn bytes_per_second(self) -> u64 {
        self.bytes_per_second
    }

    const fn transmission_ns(self, bytes: usize) -> u64 {
        bytes as u64 * 1_000_000_000 / self.bytes_per_second
    }
}

/// The properties of the link between two nodes, which apply to each direction. The default is a link without delay,
/// limit or loss, whose connections still have the large socket buffers of a shaped link.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LinkShape {
    /// The round-trip time, in addition to [`crate::WorldConfig::network_ns`] in each direction.
    pub round_trip: Duration,
    /// The bandwidth that all connections over the link share, or `None` for no limit.
    pub bandwidth: Option<Bandwidth>,
    /// The share of packets that are lost. TCP sends a lost packet again after a retransmission timeout, and until then
    /// the receiver gets none of the connection's later bytes.
    pub loss: Rate,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Bottleneck {
    CardOut(u64),
    Link(u64, u64),
    CardIn(u64),
}

/// The route from one node to another, if any part of it is shaped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Path {
    /// The one-way delay.
    pub(crate) delay_ns: u64,
    pub(crate) loss: Rate,
    bottlenecks: [(Bottleneck, Option<Bandwidth>); 3],
}

impl Path {
    fn bandwidth(&self) -> Option<Bandwidth> {
        self.bottlenecks.iter().filter_map(|(_, bandwidth)| *bandwidth).min()
    }

    /// Returns the largest payload of a packet, as far as the bandwidth limits it.
    pub(crate) fn packet_bytes_max(&self) -> u64 {
        self.bandwidth().map_or(u64::MAX, |bandwidth| {
            (bandwidth.bytes_per_second * PACKET_NS / 1_000_000_000).max(SEGMENT_BYTES)
        })
    }

    /// Returns the congestion window of a connection that fills the path and its queue, or `None` if the bandwidth has
    /// no limit. The sender's card is shared by `card_users` connections.
    pub(crate) fn congestion_window(&self, card_users: u64) -> Option<CongestionWindow> {
        let round_trip_ns = 2 * self.delay_ns + QUEUE_NS;
        let [(_, card), ..] = self.bottlenecks;
        let card_share = card.map_or(u64::MAX, |card| card.bytes_per_second / card_users);
        Some(CongestionWindow {
            bytes: self.bandwidth()?.bytes_per_second.min(card_share) * (round_trip_ns / 1000) / 1_000_000,
            segment_bytes: SEGMENT_BYTES as u32,
            round_trip: Duration::from_nanos(round_trip_ns),
        })
    }

    /// Returns the time that `bytes` need to pass the narrowest bottleneck, without any queue.
    pub(crate) fn transmission_ns(&self, bytes: usize) -> u64 {
        self.bandwidth().map_or(0, |bandwidth| bandwidth.transmission_ns(bytes))
    }

    /// Returns the time by which a lost packet is late.
    pub(crate) const fn retransmission_ns(&self) -> u64 {
        2 * self.delay_ns + RETRANSMISSION_TIMEOUT_NS
    }
}

/// The result of queueing a packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Departure {
    /// The time at which the packet has passed all bottlenecks.
    pub(crate) at: u64,
    /// The time from which its connection may queue the next packet.
    pub(crate) next_packet_at: u64,
}

/// The shaped links and cards of a world, and their queues.
#[derive(Debug, Default)]
pub(crate) struct Shaping {
    /// The shaped links, by (lower node ID, higher node ID).
    links: BTreeMap<(u64, u64), LinkShape>,
    cards: BTreeMap<u64, Bandwidth>,
    /// The time at which the queue of each bottleneck is empty.
    idle_at: BTreeMap<Bottleneck, u64>,
}

impl Shaping {
    pub(crate) fn set_link(&mut self, first_node: u64, second_node: u64, shape: LinkShape) {
        self.links.insert((first_node.min(second_node), first_node.max(second_node)), shape);
    }

    pub(crate) fn set_card(&mut self, node_id: u64, bandwidth: Bandwidth) {
        self.cards.insert(node_id, bandwidth);
    }

    /// Returns the path between two nodes, or `None` if nothing on it is shaped. Loopback is never shaped.
    pub(crate) fn path(&self, from: u64, to: u64) -> Option<Path> {
        let link = self.links.get(&(from.min(to), from.max(to))).copied();
        let card_out = self.cards.get(&from).copied();
        let card_in = self.cards.get(&to).copied();
        let is_shaped = link.is_some() || card_out.is_some() || card_in.is_some();
        if from == to || !is_shaped {
            return None;
        }
        let LinkShape { round_trip, bandwidth, loss } = link.unwrap_or_default();
        let bottlenecks = [
            (Bottleneck::CardOut(from), card_out),
            (Bottleneck::Link(from, to), bandwidth),
            (Bottleneck::CardIn(to), card_in),
        ];
        Some(Path {
            delay_ns: u64::try_from(round_trip.as_nanos() / 2).unwrap_or(u64::MAX),
            loss,
            bottlenecks,
        })
    }

    /// Queues a packet that is sent at the time `at`. The queues are charged from the world's time `now`, because a
    /// sender that has run ahead of the world must not keep a shared bottleneck idle until its own time.
    pub(crate) fn enqueue(&mut self, path: &Path, now: u64, at: u64, bytes: usize) -> Departure {
        let mut departure = at + path.transmission_ns(bytes);
        for (bottleneck, bandwidth) in path.bottlenecks {
            let Some(bandwidth) = bandwidth else { continue };
            let idle_at = self.idle_at.entry(bottleneck).or_default();
            *idle_at = now.max(*idle_at) + bandwidth.transmission_ns(bytes);
            departure = departure.max(*idle_at);
        }
        Departure { at: departure, next_packet_at: departure.saturating_sub(QUEUE_NS) }
    }
}
