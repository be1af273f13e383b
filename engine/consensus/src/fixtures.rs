//! Values that the unit tests share.

use tidelog_types::{EntryMeta, Generation, Index, Position, RecordKind, ReplicatedMs};

/// Returns a data entry without a session, whose predecessor is of generation `prev`. Its timestamp is ten times its
/// index.
pub(crate) fn entry(index: u64, generation: u64, prev: u64) -> EntryMeta {
    EntryMeta {
        position: Position::new(Index(index), Generation(generation)),
        prev_generation: Generation(prev),
        kind: RecordKind::Data,
        session: None,
        fence: None,
        session_key: None,
        session_expiry_ms: 0,
        log_start: None,
        timestamp: ReplicatedMs(10 * index),
        record_bytes: 128,
        payload_crc: 0,
    }
}
