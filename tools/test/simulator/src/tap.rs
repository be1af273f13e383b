//! The taps through which the checkers observe a node: one wraps its I/O interface, and one wraps the transport of each
//! shard. The I/O tap passes everything through unchanged. The transport tap also redelivers old responses, and can
//! drop the messages of one partition.

use crate::shared_io::SharedIo;
use crate::wal_reader;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::bootstrap::Hello;
use tidelog::internal::request::Response;
use tidelog::internal::transport::{
    ClientRef, ClientTransport, Congestion, LookupId, MembershipTransport, PeerBody, PeerMessage, PeerShard,
    PeerTransport, QueueLevel, ShardHeartbeat, Transport, TransportEvent,
};
use tidelog::internal::wal_epochs::PeerEpochs;
use tidelog::internal::{Node, TickOutcome};
use tidelog_consensus::{AssertingMessage, ImmediateMessage, Message};
use tidelog_io::{BufferPool, Completion, ConnId, FileId, Io, IoClass, IoErrorKind, IoTag, Op, Wait, Waker};
use tidelog_testing::internal::ShardIo;
use tidelog_types::{Clock, Generation, Monotonic, NodeId, PartitionId};

/// An `Io` wrapper that tracks the operations in flight and the failed writes of WAL batches.
#[derive(Debug)]
pub(crate) struct TapIo {
    inner: SharedIo,
    in_flight: BTreeMap<IoTag, InFlight>,
    bytes_in_flight: u64,
    /// The files to which WAL batches were written, and which have not been used for anything else since.
    segment_files: BTreeSet<FileId>,
    /// The error of a failed write or fsync of a batch, or of a failed fsync of the WAL's directory, until it is taken.
    wal_failure: Option<String>,
    /// The positions (from the file names) of segments and sorted segments that were renamed or removed, until
    /// `take_released` returns them.
    released: Vec<u64>,
    /// A reusable buffer for the completions of one poll.
    poll_buffer: Vec<Completion>,
}

/// What the tap remembers about an operation until it completes.
#[derive(Clone, Copy, Debug)]
struct InFlight {
    bytes: u64,
    /// Whether the operation writes a WAL batch, or fsyncs a segment that contains batches.
    is_batch: bool,
    is_wal_dir_sync: bool,
}

impl TapIo {
    pub(crate) fn new(inner: SharedIo) -> TapIo {
        TapIo {
            inner,
            in_flight: BTreeMap::new(),
            bytes_in_flight: 0,
            segment_files: BTreeSet::new(),
            wal_failure: None,
            released: Vec::new(),
            poll_buffer: Vec::new(),
        }
    }

    /// Whether the process still runs.
    pub(crate) fn is_alive(&self) -> bool {
        self.inner.is_alive()
    }

    /// Returns the number of operations and bytes in flight.
    pub(crate) fn in_flight_load(&self) -> (usize, u64) {
        (self.in_flight.len(), self.bytes_in_flight)
    }

    /// Takes the first failed write or fsync of the WAL that the node has seen since the last call.
    pub(crate) fn take_failure(&mut self) -> Option<String> {
        self.wal_failure.take()
    }

    /// Takes the positions of the files released since the last call.
    pub(crate) fn take_released(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.released)
    }

    fn track(&mut self, tag: IoTag, op: &Op) {
        if let Op::Rename { from: path, .. } | Op::Remove { path } = op {
            let path = path.to_string_lossy();
            self.released.extend(wal_reader::segment_base(&path).or(wal_reader::sorted_position(&path)));
        }
        let is_wal = tag.class == IoClass::Wal;
        let (bytes, is_batch) = match op {
            Op::Write { file, data, .. } | Op::WriteDurable { file, data, .. } => {
                let has_magic = |magic| is_wal && data.first().is_some_and(|chunk| chunk.starts_with(magic));
                // `TLba` begins a WAL batch, and `TLsg` a segment header.
                let is_batch = has_magic(b"TLba");
                if is_batch {
                    self.segment_files.insert(*file);
                } else if !has_magic(b"TLsg") {
                    self.segment_files.remove(file);
                }
                (data.iter().map(|chunk| chunk.len() as u64).sum(), is_batch)
            }
            Op::Sync { file } => (0, is_wal && self.segment_files.contains(file)),
            Op::Send { data, .. } | Op::SendQuietly { data, .. } => {
                (data.iter().map(|chunk| chunk.len() as u64).sum(), false)
            }
            Op::Read { buffer, .. } => (buffer.len() as u64, false),
            Op::Recv { buffer, .. } => (buffer.free() as u64, false),
            _ => (0, false),
        };
        self.bytes_in_flight += bytes;
        let is_wal_dir_sync = is_wal && matches!(op, Op::SyncDir { .. });
        if let Some(replaced_op) = self.in_flight.insert(tag, InFlight { bytes, is_batch, is_wal_dir_sync }) {
            self.bytes_in_flight -= replaced_op.bytes;
        }
    }
}

impl ShardIo for TapIo {
    fn tick(&mut self, node: &mut Node) -> Result<TickOutcome, tidelog::EngineError> {
        node.tick(self, Wait::No)
    }

    fn has_completions(&self) -> bool {
        self.inner.has_completions()
    }
}

impl Io for TapIo {
    fn submit(&mut self, tag: IoTag, op: Op) {
        self.track(tag, &op);
        self.inner.submit(tag, op);
    }

    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        let count = self.inner.poll(wait, &mut self.poll_buffer);
        for completion in &self.poll_buffer {
            if let Some(op) = self.in_flight.remove(&completion.tag) {
                self.bytes_in_flight -= op.bytes;
                let Err(error) = &completion.result else { continue };
                if op.is_batch || op.is_wal_dir_sync && error.kind != IoErrorKind::NoSpace {
                    self.wal_failure.get_or_insert_with(|| error.to_string());
                }
            }
        }
        out.append(&mut self.poll_buffer);
        count
    }

    fn clock(&self) -> Clock {
        self.inner.clock()
    }
    fn is_peer_closed(&self, conn: ConnId) -> bool {
        self.inner.is_peer_closed(conn)
    }
    fn limit_unsent(&self, conn: ConnId, bytes: u32) {
        self.inner.limit_unsent(conn, bytes);
    }
    fn congestion_window(&self, conn: ConnId) -> Option<tidelog_io::CongestionWindow> {
        self.inner.congestion_window(conn)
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
/// The shard heartbeats that a node has sent, each with its recipient.
pub(crate) type SentHeartbeats = Rc<RefCell<Vec<(NodeId, ShardHeartbeat)>>>;

/// The maximum number of responses to leaders that are retained for late redelivery.
const LATE_RESPONSES_MAX: usize = 64;

/// Responses that a node received as leader in an earlier generation, and that are delivered again when it leads once
/// more. This is a legal fault, because a network may delay a message arbitrarily.
#[derive(Debug, Default)]
struct LateResponses {
    responses: Vec<(PeerShard, PeerMessage)>,
    /// The number of responses seen so far. Every 16th is retained.
    responses_seen: u64,
    /// The latest generation in which the node has led each partition, taken from the heartbeats that it sends.
    led_generations: BTreeMap<PartitionId, Generation>,
    redelivered: Rc<Cell<u64>>,
    /// The partition whose incoming messages are all dropped.
    dropped_partition: Rc<Cell<Option<PartitionId>>>,
}

impl LateResponses {
    fn on_sent(&mut self, message: &PeerMessage) {
        if let PeerBody::Raft(Message::Immediate(ImmediateMessage::Heartbeat { generation, .. })) =
            message.message
        {
            self.led_generations.insert(message.partition, generation);
        }
    }

    /// Retains a copy of some responses in `events` from index `first_new` on, and appends the retained responses whose
    /// generation has since become stale.
    fn on_received(&mut self, events: &mut Vec<TransportEvent>, first_new: usize) {
        use AssertingMessage::{AppendRejected, AppendReply, HeartbeatReply};
        if let Some(dropped_partition) = self.dropped_partition.get() {
            events.retain(
                |event| !matches!(event, TransportEvent::Peer { message, .. } if message.partition == dropped_partition),
            );
        }
        for event in events.iter().skip(first_new) {
            let TransportEvent::Peer { from, message } = event else { continue };
            let PeerBody::Raft(Message::Asserting(
                AppendReply { .. } | AppendRejected { .. } | HeartbeatReply { .. },
            )) = message.message
            else {
                continue;
            };
            self.responses_seen += 1;
            if self.responses_seen.is_multiple_of(16) {
                if self.responses.len() == LATE_RESPONSES_MAX {
                    self.responses.remove(0);
                }
                self.responses.push((*from, message.clone()));
            }
        }
        let led_generations = &self.led_generations;
        let stale_responses = self.responses.extract_if(.., |(_, message)| {
            let PeerBody::Raft(response) = &message.message else { return false };
            led_generations.get(&message.partition).is_some_and(|current| response.generation() < *current)
        });
        for (from, message) in stale_responses {
            self.redelivered.set(self.redelivered.get() + 1);
            events.push(TransportEvent::Peer { from, message });
        }
    }
}

/// A transport wrapper that records the messages sent.
pub(crate) struct TapTransport {
    inner: Box<dyn Transport>,
    sent: SentMessages,
    heartbeats: SentHeartbeats,
    shard_starts: Rc<Cell<u64>>,
    late_responses: LateResponses,
}

impl TapTransport {
    /// `shard_starts` counts the transports that were started, and `redelivered` the responses that were delivered
    /// late. `dropped_partition` selects a partition whose incoming messages are dropped.
    pub(crate) fn new(
        inner: Box<dyn Transport>,
        sent: SentMessages,
        heartbeats: SentHeartbeats,
        shard_starts: Rc<Cell<u64>>,
        redelivered: Rc<Cell<u64>>,
        dropped_partition: Rc<Cell<Option<PartitionId>>>,
    ) -> TapTransport {
        TapTransport {
            inner,
            sent,
            heartbeats,
            shard_starts,
            late_responses: LateResponses { redelivered, dropped_partition, ..LateResponses::default() },
        }
    }
}

impl Transport for TapTransport {
    fn start(&mut self, io: &mut dyn Io, hello: Hello) -> Result<Option<SocketAddr>, tidelog::EngineError> {
        self.shard_starts.update(|count| count + 1);
        self.inner.start(io, hello)
    }
    fn traffic(&self) -> tidelog::status::Traffic {
        self.inner.traffic()
    }
    fn queues(&self) -> Vec<QueueLevel> {
        self.inner.queues()
    }
    fn complete(&mut self, io: &mut dyn Io, completion: Completion, events: &mut Vec<TransportEvent>) {
        let first_new = events.len();
        self.inner.complete(io, completion, events);
        self.late_responses.on_received(events, first_new);
    }
    fn tick(&mut self, io: &mut dyn Io, events: &mut Vec<TransportEvent>) {
        self.inner.tick(io, events);
    }
    fn deadline(&self) -> Option<Monotonic> {
        self.inner.deadline()
    }
    fn flush(&mut self, io: &mut dyn Io) {
        self.inner.flush(io);
    }
}

impl PeerTransport for TapTransport {
    fn send(&mut self, to: NodeId, message: PeerMessage) -> bool {
        self.late_responses.on_sent(&message);
        let without_records = PeerMessage { records: Default::default(), ..message.clone() };
        let accepted = self.inner.send(to, message);
        if accepted {
            self.sent.borrow_mut().push((to, without_records));
        }
        accepted
    }
    fn send_heartbeat(&mut self, to: PeerShard, heartbeat: ShardHeartbeat) {
        self.heartbeats.borrow_mut().push((to.node, heartbeat.clone()));
        self.inner.send_heartbeat(to, heartbeat);
    }
    fn send_capacity(&self, to: NodeId, partition: PartitionId) -> usize {
        self.inner.send_capacity(to, partition)
    }
    fn append_capacity(&self, to: NodeId, partition: PartitionId) -> usize {
        self.inner.append_capacity(to, partition)
    }
    fn congestion(&self, to: NodeId, partition: PartitionId) -> Option<Congestion> {
        self.inner.congestion(to, partition)
    }
    fn receiving_bulk_at(&self, from: PeerShard) -> Option<Monotonic> {
        self.inner.receiving_bulk_at(from)
    }
}

impl ClientTransport for TapTransport {
    fn respond(&mut self, client: ClientRef, response: Response) {
        self.inner.respond(client, response);
    }
    fn charge(&mut self, client: ClientRef, work: tidelog::internal::transport::Work) -> bool {
        self.inner.charge(client, work)
    }
    fn throttled_for(&self, connection: u64) -> std::time::Duration {
        self.inner.throttled_for(connection)
    }
}

impl MembershipTransport for TapTransport {
    fn restore_peer_epochs(&mut self, peer_epochs: PeerEpochs) {
        self.inner.restore_peer_epochs(peer_epochs);
    }
    fn update_hello(&mut self, io: &mut dyn Io, hello: Hello) {
        self.inner.update_hello(io, hello);
    }
    fn record_durable(&mut self, epoch: u64, batch: u64) {
        self.inner.record_durable(epoch, batch);
    }
    fn directory_key(&self) -> Option<tidelog_types::DirectoryKey> {
        self.inner.directory_key()
    }
    fn set_address_book(&mut self, io: &mut dyn Io, addresses: &AddressBook) {
        self.inner.set_address_book(io, addresses);
    }
    fn set_map(&mut self, map: &std::sync::Arc<tidelog_metadata::PartitionMap>) {
        self.inner.set_map(map);
    }
    fn probe(&mut self, io: &mut dyn Io, lookup: LookupId, address: tidelog::reads::Address) {
        self.inner.probe(io, lookup, address);
    }
    fn report_violation(&mut self, io: &mut dyn Io, peer: NodeId, partition: PartitionId, reason: &str) {
        self.inner.report_violation(io, peer, partition, reason);
    }
    fn on_excluded(&mut self, io: &mut dyn Io) {
        self.inner.on_excluded(io);
    }
}
