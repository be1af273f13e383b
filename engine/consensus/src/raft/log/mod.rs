//! The log as Raft sees it: the positions, configurations and corruption of its entries, but not their bytes.
//!
//! The components must describe the same entries, so only [`RaftLog`] changes them: an append, a truncation, a repair
//! or a snapshot point updates all of them at once, along with the [`DerivedState`] of the layer above. A running
//! replica and the replay of a WAL use the same operations.
//!
//! The log includes entries that are not durable yet, and does not know which these are. It does not know the replica's
//! role either, so the caller decides whether an entry may be appended, committed or truncated.
//!
//! | File | Holds |
//! |---|---|
//! | `derived` | the interface to the state that the layer above derives from the entries |
//! | `generations` | the generation of each index |
//! | `configurations` | the membership at each entry |
//! | `corruption` | the entries whose bytes are corrupt on this node |
//! | `log_start` | the first entry that must be retained, as set by entries |
//! | `snapshot_meta` | the state of a prefix of the log, for a snapshot |
//! | `snapshot_point` | the state that a lagging replica needs to continue after the removed entries |
//! | `index_set` | a set of indexes, stored as ranges |

pub(crate) mod configurations;
pub(crate) mod corruption;
pub(crate) mod derived;
pub(crate) mod generations;
pub(crate) mod index_set;
pub(crate) mod log_start;
pub(crate) mod snapshot_meta;
pub(crate) mod snapshot_point;

use crate::codec::{DecodeError, LoadError, NumberReader, put_u64};
use crate::raft::membership::{Configuration, Reconfiguration};
use configurations::Configurations;
use corruption::{CorruptRange, Corruption};
use derived::{DerivedState, SnapshotData};
use generations::{GenerationStart, Generations};
use log_start::LogStarts;
use snapshot_meta::SnapshotMeta;
use snapshot_point::SnapshotPoint;
use std::sync::Arc;
use tidelog_types::memory::LazyBox;
use tidelog_types::{EntryMeta, Generation, Index, Monotonic, Position, RecordKind, ReplicatedMs, Ticket};

/// The log of one replica, without the entries' bytes.
#[derive(Clone, Debug, Default)]
pub struct RaftLog<S> {
    generations: Generations,
    configurations: Configurations,
    corruption: LazyBox<Corruption>,
    log_starts: LogStarts,
    /// An upper bound on the timestamp of every entry that was ever in this log.
    timestamp: ReplicatedMs,
    /// The high-water mark, which is at most the last index. It never decreases.
    high_water: Index,
    /// The last entry that a durable snapshot of this node covers.
    snapshot: Position,
    derived: S,
}

// Queries.
impl<S: DerivedState> RaftLog<S> {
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

    /// Returns the last entry of each generation before that of the last entry, newest first, back to the generation of
    /// the entry at the high-water mark.
    pub fn earlier_generation_ends(&self) -> impl Iterator<Item = Position> {
        let previous_end = |end: &Position| {
            let generation = Generation(end.generation.0.checked_sub(1)?);
            self.generations.last_within(Position::new(end.index, generation))
        };
        core::iter::successors(previous_end(&self.last()), previous_end)
            .take_while(|end| end.index >= self.high_water().max(Index(1)))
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

    /// Whether any entry is corrupt.
    #[inline]
    pub fn is_corrupt(&self) -> bool {
        self.corruption.allocated().is_some_and(|corruption| !corruption.is_empty())
    }

    /// Whether the log has had corrupt entries. If not, no entry is corrupt and no repair is pending.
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
        self.unknown_from(index) != Some(index)
    }

    /// Returns the first entry at or after `from` whose effects are unknown.
    #[inline]
    pub fn unknown_from(&self, from: Index) -> Option<Index> {
        self.derived.unknown_from(from)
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
        let unknown_configuration = self.configurations.unknown_from(self.configured_at().index.next());
        // A leader also needs its last entry if it cannot append without reading that entry.
        let last = self.last().index;
        let end = if self.derived.can_append_after(last) { last.next() } else { last };
        let needed_from = self.high_water.next().min(end);
        [self.corrupt_from(needed_from), self.unknown_from(Index(1)), unknown_configuration]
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
            end >= self.high_water.max(self.derived.covered_to()) && self.derived.can_append_after(end);
        Some(Position::new(end, self.generation_at(end).filter(|_| is_complete)?))
    }

    /// Returns the first index at which an append, including its `prev`, differs from the committed entries.
    pub(crate) fn contradicted_by_append(&self, prev: Position, entries: &[EntryMeta]) -> Option<Index> {
        let positions = core::iter::once(prev).chain(entries.iter().map(|entry| entry.position));
        let mut committed_positions = positions.take_while(|position| position.index <= self.high_water);
        let differs = |position: &Position| {
            self.generation_at(position.index).is_some_and(|generation| generation != position.generation)
        };
        committed_positions.find(differs).map(|position| position.index)
    }

    /// Returns the first committed entry that is found to contradict `point`.
    pub(crate) fn contradicted_by_snapshot_point(&self, point: &SnapshotPoint<S::Snapshot>) -> Option<Index> {
        let differs = |index: &Index| match (self.generation_at(*index), point.generation_at(*index)) {
            (Some(local), Some(remote)) => local != remote,
            _ => false,
        };
        [point.start.index, self.high_water]
            .into_iter()
            .filter(|index| *index <= self.high_water)
            .find(differs)
    }

    /// Returns the later of the two positions in `point` that this log contains, or 0 if it contains neither.
    /// Everything up to that entry is committed.
    pub(crate) fn committed_by(&self, point: &SnapshotPoint<S::Snapshot>) -> Index {
        let committed_positions = [point.snapshot_meta.position, point.start];
        committed_positions
            .into_iter()
            .find(|position| self.contains(*position))
            .map_or(Index::ZERO, |position| position.index)
    }

    /// Returns the index of `awaited`, the [awaited entry](DerivedState::awaited_entry) from before an append, if the
    /// log has it now. That entry is committed, although no leader may know so after a restart.
    #[inline]
    pub(crate) fn arrived(&self, awaited: Option<Position>) -> Index {
        awaited.filter(|entry| self.contains(*entry)).map_or(Index::ZERO, |entry| entry.index)
    }

    /// Returns the snapshot metadata up to `covered`, or `None` if the state at that entry is no longer known.
    pub(crate) fn snapshot_meta_at(
        &self,
        covered: Index,
        initial: &Arc<Configuration>,
    ) -> Option<SnapshotMeta<S::Snapshot>> {
        Some(SnapshotMeta {
            position: Position::new(covered, self.generation_at(covered)?),
            timestamp: self.timestamp,
            log_start: self.log_starts.committed().min(covered),
            configuration: self.configurations.at(covered, initial)?,
            generation_starts: self.generations.runs_to(covered).to_vec(),
            data: self.derived.snapshot_at(covered)?,
        })
    }

    /// The state that the layer above derives from the entries.
    #[inline]
    pub(crate) fn derived(&self) -> &S {
        &self.derived
    }

    pub(crate) fn generations(&self) -> &Generations {
        &self.generations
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
}

// Mutations.
impl<S: DerivedState> RaftLog<S> {
    /// Creates a log that begins after a snapshot, and whose derived state as of that snapshot is `derived`. Everything
    /// up to there is committed.
    pub(crate) fn after_snapshot(meta: SnapshotMeta<S::Snapshot>, derived: S) -> Self {
        RaftLog {
            configurations: Configurations::from(meta.configuration),
            log_starts: LogStarts::new(meta.log_start),
            timestamp: meta.timestamp,
            snapshot: meta.position,
            derived,
            ..RaftLog::starting_after(meta.position, meta.generation_starts)
        }
    }

    /// Creates a log with no entries after `start`, which is committed. `runs` lists the first index of each known
    /// generation, and ends with the generation of `start`.
    fn starting_after(start: Position, runs: Vec<GenerationStart>) -> Self {
        let mut generations = Generations::starting_after(start, runs);
        generations.advance_snapshot_point(start.index);
        RaftLog { generations, high_water: start.index, ..RaftLog::default() }
    }

    /// Drops all entries, and restarts the log after `point`.
    pub(crate) fn reset_to(&mut self, point: &SnapshotPoint<S::Snapshot>) {
        let SnapshotPoint { start, log_start, configuration, snapshot_meta: meta } = point;
        let runs =
            meta.generation_starts.iter().take_while(|run| run.first <= start.index).copied().collect();
        *self = RaftLog {
            configurations: configuration
                .clone()
                .map_or_else(Configurations::forgotten, Configurations::from),
            log_starts: LogStarts::new(*log_start),
            timestamp: self.timestamp.max(meta.timestamp),
            snapshot: self.snapshot,
            derived: self.derived.restarted_after(*start, meta.position, &meta.data, self.high_water),
            ..RaftLog::starting_after(*start, runs)
        };
    }

    /// Like `reset_to`, for a snapshot point of which only the position is known. `derived` must count all entries up
    /// to `start` as unknown.
    pub(crate) fn reset_to_position(&mut self, start: Position, derived: S) {
        let run = GenerationStart { first: start.index, generation: start.generation };
        *self = RaftLog {
            timestamp: self.timestamp,
            snapshot: self.snapshot,
            derived,
            ..RaftLog::starting_after(start, vec![run])
        };
        self.configurations.mark_unknown(start.index);
    }

    /// Replaces the configurations with the newest one of `other`. A removed replica retains that configuration in its
    /// empty log.
    pub(crate) fn copy_newest_configuration(&mut self, other: &Self) {
        self.configurations = other.configurations.newest_only();
    }

    /// Appends the next entry. The content of a configuration entry follows with [`Self::configure`].
    ///
    /// # Errors
    /// If the entry does not fit the derived state. The entry is then not appended.
    #[inline(always)] // a leader has just set the fields that this checks
    pub(crate) fn append(&mut self, entry: &EntryMeta) -> Result<(), S::Fault> {
        self.derived.append(entry, self.high_water)?;
        self.push(entry);
        self.corruption.allocated_mut().into_iter().for_each(Corruption::on_append);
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
        let is_valid = entries
            .iter()
            .all(|entry| self.try_append_configuration(entry, change_at(entry.position.index), initial))
            && self.derived.append_all(entries, self.high_water);
        if is_valid {
            entries.iter().for_each(|entry| self.push(entry));
            self.corruption
                .allocated_mut()
                .filter(|_| !entries.is_empty())
                .into_iter()
                .for_each(Corruption::on_append);
        } else {
            self.configurations.truncate(self.last().index);
        }
        is_valid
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

    /// Appends an entry that the derived state has accepted.
    #[inline]
    fn push(&mut self, entry: &EntryMeta) {
        self.generations.push(entry.position);
        self.log_starts.push(entry);
        self.timestamp = self.timestamp.max(entry.timestamp);
    }

    /// Records the content of the configuration entry that was appended at `at`.
    pub(crate) fn configure(&mut self, at: Position, configuration: Configuration) {
        self.configurations.push(at, configuration);
    }

    /// Appends the entries from `first` to `last`, all of one generation, whose effects are unknown.
    pub(crate) fn append_unknown(&mut self, first: Position, last: Index) {
        self.generations.push_run(first, last);
        self.corruption.allocated_mut().into_iter().for_each(Corruption::on_append);
        self.derived.append_unknown(first, last);
    }

    /// Raises the high-water mark to at least `mark`. The state changes up to there take effect.
    #[inline]
    pub(crate) fn commit(&mut self, mark: Index) {
        self.high_water = self.high_water.max(mark);
        self.log_starts.commit(self.high_water);
        self.derived.commit(self.high_water);
    }

    /// Removes everything above `keep`.
    pub(crate) fn truncate(&mut self, keep: Index) {
        self.generations.truncate(keep);
        self.derived.truncate(keep);
        self.configurations.truncate(keep);
        self.log_starts.truncate(keep);
        if let Some(corruption) = self.corruption.allocated_mut() {
            corruption.truncate(keep);
        }
    }

    /// Drops the entries below `first`, without checking that a snapshot or a log start covers them.
    pub(crate) fn drop_below(&mut self, first: Index) {
        self.generations.advance_snapshot_point(first.prev());
        self.configurations.prune(first.prev(), self.high_water);
        self.derived.drop_below(first);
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

    /// Records that a crash has torn the entries of `range`, as far as they are still in the log and suspect.
    pub(crate) fn mark_torn(&mut self, CorruptRange { first, last, generation }: CorruptRange) {
        let first = first.max(self.snapshot_point().index.next());
        let last = self.generations.last_within(Position::new(last, generation));
        if let Some(last) = last.filter(|_| self.contains(Position::new(first, generation))) {
            self.corruption
                .allocated_mut()
                .into_iter()
                .for_each(|corruption| corruption.mark_torn(first, last.index));
        }
    }

    /// Records that a later copy of the entries from `first` to `last` was written, so that they do not count as torn.
    pub(crate) fn unmark_torn(&mut self, first: Index, last: Index) {
        self.corruption
            .allocated_mut()
            .into_iter()
            .for_each(|corruption| corruption.unmark_torn(first, last));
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
    /// If the copy does not fit the derived state of the entries around it.
    pub(crate) fn patch(&mut self, entry: &EntryMeta) -> Result<(), S::Fault> {
        self.derived.patch(entry, self.high_water)?;
        self.timestamp = self.timestamp.max(entry.timestamp);
        self.log_starts.push(entry);
        self.commit(self.high_water); // if the entry is already committed, its effects apply now
        Ok(())
    }

    /// Continues as if the unknown entries, which must be committed, had no effect. They stay corrupt, so reads of them
    /// fail.
    pub(crate) fn skip_unknown(&mut self) {
        // An unknown entry may be the log start that allowed the removal of the first entries.
        if self.snapshot_point().index > self.snapshot.index {
            self.log_starts.raise(self.snapshot_point().index.next());
        }
        self.derived.skip_unknown(self.last().index, self.high_water);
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

    /// Clears the corrupt flag of the committed entries whose effects are known, so that their bytes are read again.
    /// Suspect entries stay corrupt.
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
            let first_still_corrupt = still_corrupt.into_iter().flatten().fold(last.next(), Index::min);
            if first_still_corrupt > first {
                self.corruption.remove(first, first_still_corrupt.prev());
            }
            from = first_still_corrupt.max(first.next());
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

    /// Records whether corruption blocks the replica now, and returns the time since which it has done so.
    pub(crate) fn blocked_since(&mut self, is_blocked: bool, now: Monotonic) -> Option<Monotonic> {
        let since = &mut self.corruption.allocated_mut()?.blocked_since;
        *since = is_blocked.then(|| since.unwrap_or(now));
        *since
    }

    /// Restores the effects of unknown entries from a snapshot whose last entry is committed here. Returns false, and
    /// changes nothing, if the snapshot belongs to another log.
    pub(crate) fn resolve_from_snapshot(&mut self, meta: &SnapshotMeta<S::Snapshot>) -> bool {
        let last_covered = meta.position();
        if !self.derived.resolve_prefix(last_covered.index, &meta.data, self.high_water) {
            return false;
        }
        self.generations.restore_earlier(&meta.generation_starts);
        self.timestamp = self.timestamp.max(meta.timestamp);
        self.log_starts.raise(meta.log_start);
        self.configurations.resolve_from_snapshot(Some(&meta.configuration), last_covered.index);
        true
    }

    /// Restores the effects of unknown entries from a snapshot point whose entry is in this log. Returns false, and
    /// changes nothing, if the snapshot point contradicts the log.
    pub(crate) fn resolve_from_snapshot_point(&mut self, point: &SnapshotPoint<S::Snapshot>) -> bool {
        let start = point.start.index;
        let meta = &point.snapshot_meta;
        let last_covered = meta.position;
        if self.unknown_from(Index(1)).is_some_and(|first| first <= start) {
            let high_water = self.high_water.max(self.committed_by(point));
            if !self.contains(last_covered) {
                // The log ends before that entry, or will be truncated before it receives it.
                self.derived.advance_to(last_covered, &meta.data);
            } else if !self.derived.resolve_prefix(last_covered.index, &meta.data, high_water) {
                return false;
            } else {
                self.configurations.resolve_from_snapshot(point.configuration.as_ref(), start);
                self.configurations.resolve_from_snapshot(Some(&meta.configuration), last_covered.index);
                self.log_starts.raise(meta.log_start);
            }
        } else if meta.data.replaces_entries()
            && !self.contains(last_covered)
            && last_covered.index > self.derived.covered_to()
        {
            self.derived.advance_to(last_covered, &meta.data);
        }
        self.generations.restore_earlier(&meta.generation_starts);
        self.configurations.resolve_from_snapshot(point.configuration.as_ref(), start);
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

    /// Returns the derived state, for loading it and for changing its settings. Entries must change only through the
    /// log.
    pub(crate) fn derived_mut(&mut self) -> &mut S {
        &mut self.derived
    }

    /// Appends the first section of a checkpoint: the watermarks, the generations and the log starts. `snapshot` and
    /// `snapshot_point` replace the log's own values, which lag while their marks are not durable.
    pub(crate) fn encode_positions(&self, snapshot: Position, snapshot_point: Index, out: &mut Vec<u8>) {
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
    }

    /// Decodes the output of `encode_positions`. The caller decodes the other sections into the returned log.
    pub(crate) fn decode_positions(input: &mut NumberReader<'_>) -> Result<Self, LoadError> {
        let high_water = Index(input.number()?);
        let timestamp = ReplicatedMs(input.number()?);
        let snapshot = Position::new(Index(input.number()?), Generation(input.number()?));
        let snapshot_point = Index(input.number()?);
        let last = Index(input.number()?);
        let mut runs = Vec::new();
        let run_bytes = 16; // the first index and the generation
        for _ in 0..input.count(run_bytes)? {
            runs.push(GenerationStart {
                first: Index(input.number()?),
                generation: Generation(input.number()?),
            });
        }
        let generations = Generations::from_saved(runs, snapshot_point, last)
            .ok_or(LoadError::Contradiction("generations"))?;
        let log_starts = LogStarts::decode(input)?;
        Ok(RaftLog { generations, log_starts, timestamp, high_water, snapshot, ..RaftLog::default() })
    }

    /// Decodes the section of a checkpoint that lists the corrupt entries.
    pub(crate) fn decode_corruption(&mut self, input: &mut NumberReader<'_>) -> Result<(), DecodeError> {
        self.corruption = Corruption::decode(input, self.last().index)?.into();
        Ok(())
    }

    /// Decodes the configurations, which are the last part of a checkpoint. A `removed` replica retains one
    /// configuration, but no entries.
    pub(crate) fn decode_configurations(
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
        self.derived.shrink(self.high_water);
    }
}
