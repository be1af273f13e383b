//! Fixtures for the partition's unit tests.

pub(crate) use crate::raft::fixtures::{clock, position};
use crate::{Config, Configuration, Replica, RestoredState};
use core::time::Duration;
use tidelog_types::{
    BatchHead, Control, EntryMeta, Generation, Index, NodeId, Offset, PartitionId, Position, RecordKind,
    ReplicatedMs, SessionKey,
};

/// Returns a data entry without a session, whose predecessor has `previous_generation`. Its timestamp is ten times its
/// index, and its offset assumes that it and every earlier entry hold one record each.
pub(crate) fn entry(index: u64, generation: u64, previous_generation: u64) -> EntryMeta {
    EntryMeta {
        position: Position::new(Index(index), Generation(generation)),
        prev_generation: Generation(previous_generation),
        kind: RecordKind::Data,
        session: None,
        producer_sequence: 0,
        fence: None,
        offset: Offset(index.saturating_sub(1)),
        batch: BatchHead::ONE,
        control: Control::None,
        timestamp: ReplicatedMs(10 * index),
        record_bytes: 128,
        payload_crc: 0,
    }
}

/// Replaces the control content of `entry`, and sets its kind to match. Its offsets are unchanged, so the next entry
/// still follows it.
pub(crate) fn with_control(control: Control, entry: EntryMeta) -> EntryMeta {
    EntryMeta { kind: control.kind().unwrap_or(entry.kind), control, ..entry }
}

/// Returns the control content that opens a session that never expires.
pub(crate) fn session(key: u128) -> Control {
    Control::Session { key: SessionKey(key), expiry_ms: 0, terms: Default::default(), evicts: None }
}

/// Returns the control content that moves the start of the log to the entry `first`, so earlier entries can be removed.
pub(crate) fn log_start(first: u64) -> Control {
    Control::LogStart {
        index: Index(first),
        offset: Offset(first.saturating_sub(1)),
        prefix: tidelog_types::Prefix::None,
    }
}

/// Returns the settings of a single voter.
pub(crate) fn config() -> Config {
    Config {
        node: NodeId(1),
        partition: PartitionId(0),
        configuration: Configuration::new(vec![NodeId(1)]),
        election_timeout: Duration::from_millis(100),
        stall_timeout: Duration::from_millis(200),
        heartbeat: Duration::from_millis(10),
        in_flight_messages_max: 1,
        in_flight_bytes_max: 1,
        uncommitted_entries_max: 3,
        uncommitted_bytes_max: 1000,
        session_expiry: Duration::from_secs(3600),
        retained_fences_max: 1024,
        seed: 0,
    }
}

/// Returns a log with two entries of generation 1, whose replica has voted for node 3.
pub(crate) fn two_entries() -> RestoredState {
    let mut restored = RestoredState::new();
    restored.hard_state(Generation(1), Some(NodeId(3)));
    restored.entry(&entry(1, 1, 0));
    restored.entry(&entry(2, 1, 1));
    assert_eq!(restored.check(), Ok(()));
    restored
}

/// Returns node 1 of three voters, whose log has ten committed entries of generation 1 before `extend_log` changes it.
pub(crate) fn follower(extend_log: impl FnOnce(&mut RestoredState)) -> Replica {
    let mut log = two_entries();
    (3..=10).for_each(|index| log.entry(&entry(index, 1, 1)));
    log.high_water(Index(10));
    extend_log(&mut log);
    let configuration = Configuration::new((1..=3).map(NodeId).collect());
    Replica::new(Config { configuration, ..config() }, log, clock(0))
}
