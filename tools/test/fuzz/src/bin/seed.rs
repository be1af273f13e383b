//! Writes the seed corpus of the fuzz targets, except for the configuration files, the Kafka inputs and the WAL
//! headers. Some inputs are the worked examples in `docs/internals/formats`.

use core::time::Duration;
use std::path::Path;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::bootstrap::{BootstrapRecord, Member};
use tidelog::internal::identity::Identity;
use tidelog::internal::peer_allowlist::PeerAllowlist;
use tidelog::internal::request::{
    Admin, Batch, ConsistencyLevel, Operation, Read, Request, RequestError, Start, UnavailableReason, Write,
};
use tidelog::internal::wal_epochs::{PeerEpochs, WalEpoch};
use tidelog_metadata::{
    AccountChange, Command, Core, Grant, LogSpec, PermissionKind, Query, Quota, Registration,
};
use tidelog_net::internal::wire::{FrameHeader, FrameKind, HEADER_BYTES, encode_request, encode_response};
use tidelog_types::{
    AppendOptions, ClusterId, Fence, Incarnation, LogId, NodeId, Offset, PartitionId, ResourceId, SessionKey,
};
use tidelog_types::{DirectoryKey, Generation, Index, Position, PrincipalId};

fn main() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    let write = |name: String, bytes: &[u8]| {
        std::fs::write(corpus.join(name), bytes).expect("the corpus is writable")
    };
    write_doc_examples(write);
    write_peer_inputs(write);
    write_tls_inputs(write);
    write_frame_inputs(write);
    write_request_inputs(write);
    write_identity_input(write);
    write_core_inputs(write);
}

/// Writes the inputs that are worked examples in `docs/internals/formats`.
fn write_doc_examples(write: impl Fn(String, &[u8])) {
    for (doc_page, number, target) in [
        ("checkpoint", 0, "checkpoint"),
        ("checkpoint", 2, "checkpoint"),
        ("record", 2, "checkpoint"),
        ("record", 3, "checkpoint"),
        ("summary", 0, "summary"),
    ] {
        write(format!("{target}/{doc_page}-{number}"), &doc_example(doc_page, number));
    }
    (0..2).for_each(|number| write(format!("record/example-{number}"), &doc_example("record", number)));
    // The `snapshot` target expands every 64 bytes of its input to a page.
    let page_prefixes: Vec<_> =
        doc_example("snapshot", 0).chunks(4096).flat_map(|page| page[..64].to_vec()).collect();
    write("snapshot/example-0".into(), &page_prefixes);
}

/// Writes the inputs for the `tls` target.
fn write_tls_inputs(write: impl Fn(String, &[u8])) {
    // A handshake, followed by frames in both directions. The `client` input then replays the client's last TLS record.
    // The first byte selects who connects, and each step has four bytes. The `tls` target describes their meaning.
    let steps = [0, 1, 0, 1, 2, 3, 0, 1].map(|action| [action, 0, 16, 7]).concat();
    write("tls/stranger".into(), &[&[2], &steps[..]].concat());
    write("tls/node".into(), &[&[0], &steps[..]].concat());
    write("tls/client".into(), &[&[1], &steps[..], &[2, 0, 0, 0, 10, 23, 0, 0]].concat());
    write("tls/alert".into(), &[0, 9, 0, 0, 7, 21, 3, 3, 0, 2, 1, 0]);
}

/// Writes a frame of each kind, and a frame with error responses.
fn write_frame_inputs(write: impl Fn(String, &[u8])) {
    for code in 0..=u8::MAX {
        if let Some(kind) = FrameKind::from_code(code) {
            let (meta_max, payload_max) = kind.limits();
            let meta = meta_max.min(128) as usize;
            let payload = payload_max.min(64);
            write(format!("frame/kind-{code}"), &frame(kind, &vec![1; meta], payload));
        }
    }
    let mut responses = Vec::new();
    for error in [
        RequestError::busy(Duration::from_millis(5)),
        RequestError::NotLeader { hint: Some(NodeId(2)), address: Some("127.0.0.1:7102".into()) },
        RequestError::unavailable(UnavailableReason::Recovering, "it is being recovered"),
    ] {
        encode_response(&mut responses, 7, &Err(error));
    }
    write("frame/answers".into(), &frame(FrameKind::Responses, &responses, 0));
}

/// Writes the requests of clients, both as single frames and as a connection's input.
fn write_request_inputs(write: impl Fn(String, &[u8])) {
    let fence = Fence { resource: ResourceId::numbered(7), token: 3 };
    let conditional = AppendOptions::new().expect(Offset(1)).fence(fence);
    let partition = PartitionId(0);
    let position = Offset(1).into();
    let name = "backup".parse::<tidelog_types::CursorName>().expect("the cursor name is valid");
    let expiry = Some(Duration::from_secs(60));
    let operate = |operation| Request::operate(partition, operation);
    let from = Start::At(position);
    let to = Some(Offset(20));
    let consistency = ConsistencyLevel::Local;
    let wait_policy = Default::default();
    let mut requests = Vec::new();
    for (name, request) in [
        ("frame/append", Request::append(partition, AppendOptions::new(), "hello".into())),
        ("frame/append-if", Request::append(partition, conditional, Batch::from_iter(["a", "", "b"]))),
        (
            "frame/read",
            Request::Read(Read::Records { partition, from, to, bytes_max: 4096, is_strict: false, consistency, wait_policy }),
        ),
        ("frame/trim", operate(Operation::Trim { before: position, by: fence.into() })),
        (
            "frame/take-over",
            operate(Operation::AcquireWriter { key: SessionKey(9), token: Some(4), window: 0 }),
        ),
        (
            "frame/cursor",
            operate(Operation::SetCursor {
                name: name.pack(),
                at: position,
                expiry: expiry.into(),
                by: fence.into(),
            }),
        ),
    ] {
        let encoded = encode_request(1, &request);
        write(name.into(), &encoded);
        requests.extend(encoded);
    }
    // A connection input begins with a mode (1: a client without permissions) and a chunk size.
    write("client_connection/log".into(), &[&[0, 50], &requests[..]].concat());
    write("client_connection/denied".into(), &[&[1, 0], &requests[..]].concat());
    let voters = vec![NodeId(1)];
    let address = "10.0.0.2:7101".parse().expect("the address is valid");
    let query = Query::Accounts(PrincipalId::NONE).encode().into();
    write_connection(
        write,
        "admin",
        &[
            Request::Write(Write::OpenSession { partition, key: SessionKey(9), terms: Default::default() }),
            Request::Read(Read::Query { partition: PartitionId::CORE, consistency, wait_policy, query }),
            Request::Admin(Admin::Snapshot { partition: PartitionId::CORE }),
            Request::Write(Write::Import { partition, entries: doc_example("record", 0).into() }),
            Request::Admin(Admin::Reconfigure {
                partition,
                expected_configuration: Index(0),
                voters,
                learners: vec![NodeId(2)],
                force: true,
            }),
            Request::Admin(Admin::Admit {
                node: NodeId(2),
                address,
                replace: false,
                admission: Default::default(),
            }),
            Request::Admin(Admin::PrepareRecovery {
                partition,
                generation: Generation(9),
                chosen: NodeId(1),
            }),
        ],
    );
}

/// Writes an input in which a client sends `requests` over one connection.
fn write_connection(write: impl Fn(String, &[u8]), name: &str, requests: &[Request]) {
    let frames = (1..).zip(requests).flat_map(|(number, request)| encode_request(number, request));
    write(format!("client_connection/{name}"), &Vec::from_iter([0, 64].into_iter().chain(frames)));
}

/// Writes the identity file of a bootstrapped node.
fn write_identity_input(write: impl Fn(String, &[u8])) {
    let member = |node| Member { node: NodeId(node), incarnation: Incarnation(70 + node) };
    let identity = Identity {
        cluster_name: "demo".into(),
        node: NodeId(2),
        incarnation: Incarnation(72),
        shard_count: 1,
        key_hash: tidelog::internal::KEY_HASH_VERSION,
        bootstrapped: Some(BootstrapRecord { cluster: ClusterId(5), members: (1..=3).map(member).collect() }),
        wal_epoch: 1,
        file_identity: None,
        excluded: None,
        joined: false,
        skip_recovery_epochs: 0,
        feature_level: 1,
        epoch_history: vec![WalEpoch { epoch: 1, nonce: 9, recovered_batch: 0 }],
    };
    write("identity/formed".into(), &identity.encode());
}

/// Writes the commands and the saved state of the consistent core.
fn write_core_inputs(write: impl Fn(String, &[u8])) {
    let name = || "jobs065-OqDsqVvp".to_owned();
    let holder = || "a".to_owned();
    let ttl_ms = 1000;
    let put = |lease| Command::Put { key: b"k".to_vec(), value: vec![1], expected: None, lease };
    // Each command is paired with an event byte, which the `consistent_core` target interprets: 1 and 2 raise the
    // generation, 3 replaces the command with a task assignment, and 4 restarts from a snapshot. Adding 64 or 128 makes
    // the client `a` or `b` the command's author.
    let log = [
        (0, Command::Grant { resource: name(), holder: holder(), ttl_ms }),
        (0, Command::Join { group: name(), tasks: 1024, holder: holder(), ttl_ms }),
        (3, Command::Tick),
        (0, put(1)),
        (4, Command::ReleaseTask { group: name(), task: 1023, token: 3 }),
        (1, Command::Renew(vec![1, 2])),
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
    let encode_entry = |(event, command): (u8, Command)| {
        let bytes = command.encode();
        [vec![event, u8::try_from(bytes.len()).expect("a command's length fits in one byte")], bytes].concat()
    };
    let account = |change| Command::Account { name: "a".into(), change };
    let limits = [Quota::Keys, Quota::Leases, Quota::Logs, Quota::Partitions].map(|quota| (quota, Some(1)));
    let commands_with_authors = [
        (64, Command::Grant { resource: name(), holder: holder(), ttl_ms }),
        (0, account(AccountChange::Grant(vec![Grant::prefix(PermissionKind::OwnLogs, "w")]))),
        (0, account(AccountChange::Limit(limits.into()))),
        (64, put(1)),
        (128, Command::Revoke(1)),
        (64, Command::create_log(LogId(7), "wal", LogSpec { replicas: Some(1), ..LogSpec::default() })),
        (68, Command::alter_log(LogId(7), None, LogSpec { partitions: 2, ..LogSpec::default() })),
        (0, account(AccountChange::Revoke)),
    ];
    write_connection(
        &write,
        "core",
        &commands_with_authors
            .each_ref()
            .map(|(_, command)| Request::Write(Write::Command { command: command.encode().into() })),
    );
    let mut core = Core::bootstrap(vec![[1, 2, 3].map(NodeId).to_vec(); 2], 3);
    let mut saved = Vec::new();
    for (index, (_, command)) in (1..).zip(&commands_with_authors[..4]) {
        core.apply(Position::new(Index(index), Generation(1)), &command.encode());
    }
    std::io::copy(&mut core.save(), &mut saved).expect("the state can be saved");
    write("consistent_core/state".into(), &saved);
    write("consistent_core/accounts".into(), &commands_with_authors.map(encode_entry).concat());
    write("consistent_core/log".into(), &log.map(encode_entry).concat());
}

/// Writes the inputs for the messages that nodes exchange, and for the files in which nodes store what they learn about
/// their peers.
fn write_peer_inputs(write: impl Fn(String, &[u8])) {
    let key = Some(DirectoryKey([7; 32]));
    let address = "db:7101".parse().expect("the address is valid");
    let topology = tidelog_metadata::Topology { zone: "a".into(), host: "b".into(), shards: 1 };
    let registration = Registration { version: 1, address, topology, key };
    let allowlist =
        PeerAllowlist { version: 2, access_version: 1, members: [(NodeId(2), (Incarnation(2), key))].into() };
    let mut hello = tidelog_fuzz::peer_hello(2);
    let mut address_book = AddressBook::default();
    let mut encoded_hello = Vec::new();
    address_book.set_local_registration(
        (Incarnation(2), false),
        registration.address.clone(),
        registration.topology.clone(),
        key,
    );
    write("peer_files/addresses".into(), &address_book.encode()[..128]);
    write("peer_files/peers".into(), &PeerEpochs::default().encode()[..64]);
    (hello.hello.registration, hello.allowlist) = (Some(registration), allowlist);
    hello.put(&mut encoded_hello);
    write("frame/hello".into(), &encoded_hello);
    write("peer_connection/stranger".into(), &[&[0, 0], &encoded_hello[..]].concat());
    let message = |kind, code, payload| frame(kind, &[&[code][..], &[0; 63]].concat(), payload);
    // The first two bytes select the established channel of node 2, and chunks of 100 bytes.
    let channel = [
        vec![1, 100],
        message(FrameKind::Messages, 4, 0),
        message(FrameKind::Append, 3, 64),
        frame(FrameKind::Fetched, &[&[1][..], &[0; 15], &[1, 1], &[0; 46]].concat(), 64),
        message(FrameKind::ShardHeartbeat, 0, 0),
        encoded_hello,
    ];
    write("peer_connection/member".into(), &channel.concat());
}

/// Returns the bytes of a worked example in `docs/internals/formats`. Each line of an example has an offset and the
/// bytes at that offset.
fn doc_example(doc_page: &str, number: usize) -> Vec<u8> {
    let path = format!("{}/../../../docs/internals/formats/{doc_page}.md", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(path).expect("the documentation page can be read");
    let mut bytes = Vec::new();
    for line in text
        .split("```hex\n")
        .nth(number + 1)
        .expect("the page has that many examples")
        .lines()
        .take_while(|line| *line != "```")
    {
        let mut words = line
            .split_whitespace()
            .map(|word| usize::from_str_radix(word, 16).expect("an example has only hexadecimal numbers"));
        bytes.resize(words.next().expect("each line begins with an offset"), 0);
        bytes.extend(words.map(|byte| byte as u8));
    }
    bytes
}

/// Encodes a frame with valid header and metadata checksums, arbitrary header fields, and a payload of zeros.
fn frame(kind: FrameKind, meta: &[u8], payload_len: u32) -> Vec<u8> {
    let mut padded = meta.to_vec();
    padded.resize(meta.len().next_multiple_of(HEADER_BYTES), 0);
    let header = FrameHeader {
        meta_len: u32::try_from(meta.len()).expect("the metadata's length fits in 32 bits"),
        meta_crc: if meta.is_empty() { 0 } else { crc32c::crc32c(&padded) },
        payload_len,
        ..FrameHeader::new(kind, [1, 2, 3, 4, 5])
    };
    let mut bytes = header.encode().to_vec();
    bytes.extend(padded);
    bytes.resize(bytes.len() + (payload_len as usize).next_multiple_of(HEADER_BYTES), 0);
    bytes
}
