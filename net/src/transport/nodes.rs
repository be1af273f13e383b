//! The nodes that the transport knows, and the search for nodes that are to be admitted.

use super::{NetTransport, Role};
use crate::peers::{At, Peer};
use crate::wire::{NODES_MAX, PeerHello, RefusalCode};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::formation::{Hello, HelloRefused, Verdict, judge, judge_newcomer};
use tidelog::internal::openings::PeerOpenings;
use tidelog::internal::transport::{Event, NotFound, owner, share_partition};
use tidelog_connection::{Key, NetOp, token};
use tidelog_io::{Io, IoError, Op, Output};
use tidelog_types::{Incarnation, NodeId, PartitionId, ShardId};

/// Most shards of other nodes that a shard knows.
pub(super) const PEERS_MAX: usize = 4 * NODES_MAX;
/// Most searches at the same time.
const SEEKS_MAX: usize = 16;

/// The code that goes with the reason of a refusal.
pub(super) fn code_of(refused: &HelloRefused) -> RefusalCode {
    match refused {
        HelloRefused::NotAdmitted { .. } => RefusalCode::NotAdmitted,
        HelloRefused::Replaced { .. } => RefusalCode::Replaced,
        HelloRefused::Older { .. } => RefusalCode::Older,
        _ => RefusalCode::Identity,
    }
}

/// Judges a peer by what the cluster is, and by what this node remembers of the peer.
pub(super) fn judge_all(
    own: &Hello,
    book: &AddressBook,
    openings: &PeerOpenings,
    peer: &Hello,
) -> Result<Verdict, HelloRefused> {
    let verdict = judge(own, book, peer)?;
    openings
        .judge(((peer.node, ShardId(peer.shard)), peer.incarnation), &peer.openings)
        .map_err(|why| HelloRefused::Older { node: peer.node, why })?;
    Ok(verdict)
}

impl NetTransport {
    /// The nodes with their addresses, for clients.
    pub(super) fn nodes(&self) -> Vec<(NodeId, String)> {
        let own = |(node, _): &(NodeId, SocketAddr)| *node == self.options.node;
        let mut nodes: BTreeMap<NodeId, SocketAddr> = self.book.iter().collect();
        nodes.extend(self.options.nodes.iter().copied().filter(own));
        nodes.into_iter().take(NODES_MAX).map(|(node, address)| (node, address.to_string())).collect()
    }

    /// Judges every peer's last hello by what is known now. `says`: this node has something new to say as
    /// well.
    pub(super) fn judge_again(&mut self, io: &mut dyn Io, says: bool) {
        let now = io.clock().now;
        let mut events = Vec::new();
        for key in self.conns.keys() {
            let Some(own) = &self.hello else { return };
            let Some(conn) = self.conns.get_mut(key) else { continue };
            let Role::Peer(channel) = &mut conn.role else { continue };
            if channel.seeks {
                continue; // who listens there may be a stranger
            }
            if says || !channel.established {
                NetTransport::say_hello(own, &self.book, channel, now);
            }
            if let Some(theirs) = &channel.hello {
                let node = theirs.node;
                match judge_all(own, &self.book, &self.openings, theirs) {
                    Ok(_) if !channel.present => {}
                    Ok(verdict) => self.judged(key, node, &verdict, &mut events),
                    // The peer bars itself for good on this verdict, so only a new hello can lead to it.
                    Err(HelloRefused::Older { .. }) => self.close(io, key, &mut events),
                    Err(refused) => {
                        let reason = refused.to_string();
                        self.refuse(io, key, node, code_of(&refused), &reason, &mut events);
                    }
                }
            }
            self.mark(key);
        }
        self.pending.append(&mut events);
    }

    pub(super) fn follow_book(&mut self, io: &mut dyn Io, book: &AddressBook) {
        self.book = book.clone();
        let (now, own) = (io.clock().now, self.options.node);
        for (node, address) in book.iter().filter(|(node, _)| *node != own) {
            for (at, address) in self.shards_of(node, address) {
                let known = self.make_known(io, at);
                let random = io.random();
                if let Some(peer) =
                    self.peers.get_mut(&at).filter(|peer| known && peer.address != Some(address))
                {
                    peer.address = Some(address);
                    peer.dial_soon(now, random);
                }
            }
        }
        self.peers.retain(|(node, shard), peer| {
            let shards = book.host(*node).map_or(1, |host| host.shards);
            if !book.contains_key(node) || shard.get() >= shards {
                peer.address = None;
            }
            !peer.is_gone()
        });
        self.judge_again(io, false);
        self.dial(io, now);
    }

    /// Whether the node is a peer from now on: there may be too many.
    pub(super) fn make_known(&mut self, io: &mut dyn Io, at: At) -> bool {
        if !self.peers.contains_key(&at) {
            if self.peers.len() >= PEERS_MAX {
                return false;
            }
            let node = at.0;
            let (own, heartbeat, process) = (self.options.node, self.options.heartbeat, io.random());
            self.peers.insert(at, Peer::new(own, node, None, heartbeat, io.clock().now, process));
        }
        true
    }

    // --- shards of other nodes ---------------------------------------------------------------------------

    /// The shard of a node that holds a partition.
    pub(super) fn holder(&self, node: NodeId, partition: PartitionId) -> At {
        (node, self.book.host(node).map_or(ShardId(0), |host| owner(partition, host.shards)))
    }

    /// The shards of a node that this one connects to, and their addresses. Shard 0 of each node connects to
    /// shard 0 of all others, and learns from its hello how many there are.
    fn shards_of(&self, node: NodeId, base: SocketAddr) -> Vec<(At, SocketAddr)> {
        let Some(own) = &self.hello else { return Vec::new() };
        let first = (own.shard == 0).then_some(((node, ShardId(0)), base));
        let Some(host) = self.book.host(node) else { return first.into_iter().collect() };
        let this = (ShardId(own.shard), own.shard_count);
        let shared = (0..host.shards).map(ShardId).filter(|shard| {
            own.shard == 0 && shard.get() == 0 || share_partition(this, (*shard, host.shards), own.partitions)
        });
        shared.filter_map(|shard| Some(((node, shard), host.address(base, shard)?))).collect()
    }

    /// A peer has said how many shards its node has, and where they listen.
    pub(super) fn note_host(&mut self, io: &mut dyn Io, hello: &Hello) {
        if self.book.hears(hello) {
            let book = self.book.clone();
            self.follow_book(io, &book);
        }
    }

    /// The shards of this node listen on these ports: clients are told that of shard 0.
    pub(super) fn note_own_ports(&mut self, hello: &Hello) {
        let own = self.options.nodes.iter_mut().find(|(node, _)| *node == hello.node);
        if let (Some((_, at)), Some(port)) = (own, hello.ports.first()) {
            at.set_port(*port);
        }
    }

    // --- nodes that are to be admitted -------------------------------------------------------------------

    pub(super) fn seek_at(&mut self, io: &mut dyn Io, node: NodeId, address: SocketAddr) {
        if self.seeks.len() >= SEEKS_MAX {
            let why = "too many nodes are being looked for".into();
            let found = Err(NotFound { again: true, why });
            return self.pending.push(Event::Sought { node, found });
        }
        self.attempts += 1;
        self.seeks.insert(self.attempts, node);
        io.submit(token(NetOp::Connect, Key(self.attempts)), Op::Connect { address });
    }

    /// A search has reached somebody, or nobody.
    pub(super) fn reached(
        &mut self,
        io: &mut dyn Io,
        attempt: u64,
        node: NodeId,
        result: Result<Output, IoError>,
    ) {
        match result {
            Ok(Output::Connected { conn, peer: remote }) => {
                let mut channel = self.channel(attempt);
                (channel.expected, channel.seeks) = (Some(node), true);
                self.introduction(attempt).into_iter().for_each(|hello| hello.put(channel.lanes.control()));
                let key = self.insert(io, conn, remote, Role::Peer(channel));
                self.mark(key);
            }
            Ok(_) => {}
            Err(error) => {
                let found = Err(NotFound { again: true, why: format!("nobody answers there: {error}") });
                self.pending.push(Event::Sought { node, found });
            }
        }
    }

    /// This node, for one that it asks who it is, or that asks the same.
    fn introduction(&self, attempt: u64) -> Option<PeerHello> {
        let own = self.hello.as_ref()?;
        let (hello, to_shard) = (own.introduction(), own.shard);
        Some(PeerHello { hello, attempt, to_shard, to_process: 0, admitted: false, introduces: true })
    }

    /// Somebody asks who this node is, and nothing else.
    pub(super) fn introduce(&mut self, io: &mut dyn Io, key: Key, events: &mut Vec<Event>) {
        let mut answer = Vec::new();
        self.introduction(0).into_iter().for_each(|hello| hello.put(&mut answer));
        self.leave(io, key, answer, events);
    }

    /// The node at the address has said who it is.
    pub(super) fn found(&mut self, io: &mut dyn Io, key: Key, hello: &Hello, events: &mut Vec<Event>) {
        let Some(own) = &self.hello else { return };
        let Some(Role::Peer(channel)) = self.conns.get(key).map(|conn| &conn.role) else { return };
        let found = match channel.expected {
            Some(node) if node != hello.node => {
                Err(format!("node {} answers there, not node {node}", hello.node))
            }
            _ => judge_newcomer(own, hello).map_err(|refused| refused.to_string()),
        };
        self.sought(io, key, found.map_err(|why| NotFound { again: false, why }), events);
    }

    /// Reports what a search has found, and ends its connection.
    pub(super) fn sought(
        &mut self,
        io: &mut dyn Io,
        key: Key,
        found: Result<Option<Incarnation>, NotFound>,
        events: &mut Vec<Event>,
    ) {
        let Some(Role::Peer(channel)) = self.conns.get_mut(key).map(|conn| &mut conn.role) else { return };
        channel.seeks = false;
        events.extend(channel.expected.take().map(|node| Event::Sought { node, found }));
        self.close(io, key, events);
    }
}
