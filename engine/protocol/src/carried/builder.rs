//! [`SetBuilder`] encodes the survivors of a compaction cycle as carried entries.
//!
//! The entries should not be larger than the records were before. So they keep the codec of their records, and the
//! records of a compressed batch stay in one entry if they can, because they may compress well only together.

use super::{
    BATCH_HEADER_BYTES, ENTRY_BYTES, FLAG_BITS, HAS_CARRIED_SINCE, IS_NATIVE, RECORD_OVERHEAD_BYTES,
    StoredRecord,
};
use crate::kafka::KafkaBatchError::{self, Malformed, TooLarge};
use crate::kafka::{CODEC_MASK, DECOMPRESSED_BYTES_MAX, RecordView, nullable_bytes};
use bytes::{BufMut, Bytes};
use std::ops::Range;
use tidelog_types::limits::{PAYLOAD_BYTES_MAX, RECORDS_MAX};
use tidelog_types::{
    Carried, Control, Cycle, Generation, Offset, Offsets, RecordHeader, RecordMs, RecoveryEpoch, ReplicatedMs,
};

/// Compresses the records of a batch with the codec that has this code in Kafka. With `None`, they stay uncompressed.
pub type Compress = fn(codec: u16, records: &[u8]) -> Option<Vec<u8>>;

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

/// A record that is in no finished entry yet. See [`StoredRecord`] for its fields.
#[derive(Debug)]
struct Survivor {
    offset: Offset,
    timestamp_ms: i64,
    appended_at: ReplicatedMs,
    carried_since: Option<ReplicatedMs>,
    is_native: bool,
    codec: u16,
    /// The position of its encoded key, value and headers in [`Survivors::contents`].
    content: Range<usize>,
}

/// The records of the entry that is being filled.
#[derive(Debug, Default)]
struct Survivors {
    records: Vec<Survivor>,
    contents: Vec<u8>,
}

impl Survivors {
    /// An upper bound on the size of the encoded records before compression.
    fn bytes_max(&self) -> usize {
        // A record also has a length, attributes and two deltas, which take at most this much.
        self.contents.len() + 21 * self.records.len()
    }

    fn push(&mut self, record: &StoredRecord<'_>) {
        let StoredRecord { offset, appended_at, carried_since, is_native, codec, view } = *record;
        let RecordView { timestamp_ms, key, value, headers, .. } = view;
        let mut rest = headers;
        let header_count =
            std::iter::from_fn(|| nullable_bytes(&mut rest).and(nullable_bytes(&mut rest))).count();
        let start = self.contents.len();
        put_nullable_bytes(&mut self.contents, key);
        put_nullable_bytes(&mut self.contents, value);
        put_varint(&mut self.contents, (header_count as u64).cast_signed());
        self.contents.put_slice(headers);
        let content = start..self.contents.len();
        self.records.push(Survivor {
            offset,
            timestamp_ms,
            appended_at,
            carried_since,
            is_native,
            codec,
            content,
        });
    }
}

/// Returns the codec in which most bytes of the compressed `records` were stored, or 0 if none was compressed.
fn main_codec(records: &[Survivor]) -> u16 {
    let mut bytes_by_codec = [0; CODEC_MASK as usize + 1];
    records.iter().for_each(|record| bytes_by_codec[usize::from(record.codec)] += record.content.len());
    let codecs = (1..=CODEC_MASK).filter(|codec| bytes_by_codec[usize::from(*codec)] > 0);
    codecs.max_by_key(|codec| bytes_by_codec[usize::from(*codec)]).unwrap_or(0)
}

/// Returns the payload of an entry that covers `offsets`, and the length of its batch.
fn encode(records: &[Survivor], contents: &[u8], offsets: Offsets, compress: Compress) -> (Vec<u8>, usize) {
    let base_ms = records.first().map_or(-1, |first| first.timestamp_ms);
    let since = |later: ReplicatedMs, earlier: ReplicatedMs| later.0.wrapping_sub(earlier.0).cast_signed();
    let mut body = Vec::new();
    let mut notes = Vec::new();
    let mut deltas = Vec::new();
    let mut last_appended_at = ReplicatedMs(0);
    for record in records {
        deltas.clear();
        deltas.push(0); // the unused attributes
        put_varint(&mut deltas, record.timestamp_ms.wrapping_sub(base_ms));
        put_varint(&mut deltas, (record.offset.0 - offsets.start.0).cast_signed());
        put_varint(&mut body, ((deltas.len() + record.content.len()) as u64).cast_signed());
        body.put_slice(&deltas);
        body.put_slice(&contents[record.content.clone()]);

        let flags = if record.is_native { IS_NATIVE } else { 0 }
            | record.carried_since.map_or(0, |_| HAS_CARRIED_SINCE);
        put_varint(&mut notes, since(record.appended_at, last_appended_at) << FLAG_BITS | flags);
        if let Some(carried_since) = record.carried_since {
            put_varint(&mut notes, since(carried_since, record.appended_at));
        }
        last_appended_at = record.appended_at;
    }
    let codec = main_codec(records);
    let compressed =
        (codec > 0).then(|| compress(codec, &body)).flatten().filter(|bytes| bytes.len() < body.len());
    let (codec, body) = compressed.map_or((0, body), |compressed| (codec, compressed));
    let mut payload = Vec::with_capacity(BATCH_HEADER_BYTES + body.len() + notes.len());
    payload.put_u16(codec); // the attributes
    payload.put_u32((offsets.len() - 1) as u32); // the last offset delta
    payload.put_i64(base_ms);
    payload.put_i64(records.iter().map(|record| record.timestamp_ms).max().unwrap_or(-1));
    payload.put_bytes(0xff, 8 + 2 + 4); // no producer, epoch or sequence
    payload.put_u32(records.len() as u32);
    payload.put_slice(&body);
    let batch_bytes = payload.len();
    payload.put_slice(&notes);
    (payload, batch_bytes)
}

/// Builds the carried entries of one cycle, which cover all offsets from its start on.
#[derive(Debug)]
pub struct SetBuilder {
    compress: Compress,
    recovery_epoch: RecoveryEpoch,
    cycle: Cycle,
    newest: ReplicatedMs,
    /// The offsets from the end of the last finished entry up to the last record that was added.
    open_offsets: Offsets,
    open: Survivors,
    /// Whether a record of the current batch has been added.
    is_within_batch: bool,
    finished: Vec<Bytes>,
}

impl SetBuilder {
    /// Begins the entries of the cycle with this number, whose set covers `offsets`. The records are read in
    /// `recovery_epoch`, and the leader rejects the entries if a later recovery has lost any of them.
    pub fn new(
        number: u64,
        offsets: Offsets,
        recovery_epoch: RecoveryEpoch,
        compress: Compress,
    ) -> SetBuilder {
        let cycle = Cycle { number, end: offsets.end, oldest_tombstone: ReplicatedMs(0) };
        let offsets = Offsets::new(offsets.start, 0);
        SetBuilder::after(
            Carried { offsets, cycle, newest: ReplicatedMs(0), batch_bytes: 0, record_time: RecordMs(0) },
            recovery_epoch,
            compress,
        )
    }

    /// Continues the cycle whose last entry is `last`.
    pub fn after(last: Carried, recovery_epoch: RecoveryEpoch, compress: Compress) -> SetBuilder {
        SetBuilder {
            compress,
            recovery_epoch,
            cycle: last.cycle,
            newest: last.newest,
            open_offsets: Offsets::new(last.offsets.end, 0),
            open: Survivors::default(),
            is_within_batch: false,
            finished: Vec::new(),
        }
    }

    /// The cycle as of the last finished entry.
    pub fn cycle(&self) -> Cycle {
        self.cycle
    }

    /// The offsets from which records may still be added.
    pub fn remaining(&self) -> Offsets {
        Offsets { start: self.open_offsets.end, end: self.cycle.end }
    }

    /// Says that the next records come from another batch than the previous ones.
    pub fn begin_batch(&mut self) {
        self.is_within_batch = false;
    }

    /// Adds a surviving record.
    ///
    /// # Errors
    /// If the record is not among the [remaining](Self::remaining) ones, or a record exceeds
    /// [`RECORD_BYTES_MAX`](super::RECORD_BYTES_MAX) even after compression.
    pub fn push(&mut self, record: &StoredRecord<'_>) -> Result<(), KafkaBatchError> {
        let offset = record.offset;
        if offset < self.open_offsets.end || offset >= self.cycle.end {
            return Err(Malformed);
        }
        let bytes = record.view.content_bytes() + RECORD_OVERHEAD_BYTES;
        // Such a record may fill a payload, and so leave no room for a batch around it.
        let is_bare = record.is_native && BATCH_HEADER_BYTES + bytes > PAYLOAD_BYTES_MAX;
        let is_compressed_with_last = std::mem::replace(&mut self.is_within_batch, true) && record.codec > 0;
        let entry_bytes = if is_compressed_with_last { DECOMPRESSED_BYTES_MAX } else { ENTRY_BYTES };
        if is_bare || offset.0 - self.open_offsets.start.0 >= Carried::OFFSETS_MAX {
            self.finish_at(offset)?;
        } else if self.open.bytes_max() + bytes > entry_bytes
            || self.open.records.len() == RECORDS_MAX as usize
        {
            self.finish_at(self.open_offsets.end)?;
        }
        if is_bare {
            self.newest = self.newest.max(record.appended_at);
            self.add_entry(offset.next(), record.view.value.unwrap_or_default(), 0);
        } else {
            self.open.push(record);
        }
        self.open_offsets.end = offset.next();
        Ok(())
    }

    /// Finishes the entries up to `end`, which must be above every record that was added. `last_appended_at` is the
    /// time at which the record before `end` was appended, whether or not it has survived.
    ///
    /// # Errors
    /// As for [`Self::push`].
    pub fn finish(&mut self, end: Offset, last_appended_at: ReplicatedMs) -> Result<(), KafkaBatchError> {
        self.newest = self.newest.max(last_appended_at);
        self.finish_at(end)
    }

    fn finish_at(&mut self, end: Offset) -> Result<(), KafkaBatchError> {
        while self.open_offsets.start < end {
            let Survivors { records, contents } = std::mem::take(&mut self.open);
            self.add_batches(
                &records,
                &contents,
                end.min(self.open_offsets.start.plus(Carried::OFFSETS_MAX)),
            )?;
        }
        Ok(())
    }

    /// Adds an entry with `records` that ends at `end`, or several if they compress too badly for one.
    fn add_batches(
        &mut self,
        records: &[Survivor],
        contents: &[u8],
        end: Offset,
    ) -> Result<(), KafkaBatchError> {
        let offsets = Offsets { start: self.open_offsets.start, end };
        let (payload, batch_bytes) = encode(records, contents, offsets, self.compress);
        if payload.len() > PAYLOAD_BYTES_MAX {
            drop(payload);
            let (first_half, second_half) = records.split_at(records.len() / 2);
            self.add_batches(first_half, contents, first_half.last().ok_or(TooLarge)?.offset.next())?;
            return self.add_batches(second_half, contents, end);
        }
        let oldest_tombstone = &mut self.cycle.oldest_tombstone;
        let carried_since = records.iter().filter_map(|record| record.carried_since);
        *oldest_tombstone =
            carried_since.chain(Some(*oldest_tombstone).filter(|time| time.0 > 0)).min().unwrap_or_default();
        self.newest = records.iter().map(|record| record.appended_at).fold(self.newest, Ord::max);
        self.add_entry(end, &payload, batch_bytes);
        Ok(())
    }

    fn add_entry(&mut self, end: Offset, payload: &[u8], batch_bytes: usize) {
        let offsets = Offsets { start: self.open_offsets.start, end };
        let carried = Carried {
            offsets,
            cycle: self.cycle,
            newest: self.newest,
            batch_bytes: batch_bytes as u32,
            record_time: RecordMs::UNKNOWN,
        };
        let generation = Generation::ZERO.plus_recovery_epochs(self.recovery_epoch.0);
        let header =
            RecordHeader { generation, ..RecordHeader::of_control(Control::Carried(carried), Offset::ZERO) };
        self.finished.push(header.with_payload(payload).into());
        self.open_offsets = Offsets::new(end, 0);
    }

    /// Takes the entries that have been finished since the last call, each encoded for an
    /// [import](crate::Write::Import).
    pub fn take_entries(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.finished)
    }
}
