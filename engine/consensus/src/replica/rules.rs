//! The rules that the partition's state sets for new requests: seal, fences, places, quota and cursors.
//!
//! Each rule looks at the end of the leader's log, committed or not. The leader thus orders a trim against a cursor,
//! and an append against a seal or a take-over: the later one loses. A trim or a cursor may name records that are not
//! committed yet, because its own entry is committed after them. [`super::admission`] has answered retries before.

use crate::proposal::Refused;
use crate::state::log::Log;
use crate::state::partition::Lineage;
use crate::state::sessions::FenceRefusal;
use tidelog_types::{At, Authority, Control, CursorName, Fence, Index, Offset, ReplicatedMs, ResourceId};

/// Bits of a chosen writer token below its era.
const TOKEN_BITS: u32 = 48;

/// The rules of a leader's log.
#[derive(Clone, Copy)]
pub(super) struct AdmissionRules<'a>(pub(super) &'a Log);

impl AdmissionRules<'_> {
    /// The offset of the next record. A leader knows it.
    pub(super) fn end(self) -> Offset {
        self.0.end_at_least(self.0.last().index)
    }

    /// Judges an append.
    #[inline(always)]
    pub(super) fn append(self, fence: Option<Fence>, expect: Option<At>) -> Result<(), Refused> {
        let state = self.0.newest_state();
        if let Some(end) = state.sealed() {
            return Err(Refused::Sealed { end });
        }
        match (state.writer(), fence) {
            (Some(newest), _) if fence != Some(Fence::writer(newest)) => {
                return Err(Refused::TokenTooOld { newest });
            }
            (Some(_), _) if state.awaits_take_over() => return Err(Refused::FenceRequired),
            (None, Some(fence)) => self.fence_of_append(fence)?,
            (None, None) if state.settings().require_fence => return Err(Refused::FenceRequired),
            _ => {}
        }
        if let Some(expected) = expect {
            self.lineage(expected)?;
            if expected.offset != self.end() {
                return Err(Refused::Mismatch { end: self.end() });
            }
        }
        if let Some(quota) = state.settings().quota_bytes
            && self.reaches_quota(quota.get())
        {
            return Err(Refused::QuotaExceeded { quota: quota.get() });
        }
        Ok(())
    }

    /// Whether the log has reached `quota`. A retention that fits the quota may leave a little more than its size, and
    /// only further appends make it go on. That remainder does not count.
    #[inline(never)]
    fn reaches_quota(self, quota: u64) -> bool {
        let (log, retention) = (self.0, self.0.newest_state().settings().retention_bytes);
        let is_retained =
            |bytes: u64| bytes <= quota && log.size().first_after_excess(bytes) <= log.first_kept().next();
        log.size().data_at_least(log.newest_state().start()) >= quota
            && !retention.is_some_and(|bytes| is_retained(bytes.get()))
    }

    /// Judges the fence of an append to a partition that nobody has taken over.
    fn fence_of_append(self, fence: Fence) -> Result<(), Refused> {
        match self.0.sessions().admits(fence) {
            _ if fence.resource == ResourceId::WRITER => Err(Refused::FenceRequired),
            Ok(()) => Ok(()),
            Err(FenceRefusal::Newer(newest)) => Err(Refused::TokenTooOld { newest }),
            // Tokens of the consistent core can be evicted as soon as they are committed.
            Err(FenceRefusal::Full) if fence.resource.is_named() => Err(Refused::Busy),
            Err(FenceRefusal::Full) => Err(Refused::FencesFull),
        }
    }

    /// Judges the authority of a trim or a seal. Its entry raises no token, so the log must have the token already.
    /// Otherwise the predecessor would stay current, and the token of any other resource would do.
    fn acts_as_writer(self, by: Authority) -> Result<(), Refused> {
        let state = self.0.newest_state();
        let is_fenced = state.writer().is_some() || state.settings().require_fence;
        match by {
            Authority::Fence(fence) => {
                self.is_current(fence)?;
                let is_in_log =
                    state.writer().is_some() || fence.token == self.0.newest_token(fence.resource);
                // The writer of a log need not have appended to each partition.
                let guards_records = is_fenced && self.end() > Offset::ZERO;
                if guards_records && !is_in_log { Err(Refused::FenceRequired) } else { Ok(()) }
            }
            Authority::None if is_fenced => Err(Refused::FenceRequired),
            Authority::None | Authority::Force | Authority::Admin => Ok(()),
        }
    }

    fn is_current(self, fence: Fence) -> Result<(), Refused> {
        let state = self.0.newest_state();
        match (state.writer(), self.0.newest_token(fence.resource)) {
            (Some(newest), _) if fence != Fence::writer(newest) => Err(Refused::TokenTooOld { newest }),
            (None, _) if fence.resource == ResourceId::WRITER => Err(Refused::FenceRequired),
            (None, newest) if fence.token < newest => Err(Refused::TokenTooOld { newest }),
            _ if fence.token == 0 || state.awaits_take_over() => Err(Refused::FenceRequired),
            _ => Ok(()),
        }
    }

    fn lineage(self, at: At) -> Result<(), Refused> {
        match self.0.newest_state().judge(at) {
            Lineage::Shared => Ok(()),
            Lineage::Diverged { end } => Err(Refused::Diverged { end }),
            // If this leader is confirmed, the log has no later era.
            Lineage::Later => Err(Refused::Diverged { end: Offset::ZERO }),
        }
    }

    /// Checks that `at` is a place of this log, at or below its end.
    fn place(self, at: At) -> Result<Offset, Refused> {
        self.lineage(at)?;
        if at.offset > self.end() { Err(Refused::BeyondEnd { end: self.end() }) } else { Ok(at.offset) }
    }

    /// Returns the token of a take-over. A chosen token has the era in its highest bits, so it is also higher than the
    /// chosen tokens that a recovery has lost.
    pub(super) fn writer_token(self, wanted: Option<u64>) -> Result<u64, Refused> {
        let state = self.0.newest_state();
        let newest = state.writer().unwrap_or(0);
        let chosen = newest.saturating_add(1).max(state.era().0.min(u16::MAX.into()) << TOKEN_BITS);
        Some(wanted.unwrap_or(chosen)).filter(|token| *token > newest).ok_or(Refused::TokenTooOld { newest })
    }

    /// Returns the content of a trim, or `None` if the log starts there or later.
    pub(super) fn trim(
        self,
        below: At,
        hint: Index,
        by: Authority,
        now: ReplicatedMs,
    ) -> Result<Option<Control>, Refused> {
        let (log, state) = (self.0, self.0.newest_state());
        self.acts_as_writer(by)?;
        let offset = self.place(below)?;
        if offset <= state.start() {
            return Ok(None);
        }
        let passed = state
            .cursors(now)
            .filter(|it| it.offset < offset && !(by == Authority::Admin && it.name.is_for_backup()));
        if let Some(cursor) = passed.min_by_key(|cursor| cursor.offset) {
            return Err(Refused::HeldByCursor { name: cursor.name, offset: cursor.offset });
        }
        // A wrong hint would release records above the start, so it counts only if nothing known here contradicts it.
        let is_possible = hint <= log.last().index && log.end_at_least(hint.prev()) <= offset;
        let hint = if is_possible { hint } else { Index::ZERO };
        let index = log.index_at_or_before(offset).max(hint).max(log.starts().furthest());
        Ok(Some(Control::LogStart { index, offset }))
    }

    /// Returns the content of a seal, or `None` if the log is sealed.
    pub(super) fn seal(self, by: Authority) -> Result<Option<Control>, Refused> {
        self.acts_as_writer(by)?;
        Ok(self.0.newest_state().sealed().is_none().then_some(Control::Seal))
    }

    /// Returns the content of an entry that sets or deletes a cursor, or `None` if it would change nothing.
    pub(super) fn cursor(
        self,
        name: CursorName,
        at: Option<At>,
        mut expiry_ms: u64,
        by: Authority,
        now: ReplicatedMs,
    ) -> Result<Option<Control>, Refused> {
        let present = self.0.newest_state().cursor(name, now);
        let token = self.cursor_token(present.map_or(0, |cursor| cursor.token), by)?;
        // A backup's cursor takes what is left, so that no sequence of trims can keep it out.
        let start = self.0.newest_state().start();
        let at = at.map(|at| if name.is_for_backup() && at.offset < start { start.into() } else { at });
        self.cursor_place(name, at, now)?;
        let offset = at.map(|at| at.offset);
        match present {
            None if offset.is_none() => return Ok(None),
            Some(cursor) if (Some(cursor.offset), cursor.token) == (offset, token) => {
                // A renewal lasts an eighth longer than asked, so the next ones need no entry.
                let allowed = expiry_ms..=expiry_ms.saturating_add(expiry_ms / 8);
                if allowed.contains(&cursor.expires.map_or(0, |time| time.0 - now.0)) {
                    return Ok(None);
                }
                expiry_ms = *allowed.end();
            }
            _ => {}
        }
        Ok(Some(Control::Cursor { name: name.pack(), offset, expiry_ms, token }))
    }

    /// Judges the authority to change a cursor that has the token `guard`, and returns its next token.
    fn cursor_token(self, guard: u64, by: Authority) -> Result<u64, Refused> {
        // The resource of a consumer has never appended, so a take-over does not outdate its fence.
        let has_written = |resource| resource == ResourceId::WRITER || self.0.newest_token(resource) > 0;
        match by {
            Authority::Force | Authority::Admin => Ok(guard),
            Authority::None if guard > 0 => Err(Refused::FenceRequired),
            Authority::None => Ok(0),
            Authority::Fence(fence) => {
                if has_written(fence.resource) {
                    self.is_current(fence)?;
                }
                if fence.token < guard {
                    Err(Refused::TokenTooOld { newest: guard })
                } else {
                    Ok(fence.token)
                }
            }
        }
    }

    /// Checks that a cursor can lie at `at`. A deletion has no place.
    pub(super) fn cursor_place(
        self,
        name: CursorName,
        at: Option<At>,
        now: ReplicatedMs,
    ) -> Result<(), Refused> {
        let (Some(at), state) = (at, self.0.newest_state()) else { return Ok(()) };
        if self.place(at)? < state.start() {
            return Err(Refused::BelowStart { start: state.start() });
        }
        if state.has_room_for(name, now) { Ok(()) } else { Err(Refused::CursorsFull) }
    }
}

#[cfg(test)]
mod tests;
