//! The session table: the index and the offsets of each (session, sequence), and the highest token of each resource ([`fences`]).
//!
//! The table is a function of the log, including its uncommitted end, and truncations undo it. The leader admits
//! requests against the end of its own log, so a retry finds its first attempt wherever that is. A session's id is the
//! index of its opening entry. Within a session, sequences run from 1 without gaps, and are kept as runs of consecutive
//! sequences at consecutive indexes. Only the newest [`RUNS_MAX`] runs and [`RETRIES_KEPT`] sequences are kept. Only
//! committed ones are forgotten, because a truncation must find everything that it undoes. Each kept sequence has the
//! checksum of its payload, so that the same sequence with another payload is refused.
//!
//! **Expiry.** A session's opening entry sets its idle time-out. The session has expired for every entry whose
//! timestamp is that much later than the last entry that opened or used it. This follows from the log alone, so every
//! replica agrees, and a truncation undoes it. The table keeps an expired session until a committed entry proves the
//! expiry.
//!
//! **Ending.** An entry closes a session, or evicts it for the one that it opens ([`room`]). The session then counts as
//! expired. A take-over ends the sessions of earlier take-overs, but these still answer retries for a while.
//!
//! [`Sessions::apply`] lets each (session, sequence) into a log at most once, in order, and never after the
//! session expired. An entry that does not fit is refused with its [`SessionFault`] and changes nothing. The table
//! does not know clients, clocks, or which entries are durable. Snapshots keep a table as of the entry that
//! they cover ([`crate::state::snapshot_meta`]).
//!
//! [`session`] has one session, [`codec`] the table's bytes, [`unknown`] the entries that were damaged before
//! they were read, and [`compaction`] the bound of the table.

mod codec;
mod compaction;
mod fences;
mod keys;
mod producers;
mod room;
mod session;
mod times;
mod unknown;

use crate::state::index_set::IndexSet;
use fences::Fences;
pub use fences::{FENCES_MAX, OWN_FENCES_MAX};
use keys::SessionKeys;
pub(crate) use producers::PRODUCER_LIFE_MS;
pub(crate) use room::SessionSlot;
use session::{RequestDigest, Session, SessionEnd};
use tidelog_types::memory::LazyBox;
use tidelog_types::{
    Control, EntryMeta, Fence, FixedMap, Index, Offset, PrincipalId, ReplicatedMs, ResourceId, Sequence,
    SessionId, SessionKey, SessionRef,
};
use times::{TOLD_APART, TimestampIndex};

/// The most runs kept per session. A session that writes alone has one run. If it is interleaved with others, this is
/// the number of its newest requests whose retries get their index.
pub const RUNS_MAX: usize = 1024;
/// The number of a session's newest sequences whose retries get their index.
pub const RETRIES_KEPT: usize = 4096;
/// The most open sessions of one partition, beside those of take-overs. A further one evicts another or is refused,
/// but log entries are always accepted.
pub const SESSIONS_MAX: usize = 4096;
/// Sessions that are over are dropped once per this many openings.
const SWEEP_EVERY: usize = 64;
/// A running table forgets answers at the requests whose index is a multiple of this prime.
const FORGET_EVERY: u64 = 4093;

/// Consecutive sequences at consecutive indexes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct SequenceRun {
    sequence: u64,
    index: u64,
    count: u64,
}

impl SequenceRun {
    fn last_index(&self) -> u64 {
        self.index + (self.count - 1)
    }

    /// The sequence after the last one.
    fn end(&self) -> u64 {
        self.sequence + self.count
    }
}

/// The reason why an entry cannot follow the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SessionFault {
    /// No entry of the log opened the session, or it has expired.
    #[error("session {session} was never opened in this log, or has expired")]
    Unknown {
        /// The session named.
        session: SessionId,
    },
    /// The sequence is in the log already, or one before it is not.
    #[error("session {session} is at sequence {expected}, the entry has {found}")]
    Sequence {
        /// The session.
        session: SessionId,
        /// Its next sequence.
        expected: Sequence,
        /// The sequence of the entry.
        found: Sequence,
    },
    /// The log has a higher token of the resource before the entry, or a lower one after it.
    #[error("the token of resource {resource} is {newest}, the entry has {found}")]
    Fence {
        /// The resource.
        resource: ResourceId,
        /// Its token in the log.
        newest: u64,
        /// The token of the entry.
        found: u64,
    },
    /// The entry does not begin where the one before it ends, or does not end where the next one begins.
    #[error("the log is at offset {expected}, the entry has {found}")]
    Offset {
        /// The offset that would fit.
        expected: Offset,
        /// The first offset of the entry.
        found: Offset,
    },
    /// A session is open under this key.
    #[error("session {session} has this key already")]
    KeyInUse {
        /// The session that has it.
        session: SessionId,
    },
}

/// The status of a session's request relative to the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SequenceStatus {
    /// The next request, which may be appended.
    Next,
    /// The next request of a session that a later take-over has ended.
    Superseded,
    /// In the log, at this index.
    At(Index),
    /// In the log, too long ago to know where.
    TooOld,
    /// An earlier request is missing.
    Gap {
        /// The missing sequence.
        expected: Sequence,
    },
    /// No such session, or it has expired, or was closed or evicted.
    Expired,
}

/// Why an entry with a fence is not admitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FenceRefusal {
    /// The log has this higher token of the resource.
    Newer(u64),
    /// The limit of fenced resources is reached.
    Full,
}

/// All sessions of a log, and its fences.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Sessions {
    /// The keys are indexes of the log, never what a client chose, so the fixed hasher cannot be attacked.
    sessions: FixedMap<SessionId, Session>,
    keys: LazyBox<SessionKeys>,
    /// The table cannot be reconstructed as of an earlier entry, because a request's index or a session was forgotten.
    /// In a log that began after a base, the entries up to here may not have arrived yet ([`Sessions::adopt`]).
    forgotten: Index,
    /// The log's timestamps.
    time: TimestampIndex,
    fences: LazyBox<Fences>,
    /// Unknown entries: damaged before they were read.
    unknown: IndexSet,
}

impl Sessions {
    /// The session open under `key` at that time.
    pub(crate) fn by_key(&self, key: SessionKey, at: ReplicatedMs) -> Option<SessionId> {
        self.keys.newest.get(&key).copied().filter(|id| self.sessions.get(id).is_some_and(|s| s.is_open(at)))
    }

    /// Whether a key without an open session must open none at that time: see [`keys`].
    pub(crate) fn is_retired(&self, key: SessionKey, at: ReplicatedMs) -> bool {
        let in_table = self.keys.newest.get(&key).and_then(|id| self.sessions.get(id)?.key_retired_until());
        Some(at) < in_table.max(self.keys.retired_until(key))
    }

    /// The client that has opened a session, if the session is known.
    pub(crate) fn owner(&self, session: SessionId) -> Option<PrincipalId> {
        self.sessions.get(&session)?.key.map(PrincipalId::of_session)
    }

    /// The number of sessions that the owner of `key` has open at that time, beside those of take-overs.
    pub(crate) fn of_same_owner(&self, key: SessionKey, at: ReplicatedMs) -> usize {
        let owner = PrincipalId::of_session(key);
        let keys = self.keys.newest.range(owner.session_key(SessionKey(0))..).map(|(key, _)| *key);
        keys.take_while(|key| PrincipalId::of_session(*key) == owner)
            .filter_map(|key| self.by_key(key, at))
            .filter(|id| self.take_over(*id).is_none())
            .count()
    }

    /// Returns the highest token of a resource, or 0 if there is none.
    pub(crate) fn newest_token(&self, resource: ResourceId) -> u64 {
        self.fences.newest(resource)
    }

    pub(crate) fn own_tokens(&self) -> impl Iterator<Item = Fence> {
        self.fences.own()
    }

    /// Whether a request is the next one of its session.
    pub(crate) fn is_next(&self, request: SessionRef) -> bool {
        self.sessions.get(&request.session).is_some_and(|session| session.next() == request.sequence.0)
    }

    /// Returns the highest evicted token of any resource of the consistent core, or 0 if there is none.
    pub(crate) fn token_floor(&self) -> u64 {
        self.fences.floor()
    }

    /// Evicts tokens of the consistent core if there are more than `most` resources. Nothing is evicted while there are
    /// unknown entries, because they may have raised the known tokens.
    pub(crate) fn forget_tokens(&mut self, most: usize, high_water: Index) {
        if let Some(fences) = self.fences.used().filter(|_| self.unknown.is_empty()) {
            fences.forget(most, high_water);
        }
    }

    /// Whether an entry with this fence may be appended.
    pub(crate) fn admits(&self, fence: Fence) -> Result<(), FenceRefusal> {
        match self.fences.newest(fence.resource) {
            0 if self.fences.is_full(fence.resource) => Err(FenceRefusal::Full),
            newest if fence.token < newest => Err(FenceRefusal::Newer(newest)),
            _ => Ok(()),
        }
    }

    /// Whether the session is in the table and has expired at that time, though no entry of the log proves it
    /// yet.
    pub(crate) fn expires_unproven(&self, session: SessionId, at: ReplicatedMs) -> bool {
        let end = self.time.last().unwrap_or(ReplicatedMs(0));
        self.sessions.get(&session).is_some_and(|session| session.is_expired(at) && session.is_open(end))
    }

    /// Returns the status of a request, for an entry with timestamp `at`. `writer` is the token of the last take-over.
    #[inline]
    pub(crate) fn sequence_status(
        &self,
        request: SessionRef,
        at: ReplicatedMs,
        writer: Option<u64>,
    ) -> SequenceStatus {
        let session = self.sessions.get(&request.session).filter(|session| session.is_open(at));
        let Some(session) = session else { return SequenceStatus::Expired };
        let (sequence, next) = (request.sequence.0, session.next());
        if sequence == next {
            let is_superseded = session.take_over.is_some_and(|(token, _)| Some(token) < writer);
            return if is_superseded { SequenceStatus::Superseded } else { SequenceStatus::Next };
        }
        // Sequences begin at 1: nothing was ever appended under 0.
        if sequence > next || sequence == 0 {
            return SequenceStatus::Gap { expected: Sequence(next) };
        }
        session.place(sequence).map_or(SequenceStatus::TooOld, SequenceStatus::At)
    }

    /// Returns the summary of a request that is in the log, if it is still kept.
    pub(crate) fn summary(&self, request: SessionRef) -> Option<RequestDigest> {
        self.sessions.get(&request.session)?.sum(request.sequence.0)
    }

    /// Returns the token and the log's end at the take-over that opened a session.
    pub(crate) fn take_over(&self, session: SessionId) -> Option<(u64, Offset)> {
        self.sessions.get(&session)?.take_over
    }

    /// The highest timestamp of the log up to `index`, as far as it is known.
    pub(crate) fn time_at(&self, index: Index) -> Option<ReplicatedMs> {
        self.time.at(index).map(|(_, timestamp)| timestamp)
    }

    /// Applies the log's new last entry. Entries up to `high_water` can no longer be truncated.
    ///
    /// # Errors
    /// If the entry does not fit. Nothing has changed then.
    #[inline(always)]
    pub(crate) fn apply(&mut self, entry: &EntryMeta, high_water: Index) -> Result<(), SessionFault> {
        self.apply_unsettled(entry, high_water).map(|()| self.settle_time(high_water))
    }

    /// Like `apply`, for an entry of a run. [`Self::settle_time`] follows the last one.
    #[inline(always)]
    pub(crate) fn apply_unsettled(
        &mut self,
        entry: &EntryMeta,
        high_water: Index,
    ) -> Result<(), SessionFault> {
        let (index, timestamp) = (entry.position.index, entry.timestamp);
        if index <= self.forgotten {
            return Ok(()); // the adopted table already includes it
        }
        if entry.fence.is_some() || entry.session.is_some() || !matches!(entry.control, Control::None) {
            self.apply_to_table(entry, high_water)?;
        }
        self.time.note(index, timestamp);
        Ok(())
    }

    /// The part of [`Self::apply`] for the entry's session and fence.
    #[inline(never)]
    fn apply_to_table(&mut self, entry: &EntryMeta, high_water: Index) -> Result<(), SessionFault> {
        let fenced = resource_fence(entry).map(|fence| (fence, self.fences.newest(fence.resource)));
        if let Some((Fence { resource, token }, newest)) = fenced
            && token < newest
        {
            return Err(SessionFault::Fence { resource, newest, found: token });
        }
        match (entry.control.session(), entry.session) {
            (Some(opening), _) => self.open(opening, entry, high_water)?,
            (_, Some(request)) => self.place(request, entry, high_water)?,
            _ => self.end(entry),
        }
        if let Some((fence, newest)) = fenced {
            if fence.token > newest {
                self.fences.raise(entry.position.index, fence);
            }
            self.forgotten = self.forgotten.max(self.fences.settle(high_water));
        }
        Ok(())
    }

    #[cold]
    fn open(
        &mut self,
        opening: (SessionKey, u64),
        entry: &EntryMeta,
        high_water: Index,
    ) -> Result<(), SessionFault> {
        let key = opening.0;
        if let Some(session) =
            self.by_key(key, entry.timestamp).filter(|id| self.holds_key(*id, entry.position.index))
        {
            return Err(SessionFault::KeyInUse { session });
        }
        if self.sessions.len().is_multiple_of(SWEEP_EVERY) {
            self.sweep(high_water);
        }
        let index = entry.position.index;
        let mut session = Session::default();
        session.open(opening, entry);
        self.end(entry);
        self.keys.newest.insert(key, SessionId(index.0));
        self.sessions.insert(SessionId(index.0), session);
        Ok(())
    }

    /// Whether an open session rules out that the entry `index` opens its key. An unknown entry may have closed it, and
    /// the leader may have forgotten a take-over.
    fn holds_key(&self, id: SessionId, index: Index) -> bool {
        self.take_over(id).is_none()
            && self.unknown.first_from(Index(id.0)).is_none_or(|(first, _)| first > index)
    }

    /// Ends the session that the entry closes or evicts, unless this table has dropped it already.
    fn end(&mut self, entry: &EntryMeta) {
        let (index, is_eviction) = (entry.position.index, entry.control.session().is_some());
        if let Some(id) = entry.control.ended_session().filter(|id| id.0 < index.0)
            && (self.sessions.contains_key(&id) || self.unknown.contains(Index(id.0)))
        {
            self.sessions.entry(id).or_default().ending.get_or_insert(SessionEnd { index, is_eviction });
        }
    }

    fn place(
        &mut self,
        request: SessionRef,
        entry: &EntryMeta,
        high_water: Index,
    ) -> Result<(), SessionFault> {
        let (index, SessionRef { session: id, sequence }) = (entry.position.index, request);
        let runs_max = self.runs_max();
        let session = match self.sessions.get_mut(&id) {
            Some(session) if session.ending.is_none() => {
                check_sequence(session, request, entry, &self.unknown)?;
                session
            }
            // An unknown entry may have opened it.
            None if self.unknown.contains(Index(id.0)) => {
                check_sequence(&Session::default(), request, entry, &self.unknown)?;
                self.sessions.entry(id).or_default()
            }
            _ => return Err(SessionFault::Unknown { session: id }),
        };
        session.push(sequence.0, index.0, RequestDigest::of(entry));
        session.used.note(index, entry.timestamp);
        session.used.settle(high_water);
        let trimmed = session.trim(runs_max, high_water);
        self.forgotten = self.forgotten.max(trimmed);
        if index.0.is_multiple_of(FORGET_EVERY) {
            self.forget_answers(Index(high_water.0.saturating_sub(TOLD_APART)), Index::ZERO);
        }
        Ok(())
    }

    /// Undoes all entries above `keep`. `keep` is at or above every high-water mark given to [`Sessions::apply`], so
    /// none of these entries was forgotten.
    pub(crate) fn truncate(&mut self, keep: Index) {
        let keep = keep.max(self.forgotten); // what was adopted is committed
        let before = self.sessions.len();
        self.sessions.retain(|id, _| id.0 <= keep.0);
        self.unknown.truncate(keep);
        self.time.truncate(keep);
        self.fences.truncate(keep);
        self.sessions.values_mut().for_each(|session| session.truncate(keep));
        // Drop sessions that were known only from the truncated entries.
        self.sessions
            .retain(|_, session| session.key.is_some() || session.next() > 1 || session.ending.is_some());
        if self.sessions.len() < before {
            self.find_keys();
        }
    }

    /// Rebuilds the map from each key to its newest session.
    fn find_keys(&mut self) {
        self.keys.newest.clear();
        for (id, session) in &self.sessions {
            if let Some(key) = session.key {
                let newest = self.keys.newest.entry(key).or_insert(*id);
                *newest = (*newest).max(*id);
            }
        }
    }

    /// Returns a session that still had its key when another one was opened with it.
    fn contradicted_key(&self) -> Option<SessionId> {
        if self.keys.newest.len() == self.sessions.len() {
            return None;
        }
        let keyed = self.sessions.iter().filter_map(|(id, session)| Some((session.key?, *id, session)));
        let mut keyed: Vec<_> = keyed.collect();
        keyed.sort_unstable_by_key(|(key, id, _)| (*key, *id));
        keyed.windows(2).find_map(|pair| {
            let [(key, id, older), (other, later, newer)] = pair else { return None };
            // The time of its opening may have been thinned out. Its first known use is then later still.
            let was_open = older.ending.is_none_or(|ending| ending.index.0 > later.0)
                && newer.used.first().is_none_or(|(_, timestamp)| !older.is_expired(timestamp));
            (key == other && was_open && self.holds_key(*id, Index(later.0))).then_some(*id)
        })
    }

    /// Returns the compacted table as of the committed entry `index`, or `None` if the needed history was forgotten
    /// or an entry up to `index` is unknown.
    pub(crate) fn as_of(&self, index: Index) -> Option<Sessions> {
        let known = self.unknown.first_from(Index(1)).is_none_or(|(first, _)| first > index);
        let told = |(id, session): (&SessionId, &Session)| {
            id.0 > index.0 || session.expiry_ms == 0 || session.used.at(index).is_some()
        };
        // Expired sessions can be dropped only if the time is known.
        let is_bounded = self.len() <= SESSIONS_MAX || self.time.at(index).is_some();
        (known && is_bounded && self.forgotten <= index && self.sessions.iter().all(told)).then(|| {
            let mut table = self.clone();
            table.truncate(index);
            table.compacted(index, Index::ZERO)
        })
    }

    /// The number of sessions in the table.
    pub(crate) fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Returns the table of a log that begins after a base. `told` is a table as of the committed entry `end`, which
    /// the log may not have yet. Entries up to `end` change nothing when they arrive.
    pub(crate) fn adopt(told: &Sessions, end: Index) -> Sessions {
        Sessions { forgotten: told.forgotten.max(end), ..told.clone() }
    }

    /// The last entry that the table is known to include, even if the log ends before it.
    pub(crate) fn covered_to(&self) -> Index {
        self.forgotten
    }
}

/// Checks that `entry`, which holds `request`, may follow the entries of its session.
#[inline(always)]
fn check_sequence(
    session: &Session,
    request: SessionRef,
    entry: &EntryMeta,
    unknown: &IndexSet,
) -> Result<(), SessionFault> {
    let (SessionRef { session: id, sequence }, next) = (request, session.next());
    let after = || session.last_request().unwrap_or(Index(id.0));
    match sequence.0.checked_sub(next) {
        // Only an unknown entry with a skipped sequence can have kept the session alive.
        Some(0) if session.is_expired(entry.timestamp) => Err(SessionFault::Unknown { session: id }),
        Some(0) => Ok(()),
        // Unknown entries after the last known one may have held the skipped sequences.
        Some(skipped) if skipped <= unknown.count_within(after().next(), entry.position.index) => Ok(()),
        _ => Err(SessionFault::Sequence { session: id, expected: Sequence(next), found: sequence }),
    }
}

/// Returns the fence of an entry, unless it is the writer's. Only take-overs raise that token, and
/// [`crate::PartitionState`] has it.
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
        EntryMeta { kind, timestamp: ReplicatedMs(0), ..crate::fixtures::entry(index, 1, 1) }
    }

    pub(super) fn open(index: u64, key: u128) -> EntryMeta {
        EntryMeta { control: crate::fixtures::session(key), ..entry(index, RecordKind::SessionOpen) }
    }

    /// Returns the content of `entry` with another idle time-out. Every third opening becomes a take-over.
    pub(super) fn expiring(entry: &EntryMeta, expiry_ms: u64) -> Control {
        match (entry.control.session(), entry.position.index.0) {
            (Some((key, _)), token) if token % 3 == 0 => {
                Control::TakeOver { key, expiry_ms, token, window: 3 }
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

    pub(super) fn at(sessions: &Sessions, session: u64, sequence: u64) -> SequenceStatus {
        sessions.sequence_status(request(session, sequence), ReplicatedMs(0), None)
    }

    pub(super) fn applied(entries: &[EntryMeta]) -> Sessions {
        let mut sessions = Sessions::default();
        for entry in entries {
            sessions.apply(entry, Index::ZERO).unwrap();
        }
        sessions
    }

    #[test]
    fn a_request_stands_where_it_was_first_appended() {
        let sessions =
            applied(&[open(1, 7), data(2, 1, 1), data(3, 1, 2), entry(4, RecordKind::Noop), data(5, 1, 3)]);
        assert_eq!(sessions.by_key(SessionKey(7), ReplicatedMs(0)), Some(SessionId(1)));
        for (sequence, index) in [(1, 2), (2, 3), (3, 5)] {
            assert_eq!(at(&sessions, 1, sequence), SequenceStatus::At(Index(index)));
        }
        assert_eq!(at(&sessions, 1, 4), SequenceStatus::Next);
        assert_eq!(at(&sessions, 1, 6), SequenceStatus::Gap { expected: Sequence(4) });
        assert_eq!(at(&sessions, 2, 1), SequenceStatus::Expired);
        assert_eq!(
            at(&sessions, 1, 0),
            SequenceStatus::Gap { expected: Sequence(4) },
            "sequences begin at 1: this one is not in the log"
        );
    }

    #[test]
    fn what_does_not_fit_changes_nothing() {
        let mut sessions = applied(&[open(1, 7), data(2, 1, 1)]);
        let before = sessions.clone();
        let again = sessions.apply(&data(3, 1, 1), Index::ZERO);
        assert_eq!(
            again,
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
        assert_eq!(sessions, before);
    }

    #[test]
    fn the_oldest_committed_runs_are_forgotten_and_only_those() {
        let mut sessions = applied(&[open(1, 1), open(2, 2)]);
        let interleaved = |sessions: &mut Sessions, from: u64, to: u64, high_water| {
            for i in from..=to {
                sessions.apply(&data(1 + 2 * i, 1, i), high_water).unwrap();
                sessions.apply(&data(2 + 2 * i, 2, i), high_water).unwrap();
            }
        };
        interleaved(&mut sessions, 1, 3000, Index::ZERO);
        assert_eq!(at(&sessions, 1, 1), SequenceStatus::At(Index(3)), "nothing is committed");
        interleaved(&mut sessions, 3001, 3001, Index(6002));
        assert_eq!(at(&sessions, 1, 1), SequenceStatus::TooOld);
        assert_eq!(at(&sessions, 1, 3001), SequenceStatus::At(Index(6003)));
        sessions.truncate(Index(6002));
        assert_eq!(at(&sessions, 1, 3001), SequenceStatus::Next);
        assert_eq!(at(&sessions, 1, 3000), SequenceStatus::At(Index(6001)));
    }

    #[test]
    fn only_so_many_retries_are_told_their_place() {
        let mut sessions = applied(&[open(1, 1)]);
        let last = RETRIES_KEPT as u64 + 100;
        for i in 1..=last {
            sessions.apply(&EntryMeta { payload_crc: 5, ..data(1 + i, 1, i) }, Index(1 + i)).unwrap();
        }
        let sum =
            |table: &Sessions, sequence| table.summary(request(1, sequence)).map(|it| (it.tag, it.offset.0));
        assert_eq!((at(&sessions, 1, 99), sum(&sessions, 99)), (SequenceStatus::TooOld, None));
        assert_eq!(
            (at(&sessions, 1, 101), sum(&sessions, 101)),
            (SequenceStatus::At(Index(102)), Some((5, 101)))
        );
        let mut cut = sessions.clone();
        cut.truncate(Index(last - 50));
        assert_eq!(at(&cut, 1, last - 50), SequenceStatus::Next);
        assert_eq!(at(&cut, 1, last - 51), SequenceStatus::At(Index(last - 50)));
        assert_eq!(sum(&cut, last - 51), Some((5, last - 51)));
    }

    #[test]
    fn a_table_of_the_past_is_told_or_refused() {
        let log = [open(1, 7), data(2, 1, 1), entry(3, RecordKind::Noop), data(4, 1, 2), open(5, 9)];
        let sessions = applied(&log);
        for end in 0..=log.len() {
            assert_eq!(sessions.as_of(Index(end as u64)), Some(applied(&log[..end])));
        }
        let mut sessions = applied(&[open(1, 1), open(2, 2)]);
        for i in 1..=2000 {
            sessions.apply(&data(1 + 2 * i, 1, i), Index(1 + 2 * i)).unwrap();
            sessions.apply(&data(2 + 2 * i, 2, i), Index(2 + 2 * i)).unwrap();
        }
        assert_eq!(sessions.as_of(Index(1900)), None, "runs behind it were forgotten");
        let table = sessions.as_of(Index(3000)).unwrap();
        assert_eq!(at(&table, 1, 1499), SequenceStatus::At(Index(2999)));
        assert_eq!(at(&table, 1, 1500), SequenceStatus::Next);
    }

    proptest! {
        /// After any appends and truncations, the table equals the one built from the remaining log. Expiry follows
        /// from the remaining timestamps alone, and the checksum of each entry is known.
        #[test]
        fn the_table_is_a_function_of_the_log(steps in proptest::collection::vec((0u8..9, 0u64..8), 1..80)) {
            let mut log: Vec<EntryMeta> = Vec::new();
            let mut sessions = Sessions::default();
            let mut now = 0;
            for (what, number) in steps {
                let index = log.len() as u64 + 1;
                let next = match what {
                    0 => {
                        let keep = (log.len() as u64).saturating_sub(number);
                        log.truncate(keep as usize);
                        sessions.truncate(Index(keep));
                        now = log.last().map_or(0, |e| e.timestamp.0);
                        None
                    }
                    1 => Some(open(index, u128::from(number))),
                    2 => Some(entry(index, RecordKind::Noop)),
                    8 => {
                        now += number;
                        None
                    }
                    _ => {
                        let ids: Vec<u64> = log.iter().filter(|e| e.control.session().is_some()).map(|e| e.position.index.0).collect();
                        ids.get(number as usize % ids.len().max(1)).map(|id| {
                            let used = log.iter().filter(|e| e.session.is_some_and(|s| s.session.0 == *id)).count() as u64;
                            data(index, *id, used + 1 + u64::from(what == 3))
                        })
                    }
                };
                if let Some(next) = next {
                    let next = EntryMeta {
                        timestamp: ReplicatedMs(now), control: expiring(&next, 10 + number), payload_crc: index as u32, ..next
                    };
                    let of = |e: &EntryMeta| next.session.is_some_and(|s| {
                        s.session.0 == e.position.index.0 || e.session.is_some_and(|o| o.session == s.session)
                    });
                    let lives = log.iter().rfind(|e| of(e)).map(|used| {
                        let id = next.session.map_or(0, |s| s.session.0);
                        let opening = log[id as usize - 1];
                        now < used.timestamp.0 + opening.control.session().unwrap().1
                    });
                    let applied = sessions.apply(&next, Index::ZERO).is_ok();
                    prop_assert!(!applied || lives != Some(false), "{next:?} came too late");
                    if applied {
                        log.push(next);
                    }
                }
                prop_assert_eq!(&sessions, &applied(&log));
                for e in &log {
                    if let Some(request) = e.session {
                        let index = e.position.index;
                        let alive = sessions.sessions[&request.session].used.last().unwrap();
                        prop_assert_eq!(sessions.sequence_status(request, alive, None), SequenceStatus::At(index));
                        prop_assert_eq!(sessions.summary(request), Some(RequestDigest::of(e)));
                    }
                }
                let mut bytes = Vec::new();
                sessions.encode(&mut bytes);
                let end = Index(log.len() as u64);
                let read = Sessions::decode(&mut NumberReader::new(&bytes), end, IndexSet::default());
                prop_assert_eq!(read.as_ref(), Ok(&sessions));
            }
        }
    }
}
