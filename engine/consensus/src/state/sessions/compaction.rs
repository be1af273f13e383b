//! Compaction: the parts of the committed table that are forgotten, and the bound that follows.
//!
//! Replicas compact at different times. That is safe, because no later entry depends on a forgotten part: a dropped
//! session takes no append, and a session that has lost answers still knows its next sequence.

use super::codec::{ANSWER_BYTES, SESSION_BYTES, TABLE_BYTES, TAKE_OVER_BYTES, TIME_BYTES};
use super::fences::Fences;
use super::keys::SessionKeys;
use super::times::TOLD_APART_UNUSED;
use super::{RETRIES_KEPT, SESSIONS_MAX, Sessions};
use core::cmp::Reverse;
use tidelog_types::{Index, SessionId};

/// The number of take-overs whose sessions stay, so that a fenced writer learns the outcomes of its last appends.
pub(super) const TAKE_OVERS_KEPT: usize = 16;
/// The answers that each session may keep whatever the others do. Kafka's producers have five requests in flight.
const ANSWERS_SURE: u64 = 5;
/// The most committed answers of all sessions together.
const ANSWERS_MAX: usize = 6 * SESSIONS_MAX;
/// The answers are shared out in rounds. Each round raises the sessions to its number, the most recently used first.
const ROUNDS: [u64; 6] = [ANSWERS_SURE, 16, 64, 256, 1024, RETRIES_KEPT as u64];
/// The most answers that a session without a window saves if their entries are removed. Without this limit, the
/// checkpoints of an empty log would be far larger than the log.
const REMOVED_ANSWERS_MAX: u64 = 256;

const _: () = assert!(
    (SESSIONS_MAX + TAKE_OVERS_KEPT) * ANSWERS_SURE as usize <= ANSWERS_MAX,
    "the first round serves every session"
);

impl Sessions {
    /// The most bytes of a [compacted](Self::compacted) table whose entries are all committed and known.
    pub(crate) const BYTES_MAX: usize = TABLE_BYTES
        + (1 + TOLD_APART_UNUSED as usize) * TIME_BYTES
        + SESSIONS_MAX * SESSION_BYTES
        + TAKE_OVERS_KEPT * (SESSION_BYTES + TAKE_OVER_BYTES)
        + ANSWERS_MAX * ANSWER_BYTES
        + SessionKeys::BYTES_MAX
        + Fences::BYTES_MAX;

    /// Returns the table as it is saved or sent: without its history up to `high_water`. The log no longer has the
    /// entries up to `removed`.
    pub(crate) fn compacted(mut self, high_water: Index, removed: Index) -> Sessions {
        self.sweep(high_water);
        self.forget_answers(high_water, removed);
        self.sessions.values_mut().for_each(|session| session.used.thin_out(high_water, 0));
        self.time.thin_out(high_water, TOLD_APART_UNUSED);
        if let Some(fences) = self.fences.used() {
            self.forgotten = self.forgotten.max(fences.settle(high_water));
            if self.unknown.is_empty() {
                fences.limit(high_water);
            }
        }
        self
    }

    /// Appends the encoding of the [compacted](Self::compacted) table. An unused table is not copied for that, because
    /// each checkpoint has the tables of all partitions.
    pub(crate) fn encode_compacted(&self, high_water: Index, removed: Index, out: &mut Vec<u8>) {
        let committed_times = self.time.iter().take_while(|(at, _)| *at <= high_water).count();
        let is_unused = self.sessions.is_empty() && self.fences.is_empty() && !self.keys.has_retired();
        if is_unused && committed_times <= 4 * TOLD_APART_UNUSED as usize {
            self.encode(out);
        } else {
            self.clone().compacted(high_water, removed).encode(out);
        }
    }

    /// Drops the sessions that are over by the entries up to `high_water`, and retires their keys.
    pub(super) fn sweep(&mut self, high_water: Index) {
        let now = self.time_at(high_water).unwrap_or_default();
        let committed =
            self.sessions.iter().filter(|(id, it)| id.0 <= high_water.0 && it.take_over.is_some());
        let mut take_overs: Vec<SessionId> = committed.map(|(id, _)| *id).collect();
        take_overs.sort_unstable();
        let superseded = take_overs.into_iter().nth_back(TAKE_OVERS_KEPT);
        let before = self.sessions.len();
        self.sessions.retain(|id, session| {
            let is_over = session.is_expired(now)
                || session.ending.is_some_and(|ending| ending.index <= high_water)
                || session.take_over.is_some() && Some(*id) <= superseded;
            // An unknown entry may have used it.
            let stays = !is_over || self.unknown.first_from(Index(id.0)).is_some();
            if !stays {
                self.keys.retire(session);
            }
            stays
        });
        if let Some(keys) = self.keys.used() {
            keys.release(now);
        }
        if self.sessions.len() < before {
            self.forgotten = self.forgotten.max(high_water);
            self.find_keys();
        }
    }

    /// Forgets answers up to the committed entry `settled`: first those that their clients have, and then the oldest
    /// ones beyond [`ANSWERS_MAX`].
    #[cold]
    pub(super) fn forget_answers(&mut self, settled: Index, removed: Index) {
        let mut shares = Vec::new();
        for session in self.sessions.values_mut() {
            session.used.settle(settled);
            let next = session.next_as_of(settled);
            let useful = match session.terms.window {
                0 => next.saturating_sub(session.next_as_of(removed)).max(REMOVED_ANSWERS_MAX),
                window => window.into(),
            };
            let wanted = useful.min(next - 1 - session.forgotten);
            shares.push((session, wanted, 0));
        }
        shares.sort_unstable_by_key(|(session, ..)| Reverse(session.last_request()));
        let mut left = ANSWERS_MAX as u64;
        for round in ROUNDS {
            for (_, wanted, granted) in &mut shares {
                // A running table may have more sessions than a compacted one. The first round serves them too.
                let more =
                    (round.min(*wanted) - *granted).min(if round == ANSWERS_SURE { round } else { left });
                (*granted, left) = (*granted + more, left.saturating_sub(more));
            }
        }
        for (session, _, granted) in shares {
            self.forgotten = self.forgotten.max(session.forget_below(session.next_as_of(settled) - granted));
        }
    }
}

#[cfg(test)]
mod tests;
