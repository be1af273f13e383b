//! The format of clients' frames: the documented example read by a decoder written from the document alone,
//! round trips, and decoders on arbitrary bytes.

use crate::reader::{crc, documented, frame, u32_at, u64_at};
use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::Index as Choice;
use std::time::Duration;
use tidelog_protocol::frame::{
    self as wire, FrameHeader, FrameKind, Refusal, RefusalCode, ServerHello, WireError,
};
use tidelog_protocol::{
    Admin, AdminReply, Batch, Bounds, BusyReason, Conditions, Cursor, Description, Export, InvalidReason,
    Level, Operation, Read, ReadToken, Records, Reply, Request, RequestError, Response, SessionScope, Start,
    TakenOver, TransferReason, UnavailableReason, Until, WaitPolicy, Write,
};
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::{
    At, Authority, BatchHead, CursorName, Era, Fence, Generation, Index, NodeId, Offset, Offsets,
    PartitionId, Position, ReplicatedMs, ResourceId, Sequence, SessionId, SessionKey, SessionRef,
    SessionTerms,
};

#[test]
fn the_documented_append_request() {
    let bytes = documented("A plain append of the three bytes");
    assert_eq!(bytes.len(), 128);
    assert_eq!(u32_at(&bytes, 0), crc(&bytes[4..64]));
    assert_eq!(&bytes[4..8], b"TIDW");
    assert_eq!((bytes[8], bytes[9], &bytes[10..12]), (2, 32, &[0u8, 0][..]));
    assert_eq!((u32_at(&bytes, 12), u32_at(&bytes, 16), u32_at(&bytes, 20)), (0, 0, 3));
    let fields: Vec<u64> = (0..5).map(|i| u64_at(&bytes, 24 + 8 * i)).collect();
    assert_eq!(fields, [7, 5, 0, 0, 1 << 32 | u64::from(crc(b"abc"))]);
    assert_eq!(crc(b"abc"), 0x364b_3fb7);
    assert_eq!(&bytes[64..67], b"abc");
    assert!(bytes[67..].iter().all(|b| *b == 0));

    // The same by the product's decoder.
    let header = FrameHeader::decode(&bytes).unwrap().unwrap();
    assert_eq!((header.kind, header.frame_bytes()), (FrameKind::AppendRequest, 128));
    let call = wire::decode_request(&header, &[], Bytes::from_static(b"abc")).unwrap();
    assert_eq!(call.number, 7);
    let Request::Write(Write::Append {
        partition: PartitionId(5),
        session: None,
        conditions: None,
        batch,
        payload_crc,
        ..
    }) = call.request
    else {
        panic!("{call:?}")
    };
    assert_eq!((batch, payload_crc), ("abc".into(), 0x364b_3fb7));
    assert_eq!(wire::frame_length(&bytes), Some(128));
    assert_eq!(header.encode(), bytes[..64]);
}

#[test]
fn every_flipped_bit_of_a_header_is_noticed() {
    let good = documented("A plain append of the three bytes");
    for bit in 0..64 * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(FrameHeader::decode(&bad).is_err(), "bit {bit}");
    }
    for len in 0..64 {
        assert_eq!(FrameHeader::decode(&good[..len]), Ok(None));
    }
}

/// A header as an attacker would make it: anything, with a right checksum.
fn forged(kind: u8, meta_len: u32, payload_len: u32) -> [u8; 64] {
    let mut header = [0u8; 64];
    header[4..8].copy_from_slice(b"TIDW");
    (header[8], header[9]) = (2, kind);
    header[12..16].copy_from_slice(&meta_len.to_le_bytes());
    header[20..24].copy_from_slice(&payload_len.to_le_bytes());
    let sum = crc(&header[4..]);
    header[..4].copy_from_slice(&sum.to_le_bytes());
    header
}

#[test]
fn lengths_over_the_limit_are_refused_by_the_header_alone() {
    for kind in (0..=255).filter(|k| FrameKind::from_code(*k).is_some()) {
        let (meta_max, payload_max) = FrameKind::from_code(kind).unwrap().limits();
        assert!(matches!(FrameHeader::decode(&forged(kind, meta_max, payload_max)), Ok(Some(_))));
        for (meta, payload) in
            [(meta_max + 1, 0), (0, payload_max + 1), (u32::MAX, 0), (0, u32::MAX), (u32::MAX, u32::MAX)]
        {
            let refused = FrameHeader::decode(&forged(kind, meta, payload));
            assert!(matches!(refused, Err(WireError::TooLong { .. })), "{kind} {meta} {payload}");
        }
    }
    assert_eq!(FrameHeader::decode(&forged(99, 0, 0)), Err(WireError::Kind(99)));
}

prop_compose! {
    fn position()(index in any::<u64>(), generation in any::<u64>()) -> Position {
        Position::new(Index(index), Generation(generation))
    }
}

prop_compose! {
    fn at()(offset in any::<u64>(), era in any::<Option<u64>>()) -> At {
        At { offset: Offset(offset), era: era.map(Era) }
    }
}

prop_compose! {
    fn bounds()(start in any::<u32>(), more in any::<u32>(), era in any::<u64>(), sealed in any::<bool>()) -> Bounds {
        let Offsets { start, end } = Offsets::new(Offset(start.into()), more);
        Bounds { start, end, era: Era(era), sealed }
    }
}

fn cursor_name() -> impl Strategy<Value = CursorName> {
    "[a-z][a-z0-9._-]{0,39}".prop_map(|name| name.parse().unwrap())
}

#[test]
fn operations_without_force_have_the_bytes_of_the_first_release() {
    let bytes = |operation| wire::request_payload(&Request::operate(PartitionId(0), operation));
    let fence = Fence { resource: ResourceId::own(5), token: 6 };
    let (all, name) = ([Authority::None, fence.into(), Authority::Force], "a".parse().unwrap());
    assert_eq!(all.map(|by| bytes(Operation::Seal { by })), [&[1, 0][..], &[1, 1, 5, 6], &[1, 2]]);
    let deletions = all.map(|by| bytes(Operation::DeleteCursor { name, by }));
    assert_eq!(deletions, [&[4, 1, 97][..], &[4, 1, 97, 1, 5, 6], &[4, 1, 97, 2]]);
}

fn operation() -> impl Strategy<Value = Operation> {
    let by = || {
        prop_oneof![
            Just(Authority::Force),
            any::<Option<u64>>().prop_map(|token| token.map(Fence::writer).into())
        ]
    };
    prop_oneof![
        (at(), by()).prop_map(|(before, by)| Operation::Trim { before, by }),
        by().prop_map(|by| Operation::Seal { by }),
        any::<(u128, Option<u64>)>().prop_map(|(key, token)| Operation::TakeOver {
            key: SessionKey(key),
            token,
            window: key as u16
        }),
        any::<(u128, u64)>()
            .prop_map(|(key, id)| Operation::CloseSession { key: SessionKey(key), session: SessionId(id) }),
        (cursor_name(), at(), any::<Option<Duration>>(), by()).prop_map(|(name, at, expiry, by)| {
            Operation::SetCursor { name: name.pack(), at, expiry: expiry.into(), by }
        }),
        (cursor_name(), by()).prop_map(|(name, by)| Operation::DeleteCursor { name, by }),
        Just(Operation::Describe),
        any::<u64>().prop_map(|era| Operation::BeginEra(Era(era))),
    ]
}

fn start() -> impl Strategy<Value = Start> {
    let time = any::<u64>().prop_map(|ms| Start::Time(ReplicatedMs(ms)));
    prop_oneof![Just(Start::First), at().prop_map(Start::At), time, Just(Start::End)]
}

prop_compose! {
    fn error()(
        (a, b, time, flag) in any::<(u64, u64, u32, bool)>(), (which, reason) in any::<(Choice, Choice)>(),
        hint in prop::option::of(1u64..), address in prop::option::of("[a-z0-9.:]{1,40}"),
        name in cursor_name(), why in "\\PC{0,40}",
    ) -> RequestError {
        use {InvalidReason as I, RequestError as E, TransferReason as T, UnavailableReason as U};
        let unavailable =
            [U::Other, U::NotBootstrapped, U::Opening, U::Stopped, U::Unreadable, U::NoSnapshot, U::Late];
        let invalid = [I::Other, I::NoStateMachine, I::UnknownNode, I::NotPermitted];
        let transfer = [T::Other, T::NoVoter, T::Changing, T::Unsteady, T::Behind, T::Late, T::Overtaken];
        let busy = [BusyReason::Load, BusyReason::DiskFull];
        let scope = if flag { SessionScope::Connection } else { SessionScope::Partition };
        let errors = [
            E::NotLeader { hint: hint.map(NodeId), address },
            E::Busy { retry_after: Duration::from_micros(time.into()), reason: *reason.get(&busy) },
            E::TokenTooOld { newest: a },
            E::FencesFull { limit: a },
            E::Mismatch { end: Offset(a) },
            E::BeyondEnd { asked: Offset(a), end: Offset(b) },
            E::Diverged { from: Offset(a) },
            E::Sealed { end: Offset(a) },
            E::LogDeleted,
            E::QuotaExceeded { bytes: a, limit: b },
            E::FenceRequired,
            E::Denied { why: name.to_string() },
            E::HeldByCursor { name, offset: Offset(a) },
            E::CursorsFull { limit: a },
            E::Truncated { first: Offset(a) },
            E::Unknown,
            E::SessionExpired,
            E::SequenceGap { expected: Sequence(a) },
            E::SequenceTooOld,
            E::SequenceReused { offset: Offset(a) },
            E::SessionsFull { scope, limit: a, retry_after: Duration::from_millis(time.into()) },
            E::TooLarge { bytes: a, limit: b },
            E::Checksum,
            E::NoSuchPartition(PartitionId(a)),
            E::Ahead { asked: Index(a), high_water: Index(b) },
            E::unavailable(*reason.get(&unavailable), &why),
            E::invalid(*reason.get(&invalid), &why),
            E::NotTransferred { reason: *reason.get(&transfer), why },
        ];
        which.get(&errors).clone()
    }
}

fn small_response() -> impl Strategy<Value = Response> {
    use tidelog_protocol::NoResult::*;
    prop_oneof![
        (position(), any::<u64>(), 1..=1u32 << 16, any::<Option<Vec<u8>>>()).prop_map(
            |(position, first, count, result)| {
                let offsets = Offsets::new(Offset(first / 2), count);
                Ok(Reply::Appended {
                    offsets,
                    position,
                    result: result
                        .map(Bytes::from)
                        .ok_or([NoStateMachine, TooLarge, NotApplied, NoRoom, Forgotten][first as usize % 5]),
                })
            }
        ),
        bounds().prop_map(|bounds| Ok(Reply::Bounds(bounds))),
        any::<[u64; 4]>().prop_map(|[session, token, end, era]| {
            Ok(Reply::TakenOver(TakenOver {
                session: SessionId(session),
                token,
                end: Offset(end),
                era: Era(era),
            }))
        }),
        (bounds(), cursor_name()).prop_map(|(bounds, name)| {
            let cursor =
                Cursor { name, offset: bounds.end, bytes: u64::MAX, expires_in: Some(Duration::MAX) };
            let cursors = vec![cursor; 2];
            Ok(Reply::Described(Box::new(Description { bounds, cursors, ..Description::default() })))
        }),
        (any::<u64>(), position())
            .prop_map(|(s, position)| Ok(Reply::SessionOpened { session: SessionId(s), position })),
        error().prop_map(Err),
    ]
}

fn level() -> impl Strategy<Value = Level> {
    prop_oneof![
        Just(Level::Linearizable),
        Just(Level::Lease),
        Just(Level::Local),
        any::<u32>().prop_map(|ms| Level::Stale(Duration::from_millis(ms.into()))),
        any::<(u32, u64)>().prop_flat_map(|(cluster, partition)| {
            position().prop_map(move |at| Level::Session(ReadToken::new(cluster, PartitionId(partition), at)))
        }),
    ]
}

fn wait_policy() -> impl Strategy<Value = WaitPolicy> {
    let until = prop_oneof![
        Just(Until::Fresh),
        Just(Until::FirstRecord),
        Just(Until::Applied),
        Just(Until::Answered)
    ];
    prop_oneof![
        Just(WaitPolicy::NONE),
        (any::<u32>(), until)
            .prop_map(|(ms, until)| WaitPolicy { time: Duration::from_millis(ms.into()), until })
    ]
}

prop_compose! {
    fn write()(
        (partition, key, format, payload_crc, which) in any::<(u64, u128, u8, u32, Choice)>(),
        session in prop::option::of((1u64.., 1u64..)), fence in prop::option::of((1u128.., 1u64..)),
        expected in prop::option::of(at()), operation in operation(),
        count in 0..1u32 << 24, bytes in prop::collection::vec(any::<u8>(), 0..200),
    ) -> Request {
        let (partition, by) = (PartitionId(partition), tidelog_types::PrincipalId::NONE);
        let session = session.map(|(s, q)| SessionRef { session: SessionId(s), sequence: Sequence(q) });
        let fence = fence.and_then(|(id, token)| Some(Fence { resource: ResourceId::new(id)?, token }));
        let conditions = Some(Conditions { expected, fence }).filter(|it| *it != Conditions::default());
        let batch = Batch::from_parts(BatchHead { format, count }, bytes.clone().into());
        let terms = SessionTerms::from_number(key as u64 % (3 << 16)).unwrap();
        let writes = [
            Write::Append { partition, session, conditions, batch, payload_crc, by },
            Write::OpenSession { partition, key: SessionKey(key), terms },
            Write::Operate { partition, operation, by: Default::default() },
            Write::Import { partition, entries: bytes.clone().into() },
            Write::Command { command: bytes.into() },
        ];
        Request::Write(which.get(&writes).clone())
    }
}

prop_compose! {
    fn read()(
        (partition, end, bytes_max, state, which) in any::<(u64, u64, u32, Option<(u64, u32)>, Choice)>(),
        from in start(), to in prop::option::of(0..u64::MAX), level in level(), wait_policy in wait_policy(),
        query in prop::collection::vec(any::<u8>(), 0..60), partitions_max in 1u32..=256,
    ) -> Request {
        let partition = PartitionId(partition);
        let part = state.map_or(Export::Tokens, |(name, piece)| Export::State { name, piece: piece.into() });
        let reads = [
            Read::Records { partition, from, to: to.map(Offset), bytes_max, level, wait_policy },
            Read::Query { partition, level, wait_policy, query: query.into() },
            Read::Status { first: partition, partitions_max },
            Read::Export { partition, end: (end % 2 == 0).then_some(Offset(end)), part },
            Read::Routes { around: partition },
        ];
        Request::Read(which.get(&reads).clone())
    }
}

prop_compose! {
    fn order()(
        (partition, generation, flag, which) in any::<(u64, u64, bool, Choice)>(),
        node in (1u64..).prop_map(NodeId), address in any::<(std::net::IpAddr, u16)>(), end in position(),
        [voters, learners] in prop::array::uniform2(prop::collection::vec(any::<u64>().prop_map(NodeId), 0..9)),
    ) -> Request {
        let (partition, generation) = (PartitionId(partition), Generation(generation));
        let orders = [
            Admin::Snapshot { partition },
            Admin::Recover { partition, end, prepared: generation, kept: voters.clone() },
            Admin::Reconfigure { partition, expect: end.index, force: flag, voters, learners },
            Admin::Admit { node, address: std::net::SocketAddr::from(address).into(), replace: flag },
            Admin::Drain { drained: flag },
            Admin::AcceptTime,
            Admin::Forget { partition },
            Admin::Raise,
            Admin::PrepareRecovery { partition, generation, chosen: node },
            Admin::Transfer { partition, to: flag.then_some(node) },
        ];
        Request::Admin(which.get(&orders).clone())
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
            nodes: nodes.into_iter().map(|(n, a)| (NodeId(n), a)).collect(),
        };
        let mut out = Vec::new();
        hello.put(&mut out);
        let (header, meta) = frame(&out);
        prop_assert_eq!(ServerHello::decode(&header, meta), Ok(hello));
        for len in 0..meta.len() {
            prop_assert!(ServerHello::decode(&header, &meta[..len]).is_err());
        }
    }

    #[test]
    fn requests_round_trip(number in any::<u64>(), request in prop_oneof![1 => write(), 1 => read(), 2 => order()]) {
        let encoded = Bytes::from(wire::encode_request(number, &request));
        let header = FrameHeader::decode(&encoded).unwrap().unwrap();
        let (meta, payload) = encoded[wire::HEADER_BYTES..].split_at(header.meta_padded());
        header.check_meta(meta).unwrap();
        let payload = encoded.slice_ref(&payload[..header.payload_len as usize]);
        let call = wire::decode_request(&header, &meta[..header.meta_len as usize], payload).unwrap();
        prop_assert_eq!(call.number, number);
        prop_assert_eq!(format!("{:?}", call.request), format!("{request:?}"));
    }

    #[test]
    fn answers_round_trip(list in prop::collection::vec((any::<u64>(), small_response()), 0..20)) {
        let mut meta = Vec::new();
        for (number, response) in &list {
            wire::encode_answer(&mut meta, *number, response);
        }
        let decoded: Vec<_> =
            wire::answers(&meta).map(|a| a.map(|a| (a.number, a.response))).collect::<Result<_, _>>().unwrap();
        prop_assert_eq!(&decoded, &list);
        for len in 0..meta.len() {
            let cut = wire::answers(&meta[..len]).take_while(Result::is_ok).count();
            prop_assert!(cut <= list.len());
        }
    }

    #[test]
    fn the_head_of_records_round_trips(bounds in bounds(), of in bounds(), staleness in any::<Option<u32>>()) {
        let staleness = staleness.map(|us| Duration::from_micros(us.into()));
        let records = tidelog_types::filled!(Records { offsets: Offsets { start: of.start, end: of.end }, bounds, staleness });
        let (fields, meta) = wire::records_head(7, &records);
        let answer = wire::decode_records(&FrameHeader::new(FrameKind::Records, fields), meta.as_flattened(), Bytes::new());
        prop_assert_eq!(answer.unwrap().response, Ok(Reply::Records(Box::new(records))));
    }

    #[test]
    fn decoders_take_any_bytes(
        code in any::<u8>(), fields in any::<[u64; 5]>(), small in any::<[u8; 5]>(),
        bytes in prop::collection::vec(any::<u8>(), 0..400),
    ) {
        // Half of the time small numbers, which get further.
        let fields = if code & 1 == 0 { fields } else { small.map(u64::from) };
        let _ = FrameHeader::decode(&bytes);
        let _ = wire::frame_length(&bytes);
        let _ = wire::answers(&bytes).count();
        for kind in (0..=255).filter_map(FrameKind::from_code) {
            let header = FrameHeader::new(kind, fields);
            let _ = ServerHello::decode(&header, &bytes);
            let _ = Refusal::decode(&header, &bytes);
            let _ = wire::decode_client_hello(&header, &bytes);
            let _ = wire::decode_status(&header, &bytes);
            let _ = wire::decode_request(&header, &bytes, Bytes::from(bytes.clone()));
            let _ = wire::decode_records(&header, &bytes, Bytes::from(bytes.clone()));
        }
    }
}

#[test]
fn refusals_are_read_back_and_unknown_codes_too() {
    for (code, shard, reason) in
        [(RefusalCode::WrongShard, 3, "this is shard 3"), (RefusalCode::TooMany, 0, "")]
    {
        let header = FrameHeader::new(FrameKind::Refused, [code as u64, shard, 0, 0, 0]);
        let refusal = Refusal { code: Some(code), shard, reason: reason.into() };
        assert_eq!(Refusal::decode(&header, reason.as_bytes()), Ok(refusal));
    }
    let later = FrameHeader::new(FrameKind::Refused, [77, 0, 0, 0, 0]);
    assert_eq!(Refusal::decode(&later, b"x").unwrap().code, None);
}

#[test]
fn the_documented_answer_with_a_result() {
    let bytes = documented("The answer to the append above, from a partition with a state machine");
    assert_eq!(bytes.len(), 128);
    let (header, meta) = frame(&bytes);
    assert_eq!((header.kind, header.meta_len), (FrameKind::Answers, 48));
    assert_eq!((u64_at(meta, 0), &meta[8..12], u32_at(meta, 12)), (7, &[4, 1, 0, 0][..], 11));
    assert_eq!((u64_at(meta, 16), u64_at(meta, 24), u64_at(meta, 32)), (41, 2, 38));
    assert_eq!(&meta[40..], b"old\0\0\0\0\0");
    let position = Position::new(Index(41), Generation(2));
    let reply = Reply::Appended {
        offsets: Offsets::new(Offset(38), 1),
        position,
        result: Ok(Bytes::from_static(b"old")),
    };
    let decoded: Vec<_> = wire::answers(meta).map(Result::unwrap).collect();
    assert_eq!((decoded.len(), decoded[0].number, &decoded[0].response), (1, 7, &Ok(reply)));
}

#[test]
fn results_up_to_the_limit_are_carried_and_an_empty_one_is_not_none() {
    let position = Position::new(Index(1), Generation(1));
    let appended = |result: Option<Bytes>| {
        Ok(Reply::Appended {
            offsets: Offsets::new(Offset(38), 1),
            position,
            result: result.ok_or(tidelog_protocol::NoResult::NoStateMachine),
        })
    };
    let encoded = |result: Option<Bytes>| {
        let mut out = Vec::new();
        wire::encode_answer(&mut out, 7, &appended(result));
        out
    };
    let longest = Bytes::from(vec![9; RESULT_BYTES_MAX]);
    for (result, bytes) in [(None, 40), (Some(Bytes::new()), 40), (Some(longest), wire::ANSWER_BYTES_MAX)] {
        let answer = encoded(result.clone());
        assert_eq!(answer.len(), bytes);
        let decoded = wire::answers(&answer).next().unwrap().unwrap();
        assert_eq!(decoded.response, appended(result));
    }
    // No node sends a longer result.
    let mut forged = encoded(Some(Bytes::from(vec![9; RESULT_BYTES_MAX])));
    forged[12..16].copy_from_slice(&(RESULT_BYTES_MAX as u32 + 16).to_le_bytes());
    forged.extend_from_slice(&[9; 8]);
    assert!(wire::answers(&forged).next().unwrap().is_err());
}

/// A request without a count gets as much as one answer holds; so does one that asks for more.
#[test]
fn a_status_without_a_count_or_with_a_large_one_is_bounded() {
    for (count, most) in [(0, 256), (1, 1), (256, 256), (257, 256), (u64::MAX, 256)] {
        let header = FrameHeader::new(FrameKind::Status, [7, 1000, count, 0, 0]);
        let call = wire::decode_request(&header, &[], Bytes::new()).unwrap();
        let Request::Read(Read::Status { first, partitions_max }) = call.request else { panic!("{call:?}") };
        assert_eq!((call.number, first, partitions_max), (7, PartitionId(1000), most));
    }
    let header = FrameHeader::new(FrameKind::Status, [7, 0, 0, 1, 0]);
    assert!(wire::decode_request(&header, &[], Bytes::new()).is_err());
}

/// Older nodes do not name a reason, and later ones may name others.
#[test]
fn a_reason_of_another_version_is_read_as_another() {
    let refused = RequestError::unavailable(UnavailableReason::Stopped, "the node is stopping");
    let mut answer = Vec::new();
    wire::encode_answer(&mut answer, 7, &Err(refused));
    assert_eq!(u64_at(&answer, 16), 3);
    for code in [0, 99] {
        answer[16] = code;
        let Err(read) = wire::answers(&answer).next().unwrap().unwrap().response else { panic!("an error") };
        assert_eq!(read, RequestError::unavailable(UnavailableReason::Other, "the node is stopping"));
    }
}

#[test]
fn the_settings_in_a_description_can_grow() {
    let described =
        Ok(Reply::Described(Box::new(Description { settings_version: 9, ..Description::default() })));
    let mut answer = Vec::new();
    wire::encode_answer(&mut answer, 7, &described);
    assert_eq!((answer[12], &answer[38..50]), (18, &[0, 0, 0, 0x80, 0x80, 0x80, 1, 0, 0, 9, 0, 0][..]));
    // A later node adds a setting, in the place of the padding.
    (answer[12], answer[50]) = (19, 5);
    assert_eq!(wire::answers(&answer).next().unwrap().unwrap().response, described);
    (answer[12], answer[50]) = (17, 0);
    assert!(wire::answers(&answer).next().unwrap().is_err(), "a released field is missing");
}

fn decode_order(body: &[u8]) -> Result<Request, WireError> {
    let covered = [&[1, 0, 0, 0, body.len() as u8, 0, 0, 0], body].concat();
    let payload = [&crc(&covered).to_le_bytes()[..], &covered].concat();
    let header = FrameHeader::new(FrameKind::from_code(57).unwrap(), [7, 0, 0, 0, 0]);
    wire::decode_request(&header, &[], payload.into()).map(|call| call.request)
}

#[test]
fn orders_have_the_documented_bytes() {
    let (partition, node, generation) = (PartitionId(20), NodeId(21), Generation(22));
    let end = Position::new(Index(23), Generation(24));
    let (voters, learners) = (vec![node], Vec::new());
    let orders: [(Admin, &[u8]); 10] = [
        (Admin::Snapshot { partition }, &[0, 20]),
        (
            Admin::Reconfigure { partition, expect: end.index, voters, learners, force: true },
            &[1, 20, 23, 1, 21, 0, 1],
        ),
        (Admin::Admit { node, address: "a:1".parse().unwrap(), replace: true }, b"\x02\x15\x03a:1\x01"),
        (Admin::Transfer { partition, to: Some(node) }, &[3, 20, 1, 21]),
        (Admin::AcceptTime, &[4]),
        (Admin::Drain { drained: true }, &[5, 1]),
        (Admin::Forget { partition }, &[6, 20]),
        (Admin::PrepareRecovery { partition, generation, chosen: node }, &[7, 20, 22, 21]),
        (
            Admin::Recover { partition, end, prepared: generation, kept: vec![node] },
            &[8, 20, 23, 24, 22, 1, 21],
        ),
        (Admin::Raise, &[9]),
    ];
    for (order, body) in orders {
        assert_eq!(format!("{:?}", decode_order(body).unwrap()), format!("{:?}", Request::Admin(order)));
        assert!(decode_order(&[body, &[1]].concat()).is_err(), "an order has no tail");
    }
    // An unknown order, a flag of 2, the node 0, an address without a port.
    for body in [&[99][..], &[5, 2], b"\x02\x00\x03a:1\x01", b"\x02\x15\x01a\x01"] {
        assert!(decode_order(body).is_err(), "{body:?}");
    }
}

#[test]
fn the_answers_to_orders_have_the_documented_bytes() {
    let position = Position::new(Index(20), Generation(21));
    let replies: [(AdminReply, &[u8]); 8] = [
        (AdminReply::Snapshot { covered: position, bytes: 22 }, &[0, 20, 21, 22]),
        (AdminReply::Reconfigured { position }, &[1, 20, 21]),
        (AdminReply::Transferred { leader: NodeId(20), generation: Generation(21) }, &[2, 20, 21]),
        (AdminReply::Drained { leads: 20 }, &[3, 20]),
        (AdminReply::TimeAccepted { step_ms: -2 }, &[4, 3]),
        (AdminReply::Forgotten, &[5]),
        (AdminReply::Prepared, &[6]),
        (AdminReply::Raised { level: 20 }, &[7, 20]),
    ];
    for (reply, extra) in replies {
        let (response, mut answer) = (Ok(Reply::Admin(reply)), Vec::new());
        wire::encode_answer(&mut answer, 7, &response);
        assert_eq!((answer[8], &answer[32..][..u32_at(&answer, 12) as usize]), (67, extra));
        assert_eq!(wire::answers(&answer).next().unwrap().unwrap().response, response);
    }
}
