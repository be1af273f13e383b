//! A finished batch, and the link by which the next batch refers to it.

use bytes::Bytes;
use tidelog_types::{Incarnation, Lsn, PartitionId, Ticket, WallMs};

/// Consecutive pieces of a batch, each with its offset in the batch.
pub(crate) type OffsetPieces = smallvec::SmallVec<[(usize, Bytes); 1]>;

/// The identity of a batch, as the next batch refers to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct BatchLink {
    pub(crate) lsn: Lsn,
    pub(crate) crc: u32,
    pub(crate) seq: u64,
}

/// The header fields of a batch that come from the WAL and not from the batch's content.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchIdentity {
    pub(crate) store: Incarnation,
    pub(crate) segment_seq: u64,
    pub(crate) epoch: u64,
    pub(crate) durable: Lsn,
    /// The newest checkpoint and the one before it.
    pub(crate) checkpoints: (Lsn, Lsn),
    pub(crate) wall: WallMs,
}

/// The place and the sizes of a finished batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchExtent {
    pub(crate) link: BatchLink,
    pub(crate) bytes: u64,
    /// Bytes of memory that the pieces hold.
    pub(crate) held: usize,
    pub(crate) payload_bytes: u64,
    pub(crate) records: u32,
}

impl BatchExtent {
    pub(crate) fn end(&self) -> Lsn {
        self.link.lsn.plus(self.bytes)
    }
}

/// A finished batch, ready for the disk. Each list goes to another owner.
#[derive(Debug)]
pub(crate) struct FrozenBatch {
    pub(crate) extent: BatchExtent,
    /// The batch in aligned pieces, for the disk.
    pub(crate) pages: Vec<Bytes>,
    /// The batch for readers. A piece ends between records, or before or after a payload.
    pub(crate) pieces: OffsetPieces,
    pub(crate) tickets: Vec<(PartitionId, Ticket)>,
}
