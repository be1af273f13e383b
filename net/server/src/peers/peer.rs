//! The state of each peer: when to dial it, and which of two connections to keep. A peer is a shard of another node
//! that may have a partition in common with this shard.
//!
//! The connection that is kept is the peer's channel. Both ends start a connection with a hello.

use super::lanes::Lanes;
use super::probes::ProbePurpose;
use crate::options::Limits;
use crate::wire::{PeerHello, Reassembly, WireError};
use core::time::Duration;
use std::collections::BTreeMap;
use tidelog_connection::{Pipe, SlabKey, jittered};
use tidelog_io::Io;
use tidelog_node::internal::address_book::AddressBook;
use tidelog_node::internal::bootstrap::Hello;
use tidelog_node::internal::transport::{PeerShard, ReplicaPair};
use tidelog_types::{Address, Monotonic, NodeId, PartitionId, Position, ShardId};

/// The maximum number of connects in flight to a peer's first address, so that a hanging connect does not delay the
/// next one. Each of the peer's other addresses has at most one connect in flight.
const FIRST_ADDRESS_DIALS_MAX: usize = 4;
/// The maximum number of connects in flight to a peer in total, because its addresses may change in the meantime.
const ALL_DIALS_MAX: usize = 3 * FIRST_ADDRESS_DIALS_MAX;
/// The maximum number of immediate reconnects after a channel breaks. One is not enough, because the kernel may still
/// accept connections for a process that has just exited.
pub(crate) const LIVENESS_CHECKS_MAX: u32 = 8;
/// The maximum time between two connects.
const BACKOFF_MAX: Duration = Duration::from_secs(3);
/// The maximum number of times that the backoff doubles.
const DOUBLINGS_MAX: u32 = 6;
/// How long a channel counts as congested after its queue has emptied, because the last bytes are still on their way.
const CONGESTION_DURATION: Duration = Duration::from_secs(1);

/// The endpoint of a connection: a shard of a node.
pub(crate) type PeerEndpoint = (NodeId, ShardId);

/// A shard of another node.
#[derive(Debug, Default)]
pub(crate) struct Peer {
    /// The addresses that are tried round-robin, the most likely first. Empty if the peer is known only because it
    /// connected to this node.
    pub(crate) addresses: Vec<Address>,
    /// The index of the address that is tried next.
    pub(crate) next_address: usize,
    /// The random nonce by which this process identifies itself to the peer. The peer echoes it to prove that its hello
    /// is not a replay.
    pub(crate) local_nonce: u64,
    /// The connection that serves as the channel to the peer. The peer's hello arrived over it.
    pub(crate) channel: Option<SlabKey>,
    /// The connection that this node dialled, while it is waiting for the peer's hello.
    pub(crate) awaiting_hello: Option<SlabKey>,
    /// The peer and its process nonce on the latest channel, unless that process is known to have exited.
    pub(crate) last_process: Option<(PeerShard, u64)>,
    /// The number of immediate reconnects remaining after a channel broke. They check whether the process in
    /// `last_process` has exited.
    pub(crate) liveness_checks: u32,
    /// The connects in flight, by attempt number.
    pub(crate) dials: BTreeMap<u64, Address>,
    next_dial_at: Monotonic,
    /// The number of consecutive failures, which is the exponent of the backoff.
    failures: u32,
    /// An extra delay for the node with the higher id, so that usually only the other node dials.
    extra_delay: Duration,
    heartbeat: Duration,
}

impl Peer {
    pub(crate) fn new(
        local_node: NodeId,
        node: NodeId,
        heartbeat: Duration,
        now: Monotonic,
        nonce: u64,
    ) -> Peer {
        let extra_delay = if local_node > node { 2 * heartbeat } else { Duration::ZERO };
        // 0 is reserved for a nonce that is not known yet.
        let nonce = nonce.max(1);
        Peer {
            local_nonce: nonce,
            next_dial_at: now.after(extra_delay),
            extra_delay,
            heartbeat,
            ..Peer::default()
        }
    }

    /// Whether to dial now, assuming that the peer is not connected.
    pub(crate) fn is_dial_due(&self, now: Monotonic) -> bool {
        self.can_dial() && now >= self.next_dial_at
    }

    /// Whether the peer has a known address, and few enough connects are in flight.
    pub(crate) fn can_dial(&self) -> bool {
        self.awaiting_hello.is_none()
            && self.dials.len() < ALL_DIALS_MAX
            && self.next_address_index().is_some()
    }

    fn next_address_index(&self) -> Option<usize> {
        let mut indices =
            (0..self.addresses.len()).map(|step| (self.next_address + step) % self.addresses.len());
        indices.find(|index| {
            let in_flight = self.dials.values().filter(|to| **to == self.addresses[*index]).count();
            in_flight < if *index == 0 { FIRST_ADDRESS_DIALS_MAX } else { 1 }
        })
    }

    /// Replaces the peer's addresses. A new address is tried soon.
    pub(crate) fn set_addresses(&mut self, addresses: Vec<Address>, now: Monotonic, random: u64) {
        if let Some(new_index) = addresses.iter().position(|address| !self.addresses.contains(address)) {
            self.next_address = new_index;
            // A peer that had no address keeps its dial time, so that its first connect is not delayed.
            if !self.addresses.is_empty() {
                self.dial_soon(now, random);
            }
        }
        self.addresses = addresses;
    }

    /// Whether the peer has no address and no connection left, and so can be removed.
    pub(crate) fn is_unused(&self) -> bool {
        self.addresses.is_empty()
            && self.channel.is_none()
            && self.awaiting_hello.is_none()
            && self.dials.is_empty()
    }

    /// Records a new connect and returns its address. Another connect follows if it takes longer than `timeout`.
    pub(crate) fn dial(&mut self, attempt: u64, now: Monotonic, timeout: Duration) -> Option<Address> {
        let index = self.next_address_index()?;
        (self.next_address, self.next_dial_at) = (index + 1, now.after(timeout));
        self.dials.insert(attempt, self.addresses[index].clone());
        Some(self.addresses[index].clone())
    }

    /// Resets the backoff and schedules a connect soon. This happens after an established channel has closed, or when
    /// the peer has connected and this node must dial as well.
    pub(crate) fn dial_soon(&mut self, now: Monotonic, random: u64) {
        self.failures = 0;
        self.next_dial_at = now.after(self.delay(random));
    }

    /// Backs off after a failed connect.
    pub(crate) fn back_off(&mut self, now: Monotonic, random: u64) {
        self.failures = (self.failures + 1).min(DOUBLINGS_MAX);
        self.next_dial_at = now.after(self.delay(random));
    }

    /// Applies the maximum backoff after a rejection.
    pub(crate) fn back_off_fully(&mut self, now: Monotonic, random: u64) {
        self.failures = DOUBLINGS_MAX;
        self.next_dial_at = now.after(self.delay(random));
    }

    /// Returns the backoff: the heartbeat interval, doubled with every failure, with jitter.
    fn delay(&self, random: u64) -> Duration {
        let backoff = (self.heartbeat * (1 << self.failures)).min(BACKOFF_MAX);
        jittered(backoff, random) + self.extra_delay
    }
}

/// A connection to a peer.
#[derive(Debug, Default)]
pub(crate) struct Channel {
    /// The node that this node dialled, or `None` if the peer dialled.
    pub(crate) dialled_node: Option<NodeId>,
    /// The shard that this node dialled.
    pub(crate) dialled_shard: ShardId,
    /// The attempt number that the dialling node gave this connection.
    pub(crate) attempt: u64,
    /// The address that this node dialled.
    pub(crate) address: Option<Address>,
    /// Set if the connection only probes which node listens at `address`.
    pub(crate) probe: Option<ProbePurpose>,
    /// The version of this node's registration that the peer has.
    pub(crate) known_registration_version: u64,
    /// The peer's last hello.
    pub(crate) hello: Option<Hello>,
    /// The nonce by which this process identifies itself to the peer, or 0 while the peer is not known.
    pub(crate) local_nonce: u64,
    /// Whether this node's last hello echoed the peer's process nonce.
    pub(crate) has_echoed_nonce: bool,
    /// Whether the peer's hello echoed this process's nonce, which proves that the hello is not a replay.
    pub(crate) is_live: bool,
    /// Whether this node has started a new WAL epoch since its first hello on this connection. If so, a rejection may
    /// refer to that earlier hello.
    pub(crate) has_sent_stale_hello: bool,
    /// The time of this node's last hello.
    pub(crate) hello_sent_at: Monotonic,
    /// Whether both nodes are bootstrapped and accept each other, so that messages may flow.
    pub(crate) established: bool,
    pub(crate) lanes: Lanes,
    /// The frame that is arriving in fragments.
    pub(crate) reassembly: Reassembly,
    /// The last time at which bulk data was found waiting for the link.
    pub(crate) congested_at: Option<Monotonic>,
}

impl Channel {
    /// Creates the state of a connection over which no hello has been exchanged yet.
    pub(crate) fn new(attempt: u64, limits: &Limits) -> Channel {
        let lanes = Lanes::new(limits.peer_bytes_max, limits.peer_messages_max);
        Channel { attempt, lanes, ..Channel::default() }
    }

    /// Queues this node's hello.
    pub(crate) fn send_hello(&mut self, local: &Hello, addresses: &AddressBook, now: Monotonic) {
        self.hello_sent_at = now;
        let to_shard = self.dialled_shard.get();
        let (to_shard, to_process) =
            self.hello.as_ref().map_or((to_shard, 0), |hello| (hello.shard, hello.process_nonce));
        self.has_echoed_nonce = to_process != 0;
        let hello = Hello { process_nonce: self.local_nonce, ..local.clone() };
        let admitted = self
            .hello
            .as_ref()
            .is_some_and(|peer_hello| addresses.admits(peer_hello.node, peer_hello.incarnation));
        let attempt = self.attempt;
        // Only shard 0 of each node exchanges registrations, addresses and the allowlist.
        let peer_hello = self.hello.as_ref().filter(|peer_hello| local.shard == 0 && peer_hello.shard == 0);
        let registration =
            peer_hello.and_then(|peer_hello| addresses.registration(peer_hello.node, peer_hello.incarnation));
        let known_registration_version = registration.map_or(0, |registration| registration.version);
        let known_nodes = addresses
            .iter()
            .filter(|_| peer_hello.is_some())
            .map(|(node, address)| (node, address.clone()))
            .collect();
        let allowlist = peer_hello.map(|_| addresses.allowlist().clone()).unwrap_or_default();
        PeerHello {
            hello,
            attempt,
            to_shard,
            to_process,
            admitted,
            is_introduction: false,
            known_registration_version,
            known_nodes,
            allowlist,
        }
        .put(self.lanes.control_buffer());
    }

    /// Adapts the send budget to the speed of the link, before a send with bulk data.
    #[inline]
    pub(crate) fn update_budget(&mut self, io: &dyn Io, pipe: &Pipe) {
        let now = io.clock().now;
        if self.lanes.budget.is_measurement_due(self.lanes.bulk_bytes(), now) {
            self.lanes.budget.measure(pipe.congestion_window(io), now);
            if !self.lanes.budget.is_fast() && self.lanes.has_backlog() {
                self.congested_at = Some(now);
            }
            self.limit_unsent(io, pipe);
        }
    }

    /// Marks the channel as congested if a send with bulk data has been in flight for `blocked_after`. Otherwise, lets
    /// an old congestion mark and an old measurement of the send budget expire. Call it periodically.
    pub(crate) fn observe_link(&mut self, io: &dyn Io, pipe: &Pipe, blocked_after: Duration) {
        let now = io.clock().now;
        if self.lanes.bulk_bytes() > 0 && pipe.is_sending() && now.since(pipe.last_sent) >= blocked_after {
            self.congested_at = Some(now);
        } else {
            self.congested_at.take_if(|at| now.since(*at) >= CONGESTION_DURATION);
            self.lanes.budget.expire(now);
        }
        self.limit_unsent(io, pipe);
    }

    fn limit_unsent(&mut self, io: &dyn Io, pipe: &Pipe) {
        if let Some(bytes) = self.lanes.budget.take_unsent_limit() {
            pipe.limit_unsent(io, bytes);
        }
    }

    /// The node at the other end.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.hello.as_ref().map(|hello| hello.node)
    }

    /// The endpoint at the other end, according to the peer's hello or else to what this node dialled.
    pub(crate) fn endpoint(&self) -> Option<PeerEndpoint> {
        let dialled = || self.dialled_node.map(|node| (node, self.dialled_shard));
        self.hello.as_ref().map(|hello| (hello.node, ShardId(hello.shard))).or_else(dialled)
    }

    /// Checks that the peer may send as the replica `replicas.from`. A replica is identified by the log entry that
    /// added it, or by `Position::ZERO` if it is an initial replica. A node that joined after bootstrap cannot hold an
    /// initial replica of the consistent core.
    pub(crate) fn check_sender(
        &self,
        partition: PartitionId,
        replicas: ReplicaPair,
    ) -> Result<(), WireError> {
        let joined = self.hello.as_ref().is_some_and(|hello| hello.joined);
        match joined && replicas.from == Position::ZERO && partition == PartitionId::CORE {
            true => Err(WireError::Field("sending replica")),
            false => Ok(()),
        }
    }

    /// The shard at the other end.
    pub(crate) fn peer(&self) -> Option<PeerShard> {
        let peer = |hello: &Hello| PeerShard {
            node: hello.node,
            shard: ShardId(hello.shard),
            shards: hello.shard_count,
        };
        self.hello.as_ref().map(peer)
    }

    /// Whether this connection replaces `old`, an older connection between the node `local` and the same peer, which
    /// has been silent for `silent_for`. The rules are in `docs/internals/formats/wire.md`. A connection from another
    /// process does not replace a live connection, except that a node that is not yet bootstrapped prefers the process
    /// at the peer's configured address.
    pub(crate) fn replaces(
        &self,
        old: &Channel,
        local: &Hello,
        silent_for: Duration,
        timeout: Duration,
    ) -> bool {
        let (Some(new_hello), Some(old_hello)) = (&self.hello, &old.hello) else { return true };
        if silent_for >= timeout {
            return true;
        }
        if new_hello.process_nonce != old_hello.process_nonce {
            let is_at_configured_address = self.dialled_node.is_some() && old.dialled_node.is_none();
            return !old.is_live || local.bootstrapped.is_none() && is_at_configured_address;
        }
        match (self.dialled_node.is_some(), old.dialled_node.is_some()) {
            (new_is_outbound, old_is_outbound) if new_is_outbound == old_is_outbound => {
                self.attempt > old.attempt
            }
            (new_is_outbound, _) => new_is_outbound == keeps_outbound_connection(local, new_hello),
        }
    }

    /// Whether this connection will be kept, so that no other is needed. Before bootstrap, a node trusts only peers
    /// that it has reached at their configured addresses. It therefore dials even a peer that has already connected to
    /// it, if its own connection would be the one that is kept.
    pub(crate) fn is_sufficient(&self, local: &Hello) -> bool {
        let Some(peer) = &self.hello else { return true };
        local.bootstrapped.is_some() || self.dialled_node.is_some() || !keeps_outbound_connection(local, peer)
    }
}

/// Whether this node's outbound connection is kept when two nodes have dialled each other. If only one of them is
/// bootstrapped, the other needs its outbound connection in order to adopt the cluster's identity over it. Otherwise
/// the node with the lower id keeps its outbound connection.
fn keeps_outbound_connection(local: &Hello, peer: &Hello) -> bool {
    match (local.bootstrapped.is_some(), peer.bootstrapped.is_some()) {
        (local_bootstrapped, peer_bootstrapped) if local_bootstrapped != peer_bootstrapped => {
            peer_bootstrapped
        }
        _ => local.node < peer.node,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_node::internal::bootstrap::BootstrapRecord;
    use tidelog_types::{ClusterId, Incarnation};

    const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
    const NO_SILENCE: Duration = Duration::ZERO;

    fn hello(node: u64, process: u64, bootstrapped: bool) -> Hello {
        Hello {
            cluster_name: "c".into(),
            node: NodeId(node),
            incarnation: Incarnation(1),
            process_nonce: process,
            shard_count: 1,
            key_hash: 1,
            payload_bytes_max: 1,
            feature_level: 1,
            heartbeat_ms: 50,
            bootstrapped: bootstrapped.then(|| BootstrapRecord { cluster: ClusterId(1), members: vec![] }),
            ..Hello::default()
        }
    }

    /// Returns an established channel to node `peer`, whose process nonce is `process`. `dialled` means that the local
    /// node opened the connection.
    fn channel(dialled: bool, attempt: u64, process: u64, peer: u64) -> Channel {
        Channel {
            dialled_node: dialled.then_some(NodeId(peer)),
            dialled_shard: ShardId(0),
            attempt,
            address: None,
            probe: None,
            known_registration_version: 0,
            hello: Some(hello(peer, process, true)),
            local_nonce: 1,
            has_echoed_nonce: true,
            is_live: true,
            has_sent_stale_hello: false,
            hello_sent_at: Monotonic(0),
            established: true,
            ..Channel::default()
        }
    }

    #[test]
    fn both_ends_keep_same_connection_after_simultaneous_dial() {
        // Node 1 and node 2 have dialled each other. Each has `dialled_node` set on the connection that it dialled.
        // `by_1_on_2` is the connection that node 1 dialled, as node 2 sees it.
        let by_1_on_1 = channel(true, 7, 20, 2);
        let by_2_on_1 = channel(false, 3, 20, 2);
        let by_1_on_2 = channel(false, 7, 10, 1);
        let by_2_on_2 = channel(true, 3, 10, 1);
        let hello_1 = &hello(1, 10, true);
        let hello_2 = &hello(2, 20, true);
        assert!(
            by_1_on_1.replaces(&by_2_on_1, hello_1, NO_SILENCE, ELECTION_TIMEOUT)
                && !by_2_on_1.replaces(&by_1_on_1, hello_1, NO_SILENCE, ELECTION_TIMEOUT)
        );
        assert!(
            by_1_on_2.replaces(&by_2_on_2, hello_2, NO_SILENCE, ELECTION_TIMEOUT)
                && !by_2_on_2.replaces(&by_1_on_2, hello_2, NO_SILENCE, ELECTION_TIMEOUT)
        );
    }

    #[test]
    fn newer_connection_replaces_older_unless_other_process_is_live() {
        let local = &hello(1, 10, true);
        assert!(channel(true, 8, 20, 2).replaces(
            &channel(true, 7, 20, 2),
            local,
            NO_SILENCE,
            ELECTION_TIMEOUT
        ));
        assert!(
            !channel(false, 7, 20, 2).replaces(
                &channel(false, 8, 20, 2),
                local,
                NO_SILENCE,
                ELECTION_TIMEOUT
            ),
            "an older attempt that arrives late"
        );
        let second_process = channel(false, 1, 21, 2);
        assert!(
            !second_process.replaces(&channel(true, 9, 20, 2), local, NO_SILENCE, ELECTION_TIMEOUT),
            "two processes on one directory"
        );
        assert!(
            second_process.replaces(&channel(true, 9, 20, 2), local, ELECTION_TIMEOUT, ELECTION_TIMEOUT),
            "the peer was restarted"
        );
        let unconfirmed = Channel { is_live: false, ..channel(false, 9, 20, 2) };
        assert!(
            second_process.replaces(&unconfirmed, local, NO_SILENCE, ELECTION_TIMEOUT),
            "the first hello may be a replay from an earlier process"
        );
    }

    /// An impostor of an initial member must neither lock that member out nor be mistaken for it.
    #[test]
    fn unbootstrapped_node_prefers_peer_at_configured_address() {
        let local = &hello(1, 10, false);
        let unbootstrapped = |dialled, process, peer| Channel {
            hello: Some(hello(peer, process, false)),
            ..channel(dialled, 1, process, peer)
        };
        let impostor = unbootstrapped(false, 66, 3);
        let initial_member = unbootstrapped(true, 30, 3);
        assert!(!impostor.is_sufficient(local) && initial_member.is_sufficient(local));
        assert!(
            initial_member.replaces(&impostor, local, NO_SILENCE, ELECTION_TIMEOUT)
                && !impostor.replaces(&initial_member, local, NO_SILENCE, ELECTION_TIMEOUT)
        );
        // Node 3 keeps the connection of node 1 until node 1 is bootstrapped. Then it needs its own.
        let local = &hello(3, 30, false);
        let by_1 = unbootstrapped(false, 10, 1);
        let by_1_bootstrapped = channel(false, 1, 10, 1);
        assert!(by_1.is_sufficient(local) && !by_1_bootstrapped.is_sufficient(local));
        assert!(channel(true, 1, 10, 1).replaces(&by_1_bootstrapped, local, NO_SILENCE, ELECTION_TIMEOUT));
        let bootstrapped = &hello(1, 10, true);
        let by_3 = unbootstrapped(false, 30, 3);
        assert!(
            by_3.replaces(&unbootstrapped(true, 30, 3), bootstrapped, NO_SILENCE, ELECTION_TIMEOUT),
            "node 1 reaches the same decision"
        );
    }

    /// A connect to an address that drops packets hangs for minutes.
    #[test]
    fn unreachable_address_does_not_delay_new_address() {
        let now = Monotonic(0);
        let address = |port: u16| format!("db:{port}").parse::<Address>().unwrap();
        let mut peer = Peer::new(NodeId(1), NodeId(2), Duration::from_millis(50), now, 9);
        peer.set_addresses(vec![address(1), address(2)], now, 0);
        let ports: Vec<u16> =
            (0..9).map_while(|attempt| Some(peer.dial(attempt, now, ELECTION_TIMEOUT)?.port())).collect();
        // No connect completes, so the first address ends up with four connects in flight, and the second with one.
        assert_eq!(ports, [1, 2, 1, 1, 1]);
        peer.set_addresses(vec![address(1), address(2), address(3)], now, 0);
        assert!(peer.is_dial_due(now.after(Duration::from_millis(50))));
        assert_eq!(peer.dial(9, now, ELECTION_TIMEOUT), Some(address(3)));
    }

    #[test]
    fn backoff_is_bounded_and_jittered() {
        let now = Monotonic(0);
        let mut peer = Peer::new(NodeId(1), NodeId(2), Duration::from_millis(50), now, 9);
        peer.set_addresses(vec!["db:1".parse().unwrap()], now, 0);
        assert!(peer.is_dial_due(now));
        for i in 0..20 {
            peer.dial(i, now, Duration::from_secs(1));
            peer.dials.clear();
            peer.back_off(now, u64::wrapping_mul(i, 0x9E37_79B9_7F4A_7C15));
            assert!(!peer.is_dial_due(now.after(Duration::from_millis(20))));
            assert!(peer.is_dial_due(now.after(BACKOFF_MAX)));
        }
        peer.dial_soon(now, u64::MAX);
        assert!(peer.is_dial_due(now.after(Duration::from_millis(50))));
    }
}
