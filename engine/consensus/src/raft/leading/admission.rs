//! Admission: the limits on a leader's uncommitted entries, and the timestamps of its new entries.

use super::{Leading, LeadingView};
use crate::raft::log::derived::DerivedState;
use crate::raft::settings::Settings;
use crate::raft::unavailable::Unavailable;
use tidelog_types::{Clock, Index, ReplicatedMs};

/// The entries of a leader's own generation that are not committed yet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Uncommitted {
    pub(crate) entries: u64,
    pub(crate) bytes: u64,
}

impl<S: DerivedState> LeadingView<'_, S> {
    /// Checks that the leader may append an entry of `record_bytes` now. An entry of any size is allowed when nothing
    /// is uncommitted, because otherwise a large record could never be appended.
    #[inline]
    pub(crate) fn check_capacity(&self, record_bytes: u32) -> Result<(), Unavailable> {
        if self.is_in_final_transfer_stage() {
            return Err(Unavailable::Transferring);
        }
        let Uncommitted { entries, bytes } = self.uncommitted();
        let Settings { uncommitted_entries_max, uncommitted_bytes_max, .. } = *self.settings;
        let is_full = entries >= uncommitted_entries_max
            || bytes.saturating_add(record_bytes.into()) > uncommitted_bytes_max;
        if is_full && entries > 0 { Err(Unavailable::Busy) } else { Ok(()) }
    }

    /// Returns the totals of this leader's uncommitted entries.
    #[inline]
    pub(crate) fn uncommitted(&self) -> Uncommitted {
        Uncommitted {
            entries: self.leader.uncommitted_sizes.len() as u64,
            bytes: self.leader.uncommitted_bytes,
        }
    }

    /// Whether [`Self::uncommitted`] counts the entry `index`.
    pub(crate) fn is_own_uncommitted(&self, index: Index) -> bool {
        index >= self.leader.generation_start && index > self.log.high_water()
    }
}

impl<S: DerivedState> Leading<'_, S> {
    /// Returns the current replicated time.
    #[inline]
    pub fn replicated_time(&mut self, clock: Clock) -> ReplicatedMs {
        self.leader.assign_timestamp(clock, self.log.newest_timestamp(), self.membership)
    }
}
