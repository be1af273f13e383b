//! The nodes that the transport knows, and their shards.

use super::{NetTransport, Role};
use crate::peers::{At, Peer};
use crate::wire::{NODES_MAX, RefusalCode};
use std::collections::BTreeMap;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::formation::{Hello, HelloRefused, Verdict, judge};
use tidelog::internal::openings::PeerOpenings;
use tidelog::internal::transport::{owner, share_partition};
use tidelog_io::Io;
use tidelog_types::{Address, NodeId, PartitionId, ShardId};

/// Most shards of other nodes that a shard knows.
pub(super) const PEERS_MAX: usize = 4 * NODES_MAX;

/// The code that goes with the reason of a refusal.
pub(super) fn code_of(refused: &HelloRefused) -> RefusalCode {
    match refused {
        HelloRefused::NotAdmitted { .. } => RefusalCode::NotAdmitted,
        HelloRefused::Replaced { .. } => RefusalCode::Replaced,
        HelloRefused::Older { .. } => RefusalCode::Older,
        _ => RefusalCode::Identity,
    }
}

/// Checks a peer's hello against the cluster's identity and against the peer's remembered WAL openings.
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
        // A node that listens on any free port names its own address once it has stated one.
        let is_first = self.hello.as_ref().is_some_and(|own| own.shard == 0);
        let text = |address: &Address| match address.port() {
            0 => is_first.then(|| address.with_port(self.port).to_string()),
            _ => Some(address.to_string()),
        };
        self.book.iter().filter_map(|(node, address)| Some((node, text(address)?))).collect()
    }

    /// Checks every peer's last hello against the current state. If `says` is set, also sends this node's hello again.
    pub(super) fn judge_again(&mut self, io: &mut dyn Io, says: bool) {
        let now = io.clock().now;
        let mut events = Vec::new();
        for key in self.conns.keys() {
            let Some(own) = &self.hello else { return };
            let Some(conn) = self.conns.get_mut(key) else { continue };
            let Role::Peer(channel) = &mut conn.role else { continue };
            if channel.search.is_some() {
                continue; // the other end may be a stranger
            }
            if says || !channel.established {
                NetTransport::say_hello(own, &self.book, channel, now);
            }
            if let Some(theirs) = &channel.hello {
                let node = theirs.node;
                match judge_all(own, &self.book, &self.openings, theirs) {
                    Ok(_) if !channel.present => {}
                    Ok(verdict) => self.judged(key, node, &verdict, &mut events),
                    // This verdict makes the peer exclude itself permanently, so only a fresh hello may lead to it.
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
        // Tell the peers of new addresses, because they may have no other way to learn them.
        let says = self.hello.as_ref().is_some_and(|own| own.shard == 0) && !self.book.iter().eq(book.iter());
        self.book = book.clone();
        // The hellos on this shard's own channels may be newer than those that the node has heard.
        for (_, conn) in self.conns.iter() {
            if let Role::Peer(channel) = &conn.role {
                channel.hello.iter().filter(|_| channel.present).for_each(|hello| _ = self.book.hears(hello));
            }
        }
        let now = io.clock().now;
        let mut wanted: BTreeMap<At, Vec<Address>> =
            book.peers().flat_map(|node| self.shards_of(node)).collect();
        wanted.keys().for_each(|at| _ = self.make_known(io, *at));
        self.peers.retain(|at, peer| {
            peer.look_at(wanted.remove(at).unwrap_or_default(), now, io.random());
            !peer.is_gone()
        });
        self.judge_again(io, says);
        self.dial(io, now);
    }

    /// Adds a peer unless it is known. Returns `false` if there are too many.
    pub(super) fn make_known(&mut self, io: &mut dyn Io, at: At) -> bool {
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

    // --- shards of other nodes ---------------------------------------------------------------------------

    /// The shard of a node that holds a partition.
    pub(super) fn holder(&self, node: NodeId, partition: PartitionId) -> At {
        (node, self.book.host(node).map_or(ShardId(0), |host| owner(partition, host.shards)))
    }

    /// The shards of a node that this one connects to, and their addresses. Shard 0 of each node connects to
    /// shard 0 of all others, and learns from its hello how many there are.
    fn shards_of(&self, node: NodeId) -> Vec<(At, Vec<Address>)> {
        let Some(own) = &self.hello else { return Vec::new() };
        let first = (own.shard == 0).then(|| ((node, ShardId(0)), self.book.candidates(node)));
        let Some((host, base)) = self.book.host(node).zip(self.book.get(&node)) else {
            return first.into_iter().collect();
        };
        let this = (ShardId(own.shard), own.shard_count);
        let shared = (u32::from(own.shard == 0)..host.shards).map(ShardId);
        // The consistent core is one more partition.
        let shared = shared.filter(|shard| share_partition(this, (*shard, host.shards), own.partitions + 1));
        first
            .into_iter()
            .chain(shared.filter_map(|shard| Some(((node, shard), vec![host.address(base, shard)?]))))
            .collect()
    }

    /// Records the number of a peer's shards and their ports from its hello.
    pub(super) fn note_host(&mut self, io: &mut dyn Io, hello: &Hello) {
        if self.book.hears(hello) {
            let book = self.book.clone();
            self.follow_book(io, &book);
        }
    }
}
