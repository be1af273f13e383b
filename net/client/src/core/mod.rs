//! The client without a thread. The crate's documentation lists its guarantees.

mod doubts;
mod links;
mod long_polls;
mod outcomes;
mod routing;
mod runs;
mod seeds;
mod wait_policy;

pub use routing::Routing;

use super::link::{Link, LinkState};
use super::request::URGENT_LANE;
use super::route::{AddressId, AddressState, Addresses, Route, RouteKey};
use super::{ClientOptions, ClientRequest, Error};
use crate::reads::Target;
use core::time::Duration;
use runs::{AppendRun, RequestNumber, RunAppend};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU64;
use tidelog_connection::{NetOp, SEND_BYTES_MAX, SEND_PIECES_MAX, Slab, SlabKey, io_tag};
use tidelog_io::{Io, Op};
use tidelog_protocol::frame::{
    Answer, FrameKind, is_waitable_read, request_head, request_meta, request_payload,
};
use tidelog_protocol::{
    BusyReason, InvalidReason, Level, Operation, Read, Reply, Request, RequestError, Write,
};
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::{Address, FixedMap, Index, Monotonic, NodeId, PartitionId, Sequence, SessionId};

/// The most connects in flight.
const DIALS_MAX: usize = 64;
/// The interval between checks of request deadlines.
const SWEEP: Duration = Duration::from_millis(10);
/// The interval between checks of the connections.
const CHECK: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RequestLocation {
    /// The request waits in its route.
    Waiting,
    /// The request waits in the queue of a connection.
    Queued(SlabKey),
    /// The request was sent and is unanswered.
    Sent(SlabKey),
}

#[derive(Debug)]
struct PendingRequest {
    tag: u64,
    request: Request,
    /// All appends, if others have joined `request`.
    run: Option<Box<AppendRun>>,
    route: RouteKey,
    lane: u32,
    order: u64,
    deadline: Monotonic,
    place: RequestLocation,
    /// The total time allowed for the request.
    timeout: Duration,
    /// The time of the latest send.
    sent_at: Monotonic,
    /// Slow connections that carried earlier attempts. They may still answer.
    earlier: Vec<SlabKey>,
    /// Whether this is an internal request to find leaders; see [`doubts`] and [`routing`].
    question: bool,
    /// An earlier try was sent and its outcome is unknown.
    ambiguous: bool,
    /// See [`ClientRequest::once`].
    once: bool,
    redirects: u32,
    /// The shard to which its node has just redirected it. Other requests to that node may be for other shards.
    shard: Option<AddressId>,
    /// The reason of the last answer, if that was *busy*.
    busy: Option<BusyReason>,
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

    /// Whether there must be no second try after an unknown outcome: it might append the record twice.
    fn is_plain_append(&self) -> bool {
        match &self.request {
            Request::Write(Write::Append { .. }) if self.once => true,
            // At most one append can match an expected end.
            Request::Write(Write::Append { session: None, conditions, .. }) => {
                conditions.is_none_or(|conditions| conditions.expected.is_none())
            }
            Request::Write(Write::Command { .. }) => true,
            _ => false,
        }
    }

    /// Builds the message for an unknown outcome from the event `what` and advice.
    fn unknown(&self, what: &str) -> String {
        match &self.request {
            Request::Write(Write::OpenSession { .. }) => {
                format!(
                    "the session may or may not be open: {what}. Open it again under the same key: it is opened once"
                )
            }
            Request::Write(Write::Operate { .. } | Write::Import { .. }) => {
                format!("the partition may or may not have carried it out: {what}. It is safe to ask again")
            }
            Request::Write(Write::Command { .. }) => {
                format!(
                    "the consistent core may or may not have carried the command out: {what}. Look at its state to tell"
                )
            }
            Request::Write(Write::Append { session: Some(_), .. }) => format!(
                "the record may or may not be in the log: {what}. Send it again under the same session and sequence: it is in the log once"
            ),
            _ => format!(
                "the record may or may not be in the log: {what}. Read the log to tell, or append within a session: its records can be sent again"
            ),
        }
    }

    /// Builds the message for a request that was not carried out, from the event `what` and advice.
    fn not_done(&self, what: &str) -> String {
        let nothing = if self.is_write() { "nothing was appended; " } else { "" };
        let advice = match (self.busy, self.route) {
            (Some(_), _) => "Try again later, or allow more time",
            (None, RouteKey::Leader(_)) => {
                "Check with `tidelog status` that a majority of the nodes runs and is connected, and that no quota slows this client. Then try again, or allow more time"
            }
            (None, _) => "Check that the node runs and can be reached. Then try again, or allow more time",
        };
        format!("{nothing}{what}. {advice}")
    }

    /// Returns the send time of the request if only a leader can give this answer.
    fn answered_by_leader(&self, answer: &Result<Reply, RequestError>) -> Option<Monotonic> {
        let of_leader = matches!(self.route, RouteKey::Leader(_)) && !is_waitable_read(&self.request);
        let linearizable = of_leader
            && matches!(self.request, Request::Read(Read::Records { level, .. }) if level.is_linearizable());
        let leads = match answer {
            Ok(reply) => self.is_write() || linearizable || matches!(reply, Reply::Described(_)),
            Err(RequestError::BeyondEnd { .. } | RequestError::Truncated { .. }) => linearizable,
            Err(_) => false,
        };
        leads.then_some(self.sent_at)
    }

    /// Whether this refusal holds for all attempts of the request, including unanswered ones. A sequence gap is checked
    /// separately.
    fn settles(&self, error: &RequestError) -> bool {
        let Request::Write(Write::Append { session, conditions, .. }) = &self.request else { return false };
        let expected = conditions.and_then(|conditions| conditions.expected);
        match error {
            RequestError::SequenceReused { .. } | RequestError::SequenceGap { .. } => true,
            // The log lacks the sequence, and a seal, an outdated expected end and an outdated token are final.
            RequestError::TokenTooOld { .. } | RequestError::Sealed { .. } => session.is_some(),
            RequestError::Mismatch { end } => {
                session.is_some() && expected.is_some_and(|expected| *end > expected.offset)
            }
            _ => false,
        }
    }

    /// Whether a read with a token has waited at a node that has committed only up to `high_water`, and has time left
    /// to try another node.
    fn may_find_token(&self, high_water: Index, now: Monotonic) -> bool {
        let Request::Read(Read::Records { level, wait_policy, .. } | Read::Query { level, wait_policy, .. }) =
            &self.request
        else {
            return false;
        };
        let lacks = matches!(level, Level::Session(token) if token.position.index > high_water);
        let enough = wait_policy::AT_ONE_NODE.0 / 2;
        lacks && wait_policy.time.is_zero() && now.since(self.sent_at).min(self.deadline.since(now)) >= enough
    }

    fn session(&self) -> Option<((PartitionId, SessionId), Sequence)> {
        match &self.request {
            Request::Write(Write::Append { partition, session: Some(s), .. }) => {
                Some(((*partition, s.session), s.sequence))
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
    /// The reply, or the error.
    pub result: Result<Reply, Error>,
}

/// A client without a thread. The caller drives it together with a back-end of `tidelog-io`.
///
/// # Examples
/// One request, from its submission to its result:
/// ```no_run
/// use tidelog_client::ClientOptions;
/// use tidelog_client::wire::{ClientCore, ClientRequest};
/// use tidelog_io::{BackEnd, Io, IoOptions, IoClass, Wait, open_back_end};
/// use tidelog_types::PartitionId;
/// let mut io = open_back_end(BackEnd::Blocking, &IoOptions::small())?;
/// let mut client = ClientCore::new(ClientOptions::new(vec!["127.0.0.1:7101".parse()?]));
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
pub struct ClientCore {
    options: ClientOptions,
    seeds: seeds::Seeds,
    cluster: Option<u32>,
    /// The number of partitions that the bootstrap created.
    partitions: Option<NonZeroU64>,
    met: Addresses,
    /// The addresses that the client tries when it knows no leader.
    addresses: Vec<AddressId>,
    sites: BTreeMap<AddressId, AddressState>,
    nodes: BTreeMap<NodeId, AddressId>,
    routes: FixedMap<RouteKey, Route>,
    /// The number of routes at which the unused ones are dropped.
    routes_max: usize,
    /// The newest version of the partition map that came with routes, and its arrival time.
    map: (u64, Monotonic),
    redirects: u64,
    /// The time of the next route refresh without a redirect; `None` before the first answer.
    refresh_at: Option<Monotonic>,
    /// Routes on which requests wait.
    waiting: BTreeSet<RouteKey>,
    /// No route in `waiting` opens before this time.
    pump_at: Monotonic,
    links: Slab<Link>,
    by_place: BTreeMap<(AddressId, u32), SlabKey>,
    to_dial: VecDeque<SlabKey>,
    dials: BTreeMap<u64, SlabKey>,
    /// Abandoned connects that have not completed yet.
    abandoned: BTreeMap<u64, AddressId>,
    attempts: u64,
    dirty: Vec<SlabKey>,
    requests: Slab<PendingRequest>,
    /// The number of submitted requests without a result.
    in_flight: usize,
    /// The newest request of each partition and lane since the last flush. Appends may join it in a [run](runs).
    newest: FixedMap<(PartitionId, u32), SlabKey>,
    /// The most appends of a run. It follows the limit of requests in the latest hello.
    run_appends_max: usize,
    /// The internal requests in `requests`.
    questions: BTreeMap<RouteKey, SlabKey>,
    /// The number of [long polls](long_polls) in `requests`.
    long_polls: usize,
    request_bytes: usize,
    /// The sequences of each session that are in flight.
    sessions: BTreeMap<(PartitionId, SessionId), BTreeSet<Sequence>>,
    orders: u64,
    done: Vec<FinishedRequest>,
    /// An empty list for the answers of a receive.
    answers: Vec<Answer>,
    sweep_at: Option<Monotonic>,
    last_check: Monotonic,
    /// The time of the next check for silent connections.
    doubt_at: Option<Monotonic>,
}

impl ClientCore {
    /// Creates a client without connections. It connects on the first request.
    pub fn new(options: ClientOptions) -> ClientCore {
        let mut met = Addresses::default();
        ClientCore {
            seeds: seeds::Seeds::default(),
            cluster: None,
            partitions: None,
            addresses: options.addresses.iter().map(|address| met.id(address.clone())).collect(),
            met,
            sites: BTreeMap::new(),
            nodes: BTreeMap::new(),
            routes: FixedMap::default(),
            routes_max: routing::ROUTES_MIN,
            map: (0, Monotonic(0)),
            redirects: 0,
            refresh_at: None,
            waiting: BTreeSet::new(),
            pump_at: Monotonic(u64::MAX),
            links: Slab::new(),
            by_place: BTreeMap::new(),
            to_dial: VecDeque::new(),
            dials: BTreeMap::new(),
            abandoned: BTreeMap::new(),
            attempts: 0,
            dirty: Vec::new(),
            requests: Slab::new(),
            in_flight: 0,
            newest: FixedMap::default(),
            run_appends_max: 1,
            questions: BTreeMap::new(),
            long_polls: 0,
            request_bytes: 0,
            sessions: BTreeMap::new(),
            orders: 0,
            done: Vec::new(),
            answers: Vec::new(),
            sweep_at: None,
            last_check: Monotonic(0),
            doubt_at: None,
            options,
        }
    }

    /// Returns the number of submitted requests that have no result yet.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Whether a request with a payload of this size would be accepted now.
    pub fn has_room(&self, payload_bytes: usize) -> bool {
        let bytes = self.request_bytes;
        self.in_flight() - self.long_polls < self.options.in_flight_max
            && (bytes == 0 || bytes + payload_bytes <= self.options.in_flight_bytes_max)
    }

    /// The nodes of the cluster and their addresses, as far as the client has learned them.
    pub fn nodes(&self) -> BTreeMap<NodeId, Address> {
        self.nodes.iter().map(|(node, site)| (*node, self.met[*site].clone())).collect()
    }

    /// Returns the cluster's tag, or `None` until a node has reported it.
    pub fn cluster(&self) -> Option<u32> {
        self.cluster
    }

    /// Keeps to the cluster that another thread of the same client has met.
    pub(crate) fn keep_to(&mut self, cluster: u32) {
        self.cluster.get_or_insert(cluster);
    }

    /// Accepts a request. [`Self::drain`] returns its result under `tag`, exactly once.
    ///
    /// # Errors
    /// Returns the request if the in-flight limits of the options are reached.
    #[allow(clippy::result_large_err)] // the request itself, given back
    pub fn submit(&mut self, io: &mut dyn Io, asked: ClientRequest, tag: u64) -> Result<(), ClientRequest> {
        let bytes = asked.bytes();
        let is_long_poll = asked.is_long_poll();
        let has_room = if is_long_poll { self.has_room_for_long_poll() } else { self.has_room(bytes) };
        if !has_room && asked.lane != Some(URGENT_LANE) {
            return Err(asked);
        }
        let now = io.clock().now;
        let partition = asked.partition();
        let route = match (asked.target, &asked.request) {
            (Target::Leader, Request::Read(Read::Routes { around })) => RouteKey::Leader(*around),
            (Target::Leader, request) if request.partition().is_none() => {
                let why = "a status is of a node or an address, and so is a drain";
                let error = RequestError::invalid(InvalidReason::Other, why);
                self.done.push(FinishedRequest { tag, result: Err(Error::Refused(error)) });
                return Ok(());
            }
            (Target::Leader, _) => RouteKey::Leader(partition),
            (Target::Node(node), _) => {
                if let Some(error) = self.unknown(node) {
                    self.done.push(FinishedRequest { tag, result: Err(error) });
                    return Ok(());
                }
                RouteKey::Node(node)
            }
            (Target::Address(address), _) => RouteKey::Address(self.met.id(address)),
        };
        // A node closes the connection at a frame that is longer than its kind allows.
        let (size, limit) = match &asked.request {
            Request::Write(Write::Append { .. }) => (bytes, PAYLOAD_BYTES_MAX),
            other => (request_payload(other).len(), request_head(0, other).0.limits().1 as usize),
        };
        if size > limit {
            let error = RequestError::TooLarge { bytes: size as u64, limit: limit as u64 };
            self.done.push(FinishedRequest { tag, result: Err(Error::Refused(error)) });
            return Ok(());
        }
        let lanes = u64::from(self.options.connections_per_node.max(1));
        let lane = asked.lane.map_or(partition.0, u64::from) % lanes + if is_long_poll { lanes } else { 0 };
        let lane = asked.lane.filter(|lane| *lane == URGENT_LANE).unwrap_or(u32::try_from(lane).unwrap_or(0));
        let timeout = asked.timeout.unwrap_or(self.options.timeout);
        let deadline = now.after(timeout);
        self.orders += 1;
        self.in_flight += 1;
        self.request_bytes += bytes;
        let order = self.orders;
        if let Some(run) = self.run_for(&asked.request, (partition, lane), (route, timeout, deadline))
            && let Request::Write(Write::Append { batch, .. }) = asked.request
        {
            run.push(RunAppend { tag, order, record: batch.into_payload() });
            return Ok(());
        }
        let asked = PendingRequest {
            tag,
            request: asked.request,
            run: None,
            route,
            lane,
            order,
            deadline,
            place: RequestLocation::Waiting,
            timeout,
            sent_at: now,
            earlier: Vec::new(),
            question: false,
            ambiguous: false,
            once: asked.once,
            redirects: 0,
            shard: None,
            busy: None,
        };
        if let Some((session, sequence)) = asked.session() {
            self.sessions.entry(session).or_default().insert(sequence);
        }
        self.long_polls += usize::from(is_long_poll);
        self.sweep_at = Some(self.sweep_at.map_or(deadline, |at| at.min(deadline)));
        let key = self.requests.insert(asked);
        self.newest.insert((partition, lane), key);
        if self.routes.len() >= self.routes_max {
            self.drop_unused_routes(now);
        }
        let route = self.routes.entry(route).or_default();
        route.used_at = now;
        if !route.is_open(now) || !self.place(io, key, now) {
            self.wait(key);
        }
        Ok(())
    }

    /// Returns the refusal for a request to a node that is not in the cluster. Refuses nothing until the cluster's
    /// nodes are known.
    pub(super) fn unknown(&self, node: NodeId) -> Option<Error> {
        if self.nodes.is_empty() || self.nodes.contains_key(&node) {
            return None;
        }
        let known: Vec<String> = self.nodes.keys().map(ToString::to_string).collect();
        let why = format!("this cluster has no node {node}; its nodes are {}", known.join(", "));
        Some(Error::Refused(RequestError::invalid(InvalidReason::UnknownNode, why)))
    }

    /// Moves the available results to `out`.
    pub fn drain(&mut self, out: &mut Vec<FinishedRequest>) {
        out.append(&mut self.done);
    }

    // --- placing -----------------------------------------------------------------------------------------

    /// Puts a request back into its route, in the order in which requests were submitted.
    fn wait(&mut self, key: SlabKey) {
        if let Some(asked) = self.requests.get_mut(key) {
            asked.place = RequestLocation::Waiting;
            let route = self.routes.entry(asked.route).or_default();
            route.waiting.insert(asked.order, key);
            self.pump_at = self.pump_at.min(route.opens_at());
            self.waiting.insert(asked.route);
        }
    }

    /// Queues a request on a connection. Returns `false` if the route has to wait.
    fn place(&mut self, io: &mut dyn Io, key: SlabKey, now: Monotonic) -> bool {
        let Some((route, lane, shard)) =
            self.requests.get_mut(key).map(|a| (a.route, a.lane, a.shard.take()))
        else {
            return true;
        };
        let shard = shard.filter(|shard| !self.sites.get(shard).is_some_and(AddressState::is_silent));
        let Some(address) = shard.or_else(|| self.choose(io, route, now)) else { return false };
        let link = self.link(io, address, lane, now);
        if let (Some(found), Some(asked)) = (self.links.get_mut(link), self.requests.get_mut(key)) {
            found.queue.push_back(key);
            asked.place = RequestLocation::Queued(link);
            if matches!(asked.request, Request::Write(Write::Append { .. } | Write::Command { .. })) {
                self.routes.entry(route).or_default().newest_append = Some(key);
            }
            if found.state != LinkState::Up && matches!(route, RouteKey::Leader(_)) {
                let deadline = asked.deadline;
                self.watch(link, deadline, now);
            }
        }
        self.mark(link);
        true
    }

    /// Returns the address to try for a route, or `None` if the route has to wait.
    fn choose(&mut self, io: &mut dyn Io, key: RouteKey, now: Monotonic) -> Option<AddressId> {
        let back_off = self.options.back_off;
        let route = self.routes.entry(key).or_default();
        let (sites, known) = (&self.sites, self.addresses.len());
        let dial_at = |a: &AddressId| sites.get(a).map_or(Monotonic(0), |s| s.dial_at(now, back_off, known));
        let trusted = |a: &AddressId| sites.get(a).is_none_or(|s| !s.doubted);
        if let Some(leader) = route.leader
            && sites.get(&leader).is_none_or(|s| !s.doubted && s.dial_at(now, back_off, known) <= now)
        {
            return Some(leader);
        }
        let named = match key {
            RouteKey::Leader(_) => None,
            RouteKey::Address(address) => Some(address),
            RouteKey::Node(node) => self.nodes.get(&node).copied(),
        };
        let mut candidates: Vec<AddressId> = match named {
            Some(address) => vec![address],
            None => route.candidates(&self.addresses).collect(),
        };
        if let (RouteKey::Node(_), None) = (key, named) {
            // The hello of any node names all nodes; then the request is sent or refused. The client connects
            // to several nodes side by side, because the first one may hang.
            route.hold(now, back_off, Duration::ZERO, io.random());
            let next =
                candidates.into_iter().find(|a| dial_at(a) <= now && !self.by_place.contains_key(&(*a, 0)));
            if let Some(address) = next {
                route.rotate_past(address, &self.addresses);
                self.link(io, address, 0, now);
            }
            return None;
        }
        // A node in doubt is tried only if all nodes are in doubt. Any other node can be tried after at most one
        // back-off.
        if candidates.iter().any(trusted) {
            candidates.retain(trusted);
        }
        let found = candidates.iter().copied().find(|a| dial_at(a) <= now);
        if found.is_none() {
            let soonest = candidates.iter().map(dial_at).min().unwrap_or(now);
            route.hold_until = route.hold_until.max(soonest).max(now.after(Duration::from_millis(1)));
        }
        found
    }

    /// Returns the connection of a lane to an address, and opens one if there is none.
    fn link(&mut self, io: &mut dyn Io, address: AddressId, lane: u32, now: Monotonic) -> SlabKey {
        if let Some(key) = self.by_place.get(&(address, lane)) {
            return *key;
        }
        let key = self.links.insert(Link::new(address, lane, now));
        self.by_place.insert((address, lane), key);
        self.to_dial.push_back(key);
        self.dial(io);
        key
    }

    fn dial(&mut self, io: &mut dyn Io) {
        while self.dials.len() < DIALS_MAX {
            let Some(key) = self.to_dial.pop_front() else { return };
            let Some(link) = self.links.get_mut(key).filter(|l| l.state == LinkState::Idle) else { continue };
            self.attempts += 1;
            link.state = LinkState::Dialling;
            link.since = io.clock().now;
            self.dials.insert(self.attempts, key);
            io.submit(
                io_tag(NetOp::Connect, SlabKey(self.attempts)),
                Op::Connect { address: self.met[link.address].clone() },
            );
        }
    }

    fn mark(&mut self, key: SlabKey) {
        if let Some(link) = self.links.get_mut(key)
            && !std::mem::replace(&mut link.dirty, true)
        {
            self.dirty.push(key);
        }
    }

    /// Places the requests of routes that need not wait any longer.
    fn pump(&mut self, io: &mut dyn Io) {
        let now = io.clock().now;
        if now < self.pump_at {
            return;
        }
        for key in self.waiting.clone() {
            self.keep_gathering(key, now);
            while let Some(route) = self.routes.get_mut(&key) {
                if route.opens_at() > now {
                    break;
                }
                let Some((order, request)) = route.waiting.pop_first() else {
                    self.waiting.remove(&key);
                    break;
                };
                if !self.place(io, request, now) {
                    if let Some(route) = self.routes.get_mut(&key) {
                        route.waiting.insert(order, request);
                    }
                    break;
                }
            }
        }
        let held = self.waiting.iter().filter_map(|key| self.routes.get(key));
        self.pump_at = held.map(Route::opens_at).min().unwrap_or(Monotonic(u64::MAX));
    }

    /// Sends queued requests, all of one connection in one send.
    pub fn flush(&mut self, io: &mut dyn Io) {
        self.newest.clear();
        self.compare_seeds(io);
        self.pump(io);
        let now = io.clock().now;
        let mut unbootstrapped = Vec::new();
        for at in 0..self.dirty.len() {
            let key = self.dirty[at];
            let Some(link) = self.links.get_mut(key) else { continue };
            link.dirty = false;
            if !link.is_ready() || link.is_bootstrapped && !self.seeds.agree() {
                continue; // it is marked again when it becomes ready
            }
            let gather = &mut link.gather;
            let cancels = link.cancelled.len().min(long_polls::CANCELS_AT_ONCE);
            for number in link.cancelled.drain(..cancels) {
                gather.frame(FrameKind::Cancel, [RequestNumber::new(number, 1).0, 0, 0, 0, 0], &[]);
            }
            let mut soonest = Monotonic(u64::MAX);
            if link.in_flight == 0 {
                link.asked_since = now;
                link.watched = None;
            }
            while gather.bytes() < SEND_BYTES_MAX
                && gather.pieces() < SEND_PIECES_MAX
                && link.in_flight < link.in_flight_max
            {
                let Some(request) = link.queue.pop_front() else { break };
                let Some(asked) =
                    self.requests.get_mut(request).filter(|a| a.place == RequestLocation::Queued(key))
                else {
                    continue; // the request has timed out
                };
                if !link.is_bootstrapped && asked.request.partition().is_some() {
                    unbootstrapped.push((key, request));
                    continue;
                }
                let requests = asked.requests();
                if link.in_flight > 0 && link.in_flight + requests > link.in_flight_max {
                    link.queue.push_front(request);
                    break;
                }
                let sent = match &asked.run {
                    Some(run) => Some(run.request()),
                    None => wait_policy::fitted(&asked.request, asked.route, asked.deadline.since(now)),
                };
                asked.place = RequestLocation::Sent(key);
                asked.sent_at = now;
                link.in_flight += requests;
                if matches!(asked.route, RouteKey::Leader(_)) {
                    soonest = soonest.min(asked.deadline);
                }
                let sent = sent.as_ref().unwrap_or(&asked.request);
                let (kind, fields) = request_head(RequestNumber::new(request, requests).0, sent);
                let meta = request_meta(sent);
                match sent {
                    Request::Write(Write::Append { batch, .. }) => {
                        gather.frame_copying(kind, fields, meta.as_slice().as_flattened(), batch.payload());
                    }
                    request => gather.frame_copying(kind, fields, &[], &request_payload(request)),
                }
            }
            let frames = gather.finish();
            if let Some(pipe) = &mut link.pipe {
                pipe.send(io, frames);
            }
            if soonest < Monotonic(u64::MAX) {
                self.watch(key, soonest, now);
            }
        }
        self.dirty.clear();
        for (link, request) in unbootstrapped {
            self.repeat_hello(io, link, request);
        }
    }
}
