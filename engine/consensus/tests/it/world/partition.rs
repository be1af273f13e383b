//! A reference model of the partition's state, written from the specification and sharing no code with the crate.

use std::collections::BTreeMap;
use tidelog_consensus::{ImportedState, Rejection, Replica};
use tidelog_types::{
    CarriedSet, Control, CursorName, EntryMeta, Fence, Import, Index, LogSettings, Offset, PossibleLoss,
    RecordKind, RecoveryEpoch, ReplicatedMs, ResourceId, Suspended,
};

/// A cursor that had not expired at the last entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor {
    pub(super) offset: Offset,
    pub(super) expires_at_ms: u64,
    pub(super) token: u64,
}

/// The state after one entry.
#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    pub(super) time: ReplicatedMs,
    pub(super) start: Offset,
    pub(super) end: Offset,
    /// The fencing token of the log's exclusive writer.
    pub(super) writer: Option<u64>,
    /// Whether that token comes from a backup, so that nobody may use it.
    pub(super) is_writer_restored: bool,
    /// The final end offset, if the log is sealed and so accepts no more records.
    pub(super) sealed: Option<Offset>,
    /// The log's settings, with their version.
    pub(super) settings: Option<(u64, LogSettings)>,
    pub(super) cursors: BTreeMap<CursorName, Cursor>,
    /// The recovery epochs after epoch 0 in which the log has entries, each with its first offset.
    pub(super) recovery_epochs: Vec<(RecoveryEpoch, Offset)>,
    /// The alarm about a possible loss.
    pub(super) alarm: Option<PossibleLoss>,
    /// The progress of the import of a state machine's snapshot.
    pub(super) imported: ImportedState,
    /// The entries that hold the first records of a compacted log.
    pub(super) carried: Option<CarriedSet>,
    /// The first records of a tiered log.
    pub(super) archived: Option<tidelog_types::Archived>,
}

impl Model {
    pub(super) fn settings(&self) -> LogSettings {
        self.settings.map(|(_, settings)| settings).unwrap_or_default()
    }

    /// The first record that is not in the bucket.
    pub(super) fn local_start(&self) -> Offset {
        self.archived.map_or(self.start, |archived| archived.end)
    }

    pub(super) fn is_restoring(&self) -> bool {
        self.settings().suspended == Suspended::Everything
    }

    pub(super) fn recovery_epoch(&self) -> RecoveryEpoch {
        self.recovery_epochs.last().map_or(RecoveryEpoch(0), |(epoch, _)| *epoch)
    }

    /// Returns the cursors that have not expired at `now`.
    pub(super) fn cursors_at(&self, now: ReplicatedMs) -> impl Iterator<Item = (&CursorName, &Cursor)> {
        self.cursors.iter().filter(move |(_, cursor)| now.0 < cursor.expires_at_ms)
    }

    /// Advances the state past the log's next entry.
    pub(super) fn apply(&mut self, entry: &EntryMeta) {
        self.time = entry.timestamp;
        self.end = entry.offsets().end;
        self.cursors.retain(|_, cursor| entry.timestamp.0 < cursor.expires_at_ms);
        let recovery_epoch = entry.position.generation.recovery_epoch();
        if recovery_epoch > self.recovery_epoch() {
            self.recovery_epochs.push((recovery_epoch, entry.offset));
            // An operator's recovery begins with a configuration, and an empty log has nothing to lose.
            if entry.kind != RecordKind::Configuration && entry.position.index > Index(1) {
                let first_offset = self.alarm.map_or(entry.offset, |alarm| alarm.first_offset);
                self.alarm = Some(PossibleLoss { first_offset, recovery_epoch });
            }
        }
        match entry.control {
            Control::AcquireWriter { token, .. } => {
                (self.writer, self.is_writer_restored) = (Some(token), false)
            }
            Control::LogStart { offset, prefix, .. } => {
                (self.start, self.carried, self.archived) = (offset, prefix.carried(), prefix.archived());
                for (_, cursor) in self.cursors.iter_mut().filter(|(name, _)| name.is_for_backup()) {
                    cursor.offset = cursor.offset.max(offset);
                }
            }
            Control::Seal => self.sealed = Some(entry.offset),
            Control::Settings { version, settings } => self.settings = Some((version, settings)),
            Control::Cursor { name, offset: None, .. } => _ = self.cursors.remove(&name.unpack()),
            Control::Cursor { name, offset: Some(offset), expiry_ms, token } => {
                let expires_at_ms = if expiry_ms == 0 { u64::MAX } else { entry.timestamp.0 + expiry_ms };
                self.cursors.insert(name.unpack(), Cursor { offset, expires_at_ms, token });
            }
            Control::ClearAlarm | Control::Delete => self.alarm = None,
            Control::Import(Import::Gap { end }) => {
                (self.start, self.imported.end) = (end, self.imported.end.max(end));
            }
            Control::Import(Import::Token(fence)) if fence.resource == ResourceId::WRITER => {
                (self.writer, self.is_writer_restored) = (Some(fence.token), true);
            }
            Control::Import(Import::SnapshotStart { end, chunks }) => {
                self.imported = ImportedState { end, chunks, received: 0 };
            }
            Control::Import(Import::SnapshotChunk { .. }) => self.imported.received += 1,
            Control::None
            | Control::Session { .. }
            | Control::SessionClose(_)
            | Control::Skip { .. }
            | Control::Carried(_)
            | Control::Import(Import::Token(_)) => {}
        }
        if self.is_restoring() {
            self.alarm = None;
        }
    }

    /// Whether the timestamp of the next entry is valid (invariant 37). Time never goes back. It stands still while the
    /// log is being restored, except for imported records, for cursors, and for the settings that end the restore.
    fn allows_timestamp(&self, entry: &EntryMeta) -> bool {
        let may_advance = match entry.control {
            Control::Settings { settings, .. } => settings.suspended != Suspended::Everything,
            Control::Cursor { .. } => true,
            _ => entry.kind == RecordKind::Data || !self.is_restoring(),
        };
        entry.timestamp == self.time || entry.timestamp > self.time && may_advance
    }

    fn matches_replica(&self, replica: &Replica) -> bool {
        let state = replica.state();
        let cursors = state.cursors(self.time).map(|cursor| (cursor.name, cursor.offset, cursor.token));
        (state.start(), state.writer(), state.sealed()) == (self.start, self.writer, self.sealed)
            && state.settings_version().map(|version| (version, state.settings())) == self.settings
            && cursors.eq(self.cursors.iter().map(|(name, cursor)| (*name, cursor.offset, cursor.token)))
            && (state.recovery_epoch(), state.possible_loss()) == (self.recovery_epoch(), self.alarm)
            && (state.imported().unwrap_or_default(), state.carried()) == (self.imported, self.carried)
            && state.archived() == self.archived
    }
}

/// The states after 0, 1, 2, ... committed entries.
#[derive(Clone, Debug)]
pub struct ModelHistory(Vec<Model>);

impl Default for ModelHistory {
    fn default() -> ModelHistory {
        ModelHistory(vec![Model::default()])
    }
}

impl ModelHistory {
    /// Returns the state after the entry `index`, followed by all later states.
    fn states_from(&self, index: Index) -> &[Model] {
        &self.0[usize::try_from(index.0).unwrap()..]
    }

    /// Forgets the entries after `last`.
    pub fn truncate(&mut self, last: Index) {
        self.0.truncate(usize::try_from(last.0).unwrap() + 1);
    }

    /// Checks a committed entry against the entries before it and records the new state, unless the entry was already
    /// checked.
    pub fn commit(&mut self, entry: &EntryMeta, event: &str) {
        if entry.position.index.0 < self.0.len() as u64 {
            return;
        }
        let state = self.0.last().unwrap();
        let is_allowed = match entry.control {
            _ if entry.kind == RecordKind::Data => {
                state.sealed.is_none()
                    && state.writer.is_none_or(|token| entry.fence == Some(Fence::writer(token)))
            }
            Control::AcquireWriter { token, .. } => state.writer < Some(token),
            Control::LogStart { index, offset, prefix } => {
                // An entry does not say whether an admin has asked for it, so `rules` checks the cursors of backups.
                let mut cursors = state.cursors_at(entry.timestamp);
                let respects_cursors =
                    cursors.all(|(name, cursor)| offset <= cursor.offset || name.is_for_backup());
                let retains_records = match prefix.carried() {
                    Some(set) => index <= set.first && self.states_from(index.prev())[0].end <= set.end,
                    None => {
                        self.states_from(index.prev())[0].end
                            <= prefix.archived().map_or(offset, |archived| archived.end)
                    }
                };
                // A log start keeps the archived records that it does not remove.
                let keeps_archive = prefix.archived().map_or(offset, |archived| archived.end)
                    >= state.archived.map_or(Offset::ZERO, |archived| archived.end);
                respects_cursors
                    && retains_records
                    && keeps_archive
                    && (state.start..=state.end).contains(&offset)
            }
            Control::Seal => state.sealed.is_none(),
            Control::Settings { version, .. } => {
                state.settings.is_none_or(|(previous, _)| previous < version)
            }
            Control::Cursor { offset, .. } => {
                offset.is_none_or(|offset| (state.start..=state.end).contains(&offset))
            }
            Control::None
            | Control::Session { .. }
            | Control::SessionClose(_)
            | Control::ClearAlarm
            | Control::Skip { .. }
            | Control::Delete => true,
            Control::Carried(carried) => carried.offsets.end <= state.end,
            Control::Import(_) => state.is_restoring(),
        };
        assert!(is_allowed && entry.offset == state.end, "{event}: {entry:?} follows {state:?}");
        assert!(state.allows_timestamp(entry), "invariant 37, {event}: {entry:?} follows {state:?}");
        let mut next_state = state.clone();
        next_state.apply(entry);
        self.0.push(next_state);
    }

    /// Checks the committed end offset and state of a replica. After installing a snapshot point, the replica's state
    /// may be that of a later entry (`may_be_ahead`). If corruption hides the contents of a committed entry, the state
    /// is not compared, and the end offset may be too low.
    pub fn check(&self, replica: &Replica, may_be_ahead: bool, event: &str) {
        let models = self.states_from(replica.watermarks().high_water);
        let log = replica.log();
        let marks = replica.watermarks();
        let are_entries_known = log.unknown_from(Index(1)).is_none_or(|first| first > marks.high_water);
        let end = replica.end_offset();
        let is_end_valid =
            end == models[0].end || end < models[0].end && (may_be_ahead || !are_entries_known);
        assert!(is_end_valid, "{event}: a replica ends at {end}, but the model is {:?}", models[0]);
        let candidates = if may_be_ahead { models } else { &models[..1] };
        let is_match = !are_entries_known || candidates.iter().any(|model| model.matches_replica(replica));
        assert!(is_match, "{event}: a replica has {:?}, not {:?}", replica.state(), models[0]);
    }

    /// Whether a confirmed rejection is justified by the log up to `last_index`.
    pub fn justifies(&self, rejection: Rejection, last_index: Index) -> bool {
        let model = &self.states_from(last_index)[0];
        match rejection {
            Rejection::Mismatch { end } | Rejection::BeyondEnd { end } => model.end == end,
            Rejection::Sealed { end } => model.sealed == Some(end),
            Rejection::BelowStart { start } => model.start == start,
            Rejection::HeldByCursor { name, offset } => {
                model.cursors.get(&name).is_some_and(|cursor| cursor.offset == offset)
            }
            _ => true,
        }
    }

    /// The fencing token of the exclusive writer after the entry at `last_index`.
    pub fn writer(&self, last_index: Index) -> Option<u64> {
        self.states_from(last_index)[0].writer
    }
}
