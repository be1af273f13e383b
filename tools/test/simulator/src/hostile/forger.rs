//! Forges the messages of the hostile (Byzantine) member. It produces every kind of message, with fields that are close
//! to the true values, at their limits or arbitrary, and also bytes that are not valid frames.
//!
//! A frame consists of a header, a *meta* section with one fixed-size slot per message, and a payload (see
//! `docs/internals/formats/wire.md`).

use bytes::Bytes;
use tidelog::internal::transport::{PeerBody, SnapshotMessage};
use tidelog_consensus::{
    Append, AssertingMessage, DiskHealth, DiskState, ImmediateMessage, Message, MissingReason, MissingReport,
    RepairMessage, Replica,
};
use tidelog_net::internal::wire::{
    FrameHeader, FrameKind, PeerHello, SLOT_BYTES, decode_appends, decode_messages, encode_message, set_share,
};
use tidelog_sim::Random;
use tidelog_types::record::Extension;
use tidelog_types::{
    BatchHead, ClusterId, Generation, Incarnation, Index, NodeId, Offset, PartitionId, Position,
    RecordHeader, RecordKind, ReplicatedMs, WallMs,
};

/// The usual maximum number of messages in a frame.
const MESSAGES_MAX: u64 = 8;
/// The maximum number of messages in a frame during a flood.
const FLOOD_MESSAGES_MAX: u64 = 1000;
/// The number of message kinds. `FrameForger::message` defines them, and the constants below name some of them.
const KIND_COUNT: u64 = 24;
/// An append for which `FrameForger::append_frame` builds entries.
const APPEND_WITH_ENTRIES: u64 = 3;
const HEARTBEAT: u64 = 4;
const ENTRIES_LOST: u64 = 15;
const REMOVED: u64 = 16;
/// The repair messages: a request for entries, the entries, and the response that they are missing.
const FETCH: u64 = 10;
const FETCHED: u64 = 11;
const MISSING: u64 = 12;
const SNAPSHOT_POINT: u64 = 17;
const FETCHED_SNAPSHOT_POINT: u64 = 18;
const FETCH_SNAPSHOT_POINT: u64 = 19;
const FETCH_SNAPSHOT: u64 = 20;
const SNAPSHOT_CHUNK: u64 = 21;
const NO_SNAPSHOT: u64 = 22;
const FITNESS: u64 = 23;

/// The behaviours of one hostile member. Each run enables a random subset (swarm testing), because the absence of some
/// behaviours lets others reach deeper states.
#[derive(Clone, Debug)]
pub(crate) struct Behaviours {
    /// The kinds of messages that it sends unsolicited.
    kinds: Vec<u64>,
    /// Grants every vote.
    grants_votes: bool,
    /// Acknowledges every append and heartbeat.
    acks_everything: bool,
    /// Pretends to be elected.
    pub(super) claims_leadership: bool,
    /// Sends forged hellos.
    pub(super) forges_hellos: bool,
    /// Impersonates other members.
    pub(super) impersonates: bool,
    /// Replays hellos of earlier connections.
    pub(super) replays_hellos: bool,
    /// Sends bytes that are not frames.
    pub(super) sends_garbage: bool,
    /// Sends floods of messages.
    floods: bool,
    /// Stops receiving after the first bytes of a connection.
    pub(super) stops_reading: bool,
    /// Keeps most numbers close to their true values.
    plausible: bool,
    /// Sends a request immediately after announcing a new generation, before the receiver can have persisted it.
    races_hard_state: bool,
    /// Sends entries that seal or delete a partition, acquire its writer, or change its settings.
    sends_control_entries: bool,
    /// The maximum number of unsolicited frames per connection in one tick.
    pub(super) frames_max: u64,
    /// The maximum pause between ticks, in microseconds.
    pub(super) pause_us_max: u64,
}

impl Behaviours {
    pub(crate) fn draw(random: &mut Random) -> Behaviours {
        let mut kinds: Vec<u64> =
            (0..KIND_COUNT).filter(|kind| *kind != ENTRIES_LOST && random.below(3) != 0).collect();
        // `EntriesLost` excludes a node until an operator intervenes, so it must be rare. Otherwise nothing else would
        // be tested.
        if random.below(4) == 0 {
            kinds.push(ENTRIES_LOST);
        }
        if kinds.is_empty() {
            kinds.push(HEARTBEAT);
        }
        let impersonates = random.coin();
        if impersonates {
            // A node accepts its own removal once two different members report it, which an impersonator could fake.
            kinds.retain(|kind| *kind != REMOVED);
        }
        Behaviours {
            kinds,
            grants_votes: random.coin(),
            acks_everything: random.coin(),
            claims_leadership: random.coin(),
            forges_hellos: random.coin(),
            impersonates,
            replays_hellos: random.coin(),
            sends_garbage: random.coin(),
            floods: random.below(4) == 0,
            stops_reading: random.below(8) == 0,
            plausible: random.below(4) != 0,
            races_hard_state: random.below(4) != 0,
            sends_control_entries: random.below(4) == 0,
            frames_max: random.between((1, 4)),
            pause_us_max: random.between((1_000, 20_000)),
        }
    }
}

#[cfg(test)]
impl Behaviours {
    /// Sends only repair and snapshot messages, of every kind.
    pub(crate) fn repair_only() -> Behaviours {
        Behaviours {
            kinds: vec![
                FETCH,
                FETCHED,
                MISSING,
                FETCHED_SNAPSHOT_POINT,
                FETCH_SNAPSHOT_POINT,
                FETCH_SNAPSHOT,
                SNAPSHOT_CHUNK,
                NO_SNAPSHOT,
            ],
            grants_votes: false,
            acks_everything: false,
            claims_leadership: false,
            forges_hellos: false,
            impersonates: false,
            replays_hellos: false,
            sends_garbage: false,
            floods: false,
            stops_reading: false,
            plausible: true,
            races_hard_state: false,
            sends_control_entries: false,
            frames_max: 4,
            pause_us_max: 5_000,
        }
    }
}

/// Builds a frame of `kind` with correct checksums.
fn build_frame(kind: FrameKind, meta: &[u8], payload: &[u8]) -> Bytes {
    let padded = |bytes: &[u8]| {
        let mut out = bytes.to_vec();
        out.resize(bytes.len().next_multiple_of(64), 0);
        out
    };
    let meta_padded = padded(meta);
    let payload_padded = padded(payload);
    let mut header = FrameHeader::new(kind, [0; 5]).encode();
    let mut put = |offset: usize, word: u32| {
        if let Some(dest) = header.get_mut(offset..offset + 4) {
            dest.copy_from_slice(&word.to_le_bytes());
        }
    };
    // The header has the meta length at offset 12, the meta checksum at 16, and the payload length at 20.
    put(12, u32::try_from(meta.len()).unwrap_or(0));
    put(16, if meta.is_empty() { 0 } else { crc32c::crc32c(&meta_padded) });
    put(20, u32::try_from(payload.len()).unwrap_or(0));
    update_checksum(&mut header);
    Bytes::from([&header[..], &meta_padded, &payload_padded].concat())
}

/// Recomputes a header's checksum.
fn update_checksum(header: &mut [u8]) {
    let crc = crc32c::crc32c(header.get(4..64).unwrap_or_default());
    if let Some(dest) = header.get_mut(..4) {
        dest.copy_from_slice(&crc.to_le_bytes());
    }
}

/// Returns the messages in a frame, skipping those that cannot be decoded.
pub(super) fn decode_frame(kind: FrameKind, meta: &[u8], payload: Bytes) -> Vec<(PartitionId, PeerBody)> {
    match kind {
        FrameKind::Append => decode_appends(meta, payload)
            .flatten()
            .map(|((partition, _, message), _)| (partition, message))
            .collect(),
        _ => decode_messages(meta)
            .filter_map(Result::ok)
            .map(|(partition, _, message)| (partition, message))
            .collect(),
    }
}

/// Returns random bytes, a partial frame, or a frame of an unexpected kind.
pub(super) fn garbage(random: &mut Random) -> Bytes {
    // The wire codes of frame kinds.
    let kinds = [1, 2, 3, 4, 5, 6, 7, 8, 16, 17, 32, 33, 34, 35, 46, 48, 49, 50, 51, 52, 57];
    let kind =
        random.pick(&kinds).and_then(|code| FrameKind::from_code(*code)).unwrap_or(FrameKind::Keepalive);
    let mut header = FrameHeader::new(kind, [0; 5]).encode();
    match random.below(4) {
        0 => {
            let noise: Vec<u8> = (0..random.between((1, 300))).map(|_| random.below(256) as u8).collect();
            return Bytes::from(noise);
        }
        1 => {
            // Forge the meta and payload lengths.
            for offset in [12, 20] {
                let length = if random.coin() { u32::MAX } else { random.below(1 << 23) as u32 };
                if let Some(dest) = header.get_mut(offset..offset + 4) {
                    dest.copy_from_slice(&length.to_le_bytes());
                }
            }
        }
        2 => {
            let offset = random.between((8, 63));
            let byte = random.below(256) as u8;
            if let Some(dest) = usize::try_from(offset).ok().and_then(|offset| header.get_mut(offset)) {
                *dest = byte;
            }
        }
        _ => {}
    }
    update_checksum(&mut header);
    Bytes::copy_from_slice(&header)
}

/// Forges one field of a hello for the node `to`. With `impersonates`, the hello may claim another member's identity.
pub(super) fn forge_hello(
    random: &mut Random,
    peer_hello: &mut PeerHello,
    to: Option<u64>,
    impersonates: bool,
) {
    let hello = &mut peer_hello.hello;
    match random.below(14) {
        0 => hello.incarnation = Incarnation(random.bits()),
        1 => hello.bootstrapped = None,
        2 => hello.excluded = true,
        3 => hello.key_hash = random.below(6) as u32,
        4 => hello.shard = random.below(3) as u32,
        5 => peer_hello.to_shard = random.below(3) as u32,
        6 => peer_hello.to_process = random.bits(),
        7 => peer_hello.attempt = random.bits(),
        8 => {
            if let Some(bootstrapped) = &mut hello.bootstrapped {
                bootstrapped.cluster = ClusterId(random.bits());
            }
        }
        9 => {
            if let Some(bootstrapped) = &mut hello.bootstrapped {
                bootstrapped.members.pop();
            }
        }
        10 => hello.cluster_name = "another".into(),
        11 => {
            hello.registration.iter_mut().for_each(|registration| {
                (registration.version, registration.address) =
                    (random.bits(), registration.address.with_port(9))
            });
        }
        12 => {
            peer_hello.known_registration_version = random.bits();
            let bogus_node =
                |node| Some((NodeId(node), format!("nowhere{}:9", random.below(9)).parse().ok()?));
            peer_hello.known_nodes = (1..9).filter_map(bogus_node).collect();
        }
        _ => {
            let members = hello
                .bootstrapped
                .as_ref()
                .map_or_else(Vec::new, |bootstrapped| bootstrapped.members.clone());
            let others: Vec<_> =
                members.iter().filter(|member| Some(member.node.0) != to || random.below(8) == 0).collect();
            if let Some(member) = random.pick(&others).filter(|_| impersonates) {
                (hello.node, hello.incarnation) = (member.node, member.incarnation);
            }
        }
    }
}

/// Returns a forged reply to an honest peer's message. Depending on `behaviours`, it grants every vote and acknowledges
/// every append.
pub(super) fn forge_reply(
    random: &mut Random,
    behaviours: &Behaviours,
    replica: Option<&Replica>,
    partition: PartitionId,
    message: &PeerBody,
) -> Option<Bytes> {
    let wall = WallMs(if random.below(8) == 0 { random.bits() } else { 0 });
    let disk = DiskState { oldest_write_age_ms: random.below(4), health: DiskHealth::Steady };
    let maybe_inflate = |random: &mut Random, index: u64| match random.below(16) {
        0 => u64::MAX,
        1 => index + random.below(100),
        _ => index,
    };
    let PeerBody::Raft(message) = message else { return None };
    let response = match message {
        Message::Immediate(ImmediateMessage::PreVote { generation, .. }) if behaviours.grants_votes => {
            Message::Immediate(ImmediateMessage::PreVoteReply { generation: *generation, granted: true })
        }
        Message::Asserting(AssertingMessage::Vote { generation, .. }) if behaviours.grants_votes => {
            Message::Asserting(AssertingMessage::VoteReply { generation: *generation, granted: true, wall })
        }
        // The member claims to have lost the entries that it has acknowledged.
        Message::Immediate(ImmediateMessage::Append(Append { generation, prev, round, .. }))
            if behaviours.acks_everything && random.below(32) == 0 =>
        {
            Message::Asserting(AssertingMessage::AppendRejected {
                generation: *generation,
                prev: prev.index,
                hint: Position::ZERO,
                round: *round,
                corrupt: false,
            })
        }
        Message::Immediate(ImmediateMessage::Append(append)) if behaviours.acks_everything => {
            let matched = Index(maybe_inflate(random, append.prev.index.0.saturating_add(append.count)));
            let Append { generation, round, .. } = *append;
            Message::Asserting(AssertingMessage::AppendReply { generation, matched, round })
        }
        Message::Immediate(ImmediateMessage::Heartbeat { generation, round, .. })
            if behaviours.acks_everything =>
        {
            let last = replica.map_or(0, |replica| replica.log().last().index.0);
            let generation = *generation;
            let round = *round;
            let matched = Index(maybe_inflate(random, last));
            Message::Asserting(AssertingMessage::HeartbeatReply { generation, round, matched, wall, disk })
        }
        _ => return None,
    };
    Some(build_frame(FrameKind::Messages, &encode_message(partition, &PeerBody::Raft(response)), &[]))
}

/// Builds one frame for one replica.
pub(super) struct FrameForger<'a> {
    pub(super) random: &'a mut Random,
    pub(super) behaviours: &'a Behaviours,
    /// The receiving replica.
    pub(super) replica: Option<&'a Replica>,
    pub(super) partition: PartitionId,
    /// The generation that the hostile member pretends to lead.
    pub(super) claimed_generation: Option<u64>,
    /// The cluster's tag in records.
    pub(super) cluster_tag: u32,
}

impl FrameForger<'_> {
    pub(super) fn random_frame(&mut self) -> Bytes {
        if self.behaviours.races_hard_state && self.random.below(16) == 0 {
            return self.hard_state_race_frame();
        }
        let kind = self.random.pick(&self.behaviours.kinds).copied().unwrap_or(HEARTBEAT);
        if kind == APPEND_WITH_ENTRIES {
            return self.append_frame();
        }
        if kind == FETCHED {
            return self.fetched_frame();
        }
        if let SNAPSHOT_POINT | FETCHED_SNAPSHOT_POINT | SNAPSHOT_CHUNK = kind {
            return self.payload_frame(kind);
        }
        let max_messages = if self.behaviours.floods && self.random.below(20) == 0 {
            FLOOD_MESSAGES_MAX
        } else {
            MESSAGES_MAX
        };
        let mut meta = Vec::new();
        for n in 0..self.random.between((1, max_messages)) {
            let kind =
                if n == 0 { kind } else { self.random.pick(&self.behaviours.kinds).copied().unwrap_or(kind) };
            let message = self.message(kind);
            let partition =
                if self.random.below(64) == 0 { PartitionId(self.random.bits()) } else { self.partition };
            let mut slot = encode_message(partition, &message);
            if self.random.below(128) == 0 {
                let offset = self.random.below(SLOT_BYTES as u64);
                let byte = self.random.below(256) as u8;
                if let Some(target) = usize::try_from(offset).ok().and_then(|offset| slot.get_mut(offset)) {
                    *target = byte;
                }
            }
            meta.extend_from_slice(&slot);
        }
        build_frame(FrameKind::Messages, &meta, &[])
    }

    /// Announces a new generation, then sends a request whose response must report the hard state, which is not durable
    /// yet.
    fn hard_state_race_frame(&mut self) -> Bytes {
        let last = self.last_position();
        let generation = Generation(self.replica.map_or(1, |replica| replica.generation().0 + 1));
        let high_water = Index(self.high_water());
        let round = self.round();
        let first = last.index.next();
        let last_requested = last.index.next();
        let messages = [
            PeerBody::Raft(Message::Immediate(ImmediateMessage::Heartbeat { generation, high_water, round })),
            PeerBody::Repair(RepairMessage::Fetch {
                generation: last.generation,
                first,
                last: last_requested,
            }),
        ];
        let meta: Vec<u8> =
            messages.iter().flat_map(|message| encode_message(self.partition, message)).collect();
        build_frame(FrameKind::Messages, &meta, &[])
    }

    /// Returns a forged number: often the true value or one close to it, and otherwise an extreme or arbitrary one.
    fn perturb(&mut self, truth: u64) -> u64 {
        let truth_weight = if self.behaviours.plausible { 12 } else { 2 };
        match self.random.below(truth_weight + 8) {
            0 => self.random.below(4),
            1 => truth.wrapping_add(1 << 20),
            2 => 1 << 62,
            3 => u64::MAX,
            4 => self.random.bits(),
            5 => truth.saturating_sub(self.random.below(20)),
            6 => truth.saturating_add(self.random.below(20)),
            7 => truth.saturating_add(1),
            _ => truth,
        }
    }

    fn generation(&mut self) -> Generation {
        let current = self.replica.map_or(1, |replica| replica.generation().0);
        Generation(match self.claimed_generation {
            Some(claimed) if self.random.coin() => claimed,
            _ => self.perturb(current),
        })
    }

    fn last_position(&self) -> Position {
        self.replica.map_or(Position::ZERO, |replica| replica.log().last())
    }

    fn high_water(&self) -> u64 {
        self.replica.map_or(0, |replica| replica.watermarks().high_water.0)
    }

    fn index(&mut self) -> Index {
        let truth = match self.random.below(3) {
            0 => self.high_water(),
            1 => self.random.below(self.last_position().index.0 + 1),
            _ => self.last_position().index.0,
        };
        Index(self.perturb(truth))
    }

    /// Returns a position that is usually in the receiver's log.
    fn position(&mut self) -> Position {
        let index = self.index();
        let truth = self
            .replica
            .and_then(|replica| replica.log().generation_at(index))
            .unwrap_or(self.last_position().generation);
        let generation = if self.random.below(4) == 0 { self.perturb(truth.0) } else { truth.0 };
        Position::new(index, Generation(generation))
    }

    /// Draws the number of a heartbeat round, which a follower echoes in its reply.
    fn round(&mut self) -> u64 {
        let value = self.random.below(1000);
        self.perturb(value)
    }

    fn wall(&mut self) -> WallMs {
        WallMs(if self.random.coin() { self.random.bits() } else { self.perturb(1_000_000) })
    }

    fn disk(&mut self) -> DiskState {
        let health = *self
            .random
            .pick(&[DiskHealth::Steady, DiskHealth::Deprioritized, DiskHealth::Yielding, DiskHealth::Stalled])
            .unwrap_or(&DiskHealth::Steady);
        DiskState { oldest_write_age_ms: self.perturb(100), health }
    }

    fn message(&mut self, kind: u64) -> PeerBody {
        let generation = self.generation();
        PeerBody::Raft(match kind {
            0 => Message::Immediate(ImmediateMessage::PreVote { generation, last: self.claimed_log_end() }),
            1 => {
                Message::Immediate(ImmediateMessage::PreVoteReply { generation, granted: self.random.coin() })
            }
            2 | APPEND_WITH_ENTRIES => {
                let prev = self.position();
                let high_water = self.index();
                let round = self.round();
                let count = if self.random.below(8) == 0 { self.perturb(1) } else { 0 };
                Message::Immediate(ImmediateMessage::Append(Append {
                    generation,
                    prev,
                    count,
                    high_water,
                    round,
                    frees_space: false,
                }))
            }
            HEARTBEAT => Message::Immediate(ImmediateMessage::Heartbeat {
                generation,
                high_water: self.index(),
                round: self.round(),
            }),
            5 => {
                let last = self.claimed_log_end();
                let by_transfer = self.random.coin();
                Message::Asserting(AssertingMessage::Vote { generation, last, by_transfer })
            }
            6 => {
                let granted = self.random.coin();
                let wall = self.wall();
                Message::Asserting(AssertingMessage::VoteReply { generation, granted, wall })
            }
            7 => {
                let matched = self.index();
                let round = self.round();
                Message::Asserting(AssertingMessage::AppendReply { generation, matched, round })
            }
            8 => {
                let prev = self.index();
                let hint = self.position();
                let round = self.round();
                let corrupt = self.random.coin();
                Message::Asserting(AssertingMessage::AppendRejected {
                    generation,
                    prev,
                    hint,
                    round,
                    corrupt,
                })
            }
            9 => {
                let round = self.round();
                let matched = self.index();
                let wall = self.wall();
                let disk = self.disk();
                Message::Asserting(AssertingMessage::HeartbeatReply {
                    generation,
                    round,
                    matched,
                    wall,
                    disk,
                })
            }
            FETCH => return PeerBody::Repair(self.fetch_request()),
            FETCHED | MISSING => return PeerBody::Repair(RepairMessage::Missing(self.missing_report())),
            13 => Message::Immediate(ImmediateMessage::TransferLeadership {
                generation,
                transfer: self.random.below(3),
            }),
            14 if self.random.coin() => Message::Immediate(ImmediateMessage::Elected { generation }),
            14 => Message::Immediate(ImmediateMessage::TransferRejected {
                generation,
                transfer: self.random.below(3),
            }),
            FETCH_SNAPSHOT_POINT => {
                return PeerBody::Repair(RepairMessage::FetchSnapshotPoint { removed: self.index() });
            }
            FETCH_SNAPSHOT => return PeerBody::Snapshot(self.snapshot_request()),
            NO_SNAPSHOT if self.random.coin() => return PeerBody::Snapshot(SnapshotMessage::Producing),
            NO_SNAPSHOT => return PeerBody::Snapshot(SnapshotMessage::Unavailable),
            FITNESS => return PeerBody::Fitness(tidelog_consensus::Fitness::Unable),
            // These messages normally have payloads, which only `payload_frame` adds.
            SNAPSHOT_POINT => {
                Message::Immediate(ImmediateMessage::SnapshotPoint { generation, round: self.round() })
            }
            FETCHED_SNAPSHOT_POINT => return PeerBody::Repair(RepairMessage::SnapshotPoint),
            SNAPSHOT_CHUNK => return PeerBody::Snapshot(self.snapshot_chunk()),
            REMOVED => Message::Immediate(ImmediateMessage::Removed { entry: self.claimed_log_end() }),
            _ => {
                let confirmed = if self.random.coin() {
                    Position::new(self.last_position().index.next(), self.last_position().generation)
                } else {
                    self.position()
                };
                Message::Immediate(ImmediateMessage::EntriesLost { generation, confirmed })
            }
        })
    }

    fn fetch_request(&mut self) -> RepairMessage {
        let target = self.position();
        let last = self.index();
        let generation = target.generation;
        let first = target.index;
        RepairMessage::Fetch { generation, first, last }
    }

    fn missing_report(&mut self) -> MissingReport {
        let reasons = [MissingReason::Absent, MissingReason::Torn, MissingReason::Unusable];
        MissingReport {
            entry: self.position(),
            reason: self.random.pick(&reasons).copied().unwrap_or(MissingReason::Absent),
            committed: self.position().index,
            durable_generation: self.generation(),
        }
    }

    fn snapshot_request(&mut self) -> SnapshotMessage {
        let covered = self.snapshot_position();
        let offset = self.snapshot_offset();
        let min_index = self.index();
        // A replica cannot detect a forged commit of an entry that it has, so this position uses generation 0,
        // which matches no entry.
        let committed = Position::new(min_index, Generation::ZERO);
        SnapshotMessage::Fetch { covered, offset, min_index, committed }
    }

    /// Returns a log end that is usually ahead of the receiver's.
    fn claimed_log_end(&mut self) -> Position {
        match self.random.below(3) {
            0 => self.position(),
            _ => {
                let last = self.last_position();
                Position::new(
                    Index(self.perturb(last.index.0 + 1)),
                    Generation(self.perturb(last.generation.0)),
                )
            }
        }
    }

    /// Builds an append whose entries follow the log's end or replace existing entries, including committed ones.
    fn append_frame(&mut self) -> Bytes {
        let generation = self.generation();
        let prev = if self.random.coin() { self.last_position() } else { self.position() };
        let (payload, count) = self.records(prev, generation);
        let count = if self.random.below(16) == 0 { self.perturb(count) } else { count };
        let high_water = self.index();
        let round = self.round();
        let append = Append { generation, prev, count, high_water, round, frees_space: false };
        let append = PeerBody::Raft(Message::Immediate(ImmediateMessage::Append(append)));
        let mut message = encode_message(self.partition, &append);
        if self.random.below(8) > 0 {
            return build_frame(FrameKind::Append, &message, &payload);
        }
        // The append appears twice in one frame, and the first copy may declare the wrong share of the payload.
        let second_message = message;
        let payload_len = payload.len() as u64;
        let share = if self.random.coin() { payload_len } else { self.random.below(3 * payload_len + 1) };
        set_share(&mut message, share as u32);
        build_frame(FrameKind::Append, &[message, second_message].concat(), &payload.repeat(2))
    }

    /// Builds a repair response with forged entries.
    fn fetched_frame(&mut self) -> Bytes {
        let first = self.position();
        let prev = Position::new(Index(first.index.0.saturating_sub(1)), first.generation);
        let (payload, count) = self.records(prev, first.generation);
        let count = if self.random.below(8) == 0 { self.perturb(count) } else { count };
        let message = PeerBody::Repair(RepairMessage::Fetched {
            generation: first.generation,
            first: first.index,
            count,
        });
        build_frame(FrameKind::Fetched, &encode_message(self.partition, &message), &payload)
    }

    /// Builds a frame whose payload is a snapshot point or a chunk of a snapshot file.
    fn payload_frame(&mut self, kind: u64) -> Bytes {
        let message = self.message(kind);
        let bytes =
            if kind == SNAPSHOT_CHUNK { self.random_bytes(2000) } else { self.snapshot_point_bytes() };
        let frame_kind = if kind == SNAPSHOT_POINT { FrameKind::Append } else { FrameKind::Fetched };
        build_frame(frame_kind, &encode_message(self.partition, &message), &bytes)
    }

    fn random_bytes(&mut self, max_len: u64) -> Vec<u8> {
        (0..self.random.below(max_len)).map(|_| self.random.below(256) as u8).collect()
    }

    /// Returns the encoded snapshot point of the receiver's log, with some of its numbers forged.
    fn snapshot_point_bytes(&mut self) -> Vec<u8> {
        let removed = Index(self.random.below(self.high_water() + 1));
        let genuine = self.replica.and_then(|replica| replica.snapshot_point(removed));
        let Some(mut bytes) = genuine.map(|point| point.encode()) else { return self.random_bytes(300) };
        for _ in 0..self.random.below(3) {
            let words = bytes.len() as u64 / 8;
            let at = usize::try_from(self.random.below(words) * 8).unwrap_or(0);
            if let Some(word_bytes) = bytes.get_mut(at..at + 8) {
                let truth = word_bytes.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
                word_bytes.copy_from_slice(&self.perturb(truth).to_le_bytes());
            }
        }
        bytes
    }

    fn snapshot_chunk(&mut self) -> SnapshotMessage {
        let covered = self.snapshot_position();
        let offset = self.snapshot_offset();
        SnapshotMessage::Chunk { covered, offset, file_bytes: self.perturb(100_000) }
    }

    /// Draws the position that a snapshot covers.
    fn snapshot_position(&mut self) -> Position {
        let truth = self.replica.map_or(Position::ZERO, |replica| replica.log().snapshot());
        if self.random.coin() { truth } else { self.position() }
    }

    /// Draws an offset in a snapshot file.
    fn snapshot_offset(&mut self) -> u64 {
        let chunk_start = self.random.below(4) * (128 << 10);
        self.perturb(chunk_start)
    }

    /// Returns encoded records that follow `prev`, and their count. Most are what a leader of `generation` would send.
    fn records(&mut self, prev: Position, generation: Generation) -> (Vec<u8>, u64) {
        let mut encoded = Vec::new();
        let mut previous = prev;
        let mut timestamp = 0;
        let count = self.random.between((1, 4));
        let mut end_offset = self.replica.map_or(0, |replica| replica.log().end_at_least(prev.index).0);
        if self.behaviours.plausible || self.random.coin() {
            // Roughly the current time.
            timestamp = 1_000 * self.random.below(1 << 12);
        }
        for _ in 0..count {
            let malformed = self.random.below(32) == 0;
            let kind = self.record_kind(malformed);
            let index = Index(if malformed {
                self.perturb(previous.index.0)
            } else {
                previous.index.0.wrapping_add(1)
            });
            timestamp = if self.random.below(32) == 0 { self.perturb(timestamp) } else { timestamp };
            let (batch, payload) = match kind {
                RecordKind::Data => self.batch(),
                RecordKind::Configuration => (BatchHead::NONE, self.random_bytes(300)),
                _ => (BatchHead::NONE, Vec::new()),
            };
            let offset = if self.random.below(32) == 0 { self.perturb(end_offset) } else { end_offset };
            end_offset = offset.wrapping_add(batch.count.into());
            let mut header = RecordHeader {
                index,
                generation: if malformed { self.generation() } else { generation },
                prev_generation: previous.generation,
                offset: Offset(offset),
                batch,
                timestamp: ReplicatedMs(timestamp),
                cluster: if self.random.below(64) == 0 {
                    self.random.bits() as u32
                } else {
                    self.cluster_tag
                },
                payload_len: u32::try_from(payload.len()).unwrap_or(0),
                payload_crc: crc32c::crc32c(&payload),
                extension: self.extension(kind, index, offset),
                ..RecordHeader::new(kind, self.partition)
            };
            if self.random.below(64) == 0 {
                header.payload_crc ^= 1;
            }
            let record_start = encoded.len();
            encoded.resize(record_start + header.record_bytes(), 0);
            if let Some(dest) = encoded.get_mut(record_start..) {
                header.encode(dest);
            }
            let payload_start = record_start + header.header_bytes();
            if let Some(dest) = encoded.get_mut(payload_start..payload_start + payload.len()) {
                dest.copy_from_slice(&payload);
            }
            previous = Position::new(index, header.generation);
        }
        (encoded, count)
    }

    /// Returns a batch. Occasionally its head does not match its payload.
    fn batch(&mut self) -> (BatchHead, Vec<u8>) {
        let records = Vec::from_iter((0..self.random.between((1, 4))).map(|_| self.random_bytes(100)));
        let batch = tidelog::Batch::from_iter(records);
        let mut head = batch.head();
        if self.random.below(16) == 0 {
            head = BatchHead {
                format: self.random.below(3) as u8,
                count: self.perturb(head.count.into()) as u32,
            };
        }
        (head, batch.payload().to_vec())
    }

    fn record_kind(&mut self, malformed: bool) -> RecordKind {
        if malformed {
            let kinds = [
                RecordKind::Truncate,
                RecordKind::HardState,
                RecordKind::LowWater,
                RecordKind::Moved,
                RecordKind::Lost,
                // The payload of this record lists no valid members.
                RecordKind::Configuration,
            ];
            return *self.random.pick(&kinds).unwrap_or(&RecordKind::Truncate);
        }
        match self.random.below(8) {
            0 => RecordKind::Noop,
            1 => RecordKind::SessionOpen,
            2 if self.random.coin() => RecordKind::LogStart,
            2 => RecordKind::Cursor,
            3 if self.behaviours.sends_control_entries => {
                let kinds =
                    [RecordKind::AcquireWriter, RecordKind::Seal, RecordKind::Delete, RecordKind::Settings];
                *self.random.pick(&kinds).unwrap_or(&RecordKind::Seal)
            }
            _ => RecordKind::Data,
        }
    }

    /// Draws the extension of a record's header: seven numbers whose meaning depends on `kind` (see
    /// `docs/internals/formats/record.md`).
    fn extension(&mut self, kind: RecordKind, index: Index, offset: u64) -> Option<Extension> {
        let mut random_word =
            || if self.random.below(4) == 0 { self.random.bits() } else { self.random.below(300) };
        let [a, b, c, d] = [random_word(), random_word(), random_word(), random_word()];
        let mut below = |number: u64| self.random.below(number.saturating_add(2));
        Some(Extension(match kind {
            RecordKind::SessionOpen => [a, b, c, 0, 0, 0, 0],
            RecordKind::AcquireWriter => [a, b, c, d, 0, 0, 0],
            RecordKind::LogStart => [below(index.0), below(offset), 0, 0, 0, 0, 0],
            RecordKind::Seal | RecordKind::Delete => [0; 7],
            RecordKind::Settings => [a, b, c, d, below(1 << 20), below(1), 0],
            // Most names are single letters.
            RecordKind::Cursor => [below(offset), b, u64::from(b'a') + below(26), 0, 0, 0, 0],
            RecordKind::Data if below(2) == 0 => [a, b, 0, 0, 0, 0, 0],
            _ => return None,
        }))
    }
}
