//! Peers' messages are not trusted: whatever comes in, in whatever order, a replica answers, drops or counts
//! it; it does not panic, and its marks stay in order (invariant 17).
//!
//! Entries at or below the high-water mark do not change, and no single message raises the generation far.

use crate::fixtures::{entries, replica};
use core::time::Duration;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::sync::OnceLock;
use tidelog_consensus::{
    Append, AssertingMessage, Base, Change, Configuration, DiskHealth, DiskState, Effects, Entries,
    FreeMessage, Member, Message, Observation, Outgoing, Proposal, Reconfiguration, Replica, Role, RoundKind,
};
use tidelog_types::record::Extension;
use tidelog_types::{
    BatchHead, Clock, Control, EntryMeta, Generation, Index, Monotonic, NodeId, Offset, Position, RecordKind,
    ReplicatedMs, Sequence, SessionId, SessionRef, Ticket, WallMs,
};

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![40 => 0u64..6, 1 => Just(1u64 << 62), 1 => any::<u64>(), 1 => Just(u64::MAX)]
}

fn position() -> impl Strategy<Value = Position> {
    (number(), number()).prop_map(|(i, g)| Position::new(Index(i), Generation(g)))
}

/// The rest of an entry: its kind, and the fields that only some kinds have. They need not fit the kind.
fn content() -> impl Strategy<Value = EntryMeta> {
    use RecordKind::{Cursor, Delete, Seal, Settings, TakeOver};
    let kind = || {
        prop_oneof![
            8 => Just(RecordKind::Data),
            2 => Just(RecordKind::Noop),
            2 => Just(RecordKind::SessionOpen),
            2 => Just(RecordKind::LogStart),
            2 => Just(RecordKind::Configuration),
            2 => proptest::sample::select(&[Cursor, Delete, Seal, Settings, TakeOver][..]),
            1 => Just(RecordKind::Truncate)
        ]
    };
    let session = proptest::option::of((number(), number()));
    let control = (proptest::option::weighted(0.1, kind()), [number(), number(), number()]);
    let bytes = prop_oneof![4 => 64u32..256, 1 => any::<u32>()];
    let count = prop_oneof![20 => 0u32..3, 1 => any::<u32>()];
    (kind(), session, control, (number(), count), (number(), bytes, any::<u32>())).prop_map(
        |(kind, session, (other, [a, b, c]), (offset, count), (timestamp, record_bytes, payload_crc))| {
            let of = other.unwrap_or(kind);
            let extension = Extension([a, b, if of == Cursor { b'a'.into() } else { c }, 0, 0, 0, 0]);
            EntryMeta {
                position: Position::ZERO,
                prev_generation: Generation(0),
                producer_sequence: 0,
                kind,
                session: session.map(|(s, q)| SessionRef { session: SessionId(s), sequence: Sequence(q) }),
                fence: None,
                offset: Offset(offset),
                batch: BatchHead::framed(count),
                control: Control::decode(of, &extension).unwrap_or_default(),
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
fn fitting() -> impl Strategy<Value = (Append, Vec<EntryMeta>)> {
    let contents = proptest::collection::vec(content(), 0..4);
    (0u64..5, 0u64..4, 0u64..4, contents, number(), number()).prop_map(
        |(at, prev_generation, generation, contents, round, mark)| {
            let prev_generation = if at == 0 { 0 } else { prev_generation.max(1).min(generation) };
            let count = contents.len() as u64;
            // The first offset is a guess, unless the log is empty before it.
            let mut end = contents.first().map_or(Offset::ZERO, |first| Offset(first.offset.0.min(at)));
            let entries: Vec<EntryMeta> = (1..)
                .zip(contents)
                .map(|(i, content)| {
                    // Each kind has its own fields and no others.
                    let is_data = matches!(content.kind, RecordKind::Data | RecordKind::Truncate);
                    let (offset, control) = (end, if is_data { Control::None } else { content.control });
                    end = end.plus(is_data.into());
                    EntryMeta {
                        position: Position::new(Index(at + i), Generation(generation)),
                        prev_generation: Generation(if i == 1 { prev_generation } else { generation }),
                        kind: if is_data { RecordKind::Data } else { control.kind().unwrap_or(content.kind) },
                        session: content.session.filter(|_| content.kind == RecordKind::Data),
                        offset,
                        batch: if is_data { BatchHead::ONE } else { BatchHead::NONE },
                        control: match control {
                            Control::LogStart { offset: start, .. } if start.0 < 5 => {
                                Control::LogStart { index: Index(at + i), offset }
                            }
                            control => control,
                        },
                        timestamp: ReplicatedMs(5),
                        ..content
                    }
                })
                .collect();
            let append = Append {
                generation: Generation(generation),
                prev: Position::new(Index(at), Generation(prev_generation)),
                count,
                high_water: Index(mark),
                round,
                frees: false,
            };
            (append, entries)
        },
    )
}

fn disk() -> impl Strategy<Value = DiskState> {
    let health = prop_oneof![Just(DiskHealth::Steady), Just(DiskHealth::Behind), Just(DiskHealth::Stalled)];
    (number(), health).prop_map(|(oldest_ms, health)| DiskState { oldest_ms, health })
}

fn message() -> impl Strategy<Value = (Message, Vec<EntryMeta>)> {
    let g = || number().prop_map(Generation);
    let i = || number().prop_map(Index);
    let free = |m: FreeMessage| (Message::Free(m), Vec::new());
    let asserting = |m: AssertingMessage| (Message::Asserting(m), Vec::new());
    prop_oneof![
        1 => (g(), position()).prop_map(move |(generation, last)| free(FreeMessage::PreVote { generation, last })),
        1 => (g(), any::<bool>()).prop_map(move |(generation, granted)| free(FreeMessage::PreVoteReply { generation, granted })),
        1 => (g(), number(), number()).prop_map(move |(generation, round, mark)| free(FreeMessage::Heartbeat { generation, high_water: Index(mark), round })),
        1 => position().prop_map(move |by| free(FreeMessage::Removed { by: Position::new(Index(by.index.0 % 2), by.generation) })),
        1 => (g(), 0..4u64).prop_map(move |(generation, transfer)| free(FreeMessage::TransferLeadership { generation, transfer })),
        1 => (g(), 0..4u64).prop_map(move |(generation, transfer)| free(FreeMessage::TransferRefused { generation, transfer })),
        1 => (0..3u64, 0..4u64).prop_map(move |(run_id, number)| free(FreeMessage::ReadIndex { run_id, number })),
        1 => (g(), 0..3u64, 0..4u64, i()).prop_map(move |(generation, run_id, number, index)| free(FreeMessage::ReadIndexReply { generation, run_id, number, index })),
        1 => (g(), position(), any::<bool>()).prop_map(move |(generation, last, by_transfer)| asserting(AssertingMessage::Vote { generation, last, by_transfer })),
        1 => (g(), any::<bool>(), number()).prop_map(move |(generation, granted, wall)| asserting(AssertingMessage::VoteReply {
            generation, granted, wall: WallMs(wall)
        })),
        1 => (g(), i(), number()).prop_map(move |(generation, matched, round)| asserting(AssertingMessage::AppendReply { generation, matched, round })),
        1 => (g(), i(), position(), number(), any::<bool>()).prop_map(move |(generation, prev, hint, round, damaged)| asserting(AssertingMessage::AppendRefused {
            generation, prev, hint, round, damaged
        })),
        1 => (g(), position()).prop_map(move |(generation, confirmed)| free(FreeMessage::Lost { generation, confirmed })),
        1 => (g(), number(), i(), number(), disk()).prop_map(move |(generation, round, matched, wall, disk)| asserting(AssertingMessage::HeartbeatReply {
            generation, round, matched, wall: WallMs(wall), disk
        })),
        4 => fitting().prop_map(|(append, entries)| (Message::Free(FreeMessage::Append(append)), entries)),
        2 => (g(), position(), number(), (number(), number()), proptest::collection::vec(entry(), 0..4)).prop_map(
            |(generation, prev, count, (round, mark), entries)| {
                let append = Append { generation, prev, count, high_water: Index(mark), round, frees: false };
                (Message::Free(FreeMessage::Append(append)), entries)
            }
        ),
    ]
}

fn member(node: u64) -> Member {
    Member::initial(NodeId(node))
}

/// Returns contents for configuration entries, some of which validly follow the initial configuration.
fn changes(entries: &[EntryMeta]) -> Vec<(Index, Reconfiguration)> {
    let initial = Configuration::new(vec![NodeId(1), NodeId(2), NodeId(3)]);
    let kinds = entries.iter().filter(|entry| entry.kind == RecordKind::Configuration);
    let content = |entry: &EntryMeta| {
        let (index, timestamp) = (entry.position.index, entry.timestamp.0);
        let voters = if timestamp % 2 == 0 {
            vec![NodeId(1), NodeId(2), NodeId(3)]
        } else {
            vec![NodeId(2), NodeId(4)]
        };
        let at = Position::new(Index(index.0.clamp(1, 1 << 40)), Generation(1));
        let configuration = initial.changed(at, &voters, &[NodeId(5)]);
        (index, Reconfiguration { replaces: Position::ZERO, configuration, recovers: false })
    };
    kinds.map(content).collect()
}

#[derive(Clone, Debug)]
enum Event {
    Message(u64, Message, Vec<EntryMeta>),
    /// A base with the given generation and with forged numbers.
    Base(u64, Generation, Vec<(u64, u64)>),
    Tick(u64),
    Durable,
    /// Node 2 grants this replica its pre-vote and its vote.
    Elect,
    Propose,
    /// A request to change the members.
    Change(bool),
    Read,
    Channel(u64, bool),
    /// The process of a node has ended.
    Ended(u64),
    /// The shard reports the state of its disk.
    Disk(DiskState),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        12 => (0u64..6, message()).prop_map(|(from, (m, e))| Event::Message(from, m, e)),
        1 => (0u64..6, number(), spoils()).prop_map(|(from, g, spoils)| Event::Base(from, Generation(g), spoils)),
        2 => (0u64..250).prop_map(Event::Tick),
        3 => Just(Event::Durable),
        1 => Just(Event::Elect),
        2 => Just(Event::Propose),
        1 => any::<bool>().prop_map(Event::Change),
        1 => Just(Event::Read),
        1 => (0u64..6, any::<bool>()).prop_map(|(node, up)| Event::Channel(node, up)),
        1 => (0u64..6).prop_map(Event::Ended),
        1 => disk().prop_map(Event::Disk),
    ]
}

fn play(events: Vec<Event>) -> Replica {
    let mut replica = replica();
    let mut clock = Clock::default();
    let mut issued = Ticket(0);
    // Generations of the entries at or below the mark.
    let mut committed: BTreeMap<u64, Generation> = BTreeMap::new();
    let mut based = false;
    // The highest generation that each node has stated.
    let mut stated: BTreeMap<u64, Generation> = BTreeMap::new();
    // `asked_as` is the run id in the replica's read-index requests, which a responder knows.
    let (mut reads, mut asked_as) = (0, 0);
    for event in events {
        let mut effects = Effects::default();
        let generation = replica.generation();
        match event {
            Event::Message(from, mut message, entries) => {
                if let Message::Free(FreeMessage::ReadIndexReply { run_id: run_id @ 1.., .. }) = &mut message
                {
                    *run_id = asked_as;
                }
                let changes = changes(&entries);
                let came = Entries { metas: &entries, changes: &changes, base: None };
                let highest = stated.entry(from).or_default();
                *highest = message.generation().max(*highest);
                replica.step(clock, member(from), message, came, &mut effects);
            }
            Event::Base(from, generation, spoils) => {
                let Some(base) = spoiled(base(), &spoils) else { continue };
                based = true;
                let highest = stated.entry(from).or_default();
                *highest = generation.max(*highest);
                let message = Message::Free(FreeMessage::Base { generation, round: 1 });
                let came = Entries { base: Some(&base), ..Entries::default() };
                replica.step(clock, member(from), message, came, &mut effects);
            }
            Event::Tick(ms) => {
                clock.now = Monotonic(clock.now.0 + ms * 1_000_000);
                replica.tick(clock, &mut effects);
            }
            Event::Durable => replica.durable(clock, issued, &mut effects),
            Event::Elect => {
                clock.now = Monotonic(clock.now.0 + 250_000_000);
                replica.tick(clock, &mut effects);
                let generation = replica.generation().next();
                let yes = Message::Free(FreeMessage::PreVoteReply { generation, granted: true });
                replica.step(clock, member(2), yes, Entries::default(), &mut effects);
                issued = effects.append.last().map_or(issued, |op| op.ticket);
                replica.durable(clock, issued, &mut effects);
                let yes = Message::Asserting(AssertingMessage::VoteReply {
                    generation,
                    granted: true,
                    wall: WallMs(7),
                });
                replica.step(clock, member(2), yes, Entries::default(), &mut effects);
                effects.append.retain(|op| op.ticket > issued);
            }
            Event::Propose => {
                let proposal = Proposal::Append {
                    batch: BatchHead::ONE,
                    session: None,
                    fence: None,
                    expect: None,
                    record_bytes: 128,
                    payload_crc: 0,
                };
                let _ = replica.propose(clock, proposal, &mut effects);
            }
            Event::Change(learner) => {
                let learners = if learner { vec![NodeId(4)] } else { Vec::new() };
                let voters = vec![NodeId(1), NodeId(2), NodeId(if learner { 3 } else { 4 })];
                let expect = replica.log().configured_at().index;
                let change = Change { expect, voters, learners, joined_nodes: Vec::new(), renews: false };
                let _ = replica.propose_members(clock, &change, Ok(()), &mut effects);
            }
            Event::Read => {
                reads += 1;
                if replica.request_round(clock, RoundKind::LeaderRead, reads, &mut effects).is_err() {
                    let _ = replica.request_round(clock, RoundKind::FollowerRead, reads, &mut effects);
                }
            }
            Event::Disk(disk) => replica.environment_mut().disk = disk,
            Event::Ended(node) => {
                replica.observe(clock.now, Observation::ProcessEnded(NodeId(node), Duration::from_millis(10)))
            }
            Event::Channel(node, true) => replica.observe(clock.now, Observation::ChannelUp(NodeId(node))),
            Event::Channel(node, false) => replica.observe(clock.now, Observation::ChannelDown(NodeId(node))),
        }
        if let Some(Outgoing { message: FreeMessage::ReadIndex { run_id, .. }, .. }) =
            replica.take_read_index_request(clock)
        {
            asked_as = run_id;
        }
        for op in &effects.append {
            assert!(op.ticket > issued, "tickets rise");
            issued = op.ticket;
        }
        for peer in replica.peers().to_vec() {
            let mut asked = 0;
            while replica.take_append(clock, peer, &mut |first, _, _| Some((first, 128))).is_some() {
                asked += 1;
                assert!(asked <= 5, "what is in flight is bounded");
            }
        }
        let marks = replica.marks();
        assert!(replica.generation() >= generation);
        assert!(marks.durable <= marks.last && marks.high_water <= marks.last, "{marks:?}");
        for index in marks.low_water.0.max(1)..=marks.high_water.0 {
            let Some(now) = replica.log().generation_at(Index(index)) else {
                assert!(based, "only a base takes the place of entries: {index} of {marks:?}");
                continue;
            };
            let before = *committed.entry(index).or_insert(now);
            assert_eq!(now, before, "invariant 8: entry {index} was committed");
        }
        let stated_by = stated.values().filter(|stated| **stated >= replica.generation()).count();
        assert!(
            replica.generation().0 <= generation.0 + (1 << 20) + 1 || stated_by >= 2,
            "no node alone takes the generations far"
        );
    }
    replica
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3000, ..ProptestConfig::default() })]
    #[test]
    fn nothing_that_a_peer_sends_stops_a_replica(events in proptest::collection::vec(event(), 1..60)) {
        play(events);
    }
}

/// Checks that the generated events have effects: the same seeds produce leaders, followers with entries, and refused
/// messages.
#[test]
fn the_events_reach_every_role() {
    use proptest::strategy::ValueTree;
    use proptest::test_runner::TestRunner;
    let mut runner = TestRunner::deterministic();
    let (mut leaders, mut filled, mut malformed, mut based, mut shortened) = (0, 0, 0, 0, 0);
    for _ in 0..500 {
        let events = proptest::collection::vec(event(), 40..60).new_tree(&mut runner).unwrap().current();
        let replica = play(events);
        leaders += u32::from(replica.status().role == Role::Leader);
        filled += u32::from(replica.marks().last > Index(0));
        malformed += u32::from(replica.status().malformed_messages > 0);
        based += u32::from(replica.marks().low_water > Index(1));
        shortened += u32::from(replica.status().log_start > Index(0));
    }
    assert!(leaders > 50 && filled > 50 && malformed > 50, "{leaders} {filled} {malformed}");
    assert!(based > 20 && shortened > 20, "{based} begin with a base, {shortened} have a log start");
}

/// Returns an encoded base at the last entry of a log, so that replacing one number changes both positions.
fn base() -> &'static [u8] {
    static BASE: OnceLock<Vec<u8>> = OnceLock::new();
    BASE.get_or_init(|| {
        let events = [Event::Elect].into_iter().chain((0..5).map(|_| Event::Propose)).chain([Event::Durable]);
        play(events.collect()).base(Index(6)).expect("the log has that entry").encode()
    })
}

/// Generates replacements for the numbers in a base.
fn spoils() -> impl Strategy<Value = Vec<(u64, u64)>> {
    let extreme = prop_oneof![number(), (0u64..3).prop_map(|below| (1 << 62) - below), number()];
    proptest::collection::vec((1u64..7, extreme), 0..4)
}

/// Forges a base by replacing every occurrence of some numbers, so that the result is still consistent.
fn spoiled(bytes: &[u8], spoils: &[(u64, u64)]) -> Option<Base> {
    let words = bytes.chunks(8).map(|word| u64::from_le_bytes(word.try_into().expect("a word")));
    let replaced = |word| spoils.iter().find(|(from, _)| *from == word).map_or(word, |(_, to)| *to);
    // The versions of the base and of its snapshot metadata stay.
    let words = words.enumerate().map(|(at, word)| if at == 0 || at == 14 { word } else { replaced(word) });
    Base::decode(&words.flat_map(u64::to_le_bytes).collect::<Vec<u8>>()).ok()
}

/// Regression: a forged base ended at the highest index, and the next index overflowed.
#[test]
fn no_number_in_a_base_stops_a_replica() {
    use proptest::strategy::ValueTree;
    use proptest::test_runner::TestRunner;
    let mut runner = TestRunner::deterministic();
    let spoils = spoils();
    let (mut taken, mut far) = (0, 0);
    for _ in 0..20_000 {
        let Some(base) = spoiled(base(), &spoils.new_tree(&mut runner).expect("a value").current()) else {
            continue;
        };
        let start = base.start();
        let mut replica = replica();
        let generation = base.covered_to().generation.max(Generation(1));
        let message = Message::Free(FreeMessage::Base { generation, round: 1 });
        let came = Entries { base: Some(&base), ..Entries::default() };
        let mut effects = Effects::default();
        replica.step(Clock::default(), member(2), message, came, &mut effects);
        let issued = effects.append.last().map_or(Ticket(0), |op| op.ticket);
        replica.durable(Clock::default(), issued, &mut effects);
        // The log continues after the base, and the replica may become leader.
        for ms in [300, 600] {
            let later = Clock { now: Monotonic(ms * 1_000_000), ..Clock::default() };
            replica.tick(later, &mut effects);
        }
        let marks = replica.marks();
        assert!(marks.durable <= marks.last && marks.high_water <= marks.last, "{marks:?}");
        taken += u32::from(marks.last == start.index && start.index > Index(0));
        far += u32::from(marks.last == start.index && start.index > Index(1 << 61));
    }
    assert!(taken > 100 && far > 10, "{taken} {far}");
}

/// Simulation, seed 2115: a faulty member sent entries one by one with falling timestamps. The node that accepted them
/// later became leader and sent them in one message, which no follower accepted.
#[test]
fn stamps_do_not_go_back_from_one_append_to_the_next() {
    let mut replica = replica();
    let mut give = |index: u64, timestamp: u64| {
        let before = if index == 1 { 0 } else { 1 };
        let prev = Position::new(Index(index - 1), Generation(before));
        let entry = EntryMeta { timestamp: ReplicatedMs(timestamp), ..entries(prev, 1, 1)[0] };
        let append = Append {
            generation: Generation(1),
            prev,
            count: 1,
            high_water: Index(0),
            round: index,
            frees: false,
        };
        let message = Message::Free(FreeMessage::Append(append));
        replica.step(Clock::default(), member(2), message, Entries::plain(&[entry]), &mut Effects::default());
        (replica.marks().last.0, replica.status().malformed_messages)
    };
    assert_eq!(give(1, 5), (1, 0));
    assert_eq!(give(2, 4), (1, 1), "an earlier time is refused");
    assert_eq!(give(2, 5), (2, 1));
    assert_eq!(give(3, 9), (3, 1));
}
