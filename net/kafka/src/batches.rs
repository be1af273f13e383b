//! Record batches between Kafka's framing and the entries of a log.

use crate::wire::messages::produce::RecordError;
use crate::wire::{Code, Refusal, put_varint};
use bytes::{Buf, BufMut, Bytes};
use tidelog::Batch;
use tidelog_protocol::Records;
use tidelog_protocol::kafka::{KafkaBatch, KafkaBatchError};
use tidelog_types::record::in_pieces;
use tidelog_types::{BatchHead, RecordHeader, RecordKind, checksum};

/// The bytes before the payload: offset, length, leader's epoch, magic and checksum.
pub(crate) const FRAMING_BYTES: usize = 21;
/// The place of the newest timestamp in a payload.
const NEWEST_TIME: std::ops::Range<usize> = 14..22;
const ZSTD: u8 = 4;

pub(crate) fn is_zstd(payload: &[u8]) -> bool {
    payload.get(1).is_some_and(|attributes| attributes & 7 == ZSTD)
}

/// Checks the records of a Produce request for one partition. With `append_ms`, they all get that time.
/// If records need keys, `keyless` gets those that have none, in no more memory than the batch has.
pub(crate) fn admit(
    mut bytes: Bytes,
    limit: usize,
    mut keyless: Option<&mut Vec<RecordError>>,
    append_ms: Option<i64>,
) -> Result<Batch, Refusal> {
    let (all, invalid) = (bytes.len(), |why: &str| Code::INVALID_RECORD.because(why));
    let too_large = || {
        Code::MESSAGE_TOO_LARGE
            .because(format!("a batch and a record of this topic have at most {limit} bytes"))
    };
    if all < FRAMING_BYTES {
        return Err(invalid("the request has no batch"));
    }
    let (_offset, length, _epoch, magic, crc) =
        (bytes.get_i64(), bytes.get_u32(), bytes.get_i32(), bytes.get_u8(), bytes.get_u32());
    if magic != 2 || length as usize != all - 12 {
        return Err(invalid("a partition takes exactly one batch of version 2"));
    } else if all > limit {
        return Err(too_large());
    } else if checksum(&bytes) != crc {
        return Err(Code::CORRUPT_MESSAGE.into());
    }
    let refusal = |error| {
        if error == KafkaBatchError::TooLarge { Code::MESSAGE_TOO_LARGE } else { Code::INVALID_RECORD }
            .because(error)
    };
    let head = KafkaBatch::parse(bytes.clone()).map_err(refusal)?;
    if head.attributes >= KafkaBatch::APPEND_TIME {
        return Err(invalid(
            "transactional and control batches are not supported, and only a broker sets the append time",
        ));
    } else if head.producer_id >= 0 && (head.producer_epoch < 0 || head.first_sequence < 0) {
        return Err(invalid("the batch of a producer needs an epoch and a sequence"));
    }
    let mut largest = 0;
    head.visit(|number, record| {
        largest = largest.max(record.value.map_or(0, <[u8]>::len));
        if let (None, Some(found)) = (record.key, &mut keyless)
            && found.len() < all / size_of::<RecordError>()
        {
            found.push(RecordError { number: number.cast_signed(), message: None });
        }
    })
    .map_err(refusal)?;
    if largest > limit {
        return Err(too_large());
    } else if keyless.is_some_and(|found| !found.is_empty()) {
        return Err(invalid("each record of a compacted topic needs a key"));
    }
    if let Some(now) = append_ms {
        let mut stamped = bytes.to_vec();
        stamped[1] |= KafkaBatch::APPEND_TIME as u8;
        stamped[NEWEST_TIME].copy_from_slice(&now.to_be_bytes());
        bytes = stamped.into();
    }
    Ok(Batch::from_parts(BatchHead { format: BatchHead::KAFKA, count: head.count }, bytes))
}

/// The entries with the records of an answer.
pub(crate) fn entries(answer: &Records) -> Result<Vec<(RecordHeader, Bytes)>, Code> {
    let mut entries = Vec::new();
    for entry in in_pieces(&answer.records) {
        let (header, piece, payload) = entry.or(Err(Code::STORAGE_ERROR))?;
        if header.kind == RecordKind::Data && header.offsets().end > answer.offsets.start {
            entries.push((header, piece.slice_ref(payload)));
        }
    }
    Ok(entries)
}

/// Appends an entry as one batch. The consumer checks a Kafka batch against the checksum of its producer.
pub(crate) fn put(out: &mut Vec<u8>, header: &RecordHeader, payload: &[u8]) -> Result<(), Code> {
    let converted;
    let (payload, crc) = if header.batch.format == BatchHead::KAFKA {
        (payload, header.payload_crc)
    } else {
        header.check(payload).or(Err(Code::STORAGE_ERROR))?;
        converted = convert(header, payload);
        (&converted[..], checksum(&converted))
    };
    out.put_u64(header.offset.0);
    out.put_u32((FRAMING_BYTES - 12 + payload.len()) as u32);
    out.put_i32(-1);
    out.put_u8(2);
    out.put_u32(crc);
    out.put_slice(payload);
    Ok(())
}

/// Returns native records as a payload of Kafka's format, without keys, and with their append time.
fn convert(header: &RecordHeader, payload: &[u8]) -> Vec<u8> {
    let (mut out, mut fields) = (Vec::with_capacity(payload.len() + 64), Vec::new());
    out.put_u16(KafkaBatch::APPEND_TIME);
    out.put_u32(header.batch.count - 1);
    (0..2).for_each(|_| out.put_u64(header.timestamp.0));
    out.put_bytes(0xff, 8 + 2 + 4); // no producer, epoch or sequence
    out.put_u32(header.batch.count);
    // Numbers are in zigzag form: doubled, and 1 for null.
    for (number, value) in (0..).zip(header.batch.records(payload)) {
        fields.clear();
        [0, 0, 2 * number, 1, 2 * value.len() as u64]
            .into_iter()
            .for_each(|field| put_varint(&mut fields, field));
        put_varint(&mut out, 2 * (fields.len() + value.len() + 1) as u64);
        [&fields, value, &[0]].into_iter().for_each(|part| out.put_slice(part));
    }
    out
}
