//! Makes room for a new session: chooses the session to evict, and the new session's idle timeout.
//!
//! Only the leader decides. The entry that opens the session carries both decisions, so every replica applies the same
//! decisions. A writer acquisition also opens a session. Those sessions do not count against the limit, because only
//! the newest of them can append, and [`super::pruning`] bounds the others.

use super::session::Session;
use super::{PRODUCER_RETENTION_MS, SESSIONS_MAX, Sessions};
use crate::partition::proposal::Rejection;
use core::time::Duration;
use tidelog_types::{Index, KeyKind, PrincipalId, ReplicatedMs, SessionId, SessionKey};

/// The lower bound to which the idle timeout of new sessions shrinks as the table fills up.
const REDUCED_EXPIRY_MIN: Duration = Duration::from_secs(60);

/// A slot in the table for a new session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct SessionSlot {
    /// The session that must be evicted to free the slot.
    pub(crate) evicts: Option<SessionId>,
    /// The number of open sessions that can never be evicted.
    pinned_count: usize,
}

impl SessionSlot {
    /// Finds a slot for a session that is opened at time `now`, in a table with `sessions_max` slots. `has_writer`
    /// says whether a client has acquired the log's writer.
    ///
    /// If `quota_key` is the new session's key, a per-client quota applies: the table counts as full once the key's
    /// client holds half of it, and only that client's sessions are then evicted.
    ///
    /// # Errors
    /// If the table is full, and no session can be evicted now.
    pub(crate) fn find(
        table: &Sessions,
        sessions_max: usize,
        now: ReplicatedMs,
        high_water: Index,
        has_writer: bool,
        quota_key: Option<SessionKey>,
    ) -> Result<SessionSlot, Rejection> {
        // A table that is less than half full needs no eviction and no shorter timeout, so skip the scan.
        if table.len() < sessions_max / 2 {
            return Ok(SessionSlot::default());
        }
        let mut pinned_count = 0;
        let mut open_count = 0;
        for session in
            table.sessions.values().filter(|session| session.acquisition.is_none() && session.is_open(now))
        {
            pinned_count += usize::from(session.terms.key == KeyKind::Named);
            open_count += 1;
        }
        let is_over_quota = |key: &SessionKey| table.count_for_owner(*key, now) >= sessions_max / 2;
        let over_quota_owner = quota_key.filter(is_over_quota).map(PrincipalId::of_session);
        if over_quota_owner.is_none() && open_count < sessions_max {
            return Ok(SessionSlot { evicts: None, pinned_count });
        }
        // A writer whose first session has expired continues in an ordinary session. Nobody else can append, so the
        // newest request identifies that session, which must not be evicted.
        let writer_last_request =
            has_writer.then(|| table.sessions.values().filter_map(Session::last_request).max()).flatten();
        let is_evictable = |session: &Session| match session.terms.key {
            KeyKind::Named => false,
            KeyKind::Random => true,
            KeyKind::Producer => {
                session.uses.last().is_some_and(|last_used| last_used.0 + PRODUCER_RETENTION_MS <= now.0)
            }
        };
        let matches_owner = |session: &Session| {
            over_quota_owner.is_none() || session.key.map(PrincipalId::of_session) == over_quota_owner
        };
        let open_sessions = || {
            table.sessions.iter().filter(|(_, session)| {
                session.acquisition.is_none() && session.is_open(now) && matches_owner(session)
            })
        };
        let last_uses = open_sessions()
            .filter(|(_, session)| is_evictable(session))
            .map(|(id, session)| (session.last_request().unwrap_or(Index(id.0)), *id));
        match last_uses.filter(|(last_used, _)| Some(*last_used) != writer_last_request).min() {
            Some((last_used, id)) if last_used <= high_water => {
                Ok(SessionSlot { evicts: Some(id), pinned_count })
            }
            // Even the longest-idle session has an uncommitted entry, so its client is still waiting for a response.
            Some(_) => Err(Rejection::Busy),
            None => {
                let first_expiry = open_sessions().filter_map(|(_, session)| session.expires_at()).min();
                Err(Rejection::SessionsFull {
                    until_ms: first_expiry.map_or(u64::MAX, |first_expiry| first_expiry.0) - now.0,
                })
            }
        }
    }

    /// Returns the session's idle timeout in milliseconds. The timeout is `configured` until half of [`SESSIONS_MAX`]
    /// sessions are pinned (not evictable), and then shrinks in proportion to the remaining slots. A client that pins
    /// every slot it can therefore blocks others for a minute, not for the whole configured time.
    pub(crate) fn expiry_ms(self, configured: Duration) -> u64 {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let free_slots = SESSIONS_MAX.saturating_sub(self.pinned_count) as u128;
        let half_of_slots = SESSIONS_MAX as u128 / 2;
        let scaled_ms = u128::from(ms(configured)) * free_slots.min(half_of_slots) / half_of_slots;
        u64::try_from(scaled_ms).unwrap_or(u64::MAX).max(ms(configured.min(REDUCED_EXPIRY_MIN)))
    }
}
