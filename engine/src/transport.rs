//! The interface between a shard and the network: [`Transport`], its events, and the messages between nodes.
//!
//! The network crate implements it. A node that is alone uses [`NoTransport`].

use crate::config::Config;
use crate::node::address_book::{AddressBook, NEWCOMERS_MAX, Stated, Statement};
use crate::node::formation::Hello;
use crate::node::openings::PeerOpenings;
pub use crate::node::router::{PeerShard, owner, share_partition};
use bytes::Bytes;
use std::net::SocketAddr;
use std::time::Duration;
use tidelog_consensus::{Disk, Message, Repair};
use tidelog_io::{Completion, Io};
use tidelog_types::{
    Address, Generation, Incarnation, Index, Monotonic, NodeId, PartitionId, Position, WallMs,
};

use crate::request::{Request, Response};

/// Most connections that a transport keeps open only so that a refusal arrives.
pub const REFUSED_CONNECTIONS_MAX: usize = 256;
/// Connections that a peer may take: its channel, what replaces it, and those that are being dialled.
const PEER_CONNECTIONS_MAX: usize = 6;

/// Most connections of a node: clients, those that have not said who they are, those being refused, and the
/// peers', which have places of their own.
pub fn connections_max(config: &Config) -> usize {
    let limits = &config.limits;
    let peers = (config.cluster.nodes.len().saturating_sub(1) + NEWCOMERS_MAX) * PEER_CONNECTIONS_MAX;
    limits.client_connections + limits.unspoken_connections + REFUSED_CONNECTIONS_MAX + peers
}

/// How full a queue is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Queue {
    /// Its name in the status, which ends with the unit.
    pub name: &'static str,
    /// How much it holds.
    pub used: usize,
    /// How much it takes; none if that follows from other bounds.
    pub limit: Option<usize>,
}

impl Queue {
    /// A queue with a limit of its own.
    pub const fn new(name: &'static str, used: usize, limit: usize) -> Queue {
        Queue { name, used, limit: Some(limit) }
    }
}

/// A message between two nodes about a partition, without its address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerBody {
    /// A message between the replicas, for [`tidelog_consensus::Replica::step`].
    Raft(Message),
    /// A request for the bytes of damaged entries, or its answer.
    Repair(Repair),
    /// A request for a piece of a snapshot, or its answer.
    Snapshot(SnapshotMessage),
    /// A command of this node to the consistent core, for its leader. Its bytes travel beside this.
    Command,
}

/// A message about the file of a snapshot. The node that needs the file asks for one piece after the other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotMessage {
    /// The next piece, please; or the first one of another snapshot, if the receiver does
    /// not have this one any more.
    Fetch {
        /// The last entry that the snapshot covers; [`Position::ZERO`]: any snapshot.
        covered: Position,
        /// Bytes of its file that the sender has already.
        at: u64,
        /// The snapshot is of no use if it covers less than this entry.
        above: Index,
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

/// The two replicas of a message, each by the entry that added it to the partition: a node that
/// left a partition and came again has another replica of it, which must not hear what was
/// meant for the earlier one.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Ends {
    /// The sender's; [`Position::ZERO`]: the partition was formed with it.
    pub from: Position,
    /// The receiver's.
    pub to: Position,
    /// The receiver's data directory if it is a newcomer's; otherwise 0. A newcomer begins no replica that is
    /// meant for an earlier directory of its node.
    pub directory: Incarnation,
}

/// A message between replicas of one partition, with the bytes of the entries that it carries.
#[derive(Clone, Debug)]
pub struct PeerMessage {
    /// The partition.
    pub partition: PartitionId,
    /// The two replicas.
    pub ends: Ends,
    /// The message itself.
    pub message: PeerBody,
    /// For an append, and for entries given back: the records back to back, in one or more pieces (received:
    /// exactly one). For a piece of a snapshot: its bytes. Otherwise empty.
    pub records: Vec<Bytes>,
}

/// Most leaderships that one beat ends.
pub const ENDED_MAX: usize = 1000;
/// Most high-water marks in one beat.
pub const MARKS_MAX: usize = 2000;

/// A sign of life of a shard, the answer to one, or both.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Beat {
    /// The epoch of the sender's log; 0: it is closed, and no replica there leads or follows.
    pub opening: u64,
    /// Number of this beat; 0: none, this only answers.
    pub number: u64,
    /// The receiver's beat that this answers; 0: none.
    pub answers: u64,
    /// The sender's wall clock.
    pub wall: WallMs,
    /// The disk under the sender's log.
    pub disk: Disk,
    /// Leaderships in which the sender has stopped to lead the receiver, or to follow it. At most
    /// [`ENDED_MAX`].
    pub ended: Vec<(PartitionId, Generation)>,
    /// High-water marks of partitions that the sender leads. At most [`MARKS_MAX`].
    pub marks: Vec<(PartitionId, Generation, Index)>,
    /// Time from now on in which the sender's replicas that follow the receiver help to elect nobody else; in whole
    /// microseconds, and only in answers.
    pub pledge: Duration,
}

/// A request of a client, by the transport's own number. Answered exactly once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ClientRef {
    /// The client's connection.
    pub connection: u64,
    /// The request on that connection.
    pub request: u64,
}

/// A node that was found at the address that it states.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Introduced {
    /// Its data directory; none if the node belongs to a cluster already, and does not wait.
    pub waits: Option<Incarnation>,
    /// Its statement.
    pub statement: Statement,
}

/// News for the node's [`AddressBook`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Learned {
    /// A connected node has made this statement, and was reached at that address.
    Statement(Stated),
    /// A peer or a seed has named these addresses.
    Leads(Vec<(NodeId, Address)>),
    /// A peer holds a statement of this node with this number.
    Held(u64),
}

/// Why no node was found that can be admitted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NotFound {
    /// It may be there a little later.
    pub again: bool,
    /// Why, for people.
    pub why: String,
}

/// Why a data directory is to take no part any more.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expelled {
    /// Another one has taken its place.
    Replaced,
    /// It is an older state of itself.
    Older,
}

/// An event that a transport reports to its shard.
#[derive(Debug)]
pub enum Event {
    /// A peer whose present life this is said hello, or said it again with something new.
    /// `Shard` decides about formation.
    Hello {
        /// Its hello.
        hello: Hello,
        /// This node connected to the peer's configured address, and the hello came over this connection.
        dialled: bool,
        /// The peer says that the consistent core has admitted this node's data directory.
        admitted: bool,
    },
    /// The answer to [`Transport::seek`].
    Sought {
        /// The node.
        node: NodeId,
        /// Its introduction, or why it was not found.
        found: Result<Introduced, NotFound>,
    },
    /// Something is new about the addresses of nodes.
    Learned(Learned),
    /// The channel to a peer is established: identities agreed.
    Up(PeerShard),
    /// The channel to a peer is gone, or silent for its time-out; or the connection over which
    /// an unformed one said hello.
    Down(PeerShard),
    /// The process of a peer has ended: its channel broke, and then its host refused a connection, or another
    /// process has taken its place. A time-out is no evidence for this.
    Ended(PeerShard),
    /// A peer does not hear this node, or this node does not hear it: why, for people.
    Refused {
        /// The peer.
        node: NodeId,
        /// Why.
        reason: String,
        /// The peer says, over a connection that this node made to the peer's address, that this data
        /// directory is to take no part any more.
        verdict: Option<Expelled>,
    },
    /// The memory of the peers' openings has changed: it is to be stored.
    Remember(PeerOpenings),
    /// A message of a peer.
    Peer {
        /// From whom.
        from: PeerShard,
        /// The message.
        message: PeerMessage,
    },
    /// A beat of a peer, or its answer to one.
    Beat {
        /// From whom.
        from: PeerShard,
        /// The beat.
        beat: Beat,
    },
    /// A client asks.
    Request {
        /// To be answered to.
        client: ClientRef,
        /// Its request.
        request: Request,
    },
    /// A client's connection is gone: what it asked need not be answered.
    ClientGone {
        /// The connection.
        connection: u64,
    },
}

/// The shard's way to the outside, on the shard's own ring. All calls come from the shard's turn.
pub trait Transport {
    /// Whether [`Self::start`] will find its address free: asked before anything is made
    /// on the disk for this node.
    ///
    /// # Errors
    /// If it cannot listen there.
    fn check_address(&mut self, _: &mut dyn Io) -> Result<(), crate::Error> {
        Ok(())
    }
    /// Listens and begins to dial; `hello` is what this node says of itself. Returns
    /// where it listens, if anywhere.
    ///
    /// # Errors
    /// If it cannot listen.
    fn start(&mut self, io: &mut dyn Io, hello: Hello) -> Result<Option<SocketAddr>, crate::Error>;
    /// Gives back the stored memory of the peers' openings. Called before [`Self::start`].
    fn remember(&mut self, known: PeerOpenings);
    /// Something is new about this node, for example that the cluster is formed: say this
    /// hello on every connection.
    fn introduce(&mut self, io: &mut dyn Io, hello: Hello);
    /// The epoch of this node's log, and the last durable batch of it that held anything which was reported
    /// as durable. Messages tell peers from now on.
    fn note_durable(&mut self, epoch: u64, batch: u64);
    /// This node takes no part any more: every channel to a peer ends, and none comes up.
    fn barred(&mut self, io: &mut dyn Io);
    /// A peer sent a message about a partition that no correct one sends: its channel ends, and it is told why.
    fn accuse(&mut self, io: &mut dyn Io, peer: NodeId, partition: PartitionId, why: &str);
    /// The nodes of the cluster are these from now on. Connections of directories that were replaced end.
    fn follow(&mut self, io: &mut dyn Io, book: &AddressBook);
    /// Connects to an address, where a node waits to be admitted, and finds out its data directory.
    fn seek(&mut self, io: &mut dyn Io, node: NodeId, address: Address);
    /// A completion of this transport's.
    fn complete(&mut self, io: &mut dyn Io, completion: Completion, events: &mut Vec<Event>);
    /// Time passed.
    fn tick(&mut self, io: &mut dyn Io, events: &mut Vec<Event>);
    /// When `tick` is wanted next.
    fn deadline(&self) -> Option<Monotonic>;
    /// Queues a message to the shard that holds its partition. False: the channel is down or its budget is
    /// used up, and the message is dropped; the replica's progress sends again what matters.
    fn send(&mut self, to: NodeId, message: PeerMessage) -> bool;
    /// Queues a beat behind everything that is queued and small. It is never dropped while the channel is up.
    fn beat(&mut self, to: PeerShard, beat: Beat);
    /// Bytes about a partition that may still be queued to a peer before `send` refuses bulk data.
    fn room(&self, to: NodeId, partition: PartitionId) -> usize;
    /// Queues an answer.
    fn respond(&mut self, client: ClientRef, response: Response);
    /// End of the turn: everything queued leaves, gathered into one send a connection.
    fn flush(&mut self, io: &mut dyn Io);
    /// Its queues, for the status.
    fn queues(&self) -> Vec<Queue> {
        Vec::new()
    }
}

/// The transport of a single node without a network.
#[derive(Clone, Copy, Debug)]
pub struct NoTransport;

impl Transport for NoTransport {
    fn start(&mut self, _: &mut dyn Io, _: Hello) -> Result<Option<SocketAddr>, crate::Error> {
        Ok(None)
    }
    fn remember(&mut self, _: PeerOpenings) {}
    fn introduce(&mut self, _: &mut dyn Io, _: Hello) {}
    fn note_durable(&mut self, _: u64, _: u64) {}
    fn barred(&mut self, _: &mut dyn Io) {}
    fn accuse(&mut self, _: &mut dyn Io, _: NodeId, _: PartitionId, _: &str) {}
    fn follow(&mut self, _: &mut dyn Io, _: &AddressBook) {}
    fn seek(&mut self, _: &mut dyn Io, _: NodeId, _: Address) {}
    fn complete(&mut self, _: &mut dyn Io, _: Completion, _: &mut Vec<Event>) {}
    fn tick(&mut self, _: &mut dyn Io, _: &mut Vec<Event>) {}
    fn deadline(&self) -> Option<Monotonic> {
        None
    }
    fn send(&mut self, _: NodeId, _: PeerMessage) -> bool {
        false
    }
    fn beat(&mut self, _: PeerShard, _: Beat) {}
    fn room(&self, _: NodeId, _: PartitionId) -> usize {
        0
    }
    fn respond(&mut self, _: ClientRef, _: Response) {}
    fn flush(&mut self, _: &mut dyn Io) {}
}
