//! Encoding and decoding of request frames (`docs/internals/formats/wire.md`).
//!
//! A frame consists of a header with five 64-bit fields, optional metadata, and an optional payload. In a request, the
//! first field is the request ID and the second is the partition. The meaning of the other three (`field2` to `field4`)
//! depends on the kind of frame.

use super::header::{CONDITIONS_BYTES, STATUS_PARTITIONS_MAX, WAIT_POLICY_BYTES};
use super::reader::Reader;
use super::{FrameHeader, FrameKind, WireError, padded, put_frame_head};
use crate::{
    Admin, Batch, COALESCED_APPENDS_MAX, Conditions, ConsistencyLevel, Export, Operation, Read, ReadToken,
    Request, Start, Until, WaitPolicy, Write,
};
use bytes::Bytes;
use core::time::Duration;
use tidelog_types::{
    BatchHead, Fence, Generation, Index, Offset, OffsetAndEpoch, PartitionId, Position, PrincipalId,
    RecoveryEpoch, ReplicatedMs, ResourceId, Sequence, SessionId, SessionKey, SessionRef, SessionTerms,
    envelope,
};

/// The version in the envelope (a checksum, a version and a length) around an encoded admin request.
const ADMIN_VERSION: u32 = 1;
/// The wire value for a read without an end offset.
const NO_END: u64 = u64::MAX;
/// The highest record count that a frame can encode. A node rejects a batch with this many records as too large.
const COUNT_MAX: u32 = (1 << 24) - 1;

/// A request, together with the ID that the client chose for it.
#[derive(Clone, Debug)]
pub struct DecodedRequest {
    /// The ID that the client chose for the request. The response echoes it.
    pub request_id: u64,
    /// The request.
    pub request: Request,
}

/// Returns the kind and the header fields of the frame that carries `request`. An append's payload follows the header.
pub fn request_head(request_id: u64, request: &Request) -> (FrameKind, [u64; 5]) {
    match request {
        Request::Write(Write::Append {
            partition,
            session,
            conditions,
            batch,
            payload_crc,
            principal: _,
        }) => {
            let (session, sequence) = session.map_or((0, 0), |s| (s.session.0, s.sequence.0));
            let BatchHead { format, count } = batch.head();
            let payload_checksum = if batch.is_checksum_missing {
                tidelog_types::checksum(batch.payload())
            } else {
                *payload_crc
            };
            let batch_field =
                u64::from(payload_checksum) | u64::from(count.min(COUNT_MAX)) << 32 | u64::from(format) << 56;
            let kind = if conditions.is_some() { FrameKind::AppendIf } else { FrameKind::AppendRequest };
            let kind = request.as_coalesced().map_or(kind, |_| FrameKind::AppendCoalesced);
            (kind, [request_id, partition.0, session, sequence, batch_field])
        }
        Request::Write(Write::OpenSession { partition, key, terms }) => {
            // The truncating casts are intended: they split the 128-bit key into two fields.
            let low = key.0 as u64;
            let high = (key.0 >> 64) as u64;
            (FrameKind::OpenSession, [request_id, partition.0, low, high, terms.to_word()])
        }
        Request::Write(Write::Command { command }) => {
            (FrameKind::Command, [request_id, 0, 0, 0, u64::from(tidelog_types::checksum(command))])
        }
        Request::Read(Read::Records { partition, from, to, bytes_max, consistency, wait_policy, .. }) => {
            let (start_code, from) = match from {
                Start::At(OffsetAndEpoch { offset, recovery_epoch: None }) => (0, offset.0),
                Start::At(OffsetAndEpoch { offset, recovery_epoch: Some(_) }) => (1, offset.0),
                Start::First => (2, 0),
                Start::Time(time) => (3, time.0),
                Start::End => (4, 0),
                // The receiver rejects this code.
                Start::RecordTime { .. } => (5, 0),
            };
            let codes =
                consistency_code(*consistency) | until_code(wait_policy.until) << 8 | start_code << 16;
            let to = to.map_or(NO_END, Offset::get);
            (FrameKind::Read, [request_id, partition.0, from, to, u64::from(*bytes_max) | codes << 32])
        }
        Request::Write(Write::Operate { partition, operation, .. }) => {
            let crc = tidelog_types::checksum(&encode_operation(operation));
            (FrameKind::Operate, [request_id, partition.0, 0, 0, u64::from(crc)])
        }
        Request::Read(Read::Status { first, partitions_max }) => {
            (FrameKind::Status, [request_id, first.0, u64::from(*partitions_max), 0, 0])
        }
        Request::Write(Write::Import { partition, .. }) => {
            (FrameKind::Import, [request_id, partition.0, 0, 0, 0])
        }
        Request::Read(Read::Export { partition, end, part }) => {
            // A chunk field of 0 selects a part other than a snapshot, so snapshot chunks are numbered from 1 on the
            // wire.
            let (part_field, chunk_field) = match *part {
                Export::Tokens => (0, 0),
                Export::Applied => (1, 0),
                Export::State { snapshot_id, chunk } => (snapshot_id, chunk.saturating_add(1)),
            };
            (
                FrameKind::Export,
                [request_id, partition.0, end.map_or(NO_END, Offset::get), part_field, chunk_field],
            )
        }
        Request::Admin(_) => (FrameKind::Admin, [request_id, 0, 0, 0, 0]),
        Request::Read(Read::Routes { around }) => (FrameKind::Routes, [request_id, around.0, 0, 0, 0]),
        Request::Read(Read::Query { partition, consistency, query, wait_policy }) => {
            let crc = tidelog_types::checksum(query);
            let codes = consistency_code(*consistency) | until_code(wait_policy.until) << 8;
            (FrameKind::Query, [request_id, partition.0, codes, 0, u64::from(crc)])
        }
    }
}

/// Returns the payload of the frame that carries `request`.
pub fn request_payload(request: &Request) -> Bytes {
    match request {
        Request::Write(Write::Append { batch, .. }) => batch.payload().clone(),
        Request::Write(Write::Operate { operation, .. }) => encode_operation(operation).into(),
        Request::Write(Write::Command { command: bytes } | Write::Import { entries: bytes, .. }) => {
            bytes.clone()
        }
        Request::Read(Read::Query { consistency, wait_policy, query, .. }) => {
            [&encode_wait_policy(*consistency, *wait_policy, None)[..], query].concat().into()
        }
        Request::Read(Read::Records { from, consistency, wait_policy, .. }) => {
            let recovery_epoch = if let Start::At(position) = from { position.recovery_epoch } else { None };
            encode_wait_policy(*consistency, *wait_policy, recovery_epoch).into()
        }
        Request::Admin(admin) => envelope::encode(ADMIN_VERSION, admin).into(),
        _ => Bytes::new(),
    }
}

fn encode_operation(operation: &Operation) -> Vec<u8> {
    postcard::to_vec(operation).expect("an operation holds only numbers and strings, so it always serializes")
}

/// The inverse of `encode_operation`. Returns `None` if the bytes are not exactly one encoded operation.
fn decode_operation(bytes: &[u8]) -> Option<Operation> {
    let (operation, tail) = postcard::take_from_bytes(bytes).ok()?;
    tail.is_empty().then_some(operation)
}

/// Returns the metadata of the frame that carries `request`, if it has any.
pub fn request_meta(request: &Request) -> Option<[u8; CONDITIONS_BYTES]> {
    match request {
        Request::Write(Write::Append { conditions, .. }) => conditions.as_ref().map(encode_conditions),
        _ => None,
    }
}

/// Encodes the conditions as six words: three for the expected end of the log, and three for the two halves of the
/// fence's resource ID and its token.
fn encode_conditions(conditions: &Conditions) -> [u8; CONDITIONS_BYTES] {
    // The first word is 0 if no end is expected, 1 for an offset alone, and 2 for an offset with a recovery epoch.
    let expected = conditions.expected.map_or([0; 3], |end| match end.recovery_epoch {
        None => [1, end.offset.0, 0],
        Some(recovery_epoch) => [2, end.offset.0, recovery_epoch.0],
    });
    let fence = conditions.fence.map_or([0; 3], |fence| {
        let [low, high] = fence.resource.halves();
        [low, high, fence.token]
    });
    let mut out = [0; CONDITIONS_BYTES];
    for (slot, word) in out.as_chunks_mut::<8>().0.iter_mut().zip(expected.into_iter().chain(fence)) {
        *slot = word.to_le_bytes();
    }
    out
}

/// The inverse of `encode_conditions`. At least one of the two conditions must be set.
fn decode_conditions(bytes: &[u8]) -> Result<Conditions, WireError> {
    const INVALID: WireError = WireError::Field("conditions of an append");
    let (&[expected_kind, offset, recovery_epoch, low, high, token], []) = bytes.as_chunks::<8>() else {
        return Err(INVALID);
    };
    let [expected_kind, offset, recovery_epoch, low, high, token] =
        [expected_kind, offset, recovery_epoch, low, high, token].map(u64::from_le_bytes);
    let expected = match (expected_kind, offset, recovery_epoch) {
        (0, 0, 0) => None,
        (1, offset, 0) => Some(Offset(offset).into()),
        (2, offset, recovery_epoch) => {
            Some(OffsetAndEpoch::new(Offset(offset), RecoveryEpoch(recovery_epoch)))
        }
        _ => return Err(INVALID),
    };
    let fence = match (ResourceId::from_halves([low, high]), token) {
        (None, 0) => None,
        (Some(resource), 1..) => Some(Fence { resource, token }),
        _ => return Err(INVALID),
    };
    if expected.is_none() && fence.is_none() { Err(INVALID) } else { Ok(Conditions { expected, fence }) }
}

/// Whether the request is a read of records that a replica may keep waiting, or may serve without being the leader.
pub fn is_waitable_read(request: &Request) -> bool {
    match request {
        Request::Read(Read::Records { consistency, wait_policy, .. }) => {
            *wait_policy != WaitPolicy::default()
                || matches!(consistency, ConsistencyLevel::Stale(_) | ConsistencyLevel::Session(_))
        }
        _ => false,
    }
}

/// Returns the wire code of a consistency level.
const fn consistency_code(level: ConsistencyLevel) -> u64 {
    match level {
        ConsistencyLevel::Linearizable => 0,
        ConsistencyLevel::Local => 1,
        ConsistencyLevel::Stale(_) => 2,
        ConsistencyLevel::Session(_) => 3,
        ConsistencyLevel::Lease => 4,
    }
}

/// Returns the header's code for the event that a read waits for.
const fn until_code(until: Until) -> u64 {
    match until {
        Until::Fresh => 0,
        Until::FirstRecord => 1,
        Until::Applied => 2,
        Until::NonEmptyResult => 3,
    }
}

/// Returns the number of requests that a client's frame counts as. Each append in a coalesced request counts as one.
#[inline]
pub fn request_count(header: &FrameHeader) -> usize {
    if header.kind == FrameKind::AppendCoalesced {
        // The record count is in bits 32 to 55 of the last field.
        ((header.fields[4] >> 32) as u32 & COUNT_MAX) as usize
    } else {
        1
    }
}

/// Encodes the parameters of a read or query that do not fit in the frame header: the longest wait, the arguments of
/// the consistency level, and the recovery epoch of the start offset. A checksum follows them.
fn encode_wait_policy(
    consistency: ConsistencyLevel,
    wait_policy: WaitPolicy,
    recovery_epoch: Option<RecoveryEpoch>,
) -> Vec<u8> {
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let staleness = if let ConsistencyLevel::Stale(staleness) = consistency { micros(staleness) } else { 0 };
    let token = if let ConsistencyLevel::Session(token) = consistency { Some(token) } else { None };
    let [cluster, partition, generation, index] = token.map_or([0; 4], |token| {
        let Position { index, generation } = token.position;
        [u64::from(token.cluster), token.partition.0, generation.0, index.0]
    });
    let words = [
        micros(wait_policy.time),
        staleness,
        cluster,
        partition,
        generation,
        index,
        recovery_epoch.map_or(0, RecoveryEpoch::get),
    ];
    let mut bytes = words.map(u64::to_le_bytes).as_flattened().to_vec();
    let crc = u64::from(tidelog_types::checksum(&bytes));
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes
}

/// The inverse of `encode_wait_policy`. `codes` comes from the frame header, and holds the `consistency_code` in its
/// low byte and the `until_code` above it.
fn decode_wait_policy(
    codes: u64,
    payload: &[u8],
) -> Result<(ConsistencyLevel, WaitPolicy, RecoveryEpoch), WireError> {
    let mut reader = Reader::new(payload);
    let consistency = codes & 0xff;
    let until = codes >> 8;
    let [time, staleness] = [reader.u64()?, reader.u64()?];
    let [cluster, partition, generation, index] =
        [reader.u64()?, reader.u64()?, reader.u64()?, reader.u64()?];
    let recovery_epoch = RecoveryEpoch(reader.u64()?);
    let crc = payload.get(..WAIT_POLICY_BYTES - 8).map(tidelog_types::checksum).map(u64::from);
    if Some(reader.u64()?) != crc || !reader.is_empty() {
        return Err(WireError::Field("checksum of a read"));
    }
    let until = match until {
        0 => Until::Fresh,
        1 => Until::FirstRecord,
        2 => Until::Applied,
        3 => Until::NonEmptyResult,
        _ => return Err(WireError::Field("wait condition of a read")),
    };
    let token = [cluster, partition, generation, index];
    let consistency = match consistency {
        0 if staleness == 0 && token == [0; 4] => ConsistencyLevel::Linearizable,
        1 if staleness == 0 && token == [0; 4] => ConsistencyLevel::Local,
        4 if staleness == 0 && token == [0; 4] => ConsistencyLevel::Lease,
        2 if token == [0; 4] => ConsistencyLevel::Stale(Duration::from_micros(staleness)),
        3 if staleness == 0 => {
            let cluster = u32::try_from(cluster).map_err(|_| WireError::Field("cluster of a read token"))?;
            let position = Position::new(Index(index), Generation(generation));
            ConsistencyLevel::Session(ReadToken::new(cluster, PartitionId(partition), position))
        }
        _ => return Err(WireError::Field("consistency level of a read")),
    };
    Ok((consistency, WaitPolicy { time: Duration::from_micros(time), until }, recovery_epoch))
}

/// Decodes a request from its frame. The payload is not verified against its checksum.
///
/// # Errors
/// If the frame is not a valid request.
#[inline]
pub fn decode_request(
    header: &FrameHeader,
    meta: &[u8],
    payload: Bytes,
) -> Result<DecodedRequest, WireError> {
    if !matches!(header.kind, FrameKind::AppendRequest | FrameKind::AppendIf | FrameKind::AppendCoalesced) {
        return decode_non_append(header, payload);
    }
    let [request_id, partition, session_id, sequence, batch_field] = header.fields;
    let partition = PartitionId(partition);
    let session = match (session_id, sequence) {
        (0, 0) => None,
        (1.., 1..) => Some(SessionRef { session: SessionId(session_id), sequence: Sequence(sequence) }),
        _ => return Err(WireError::Field("session or sequence")),
    };
    let conditions = (header.kind == FrameKind::AppendIf).then(|| decode_conditions(meta)).transpose()?;
    // The truncating casts are intended: `batch_field` packs the format (bits 56 to 63), the record count (bits 32 to
    // 55) and the payload's checksum (bits 0 to 31).
    let head = BatchHead { format: (batch_field >> 56) as u8, count: (batch_field >> 32) as u32 & COUNT_MAX };
    let mut batch = Batch::from_parts(head, payload);
    if header.kind == FrameKind::AppendCoalesced {
        // A coalesced request has no session, and holds a bounded number of length-prefixed records.
        if session.is_some()
            || head.format != BatchHead::FRAMED
            || !(1..=COALESCED_APPENDS_MAX).contains(&batch.len())
        {
            return Err(WireError::Field("fields of coalesced appends"));
        }
        batch = batch.into_coalesced();
    }
    let request = Request::Write(Write::Append {
        partition,
        session,
        conditions,
        batch,
        payload_crc: batch_field as u32,
        principal: PrincipalId::NONE,
    });
    Ok(DecodedRequest { request_id, request })
}

/// Decodes any request other than an append.
fn decode_non_append(header: &FrameHeader, payload: Bytes) -> Result<DecodedRequest, WireError> {
    let [request_id, partition, field2, field3, field4] = header.fields;
    let partition = PartitionId(partition);
    let request = match header.kind {
        FrameKind::OpenSession => {
            // Only the Kafka gateway may open the session of a Kafka producer, so that kind of key is invalid in a
            // frame.
            let terms = SessionTerms::from_word(field4)
                .filter(|terms| terms.key != tidelog_types::KeyKind::Producer)
                .ok_or(WireError::Field("session parameters"))?;
            Request::Write(Write::OpenSession {
                partition,
                key: SessionKey(u128::from(field3) << 64 | u128::from(field2)),
                terms,
            })
        }
        FrameKind::Command if [partition.0, field2, field3] == [0; 3] => {
            if u64::from(tidelog_types::checksum(&payload)) != field4 {
                return Err(WireError::Field("checksum of a command"));
            }
            Request::Write(Write::Command { command: payload })
        }
        FrameKind::Read => Request::Read(decode_read(header, &payload)?),
        // `field4` is the checksum of the payload.
        FrameKind::Operate if [field2, field3] == [0; 2] => match decode_operation(&payload) {
            Some(operation) if u64::from(tidelog_types::checksum(&payload)) == field4 => {
                Request::operate(partition, operation)
            }
            _ => return Err(WireError::Field("operation")),
        },
        FrameKind::Status if [field3, field4] == [0; 2] => {
            // `field2` is the number of partitions requested, where 0 means as many as possible.
            let max = u64::from(STATUS_PARTITIONS_MAX);
            let requested = if field2 == 0 { max } else { field2.min(max) };
            let partitions_max = u32::try_from(requested)
                .map_err(|_| WireError::Field("partition count of a status request"))?;
            Request::Read(Read::Status { first: partition, partitions_max })
        }
        FrameKind::Import if [field2, field3, field4] == [0; 3] => {
            Request::Write(Write::Import { partition, entries: payload })
        }
        // `field2` is the end offset. If `field4` is 0, `field3` selects the part to export. Otherwise `field3` is the
        // snapshot ID, and `field4` is the chunk number plus 1.
        FrameKind::Export if field4 > 0 || field3 <= 1 => {
            let non_snapshot_part = if field3 == 0 { Export::Tokens } else { Export::Applied };
            let part = field4
                .checked_sub(1)
                .map_or(non_snapshot_part, |chunk| Export::State { snapshot_id: field3, chunk });
            Request::Read(Read::Export { partition, end: (field2 != NO_END).then_some(Offset(field2)), part })
        }
        FrameKind::Routes if [field2, field3, field4] == [0; 3] => {
            Request::Read(Read::Routes { around: partition })
        }
        FrameKind::Query if field3 == 0 => Request::Read(decode_query(header, &payload)?),
        FrameKind::Admin if [partition.0, field2, field3, field4] == [0; 4] => {
            match envelope::decode::<Admin>(ADMIN_VERSION, &payload)? {
                (admin, []) if admin.is_valid() => Request::Admin(admin),
                _ => return Err(WireError::Field("admin request")),
            }
        }
        // The guards above did not match, so a field that must be 0 for this kind is set.
        FrameKind::Operate
        | FrameKind::Command
        | FrameKind::Status
        | FrameKind::Admin
        | FrameKind::Export
        | FrameKind::Import
        | FrameKind::Routes
        | FrameKind::Query => {
            return Err(WireError::Field("unused fields of a request"));
        }
        other => return Err(WireError::Unexpected(other)),
    };
    Ok(DecodedRequest { request_id, request })
}

/// Decodes a *Read* frame.
fn decode_read(header: &FrameHeader, payload: &[u8]) -> Result<Read, WireError> {
    // `start` is an offset or a time. `packed` holds `bytes_max` (bits 0 to 31), the codes of the consistency level and
    // the wait (bits 32 to 47), and the kind of start (from bit 48).
    let [_, partition, start, end, packed] = header.fields;
    let (consistency, wait_policy, recovery_epoch) = decode_wait_policy(packed >> 32 & 0xffff, payload)?;
    let from = match (packed >> 48, start, recovery_epoch.0) {
        (0, _, 0) => Offset(start).into(),
        (1, _, _) => OffsetAndEpoch::new(Offset(start), recovery_epoch).into(),
        (2, 0, 0) => Start::First,
        (3, _, 0) => Start::Time(ReplicatedMs(start)),
        (4, 0, 0) => Start::End,
        _ => return Err(WireError::Field("start of a read")),
    };
    let to = (end != NO_END).then_some(Offset(end));
    // The truncation is intended: `bytes_max` is the low half of the field.
    let bytes_max = packed as u32;
    Ok(Read::Records {
        partition: PartitionId(partition),
        from,
        to,
        bytes_max,
        is_strict: false,
        consistency,
        wait_policy,
    })
}

/// Decodes a *Query* frame, whose unused field the caller has checked.
fn decode_query(header: &FrameHeader, payload: &Bytes) -> Result<Read, WireError> {
    // `policy_codes` holds the codes of the consistency level and the wait.
    let [_, partition, policy_codes, _, query_checksum] = header.fields;
    let encoded_policy = payload.get(..WAIT_POLICY_BYTES).ok_or(WireError::Field("query"))?;
    let (consistency, wait_policy, recovery_epoch) = decode_wait_policy(policy_codes, encoded_policy)?;
    // Copy the query, because a query that waits for a long time (a watch) must not keep the entire receive buffer
    // alive.
    let query = Bytes::copy_from_slice(&payload.slice(WAIT_POLICY_BYTES..));
    if u64::from(tidelog_types::checksum(&query)) != query_checksum || recovery_epoch.0 != 0 {
        return Err(WireError::Field("query"));
    }
    Ok(Read::Query { partition: PartitionId(partition), consistency, wait_policy, query: query.into() })
}

/// Encodes the complete frame that carries `request`, for applications that send frames themselves.
///
/// # Panics
/// If the payload exceeds the limit.
pub fn encode_request(request_id: u64, request: &Request) -> Vec<u8> {
    let (kind, fields) = request_head(request_id, request);
    let meta = request_meta(request);
    let payload = request_payload(request);
    let mut frame = Vec::new();
    put_frame_head(&mut frame, kind, fields, meta.as_slice().as_flattened(), payload.len());
    frame.extend_from_slice(&payload);
    frame.resize(padded(frame.len()), 0);
    frame
}
