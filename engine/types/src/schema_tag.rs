//! [`SchemaTag`]: the prefix that says which application can read a typed command, query or snapshot.

use serde::{Deserialize, Serialize};

/// The first byte of every tag. It never occurs in UTF-8, so no text is mistaken for a typed command.
const MARKER: u8 = 0xf7;

/// Identifies the schema of a typed state machine: its name, its codec and a version.
///
/// | Bytes | Content |
/// |---|---|
/// | 0 | `0xf7` |
/// | 1 to 3 | a hash of the schema's name |
/// | 4 and 5 | a hash of the codec's name |
/// | 6 and 7 | the version, little-endian |
///
/// The hashes are the first bytes of the little-endian, 32-bit FNV-1a hash.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SchemaTag {
    name: [u8; 3],
    codec: [u8; 2],
    /// In the tag of an application, the newest version that it can read. In any other tag, the version that a reader
    /// needs.
    pub version: u16,
}

/// The reason why an application cannot read something. The text follows the name of the reader, as in "node 2 …".
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SchemaMismatch {
    /// The names of the schemas differ.
    #[error("runs a state machine of another type (`Schema::NAME` differs)")]
    Name,
    /// The names of the codecs differ.
    #[error("uses another codec (`Schema::Codec` differs)")]
    Codec,
    /// The reader is too old.
    #[error("runs version {supported} of the schema, and must be upgraded to version {needed}")]
    Version {
        /// The reader's version.
        supported: u16,
        /// The version that is needed.
        needed: u16,
    },
}

impl SchemaTag {
    /// The length of the encoded tag, in bytes.
    pub const BYTES: usize = 8;

    /// Returns the tag of a schema with this name, codec and version.
    pub const fn new(name: &str, codec: &str, version: u16) -> SchemaTag {
        let [name @ .., _] = fnv1a(name).to_le_bytes();
        let [codec @ .., _, _] = fnv1a(codec).to_le_bytes();
        SchemaTag { name, codec, version }
    }

    /// Returns the same tag with another version.
    #[inline]
    #[must_use]
    pub const fn with_version(self, version: u16) -> SchemaTag {
        SchemaTag { version, ..self }
    }

    /// Encodes the tag.
    #[inline]
    pub const fn to_bytes(self) -> [u8; SchemaTag::BYTES] {
        let SchemaTag { name, codec, version } = self;
        let version = version.to_le_bytes();
        [MARKER, name[0], name[1], name[2], codec[0], codec[1], version[0], version[1]]
    }

    /// Splits bytes into their tag and the rest. Returns `None` if they do not begin with a tag.
    #[inline]
    pub fn split(bytes: &[u8]) -> Option<(SchemaTag, &[u8])> {
        let (&[MARKER, n0, n1, n2, c0, c1, v0, v1], rest) = bytes.split_first_chunk()? else { return None };
        Some((SchemaTag { name: [n0, n1, n2], codec: [c0, c1], version: u16::from_le_bytes([v0, v1]) }, rest))
    }

    /// Checks that an application with this tag can read something that has the tag `data`.
    ///
    /// # Errors
    /// If the name or the codec differs, or if `data` has a newer version.
    #[inline]
    pub fn check_reads(self, data: SchemaTag) -> Result<(), SchemaMismatch> {
        if self.name != data.name {
            Err(SchemaMismatch::Name)
        } else if self.codec != data.codec {
            Err(SchemaMismatch::Codec)
        } else if self.version < data.version {
            Err(SchemaMismatch::Version { supported: self.version, needed: data.version })
        } else {
            Ok(())
        }
    }
}

/// The FNV-1a hash, which is written out here because tags are computed at compile time.
const fn fnv1a(text: &str) -> u32 {
    let mut hash = 0x811c_9dc5_u32;
    let mut rest = text.as_bytes();
    while let [byte, tail @ ..] = rest {
        hash = (hash ^ *byte as u32).wrapping_mul(0x0100_0193);
        rest = tail;
    }
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hashes of "a" and "foobar" are test vectors of FNV-1a: `0xe40c292c` and `0xbf9cf968`.
    #[test]
    fn encoding_is_pinned() {
        let tag = SchemaTag::new("a", "foobar", 258);
        assert_eq!(tag.to_bytes(), [0xf7, 0x2c, 0x29, 0x0c, 0x68, 0xf9, 2, 1]);
        assert_eq!(SchemaTag::split(&[&tag.to_bytes()[..], b"rest"].concat()), Some((tag, &b"rest"[..])));
        assert_eq!([&tag.to_bytes()[..7], b"plain text"].map(SchemaTag::split), [None; 2]);
    }

    #[test]
    fn application_reads_only_its_own_schema_up_to_its_version() {
        let check = |name, codec, version| {
            SchemaTag::new("bank", "postcard", 2).check_reads(SchemaTag::new(name, codec, version))
        };
        assert_eq!([1, 2].map(|version| check("bank", "postcard", version)), [Ok(()); 2]);
        assert_eq!(check("bank", "postcard", 3), Err(SchemaMismatch::Version { supported: 2, needed: 3 }));
        assert_eq!(check("bank", "json", 1), Err(SchemaMismatch::Codec));
        assert_eq!(check("shop", "postcard", 1), Err(SchemaMismatch::Name));
    }
}
