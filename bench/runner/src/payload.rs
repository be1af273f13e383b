//! Incompressible payloads that a reader can verify.
//!
//! A payload consists of a 16-byte little-endian header, the *stamp*, followed by pseudo-random bytes, the *noise*. The
//! stamp holds a magic number (4 bytes), the writer (4) and the sequence number (8). The noise is a slice of one fixed
//! stream, selected by the writer, the sequence number and the length, so a reader can tell which record it has and
//! whether any byte has changed. All records draw on the same stream. A device that deduplicates would benefit from
//! that, but a device that compresses individual blocks or records does not.

use crate::random::{Random, mix};
use bytes::{Bytes, BytesMut};
use std::collections::VecDeque;
use tidelog_types::limits::PAYLOAD_BYTES_MAX;

/// The size of the stamp, which is also the minimum payload size.
pub const STAMP_BYTES: usize = 16;
const MAGIC: [u8; 4] = *b"TLbp";
/// An arbitrary seed: "tidelog" in ASCII.
const NOISE_SEED: u64 = 0x0074_6964_656C_6F67;
/// The minimum length of the noise stream. It is small enough to stay in the CPU cache when payloads are short.
const NOISE_BYTES_MIN: usize = 256 << 10;
/// Payloads share allocations of about this size.
const CHUNK_BYTES: usize = 1 << 20;
/// The maximum number of full chunks retained for reuse.
const FULL_CHUNKS_MAX: usize = 64;

/// The identity of a payload: its writer and sequence number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Stamp {
    /// The logical writer.
    pub writer: u32,
    /// The writer's sequence number, from 1.
    pub sequence: u64,
}

/// The reason why a payload failed verification.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PayloadError {
    /// The bytes do not begin with a stamp.
    #[error("payload of {bytes} bytes does not start with the load generator's header")]
    MissingStamp {
        /// The number of bytes.
        bytes: usize,
    },
    /// A byte after the stamp differs from the noise that the stamp determines.
    #[error("payload of writer {}, sequence {} is corrupt at byte {offset}", .stamp.writer, .stamp.sequence)]
    Corrupt {
        /// The payload's stamp.
        stamp: Stamp,
        /// The offset of the first byte that differs.
        offset: usize,
    },
}

/// The fixed pseudo-random stream from which payload bodies are taken.
#[derive(Debug)]
struct Noise(Vec<u8>);

impl Noise {
    /// Generates enough noise for payloads of up to `payload_bytes`.
    fn new(payload_bytes: usize) -> Noise {
        let bytes = Noise::stream_bytes(payload_bytes);
        let mut random = Random::new(NOISE_SEED);
        let mut noise = Vec::with_capacity(bytes);
        while noise.len() < bytes {
            noise.extend_from_slice(&random.next().to_le_bytes());
        }
        Noise(noise)
    }

    /// Returns the length of the stream prefix from which payloads of `payload_bytes` are taken.
    fn stream_bytes(payload_bytes: usize) -> usize {
        (2 * payload_bytes).next_power_of_two().max(NOISE_BYTES_MIN)
    }

    /// Returns the noise of one payload, or `None` if this stream was generated for shorter payloads.
    fn slice_for(&self, stamp: Stamp, payload_bytes: usize) -> Option<&[u8]> {
        let noise_bytes = payload_bytes.checked_sub(STAMP_BYTES)?;
        let start_positions = (Noise::stream_bytes(payload_bytes) - noise_bytes) as u64;
        let start = mix(stamp.sequence ^ mix(u64::from(stamp.writer))) % start_positions;
        let start = usize::try_from(start).ok()?;
        self.0.get(start..start.checked_add(noise_bytes)?)
    }
}

/// A generator of fixed-length payloads.
#[derive(Debug)]
pub struct PayloadGenerator {
    noise: Noise,
    payload_bytes: usize,
    chunk: BytesMut,
    /// Full chunks, oldest first. Each can be reused once all its payloads are dropped.
    full_chunks: VecDeque<BytesMut>,
}

impl PayloadGenerator {
    /// Creates a generator of payloads of `bytes` each. Returns `None` unless that is between [`STAMP_BYTES`] and the
    /// largest payload of a record.
    pub fn new(bytes: usize) -> Option<PayloadGenerator> {
        (STAMP_BYTES..=PAYLOAD_BYTES_MAX).contains(&bytes).then(|| PayloadGenerator {
            noise: Noise::new(bytes),
            payload_bytes: bytes,
            chunk: BytesMut::with_capacity(bytes.max(CHUNK_BYTES)),
            full_chunks: VecDeque::new(),
        })
    }

    /// Returns the length of each payload.
    pub fn payload_bytes(&self) -> usize {
        self.payload_bytes
    }

    /// Generates the payload for `stamp`, with one copy and without a separate allocation.
    pub fn generate(&mut self, stamp: Stamp) -> Bytes {
        if self.chunk.capacity() < self.payload_bytes {
            self.next_chunk();
        }
        self.chunk.extend_from_slice(&MAGIC);
        self.chunk.extend_from_slice(&stamp.writer.to_le_bytes());
        self.chunk.extend_from_slice(&stamp.sequence.to_le_bytes());
        let noise = self
            .noise
            .slice_for(stamp, self.payload_bytes)
            .expect("the stream was generated for this length");
        self.chunk.extend_from_slice(noise);
        self.chunk.split().freeze()
    }

    /// Starts a new chunk, reusing memory where possible, because touching fresh memory costs more than generating the
    /// payload and would distort the results.
    fn next_chunk(&mut self) {
        let bytes = self.payload_bytes.max(CHUNK_BYTES);
        let full_chunk = std::mem::take(&mut self.chunk);
        if self.full_chunks.len() < FULL_CHUNKS_MAX {
            self.full_chunks.push_back(full_chunk);
        }
        // Only the oldest chunk is tried, because payloads are dropped roughly in the order of their creation.
        let is_reclaimed = self.full_chunks.front_mut().is_some_and(|oldest| oldest.try_reclaim(bytes));
        self.chunk = match self.full_chunks.pop_front_if(|_| is_reclaimed) {
            Some(oldest) => oldest,
            None => BytesMut::with_capacity(bytes),
        };
    }
}

/// Verifies payloads of any length, from any writer.
#[derive(Debug)]
pub struct Checker(Noise);

impl Default for Checker {
    fn default() -> Checker {
        Checker(Noise::new(PAYLOAD_BYTES_MAX))
    }
}

impl Checker {
    /// Returns the stamp of a payload, if every byte of it is unchanged.
    ///
    /// # Errors
    /// If the payload has no stamp or is corrupt.
    pub fn check(&self, payload: &[u8]) -> Result<Stamp, PayloadError> {
        let missing_stamp = PayloadError::MissingStamp { bytes: payload.len() };
        let unparsed = payload.strip_prefix(&MAGIC).ok_or(missing_stamp)?;
        let (writer, unparsed) = unparsed.split_first_chunk().ok_or(missing_stamp)?;
        let (sequence, unparsed) = unparsed.split_first_chunk().ok_or(missing_stamp)?;
        let stamp = Stamp { writer: u32::from_le_bytes(*writer), sequence: u64::from_le_bytes(*sequence) };
        let noise = self.0.slice_for(stamp, payload.len()).ok_or(missing_stamp)?;
        match unparsed.iter().zip(noise).position(|(actual, expected)| actual != expected) {
            None => Ok(stamp),
            Some(offset) => Err(PayloadError::Corrupt { stamp, offset: STAMP_BYTES + offset }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::sync::LazyLock;

    static CHECKER: LazyLock<Checker> = LazyLock::new(Checker::default);

    #[test]
    fn chunk_is_reused_after_its_payloads_are_dropped() {
        // Two payloads fill a chunk.
        let mut payloads = PayloadGenerator::new(CHUNK_BYTES / 2).unwrap();
        let stamp = |sequence| Stamp { writer: 1, sequence };
        let first = payloads.generate(stamp(1));
        let first_ptr = first.as_ptr();
        let live_payloads: Vec<Bytes> = (2..=4).map(|n| payloads.generate(stamp(n))).collect();
        assert!(
            live_payloads.iter().all(|payload| payload.as_ptr() != first_ptr),
            "the first payload is still alive"
        );
        drop(first);
        drop(live_payloads);
        let later_payloads: Vec<Bytes> = (5..=8).map(|n| payloads.generate(stamp(n))).collect();
        assert!(later_payloads.iter().any(|payload| payload.as_ptr() == first_ptr));
        let checker = &*CHECKER;
        for (payload, n) in later_payloads.iter().zip(5..) {
            assert_eq!(checker.check(payload), Ok(stamp(n)));
        }
    }

    #[test]
    fn payloads_of_every_length_verify_and_are_distinct() {
        let checker = Checker::default();
        for bytes in [STAMP_BYTES, STAMP_BYTES + 1, 128, 1024, 16 << 10, 300_000, PAYLOAD_BYTES_MAX] {
            let mut payloads = PayloadGenerator::new(bytes).unwrap();
            let stamps = (0..40).map(|i| Stamp { writer: i % 3, sequence: u64::from(i) });
            let generated: Vec<(Stamp, Bytes)> = stamps.map(|s| (s, payloads.generate(s))).collect();
            for (stamp, payload) in &generated {
                assert_eq!((payload.len(), checker.check(payload)), (bytes, Ok(*stamp)));
            }
            assert_eq!(
                generated.iter().map(|(_, p)| p).collect::<std::collections::BTreeSet<_>>().len(),
                generated.len()
            );
        }
    }

    #[test]
    fn lengths_out_of_range_are_rejected() {
        assert!(
            PayloadGenerator::new(STAMP_BYTES - 1).is_none()
                && PayloadGenerator::new(PAYLOAD_BYTES_MAX + 1).is_none()
        );
    }

    proptest! {
        #[test]
        fn any_corrupt_byte_is_detected(corrupt_offset in 0usize..200, flipped_bits in 1u8.., sequence: u64) {
            let stamp = Stamp { writer: 5, sequence };
            let mut payload = PayloadGenerator::new(200).unwrap().generate(stamp).to_vec();
            payload[corrupt_offset] ^= flipped_bits;
            prop_assert_ne!(CHECKER.check(&payload), Ok(stamp));
        }

        #[test]
        fn arbitrary_bytes_are_rejected(bytes in proptest::collection::vec(any::<u8>(), 0..100), stamped: bool) {
            let mut bytes = bytes;
            if stamped && bytes.len() >= 4 {
                bytes[..4].copy_from_slice(&MAGIC);
            }
            // With eight or more bytes of noise, random bytes do not match their stamp by chance.
            prop_assert!(CHECKER.check(&bytes).is_err() || bytes.len() < STAMP_BYTES + 8);
        }
    }
}
