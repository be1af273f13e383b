//! The envelope of the derived formats: a checksum, a version and a length before a value in postcard.
//!
//! `docs/formats/envelope.md` has the layout, and the rules by which a message grows. Decoders accept any bytes. They
//! check the encoding only: the owner of a format bounds the input, and validates the value.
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

/// The reason why bytes are not an envelope with the expected value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum EnvelopeError {
    /// The bytes end within the head.
    #[error("it is cut short")]
    Short,
    /// The bytes are those of another kind of file.
    #[error("it does not begin with the file's magic")]
    Magic,
    /// The bytes differ from what was written.
    #[error("its checksum is {found:#010x}, computed {computed:#010x}: it is damaged")]
    Checksum {
        /// The stored checksum.
        found: u32,
        /// The checksum of the bytes.
        computed: u32,
    },
    /// The envelope is intact, and has another version.
    #[error("it has version {0}, which this program does not know")]
    Version(u32),
    /// The envelope is intact, but its length, its padding or its value is wrong.
    #[error("its content does not have the format of its version")]
    Content,
}

/// Returns the envelope of `value`.
///
/// # Panics
/// If the value has 4 GiB, or a list of unknown length.
pub fn encode(version: u32, value: &impl Serialize) -> Vec<u8> {
    wrap(&[], version, &body_of(value), 1)
}

/// Returns the value of an envelope, and its *tail*: the fields that a later release has added.
///
/// # Errors
/// If the bytes are damaged, or have another version or type.
pub fn decode<T: DeserializeOwned>(version: u32, bytes: &[u8]) -> Result<(T, &[u8]), EnvelopeError> {
    postcard::take_from_bytes(checked_body(version, bytes)?).map_err(|_| EnvelopeError::Content)
}

/// The format of a small file: a magic and an envelope, padded to whole pages.
#[derive(Clone, Copy, Debug)]
pub struct FileFormat {
    /// The first bytes of the file.
    pub magic: [u8; 8],
    /// The version of its value.
    pub version: u32,
}

impl FileFormat {
    /// Returns the bytes of the file that holds `value`.
    ///
    /// # Panics
    /// As [`encode`].
    pub fn encode(&self, value: &impl Serialize) -> Vec<u8> {
        wrap(&self.magic, self.version, &body_of(value), PAGE_BYTES)
    }

    /// Returns the value of a file, and ignores its tail.
    ///
    /// # Errors
    /// As [`decode`], or if the magic differs.
    pub fn decode<T: DeserializeOwned>(&self, file: &[u8]) -> Result<T, EnvelopeError> {
        let envelope = file.strip_prefix(&self.magic).ok_or(EnvelopeError::Magic)?;
        decode(self.version, envelope).map(|(value, _)| value)
    }
}

fn body_of(value: &impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(value).expect("a format has only numbers, texts and lists of known length")
}

fn wrap(magic: &[u8], version: u32, body: &[u8], unit: usize) -> Vec<u8> {
    let length = u32::try_from(body.len()).expect("every format is bounded");
    let mut out = [magic, [0, version, length].map(u32::to_le_bytes).as_flattened(), body].concat();
    out.resize(out.len().next_multiple_of(unit), 0);
    let (crc, covered) = out[magic.len()..].split_at_mut(4);
    crc.copy_from_slice(&checksum(covered).to_le_bytes());
    out
}

fn checked_body(version: u32, bytes: &[u8]) -> Result<&[u8], EnvelopeError> {
    let (found, covered) = take_u32(bytes)?;
    let computed = checksum(covered);
    if found != computed {
        return Err(EnvelopeError::Checksum { found, computed });
    }
    // The version comes before the length, which the files of 0.1 do not have.
    let (stated, rest) = take_u32(covered)?;
    if stated != version {
        return Err(EnvelopeError::Version(stated));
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
    fn an_envelope_has_the_documented_bytes() {
        assert_eq!(
            encode(3, &(300u64, "ab")),
            [0x72, 0x3, 0x3f, 0x74, 0x3, 0x0, 0x0, 0x0, 0x5, 0x0, 0x0, 0x0, 0xac, 0x2, 0x2, 0x61, 0x62]
        );
    }

    #[test]
    fn every_change_of_a_file_is_noticed() {
        let file = FILE.encode(&300u64);
        assert_eq!((file.len(), FILE.decode(&file)), (PAGE_BYTES, Ok(300u64)));
        for at in 0..file.len() {
            let mut bad = file.clone();
            bad[at] ^= 1 << (at % 8);
            let found = FILE.decode::<u64>(&bad);
            assert!(matches!(found, Err(EnvelopeError::Magic | EnvelopeError::Checksum { .. })), "{at}");
            assert!(FILE.decode::<u64>(&file[..at]).is_err(), "{at} bytes");
        }
    }

    #[test]
    fn false_lengths_under_a_right_checksum_are_refused() {
        for length in [0, 1, 3, u32::MAX] {
            let covered = [&[3, 0, 0, 0], &length.to_le_bytes()[..], &[7, 7]].concat();
            let bytes = [&checksum(&covered).to_le_bytes()[..], &covered].concat();
            assert_eq!(decode::<u8>(3, &bytes), Err(EnvelopeError::Content));
            assert_eq!(decode::<u8>(4, &bytes), Err(EnvelopeError::Version(3)));
        }
        assert_eq!(decode::<Vec<u64>>(3, &encode(3, &u64::MAX)), Err(EnvelopeError::Content));
    }

    #[test]
    fn a_message_grows_at_its_tail() {
        type Released = (Vec<LogSettings>, u64);
        let value: Released = (vec![LogSettings::default(); 2], 9);
        // A later release has one more setting for each log.
        let grown = (&value, vec![5u32, 6]);
        assert_eq!(FILE.decode(&FILE.encode(&grown)), Ok(value.clone()), "the earlier reader");
        let later_reader = |file: Vec<u8>| {
            let (value, tail) = decode::<Released>(3, &file[8..]).unwrap();
            (value, (!tail.is_empty()).then(|| postcard::from_bytes::<Vec<u32>>(tail).unwrap()))
        };
        assert_eq!(later_reader(FILE.encode(&grown)), (value.clone(), Some(vec![5, 6])));
        assert_eq!(later_reader(FILE.encode(&value)), (value, None), "padding is no tail");
    }
}
