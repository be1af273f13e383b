//! The records of the simulated Kafka producers, in [Kafka's batch format](https://kafka.apache.org/documentation/#recordbatch).
//! This module shares no code with the product, and supports no compression.
//!
//! A record's only header holds its [`Label`], because a tombstone has no value that could. The label determines
//! everything else in the record, so any copy of it can be checked by itself.

use crate::payload::{AppendId, Label};
use bytes::{Buf, BufMut, Bytes};
use std::ops::Range;
use tidelog_sim::Random;

/// The client ids in the labels of Kafka records.
pub(crate) const PRODUCER_IDS: Range<u64> = 1 << 16..1 << 17;
/// Half of the records have one of a few keys, which are overwritten all the time. The others have one of many, so
/// that some values and tombstones outlast several compaction cycles. All keys fit into one entry of a small WAL batch.
const HOT_KEYS: u64 = 8;
const COLD_KEYS: u64 = 100;
const VALUE_BYTES_MAX: u64 = 200;
/// The size of the fields that precede the records, from the attributes on.
const HEADER_BYTES: usize = 40;

/// A record of a simulated producer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct KafkaRecord {
    pub(crate) label: Label,
    pub(crate) timestamp_ms: i64,
    pub(crate) key: Vec<u8>,
    /// `None` for a tombstone.
    pub(crate) value: Option<Vec<u8>>,
}

impl KafkaRecord {
    /// Returns the record that has this label.
    pub(crate) fn of(label: Label) -> KafkaRecord {
        let mut random = Random::new(label.append_id.random ^ u64::from(label.part));
        let key = if random.coin() { random.below(HOT_KEYS) } else { random.below(COLD_KEYS) };
        let value = vec![random.bits() as u8; random.below(VALUE_BYTES_MAX) as usize];
        KafkaRecord {
            label,
            timestamp_ms: base_timestamp_ms(label.append_id) + i64::from(label.part),
            key: key.to_string().into_bytes(),
            value: (random.below(5) != 0).then_some(value),
        }
    }
}

fn base_timestamp_ms(append_id: AppendId) -> i64 {
    (append_id.random >> 24).cast_signed()
}

/// The fields of a batch that make it idempotent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProducerFields {
    pub(crate) id: i64,
    pub(crate) epoch: i16,
    pub(crate) sequence: i32,
}

impl ProducerFields {
    /// The fields of a producer without idempotence.
    pub(crate) const NONE: ProducerFields = ProducerFields { id: -1, epoch: -1, sequence: -1 };
}

/// Encodes the batch of an append that has `parts` records.
pub(crate) fn encode(append_id: AppendId, parts: u16, producer: ProducerFields) -> Bytes {
    let mut payload = Vec::new();
    payload.put_i16(0); // attributes
    payload.put_i32(i32::from(parts) - 1); // last offset delta
    payload.put_i64(base_timestamp_ms(append_id));
    payload.put_i64(base_timestamp_ms(append_id) + i64::from(parts) - 1);
    payload.put_i64(producer.id);
    payload.put_i16(producer.epoch);
    payload.put_i32(producer.sequence);
    payload.put_i32(parts.into());
    for part in 0..parts {
        let record = KafkaRecord::of(Label { append_id, part, parts });
        let mut fields = vec![0]; // attributes
        put_varint(&mut fields, part.into()); // timestamp delta
        put_varint(&mut fields, part.into()); // offset delta
        put_bytes(&mut fields, Some(&record.key));
        put_bytes(&mut fields, record.value.as_deref());
        put_varint(&mut fields, 1); // number of headers
        put_bytes(&mut fields, Some(b"label"));
        put_bytes(&mut fields, Some(&append_id.record(part, parts, 0)));
        put_bytes(&mut payload, Some(&fields));
    }
    let mut batch = Vec::new();
    batch.put_i64(0); // base offset
    batch.put_u32(payload.len() as u32 + 9); // length of the rest
    batch.put_i32(-1); // partition leader epoch
    batch.put_u8(2); // magic
    batch.put_u32(crc32c::crc32c(&payload));
    batch.put_slice(&payload);
    batch.into()
}

/// A decoded batch.
#[derive(Debug)]
pub(crate) struct KafkaBatch {
    /// The offsets that the batch covers. After a compaction, some of them have no record.
    pub(crate) offsets: Range<u64>,
    pub(crate) records: Vec<(u64, KafkaRecord)>,
}

/// Decodes the batches of a Fetch response. Returns `None` if one is malformed, or has a wrong checksum.
pub(crate) fn decode_all(mut bytes: &[u8]) -> Option<Vec<KafkaBatch>> {
    let mut batches = Vec::new();
    while !bytes.is_empty() {
        let base_offset = bytes.try_get_u64().ok()?;
        let length = bytes.try_get_u32().ok()?;
        // The partition leader epoch and the magic precede the checksum.
        let mut payload = bytes.split_off(..length as usize)?.get(5..)?;
        let checksum = payload.try_get_u32().ok()?;
        batches.push(decode(base_offset, payload).filter(|_| checksum == crc32c::crc32c(payload))?);
    }
    Some(batches)
}

/// Decodes a batch from its attributes on, which is the part that an entry stores.
pub(crate) fn decode(base_offset: u64, payload: &[u8]) -> Option<KafkaBatch> {
    let (header, mut rest) = payload.split_at_checked(HEADER_BYTES)?;
    let last_offset_delta = (&header[2..]).get_u32();
    let base_timestamp_ms = (&header[6..]).get_i64();
    let mut records = Vec::new();
    for _ in 0..(&header[36..]).get_u32() {
        let fields = &mut take_bytes(&mut rest)??.get(1..)?;
        let timestamp_ms = base_timestamp_ms.wrapping_add(take_varint(fields)?);
        let offset = base_offset.checked_add_signed(take_varint(fields)?)?;
        let key = take_bytes(fields)??.to_vec();
        let value = take_bytes(fields)?.map(<[u8]>::to_vec);
        let _header_count = take_varint(fields)?;
        let _header_name = take_bytes(fields)?;
        let label = Label::decode(take_bytes(fields)??)?;
        records.push((offset, KafkaRecord { label, timestamp_ms, key, value }));
    }
    let offsets = base_offset..base_offset.checked_add(u64::from(last_offset_delta) + 1)?;
    rest.is_empty().then_some(KafkaBatch { offsets, records })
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

fn take_varint(input: &mut &[u8]) -> Option<i64> {
    let length = input.iter().take(10).position(|byte| byte & 0x80 == 0)? + 1;
    let bytes = input.split_off(..length)?;
    let number = bytes.iter().rev().fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f));
    Some((number >> 1).cast_signed() ^ -(number & 1).cast_signed())
}

fn put_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    put_varint(out, bytes.map_or(-1, |bytes| bytes.len() as i64));
    out.extend_from_slice(bytes.unwrap_or_default());
}

/// Takes a length-prefixed byte string. The inner `None` means null.
fn take_bytes<'a>(input: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match take_varint(input)? {
        -1 => Some(None),
        length => input.split_off(..usize::try_from(length).ok()?).map(Some),
    }
}
