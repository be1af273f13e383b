//! Maps client-chosen session keys to sessions, and remembers the *retired* keys of sessions that have left the table.
//!
//! A retired key cannot open a session. Otherwise a retried writer acquisition would obtain a second fencing token, and
//! the client of an evicted session could restart at sequence number 1 without noticing. Only committed entries retire
//! a key, so a truncation never affects retired keys. (A *writer acquisition* gives a client exclusive write access to
//! the partition, and also opens a session.)

use super::session::Session;
use crate::codec::{DecodeError, NumberReader, put_u64};
use std::collections::BTreeMap;
use tidelog_types::memory::ConstDefault;
use tidelog_types::{ReplicatedMs, SessionId, SessionKey};

pub(super) const INVALID: DecodeError = DecodeError::Contradiction("sessions");

pub(super) fn put_key(out: &mut Vec<u8>, key: SessionKey) {
    out.extend_from_slice(&key.0.to_le_bytes());
}

pub(super) fn take_key(input: &mut NumberReader<'_>) -> Result<SessionKey, DecodeError> {
    Ok(SessionKey(u128::from(input.number()?) | u128::from(input.number()?) << 64))
}

/// The maximum number of retired keys of evicted sessions. The leader does not evict a session if retiring its key
/// would exceed this limit.
pub(super) const EVICTED_KEYS_MAX: usize = 4096;
/// The maximum number of retired keys of writer acquisitions. An acquisition is never rejected for lack of room, so the
/// oldest keys are released instead.
pub(super) const ACQUISITION_KEYS_MAX: usize = 8192;

/// Maps each retired key to the time at which its retirement ends.
type RetiredKeys = BTreeMap<SessionKey, ReplicatedMs>;

/// The active and retired keys of a session table.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct SessionKeys {
    /// The newest session of each key in the table.
    pub(super) newest: BTreeMap<SessionKey, SessionId>,
    evicted: RetiredKeys,
    acquisitions: RetiredKeys,
}

impl ConstDefault for SessionKeys {
    const DEFAULT: &SessionKeys = &SessionKeys {
        newest: BTreeMap::new(),
        evicted: RetiredKeys::new(),
        acquisitions: RetiredKeys::new(),
    };
}

impl SessionKeys {
    /// The maximum number of bytes that [`Self::encode`] appends after [`Self::release`].
    pub(super) const BYTES_MAX: usize = 8 * (2 + 3 * (EVICTED_KEYS_MAX + ACQUISITION_KEYS_MAX));

    pub(super) fn has_retired(&self) -> bool {
        !self.evicted.is_empty() || !self.acquisitions.is_empty()
    }

    pub(super) fn retired_until(&self, key: SessionKey) -> Option<ReplicatedMs> {
        self.evicted.get(&key).max(self.acquisitions.get(&key)).copied()
    }

    /// Counts the keys of evicted sessions that are still retired at time `now`.
    pub(super) fn evicted_count(&self, now: ReplicatedMs) -> usize {
        self.evicted.values().filter(|until| now < **until).count()
    }

    /// Retires the key of a session that leaves the table, unless [`Session::key_retired_until`] returns `None`.
    pub(super) fn retire(&mut self, session: &Session) {
        if let (Some(key), Some(until)) = (session.key, session.key_retired_until()) {
            let retired =
                if session.acquisition.is_some() { &mut self.acquisitions } else { &mut self.evicted };
            extend_retirement(retired, key, until);
        }
    }

    /// Adds the retired keys of another table of the same log.
    pub(super) fn merge(&mut self, other: &SessionKeys) {
        for (retired, other) in
            [(&mut self.evicted, &other.evicted), (&mut self.acquisitions, &other.acquisitions)]
        {
            other.iter().for_each(|(key, until)| extend_retirement(retired, *key, *until));
        }
    }

    /// Releases the keys whose retirement has ended, and the oldest keys beyond the limits.
    pub(super) fn release(&mut self, now: ReplicatedMs) {
        for (retired, limit) in
            [(&mut self.evicted, EVICTED_KEYS_MAX), (&mut self.acquisitions, ACQUISITION_KEYS_MAX)]
        {
            retired.retain(|_, until| now < *until);
            if let Some(excess_count @ 1..) = retired.len().checked_sub(limit) {
                let mut keys_by_retirement_end: Vec<_> =
                    retired.iter().map(|(key, until)| (*until, *key)).collect();
                for (_, key) in keys_by_retirement_end.select_nth_unstable(excess_count).0 {
                    retired.remove(key);
                }
            }
        }
    }

    /// Appends the retired keys to `out`. The active keys are derived from the sessions.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        for retired in [&self.evicted, &self.acquisitions] {
            put_u64(out, retired.len() as u64);
            for (key, until) in retired {
                put_key(out, *key);
                put_u64(out, until.0);
            }
        }
    }

    pub(super) fn decode(input: &mut NumberReader<'_>) -> Result<SessionKeys, DecodeError> {
        let mut keys = SessionKeys::default();
        for retired in [&mut keys.evicted, &mut keys.acquisitions] {
            const RETIRED_KEY_BYTES: usize = 24;
            for _ in 0..input.count(RETIRED_KEY_BYTES)? {
                let key = take_key(input)?;
                if retired.last_key_value().is_some_and(|(previous, _)| *previous >= key) {
                    return Err(INVALID);
                }
                retired.insert(key, ReplicatedMs(input.number()?));
            }
        }
        Ok(keys)
    }
}

/// Retires `key` until the time `until`, unless it is already retired for longer.
fn extend_retirement(retired: &mut RetiredKeys, key: SessionKey, until: ReplicatedMs) {
    let current_until = retired.entry(key).or_insert(until);
    *current_until = until.max(*current_until);
}
