//! Golden tests for the worked examples in `docs/internals/formats`, such as the replica state in
//! `docs/internals/formats/checkpoint.md`. Encoding must produce exactly the documented bytes. A small decoder, written
//! from the document and sharing no code with the crate, must then read the documented values from them.

#[path = "../../../wal/tests/it/worked/mod.rs"]
mod worked;

use core::time::Duration;
use tidelog_consensus::{
    Config, Configuration, CorruptRange, Reconfiguration, Replica, RestoredState, SnapshotPoint,
};
use tidelog_types::{
    BatchHead, Clock, Control, EntryMeta, Generation, Index, Monotonic, NodeId, Offset, PartitionId,
    Position, RecordKind, ReplicatedMs, Sequence, SessionId, SessionKey, SessionRef, WallMs,
};
use worked::{assert_matches_example, example, read_le};

const CHECKPOINT: &str = include_str!("../../../../docs/internals/formats/checkpoint.md");

// The numbers of the hex dumps within their documents, counted from 0.
const REPLICA_STATE_EXAMPLE: usize = 2;
const CONFIGURATION_EXAMPLE: usize = 2;
const SNAPSHOT_POINT_EXAMPLE: usize = 3;

/// Returns an entry with the timestamp `1000 + index`. A data entry has five records, which start at `offset`. The pair
/// has the generation of the previous entry, and the generation of this entry.
fn entry(kind: RecordKind, index: u64, offset: u64, (prev_generation, generation): (u64, u64)) -> EntryMeta {
    EntryMeta {
        position: Position::new(Index(index), Generation(generation)),
        prev_generation: Generation(prev_generation),
        kind,
        session: None,
        producer_sequence: 0,
        fence: None,
        offset: Offset(offset),
        batch: if kind == RecordKind::Data { BatchHead::framed(5) } else { BatchHead::NONE },
        control: Control::None,
        timestamp: ReplicatedMs(1000 + index),
        record_bytes: 128,
        payload_crc: 0x1000 + u32::try_from(index).unwrap(),
    }
}

/// Returns a log in which every part of the state is populated.
fn sample_state() -> RestoredState {
    let request = |sequence| Some(SessionRef { session: SessionId(2), sequence: Sequence(sequence) });
    let mut restored = RestoredState::new();
    restored.hard_state(Generation(1), None);
    restored.entry(&entry(RecordKind::Noop, 1, 0, (0, 1)));
    let control = Control::Session {
        key: SessionKey(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10),
        expiry_ms: 3_600_000,
        terms: Default::default(),
        evicts: None,
    };
    restored.entry(&EntryMeta { control, ..entry(RecordKind::SessionOpen, 2, 0, (1, 1)) });
    restored.entry(&EntryMeta { session: request(1), ..entry(RecordKind::Data, 3, 0, (1, 1)) });
    restored.hard_state(Generation(3), Some(NodeId(2)));
    restored.entry(&EntryMeta { session: request(2), ..entry(RecordKind::Data, 4, 5, (1, 3)) });
    restored.high_water(Index(4));
    restored.snapshot_mark(Position::new(Index(3), Generation(1)));
    restored.low_water(Index(2));
    restored.entry(&EntryMeta {
        control: Control::LogStart {
            index: Index(4),
            offset: Offset(7),
            prefix: tidelog_types::Prefix::None,
        },
        ..entry(RecordKind::LogStart, 5, 10, (3, 3))
    });
    let range =
        |first, last| CorruptRange { first: Index(first), last: Index(last), generation: Generation(3) };
    let initial = Configuration::new(vec![NodeId(1), NodeId(2), NodeId(3)]);
    let position = Position::new(Index(6), Generation(3));
    let configuration = initial.with_members(position, initial.voters(), &[NodeId(4)]);
    let change = Reconfiguration { replaces: Position::ZERO, configuration, is_forced_recovery: false };
    restored.configuration(NodeId(1), &entry(RecordKind::Configuration, 6, 10, (3, 3)), &change.encode());
    restored.corrupt_range(range(4, 4));
    restored.suspect_range(range(7, 8));
    restored
}

fn config() -> Config {
    Config {
        node: NodeId(1),
        partition: PartitionId(3),
        configuration: Configuration::new(vec![NodeId(1), NodeId(2), NodeId(3)]),
        election_timeout: Duration::from_millis(100),
        stall_timeout: Duration::from_millis(200),
        heartbeat: Duration::from_millis(10),
        in_flight_messages_max: 1,
        in_flight_bytes_max: 1,
        uncommitted_entries_max: 1,
        uncommitted_bytes_max: 1,
        session_expiry: Duration::from_secs(3600),
        retained_fences_max: 1024,
        seed: 1,
    }
}

#[test]
fn replica_state_matches_documented_example() {
    let clock = Clock { now: Monotonic(1), wall: WallMs(1) };
    let save = |restored: RestoredState| {
        let mut bytes = Vec::new();
        Replica::new(config(), restored, clock).save(&mut bytes);
        bytes
    };
    let state = sample_state();
    assert_eq!(state.check(), Ok(()));
    assert_matches_example(CHECKPOINT, REPLICA_STATE_EXAMPLE, &save(state));

    // The format is a sequence of 64-bit numbers, in which each list follows its length.
    let bytes = example(CHECKPOINT, REPLICA_STATE_EXAMPLE);
    let mut offset = 0;
    let mut next = || {
        offset += 8;
        read_le(&bytes, offset - 8, 8)
    };
    let mut take = |count: usize| (0..count).map(|_| next()).collect::<Vec<u64>>();
    assert_eq!(take(3), [5, 3, 2], "version, generation, vote");
    assert_eq!(take(2), [4, 1006], "high-water mark, time");
    assert_eq!(take(4), [3, 1, 1, 8], "snapshot, snapshot point, last entry");
    assert_eq!(take(5), [2, 1, 1, 4, 3], "generations");
    assert_eq!(take(4), [0, 1, 5, 4], "log starts: none committed; entry 5 sets index 4");
    // The fields are: 0 last index, 1 newest time, 2 bytes, 3 last client entry without records, 4 bytes of records,
    // 5 last data entry, 6 log start, 7 number of samples.
    let log_size = take(8);
    assert_eq!(log_size[..2], [6, 1006], "the log's last entry and newest time");
    assert_eq!(
        [log_size[3], log_size[5], log_size[6]],
        [2, 4, 4],
        "last client entry without records, last data entry, log start"
    );
    // The fields of a sample are: 0 index, 1 time, 2 bytes before the entry, 3 first offset, 4 bytes of records before
    // the entry, 5 time of the previous entry.
    for sample in take(6 * log_size[7] as usize).chunks(6) {
        assert!(sample[4] <= sample[2].min(log_size[4]) && sample[5] < sample[1], "{sample:?}");
        assert_eq!(sample[3], 5 * sample[0].clamp(3, 5) - 15, "the entry's first offset");
        assert!(sample[0] <= 6 && sample[1] == 1000 + sample[0] && sample[2] <= log_size[2], "{sample:?}");
    }
    assert_eq!(take(5), [2, 4, 4, 7, 8], "corrupt ranges");
    assert_eq!(take(3), [1, 7, 8], "suspect ranges, which may be part of a torn write");
    assert_eq!(take(1), [0], "no corrupt entry is known to be a trim");
    assert_eq!(take(1), [0], "no suspect entry is known to be torn");
    assert_eq!(take(3), [1, 7, 8], "ranges with unknown contents");
    assert_eq!(take(1), [0], "sessions: nothing pruned");
    assert_eq!(take(13), [6, 1, 1001, 2, 1002, 3, 1003, 4, 1004, 5, 1005, 6, 1006], "the log's timestamps");
    assert_eq!(take(1), [1], "one session");
    assert_eq!(
        take(4),
        [2, 1 | 1 << 32, 0x090a_0b0c_0d0e_0f10, 0x0102_0304_0506_0708],
        "id, keyed with the terms of a named key, key"
    );
    assert_eq!(take(1), [3_600_000], "the session's idle timeout");
    assert_eq!(take(3), [1, 4, 1004], "the session's last committed use");
    assert_eq!(take(2), [0, 1], "sequence ranges: nothing pruned, one range");
    assert_eq!(take(2), [3, 2], "two sequence numbers, starting at index 3");
    assert_eq!(take(5), [2, 5 << 32 | 0x1003, 0, 5 << 32 | 0x1004, 5], "their counts, checksums and offsets");
    assert_eq!(take(1), [0], "no fencing tokens");
    assert_eq!(
        take(13),
        [3, 0, 0, 2, 0, 2, 0, 2, 5, 4, 10, 2, 0],
        "end offsets: entries 3 and 4 have five records each"
    );
    assert_eq!(take(1), [0], "no end offset from a snapshot point");
    assert_eq!(take(8), [0; 8], "the partition's state is the initial one");
    assert_eq!(
        take(13),
        [1, 5, 0, 1005, 10, 4, 4, 7, 0, 0, 0, 0, 0],
        "one change: entry 5 starts the log at 7"
    );
    assert_eq!(take(3), [0, 0, 0], "the replica is an initial member and was not removed");
    assert_eq!(take(4), [0, 1, 6, 3], "nothing pruned; one configuration, of entry 6 of generation 3");
    assert_eq!(take(4), [3, 1, 2, 3], "its voters");
    assert_eq!(take(3), [0, 1, 4], "no outgoing voters; one learner");
    assert_eq!(take(4), [1, 4, 6, 3], "entry 6 added the learner");
    assert_eq!(take(1), [0], "no members on joined nodes");
    assert_eq!(take(1), [0], "no configuration is lost");
    assert_eq!(take(1), [0], "no carried entries");
    assert_eq!(offset, bytes.len());

    // The crate decodes the same state, and encodes it to the same bytes.
    let loaded = RestoredState::load(&bytes).expect("the example is a valid replica state");
    assert_eq!((loaded.last(), loaded.check()), (Position::new(Index(8), Generation(3)), Ok(())));
    assert_eq!(save(loaded), bytes);
}

/// Checks the payload of a configuration entry against `docs/internals/formats/record.md`.
#[test]
fn configuration_payload_matches_documented_example() {
    const RECORD: &str = include_str!("../../../../docs/internals/formats/record.md");
    let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
    let position = Position::new(Index(9), Generation(2));
    let configuration =
        Configuration::new(nodes(&[1, 2, 3])).with_members(position, &nodes(&[2, 3, 4]), &nodes(&[1, 5]));
    let replaces = Position::new(Index(7), Generation(2));
    let change = Reconfiguration { replaces, configuration, is_forced_recovery: false };
    assert_matches_example(RECORD, CONFIGURATION_EXAMPLE, &change.encode());

    let bytes = example(RECORD, CONFIGURATION_EXAMPLE);
    let numbers: Vec<u64> = (0..bytes.len() / 8).map(|position| read_le(&bytes, 8 * position, 8)).collect();
    assert_eq!(numbers[..4], [1, 0, 7, 2], "version, no recovery, the previous configuration");
    assert_eq!(numbers[4..12], [3, 2, 3, 4, 3, 1, 2, 3], "voters, outgoing voters");
    assert_eq!(numbers[12..15], [2, 1, 5], "learners");
    assert_eq!(numbers[15..], [2, 4, 9, 2, 5, 9, 2, 0], "the entry that added each member; no joined nodes");
    assert_eq!(Reconfiguration::decode(&bytes), Ok(change));
}

/// Checks the payload of a snapshot point record against `docs/internals/formats/record.md`.
#[test]
fn snapshot_point_payload_matches_documented_example() {
    const RECORD: &str = include_str!("../../../../docs/internals/formats/record.md");
    let mut restored = RestoredState::new();
    restored.hard_state(Generation(3), None);
    restored.entry(&entry(RecordKind::Noop, 1, 0, (0, 1)));
    restored.entry(&entry(RecordKind::Data, 2, 0, (1, 1)));
    restored.entry(&entry(RecordKind::Noop, 3, 5, (1, 3)));
    restored.entry(&EntryMeta {
        control: Control::LogStart {
            index: Index(3),
            offset: Offset(5),
            prefix: tidelog_types::Prefix::None,
        },
        ..entry(RecordKind::LogStart, 4, 5, (3, 3))
    });
    restored.high_water(Index(4));
    let snapshot_point = Replica::new(config(), restored, Clock::default())
        .snapshot_point(Index::ZERO)
        .expect("the log has a snapshot point");
    assert_matches_example(RECORD, SNAPSHOT_POINT_EXAMPLE, &snapshot_point.encode());

    let bytes = example(RECORD, SNAPSHOT_POINT_EXAMPLE);
    let numbers: Vec<u64> = (0..bytes.len() / 8).map(|i| read_le(&bytes, 8 * i, 8)).collect();
    assert_eq!(numbers[..3], [2, 2, 1], "version, the entry after which the log begins");
    assert_eq!(numbers[3..6], [0, 0, 3], "the initial configuration; the log start");
    assert_eq!(numbers[6..14], [3, 1, 2, 3, 0, 0, 0, 0], "the members");
    assert_eq!(numbers[14..17], [4, 4, 3], "as in a snapshot of entry 4: version, index, generation");
    assert_eq!(numbers[numbers.len() - 8..], [5, 5, 0, 0, 0, 0, 0, 0], "the end, the start, no other state");
    assert_eq!(SnapshotPoint::decode(&bytes), Ok(snapshot_point));
    for len in 0..bytes.len() {
        assert!(SnapshotPoint::decode(&bytes[..len]).is_err(), "a prefix of {len} bytes was decoded");
    }
}
