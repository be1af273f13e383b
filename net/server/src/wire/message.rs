//! The encoding of messages between replicas. Each message takes one 64-byte *slot*, either in a *Messages* frame or in
//! the metadata of an *Append* frame.
//!
//! Appends, heartbeats, read-index requests and their responses have fixed layouts. Rare messages are encoded with
//! postcard.
//!
//! An extra slot before a message identifies its sending and receiving replicas, unless both are *initial* replicas,
//! which the partition has had since its creation.
//!
//! Appends of several partitions can share one frame. Each append except the last specifies its *share*, the number of
//! payload bytes that are its records. The last append gets the rest of the payload.

use bytes::Bytes;
use tidelog_consensus::{
    Append, AssertingMessage, DiskHealth, DiskState, ImmediateMessage, Message, RepairMessage,
};
use tidelog_node::internal::transport::{PeerBody, ReplicaPair, SnapshotMessage};
use tidelog_protocol::frame::WireError;
use tidelog_types::{Generation, Incarnation, Index, PartitionId, Position, WallMs};

/// The size of an encoded message in bytes.
pub const SLOT_BYTES: usize = 64;
/// The byte range of the share within a slot.
const SHARE_RANGE: std::ops::Range<usize> = 4..8;
/// The offset of a rare message's body within its slot. The body has room for four integers of any size, and eight tags
/// or flags.
const BODY_OFFSET: usize = 16;

// The type codes in the first byte of a slot.
const RARE: u8 = 1;
const APPEND: u8 = 3;
const HEARTBEAT: u8 = 4;
const APPEND_REPLY: u8 = 7;
const APPEND_REJECTED: u8 = 8;
const HEARTBEAT_REPLY: u8 = 9;
const REPLICA_PAIR: u8 = 16;
const FETCH_SNAPSHOT: u8 = 21;
const READ_INDEX: u8 = 24;
const READ_INDEX_REPLY: u8 = 25;

/// The fields of a slot: the message's type code, its flag, its generation and five 64-bit words.
type MessageFields = (u8, bool, Generation, [u64; 5]);

/// Encodes a message into its 64 bytes. The records of an append or a repair travel separately.
#[inline]
pub fn encode_message(partition: PartitionId, message: &PeerBody) -> [u8; SLOT_BYTES] {
    let fields = match message {
        PeerBody::Raft(raft) => match raft {
            Message::Immediate(ImmediateMessage::Append(append)) => (
                APPEND,
                append.frees_space,
                append.generation,
                [
                    append.prev.index.0,
                    append.prev.generation.0,
                    append.count,
                    append.high_water.0,
                    append.round,
                ],
            ),
            Message::Immediate(ImmediateMessage::Heartbeat { generation, high_water, round }) => {
                (HEARTBEAT, false, *generation, [high_water.0, *round, 0, 0, 0])
            }
            Message::Immediate(ImmediateMessage::ReadIndex { run_id, number }) => {
                (READ_INDEX, false, Generation::ZERO, [*run_id, *number, 0, 0, 0])
            }
            Message::Immediate(ImmediateMessage::ReadIndexReply { generation, run_id, number, index }) => {
                (READ_INDEX_REPLY, false, *generation, [*run_id, *number, index.0, 0, 0])
            }
            Message::Asserting(AssertingMessage::AppendReply { generation, matched, round }) => {
                (APPEND_REPLY, false, *generation, [matched.0, *round, 0, 0, 0])
            }
            Message::Asserting(AssertingMessage::AppendRejected {
                generation,
                prev,
                hint,
                round,
                corrupt,
            }) => {
                (APPEND_REJECTED, *corrupt, *generation, [prev.0, hint.index.0, hint.generation.0, *round, 0])
            }
            Message::Asserting(AssertingMessage::HeartbeatReply {
                generation,
                round,
                matched,
                wall,
                disk,
            }) => {
                let words = [*round, matched.0, wall.0, disk.oldest_write_age_ms, health_code(disk.health)];
                (HEARTBEAT_REPLY, false, *generation, words)
            }
            _ => rare_fields(message.clone()),
        },
        // This message is rare, but its six integers may not fit into a slot with postcard.
        PeerBody::Snapshot(SnapshotMessage::Fetch { covered, offset, min_index, committed }) => {
            let words = [covered.index.0, *offset, min_index.0, committed.index.0, committed.generation.0];
            (FETCH_SNAPSHOT, false, covered.generation, words)
        }
        _ => rare_fields(message.clone()),
    };
    encode(partition, fields)
}

/// Encodes a rare message with postcard. The message is taken by value, because a reference would force the compiler to
/// store the frequent messages in memory too, instead of keeping them in registers.
fn rare_fields(message: PeerBody) -> MessageFields {
    let mut body = [[0; 8]; (SLOT_BYTES - BODY_OFFSET) / 8];
    postcard::to_slice(&message, body.as_flattened_mut()).expect("a rare message has at most four integers");
    // The body starts where other messages have their generation, so its first word is passed in that field.
    let [first_word, words @ ..] = body.map(u64::from_le_bytes);
    (RARE, false, Generation(first_word), words)
}

/// Decodes a rare message. Only the bytes that the encoder would write are accepted, so each message has exactly one
/// encoding.
fn decode_rare(partition: PartitionId, slot: &[u8]) -> Result<PeerBody, WireError> {
    let body = slot.get(BODY_OFFSET..).ok_or(WireError::Truncated)?;
    let is_canonical = |message: &PeerBody| {
        let reencoded = encode_message(partition, message);
        reencoded.starts_with(&[RARE]) && reencoded.ends_with(body)
    };
    postcard::from_bytes(body).ok().filter(is_canonical).ok_or(WireError::Field("rare message"))
}

/// Records in an encoded append that `bytes` bytes of the frame's payload are its records, which also signals that
/// another append follows.
pub fn set_share(message: &mut [u8; SLOT_BYTES], bytes: u32) {
    message[SHARE_RANGE].copy_from_slice(&bytes.to_le_bytes());
}

/// Encodes the slot that precedes a message and identifies its two replicas. Returns `None` if both are initial
/// replicas.
#[inline]
pub fn encode_replica_pair(partition: PartitionId, replicas: ReplicaPair) -> Option<[u8; SLOT_BYTES]> {
    let ReplicaPair { from, to, directory } = replicas;
    let words = [from.index.0, to.index.0, to.generation.0, directory.0, 0];
    (replicas != ReplicaPair::default())
        .then(|| encode(partition, (REPLICA_PAIR, false, from.generation, words)))
}

/// Lays out a slot as eight words. Word 0 holds the type code, the flag and, in its upper half, the share. Word 1 is
/// the partition, word 2 the generation, and words 3 to 7 depend on the type.
#[inline]
fn encode(partition: PartitionId, (code, flag, generation, words): MessageFields) -> [u8; SLOT_BYTES] {
    let mut slot = [0u8; SLOT_BYTES];
    let mut put = |offset: usize, bytes: &[u8]| slot[offset..offset + bytes.len()].copy_from_slice(bytes);
    put(0, &[code, u8::from(flag)]);
    put(8, &partition.0.to_le_bytes());
    put(16, &generation.0.to_le_bytes());
    for (i, word) in words.iter().enumerate() {
        put(24 + 8 * i, &word.to_le_bytes());
    }
    slot
}

pub(super) const fn health_code(health: DiskHealth) -> u64 {
    match health {
        DiskHealth::Steady => 0,
        DiskHealth::Deprioritized => 1,
        DiskHealth::Stalled => 2,
        DiskHealth::Yielding => 3,
    }
}

pub(super) fn decode_health(code: u64) -> Result<DiskHealth, WireError> {
    match code {
        0 => Ok(DiskHealth::Steady),
        1 => Ok(DiskHealth::Deprioritized),
        2 => Ok(DiskHealth::Stalled),
        3 => Ok(DiskHealth::Yielding),
        _ => Err(WireError::Field("disk health")),
    }
}

/// A message together with its partition and its sending and receiving replicas.
pub type AddressedMessage = (PartitionId, ReplicaPair, PeerBody);

/// Removes the first message from `slots`, and returns it with its share of the payload.
#[inline]
fn take_addressed(slots: &mut &[u8]) -> Result<(AddressedMessage, usize), WireError> {
    let mut slot = take_slot(slots)?;
    let partition = word(slot, 1);
    let mut replicas = ReplicaPair::default();
    if slot.starts_with(&[REPLICA_PAIR]) {
        replicas = decode_replica_pair(slot)?;
        slot = take_slot(slots)?;
        if word(slot, 1) != partition {
            return Err(WireError::Field("partition of the message after a replica pair"));
        }
    }
    let partition = PartitionId(partition);
    let share = usize::try_from(word(slot, 0) >> 32).unwrap_or(usize::MAX);
    Ok(((partition, replicas, decode_message(partition, slot)?), share))
}

#[inline]
fn take_slot<'a>(slots: &mut &'a [u8]) -> Result<&'a [u8; SLOT_BYTES], WireError> {
    let Some((slot, rest)) = slots.split_first_chunk() else { return Err(WireError::Truncated) };
    *slots = rest;
    Ok(slot)
}

/// Reads one of the eight 64-bit words of a slot.
#[inline]
fn word(slot: &[u8; SLOT_BYTES], index: usize) -> u64 {
    slot.as_chunks().0.get(index).copied().map_or(0, u64::from_le_bytes)
}

/// Like [`take_addressed`], for a frame whose payload is not shared between messages.
#[inline]
fn take_unshared(slots: &mut &[u8]) -> Result<AddressedMessage, WireError> {
    match take_addressed(slots)? {
        (addressed, 0) => Ok(addressed),
        _ => Err(WireError::Field("payload length of a message")),
    }
}

#[inline]
fn decode_replica_pair(slot: &[u8; SLOT_BYTES]) -> Result<ReplicaPair, WireError> {
    let position =
        |index, generation| Position::new(Index(word(slot, index)), Generation(word(slot, generation)));
    let replicas =
        ReplicaPair { from: position(3, 2), to: position(4, 5), directory: Incarnation(word(slot, 6)) };
    // A data directory is specified only for a replica that a log entry has added, and the slot is omitted if both are
    // initial replicas.
    let is_invalid =
        replicas.to == Position::ZERO && (replicas.directory.0 != 0 || replicas.from == Position::ZERO);
    if word(slot, 0) != u64::from(REPLICA_PAIR) || word(slot, 7) != 0 || is_invalid {
        return Err(WireError::Field("replicas of a message"));
    }
    Ok(replicas)
}

#[inline]
fn decode_message(partition: PartitionId, slot: &[u8; SLOT_BYTES]) -> Result<PeerBody, WireError> {
    let (code, flag) = match *slot {
        [code, 0, 0, 0, ..] => (code, false),
        [code @ (APPEND | APPEND_REJECTED), 1, 0, 0, ..] => (code, true),
        _ => return Err(WireError::Field("flags of a message")),
    };
    let generation = Generation(word(slot, 2));
    let words @ [a, b, c, d, e] = std::array::from_fn(|i| word(slot, 3 + i));
    let (message, unused_bits) = match code {
        RARE => (decode_rare(partition, slot)?, 0),
        FETCH_SNAPSHOT => {
            let covered = Position::new(Index(a), generation);
            let committed = Position::new(Index(d), Generation(e));
            (
                PeerBody::Snapshot(SnapshotMessage::Fetch {
                    covered,
                    offset: b,
                    min_index: Index(c),
                    committed,
                }),
                0,
            )
        }
        _ => {
            let (message, unused_bits) = raft_message((code, flag, generation, words))?;
            (PeerBody::Raft(message), unused_bits)
        }
    };
    if unused_bits != 0 {
        return Err(WireError::Field("unused words of a message"));
    }
    Ok(message)
}

/// Decodes a Raft message with a fixed layout. Also returns the bitwise OR of the words that it does not use.
#[inline]
fn raft_message((code, flag, generation, words): MessageFields) -> Result<(Message, u64), WireError> {
    let [a, b, c, d, e] = words;
    Ok(match code {
        APPEND => {
            let prev = Position::new(Index(a), Generation(b));
            let append =
                Append { generation, prev, count: c, high_water: Index(d), round: e, frees_space: flag };
            (Message::Immediate(ImmediateMessage::Append(append)), 0)
        }
        HEARTBEAT => (
            Message::Immediate(ImmediateMessage::Heartbeat { generation, high_water: Index(a), round: b }),
            c | d | e,
        ),
        APPEND_REPLY => {
            let reply = AssertingMessage::AppendReply { generation, matched: Index(a), round: b };
            (Message::Asserting(reply), c | d | e)
        }
        APPEND_REJECTED => {
            let hint = Position::new(Index(b), Generation(c));
            let rejected = AssertingMessage::AppendRejected {
                generation,
                prev: Index(a),
                hint,
                round: d,
                corrupt: flag,
            };
            (Message::Asserting(rejected), e)
        }
        HEARTBEAT_REPLY => {
            let disk = DiskState { oldest_write_age_ms: d, health: decode_health(e)? };
            let matched = Index(b);
            let wall = WallMs(c);
            (
                Message::Asserting(AssertingMessage::HeartbeatReply {
                    generation,
                    round: a,
                    matched,
                    wall,
                    disk,
                }),
                0,
            )
        }
        READ_INDEX => (
            Message::Immediate(ImmediateMessage::ReadIndex { run_id: a, number: b }),
            generation.0 | c | d | e,
        ),
        READ_INDEX_REPLY => {
            let reply =
                ImmediateMessage::ReadIndexReply { generation, run_id: a, number: b, index: Index(c) };
            (Message::Immediate(reply), d | e)
        }
        _ => return Err(WireError::Field("type of a message")),
    })
}

/// Decodes the messages of a *Messages* frame.
///
/// # Errors
/// The iterator ends with an error at the first invalid message.
#[inline]
pub fn decode_messages(meta: &[u8]) -> impl Iterator<Item = Result<AddressedMessage, WireError>> + use<'_> {
    until_invalid(meta, take_unshared)
}

/// Decodes the message of a *Fetched* frame, which carries a payload other than appended records: entries for a repair,
/// a chunk of a snapshot, or a command for the consistent core.
///
/// # Errors
/// If the metadata is not exactly one message of a type that this frame may carry.
pub fn decode_fetched(mut meta: &[u8]) -> Result<AddressedMessage, WireError> {
    match take_unshared(&mut meta)? {
        _ if !meta.is_empty() => Err(WireError::Truncated),
        addressed
        @ (_, _, PeerBody::Repair(RepairMessage::Fetched { .. } | RepairMessage::SnapshotPoint)) => {
            Ok(addressed)
        }
        addressed @ (_, _, PeerBody::Snapshot(SnapshotMessage::Chunk { .. }) | PeerBody::Command) => {
            Ok(addressed)
        }
        _ => Err(WireError::Field("type of a fetched message")),
    }
}

/// Decodes the messages of an *Append* frame, each with its records from `payload`.
///
/// # Errors
/// The iterator ends with an error at the first message that is neither an append nor a snapshot point, or whose share
/// does not fit the payload.
#[inline]
pub fn decode_appends(
    meta: &[u8],
    mut payload: Bytes,
) -> impl Iterator<Item = Result<(AddressedMessage, Bytes), WireError>> + use<'_> {
    // A frame without any message must fail as truncated, so substitute a single byte, which is too short for a slot.
    until_invalid(if meta.is_empty() { &[0] } else { meta }, move |slots| {
        let (addressed, share) = take_addressed(slots)?;
        if !matches!(
            addressed.2,
            PeerBody::Raft(Message::Immediate(
                ImmediateMessage::Append(_) | ImmediateMessage::SnapshotPoint { .. }
            ))
        ) {
            return Err(WireError::Field("type of an append's message"));
        }
        match slots.is_empty() {
            true if share == 0 => Ok((addressed, std::mem::take(&mut payload))),
            false if (1..payload.len()).contains(&share) => Ok((addressed, payload.split_to(share))),
            _ => Err(WireError::Field("payload length of a message")),
        }
    })
}

/// Calls `take` repeatedly until it has consumed `slots` or fails.
#[inline]
fn until_invalid<T>(
    mut slots: &[u8],
    mut take: impl FnMut(&mut &[u8]) -> Result<T, WireError>,
) -> impl Iterator<Item = Result<T, WireError>> {
    std::iter::from_fn(move || (!slots.is_empty()).then(|| take(&mut slots).inspect_err(|_| slots = &[])))
}
