//! Frames of requests.

use super::header::{CONDITIONS_BYTES, STATUS_PARTITIONS_MAX, WAIT_POLICY_BYTES};
use super::reader::Reader;
use super::{FrameHeader, FrameKind, WireError, padded, put_frame_head};
use crate::{
    Admin, Batch, Conditions, Export, Level, Operation, RUN_APPENDS_MAX, Read, ReadToken, Request, Start,
    Until, WaitPolicy, Write,
};
use bytes::Bytes;
use core::time::Duration;
use tidelog_types::{
    At, Authority, BatchHead, Era, Fence, Generation, Index, Offset, PartitionId, Position, PrincipalId,
    ReplicatedMs, ResourceId, Sequence, SessionId, SessionKey, SessionRef, SessionTerms, envelope,
};

/// The version of the envelope of an order.
const ADMIN_VERSION: u32 = 1;
/// The end of a read that has none.
const NO_END: u64 = u64::MAX;
/// The highest count of records that a frame can name. A node refuses such a batch as too large.
const COUNT_MAX: u32 = (1 << 24) - 1;

/// A request and the client's number for it.
#[derive(Clone, Debug)]
pub struct ClientCall {
    /// The client's number. The answer repeats it.
    pub number: u64,
    /// The request.
    pub request: Request,
}

/// Kind and fields of the frame that carries `request`. An append's payload follows the header.
pub fn request_head(number: u64, request: &Request) -> (FrameKind, [u64; 5]) {
    match request {
        Request::Write(Write::Append { partition, session, conditions, batch, payload_crc, by: _ }) => {
            let (session, sequence) = session.map_or((0, 0), |s| (s.session.0, s.sequence.0));
            let BatchHead { format, count } = batch.head();
            let crc =
                if batch.lacks_checksum { tidelog_types::checksum(batch.payload()) } else { *payload_crc };
            let batch = u64::from(crc) | u64::from(count.min(COUNT_MAX)) << 32 | u64::from(format) << 56;
            let kind = if conditions.is_some() { FrameKind::AppendIf } else { FrameKind::AppendRequest };
            let kind = request.as_run().map_or(kind, |_| FrameKind::AppendRun);
            (kind, [number, partition.0, session, sequence, batch])
        }
        Request::Write(Write::OpenSession { partition, key, terms }) => {
            // The truncation is intended: these are the two halves.
            let (low, high) = (key.0 as u64, (key.0 >> 64) as u64);
            (FrameKind::OpenSession, [number, partition.0, low, high, terms.to_number()])
        }
        Request::Write(Write::Command { command }) => {
            (FrameKind::Command, [number, 0, 0, 0, u64::from(tidelog_types::checksum(command))])
        }
        Request::Read(Read::Records { partition, from, to, bytes_max, level, wait_policy }) => {
            let (start, from) = match from {
                Start::At(At { offset, era: None }) => (0, offset.0),
                Start::At(At { offset, era: Some(_) }) => (1, offset.0),
                Start::First => (2, 0),
                Start::Time(time) => (3, time.0),
                Start::End => (4, 0),
            };
            let codes = level_code(*level) | until_code(wait_policy.until) << 8 | start << 16;
            let to = to.map_or(NO_END, Offset::get);
            (FrameKind::Read, [number, partition.0, from, to, u64::from(*bytes_max) | codes << 32])
        }
        Request::Write(Write::Operate { partition, operation, .. }) => {
            let crc = tidelog_types::checksum(&operation_bytes(operation));
            let window = if let Operation::TakeOver { window, .. } = operation { *window } else { 0 };
            (FrameKind::Operate, [number, partition.0, 0, window.into(), u64::from(crc)])
        }
        Request::Read(Read::Status { first, partitions_max }) => {
            (FrameKind::Status, [number, first.0, u64::from(*partitions_max), 0, 0])
        }
        Request::Write(Write::Import { partition, .. }) => {
            (FrameKind::Import, [number, partition.0, 0, 0, 0])
        }
        Request::Read(Read::Export { partition, end, part }) => {
            let (name, piece) = match *part {
                Export::Tokens => (0, 0),
                Export::Applied => (1, 0),
                Export::State { name, piece } => (name, piece.saturating_add(1)),
            };
            (FrameKind::Export, [number, partition.0, end.map_or(NO_END, Offset::get), name, piece])
        }
        Request::Admin(_) => (FrameKind::Admin, [number, 0, 0, 0, 0]),
        Request::Read(Read::Routes { around }) => (FrameKind::Routes, [number, around.0, 0, 0, 0]),
        Request::Read(Read::Query { partition, level, query, wait_policy }) => {
            let crc = tidelog_types::checksum(query);
            let codes = level_code(*level) | until_code(wait_policy.until) << 8;
            (FrameKind::Query, [number, partition.0, codes, 0, u64::from(crc)])
        }
    }
}

/// The payload of a request, as its frame carries it.
pub fn request_payload(request: &Request) -> Bytes {
    match request {
        Request::Write(Write::Append { batch, .. }) => batch.payload().clone(),
        Request::Write(Write::Operate { operation, .. }) => operation_bytes(operation).into(),
        Request::Write(Write::Command { command: bytes } | Write::Import { entries: bytes, .. }) => {
            bytes.clone()
        }
        Request::Read(Read::Query { level, wait_policy, query, .. }) => {
            [&wait_policy_bytes(*level, *wait_policy, None)[..], query].concat().into()
        }
        Request::Read(Read::Records { from, level, wait_policy, .. }) => {
            let era = if let Start::At(at) = from { at.era } else { None };
            wait_policy_bytes(*level, *wait_policy, era).into()
        }
        Request::Admin(admin) => envelope::encode(ADMIN_VERSION, admin).into(),
        _ => Bytes::new(),
    }
}

fn operation_bytes(operation: &Operation) -> Vec<u8> {
    let bytes = match operation {
        Operation::SetCursor { by, .. } | Operation::DeleteCursor { by, .. } if *by != Authority::None => {
            postcard::to_allocvec(&(operation, by))
        }
        _ => postcard::to_allocvec(operation),
    };
    bytes.expect("an operation has only numbers and names")
}

fn decode_operation(bytes: &[u8]) -> Option<Operation> {
    let (mut operation, mut tail) = postcard::take_from_bytes(bytes).ok()?;
    if let Operation::SetCursor { by, .. } | Operation::DeleteCursor { by, .. } = &mut operation
        && !tail.is_empty()
    {
        (*by, tail) = postcard::take_from_bytes(tail).ok().filter(|(by, _)| *by != Authority::None)?;
    }
    tail.is_empty().then_some(operation)
}

/// Adds the window from a frame's header to its operation. Only a take-over has one.
fn with_window(operation: Operation, window: u64) -> Result<Operation, WireError> {
    match (operation, u16::try_from(window)) {
        (Operation::TakeOver { key, token, .. }, Ok(window)) => {
            Ok(Operation::TakeOver { key, token, window })
        }
        (_, Ok(0)) => Ok(operation),
        _ => Err(WireError::Field("window of an operation")),
    }
}

/// The metadata of a request's frame, if it has any.
pub fn request_meta(request: &Request) -> Option<[u8; CONDITIONS_BYTES]> {
    match request {
        Request::Write(Write::Append { conditions, .. }) => conditions.as_ref().map(encode_conditions),
        _ => None,
    }
}

fn encode_conditions(conditions: &Conditions) -> [u8; CONDITIONS_BYTES] {
    let expected = conditions.expected.map_or([0; 3], |end| match end.era {
        None => [1, end.offset.0, 0],
        Some(era) => [2, end.offset.0, era.0],
    });
    let fence = conditions.fence.map_or([0; 3], |fence| {
        let [low, high] = fence.resource.halves();
        [low, high, fence.token]
    });
    let mut out = [0; CONDITIONS_BYTES];
    for (to, number) in out.as_chunks_mut::<8>().0.iter_mut().zip(expected.into_iter().chain(fence)) {
        *to = number.to_le_bytes();
    }
    out
}

fn decode_conditions(bytes: &[u8]) -> Result<Conditions, WireError> {
    const WRONG: WireError = WireError::Field("conditions of an append");
    let (&[expects, offset, era, low, high, token], []) = bytes.as_chunks::<8>() else { return Err(WRONG) };
    let [expects, offset, era, low, high, token] =
        [expects, offset, era, low, high, token].map(u64::from_le_bytes);
    let expected = match (expects, offset, era) {
        (0, 0, 0) => None,
        (1, offset, 0) => Some(Offset(offset).into()),
        (2, offset, era) => Some(At::new(Offset(offset), Era(era))),
        _ => return Err(WRONG),
    };
    let fence = match (ResourceId::from_halves([low, high]), token) {
        (None, 0) => None,
        (Some(resource), 1..) => Some(Fence { resource, token }),
        _ => return Err(WRONG),
    };
    if expected.is_none() && fence.is_none() { Err(WRONG) } else { Ok(Conditions { expected, fence }) }
}

/// Whether the request is a read that a replica may keep waiting, or serve although it does not lead.
pub fn is_waitable_read(request: &Request) -> bool {
    match request {
        Request::Read(Read::Records { level, wait_policy, .. }) => {
            *wait_policy != WaitPolicy::default() || matches!(level, Level::Stale(_) | Level::Session(_))
        }
        _ => false,
    }
}

/// The level of a read, as a number.
const fn level_code(level: Level) -> u64 {
    match level {
        Level::Linearizable => 0,
        Level::Local => 1,
        Level::Stale(_) => 2,
        Level::Session(_) => 3,
        Level::Lease => 4,
    }
}

/// Returns the header's code for the event that a read waits for.
const fn until_code(until: Until) -> u64 {
    match until {
        Until::Fresh => 0,
        Until::FirstRecord => 1,
        Until::Applied => 2,
        Until::Answered => 3,
    }
}

/// The number of requests that a client's frame counts as. Each append of a run is one.
#[inline]
pub fn requests_in(header: &FrameHeader) -> usize {
    if header.kind == FrameKind::AppendRun {
        ((header.fields[4] >> 32) as u32 & COUNT_MAX) as usize
    } else {
        1
    }
}

fn wait_policy_bytes(level: Level, wait_policy: WaitPolicy, era: Option<Era>) -> Vec<u8> {
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let staleness = if let Level::Stale(staleness) = level { micros(staleness) } else { 0 };
    let token = if let Level::Session(token) = level { Some(token) } else { None };
    let [cluster, partition, generation, index] = token.map_or([0; 4], |token| {
        let Position { index, generation } = token.position;
        [u64::from(token.cluster), token.partition.0, generation.0, index.0]
    });
    let words =
        [micros(wait_policy.time), staleness, cluster, partition, generation, index, era.map_or(0, Era::get)];
    let mut bytes = words.map(u64::to_le_bytes).as_flattened().to_vec();
    let crc = u64::from(tidelog_types::checksum(&bytes));
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes
}

fn decode_wait_policy(codes: u64, payload: &[u8]) -> Result<(Level, WaitPolicy, Era), WireError> {
    let mut r = Reader::new(payload);
    let (level, until) = (codes & 0xff, codes >> 8);
    let [time, staleness] = [r.u64()?, r.u64()?];
    let [cluster, partition, generation, index] = [r.u64()?, r.u64()?, r.u64()?, r.u64()?];
    let era = Era(r.u64()?);
    let crc = payload.get(..WAIT_POLICY_BYTES - 8).map(tidelog_types::checksum).map(u64::from);
    if Some(r.u64()?) != crc || !r.is_empty() {
        return Err(WireError::Field("checksum of a read"));
    }
    let until = match until {
        0 => Until::Fresh,
        1 => Until::FirstRecord,
        2 => Until::Applied,
        3 => Until::Answered,
        _ => return Err(WireError::Field("what a read waits for")),
    };
    let token = [cluster, partition, generation, index];
    let level = match level {
        0 if staleness == 0 && token == [0; 4] => Level::Linearizable,
        1 if staleness == 0 && token == [0; 4] => Level::Local,
        4 if staleness == 0 && token == [0; 4] => Level::Lease,
        2 if token == [0; 4] => Level::Stale(Duration::from_micros(staleness)),
        3 if staleness == 0 => {
            let cluster = u32::try_from(cluster).map_err(|_| WireError::Field("cluster of a token"))?;
            let position = Position::new(Index(index), Generation(generation));
            Level::Session(ReadToken::new(cluster, PartitionId(partition), position))
        }
        _ => return Err(WireError::Field("level of a read")),
    };
    Ok((level, WaitPolicy { time: Duration::from_micros(time), until }, era))
}

/// Reads a request from its frame. The payload is not checked against its checksum.
///
/// # Errors
/// If the frame is not a valid request.
#[inline(always)] // an append is built where it is queued
pub fn decode_request(header: &FrameHeader, meta: &[u8], payload: Bytes) -> Result<ClientCall, WireError> {
    if !matches!(header.kind, FrameKind::AppendRequest | FrameKind::AppendIf | FrameKind::AppendRun) {
        return decode_other(header, payload);
    }
    let [number, partition, a, b, c] = header.fields;
    let partition = PartitionId(partition);
    let session = match (a, b) {
        (0, 0) => None,
        (1.., 1..) => Some(SessionRef { session: SessionId(a), sequence: Sequence(b) }),
        _ => return Err(WireError::Field("session or sequence")),
    };
    let conditions = (header.kind == FrameKind::AppendIf).then(|| decode_conditions(meta)).transpose()?;
    // The truncations are intended: the field has three parts.
    let head = BatchHead { format: (c >> 56) as u8, count: (c >> 32) as u32 & COUNT_MAX };
    let mut batch = Batch::from_parts(head, payload);
    if header.kind == FrameKind::AppendRun {
        if session.is_some()
            || head.format != BatchHead::FRAMED
            || !(1..=RUN_APPENDS_MAX).contains(&batch.len())
        {
            return Err(WireError::Field("fields of a run"));
        }
        batch = batch.into_run();
    }
    let request = Request::Write(Write::Append {
        partition,
        session,
        conditions,
        batch,
        payload_crc: c as u32,
        by: PrincipalId::NONE,
    });
    Ok(ClientCall { number, request })
}

/// Reads a request that is no append.
fn decode_other(header: &FrameHeader, payload: Bytes) -> Result<ClientCall, WireError> {
    let [number, partition, a, b, c] = header.fields;
    let partition = PartitionId(partition);
    let request = match header.kind {
        FrameKind::OpenSession => {
            let terms = SessionTerms::from_number(c)
                .filter(|it| it.key != tidelog_types::KeyKind::Producer)
                .ok_or(WireError::Field("terms of a session"))?;
            Request::Write(Write::OpenSession {
                partition,
                key: SessionKey(u128::from(b) << 64 | u128::from(a)),
                terms,
            })
        }
        FrameKind::Command if [partition.0, a, b] == [0; 3] => {
            if u64::from(tidelog_types::checksum(&payload)) != c {
                return Err(WireError::Field("checksum of a command"));
            }
            Request::Write(Write::Command { command: payload })
        }
        FrameKind::Read => {
            let (level, wait_policy, era) = decode_wait_policy(c >> 32 & 0xffff, &payload)?;
            let from = match (c >> 48, a, era.0) {
                (0, _, 0) => Offset(a).into(),
                (1, _, _) => At::new(Offset(a), era).into(),
                (2, 0, 0) => Start::First,
                (3, _, 0) => Start::Time(ReplicatedMs(a)),
                (4, 0, 0) => Start::End,
                _ => return Err(WireError::Field("start of a read")),
            };
            // The truncation is intended: the size is the low half.
            let (to, bytes_max) = ((b != NO_END).then_some(Offset(b)), c as u32);
            Request::Read(Read::Records { partition, from, to, bytes_max, level, wait_policy })
        }
        FrameKind::Operate if a == 0 => match decode_operation(&payload) {
            Some(operation) if u64::from(tidelog_types::checksum(&payload)) == c => {
                Request::operate(partition, with_window(operation, b)?)
            }
            _ => return Err(WireError::Field("operation")),
        },
        FrameKind::Status if [b, c] == [0; 2] => {
            let most = u64::from(STATUS_PARTITIONS_MAX);
            let asked = if a == 0 { most } else { a.min(most) };
            let partitions_max = u32::try_from(asked).map_err(|_| WireError::Field("count of a status"))?;
            Request::Read(Read::Status { first: partition, partitions_max })
        }
        FrameKind::Import if [a, b, c] == [0; 3] => {
            Request::Write(Write::Import { partition, entries: payload })
        }
        FrameKind::Export if c > 0 || b <= 1 => {
            let whole = if b == 0 { Export::Tokens } else { Export::Applied };
            let part = c.checked_sub(1).map_or(whole, |piece| Export::State { name: b, piece });
            Request::Read(Read::Export { partition, end: (a != NO_END).then_some(Offset(a)), part })
        }
        FrameKind::Routes if [a, b, c] == [0; 3] => Request::Read(Read::Routes { around: partition }),
        FrameKind::Query if b == 0 => {
            let wrong = WireError::Field("question");
            let head = payload.get(..WAIT_POLICY_BYTES).ok_or(wrong)?;
            let (level, wait_policy, era) = decode_wait_policy(a, head)?;
            // A watch must not keep a whole receive buffer alive.
            let query = Bytes::copy_from_slice(&payload.slice(WAIT_POLICY_BYTES..));
            if u64::from(tidelog_types::checksum(&query)) != c || era.0 != 0 {
                return Err(WireError::Field("question"));
            }
            Request::Read(Read::Query { partition, level, wait_policy, query })
        }
        FrameKind::Admin if [partition.0, a, b, c] == [0; 4] => {
            match envelope::decode::<Admin>(ADMIN_VERSION, &payload)? {
                (admin, []) if admin.is_valid() => Request::Admin(admin),
                _ => return Err(WireError::Field("order")),
            }
        }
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
    Ok(ClientCall { number, request })
}

/// The frame that carries `request`, for programs that send frames themselves.
///
/// # Panics
/// If the payload is over the limit.
pub fn encode_request(number: u64, request: &Request) -> Vec<u8> {
    let ((kind, fields), meta) = (request_head(number, request), request_meta(request));
    let (payload, mut frame) = (request_payload(request), Vec::new());
    put_frame_head(&mut frame, kind, fields, meta.as_slice().as_flattened(), payload.len());
    frame.extend_from_slice(&payload);
    frame.resize(padded(frame.len()), 0);
    frame
}
