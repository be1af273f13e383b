//! The worked example of a replica's state in `docs/formats/checkpoint.md`: saving gives exactly these
//! bytes, and a small decoder, written from the document and sharing no code with the crate, reads from
//! them what the document says.

#[path = "../../../wal/tests/it/worked/mod.rs"]
mod worked;

use core::time::Duration;
use tidelog_consensus::{Base, Config, Configuration, DamagedRange, Reconfiguration, Replica, RestoredState};
use tidelog_types::{
    BatchHead, Clock, Control, EntryMeta, Generation, Index, Monotonic, NodeId, Offset, PartitionId,
    Position, RecordKind, ReplicatedMs, Sequence, SessionId, SessionKey, SessionRef, WallMs,
};
use worked::{example, number, pinned};

const CHECKPOINT: &str = include_str!("../../../../docs/formats/checkpoint.md");

fn entry(kind: RecordKind, index: u64, offset: u64, (prev, generation): (u64, u64)) -> EntryMeta {
    EntryMeta {
        position: Position::new(Index(index), Generation(generation)),
        prev_generation: Generation(prev),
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

/// A log with something in every part of its state.
fn restored() -> RestoredState {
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
        control: Control::LogStart { index: Index(4), offset: Offset(7) },
        ..entry(RecordKind::LogStart, 5, 10, (3, 3))
    });
    let lost =
        |first, last| DamagedRange { first: Index(first), last: Index(last), generation: Generation(3) };
    let initial = Configuration::new(vec![NodeId(1), NodeId(2), NodeId(3)]);
    let at = Position::new(Index(6), Generation(3));
    let configuration = initial.changed(at, initial.voters(), &[NodeId(4)]);
    let change = Reconfiguration { replaces: Position::ZERO, configuration, recovers: false };
    restored.configuration(NodeId(1), &entry(RecordKind::Configuration, 6, 10, (3, 3)), &change.encode());
    restored.damaged(lost(4, 4));
    restored.suspect(lost(7, 8));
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
        fences_kept: 1024,
        seed: 1,
    }
}

#[test]
fn replica_state() {
    let clock = Clock { now: Monotonic(1), wall: WallMs(1) };
    let save = |restored: RestoredState| {
        let mut bytes = Vec::new();
        Replica::new(config(), restored, clock).save(&mut bytes);
        bytes
    };
    let saved = restored();
    assert_eq!(saved.check(), Ok(()));
    pinned(CHECKPOINT, 2, &save(saved));

    let bytes = example(CHECKPOINT, 2);
    let mut at = 0;
    let mut next = || {
        at += 8;
        number(&bytes, at - 8, 8)
    };
    let mut take = |count: usize| (0..count).map(|_| next()).collect::<Vec<u64>>();
    assert_eq!(take(3), [4, 3, 2], "version, generation, vote");
    assert_eq!(take(2), [4, 1006], "high-water mark, time");
    assert_eq!(take(4), [3, 1, 1, 8], "snapshot, base, last");
    assert_eq!(take(5), [2, 1, 1, 4, 3], "generations");
    assert_eq!(take(4), [0, 1, 5, 4], "log starts: none committed; entry 5 says 4");
    let log_size = take(8);
    assert_eq!(log_size[..2], [6, 1006], "the log's last entry and newest time");
    assert_eq!([log_size[3], log_size[5], log_size[6]], [2, 4, 4], "last opening, last records, log start");
    for sample in take(6 * log_size[7] as usize).chunks(6) {
        assert!(sample[4] <= sample[2].min(log_size[4]) && sample[5] < sample[1], "{sample:?}");
        assert_eq!(sample[3], 5 * sample[0].clamp(3, 5) - 15, "the entry's first offset");
        assert!(sample[0] <= 6 && sample[1] == 1000 + sample[0] && sample[2] <= log_size[2], "{sample:?}");
    }
    assert_eq!(take(5), [2, 4, 4, 7, 8], "damaged");
    assert_eq!(take(3), [1, 7, 8], "of these suspect");
    assert_eq!(take(1), [0], "none is known to be a trim");
    assert_eq!(take(3), [1, 7, 8], "contents unknown");
    assert_eq!(take(1), [0], "sessions: none forgotten");
    assert_eq!(take(13), [6, 1, 1001, 2, 1002, 3, 1003, 4, 1004, 5, 1005, 6, 1006], "the log's timestamps");
    assert_eq!(take(1), [1], "one session");
    assert_eq!(take(4), [2, 1, 0x090a_0b0c_0d0e_0f10, 0x0102_0304_0506_0708], "id, keyed, key");
    assert_eq!(take(1), [3_600_000], "it expires after so long");
    assert_eq!(take(3), [1, 4, 1004], "its last committed use");
    assert_eq!(take(2), [0, 1], "its runs: none forgotten, one");
    assert_eq!(take(2), [3, 2], "sequence 1 at index 3, two of them");
    assert_eq!(take(5), [2, 5 << 32 | 0x1003, 0, 5 << 32 | 0x1004, 5], "their counts, checksums and offsets");
    assert_eq!(take(1), [0], "no fences");
    assert_eq!(
        take(13),
        [3, 0, 0, 2, 0, 2, 0, 2, 5, 4, 10, 2, 0],
        "spans: entries 3 and 4 have five records each"
    );
    assert_eq!(take(1), [0], "no end from a base");
    assert_eq!(take(8), [0; 8], "the partition's state is the initial one");
    assert_eq!(
        take(13),
        [1, 5, 0, 1005, 10, 4, 4, 7, 0, 0, 0, 0, 0],
        "one change: entry 5 starts the log at 7"
    );
    assert_eq!(take(3), [0, 0, 0], "the partition was formed with the replica, and has it");
    assert_eq!(take(4), [0, 1, 6, 3], "none forgotten; one configuration, of entry 6 of generation 3");
    assert_eq!(take(4), [3, 1, 2, 3], "its voters");
    assert_eq!(take(3), [0, 1, 4], "no outgoing voters; one learner");
    assert_eq!(take(4), [1, 4, 6, 3], "which that entry added");
    assert_eq!(take(1), [0], "no newcomers");
    assert_eq!(take(1), [0], "no configuration is lost");
    assert_eq!(at, bytes.len());

    // The crate reads the same, and would write it again.
    let loaded = RestoredState::load(&bytes).expect("it is a replica's state");
    assert_eq!((loaded.last(), loaded.check()), (Position::new(Index(8), Generation(3)), Ok(())));
    assert_eq!(save(loaded), bytes);
}

/// The content of a configuration, in `docs/formats/record.md`.
#[test]
fn the_payload_of_a_configuration() {
    const RECORD: &str = include_str!("../../../../docs/formats/record.md");
    let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
    let at = Position::new(Index(9), Generation(2));
    let configuration =
        Configuration::new(nodes(&[1, 2, 3])).changed(at, &nodes(&[2, 3, 4]), &nodes(&[1, 5]));
    let replaces = Position::new(Index(7), Generation(2));
    let change = Reconfiguration { replaces, configuration, recovers: false };
    pinned(RECORD, 2, &change.encode());

    let bytes = example(RECORD, 2);
    let numbers: Vec<u64> = (0..bytes.len() / 8).map(|at| number(&bytes, 8 * at, 8)).collect();
    assert_eq!(numbers[..4], [1, 0, 7, 2], "version, no recovery, the configuration before");
    assert_eq!(numbers[4..12], [3, 2, 3, 4, 3, 1, 2, 3], "voters, outgoing voters");
    assert_eq!(numbers[12..15], [2, 1, 5], "learners");
    assert_eq!(numbers[15..], [2, 4, 9, 2, 5, 9, 2, 0], "who was added by which entry; no newcomers");
    assert_eq!(Reconfiguration::decode(&bytes), Ok(change));
}

/// The payload of a base, in `docs/formats/record.md`.
#[test]
fn the_payload_of_a_base() {
    const RECORD: &str = include_str!("../../../../docs/formats/record.md");
    let mut restored = RestoredState::new();
    restored.hard_state(Generation(3), None);
    restored.entry(&entry(RecordKind::Noop, 1, 0, (0, 1)));
    restored.entry(&entry(RecordKind::Data, 2, 0, (1, 1)));
    restored.entry(&entry(RecordKind::Noop, 3, 5, (1, 3)));
    restored.entry(&EntryMeta {
        control: Control::LogStart { index: Index(3), offset: Offset(5) },
        ..entry(RecordKind::LogStart, 4, 5, (3, 3))
    });
    restored.high_water(Index(4));
    let base = Replica::new(config(), restored, Clock::default()).base(Index::ZERO).expect("it is short");
    pinned(RECORD, 3, &base.encode());

    let bytes = example(RECORD, 3);
    let numbers: Vec<u64> = (0..bytes.len() / 8).map(|at| number(&bytes, 8 * at, 8)).collect();
    assert_eq!(numbers[..3], [2, 2, 1], "version, the entry behind which the log begins");
    assert_eq!(numbers[3..6], [0, 0, 3], "the members are those of formation; the log start");
    assert_eq!(numbers[6..14], [3, 1, 2, 3, 0, 0, 0, 0], "the members");
    assert_eq!(numbers[14..17], [4, 4, 3], "as in a snapshot of entry 4: version, index, generation");
    assert_eq!(numbers[numbers.len() - 8..], [5, 5, 0, 0, 0, 0, 0, 0], "the end, the start, no other state");
    assert_eq!(Base::decode(&bytes), Ok(base));
    for len in 0..bytes.len() {
        assert!(Base::decode(&bytes[..len]).is_err(), "{len}");
    }
}
