//! Fixtures for the unit tests of a replica's components: logs, records and shard services.

use super::Context;
use crate::mailbox::reply_to::ReplyTo;
use crate::model::retention::RetentionOptions;
use crate::model::transport::{
    ClientRef, ClientTransport, PeerMessage, PeerShard, PeerTransport, ShardHeartbeat,
};
use crate::request::Response;
use crate::services::{BatchDelay, Liveness, ReadScheduler};
use std::time::Duration;
use tidelog_consensus::{Config, Configuration, Replica, RestoredState};
use tidelog_types::{
    Clock, EntryMeta, Generation, Incarnation, Index, Monotonic, NodeId, Offset, PartitionId, Position,
    RecordHeader, RecordKind, ShardId, WallMs,
};
use tidelog_wal::{LostEntries, Options, RecordRange, Replay, Wal};

pub(super) const ID: PartitionId = PartitionId(0);
pub(super) const CLIENT: ReplyTo = ReplyTo::Client(ClientRef { connection: 1, request: 1 });
pub(super) const CLOCK: Clock = Clock { now: Monotonic(100_000_000_000), wall: WallMs(0) };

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
    let second = Duration::from_secs(1);
    let config = Config {
        node: NodeId(1),
        partition: ID,
        configuration: Configuration::new(vec![NodeId(1), NodeId(2), NodeId(3)]),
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

/// The services of a shard that has an empty WAL and no peers.
#[derive(Default)]
pub(super) struct Services {
    pub(super) reads: ReadScheduler,
    transport: RecordingTransport,
}

impl Services {
    /// Calls `call` with a context at the time [`CLOCK`].
    pub(super) fn with_context<T>(&mut self, call: impl FnOnce(&mut Context<'_>) -> T) -> T {
        let world = tidelog_sim::World::new(1);
        let mut io = world.boot(1);
        let options = Options::new("/data/wal", NodeId(1), ShardId(0), Incarnation(7));
        let options = Options { segment_bytes: 192 << 10, batch_bytes_max: 64 << 10, ..options };
        let (mut wal, ..) = Wal::open(&mut io, options, &mut NoopReplay).unwrap();
        call(&mut Context {
            io: &mut io,
            wal: &mut wal,
            transport: &mut self.transport,
            reads: &mut self.reads,
            batch_delay: &mut BatchDelay::new(Duration::ZERO, Duration::ZERO, 1),
            liveness: &mut Liveness::new(Duration::from_millis(100), Duration::from_secs(1), None),
            load: &Default::default(),
            apply_budget: &mut Default::default(),
            full_disk_budget: &mut Default::default(),
            granted_tokens: &Default::default(),
            catalog: None,
            outbox: &mut Default::default(),
            scratch: &mut Default::default(),
            clock: CLOCK,
            disk: Default::default(),
            cluster: 0,
            addresses: &Default::default(),
        })
    }

    /// The responses that were sent to clients.
    pub(super) fn responses(&self) -> &[Response] {
        &self.transport.0
    }
}

/// A transport without peers that records the responses to clients.
#[derive(Default)]
struct RecordingTransport(Vec<Response>);

impl PeerTransport for RecordingTransport {
    fn send(&mut self, _: NodeId, _: PeerMessage) -> bool {
        false
    }
    fn send_heartbeat(&mut self, _: PeerShard, _: ShardHeartbeat) {}
    fn send_capacity(&self, _: NodeId, _: PartitionId) -> usize {
        0
    }
}

impl ClientTransport for RecordingTransport {
    fn respond(&mut self, _: ClientRef, response: Response) {
        self.0.push(response);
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
