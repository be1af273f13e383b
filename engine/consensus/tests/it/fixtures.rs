//! Fixtures for tests that drive a single replica directly, without the simulated cluster of `world`.

use core::time::Duration;
use tidelog_consensus::{Config, Configuration, Replica, RestoredState};
use tidelog_types::{
    BatchHead, Clock, Control, EntryMeta, Generation, Index, Monotonic, NodeId, Offset, PartitionId,
    Position, RecordKind, ReplicatedMs, WallMs,
};

/// The election timeout of the replica that [`replica`] creates.
pub(crate) const ELECTION_TIMEOUT_MS: u64 = 100;

/// Returns the settings of node 1 of three voters.
pub(crate) fn config() -> Config {
    Config {
        node: NodeId(1),
        partition: PartitionId(0),
        configuration: Configuration::new(vec![NodeId(1), NodeId(2), NodeId(3)]),
        election_timeout: Duration::from_millis(ELECTION_TIMEOUT_MS),
        heartbeat: Duration::from_millis(10),
        stall_timeout: Duration::from_millis(200),
        session_expiry: Duration::from_secs(3600),
        retained_fences_max: 1024,
        in_flight_messages_max: 4,
        in_flight_bytes_max: 1 << 20,
        uncommitted_entries_max: 16,
        uncommitted_bytes_max: 1 << 20,
        seed: 1,
    }
}

/// Returns node 1 of three voters, with an empty log.
pub(crate) fn replica() -> Replica {
    Replica::new(config(), RestoredState::new(), Clock::default())
}

pub(crate) fn clock_at(ms: u64) -> Clock {
    Clock { now: Monotonic(ms * 1_000_000), wall: WallMs(ms) }
}

pub(crate) fn position(index: u64, generation: u64) -> Position {
    Position::new(Index(index), Generation(generation))
}

/// Returns the `count` entries after `prev`, with one record each.
pub(crate) fn entries(prev: Position, generation: u64, count: u64) -> Vec<EntryMeta> {
    let entry = |n: u64| EntryMeta {
        position: position(prev.index.0 + n, generation),
        prev_generation: if n == 1 { prev.generation } else { Generation(generation) },
        kind: RecordKind::Data,
        session: None,
        producer_sequence: 0,
        fence: None,
        offset: Offset(prev.index.0 + n - 1),
        batch: BatchHead::ONE,
        control: Control::None,
        timestamp: ReplicatedMs(5),
        record_bytes: 64,
        payload_crc: 0,
    };
    (1..=count).map(entry).collect()
}
