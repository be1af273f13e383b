//! Writes the inputs of the corpus that no document has an example of: frames of each
//! kind, an identity file, and a log of the consistent core.

use core::time::Duration;
use std::path::Path;
use tidelog::internal::Seed;
use tidelog::internal::bootstrap::{Bootstrapped, Member};
use tidelog::internal::identity::Identity;
use tidelog::internal::openings::Opening;
use tidelog::internal::request::{Batch, Level, Operation, Request, RequestError, Start, UnavailableReason};
use tidelog_metadata::{Command, LogSpec};
use tidelog_net::internal::wire::{FrameHeader, FrameKind, HEADER_BYTES, encode_answer, encode_request};
use tidelog_types::{
    AppendOptions, ClusterId, Fence, Incarnation, LogId, NodeId, Offset, PartitionId, ResourceId, SessionKey,
};

fn main() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    let write = |name: String, bytes: &[u8]| std::fs::write(corpus.join(name), bytes).expect("a file");
    for code in 0..=u8::MAX {
        if let Some(kind) = FrameKind::from_code(code) {
            let (meta_max, payload_max) = kind.limits();
            let (meta, payload) = (meta_max.min(128) as usize, payload_max.min(64));
            write(format!("frame/kind-{code}"), &frame(kind, &vec![1; meta], payload));
        }
    }
    let mut answers = Vec::new();
    for error in [
        RequestError::busy(Duration::from_millis(5)),
        RequestError::NotLeader { hint: Some(NodeId(2)), address: Some("127.0.0.1:7102".into()) },
        RequestError::unavailable(UnavailableReason::Opening, "it is being recovered"),
    ] {
        encode_answer(&mut answers, 7, &Err(error));
    }
    write("frame/answers".into(), &frame(FrameKind::Answers, &answers, 0));
    let fence = Fence { resource: ResourceId::own(7), token: 3 };
    let conditional = AppendOptions::new().expect(Offset(17)).fence(fence);
    let (partition, at) = (PartitionId(3), Offset(17).into());
    let (name, expiry) = ("backup".parse().expect("a name"), Some(Duration::from_secs(60)));
    let operate = |operation| Request::Operate { partition, operation };
    let (from, to, level, wait_policy) = (Start::At(at), Some(Offset(20)), Level::Local, Default::default());
    for (name, request) in [
        ("frame/append", Request::append(partition, AppendOptions::new(), "hello".into())),
        ("frame/append-if", Request::append(partition, conditional, Batch::from_iter(["a", "", "b"]))),
        ("frame/read", Request::Read { partition, from, to, bytes_max: 4096, level, wait_policy }),
        ("frame/trim", operate(Operation::Trim { before: at, fence: Some(fence) })),
        ("frame/take-over", operate(Operation::TakeOver { key: SessionKey(9), token: Some(4) })),
        ("frame/cursor", operate(Operation::SetCursor { name, at, expiry })),
    ] {
        let append = encode_request(1, &request);
        write(name.into(), &append);
    }
    let member = |node| Member { node: NodeId(node), incarnation: Incarnation(70 + node) };
    let identity = Identity {
        cluster_name: "demo".into(),
        node: NodeId(2),
        incarnation: Incarnation(72),
        shard_count: 1,
        seed: Seed { partitions: 8, replication: 3, ..Seed::default() },
        key_hash: tidelog::internal::MAP_VERSION,
        bootstrapped: Some(Bootstrapped { cluster: ClusterId(5), members: (1..=3).map(member).collect() }),
        wal_epoch: 1,
        place: None,
        excluded: None,
        joined: false,
        adopted: false,
        feature_level: 2,
        openings: vec![Opening { epoch: 1, name: 9, taken: 0 }],
    };
    write("identity/formed".into(), &identity.encode());
    let (name, holder, time_ms) = (|| "jobs065-OqDsqVvp".to_owned(), || "a".to_owned(), 1000);
    let put = |lease| Command::Put { key: b"k".to_vec(), value: vec![1], expected: None, lease };
    let log = [
        (0, Command::Grant { resource: name(), holder: holder(), time_ms }),
        (0, Command::Join { group: name(), tasks: 1024, holder: holder(), time_ms }),
        (3, Command::Tick),
        (0, put(1)),
        (4, Command::GiveBack { group: name(), task: 1023, token: 3 }),
        (1, Command::Keep(vec![1, 2])),
        (0, Command::Tick),
        (0, Command::Expire(vec![(1, 1)])),
        (2, put(0)),
        (4, Command::Revoke(2)),
        (0, Command::Drain { node: NodeId(2), drained: true }),
        (0, Command::create_log(LogId(7), "wal", LogSpec { replicas: Some(1), ..LogSpec::default() })),
        (4, Command::alter_log(LogId(7), None, LogSpec { partitions: 2, ..LogSpec::default() })),
        (2, Command::DeleteLog { log: LogId(7), force: false }),
        (4, Command::DeleteLog { log: LogId(7), force: true }),
    ];
    let entry = |(event, command): (u8, Command)| {
        let bytes = command.encode();
        [vec![event, u8::try_from(bytes.len()).expect("short")], bytes].concat()
    };
    write("consistent_core/log".into(), &log.map(entry).concat());
}

fn frame(kind: FrameKind, meta: &[u8], payload_len: u32) -> Vec<u8> {
    let mut padded = meta.to_vec();
    padded.resize(meta.len().next_multiple_of(HEADER_BYTES), 0);
    let header = FrameHeader {
        meta_len: u32::try_from(meta.len()).expect("short"),
        meta_crc: if meta.is_empty() { 0 } else { crc32c::crc32c(&padded) },
        payload_len,
        ..FrameHeader::new(kind, [1, 2, 3, 4, 5])
    };
    let mut bytes = header.encode().to_vec();
    bytes.extend(padded);
    bytes.resize(bytes.len() + (payload_len as usize).next_multiple_of(HEADER_BYTES), 0);
    bytes
}
