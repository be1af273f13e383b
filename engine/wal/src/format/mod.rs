//! The on-disk format of the WAL: segment header, batch header and footer. The record format is in
//! [`tidelog_types::record`].
//!
//! `docs/internals/formats` specifies each field, and a test compares these encoders with the worked examples there.
//! Decoders accept arbitrary bytes and return a typed error. Nothing here performs I/O or knows where the bytes came
//! from, so the caller must verify their identity: the incarnation, the segment, the WAL epoch and the LSN.

mod batch;
mod boundary;
mod checkpoint;
mod footer;
mod segment;
mod summary;
pub(crate) mod varint;

pub use batch::{
    BATCH_HEADER_BYTES, BATCH_MAGIC, BATCH_VERSION, BatchHeader, FLAG_DONE, FLAG_MARKER, FLAG_OPEN,
    FOOTER_OFFSET_MIN,
};
pub use boundary::Boundary;
pub use checkpoint::{CHECKPOINT_END_VERSION, CheckpointEnd, ChunkLocation};
pub use footer::{FOOTER_BYTES, FOOTER_MAGIC, Footer, SPAN_BYTES, Span, footer_bytes};
pub use segment::{BATCHES_START, SEGMENT_MAGIC, SEGMENT_VERSION, SegmentHeader};
pub use summary::{
    ChunkStart, SUMMARY_HEADER_BYTES, SUMMARY_VERSION, SummaryHeader, SummarySpan, encode_summary,
    visit_summary,
};
pub(crate) use summary::{summary_groups, visit_group};

/// The reason why bytes cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FormatError {
    /// The input is too short.
    #[error("truncated")]
    Short,
    /// The input does not begin with the structure's magic.
    #[error("no magic number")]
    Magic,
    /// The checksum does not match.
    #[error("checksum mismatch (stored {found:#010x}, computed {computed:#010x})")]
    Checksum {
        /// The stored checksum.
        found: u32,
        /// The computed checksum.
        computed: u32,
    },
    /// The checksum is valid but the version is unknown, so a newer version of Tidelog wrote the bytes.
    #[error("unsupported format version {0}")]
    Version(u32),
    /// The checksum is valid but a field is out of range.
    #[error("field `{0}` is out of range")]
    Field(&'static str),
}

impl FormatError {
    /// Whether the bytes are intact but too new for this version. Such bytes are neither torn nor corrupt.
    pub const fn is_newer(&self) -> bool {
        matches!(self, FormatError::Version(_))
    }
}

/// Reads fields from the front of a slice.
pub(crate) struct FieldReader<'a>(&'a [u8]);

impl<'a> FieldReader<'a> {
    pub(crate) const fn new(bytes: &'a [u8]) -> FieldReader<'a> {
        FieldReader(bytes)
    }
    /// The number of unread bytes.
    pub(crate) const fn remaining(&self) -> usize {
        self.0.len()
    }
    /// Takes `len` bytes.
    pub(crate) fn bytes(&mut self, len: usize) -> Result<&'a [u8], FormatError> {
        let (head, rest) = self.0.split_at_checked(len).ok_or(FormatError::Short)?;
        self.0 = rest;
        Ok(head)
    }
    pub(crate) fn take<const N: usize>(&mut self) -> Result<[u8; N], FormatError> {
        let (head, rest) = self.0.split_first_chunk::<N>().ok_or(FormatError::Short)?;
        self.0 = rest;
        Ok(*head)
    }
    pub(crate) fn u16(&mut self) -> Result<u16, FormatError> {
        self.take().map(u16::from_le_bytes)
    }
    pub(crate) fn u32(&mut self) -> Result<u32, FormatError> {
        self.take().map(u32::from_le_bytes)
    }
    pub(crate) fn u64(&mut self) -> Result<u64, FormatError> {
        self.take().map(u64::from_le_bytes)
    }
    /// Takes `N` bytes that must be zero.
    pub(crate) fn expect_zeros<const N: usize>(&mut self) -> Result<(), FormatError> {
        if self.take::<N>()? == [0; N] { Ok(()) } else { Err(FormatError::Field("reserved")) }
    }
}

/// Verifies a structure that begins with a four-byte magic and a four-byte CRC over `checksummed_bytes`,
/// and returns the CRC.
pub(crate) fn check_magic_and_crc(
    bytes: &[u8],
    magic: [u8; 4],
    checksummed_bytes: &[u8],
) -> Result<u32, FormatError> {
    let mut fields = FieldReader::new(bytes);
    if fields.take::<4>()? != magic {
        return Err(FormatError::Magic);
    }
    let found = fields.u32()?;
    let computed = crc32c::crc32c(checksummed_bytes);
    if found == computed { Ok(found) } else { Err(FormatError::Checksum { found, computed }) }
}
