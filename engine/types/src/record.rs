//! The WAL record: the unit that is written to disk and sent to followers. It has exactly one encoding. It is an entry of
//! a partition, or a control record of one WAL. The records of users lie in the payloads of data entries
//! ([`BatchHead`]).
//!
//! A WAL record begins at a multiple of 64 bytes within its batch. It has a 64-byte header, a 64-byte extension
//! if a flag is set, the payload, and zeros up to the next multiple of 64. Numbers are
//! little-endian. `docs/formats/record.md` has the table and a worked example.
//!
//! Nothing in a record depends on its place, so the followers write the same bytes that the leader encoded. A
//! header is valid if and only if its CRC-32C fits, its version and flags are known, and all reserved bytes
//! are zero. The payload is valid if and only if its own CRC-32C fits.

use crate::checksum::CHECKSUM_NEUTRAL;
use crate::limits::{PAYLOAD_BYTES_MAX, RECORD_ALIGN};
use crate::{
    BatchHead, Fence, Generation, Import, Index, LogSettings, NodeId, Offset, Offsets, PackedName,
    PartitionId, Position, ReplicatedMs, ResourceId, Sequence, SessionId, SessionKey, SessionTerms,
};

/// Length of the header, and of the extension.
pub const HEADER_BYTES: usize = 64;
/// The record format written now.
pub const RECORD_VERSION: u8 = 2;
/// Flag: the extension follows the header, and has the numbers of [`Extension`].
const FLAG_EXTENDED: u8 = 1;
/// Flag: the extension follows the header, and has the generation of the entry before.
const FLAG_PREVIOUS: u8 = 2;
/// The offset of a cursor entry that deletes its cursor.
const NO_OFFSET: u64 = u64::MAX;

/// The kind of a record. Kinds below 64 are log entries: they have an index and are replicated. The others are
/// local to one shard's WAL. An unknown kind stops the reader; it is never skipped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum RecordKind {
    /// Entry that opens a generation; no payload. If it is extended, it is a [`Control::SessionClose`].
    Noop = 1,
    /// Entry with a batch of records. Extended with (session, sequence) if it belongs to a session.
    Data = 2,
    /// Entry that opens a session: its index becomes the session's id. Extended with the session's key.
    SessionOpen = 3,
    /// Entry that moves the log start: readers no longer see the entries below it, on any replica. Extended with the
    /// first index and the first offset kept.
    LogStart = 4,
    /// Entry that changes the members of the partition. Its payload names them.
    Configuration = 5,
    /// Entry that opens a session and makes its client the only writer: [`Control::TakeOver`].
    TakeOver = 6,
    /// Entry after which the partition takes no record.
    Seal = 7,
    /// Entry after which the partition serves nothing, because its log is deleted.
    Delete = 8,
    /// Entry with the settings of the log: [`Control::Settings`].
    Settings = 9,
    /// Entry that sets or deletes a cursor: [`Control::Cursor`].
    Cursor = 10,
    /// Entry that only a restore writes: [`Control::Import`].
    Import = 11,
    /// The hard state: generation and vote, durable before anything asserts them. `index` holds the voted node (0:
    /// none).
    HardState = 64,
    /// A truncation, which removes all larger indexes at smaller LSNs. `index`, `generation`: the last entry kept.
    Truncate = 65,
    /// High-water hint. `index`: the mark.
    HighWater = 66,
    /// First index still kept. `index`: that index.
    LowWater = 67,
    /// A snapshot's commit point. `index`, `generation`: the last entry that it covers.
    SnapshotMark = 68,
    /// Part of a base checkpoint.
    CheckpointChunk = 69,
    /// End of a base checkpoint.
    CheckpointEnd = 70,
    /// The next `index` records are live records moved here from older segments.
    Moved = 71,
    /// A segment's summary.
    Summary = 72,
    /// Filler in front of a record whose payload starts on a page of its own.
    Pad = 73,
    /// The log continues with entries whose bytes are lost, up to `index`, all of `generation`.
    Lost = 74,
    /// The newest copies of entries that the log has are lost, and so are the older ones.
    LostCopies = 75,
    /// The log continues with a configuration entry whose bytes are lost.
    LostConfiguration = 76,
    /// A new replica of the partition begins. All earlier state but the hard state is dropped. `index`, `generation`:
    /// the entry that added the replica.
    Joined = 77,
    /// The replica was removed from the partition. All its state but the hard state is dropped. `index`, `generation`:
    /// the entry that added the replica.
    Left = 78,
    /// The log restarts after the entry `index`, `generation`. All earlier state but the hard state is dropped. The
    /// payload is the base.
    Base = 79,
    /// The log begins after this entry, which it contains. Later entries are kept. The payload is the base.
    KnownBase = 80,
    /// The partition does not have this replica any more. Its entries stay, unused, until [`RecordKind::Left`]
    /// or [`RecordKind::Joined`] follows. `index`, `generation`: the entry that added it.
    Removed = 81,
    /// The partition was deleted. All its state is dropped, including the hard state.
    Forget = 82,
    /// How far the shard has followed the catalog, in `index` and `generation`. It belongs to no partition.
    CatalogMark = 83,
    /// An initial replica of a created partition begins. The payload is its origin, which the WAL does not interpret.
    Created = 84,
}

impl RecordKind {
    /// The kind of a code; none if this version does not know it.
    #[inline]
    pub const fn from_code(code: u8) -> Option<RecordKind> {
        use RecordKind as K;
        Some(match code {
            1 => K::Noop,
            2 => K::Data,
            3 => K::SessionOpen,
            4 => K::LogStart,
            5 => K::Configuration,
            6 => K::TakeOver,
            7 => K::Seal,
            8 => K::Delete,
            9 => K::Settings,
            10 => K::Cursor,
            11 => K::Import,
            64 => K::HardState,
            65 => K::Truncate,
            66 => K::HighWater,
            67 => K::LowWater,
            68 => K::SnapshotMark,
            69 => K::CheckpointChunk,
            70 => K::CheckpointEnd,
            71 => K::Moved,
            72 => K::Summary,
            73 => K::Pad,
            74 => K::Lost,
            75 => K::LostCopies,
            76 => K::LostConfiguration,
            77 => K::Joined,
            78 => K::Left,
            79 => K::Base,
            80 => K::KnownBase,
            81 => K::Removed,
            82 => K::Forget,
            83 => K::CatalogMark,
            84 => K::Created,
            _ => return None,
        })
    }
    /// The kind's code on disk.
    pub const fn code(self) -> u8 {
        self as u8
    }
    /// Whether the WAL accepts this kind of entry even when its disk is full. Without these entries, no leader could
    /// answer a read, the log could not shrink, and no partition could move off a full node. They have no payload, or a
    /// small one.
    pub const fn has_reserved_space(self) -> bool {
        self.is_entry() && !matches!(self, RecordKind::Data | RecordKind::SessionOpen | RecordKind::Import)
    }
    /// Whether it is a log entry: has an index of the partition's log and is replicated.
    pub const fn is_entry(self) -> bool {
        self.code() < 64
    }
}

/// A session and a sequence number. At most one entry of a log carries the pair.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SessionRef {
    /// The session.
    pub session: SessionId,
    /// The request's position in it, from 1.
    pub sequence: Sequence,
}

/// The decoded header of a record, extension included.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordHeader {
    /// Its kind.
    pub kind: RecordKind,
    /// The partition that the record belongs to.
    pub partition: PartitionId,
    /// Entry: its index. Control record: see [`RecordKind`].
    pub index: Index,
    /// The generation under which the record was written.
    pub generation: Generation,
    /// Entry: the generation of the entry before it.
    pub prev_generation: Generation,
    /// Entry: the offset of its first record. An entry without records has the offset of the next record.
    pub offset: Offset,
    /// Data entry: the format and the number of its records.
    pub batch: BatchHead,
    /// Entry: replicated time at the leader.
    pub timestamp: ReplicatedMs,
    /// [`crate::ClusterId::tag`] of the cluster.
    pub cluster: u32,
    /// Length of the payload in bytes.
    pub payload_len: u32,
    /// CRC32C of the payload.
    pub payload_crc: u32,
    /// The extension, if there is one.
    pub extension: Option<Extension>,
}

/// The numbers after an extended record's header. A data entry has its session, its sequence, the low and the high half
/// of its fence's resource, the fence's token, and [`EntryMeta::producer_sequence`]. Other entries have their [`Control`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Extension(pub [u64; 7]);

impl Extension {
    /// Returns the extension of a data entry, or `None` if it needs none.
    #[inline]
    pub fn of_data(session: Option<SessionRef>, fence: Option<Fence>) -> Option<Extension> {
        let [id, sequence] = session.map_or([0; 2], |s| [s.session.0, s.sequence.0]);
        let ([low, high], token) = fence.map_or(([0; 2], 0), |fence| (fence.resource.halves(), fence.token));
        (session.is_some() || fence.is_some()).then_some(Extension([id, sequence, low, high, token, 0, 0]))
    }
}

/// The content of an entry that changes the state of its partition. It fits into the extension, so the replication
/// protocol needs no payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Control {
    /// The entry is data, a no-op or a configuration.
    #[default]
    None,
    /// Opens a session.
    Session {
        /// The client's name for the session.
        key: SessionKey,
        /// The idle time-out in ms of replicated time, or 0 if the session never expires.
        expiry_ms: u64,
        /// The client's promises.
        terms: SessionTerms,
        /// The session that ends to make room for this one.
        evicts: Option<SessionId>,
    },
    /// Ends a session at its client's request. It has no kind of its own: reads carry whole entries, and an earlier
    /// client stops at a kind that it does not know.
    SessionClose(SessionId),
    /// Opens a session, and raises the token of [`ResourceId::WRITER`].
    TakeOver {
        /// The client's name for the session.
        key: SessionKey,
        /// The idle time-out in ms of replicated time, or 0 if the session never expires.
        expiry_ms: u64,
        /// The token that every later append must have.
        token: u64,
        /// See [`SessionTerms::window`].
        window: u16,
    },
    /// Moves the start of the log.
    LogStart {
        /// The first entry kept. No earlier entry has a record from `offset` on.
        index: Index,
        /// The first record that readers see.
        offset: Offset,
    },
    /// Ends the log.
    Seal,
    /// Deletes the partition.
    Delete,
    /// Replaces the settings.
    Settings {
        /// The version that the consistent core gave them. Later settings have higher versions.
        version: u64,
        /// The settings.
        settings: LogSettings,
    },
    /// Sets or deletes a cursor.
    Cursor {
        /// The cursor.
        name: PackedName,
        /// The first record that it holds, or `None` to delete it.
        offset: Option<Offset>,
        /// The ms of replicated time after this entry at which the cursor expires, or 0 if it never does.
        expiry_ms: u64,
        /// The lowest token that may change the cursor, or 0 if it needs none.
        token: u64,
    },
    /// Brings back a part of a backup that is no record.
    Import(Import),
}

impl Control {
    /// The kind of an entry with this content, or `None` for [`Control::None`].
    pub const fn kind(&self) -> Option<RecordKind> {
        Some(match self {
            Control::None => return None,
            Control::Session { .. } => RecordKind::SessionOpen,
            Control::SessionClose(_) => RecordKind::Noop,
            Control::TakeOver { .. } => RecordKind::TakeOver,
            Control::LogStart { .. } => RecordKind::LogStart,
            Control::Seal => RecordKind::Seal,
            Control::Delete => RecordKind::Delete,
            Control::Settings { .. } => RecordKind::Settings,
            Control::Cursor { .. } => RecordKind::Cursor,
            Control::Import(_) => RecordKind::Import,
        })
    }

    /// The key and the idle time-out in ms of the session that the entry opens.
    #[inline]
    pub const fn session(&self) -> Option<(SessionKey, u64)> {
        match *self {
            Control::Session { key, expiry_ms, .. } | Control::TakeOver { key, expiry_ms, .. } => {
                Some((key, expiry_ms))
            }
            _ => None,
        }
    }

    /// The session that the entry closes or evicts.
    pub const fn ended_session(&self) -> Option<SessionId> {
        match *self {
            Control::Session { evicts, .. } => evicts,
            Control::SessionClose(session) => Some(session),
            _ => None,
        }
    }

    /// The extension of an entry with this content. Every content but [`Control::None`] has one.
    pub fn extension(&self) -> Option<Extension> {
        // The truncation is intended: these are the two halves.
        let opening =
            |key: SessionKey, [c, d, e]: [u64; 3]| [key.0 as u64, (key.0 >> 64) as u64, c, d, e, 0, 0];
        Some(Extension(match *self {
            Control::None => return None,
            Control::Session { key, expiry_ms, terms, evicts } => {
                opening(key, [expiry_ms, evicts.map_or(0, SessionId::get), terms.to_number()])
            }
            Control::SessionClose(session) => [session.0, 0, 0, 0, 0, 0, 0],
            Control::TakeOver { key, expiry_ms, token, window } => {
                opening(key, [expiry_ms, token, window.into()])
            }
            Control::LogStart { index, offset } => [index.0, offset.0, 0, 0, 0, 0, 0],
            Control::Seal | Control::Delete => [0; 7],
            Control::Import(import) => import.extension().0,
            Control::Settings { version, settings } => {
                let [a, b, c, d, e] = settings.to_numbers();
                [version, a, b, c, d, e, 0]
            }
            Control::Cursor { name, offset, expiry_ms, token } => {
                let [a, b, c, d] = name.to_numbers();
                [offset.map_or(NO_OFFSET, Offset::get), expiry_ms, a, b, c, d, token]
            }
        }))
    }

    /// Reads the result of [`Self::extension`]. Returns `None` if the kind has no content, or the numbers are invalid.
    pub fn decode(kind: RecordKind, extension: &Extension) -> Option<Control> {
        let [a, b, c, d, e, f, g] = extension.0;
        let key = SessionKey(u128::from(b) << 64 | u128::from(a));
        Some(match kind {
            RecordKind::SessionOpen => Control::Session {
                key,
                expiry_ms: c,
                terms: SessionTerms::from_number(e)?,
                evicts: (d > 0).then_some(SessionId(d)),
            },
            RecordKind::Noop if a > 0 => Control::SessionClose(SessionId(a)),
            RecordKind::TakeOver => {
                Control::TakeOver { key, expiry_ms: c, token: d, window: e.try_into().ok()? }
            }
            RecordKind::LogStart => Control::LogStart { index: Index(a), offset: Offset(b) },
            RecordKind::Seal => Control::Seal,
            RecordKind::Delete => Control::Delete,
            RecordKind::Import => Control::Import(Import::decode(extension)?),
            RecordKind::Settings => {
                Control::Settings { version: a, settings: LogSettings::from_numbers([b, c, d, e, f])? }
            }
            RecordKind::Cursor => Control::Cursor {
                name: PackedName::from_numbers([c, d, e, f])?,
                offset: (a != NO_OFFSET).then_some(Offset(a)),
                expiry_ms: b,
                token: g,
            },
            _ => return None,
        })
    }
}

/// Why bytes are not a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecordError {
    /// Fewer bytes than the record has.
    #[error("record is cut short: {have} bytes of {need}")]
    Short {
        /// The available bytes.
        have: usize,
        /// The required bytes.
        need: usize,
    },
    /// The header's checksum does not match.
    #[error("record header checksum is {found:#010x}, computed {computed:#010x}")]
    HeaderChecksum {
        /// The stored checksum.
        found: u32,
        /// The checksum of the bytes that were read.
        computed: u32,
    },
    /// The payload's checksum does not match.
    #[error("record payload checksum is {found:#010x}, computed {computed:#010x}")]
    PayloadChecksum {
        /// The stored checksum.
        found: u32,
        /// The checksum of the bytes that were read.
        computed: u32,
    },
    /// Written by a version that this one does not know.
    #[error("record version {0} is not known to this version")]
    Version(u8),
    /// A kind that this version does not know: the reader stops.
    #[error("record kind {0} is not known to this version")]
    Kind(u8),
    /// Unknown flags, or bytes that must be zero and are not.
    #[error("record has unknown flags or non-zero reserved bytes")]
    Reserved,
    /// The payload is larger than the limit.
    #[error("record payload of {0} bytes is over the limit of {PAYLOAD_BYTES_MAX}")]
    TooLarge(u32),
}

/// The head of an entry, as the consensus core needs it: all but the payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryMeta {
    /// Index and generation.
    pub position: Position,
    /// Generation of the entry before it.
    pub prev_generation: Generation,
    /// Its kind, which is always that of an entry.
    pub kind: RecordKind,
    /// (session, sequence) of a `Data` entry that belongs to a session.
    pub session: Option<SessionRef>,
    /// A Kafka producer's number of the first record, and otherwise 0.
    pub producer_sequence: u32,
    /// Fence of a `Data` entry, or an imported token.
    pub fence: Option<Fence>,
    /// The offset of its first record. An entry without records has the offset of the next record.
    pub offset: Offset,
    /// The format and the number of its records; [`BatchHead::NONE`] unless it is `Data` or an imported gap.
    pub batch: BatchHead,
    /// The content of an entry that changes the state of the partition. An entry from a peer or a disk may have
    /// [`Control::None`] although its kind needs a content.
    pub control: Control,
    /// Replicated time.
    pub timestamp: ReplicatedMs,
    /// Bytes of the whole record, padding included.
    pub record_bytes: u32,
    /// CRC32C of the payload.
    pub payload_crc: u32,
}

impl EntryMeta {
    /// The offsets of its records.
    pub const fn offsets(&self) -> Offsets {
        Offsets::new(self.offset, self.batch.count)
    }
}

/// Bytes that a record takes in a batch or a message: header, extension, payload, zeros. The first entry of a
/// generation is always `extended`.
#[inline]
pub const fn record_bytes(payload_len: usize, extended: bool) -> usize {
    let head = if extended { 2 * HEADER_BYTES } else { HEADER_BYTES };
    (head + payload_len + (RECORD_ALIGN - 1)) & !(RECORD_ALIGN - 1)
}

#[inline]
fn put(out: &mut [u8], at: usize, bytes: &[u8]) {
    out[at..at + bytes.len()].copy_from_slice(bytes);
}

#[inline]
fn u32_at(bytes: &[u8; HEADER_BYTES], at: usize) -> u32 {
    let mut b = [0; 4];
    b.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(b)
}

#[inline]
fn u64_at(bytes: &[u8; HEADER_BYTES], at: usize) -> u64 {
    let mut b = [0; 8];
    b.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(b)
}

/// The first eight bytes of a header while its checksum is computed.
#[inline]
fn neutral_word(payload_crc: u32) -> [u8; 8] {
    (u64::from(payload_crc) << 32 | u64::from(u32::from_le_bytes(CHECKSUM_NEUTRAL))).to_le_bytes()
}

/// The checksum of `head[4..]`, which begins with `payload_crc`.
#[inline(always)]
fn head_checksum<const N: usize>(head: &[u8; N], payload_crc: u32) -> u32 {
    #[repr(align(8))]
    struct Aligned<T>(T);
    let mut copy = Aligned(*head);
    put(&mut copy.0, 0, &neutral_word(payload_crc));
    crate::checksum(&copy.0)
}

/// The encoded header of a record that this process has encoded or verified. Its fields are read without a check.
#[derive(Clone, Copy, Debug)]
pub struct TrustedHeader<'a> {
    header: &'a [u8; HEADER_BYTES],
    rest: &'a [u8],
}

impl<'a> TrustedHeader<'a> {
    /// The header at the start of `bytes`, or `None` if they are too short.
    #[inline]
    pub fn at(bytes: &'a [u8]) -> Option<TrustedHeader<'a>> {
        bytes.split_first_chunk().map(|(header, rest)| TrustedHeader { header, rest })
    }

    /// Whether the record is the entry of `partition` at `position`.
    #[inline]
    pub fn is_entry_at(self, partition: PartitionId, position: Position) -> bool {
        u64_at(self.header, 16) == partition.0
            && u64_at(self.header, 24) == position.index.0
            && u64_at(self.header, 32) == position.generation.0
            && self.header[12] < RecordKind::HardState.code()
    }

    /// The range of the payload within the record.
    #[inline]
    pub fn payload(self) -> core::ops::Range<usize> {
        let head = record_bytes(0, self.header[14] != 0);
        head..head + u32_at(self.header, 8) as usize
    }

    /// Bytes of the whole record, padding included.
    #[inline]
    pub fn record_bytes(self) -> usize {
        record_bytes(u32_at(self.header, 8) as usize, self.header[14] != 0)
    }

    /// The generation of the entry before this entry, or `None` if the extension is missing.
    #[inline]
    pub fn prev_generation(self) -> Option<Generation> {
        Some(Generation(match self.header[14] & FLAG_PREVIOUS {
            0 => u64_at(self.header, 32),
            _ => u64_at(self.rest.first_chunk()?, 56),
        }))
    }
}

impl RecordHeader {
    /// A header for `kind` in `partition` with everything else zero. A data entry has one record.
    pub const fn new(kind: RecordKind, partition: PartitionId) -> RecordHeader {
        RecordHeader {
            kind,
            partition,
            index: Index::ZERO,
            generation: Generation::ZERO,
            prev_generation: Generation::ZERO,
            offset: Offset::ZERO,
            batch: if matches!(kind, RecordKind::Data) { BatchHead::ONE } else { BatchHead::NONE },
            timestamp: ReplicatedMs(0),
            cluster: 0,
            payload_len: 0,
            payload_crc: 0,
            extension: None,
        }
    }

    /// Returns the header of a hard-state record with `generation` and `vote`.
    pub fn hard_state(partition: PartitionId, generation: Generation, vote: Option<NodeId>) -> RecordHeader {
        RecordHeader {
            generation,
            index: Index(vote.map_or(0, NodeId::get)),
            ..RecordHeader::new(RecordKind::HardState, partition)
        }
    }

    /// Returns the header of an entry with this content that belongs to no log yet.
    pub fn of_control(control: Control, offset: Offset) -> RecordHeader {
        let kind = control.kind().unwrap_or(RecordKind::Noop);
        RecordHeader { offset, extension: control.extension(), ..RecordHeader::new(kind, PartitionId(0)) }
    }

    /// Encodes a whole record with this header, and with the length and the checksum of `payload`.
    pub fn with_payload(self, payload: &[u8]) -> Vec<u8> {
        let payload_len = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        let header = RecordHeader { payload_len, payload_crc: crate::checksum(payload), ..self };
        let mut record = vec![0; header.record_bytes()];
        header.encode(&mut record);
        put(&mut record, header.head_bytes(), payload);
        record
    }

    /// The value of `prev_generation` that needs no room. Only the first entry of a generation has another one.
    const fn usual_previous(kind: RecordKind, generation: Generation) -> Generation {
        if kind.is_entry() { generation } else { Generation::ZERO }
    }

    #[inline]
    const fn flags(&self) -> u8 {
        let differs = self.prev_generation.0 != Self::usual_previous(self.kind, self.generation).0;
        (if self.extension.is_some() { FLAG_EXTENDED } else { 0 }) | if differs { FLAG_PREVIOUS } else { 0 }
    }

    /// Length of header and extension.
    #[inline]
    pub const fn head_bytes(&self) -> usize {
        if self.flags() != 0 { 2 * HEADER_BYTES } else { HEADER_BYTES }
    }

    /// Bytes of the whole record, padding included.
    #[inline]
    pub const fn record_bytes(&self) -> usize {
        record_bytes(self.payload_len as usize, self.flags() != 0)
    }

    /// Writes header and extension to the start of `out`.
    ///
    /// # Panics
    /// If `out` is shorter than [`Self::head_bytes`].
    pub fn encode(&self, out: &mut [u8]) {
        let head = self.head_bytes();
        let out = &mut out[..head];
        put(out, 0, &neutral_word(self.payload_crc));
        put(out, 8, &self.payload_len.to_le_bytes());
        out[12] = self.kind.code();
        out[13] = RECORD_VERSION;
        out[14] = self.flags();
        out[15] = self.batch.format;
        put(out, 16, &self.partition.0.to_le_bytes());
        put(out, 24, &self.index.0.to_le_bytes());
        put(out, 32, &self.generation.0.to_le_bytes());
        put(out, 40, &self.offset.0.to_le_bytes());
        put(out, 48, &self.timestamp.0.to_le_bytes());
        put(out, 56, &self.cluster.to_le_bytes());
        put(out, 60, &self.batch.count.to_le_bytes());
        if head > HEADER_BYTES {
            put(out, HEADER_BYTES, &[0; HEADER_BYTES]);
        }
        if let Some(extension) = &self.extension {
            put(out, 64, extension.0.map(u64::to_le_bytes).as_flattened());
        }
        if self.flags() & FLAG_PREVIOUS != 0 {
            put(out, 120, &self.prev_generation.0.to_le_bytes());
        }
        let crc = crate::checksum(out);
        put(out, 0, &crc.to_le_bytes());
    }

    /// Reads and verifies header and extension from the start of `bytes`, which may be arbitrary. The payload is not
    /// checked.
    ///
    /// # Errors
    /// If the bytes are not a valid header.
    pub fn decode(bytes: &[u8]) -> Result<RecordHeader, RecordError> {
        RecordHeader::read(bytes)
    }

    /// The body of [`Self::decode`]. Inlined, it builds the header where the caller needs it.
    #[inline(always)]
    fn read(bytes: &[u8]) -> Result<RecordHeader, RecordError> {
        let short = |need| RecordError::Short { have: bytes.len(), need };
        let h: &[u8; HEADER_BYTES] = bytes.first_chunk().ok_or(short(HEADER_BYTES))?;
        let flags = h[14];
        let extended = flags & (FLAG_EXTENDED | FLAG_PREVIOUS) != 0;
        let head = if extended { 2 * HEADER_BYTES } else { HEADER_BYTES };
        let computed = match extended {
            true => {
                head_checksum::<{ 2 * HEADER_BYTES }>(bytes.first_chunk().ok_or(short(head))?, u32_at(h, 4))
            }
            false => head_checksum(h, u32_at(h, 4)),
        };
        let found = u32_at(h, 0);
        if found != computed {
            return Err(RecordError::HeaderChecksum { found, computed });
        }
        if h[13] != RECORD_VERSION {
            return Err(RecordError::Version(h[13]));
        }
        let kind = RecordKind::from_code(h[12]).ok_or(RecordError::Kind(h[12]))?;
        let payload_len = u32_at(h, 8);
        if payload_len as usize > PAYLOAD_BYTES_MAX {
            return Err(RecordError::TooLarge(payload_len));
        }
        if flags & !(FLAG_EXTENDED | FLAG_PREVIOUS) != 0 {
            return Err(RecordError::Reserved);
        }
        let generation = Generation(u64_at(h, 32));
        let (mut extension, mut prev_generation) = (None, Self::usual_previous(kind, generation));
        if extended {
            let x: &[u8; HEADER_BYTES] =
                bytes.get(HEADER_BYTES..).and_then(<[u8]>::first_chunk).ok_or(short(head))?;
            let numbers = Extension(core::array::from_fn(|at| u64_at(x, 8 * at)));
            match flags & FLAG_EXTENDED {
                0 if numbers != Extension::default() => return Err(RecordError::Reserved),
                0 => {}
                _ => extension = Some(numbers),
            }
            match (flags & FLAG_PREVIOUS, Generation(u64_at(x, 56))) {
                (0, Generation::ZERO) => {}
                (FLAG_PREVIOUS, previous) if previous != prev_generation => prev_generation = previous,
                _ => return Err(RecordError::Reserved),
            }
        }
        Ok(RecordHeader {
            kind,
            partition: PartitionId(u64_at(h, 16)),
            index: Index(u64_at(h, 24)),
            generation,
            prev_generation,
            offset: Offset(u64_at(h, 40)),
            batch: BatchHead { format: h[15], count: u32_at(h, 60) },
            timestamp: ReplicatedMs(u64_at(h, 48)),
            cluster: u32_at(h, 56),
            payload_len,
            payload_crc: u32_at(h, 4),
            extension,
        })
    }

    /// Reads and verifies a whole record, payload included, from the start of `bytes`.
    ///
    /// # Errors
    /// If the bytes are not a valid record.
    pub fn decode_record(bytes: &[u8]) -> Result<(RecordHeader, &[u8]), RecordError> {
        RecordHeader::read_record(bytes)
    }

    #[inline(always)]
    fn read_record(bytes: &[u8]) -> Result<(RecordHeader, &[u8]), RecordError> {
        let header = RecordHeader::read(bytes)?;
        let need = header.record_bytes();
        let record = bytes.get(..need).ok_or(RecordError::Short { have: bytes.len(), need })?;
        let (payload, padding) = record[header.head_bytes()..].split_at(header.payload_len as usize);
        header.check(payload)?;
        check_padding(padding)?;
        Ok((header, payload))
    }

    /// Verifies the payload of this record.
    ///
    /// # Errors
    /// If its checksum does not match.
    #[inline]
    pub fn check(&self, payload: &[u8]) -> Result<(), RecordError> {
        let (found, computed) = (self.payload_crc, crate::checksum(payload));
        if found == computed { Ok(()) } else { Err(RecordError::PayloadChecksum { found, computed }) }
    }

    /// Position of an entry.
    pub const fn position(&self) -> Position {
        Position::new(self.index, self.generation)
    }

    /// The offsets of an entry's records.
    pub const fn offsets(&self) -> Offsets {
        Offsets::new(self.offset, self.batch.count)
    }

    /// (session, sequence), if it is an entry of a session.
    #[inline]
    pub fn session(&self) -> Option<SessionRef> {
        match (self.kind, &self.extension) {
            (RecordKind::Data, &Some(Extension([session @ (1..), sequence, ..]))) => {
                Some(SessionRef { session: SessionId(session), sequence: Sequence(sequence) })
            }
            _ => None,
        }
    }

    /// The fence under which this entry was appended.
    #[inline]
    pub fn fence(&self) -> Option<Fence> {
        match (self.kind, &self.extension) {
            (RecordKind::Data | RecordKind::Import, &Some(Extension([_, _, low, high, token, ..]))) => {
                Some(Fence { resource: ResourceId::from_halves([low, high])?, token })
            }
            _ => None,
        }
    }

    /// The content of an entry that changes the state of its partition.
    #[inline]
    pub fn control(&self) -> Control {
        match &self.extension {
            Some(extension) if self.kind != RecordKind::Data => {
                Control::decode(self.kind, extension).unwrap_or_default()
            }
            _ => Control::None,
        }
    }

    /// The part of an entry's header that the consensus core needs.
    #[inline]
    pub fn meta(&self) -> EntryMeta {
        EntryMeta {
            position: self.position(),
            prev_generation: self.prev_generation,
            kind: self.kind,
            session: self.session(),
            producer_sequence: match &self.extension {
                Some(Extension(numbers)) if self.batch.format == BatchHead::KAFKA => numbers[5] as u32,
                _ => 0,
            },
            fence: self.fence(),
            offset: self.offset,
            batch: self.batch,
            control: self.control(),
            timestamp: self.timestamp,
            record_bytes: u32::try_from(self.record_bytes()).unwrap_or(u32::MAX),
            payload_crc: self.payload_crc,
        }
    }

    /// The header of the entry that `meta` describes; the payload's length is still to be set.
    #[inline]
    pub fn of_meta(meta: &EntryMeta, partition: PartitionId, cluster: u32) -> RecordHeader {
        let extension = match &meta.control {
            Control::None => Extension::of_data(meta.session, meta.fence).map(|mut it| {
                it.0[5] = meta.producer_sequence.into();
                it
            }),
            control => control.extension(),
        };
        RecordHeader {
            index: meta.position.index,
            generation: meta.position.generation,
            prev_generation: meta.prev_generation,
            offset: meta.offset,
            batch: meta.batch,
            timestamp: meta.timestamp,
            cluster,
            payload_crc: meta.payload_crc,
            extension,
            ..RecordHeader::new(meta.kind, partition)
        }
    }
}

/// Verifies the zeros behind a payload, which are fewer than [`RECORD_ALIGN`].
#[inline]
fn check_padding(padding: &[u8]) -> Result<(), RecordError> {
    if padding.is_empty() || [0; RECORD_ALIGN].starts_with(padding) {
        Ok(())
    } else {
        Err(RecordError::Reserved)
    }
}

/// Walks the records that lie back to back in `pieces`, and yields each header, the piece with its payload, and the
/// payload. A piece may end between two records, and before and after a payload. The walk ends after the first error.
///
/// Payloads are not verified: [`RecordHeader::check`] does that.
pub fn in_pieces<P: AsRef<[u8]>>(
    pieces: &[P],
) -> impl Iterator<Item = Result<(RecordHeader, &P, &[u8]), RecordError>> {
    let mut cursor =
        pieces.split_first().map(|(piece, later)| PieceCursor { piece, rest: piece.as_ref(), later });
    core::iter::from_fn(move || {
        let record = cursor.as_mut().and_then(|cursor| cursor.has_more().then(|| cursor.record()))?;
        Some(record.inspect_err(|_| cursor = None))
    })
}

/// A place in a list of pieces.
struct PieceCursor<'a, P> {
    piece: &'a P,
    /// The bytes of `piece` that were not taken yet.
    rest: &'a [u8],
    later: &'a [P],
}

impl<'a, P: AsRef<[u8]>> PieceCursor<'a, P> {
    /// Moves to a piece that has bytes left. Returns whether there is one.
    fn has_more(&mut self) -> bool {
        while self.rest.is_empty()
            && let Some((piece, later)) = self.later.split_first()
        {
            *self = PieceCursor { piece, rest: piece.as_ref(), later };
        }
        !self.rest.is_empty()
    }

    /// Takes bytes that lie in one piece.
    fn take(&mut self, need: usize) -> Result<&'a [u8], RecordError> {
        self.has_more();
        let short = RecordError::Short { have: self.rest.len(), need };
        self.rest.split_off(..need).ok_or(short)
    }

    fn record(&mut self) -> Result<(RecordHeader, &'a P, &'a [u8]), RecordError> {
        let header = RecordHeader::decode(self.rest)?;
        self.take(header.head_bytes())?;
        let (payload, piece) = (self.take(header.payload_len as usize)?, self.piece);
        check_padding(self.take(header.record_bytes() - header.head_bytes() - payload.len())?)?;
        Ok((header, piece, payload))
    }
}

/// Walks the records that lie back to back in `bytes`, verifying each whole.
pub fn records(bytes: &[u8]) -> Records<'_> {
    Records { rest: bytes, at: 0 }
}

/// Iterator of [`records`]: (offset, header, payload); ends after the first error.
#[derive(Debug)]
pub struct Records<'a> {
    rest: &'a [u8],
    at: usize,
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<(usize, RecordHeader, &'a [u8]), RecordError>;
    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        match RecordHeader::read_record(self.rest) {
            Ok((header, payload)) => {
                let at = self.at;
                self.at += header.record_bytes();
                self.rest = &self.rest[header.record_bytes()..];
                Some(Ok((at, header, payload)))
            }
            Err(e) => {
                self.rest = &[];
                Some(Err(e))
            }
        }
    }
}

#[cfg(test)]
mod tests;
