//! The state of a partition as of one entry: its start, writer, seal, settings, cursors and eras.
//!
//! Only entries change it ([`StateChange`]), so all replicas have the same state at the same entry. Applying a change
//! cannot fail: the leader has checked it at admission. [`super::history`] knows which entries are committed.

use crate::codec::{DecodeError, NumberReader, put};
use tidelog_types::limits::{CURSORS_MAX, HOLDS_MAX};
use tidelog_types::memory::ConstDefault;
use tidelog_types::record::Extension;
use tidelog_types::{
    At, Control, CursorName, EntryMeta, Era, Import, Index, LogSettings, Offset, PackedName, RecordKind,
    ReplicatedMs, ResourceId,
};

/// The most eras whose first offsets are kept. A place from an older era counts as diverged.
const ERAS_MAX: usize = 256;
const WRONG: DecodeError = DecodeError::Contradiction("start, settings, cursors or eras");

/// A named offset that holds trims and retention back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cursor {
    /// Its name.
    pub name: CursorName,
    /// The first record that it holds.
    pub offset: Offset,
    /// The replicated time from which it no longer exists, or `None` if it stays.
    pub expires: Option<ReplicatedMs>,
    /// The lowest token that may change it, or 0 if it needs none.
    pub token: u64,
}

impl Cursor {
    fn is_live(&self, now: ReplicatedMs) -> bool {
        self.expires.is_none_or(|expires| now < expires)
    }
}

/// The state that a state machine cannot get from the records of a restored log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ImportedState {
    /// The offset after the records that the state holds. The pieces of its snapshot lie there.
    pub end: Offset,
    /// The number of these pieces, or 0 if the backup had no snapshot.
    pub pieces: u64,
    /// The number of those that the log has got.
    pub received: u64,
}

/// The relation between a log and the records that a caller saw below a place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lineage {
    /// The log has lost none of these records.
    Shared,
    /// The log has lost some of them, or cannot tell.
    Diverged {
        /// The caller's records below this offset are still the log's.
        end: Offset,
    },
    /// The place is from an era that this state has not reached.
    Later,
}

/// The part of an entry that changes the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StateChange {
    pub(crate) index: Index,
    era: Era,
    timestamp: ReplicatedMs,
    offset: Offset,
    control: Control,
}

impl StateChange {
    pub(crate) fn is_trim(&self) -> bool {
        matches!(self.control, Control::LogStart { .. })
    }

    /// Returns the change of an entry that has one: a control entry, or the first entry of an era.
    #[inline]
    pub(crate) fn of(entry: &EntryMeta) -> Option<StateChange> {
        let (index, era) = (entry.position.index, entry.position.generation.era());
        let is_plain =
            matches!(entry.control, Control::None | Control::Session { .. } | Control::SessionClose(_));
        if is_plain && era == entry.prev_generation.era() {
            return None;
        }
        Some(StateChange {
            index,
            era,
            timestamp: entry.timestamp,
            offset: entry.offset,
            control: entry.control,
        })
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let kind = self.control.kind().unwrap_or(RecordKind::Noop).code();
        let head = [self.index.0, self.era.0, self.timestamp.0, self.offset.0, kind.into()];
        head.into_iter().chain(self.control.extension().unwrap_or_default().0).for_each(|n| put(out, n));
    }

    pub(crate) fn decode(input: &mut NumberReader<'_>) -> Result<StateChange, DecodeError> {
        let [index, era, timestamp, offset, kind] = input.numbers()?;
        let extension = Extension(input.numbers()?);
        let control = match u8::try_from(kind).ok().and_then(RecordKind::from_code).ok_or(WRONG)? {
            RecordKind::Noop => Control::None,
            kind => Control::decode(kind, &extension).ok_or(WRONG)?,
        };
        let (timestamp, offset) = (ReplicatedMs(timestamp), Offset(offset));
        Ok(StateChange { index: Index(index), era: Era(era), timestamp, offset, control })
    }
}

/// The state of a partition as of one entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PartitionState {
    start: Offset,
    /// The token of the last take-over, or 0 if there was none.
    writer: u64,
    awaits_take_over: bool,
    sealed: Option<Offset>,
    deleted: bool,
    settings_version: Option<u64>,
    settings: LogSettings,
    /// Ascending by name. Expired ones stay until the next change.
    cursors: Vec<Cursor>,
    /// The eras after era 0 in which the log has entries, each with its first offset. Ascending.
    eras: Vec<(Era, Offset)>,
    imported: Option<Box<ImportedState>>,
}

impl ConstDefault for PartitionState {
    const UNUSED: &PartitionState = &PartitionState {
        start: Offset::ZERO,
        writer: 0,
        awaits_take_over: false,
        sealed: None,
        deleted: false,
        settings_version: None,
        settings: LogSettings::UNTIL_TRIMMED,
        cursors: Vec::new(),
        eras: Vec::new(),
        imported: None,
    };
}

impl Default for PartitionState {
    fn default() -> PartitionState {
        PartitionState::UNUSED.clone()
    }
}

impl PartitionState {
    /// The first record that readers see.
    pub fn start(&self) -> Offset {
        self.start
    }

    /// The token that appends need, if a writer has taken the partition over.
    pub fn writer(&self) -> Option<u64> {
        (self.writer > 0).then_some(self.writer)
    }

    /// Whether the writer's token comes from a backup. It admits nobody, because its holder may have been fenced since.
    pub(crate) fn awaits_take_over(&self) -> bool {
        self.awaits_take_over
    }

    /// The final end of a sealed partition.
    pub fn sealed(&self) -> Option<Offset> {
        self.sealed
    }

    /// Whether the partition is deleted.
    pub fn is_deleted(&self) -> bool {
        self.deleted
    }

    /// The settings. They are the default ones before the first settings entry.
    pub fn settings(&self) -> LogSettings {
        self.settings
    }

    /// Whether the log is being restored.
    #[inline]
    pub fn is_restoring(&self) -> bool {
        self.settings.is_restoring()
    }

    /// The state with which the state machine of a restored log has to begin, unless the records give it.
    pub fn imported(&self) -> Option<ImportedState> {
        self.imported.as_deref().copied()
    }

    /// The version of the settings, or `None` before the first settings entry.
    pub fn settings_version(&self) -> Option<u64> {
        self.settings_version
    }

    /// Whether only the log start removes entries. Otherwise a snapshot also releases those that it covers. A log may be
    /// deleted before it has got its settings.
    pub fn keeps_entries(&self) -> bool {
        self.settings_version().is_some() || self.is_deleted()
    }

    /// The era of the entry.
    pub fn era(&self) -> Era {
        self.eras.last().map_or(Era(0), |(era, _)| *era)
    }

    /// Returns the cursors that have not expired at `now`, ascending by name.
    pub fn cursors(&self, now: ReplicatedMs) -> impl Iterator<Item = &Cursor> {
        self.cursors.iter().filter(move |cursor| cursor.is_live(now))
    }

    /// Returns the cursor of this name, unless it has expired at `now`.
    pub fn cursor(&self, name: CursorName, now: ReplicatedMs) -> Option<&Cursor> {
        self.cursors(now).find(|cursor| cursor.name == name)
    }

    /// Whether a cursor of this name can be set at `now`. Holds have places of their own.
    pub(crate) fn has_room_for(&self, name: CursorName, now: ReplicatedMs) -> bool {
        let others = self.cursors(now).filter(|it| it.name != name && it.name.is_hold() == name.is_hold());
        others.count() < if name.is_hold() { HOLDS_MAX } else { CURSORS_MAX }
    }

    /// Returns the cursor that holds the most records at `now`.
    pub(crate) fn lowest_cursor(&self, now: ReplicatedMs) -> Option<&Cursor> {
        self.cursors(now).min_by_key(|cursor| cursor.offset)
    }

    /// Judges whether the log still has the records that a caller saw below `at`.
    pub fn judge(&self, at: At) -> Lineage {
        let Some(era) = at.era else { return Lineage::Shared };
        if era > self.era() {
            return Lineage::Later;
        }
        let later = self.eras.partition_point(|(known, _)| *known <= era);
        let is_known = match later.checked_sub(1).and_then(|own| self.eras.get(own)) {
            Some((known, _)) => *known == era,
            None => era == Era(0) && self.eras.len() < ERAS_MAX,
        };
        // A second recovery can lose a whole era. Nothing tells where that era had left this log.
        let end = if is_known { self.eras.get(later).map(|(_, first)| *first) } else { Some(Offset::ZERO) };
        end.filter(|end| *end < at.offset).map_or(Lineage::Shared, |end| Lineage::Diverged { end })
    }

    pub(crate) fn apply(&mut self, change: &StateChange) {
        if change.era > self.era() {
            if self.eras.len() == ERAS_MAX {
                self.eras.remove(0);
            }
            self.eras.push((change.era, change.offset));
        }
        self.cursors.retain(|cursor| cursor.is_live(change.timestamp));
        match change.control {
            Control::None | Control::Session { .. } | Control::SessionClose(_) => {}
            Control::TakeOver { token, .. } => {
                (self.writer, self.awaits_take_over) = (self.writer.max(token), false)
            }
            Control::LogStart { offset, .. } => {
                self.start = self.start.max(offset);
                let passed =
                    self.cursors.iter_mut().filter(|it| it.offset < offset && it.name.is_for_backup());
                passed.for_each(|cursor| cursor.offset = offset);
            }
            Control::Seal => self.sealed = self.sealed.or(Some(change.offset)),
            Control::Delete => self.deleted = true,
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
                    let at = self.cursors.partition_point(|cursor| cursor.name < name);
                    self.cursors.insert(at, Cursor { name, offset, expires, token });
                }
            }
        }
    }

    fn import(&mut self, import: Import) {
        match import {
            Import::Token(fence) if fence.resource == ResourceId::WRITER => {
                (self.writer, self.awaits_take_over) = (self.writer.max(fence.token), true)
            }
            Import::Token(_) => {}
            Import::Gap { end } => {
                let imported = self.imported.get_or_insert_default();
                (self.start, imported.end) = (self.start.max(end), imported.end.max(end));
            }
            Import::State { end, pieces } => {
                self.imported = Some(Box::new(ImportedState { end, pieces, received: 0 }))
            }
            Import::Piece { number } => {
                self.imported.get_or_insert_default().received = number.saturating_add(1)
            }
        }
    }

    /// An upper bound of the bytes that [`Self::encode`] appends.
    pub(crate) const BYTES_MAX: usize = 8 * (32 + 10 * (CURSORS_MAX + HOLDS_MAX) + 2 * ERAS_MAX);

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let flags = u64::from(self.deleted)
            | u64::from(self.imported.is_some()) << 1
            | u64::from(self.awaits_take_over) << 2;
        [self.start.0, self.writer, flags]
            .into_iter()
            .chain(self.imported.iter().flat_map(|state| [state.end.0, state.pieces, state.received]))
            .chain([self.sealed.is_some().into()])
            .chain(self.sealed.map(Offset::get))
            .chain([self.settings_version.is_some().into()])
            .for_each(|n| put(out, n));
        if let Some(version) = self.settings_version {
            [version].into_iter().chain(self.settings.to_numbers()).for_each(|n| put(out, n));
        }
        put(out, self.cursors.len() as u64);
        for cursor in &self.cursors {
            let rest = [cursor.token, cursor.offset.0, cursor.expires.map_or(0, |time| time.0)];
            cursor.name.pack().to_numbers().into_iter().chain(rest).for_each(|n| put(out, n));
        }
        put(out, self.eras.len() as u64);
        self.eras.iter().flat_map(|(era, first)| [era.0, first.0]).for_each(|n| put(out, n));
    }

    /// Reads the bytes of `encode`.
    ///
    /// # Errors
    /// If the bytes are not valid.
    pub(crate) fn decode(input: &mut NumberReader<'_>) -> Result<PartitionState, DecodeError> {
        let [start, writer, flags @ 0..8] = input.numbers()? else { return Err(WRONG) };
        let (start, deleted) = (Offset(start), flags & 1 == 1);
        let mut state = PartitionState { start, writer, deleted, ..PartitionState::default() };
        state.awaits_take_over = flags & 4 != 0;
        if flags & 2 != 0 {
            let [end, pieces, received] = input.numbers()?;
            state.imported = Some(Box::new(ImportedState { end: Offset(end), pieces, received }));
        }
        if input.flag("flags")? {
            state.sealed = Some(Offset(input.number()?));
        }
        if input.flag("flags")? {
            state.settings_version = Some(input.number()?);
            state.settings = LogSettings::from_numbers(input.numbers()?).ok_or(WRONG)?;
        }
        for _ in 0..input.count(56)? {
            let name = PackedName::from_numbers(input.numbers()?).ok_or(WRONG)?.unpack();
            let [token, offset, expires] = input.numbers()?;
            let expires = (expires > 0).then_some(ReplicatedMs(expires));
            state.cursors.push(Cursor { name, offset: Offset(offset), expires, token });
        }
        for _ in 0..input.count(16)? {
            state.eras.push((Era(input.number()?), Offset(input.number()?)));
        }
        let cursors = state.cursors.len() <= CURSORS_MAX + HOLDS_MAX
            && state.cursors.is_sorted_by(|a, b| a.name < b.name);
        let eras = state.eras.len() <= ERAS_MAX && state.eras.is_sorted_by(|a, b| a.0 < b.0);
        if cursors && eras { Ok(state) } else { Err(WRONG) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::SessionKey;

    fn change(era: u64, ms: u64, offset: u64, control: Control) -> StateChange {
        StateChange {
            index: Index(1),
            era: Era(era),
            timestamp: ReplicatedMs(ms),
            offset: Offset(offset),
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

    fn judge(state: &PartitionState, offset: u64, era: u64) -> Lineage {
        state.judge(At::new(Offset(offset), Era(era)))
    }

    /// The owner's checkpoint is 1000, the recovery ends at 900, and new records take the offsets from 900 on.
    #[test]
    fn a_place_above_the_start_of_a_later_era_has_diverged_also_after_a_trim() {
        let mut state = PartitionState::default();
        assert_eq!((judge(&state, 1000, 0), judge(&state, 0, 2)), (Lineage::Shared, Lineage::Later));
        state.apply(&change(2, 0, 900, Control::None));
        state.apply(&change(4, 0, 2000, Control::None));
        state.apply(&change(4, 0, 3000, Control::LogStart { index: Index(1), offset: Offset(3000) }));
        let diverged = |end| Lineage::Diverged { end: Offset(end) };
        assert_eq!(
            [900, 901, 1000].map(|at| judge(&state, at, 0)),
            [Lineage::Shared, diverged(900), diverged(900)]
        );
        assert_eq!([2000, 2001].map(|at| judge(&state, at, 2)), [Lineage::Shared, diverged(2000)]);
        assert_eq!(
            (judge(&state, 9999, 4), state.judge(Offset(1000).into())),
            (Lineage::Shared, Lineage::Shared)
        );
        assert_eq!(judge(&state, 950, 3), diverged(0), "the log has no entry of that era");
    }

    #[test]
    fn a_place_of_a_forgotten_era_has_diverged() {
        let mut state = PartitionState::default();
        (1..=ERAS_MAX as u64 + 1).for_each(|era| state.apply(&change(era, 0, 10 * era, Control::None)));
        assert_eq!(state.eras.len(), ERAS_MAX);
        let shared = [0, 1, 2].map(|era| judge(&state, 5, era) == Lineage::Shared);
        assert_eq!(shared, [false, false, true]);
    }

    #[test]
    fn cursors_move_expire_and_are_bounded() {
        let mut state = PartitionState::default();
        for control in [cursor("b", Some(9), 0), cursor("a", Some(7), 0), cursor("a", Some(3), 50)] {
            state.apply(&change(0, 100, 9, control));
        }
        let lowest = |state: &PartitionState, ms| state.lowest_cursor(ReplicatedMs(ms)).map(|c| c.offset.0);
        assert_eq!((lowest(&state, 149), lowest(&state, 150)), (Some(3), Some(9)));
        state.apply(&change(0, 150, 9, cursor("b", None, 0)));
        assert_eq!(state, PartitionState::default());
        (0..2 * CURSORS_MAX)
            .for_each(|n| state.apply(&change(0, 150, 9, cursor(&n.to_string(), Some(1), 0))));
        assert_eq!(state.cursors.len(), CURSORS_MAX);
    }

    #[test]
    fn every_state_and_change_survives_its_encoding() {
        let settings = LogSettings { require_fence: true, ..LogSettings::default() };
        let mut state = PartitionState::default();
        for control in [
            Control::None,
            Control::TakeOver { key: SessionKey(1), expiry_ms: 2, token: 3, window: 4 },
            Control::LogStart { index: Index(1), offset: Offset(4) },
            Control::Settings { version: 0, settings },
            cursor("a", Some(5), 6),
            Control::Import(Import::Token(tidelog_types::Fence::writer(4))),
            Control::Seal,
            Control::Delete,
        ] {
            let (change, before, mut bytes) = (change(1, 7, 8, control), state.clone(), Vec::new());
            state.apply(&change);
            assert_ne!(state, before);
            state.encode(&mut bytes);
            let unused = 8
                * (10 * (CURSORS_MAX + HOLDS_MAX - state.cursors.len()) + 2 * (ERAS_MAX - state.eras.len()));
            assert!(bytes.len() + unused <= PartitionState::BYTES_MAX);
            change.encode(&mut bytes);
            let mut input = NumberReader::new(&bytes);
            assert_eq!(PartitionState::decode(&mut input).as_ref(), Ok(&state));
            assert!(StateChange::decode(&mut input) == Ok(change) && input.is_empty());
        }
    }
}
