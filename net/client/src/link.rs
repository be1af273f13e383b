//! A client's connection to one node.

use crate::route::AddressId;
use core::time::Duration;
use std::collections::VecDeque;
use tidelog_connection::{Pipe, SendBuffer, SlabKey};
use tidelog_types::Monotonic;

/// The state of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LinkState {
    /// The connection waits for its turn to connect.
    Idle,
    /// The connect is in flight.
    Dialling,
    /// The client's hello was sent. Requests wait for the node's hello.
    Greeting,
    Up,
    /// The connection is closed, and waits for its last completions.
    Closed,
}

#[derive(Debug)]
pub(super) struct Link {
    pub(super) address: AddressId,
    pub(super) lane: u32,
    pub(super) state: LinkState,
    pub(super) since: Monotonic,
    pub(super) pipe: Option<Pipe>,
    pub(super) gather: SendBuffer,
    /// Requests that wait to be sent.
    pub(super) queue: VecDeque<SlabKey>,
    /// Reads that were sent, and whose cancellation waits to be sent.
    pub(super) cancelled: Vec<SlabKey>,
    /// Number of requests that were sent and not answered.
    pub(super) in_flight: usize,
    /// A lower bound of the send time of the oldest unanswered request. Earlier silence does not count against the
    /// node.
    pub(super) asked_since: Monotonic,
    /// The most requests in flight that the node accepts.
    pub(super) in_flight_max: usize,
    /// Whether the node's hello named a cluster. A node without one may join any cluster while the connection lasts.
    pub(super) is_bootstrapped: bool,
    pub(super) dirty: bool,
    /// Whether the node has refused the principal.
    pub(super) is_denied: bool,
    /// The time since which an answer or a hello is awaited, and the silence after which the node is in
    /// doubt.
    pub(super) watched: Option<(Monotonic, Duration)>,
}

impl Link {
    pub(super) fn new(address: AddressId, lane: u32, now: Monotonic) -> Link {
        Link {
            address,
            lane,
            state: LinkState::Idle,
            since: now,
            pipe: None,
            gather: SendBuffer::new(),
            queue: VecDeque::new(),
            cancelled: Vec::new(),
            in_flight: 0,
            asked_since: now,
            in_flight_max: usize::MAX,
            is_bootstrapped: false,
            dirty: false,
            is_denied: false,
            watched: None,
        }
    }

    /// Whether a request waits and can be sent.
    pub(super) fn is_ready(&self) -> bool {
        self.state == LinkState::Up
            && (!self.queue.is_empty() && self.in_flight < self.in_flight_max || !self.cancelled.is_empty())
            && self.pipe.as_ref().is_some_and(|p| !p.is_sending() && !p.is_closing())
    }
}
