//! The payload of a carried entry, which holds the records that have survived compaction.
//! `docs/internals/formats/record.md` specifies it.
//!
//! The payload is a Kafka batch that spans the offsets which the entry covers, followed by a *note* for each record.
//! The note holds the data for which Kafka's format has no field: the time of the append, whether the record is native,
//! and the time since which a tombstone has been carried. [`SetBuilder`] writes such entries, and [`visit_entry`] reads
//! the records of any entry, carried or not.

use crate::kafka::KafkaBatchError::{self, Malformed, TooLarge};
use crate::kafka::{CODEC_MASK, KafkaBatch, RecordView, VARLONG_BYTES_MAX, nullable_bytes, varint};
use bytes::{BufMut, Bytes};
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::{BatchHead, Carried, Control, Offset, Offsets, RecordHeader, RecordKind, ReplicatedMs};

/// The size of the records in a carried entry before compression, unless it has only one. It is below the 1 MiB that
/// Kafka consumers fetch from a partition by default.
pub const ENTRY_BYTES: usize = 768 << 10;
/// An upper bound on the bytes of a record and its note, apart from its key, value and headers.
const RECORD_OVERHEAD_BYTES: usize = 64;
/// The size of a batch's header, from its attributes up to its first record.
const BATCH_HEADER_BYTES: usize = 40;
/// Kafka's code for gzip, the one codec that all clients can read.
#[cfg(feature = "compression")]
const GZIP: u16 = 1;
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
    /// For a tombstone that has been carried, the time of the first cycle that carried it.
    pub carried_since: Option<ReplicatedMs>,
    /// Whether the record was appended through Tidelog's native protocol. It then has neither a key nor headers.
    pub is_native: bool,
    /// Whether the record is stored in a compressed batch.
    pub is_compressed: bool,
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
        StoredRecord { offset, appended_at, carried_since: None, is_native: true, is_compressed: false, view }
    }

    /// An upper bound on the record's size in a carried entry, before compression.
    fn bytes_max(&self) -> usize {
        let RecordView { key, value, headers, .. } = self.view;
        key.map_or(0, <[u8]>::len) + value.map_or(0, <[u8]>::len) + headers.len() + RECORD_OVERHEAD_BYTES
    }

    /// Whether the record fits into a carried entry. Only a record that its producer has compressed can be too large.
    pub fn can_be_carried(&self) -> bool {
        BATCH_HEADER_BYTES + self.bytes_max() <= PAYLOAD_BYTES_MAX
            || SetBuilder::new(0, self.offset).push(self).is_ok()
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
            let is_compressed = batch.attributes & CODEC_MASK != 0;
            batch.visit(|delta, view| {
                let offset = header.offset.plus(delta.into());
                visit(StoredRecord {
                    offset,
                    appended_at,
                    carried_since: None,
                    is_native: false,
                    is_compressed,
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
    let is_compressed = batch.attributes & CODEC_MASK != 0;
    let mut appended_at = ReplicatedMs(0);
    let mut is_valid = true;
    let bytes = batch.visit_records::<true>(|delta, view| {
        let offset = carried.offsets.start.plus(delta.into());
        match read_note(&mut notes, &mut appended_at) {
            Some((is_native, carried_since)) if is_valid && offset < carried.offsets.end => {
                visit(StoredRecord { offset, appended_at, carried_since, is_native, is_compressed, view });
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

/// Appends a zigzag-encoded varint.
fn put_varint(out: &mut Vec<u8>, number: i64) {
    let mut rest = (number << 1 ^ number >> 63).cast_unsigned();
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

fn put_nullable_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    put_varint(out, bytes.map_or(-1, |bytes| (bytes.len() as u64).cast_signed()));
    out.put_slice(bytes.unwrap_or_default());
}

/// The records of the entry that is being filled.
#[derive(Debug, Default)]
struct OpenEntry {
    records: Vec<u8>,
    notes: Vec<u8>,
    count: u32,
    /// The first and the highest timestamp that Kafka consumers see.
    timestamps_ms: Option<(i64, i64)>,
    last_appended_at: ReplicatedMs,
    /// Whether a producer had compressed one of the records. The log would grow if they were stored uncompressed.
    should_compress: bool,
}

impl OpenEntry {
    /// Adds a record. `fields` is only a reusable buffer.
    fn push(&mut self, offset_delta: u64, record: &StoredRecord<'_>, fields: &mut Vec<u8>) {
        let RecordView { timestamp_ms, key, value, headers, .. } = record.view;
        let (base_ms, max_ms) = self.timestamps_ms.get_or_insert((timestamp_ms, timestamp_ms));
        *max_ms = timestamp_ms.max(*max_ms);
        let mut rest = headers;
        let header_count =
            std::iter::from_fn(|| nullable_bytes(&mut rest).and(nullable_bytes(&mut rest))).count();
        fields.clear();
        fields.push(0); // the unused attributes
        put_varint(fields, timestamp_ms.wrapping_sub(*base_ms));
        put_varint(fields, offset_delta.cast_signed());
        put_nullable_bytes(fields, key);
        put_nullable_bytes(fields, value);
        put_varint(fields, (header_count as u64).cast_signed());
        fields.put_slice(headers);
        put_nullable_bytes(&mut self.records, Some(fields.as_slice()));

        let since =
            |later: ReplicatedMs, earlier: ReplicatedMs| later.0.wrapping_sub(earlier.0).cast_signed();
        let flags = if record.is_native { IS_NATIVE } else { 0 }
            | record.carried_since.map_or(0, |_| HAS_CARRIED_SINCE);
        put_varint(&mut self.notes, since(record.appended_at, self.last_appended_at) << FLAG_BITS | flags);
        if let Some(carried_since) = record.carried_since {
            put_varint(&mut self.notes, since(carried_since, record.appended_at));
        }
        self.count += 1;
        self.last_appended_at = record.appended_at;
        self.should_compress |= record.is_compressed;
    }

    /// Returns the payload of an entry that covers `offset_count` offsets, and the length of its batch.
    fn into_payload(self, offset_count: u64) -> (Vec<u8>, usize) {
        let is_too_large = BATCH_HEADER_BYTES + self.records.len() + self.notes.len() > PAYLOAD_BYTES_MAX;
        let compressed = (self.should_compress || is_too_large).then(|| compress(&self.records)).flatten();
        let (codec, records) =
            compressed.filter(|(_, bytes)| bytes.len() < self.records.len()).unwrap_or((0, self.records));
        let (base_ms, max_ms) = self.timestamps_ms.unwrap_or((-1, -1));
        let mut payload = Vec::with_capacity(BATCH_HEADER_BYTES + records.len() + self.notes.len());
        payload.put_u16(codec); // the attributes
        payload.put_u32((offset_count - 1) as u32); // the last offset delta
        payload.put_i64(base_ms);
        payload.put_i64(max_ms);
        payload.put_bytes(0xff, 8 + 2 + 4); // no producer, epoch or sequence
        payload.put_u32(self.count);
        payload.put_slice(&records);
        let batch_bytes = payload.len();
        payload.put_slice(&self.notes);
        (payload, batch_bytes)
    }
}

/// Returns Kafka's code for the codec, and the compressed records.
#[cfg(feature = "compression")]
fn compress(records: &[u8]) -> Option<(u16, Vec<u8>)> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::new(2));
    std::io::Write::write_all(&mut encoder, records).ok()?;
    Some((GZIP, encoder.finish().ok()?))
}

#[cfg(not(feature = "compression"))]
fn compress(_: &[u8]) -> Option<(u16, Vec<u8>)> {
    None
}

/// Builds the carried entries of one cycle, which cover all offsets from its start on.
#[derive(Debug)]
pub struct SetBuilder {
    cycle: u64,
    /// The offsets from the end of the last finished entry up to the last record that was added.
    open_offsets: Offsets,
    open_entry: OpenEntry,
    newest: ReplicatedMs,
    fields: Vec<u8>,
    finished: Vec<Bytes>,
}

impl SetBuilder {
    /// Begins the entries of the cycle with this number.
    pub fn new(cycle: u64, start: Offset) -> SetBuilder {
        SetBuilder {
            cycle,
            open_offsets: Offsets::new(start, 0),
            open_entry: OpenEntry::default(),
            newest: ReplicatedMs(0),
            fields: Vec::new(),
            finished: Vec::new(),
        }
    }

    /// Adds a surviving record.
    ///
    /// # Errors
    /// If the record does not follow the earlier ones, or [cannot be carried](StoredRecord::can_be_carried).
    pub fn push(&mut self, record: &StoredRecord<'_>) -> Result<(), KafkaBatchError> {
        let offset = record.offset;
        let bytes = record.bytes_max();
        if offset < self.open_offsets.end {
            return Err(Malformed);
        }
        // A large record gets an entry that covers only its own offset, so that its size is the same in every cycle.
        let is_large = bytes > ENTRY_BYTES;
        if is_large || offset.0 - self.open_offsets.start.0 >= Carried::OFFSETS_MAX {
            self.finish_at(offset)?;
        } else if self.open_entry.records.len() + bytes > ENTRY_BYTES {
            self.finish_at(self.open_offsets.end)?;
        }
        (self.open_offsets.end, self.newest) = (offset.next(), self.newest.max(record.appended_at));
        if is_large && record.is_native {
            // The record may fill a payload, and so leave no room for a batch around it.
            return self.add_entry(offset.next(), record.view.value.unwrap_or_default(), 0);
        }
        self.open_entry.push(offset.0 - self.open_offsets.start.0, record, &mut self.fields);
        if is_large { self.finish_at(offset.next()) } else { Ok(()) }
    }

    /// Finishes the set at `end`, which must be above every record that was added. `last_appended_at` is the time at
    /// which the record before `end` was appended, whether or not it has survived.
    ///
    /// # Errors
    /// As for [`Self::push`].
    pub fn finish(&mut self, end: Offset, last_appended_at: ReplicatedMs) -> Result<(), KafkaBatchError> {
        self.newest = self.newest.max(last_appended_at);
        self.finish_at(end)
    }

    fn finish_at(&mut self, end: Offset) -> Result<(), KafkaBatchError> {
        while self.open_offsets.start < end {
            let offset_count = Carried::OFFSETS_MAX.min(end.0 - self.open_offsets.start.0);
            let (payload, batch_bytes) = std::mem::take(&mut self.open_entry).into_payload(offset_count);
            self.add_entry(self.open_offsets.start.plus(offset_count), &payload, batch_bytes)?;
        }
        Ok(())
    }

    fn add_entry(&mut self, end: Offset, payload: &[u8], batch_bytes: usize) -> Result<(), KafkaBatchError> {
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(TooLarge);
        }
        let offsets = Offsets { start: self.open_offsets.start, end };
        let carried =
            Carried { offsets, cycle: self.cycle, newest: self.newest, batch_bytes: batch_bytes as u32 };
        let header = RecordHeader::of_control(Control::Carried(carried), Offset::ZERO);
        self.finished.push(header.with_payload(payload).into());
        self.open_offsets = Offsets::new(end, 0);
        Ok(())
    }

    /// Takes the entries that have been finished since the last call, each encoded for an
    /// [import](crate::Write::Import).
    pub fn take_entries(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.finished)
    }
}

#[cfg(test)]
mod tests;
