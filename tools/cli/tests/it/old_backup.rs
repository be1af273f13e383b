//! A backup that version 0.3.0 wrote must restore, because backups are the only way from that version to this one.
//!
//! `tools/cli/tests/backup-0.3` holds two destinations that this version wrote, and the output of some commands on the
//! cluster of the first. If a test fails, fix the code and leave the backups and the recorded values as they are.

use crate::clock::wait_for;
use crate::command::{ProgramOutput, TIDELOG_BIN, json_lines, run};
use crate::node::{self, Process, ProcessExt, free_address, read_files};
use crate::security::log_in;
use serde_json::{Value, json};
use std::fs;
use std::io::{Cursor, Read};
use std::process::Command;
use tempfile::TempDir;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot};
use tidelog::{Config, ConsistencyLevel, Engine, StateMachine};
use tidelog_client::{Client, ClientOptions};

/// The folder `backup`, with one backup of a cluster of two nodes. It has native logs, a compacted topic, the offsets of
/// a consumer group, metadata keys, users and permissions.
const BACKUP: &[u8] = include_bytes!("../backup-0.3/backup.tar.gz");
/// The folder `backup`, with the backups of one node that ran the example `kv`, whose log has a state machine:
///
/// 1. The records `a=1`, `b=2` and `c=3` were appended, and backup 1 was taken.
/// 2. The records `a=4` and `d=5` were appended, and backup 2 was taken. A prune, number 3, removed backup 1.
/// 3. The log `timed` was created, `e=6` was appended, the first four records were trimmed, and a cursor was set.
/// 4. Backup 4 was taken. The records `f=7` and `b=8` were appended after it had copied the snapshot.
const STATE_MACHINE_BACKUP: &[u8] = include_bytes!("../backup-0.3/state-machine.tar.gz");
/// A time between backup 2 and the record `e=6`.
const AFTER_BACKUP_2: &str = "2027-01-04T18:44:38.700Z";
/// The recorded commands, each with its exit code and output.
const RECORDED_COMMANDS: &str = include_str!("../backup-0.3/expected.jsonl");
/// The users in the backup, with their passwords.
const USERS: [(&str, &str); 2] = [("shop", "first-password"), ("later", "second-password")];
const NODES: [u64; 2] = [1, 2];

/// A directory with unpacked recordings, and with the configuration of a cluster of two nodes. The cluster is new,
/// unless the recordings contain its data directories.
pub(crate) struct Recording {
    pub(crate) dir: TempDir,
    /// The address of the first node.
    pub(crate) address: String,
}

impl Recording {
    pub(crate) fn new(archives: &[&[u8]]) -> Recording {
        let dir = TempDir::new().unwrap();
        for &archive in archives {
            tar::Archive::new(flate2::read::GzDecoder::new(archive)).unpack(&dir).unwrap();
        }
        let [first, second] = NODES.map(|_| free_address().to_string());
        for (id, address) in NODES.into_iter().zip([&first, &second]) {
            let config = format!(
                r#"
                profile = "laptop"
                wal = {{ segment_size = "16MiB", spare_segments = 1, budget = "64MiB" }}
                [node]
                id = {id}
                shards = 1
                create = true
                reject_copied_dir = false
                data_dir = "data{id}"
                listen = "{address}"
                [cluster]
                name = "frozen"
                partitions = 1
                nodes = [{{ id = 1, address = "{first}" }}, {{ id = 2, address = "{second}" }}]
                "#
            );
            fs::write(dir.path().join(format!("{id}.toml")), config).unwrap();
        }
        Recording { dir, address: first }
    }

    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = Command::new(TIDELOG_BIN);
        command.args(line.split(' ')).current_dir(&self.dir).env("TIDELOG_CLUSTER", &self.address);
        command
    }

    /// Starts both nodes, and waits until every partition has a leader.
    pub(crate) fn serve(&self) -> [Process; 2] {
        let mut nodes = NODES.map(|id| node::spawn(self.command(&format!("serve --config {id}.toml"))));
        nodes.iter_mut().for_each(|node| _ = node.wait_ready());
        // Some commands give up early while a partition elects its leader.
        wait_for("the leaders", || (self.run_json("status").code == 0).then_some(()));
        nodes
    }

    /// Starts both nodes in this process. Every log but `default` and `timed` gets a state machine.
    fn serve_with_state_machines(&self) -> [Engine; 2] {
        let engines = NODES.map(|id| {
            let mut config = Config::load(self.dir.path().join(format!("{id}.toml"))).unwrap();
            config.node.data_dir = self.dir.path().join(format!("data{id}"));
            let machines = tidelog::machines(|partition| {
                (!["default", "timed"].contains(&partition.log.as_str())).then(Transcript::default)
            });
            tidelog::open_with(config, machines).wait().unwrap()
        });
        wait_for("the leaders", || (self.run_json("status").code == 0).then_some(()));
        engines
    }

    /// Asserts that the state machine of `log` has the `expected` lines.
    fn assert_state(&self, log: &str, expected: &[&str]) {
        let client = Client::connect(ClientOptions::at(vec![self.address.parse().unwrap()])).unwrap();
        let partition = client.cluster().open_log(log).wait().unwrap().partition(0);
        let state = partition.query("", ConsistencyLevel::Linearizable).wait().unwrap();
        assert_eq!(Vec::from_iter(str::from_utf8(&state).unwrap().lines()), expected, "{log}");
    }

    /// Starts both nodes with a Kafka gateway, and asserts that only the recorded passwords are accepted. `serve`
    /// starts no gateway, because that would expire the recorded offsets of consumer groups as the recording gets
    /// older.
    pub(crate) fn assert_users_log_in(&self) {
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
    pub(crate) fn run_json(&self, line: &str) -> ProgramOutput {
        run(&mut self.command(&format!("{line} --output json")), b"again\n".to_vec())
    }

    pub(crate) fn run_ok(&self, line: &str) {
        let output = self.run_json(line);
        assert_eq!(output.code, 0, "{line}: {output:?}");
    }

    /// Runs a recorded command again, and asserts that its exit code and output match the recording.
    pub(crate) fn assert_replays(&self, expected: &Value) {
        let output = self.run_json(expected["command"].as_str().unwrap());
        let matches_recording =
            expected["code"] == output.code && contains_expected(&output.json().into(), &expected["lines"]);
        assert!(matches_recording, "expected {expected}\nfound {output:?}");
    }
}

/// A state machine whose state is the snapshot that it has installed, followed by one line for each record that it has
/// applied since. A record that is applied twice or not at all therefore shows in the state.
#[derive(Default)]
struct Transcript(Vec<u8>);

impl StateMachine for Transcript {
    fn apply(&mut self, batch: &[Entry<'_>], _: &mut Results) -> state_machine::Result<()> {
        for record in batch.iter().flat_map(Entry::records) {
            self.0.extend([record, b"\n"].concat());
        }
        Ok(())
    }

    fn query(&self, _: &[u8]) -> state_machine::Result<Vec<u8>> {
        Ok(self.0.clone())
    }

    fn snapshot(&mut self) -> state_machine::Result<Snapshot> {
        Ok(Box::new(Cursor::new(self.0.clone())))
    }

    fn install(&mut self, _: Applied, snapshot: &mut dyn Read) -> state_machine::Result<()> {
        self.0.clear();
        snapshot.read_to_end(&mut self.0)?;
        Ok(())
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
    let target = Recording::new(&[BACKUP]);
    target.run_ok("backup verify --from backup");
    let nodes = target.serve();
    target.run_ok("restore --from backup");
    json_lines(RECORDED_COMMANDS).iter().for_each(|expected| target.assert_replays(expected));
    drop(nodes);
    target.assert_users_log_in();
}

#[test]
fn state_machine_of_version_0_3_restores() {
    let target = Recording::new(&[STATE_MACHINE_BACKUP]);
    let _nodes = target.serve_with_state_machines();
    target.run_ok("restore --from backup");
    // The first five lines are the snapshot, and the other two are the records after it.
    target.assert_state("kv", &["a=4", "b=2", "c=3", "d=5", "e=6", "f=7", "b=8"]);
    let expect =
        |command, lines| target.assert_replays(&json!({ "command": command, "code": 0, "lines": lines }));
    expect(
        "read kv",
        json!([
            { "offset": 4, "timestamp_ms": 1_799_088_270_697_u64, "payload": "ZD01" },
            { "offset": 5, "timestamp_ms": 1_799_088_278_740_u64, "payload": "ZT02" },
            { "offset": 6, "timestamp_ms": 1_799_088_280_064_u64, "payload": "Zj03" },
            { "offset": 7, "timestamp_ms": 1_799_088_280_133_u64, "payload": "Yj04" },
            { "end": 8 },
        ]),
    );
    expect("cursor list kv", json!([{ "name": "reader", "offset": 5 }]));
    let kv_settings = json!({ "until_snapshotted": true, "retention_age_ms": null, "retention_bytes": null });
    let timed_settings = json!({
        "until_snapshotted": false,
        "retention_age_ms": 7 * 24 * 3_600_000,
        "retention_bytes": 1 << 30,
        "quota_bytes": 2_u64 << 30,
        "record_bytes_max": 64 << 10,
        "suspended": "retention",
    });
    expect(
        "log list",
        json!([
            { "name": "default" },
            { "name": "kv", "settings": kv_settings },
            { "name": "timed", "settings": timed_settings },
        ]),
    );

    // A point-in-time restore combines the snapshot of backup 2 with the records of backup 4.
    target.run_ok(&format!("restore --from backup --log kv --as earlier --until {AFTER_BACKUP_2}"));
    target.assert_state("earlier", &["a=4", "b=2", "c=3", "d=5"]);

    // The restored state is part of the new cluster's backups.
    target.run_ok("backup create --to new");
    target.run_ok("restore --from new --log kv --as copy");
    target.assert_state("copy", &["a=4", "b=2", "c=3", "d=5", "e=6", "f=7", "b=8"]);
}

#[test]
fn destination_of_version_0_3_is_only_read() {
    let target = Recording::new(&[STATE_MACHINE_BACKUP]);
    let _nodes = target.serve();
    let destination = target.dir.path().join("backup");
    let files_before = read_files(&destination);
    let backups =
        json!([{ "backup": 2, "records": 5, "faults": [] }, { "backup": 4, "records": 4, "faults": [] }]);
    for command in ["backup list --from backup", "backup verify --from backup"] {
        target.assert_replays(&json!({ "command": command, "code": 0, "lines": backups }));
    }
    for line in [
        "backup create --to backup",
        "backup prune --from backup --keep 0s --yes",
        "backup prune --from backup --keep 0s --forget 2,4 --yes",
    ] {
        run(&mut target.command(line), Vec::new()).assert_failure(1, &["Tidelog 0.3", "a new destination"]);
    }
    assert!(read_files(&destination) == files_before, "the destination is not modified");
}

/// Version 0.3 could add its backups to a destination of version 0.1, whose manifests have format 1.
#[test]
fn backup_of_version_0_1_is_rejected_but_later_ones_restore() {
    let target = Recording::new(&[STATE_MACHINE_BACKUP]);
    let manifest = target.dir.path().join("backup/backups/00000002.json");
    let format_1 = fs::read_to_string(&manifest).unwrap().replacen(r#"{"format":2,"#, r#"{"format":1,"#, 1);
    fs::write(manifest, format_1).unwrap();
    let _nodes = target.serve();
    run(&mut target.command("restore --from backup --backup 2"), Vec::new())
        .assert_failure(1, &["Tidelog 0.1", "Restore it with version 0.3"]);
    let listing = run(&mut target.command("backup list --from backup"), Vec::new());
    assert!(listing.code == 1 && listing.stdout.contains("Tidelog 0.1"), "{listing:?}");
    target.run_ok("restore --from backup --allow-missing-state");
}
