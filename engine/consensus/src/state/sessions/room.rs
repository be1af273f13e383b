//! Room for a new session: the session that it evicts, and its idle time-out.
//!
//! Only the leader decides. The opening entry carries both results, so every replica has the same. The sessions of
//! take-overs take no room: only the newest one appends, and [`super::compaction`] bounds the others.

use super::keys::EVICTED_KEYS_MAX;
use super::session::Session;
use super::{PRODUCER_LIFE_MS, SESSIONS_MAX, Sessions};
use crate::proposal::Refused;
use core::time::Duration;
use tidelog_types::{Index, KeyKind, PrincipalId, ReplicatedMs, SessionId, SessionKey};

/// The shortest idle time-out that a session gets because the table is filling up.
const SCARCE_LIFE: Duration = Duration::from_secs(60);

/// The place of a new session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct SessionSlot {
    /// The session that has to end.
    pub(crate) evicts: Option<SessionId>,
    /// The number of open sessions that can never be evicted.
    pinned: usize,
}

impl SessionSlot {
    /// Finds the place of a session that is opened at time `at`. `has_writer` says whether the log was taken over.
    /// With the session's key in `shares`, the table counts as full if the key's client has half of it. Only its own sessions
    /// are evicted then.
    ///
    /// # Errors
    /// If the table is full, and no session can be evicted now.
    pub(crate) fn find(
        table: &Sessions,
        at: ReplicatedMs,
        high_water: Index,
        has_writer: bool,
        shares: Option<SessionKey>,
    ) -> Result<SessionSlot, Refused> {
        if table.len() < SESSIONS_MAX / 2 {
            return Ok(SessionSlot::default());
        }
        let (mut named, mut unstated, mut random, mut retired) = (0, 0usize, 0, table.keys.evicted(at));
        for session in table.sessions.values().filter(|it| it.take_over.is_none() && !it.is_expired(at)) {
            match session.terms.key {
                _ if session.ending.is_some() => {
                    retired += usize::from(session.key_retired_until().is_some())
                }
                KeyKind::Named => named += 1,
                KeyKind::Unstated => unstated += 1,
                KeyKind::Random | KeyKind::Producer => random += 1,
            }
        }
        let spare_keys = EVICTED_KEYS_MAX.saturating_sub(retired);
        let pinned = named + unstated.saturating_sub(spare_keys);
        let has_half = |key: &SessionKey| table.of_same_owner(*key, at) >= SESSIONS_MAX / 2;
        let owner = shares.filter(has_half).map(PrincipalId::of_session);
        if owner.is_none() && named + unstated + random < SESSIONS_MAX {
            return Ok(SessionSlot { evicts: None, pinned });
        }
        // A writer whose first session has expired goes on in an ordinary one. Nobody else can append.
        let of_writer =
            has_writer.then(|| table.sessions.values().filter_map(Session::last_request).max()).flatten();
        let may_go = |session: &Session| match session.terms.key {
            KeyKind::Named => false,
            KeyKind::Unstated => spare_keys > 0,
            KeyKind::Random => true,
            KeyKind::Producer => session.used.last().is_some_and(|used| used.0 + PRODUCER_LIFE_MS <= at.0),
        };
        let is_own = |it: &Session| owner.is_none() || it.key.map(PrincipalId::of_session) == owner;
        let open =
            || table.sessions.iter().filter(|(_, it)| it.take_over.is_none() && it.is_open(at) && is_own(it));
        let last_uses = open()
            .filter(|(_, it)| may_go(it))
            .map(|(id, it)| (it.last_request().unwrap_or(Index(id.0)), *id));
        match last_uses.filter(|(used, _)| Some(*used) != of_writer).min() {
            Some((used, id)) if used <= high_water => Ok(SessionSlot { evicts: Some(id), pinned }),
            // Its client still waits for an answer.
            Some(_) => Err(Refused::Busy),
            None => {
                let first = open().filter_map(|(_, session)| session.expires_at()).min();
                Err(Refused::SessionsFull { until_ms: first.map_or(u64::MAX, |first| first.0) - at.0 })
            }
        }
    }

    /// Returns the session's idle time-out in milliseconds. It is `configured` until half of [`SESSIONS_MAX`] are
    /// pinned, and then shrinks with the other places. A client that pins all it can thus blocks others for a minute,
    /// not for the whole configured time.
    pub(crate) fn expiry_ms(self, configured: Duration) -> u64 {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let (free, half) = (SESSIONS_MAX.saturating_sub(self.pinned) as u128, SESSIONS_MAX as u128 / 2);
        let share = u128::from(ms(configured)) * free.min(half) / half;
        u64::try_from(share).unwrap_or(u64::MAX).max(ms(configured.min(SCARCE_LIFE)))
    }
}
