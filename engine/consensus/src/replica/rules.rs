//! The rules that the partition's state sets for new requests: seal, fences, places, quota and cursors.
//!
//! Each rule looks at the end of the leader's log, committed or not. The leader thus orders a trim against a cursor,
//! and an append against a seal or a take-over: the later one loses. A trim or a cursor may name records that are not
//! committed yet, because its own entry is committed after them. [`super::admission`] has answered retries before.

use crate::proposal::Refused;
use crate::state::log::Log;
use crate::state::partition::Lineage;
use crate::state::sessions::FenceRefusal;
use tidelog_types::limits::CURSORS_MAX;
use tidelog_types::{At, Control, CursorName, Fence, Index, Offset, ReplicatedMs, ResourceId};

/// Bits of a chosen writer token below its era.
const TOKEN_BITS: u32 = 48;

/// The rules of a leader's log.
#[derive(Clone, Copy)]
pub(super) struct Rules<'a>(pub(super) &'a Log);

impl Rules<'_> {
    /// The offset of the next record. A leader knows it.
    pub(super) fn end(self) -> Offset {
        self.0.end_at_least(self.0.last().index)
    }

    /// Judges an append.
    #[inline]
    pub(super) fn append(self, fence: Option<Fence>, expect: Option<At>) -> Result<(), Refused> {
        let state = self.0.newest_state();
        if let Some(end) = state.sealed() {
            return Err(Refused::Sealed { end });
        }
        match (state.writer(), fence) {
            (Some(newest), _) if fence != Some(Fence::writer(newest)) => {
                return Err(Refused::TokenTooOld { newest });
            }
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
        // Control entries alone never fill the quota, because no trim could remove them.
        if let Some(quota) = state.settings().quota_bytes
            && self.fills(quota.get())
            && state.start() < self.end()
        {
            return Err(Refused::QuotaExceeded { quota: quota.get() });
        }
        Ok(())
    }

    /// Whether the log has reached `quota`. A retention that fits the quota may leave a little more than its size, and
    /// only further appends make it go on. That remainder does not count.
    fn fills(self, quota: u64) -> bool {
        let (log, retention) = (self.0, self.0.newest_state().settings().retention_bytes);
        let first = log.starts().furthest().max(log.base().index.next());
        let is_retained = |bytes: u64| bytes <= quota && log.size().first_after_excess(bytes) <= first.next();
        log.bytes_from(first) >= quota && !retention.is_some_and(|bytes| is_retained(bytes.get()))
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

    /// Judges the fence of a trim or a seal as that of an append, if there is one. The entry raises no token.
    fn fence_if_given(self, fence: Option<Fence>) -> Result<(), Refused> {
        let Some(fence) = fence else { return Ok(()) };
        match (self.0.newest_state().writer(), self.0.newest_token(fence.resource)) {
            (Some(newest), _) if fence != Fence::writer(newest) => Err(Refused::TokenTooOld { newest }),
            (None, _) if fence.resource == ResourceId::WRITER => Err(Refused::FenceRequired),
            (None, newest) if fence.token < newest => Err(Refused::TokenTooOld { newest }),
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
        fence: Option<Fence>,
        now: ReplicatedMs,
    ) -> Result<Option<Control>, Refused> {
        let (log, state) = (self.0, self.0.newest_state());
        self.fence_if_given(fence)?;
        let offset = self.place(below)?;
        if offset <= state.start() {
            return Ok(None);
        }
        if let Some(cursor) = state.lowest_cursor(now).filter(|cursor| cursor.offset < offset) {
            return Err(Refused::HeldByCursor { name: cursor.name, offset: cursor.offset });
        }
        // A wrong hint would release records above the start, so it counts only if nothing known here contradicts it.
        let is_possible = hint <= log.last().index && log.end_at_least(hint.prev()) <= offset;
        let hint = if is_possible { hint } else { Index::ZERO };
        let index = log.index_at_or_before(offset).max(hint).max(log.starts().furthest());
        Ok(Some(Control::LogStart { index, offset }))
    }

    /// Returns the content of a seal, or `None` if the log is sealed.
    pub(super) fn seal(self, fence: Option<Fence>) -> Result<Option<Control>, Refused> {
        self.fence_if_given(fence)?;
        Ok(self.0.newest_state().sealed().is_none().then_some(Control::Seal))
    }

    /// Judges the setting of a cursor. A deletion is always admitted.
    pub(super) fn cursor(self, name: CursorName, at: Option<At>, now: ReplicatedMs) -> Result<(), Refused> {
        let (Some(at), state) = (at, self.0.newest_state()) else { return Ok(()) };
        if self.place(at)? < state.start() {
            return Err(Refused::BelowStart { start: state.start() });
        }
        let others = state.cursors(now).filter(|cursor| cursor.name != name).count();
        if others < CURSORS_MAX { Ok(()) } else { Err(Refused::CursorsFull) }
    }
}

#[cfg(test)]
mod tests;
