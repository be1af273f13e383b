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
    writer: Option<u64>,
    sealed: Option<Offset>,
    settings: Option<(u64, LogSettings)>,
    /// The offset and the expiry of each live cursor.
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
    fn states_from(&self, index: Index) -> &[Model] {
        &self.0[usize::try_from(index.0).unwrap()..]
    }

    /// Checks a committed entry against the entries before it and records the new state, unless the entry was already
    /// checked.
    pub fn commit(&mut self, entry: &EntryMeta, event: &str) {
        if entry.position.index.0 < self.0.len() as u64 {
            return;
        }
        let mut next = self.0.last().unwrap().clone();
        next.time = entry.timestamp;
        next.cursors.retain(|_, (_, expires)| entry.timestamp.0 < *expires);
        let is_allowed = match entry.control {
            _ if entry.kind == RecordKind::Data => {
                next.sealed.is_none()
                    && next.writer.is_none_or(|token| entry.fence == Some(Fence::writer(token)))
            }
            Control::AcquireWriter { token, .. } => next.writer.replace(token) < Some(token),
            Control::LogStart { index, offset } => {
                let is_not_held = next.cursors.values().all(|(cursor_offset, _)| offset <= *cursor_offset);
                let retains_records = self.states_from(index.prev())[0].end <= offset;
                let previous = std::mem::replace(&mut next.start, offset);
                is_not_held && retains_records && (previous..=next.end).contains(&offset)
            }
            Control::Seal => next.sealed.replace(next.end).is_none(),
            Control::Settings { version, settings } => {
                next.settings.replace((version, settings)).is_none_or(|(previous, _)| previous < version)
            }
            Control::Cursor { name, offset, expiry_ms, .. } => {
                let name = name.unpack();
                let expires = if expiry_ms == 0 { u64::MAX } else { entry.timestamp.0 + expiry_ms };
                next.cursors.remove(&name);
                next.cursors.extend(offset.map(|offset| (name, (offset, expires))));
                offset.is_none_or(|offset| (next.start..=next.end).contains(&offset))
            }
            Control::None | Control::Session { .. } | Control::SessionClose(_) | Control::Delete => true,
            Control::Import(_) => false,
        };
        assert!(is_allowed && entry.offset == next.end, "{event}: {entry:?} follows {:?}", self.0.last());
        next.end = entry.offsets().end;
        self.0.push(next);
    }

    /// Checks the committed end offset and state of a replica. After installing a snapshot point, the replica's state
    /// may be that of a later entry.
    pub fn check(&self, replica: &Replica, may_be_ahead: bool, event: &str) {
        let (models, log, marks) =
            (self.states_from(replica.watermarks().high_water), replica.log(), replica.watermarks());
        let is_known = log.unknown_from(Index(1)).is_none_or(|first| first > marks.high_water);
        let end = replica.end_offset();
        let is_exact = end == models[0].end || end < models[0].end && (may_be_ahead || !is_known);
        assert!(is_exact, "{event}: a replica ends at {end}, but the model is {:?}", models[0]);
        let candidates = if may_be_ahead { models } else { &models[..1] };
        let is_match = !is_known || candidates.iter().any(|model| model.matches_replica(replica));
        assert!(is_match, "{event}: a replica has {:?}, not {:?}", replica.state(), models[0]);
    }

    /// Whether a confirmed rejection is justified by the log up to `last`.
    pub fn justifies(&self, rejection: Rejection, last: Index) -> bool {
        let model = &self.states_from(last)[0];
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

    /// The writer's token after the entry `last`.
    pub fn writer(&self, last: Index) -> Option<u64> {
        self.states_from(last)[0].writer
    }
}
