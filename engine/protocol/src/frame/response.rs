//! Encoding and decoding of response frames (`docs/internals/formats/wire.md`).
//!
//! Read results and node statuses have frames of their own. All other responses are packed into the
//! metadata of a *Responses* frame. Each consists of a 32-byte head (request ID, code, record count, length, and two
//! words `a` and `b` whose meaning depends on the code), followed by variable-length `extra` bytes.

use super::header::{STATUS_BYTES_MAX, TEXT_BYTES_MAX};
use super::reader::{Reader, text, truncate_utf8};
use super::reason::WireReason;
use super::{FrameHeader, WireError, routes};
use crate::results::ENCODED_BYTES_MAX;
use crate::{
    Bounds, NoResultReason, NodeStatus, RecordResults, Records, Reply, RequestError, Response, SessionScope,
};
use bytes::Bytes;
use core::time::Duration;
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::{
    Generation, Index, NodeId, Offset, Offsets, PartitionId, Position, RecoveryEpoch, Sequence, SessionId,
};

const HEAD_BYTES: usize = 32;
/// Size of the first record's offset, which precedes the results in an append response.
const OFFSET_BYTES: usize = 8;

/// The response codes. Each is named after the variant of `Reply` or `RequestError` that it encodes, and that variant
/// documents its meaning.
mod codes {
    // Replies.
    pub(super) const APPENDED: u8 = 1;
    pub(super) const SESSION_OPENED: u8 = 2;
    pub(super) const APPENDED_WITH_RESULTS: u8 = 4;
    pub(super) const QUERY_RESULT: u8 = 10;
    pub(super) const ROUTES: u8 = 11;
    pub(super) const BOUNDS: u8 = 64;
    pub(super) const WRITER_ACQUIRED: u8 = 65;
    pub(super) const DESCRIBED: u8 = 66;
    pub(super) const ADMIN: u8 = 67;

    // Errors.
    pub(super) const NOT_LEADER: u8 = 16;
    pub(super) const BUSY: u8 = 17;
    pub(super) const TOKEN_TOO_OLD: u8 = 18;
    pub(super) const TRUNCATED: u8 = 19;
    pub(super) const UNKNOWN: u8 = 20;
    pub(super) const SESSION_EXPIRED: u8 = 21;
    pub(super) const SEQUENCE_GAP: u8 = 22;
    pub(super) const SEQUENCE_TOO_OLD: u8 = 23;
    pub(super) const TOO_LARGE: u8 = 24;
    pub(super) const CHECKSUM: u8 = 25;
    pub(super) const NO_SUCH_PARTITION: u8 = 26;
    pub(super) const AHEAD: u8 = 27;
    pub(super) const UNAVAILABLE: u8 = 28;
    pub(super) const INVALID: u8 = 29;
    pub(super) const PARTITION_SESSIONS_FULL: u8 = 30;
    pub(super) const CONNECTION_SESSIONS_FULL: u8 = 31;
    pub(super) const SEQUENCE_REUSED: u8 = 32;
    pub(super) const MEMBERS_UNCHANGED: u8 = 33;
    pub(super) const NOT_TRANSFERRED: u8 = 34;
    pub(super) const MISMATCH: u8 = 40;
    pub(super) const FENCES_FULL: u8 = 41;
    pub(super) const BEYOND_END: u8 = 42;
    pub(super) const DIVERGED: u8 = 43;
    pub(super) const SEALED: u8 = 44;
    pub(super) const LOG_DELETED: u8 = 45;
    pub(super) const QUOTA_EXCEEDED: u8 = 46;
    pub(super) const FENCE_REQUIRED: u8 = 47;
    pub(super) const HELD_BY_CURSOR: u8 = 48;
    pub(super) const CURSORS_FULL: u8 = 49;
    pub(super) const DENIED: u8 = 50;
}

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
/// If the response holds records or a status, which have frames of their own, or a query result larger
/// than [`RESULT_BYTES_MAX`].
pub fn encode_response(out: &mut Vec<u8>, request_id: u64, response: &Response) {
    let session_bytes;
    let body;
    let (code, a, b, extra): (u8, u64, u64, &[u8]) = match response {
        Ok(Reply::Appended { offsets, position, results }) => {
            return encode_appended(out, request_id, *offsets, *position, results.encoded());
        }
        Ok(Reply::Bounds(bounds)) => {
            body = to_bytes(bounds);
            (codes::BOUNDS, 0, 0, &body)
        }
        Ok(Reply::WriterAcquired(acquired)) => {
            body = to_bytes(acquired);
            (codes::WRITER_ACQUIRED, 0, 0, &body)
        }
        Ok(Reply::Described(description)) => {
            body = to_bytes(description);
            (codes::DESCRIBED, 0, 0, &body)
        }
        Ok(Reply::SessionOpened { session: id, position }) => {
            session_bytes = id.0.to_le_bytes();
            (codes::SESSION_OPENED, position.index.0, position.generation.0, &session_bytes)
        }
        Ok(Reply::Admin(reply)) => {
            body = to_bytes(reply);
            (codes::ADMIN, 0, 0, &body)
        }
        Ok(Reply::QueryResult { result: query_result }) => {
            assert!(
                query_result.len() <= RESULT_BYTES_MAX,
                "a query result of {} bytes is over the limit",
                query_result.len()
            );
            (codes::QUERY_RESULT, 0, 0, query_result)
        }
        Ok(Reply::Routes(cluster_routes)) => {
            body = routes::encode(cluster_routes);
            (codes::ROUTES, cluster_routes.map_version, cluster_routes.first.0, &body)
        }
        Ok(Reply::Records(_) | Reply::Status(_)) => panic!("records and status have frames of their own"),
        Err(error) => error_fields(error),
    };
    out.extend_from_slice(&request_id.to_le_bytes());
    out.extend_from_slice(&[code, 0, 0, 0]);
    out.extend_from_slice(&u32::try_from(extra.len()).unwrap_or(u32::MAX).to_le_bytes());
    out.extend_from_slice(&a.to_le_bytes());
    out.extend_from_slice(&b.to_le_bytes());
    out.extend_from_slice(extra);
    // Pad the response to a multiple of 8 bytes.
    out.resize(out.len() + extra.len().next_multiple_of(8) - extra.len(), 0);
}

/// Returns the code, the words `a` and `b`, and the `extra` bytes that encode an error.
fn error_fields(error: &RequestError) -> (u8, u64, u64, &[u8]) {
    use RequestError as E;
    let reason_text = |message| truncate_utf8(message, TEXT_BYTES_MAX as usize).as_bytes();
    let micros = |duration: &Duration| u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
    match error {
        E::NotLeader { hint, address } => (
            codes::NOT_LEADER,
            hint.map_or(0, |node| node.0),
            0,
            truncate_utf8(address.as_deref().unwrap_or_default(), TEXT_BYTES_MAX as usize).as_bytes(),
        ),
        E::Busy { retry_after, reason } => (codes::BUSY, micros(retry_after), reason.code(), &[]),
        E::TokenTooOld { newest } => (codes::TOKEN_TOO_OLD, *newest, 0, &[]),
        E::Mismatch { end } => (codes::MISMATCH, end.0, 0, &[]),
        E::BeyondEnd { requested, end } => (codes::BEYOND_END, requested.0, end.0, &[]),
        E::Diverged { from } => (codes::DIVERGED, from.0, 0, &[]),
        E::Sealed { end } => (codes::SEALED, end.0, 0, &[]),
        E::LogDeleted => (codes::LOG_DELETED, 0, 0, &[]),
        E::QuotaExceeded { bytes, limit } => (codes::QUOTA_EXCEEDED, *bytes, *limit, &[]),
        E::FenceRequired => (codes::FENCE_REQUIRED, 0, 0, &[]),
        E::HeldByCursor { name, offset } => (codes::HELD_BY_CURSOR, offset.0, 0, name.as_str().as_bytes()),
        E::CursorsFull { limit } => (codes::CURSORS_FULL, *limit, 0, &[]),
        E::Denied { reason: message } => (codes::DENIED, 0, 0, reason_text(message)),
        E::FencesFull { limit } => (codes::FENCES_FULL, *limit, 0, &[]),
        E::Truncated { first } => (codes::TRUNCATED, first.0, 0, &[]),
        E::Unknown => (codes::UNKNOWN, 0, 0, &[]),
        E::SessionExpired => (codes::SESSION_EXPIRED, 0, 0, &[]),
        E::SequenceGap { expected } => (codes::SEQUENCE_GAP, expected.0, 0, &[]),
        E::SequenceTooOld => (codes::SEQUENCE_TOO_OLD, 0, 0, &[]),
        E::TooLarge { bytes, limit } => (codes::TOO_LARGE, *bytes, *limit, &[]),
        E::Checksum => (codes::CHECKSUM, 0, 0, &[]),
        E::NoSuchPartition(partition) => (codes::NO_SUCH_PARTITION, partition.0, 0, &[]),
        E::Ahead { requested, high_water } => (codes::AHEAD, requested.0, high_water.0, &[]),
        E::Unavailable { reason, message } => (codes::UNAVAILABLE, reason.code(), 0, reason_text(message)),
        E::SessionsFull { scope, limit, retry_after } => {
            let code = match scope {
                SessionScope::Partition => codes::PARTITION_SESSIONS_FULL,
                SessionScope::Connection => codes::CONNECTION_SESSIONS_FULL,
            };
            (code, *limit, micros(retry_after), &[])
        }
        E::SequenceReused { offset } => (codes::SEQUENCE_REUSED, offset.0, 0, &[]),
        E::MembersUnchanged { current, retryable, reason: message } => {
            (codes::MEMBERS_UNCHANGED, current.0, u64::from(*retryable), reason_text(message))
        }
        E::NotTransferred { reason, message } => {
            (codes::NOT_TRANSFERRED, reason.code(), 0, reason_text(message))
        }
        E::Invalid { reason, message } => (codes::INVALID, reason.code(), 0, reason_text(message)),
    }
}

/// [`encode_response`] for an append. The record count is stored in the three bytes after the code. `results`
/// comes from [`RecordResults::encoded`].
///
/// # Panics
/// If the response is larger than [`RESPONSE_BYTES_MAX`].
#[inline]
pub fn encode_appended(
    out: &mut Vec<u8>,
    request_id: u64,
    offsets: Offsets,
    position: Position,
    results: Result<&[u8], NoResultReason>,
) {
    let reason_byte;
    // Without results, one byte gives the reason. It is omitted if the partition has no state machine.
    let (code, result) = match results {
        Err(NoResultReason::NoStateMachine) => (codes::APPENDED, None),
        Err(reason) => {
            reason_byte = [reason as u8];
            (codes::APPENDED, Some(&reason_byte[..]))
        }
        Ok(result) => (codes::APPENDED_WITH_RESULTS, Some(result)),
    };
    let len = result.map_or(0, <[u8]>::len);
    assert!(len <= ENCODED_BYTES_MAX, "results of {len} bytes are over the limit");
    // This word is bytes 8 to 15 of the head: the code (1 byte), the record count (3) and the length of `extra` (4).
    let code_and_sizes =
        u64::from(code) | (offsets.len() & 0xff_ffff) << 8 | ((OFFSET_BYTES + len) as u64) << 32;
    let words = [request_id, code_and_sizes, position.index.0, position.generation.0, offsets.start.0];
    out.extend_from_slice(words.map(u64::to_le_bytes).as_flattened());
    if let Some(result) = result {
        out.extend_from_slice(result);
        out.resize(out.len() + len.next_multiple_of(8) - len, 0);
    }
}

fn to_bytes(body: &impl serde::Serialize) -> Vec<u8> {
    postcard::to_vec(body).expect("a response body holds only numbers and strings, so it always serializes")
}

/// Decodes the `extra` bytes of a response. Ignores trailing fields that a later release may have added
/// (`docs/internals/formats/envelope.md`).
fn from_bytes<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    postcard::from_bytes(bytes).map_err(|_| WireError::Field("response to an operation"))
}

/// The size of an append response without a result.
pub const APPENDED_BYTES: usize = HEAD_BYTES + OFFSET_BYTES;
/// The maximum number of bytes that [`encode_response`] appends.
pub const RESPONSE_BYTES_MAX: usize = HEAD_BYTES + OFFSET_BYTES + ENCODED_BYTES_MAX;

const _: () =
    assert!(TEXT_BYTES_MAX as usize <= RESULT_BYTES_MAX, "no text may be longer than the longest result");
const _: () = assert!(ENCODED_BYTES_MAX.is_multiple_of(8), "the longest response needs no padding");

fn decode_response(reader: &mut Reader<'_>) -> Result<DecodedResponse, WireError> {
    let request_id = reader.u64()?;
    let [code, count_low, count_middle, count_high] = reader.chunk()?;
    let count = u32::from_le_bytes([count_low, count_middle, count_high, 0]);
    let extra_len = reader.len()?;
    let a = reader.u64()?;
    let b = reader.u64()?;
    let extra = reader.bytes(extra_len)?;
    reader.zeros(extra_len.next_multiple_of(8) - extra_len, "response padding")?;
    let (words_used, extra_max) = field_limits(code);
    let has_stray_a = words_used < 1 && a != 0;
    let has_stray_b = words_used < 2 && b != 0;
    let has_stray_count = count != 0 && !matches!(code, codes::APPENDED | codes::APPENDED_WITH_RESULTS);
    if has_stray_a || has_stray_b || extra_len > extra_max || has_stray_count {
        return Err(WireError::Field("unused fields of a response"));
    }
    let position = Position::new(Index(a), Generation(b));
    let response = match code {
        codes::APPENDED | codes::APPENDED_WITH_RESULTS => {
            let (first_offset, results) = extra.split_first_chunk().ok_or(WireError::Truncated)?;
            let offsets = Offsets::new(Offset(u64::from_le_bytes(*first_offset)), count);
            let results = match results {
                _ if code == codes::APPENDED_WITH_RESULTS => {
                    RecordResults::decode(results, count).ok_or(WireError::Field("results of an append"))?
                }
                [] => RecordResults::missing(NoResultReason::NoStateMachine),
                [reason @ 1..=4] => RecordResults::missing(NoResultReason::ALL[usize::from(*reason)]),
                _ => return Err(WireError::Field("reason for a missing result")),
            };
            Ok(Reply::Appended { offsets, position, results })
        }
        codes::BOUNDS => Ok(Reply::Bounds(from_bytes(extra)?)),
        codes::WRITER_ACQUIRED => Ok(Reply::WriterAcquired(from_bytes(extra)?)),
        codes::DESCRIBED => Ok(Reply::Described(from_bytes(extra)?)),
        codes::ADMIN => Ok(Reply::Admin(from_bytes(extra)?)),
        codes::SESSION_OPENED => {
            Ok(Reply::SessionOpened { session: SessionId(Reader::new(extra).u64()?), position })
        }
        codes::QUERY_RESULT => Ok(Reply::QueryResult { result: Bytes::copy_from_slice(extra) }),
        codes::ROUTES => Ok(Reply::Routes(routes::decode(a, PartitionId(b), extra)?.into())),
        _ => Err(decode_error(code, a, b, extra)?),
    };
    Ok(DecodedResponse { request_id, response })
}

/// Returns how many of the words `a` and `b` a response with this code uses, and the maximum length of its `extra`.
fn field_limits(code: u8) -> (u8, usize) {
    match code {
        codes::APPENDED => (2, OFFSET_BYTES + 1),
        codes::APPENDED_WITH_RESULTS => (2, OFFSET_BYTES + ENCODED_BYTES_MAX),
        codes::BUSY
        | codes::TOO_LARGE
        | codes::AHEAD
        | codes::PARTITION_SESSIONS_FULL
        | codes::CONNECTION_SESSIONS_FULL
        | codes::BEYOND_END
        | codes::QUOTA_EXCEEDED => (2, 0),
        codes::MEMBERS_UNCHANGED => (2, TEXT_BYTES_MAX as usize),
        codes::DENIED => (0, TEXT_BYTES_MAX as usize),
        codes::SESSION_OPENED => (2, size_of::<u64>()), // the session ID
        codes::ROUTES => (2, RESULT_BYTES_MAX),
        codes::QUERY_RESULT | codes::BOUNDS | codes::WRITER_ACQUIRED | codes::DESCRIBED | codes::ADMIN => {
            (0, RESULT_BYTES_MAX)
        }
        codes::NOT_LEADER
        | codes::UNAVAILABLE
        | codes::INVALID
        | codes::NOT_TRANSFERRED
        | codes::HELD_BY_CURSOR => (1, TEXT_BYTES_MAX as usize),
        codes::TOKEN_TOO_OLD
        | codes::TRUNCATED
        | codes::SEQUENCE_GAP
        | codes::NO_SUCH_PARTITION
        | codes::SEQUENCE_REUSED
        | codes::MISMATCH
        | codes::FENCES_FULL
        | codes::DIVERGED
        | codes::SEALED
        | codes::CURSORS_FULL => (1, 0),
        _ => (0, 0),
    }
}

/// Decodes the error that [`error_fields`] has encoded.
fn decode_error(code: u8, a: u64, b: u64, extra: &[u8]) -> Result<RequestError, WireError> {
    use RequestError as E;
    Ok(match code {
        codes::NOT_LEADER => E::NotLeader {
            hint: (a != 0).then_some(NodeId(a)),
            address: if extra.is_empty() { None } else { Some(text(extra, "leader's address")?) },
        },
        codes::BUSY => E::Busy {
            retry_after: Duration::from_micros(a),
            reason: WireReason::from_code(b).unwrap_or_default(),
        },
        codes::TOKEN_TOO_OLD => E::TokenTooOld { newest: a },
        codes::MISMATCH => E::Mismatch { end: Offset(a) },
        codes::BEYOND_END => E::BeyondEnd { requested: Offset(a), end: Offset(b) },
        codes::DIVERGED => E::Diverged { from: Offset(a) },
        codes::SEALED => E::Sealed { end: Offset(a) },
        codes::LOG_DELETED => E::LogDeleted,
        codes::QUOTA_EXCEEDED => E::QuotaExceeded { bytes: a, limit: b },
        codes::FENCE_REQUIRED => E::FenceRequired,
        codes::HELD_BY_CURSOR => {
            let name = text(extra, "cursor")?.parse().map_err(|_| WireError::Field("name of a cursor"))?;
            E::HeldByCursor { name, offset: Offset(a) }
        }
        codes::CURSORS_FULL => E::CursorsFull { limit: a },
        codes::DENIED => E::Denied { reason: text(extra, "reason")? },
        codes::FENCES_FULL => E::FencesFull { limit: a },
        codes::TRUNCATED => E::Truncated { first: Offset(a) },
        codes::UNKNOWN => E::Unknown,
        codes::SESSION_EXPIRED => E::SessionExpired,
        codes::SEQUENCE_GAP => E::SequenceGap { expected: Sequence(a) },
        codes::SEQUENCE_TOO_OLD => E::SequenceTooOld,
        codes::TOO_LARGE => E::TooLarge { bytes: a, limit: b },
        codes::CHECKSUM => E::Checksum,
        codes::NO_SUCH_PARTITION => E::NoSuchPartition(PartitionId(a)),
        codes::AHEAD => E::Ahead { requested: Index(a), high_water: Index(b) },
        codes::UNAVAILABLE => E::Unavailable {
            reason: WireReason::from_code(a).unwrap_or_default(),
            message: text(extra, "reason")?,
        },
        codes::INVALID => E::Invalid {
            reason: WireReason::from_code(a).unwrap_or_default(),
            message: text(extra, "reason")?,
        },
        codes::PARTITION_SESSIONS_FULL | codes::CONNECTION_SESSIONS_FULL => E::SessionsFull {
            scope: if code == codes::PARTITION_SESSIONS_FULL {
                SessionScope::Partition
            } else {
                SessionScope::Connection
            },
            limit: a,
            retry_after: Duration::from_micros(b),
        },
        codes::SEQUENCE_REUSED => E::SequenceReused { offset: Offset(a) },
        codes::MEMBERS_UNCHANGED if b <= 1 => {
            E::MembersUnchanged { current: Index(a), retryable: b == 1, reason: text(extra, "reason")? }
        }
        codes::NOT_TRANSFERRED => E::NotTransferred {
            reason: WireReason::from_code(a).unwrap_or_default(),
            message: text(extra, "reason")?,
        },
        _ => return Err(WireError::Field("response code")),
    })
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
    let mut reader = Reader::new(meta);
    let log_start = reader.u64()?;
    let committed_end = reader.u64()?;
    let recovery_epoch = reader.u64()?;
    let sealed = reader.u64()?;
    if start > end || log_start > committed_end || sealed > 1 || !reader.is_empty() {
        return Err(WireError::Field("response offsets"));
    }
    let bounds = Bounds {
        start: Offset(log_start),
        end: Offset(committed_end),
        recovery_epoch: RecoveryEpoch(recovery_epoch),
        sealed: sealed == 1,
    };
    let records = if payload.is_empty() { Vec::new() } else { vec![payload] };
    let staleness = staleness.checked_sub(1).map(Duration::from_micros);
    let records =
        Records { offsets, bounds, high_water: Index(high_water), staleness, records, ..Records::default() };
    Ok(DecodedResponse { request_id, response: Ok(Reply::Records(Box::new(records))) })
}

/// Returns the header fields and the metadata of a *Records* frame.
pub fn records_head(request_id: u64, records: &Records) -> ([u64; 5], [[u8; 8]; 4]) {
    let Records { offsets, bounds, high_water, staleness, .. } = records;
    // The field holds the staleness in microseconds plus 1, because 0 means that it is unknown.
    let staleness_field =
        |time: Duration| u64::try_from(time.as_nanos().div_ceil(1000)).unwrap_or(u64::MAX).saturating_add(1);
    let meta =
        [bounds.start.0, bounds.end.0, bounds.recovery_epoch.0, bounds.sealed.into()].map(u64::to_le_bytes);
    ([request_id, offsets.start.0, offsets.end.0, high_water.0, staleness.map_or(0, staleness_field)], meta)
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
