//! Every build must read what each release wrote: data directories, a backup and frames. Of version 0.1 it must refuse the
//! directories, the peers and the operators' orders.
//!
//! `tools/cli/tests/frozen/record` made the files. If a test here fails, correct the program and leave the files as they are.

use crate::clock::wait_for;
use crate::command::{PROGRAM, ProgramOutput, run};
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

/// Version 0.1 had a kind of frame and a code of an answer for each order. They must not get another meaning.
const RETIRED_KINDS: [u8; 10] = [36, 37, 38, 39, 40, 41, 42, 43, 47, 56];
const RETIRED_ANSWERS: [u8; 8] = [3, 5, 6, 7, 8, 9, 12, 15];
const NODES: [&str; 2] = ["data1", "data2"];

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path())
}

/// The unpacked files of one release.
struct Release {
    is_first: bool,
    dir: TempDir,
    address: String,
    expected: Vec<Value>,
}

impl Release {
    fn all() -> Vec<Release> {
        let folders = entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/frozen"));
        let all: Vec<Release> = folders.filter(|path| path.is_dir()).map(Release::unpack).collect();
        assert!(all.len() >= 2, "a release is missing");
        all
    }

    fn unpack(folder: PathBuf) -> Release {
        let (dir, archive) =
            (TempDir::new().unwrap(), fs::File::open(folder.join("recorded.tar.gz")).unwrap());
        tar::Archive::new(flate2::read::GzDecoder::new(archive)).unpack(&dir).unwrap();
        let [address, second] = NODES.map(|_| free_address().to_string());
        for config in NODES.map(|node| dir.path().join(format!("{node}.toml"))) {
            let text = fs::read_to_string(&config).unwrap();
            fs::write(config, text.replace("127.63.0.1:7101", &address).replace("127.63.0.1:7102", &second))
                .unwrap();
        }
        let expected =
            crate::command::json_lines(&fs::read_to_string(folder.join("expected.jsonl")).unwrap());
        Release { is_first: folder.ends_with("0.1"), dir, address, expected }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(PROGRAM);
        command.args(line.split(' ')).current_dir(&self.dir).env("TIDELOG_CLUSTER", &self.address);
        command
    }

    fn serve(&self) -> [Process; 2] {
        let start = |node| node::spawn(self.command(&format!("serve --config {node}.toml")));
        let mut nodes = NODES.map(start);
        nodes.iter_mut().for_each(|node| _ = node.wait_ready());
        // Some commands give up early while a partition elects its leader.
        wait_for("the leaders", || (self.said("status").code == 0).then_some(()));
        nodes
    }

    fn said(&self, line: &str) -> ProgramOutput {
        run(&mut self.command(&format!("{line} --output json")), b"again\n".to_vec())
    }

    fn done(&self, line: &str) -> Vec<Value> {
        let said = self.said(line);
        assert_eq!(said.code, 0, "{line}: {said:?}");
        said.json()
    }

    /// Gives a recorded command again.
    fn compare(&self, expected: &Value) {
        let said = self.said(expected["command"].as_str().unwrap());
        let is_same = expected["code"] == said.code && includes(&said.json().into(), &expected["lines"]);
        assert!(is_same, "expected {expected}\nfound {said:?}");
    }
}

/// Whether two values are equal, apart from fields that a later version has added.
fn includes(found: &Value, expected: &Value) -> bool {
    match (found, expected) {
        (_, Value::Object(fields)) => {
            fields.iter().all(|(name, value)| found.get(name).is_some_and(|found| includes(found, value)))
        }
        (Value::Array(found), Value::Array(items)) => {
            found.len() == items.len() && found.iter().zip(items).all(|(found, item)| includes(found, item))
        }
        _ => found == expected,
    }
}

/// The content of all files below a path, but for the lock with the id of its last holder.
fn files(path: &Path) -> BTreeSet<(PathBuf, Vec<u8>)> {
    match path.is_dir() {
        true => entries(path).filter(|path| !path.ends_with("LOCK")).flat_map(|path| files(&path)).collect(),
        false => [(path.into(), fs::read(path).unwrap())].into(),
    }
}

fn points_to_a_restore(message: &str) -> bool {
    message.contains("`tidelog backup create`") && message.contains("`tidelog restore`")
}

#[test]
fn a_node_goes_on_with_the_directory_of_each_release() {
    for release in Release::all().into_iter().filter(|it| !it.is_first) {
        release.done("wal verify data1");
        let nodes = release.serve();
        release.expected.iter().for_each(|expected| release.compare(expected));
        release.done("append --log orders --session import --first-sequence 8");
        for node in nodes {
            node.signal(nix::sys::signal::SIGKILL);
            // A node also starts without its checkpoints and its small files. Only its log shows that.
            let (_, log) = node.wait_end();
            assert!(log.contains("from the checkpoint") && !log.contains("damaged"), "{log}");
        }
        release.done("wal verify data1");
    }
}

/// Regression: `verify` took the owner of a WAL from its segments, and a start takes it from the identity file.
#[test]
fn verify_and_start_reject_the_wal_of_another_node() {
    for release in Release::all().into_iter().filter(|it| !it.is_first) {
        let [own, other] = NODES.map(|node| release.dir.path().join(node).join("shard-0000"));
        fs::remove_dir_all(&own).unwrap();
        fs::rename(other, own).unwrap();
        let [verified, started] = ["wal verify data1", "serve --config data1.toml"]
            .map(|line| run(&mut release.command(line), Vec::new()));
        let reason = verified.stdout.lines().find_map(|line| line.strip_prefix("  not to be opened: "));
        assert_eq!((verified.code, started.code), (1, 1), "{verified:?}");
        assert!(reason.is_some_and(|it| started.stderr.contains(it)), "{verified:?} {started:?}");
    }
}

/// The example `raft_log` has written it.
#[test]
fn the_local_log_of_each_release_opens() {
    for release in Release::all().into_iter().filter(|it| !it.is_first) {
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
fn a_directory_of_an_earlier_format_is_refused_untouched() {
    for release in Release::all().into_iter().filter(|it| it.is_first) {
        let directory = release.dir.path().join("data1");
        let before = files(&directory);
        for line in [
            "serve --config data1.toml",
            "node adopt data1",
            "wal verify data1",
            "wal dump data1",
            "wal repair data1",
        ] {
            let said = run(&mut release.command(line), Vec::new());
            assert!(said.code == 1 && points_to_a_restore(&said.stderr), "{line}: {said:?}");
            assert!(files(&directory) == before, "{line} has changed the directory");
        }
    }
}

#[test]
fn the_backup_of_each_release_is_restored() {
    for release in Release::all() {
        release.done("backup verify --from backup");
        for node in NODES {
            fs::remove_dir_all(release.dir.path().join(node)).unwrap();
        }
        let _nodes = release.serve();
        release.done("restore --from backup");
        for expected in release.expected.iter().filter(|expected| expected["restored"] == true) {
            release.compare(expected);
        }
    }
}

/// The user's records in a run of entries.
fn texts(entries: &[u8]) -> Vec<String> {
    let entries = tidelog_types::record::records(entries).map(Result::unwrap);
    entries.flat_map(|(_, header, payload)| header.batch.records(payload)).map(text).collect()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into()
}

/// Decodes a whole frame, and returns parts of its content. Requests and answers must encode to the same bytes again.
fn content(header: &FrameHeader, frame: &[u8], is_first: bool) -> Result<Vec<String>, WireError> {
    let (meta, payload) = frame[wire::HEADER_BYTES..].split_at(header.meta_padded());
    header.check_meta(meta)?;
    let meta = &meta[..header.meta_len as usize];
    let payload = payload[..header.payload_len as usize].to_vec().into();
    let mut parts = Vec::new();
    match header.kind {
        FrameKind::Keepalive => {}
        FrameKind::Hello if is_first => {
            assert!(points_to_a_restore(&wire::PeerHello::decode(header, meta).unwrap_err().to_string()));
        }
        FrameKind::Refused => parts.push(format!("{:?}", wire::Refusal::decode(header, meta)?.code)),
        // A peer of that version does not get so far.
        FrameKind::Messages | FrameKind::Append | FrameKind::Fetched | FrameKind::ShardHeartbeat
            if is_first => {}
        FrameKind::Hello => {
            let hello = wire::PeerHello::decode(header, meta)?.hello;
            parts.push(format!("node {} of {}", hello.node, hello.cluster_name));
        }
        FrameKind::Messages => wire::decode_messages(meta).try_for_each(|message| message.map(drop))?,
        FrameKind::Append => {
            for append in wire::decode_appends(meta, payload) {
                parts.extend(texts(&append?.1));
            }
        }
        FrameKind::Fetched => _ = wire::decode_fetched(meta)?,
        FrameKind::ShardHeartbeat => _ = wire::decode_shard_heartbeat(header, meta)?,
        FrameKind::ClientHello => parts.push(wire::decode_client_hello(header, meta)?),
        FrameKind::ServerHello => {
            parts.push(format!("node {}", wire::ServerHello::decode(header, meta)?.node))
        }
        FrameKind::Answers => {
            let mut rest = meta;
            while !rest.is_empty() {
                let bytes = rest.split_off(..32 + (u32_at(rest, 12) as usize).next_multiple_of(8)).unwrap();
                let answer = wire::answers(bytes).next().unwrap();
                if RETIRED_ANSWERS.contains(&bytes[8]) {
                    assert!(answer.is_err(), "{answer:?}");
                    continue;
                }
                let (answer, mut again) = (answer?, Vec::new());
                wire::encode_answer(&mut again, answer.number, &answer.response);
                assert_eq!(again, bytes);
                if let Ok(Reply::Appended { offsets, .. }) = answer.response {
                    parts.push(format!("appended {}..{}", offsets.start, offsets.end));
                }
            }
        }
        FrameKind::Records => {
            if let Ok(Reply::Records(read)) = wire::decode_records(header, meta, payload)?.response {
                parts.push(texts(&read.records.concat()).join(" "));
            }
        }
        FrameKind::StatusAnswer => {
            if let Ok(Reply::Status(status)) = wire::decode_status(header, meta)?.response {
                parts.push(format!("node {} at {}", status.node, status.address));
            }
        }
        _ => {
            let call = wire::decode_request(header, meta, payload)?;
            assert_eq!(wire::encode_request(call.number, &call.request), frame);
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

/// Kinds of frames, and content, that the lines `TALK` of the script cause.
const TALK: &str = "Hello, ClientHello other, Refused, ServerHello node 1, AppendRequest plain, \
    AppendRequest in-session, AppendIf conditional, Answers appended 2..3, Records plain in-session conditional, \
    Command greeting = hello, StatusAnswer node 2 at 127.63.0.1:7102, OpenSession, Read, Status, \
    Query, Routes, Operate, Export, Import";
const TALK_SINCE_0_2: &str = "Hello node 2 of frozen, Messages, ShardHeartbeat, Append plain, Append in-session, Append conditional, Admin";

#[test]
fn the_frames_of_each_release_are_understood() {
    for release in Release::all() {
        let mut found = BTreeSet::new();
        for path in entries(&release.dir.path().join("frames")) {
            let mut stream = &fs::read(&path).unwrap()[..];
            while !stream.is_empty() {
                if RETIRED_KINDS.contains(&stream[9]) {
                    assert_eq!(FrameHeader::decode(stream), Err(WireError::Kind(stream[9])));
                    stream = &stream[wire::HEADER_BYTES + wire::padded(u32_at(stream, 20) as usize)..];
                    found.insert("retired".to_owned());
                    continue;
                }
                let header = FrameHeader::decode(stream).unwrap().expect("a whole header");
                let frame = stream.split_off(..header.frame_bytes()).expect("a whole frame");
                let parts = content(&header, frame, release.is_first)
                    .unwrap_or_else(|e| panic!("{path:?}, {header:?}: {e}"));
                found.insert(format!("{:?}", header.kind));
                found.extend(parts.iter().map(|part| format!("{:?} {part}", header.kind)));
            }
        }
        let more = if release.is_first { "retired" } else { TALK_SINCE_0_2 };
        let missing: Vec<&str> =
            TALK.split(", ").chain(more.split(", ")).filter(|said| !found.contains(*said)).collect();
        assert!(missing.is_empty(), "{missing:?} are not among {found:?}");
    }
}
