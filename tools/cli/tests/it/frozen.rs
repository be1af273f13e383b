//! Every build must read the data directories, the archive and the backups of version 0.4, and serve its clients.
//!
//! The script `tools/cli/tests/record-release.py` has recorded `tools/cli/tests/version-0.4`, and shows what the files
//! contain. Since the release, they never change: if a test fails, fix the code.

use crate::clock::{WAIT_TIMEOUT, wait_for};
use crate::command::json_lines;
use crate::node::{self, ProcessExt};
use crate::old_backup::Recording;
use serde_json::json;
use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use tidelog::Config;
use tidelog_local::{Batch, LocalLog, Options};
use tidelog_net::internal::wire::{FrameHeader, PeerHello};
use tidelog_types::{u32_at, u64_at};

#[allow(dead_code, reason = "the tests call the functions of the example, but not its `main`")]
#[path = "../../../../net/tidelog/examples/kv.rs"]
mod kv;

/// The nodes `data1` and `data2`, the single node `typed` of the example `kv`, and the local log `local`.
const DIRECTORIES: &[u8] = include_bytes!("../version-0.4/directories.tar.gz");
/// The bucket of the two nodes, which they find in their working directory.
const ARCHIVE: &[u8] = include_bytes!("../version-0.4/archive.tar.gz");
/// The destination `backup` of the two nodes, with a full and an incremental backup, and `typed-backup`.
const BACKUPS: &[u8] = include_bytes!("../version-0.4/backups.tar.gz");
/// The requests of several clients with their responses, and the hello that node 1 sent to node 2.
const FRAMES: &[u8] = include_bytes!("../version-0.4/frames.tar.gz");
/// The commands whose output is the same on the two nodes and on a restored cluster.
const EXPECTED: &str = include_str!("../version-0.4/expected.jsonl");
const EXPECTED_OF_DIRECTORIES: &str = include_str!("../version-0.4/expected-directories.jsonl");
const EXPECTED_AFTER_FRAMES: &str = include_str!("../version-0.4/expected-frames.jsonl");

// These numbers come from `docs/internals/formats/wire.md`, so that they do not change with the code.
const HEADER_BYTES: usize = 64;
const KIND_OFFSET: usize = 9;
const SESSION_OFFSET: usize = 40;
const RESPONSE_CODE_OFFSET: usize = HEADER_BYTES + 8;
const RESPONSE_EXTRA_OFFSET: usize = HEADER_BYTES + 32;
const HELLO: u8 = 1;
const KEEPALIVE: u8 = 3;
const APPEND_REQUEST: u8 = 32;
const OPEN_SESSION: u8 = 33;
const RESPONSES: u8 = 48;
const RECORDS: u8 = 49;

#[test]
fn directories_and_archive_of_version_0_4_are_served() {
    let recording = Recording::new(&[DIRECTORIES, ARCHIVE]);
    recording.run_ok("wal verify data1 data2 --compare");
    let nodes = recording.serve();
    assert_all_replay(&recording, EXPECTED);
    assert_all_replay(&recording, EXPECTED_OF_DIRECTORIES);
    for (command, offset) in [("append orders --session import --first-sequence 8", 7), ("append tiered", 6)]
    {
        recording.assert_replays(&json!({ "command": command, "code": 0, "lines": [{ "offset": offset }] }));
    }
    for node in nodes {
        // A node can also start without a checkpoint or a file that it cannot read, so only its log shows that.
        node.wait_logged(&["from the checkpoint"]);
        let log = node.log();
        assert!(!log.contains("invalid") && !log.contains("corrupt"), "{log}");
    }
    recording.run_ok("wal verify data1 data2 --compare");
    recording.assert_users_log_in();
}

#[test]
fn backup_of_version_0_4_restores() {
    let recording = Recording::new(&[BACKUPS]);
    recording.run_ok("backup verify --from backup");
    let nodes = recording.serve();
    recording.run_ok("restore --from backup");
    assert_all_replay(&recording, EXPECTED);
    drop(nodes);
    recording.assert_users_log_in();
}

#[test]
fn typed_state_of_version_0_4_is_recovered_and_restored() {
    let recording = Recording::new(&[DIRECTORIES, BACKUPS]);
    recording.run_ok("wal verify typed");
    for data_dir in ["typed", "restored"] {
        let config = Config::load(configure_single_node(&recording, data_dir)).unwrap();
        let _engine = kv::start(config.clone()).unwrap();
        wait_for("the leaders", || (recording.run_json("status").code == 0).then_some(()));
        if data_dir == "restored" {
            recording.run_ok("restore --from typed-backup");
        }
        let store = kv::open_store(&config).unwrap();
        let values = ["a", "b", "c"].map(|key| kv::get(&store, key).unwrap());
        assert_eq!(values, [Some("new".into()), Some("kept".into()), None], "{data_dir}");
    }
}

#[test]
fn local_log_of_version_0_4_opens() {
    let recording = Recording::new(&[DIRECTORIES]);
    recording.run_ok("wal verify local");
    let mut options = Options::new(recording.dir.path().join("local"));
    options.segment_bytes = 1 << 20;
    let log = LocalLog::open(options).wait().unwrap();
    assert_eq!(log.groups().unwrap(), [7, 8]);
    assert_eq!(log.get(7, "vote").unwrap(), Some(b"node 2".to_vec()));
    let mut batch = Batch::new();
    batch.append(7, 3, ["new"]);
    log.write(batch).unwrap().wait().unwrap();
    assert_eq!(log.read(7, log.bounds(7).unwrap(), usize::MAX).wait().unwrap(), ["second", "other", "new"]);
    log.close().wait().unwrap();
}

#[test]
fn client_of_version_0_4_is_served() {
    let recording = Recording::new(&[FRAMES]);
    let mut node = node::serve(&configure_single_node(&recording, "new"), &[]);
    node.wait_ready();
    wait_for("the first log", || (recording.run_json("read default").code == 0).then_some(()));
    let mut connections = BTreeMap::new();
    let mut session = 0_u64;
    for exchange in json_lines(&fs::read_to_string(recording.dir.path().join("client.jsonl")).unwrap()) {
        let [mut request, recorded]: [Vec<u8>; 2] =
            ["request", "response"].map(|name| serde_json::from_value(exchange[name].clone()).unwrap());
        // The node chooses the id of a session, so the client repeats the id that it has been given.
        if request[KIND_OFFSET] == APPEND_REQUEST && u64_at(&request, SESSION_OFFSET) != 0 {
            request[SESSION_OFFSET..][..8].copy_from_slice(&session.to_le_bytes());
            let checksum = crc32c::crc32c(&request[4..HEADER_BYTES]);
            request[..4].copy_from_slice(&checksum.to_le_bytes());
        }
        let connection = connections.entry(exchange["connection"].as_u64());
        let response = call(connection.or_insert_with(|| connect(&recording.address)), &request);
        assert_eq!(outcome(&response), outcome(&recorded), "{exchange}");
        if request[KIND_OFFSET] == OPEN_SESSION {
            session = u64_at(&response, RESPONSE_EXTRA_OFFSET);
        }
    }
    assert_all_replay(&recording, EXPECTED_AFTER_FRAMES);
}

#[test]
fn hello_of_version_0_4_is_accepted() {
    let recording = Recording::new(&[DIRECTORIES, FRAMES]);
    let hello = fs::read(recording.dir.path().join("peer-hello.bin")).unwrap();
    let config = Config::load(recording.dir.path().join("2.toml")).unwrap();
    let node = node::spawn(recording.command("serve --config 2.toml"));
    let response = call(&mut connect(&config.advertised_address().unwrap().to_string()), &hello);
    assert_eq!(response[KIND_OFFSET], HELLO, "{}\n{}", String::from_utf8_lossy(&response), node.log());
    let [sent, received] = [hello, response].map(|frame| {
        let header = FrameHeader::decode(&frame).unwrap().unwrap();
        PeerHello::decode(&header, &frame[HEADER_BYTES..][..header.meta_len as usize]).unwrap()
    });
    assert_eq!(received.to_process, sent.hello.process_nonce);
    assert_eq!(received.hello.bootstrapped, sent.hello.bootstrapped);
}

fn assert_all_replay(recording: &Recording, expected: &str) {
    json_lines(expected).iter().for_each(|expected| recording.assert_replays(expected));
}

/// Writes the configuration of a cluster of one node, and returns its path.
fn configure_single_node(recording: &Recording, data_dir: &str) -> PathBuf {
    let config = format!(
        r#"
        profile = "laptop"
        node = {{ id = 1, create = true, reject_copied_dir = false, data_dir = {:?} }}
        cluster = {{ name = "frozen", partitions = 1, nodes = [{{ id = 1, address = "{}" }}] }}
        "#,
        recording.dir.path().join(data_dir),
        recording.address,
    );
    let path = recording.dir.path().join("single.toml");
    fs::write(&path, config).unwrap();
    path
}

fn connect(address: &str) -> TcpStream {
    let stream = wait_for("the node's port", || TcpStream::connect(address).ok());
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream
}

/// Sends a frame, and returns the next frame that is not a keepalive.
fn call(stream: &mut TcpStream, request: &[u8]) -> Vec<u8> {
    stream.write_all(request).unwrap();
    loop {
        let mut frame = vec![0; HEADER_BYTES];
        stream.read_exact(&mut frame).expect("the node accepts the frame");
        let [meta_len, payload_len] = [12, 20].map(|at| (u32_at(&frame, at) as usize).next_multiple_of(64));
        frame.resize(HEADER_BYTES + meta_len + payload_len, 0);
        stream.read_exact(&mut frame[HEADER_BYTES..]).unwrap();
        if frame[KIND_OFFSET] != KEEPALIVE {
            return frame;
        }
    }
}

/// The parts of a response that must not change. The others depend on times, random ids and Raft indexes, or may grow.
fn outcome(frame: &[u8]) -> Vec<&[u8]> {
    const APPENDED: u8 = 1;
    const ANSWER: u8 = 10;
    const LOG_DESCRIPTION: u8 = 10;
    // The magic, the version, the kind and the flags.
    let mut parts = vec![&frame[4..12]];
    match frame[KIND_OFFSET] {
        // The length of the entries, the request's number, and the range of offsets.
        RECORDS => parts.push(&frame[20..48]),
        RESPONSES => {
            // The request's number, the code, and the number of records.
            parts.push(&frame[HEADER_BYTES..][..12]);
            let extra = &frame[RESPONSE_EXTRA_OFFSET..];
            match frame[RESPONSE_CODE_OFFSET] {
                APPENDED => parts.push(extra),
                ANSWER if extra[0] != LOG_DESCRIPTION => parts.push(extra),
                _ => {}
            }
        }
        _ => {}
    }
    parts
}
