//! `Dispatcher` is the client without a thread: a state machine that routes, sends and retries requests. The crate's
//! documentation lists its guarantees.
//!
//! A request waits in its *route* (the queue for one destination, such as a partition's leader) until the client has an
//! address to try. It is then queued on a connection to that address, and is sent with the next
//! flush. The client may have several connections to an address, and the request's *lane* selects one of them.
//!
//! - A *seed* is an address that the client was configured with.
//! - The *hello* is a node's first frame on a connection. It names the node's cluster and lists the other nodes.
//! - A *shard* is one thread of a node. Each shard has its own address, and hosts some of the node's partitions.
//! - A node is *suspected* when it has been silent for too long. Requests then try other nodes as well.
//! - A *session* makes appends idempotent through sequence numbers, like Kafka's idempotent producer.
//! - A *long poll* is a read that waits at the node until there is new data.

mod coalescing;
mod connections;
mod diagnosis;
mod downloads;
mod long_polls;
mod outcomes;
mod routing;
mod seeds;
mod suspicion;
mod wait_policy;

pub use routing::RoutingStats;

use super::connection::{Connection, ConnectionState};
use super::request::{URGENT_LANE, partition_of};
use super::route::{AddressId, AddressState, Addresses, Route, RouteKey};
use super::{ClientOptions, ClientRequest, Error};
use crate::reads::Target;
use coalescing::{SplitAppends, WireRequestId, request_count};
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU64;
use tidelog_connection::{NetOp, SEND_BUFFERS_MAX, SEND_BYTES_MAX, Slab, SlabKey, io_tag};
use tidelog_io::{Io, Op};
use tidelog_protocol::frame::{
    DecodedResponse, FrameKind, is_waitable_read, request_head, request_meta, request_payload,
};
use tidelog_protocol::{
    BusyReason, ConsistencyLevel, InvalidReason, Operation, Read, Reply, Request, RequestError, Write,
};
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::{Address, FixedMap, Index, Monotonic, NodeId, PartitionId, Sequence, SessionId};

/// The maximum number of connects in flight.
const CONNECTS_MAX: usize = 64;
/// The shortest interval between two scans for requests that have passed their deadline.
const DEADLINE_SCAN_INTERVAL: Duration = Duration::from_millis(10);
/// The interval between checks of the connections.
const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RequestLocation {
    /// The request waits in its route.
    Waiting,
    /// The request waits in the queue of a connection.
    Queued(SlabKey),
    /// The request was sent on this connection and has no response yet.
    Sent(SlabKey),
}

/// A request that has no result yet.
#[derive(Debug)]
struct PendingRequest {
    /// The caller's ID for the request, under which its result is returned. The appends of a coalesced request have
    /// consecutive tags, and consecutive positions in submission order.
    tag: u64,
    request: Request,
    /// The remaining appends of a coalesced request, once the node has responded to one of them alone.
    split: Option<Box<SplitAppends>>,
    route: RouteKey,
    lane: u32,
    /// The position of the request in submission order.
    submit_order: u64,
    deadline: Monotonic,
    location: RequestLocation,
    /// The total time allowed for the request.
    timeout: Duration,
    /// The time of the latest send.
    sent_at: Monotonic,
    /// Slow connections that carried earlier attempts, and may still deliver a response.
    earlier_connections: Vec<SlabKey>,
    /// Whether this is an internal request to find leaders; see [`suspicion`] and [`routing`].
    is_internal: bool,
    /// Whether an earlier attempt was sent and its outcome is unknown.
    is_ambiguous: bool,
    /// See [`ClientRequest::no_retry`].
    no_retry: bool,
    /// The number of redirects that the request has followed.
    redirects: u32,
    /// The shard to which the target node has just redirected this request. It is stored per request, because other
    /// requests to that node may be for other shards.
    redirect_shard: Option<AddressId>,
    /// The reason in the last response, if that response was *busy*.
    busy_reason: Option<BusyReason>,
    /// The address that rejected the previous attempt, if one did.
    rejected_by: Option<AddressId>,
}

impl PendingRequest {
    fn is_write(&self) -> bool {
        match &self.request {
            Request::Write(Write::Operate { operation, .. }) => !matches!(operation, Operation::Describe),
            Request::Write(
                Write::Append { .. }
                | Write::OpenSession { .. }
                | Write::Command { .. }
                | Write::Import { .. },
            ) => true,
            _ => false,
        }
    }

    /// Whether the request must not be retried after an unknown outcome, because a retry might append its record twice.
    fn is_non_idempotent(&self) -> bool {
        match &self.request {
            Request::Write(Write::Append { .. }) if self.no_retry => true,
            // An append with an expected end offset is safe to retry, because at most one attempt can match that
            // offset.
            Request::Write(Write::Append { session: None, conditions, .. }) => {
                conditions.is_none_or(|conditions| conditions.expected.is_none())
            }
            Request::Write(Write::Command { .. }) => true,
            _ => false,
        }
    }

    /// Builds the error message for an unknown outcome from its `cause`, with advice.
    fn unknown_outcome_message(&self, cause: &str) -> String {
        let advice = match &self.request {
            Request::Write(Write::OpenSession { .. }) => {
                "It is safe to open the session again with the same key"
            }
            Request::Write(Write::Operate { .. } | Write::Import { .. }) => "It is safe to retry",
            Request::Write(Write::Command { .. }) => "Check whether the change took effect before you retry",
            Request::Write(Write::Append { session: Some(_), .. }) => {
                "It is safe to resend the record with the same session and sequence number"
            }
            _ => "The record may or may not be in the log, so read the log before you resend it",
        };
        format!("{cause}. {advice}")
    }

    /// Builds the error message for a request that had no effect from its `cause`, with advice.
    fn failure_message(&self, cause: &str) -> String {
        let effect = if self.is_write() { "; nothing was written" } else { "" };
        let advice = match (self.busy_reason, self.route) {
            (Some(_), _) => "Retry later, or use a longer timeout",
            (None, RouteKey::Leader(_)) => "Run `tidelog health` for details",
            (None, _) => "Check that the node is running",
        };
        format!("{cause}{effect}. {advice}")
    }

    /// Returns the time at which the request was sent if only a leader can give this response, which proves that the
    /// responding node was the leader after that time.
    fn leadership_confirmed_at(&self, response: &Result<Reply, RequestError>) -> Option<Monotonic> {
        let is_for_leader = matches!(self.route, RouteKey::Leader(_)) && !is_waitable_read(&self.request);
        let is_linearizable = is_for_leader
            && matches!(self.request, Request::Read(Read::Records { consistency, .. }) if consistency.is_linearizable());
        let is_leader = match response {
            Ok(reply) => self.is_write() || is_linearizable || matches!(reply, Reply::Described(_)),
            Err(RequestError::BeyondEnd { .. } | RequestError::Truncated { .. }) => is_linearizable,
            Err(_) => false,
        };
        is_leader.then_some(self.sent_at)
    }

    /// Whether this rejection proves that no attempt of the request was appended, including earlier attempts that got
    /// no response. The caller checks a sequence gap further, because an earlier append that is being retried may still
    /// close the gap.
    fn is_definitive_rejection(&self, error: &RequestError) -> bool {
        let Request::Write(Write::Append { session, conditions, .. }) = &self.request else { return false };
        let expected_end = conditions.and_then(|conditions| conditions.expected);
        match error {
            RequestError::SequenceReused { .. } | RequestError::SequenceGap { .. } => true,
            // In a session, the leader checks for a duplicate first, so these rejections show that the sequence number
            // is not in the log. No earlier attempt can get there later either, because a seal (which closes the
            // partition for appends), an outdated expected end and an outdated fencing token are all permanent.
            RequestError::TokenTooOld { .. } | RequestError::Sealed { .. } => session.is_some(),
            RequestError::Mismatch { end } => {
                session.is_some() && expected_end.is_some_and(|expected_end| *end > expected_end.offset)
            }
            _ => false,
        }
    }

    /// Whether a read at the consistency level `Session` (read-your-writes) has waited for its position at a node that
    /// has committed only up to `high_water`, and has enough time left to try another node.
    fn may_retry_session_read(&self, high_water: Index, now: Monotonic) -> bool {
        let Request::Read(
            Read::Records { consistency, wait_policy, .. } | Read::Query { consistency, wait_policy, .. },
        ) = &self.request
        else {
            return false;
        };
        let is_lagging =
            matches!(consistency, ConsistencyLevel::Session(token) if token.position.index > high_water);
        let wait_min = wait_policy::PER_NODE_WAIT_MIN / 2;
        is_lagging
            && wait_policy.time.is_zero()
            && now.since(self.sent_at).min(self.deadline.since(now)) >= wait_min
    }

    /// Returns the session of an idempotent append, as a key of `Dispatcher::sessions`, and its sequence number.
    fn session(&self) -> Option<((PartitionId, SessionId), Sequence)> {
        match &self.request {
            Request::Write(Write::Append { partition, session: Some(session_ref), .. }) => {
                Some(((*partition, session_ref.session), session_ref.sequence))
            }
            _ => None,
        }
    }
}

/// The result of a request.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct FinishedRequest {
    /// The tag under which the request was submitted.
    pub tag: u64,
    /// The number of requests with consecutive tags that this is the result of. It is 1 except for a coalesced request,
    /// whose appends then get one offset each ([`Self::split`]).
    pub count: usize,
    /// The reply, or the error.
    pub result: Result<Reply, Error>,
}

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
/// let (mut completions, mut results) = (Vec::new(), Vec::new());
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
    seeds: seeds::SeedCheck,
    /// The tag (a 32-bit digest of the cluster ID) of the first cluster that the client reached. Nodes of other
    /// clusters are rejected.
    cluster_tag: Option<u32>,
    /// The name of that cluster, or empty before the first hello.
    cluster_name: String,
    /// The number of partitions that were created when the cluster was bootstrapped.
    bootstrap_partitions: Option<NonZeroU64>,
    /// Maps between addresses and their IDs.
    address_table: Addresses,
    /// The addresses that the client tries when it knows no leader.
    addresses: Vec<AddressId>,
    address_states: BTreeMap<AddressId, AddressState>,
    nodes: BTreeMap<NodeId, AddressId>,
    routes: FixedMap<RouteKey, Route>,
    /// The number of routes at which unused routes are dropped.
    routes_max: usize,
    /// The newest version of the partition map (the assignment of partitions to nodes) that a response with routes has
    /// reported, and the arrival time of that response.
    map_version: (u64, Monotonic),
    /// The total number of redirects received.
    redirects: u64,
    /// The time of the next periodic route refresh, or `None` before the first response.
    refresh_at: Option<Monotonic>,
    /// Routes on which requests wait.
    waiting_routes: BTreeSet<RouteKey>,
    /// No route in `waiting_routes` becomes ready before this time.
    dispatch_at: Monotonic,
    connections: Slab<Connection>,
    connections_by_lane: BTreeMap<(AddressId, u32), SlabKey>,
    /// The connections that wait to connect, because `CONNECTS_MAX` connects are in flight.
    connect_queue: VecDeque<SlabKey>,
    /// The connects in flight, by attempt number.
    pending_connects: BTreeMap<u64, SlabKey>,
    /// Connects that the client has given up on but that have not completed yet, by attempt number.
    abandoned_connects: BTreeMap<u64, AddressId>,
    connect_attempts: u64,
    /// The connections that may have something to send at the next flush.
    dirty_connections: Vec<SlabKey>,
    requests: Slab<PendingRequest>,
    /// The number of submitted requests without a result.
    in_flight: usize,
    /// The maximum number of appends in a coalesced request. It is derived from the in-flight limit in the latest
    /// hello.
    coalesced_appends_max: usize,
    /// The client's own requests in `requests`, which find leaders. Each route has at most one.
    internal_requests: BTreeMap<RouteKey, SlabKey>,
    /// The number of [long polls](long_polls) in `requests`.
    long_polls: usize,
    /// The payload bytes of all submitted requests without a result.
    request_bytes: usize,
    /// The sequence numbers in flight for each session.
    sessions: BTreeMap<(PartitionId, SessionId), BTreeSet<Sequence>>,
    last_submit_order: u64,
    /// The results that the caller has yet to take with `drain`.
    finished: Vec<FinishedRequest>,
    /// A reusable buffer for the responses of one receive.
    response_buffer: Vec<DecodedResponse>,
    /// The time of the next scan for requests that have passed their deadline.
    deadline_scan_at: Option<Monotonic>,
    last_connection_check: Monotonic,
    /// The time of the next check for silent connections.
    suspicion_check_at: Option<Monotonic>,
}

impl Dispatcher {
    /// Creates a client without connections. It connects on the first request.
    pub fn new(options: ClientOptions) -> Dispatcher {
        let mut address_table = Addresses::default();
        Dispatcher {
            seeds: seeds::SeedCheck::default(),
            cluster_tag: None,
            cluster_name: String::new(),
            bootstrap_partitions: None,
            addresses: options.addresses.iter().map(|address| address_table.id(address.clone())).collect(),
            address_table,
            address_states: BTreeMap::new(),
            nodes: BTreeMap::new(),
            routes: FixedMap::default(),
            routes_max: routing::ROUTES_MIN,
            map_version: (0, Monotonic(0)),
            redirects: 0,
            refresh_at: None,
            waiting_routes: BTreeSet::new(),
            dispatch_at: Monotonic(u64::MAX),
            connections: Slab::new(),
            connections_by_lane: BTreeMap::new(),
            connect_queue: VecDeque::new(),
            pending_connects: BTreeMap::new(),
            abandoned_connects: BTreeMap::new(),
            connect_attempts: 0,
            dirty_connections: Vec::new(),
            requests: Slab::new(),
            in_flight: 0,
            coalesced_appends_max: 1,
            internal_requests: BTreeMap::new(),
            long_polls: 0,
            request_bytes: 0,
            sessions: BTreeMap::new(),
            last_submit_order: 0,
            finished: Vec::new(),
            response_buffer: Vec::new(),
            deadline_scan_at: None,
            last_connection_check: Monotonic(0),
            suspicion_check_at: None,
            options,
        }
    }

    /// Returns the number of submitted requests that have no result yet.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Whether a request with a payload of this size would be accepted now.
    pub fn has_room(&self, payload_bytes: usize) -> bool {
        self.has_room_for(1, payload_bytes)
    }

    /// Whether `count` requests with this total payload would be accepted now. A single request may exceed the limit on
    /// bytes if it is alone.
    #[doc(hidden)]
    pub fn has_room_for(&self, count: usize, payload_bytes: usize) -> bool {
        let is_alone = self.request_bytes == 0 && count == 1;
        self.in_flight - self.long_polls + count <= self.options.in_flight_max
            && (is_alone || self.request_bytes + payload_bytes <= self.options.in_flight_bytes_max)
    }

    /// Returns the nodes of the cluster and their addresses, as far as the client has discovered them.
    pub fn nodes(&self) -> BTreeMap<NodeId, Address> {
        self.nodes.iter().map(|(node, address)| (*node, self.address_table[*address].clone())).collect()
    }

    /// Returns the cluster's tag (a 32-bit digest of its ID), or `None` until a node has reported it.
    pub fn cluster(&self) -> Option<u32> {
        self.cluster_tag
    }

    /// Restricts this `Dispatcher` to the cluster that another thread of the same client has connected to.
    pub(crate) fn pin_cluster(&mut self, cluster: u32) {
        self.cluster_tag.get_or_insert(cluster);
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
        let (count, payload_bytes) = (request_count(&submitted.request), submitted.payload_bytes());
        let is_long_poll = submitted.is_long_poll();
        let has_room = if is_long_poll {
            self.has_room_for_long_poll()
        } else {
            self.has_room_for(count, payload_bytes)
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
                self.finished.push(FinishedRequest::new(tag, Err(Error::Rejected(error))));
                return Ok(());
            }
            (Target::Leader, _) => RouteKey::Leader(partition),
            (Target::Node(node), _) => {
                if let Some(error) = self.unknown_node_error(node) {
                    self.finished.push(FinishedRequest { tag, count, result: Err(error) });
                    return Ok(());
                }
                RouteKey::Node(node)
            }
            (Target::Address(address), _) => RouteKey::Address(self.address_table.id(address)),
        };
        // Reject an oversized request here, because a node closes the connection when a frame is longer than its kind
        // allows.
        let (size, limit) = match &submitted.request {
            Request::Write(Write::Append { .. }) => (payload_bytes, PAYLOAD_BYTES_MAX),
            other => {
                let (frame_kind, _) = request_head(0, other);
                let (_, payload_bytes_max) = frame_kind.limits();
                (request_payload(other).len(), payload_bytes_max as usize)
            }
        };
        if size > limit {
            let error = RequestError::TooLarge { bytes: size as u64, limit: limit as u64 };
            self.finished.push(FinishedRequest::new(tag, Err(Error::Rejected(error))));
            return Ok(());
        }
        let lane = self.options.lanes().select(partition, submitted.lane, is_long_poll);
        let timeout = submitted.timeout.unwrap_or(self.options.timeout);
        let deadline = now.after(timeout);
        let submit_order = self.last_submit_order + 1;
        self.last_submit_order += count as u64;
        self.in_flight += count;
        self.request_bytes += payload_bytes;
        let pending = PendingRequest {
            tag,
            request: submitted.request,
            split: None,
            route,
            lane,
            submit_order,
            deadline,
            location: RequestLocation::Waiting,
            timeout,
            sent_at: now,
            earlier_connections: Vec::new(),
            is_internal: false,
            is_ambiguous: false,
            no_retry: submitted.no_retry,
            redirects: 0,
            redirect_shard: None,
            busy_reason: None,
            rejected_by: None,
        };
        if let Some((session, sequence)) = pending.session() {
            self.sessions.entry(session).or_default().insert(sequence);
        }
        self.long_polls += usize::from(is_long_poll);
        self.deadline_scan_at = Some(self.deadline_scan_at.map_or(deadline, |at| at.min(deadline)));
        let key = self.requests.insert(pending);
        if self.routes.len() >= self.routes_max {
            self.drop_unused_routes(now);
        }
        let route = self.routes.entry(route).or_default();
        route.used_at = now;
        if !route.is_ready(now) || !self.dispatch(io, key, now) {
            self.requeue(key);
        }
        Ok(())
    }

    /// Returns the error for a request to a node that is not in the cluster. Always returns `None` until the cluster's
    /// nodes are known.
    pub(super) fn unknown_node_error(&self, node: NodeId) -> Option<Error> {
        if self.nodes.is_empty() || self.nodes.contains_key(&node) {
            return None;
        }
        let known_nodes: Vec<String> = self.nodes.keys().map(ToString::to_string).collect();
        let reason = format!("this cluster has no node {node}; its nodes are {}", known_nodes.join(", "));
        Some(Error::Rejected(RequestError::invalid(InvalidReason::UnknownNode, reason)))
    }

    /// Moves the available results to `out`.
    pub fn drain(&mut self, out: &mut Vec<FinishedRequest>) {
        out.append(&mut self.finished);
    }

    // --- dispatch ----------------------------------------------------------------------------------------

    /// Puts a request into the wait queue of its route, in submission order.
    fn requeue(&mut self, key: SlabKey) {
        if let Some(pending) = self.requests.get_mut(key) {
            pending.location = RequestLocation::Waiting;
            let route = self.routes.entry(pending.route).or_default();
            route.waiting.insert(pending.submit_order, key);
            self.dispatch_at = self.dispatch_at.min(route.ready_at());
            self.waiting_routes.insert(pending.route);
        }
    }

    /// Queues a request on a connection. Returns `false` if the route has to wait.
    fn dispatch(&mut self, io: &mut dyn Io, key: SlabKey, now: Monotonic) -> bool {
        let Some((route, lane, redirect_shard)) =
            self.requests.get_mut(key).map(|it| (it.route, it.lane, it.redirect_shard.take()))
        else {
            return true;
        };
        let redirect_shard = redirect_shard
            .filter(|shard| !self.address_states.get(shard).is_some_and(AddressState::is_unreachable));
        let Some(address) = redirect_shard.or_else(|| self.choose_address(io, route, now)) else {
            return false;
        };
        let connection_key = self.get_or_open_connection(io, address, lane, now);
        if let (Some(connection), Some(pending)) =
            (self.connections.get_mut(connection_key), self.requests.get_mut(key))
        {
            connection.queue.push_back(key);
            pending.location = RequestLocation::Queued(connection_key);
            if matches!(pending.request, Request::Write(Write::Append { .. } | Write::Command { .. })) {
                self.routes.entry(route).or_default().newest_append = Some(key);
            }
            if connection.state != ConnectionState::Up && matches!(route, RouteKey::Leader(_)) {
                let deadline = pending.deadline;
                self.start_suspicion_timer(connection_key, deadline, now);
            }
        }
        self.mark_dirty(connection_key);
        true
    }

    /// Returns the address to try for a route, or `None` if the route has to wait.
    fn choose_address(&mut self, io: &mut dyn Io, key: RouteKey, now: Monotonic) -> Option<AddressId> {
        let back_off = self.options.back_off;
        let route = self.routes.entry(key).or_default();
        let (states, address_count) = (&self.address_states, self.addresses.len());
        let next_connect_at = |address: &AddressId| {
            states
                .get(address)
                .map_or(Monotonic(0), |state| state.next_connect_at(now, back_off, address_count))
        };
        let is_unsuspected =
            |address: &AddressId| states.get(address).is_none_or(|state| !state.is_suspected);
        if let Some(leader) = route.leader
            && states.get(&leader).is_none_or(|state| {
                !state.is_suspected && state.next_connect_at(now, back_off, address_count) <= now
            })
        {
            return Some(leader);
        }
        let fixed_address = match key {
            RouteKey::Leader(_) => None,
            RouteKey::Address(address) => Some(address),
            RouteKey::Node(node) => self.nodes.get(&node).copied(),
        };
        let mut candidates: Vec<AddressId> = match fixed_address {
            Some(address) => vec![address],
            None => route.candidates(&self.addresses).collect(),
        };
        if let (RouteKey::Node(_), None) = (key, fixed_address) {
            // The target node's address is not known yet. The hello of any node lists all nodes, and the request is
            // then sent or rejected. The client connects to several nodes concurrently, because the first one may hang.
            route.start_backoff(now, back_off, Duration::ZERO, io.random());
            let next_address = candidates.into_iter().find(|address| {
                next_connect_at(address) <= now && !self.connections_by_lane.contains_key(&(*address, 0))
            });
            if let Some(address) = next_address {
                route.rotate_past(address, &self.addresses);
                self.get_or_open_connection(io, address, 0, now);
            }
            return None;
        }
        // A suspected node is tried only if all nodes are suspected. The client rather waits for an unsuspected node,
        // which takes at most one backoff.
        if candidates.iter().any(is_unsuspected) {
            candidates.retain(is_unsuspected);
        }
        let chosen = candidates.iter().copied().find(|address| next_connect_at(address) <= now);
        if chosen.is_none() {
            let earliest_connect_at = candidates.iter().map(next_connect_at).min().unwrap_or(now);
            route.backoff_until =
                route.backoff_until.max(earliest_connect_at).max(now.after(Duration::from_millis(1)));
        }
        chosen
    }

    /// Returns the connection to an address for a lane, and opens it if there is none.
    fn get_or_open_connection(
        &mut self,
        io: &mut dyn Io,
        address: AddressId,
        lane: u32,
        now: Monotonic,
    ) -> SlabKey {
        if let Some(key) = self.connections_by_lane.get(&(address, lane)) {
            return *key;
        }
        let key = self.connections.insert(Connection::new(address, lane, now));
        self.connections_by_lane.insert((address, lane), key);
        self.connect_queue.push_back(key);
        self.start_connects(io);
        key
    }

    /// Starts the queued connects, up to `CONNECTS_MAX` at a time.
    fn start_connects(&mut self, io: &mut dyn Io) {
        while self.pending_connects.len() < CONNECTS_MAX {
            let Some(key) = self.connect_queue.pop_front() else { return };
            let Some(connection) =
                self.connections.get_mut(key).filter(|connection| connection.state == ConnectionState::Idle)
            else {
                continue;
            };
            self.connect_attempts += 1;
            connection.state = ConnectionState::Connecting;
            connection.state_since = io.clock().now;
            self.pending_connects.insert(self.connect_attempts, key);
            io.submit(
                io_tag(NetOp::Connect, SlabKey(self.connect_attempts)),
                Op::Connect { address: self.address_table[connection.address].clone() },
            );
        }
    }

    /// Adds a connection to the list that the next flush processes.
    fn mark_dirty(&mut self, key: SlabKey) {
        if let Some(connection) = self.connections.get_mut(key)
            && !std::mem::replace(&mut connection.dirty, true)
        {
            self.dirty_connections.push(key);
        }
    }

    /// Dispatches the waiting requests of all routes that have become ready.
    fn dispatch_waiting(&mut self, io: &mut dyn Io) {
        let now = io.clock().now;
        if now < self.dispatch_at {
            return;
        }
        for key in self.waiting_routes.clone() {
            self.extend_barrier(key, now);
            while let Some(route) = self.routes.get_mut(&key) {
                if route.ready_at() > now {
                    break;
                }
                let Some((submit_order, request)) = route.waiting.pop_first() else {
                    self.waiting_routes.remove(&key);
                    break;
                };
                if !self.dispatch(io, request, now) {
                    if let Some(route) = self.routes.get_mut(&key) {
                        route.waiting.insert(submit_order, request);
                    }
                    break;
                }
            }
        }
        let still_waiting = self.waiting_routes.iter().filter_map(|key| self.routes.get(key));
        self.dispatch_at = still_waiting.map(Route::ready_at).min().unwrap_or(Monotonic(u64::MAX));
    }

    /// Sends the queued requests, with one send for each connection.
    pub fn flush(&mut self, io: &mut dyn Io) {
        self.compare_seeds(io);
        self.dispatch_waiting(io);
        let now = io.clock().now;
        // The connections and requests that must be retried, because the connection's node has not joined a cluster
        // yet.
        let mut unbootstrapped = Vec::new();
        for index in 0..self.dirty_connections.len() {
            let key = self.dirty_connections[index];
            let Some(connection) = self.connections.get_mut(key) else { continue };
            connection.dirty = false;
            // Nothing is sent to a cluster until all seeds are known to belong to that cluster.
            if !connection.is_ready() || connection.is_bootstrapped && !self.seeds.has_passed() {
                continue; // it is marked dirty again when it becomes ready
            }
            let send_buffer = &mut connection.send_buffer;
            let cancel_count = connection.cancelled.len().min(long_polls::CANCELS_PER_SEND_MAX);
            for cancelled_key in connection.cancelled.drain(..cancel_count) {
                send_buffer.frame(
                    FrameKind::Cancel,
                    [WireRequestId::new(cancelled_key, 1).0, 0, 0, 0, 0],
                    &[],
                );
            }
            let mut earliest_deadline = Monotonic(u64::MAX);
            if connection.in_flight == 0 {
                connection.in_flight_since = now;
                connection.suspicion_timer = None;
            }
            while send_buffer.bytes() < SEND_BYTES_MAX
                && send_buffer.buffer_count() < SEND_BUFFERS_MAX
                && connection.in_flight < connection.in_flight_max
            {
                let Some(request) = connection.queue.pop_front() else { break };
                let Some(pending) = self
                    .requests
                    .get_mut(request)
                    .filter(|pending| pending.location == RequestLocation::Queued(key))
                else {
                    continue; // the request has timed out
                };
                if !connection.is_bootstrapped && pending.request.partition().is_some() {
                    unbootstrapped.push((key, request));
                    continue;
                }
                assert!(pending.split.is_none(), "appends that a node has received must not be sent again");
                let request_count = request_count(&pending.request);
                if connection.in_flight > 0 && connection.in_flight + request_count > connection.in_flight_max
                {
                    connection.queue.push_front(request);
                    break;
                }
                let wire_request = wait_policy::fit_to_deadline(
                    &pending.request,
                    pending.route,
                    pending.deadline.since(now),
                );
                pending.location = RequestLocation::Sent(key);
                pending.sent_at = now;
                if connection.in_flight == 0 {
                    connection.round_trip.on_sent_while_idle(request);
                }
                connection.in_flight += request_count;
                if matches!(pending.route, RouteKey::Leader(_)) {
                    earliest_deadline = earliest_deadline.min(pending.deadline);
                }
                let wire_request = wire_request.as_ref().unwrap_or(&pending.request);
                let (kind, fields) = request_head(WireRequestId::new(request, request_count).0, wire_request);
                let meta = request_meta(wire_request);
                match wire_request {
                    Request::Write(Write::Append { batch, .. }) => {
                        send_buffer.frame_copying(
                            kind,
                            fields,
                            meta.as_slice().as_flattened(),
                            batch.payload(),
                        );
                    }
                    request => send_buffer.frame_copying(kind, fields, &[], &request_payload(request)),
                }
            }
            let frames = send_buffer.finish();
            if let Some(pipe) = &mut connection.pipe {
                pipe.send(io, frames);
            }
            if earliest_deadline < Monotonic(u64::MAX) {
                self.start_suspicion_timer(key, earliest_deadline, now);
            }
        }
        self.dirty_connections.clear();
        for (connection, request) in unbootstrapped {
            self.retry_after_unbootstrapped_hello(io, connection, request);
        }
    }
}
