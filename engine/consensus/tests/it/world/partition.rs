//! A reference model of the partition's state, written from the specification and sharing no code with the crate.

use std::collections::BTreeMap;
use tidelog_consensus::{Rejection, Replica};
use tidelog_types::{
    Control, CursorName, EntryMeta, Fence, Index, LogSettings, Offset, RecordKind, ReplicatedMs,
};

/// The state after one committed entry.
#[derive(Clone, Debug, Default)]
struct Model {
    time: ReplicatedMs,
    start: Offset,
    end: Offset,
    /// The fencing token of the log's exclusive writer.
    writer: Option<u64>,
    /// The final end offset, if the log is sealed and so accepts no more records.
    sealed: Option<Offset>,
    /// The log's settings, with their version.
    settings: Option<(u64, LogSettings)>,
    /// The offset and the expiry time of each live cursor.
    cursors: BTreeMap<CursorName, (Offset, u64)>,
}

impl Model {
    fn matches_replica(&self, replica: &Replica) -> bool {
        let state = replica.state();
        let cursors = state.cursors(self.time).map(|cursor| (cursor.name, cursor.offset));
        (state.start(), state.writer(), state.sealed()) == (self.start, self.writer, self.sealed)
            && state.settings_version().map(|version| (version, state.settings())) == self.settings
            && cursors.eq(self.cursors.iter().map(|(name, (offset, _))| (*name, *offset)))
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
        let mut next_state = self.0.last().unwrap().clone();
        next_state.time = entry.timestamp;
        next_state.cursors.retain(|_, (_, expires_at_ms)| entry.timestamp.0 < *expires_at_ms);
        let is_allowed = match entry.control {
            _ if entry.kind == RecordKind::Data => {
                next_state.sealed.is_none()
                    && next_state.writer.is_none_or(|token| entry.fence == Some(Fence::writer(token)))
            }
            Control::AcquireWriter { token, .. } => next_state.writer.replace(token) < Some(token),
            Control::LogStart { index, offset, carried } => {
                let respects_cursors =
                    next_state.cursors.values().all(|(cursor_offset, _)| offset <= *cursor_offset);
                let retains_records = match carried {
                    Some(set) => index <= set.first && self.states_from(index.prev())[0].end <= set.end,
                    None => self.states_from(index.prev())[0].end <= offset,
                };
                let previous = std::mem::replace(&mut next_state.start, offset);
                respects_cursors && retains_records && (previous..=next_state.end).contains(&offset)
            }
            Control::Seal => next_state.sealed.replace(next_state.end).is_none(),
            Control::Settings { version, settings } => next_state
                .settings
                .replace((version, settings))
                .is_none_or(|(previous, _)| previous < version),
            Control::Cursor { name, offset, expiry_ms, .. } => {
                let name = name.unpack();
                let expires_at_ms = if expiry_ms == 0 { u64::MAX } else { entry.timestamp.0 + expiry_ms };
                next_state.cursors.remove(&name);
                next_state.cursors.extend(offset.map(|offset| (name, (offset, expires_at_ms))));
                offset.is_none_or(|offset| (next_state.start..=next_state.end).contains(&offset))
            }
            Control::None
            | Control::Session { .. }
            | Control::SessionClose(_)
            | Control::ClearAlarm
            | Control::Skip { .. }
            | Control::Delete => true,
            Control::Carried(carried) => carried.offsets.end <= next_state.end,
            Control::Import(_) => false,
        };
        assert!(
            is_allowed && entry.offset == next_state.end,
            "{event}: {entry:?} follows {:?}",
            self.0.last()
        );
        next_state.end = entry.offsets().end;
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
                model.cursors.get(&name).is_some_and(|cursor| cursor.0 == offset)
            }
            _ => true,
        }
    }

    /// The fencing token of the exclusive writer after the entry at `last_index`.
    pub fn writer(&self, last_index: Index) -> Option<u64> {
        self.states_from(last_index)[0].writer
    }
}
