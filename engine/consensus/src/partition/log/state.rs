//! The state of a partition as of one entry: its start offset, writer, seal, settings, cursors and recovery epochs.
//!
//! Only entries change the state ([`StateChange`]), so all replicas have the same state at the same entry. Applying a
//! change cannot fail, because the leader has validated it at admission. [`super::history`] tracks which entries are
//! committed.
//!
//! A recovery epoch that begins with an ordinary election raises an alarm ([`PossibleLoss`]), which stays until an
//! entry clears it. The alarm follows from the log rather than from a truncation, because the replica that truncated
//! may crash before it has told anybody.

use crate::codec::{DecodeError, NumberReader, put_u64};
use tidelog_types::limits::{CURSORS_MAX, HOLDS_MAX};
use tidelog_types::memory::ConstDefault;
use tidelog_types::record::Extension;
use tidelog_types::{
    Archived, CarriedSet, Control, CursorName, EntryMeta, Import, Index, Lineage, LogSettings, Offset,
    OffsetAndEpoch, PackedName, PossibleLoss, Prefix, RecordKind, RecoveryEpoch, RecoveryEpochs,
    ReplicatedMs, ResourceId,
};

const INVALID: DecodeError = DecodeError::Contradiction("log start, settings, cursors or recovery epochs");

/// A cursor, as the replicas of its partition store it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cursor {
    /// The cursor's name.
    pub name: CursorName,
    /// The first record that the cursor protects.
    pub offset: Offset,
    /// The replicated time at which the cursor expires, or `None` if it never does.
    pub expires: Option<ReplicatedMs>,
    /// The lowest fencing token that may change the cursor, or 0 if no token is needed.
    pub token: u64,
}

impl Cursor {
    fn is_live(&self, now: ReplicatedMs) -> bool {
        self.expires.is_none_or(|expires| now < expires)
    }
}

/// Describes the imported snapshot of a restored log: the state that a state machine cannot rebuild from the log's
/// records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ImportedState {
    /// The offset after the records that the snapshot covers. The snapshot's chunks are stored at this offset.
    pub end: Offset,
    /// The total number of chunks, or 0 if the backup had no snapshot.
    pub chunks: u64,
    /// The number of chunks that the log has received.
    pub received: u64,
}

/// The part of an entry that changes the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StateChange {
    pub(crate) index: Index,
    recovery_epoch: RecoveryEpoch,
    timestamp: ReplicatedMs,
    offset: Offset,
    kind: RecordKind,
    control: Control,
}

impl StateChange {
    pub(crate) fn is_trim(&self) -> bool {
        matches!(self.control, Control::LogStart { .. })
    }

    /// Whether the entry is a log start after which some records are in the bucket.
    pub(crate) fn has_archived(&self) -> bool {
        matches!(self.control, Control::LogStart { prefix: Prefix::Archived(_), .. })
    }

    /// Whether a recovery epoch that begins with this entry raises the alarm. An operator's recovery begins with a
    /// configuration entry instead of an election's no-op, and nothing can be lost before a partition's first entry.
    fn raises_alarm(&self) -> bool {
        self.kind != RecordKind::Configuration && self.index > Index(1)
    }

    /// Returns the state change of an entry, if it has one. The first entry of a recovery epoch has one, and so do all
    /// control entries except session entries, carried entries and skips.
    #[inline]
    pub(crate) fn from_entry(entry: &EntryMeta) -> Option<StateChange> {
        let index = entry.position.index;
        let recovery_epoch = entry.position.generation.recovery_epoch();
        let is_ordinary = matches!(
            entry.control,
            Control::None
                | Control::Session { .. }
                | Control::SessionClose(_)
                | Control::Carried(_)
                | Control::Skip { .. }
        );
        if is_ordinary && recovery_epoch == entry.prev_generation.recovery_epoch() {
            return None;
        }
        Some(StateChange {
            index,
            recovery_epoch,
            timestamp: entry.timestamp,
            offset: entry.offset,
            kind: entry.kind,
            control: entry.control,
        })
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let kind = self.kind.code();
        let header_words =
            [self.index.0, self.recovery_epoch.0, self.timestamp.0, self.offset.0, kind.into()];
        header_words
            .into_iter()
            .chain(self.control.extension().unwrap_or_default().0)
            .for_each(|n| put_u64(out, n));
    }

    pub(crate) fn decode(input: &mut NumberReader<'_>) -> Result<StateChange, DecodeError> {
        let [index, recovery_epoch, timestamp, offset, kind] = input.numbers()?;
        let extension = Extension(input.numbers()?);
        let kind = u8::try_from(kind).ok().and_then(RecordKind::from_code).ok_or(INVALID)?;
        let has_no_control = matches!(kind, RecordKind::Noop | RecordKind::Data | RecordKind::Configuration);
        let control =
            Control::decode(kind, &extension).or(has_no_control.then_some(Control::None)).ok_or(INVALID)?;
        let timestamp = ReplicatedMs(timestamp);
        let offset = Offset(offset);
        Ok(StateChange {
            index: Index(index),
            recovery_epoch: RecoveryEpoch(recovery_epoch),
            timestamp,
            offset,
            kind,
            control,
        })
    }
}

/// The state of a partition as of one entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PartitionState {
    start: Offset,
    /// The fencing token of the last writer acquisition, or 0 if there was none.
    writer: u64,
    awaits_new_writer: bool,
    sealed: Option<Offset>,
    deleted: bool,
    settings_version: Option<u64>,
    settings: LogSettings,
    /// In ascending order of name. Expired cursors stay until the next change.
    cursors: Vec<Cursor>,
    recovery_epochs: RecoveryEpochs,
    possible_loss: Option<Box<PossibleLoss>>,
    imported: Option<Box<ImportedState>>,
    /// The prefix, unless it is [`Prefix::None`]. A carried set comes with the time at which its cycle ended.
    prefix: Option<Box<(Prefix, ReplicatedMs)>>,
}

impl ConstDefault for PartitionState {
    const DEFAULT: &PartitionState = &PartitionState {
        start: Offset::ZERO,
        writer: 0,
        awaits_new_writer: false,
        sealed: None,
        deleted: false,
        settings_version: None,
        settings: LogSettings::UNTIL_TRIMMED,
        cursors: Vec::new(),
        recovery_epochs: RecoveryEpochs::NONE,
        possible_loss: None,
        imported: None,
        prefix: None,
    };
}

impl Default for PartitionState {
    fn default() -> PartitionState {
        PartitionState::DEFAULT.clone()
    }
}

impl PartitionState {
    /// The first record that readers see.
    pub fn start(&self) -> Offset {
        self.start
    }

    /// Where the first records are, if their data entries have been released.
    #[inline]
    pub fn prefix(&self) -> Prefix {
        self.prefix.as_ref().map_or(Prefix::None, |prefix| prefix.0)
    }

    /// The records that are in the bucket, if there are any.
    #[inline]
    pub fn archived(&self) -> Option<Archived> {
        self.prefix.as_ref()?.0.archived()
    }

    /// The first record that readers see and that is not in the bucket.
    #[inline]
    pub fn local_start(&self) -> Offset {
        self.archived().map_or(self.start, |archived| archived.end)
    }

    /// The entries that hold the first records, if the log has been compacted.
    #[inline]
    pub fn carried(&self) -> Option<CarriedSet> {
        self.prefix.as_ref()?.0.carried()
    }

    /// The time at which the cycle of the [carried set](Self::carried) ended, or 0 if there is no set.
    pub fn compacted_at(&self) -> ReplicatedMs {
        self.prefix.as_ref().map_or(ReplicatedMs(0), |prefix| prefix.1)
    }

    /// The fencing token that appends need, if the partition's writer has been acquired.
    pub fn writer(&self) -> Option<u64> {
        (self.writer > 0).then_some(self.writer)
    }

    /// Whether the writer's token comes from a backup. Such a token admits no append, because its holder may have been
    /// fenced since.
    pub(crate) fn awaits_new_writer(&self) -> bool {
        self.awaits_new_writer
    }

    /// The final end offset, if the partition is sealed.
    pub fn sealed(&self) -> Option<Offset> {
        self.sealed
    }

    /// Whether the partition is deleted.
    pub fn is_deleted(&self) -> bool {
        self.deleted
    }

    /// The settings, which are the defaults before the first settings entry.
    pub fn settings(&self) -> LogSettings {
        self.settings
    }

    /// Whether the log is being restored.
    #[inline]
    pub fn is_restoring(&self) -> bool {
        self.settings.is_restoring()
    }

    /// The imported snapshot from which the state machine of a restored log must start, or `None` if replaying the
    /// records is enough.
    pub fn imported(&self) -> Option<ImportedState> {
        self.imported.as_deref().copied()
    }

    /// The version of the settings, or `None` before the first settings entry.
    pub fn settings_version(&self) -> Option<u64> {
        self.settings_version
    }

    /// The recovery epoch that this state has reached.
    pub fn recovery_epoch(&self) -> RecoveryEpoch {
        self.recovery_epochs.current()
    }

    /// Where each recovery epoch began.
    pub fn recovery_epochs(&self) -> &RecoveryEpochs {
        &self.recovery_epochs
    }

    /// The records that the partition may have given up since an operator last cleared this alarm.
    pub fn possible_loss(&self) -> Option<PossibleLoss> {
        self.possible_loss.as_deref().copied()
    }

    /// Returns the cursors that have not expired at `now`, in ascending order of name.
    pub fn cursors(&self, now: ReplicatedMs) -> impl Iterator<Item = &Cursor> {
        self.cursors.iter().filter(move |cursor| cursor.is_live(now))
    }

    /// Returns the cursor of this name, unless it has expired at `now`.
    pub fn cursor(&self, name: CursorName, now: ReplicatedMs) -> Option<&Cursor> {
        self.cursors(now).find(|cursor| cursor.name == name)
    }

    /// Whether a cursor of this name can be set at `now`. Holds have a separate limit.
    pub(crate) fn has_room_for(&self, name: CursorName, now: ReplicatedMs) -> bool {
        let other_cursors =
            self.cursors(now).filter(|cursor| cursor.name != name && cursor.name.is_hold() == name.is_hold());
        other_cursors.count() < if name.is_hold() { HOLDS_MAX } else { CURSORS_MAX }
    }

    /// Returns the unexpired cursor with the lowest offset at `now`.
    pub(crate) fn lowest_cursor(&self, now: ReplicatedMs) -> Option<&Cursor> {
        self.cursors(now).min_by_key(|cursor| cursor.offset)
    }

    /// Checks whether the log's history still contains the records that a caller saw below `at`.
    pub fn lineage(&self, at: OffsetAndEpoch) -> Lineage {
        self.recovery_epochs.lineage(at)
    }

    pub(crate) fn apply(&mut self, change: &StateChange) {
        if change.recovery_epoch > self.recovery_epoch() {
            self.recovery_epochs.begin(change.recovery_epoch, change.offset);
            if change.raises_alarm() {
                let loss =
                    PossibleLoss { first_offset: change.offset, recovery_epoch: change.recovery_epoch };
                self.possible_loss = Some(Box::new(self.possible_loss().unwrap_or(loss).merge(loss)));
            }
        }
        self.cursors.retain(|cursor| cursor.is_live(change.timestamp));
        match change.control {
            Control::None
            | Control::Session { .. }
            | Control::SessionClose(_)
            | Control::Carried(_)
            | Control::Skip { .. } => {}
            Control::AcquireWriter { token, .. } => {
                (self.writer, self.awaits_new_writer) = (self.writer.max(token), false)
            }
            Control::LogStart { offset, prefix, .. } => {
                let carried = prefix.carried();
                // A restore first imports a gap in place of the set's offsets, so the set must lower the start again.
                let is_restored_set = carried.is_some() && self.is_restoring();
                self.start = if is_restored_set { offset } else { self.start.max(offset) };
                let is_same_set = carried.map(|set| set.last) == self.carried().map(|set| set.last);
                let compacted_at = if is_same_set { self.compacted_at() } else { change.timestamp };
                self.prefix = match prefix {
                    Prefix::None => None,
                    Prefix::Carried(_) => Some(Box::new((prefix, compacted_at))),
                    Prefix::Archived(archived) => {
                        (self.start < archived.end).then(|| Box::new((prefix, ReplicatedMs(0))))
                    }
                };
                // An admin may trim past the cursors of backups, which then move to the new start.
                let backup_cursors = self
                    .cursors
                    .iter_mut()
                    .filter(|cursor| cursor.offset < offset && cursor.name.is_for_backup());
                backup_cursors.for_each(|cursor| cursor.offset = offset);
            }
            Control::Seal => self.sealed = self.sealed.or(Some(change.offset)),
            Control::Delete => self.deleted = true,
            Control::ClearAlarm => self.possible_loss = None,
            Control::Import(import) => self.import(import),
            Control::Settings { version, settings } => {
                if Some(version) > self.settings_version {
                    (self.settings_version, self.settings) = (Some(version), settings);
                }
            }
            Control::Cursor { name, offset, expiry_ms, token } => {
                let name = name.unpack();
                self.cursors.retain(|cursor| cursor.name != name);
                if let Some(offset) = offset.filter(|_| self.has_room_for(name, change.timestamp)) {
                    let expires =
                        (expiry_ms > 0).then(|| ReplicatedMs(change.timestamp.0.saturating_add(expiry_ms)));
                    let slot = self.cursors.partition_point(|cursor| cursor.name < name);
                    self.cursors.insert(slot, Cursor { name, offset, expires, token });
                }
            }
        }
        // A restore begins its recovery epochs on purpose, and nobody could clear the alarm of a deleted partition.
        if self.is_restoring() || self.deleted {
            self.possible_loss = None;
        }
    }

    fn import(&mut self, import: Import) {
        match import {
            Import::Token(fence) if fence.resource == ResourceId::WRITER => {
                (self.writer, self.awaits_new_writer) = (self.writer.max(fence.token), true)
            }
            Import::Token(_) => {}
            Import::Gap { end } => {
                let imported = self.imported.get_or_insert_default();
                (self.start, imported.end) = (self.start.max(end), imported.end.max(end));
            }
            Import::SnapshotStart { end, chunks } => {
                self.imported = Some(Box::new(ImportedState { end, chunks, received: 0 }))
            }
            Import::SnapshotChunk { number } => {
                self.imported.get_or_insert_default().received = number.saturating_add(1)
            }
        }
    }

    /// An upper bound on the bytes that [`Self::encode`] appends.
    pub(crate) const BYTES_MAX: usize =
        8 * (32 + 10 * (CURSORS_MAX + HOLDS_MAX) + 2 * RecoveryEpochs::COUNT_MAX);

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let flags = u64::from(self.deleted)
            | u64::from(self.imported.is_some()) << 1
            | u64::from(self.awaits_new_writer) << 2
            | u64::from(self.carried().is_some()) << 3
            | u64::from(self.possible_loss.is_some()) << 4
            | u64::from(self.archived().is_some()) << 5;
        [self.start.0, self.writer, flags]
            .into_iter()
            .chain(self.imported.iter().flat_map(|state| [state.end.0, state.chunks, state.received]))
            .chain(
                self.carried()
                    .into_iter()
                    .flat_map(|set| set.to_words().into_iter().chain([self.compacted_at().0])),
            )
            .chain(self.archived().into_iter().flat_map(Archived::to_words))
            .chain(self.possible_loss.iter().flat_map(|loss| [loss.first_offset.0, loss.recovery_epoch.0]))
            .chain([self.sealed.is_some().into()])
            .chain(self.sealed.map(Offset::get))
            .chain([self.settings_version.is_some().into()])
            .for_each(|n| put_u64(out, n));
        if let Some(version) = self.settings_version {
            [version].into_iter().chain(self.settings.to_words()).for_each(|n| put_u64(out, n));
        }
        put_u64(out, self.cursors.len() as u64);
        for cursor in &self.cursors {
            let cursor_words = [cursor.token, cursor.offset.0, cursor.expires.map_or(0, |time| time.0)];
            cursor.name.pack().to_words().into_iter().chain(cursor_words).for_each(|n| put_u64(out, n));
        }
        put_u64(out, self.recovery_epochs.as_slice().len() as u64);
        self.recovery_epochs
            .as_slice()
            .iter()
            .flat_map(|(recovery_epoch, first)| [recovery_epoch.0, first.0])
            .for_each(|n| put_u64(out, n));
    }

    /// Decodes the output of `encode`.
    ///
    /// # Errors
    /// If the bytes are not valid.
    pub(crate) fn decode(input: &mut NumberReader<'_>) -> Result<PartitionState, DecodeError> {
        // Bit 0 of the flags means deleted, bit 1 that an imported state follows, bit 2 `awaits_new_writer`, bit 3 that
        // a carried set follows, bit 4 that a possible loss follows, and bit 5 that archived records follow.
        let [start, writer, flags @ 0..64] = input.numbers()? else { return Err(INVALID) };
        let start = Offset(start);
        let deleted = flags & 1 == 1;
        let mut state = PartitionState { start, writer, deleted, ..PartitionState::default() };
        state.awaits_new_writer = flags & 4 != 0;
        if flags & 2 != 0 {
            let [end, chunks, received] = input.numbers()?;
            state.imported = Some(Box::new(ImportedState { end: Offset(end), chunks, received }));
        }
        if flags & 8 != 0 {
            let set = CarriedSet::from_words(input.numbers()?).filter(|set| start < set.end);
            let prefix = Prefix::Carried(set.ok_or(INVALID)?);
            state.prefix = Some(Box::new((prefix, ReplicatedMs(input.number()?))));
        }
        if flags & 32 != 0 {
            let archived = Archived::from_words(input.numbers()?)
                .filter(|archived| start < archived.end && flags & 8 == 0);
            state.prefix = Some(Box::new((Prefix::Archived(archived.ok_or(INVALID)?), ReplicatedMs(0))));
        }
        if flags & 16 != 0 {
            let first_offset = Offset(input.number()?);
            let recovery_epoch = RecoveryEpoch(input.number()?);
            state.possible_loss = Some(Box::new(PossibleLoss { first_offset, recovery_epoch }));
        }
        if input.flag("flags")? {
            state.sealed = Some(Offset(input.number()?));
        }
        if input.flag("flags")? {
            state.settings_version = Some(input.number()?);
            state.settings = LogSettings::from_words(input.numbers()?).ok_or(INVALID)?;
        }
        const CURSOR_BYTES_MIN: usize = 56;
        const RECOVERY_EPOCH_BYTES: usize = 16;
        for _ in 0..input.count(CURSOR_BYTES_MIN)? {
            let name = PackedName::from_words(input.numbers()?).ok_or(INVALID)?.unpack();
            let [token, offset, expires] = input.numbers()?;
            let expires = (expires > 0).then_some(ReplicatedMs(expires));
            state.cursors.push(Cursor { name, offset: Offset(offset), expires, token });
        }
        let mut epochs = Vec::new();
        for _ in 0..input.count(RECOVERY_EPOCH_BYTES)? {
            epochs.push((RecoveryEpoch(input.number()?), Offset(input.number()?)));
        }
        state.recovery_epochs = RecoveryEpochs::new(epochs).ok_or(INVALID)?;
        let cursors_valid = state.cursors.len() <= CURSORS_MAX + HOLDS_MAX
            && state.cursors.is_sorted_by(|a, b| a.name < b.name);
        if cursors_valid { Ok(state) } else { Err(INVALID) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{SessionKey, Suspended};

    fn change(recovery_epoch: u64, ms: u64, offset: u64, control: Control) -> StateChange {
        StateChange {
            index: Index(2),
            recovery_epoch: RecoveryEpoch(recovery_epoch),
            timestamp: ReplicatedMs(ms),
            offset: Offset(offset),
            kind: control.kind().unwrap_or(RecordKind::Noop),
            control,
        }
    }

    fn cursor(name: &str, offset: Option<u64>, expiry_ms: u64) -> Control {
        Control::Cursor {
            name: name.parse::<CursorName>().unwrap().pack(),
            offset: offset.map(Offset),
            expiry_ms,
            token: 9,
        }
    }

    fn lineage(state: &PartitionState, offset: u64, recovery_epoch: u64) -> Lineage {
        state.lineage(OffsetAndEpoch::new(Offset(offset), RecoveryEpoch(recovery_epoch)))
    }

    /// The application's checkpoint is at offset 1000, the recovered log ends at 900, and new records take the offsets
    /// from 900 on.
    #[test]
    fn position_past_start_of_later_epoch_diverges_even_after_trim() {
        let mut state = PartitionState::default();
        assert_eq!((lineage(&state, 1000, 0), lineage(&state, 0, 2)), (Lineage::Shared, Lineage::LaterEpoch));
        state.apply(&change(2, 0, 900, Control::None));
        state.apply(&change(4, 0, 2000, Control::None));
        state.apply(&change(
            4,
            0,
            3000,
            Control::LogStart { index: Index(1), offset: Offset(3000), prefix: Prefix::None },
        ));
        let diverged = |end| Lineage::Diverged { end: Offset(end) };
        assert_eq!(
            [900, 901, 1000].map(|offset| lineage(&state, offset, 0)),
            [Lineage::Shared, diverged(900), diverged(900)]
        );
        assert_eq!([2000, 2001].map(|offset| lineage(&state, offset, 2)), [Lineage::Shared, diverged(2000)]);
        assert_eq!(
            (lineage(&state, 9999, 4), state.lineage(Offset(1000).into())),
            (Lineage::Shared, Lineage::Shared)
        );
        assert_eq!(lineage(&state, 950, 3), diverged(0), "the log has no entry of that recovery epoch");
    }

    #[test]
    fn position_from_forgotten_recovery_epoch_has_diverged() {
        let mut state = PartitionState::default();
        (1..=RecoveryEpochs::COUNT_MAX as u64 + 1)
            .for_each(|epoch| state.apply(&change(epoch, 0, 10 * epoch, Control::None)));
        assert_eq!(state.recovery_epochs.as_slice().len(), RecoveryEpochs::COUNT_MAX);
        let shared = [0, 1, 2].map(|epoch| lineage(&state, 5, epoch) == Lineage::Shared);
        assert_eq!(shared, [false, false, true]);
    }

    #[test]
    fn alarm_names_lowest_offset_since_it_was_cleared() {
        let loss = |offset, epoch| {
            Some(PossibleLoss { first_offset: Offset(offset), recovery_epoch: RecoveryEpoch(epoch) })
        };
        let mut state = PartitionState::default();
        let last_epoch = RecoveryEpochs::COUNT_MAX as u64 + 1;
        (1..=last_epoch).for_each(|epoch| state.apply(&change(epoch, 0, 10 * epoch, Control::None)));
        let trim = Control::LogStart { index: Index(1), offset: Offset(5000), prefix: Prefix::None };
        state.apply(&change(last_epoch, 0, 5000, trim));
        assert_eq!(state.possible_loss(), loss(10, last_epoch), "although epoch 1 is forgotten and trimmed");
        state.apply(&change(last_epoch, 0, 5000, Control::ClearAlarm));
        assert_eq!(state.possible_loss(), None);
        state.apply(&change(300, 0, 6000, Control::None));
        state.apply(&StateChange { kind: RecordKind::Configuration, ..change(303, 0, 7000, Control::None) });
        assert_eq!(state.possible_loss(), loss(6000, 300), "an operator's recovery does not clear the alarm");
        state.apply(&change(303, 0, 7000, Control::Delete));
        assert_eq!(state.possible_loss(), None);
    }

    #[test]
    fn first_entry_recovery_and_restore_raise_no_alarm() {
        let election = change(1, 0, 0, Control::None);
        let settings = LogSettings { suspended: Suspended::Everything, ..LogSettings::default() };
        let restore = |epoch| change(epoch, 0, 0, Control::Settings { version: 1, settings });
        let has_alarm = |changes: &[StateChange]| {
            let mut state = PartitionState::default();
            let mut bytes = Vec::new();
            // A checkpoint stores the changes that are not committed yet.
            changes.iter().for_each(|change| change.encode(&mut bytes));
            let mut input = NumberReader::new(&bytes);
            changes.iter().for_each(|_| state.apply(&StateChange::decode(&mut input).unwrap()));
            state.possible_loss().is_some()
        };
        assert!(has_alarm(&[election]));
        assert!(!has_alarm(&[StateChange { index: Index(1), ..election }]));
        assert!(!has_alarm(&[StateChange { kind: RecordKind::Configuration, ..election }]));
        assert!(!has_alarm(&[restore(0), election]));
        assert!(!has_alarm(&[election, restore(1)]), "the election has discarded the first settings entry");
    }

    #[test]
    fn cursors_move_expire_and_are_bounded() {
        let mut state = PartitionState::default();
        for control in [cursor("b", Some(9), 0), cursor("a", Some(7), 0), cursor("a", Some(3), 50)] {
            state.apply(&change(0, 100, 9, control));
        }
        let lowest =
            |state: &PartitionState, ms| state.lowest_cursor(ReplicatedMs(ms)).map(|cursor| cursor.offset.0);
        assert_eq!((lowest(&state, 149), lowest(&state, 150)), (Some(3), Some(9)));
        state.apply(&change(0, 150, 9, cursor("b", None, 0)));
        assert_eq!(state, PartitionState::default());
        (0..2 * CURSORS_MAX)
            .for_each(|n| state.apply(&change(0, 150, 9, cursor(&n.to_string(), Some(1), 0))));
        assert_eq!(state.cursors.len(), CURSORS_MAX);
    }

    #[test]
    fn state_and_change_encodings_round_trip() {
        let settings = LogSettings { require_fence: true, ..LogSettings::default() };
        let mut state = PartitionState::default();
        for control in [
            Control::None,
            Control::AcquireWriter { key: SessionKey(1), expiry_ms: 2, token: 3, window: 4 },
            Control::LogStart { index: Index(1), offset: Offset(4), prefix: Prefix::None },
            Control::Settings { version: 0, settings },
            cursor("a", Some(5), 6),
            Control::Import(Import::Token(tidelog_types::Fence::writer(4))),
            Control::Seal,
            Control::ClearAlarm,
            Control::Delete,
        ] {
            let change = change(1, 7, 8, control);
            let state_before = state.clone();
            let mut bytes = Vec::new();
            state.apply(&change);
            assert_ne!(state, state_before);
            state.encode(&mut bytes);
            let unused_bytes = 8
                * (10 * (CURSORS_MAX + HOLDS_MAX - state.cursors.len())
                    + 2 * (RecoveryEpochs::COUNT_MAX - state.recovery_epochs.as_slice().len()));
            assert!(bytes.len() + unused_bytes <= PartitionState::BYTES_MAX);
            change.encode(&mut bytes);
            let mut input = NumberReader::new(&bytes);
            assert_eq!(PartitionState::decode(&mut input).as_ref(), Ok(&state));
            assert!(StateChange::decode(&mut input) == Ok(change) && input.is_empty());
        }
    }
}
