//! Maps client-chosen session keys to sessions, and remembers the *retired* keys of writer acquisitions whose sessions
//! have left the table.
//!
//! A retired key cannot open a session, because a retried writer acquisition would otherwise obtain a second fencing
//! token. Only committed entries retire a key, so a truncation never affects retired keys.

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

/// The maximum number of retired keys. An acquisition is never rejected for lack of room, so the
/// oldest keys are released instead.
pub(super) const ACQUISITION_KEYS_MAX: usize = 8192;

/// The active and retired keys of a session table.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct SessionKeys {
    /// The newest session of each key in the table.
    pub(super) newest: BTreeMap<SessionKey, SessionId>,
    /// The time at which the retirement of each retired key ends.
    retired: BTreeMap<SessionKey, ReplicatedMs>,
}

impl ConstDefault for SessionKeys {
    const DEFAULT: &SessionKeys = &SessionKeys { newest: BTreeMap::new(), retired: BTreeMap::new() };
}

impl SessionKeys {
    /// The maximum number of bytes that [`Self::encode`] appends after [`Self::release`].
    pub(super) const BYTES_MAX: usize = 8 * (1 + 3 * ACQUISITION_KEYS_MAX);

    pub(super) fn has_retired(&self) -> bool {
        !self.retired.is_empty()
    }

    pub(super) fn retired_until(&self, key: SessionKey) -> Option<ReplicatedMs> {
        self.retired.get(&key).copied()
    }

    /// Retires the key of a session that leaves the table, unless [`Session::key_retired_until`] returns `None`.
    pub(super) fn retire(&mut self, session: &Session) {
        if let (Some(key), Some(until)) = (session.key, session.key_retired_until()) {
            self.extend_retirement(key, until);
        }
    }

    /// Adds the retired keys of another table of the same log.
    pub(super) fn merge(&mut self, other: &SessionKeys) {
        other.retired.iter().for_each(|(key, until)| self.extend_retirement(*key, *until));
    }

    /// Retires `key` until the time `until`, unless it is already retired for longer.
    fn extend_retirement(&mut self, key: SessionKey, until: ReplicatedMs) {
        let current_until = self.retired.entry(key).or_insert(until);
        *current_until = until.max(*current_until);
    }

    /// Releases the keys whose retirement has ended, and the oldest keys beyond the limit.
    pub(super) fn release(&mut self, now: ReplicatedMs) {
        self.retired.retain(|_, until| now < *until);
        if let Some(excess_count @ 1..) = self.retired.len().checked_sub(ACQUISITION_KEYS_MAX) {
            let mut keys_by_retirement_end: Vec<_> =
                self.retired.iter().map(|(key, until)| (*until, *key)).collect();
            for (_, key) in keys_by_retirement_end.select_nth_unstable(excess_count).0 {
                self.retired.remove(key);
            }
        }
    }

    /// Appends the retired keys to `out`. The active keys are derived from the sessions.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_u64(out, self.retired.len() as u64);
        for (key, until) in &self.retired {
            put_key(out, *key);
            put_u64(out, until.0);
        }
    }

    pub(super) fn decode(input: &mut NumberReader<'_>) -> Result<SessionKeys, DecodeError> {
        const RETIRED_KEY_BYTES: usize = 24;
        let mut keys = SessionKeys::default();
        for _ in 0..input.count(RETIRED_KEY_BYTES)? {
            let key = take_key(input)?;
            if keys.retired.last_key_value().is_some_and(|(previous, _)| *previous >= key) {
                return Err(INVALID);
            }
            keys.retired.insert(key, ReplicatedMs(input.number()?));
        }
        Ok(keys)
    }
}
