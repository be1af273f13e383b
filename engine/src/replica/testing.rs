//! Logs and records for the unit tests of a replica's parts.

use crate::model::keep::RetentionOptions;
use std::time::Duration;
use tidelog_consensus::{Config, Configuration, Replica, Restored};
use tidelog_types::{
    Clock, Generation, Index, Monotonic, NodeId, Offset, PartitionId, RecordHeader, RecordKind, WallMs,
};
use tidelog_wal::Run;

pub(super) const ID: PartitionId = PartitionId(0);
pub(super) const CLOCK: Clock = Clock { now: Monotonic(100_000_000_000), wall: WallMs(0) };

/// The header of an entry of generation 1 with one empty record.
pub(super) fn header(index: u64) -> RecordHeader {
    RecordHeader {
        index: Index(index),
        offset: Offset(index - 1),
        generation: Generation(1),
        prev_generation: Generation(u64::from(index > 1)),
        ..RecordHeader::new(RecordKind::Data, ID)
    }
}

/// The entries `first ..= last`.
pub(super) fn run(first: u64, last: u64) -> Run {
    let encode = |header: RecordHeader| {
        let mut record = vec![0; header.record_bytes()];
        header.encode(&mut record);
        record
    };
    let records: Vec<u8> = (first..=last).map(header).flat_map(encode).collect();
    Run {
        first: Index(first),
        last: Index(last),
        prev_generation: header(first).prev_generation,
        bytes: records.len(),
        pieces: [records.into()].into(),
        read_bytes: 0,
    }
}

/// Node 1 of three voters, with ten committed entries. `more` adds to its log.
pub(super) fn follower(more: impl FnOnce(&mut Restored)) -> Replica {
    let mut log = Restored::new();
    log.hard_state(Generation(1), None);
    (1..=10).for_each(|index| log.entry(&header(index).meta()));
    log.high_water(Index(10));
    more(&mut log);
    let second = Duration::from_secs(1);
    let config = Config {
        node: NodeId(1),
        partition: ID,
        configuration: Configuration::new(vec![NodeId(1), NodeId(2), NodeId(3)]),
        election_timeout: second,
        stall_timeout: 2 * second,
        heartbeat: second / 10,
        in_flight_messages_max: 8,
        in_flight_bytes_max: 8 << 20,
        uncommitted_entries_max: 1000,
        uncommitted_bytes_max: 8 << 20,
        session_expiry: 60 * second,
        fences_kept: 1024,
        seed: 1,
    };
    Replica::new(config, log, CLOCK)
}

/// Settings with which no snapshot is ever due.
pub(super) fn keep(follower_bytes: u64) -> RetentionOptions {
    let hour = Duration::from_secs(3600);
    RetentionOptions {
        snapshot_every: u64::MAX,
        snapshot_interval: None,
        follower_bytes,
        follower_age: hour,
        fetcher_bytes: 1 << 20,
        removed_age: hour,
    }
}
