//! The server for clients of Tidelog's own protocol: it turns their frames into requests, and sends the answers.
//!
//! - **Guarantees.** The number of clients and their memory are bounded, for each client and in total. A client that
//!   waits for memory is not read from, and clients resume in the order in which they began to wait. A client that
//!   sends invalid frames loses its connection and nothing else.
//! - **Not known here.** Peers, partitions, and the meaning of requests. The [`AccessGate`] judges their rights.

mod budget;
mod connection;
mod tally;

use crate::access::{AccessGate, Caller};
use crate::connections::{CLIENT_BUFFER, Connections, NetContext, Outgoing};
use crate::options::Limits;
use crate::wire::{self, ClientCall, FrameHeader, FrameKind, RefusalCode, ServerHello, WireError};
use budget::{Budget, ClientMemory, Share, cost};
use bytes::Bytes;
use connection::ClientConnection;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tally::ClientCounters;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::bootstrap::Hello;
use tidelog::internal::transport::{ClientRef, QueueLevel, TransportEvent};
use tidelog_connection::{KeyMap, Pipe, SlabKey};
use tidelog_metadata::Outcome;
use tidelog_protocol::{Operation, Reply, Request, RequestError, Response, SessionScope, Write};
use tidelog_types::{Address, Monotonic};

/// The owner of the clients' connections.
#[derive(Debug)]
pub(crate) struct ClientServer {
    limits: Limits,
    /// The port on which this shard listens.
    port: u16,
    clients: KeyMap<ClientState>,
    budget: Budget,
    /// Clients whose reads wait for memory. They take turns, one read each.
    waiting_reads: VecDeque<SlabKey>,
    /// Clients whose other requests wait for memory, in the order in which they began to wait.
    waiting_others: VecDeque<SlabKey>,
    /// Clients whose large request is arriving, oldest first. The first one may always proceed.
    uploads: BTreeMap<u64, SlabKey>,
    uploads_begun: u64,
    pub(crate) tally: ClientCounters,
    pub(crate) gate: AccessGate,
    /// Clients that are over their rate of bytes, by the end of their pause.
    paused: BTreeSet<(Monotonic, SlabKey)>,
}

/// A client's requests, and its place in the competition for memory.
#[derive(Debug)]
struct ClientState {
    requests: ClientConnection,
    caller: Caller,
    hold: PauseReason,
    /// Whether the client is in `waiting_reads`.
    reads_wait: bool,
    /// The bytes that the client is charged in the budget.
    charged: ClientMemory,
    /// The client's key in `uploads`, while a large request is arriving.
    upload: Option<u64>,
}

/// The reason why the node does not read from a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PauseReason {
    No,
    /// The connection has reached its own in-flight limit.
    Own,
    /// There is no memory for its next request, which needs this many bytes. Reads are put aside instead.
    Waits(usize),
    /// There is no memory for a larger buffer for the request that is arriving.
    Upload,
    /// The client is over its rate of bytes, until this time.
    Paused(Monotonic),
}

impl ClientState {
    /// Counts the client's bytes in the total of all clients.
    #[inline(always)]
    fn charge(&mut self, budget: &mut Budget, pipe: &Pipe) {
        let buffer = pipe.inbound.holds();
        let upload = if buffer > CLIENT_BUFFER.1 { buffer } else { 0 };
        let now = ClientMemory { upload, ..self.requests.held() };
        budget.change(std::mem::replace(&mut self.charged, now), now);
    }

    /// Whether a read has to wait: for the client's earlier reads, for its own memory, or for that of all clients.
    fn read_waits(&self, budget: &Budget, bytes: usize) -> bool {
        self.requests.first_deferred_bytes().is_some()
            || !budget.admits_for_connection(self.charged.reads, bytes)
            || !budget.takes(Share::Reads, bytes)
    }
}

impl ClientServer {
    pub(crate) fn new(limits: Limits, gate: AccessGate) -> ClientServer {
        ClientServer {
            budget: Budget::new(limits.client_bytes_max),
            limits,
            port: 0,
            clients: KeyMap::default(),
            waiting_reads: VecDeque::new(),
            waiting_others: VecDeque::new(),
            uploads: BTreeMap::new(),
            uploads_begun: 0,
            tally: ClientCounters::default(),
            gate,
            paused: BTreeSet::new(),
        }
    }

    pub(crate) fn set_port(&mut self, port: u16) {
        self.port = port;
    }

    /// Bytes of the requests and answers of all clients.
    pub(crate) fn bytes(&self) -> usize {
        self.budget.bytes()
    }

    /// The fill levels of the connections and of the memory.
    pub(crate) fn queues(&self) -> [QueueLevel; 2] {
        [
            QueueLevel::new("client_connections", self.clients.len(), self.limits.client_connections_max),
            QueueLevel::new("client_bytes", self.budget.bytes(), self.limits.client_bytes_max),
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
            Err((code, why)) => {
                cx.connections.audit(key, &why);
                cx.connections.refuse(cx.io, key, code, &why);
                return;
            }
        };
        if self.clients.len() >= self.limits.client_connections_max && !self.evict_idle(cx) {
            self.gate.leave(&caller);
            let reason = format!(
                "node {} has reached its limit of {} client connections, and none of them is idle",
                own.node,
                self.clients.len()
            );
            cx.connections.refuse(cx.io, key, RefusalCode::TooMany, &reason);
            return;
        }
        let mut answer = Vec::new();
        self.server_hello(own, book).put(&mut answer);
        let Some(connection) = cx.connections.get_mut(key) else { return };
        connection.become_client();
        // This is the first send of the connection.
        connection.pipe.send(cx.io, [Bytes::from(answer)].into());
        let requests = ClientConnection::new(cx.io.clock().now);
        // A new connection does not end a pause.
        let pause = self.gate.charge(&caller, 0, cx.io.clock().now);
        let client = ClientState {
            requests,
            caller,
            hold: PauseReason::No,
            reads_wait: false,
            charged: ClientMemory::default(),
            upload: None,
        };
        self.clients.insert(key, client);
        match pause {
            Some(until) => self.pause(key, until),
            None => self.read(cx, key),
        }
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

    /// Closes the client that has been idle longest, to make room for a new one. Returns `false` if no client is idle.
    fn evict_idle(&mut self, cx: &mut NetContext<'_>) -> bool {
        let now = cx.io.clock().now;
        let idle = self.clients.iter().filter_map(|(key, client)| {
            let is_quiet =
                cx.connections.get(key)?.pipe.partial_since().is_none() && client.hold == PauseReason::No;
            client.requests.idle_since().filter(|_| is_quiet).map(|since| (since, key))
        });
        let Some((since, key)) = idle.min().filter(|(since, _)| now.since(*since) >= self.limits.idle_min)
        else {
            return false;
        };
        let seconds = now.since(since).as_secs();
        let reason =
            format!("closed for a new connection, because it was idle for the longest time ({seconds} s)");
        cx.connections.refuse(cx.io, key, RefusalCode::TooMany, &reason);
        self.remove(cx, key);
        true
    }

    /// Ends a client's connection at once.
    pub(crate) fn close(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        cx.connections.close(cx.io, key);
        self.remove(cx, key);
    }

    /// Releases the memory of a client whose connection has ended, and tells the shard.
    fn remove(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let Some(client) = self.clients.remove(key) else { return };
        self.budget.change(client.charged, ClientMemory::default());
        self.gate.leave(&client.caller);
        if let PauseReason::Paused(until) = client.hold {
            self.paused.remove(&(until, key));
        }
        if let Some(upload) = client.upload {
            self.uploads.remove(&upload);
        }
        cx.events.push(TransportEvent::ClientGone { connection: key.0 });
    }

    // --- rights and quotas -------------------------------------------------------------------------------

    fn pause(&mut self, key: SlabKey, until: Monotonic) {
        if let Some(client) = self.clients.get_mut(key) {
            client.hold = PauseReason::Paused(until);
            self.paused.insert((until, key));
        }
    }

    /// Applies changed rights to the open connections, and resumes the clients whose pause is over.
    pub(crate) fn enforce(&mut self, cx: &mut NetContext<'_>) {
        let mut until = cx.io.clock().now;
        if self.gate.has_news() {
            until = Monotonic(u64::MAX);
            self.gate.begin_review();
            for key in self.clients.keys() {
                if let Some(Err(why)) =
                    self.clients.get_mut(key).map(|client| self.gate.review(&mut client.caller))
                {
                    cx.connections.deny(cx.io, key, &why);
                    self.remove(cx, key);
                }
            }
        }
        for (_, key) in Vec::from_iter(self.paused.extract_if(..=(until, SlabKey(u64::MAX)), |_| true)) {
            self.clients.get_mut(key).into_iter().for_each(|client| client.hold = PauseReason::No);
            self.read(cx, key);
        }
    }

    /// Whether there is a [deadline](Self::deadline).
    pub(crate) fn has_deadline(&self) -> bool {
        self.gate.has_news() || !self.paused.is_empty()
    }

    /// The time at which [`Self::enforce`] has work.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        if self.gate.has_news() { Some(Monotonic(0)) } else { self.paused.first().map(|(until, _)| *until) }
    }

    // --- requests ----------------------------------------------------------------------------------------

    /// Takes the complete frames of a client as far as the limits allow, then receives more.
    pub(crate) fn read(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        if let Err(error) = self.take_frames(cx, key) {
            cx.connections.refuse_invalid(cx.io, key, "client", &error);
            self.remove(cx, key);
        }
    }

    fn take_frames(&mut self, cx: &mut NetContext<'_>, key: SlabKey) -> Result<(), WireError> {
        let now = cx.io.clock().now;
        // No request is judged by outdated rights.
        let mut pause = self.gate.has_news().then_some(now);
        while let (Some(client), Some(connection)) = (self.clients.get_mut(key), cx.connections.get_mut(key))
        {
            if let Some(until) = pause {
                self.pause(key, until);
                break;
            }
            let pipe = &mut connection.pipe;
            if client.requests.in_flight() >= self.limits.requests_in_flight_max
                || client.requests.in_flight_bytes() >= self.limits.request_bytes_in_flight_max
            {
                client.hold = PauseReason::Own;
                client.charge(&mut self.budget, pipe);
                break;
            }
            let Some(header) = pipe.inbound.frame()? else {
                self.receive(cx, key);
                break;
            };
            // The next large request of this client takes its turn behind those of the others.
            if let Some(upload) = client.upload.take() {
                self.uploads.remove(&upload);
            }
            client.charge(&mut self.budget, pipe);
            // A run waits until all its appends fit.
            let (in_flight, requests) = (client.requests.in_flight(), wire::requests_in(&header));
            if in_flight > 0 && in_flight + requests > self.limits.requests_in_flight_max {
                client.hold = PauseReason::Own;
                break;
            }
            let waits = match cost(&header) {
                (Share::Reads, bytes) => client.read_waits(&self.budget, bytes),
                (Share::Others, bytes) if !self.budget.takes(Share::Others, bytes) => {
                    client.hold = PauseReason::Waits(bytes);
                    self.waiting_others.push_back(key);
                    break;
                }
                _ => false,
            };
            pause = self.gate.charge(&client.caller, header.frame_bytes(), now);
            if header.kind == FrameKind::Keepalive {
                pipe.inbound.advance();
                continue;
            }
            if header.kind == FrameKind::Cancel {
                let [number, 0, 0, 0, 0] = header.fields else {
                    return Err(WireError::Field("unused fields of a cancel"));
                };
                pipe.inbound.advance();
                let read =
                    client.requests.cancel(number).map(|request| ClientRef { connection: key.0, request });
                cx.events.extend(read.map(|client| TransportEvent::Cancelled { client }));
                continue;
            }
            if !is_request(header.kind) {
                return Err(WireError::Unexpected(header.kind));
            }
            let mut call = take_request(&header, pipe)?;
            self.tally.asked(header.kind, requests);
            if let Some(run) = call.request.as_run() {
                pause = self.gate.charge_run(&client.caller, run, now);
            }
            if let Err(error) = self.gate.pass(&mut client.caller, &mut call.request) {
                let request = client.requests.ask(&call, now);
                self.respond(cx.connections, ClientRef { connection: key.0, request }, Err(error));
                continue;
            }
            // The read is put aside and the connection goes on, so that later appends do not wait for the read.
            if waits {
                client.requests.defer_read(call, now);
                self.queue_reader(cx, key);
                continue;
            }
            let request = client.requests.ask(&call, now);
            if let Request::Write(Write::Operate {
                partition,
                operation: Operation::CloseSession { key: name, .. },
            }) = call.request
            {
                client.requests.close_session(partition, name);
            } else if let Request::Write(Write::OpenSession { partition, key: name, .. }) = call.request {
                let (max, within) = (self.limits.sessions_per_connection_max, self.limits.session_expiry);
                if let Err(retry_after) = client.requests.may_open(partition, name, now, max, within) {
                    let (scope, limit) = (SessionScope::Connection, max as u64);
                    let full = RequestError::SessionsFull { scope, limit, retry_after };
                    self.tally.refused(&full, 1);
                    client.requests.answer(request, Err(full), 0);
                    cx.connections.mark(key);
                    continue;
                }
            }
            cx.events.push(TransportEvent::Request {
                client: ClientRef { connection: key.0, request },
                request: call.request,
            });
        }
        Ok(())
    }

    /// Receives more, unless that takes a larger buffer and there is no memory for it.
    fn receive(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let (Some(client), Some(connection)) = (self.clients.get_mut(key), cx.connections.get_mut(key))
        else {
            return;
        };
        connection.pipe.note_partial(cx.io.clock().now);
        client.hold = PauseReason::No;
        let wants = connection.pipe.inbound.lends();
        if wants <= CLIENT_BUFFER.1 {
            if let Some(upload) = client.upload.take() {
                self.uploads.remove(&upload);
            }
        } else {
            let number = *client.upload.get_or_insert_with(|| {
                self.uploads_begun += 1;
                self.uploads.insert(self.uploads_begun, key);
                self.uploads_begun
            });
            let first = self.uploads.first_key_value().is_some_and(|(first, _)| *first == number);
            if !first && !self.budget.takes_upload(client.charged.upload, wants) {
                client.hold = PauseReason::Upload;
                return;
            }
        }
        connection.pipe.receive(cx.io);
        client.charge(&mut self.budget, &connection.pipe);
    }

    // --- answers -----------------------------------------------------------------------------------------

    /// Queues an answer, unless its client is gone.
    pub(crate) fn respond(&mut self, connections: &mut Connections, to: ClientRef, mut response: Response) {
        let key = SlabKey(to.connection);
        if connections.tls.is_some() {
            self.note_denial(connections, to, &mut response);
        }
        if let (Some(client), Some(connection)) = (self.clients.get_mut(key), connections.get(key)) {
            let requests = client.requests.answered_by(to.request);
            let is_append = matches!(
                response.as_ref().inspect_err(|error| self.tally.refused(error, requests)),
                Ok(Reply::Appended { .. })
            );
            let arrived = client.requests.answer(to.request, response, self.budget.room());
            if is_append {
                self.tally.appended(arrived, requests);
            }
            client.charge(&mut self.budget, &connection.pipe);
            connections.mark(key);
        }
    }

    /// Audits an answer that is a denial. That of the consistent core becomes an error like the others.
    #[inline(never)]
    fn note_denial(&self, connections: &mut Connections, to: ClientRef, response: &mut Response) {
        let key = SlabKey(to.connection);
        if let Ok(Reply::Appended { result: Some(result), .. }) = response
            && self.clients.get(key).is_some_and(|client| client.requests.is_command(to.request))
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
        // A rate counts the bytes from the end of their send on.
        let is_awaited = client.hold != PauseReason::No
            || client.requests.has_answers()
            || client.requests.first_deferred_bytes().is_some()
            || client.caller.has_rate();
        Outgoing { frames, is_quiet: !is_awaited }
    }

    /// Releases the answers of a completed send, and resumes the client if it waited for that.
    pub(crate) fn sent(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let Some(client) = self.clients.get_mut(key) else { return };
        let bytes = client.requests.sent();
        let pause = self.gate.charge(&client.caller, bytes, cx.io.clock().now);
        if client.requests.has_answers() {
            cx.connections.mark(key);
        }
        let resumes = client.hold == PauseReason::Own;
        if resumes {
            client.hold = PauseReason::No;
        }
        self.queue_reader(cx, key);
        match pause {
            _ if !resumes => {}
            Some(until) => self.pause(key, until),
            None => self.read(cx, key),
        }
    }

    // --- waits for memory --------------------------------------------------------------------------------

    /// Queues a client for the memory that its first waiting read needs. If the client's own share is used up, its
    /// next sent answer queues it.
    fn queue_reader(&mut self, cx: &NetContext<'_>, key: SlabKey) {
        let (Some(client), Some(connection)) = (self.clients.get_mut(key), cx.connections.get(key)) else {
            return;
        };
        client.charge(&mut self.budget, &connection.pipe);
        let able = client
            .requests
            .first_deferred_bytes()
            .is_some_and(|bytes| self.budget.admits_for_connection(client.charged.reads, bytes));
        if able && !std::mem::replace(&mut client.reads_wait, true) {
            self.waiting_reads.push_back(key);
        }
    }

    /// Whether [`Self::resume_waiting`] may have work.
    pub(crate) fn has_waiting(&self) -> bool {
        !(self.waiting_others.is_empty() && self.waiting_reads.is_empty() && self.uploads.is_empty())
    }

    /// Resumes the clients that wait for memory, longest-waiting first.
    pub(crate) fn resume_waiting(&mut self, cx: &mut NetContext<'_>) {
        while let Some(key) = self.waiting_others.front().copied() {
            if let Some(client) = self.clients.get_mut(key)
                && let PauseReason::Waits(bytes) = client.hold
            {
                if !self.budget.takes(Share::Others, bytes) {
                    break;
                }
                client.hold = PauseReason::No;
                self.waiting_others.pop_front();
                self.read(cx, key);
            } else {
                self.waiting_others.pop_front();
            }
        }
        while let Some(key) = self.waiting_reads.front().copied() {
            if let Some(client) = self.clients.get_mut(key) {
                if client
                    .requests
                    .first_deferred_bytes()
                    .is_some_and(|bytes| !self.budget.takes(Share::Reads, bytes))
                {
                    break;
                }
                if let Some((request, read)) = client.requests.take_deferred_read() {
                    let from = ClientRef { connection: key.0, request };
                    cx.events.push(TransportEvent::Request { client: from, request: read });
                }
                client.reads_wait = false;
            }
            self.waiting_reads.pop_front();
            self.queue_reader(cx, key);
        }
        if self.uploads.is_empty() {
            return;
        }
        for key in self.uploads.values().copied().filter(|key| self.upload_waits(*key)).collect::<Vec<_>>() {
            self.receive(cx, key);
            if self.upload_waits(key) {
                break;
            }
        }
    }

    fn upload_waits(&self, key: SlabKey) -> bool {
        self.clients.get(key).is_some_and(|client| client.hold == PauseReason::Upload)
    }

    /// Whether clients wait for memory.
    fn has_memory_pressure(&self) -> bool {
        let first = |waiting: &VecDeque<SlabKey>| waiting.front().and_then(|key| self.clients.get(*key));
        first(&self.waiting_reads).is_some_and(|client| client.reads_wait)
            || first(&self.waiting_others).is_some_and(|client| client.hold != PauseReason::No)
    }

    // --- time-outs ---------------------------------------------------------------------------------------

    /// Returns the reason if a client's connection has to end. Otherwise sends a keepalive if one is due.
    pub(crate) fn check_timeouts(
        &self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        now: Monotonic,
    ) -> Option<&'static str> {
        let ClientState { requests, hold, .. } = self.clients.get(key)?;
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
        if unsent >= limits.pressed_send_timeout && pipe.is_sending() && self.has_memory_pressure() {
            return Some("the client does not read its answers, and the memory is needed for other clients");
        }
        // A client that waits for memory gets a keepalive too. The write also shows whether it is still there.
        if unsent >= limits.client_keepalive
            && (requests.unanswered() > 0 || *hold != PauseReason::No)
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

fn is_request(kind: FrameKind) -> bool {
    matches!(
        kind,
        FrameKind::AppendRequest
            | FrameKind::AppendIf
            | FrameKind::AppendRun
            | FrameKind::OpenSession
            | FrameKind::Command
            | FrameKind::Read
            | FrameKind::Operate
            | FrameKind::Export
            | FrameKind::Import
            | FrameKind::Status
            | FrameKind::Admin
            | FrameKind::Routes
            | FrameKind::Query
    )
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
            assert_eq!(requests(&mut rig).iter().map(|from| from.connection).collect::<Vec<_>>(), [key.0]);
            server.close(&mut rig.cx(), key);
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
