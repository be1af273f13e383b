//! The interface between a shard and the network: [`Transport`], its events, and the messages between nodes.
//!
//! | Trait | Caller |
//! |---|---|
//! | [`Transport`] | the shard's event loop, which starts and polls the transport |
//! | [`PeerTransport`] | replication, repair, snapshot transfers and shard heartbeats |
//! | [`ClientTransport`] | the handlers of requests |
//! | [`MembershipTransport`] | the shard, when the identity of this node or the members of the cluster change |
//!
//! `NetTransport` (`net/server/src/transport.rs`) implements these traits. A single node without a network uses
//! [`NoTransport`].

use crate::config::Config;
use crate::model::address_book::{AddressBook, DirectoryRegistration, Registration};
use crate::model::bootstrap::Hello;
use crate::model::error::Error;
use crate::model::peer_allowlist::PeerAllowlist;
pub use crate::model::router::{PeerShard, owner, share_partition};
use crate::model::wal_epochs::PeerEpochs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{DiskState, Message, RepairMessage};
use tidelog_io::{Completion, Io};
use tidelog_metadata::PartitionMap;
use tidelog_types::{
    Address, DirectoryKey, Generation, Incarnation, Index, Monotonic, NodeId, PartitionId, Position, WallMs,
};

use crate::request::{Request, Response, Start, Traffic};

/// The maximum number of connections that a node keeps open only to deliver a rejection.
pub const REJECTED_CONNECTIONS_MAX: usize = 256;
/// The maximum number of one shard's connections to peers: its channels, their replacements, and connections that are
/// being dialled.
const PEER_CONNECTIONS_MAX: usize = tidelog_types::limits::CHANNELS_MAX * 3 / 2;

/// Returns the maximum number of a shard's connections: clients, unidentified connections, connections that are being
/// rejected, and peer connections, which have reserved slots.
pub fn connections_max(config: &Config) -> usize {
    let limits = &config.limits;
    limits.client_connections
        + limits.unidentified_connections
        + REJECTED_CONNECTIONS_MAX
        + PEER_CONNECTIONS_MAX
}

/// The fill level of a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueueLevel {
    /// The queue's name in the node's status. It ends with the unit.
    pub name: &'static str,
    /// The amount that the queue holds.
    pub used: usize,
    /// The capacity, or `None` if it follows from other bounds.
    pub limit: Option<usize>,
}

impl QueueLevel {
    /// A queue with a limit of its own.
    pub const fn new(name: &'static str, used: usize, limit: usize) -> QueueLevel {
        QueueLevel { name, used, limit: Some(limit) }
    }
}

/// The body of a message between two nodes about a partition. The order of variants is part of the wire format.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum PeerBody {
    /// A Raft message between the replicas of a partition.
    Raft(Message),
    /// A request for the bytes of corrupt entries, or its response.
    Repair(RepairMessage),
    /// A request for a chunk of a snapshot, or its response.
    Snapshot(SnapshotMessage),
    /// A command that this node sends to the leader of the consistent core. Its bytes are in `PeerMessage::records`.
    Command,
    /// A request for the status of the receiver's copy of the state machine's state, or its response.
    Copy {
        /// The time of the request, on the requester's clock.
        requested_at: tidelog_types::Monotonic,
        /// The status in a response, or `None` in a request.
        copy: Option<StateCopy>,
    },
    /// A request that asks whether the receiver's catalog lists the partition as deleted, or the response that it does.
    Deleted {
        /// Whether this is the response.
        is_response: bool,
    },
    /// A report on whether the sender has a channel to a third node. Its partition only selects the receiving shard.
    Link {
        /// The third node.
        node: NodeId,
        /// Whether there is a channel. If not, a receiver that has one responds with a report of its own.
        is_up: bool,
    },
    /// A follower's report to its leader of how fit its log and its state machine are to lead.
    Fitness(tidelog_consensus::Fitness),
}

/// The status that a replica reports for its copy of the state machine's state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum StateCopy {
    /// The replica is log-only: its node runs no state machine for the partition.
    LogOnly,
    /// Its state machine has stopped, or hangs.
    Stopped,
    /// Its state is being opened, fetched, rebuilt or caught up.
    Incomplete,
    /// Its state machine is working, and its own disk can restore the state up to this committed entry, even after a
    /// restart.
    Usable(Index),
}

/// A message of a snapshot transfer. The node that needs the snapshot file requests one chunk at a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum SnapshotMessage {
    /// A request for the next chunk, or for the first chunk of another snapshot if the receiver no longer has this one.
    Fetch {
        /// The last entry that the snapshot covers. [`Position::ZERO`] asks for any snapshot.
        covered: Position,
        /// The number of bytes of the file that the sender already has.
        offset: u64,
        /// The snapshot is only useful if it covers at least this entry.
        min_index: Index,
        /// The last entry that the sender knows to be committed.
        committed: Position,
    },
    /// A chunk of the file. Its bytes are in `PeerMessage::records`.
    Chunk {
        /// The last entry that the snapshot covers.
        covered: Position,
        /// The chunk's byte offset in the file.
        offset: u64,
        /// The length of the file, in bytes.
        file_bytes: u64,
    },
    /// The sender currently has no suitable snapshot.
    Unavailable,
    /// The sender's state machine is still producing the requested chunk. The receiver should ask this sender again.
    Producing,
}

/// The sending and the receiving replica of a message, each identified by the entry that added it to the partition. A
/// node that left a partition and came back has a new replica, which must not receive messages for the earlier one.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ReplicaPair {
    /// The entry that added the sender, or [`Position::ZERO`] for an initial replica.
    pub from: Position,
    /// The entry that added the receiver.
    pub to: Position,
    /// The receiver's data directory if it belongs to a node that joined after the bootstrap, otherwise 0. A joined
    /// node does not create a replica that was meant for one of its earlier directories.
    pub directory: Incarnation,
}

/// A message between replicas of one partition, with the bytes of the entries that it carries.
#[derive(Clone, Debug)]
pub struct PeerMessage {
    /// The partition.
    pub partition: PartitionId,
    /// The sending and the receiving replica.
    pub replicas: ReplicaPair,
    /// The message itself.
    pub message: PeerBody,
    /// For an append or a repair, the records back to back, in one or more buffers (exactly one when received). For a
    /// chunk of a snapshot, its bytes. Otherwise empty.
    ///
    /// A received buffer of [`LARGE_PAYLOAD_BYTES`](tidelog_types::limits::LARGE_PAYLOAD_BYTES) or more has its own
    /// aligned allocation, so the shard may retain it. A smaller buffer may pin an allocation that is much larger.
    pub records: tidelog_io::BufferList,
}

/// The maximum number of ended leaderships in one shard heartbeat.
pub const ENDED_LEADERSHIPS_MAX: usize = 1000;
/// The maximum number of [`LeaderWatermarks`] in one shard heartbeat.
pub const LEADER_WATERMARKS_MAX: usize = 1500;

/// The watermarks that a leader sends to one follower in a shard heartbeat. An index of 0 means no update.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaderWatermarks {
    /// The partition.
    pub partition: PartitionId,
    /// The leader's generation.
    pub generation: Generation,
    /// The high-water mark, for a follower that has been sent every entry up to it.
    pub high_water: Index,
    /// The last entry below the log start that all replicas have acknowledged.
    pub replicated: Index,
}

impl LeaderWatermarks {
    /// Returns a follower's request to be sent each new high-water mark at once. It is encoded as an update whose
    /// watermarks are both 0, which a leader never sends.
    pub const fn subscription(partition: PartitionId, generation: Generation) -> LeaderWatermarks {
        LeaderWatermarks { partition, generation, high_water: Index::ZERO, replicated: Index::ZERO }
    }

    /// Whether this is a [subscription](Self::subscription).
    pub fn is_subscription(&self) -> bool {
        *self == LeaderWatermarks::subscription(self.partition, self.generation)
    }
}

/// A heartbeat between two shards, which covers all partitions that they share, or the acknowledgement of one, or both.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardHeartbeat {
    /// The epoch of the sender's WAL. 0 means that the WAL is closed, so none of the sender's replicas leads or
    /// follows.
    pub wal_epoch: u64,
    /// The sequence number of this heartbeat, or 0 if the message is only an acknowledgement.
    pub number: u64,
    /// The sequence number of the receiver's heartbeat that this message acknowledges, or 0.
    pub acked_number: u64,
    /// The sender's wall clock.
    pub wall: WallMs,
    /// The health of the disk under the sender's WAL.
    pub disk: DiskState,
    /// Leaderships in which the sender has stopped leading or following the receiver. At most [`ENDED_LEADERSHIPS_MAX`].
    pub ended: Vec<(PartitionId, Generation)>,
    /// The watermarks of partitions that the sender leads, and its subscriptions to those of the receiver. At most
    /// [`LEADER_WATERMARKS_MAX`].
    pub watermarks: Vec<LeaderWatermarks>,
    /// The lease promise: for this long from now, the sender's replicas that follow the receiver will not help to elect
    /// another leader. It has microsecond precision, and is set only in acknowledgements.
    pub lease_promise: Duration,
}

/// Identifies a client's request by the numbers that the transport assigned. Each request gets exactly one response.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ClientRef {
    /// The client's connection.
    pub connection: u64,
    /// The request on that connection.
    pub request: u64,
}

impl ClientRef {
    /// The number of low bits that hold the request number. The higher bits identify one append within a coalesced
    /// request.
    const REQUEST_BITS: u32 = 56;

    /// Splits a well-formed coalesced request (several appends that a client sent as one request) into its appends.
    /// Each append must then get a response, instead of the coalesced request.
    pub fn split_coalesced(self, coalesced: &Request) -> Option<impl Iterator<Item = (ClientRef, Request)>> {
        let refs = (1u64..).map(move |append_number| ClientRef {
            request: self.request | append_number << Self::REQUEST_BITS,
            ..self
        });
        Some(refs.zip(coalesced.split_coalesced()?))
    }

    /// Splits [`Self::request`] into the transport's request number and an append number. The append number counts the
    /// appends of a split coalesced request from 1, and is 0 for any other request.
    #[inline]
    pub fn parts(request: u64) -> (u64, u64) {
        (request & ((1 << Self::REQUEST_BITS) - 1), request >> Self::REQUEST_BITS)
    }
}

/// Additional work for a client's request, which is charged to the client's account and must be within its quota.
///
/// When the transport *takes a request back*, the shard drops the request, and the transport delivers it again later.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Work {
    /// A read of records from this position on. If it is not allowed, the transport has taken the request back.
    Read(Start),
    /// An evaluation of a query. If it is not allowed, the transport has taken the request back.
    Query,
    /// Forwarding to another shard, which occupies this many slots. If it is not allowed, the shard responds to the
    /// request.
    Forward(usize),
}

/// Identifies the lookups of a node's data directory that are made for one call of an operator.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LookupId {
    /// The node to admit.
    pub node: NodeId,
    /// The operator's call.
    pub admission: tidelog_protocol::AdmissionId,
}

/// A node that was reached at the address in its registration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiscoveredNode {
    /// The data directory of a node that is waiting to be admitted, or `None` if the node already belongs to a cluster.
    pub pending_directory: Option<Incarnation>,
    /// The node's address and topology.
    pub registration: Registration,
}

/// New information for the node's [`AddressBook`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AddressUpdate {
    /// A connected node has announced this registration, and was reached at its address.
    Registration(DirectoryRegistration),
    /// A peer or a seed has reported these unverified addresses.
    Hints(Vec<(NodeId, Address)>),
    /// A peer has stored a registration of this node with this version.
    KnownVersion(u64),
    /// A member has a newer peer allowlist.
    PeerAllowlist(PeerAllowlist),
}

/// The reason why a probe found no node that can be admitted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NotFound {
    /// Whether a later attempt may find the node.
    pub is_retryable: bool,
    /// The reason, as a message.
    pub reason: String,
}

/// The reason why a peer says that a data directory must be excluded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReportedExclusion {
    /// Another directory has replaced it.
    Replaced,
    /// The directory was rolled back to an older state.
    RolledBack,
}

/// An event that a transport reports to its shard.
#[derive(Debug)]
pub enum TransportEvent {
    /// The current process of a peer sent a hello, or sent an updated one. The shard passes it on to the node's
    /// coordinator, which decides about the bootstrap.
    Hello {
        /// The peer's hello.
        hello: Box<Hello>,
        /// This node connected to the peer's configured address, and the hello came over this connection.
        dialled: bool,
        /// The peer says that the consistent core has admitted this node's data directory.
        admitted: bool,
    },
    /// The result of [`MembershipTransport::probe`].
    Probed {
        /// The lookup that the probe was started for.
        lookup: LookupId,
        /// The node's introduction, or the reason why it was not found.
        result: Result<DiscoveredNode, NotFound>,
    },
    /// The transport has new information about the addresses of nodes.
    AddressUpdate(AddressUpdate),
    /// The channel to a peer is established, and the two nodes have accepted each other's identity.
    Up(PeerShard),
    /// The channel to a peer is closed or has timed out. This is also reported for the connection over which a peer
    /// sent its hello before the bootstrap.
    Down(PeerShard),
    /// A peer's process has exited: its channel broke, and then its host refused a connection, or another process has
    /// replaced it. A timeout is not evidence of this.
    ProcessExited(PeerShard),
    /// A peer rejects this node, or this node rejects the peer.
    Rejected {
        /// The peer.
        node: NodeId,
        /// The reason, as a message.
        reason: String,
        /// Set if the peer says, over an outbound connection to the peer's address, that this data directory must be
        /// excluded.
        exclusion: Option<ReportedExclusion>,
    },
    /// The known WAL epochs of the peers have changed, and must be persisted.
    PeerEpochsChanged(PeerEpochs),
    /// A message from a peer.
    Peer {
        /// The sender.
        from: PeerShard,
        /// The message.
        message: PeerMessage,
    },
    /// A peer's shard heartbeat, or its acknowledgement of one.
    ShardHeartbeat {
        /// The sender.
        from: PeerShard,
        /// The heartbeat.
        heartbeat: ShardHeartbeat,
    },
    /// A client has sent a request.
    Request {
        /// Identifies the request in the response.
        client: ClientRef,
        /// The request.
        request: Request,
    },
    /// A client is no longer waiting for a read. The read still gets a response, immediately if it is currently
    /// waiting.
    Cancelled {
        /// The read.
        client: ClientRef,
    },
    /// A client's connection is closed. Its requests count against its account until they have their responses.
    ClientDisconnected {
        /// The connection.
        connection: u64,
    },
}

/// A shard's network interface, which runs on the shard's own io_uring instance. All calls come from the shard's event
/// loop, which owns the transport, drives it with these methods, and lends its supertraits to the shard's components.
pub trait Transport: MessageTransport + MembershipTransport {
    /// Checks that [`Self::start`] will find its address free. Called before anything is created on the disk for this
    /// node.
    ///
    /// # Errors
    /// If it cannot listen there.
    fn check_address(&mut self, _: &mut dyn Io) -> Result<(), Error> {
        Ok(())
    }
    /// Starts listening and dialling peers, with this node's `hello`. Returns the listening address, if there is one.
    ///
    /// # Errors
    /// If it cannot listen.
    fn start(&mut self, io: &mut dyn Io, hello: Hello) -> Result<Option<SocketAddr>, Error>;
    /// Handles a completion of one of this transport's operations.
    fn complete(&mut self, io: &mut dyn Io, completion: Completion, events: &mut Vec<TransportEvent>);
    /// Runs the timers that are due.
    fn tick(&mut self, io: &mut dyn Io, events: &mut Vec<TransportEvent>);
    /// The time at which `tick` must be called next.
    fn deadline(&self) -> Option<Monotonic>;
    /// Sends everything that is queued, at the end of the tick, with one send per connection.
    fn flush(&mut self, io: &mut dyn Io);
    /// The transport's queues, for the node's status.
    fn queues(&self) -> Vec<QueueLevel> {
        Vec::new()
    }
    /// The transport's counters, for the shard's report.
    fn traffic(&self) -> Traffic {
        Traffic::default()
    }
}

/// Sends to both peers and clients. The two share a port and a table of connections, so they cannot be borrowed
/// separately, and a caller that needs both borrows this trait.
pub trait MessageTransport: PeerTransport + ClientTransport {}

impl<T: PeerTransport + ClientTransport> MessageTransport for T {}

/// The state of a channel in which bulk data is queued, because the link cannot carry it fast enough.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Congestion {
    /// The time at which any bytes last arrived from the peer.
    pub received_at: Monotonic,
    /// Whether bulk data of the partition may not have left this node yet.
    pub is_queued: bool,
}

/// Sends messages to the shards of other nodes.
pub trait PeerTransport {
    /// Queues a message to the shard that hosts its partition. Returns `false` and drops the message if the channel is
    /// down or its send budget is exhausted. The replica then retransmits whatever is still needed.
    fn send(&mut self, to: NodeId, message: PeerMessage) -> bool;
    /// Queues a shard heartbeat after all queued small messages. It is never dropped while the channel is up.
    fn send_heartbeat(&mut self, to: PeerShard, heartbeat: ShardHeartbeat);
    /// The number of bytes for a partition that can still be queued to a peer before `send` rejects bulk data.
    fn send_capacity(&self, to: NodeId, partition: PartitionId) -> usize;
    /// The size limit of a partition's next append to a peer, in bytes. It is low on a slow link. A single entry may
    /// exceed it if the result is at least [`LARGE_PAYLOAD_BYTES`](tidelog_types::limits::LARGE_PAYLOAD_BYTES). A
    /// smaller result is a strict limit, because it comes from the room that a full channel reserves for small appends.
    fn append_capacity(&self, to: NodeId, partition: PartitionId) -> usize {
        self.send_capacity(to, partition)
    }
    /// The state of a partition's channel to a peer, if bulk data may be delaying its messages or their responses.
    fn congestion(&self, _to: NodeId, _: PartitionId) -> Option<Congestion> {
        None
    }
    /// The time at which bytes last arrived from a peer, if they belong to bulk data that is still incomplete. The
    /// peer's heartbeats cannot arrive before the rest of that data.
    fn receiving_bulk_at(&self, _from: PeerShard) -> Option<Monotonic> {
        None
    }
}

/// Responds to the requests of clients, and charges the work for them to the clients' accounts.
pub trait ClientTransport {
    /// Queues a response.
    fn respond(&mut self, client: ClientRef, response: Response);
    /// Charges work to a client's account, and returns whether the shard may do it. If the transport takes a request
    /// back, the shard drops it and receives it again later.
    fn charge(&mut self, _: ClientRef, _: Work) -> bool {
        true
    }
    /// How long reading from a client's connection was paused because its account was over its quota.
    fn throttled_for(&self, _connection: u64) -> core::time::Duration {
        core::time::Duration::ZERO
    }
}

/// Decides which nodes and clients may connect, from what the shard tells it about this node and the cluster.
pub trait MembershipTransport {
    /// Restores the persisted WAL epochs of the peers. Called before [`Transport::start`].
    fn restore_peer_epochs(&mut self, epochs: PeerEpochs);
    /// Sends this hello on every connection, after something about this node has changed, such as its bootstrap.
    fn update_hello(&mut self, io: &mut dyn Io, hello: Hello);
    /// Records the epoch of this node's WAL, and the last durable batch whose contents this node has acknowledged.
    /// Later messages carry both to the peers, so that they can detect a rollback of this node's directory.
    fn record_durable(&mut self, epoch: u64, batch: u64);
    /// The key with which the data directory authenticates itself, available once the transport has started. `None`
    /// without TLS.
    fn directory_key(&self) -> Option<DirectoryKey> {
        None
    }
    /// Applies a new address book, and closes the connections of directories that were replaced.
    fn set_address_book(&mut self, io: &mut dyn Io, addresses: &AddressBook);
    /// Applies a new partition map, which contains the permissions of clients.
    fn set_map(&mut self, _: &Arc<PartitionMap>) {}
    /// Connects to an address at which a node is waiting to be admitted, and learns that node's data directory.
    fn probe(&mut self, io: &mut dyn Io, lookup: LookupId, address: Address);
    /// Closes the channel to a peer that violated the protocol for a partition, and sends the peer the reason.
    fn report_violation(&mut self, io: &mut dyn Io, peer: NodeId, partition: PartitionId, reason: &str);
    /// Closes every channel to a peer and allows no new one, because this node is excluded.
    fn on_excluded(&mut self, io: &mut dyn Io);
}

/// The transport of a single node without a network.
#[derive(Clone, Copy, Debug)]
pub struct NoTransport;

impl Transport for NoTransport {
    fn start(&mut self, _: &mut dyn Io, _: Hello) -> Result<Option<SocketAddr>, Error> {
        Ok(None)
    }
    fn complete(&mut self, _: &mut dyn Io, _: Completion, _: &mut Vec<TransportEvent>) {}
    fn tick(&mut self, _: &mut dyn Io, _: &mut Vec<TransportEvent>) {}
    fn deadline(&self) -> Option<Monotonic> {
        None
    }
    fn flush(&mut self, _: &mut dyn Io) {}
}

impl PeerTransport for NoTransport {
    fn send(&mut self, _: NodeId, _: PeerMessage) -> bool {
        false
    }
    fn send_heartbeat(&mut self, _: PeerShard, _: ShardHeartbeat) {}
    fn send_capacity(&self, _: NodeId, _: PartitionId) -> usize {
        0
    }
}

impl ClientTransport for NoTransport {
    fn respond(&mut self, _: ClientRef, _: Response) {}
}

impl MembershipTransport for NoTransport {
    fn restore_peer_epochs(&mut self, _: PeerEpochs) {}
    fn update_hello(&mut self, _: &mut dyn Io, _: Hello) {}
    fn record_durable(&mut self, _: u64, _: u64) {}
    fn set_address_book(&mut self, _: &mut dyn Io, _: &AddressBook) {}
    fn probe(&mut self, _: &mut dyn Io, _: LookupId, _: Address) {}
    fn report_violation(&mut self, _: &mut dyn Io, _: NodeId, _: PartitionId, _: &str) {}
    fn on_excluded(&mut self, _: &mut dyn Io) {}
}
