//! The checksum of records and frames: CRC-32C, computed in the fastest way that the processor offers.
//!
//! The crate `crc32c` computes the same function, and can continue a checksum. A test compares the two implementations
//! for arbitrary bytes.

/// The CRC-32C of these bytes.
#[must_use]
#[inline]
pub fn checksum(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn it_is_the_formats_checksum_at_every_length() {
        assert_eq!(checksum(b"123456789"), 0xE306_9283, "the check value of CRC-32C");
        let bytes: Vec<u8> =
            (0..24_653u64).map(|i| (i.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 56) as u8).collect();
        for length in (0..2200).chain((2200..bytes.len()).step_by(13)).chain([bytes.len()]) {
            assert_eq!(checksum(&bytes[..length]), crc32c::crc32c(&bytes[..length]), "{length} bytes");
        }
    }

    proptest! {
        #[test]
        fn it_is_the_formats_checksum_at_every_alignment(
            bytes in proptest::collection::vec(any::<u8>(), 0..6000),
            start in 0usize..96,
        ) {
            let payload = bytes.get(start..).unwrap_or_default();
            prop_assert_eq!(checksum(payload), crc32c::crc32c(payload));
        }
    }
}
