//! The peers of a shard: when to connect to them, and which of two connections stays. A peer is a shard of
//! another node that may hold a partition in common with this one.

use super::lanes::Lanes;
use super::searches::SearchPurpose;
use crate::options::Limits;
use crate::wire::{PeerHello, WireError};
use core::time::Duration;
use std::collections::BTreeMap;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::bootstrap::Hello;
use tidelog::internal::transport::{PeerShard, ReplicaPair};
use tidelog_connection::{SlabKey, jittered};
use tidelog_types::{Address, Monotonic, NodeId, PartitionId, Position, ShardId};

/// Most connects in flight to the first address of a peer. One that gets no answer must not delay the next one. Each
/// of its other addresses has one.
const DIALS_MAX: usize = 4;
/// Most connects in flight to a peer, whose addresses may change meanwhile.
const ALL_DIALS_MAX: usize = 3 * DIALS_MAX;
/// Most connects at once after a channel broke. The kernel may still accept connections for a process that has
/// just ended.
pub(crate) const CHECKS_MAX: u32 = 8;
/// Longest time between two connects.
const BACK_OFF_MAX: Duration = Duration::from_secs(3);
/// Most doublings of the back-off.
const DOUBLINGS_MAX: u32 = 6;

/// The endpoint of a connection: a shard of a node.
pub(crate) type PeerEndpoint = (NodeId, ShardId);

/// A shard of another node.
#[derive(Debug, Default)]
pub(crate) struct Peer {
    /// The addresses that are tried in turn, the likeliest first. Empty if the peer is known only because it connected
    /// to this node.
    pub(crate) addresses: Vec<Address>,
    /// The index of the address that is tried next.
    pub(crate) turn: usize,
    /// This process's number for the peer.
    pub(crate) process: u64,
    /// The connection that is kept to the peer, over which its hello arrived.
    pub(crate) channel: Option<SlabKey>,
    /// The connection that this node made and that the peer has not answered yet.
    pub(crate) greeting: Option<SlabKey>,
    /// The peer process of the latest channel, unless it is known to have ended.
    pub(crate) last: Option<(PeerShard, u64)>,
    /// The number of immediate connects left after a channel broke. They check whether the process in `last` has ended.
    pub(crate) checks: u32,
    /// Connects in flight, by their numbers.
    pub(crate) dials: BTreeMap<u64, Address>,
    dial_at: Monotonic,
    failures: u32,
    /// Additional wait of one of the two nodes, so that mostly only the other one connects.
    handicap: Duration,
    heartbeat: Duration,
}

impl Peer {
    pub(crate) fn new(own: NodeId, node: NodeId, heartbeat: Duration, now: Monotonic, process: u64) -> Peer {
        let handicap = if own > node { 2 * heartbeat } else { Duration::ZERO };
        // 0 means that the number is not known yet.
        let process = process.max(1);
        Peer { process, dial_at: now.after(handicap), handicap, heartbeat, ..Peer::default() }
    }

    /// Whether to connect now, if a connection is missing.
    pub(crate) fn wants_dial(&self, now: Monotonic) -> bool {
        self.can_dial() && now >= self.dial_at
    }

    /// Whether the peer has a known address, and few enough connects are in flight.
    pub(crate) fn can_dial(&self) -> bool {
        self.greeting.is_none() && self.dials.len() < ALL_DIALS_MAX && self.next_address_index().is_some()
    }

    fn next_address_index(&self) -> Option<usize> {
        let mut places = (0..self.addresses.len()).map(|step| (self.turn + step) % self.addresses.len());
        places.find(|place| {
            let under_way = self.dials.values().filter(|to| **to == self.addresses[*place]).count();
            under_way < if *place == 0 { DIALS_MAX } else { 1 }
        })
    }

    /// Replaces the peer's addresses. A new address is tried soon.
    pub(crate) fn set_addresses(&mut self, addresses: Vec<Address>, now: Monotonic, random: u64) {
        if let Some(new) = addresses.iter().position(|address| !self.addresses.contains(address)) {
            self.turn = new;
            // The first address of a peer is dialled at once.
            if !self.addresses.is_empty() {
                self.dial_soon(now, random);
            }
        }
        self.addresses = addresses;
    }

    /// Whether the peer has no address and no connection left.
    pub(crate) fn is_gone(&self) -> bool {
        self.addresses.is_empty()
            && self.channel.is_none()
            && self.greeting.is_none()
            && self.dials.is_empty()
    }

    /// Records a new connect and returns its address. Another connect follows if it takes longer than `patience`.
    pub(crate) fn dial(&mut self, attempt: u64, now: Monotonic, patience: Duration) -> Option<Address> {
        let place = self.next_address_index()?;
        (self.turn, self.dial_at) = (place + 1, now.after(patience));
        self.dials.insert(attempt, self.addresses[place].clone());
        Some(self.addresses[place].clone())
    }

    /// Schedules a connect soon, after an established channel has ended, or when the peer has connected and this node
    /// must connect as well.
    pub(crate) fn dial_soon(&mut self, now: Monotonic, random: u64) {
        self.failures = 0;
        self.dial_at = now.after(self.delay(random));
    }

    /// Backs off after a failed connect.
    pub(crate) fn failed(&mut self, now: Monotonic, random: u64) {
        self.failures = (self.failures + 1).min(DOUBLINGS_MAX);
        self.dial_at = now.after(self.delay(random));
    }

    /// Applies the longest back-off after the peer has refused this node.
    pub(crate) fn refused(&mut self, now: Monotonic, random: u64) {
        self.failures = DOUBLINGS_MAX;
        self.dial_at = now.after(self.delay(random));
    }

    /// Returns the back-off: the heartbeat interval, doubled with every failure, with jitter.
    fn delay(&self, random: u64) -> Duration {
        let whole = (self.heartbeat * (1 << self.failures)).min(BACK_OFF_MAX);
        jittered(whole, random) + self.handicap
    }
}

/// A connection to a peer.
#[derive(Debug, Default)]
pub(crate) struct Channel {
    /// The node that this node connected to, or `None` if the peer connected.
    pub(crate) expected: Option<NodeId>,
    /// The shard that this node connected to.
    pub(crate) to_shard: ShardId,
    /// The number that the connecting node gave this connection.
    pub(crate) attempt: u64,
    /// The address that this node connected to.
    pub(crate) address: Option<Address>,
    /// Set if the connection only probes which node listens at `address`.
    pub(crate) search: Option<SearchPurpose>,
    /// The number of this node's statement that the peer holds.
    pub(crate) holds: u64,
    /// The peer's last hello.
    pub(crate) hello: Option<Hello>,
    /// This process's number for the peer; 0 while the peer is not known.
    pub(crate) process: u64,
    /// Whether this node's last hello named the peer's process.
    pub(crate) greeted: bool,
    /// Whether the peer's hello named this process, which proves that it is not a replay.
    pub(crate) present: bool,
    /// Whether this node's WAL was opened after its first hello on this connection. A refusal may answer that earlier
    /// hello.
    pub(crate) outdated: bool,
    /// The time of this node's last hello.
    pub(crate) hello_at: Monotonic,
    /// Whether both nodes are bootstrapped and accept each other, so that messages may flow.
    pub(crate) established: bool,
    pub(crate) lanes: Lanes,
}

impl Channel {
    /// A connection over which nothing was said yet.
    pub(crate) fn new(attempt: u64, limits: &Limits) -> Channel {
        let lanes = Lanes::new(limits.peer_bytes_max, limits.peer_messages_max);
        Channel { attempt, lanes, ..Channel::default() }
    }

    /// Queues this node's hello.
    pub(crate) fn send_hello(&mut self, own: &Hello, book: &AddressBook, now: Monotonic) {
        self.hello_at = now;
        let to_shard = self.to_shard.get();
        let (to_shard, to_process) = self.hello.as_ref().map_or((to_shard, 0), |h| (h.shard, h.process));
        self.greeted = to_process != 0;
        let hello = Hello { process: self.process, ..own.clone() };
        let admitted = self.hello.as_ref().is_some_and(|theirs| book.admits(theirs.node, theirs.incarnation));
        let attempt = self.attempt;
        let theirs = self.hello.as_ref().filter(|theirs| own.shard == 0 && theirs.shard == 0);
        let held = theirs.and_then(|theirs| book.statement(theirs.node, theirs.incarnation));
        let holds = held.map_or(0, |held| held.number);
        let known = book.iter().filter(|_| theirs.is_some()).map(|(node, at)| (node, at.clone())).collect();
        let roster = theirs.map(|_| book.roster().clone()).unwrap_or_default();
        PeerHello { hello, attempt, to_shard, to_process, admitted, introduces: false, holds, known, roster }
            .put(self.lanes.control());
    }

    /// The node at the other end.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.hello.as_ref().map(|h| h.node)
    }

    /// The shard at the other end, or the one that this node connected to.
    pub(crate) fn at(&self) -> Option<PeerEndpoint> {
        let expected = || self.expected.map(|node| (node, self.to_shard));
        self.hello.as_ref().map(|hello| (hello.node, ShardId(hello.shard))).or_else(expected)
    }

    /// Checks that the peer may send as this replica. A node that joined later cannot hold an initial replica of the
    /// consistent core.
    pub(crate) fn check_sender(&self, partition: PartitionId, ends: ReplicaPair) -> Result<(), WireError> {
        let joined = self.hello.as_ref().is_some_and(|hello| hello.joined);
        match joined && ends.from == Position::ZERO && partition == PartitionId::CORE {
            true => Err(WireError::Field("sending replica")),
            false => Ok(()),
        }
    }

    /// The shard at the other end.
    pub(crate) fn peer(&self) -> Option<PeerShard> {
        let peer = |h: &Hello| PeerShard { node: h.node, shard: ShardId(h.shard), shards: h.shard_count };
        self.hello.as_ref().map(peer)
    }

    /// Whether this connection replaces `old`, an older one of node `own` to the same peer that has been silent for
    /// `silent`. The rules are in `docs/formats/wire.md`. A connection of another process does not replace a live one,
    /// except that a node before bootstrap prefers the process at the peer's configured address.
    pub(crate) fn replaces(&self, old: &Channel, own: &Hello, silent: Duration, patience: Duration) -> bool {
        let (Some(new_hello), Some(old_hello)) = (&self.hello, &old.hello) else { return true };
        if silent >= patience {
            return true;
        }
        if new_hello.process != old_hello.process {
            let configured = self.expected.is_some() && old.expected.is_none();
            return !old.present || own.bootstrapped.is_none() && configured;
        }
        match (self.expected.is_some(), old.expected.is_some()) {
            (mine, theirs) if mine == theirs => self.attempt > old.attempt,
            (mine, _) => mine == keeps_own_connection(own, new_hello),
        }
    }

    /// Whether this connection is kept, so that no other one is needed. Before bootstrap a node trusts only peers that
    /// it reached at their configured addresses. It therefore connects even to a peer that has connected to it, if its
    /// own connection would be the one kept.
    pub(crate) fn suffices(&self, own: &Hello) -> bool {
        let Some(peer) = &self.hello else { return true };
        own.bootstrapped.is_some() || self.expected.is_some() || !keeps_own_connection(own, peer)
    }
}

/// Whether this node's connection is kept when two nodes have connected to each other. If only one of them is
/// bootstrapped, the other needs its own connection, to adopt the cluster over it. Otherwise the node with the lower id
/// keeps its own.
fn keeps_own_connection(own: &Hello, peer: &Hello) -> bool {
    match (own.bootstrapped.is_some(), peer.bootstrapped.is_some()) {
        (own_bootstrapped, peer_bootstrapped) if own_bootstrapped != peer_bootstrapped => peer_bootstrapped,
        _ => own.node < peer.node,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog::internal::bootstrap::BootstrapRecord;
    use tidelog_types::{ClusterId, Incarnation};

    const ET: Duration = Duration::from_millis(500);
    const NOW: Duration = Duration::ZERO;

    fn hello(node: u64, process: u64, bootstrapped: bool) -> Hello {
        Hello {
            cluster_name: "c".into(),
            node: NodeId(node),
            incarnation: Incarnation(1),
            process,
            shard_count: 1,
            key_hash: 1,
            payload_bytes_max: 1,
            feature_level: 1,
            heartbeat_ms: 50,
            bootstrapped: bootstrapped.then(|| BootstrapRecord { cluster: ClusterId(1), members: vec![] }),
            ..Hello::default()
        }
    }

    fn channel(dialled: bool, attempt: u64, process: u64, peer: u64) -> Channel {
        Channel {
            expected: dialled.then_some(NodeId(peer)),
            to_shard: ShardId(0),
            attempt,
            address: None,
            search: None,
            holds: 0,
            hello: Some(hello(peer, process, true)),
            process: 1,
            greeted: true,
            present: true,
            outdated: false,
            hello_at: Monotonic(0),
            established: true,
            lanes: Lanes::new(1, 1),
        }
    }

    #[test]
    fn of_two_connections_both_ends_keep_the_same() {
        // Node 1 and node 2 connected to each other. Each has `expected` set for the connection that it made.
        let (by_1_on_1, by_2_on_1) = (channel(true, 7, 20, 2), channel(false, 3, 20, 2));
        let (by_1_on_2, by_2_on_2) = (channel(false, 7, 10, 1), channel(true, 3, 10, 1));
        let (one, two) = (&hello(1, 10, true), &hello(2, 20, true));
        assert!(
            by_1_on_1.replaces(&by_2_on_1, one, NOW, ET) && !by_2_on_1.replaces(&by_1_on_1, one, NOW, ET)
        );
        assert!(
            by_1_on_2.replaces(&by_2_on_2, two, NOW, ET) && !by_2_on_2.replaces(&by_1_on_2, two, NOW, ET)
        );
    }

    #[test]
    fn newer_replaces_older() {
        let own = &hello(1, 10, true);
        assert!(channel(true, 8, 20, 2).replaces(&channel(true, 7, 20, 2), own, NOW, ET));
        assert!(
            !channel(false, 7, 20, 2).replaces(&channel(false, 8, 20, 2), own, NOW, ET),
            "delayed on the way"
        );
        let again = channel(false, 1, 21, 2);
        assert!(!again.replaces(&channel(true, 9, 20, 2), own, NOW, ET), "two processes on one directory");
        assert!(again.replaces(&channel(true, 9, 20, 2), own, ET, ET), "the peer was restarted");
        let unproven = Channel { present: false, ..channel(false, 9, 20, 2) };
        assert!(
            again.replaces(&unproven, own, NOW, ET),
            "the first one may be a repetition of an earlier life's"
        );
    }

    /// An impostor of an initial member must neither keep that member out nor be mistaken for it.
    #[test]
    fn an_unformed_node_wants_the_peer_at_its_configured_address() {
        let own = &hello(1, 10, false);
        let unbootstrapped = |dialled, process, peer| Channel {
            hello: Some(hello(peer, process, false)),
            ..channel(dialled, 1, process, peer)
        };
        let (stranger, initial_member) = (unbootstrapped(false, 66, 3), unbootstrapped(true, 30, 3));
        assert!(!stranger.suffices(own) && initial_member.suffices(own));
        assert!(
            initial_member.replaces(&stranger, own, NOW, ET)
                && !stranger.replaces(&initial_member, own, NOW, ET)
        );
        // Node 3 keeps the connection of node 1 until node 1 is bootstrapped. Then it needs its own.
        let own = &hello(3, 30, false);
        let (by_1, by_1_bootstrapped) = (unbootstrapped(false, 10, 1), channel(false, 1, 10, 1));
        assert!(by_1.suffices(own) && !by_1_bootstrapped.suffices(own));
        assert!(channel(true, 1, 10, 1).replaces(&by_1_bootstrapped, own, NOW, ET));
        let (bootstrapped, by_3) = (&hello(1, 10, true), unbootstrapped(false, 30, 3));
        assert!(
            by_3.replaces(&unbootstrapped(true, 30, 3), bootstrapped, NOW, ET),
            "node 1 sees it in the same way"
        );
    }

    /// Connects to an address that drops packets last for minutes.
    #[test]
    fn a_silent_address_does_not_keep_a_new_one_waiting() {
        let (now, at) = (Monotonic(0), |port: u16| format!("db:{port}").parse::<Address>().unwrap());
        let mut peer = Peer::new(NodeId(1), NodeId(2), Duration::from_millis(50), now, 9);
        peer.set_addresses(vec![at(1), at(2)], now, 0);
        let ports: Vec<u16> = (0..9).map_while(|attempt| Some(peer.dial(attempt, now, ET)?.port())).collect();
        assert_eq!(ports, [1, 2, 1, 1, 1]);
        peer.set_addresses(vec![at(1), at(2), at(3)], now, 0);
        assert!(peer.wants_dial(now.after(Duration::from_millis(50))));
        assert_eq!(peer.dial(9, now, ET), Some(at(3)));
    }

    #[test]
    fn back_off_is_bounded_and_jittered() {
        let now = Monotonic(0);
        let mut peer = Peer::new(NodeId(1), NodeId(2), Duration::from_millis(50), now, 9);
        peer.set_addresses(vec!["db:1".parse().unwrap()], now, 0);
        assert!(peer.wants_dial(now));
        for i in 0..20 {
            peer.dial(i, now, Duration::from_secs(1));
            peer.dials.clear();
            peer.failed(now, u64::wrapping_mul(i, 0x9E37_79B9_7F4A_7C15));
            assert!(!peer.wants_dial(now.after(Duration::from_millis(20))));
            assert!(peer.wants_dial(now.after(BACK_OFF_MAX)));
        }
        peer.dial_soon(now, u64::MAX);
        assert!(peer.wants_dial(now.after(Duration::from_millis(50))));
    }
}
