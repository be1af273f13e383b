//! A finished batch, and the pointer by which the next batch refers to it.

use bytes::Bytes;
use tidelog_types::{Incarnation, Lsn, PartitionId, Ticket, WallMs};

/// Consecutive buffers of a batch, each with its offset in the batch.
pub(crate) type OffsetBuffers = smallvec::SmallVec<[(usize, Bytes); 1]>;

/// The identity of a batch, as the next batch refers to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct BatchPointer {
    pub(crate) lsn: Lsn,
    pub(crate) crc: u32,
    pub(crate) seq: u64,
}

/// The header fields of a batch that come from the WAL and not from the batch's content.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchIdentity {
    pub(crate) incarnation: Incarnation,
    pub(crate) segment_seq: u64,
    /// The WAL epoch. A new one begins each time the WAL is opened.
    pub(crate) epoch: u64,
    /// The LSN up to which the WAL was durable when the batch was finished.
    pub(crate) durable: Lsn,
    /// The LSNs of the newest checkpoint and of the one before it.
    pub(crate) checkpoints: (Lsn, Lsn),
    pub(crate) wall: WallMs,
}

/// The location and the sizes of a finished batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchExtent {
    pub(crate) pointer: BatchPointer,
    pub(crate) bytes: u64,
    /// The bytes of memory that the batch's buffers keep allocated.
    pub(crate) memory_bytes: usize,
    pub(crate) payload_bytes: u64,
    pub(crate) records: u32,
}

impl BatchExtent {
    pub(crate) fn end(&self) -> Lsn {
        self.pointer.lsn.plus(self.bytes)
    }
}

/// A finished batch, ready to be written. Each of its lists is handed to a different owner.
#[derive(Debug)]
pub(crate) struct FrozenBatch {
    pub(crate) extent: BatchExtent,
    /// The batch in page-aligned buffers, for the disk.
    pub(crate) pages: Vec<Bytes>,
    /// The batch for readers. A buffer ends between records, or before or after a payload.
    pub(crate) buffers: OffsetBuffers,
    /// The newest ticket of each partition, to report once the batch is durable.
    pub(crate) tickets: Vec<(PartitionId, Ticket)>,
}
