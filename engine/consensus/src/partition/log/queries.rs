//! The queries about a partition's log that concern its records, sessions and fences, rather than Raft.
//!
//! Sizes and ages are estimated from samples, because the log keeps no metadata for each entry in memory.

use super::Log;
use super::carried::CarriedDirectory;
use super::log_size::LogSize;
use super::sessions::Sessions;
use super::state::PartitionState;
use core::time::Duration;
use tidelog_types::{
    CarriedSet, Fence, Index, Offset, RecordMs, ReplicatedMs, ResourceId, SessionKey, SessionRef,
};

impl Log {
    /// The partition's state after the last entry, which may still be truncated.
    #[inline]
    pub fn newest_state(&self) -> &PartitionState {
        self.derived().history.newest()
    }

    pub(crate) fn committed_state(&self) -> &PartitionState {
        self.derived().history.committed()
    }

    /// Returns the offset of the next record. It is not known after an unknown entry, or directly after a snapshot
    /// point.
    #[inline]
    pub fn next_offset(&self) -> Option<Offset> {
        self.derived().end_offsets.end_of(self.last().index)
    }

    /// Returns the offset after the entry `index`, if it is remembered. From the high-water mark on, the offset is
    /// always remembered, unless the entry is unknown or is a snapshot point.
    pub fn end_after(&self, index: Index) -> Option<Offset> {
        self.derived().end_after(index)
    }

    /// Like `end_after`, but returns a lower bound if the offset is not remembered.
    #[inline]
    pub fn end_at_least(&self, index: Index) -> Offset {
        self.derived().end_offsets.end_of(index).unwrap_or_else(|| {
            // Offsets never decrease, so the first offset of the next entry, or of any earlier one, is a lower bound.
            let (_, first_offset) = self.derived().boundary_up_to(Index(index.0.saturating_add(1)));
            first_offset
        })
    }

    /// Returns an entry at or before the one that holds `offset`, such that no earlier entry has a record at or after
    /// `offset`. For the end of the log, it is the index after the last entry.
    pub fn index_at_or_before(&self, offset: Offset) -> Index {
        self.derived()
            .end_offsets
            .last_below(offset)
            .next()
            .max(self.derived().size.sampled_below(offset).unwrap_or_default())
    }

    /// The size in bytes of the log from the record at `offset` to its end. The result may be slightly too high.
    pub fn bytes_from_offset(&self, offset: Offset) -> u64 {
        self.bytes_from(
            self.index_at_or_before(offset)
                .max(self.log_starts().committed())
                .max(self.snapshot_point().index.next()),
        )
    }

    /// Estimates the stored bytes of the records from `offset` on. Entries without records do not count, and
    /// neither do archived records.
    pub fn record_bytes_from(&self, offset: Offset) -> u64 {
        let size = &self.derived().size;
        let end = self.end_at_least(self.last().index);
        match self.newest_state().carried() {
            Some(set) if offset < set.end => size
                .estimate_data_bytes(set.end, end)
                .saturating_add(self.carried().remainder(set, offset).bytes.get()),
            _ => size.estimate_data_bytes(
                self.newest_state().archived().map_or(offset, |archived| archived.end.max(offset)),
                end,
            ),
        }
    }

    /// A lower bound on the stored bytes of all local records, for quotas and retention.
    #[inline]
    pub fn record_bytes_at_least(&self) -> u64 {
        let state = self.newest_state();
        let (first, set_bytes) =
            state.carried().map_or((state.local_start(), 0), |set| (set.end, set.bytes.get()));
        self.size().data_bytes_at_least(first).saturating_add(set_bytes)
    }

    /// Returns the entry of `set` that covers `offset`, or `None` if this replica has not read that entry intact.
    pub fn carried_entry(&self, set: CarriedSet, offset: Offset) -> Option<Index> {
        self.carried().find(set, offset)
    }

    /// Returns an offset below which all records of `set` were appended before `time`.
    pub fn carried_before(&self, set: CarriedSet, time: ReplicatedMs) -> Offset {
        self.carried().end_before(set, time)
    }

    /// Returns an offset such that all records of `set` from `from` up to that offset have timestamps below `min`.
    pub fn skip_older_carried(&self, set: CarriedSet, from: Offset, min: RecordMs) -> Offset {
        self.carried().skip_older(set, from, min)
    }

    /// Whether a compaction cycle may have ended without taking effect here. That is possible if the log has carried
    /// entries, and also an uncommitted log start or an entry that was corrupt before this replica read it.
    pub fn may_await_compaction(&self) -> bool {
        self.carried().last().is_some() && (self.log_starts().is_pending() || self.sessions().has_unknown())
    }

    /// Whether an entry that is not known to be committed leaves records in the bucket.
    pub fn may_archive(&self) -> bool {
        self.derived().history.may_archive()
    }

    /// Whether the entries below `first` are known to have been released by a trim, although that trim may not be known
    /// to be committed. Otherwise their records may be in the bucket.
    pub fn is_released_by_trim(&self, first: Index) -> bool {
        self.log_starts().highest() >= first && !self.may_archive() && self.unknown_trim_from(first).is_none()
    }

    /// Whether a request is the next one of its session, and so is not in the log yet.
    pub fn is_next_in_session(&self, request: SessionRef) -> bool {
        self.derived().sessions.is_next(request)
    }

    /// The client that opened a session, if the log has that session.
    pub fn session_owner(&self, session: tidelog_types::SessionId) -> Option<tidelog_types::PrincipalId> {
        self.derived().sessions.owner(session)
    }

    /// Whether opening a session under `key` at `now` would give the key's owner more than `limit` sessions.
    pub fn exceeds_sessions(&self, key: SessionKey, now: ReplicatedMs, limit: u64) -> bool {
        self.sessions().find_by_key(key, now).is_none()
            && self.sessions().count_for_owner(key, now) as u64 >= limit
    }

    /// Returns the highest fencing token of a resource in the log, or 0 if there is none.
    pub fn newest_token(&self, resource: ResourceId) -> u64 {
        self.derived().sessions.newest_token(resource)
    }

    /// The sessions of Kafka producers that are open at time `now`: each one's key, the producer's sequence number of
    /// its last record, and the time of its last use.
    pub fn producers(
        &self,
        now: ReplicatedMs,
    ) -> impl Iterator<Item = (SessionKey, Option<u32>, ReplicatedMs)> {
        self.derived().sessions.producers(now)
    }

    /// The highest fencing token of each resource that the application numbers itself.
    pub fn application_tokens(&self) -> impl Iterator<Item = Fence> {
        self.derived().sessions.application_tokens()
    }

    /// Returns the highest fencing token that this replica has evicted to bound its memory, or 0 if there is none. Only
    /// tokens granted by the consistent core are evicted. If a resource has no [newest token](Self::newest_token) here,
    /// a token up to this value may be proposed only after the core has confirmed that it is the resource's newest.
    pub fn token_floor(&self) -> u64 {
        self.derived().sessions.token_floor()
    }

    /// The size in bytes of the log from `first` to its end. The result may be slightly too high.
    pub fn bytes_from(&self, first: Index) -> u64 {
        self.derived().size.bytes_from(first)
    }

    /// A counter that grows by the size of each appended entry. A truncation or a snapshot point may lower it.
    #[inline]
    pub fn appended_bytes(&self) -> u64 {
        self.derived().size.appended_bytes()
    }

    /// The milliseconds between the timestamps of the entry `first` and the last entry. The result may be slightly too
    /// high.
    pub fn ms_from(&self, first: Index) -> u64 {
        self.derived().size.ms_from(first)
    }

    /// Returns the first index from which the log is at most `bytes` long, as far as the size samples show.
    pub fn first_within_bytes(&self, bytes: u64) -> Index {
        self.derived().size.first_within_bytes(bytes)
    }

    /// Returns the first index that is younger than `age` at the time `now`, as far as the size samples show.
    pub fn first_younger_at(&self, now: ReplicatedMs, age: Duration) -> Index {
        let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        now.0
            .checked_sub(age)
            .map_or(Index::ZERO, |time| self.derived().size.first_newer_than(ReplicatedMs(time)))
    }

    /// Returns the first unknown entry at or after `from` that may be a trim. If there is one, the records of the entry
    /// `from` may have been removed. Earlier entries do not matter, because a trim removes only records before itself.
    /// An unknown entry that is followed by a committed trim does not matter either, because the later trim supersedes
    /// it.
    pub fn unknown_trim_from(&self, mut from: Index) -> Option<Index> {
        loop {
            let trim_index =
                self.corruption().possible_trim_from(self.unknown_from(from)?, self.high_water())?;
            if !self.is_known(trim_index) && !self.derived().history.is_trimmed_after(trim_index) {
                return Some(trim_index);
            }
            from = trim_index.next();
        }
    }

    pub(crate) fn carried(&self) -> &CarriedDirectory {
        &self.derived().carried
    }

    pub(crate) fn sessions(&self) -> &Sessions {
        &self.derived().sessions
    }

    pub(crate) fn size(&self) -> &LogSize {
        &self.derived().size
    }
}
