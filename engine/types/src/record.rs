//! The WAL record: the unit that is written to disk and sent to followers. A WAL record is either an entry of a
//! partition's log or a control record local to one WAL, and it has exactly one encoding. User records are stored in
//! the payloads of data entries ([`BatchHead`]).
//!
//! A WAL record starts at a multiple of 64 bytes within its WAL batch. It consists of a 64-byte header, a 64-byte
//! extension if a flag is set, the payload, and zero padding up to the next multiple of 64. Integers are little-endian.
//! `docs/internals/formats/record.md` has the field table and a worked example.
//!
//! Nothing in a record depends on its location, so followers write exactly the bytes that the leader encoded. A header
//! is valid if and only if its CRC-32C matches, its version and flags are known, and all reserved bytes are zero. The
//! payload is valid if and only if its own CRC-32C matches.

use crate::checksum::CHECKSUM_NEUTRAL;
use crate::limits::{PAYLOAD_BYTES_MAX, RECORD_ALIGN};
use crate::{
    BatchHead, Carried, Fence, Generation, Import, Index, LogSettings, NodeId, Offset, Offsets, PackedName,
    PartitionId, Position, Prefix, RecordMs, ReplicatedMs, ResourceId, Sequence, SessionId, SessionKey,
    SessionTerms,
};

/// Length of the header, and of the extension.
pub const HEADER_BYTES: usize = 64;
/// The record format version that this release writes.
pub const RECORD_VERSION: u8 = 2;
/// Flag: an extension follows the header and contains the words of [`Extension`].
const FLAG_EXTENDED: u8 = 1;
/// Flag: an extension follows the header and contains the generation of the previous entry.
const FLAG_PREV_GENERATION: u8 = 2;
/// The sentinel offset in a cursor entry that deletes its cursor.
const NO_OFFSET: u64 = u64::MAX;
/// The word of a data entry's extension that holds a Kafka producer's sequence number.
const PRODUCER_SEQUENCE_WORD: usize = 5;
/// The word of a data entry's extension that holds the highest timestamp in a Kafka batch.
const RECORD_TIME_WORD: usize = 6;

/// The byte offsets of the fields in an encoded header.
mod field_offset {
    pub(super) const HEADER_CRC: usize = 0;
    pub(super) const PAYLOAD_CRC: usize = 4;
    pub(super) const PAYLOAD_LEN: usize = 8;
    pub(super) const KIND: usize = 12;
    pub(super) const VERSION: usize = 13;
    pub(super) const FLAGS: usize = 14;
    pub(super) const BATCH_FORMAT: usize = 15;
    pub(super) const PARTITION: usize = 16;
    pub(super) const INDEX: usize = 24;
    pub(super) const GENERATION: usize = 32;
    pub(super) const FIRST_OFFSET: usize = 40;
    pub(super) const TIMESTAMP: usize = 48;
    pub(super) const CLUSTER: usize = 56;
    pub(super) const RECORD_COUNT: usize = 60;
    /// Relative to the start of the extension, where it follows the seven words.
    pub(super) const PREV_GENERATION_IN_EXTENSION: usize = 56;
}

/// The kind of a WAL record. Kinds below 64 are log entries, which have an index and are replicated. The others are
/// control records, which are local to one shard's WAL; their docs say what the header's `index` and `generation`
/// fields hold. A reader stops at an unknown kind and never skips it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum RecordKind {
    /// The empty entry that a leader appends at the start of its generation.
    Noop = 1,
    /// Entry with a batch of user records. If it belongs to a session, its extension holds the session id and the
    /// sequence number.
    Data = 2,
    /// Entry that opens a session. Its index becomes the session id, and its extension holds the session key.
    SessionOpen = 3,
    /// Entry that advances the log start, so that readers on all replicas no longer see the entries before it. Its
    /// extension holds the first retained index and offset.
    LogStart = 4,
    /// Entry that changes the partition's membership. Its payload lists the members.
    Configuration = 5,
    /// Entry that opens a session and makes its client the only writer: [`Control::AcquireWriter`].
    AcquireWriter = 6,
    /// Entry that seals the partition: it permanently accepts no more records.
    Seal = 7,
    /// Entry after which the partition serves no requests, because its log has been deleted.
    Delete = 8,
    /// Entry with the settings of the log: [`Control::Settings`].
    Settings = 9,
    /// Entry that sets or deletes a cursor: [`Control::Cursor`].
    Cursor = 10,
    /// Entry that restores a part of a backup: [`Control::Import`].
    Import = 11,
    /// Entry with copies of the records that have survived a compaction: [`Control::Carried`].
    Carried = 12,
    /// Entry that closes a session: [`Control::SessionClose`].
    SessionClose = 13,
    /// Entry that clears the alarm about a possible loss: [`Control::ClearAlarm`].
    ClearAlarm = 14,
    /// Entry that records which corrupt entries a recovery has skipped: [`Control::Skip`].
    Skip = 15,
    /// The hard state, which must be durable before any message relies on it. `index` holds the node voted for, or 0
    /// for none.
    HardState = 64,
    /// A truncation, which removes all entries with a higher index that were written earlier in the WAL. `index` and
    /// `generation` identify the last retained entry.
    Truncate = 65,
    /// A hint of the high-water mark, which is stored in `index`.
    HighWater = 66,
    /// The low-water mark. `index` is the first retained index.
    LowWater = 67,
    /// The commit point of a snapshot. `index` and `generation` identify the last entry that it covers.
    SnapshotMark = 68,
    /// One chunk of a WAL checkpoint.
    CheckpointChunk = 69,
    /// The end of a WAL checkpoint.
    CheckpointEnd = 70,
    /// Announces that the next `index` records are live records relocated from older segments.
    Moved = 71,
    /// One chunk of a segment's summary, which lists where the entries lie in the segment.
    Summary = 72,
    /// Padding before a record, so that the record's payload starts on a page boundary.
    Pad = 73,
    /// The log continues with entries of `generation` whose bytes are lost to corruption. `index` is the first of these
    /// entries, and the `timestamp` field is reused for their count.
    Lost = 74,
    /// No intact copy remains of some entries that are in the log: both the newest and all older copies are lost.
    LostCopies = 75,
    /// The log continues with a configuration entry whose bytes are lost.
    LostConfiguration = 76,
    /// A new replica of the partition starts. All earlier state except the hard state is dropped. `index` and
    /// `generation` identify the entry that added the replica.
    Joined = 77,
    /// The replica has left the partition. All its state except the hard state is dropped. `index` and `generation`
    /// identify the entry that added the replica.
    Left = 78,
    /// The log restarts after the entry identified by `index` and `generation`. All earlier state except the hard state
    /// is dropped. The payload is the encoded snapshot point.
    SnapshotPoint = 79,
    /// Like `SnapshotPoint`, but the log already contains the identified entry, so the entries after it are retained.
    KnownSnapshotPoint = 80,
    /// The replica is no longer a member of the partition. Its entries are retained, unused, until [`RecordKind::Left`]
    /// or [`RecordKind::Joined`] follows. `index` and `generation` identify the entry that added the replica.
    Removed = 81,
    /// The partition was deleted. All its state is dropped, including the hard state.
    Forget = 82,
    /// Records in `index` and `generation` how far the shard has applied the catalog, the consistent core's list of
    /// logs and their partitions. It belongs to no partition.
    CatalogMark = 83,
    /// A replica starts that is one of the first replicas of a newly created partition. The payload describes how the
    /// partition was created, and is opaque to the WAL.
    Created = 84,
    /// A crash has torn these lost entries: their batch was not proven durable, and was read without an error but
    /// failed its checksum. The fields are those of [`RecordKind::Lost`]. The record follows all entries that reached
    /// the disk in that crash.
    Torn = 85,
}

impl RecordKind {
    /// Returns the kind with this on-disk code, or `None` if this version does not know the code.
    #[inline]
    pub const fn from_code(code: u8) -> Option<RecordKind> {
        use RecordKind as K;
        Some(match code {
            1 => K::Noop,
            2 => K::Data,
            3 => K::SessionOpen,
            4 => K::LogStart,
            5 => K::Configuration,
            6 => K::AcquireWriter,
            7 => K::Seal,
            8 => K::Delete,
            9 => K::Settings,
            10 => K::Cursor,
            11 => K::Import,
            12 => K::Carried,
            13 => K::SessionClose,
            14 => K::ClearAlarm,
            15 => K::Skip,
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
            79 => K::SnapshotPoint,
            80 => K::KnownSnapshotPoint,
            81 => K::Removed,
            82 => K::Forget,
            83 => K::CatalogMark,
            84 => K::Created,
            85 => K::Torn,
            _ => return None,
        })
    }
    /// The kind's code on disk.
    pub const fn code(self) -> u8 {
        self as u8
    }
    /// Whether the WAL accepts this kind of entry even when its disk is full. Without these entries, a leader could not
    /// serve reads, the log could not shrink, and no partition could move off a full node. Their payloads are empty or
    /// small.
    pub const fn has_reserved_space(self) -> bool {
        self.is_entry()
            && !matches!(
                self,
                RecordKind::Data | RecordKind::SessionOpen | RecordKind::Import | RecordKind::Carried
            )
    }
    /// Whether a record of this kind reports lost entries. Its `timestamp` field then holds their number.
    pub const fn reports_lost_entries(self) -> bool {
        matches!(
            self,
            RecordKind::Lost | RecordKind::LostCopies | RecordKind::LostConfiguration | RecordKind::Torn
        )
    }
    /// Whether this is a log entry, which has an index in the partition's log and is replicated.
    pub const fn is_entry(self) -> bool {
        self.code() < 64
    }
}

/// A session id and a sequence number. At most one entry in a log carries a given pair.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SessionRef {
    /// The session.
    pub session: SessionId,
    /// The request's sequence number within the session, starting at 1.
    pub sequence: Sequence,
}

/// The decoded header of a record, extension included.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordHeader {
    /// The kind of the record.
    pub kind: RecordKind,
    /// The partition that the record belongs to.
    pub partition: PartitionId,
    /// For an entry, its index. For a control record, see [`RecordKind`].
    pub index: Index,
    /// The generation under which the record was written.
    pub generation: Generation,
    /// For an entry, the generation of the previous entry.
    pub prev_generation: Generation,
    /// For an entry, the offset of its first user record. An entry without user records has the offset of the next one.
    pub offset: Offset,
    /// For a data entry, the format and the number of its user records.
    pub batch: BatchHead,
    /// For an entry, the replicated time that the leader assigned to it.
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

/// The seven words that follow the header of an extended record. For a data entry they are the session id, the sequence
/// number, the low and high half of the fence's resource, the fencing token, [`EntryMeta::producer_sequence`] and
/// [`RecordHeader::record_time`]. For other entries they encode the [`Control`].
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

/// The content of a control entry, which changes the state of its partition. Unlike a control record, a control entry
/// is part of the replicated log. The content fits in the header extension, so the replication protocol never has to
/// read a payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Control {
    /// The entry is data, a no-op or a configuration.
    #[default]
    None,
    /// Opens a session.
    Session {
        /// The client-chosen session key.
        key: SessionKey,
        /// The idle timeout in milliseconds of replicated time, or 0 if the session never expires.
        expiry_ms: u64,
        /// The client's guarantees about how it will use the session.
        terms: SessionTerms,
        /// The session that is evicted to make room for this one.
        evicts: Option<SessionId>,
    },
    /// Closes a session at its client's request.
    SessionClose(SessionId),
    /// Clears the partition's [`PossibleLoss`](crate::PossibleLoss) at an operator's request.
    ClearAlarm,
    /// Records an operator's decision to continue as if some committed entries had no effect, because they were corrupt
    /// on every replica before any replica had read them.
    Skip {
        /// The first skipped entry.
        first: Index,
        /// The last skipped entry.
        last: Index,
    },
    /// Makes the client the partition's exclusive writer: opens a session and raises the fencing token of
    /// [`ResourceId::WRITER`], which fences all earlier writers.
    AcquireWriter {
        /// The client-chosen session key.
        key: SessionKey,
        /// The idle timeout in milliseconds of replicated time, or 0 if the session never expires.
        expiry_ms: u64,
        /// The fencing token that every later append must carry.
        token: u64,
        /// The number of appends that the client may have in flight: see [`SessionTerms::window`].
        window: u16,
    },
    /// Advances the start of the log.
    LogStart {
        /// The first retained entry. Readers need no earlier entry.
        index: Index,
        /// The offset of the first record that readers see.
        offset: Offset,
        /// In a compacted or a tiered log, where the first records from `offset` on are.
        prefix: Prefix,
    },
    /// Seals the log, so that it accepts no more records.
    Seal,
    /// Deletes the partition.
    Delete,
    /// Replaces the settings.
    Settings {
        /// The version that the consistent core assigned to the settings. Later settings have higher versions.
        version: u64,
        /// The settings.
        settings: LogSettings,
    },
    /// Sets or deletes a cursor.
    Cursor {
        /// The name of the cursor.
        name: PackedName,
        /// The first record that the cursor retains, or `None` to delete the cursor.
        offset: Option<Offset>,
        /// The cursor's lifetime in milliseconds of replicated time from this entry, or 0 if it never expires.
        expiry_ms: u64,
        /// The lowest fencing token that may change the cursor, or 0 if no token is required.
        token: u64,
    },
    /// Restores a part of a backup other than a user record.
    Import(Import),
    /// Holds copies of earlier records. Readers see them once a log start has named the entry.
    Carried(Carried),
}

impl Control {
    /// The kind of an entry with this content, or `None` for [`Control::None`].
    pub const fn kind(&self) -> Option<RecordKind> {
        Some(match self {
            Control::None => return None,
            Control::Session { .. } => RecordKind::SessionOpen,
            Control::SessionClose(_) => RecordKind::SessionClose,
            Control::ClearAlarm => RecordKind::ClearAlarm,
            Control::Skip { .. } => RecordKind::Skip,
            Control::AcquireWriter { .. } => RecordKind::AcquireWriter,
            Control::LogStart { .. } => RecordKind::LogStart,
            Control::Seal => RecordKind::Seal,
            Control::Delete => RecordKind::Delete,
            Control::Settings { .. } => RecordKind::Settings,
            Control::Cursor { .. } => RecordKind::Cursor,
            Control::Import(_) => RecordKind::Import,
            Control::Carried(_) => RecordKind::Carried,
        })
    }

    /// Returns the key and the idle timeout in milliseconds of the session that the entry opens, if any.
    #[inline]
    pub const fn session(&self) -> Option<(SessionKey, u64)> {
        match *self {
            Control::Session { key, expiry_ms, .. } | Control::AcquireWriter { key, expiry_ms, .. } => {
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

    /// Encodes the content as a header extension. Returns `None` only for [`Control::None`].
    pub fn extension(&self) -> Option<Extension> {
        // The truncating casts are intended: they split the key into its two halves.
        let session_words = |key: SessionKey, [word2, word3, word4]: [u64; 3]| {
            [key.0 as u64, (key.0 >> 64) as u64, word2, word3, word4, 0, 0]
        };
        Some(Extension(match *self {
            Control::None => return None,
            Control::Session { key, expiry_ms, terms, evicts } => {
                session_words(key, [expiry_ms, evicts.map_or(0, SessionId::get), terms.to_word()])
            }
            Control::SessionClose(session) => [session.0, 0, 0, 0, 0, 0, 0],
            Control::Skip { first, last } => [first.0, last.0, 0, 0, 0, 0, 0],
            Control::AcquireWriter { key, expiry_ms, token, window } => {
                session_words(key, [expiry_ms, token, window.into()])
            }
            Control::LogStart { index, offset, prefix } => {
                let [word2, word3, word4, word5, word6] = prefix.to_words();
                [index.0, offset.0, word2, word3, word4, word5, word6]
            }
            Control::Carried(carried) => carried.extension().0,
            Control::Seal | Control::Delete | Control::ClearAlarm => [0; 7],
            Control::Import(import) => import.extension().0,
            Control::Settings { version, settings } => {
                let [age, bytes, quota, record_max, flags] = settings.to_words();
                [version, age, bytes, quota, record_max, flags, 0]
            }
            Control::Cursor { name, offset, expiry_ms, token } => {
                let [name0, name1, name2, name3] = name.to_words();
                [offset.map_or(NO_OFFSET, Offset::get), expiry_ms, name0, name1, name2, name3, token]
            }
        }))
    }

    /// The inverse of [`Self::extension`]. Returns `None` if `kind` is not a control entry, or if the words are
    /// invalid.
    pub fn decode(kind: RecordKind, extension: &Extension) -> Option<Control> {
        // The meaning of each word depends on the kind, as `extension` lays it out.
        let [word0, word1, word2, word3, word4, word5, word6] = extension.0;
        let key = SessionKey(u128::from(word1) << 64 | u128::from(word0));
        Some(match kind {
            RecordKind::SessionOpen => Control::Session {
                key,
                expiry_ms: word2,
                terms: SessionTerms::from_word(word4)?,
                evicts: (word3 > 0).then_some(SessionId(word3)),
            },
            RecordKind::SessionClose if word0 > 0 => Control::SessionClose(SessionId(word0)),
            RecordKind::ClearAlarm => Control::ClearAlarm,
            RecordKind::Skip if (1..=word1).contains(&word0) => {
                Control::Skip { first: Index(word0), last: Index(word1) }
            }
            RecordKind::AcquireWriter => {
                Control::AcquireWriter { key, expiry_ms: word2, token: word3, window: word4.try_into().ok()? }
            }
            RecordKind::LogStart => {
                let prefix = Prefix::from_words([word2, word3, word4, word5, word6])?;
                Control::LogStart { index: Index(word0), offset: Offset(word1), prefix }
            }
            RecordKind::Carried => Control::Carried(Carried::decode(extension)?),
            RecordKind::Seal => Control::Seal,
            RecordKind::Delete => Control::Delete,
            RecordKind::Import => Control::Import(Import::decode(extension)?),
            RecordKind::Settings => Control::Settings {
                version: word0,
                settings: LogSettings::from_words([word1, word2, word3, word4, word5])?,
            },
            RecordKind::Cursor => Control::Cursor {
                name: PackedName::from_words([word2, word3, word4, word5])?,
                offset: (word0 != NO_OFFSET).then_some(Offset(word0)),
                expiry_ms: word1,
                token: word6,
            },
            _ => return None,
        })
    }
}

/// The reason why a record could not be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecordError {
    /// The input is shorter than the record.
    #[error("record is truncated: found {have} of {need} bytes")]
    Short {
        /// The available bytes.
        have: usize,
        /// The required bytes.
        need: usize,
    },
    /// The header's checksum does not match.
    #[error("record header checksum mismatch (stored {found:#010x}, computed {computed:#010x})")]
    HeaderChecksum {
        /// The stored checksum.
        found: u32,
        /// The checksum of the bytes that were read.
        computed: u32,
    },
    /// The payload's checksum does not match.
    #[error("record payload checksum mismatch (stored {found:#010x}, computed {computed:#010x})")]
    PayloadChecksum {
        /// The stored checksum.
        found: u32,
        /// The checksum of the bytes that were read.
        computed: u32,
    },
    /// The record has a format version that this release does not know.
    #[error("unsupported record version {0}")]
    Version(u8),
    /// The record has a kind that this release does not know, so the reader must stop.
    #[error("unknown record kind {0}")]
    Kind(u8),
    /// The record has unknown flags, or reserved bytes that are not zero.
    #[error("record has unknown flags or non-zero reserved bytes")]
    Reserved,
    /// The payload is larger than the limit.
    #[error("record payload of {0} bytes exceeds the limit of {PAYLOAD_BYTES_MAX} bytes")]
    TooLarge(u32),
}

/// The metadata of an entry: everything that the consensus code needs, without the payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryMeta {
    /// Index and generation.
    pub position: Position,
    /// The generation of the previous entry.
    pub prev_generation: Generation,
    /// The record kind, which is always an entry kind.
    pub kind: RecordKind,
    /// The session id and sequence number of a `Data` entry that belongs to a session.
    pub session: Option<SessionRef>,
    /// The Kafka producer's sequence number of the first record, or 0 for other entries.
    pub producer_sequence: u32,
    /// The fence of a `Data` entry, or an imported fencing token.
    pub fence: Option<Fence>,
    /// The offset of the entry's first record. An entry without records has the offset of the next record.
    pub offset: Offset,
    /// The format and the number of the entry's records. It is [`BatchHead::NONE`] except for `Data` entries and
    /// imported gaps.
    pub batch: BatchHead,
    /// The content of a control entry. A malformed entry from a peer or a disk may have [`Control::None`] even though
    /// its kind requires content.
    pub control: Control,
    /// The replicated time that the leader assigned to the entry.
    pub timestamp: ReplicatedMs,
    /// The size of the encoded WAL record in bytes, including padding.
    pub record_bytes: u32,
    /// CRC32C of the payload.
    pub payload_crc: u32,
}

impl EntryMeta {
    /// The offsets of the entry's records.
    pub const fn offsets(&self) -> Offsets {
        Offsets::new(self.offset, self.batch.count)
    }
}

/// Returns the number of bytes that a record occupies in a batch or a message: header, extension, payload and padding.
/// `extended` says whether the record has an extension. The first entry of a generation always has one, because it
/// stores the generation of the previous entry there.
#[inline]
pub const fn record_bytes(payload_len: usize, extended: bool) -> usize {
    let header_bytes = if extended { 2 * HEADER_BYTES } else { HEADER_BYTES };
    (header_bytes + payload_len + (RECORD_ALIGN - 1)) & !(RECORD_ALIGN - 1)
}

#[inline]
fn put(out: &mut [u8], offset: usize, bytes: &[u8]) {
    out[offset..offset + bytes.len()].copy_from_slice(bytes);
}

#[inline]
fn u32_at(bytes: &[u8; HEADER_BYTES], offset: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[offset..offset + 4]);
    u32::from_le_bytes(word)
}

#[inline]
fn u64_at(bytes: &[u8; HEADER_BYTES], offset: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[offset..offset + 8]);
    u64::from_le_bytes(word)
}

/// Returns the first eight bytes of a header as they are while its checksum is computed: `CHECKSUM_NEUTRAL`, which does
/// not affect a CRC, in place of the header checksum, followed by the payload checksum.
#[inline]
fn neutral_word(payload_crc: u32) -> [u8; 8] {
    (u64::from(payload_crc) << 32 | u64::from(u32::from_le_bytes(CHECKSUM_NEUTRAL))).to_le_bytes()
}

/// Computes the checksum of `header[4..]`, the bytes after the checksum field, which begin with `payload_crc`. The
/// header includes its extension, if any. It works on an aligned copy, because full, aligned words are checksummed
/// fastest.
#[inline]
fn header_checksum<const N: usize>(header: &[u8; N], payload_crc: u32) -> u32 {
    #[repr(align(8))]
    struct Aligned<T>(T);
    let mut copy = Aligned(*header);
    put(&mut copy.0, 0, &neutral_word(payload_crc));
    crate::checksum(&copy.0)
}

/// Implements [`RecordHeader::record_time`]. `stored_ms` reads the value from the extension.
#[inline]
fn record_time(
    kind: RecordKind,
    batch: BatchHead,
    timestamp: ReplicatedMs,
    stored_ms: impl FnOnce() -> Option<u64>,
) -> RecordMs {
    match kind {
        RecordKind::Data if batch.format == BatchHead::KAFKA => {
            stored_ms().map_or(RecordMs::UNKNOWN, RecordMs)
        }
        RecordKind::Data => RecordMs(timestamp.0),
        _ => RecordMs(0),
    }
}

/// A view of the encoded header of a record that this process has already encoded or verified. Its fields are read
/// without validation.
#[derive(Clone, Copy, Debug)]
pub struct TrustedHeader<'a> {
    header: &'a [u8; HEADER_BYTES],
    /// The bytes after the header, starting with the extension if there is one.
    rest: &'a [u8],
}

impl<'a> TrustedHeader<'a> {
    /// Returns the header at the start of `bytes`, or `None` if `bytes` is too short.
    #[inline]
    pub fn at(bytes: &'a [u8]) -> Option<TrustedHeader<'a>> {
        bytes.split_first_chunk().map(|(header, rest)| TrustedHeader { header, rest })
    }

    /// Whether the record is the entry of `partition` at `position`.
    #[inline]
    pub fn is_entry_at(self, partition: PartitionId, position: Position) -> bool {
        u64_at(self.header, field_offset::PARTITION) == partition.0
            && u64_at(self.header, field_offset::INDEX) == position.index.0
            && u64_at(self.header, field_offset::GENERATION) == position.generation.0
            && self.header[field_offset::KIND] < RecordKind::HardState.code()
    }

    /// Whether the record is a [carried entry](RecordKind::Carried).
    #[inline]
    pub fn is_carried(self) -> bool {
        self.header[field_offset::KIND] == RecordKind::Carried.code()
    }

    /// Returns [`RecordHeader::record_time`] of the entry that has this header and this metadata.
    #[inline]
    pub fn record_time(self, meta: &EntryMeta) -> RecordMs {
        record_time(meta.kind, meta.batch, meta.timestamp, || {
            let extension =
                self.rest.first_chunk().filter(|_| self.header[field_offset::FLAGS] & FLAG_EXTENDED != 0)?;
            Some(u64_at(extension, 8 * RECORD_TIME_WORD))
        })
    }

    /// The range of the payload within the record.
    #[inline]
    pub fn payload(self) -> core::ops::Range<usize> {
        let start = record_bytes(0, self.header[field_offset::FLAGS] != 0);
        start..start + u32_at(self.header, field_offset::PAYLOAD_LEN) as usize
    }

    /// The size of the encoded record in bytes, including padding.
    #[inline]
    pub fn record_bytes(self) -> usize {
        record_bytes(
            u32_at(self.header, field_offset::PAYLOAD_LEN) as usize,
            self.header[field_offset::FLAGS] != 0,
        )
    }

    /// The generation of the previous entry, or `None` if the extension that holds it is missing.
    #[inline]
    pub fn prev_generation(self) -> Option<Generation> {
        Some(Generation(match self.header[field_offset::FLAGS] & FLAG_PREV_GENERATION {
            0 => u64_at(self.header, field_offset::GENERATION),
            _ => u64_at(self.rest.first_chunk()?, field_offset::PREV_GENERATION_IN_EXTENSION),
        }))
    }
}

impl RecordHeader {
    /// Returns a header for `kind` in `partition` with all other fields zero, except that a data entry has one record.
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

    /// Returns the header of a control entry that has not been assigned to a log yet, so its partition, index and
    /// generation are 0.
    pub fn of_control(control: Control, offset: Offset) -> RecordHeader {
        let kind = control.kind().unwrap_or(RecordKind::Noop);
        RecordHeader { offset, extension: control.extension(), ..RecordHeader::new(kind, PartitionId(0)) }
    }

    /// Encodes a complete record from this header and `payload`, filling in the payload's length and checksum.
    pub fn with_payload(self, payload: &[u8]) -> Vec<u8> {
        let payload_len = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        let header = RecordHeader { payload_len, payload_crc: crate::checksum(payload), ..self };
        let mut record = vec![0; header.record_bytes()];
        header.encode(&mut record);
        put(&mut record, header.header_bytes(), payload);
        record
    }

    /// The value of `prev_generation` that is implied when the header does not store one. Only the first entry of a
    /// generation has a different value.
    const fn implicit_prev_generation(kind: RecordKind, generation: Generation) -> Generation {
        if kind.is_entry() { generation } else { Generation::ZERO }
    }

    #[inline]
    const fn flags(&self) -> u8 {
        let stores_prev_generation =
            self.prev_generation.0 != Self::implicit_prev_generation(self.kind, self.generation).0;
        (if self.extension.is_some() { FLAG_EXTENDED } else { 0 })
            | if stores_prev_generation { FLAG_PREV_GENERATION } else { 0 }
    }

    /// The length of the header in bytes, including the extension if there is one.
    #[inline]
    pub const fn header_bytes(&self) -> usize {
        if self.flags() != 0 { 2 * HEADER_BYTES } else { HEADER_BYTES }
    }

    /// The size of the encoded record in bytes, including padding.
    #[inline]
    pub const fn record_bytes(&self) -> usize {
        record_bytes(self.payload_len as usize, self.flags() != 0)
    }

    /// Writes header and extension to the start of `out`.
    ///
    /// # Panics
    /// If `out` is shorter than [`Self::header_bytes`].
    #[inline]
    pub fn encode(&self, out: &mut [u8]) {
        let header_bytes = self.header_bytes();
        let out = &mut out[..header_bytes];
        put(out, field_offset::HEADER_CRC, &neutral_word(self.payload_crc));
        put(out, field_offset::PAYLOAD_LEN, &self.payload_len.to_le_bytes());
        out[field_offset::KIND] = self.kind.code();
        out[field_offset::VERSION] = RECORD_VERSION;
        out[field_offset::FLAGS] = self.flags();
        out[field_offset::BATCH_FORMAT] = self.batch.format;
        put(out, field_offset::PARTITION, &self.partition.0.to_le_bytes());
        put(out, field_offset::INDEX, &self.index.0.to_le_bytes());
        put(out, field_offset::GENERATION, &self.generation.0.to_le_bytes());
        put(out, field_offset::FIRST_OFFSET, &self.offset.0.to_le_bytes());
        put(out, field_offset::TIMESTAMP, &self.timestamp.0.to_le_bytes());
        put(out, field_offset::CLUSTER, &self.cluster.to_le_bytes());
        put(out, field_offset::RECORD_COUNT, &self.batch.count.to_le_bytes());
        if header_bytes > HEADER_BYTES {
            put(out, HEADER_BYTES, &[0; HEADER_BYTES]);
        }
        if let Some(extension) = &self.extension {
            put(out, HEADER_BYTES, extension.0.map(u64::to_le_bytes).as_flattened());
        }
        if self.flags() & FLAG_PREV_GENERATION != 0 {
            put(
                out,
                HEADER_BYTES + field_offset::PREV_GENERATION_IN_EXTENSION,
                &self.prev_generation.0.to_le_bytes(),
            );
        }
        let crc = crate::checksum(out);
        put(out, field_offset::HEADER_CRC, &crc.to_le_bytes());
    }

    /// Reads and verifies header and extension from the start of `bytes`, which may be arbitrary. The payload is not
    /// checked.
    ///
    /// # Errors
    /// If the bytes are not a valid header.
    #[inline]
    pub fn decode(bytes: &[u8]) -> Result<RecordHeader, RecordError> {
        let too_short = |need| RecordError::Short { have: bytes.len(), need };
        let header: &[u8; HEADER_BYTES] = bytes.first_chunk().ok_or(too_short(HEADER_BYTES))?;
        let flags = header[field_offset::FLAGS];
        let extended = flags & (FLAG_EXTENDED | FLAG_PREV_GENERATION) != 0;
        let header_bytes = if extended { 2 * HEADER_BYTES } else { HEADER_BYTES };
        let computed = match extended {
            true => header_checksum::<{ 2 * HEADER_BYTES }>(
                bytes.first_chunk().ok_or(too_short(header_bytes))?,
                u32_at(header, field_offset::PAYLOAD_CRC),
            ),
            false => header_checksum(header, u32_at(header, field_offset::PAYLOAD_CRC)),
        };
        let stored = u32_at(header, field_offset::HEADER_CRC);
        if stored != computed {
            return Err(RecordError::HeaderChecksum { found: stored, computed });
        }
        if header[field_offset::VERSION] != RECORD_VERSION {
            return Err(RecordError::Version(header[field_offset::VERSION]));
        }
        let kind = RecordKind::from_code(header[field_offset::KIND])
            .ok_or(RecordError::Kind(header[field_offset::KIND]))?;
        let payload_len = u32_at(header, field_offset::PAYLOAD_LEN);
        if payload_len as usize > PAYLOAD_BYTES_MAX {
            return Err(RecordError::TooLarge(payload_len));
        }
        if flags & !(FLAG_EXTENDED | FLAG_PREV_GENERATION) != 0 {
            return Err(RecordError::Reserved);
        }
        let generation = Generation(u64_at(header, field_offset::GENERATION));
        let mut extension = None;
        let mut prev_generation = Self::implicit_prev_generation(kind, generation);
        if extended {
            let extension_bytes: &[u8; HEADER_BYTES] =
                bytes.get(HEADER_BYTES..).and_then(<[u8]>::first_chunk).ok_or(too_short(header_bytes))?;
            let words = Extension(core::array::from_fn(|i| u64_at(extension_bytes, 8 * i)));
            // A record has exactly one encoding, so a part of the extension whose flag is clear must be zero, and the
            // previous generation may be stored only if it differs from the implied value.
            match flags & FLAG_EXTENDED {
                0 if words != Extension::default() => return Err(RecordError::Reserved),
                0 => {}
                _ => extension = Some(words),
            }
            match (
                flags & FLAG_PREV_GENERATION,
                Generation(u64_at(extension_bytes, field_offset::PREV_GENERATION_IN_EXTENSION)),
            ) {
                (0, Generation::ZERO) => {}
                (FLAG_PREV_GENERATION, previous) if previous != prev_generation => prev_generation = previous,
                _ => return Err(RecordError::Reserved),
            }
        }
        Ok(RecordHeader {
            kind,
            partition: PartitionId(u64_at(header, field_offset::PARTITION)),
            index: Index(u64_at(header, field_offset::INDEX)),
            generation,
            prev_generation,
            offset: Offset(u64_at(header, field_offset::FIRST_OFFSET)),
            batch: BatchHead {
                format: header[field_offset::BATCH_FORMAT],
                count: u32_at(header, field_offset::RECORD_COUNT),
            },
            timestamp: ReplicatedMs(u64_at(header, field_offset::TIMESTAMP)),
            cluster: u32_at(header, field_offset::CLUSTER),
            payload_len,
            payload_crc: u32_at(header, field_offset::PAYLOAD_CRC),
            extension,
        })
    }

    /// Decodes and verifies a complete record, including its payload, from the start of `bytes`.
    ///
    /// # Errors
    /// If the bytes are not a valid record.
    #[inline]
    pub fn decode_record(bytes: &[u8]) -> Result<(RecordHeader, &[u8]), RecordError> {
        let header = RecordHeader::decode(bytes)?;
        let need = header.record_bytes();
        let record = bytes.get(..need).ok_or(RecordError::Short { have: bytes.len(), need })?;
        let (payload, padding) = record[header.header_bytes()..].split_at(header.payload_len as usize);
        header.verify_payload(payload)?;
        check_padding(padding)?;
        Ok((header, payload))
    }

    /// Verifies the payload of this record.
    ///
    /// # Errors
    /// If its checksum does not match.
    #[inline]
    pub fn verify_payload(&self, payload: &[u8]) -> Result<(), RecordError> {
        let stored = self.payload_crc;
        let computed = crate::checksum(payload);
        if stored == computed {
            Ok(())
        } else {
            Err(RecordError::PayloadChecksum { found: stored, computed })
        }
    }

    /// Position of an entry.
    pub const fn position(&self) -> Position {
        Position::new(self.index, self.generation)
    }

    /// The offsets of an entry's records.
    pub const fn offsets(&self) -> Offsets {
        Offsets::new(self.offset, self.batch.count)
    }

    /// The highest timestamp of a data entry's records, or 0 for any other entry.
    #[inline]
    pub fn record_time(&self) -> RecordMs {
        record_time(self.kind, self.batch, self.timestamp, || {
            Some(self.extension.as_ref()?.0[RECORD_TIME_WORD])
        })
    }

    /// Stores the highest timestamp of `payload` in the header, if it is that of a Kafka batch. Such a header always has
    /// an extension.
    #[inline]
    pub fn set_record_time(&mut self, payload: &[u8]) {
        if self.batch.format == BatchHead::KAFKA {
            let record_time = RecordMs::of_kafka_batch(payload, self.timestamp);
            self.extension.get_or_insert_default().0[RECORD_TIME_WORD] = record_time.0;
        }
    }

    /// The content of a carried entry, or `None` for any other record.
    #[inline]
    pub fn carried(&self) -> Option<Carried> {
        if self.kind == RecordKind::Carried { Carried::decode(self.extension.as_ref()?) } else { None }
    }

    /// The offsets that a reader has passed once it has read the entry. They differ from [`Self::offsets`] for a
    /// carried entry, which takes no offsets but covers earlier ones.
    #[inline]
    pub fn covered_offsets(&self) -> Offsets {
        self.carried().map_or(self.offsets(), |carried| carried.offsets)
    }

    /// The session id and sequence number, if the entry belongs to a session.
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

    /// The content of a control entry, or `Control::None` for any other record.
    #[inline]
    pub fn control(&self) -> Control {
        match &self.extension {
            Some(extension) if self.kind != RecordKind::Data => {
                Control::decode(self.kind, extension).unwrap_or_default()
            }
            _ => Control::None,
        }
    }

    /// Returns the entry's metadata, which is the part of the header that the consensus code needs.
    #[inline]
    pub fn meta(&self) -> EntryMeta {
        EntryMeta {
            position: self.position(),
            prev_generation: self.prev_generation,
            kind: self.kind,
            session: self.session(),
            producer_sequence: match &self.extension {
                Some(Extension(words)) if self.batch.format == BatchHead::KAFKA => {
                    words[PRODUCER_SEQUENCE_WORD] as u32
                }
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

    /// Returns the header of the entry that `meta` describes. The caller must still set `payload_len`, and call
    /// [`Self::set_record_time`].
    #[inline]
    pub fn of_meta(meta: &EntryMeta, partition: PartitionId, cluster: u32) -> RecordHeader {
        let extension = match &meta.control {
            Control::None => Extension::of_data(meta.session, meta.fence).map(|mut extension| {
                extension.0[PRODUCER_SEQUENCE_WORD] = meta.producer_sequence.into();
                extension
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

/// Verifies that the padding after a payload, which is shorter than [`RECORD_ALIGN`], is all zeros.
#[inline]
fn check_padding(padding: &[u8]) -> Result<(), RecordError> {
    if padding.is_empty() || [0; RECORD_ALIGN].starts_with(padding) {
        Ok(())
    } else {
        Err(RecordError::Reserved)
    }
}

/// Iterates over the consecutive records in `buffers`, yielding each header, the buffer that contains its payload, and
/// the payload. A buffer may end between two records, or directly before or after a payload. Iteration stops after the
/// first error.
///
/// Payloads are not verified; use [`RecordHeader::verify_payload`] for that.
pub fn records_in_buffers<P: AsRef<[u8]>>(
    buffers: &[P],
) -> impl Iterator<Item = Result<(RecordHeader, &P, &[u8]), RecordError>> {
    let mut reader = buffers.split_first().map(|(buffer, remaining_buffers)| BufferReader {
        buffer,
        rest: buffer.as_ref(),
        remaining_buffers,
    });
    core::iter::from_fn(
        #[inline(always)] // a header is large, and the caller needs only some of its fields
        move || {
            let open_reader = reader.as_mut()?;
            if !open_reader.advance_to_data() {
                return None;
            }
            let record = open_reader.next_record();
            if record.is_err() {
                reader = None;
            }
            Some(record)
        },
    )
}

/// A read position in a list of buffers.
struct BufferReader<'a, P> {
    buffer: &'a P,
    /// The bytes of `buffer` that have not been consumed yet.
    rest: &'a [u8],
    remaining_buffers: &'a [P],
}

impl<'a, P: AsRef<[u8]>> BufferReader<'a, P> {
    /// Advances to the next buffer with unconsumed bytes, and returns whether there is one.
    fn advance_to_data(&mut self) -> bool {
        while self.rest.is_empty()
            && let Some((buffer, remaining_buffers)) = self.remaining_buffers.split_first()
        {
            *self = BufferReader { buffer, rest: buffer.as_ref(), remaining_buffers };
        }
        !self.rest.is_empty()
    }

    /// Consumes `need` bytes, which must be contiguous in one buffer.
    fn take(&mut self, need: usize) -> Result<&'a [u8], RecordError> {
        self.advance_to_data();
        let short = RecordError::Short { have: self.rest.len(), need };
        self.rest.split_off(..need).ok_or(short)
    }

    /// Consumes one record, and returns its header, the buffer that contains its payload, and the payload.
    #[inline(always)] // see `records_in_buffers`
    fn next_record(&mut self) -> Result<(RecordHeader, &'a P, &'a [u8]), RecordError> {
        let header = RecordHeader::decode(self.rest)?;
        // Most records lie in a single buffer.
        if let Some(record) = self.rest.split_off(..header.record_bytes()) {
            let (payload, padding) = record[header.header_bytes()..].split_at(header.payload_len as usize);
            return check_padding(padding).map(|()| (header, self.buffer, payload));
        }
        self.take(header.header_bytes())?;
        let payload = self.take(header.payload_len as usize)?;
        let buffer = self.buffer;
        check_padding(self.take(header.record_bytes() - header.header_bytes() - payload.len())?)?;
        Ok((header, buffer, payload))
    }
}

/// Iterates over the consecutive records in `bytes`, verifying the header and payload of each.
pub fn records(bytes: &[u8]) -> Records<'_> {
    Records { rest: bytes, offset: 0 }
}

/// The iterator returned by [`records`]. It yields the byte offset, header and payload of each record, and stops after
/// the first error.
#[derive(Debug)]
pub struct Records<'a> {
    rest: &'a [u8],
    offset: usize,
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<(usize, RecordHeader, &'a [u8]), RecordError>;
    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        match RecordHeader::decode_record(self.rest) {
            Ok((header, payload)) => {
                let offset = self.offset;
                self.offset += header.record_bytes();
                self.rest = &self.rest[header.record_bytes()..];
                Some(Ok((offset, header, payload)))
            }
            Err(error) => {
                self.rest = &[];
                Some(Err(error))
            }
        }
    }
}

#[cfg(test)]
mod tests;
