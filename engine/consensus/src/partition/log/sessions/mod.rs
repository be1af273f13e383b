//! The session table, which deduplicates retried appends. It maps each (session, sequence number) to the index and
//! offsets of its entry, and also tracks the highest fencing token of each resource ([`fences`]).
//!
//! The table is a function of the log, including its uncommitted tail, so a truncation rolls the table back. The leader
//! admits requests against the end of its own log, so a retry finds the first attempt whether or not that is committed.
//! A session's id is the index of the entry that opened it. Within a session, sequence numbers start at 1 and have no
//! gaps; they are stored as ranges of consecutive sequence numbers at consecutive indexes. Only the newest
//! [`SEQUENCE_RANGES_MAX`] ranges and [`RETRY_WINDOW`] sequence numbers are retained. Only committed requests are
//! pruned, because a truncation must find everything that it rolls back. Each retained request carries the checksum of
//! its payload, so that a reused sequence number with a different payload is rejected.
//!
//! **Expiry.** The entry that opens a session sets its idle timeout. The session counts as expired for every entry
//! whose timestamp is at least that much later than the last entry that opened or used the session. Expiry follows from
//! the log alone, so every replica agrees on it, and a truncation rolls it back. The table retains an expired session
//! until a committed entry proves the expiry.
//!
//! **Closing and eviction.** An entry can close a session, or evict it to make room for a new one ([`eviction`]). The
//! session then counts as expired. A client that acquires the writer also opens a session. This *acquisition* ends the
//! sessions of earlier acquisitions, although they still answer retries for a while.
//!
//! [`Sessions::apply`] admits each (session, sequence number) into a log at most once, in order, and never after the
//! session has expired. An entry that violates this is rejected with a [`SessionFault`] and changes nothing. The table
//! knows nothing about clients, clocks, or which entries are durable. A snapshot stores the table as of the last entry
//! that it covers ([`crate::raft::log::snapshot_meta`]).
//!
//! [`session`] implements a single session, and [`codec`] encodes the table. [`unknown`] handles unknown entries, and
//! [`pruning`] bounds the size of the table.

mod codec;
mod eviction;
mod fences;
mod keys;
mod producers;
mod pruning;
mod session;
mod timestamps;
mod unknown;

use crate::partition::limits::SESSIONS_MAX;
use crate::raft::log::index_set::IndexSet;
pub(crate) use eviction::SessionSlot;
use fences::Fences;
pub use fences::NUMBERED_FENCES_MAX;
use keys::SessionKeys;
pub(crate) use producers::PRODUCER_RETENTION_MS;
use session::{RequestDigest, Session, SessionEnd};
use tidelog_types::memory::LazyBox;
use tidelog_types::{
    Control, EntryMeta, Fence, FixedMap, Index, Offset, PrincipalId, ReplicatedMs, ResourceId, Sequence,
    SessionId, SessionKey, SessionRef,
};
use timestamps::{HISTORY_ENTRIES, TimestampIndex};

/// The maximum number of sequence ranges retained per session. A session that is the only writer needs one range. If
/// its appends are interleaved with those of other sessions, each append needs a range of its own, so only retries of
/// this many of its newest requests get the original index.
pub const SEQUENCE_RANGES_MAX: usize = 1024;
/// The number of a session's newest requests whose retries get the original index.
pub const RETRY_WINDOW: usize = 4096;
/// A *sweep* drops the finished sessions. It runs when a session is opened while the table's size is a multiple of this
/// number.
const SWEEP_INTERVAL_SESSIONS: usize = 64;
/// The in-memory table prunes the results that it caches for retries at each request whose index is a multiple of this
/// prime.
const PRUNE_INTERVAL_ENTRIES: u64 = 4093;

/// A range of consecutive sequence numbers whose entries have consecutive indexes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct SequenceRange {
    /// The first sequence number.
    sequence: u64,
    /// The index of the entry with the first sequence number.
    index: u64,
    count: u64,
}

impl SequenceRange {
    fn last_index(&self) -> u64 {
        self.index + (self.count - 1)
    }

    /// The sequence number after the last one in the range.
    fn end(&self) -> u64 {
        self.sequence + self.count
    }
}

/// The reason why an entry is inconsistent with the rest of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SessionFault {
    /// No entry of the log opened the session, or it has expired.
    #[error("session {session} was never opened in this log, or has expired")]
    Unknown {
        /// The session that the entry refers to.
        session: SessionId,
    },
    /// The sequence number is already in the log, or an earlier one is missing.
    #[error("session {session} expects sequence number {expected}, but the entry has {found}")]
    Sequence {
        /// The session.
        session: SessionId,
        /// The session's next sequence number.
        expected: Sequence,
        /// The sequence number of the entry.
        found: Sequence,
    },
    /// The log has a higher fencing token for the resource before the entry, or a lower one after it.
    #[error("the fencing token of resource {resource} is {newest}, but the entry has {found}")]
    Fence {
        /// The resource.
        resource: ResourceId,
        /// The resource's token in the log.
        newest: u64,
        /// The token of the entry.
        found: u64,
    },
    /// The entry does not begin where the previous entry ends, or does not end where the next entry begins.
    #[error("the log expects offset {expected}, but the entry has {found}")]
    Offset {
        /// The offset that the log requires.
        expected: Offset,
        /// The first offset of the entry.
        found: Offset,
    },
    /// A session with this key is already open.
    #[error("session {session} already uses this session key")]
    KeyInUse {
        /// The session that holds the key.
        session: SessionId,
    },
}

/// The status of a session's request relative to the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SequenceStatus {
    /// The next request, which may be appended.
    Next,
    /// The next request of a session that a later writer acquisition has ended.
    Superseded,
    /// The request is already in the log, at this index.
    At(Index),
    /// The request is already in the log, but its index is no longer retained.
    TooOld,
    /// An earlier request is missing.
    Gap {
        /// The missing sequence number.
        expected: Sequence,
    },
    /// The session does not exist, has expired, or was closed or evicted.
    Expired,
}

/// The reason why an entry with a fencing token is not admitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FenceRejection {
    /// The log already has this higher token for the resource.
    Superseded(u64),
    /// The limit of fenced resources is reached.
    Full,
}

/// All sessions of a log, and its fencing tokens.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Sessions {
    /// Session ids are log indexes, which no client can choose, so the fixed hasher is not open to collision attacks.
    sessions: FixedMap<SessionId, Session>,
    keys: LazyBox<SessionKeys>,
    /// The table cannot be reconstructed as of an entry before this one, because a request's index or a session was
    /// pruned. In a log that starts at a snapshot point, the entries up to this index may not have arrived yet
    /// ([`Sessions::from_snapshot`]).
    pruned_to: Index,
    /// The log's timestamps.
    timestamps: TimestampIndex,
    fences: LazyBox<Fences>,
    /// The entries that became corrupt before this replica had read them, so that their effect on the table is unknown.
    unknown: IndexSet,
}

impl Sessions {
    /// Returns the session that is open under `key` at time `now`.
    pub(crate) fn find_by_key(&self, key: SessionKey, now: ReplicatedMs) -> Option<SessionId> {
        self.keys
            .newest
            .get(&key)
            .copied()
            .filter(|id| self.sessions.get(id).is_some_and(|session| session.is_open(now)))
    }

    /// Whether `key`, which has no open session, is retired at time `now` and so must not open a new one. See [`keys`].
    pub(crate) fn is_retired(&self, key: SessionKey, now: ReplicatedMs) -> bool {
        let session_retired_until =
            self.keys.newest.get(&key).and_then(|id| self.sessions.get(id)?.key_retired_until());
        Some(now) < session_retired_until.max(self.keys.retired_until(key))
    }

    /// Returns the client that opened a session, if the session is known.
    pub(crate) fn owner(&self, session: SessionId) -> Option<PrincipalId> {
        self.sessions.get(&session)?.key.map(PrincipalId::of_session)
    }

    /// Counts the sessions that the owner of `key` has open at time `now`, except those of writer acquisitions.
    pub(crate) fn count_for_owner(&self, key: SessionKey, now: ReplicatedMs) -> usize {
        let owner = PrincipalId::of_session(key);
        let keys = self.keys.newest.range(owner.session_key(SessionKey(0))..).map(|(key, _)| *key);
        keys.take_while(|key| PrincipalId::of_session(*key) == owner)
            .filter_map(|key| self.find_by_key(key, now))
            .filter(|id| self.acquisition(*id).is_none())
            .count()
    }

    /// Returns the highest fencing token of a resource, or 0 if there is none.
    pub(crate) fn newest_token(&self, resource: ResourceId) -> u64 {
        self.fences.newest(resource)
    }

    /// Returns the highest token of each resource that the application numbers itself.
    pub(crate) fn application_tokens(&self) -> impl Iterator<Item = Fence> {
        self.fences.application_tokens()
    }

    /// Whether a request is the next one of its session.
    pub(crate) fn is_next(&self, request: SessionRef) -> bool {
        self.sessions
            .get(&request.session)
            .is_some_and(|session| session.next_sequence() == request.sequence.0)
    }

    /// Returns the highest token that was evicted for any resource of the consistent core, or 0 if none was evicted.
    pub(crate) fn token_floor(&self) -> u64 {
        self.fences.floor()
    }

    /// Evicts tokens of the consistent core's resources if more than `resources_max` resources are tracked. Nothing is
    /// evicted while there are unknown entries, because those may have raised the known tokens.
    pub(crate) fn evict_tokens(&mut self, resources_max: usize, high_water: Index) {
        if let Some(fences) = self.fences.allocated_mut().filter(|_| self.unknown.is_empty()) {
            fences.evict(resources_max, high_water);
        }
    }

    /// Checks whether an entry with this fence may be appended.
    pub(crate) fn check_fence(&self, fence: Fence) -> Result<(), FenceRejection> {
        match self.fences.newest(fence.resource) {
            0 if self.fences.is_full(fence.resource) => Err(FenceRejection::Full),
            newest if fence.token < newest => Err(FenceRejection::Superseded(newest)),
            _ => Ok(()),
        }
    }

    /// Whether the session is in the table and has expired at time `now`, although no entry in the log has a timestamp
    /// late enough to prove it.
    pub(crate) fn has_unproven_expiry(&self, session: SessionId, now: ReplicatedMs) -> bool {
        let last_timestamp = self.timestamps.last().unwrap_or(ReplicatedMs(0));
        self.sessions
            .get(&session)
            .is_some_and(|session| session.is_expired(now) && session.is_open(last_timestamp))
    }

    /// Returns the status of a request that would be appended with the timestamp `now`. `writer_token` is the fencing
    /// token of the last writer acquisition.
    #[inline]
    pub(crate) fn sequence_status(
        &self,
        request: SessionRef,
        now: ReplicatedMs,
        writer_token: Option<u64>,
    ) -> SequenceStatus {
        let session = self.sessions.get(&request.session).filter(|session| session.is_open(now));
        let Some(session) = session else { return SequenceStatus::Expired };
        let sequence = request.sequence.0;
        let next = session.next_sequence();
        if sequence == next {
            let is_superseded = session.acquisition.is_some_and(|(token, _)| Some(token) < writer_token);
            return if is_superseded { SequenceStatus::Superseded } else { SequenceStatus::Next };
        }
        // Sequence numbers start at 1, so nothing was ever appended under 0.
        if sequence > next || sequence == 0 {
            return SequenceStatus::Gap { expected: Sequence(next) };
        }
        session.index_of(sequence).map_or(SequenceStatus::TooOld, SequenceStatus::At)
    }

    /// Returns the digest (checksum, record count and offset) of a request in the log, if the digest is still retained.
    pub(crate) fn digest(&self, request: SessionRef) -> Option<RequestDigest> {
        self.sessions.get(&request.session)?.digest(request.sequence.0)
    }

    /// If a writer acquisition opened the session, returns its fencing token and the log's end offset at that point.
    pub(crate) fn acquisition(&self, session: SessionId) -> Option<(u64, Offset)> {
        self.sessions.get(&session)?.acquisition
    }

    /// Returns the highest known timestamp of the entries up to `index`.
    pub(crate) fn time_at(&self, index: Index) -> Option<ReplicatedMs> {
        self.timestamps.at(index).map(|(_, timestamp)| timestamp)
    }

    /// Applies the log's new last entry. Entries up to `high_water` can no longer be truncated.
    ///
    /// # Errors
    /// If the entry is inconsistent with the table, which is then unchanged.
    #[inline]
    pub(crate) fn apply(&mut self, entry: &EntryMeta, high_water: Index) -> Result<(), SessionFault> {
        self.apply_batched(entry, high_water).map(|()| self.prune_timestamps(high_water))
    }

    /// Like `apply`, but for one entry of a batch. The caller must call [`Self::prune_timestamps`] after the last
    /// entry.
    #[inline]
    pub(crate) fn apply_batched(&mut self, entry: &EntryMeta, high_water: Index) -> Result<(), SessionFault> {
        let index = entry.position.index;
        let timestamp = entry.timestamp;
        if index <= self.pruned_to {
            return Ok(()); // the table from the snapshot already includes this entry
        }
        if entry.fence.is_some() || entry.session.is_some() || !matches!(entry.control, Control::None) {
            self.apply_to_table(entry, high_water)?;
        }
        self.timestamps.record(index, timestamp);
        Ok(())
    }

    /// Applies the entry's session and fence, on behalf of [`Self::apply`].
    fn apply_to_table(&mut self, entry: &EntryMeta, high_water: Index) -> Result<(), SessionFault> {
        let fence_and_newest = resource_fence(entry).map(|fence| (fence, self.fences.newest(fence.resource)));
        if let Some((Fence { resource, token }, newest)) = fence_and_newest
            && token < newest
        {
            return Err(SessionFault::Fence { resource, newest, found: token });
        }
        match (entry.control.session(), entry.session) {
            (Some(key_and_expiry), _) => self.open(key_and_expiry, entry, high_water)?,
            (_, Some(request)) => self.record_request(request, entry, high_water)?,
            _ if matches!(entry.control, Control::None) => {}
            _ => self.end_session(entry),
        }
        if let Some((fence, newest)) = fence_and_newest {
            if fence.token > newest {
                self.fences.raise(entry.position.index, fence);
            }
            self.pruned_to = self.pruned_to.max(self.fences.prune_history(high_water));
        }
        Ok(())
    }

    /// Adds the session that `entry` opens, and ends the session that it evicts, if any.
    #[cold]
    fn open(
        &mut self,
        key_and_expiry: (SessionKey, u64),
        entry: &EntryMeta,
        high_water: Index,
    ) -> Result<(), SessionFault> {
        let key = key_and_expiry.0;
        if let Some(session) =
            self.find_by_key(key, entry.timestamp).filter(|id| self.holds_key(*id, entry.position.index))
        {
            return Err(SessionFault::KeyInUse { session });
        }
        if self.sessions.len().is_multiple_of(SWEEP_INTERVAL_SESSIONS) {
            self.sweep(high_water);
        }
        let index = entry.position.index;
        let mut session = Session::default();
        session.open(key_and_expiry, entry);
        self.end_session(entry);
        self.keys.newest.insert(key, SessionId(index.0));
        self.sessions.insert(SessionId(index.0), session);
        Ok(())
    }

    /// Whether the open session `id` prevents the entry `index` from opening a session with the same key. It does not
    /// if an unknown entry may have closed it, or if it belongs to a writer acquisition, which the leader may have
    /// pruned.
    fn holds_key(&self, id: SessionId, index: Index) -> bool {
        self.acquisition(id).is_none()
            && self.unknown.first_from(Index(id.0)).is_none_or(|(first, _)| first > index)
    }

    /// Ends the session that the entry closes or evicts, unless this table has already dropped it. If an unknown entry
    /// opened the session, a placeholder records its end.
    fn end_session(&mut self, entry: &EntryMeta) {
        let index = entry.position.index;
        let is_eviction = entry.control.session().is_some();
        if let Some(id) = entry.control.ended_session().filter(|id| id.0 < index.0)
            && (self.sessions.contains_key(&id) || self.unknown.contains(Index(id.0)))
        {
            self.sessions.entry(id).or_default().ended_by.get_or_insert(SessionEnd { index, is_eviction });
        }
    }

    /// Records `entry` as the next request of its session.
    fn record_request(
        &mut self,
        request: SessionRef,
        entry: &EntryMeta,
        high_water: Index,
    ) -> Result<(), SessionFault> {
        let index = entry.position.index;
        let SessionRef { session: id, sequence } = request;
        let ranges_max = self.ranges_max();
        let session = match self.sessions.get_mut(&id) {
            Some(session) if session.ended_by.is_none() => {
                check_sequence(session, request, entry, &self.unknown)?;
                session
            }
            // An unknown entry may have opened the session.
            None if self.unknown.contains(Index(id.0)) => {
                check_sequence(&Session::default(), request, entry, &self.unknown)?;
                self.sessions.entry(id).or_default()
            }
            _ => return Err(SessionFault::Unknown { session: id }),
        };
        session.push(sequence.0, index.0, RequestDigest::of(entry));
        session.uses.record(index, entry.timestamp);
        session.uses.prune(high_water);
        if session.has_excess(ranges_max, sequence.0) {
            self.pruned_to = self.pruned_to.max(session.prune_excess(ranges_max, high_water));
        }
        if index.0.is_multiple_of(PRUNE_INTERVAL_ENTRIES) {
            self.prune_results(Index(high_water.0.saturating_sub(HISTORY_ENTRIES)), Index::ZERO);
        }
        Ok(())
    }

    /// Rolls back all entries above `keep`. None of them can have been pruned, because `keep` is at or above every
    /// high-water mark passed to [`Sessions::apply`].
    pub(crate) fn truncate(&mut self, keep: Index) {
        let keep = keep.max(self.pruned_to); // entries covered by a snapshot are committed
        let count_before = self.sessions.len();
        self.sessions.retain(|id, _| id.0 <= keep.0);
        self.unknown.truncate(keep);
        self.timestamps.truncate(keep);
        self.fences.truncate(keep);
        self.sessions.values_mut().for_each(|session| session.truncate(keep));
        // Drop sessions that were known only from the truncated entries.
        self.sessions.retain(|_, session| {
            session.key.is_some() || session.next_sequence() > 1 || session.ended_by.is_some()
        });
        if self.sessions.len() < count_before {
            self.rebuild_key_map();
        }
    }

    /// Rebuilds the map from each key to its newest session.
    fn rebuild_key_map(&mut self) {
        self.keys.newest.clear();
        for (id, session) in &self.sessions {
            if let Some(key) = session.key {
                let newest = self.keys.newest.entry(key).or_insert(*id);
                *newest = (*newest).max(*id);
            }
        }
    }

    /// Returns a session that still held its key when another session was opened with the same key.
    fn find_key_conflict(&self) -> Option<SessionId> {
        if self.keys.newest.len() == self.sessions.len() {
            return None;
        }
        let sessions_with_key =
            self.sessions.iter().filter_map(|(id, session)| Some((session.key?, *id, session)));
        let mut sessions_with_key: Vec<_> = sessions_with_key.collect();
        sessions_with_key.sort_unstable_by_key(|(key, id, _)| (*key, *id));
        sessions_with_key.windows(2).find_map(|pair| {
            let [(key, id, older), (newer_key, newer_id, newer)] = pair else { return None };
            // The timestamp at which the newer session was opened may have been pruned. Its first known use is then
            // even later.
            let was_open = older.ended_by.is_none_or(|ending| ending.index.0 > newer_id.0)
                && newer.uses.first().is_none_or(|(_, timestamp)| !older.is_expired(timestamp));
            (key == newer_key && was_open && self.holds_key(*id, Index(newer_id.0))).then_some(*id)
        })
    }

    /// Returns the pruned table as of the committed entry `index`, or `None` if the history needed for that is gone or
    /// an entry up to `index` is unknown.
    pub(crate) fn as_of(&self, index: Index) -> Option<Sessions> {
        let is_prefix_known = self.unknown.first_from(Index(1)).is_none_or(|(first, _)| first > index);
        let is_last_use_known = |(id, session): (&SessionId, &Session)| {
            id.0 > index.0 || session.expiry_ms == 0 || session.uses.at(index).is_some()
        };
        // An oversized table must drop its expired sessions, which is possible only if the time at `index` is known.
        let is_size_bounded = self.len() <= SESSIONS_MAX || self.timestamps.at(index).is_some();
        (is_prefix_known
            && is_size_bounded
            && self.pruned_to <= index
            && self.sessions.iter().all(is_last_use_known))
        .then(|| {
            let mut table = self.clone();
            table.truncate(index);
            table.pruned(index, Index::ZERO)
        })
    }

    /// The number of sessions in the table.
    pub(crate) fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Returns the table for a log that starts at a snapshot point. `snapshot_table` is the table as of the committed
    /// entry `end`, which the log may not have yet. Entries up to `end` change nothing when they arrive.
    pub(crate) fn from_snapshot(snapshot_table: &Sessions, end: Index) -> Sessions {
        Sessions { pruned_to: snapshot_table.pruned_to.max(end), ..snapshot_table.clone() }
    }

    /// The last entry that the table is known to include, even if the log ends before it.
    pub(crate) fn covered_to(&self) -> Index {
        self.pruned_to
    }
}

/// Checks that `entry`, which holds `request`, may follow the entries of its session.
#[inline(always)] // the common case is one comparison
fn check_sequence(
    session: &Session,
    request: SessionRef,
    entry: &EntryMeta,
    unknown: &IndexSet,
) -> Result<(), SessionFault> {
    let (SessionRef { session: id, sequence }, next) = (request, session.next_sequence());
    let last_known_index = || session.last_request().unwrap_or(Index(id.0));
    match sequence.0.checked_sub(next) {
        // Only an unknown entry could have kept the session alive, and it would have left a gap in the sequence
        // numbers.
        Some(0) if session.is_expired(entry.timestamp) => Err(SessionFault::Unknown { session: id }),
        Some(0) => Ok(()),
        // Unknown entries after the session's last known entry may hold the skipped sequence numbers.
        Some(skipped) if skipped <= unknown.count_within(last_known_index().next(), entry.position.index) => {
            Ok(())
        }
        _ => Err(SessionFault::Sequence { session: id, expected: Sequence(next), found: sequence }),
    }
}

/// Returns the fence of an entry, unless it is the writer's. Only writer acquisitions raise the writer's token, and
/// [`crate::PartitionState`] tracks it.
#[inline]
fn resource_fence(entry: &EntryMeta) -> Option<Fence> {
    entry.fence.filter(|fence| fence.resource != ResourceId::WRITER)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::NumberReader;
    use proptest::prelude::*;
    use tidelog_types::{RecordKind, SessionTerms};

    pub(super) fn entry(index: u64, kind: RecordKind) -> EntryMeta {
        EntryMeta { kind, timestamp: ReplicatedMs(0), ..crate::partition::fixtures::entry(index, 1, 1) }
    }

    pub(super) fn open(index: u64, key: u128) -> EntryMeta {
        EntryMeta {
            control: crate::partition::fixtures::session(key),
            ..entry(index, RecordKind::SessionOpen)
        }
    }

    /// Returns the control content of `entry` with a different idle timeout. Every third entry that opens a session
    /// becomes a writer acquisition.
    pub(super) fn with_expiry(entry: &EntryMeta, expiry_ms: u64) -> Control {
        match (entry.control.session(), entry.position.index.0) {
            (Some((key, _)), token) if token % 3 == 0 => {
                Control::AcquireWriter { key, expiry_ms, token, window: 3 }
            }
            (Some((key, _)), _) => Control::Session {
                key,
                expiry_ms,
                terms: SessionTerms::default(),
                evicts: entry.control.ended_session(),
            },
            (None, _) => entry.control,
        }
    }

    pub(super) fn data(index: u64, session: u64, sequence: u64) -> EntryMeta {
        EntryMeta { session: Some(request(session, sequence)), ..entry(index, RecordKind::Data) }
    }

    pub(super) fn request(session: u64, sequence: u64) -> SessionRef {
        SessionRef { session: SessionId(session), sequence: Sequence(sequence) }
    }

    pub(super) fn status(sessions: &Sessions, session: u64, sequence: u64) -> SequenceStatus {
        sessions.sequence_status(request(session, sequence), ReplicatedMs(0), None)
    }

    pub(super) fn table_from(entries: &[EntryMeta]) -> Sessions {
        let mut sessions = Sessions::default();
        for entry in entries {
            sessions.apply(entry, Index::ZERO).unwrap();
        }
        sessions
    }

    #[test]
    fn retry_finds_index_of_first_attempt() {
        let sessions = table_from(&[
            open(1, 7),
            data(2, 1, 1),
            data(3, 1, 2),
            entry(4, RecordKind::Noop),
            data(5, 1, 3),
        ]);
        assert_eq!(sessions.find_by_key(SessionKey(7), ReplicatedMs(0)), Some(SessionId(1)));
        for (sequence, index) in [(1, 2), (2, 3), (3, 5)] {
            assert_eq!(status(&sessions, 1, sequence), SequenceStatus::At(Index(index)));
        }
        assert_eq!(status(&sessions, 1, 4), SequenceStatus::Next);
        assert_eq!(status(&sessions, 1, 6), SequenceStatus::Gap { expected: Sequence(4) });
        assert_eq!(status(&sessions, 2, 1), SequenceStatus::Expired);
        assert_eq!(
            status(&sessions, 1, 0),
            SequenceStatus::Gap { expected: Sequence(4) },
            "sequence numbers start at 1, so 0 is not in the log"
        );
    }

    #[test]
    fn rejected_entry_leaves_table_unchanged() {
        let mut sessions = table_from(&[open(1, 7), data(2, 1, 1)]);
        let table_before = sessions.clone();
        let duplicate = sessions.apply(&data(3, 1, 1), Index::ZERO);
        assert_eq!(
            duplicate,
            Err(SessionFault::Sequence { session: SessionId(1), expected: Sequence(2), found: Sequence(1) })
        );
        assert!(sessions.apply(&data(3, 1, 3), Index::ZERO).is_err());
        assert_eq!(
            sessions.apply(&data(3, 9, 1), Index::ZERO),
            Err(SessionFault::Unknown { session: SessionId(9) })
        );
        assert_eq!(
            sessions.apply(&open(3, 7), Index::ZERO),
            Err(SessionFault::KeyInUse { session: SessionId(1) })
        );
        assert_eq!(sessions, table_before);
    }

    #[test]
    fn only_oldest_committed_ranges_are_pruned() {
        let mut sessions = table_from(&[open(1, 1), open(2, 2)]);
        let append_interleaved = |sessions: &mut Sessions, from: u64, to: u64, high_water| {
            for i in from..=to {
                sessions.apply(&data(1 + 2 * i, 1, i), high_water).unwrap();
                sessions.apply(&data(2 + 2 * i, 2, i), high_water).unwrap();
            }
        };
        append_interleaved(&mut sessions, 1, 3000, Index::ZERO);
        assert_eq!(status(&sessions, 1, 1), SequenceStatus::At(Index(3)), "nothing is committed");
        append_interleaved(&mut sessions, 3001, 3001, Index(6002));
        assert_eq!(status(&sessions, 1, 1), SequenceStatus::TooOld);
        assert_eq!(status(&sessions, 1, 3001), SequenceStatus::At(Index(6003)));
        sessions.truncate(Index(6002));
        assert_eq!(status(&sessions, 1, 3001), SequenceStatus::Next);
        assert_eq!(status(&sessions, 1, 3000), SequenceStatus::At(Index(6001)));
    }

    #[test]
    fn requests_outside_retry_window_are_too_old() {
        let mut sessions = table_from(&[open(1, 1)]);
        let last_sequence = RETRY_WINDOW as u64 + 100;
        for i in 1..=last_sequence {
            sessions.apply(&EntryMeta { payload_crc: 5, ..data(1 + i, 1, i) }, Index(1 + i)).unwrap();
        }
        let digest = |table: &Sessions, sequence| {
            table.digest(request(1, sequence)).map(|digest| (digest.tag, digest.offset.0))
        };
        assert_eq!((status(&sessions, 1, 99), digest(&sessions, 99)), (SequenceStatus::TooOld, None));
        assert_eq!(
            (status(&sessions, 1, 101), digest(&sessions, 101)),
            (SequenceStatus::At(Index(102)), Some((5, 101)))
        );
        let mut truncated = sessions.clone();
        truncated.truncate(Index(last_sequence - 50));
        assert_eq!(status(&truncated, 1, last_sequence - 50), SequenceStatus::Next);
        assert_eq!(status(&truncated, 1, last_sequence - 51), SequenceStatus::At(Index(last_sequence - 50)));
        assert_eq!(digest(&truncated, last_sequence - 51), Some((5, last_sequence - 51)));
    }

    #[test]
    fn as_of_reconstructs_table_unless_history_is_pruned() {
        let log = [open(1, 7), data(2, 1, 1), entry(3, RecordKind::Noop), data(4, 1, 2), open(5, 9)];
        let sessions = table_from(&log);
        for end in 0..=log.len() {
            assert_eq!(sessions.as_of(Index(end as u64)), Some(table_from(&log[..end])));
        }
        let mut sessions = table_from(&[open(1, 1), open(2, 2)]);
        for i in 1..=2000 {
            sessions.apply(&data(1 + 2 * i, 1, i), Index(1 + 2 * i)).unwrap();
            sessions.apply(&data(2 + 2 * i, 2, i), Index(2 + 2 * i)).unwrap();
        }
        assert_eq!(sessions.as_of(Index(1900)), None, "ranges after this index were pruned");
        let table = sessions.as_of(Index(3000)).unwrap();
        assert_eq!(status(&table, 1, 1499), SequenceStatus::At(Index(2999)));
        assert_eq!(status(&table, 1, 1500), SequenceStatus::Next);
    }

    proptest! {
        /// After any appends and truncations, the table equals the one built from the remaining log. Expiry follows
        /// from the remaining timestamps alone, and the checksum of each entry is known.
        #[test]
        fn table_is_function_of_log(steps in proptest::collection::vec((0u8..9, 0u64..8), 1..80)) {
            let mut log: Vec<EntryMeta> = Vec::new();
            let mut sessions = Sessions::default();
            let mut now = 0;
            // Action 0 truncates, 1 opens a session, 2 appends a no-op, 8 advances the time, 3 appends a request that
            // skips a sequence number, and the others append a session's next request.
            for (action, number) in steps {
                let index = log.len() as u64 + 1;
                let next = match action {
                    0 => {
                        let keep = (log.len() as u64).saturating_sub(number);
                        log.truncate(keep as usize);
                        sessions.truncate(Index(keep));
                        now = log.last().map_or(0, |logged| logged.timestamp.0);
                        None
                    }
                    1 => Some(open(index, u128::from(number))),
                    2 => Some(entry(index, RecordKind::Noop)),
                    8 => {
                        now += number;
                        None
                    }
                    _ => {
                        let ids: Vec<u64> = log.iter().filter(|logged| logged.control.session().is_some()).map(|logged| logged.position.index.0).collect();
                        ids.get(number as usize % ids.len().max(1)).map(|id| {
                            let request_count = log.iter().filter(|logged| logged.session.is_some_and(|request| request.session.0 == *id)).count() as u64;
                            data(index, *id, request_count + 1 + u64::from(action == 3))
                        })
                    }
                };
                if let Some(next) = next {
                    let next = EntryMeta {
                        timestamp: ReplicatedMs(now), control: with_expiry(&next, 10 + number), payload_crc: index as u32, ..next
                    };
                    let is_same_session = |logged: &EntryMeta| next.session.is_some_and(|request| {
                        request.session.0 == logged.position.index.0 || logged.session.is_some_and(|other| other.session == request.session)
                    });
                    let is_alive = log.iter().rfind(|logged| is_same_session(logged)).map(|last_use| {
                        let id = next.session.map_or(0, |request| request.session.0);
                        let open_entry = log[id as usize - 1];
                        now < last_use.timestamp.0 + open_entry.control.session().unwrap().1
                    });
                    let is_applied = sessions.apply(&next, Index::ZERO).is_ok();
                    prop_assert!(!is_applied || is_alive != Some(false), "{next:?} was applied after its session expired");
                    if is_applied {
                        log.push(next);
                    }
                }
                prop_assert_eq!(&sessions, &table_from(&log));
                for logged in &log {
                    if let Some(request) = logged.session {
                        let index = logged.position.index;
                        let last_used = sessions.sessions[&request.session].uses.last().unwrap();
                        prop_assert_eq!(sessions.sequence_status(request, last_used, None), SequenceStatus::At(index));
                        prop_assert_eq!(sessions.digest(request), Some(RequestDigest::of(logged)));
                    }
                }
                let mut bytes = Vec::new();
                sessions.encode(&mut bytes);
                let end = Index(log.len() as u64);
                let decoded = Sessions::decode(&mut NumberReader::new(&bytes), end, IndexSet::default());
                prop_assert_eq!(decoded.as_ref(), Ok(&sessions));
            }
        }
    }
}
