//! Prunes the committed part of the session table, which bounds its encoded size.
//!
//! The table caches a *result* for each recent request (the index, offsets and checksum of its entry) in order to
//! answer retries. Pruning drops finished sessions, old results and old timestamps.
//!
//! Replicas prune at different times. That is safe, because no later entry depends on what was pruned: a dropped
//! session accepts no appends, and a session that has lost cached results still knows its next sequence number.
//!
//! A *retired* key cannot open another session for a while ([`super::keys`]).

use super::codec::{ACQUISITION_BYTES, RESULT_BYTES, SESSION_BYTES, TABLE_BYTES, TIMESTAMP_BYTES};
use super::fences::Fences;
use super::keys::SessionKeys;
use super::timestamps::HISTORY_ENTRIES;
use super::timestamps::HISTORY_ENTRIES_MIN;
use super::{RETRY_WINDOW, SESSIONS_MAX, Sessions};
use core::cmp::Reverse;
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Index, SessionId};

/// The number of writer acquisitions whose sessions are retained, so that a fenced writer can learn the outcomes of its
/// last appends.
pub(super) const ACQUISITIONS_RETAINED: usize = 16;
/// The number of cached results that each session may retain regardless of other sessions. Kafka producers have up to
/// five requests in flight.
const RESULTS_GUARANTEED: u64 = 5;
/// The maximum number of cached results of committed requests, across all sessions.
const RESULTS_MAX: usize = 6 * SESSIONS_MAX;
/// The budget of cached results is distributed in rounds. Each round raises every session's share to the round's limit,
/// starting with the most recently used session.
const ROUND_LIMITS: [u64; 6] = [RESULTS_GUARANTEED, 16, 64, 256, 1024, RETRY_WINDOW as u64];
/// For a session that declared no window of in-flight requests, the maximum number of cached results that are saved
/// once their entries have been removed from the log. Without this limit, the checkpoints of an empty log would be far
/// larger than the log.
const REMOVED_RESULTS_MAX: u64 = 256;

const _: () = assert!(
    (SESSIONS_MAX + ACQUISITIONS_RETAINED) * RESULTS_GUARANTEED as usize <= RESULTS_MAX,
    "the budget must cover the first round for every session"
);

impl Sessions {
    /// Prunes the log's own timestamp history, as opposed to those of its sessions.
    #[inline]
    pub(crate) fn prune_timestamps(&mut self, high_water: Index) {
        let never_had_session =
            self.sessions.is_empty() && self.pruned_to == Index::ZERO && self.unknown.is_empty();
        self.timestamps.prune_retaining(
            high_water,
            if never_had_session { HISTORY_ENTRIES_MIN } else { HISTORY_ENTRIES },
        );
    }

    /// Frees the memory that an idle log does not need.
    pub(crate) fn shrink(&mut self, high_water: Index) {
        self.prune_results(high_water, Index::ZERO);
        self.timestamps.shrink();
        self.keys.shrink_if(|keys| keys == SessionKeys::DEFAULT);
        self.fences.shrink_if(|fences| fences == Fences::DEFAULT);
    }

    /// The maximum encoded size of a [pruned](Self::pruned) table whose entries are all committed and known.
    pub(crate) const BYTES_MAX: usize = TABLE_BYTES
        + (1 + HISTORY_ENTRIES_MIN as usize) * TIMESTAMP_BYTES
        + SESSIONS_MAX * SESSION_BYTES
        + ACQUISITIONS_RETAINED * (SESSION_BYTES + ACQUISITION_BYTES)
        + RESULTS_MAX * RESULT_BYTES
        + SessionKeys::BYTES_MAX
        + Fences::BYTES_MAX;

    /// Returns the table in the form in which it is saved or sent, without its history up to `high_water`. The entries
    /// up to `removed_to` have been removed from the log.
    pub(crate) fn pruned(mut self, high_water: Index, removed_to: Index) -> Sessions {
        self.sweep(high_water);
        self.prune_results(high_water, removed_to);
        self.sessions.values_mut().for_each(|session| session.uses.prune_retaining(high_water, 0));
        self.timestamps.prune_retaining(high_water, HISTORY_ENTRIES_MIN);
        if let Some(fences) = self.fences.allocated_mut() {
            self.pruned_to = self.pruned_to.max(fences.prune_history(high_water));
            if self.unknown.is_empty() {
                fences.enforce_limit(high_water);
            }
        }
        self
    }

    /// Appends the encoding of the [pruned](Self::pruned) table. A table without sessions, fencing tokens and retired
    /// keys is encoded without cloning it, because each checkpoint contains the tables of all partitions.
    pub(crate) fn encode_pruned(&self, high_water: Index, removed_to: Index, out: &mut Vec<u8>) {
        let is_unused = self.sessions.is_empty() && self.fences.is_empty() && !self.keys.has_retired();
        if is_unused {
            // Only the log's timestamps can be pruned, which needs no copy of the table.
            self.encode_after(self.timestamps.prunable_count(high_water, HISTORY_ENTRIES_MIN), out);
        } else {
            self.clone().pruned(high_water, removed_to).encode(out);
        }
    }

    /// Drops the sessions that the entries up to `high_water` prove to be finished, and retires their keys.
    pub(super) fn sweep(&mut self, high_water: Index) {
        let now = self.time_at(high_water).unwrap_or_default();
        let committed_acquisitions = self
            .sessions
            .iter()
            .filter(|(id, session)| id.0 <= high_water.0 && session.acquisition.is_some());
        let mut acquisitions: Vec<SessionId> = committed_acquisitions.map(|(id, _)| *id).collect();
        acquisitions.sort_unstable();
        let last_dropped_acquisition = acquisitions.into_iter().nth_back(ACQUISITIONS_RETAINED);
        let count_before = self.sessions.len();
        self.sessions.retain(|id, session| {
            let is_finished = session.is_expired(now)
                || session.ended_by.is_some_and(|ending| ending.index <= high_water)
                || session.acquisition.is_some() && Some(*id) <= last_dropped_acquisition;
            // An unknown entry may have used the session.
            let is_retained = !is_finished || self.unknown.first_from(Index(id.0)).is_some();
            if !is_retained {
                self.keys.retire(session);
            }
            is_retained
        });
        if let Some(keys) = self.keys.allocated_mut() {
            keys.release(now);
        }
        if self.sessions.len() < count_before {
            self.pruned_to = self.pruned_to.max(high_water);
            self.rebuild_key_map();
        }
    }

    /// Prunes the cached results up to the entry `committed_index`: first the results that their clients have already
    /// received, and then the oldest results beyond [`RESULTS_MAX`].
    pub(super) fn prune_results(&mut self, committed_index: Index, removed_to: Index) {
        // For each session: the number of results that it could use, and the number that it has been granted so far.
        let mut shares = Vec::new();
        for session in self.sessions.values_mut() {
            session.uses.prune(committed_index);
            let next_sequence = session.next_sequence_as_of(committed_index);
            // A client retries only the requests in its window. A window of 0 means that the client declared none.
            let useful_results = match session.terms.window {
                0 => next_sequence
                    .saturating_sub(session.next_sequence_as_of(removed_to))
                    .max(REMOVED_RESULTS_MAX),
                window => window.into(),
            };
            let demand = useful_results.min(next_sequence - 1 - session.last_pruned);
            shares.push((session, demand, 0));
        }
        shares.sort_unstable_by_key(|(session, ..)| Reverse(session.last_request()));
        let mut remaining_budget = RESULTS_MAX as u64;
        for round_limit in ROUND_LIMITS {
            for (_, demand, granted) in &mut shares {
                // The first round ignores the budget, because the in-memory table may have more sessions than a pruned
                // table, and each of them is guaranteed its results.
                let increment = (round_limit.min(*demand) - *granted)
                    .min(if round_limit == RESULTS_GUARANTEED { round_limit } else { remaining_budget });
                (*granted, remaining_budget) =
                    (*granted + increment, remaining_budget.saturating_sub(increment));
            }
        }
        for (session, _, granted) in shares {
            self.pruned_to = self
                .pruned_to
                .max(session.prune_below(session.next_sequence_as_of(committed_index) - granted));
        }
    }
}

#[cfg(test)]
mod tests;
