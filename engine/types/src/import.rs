//! Import entries: log entries that restore the parts of a backup other than user records. They are written only during
//! a restore. `docs/internals/design/backup.md` describes their rules.

use crate::record::Extension;
use crate::{Fence, Offset, RecoveryEpoch, ResourceId};

/// The content of an entry of the kind [`Import`](crate::RecordKind::Import).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Import {
    /// Skips the offsets of records that had been removed from the original log. The entry's record count covers these
    /// offsets, but it has no payload.
    Gap {
        /// The offset after the entry, at which the log now starts.
        end: Offset,
    },
    /// Raises the fencing token of a resource, or of the partition's exclusive writer. An imported writer token does
    /// not allow any appends until a client becomes the exclusive writer again.
    Token(Fence),
    /// Announces a state machine snapshot. Its chunks come after the records that the snapshot covers.
    SnapshotStart {
        /// The offset after the last record that the snapshot covers.
        end: Offset,
        /// The number of chunks.
        chunks: u64,
    },
    /// The payload is one chunk of the announced snapshot.
    SnapshotChunk {
        /// The chunk's number, starting at 0.
        number: u64,
    },
}

impl Import {
    /// The size of a snapshot chunk in bytes. The last chunk is shorter.
    pub const CHUNK_BYTES: usize = 1 << 20;
    /// How far an imported record's timestamp may be ahead of the leader's clock, in milliseconds. It is limited
    /// because the timestamp advances the partition's replicated time, which never goes backwards and drives retention.
    pub const AHEAD_MS_MAX: u64 = 60_000;
    /// The highest recovery epoch that a restore may request. The epoch is a number that rises whenever a partition may
    /// have lost records. Fencing tokens have 16 bits for it, and the upper half of that range is reserved for later
    /// recoveries.
    pub const RECOVERY_EPOCH_MAX: RecoveryEpoch = RecoveryEpoch(1 << 15);

    /// Encodes the import as a header extension, the seven extra words after a WAL record's header. The first word
    /// identifies the variant. A fence occupies the same words as in a data entry.
    pub(crate) fn extension(self) -> Extension {
        Extension(match self {
            Import::Gap { end } => [1, end.0, 0, 0, 0, 0, 0],
            Import::Token(Fence { resource, token }) => {
                let [low, high] = resource.halves();
                [2, 0, low, high, token, 0, 0]
            }
            Import::SnapshotStart { end, chunks } => [3, end.0, 0, 0, 0, chunks, 0],
            Import::SnapshotChunk { number } => [4, number, 0, 0, 0, 0, 0],
        })
    }

    /// The inverse of `extension`. Returns `None` if the words are not a valid import.
    pub(crate) fn decode(extension: &Extension) -> Option<Import> {
        Some(match extension.0 {
            [1, end, 0, 0, 0, 0, 0] => Import::Gap { end: Offset(end) },
            [2, 0, low, high, token @ (1..), 0, 0] => {
                Import::Token(Fence { resource: ResourceId::from_halves([low, high])?, token })
            }
            [3, end @ (1..), 0, 0, 0, chunks @ (1..), 0] => {
                Import::SnapshotStart { end: Offset(end), chunks }
            }
            [4, number, 0, 0, 0, 0, 0] => Import::SnapshotChunk { number },
            _ => return None,
        })
    }
}
