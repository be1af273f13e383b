//! Compatibility tests: every build must read what each past release wrote, namely data directories, a backup and
//! network frames. The exception is version 0.1, whose data directories, peers and admin requests must be rejected.
//!
//! The script `tools/cli/tests/frozen/record` recorded the files from a cluster of two nodes, together with the output
//! of some commands. If a test here fails, fix the code and leave the files as they are.
//!
//! `docs/internals/formats/wire.md` specifies the frames.

use crate::clock::wait_for;
use crate::command::{ProgramOutput, TIDELOG_BIN, run};
use crate::node::{self, Process, ProcessExt, free_address};
use crate::security::log_in;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;
use tidelog::Bytes;
use tidelog::internal::request::{Operation, Read, Reply, Request, Write, carried};
use tidelog::internal::transport::PeerBody;
use tidelog_io::BufferPool;
use tidelog_net::internal::wire::{self, FrameHeader, FrameKind, Reassembly, WireError};
use tidelog_types::{RecordKind, u32_at};

/// Version 0.1 had a frame kind and a response code for each admin request. These numbers must never be reused.
const RETIRED_KINDS: [u8; 10] = [36, 37, 38, 39, 40, 41, 42, 43, 47, 56];
const RETIRED_RESPONSE_CODES: [u8; 8] = [3, 5, 6, 7, 8, 9, 12, 15];

/// The byte offsets of two fields in a frame's header.
const FRAME_KIND_OFFSET: usize = 9;
const FRAME_PAYLOAD_LEN_OFFSET: usize = 20;
/// A response is a fixed header followed by extra bytes, and is padded to a multiple of 8 bytes.
const RESPONSE_HEADER_BYTES: usize = 32;
const RESPONSE_CODE_OFFSET: usize = 8;
const RESPONSE_EXTRA_LEN_OFFSET: usize = 12;

/// The names of the two nodes' data directories, and of their configuration files.
const DATA_DIRS: [&str; 2] = ["data1", "data2"];

/// The users that the recordings have from version 0.3 on, with their passwords. The first is in the snapshot of the
/// consistent core, and the second only in its log.
const USERS: [(&str, &str); 2] = [("shop", "first-password"), ("later", "second-password")];

/// The major and the minor number of a release.
type Version = (u32, u32);
const V0_1: Version = (0, 1);
const V0_2: Version = (0, 2);
const V0_3: Version = (0, 3);

fn parse_version(text: &str) -> Version {
    let mut numbers = text.split('.').map(|number| number.parse().unwrap());
    (numbers.next().unwrap(), numbers.next().unwrap())
}

fn dir_entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path())
}

/// The unpacked files of one release.
struct Release {
    version: Version,
    dir: TempDir,
    /// The address of the first node.
    address: String,
    /// The recorded commands, each with its exit code and output.
    recorded_commands: Vec<Value>,
}

impl Release {
    fn all() -> Vec<Release> {
        let folders = dir_entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/frozen"));
        let releases: Vec<Release> = folders.filter(|path| path.is_dir()).map(Release::unpack).collect();
        for version in [V0_1, V0_2, parse_version(env!("CARGO_PKG_VERSION"))] {
            assert!(
                releases.iter().any(|release| release.version == version),
                "the files of version {version:?} are missing: see \"Making a release\" in CONTRIBUTING.md"
            );
        }
        releases
    }

    fn unpack(folder: PathBuf) -> Release {
        let (dir, archive) =
            (TempDir::new().unwrap(), fs::File::open(folder.join("recorded.tar.gz")).unwrap());
        tar::Archive::new(flate2::read::GzDecoder::new(archive)).unpack(&dir).unwrap();
        let [address, second_address] = DATA_DIRS.map(|_| free_address().to_string());
        // Replace the addresses of the recording with free ones.
        for config in DATA_DIRS.map(|node| dir.path().join(format!("{node}.toml"))) {
            let text = fs::read_to_string(&config).unwrap();
            fs::write(
                config,
                text.replace("127.63.0.1:7101", &address).replace("127.63.0.1:7102", &second_address),
            )
            .unwrap();
        }
        let recorded_commands =
            crate::command::json_lines(&fs::read_to_string(folder.join("expected.jsonl")).unwrap());
        let version = parse_version(folder.file_name().unwrap().to_str().unwrap());
        Release { version, dir, address, recorded_commands }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(TIDELOG_BIN);
        command.args(line.split(' ')).current_dir(&self.dir).env("TIDELOG_CLUSTER", &self.address);
        command
    }

    /// Starts both nodes, and waits until every partition has a leader.
    fn serve(&self) -> [Process; 2] {
        let start = |node| node::spawn(self.command(&format!("serve --config {node}.toml")));
        let mut nodes = DATA_DIRS.map(start);
        nodes.iter_mut().for_each(|node| _ = node.wait_ready());
        // Some commands give up early while a partition elects its leader.
        wait_for("the leaders", || (self.run_json("status").code == 0).then_some(()));
        nodes
    }

    /// Starts both nodes with a Kafka gateway, and asserts that only the recorded passwords are accepted. `serve` starts no
    /// gateway, because that would expire the recorded offsets of consumer groups as the recording gets older.
    fn assert_users_log_in(&self) {
        let mut nodes = DATA_DIRS.map(|node| {
            let mut serve = self.command(&format!("serve --config {node}.toml"));
            serve.env("TIDELOG_KAFKA_LISTEN", free_address().to_string());
            // The nodes share a host, so they must advertise different ports. A login does not use them.
            serve.env("TIDELOG_KAFKA_ADVERTISE", "{host}:{9091+id}");
            serve.env("TIDELOG_KAFKA_PROTOCOL", "sasl_plaintext");
            node::spawn(serve)
        });
        for node in &mut nodes {
            let kafka = node.wait_ready()["kafka"].as_str().unwrap().to_owned();
            for (name, password) in USERS {
                wait_for("a login", || log_in(&kafka, name, password).map(drop));
                assert!(log_in(&kafka, name, "wrong").is_none(), "{name}");
            }
        }
    }

    /// Runs a command with JSON output. Its stdin has one record, `again`, for the commands that append.
    fn run_json(&self, line: &str) -> ProgramOutput {
        run(&mut self.command(&format!("{line} --output json")), b"again\n".to_vec())
    }

    fn run_ok(&self, line: &str) -> Vec<Value> {
        let output = self.run_json(line);
        assert_eq!(output.code, 0, "{line}: {output:?}");
        output.json()
    }

    /// Runs a recorded command again, and asserts that its exit code and output match the recording.
    fn assert_replays(&self, expected: &Value) {
        let output = self.run_json(expected["command"].as_str().unwrap());
        let matches_recording =
            expected["code"] == output.code && contains_expected(&output.json().into(), &expected["lines"]);
        assert!(matches_recording, "expected {expected}\nfound {output:?}");
    }
}

/// Whether two values are equal, apart from fields that a later version has added.
fn contains_expected(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (_, Value::Object(fields)) => fields
            .iter()
            .all(|(name, value)| actual.get(name).is_some_and(|actual| contains_expected(actual, value))),
        (Value::Array(actual), Value::Array(items)) => {
            actual.len() == items.len()
                && actual.iter().zip(items).all(|(actual, item)| contains_expected(actual, item))
        }
        _ => actual == expected,
    }
}

/// Reads all files below a path, except for the lock file, which contains the id of its last holder.
fn read_files(path: &Path) -> BTreeSet<(PathBuf, Vec<u8>)> {
    match path.is_dir() {
        true => dir_entries(path)
            .filter(|path| !path.ends_with("LOCK"))
            .flat_map(|path| read_files(&path))
            .collect(),
        false => [(path.into(), fs::read(path).unwrap())].into(),
    }
}

fn suggests_backup_and_restore(message: &str) -> bool {
    message.contains("`tidelog backup create`") && message.contains("`tidelog restore`")
}

#[test]
fn node_starts_on_data_directory_of_each_release() {
    for release in Release::all().into_iter().filter(|it| it.version >= V0_2) {
        release.run_ok("wal verify data1");
        let nodes = release.serve();
        release.recorded_commands.iter().for_each(|expected| release.assert_replays(expected));
        // The recorded session (an idempotent producer) can continue its sequence numbers.
        release.run_ok("append --log orders --session import --first-sequence 8");
        for node in nodes {
            node.signal(nix::sys::signal::SIGKILL);
            // A node would also start if it could not use its WAL checkpoints or its auxiliary files, because it would
            // then scan the WAL instead. So only its log shows that it did use them.
            let (_, log) = node.wait_exit();
            assert!(
                log.contains("from the checkpoint") && !log.contains("damaged") && !log.contains("corrupt"),
                "{log}"
            );
        }
        release.run_ok("wal verify data1");
        if release.version >= V0_3 {
            release.assert_users_log_in();
        }
    }
}

/// Regression: `verify` took the owner of a WAL from its segments, whereas startup takes it from the data directory's
/// identity file. So `verify` accepted a WAL that was moved in from another node.
#[test]
fn verify_and_start_reject_wal_of_another_node() {
    for release in Release::all().into_iter().filter(|it| it.version >= V0_2) {
        let [own_wal, other_wal] = DATA_DIRS.map(|node| release.dir.path().join(node).join("shard-0000"));
        fs::remove_dir_all(&own_wal).unwrap();
        fs::rename(other_wal, own_wal).unwrap();
        let [verify_output, serve_output] = ["wal verify data1", "serve --config data1.toml"]
            .map(|line| run(&mut release.command(line), Vec::new()));
        let reason =
            verify_output.stdout.lines().find_map(|line| line.strip_prefix("  the node cannot start: "));
        assert_eq!((verify_output.code, serve_output.code), (1, 1), "{verify_output:?}");
        assert!(
            reason.is_some_and(|it| serve_output.stderr.contains(it)),
            "{verify_output:?} {serve_output:?}"
        );
    }
}

/// `LocalLog` is the WAL as a standalone library. The recorded log was written by the example `raft_log`, and has the
/// two groups (independent sequences of entries) 7 and 8.
#[test]
fn local_log_of_each_release_opens() {
    for release in Release::all().into_iter().filter(|it| it.version >= V0_2) {
        let mut options = tidelog_local::Options::new(release.dir.path().join("local"));
        options.segment_bytes = 1 << 20;
        let log = tidelog_local::LocalLog::open(options).wait().unwrap();
        assert_eq!(log.groups().unwrap(), [7, 8]);
        assert_eq!(log.get(7, "vote").unwrap(), Some(b"node 2".to_vec()));
        assert_eq!(log.read(7, log.bounds(7).unwrap(), usize::MAX).wait().unwrap(), ["second", "other"]);
        log.close().wait().unwrap();
    }
}

#[test]
fn directory_of_earlier_format_is_rejected_untouched() {
    for release in Release::all().into_iter().filter(|it| it.version == V0_1) {
        let directory = release.dir.path().join("data1");
        let files_before = read_files(&directory);
        for line in [
            "serve --config data1.toml",
            "node adopt data1",
            "wal verify data1",
            "wal dump data1",
            "wal repair data1",
        ] {
            let output = run(&mut release.command(line), Vec::new());
            assert!(output.code == 1 && suggests_backup_and_restore(&output.stderr), "{line}: {output:?}");
            assert!(read_files(&directory) == files_before, "{line} has changed the directory");
        }
    }
}

#[test]
fn backup_of_each_release_restores() {
    for release in Release::all() {
        release.run_ok("backup verify --from backup");
        for node in DATA_DIRS {
            fs::remove_dir_all(release.dir.path().join(node)).unwrap();
        }
        let nodes = release.serve();
        release.run_ok("restore --from backup");
        // `restored` marks the commands whose output is the same on a restored cluster.
        for expected in release.recorded_commands.iter().filter(|expected| expected["restored"] == true) {
            release.assert_replays(expected);
        }
        drop(nodes);
        if release.version >= V0_3 {
            release.assert_users_log_in();
        }
    }
}

/// Returns the user records in a sequence of encoded entries, as text. A record that has survived a compaction is
/// preceded by its offset.
fn record_texts(entries: &[u8]) -> Vec<String> {
    let mut texts = Vec::new();
    for (_, header, payload) in tidelog_types::record::records(entries).map(Result::unwrap) {
        if header.kind == RecordKind::Carried {
            carried::visit_entry(&header, &Bytes::copy_from_slice(payload), |record| {
                let value = record.view.value.map_or_else(|| "tombstone".to_owned(), to_text);
                texts.push(format!("{}:{value}", record.offset.0));
            })
            .unwrap();
        } else {
            texts.extend(header.batch.records(payload).map(to_text));
        }
    }
    texts
}

/// Returns the user records of an *Append* frame, as text.
fn appended_texts(meta: &[u8], payload: Bytes) -> Result<Vec<String>, WireError> {
    let mut texts = Vec::new();
    for decoded in wire::decode_appends(meta, payload) {
        let (_, entries) = decoded?;
        texts.extend(record_texts(&entries));
    }
    Ok(texts)
}

fn to_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into()
}

/// Decodes a complete frame, and returns descriptions of parts of its content. Asserts that requests and responses
/// re-encode to the same bytes. `reassembly` holds the earlier fragments of the frame's connection.
fn describe_frame(
    header: &FrameHeader,
    frame: &[u8],
    version: Version,
    reassembly: &mut Reassembly,
    pool: &BufferPool,
) -> Result<Vec<String>, WireError> {
    let is_v0_1 = version == V0_1;
    let (meta, payload) = frame[wire::HEADER_BYTES..].split_at(header.meta_padded());
    header.check_meta(meta)?;
    let meta = &meta[..header.meta_len as usize];
    let payload = Bytes::copy_from_slice(&payload[..header.payload_len as usize]);
    let mut parts = Vec::new();
    match header.kind {
        FrameKind::Keepalive if header.fields == wire::ACCEPTS_CARRIED => {
            parts.push("accepts carried".to_owned())
        }
        FrameKind::Keepalive => {}
        FrameKind::Hello if is_v0_1 => {
            assert!(suggests_backup_and_restore(
                &wire::PeerHello::decode(header, meta).unwrap_err().to_string()
            ));
        }
        FrameKind::Rejected => parts.push(format!("{:?}", wire::Rejection::decode(header, meta)?.code)),
        // A peer of version 0.1 is rejected before it can send these frames.
        FrameKind::Messages | FrameKind::Append | FrameKind::Fetched | FrameKind::ShardHeartbeat
            if is_v0_1 => {}
        FrameKind::Hello => {
            let hello = wire::PeerHello::decode(header, meta)?.hello;
            parts.push(format!("node {} of {}", hello.node, hello.cluster_name));
        }
        FrameKind::Messages => {
            for message in wire::decode_messages(meta) {
                if let (_, _, PeerBody::Link { node, is_up: false }) = message? {
                    parts.push(format!("no channel to node {node}"));
                }
            }
        }
        FrameKind::Append => parts.extend(appended_texts(meta, payload)?),
        FrameKind::Fragment => match reassembly.push(pool, header, &payload)? {
            Some((FrameKind::Append, entries)) => {
                parts.extend(
                    appended_texts(meta, entries)?
                        .iter()
                        .map(|text| format!("record of {} bytes", text.len())),
                );
            }
            Some(_) => _ = wire::decode_fetched(meta)?,
            None => {}
        },
        FrameKind::Fetched => _ = wire::decode_fetched(meta)?,
        FrameKind::ShardHeartbeat => _ = wire::decode_shard_heartbeat(header, meta)?,
        FrameKind::ClientHello => parts.push(wire::decode_client_hello(header, meta)?),
        FrameKind::ServerHello => {
            parts.push(format!("node {}", wire::ServerHello::decode(header, meta)?.node))
        }
        FrameKind::Responses => {
            let mut remaining = meta;
            while !remaining.is_empty() {
                let bytes = remaining
                    .split_off(
                        ..RESPONSE_HEADER_BYTES
                            + (u32_at(remaining, RESPONSE_EXTRA_LEN_OFFSET) as usize).next_multiple_of(8),
                    )
                    .unwrap();
                let decoded = wire::decode_responses(bytes).next().unwrap();
                if RETIRED_RESPONSE_CODES.contains(&bytes[RESPONSE_CODE_OFFSET]) {
                    assert!(decoded.is_err(), "{decoded:?}");
                    continue;
                }
                let (decoded, mut reencoded) = (decoded?, Vec::new());
                wire::encode_response(&mut reencoded, decoded.request_id, &decoded.response);
                assert_eq!(reencoded, bytes);
                if let Ok(Reply::Appended { offsets, .. }) = decoded.response {
                    parts.push(format!("appended {}..{}", offsets.start, offsets.end));
                }
            }
        }
        FrameKind::Records => {
            if let Ok(Reply::Records(read)) = wire::decode_records(header, meta, payload)?.response {
                parts.push(record_texts(&read.records.concat()).join(" "));
            }
        }
        FrameKind::StatusResponse => {
            if let Ok(Reply::Status(status)) = wire::decode_status(header, meta)?.response {
                parts.push(format!("node {} at {}", status.node, status.address));
            }
        }
        // All remaining kinds are client requests.
        _ => {
            let call = wire::decode_request(header, meta, payload)?;
            assert_eq!(wire::encode_request(call.request_id, &call.request), frame);
            match call.request {
                Request::Write(Write::Append { batch, .. }) => parts.extend(batch.records().map(to_text)),
                Request::Read(Read::Query { query, .. }) => {
                    _ = tidelog_metadata::Query::decode(&query).expect("a query")
                }
                Request::Write(Write::Command { command }) => {
                    let command = tidelog_metadata::Command::decode(&command).expect("a command");
                    match command {
                        tidelog_metadata::Command::Put { key, value, .. } => {
                            parts.push(format!("{} = {}", to_text(&key), to_text(&value)));
                        }
                        tidelog_metadata::Command::User { name, .. } => parts.push(format!("user {name}")),
                        _ => {}
                    }
                }
                Request::Write(Write::Operate { operation: Operation::Compact(_), .. }) => {
                    parts.push("compact".to_owned())
                }
                _ => {}
            }
        }
    }
    Ok(parts)
}

/// The frame kinds that the recording of every release must contain, some followed by a description from
/// `describe_frame`. The commands in the `record` script produce them.
const EXPECTED_FRAMES: &str = "Hello, ClientHello other, Rejected, ServerHello node 1, AppendRequest plain, \
    AppendRequest in-session, AppendIf conditional, Responses appended 2..3, Records plain in-session conditional, \
    Command greeting = hello, StatusResponse node 2 at 127.63.0.1:7102, OpenSession, Read, Status, \
    Query, Routes, Operate, Export, Import";
/// The frames that version 0.1 did not have, or that are no longer decoded in its format.
const EXPECTED_FRAMES_SINCE_0_2: &str = "Hello node 2 of frozen, Messages, ShardHeartbeat, Append plain, Append in-session, Append conditional, Admin";
/// The frames of feature level 2.
const EXPECTED_FRAMES_SINCE_0_3: &str = "Fragment record of 131072 bytes, Messages no channel to node 3, \
    Command user talker, Operate compact, Append 1:kept, Keepalive accepts carried, \
    Records 1:kept 3:tombstone 4:newest";

#[test]
fn frames_of_each_release_decode() {
    let pool = BufferPool::new(0);
    for release in Release::all() {
        let mut found_frames = BTreeSet::new();
        for path in dir_entries(&release.dir.path().join("frames")) {
            let mut stream = &fs::read(&path).unwrap()[..];
            let mut reassembly = Reassembly::default();
            while !stream.is_empty() {
                if RETIRED_KINDS.contains(&stream[FRAME_KIND_OFFSET]) {
                    assert_eq!(FrameHeader::decode(stream), Err(WireError::Kind(stream[FRAME_KIND_OFFSET])));
                    stream = &stream[wire::HEADER_BYTES
                        + wire::padded(u32_at(stream, FRAME_PAYLOAD_LEN_OFFSET) as usize)..];
                    found_frames.insert("retired".to_owned());
                    continue;
                }
                let header = FrameHeader::decode(stream).unwrap().expect("a complete header");
                let frame = stream.split_off(..header.frame_bytes()).expect("a complete frame");
                let parts = describe_frame(&header, frame, release.version, &mut reassembly, &pool)
                    .unwrap_or_else(|e| panic!("{path:?}, {header:?}: {e}"));
                found_frames.insert(format!("{:?}", header.kind));
                found_frames.extend(parts.iter().map(|part| format!("{:?} {part}", header.kind)));
            }
        }
        let version_specific = match release.version {
            V0_1 => vec!["retired"],
            V0_2 => vec![EXPECTED_FRAMES_SINCE_0_2],
            _ => vec![EXPECTED_FRAMES_SINCE_0_2, EXPECTED_FRAMES_SINCE_0_3],
        };
        let missing: Vec<&str> = EXPECTED_FRAMES
            .split(", ")
            .chain(version_specific.into_iter().flat_map(|frames| frames.split(", ")))
            .filter(|expected| !found_frames.contains(*expected))
            .collect();
        assert!(missing.is_empty(), "{missing:?} are not among {found_frames:?}");
    }
}
