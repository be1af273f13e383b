//! The admission rules that the partition's state imposes on new requests: seal, fences, expected offsets, quota and
//! cursors.
//!
//! Each rule checks the state at the end of the leader's log, committed or not. The leader thereby orders a trim
//! against a cursor, and an append against a seal or a writer acquisition: the later request loses. A trim or a cursor
//! may name records that are not committed yet, because its own entry is committed after them. Retries never get here,
//! because [`super::admission`] responds to them first.

use crate::partition::log::Log;
use crate::partition::log::sessions::FenceRejection;
use crate::partition::proposal::Rejection;
use tidelog_types::{
    Authority, Control, CursorName, Fence, Index, Lineage, Offset, OffsetAndEpoch, Prefix, RecoveryEpoch,
    ReplicatedMs, ResourceId,
};

/// The number of bits below the recovery epoch in a writer token that the leader generates.
const TOKEN_COUNTER_BITS: u32 = 48;

/// The admission rules, as a view of a leader's log.
#[derive(Clone, Copy)]
pub(super) struct AdmissionRules<'a>(pub(super) &'a Log);

impl AdmissionRules<'_> {
    /// The offset of the next record, which a leader always knows.
    pub(super) fn end(self) -> Offset {
        self.0.end_at_least(self.0.last().index)
    }

    /// Checks an append against the seal, the fencing token, the expected offset and the quota.
    #[inline]
    pub(super) fn check_append(
        self,
        fence: Option<Fence>,
        expected_end: Option<OffsetAndEpoch>,
    ) -> Result<(), Rejection> {
        let state = self.0.newest_state();
        if let Some(end) = state.sealed() {
            return Err(Rejection::Sealed { end });
        }
        match (state.writer(), fence) {
            (Some(newest), _) if fence != Some(Fence::writer(newest)) => {
                return Err(Rejection::TokenTooOld { newest });
            }
            (Some(_), _) if state.awaits_new_writer() => return Err(Rejection::FenceRequired),
            (None, Some(fence)) => self.check_append_fence(fence)?,
            (None, None) if state.settings().require_fence => return Err(Rejection::FenceRequired),
            _ => {}
        }
        if let Some(expected) = expected_end {
            self.check_lineage(expected)?;
            if expected.offset != self.end() {
                return Err(Rejection::Mismatch { end: self.end() });
            }
        }
        if let Some(quota) = state.settings().quota_bytes
            && self.reaches_quota(quota.get())
        {
            return Err(Rejection::QuotaExceeded { quota: quota.get() });
        }
        Ok(())
    }

    /// Whether the log has reached `quota`. A retention limit that fits within the quota may leave slightly more data
    /// than its size, and only further appends make retention continue. That excess does not count, because it would
    /// block those appends.
    fn reaches_quota(self, quota: u64) -> bool {
        let log = self.0;
        let retention = self.0.newest_state().settings().retention_bytes;
        let is_within_retention =
            |bytes: u64| bytes <= quota && log.size().first_to_retain(bytes) <= log.first_retained().next();
        log.record_bytes_at_least() >= quota
            && !retention.is_some_and(|bytes| is_within_retention(bytes.get()))
    }

    /// Checks the fence of an append to a partition whose writer was never acquired.
    fn check_append_fence(self, fence: Fence) -> Result<(), Rejection> {
        match self.0.sessions().check_fence(fence) {
            _ if fence.resource == ResourceId::WRITER => Err(Rejection::FenceRequired),
            Ok(()) => Ok(()),
            Err(FenceRejection::Superseded(newest)) => Err(Rejection::TokenTooOld { newest }),
            // The tokens of named resources, which the consistent core issues, can be evicted as soon as they are
            // committed, so the table will have room again.
            Err(FenceRejection::Full) if fence.resource.is_named() => Err(Rejection::Busy),
            Err(FenceRejection::Full) => Err(Rejection::FencesFull),
        }
    }

    /// Checks the authority for a trim or a seal. These entries raise no fencing token, so the log must already have
    /// the caller's token. Otherwise the previous writer would stay unfenced, and the token of any other resource would
    /// be accepted.
    fn check_writer_authority(self, authority: Authority) -> Result<(), Rejection> {
        let state = self.0.newest_state();
        let is_fenced = state.writer().is_some() || state.settings().require_fence;
        match authority {
            Authority::Fence(fence) => {
                self.check_fence_is_current(fence)?;
                let is_in_log =
                    state.writer().is_some() || fence.token == self.0.newest_token(fence.resource);
                // An empty partition is exempt, because the writer of a log need not have appended to each partition.
                let guards_records = is_fenced && self.end() > Offset::ZERO;
                if guards_records && !is_in_log { Err(Rejection::FenceRequired) } else { Ok(()) }
            }
            Authority::None if is_fenced => Err(Rejection::FenceRequired),
            Authority::None | Authority::Force | Authority::Admin => Ok(()),
        }
    }

    /// Checks that no later token supersedes `fence`. Once the writer is acquired, only the writer's token is current.
    fn check_fence_is_current(self, fence: Fence) -> Result<(), Rejection> {
        let state = self.0.newest_state();
        match (state.writer(), self.0.newest_token(fence.resource)) {
            (Some(newest), _) if fence != Fence::writer(newest) => Err(Rejection::TokenTooOld { newest }),
            (None, _) if fence.resource == ResourceId::WRITER => Err(Rejection::FenceRequired),
            (None, newest) if fence.token < newest => Err(Rejection::TokenTooOld { newest }),
            _ if fence.token == 0 || state.awaits_new_writer() => Err(Rejection::FenceRequired),
            _ => Ok(()),
        }
    }

    /// Checks that no recovery has lost any of the records that the caller saw below `at`.
    fn check_lineage(self, at: OffsetAndEpoch) -> Result<(), Rejection> {
        match self.0.newest_state().lineage(at) {
            Lineage::Shared => Ok(()),
            Lineage::Diverged { end } => Err(Rejection::Diverged { end }),
            // If this leadership is confirmed, the log has no later recovery epoch.
            Lineage::LaterEpoch => Err(Rejection::Diverged { end: Offset::ZERO }),
        }
    }

    /// Checks that `at` is a position in this log's history, at or below its end, and returns its offset.
    pub(super) fn check_position(self, at: OffsetAndEpoch) -> Result<Offset, Rejection> {
        self.check_lineage(at)?;
        if at.offset > self.end() { Err(Rejection::BeyondEnd { end: self.end() }) } else { Ok(at.offset) }
    }

    /// Returns the fencing token for a writer acquisition: `requested`, or else a generated token. A generated token
    /// has the recovery epoch in its highest bits, so it is also higher than the generated tokens that were lost in a
    /// recovery.
    pub(super) fn writer_token(self, requested: Option<u64>) -> Result<u64, Rejection> {
        let state = self.0.newest_state();
        let newest = state.writer().unwrap_or(0);
        let generated =
            newest.saturating_add(1).max(state.recovery_epoch().0.min(u16::MAX.into()) << TOKEN_COUNTER_BITS);
        Some(requested.unwrap_or(generated))
            .filter(|token| *token > newest)
            .ok_or(Rejection::TokenTooOld { newest })
    }

    /// Returns the control entry for a trim, or `None` if the log already starts at or after `below`. `hint` is the
    /// caller's guess at an entry at or before the one that holds that offset.
    pub(super) fn check_trim(
        self,
        below: OffsetAndEpoch,
        hint: Index,
        authority: Authority,
        now: ReplicatedMs,
    ) -> Result<Option<Control>, Rejection> {
        let state = self.0.newest_state();
        self.check_writer_authority(authority)?;
        let offset = self.check_position(below)?;
        if offset <= state.start() {
            return Ok(None);
        }
        let blocking_cursors = state.cursors(now).filter(|cursor| {
            cursor.offset < offset && !(authority == Authority::Admin && cursor.name.is_for_backup())
        });
        if let Some(cursor) = blocking_cursors.min_by_key(|cursor| cursor.offset) {
            return Err(Rejection::HeldByCursor { name: cursor.name, offset: cursor.offset });
        }
        Ok(Some(self.log_start(self.first_needed(offset, hint), offset)))
    }

    /// Returns the first entry that may have a record at or after `offset`. See [`Self::check_trim`] for `hint`.
    pub(super) fn first_needed(self, offset: Offset, hint: Index) -> Index {
        let log = self.0;
        // A wrong hint would release records after the new start, so the hint is used only if nothing known here
        // contradicts it.
        let is_hint_plausible = hint <= log.last().index && log.end_at_least(hint.prev()) <= offset;
        let hint = if is_hint_plausible { hint } else { Index::ZERO };
        log.index_at_or_before(offset).max(hint).max(log.log_starts().highest())
    }

    /// Returns the control entry that makes the log start at `offset`, and releases the entries below `index`. If
    /// `offset` is within the carried set of a compacted log, the rest of the set is retained instead. The
    /// archived records from `offset` on stay archived.
    pub(super) fn log_start(self, index: Index, offset: Offset) -> Control {
        let state = self.0.newest_state();
        let Some(set) = state.carried().filter(|set| offset < set.end) else {
            let archived = state.archived().and_then(|archived| archived.remainder(state.start(), offset));
            return Control::LogStart {
                index,
                offset,
                prefix: archived.map_or(Prefix::None, Prefix::Archived),
            };
        };
        let set = self.0.carried().remainder(set, offset);
        let index = self.first_needed(set.end, Index::ZERO).min(set.first);
        Control::LogStart { index, offset, prefix: Prefix::Carried(set) }
    }

    /// Returns the control entry for a seal, or `None` if the log is already sealed.
    pub(super) fn check_seal(self, authority: Authority) -> Result<Option<Control>, Rejection> {
        self.check_writer_authority(authority)?;
        Ok(self.0.newest_state().sealed().is_none().then_some(Control::Seal))
    }

    /// Returns the control entry that clears the alarm, or `None` if there is no alarm. The request is rejected if the
    /// alarm covers a recovery epoch after `seen`.
    pub(super) fn check_clear_alarm(self, seen: RecoveryEpoch) -> Result<Option<Control>, Rejection> {
        match self.0.newest_state().possible_loss() {
            Some(loss) if loss.recovery_epoch > seen => Err(Rejection::Diverged { end: loss.first_offset }),
            loss => Ok(loss.map(|_| Control::ClearAlarm)),
        }
    }

    /// Returns the control entry that sets or deletes a cursor, or `None` if it would change nothing.
    pub(super) fn check_cursor(
        self,
        name: CursorName,
        at: Option<OffsetAndEpoch>,
        mut expiry_ms: u64,
        authority: Authority,
        now: ReplicatedMs,
    ) -> Result<Option<Control>, Rejection> {
        let existing_cursor = self.0.newest_state().cursor(name, now);
        let token = self.cursor_token(existing_cursor.map_or(0, |cursor| cursor.token), authority)?;
        // A backup's cursor is clamped to the log start, so that no sequence of trims can prevent it from being set.
        let start = self.0.newest_state().start();
        let at = at.map(|at| if name.is_for_backup() && at.offset < start { start.into() } else { at });
        self.check_cursor_position(name, at, now)?;
        let offset = at.map(|at| at.offset);
        match existing_cursor {
            // A cursor that has expired only by this leader's clock would be back under the next leader.
            None if offset.is_none()
                && self.0.newest_state().cursor(name, self.0.newest_timestamp()).is_none() =>
            {
                return Ok(None);
            }
            Some(cursor) if (Some(cursor.offset), cursor.token) == (offset, token) => {
                // A renewal lasts an eighth longer than requested, so that the next renewals need no entry.
                let allowed_remaining_ms = expiry_ms..=expiry_ms.saturating_add(expiry_ms / 8);
                if allowed_remaining_ms.contains(&cursor.expires.map_or(0, |time| time.0 - now.0)) {
                    return Ok(None);
                }
                expiry_ms = *allowed_remaining_ms.end();
            }
            _ => {}
        }
        Ok(Some(Control::Cursor { name: name.pack(), offset, expiry_ms, token }))
    }

    /// Checks the authority to change a cursor that is guarded by `current_token`, and returns the cursor's next token.
    fn cursor_token(self, current_token: u64, authority: Authority) -> Result<u64, Rejection> {
        // Only a resource that has appended is checked against the log's tokens. A consumer never appends under its
        // resource, so a writer acquisition does not make its fence stale.
        let has_written = |resource| resource == ResourceId::WRITER || self.0.newest_token(resource) > 0;
        match authority {
            Authority::Force | Authority::Admin => Ok(current_token),
            Authority::None if current_token > 0 => Err(Rejection::FenceRequired),
            Authority::None => Ok(0),
            Authority::Fence(fence) => {
                if has_written(fence.resource) {
                    self.check_fence_is_current(fence)?;
                }
                if fence.token < current_token {
                    Err(Rejection::TokenTooOld { newest: current_token })
                } else {
                    Ok(fence.token)
                }
            }
        }
    }

    /// Checks that a cursor can be set at `at`. `None` is a deletion, which always passes.
    pub(super) fn check_cursor_position(
        self,
        name: CursorName,
        at: Option<OffsetAndEpoch>,
        now: ReplicatedMs,
    ) -> Result<(), Rejection> {
        let (Some(at), state) = (at, self.0.newest_state()) else { return Ok(()) };
        if self.check_position(at)? < state.start() {
            return Err(Rejection::BelowStart { start: state.start() });
        }
        if state.has_room_for(name, now) { Ok(()) } else { Err(Rejection::CursorsFull) }
    }
}

#[cfg(test)]
pub(super) mod tests;
