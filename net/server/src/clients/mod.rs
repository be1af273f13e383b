//! The server for clients of Tidelog's own protocol: it turns their frames into requests, and sends the answers.
//!
//! - **Guarantees.** No request reaches the shard before its [account](Accounts) has admitted it, and it counts there until
//!   its answer has left, or until the shard has answered it in vain. A client that waits for its account is not read from.
//!   A client that sends invalid frames loses its connection and nothing else.
//! - **Not known here.** Peers, partitions, and the meaning of requests. The [`AccessGate`] judges their rights.

mod connection;
mod lines;
mod pending;
mod tally;

use crate::access::{AccessGate, Caller};
use crate::accounts::{AccountId, Accounts, Limit, Pool, PoolUsage, Throttle};
use crate::connections::{CLIENT_BUFFER, Connections, NetContext, Outgoing};
use crate::options::Limits;
use crate::wire::{
    self, APPENDED_BYTES, ClientCall, FrameHeader, FrameKind, HEADER_BYTES, RefusalCode, ServerHello,
    WireError,
};
use bytes::Bytes;
use connection::ClientConnection;
use core::time::Duration;
use lines::{Line, Lines, Waiter};
use pending::{Cancelled, PendingRequest};
use std::collections::BTreeMap;
use tally::ClientCounters;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::bootstrap::Hello;
use tidelog::internal::transport::{ClientRef, QueueLevel, TransportEvent, Work};
use tidelog_connection::{KeyMap, Pipe, SlabKey};
use tidelog_metadata::{Outcome, Quota};
use tidelog_protocol::frame::padded;
use tidelog_protocol::{
    BusyReason, Cost, Operation, Place, Reply, Request, RequestError, Response, STATUS_CHARGE, SessionScope,
    UnavailableReason, Write,
};
use tidelog_types::{Address, At, Monotonic};

/// The cost of a keepalive or a cancellation.
const CONTROL: Cost = Cost { place: Place::Wait, bytes: 0, is_urgent: true, ..Cost::call(2) };
/// The cost of a request that the server itself refuses.
const REFUSAL: Cost = Cost::call(10);
/// The work of one evaluation of a read or a query, without the bytes of its answer.
const EVALUATION_NS: u64 = 5000;
/// The answers of one connection may take this part of the memory.
const ANSWERS_PART: usize = 32;
/// The unsent bytes of a connection that the kernel takes. Its account cannot count those.
const UNSENT_BYTES_MAX: u32 = 128 << 10;
const NO_PLACE: RequestError =
    RequestError::Busy { retry_after: Duration::from_millis(200), reason: BusyReason::Waits };

/// The owner of the clients' connections.
#[derive(Debug)]
pub(crate) struct ClientServer {
    limits: Limits,
    /// The port on which this shard listens.
    port: u16,
    clients: KeyMap<ClientState>,
    pub(crate) accounts: Accounts,
    lines: Lines,
    /// The requests of closed connections that the shard still has.
    orphans: BTreeMap<ClientRef, (AccountId, PendingRequest)>,
    /// Clients whose large request is arriving, oldest first. The first one may always proceed.
    uploads: BTreeMap<u64, (AccountId, SlabKey)>,
    uploads_begun: u64,
    pub(crate) tally: ClientCounters,
    pub(crate) gate: AccessGate,
}

/// A client's requests, and its standing in its account.
#[derive(Debug)]
struct ClientState {
    requests: ClientConnection,
    caller: Caller,
    account: AccountId,
    hold: PauseReason,
    /// The time that it has stood in lines of requests, and the moment up to which that is counted.
    throttled: (Duration, Monotonic),
    /// The request that waits for the account.
    next: Option<Box<JudgedCall>>,
    /// Whether the client is in a line of [`Waiter::Read`].
    reads_wait: bool,
    /// The holdings that the account knows of.
    charged: PoolUsage,
    /// The client's key in `uploads`, from the first bytes of a large request to its admission.
    upload: Option<u64>,
}

/// A request that has passed the gate.
#[derive(Debug)]
struct JudgedCall {
    call: ClientCall,
    frame_bytes: usize,
    cost: Cost,
    refusal: Option<RequestError>,
}

/// The reason why the node does not read from a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PauseReason {
    No,
    /// The connection has reached its own in-flight limit.
    Own,
    /// It stands in a line.
    Account,
    /// There is no memory for a larger buffer for the request that is arriving.
    Upload,
}

impl ClientState {
    /// Brings the account up to date with the client's holdings.
    #[inline(always)]
    fn charge(&mut self, accounts: &mut Accounts) {
        accounts.change(self.account, &self.charged, &self.requests.pending.held);
        self.charged = self.requests.pending.held;
    }

    /// Takes the request that waits for the account, and counts its wait so far.
    fn take_next(&mut self, now: Monotonic) -> Option<Box<JudgedCall>> {
        self.throttled = (self.throttled.0 + now.since(self.throttled.1), now);
        self.next.take()
    }

    /// Ends an upload. The client's next one takes its turn behind those of the others.
    #[inline]
    fn end_upload(&mut self, uploads: &mut BTreeMap<u64, (AccountId, SlabKey)>) {
        if let Some(upload) = self.upload.take() {
            uploads.remove(&upload);
            self.requests.pending.held[Pool::Uploads] = 0;
        }
    }

    /// Whether a read is aside for which the connection itself has room. If it has none, its next sent answer makes some.
    fn can_resume(&self, limits: &Limits) -> bool {
        let held = self.requests.pending.held[Pool::Answers];
        let first = self.requests.pending.first_aside();
        first.is_some_and(|read| {
            held == 0 || held + read.answer_bytes <= limits.client_bytes_max / ANSWERS_PART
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
            lines: Lines::default(),
            orphans: BTreeMap::new(),
            uploads: BTreeMap::new(),
            uploads_begun: 0,
            tally: ClientCounters::default(),
            gate,
        }
    }

    pub(crate) fn set_port(&mut self, port: u16) {
        self.port = port;
    }

    /// Bytes of the requests and answers of all clients.
    pub(crate) fn bytes(&self) -> usize {
        self.accounts.total().bytes()
    }

    /// The fill levels of the connections and of the memory.
    pub(crate) fn queues(&self) -> [QueueLevel; 2] {
        [
            QueueLevel::new("client_connections", self.clients.len(), self.limits.client_connections_max),
            QueueLevel::new("client_bytes", self.bytes(), self.limits.client_bytes_max),
        ]
    }

    // --- arrival and departure ---------------------------------------------------------------------------

    /// Takes over a connection whose client expects the cluster `expects`, and greets or refuses the client.
    #[cold]
    #[inline(never)]
    pub(crate) fn adopt(
        &mut self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        expects: &str,
        own: &Hello,
        book: &AddressBook,
    ) {
        if !expects.is_empty() && expects != own.cluster_name {
            let reason = format!("this is cluster {:?}, not {expects:?}", own.cluster_name);
            cx.connections.refuse(cx.io, key, RefusalCode::ClusterName, &reason);
            return;
        }
        let Some(connection) = cx.connections.get(key) else { return };
        let caller = match self.gate.enter(connection.pipe.proven().cloned(), connection.remote()) {
            Ok(caller) => caller,
            Err(why) => {
                cx.connections.deny(cx.io, key, &why);
                return;
            }
        };
        let account = self.accounts.connect(caller.name(), self.gate.terms(&caller));
        let mut refusal =
            self.accounts.exceeded_connections(account).map(|limit| Quota::Connections.reached(limit));
        refusal.iter().for_each(|why| cx.connections.audit(key, why));
        if refusal.is_none()
            && self.clients.len() >= self.limits.client_connections_max
            && !self.displace(cx, account)
        {
            refusal = Some(format!(
                "node {} has reached its limit of {} client connections (limits.client_connections), and none of them is idle or beyond its client's share",
                own.node,
                self.clients.len()
            ));
        }
        if let Some(why) = refusal {
            self.accounts.note(account, Limit::Connections);
            self.accounts.disconnect(account);
            cx.connections.refuse(cx.io, key, RefusalCode::TooMany, &why);
            return;
        }
        let mut answer = Vec::new();
        self.server_hello(own, book).put(&mut answer);
        let Some(connection) = cx.connections.get_mut(key) else { return };
        connection.become_client();
        if account != AccountId::OPEN {
            connection.pipe.limit_unsent(cx.io, UNSENT_BYTES_MAX);
        }
        // This is the first send of the connection.
        connection.pipe.send(cx.io, [Bytes::from(answer)].into());
        let requests = ClientConnection::new(cx.io.clock().now);
        let client = ClientState {
            requests,
            caller,
            account,
            hold: PauseReason::No,
            throttled: (Duration::ZERO, Monotonic(0)),
            next: None,
            reads_wait: false,
            charged: PoolUsage::default(),
            upload: None,
        };
        self.clients.insert(key, client);
        self.read(cx, key);
    }

    fn server_hello(&self, own: &Hello, book: &AddressBook) -> ServerHello {
        // A node that listens on any free port names its own address once it has stated one.
        let text = |address: &Address| match address.port() {
            0 => (own.shard == 0).then(|| address.with_port(self.port).to_string()),
            _ => Some(address.to_string()),
        };
        ServerHello {
            node: own.node,
            cluster: own.bootstrapped.as_ref().map(|f| f.cluster.tag()),
            partitions: self.gate.map().map_or(0, |map| map.first_partitions()),
            shard: own.shard,
            shard_count: own.shard_count,
            in_flight_max: u32::try_from(self.limits.requests_in_flight_max).unwrap_or(u32::MAX),
            // Clients do not need the name before bootstrap, and with it a stranger could pose as an initial member.
            cluster_name: own.bootstrapped.as_ref().map_or_else(String::new, |_| own.cluster_name.clone()),
            nodes: book.iter().filter_map(|(node, address)| Some((node, text(address)?))).collect(),
        }
    }

    /// Closes a connection to make room for one of `account`. Returns `false` if none has to give way.
    fn displace(&mut self, cx: &mut NetContext<'_>, account: AccountId) -> bool {
        let now = cx.io.clock().now;
        let candidates = self.clients.iter().filter_map(|(key, client)| {
            let is_quiet =
                cx.connections.get(key)?.pipe.partial_since().is_none() && client.hold == PauseReason::No;
            let idle = client
                .requests
                .idle_since()
                .filter(|since| is_quiet && now.since(*since) >= self.limits.idle_min);
            Some((
                (self.accounts.may_displace(account, client.account, idle.is_some())?, idle, key),
                client.account,
            ))
        });
        let Some(((_, idle, key), loser)) = candidates.min_by(|a, b| a.0.cmp(&b.0)) else { return false };
        let why = match idle {
            Some(since) => format!("closed for a new connection, because it was idle for the longest time ({} s)", now.since(since).as_secs()),
            None => "closed for a new connection, because this client has more than its share of limits.client_connections".into(),
        };
        self.accounts.note(loser, Limit::Connections);
        cx.connections.refuse(cx.io, key, RefusalCode::TooMany, &why);
        self.remove(cx, key);
        true
    }

    /// Ends a client's connection at once.
    pub(crate) fn close(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        cx.connections.close(cx.io, key);
        self.remove(cx, key);
    }

    /// Forgets a client whose connection has ended, and tells the shard. Its account keeps the requests that the shard has.
    fn remove(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let Some(mut client) = self.clients.remove(key) else { return };
        let mut kept = PoolUsage::default();
        for (request, asked) in client.requests.pending.at_shard() {
            kept.change(&PoolUsage::default(), &asked.held());
            self.orphans.insert(ClientRef { connection: key.0, request }, (client.account, asked));
        }
        self.accounts.change(client.account, &client.charged, &kept);
        self.accounts.disconnect(client.account);
        self.lines.leave(key);
        client.end_upload(&mut self.uploads);
        cx.events.push(TransportEvent::ClientGone { connection: key.0 });
    }

    /// Applies changed rights and quotas to the open connections.
    fn review(&mut self, cx: &mut NetContext<'_>) {
        for key in self.clients.keys() {
            let Some(client) = self.clients.get_mut(key) else { continue };
            let denial = self.gate.review(&mut client.caller).err();
            self.accounts.set_terms(client.account, self.gate.terms(&client.caller));
            let excess = self.accounts.exceeded_connections(client.account);
            if let Some(why) = denial.or(excess.map(|limit| Quota::Connections.reached(limit))) {
                cx.connections.deny(cx.io, key, &why);
                self.remove(cx, key);
            }
        }
    }

    // --- requests ----------------------------------------------------------------------------------------

    /// Takes the complete frames of a client as far as the limits allow, then receives more.
    pub(crate) fn read(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        self.accounts.now = cx.io.clock().now;
        // No request is judged by outdated rights.
        if self.gate.has_news() {
            self.resume_waiting(cx);
        }
        if let Err(error) = self.take_frames(cx, key) {
            cx.connections.refuse_invalid(cx.io, key, "client", &error);
            self.remove(cx, key);
        }
    }

    fn take_frames(&mut self, cx: &mut NetContext<'_>, key: SlabKey) -> Result<(), WireError> {
        while let (Some(client), Some(connection)) = (self.clients.get_mut(key), cx.connections.get_mut(key))
        {
            let (pipe, in_flight) = (&mut connection.pipe, client.requests.in_flight());
            if in_flight >= self.limits.requests_in_flight_max
                || client.requests.in_flight_bytes() >= self.limits.request_bytes_in_flight_max
            {
                client.hold = PauseReason::Own;
                break;
            }
            let Some(header) = pipe.inbound.frame()? else {
                self.receive(cx, key);
                break;
            };
            // A run waits until all its appends fit.
            let requests = wire::requests_in(&header);
            if in_flight > 0 && in_flight + requests > self.limits.requests_in_flight_max {
                client.hold = PauseReason::Own;
                break;
            }
            if matches!(header.kind, FrameKind::Keepalive | FrameKind::Cancel) {
                pipe.inbound.advance();
                match self.take_control(cx, key, &header)? {
                    true => continue,
                    false => break,
                }
            }
            let mut call = take_request(&header, pipe)?;
            self.tally.asked(header.kind, requests);
            // This is the short way of an append that needs no right and does not wait.
            if client.account == AccountId::OPEN
                && let Request::Write(Write::Append { .. }) = call.request
                && let cost = call.request.profile().cost
                && self.accounts.admit(AccountId::OPEN, &cost, || 0).is_ok()
            {
                let request = client.requests.ask(&call, &cost, self.accounts.now);
                client.end_upload(&mut self.uploads);
                client.charge(&mut self.accounts);
                cx.events.push(TransportEvent::Request {
                    client: ClientRef { connection: key.0, request },
                    request: call.request,
                });
                continue;
            }
            let verdict = self.gate.pass(&mut client.caller, &mut call.request, &mut cx.connections.audit);
            let frame_bytes = header.frame_bytes();
            let refused = Cost { work_ns: REFUSAL.work_ns + frame_bytes as u64, ..REFUSAL };
            let cost = *verdict.as_ref().unwrap_or(&refused);
            if let Err(throttle) =
                self.admit(cx, key, JudgedCall { call, frame_bytes, cost, refusal: verdict.err() })
            {
                self.pause(
                    key,
                    if cost.place == Place::Write { Waiter::Write } else { Waiter::Call },
                    throttle,
                );
                break;
            }
        }
        Ok(())
    }

    /// Handles a keepalive or a cancellation. Returns whether the connection goes on.
    #[cold]
    fn take_control(
        &mut self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        header: &FrameHeader,
    ) -> Result<bool, WireError> {
        let Some(client) = self.clients.get_mut(key) else { return Ok(false) };
        let (account, of) = (client.account, |request| ClientRef { connection: key.0, request });
        if header.kind == FrameKind::Cancel {
            let [number, 0, 0, 0, 0] = header.fields else {
                return Err(WireError::Field("unused fields of a cancel"));
            };
            match client.requests.pending.cancel(number) {
                Some(Cancelled::AtShard(request)) => {
                    cx.events.push(TransportEvent::Cancelled { client: of(request) })
                }
                Some(Cancelled::Aside(request)) => {
                    let error = RequestError::unavailable(UnavailableReason::Late, "the read was cancelled");
                    self.respond(cx.connections, of(request), Err(error));
                }
                None => {}
            }
        }
        let admitted = self.accounts.admit(account, &CONTROL, || HEADER_BYTES);
        Ok(admitted.map_err(|throttle| self.pause(key, Waiter::Call, throttle)).is_ok())
    }

    /// Charges a request, and passes it to the shard or refuses it. A request that has to wait stays with its client.
    #[inline(never)]
    fn admit(&mut self, cx: &mut NetContext<'_>, key: SlabKey, judged: JudgedCall) -> Result<(), Throttle> {
        let Some(client) = self.clients.get_mut(key) else { return Ok(()) };
        let (account, now) = (client.account, self.accounts.now);
        // A run counts against a rate like its single appends.
        let wire_bytes = || match judged.call.request.as_run() {
            Some(run) => run
                .records()
                .map(|record| HEADER_BYTES + padded(record.len()))
                .sum::<usize>()
                .max(judged.frame_bytes),
            None => judged.frame_bytes,
        };
        if let Err(throttle) = self.accounts.admit(account, &judged.cost, wire_bytes) {
            client.next = Some(Box::new(judged));
            return Err(throttle);
        }
        let JudgedCall { call, cost, mut refusal, .. } = judged;
        match (&refusal, &call.request) {
            (Some(RequestError::Busy { .. }), _) => self.accounts.note(account, Limit::Audit),
            (Some(_), _) => {}
            _ if cost.place == Place::Wait
                && self.accounts.check(account, Pool::Waits, cost.bytes).is_err() =>
            {
                self.accounts.note(account, Limit::Places);
                refusal = Some(NO_PLACE);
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
                let (max, within) = (self.limits.sessions_per_connection_max, self.limits.session_expiry);
                let (scope, limit) = (SessionScope::Connection, max as u64);
                let full = client.requests.may_open(partition, key, now, max, within).err();
                refusal = full.map(|retry_after| RequestError::SessionsFull { scope, limit, retry_after });
            }
            _ => {}
        }
        let from = ClientRef { connection: key.0, request: client.requests.ask(&call, &cost, now) };
        client.end_upload(&mut self.uploads);
        client.charge(&mut self.accounts);
        match refusal {
            Some(error) => self.respond(cx.connections, from, Err(error)),
            None if cost.answer_bytes == 0 => {
                cx.events.push(TransportEvent::Request { client: from, request: call.request })
            }
            None => self.resume_reads(cx, key),
        }
        Ok(())
    }

    /// Receives more, unless that takes a larger buffer and there is no memory for it.
    #[inline]
    fn receive(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let (Some(client), Some(connection)) = (self.clients.get_mut(key), cx.connections.get_mut(key))
        else {
            return;
        };
        connection.pipe.note_partial(self.accounts.now);
        let (account, wants) = (client.account, connection.pipe.inbound.lends());
        let has_waited = std::mem::replace(&mut client.hold, PauseReason::No) == PauseReason::Upload;
        if wants > CLIENT_BUFFER.1 {
            client.upload.get_or_insert_with(|| {
                self.uploads_begun += 1;
                self.uploads.insert(self.uploads_begun, (account, key));
                self.uploads_begun
            });
            let (more, own) = (wants.saturating_sub(client.charged[Pool::Uploads]), Some(&(account, key)));
            // Uploads hold memory while they wait for more, so the oldest of each account need not keep to its share.
            let proceeds = more == 0
                || self.accounts.check(account, Pool::Uploads, more).is_ok()
                || self.uploads.values().next() == own
                || self.accounts.fits(account, more)
                    && self.uploads.values().find(|(of, _)| *of == account) == own;
            if !proceeds {
                client.hold = PauseReason::Upload;
                if !has_waited {
                    self.accounts.note(account, Limit::Memory);
                }
                return;
            }
            client.requests.pending.held[Pool::Uploads] = wants;
            client.charge(&mut self.accounts);
        }
        connection.pipe.receive(cx.io);
    }

    /// See [`Transport::charge`](tidelog::internal::transport::Transport::charge).
    pub(crate) fn charge(&mut self, of: ClientRef, work: Work) -> bool {
        let (key, now) = (SlabKey(of.connection), self.accounts.now);
        let Some(client) = self.clients.get_mut(key) else {
            // Nobody waits for the answer to an orphan.
            return matches!(work, Work::Hop(_)) || !self.end_orphan(of);
        };
        let (account, pending) = (client.account, &mut client.requests.pending);
        if let Work::Hop(places) = work {
            let is_allowed = self.accounts.check(account, Pool::Hops, places).is_ok();
            pending.hop(of.request, places);
            client.charge(&mut self.accounts);
            return is_allowed;
        }
        let Some((pace, read)) = self.accounts.pace(account).zip(pending.read(of.request)) else {
            return true;
        };
        let has_turn = std::mem::take(&mut read.has_turn) || read.is_repeat;
        let Some(throttle) = pace.check_begun(now).err().filter(|_| !has_turn) else {
            self.accounts.spend(account, EVALUATION_NS, 0);
            return true;
        };
        match work {
            Work::Read(from) => pending.repeat(of.request, Some(from)),
            _ => pending.put_back(of.request),
        }
        self.queue_reader(key, throttle);
        false
    }

    // --- answers -----------------------------------------------------------------------------------------

    /// Queues an answer, unless its client is gone or its account cannot afford it yet.
    pub(crate) fn respond(&mut self, connections: &mut Connections, to: ClientRef, mut response: Response) {
        let key = SlabKey(to.connection);
        if connections.tls.is_some() {
            self.note_denial(connections, to, &mut response);
        }
        let is_append = matches!(response, Ok(Reply::Appended { .. }));
        if !is_append && self.repeats(to, &response) {
            return;
        }
        let Some(client) = self.clients.get_mut(key) else {
            self.end_orphan(to);
            return;
        };
        let (account, asked) = (client.account, client.requests.pending.remove(to.request));
        match &response {
            Err(error) => self.tally.refused(error, asked.requests),
            Ok(_) if is_append => self.tally.appended(asked.arrived, asked.requests),
            Ok(_) => {}
        }
        let bytes = client.requests.answer(&asked, response, || self.accounts.room(account));
        client.charge(&mut self.accounts);
        if let Some(pace) = self.accounts.pace(account) {
            pace.end_write(asked.arrived, if asked.place == Place::Write { asked.bytes } else { 0 });
            self.accounts.spend(account, bytes as u64, bytes + (asked.requests - 1) * APPENDED_BYTES);
        }
        connections.mark(key);
    }

    /// Drops the answer to a read if the account cannot afford it, and repeats the read later. Returns whether it does.
    #[inline(never)]
    fn repeats(&mut self, to: ClientRef, response: &Response) -> bool {
        let (key, now) = (SlabKey(to.connection), self.accounts.now);
        let Some(client) = self.clients.get_mut(key) else { return false };
        let (account, Some(read)) = (client.account, client.requests.pending.read(to.request)) else {
            return false;
        };
        if read.is_repeat {
            self.accounts.pace(account).into_iter().for_each(|pace| pace.end_repeat());
            return false;
        }
        let (pool, bytes, found) = match response {
            Ok(Reply::Records(it)) => {
                let first = At::new(it.offsets.start, it.bounds.era);
                (Pool::Answers, it.records.iter().map(Bytes::len).sum(), Some(first.into()))
            }
            Ok(Reply::Status(_)) => (Pool::Answers, STATUS_CHARGE, None),
            Ok(Reply::Answer { answer }) => (Pool::Requests, answer.len(), None),
            _ => return false,
        };
        let debt = self.accounts.pace(account).map_or(Ok(()), |pace| pace.check_begun(now));
        let throttle = match bytes.saturating_sub(read.answer_bytes) {
            _ if bytes <= Cost::CALL_BYTES => None,
            // Its work is done, and its memory is reserved.
            0 => debt.err().filter(|throttle| throttle.limit == Limit::Rate),
            more => debt.and(self.accounts.check(account, pool, more)).err(),
        };
        let Some(throttle) = throttle else { return false };
        client.requests.pending.repeat(to.request, found);
        self.queue_reader(key, Throttle { until: throttle.until.or(Some(now)), ..throttle });
        true
    }

    /// Releases a request of a closed connection. Returns whether there was one.
    #[cold]
    fn end_orphan(&mut self, of: ClientRef) -> bool {
        let (request, nth) = ClientRef::parts(of.request);
        let whole = ClientRef { request, ..of };
        let Some((account, asked)) = self.orphans.get_mut(&whole) else { return false };
        let (part, is_all) = asked.split(nth);
        self.accounts.change(*account, &part.held(), &PoolUsage::default());
        if is_all {
            self.orphans.remove(&whole);
        }
        true
    }

    /// Audits an answer that is a denial. That of the consistent core becomes an error like the others.
    #[inline(never)]
    fn note_denial(&self, connections: &mut Connections, to: ClientRef, response: &mut Response) {
        let key = SlabKey(to.connection);
        if let Ok(Reply::Appended { result: Ok(result), .. }) = response
            && self
                .clients
                .get(key)
                .and_then(|it| it.requests.pending.get(to.request))
                .is_some_and(|it| it.is_command)
            && let Some(Outcome::Denied(why)) = Outcome::decode(result)
        {
            *response = Err(RequestError::Denied { why });
        }
        if let Err(RequestError::Denied { why }) = response {
            connections.audit(key, why);
        }
    }

    /// Takes the frames of a client's next send.
    pub(crate) fn take_outgoing(&mut self, key: SlabKey) -> Outgoing {
        let Some(client) = self.clients.get_mut(key) else { return Outgoing::default() };
        let frames = client.requests.take();
        let is_awaited = client.hold != PauseReason::No
            || client.requests.has_answers()
            || client.requests.pending.has_aside();
        Outgoing { frames, is_quiet: !is_awaited }
    }

    /// Releases the answers of a completed send, and resumes the client if it waited for that.
    pub(crate) fn sent(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let Some(client) = self.clients.get_mut(key) else { return };
        client.requests.sent();
        client.charge(&mut self.accounts);
        if client.requests.has_answers() {
            cx.connections.mark(key);
        }
        let resumes = client.hold == PauseReason::Own;
        if client.requests.pending.has_aside() {
            self.accounts.now = cx.io.clock().now;
            self.resume_reads(cx, key);
        }
        if resumes {
            self.read(cx, key);
        }
    }

    // --- waits for accounts ------------------------------------------------------------------------------

    /// See [`Transport::throttled_for`](tidelog::internal::transport::Transport::throttled_for).
    pub(crate) fn throttled_for(&self, key: SlabKey) -> Duration {
        self.clients.get(key).map_or(Duration::ZERO, |client| client.throttled.0)
    }

    /// Stops reading from a client until its line moves.
    #[cold]
    fn pause(&mut self, key: SlabKey, waiter: Waiter, throttle: Throttle) {
        let Some(client) = self.clients.get_mut(key) else { return };
        (client.hold, client.throttled.1) = (PauseReason::Account, self.accounts.now);
        self.accounts.note(client.account, throttle.limit);
        self.lines.join(client.account, waiter, throttle, key);
    }

    /// Lets a client's reads wait in their line.
    fn queue_reader(&mut self, key: SlabKey, throttle: Throttle) {
        let Some(client) = self.clients.get_mut(key) else { return };
        client.charge(&mut self.accounts);
        if !std::mem::replace(&mut client.reads_wait, true) {
            self.accounts.note(client.account, throttle.limit);
            self.lines.join(client.account, Waiter::Read, throttle, key);
        }
    }

    /// Passes a client's reads to the shard as far as its account allows, unless other reads of the account wait.
    #[inline(never)]
    fn resume_reads(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        while let Some(client) =
            self.clients.get(key).filter(|it| !it.reads_wait && it.can_resume(&self.limits))
        {
            let ahead = self.lines.throttle_of(client.account, Waiter::Read);
            if let Some(throttle) = ahead.or_else(|| self.resume_read(cx, key).err()) {
                self.queue_reader(key, throttle);
            }
        }
    }

    /// Passes a client's first read that is aside to the shard. Returns whether there was one with room on its connection.
    fn resume_read(&mut self, cx: &mut NetContext<'_>, key: SlabKey) -> Result<bool, Throttle> {
        let Some(client) = self.clients.get_mut(key) else { return Ok(false) };
        let Some(read) = client.requests.pending.first_aside().filter(|_| client.can_resume(&self.limits))
        else {
            client.reads_wait = false;
            return Ok(false);
        };
        let (account, now) = (client.account, self.accounts.now);
        self.accounts.check(account, Pool::Answers, read.answer_bytes)?;
        // The answer to a repeated query is small, and needs room among the requests. These may all be such queries.
        let has_answers =
            client.requests.in_flight() > client.requests.pending.len() || client.charged[Pool::Answers] > 0;
        if read.is_repeat && read.is_query() && has_answers && self.accounts.room(account) < read.answer_bytes
        {
            return Err(Limit::Memory.into());
        }
        if let Some(pace) = self.accounts.pace(account) {
            if read.is_repeat || read.is_query() {
                pace.check(now)?
            } else {
                pace.check_begun(now)?
            }
            if read.is_repeat {
                pace.begin_repeat(now)?;
            }
        }
        self.accounts.spend(account, EVALUATION_NS, 0);
        if let Some((request, read)) = client.requests.pending.resume(now) {
            cx.events.push(TransportEvent::Request {
                client: ClientRef { connection: key.0, request },
                request: read,
            });
        }
        client.charge(&mut self.accounts);
        Ok(true)
    }

    /// Whether [`Self::resume_waiting`] may have work.
    #[inline]
    pub(crate) fn has_waiting(&self) -> bool {
        self.gate.has_news() || !self.lines.is_empty() || !self.uploads.is_empty()
    }

    /// The time at which [`Self::resume_waiting`] has work, unless an answer leaves earlier.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        if self.gate.has_news() { Some(Monotonic(0)) } else { self.lines.deadline }
    }

    /// Applies changed rights, and resumes the clients whose accounts allow it.
    #[inline(never)]
    pub(crate) fn resume_waiting(&mut self, cx: &mut NetContext<'_>) {
        if self.gate.take_news() {
            self.review(cx);
        }
        let mut lines = self.lines.take();
        let moved = Vec::from_iter(lines.extract_if(.., |line| self.advance(cx, line)));
        lines.extend(moved.into_iter().filter(|line| !line.connections.is_empty()));
        self.lines.put_back(lines);
        let mut stuck = Vec::new();
        for (account, key) in Vec::from_iter(self.uploads.values().copied()) {
            if !stuck.contains(&account) && self.upload_waits(key) {
                self.receive(cx, key);
                stuck.extend(self.upload_waits(key).then_some(account));
            }
        }
    }

    /// Serves a line until its first connection has to wait. Returns whether it has moved.
    fn advance(&mut self, cx: &mut NetContext<'_>, line: &mut Line) -> bool {
        let mut has_moved = false;
        while let Some(&key) = line.connections.front() {
            let stays = match (line.waiter, self.clients.get_mut(key)) {
                (Waiter::Read, _) | (_, None) => self.resume_read(cx, key),
                (_, Some(client)) => match client.take_next(self.accounts.now) {
                    Some(judged) => self.admit(cx, key, *judged),
                    None => self.accounts.admit(line.account, &CONTROL, || HEADER_BYTES),
                }
                .map(|()| self.read(cx, key))
                .map(|()| false),
            };
            match stays {
                Ok(true) => line.connections.rotate_left(1),
                Ok(false) => _ = line.connections.pop_front(),
                Err(throttle) => {
                    line.throttle = throttle;
                    break;
                }
            }
            has_moved = true;
        }
        has_moved
    }

    fn upload_waits(&self, key: SlabKey) -> bool {
        self.clients.get(key).is_some_and(|client| client.hold == PauseReason::Upload)
    }

    // --- time-outs ---------------------------------------------------------------------------------------

    /// Returns the reason if a client's connection has to end. Otherwise sends a keepalive if one is due.
    pub(crate) fn check_timeouts(
        &self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        now: Monotonic,
    ) -> Option<&'static str> {
        let ClientState { requests, hold, account, .. } = self.clients.get(key)?;
        let (pipe, limits) = (&cx.connections.get(key)?.pipe, &self.limits);
        let (silent, unsent) = (now.since(pipe.last_received), now.since(pipe.last_sent));
        if *hold != PauseReason::No && !pipe.is_receiving() && pipe.is_abandoned(cx.io) {
            return Some("the client went away while nothing could be received from it");
        }
        let half = pipe.partial_since().is_some_and(|since| now.since(since) >= limits.frame_timeout);
        // A connection that waits for memory has this time-out as well: the clients that hold the memory may be stuck,
        // too.
        if half && (pipe.is_receiving() || *hold == PauseReason::Upload) {
            return Some("half a frame");
        }
        if silent >= limits.idle_timeout && requests.in_flight() == 0 && *hold == PauseReason::No {
            return Some("idle");
        }
        if unsent >= limits.send_timeout && pipe.is_sending() {
            return Some("the client does not read its answers");
        }
        let is_needed = || self.lines.pressed().any(|other| self.accounts.holds_as_much(*account, other));
        if unsent >= limits.pressed_send_timeout && pipe.is_sending() && is_needed() {
            return Some("the client does not read its answers, and the memory is needed for other clients");
        }
        // A client that waits for memory gets a keepalive too. The write also shows whether it is still there.
        if unsent >= limits.client_keepalive
            && (requests.pending.len() > 0 || *hold != PauseReason::No)
            && !requests.has_answers()
            && !pipe.is_sending()
        {
            cx.connections.send_keepalive(cx.io, key);
        }
        None
    }
}

/// Decodes the current frame of a pipe, and advances to the next one.
fn take_request(header: &FrameHeader, pipe: &mut Pipe) -> Result<ClientCall, WireError> {
    let payload = pipe.inbound.payload();
    let call = wire::decode_request(header, pipe.inbound.meta(), payload);
    pipe.inbound.advance();
    call
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rig::Rig;
    use tidelog_protocol::Admin;
    use tidelog_types::NodeId;

    fn connect(rig: &mut Rig, server: &mut ClientServer) -> (SlabKey, FrameKind) {
        let key = rig.open();
        let book = AddressBook::new(NodeId(1), Vec::<(NodeId, Address)>::new());
        server.adopt(&mut rig.cx(), key, "", &Hello::default(), &book);
        (key, rig.complete_send(key))
    }

    fn ask(rig: &mut Rig, server: &mut ClientServer, key: SlabKey, requests: u64) {
        let mut frames = Vec::new();
        for number in 1..=requests {
            frames.extend(wire::encode_request(number, &Request::Admin(Admin::Raise)));
        }
        rig.receive(key, &frames);
        server.read(&mut rig.cx(), key);
    }

    /// Takes the requests that the shard has got.
    fn requests(rig: &mut Rig) -> Vec<ClientRef> {
        let client =
            |event| if let TransportEvent::Request { client, .. } = event { Some(client) } else { None };
        rig.events.drain(..).filter_map(client).collect()
    }

    #[test]
    fn a_client_at_its_limit_resumes_when_an_answer_has_left() {
        let mut rig = Rig::new();
        let mut server =
            ClientServer::new(Limits { requests_in_flight_max: 2, ..Limits::default() }, Default::default());
        let (key, _) = connect(&mut rig, &mut server);
        ask(&mut rig, &mut server, key, 3);
        let taken = requests(&mut rig);
        assert_eq!(taken.len(), 2);
        server.respond(&mut rig.connections, taken[0], Err(RequestError::TokenTooOld { newest: 1 }));
        rig.connections.flush(&mut rig.io, |key, _| server.take_outgoing(key));
        assert!(
            matches!(rig.io.submitted.last(), Some((_, tidelog_io::Op::Send { .. }))),
            "its end starts a turn"
        );
        assert_eq!((rig.complete_send(key), requests(&mut rig).len()), (FrameKind::Answers, 0));
        server.sent(&mut rig.cx(), key);
        assert_eq!(requests(&mut rig).len(), 1);
    }

    #[test]
    fn the_memory_of_a_closed_client_goes_to_the_one_that_waited_longest() {
        let mut rig = Rig::new();
        let mut server =
            ClientServer::new(Limits { client_bytes_max: 1, ..Limits::default() }, Default::default());
        let keys = [(); 3].map(|()| connect(&mut rig, &mut server).0);
        for key in [keys[0], keys[2], keys[1]] {
            ask(&mut rig, &mut server, key, 1);
        }
        for key in [keys[0], keys[2], keys[1]] {
            let [from] = requests(&mut rig)[..] else { panic!("one request fits") };
            assert_eq!(from.connection, key.0);
            server.close(&mut rig.cx(), key);
            server.resume_waiting(&mut rig.cx());
            assert_eq!(requests(&mut rig), [], "the shard still has the request");
            server.respond(&mut rig.connections, from, Err(RequestError::Unknown));
            server.resume_waiting(&mut rig.cx());
        }
        assert_eq!(server.bytes(), 0);
    }

    #[test]
    fn an_answer_that_nothing_waits_for_is_sent_quietly() {
        let (mut rig, mut server) = (Rig::new(), ClientServer::new(Limits::default(), Default::default()));
        let (key, _) = connect(&mut rig, &mut server);
        ask(&mut rig, &mut server, key, 1);
        let asked = requests(&mut rig)[0];
        server.respond(&mut rig.connections, asked, Err(RequestError::Unknown));
        assert!(server.take_outgoing(key).is_quiet && !server.has_waiting());
    }

    #[test]
    fn a_new_client_replaces_only_an_idle_one() {
        let limits = Limits { client_connections_max: 2, ..Limits::default() };
        let (mut rig, mut server) = (Rig::new(), ClientServer::new(limits.clone(), Default::default()));
        let [busy, idle] = [(); 2].map(|()| connect(&mut rig, &mut server).0);
        ask(&mut rig, &mut server, busy, 1);
        assert_eq!(connect(&mut rig, &mut server).1, FrameKind::Refused);
        rig.io.clock.now = Monotonic(0).after(limits.idle_min);
        assert_eq!(connect(&mut rig, &mut server).1, FrameKind::ServerHello);
        assert!(
            matches!(rig.events.last(), Some(TransportEvent::ClientGone { connection }) if *connection == idle.0)
        );
    }
}
