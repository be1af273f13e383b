//! The server for clients of Tidelog's native protocol. It decodes their frames into requests for the shard, and sends
//! the responses.
//!
//! - **Guarantees.** No request reaches the shard before the client's resource [account](Accounts) has admitted it. The
//!   request counts against the account until its response has been sent or, if the client has disconnected, until the
//!   shard has responded. The server does not read from a client that its account throttles. A client that sends
//!   invalid frames loses its connection, and nothing else is affected.
//! - **Out of scope.** Peers, partitions, and the meaning of requests. The [`AccessGate`] checks permissions.
//!
//! An *upload* is a request that is too large for the ordinary receive buffer and is still being received. A parked
//! read waits at its connection, without blocking later requests, until the account can afford its response.

mod connection;
mod counters;
mod pending;
mod wait_queues;

use crate::access::{AccessGate, Caller};
use crate::accounts::{AccountId, Accounts, Limit, Pool, PoolUsage, Throttle};
use crate::connections::{CLIENT_BUFFER, Connections, NetContext, Outgoing};
use crate::options::Limits;
use crate::wire::{
    self, APPENDED_BYTES, DecodedRequest, FrameHeader, FrameKind, HEADER_BYTES, RejectionCode, ServerHello,
    WireError,
};
use bytes::Bytes;
use connection::ClientConnection;
use core::time::Duration;
use counters::ClientCounters;
use pending::{Cancelled, PendingRequest};
use std::collections::BTreeMap;
use tidelog_connection::{KeyMap, Pipe, SlabKey};
use tidelog_metadata::{Outcome, Quota};
use tidelog_node::internal::address_book::AddressBook;
use tidelog_node::internal::bootstrap::Hello;
use tidelog_node::internal::transport::{ClientRef, QueueLevel, TransportEvent, Work};
use tidelog_protocol::frame::padded;
use tidelog_protocol::{
    AdmissionPool, BusyReason, Cost, Operation, Reply, Request, RequestError, Response,
    STATUS_RESPONSE_BYTES, SessionScope, UnavailableReason, Write,
};
use tidelog_types::{Address, Monotonic, OffsetAndEpoch};
use wait_queues::{WaitKind, WaitQueue, WaitQueues};

/// The cost of a keepalive or a cancellation.
const CONTROL_COST: Cost = Cost { pool: AdmissionPool::Wait, bytes: 0, is_urgent: true, ..Cost::call(2) };
/// The cost of a request that the server rejects without passing it to the shard.
const REJECTION_COST: Cost = Cost::call(10);
/// The CPU time of one evaluation of a read or a query, excluding the cost of its response bytes.
const EVALUATION_NS: u64 = 5000;
/// The responses of one connection may take at most `1 / RESPONSE_SHARE_DIVISOR` of the client memory.
const RESPONSE_SHARE_DIVISOR: usize = 32;
/// The maximum unsent bytes that the kernel buffers for a connection, which the client's account cannot track.
const UNSENT_BYTES_MAX: u32 = 128 << 10;
/// An upload (a request that is still arriving) is *steady* if it has averaged at least this many bytes per second.
const UPLOAD_RATE_MIN: u64 = 16 << 10;
/// An upload is not steady while no byte of it has arrived for this long.
const UPLOAD_PAUSE_MAX: Duration = Duration::from_secs(3);
const TOO_MANY_LONG_POLLS: RequestError =
    RequestError::Busy { retry_after: Duration::from_millis(200), reason: BusyReason::Waits };

/// Owns the client connections of a shard.
#[derive(Debug)]
pub(crate) struct ClientServer {
    limits: Limits,
    /// The port on which this shard listens.
    port: u16,
    clients: KeyMap<ClientState>,
    pub(crate) accounts: Accounts,
    wait_queues: WaitQueues,
    /// The requests of closed connections that the shard has not responded to yet.
    orphans: BTreeMap<ClientRef, (AccountId, PendingRequest)>,
    /// The clients whose large request is still being received, by upload id and thus oldest first. The oldest upload
    /// may always proceed.
    uploads: BTreeMap<u64, (AccountId, SlabKey)>,
    last_upload_id: u64,
    pub(crate) counters: ClientCounters,
    pub(crate) gate: AccessGate,
}

/// A client's requests in flight, and its throttling state.
#[derive(Debug)]
struct ClientState {
    requests: ClientConnection,
    caller: Caller,
    account: AccountId,
    pause_reason: PauseReason,
    /// The total time that the client's requests have spent in wait queues.
    throttled_time: Duration,
    /// The start of the wait that is not included in `throttled_time` yet.
    throttled_since: Monotonic,
    /// The request that is waiting for the account to admit it.
    blocked_request: Option<Box<CheckedRequest>>,
    /// Whether the client is in a wait queue of kind [`WaitKind::Read`].
    is_in_read_queue: bool,
    /// The usage that has been charged to the account so far.
    charged_usage: PoolUsage,
    /// The client's key in `uploads`, from the first bytes of a large request until it is admitted.
    upload_id: Option<u64>,
}

/// A request that the access gate has checked. `rejection` is set if the gate rejected it.
#[derive(Debug)]
struct CheckedRequest {
    decoded: DecodedRequest,
    frame_bytes: usize,
    cost: Cost,
    rejection: Option<RequestError>,
}

/// The reason why the node has stopped reading from a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PauseReason {
    NotPaused,
    /// The connection has reached its own in-flight limit.
    InFlightLimit,
    /// The connection is in a wait queue, because its account is throttled.
    Throttled,
    /// There is no memory to grow the buffer for the request that is being received.
    UploadMemory,
}

impl ClientState {
    /// Brings the account up to date with the connection's current usage.
    #[inline]
    fn sync_usage(&mut self, accounts: &mut Accounts) {
        accounts.update_usage(self.account, &self.charged_usage, &self.requests.pending.usage);
        self.charged_usage = self.requests.pending.usage;
    }

    /// Takes the request that is waiting for the account, and adds its wait so far to the throttled time.
    fn take_blocked(&mut self, now: Monotonic) -> Option<Box<CheckedRequest>> {
        self.throttled_time += now.since(self.throttled_since);
        self.throttled_since = now;
        self.blocked_request.take()
    }

    /// Ends an upload. The client's next upload queues after those of the other clients.
    #[inline]
    fn end_upload(&mut self, uploads: &mut BTreeMap<u64, (AccountId, SlabKey)>) {
        if let Some(upload) = self.upload_id.take() {
            uploads.remove(&upload);
            self.requests.pending.usage[Pool::Uploads] = 0;
        }
    }

    /// Whether the first parked read fits within the connection's own share of response memory. If it does not, sending
    /// the next response will free some.
    fn can_resume(&self, limits: &Limits) -> bool {
        let response_bytes = self.requests.pending.usage[Pool::Responses];
        let first_read = self.requests.pending.first_parked();
        first_read.is_some_and(|read| {
            response_bytes == 0
                || response_bytes + read.response_bytes <= limits.client_bytes_max / RESPONSE_SHARE_DIVISOR
        })
    }
}

impl ClientServer {
    pub(crate) fn new(limits: Limits, gate: AccessGate) -> ClientServer {
        ClientServer {
            accounts: Accounts::new(limits.client_bytes_max),
            limits,
            port: 0,
            clients: KeyMap::default(),
            wait_queues: WaitQueues::default(),
            orphans: BTreeMap::new(),
            uploads: BTreeMap::new(),
            last_upload_id: 0,
            counters: ClientCounters::default(),
            gate,
        }
    }

    pub(crate) fn set_port(&mut self, port: u16) {
        self.port = port;
    }

    /// The memory held by the requests and responses of all clients, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.accounts.total_usage().bytes()
    }

    /// The fill levels of the connection table and of the client memory.
    pub(crate) fn queues(&self) -> [QueueLevel; 2] {
        [
            QueueLevel::new("client_connections", self.clients.len(), self.limits.client_connections_max),
            QueueLevel::new("client_bytes", self.bytes(), self.limits.client_bytes_max),
        ]
    }

    // --- connecting and disconnecting --------------------------------------------------------------------

    /// Takes ownership of a connection from the listener, and either sends the server hello or rejects the client. An
    /// empty `expected_cluster` accepts any cluster.
    pub(crate) fn adopt(
        &mut self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        expected_cluster: &str,
        local_hello: &Hello,
        addresses: &AddressBook,
    ) {
        if !expected_cluster.is_empty() && expected_cluster != local_hello.cluster_name {
            let reason = format!("this is cluster {:?}, not {expected_cluster:?}", local_hello.cluster_name);
            cx.connections.reject(cx.io, key, RejectionCode::ClusterName, &reason);
            return;
        }
        let Some(connection) = cx.connections.get(key) else { return };
        let caller =
            match self.gate.admit_caller(connection.pipe.peer_identity().cloned(), connection.remote()) {
                Ok(caller) => caller,
                Err(reason) => {
                    cx.connections.deny(cx.io, key, &reason);
                    return;
                }
            };
        let account = self.accounts.connect(caller.name(), self.gate.account_limits(&caller));
        let mut rejection = self
            .accounts
            .exceeded_connections(account)
            .map(|limit| Quota::Connections.exceeded_message(limit));
        rejection.iter().for_each(|reason| cx.connections.audit_rejection(key, reason));
        if rejection.is_none()
            && self.clients.len() >= self.limits.client_connections_max
            && !self.evict(cx, account)
        {
            rejection = Some(format!(
                "node {} has reached its limit of {} client connections (limits.client_connections), and none can be \
                 evicted, because none is idle or exceeds its client's share",
                local_hello.node,
                self.clients.len()
            ));
        }
        if let Some(reason) = rejection {
            self.accounts.record_throttle(account, Limit::Connections);
            self.accounts.disconnect(account);
            cx.connections.reject(cx.io, key, RejectionCode::TooManyConnections, &reason);
            return;
        }
        let mut hello_frame = Vec::new();
        self.server_hello(local_hello, addresses).put(&mut hello_frame);
        let Some(connection) = cx.connections.get_mut(key) else { return };
        connection.become_client();
        if account != AccountId::ANONYMOUS {
            connection.pipe.limit_unsent(cx.io, UNSENT_BYTES_MAX);
        }
        // The hello can be sent directly, because no other send is in flight on a new connection.
        connection.pipe.send(cx.io, [Bytes::from(hello_frame)].into());
        let requests = ClientConnection::new(cx.io.clock().now);
        let client = ClientState {
            requests,
            caller,
            account,
            pause_reason: PauseReason::NotPaused,
            throttled_time: Duration::ZERO,
            throttled_since: Monotonic(0),
            blocked_request: None,
            is_in_read_queue: false,
            charged_usage: PoolUsage::default(),
            upload_id: None,
        };
        self.clients.insert(key, client);
        self.read(cx, key);
    }

    fn server_hello(&self, local_hello: &Hello, addresses: &AddressBook) -> ServerHello {
        // A node that listens on port 0 (any free port) reports the bound port, until it has registered its own
        // address.
        let format_address = |address: &Address| match address.port() {
            0 => (local_hello.shard == 0).then(|| address.with_port(self.port).to_string()),
            _ => Some(address.to_string()),
        };
        ServerHello {
            node: local_hello.node,
            cluster: local_hello.bootstrapped.as_ref().map(|record| record.cluster.tag()),
            partitions: self.gate.map().map_or(0, |map| map.first_log_partition_count()),
            shard: local_hello.shard,
            shard_count: local_hello.shard_count,
            in_flight_max: u32::try_from(self.limits.requests_in_flight_max).unwrap_or(u32::MAX),
            // Withhold the name until the cluster is bootstrapped, because until then it would let an unknown node pose
            // as an initial member, and clients do not need it.
            cluster_name: local_hello
                .bootstrapped
                .as_ref()
                .map_or_else(String::new, |_| local_hello.cluster_name.clone()),
            nodes: addresses
                .iter()
                .filter_map(|(node, address)| Some((node, format_address(address)?)))
                .collect(),
        }
    }

    /// Evicts a connection to make room for a new connection of `account`. Returns `false` if none may be evicted.
    fn evict(&mut self, cx: &mut NetContext<'_>, account: AccountId) -> bool {
        let now = cx.io.clock().now;
        let candidates = self.clients.iter().filter_map(|(key, client)| {
            let is_inactive = cx.connections.get(key)?.pipe.partial_since().is_none()
                && client.pause_reason == PauseReason::NotPaused;
            let idle_since = client
                .requests
                .idle_since()
                .filter(|since| is_inactive && now.since(*since) >= self.limits.idle_eviction_after);
            Some((
                (
                    self.accounts.eviction_priority(account, client.account, idle_since.is_some())?,
                    idle_since,
                    key,
                ),
                client.account,
            ))
        });
        let Some(((_, idle_since, key), evicted_account)) = candidates.min_by(|a, b| a.0.cmp(&b.0)) else {
            return false;
        };
        let reason = match idle_since {
            Some(since) => format!(
                "connection closed to make room for a new one, because it was idle the longest ({} s)",
                now.since(since).as_secs()
            ),
            None => "connection closed to make room for a new one, because this client exceeds its share of \
                 limits.client_connections"
                .into(),
        };
        self.accounts.record_throttle(evicted_account, Limit::Connections);
        cx.connections.reject(cx.io, key, RejectionCode::TooManyConnections, &reason);
        self.remove(cx, key);
        true
    }

    /// Closes a client's connection immediately.
    pub(crate) fn close(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        cx.connections.close(cx.io, key);
        self.remove(cx, key);
    }

    /// Removes a client whose connection was closed, and notifies the shard. Requests that the shard still has stay
    /// charged to the account.
    fn remove(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let Some(mut client) = self.clients.remove(key) else { return };
        let mut orphan_usage = PoolUsage::default();
        for (request, pending) in client.requests.pending.at_shard() {
            orphan_usage.update(&PoolUsage::default(), &pending.usage());
            self.orphans.insert(ClientRef { connection: key.0, request }, (client.account, pending));
        }
        self.accounts.update_usage(client.account, &client.charged_usage, &orphan_usage);
        self.accounts.disconnect(client.account);
        self.wait_queues.remove_connection(key);
        client.end_upload(&mut self.uploads);
        cx.events.push(TransportEvent::ClientDisconnected { connection: key.0 });
    }

    /// Applies changed permissions and quotas to the open connections.
    fn refresh_permissions(&mut self, cx: &mut NetContext<'_>) {
        for key in self.clients.keys() {
            let Some(client) = self.clients.get_mut(key) else { continue };
            let denial = self.gate.refresh(&mut client.caller).err();
            self.accounts.set_limits(client.account, self.gate.account_limits(&client.caller));
            let exceeded_limit = self.accounts.exceeded_connections(client.account);
            if let Some(reason) =
                denial.or(exceeded_limit.map(|limit| Quota::Connections.exceeded_message(limit)))
            {
                cx.connections.deny(cx.io, key, &reason);
                self.remove(cx, key);
            }
        }
    }

    // --- requests ----------------------------------------------------------------------------------------

    /// Processes the complete frames of a client as far as the limits allow, then receives more.
    pub(crate) fn read(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        self.accounts.now = cx.io.clock().now;
        // Apply permission changes first, so that no request is checked against stale permissions.
        if self.gate.needs_refresh() {
            self.resume_waiting(cx);
        }
        if let Err(error) = self.process_frames(cx, key) {
            cx.connections.reject_invalid(cx.io, key, "client", &error);
            self.remove(cx, key);
        }
    }

    fn process_frames(&mut self, cx: &mut NetContext<'_>, key: SlabKey) -> Result<(), WireError> {
        while let (Some(client), Some(connection)) = (self.clients.get_mut(key), cx.connections.get_mut(key))
        {
            let pipe = &mut connection.pipe;
            let in_flight = client.requests.in_flight();
            if in_flight >= self.limits.requests_in_flight_max
                || client.requests.in_flight_bytes() >= self.limits.request_bytes_in_flight_max
            {
                client.pause_reason = PauseReason::InFlightLimit;
                break;
            }
            let Some(header) = pipe.inbound.frame()? else {
                self.receive(cx, key);
                break;
            };
            // A coalesced append waits until all the appends in it fit.
            let request_count = wire::request_count(&header);
            if in_flight > 0 && in_flight + request_count > self.limits.requests_in_flight_max {
                client.pause_reason = PauseReason::InFlightLimit;
                break;
            }
            if matches!(header.kind, FrameKind::Keepalive | FrameKind::Cancel) {
                pipe.inbound.advance();
                match self.process_control_frame(cx, key, &header)? {
                    true => continue,
                    false => break,
                }
            }
            let mut decoded = take_request(&header, pipe)?;
            self.counters.record_request(header.kind, request_count);
            // Fast path for an append that needs no permission check and is not throttled.
            if client.account == AccountId::ANONYMOUS
                && let Request::Write(Write::Append { .. }) = decoded.request
                && let cost = decoded.request.profile().cost
                && self.accounts.admit(AccountId::ANONYMOUS, &cost, || 0).is_ok()
            {
                let request = client.requests.add_request(&decoded, &cost, self.accounts.now);
                client.end_upload(&mut self.uploads);
                client.sync_usage(&mut self.accounts);
                cx.events.push(TransportEvent::Request {
                    client: ClientRef { connection: key.0, request },
                    request: decoded.request,
                });
                continue;
            }
            let authorization =
                self.gate.authorize(&mut client.caller, &mut decoded.request, &mut cx.connections.audit);
            let frame_bytes = header.frame_bytes();
            // A rejected request is charged too, at 1 ns per byte, so that a flood of such requests is throttled.
            let rejection_cost =
                Cost { work_ns: REJECTION_COST.work_ns + frame_bytes as u64, ..REJECTION_COST };
            let cost = *authorization.as_ref().unwrap_or(&rejection_cost);
            if let Err(throttle) = self.admit(
                cx,
                key,
                CheckedRequest { decoded, frame_bytes, cost, rejection: authorization.err() },
            ) {
                self.pause(
                    key,
                    if cost.pool == AdmissionPool::Write { WaitKind::Write } else { WaitKind::Call },
                    throttle,
                );
                break;
            }
        }
        Ok(())
    }

    /// Handles a keepalive or a cancellation. Returns whether to keep reading from the connection.
    fn process_control_frame(
        &mut self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        header: &FrameHeader,
    ) -> Result<bool, WireError> {
        let Some(client) = self.clients.get_mut(key) else { return Ok(false) };
        let account = client.account;
        let client_ref = |request| ClientRef { connection: key.0, request };
        if header.kind == FrameKind::Cancel {
            let [request_id, 0, 0, 0, 0] = header.fields else {
                return Err(WireError::Field("unused fields of a cancel request"));
            };
            match client.requests.pending.cancel(request_id) {
                Some(Cancelled::AtShard(request)) => {
                    cx.events.push(TransportEvent::Cancelled { client: client_ref(request) })
                }
                Some(Cancelled::Parked(request)) => {
                    let error =
                        RequestError::unavailable(UnavailableReason::TimedOut, "the read was cancelled");
                    self.respond(cx.connections, client_ref(request), Err(error));
                }
                None => {}
            }
        }
        let admission = self.accounts.admit(account, &CONTROL_COST, || HEADER_BYTES);
        Ok(admission.map_err(|throttle| self.pause(key, WaitKind::Call, throttle)).is_ok())
    }

    /// Charges a request to its account, and then passes it to the shard or rejects it. A throttled request is stored
    /// in `blocked_request`.
    fn admit(
        &mut self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        checked: CheckedRequest,
    ) -> Result<(), Throttle> {
        let Some(client) = self.clients.get_mut(key) else { return Ok(()) };
        let account = client.account;
        let now = self.accounts.now;
        // A coalesced append counts against the byte rate as if its appends were sent separately.
        let wire_bytes = || match checked.decoded.request.as_coalesced() {
            Some(batch) => batch
                .records()
                .map(|record| HEADER_BYTES + padded(record.len()))
                .sum::<usize>()
                .max(checked.frame_bytes),
            None => checked.frame_bytes,
        };
        if let Err(throttle) = self.accounts.admit(account, &checked.cost, wire_bytes) {
            client.blocked_request = Some(Box::new(checked));
            return Err(throttle);
        }
        let CheckedRequest { decoded, cost, mut rejection, .. } = checked;
        match (&rejection, &decoded.request) {
            // The access gate responds with `Busy` only if the client has used up its audit lines.
            (Some(RequestError::Busy { .. }), _) => self.accounts.record_throttle(account, Limit::Audit),
            (Some(_), _) => {}
            _ if cost.pool == AdmissionPool::Wait
                && self.accounts.check_pool(account, Pool::LongPolls, cost.bytes).is_err() =>
            {
                self.accounts.record_throttle(account, Limit::Slots);
                rejection = Some(TOO_MANY_LONG_POLLS);
            }
            (
                _,
                &Request::Write(Write::Operate {
                    partition,
                    operation: Operation::CloseSession { key, .. },
                    ..
                }),
            ) => {
                client.requests.close_session(partition, key);
            }
            (_, &Request::Write(Write::OpenSession { partition, key, .. })) => {
                let max = self.limits.sessions_per_connection_max;
                let expiry = self.limits.session_expiry;
                let scope = SessionScope::Connection;
                let limit = max as u64;
                let retry_after = client.requests.try_open_session(partition, key, now, max, expiry).err();
                rejection =
                    retry_after.map(|retry_after| RequestError::SessionsFull { scope, limit, retry_after });
            }
            _ => {}
        }
        let client_ref =
            ClientRef { connection: key.0, request: client.requests.add_request(&decoded, &cost, now) };
        client.end_upload(&mut self.uploads);
        client.sync_usage(&mut self.accounts);
        match rejection {
            Some(error) => self.respond(cx.connections, client_ref, Err(error)),
            None if cost.response_bytes == 0 => {
                cx.events.push(TransportEvent::Request { client: client_ref, request: decoded.request })
            }
            // A read that needs response memory starts out parked.
            None => self.resume_reads(cx, key),
        }
        Ok(())
    }

    /// Starts the next receive, unless that needs a larger buffer for which there is no memory.
    #[inline]
    fn receive(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let (Some(client), Some(connection)) = (self.clients.get_mut(key), cx.connections.get_mut(key))
        else {
            return;
        };
        connection.pipe.track_partial_frame(self.accounts.now);
        let account = client.account;
        let buffer_bytes = connection.pipe.inbound.next_buffer_bytes();
        let was_paused =
            std::mem::replace(&mut client.pause_reason, PauseReason::NotPaused) == PauseReason::UploadMemory;
        if buffer_bytes > CLIENT_BUFFER.1 {
            client.upload_id.get_or_insert_with(|| {
                self.last_upload_id += 1;
                self.uploads.insert(self.last_upload_id, (account, key));
                self.last_upload_id
            });
            let extra_bytes = buffer_bytes.saturating_sub(client.charged_usage[Pool::Uploads]);
            let this_upload = Some(&(account, key));
            // Uploads hold memory while they wait for more, so they could deadlock. The oldest upload of all therefore
            // always proceeds, and the oldest upload of each account may exceed the account's share.
            let is_within_share =
                || extra_bytes == 0 || self.accounts.check_pool(account, Pool::Uploads, extra_bytes).is_ok();
            let is_oldest = || self.uploads.values().next() == this_upload;
            let may_exceed_share = || {
                self.accounts.fits(account, extra_bytes)
                    && self.uploads.values().find(|(owner, _)| *owner == account) == this_upload
            };
            let may_proceed = is_within_share() || is_oldest() || may_exceed_share();
            if !may_proceed {
                client.pause_reason = PauseReason::UploadMemory;
                if !was_paused {
                    self.accounts.record_throttle(account, Limit::Memory);
                }
                return;
            }
            client.requests.pending.usage[Pool::Uploads] = buffer_bytes;
            client.sync_usage(&mut self.accounts);
        }
        connection.pipe.receive(cx.io);
    }

    /// Charges further work for a request, and returns whether the shard may do that work.
    /// See [`ClientTransport::charge`](tidelog_node::internal::transport::ClientTransport::charge).
    pub(crate) fn charge(&mut self, client_ref: ClientRef, work: Work) -> bool {
        let key = SlabKey(client_ref.connection);
        let now = self.accounts.now;
        let Some(client) = self.clients.get_mut(key) else {
            // The client has disconnected, so nobody is waiting for the response. Release a read and let the shard drop
            // it. Forwarding is allowed, because the shard would respond to the request even if it were denied.
            return matches!(work, Work::Forward(_)) || !self.release_orphan(client_ref);
        };
        let account = client.account;
        let pending = &mut client.requests.pending;
        if let Work::Forward(slots) = work {
            let is_allowed = self.accounts.check_pool(account, Pool::Forwards, slots).is_ok();
            pending.record_forward(client_ref.request, slots);
            client.sync_usage(&mut self.accounts);
            return is_allowed;
        }
        let Some((limiter, read)) = self.accounts.limiter(account).zip(pending.read_mut(client_ref.request))
        else {
            return true;
        };
        let is_preapproved = std::mem::take(&mut read.is_preapproved) || read.is_retry;
        let Some(throttle) = limiter.check_admitted(now).err().filter(|_| !is_preapproved) else {
            self.accounts.charge(account, EVALUATION_NS, 0);
            return true;
        };
        match work {
            Work::Read(from) => pending.park_for_retry(client_ref.request, Some(from)),
            _ => pending.park(client_ref.request),
        }
        self.queue_reader(key, throttle);
        false
    }

    // --- responses ---------------------------------------------------------------------------------------

    /// Queues a response, unless the client has disconnected, or it is a read's response that the account cannot afford
    /// yet.
    pub(crate) fn respond(&mut self, connections: &mut Connections, to: ClientRef, mut response: Response) {
        let key = SlabKey(to.connection);
        if connections.tls.is_some() {
            self.audit_denial(connections, to, &mut response);
        }
        let is_append = matches!(response, Ok(Reply::Appended { .. }));
        if !is_append && self.park_if_over_budget(to, &response) {
            return;
        }
        let Some(client) = self.clients.get_mut(key) else {
            self.release_orphan(to);
            return;
        };
        let account = client.account;
        let pending = client.requests.pending.remove(to.request);
        match &response {
            Err(error) => self.counters.record_error(error, pending.request_count),
            Ok(_) if is_append => self.counters.record_append(pending.arrived_at, pending.request_count),
            Ok(_) => {}
        }
        let bytes = client.requests.respond(&pending, response, || self.accounts.headroom(account));
        client.sync_usage(&mut self.accounts);
        if let Some(limiter) = self.accounts.limiter(account) {
            limiter.end_write(
                pending.arrived_at,
                if pending.admission_pool == AdmissionPool::Write { pending.bytes } else { 0 },
            );
            // A response costs 1 ns of CPU time per byte. For the byte rate, a coalesced append counts as if each of
            // its appends had a separate response.
            self.accounts.charge(account, bytes as u64, bytes + (pending.request_count - 1) * APPENDED_BYTES);
        }
        connections.mark_dirty(key);
    }

    /// Parks a read to be retried later if the account cannot afford its response. Returns `true` in that case, and the
    /// caller drops the response.
    fn park_if_over_budget(&mut self, to: ClientRef, response: &Response) -> bool {
        let key = SlabKey(to.connection);
        let now = self.accounts.now;
        let Some(client) = self.clients.get_mut(key) else { return false };
        let (account, Some(read)) = (client.account, client.requests.pending.read_mut(to.request)) else {
            return false;
        };
        if read.is_retry {
            self.accounts.limiter(account).into_iter().for_each(|limiter| limiter.end_retry());
            return false;
        }
        let (pool, bytes, first_record) = match response {
            Ok(Reply::Records(page)) => {
                let first_offset = OffsetAndEpoch::new(page.offsets.start, page.bounds.recovery_epoch);
                (Pool::Responses, page.records.iter().map(Bytes::len).sum(), Some(first_offset.into()))
            }
            Ok(Reply::Status(_)) => (Pool::Responses, STATUS_RESPONSE_BYTES, None),
            Ok(Reply::QueryResult { result }) => (Pool::Requests, result.len(), None),
            _ => return false,
        };
        let rate_check = self.accounts.limiter(account).map_or(Ok(()), |limiter| limiter.check_admitted(now));
        let throttle = match bytes.saturating_sub(read.response_bytes) {
            _ if bytes <= Cost::CALL_BYTES => None,
            // The CPU time is already spent and the memory is reserved, so only the byte rate can delay the response.
            0 => rate_check.err().filter(|throttle| throttle.limit == Limit::ByteRate),
            extra_bytes => rate_check.and(self.accounts.check_pool(account, pool, extra_bytes)).err(),
        };
        let Some(throttle) = throttle else { return false };
        client.requests.pending.park_for_retry(to.request, first_record);
        self.queue_reader(key, Throttle { until: throttle.until.or(Some(now)), ..throttle });
        true
    }

    /// Releases a request of a closed connection. Returns whether there was such a request.
    fn release_orphan(&mut self, client_ref: ClientRef) -> bool {
        let (request, nth) = ClientRef::parts(client_ref.request);
        let parent = ClientRef { request, ..client_ref };
        let Some((account, pending)) = self.orphans.get_mut(&parent) else { return false };
        let (part, is_complete) = pending.split(nth);
        self.accounts.update_usage(*account, &part.usage(), &PoolUsage::default());
        if is_complete {
            self.orphans.remove(&parent);
        }
        true
    }

    /// Audits a response that denies access. A denial by the consistent core arrives as a command's result, and is
    /// converted to an error like any other denial.
    fn audit_denial(&self, connections: &mut Connections, to: ClientRef, response: &mut Response) {
        let key = SlabKey(to.connection);
        if let Ok(Reply::Appended { results, .. }) = response
            && self
                .clients
                .get(key)
                .and_then(|client| client.requests.pending.get(to.request))
                .is_some_and(|pending| pending.is_command)
            && let Ok(result) = results.last()
            && let Some(Outcome::Denied(reason)) = Outcome::decode(&result)
        {
            *response = Err(RequestError::Denied { reason });
        }
        if let Err(RequestError::Denied { reason }) = response {
            connections.audit_rejection(key, reason);
        }
    }

    /// Takes the frames of a client's next send.
    pub(crate) fn take_outgoing(&mut self, key: SlabKey) -> Outgoing {
        let Some(client) = self.clients.get_mut(key) else { return Outgoing::default() };
        let frames = client.requests.take_send();
        let needs_wakeup = client.pause_reason != PauseReason::NotPaused
            || client.requests.has_responses()
            || client.requests.pending.has_parked();
        Outgoing { frames, is_quiet: !needs_wakeup }
    }

    /// Releases the responses of a completed send, and resumes the client if it was waiting for that.
    pub(crate) fn on_sent(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let Some(client) = self.clients.get_mut(key) else { return };
        client.requests.on_sent();
        client.sync_usage(&mut self.accounts);
        if client.requests.has_responses() {
            cx.connections.mark_dirty(key);
        }
        let should_resume = client.pause_reason == PauseReason::InFlightLimit;
        if client.requests.pending.has_parked() {
            self.accounts.now = cx.io.clock().now;
            self.resume_reads(cx, key);
        }
        if should_resume {
            self.read(cx, key);
        }
    }

    // --- throttling --------------------------------------------------------------------------------------

    /// See [`ClientTransport::throttled_for`](tidelog_node::internal::transport::ClientTransport::throttled_for).
    pub(crate) fn throttled_for(&self, key: SlabKey) -> Duration {
        self.clients.get(key).map_or(Duration::ZERO, |client| client.throttled_time)
    }

    /// Stops reading from a client, and puts it in a wait queue.
    fn pause(&mut self, key: SlabKey, kind: WaitKind, throttle: Throttle) {
        let Some(client) = self.clients.get_mut(key) else { return };
        (client.pause_reason, client.throttled_since) = (PauseReason::Throttled, self.accounts.now);
        self.accounts.record_throttle(client.account, throttle.limit);
        self.wait_queues.push(client.account, kind, throttle, key);
    }

    /// Puts a client in the wait queue for parked reads, unless it is already there.
    fn queue_reader(&mut self, key: SlabKey, throttle: Throttle) {
        let Some(client) = self.clients.get_mut(key) else { return };
        client.sync_usage(&mut self.accounts);
        if !std::mem::replace(&mut client.is_in_read_queue, true) {
            self.accounts.record_throttle(client.account, throttle.limit);
            self.wait_queues.push(client.account, WaitKind::Read, throttle, key);
        }
    }

    /// Passes a client's parked reads to the shard as far as its account allows, unless other reads of the account are
    /// queued ahead of them.
    fn resume_reads(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        while let Some(client) =
            self.clients.get(key).filter(|client| !client.is_in_read_queue && client.can_resume(&self.limits))
        {
            let queue_throttle = self.wait_queues.throttle_of(client.account, WaitKind::Read);
            if let Some(throttle) = queue_throttle.or_else(|| self.resume_read(cx, key).err()) {
                self.queue_reader(key, throttle);
            }
        }
    }

    /// Passes a client's first parked read to the shard. Returns `false` if there is no parked read, or its connection
    /// has no room for it.
    fn resume_read(&mut self, cx: &mut NetContext<'_>, key: SlabKey) -> Result<bool, Throttle> {
        let Some(client) = self.clients.get_mut(key) else { return Ok(false) };
        let Some(read) = client.requests.pending.first_parked().filter(|_| client.can_resume(&self.limits))
        else {
            client.is_in_read_queue = false;
            return Ok(false);
        };
        let account = client.account;
        let now = self.accounts.now;
        self.accounts.check_pool(account, Pool::Responses, read.response_bytes)?;
        // The response to a retried query is small and needs room in the request pool. That pool may be full of such
        // queries, so wait only if other responses are pending that will free memory.
        let has_responses = client.requests.in_flight() > client.requests.pending.len()
            || client.charged_usage[Pool::Responses] > 0;
        if read.is_retry
            && read.is_query()
            && has_responses
            && self.accounts.headroom(account) < read.response_bytes
        {
            return Err(Limit::Memory.into());
        }
        if let Some(limiter) = self.accounts.limiter(account) {
            if read.is_retry || read.is_query() {
                limiter.check(now)?
            } else {
                limiter.check_admitted(now)?
            }
            if read.is_retry {
                limiter.begin_retry(now)?;
            }
        }
        self.accounts.charge(account, EVALUATION_NS, 0);
        if let Some((request, read)) = client.requests.pending.resume(now) {
            cx.events.push(TransportEvent::Request {
                client: ClientRef { connection: key.0, request },
                request: read,
            });
        }
        client.sync_usage(&mut self.accounts);
        Ok(true)
    }

    /// Whether [`Self::resume_waiting`] may have work.
    #[inline]
    pub(crate) fn has_waiting(&self) -> bool {
        self.gate.needs_refresh() || !self.wait_queues.is_empty() || !self.uploads.is_empty()
    }

    /// The time at which [`Self::resume_waiting`] has work, unless a completed send frees memory earlier.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        if self.gate.needs_refresh() { Some(Monotonic(0)) } else { self.wait_queues.deadline }
    }

    /// Applies changed permissions, and resumes the clients whose accounts allow it.
    pub(crate) fn resume_waiting(&mut self, cx: &mut NetContext<'_>) {
        if self.gate.take_needs_refresh() {
            self.refresh_permissions(cx);
        }
        let mut queues = self.wait_queues.take();
        // Queues that made progress move to the back, which serves the accounts round-robin.
        let served_queues = Vec::from_iter(queues.extract_if(.., |queue| self.serve_queue(cx, queue)));
        queues.extend(served_queues.into_iter().filter(|queue| !queue.connections.is_empty()));
        self.wait_queues.put_back(queues);
        let mut blocked_accounts = Vec::new();
        for (account, key) in Vec::from_iter(self.uploads.values().copied()) {
            if !blocked_accounts.contains(&account) && self.is_upload_paused(key) {
                self.receive(cx, key);
                blocked_accounts.extend(self.is_upload_paused(key).then_some(account));
            }
        }
    }

    /// Serves a wait queue until its first connection is throttled. Returns whether it made progress.
    fn serve_queue(&mut self, cx: &mut NetContext<'_>, queue: &mut WaitQueue) -> bool {
        let mut made_progress = false;
        while let Some(&key) = queue.connections.front() {
            let stays_queued = match (queue.kind, self.clients.get_mut(key)) {
                (WaitKind::Read, _) | (_, None) => self.resume_read(cx, key),
                (_, Some(client)) => match client.take_blocked(self.accounts.now) {
                    Some(checked) => self.admit(cx, key, *checked),
                    // The connection was paused after a keepalive or a cancellation, so it has no blocked request.
                    None => self.accounts.admit(queue.account, &CONTROL_COST, || HEADER_BYTES),
                }
                .map(|()| self.read(cx, key))
                .map(|()| false),
            };
            match stays_queued {
                Ok(true) => queue.connections.rotate_left(1),
                Ok(false) => _ = queue.connections.pop_front(),
                Err(throttle) => {
                    queue.throttle = throttle;
                    break;
                }
            }
            made_progress = true;
        }
        made_progress
    }

    fn is_upload_paused(&self, key: SlabKey) -> bool {
        self.clients.get(key).is_some_and(|client| client.pause_reason == PauseReason::UploadMemory)
    }

    // --- timeouts ----------------------------------------------------------------------------------------

    /// Returns the reason if a client's connection must be closed. Otherwise sends a keepalive if one is due.
    pub(crate) fn check_timeouts(
        &self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        now: Monotonic,
    ) -> Option<&'static str> {
        let ClientState { requests, pause_reason, account, .. } = self.clients.get(key)?;
        let pipe = &cx.connections.get(key)?.pipe;
        let limits = &self.limits;
        let since_received = now.since(pipe.last_received);
        let since_sent = now.since(pipe.last_sent);
        if *pause_reason != PauseReason::NotPaused && !pipe.is_receiving() && pipe.is_peer_closed(cx.io) {
            return Some("the client disconnected while reading from it was paused");
        }
        let upload_time = pipe.partial_since().map(|since| now.since(since));
        let is_upload_steady = since_received < UPLOAD_PAUSE_MAX
            && upload_time
                .is_some_and(|time| pipe.partial_bytes() as u64 >= time.as_secs() * UPLOAD_RATE_MIN);
        // A steady upload may exceed the timeout, because on a slow link its retry would take just as long. This
        // exception ends as soon as an upload is paused.
        let is_frame_overdue = upload_time.is_some_and(|time| time >= limits.frame_timeout)
            && (!is_upload_steady || self.uploads.values().any(|(_, key)| self.is_upload_paused(*key)));
        // This timeout also applies to a connection that is waiting for memory, because the clients that hold the
        // memory may be stuck too.
        if is_frame_overdue && (pipe.is_receiving() || *pause_reason == PauseReason::UploadMemory) {
            return Some("timed out waiting for the rest of a frame");
        }
        if since_received >= limits.idle_timeout
            && requests.in_flight() == 0
            && *pause_reason == PauseReason::NotPaused
        {
            return Some("idle");
        }
        if since_sent >= limits.send_timeout && pipe.is_sending() {
            return Some("the client is not reading its responses");
        }
        let is_memory_needed = || {
            self.wait_queues
                .starved_accounts()
                .any(|other| self.accounts.uses_at_least_as_much(*account, other))
        };
        if since_sent >= limits.memory_pressure_send_timeout && pipe.is_sending() && is_memory_needed() {
            return Some(
                "the client is not reading its responses, and the memory is needed for other clients",
            );
        }
        // A client that is waiting for memory gets a keepalive too. The write also detects whether it is still
        // connected. So does a client with a steady upload, which would otherwise conclude that the node has failed.
        let is_client_waiting =
            || requests.pending.len() > 0 || *pause_reason != PauseReason::NotPaused || is_upload_steady;
        let has_output = || requests.has_responses() || pipe.is_sending();
        if since_sent >= limits.client_keepalive && is_client_waiting() && !has_output() {
            cx.connections.send_keepalive(cx.io, key);
        }
        None
    }
}

/// Decodes the current frame of a pipe, and advances to the next one.
fn take_request(header: &FrameHeader, pipe: &mut Pipe) -> Result<DecodedRequest, WireError> {
    let payload = pipe.inbound.payload();
    let decoded = wire::decode_request(header, pipe.inbound.meta(), payload);
    pipe.inbound.advance();
    decoded
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Harness;
    use tidelog_protocol::Admin;
    use tidelog_types::NodeId;

    fn connect(harness: &mut Harness, server: &mut ClientServer) -> (SlabKey, FrameKind) {
        let key = harness.open();
        let addresses = AddressBook::new(NodeId(1), Vec::<(NodeId, Address)>::new());
        server.adopt(&mut harness.cx(), key, "", &Hello::default(), &addresses);
        (key, harness.complete_send(key))
    }

    fn send_requests(harness: &mut Harness, server: &mut ClientServer, key: SlabKey, requests: u64) {
        let mut frames = Vec::new();
        for number in 1..=requests {
            frames.extend(wire::encode_request(number, &Request::Admin(Admin::RaiseFeatureLevel)));
        }
        harness.receive(key, &frames);
        server.read(&mut harness.cx(), key);
    }

    /// Drains the requests that were passed to the shard.
    fn drain_requests(harness: &mut Harness) -> Vec<ClientRef> {
        let client =
            |event| if let TransportEvent::Request { client, .. } = event { Some(client) } else { None };
        harness.events.drain(..).filter_map(client).collect()
    }

    #[test]
    fn client_at_in_flight_limit_resumes_after_response_is_sent() {
        let mut harness = Harness::new();
        let mut server =
            ClientServer::new(Limits { requests_in_flight_max: 2, ..Limits::default() }, Default::default());
        let (key, _) = connect(&mut harness, &mut server);
        send_requests(&mut harness, &mut server, key, 3);
        let admitted = drain_requests(&mut harness);
        assert_eq!(admitted.len(), 2);
        server.respond(&mut harness.connections, admitted[0], Err(RequestError::TokenTooOld { newest: 1 }));
        harness.connections.flush(&mut harness.io, |key, _, _| server.take_outgoing(key));
        assert!(
            matches!(harness.io.submitted.last(), Some((_, tidelog_io::Op::Send { .. }))),
            "the completion of the send must wake the event loop"
        );
        assert_eq!(
            (harness.complete_send(key), drain_requests(&mut harness).len()),
            (FrameKind::Responses, 0)
        );
        server.on_sent(&mut harness.cx(), key);
        assert_eq!(drain_requests(&mut harness).len(), 1);
    }

    #[test]
    fn memory_of_closed_client_goes_to_longest_waiter() {
        let mut harness = Harness::new();
        let mut server =
            ClientServer::new(Limits { client_bytes_max: 1, ..Limits::default() }, Default::default());
        // The memory limit of one byte admits only one request at a time, so the other two clients have to wait.
        let keys = [(); 3].map(|()| connect(&mut harness, &mut server).0);
        for key in [keys[0], keys[2], keys[1]] {
            send_requests(&mut harness, &mut server, key, 1);
        }
        for key in [keys[0], keys[2], keys[1]] {
            let [client_ref] = drain_requests(&mut harness)[..] else {
                panic!("expected exactly one admitted request")
            };
            assert_eq!(client_ref.connection, key.0);
            server.close(&mut harness.cx(), key);
            server.resume_waiting(&mut harness.cx());
            assert_eq!(drain_requests(&mut harness), [], "the shard still has the request");
            server.respond(&mut harness.connections, client_ref, Err(RequestError::Unknown));
            server.resume_waiting(&mut harness.cx());
        }
        assert_eq!(server.bytes(), 0);
    }

    #[test]
    fn response_is_sent_quietly_if_nothing_awaits_completion() {
        let mut harness = Harness::new();
        let mut server = ClientServer::new(Limits::default(), Default::default());
        let (key, _) = connect(&mut harness, &mut server);
        send_requests(&mut harness, &mut server, key, 1);
        let client_ref = drain_requests(&mut harness)[0];
        server.respond(&mut harness.connections, client_ref, Err(RequestError::Unknown));
        assert!(server.take_outgoing(key).is_quiet && !server.has_waiting());
    }

    #[test]
    fn new_client_evicts_only_idle_connection() {
        let limits = Limits { client_connections_max: 2, ..Limits::default() };
        let mut harness = Harness::new();
        let mut server = ClientServer::new(limits.clone(), Default::default());
        let [busy, idle] = [(); 2].map(|()| connect(&mut harness, &mut server).0);
        send_requests(&mut harness, &mut server, busy, 1);
        assert_eq!(connect(&mut harness, &mut server).1, FrameKind::Rejected);
        harness.io.clock.now = Monotonic(0).after(limits.idle_eviction_after);
        assert_eq!(connect(&mut harness, &mut server).1, FrameKind::ServerHello);
        assert!(
            matches!(harness.events.last(), Some(TransportEvent::ClientDisconnected { connection }) if *connection == idle.0)
        );
    }
}
