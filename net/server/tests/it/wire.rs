//! Tests of the wire format between nodes: the examples in `docs/internals/formats/wire.md` (checked with an
//! independent decoder written from that document alone), round trips, and decoding of arbitrary bytes.
//! `tidelog-protocol` tests the client frames.
//!
//! A frame has a 64-byte header, metadata and a payload. In the metadata, each Raft message fills a 64-byte slot.

use crate::reader::{crc, documented_bytes, parse_frame, u32_at, u64_at};
use bytes::Bytes;
use proptest::prelude::*;
use std::time::Duration;
use tidelog::internal::bootstrap::{BootstrapRecord, Hello, Member};
use tidelog::internal::transport::{
    LeaderWatermarks, PeerBody, ReplicaPair, ShardHeartbeat, SnapshotMessage, StateCopy,
};
use tidelog_consensus::{
    Append, AssertingMessage, DiskHealth, DiskState, ImmediateMessage, Message, MissingReason, MissingReport,
    RepairMessage,
};
use tidelog_net::internal::wire::{self, FrameHeader, FrameKind, PeerHello, WireError};
use tidelog_types::{ClusterId, Generation, Incarnation, Index, NodeId, PartitionId, Position, WallMs};

#[test]
fn vote_request_matches_documented_example() {
    let bytes = documented_bytes("The vote request");
    assert_eq!(bytes.len(), 128);
    // The header has its own CRC, the version (2), the kind (4, messages), the length and CRC of the metadata, and the
    // length of the payload.
    assert_eq!(u32_at(&bytes, 0), crc(&bytes[4..64]));
    assert_eq!((bytes[8], bytes[9]), (3, 4));
    assert_eq!((u32_at(&bytes, 12), u32_at(&bytes, 16), u32_at(&bytes, 20)), (64, crc(&bytes[64..]), 0));
    assert_eq!(
        (u64_at(&bytes, 64), u64_at(&bytes, 72)),
        (1, 2),
        "the message type (1, a rare message) and the partition"
    );
    assert_eq!(bytes[80..87], [0, 1, 0, 9, 40, 8, 0], "tags, generation, last entry, no transfer");

    let header = FrameHeader::decode(&bytes).unwrap().unwrap();
    header.check_meta(&bytes[64..]).unwrap();
    let last = Position::new(Index(40), Generation(8));
    // An asserting message is one that may be sent only after the state that it reports is durable.
    let vote = AssertingMessage::Vote { generation: Generation(9), last, by_transfer: false };
    let decoded: Vec<_> = wire::decode_messages(&bytes[64..]).collect::<Result<_, _>>().unwrap();
    assert_eq!(
        wire::encode_message(PartitionId(2), &PeerBody::Raft(Message::Asserting(vote.clone()))),
        bytes[64..]
    );
    assert_eq!(header.encode(), bytes[..64]);
    assert_eq!(decoded, [(PartitionId(2), ReplicaPair::default(), PeerBody::Raft(Message::Asserting(vote)))]);
}

#[test]
fn fetch_request_matches_documented_example() {
    let bytes = documented_bytes("A node asks for the entries 12 to 15");
    assert_eq!(bytes.len(), 128);
    assert_eq!((bytes[9], u64_at(&bytes, 64), u64_at(&bytes, 72)), (4, 1, 3), "kind, type, partition");
    assert_eq!(bytes[80..85], [1, 0, 6, 12, 15], "tags, generation, first and last index");
    let fetch = RepairMessage::Fetch { generation: Generation(6), first: Index(12), last: Index(15) };
    let decoded: Vec<_> = wire::decode_messages(&bytes[64..]).collect::<Result<_, _>>().unwrap();
    assert_eq!(decoded, [(PartitionId(3), ReplicaPair::default(), PeerBody::Repair(fetch))]);
    let header = FrameHeader::decode(&bytes).unwrap().unwrap();
    header.check_meta(&bytes[64..]).unwrap();
}

/// The frequent messages have a type, a flag, and six numbers at fixed offsets.
#[test]
fn frequent_messages_match_documented_encoding() {
    use {AssertingMessage as A, ImmediateMessage as I};
    let slot = |(kind, flag, numbers): (u8, u8, [u64; 6])| {
        [&[kind, flag, 0, 0, 0, 0, 0, 0][..], &9u64.to_le_bytes(), &little_endian(&numbers)].concat()
    };
    let immediate = |it| PeerBody::Raft(Message::Immediate(it));
    let asserting = |it| PeerBody::Raft(Message::Asserting(it));
    // Each field gets a different number, so that two swapped fields are noticed.
    let (generation, round, index) = (Generation(20), 21, Index(22));
    let (position, other) =
        (Position::new(Index(23), Generation(13)), Position::new(Index(24), Generation(14)));
    let append =
        Append { generation, prev: position, count: 25, high_water: index, round, frees_space: true };
    let disk = DiskState { oldest_write_age_ms: 26, health: DiskHealth::Stalled };
    let fetch = SnapshotMessage::Fetch { covered: position, offset: 25, min_index: index, committed: other };
    let messages = [
        (immediate(I::Append(append)), (3, 1, [20, 23, 13, 25, 22, 21])),
        (immediate(I::Heartbeat { generation, high_water: index, round }), (4, 0, [20, 22, 21, 0, 0, 0])),
        (asserting(A::AppendReply { generation, matched: index, round }), (7, 0, [20, 22, 21, 0, 0, 0])),
        (
            asserting(A::AppendRejected { generation, prev: index, hint: position, round, corrupt: true }),
            (8, 1, [20, 22, 23, 13, 21, 0]),
        ),
        (
            asserting(A::HeartbeatReply { generation, round, matched: index, wall: WallMs(25), disk }),
            (9, 0, [20, 21, 22, 25, 26, 2]),
        ),
        (PeerBody::Snapshot(fetch), (21, 0, [13, 23, 25, 22, 24, 14])),
        (immediate(I::ReadIndex { run_id: 25, number: 26 }), (24, 0, [0, 25, 26, 0, 0, 0])),
        (
            immediate(I::ReadIndexReply { generation, run_id: 25, number: 26, index }),
            (25, 0, [20, 25, 26, 22, 0, 0]),
        ),
    ];
    for (message, fields) in messages {
        assert_eq!(wire::encode_message(PartitionId(9), &message)[..], slot(fields), "{message:?}");
    }
    let replicas = ReplicaPair { from: position, to: other, directory: Incarnation(25) };
    let encoded = wire::encode_replica_pair(PartitionId(9), replicas).unwrap();
    assert_eq!(encoded[..], slot((16, 0, [13, 23, 24, 14, 25, 0])));
}

#[test]
fn shard_heartbeat_and_fragment_match_documented_encoding() {
    let heartbeat = ShardHeartbeat {
        wal_epoch: 20,
        number: 21,
        acked_number: 22,
        wall: WallMs(23),
        disk: DiskState { oldest_write_age_ms: 24, health: DiskHealth::Stalled },
        lease_promise: Duration::from_micros(25),
        ended: vec![(PartitionId(26), Generation(27))],
        watermarks: vec![LeaderWatermarks {
            partition: PartitionId(28),
            generation: Generation(29),
            high_water: Index(31),
            replicated: Index(30),
        }],
    };
    assert_eq!(wire::shard_heartbeat_fields([18, 19], &heartbeat), [18, 19, 20, 21, 22]);
    let mut meta = Vec::new();
    wire::encode_shard_heartbeat(&heartbeat, &mut meta);
    assert_eq!(meta, little_endian(&[23, 24, 2, 25, 1, 26, 27, 28, 29, 31, 30]));

    let fragment =
        wire::FragmentHeader { kind: FrameKind::Fetched, frame_number: 20, offset: 21, total_bytes: 22 };
    assert_eq!(fragment.fields([18, 19]), [18, 19, 20, 21, 6 << 32 | 22]);
}

fn little_endian(numbers: &[u64]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
}

/// Infrequent messages share the message type 1. Their body starts at byte 16 of the slot, and consists of enum tags
/// followed by the fields as varints.
#[test]
fn rare_messages_match_documented_encoding() {
    let decode = |body: &[u8]| {
        let mut slot = [&[1][..], &[0; 15], body].concat();
        slot.resize(64, 0);
        wire::decode_messages(&slot).next().unwrap().map(|(_, _, message)| message)
    };
    let immediate = |it| PeerBody::Raft(Message::Immediate(it));
    let repair = PeerBody::Repair;
    // Each field gets a different number from 20 on, so that it can be recognized in the expected bytes.
    let generation = Generation(20);
    let first = Index(21);
    let other_generation = Generation(22);
    let last = Position::new(first, other_generation);
    let requested_at = tidelog_types::Monotonic(20);
    let vote_reply = AssertingMessage::VoteReply { generation, granted: true, wall: WallMs(23) };
    let messages: [(PeerBody, &[u8]); 21] = [
        (immediate(ImmediateMessage::PreVote { generation, last }), &[0, 0, 0, 20, 21, 22]),
        (immediate(ImmediateMessage::PreVoteReply { generation, granted: true }), &[0, 0, 1, 20, 1]),
        (immediate(ImmediateMessage::SnapshotPoint { generation, round: 23 }), &[0, 0, 3, 20, 23]),
        (immediate(ImmediateMessage::EntriesLost { generation, confirmed: last }), &[0, 0, 4, 20, 21, 22]),
        (immediate(ImmediateMessage::Removed { entry: last }), &[0, 0, 6, 21, 22]),
        (immediate(ImmediateMessage::TransferLeadership { generation, transfer: 23 }), &[0, 0, 9, 20, 23]),
        (immediate(ImmediateMessage::TransferRejected { generation, transfer: 23 }), &[0, 0, 10, 20, 23]),
        (immediate(ImmediateMessage::Elected { generation }), &[0, 0, 11, 20]),
        (PeerBody::Raft(Message::Asserting(vote_reply)), &[0, 1, 1, 20, 1, 23]),
        (repair(RepairMessage::Fetched { generation, first, count: 23 }), &[1, 1, 20, 21, 23]),
        (repair(RepairMessage::FetchSnapshotPoint { removed: first }), &[1, 2, 21]),
        (repair(RepairMessage::SnapshotPoint), &[1, 3]),
        (
            repair(RepairMessage::Missing(MissingReport {
                entry: Position::new(first, generation),
                reason: MissingReason::Torn,
                committed: Index(19),
                durable_generation: other_generation,
            })),
            &[1, 4, 21, 20, 1, 19, 22],
        ),
        (
            PeerBody::Snapshot(SnapshotMessage::Chunk { covered: last, offset: 23, file_bytes: 24 }),
            &[2, 1, 21, 22, 23, 24],
        ),
        (PeerBody::Snapshot(SnapshotMessage::Unavailable), &[2, 2]),
        (PeerBody::Snapshot(SnapshotMessage::Producing), &[2, 3]),
        (PeerBody::Command, &[3]),
        (PeerBody::Deleted { is_response: true }, &[5, 1]),
        (PeerBody::Link { node: tidelog_types::NodeId(23), is_up: true }, &[6, 23, 1]),
        (PeerBody::Fitness(tidelog_consensus::Fitness::Behind), &[7, 5]),
        (PeerBody::Copy { requested_at, copy: Some(StateCopy::Usable(first)) }, &[4, 20, 1, 3, 21]),
    ];
    for (message, body) in messages {
        assert_eq!(decode(body), Ok(message));
    }
    // Invalid bodies: a heartbeat (which is not a rare message), a trailing byte, an overlong varint, and an unknown
    // message type.
    for body in [&[0, 0, 5][..], &[3, 1], &[1, 2, 0x81, 0], &[99]] {
        assert!(decode(body).is_err(), "{body:?}");
    }
}

/// Encodes a hello and decodes it as its receiver would.
fn round_trip(hello: &PeerHello) -> Result<PeerHello, WireError> {
    // The last header field and the envelope both carry the format version, 2.
    let header = FrameHeader::new(FrameKind::Hello, [0; 5]);
    PeerHello::decode(&header, &tidelog_types::envelope::encode(2, hello))
}

#[test]
fn hello_matches_documented_example_and_validates_fields() {
    let bytes = documented_bytes("A hello of node 2");
    let (header, meta) = parse_frame(&bytes);
    let peer_hello = PeerHello::decode(&header, meta).unwrap();
    let PeerHello { hello, allowlist, .. } = &peer_hello;
    // The example gives most fields consecutive numbers, in the order of their encoding.
    assert_eq!(
        (&*hello.cluster_name, hello.node.0, hello.incarnation.0, hello.process_nonce),
        ("demo", 2, 3, 4)
    );
    assert_eq!(
        (hello.shard, hello.shard_count, hello.ports[1], hello.key_hash, hello.payload_bytes_max),
        (1, 2, 6, 7, 8)
    );
    assert_eq!((hello.feature_level, hello.feature_level_used, hello.heartbeat_ms), (10, 9, 11));
    assert_eq!(
        [hello.excluded, hello.joined, peer_hello.admitted, peer_hello.is_introduction],
        [false, true, true, false]
    );
    assert_eq!(
        (
            peer_hello.attempt,
            peer_hello.to_shard,
            peer_hello.to_process,
            peer_hello.known_registration_version
        ),
        (19, 20, 21, 22)
    );
    assert_eq!((allowlist.version, allowlist.access_version), (25, 24));
    let mut reencoded = Vec::new();
    peer_hello.put(&mut reencoded);
    assert_eq!(reencoded, bytes);
    // Each mutation puts one field out of its bounds, or makes it disagree with the number of shards.
    let mutations: [fn(&mut PeerHello); 8] = [
        |it| it.hello.node = NodeId::NOBODY,
        |it| it.hello.shard = 2,
        |it| it.hello.ports.push(7),
        |it| it.hello.feature_level_used = 1 << 16,
        |it| it.hello.epoch_history = it.hello.epoch_history.repeat(65),
        |it| it.hello.bootstrapped.as_mut().unwrap().members.clear(),
        |it| it.hello.registration.as_mut().unwrap().topology.zone = "z".repeat(65),
        |it| it.known_nodes = vec![it.known_nodes[0].clone(); 161],
    ];
    for mutate in mutations {
        let mut invalid = peer_hello.clone();
        mutate(&mut invalid);
        assert!(matches!(round_trip(&invalid), Err(WireError::Field(_))), "{invalid:?}");
    }
}

prop_compose! {
    fn position()(index in any::<u64>(), generation in any::<u64>()) -> Position {
        Position::new(Index(index), Generation(generation))
    }
}

fn message() -> impl Strategy<Value = PeerBody> {
    (position(), any::<([u64; 5], bool, prop::sample::Index)>())
        .prop_map(|(last, (numbers, flag, choice))| choice.get(&all_messages(last, numbers, flag)).clone())
}

/// Returns one message of each kind. `a`, `b`, `c` and `flag` are arbitrary values for the fields that have no
/// parameter of their own.
fn all_messages(last: Position, [generation, round, a, b, c]: [u64; 5], flag: bool) -> Vec<PeerBody> {
    use {AssertingMessage as A, ImmediateMessage as I, RepairMessage as R, SnapshotMessage as S};
    let generation = Generation(generation);
    let index = Index(c);
    let wall = WallMs(b);
    let immediate = |it| PeerBody::Raft(Message::Immediate(it));
    let asserting = |it| PeerBody::Raft(Message::Asserting(it));
    let health = if flag { DiskHealth::Stalled } else { DiskHealth::Deprioritized };
    let disk = DiskState { oldest_write_age_ms: a, health };
    let committed = Position::new(Index(b), generation);
    let copies = [StateCopy::LogOnly, StateCopy::Stopped, StateCopy::Incomplete, StateCopy::Usable(index)];
    vec![
        immediate(I::PreVote { generation, last }),
        immediate(I::PreVoteReply { generation, granted: flag }),
        immediate(I::Append(Append {
            generation,
            prev: last,
            count: a,
            high_water: index,
            round,
            frees_space: flag,
        })),
        immediate(I::Heartbeat { generation, high_water: index, round }),
        immediate(I::Removed { entry: last }),
        immediate(I::TransferLeadership { generation, transfer: a }),
        immediate(I::TransferRejected { generation, transfer: a }),
        immediate(I::Elected { generation }),
        immediate(I::ReadIndex { run_id: a, number: b }),
        immediate(I::ReadIndexReply { generation, run_id: a, number: b, index }),
        immediate(I::SnapshotPoint { generation, round }),
        immediate(I::EntriesLost { generation, confirmed: last }),
        asserting(A::Vote { generation, last, by_transfer: flag }),
        asserting(A::VoteReply { generation, granted: flag, wall }),
        asserting(A::AppendReply { generation, matched: index, round }),
        asserting(A::AppendRejected { generation, prev: index, hint: last, round, corrupt: flag }),
        asserting(A::HeartbeatReply { generation, round, matched: index, wall, disk }),
        PeerBody::Repair(R::Fetch { generation, first: index, last: Index(b) }),
        PeerBody::Repair(R::Fetched { generation, first: index, count: b }),
        PeerBody::Repair(R::Missing(MissingReport {
            entry: Position::new(index, generation),
            reason: if flag { MissingReason::Unusable } else { MissingReason::Absent },
            committed: Index(b),
            durable_generation: last.generation,
        })),
        PeerBody::Repair(R::FetchSnapshotPoint { removed: index }),
        PeerBody::Repair(R::SnapshotPoint),
        PeerBody::Snapshot(S::Fetch { covered: last, offset: a, min_index: index, committed }),
        PeerBody::Snapshot(S::Chunk { covered: last, offset: a, file_bytes: b }),
        PeerBody::Snapshot(S::Unavailable),
        PeerBody::Command,
        PeerBody::Link { node: tidelog_types::NodeId(a), is_up: flag },
        PeerBody::Copy {
            requested_at: tidelog_types::Monotonic(a),
            copy: copies.get(b as usize % 5).copied(),
        },
    ]
}

/// Generates the sending and receiving replica of a message. A replica is identified by the log entry that added it to
/// its partition. The default pair stands for two initial replicas, which no entry added.
fn replica_pair() -> impl Strategy<Value = ReplicaPair> {
    prop_oneof![
        Just(ReplicaPair::default()),
        any::<[u64; 5]>().prop_map(|[from_index, from_generation, to_index, to_generation, incarnation]| {
            ReplicaPair {
                from: Position::new(Index(from_index), Generation(from_generation)),
                to: Position::new(Index(to_index), Generation(to_generation)),
                // Only a receiver that was added by an entry may have a directory.
                directory: Incarnation(if incarnation % 2 == 0 || (to_index, to_generation) == (0, 0) {
                    0
                } else {
                    incarnation
                }),
            }
        }),
    ]
}

/// Generates a valid hello. Its fields are derived from two arrays of random numbers, some of which are used more than
/// once, and are reduced to each field's valid range.
fn peer_hello() -> impl Strategy<Value = PeerHello> {
    let members = prop::option::of((1u64.., prop::collection::vec((1u64.., 1u64..), 1..9)));
    ("\\PC{0,40}", any::<[u64; 4]>(), any::<[u32; 8]>(), members).prop_map(
        |(name, u64s, u32s, bootstrapped)| {
            PeerHello {
                hello: Hello {
                    cluster_name: name,
                    node: NodeId(u64s[0].max(1)),
                    incarnation: Incarnation(u64s[1].max(1)),
                    process_nonce: u64s[2].max(1),
                    shard: u32s[0] % (u32s[1] % 64 + 1),
                    shard_count: u32s[1] % 64 + 1,
                    // A hello lists the ports only once all shards are listening.
                    ports: if u32s[1] % 64 == 0 || u32s[0] % 2 == 0 {
                        Vec::new()
                    } else {
                        (0..=u32s[1] % 64).map(|shard| (u32s[7] % 60_000 + shard) as u16).collect()
                    },
                    key_hash: u32s[3],
                    payload_bytes_max: u32s[4],
                    feature_level: u32s[5] & 0xffff,
                    feature_level_used: u32s[5] >> 16,
                    heartbeat_ms: u32s[6],
                    excluded: u32s[6] % 2 == 1,
                    joined: u32s[5] % 2 == 1,
                    epoch_history: Vec::new(),
                    registration: (u32s[4] % 2 == 1).then(|| tidelog::internal::address_book::Registration {
                        version: u64s[3],
                        address: format!("db{}:{}", u32s[2], u32s[3] % 60_000).parse().unwrap(),
                        topology: tidelog::internal::address_book::Topology {
                            zone: "z".repeat(u32s[3] as usize % 65),
                            host: "h".repeat(u32s[2] as usize % 65),
                            shards: u32s[1] % 65,
                        },
                        key: None,
                    }),
                    bootstrapped: bootstrapped.map(|(cluster, members)| BootstrapRecord {
                        cluster: ClusterId(cluster),
                        members: members
                            .into_iter()
                            .map(|(n, i)| Member { node: NodeId(n), incarnation: Incarnation(i) })
                            .collect(),
                    }),
                },
                attempt: u64s[3] ^ 5,
                to_shard: u32s[7],
                to_process: u64s[3] ^ 9,
                admitted: u32s[5] % 3 == 1,
                is_introduction: false,
                known_registration_version: u64s[3] ^ 3,
                known_nodes: (0..u32s[2] % 4)
                    .map(|n| (NodeId(n.into()), format!("[::{n}]:{n}").parse().unwrap()))
                    .collect(),
                allowlist: Default::default(),
            }
        },
    )
}

proptest! {
    #[test]
    fn messages_round_trip(messages in prop::collection::vec((any::<u64>().prop_map(PartitionId), replica_pair(), message()), 0..20)) {
        let slots = |(partition, replicas, body): &(PartitionId, ReplicaPair, PeerBody)| {
            let replicas = wire::encode_replica_pair(*partition, *replicas).into_iter().flatten();
            replicas.chain(wire::encode_message(*partition, body)).collect::<Vec<u8>>()
        };
        let meta: Vec<u8> = messages.iter().flat_map(slots).collect();
        let decoded: Vec<_> = wire::decode_messages(&meta).collect::<Result<_, _>>().unwrap();
        // Append frames and Fetched frames each accept only the messages whose payload they carry.
        for addressed_message @ (_, _, body) in &messages {
            let result = wire::decode_appends(&slots(addressed_message), Bytes::new()).collect::<Result<Vec<_>, _>>();
            let has_payload = matches!(body, PeerBody::Raft(Message::Immediate(ImmediateMessage::Append(_) | ImmediateMessage::SnapshotPoint { .. })));
            prop_assert_eq!(result.is_ok(), has_payload);
            let result = wire::decode_fetched(&slots(addressed_message));
            let has_payload = match body {
                PeerBody::Repair(repair) => matches!(repair, RepairMessage::Fetched { .. } | RepairMessage::SnapshotPoint),
                PeerBody::Snapshot(message) => matches!(message, SnapshotMessage::Chunk { .. }),
                PeerBody::Command => true,
                PeerBody::Raft(_) | PeerBody::Fitness(_) | PeerBody::Copy { .. } | PeerBody::Deleted { .. } | PeerBody::Link { .. } => false,
            };
            prop_assert_eq!(result.is_ok(), has_payload);
        }
        prop_assert_eq!(decoded, messages);
    }

    /// Several messages can share the payload of one Append frame. Each message except the last declares its share of
    /// the payload in bytes. The last declares 0 and takes the rest. No message may end up with an empty share.
    #[test]
    fn append_payload_shares_are_split_or_rejected(shares in prop::collection::vec(0u32..4, 0..4), payload_len in 1u8..8) {
        let snapshot_point = PeerBody::Raft(Message::Immediate(ImmediateMessage::SnapshotPoint { generation: Generation(1), round: 0 }));
        let meta = shares.iter().flat_map(|share| {
            let mut slot = wire::encode_message(PartitionId(1), &snapshot_point);
            wire::set_share(&mut slot, *share);
            slot
        });
        let meta: Vec<u8> = meta.collect();
        let payload: Bytes = (0..payload_len).collect();
        let records: Result<Vec<_>, _> = wire::decode_appends(&meta, payload.clone()).map(|append| append.map(|(_, records)| records)).collect();
        let is_valid = matches!(shares.split_last(), Some((0, others)) if !others.contains(&0) && others.iter().sum::<u32>() < payload_len.into());
        prop_assert_eq!(records.is_ok(), is_valid);
        if let Ok(records) = records {
            prop_assert_eq!(records.concat(), payload);
            prop_assert!(records.iter().zip(&shares).all(|(records, share)| [0, records.len()].contains(&(*share as usize))));
        }
    }

    #[test]
    fn non_canonical_messages_are_rejected(body in message(), byte_index in 0usize..64, bits in 1u8..) {
        let slot = wire::encode_message(PartitionId(1), &body);
        let mut mutated = slot;
        mutated[byte_index] ^= bits;
        // The mutated slot must either be rejected, or decode to a message that encodes to exactly these bytes.
        for (partition, _, decoded) in wire::decode_messages(&mutated).flatten() {
            prop_assert_eq!(wire::encode_message(partition, &decoded), mutated);
        }
    }

    #[test]
    fn hellos_round_trip(hello in peer_hello(), extra_bytes in prop::collection::vec(any::<u8>(), 0..9)) {
        let mut out = Vec::new();
        hello.put(&mut out);
        let (header, meta) = parse_frame(&out);
        prop_assert_eq!(PeerHello::decode(&header, meta), Ok(hello.clone()));
        let extended = tidelog_types::envelope::encode(2, &(&hello, extra_bytes));
        prop_assert_eq!(PeerHello::decode(&header, &extended), Ok(hello), "a hello with extra fields from a later version must decode");
        for len in 0..meta.len() {
            prop_assert!(PeerHello::decode(&header, &meta[..len]).is_err());
        }
    }

    /// A shard heartbeat lists the leaderships that have ended, and the leaders' watermarks.
    #[test]
    fn shard_heartbeats_round_trip(
        (wal_epoch, number, acked_number, wall) in any::<(u64, u64, u64, u64)>(),
        ended in prop::collection::vec(any::<(u64, u64)>(), 0..9),
        watermarks in prop::collection::vec(any::<(u64, u64, u64, u64)>(), 0..9),
        (has_trailing_bytes, bytes) in (any::<bool>(), prop::collection::vec(any::<u8>(), 1..32)),
        lease_micros in 0u64..1 << 40,
    ) {
        let ended = ended.into_iter().map(|(partition, generation)| (PartitionId(partition), Generation(generation))).collect();
        let watermarks = watermarks.into_iter().map(|(partition, generation, high_water, replicated)| {
            LeaderWatermarks { partition: PartitionId(partition), generation: Generation(generation), high_water: Index(high_water), replicated: Index(replicated) }
        }).collect();
        let disk = DiskState { oldest_write_age_ms: wall, health: DiskHealth::Deprioritized };
        let heartbeat = ShardHeartbeat { wal_epoch, number, acked_number, wall: WallMs(wall), disk, ended, watermarks, lease_promise: Duration::from_micros(lease_micros) };
        // `[1, 2]` are arbitrary values for the sender's WAL epoch and last durable batch, which every peer frame
        // carries. A WAL epoch lasts from one open of the WAL to the next.
        let header = FrameHeader::new(FrameKind::ShardHeartbeat, wire::shard_heartbeat_fields([1, 2], &heartbeat));
        let mut meta = Vec::new();
        wire::encode_shard_heartbeat(&heartbeat, &mut meta);
        if has_trailing_bytes {
            meta.extend(bytes); // part of a watermark entry
            prop_assert!(wire::decode_shard_heartbeat(&header, &meta).is_err());
        } else {
            prop_assert_eq!(wire::decode_shard_heartbeat(&header, &meta), Ok(heartbeat));
        }
    }

    /// A node sends its introduction to an unknown party.
    #[test]
    fn introduction_reveals_directory_only_while_awaiting_admission(original in peer_hello()) {
        let hello = original.hello.introduction();
        let awaits_admission = original.hello.joined && original.hello.bootstrapped.is_none();
        prop_assert_eq!((hello.joined, hello.incarnation.0 != 0, &hello.bootstrapped), (awaits_admission, awaits_admission, &None));
        let mut original = PeerHello { hello, is_introduction: true, ..original };
        prop_assert_eq!(round_trip(&original), Ok(original.clone()));
        original.hello.joined ^= true; // a directory without the joined flag, or the flag without a directory
        prop_assert!(round_trip(&original).is_err());
    }

    #[test]
    fn decoders_never_panic_on_arbitrary_bytes(
        coin_flip in any::<u8>(), fields in any::<[u64; 5]>(), small_fields in any::<[u8; 5]>(),
        bytes in prop::collection::vec(any::<u8>(), 0..400),
    ) {
        // Use small numbers half of the time, because they pass more of the validation.
        let fields = if coin_flip & 1 == 0 { fields } else { small_fields.map(u64::from) };
        let _ = wire::decode_messages(&bytes).count();
        wire::decode_appends(&bytes, bytes.to_vec().into()).for_each(drop);
        let _ = wire::decode_fetched(&bytes);
        for kind in (0..=255).filter_map(FrameKind::from_code) {
            let header = FrameHeader::new(kind, fields);
            let _ = PeerHello::decode(&header, &bytes);
            let _ = wire::decode_shard_heartbeat(&header, &bytes);
        }
    }
}
