//! Compatibility tests: every build must read what each past release wrote, namely data directories, a backup and
//! network frames. The exception is version 0.1, whose data directories, peers and admin requests must be rejected.
//!
//! The script `tools/cli/tests/frozen/record` recorded the files. If a test here fails, fix the code and leave the
//! files as they are.

use crate::clock::wait_for;
use crate::command::{ProgramOutput, TIDELOG_BIN, run};
use crate::node::{self, Process, ProcessExt, free_address};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;
use tidelog::internal::request::{Read, Reply, Request, Write};
use tidelog_net::internal::wire::{self, FrameHeader, FrameKind, WireError};
use tidelog_types::u32_at;

/// Version 0.1 had a frame kind and a response code for each admin request. These numbers must never be reused.
const RETIRED_KINDS: [u8; 10] = [36, 37, 38, 39, 40, 41, 42, 43, 47, 56];
const RETIRED_RESPONSE_CODES: [u8; 8] = [3, 5, 6, 7, 8, 9, 12, 15];
const NODES: [&str; 2] = ["data1", "data2"];

fn dir_entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path())
}

/// The unpacked files of one release.
struct Release {
    is_v0_1: bool,
    dir: TempDir,
    address: String,
    expected: Vec<Value>,
}

impl Release {
    fn all() -> Vec<Release> {
        let folders = dir_entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/frozen"));
        let all: Vec<Release> = folders.filter(|path| path.is_dir()).map(Release::unpack).collect();
        assert!(all.len() >= 2, "a release is missing");
        all
    }

    fn unpack(folder: PathBuf) -> Release {
        let (dir, archive) =
            (TempDir::new().unwrap(), fs::File::open(folder.join("recorded.tar.gz")).unwrap());
        tar::Archive::new(flate2::read::GzDecoder::new(archive)).unpack(&dir).unwrap();
        let [address, second_address] = NODES.map(|_| free_address().to_string());
        for config in NODES.map(|node| dir.path().join(format!("{node}.toml"))) {
            let text = fs::read_to_string(&config).unwrap();
            fs::write(
                config,
                text.replace("127.63.0.1:7101", &address).replace("127.63.0.1:7102", &second_address),
            )
            .unwrap();
        }
        let expected =
            crate::command::json_lines(&fs::read_to_string(folder.join("expected.jsonl")).unwrap());
        Release { is_v0_1: folder.ends_with("0.1"), dir, address, expected }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(TIDELOG_BIN);
        command.args(line.split(' ')).current_dir(&self.dir).env("TIDELOG_CLUSTER", &self.address);
        command
    }

    fn serve(&self) -> [Process; 2] {
        let start = |node| node::spawn(self.command(&format!("serve --config {node}.toml")));
        let mut nodes = NODES.map(start);
        nodes.iter_mut().for_each(|node| _ = node.wait_ready());
        // Some commands give up early while a partition elects its leader.
        wait_for("the leaders", || (self.run_json("status").code == 0).then_some(()));
        nodes
    }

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
        let is_same = expected["code"] == output.code && includes(&output.json().into(), &expected["lines"]);
        assert!(is_same, "expected {expected}\nfound {output:?}");
    }
}

/// Whether two values are equal, apart from fields that a later version has added.
fn includes(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (_, Value::Object(fields)) => {
            fields.iter().all(|(name, value)| actual.get(name).is_some_and(|actual| includes(actual, value)))
        }
        (Value::Array(actual), Value::Array(items)) => {
            actual.len() == items.len()
                && actual.iter().zip(items).all(|(actual, item)| includes(actual, item))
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
    for release in Release::all().into_iter().filter(|it| !it.is_v0_1) {
        release.run_ok("wal verify data1");
        let nodes = release.serve();
        release.expected.iter().for_each(|expected| release.assert_replays(expected));
        release.run_ok("append --log orders --session import --first-sequence 8");
        for node in nodes {
            node.signal(nix::sys::signal::SIGKILL);
            // A node would also start if it could not use its checkpoints or its auxiliary files, so only its log shows
            // that it did use them.
            let (_, log) = node.wait_exit();
            assert!(
                log.contains("from the checkpoint") && !log.contains("damaged") && !log.contains("corrupt"),
                "{log}"
            );
        }
        release.run_ok("wal verify data1");
    }
}

/// Regression: `verify` took the owner of a WAL from its segments, whereas startup takes it from the identity file.
#[test]
fn verify_and_start_reject_wal_of_another_node() {
    for release in Release::all().into_iter().filter(|it| !it.is_v0_1) {
        let [own_wal, other_wal] = NODES.map(|node| release.dir.path().join(node).join("shard-0000"));
        fs::remove_dir_all(&own_wal).unwrap();
        fs::rename(other_wal, own_wal).unwrap();
        let [verify_output, serve_output] = ["wal verify data1", "serve --config data1.toml"]
            .map(|line| run(&mut release.command(line), Vec::new()));
        let reason = verify_output.stdout.lines().find_map(|line| line.strip_prefix("  not to be opened: "));
        assert_eq!((verify_output.code, serve_output.code), (1, 1), "{verify_output:?}");
        assert!(
            reason.is_some_and(|it| serve_output.stderr.contains(it)),
            "{verify_output:?} {serve_output:?}"
        );
    }
}

/// The recorded log was written by the example `raft_log`.
#[test]
fn local_log_of_each_release_opens() {
    for release in Release::all().into_iter().filter(|it| !it.is_v0_1) {
        let mut options = tidelog_local::Options::new(release.dir.path().join("local"));
        options.segment_bytes = 1 << 20;
        let log = tidelog_local::LocalLog::open(options).unwrap();
        assert_eq!(log.groups().unwrap(), [7, 8]);
        assert_eq!(log.get(7, "vote").unwrap(), Some(b"node 2".to_vec()));
        assert_eq!(log.read(7, log.bounds(7).unwrap(), usize::MAX).wait().unwrap(), ["second", "other"]);
        log.close().unwrap();
    }
}

#[test]
fn directory_of_earlier_format_is_rejected_untouched() {
    for release in Release::all().into_iter().filter(|it| it.is_v0_1) {
        let directory = release.dir.path().join("data1");
        let before = read_files(&directory);
        for line in [
            "serve --config data1.toml",
            "node adopt data1",
            "wal verify data1",
            "wal dump data1",
            "wal repair data1",
        ] {
            let output = run(&mut release.command(line), Vec::new());
            assert!(output.code == 1 && suggests_backup_and_restore(&output.stderr), "{line}: {output:?}");
            assert!(read_files(&directory) == before, "{line} has changed the directory");
        }
    }
}

#[test]
fn backup_of_each_release_restores() {
    for release in Release::all() {
        release.run_ok("backup verify --from backup");
        for node in NODES {
            fs::remove_dir_all(release.dir.path().join(node)).unwrap();
        }
        let _nodes = release.serve();
        release.run_ok("restore --from backup");
        for expected in release.expected.iter().filter(|expected| expected["restored"] == true) {
            release.assert_replays(expected);
        }
    }
}

/// Returns the user records in a sequence of encoded entries, as text.
fn record_texts(entries: &[u8]) -> Vec<String> {
    let entries = tidelog_types::record::records(entries).map(Result::unwrap);
    entries.flat_map(|(_, header, payload)| header.batch.records(payload)).map(text).collect()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into()
}

/// Decodes a complete frame, and returns descriptions of parts of its content. Asserts that requests and responses
/// re-encode to the same bytes.
fn describe_frame(header: &FrameHeader, frame: &[u8], is_v0_1: bool) -> Result<Vec<String>, WireError> {
    let (meta, payload) = frame[wire::HEADER_BYTES..].split_at(header.meta_padded());
    header.check_meta(meta)?;
    let meta = &meta[..header.meta_len as usize];
    let payload = payload[..header.payload_len as usize].to_vec().into();
    let mut parts = Vec::new();
    match header.kind {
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
        FrameKind::Messages => wire::decode_messages(meta).try_for_each(|message| message.map(drop))?,
        FrameKind::Append => {
            for append in wire::decode_appends(meta, payload) {
                parts.extend(record_texts(&append?.1));
            }
        }
        FrameKind::Fetched => _ = wire::decode_fetched(meta)?,
        FrameKind::ShardHeartbeat => _ = wire::decode_shard_heartbeat(header, meta)?,
        FrameKind::ClientHello => parts.push(wire::decode_client_hello(header, meta)?),
        FrameKind::ServerHello => {
            parts.push(format!("node {}", wire::ServerHello::decode(header, meta)?.node))
        }
        FrameKind::Responses => {
            let mut rest = meta;
            while !rest.is_empty() {
                let bytes = rest.split_off(..32 + (u32_at(rest, 12) as usize).next_multiple_of(8)).unwrap();
                let decoded = wire::decode_responses(bytes).next().unwrap();
                if RETIRED_RESPONSE_CODES.contains(&bytes[8]) {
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
        _ => {
            let call = wire::decode_request(header, meta, payload)?;
            assert_eq!(wire::encode_request(call.request_id, &call.request), frame);
            match call.request {
                Request::Write(Write::Append { batch, .. }) => parts.extend(batch.records().map(text)),
                Request::Read(Read::Query { query, .. }) => {
                    _ = tidelog_metadata::Query::decode(&query).expect("a query")
                }
                Request::Write(Write::Command { command }) => {
                    let command = tidelog_metadata::Command::decode(&command).expect("a command");
                    if let tidelog_metadata::Command::Put { key, value, .. } = command {
                        parts.push(format!("{} = {}", text(&key), text(&value)));
                    }
                }
                _ => {}
            }
        }
    }
    Ok(parts)
}

/// The frame kinds and contents that the commands in `EXPECTED_FRAMES`, in the `record` script, produce.
const EXPECTED_FRAMES: &str = "Hello, ClientHello other, Rejected, ServerHello node 1, AppendRequest plain, \
    AppendRequest in-session, AppendIf conditional, Responses appended 2..3, Records plain in-session conditional, \
    Command greeting = hello, StatusResponse node 2 at 127.63.0.1:7102, OpenSession, Read, Status, \
    Query, Routes, Operate, Export, Import";
const EXPECTED_FRAMES_SINCE_0_2: &str = "Hello node 2 of frozen, Messages, ShardHeartbeat, Append plain, Append in-session, Append conditional, Admin";

#[test]
fn frames_of_each_release_decode() {
    for release in Release::all() {
        let mut found = BTreeSet::new();
        for path in dir_entries(&release.dir.path().join("frames")) {
            let mut stream = &fs::read(&path).unwrap()[..];
            while !stream.is_empty() {
                if RETIRED_KINDS.contains(&stream[9]) {
                    assert_eq!(FrameHeader::decode(stream), Err(WireError::Kind(stream[9])));
                    stream = &stream[wire::HEADER_BYTES + wire::padded(u32_at(stream, 20) as usize)..];
                    found.insert("retired".to_owned());
                    continue;
                }
                let header = FrameHeader::decode(stream).unwrap().expect("a complete header");
                let frame = stream.split_off(..header.frame_bytes()).expect("a complete frame");
                let parts = describe_frame(&header, frame, release.is_v0_1)
                    .unwrap_or_else(|e| panic!("{path:?}, {header:?}: {e}"));
                found.insert(format!("{:?}", header.kind));
                found.extend(parts.iter().map(|part| format!("{:?} {part}", header.kind)));
            }
        }
        let version_specific = if release.is_v0_1 { "retired" } else { EXPECTED_FRAMES_SINCE_0_2 };
        let missing: Vec<&str> = EXPECTED_FRAMES
            .split(", ")
            .chain(version_specific.split(", "))
            .filter(|expected| !found.contains(*expected))
            .collect();
        assert!(missing.is_empty(), "{missing:?} are not among {found:?}");
    }
}
