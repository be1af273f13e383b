//! The checksum of records and frames: CRC-32C, computed with the fastest implementation for this CPU.
//!
//! Two crates provide implementations. On x86 without 512-bit carry-less multiplication, `crc-fast` derives its
//! constants on every call with more than 256 bytes. `crc32c` has precomputed tables, so it is faster on those CPUs for
//! inputs up to a page. It can also extend an existing checksum.

/// The input lengths at which deriving the constants costs `crc-fast` more time than its faster loop saves.
const MEDIUM_LENGTHS: core::ops::Range<usize> = 257..4096;

/// Four bytes that leave the CRC in its initial state, so that prepending them does not change a checksum. A header
/// that begins with its own checksum field can substitute them for that field, and is then checksummed in complete,
/// aligned words, which is fastest.
pub const CHECKSUM_NEUTRAL: [u8; 4] = [0xab, 0x9b, 0xe0, 0x9b];

/// Returns the CRC-32C of `bytes`.
#[must_use]
#[inline]
pub fn checksum(bytes: &[u8]) -> u32 {
    if MEDIUM_LENGTHS.contains(&bytes.len()) && crc_fast_derives_constants() {
        crc32c::crc32c(bytes)
    } else {
        crc_fast::crc32_iscsi(bytes)
    }
}

/// Whether `crc-fast` derives its constants on every long call on this CPU.
fn crc_fast_derives_constants() -> bool {
    #[cfg(target_arch = "x86_64")]
    return !(is_x86_feature_detected!("avx512vl") && is_x86_feature_detected!("vpclmulqdq"));
    #[cfg(not(target_arch = "x86_64"))]
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn checksum_matches_crc32c_at_every_length() {
        assert_eq!(checksum(b"123456789"), 0xE306_9283, "the check value of CRC-32C");
        // Pseudo-random bytes, long enough to cover all lengths at which `checksum` switches implementations.
        let bytes: Vec<u8> =
            (0..24_653u64).map(|i| (i.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 56) as u8).collect();
        for length in (0..2200).chain((2200..bytes.len()).step_by(13)).chain([bytes.len()]) {
            assert_eq!(checksum(&bytes[..length]), crc32c::crc32c(&bytes[..length]), "{length} bytes");
            assert_eq!(checksum(&bytes[..length]), crc_fast::crc32_iscsi(&bytes[..length]), "{length} bytes");
        }
    }

    proptest! {
        #[test]
        fn checksum_matches_crc32c_at_every_alignment(
            bytes in proptest::collection::vec(any::<u8>(), 0..6000),
            start in 0usize..96,
        ) {
            let payload = bytes.get(start..).unwrap_or_default();
            prop_assert_eq!(checksum(payload), crc32c::crc32c(payload));
            prop_assert_eq!(checksum(payload), crc_fast::crc32_iscsi(payload));
            prop_assert_eq!(checksum(payload), checksum(&[&CHECKSUM_NEUTRAL, payload].concat()));
        }
    }
}
