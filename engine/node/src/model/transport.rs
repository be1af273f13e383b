//! The interface between a shard and the network: [`Transport`], its events, and the messages between nodes.
//!
//! The network crate implements it. A node that is alone uses [`NoTransport`].

use crate::config::Config;
use crate::model::address_book::{AddressBook, DirectoryStatement, Statement};
use crate::model::bootstrap::Hello;
use crate::model::error::Error;
use crate::model::openings::PeerOpenings;
use crate::model::roster::Roster;
pub use crate::model::router::{PeerShard, owner, share_partition};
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

/// The maximum number of connections that a node keeps open only to deliver a refusal.
pub const REFUSED_CONNECTIONS_MAX: usize = 256;
/// The connections of one shard to peers: its channels, what replaces them, and those that are being dialled.
const PEER_CONNECTIONS_MAX: usize = tidelog_types::limits::CHANNELS_MAX * 3 / 2;

/// Returns the maximum number of a shard's connections: clients, unidentified connections, those being refused, and the
/// peers', which have slots of their own.
pub fn connections_max(config: &Config) -> usize {
    let limits = &config.limits;
    limits.client_connections + limits.unspoken_connections + REFUSED_CONNECTIONS_MAX + PEER_CONNECTIONS_MAX
}

/// The fill level of a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueueLevel {
    /// The queue's name in the status, which ends with the unit.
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

/// A message between two nodes about a partition, without its address. The order of variants is part of the wire format.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum PeerBody {
    /// A message between the replicas, for [`tidelog_consensus::Replica::step`].
    Raft(Message),
    /// A request for the bytes of damaged entries, or its answer.
    Repair(RepairMessage),
    /// A request for a piece of a snapshot, or its answer.
    Snapshot(SnapshotMessage),
    /// A command of this node to the consistent core, for its leader. Its bytes travel beside this.
    Command,
    /// A question about the receiver's copy of the state machine's state, or its answer.
    Copy {
        /// The time of the question on the clock of the node that asks.
        asked: tidelog_types::Monotonic,
        /// The answer, or `None` in the question.
        copy: Option<StateCopy>,
    },
    /// The question whether the receiver's catalog has deleted the partition, or the answer that it has.
    Deleted {
        /// Whether this is the answer.
        is_answer: bool,
    },
}

/// A replica's statement about its copy of the state machine's state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum StateCopy {
    /// Its node runs no state machine for the partition.
    Plain,
    /// Its state machine has stopped, or hangs.
    Stopped,
    /// Its state is being opened, fetched, rebuilt or caught up.
    Incomplete,
    /// Its state machine works. Its own disk gives the state up to this committed entry, also after a restart.
    Usable(Index),
}

/// A message about the file of a snapshot. The node that needs the file asks for one piece after the other.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum SnapshotMessage {
    /// A request for the next piece, or for the first piece of another snapshot if the receiver no longer has this one.
    Fetch {
        /// The last entry that the snapshot covers. [`Position::ZERO`] asks for any snapshot.
        covered: Position,
        /// Bytes of its file that the sender has already.
        at: u64,
        /// The snapshot is of no use if it covers less than this entry.
        above: Index,
        /// The last entry that the sender knows to be committed.
        committed: Position,
    },
    /// A piece of the file. Its bytes travel beside this.
    Piece {
        /// The last entry that the snapshot covers.
        covered: Position,
        /// Where in the file the piece begins.
        at: u64,
        /// Length of the file.
        file_bytes: u64,
    },
    /// The sender has no snapshot that would be of use now.
    Lacking,
}

/// The two replicas of a message, each identified by the entry that added it to the partition. A node that left a
/// partition and came back has a new replica of it, which must not get messages for the earlier one.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ReplicaPair {
    /// The entry that added the sender, or [`Position::ZERO`] for an initial replica.
    pub from: Position,
    /// The entry that added the receiver.
    pub to: Position,
    /// The receiver's data directory if it belongs to a joined node, otherwise 0. A joined node creates no replica that
    /// is meant for an earlier directory of its node.
    pub directory: Incarnation,
}

/// A message between replicas of one partition, with the bytes of the entries that it carries.
#[derive(Clone, Debug)]
pub struct PeerMessage {
    /// The partition.
    pub partition: PartitionId,
    /// The two replicas.
    pub ends: ReplicaPair,
    /// The message itself.
    pub message: PeerBody,
    /// For an append or a repair, the records back to back, in one or more pieces (exactly one when received). For a
    /// piece of a snapshot, its bytes. Otherwise empty.
    ///
    /// A received piece of [`LARGE_PAYLOAD_BYTES`](tidelog_types::limits::LARGE_PAYLOAD_BYTES) or more has an aligned
    /// buffer of its own, so the shard may keep it. A smaller one may hold a buffer that is much larger.
    pub records: tidelog_io::Pieces,
}

/// The maximum number of ended leaderships in one shard heartbeat.
pub const ENDED_MAX: usize = 1000;
/// The maximum number of [`LeaderMarks`] in one shard heartbeat.
pub const MARKS_MAX: usize = 1500;

/// A leader's news for one follower in a shard heartbeat. An index of 0 is no news.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaderMarks {
    /// The partition.
    pub partition: PartitionId,
    /// The leader's generation.
    pub generation: Generation,
    /// The high-water mark, for a follower that has confirmed every entry up to it.
    pub high_water: Index,
    /// The last entry below the log start that all replicas have confirmed.
    pub replicated: Index,
}

/// A shard heartbeat, the answer to one, or both.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardHeartbeat {
    /// The epoch of the sender's WAL. 0 means that the WAL is closed, and no replica there leads or follows.
    pub opening: u64,
    /// The number of this heartbeat, or 0 if the message is only an answer.
    pub number: u64,
    /// The number of the receiver's heartbeat that this answers, or 0.
    pub answers: u64,
    /// The sender's wall clock.
    pub wall: WallMs,
    /// The health of the disk under the sender's WAL.
    pub disk: DiskState,
    /// Leaderships in which the sender has stopped leading or following the receiver. At most [`ENDED_MAX`].
    pub ended: Vec<(PartitionId, Generation)>,
    /// The marks of partitions that the sender leads. At most [`MARKS_MAX`].
    pub marks: Vec<LeaderMarks>,
    /// The lease promise: the time from now on in which the sender's replicas that follow the receiver help to elect no
    /// other leader. It is in whole microseconds, and only in answers.
    pub lease_promise: Duration,
}

/// A request of a client, by the transport's own number. Answered exactly once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ClientRef {
    /// The client's connection.
    pub connection: u64,
    /// The request on that connection.
    pub request: u64,
}

impl ClientRef {
    /// The bits of the number of a run. The higher ones name one of its appends.
    const RUN_BITS: u32 = 56;

    /// Returns the appends of an intact run. Each of them must then be answered instead of the run.
    pub fn split_run(self, run: &Request) -> Option<impl Iterator<Item = (ClientRef, Request)>> {
        let senders =
            (1u64..).map(move |n| ClientRef { request: self.request | n << Self::RUN_BITS, ..self });
        Some(senders.zip(run.split_run()?))
    }

    /// Divides [`Self::request`] into the transport's own number, and n for the n-th append of a split run or else 0.
    #[inline]
    pub fn parts(request: u64) -> (u64, u64) {
        (request & ((1 << Self::RUN_BITS) - 1), request >> Self::RUN_BITS)
    }
}

/// Further work for a client's request, which its account must allow first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Work {
    /// A read of records from this place on. If it is not allowed, the transport has taken the request back.
    Read(Start),
    /// An evaluation of a query. If it is not allowed, the transport has taken the request back.
    Query,
    /// A hop to another shard, which takes this many places. If it is not allowed, the shard answers the request.
    Hop(usize),
}

/// A node that was found at the address that it states.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiscoveredNode {
    /// The data directory of a node that waits to be admitted, or `None` if the node already belongs to a cluster.
    pub waits: Option<Incarnation>,
    /// The node's statement.
    pub statement: Statement,
}

/// New information for the node's [`AddressBook`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AddressUpdate {
    /// A connected node has made this statement, and was reached at that address.
    Statement(DirectoryStatement),
    /// A peer or a seed has named these addresses.
    Leads(Vec<(NodeId, Address)>),
    /// A peer holds a statement of this node with this number.
    Held(u64),
    /// A member has a newer roster.
    Roster(Roster),
}

/// Why no node was found that can be admitted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NotFound {
    /// Whether a later attempt may find the node.
    pub again: bool,
    /// The reason, as a message.
    pub why: String,
}

/// The reason why a peer says that a data directory must be excluded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExpulsionReason {
    /// Another directory has replaced it.
    Replaced,
    /// The directory was rolled back to an older state.
    Older,
}

/// An event that a transport reports to its shard.
#[derive(Debug)]
pub enum TransportEvent {
    /// The current process of a peer sent a hello, or sent it again with something new. `Shard` decides about the
    /// bootstrap.
    Hello {
        /// The peer's hello.
        hello: Box<Hello>,
        /// This node connected to the peer's configured address, and the hello came over this connection.
        dialled: bool,
        /// The peer says that the consistent core has admitted this node's data directory.
        admitted: bool,
    },
    /// The answer to [`Transport::seek`].
    Sought {
        /// The node.
        node: NodeId,
        /// The node's introduction, or the reason why it was not found.
        found: Result<DiscoveredNode, NotFound>,
    },
    /// The transport has learned about the addresses of nodes.
    Learned(AddressUpdate),
    /// The channel to a peer is established: identities agreed.
    Up(PeerShard),
    /// The channel to a peer is closed or has timed out. This is also reported for the connection over which a peer
    /// sent its hello before the bootstrap.
    Down(PeerShard),
    /// The process of a peer has ended: its channel broke, and then its host refused a connection, or another
    /// process has taken its place. A time-out is no evidence for this.
    Ended(PeerShard),
    /// A peer refuses this node, or this node refuses the peer.
    Refused {
        /// The peer.
        node: NodeId,
        /// The reason, as a message.
        reason: String,
        /// Set if the peer says, over a connection that this node made to the peer's address, that this data directory
        /// must be excluded.
        verdict: Option<ExpulsionReason>,
    },
    /// The known openings of the peers have changed, and must be stored.
    Remember(PeerOpenings),
    /// A message of a peer.
    Peer {
        /// The sender.
        from: PeerShard,
        /// The message.
        message: PeerMessage,
    },
    /// A peer's shard heartbeat, or its answer to one.
    ShardHeartbeat {
        /// The sender.
        from: PeerShard,
        /// The heartbeat.
        heartbeat: ShardHeartbeat,
    },
    /// A client has sent a request.
    Request {
        /// The reference for the answer.
        client: ClientRef,
        /// The request.
        request: Request,
    },
    /// A client does not wait for a read any more. The read is answered all the same, at once if it waits.
    Cancelled {
        /// The read.
        client: ClientRef,
    },
    /// A client's connection is closed. Its requests count against its account until they are answered.
    ClientGone {
        /// The connection.
        connection: u64,
    },
}

/// The shard's network interface, on the shard's own ring. All calls come from the shard's turn.
pub trait Transport {
    /// Checks that [`Self::start`] will find its address free. Called before anything is created on the disk for this
    /// node.
    ///
    /// # Errors
    /// If it cannot listen there.
    fn check_address(&mut self, _: &mut dyn Io) -> Result<(), Error> {
        Ok(())
    }
    /// Listens and begins to dial, with this node's `hello`. Returns the listening address, if there is one.
    ///
    /// # Errors
    /// If it cannot listen.
    fn start(&mut self, io: &mut dyn Io, hello: Hello) -> Result<Option<SocketAddr>, Error>;
    /// Restores the stored openings of the peers. Called before [`Self::start`].
    fn remember(&mut self, known: PeerOpenings);
    /// Sends this hello on every connection, after something about this node has changed, such as its bootstrap.
    fn introduce(&mut self, io: &mut dyn Io, hello: Hello);
    /// Records the epoch of this node's WAL, and its last durable batch that held anything reported as durable. Later
    /// messages carry both to the peers.
    fn note_durable(&mut self, epoch: u64, batch: u64);
    /// Closes every channel to a peer and allows no new one, because this node is excluded.
    fn excluded(&mut self, io: &mut dyn Io);
    /// Closes the channel to a peer that violated the protocol for a partition, and tells it why.
    fn report_violation(&mut self, io: &mut dyn Io, peer: NodeId, partition: PartitionId, why: &str);
    /// Applies a new address book. Connections of directories that were replaced are closed.
    fn follow(&mut self, io: &mut dyn Io, book: &AddressBook);
    /// Applies a new partition map, which has the rights of clients.
    fn follow_map(&mut self, _: &Arc<PartitionMap>) {}
    /// The key with which the data directory proves itself, from the start on. `None` without TLS.
    fn directory_key(&self) -> Option<DirectoryKey> {
        None
    }
    /// Connects to an address, where a node waits to be admitted, and finds out its data directory.
    fn seek(&mut self, io: &mut dyn Io, node: NodeId, address: Address);
    /// Handles a completion of one of this transport's operations.
    fn complete(&mut self, io: &mut dyn Io, completion: Completion, events: &mut Vec<TransportEvent>);
    /// Runs the timers that are due.
    fn tick(&mut self, io: &mut dyn Io, events: &mut Vec<TransportEvent>);
    /// The time at which `tick` must be called next.
    fn deadline(&self) -> Option<Monotonic>;
    /// Queues a message to the shard that holds its partition. Returns `false`, and drops the message, if the channel
    /// is down or its budget is used up. The replica then sends again what matters.
    fn send(&mut self, to: NodeId, message: PeerMessage) -> bool;
    /// Queues a shard heartbeat behind all queued small messages. It is never dropped while the channel is up.
    fn send_heartbeat(&mut self, to: PeerShard, heartbeat: ShardHeartbeat);
    /// Bytes about a partition that may still be queued to a peer before `send` refuses bulk data.
    fn room(&self, to: NodeId, partition: PartitionId) -> usize;
    /// Charges work to a client's account. Returns whether the shard may do it. The shard forgets a request that the
    /// transport has taken back, and gets it again later.
    fn charge(&mut self, _: ClientRef, _: Work) -> bool {
        true
    }
    /// The time for which a client's connection was not read from, because it waited for its account.
    fn throttled_for(&self, _connection: u64) -> core::time::Duration {
        core::time::Duration::ZERO
    }
    /// Queues an answer.
    fn respond(&mut self, client: ClientRef, response: Response);
    /// Sends everything queued at the end of the turn, gathered into one send per connection.
    fn flush(&mut self, io: &mut dyn Io);
    /// The transport's queues, for the status.
    fn queues(&self) -> Vec<QueueLevel> {
        Vec::new()
    }
    /// The transport's counters, for the shard's report.
    fn traffic(&self) -> Traffic {
        Traffic::default()
    }
}

/// The transport of a single node without a network.
#[derive(Clone, Copy, Debug)]
pub struct NoTransport;

impl Transport for NoTransport {
    fn start(&mut self, _: &mut dyn Io, _: Hello) -> Result<Option<SocketAddr>, Error> {
        Ok(None)
    }
    fn remember(&mut self, _: PeerOpenings) {}
    fn introduce(&mut self, _: &mut dyn Io, _: Hello) {}
    fn note_durable(&mut self, _: u64, _: u64) {}
    fn excluded(&mut self, _: &mut dyn Io) {}
    fn report_violation(&mut self, _: &mut dyn Io, _: NodeId, _: PartitionId, _: &str) {}
    fn follow(&mut self, _: &mut dyn Io, _: &AddressBook) {}
    fn seek(&mut self, _: &mut dyn Io, _: NodeId, _: Address) {}
    fn complete(&mut self, _: &mut dyn Io, _: Completion, _: &mut Vec<TransportEvent>) {}
    fn tick(&mut self, _: &mut dyn Io, _: &mut Vec<TransportEvent>) {}
    fn deadline(&self) -> Option<Monotonic> {
        None
    }
    fn send(&mut self, _: NodeId, _: PeerMessage) -> bool {
        false
    }
    fn send_heartbeat(&mut self, _: PeerShard, _: ShardHeartbeat) {}
    fn room(&self, _: NodeId, _: PartitionId) -> usize {
        0
    }
    fn respond(&mut self, _: ClientRef, _: Response) {}
    fn flush(&mut self, _: &mut dyn Io) {}
}
