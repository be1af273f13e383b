//! Encoding and decoding of response frames (`docs/formats/wire.md`).
//!
//! Read results and node statuses have frames of their own. All other responses are small and are packed into the
//! metadata of a *Responses* frame. Each consists of a 32-byte head (request ID, code, record count, length, and two
//! words `a` and `b` whose meaning depends on the code), followed by variable-length `extra` bytes.

use super::header::{STATUS_BYTES_MAX, TEXT_BYTES_MAX};
use super::reader::{Reader, text, truncate_utf8};
use super::reason::WireReason;
use super::{FrameHeader, WireError, routes};
use crate::{Bounds, NoResult, NodeStatus, Records, Reply, RequestError, Response, SessionScope};
use bytes::Bytes;
use core::time::Duration;
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::{
    Generation, Index, NodeId, Offset, Offsets, PartitionId, Position, RecoveryEpoch, Sequence, SessionId,
};

const HEAD_BYTES: usize = 32;
/// Size of the first record's offset, which precedes the result in an append response.
const OFFSET_BYTES: usize = 8;

/// A response, together with the ID of the request that it responds to.
#[derive(Clone, Debug)]
pub struct DecodedResponse {
    /// The ID that the client chose for the request.
    pub request_id: u64,
    /// The node's response.
    pub response: Response,
}

/// Appends a small response to the metadata of a *Responses* frame.
///
/// # Panics
/// If the response holds records or a status, which have frames of their own, or a result larger than
/// [`RESULT_BYTES_MAX`].
pub fn encode_response(out: &mut Vec<u8>, request_id: u64, response: &Response) {
    use RequestError as E;
    let session_bytes;
    let body;
    let reason_text = |detail| truncate_utf8(detail, TEXT_BYTES_MAX as usize).as_bytes();
    let micros = |d: &Duration| u64::try_from(d.as_micros()).unwrap_or(u64::MAX);
    let (code, a, b, extra): (u8, u64, u64, &[u8]) = match response {
        Ok(Reply::Appended { offsets, position, result }) => {
            return encode_appended(
                out,
                request_id,
                *offsets,
                *position,
                result.as_deref().map_err(|detail| *detail),
            );
        }
        Ok(Reply::Bounds(bounds)) => {
            body = to_bytes(bounds);
            (64, 0, 0, &body)
        }
        Ok(Reply::WriterAcquired(acquired)) => {
            body = to_bytes(acquired);
            (65, 0, 0, &body)
        }
        Ok(Reply::Described(description)) => {
            body = to_bytes(description);
            (66, 0, 0, &body)
        }
        Ok(Reply::SessionOpened { session: id, position }) => {
            session_bytes = id.0.to_le_bytes();
            (2, position.index.0, position.generation.0, &session_bytes)
        }
        Ok(Reply::Admin(reply)) => {
            body = to_bytes(reply);
            (67, 0, 0, &body)
        }
        Ok(Reply::QueryResult { result: query_result }) => {
            assert!(
                query_result.len() <= RESULT_BYTES_MAX,
                "a query result of {} bytes is over the limit",
                query_result.len()
            );
            (10, 0, 0, query_result)
        }
        Ok(Reply::Routes(cluster_routes)) => {
            body = routes::encode(cluster_routes);
            (11, cluster_routes.map_version, cluster_routes.first.0, &body)
        }
        Ok(Reply::Records(_) | Reply::Status(_)) => panic!("records and status have frames of their own"),
        Err(E::NotLeader { hint, address }) => (
            16,
            hint.map_or(0, |n| n.0),
            0,
            truncate_utf8(address.as_deref().unwrap_or_default(), TEXT_BYTES_MAX as usize).as_bytes(),
        ),
        Err(E::Busy { retry_after, reason }) => (17, micros(retry_after), reason.code(), &[]),
        Err(E::TokenTooOld { newest }) => (18, *newest, 0, &[]),
        Err(E::Mismatch { end }) => (40, end.0, 0, &[]),
        Err(E::BeyondEnd { requested: asked, end }) => (42, asked.0, end.0, &[]),
        Err(E::Diverged { from }) => (43, from.0, 0, &[]),
        Err(E::Sealed { end }) => (44, end.0, 0, &[]),
        Err(E::LogDeleted) => (45, 0, 0, &[]),
        Err(E::QuotaExceeded { bytes, limit }) => (46, *bytes, *limit, &[]),
        Err(E::FenceRequired) => (47, 0, 0, &[]),
        Err(E::HeldByCursor { name, offset }) => (48, offset.0, 0, name.as_str().as_bytes()),
        Err(E::CursorsFull { limit }) => (49, *limit, 0, &[]),
        Err(E::Denied { reason: detail }) => (50, 0, 0, reason_text(detail)),
        Err(E::FencesFull { limit }) => (41, *limit, 0, &[]),
        Err(E::Truncated { first }) => (19, first.0, 0, &[]),
        Err(E::Unknown) => (20, 0, 0, &[]),
        Err(E::SessionExpired) => (21, 0, 0, &[]),
        Err(E::SequenceGap { expected }) => (22, expected.0, 0, &[]),
        Err(E::SequenceTooOld) => (23, 0, 0, &[]),
        Err(E::TooLarge { bytes, limit }) => (24, *bytes, *limit, &[]),
        Err(E::Checksum) => (25, 0, 0, &[]),
        Err(E::NoSuchPartition(partition)) => (26, partition.0, 0, &[]),
        Err(E::Ahead { requested: asked, high_water }) => (27, asked.0, high_water.0, &[]),
        Err(E::Unavailable { reason, message: detail }) => (28, reason.code(), 0, reason_text(detail)),
        Err(E::SessionsFull { scope, limit, retry_after }) => {
            let code = match scope {
                SessionScope::Partition => 30,
                SessionScope::Connection => 31,
            };
            (code, *limit, micros(retry_after), &[])
        }
        Err(E::SequenceReused { offset }) => (32, offset.0, 0, &[]),
        Err(E::MembersUnchanged { current, retryable: again, reason: detail }) => {
            (33, current.0, u64::from(*again), reason_text(detail))
        }
        Err(E::NotTransferred { reason, message: detail }) => (34, reason.code(), 0, reason_text(detail)),
        Err(E::Invalid { reason, message: detail }) => (29, reason.code(), 0, reason_text(detail)),
    };
    out.extend_from_slice(&request_id.to_le_bytes());
    out.extend_from_slice(&[code, 0, 0, 0]);
    out.extend_from_slice(&u32::try_from(extra.len()).unwrap_or(u32::MAX).to_le_bytes());
    out.extend_from_slice(&a.to_le_bytes());
    out.extend_from_slice(&b.to_le_bytes());
    out.extend_from_slice(extra);
    out.resize(out.len() + extra.len().next_multiple_of(8) - extra.len(), 0);
}

/// [`encode_response`] for an append. The record count is stored in the three bytes after the code.
///
/// # Panics
/// If the result is larger than [`RESULT_BYTES_MAX`].
#[inline]
pub fn encode_appended(
    out: &mut Vec<u8>,
    request_id: u64,
    offsets: Offsets,
    position: Position,
    result: Result<&[u8], NoResult>,
) {
    let reason_byte;
    let (code, result) = match result {
        Err(NoResult::NoStateMachine) => (1, None),
        Err(reason) => {
            reason_byte = [reason as u8];
            (1, Some(&reason_byte[..]))
        }
        Ok(result) => (4, Some(result)),
    };
    let len = result.map_or(0, <[u8]>::len);
    assert!(len <= RESULT_BYTES_MAX, "a result of {len} bytes is over the limit");
    let code_and_sizes = code | (offsets.len() & 0xff_ffff) << 8 | ((OFFSET_BYTES + len) as u64) << 32;
    let words = [request_id, code_and_sizes, position.index.0, position.generation.0, offsets.start.0];
    out.extend_from_slice(words.map(u64::to_le_bytes).as_flattened());
    if let Some(result) = result {
        out.extend_from_slice(result);
        out.resize(out.len() + len.next_multiple_of(8) - len, 0);
    }
}

fn to_bytes(body: &impl serde::Serialize) -> Vec<u8> {
    postcard::to_allocvec(body)
        .expect("a response body holds only numbers and strings, so it always serializes")
}

/// Ignores trailing fields that a later release may have added (`docs/formats/envelope.md`).
fn from_bytes<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    postcard::from_bytes(bytes).map_err(|_| WireError::Field("answer to an operation"))
}

/// The size of an append response without a result.
pub const APPENDED_BYTES: usize = HEAD_BYTES + OFFSET_BYTES;
/// The maximum number of bytes that [`encode_response`] appends.
pub const RESPONSE_BYTES_MAX: usize = HEAD_BYTES + OFFSET_BYTES + RESULT_BYTES_MAX;

const _: () = assert!(TEXT_BYTES_MAX as usize <= RESULT_BYTES_MAX, "a result is the longest extra part");
const _: () = assert!(RESULT_BYTES_MAX.is_multiple_of(8), "the longest response needs no padding");

fn decode_response(r: &mut Reader<'_>) -> Result<DecodedResponse, WireError> {
    use RequestError as E;
    let request_id = r.u64()?;
    let [code, low, middle, high] = r.chunk()?;
    let count = u32::from_le_bytes([low, middle, high, 0]);
    let extra_len = r.len()?;
    let (a, b) = (r.u64()?, r.u64()?);
    let extra = r.bytes(extra_len)?;
    r.zeros(extra_len.next_multiple_of(8) - extra_len, "padding of an answer")?;
    // For each code: how many of the words `a` and `b` it uses, and the maximum length of `extra`.
    let (words_used, extra_max) = match code {
        1 => (2, OFFSET_BYTES + 1),
        4 => (2, OFFSET_BYTES + RESULT_BYTES_MAX),
        17 | 24 | 27 | 30 | 31 | 42 | 46 => (2, 0),
        33 => (2, TEXT_BYTES_MAX as usize),
        50 => (0, TEXT_BYTES_MAX as usize),
        2 => (2, 8),
        11 => (2, RESULT_BYTES_MAX),
        10 | 64..=67 => (0, RESULT_BYTES_MAX),
        16 | 28 | 29 | 34 | 48 => (1, TEXT_BYTES_MAX as usize),
        18 | 19 | 22 | 26 | 32 | 40 | 41 | 43 | 44 | 49 => (1, 0),
        _ => (0, 0),
    };
    if (words_used < 1 && a != 0)
        || (words_used < 2 && b != 0)
        || extra_len > extra_max
        || (count != 0 && !matches!(code, 1 | 4))
    {
        return Err(WireError::Field("unused parts of an answer"));
    }
    let position = Position::new(Index(a), Generation(b));
    let response = match code {
        1 | 4 => {
            let (first, result) = extra.split_first_chunk().ok_or(WireError::Truncated)?;
            let offsets = Offsets::new(Offset(u64::from_le_bytes(*first)), count);
            let result = match result {
                _ if code == 4 => Ok(Bytes::copy_from_slice(result)),
                [] => Err(NoResult::NoStateMachine),
                [reason @ 1..=4] => Err(NoResult::ALL[usize::from(*reason)]),
                _ => return Err(WireError::Field("reason for a missing result")),
            };
            Ok(Reply::Appended { offsets, position, result })
        }
        64 => Ok(Reply::Bounds(from_bytes(extra)?)),
        65 => Ok(Reply::WriterAcquired(from_bytes(extra)?)),
        66 => Ok(Reply::Described(from_bytes(extra)?)),
        67 => Ok(Reply::Admin(from_bytes(extra)?)),
        2 => Ok(Reply::SessionOpened { session: SessionId(Reader::new(extra).u64()?), position }),
        10 => Ok(Reply::QueryResult { result: Bytes::copy_from_slice(extra) }),
        11 => Ok(Reply::Routes(routes::decode(a, PartitionId(b), extra)?.into())),
        16 => Err(E::NotLeader {
            hint: (a != 0).then_some(NodeId(a)),
            address: if extra.is_empty() { None } else { Some(text(extra, "leader's address")?) },
        }),
        17 => Err(E::Busy {
            retry_after: Duration::from_micros(a),
            reason: WireReason::from_code(b).unwrap_or_default(),
        }),
        18 => Err(E::TokenTooOld { newest: a }),
        40 => Err(E::Mismatch { end: Offset(a) }),
        42 => Err(E::BeyondEnd { requested: Offset(a), end: Offset(b) }),
        43 => Err(E::Diverged { from: Offset(a) }),
        44 => Err(E::Sealed { end: Offset(a) }),
        45 => Err(E::LogDeleted),
        46 => Err(E::QuotaExceeded { bytes: a, limit: b }),
        47 => Err(E::FenceRequired),
        48 => {
            let name = text(extra, "cursor")?.parse().map_err(|_| WireError::Field("name of a cursor"))?;
            Err(E::HeldByCursor { name, offset: Offset(a) })
        }
        49 => Err(E::CursorsFull { limit: a }),
        50 => Err(E::Denied { reason: text(extra, "reason")? }),
        41 => Err(E::FencesFull { limit: a }),
        19 => Err(E::Truncated { first: Offset(a) }),
        20 => Err(E::Unknown),
        21 => Err(E::SessionExpired),
        22 => Err(E::SequenceGap { expected: Sequence(a) }),
        23 => Err(E::SequenceTooOld),
        24 => Err(E::TooLarge { bytes: a, limit: b }),
        25 => Err(E::Checksum),
        26 => Err(E::NoSuchPartition(PartitionId(a))),
        27 => Err(E::Ahead { requested: Index(a), high_water: Index(b) }),
        28 => Err(E::Unavailable {
            reason: WireReason::from_code(a).unwrap_or_default(),
            message: text(extra, "reason")?,
        }),
        29 => Err(E::Invalid {
            reason: WireReason::from_code(a).unwrap_or_default(),
            message: text(extra, "reason")?,
        }),
        30 | 31 => Err(E::SessionsFull {
            scope: if code == 30 { SessionScope::Partition } else { SessionScope::Connection },
            limit: a,
            retry_after: Duration::from_micros(b),
        }),
        32 => Err(E::SequenceReused { offset: Offset(a) }),
        33 if b <= 1 => {
            Err(E::MembersUnchanged { current: Index(a), retryable: b == 1, reason: text(extra, "reason")? })
        }
        34 => Err(E::NotTransferred {
            reason: WireReason::from_code(a).unwrap_or_default(),
            message: text(extra, "reason")?,
        }),
        _ => return Err(WireError::Field("code of an answer")),
    };
    Ok(DecodedResponse { request_id, response })
}

/// Iterates over the responses in the metadata of a *Responses* frame. The iterator ends after the first invalid
/// response.
pub fn decode_responses(meta: &[u8]) -> impl Iterator<Item = Result<DecodedResponse, WireError>> + use<'_> {
    let mut reader = Reader::new(meta);
    let mut failed = false;
    core::iter::from_fn(move || {
        if failed || reader.is_empty() {
            return None;
        }
        let next = decode_response(&mut reader);
        failed = next.is_err();
        Some(next)
    })
}

/// Decodes the response in a *Records* frame. The records themselves are not verified; [`Records::decode`] does that.
///
/// # Errors
/// If the frame is not valid.
pub fn decode_records(
    header: &FrameHeader,
    meta: &[u8],
    payload: Bytes,
) -> Result<DecodedResponse, WireError> {
    let [request_id, start, end, high_water, staleness] = header.fields;
    let offsets = Offsets { start: Offset(start), end: Offset(end) };
    let mut r = Reader::new(meta);
    let (first, committed, recovery_epoch, sealed) = (r.u64()?, r.u64()?, r.u64()?, r.u64()?);
    if start > end || first > committed || sealed > 1 || !r.is_empty() {
        return Err(WireError::Field("offsets of an answer"));
    }
    let bounds = Bounds {
        start: Offset(first),
        end: Offset(committed),
        recovery_epoch: RecoveryEpoch(recovery_epoch),
        sealed: sealed == 1,
    };
    let records = if payload.is_empty() { Vec::new() } else { vec![payload] };
    let staleness = staleness.checked_sub(1).map(Duration::from_micros);
    let records = Records { offsets, bounds, high_water: Index(high_water), staleness, records };
    Ok(DecodedResponse { request_id, response: Ok(Reply::Records(Box::new(records))) })
}

/// Returns the header fields and the metadata of a *Records* frame.
pub fn records_head(request_id: u64, records: &Records) -> ([u64; 5], [[u8; 8]; 4]) {
    let Records { offsets, bounds, high_water, staleness, .. } = records;
    let micros =
        |time: Duration| u64::try_from(time.as_nanos().div_ceil(1000)).unwrap_or(u64::MAX).saturating_add(1);
    let meta =
        [bounds.start.0, bounds.end.0, bounds.recovery_epoch.0, bounds.sealed.into()].map(u64::to_le_bytes);
    ([request_id, offsets.start.0, offsets.end.0, high_water.0, staleness.map_or(0, micros)], meta)
}

/// Encodes the metadata of a *StatusResponse* frame. Returns `None` if the status exceeds the frame's size limit.
pub fn encode_status(status: &NodeStatus) -> Option<Vec<u8>> {
    serde_json::to_vec(status).ok().filter(|json| json.len() <= STATUS_BYTES_MAX as usize)
}

/// Decodes the response in a *StatusResponse* frame.
///
/// # Errors
/// If the frame is not valid.
pub fn decode_status(header: &FrameHeader, meta: &[u8]) -> Result<DecodedResponse, WireError> {
    let [request_id, 0, 0, 0, 0] = header.fields else {
        return Err(WireError::Field("unused fields of a status"));
    };
    let status: NodeStatus = serde_json::from_slice(meta).map_err(|_| WireError::Field("status"))?;
    Ok(DecodedResponse { request_id, response: Ok(Reply::Status(Box::new(status))) })
}
