//! Frames of requests.

use super::header::{CONDITIONS_BYTES, STATUS_PARTITIONS_MAX};
use super::reader::Reader;
use super::{FrameHeader, FrameKind, WireError};
use crate::{Conditions, Level, ReadToken, Request, Until, WaitPolicy};
use bytes::Bytes;
use core::time::Duration;
use tidelog_types::{
    Address, Expect, Fence, Generation, Index, NodeId, PartitionId, Position, ResourceId, Sequence,
    SessionId, SessionKey, SessionRef,
};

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
        Request::Append { partition, session, conditions, payload_crc, .. } => {
            let (session, sequence) = session.map_or((0, 0), |s| (s.session.0, s.sequence.0));
            let crc = |c: &Conditions| u64::from(tidelog_types::checksum(&encode_conditions(c)));
            let crcs = u64::from(*payload_crc) | conditions.as_ref().map_or(0, crc) << 32;
            let kind = if conditions.is_some() { FrameKind::AppendIf } else { FrameKind::AppendRequest };
            (kind, [number, partition.0, session, sequence, crcs])
        }
        Request::OpenSession { partition, key } => {
            // The truncation is intended: these are the two halves.
            let (low, high) = (key.0 as u64, (key.0 >> 64) as u64);
            (FrameKind::OpenSession, [number, partition.0, low, high, 0])
        }
        Request::Command { command } => {
            (FrameKind::Command, [number, 0, 0, 0, u64::from(tidelog_types::checksum(command))])
        }
        Request::Read { partition, from, to, bytes_max, level, wait_policy } => {
            let kind = if is_patient(request) { FrameKind::PatientRead } else { FrameKind::Read };
            let level = level_code(*level);
            let last = to.map_or(0, |to| to.0);
            let until = until_code(wait_policy.until);
            (kind, [number, partition.0, from.0, last, u64::from(*bytes_max) | level << 32 | until << 40])
        }
        Request::Status { first, partitions_max } => {
            (FrameKind::Status, [number, first.0, u64::from(*partitions_max), 0, 0])
        }
        Request::Snapshot { partition } => (FrameKind::Snapshot, [number, partition.0, 0, 0, 0]),
        Request::Routes { around } => (FrameKind::Routes, [number, around.0, 0, 0, 0]),
        Request::Forget { partition } => (FrameKind::Forget, [number, partition.0, 0, 0, 0]),
        Request::PrepareRecovery { partition, generation, chosen } => {
            (FrameKind::PrepareRecovery, [number, partition.0, generation.0, chosen.0, 0])
        }
        Request::Recover { partition, end, prepared, kept } => {
            let crc = tidelog_types::checksum(&recovery(*prepared, kept));
            (FrameKind::Recover, [number, partition.0, end.index.0, end.generation.0, u64::from(crc)])
        }
        Request::Raise => (FrameKind::Raise, [number, 0, 0, 0, 0]),
        Request::Query { partition, level, query, wait_policy } => {
            let crc = tidelog_types::checksum(query);
            let codes = level_code(*level) | until_code(wait_policy.until) << 8;
            (FrameKind::Query, [number, partition.0, codes, 0, u64::from(crc)])
        }
        Request::AcceptTime => (FrameKind::AcceptTime, [number, 0, 0, 0, 0]),
        Request::Drain { drained } => (FrameKind::Drain, [number, u64::from(*drained), 0, 0, 0]),
        Request::Reconfigure { partition, expect, voters, .. } => {
            let crc = tidelog_types::checksum(&request_payload(request));
            (FrameKind::Reconfigure, [number, partition.0, expect.0, voters.len() as u64, u64::from(crc)])
        }
        Request::Admit { node, replace, .. } => {
            let crc = tidelog_types::checksum(&request_payload(request));
            let fields = [number, 0, node.0, u64::from(*replace), u64::from(crc)];
            (FrameKind::Admit, fields)
        }
        Request::Transfer { partition, to } => {
            (FrameKind::Transfer, [number, partition.0, to.map_or(0, |node| node.0), 0, 0])
        }
    }
}

/// The payload of a request, as its frame carries it.
pub fn request_payload(request: &Request) -> Bytes {
    match request {
        Request::Append { conditions: None, payload, .. } => payload.clone(),
        Request::Append { conditions: Some(conditions), payload, .. } => {
            [&encode_conditions(conditions)[..], payload].concat().into()
        }
        Request::Command { command } => command.clone(),
        Request::Reconfigure { voters, learners, force, .. } => {
            [members(voters, learners), u64::from(*force).to_le_bytes().to_vec()].concat().into()
        }
        Request::Recover { prepared, kept, .. } => recovery(*prepared, kept).into(),
        Request::Query { level, wait_policy, query, .. } => {
            [&wait_policy_bytes(*level, *wait_policy)[..], query].concat().into()
        }
        Request::Admit { address, .. } => address.to_string().into(),
        Request::Read { level, wait_policy, .. } if is_patient(request) => {
            wait_policy_bytes(*level, *wait_policy).into()
        }
        _ => Bytes::new(),
    }
}

/// The bytes in front of the record in an *AppendIf* frame.
pub fn encode_conditions(conditions: &Conditions) -> [u8; CONDITIONS_BYTES] {
    let expected = conditions.expected.map_or([0; 3], |end| match end.generation {
        None => [1, end.index.0, 0],
        Some(generation) => [2, end.index.0, generation.0],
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

fn decode_conditions(bytes: &[u8], crc: u64) -> Result<Conditions, WireError> {
    const WRONG: WireError = WireError::Field("conditions of an append");
    let numbers: Vec<u64> = bytes.as_chunks::<8>().0.iter().map(|n| u64::from_le_bytes(*n)).collect();
    let [expects, index, generation, low, high, token, 0, 0] = numbers[..] else { return Err(WRONG) };
    if u64::from(tidelog_types::checksum(bytes)) != crc {
        return Err(WRONG);
    }
    let expected = match (expects, index, generation) {
        (0, 0, 0) => None,
        (1, index, 0) => Some(Expect { index: Index(index), generation: None }),
        (2, index, generation) => Some(Expect::from(Position::new(Index(index), Generation(generation)))),
        _ => return Err(WRONG),
    };
    let fence = match (ResourceId::from_halves([low, high]), token) {
        (None, 0) => None,
        (Some(resource), 1..) => Some(Fence { resource, token }),
        _ => return Err(WRONG),
    };
    if expected.is_none() && fence.is_none() { Err(WRONG) } else { Ok(Conditions { expected, fence }) }
}

/// Whether a read needs a *PatientRead* frame.
pub fn is_patient(request: &Request) -> bool {
    match request {
        Request::Read { level, wait_policy, .. } => {
            *wait_policy != WaitPolicy::default() || matches!(level, Level::Stale(_) | Level::Session(_))
        }
        _ => false,
    }
}

/// Length of the payload of a *PatientRead* frame.
pub(super) const WAIT_POLICY_BYTES: usize = 56;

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

/// Returns the header's code for the event that a read waits for. Reads that wait for long are counted separately.
const fn until_code(until: Until) -> u64 {
    match until {
        Until::Fresh => 0,
        Until::FirstRecord => 1,
        Until::Applied => 2,
        Until::Answered => 3,
    }
}

/// Whether the header of a *PatientRead* frame says that the read waits for more than the freshness of the log.
pub fn waits_long(header: &FrameHeader) -> bool {
    header.kind == FrameKind::PatientRead && header.fields[4] >> 40 != 0
}

fn wait_policy_bytes(level: Level, wait_policy: WaitPolicy) -> Vec<u8> {
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let staleness = if let Level::Stale(staleness) = level { micros(staleness) } else { 0 };
    let token = if let Level::Session(token) = level { Some(token) } else { None };
    let [cluster, partition, generation, index] = token.map_or([0; 4], |token| {
        let Position { index, generation } = token.position;
        [u64::from(token.cluster), token.partition.0, generation.0, index.0]
    });
    let words = [micros(wait_policy.time), staleness, cluster, partition, generation, index];
    let mut bytes = words.map(u64::to_le_bytes).as_flattened().to_vec();
    let crc = u64::from(tidelog_types::checksum(&bytes));
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes
}

fn decode_wait_policy(codes: u64, payload: &[u8]) -> Result<(Level, WaitPolicy), WireError> {
    let mut r = Reader::new(payload);
    let (level, until) = (codes & 0xff, codes >> 8);
    let [time, staleness] = [r.u64()?, r.u64()?];
    let [cluster, partition, generation, index] = [r.u64()?, r.u64()?, r.u64()?, r.u64()?];
    let crc = payload.get(..WAIT_POLICY_BYTES - 8).map(tidelog_types::checksum).map(u64::from);
    if Some(r.u64()?) != crc || !r.is_empty() {
        return Err(WireError::Field("checksum of a patient read"));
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
    Ok((level, WaitPolicy { time: Duration::from_micros(time), until }))
}

fn members(voters: &[NodeId], learners: &[NodeId]) -> Vec<u8> {
    voters.iter().chain(learners).flat_map(|node| node.0.to_le_bytes()).collect()
}

fn recovery(prepared: Generation, kept: &[NodeId]) -> Vec<u8> {
    [&prepared.0.to_le_bytes()[..], &members(kept, &[])].concat()
}

fn decode_members(payload: &[u8], voters: u64, crc: u64) -> Result<(Vec<NodeId>, Vec<NodeId>), WireError> {
    let (numbers, rest) = payload.as_chunks::<8>();
    let mut nodes: Vec<NodeId> = numbers.iter().map(|number| NodeId(u64::from_le_bytes(*number))).collect();
    let voters = usize::try_from(voters).ok().filter(|voters| *voters <= nodes.len());
    match voters {
        Some(voters) if rest.is_empty() && u64::from(tidelog_types::checksum(payload)) == crc => {
            let learners = nodes.split_off(voters);
            Ok((nodes, learners))
        }
        _ => Err(WireError::Field("members")),
    }
}

fn decode_address(payload: &[u8], crc: u64) -> Result<Address, WireError> {
    let address = core::str::from_utf8(payload).ok().and_then(|text| text.parse().ok());
    address
        .filter(|_| u64::from(tidelog_types::checksum(payload)) == crc)
        .ok_or(WireError::Field("address of a node"))
}

/// Reads a request from its frame. The payload is not checked against its checksum.
///
/// # Errors
/// If the frame is not a valid request.
pub fn decode_request(header: &FrameHeader, payload: Bytes) -> Result<ClientCall, WireError> {
    let [number, partition, a, b, c] = header.fields;
    let partition = PartitionId(partition);
    let request = match header.kind {
        FrameKind::AppendRequest | FrameKind::AppendIf => {
            let session = match (a, b) {
                (0, 0) => None,
                (1.., 1..) => Some(SessionRef { session: SessionId(a), sequence: Sequence(b) }),
                _ => return Err(WireError::Field("session or sequence")),
            };
            let (conditions, payload, crc) = match (header.kind, payload.get(..CONDITIONS_BYTES)) {
                (FrameKind::AppendRequest, _) => (None, payload, c),
                (_, Some(bytes)) => {
                    let conditions = decode_conditions(bytes, c >> 32)?;
                    let crc = c & u64::from(u32::MAX);
                    (Some(conditions), payload.slice(CONDITIONS_BYTES..), crc)
                }
                (_, None) => return Err(WireError::Field("conditions of an append")),
            };
            let payload_crc = u32::try_from(crc).map_err(|_| WireError::Field("payload checksum"))?;
            Request::Append { partition, session, conditions, payload, payload_crc }
        }
        FrameKind::OpenSession if c == 0 => {
            Request::OpenSession { partition, key: SessionKey(u128::from(b) << 64 | u128::from(a)) }
        }
        FrameKind::Command if [partition.0, a, b] == [0; 3] => {
            if u64::from(tidelog_types::checksum(&payload)) != c {
                return Err(WireError::Field("checksum of a command"));
            }
            Request::Command { command: payload }
        }
        FrameKind::Read => {
            let level = match c >> 32 {
                0 => Level::Linearizable,
                1 => Level::Local,
                4 => Level::Lease,
                _ => return Err(WireError::Field("level of a read")),
            };
            let bytes_max =
                u32::try_from(c & u64::from(u32::MAX)).map_err(|_| WireError::Field("size of a read"))?;
            let (from, to) = (Index(a), (b != 0).then_some(Index(b)));
            Request::Read { partition, from, to, bytes_max, level, wait_policy: WaitPolicy::default() }
        }
        FrameKind::PatientRead => {
            let (level, wait_policy) = decode_wait_policy(c >> 32, &payload)?;
            let bytes_max =
                u32::try_from(c & u64::from(u32::MAX)).map_err(|_| WireError::Field("size of a read"))?;
            let (from, to) = (Index(a), (b != 0).then_some(Index(b)));
            Request::Read { partition, from, to, bytes_max, level, wait_policy }
        }
        FrameKind::Status if [b, c] == [0; 2] => {
            let most = u64::from(STATUS_PARTITIONS_MAX);
            let asked = if a == 0 { most } else { a.min(most) };
            let partitions_max = u32::try_from(asked).map_err(|_| WireError::Field("count of a status"))?;
            Request::Status { first: partition, partitions_max }
        }
        FrameKind::Snapshot if [a, b, c] == [0; 3] => Request::Snapshot { partition },
        FrameKind::Routes if [a, b, c] == [0; 3] => Request::Routes { around: partition },
        FrameKind::Forget if [a, b, c] == [0; 3] => Request::Forget { partition },
        FrameKind::Raise if [partition.0, a, b, c] == [0; 4] => Request::Raise,
        FrameKind::Query if b == 0 => {
            let wrong = WireError::Field("question");
            let head = payload.get(..WAIT_POLICY_BYTES).ok_or(wrong)?;
            let (level, wait_policy) = decode_wait_policy(a, head)?;
            let query = payload.slice(WAIT_POLICY_BYTES..);
            if u64::from(tidelog_types::checksum(&query)) != c {
                return Err(WireError::Field("question"));
            }
            Request::Query { partition, level, wait_policy, query }
        }
        FrameKind::PrepareRecovery if c == 0 => {
            Request::PrepareRecovery { partition, generation: Generation(a), chosen: NodeId(b) }
        }
        FrameKind::Recover => {
            let (first, kept) = decode_members(&payload, 1, c)?;
            let prepared = Generation(first.first().map_or(0, |number| number.0));
            Request::Recover { partition, end: Position::new(Index(a), Generation(b)), prepared, kept }
        }
        FrameKind::Reconfigure => {
            let (voters, mut learners) = decode_members(&payload, b, c)?;
            let force = learners.pop().filter(|last| last.0 <= 1).ok_or(WireError::Field("members"))?.0 == 1;
            Request::Reconfigure { partition, expect: Index(a), voters, learners, force }
        }
        FrameKind::Admit if partition.0 == 0 && a != 0 && b <= 1 => {
            let address = decode_address(&payload, c)?;
            Request::Admit { node: NodeId(a), address, replace: b == 1 }
        }
        FrameKind::AcceptTime if [partition.0, a, b, c] == [0; 4] => Request::AcceptTime,
        FrameKind::Drain if partition.0 <= 1 && [a, b, c] == [0; 3] => {
            Request::Drain { drained: partition.0 == 1 }
        }
        FrameKind::Transfer if [b, c] == [0; 2] => {
            Request::Transfer { partition, to: (a != 0).then_some(NodeId(a)) }
        }
        FrameKind::OpenSession
        | FrameKind::Command
        | FrameKind::Status
        | FrameKind::Snapshot
        | FrameKind::Forget
        | FrameKind::Routes
        | FrameKind::PrepareRecovery
        | FrameKind::Query
        | FrameKind::Raise
        | FrameKind::Transfer
        | FrameKind::Admit
        | FrameKind::AcceptTime
        | FrameKind::Drain => {
            return Err(WireError::Field("unused fields of a request"));
        }
        other => return Err(WireError::Unexpected(other)),
    };
    Ok(ClientCall { number, request })
}

/// The header and the payload of the frame that carries `request`, for programs that send frames themselves.
///
/// [`FrameHeader::encode`] panics if the payload is over the limit.
pub fn encode_request(number: u64, request: &Request) -> (FrameHeader, Bytes) {
    let (kind, fields) = request_head(number, request);
    let payload = request_payload(request);
    let payload_len = u32::try_from(payload.len()).unwrap_or(u32::MAX);
    (FrameHeader { payload_len, ..FrameHeader::new(kind, fields) }, payload)
}
