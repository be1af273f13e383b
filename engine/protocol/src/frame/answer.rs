//! Frames of answers.

use super::header::{STATUS_BYTES_MAX, TEXT_BYTES_MAX};
use super::reader::{Reader, cut, text};
use super::reason::Reason;
use super::{FrameHeader, WireError, routes};
use crate::{NodeStatus, Records, Reply, RequestError, Response, SessionScope};
use bytes::Bytes;
use core::time::Duration;
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::{Generation, Index, NodeId, PartitionId, Position, Sequence, SessionId};

const HEAD_BYTES: usize = 32;

/// An answer, with the client's number for the request.
#[derive(Clone, Debug)]
pub struct Answer {
    /// The client's number for the request.
    pub number: u64,
    /// The node's answer.
    pub response: Response,
}

/// Appends a small answer to the metadata of an *Answers* frame.
///
/// # Panics
/// If the answer holds records or a status, which have frames of their own, or a result over
/// [`RESULT_BYTES_MAX`].
pub fn encode_answer(out: &mut Vec<u8>, number: u64, response: &Response) {
    use RequestError as E;
    let session;
    let size;
    let table;
    let reason_text = |why| cut(why, TEXT_BYTES_MAX as usize).as_bytes();
    let micros = |d: &Duration| u64::try_from(d.as_micros()).unwrap_or(u64::MAX);
    let (code, a, b, extra): (u8, u64, u64, &[u8]) = match response {
        Ok(Reply::Appended { position: p, result: None }) => (1, p.index.0, p.generation.0, &[]),
        Ok(Reply::Appended { position: p, result: Some(result) }) => {
            assert!(result.len() <= RESULT_BYTES_MAX, "a result of {} bytes is over the limit", result.len());
            (4, p.index.0, p.generation.0, result)
        }
        Ok(Reply::SessionOpened { session: id, position: p }) => {
            session = id.0.to_le_bytes();
            (2, p.index.0, p.generation.0, &session)
        }
        Ok(Reply::Snapshot { covered: p, bytes }) => {
            size = bytes.to_le_bytes();
            (3, p.index.0, p.generation.0, &size)
        }
        Ok(Reply::Reconfigured { position: p }) => (5, p.index.0, p.generation.0, &[]),
        Ok(Reply::Transferred { leader, generation }) => (6, leader.0, generation.0, &[]),
        Ok(Reply::Drained { leads }) => (7, *leads, 0, &[]),
        Ok(Reply::TimeAccepted { step_ms }) => (15, step_ms.cast_unsigned(), 0, &[]),
        Ok(Reply::Forgotten) => (8, 0, 0, &[]),
        Ok(Reply::Prepared) => (12, 0, 0, &[]),
        Ok(Reply::Raised { level }) => (9, u64::from(*level), 0, &[]),
        Ok(Reply::Answer { answer }) => {
            assert!(
                answer.len() <= RESULT_BYTES_MAX,
                "an answer of {} bytes is over the limit",
                answer.len()
            );
            (10, 0, 0, answer)
        }
        Ok(Reply::Routes(known)) => {
            table = routes::encode(known);
            (11, known.map_version, known.first.0, &table)
        }
        Ok(Reply::Records(_) | Reply::Status(_)) => panic!("records and status have frames of their own"),
        Err(E::NotLeader { hint, address }) => (
            16,
            hint.map_or(0, |n| n.0),
            0,
            cut(address.as_deref().unwrap_or_default(), TEXT_BYTES_MAX as usize).as_bytes(),
        ),
        Err(E::Busy { retry_after, reason }) => (17, micros(retry_after), reason.code(), &[]),
        Err(E::TokenTooOld { newest }) => (18, *newest, 0, &[]),
        Err(E::Mismatch { end }) => (40, end.index.0, end.generation.0, &[]),
        Err(E::FencesFull { limit }) => (41, *limit, 0, &[]),
        Err(E::Truncated { first }) => (19, first.0, 0, &[]),
        Err(E::Unknown) => (20, 0, 0, &[]),
        Err(E::SessionExpired) => (21, 0, 0, &[]),
        Err(E::SequenceGap { expected }) => (22, expected.0, 0, &[]),
        Err(E::SequenceTooOld) => (23, 0, 0, &[]),
        Err(E::TooLarge { bytes, limit }) => (24, *bytes, *limit, &[]),
        Err(E::Checksum) => (25, 0, 0, &[]),
        Err(E::NoSuchPartition(partition)) => (26, partition.0, 0, &[]),
        Err(E::Ahead { asked, high_water }) => (27, asked.0, high_water.0, &[]),
        Err(E::Unavailable { reason, why }) => (28, reason.code(), 0, reason_text(why)),
        Err(E::SessionsFull { scope, limit, retry_after }) => {
            let code = match scope {
                SessionScope::Partition => 30,
                SessionScope::Connection => 31,
            };
            (code, *limit, micros(retry_after), &[])
        }
        Err(E::SequenceReused { index }) => (32, index.0, 0, &[]),
        Err(E::MembersUnchanged { current, again, why }) => {
            (33, current.0, u64::from(*again), reason_text(why))
        }
        Err(E::NotTransferred { reason, why }) => (34, reason.code(), 0, reason_text(why)),
        Err(E::Invalid { reason, why }) => (29, reason.code(), 0, reason_text(why)),
    };
    out.extend_from_slice(&number.to_le_bytes());
    out.extend_from_slice(&[code, 0, 0, 0]);
    out.extend_from_slice(&u32::try_from(extra.len()).unwrap_or(u32::MAX).to_le_bytes());
    out.extend_from_slice(&a.to_le_bytes());
    out.extend_from_slice(&b.to_le_bytes());
    out.extend_from_slice(extra);
    out.resize(out.len() + extra.len().next_multiple_of(8) - extra.len(), 0);
}

/// Most bytes that [`encode_answer`] appends.
pub const ANSWER_BYTES_MAX: usize = HEAD_BYTES + RESULT_BYTES_MAX;

const _: () = assert!(TEXT_BYTES_MAX as usize <= RESULT_BYTES_MAX, "a result is the longest extra part");
const _: () = assert!(RESULT_BYTES_MAX.is_multiple_of(8), "the longest answer needs no padding");

fn answer(r: &mut Reader<'_>) -> Result<Answer, WireError> {
    use RequestError as E;
    let number = r.u64()?;
    let code = r.u8()?;
    r.zeros(3, "reserved bytes of an answer")?;
    let extra_len = r.len()?;
    let (a, b) = (r.u64()?, r.u64()?);
    let extra = r.bytes(extra_len)?;
    r.zeros(extra_len.next_multiple_of(8) - extra_len, "padding of an answer")?;
    let (words, extra_max) = match code {
        1 | 5 | 6 | 17 | 24 | 27 | 30 | 31 | 40 => (2, 0),
        33 => (2, TEXT_BYTES_MAX as usize),
        2 | 3 => (2, 8),
        4 | 11 => (2, RESULT_BYTES_MAX),
        10 => (0, RESULT_BYTES_MAX),
        16 | 28 | 29 | 34 => (1, TEXT_BYTES_MAX as usize),
        7 | 9 | 15 | 18 | 19 | 22 | 26 | 32 | 41 => (1, 0),
        _ => (0, 0),
    };
    if (words < 1 && a != 0) || (words < 2 && b != 0) || extra_len > extra_max {
        return Err(WireError::Field("unused parts of an answer"));
    }
    let position = Position::new(Index(a), Generation(b));
    let response = match code {
        1 => Ok(Reply::Appended { position, result: None }),
        4 => Ok(Reply::Appended { position, result: Some(Bytes::copy_from_slice(extra)) }),
        2 => Ok(Reply::SessionOpened { session: SessionId(Reader::new(extra).u64()?), position }),
        5 => Ok(Reply::Reconfigured { position }),
        6 => Ok(Reply::Transferred { leader: NodeId(a), generation: Generation(b) }),
        7 => Ok(Reply::Drained { leads: a }),
        15 => Ok(Reply::TimeAccepted { step_ms: a.cast_signed() }),
        8 => Ok(Reply::Forgotten),
        12 => Ok(Reply::Prepared),
        9 => Ok(Reply::Raised { level: u32::try_from(a).map_err(|_| WireError::Field("feature level"))? }),
        10 => Ok(Reply::Answer { answer: Bytes::copy_from_slice(extra) }),
        11 => Ok(Reply::Routes(routes::decode(a, PartitionId(b), extra)?.into())),
        3 => Ok(Reply::Snapshot { covered: position, bytes: Reader::new(extra).u64()? }),
        16 => Err(E::NotLeader {
            hint: (a != 0).then_some(NodeId(a)),
            address: if extra.is_empty() { None } else { Some(text(extra, "leader's address")?) },
        }),
        17 => Err(E::Busy {
            retry_after: Duration::from_micros(a),
            reason: Reason::from_code(b).ok_or(WireError::Field("reason of a busy answer"))?,
        }),
        18 => Err(E::TokenTooOld { newest: a }),
        40 => Err(E::Mismatch { end: position }),
        41 => Err(E::FencesFull { limit: a }),
        19 => Err(E::Truncated { first: Index(a) }),
        20 => Err(E::Unknown),
        21 => Err(E::SessionExpired),
        22 => Err(E::SequenceGap { expected: Sequence(a) }),
        23 => Err(E::SequenceTooOld),
        24 => Err(E::TooLarge { bytes: a, limit: b }),
        25 => Err(E::Checksum),
        26 => Err(E::NoSuchPartition(PartitionId(a))),
        27 => Err(E::Ahead { asked: Index(a), high_water: Index(b) }),
        28 => Err(E::Unavailable {
            reason: Reason::from_code(a).unwrap_or_default(),
            why: text(extra, "reason")?,
        }),
        29 => {
            Err(E::Invalid { reason: Reason::from_code(a).unwrap_or_default(), why: text(extra, "reason")? })
        }
        30 | 31 => Err(E::SessionsFull {
            scope: if code == 30 { SessionScope::Partition } else { SessionScope::Connection },
            limit: a,
            retry_after: Duration::from_micros(b),
        }),
        32 => Err(E::SequenceReused { index: Index(a) }),
        33 if b <= 1 => {
            Err(E::MembersUnchanged { current: Index(a), again: b == 1, why: text(extra, "reason")? })
        }
        34 => Err(E::NotTransferred {
            reason: Reason::from_code(a).unwrap_or_default(),
            why: text(extra, "reason")?,
        }),
        _ => return Err(WireError::Field("code of an answer")),
    };
    Ok(Answer { number, response })
}

/// The answers in the metadata of an *Answers* frame. The iterator ends after the first invalid one.
pub fn answers(meta: &[u8]) -> impl Iterator<Item = Result<Answer, WireError>> + use<'_> {
    let mut reader = Reader::new(meta);
    let mut failed = false;
    core::iter::from_fn(move || {
        if failed || reader.is_empty() {
            return None;
        }
        let next = answer(&mut reader);
        failed = next.is_err();
        Some(next)
    })
}

/// The answer in a *Records* frame. The records themselves are not checked: [`Records::decode`] does that.
///
/// # Errors
/// If the frame is not valid.
pub fn decode_records(header: &FrameHeader, payload: Bytes) -> Result<Answer, WireError> {
    let [number, next, high_water, first_readable, staleness] = header.fields;
    let records = if payload.is_empty() { Vec::new() } else { vec![payload] };
    let (next, high_water, first_readable) = (Index(next), Index(high_water), Index(first_readable));
    let staleness = staleness.checked_sub(1).map(Duration::from_micros);
    let records = Records { next, high_water, first_readable, staleness, records };
    Ok(Answer { number, response: Ok(Reply::Records(records)) })
}

/// Returns the fields of a *Records* frame. Only clients that sent a *PatientRead* get the staleness, because others
/// reject it.
pub fn records_fields(number: u64, records: &Records, patient: bool) -> [u64; 5] {
    let micros =
        |time: Duration| u64::try_from(time.as_nanos().div_ceil(1000)).unwrap_or(u64::MAX).saturating_add(1);
    let staleness = records.staleness.filter(|_| patient).map_or(0, micros);
    [number, records.next.0, records.high_water.0, records.first_readable.0, staleness]
}

/// The metadata of a *StatusAnswer* frame; none if the status is over the frame's limit.
pub fn encode_status(status: &NodeStatus) -> Option<Vec<u8>> {
    serde_json::to_vec(status).ok().filter(|json| json.len() <= STATUS_BYTES_MAX as usize)
}

/// The answer in a *StatusAnswer* frame.
///
/// # Errors
/// If the frame is not valid.
pub fn decode_status(header: &FrameHeader, meta: &[u8]) -> Result<Answer, WireError> {
    let [number, 0, 0, 0, 0] = header.fields else {
        return Err(WireError::Field("unused fields of a status"));
    };
    let status: NodeStatus = serde_json::from_slice(meta).map_err(|_| WireError::Field("status"))?;
    Ok(Answer { number, response: Ok(Reply::Status(Box::new(status))) })
}
