//! Fixtures for the unit tests of a replica's components: logs, records, and the ports (the interfaces through which a
//! replica reaches its shard).

use super::ports::{Clients, LogReader, Peers};
use super::{ApplyBudget, ClusterView, Context, Messaging, Outbox, PartitionReplica, Scratch, Storage};
use crate::mailbox::handle_counters::HandleCounters;
use crate::mailbox::reply_to::ReplyTo;
use crate::model::address_book::AddressBook;
use crate::model::retention::RetentionOptions;
use crate::model::transport::{
    ClientRef, ClientTransport, PeerBody, PeerMessage, PeerShard, PeerTransport, ShardHeartbeat,
};
use crate::request::Response;
use crate::services::{BatchDelay, FullDiskBudget, LeaseSettings, Liveness, ReadScheduler, WalLoad};
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{Config, Configuration, Effects, Input, LogOpKind, Replica, RestoredState};
use tidelog_io::{Io, Wait};
use tidelog_metadata::GrantedTokens;
use tidelog_sim::SimIo;
use tidelog_types::{
    Clock, EntryMeta, Generation, Incarnation, Index, Monotonic, NodeId, Offset, PartitionId, Position,
    RecordHeader, RecordKind, ShardId, Ticket, WallMs,
};
use tidelog_wal::{LostEntries, Options, RecordRange, Replay, Wal, WalEvent};

pub(crate) const ID: PartitionId = PartitionId(0);
pub(crate) const CLIENT: ReplyTo = ReplyTo::Client(ClientRef { connection: 1, request: 1 });
pub(crate) const CLOCK: Clock = Clock { now: Monotonic(100_000_000_000), wall: WallMs(0) };

/// The header of an entry of generation 1 with one empty record.
pub(super) fn header(index: u64) -> RecordHeader {
    RecordHeader {
        index: Index(index),
        offset: Offset(index - 1),
        generation: Generation(1),
        prev_generation: Generation(u64::from(index > 1)),
        ..RecordHeader::new(RecordKind::Data, ID)
    }
}

/// Returns the encoded entries `first ..= last`.
pub(super) fn entry_range(first: u64, last: u64) -> RecordRange {
    let encode = |header: RecordHeader| {
        let mut record = vec![0; header.record_bytes()];
        header.encode(&mut record);
        record
    };
    let records: Vec<u8> = (first..=last).map(header).flat_map(encode).collect();
    RecordRange {
        first: Index(first),
        last: Index(last),
        prev_generation: header(first).prev_generation,
        bytes: records.len(),
        buffers: [records.into()].into(),
        read_bytes: 0,
    }
}

/// Returns node 1 of three voters, with ten committed entries. `extend_log` can add to its log.
pub(super) fn follower(extend_log: impl FnOnce(&mut RestoredState)) -> Replica {
    let mut log = RestoredState::new();
    log.hard_state(Generation(1), None);
    (1..=10).for_each(|index| log.entry(&header(index).meta()));
    log.high_water(Index(10));
    extend_log(&mut log);
    replica(3, log)
}

/// Returns the leader of a new partition with one voter. `write` gets the log writes of its election, each with its
/// ticket. They count as durable immediately.
pub(crate) fn leader(mut write: impl FnMut(Ticket, &LogOpKind)) -> Replica {
    let mut replica = replica(1, RestoredState::new());
    let mut effects = Effects::default();
    replica.handle(CLOCK, Input::FirstCampaign, &mut effects);
    while let Some(ticket) = effects.log_ops.last().map(|op| op.ticket) {
        std::mem::take(&mut effects).log_ops.iter().for_each(|op| write(op.ticket, &op.kind));
        replica.on_durable(CLOCK, ticket, &mut effects);
    }
    assert!(replica.is_leader(), "the only voter wins its election");
    replica
}

/// Returns node 1 of a partition with this number of voters.
pub(crate) fn replica(voter_count: u64, log: RestoredState) -> Replica {
    let second = Duration::from_secs(1);
    let config = Config {
        node: NodeId(1),
        partition: ID,
        configuration: Configuration::new((1..=voter_count).map(NodeId).collect()),
        election_timeout: second,
        stall_timeout: 2 * second,
        heartbeat: second / 10,
        in_flight_messages_max: 8,
        in_flight_bytes_max: 8 << 20,
        uncommitted_entries_max: 1000,
        uncommitted_bytes_max: 8 << 20,
        session_expiry: 60 * second,
        retained_fences_max: 1024,
        seed: 1,
    };
    Replica::new(config, log, CLOCK)
}

/// Returns a partition's replica that has the Raft state of [`follower`], and no state machine.
pub(crate) fn follower_of(id: PartitionId) -> PartitionReplica {
    PartitionReplica::new(id, follower(|_| {}), None, Arc::default(), retention(0), CLOCK)
}

/// Returns retention options with which no snapshot is ever due.
pub(super) fn retention(follower_bytes: u64) -> RetentionOptions {
    let hour = Duration::from_secs(3600);
    RetentionOptions {
        snapshot_every: u64::MAX,
        snapshot_interval: None,
        follower_bytes,
        follower_age: hour,
        fetcher_bytes: 1 << 20,
        removed_age: hour,
    }
}

/// An empty WAL on a simulated disk.
pub(super) struct TestWal {
    pub(super) wal: Wal,
    pub(super) reads: ReadScheduler,
    load: WalLoad,
    io: SimIo,
}

impl Default for TestWal {
    fn default() -> TestWal {
        let mut io = tidelog_sim::World::new(1).boot(1);
        let options = Options::new("/data/wal", NodeId(1), ShardId(0), Incarnation(7));
        let options = Options { segment_bytes: 192 << 10, batch_bytes_max: 64 << 10, ..options };
        let (wal, ..) = Wal::open(&mut io, options, &mut NoopReplay).unwrap();
        TestWal { wal, reads: ReadScheduler::default(), load: WalLoad::default(), io }
    }
}

impl TestWal {
    pub(super) fn reader(&mut self) -> LogReader<'_> {
        LogReader::new(&mut self.io, &mut self.wal, &self.load, &mut self.reads)
    }
}

/// Clients that record their responses.
pub(super) struct TestClients {
    responses: Responses,
    batch_delay: BatchDelay,
    addresses: AddressBook,
    handle_counters: HandleCounters,
}

impl Default for TestClients {
    fn default() -> TestClients {
        let batch_delay = BatchDelay::new(Duration::ZERO, Duration::ZERO, 1);
        TestClients {
            responses: Responses(Vec::new()),
            batch_delay,
            addresses: AddressBook::default(),
            handle_counters: HandleCounters::default(),
        }
    }
}

impl TestClients {
    pub(super) fn port(&mut self) -> Clients<'_> {
        Clients::new(&mut self.responses, &mut self.batch_delay, &self.addresses, &mut self.handle_counters)
    }

    pub(super) fn responses(&self) -> &[Response] {
        &self.responses.0
    }
}

struct Responses(Vec<Response>);

impl ClientTransport for Responses {
    fn respond(&mut self, _: ClientRef, response: Response) {
        self.0.push(response);
    }
}

/// Peers that accept and record every message.
#[derive(Default)]
pub(super) struct TestPeers {
    pub(super) sent: Vec<PeerBody>,
}

impl TestPeers {
    pub(super) fn port(&mut self) -> Peers<'_> {
        Peers::new(self)
    }
}

impl PeerTransport for TestPeers {
    fn send(&mut self, _: NodeId, message: PeerMessage) -> bool {
        self.sent.push(message.message);
        true
    }
    fn send_heartbeat(&mut self, _: PeerShard, _: ShardHeartbeat) {}
    fn send_capacity(&self, _: NodeId, _: PartitionId) -> usize {
        usize::MAX
    }
}

/// The owner of everything that a shard lends to its replicas.
pub(crate) struct TestContext {
    wal: TestWal,
    clients: TestClients,
    liveness: Liveness,
    full_disk_budget: FullDiskBudget,
    granted_tokens: GrantedTokens,
    apply_budget: ApplyBudget,
    outbox: Outbox,
    scratch: Scratch,
}

impl Default for TestContext {
    fn default() -> TestContext {
        let options = crate::model::options::Options::from(&crate::config::Config::single("/data"));
        let election_timeout = Duration::from_secs(1);
        TestContext {
            wal: TestWal::default(),
            clients: TestClients::default(),
            liveness: Liveness::new(
                election_timeout / 10,
                election_timeout,
                LeaseSettings::from_options(&options),
            ),
            full_disk_budget: FullDiskBudget::default(),
            granted_tokens: GrantedTokens::default(),
            apply_budget: ApplyBudget::default(),
            outbox: Outbox::default(),
            scratch: Scratch::default(),
        }
    }
}

impl TestContext {
    pub(crate) fn cx(&mut self) -> Context<'_> {
        Context {
            clock: CLOCK,
            storage: Storage {
                io: &mut self.wal.io,
                wal: &mut self.wal.wal,
                reads: &mut self.wal.reads,
                load: &self.wal.load,
                full_disk_budget: &mut self.full_disk_budget,
                disk: Default::default(),
            },
            network: Messaging {
                transport: &mut self.clients.responses,
                addresses: &self.clients.addresses,
                liveness: &mut self.liveness,
                batch_delay: &mut self.clients.batch_delay,
                handle_counters: &mut self.clients.handle_counters,
            },
            cluster: ClusterView {
                tag: 0,
                catalog: None,
                granted_tokens: &self.granted_tokens,
                bucket_access: Default::default(),
            },
            apply_budget: &mut self.apply_budget,
            outbox: &mut self.outbox,
            scratch: &mut self.scratch,
        }
    }

    pub(crate) fn responses(&self) -> &[Response] {
        self.clients.responses()
    }

    /// Returns the only voter of partition [`ID`], which has won its election and written its log to this WAL.
    pub(crate) fn sole_leader(&mut self) -> PartitionReplica {
        let voter = replica(1, RestoredState::new());
        let mut partition = PartitionReplica::new(ID, voter, None, Arc::default(), retention(0), CLOCK);
        partition.handle(&mut self.cx(), Input::FirstCampaign);
        for _ in 0..1000 {
            for event in self.advance_wal() {
                if let WalEvent::Durable { ticket, .. } = event {
                    partition.on_durable(&mut self.cx(), ticket);
                }
            }
            if partition.watermarks().high_water > Index::ZERO {
                return partition;
            }
        }
        panic!("the only voter has not committed its first entry");
    }

    /// Submits the WAL's batch, waits for the next completions, and returns the events that they cause.
    fn advance_wal(&mut self) -> Vec<WalEvent> {
        let TestWal { wal, io, .. } = &mut self.wal;
        let mut completions = Vec::new();
        let mut events = Vec::new();
        wal.tick(io, &mut events);
        wal.flush(io);
        io.poll(Wait::Until(io.clock().now.after(Duration::from_millis(10))), &mut completions);
        completions.into_iter().for_each(|completion| wal.complete(io, completion, &mut events));
        events
    }
}

/// The transport of a [`TestContext`] has no channels to peers.
impl PeerTransport for Responses {
    fn send(&mut self, _: NodeId, _: PeerMessage) -> bool {
        false
    }
    fn send_heartbeat(&mut self, _: PeerShard, _: ShardHeartbeat) {}
    fn send_capacity(&self, _: NodeId, _: PartitionId) -> usize {
        0
    }
}

struct NoopReplay;

impl Replay for NoopReplay {
    fn entry(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn truncate(&mut self, _: PartitionId, _: Position) {}
    fn hard_state(&mut self, _: PartitionId, _: Generation, _: Option<NodeId>) {}
    fn high_water(&mut self, _: PartitionId, _: Index) {}
    fn corrupt(&mut self, _: PartitionId, _: LostEntries) {}
    fn moved(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn checkpoint(&mut self, _: PartitionId, _: &[u8]) {}
}
