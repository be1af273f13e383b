//! The peer network of a shard: dialling, hellos, messages and timeouts.
//!
//! A channel starts with an exchange of hellos, in which each node identifies itself, its process and the history of
//! its WAL epochs. A hello is *live* if it echoes the random nonce of the receiving process, which proves that it is
//! not a replay.
//!
//! - **Guarantees.** Messages flow only over a channel on which both nodes have accepted each other's identity. There
//!   is one channel for each shard of another node that may have a partition in common with this shard. Every queue is
//!   bounded, and a full queue rejects further messages. A peer that sends invalid frames loses its connection, and
//!   nothing else is affected.
//! - **Out of scope.** Retransmission, because the replicas know what to resend. This module also knows nothing about
//!   clients or the meaning of messages.

mod fair_queue;
mod lanes;
mod peer;
mod probes;
mod send_budget;
mod trust;

use crate::connections::{Connection, ConnectionRole, Connections, NetContext, Outgoing};
use crate::options::{CHANNEL_TIMEOUT_HEARTBEATS, NetOptions};
use crate::wire::{self, FrameKind, NODES_MAX, PeerHello, Rejection, RejectionCode, WireError};
use bytes::Bytes;
use core::time::Duration;
use peer::{Channel, LIVENESS_CHECKS_MAX, Peer, PeerEndpoint};
use probes::{PROBE_INTERVAL, PROBE_INTERVAL_CONNECTED, ProbePurpose, Probes, on_probe_failed};
use std::collections::BTreeMap;

use std::iter::once_with;
use std::ops::Bound;
use tidelog_connection::{KeyMap, NetOp, Pipe, SlabKey, VerifiedIdentity, close_stray, io_tag};
use tidelog_io::{BufferList, Io, IoError, IoErrorKind, Op, Output};
use tidelog_node::internal::address_book::AddressBook;
use tidelog_node::internal::bootstrap::{
    Hello, HelloOutcome, HelloRejected, validate_hello, validate_introduction,
};
use tidelog_node::internal::transport::{
    AddressUpdate, Congestion, DiscoveredNode, LookupId, NotFound, PeerMessage, PeerShard, QueueLevel,
    ReportedExclusion, ShardHeartbeat, TransportEvent, owner, share_partition,
};
use tidelog_node::internal::wal_epochs::{Contradiction, PeerEpochs};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Address, Monotonic, NodeId, PartitionId, ShardId};
use trust::Trust;

/// The maximum number of peers that a shard tracks.
const PEERS_MAX: usize = 4 * NODES_MAX;
/// The minimum time to wait for a hanging connect before another one is started in parallel.
const CONNECT_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The maximum number of shard heartbeats that may be queued for a peer that does not read.
const SHARD_HEARTBEATS_MAX: usize = 1000;
/// The longest heartbeat interval that is honoured in a peer's hello.
const HEARTBEAT_MAX: Duration = Duration::from_secs(60);

/// Owns a shard's connections to other nodes.
pub(crate) struct PeerNetwork {
    options: NetOptions,
    /// This node's hello, or `None` until the network has started.
    hello: Option<Hello>,
    addresses: AddressBook,
    /// The WAL epochs that the peers have reported. They reveal a peer whose data directory was rolled back.
    peer_epochs: PeerEpochs,
    /// The epoch of this node's WAL, and its last durable batch.
    durable_position: [u64; 2],
    peers: BTreeMap<PeerEndpoint, Peer>,
    /// The state of each connection that the peer network owns.
    channels: KeyMap<Channel>,
    /// The connects to peers that are in flight, by attempt number.
    dials: BTreeMap<u64, PeerEndpoint>,
    probes: Probes,
    trust: Trust,
    /// The attempt number of the latest connect, to a peer or for a probe.
    last_attempt: u64,
    /// Events that are delivered to the shard with the next completion or tick.
    deferred_events: Vec<TransportEvent>,
}

impl PeerNetwork {
    pub(crate) fn new(options: NetOptions) -> PeerNetwork {
        PeerNetwork {
            addresses: AddressBook::new(options.node, options.nodes.iter().cloned()),
            trust: Trust::new(options.security.tls.as_ref().and_then(|tls| tls.trusted_member)),
            options,
            hello: None,
            peer_epochs: PeerEpochs::default(),
            durable_position: [0; 2],
            peers: BTreeMap::new(),
            channels: KeyMap::default(),
            dials: BTreeMap::new(),
            probes: Probes::default(),
            last_attempt: 0,
            deferred_events: Vec::new(),
        }
    }

    /// Restores the stored WAL epochs of the peers. Call it before `start`.
    pub(crate) fn restore_peer_epochs(&mut self, epochs: PeerEpochs) {
        self.peer_epochs = epochs;
    }

    /// Starts dialling the peers, identifying this node with `hello`.
    pub(crate) fn start(&mut self, io: &mut dyn Io, connections: &mut Connections, hello: Hello) {
        self.hello = Some(hello);
        let addresses = self.addresses.clone();
        self.set_addresses(io, connections, &addresses);
    }

    pub(crate) fn hello(&self) -> Option<&Hello> {
        self.hello.as_ref()
    }

    pub(crate) fn addresses(&self) -> &AddressBook {
        &self.addresses
    }

    /// The node at the other end of a connection, for log messages. Returns `None` if the peer network does not own the
    /// connection.
    pub(crate) fn node_of(&self, key: SlabKey) -> Option<NodeId> {
        self.channels.get(key).map(|channel| channel.node().or(channel.dialled_node).unwrap_or_default())
    }

    /// The fill levels of the peer table and of the longest send queue.
    pub(crate) fn queues(&self) -> [QueueLevel; 2] {
        let largest_queue_bytes = self.channels.iter().map(|(_, channel)| channel.lanes.bulk_bytes()).max();
        [
            QueueLevel::new("peer_shards", self.peers.len(), PEERS_MAX),
            QueueLevel::new(
                "unsent_peer_bytes",
                largest_queue_bytes.unwrap_or(0),
                self.options.limits.peer_bytes_max,
            ),
        ]
    }

    pub(crate) fn has_deferred(&self) -> bool {
        !self.deferred_events.is_empty()
    }

    pub(crate) fn take_deferred(&mut self, events: &mut Vec<TransportEvent>) {
        if self.has_deferred() {
            events.append(&mut self.deferred_events);
        }
    }

    // --- messages ----------------------------------------------------------------------------------------

    pub(crate) fn set_durable_position(&mut self, epoch: u64, batch: u64) {
        self.durable_position = [epoch, batch];
    }

    /// The shard of `node` that hosts a partition.
    fn endpoint_for(&self, node: NodeId, partition: PartitionId) -> PeerEndpoint {
        (
            node,
            self.addresses
                .shards(node)
                .map_or(ShardId(0), |node_shards| owner(partition, node_shards.shards)),
        )
    }

    /// Queues a message. Returns `false` if the channel is down or its queue is full.
    pub(crate) fn send(&mut self, connections: &mut Connections, to: NodeId, message: PeerMessage) -> bool {
        let Some(key) = self.channel_key(self.endpoint_for(to, message.partition)) else { return false };
        let Some(channel) = self.channels.get_mut(key) else { return false };
        let is_queued = channel.established && channel.lanes.push(message);
        if is_queued {
            connections.mark_dirty(key);
        }
        is_queued
    }

    /// Queues a shard heartbeat if the channel is up.
    pub(crate) fn send_heartbeat(
        &mut self,
        connections: &mut Connections,
        to: PeerShard,
        heartbeat: ShardHeartbeat,
    ) {
        let Some(key) = self.channel_key((to.node, to.shard)) else { return };
        if let Some(channel) = self.channels.get_mut(key).filter(|channel| channel.established) {
            channel.lanes.push_shard_heartbeat(heartbeat);
            connections.mark_dirty(key);
        }
    }

    /// The bytes of bulk data for a partition that may still be queued to a node.
    pub(crate) fn send_capacity(&self, to: NodeId, partition: PartitionId) -> usize {
        let channel = self.channel_to(self.endpoint_for(to, partition));
        channel
            .filter(|channel| channel.established)
            .map_or(0, |channel| channel.lanes.send_capacity(partition))
    }

    /// The size of a partition's next append to a node.
    pub(crate) fn append_capacity(&self, to: NodeId, partition: PartitionId) -> usize {
        let channel = self.channel_to(self.endpoint_for(to, partition));
        channel
            .filter(|channel| channel.established)
            .map_or(0, |channel| channel.lanes.append_capacity(partition))
    }

    /// The state of a partition's channel to a node, if bulk data in either direction may be delaying its messages.
    pub(crate) fn congestion(
        &self,
        connections: &Connections,
        to: NodeId,
        partition: PartitionId,
    ) -> Option<Congestion> {
        let key = self.channel_key(self.endpoint_for(to, partition))?;
        let channel = self.channels.get(key)?;
        let pipe = &connections.get(key)?.pipe;
        (channel.congested_at.is_some() || is_receiving_bulk(pipe)).then(|| {
            // The lanes do not know the partitions of the send in flight, so a blocked send counts for all of them.
            let is_blocked = pipe.is_sending()
                && channel.congested_at.is_some_and(|at| at.since(pipe.last_sent) >= self.options.heartbeat);
            let is_queued = is_blocked || channel.lanes.has_backlog_of(partition);
            Congestion { received_at: pipe.last_received, is_queued }
        })
    }

    /// The time at which bytes last arrived from a peer, if they belong to a bulk frame that is still incomplete.
    pub(crate) fn receiving_bulk_at(&self, connections: &Connections, from: PeerShard) -> Option<Monotonic> {
        let pipe = &connections.get(self.channel_key((from.node, from.shard))?)?.pipe;
        is_receiving_bulk(pipe).then_some(pipe.last_received)
    }

    /// The key of the connection that is registered as the channel to a peer.
    fn channel_key(&self, endpoint: PeerEndpoint) -> Option<SlabKey> {
        self.peers.get(&endpoint)?.channel
    }

    fn channel_to(&self, endpoint: PeerEndpoint) -> Option<&Channel> {
        self.channels.get(self.channel_key(endpoint)?)
    }

    /// Takes the frames of a connection's next send.
    pub(crate) fn take_outgoing(&mut self, io: &dyn Io, key: SlabKey, pipe: &Pipe) -> Outgoing {
        let Some(channel) = self.channels.get_mut(key) else { return Outgoing::default() };
        if channel.lanes.bulk_bytes() > 0 {
            channel.update_budget(io, pipe);
        }
        // If the queue has no room for the largest append, a replica may be waiting for the bytes that this send
        // releases. The send must then not be quiet, so that its completion wakes the event loop.
        let has_room = channel.lanes.remaining_capacity() >= APPEND_BYTES_MAX;
        let frames = channel.lanes.take_send(channel.established, self.durable_position);
        Outgoing { frames, is_quiet: has_room && channel.established && channel.lanes.is_empty() }
    }

    /// Releases the messages of a completed send.
    pub(crate) fn on_sent(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let Some(channel) = self.channels.get_mut(key) else { return };
        channel.lanes.on_sent();
        if !channel.lanes.is_empty() {
            cx.connections.mark_dirty(key);
        }
    }

    /// Processes the complete frames of a connection, then receives more.
    pub(crate) fn read(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        if let Err(error) = self.process_frames(cx, key) {
            let node = self.channels.get(key).and_then(Channel::node);
            let sender = node.map_or("peer".into(), |node| format!("node {node}"));
            let jitter = cx.connections.reject_invalid(cx.io, key, &sender, &error);
            self.remove(cx, key, jitter);
        }
    }

    fn process_frames(&mut self, cx: &mut NetContext<'_>, key: SlabKey) -> Result<(), WireError> {
        while let (Some(channel), Some(connection)) =
            (self.channels.get_mut(key), cx.connections.get_mut(key))
        {
            let inbound = &mut connection.pipe.inbound;
            let Some(header) = inbound.frame()? else {
                connection.pipe.receive(cx.io);
                break;
            };
            let [epoch, batch, ..] = header.fields;
            match header.kind {
                FrameKind::Messages
                | FrameKind::Append
                | FrameKind::Fetched
                | FrameKind::ShardHeartbeat
                | FrameKind::Fragment
                    if !channel.established =>
                {
                    // The peer considers the channel established but this node does not, so a hello was lost.
                    tracing::debug!(
                        node = channel.node().map(NodeId::get),
                        "received a message before the handshake completed; connection closed"
                    );
                    self.close(cx, key);
                    break;
                }
                kind @ (FrameKind::Messages | FrameKind::Append | FrameKind::Fetched) => {
                    if let Some(from) = channel.peer() {
                        self.peer_epochs.record_durable((from.node, from.shard), epoch, batch);
                        let payload = inbound.payload();
                        deliver_messages(channel, from, kind, inbound.meta(), payload, cx.events)?;
                    }
                }
                FrameKind::Fragment => {
                    if let Some(from) = channel.peer()
                        && let Some((kind, payload)) =
                            channel.reassembly.push(&cx.io.buffers(), &header, &inbound.payload())?
                    {
                        self.peer_epochs.record_durable((from.node, from.shard), epoch, batch);
                        deliver_messages(channel, from, kind, inbound.meta(), payload, cx.events)?;
                    }
                }
                FrameKind::ShardHeartbeat => {
                    if let Some(from) = channel.peer() {
                        self.peer_epochs.record_durable((from.node, from.shard), epoch, batch);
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
                FrameKind::Rejected => {
                    let rejection = Rejection::decode(&header, inbound.meta())?;
                    inbound.advance();
                    self.on_rejection(cx, key, &rejection);
                    continue;
                }
                kind => return Err(WireError::Unexpected(kind)),
            }
            inbound.advance();
        }
        Ok(())
    }

    // --- changes of this node and of the address book ----------------------------------------------------

    /// Updates this node's hello and, if it has changed, sends it on every connection.
    pub(crate) fn update_hello(&mut self, io: &mut dyn Io, connections: &mut Connections, hello: Hello) {
        let Some(local) = self.hello.as_mut().filter(|local| **local != hello) else { return };
        if local.epoch_history != hello.epoch_history {
            self.channels.values_mut().for_each(|channel| channel.has_sent_stale_hello = true);
        }
        *local = hello;
        let resend_hello = true;
        self.recheck_hellos(io, connections, resend_hello);
    }

    /// Closes every connection and allows no new ones, because this node is excluded from the cluster.
    pub(crate) fn exclude_self(&mut self, io: &mut dyn Io, connections: &mut Connections) {
        let Some(local) = &mut self.hello else { return };
        local.excluded = true;
        let reason = HelloRejected::Excluded { node: local.node }.to_string();
        let cx = &mut NetContext { io, connections, events: &mut Vec::new() };
        for key in self.channels.keys() {
            self.close_with_reason(cx, key, RejectionCode::Identity, &reason);
        }
        self.deferred_events.append(cx.events);
    }

    /// Closes the channel to a peer that violated the protocol for a partition, and sends it the reason.
    pub(crate) fn report_violation(
        &mut self,
        io: &mut dyn Io,
        connections: &mut Connections,
        node: NodeId,
        partition: PartitionId,
        reason: &str,
    ) {
        let endpoint = self.endpoint_for(node, partition);
        let Some(key) = self.channel_key(endpoint) else { return };
        let cx = &mut NetContext { io, connections, events: &mut Vec::new() };
        self.close_with_reason(
            cx,
            key,
            RejectionCode::ProtocolViolation,
            &format!("protocol violation: {reason}"),
        );
        let now = cx.io.clock().now;
        let random = cx.io.random();
        if let Some(peer) = self.peers.get_mut(&endpoint) {
            peer.back_off_fully(now, random);
        }
        self.deferred_events.append(cx.events);
    }

    /// Applies a new address book, and dials the peers that are not connected.
    pub(crate) fn set_addresses(
        &mut self,
        io: &mut dyn Io,
        connections: &mut Connections,
        addresses: &AddressBook,
    ) {
        // Announce new addresses and members to the peers, because they may have no other way to learn about them.
        let resend_hello = self.hello.as_ref().is_some_and(|local| local.shard == 0)
            && !(self.addresses.iter().eq(addresses.iter())
                && self.addresses.allowlist() == addresses.allowlist());
        self.addresses = addresses.clone();
        // The hellos on this shard's own channels may be newer than those in the node's address book.
        for (_, channel) in self.channels.iter() {
            channel
                .hello
                .iter()
                .filter(|_| channel.is_live)
                .for_each(|hello| _ = self.addresses.record_shards(hello.node, hello.shards()));
        }
        let now = io.clock().now;
        let mut desired_peers: BTreeMap<PeerEndpoint, Vec<Address>> =
            addresses.peers().flat_map(|node| self.shards_of(node)).collect();
        desired_peers.keys().for_each(|endpoint| _ = self.ensure_peer(io, *endpoint));
        self.peers.retain(|endpoint, peer| {
            peer.set_addresses(desired_peers.remove(endpoint).unwrap_or_default(), now, io.random());
            !peer.is_unused()
        });
        self.recheck_hellos(io, connections, resend_hello);
        self.dial(io, now);
    }

    /// Checks every peer's last hello against the current state. If `resend_hello` is set, also sends this node's hello
    /// again.
    fn recheck_hellos(&mut self, io: &mut dyn Io, connections: &mut Connections, resend_hello: bool) {
        let now = io.clock().now;
        let cx = &mut NetContext { io, connections, events: &mut Vec::new() };
        for key in self.channels.keys() {
            let Some(local) = &self.hello else { return };
            let Some(channel) = self.channels.get_mut(key) else { continue };
            if channel.probe.is_some() {
                continue; // a probe must not get the full hello, because the other end may be an unknown node
            }
            if resend_hello || !channel.established {
                channel.send_hello(local, &self.addresses, now);
            }
            if let Some(peer_hello) = &channel.hello {
                let node = peer_hello.node;
                match check_hello(
                    local,
                    &self.addresses,
                    &self.peer_epochs,
                    peer_hello,
                    (&self.trust, cx.connections.identity(key)),
                ) {
                    Ok(_) if !channel.is_live => {}
                    Ok(outcome) => self.apply_hello_outcome(cx, key, node, &outcome),
                    // This rejection would make the peer exclude itself permanently, so it must be based only on a
                    // fresh hello. Close the connection instead, which makes the peer reconnect and send a new hello.
                    Err(HelloRejected::RolledBack { .. } | HelloRejected::Outdated { .. }) => {
                        self.close(cx, key)
                    }
                    Err(rejection) => {
                        let reason = rejection.to_string();
                        self.reject(cx, key, node, rejection_code(&rejection), &reason);
                    }
                }
            }
            cx.connections.mark_dirty(key);
        }
        self.deferred_events.append(cx.events);
    }

    /// Adds a peer unless it is already known. Returns `false` if the peer table is full.
    fn ensure_peer(&mut self, io: &mut dyn Io, endpoint: PeerEndpoint) -> bool {
        if !self.peers.contains_key(&endpoint) {
            if self.peers.len() >= PEERS_MAX {
                return false;
            }
            let node = endpoint.0;
            let local_node = self.options.node;
            let heartbeat = self.options.heartbeat;
            let nonce = io.random();
            self.peers.insert(endpoint, Peer::new(local_node, node, heartbeat, io.clock().now, nonce));
        }
        true
    }

    /// The shards of `node` that this shard connects to, and their addresses. Shard 0 of each node connects to shard 0
    /// of every other node, and learns from its hello how many shards that node has.
    fn shards_of(&self, node: NodeId) -> Vec<(PeerEndpoint, Vec<Address>)> {
        let Some(local) = &self.hello else { return Vec::new() };
        let shard_zero = (local.shard == 0).then(|| ((node, ShardId(0)), self.addresses.candidates(node)));
        let Some((node_shards, node_address)) = self.addresses.shards(node).zip(self.addresses.get(&node))
        else {
            return shard_zero.into_iter().collect();
        };
        let local_shard = (ShardId(local.shard), local.shard_count);
        let shared_shards = (u32::from(local.shard == 0)..node_shards.shards).map(ShardId);
        let shared_shards =
            shared_shards.filter(|shard| share_partition(local_shard, (*shard, node_shards.shards)));
        shard_zero
            .into_iter()
            .chain(
                shared_shards.filter_map(|shard| {
                    Some(((node, shard), vec![node_shards.address(node_address, shard)?]))
                }),
            )
            .collect()
    }

    /// Records a peer node's shard count and ports from its hello.
    fn record_host(&mut self, cx: &mut NetContext<'_>, hello: &Hello) {
        if self.addresses.record_shards(hello.node, hello.shards()) {
            let addresses = self.addresses.clone();
            self.set_addresses(cx.io, cx.connections, &addresses);
        }
    }

    // --- dialling ----------------------------------------------------------------------------------------

    /// Whether there is a connection to this peer that will not be replaced by another one.
    fn is_connected(&self, endpoint: PeerEndpoint) -> bool {
        self.channel_to(endpoint)
            .zip(self.hello.as_ref())
            .is_some_and(|(channel, local)| channel.is_sufficient(local))
    }

    pub(crate) fn is_fully_connected(&self) -> bool {
        self.peers.keys().all(|endpoint| self.is_connected(*endpoint))
    }

    /// Dials the unconnected peers whose backoff has expired.
    fn dial(&mut self, io: &mut dyn Io, now: Monotonic) {
        if self.hello.as_ref().is_some_and(|local| local.excluded) {
            return;
        }
        let timeout = self.options.channel_timeout.max(CONNECT_TIMEOUT_MIN);
        let unconnected_peers: Vec<PeerEndpoint> =
            self.peers.keys().copied().filter(|endpoint| !self.is_connected(*endpoint)).collect();
        for endpoint in unconnected_peers {
            if self.peers.get(&endpoint).is_some_and(|peer| peer.is_dial_due(now)) {
                self.connect(io, endpoint, timeout);
            }
        }
    }

    /// Reconnects immediately to a peer whose channel broke. If its host refuses the connection, the peer's process has
    /// exited.
    fn check_liveness(&mut self, io: &mut dyn Io, endpoint: PeerEndpoint) {
        if self.is_connected(endpoint) || self.hello.as_ref().is_none_or(|local| local.excluded) {
            return;
        }
        let Some(peer) = self.peers.get_mut(&endpoint) else { return };
        if peer.liveness_checks > 0 && peer.can_dial() {
            (peer.liveness_checks, peer.next_address) = (peer.liveness_checks - 1, 0);
            self.connect(io, endpoint, self.options.channel_timeout.max(CONNECT_TIMEOUT_MIN));
        }
    }

    fn connect(&mut self, io: &mut dyn Io, endpoint: PeerEndpoint, timeout: Duration) {
        if let Some(peer) = self.peers.get_mut(&endpoint)
            && let Some(address) = peer.dial(self.last_attempt + 1, io.clock().now, timeout)
        {
            self.last_attempt += 1;
            self.dials.insert(self.last_attempt, endpoint);
            io.submit(io_tag(NetOp::Connect, SlabKey(self.last_attempt)), Op::Connect { address });
        }
    }

    /// Handles a completed connect.
    pub(crate) fn on_connect(
        &mut self,
        cx: &mut NetContext<'_>,
        attempt: u64,
        result: Result<Output, IoError>,
    ) {
        if let Some(probe) = self.probes.take_connecting(attempt) {
            return self.on_probe_connect(cx, attempt, probe, result);
        }
        let Some(endpoint) = self.dials.remove(&attempt) else { return };
        let (node, to_shard) = endpoint;
        let is_connected = self.is_connected(endpoint);
        let Some(peer) = self.peers.get_mut(&endpoint) else { return };
        let address = peer.dials.remove(&attempt);
        let local_nonce = peer.local_nonce;
        match result {
            Ok(Output::Connected { conn, .. }) if is_connected || peer.awaiting_hello.is_some() => {
                close_stray(cx.io, conn);
            }
            Ok(Output::Connected { conn, peer: remote }) => {
                let mut channel = Channel::new(attempt, &self.options.limits);
                (channel.dialled_node, channel.dialled_shard) = (Some(node), to_shard);
                (channel.local_nonce, channel.address) = (local_nonce, address);
                if let Some(local) = &self.hello {
                    channel.send_hello(local, &self.addresses, cx.io.clock().now);
                }
                let key = cx.connections.open(cx.io, conn, remote, ConnectionRole::Peer);
                self.channels.insert(key, channel);
                if let Some(peer) = self.peers.get_mut(&endpoint) {
                    peer.awaiting_hello = Some(key);
                }
                cx.connections.mark_dirty(key);
            }
            Err(error) => {
                tracing::debug!(%node, %error, "cannot connect to peer");
                peer.back_off(cx.io.clock().now, cx.io.random());
                // Only the first address counts, because a stale address refuses connections whether or not the process
                // is running.
                if error.kind == IoErrorKind::ConnectionRefused
                    && !is_connected
                    && address.as_ref() == peer.addresses.first()
                {
                    peer.liveness_checks = 0;
                    if let Some((exited_peer, _)) = peer.last_process.take() {
                        tracing::info!(%node, "the peer's process has exited: its host refuses connections");
                        cx.events.push(TransportEvent::ProcessExited(exited_peer));
                    }
                }
            }
            Ok(_) => {}
        }
    }

    // --- hellos and rejections ---------------------------------------------------------------------------

    /// Takes ownership of an accepted connection whose first frame was `hello`.
    pub(crate) fn adopt(&mut self, cx: &mut NetContext<'_>, key: SlabKey, hello: PeerHello) {
        let Some(connection) = cx.connections.get_mut(key) else { return };
        connection.become_peer();
        self.channels.insert(key, Channel::new(hello.attempt, &self.options.limits));
        self.on_hello(cx, key, hello);
        self.read(cx, key);
    }

    fn on_hello(&mut self, cx: &mut NetContext<'_>, key: SlabKey, received: PeerHello) {
        if self.hello.is_none() || cx.connections.get(key).is_none() {
            return;
        }
        let Some(channel) = self.channels.get(key) else { return };
        let node = received.hello.node;
        if let Some(identity) = cx.connections.identity(key).filter(|identity| identity.node() != Some(node))
        {
            let reason = format!(
                "the certificate is for {}, but the handshake claims to be from node {node}",
                identity.principal
            );
            let jitter = cx.connections.deny(cx.io, key, &reason);
            return self.remove(cx, key, jitter);
        }
        if channel.probe.is_some() {
            return self.finish_probe(cx, key, Ok(received));
        }
        if received.is_introduction {
            return self.respond_to_probe(cx, key);
        }
        if self.check_endpoints(cx, key, &received)
            && let Some(outcome) = self.check_identity(cx, key, &received)
        {
            self.update_channel(cx, key, received, outcome);
        }
    }

    /// Returns whether a hello comes from the expected node and shard, and is meant for this shard. Otherwise rejects
    /// the connection.
    fn check_endpoints(&mut self, cx: &mut NetContext<'_>, key: SlabKey, received: &PeerHello) -> bool {
        let Some(local) = &self.hello else { return false };
        let Some(remote) = cx.connections.get(key).map(Connection::remote) else { return false };
        let Some(channel) = self.channels.get(key) else { return false };
        let node = received.hello.node;
        let expected_node =
            channel.node().or(channel.dialled_node).filter(|expected_node| *expected_node != node);
        if let Some(expected_node) = expected_node {
            let reason = format!(
                "expected node {expected_node} at {remote}, but found node {node}. If this persists, correct \
                 [cluster] nodes"
            );
            // The two nodes may have swapped addresses, so report this address as a hint for the node that responded.
            if received.hello.shard == 0
                && received.hello.cluster_name == local.cluster_name
                && cx
                    .connections
                    .identity(key)
                    .is_none_or(|identity| self.trust.is_member(self.addresses.allowlist(), identity))
            {
                let hint = channel.address.clone().map(|address| (node, address));
                self.report_address_hints(cx, hint.into_iter().collect());
            }
            self.reject(cx, key, expected_node, RejectionCode::Identity, &reason);
            return false;
        }
        if received.to_shard != local.shard {
            let reason =
                format!("this is shard {} of node {}, not {}", local.shard, local.node, received.to_shard);
            self.reject(cx, key, node, RejectionCode::WrongShard, &reason);
            return false;
        }
        let shard = ShardId(received.hello.shard);
        if channel.dialled_node.is_some() && channel.dialled_shard != shard {
            let reason = format!(
                "{remote} identifies as shard {shard}, but shard {} was expected",
                channel.dialled_shard
            );
            self.reject(cx, key, node, RejectionCode::WrongShard, &reason);
            return false;
        }
        true
    }

    /// Returns the outcome of [`check_hello`] if this node accepts the peer. Otherwise rejects the connection.
    fn check_identity(
        &mut self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        received: &PeerHello,
    ) -> Option<HelloOutcome> {
        let local = self.hello.as_ref()?;
        let remote = cx.connections.get(key)?.remote();
        let channel = self.channels.get(key)?;
        let node = received.hello.node;
        match check_hello(
            local,
            &self.addresses,
            &self.peer_epochs,
            &received.hello,
            (&self.trust, cx.connections.identity(key)),
        ) {
            Ok(outcome) => Some(outcome),
            // The connection may have waited in the listener's backlog while its process exited and a new one started,
            // so the hello may simply be stale.
            Err(rejection @ HelloRejected::Outdated { .. }) if channel.dialled_node.is_none() => {
                tracing::debug!(%remote, %rejection, "hello rejected");
                self.close_with_reason(cx, key, RejectionCode::RolledBack, &rejection.to_string());
                None
            }
            Err(rejection) => {
                self.reject(cx, key, node, rejection_code(&rejection), &rejection.to_string());
                None
            }
        }
    }

    /// Records a valid hello in its channel, and responds if the peer still needs this node's hello. Rejects a hello
    /// that belongs to the handshake of another process.
    fn update_channel(
        &mut self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        received: PeerHello,
        outcome: HelloOutcome,
    ) {
        let Some(local) = &self.hello else { return };
        let Some(channel) = self.channels.get_mut(key) else { return };
        let node = received.hello.node;
        let endpoint = (node, ShardId(received.hello.shard));
        let now = cx.io.clock().now;
        let is_from_other_process = channel
            .hello
            .as_ref()
            .is_some_and(|previous_hello| previous_hello.process_nonce != received.hello.process_nonce);
        let is_for_other_process = received.to_process != 0 && received.to_process != channel.local_nonce;
        if is_from_other_process || is_for_other_process {
            let reason = format!(
                "stale handshake: it was sent to an earlier process of node {}, or by an earlier process of node \
                 {node}",
                local.node
            );
            return self.reject(cx, key, node, RejectionCode::Identity, &reason);
        }
        channel.is_live |= received.to_process != 0;
        channel.known_registration_version = received.known_registration_version;
        let previous_hello = channel.hello.replace(received.hello.clone());
        let is_first_hello = previous_hello.is_none();
        let bootstrapped_now = received.hello.bootstrapped.is_some()
            && previous_hello.is_none_or(|hello| hello.bootstrapped.is_none());
        // A peer that repeats its hello over an established channel has missed this node's hello.
        let peer_missed_hello =
            channel.established && now.since(channel.hello_sent_at) >= self.options.channel_timeout;
        if peer_missed_hello {
            channel.send_hello(local, &self.addresses, now);
            cx.connections.mark_dirty(key);
        }
        if is_first_hello && !self.register(cx, key, endpoint) {
            return;
        }
        if (is_first_hello || bootstrapped_now) && !self.is_connected(endpoint) {
            let now = cx.io.clock().now;
            let random = cx.io.random();
            self.peers.get_mut(&endpoint).into_iter().for_each(|peer| peer.dial_soon(now, random));
        }
        let Some(local) = &self.hello else { return };
        let Some(channel) = self.channels.get_mut(key) else { return };
        let dialled = channel.dialled_node.is_some();
        let is_live = channel.is_live;
        if !channel.has_echoed_nonce {
            channel.send_hello(local, &self.addresses, now);
            cx.connections.mark_dirty(key);
        }
        // A hello that does not echo this process's nonce may be a replay, so it must not change durable state.
        if is_live {
            self.on_live_hello(cx, key, received, outcome, dialled);
        }
    }

    /// Reports the contents of a hello that cannot be a replay to the node, and applies its outcome. `dialled` is
    /// whether this node opened the connection.
    fn on_live_hello(
        &mut self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        received: PeerHello,
        outcome: HelloOutcome,
        dialled: bool,
    ) {
        let node = received.hello.node;
        let is_trusted =
            cx.connections.identity(key).is_some() && (dialled || outcome == HelloOutcome::Established);
        if is_trusted && received.allowlist.replaces(self.addresses.allowlist()) {
            cx.events.push(TransportEvent::AddressUpdate(AddressUpdate::PeerAllowlist(received.allowlist)));
        }
        self.record_host(cx, &received.hello);
        cx.events.push(TransportEvent::Hello {
            hello: Box::new(received.hello),
            dialled,
            admitted: received.admitted,
        });
        self.apply_hello_outcome(cx, key, node, &outcome);
        if outcome == HelloOutcome::Established {
            self.report_address_hints(cx, received.known_nodes);
            self.check_registration(cx, node);
        }
    }

    /// Handles the first hello on a connection: either makes the connection the only channel to the peer, or closes it.
    /// Returns whether the connection is kept.
    fn register(&mut self, cx: &mut NetContext<'_>, key: SlabKey, endpoint: PeerEndpoint) -> bool {
        let node = endpoint.0;
        if !self.ensure_peer(cx.io, endpoint) {
            let reason = format!("node {} has reached its limit of known peers", self.options.node);
            self.reject(cx, key, node, RejectionCode::TooManyConnections, &reason);
            return false;
        }
        let Some(old_key) = self.peers.get(&endpoint).map(|peer| peer.channel) else { return false };
        let Some(local) = self.hello.as_ref() else { return false };
        let now = cx.io.clock().now;
        let channel_and_silence = |key: SlabKey| {
            Some((self.channels.get(key)?, now.since(cx.connections.get(key)?.pipe.last_received)))
        };
        if let (Some(old_key), Some((new_channel, _))) = (old_key, channel_and_silence(key)) {
            let timeout = self.options.election_timeout;
            let surviving_channel = channel_and_silence(old_key).filter(|(old_channel, silent_for)| {
                !new_channel.replaces(old_channel, local, *silent_for, timeout)
            });
            let process_nonce_of =
                |channel: &Channel| channel.hello.as_ref().map(|hello| hello.process_nonce);
            if let Some((old_channel, _)) = surviving_channel {
                if process_nonce_of(old_channel) == process_nonce_of(new_channel) {
                    self.close_with_reason(
                        cx,
                        key,
                        RejectionCode::Duplicate,
                        "duplicate connection: another connection between these shards is kept",
                    );
                } else {
                    let reason = format!(
                        "node {} is already connected to another process of node {node}. If two processes use the \
                         same data directory or copies of it, stop one of them. If node {node} just restarted, the \
                         old connection expires in {} ms",
                        self.options.node,
                        timeout.as_millis()
                    );
                    self.reject(cx, key, node, RejectionCode::DuplicateProcess, &reason);
                }
                return false;
            }
            self.close_with_reason(
                cx,
                old_key,
                RejectionCode::Duplicate,
                "duplicate connection: another connection between these shards is kept",
            );
        }
        if let Some(peer) = self.peers.get_mut(&endpoint) {
            peer.channel = Some(key);
            if peer.awaiting_hello == Some(key) {
                peer.awaiting_hello = None;
            }
            let local_nonce = peer.local_nonce;
            if let Some(channel) = self.channels.get_mut(key) {
                channel.local_nonce = local_nonce;
            }
        }
        true
    }

    /// Applies the outcome of checking a live peer's hello, either when it arrives or after this node's state has
    /// changed.
    fn apply_hello_outcome(
        &mut self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        node: NodeId,
        outcome: &HelloOutcome,
    ) {
        let Some(connection) = cx.connections.get(key) else { return };
        let Some(channel) = self.channels.get_mut(key) else { return };
        if *outcome != HelloOutcome::Established {
            return;
        }
        if let Some(hello) = &channel.hello
            // Do not record the epochs of a data directory that the consistent core has not admitted, because it may
            // belong to an unknown node.
            && (!hello.joined || self.addresses.admits(node, hello.incarnation))
            && self.peer_epochs.record(((node, ShardId(hello.shard)), hello.incarnation), &hello.epoch_history)
        {
            cx.events.push(TransportEvent::PeerEpochsChanged(self.peer_epochs.clone()));
        }
        if !std::mem::replace(&mut channel.established, true) {
            let remote = connection.remote();
            let tls = connection.pipe.has_layer();
            tracing::info!(%node, %remote, tls, "channel up");
            let Some(shard) = channel.peer() else { return };
            let process_nonce = channel.hello.as_ref().map_or(0, |hello| hello.process_nonce);
            // If the previous channel led to another process of the peer, that process has exited.
            let previous_process = self
                .peers
                .get_mut(&(node, shard.shard))
                .and_then(|peer| peer.last_process.replace((shard, process_nonce)));
            cx.events.extend(
                previous_process
                    .filter(|(_, previous_nonce)| *previous_nonce != process_nonce)
                    .map(|(peer, _)| TransportEvent::ProcessExited(peer)),
            );
            cx.events.push(TransportEvent::Up(shard));
        }
    }

    fn on_rejection(&mut self, cx: &mut NetContext<'_>, key: SlabKey, rejection: &Rejection) {
        let Some(remote) = cx.connections.get(key).map(Connection::remote) else { return };
        let Some(channel) = self.channels.get(key) else { return };
        let endpoint = channel.endpoint();
        let node = endpoint.map(|(node, _)| node);
        let is_outbound = channel.dialled_node.is_some();
        // Shards other than shard 0 are never dialled at an unconfirmed address.
        let is_confirmed_address = |(node, address)| {
            channel.dialled_shard != ShardId(0) || self.addresses.is_trusted_address(node, address)
        };
        let dialled_confirmed_address =
            channel.dialled_node.zip(channel.address.as_ref()).is_some_and(is_confirmed_address);
        // Only a rejection from a cluster member may lead to the exclusion of this node.
        let is_member = |identity: &VerifiedIdentity| {
            identity.node() == node && self.trust.is_member(self.addresses.allowlist(), identity)
        };
        let may_exclude = dialled_confirmed_address && cx.connections.identity(key).is_none_or(is_member);
        // The peer may have learned of this node's newer WAL epoch over another connection, and compared the earlier
        // hello against it. The next connection carries the current hello.
        let is_stale = channel.has_sent_stale_hello && rejection.code == Some(RejectionCode::RolledBack);
        if channel.probe.is_some() {
            return self.finish_probe(cx, key, Err(format!("it rejects this node: {}", rejection.reason)));
        }
        self.close(cx, key);
        if is_stale || rejection.code == Some(RejectionCode::Duplicate) {
            return;
        }
        let now = cx.io.clock().now;
        let random = cx.io.random();
        if let Some(peer) = endpoint.and_then(|endpoint| self.peers.get_mut(&endpoint)) {
            match rejection.code {
                // The peer is at its connection limit for now.
                Some(RejectionCode::TooManyConnections) => peer.back_off(now, random),
                // Confirm this over a connection that this node dials, on which no impostor can respond.
                Some(RejectionCode::RolledBack | RejectionCode::Replaced) if !is_outbound => {
                    peer.dial_soon(now, random)
                }
                // This node is about to be admitted.
                Some(RejectionCode::NotAdmitted) => peer.back_off(now, random),
                // The peer accepts this node once it notices that the older process's channel is dead.
                Some(RejectionCode::DuplicateProcess) => peer.back_off(now, random),
                _ => peer.back_off_fully(now, random),
            }
        }
        let exclusion = match rejection.code {
            Some(RejectionCode::Replaced) => Some(ReportedExclusion::Replaced),
            Some(RejectionCode::RolledBack) => Some(ReportedExclusion::RolledBack),
            _ => None,
        };
        if let Some(node) = node
            && (exclusion.is_some()
                || matches!(
                    rejection.code,
                    Some(RejectionCode::Identity | RejectionCode::DuplicateProcess | RejectionCode::Denied)
                ))
        {
            let reason = format!("node {node} rejects this node: {}", rejection.reason);
            cx.events.push(TransportEvent::Rejected {
                node,
                reason,
                exclusion: exclusion.filter(|_| may_exclude),
            });
        }
        let subject = node.map_or(remote.to_string(), |node| format!("node {node}"));
        if cx.connections.is_new_warning(subject.clone(), &rejection.reason) {
            tracing::warn!(%remote, reason = rejection.reason, "{subject} rejects this node");
        }
    }

    /// Rejects a peer, logs the reason, and backs off if this node dialled it.
    fn reject(
        &mut self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        peer_node: NodeId,
        code: RejectionCode,
        reason: &str,
    ) {
        let Some(remote) = cx.connections.get(key).map(Connection::remote) else { return };
        let dialled_endpoint =
            self.channels.get(key).and_then(|channel| Some((channel.dialled_node?, channel.dialled_shard)));
        if cx.connections.is_new_warning(format!("node {peer_node}"), reason) {
            tracing::warn!(%remote, reason, "peer rejected");
        }
        if dialled_endpoint.is_none() && cx.connections.identity(key).is_some() {
            cx.connections.audit_rejection(key, reason);
        }
        self.close_with_reason(cx, key, code, reason);
        if matches!(code, RejectionCode::Identity | RejectionCode::Replaced | RejectionCode::RolledBack) {
            let reason = format!("this node rejects node {peer_node}: {reason}");
            cx.events.push(TransportEvent::Rejected { node: peer_node, reason, exclusion: None });
        }
        let now = cx.io.clock().now;
        let random = cx.io.random();
        if let Some(peer) = dialled_endpoint.and_then(|endpoint| self.peers.get_mut(&endpoint)) {
            peer.back_off_fully(now, random);
        }
    }

    // --- closing connections -----------------------------------------------------------------------------

    /// Closes a connection immediately.
    pub(crate) fn close(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let jitter = cx.connections.close(cx.io, key);
        self.remove(cx, key, jitter);
    }

    /// Closes a connection after sending the reason.
    fn close_with_reason(
        &mut self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        code: RejectionCode,
        reason: &str,
    ) {
        let jitter = cx.connections.reject(cx.io, key, code, reason);
        self.remove(cx, key, jitter);
    }

    /// Handles a connection that the other end closed, or that broke.
    pub(crate) fn on_disconnect(&mut self, cx: &mut NetContext<'_>, key: SlabKey, error: Option<&IoError>) {
        let Some(channel) = self.channels.get(key) else { return };
        let endpoint = channel.endpoint();
        let established = channel.established;
        if let Some(error) = error
            .filter(|_| cx.connections.get(key).is_some_and(|connection| connection.pipe.has_layer_failed()))
        {
            if channel.probe.is_some() {
                return self.finish_probe(cx, key, Err(error.message.clone()));
            }
            let node = endpoint.unwrap_or_default().0;
            let reason = error.message.clone();
            if cx.connections.is_new_warning(format!("node {node}"), &reason) {
                tracing::warn!(%node, reason, "no connection to a peer");
            }
            let reason = format!("no connection to node {node}: {reason}");
            cx.events.push(TransportEvent::Rejected { node, reason, exclusion: None });
        }
        if let (Some(endpoint), true) = (endpoint, established) {
            let node = endpoint.0;
            let reason = error.map_or("closed by the peer".to_owned(), ToString::to_string);
            tracing::info!(%node, reason, "channel down");
            if let Some(peer) = self.peers.get_mut(&endpoint).filter(|peer| peer.channel == Some(key)) {
                peer.liveness_checks = LIVENESS_CHECKS_MAX;
            }
        }
        self.close(cx, key);
        if let Some(endpoint) = endpoint {
            self.check_liveness(cx.io, endpoint);
        }
    }

    /// Drops the state of a closed connection, schedules the next connect, and notifies the shard.
    fn remove(&mut self, cx: &mut NetContext<'_>, key: SlabKey, jitter: Option<u64>) {
        let (Some(channel), Some(random)) = (self.channels.remove(key), jitter) else { return };
        if let Some((probe, address)) = channel.probe.zip(channel.address.as_ref()) {
            return on_probe_failed(
                cx,
                probe,
                address,
                "the connection closed before the handshake completed",
            );
        }
        let now = cx.io.clock().now;
        let Some(endpoint) = channel.endpoint() else { return };
        let Some(peer) = self.peers.get_mut(&endpoint) else { return };
        if peer.awaiting_hello == Some(key) {
            peer.awaiting_hello = None;
            peer.back_off(now, random);
        }
        if peer.channel == Some(key) {
            peer.channel = None;
            if channel.established {
                peer.next_address = 0;
                peer.dial_soon(now, random);
            } else {
                peer.back_off(now, random);
            }
            if let Some(peer) = channel.peer().filter(|_| channel.is_live) {
                cx.events.push(TransportEvent::Down(peer));
            }
        }
    }

    // --- timers ------------------------------------------------------------------------------------------

    /// Returns the reason if a connection must be closed. Otherwise sends a hello or a keepalive if one is due.
    pub(crate) fn check_timeouts(
        &mut self,
        cx: &mut NetContext<'_>,
        key: SlabKey,
        now: Monotonic,
    ) -> Option<&'static str> {
        let channel = self.channels.get_mut(key)?;
        let connection = cx.connections.get(key)?;
        let pipe = &connection.pipe;
        let timeout = self.options.channel_timeout;
        if channel.probe.is_some() {
            return (connection.age(now) >= timeout).then_some("timed out waiting for the handshake");
        }
        let peer_heartbeat_ms = channel.hello.as_ref().map_or(0, |hello| hello.heartbeat_ms);
        let peer_timeout = CHANNEL_TIMEOUT_HEARTBEATS
            * Duration::from_millis(u64::from(peer_heartbeat_ms)).min(HEARTBEAT_MAX);
        if now.since(pipe.last_received) >= timeout.max(peer_timeout) {
            return Some("nothing was received within the channel timeout");
        }
        if channel.lanes.shard_heartbeat_count() > SHARD_HEARTBEATS_MAX {
            return Some("the peer is not reading its messages");
        }
        channel.observe_link(cx.io, pipe, self.options.heartbeat);
        if !channel.established
            && channel.hello.is_some()
            && now.since(channel.hello_sent_at) >= timeout
            && let Some(local) = &self.hello
        {
            channel.send_hello(local, &self.addresses, now);
            cx.connections.mark_dirty(key);
        } else if now.since(pipe.last_sent) >= self.options.heartbeat
            && channel.hello.is_some()
            && channel.lanes.is_empty()
            && !pipe.is_sending()
        {
            cx.connections.send_keepalive(cx.io, key);
        }
        None
    }

    /// Dials the unconnected peers, probes the seeds, and verifies the addresses that the peers advertise.
    pub(crate) fn tick(&mut self, cx: &mut NetContext<'_>) {
        // Peers are removed here rather than when a connection ends, because another connection may be about to replace
        // it.
        self.peers.retain(|_, peer| !peer.is_unused());
        let now = cx.io.clock().now;
        if self.trust.expire_invitation(self.addresses.allowlist(), now) {
            let resend_hello = false;
            self.recheck_hellos(cx.io, cx.connections, resend_hello);
        }
        self.dial(cx.io, now);
        self.probe_seeds(cx.io);
        // Visit each node once, by skipping the remaining shards of the node that was just checked.
        let mut lower_bound = Bound::Unbounded;
        while let Some((&(node, _), _)) = self.peers.range((lower_bound, Bound::Unbounded)).next() {
            self.check_registration(cx, node);
            lower_bound = Bound::Excluded((node, ShardId(u32::MAX)));
        }
    }

    // --- probes ------------------------------------------------------------------------------------------

    fn start_probe(&mut self, io: &mut dyn Io, purpose: ProbePurpose, address: Address) {
        self.last_attempt += 1;
        self.probes.begin(self.last_attempt, purpose, address.clone());
        io.submit(io_tag(NetOp::Connect, SlabKey(self.last_attempt)), Op::Connect { address });
    }

    /// Probes the address of a node that is to be admitted to the cluster. `is_advertised` is set if the address is the
    /// one that the node itself advertises.
    pub(crate) fn probe_for_admission(
        &mut self,
        io: &mut dyn Io,
        lookup: LookupId,
        address: Address,
        is_advertised: bool,
    ) {
        if !self.probes.has_room_for_admission() {
            let result =
                Err(NotFound { is_retryable: true, reason: "too many node lookups are in progress".into() });
            return self.deferred_events.push(TransportEvent::Probed { lookup, result });
        }
        self.start_probe(io, ProbePurpose::Admission { lookup, is_advertised }, address);
    }

    /// Probes the seeds for the addresses of other nodes, as long as any peer is not connected.
    fn probe_seeds(&mut self, io: &mut dyn Io) {
        if self.options.seeds.is_empty()
            || self.hello.as_ref().is_none_or(|local| local.shard != 0 || local.excluded)
        {
            return;
        }
        let connected_nodes =
            self.addresses.peers().filter(|node| self.shard_zero_channel(*node).is_some()).count();
        if connected_nodes > 0 && connected_nodes == self.addresses.peers().count() {
            return;
        }
        let interval = if connected_nodes > 0 { PROBE_INTERVAL_CONNECTED } else { PROBE_INTERVAL };
        for (index, seed) in self.options.seeds.clone().into_iter().enumerate() {
            if self.probes.is_due(ProbePurpose::Seed(index), io.clock().now, interval) {
                self.start_probe(io, ProbePurpose::Seed(index), seed);
            }
        }
    }

    /// The established channel between shard 0 of this node and shard 0 of `node`. Returns `None` on any other shard.
    fn shard_zero_channel(&self, node: NodeId) -> Option<&Channel> {
        let is_shard_zero = self.hello.as_ref()?.shard == 0;
        self.channel_to((node, ShardId(0))).filter(|channel| is_shard_zero && channel.established)
    }

    /// Compares a node's registration in the hello on its channel with the address book. Only that hello counts, so a
    /// second process with the same node id changes nothing while the channel is up.
    fn check_registration(&mut self, cx: &mut NetContext<'_>, node: NodeId) {
        let Some(channel) = self.shard_zero_channel(node) else { return };
        let local_registration = self.hello.as_ref().and_then(|local| local.registration.as_ref());
        if local_registration
            .is_some_and(|registration| registration.version < channel.known_registration_version)
        {
            cx.events.push(TransportEvent::AddressUpdate(AddressUpdate::KnownVersion(
                channel.known_registration_version,
            )));
        }
        let Some(hello) = &channel.hello else { return };
        if hello.registration.as_ref() == self.addresses.registration(node, hello.incarnation) {
            return;
        }
        let Some(advertised) = hello
            .directory_registration()
            .filter(|advertised| self.addresses.registration_update(advertised).is_some())
        else {
            return;
        };
        let address = &advertised.registration.address;
        // Adopt the registration only if the node is known to be reachable at its address. Otherwise probe it first.
        if channel.address.as_ref() == Some(address) || self.addresses.get(&node) == Some(address) {
            cx.events.push(TransportEvent::AddressUpdate(AddressUpdate::Registration(advertised)));
        } else if self.probes.is_due(ProbePurpose::DialBack(node), cx.io.clock().now, PROBE_INTERVAL) {
            self.start_probe(cx.io, ProbePurpose::DialBack(node), advertised.registration.address);
        }
    }

    /// Reports the addresses in `hints` that are new to this node.
    fn report_address_hints(&self, cx: &mut NetContext<'_>, mut hints: Vec<(NodeId, Address)>) {
        hints.retain(|(node, address)| self.addresses.is_new_hint(*node, address));
        if !hints.is_empty() {
            cx.events.push(TransportEvent::AddressUpdate(AddressUpdate::Hints(hints)));
        }
    }

    /// Handles the result of a probe's connect.
    fn on_probe_connect(
        &mut self,
        cx: &mut NetContext<'_>,
        attempt: u64,
        (purpose, address): (ProbePurpose, Address),
        result: Result<Output, IoError>,
    ) {
        match result {
            Ok(Output::Connected { conn, peer: remote }) => {
                let mut channel = Channel::new(attempt, &self.options.limits);
                (channel.probe, channel.address) = (Some(purpose), Some(address));
                self.introduction(attempt, false)
                    .into_iter()
                    .for_each(|hello| hello.put(channel.lanes.control_buffer()));
                let key = cx.connections.open(cx.io, conn, remote, ConnectionRole::Peer);
                self.channels.insert(key, channel);
                cx.connections.mark_dirty(key);
            }
            Ok(_) => {}
            Err(error) => {
                on_probe_failed(cx, purpose, &address, &format!("cannot connect to that address: {error}"))
            }
        }
    }

    /// Builds this node's introduction for a probe or for the response to a probe. A response also lists the known
    /// nodes, which every client learns anyway.
    fn introduction(&self, attempt: u64, is_response: bool) -> Option<PeerHello> {
        let local = self.hello.as_ref()?;
        let lists_nodes = is_response && local.bootstrapped.is_some();
        let known_nodes = self
            .addresses
            .iter()
            .filter(|_| lists_nodes)
            .map(|(node, address)| (node, address.clone()))
            .collect();
        let hello = local.introduction();
        let to_shard = local.shard;
        Some(PeerHello {
            hello,
            attempt,
            to_shard,
            is_introduction: true,
            known_nodes,
            ..PeerHello::default()
        })
    }

    /// Responds to a probe with this node's introduction, and closes the connection.
    fn respond_to_probe(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let mut response = Vec::new();
        self.introduction(0, true).into_iter().for_each(|hello| hello.put(&mut response));
        let jitter = cx.connections.linger(cx.io, key, response);
        self.remove(cx, key, jitter);
    }

    /// Closes a probe's connection and handles its result. `response` is the introduction, or the reason why none was
    /// received.
    fn finish_probe(&mut self, cx: &mut NetContext<'_>, key: SlabKey, response: Result<PeerHello, String>) {
        let Some(channel) = self.channels.get_mut(key) else { return };
        let Some((purpose, address)) = channel.probe.take().zip(channel.address.take()) else { return };
        let identity = cx.connections.identity(key).cloned();
        let non_member =
            identity.filter(|identity| !self.trust.is_member(self.addresses.allowlist(), identity));
        self.close(cx, key);
        let PeerHello { hello, mut known_nodes, .. } = match response {
            Ok(response) => response,
            Err(reason) => return on_probe_failed(cx, purpose, &address, &reason),
        };
        match purpose {
            ProbePurpose::Admission { lookup, is_advertised } => {
                let node = lookup.node;
                let is_former_member = !hello.joined
                    && hello.node == node
                    && !self.addresses.allowlist().members.contains_key(&node);
                non_member
                    .filter(|_| is_former_member)
                    .into_iter()
                    .for_each(|former| self.trust.invite(former, cx.io.clock().now));
                self.on_admission_response(cx, (lookup, is_advertised), &address, &hello);
            }
            _ if non_member.is_some() => {
                on_probe_failed(cx, purpose, &address, "the node at that address is not a member");
            }
            ProbePurpose::DialBack(node) => {
                let Some(peer_hello) =
                    self.shard_zero_channel(node).and_then(|channel| channel.hello.as_ref())
                else {
                    return;
                };
                let is_same_node = (hello.node, hello.shard, &hello.cluster_name, &hello.registration)
                    == (node, 0, &peer_hello.cluster_name, &peer_hello.registration);
                match peer_hello
                    .directory_registration()
                    .filter(|advertised| is_same_node && advertised.registration.address == address)
                {
                    Some(advertised) => {
                        cx.events.push(TransportEvent::AddressUpdate(AddressUpdate::Registration(advertised)))
                    }
                    None => {
                        on_probe_failed(cx, purpose, &address, "a different process responds at that address")
                    }
                }
            }
            ProbePurpose::Seed(_) => {
                // A node of another cluster is dialled anyway, because its rejection tells the operator what is wrong.
                if self.hello.as_ref().is_none_or(|local| local.cluster_name != hello.cluster_name) {
                    known_nodes.clear();
                }
                known_nodes.extend((hello.shard == 0).then_some((hello.node, address)));
                self.report_address_hints(cx, known_nodes);
            }
        }
    }

    /// Handles the introduction that an admission probe has received from `address`.
    fn on_admission_response(
        &mut self,
        cx: &mut NetContext<'_>,
        (lookup, is_advertised): (LookupId, bool),
        address: &Address,
        hello: &Hello,
    ) {
        let Some(local) = &self.hello else { return };
        let node = lookup.node;
        let result = match (validate_introduction(local, hello), hello.registration.clone()) {
            _ if node != hello.node => {
                Err(format!("found node {} at that address, not node {node}", hello.node))
            }
            (Err(rejection), _) => Err(rejection.to_string()),
            (Ok(pending_directory), Some(registration))
                if registration.address == *address && hello.shard == 0 =>
            {
                Ok(DiscoveredNode { pending_directory, registration })
            }
            (Ok(_), Some(registration)) if !is_advertised && registration.is_dialable() => {
                return self.probe_for_admission(cx.io, lookup, registration.address, true);
            }
            (Ok(_), _) => Err(format!(
                "node {node} does not advertise a reachable address: set node.advertise on that node"
            )),
        };
        cx.events.push(TransportEvent::Probed {
            lookup,
            result: result.map_err(|reason| NotFound { is_retryable: false, reason }),
        });
    }
}

/// Whether a frame with bulk data has arrived only in part.
fn is_receiving_bulk(pipe: &Pipe) -> bool {
    matches!(pipe.inbound.arriving_kind(), Some(FrameKind::Append | FrameKind::Fetched | FrameKind::Fragment))
}

/// Passes the messages of a frame to the shard.
fn deliver_messages(
    channel: &Channel,
    from: PeerShard,
    kind: FrameKind,
    meta: &[u8],
    payload: Bytes,
    events: &mut Vec<TransportEvent>,
) -> Result<(), WireError> {
    let event = |(partition, replicas, message), records| TransportEvent::Peer {
        from,
        message: PeerMessage { partition, replicas, message, records },
    };
    if kind == FrameKind::Messages {
        for addressed in wire::decode_messages(meta) {
            let addressed = addressed?;
            channel.check_sender(addressed.0, addressed.1)?;
            events.extend(once_with(|| event(addressed, BufferList::new())));
        }
    } else if kind == FrameKind::Append {
        for append in wire::decode_appends(meta, payload) {
            let (addressed, records) = append?;
            channel.check_sender(addressed.0, addressed.1)?;
            events.extend(once_with(|| event(addressed, BufferList::from_buf([records]))));
        }
    } else {
        let addressed = wire::decode_fetched(meta)?;
        channel.check_sender(addressed.0, addressed.1)?;
        events.push(event(addressed, BufferList::from_buf([payload])));
    }
    Ok(())
}

/// The wire code for the rejection of a hello.
fn rejection_code(rejection: &HelloRejected) -> RejectionCode {
    match rejection {
        HelloRejected::NotAdmitted { .. } | HelloRejected::NotMember { .. } => RejectionCode::NotAdmitted,
        HelloRejected::Replaced { .. } => RejectionCode::Replaced,
        HelloRejected::RolledBack { .. } | HelloRejected::Outdated { .. } => RejectionCode::RolledBack,
        _ => RejectionCode::Identity,
    }
}

/// Checks a peer's hello against the cluster's identity, the peer allowlist, and the peer's recorded WAL epochs.
fn check_hello(
    local: &Hello,
    addresses: &AddressBook,
    peer_epochs: &PeerEpochs,
    peer: &Hello,
    (trust, identity): (&Trust, Option<&VerifiedIdentity>),
) -> Result<HelloOutcome, HelloRejected> {
    let outcome = validate_hello(local, addresses, peer)?;
    identity.map_or(Ok(()), |identity| trust.check_hello(addresses.allowlist(), identity, peer))?;
    peer_epochs.validate(((peer.node, ShardId(peer.shard)), peer.incarnation), &peer.epoch_history).map_err(
        |reason| match reason {
            Contradiction::StaleHistory { .. } => HelloRejected::Outdated { node: peer.node, reason },
            _ => HelloRejected::RolledBack { node: peer.node, reason },
        },
    )?;
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::{Harness, connected_output};

    /// Starts node 1 of two, and completes its connect to node 2.
    fn dialled_network() -> (Harness, PeerNetwork, SlabKey) {
        let nodes = [1, 2].map(|node| (NodeId(node), format!("db{node}:1").parse::<Address>().unwrap()));
        let mut peers =
            PeerNetwork::new(NetOptions::new(NodeId(1), nodes.to_vec(), Duration::from_millis(50)));
        let mut harness = Harness::new();
        let hello = Hello { node: NodeId(1), shard_count: 1, ..Hello::default() };
        peers.start(&mut harness.io, &mut harness.connections, hello);
        harness.take_op(NetOp::Connect, SlabKey(1)).expect("the node with the lower id dials at once");
        peers.on_connect(&mut harness.cx(), 1, Ok(connected_output()));
        let key = harness.connections.keys()[0];
        harness
            .connections
            .flush(&mut harness.io, |key, connection, io| peers.take_outgoing(io, key, &connection.pipe));
        assert_eq!(harness.complete_send(key), FrameKind::Hello);
        (harness, peers, key)
    }

    /// Advances the clock by `after`, and returns whether the network starts its second connect.
    fn dials_again(harness: &mut Harness, peers: &mut PeerNetwork, after: Duration) -> bool {
        harness.io.clock.now = harness.io.clock.now.after(after);
        peers.tick(&mut harness.cx());
        harness.take_op(NetOp::Connect, SlabKey(2)).is_some()
    }

    #[test]
    fn message_before_hello_closes_connection_with_backoff() {
        let (mut harness, mut peers, key) = dialled_network();
        let mut frame = Vec::new();
        wire::put_frame(&mut frame, FrameKind::Messages, [0; 5], &[0; wire::SLOT_BYTES]);
        harness.receive(key, &frame);
        peers.read(&mut harness.cx(), key);
        assert_eq!((harness.connections.role(key), harness.events.len()), (Some(ConnectionRole::Closed), 0));
        assert!(!dials_again(&mut harness, &mut peers, Duration::ZERO));
        assert!(dials_again(&mut harness, &mut peers, Duration::from_secs(1)));
    }

    #[test]
    fn excluded_node_rejects_peers_and_stops_dialling() {
        let (mut harness, mut peers, key) = dialled_network();
        peers.exclude_self(&mut harness.io, &mut harness.connections);
        assert_eq!(harness.complete_send(key), FrameKind::Rejected);
        assert!(!dials_again(&mut harness, &mut peers, Duration::from_secs(60)));
    }
}
