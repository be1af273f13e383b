//! Varints of one to ten bytes, with seven bits per byte, lowest first. The high bit says that more bytes follow.
//! Signed values are zigzag-encoded (0, −1, 1, −2 …). Only the shortest encoding is valid.

use super::{FieldReader, FormatError};

/// Appends a varint.
pub(crate) fn put(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80); // the low byte
        value >>= 7;
    }
    out.push(value as u8); // below 0x80
}

/// Appends the signed difference `value - from`.
pub(crate) fn put_delta(out: &mut Vec<u8>, value: u64, from: u64) {
    let delta = value.wrapping_sub(from).cast_signed();
    put(out, (delta.wrapping_shl(1) ^ (delta >> 63)).cast_unsigned());
}

impl FieldReader<'_> {
    /// Decodes a varint.
    pub(crate) fn varint(&mut self) -> Result<u64, FormatError> {
        let mut value = 0u64;
        for i in 0..10 {
            let [byte] = self.take::<1>()?;
            let bits = u64::from(byte & 0x7f);
            // The first nine bytes hold 63 bits, so the tenth may hold only one more.
            if i == 9 && bits > 1 {
                return Err(FormatError::Field("varint"));
            }
            value |= bits << (7 * i);
            if byte & 0x80 == 0 {
                // A final zero byte adds no bits, so the encoding would not be the shortest.
                return if byte == 0 && i > 0 { Err(FormatError::Field("varint")) } else { Ok(value) };
            }
        }
        Err(FormatError::Field("varint"))
    }

    /// Decodes a signed difference.
    pub(crate) fn signed(&mut self) -> Result<i64, FormatError> {
        let zigzag = self.varint()?;
        Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
    }

    /// Decodes a signed difference and adds it to `from`.
    pub(crate) fn delta(&mut self, from: u64) -> Result<u64, FormatError> {
        from.checked_add_signed(self.signed()?).ok_or(FormatError::Field("delta"))
    }

    /// Decodes a count of items, each of which takes at least one of the remaining bytes.
    pub(crate) fn count(&mut self) -> Result<usize, FormatError> {
        let count = self.varint()?;
        let count = usize::try_from(count).map_err(|_| FormatError::Field("count"))?;
        if count > self.remaining() { Err(FormatError::Field("count")) } else { Ok(count) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn values_and_deltas_round_trip(value: u64, from: u64, bits in 0u32..64) {
            for value in [value, value >> bits] {
                let mut out = Vec::new();
                put(&mut out, value);
                prop_assert_eq!(FieldReader::new(&out).varint(), Ok(value));
                let value = value >> 1;
                let from = from >> 1;
                let mut out = Vec::new();
                put_delta(&mut out, value, from);
                prop_assert_eq!(FieldReader::new(&out).delta(from), Ok(value));
            }
        }

        #[test]
        fn decode_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..12)) {
            let _ = FieldReader::new(&bytes).varint();
            let _ = FieldReader::new(&bytes).delta(77);
        }
    }

    #[test]
    fn only_shortest_encoding_is_valid() {
        assert!(FieldReader::new(&[0x80, 0]).varint().is_err());
        assert_eq!(FieldReader::new(&[0]).varint(), Ok(0));
        assert!(FieldReader::new(&[0xff; 10]).varint().is_err());
    }
}
