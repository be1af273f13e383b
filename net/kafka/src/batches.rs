//! Converts between Kafka record batches and log entries.
//!
//! An entry stores a Kafka batch from its attributes onwards (the *payload*). The framing before it is stripped on
//! produce and rebuilt on fetch.

use crate::keyed::RecordTemplate;
use crate::wire::messages::produce::RecordError;
use crate::wire::{Code, Rejection};
use bytes::{Buf, BufMut, Bytes};
use tidelog_node::Batch;
use tidelog_protocol::kafka::{KafkaBatch, KafkaBatchError};
use tidelog_protocol::{Records, carried};
use tidelog_types::record::records_in_buffers;
use tidelog_types::{BatchHead, RecordHeader, RecordKind, checksum};

/// The size of the batch fields before the payload: base offset, length, partition leader epoch, magic and CRC.
pub(crate) const FRAMING_BYTES: usize = 21;
/// The position of the max timestamp field in a payload.
const MAX_TIMESTAMP_RANGE: std::ops::Range<usize> = 14..22;
/// The position of the number of records in a payload.
const RECORD_COUNT_RANGE: std::ops::Range<usize> = 36..40;
/// Kafka's code for zstd in the low three bits of a batch's attributes.
const ZSTD: u8 = 4;
/// The size of the base offset and the length field, which a batch's length does not include.
const LOG_OVERHEAD_BYTES: usize = 12;
/// The only supported version of the record batch format.
const MAGIC: u8 = 2;

pub(crate) fn is_zstd(payload: &[u8]) -> bool {
    payload.get(1).is_some_and(|attributes| attributes & 7 == ZSTD)
}

/// Validates one partition's records in a Produce request, and returns them as a batch to append. If `append_ms` is
/// set, the batch is marked as `LogAppendTime`. Its time is then the timestamp of its entry, which is not known yet.
/// `append_ms` is stored as an estimate of it, because a fetch need not copy a batch whose estimate was right.
///
/// Pass `keyless_records` if the topic requires keys. It collects the records without a key, using no more memory than
/// the batch itself.
pub(crate) fn validate(
    mut bytes: Bytes,
    bytes_max: usize,
    mut keyless_records: Option<&mut Vec<RecordError>>,
    append_ms: Option<i64>,
) -> Result<Batch, Rejection> {
    let total_bytes = bytes.len();
    let invalid = |reason: &str| Code::INVALID_RECORD.with_message(reason);
    let too_large = || {
        Code::MESSAGE_TOO_LARGE
            .with_message(format!("a batch or record exceeds this topic's limit of {bytes_max} bytes"))
    };
    if total_bytes < FRAMING_BYTES {
        return Err(invalid("the request contains no record batch"));
    }
    let _offset = bytes.get_i64();
    let length = bytes.get_u32();
    let _epoch = bytes.get_i32();
    let magic = bytes.get_u8();
    let crc = bytes.get_u32();
    if magic != MAGIC || length as usize != total_bytes - LOG_OVERHEAD_BYTES {
        return Err(invalid(
            "a produce request must contain exactly one record batch (magic 2) per partition",
        ));
    } else if total_bytes > bytes_max {
        return Err(too_large());
    } else if checksum(&bytes) != crc {
        return Err(Code::CORRUPT_MESSAGE.into());
    }
    let to_rejection = |error| {
        if error == KafkaBatchError::TooLarge { Code::MESSAGE_TOO_LARGE } else { Code::INVALID_RECORD }
            .with_message(error)
    };
    let batch = KafkaBatch::parse(bytes.clone()).map_err(to_rejection)?;
    // `APPEND_TIME` and all higher attribute bits, which include the transactional and control flags, must be clear.
    if batch.attributes >= KafkaBatch::APPEND_TIME {
        return Err(invalid(
            "transactional and control batches are not supported, and only the broker may set LogAppendTime",
        ));
    } else if batch.producer_id >= 0 && (batch.producer_epoch < 0 || batch.first_sequence < 0) {
        return Err(invalid("a batch with a producer ID must have a producer epoch and a sequence number"));
    }
    let mut largest_value_bytes = 0;
    let mut largest_record_bytes = 0;
    let mut max_ms = i64::MIN;
    batch
        .visit(|index, record| {
            max_ms = max_ms.max(record.timestamp_ms);
            largest_value_bytes = largest_value_bytes.max(record.value.map_or(0, <[u8]>::len));
            largest_record_bytes = largest_record_bytes.max(record.content_bytes());
            if let (None, Some(errors)) = (record.key, &mut keyless_records)
                && errors.len() < total_bytes / size_of::<RecordError>()
            {
                errors.push(RecordError { batch_index: index.cast_signed(), message: None });
            }
        })
        .map_err(to_rejection)?;
    if largest_value_bytes > bytes_max {
        return Err(too_large());
    } else if largest_record_bytes > carried::RECORD_BYTES_MAX {
        // Any topic may be compacted later, and such a record could then stop its compaction.
        let reason = format!("a record's key, value and headers exceed {} bytes", carried::RECORD_BYTES_MAX);
        return Err(Code::MESSAGE_TOO_LARGE.with_message(reason));
    } else if keyless_records.is_some_and(|errors| !errors.is_empty()) {
        return Err(invalid("every record in a compacted topic must have a key"));
    }
    if let Some(append_time_ms) = append_ms {
        bytes = with_append_time(&bytes, append_time_ms).into();
    } else if bytes[MAX_TIMESTAMP_RANGE] != max_ms.to_be_bytes() {
        // Lookups by time rely on this field, which some producers leave unset. Kafka corrects it too.
        let mut corrected = bytes.to_vec();
        corrected[MAX_TIMESTAMP_RANGE].copy_from_slice(&max_ms.to_be_bytes());
        bytes = corrected.into();
    }
    Ok(Batch::from_parts(BatchHead { format: BatchHead::KAFKA, count: batch.count }, bytes))
}

/// Returns a copy of a valid payload, in which all records have the log append time `append_ms`.
fn with_append_time(payload: &[u8], append_ms: i64) -> Vec<u8> {
    let mut stamped = payload.to_vec();
    stamped[1] |= KafkaBatch::APPEND_TIME as u8;
    stamped[MAX_TIMESTAMP_RANGE].copy_from_slice(&append_ms.to_be_bytes());
    stamped
}

/// Whether a stored payload has `LogAppendTime`, and an estimate of that time that differs from `append_ms`.
fn has_other_append_time(payload: &[u8], append_ms: i64) -> bool {
    payload.get(MAX_TIMESTAMP_RANGE).is_some_and(|stored_ms| {
        payload[1] & KafkaBatch::APPEND_TIME as u8 != 0 && stored_ms != append_ms.to_be_bytes()
    })
}

/// Returns the header and payload of each entry in a read response that holds requested records, or covers their
/// offsets in a compacted log. Internal entries, such as Raft's, are skipped.
pub(crate) fn data_entries(response: &Records) -> Result<Vec<(RecordHeader, Bytes)>, Code> {
    let mut entries = Vec::new();
    for entry in records_in_buffers(&response.records) {
        let (header, buffer, payload) = entry.or(Err(Code::STORAGE_ERROR))?;
        if matches!(header.kind, RecordKind::Data | RecordKind::Carried)
            && header.covered_offsets().end > response.offsets.start
        {
            entries.push((header, buffer.slice_ref(payload)));
        }
    }
    Ok(entries)
}

/// The number of records in a data entry or a carried entry.
pub(crate) fn record_count(header: &RecordHeader, payload: &[u8]) -> u32 {
    match header.carried() {
        None => header.batch.count,
        Some(carried) if carried.batch_bytes == 0 => 1,
        Some(_) => {
            payload.get(RECORD_COUNT_RANGE).and_then(|mut count| count.try_get_u32().ok()).unwrap_or(0)
        }
    }
}

/// Appends an entry to `out` as one Kafka record batch. An entry in Kafka's format keeps its producer's CRC, which the
/// consumer verifies, unless its log append time has to be corrected.
pub(crate) fn encode_entry(out: &mut Vec<u8>, header: &RecordHeader, payload: &[u8]) -> Result<(), Code> {
    let converted;
    let is_kafka = header.batch.format == BatchHead::KAFKA;
    let append_ms = header.timestamp.0.cast_signed();
    let (payload, crc) = if let Some(carried) = header.carried() {
        header.verify_payload(payload).or(Err(Code::STORAGE_ERROR))?;
        let batch = if carried.batch_bytes == 0 {
            let as_data = RecordHeader { batch: BatchHead::ONE, timestamp: carried.newest, ..*header };
            converted = convert_native(&as_data, payload);
            &converted[..]
        } else {
            payload.get(..carried.batch_bytes as usize).ok_or(Code::STORAGE_ERROR)?
        };
        (batch, checksum(batch))
    } else if is_kafka && !has_other_append_time(payload, append_ms) {
        (payload, header.payload_crc)
    } else {
        header.verify_payload(payload).or(Err(Code::STORAGE_ERROR))?;
        converted =
            if is_kafka { with_append_time(payload, append_ms) } else { convert_native(header, payload) };
        (&converted[..], checksum(&converted))
    };
    out.put_u64(header.covered_offsets().start.0);
    out.put_u32((FRAMING_BYTES - LOG_OVERHEAD_BYTES + payload.len()) as u32);
    out.put_i32(-1); // no partition leader epoch
    out.put_u8(MAGIC);
    out.put_u32(crc);
    out.put_slice(payload);
    Ok(())
}

/// Converts records that were appended through Tidelog's native protocol to a payload in Kafka's format, with null keys
/// and the log append time as their timestamp.
fn convert_native(header: &RecordHeader, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(payload.len() + 64);
    let values = header.batch.records(payload).map(Some);
    RecordTemplate::default().encode(&mut out, header.timestamp.0, header.batch.count, values);
    out
}
