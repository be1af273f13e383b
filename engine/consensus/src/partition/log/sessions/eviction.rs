//! Makes room for a new session: chooses the session to evict, and the new session's idle timeout.
//!
//! Only the leader decides. The entry that opens the session carries both decisions, so every replica applies the same
//! ones. Sessions of writer acquisitions do not count against the limit, because only the newest of them can append,
//! and [`super::pruning`] bounds the others.

use super::keys::EVICTED_KEYS_MAX;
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
    pinned: usize,
}

impl SessionSlot {
    /// Finds a slot for a session that is opened at time `now`. `has_writer` says whether a client has acquired the
    /// log's writer.
    ///
    /// If `quota_key` is the new session's key, a per-client quota applies: the table counts as full once the key's
    /// client holds half of it, and only that client's sessions are then evicted.
    ///
    /// # Errors
    /// If the table is full, and no session can be evicted now.
    pub(crate) fn find(
        table: &Sessions,
        now: ReplicatedMs,
        high_water: Index,
        has_writer: bool,
        quota_key: Option<SessionKey>,
    ) -> Result<SessionSlot, Rejection> {
        if table.len() < SESSIONS_MAX / 2 {
            return Ok(SessionSlot::default());
        }
        let (mut named, mut unspecified, mut random, mut retired) =
            (0, 0usize, 0, table.keys.evicted_count(now));
        for session in table.sessions.values().filter(|it| it.acquisition.is_none() && !it.is_expired(now)) {
            match session.terms.key {
                _ if session.ended_by.is_some() => {
                    retired += usize::from(session.key_retired_until().is_some())
                }
                KeyKind::Named => named += 1,
                KeyKind::Unspecified => unspecified += 1,
                KeyKind::Random | KeyKind::Producer => random += 1,
            }
        }
        let retirable_keys = EVICTED_KEYS_MAX.saturating_sub(retired);
        let pinned = named + unspecified.saturating_sub(retirable_keys);
        let is_over_quota = |key: &SessionKey| table.count_for_owner(*key, now) >= SESSIONS_MAX / 2;
        let owner = quota_key.filter(is_over_quota).map(PrincipalId::of_session);
        if owner.is_none() && named + unspecified + random < SESSIONS_MAX {
            return Ok(SessionSlot { evicts: None, pinned });
        }
        // A writer whose first session has expired continues in an ordinary session. Nobody else can append, so the
        // newest request identifies that session.
        let writer_last_request =
            has_writer.then(|| table.sessions.values().filter_map(Session::last_request).max()).flatten();
        let is_evictable = |session: &Session| match session.terms.key {
            KeyKind::Named => false,
            KeyKind::Unspecified => retirable_keys > 0,
            KeyKind::Random => true,
            KeyKind::Producer => {
                session.uses.last().is_some_and(|last_used| last_used.0 + PRODUCER_RETENTION_MS <= now.0)
            }
        };
        let matches_owner = |it: &Session| owner.is_none() || it.key.map(PrincipalId::of_session) == owner;
        let open_sessions = || {
            table
                .sessions
                .iter()
                .filter(|(_, it)| it.acquisition.is_none() && it.is_open(now) && matches_owner(it))
        };
        let last_uses = open_sessions()
            .filter(|(_, it)| is_evictable(it))
            .map(|(id, it)| (it.last_request().unwrap_or(Index(id.0)), *id));
        match last_uses.filter(|(last_used, _)| Some(*last_used) != writer_last_request).min() {
            Some((last_used, id)) if last_used <= high_water => Ok(SessionSlot { evicts: Some(id), pinned }),
            // The session's client is still waiting for a response.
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
    /// sessions are pinned, and then shrinks in proportion to the remaining slots. A client that pins every slot it can
    /// therefore blocks others for a minute, not for the whole configured time.
    pub(crate) fn expiry_ms(self, configured: Duration) -> u64 {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let (free, half) = (SESSIONS_MAX.saturating_sub(self.pinned) as u128, SESSIONS_MAX as u128 / 2);
        let scaled_ms = u128::from(ms(configured)) * free.min(half) / half;
        u64::try_from(scaled_ms).unwrap_or(u64::MAX).max(ms(configured.min(REDUCED_EXPIRY_MIN)))
    }
}
