//! The rule by which a write waits for the WAL's growing batch.

use super::log_writer::LogWriter;
use crate::mailbox::origin::QueuedRequest;
use crate::request::{Request, Write};
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_wal::Wal;

/// The size at which the growing batch takes no more from the inbox. With two halves, one is encoded while the other is
/// being written. A batch that took everything would leave its writers idle meanwhile.
pub(crate) const BATCH_BYTES_ENOUGH: usize = 2 << 20;

/// The reason why a write waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Blocked {
    /// The growing batch has no room for it.
    NoRoom,
    /// The growing batch is as large as the inbox may make it.
    Enough,
}

impl QueuedRequest {
    /// Checks that the growing batch takes this write to a leader's log now.
    #[inline(always)]
    pub(super) fn check_room(&self, writer: &LogWriter, wal: &Wal) -> Result<(), Blocked> {
        if self.is_paced && wal.growing_bytes() >= BATCH_BYTES_ENOUGH {
            return Err(Blocked::Enough);
        }
        let bytes = match &self.request {
            Request::Write(Write::Append { batch, .. }) => batch.payload().len(),
            Request::Write(Write::Import { entries, .. }) => entries.len().min(PAYLOAD_BYTES_MAX),
            // A full disk has a reserve for operations.
            Request::Write(Write::Operate { .. }) if wal.is_full() => return Ok(()),
            _ => 1,
        };
        // An oversized append is refused without a wait.
        let waits = bytes <= PAYLOAD_BYTES_MAX && (writer.is_blocked() || bytes > wal.room());
        if waits { Err(Blocked::NoRoom) } else { Ok(()) }
    }
}
