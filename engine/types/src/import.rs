//! The entries that only a restore writes. `docs/design/backup.md` has their rules.

use crate::record::Extension;
use crate::{Era, Fence, Offset, ResourceId};

/// The content of an entry of the kind [`Import`](crate::RecordKind::Import).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Import {
    /// Takes the offsets of records that the original log had removed. The entry counts them, and has no payload.
    Gap {
        /// The offset after the entry, at which the log now starts.
        end: Offset,
    },
    /// Raises the token of a resource, or that of the writer. The writer's token admits nobody until a take-over.
    Token(Fence),
    /// Announces the snapshot of a state machine. Its pieces follow the records that it holds.
    State {
        /// The offset after these records.
        end: Offset,
        /// The number of pieces.
        pieces: u64,
    },
    /// The payload is a piece of that snapshot.
    Piece {
        /// Its number, from 0.
        number: u64,
    },
}

impl Import {
    /// The bytes of each piece of a snapshot. The last one has fewer.
    pub const PIECE_BYTES: usize = 1 << 20;
    /// The most that an imported record may be ahead of the leader's clock. Its timestamp becomes the partition's time.
    pub const AHEAD_MS_MAX: u64 = 60_000;
    /// The highest era that a restore can ask for. Tokens have 16 bits for it, and recoveries need the upper half.
    pub const ERA_MAX: Era = Era(1 << 15);

    /// A token has the same place as in a data entry.
    pub(crate) fn extension(self) -> Extension {
        Extension(match self {
            Import::Gap { end } => [1, end.0, 0, 0, 0, 0, 0],
            Import::Token(Fence { resource, token }) => {
                let [low, high] = resource.halves();
                [2, 0, low, high, token, 0, 0]
            }
            Import::State { end, pieces } => [3, end.0, 0, 0, 0, pieces, 0],
            Import::Piece { number } => [4, number, 0, 0, 0, 0, 0],
        })
    }

    pub(crate) fn decode(extension: &Extension) -> Option<Import> {
        Some(match extension.0 {
            [1, end, 0, 0, 0, 0, 0] => Import::Gap { end: Offset(end) },
            [2, 0, low, high, token @ (1..), 0, 0] => {
                Import::Token(Fence { resource: ResourceId::from_halves([low, high])?, token })
            }
            [3, end @ (1..), 0, 0, 0, pieces @ (1..), 0] => Import::State { end: Offset(end), pieces },
            [4, number, 0, 0, 0, 0, 0] => Import::Piece { number },
            _ => return None,
        })
    }
}
