//! The format of peers' frames: documented examples read by a decoder written from the document alone, round
//! trips, and decoders on arbitrary bytes. `tidelog-protocol` tests the frames of clients.

use crate::reader::{crc, documented, frame, u32_at, u64_at};
use bytes::Bytes;
use proptest::prelude::*;
use std::time::Duration;
use tidelog::internal::bootstrap::{BootstrapRecord, Hello, Member};
use tidelog::internal::transport::{
    LeaderMarks, PeerBody, ReplicaPair, ShardHeartbeat, SnapshotMessage, StateCopy,
};
use tidelog_consensus::{
    Append, AssertingMessage, DiskHealth, DiskState, FreeMessage, Message, RepairMessage,
};
use tidelog_net::internal::wire::{self, FrameHeader, FrameKind, PeerHello, WireError};
use tidelog_types::{ClusterId, Generation, Incarnation, Index, NodeId, PartitionId, Position, WallMs};

#[test]
fn the_documented_vote() {
    let bytes = documented("The vote request");
    assert_eq!(bytes.len(), 128);
    assert_eq!(u32_at(&bytes, 0), crc(&bytes[4..64]));
    assert_eq!((bytes[8], bytes[9]), (2, 4));
    assert_eq!((u32_at(&bytes, 12), u32_at(&bytes, 16), u32_at(&bytes, 20)), (64, crc(&bytes[64..]), 0));
    assert_eq!((u64_at(&bytes, 64), u64_at(&bytes, 72)), (1, 2), "type, partition");
    assert_eq!(bytes[80..87], [0, 1, 0, 9, 40, 8, 0], "tags, generation, last entry, no transfer");

    let header = FrameHeader::decode(&bytes).unwrap().unwrap();
    header.check_meta(&bytes[64..]).unwrap();
    let last = Position::new(Index(40), Generation(8));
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
fn the_documented_fetch() {
    let bytes = documented("A node asks for the entries 12 to 15");
    assert_eq!(bytes.len(), 128);
    assert_eq!((bytes[9], u64_at(&bytes, 64), u64_at(&bytes, 72)), (4, 1, 3), "kind, type, partition");
    assert_eq!(bytes[80..85], [1, 0, 6, 12, 15], "tags, generation, first and last index");
    let fetch = RepairMessage::Fetch { generation: Generation(6), first: Index(12), last: Index(15) };
    let decoded: Vec<_> = wire::decode_messages(&bytes[64..]).collect::<Result<_, _>>().unwrap();
    assert_eq!(decoded, [(PartitionId(3), ReplicaPair::default(), PeerBody::Repair(fetch))]);
    let header = FrameHeader::decode(&bytes).unwrap().unwrap();
    header.check_meta(&bytes[64..]).unwrap();
}

#[test]
fn rare_messages_have_the_documented_bytes() {
    let decode = |body: &[u8]| {
        let mut slot = [&[1][..], &[0; 15], body].concat();
        slot.resize(64, 0);
        wire::decode_messages(&slot).next().unwrap().map(|(_, _, message)| message)
    };
    let (free, repair) = (|it| PeerBody::Raft(Message::Free(it)), PeerBody::Repair);
    let (generation, first, promised) = (Generation(20), Index(21), Generation(22));
    let (last, asked) = (Position::new(first, promised), tidelog_types::Monotonic(20));
    let vote_reply = AssertingMessage::VoteReply { generation, granted: true, wall: WallMs(23) };
    let messages: [(PeerBody, &[u8]); 17] = [
        (free(FreeMessage::PreVote { generation, last }), &[0, 0, 0, 20, 21, 22]),
        (free(FreeMessage::PreVoteReply { generation, granted: true }), &[0, 0, 1, 20, 1]),
        (free(FreeMessage::Base { generation, round: 23 }), &[0, 0, 3, 20, 23]),
        (free(FreeMessage::Lost { generation, confirmed: last }), &[0, 0, 4, 20, 21, 22]),
        (free(FreeMessage::Removed { by: last }), &[0, 0, 6, 21, 22]),
        (free(FreeMessage::TransferLeadership { generation, transfer: 23 }), &[0, 0, 9, 20, 23]),
        (free(FreeMessage::TransferRefused { generation, transfer: 23 }), &[0, 0, 10, 20, 23]),
        (PeerBody::Raft(Message::Asserting(vote_reply)), &[0, 1, 1, 20, 1, 23]),
        (repair(RepairMessage::Fetched { generation, first, count: 23 }), &[1, 1, 20, 21, 23]),
        (repair(RepairMessage::FetchBase { removed: first }), &[1, 2, 21]),
        (repair(RepairMessage::Base), &[1, 3]),
        (
            repair(RepairMessage::Missing { generation, first, damaged: true, promised }),
            &[1, 4, 20, 21, 1, 22],
        ),
        (
            PeerBody::Snapshot(SnapshotMessage::Piece { covered: last, at: 23, file_bytes: 24 }),
            &[2, 1, 21, 22, 23, 24],
        ),
        (PeerBody::Snapshot(SnapshotMessage::Lacking), &[2, 2]),
        (PeerBody::Command, &[3]),
        (PeerBody::Deleted { is_answer: true }, &[5, 1]),
        (PeerBody::Copy { asked, copy: Some(StateCopy::Usable(first)) }, &[4, 20, 1, 3, 21]),
    ];
    for (message, body) in messages {
        assert_eq!(decode(body), Ok(message));
    }
    // A heartbeat, a tail, a number with a needless byte, an unknown message.
    for body in [&[0, 0, 5][..], &[3, 1], &[1, 2, 0x81, 0], &[99]] {
        assert!(decode(body).is_err(), "{body:?}");
    }
}

fn received(hello: &PeerHello) -> Result<PeerHello, WireError> {
    let header = FrameHeader::new(FrameKind::Hello, [0, 0, 0, 0, 2 << 32]);
    PeerHello::decode(&header, &tidelog_types::envelope::encode(2, hello))
}

#[test]
fn the_documented_hello_and_its_bounds() {
    let bytes = documented("A hello of node 2");
    let (header, meta) = frame(&bytes);
    let said = PeerHello::decode(&header, meta).unwrap();
    let PeerHello { hello: h, roster, .. } = &said;
    assert_eq!((&*h.cluster_name, h.node.0, h.incarnation.0, h.process), ("demo", 2, 3, 4));
    assert_eq!((h.shard, h.shard_count, h.ports[1], h.key_hash, h.payload_bytes_max), (1, 2, 6, 7, 8));
    assert_eq!((h.feature_level, h.feature_level_used, h.heartbeat_ms), (10, 9, 11));
    assert_eq!([h.excluded, h.joined, said.admitted, said.introduces], [false, true, true, false]);
    assert_eq!((said.attempt, said.to_shard, said.to_process, said.holds), (19, 20, 21, 22));
    assert_eq!((roster.version, roster.access_version), (25, 24));
    let mut again = Vec::new();
    said.put(&mut again);
    assert_eq!(again, bytes);
    let spoils: [fn(&mut PeerHello); 8] = [
        |it| it.hello.node = NodeId::NOBODY,
        |it| it.hello.shard = 2,
        |it| it.hello.ports.push(7),
        |it| it.hello.feature_level_used = 1 << 16,
        |it| it.hello.openings = it.hello.openings.repeat(65),
        |it| it.hello.bootstrapped.as_mut().unwrap().members.clear(),
        |it| it.hello.statement.as_mut().unwrap().site.zone = "z".repeat(65),
        |it| it.known = vec![it.known[0].clone(); 161],
    ];
    for spoil in spoils {
        let mut bad = said.clone();
        spoil(&mut bad);
        assert!(matches!(received(&bad), Err(WireError::Field(_))), "{bad:?}");
    }
}

prop_compose! {
    fn position()(index in any::<u64>(), generation in any::<u64>()) -> Position {
        Position::new(Index(index), Generation(generation))
    }
}

fn message() -> impl Strategy<Value = PeerBody> {
    (position(), any::<([u64; 5], bool, prop::sample::Index)>())
        .prop_map(|(last, (numbers, flag, which))| which.get(&each_message(last, numbers, flag)).clone())
}

/// One message of each kind.
fn each_message(last: Position, [generation, round, a, b, c]: [u64; 5], flag: bool) -> Vec<PeerBody> {
    use {AssertingMessage as A, FreeMessage as F, RepairMessage as R, SnapshotMessage as S};
    let (generation, index, wall) = (Generation(generation), Index(c), WallMs(b));
    let free = |it| PeerBody::Raft(Message::Free(it));
    let asserting = |it| PeerBody::Raft(Message::Asserting(it));
    let health = if flag { DiskHealth::Stalled } else { DiskHealth::Behind };
    let (disk, committed) = (DiskState { oldest_ms: a, health }, Position::new(Index(b), generation));
    let copies = [StateCopy::Plain, StateCopy::Stopped, StateCopy::Incomplete, StateCopy::Usable(index)];
    vec![
        free(F::PreVote { generation, last }),
        free(F::PreVoteReply { generation, granted: flag }),
        free(F::Append(Append { generation, prev: last, count: a, high_water: index, round, frees: flag })),
        free(F::Heartbeat { generation, high_water: index, round }),
        free(F::Removed { by: last }),
        free(F::TransferLeadership { generation, transfer: a }),
        free(F::TransferRefused { generation, transfer: a }),
        free(F::ReadIndex { run_id: a, number: b }),
        free(F::ReadIndexReply { generation, run_id: a, number: b, index }),
        free(F::Base { generation, round }),
        free(F::Lost { generation, confirmed: last }),
        asserting(A::Vote { generation, last, by_transfer: flag }),
        asserting(A::VoteReply { generation, granted: flag, wall }),
        asserting(A::AppendReply { generation, matched: index, round }),
        asserting(A::AppendRefused { generation, prev: index, hint: last, round, damaged: flag }),
        asserting(A::HeartbeatReply { generation, round, matched: index, wall, disk }),
        PeerBody::Repair(R::Fetch { generation, first: index, last: Index(b) }),
        PeerBody::Repair(R::Fetched { generation, first: index, count: b }),
        PeerBody::Repair(R::Missing { generation, first: index, damaged: flag, promised: last.generation }),
        PeerBody::Repair(R::FetchBase { removed: index }),
        PeerBody::Repair(R::Base),
        PeerBody::Snapshot(S::Fetch { covered: last, at: a, above: index, committed }),
        PeerBody::Snapshot(S::Piece { covered: last, at: a, file_bytes: b }),
        PeerBody::Snapshot(S::Lacking),
        PeerBody::Command,
        PeerBody::Copy { asked: tidelog_types::Monotonic(a), copy: copies.get(b as usize % 5).copied() },
    ]
}

/// Generates the replica names of a message, often those of initial replicas.
fn ends() -> impl Strategy<Value = ReplicaPair> {
    prop_oneof![
        Just(ReplicaPair::default()),
        any::<[u64; 5]>().prop_map(|[a, b, c, d, e]| ReplicaPair {
            from: Position::new(Index(a), Generation(b)),
            to: Position::new(Index(c), Generation(d)),
            directory: Incarnation(if e % 2 == 0 || (c, d) == (0, 0) { 0 } else { e }),
        }),
    ]
}

fn peer_hello() -> impl Strategy<Value = PeerHello> {
    let members = prop::option::of((1u64.., prop::collection::vec((1u64.., 1u64..), 1..9)));
    ("\\PC{0,40}", any::<[u64; 4]>(), any::<[u32; 8]>(), members).prop_map(|(name, w, h, bootstrapped)| {
        PeerHello {
            hello: Hello {
                cluster_name: name,
                node: NodeId(w[0].max(1)),
                incarnation: Incarnation(w[1].max(1)),
                process: w[2].max(1),
                shard: h[0] % (h[1] % 64 + 1),
                shard_count: h[1] % 64 + 1,
                // Ports are named once all shards listen.
                ports: if h[1] % 64 == 0 || h[0] % 2 == 0 {
                    Vec::new()
                } else {
                    (0..=h[1] % 64).map(|shard| (h[7] % 60_000 + shard) as u16).collect()
                },
                key_hash: h[3],
                payload_bytes_max: h[4],
                feature_level: h[5] & 0xffff,
                feature_level_used: h[5] >> 16,
                heartbeat_ms: h[6],
                excluded: h[6] % 2 == 1,
                joined: h[5] % 2 == 1,
                openings: Vec::new(),
                statement: (h[4] % 2 == 1).then(|| tidelog::internal::address_book::Statement {
                    number: w[3],
                    address: format!("db{}:{}", h[2], h[3] % 60_000).parse().unwrap(),
                    site: tidelog::internal::address_book::Site {
                        zone: "z".repeat(h[3] as usize % 65),
                        host: "h".repeat(h[2] as usize % 65),
                        shards: h[1] % 65,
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
            attempt: w[3] ^ 5,
            to_shard: h[7],
            to_process: w[3] ^ 9,
            admitted: h[5] % 3 == 1,
            introduces: false,
            holds: w[3] ^ 3,
            known: (0..h[2] % 4)
                .map(|n| (NodeId(n.into()), format!("[::{n}]:{n}").parse().unwrap()))
                .collect(),
            roster: Default::default(),
        }
    })
}

proptest! {
    #[test]
    fn messages_round_trip(messages in prop::collection::vec((any::<u64>().prop_map(PartitionId), ends(), message()), 0..20)) {
        let slots = |(p, ends, m): &(PartitionId, ReplicaPair, PeerBody)| {
            let ends = wire::encode_ends(*p, *ends).into_iter().flatten();
            ends.chain(wire::encode_message(*p, m)).collect::<Vec<u8>>()
        };
        let meta: Vec<u8> = messages.iter().flat_map(slots).collect();
        let decoded: Vec<_> = wire::decode_messages(&meta).collect::<Result<_, _>>().unwrap();
        for told @ (_, _, m) in &messages {
            let alone = wire::decode_appends(&slots(told), Bytes::new()).collect::<Result<Vec<_>, _>>();
            let bulk = matches!(m, PeerBody::Raft(Message::Free(FreeMessage::Append(_) | FreeMessage::Base { .. })));
            prop_assert_eq!(alone.is_ok(), bulk);
            let alone = wire::decode_fetched(&slots(told));
            let bulk = match m {
                PeerBody::Repair(repair) => matches!(repair, RepairMessage::Fetched { .. } | RepairMessage::Base),
                PeerBody::Snapshot(message) => matches!(message, SnapshotMessage::Piece { .. }),
                PeerBody::Command => true,
                PeerBody::Raft(_) | PeerBody::Copy { .. } | PeerBody::Deleted { .. } => false,
            };
            prop_assert_eq!(alone.is_ok(), bulk);
        }
        prop_assert_eq!(decoded, messages);
    }

    /// Each append but the last has a share, and each gets some of the payload.
    #[test]
    fn appends_divide_their_payload_or_are_refused(shares in prop::collection::vec(0u32..4, 0..4), bytes in 1u8..8) {
        let base = PeerBody::Raft(Message::Free(FreeMessage::Base { generation: Generation(1), round: 0 }));
        let meta = shares.iter().flat_map(|share| {
            let mut slot = wire::encode_message(PartitionId(1), &base);
            wire::set_share(&mut slot, *share);
            slot
        });
        let (meta, payload): (Vec<u8>, Bytes) = (meta.collect(), (0..bytes).collect());
        let records: Result<Vec<_>, _> = wire::decode_appends(&meta, payload.clone()).map(|append| Ok::<_, WireError>(append?.1)).collect();
        let is_valid = matches!(shares.split_last(), Some((0, others)) if !others.contains(&0) && others.iter().sum::<u32>() < bytes.into());
        prop_assert_eq!(records.is_ok(), is_valid);
        if let Ok(records) = records {
            prop_assert_eq!(records.concat(), payload);
            prop_assert!(records.iter().zip(&shares).all(|(records, share)| [0, records.len()].contains(&(*share as usize))));
        }
    }

    #[test]
    fn messages_with_anything_else_set_are_refused(m in message(), at in 0usize..64, bits in 1u8..) {
        let slot = wire::encode_message(PartitionId(1), &m);
        let mut other = slot;
        other[at] ^= bits;
        // Either it is another message, which encodes to these bytes, or it is refused.
        for decoded in wire::decode_messages(&other).flatten() {
            prop_assert_eq!(wire::encode_message(decoded.0, &decoded.2), other);
        }
    }

    #[test]
    fn hellos_round_trip(hello in peer_hello(), more in prop::collection::vec(any::<u8>(), 0..9)) {
        let mut out = Vec::new();
        hello.put(&mut out);
        let (header, meta) = frame(&out);
        prop_assert_eq!(PeerHello::decode(&header, meta), Ok(hello.clone()));
        let grown = tidelog_types::envelope::encode(2, &(&hello, more));
        prop_assert_eq!(PeerHello::decode(&header, &grown), Ok(hello), "of a later version");
        for len in 0..meta.len() {
            prop_assert!(PeerHello::decode(&header, &meta[..len]).is_err());
        }
    }

    #[test]
    fn beats_round_trip(
        (opening, number, answers, wall) in any::<(u64, u64, u64, u64)>(),
        ended in prop::collection::vec(any::<(u64, u64)>(), 0..9),
        marks in prop::collection::vec(any::<(u64, u64, u64, u64)>(), 0..9),
        (more, bytes) in (any::<bool>(), prop::collection::vec(any::<u8>(), 1..32)),
        micros in 0u64..1 << 40,
    ) {
        let ended = ended.into_iter().map(|(p, g)| (PartitionId(p), Generation(g))).collect();
        let marks = marks.into_iter().map(|(p, g, i, r)| {
            LeaderMarks { partition: PartitionId(p), generation: Generation(g), high_water: Index(i), replicated: Index(r) }
        }).collect();
        let disk = DiskState { oldest_ms: wall, health: DiskHealth::Behind };
        let heartbeat = ShardHeartbeat { opening, number, answers, wall: WallMs(wall), disk, ended, marks, lease_promise: Duration::from_micros(micros) };
        let header = FrameHeader::new(FrameKind::ShardHeartbeat, wire::shard_heartbeat_fields([1, 2], &heartbeat));
        let mut meta = Vec::new();
        wire::encode_shard_heartbeat(&heartbeat, &mut meta);
        if more {
            meta.extend(bytes); // part of a mark
            prop_assert!(wire::decode_shard_heartbeat(&header, &meta).is_err());
        } else {
            prop_assert_eq!(wire::decode_shard_heartbeat(&header, &meta), Ok(heartbeat));
        }
    }

    #[test]
    fn an_introduction_names_a_directory_only_if_the_node_waits(said in peer_hello()) {
        let hello = said.hello.introduction();
        let waits = said.hello.joined && said.hello.bootstrapped.is_none();
        prop_assert_eq!((hello.joined, hello.incarnation.0 != 0, &hello.bootstrapped), (waits, waits, &None));
        let mut said = PeerHello { hello, introduces: true, ..said };
        prop_assert_eq!(received(&said), Ok(said.clone()));
        said.hello.joined ^= true; // a directory without the joined flag, or the flag without a directory
        prop_assert!(received(&said).is_err());
    }

    #[test]
    fn decoders_take_any_bytes(
        code in any::<u8>(), fields in any::<[u64; 5]>(), small in any::<[u8; 5]>(),
        bytes in prop::collection::vec(any::<u8>(), 0..400),
    ) {
        // Half of the time small numbers, which get further.
        let fields = if code & 1 == 0 { fields } else { small.map(u64::from) };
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
