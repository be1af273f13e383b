//! `Dispatcher` is the client without a thread: a state machine that routes, sends and retries requests. The crate's
//! documentation lists its guarantees and defines its terms.
//!
//! Four types own its state:
//!
//! - [`Directory`] knows the cluster, its nodes, and the health of each address.
//! - [`Connections`] opens, times and closes the connections.
//! - [`Requests`] holds each request until it has a result, and enforces the in-flight limits.
//! - [`RouteTable`] knows the leaders, and holds the requests that wait for an address to try.
//!
//! A request passes through these steps:
//!
//! 1. [`Dispatcher::submit`] adds it to the requests. It waits in its route until the client has an address to try.
//! 2. [`sending`] queues it on a connection to that address, and sends it with the next flush.
//! 3. [`completions`] decodes the node's response.
//! 4. [`outcomes`] finishes the request or returns it to its route. After an error, [`disposition`] decides which.

mod coalescing;
mod completions;
mod connections;
mod diagnosis;
mod directory;
mod disposition;
mod downloads;
#[cfg(test)]
mod fixtures;
mod long_polls;
mod outcomes;
mod pending_request;
mod requests;
mod route_table;
mod routing;
mod seeds;
mod sending;
mod suspicion;
mod wait_policy;

pub use requests::FinishedRequest;
pub use route_table::RoutingStats;

use super::request::{URGENT_LANE, partition_of};
use super::route::RouteKey;
use super::{ClientOptions, ClientRequest, Error};
use crate::reads::Target;
use connections::Connections;
use directory::Directory;
use pending_request::Submission;
use requests::{Footprint, Requests};
use route_table::RouteTable;
use seeds::SeedCheck;
use std::collections::BTreeMap;
use tidelog_io::Io;
use tidelog_protocol::frame::{DecodedResponse, request_head, request_payload};
use tidelog_protocol::{InvalidReason, Read, Request, RequestError, Write};
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::{Address, Monotonic, NodeId};

/// A client without a thread. The caller drives it together with a `tidelog-io` backend.
///
/// # Examples
/// One request, from its submission to its result:
/// ```no_run
/// use tidelog_client::ClientOptions;
/// use tidelog_client::wire::{Dispatcher, ClientRequest};
/// use tidelog_io::{BackEnd, Io, IoOptions, IoClass, Wait, open_back_end};
/// use tidelog_types::PartitionId;
/// let mut io = open_back_end(BackEnd::Blocking, &IoOptions::small())?;
/// let mut client = Dispatcher::new(ClientOptions::new(vec!["127.0.0.1:7101".parse()?]));
/// let request = ClientRequest::append(PartitionId(0), "hello");
/// client.submit(io.as_mut(), request, 1).expect("a new client has room");
/// let mut completions = Vec::new();
/// let mut results = Vec::new();
/// while results.is_empty() {
///     client.flush(io.as_mut());
///     io.poll(client.deadline().map_or(Wait::Forever, Wait::Until), &mut completions);
///     for completion in completions.drain(..).filter(|c| c.tag.class == IoClass::Net) {
///         client.complete(io.as_mut(), completion);
///     }
///     client.tick(io.as_mut());
///     client.drain(&mut results);
/// }
/// println!("{:?}", results[0].result);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Dispatcher {
    options: ClientOptions,
    seeds: SeedCheck,
    directory: Directory,
    connections: Connections,
    requests: Requests,
    routes: RouteTable,
    /// A reusable buffer for the responses of one receive.
    response_buffer: Vec<DecodedResponse>,
}

impl Dispatcher {
    /// Creates a client without connections. It connects on the first request.
    pub fn new(options: ClientOptions) -> Dispatcher {
        Dispatcher {
            seeds: SeedCheck::default(),
            directory: Directory::new(&options),
            connections: Connections::default(),
            requests: Requests::new(&options),
            routes: RouteTable::new(),
            response_buffer: Vec::new(),
            options,
        }
    }

    /// Returns the number of submitted requests that have no result yet.
    pub fn in_flight(&self) -> usize {
        self.requests.in_flight()
    }

    /// Whether a request with a payload of this size would be accepted now.
    pub fn has_room(&self, payload_bytes: usize) -> bool {
        self.has_room_for(1, payload_bytes)
    }

    /// Whether `count` requests with this total payload would be accepted now. A single request may exceed the limit on
    /// bytes if it is alone.
    #[doc(hidden)]
    pub fn has_room_for(&self, count: usize, payload_bytes: usize) -> bool {
        self.requests.has_room_for(count, payload_bytes)
    }

    /// The most appends that a coalesced request should have. It is 1 until a node has reported its limits.
    pub fn coalesced_appends_max(&self) -> usize {
        self.directory.coalesced_appends_max()
    }

    /// Returns the nodes of the cluster and their addresses, as far as the client has discovered them.
    pub fn nodes(&self) -> BTreeMap<NodeId, Address> {
        self.directory.nodes().map(|(node, address)| (node, self.directory[address].clone())).collect()
    }

    /// Returns the cluster's tag, or `None` until a node has reported it.
    pub fn cluster(&self) -> Option<u32> {
        self.directory.cluster_tag()
    }

    /// Restricts this `Dispatcher` to the cluster that another thread of the same client has connected to.
    pub(crate) fn pin_cluster(&mut self, cluster: u32) {
        self.directory.pin_cluster(cluster);
    }

    /// Returns the routing statistics so far.
    pub fn routing(&self) -> RoutingStats {
        self.routes.stats()
    }

    /// Accepts a request. [`Self::drain`] returns its result under `tag`, exactly once. `Dispatcher` does not coalesce
    /// requests, so append many small records as one [`Batch`](crate::Batch).
    ///
    /// # Errors
    /// Returns the request if the in-flight limits of the options are reached.
    #[allow(clippy::result_large_err)] // the error returns the request itself to the caller
    pub fn submit(
        &mut self,
        io: &mut dyn Io,
        submitted: ClientRequest,
        tag: u64,
    ) -> Result<(), ClientRequest> {
        let footprint = Footprint::of(&submitted);
        let has_room = if footprint.is_long_poll {
            self.requests.has_room_for_long_poll()
        } else {
            self.requests.has_room_for(footprint.count, footprint.payload_bytes)
        };
        // Overdue lease renewals use the urgent lane, and are exempt from the limits.
        if !has_room && submitted.lane != Some(URGENT_LANE) {
            return Err(submitted);
        }
        let now = io.clock().now;
        let partition = partition_of(&submitted.request);
        let route = match (submitted.target, &submitted.request) {
            (Target::Leader, Request::Read(Read::Routes { around })) => RouteKey::Leader(*around),
            (Target::Leader, request) if request.partition().is_none() => {
                let reason = "a status or drain request must target a node or an address, not a leader";
                let error = RequestError::invalid(InvalidReason::Other, reason);
                self.requests.reject(tag, 1, Error::Rejected(error));
                return Ok(());
            }
            (Target::Leader, _) => RouteKey::Leader(partition),
            (Target::Node(node), _) => {
                if let Some(error) = self.directory.unknown_node_error(node) {
                    self.requests.reject(tag, footprint.count, error);
                    return Ok(());
                }
                RouteKey::Node(node)
            }
            (Target::Address(address), _) => RouteKey::Address(self.directory.id(address)),
        };
        // Reject an oversized request here, because a node closes the connection when a frame is longer than its kind
        // allows.
        let (size, limit) = size_and_limit(&submitted.request, footprint);
        if size > limit {
            let error = RequestError::TooLarge { bytes: size as u64, limit: limit as u64 };
            self.requests.reject(tag, 1, Error::Rejected(error));
            return Ok(());
        }
        let lane = self.options.lanes().select(partition, submitted.lane, footprint.is_long_poll);
        let timeout = submitted.timeout.unwrap_or(self.options.timeout);
        let submission = Submission { tag, route, lane, timeout, no_retry: submitted.no_retry };
        let key = self.requests.insert(submitted.request, footprint, submission, now);
        let is_route_ready = self.routes.on_submit(route, &self.requests, now).is_ready(now);
        if !is_route_ready || !self.dispatch(io, key, now) {
            self.routes.requeue(key, &mut self.requests);
        }
        Ok(())
    }

    /// Submits a request of the client's own, whose result goes to no caller, unless one is already in flight on that
    /// route.
    fn submit_internal(&mut self, route: RouteKey, lane: u32, request: Request, deadline: Monotonic) {
        let submission = Submission { tag: 0, route, lane, timeout: self.options.timeout, no_retry: false };
        if let Some(key) = self.requests.insert_internal(request, submission, deadline) {
            self.routes.requeue(key, &mut self.requests);
        }
    }

    /// Moves the available results to `out`.
    pub fn drain(&mut self, out: &mut Vec<FinishedRequest>) {
        self.requests.drain(out);
    }

    /// Returns the time at which [`Self::tick`] must be called next, or `None` if no timer is pending.
    pub fn deadline(&self) -> Option<Monotonic> {
        [
            self.requests.deadline_scan_at(),
            self.routes.dispatch_at(),
            self.connections.timeout_check_at(),
            self.connections.suspicion_check_at(),
            self.seeds.deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Handles all timers that are due.
    pub fn tick(&mut self, io: &mut dyn Io) {
        let now = io.clock().now;
        if self.requests.deadline_scan_at().is_some_and(|at| at <= now) {
            self.time_out_requests(io, now);
        }
        if self.connections.is_timeout_check_due(now) {
            self.time_out_connections(io, now);
        }
        self.compare_seeds(io);
        if self.connections.suspicion_check_at().is_some_and(|at| at <= now) {
            self.suspect_silent_nodes(now);
        }
        self.dispatch_waiting(io);
    }
}

/// Returns the size of a request's payload, and the largest size that a node accepts for it.
#[inline]
fn size_and_limit(request: &Request, footprint: Footprint) -> (usize, usize) {
    match request {
        Request::Write(Write::Append { .. }) => (footprint.payload_bytes, PAYLOAD_BYTES_MAX),
        other => {
            let (frame_kind, _) = request_head(0, other);
            let (_, payload_bytes_max) = frame_kind.limits();
            (request_payload(other).len(), payload_bytes_max as usize)
        }
    }
}
