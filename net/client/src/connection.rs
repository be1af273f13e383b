//! One of the client's connections to a node, with the requests that are queued for it.

use crate::ClientOptions;
use crate::request::URGENT_LANE;
use crate::round_trip::RoundTrip;
use crate::route::AddressId;
use core::time::Duration;
use std::collections::VecDeque;
use tidelog_connection::{Pipe, SendBuffer, SlabKey};
use tidelog_types::{Monotonic, PartitionId};

/// The number of regular lanes, which is at least 1. Long polls use as many further lanes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lanes(u32);

impl ClientOptions {
    pub(super) fn lanes(&self) -> Lanes {
        Lanes(self.connections_per_node.max(1))
    }
}

impl Lanes {
    /// Returns the lane of a request that is not a long poll. `requested` is the lane that the caller has chosen.
    #[inline]
    pub(super) fn regular(self, partition: PartitionId, requested: Option<u32>) -> u32 {
        match requested {
            Some(URGENT_LANE) => URGENT_LANE,
            // The remainder is below the number of lanes, so it fits.
            _ => (requested.map_or(partition.0, u64::from) % u64::from(self.0)) as u32,
        }
    }

    /// Returns the lane of any request.
    pub(super) fn select(self, partition: PartitionId, requested: Option<u32>, is_long_poll: bool) -> u32 {
        self.regular(partition, requested).saturating_add(if is_long_poll { self.0 } else { 0 })
    }
}

/// The state of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ConnectionState {
    /// The connection waits until fewer connects are in flight.
    Idle,
    /// The connect is in flight.
    Connecting,
    /// The client's hello was sent. Requests wait for the node's hello.
    AwaitingHello,
    /// The node's hello has arrived, so requests can be sent.
    Up,
    /// The connection is closed, and waits for its last completions.
    Closed,
}

impl ConnectionState {
    /// Describes a node that has been silent for this long in this state, for error messages.
    pub(super) fn describe_silence(self, silence: Duration) -> String {
        let silence_ms = silence.as_millis();
        match self {
            ConnectionState::Up => format!("no response for {silence_ms} ms"),
            ConnectionState::AwaitingHello => format!("connected, but no handshake within {silence_ms} ms"),
            _ => format!("connection not accepted within {silence_ms} ms"),
        }
    }
}

/// The arrival of a part of a response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Download {
    /// The time at which the response's request was sent.
    pub(super) requested_at: Monotonic,
    pub(super) received_at: Monotonic,
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) address: AddressId,
    pub(super) lane: u32,
    pub(super) state: ConnectionState,
    /// The time from which the timeout for connecting or for the hello is measured.
    pub(super) state_since: Monotonic,
    /// The framed socket, once the connect has succeeded.
    pub(super) pipe: Option<Pipe>,
    pub(super) send_buffer: SendBuffer,
    /// Requests that wait to be sent.
    pub(super) queue: VecDeque<SlabKey>,
    /// Reads that were sent, and whose cancellation waits to be sent.
    pub(super) cancelled: Vec<SlabKey>,
    /// The number of requests that were sent and have no response yet.
    pub(super) in_flight: usize,
    /// A lower bound on the send time of the oldest request in flight. Silence before this time does not count against
    /// the node.
    pub(super) in_flight_since: Monotonic,
    /// The maximum number of requests in flight that the node accepts.
    pub(super) in_flight_max: usize,
    /// Whether the node's hello named a cluster. A node that is not bootstrapped yet may join any cluster while the
    /// connection lasts.
    pub(super) is_bootstrapped: bool,
    /// Whether the connection is in the client's list of connections to flush.
    pub(super) dirty: bool,
    /// The time since which a response or a hello has been awaited, and the period of silence after which the client
    /// suspects that the node has failed and tries other nodes.
    pub(super) suspicion_timer: Option<(Monotonic, Duration)>,
    /// The most recent progress of a response with records that did not arrive at once.
    pub(super) download: Option<Download>,
    pub(super) round_trip: RoundTrip,
}

impl Connection {
    pub(super) fn new(address: AddressId, lane: u32, now: Monotonic) -> Connection {
        Connection {
            address,
            lane,
            state: ConnectionState::Idle,
            state_since: now,
            pipe: None,
            send_buffer: SendBuffer::new(),
            queue: VecDeque::new(),
            cancelled: Vec::new(),
            in_flight: 0,
            in_flight_since: now,
            in_flight_max: usize::MAX,
            is_bootstrapped: false,
            dirty: false,
            suspicion_timer: None,
            download: None,
            round_trip: RoundTrip::UNKNOWN,
        }
    }

    /// Whether a request or cancellation is queued and can be sent now.
    pub(super) fn is_ready(&self) -> bool {
        self.state == ConnectionState::Up
            && (!self.queue.is_empty() && self.in_flight < self.in_flight_max || !self.cancelled.is_empty())
            && self.pipe.as_ref().is_some_and(|p| !p.is_sending() && !p.is_closing())
    }
}
