//! [`RecordTemplate`] lets a client of the native protocol write records as a Kafka producer would: with a key and
//! headers, and to the partition that Kafka's default partitioner chooses.

use crate::wire::put_varint;
use bytes::BufMut;
use tidelog_node::Batch;
use tidelog_protocol::kafka::KafkaBatch;
use tidelog_types::BatchHead;

/// The key and the headers that all records of a batch share.
#[derive(Clone, Debug, Default)]
pub struct RecordTemplate {
    /// The key.
    pub key: Option<Vec<u8>>,
    /// The names and values of the headers.
    pub headers: Vec<(String, Vec<u8>)>,
}

impl RecordTemplate {
    /// Returns a [keyed batch](tidelog_protocol::keyed) with one record for each value. `None` is a tombstone.
    pub fn batch(&self, values: &[Option<&[u8]>]) -> Batch {
        let count = values.len() as u32;
        let mut payload = Vec::new();
        // Readers replace the timestamp with that of the entry.
        self.encode(&mut payload, 0, count, values.iter().copied());
        Batch::from_parts(BatchHead { format: BatchHead::KAFKA, count }, payload.into())
    }

    /// Writes the payload of an uncompressed batch with `count` values, and with the log append time `append_ms`.
    pub(crate) fn encode<'a>(
        &self,
        out: &mut Vec<u8>,
        append_ms: u64,
        count: u32,
        values: impl Iterator<Item = Option<&'a [u8]>>,
    ) {
        out.put_u16(KafkaBatch::APPEND_TIME); // attributes
        out.put_u32(count.wrapping_sub(1)); // last offset delta
        (0..2).for_each(|_| out.put_u64(append_ms)); // base and max timestamp
        out.put_bytes(0xff, 8 + 2 + 4); // no producer, epoch or sequence
        out.put_u32(count);
        let mut headers = Vec::new();
        put_length(&mut headers, Some(self.headers.len()));
        for (name, value) in &self.headers {
            put_field(&mut headers, Some(name.as_bytes()));
            put_field(&mut headers, Some(value));
        }
        let mut fields = Vec::new();
        for (offset_delta, value) in values.enumerate() {
            fields.clear();
            fields.put_bytes(0, 2); // attributes and timestamp delta
            put_length(&mut fields, Some(offset_delta));
            put_field(&mut fields, self.key.as_deref());
            put_length(&mut fields, value.map(<[u8]>::len));
            let parts = [&fields, value.unwrap_or_default(), &headers];
            put_length(out, Some(parts.iter().map(|part| part.len()).sum()));
            parts.into_iter().for_each(|part| out.put_slice(part));
        }
    }
}

/// Writes a zigzag-encoded varint: a non-negative number is multiplied by two, and 1 stands for -1 (null).
fn put_length(out: &mut Vec<u8>, length: Option<usize>) {
    put_varint(out, length.map_or(1, |length| 2 * length as u64));
}

fn put_field(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    put_length(out, bytes.map(<[u8]>::len));
    out.put_slice(bytes.unwrap_or_default());
}

/// Returns the number of the partition to which Kafka's Java client sends a key, in a topic with `partition_count`
/// partitions.
pub fn partition_of_key(key: &[u8], partition_count: u32) -> u32 {
    (murmur2(key) & i32::MAX.cast_unsigned()) % partition_count
}

/// Austin Appleby's 32-bit MurmurHash2, with Kafka's seed.
fn murmur2(bytes: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const MULTIPLIER: u32 = 0x5bd1_e995;
    let (words, rest) = bytes.as_chunks();
    let mut hash = SEED ^ bytes.len() as u32;
    for word in words {
        let word = u32::from_le_bytes(*word).wrapping_mul(MULTIPLIER);
        hash = hash.wrapping_mul(MULTIPLIER) ^ (word ^ word >> 24).wrapping_mul(MULTIPLIER);
    }
    if !rest.is_empty() {
        let word = rest.iter().rfold(0, |word, byte| word << 8 | u32::from(*byte));
        hash = (hash ^ word).wrapping_mul(MULTIPLIER);
    }
    hash = (hash ^ hash >> 13).wrapping_mul(MULTIPLIER);
    hash ^ hash >> 15
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_matches_the_test_vectors_of_kafka() {
        for (key, hash) in [
            ("21", -973_932_308),
            ("foobar", -790_332_482),
            ("a-little-bit-long-string", -985_981_536),
            ("a-little-bit-longer-string", -1_486_304_829),
            ("lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971),
            ("abc", 479_470_107),
        ] {
            assert_eq!(murmur2(key.as_bytes()).cast_signed(), hash, "{key}");
        }
    }
}
