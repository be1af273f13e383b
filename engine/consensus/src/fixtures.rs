//! Values that the unit tests share.

use tidelog_types::{
    BatchHead, Control, EntryMeta, Generation, Index, Offset, Position, RecordKind, ReplicatedMs, SessionKey,
};

/// Returns a data entry without a session, whose predecessor is of generation `prev`. Its timestamp is ten times its
/// index. It has one record, and so has every entry before it.
pub(crate) fn entry(index: u64, generation: u64, prev: u64) -> EntryMeta {
    EntryMeta {
        position: Position::new(Index(index), Generation(generation)),
        prev_generation: Generation(prev),
        kind: RecordKind::Data,
        session: None,
        fence: None,
        offset: Offset(index.saturating_sub(1)),
        batch: BatchHead::ONE,
        control: Control::None,
        timestamp: ReplicatedMs(10 * index),
        record_bytes: 128,
        payload_crc: 0,
    }
}

/// Gives `entry` another content, and the kind of that content. Its offsets stay, so the next entry still follows it.
pub(crate) fn with(control: Control, entry: EntryMeta) -> EntryMeta {
    EntryMeta { kind: control.kind().unwrap_or(entry.kind), control, ..entry }
}

/// Returns the opening of a session that never expires.
pub(crate) fn session(key: u128) -> Control {
    Control::Session { key: SessionKey(key), expiry_ms: 0, terms: Default::default(), evicts: None }
}

/// Returns a log start that releases the entries below `first`.
pub(crate) fn log_start(first: u64) -> Control {
    Control::LogStart { index: Index(first), offset: Offset(first.saturating_sub(1)) }
}
