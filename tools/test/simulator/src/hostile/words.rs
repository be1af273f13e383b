//! The messages of the hostile member: every kind, with fields near the truth, at their limits or arbitrary,
//! and bytes that are no frames.

use bytes::Bytes;
use tidelog::internal::transport::{PeerBody, SnapshotMessage};
use tidelog_consensus::{
    Append, AssertingMessage, DiskHealth, DiskState, FreeMessage, Message, RepairMessage, Replica,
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
const FLOOD: u64 = 1000;
/// The number of message kinds.
const KINDS: u64 = 23;
const LOST: u64 = 15;
const REMOVED: u64 = 16;
/// Repair: a request for entries, entries, a denial.
const FETCH: u64 = 10;
const FETCHED: u64 = 11;
const MISSING: u64 = 12;
const BASE: u64 = 17;
const GIVEN_BASE: u64 = 18;
const FETCH_BASE: u64 = 19;
const FETCH_SNAPSHOT: u64 = 20;
const SNAPSHOT_PIECE: u64 = 21;
const NO_SNAPSHOT: u64 = 22;

/// The behaviours of one hostile member. They are a random subset, because the absence of some lets others go further.
#[derive(Clone, Debug)]
pub(crate) struct Behaviours {
    /// The kinds of messages that it sends unsolicited.
    kinds: Vec<u64>,
    /// Grants every vote.
    votes: bool,
    /// Acknowledges every append and heartbeat.
    confirms: bool,
    /// Pretends to be elected.
    pub(super) leads: bool,
    /// Sends falsified hellos.
    pub(super) hellos: bool,
    /// Impersonates other members.
    pub(super) other_names: bool,
    /// Replays hellos of earlier connections.
    pub(super) recorded: bool,
    /// Sends bytes that are not frames.
    pub(super) garbage: bool,
    /// Sends floods of messages.
    floods: bool,
    /// Stops receiving after the first bytes of a connection.
    pub(super) deaf: bool,
    /// Keeps most numbers near the truth.
    shrewd: bool,
    /// Sends a request directly after announcing a new generation.
    hurries: bool,
    /// Sends entries that seal, delete or take over a partition, or change its settings.
    governs: bool,
    pub(super) frames_max: u64,
    pub(super) pause_us: u64,
}

impl Behaviours {
    pub(crate) fn draw(random: &mut Random) -> Behaviours {
        let mut kinds: Vec<u64> = (0..KINDS).filter(|kind| *kind != LOST && random.below(3) != 0).collect();
        // `Lost` excludes a node until an operator intervenes. It must be rare, or nothing else would be tested.
        if random.below(4) == 0 {
            kinds.push(LOST);
        }
        if kinds.is_empty() {
            kinds.push(4);
        }
        let other_names = random.coin();
        if other_names {
            // A node believes a removal that it hears under two names.
            kinds.retain(|kind| *kind != REMOVED);
        }
        Behaviours {
            kinds,
            votes: random.coin(),
            confirms: random.coin(),
            leads: random.coin(),
            hellos: random.coin(),
            other_names,
            recorded: random.coin(),
            garbage: random.coin(),
            floods: random.below(4) == 0,
            deaf: random.below(8) == 0,
            shrewd: random.below(4) != 0,
            hurries: random.below(4) != 0,
            governs: random.below(4) == 0,
            frames_max: random.between((1, 4)),
            pause_us: random.between((1_000, 20_000)),
        }
    }
}

#[cfg(test)]
impl Behaviours {
    /// Sends only repair and snapshot messages, of every kind.
    pub(crate) fn repairs() -> Behaviours {
        Behaviours {
            kinds: vec![
                FETCH,
                FETCHED,
                MISSING,
                GIVEN_BASE,
                FETCH_BASE,
                FETCH_SNAPSHOT,
                SNAPSHOT_PIECE,
                NO_SNAPSHOT,
            ],
            votes: false,
            confirms: false,
            leads: false,
            hellos: false,
            other_names: false,
            recorded: false,
            garbage: false,
            floods: false,
            deaf: false,
            shrewd: true,
            hurries: false,
            governs: false,
            frames_max: 4,
            pause_us: 5_000,
        }
    }
}

/// Builds a frame of `kind` with correct checksums.
fn frame(kind: FrameKind, meta: &[u8], payload: &[u8]) -> Bytes {
    let padded = |bytes: &[u8]| {
        let mut out = bytes.to_vec();
        out.resize(bytes.len().next_multiple_of(64), 0);
        out
    };
    let (meta_padded, payload_padded) = (padded(meta), padded(payload));
    let mut header = FrameHeader::new(kind, [0; 5]).encode();
    let mut put = |at: usize, word: u32| {
        if let Some(place) = header.get_mut(at..at + 4) {
            place.copy_from_slice(&word.to_le_bytes());
        }
    };
    put(12, u32::try_from(meta.len()).unwrap_or(0));
    put(16, if meta.is_empty() { 0 } else { crc32c::crc32c(&meta_padded) });
    put(20, u32::try_from(payload.len()).unwrap_or(0));
    seal(&mut header);
    Bytes::from([&header[..], &meta_padded, &payload_padded].concat())
}

/// Corrects a header's checksum.
fn seal(header: &mut [u8]) {
    let crc = crc32c::crc32c(header.get(4..64).unwrap_or_default());
    if let Some(place) = header.get_mut(..4) {
        place.copy_from_slice(&crc.to_le_bytes());
    }
}

/// Returns the messages of a frame that can be decoded.
pub(super) fn said(kind: FrameKind, meta: &[u8], payload: Bytes) -> Vec<(PartitionId, PeerBody)> {
    match kind {
        FrameKind::Append => {
            decode_appends(meta, payload).flatten().map(|((of, _, message), _)| (of, message)).collect()
        }
        _ => decode_messages(meta).filter_map(Result::ok).map(|(of, _, message)| (of, message)).collect(),
    }
}

/// Returns random bytes, a partial frame, or a frame of an unexpected kind.
pub(super) fn garbage(random: &mut Random) -> Bytes {
    let kinds = [1, 2, 3, 4, 5, 6, 7, 16, 17, 32, 33, 34, 35, 46, 48, 49, 50, 51, 52, 57];
    let kind =
        random.pick(&kinds).and_then(|code| FrameKind::from_code(*code)).unwrap_or(FrameKind::Keepalive);
    let mut header = FrameHeader::new(kind, [0; 5]).encode();
    match random.below(4) {
        0 => {
            let any: Vec<u8> = (0..random.between((1, 300))).map(|_| random.below(256) as u8).collect();
            return Bytes::from(any);
        }
        1 => {
            // False lengths.
            for at in [12, 20] {
                let length = if random.coin() { u32::MAX } else { random.below(1 << 23) as u32 };
                if let Some(place) = header.get_mut(at..at + 4) {
                    place.copy_from_slice(&length.to_le_bytes());
                }
            }
        }
        2 => {
            let (at, byte) = (random.between((8, 63)), random.below(256) as u8);
            if let Some(place) = usize::try_from(at).ok().and_then(|at| header.get_mut(at)) {
                *place = byte;
            }
        }
        _ => {}
    }
    seal(&mut header);
    Bytes::copy_from_slice(&header)
}

/// Falsifies one field of a hello.
pub(super) fn spoil_hello(random: &mut Random, said: &mut PeerHello, to: Option<u64>, other_names: bool) {
    let hello = &mut said.hello;
    match random.below(14) {
        0 => hello.incarnation = Incarnation(random.bits()),
        1 => hello.bootstrapped = None,
        2 => hello.excluded = true,
        3 => hello.key_hash = random.below(6) as u32,
        4 => hello.shard = random.below(3) as u32,
        5 => said.to_shard = random.below(3) as u32,
        6 => said.to_process = random.bits(),
        7 => said.attempt = random.bits(),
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
            let statement = hello.statement.iter_mut();
            statement.for_each(|it| (it.number, it.address) = (random.bits(), it.address.with_port(9)));
        }
        12 => {
            said.holds = random.bits();
            let nowhere = |node| Some((NodeId(node), format!("nowhere{}:9", random.below(9)).parse().ok()?));
            said.known = (1..9).filter_map(nowhere).collect();
        }
        _ => {
            let members = hello
                .bootstrapped
                .as_ref()
                .map_or_else(Vec::new, |bootstrapped| bootstrapped.members.clone());
            let others: Vec<_> =
                members.iter().filter(|m| Some(m.node.0) != to || random.below(8) == 0).collect();
            if let Some(member) = random.pick(&others).filter(|_| other_names) {
                (hello.node, hello.incarnation) = (member.node, member.incarnation);
            }
        }
    }
}

/// Returns a reply to an honest peer that grants every vote and acknowledges everything.
pub(super) fn reply(
    random: &mut Random,
    habits: &Behaviours,
    replica: Option<&Replica>,
    partition: PartitionId,
    message: &PeerBody,
) -> Option<Bytes> {
    let wall = WallMs(if random.below(8) == 0 { random.bits() } else { 0 });
    let disk = DiskState { oldest_ms: random.below(4), health: DiskHealth::Steady };
    let far = |random: &mut Random, index: u64| match random.below(16) {
        0 => u64::MAX,
        1 => index + random.below(100),
        _ => index,
    };
    let PeerBody::Raft(message) = message else { return None };
    let answer = match message {
        Message::Free(FreeMessage::PreVote { generation, .. }) if habits.votes => {
            Message::Free(FreeMessage::PreVoteReply { generation: *generation, granted: true })
        }
        Message::Asserting(AssertingMessage::Vote { generation, .. }) if habits.votes => {
            Message::Asserting(AssertingMessage::VoteReply { generation: *generation, granted: true, wall })
        }
        Message::Free(FreeMessage::Append(append)) if habits.confirms => {
            let matched = Index(far(random, append.prev.index.0.saturating_add(append.count)));
            let Append { generation, round, .. } = *append;
            Message::Asserting(AssertingMessage::AppendReply { generation, matched, round })
        }
        Message::Free(FreeMessage::Heartbeat { generation, round, .. }) if habits.confirms => {
            let last = replica.map_or(0, |replica| replica.log().last().index.0);
            let (generation, round, matched) = (*generation, *round, Index(far(random, last)));
            Message::Asserting(AssertingMessage::HeartbeatReply { generation, round, matched, wall, disk })
        }
        _ => return None,
    };
    Some(frame(FrameKind::Messages, &encode_message(partition, &PeerBody::Raft(answer)), &[]))
}

/// Builds one frame for one replica.
pub(super) struct FrameForger<'a> {
    pub(super) random: &'a mut Random,
    pub(super) habits: &'a Behaviours,
    /// The receiving replica.
    pub(super) replica: Option<&'a Replica>,
    pub(super) partition: PartitionId,
    /// The generation that the hostile member pretends to lead.
    pub(super) throne: Option<u64>,
    /// The cluster's tag in records.
    pub(super) tag: u32,
}

impl FrameForger<'_> {
    pub(super) fn frame(&mut self) -> Bytes {
        if self.habits.hurries && self.random.below(16) == 0 {
            return self.hurried();
        }
        let kind = self.random.pick(&self.habits.kinds).copied().unwrap_or(4);
        if kind == 3 {
            return self.append();
        }
        if kind == FETCHED {
            return self.fetched();
        }
        if let BASE | GIVEN_BASE | SNAPSHOT_PIECE = kind {
            return self.bytes_beside(kind);
        }
        let most = if self.habits.floods && self.random.below(20) == 0 { FLOOD } else { MESSAGES_MAX };
        let mut meta = Vec::new();
        for n in 0..self.random.between((1, most)) {
            let kind =
                if n == 0 { kind } else { self.random.pick(&self.habits.kinds).copied().unwrap_or(kind) };
            let message = self.message(kind);
            let partition =
                if self.random.below(64) == 0 { PartitionId(self.random.bits()) } else { self.partition };
            let mut slot = encode_message(partition, &message);
            if self.random.below(128) == 0 {
                let (at, byte) = (self.random.below(SLOT_BYTES as u64), self.random.below(256) as u8);
                if let Some(place) = usize::try_from(at).ok().and_then(|at| slot.get_mut(at)) {
                    *place = byte;
                }
            }
            meta.extend_from_slice(&slot);
        }
        frame(FrameKind::Messages, &meta, &[])
    }

    /// Announces a new generation, then sends a request whose answer names the hard state, which is not durable yet.
    fn hurried(&mut self) -> Bytes {
        let last = self.last();
        let generation = Generation(self.replica.map_or(1, |replica| replica.generation().0 + 1));
        let (high_water, round) = (Index(self.mark()), self.round());
        let (first, behind) = (last.index.next(), last.index.next());
        let said = [
            PeerBody::Raft(Message::Free(FreeMessage::Heartbeat { generation, high_water, round })),
            PeerBody::Repair(RepairMessage::Fetch { generation: last.generation, first, last: behind }),
        ];
        let meta: Vec<u8> = said.iter().flat_map(|message| encode_message(self.partition, message)).collect();
        frame(FrameKind::Messages, &meta, &[])
    }

    /// A number about as large as the true one.
    fn near(&mut self, truth: u64) -> u64 {
        let wild = if self.habits.shrewd { 12 } else { 2 };
        match self.random.below(wild + 8) {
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
        let own = self.replica.map_or(1, |replica| replica.generation().0);
        Generation(match self.throne {
            Some(throne) if self.random.coin() => throne,
            _ => self.near(own),
        })
    }

    fn last(&self) -> Position {
        self.replica.map_or(Position::ZERO, |replica| replica.log().last())
    }

    fn mark(&self) -> u64 {
        self.replica.map_or(0, |replica| replica.marks().high_water.0)
    }

    fn index(&mut self) -> Index {
        let truth = match self.random.below(3) {
            0 => self.mark(),
            1 => self.random.below(self.last().index.0 + 1),
            _ => self.last().index.0,
        };
        Index(self.near(truth))
    }

    /// Returns a position that is usually in the receiver's log.
    fn position(&mut self) -> Position {
        let index = self.index();
        let truth = self
            .replica
            .and_then(|replica| replica.log().generation_at(index))
            .unwrap_or(self.last().generation);
        let generation = if self.random.below(4) == 0 { self.near(truth.0) } else { truth.0 };
        Position::new(index, Generation(generation))
    }

    fn round(&mut self) -> u64 {
        let any = self.random.below(1000);
        self.near(any)
    }

    fn wall(&mut self) -> WallMs {
        WallMs(if self.random.coin() { self.random.bits() } else { self.near(1_000_000) })
    }

    fn disk(&mut self) -> DiskState {
        let health = *self
            .random
            .pick(&[DiskHealth::Steady, DiskHealth::Behind, DiskHealth::Stalled])
            .unwrap_or(&DiskHealth::Steady);
        DiskState { oldest_ms: self.near(100), health }
    }

    fn message(&mut self, kind: u64) -> PeerBody {
        let generation = self.generation();
        PeerBody::Raft(match kind {
            0 => Message::Free(FreeMessage::PreVote { generation, last: self.claimed() }),
            1 => Message::Free(FreeMessage::PreVoteReply { generation, granted: self.random.coin() }),
            2 | 3 => {
                let (prev, high_water, round) = (self.position(), self.index(), self.round());
                let count = if self.random.below(8) == 0 { self.near(1) } else { 0 };
                Message::Free(FreeMessage::Append(Append {
                    generation,
                    prev,
                    count,
                    high_water,
                    round,
                    frees: false,
                }))
            }
            4 => Message::Free(FreeMessage::Heartbeat {
                generation,
                high_water: self.index(),
                round: self.round(),
            }),
            5 => {
                let (last, by_transfer) = (self.claimed(), self.random.coin());
                Message::Asserting(AssertingMessage::Vote { generation, last, by_transfer })
            }
            6 => {
                let (granted, wall) = (self.random.coin(), self.wall());
                Message::Asserting(AssertingMessage::VoteReply { generation, granted, wall })
            }
            7 => {
                let (matched, round) = (self.index(), self.round());
                Message::Asserting(AssertingMessage::AppendReply { generation, matched, round })
            }
            8 => {
                let (prev, hint, round) = (self.index(), self.position(), self.round());
                let damaged = self.random.coin();
                Message::Asserting(AssertingMessage::AppendRefused { generation, prev, hint, round, damaged })
            }
            9 => {
                let (round, matched) = (self.round(), self.index());
                let (wall, disk) = (self.wall(), self.disk());
                Message::Asserting(AssertingMessage::HeartbeatReply {
                    generation,
                    round,
                    matched,
                    wall,
                    disk,
                })
            }
            FETCH => {
                let (at, last) = (self.position(), self.index());
                let (generation, first) = (at.generation, at.index);
                return PeerBody::Repair(RepairMessage::Fetch { generation, first, last });
            }
            FETCHED | MISSING => {
                let (at, damaged) = (self.position(), self.random.coin());
                let promised = self.generation();
                let (generation, first) = (at.generation, at.index);
                return PeerBody::Repair(RepairMessage::Missing { generation, first, damaged, promised });
            }
            13 => {
                Message::Free(FreeMessage::TransferLeadership { generation, transfer: self.random.below(3) })
            }
            14 => Message::Free(FreeMessage::TransferRefused { generation, transfer: self.random.below(3) }),
            FETCH_BASE => return PeerBody::Repair(RepairMessage::FetchBase { removed: self.index() }),
            FETCH_SNAPSHOT => {
                let (covered, at, above) = (self.covered(), self.place(), self.index());
                // No replica can tell a false commit of an entry that it has, so this one is of no generation.
                let committed = Position::new(above, Generation::ZERO);
                return PeerBody::Snapshot(SnapshotMessage::Fetch { covered, at, above, committed });
            }
            NO_SNAPSHOT => return PeerBody::Snapshot(SnapshotMessage::Lacking),
            // These messages lack their payloads.
            BASE => Message::Free(FreeMessage::Base { generation, round: self.round() }),
            GIVEN_BASE => return PeerBody::Repair(RepairMessage::Base),
            SNAPSHOT_PIECE => return PeerBody::Snapshot(self.piece()),
            REMOVED => Message::Free(FreeMessage::Removed { by: self.claimed() }),
            _ => {
                let confirmed = if self.random.coin() {
                    Position::new(self.last().index.next(), self.last().generation)
                } else {
                    self.position()
                };
                Message::Free(FreeMessage::Lost { generation, confirmed })
            }
        })
    }

    /// Returns a log end that is usually ahead of the receiver's.
    fn claimed(&mut self) -> Position {
        match self.random.below(3) {
            0 => self.position(),
            _ => {
                let last = self.last();
                Position::new(Index(self.near(last.index.0 + 1)), Generation(self.near(last.generation.0)))
            }
        }
    }

    /// Builds an append whose entries follow the log's end or replace existing entries, including committed ones.
    fn append(&mut self) -> Bytes {
        let generation = self.generation();
        let prev = if self.random.coin() { self.last() } else { self.position() };
        let (payload, count) = self.records(prev, generation);
        let count = if self.random.below(16) == 0 { self.near(count) } else { count };
        let (high_water, round) = (self.index(), self.round());
        let append = Append { generation, prev, count, high_water, round, frees: false };
        let append = PeerBody::Raft(Message::Free(FreeMessage::Append(append)));
        let mut message = encode_message(self.partition, &append);
        if self.random.below(8) > 0 {
            return frame(FrameKind::Append, &message, &payload);
        }
        // The append comes twice in one frame, and the first one may state a wrong share.
        let (last, whole) = (message, payload.len() as u64);
        let share = if self.random.coin() { whole } else { self.random.below(3 * whole + 1) };
        set_share(&mut message, share as u32);
        frame(FrameKind::Append, &[message, last].concat(), &payload.repeat(2))
    }

    fn fetched(&mut self) -> Bytes {
        let at = self.position();
        let prev = Position::new(Index(at.index.0.saturating_sub(1)), at.generation);
        let (payload, count) = self.records(prev, at.generation);
        let count = if self.random.below(8) == 0 { self.near(count) } else { count };
        let message =
            PeerBody::Repair(RepairMessage::Fetched { generation: at.generation, first: at.index, count });
        frame(FrameKind::Fetched, &encode_message(self.partition, &message), &payload)
    }

    /// Builds a frame with a base or a piece of a snapshot file.
    fn bytes_beside(&mut self, kind: u64) -> Bytes {
        let message = self.message(kind);
        let bytes = if kind == SNAPSHOT_PIECE { self.any_bytes(2000) } else { self.base() };
        let frames = if kind == BASE { FrameKind::Append } else { FrameKind::Fetched };
        frame(frames, &encode_message(self.partition, &message), &bytes)
    }

    fn any_bytes(&mut self, most: u64) -> Vec<u8> {
        (0..self.random.below(most)).map(|_| self.random.below(256) as u8).collect()
    }

    /// Returns the base of the receiver's log, with some of its numbers replaced.
    fn base(&mut self) -> Vec<u8> {
        let removed = Index(self.random.below(self.mark() + 1));
        let true_one = self.replica.and_then(|replica| replica.base(removed));
        let Some(mut bytes) = true_one.map(|base| base.encode()) else { return self.any_bytes(300) };
        for _ in 0..self.random.below(3) {
            let words = bytes.len() as u64 / 8;
            let at = usize::try_from(self.random.below(words) * 8).unwrap_or(0);
            if let Some(place) = bytes.get_mut(at..at + 8) {
                let truth = place.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
                place.copy_from_slice(&self.near(truth).to_le_bytes());
            }
        }
        bytes
    }

    fn piece(&mut self) -> SnapshotMessage {
        let (covered, at) = (self.covered(), self.place());
        SnapshotMessage::Piece { covered, at, file_bytes: self.near(100_000) }
    }

    /// Draws the position that a snapshot covers.
    fn covered(&mut self) -> Position {
        let truth = self.replica.map_or(Position::ZERO, |replica| replica.log().snapshot());
        if self.random.coin() { truth } else { self.position() }
    }

    /// Draws an offset in a snapshot file.
    fn place(&mut self) -> u64 {
        let piece = self.random.below(4) * (128 << 10);
        self.near(piece)
    }

    /// Records that follow `prev`, mostly such as a leader of `generation` would send.
    fn records(&mut self, prev: Position, generation: Generation) -> (Vec<u8>, u64) {
        let (mut out, mut before, mut timestamp) = (Vec::new(), prev, 0);
        let count = self.random.between((1, 4));
        let mut end = self.replica.map_or(0, |replica| replica.log().end_at_least(prev.index).0);
        if self.habits.shrewd || self.random.coin() {
            // Roughly the current time.
            timestamp = 1_000 * self.random.below(1 << 12);
        }
        for _ in 0..count {
            let odd = self.random.below(32) == 0;
            let kind = self.kind(odd);
            let index = Index(if odd { self.near(before.index.0) } else { before.index.0.wrapping_add(1) });
            timestamp = if self.random.below(32) == 0 { self.near(timestamp) } else { timestamp };
            let (batch, payload) = match kind {
                RecordKind::Data => self.batch(),
                RecordKind::Configuration => (BatchHead::NONE, self.any_bytes(300)),
                _ => (BatchHead::NONE, Vec::new()),
            };
            let offset = if self.random.below(32) == 0 { self.near(end) } else { end };
            end = offset.wrapping_add(batch.count.into());
            let mut header = RecordHeader {
                index,
                generation: if odd { self.generation() } else { generation },
                prev_generation: before.generation,
                offset: Offset(offset),
                batch,
                timestamp: ReplicatedMs(timestamp),
                cluster: if self.random.below(64) == 0 { self.random.bits() as u32 } else { self.tag },
                payload_len: u32::try_from(payload.len()).unwrap_or(0),
                payload_crc: crc32c::crc32c(&payload),
                extension: self.extension(kind, index, offset),
                ..RecordHeader::new(kind, self.partition)
            };
            if self.random.below(64) == 0 {
                header.payload_crc ^= 1;
            }
            let at = out.len();
            out.resize(at + header.record_bytes(), 0);
            if let Some(place) = out.get_mut(at..) {
                header.encode(place);
            }
            let from = at + header.head_bytes();
            if let Some(place) = out.get_mut(from..from + payload.len()) {
                place.copy_from_slice(&payload);
            }
            before = Position::new(index, header.generation);
        }
        (out, count)
    }

    /// Returns a batch. Some have a head that does not describe their payload.
    fn batch(&mut self) -> (BatchHead, Vec<u8>) {
        let records = Vec::from_iter((0..self.random.between((1, 4))).map(|_| self.any_bytes(100)));
        let batch = tidelog::Batch::from_iter(records);
        let mut head = batch.head();
        if self.random.below(16) == 0 {
            head =
                BatchHead { format: self.random.below(3) as u8, count: self.near(head.count.into()) as u32 };
        }
        (head, batch.payload().to_vec())
    }

    fn kind(&mut self, odd: bool) -> RecordKind {
        if odd {
            let kinds = [
                RecordKind::Truncate,
                RecordKind::HardState,
                RecordKind::LowWater,
                RecordKind::Moved,
                RecordKind::Lost,
                // Its payload names no members.
                RecordKind::Configuration,
            ];
            return *self.random.pick(&kinds).unwrap_or(&RecordKind::Truncate);
        }
        match self.random.below(8) {
            0 => RecordKind::Noop,
            1 => RecordKind::SessionOpen,
            2 if self.random.coin() => RecordKind::LogStart,
            2 => RecordKind::Cursor,
            3 if self.habits.governs => {
                let kinds =
                    [RecordKind::TakeOver, RecordKind::Seal, RecordKind::Delete, RecordKind::Settings];
                *self.random.pick(&kinds).unwrap_or(&RecordKind::Seal)
            }
            _ => RecordKind::Data,
        }
    }

    fn extension(&mut self, kind: RecordKind, index: Index, offset: u64) -> Option<Extension> {
        let mut any = || if self.random.below(4) == 0 { self.random.bits() } else { self.random.below(300) };
        let [a, b, c, d] = [any(), any(), any(), any()];
        let mut below = |number: u64| self.random.below(number.saturating_add(2));
        Some(Extension(match kind {
            RecordKind::SessionOpen => [a, b, c, 0, 0, 0, 0],
            RecordKind::TakeOver => [a, b, c, d, 0, 0, 0],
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
