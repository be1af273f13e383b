//! A backup that version 0.3.0 wrote must restore, because backups are the only way from that version to this one.
//!
//! `tools/cli/tests/backup-0.3` holds the backup of a cluster of two nodes, together with the output of some commands
//! on that cluster. If the test fails, fix the code and leave the files as they are.

use crate::clock::wait_for;
use crate::command::{ProgramOutput, TIDELOG_BIN, json_lines, run};
use crate::node::{self, Process, ProcessExt, free_address};
use crate::security::log_in;
use serde_json::Value;
use std::fs;
use std::process::Command;
use tempfile::TempDir;

/// The folder `backup`, as an archive.
const BACKUP: &[u8] = include_bytes!("../backup-0.3/backup.tar.gz");
/// The recorded commands, each with its exit code and output.
const RECORDED_COMMANDS: &str = include_str!("../backup-0.3/expected.jsonl");
/// The users in the backup, with their passwords.
const USERS: [(&str, &str); 2] = [("shop", "first-password"), ("later", "second-password")];
const NODES: [u64; 2] = [1, 2];

/// A directory with the unpacked backup, and with the configuration of a new cluster to restore it into.
struct RestoreTarget {
    dir: TempDir,
    /// The address of the first node.
    address: String,
}

impl RestoreTarget {
    fn new() -> RestoreTarget {
        let dir = TempDir::new().unwrap();
        tar::Archive::new(flate2::read::GzDecoder::new(BACKUP)).unpack(&dir).unwrap();
        let [first, second] = NODES.map(|_| free_address().to_string());
        for (id, address) in NODES.into_iter().zip([&first, &second]) {
            let config = format!(
                r#"
                profile = "laptop"
                node = {{ id = {id}, shards = 1, create = true, data_dir = "data{id}", listen = "{address}" }}
                wal = {{ segment_size = "16MiB", spare_segments = 1, budget = "64MiB" }}
                [cluster]
                name = "frozen"
                partitions = 1
                nodes = [{{ id = 1, address = "{first}" }}, {{ id = 2, address = "{second}" }}]
                "#
            );
            fs::write(dir.path().join(format!("{id}.toml")), config).unwrap();
        }
        RestoreTarget { dir, address: first }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(TIDELOG_BIN);
        command.args(line.split(' ')).current_dir(&self.dir).env("TIDELOG_CLUSTER", &self.address);
        command
    }

    /// Starts both nodes, and waits until every partition has a leader.
    fn serve(&self) -> [Process; 2] {
        let mut nodes = NODES.map(|id| node::spawn(self.command(&format!("serve --config {id}.toml"))));
        nodes.iter_mut().for_each(|node| _ = node.wait_ready());
        // Some commands give up early while a partition elects its leader.
        wait_for("the leaders", || (self.run_json("status").code == 0).then_some(()));
        nodes
    }

    /// Starts both nodes with a Kafka gateway, and asserts that only the recorded passwords are accepted. `serve`
    /// starts no gateway, because that would expire the recorded offsets of consumer groups as the recording gets
    /// older.
    fn assert_users_log_in(&self) {
        let mut nodes = NODES.map(|id| {
            let mut serve = self.command(&format!("serve --config {id}.toml"));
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

    fn run_ok(&self, line: &str) {
        let output = self.run_json(line);
        assert_eq!(output.code, 0, "{line}: {output:?}");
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

#[test]
fn backup_of_version_0_3_restores() {
    let target = RestoreTarget::new();
    target.run_ok("backup verify --from backup");
    let nodes = target.serve();
    target.run_ok("restore --from backup");
    json_lines(RECORDED_COMMANDS).iter().for_each(|expected| target.assert_replays(expected));
    drop(nodes);
    target.assert_users_log_in();
}
