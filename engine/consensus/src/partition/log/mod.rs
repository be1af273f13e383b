//! The state that a partition derives from the entries of its log: offsets, sessions, fences, cursors and settings.
//!
//! [`PartitionLog`] is the partition's [`DerivedState`]. Raft keeps it in step with its own log, so all of this state
//! is a function of the log prefix, including the uncommitted end, and a truncation undoes it. [`Log`] is Raft's log
//! with this state, and has the queries that need both.
//!
//! | File | Holds |
//! |---|---|
//! | `carried` | the entries that hold the survivors of compaction, and the offsets that each covers |
//! | `end_offsets` | the record offset that follows each entry |
//! | `state` | the start offset, writer, seal, settings, cursors and recovery epochs as of one entry |
//! | `history` | that state at the high-water mark and at the end of the log |
//! | `log_size` | samples of the age, size and offset along the log |
//! | `sessions` | the indexes and offsets of each session's requests, when a session expires, and the fencing tokens |
//! | `snapshot` | all of this as of one committed entry, for a snapshot |

pub(crate) mod carried;
pub(crate) mod end_offsets;
pub(crate) mod history;
pub(crate) mod log_size;
mod queries;
pub(crate) mod sessions;
pub(crate) mod snapshot;
pub(crate) mod state;
#[cfg(test)]
mod tests;

use crate::codec::{LoadError, NUMBER_MAX, NumberReader};
use crate::raft::log::derived::blank_entry;
use crate::raft::log::index_set::IndexSet;
use crate::raft::{DerivedState, RaftLog};
use carried::CarriedDirectory;
use end_offsets::EndOffsets;
use history::StateHistory;
use log_size::LogSize;
use sessions::{SessionFault, Sessions};
use snapshot::{PartitionSnapshot, SnapshotMeta};
use tidelog_types::limits::{CURSORS_MAX, KAFKA_RECORDS_MAX};
use tidelog_types::{
    BatchHead, Control, CursorName, EntryMeta, Import, Index, Offset, Position, Prefix, RecordKind,
    ReplicatedMs,
};

/// The log of one replica, without the entries' bytes: Raft's view of it, and the state that the partition derives.
pub type Log = RaftLog<PartitionLog>;

/// The state that a partition derives from the entries of one replica's log.
#[derive(Clone, Debug, Default)]
pub struct PartitionLog {
    carried: CarriedDirectory,
    end_offsets: EndOffsets,
    history: StateHistory,
    sessions: Sessions,
    size: LogSize,
    pub(super) options: LogOptions,
}

/// The options of a running replica, which no entry records. They are packed, because a shard may hold tens of
/// thousands of replicas.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LogOptions {
    /// Whether the log's settings precede its records. The consistent core has no settings.
    pub(super) expects_settings: bool,
    /// See [`crate::Config::retained_fences_max`]. It is `None` during the replay of a WAL, which evicts no token.
    pub(super) retained_fences_max: Option<u16>,
    /// See [`crate::Config::session_expiry`].
    pub(super) session_expiry_ms: u64,
    /// See [`crate::Replica::limit_session_share`].
    pub(super) limits_session_share: bool,
    /// See [`crate::Replica::limit_sessions`].
    pub(super) sessions_max: u16,
}

/// Returns an entry without a payload that carries `control`, or a no-op if that is `Control::None`. Raft assigns its
/// position and its timestamp.
pub(super) fn control_entry(control: Control) -> EntryMeta {
    let kind = control.kind().unwrap_or(RecordKind::Noop);
    EntryMeta { control, ..blank_entry(kind, 0, control != Control::None) }
}

impl PartitionLog {
    /// Whether the log's settings must precede its records, and have not been appended yet.
    #[inline]
    pub(super) fn awaits_settings(&self) -> bool {
        let state = || self.history.newest();
        self.options.expects_settings && state().settings_version().is_none() && !state().is_deleted()
    }

    /// Whether an entry without records that carries `control` must repeat the previous entry's timestamp. Timestamps
    /// never decrease within a log, so time must not advance in a log that may still receive old records from a backup.
    /// Time is not frozen for a cursor, because a cursor expires in real time and is imported after all records.
    fn is_time_frozen(&self, control: &Control) -> bool {
        match control {
            Control::Settings { settings, .. } => settings.is_restoring(),
            Control::Cursor { .. } => false,
            Control::None if self.awaits_settings() => true,
            _ => self.history.newest().is_restoring(),
        }
    }

    /// Returns the offset after the entry `index`, if it is remembered.
    fn end_after(&self, index: Index) -> Option<Offset> {
        let (first, offset) = self.boundary_up_to(Index(index.0.checked_add(1)?));
        (first == index.next()).then_some(offset)
    }

    /// Returns the highest index up to `first` whose first offset is remembered, and that offset.
    pub(crate) fn boundary_up_to(&self, first: Index) -> (Index, Offset) {
        let (previous, end) = self.end_offsets.known_up_to(first.prev());
        self.size.sampled_up_to(first).unwrap_or_default().max((previous.next(), end))
    }

    /// Returns the end offsets that remain when the log drops all entries and restarts after a snapshot point. Only the
    /// committed end remains, so that the end that readers see never decreases.
    fn committed_end(&self, high_water: Index) -> EndOffsets {
        let (first, offset) = self.boundary_up_to(high_water.next());
        let mut end_offsets = EndOffsets::default();
        end_offsets.set_end(first.prev(), offset);
        end_offsets
    }

    /// Records an entry that the session table has accepted.
    #[inline]
    fn push(&mut self, entry: &EntryMeta, high_water: Index) {
        self.end_offsets.insert(entry, high_water);
        self.history.insert(entry);
        self.size.push(entry);
        if entry.kind != RecordKind::Data {
            self.carried.insert(entry);
        }
    }
}

impl DerivedState for PartitionLog {
    type Snapshot = PartitionSnapshot;
    type Fault = SessionFault;

    /// Whether an entry has the fields of its kind, and no others.
    #[inline]
    fn is_valid_entry(entry: &EntryMeta) -> bool {
        let has_no_records = || entry.batch == BatchHead::NONE && entry.session.is_none();
        entry.offset.0 <= NUMBER_MAX
            && match (entry.kind, &entry.control) {
                (RecordKind::Data, Control::None) => entry.batch.has_valid_count(),
                (RecordKind::Noop | RecordKind::Configuration, Control::None) => has_no_records(),
                // When a log start is committed, everything that it releases must be committed too.
                (RecordKind::LogStart, Control::LogStart { index, offset, prefix }) => {
                    has_no_records()
                        && (Index(1)..=entry.position.index).contains(index)
                        && *offset <= entry.offset
                        && match prefix {
                            Prefix::None => true,
                            Prefix::Carried(set) => {
                                *index <= set.first
                                    && set.last < entry.position.index
                                    && *offset < set.end
                                    && set.end <= entry.offset
                            }
                            Prefix::Archived(archived) => {
                                *offset < archived.end && archived.end <= entry.offset
                            }
                        }
                }
                (RecordKind::Skip, Control::Skip { last, .. }) => {
                    has_no_records() && *last < entry.position.index
                }
                (RecordKind::Import, Control::Import(Import::Gap { end })) => entry.offsets().end == *end,
                (kind, control) => has_no_records() && control.kind() == Some(kind),
            }
    }

    fn can_append_after(&self, index: Index) -> bool {
        self.end_offsets.end_of(index).is_some()
    }

    #[inline]
    fn complete_entry(&self, entry: &mut EntryMeta) -> Option<ReplicatedMs> {
        let last = entry.position.index.prev();
        entry.offset =
            self.end_offsets.end_of(last).expect("a replica does not lead before it knows its next offset");
        let is_frozen = entry.kind != RecordKind::Data && self.is_time_frozen(&entry.control);
        is_frozen.then(|| self.timestamp_at(last).unwrap_or_default())
    }

    #[inline]
    fn append(&mut self, entry: &EntryMeta, high_water: Index) -> Result<(), SessionFault> {
        self.end_offsets
            .check_next(entry)
            .map_err(|expected| SessionFault::Offset { expected, found: entry.offset })?;
        self.sessions.apply(entry, high_water)?;
        self.push(entry, high_water);
        Ok(())
    }

    fn append_all(&mut self, entries: &[EntryMeta], high_water: Index) -> bool {
        let Some(first) = entries.first() else { return true };
        let starts_at_end = self.end_offsets.check_next(first).is_ok();
        if !starts_at_end || !entries.is_sorted_by(|entry, next| entry.offsets().end == next.offset) {
            return false;
        }
        if entries.iter().any(|entry| self.sessions.apply_batched(entry, high_water).is_err()) {
            self.sessions.truncate(first.position.index.prev());
            return false;
        }
        self.sessions.prune_timestamps(high_water);
        for entry in entries {
            self.push(entry, high_water);
        }
        true
    }

    fn truncate(&mut self, keep: Index) {
        self.carried.truncate(keep);
        self.end_offsets.truncate(keep);
        self.history.truncate(keep);
        self.sessions.truncate(keep);
        self.size.truncate(keep);
    }

    #[inline]
    fn commit(&mut self, high_water: Index) {
        self.history.commit(high_water, || self.sessions.first_unknown());
        if let Some(resources_max) = self.options.retained_fences_max {
            self.sessions.evict_tokens(resources_max.into(), high_water);
        }
    }

    fn drop_below(&mut self, first: Index) {
        self.carried.drop_below(first);
        self.size.drop_below(first);
    }

    #[inline]
    fn timestamp_at(&self, index: Index) -> Option<ReplicatedMs> {
        self.sessions.time_at(index)
    }

    fn shrink(&mut self, high_water: Index) {
        self.end_offsets.shrink(high_water);
        self.history.fold_committed(0, self.sessions.first_unknown());
        self.size.shrink();
        self.sessions.shrink(high_water);
    }

    fn append_unknown(&mut self, first: Position, last: Index) {
        self.end_offsets.append_unknown(first, last);
        self.sessions.append_unknown(first.index, last);
    }

    #[inline]
    fn unknown_from(&self, from: Index) -> Option<Index> {
        self.sessions.unknown().first_from(from).map(|(first, _)| first)
    }

    fn patch(&mut self, entry: &EntryMeta, high_water: Index) -> Result<(), SessionFault> {
        self.end_offsets
            .check_repaired(entry)
            .map_err(|expected| SessionFault::Offset { expected, found: entry.offset })?;
        self.sessions.resolve_entry(entry, high_water)?;
        self.carried.insert(entry);
        self.end_offsets.insert(entry, high_water);
        self.history.insert(entry);
        Ok(())
    }

    fn skip_unknown(&mut self, last: Index, high_water: Index) {
        // If the log ends with unknown entries, their records may have had any offsets. Skip the most that they can
        // have taken, so that no offset is reused.
        let (known_index, end) = self.end_offsets.known_up_to(last);
        self.end_offsets
            .set_end(last, end.plus((last.0 - known_index.0).saturating_mul(KAFKA_RECORDS_MAX.into())));
        self.sessions.skip_unknown(high_water);
    }

    /// Returns an entry that sets a cursor at the start of the log, followed by a record of each skipped range. A
    /// restart relies on these records, so they must not become durable before the cursor.
    ///
    /// The operator deletes the cursor later. A skipped entry may have set a cursor, and without a replacement,
    /// retention would immediately remove the records that this cursor protected.
    fn entries_after_skip(&self, now: ReplicatedMs) -> Result<Vec<EntryMeta>, &'static str> {
        const _: () = assert!(CURSORS_MAX == 64, "the error message states this limit");
        let name: CursorName = "tidelog-recovery".parse().expect("the name is valid");
        let state = self.history.newest();
        if !state.has_room_for(name, now) {
            return Err("the partition has reached its limit of 64 cursors, and the recovery needs one more");
        }
        let cursor =
            Control::Cursor { name: name.pack(), offset: Some(state.start()), expiry_ms: 0, token: 0 };
        let skips = self.sessions.unknown().iter().map(|(first, last)| Control::Skip { first, last });
        Ok(core::iter::once(cursor).chain(skips).map(control_entry).collect())
    }

    fn snapshot_at(&self, covered: Index) -> Option<PartitionSnapshot> {
        Some(PartitionSnapshot {
            sessions: self.sessions.as_of(covered)?,
            end_offset: self.end_after(covered)?,
            state: self.history.as_of(covered)?,
        })
    }

    fn covered_to(&self) -> Index {
        self.sessions.covered_to()
    }

    #[inline]
    fn awaited_entry(&self) -> Option<Position> {
        self.end_offsets.expected_entry()
    }

    #[inline]
    fn retains_entries(&self) -> bool {
        self.options.expects_settings
    }

    fn restarted_after(
        &self,
        start: Position,
        covered: Position,
        snapshot: &PartitionSnapshot,
        high_water: Index,
    ) -> PartitionLog {
        let sessions = Sessions::from_snapshot(&snapshot.sessions, covered.index);
        let mut end_offsets = self.committed_end(high_water);
        if covered == start {
            end_offsets.set_end(start.index, snapshot.end_offset);
        } else {
            end_offsets.set_expected(covered, snapshot.end_offset);
        }
        PartitionLog {
            carried: CarriedDirectory::default(),
            end_offsets,
            history: StateHistory::starting_at(&snapshot.state, covered.index),
            size: LogSize::starting_after(start.index, sessions.time_at(start.index).unwrap_or_default()),
            sessions,
            options: self.options,
        }
    }

    fn resolve_prefix(&mut self, covered: Index, snapshot: &PartitionSnapshot, high_water: Index) -> bool {
        let covers_unknown = self.sessions.first_unknown().is_some_and(|first| first <= covered);
        if !self.sessions.resolve_prefix(&snapshot.sessions, covered, high_water) {
            return false;
        }
        if covers_unknown {
            self.end_offsets.set_end(covered, snapshot.end_offset);
            self.history.resolve_prefix(&snapshot.state, covered, high_water);
        }
        true
    }

    fn advance_to(&mut self, covered: Position, snapshot: &PartitionSnapshot) {
        self.sessions = Sessions::from_snapshot(&snapshot.sessions, covered.index);
        self.history = StateHistory::starting_at(&snapshot.state, covered.index);
        self.end_offsets.set_expected(covered, snapshot.end_offset);
    }
}

// Loading and saving a log. The sections of Raft and of the partition alternate in a checkpoint.
impl Log {
    /// Creates a log that begins after a snapshot. Everything up to there is committed.
    pub(super) fn from_snapshot(meta: SnapshotMeta) -> Log {
        let covered = meta.position.index;
        let mut derived = PartitionLog {
            history: StateHistory::starting_at(&meta.data.state, covered),
            sessions: meta.data.sessions.clone(),
            size: LogSize::starting_after(covered, meta.timestamp),
            ..PartitionLog::default()
        };
        derived.end_offsets.set_end(covered, meta.data.end_offset);
        Log::after_snapshot(meta, derived)
    }

    /// Drops all entries, and restarts the log after a snapshot point of which only the position is known.
    pub(super) fn reset_to_unknown(&mut self, start: Position) {
        let mut derived = PartitionLog {
            carried: CarriedDirectory::default(),
            end_offsets: self.derived().committed_end(self.high_water()),
            history: StateHistory::starting_at(self.committed_state(), Index::ZERO),
            sessions: Sessions::default(),
            size: LogSize::starting_after(start.index, ReplicatedMs::default()),
            options: self.derived().options,
        };
        derived.sessions.append_unknown(Index(1), start.index);
        self.reset_to_position(start, derived);
    }

    /// Appends the log's part of a checkpoint, without the configurations. `snapshot` and `snapshot_point` replace the
    /// log's own values, which lag until the WAL records that change them are durable.
    pub(super) fn encode(&self, snapshot: Position, snapshot_point: Index, out: &mut Vec<u8>) {
        let PartitionLog { end_offsets, history, sessions, size, .. } = self.derived();
        let high_water = self.high_water();
        self.encode_positions(snapshot, snapshot_point, out);
        size.encode(out);
        self.corruption().encode(out);
        sessions.unknown().encode(out);
        sessions.encode_pruned(high_water, snapshot_point, out);
        end_offsets.encode(high_water, out);
        history.encode(high_water, sessions.first_unknown(), out);
    }

    /// Decodes the output of `encode`.
    pub(super) fn decode(input: &mut NumberReader<'_>) -> Result<Log, LoadError> {
        let mut log = Log::decode_positions(input)?;
        let last = log.last().index;
        let size = LogSize::decode(input)?;
        log.decode_corruption(input)?;
        let unknown = IndexSet::decode(input, last)?;
        let sessions = Sessions::decode(input, last, unknown)?;
        let end_offsets = EndOffsets::decode(input, last)?;
        let history = StateHistory::decode(input, last)?;
        *log.derived_mut() = PartitionLog { end_offsets, history, sessions, size, ..PartitionLog::default() };
        Ok(log)
    }

    /// Decodes the last part of a checkpoint, which only a log with carried entries has.
    pub(super) fn decode_carried(&mut self, input: &mut NumberReader<'_>) -> Result<(), LoadError> {
        self.derived_mut().carried = CarriedDirectory::decode(input, self.last().index)?;
        Ok(())
    }
}
