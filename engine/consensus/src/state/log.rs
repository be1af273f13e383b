//! A partition's log as the protocol sees it: all state that is derived from its entries, but not their bytes.
//!
//! The components must describe the same entries, so only [`Log`] changes them: an append, a truncation, a repair or a
//! snapshot point updates all of them at once. A running replica and the replay of a WAL ([`crate::RestoredState`]) use
//! the same operations.
//!
//! The log includes entries that are not durable yet, and does not know which these are. It does not know the replica's
//! role either, so the caller decides whether an entry may be appended, committed or truncated.
//!
//! The *snapshot point* is the last entry before the retained log. An entry is *unknown* if it was corrupt before this
//! replica read it, so that its offsets and its effects on the state are not known.

use crate::codec::{DecodeError, NumberReader, put_u64};
use crate::membership::{Configuration, Reconfiguration};
use crate::state::checkpoint::LoadError;
use crate::state::configurations::Configurations;
use crate::state::corruption::Corruption;
use crate::state::end_offsets::EndOffsets;
use crate::state::generations::{GenerationStart, Generations};
use crate::state::history::StateHistory;
use crate::state::index_set::IndexSet;
use crate::state::log_size::LogSize;
use crate::state::log_start::LogStarts;
use crate::state::partition::PartitionState;
use crate::state::sessions::{SessionFault, Sessions};
use crate::state::snapshot_meta::SnapshotMeta;
use crate::state::snapshot_point::SnapshotPoint;
use core::time::Duration;
use std::sync::Arc;
use tidelog_types::limits::KAFKA_RECORDS_MAX;
use tidelog_types::memory::LazyBox;
use tidelog_types::{
    EntryMeta, Fence, Generation, Index, Monotonic, Offset, Position, RecordKind, ReplicatedMs, ResourceId,
    SessionKey, SessionRef, Ticket,
};

/// The log of one replica, without the entries' bytes.
#[derive(Clone, Debug, Default)]
pub struct Log {
    generations: Generations,
    end_offsets: EndOffsets,
    history: StateHistory,
    sessions: Sessions,
    configurations: Configurations,
    corruption: LazyBox<Corruption>,
    log_starts: LogStarts,
    size: LogSize,
    /// An upper bound on the timestamp of every entry that was ever in this log.
    timestamp: ReplicatedMs,
    /// The commit index, which is at most the last index. It never decreases.
    high_water: Index,
    /// The last entry that a durable snapshot of this node covers.
    snapshot: Position,
}

// Queries.
impl Log {
    /// The last entry, or the snapshot point if the log is empty.
    #[inline]
    pub fn last(&self) -> Position {
        self.generations.last()
    }

    /// The last entry before the retained log.
    pub fn snapshot_point(&self) -> Position {
        self.generations.snapshot_point()
    }

    pub(crate) fn high_water(&self) -> Index {
        self.high_water
    }

    /// The last entry that this node's durable snapshot covers; [`Position::ZERO`] if there is none.
    pub fn snapshot(&self) -> Position {
        self.snapshot
    }

    /// Returns the generation of the entry at `index`, or `None` if that entry is neither retained nor the snapshot
    /// point.
    #[inline]
    pub fn generation_at(&self, index: Index) -> Option<Generation> {
        self.generations.generation_at(index)
    }

    /// Whether `entry` is retained, or is the snapshot point.
    #[inline]
    pub(crate) fn contains(&self, entry: Position) -> bool {
        self.generation_at(entry.index) == Some(entry.generation)
    }

    /// Whether `entry` is known not to be in this log: it is not here intact, not here corrupt, and was not trimmed
    /// from the start of the log.
    pub fn denies(&self, entry: Position) -> bool {
        match self.generations.remembered_generation(entry.index) {
            Some(generation) => generation != entry.generation,
            None => entry.index > self.snapshot_point().index,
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

    /// Returns the offset of the next record. It is not known after an unknown entry, or directly after a snapshot
    /// point.
    #[inline]
    pub fn next_offset(&self) -> Option<Offset> {
        self.end_offsets.end_of(self.last().index)
    }

    /// Returns the offset after the entry `index`, if it is remembered. It always is from the high-water mark on,
    /// unless the entry is unknown or is a snapshot point.
    pub fn end_after(&self, index: Index) -> Option<Offset> {
        let (first, offset) = self.boundary_up_to(Index(index.0.checked_add(1)?));
        (first == index.next()).then_some(offset)
    }

    /// Like `end_after`, but returns a lower bound if the offset is not remembered.
    #[inline]
    pub fn end_at_least(&self, index: Index) -> Offset {
        self.end_offsets
            .end_of(index)
            .unwrap_or_else(|| self.boundary_up_to(Index(index.0.saturating_add(1))).1)
    }

    /// Returns the highest index up to `first` whose first offset is remembered, and that offset.
    pub(crate) fn boundary_up_to(&self, first: Index) -> (Index, Offset) {
        let (previous, end) = self.end_offsets.known_up_to(first.prev());
        self.size.sampled_up_to(first).unwrap_or_default().max((previous.next(), end))
    }

    /// Returns an entry at or before the one that holds `offset`, such that no earlier entry has a record at or after
    /// `offset`. For the end of the log, it is the index after the last entry.
    pub fn index_at_or_before(&self, offset: Offset) -> Index {
        self.end_offsets.last_below(offset).next().max(self.size.sampled_below(offset).unwrap_or_default())
    }

    /// The size in bytes of the log from the record at `offset` to its end. The result may be slightly too high.
    pub fn bytes_from_offset(&self, offset: Offset) -> u64 {
        self.bytes_from(
            self.index_at_or_before(offset)
                .max(self.log_starts.committed())
                .max(self.snapshot_point().index.next()),
        )
    }

    /// Estimates the stored bytes of the records from `offset` on. Entries without records do not count.
    pub fn record_bytes_from(&self, offset: Offset) -> u64 {
        self.size.estimate_data_bytes(offset, self.end_at_least(self.last().index))
    }

    /// The first entry that is retained once all log starts are committed.
    pub(crate) fn first_retained(&self) -> Index {
        self.log_starts.highest().max(self.snapshot_point().index.next())
    }

    /// The highest timestamp of any entry that was ever in this log.
    pub fn newest_timestamp(&self) -> ReplicatedMs {
        self.timestamp
    }

    /// Returns the position of the configuration in force, or [`Position::ZERO`] for the initial one. Its index is the
    /// configuration's id.
    #[inline]
    pub fn configured_at(&self) -> Position {
        self.configurations.newest_at()
    }

    /// Whether a request is the next one of its session, and so is not in the log yet.
    pub fn is_next_in_session(&self, request: SessionRef) -> bool {
        self.sessions.is_next(request)
    }

    /// The client that opened a session, if the log has that session.
    pub fn session_owner(&self, session: tidelog_types::SessionId) -> Option<tidelog_types::PrincipalId> {
        self.sessions.owner(session)
    }

    /// Whether opening a session under `key` at `now` would give the key's owner more than `limit` sessions.
    pub fn exceeds_sessions(&self, key: SessionKey, now: ReplicatedMs, limit: u64) -> bool {
        self.sessions().find_by_key(key, now).is_none()
            && self.sessions().count_for_owner(key, now) as u64 >= limit
    }

    /// Returns the highest fencing token of a resource in the log, or 0 if there is none.
    pub fn newest_token(&self, resource: ResourceId) -> u64 {
        self.sessions.newest_token(resource)
    }

    /// The highest fencing token of each resource that the application numbers itself.
    pub fn application_tokens(&self) -> impl Iterator<Item = Fence> {
        self.sessions.application_tokens()
    }

    /// Returns the highest evicted fencing token of any resource of the consistent core, or 0 if there is none. If a
    /// resource has no [newest token](Self::newest_token) here, a token up to this value may be proposed only after the
    /// core has confirmed that it is the resource's newest.
    pub fn token_floor(&self) -> u64 {
        self.sessions.token_floor()
    }

    /// The size in bytes of the log from `first` to its end. The result may be slightly too high.
    pub fn bytes_from(&self, first: Index) -> u64 {
        self.size.bytes_from(first)
    }

    /// A counter that grows by the size of each appended entry. A truncation or a snapshot point may lower it.
    #[inline]
    pub const fn appended_bytes(&self) -> u64 {
        self.size.appended_bytes()
    }

    /// The replicated time in milliseconds from the entry `first` to the last entry. The result may be slightly too
    /// high.
    pub fn ms_from(&self, first: Index) -> u64 {
        self.size.ms_from(first)
    }

    /// Returns the first index from which the log is at most `bytes` long, as far as the size samples show.
    pub fn first_within_bytes(&self, bytes: u64) -> Index {
        self.size.first_within_bytes(bytes)
    }

    /// Returns the first index that is younger than `age` at the time `now`, as far as the size samples show.
    pub fn first_younger_at(&self, now: ReplicatedMs, age: Duration) -> Index {
        let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        now.0.checked_sub(age).map_or(Index::ZERO, |time| self.size.first_newer_than(ReplicatedMs(time)))
    }

    /// Whether any entry is corrupt.
    #[inline]
    pub fn is_corrupt(&self) -> bool {
        self.corruption.allocated().is_some_and(|corruption| !corruption.is_empty())
    }

    /// Whether an entry is corrupt, or a repair may be pending.
    #[inline]
    pub(crate) fn has_had_corruption(&self) -> bool {
        self.corruption.allocated().is_some()
    }

    /// The number of corrupt entries.
    #[inline]
    pub fn corrupt_entries(&self) -> u64 {
        if self.is_corrupt() { self.corruption.count() } else { 0 }
    }

    /// The number of corrupt entries that may never have been durable.
    pub fn suspect_entries(&self) -> u64 {
        self.corruption.suspect_count()
    }

    /// Returns the first corrupt entry at or after `from`.
    #[inline]
    pub fn corrupt_from(&self, from: Index) -> Option<Index> {
        self.corruption.allocated()?.first_from(from)
    }

    /// Whether the entry's effects are known, because it was read before it became corrupt or has been repaired.
    pub fn is_known(&self, index: Index) -> bool {
        !self.sessions.is_unknown(index)
    }

    /// Returns the first entry at or after `from` whose effects are unknown.
    #[inline]
    pub fn unknown_from(&self, from: Index) -> Option<Index> {
        self.sessions.unknown().first_from(from).map(|(first, _)| first)
    }

    /// Returns an unknown entry that may have removed the records of the entry `from`. A trim removes only records
    /// before itself, and a later trim supersedes it.
    pub fn unknown_trim_from(&self, mut from: Index) -> Option<Index> {
        loop {
            let trim = self.corruption.trim_from(self.unknown_from(from)?, self.high_water)?;
            if !self.is_known(trim) && !self.history.is_trimmed_after(trim) {
                return Some(trim);
            }
            from = trim.next();
        }
    }

    /// Whether entries were removed before their effects were known.
    #[inline]
    pub(crate) fn has_removed_unknown_entries(&self) -> bool {
        let is_removed = |index: Index| index <= self.snapshot_point().index;
        self.unknown_from(Index(1)).is_some_and(is_removed)
            || self.configurations.unknown_from(Index(1)).is_some_and(is_removed)
    }

    /// Returns the first entry that the protocol needs but cannot use: either its effect is unknown, or it is corrupt
    /// and may still have to be replicated in order to commit. A committed entry with a known effect is needed only by
    /// its readers.
    pub fn first_unusable(&self) -> Option<Index> {
        let configuration = self.configurations.unknown_from(self.configured_at().index.next());
        // A leader must also know the offset that follows its last entry.
        let end = if self.next_offset().is_some() { self.last().index.next() } else { self.last().index };
        let needed_from = self.high_water.next().min(end);
        [self.corrupt_from(needed_from), self.unknown_from(Index(1)), configuration]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the last entry that a recovery from a lost quorum would retain, or `None` if it would have to drop
    /// entries that are known to be committed.
    pub fn recoverable_end(&self) -> Option<Position> {
        let end = self.first_unusable().map_or(self.last().index, Index::prev);
        // After a snapshot point is installed, the state includes committed entries that the log may not have yet.
        let is_complete =
            end >= self.high_water.max(self.sessions.covered_to()) && self.end_offsets.end_of(end).is_some();
        Some(Position::new(end, self.generation_at(end).filter(|_| is_complete)?))
    }

    /// Returns the first index at which an append, including its `prev`, differs from the committed entries.
    pub(crate) fn contradicted_by_append(&self, prev: Position, entries: &[EntryMeta]) -> Option<Index> {
        let positions = core::iter::once(prev).chain(entries.iter().map(|entry| entry.position));
        let mut committed = positions.take_while(|position| position.index <= self.high_water);
        let differs = |position: &Position| {
            self.generation_at(position.index).is_some_and(|generation| generation != position.generation)
        };
        committed.find(differs).map(|position| position.index)
    }

    /// Returns the first committed entry that is found to contradict `point`.
    pub(crate) fn contradicted_by_snapshot_point(&self, point: &SnapshotPoint) -> Option<Index> {
        let differs = |index: &Index| match (self.generation_at(*index), point.generation_at(*index)) {
            (Some(local), Some(remote)) => local != remote,
            _ => false,
        };
        [point.start.index, self.high_water]
            .into_iter()
            .filter(|index| *index <= self.high_water)
            .find(differs)
    }

    /// Returns the last entry named by `point` that this log also has. Everything up to that entry is committed.
    pub(crate) fn committed_by(&self, point: &SnapshotPoint) -> Index {
        let named = [point.snapshot_meta.position, point.start];
        named
            .into_iter()
            .find(|position| self.contains(*position))
            .map_or(Index::ZERO, |position| position.index)
    }

    /// Returns the snapshot metadata up to `covered`, or `None` if the state at that entry is no longer known.
    pub(crate) fn snapshot_meta_at(
        &self,
        covered: Index,
        initial: &Arc<Configuration>,
    ) -> Option<SnapshotMeta> {
        Some(SnapshotMeta {
            position: Position::new(covered, self.generation_at(covered)?),
            timestamp: self.timestamp,
            log_start: self.log_starts.committed().min(covered),
            configuration: self.configurations.at(covered, initial)?,
            generation_starts: self.generations.runs_to(covered).to_vec(),
            sessions: self.sessions.as_of(covered)?,
            end_offset: self.end_after(covered)?,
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

    pub(crate) fn corruption(&self) -> &Corruption {
        &self.corruption
    }

    pub(crate) fn log_starts(&self) -> &LogStarts {
        &self.log_starts
    }

    pub(crate) fn size(&self) -> &LogSize {
        &self.size
    }
}

// Mutations.
impl Log {
    /// Creates a log that begins after a snapshot. Everything up to there is committed.
    pub(crate) fn after_snapshot(meta: SnapshotMeta) -> Log {
        let SnapshotMeta {
            position,
            timestamp,
            log_start,
            configuration,
            generation_starts: runs,
            sessions,
            end_offset: end,
            state,
        } = meta;
        let mut end_offsets = EndOffsets::default();
        end_offsets.set_end(position.index, end);
        Log {
            end_offsets,
            history: StateHistory::starting_at(&state, position.index),
            sessions,
            configurations: Configurations::from(configuration),
            log_starts: LogStarts::new(log_start),
            size: LogSize::starting_after(position.index, timestamp),
            timestamp,
            snapshot: position,
            ..Log::starting_after(position, runs)
        }
    }

    /// Creates a log with no entries after `start`, which is committed. The last of `runs` is the run of that entry.
    fn starting_after(start: Position, runs: Vec<GenerationStart>) -> Log {
        let mut generations = Generations::starting_after(start, runs);
        generations.advance_snapshot_point(start.index);
        Log { generations, high_water: start.index, ..Log::default() }
    }

    /// Drops all entries, and restarts the log after `point`.
    pub(crate) fn reset_to(&mut self, point: &SnapshotPoint) {
        let SnapshotPoint { start, log_start, configuration, snapshot_meta: meta } = point;
        let runs =
            meta.generation_starts.iter().take_while(|run| run.first <= start.index).copied().collect();
        let sessions = Sessions::from_snapshot(&meta.sessions, meta.position.index);
        let mut end_offsets = self.committed_end();
        if meta.position == *start {
            end_offsets.set_end(start.index, meta.end_offset);
        } else {
            end_offsets.set_expected(meta.position, meta.end_offset);
        }
        *self = Log {
            end_offsets,
            history: StateHistory::starting_at(&meta.state, meta.position.index),
            size: LogSize::starting_after(start.index, sessions.time_at(start.index).unwrap_or_default()),
            sessions,
            configurations: Configurations::from(configuration.clone()),
            log_starts: LogStarts::new(*log_start),
            timestamp: self.timestamp.max(meta.timestamp),
            snapshot: self.snapshot,
            ..Log::starting_after(*start, runs)
        };
    }

    /// Returns the end offsets that survive a reset: only the committed end, so that the end that readers see never
    /// decreases.
    fn committed_end(&self) -> EndOffsets {
        let (first, offset) = self.boundary_up_to(self.high_water.next());
        let mut end_offsets = EndOffsets::default();
        end_offsets.set_end(first.prev(), offset);
        end_offsets
    }

    /// Like `reset_to`, for a snapshot point of which only the position is known.
    pub(crate) fn reset_to_unknown(&mut self, start: Position) {
        *self = Log {
            end_offsets: self.committed_end(),
            history: StateHistory::starting_at(self.committed_state(), Index::ZERO),
            size: LogSize::starting_after(start.index, ReplicatedMs::default()),
            timestamp: self.timestamp,
            snapshot: self.snapshot,
            ..Log::starting_after(
                start,
                vec![GenerationStart { first: start.index, generation: start.generation }],
            )
        };
        self.sessions.append_unknown(Index(1), start.index);
        self.configurations.mark_unknown(start.index);
    }

    /// Replaces the configurations with the newest one of `other`. A removed replica retains that configuration in its
    /// empty log.
    pub(crate) fn copy_newest_configuration(&mut self, other: &Log) {
        self.configurations = other.configurations.newest_only();
    }

    /// Appends the next entry. The content of a configuration entry follows with [`Self::configure`].
    ///
    /// # Errors
    /// If the entry does not fit its session, or does not begin at the log's end offset. The entry is then not
    /// appended.
    #[inline]
    pub(crate) fn append(&mut self, entry: &EntryMeta) -> Result<(), SessionFault> {
        self.end_offsets
            .check_next(entry)
            .map_err(|expected| SessionFault::Offset { expected, found: entry.offset })?;
        self.sessions.apply(entry, self.high_water)?;
        self.push(entry);
        Ok(())
    }

    /// Appends a leader's entries, all or none. Returns false if no correct leader would create them. `change_at`
    /// returns the content of a configuration entry.
    pub(crate) fn append_all<'a>(
        &mut self,
        entries: &[EntryMeta],
        change_at: impl Fn(Index) -> Option<&'a Reconfiguration>,
        initial: &Configuration,
    ) -> bool {
        let starts_at_end = entries.first().is_none_or(|first| self.end_offsets.check_next(first).is_ok());
        if !starts_at_end || !entries.is_sorted_by(|entry, next| entry.offsets().end == next.offset) {
            return false;
        }
        for entry in entries {
            if self.sessions.apply_batched(entry, self.high_water).is_err()
                || !self.try_append_configuration(entry, change_at(entry.position.index), initial)
            {
                self.sessions.truncate(self.last().index);
                self.configurations.truncate(self.last().index);
                return false;
            }
        }
        self.sessions.prune_timestamps(self.high_water);
        for entry in entries {
            self.push(entry);
        }
        true
    }

    /// Records the entry's configuration, if it has one. Returns false if no correct leader would create it.
    fn try_append_configuration(
        &mut self,
        entry: &EntryMeta,
        change: Option<&Reconfiguration>,
        initial: &Configuration,
    ) -> bool {
        let Some(change) = change else { return entry.kind != RecordKind::Configuration };
        let is_valid = entry.kind == RecordKind::Configuration
            && self.configurations.accepts(change, Some(initial))
            && self.configured_at().index < entry.position.index;
        if is_valid {
            self.configure(entry.position, change.configuration.clone());
        }
        is_valid
    }

    /// Appends an entry that the session table has accepted.
    #[inline]
    pub(super) fn push(&mut self, entry: &EntryMeta) {
        self.generations.push(entry.position);
        self.end_offsets.insert(entry, self.high_water);
        self.history.insert(entry);
        self.log_starts.push(entry);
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
        self.end_offsets.append_unknown(first, last);
        self.sessions.append_unknown(first.index, last);
    }

    /// Raises the high-water mark to at least `mark`. The state changes up to there take effect.
    #[inline]
    pub(crate) fn commit(&mut self, mark: Index) {
        self.high_water = self.high_water.max(mark);
        self.log_starts.commit(self.high_water);
        self.history.commit(self.high_water, || self.sessions.first_unknown());
    }

    /// Evicts committed fencing tokens of the consistent core while more than `resources_max` resources have a token.
    #[inline]
    pub(crate) fn evict_tokens(&mut self, resources_max: usize) {
        self.sessions.evict_tokens(resources_max, self.high_water);
    }

    /// Removes everything above `keep`.
    pub(crate) fn truncate(&mut self, keep: Index) {
        self.generations.truncate(keep);
        self.end_offsets.truncate(keep);
        self.history.truncate(keep);
        self.sessions.truncate(keep);
        self.configurations.truncate(keep);
        self.log_starts.truncate(keep);
        self.size.truncate(keep);
        if let Some(corruption) = self.corruption.allocated_mut() {
            corruption.truncate(keep);
        }
    }

    /// Drops the entries below `first`, without checking that a snapshot or a log start covers them.
    pub(crate) fn drop_below(&mut self, first: Index) {
        self.generations.advance_snapshot_point(first.prev());
        self.configurations.prune(first.prev(), self.high_water);
        self.size.drop_below(first);
        if let Some(corruption) = self.corruption.allocated_mut() {
            corruption.discard_below(first);
        }
    }

    /// Records that a durable snapshot covers the entries up to `covered`.
    pub(crate) fn mark_snapshot(&mut self, covered: Position) {
        self.snapshot = covered;
    }

    /// Records that the entries from `first` to `last` are corrupt.
    pub(crate) fn mark_corrupt(&mut self, first: Index, last: Index) {
        self.corruption.insert(first, last);
    }

    /// Records that the state machine no longer needs the bytes of the entries up to `applied`.
    pub(crate) fn record_applied(&mut self, applied: Index) {
        self.corruption.applied = applied;
    }

    /// Like `mark_corrupt`, for entries that may never have been durable.
    pub(crate) fn mark_suspect(&mut self, first: Index, last: Index) {
        self.corruption.insert_suspect(first, last);
    }

    /// Marks the first uncommitted suspect entry as the start of a torn write, if `was_written` holds for it.
    pub(crate) fn mark_torn(&mut self, was_written: impl Fn(Index) -> bool) {
        if let Some(corruption) = self.corruption.allocated_mut() {
            corruption.torn_write_start =
                corruption.suspect_from(self.high_water.next()).filter(|first| was_written(*first));
        }
    }

    /// Records that the corrupt entry at `index` is a configuration with unknown content.
    pub(crate) fn mark_unknown_configuration(&mut self, index: Index) {
        if self.corruption.contains(index) {
            self.configurations.mark_unknown(index);
        }
    }

    /// Records that the corrupt entry at `index` removes records.
    pub(crate) fn mark_corrupt_trim(&mut self, index: Index) {
        if self.corruption.contains(index) {
            self.corruption.mark_trim(index);
        }
    }

    /// Applies the effects of a corrupt entry from an intact copy. The entry stays corrupt until its repair is durable.
    /// The content of a configuration entry follows with [`Self::patch_configuration`].
    ///
    /// # Errors
    /// If the copy does not fit its session, or the offsets around it.
    pub(crate) fn patch(&mut self, entry: &EntryMeta) -> Result<(), SessionFault> {
        self.end_offsets
            .check_repaired(entry)
            .map_err(|expected| SessionFault::Offset { expected, found: entry.offset })?;
        self.sessions.resolve_entry(entry, self.high_water)?;
        self.timestamp = self.timestamp.max(entry.timestamp);
        self.end_offsets.insert(entry, self.high_water);
        self.history.insert(entry);
        self.log_starts.push(entry);
        self.commit(self.high_water);
        Ok(())
    }

    /// Continues as if the unknown entries, which must be committed, had no effect. They stay corrupt, so reads of them fail.
    pub(crate) fn skip_unknown(&mut self) {
        // If the log ends with unknown entries, their records may have had any offsets. Skip the most that they can
        // have taken, so that no offset is reused.
        let last = self.last().index;
        let (known, end) = self.end_offsets.known_up_to(last);
        self.end_offsets.set_end(last, end.plus((last.0 - known.0).saturating_mul(KAFKA_RECORDS_MAX.into())));
        // An unknown entry may be the trim that allowed the removal of the first entries.
        if self.snapshot_point().index > self.snapshot.index {
            self.log_starts.raise(self.snapshot_point().index.next());
        }
        self.sessions.skip_unknown(self.high_water);
        self.commit(self.high_water);
    }

    /// Records the content of a repaired configuration entry.
    pub(crate) fn patch_configuration(&mut self, at: Position, configuration: Configuration) {
        self.configurations.resolve(at, configuration);
    }

    /// Records that an intact copy of the entry at `index` is durable.
    pub(crate) fn mark_repaired(&mut self, index: Index) {
        self.corruption.remove(index, index);
    }

    /// Clears the corrupt flag of the committed entries whose effects are known.
    pub(crate) fn clear_known_corruption(&mut self) {
        let mut from = Index(1);
        while let Some((first, last)) =
            self.corruption.range_from(from).filter(|(first, _)| *first <= self.high_water)
        {
            let last = last.min(self.high_water);
            let still_corrupt = [
                self.unknown_from(first),
                self.configurations.unknown_from(first),
                self.corruption.suspect_from(first),
            ];
            let end = still_corrupt.into_iter().flatten().fold(last.next(), Index::min);
            if end > first {
                self.corruption.remove(first, end.prev());
            }
            from = end.max(first.next());
        }
    }

    /// Records that the log operation with `ticket` rewrites the entries from `first` to `last`.
    pub(crate) fn begin_repair(&mut self, ticket: Ticket, first: Index, last: Index) {
        self.corruption.begin_repair(ticket, first, last);
    }

    /// Completes the repairs up to `ticket`, which is durable.
    #[inline]
    pub(crate) fn finish_repairs(&mut self, ticket: Ticket) {
        if let Some(corruption) = self.corruption.allocated_mut() {
            corruption.finish_repairs(ticket);
        }
    }

    /// Returns the time at which a call to this method first saw the current corruption above the high-water mark, if
    /// there is any.
    pub(crate) fn blocked_since(&mut self, now: Monotonic) -> Option<Monotonic> {
        self.corruption.allocated_mut()?.first_seen_at(self.high_water.next(), now)
    }

    /// Restores the effects of unknown entries from this node's durable snapshot. Returns false, and changes nothing,
    /// if the snapshot belongs to another log.
    pub(crate) fn resolve_from_snapshot(&mut self, meta: &SnapshotMeta) -> bool {
        let end = meta.position();
        if end != self.snapshot || !self.resolve_prefix(meta, self.high_water) {
            return false;
        }
        self.generations.restore_earlier(&meta.generation_starts);
        self.timestamp = self.timestamp.max(meta.timestamp);
        self.log_starts.raise(meta.log_start);
        self.configurations.resolve_from_snapshot(&meta.configuration, end.index);
        true
    }

    /// Resolves the unknown entries that `meta` covers. Returns false, and changes nothing, if it belongs to another
    /// log.
    fn resolve_prefix(&mut self, meta: &SnapshotMeta, high_water: Index) -> bool {
        let end = meta.position.index;
        let covers_unknown = self.sessions.first_unknown().is_some_and(|first| first <= end);
        if !self.sessions.resolve_prefix(&meta.sessions, end, high_water) {
            return false;
        }
        if covers_unknown {
            self.end_offsets.set_end(end, meta.end_offset);
            self.history.resolve_prefix(&meta.state, end, self.high_water);
        }
        true
    }

    /// Restores the effects of unknown entries from a snapshot point whose entry is in this log. Returns false, and
    /// changes nothing, if the snapshot point contradicts the log.
    pub(crate) fn resolve_from_snapshot_point(&mut self, point: &SnapshotPoint) -> bool {
        let (start, meta) = (point.start.index, &point.snapshot_meta);
        let end = meta.position;
        if self.unknown_from(Index(1)).is_some_and(|first| first <= start) {
            let high_water = self.high_water.max(self.committed_by(point));
            if !self.contains(end) {
                // The log ends before that entry, or will be truncated before it receives it.
                self.sessions = Sessions::from_snapshot(&meta.sessions, end.index);
                self.history = StateHistory::starting_at(&meta.state, end.index);
                self.end_offsets.set_expected(end, meta.end_offset);
            } else if !self.resolve_prefix(meta, high_water) {
                return false;
            } else {
                self.configurations.resolve_from_snapshot(&point.configuration, start);
                self.configurations.resolve_from_snapshot(&meta.configuration, end.index);
                self.log_starts.raise(meta.log_start);
            }
        }
        self.generations.restore_earlier(&meta.generation_starts);
        self.configurations.resolve_from_snapshot(&point.configuration, start);
        self.log_starts.raise(point.log_start);
        self.timestamp = self.timestamp.max(meta.timestamp);
        true
    }

    /// Finishes the replay of a WAL: the committed changes take effect, and the corruption state is freed if everything
    /// was repaired.
    pub(crate) fn finish_replay(&mut self) {
        self.commit(self.high_water);
        self.corruption.shrink_if(Corruption::is_empty);
    }

    /// Appends the log's part of a checkpoint, without the configurations. `snapshot` and `snapshot_point` replace the
    /// log's own values, which lag while their marks are not durable.
    pub(super) fn encode(&self, snapshot: Position, snapshot_point: Index, out: &mut Vec<u8>) {
        let runs = self.generations.runs_to(self.last().index);
        for number in [
            self.high_water.0,
            self.timestamp.0,
            snapshot.index.0,
            snapshot.generation.0,
            snapshot_point.0,
            self.last().index.0,
            runs.len() as u64,
        ] {
            put_u64(out, number);
        }
        for run in runs {
            put_u64(out, run.first.0);
            put_u64(out, run.generation.0);
        }
        self.log_starts.encode(out);
        self.size.encode(out);
        self.corruption.encode(out);
        self.sessions.unknown().encode(out);
        self.sessions.encode_pruned(self.high_water, snapshot_point, out);
        self.end_offsets.encode(self.high_water, out);
        self.history.encode(self.high_water, self.sessions.first_unknown(), out);
    }

    /// Decodes the output of `encode`.
    pub(super) fn decode(input: &mut NumberReader<'_>) -> Result<Log, LoadError> {
        let (high_water, timestamp) = (Index(input.number()?), ReplicatedMs(input.number()?));
        let snapshot = Position::new(Index(input.number()?), Generation(input.number()?));
        let (snapshot_point, last) = (Index(input.number()?), Index(input.number()?));
        let mut runs = Vec::new();
        for _ in 0..input.count(16)? {
            runs.push(GenerationStart {
                first: Index(input.number()?),
                generation: Generation(input.number()?),
            });
        }
        let generations = Generations::from_saved(runs, snapshot_point, last)
            .ok_or(LoadError::Contradiction("generations"))?;
        let log_starts = LogStarts::decode(input)?;
        let size = LogSize::decode(input)?;
        let corruption = Corruption::decode(input, last)?.into();
        let unknown = IndexSet::decode(input, last)?;
        let sessions = Sessions::decode(input, last, unknown)?;
        let (end_offsets, history) = (EndOffsets::decode(input, last)?, StateHistory::decode(input, last)?);
        let configurations = Configurations::default();
        Ok(Log {
            generations,
            end_offsets,
            history,
            sessions,
            configurations,
            corruption,
            log_starts,
            size,
            timestamp,
            high_water,
            snapshot,
        })
    }

    /// Decodes the configurations, which are the last part of a checkpoint. A `removed` replica retains one
    /// configuration, but no entries.
    pub(super) fn decode_configurations(
        &mut self,
        input: &mut NumberReader<'_>,
        removed: bool,
    ) -> Result<(), DecodeError> {
        let last = if removed { Index(u64::MAX) } else { self.last().index };
        self.configurations = Configurations::decode(input, last)?;
        Ok(())
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.generations.shrink();
        self.end_offsets.shrink(self.high_water);
        self.history.fold_committed(0, self.sessions.first_unknown());
        self.size.shrink();
        self.sessions.shrink(self.high_water);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{log_start, session, with_control};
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
    fn log_with_session() -> Log {
        let mut log = Log::default();
        log.append(&with_control(session(7), entry(1))).unwrap();
        log
    }

    #[test]
    fn truncation_undoes_all_effects_except_timestamp() {
        let mut log = log_with_session();
        log.append(&EntryMeta { session: Some(request(1)), ..entry(2) }).unwrap();
        log.append(&with_control(log_start(2), entry(3))).unwrap();
        log.append(&EntryMeta { kind: RecordKind::Configuration, ..entry(4) }).unwrap();
        log.configure(position(4), initial());
        log.mark_corrupt(Index(2), Index(3));
        log.truncate(Index(1));
        assert_eq!((log.last(), log.configured_at()), (position(1), Position::ZERO));
        assert!(log.is_next_in_session(request(1)) && !log.is_corrupt() && !log.log_starts().is_pending());
        assert_eq!((log.next_offset(), log.newest_state().start()), (Some(Offset(1)), Offset::ZERO));
        assert_eq!(log.newest_timestamp(), ReplicatedMs(40));
    }

    #[test]
    fn entries_of_one_append_are_accepted_all_or_none() {
        let mut log = log_with_session();
        let first = EntryMeta { session: Some(request(1)), ..entry(2) };
        let after_a_gap = EntryMeta { session: Some(request(3)), ..entry(3) };
        let without_content = EntryMeta { kind: RecordKind::Configuration, ..entry(3) };
        let at_another_offset = EntryMeta { offset: Offset(3), ..entry(3) };
        assert!(!log.append_all(&[EntryMeta { offset: Offset(0), ..first }], |_| None, &initial()));
        for second in [after_a_gap, without_content, at_another_offset] {
            assert!(!log.append_all(&[first, second], |_| None, &initial()));
            assert!(log.last() == position(1) && log.is_next_in_session(request(1)));
        }
        assert!(log.append_all(&[first, entry(3)], |_| None, &initial()));
        assert!(log.last() == position(3) && log.is_next_in_session(request(2)));
    }

    #[test]
    fn recovery_drops_corrupt_entries_only_if_uncommitted() {
        let mut log = log_with_session();
        assert!(log.append_all(&[entry(2), entry(3)], |_| None, &initial()));
        log.mark_corrupt(Index(3), Index(3));
        assert_eq!(log.recoverable_end(), Some(position(2)));
        log.commit(Index(3));
        assert_eq!(log.recoverable_end(), Some(position(3)), "its effect is known, so it stays in the log");
        log.append_unknown(position(4), Index(4));
        log.mark_corrupt(Index(4), Index(4));
        assert_eq!(log.recoverable_end(), Some(position(3)));
        log.commit(Index(4));
        assert_eq!(log.recoverable_end(), None);
        log.patch(&entry(4)).unwrap();
        log.begin_repair(Ticket(5), Index(4), Index(4));
        log.finish_repairs(Ticket(5));
        assert_eq!(log.recoverable_end(), Some(position(4)));
    }
}
