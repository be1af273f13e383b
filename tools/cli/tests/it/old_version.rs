//! A directory, a peer or a client of version 0.3.0 gets an error that names the way across, and nothing is modified.
//!
//! `tools/cli/tests/version-0.3` holds bytes that version 0.3.0 wrote. If a test fails, fix the code and leave the
//! files as they are.

use crate::command::{ProgramOutput, TIDELOG_BIN, run};
use crate::node::{self, Process, ProcessExt, free_address, read_files};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use tempfile::TempDir;
use tidelog_local::{LocalLog, Options};
use tidelog_types::u32_at;

/// The data directory `node` and the local log `local`. To keep the archive small, the spare segments are left out, and
/// the zeros at the end of the other segments are cut off.
const DIRECTORIES: &[u8] = include_bytes!("../version-0.3/directories.tar.gz");
/// The first frame of a client.
const CLIENT_HELLO: &[u8] = include_bytes!("../version-0.3/client-hello.bin");
/// The first frame of a node that connects to its peer.
const PEER_HELLO: &[u8] = include_bytes!("../version-0.3/peer-hello.bin");
/// The response of a node to the first frame of this version.
const REJECTION: &[u8] = include_bytes!("../version-0.3/rejection.bin");

const WAY_ACROSS: [&str; 3] =
    ["Tidelog 0.3", "`tidelog backup create` with version 0.3", "`tidelog restore`"];

fn unpack_directories() -> TempDir {
    let dir = TempDir::new().unwrap();
    tar::Archive::new(flate2::read::GzDecoder::new(DIRECTORIES)).unpack(&dir).unwrap();
    dir
}

fn run_in(dir: &TempDir, line: &str) -> ProgramOutput {
    run(Command::new(TIDELOG_BIN).args(line.split(' ')).current_dir(dir), Vec::new())
}

/// Writes `node.toml` for node 1 of a cluster whose node 2 is at `peer`. Returns the address of node 1.
fn write_config(dir: &TempDir, peer: SocketAddr) -> SocketAddr {
    let address = free_address();
    let config = format!(
        r#"
        profile = "laptop"
        node = {{ id = 1, shards = 1, create = true, data_dir = "node" }}
        [cluster]
        name = "frozen"
        partitions = 1
        nodes = [{{ id = 1, address = "{address}" }}, {{ id = 2, address = "{peer}" }}]
        "#
    );
    std::fs::write(dir.path().join("node.toml"), config).unwrap();
    address
}

/// Starts a node on a new data directory, and waits until it listens. Returns it with its address.
fn start_node(dir: &TempDir, peer: SocketAddr) -> (Process, SocketAddr) {
    let address = write_config(dir, peer);
    let mut serve = Command::new(TIDELOG_BIN);
    serve.args(["serve", "--config", "node.toml"]).current_dir(dir);
    let node = node::spawn(serve);
    crate::clock::wait_for("the node's port", || TcpStream::connect(address).ok());
    (node, address)
}

/// Listens like a node of 0.3.0, which rejects every connection of this version.
fn start_old_node() -> SocketAddr {
    let listener = TcpListener::bind(free_address()).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            // Closing the connection with unread bytes would reset it.
            _ = stream.write_all(REJECTION).and_then(|()| stream.read_to_end(&mut Vec::new()));
        }
    });
    address
}

/// Sends `hello`, and returns the reason in the response, which must be a rejection that version 0.3.0 can read.
fn rejection_reason(address: SocketAddr, hello: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(hello).unwrap();
    let mut header = [0; 64];
    stream.read_exact(&mut header).unwrap();
    assert_eq!(header[4..12], REJECTION[4..12], "the magic, the version, the kind and the flags");
    assert_eq!(header[20..], REJECTION[20..64], "the length of the payload, and the fields");
    assert_eq!(u32_at(&header, 0), crc32c::crc32c(&header[4..]));
    let reason_len = u32_at(&header, 12) as usize;
    let mut meta = vec![0; reason_len.next_multiple_of(64)];
    stream.read_exact(&mut meta).unwrap();
    assert_eq!(u32_at(&header, 16), crc32c::crc32c(&meta));
    String::from_utf8(meta[..reason_len].to_vec()).unwrap()
}

#[test]
fn data_directory_of_version_0_3_is_rejected_unmodified() {
    let dir = unpack_directories();
    write_config(&dir, free_address());
    let files_before = read_files(dir.path());
    for line in [
        "serve --config node.toml",
        "serve --dev --dir node",
        "init --config node.toml",
        "dev --dir node",
        "demo --dir node",
        "doctor --config node.toml",
        "doctor --dir node",
        "node adopt node",
        "wal verify node",
        "wal dump node",
        "wal dump node/shard-0000",
        "wal repair node",
        "wal repair node --apply",
    ] {
        run_in(&dir, line).assert_failure(1, &WAY_ACROSS);
        assert!(read_files(dir.path()) == files_before, "`{line}` has modified the directory");
    }
}

#[test]
fn local_log_of_version_0_3_is_rejected_unmodified() {
    let dir = unpack_directories();
    let files_before = read_files(dir.path());
    let local = dir.path().join("local");
    let errors = [
        LocalLog::open(Options::new(&local)).wait().err(),
        tidelog_local::salvage::survey(&local).err(),
        tidelog_local::salvage::copy(&local, dir.path().join("copy")).err(),
    ];
    for error in errors {
        assert!(matches!(error, Some(tidelog_local::Error::OldVersion { .. })), "{error:?}");
    }
    for line in
        ["wal verify local", "wal dump local", "wal repair local", "wal repair local --apply --into copy"]
    {
        run_in(&dir, line).assert_failure(1, &["Tidelog 0.3", "write them to a new log"]);
    }
    assert!(read_files(dir.path()) == files_before, "the directory is not modified");
    assert!(!dir.path().join("copy").exists());
}

#[test]
fn client_and_peer_of_version_0_3_can_read_why_they_are_rejected() {
    let dir = TempDir::new().unwrap();
    let (node, address) = start_node(&dir, free_address());
    let reason = rejection_reason(address, CLIENT_HELLO);
    assert!(reason.contains("Tidelog 0.3") && reason.contains("upgrade the client"), "{reason}");
    node.wait_logged(&["upgrade the client"]);
    let reason = rejection_reason(address, PEER_HELLO);
    assert!(WAY_ACROSS.iter().all(|part| reason.contains(part)), "{reason}");
    node.wait_logged(&WAY_ACROSS);
}

#[test]
fn node_that_connects_to_version_0_3_logs_the_way_across() {
    let dir = TempDir::new().unwrap();
    let (node, _) = start_node(&dir, start_old_node());
    node.wait_logged(&WAY_ACROSS);
}

/// An operator who attempts a rolling upgrade would otherwise be advised to start a node that is running.
#[test]
fn health_names_the_way_across_if_only_one_node_has_version_0_3() {
    let dir = TempDir::new().unwrap();
    let old_node = start_old_node();
    let (_node, address) = start_node(&dir, old_node);
    crate::clock::wait_for("the way across in the findings", || {
        let findings = run_in(&dir, &format!("health --wait 0s --cluster {address},{old_node}")).stdout;
        WAY_ACROSS.iter().all(|part| findings.contains(part)).then_some(())
    });
}

#[test]
fn client_that_connects_to_version_0_3_reports_the_way_across() {
    let line = format!("log list --cluster {}", start_old_node());
    run_in(&TempDir::new().unwrap(), &line).assert_failure(1, &WAY_ACROSS);
}
