//! The channels of a shard to the shards of other nodes: dialling, hellos, messages and time-outs.
//!
//! - **Guarantees.** Messages flow only over a channel on which both nodes accepted each other's identity. There is one
//!   channel for each shard of another node that may hold a partition in common. Every queue is bounded, and a full
//!   queue refuses. A peer that sends invalid frames loses its connection and nothing else.
//! - **Not done here.** No message is repeated: the replicas know what to send again. Clients and the meaning of
//!   messages are not known here.

mod lanes;
mod peer;
mod searches;
mod trust;

use crate::connections::{Connection, ConnectionRole, Connections, NetContext, Outgoing};
use crate::options::{CHANNEL_TIMEOUT_HEARTBEATS, NetOptions};
use crate::wire::{self, FrameKind, NODES_MAX, PeerHello, Refusal, RefusalCode, WireError};
use core::time::Duration;
use peer::{CHECKS_MAX, Channel, Peer, PeerEndpoint};
use searches::{AGAIN, AGAIN_CONNECTED, SearchPurpose, Searches, not_found};
use std::collections::BTreeMap;
use std::iter::once_with;
use std::ops::Bound;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::bootstrap::{Hello, HelloRefused, HelloVerdict, judge, judge_joined_node};
use tidelog::internal::openings::{Contradiction, PeerOpenings};
use tidelog::internal::transport::{
    AddressUpdate, DiscoveredNode, ExpulsionReason, NotFound, PeerMessage, PeerShard, QueueLevel,
    ShardHeartbeat, TransportEvent, owner, share_partition,
};
use tidelog_connection::{Inbound, KeyMap, NetOp, ProvenIdentity, SlabKey, close_stray, io_tag};
use tidelog_io::{Io, IoError, IoErrorKind, Op, Output, Pieces};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Address, Monotonic, NodeId, PartitionId, ShardId};
use trust::Trust;

/// Most shards of other nodes that a shard knows.
const PEERS_MAX: usize = 4 * NODES_MAX;
/// Shortest time after which a second connect is tried beside one that does not end.
const CONNECT_PATIENCE_MIN: Duration = Duration::from_secs(1);
/// The most shard heartbeats that may be queued for a peer that does not read.
const SHARD_HEARTBEATS_MAX: usize = 1000;
/// Longest heartbeat interval that a peer's hello can claim.
const HEARTBEAT_MAX: Duration = Duration::from_secs(60);

/// The owner of the connections to other nodes.
pub(crate) struct PeerNetwork {
    options: NetOptions,
    /// This node's hello, from the start on.
    hello: Option<Hello>,
    book: AddressBook,
    /// The remembered openings of the peers' WALs.
    openings: PeerOpenings,
    /// The epoch of this node's WAL, and its last durable batch.
    durable: [u64; 2],
    peers: BTreeMap<PeerEndpoint, Peer>,
    /// The state of each connection that the peer network owns.
    channels: KeyMap<Channel>,
    /// The connects to peers that are in flight, by attempt number.
    dials: BTreeMap<u64, PeerEndpoint>,
    searches: Searches,
    trust: Trust,
    /// The number of the last connect, to a peer or for a search.
    attempts: u64,
    /// Events that the shard gets with the next completion or tick.
    deferred: Vec<TransportEvent>,
}

impl PeerNetwork {
    pub(crate) fn new(options: NetOptions) -> PeerNetwork {
        PeerNetwork {
            book: AddressBook::new(options.node, options.nodes.iter().cloned()),
            trust: Trust::new(options.security.tls.as_ref().and_then(|tls| tls.vouch_for)),
            options,
            hello: None,
            openings: PeerOpenings::default(),
            durable: [0; 2],
            peers: BTreeMap::new(),
            channels: KeyMap::default(),
            dials: BTreeMap::new(),
            searches: Searches::default(),
            attempts: 0,
            deferred: Vec::new(),
        }
    }

    /// Restores the stored openings of the peers, before the start.
    pub(crate) fn remember(&mut self, known: PeerOpenings) {
        self.openings = known;
    }

    /// Begins to dial, with this node's `hello`.
    pub(crate) fn start(&mut self, io: &mut dyn Io, connections: &mut Connections, hello: Hello) {
        self.hello = Some(hello);
        let book = self.book.clone();
        self.follow(io, connections, &book);
    }

    pub(crate) fn hello(&self) -> Option<&Hello> {
        self.hello.as_ref()
    }

    pub(crate) fn book(&self) -> &AddressBook {
        &self.book
    }

    /// The node of a connection for log messages, or `None` if the connection has another owner.
    pub(crate) fn node_of(&self, key: SlabKey) -> Option<NodeId> {
        self.channels.get(key).map(|channel| channel.node().or(channel.expected).unwrap_or_default())
    }

    /// The fill levels of the table of peers and of the longest send queue.
    pub(crate) fn queues(&self) -> [QueueLevel; 2] {
        let unsent = self.channels.iter().map(|(_, channel)| channel.lanes.bulk_bytes()).max();
        [
            QueueLevel::new("peer_shards", self.peers.len(), PEERS_MAX),
            QueueLevel::new("unsent_peer_bytes", unsent.unwrap_or(0), self.options.limits.peer_bytes_max),
        ]
    }

    pub(crate) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    pub(crate) fn take_deferred(&mut self, events: &mut Vec<TransportEvent>) {
        if self.has_deferred() {
            events.append(&mut self.deferred);
        }
    }

    // --- messages ----------------------------------------------------------------------------------------

    pub(crate) fn note_durable(&mut self, epoch: u64, batch: u64) {
        self.durable = [epoch, batch];
    }

    /// The shard of a node that holds a partition.
    fn holder(&self, node: NodeId, partition: PartitionId) -> PeerEndpoint {
        (node, self.book.host(node).map_or(ShardId(0), |host| owner(partition, host.shards)))
    }

    /// Queues a message. Returns `false` if the channel is down or its queue is full.
    pub(crate) fn send(&mut self, connections: &mut Connections, to: NodeId, message: PeerMessage) -> bool {
        let Some(key) = self.key_of(self.holder(to, message.partition)) else { return false };
        let Some(channel) = self.channels.get_mut(key) else { return false };
        let taken = channel.established && channel.lanes.push(message);
        if taken {
            connections.mark(key);
        }
        taken
    }

    /// Queues a shard heartbeat if the channel is up.
    pub(crate) fn send_heartbeat(
        &mut self,
        connections: &mut Connections,
        to: PeerShard,
        heartbeat: ShardHeartbeat,
    ) {
        let Some(key) = self.key_of((to.node, to.shard)) else { return };
        if let Some(channel) = self.channels.get_mut(key).filter(|channel| channel.established) {
            channel.lanes.push_shard_heartbeat(heartbeat);
            connections.mark(key);
        }
    }

    /// Bytes of bulk data about a partition that may still be queued to a node.
    pub(crate) fn room(&self, to: NodeId, partition: PartitionId) -> usize {
        let channel = self.channel_to(self.holder(to, partition));
        channel.filter(|channel| channel.established).map_or(0, |channel| channel.lanes.room())
    }

    /// The key of the connection that is kept to a peer.
    fn key_of(&self, at: PeerEndpoint) -> Option<SlabKey> {
        self.peers.get(&at)?.channel
    }

    fn channel_to(&self, at: PeerEndpoint) -> Option<&Channel> {
        self.channels.get(self.key_of(at)?)
    }

    /// Takes the frames of a connection's next send.
    pub(crate) fn take_outgoing(&mut self, key: SlabKey) -> Outgoing {
        let Some(channel) = self.channels.get_mut(key) else { return Outgoing::default() };
        // With less room, a replica may wait for the bytes that this send releases.
        let has_room = channel.lanes.room() >= APPEND_BYTES_MAX;
        let frames = channel.lanes.take(channel.established, self.durable);
        Outgoing { frames, is_quiet: has_room && channel.established && channel.lanes.is_empty() }
    }

    /// Releases the messages of a completed send.
    pub(crate) fn sent(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let Some(channel) = self.channels.get_mut(key) else { return };
        channel.lanes.sent();
        if !channel.lanes.is_empty() {
            cx.connections.mark(key);
        }
    }

    /// Takes the complete frames of a connection, then receives more.
    pub(crate) fn read(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        if let Err(error) = self.take_frames(cx, key) {
            let node = self.channels.get(key).and_then(Channel::node);
            let sender = node.map_or("peer".into(), |node| format!("node {node}"));
            let jitter = cx.connections.refuse_invalid(cx.io, key, &sender, &error);
            self.remove(cx, key, jitter);
        }
    }

    fn take_frames(&mut self, cx: &mut NetContext<'_>, key: SlabKey) -> Result<(), WireError> {
        while let (Some(channel), Some(connection)) = (self.channels.get(key), cx.connections.get_mut(key)) {
            let inbound = &mut connection.pipe.inbound;
            let Some(header) = inbound.frame()? else {
                connection.pipe.receive(cx.io);
                break;
            };
            let [epoch, batch, ..] = header.fields;
            match header.kind {
                FrameKind::Messages | FrameKind::Append | FrameKind::Fetched | FrameKind::ShardHeartbeat
                    if !channel.established =>
                {
                    // The peer considers the channel established and this node does not: a hello was lost.
                    tracing::debug!(
                        node = channel.node().map(NodeId::get),
                        "message before the channel is up; connection closed"
                    );
                    self.close(cx, key);
                    break;
                }
                kind @ (FrameKind::Messages | FrameKind::Append | FrameKind::Fetched) => {
                    if let Some(from) = channel.peer() {
                        self.openings.note_durable((from.node, from.shard), epoch, batch);
                        deliver_messages(channel, from, kind, inbound, cx.events)?;
                    }
                }
                FrameKind::ShardHeartbeat => {
                    if let Some(from) = channel.peer() {
                        self.openings.note_durable((from.node, from.shard), epoch, batch);
                        let heartbeat = wire::decode_shard_heartbeat(&header, inbound.meta())?;
                        cx.events.push(TransportEvent::ShardHeartbeat { from, heartbeat });
                    }
                }
                FrameKind::Keepalive => {}
                FrameKind::Hello => {
                    let hello = PeerHello::decode(&header, inbound.meta())?;
                    inbound.advance();
                    self.on_hello(cx, key, hello);
                    continue;
                }
                FrameKind::Refused => {
                    let refusal = Refusal::decode(&header, inbound.meta())?;
                    inbound.advance();
                    self.on_refusal(cx, key, &refusal);
                    continue;
                }
                kind => return Err(WireError::Unexpected(kind)),
            }
            inbound.advance();
        }
        Ok(())
    }

    // --- changes of this node and of the address book ----------------------------------------------------

    /// Sends a changed hello of this node on every connection.
    pub(crate) fn introduce(&mut self, io: &mut dyn Io, connections: &mut Connections, hello: Hello) {
        let Some(own) = self.hello.as_mut().filter(|own| **own != hello) else { return };
        if own.openings != hello.openings {
            self.channels.values_mut().for_each(|channel| channel.outdated = true);
        }
        *own = hello;
        self.recheck_hellos(io, connections, true);
    }

    /// Ends every connection and allows no new one, because this node is excluded.
    pub(crate) fn exclude_self(&mut self, io: &mut dyn Io, connections: &mut Connections) {
        let Some(own) = &mut self.hello else { return };
        own.excluded = true;
        let reason = HelloRefused::Excluded { node: own.node }.to_string();
        let cx = &mut NetContext { io, connections, events: &mut Vec::new() };
        for key in self.channels.keys() {
            self.end_with(cx, key, RefusalCode::Identity, &reason);
        }
        self.deferred.append(cx.events);
    }

    /// Ends the channel to a peer that violated the protocol for a partition, and tells it why.
    pub(crate) fn report_violation(
        &mut self,
        io: &mut dyn Io,
        connections: &mut Connections,
        node: NodeId,
        partition: PartitionId,
        why: &str,
    ) {
        let at = self.holder(node, partition);
        let Some(key) = self.key_of(at) else { return };
        let cx = &mut NetContext { io, connections, events: &mut Vec::new() };
        self.end_with(
            cx,
            key,
            RefusalCode::Impossible,
            &format!("a message that no correct node sends: {why}"),
        );
        let (now, random) = (cx.io.clock().now, cx.io.random());
        if let Some(peer) = self.peers.get_mut(&at) {
            peer.refused(now, random);
        }
        self.deferred.append(cx.events);
    }

    /// Applies an address book, and dials the peers that are missing.
    pub(crate) fn follow(&mut self, io: &mut dyn Io, connections: &mut Connections, book: &AddressBook) {
        // Tell the peers of new addresses and members, because they may have no other way to learn them.
        let says = self.hello.as_ref().is_some_and(|own| own.shard == 0)
            && !(self.book.iter().eq(book.iter()) && self.book.roster() == book.roster());
        self.book = book.clone();
        // The hellos on this shard's own channels may be newer than those that the node has heard.
        for (_, channel) in self.channels.iter() {
            channel.hello.iter().filter(|_| channel.present).for_each(|hello| _ = self.book.hears(hello));
        }
        let now = io.clock().now;
        let mut wanted: BTreeMap<PeerEndpoint, Vec<Address>> =
            book.peers().flat_map(|node| self.shards_of(node)).collect();
        wanted.keys().for_each(|at| _ = self.ensure_peer(io, *at));
        self.peers.retain(|at, peer| {
            peer.set_addresses(wanted.remove(at).unwrap_or_default(), now, io.random());
            !peer.is_gone()
        });
        self.recheck_hellos(io, connections, says);
        self.dial(io, now);
    }

    /// Checks every peer's last hello against the current state. If `says` is set, also sends this node's hello again.
    fn recheck_hellos(&mut self, io: &mut dyn Io, connections: &mut Connections, says: bool) {
        let now = io.clock().now;
        let cx = &mut NetContext { io, connections, events: &mut Vec::new() };
        for key in self.channels.keys() {
            let Some(own) = &self.hello else { return };
            let Some(channel) = self.channels.get_mut(key) else { continue };
            if channel.search.is_some() {
                continue; // the other end may be a stranger
            }
            if says || !channel.established {
                channel.send_hello(own, &self.book, now);
            }
            if let Some(theirs) = &channel.hello {
                let node = theirs.node;
                match check_hello(
                    own,
                    &self.book,
                    &self.openings,
                    theirs,
                    (&self.trust, cx.connections.proven(key)),
                ) {
                    Ok(_) if !channel.present => {}
                    Ok(verdict) => self.apply_verdict(cx, key, node, &verdict),
                    // This verdict makes the peer exclude itself permanently, so only a fresh hello may lead to it.
                    Err(HelloRefused::Older { .. } | HelloRefused::Outdated { .. }) => self.close(cx, key),
                    Err(refused) => {
                        let reason = refused.to_string();
                        self.refuse(cx, key, node, code_of(&refused), &reason);
                    }
                }
            }
            cx.connections.mark(key);
        }
        self.deferred.append(cx.events);
    }

    /// Adds a peer unless it is known. Returns `false` if there are too many.
    fn ensure_peer(&mut self, io: &mut dyn Io, at: PeerEndpoint) -> bool {
        if !self.peers.contains_key(&at) {
            if self.peers.len() >= PEERS_MAX {
                return false;
            }
            let node = at.0;
            let (own, heartbeat, process) = (self.options.node, self.options.heartbeat, io.random());
            self.peers.insert(at, Peer::new(own, node, heartbeat, io.clock().now, process));
        }
        true
    }

    /// The shards of a node that this one connects to, and their addresses. Shard 0 of each node connects to
    /// shard 0 of all others, and learns from its hello how many there are.
    fn shards_of(&self, node: NodeId) -> Vec<(PeerEndpoint, Vec<Address>)> {
        let Some(own) = &self.hello else { return Vec::new() };
        let first = (own.shard == 0).then(|| ((node, ShardId(0)), self.book.candidates(node)));
        let Some((host, base)) = self.book.host(node).zip(self.book.get(&node)) else {
            return first.into_iter().collect();
        };
        let this = (ShardId(own.shard), own.shard_count);
        let shared = (u32::from(own.shard == 0)..host.shards).map(ShardId);
        let shared = shared.filter(|shard| share_partition(this, (*shard, host.shards)));
        first
            .into_iter()
            .chain(shared.filter_map(|shard| Some(((node, shard), vec![host.address(base, shard)?]))))
            .collect()
    }

    /// Records the number of a peer's shards and their ports from its hello.
    fn note_host(&mut self, cx: &mut NetContext<'_>, hello: &Hello) {
        if self.book.hears(hello) {
            let book = self.book.clone();
            self.follow(cx.io, cx.connections, &book);
        }
    }

    // --- dialling ----------------------------------------------------------------------------------------

    /// Whether the connection that will be kept to this peer exists.
    fn is_connected(&self, at: PeerEndpoint) -> bool {
        self.channel_to(at).zip(self.hello.as_ref()).is_some_and(|(channel, own)| channel.suffices(own))
    }

    pub(crate) fn is_fully_connected(&self) -> bool {
        self.peers.keys().all(|at| self.is_connected(*at))
    }

    /// Connects to the missing peers whose back-off has ended.
    fn dial(&mut self, io: &mut dyn Io, now: Monotonic) {
        if self.hello.as_ref().is_some_and(|own| own.excluded) {
            return;
        }
        let patience = self.options.channel_timeout.max(CONNECT_PATIENCE_MIN);
        let missing: Vec<PeerEndpoint> =
            self.peers.keys().copied().filter(|at| !self.is_connected(*at)).collect();
        for at in missing {
            if self.peers.get(&at).is_some_and(|peer| peer.wants_dial(now)) {
                self.connect(io, at, patience);
            }
        }
    }

    /// Connects to a peer whose channel broke. If its host refuses the connection, the peer's process has ended.
    fn check_process(&mut self, io: &mut dyn Io, at: PeerEndpoint) {
        if self.is_connected(at) || self.hello.as_ref().is_none_or(|own| own.excluded) {
            return;
        }
        let Some(peer) = self.peers.get_mut(&at) else { return };
        if peer.checks > 0 && peer.can_dial() {
            (peer.checks, peer.turn) = (peer.checks - 1, 0);
            self.connect(io, at, self.options.channel_timeout.max(CONNECT_PATIENCE_MIN));
        }
    }

    fn connect(&mut self, io: &mut dyn Io, at: PeerEndpoint, patience: Duration) {
        if let Some(peer) = self.peers.get_mut(&at)
            && let Some(address) = peer.dial(self.attempts + 1, io.clock().now, patience)
        {
            self.attempts += 1;
            self.dials.insert(self.attempts, at);
            io.submit(io_tag(NetOp::Connect, SlabKey(self.attempts)), Op::Connect { address });
        }
    }

    /// Handles a completed connect.
    #[cold]
    #[inline(never)]
    pub(crate) fn connected(
        &mut self,
        cx: &mut NetContext<'_>,
        attempt: u64,
        result: Result<Output, IoError>,
    ) {
        if let Some(search) = self.searches.connected(attempt) {
            return self.reached(cx, attempt, search, result);
        }
        let Some(at) = self.dials.remove(&attempt) else { return };
        let (node, to_shard) = at;
        let connected = self.is_connected(at);
        let Some(peer) = self.peers.get_mut(&at) else { return };
        let address = peer.dials.remove(&attempt);
        let process = peer.process;
        match result {
            Ok(Output::Connected { conn, .. }) if connected || peer.greeting.is_some() => {
                close_stray(cx.io, conn);
            }
            Ok(Output::Connected { conn, peer: remote }) => {
                let mut channel = Channel::new(attempt, &self.options.limits);
                (channel.expected, channel.to_shard) = (Some(node), to_shard);
                (channel.process, channel.address) = (process, address);
                if let Some(own) = &self.hello {
                    channel.send_hello(own, &self.book, cx.io.clock().now);
                }
                let key = cx.connections.open(cx.io, conn, remote, ConnectionRole::Peer);
                self.channels.insert(key, channel);
                if let Some(peer) = self.peers.get_mut(&at) {
                    peer.greeting = Some(key);
                }
                cx.connections.mark(key);
            }
            Err(error) => {
                tracing::debug!(%node, %error, "peer is not reached");
                peer.failed(cx.io.clock().now, cx.io.random());
                // Only the first address counts: an outdated one refuses connections whether or not the process runs.
                if error.kind == IoErrorKind::Refused
                    && !connected
                    && address.as_ref() == peer.addresses.first()
                {
                    peer.checks = 0;
                    if let Some((ended, _)) = peer.last.take() {
                        tracing::info!(%node, "the process of the peer has ended: its host refuses connections");
                        cx.events.push(TransportEvent::Ended(ended));
                    }
                }
            }
            Ok(_) => {}
        }
    }

    // --- hellos and refusals -----------------------------------------------------------------------------

    /// Takes over an accepted connection whose first frame was `hello`.
    #[cold]
    #[inline(never)]
    pub(crate) fn adopt(&mut self, cx: &mut NetContext<'_>, key: SlabKey, hello: PeerHello) {
        let Some(connection) = cx.connections.get_mut(key) else { return };
        connection.become_peer();
        self.channels.insert(key, Channel::new(hello.attempt, &self.options.limits));
        self.on_hello(cx, key, hello);
        self.read(cx, key);
    }

    #[cold]
    #[inline(never)]
    fn on_hello(&mut self, cx: &mut NetContext<'_>, key: SlabKey, heard: PeerHello) {
        let Some(own) = &self.hello else { return };
        let Some(remote) = cx.connections.get(key).map(Connection::remote) else { return };
        let Some(channel) = self.channels.get_mut(key) else { return };
        let node = heard.hello.node;
        if let Some(proven) = cx.connections.proven(key).filter(|proven| proven.node() != Some(node)) {
            let why = format!("the certificate names {}, and the hello node {node}", proven.principal);
            let jitter = cx.connections.deny(cx.io, key, &why);
            return self.remove(cx, key, jitter);
        }
        if channel.search.is_some() {
            return self.end_search(cx, key, Ok(heard));
        }
        if heard.introduces {
            return self.answer_search(cx, key);
        }
        let other = channel.node().or(channel.expected).filter(|other| *other != node);
        if let Some(other) = other {
            let reason = format!(
                "node {other} is looked for at {remote}, but node {node} answers there. If this lasts, correct [cluster] nodes"
            );
            // The nodes may have got each other's addresses.
            if heard.hello.shard == 0
                && heard.hello.cluster_name == own.cluster_name
                && cx
                    .connections
                    .proven(key)
                    .is_none_or(|proven| self.trust.is_member(self.book.roster(), proven))
            {
                let lead = channel.address.clone().map(|address| (node, address));
                self.note_address_hints(cx, lead.into_iter().collect());
            }
            return self.refuse(cx, key, other, RefusalCode::Identity, &reason);
        }
        if heard.to_shard != own.shard {
            let reason = format!("this is shard {} of node {}, not {}", own.shard, own.node, heard.to_shard);
            return self.refuse(cx, key, node, RefusalCode::WrongShard, &reason);
        }
        let shard = ShardId(heard.hello.shard);
        if channel.expected.is_some() && channel.to_shard != shard {
            let reason = format!("{remote} answers as shard {shard}, not {}", channel.to_shard);
            return self.refuse(cx, key, node, RefusalCode::WrongShard, &reason);
        }
        let at = (node, shard);
        let verdict = match check_hello(
            own,
            &self.book,
            &self.openings,
            &heard.hello,
            (&self.trust, cx.connections.proven(key)),
        ) {
            Ok(verdict) => verdict,
            // The connection may have waited in the listener's queue, while its process ended and another one began.
            Err(refused @ HelloRefused::Outdated { .. }) if channel.expected.is_none() => {
                tracing::debug!(%remote, %refused, "hello refused");
                return self.end_with(cx, key, RefusalCode::Older, &refused.to_string());
            }
            Err(refused) => {
                return self.refuse(cx, key, node, code_of(&refused), &refused.to_string());
            }
        };
        let now = cx.io.clock().now;
        let other_life = channel.hello.as_ref().is_some_and(|before| before.process != heard.hello.process)
            || heard.to_process != 0 && heard.to_process != channel.process;
        if other_life {
            let reason = format!(
                "this hello was said to an earlier process of node {}, or by one of node {node}",
                own.node
            );
            return self.refuse(cx, key, node, RefusalCode::Identity, &reason);
        }
        channel.present |= heard.to_process != 0;
        channel.holds = heard.holds;
        let before = channel.hello.replace(heard.hello.clone());
        let first = before.is_none();
        let bootstrapped_now =
            heard.hello.bootstrapped.is_some() && before.is_none_or(|hello| hello.bootstrapped.is_none());
        // A peer that repeats its hello over an established channel has missed this node's hello.
        let missed = channel.established && now.since(channel.hello_at) >= self.options.channel_timeout;
        if missed {
            channel.send_hello(own, &self.book, now);
            cx.connections.mark(key);
        }
        if first && !self.register(cx, key, at) {
            return;
        }
        if (first || bootstrapped_now) && !self.is_connected(at) {
            let (now, random) = (cx.io.clock().now, cx.io.random());
            self.peers.get_mut(&at).into_iter().for_each(|peer| peer.dial_soon(now, random));
        }
        let Some(own) = &self.hello else { return };
        let Some(channel) = self.channels.get_mut(key) else { return };
        let dialled = channel.expected.is_some();
        let present = channel.present;
        if !channel.greeted {
            channel.send_hello(own, &self.book, now);
            cx.connections.mark(key);
        }
        // A hello that names no process of this node may be a replay, so it must not change durable state.
        if present {
            let is_believed =
                cx.connections.proven(key).is_some() && (dialled || verdict == HelloVerdict::Established);
            if is_believed && heard.roster.replaces(self.book.roster()) {
                cx.events.push(TransportEvent::Learned(AddressUpdate::Roster(heard.roster)));
            }
            self.note_host(cx, &heard.hello);
            cx.events.push(TransportEvent::Hello {
                hello: Box::new(heard.hello),
                dialled,
                admitted: heard.admitted,
            });
            self.apply_verdict(cx, key, node, &verdict);
            if verdict == HelloVerdict::Established {
                self.note_address_hints(cx, heard.known);
                self.check_statement(cx, node);
            }
        }
    }

    /// Handles the first hello of a connection: makes it the only connection to the peer, or ends it. Returns whether
    /// the connection is kept.
    fn register(&mut self, cx: &mut NetContext<'_>, key: SlabKey, at: PeerEndpoint) -> bool {
        let node = at.0;
        if !self.ensure_peer(cx.io, at) {
            let reason = format!("node {} knows as many nodes as it can", self.options.node);
            self.refuse(cx, key, node, RefusalCode::TooMany, &reason);
            return false;
        }
        let Some(old_key) = self.peers.get(&at).map(|p| p.channel) else { return false };
        let Some(own) = self.hello.as_ref() else { return false };
        let now = cx.io.clock().now;
        let with_silence = |key: SlabKey| {
            Some((self.channels.get(key)?, now.since(cx.connections.get(key)?.pipe.last_received)))
        };
        if let (Some(old_key), Some((new, _))) = (old_key, with_silence(key)) {
            let patience = self.options.election_timeout;
            let old =
                with_silence(old_key).filter(|(old, silent)| !new.replaces(old, own, *silent, patience));
            let process = |channel: &Channel| channel.hello.as_ref().map(|hello| hello.process);
            if let Some((old, _)) = old {
                if process(old) == process(new) {
                    self.end_with(cx, key, RefusalCode::Duplicate, "another connection of this pair stays");
                } else {
                    let reason = format!(
                        "node {} has a working connection to another process of node {node}, and refuses this one. If two processes run on the same data directory or on copies of it, stop one of them. After a restart of node {node} the old connection expires in {} ms",
                        self.options.node,
                        patience.as_millis()
                    );
                    self.refuse(cx, key, node, RefusalCode::Doubled, &reason);
                }
                return false;
            }
            self.end_with(cx, old_key, RefusalCode::Duplicate, "another connection of this pair stays");
        }
        if let Some(peer) = self.peers.get_mut(&at) {
            peer.channel = Some(key);
            if peer.greeting == Some(key) {
                peer.greeting = None;
            }
            let process = peer.process;
            if let Some(channel) = self.channels.get_mut(key) {
                channel.process = process;
            }
        }
        true
    }

    /// Applies the verdict on a live peer's hello, on its arrival or after this node's state has changed.
    fn apply_verdict(&mut self, cx: &mut NetContext<'_>, key: SlabKey, node: NodeId, verdict: &HelloVerdict) {
        let Some(connection) = cx.connections.get(key) else { return };
        let Some(channel) = self.channels.get_mut(key) else { return };
        if *verdict != HelloVerdict::Established {
            return;
        }
        if let Some(hello) = &channel.hello
            // A data directory that the core has not admitted is not remembered, because it may be a stranger's.
            && (!hello.joined || self.book.admits(node, hello.incarnation))
            && self.openings.note(((node, ShardId(hello.shard)), hello.incarnation), &hello.openings)
        {
            cx.events.push(TransportEvent::Remember(self.openings.clone()));
        }
        if !std::mem::replace(&mut channel.established, true) {
            let (remote, tls) = (connection.remote(), connection.pipe.is_layered());
            tracing::info!(%node, %remote, tls, "channel up");
            let Some(shard) = channel.peer() else { return };
            let process = channel.hello.as_ref().map_or(0, |hello| hello.process);
            let before =
                self.peers.get_mut(&(node, shard.shard)).and_then(|peer| peer.last.replace((shard, process)));
            cx.events.extend(
                before.filter(|(_, before)| *before != process).map(|(peer, _)| TransportEvent::Ended(peer)),
            );
            cx.events.push(TransportEvent::Up(shard));
        }
    }

    #[cold]
    #[inline(never)]
    fn on_refusal(&mut self, cx: &mut NetContext<'_>, key: SlabKey, refusal: &Refusal) {
        let Some(remote) = cx.connections.get(key).map(Connection::remote) else { return };
        let Some(channel) = self.channels.get(key) else { return };
        let at = channel.at();
        let node = at.map(|(node, _)| node);
        let is_own = channel.expected.is_some();
        // Shards other than shard 0 are never dialled at an unconfirmed address.
        let is_vouched =
            |(node, address)| channel.to_shard != ShardId(0) || self.book.vouches_for(node, address);
        let dialled = channel.expected.zip(channel.address.as_ref()).is_some_and(is_vouched);
        // Only a member's word may lead to the exclusion of this node.
        let is_member = |proven: &ProvenIdentity| {
            proven.node() == node && self.trust.is_member(self.book.roster(), proven)
        };
        let dialled = dialled && cx.connections.proven(key).is_none_or(is_member);
        // The peer may have learned of the newer WAL opening over another connection, and compared the earlier hello
        // with it. The next connection carries the current hello.
        let is_stale = channel.outdated && refusal.code == Some(RefusalCode::Older);
        if channel.search.is_some() {
            return self.end_search(cx, key, Err(format!("it refuses this node: {}", refusal.reason)));
        }
        self.close(cx, key);
        if is_stale || refusal.code == Some(RefusalCode::Duplicate) {
            return;
        }
        let (now, random) = (cx.io.clock().now, cx.io.random());
        if let Some(peer) = at.and_then(|at| self.peers.get_mut(&at)) {
            match refusal.code {
                // The peer has no room at the moment.
                Some(RefusalCode::TooMany) => peer.failed(now, random),
                // Ask again over a connection that this node dials, on which no impostor can answer.
                Some(RefusalCode::Older | RefusalCode::Replaced) if !is_own => peer.dial_soon(now, random),
                // This node is about to be admitted.
                Some(RefusalCode::NotAdmitted) => peer.failed(now, random),
                // The peer accepts this node once it notices that the older process's channel is dead.
                Some(RefusalCode::Doubled) => peer.failed(now, random),
                _ => peer.refused(now, random),
            }
        }
        let verdict = match refusal.code {
            Some(RefusalCode::Replaced) => Some(ExpulsionReason::Replaced),
            Some(RefusalCode::Older) => Some(ExpulsionReason::Older),
            _ => None,
        };
        if let Some(node) = node
            && (verdict.is_some()
                || matches!(
                    refusal.code,
                    Some(RefusalCode::Identity | RefusalCode::Doubled | RefusalCode::Denied)
                ))
        {
            let reason = format!("it refuses this node: {}", refusal.reason);
            cx.events.push(TransportEvent::Refused { node, reason, verdict: verdict.filter(|_| dialled) });
        }
        let about = node.map_or(remote.to_string(), |n| format!("node {n}"));
        if cx.connections.is_new_warning(about.clone(), &refusal.reason) {
            tracing::warn!(%remote, reason = refusal.reason, "{about} refuses this node");
        }
    }

    /// Refuses a peer.
    fn refuse(
        &mut self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        about: NodeId,
        code: RefusalCode,
        reason: &str,
    ) {
        let Some(remote) = cx.connections.get(key).map(Connection::remote) else { return };
        let expected = self.channels.get(key).and_then(|channel| Some((channel.expected?, channel.to_shard)));
        if cx.connections.is_new_warning(format!("node {about}"), reason) {
            tracing::warn!(%remote, reason, "peer refused");
        }
        if expected.is_none() && cx.connections.proven(key).is_some() {
            cx.connections.audit(key, reason);
        }
        self.end_with(cx, key, code, reason);
        if matches!(code, RefusalCode::Identity | RefusalCode::Replaced | RefusalCode::Older) {
            let reason = format!("this node refuses it: {reason}");
            cx.events.push(TransportEvent::Refused { node: about, reason, verdict: None });
        }
        let (now, random) = (cx.io.clock().now, cx.io.random());
        if let Some(peer) = expected.and_then(|at| self.peers.get_mut(&at)) {
            peer.refused(now, random);
        }
    }

    // --- the end of a connection -------------------------------------------------------------------------

    /// Ends a connection at once.
    pub(crate) fn close(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let jitter = cx.connections.close(cx.io, key);
        self.remove(cx, key, jitter);
    }

    /// Ends a connection and sends the reason.
    fn end_with(&mut self, cx: &mut NetContext<'_>, key: SlabKey, code: RefusalCode, reason: &str) {
        let jitter = cx.connections.refuse(cx.io, key, code, reason);
        self.remove(cx, key, jitter);
    }

    /// Handles a connection that the other end closed, or that broke.
    pub(crate) fn lost(&mut self, cx: &mut NetContext<'_>, key: SlabKey, error: Option<&IoError>) {
        let Some(channel) = self.channels.get(key) else { return };
        let (at, established) = (channel.at(), channel.established);
        if let Some(error) = error.filter(|_| cx.connections.get(key).is_some_and(|it| it.pipe.has_failed()))
        {
            if channel.search.is_some() {
                return self.end_search(cx, key, Err(error.message.clone()));
            }
            let (node, reason) = (at.unwrap_or_default().0, error.message.clone());
            if cx.connections.is_new_warning(format!("node {node}"), &reason) {
                tracing::warn!(%node, reason, "no connection to a peer");
            }
            cx.events.push(TransportEvent::Refused { node, reason, verdict: None });
        }
        if let (Some(at), true) = (at, established) {
            let node = at.0;
            let why = error.map_or("closed by the peer".to_owned(), ToString::to_string);
            tracing::info!(%node, why, "channel down");
            if let Some(peer) = self.peers.get_mut(&at).filter(|peer| peer.channel == Some(key)) {
                peer.checks = CHECKS_MAX;
            }
        }
        self.close(cx, key);
        if let Some(at) = at {
            self.check_process(cx.io, at);
        }
    }

    /// Drops the state of a connection that has ended, schedules the next connect, and tells the shard.
    fn remove(&mut self, cx: &mut NetContext<'_>, key: SlabKey, jitter: Option<u64>) {
        let (Some(channel), Some(random)) = (self.channels.remove(key), jitter) else { return };
        if let Some((search, address)) = channel.search.zip(channel.address.as_ref()) {
            return not_found(cx, search, address, "the connection ended before the node said who it is");
        }
        let now = cx.io.clock().now;
        let Some(at) = channel.at() else { return };
        let Some(peer) = self.peers.get_mut(&at) else { return };
        if peer.greeting == Some(key) {
            peer.greeting = None;
            peer.failed(now, random);
        }
        if peer.channel == Some(key) {
            peer.channel = None;
            if channel.established {
                peer.turn = 0;
                peer.dial_soon(now, random);
            } else {
                peer.failed(now, random);
            }
            if let Some(peer) = channel.peer().filter(|_| channel.present) {
                cx.events.push(TransportEvent::Down(peer));
            }
        }
    }

    // --- time --------------------------------------------------------------------------------------------

    /// Returns the reason if a connection has to end. Otherwise sends a hello or a keepalive if one is due.
    pub(crate) fn check_timeouts(
        &mut self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        now: Monotonic,
    ) -> Option<&'static str> {
        let (channel, connection) = (self.channels.get_mut(key)?, cx.connections.get(key)?);
        let (pipe, timeout) = (&connection.pipe, self.options.channel_timeout);
        if channel.search.is_some() {
            return (connection.age(now) >= timeout).then_some("it did not say who it is");
        }
        let theirs = channel.hello.as_ref().map_or(0, |h| h.heartbeat_ms);
        let stated = CHANNEL_TIMEOUT_HEARTBEATS * Duration::from_millis(u64::from(theirs)).min(HEARTBEAT_MAX);
        if now.since(pipe.last_received) >= timeout.max(stated) {
            return Some("silent for its time-out");
        }
        if channel.lanes.shard_heartbeats() > SHARD_HEARTBEATS_MAX {
            return Some("it does not take what is sent to it");
        }
        if !channel.established
            && channel.hello.is_some()
            && now.since(channel.hello_at) >= timeout
            && let Some(own) = &self.hello
        {
            channel.send_hello(own, &self.book, now);
            cx.connections.mark(key);
        } else if now.since(pipe.last_sent) >= self.options.heartbeat
            && channel.hello.is_some()
            && channel.lanes.is_empty()
            && !pipe.is_sending()
        {
            cx.connections.send_keepalive(cx.io, key);
        }
        None
    }

    /// Dials the missing peers, asks the seeds, and checks the addresses that the peers state.
    pub(crate) fn tick(&mut self, cx: &mut NetContext<'_>) {
        // Peers are removed here rather than when a connection ends, because another connection may be about to replace
        // it.
        self.peers.retain(|_, peer| !peer.is_gone());
        let now = cx.io.clock().now;
        if self.trust.tick(self.book.roster(), now) {
            self.recheck_hellos(cx.io, cx.connections, false);
        }
        self.dial(cx.io, now);
        self.ask_seeds(cx.io);
        let mut from = Bound::Unbounded;
        while let Some((&(node, _), _)) = self.peers.range((from, Bound::Unbounded)).next() {
            self.check_statement(cx, node);
            from = Bound::Excluded((node, ShardId(u32::MAX)));
        }
    }

    // --- searches ----------------------------------------------------------------------------------------

    fn search(&mut self, io: &mut dyn Io, search: SearchPurpose, address: Address) {
        self.attempts += 1;
        self.searches.begin(self.attempts, search, address.clone());
        io.submit(io_tag(NetOp::Connect, SlabKey(self.attempts)), Op::Connect { address });
    }

    /// Looks for a node that is to be admitted.
    pub(crate) fn seek(&mut self, io: &mut dyn Io, node: NodeId, address: Address, stated: bool) {
        if !self.searches.has_room_for_admission() {
            let found = Err(NotFound { again: true, why: "too many nodes are being looked for".into() });
            return self.deferred.push(TransportEvent::Sought { node, found });
        }
        self.search(io, SearchPurpose::Admission { node, stated }, address);
    }

    /// Asks the seeds for the other nodes, as long as any peer is not connected.
    fn ask_seeds(&mut self, io: &mut dyn Io) {
        if self.options.seeds.is_empty()
            || self.hello.as_ref().is_none_or(|own| own.shard != 0 || own.excluded)
        {
            return;
        }
        let up = self.book.peers().filter(|node| self.channel_of(*node).is_some()).count();
        if up > 0 && up == self.book.peers().count() {
            return;
        }
        let again = if up > 0 { AGAIN_CONNECTED } else { AGAIN };
        for (place, seed) in self.options.seeds.clone().into_iter().enumerate() {
            if self.searches.is_due(SearchPurpose::Seed(place), io.clock().now, again) {
                self.search(io, SearchPurpose::Seed(place), seed);
            }
        }
    }

    /// The established channel between the first shards of this node and of another one.
    fn channel_of(&self, node: NodeId) -> Option<&Channel> {
        let is_first = self.hello.as_ref()?.shard == 0;
        self.channel_to((node, ShardId(0))).filter(|channel| is_first && channel.established)
    }

    /// Compares the hello on a node's channel with the address book. Only that hello counts, so a second process under
    /// the node's id changes nothing while the channel is up.
    fn check_statement(&mut self, cx: &mut NetContext<'_>, node: NodeId) {
        let Some(channel) = self.channel_of(node) else { return };
        let own = self.hello.as_ref().and_then(|own| own.statement.as_ref());
        if own.is_some_and(|own| own.number < channel.holds) {
            cx.events.push(TransportEvent::Learned(AddressUpdate::Held(channel.holds)));
        }
        let Some(hello) = &channel.hello else { return };
        if hello.statement.as_ref() == self.book.statement(node, hello.incarnation) {
            return;
        }
        let Some(stated) = hello.stated().filter(|stated| self.book.news(stated).is_some()) else { return };
        let address = &stated.statement.address;
        if channel.address.as_ref() == Some(address) || self.book.get(&node) == Some(address) {
            cx.events.push(TransportEvent::Learned(AddressUpdate::Statement(stated)));
        } else if self.searches.is_due(SearchPurpose::DialBack(node), cx.io.clock().now, AGAIN) {
            self.search(cx.io, SearchPurpose::DialBack(node), stated.statement.address);
        }
    }

    /// Reports the addresses in `named` that are new to this node.
    fn note_address_hints(&self, cx: &mut NetContext<'_>, mut named: Vec<(NodeId, Address)>) {
        named.retain(|(node, address)| self.book.is_new_hint(*node, address));
        if !named.is_empty() {
            cx.events.push(TransportEvent::Learned(AddressUpdate::Leads(named)));
        }
    }

    /// Handles the result of a search's connect.
    fn reached(
        &mut self,
        cx: &mut NetContext<'_>,
        attempt: u64,
        (search, address): (SearchPurpose, Address),
        result: Result<Output, IoError>,
    ) {
        match result {
            Ok(Output::Connected { conn, peer: remote }) => {
                let mut channel = Channel::new(attempt, &self.options.limits);
                (channel.search, channel.address) = (Some(search), Some(address));
                self.introduction(attempt, false)
                    .into_iter()
                    .for_each(|hello| hello.put(channel.lanes.control()));
                let key = cx.connections.open(cx.io, conn, remote, ConnectionRole::Peer);
                self.channels.insert(key, channel);
                cx.connections.mark(key);
            }
            Ok(_) => {}
            Err(error) => not_found(cx, search, &address, &format!("nobody answers there: {error}")),
        }
    }

    /// Builds this node's introduction, for a probe or for the answer to one. An answer also lists the known nodes,
    /// which every client is told anyway.
    fn introduction(&self, attempt: u64, answers: bool) -> Option<PeerHello> {
        let own = self.hello.as_ref()?;
        let names = answers && own.bootstrapped.is_some();
        let known = self.book.iter().filter(|_| names).map(|(node, at)| (node, at.clone())).collect();
        let (hello, to_shard) = (own.introduction(), own.shard);
        Some(PeerHello { hello, attempt, to_shard, introduces: true, known, ..PeerHello::default() })
    }

    /// Answers a probe with this node's introduction, and ends the connection.
    fn answer_search(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let mut answer = Vec::new();
        self.introduction(0, true).into_iter().for_each(|hello| hello.put(&mut answer));
        let jitter = cx.connections.linger(cx.io, key, answer);
        self.remove(cx, key, jitter);
    }

    /// Ends the connection of a search. `answer` is the introduction, or the reason why none came.
    fn end_search(&mut self, cx: &mut NetContext<'_>, key: SlabKey, answer: Result<PeerHello, String>) {
        let Some(channel) = self.channels.get_mut(key) else { return };
        let Some((search, address)) = channel.search.take().zip(channel.address.take()) else { return };
        let proven = cx.connections.proven(key).cloned();
        let stranger = proven.filter(|proven| !self.trust.is_member(self.book.roster(), proven));
        self.close(cx, key);
        let PeerHello { hello, mut known, .. } = match answer {
            Ok(answer) => answer,
            Err(why) => return not_found(cx, search, &address, &why),
        };
        match search {
            SearchPurpose::Admission { node, stated } => {
                let is_former =
                    !hello.joined && hello.node == node && !self.book.roster().members.contains_key(&node);
                stranger
                    .filter(|_| is_former)
                    .into_iter()
                    .for_each(|former| self.trust.invite(former, cx.io.clock().now));
                self.found(cx, (node, stated), &address, &hello);
            }
            _ if stranger.is_some() => {
                not_found(cx, search, &address, "the node that answers there is no member");
            }
            SearchPurpose::DialBack(node) => {
                let Some(theirs) = self.channel_of(node).and_then(|channel| channel.hello.as_ref()) else {
                    return;
                };
                let is_same = (hello.node, hello.shard, &hello.cluster_name, &hello.statement)
                    == (node, 0, &theirs.cluster_name, &theirs.statement);
                match theirs.stated().filter(|stated| is_same && stated.statement.address == address) {
                    Some(stated) => cx.events.push(TransportEvent::Learned(AddressUpdate::Statement(stated))),
                    None => not_found(cx, search, &address, "another process answers there"),
                }
            }
            SearchPurpose::Seed(_) => {
                // A node of another cluster is dialled all the same: its refusal tells the operator what is wrong.
                if self.hello.as_ref().is_none_or(|own| own.cluster_name != hello.cluster_name) {
                    known.clear();
                }
                known.extend((hello.shard == 0).then_some((hello.node, address)));
                self.note_address_hints(cx, known);
            }
        }
    }

    /// Handles the introduction that a search for a node to admit has received from `address`.
    fn found(
        &mut self,
        cx: &mut NetContext<'_>,
        (node, stated): (NodeId, bool),
        address: &Address,
        hello: &Hello,
    ) {
        let Some(own) = &self.hello else { return };
        let found = match (judge_joined_node(own, hello), hello.statement.clone()) {
            _ if node != hello.node => Err(format!("node {} answers there, not node {node}", hello.node)),
            (Err(refused), _) => Err(refused.to_string()),
            (Ok(waits), Some(statement)) if statement.address == *address && hello.shard == 0 => {
                Ok(DiscoveredNode { waits, statement })
            }
            (Ok(_), Some(statement)) if !stated && statement.is_dialable() => {
                return self.seek(cx.io, node, statement.address, true);
            }
            (Ok(_), _) => {
                Err(format!("node {node} states no address at which it answers: set its node.advertise"))
            }
        };
        cx.events.push(TransportEvent::Sought {
            node,
            found: found.map_err(|why| NotFound { again: false, why }),
        });
    }
}

/// Passes the messages of the current frame to the shard.
#[inline(never)]
fn deliver_messages(
    channel: &Channel,
    from: PeerShard,
    kind: FrameKind,
    inbound: &mut Inbound,
    events: &mut Vec<TransportEvent>,
) -> Result<(), WireError> {
    let event = |(partition, ends, message), records| TransportEvent::Peer {
        from,
        message: PeerMessage { partition, ends, message, records },
    };
    if kind == FrameKind::Messages {
        for told in wire::decode_messages(inbound.meta()) {
            let told = told?;
            channel.check_sender(told.0, told.1)?;
            events.extend(once_with(|| event(told, Pieces::new())));
        }
    } else if kind == FrameKind::Append {
        let payload = inbound.payload();
        for append in wire::decode_appends(inbound.meta(), payload) {
            let (told, records) = append?;
            channel.check_sender(told.0, told.1)?;
            events.extend(once_with(|| event(told, Pieces::from_buf([records]))));
        }
    } else {
        let told = wire::decode_fetched(inbound.meta())?;
        channel.check_sender(told.0, told.1)?;
        events.push(event(told, Pieces::from_buf([inbound.payload()])));
    }
    Ok(())
}

/// The code that goes with the reason of a refusal.
fn code_of(refused: &HelloRefused) -> RefusalCode {
    match refused {
        HelloRefused::NotAdmitted { .. } | HelloRefused::NoMember { .. } => RefusalCode::NotAdmitted,
        HelloRefused::Replaced { .. } => RefusalCode::Replaced,
        HelloRefused::Older { .. } | HelloRefused::Outdated { .. } => RefusalCode::Older,
        _ => RefusalCode::Identity,
    }
}

/// Checks a peer's hello against the cluster's identity, the roster, and the peer's remembered WAL openings.
fn check_hello(
    own: &Hello,
    book: &AddressBook,
    openings: &PeerOpenings,
    peer: &Hello,
    (trust, proven): (&Trust, Option<&ProvenIdentity>),
) -> Result<HelloVerdict, HelloRefused> {
    let verdict = judge(own, book, peer)?;
    proven.map_or(Ok(()), |proven| trust.judge(book.roster(), proven, peer))?;
    openings.judge(((peer.node, ShardId(peer.shard)), peer.incarnation), &peer.openings).map_err(|why| {
        match why {
            Contradiction::Earlier { .. } => HelloRefused::Outdated { node: peer.node, why },
            _ => HelloRefused::Older { node: peer.node, why },
        }
    })?;
    Ok(verdict)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rig::{Rig, connected};

    /// Starts node 1 of two, and completes its connect to node 2.
    fn dialled() -> (Rig, PeerNetwork, SlabKey) {
        let nodes = [1, 2].map(|node| (NodeId(node), format!("db{node}:1").parse::<Address>().unwrap()));
        let mut peers =
            PeerNetwork::new(NetOptions::new(NodeId(1), nodes.to_vec(), Duration::from_millis(50)));
        let mut rig = Rig::new();
        let hello = Hello { node: NodeId(1), shard_count: 1, ..Hello::default() };
        peers.start(&mut rig.io, &mut rig.connections, hello);
        rig.take(NetOp::Connect, SlabKey(1)).expect("the node with the lower id dials at once");
        peers.connected(&mut rig.cx(), 1, Ok(connected()));
        let key = rig.connections.keys()[0];
        rig.connections.flush(&mut rig.io, |key, _| peers.take_outgoing(key));
        assert_eq!(rig.complete_send(key), FrameKind::Hello);
        (rig, peers, key)
    }

    fn dials_again(rig: &mut Rig, peers: &mut PeerNetwork, after: Duration) -> bool {
        rig.io.clock.now = rig.io.clock.now.after(after);
        peers.tick(&mut rig.cx());
        rig.take(NetOp::Connect, SlabKey(2)).is_some()
    }

    #[test]
    fn a_message_before_the_hello_ends_the_connection_and_the_next_one_backs_off() {
        let (mut rig, mut peers, key) = dialled();
        let mut frame = Vec::new();
        wire::put_frame(&mut frame, FrameKind::Messages, [0; 5], &[0; wire::SLOT_BYTES]);
        rig.receive(key, &frame);
        peers.read(&mut rig.cx(), key);
        assert_eq!((rig.connections.role(key), rig.events.len()), (Some(ConnectionRole::Closed), 0));
        assert!(!dials_again(&mut rig, &mut peers, Duration::ZERO));
        assert!(dials_again(&mut rig, &mut peers, Duration::from_secs(1)));
    }

    #[test]
    fn an_excluded_node_refuses_its_peers_and_dials_no_more() {
        let (mut rig, mut peers, key) = dialled();
        peers.exclude_self(&mut rig.io, &mut rig.connections);
        assert_eq!(rig.complete_send(key), FrameKind::Refused);
        assert!(!dials_again(&mut rig, &mut peers, Duration::from_secs(60)));
    }
}
