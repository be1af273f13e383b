//! The 64-byte header that begins every frame, as specified in `docs/internals/formats/wire.md`.
//!
//! The header is followed by the frame's metadata (`meta`) and then its payload, each padded to a multiple of 64 bytes.
//! Frames travel between clients and nodes, and between the shards of peer nodes.

use super::WireError;
use bytes::BufMut;
use tidelog_types::limits::{APPEND_BYTES_MAX, PAYLOAD_BYTES_MAX, RESULT_BYTES_MAX};
use tidelog_types::record::record_bytes;
use tidelog_types::{checksum, u32_at, u64_at};

/// Length of the encoded wait policy and consistency level, which are the payload of a *Read* frame and the start of
/// the payload of a *Query* frame.
pub(super) const WAIT_POLICY_BYTES: usize = 64;
/// Length of the header. Frames and their parts are padded to a multiple of it.
pub const HEADER_BYTES: usize = 64;
/// The version of the wire format.
pub const VERSION: u8 = 3;
/// The version of the wire format that Tidelog 0.3 uses. Its header has the same layout.
pub(super) const VERSION_OF_0_3: u8 = 2;
const MAGIC: [u8; 4] = *b"TIDW";

// Byte offsets within the header. The header's own checksum is in the first four bytes.
const MAGIC_OFFSET: usize = 4;
pub(super) const VERSION_OFFSET: usize = 8;
const KIND_OFFSET: usize = 9;
const META_LEN_OFFSET: usize = 12;
const META_CRC_OFFSET: usize = 16;
const PAYLOAD_LEN_OFFSET: usize = 20;
const FIELDS_OFFSET: usize = 24;

/// The size of an append's encoded conditions (the expected end of the log and a fencing token), which are the metadata
/// of an *AppendIf* frame.
pub(super) const CONDITIONS_BYTES: usize = 48;
/// The metadata limit, in bytes, of most kinds of frame.
pub const META_BYTES_MAX: u32 = 64 << 10;
/// The maximum size of an encoded node status.
pub(super) const STATUS_BYTES_MAX: u32 = 4 << 20;
/// The maximum number of partitions in one status response.
pub const STATUS_PARTITIONS_MAX: u32 = 256;
/// The maximum size of a string, such as an error message.
pub(super) const TEXT_BYTES_MAX: u32 = 1 << 10;

/// The kind of a frame, which determines its contents and who may send it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum FrameKind {
    /// A peer's handshake, which carries its identity.
    Hello = 1,
    /// Rejects the connection. The sender closes it after this frame.
    Rejected = 2,
    /// A keep-alive from a sender that has nothing else to send.
    Keepalive = 3,
    /// Small messages between replicas.
    Messages = 4,
    /// One append message with its records.
    Append = 5,
    /// Log entries or snapshot data that a peer has fetched, for example to repair its corrupt log.
    Fetched = 6,
    /// One heartbeat from a shard to a shard of another node. It covers all partitions that both of them replicate.
    ShardHeartbeat = 7,
    /// A part of an *Append* or *Fetched* frame that is too large to be sent at once.
    Fragment = 8,
    /// A client's first frame.
    ClientHello = 16,
    /// The node's response to a client's first frame.
    ServerHello = 17,
    /// Append one batch.
    AppendRequest = 32,
    /// Open a session, which makes a client's appends idempotent.
    OpenSession = 33,
    /// Read records.
    Read = 34,
    /// Request the state of the node.
    Status = 35,
    /// Append one batch if conditions hold.
    AppendIf = 44,
    /// Query a state machine.
    Query = 45,
    /// Request the cluster's nodes and the partitions' leaders.
    Routes = 46,
    /// Submit a command to the consistent core.
    Command = 51,
    /// Change or describe the state of a partition.
    Operate = 52,
    /// Cancel an earlier read or query that is still waiting.
    Cancel = 53,
    /// Export the fencing tokens or the snapshot of a partition.
    Export = 54,
    /// Append entries from a backup.
    Import = 55,
    /// Execute an admin request.
    Admin = 57,
    /// Several non-idempotent, single-record appends, coalesced into one request.
    AppendCoalesced = 58,
    /// Several small responses, or one response with many results.
    Responses = 48,
    /// The response to a read.
    Records = 49,
    /// The response to a status request.
    StatusResponse = 50,
}

impl FrameKind {
    /// Returns the kind for a wire code, or `None` if this version does not know the code.
    #[inline]
    pub const fn from_code(code: u8) -> Option<FrameKind> {
        use FrameKind as K;
        Some(match code {
            1 => K::Hello,
            2 => K::Rejected,
            3 => K::Keepalive,
            4 => K::Messages,
            5 => K::Append,
            6 => K::Fetched,
            7 => K::ShardHeartbeat,
            8 => K::Fragment,
            16 => K::ClientHello,
            17 => K::ServerHello,
            32 => K::AppendRequest,
            33 => K::OpenSession,
            34 => K::Read,
            35 => K::Status,
            44 => K::AppendIf,
            45 => K::Query,
            46 => K::Routes,
            51 => K::Command,
            52 => K::Operate,
            53 => K::Cancel,
            54 => K::Export,
            55 => K::Import,
            57 => K::Admin,
            58 => K::AppendCoalesced,
            48 => K::Responses,
            49 => K::Records,
            50 => K::StatusResponse,
            _ => return None,
        })
    }

    /// Returns the maximum metadata size and the maximum payload size, in bytes.
    #[inline]
    pub const fn limits(self) -> (u32, u32) {
        use FrameKind as K;
        match self {
            K::Hello | K::Messages | K::ShardHeartbeat | K::ServerHello => (META_BYTES_MAX, 0),
            K::Responses => (super::RESPONSE_BYTES_MAX as u32, 0),
            K::Rejected | K::ClientHello => (TEXT_BYTES_MAX, 0),
            K::Append => (META_BYTES_MAX, APPEND_BYTES_MAX as u32),
            K::Fetched | K::Fragment => (2 * HEADER_BYTES as u32, APPEND_BYTES_MAX as u32),
            K::Keepalive | K::Cancel | K::Export | K::OpenSession | K::Status | K::Routes => (0, 0),
            K::Import => (0, record_bytes(PAYLOAD_BYTES_MAX, true) as u32),
            K::Read => (0, WAIT_POLICY_BYTES as u32),
            K::AppendRequest | K::Command => (0, PAYLOAD_BYTES_MAX as u32),
            K::AppendIf => (CONDITIONS_BYTES as u32, PAYLOAD_BYTES_MAX as u32),
            K::AppendCoalesced => (0, crate::COALESCED_BYTES_MAX as u32),
            K::Operate | K::Admin => (0, TEXT_BYTES_MAX),
            K::Query => (0, (WAIT_POLICY_BYTES + RESULT_BYTES_MAX) as u32),
            K::Records => (HEADER_BYTES as u32, APPEND_BYTES_MAX as u32),
            K::StatusResponse => (STATUS_BYTES_MAX, 0),
        }
    }
}

/// A decoded frame header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FrameHeader {
    /// The frame's kind.
    pub kind: FrameKind,
    /// Bytes of metadata, without padding.
    pub meta_len: u32,
    /// CRC32C of the padded metadata.
    pub meta_crc: u32,
    /// Bytes of payload, without padding.
    pub payload_len: u32,
    /// Five numbers whose meaning depends on the kind, such as the request ID and the partition of a request.
    pub fields: [u64; 5],
}

/// `bytes` rounded up to the next multiple of 64.
#[inline]
pub const fn padded(bytes: usize) -> usize {
    (bytes + (HEADER_BYTES - 1)) & !(HEADER_BYTES - 1)
}

impl FrameHeader {
    /// Returns the header of a frame of `kind` without metadata or payload.
    pub const fn new(kind: FrameKind, fields: [u64; 5]) -> FrameHeader {
        FrameHeader { kind, meta_len: 0, meta_crc: 0, payload_len: 0, fields }
    }

    /// Bytes of metadata and its padding.
    #[inline]
    pub const fn meta_padded(&self) -> usize {
        padded(self.meta_len as usize)
    }

    /// The size of the entire frame, including padding.
    #[inline]
    pub const fn frame_bytes(&self) -> usize {
        HEADER_BYTES + self.meta_padded() + padded(self.payload_len as usize)
    }

    /// Encodes the header.
    ///
    /// # Panics
    /// If a length exceeds the kind's limit. Senders check requests and replies before they frame them.
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut out = [0; HEADER_BYTES];
        self.encode_into(&mut out);
        out
    }

    #[inline]
    fn encode_into(&self, out: &mut [u8; HEADER_BYTES]) {
        if let Err(error) = self.check_lengths() {
            panic!("{error}");
        }
        let mut put = |offset: usize, bytes: &[u8]| out[offset..offset + bytes.len()].copy_from_slice(bytes);
        put(MAGIC_OFFSET, &MAGIC);
        put(VERSION_OFFSET, &[VERSION, self.kind as u8, 0, 0]); // the two flag bytes are always 0
        put(META_LEN_OFFSET, &self.meta_len.to_le_bytes());
        put(META_CRC_OFFSET, &self.meta_crc.to_le_bytes());
        put(PAYLOAD_LEN_OFFSET, &self.payload_len.to_le_bytes());
        for (i, field) in self.fields.iter().enumerate() {
            put(FIELDS_OFFSET + 8 * i, &field.to_le_bytes());
        }
        let crc = header_checksum(out);
        out[..4].copy_from_slice(&crc.to_le_bytes());
    }

    #[inline]
    fn check_lengths(&self) -> Result<(), WireError> {
        let kind = self.kind;
        let (meta_max, payload_max) = self.kind.limits();
        let check = |part, len, max| {
            if len > max { Err(WireError::TooLong { kind, part, len, max }) } else { Ok(()) }
        };
        check("metadata", self.meta_len, meta_max)?;
        check("payload", self.payload_len, payload_max)
    }

    /// Decodes the header at the start of `bytes`. Returns `None` if there are fewer than 64 bytes and they could still
    /// be the start of a valid header.
    ///
    /// # Errors
    /// If the bytes are not a valid header.
    #[inline]
    pub fn decode(bytes: &[u8]) -> Result<Option<FrameHeader>, WireError> {
        if bytes.get(MAGIC_OFFSET..VERSION_OFFSET).is_some_and(|magic| magic != MAGIC) {
            return Err(WireError::Magic);
        }
        let Some(raw) = bytes.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        // Skip the checksum and the magic, which take four bytes each.
        let [_, _, _, _, _, _, _, _, version, code, flags @ ..] = raw;
        if *version != VERSION {
            return Err(version_error(raw));
        }
        let found = u32_at(raw, 0);
        let computed = header_checksum(raw);
        if found != computed {
            return Err(WireError::Checksum { part: "header", found, computed });
        }
        let Some(kind) = FrameKind::from_code(*code) else { return Err(WireError::Kind(*code)) };
        if !flags.starts_with(&[0, 0]) {
            return Err(WireError::Field("flags"));
        }
        let mut fields = [0; 5];
        for (i, field) in fields.iter_mut().enumerate() {
            *field = u64_at(raw, FIELDS_OFFSET + 8 * i);
        }
        let meta_len = u32_at(raw, META_LEN_OFFSET);
        let meta_crc = u32_at(raw, META_CRC_OFFSET);
        let payload_len = u32_at(raw, PAYLOAD_LEN_OFFSET);
        let header = FrameHeader { kind, meta_len, meta_crc, payload_len, fields };
        header.check_lengths()?;
        if header.meta_len == 0 && header.meta_crc != 0 {
            return Err(WireError::Field("checksum of empty metadata"));
        }
        Ok(Some(header))
    }

    /// Verifies the padded metadata that follows the header.
    ///
    /// # Errors
    /// If its checksum does not match.
    #[inline]
    pub fn check_meta(&self, meta_padded: &[u8]) -> Result<(), WireError> {
        let computed = if self.meta_len == 0 { 0 } else { checksum(meta_padded) };
        if computed != self.meta_crc {
            return Err(WireError::Checksum { part: "metadata", found: self.meta_crc, computed });
        }
        Ok(())
    }
}

/// Returns the error for a header whose version is not the current one.
#[cold]
fn version_error(header: &[u8; HEADER_BYTES]) -> WireError {
    let is_intact = u32_at(header, 0) == header_checksum(header);
    match header[VERSION_OFFSET] {
        VERSION_OF_0_3 if is_intact && header[KIND_OFFSET] == FrameKind::ClientHello as u8 => {
            WireError::OldClient
        }
        VERSION_OF_0_3 if is_intact => WireError::OldNode,
        version => WireError::Version(version),
    }
}

/// Computes the checksum of the header bytes after the checksum field. Instead of skipping that field, it substitutes
/// four bytes that do not affect the CRC, because full, aligned words are checksummed fastest.
#[inline]
pub(super) fn header_checksum(header: &[u8; HEADER_BYTES]) -> u32 {
    #[repr(align(8))]
    struct Words([u8; HEADER_BYTES]);
    let mut words = Words(*header);
    words.0[..4].copy_from_slice(&tidelog_types::CHECKSUM_NEUTRAL);
    checksum(&words.0)
}

/// Appends a frame without payload to `out`.
///
/// # Panics
/// If the metadata exceeds the kind's limit.
#[inline]
pub fn put_frame(out: &mut (impl BufMut + AsMut<[u8]>), kind: FrameKind, fields: [u64; 5], meta: &[u8]) {
    put_frame_head(out, kind, fields, meta, 0);
}

/// Appends a frame's header and metadata to `out`. The caller adds the payload and its padding.
///
/// # Panics
/// If a length exceeds the kind's limit.
#[inline]
pub fn put_frame_head(
    out: &mut (impl BufMut + AsMut<[u8]>),
    kind: FrameKind,
    fields: [u64; 5],
    meta: &[u8],
    payload_len: usize,
) {
    let start = out.as_mut().len();
    out.put_slice(&[0; HEADER_BYTES]);
    if !meta.is_empty() {
        out.put_slice(meta);
    }
    if !meta.len().is_multiple_of(HEADER_BYTES) {
        out.put_bytes(0, padded(meta.len()) - meta.len());
    }
    let (header_slot, meta_padded) =
        out.as_mut()[start..].split_first_chunk_mut().expect("space for the header was reserved above");
    let header = FrameHeader {
        kind,
        meta_len: u32::try_from(meta.len()).unwrap_or(u32::MAX),
        meta_crc: if meta.is_empty() { 0 } else { checksum(meta_padded) },
        payload_len: u32::try_from(payload_len).unwrap_or(u32::MAX),
        fields,
    };
    header.encode_into(header_slot);
}

/// Returns the length of the frame at the start of `bytes`, or `None` if its header is incomplete or invalid.
pub fn frame_length(bytes: &[u8]) -> Option<usize> {
    FrameHeader::decode(bytes).ok().flatten().map(|header| header.frame_bytes())
}

const _: () = assert!(
    (PAYLOAD_BYTES_MAX + 2 * HEADER_BYTES) <= APPEND_BYTES_MAX,
    "a record with the largest payload fits a Records frame"
);
