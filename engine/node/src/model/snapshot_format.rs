//! The format of a snapshot file, as described in `docs/internals/formats/snapshot.md`.
//!
//! A file consists of a header page, page-aligned chunks, and a trailer page, all covered by checksums. Each chunk
//! records its number and the checksum of its file's header, and the trailer records the number of chunks.
//! [`SnapshotVerifier`] verifies arbitrary bytes from start to end, and does no I/O.
//!
//! Each part begins with its magic number (bytes 0..4) and its checksum (bytes 4..8). The other fields are
//! little-endian, at these byte offsets:
//!
//! | Part | Fields |
//! |---|---|
//! | header | 8 version, 12 cluster tag, 16 partition, 24 index, 32 generation, 40 salt, 48 is stateless |
//! | chunk | 8 chunk number, 16 kind, 20 payload length, 24 header checksum, 28 zero, 32 file offset, 40 payload |
//! | trailer | 8 chunks, 16 metadata bytes, 24 state bytes, 32 checksum of chunks, 36 header checksum, 40 file length |

use bytes::Bytes;
use tidelog_io::{AlignedBuf, BufferPool};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Generation, Index, PartitionId, Position, u32_at, u64_at};

/// The format version that this binary writes.
pub const VERSION: u32 = 1;
/// The size of a full chunk, header included. No chunk is larger.
pub const CHUNK_BYTES: usize = 64 << 10;
/// The size of a chunk's header.
pub const CHUNK_HEADER_BYTES: usize = 40;
/// The payload size of a full chunk.
pub const CHUNK_PAYLOAD_MAX: usize = CHUNK_BYTES - CHUNK_HEADER_BYTES;

const HEADER_MAGIC: [u8; 4] = *b"TDSH";
const CHUNK_MAGIC: [u8; 4] = *b"TDSC";
const TRAILER_MAGIC: [u8; 4] = *b"TDSE";

/// The identity of a snapshot, stored in its header page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotHeader {
    /// The partition.
    pub partition: PartitionId,
    /// The last log entry that the snapshot covers.
    pub covered: Position,
    /// [`tidelog_types::ClusterId::tag`] of the cluster.
    pub cluster: u32,
}

/// The kind of a chunk's content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChunkKind {
    /// The consensus layer's metadata for the log up to the last covered entry ([`tidelog_consensus::SnapshotMeta`]).
    Meta,
    /// The state machine's own bytes.
    State,
}

/// The totals in the file's trailer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SnapshotTotals {
    /// The number of chunks.
    pub chunks: u64,
    /// The payload bytes of all metadata chunks.
    pub meta_bytes: u64,
    /// The payload bytes of all state machine chunks.
    pub state_bytes: u64,
    /// CRC32C over the chunks' checksums, in their order.
    pub chunks_crc: u32,
}

/// The reason why bytes are not a valid snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FormatError {
    /// The file is too short.
    #[error("the file is truncated at byte {offset}")]
    Truncated {
        /// The byte offset.
        offset: u64,
    },
    /// The magic number of a header, chunk or trailer is wrong.
    #[error("expected a {part} at byte {offset}, but the magic number is wrong")]
    Magic {
        /// The byte offset.
        offset: u64,
        /// The part that should be there.
        part: &'static str,
    },
    /// A checksum does not match.
    #[error("the checksum of the {part} at byte {offset} does not match")]
    Checksum {
        /// The byte offset.
        offset: u64,
        /// The corrupt part.
        part: &'static str,
    },
    /// A newer version of Tidelog wrote the file.
    #[error("unsupported snapshot format version {0}")]
    Version(u32),
    /// The file holds a different snapshot than expected.
    #[error("it is a snapshot of {found:?}, not of {expected:?}")]
    WrongSnapshot {
        /// The header in the file.
        found: SnapshotHeader,
        /// The expected header.
        expected: SnapshotHeader,
    },
    /// The checksum matches, but the parts are inconsistent with each other.
    #[error("the {part} at byte {offset} is inconsistent with the data before it")]
    Inconsistent {
        /// The byte offset.
        offset: u64,
        /// The inconsistent part.
        part: &'static str,
    },
    /// The file has only metadata, because the state machine stores its state on its own disk, but the reader needs the
    /// state itself.
    #[error("it contains only metadata, because the state machine stored its state on disk itself")]
    Stateless,
    /// Bytes follow the trailer.
    #[error("the file has {bytes} bytes, but its trailer says {expected_bytes}")]
    Length {
        /// The actual length.
        bytes: u64,
        /// The length according to the trailer.
        expected_bytes: u64,
    },
}

fn put(out: &mut [u8], offset: usize, bytes: &[u8]) {
    out[offset..offset + bytes.len()].copy_from_slice(bytes);
}

/// Computes the checksum of everything from byte 8 on, stores it at byte 4, and returns it.
fn write_checksum(out: &mut [u8]) -> u32 {
    let crc = crc32c::crc32c(&out[8..]);
    put(out, 4, &crc.to_le_bytes());
    crc
}

/// Encodes a snapshot file part by part: the header, the chunks, and then the trailer.
#[derive(Clone, Debug)]
pub struct SnapshotWriter {
    header: SnapshotHeader,
    has_state: bool,
    salt: u64,
    header_crc: u32,
    totals: SnapshotTotals,
    offset: u64,
}

impl SnapshotWriter {
    /// Creates a writer for the snapshot with this header.
    pub fn new(header: SnapshotHeader) -> SnapshotWriter {
        SnapshotWriter {
            header,
            has_state: true,
            salt: 0,
            header_crc: 0,
            totals: SnapshotTotals::default(),
            offset: 0,
        }
    }

    /// Sets whether the state follows the metadata. `salt` distinguishes files that cover the same entry.
    #[must_use]
    pub fn with_options(self, has_state: bool, salt: u64) -> SnapshotWriter {
        SnapshotWriter { has_state, salt, ..self }
    }

    /// Encodes the header page.
    pub fn header(&mut self, buffers: &BufferPool) -> Bytes {
        let mut page = buffers.take_zeroed(PAGE_BYTES);
        put(&mut page, 0, &HEADER_MAGIC);
        put(&mut page, 8, &VERSION.to_le_bytes());
        put(&mut page, 12, &self.header.cluster.to_le_bytes());
        put(&mut page, 16, &self.header.partition.0.to_le_bytes());
        put(&mut page, 24, &self.header.covered.index.0.to_le_bytes());
        put(&mut page, 32, &self.header.covered.generation.0.to_le_bytes());
        put(&mut page, 40, &self.salt.to_le_bytes());
        page[48] = u8::from(!self.has_state);
        self.header_crc = write_checksum(&mut page);
        self.offset = PAGE_BYTES as u64;
        page.freeze()
    }

    /// Returns a buffer for a chunk. Fill [`payload_of`], and then pass the buffer to [`Self::chunk`].
    pub fn buffer(buffers: &BufferPool) -> AlignedBuf {
        buffers.take(CHUNK_BYTES)
    }

    /// Completes a chunk whose payload is the first `len` bytes in `buffer`.
    ///
    /// # Panics
    /// If `len` is 0 or more than a chunk holds.
    pub fn chunk(&mut self, mut buffer: AlignedBuf, kind: ChunkKind, len: usize) -> Bytes {
        assert!((1..=CHUNK_PAYLOAD_MAX).contains(&len), "a chunk holds 1..={CHUNK_PAYLOAD_MAX} bytes: {len}");
        let end = CHUNK_HEADER_BYTES + len;
        let padded_len = end.next_multiple_of(PAGE_BYTES);
        buffer.truncate(padded_len);
        buffer[end..].fill(0);
        buffer[..CHUNK_HEADER_BYTES].fill(0);
        put(&mut buffer, 0, &CHUNK_MAGIC);
        put(&mut buffer, 8, &self.totals.chunks.to_le_bytes());
        let kind_code: u32 = if kind == ChunkKind::Meta { 1 } else { 2 };
        put(&mut buffer, 16, &kind_code.to_le_bytes());
        put(&mut buffer, 20, &u32::try_from(len).unwrap_or(u32::MAX).to_le_bytes());
        put(&mut buffer, 24, &self.header_crc.to_le_bytes());
        put(&mut buffer, 32, &self.offset.to_le_bytes());
        let crc = write_checksum(&mut buffer[..end]);
        self.totals.add(kind, len, crc);
        self.offset += padded_len as u64;
        buffer.freeze()
    }

    /// Encodes the trailer page.
    pub fn trailer(&mut self, buffers: &BufferPool) -> Bytes {
        let mut page = buffers.take_zeroed(PAGE_BYTES);
        put(&mut page, 0, &TRAILER_MAGIC);
        put(&mut page, 8, &self.totals.chunks.to_le_bytes());
        put(&mut page, 16, &self.totals.meta_bytes.to_le_bytes());
        put(&mut page, 24, &self.totals.state_bytes.to_le_bytes());
        put(&mut page, 32, &self.totals.chunks_crc.to_le_bytes());
        put(&mut page, 36, &self.header_crc.to_le_bytes());
        self.offset += PAGE_BYTES as u64;
        put(&mut page, 40, &self.offset.to_le_bytes());
        write_checksum(&mut page);
        page.freeze()
    }

    /// The file offset of the next part.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// The totals of the chunks written so far.
    pub fn totals(&self) -> SnapshotTotals {
        self.totals
    }
}

impl SnapshotTotals {
    fn add(&mut self, kind: ChunkKind, len: usize, crc: u32) {
        self.chunks += 1;
        match kind {
            ChunkKind::Meta => self.meta_bytes += len as u64,
            ChunkKind::State => self.state_bytes += len as u64,
        }
        self.chunks_crc = crc32c::crc32c_append(self.chunks_crc, &crc.to_le_bytes());
    }
}

/// Returns the payload area of a chunk's buffer.
pub fn payload_of(buffer: &mut AlignedBuf) -> &mut [u8] {
    &mut buffer[CHUNK_HEADER_BYTES..]
}

/// A part of the file that [`SnapshotVerifier::verify_next`] has verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VerifiedPart<'a> {
    /// The header page.
    Header(SnapshotHeader),
    /// A chunk's payload.
    Chunk(ChunkKind, &'a [u8]),
    /// The trailer, which means that the entire file is valid.
    End(SnapshotTotals),
}

/// Verifies a file from its start to its end.
#[derive(Clone, Debug, Default)]
pub struct SnapshotVerifier {
    offset: u64,
    header_crc: Option<u32>,
    is_stateless: bool,
    totals: SnapshotTotals,
}

impl SnapshotVerifier {
    /// The file offset of the next part.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Whether the header says that the file holds no state.
    pub fn is_stateless(&self) -> bool {
        self.is_stateless
    }

    /// Whether `bytes` begin with the same header that this verifier has verified.
    pub fn matches_header(&self, bytes: &[u8]) -> bool {
        bytes.get(..8).is_some_and(|header| Some(u32_at(header, 4)) == self.header_crc)
    }

    /// Verifies all complete parts in `bytes`, which belong to the file with the header `expected`, and passes the
    /// payload of each chunk to `on_chunk`. Returns whether the end of the file was reached.
    ///
    /// # Errors
    /// If the first part is invalid. An error in a later part is returned by the next call, where that part comes
    /// first.
    pub fn verify_all<'a>(
        &mut self,
        bytes: &'a [u8],
        expected: SnapshotHeader,
        mut on_chunk: impl FnMut(ChunkKind, &'a [u8]),
    ) -> Result<bool, FormatError> {
        let start_offset = self.offset;
        loop {
            let consumed_bytes = usize::try_from(self.offset - start_offset).unwrap_or(usize::MAX);
            match self.verify_next(bytes.get(consumed_bytes..).unwrap_or_default()) {
                Ok(VerifiedPart::Header(found)) if found != expected => {
                    return Err(FormatError::WrongSnapshot { found, expected });
                }
                Ok(VerifiedPart::Header(_)) => {}
                Ok(VerifiedPart::Chunk(kind, payload)) => on_chunk(kind, payload),
                Ok(VerifiedPart::End(_)) => return Ok(true),
                Err(_) if consumed_bytes > 0 => return Ok(false),
                Err(error) => return Err(error),
            }
        }
    }

    /// The totals of the chunks verified so far.
    pub fn totals(&self) -> SnapshotTotals {
        self.totals
    }

    /// Verifies the next part. `bytes` must start at [`Self::offset`] and be as long as a full chunk, or shorter at the
    /// end of the file.
    ///
    /// # Errors
    /// The reason why the bytes are not the next part of a snapshot.
    pub fn verify_next<'a>(&mut self, bytes: &'a [u8]) -> Result<VerifiedPart<'a>, FormatError> {
        let offset = self.offset;
        let Some(header_crc) = self.header_crc else {
            let page = verified_page(bytes, offset, HEADER_MAGIC, "header")?;
            let version = u32_at(page, 8);
            if version != VERSION {
                return Err(FormatError::Version(version));
            }
            if page[48] > 1 || page[49..].iter().any(|b| *b != 0) {
                return Err(FormatError::Inconsistent { offset, part: "header" });
            }
            (self.header_crc, self.is_stateless) = (Some(u32_at(page, 4)), page[48] == 1);
            self.offset += PAGE_BYTES as u64;
            let covered = Position::new(Index(u64_at(page, 24)), Generation(u64_at(page, 32)));
            let cluster = u32_at(page, 12);
            let partition = PartitionId(u64_at(page, 16));
            return Ok(VerifiedPart::Header(SnapshotHeader { partition, covered, cluster }));
        };
        if bytes.get(..4) == Some(&TRAILER_MAGIC) {
            let page = verified_page(bytes, offset, TRAILER_MAGIC, "trailer")?;
            let totals = SnapshotTotals {
                chunks: u64_at(page, 8),
                meta_bytes: u64_at(page, 16),
                state_bytes: u64_at(page, 24),
                chunks_crc: u32_at(page, 32),
            };
            let end = offset + PAGE_BYTES as u64;
            let is_consistent =
                totals == self.totals && u32_at(page, 36) == header_crc && u64_at(page, 40) == end;
            if !is_consistent || page[48..].iter().any(|b| *b != 0) {
                return Err(FormatError::Inconsistent { offset, part: "trailer" });
            }
            self.offset = end;
            return Ok(VerifiedPart::End(totals));
        }
        let header = bytes.get(..CHUNK_HEADER_BYTES).ok_or(FormatError::Truncated { offset })?;
        if header.get(..4) != Some(&CHUNK_MAGIC) {
            return Err(FormatError::Magic { offset, part: "chunk" });
        }
        let part = "chunk";
        let len = usize::try_from(u32_at(header, 20)).unwrap_or(usize::MAX);
        if !(1..=CHUNK_PAYLOAD_MAX).contains(&len) {
            // The checksum cannot be computed without a valid length, so this counts as a checksum failure.
            return Err(FormatError::Checksum { offset, part });
        }
        let end = CHUNK_HEADER_BYTES + len;
        let padded_len = end.next_multiple_of(PAGE_BYTES);
        let padded_chunk = bytes.get(..padded_len).ok_or(FormatError::Truncated { offset })?;
        let crc = u32_at(header, 4);
        if padded_chunk.get(8..end).map(crc32c::crc32c) != Some(crc) {
            return Err(FormatError::Checksum { offset, part });
        }
        let kind = match u32_at(header, 16) {
            1 => ChunkKind::Meta,
            2 => ChunkKind::State,
            _ => return Err(FormatError::Inconsistent { offset, part }),
        };
        let is_in_sequence = u64_at(header, 8) == self.totals.chunks
            && u32_at(header, 24) == header_crc
            && u32_at(header, 28) == 0
            && u64_at(header, 32) == offset;
        // All metadata chunks must come before the first state chunk.
        let is_in_order = kind == ChunkKind::State || self.totals.state_bytes == 0;
        let is_padding_zero = padded_chunk.get(end..).is_some_and(|padding| padding.iter().all(|b| *b == 0));
        if !is_in_sequence || !is_in_order || !is_padding_zero {
            return Err(FormatError::Inconsistent { offset, part });
        }
        self.totals.add(kind, len, crc);
        self.offset += padded_len as u64;
        Ok(VerifiedPart::Chunk(kind, padded_chunk.get(CHUNK_HEADER_BYTES..end).unwrap_or_default()))
    }
}

fn verified_page<'a>(
    bytes: &'a [u8],
    offset: u64,
    magic: [u8; 4],
    part: &'static str,
) -> Result<&'a [u8; PAGE_BYTES], FormatError> {
    let page: &[u8; PAGE_BYTES] = bytes.first_chunk().ok_or(FormatError::Truncated { offset })?;
    if page[..4] != magic {
        return Err(FormatError::Magic { offset, part });
    }
    if crc32c::crc32c(&page[8..]) != u32_at(page, 4) {
        return Err(FormatError::Checksum { offset, part });
    }
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HEADER: SnapshotHeader = SnapshotHeader {
        partition: PartitionId(3),
        covered: Position { index: Index(700), generation: Generation(4) },
        cluster: 0xc1a5_7e12,
    };

    fn encode_file(meta: &[u8], state: &[u8]) -> Vec<u8> {
        let buffers = BufferPool::new(1 << 20);
        let mut writer = SnapshotWriter::new(HEADER);
        let mut file = writer.header(&buffers).to_vec();
        for (kind, bytes) in [(ChunkKind::Meta, meta), (ChunkKind::State, state)] {
            for payload in bytes.chunks(CHUNK_PAYLOAD_MAX) {
                let mut buffer = SnapshotWriter::buffer(&buffers);
                payload_of(&mut buffer)[..payload.len()].copy_from_slice(payload);
                file.extend_from_slice(&writer.chunk(buffer, kind, payload.len()));
                assert_eq!(writer.offset(), file.len() as u64);
            }
        }
        file.extend_from_slice(&writer.trailer(&buffers));
        file
    }

    fn verify_file(file: &[u8]) -> Result<(Vec<u8>, Vec<u8>), FormatError> {
        let mut verifier = SnapshotVerifier::default();
        let mut meta = Vec::new();
        let mut state = Vec::new();
        loop {
            let from = usize::try_from(verifier.offset()).unwrap().min(file.len());
            let to = (from + CHUNK_BYTES).min(file.len());
            match verifier.verify_next(&file[from..to])? {
                VerifiedPart::Header(header) => assert_eq!(header, HEADER),
                VerifiedPart::Chunk(ChunkKind::Meta, bytes) => meta.extend_from_slice(bytes),
                VerifiedPart::Chunk(ChunkKind::State, bytes) => state.extend_from_slice(bytes),
                VerifiedPart::End(totals) => {
                    assert_eq!(
                        (totals.meta_bytes, totals.state_bytes),
                        (meta.len() as u64, state.len() as u64)
                    );
                    return Ok((meta, state));
                }
            }
        }
    }

    #[test]
    fn written_snapshot_round_trips() {
        let state: Vec<u8> = (0..150_000u32).map(|i| i as u8).collect();
        for (meta, state) in [(&b"base"[..], &state[..]), (b"", b""), (&state, b"x")] {
            let file = encode_file(meta, state);
            assert_eq!(file.len() % PAGE_BYTES, 0);
            assert_eq!(verify_file(&file), Ok((meta.to_vec(), state.to_vec())));
        }
    }

    #[test]
    #[ignore = "a search: `.ci/long` runs it"]
    fn every_flipped_bit_is_detected() {
        let intact = encode_file(b"what the protocol knows", b"what the state machine knows");
        for bit in 0..intact.len() * 8 {
            let mut corrupt = intact.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(verify_file(&corrupt).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn truncated_file_or_misplaced_chunk_is_detected() {
        let intact = encode_file(b"base", &[7; 200_000]);
        for pages in 0..intact.len() / PAGE_BYTES {
            assert!(verify_file(&intact[..pages * PAGE_BYTES]).is_err(), "{pages} pages");
        }
        // The offset of the nth state chunk, after the header page and the one-page metadata chunk.
        let chunk_offset = |n: usize| PAGE_BYTES * 2 + n * CHUNK_BYTES;
        let mut duplicated_chunk = intact.clone();
        duplicated_chunk.copy_within(chunk_offset(0)..chunk_offset(1), chunk_offset(1));
        assert!(
            matches!(verify_file(&duplicated_chunk), Err(FormatError::Inconsistent { .. })),
            "a duplicated chunk"
        );
        let mut missing_chunk = intact.clone();
        missing_chunk.drain(chunk_offset(0)..chunk_offset(1));
        assert!(
            matches!(verify_file(&missing_chunk), Err(FormatError::Inconsistent { .. })),
            "a missing chunk"
        );
    }

    #[test]
    fn format_matches_documentation() {
        let file = encode_file(b"base", b"state");
        assert_eq!(file.len(), 4 * PAGE_BYTES);
        let mut dump = String::new();
        for (line, bytes) in file.chunks(16).enumerate().filter(|(_, bytes)| bytes.iter().any(|b| *b != 0)) {
            let hex: Vec<String> = bytes.iter().map(|b| format!("{b:02x}")).collect();
            dump.push_str(&format!("{:04x}  {}\n", line * 16, hex.join(" ")));
        }
        dump.push_str(&format!("{:04x}\n", file.len()));
        let page = include_str!("../../pages/snapshot.txt");
        assert!(page.contains(&dump), "docs/internals/formats/snapshot.md does not contain:\n{dump}");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200), file_offset in 0usize..20_000) {
            let mut file = encode_file(b"base", b"state");
            for (i, byte) in bytes.iter().enumerate() {
                let file_offset = (file_offset + i) % file.len();
                file[file_offset] = *byte;
            }
            let _ = verify_file(&file);
        }
    }
}
