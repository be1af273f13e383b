//! Messages between replicas: 64 bytes each, in *Messages* frames and as metadata of *Append* frames.
//!
//! Appends, heartbeats, read indexes and their answers have fixed layouts. Rare messages are in postcard.
//!
//! An extra 64-byte slot before a message names its two replicas, unless both are initial replicas of the partition.
//!
//! Appends of several partitions can share one frame. Each but the last states its *share*: how many bytes of the
//! payload are its records. The last one has the rest.

use bytes::Bytes;
use tidelog::internal::transport::{PeerBody, ReplicaPair, SnapshotMessage};
use tidelog_consensus::{
    Append, AssertingMessage, DiskHealth, DiskState, FreeMessage, Message, RepairMessage,
};
use tidelog_protocol::frame::WireError;
use tidelog_types::{Generation, Incarnation, Index, PartitionId, Position, WallMs};

/// Length of a message.
pub const SLOT_BYTES: usize = 64;
/// The place of the share in a message.
const SHARE: std::ops::Range<usize> = 4..8;
/// The place of a rare message's body. It has room for four numbers of any size, and eight tags or flags.
const BODY_AT: usize = 16;

const RARE: u8 = 1;
const APPEND: u8 = 3;
const HEARTBEAT: u8 = 4;
const APPEND_REPLY: u8 = 7;
const APPEND_REFUSED: u8 = 8;
const HEARTBEAT_REPLY: u8 = 9;
const ENDS: u8 = 16;
const FETCH_SNAPSHOT: u8 = 21;
const READ_INDEX: u8 = 24;
const READ_INDEX_REPLY: u8 = 25;

/// A message's code, its flag, its generation and its words.
type MessageFields = (u8, bool, Generation, [u64; 5]);

/// Encodes a message into its 64 bytes. The records of an append or a repair travel separately.
#[inline(always)] // the bytes are built where they are queued
pub fn encode_message(partition: PartitionId, message: &PeerBody) -> [u8; SLOT_BYTES] {
    let fields = match message {
        PeerBody::Raft(raft) => match raft {
            Message::Free(FreeMessage::Append(a)) => (
                APPEND,
                a.frees,
                a.generation,
                [a.prev.index.0, a.prev.generation.0, a.count, a.high_water.0, a.round],
            ),
            Message::Free(FreeMessage::Heartbeat { generation, high_water, round }) => {
                (HEARTBEAT, false, *generation, [high_water.0, *round, 0, 0, 0])
            }
            Message::Free(FreeMessage::ReadIndex { run_id, number }) => {
                (READ_INDEX, false, Generation::ZERO, [*run_id, *number, 0, 0, 0])
            }
            Message::Free(FreeMessage::ReadIndexReply { generation, run_id, number, index }) => {
                (READ_INDEX_REPLY, false, *generation, [*run_id, *number, index.0, 0, 0])
            }
            Message::Asserting(AssertingMessage::AppendReply { generation, matched, round }) => {
                (APPEND_REPLY, false, *generation, [matched.0, *round, 0, 0, 0])
            }
            Message::Asserting(AssertingMessage::AppendRefused {
                generation,
                prev,
                hint,
                round,
                damaged,
            }) => {
                (APPEND_REFUSED, *damaged, *generation, [prev.0, hint.index.0, hint.generation.0, *round, 0])
            }
            Message::Asserting(AssertingMessage::HeartbeatReply {
                generation,
                round,
                matched,
                wall,
                disk,
            }) => {
                let words = [*round, matched.0, wall.0, disk.oldest_ms, health_code(disk.health)];
                (HEARTBEAT_REPLY, false, *generation, words)
            }
            _ => rare_fields(message.clone()),
        },
        // It is rare, but its six numbers may not fit in postcard.
        PeerBody::Snapshot(SnapshotMessage::Fetch { covered, at, above, committed }) => {
            let numbers = [covered.index.0, *at, above.0, committed.index.0, committed.generation.0];
            (FETCH_SNAPSHOT, false, covered.generation, numbers)
        }
        _ => rare_fields(message.clone()),
    };
    encode(partition, fields)
}

/// Takes the message by value: a reference would make the sender of every other message keep a copy in memory.
#[cold]
#[inline(never)]
fn rare_fields(message: PeerBody) -> MessageFields {
    let mut body = [[0; 8]; (SLOT_BYTES - BODY_AT) / 8];
    postcard::to_slice(&message, body.as_flattened_mut()).expect("a rare message has at most four numbers");
    let [first, words @ ..] = body.map(u64::from_le_bytes);
    (RARE, false, Generation(first), words)
}

/// Accepts only the bytes that the encoder writes, so that each message has one encoding.
#[cold]
fn decode_rare(partition: PartitionId, slot: &[u8]) -> Result<PeerBody, WireError> {
    let body = slot.get(BODY_AT..).ok_or(WireError::Short)?;
    let is_canonical = |message: &PeerBody| {
        let again = encode_message(partition, message);
        again.starts_with(&[RARE]) && again.ends_with(body)
    };
    postcard::from_bytes(body).ok().filter(is_canonical).ok_or(WireError::Field("rare message"))
}

/// States in an encoded append that `bytes` bytes of the frame's payload are its records, and that another append follows.
pub fn set_share(message: &mut [u8; SLOT_BYTES], bytes: u32) {
    message[SHARE].copy_from_slice(&bytes.to_le_bytes());
}

/// Encodes the slot that precedes a message and names its two replicas. Returns `None` if both are initial replicas.
#[inline(always)]
pub fn encode_ends(partition: PartitionId, ends: ReplicaPair) -> Option<[u8; SLOT_BYTES]> {
    let ReplicaPair { from, to, directory } = ends;
    let words = [from.index.0, to.index.0, to.generation.0, directory.0, 0];
    (ends != ReplicaPair::default()).then(|| encode(partition, (ENDS, false, from.generation, words)))
}

#[inline(always)]
fn encode(partition: PartitionId, (code, granted, generation, words): MessageFields) -> [u8; SLOT_BYTES] {
    let mut slot = [0u8; SLOT_BYTES];
    let mut put = |at: usize, bytes: &[u8]| slot[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, &[code, u8::from(granted)]);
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
        DiskHealth::Behind => 1,
        DiskHealth::Stalled => 2,
    }
}

pub(super) fn health_of(code: u64) -> Result<DiskHealth, WireError> {
    match code {
        0 => Ok(DiskHealth::Steady),
        1 => Ok(DiskHealth::Behind),
        2 => Ok(DiskHealth::Stalled),
        _ => Err(WireError::Field("health of a disk")),
    }
}

/// A message of a partition, and its two replicas.
pub type AddressedMessage = (PartitionId, ReplicaPair, PeerBody);

/// Takes the first message off `slots`, and returns it with its share.
#[inline(always)] // the message is built where it is queued
fn take_addressed(slots: &mut &[u8]) -> Result<(AddressedMessage, usize), WireError> {
    let mut slot = take_slot(slots)?;
    let (partition, mut ends) = (word(slot, 1), ReplicaPair::default());
    if slot.starts_with(&[ENDS]) {
        ends = decode_ends(slot)?;
        slot = take_slot(slots)?;
        if word(slot, 1) != partition {
            return Err(WireError::Field("message behind its replicas"));
        }
    }
    let (partition, share) =
        (PartitionId(partition), usize::try_from(word(slot, 0) >> 32).unwrap_or(usize::MAX));
    Ok(((partition, ends, decode_message(partition, slot)?), share))
}

#[inline]
fn take_slot<'a>(slots: &mut &'a [u8]) -> Result<&'a [u8; SLOT_BYTES], WireError> {
    let Some((slot, rest)) = slots.split_first_chunk() else { return Err(WireError::Short) };
    *slots = rest;
    Ok(slot)
}

/// One of the eight numbers of a slot.
#[inline]
fn word(slot: &[u8; SLOT_BYTES], at: usize) -> u64 {
    slot.as_chunks().0.get(at).copied().map_or(0, u64::from_le_bytes)
}

/// Like [`take_addressed`], in a frame whose payload is not shared.
#[inline(always)]
fn take_unshared(slots: &mut &[u8]) -> Result<AddressedMessage, WireError> {
    match take_addressed(slots)? {
        (told, 0) => Ok(told),
        _ => Err(WireError::Field("share of a message")),
    }
}

#[inline(always)]
fn decode_ends(slot: &[u8; SLOT_BYTES]) -> Result<ReplicaPair, WireError> {
    let position =
        |index, generation| Position::new(Index(word(slot, index)), Generation(word(slot, generation)));
    let ends =
        ReplicaPair { from: position(3, 2), to: position(4, 5), directory: Incarnation(word(slot, 6)) };
    // A directory is named only for a replica that an entry has added.
    let is_misnamed = ends.to == Position::ZERO && (ends.directory.0 != 0 || ends.from == Position::ZERO);
    if word(slot, 0) != u64::from(ENDS) || word(slot, 7) != 0 || is_misnamed {
        return Err(WireError::Field("replicas of a message"));
    }
    Ok(ends)
}

#[inline(always)]
fn decode_message(partition: PartitionId, slot: &[u8; SLOT_BYTES]) -> Result<PeerBody, WireError> {
    let (code, granted) = match *slot {
        [code, 0, 0, 0, ..] => (code, false),
        [code @ (APPEND | APPEND_REFUSED), 1, 0, 0, ..] => (code, true),
        _ => return Err(WireError::Field("flags of a message")),
    };
    let generation = Generation(word(slot, 2));
    let words @ [a, b, c, d, e] = std::array::from_fn(|at| word(slot, 3 + at));
    let (message, unused) = match code {
        RARE => (decode_rare(partition, slot)?, 0),
        FETCH_SNAPSHOT => {
            let covered = Position::new(Index(a), generation);
            let committed = Position::new(Index(d), Generation(e));
            (PeerBody::Snapshot(SnapshotMessage::Fetch { covered, at: b, above: Index(c), committed }), 0)
        }
        _ => {
            let (message, unused) = raft_message((code, granted, generation, words))?;
            (PeerBody::Raft(message), unused)
        }
    };
    if unused != 0 {
        return Err(WireError::Field("unused words of a message"));
    }
    Ok(message)
}

/// Decodes a Raft message with a fixed layout. Also returns the bitwise OR of the words that it does not use.
#[inline(always)]
fn raft_message((code, granted, generation, words): MessageFields) -> Result<(Message, u64), WireError> {
    let [a, b, c, d, e] = words;
    Ok(match code {
        APPEND => {
            let prev = Position::new(Index(a), Generation(b));
            let append =
                Append { generation, prev, count: c, high_water: Index(d), round: e, frees: granted };
            (Message::Free(FreeMessage::Append(append)), 0)
        }
        HEARTBEAT => {
            (Message::Free(FreeMessage::Heartbeat { generation, high_water: Index(a), round: b }), c | d | e)
        }
        APPEND_REPLY => {
            let reply = AssertingMessage::AppendReply { generation, matched: Index(a), round: b };
            (Message::Asserting(reply), c | d | e)
        }
        APPEND_REFUSED => {
            let hint = Position::new(Index(b), Generation(c));
            let refused = AssertingMessage::AppendRefused {
                generation,
                prev: Index(a),
                hint,
                round: d,
                damaged: granted,
            };
            (Message::Asserting(refused), e)
        }
        HEARTBEAT_REPLY => {
            let disk = DiskState { oldest_ms: d, health: health_of(e)? };
            let (matched, wall) = (Index(b), WallMs(c));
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
        READ_INDEX => {
            (Message::Free(FreeMessage::ReadIndex { run_id: a, number: b }), generation.0 | c | d | e)
        }
        READ_INDEX_REPLY => {
            let reply = FreeMessage::ReadIndexReply { generation, run_id: a, number: b, index: Index(c) };
            (Message::Free(reply), d | e)
        }
        _ => return Err(WireError::Field("type of a message")),
    })
}

/// The messages of a *Messages* frame.
///
/// # Errors
/// At the first one that is not valid.
#[inline]
pub fn decode_messages(meta: &[u8]) -> impl Iterator<Item = Result<AddressedMessage, WireError>> + use<'_> {
    until_invalid(meta, take_unshared)
}

/// The message of a *Fetched* frame.
///
/// # Errors
/// If it is not one such message.
pub fn decode_fetched(mut meta: &[u8]) -> Result<AddressedMessage, WireError> {
    match take_unshared(&mut meta)? {
        _ if !meta.is_empty() => Err(WireError::Short),
        found @ (_, _, PeerBody::Repair(RepairMessage::Fetched { .. } | RepairMessage::Base)) => Ok(found),
        found @ (_, _, PeerBody::Snapshot(SnapshotMessage::Piece { .. }) | PeerBody::Command) => Ok(found),
        _ => Err(WireError::Field("type of a fetched message")),
    }
}

/// The messages of an *Append* frame, each with its records from `payload`.
///
/// # Errors
/// At the first one that is neither an append nor a base, or whose share is not in the payload.
#[inline]
pub fn decode_appends(
    meta: &[u8],
    mut payload: Bytes,
) -> impl Iterator<Item = Result<(AddressedMessage, Bytes), WireError>> + use<'_> {
    // A frame without a message is cut short.
    until_invalid(if meta.is_empty() { &[0] } else { meta }, move |slots| {
        let (told, share) = take_addressed(slots)?;
        if !matches!(told.2, PeerBody::Raft(Message::Free(FreeMessage::Append(_) | FreeMessage::Base { .. })))
        {
            return Err(WireError::Field("type of an append's message"));
        }
        match slots.is_empty() {
            true if share == 0 => Ok((told, std::mem::take(&mut payload))),
            false if (1..payload.len()).contains(&share) => Ok((told, payload.split_to(share))),
            _ => Err(WireError::Field("share of a message")),
        }
    })
}

/// Calls `take` until it has used up `slots`, or fails.
#[inline]
fn until_invalid<T>(
    mut slots: &[u8],
    mut take: impl FnMut(&mut &[u8]) -> Result<T, WireError>,
) -> impl Iterator<Item = Result<T, WireError>> {
    std::iter::from_fn(move || (!slots.is_empty()).then(|| take(&mut slots).inspect_err(|_| slots = &[])))
}
