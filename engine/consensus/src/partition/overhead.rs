//! Limits the number of entries without records, which are written for cursors, sessions and writer acquisitions.
//!
//! These entries count neither for retention nor for a quota, and are removed only together with the records before
//! them. A log that receives no records would therefore grow without bound. If the log holds no records at all, the
//! leader releases the entries by advancing the log start. Otherwise no record is removed on their account; instead, a
//! log with a size limit rejects the entries that a client can repeat without making progress.
//!
//! An *allowance* is a number of entries without records that a log accepts.

use crate::partition::log::Log;
use crate::partition::proposal::Rejection;
use tidelog_types::{Control, ReplicatedMs};

/// The size in bytes of an entry without records.
const ENTRY_BYTES: u64 = 128;
/// The minimum number of entries that a log accepts beyond one per record, equal to 16 MiB. It is lower in tests, which
/// have short logs.
pub(super) const ALLOWANCE_MIN: u64 = if cfg!(test) { 1024 } else { 128 << 10 };
/// The number of entries without records that may always follow a batch of records, so that an active log rejects
/// nothing.
const ALLOWANCE_PER_BATCH: u64 = 512;
/// The number of entries at which a log without records is trimmed.
pub(super) const RELEASE_THRESHOLD: u64 = 512;

/// A view of the entries without records in a leader's log.
#[derive(Clone, Copy)]
pub(super) struct Overhead<'a>(pub(super) &'a Log);

impl Overhead<'_> {
    /// Whether the log has no records, and enough other entries to make advancing the log start worthwhile.
    #[inline]
    pub(super) fn is_releasable(self) -> bool {
        self.0.size().entries_after_data(self.0.snapshot_point().index.next()) >= RELEASE_THRESHOLD
            && self.holds_only_overhead()
    }

    fn holds_only_overhead(self) -> bool {
        let state = self.0.newest_state();
        // The chunks of a restored snapshot may be the only copy of the state machine's state.
        let has_snapshot_chunks =
            state.imported().is_some_and(|snapshot| snapshot.chunks > 0 && state.start() <= snapshot.end);
        // A log that was never limited or trimmed stays complete, so that a state machine can replay it from the start.
        let may_trim = self.size_limit().is_some() || state.start().0 > 0;
        may_trim
            && !has_snapshot_chunks
            && !state.is_deleted()
            && !state.settings().is_restoring()
            && self.record_count() == 0
            && self.trailing_entries() >= RELEASE_THRESHOLD
    }

    /// Checks whether a client's entry without records may be appended. A rewritten cursor gets one allowance, a new
    /// cursor or a session two, and a writer acquisition three. A constantly rewritten cursor therefore blocks no
    /// writer or reader, and a flood of sessions blocks no writer acquisition. A cursor that advances is always
    /// accepted, and so is a hold.
    pub(super) fn check(self, control: &Control, now: ReplicatedMs) -> Result<(), Rejection> {
        let Some(limit_bytes) = self.size_limit() else { return Ok(()) };
        let allowances = match *control {
            Control::Cursor { name, offset: Some(offset), .. } if !name.unpack().is_hold() => {
                match self.0.newest_state().cursor(name.unpack(), now) {
                    Some(cursor) if cursor.offset < offset => return Ok(()),
                    Some(_) => 1,
                    None => 2,
                }
            }
            Control::Session { .. } => 2,
            Control::AcquireWriter { .. } => 3,
            _ => return Ok(()),
        };
        let retained_entries = self.0.last().index.next().0.saturating_sub(self.0.first_retained().0);
        // A lower bound on the entries without records, because each of the other entries has at least one record.
        let entries = retained_entries.saturating_sub(self.record_count()).max(self.trailing_entries());
        let is_exhausted = entries >= allowances * ALLOWANCE_MIN.max(limit_bytes / ENTRY_BYTES);
        if !is_exhausted || self.trailing_entries() < allowances * ALLOWANCE_PER_BATCH {
            Ok(())
        } else if self.is_releasable() {
            // Retention is about to remove the entries, so a retry will succeed.
            Err(Rejection::Busy)
        } else {
            Err(Rejection::Overhead { entries })
        }
    }

    /// The larger of the log's two size limits (retention and quota), in bytes.
    fn size_limit(self) -> Option<u64> {
        let settings = self.0.newest_state().settings();
        settings.retention_bytes.max(settings.quota_bytes).map(u64::from)
    }

    fn record_count(self) -> u64 {
        self.0.end_at_least(self.0.last().index).0.saturating_sub(self.0.newest_state().start().0)
    }

    /// The number of retained entries after the last record.
    fn trailing_entries(self) -> u64 {
        self.0.size().entries_after_data(self.0.first_retained())
    }
}
