//! Batch format 2: [Kafka's record batch](https://kafka.apache.org/documentation/#recordbatch) from its attributes on.
//!
//! Any bytes may be decoded. Memory is bounded by [`INFLATED_BYTES_MAX`], and never follows a count.

use bytes::{Buf, Bytes};
use tidelog_types::limits::KAFKA_RECORDS_MAX;

/// The most bytes of a batch's records after decompression.
pub const INFLATED_BYTES_MAX: usize = 16 << 20;

/// The reason why a batch has no records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KafkaBatchError {
    /// A length, a count or an offset is wrong.
    #[error("the records of the batch do not fit its head")]
    Malformed,
    /// The records exceed [`INFLATED_BYTES_MAX`], or are too many.
    #[error("the batch has more than 16 MiB of records, or more than 2^20: send smaller batches")]
    TooLarge,
    /// The codec is unknown, or was not built.
    #[error("the batch is compressed with codec {0}. The codecs 1 to 4 need the feature `compression`")]
    Codec(u16),
}

use KafkaBatchError::{Malformed, TooLarge};

/// A batch whose head is decoded.
#[derive(Clone, Debug)]
pub struct KafkaBatch {
    /// The codec in the low three bits, and flags.
    pub attributes: u16,
    /// The producer, or −1.
    pub producer_id: i64,
    /// Its epoch.
    pub producer_epoch: i16,
    /// Its number of the first record.
    pub first_sequence: i32,
    /// The number of records.
    pub count: u32,
    first_ms: i64,
    newest_ms: i64,
    body: Bytes,
}

/// The parts of a record from a Kafka producer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KafkaRecord {
    /// The timestamp that Kafka's consumers see, in ms since 1970.
    pub timestamp_ms: i64,
    /// The key.
    pub key: Option<Bytes>,
    /// The value. A tombstone has none.
    pub value: Option<Bytes>,
    headers: Bytes,
}

impl KafkaRecord {
    /// The names and values of the headers.
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        let mut rest = &self.headers[..];
        std::iter::from_fn(move || Some((field(&mut rest)??, field(&mut rest)?)))
    }
}

/// A record inside its batch.
#[derive(Clone, Copy, Debug)]
pub struct RecordView<'a> {
    /// See [`KafkaRecord::timestamp_ms`].
    pub timestamp_ms: i64,
    /// The key.
    pub key: Option<&'a [u8]>,
    /// The value.
    pub value: Option<&'a [u8]>,
    headers: &'a [u8],
    body: &'a Bytes,
}

impl From<RecordView<'_>> for KafkaRecord {
    fn from(RecordView { timestamp_ms, key, value, headers, body }: RecordView<'_>) -> KafkaRecord {
        let own = |part| body.slice_ref(part);
        KafkaRecord { timestamp_ms, key: key.map(own), value: value.map(own), headers: own(headers) }
    }
}

impl KafkaBatch {
    /// The attribute that gives all records the batch's newest timestamp.
    pub const APPEND_TIME: u16 = 8;

    /// Decodes the head of a payload.
    ///
    /// # Errors
    /// If it is cut, or its counts disagree.
    pub fn parse(mut body: Bytes) -> Result<KafkaBatch, KafkaBatchError> {
        if body.len() < 40 {
            return Err(Malformed);
        }
        let (attributes, last_delta, first_ms, newest_ms) =
            (body.get_u16(), body.get_u32(), body.get_i64(), body.get_i64());
        let (producer_id, producer_epoch, first_sequence) = (body.get_i64(), body.get_i16(), body.get_i32());
        match body.get_u32() {
            count if count.checked_sub(1) != Some(last_delta) => Err(Malformed),
            count if count > KAFKA_RECORDS_MAX => Err(TooLarge),
            count => Ok(KafkaBatch {
                attributes,
                producer_id,
                producer_epoch,
                first_sequence,
                count,
                first_ms,
                newest_ms,
                body,
            }),
        }
    }

    /// Decompresses the records, and visits each with its number. Returns their bytes.
    ///
    /// # Errors
    /// If they are not exactly those of the head. Some may have been visited.
    pub fn visit(&self, mut visit: impl FnMut(u32, RecordView<'_>)) -> Result<usize, KafkaBatchError> {
        let body = match self.attributes & 7 {
            0 => self.body.clone(),
            #[cfg(feature = "compression")]
            codec @ 1..=4 => inflate(codec, &self.body)?.into(),
            codec => return Err(KafkaBatchError::Codec(codec)),
        };
        let mut rest = &body[..];
        for number in 0..self.count {
            visit(number, self.record(number, &body, &mut rest).ok_or(Malformed)?);
        }
        if rest.is_empty() { Ok(body.len()) } else { Err(Malformed) }
    }

    #[inline]
    fn record<'a>(&self, number: u32, body: &'a Bytes, all: &mut &'a [u8]) -> Option<RecordView<'a>> {
        let rest = &mut field(all)??.get(1..)?;
        let (time_delta, offset_delta, key, value) =
            (varint(rest, 10)?, varint(rest, 5)?, field(rest)?, field(rest)?);
        let (count, headers) = (u32::try_from(varint(rest, 5)?).ok()?, *rest);
        (0..count).try_for_each(|_| field(rest)?.and(field(rest)).map(drop))?;
        let timestamp_ms = if self.attributes & Self::APPEND_TIME == 0 {
            self.first_ms.wrapping_add(time_delta)
        } else {
            self.newest_ms
        };
        (rest.is_empty() && offset_delta == i64::from(number)).then_some(RecordView {
            timestamp_ms,
            key,
            value,
            headers,
            body,
        })
    }
}

/// Reads a zigzag number. Java's consumers refuse one that is longer than its type needs.
#[inline]
fn varint(rest: &mut &[u8], bytes_max: u32) -> Option<i64> {
    let mut number = 0;
    for at in 0..bytes_max {
        let byte = *rest.split_off_first()?;
        number |= u64::from(byte & 0x7f) << (7 * at);
        if byte < 0x80 {
            return Some((number >> 1).cast_signed() ^ -(number & 1).cast_signed());
        }
    }
    None
}

/// Reads bytes with their length. The inner `None` is null.
#[inline]
fn field<'a>(rest: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match varint(rest, 5)? {
        -1 => Some(None),
        length => rest.split_off(..usize::try_from(length).ok()?).map(Some),
    }
}

#[cfg(feature = "compression")]
fn inflate(codec: u16, mut body: &[u8]) -> Result<Vec<u8>, KafkaBatchError> {
    fn read(stream: &mut dyn std::io::Read, out: &mut Vec<u8>) -> Result<(), KafkaBatchError> {
        use std::io::Read;
        stream.take((INFLATED_BYTES_MAX + 1 - out.len()) as u64).read_to_end(out).or(Err(Malformed))?;
        if out.len() > INFLATED_BYTES_MAX { Err(TooLarge) } else { Ok(()) }
    }
    fn snappy(block: &[u8], out: &mut Vec<u8>) -> Result<(), KafkaBatchError> {
        let (start, length) = (out.len(), snap::raw::decompress_len(block).or(Err(Malformed))?);
        out.resize(start.checked_add(length).filter(|end| *end <= INFLATED_BYTES_MAX).ok_or(TooLarge)?, 0);
        snap::raw::Decoder::new().decompress(block, &mut out[start..]).map(drop).or(Err(Malformed))
    }
    let mut out = Vec::new();
    match codec {
        1 => read(&mut flate2::bufread::GzDecoder::new(&mut body), &mut out)?,
        // Java's producers frame their blocks.
        2 if body.starts_with(b"\x82SNAPPY\0") => {
            body = body.get(16..).ok_or(Malformed)?;
            while let Ok(length) = body.try_get_u32() {
                snappy(body.split_off(..length as usize).ok_or(Malformed)?, &mut out)?;
            }
        }
        2 => snappy(std::mem::take(&mut body), &mut out)?,
        3 => read(&mut lz4_flex::frame::FrameDecoder::new(&mut body), &mut out)?,
        _ => {
            while !body.is_empty() {
                let mut frame = ruzstd::decoding::StreamingDecoder::new_with_max_window_size(
                    &mut body,
                    INFLATED_BYTES_MAX as u64,
                )
                .or(Err(Malformed))?;
                read(&mut frame, &mut out)?;
                if frame
                    .decoder
                    .get_checksum_from_data()
                    .is_some_and(|sum| Some(sum) != frame.decoder.get_calculated_checksum())
                {
                    return Err(Malformed);
                }
            }
        }
    }
    if body.is_empty() { Ok(out) } else { Err(Malformed) }
}
