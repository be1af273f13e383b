//! The envelope around serde-derived formats: a checksum, a version and a length, followed by a postcard-encoded value.
//!
//! `docs/internals/formats/envelope.md` describes the layout and the rules for adding fields to a message. Decoders
//! accept arbitrary bytes and check only the encoding, so the caller must bound the input size and validate the value.
//!
//! # Examples
//! ```
//! use tidelog_types::envelope;
//! let bytes = envelope::encode(1, &(7u64, true));
//! assert_eq!(envelope::decode(1, &bytes), Ok(((7u64, true), &[][..])));
//! ```

use crate::checksum;
use crate::limits::PAGE_BYTES;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The reason why an envelope could not be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum EnvelopeError {
    /// The input ends within the envelope's header.
    #[error("it is truncated")]
    Short,
    /// The magic number belongs to a different kind of file.
    #[error("it does not begin with the expected magic number")]
    Magic,
    /// The checksum does not match, so the bytes are corrupt.
    #[error("it is corrupt: checksum mismatch (stored {found:#010x}, computed {computed:#010x})")]
    Checksum {
        /// The stored checksum.
        found: u32,
        /// The checksum computed from the bytes.
        computed: u32,
    },
    /// The envelope is intact, but has a different version.
    #[error("it has unsupported format version {0}")]
    Version(u32),
    /// The envelope is intact, but its length, its padding or its value is wrong.
    #[error("its content is not valid for its format version")]
    Content,
}

/// Encodes `value` in an envelope.
///
/// # Panics
/// If the encoded value is 4 GiB or larger, or contains a sequence of unknown length.
pub fn encode(version: u32, value: &impl Serialize) -> Vec<u8> {
    wrap(&[], version, &encode_body(value), 1)
}

/// Decodes an envelope. Returns its value and the undecoded bytes of fields that a later release has added.
///
/// # Errors
/// If the bytes are corrupt, or have a different version or type.
pub fn decode<T: DeserializeOwned>(version: u32, bytes: &[u8]) -> Result<(T, &[u8]), EnvelopeError> {
    postcard::take_from_bytes(checked_body(version, bytes)?).map_err(|_| EnvelopeError::Content)
}

/// The format of a small file: a magic number and an envelope, padded to a multiple of the page size.
#[derive(Clone, Copy, Debug)]
pub struct FileFormat {
    /// The first bytes of the file.
    pub magic: [u8; 8],
    /// The format version of the file's value.
    pub version: u32,
}

impl FileFormat {
    /// Returns the bytes of the file that holds `value`.
    ///
    /// # Panics
    /// As [`encode`].
    pub fn encode(&self, value: &impl Serialize) -> Vec<u8> {
        wrap(&self.magic, self.version, &encode_body(value), PAGE_BYTES)
    }

    /// Decodes the file's value, ignoring any fields that a later release has added.
    ///
    /// # Errors
    /// As [`decode`], or if the magic differs.
    pub fn decode<T: DeserializeOwned>(&self, file: &[u8]) -> Result<T, EnvelopeError> {
        let envelope = file.strip_prefix(&self.magic).ok_or(EnvelopeError::Magic)?;
        decode(self.version, envelope).map(|(value, _)| value)
    }
}

fn encode_body(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("formats contain only numbers, strings and sequences of known length")
}

/// Returns `magic`, checksum, version, length and `body`, padded with zeros to a multiple of `pad_to`. The checksum
/// covers everything after itself, including the padding.
fn wrap(magic: &[u8], version: u32, body: &[u8], pad_to: usize) -> Vec<u8> {
    let length = u32::try_from(body.len()).expect("an encoded value is smaller than 4 GiB");
    let mut out = [magic, [0, version, length].map(u32::to_le_bytes).as_flattened(), body].concat();
    out.resize(out.len().next_multiple_of(pad_to), 0);
    let (crc, checksummed_bytes) = out[magic.len()..].split_at_mut(4);
    crc.copy_from_slice(&checksum(checksummed_bytes).to_le_bytes());
    out
}

/// Verifies an envelope's checksum, version and padding, and returns the encoded value.
fn checked_body(version: u32, bytes: &[u8]) -> Result<&[u8], EnvelopeError> {
    let (stored_checksum, checksummed_bytes) = take_u32(bytes)?;
    let computed = checksum(checksummed_bytes);
    if stored_checksum != computed {
        return Err(EnvelopeError::Checksum { found: stored_checksum, computed });
    }
    // Check the version before reading the length, because another version may have another layout.
    let (stored_version, rest) = take_u32(checksummed_bytes)?;
    if stored_version != version {
        return Err(EnvelopeError::Version(stored_version));
    }
    let (length, rest) = take_u32(rest)?;
    match usize::try_from(length).ok().and_then(|length| rest.split_at_checked(length)) {
        Some((body, padding)) if padding.iter().all(|byte| *byte == 0) => Ok(body),
        _ => Err(EnvelopeError::Content),
    }
}

fn take_u32(bytes: &[u8]) -> Result<(u32, &[u8]), EnvelopeError> {
    let (number, rest) = bytes.split_first_chunk().ok_or(EnvelopeError::Short)?;
    Ok((u32::from_le_bytes(*number), rest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LogSettings;

    const FILE: FileFormat = FileFormat { magic: *b"TIDELOGX", version: 3 };

    #[test]
    fn envelope_matches_documented_bytes() {
        // The checksum, version 3, length 5, and then 300 as a varint and "ab" with its length.
        assert_eq!(
            encode(3, &(300u64, "ab")),
            [0x72, 0x3, 0x3f, 0x74, 0x3, 0x0, 0x0, 0x0, 0x5, 0x0, 0x0, 0x0, 0xac, 0x2, 0x2, 0x61, 0x62]
        );
    }

    #[test]
    fn decode_detects_bit_flips_and_truncation() {
        let file = FILE.encode(&300u64);
        assert_eq!((file.len(), FILE.decode(&file)), (PAGE_BYTES, Ok(300u64)));
        for offset in 0..file.len() {
            let mut corrupt = file.clone();
            corrupt[offset] ^= 1 << (offset % 8);
            let result = FILE.decode::<u64>(&corrupt);
            assert!(matches!(result, Err(EnvelopeError::Magic | EnvelopeError::Checksum { .. })), "{offset}");
            assert!(FILE.decode::<u64>(&file[..offset]).is_err(), "{offset} bytes");
        }
    }

    #[test]
    fn wrong_length_with_valid_checksum_is_rejected() {
        // The envelope has version 3 and a body of two bytes, but claims a different length.
        for length in [0, 1, 3, u32::MAX] {
            let checksummed_bytes = [&[3, 0, 0, 0], &length.to_le_bytes()[..], &[7, 7]].concat();
            let bytes = [&checksum(&checksummed_bytes).to_le_bytes()[..], &checksummed_bytes].concat();
            assert_eq!(decode::<u8>(3, &bytes), Err(EnvelopeError::Content));
            assert_eq!(decode::<u8>(4, &bytes), Err(EnvelopeError::Version(3)));
        }
        // The value is read as the length of a sequence, which the body is too short for.
        assert_eq!(decode::<Vec<u64>>(3, &encode(3, &u64::MAX)), Err(EnvelopeError::Content));
    }

    #[test]
    fn appended_fields_are_compatible_in_both_directions() {
        type OldFormat = (Vec<LogSettings>, u64);
        let value: OldFormat = (vec![LogSettings::default(); 2], 9);
        // A later release has one more setting for each log.
        let extended = (&value, vec![5u32, 6]);
        assert_eq!(
            FILE.decode(&FILE.encode(&extended)),
            Ok(value.clone()),
            "the old reader ignores the tail"
        );
        let new_reader = |file: Vec<u8>| {
            // Skip the 8 bytes of magic.
            let (value, tail) = decode::<OldFormat>(3, &file[8..]).unwrap();
            (value, (!tail.is_empty()).then(|| postcard::from_bytes::<Vec<u32>>(tail).unwrap()))
        };
        assert_eq!(new_reader(FILE.encode(&extended)), (value.clone(), Some(vec![5, 6])));
        assert_eq!(new_reader(FILE.encode(&value)), (value, None), "padding is not part of the tail");
    }
}
