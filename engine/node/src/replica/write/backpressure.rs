//! Backpressure from the WAL: decides when a write must wait for room in the growing batch.

use super::wal_writer::WalWriter;
use crate::mailbox::reply_to::QueuedRequest;
use crate::request::{Request, Write};
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_wal::Wal;

/// The size at which the growing batch stops accepting writes from the inbox, the shard's queue of requests from this
/// process. The limit splits a heavy load into several batches, so that one batch is encoded while the previous batch
/// is being written. If one batch took all waiting writes, all writers would be idle until it was durable.
pub(crate) const BATCH_BYTES_TARGET: usize = 2 << 20;

/// The reason why a write waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Blocked {
    /// The growing batch has no room for it.
    NoRoom,
    /// The growing batch has reached the size at which it stops accepting writes from the inbox.
    TargetReached,
}

impl QueuedRequest {
    /// Checks that the growing batch can accept this write to a leader's log now.
    #[inline]
    pub(crate) fn check_room(&self, writer: &WalWriter, wal: &Wal) -> Result<(), Blocked> {
        if self.is_paced && wal.growing_bytes() >= BATCH_BYTES_TARGET {
            return Err(Blocked::TargetReached);
        }
        let payload_bytes = match &self.request {
            Request::Write(Write::Append { batch, .. }) => batch.payload().len(),
            Request::Write(Write::Import { entries, .. }) => entries.len().min(PAYLOAD_BYTES_MAX),
            // A full disk has a reserve for operations.
            Request::Write(Write::Operate { .. }) if wal.is_full() => return Ok(()),
            // Other writes have no payload, so they only need the batch to have any room at all.
            _ => 1,
        };
        // An oversized append is rejected without waiting.
        let must_wait =
            payload_bytes <= PAYLOAD_BYTES_MAX && (writer.is_blocked() || payload_bytes > wal.room());
        if must_wait { Err(Blocked::NoRoom) } else { Ok(()) }
    }
}
