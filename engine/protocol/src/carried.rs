//! The payload of a carried entry, which holds the records that have survived compaction.
//! `docs/internals/formats/record.md` specifies it.
//!
//! The payload is a Kafka batch that spans the offsets which the entry covers, followed by a *note* for each record.
//! The note holds the data for which Kafka's format has no field: the time of the append, whether the record is native,
//! and the time since which a tombstone has been carried. [`SetBuilder`] writes such entries, and [`visit_entry`] reads
//! the records of any entry, carried or not.

mod builder;

pub use builder::{Compress, SetBuilder};

use crate::kafka::KafkaBatchError::{self, Malformed};
use crate::kafka::{CODEC_MASK, KafkaBatch, RecordView, VARLONG_BYTES_MAX, varint};
use bytes::Bytes;
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::{BatchHead, Carried, Offset, RecordHeader, RecordKind, ReplicatedMs};

/// The usual size of the records in a carried entry before compression. It is below the 1 MiB that Kafka consumers
/// fetch from a partition by default.
pub const ENTRY_BYTES: usize = 768 << 10;
/// An upper bound on the bytes of a record and its note, apart from its key, value and headers.
const RECORD_OVERHEAD_BYTES: usize = 64;
/// The size of a batch's header, from its attributes up to its first record.
const BATCH_HEADER_BYTES: usize = 40;
/// The most bytes of key, value and headers with which a Kafka record always fits into a carried entry.
pub const RECORD_BYTES_MAX: usize = PAYLOAD_BYTES_MAX - BATCH_HEADER_BYTES - RECORD_OVERHEAD_BYTES;
/// The flags in the low bits of a note.
const IS_NATIVE: i64 = 1;
const HAS_CARRIED_SINCE: i64 = 2;
const FLAG_BITS: u32 = 2;

/// A record as a log stores it, in a data entry or in a carried entry.
#[derive(Clone, Copy, Debug)]
pub struct StoredRecord<'a> {
    /// The record's offset.
    pub offset: Offset,
    /// The replicated time at which the record was appended.
    pub appended_at: ReplicatedMs,
    /// For a tombstone that has been carried, the time at which the first cycle that carried it ended. In that cycle's
    /// own set it is [`Cycle::WHEN_ENDED`](tidelog_types::Cycle::WHEN_ENDED).
    pub carried_since: Option<ReplicatedMs>,
    /// Whether the record was appended through Tidelog's native protocol. It then has neither a key nor headers.
    pub is_native: bool,
    /// Kafka's code for the compression of the record's batch, or 0 if the batch is not compressed.
    pub codec: u16,
    /// The record as a Kafka consumer sees it.
    pub view: RecordView<'a>,
}

impl<'a> StoredRecord<'a> {
    /// Returns a native record with this payload.
    pub fn native(offset: Offset, appended_at: ReplicatedMs, payload: &'a Bytes) -> Self {
        StoredRecord::native_part(offset, appended_at, payload, payload)
    }

    /// Returns a native record. `value` must be a part of `payload`.
    fn native_part(offset: Offset, appended_at: ReplicatedMs, value: &'a [u8], payload: &'a Bytes) -> Self {
        let timestamp_ms = appended_at.0.cast_signed();
        let view = RecordView { timestamp_ms, key: None, value: Some(value), headers: &[], body: payload };
        StoredRecord { offset, appended_at, carried_since: None, is_native: true, codec: 0, view }
    }
}

/// Calls `visit` with each record of a data entry or a carried entry, in order. Other entries have no records. Returns
/// the size of the records after decompression. The payload's checksum is not verified.
///
/// # Errors
/// If the payload does not match the header. Some records may already have been visited.
pub fn visit_entry(
    header: &RecordHeader,
    payload: &Bytes,
    mut visit: impl FnMut(StoredRecord<'_>),
) -> Result<usize, KafkaBatchError> {
    let appended_at = header.timestamp;
    match header.kind {
        RecordKind::Carried => visit_carried(header.carried().ok_or(Malformed)?, payload, visit),
        RecordKind::Data if header.batch.format == BatchHead::KAFKA => {
            let batch = KafkaBatch::parse_stored(payload.clone(), appended_at)?;
            let codec = batch.attributes & CODEC_MASK;
            batch.visit(|delta, view| {
                let offset = header.offset.plus(delta.into());
                visit(StoredRecord {
                    offset,
                    appended_at,
                    carried_since: None,
                    is_native: false,
                    codec,
                    view,
                });
            })
        }
        RecordKind::Data => {
            for (offset, value) in header.offsets().into_iter().zip(header.batch.records(payload)) {
                visit(StoredRecord::native_part(offset, appended_at, value, payload));
            }
            Ok(payload.len())
        }
        _ => Ok(0),
    }
}

fn visit_carried(
    carried: Carried,
    payload: &Bytes,
    mut visit: impl FnMut(StoredRecord<'_>),
) -> Result<usize, KafkaBatchError> {
    if carried.batch_bytes == 0 {
        visit(StoredRecord::native(carried.offsets.start, carried.newest, payload));
        return Ok(payload.len());
    }
    let (batch, mut notes) = payload.split_at_checked(carried.batch_bytes as usize).ok_or(Malformed)?;
    let batch = KafkaBatch::parse_header::<true>(payload.slice_ref(batch))?;
    let codec = batch.attributes & CODEC_MASK;
    let mut appended_at = ReplicatedMs(0);
    let mut is_valid = true;
    let bytes = batch.visit_records::<true>(|delta, view| {
        let offset = carried.offsets.start.plus(delta.into());
        match read_note(&mut notes, &mut appended_at) {
            Some((is_native, carried_since)) if is_valid && offset < carried.offsets.end => {
                visit(StoredRecord { offset, appended_at, carried_since, is_native, codec, view });
            }
            _ => is_valid = false,
        }
    })?;
    if is_valid && notes.is_empty() { Ok(bytes) } else { Err(Malformed) }
}

/// Consumes a record's note, and advances `appended_at` from the time of the previous record to that of this one.
/// Returns whether the record is native, and the time since which it has been carried.
fn read_note(notes: &mut &[u8], appended_at: &mut ReplicatedMs) -> Option<(bool, Option<ReplicatedMs>)> {
    let note = varint(notes, VARLONG_BYTES_MAX)?;
    appended_at.0 = appended_at.0.wrapping_add_signed(note >> FLAG_BITS);
    let carried_since = match note & HAS_CARRIED_SINCE {
        0 => None,
        _ => Some(ReplicatedMs(appended_at.0.wrapping_add_signed(varint(notes, VARLONG_BYTES_MAX)?))),
    };
    Some((note & IS_NATIVE != 0, carried_since))
}

#[cfg(test)]
mod tests;
