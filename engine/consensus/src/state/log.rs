//! A partition's log as the protocol sees it: everything that follows from its entries, and no bytes.
//!
//! The parts must describe the same entries, so only [`Log`] changes them: an append, a truncation, a repair or a base
//! reaches all of them at once. A running replica and the replay of a WAL ([`crate::RestoredState`]) use the same
//! operations.
//!
//! The log includes entries that are not durable yet, and does not know which these are. It does not know the roles
//! either: the caller decides whether an entry may be appended, committed or truncated.

use crate::codec::{DecodeError, NumberReader, put};
use crate::membership::{Configuration, Reconfiguration};
use crate::state::base::Base;
use crate::state::checkpoint::LoadError;
use crate::state::configurations::Configurations;
use crate::state::damage::Damage;
use crate::state::ends::EndOffsets;
use crate::state::generations::{GenerationStart, Generations};
use crate::state::history::StateHistory;
use crate::state::index_set::IndexSet;
use crate::state::log_size::LogSize;
use crate::state::log_start::LogStarts;
use crate::state::partition::PartitionState;
use crate::state::sessions::{SessionFault, Sessions};
use crate::state::snapshot_meta::SnapshotMeta;
use core::time::Duration;
use std::sync::Arc;
use tidelog_types::limits::KAFKA_RECORDS_MAX;
use tidelog_types::memory::{LazyBox, Prefetch};
use tidelog_types::{
    EntryMeta, Fence, Generation, Index, Monotonic, Offset, Position, RecordKind, ReplicatedMs, ResourceId,
    SessionKey, SessionRef, Ticket,
};

/// The log of one replica, without the entries' bytes.
#[derive(Clone, Debug, Default)]
pub struct Log {
    generations: Generations,
    ends: EndOffsets,
    history: StateHistory,
    sessions: Sessions,
    configurations: Configurations,
    damage: LazyBox<Damage>,
    starts: LogStarts,
    size: LogSize,
    /// An upper bound on the timestamp of every entry that was ever in this log.
    timestamp: ReplicatedMs,
    /// The commit index, at most the last index. It never falls.
    high_water: Index,
    /// The last entry that a durable snapshot of this node covers.
    snapshot: Position,
}

// Queries.
impl Log {
    /// The last entry, or the base if the log is empty.
    #[inline]
    pub fn last(&self) -> Position {
        self.generations.last()
    }

    /// The entry before the first one kept.
    pub fn base(&self) -> Position {
        self.generations.base()
    }

    pub(crate) fn high_water(&self) -> Index {
        self.high_water
    }

    /// The last entry that this node's durable snapshot covers; [`Position::ZERO`] if there is none.
    pub fn snapshot(&self) -> Position {
        self.snapshot
    }

    /// Returns the generation of the entry at `index`, or `None` if that entry is neither kept nor the log's base.
    #[inline]
    pub fn generation_at(&self, index: Index) -> Option<Generation> {
        self.generations.generation_at(index)
    }

    /// Whether `entry` is kept, or is the log's base.
    #[inline]
    pub(crate) fn contains(&self, entry: Position) -> bool {
        self.generation_at(entry.index) == Some(entry.generation)
    }

    /// Whether `entry` is known not to be in this log: neither with its bytes, nor damaged, nor removed from the log's
    /// beginning.
    pub fn denies(&self, entry: Position) -> bool {
        match self.generations.remembered_generation(entry.index) {
            Some(generation) => generation != entry.generation,
            None => entry.index > self.base().index,
        }
    }

    /// The partition's state after the last entry, which may still be truncated.
    #[inline]
    pub fn newest_state(&self) -> &PartitionState {
        self.history.newest()
    }

    pub(crate) fn committed_state(&self) -> &PartitionState {
        self.history.committed()
    }

    /// Returns the offset of the next record. It is unknown after an unknown entry, and directly after a base.
    #[inline(always)]
    pub fn next_offset(&self) -> Option<Offset> {
        self.ends.after(self.last().index)
    }

    /// Returns the offset after the entry `index`, if it is remembered. From the high-water mark on it is, unless the
    /// entry is unknown or is a base.
    pub fn end_after(&self, index: Index) -> Option<Offset> {
        let (first, offset) = self.boundary_up_to(Index(index.0.checked_add(1)?));
        (first == index.next()).then_some(offset)
    }

    /// Like `end_after`, with a lower bound if the offset is not remembered.
    #[inline]
    pub fn end_at_least(&self, index: Index) -> Offset {
        self.ends.after(index).unwrap_or_else(|| self.boundary_up_to(Index(index.0.saturating_add(1))).1)
    }

    /// Returns the highest index up to `first` whose first offset is remembered, and that offset.
    pub(crate) fn boundary_up_to(&self, first: Index) -> (Index, Offset) {
        let (before, end) = self.ends.known_up_to(first.prev());
        self.size.sampled_up_to(first).unwrap_or_default().max((before.next(), end))
    }

    /// Returns an entry at or before the one that holds `offset`: no earlier entry has a record from there on. For the
    /// log's end, it is the index after the last entry.
    pub fn index_at_or_before(&self, offset: Offset) -> Index {
        self.ends.last_below(offset).next().max(self.size.sampled_below(offset).unwrap_or_default())
    }

    /// Bytes of the log from the record at `offset` to its end, or a little more.
    pub fn bytes_from_offset(&self, offset: Offset) -> u64 {
        self.bytes_from(
            self.index_at_or_before(offset).max(self.starts.committed()).max(self.base().index.next()),
        )
    }

    /// Estimates the stored bytes of the records from `offset` on. Entries without records do not count.
    pub fn record_bytes_from(&self, offset: Offset) -> u64 {
        self.size.data_about(offset, self.end_at_least(self.last().index))
    }

    /// The first entry that stays when all log starts are committed.
    pub(crate) fn first_kept(&self) -> Index {
        self.starts.furthest().max(self.base().index.next())
    }

    /// The newest timestamp that this log has had.
    pub fn newest_timestamp(&self) -> ReplicatedMs {
        self.timestamp
    }

    /// Returns the entry of the configuration in force, or [`Position::ZERO`] for the initial one. Its index is the
    /// configuration's id.
    #[inline]
    pub fn configured_at(&self) -> Position {
        self.configurations.newest_at()
    }

    /// Whether a request is the next one of its session, and so is not in the log yet.
    pub fn is_next(&self, request: SessionRef) -> bool {
        self.sessions.is_next(request)
    }

    /// The client that has opened a session, if the log has that session.
    pub fn session_owner(&self, session: tidelog_types::SessionId) -> Option<tidelog_types::PrincipalId> {
        self.sessions.owner(session)
    }

    /// Whether a session that is opened under `key` at `now` would give the key's owner more than `limit` sessions.
    pub fn exceeds_sessions(&self, key: SessionKey, now: ReplicatedMs, limit: u64) -> bool {
        self.sessions().by_key(key, now).is_none() && self.sessions().of_same_owner(key, now) as u64 >= limit
    }

    /// Returns the highest token of a resource in the log, or 0 if there is none.
    pub fn newest_token(&self, resource: ResourceId) -> u64 {
        self.sessions.newest_token(resource)
    }

    /// The highest token of each resource that programs number themselves.
    pub fn own_tokens(&self) -> impl Iterator<Item = Fence> {
        self.sessions.own_tokens()
    }

    /// Returns the highest evicted token of any resource of the consistent core, or 0 if there is none. If a resource
    /// has no [newest token](Self::newest_token) here, a token up to this one may be proposed only after the core has
    /// confirmed that it is the resource's newest.
    pub fn token_floor(&self) -> u64 {
        self.sessions.token_floor()
    }

    /// Bytes of the log from `first` to its end, or a little more.
    pub fn bytes_from(&self, first: Index) -> u64 {
        self.size.bytes_from(first)
    }

    /// A count that rises by the bytes of each entry. A truncation or a base may lower it.
    #[inline]
    pub const fn appended_bytes(&self) -> u64 {
        self.size.appended_bytes()
    }

    /// Milliseconds of replicated time from the entry `first` to the last one, or a little more.
    pub fn ms_from(&self, first: Index) -> u64 {
        self.size.ms_from(first)
    }

    /// Returns the first index from which the log is at most `bytes` long, as far as is known.
    pub fn first_within_bytes(&self, bytes: u64) -> Index {
        self.size.first_within_bytes(bytes)
    }

    /// Returns the first index that is younger than `age` at the time `now`, as far as is known.
    pub fn first_younger_at(&self, now: ReplicatedMs, age: Duration) -> Index {
        let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        now.0.checked_sub(age).map_or(Index::ZERO, |time| self.size.first_after(ReplicatedMs(time)))
    }

    /// Whether any entry is damaged.
    #[inline]
    pub fn is_damaged(&self) -> bool {
        self.damage.allocated().is_some_and(|damage| !damage.is_empty())
    }

    /// Whether an entry is damaged, or a repair may be pending.
    #[inline]
    pub(crate) fn has_had_damage(&self) -> bool {
        self.damage.allocated().is_some()
    }

    /// The number of damaged entries.
    #[inline]
    pub fn damaged_entries(&self) -> u64 {
        if self.is_damaged() { self.damage.count() } else { 0 }
    }

    /// The number of damaged entries that may never have been durable.
    pub fn suspect_entries(&self) -> u64 {
        self.damage.suspects()
    }

    /// Returns the first damaged entry at or after `from`.
    #[inline]
    pub fn damaged_from(&self, from: Index) -> Option<Index> {
        self.damage.allocated()?.first_from(from)
    }

    /// Whether the entry's effects are known, because it was read before it was damaged or has been repaired.
    pub fn knows(&self, index: Index) -> bool {
        !self.sessions.is_unknown(index)
    }

    /// Returns the first entry at or after `from` whose effects are unknown.
    #[inline]
    pub fn unknown_from(&self, from: Index) -> Option<Index> {
        self.sessions.unknown().first_from(from).map(|(first, _)| first)
    }

    /// Returns an unknown entry that may have removed the records of the entry `from`. A trim removes only records
    /// before it, and a later trim includes it.
    pub fn unknown_trim_from(&self, mut from: Index) -> Option<Index> {
        loop {
            let trim = self.damage.trim_from(self.unknown_from(from)?, self.high_water)?;
            if !self.knows(trim) && !self.history.is_trimmed_after(trim) {
                return Some(trim);
            }
            from = trim.next();
        }
    }

    /// Whether entries were removed before their effects were known.
    #[inline(always)]
    pub(crate) fn has_forgotten(&self) -> bool {
        let is_removed = |lost: Index| lost <= self.base().index;
        self.unknown_from(Index(1)).is_some_and(is_removed)
            || self.configurations.unknown_from(Index(1)).is_some_and(is_removed)
    }

    /// Returns the first entry that the protocol cannot do without: its effect is unknown, or it is corrupt and may still
    /// have to be replicated in order to commit. A committed entry with a known effect is needed only by its readers.
    pub fn first_unusable(&self) -> Option<Index> {
        let configuration = self.configurations.unknown_from(self.configured_at().index.next());
        // A leader must also know the offset that follows its last entry.
        let end = if self.next_offset().is_some() { self.last().index.next() } else { self.last().index };
        let needed_from = self.high_water.next().min(end);
        [self.damaged_from(needed_from), self.unknown_from(Index(1)), configuration]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the last entry that a recovery from a lost quorum would keep, or `None` if it would have to drop entries
    /// that are known to be committed.
    pub fn recoverable_end(&self) -> Option<Position> {
        let end = self.first_unusable().map_or(self.last().index, Index::prev);
        // After a base, the state includes committed entries that the log may not have yet.
        let is_whole =
            end >= self.high_water.max(self.sessions.covered_to()) && self.ends.after(end).is_some();
        Some(Position::new(end, self.generation_at(end).filter(|_| is_whole)?))
    }

    /// Returns the first index at which an append, including its `prev`, differs from the committed entries.
    pub(crate) fn contradicted_by_append(&self, prev: Position, entries: &[EntryMeta]) -> Option<Index> {
        let all = core::iter::once(prev).chain(entries.iter().map(|entry| entry.position));
        let mut committed = all.take_while(|at| at.index <= self.high_water);
        let differs = |at: &Position| {
            self.generation_at(at.index).is_some_and(|generation| generation != at.generation)
        };
        committed.find(differs).map(|at| at.index)
    }

    /// Returns the first committed entry that is found to contradict `base`.
    pub(crate) fn contradicted_by_base(&self, base: &Base) -> Option<Index> {
        let differs = |at: &Index| match (self.generation_at(*at), base.generation_at(*at)) {
            (Some(own), Some(other)) => own != other,
            _ => false,
        };
        [base.start.index, self.high_water].into_iter().filter(|at| *at <= self.high_water).find(differs)
    }

    /// Returns the last entry named by `base` that this log also has. Everything up to it is committed.
    pub(crate) fn committed_by(&self, base: &Base) -> Index {
        let named = [base.told.position, base.start];
        named.into_iter().find(|at| self.contains(*at)).map_or(Index::ZERO, |at| at.index)
    }

    /// Returns the state up to `covered`, or `None` if it is no longer known.
    pub(crate) fn meta_at(&self, covered: Index, initial: &Arc<Configuration>) -> Option<SnapshotMeta> {
        Some(SnapshotMeta {
            position: Position::new(covered, self.generation_at(covered)?),
            timestamp: self.timestamp,
            log_start: self.starts.committed().min(covered),
            configuration: self.configurations.at(covered, initial)?,
            runs: self.generations.runs_to(covered).to_vec(),
            sessions: self.sessions.as_of(covered)?,
            end: self.end_after(covered)?,
            state: self.history.as_of(covered)?,
        })
    }

    pub(crate) fn generations(&self) -> &Generations {
        &self.generations
    }

    pub(crate) fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    pub(crate) fn configurations(&self) -> &Configurations {
        &self.configurations
    }

    pub(crate) fn damage(&self) -> &Damage {
        &self.damage
    }

    pub(crate) fn starts(&self) -> &LogStarts {
        &self.starts
    }

    pub(crate) fn size(&self) -> &LogSize {
        &self.size
    }
}

// Changes.
impl Log {
    /// Creates a log that begins after a snapshot. Everything up to there is committed.
    pub(crate) fn after_snapshot(meta: SnapshotMeta) -> Log {
        let SnapshotMeta { position, timestamp, log_start, configuration, runs, sessions, end, state } = meta;
        let mut ends = EndOffsets::default();
        ends.note(position.index, end);
        Log {
            ends,
            history: StateHistory::at(&state, position.index),
            sessions,
            configurations: Configurations::from(configuration),
            starts: LogStarts::at(log_start),
            size: LogSize::begin(position.index, timestamp),
            timestamp,
            snapshot: position,
            ..Log::after(position, runs)
        }
    }

    /// Creates a log without entries after `start`, which is committed. `runs` end with that entry's.
    fn after(start: Position, runs: Vec<GenerationStart>) -> Log {
        let mut generations = Generations::at(start, runs);
        generations.restart_after(start.index);
        Log { generations, high_water: start.index, ..Log::default() }
    }

    /// Drops all entries, and begins after `base`.
    pub(crate) fn restart(&mut self, base: &Base) {
        let Base { start, log_start, configuration, told } = base;
        let runs = told.runs.iter().take_while(|run| run.first <= start.index).copied().collect();
        let sessions = Sessions::adopt(&told.sessions, told.position.index);
        let mut ends = self.committed_end();
        if told.position == *start {
            ends.note(start.index, told.end);
        } else {
            ends.expect(told.position, told.end);
        }
        *self = Log {
            ends,
            history: StateHistory::at(&told.state, told.position.index),
            size: LogSize::begin(start.index, sessions.time_at(start.index).unwrap_or_default()),
            sessions,
            configurations: Configurations::from(configuration.clone()),
            starts: LogStarts::at(*log_start),
            timestamp: self.timestamp.max(told.timestamp),
            snapshot: self.snapshot,
            ..Log::after(*start, runs)
        };
    }

    /// Returns the ends that outlive a restart: only the committed one, so that the end for readers never falls.
    fn committed_end(&self) -> EndOffsets {
        let (first, offset) = self.boundary_up_to(self.high_water.next());
        let mut ends = EndOffsets::default();
        ends.note(first.prev(), offset);
        ends
    }

    /// Like `restart`, for a base of which only the position is known.
    pub(crate) fn restart_unknown(&mut self, start: Position) {
        *self = Log {
            ends: self.committed_end(),
            history: StateHistory::at(self.committed_state(), Index::ZERO),
            size: LogSize::begin(start.index, ReplicatedMs::default()),
            timestamp: self.timestamp,
            snapshot: self.snapshot,
            ..Log::after(start, vec![GenerationStart { first: start.index, generation: start.generation }])
        };
        self.sessions.append_unknown(Index(1), start.index);
        self.configurations.lose(start.index);
    }

    /// Replaces the configurations by the newest one of `other`. A removed replica keeps that in its empty log.
    pub(crate) fn copy_newest_configuration(&mut self, other: &Log) {
        self.configurations = other.configurations.newest_only();
    }

    /// Appends the next entry. The content of a configuration entry follows with [`Self::configure`].
    ///
    /// # Errors
    /// If the entry does not fit its session, or does not begin at the log's end. It is not appended then.
    #[inline(always)]
    pub(crate) fn append(&mut self, entry: &EntryMeta) -> Result<(), SessionFault> {
        self.ends
            .check_next(entry)
            .map_err(|expected| SessionFault::Offset { expected, found: entry.offset })?;
        self.sessions.apply(entry, self.high_water)?;
        self.push(entry);
        Ok(())
    }

    /// Appends a leader's entries, all or none. Returns false if no correct leader would create them. `change_at` gives
    /// the content of a configuration entry.
    pub(crate) fn append_all<'a>(
        &mut self,
        entries: &[EntryMeta],
        change_at: impl Fn(Index) -> Option<&'a Reconfiguration>,
        initial: &Configuration,
    ) -> bool {
        let begins = entries.first().is_none_or(|first| self.ends.check_next(first).is_ok());
        if !begins || !entries.is_sorted_by(|entry, next| entry.offsets().end == next.offset) {
            return false;
        }
        for entry in entries {
            if self.sessions.apply_unsettled(entry, self.high_water).is_err()
                || !self.take_change(entry, change_at(entry.position.index), initial)
            {
                self.sessions.truncate(self.last().index);
                self.configurations.truncate(self.last().index);
                return false;
            }
        }
        self.sessions.settle_time(self.high_water);
        for entry in entries {
            self.push(entry);
        }
        true
    }

    /// Records the entry's configuration, if it has one. Returns false if no correct leader would create it.
    fn take_change(
        &mut self,
        entry: &EntryMeta,
        change: Option<&Reconfiguration>,
        initial: &Configuration,
    ) -> bool {
        let Some(change) = change else { return entry.kind != RecordKind::Configuration };
        let fits = entry.kind == RecordKind::Configuration
            && self.configurations.fits(change, Some(initial))
            && self.configured_at().index < entry.position.index;
        if fits {
            self.configure(entry.position, change.configuration.clone());
        }
        fits
    }

    /// Appends an entry that the sessions have accepted.
    #[inline(always)]
    pub(super) fn push(&mut self, entry: &EntryMeta) {
        self.generations.push(entry.position);
        self.ends.insert(entry, self.high_water);
        self.history.insert(entry);
        self.starts.push(entry);
        self.size.push(entry);
        self.timestamp = self.timestamp.max(entry.timestamp);
    }

    /// Records the content of the configuration entry that was appended at `at`.
    pub(crate) fn configure(&mut self, at: Position, configuration: Configuration) {
        self.configurations.push(at, configuration);
    }

    /// Appends the entries from `first` to `last`, all of one generation, whose effects are unknown.
    pub(crate) fn append_unknown(&mut self, first: Position, last: Index) {
        self.generations.push_run(first, last);
        self.ends.skip(first, last);
        self.sessions.append_unknown(first.index, last);
    }

    /// Raises the high-water mark to at least `mark`. The changes up to there take effect.
    #[inline(always)]
    pub(crate) fn commit(&mut self, mark: Index) {
        self.high_water = self.high_water.max(mark);
        self.starts.commit(self.high_water);
        self.history.commit(self.high_water, || self.sessions.first_unknown());
    }

    /// Evicts committed tokens of the consistent core while more than `kept` resources have one.
    #[inline]
    pub(crate) fn forget_tokens(&mut self, kept: usize) {
        self.sessions.forget_tokens(kept, self.high_water);
    }

    /// Removes everything above `keep`.
    pub(crate) fn truncate(&mut self, keep: Index) {
        self.generations.truncate(keep);
        self.ends.truncate(keep);
        self.history.truncate(keep);
        self.sessions.truncate(keep);
        self.configurations.truncate(keep);
        self.starts.truncate(keep);
        self.size.truncate(keep);
        if let Some(damage) = self.damage.used() {
            damage.truncate(keep);
        }
    }

    /// Drops the entries below `first`, without checking that they are covered.
    pub(crate) fn drop_below(&mut self, first: Index) {
        self.generations.restart_after(first.prev());
        self.configurations.forget(first.prev(), self.high_water);
        self.size.begin_at(first);
        if let Some(damage) = self.damage.used() {
            damage.discard_below(first);
        }
    }

    /// Records that a durable snapshot covers the entries up to `covered`.
    pub(crate) fn mark_snapshot(&mut self, covered: Position) {
        self.snapshot = covered;
    }

    /// Records that the bytes of the entries from `first` to `last` are lost.
    pub(crate) fn mark_damaged(&mut self, first: Index, last: Index) {
        self.damage.insert(first, last);
    }

    /// Records that the state machine no longer needs the bytes of the entries up to `applied`.
    pub(crate) fn note_applied(&mut self, applied: Index) {
        self.damage.applied = applied;
    }

    /// Like `mark_damaged`, for entries that may never have been durable.
    pub(crate) fn mark_suspect(&mut self, first: Index, last: Index) {
        self.damage.insert_suspect(first, last);
    }

    /// Marks the first uncommitted suspect entry as the start of a torn write, if `was_written` holds for it.
    pub(crate) fn mark_torn(&mut self, was_written: impl Fn(Index) -> bool) {
        if let Some(damage) = self.damage.used() {
            damage.torn = damage.suspect_from(self.high_water.next()).filter(|first| was_written(*first));
        }
    }

    /// Records that the damaged entry at `index` is a configuration with unknown content.
    pub(crate) fn lose_configuration(&mut self, index: Index) {
        if self.damage.contains(index) {
            self.configurations.lose(index);
        }
    }

    /// Records that the damaged entry at `index` removes records.
    pub(crate) fn lose_trim(&mut self, index: Index) {
        if self.damage.contains(index) {
            self.damage.note_trim(index);
        }
    }

    /// Takes the effects of a damaged entry from a good copy. The entry stays damaged until its repair is durable. The
    /// content of a configuration entry follows with [`Self::patch_configuration`].
    ///
    /// # Errors
    /// If the copy does not fit its session, or the offsets around it.
    pub(crate) fn patch(&mut self, entry: &EntryMeta) -> Result<(), SessionFault> {
        self.ends
            .check_repaired(entry)
            .map_err(|expected| SessionFault::Offset { expected, found: entry.offset })?;
        self.sessions.patch(entry, self.high_water)?;
        self.timestamp = self.timestamp.max(entry.timestamp);
        self.ends.insert(entry, self.high_water);
        self.history.insert(entry);
        self.starts.push(entry);
        self.commit(self.high_water);
        Ok(())
    }

    /// Continues as if the unknown entries, which must be committed, had no effect. They stay corrupt, so reads of them fail.
    pub(crate) fn skip_unknown(&mut self) {
        // If the log ends with unknown entries, their records may have any offsets. None of those is used again.
        let last = self.last().index;
        let (known, end) = self.ends.known_up_to(last);
        self.ends.note(last, end.plus((last.0 - known.0).saturating_mul(KAFKA_RECORDS_MAX.into())));
        // An unknown entry may be the trim that allowed the removal of the first entries.
        if self.base().index > self.snapshot.index {
            self.starts.raise(self.base().index.next());
        }
        self.sessions.skip_unknown(self.high_water);
        self.commit(self.high_water);
    }

    /// Records the content of a repaired configuration entry.
    pub(crate) fn patch_configuration(&mut self, at: Position, configuration: Configuration) {
        self.configurations.find(at, configuration);
    }

    /// Records that a good copy of the entry at `index` is durable.
    pub(crate) fn mark_repaired(&mut self, index: Index) {
        self.damage.remove(index, index);
    }

    /// Forgets the damage of the committed entries whose effects are known.
    pub(crate) fn forget_known_damage(&mut self) {
        let mut from = Index(1);
        while let Some((first, last)) =
            self.damage.run_from(from).filter(|(first, _)| *first <= self.high_water)
        {
            let last = last.min(self.high_water);
            let kept = [
                self.unknown_from(first),
                self.configurations.unknown_from(first),
                self.damage.suspect_from(first),
            ];
            let end = kept.into_iter().flatten().fold(last.next(), Index::min);
            if end > first {
                self.damage.remove(first, end.prev());
            }
            from = end.max(first.next());
        }
    }

    /// Records that the step `ticket` rewrites the entries from `first` to `last`.
    pub(crate) fn begin_repair(&mut self, ticket: Ticket, first: Index, last: Index) {
        self.damage.repair(ticket, first, last);
    }

    /// Completes the repairs up to `ticket`, which is durable.
    #[inline]
    pub(crate) fn finish_repairs(&mut self, ticket: Ticket) {
        if let Some(damage) = self.damage.used() {
            damage.report(ticket);
        }
    }

    /// Returns the time at which a call first saw the present damage above the high-water mark, if there is any.
    pub(crate) fn blocked_since(&mut self, now: Monotonic) -> Option<Monotonic> {
        self.damage.used()?.first_seen_at(self.high_water.next(), now)
    }

    /// Restores the effects of unknown entries from this node's durable snapshot. Returns false, and changes nothing,
    /// if the snapshot is of another log.
    pub(crate) fn recall_snapshot(&mut self, meta: &SnapshotMeta) -> bool {
        let end = meta.position();
        if end != self.snapshot || !self.recall(meta, self.high_water) {
            return false;
        }
        self.generations.recall(&meta.runs);
        self.timestamp = self.timestamp.max(meta.timestamp);
        self.starts.raise(meta.log_start);
        self.configurations.recall(&meta.configuration, end.index);
        true
    }

    /// Resolves the unknown entries that `meta` covers. Returns false, and changes nothing, if it is of another log.
    fn recall(&mut self, meta: &SnapshotMeta, high_water: Index) -> bool {
        let end = meta.position.index;
        let helps = self.sessions.first_unknown().is_some_and(|first| first <= end);
        if !self.sessions.recall(&meta.sessions, end, high_water) {
            return false;
        }
        if helps {
            self.ends.note(end, meta.end);
            self.history.recall(&meta.state, end, self.high_water);
        }
        true
    }

    /// Restores the effects of unknown entries from a base whose entry is in this log. Returns false, and changes
    /// nothing, if the base contradicts the log.
    pub(crate) fn recall_base(&mut self, base: &Base) -> bool {
        let (start, told) = (base.start.index, &base.told);
        let end = told.position;
        if self.unknown_from(Index(1)).is_some_and(|first| first <= start) {
            let high_water = self.high_water.max(self.committed_by(base));
            if !self.contains(end) {
                // The log ends before that entry, or will be truncated before it gets it.
                self.sessions = Sessions::adopt(&told.sessions, end.index);
                self.history = StateHistory::at(&told.state, end.index);
                self.ends.expect(end, told.end);
            } else if !self.recall(told, high_water) {
                return false;
            } else {
                self.configurations.recall(&base.configuration, start);
                self.configurations.recall(&told.configuration, end.index);
                self.starts.raise(told.log_start);
            }
        }
        self.generations.recall(&told.runs);
        self.configurations.recall(&base.configuration, start);
        self.starts.raise(base.log_start);
        self.timestamp = self.timestamp.max(told.timestamp);
        true
    }

    /// Ends the replay of a WAL: the committed changes take effect, and repaired damage leaves no trace.
    pub(crate) fn finish_replay(&mut self) {
        self.commit(self.high_water);
        self.damage.shrink_if(Damage::is_empty);
    }

    /// Appends the log's part of a checkpoint, without the configurations. `snapshot` and `base` replace the log's own,
    /// which lag while their marks are not durable.
    pub(super) fn encode(&self, snapshot: Position, base: Index, out: &mut Vec<u8>) {
        let runs = self.generations.runs_to(self.last().index);
        for number in [
            self.high_water.0,
            self.timestamp.0,
            snapshot.index.0,
            snapshot.generation.0,
            base.0,
            self.last().index.0,
            runs.len() as u64,
        ] {
            put(out, number);
        }
        for run in runs {
            put(out, run.first.0);
            put(out, run.generation.0);
        }
        self.starts.encode(out);
        self.size.encode(out);
        self.damage.encode(out);
        self.sessions.unknown().encode(out);
        self.sessions.encode_compacted(self.high_water, base, out);
        self.ends.encode(self.high_water, out);
        self.history.encode(self.high_water, self.sessions.first_unknown(), out);
    }

    /// Reads the bytes of `encode`.
    pub(super) fn decode(input: &mut NumberReader<'_>) -> Result<Log, LoadError> {
        let (high_water, timestamp) = (Index(input.number()?), ReplicatedMs(input.number()?));
        let snapshot = Position::new(Index(input.number()?), Generation(input.number()?));
        let (base, last) = (Index(input.number()?), Index(input.number()?));
        let mut runs = Vec::new();
        for _ in 0..input.count(16)? {
            runs.push(GenerationStart {
                first: Index(input.number()?),
                generation: Generation(input.number()?),
            });
        }
        let generations =
            Generations::of_saved(runs, base, last).ok_or(LoadError::Contradiction("generations"))?;
        let starts = LogStarts::decode(input)?;
        let size = LogSize::decode(input)?;
        let damage = Damage::decode(input, last)?.into();
        let unknown = IndexSet::decode(input, last)?;
        let sessions = Sessions::decode(input, last, unknown)?;
        let (ends, history) = (EndOffsets::decode(input, last)?, StateHistory::decode(input, last)?);
        let configurations = Configurations::default();
        Ok(Log {
            generations,
            ends,
            history,
            sessions,
            configurations,
            damage,
            starts,
            size,
            timestamp,
            high_water,
            snapshot,
        })
    }

    /// Reads the configurations, which end a checkpoint. A `removed` replica keeps one, but no entries.
    pub(super) fn decode_configurations(
        &mut self,
        input: &mut NumberReader<'_>,
        removed: bool,
    ) -> Result<(), DecodeError> {
        let last = if removed { Index(u64::MAX) } else { self.last().index };
        self.configurations = Configurations::decode(input, last)?;
        Ok(())
    }

    /// Prefetches the memory that the next entry touches.
    #[inline(always)]
    pub(crate) fn prefetch<P: Prefetch>(&self) {
        self.ends.prefetch::<P>();
        self.size.prefetch::<P>();
        self.sessions.prefetch::<P>();
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.generations.shrink();
        self.ends.shrink(self.high_water);
        self.history.settle(0, self.sessions.first_unknown());
        self.size.shrink();
        self.sessions.shrink(self.high_water);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{log_start, session, with};
    use tidelog_types::{NodeId, Sequence, SessionId};

    fn position(index: u64) -> Position {
        Position::new(Index(index), Generation(1))
    }

    fn entry(index: u64) -> EntryMeta {
        crate::fixtures::entry(index, 1, u64::from(index > 1))
    }

    fn request(sequence: u64) -> SessionRef {
        SessionRef { session: SessionId(1), sequence: Sequence(sequence) }
    }

    fn initial() -> Configuration {
        Configuration::new(vec![NodeId(1)])
    }

    /// Returns a log whose only entry opens a session.
    fn opened() -> Log {
        let mut log = Log::default();
        log.append(&with(session(7), entry(1))).unwrap();
        log
    }

    #[test]
    fn a_truncation_undoes_all_effects_of_its_entries_but_the_time() {
        let mut log = opened();
        log.append(&EntryMeta { session: Some(request(1)), ..entry(2) }).unwrap();
        log.append(&with(log_start(2), entry(3))).unwrap();
        log.append(&EntryMeta { kind: RecordKind::Configuration, ..entry(4) }).unwrap();
        log.configure(position(4), initial());
        log.mark_damaged(Index(2), Index(3));
        log.truncate(Index(1));
        assert_eq!((log.last(), log.configured_at()), (position(1), Position::ZERO));
        assert!(log.is_next(request(1)) && !log.is_damaged() && !log.starts().is_pending());
        assert_eq!((log.next_offset(), log.newest_state().start()), (Some(Offset(1)), Offset::ZERO));
        assert_eq!(log.newest_timestamp(), ReplicatedMs(40));
    }

    #[test]
    fn the_entries_of_one_append_are_taken_all_or_none() {
        let mut log = opened();
        let first = EntryMeta { session: Some(request(1)), ..entry(2) };
        let after_a_gap = EntryMeta { session: Some(request(3)), ..entry(3) };
        let without_content = EntryMeta { kind: RecordKind::Configuration, ..entry(3) };
        let at_another_offset = EntryMeta { offset: Offset(3), ..entry(3) };
        assert!(!log.append_all(&[EntryMeta { offset: Offset(0), ..first }], |_| None, &initial()));
        for second in [after_a_gap, without_content, at_another_offset] {
            assert!(!log.append_all(&[first, second], |_| None, &initial()));
            assert!(log.last() == position(1) && log.is_next(request(1)));
        }
        assert!(log.append_all(&[first, entry(3)], |_| None, &initial()));
        assert!(log.last() == position(3) && log.is_next(request(2)));
    }

    #[test]
    fn a_recovery_drops_damaged_entries_only_if_they_are_not_committed() {
        let mut log = opened();
        assert!(log.append_all(&[entry(2), entry(3)], |_| None, &initial()));
        log.mark_damaged(Index(3), Index(3));
        assert_eq!(log.recoverable_end(), Some(position(2)));
        log.commit(Index(3));
        assert_eq!(log.recoverable_end(), Some(position(3)), "its effect is known, so it keeps its place");
        log.append_unknown(position(4), Index(4));
        log.mark_damaged(Index(4), Index(4));
        assert_eq!(log.recoverable_end(), Some(position(3)));
        log.commit(Index(4));
        assert_eq!(log.recoverable_end(), None);
        log.patch(&entry(4)).unwrap();
        log.begin_repair(Ticket(5), Index(4), Index(4));
        log.finish_repairs(Ticket(5));
        assert_eq!(log.recoverable_end(), Some(position(4)));
    }
}
