//! Property tests with hostile peers. Whatever messages arrive, in whatever order, a replica responds to them, drops
//! them or counts them. It never panics, and its watermarks stay in order (invariant 17).
//!
//! In addition, entries at or below the high-water mark never change, and no single message raises the generation far.

use crate::fixtures::{entries, replica};
use core::time::Duration;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::sync::OnceLock;
use tidelog_consensus::{
    Append, AssertingMessage, Configuration, DiskHealth, DiskState, Effects, Entries, ImmediateMessage,
    Member, MembershipChange, Message, Observation, Outgoing, Proposal, Reconfiguration, Replica, Role,
    RoundKind, SnapshotPoint,
};
use tidelog_types::record::Extension;
use tidelog_types::{
    BatchHead, Clock, Control, EntryMeta, Generation, Index, Monotonic, NodeId, Offset, Position, RecordKind,
    ReplicatedMs, Sequence, SessionId, SessionRef, Ticket, WallMs,
};

/// Generates mostly small numbers, so that messages often match the replica's state, and sometimes extreme numbers.
/// 2^62 is the highest generation, index or offset that a replica accepts from a peer.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![40 => 0u64..6, 1 => Just(1u64 << 62), 1 => any::<u64>(), 1 => Just(u64::MAX)]
}

fn position() -> impl Strategy<Value = Position> {
    (number(), number()).prop_map(|(index, generation)| Position::new(Index(index), Generation(generation)))
}

/// Generates everything of an entry but its position: its kind, and the fields that only some kinds have. The fields
/// need not match the kind.
fn content() -> impl Strategy<Value = EntryMeta> {
    use RecordKind::{AcquireWriter, Cursor, Delete, Seal, Settings};
    let kind = || {
        prop_oneof![
            8 => Just(RecordKind::Data),
            2 => Just(RecordKind::Noop),
            2 => Just(RecordKind::SessionOpen),
            2 => Just(RecordKind::LogStart),
            2 => Just(RecordKind::Configuration),
            2 => proptest::sample::select(&[Cursor, Delete, Seal, Settings, AcquireWriter][..]),
            1 => Just(RecordKind::Truncate)
        ]
    };
    let session = proptest::option::of((number(), number()));
    let control = (proptest::option::weighted(0.1, kind()), [number(), number(), number()]);
    let bytes = prop_oneof![4 => 64u32..256, 1 => any::<u32>()];
    let count = prop_oneof![20 => 0u32..3, 1 => any::<u32>()];
    (kind(), session, control, (number(), count), (number(), bytes, any::<u32>())).prop_map(
        |(
            kind,
            session,
            (other_kind, [a, b, c]),
            (offset, count),
            (timestamp, record_bytes, payload_crc),
        )| {
            // `a`, `b` and `c` are the raw numbers of the kind-specific fields, which are sometimes decoded as another
            // kind. For a cursor, the third number is the start of its name, which must be valid text.
            let control_kind = other_kind.unwrap_or(kind);
            let extension =
                Extension([a, b, if control_kind == Cursor { b'a'.into() } else { c }, 0, 0, 0, 0]);
            EntryMeta {
                position: Position::ZERO,
                prev_generation: Generation(0),
                producer_sequence: 0,
                kind,
                session: session.map(|(id, sequence)| SessionRef {
                    session: SessionId(id),
                    sequence: Sequence(sequence),
                }),
                fence: None,
                offset: Offset(offset),
                batch: BatchHead::framed(count),
                control: Control::decode(control_kind, &extension).unwrap_or_default(),
                timestamp: ReplicatedMs(timestamp),
                record_bytes,
                payload_crc,
            }
        },
    )
}

fn entry() -> impl Strategy<Value = EntryMeta> {
    (position(), number(), content()).prop_map(|(position, prev, content)| EntryMeta {
        position,
        prev_generation: Generation(prev),
        ..content
    })
}

/// Generates consistent entries, so that appends pass the first validation.
fn consistent_append() -> impl Strategy<Value = (Append, Vec<EntryMeta>)> {
    let contents = proptest::collection::vec(content(), 0..4);
    (0u64..5, 0u64..4, 0u64..4, contents, number(), number()).prop_map(
        |(prev_index, prev_generation, generation, contents, round, high_water_mark)| {
            let prev_generation = if prev_index == 0 { 0 } else { prev_generation.max(1).min(generation) };
            let count = contents.len() as u64;
            // The receiver's end offset is not known here, so the first offset is a guess, unless the append starts the
            // log.
            let mut end_offset =
                contents.first().map_or(Offset::ZERO, |first| Offset(first.offset.0.min(prev_index)));
            let entries: Vec<EntryMeta> = (1..)
                .zip(contents)
                .map(|(i, content)| {
                    // Each kind has its own fields and no others.
                    let is_data = matches!(content.kind, RecordKind::Data | RecordKind::Truncate);
                    let offset = end_offset;
                    let control = if is_data { Control::None } else { content.control };
                    end_offset = end_offset.plus(is_data.into());
                    EntryMeta {
                        position: Position::new(Index(prev_index + i), Generation(generation)),
                        prev_generation: Generation(if i == 1 { prev_generation } else { generation }),
                        kind: if is_data { RecordKind::Data } else { control.kind().unwrap_or(content.kind) },
                        session: content.session.filter(|_| content.kind == RecordKind::Data),
                        offset,
                        batch: if is_data { BatchHead::ONE } else { BatchHead::NONE },
                        control: match control {
                            Control::LogStart { offset: start, .. } if start.0 < 5 => Control::LogStart {
                                index: Index(prev_index + i),
                                offset,
                                prefix: tidelog_types::Prefix::None,
                            },
                            control => control,
                        },
                        timestamp: ReplicatedMs(5),
                        ..content
                    }
                })
                .collect();
            let append = Append {
                generation: Generation(generation),
                prev: Position::new(Index(prev_index), Generation(prev_generation)),
                count,
                high_water: Index(high_water_mark),
                round,
                frees_space: false,
            };
            (append, entries)
        },
    )
}

fn disk() -> impl Strategy<Value = DiskState> {
    let health =
        prop_oneof![Just(DiskHealth::Steady), Just(DiskHealth::Deprioritized), Just(DiskHealth::Stalled)];
    (number(), health).prop_map(|(oldest_ms, health)| DiskState { oldest_write_age_ms: oldest_ms, health })
}

fn message() -> impl Strategy<Value = (Message, Vec<EntryMeta>)> {
    let any_generation = || number().prop_map(Generation);
    let any_index = || number().prop_map(Index);
    let immediate = |m: ImmediateMessage| (Message::Immediate(m), Vec::new());
    let asserting = |m: AssertingMessage| (Message::Asserting(m), Vec::new());
    prop_oneof![
        1 => (any_generation(), position()).prop_map(move |(generation, last)| immediate(ImmediateMessage::PreVote { generation, last })),
        1 => (any_generation(), any::<bool>()).prop_map(move |(generation, granted)| immediate(ImmediateMessage::PreVoteReply { generation, granted })),
        1 => (any_generation(), number(), number()).prop_map(move |(generation, round, high_water_mark)| immediate(ImmediateMessage::Heartbeat { generation, high_water: Index(high_water_mark), round })),
        1 => position().prop_map(move |entry| immediate(ImmediateMessage::Removed { entry: Position::new(Index(entry.index.0 % 2), entry.generation) })),
        1 => (any_generation(), 0..4u64).prop_map(move |(generation, transfer)| immediate(ImmediateMessage::TransferLeadership { generation, transfer })),
        1 => (any_generation(), 0..4u64).prop_map(move |(generation, transfer)| immediate(ImmediateMessage::TransferRejected { generation, transfer })),
        1 => (0..3u64, 0..4u64).prop_map(move |(run_id, number)| immediate(ImmediateMessage::ReadIndex { run_id, number })),
        1 => (any_generation(), 0..3u64, 0..4u64, any_index()).prop_map(move |(generation, run_id, number, index)| immediate(ImmediateMessage::ReadIndexReply { generation, run_id, number, index })),
        1 => (any_generation(), position(), any::<bool>()).prop_map(move |(generation, last, by_transfer)| asserting(AssertingMessage::Vote { generation, last, by_transfer })),
        1 => (any_generation(), any::<bool>(), number()).prop_map(move |(generation, granted, wall)| asserting(AssertingMessage::VoteReply {
            generation, granted, wall: WallMs(wall)
        })),
        1 => (any_generation(), any_index(), number()).prop_map(move |(generation, matched, round)| asserting(AssertingMessage::AppendReply { generation, matched, round })),
        1 => (any_generation(), any_index(), position(), number(), any::<bool>()).prop_map(move |(generation, prev, hint, round, corrupt)| asserting(AssertingMessage::AppendRejected {
            generation, prev, hint, round, corrupt
        })),
        1 => (any_generation(), position()).prop_map(move |(generation, confirmed)| immediate(ImmediateMessage::EntriesLost { generation, confirmed })),
        1 => (any_generation(), number(), any_index(), number(), disk()).prop_map(move |(generation, round, matched, wall, disk)| asserting(AssertingMessage::HeartbeatReply {
            generation, round, matched, wall: WallMs(wall), disk
        })),
        4 => consistent_append().prop_map(|(append, entries)| (Message::Immediate(ImmediateMessage::Append(append)), entries)),
        2 => (any_generation(), position(), number(), (number(), number()), proptest::collection::vec(entry(), 0..4)).prop_map(
            |(generation, prev, count, (round, high_water_mark), entries)| {
                let append = Append { generation, prev, count, high_water: Index(high_water_mark), round, frees_space: false };
                (Message::Immediate(ImmediateMessage::Append(append)), entries)
            }
        ),
    ]
}

fn member(node: u64) -> Member {
    Member::initial(NodeId(node))
}

/// Returns payloads for the configuration entries among `entries`. Some of them validly follow the initial
/// configuration.
fn changes(entries: &[EntryMeta]) -> Vec<(Index, Reconfiguration)> {
    let initial = Configuration::new(vec![NodeId(1), NodeId(2), NodeId(3)]);
    let configuration_entries = entries.iter().filter(|entry| entry.kind == RecordKind::Configuration);
    let change_for = |entry: &EntryMeta| {
        let index = entry.position.index;
        let timestamp = entry.timestamp.0;
        // The generated timestamp serves as a random choice between keeping and replacing the voters.
        let voters = if timestamp.is_multiple_of(2) {
            vec![NodeId(1), NodeId(2), NodeId(3)]
        } else {
            vec![NodeId(2), NodeId(4)]
        };
        let position = Position::new(Index(index.0.clamp(1, 1 << 40)), Generation(1));
        let configuration = initial.with_members(position, &voters, &[NodeId(5)]);
        (index, Reconfiguration { replaces: Position::ZERO, configuration, is_forced_recovery: false })
    };
    configuration_entries.map(change_for).collect()
}

#[derive(Clone, Debug)]
enum Event {
    /// A message from this node, with its entries.
    Message(u64, Message, Vec<EntryMeta>),
    /// A message from this node and of this generation, with a snapshot point. The list has the replacements for
    /// [`forge_snapshot_point`].
    SnapshotPoint(u64, Generation, Vec<(u64, u64)>),
    /// This many milliseconds pass.
    Tick(u64),
    /// All writes so far become durable.
    Durable,
    /// Node 2 grants this replica its pre-vote and its vote.
    Elect,
    Propose,
    /// A request to add node 4: as a learner if true, and otherwise as a voter in place of node 3.
    Change(bool),
    Read,
    /// The connection to this node comes up (true) or breaks (false).
    Channel(u64, bool),
    /// The process of a node has exited.
    ProcessExited(u64),
    /// The shard reports the state of its disk.
    Disk(DiskState),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        12 => (0u64..6, message()).prop_map(|(from, (message, entries))| Event::Message(from, message, entries)),
        1 => (0u64..6, number(), any_replacements()).prop_map(|(from, generation, replacements)| Event::SnapshotPoint(from, Generation(generation), replacements)),
        2 => (0u64..250).prop_map(Event::Tick),
        3 => Just(Event::Durable),
        1 => Just(Event::Elect),
        2 => Just(Event::Propose),
        1 => any::<bool>().prop_map(Event::Change),
        1 => Just(Event::Read),
        1 => (0u64..6, any::<bool>()).prop_map(|(node, up)| Event::Channel(node, up)),
        1 => (0u64..6).prop_map(Event::ProcessExited),
        1 => disk().prop_map(Event::Disk),
    ]
}

/// Applies `events` to a new replica, and checks the invariants after each event.
fn run_events(events: Vec<Event>) -> Replica {
    let mut replica = replica();
    let mut clock = Clock::default();
    let mut last_ticket = Ticket(0);
    // The generations of the entries at or below the high-water mark.
    let mut committed_generations: BTreeMap<u64, Generation> = BTreeMap::new();
    let mut got_snapshot_point = false;
    // The highest generation that each node has claimed.
    let mut claimed_generations: BTreeMap<u64, Generation> = BTreeMap::new();
    // `last_run_id` is the run id of the replica's read-index requests, which a real responder would know.
    let mut last_read_id = 0;
    let mut last_run_id = 0;
    for event in events {
        let mut effects = Effects::default();
        let generation_before = replica.generation();
        match event {
            Event::Message(from, mut message, entries) => {
                if let Message::Immediate(ImmediateMessage::ReadIndexReply { run_id: run_id @ 1.., .. }) =
                    &mut message
                {
                    *run_id = last_run_id;
                }
                let changes = changes(&entries);
                let received = Entries { metas: &entries, changes: &changes, snapshot_point: None };
                let highest_claimed = claimed_generations.entry(from).or_default();
                *highest_claimed = message.generation().max(*highest_claimed);
                replica.step(clock, member(from), message, received, &mut effects);
            }
            Event::SnapshotPoint(from, generation, replacements) => {
                let Some(snapshot_point) = forge_snapshot_point(encoded_snapshot_point(), &replacements)
                else {
                    continue;
                };
                got_snapshot_point = true;
                let highest_claimed = claimed_generations.entry(from).or_default();
                *highest_claimed = generation.max(*highest_claimed);
                let message = Message::Immediate(ImmediateMessage::SnapshotPoint { generation, round: 1 });
                let received = Entries { snapshot_point: Some(&snapshot_point), ..Entries::default() };
                replica.step(clock, member(from), message, received, &mut effects);
            }
            Event::Tick(ms) => {
                clock.now = Monotonic(clock.now.0 + ms * 1_000_000);
                replica.tick(clock, &mut effects);
            }
            Event::Durable => replica.on_durable(clock, last_ticket, &mut effects),
            Event::Elect => {
                clock.now = Monotonic(clock.now.0 + 250_000_000); // longer than any randomized election timeout
                replica.tick(clock, &mut effects);
                let generation = replica.generation().next();
                let grant = Message::Immediate(ImmediateMessage::PreVoteReply { generation, granted: true });
                replica.step(clock, member(2), grant, Entries::default(), &mut effects);
                last_ticket = effects.log_ops.last().map_or(last_ticket, |op| op.ticket);
                replica.on_durable(clock, last_ticket, &mut effects);
                let grant = Message::Asserting(AssertingMessage::VoteReply {
                    generation,
                    granted: true,
                    wall: WallMs(7),
                });
                replica.step(clock, member(2), grant, Entries::default(), &mut effects);
                effects.log_ops.retain(|op| op.ticket > last_ticket);
            }
            Event::Propose => {
                let proposal = Proposal::Append {
                    batch: BatchHead::ONE,
                    session: None,
                    fence: None,
                    expected_end: None,
                    record_bytes: 128,
                    payload_crc: 0,
                };
                let _ = replica.propose(clock, proposal, &mut effects);
            }
            Event::Change(as_learner) => {
                let learners = if as_learner { vec![NodeId(4)] } else { Vec::new() };
                let voters = vec![NodeId(1), NodeId(2), NodeId(if as_learner { 3 } else { 4 })];
                let expected_index = replica.log().configured_at().index;
                let change = MembershipChange {
                    expected_index,
                    voters,
                    learners,
                    joined_nodes: Vec::new(),
                    always_append: false,
                };
                let _ = replica.propose_members(clock, &change, Ok(()), &mut effects);
            }
            Event::Read => {
                last_read_id += 1;
                if replica.request_round(clock, RoundKind::LeaderRead, last_read_id, &mut effects).is_err() {
                    let _ = replica.request_round(clock, RoundKind::FollowerRead, last_read_id, &mut effects);
                }
            }
            Event::Disk(disk) => replica.environment_mut().disk = disk,
            Event::ProcessExited(node) => replica
                .observe(clock.now, Observation::ProcessExited(NodeId(node), Duration::from_millis(10))),
            Event::Channel(node, true) => replica.observe(clock.now, Observation::ChannelUp(NodeId(node))),
            Event::Channel(node, false) => replica.observe(clock.now, Observation::ChannelDown(NodeId(node))),
        }
        if let Some(Outgoing { message: ImmediateMessage::ReadIndex { run_id, .. }, .. }) =
            replica.take_read_index_request(clock)
        {
            last_run_id = run_id;
        }
        for op in &effects.log_ops {
            assert!(op.ticket > last_ticket, "tickets must increase");
            last_ticket = op.ticket;
        }
        for peer in replica.peers().to_vec() {
            let mut appends_sent = 0;
            while replica.take_append(clock, peer, &mut |first, _, _| Some((first, 128))).is_some() {
                appends_sent += 1;
                assert!(appends_sent <= 5, "appends in flight are bounded");
            }
        }
        let marks = replica.watermarks();
        assert!(replica.generation() >= generation_before);
        assert!(marks.durable <= marks.last && marks.high_water <= marks.last, "{marks:?}");
        for index in marks.low_water.0.max(1)..=marks.high_water.0 {
            let Some(current) = replica.log().generation_at(Index(index)) else {
                assert!(got_snapshot_point, "only a snapshot point replaces entries: {index} of {marks:?}");
                continue;
            };
            let original = *committed_generations.entry(index).or_insert(current);
            assert_eq!(current, original, "invariant 8: entry {index} was committed");
        }
        let claimants = claimed_generations
            .values()
            .filter(|claimed_generation| **claimed_generation >= replica.generation())
            .count();
        // A replica raises its generation by at most 2^20 at a time, unless two nodes report the higher generation.
        assert!(
            replica.generation().0 <= generation_before.0 + (1 << 20) + 1 || claimants >= 2,
            "a single node must not cause a large generation jump"
        );
    }
    replica
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3000, ..ProptestConfig::default() })]
    #[test]
    fn replica_survives_arbitrary_peer_messages(events in proptest::collection::vec(event(), 1..60)) {
        run_events(events);
    }
}

/// Checks that the generated events are effective: they must produce leaders, followers with entries, and rejected
/// messages.
#[test]
fn generated_events_reach_every_role() {
    use proptest::strategy::ValueTree;
    use proptest::test_runner::TestRunner;
    let mut runner = TestRunner::deterministic();
    let mut leaders = 0;
    let mut with_entries = 0;
    let mut malformed = 0;
    let mut with_snapshot_point = 0;
    let mut with_log_start = 0;
    for _ in 0..500 {
        let events = proptest::collection::vec(event(), 40..60).new_tree(&mut runner).unwrap().current();
        let replica = run_events(events);
        leaders += u32::from(replica.status().role == Role::Leader);
        with_entries += u32::from(replica.watermarks().last > Index(0));
        malformed += u32::from(replica.status().malformed_messages > 0);
        with_snapshot_point += u32::from(replica.watermarks().low_water > Index(1));
        with_log_start += u32::from(replica.durability().log_start() > Index(0));
    }
    assert!(leaders > 50 && with_entries > 50 && malformed > 50, "{leaders} {with_entries} {malformed}");
    assert!(
        with_snapshot_point > 20 && with_log_start > 20,
        "{with_snapshot_point} start at a snapshot point, {with_log_start} have a log start"
    );
}

/// Returns an encoded snapshot point at the last entry of a log. The entry after which the log starts and the last
/// entry that the metadata covers are then the same, so replacing one number changes both positions.
fn encoded_snapshot_point() -> &'static [u8] {
    static ENCODED: OnceLock<Vec<u8>> = OnceLock::new();
    ENCODED.get_or_init(|| {
        let events = [Event::Elect].into_iter().chain((0..5).map(|_| Event::Propose)).chain([Event::Durable]);
        run_events(events.collect()).snapshot_point(Index(6)).expect("the log has that entry").encode()
    })
}

/// Generates replacements for the numbers in a snapshot point, as pairs of the original and the forged number.
fn any_replacements() -> impl Strategy<Value = Vec<(u64, u64)>> {
    let extreme = prop_oneof![number(), (0u64..3).prop_map(|below| (1 << 62) - below), number()];
    proptest::collection::vec((1u64..7, extreme), 0..4)
}

/// Forges a snapshot point by replacing every occurrence of some numbers, so that the result is still consistent.
fn forge_snapshot_point(bytes: &[u8], replacements: &[(u64, u64)]) -> Option<SnapshotPoint> {
    let words = bytes
        .chunks(8)
        .map(|word| u64::from_le_bytes(word.try_into().expect("the encoding consists of 8-byte words")));
    let replaced = |word| replacements.iter().find(|(from, _)| *from == word).map_or(word, |(_, to)| *to);
    // Leave the version fields of the snapshot point and of its snapshot metadata unchanged.
    let words = words.enumerate().map(|(i, word)| if i == 0 || i == 14 { word } else { replaced(word) });
    SnapshotPoint::decode(&words.flat_map(u64::to_le_bytes).collect::<Vec<u8>>()).ok()
}

/// Regression test: a forged snapshot point ended at the highest index, so the next index overflowed.
#[test]
fn replica_survives_forged_snapshot_point() {
    use proptest::strategy::ValueTree;
    use proptest::test_runner::TestRunner;
    let mut runner = TestRunner::deterministic();
    let replacements = any_replacements();
    let mut installed = 0;
    let mut installed_at_high_index = 0;
    for _ in 0..20_000 {
        let Some(snapshot_point) = forge_snapshot_point(
            encoded_snapshot_point(),
            &replacements.new_tree(&mut runner).expect("the strategy generates a value").current(),
        ) else {
            continue;
        };
        let start = snapshot_point.start();
        let mut replica = replica();
        let generation = snapshot_point.covered_to().generation.max(Generation(1));
        let message = Message::Immediate(ImmediateMessage::SnapshotPoint { generation, round: 1 });
        let received = Entries { snapshot_point: Some(&snapshot_point), ..Entries::default() };
        let mut effects = Effects::default();
        replica.step(Clock::default(), member(2), message, received, &mut effects);
        let last_ticket = effects.log_ops.last().map_or(Ticket(0), |op| op.ticket);
        replica.on_durable(Clock::default(), last_ticket, &mut effects);
        // The log continues after the snapshot point, and the replica may become leader.
        for ms in [300, 600] {
            let later = Clock { now: Monotonic(ms * 1_000_000), ..Clock::default() };
            replica.tick(later, &mut effects);
        }
        let marks = replica.watermarks();
        assert!(marks.durable <= marks.last && marks.high_water <= marks.last, "{marks:?}");
        installed += u32::from(marks.last == start.index && start.index > Index(0));
        installed_at_high_index += u32::from(marks.last == start.index && start.index > Index(1 << 61));
    }
    assert!(installed > 100 && installed_at_high_index > 10, "{installed} {installed_at_high_index}");
}

/// Regression test (simulation seed 2115): a faulty member sent entries one at a time with decreasing timestamps. The
/// node that accepted them later became leader and sent them in one message, which no follower accepted.
#[test]
fn decreasing_timestamp_across_appends_is_rejected() {
    let mut replica = replica();
    let mut deliver = |index: u64, timestamp: u64| {
        let prev_generation = if index == 1 { 0 } else { 1 };
        let prev = Position::new(Index(index - 1), Generation(prev_generation));
        let entry = EntryMeta { timestamp: ReplicatedMs(timestamp), ..entries(prev, 1, 1)[0] };
        let append = Append {
            generation: Generation(1),
            prev,
            count: 1,
            high_water: Index(0),
            round: index,
            frees_space: false,
        };
        let message = Message::Immediate(ImmediateMessage::Append(append));
        replica.step(
            Clock::default(),
            member(2),
            message,
            Entries::from_metas(&[entry]),
            &mut Effects::default(),
        );
        (replica.watermarks().last.0, replica.status().malformed_messages)
    };
    // `deliver(index, timestamp)` returns the last index and the number of malformed messages.
    assert_eq!(deliver(1, 5), (1, 0));
    assert_eq!(deliver(2, 4), (1, 1), "an earlier timestamp is rejected");
    assert_eq!(deliver(2, 5), (2, 1));
    assert_eq!(deliver(3, 9), (3, 1));
}
