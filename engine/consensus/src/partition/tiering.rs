//! The admission rules for tiered storage, which `docs/internals/design/tiering.md` explains.
//!
//! The archive uploads a partition's first records, and then asks for a log start that releases their entries without
//! moving the start offset. These rules ensure that the archived records have no hole, and that they belong to this
//! log's history. They know nothing of the bucket, so the caller alone vouches for the uploads.

use super::log::Log;
use super::proposal::Rejection;
use super::rules::AdmissionRules;
use tidelog_types::{
    Archived, Control, Expire, Index, Offload, OffsetAndEpoch, Prefix, ReplicatedMs, Suspended,
};

/// The rules of tiering, as a view of a leader's log.
#[derive(Clone, Copy)]
pub(super) struct TieringRules<'a>(pub(super) &'a Log);

fn require(condition: bool, reason: &'static str) -> Result<(), Rejection> {
    if condition { Ok(()) } else { Err(Rejection::Tiering(reason)) }
}

impl TieringRules<'_> {
    fn check_settings(self, version: u64) -> Result<(), Rejection> {
        require(self.0.newest_state().settings_version() == Some(version), "the log's settings have changed")
    }

    /// Returns the log start that raises the local start, or `None` if that is high enough already. `hint` is the
    /// caller's guess at an entry at or before the one that holds the first local record.
    pub(super) fn check_offload(self, request: Offload, hint: Index) -> Result<Option<Control>, Rejection> {
        let Offload { from, archived, settings_version } = request;
        let state = self.0.newest_state();
        let rules = AdmissionRules(self.0);
        if rules.check_position(OffsetAndEpoch { offset: archived.end, ..from })? <= state.local_start() {
            return Ok(None);
        }
        self.check_settings(settings_version)?;
        require(from.offset <= state.local_start(), "the upload does not continue the archived records")?;
        require(state.carried().is_none(), "the log's first records are compacted")?;
        require(
            state.imported().is_none_or(|snapshot| snapshot.chunks == 0),
            "the log has a restored snapshot",
        )?;
        let index = rules.first_needed(archived.end, hint);
        Ok(Some(Control::LogStart { index, offset: state.start(), prefix: Prefix::Archived(archived) }))
    }

    /// Returns the log start that removes expired records from the archive, as far as the cursors allow, or `None` if
    /// it would remove nothing.
    pub(super) fn check_expire(
        self,
        request: Expire,
        now: ReplicatedMs,
    ) -> Result<Option<Control>, Rejection> {
        let state = self.0.newest_state();
        let settings = state.settings();
        let rules = AdmissionRules(self.0);
        let before = rules.check_position(request.before)?;
        let offset = state.lowest_cursor(now).map_or(before, |cursor| cursor.offset.min(before));
        if offset <= state.start() {
            return Ok(None);
        }
        self.check_settings(request.settings_version)?;
        require(settings.suspended == Suspended::Nothing, "the log's retention is suspended")?;
        require(before <= state.local_start(), "the records are not archived")?;
        let is_too_old =
            settings.retention_age_ms.is_some_and(|age| request.newest.0.saturating_add(age.get()) <= now.0);
        let retained_bytes = request.remaining_bytes.saturating_add(self.0.record_bytes_at_least());
        let is_too_large = settings.retention_bytes.is_some_and(|bytes| retained_bytes >= bytes.get());
        require(is_too_old || is_too_large, "the records have not expired")?;
        let mut log_start = rules.log_start(rules.first_needed(offset, Index::ZERO), offset);
        if let Control::LogStart { prefix: Prefix::Archived(Archived { bytes, .. }), .. } = &mut log_start
            && offset == before
        {
            *bytes = request.remaining_bytes;
        }
        Ok(Some(log_start))
    }
}

#[cfg(test)]
mod tests;
