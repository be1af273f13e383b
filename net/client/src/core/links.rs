//! Connections: their completions, their frames, their time-outs.

use super::{CHECK, ClientCore, SWEEP};
use crate::link::LinkState;
use crate::route::{AddressId, RouteKey};
use bytes::Bytes;
use core::time::Duration;
use std::num::NonZeroU64;
use tidelog_connection::{Inbound, NetOp, Pipe, SlabKey, close_stray, of_tag};
use tidelog_io::{Completion, Io, IoError, Output};
use tidelog_protocol::RUN_APPENDS_MAX;
use tidelog_protocol::frame::{self, Answer, FrameHeader, FrameKind, Refusal, ServerHello, WireError};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Monotonic, NodeId};

/// Smallest and largest receive buffer.
const BUFFER: (usize, usize) = (PAGE_BYTES, 256 << 10);

impl ClientCore {
    /// Takes a completion of class `Net` from the client's back-end.
    pub fn complete(&mut self, io: &mut dyn Io, completion: Completion) {
        let Some((op, key)) = of_tag(completion.tag) else { return };
        match op {
            NetOp::Recv => self.received(io, key, completion),
            NetOp::Send => self.sent(io, key, completion),
            NetOp::Connect => self.connected(io, key.0, completion.result),
            NetOp::Close => {
                if let Some(pipe) = self.links.get_mut(key).and_then(|l| l.pipe.as_mut()) {
                    pipe.closed();
                }
            }
            NetOp::Accept | NetOp::Forget => {}
        }
        if self.links.get(key).and_then(|l| l.pipe.as_ref()).is_some_and(Pipe::is_gone) {
            self.links.remove(key);
        }
    }

    fn connected(&mut self, io: &mut dyn Io, attempt: u64, result: Result<Output, IoError>) {
        let key = self.dials.remove(&attempt);
        self.abandoned_ended(attempt, result.is_ok());
        let link = key.and_then(|k| self.links.get_mut(k)).filter(|l| l.state == LinkState::Dialling);
        match (result, link, key) {
            (Ok(Output::Connected { conn, .. }), Some(link), Some(key)) => {
                let inbound = Inbound::new(io.buffers(), BUFFER.0, BUFFER.1);
                let mut pipe = Pipe::new(conn, key, inbound, io.clock().now);
                self.options.tls.iter().for_each(|tls| pipe.set_layer(io, tls.dialled()));
                let mut hello = Vec::new();
                frame::put_client_hello(&mut hello, &self.options.cluster);
                pipe.send(io, [Bytes::from(hello)].into());
                pipe.receive(io);
                link.pipe = Some(pipe);
                link.state = LinkState::Greeting;
                link.since = io.clock().now;
            }
            (Ok(Output::Connected { conn, .. }), _, _) => close_stray(io, conn),
            (Err(error), Some(_), Some(key)) => self.lost(io, key, &error.message),
            _ => {}
        }
        self.dial(io);
    }

    fn sent(&mut self, io: &mut dyn Io, key: SlabKey, completion: Completion) {
        let Some(pipe) = self.links.get_mut(key).and_then(|l| l.pipe.as_mut()) else { return };
        match pipe.sent(io, completion) {
            Ok(_) => self.mark(key),
            Err(error) => self.lost(io, key, &error.message),
        }
    }

    fn received(&mut self, io: &mut dyn Io, key: SlabKey, completion: Completion) {
        let Some(pipe) = self.links.get_mut(key).and_then(|l| l.pipe.as_mut()) else { return };
        match pipe.received(io, completion) {
            Ok(0) => self.lost(io, key, "the node closed the connection"),
            Ok(_) => {
                if let Some((address, LinkState::Up)) = self.links.get(key).map(|l| (l.address, l.state)) {
                    self.heard(address);
                }
                if let Err(error) = self.read(io, key) {
                    self.lost(io, key, &error);
                }
            }
            Err(error) => self.lost(io, key, &error.message),
        }
    }

    /// Handles the complete frames of a connection, then receives more. Answers before an invalid frame are kept.
    fn read(&mut self, io: &mut dyn Io, key: SlabKey) -> Result<(), String> {
        let mut answers = std::mem::take(&mut self.answers);
        let outcome = self.frames(key, &mut answers);
        if outcome.is_ok()
            && let Some(pipe) = self.links.get_mut(key).and_then(|l| l.pipe.as_mut())
        {
            pipe.receive(io);
        }
        for answer in answers.drain(..) {
            self.answered(io, key, answer);
        }
        self.answers = answers;
        self.mark(key);
        outcome
    }

    fn frames(&mut self, key: SlabKey, answers: &mut Vec<Answer>) -> Result<(), String> {
        let text = |error: WireError| error.to_string();
        while let Some(link) = self.links.get_mut(key) {
            let state = link.state;
            let Some(inbound) = link.pipe.as_mut().map(|p| &mut p.inbound) else { break };
            let Some(header) = inbound.frame().map_err(text)? else { break };
            match (state, header.kind) {
                (_, FrameKind::Keepalive) => {}
                (_, FrameKind::Refused) => {
                    let refusal = Refusal::decode(&header, inbound.meta()).map_err(text)?;
                    link.is_denied = refusal.code == Some(frame::RefusalCode::Denied);
                    return Err(refusal.reason);
                }
                (LinkState::Greeting, FrameKind::ServerHello) => {
                    let hello = ServerHello::decode(&header, inbound.meta()).map_err(text)?;
                    self.on_hello(key, &hello)?;
                }
                (LinkState::Up, kind) => answers_of(kind, inbound, &header, answers).map_err(text)?,
                (_, kind) => return Err(text(WireError::Unexpected(kind))),
            }
            if let Some(pipe) = self.links.get_mut(key).and_then(|l| l.pipe.as_mut()) {
                pipe.inbound.advance();
            }
        }
        Ok(())
    }

    /// Notes that the cluster has named `node` for an address. The given addresses may lead to any node.
    pub(super) fn expect(&mut self, address: AddressId, node: NodeId) {
        if self.options.tls.is_some() && !self.given().contains(&address) {
            self.sites.entry(address).or_default().named = Some(node);
        }
    }

    fn on_hello(&mut self, key: SlabKey, hello: &ServerHello) -> Result<(), String> {
        if let Some(link) = self.links.get(key)
            && let Some(proven) = link.pipe.as_ref().and_then(Pipe::proven)
            && let named = self.sites.get(&link.address).and_then(|site| site.named)
            && let Some(node) =
                named.into_iter().chain([hello.node]).find(|node| proven.node() != Some(*node))
        {
            return Err(format!("has the certificate of {}, and should be node {node}", proven.principal));
        }
        // The first cluster may be found at an address named by a seed that is not bootstrapped yet.
        let address = self.links.get(key).map(|link| link.address);
        if let Some(address) = address.filter(|at| self.seeds.are_unknown() || self.given().contains(at)) {
            self.seeds.on_seed_hello(&self.met[address], hello);
        }
        if let (Some(ours), Some(theirs)) = (self.cluster, hello.cluster)
            && ours != theirs
        {
            return Err(format!("node {} belongs to another cluster than the nodes met before", hello.node));
        }
        self.cluster = self.cluster.or(hello.cluster);
        self.partitions =
            self.partitions.or(NonZeroU64::new(hello.partitions).filter(|_| hello.cluster.is_some()));
        let Some(link) = self.links.get_mut(key) else { return Ok(()) };
        link.state = LinkState::Up;
        link.is_bootstrapped = hello.cluster.is_some();
        // A node does not read from a connection at its limit, so long polls leave room for their cancellations.
        let spare = u32::from(link.lane >= self.options.connections_per_node.max(1));
        link.in_flight_max =
            usize::try_from(hello.in_flight_max.saturating_sub(spare)).unwrap_or(usize::MAX).max(1);
        // A run waits until all of it fits, so it must not need the places of slow requests.
        self.run_appends_max = link.in_flight_max.div_ceil(8).min(RUN_APPENDS_MAX);
        let address = link.address;
        self.sites.entry(address).or_default().denies = false;
        // The reconnect back-off keeps growing for a node without a cluster.
        if hello.cluster.is_some() {
            self.sites.entry(address).or_default().note_success();
        }
        self.note(address, format!("answers as node {}", hello.node));
        self.heard(address);
        // The address of a node is that of its shard 0.
        if hello.shard == 0 {
            self.nodes.insert(hello.node, address);
        }
        for (node, at) in &hello.nodes {
            let Ok(at) = at.parse() else { continue };
            let at = self.met.resolve_wildcard(at, address);
            self.learn_node(*node, at);
        }
        self.mark(key);
        self.refuse_unknown();
        // Requests that waited for the address of a node can go on.
        for node in self.nodes.keys() {
            if let Some(route) = self.routes.get_mut(&RouteKey::Node(*node)) {
                (route.hold_until, self.pump_at) = (Monotonic(0), Monotonic(0));
            }
        }
        Ok(())
    }

    /// Handles a request that was held back because the node had no cluster at its hello. The node may have joined
    /// another cluster since, which only the hello of a new connection can show.
    pub(super) fn repeat_hello(&mut self, io: &mut dyn Io, link: SlabKey, request: SlabKey) {
        const WHY: &str = "the cluster is not bootstrapped yet, or the node waits to join it: all nodes in [cluster] nodes must run and be connected at the same time";
        let (Some(found), Some(asked)) = (self.links.get(link), self.requests.get(request)) else { return };
        if found.in_flight == 0 {
            return self.lost(io, link, WHY);
        }
        let (address, route) = (found.address, self.routes.entry(asked.route).or_default());
        route.note_miss(address, &self.addresses);
        route.hold(io.clock().now, self.options.back_off, Duration::ZERO, io.random());
        self.note(address, WHY);
        self.wait(request);
    }

    /// Refuses requests to nodes that the cluster does not have.
    fn refuse_unknown(&mut self) {
        let named = |key: &SlabKey| match self.requests.get(*key)?.route {
            RouteKey::Node(node) => self.unknown(node),
            _ => None,
        };
        let refused: Vec<_> =
            self.requests.keys().into_iter().filter_map(|key| Some((key, named(&key)?))).collect();
        for (key, error) in refused {
            self.finish(key, Err(error));
        }
    }

    /// Returns the time at which [`Self::tick`] must be called next, or `None` if no timer is pending.
    pub fn deadline(&self) -> Option<Monotonic> {
        let held = (!self.waiting.is_empty()).then_some(self.pump_at);
        let check = (!self.links.is_empty()).then(|| self.last_check.after(CHECK));
        [self.sweep_at, held, check, self.doubt_at, self.seeds.deadline()].into_iter().flatten().min()
    }

    /// Handles all timers that are due.
    pub fn tick(&mut self, io: &mut dyn Io) {
        let now = io.clock().now;
        if self.sweep_at.is_some_and(|at| at <= now) {
            let late: Vec<SlabKey> =
                self.requests.iter().filter(|(_, a)| a.deadline <= now).map(|(k, _)| k).collect();
            for key in late {
                self.suspect_after_timeout(key, io);
                self.time_out(key, now);
            }
            let soonest = self.requests.iter().map(|(_, a)| a.deadline).min();
            self.sweep_at = soonest.map(|at| at.max(now.after(SWEEP)));
        }
        if now >= self.last_check.after(CHECK) {
            self.check(io, now);
        }
        self.compare_seeds(io);
        self.detect_silent_nodes(now);
        self.pump(io);
    }

    fn check(&mut self, io: &mut dyn Io, now: Monotonic) {
        let slept = now.since(self.last_check) > CHECK * 4;
        self.last_check = now;
        for key in self.links.keys() {
            let Some(link) = self.links.get_mut(key) else { continue };
            if slept {
                link.since = now;
                link.pipe.iter_mut().for_each(|p| p.reset_timeouts(now));
            }
            let (in_flight, since) = (link.in_flight, now.since(link.since));
            let heard = |p: &Pipe| now.since(p.last_received.max(link.asked_since));
            let silent = link.pipe.as_ref().map_or(Duration::ZERO, heard);
            let timeout = self.options.link_timeout;
            match link.state {
                LinkState::Idle | LinkState::Dialling if since >= timeout => {
                    let why = format!("did not accept the connection within {} ms", since.as_millis());
                    self.lost(io, key, &why);
                }
                LinkState::Greeting if since >= timeout => {
                    let after = since.as_millis();
                    let why = format!("accepted the connection, and did not greet within {after} ms");
                    self.lost(io, key, &why);
                }
                LinkState::Up if in_flight > 0 && silent >= timeout => {
                    let why = format!("took requests and has said nothing for {} ms", silent.as_millis());
                    self.lost(io, key, &why);
                }
                LinkState::Up => {
                    if let Some(pipe) = &mut link.pipe
                        && !pipe.is_sending()
                        && now.since(pipe.last_sent) >= self.options.keepalive
                    {
                        let mut keepalive = Vec::new();
                        frame::put_frame(&mut keepalive, FrameKind::Keepalive, [0; 5], &[]);
                        pipe.send(io, [Bytes::from(keepalive)].into());
                    }
                }
                _ => {}
            }
        }
    }
}

/// Appends the answers in the current frame to `out`.
fn answers_of(
    kind: FrameKind,
    inbound: &mut Inbound,
    header: &FrameHeader,
    out: &mut Vec<Answer>,
) -> Result<(), WireError> {
    match kind {
        FrameKind::Answers => {
            for answer in frame::answers(inbound.meta()) {
                out.push(answer?);
            }
        }
        FrameKind::Records => {
            let payload = inbound.payload();
            out.push(frame::decode_records(header, inbound.meta(), payload)?);
        }
        FrameKind::StatusAnswer => out.push(frame::decode_status(header, inbound.meta())?),
        other => return Err(WireError::Unexpected(other)),
    }
    Ok(())
}
