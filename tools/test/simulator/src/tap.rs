//! The taps through which the checkers listen: one between a node and the I/O interface, one between its
//! shard and its transport. Both pass everything on unchanged.

use crate::platter;
use crate::shared_io::SharedIo;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::bootstrap::Hello;
use tidelog::internal::openings::PeerOpenings;
use tidelog::internal::request::Response;
use tidelog::internal::transport::{
    ClientRef, PeerBody, PeerMessage, PeerShard, QueueLevel, ShardHeartbeat, Transport, TransportEvent,
};
use tidelog::internal::{Node, Turn};
use tidelog_consensus::{AssertingMessage, FreeMessage, Message};
use tidelog_io::{BufferPool, Completion, ConnId, FileId, Io, IoClass, IoErrorKind, IoTag, Op, Wait, Waker};
use tidelog_testing::internal::ShardIo;
use tidelog_types::{Clock, Generation, Monotonic, NodeId, PartitionId};

/// An `Io` wrapper that tracks operations in flight and failures of batches.
#[derive(Debug)]
pub(crate) struct TapIo {
    inner: SharedIo,
    in_flight: BTreeMap<IoTag, InFlight>,
    bytes_in_flight: u64,
    /// Files that batches were written to, and that have not been used for anything else since.
    logs: BTreeSet<FileId>,
    /// The error of a failed write or sync of a batch or of the WAL's directory, until it is taken.
    failed: Option<String>,
    /// The errors of the device for operations other than reads.
    device_errors: BTreeSet<String>,
    /// The positions of segments and sorted files that were renamed or removed, until they are taken.
    released: Vec<u64>,
    out: Vec<Completion>,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    bytes: u64,
    batch: bool,
    directory: bool,
    reads: bool,
}

impl TapIo {
    pub(crate) fn new(inner: SharedIo) -> TapIo {
        TapIo {
            inner,
            in_flight: BTreeMap::new(),
            bytes_in_flight: 0,
            logs: BTreeSet::new(),
            failed: None,
            device_errors: BTreeSet::new(),
            released: Vec::new(),
            out: Vec::new(),
        }
    }

    /// Whether the process still runs.
    pub(crate) fn is_alive(&self) -> bool {
        self.inner.is_alive()
    }

    /// Returns the number of operations and bytes in flight.
    pub(crate) fn load(&self) -> (usize, u64) {
        (self.in_flight.len(), self.bytes_in_flight)
    }

    /// Takes the failure of a batch that the node has seen since the last call.
    pub(crate) fn take_failure(&mut self) -> Option<String> {
        self.failed.take()
    }

    /// Whether `message` quotes an error with which the device refused to change the disk.
    pub(crate) fn explains(&self, message: &str) -> bool {
        self.device_errors.iter().any(|error| message.contains(error))
    }

    /// Takes the positions of the files released since the last call.
    pub(crate) fn take_released(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.released)
    }

    fn note(&mut self, tag: IoTag, op: &Op) {
        if let Op::Rename { from: path, .. } | Op::Remove { path } = op {
            let path = path.to_string_lossy();
            self.released.extend(platter::segment_base(&path).or(platter::sorted_position(&path)));
        }
        let of_wal = tag.class == IoClass::Wal;
        let (bytes, batch) = match op {
            Op::Write { file, data, .. } | Op::WriteDurable { file, data, .. } => {
                let begins = |magic| of_wal && data.first().is_some_and(|piece| piece.starts_with(magic));
                let batch = begins(b"TLba");
                if batch {
                    self.logs.insert(*file);
                } else if !begins(b"TLsg") {
                    self.logs.remove(file);
                }
                (data.iter().map(|piece| piece.len() as u64).sum(), batch)
            }
            Op::Sync { file } => (0, of_wal && self.logs.contains(file)),
            Op::Send { data, .. } | Op::SendQuietly { data, .. } => {
                (data.iter().map(|piece| piece.len() as u64).sum(), false)
            }
            Op::Read { buffer, .. } => (buffer.len() as u64, false),
            Op::Recv { buffer, .. } => (buffer.free() as u64, false),
            _ => (0, false),
        };
        self.bytes_in_flight += bytes;
        let reads = matches!(op, Op::Read { .. });
        let directory = of_wal && matches!(op, Op::SyncDir { .. });
        if let Some(old) = self.in_flight.insert(tag, InFlight { bytes, batch, directory, reads }) {
            self.bytes_in_flight -= old.bytes;
        }
    }
}

impl ShardIo for TapIo {
    fn turn(&mut self, node: &mut Node) -> Result<Turn, tidelog::EngineError> {
        node.turn(self, Wait::No)
    }

    fn has_completions(&self) -> bool {
        self.inner.has_completions()
    }
}

impl Io for TapIo {
    fn submit(&mut self, tag: IoTag, op: Op) {
        self.note(tag, &op);
        self.inner.submit(tag, op);
    }

    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        let count = self.inner.poll(wait, &mut self.out);
        for completion in &self.out {
            if let Some(op) = self.in_flight.remove(&completion.tag) {
                self.bytes_in_flight -= op.bytes;
                let Err(error) = &completion.result else { continue };
                if op.batch || op.directory && error.kind != IoErrorKind::NoSpace {
                    self.failed.get_or_insert_with(|| error.to_string());
                }
                if !op.reads && matches!(error.kind, IoErrorKind::Device | IoErrorKind::ShortWrite) {
                    self.device_errors.insert(error.to_string());
                }
            }
        }
        out.append(&mut self.out);
        count
    }

    fn clock(&self) -> Clock {
        self.inner.clock()
    }
    fn is_abandoned(&self, conn: ConnId) -> bool {
        self.inner.is_abandoned(conn)
    }
    fn random(&mut self) -> u64 {
        self.inner.random()
    }
    fn buffers(&self) -> BufferPool {
        self.inner.buffers()
    }
    fn waker(&self) -> Waker {
        self.inner.waker()
    }
}

/// Peer messages that a shard handed to its transport, in order.
pub(crate) type SentMessages = Rc<RefCell<Vec<(NodeId, PeerMessage)>>>;

/// The maximum number of answers to leaders that are kept for late delivery.
const LATE_MAX: usize = 64;

/// Answers to earlier leaderships of a node, delivered once more when it leads again. A network may delay a message for
/// any time.
#[derive(Debug, Default)]
struct LateAnswers {
    answers: Vec<(PeerShard, PeerMessage)>,
    /// Answers seen.
    seen: u64,
    /// The generation in the node's own heartbeats, by partition.
    leads: BTreeMap<PartitionId, Generation>,
    told: Rc<Cell<u64>>,
    /// The node loses all messages of this partition.
    deaf_to: Rc<Cell<Option<PartitionId>>>,
}

impl LateAnswers {
    fn sent(&mut self, message: &PeerMessage) {
        if let PeerBody::Raft(Message::Free(FreeMessage::Heartbeat { generation, .. })) = message.message {
            self.leads.insert(message.partition, generation);
        }
    }

    /// Keeps a copy of some answers in `events` from index `before` on, and adds the kept answers that are stale by
    /// now.
    fn received(&mut self, events: &mut Vec<TransportEvent>, before: usize) {
        use AssertingMessage::{AppendRefused, AppendReply, HeartbeatReply};
        if let Some(deaf_to) = self.deaf_to.get() {
            events.retain(
                |event| !matches!(event, TransportEvent::Peer { message, .. } if message.partition == deaf_to),
            );
        }
        for event in events.iter().skip(before) {
            let TransportEvent::Peer { from, message } = event else { continue };
            let PeerBody::Raft(Message::Asserting(
                AppendReply { .. } | AppendRefused { .. } | HeartbeatReply { .. },
            )) = message.message
            else {
                continue;
            };
            self.seen += 1;
            if self.seen.is_multiple_of(16) {
                if self.answers.len() == LATE_MAX {
                    self.answers.remove(0);
                }
                self.answers.push((*from, message.clone()));
            }
        }
        let leads = &self.leads;
        let late = self.answers.extract_if(.., |(_, message)| {
            let PeerBody::Raft(answer) = &message.message else { return false };
            leads.get(&message.partition).is_some_and(|now| answer.generation() < *now)
        });
        for (from, message) in late {
            self.told.set(self.told.get() + 1);
            events.push(TransportEvent::Peer { from, message });
        }
    }
}

/// A transport wrapper that records the messages sent.
pub(crate) struct TapTransport {
    inner: Box<dyn Transport>,
    sent: SentMessages,
    late: LateAnswers,
}

impl TapTransport {
    /// `late`: counts answers that came late. `deaf_to`: a partition whose messages are lost.
    pub(crate) fn new(
        inner: Box<dyn Transport>,
        sent: SentMessages,
        late: Rc<Cell<u64>>,
        deaf_to: Rc<Cell<Option<PartitionId>>>,
    ) -> TapTransport {
        TapTransport { inner, sent, late: LateAnswers { told: late, deaf_to, ..LateAnswers::default() } }
    }
}

impl Transport for TapTransport {
    fn start(&mut self, io: &mut dyn Io, hello: Hello) -> Result<Option<SocketAddr>, tidelog::EngineError> {
        self.inner.start(io, hello)
    }
    fn remember(&mut self, known: PeerOpenings) {
        self.inner.remember(known);
    }
    fn introduce(&mut self, io: &mut dyn Io, hello: Hello) {
        self.inner.introduce(io, hello);
    }
    fn traffic(&self) -> tidelog::status::Traffic {
        self.inner.traffic()
    }
    fn queues(&self) -> Vec<QueueLevel> {
        self.inner.queues()
    }
    fn note_durable(&mut self, epoch: u64, batch: u64) {
        self.inner.note_durable(epoch, batch);
    }
    fn excluded(&mut self, io: &mut dyn Io) {
        self.inner.excluded(io);
    }
    fn report_violation(&mut self, io: &mut dyn Io, peer: NodeId, partition: PartitionId, why: &str) {
        self.inner.report_violation(io, peer, partition, why);
    }
    fn follow(&mut self, io: &mut dyn Io, book: &AddressBook) {
        self.inner.follow(io, book);
    }
    fn follow_map(&mut self, map: &std::sync::Arc<tidelog_metadata::PartitionMap>) {
        self.inner.follow_map(map);
    }
    fn directory_key(&self) -> Option<tidelog_types::DirectoryKey> {
        self.inner.directory_key()
    }
    fn seek(&mut self, io: &mut dyn Io, node: NodeId, address: tidelog::reads::Address) {
        self.inner.seek(io, node, address);
    }
    fn complete(&mut self, io: &mut dyn Io, completion: Completion, events: &mut Vec<TransportEvent>) {
        let before = events.len();
        self.inner.complete(io, completion, events);
        self.late.received(events, before);
    }
    fn tick(&mut self, io: &mut dyn Io, events: &mut Vec<TransportEvent>) {
        self.inner.tick(io, events);
    }
    fn deadline(&self) -> Option<Monotonic> {
        self.inner.deadline()
    }
    fn send(&mut self, to: NodeId, message: PeerMessage) -> bool {
        self.late.sent(&message);
        let told = PeerMessage { records: Default::default(), ..message.clone() };
        let taken = self.inner.send(to, message);
        if taken {
            self.sent.borrow_mut().push((to, told));
        }
        taken
    }
    fn send_heartbeat(&mut self, to: PeerShard, heartbeat: ShardHeartbeat) {
        self.inner.send_heartbeat(to, heartbeat);
    }
    fn room(&self, to: NodeId, partition: PartitionId) -> usize {
        self.inner.room(to, partition)
    }
    fn charge(&mut self, client: ClientRef, work: tidelog::internal::transport::Work) -> bool {
        self.inner.charge(client, work)
    }
    fn throttled_for(&self, connection: u64) -> std::time::Duration {
        self.inner.throttled_for(connection)
    }
    fn respond(&mut self, client: ClientRef, response: Response) {
        self.inner.respond(client, response);
    }
    fn flush(&mut self, io: &mut dyn Io) {
        self.inner.flush(io);
    }
}
