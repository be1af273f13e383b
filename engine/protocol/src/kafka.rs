//! Decodes the batches that Kafka producers write (`BatchHead::KAFKA`). Tidelog stores such a batch as a [Kafka record
//! batch](https://kafka.apache.org/documentation/#recordbatch), starting at its `attributes` field.
//!
//! The decoder accepts arbitrary bytes. Its memory use is bounded by [`DECOMPRESSED_BYTES_MAX`], and it never allocates
//! based on a count in the input.

use bytes::{Buf, Bytes};
use tidelog_types::ReplicatedMs;
use tidelog_types::limits::KAFKA_RECORDS_MAX;

/// Maximum size of a batch's records after decompression.
pub const DECOMPRESSED_BYTES_MAX: usize = 16 << 20;
/// The size of a batch's header, from its `attributes` field up to its first record.
const HEADER_BYTES: usize = 40;
/// The maximum encoded size of Kafka's 32-bit `varint`.
const VARINT_BYTES_MAX: u32 = 5;
/// The maximum encoded size of Kafka's 64-bit `varlong`.
pub(crate) const VARLONG_BYTES_MAX: u32 = 10;
/// The bits of a batch's attributes that hold its compression codec.
pub(crate) const CODEC_MASK: u16 = 7;

/// The reason why a Kafka batch cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KafkaBatchError {
    /// A length, a count or an offset is wrong.
    #[error("malformed batch: its records do not match its header")]
    Malformed,
    /// The records exceed [`DECOMPRESSED_BYTES_MAX`], or there are too many of them.
    #[error("the batch has more than 16 MiB of records, or more than 2^20 records: send smaller batches")]
    TooLarge,
    /// The compression codec is unknown, or is not included in this build.
    #[error(
        "unsupported compression codec {0}. Codecs 1 to 4 require a build with the `compression` feature"
    )]
    Codec(u16),
}

use KafkaBatchError::{Malformed, TooLarge};

/// A Kafka record batch whose header has been decoded.
#[derive(Clone, Debug)]
pub struct KafkaBatch {
    /// The compression codec in the low three bits, and flags in the others.
    pub attributes: u16,
    /// The producer id, or −1 if there is none.
    pub producer_id: i64,
    /// The producer epoch.
    pub producer_epoch: i16,
    /// The producer's sequence number of the first record.
    pub first_sequence: i32,
    /// The number of records.
    pub count: u32,
    base_timestamp_ms: i64,
    max_timestamp_ms: i64,
    /// The encoded records after the header, which may be compressed.
    body: Bytes,
}

/// A decoded record from a Kafka producer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KafkaRecord {
    /// The timestamp that Kafka consumers see, in milliseconds since 1970.
    pub timestamp_ms: i64,
    /// The key.
    pub key: Option<Bytes>,
    /// The value. A tombstone has none.
    pub value: Option<Bytes>,
    /// The encoded headers, which the method `headers` decodes on demand.
    headers: Bytes,
}

impl KafkaRecord {
    /// The names and values of the headers.
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        let mut rest = &self.headers[..];
        std::iter::from_fn(move || Some((nullable_bytes(&mut rest)??, nullable_bytes(&mut rest)?)))
    }
}

/// A record that borrows its key, value and headers from its batch.
#[derive(Clone, Copy, Debug)]
pub struct RecordView<'a> {
    /// See [`KafkaRecord::timestamp_ms`].
    pub timestamp_ms: i64,
    /// The key.
    pub key: Option<&'a [u8]>,
    /// The value.
    pub value: Option<&'a [u8]>,
    /// The encoded headers, without their number.
    pub(crate) headers: &'a [u8],
    /// The batch's uncompressed records, from which the other fields borrow.
    pub(crate) body: &'a Bytes,
}

impl RecordView<'_> {
    /// The bytes of the record's key, value and headers.
    pub fn content_bytes(&self) -> usize {
        self.key.map_or(0, <[u8]>::len) + self.value.map_or(0, <[u8]>::len) + self.headers.len()
    }
}

impl From<RecordView<'_>> for KafkaRecord {
    fn from(RecordView { timestamp_ms, key, value, headers, body }: RecordView<'_>) -> KafkaRecord {
        let to_bytes = |part| body.slice_ref(part);
        KafkaRecord {
            timestamp_ms,
            key: key.map(to_bytes),
            value: value.map(to_bytes),
            headers: to_bytes(headers),
        }
    }
}

impl KafkaBatch {
    /// The attribute flag for Kafka's `LogAppendTime`, which gives all records the batch's maximum timestamp.
    pub const APPEND_TIME: u16 = 8;

    /// Decodes the batch header at the start of a payload.
    ///
    /// # Errors
    /// If the header is truncated, or its record count and last offset delta disagree.
    pub fn parse(body: Bytes) -> Result<KafkaBatch, KafkaBatchError> {
        KafkaBatch::parse_header::<false>(body)
    }

    /// Decodes the header of a producer's batch or, with `HAS_GAPS`, of a batch that compaction has written.
    #[inline]
    pub(crate) fn parse_header<const HAS_GAPS: bool>(mut body: Bytes) -> Result<KafkaBatch, KafkaBatchError> {
        if body.len() < HEADER_BYTES {
            return Err(Malformed);
        }
        let attributes = body.get_u16();
        let last_offset_delta = body.get_u32();
        let base_timestamp_ms = body.get_i64();
        let max_timestamp_ms = body.get_i64();
        let producer_id = body.get_i64();
        let producer_epoch = body.get_i16();
        let first_sequence = body.get_i32();
        match body.get_u32() {
            count if !HAS_GAPS && count.checked_sub(1) != Some(last_offset_delta) => Err(Malformed),
            count if count > KAFKA_RECORDS_MAX => Err(TooLarge),
            count => Ok(KafkaBatch {
                attributes,
                producer_id,
                producer_epoch,
                first_sequence,
                count,
                base_timestamp_ms,
                max_timestamp_ms,
                body,
            }),
        }
    }

    /// Decodes the header of a batch that is stored in an entry with the timestamp `appended_at`. If the batch has
    /// [`Self::APPEND_TIME`], that is the timestamp of its records, because the log is indexed by it.
    ///
    /// # Errors
    /// As for [`Self::parse`].
    pub fn parse_stored(body: Bytes, appended_at: ReplicatedMs) -> Result<KafkaBatch, KafkaBatchError> {
        let mut batch = KafkaBatch::parse(body)?;
        if batch.attributes & Self::APPEND_TIME != 0 {
            batch.max_timestamp_ms = appended_at.0.cast_signed();
        }
        Ok(batch)
    }

    /// Decompresses the records, and calls `visit` with each record and its index in the batch. Returns their
    /// uncompressed size in bytes.
    ///
    /// # Errors
    /// If the records do not match the header exactly. Some of them may already have been visited.
    pub fn visit(&self, visit: impl FnMut(u32, RecordView<'_>)) -> Result<usize, KafkaBatchError> {
        self.visit_records::<false>(visit)
    }

    /// Like [`Self::visit`], with each record's offset delta in place of its index. With `HAS_GAPS`, the deltas only
    /// have to rise.
    #[inline]
    pub(crate) fn visit_records<const HAS_GAPS: bool>(
        &self,
        mut visit: impl FnMut(u32, RecordView<'_>),
    ) -> Result<usize, KafkaBatchError> {
        // Codec 0 is uncompressed, and `decompress` handles the others.
        let body = match self.attributes & CODEC_MASK {
            0 => self.body.clone(),
            #[cfg(feature = "compression")]
            codec @ 1..=4 => decompress(codec, &self.body)?.into(),
            codec => return Err(KafkaBatchError::Codec(codec)),
        };
        let mut rest = &body[..];
        let mut next_delta = 0;
        for _ in 0..self.count {
            let (delta, record) = self.read_record(&body, &mut rest).ok_or(Malformed)?;
            if delta != next_delta && !(HAS_GAPS && (next_delta..=i32::MAX.into()).contains(&delta)) {
                return Err(Malformed);
            }
            visit(delta as u32, record);
            next_delta = delta + 1;
        }
        if rest.is_empty() { Ok(body.len()) } else { Err(Malformed) }
    }

    /// Consumes one record from `input`, the unread part of `body`. Returns its offset delta and the record, or
    /// `None` if it is malformed.
    #[inline]
    fn read_record<'a>(&self, body: &'a Bytes, input: &mut &'a [u8]) -> Option<(i64, RecordView<'a>)> {
        // Take the length-prefixed record, and skip its unused `attributes` byte.
        let rest = &mut nullable_bytes(input)??.get(1..)?;
        let time_delta = varint(rest, VARLONG_BYTES_MAX)?;
        let offset_delta = varint(rest, VARINT_BYTES_MAX)?;
        let key = nullable_bytes(rest)?;
        let value = nullable_bytes(rest)?;
        let header_count = u32::try_from(varint(rest, VARINT_BYTES_MAX)?).ok()?;
        let headers = *rest;
        // Validate and skip the headers. Each has a name, which must not be null, and a nullable value.
        (0..header_count).try_for_each(|_| nullable_bytes(rest)?.and(nullable_bytes(rest)).map(drop))?;
        let timestamp_ms = if self.attributes & Self::APPEND_TIME == 0 {
            self.base_timestamp_ms.wrapping_add(time_delta)
        } else {
            self.max_timestamp_ms
        };
        rest.is_empty().then_some((offset_delta, RecordView { timestamp_ms, key, value, headers, body }))
    }
}

/// Reads a zigzag-encoded varint of at most `bytes_max` bytes. Java consumers reject a varint that is longer than its
/// type allows, so this function does too.
#[inline]
pub(crate) fn varint(rest: &mut &[u8], bytes_max: u32) -> Option<i64> {
    let mut number = 0;
    for i in 0..bytes_max {
        let byte = *rest.split_off_first()?;
        number |= u64::from(byte & 0x7f) << (7 * i);
        if byte < 0x80 {
            return Some((number >> 1).cast_signed() ^ -(number & 1).cast_signed());
        }
    }
    None
}

/// Reads a length-prefixed byte string. The outer `None` means malformed input, and the inner `None` means null.
#[inline]
pub(crate) fn nullable_bytes<'a>(rest: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match varint(rest, VARINT_BYTES_MAX)? {
        -1 => Some(None),
        length => rest.split_off(..usize::try_from(length).ok()?).map(Some),
    }
}

/// Decompresses the records of a batch, up to `DECOMPRESSED_BYTES_MAX` bytes. The codec is 1 for gzip, 2 for Snappy,
/// 3 for LZ4 or 4 for Zstandard.
#[cfg(feature = "compression")]
fn decompress(codec: u16, mut body: &[u8]) -> Result<Vec<u8>, KafkaBatchError> {
    /// Appends all of `stream` to `out`. Reads one byte more than the limit allows, to detect oversized input.
    fn read_bounded(stream: &mut dyn std::io::Read, out: &mut Vec<u8>) -> Result<(), KafkaBatchError> {
        use std::io::Read;
        stream.take((DECOMPRESSED_BYTES_MAX + 1 - out.len()) as u64).read_to_end(out).or(Err(Malformed))?;
        if out.len() > DECOMPRESSED_BYTES_MAX { Err(TooLarge) } else { Ok(()) }
    }
    fn decompress_snappy_block(block: &[u8], out: &mut Vec<u8>) -> Result<(), KafkaBatchError> {
        let start = out.len();
        let length = snap::raw::decompress_len(block).or(Err(Malformed))?;
        out.resize(
            start.checked_add(length).filter(|end| *end <= DECOMPRESSED_BYTES_MAX).ok_or(TooLarge)?,
            0,
        );
        snap::raw::Decoder::new().decompress(block, &mut out[start..]).map(drop).or(Err(Malformed))
    }
    let mut out = Vec::new();
    match codec {
        1 => read_bounded(&mut flate2::bufread::GzDecoder::new(&mut body), &mut out)?,
        // Java producers wrap their Snappy blocks in their own framing: a 16-byte header, and then length-prefixed
        // blocks.
        2 if body.starts_with(b"\x82SNAPPY\0") => {
            body = body.get(16..).ok_or(Malformed)?;
            while let Ok(length) = body.try_get_u32() {
                decompress_snappy_block(body.split_off(..length as usize).ok_or(Malformed)?, &mut out)?;
            }
        }
        2 => decompress_snappy_block(std::mem::take(&mut body), &mut out)?,
        3 => read_bounded(&mut lz4_flex::frame::FrameDecoder::new(&mut body), &mut out)?,
        // Zstandard, whose input may consist of several frames.
        _ => {
            while !body.is_empty() {
                let mut frame = ruzstd::decoding::StreamingDecoder::new_with_max_window_size(
                    &mut body,
                    DECOMPRESSED_BYTES_MAX as u64,
                )
                .or(Err(Malformed))?;
                read_bounded(&mut frame, &mut out)?;
                if frame
                    .decoder
                    .get_checksum_from_data()
                    .is_some_and(|checksum| Some(checksum) != frame.decoder.get_calculated_checksum())
                {
                    return Err(Malformed);
                }
            }
        }
    }
    if body.is_empty() { Ok(out) } else { Err(Malformed) }
}
