//! The keys of a table's sessions, and the retired keys of sessions that have left the table.
//!
//! A retired key opens no session. Otherwise a repeated take-over would win a second token, and the client of an evicted
//! session could begin at sequence 1 again without noticing. Only committed entries retire a key, so no truncation
//! concerns it.

use super::codec::{WRONG, put_key, take_key};
use super::session::Session;
use crate::codec::{DecodeError, NumberReader, put};
use std::collections::BTreeMap;
use tidelog_types::memory::ConstDefault;
use tidelog_types::{ReplicatedMs, SessionId, SessionKey};

/// The most retired keys of evicted sessions. The leader evicts no session whose key would exceed this.
pub(super) const EVICTED_KEYS_MAX: usize = 4096;
/// The most retired keys of take-overs. A take-over is never refused for room, so the oldest ones give way.
pub(super) const TAKE_OVER_KEYS_MAX: usize = 8192;

/// Keys, each with the time until which it is retired.
type RetiredKeys = BTreeMap<SessionKey, ReplicatedMs>;

/// The keys that a table knows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct SessionKeys {
    /// The newest session of each key in the table.
    pub(super) newest: BTreeMap<SessionKey, SessionId>,
    evicted: RetiredKeys,
    take_overs: RetiredKeys,
}

impl ConstDefault for SessionKeys {
    const UNUSED: &SessionKeys =
        &SessionKeys { newest: BTreeMap::new(), evicted: RetiredKeys::new(), take_overs: RetiredKeys::new() };
}

impl SessionKeys {
    /// The most bytes that [`Self::encode`] appends after [`Self::release`].
    pub(super) const BYTES_MAX: usize = 8 * (2 + 3 * (EVICTED_KEYS_MAX + TAKE_OVER_KEYS_MAX));

    pub(super) fn has_retired(&self) -> bool {
        !self.evicted.is_empty() || !self.take_overs.is_empty()
    }

    pub(super) fn retired_until(&self, key: SessionKey) -> Option<ReplicatedMs> {
        self.evicted.get(&key).max(self.take_overs.get(&key)).copied()
    }

    /// The number of keys of evicted sessions that are retired at time `at`.
    pub(super) fn evicted(&self, at: ReplicatedMs) -> usize {
        self.evicted.values().filter(|until| at < **until).count()
    }

    /// Retires the key of a session that leaves the table, if it needs that.
    pub(super) fn retire(&mut self, session: &Session) {
        if let (Some(key), Some(until)) = (session.key, session.key_retired_until()) {
            let retired = if session.take_over.is_some() { &mut self.take_overs } else { &mut self.evicted };
            prolong(retired, key, until);
        }
    }

    /// Adds the retired keys of another table of the same log.
    pub(super) fn merge(&mut self, other: &SessionKeys) {
        for (own, other) in [(&mut self.evicted, &other.evicted), (&mut self.take_overs, &other.take_overs)] {
            other.iter().for_each(|(key, until)| prolong(own, *key, *until));
        }
    }

    /// Releases the keys whose time is over, and the oldest ones beyond the limits.
    pub(super) fn release(&mut self, now: ReplicatedMs) {
        for (retired, most) in
            [(&mut self.evicted, EVICTED_KEYS_MAX), (&mut self.take_overs, TAKE_OVER_KEYS_MAX)]
        {
            retired.retain(|_, until| now < *until);
            if let Some(excess @ 1..) = retired.len().checked_sub(most) {
                let mut by_time: Vec<_> = retired.iter().map(|(key, until)| (*until, *key)).collect();
                for (_, key) in by_time.select_nth_unstable(excess).0 {
                    retired.remove(key);
                }
            }
        }
    }

    /// Appends the retired keys. The others follow from the sessions.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        for retired in [&self.evicted, &self.take_overs] {
            put(out, retired.len() as u64);
            for (key, until) in retired {
                put_key(out, *key);
                put(out, until.0);
            }
        }
    }

    pub(super) fn decode(input: &mut NumberReader<'_>) -> Result<SessionKeys, DecodeError> {
        let mut keys = SessionKeys::default();
        for retired in [&mut keys.evicted, &mut keys.take_overs] {
            for _ in 0..input.count(24)? {
                let key = take_key(input)?;
                if retired.last_key_value().is_some_and(|(before, _)| *before >= key) {
                    return Err(WRONG);
                }
                retired.insert(key, ReplicatedMs(input.number()?));
            }
        }
        Ok(keys)
    }
}

fn prolong(retired: &mut RetiredKeys, key: SessionKey, until: ReplicatedMs) {
    let known = retired.entry(key).or_insert(until);
    *known = until.max(*known);
}
