//! Tests of the client wire format: the documented examples are checked against a decoder written from the
//! specification alone, values round-trip, and decoders accept arbitrary bytes.
//!
//! The specification is `docs/internals/formats/wire.md`. Byte offsets and codes are written as literals on purpose, so
//! that the tests do not depend on the constants of the code under test. The functions that return a `Strategy` or use
//! `prop_compose!` generate arbitrary values of the protocol's types.

use crate::reader::{crc, documented_bytes, parse_frame, u32_at, u64_at};
use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::Index as Choice;
use std::time::Duration;
use tidelog_protocol::frame::{
    self as wire, FrameHeader, FrameKind, Rejection, RejectionCode, ServerHello, WireError,
};
use tidelog_protocol::{
    Admin, AdminReply, AdmissionId, Batch, Bounds, BusyReason, Conditions, ConsistencyLevel, Cursor,
    Description, Export, InvalidReason, Operation, Read, ReadToken, RecordResults, Records, Reply, Request,
    RequestError, Response, SessionScope, Start, TransferReason, UnavailableReason, Until, WaitPolicy, Write,
    WriterAcquired,
};
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::{
    Authority, BatchHead, CursorName, Fence, Generation, Index, NodeId, Offset, OffsetAndEpoch, Offsets,
    PartitionId, Position, RecoveryEpoch, ReplicatedMs, ResourceId, Sequence, SessionId, SessionKey,
    SessionRef, SessionTerms,
};

#[test]
fn append_request_matches_documented_example() {
    let bytes = documented_bytes("A plain append of the three bytes");
    assert_eq!(bytes.len(), 128);
    // The header's checksum, and the magic.
    assert_eq!(u32_at(&bytes, 0), crc(&bytes[4..64]));
    assert_eq!(&bytes[4..8], b"TIDW");
    // Version 3, kind 32 (`AppendRequest`), and no flags.
    assert_eq!((bytes[8], bytes[9], &bytes[10..12]), (3, 32, &[0u8, 0][..]));
    // The length and checksum of the absent metadata, and the length of the payload.
    assert_eq!((u32_at(&bytes, 12), u32_at(&bytes, 16), u32_at(&bytes, 20)), (0, 0, 3));
    let fields: Vec<u64> = (0..5).map(|i| u64_at(&bytes, 24 + 8 * i)).collect();
    // Request 7, partition 5, no session or sequence number, and one record with the payload's checksum.
    assert_eq!(fields, [7, 5, 0, 0, 1 << 32 | u64::from(crc(b"abc"))]);
    assert_eq!(crc(b"abc"), 0x364b_3fb7);
    assert_eq!(&bytes[64..67], b"abc");
    assert!(bytes[67..].iter().all(|b| *b == 0));

    // Now decode the same bytes with the production decoder.
    let header = FrameHeader::decode(&bytes).unwrap().unwrap();
    assert_eq!((header.kind, header.frame_bytes()), (FrameKind::AppendRequest, 128));
    let decoded = wire::decode_request(&header, &[], Bytes::from_static(b"abc")).unwrap();
    assert_eq!(decoded.request_id, 7);
    let Request::Write(Write::Append {
        partition: PartitionId(5),
        session: None,
        conditions: None,
        batch,
        payload_crc,
        ..
    }) = decoded.request
    else {
        panic!("{decoded:?}")
    };
    assert_eq!((batch, payload_crc), ("abc".into(), 0x364b_3fb7));
    assert_eq!(wire::frame_length(&bytes), Some(128));
    assert_eq!(header.encode(), bytes[..64]);
}

#[test]
fn frame_kinds_have_their_documented_codes() {
    let page = include_str!("../../../../docs/internals/formats/wire.md");
    for (code, kind) in (0..=255).filter_map(|code| Some((code, FrameKind::from_code(code)?))) {
        assert!(page.contains(&format!("\n| {code} | {kind:?} | ")), "{kind:?} has the code {code}");
    }
}

/// The recording of version 0.4 has none of these requests.
#[test]
fn export_and_routes_requests_match_documented_fields() {
    let partition = PartitionId(5);
    let export = |end, part| Request::Read(Read::Export { partition, end, part });
    let state = Export::State { snapshot_id: 8, chunk: 2 };
    let requests = [
        (export(None, Export::Tokens), (FrameKind::Export, [7, 5, u64::MAX, 0, 0])),
        (export(Some(Offset(6)), Export::Applied), (FrameKind::Export, [7, 5, 6, 1, 0])),
        (export(Some(Offset(6)), state), (FrameKind::Export, [7, 5, 6, 8, 3])),
        (Request::Read(Read::Routes { around: partition }), (FrameKind::Routes, [7, 5, 0, 0, 0])),
    ];
    for (request, head) in requests {
        assert_eq!(wire::request_head(7, &request), head);
    }
}

#[test]
fn header_decode_detects_every_bit_flip() {
    let intact = documented_bytes("A plain append of the three bytes");
    for bit in 0..64 * 8 {
        let mut corrupt = intact.clone();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        assert!(FrameHeader::decode(&corrupt).is_err(), "bit {bit}");
    }
    for len in 0..64 {
        assert_eq!(FrameHeader::decode(&intact[..len]), Ok(None));
    }
}

/// Builds a header as an attacker could: arbitrary contents with a valid checksum.
fn forged_header(kind: u8, meta_len: u32, payload_len: u32) -> [u8; 64] {
    let mut header = [0u8; 64];
    header[4..8].copy_from_slice(b"TIDW");
    (header[8], header[9]) = (3, kind); // version and kind
    header[12..16].copy_from_slice(&meta_len.to_le_bytes());
    header[20..24].copy_from_slice(&payload_len.to_le_bytes());
    let checksum = crc(&header[4..]);
    header[..4].copy_from_slice(&checksum.to_le_bytes());
    header
}

#[test]
fn header_decode_rejects_oversized_lengths() {
    for kind in (0..=255).filter(|code| FrameKind::from_code(*code).is_some()) {
        let (meta_max, payload_max) = FrameKind::from_code(kind).unwrap().limits();
        assert!(matches!(FrameHeader::decode(&forged_header(kind, meta_max, payload_max)), Ok(Some(_))));
        for (meta, payload) in
            [(meta_max + 1, 0), (0, payload_max + 1), (u32::MAX, 0), (0, u32::MAX), (u32::MAX, u32::MAX)]
        {
            let rejected = FrameHeader::decode(&forged_header(kind, meta, payload));
            assert!(matches!(rejected, Err(WireError::TooLong { .. })), "{kind} {meta} {payload}");
        }
    }
    assert_eq!(FrameHeader::decode(&forged_header(99, 0, 0)), Err(WireError::Kind(99)));
}

prop_compose! {
    fn position()(index in any::<u64>(), generation in any::<u64>()) -> Position {
        Position::new(Index(index), Generation(generation))
    }
}

prop_compose! {
    fn offset_and_epoch()(offset in any::<u64>(), recovery_epoch in any::<Option<u64>>()) -> OffsetAndEpoch {
        OffsetAndEpoch { offset: Offset(offset), recovery_epoch: recovery_epoch.map(RecoveryEpoch) }
    }
}

prop_compose! {
    fn bounds()(start in any::<u32>(), count in any::<u32>(), recovery_epoch in any::<u64>(), sealed in any::<bool>()) -> Bounds {
        let Offsets { start, end } = Offsets::new(Offset(start.into()), count);
        Bounds { start, end, recovery_epoch: RecoveryEpoch(recovery_epoch), sealed }
    }
}

fn cursor_name() -> impl Strategy<Value = CursorName> {
    "[a-z][a-z0-9._-]{0,39}".prop_map(|name| name.parse().unwrap())
}

#[test]
fn authority_of_operations_matches_documented_encoding() {
    let encode = |operation| wire::request_payload(&Request::operate(PartitionId(0), operation));
    let fence = Fence { resource: ResourceId::numbered(5), token: 6 };
    let authorities = [Authority::None, fence.into(), Authority::Force];
    let name = "a".parse().unwrap();
    // The first byte is the operation (1: seal). The authority follows as 0 (none), 1 with resource and token, or 2
    // (force).
    assert_eq!(
        authorities.map(|authority| encode(Operation::Seal { by: authority })),
        [&[1, 0][..], &[1, 1, 5, 6], &[1, 2]]
    );
    // Operation 4 deletes a cursor, here with the one-byte name "a" (97).
    let deletions = authorities.map(|authority| encode(Operation::DeleteCursor { name, by: authority }));
    assert_eq!(deletions, [&[4, 1, 97, 0][..], &[4, 1, 97, 1, 5, 6], &[4, 1, 97, 2]]);
}

fn operation() -> impl Strategy<Value = Operation> {
    let authority = || {
        prop_oneof![
            Just(Authority::Force),
            any::<Option<u64>>().prop_map(|token| token.map(Fence::writer).into())
        ]
    };
    prop_oneof![
        (offset_and_epoch(), authority())
            .prop_map(|(before, authority)| Operation::Trim { before, by: authority }),
        authority().prop_map(|authority| Operation::Seal { by: authority }),
        any::<(u128, Option<u64>)>().prop_map(|(key, token)| Operation::AcquireWriter {
            key: SessionKey(key),
            token,
            window: key as u16
        }),
        any::<(u128, u64)>()
            .prop_map(|(key, id)| Operation::CloseSession { key: SessionKey(key), session: SessionId(id) }),
        (cursor_name(), offset_and_epoch(), any::<Option<Duration>>(), authority()).prop_map(
            |(name, at, expiry, authority)| {
                Operation::SetCursor { name: name.pack(), at, expiry: expiry.into(), by: authority }
            }
        ),
        (cursor_name(), authority())
            .prop_map(|(name, authority)| Operation::DeleteCursor { name, by: authority }),
        Just(Operation::Describe),
        any::<u64>().prop_map(|recovery_epoch| Operation::BeginRecoveryEpoch(RecoveryEpoch(recovery_epoch))),
        any::<u64>().prop_map(|seen| Operation::ClearAlarm { seen: RecoveryEpoch(seen) }),
    ]
}

fn start() -> impl Strategy<Value = Start> {
    let time = any::<u64>().prop_map(|ms| Start::Time(ReplicatedMs(ms)));
    prop_oneof![Just(Start::First), offset_and_epoch().prop_map(Start::At), time, Just(Start::End)]
}

prop_compose! {
    fn error()(
        (first_number, second_number, retry_delay, is_connection_scope) in any::<(u64, u64, u32, bool)>(), (error_choice, reason_choice) in any::<(Choice, Choice)>(),
        hint in prop::option::of(1u64..), address in prop::option::of("[a-z0-9.:]{1,40}"),
        name in cursor_name(), detail in "\\PC{0,40}",
    ) -> RequestError {
        use {InvalidReason as I, RequestError as E, TransferReason as T, UnavailableReason as U};
        let unavailable =
            [U::Other, U::NotBootstrapped, U::Recovering, U::Stopped, U::Unreadable, U::NoSnapshot, U::TimedOut];
        let invalid = [I::Other, I::NoStateMachine, I::UnknownNode, I::NotPermitted];
        let transfer = [T::Other, T::NotVoter, T::ChangeInProgress, T::Unhealthy, T::Behind, T::TimedOut, T::OtherLeaderElected];
        let busy = [BusyReason::Load, BusyReason::DiskFull];
        let scope = if is_connection_scope { SessionScope::Connection } else { SessionScope::Partition };
        let errors = [
            E::NotLeader { hint: hint.map(NodeId), address },
            E::Busy { retry_after: Duration::from_micros(retry_delay.into()), reason: *reason_choice.get(&busy) },
            E::TokenTooOld { newest: first_number },
            E::FencesFull { limit: first_number },
            E::Mismatch { end: Offset(first_number) },
            E::BeyondEnd { requested: Offset(first_number), end: Offset(second_number) },
            E::Diverged { from: Offset(first_number) },
            E::Sealed { end: Offset(first_number) },
            E::LogDeleted,
            E::QuotaExceeded { bytes: first_number, limit: second_number },
            E::FenceRequired,
            E::Denied { reason: name.to_string() },
            E::HeldByCursor { name, offset: Offset(first_number) },
            E::CursorsFull { limit: first_number },
            E::Truncated { first: Offset(first_number) },
            E::Unknown,
            E::SessionExpired,
            E::SequenceGap { expected: Sequence(first_number) },
            E::SequenceTooOld,
            E::SequenceReused { offset: Offset(first_number) },
            E::SessionsFull { scope, limit: first_number, retry_after: Duration::from_millis(retry_delay.into()) },
            E::TooLarge { bytes: first_number, limit: second_number },
            E::Checksum,
            E::NoSuchPartition(PartitionId(first_number)),
            E::Ahead { requested: Index(first_number), high_water: Index(second_number) },
            E::unavailable(*reason_choice.get(&unavailable), &detail),
            E::invalid(*reason_choice.get(&invalid), &detail),
            E::NotTransferred { reason: *reason_choice.get(&transfer), message: detail },
        ];
        error_choice.get(&errors).clone()
    }
}

fn small_response() -> impl Strategy<Value = Response> {
    use tidelog_protocol::NoResultReason::*;
    prop_oneof![
        (position(), any::<u64>(), 1..=1u32 << 16, prop::collection::vec(any::<Option<Vec<u8>>>(), 0..4))
            .prop_map(|(position, seed, count, results)| {
                let reason = [NoStateMachine, TooLarge, NotApplied, NoMemory, Evicted][seed as usize % 5];
                let (count, results) = match results.len() {
                    0 => (count, RecordResults::missing(reason)),
                    count => {
                        (count as u32, results.iter().map(|result| result.as_deref().ok_or(reason)).collect())
                    }
                };
                // Halve the seed so that the range of offsets cannot overflow.
                Ok(Reply::Appended { offsets: Offsets::new(Offset(seed / 2), count), position, results })
            }),
        bounds().prop_map(|bounds| Ok(Reply::Bounds(bounds))),
        any::<[u64; 4]>().prop_map(|[session, token, end, recovery_epoch]| {
            Ok(Reply::WriterAcquired(WriterAcquired {
                session: SessionId(session),
                token,
                end: Offset(end),
                recovery_epoch: RecoveryEpoch(recovery_epoch),
            }))
        }),
        (bounds(), cursor_name()).prop_map(|(bounds, name)| {
            let cursor =
                Cursor { name, offset: bounds.end, bytes: u64::MAX, expires_in: Some(Duration::MAX) };
            let cursors = vec![cursor; 2];
            Ok(Reply::Described(Box::new(Description { bounds, cursors, ..Description::default() })))
        }),
        (any::<u64>(), position())
            .prop_map(|(id, position)| Ok(Reply::SessionOpened { session: SessionId(id), position })),
        error().prop_map(Err),
    ]
}

fn consistency_level() -> impl Strategy<Value = ConsistencyLevel> {
    prop_oneof![
        Just(ConsistencyLevel::Linearizable),
        Just(ConsistencyLevel::Lease),
        Just(ConsistencyLevel::Local),
        any::<u32>().prop_map(|ms| ConsistencyLevel::Stale(Duration::from_millis(ms.into()))),
        any::<(u32, u64)>().prop_flat_map(|(cluster, partition)| {
            position().prop_map(move |position| {
                ConsistencyLevel::Session(ReadToken::new(cluster, PartitionId(partition), position))
            })
        }),
    ]
}

fn wait_policy() -> impl Strategy<Value = WaitPolicy> {
    let until = prop_oneof![
        Just(Until::Fresh),
        Just(Until::FirstRecord),
        Just(Until::Applied),
        Just(Until::NonEmptyResult)
    ];
    prop_oneof![
        Just(WaitPolicy::NONE),
        (any::<u32>(), until)
            .prop_map(|(ms, until)| WaitPolicy { time: Duration::from_millis(ms.into()), until })
    ]
}

prop_compose! {
    fn write()(
        (partition, key, format, payload_crc, choice) in any::<(u64, u128, u8, u32, Choice)>(),
        session in prop::option::of((1u64.., 1u64..)), fence in prop::option::of((1u128.., 1u64..)),
        expected in prop::option::of(offset_and_epoch()), operation in operation(),
        count in 0..1u32 << 24, bytes in prop::collection::vec(any::<u8>(), 0..200),
    ) -> Request {
        let partition = PartitionId(partition);
        let principal = tidelog_types::PrincipalId::NONE;
        let session = session.map(|(id, sequence)| SessionRef { session: SessionId(id), sequence: Sequence(sequence) });
        let fence = fence.and_then(|(id, token)| Some(Fence { resource: ResourceId::new(id)?, token }));
        let conditions = Some(Conditions { expected, fence }).filter(|conditions| *conditions != Conditions::default());
        let batch = Batch::from_parts(BatchHead { format, count }, bytes.clone().into());
        // Derive arbitrary session terms from the key: any window (the low 16 bits), and one of the two key kinds
        // that a frame may carry.
        let terms = SessionTerms::from_word((1 << 16) + key as u64 % (2 << 16)).unwrap();
        let writes = [
            Write::Append { partition, session, conditions, batch, payload_crc, principal },
            Write::OpenSession { partition, key: SessionKey(key), terms },
            Write::Operate { partition, operation, principal: Default::default() },
            Write::Import { partition, entries: bytes.clone().into() },
            Write::Command { command: bytes.into() },
        ];
        Request::Write(choice.get(&writes).clone())
    }
}

prop_compose! {
    fn read()(
        (partition, end, bytes_max, snapshot_chunk, choice) in any::<(u64, u64, u32, Option<(u64, u32)>, Choice)>(),
        from in start(), to in prop::option::of(0..u64::MAX), consistency in consistency_level(), wait_policy in wait_policy(),
        query in prop::collection::vec(any::<u8>(), 0..60), partitions_max in 1u32..=256,
    ) -> Request {
        let partition = PartitionId(partition);
        let part = snapshot_chunk.map_or(Export::Tokens, |(snapshot_id, chunk)| Export::State { snapshot_id, chunk: chunk.into() });
        let reads = [
            Read::Records { partition, from, to: to.map(Offset), bytes_max, is_strict: false, consistency, wait_policy },
            Read::Query { partition, consistency, wait_policy, query: query.into() },
            Read::Status { first: partition, partitions_max },
            Read::Export { partition, end: (end % 2 == 0).then_some(Offset(end)), part },
            Read::Routes { around: partition },
        ];
        Request::Read(choice.get(&reads).clone())
    }
}

prop_compose! {
    fn admin_request()(
        (partition, generation, flag, choice) in any::<(u64, u64, bool, Choice)>(),
        node in (1u64..).prop_map(NodeId), address in any::<(std::net::IpAddr, u16)>(), end in position(),
        [voters, learners] in prop::array::uniform2(prop::collection::vec(any::<u64>().prop_map(NodeId), 0..9)),
    ) -> Request {
        let partition = PartitionId(partition);
        let generation = Generation(generation);
        let requests = [
            Admin::Snapshot { partition },
            Admin::Recover { partition, end, prepared: generation, retained: voters.clone() },
            Admin::Reconfigure { partition, expected_configuration: end.index, force: flag, voters, learners },
            Admin::Admit {
                node,
                address: std::net::SocketAddr::from(address).into(),
                replace: flag,
                admission: AdmissionId(u128::from(end.generation.0) << 64 | u128::from(end.index.0)),
            },
            Admin::Drain { drained: flag },
            Admin::AcceptTime,
            Admin::Forget { partition },
            Admin::RaiseFeatureLevel,
            Admin::PrepareRecovery { partition, generation, chosen: node },
            Admin::Transfer { partition, to: flag.then_some(node) },
        ];
        Request::Admin(choice.get(&requests).clone())
    }
}

proptest! {
    #[test]
    fn server_hellos_round_trip(
        words in any::<[u64; 3]>(), halves in any::<[u32; 3]>(), name in "\\PC{0,30}",
        nodes in prop::collection::vec((any::<u64>(), "[a-z0-9.:]{0,40}"), 0..9),
    ) {
        let hello = ServerHello {
            node: NodeId(words[0]),
            cluster: (words[1] != 0).then_some(words[1] as u32),
            partitions: words[2],
            shard: halves[0],
            shard_count: halves[1],
            in_flight_max: halves[2],
            cluster_name: name,
            nodes: nodes.into_iter().map(|(node, address)| (NodeId(node), address)).collect(),
        };
        let mut out = Vec::new();
        hello.put(&mut out);
        let (header, meta) = parse_frame(&out);
        prop_assert_eq!(ServerHello::decode(&header, meta), Ok(hello));
        for len in 0..meta.len() {
            prop_assert!(ServerHello::decode(&header, &meta[..len]).is_err());
        }
    }

    #[test]
    fn requests_round_trip(request_id in any::<u64>(), request in prop_oneof![1 => write(), 1 => read(), 2 => admin_request()]) {
        let encoded = Bytes::from(wire::encode_request(request_id, &request));
        let header = FrameHeader::decode(&encoded).unwrap().unwrap();
        let (meta, payload) = encoded[wire::HEADER_BYTES..].split_at(header.meta_padded());
        header.check_meta(meta).unwrap();
        let payload = encoded.slice_ref(&payload[..header.payload_len as usize]);
        let decoded = wire::decode_request(&header, &meta[..header.meta_len as usize], payload).unwrap();
        prop_assert_eq!(decoded.request_id, request_id);
        prop_assert_eq!(format!("{:?}", decoded.request), format!("{request:?}"));
    }

    #[test]
    fn responses_round_trip(responses in prop::collection::vec((any::<u64>(), small_response()), 0..20)) {
        let mut meta = Vec::new();
        for (request_id, response) in &responses {
            wire::encode_response(&mut meta, *request_id, response);
        }
        let decoded: Vec<_> =
            wire::decode_responses(&meta).map(|item| item.map(|it| (it.request_id, it.response))).collect::<Result<_, _>>().unwrap();
        prop_assert_eq!(&decoded, &responses);
        // Truncated metadata must neither panic nor yield additional responses.
        for len in 0..meta.len() {
            let decoded_count = wire::decode_responses(&meta[..len]).take_while(Result::is_ok).count();
            prop_assert!(decoded_count <= responses.len());
        }
    }

    #[test]
    fn records_frame_head_round_trips(bounds in bounds(), range in bounds(), staleness in any::<Option<u32>>()) {
        let staleness = staleness.map(|us| Duration::from_micros(us.into()));
        let records = tidelog_types::filled!(Records { offsets: Offsets { start: range.start, end: range.end }, bounds, staleness });
        let (fields, meta) = wire::records_head(7, &records);
        let decoded = wire::decode_records(&FrameHeader::new(FrameKind::Records, fields), meta.as_flattened(), Bytes::new());
        prop_assert_eq!(decoded.unwrap().response, Ok(Reply::Records(Box::new(records))));
    }

    #[test]
    fn decoders_never_panic_on_arbitrary_bytes(
        coin in any::<u8>(), fields in any::<[u64; 5]>(), small_fields in any::<[u8; 5]>(),
        bytes in prop::collection::vec(any::<u8>(), 0..400),
    ) {
        // Use small numbers half of the time, because they pass more of the decoders' checks.
        let fields = if coin & 1 == 0 { fields } else { small_fields.map(u64::from) };
        let _ = FrameHeader::decode(&bytes);
        let _ = wire::frame_length(&bytes);
        let _ = wire::decode_responses(&bytes).count();
        for kind in (0..=255).filter_map(FrameKind::from_code) {
            let header = FrameHeader::new(kind, fields);
            let _ = ServerHello::decode(&header, &bytes);
            let _ = Rejection::decode(&header, &bytes);
            let _ = wire::decode_client_hello(&header, &bytes);
            let _ = wire::decode_status(&header, &bytes);
            let _ = wire::decode_request(&header, &bytes, Bytes::from(bytes.clone()));
            let _ = wire::decode_records(&header, &bytes, Bytes::from(bytes.clone()));
        }
    }
}

#[test]
fn rejections_decode_with_known_and_unknown_codes() {
    for (code, shard, reason) in
        [(RejectionCode::WrongShard, 3, "this is shard 3"), (RejectionCode::TooManyConnections, 0, "")]
    {
        let header = FrameHeader::new(FrameKind::Rejected, [code as u64, shard, 0, 0, 0]);
        let rejection = Rejection { code: Some(code), shard, reason: reason.into() };
        assert_eq!(Rejection::decode(&header, reason.as_bytes()), Ok(rejection));
    }
    let unknown_code = FrameHeader::new(FrameKind::Rejected, [77, 0, 0, 0, 0]);
    assert_eq!(Rejection::decode(&unknown_code, b"x").unwrap().code, None);
}

#[test]
fn append_response_matches_documented_example() {
    let bytes = documented_bytes("The answer to the append above, from a partition with a state machine");
    assert_eq!(bytes.len(), 128);
    let (header, meta) = parse_frame(&bytes);
    assert_eq!((header.kind, header.meta_len), (FrameKind::Responses, 48));
    // Request 7; code 4 (appended, with results) for one record; and 13 bytes after the head: the offset, and the
    // result with its length.
    assert_eq!((u64_at(meta, 0), &meta[8..12], u32_at(meta, 12)), (7, &[4, 1, 0, 0][..], 13));
    // The index, the generation and the offset.
    assert_eq!((u64_at(meta, 16), u64_at(meta, 24), u64_at(meta, 32)), (41, 2, 38));
    assert_eq!(&meta[40..], b"\x03\0old\0\0\0");
    let position = Position::new(Index(41), Generation(2));
    let reply = Reply::Appended {
        offsets: Offsets::new(Offset(38), 1),
        position,
        results: RecordResults::from_iter([Ok(&b"old"[..])]),
    };
    let decoded: Vec<_> = wire::decode_responses(meta).map(Result::unwrap).collect();
    assert_eq!((decoded.len(), decoded[0].request_id, &decoded[0].response), (1, 7, &Ok(reply)));
}

#[test]
fn absent_empty_and_maximum_results_round_trip() {
    let position = Position::new(Index(1), Generation(1));
    let appended = |result: Option<Bytes>| {
        Ok(Reply::Appended {
            offsets: Offsets::new(Offset(38), 1),
            position,
            results: result
                .map_or(RecordResults::missing(tidelog_protocol::NoResultReason::NoStateMachine), |result| {
                    RecordResults::from_iter([Ok(&result[..])])
                }),
        })
    };
    let encode = |result: Option<Bytes>| {
        let mut out = Vec::new();
        wire::encode_response(&mut out, 7, &appended(result));
        out
    };
    let longest = Bytes::from(vec![9; RESULT_BYTES_MAX]);
    // Without result bytes, a response is its 32-byte head and the 8-byte offset.
    for (result, expected_len) in
        [(None, 40), (Some(Bytes::new()), 48), (Some(longest), 48 + RESULT_BYTES_MAX)]
    {
        let frame_meta = encode(result.clone());
        assert_eq!(frame_meta.len(), expected_len);
        let decoded = wire::decode_responses(&frame_meta).next().unwrap().unwrap();
        assert_eq!(decoded.response, appended(result));
    }
    // No node sends a longer result, so forge one: raise both length fields by one, into the padding. The decoder must
    // reject it.
    let mut forged = encode(Some(Bytes::from(vec![9; RESULT_BYTES_MAX])));
    forged[12] += 1;
    forged[40] += 1;
    assert!(wire::decode_responses(&forged).next().unwrap().is_err());
}

/// A request without a count, or with a count above the limit, gets as many partitions as one response holds.
#[test]
fn status_request_clamps_partition_count() {
    for (count, expected_max) in [(0, 256), (1, 1), (256, 256), (257, 256), (u64::MAX, 256)] {
        // The fields are the request ID, the first partition and the count.
        let header = FrameHeader::new(FrameKind::Status, [7, 1000, count, 0, 0]);
        let decoded = wire::decode_request(&header, &[], Bytes::new()).unwrap();
        let Request::Read(Read::Status { first, partitions_max }) = decoded.request else {
            panic!("{decoded:?}")
        };
        assert_eq!((decoded.request_id, first, partitions_max), (7, PartitionId(1000), expected_max));
    }
    // The fourth field is unused, so it must be 0.
    let header = FrameHeader::new(FrameKind::Status, [7, 0, 0, 1, 0]);
    assert!(wire::decode_request(&header, &[], Bytes::new()).is_err());
}

/// Older nodes send no reason code, and newer nodes may send codes that this version does not know.
#[test]
fn unknown_reason_code_decodes_as_other() {
    let error = RequestError::unavailable(UnavailableReason::Stopped, "the node is stopping");
    let mut encoded = Vec::new();
    wire::encode_response(&mut encoded, 7, &Err(error));
    // The reason code is at byte 16, and 3 stands for `Stopped`.
    assert_eq!(u64_at(&encoded, 16), 3);
    for code in [0, 99] {
        encoded[16] = code;
        let Err(decoded) = wire::decode_responses(&encoded).next().unwrap().unwrap().response else {
            panic!("expected an error")
        };
        assert_eq!(decoded, RequestError::unavailable(UnavailableReason::Other, "the node is stopping"));
    }
}

#[test]
fn description_decoding_ignores_added_settings() {
    let described =
        Ok(Reply::Described(Box::new(Description { settings_version: 9, ..Description::default() })));
    let mut encoded = Vec::new();
    wire::encode_response(&mut encoded, 7, &described);
    // Byte 12 is the length of the body, which starts at byte 32. Bytes 38 to 51 are its end: the default log settings
    // (three absent limits, the 2 MiB record limit as a varint, and three zero bytes), version 9, no writer token, no
    // cursors and no archived records.
    assert_eq!(
        (encoded[12], &encoded[38..52]),
        (20, &[0, 0, 0, 0x80, 0x80, 0x80, 1, 0, 0, 0, 9, 0, 0, 0][..])
    );
    // Simulate a newer node that adds a setting where the padding was.
    (encoded[12], encoded[52]) = (21, 5);
    assert_eq!(wire::decode_responses(&encoded).next().unwrap().unwrap().response, described);
    // A body that is one byte shorter than the format is invalid.
    (encoded[12], encoded[52]) = (19, 0);
    assert!(
        wire::decode_responses(&encoded).next().unwrap().is_err(),
        "a body without its last field must be rejected"
    );
}

/// Wraps `body` in an envelope (a checksum, version 1 and the length), and decodes it as an *Admin* frame (kind 57).
fn decode_admin_request(body: &[u8]) -> Result<Request, WireError> {
    let checksummed = [&[1, 0, 0, 0, body.len() as u8, 0, 0, 0], body].concat();
    let payload = [&crc(&checksummed).to_le_bytes()[..], &checksummed].concat();
    let header = FrameHeader::new(FrameKind::from_code(57).unwrap(), [7, 0, 0, 0, 0]);
    wire::decode_request(&header, &[], payload.into()).map(|decoded| decoded.request)
}

#[test]
fn admin_requests_match_documented_encoding() {
    let partition = PartitionId(20);
    let node = NodeId(21);
    let generation = Generation(22);
    let end = Position::new(Index(23), Generation(24));
    let voters = vec![node];
    let learners = Vec::new();
    // Each body is the number of the request's variant, followed by its fields.
    let requests: [(Admin, &[u8]); 10] = [
        (Admin::Snapshot { partition }, &[0, 20]),
        (
            Admin::Reconfigure {
                partition,
                expected_configuration: end.index,
                voters,
                learners,
                force: true,
            },
            &[1, 20, 23, 1, 21, 0, 1],
        ),
        (
            Admin::Admit { node, address: "a:1".parse().unwrap(), replace: true, admission: AdmissionId(25) },
            b"\x02\x15\x03a:1\x01\x19",
        ),
        (Admin::Transfer { partition, to: Some(node) }, &[3, 20, 1, 21]),
        (Admin::AcceptTime, &[4]),
        (Admin::Drain { drained: true }, &[5, 1]),
        (Admin::Forget { partition }, &[6, 20]),
        (Admin::PrepareRecovery { partition, generation, chosen: node }, &[7, 20, 22, 21]),
        (
            Admin::Recover { partition, end, prepared: generation, retained: vec![node] },
            &[8, 20, 23, 24, 22, 1, 21],
        ),
        (Admin::RaiseFeatureLevel, &[9]),
    ];
    for (request, body) in requests {
        assert_eq!(
            format!("{:?}", decode_admin_request(body).unwrap()),
            format!("{:?}", Request::Admin(request))
        );
        assert!(
            decode_admin_request(&[body, &[1]].concat()).is_err(),
            "trailing bytes after an admin request are rejected"
        );
    }
    // Invalid requests: an unknown variant, a boolean of 2, node ID 0, and an address without a port.
    for body in [&[99][..], &[5, 2], b"\x02\x00\x03a:1\x01\x19", b"\x02\x15\x01a\x01\x19"] {
        assert!(decode_admin_request(body).is_err(), "{body:?}");
    }
}

#[test]
fn admin_replies_match_documented_encoding() {
    let position = Position::new(Index(20), Generation(21));
    // Each body is the number of the reply's variant, followed by its fields. The -2 is zigzag-encoded as 3.
    let replies: [(AdminReply, &[u8]); 8] = [
        (AdminReply::Snapshot { covered: position, bytes: 22 }, &[0, 20, 21, 22]),
        (AdminReply::Reconfigured { position }, &[1, 20, 21]),
        (AdminReply::Transferred { leader: NodeId(20), generation: Generation(21) }, &[2, 20, 21]),
        (AdminReply::Drained { partitions_led: 20 }, &[3, 20]),
        (AdminReply::TimeAccepted { step_ms: -2 }, &[4, 3]),
        (AdminReply::Forgotten, &[5]),
        (AdminReply::Prepared, &[6]),
        (AdminReply::FeatureLevelRaised { level: 20 }, &[7, 20]),
    ];
    for (reply, extra) in replies {
        let response = Ok(Reply::Admin(reply));
        let mut encoded = Vec::new();
        wire::encode_response(&mut encoded, 7, &response);
        // Byte 8 is the response code (67: admin reply), byte 12 the length of the body, and the body starts at byte
        // 32.
        assert_eq!((encoded[8], &encoded[32..][..u32_at(&encoded, 12) as usize]), (67, extra));
        assert_eq!(wire::decode_responses(&encoded).next().unwrap().unwrap().response, response);
    }
}
