//! The bound on entries without records: those of cursors, sessions and take-overs.
//!
//! They count neither for retention nor for a quota, and they leave the log with the records before them. A log that
//! gets no records would thus grow without end. If it has none either, a log start releases the entries. Otherwise no
//! record is removed for their sake: a log with a size limit refuses those that a client can repeat without progress.

use crate::proposal::Refused;
use crate::state::log::Log;
use tidelog_types::{Control, ReplicatedMs};

/// The bytes of an entry without records.
const ENTRY_BYTES: u64 = 128;
/// The least number of entries that a log takes beyond one for each record: 16 MiB. Tests have short logs.
pub(super) const ALLOWANCE_MIN: u64 = if cfg!(test) { 1024 } else { 128 << 10 };
/// The number of entries that may always follow a batch, so that a log in use refuses nothing.
const AFTER_A_BATCH: u64 = 512;
/// The number of entries from which a log without records is shortened.
pub(super) const RELEASED_FROM: u64 = 512;

/// The entries without records of a leader's log.
#[derive(Clone, Copy)]
pub(super) struct Overhead<'a>(pub(super) &'a Log);

impl Overhead<'_> {
    /// Whether the log has no record, and enough other entries for a log start.
    #[inline]
    pub(super) fn is_releasable(self) -> bool {
        self.0.size().entries_after_data(self.0.base().index.next()) >= RELEASED_FROM
            && self.is_only_content()
    }

    #[cold]
    fn is_only_content(self) -> bool {
        let state = self.0.newest_state();
        // The pieces of a restored snapshot may be the only copy of a state.
        let has_pieces = state.imported().is_some_and(|it| it.pieces > 0 && state.start() <= it.end);
        // A log that nobody has limited or shortened stays whole, so that a state machine can begin on it.
        let may_shorten = self.limit().is_some() || state.start().0 > 0;
        may_shorten
            && !has_pieces
            && !state.is_deleted()
            && !state.settings().is_restoring()
            && self.records() == 0
            && self.trailing_entries() >= RELEASED_FROM
    }

    /// Judges a client's entry. Each kind has a further allowance, so that a restless cursor bars no writer or reader,
    /// and a flood of sessions bars no take-over.
    pub(super) fn admits(self, control: &Control, now: ReplicatedMs) -> Result<(), Refused> {
        let Some(limit) = self.limit() else { return Ok(()) };
        let allowances = match *control {
            Control::Cursor { name, offset: Some(offset), .. } if !name.unpack().is_hold() => {
                match self.0.newest_state().cursor(name.unpack(), now) {
                    Some(cursor) if cursor.offset < offset => return Ok(()),
                    Some(_) => 1,
                    None => 2,
                }
            }
            Control::Session { .. } => 2,
            Control::TakeOver { .. } => 3,
            _ => return Ok(()),
        };
        let all = self.0.last().index.next().0.saturating_sub(self.0.first_kept().0);
        let entries = all.saturating_sub(self.records()).max(self.trailing_entries());
        let is_spent = entries >= allowances * ALLOWANCE_MIN.max(limit / ENTRY_BYTES);
        if !is_spent || self.trailing_entries() < allowances * AFTER_A_BATCH {
            Ok(())
        } else if self.is_releasable() {
            Err(Refused::Busy)
        } else {
            Err(Refused::Overhead { entries })
        }
    }

    /// The larger one of the log's size limits.
    fn limit(self) -> Option<u64> {
        let settings = self.0.newest_state().settings();
        settings.retention_bytes.max(settings.quota_bytes).map(u64::from)
    }

    fn records(self) -> u64 {
        self.0.end_at_least(self.0.last().index).0.saturating_sub(self.0.newest_state().start().0)
    }

    fn trailing_entries(self) -> u64 {
        self.0.size().entries_after_data(self.0.first_kept())
    }
}
