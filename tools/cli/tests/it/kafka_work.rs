//! Tests of the everyday work of a Kafka user: topic configs, keyed records and consumer groups.

use crate::clock::wait_for;
use crate::command::{ProgramOutput, TIDELOG_BIN, run};
use crate::node::{self, ProcessExt, free_address};
use std::io::{Read, Write};
use std::process::Command;
use tidelog_kafka::wire::messages::{find_coordinator, join_group, leave_group, offset_commit, sync_group};
use tidelog_kafka::wire::{ApiRequest, Code, Decoder, Encoder, Topic, Wire};

/// A single node with a Kafka port.
struct Broker {
    process: node::Process,
    address: String,
    kafka_address: String,
    _dir: tempfile::TempDir,
}

impl Broker {
    fn start() -> Broker {
        let dir = tempfile::tempdir().unwrap();
        let [address, kafka_address] = [(); 2].map(|()| free_address().to_string());
        let mut serve = Command::new(TIDELOG_BIN);
        serve.args(["serve", "--dev", "--dir", "data", "--listen", &address]).current_dir(&dir);
        serve.envs([("TIDELOG_KAFKA_LISTEN", &*kafka_address), ("TIDELOG_KAFKA_REBALANCE_DELAY", "0s")]);
        let mut process = node::spawn(serve);
        process.wait_ready();
        Broker { process, address, kafka_address, _dir: dir }
    }

    fn run_with(&self, line: &str, input: &str) -> ProgramOutput {
        let mut command = Command::new(TIDELOG_BIN);
        run(
            command.args(line.split(' ')).args(["--cluster", &self.address, "--timeout", "40s"]),
            input.into(),
        )
    }

    fn run(&self, line: &str) -> ProgramOutput {
        self.run_with(line, "")
    }

    /// Runs a command that must succeed, and returns its output with single spaces between the columns.
    #[track_caller]
    fn text(&self, line: &str) -> String {
        let stdout = self.run(line).assert_success().stdout;
        Vec::from_iter(stdout.split(' ').filter(|word| !word.is_empty())).join(" ")
    }

    /// Sends a Kafka request in its highest version.
    fn call<R: ApiRequest>(&self, request: &R) -> R::Response {
        let version = *R::API.versions.end();
        let mut header = Encoder::default();
        // The zeros are the correlation ID and an empty client ID.
        [R::API.key, version, 0, 0, 0].iter().for_each(|field| field.write(&mut header));
        let mut stream = std::net::TcpStream::connect(&self.kafka_address).unwrap();
        stream.write_all(&header.frame(&R::API, version, request).concat()).unwrap();
        let mut length = [0; 4];
        stream.read_exact(&mut length).unwrap();
        let mut response = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut response).unwrap();
        Decoder::new(response.split_off(4).into()).body(&R::API, version).unwrap()
    }

    /// Makes a consumer the only member of the group `billing`, and assigns `orders/0` to it. Returns its member ID.
    fn join(&self) -> String {
        wait_for("a member of the group", || {
            self.call(&find_coordinator::Request { keys: vec!["billing".into()], ..Default::default() });
            let joined = self.call(&join_group::Request {
                group: "billing".into(),
                session_timeout_ms: 600_000,
                instance: Some("pod".into()),
                protocol_type: "consumer".into(),
                protocols: vec![join_group::Protocol { name: "range".into(), ..Default::default() }],
                ..Default::default()
            });
            let member = joined.member;
            // The version, one topic, and one partition of it.
            let assignment = "\0\0\0\0\0\x01\0\x06orders\0\0\0\x01\0\0\0\0".into();
            let synced = self.call(&sync_group::Request {
                group: "billing".into(),
                generation: joined.generation,
                member: member.clone(),
                assignments: vec![sync_group::Assignment { member: member.clone(), assignment }],
                ..Default::default()
            });
            (synced.code == Code::NONE).then_some(member)
        })
    }

    /// Commits an offset in `orders/0` for the group `billing`, which must have no members.
    fn commit(&self, offset: i64) {
        let partitions = vec![offset_commit::Partition { offset, ..Default::default() }];
        let topics = vec![Topic { name: "orders".into(), partitions }];
        let request =
            offset_commit::Request { group: "billing".into(), generation: -1, topics, ..Default::default() };
        wait_for("a commit", || {
            (self.call(&request).topics[0].partitions[0].code == Code::NONE).then_some(())
        });
    }
}

#[test]
fn create_and_alter_take_topic_configs_and_reject_mistakes() {
    let broker = Broker::start();
    let created = broker.text("log create profiles -p 2 -c cleanup.policy=compact -c segment.ms=1000");
    assert!(created.starts_with("created profiles: 2 partitions, 1 replica, kept until trimmed, compacted"));
    let list = "log partitions replicas settings\ndefault 1 1 kept until trimmed\n\
                profiles 2 1 kept until trimmed, compacted by key\n";
    assert_eq!(broker.text("log list"), list);
    for (line, reason) in [
        ("log create other -c cleanup.polcy=compact", "is not a topic config"),
        ("log create other -c cleanup.policy=compacted", "must be a list"),
        ("log create other -c cleanup.policy=compact --retention-age 1d", "compact,delete"),
        ("log create other -c min.insync.replicas=2", "--replicas"),
        ("log create __consumer_offsets -c segment.ms=1", "internal"),
        ("log alter profiles -c min.insync.replicas=2", "must be at most 1"),
        ("log alter profiles --reset-config segment.sm", "is not a topic config"),
    ] {
        broker.run(line).assert_failure(2, &[reason]);
    }
    let alter = "log alter profiles -p 3 -c cleanup.policy=compact,delete --retention-age 1d --reset-config segment.ms";
    let preview = broker.text(&format!("{alter} --dry-run"));
    assert!(broker.text("log seal profiles --dry-run").contains("would be sealed at offset 0"));
    assert_eq!(broker.text("log list"), list);
    let altered =
        "profiles: 3 partitions, 1 replica, retention 1d, compacted by key\n cleanup.policy=compact,delete\n";
    assert_eq!(preview, format!("dry run: would alter {altered}"));
    assert_eq!(broker.text(alter), format!("altered {altered}"));
    assert!(
        broker.run("log alter profiles -c preallocate=true").assert_success().stderr.contains("no effect")
    );
}

#[test]
fn keyed_append_goes_to_kafkas_partition_and_is_read_with_its_key() {
    let broker = Broker::start();
    broker.text("log create profiles -p 6 -c cleanup.policy=compact");
    broker.run_with("append profiles", "no key\n").assert_failure(2, &["compacted", "--key"]);
    // Kafka's Java client sends the key `a` to partition 4 of 6.
    let appended =
        broker.run_with("produce profiles --key a -H by=ann -H n=1 -o json", "new\n").assert_success();
    assert_eq!(appended.json()[0]["partition"], 4);
    broker
        .run_with("append profiles --key b --partition 5 --tombstone --batch 2", "old\n\n")
        .assert_success();
    assert_eq!(broker.text("read profiles --print-keys"), "a\tnew\nb\told\nb\tnull\n");
    assert_eq!(broker.text("read profiles --key a --print-headers"), "by=ann,n=1\tnew\n");
}

#[test]
fn group_shows_its_lag_and_is_changed_only_without_members() {
    let broker = Broker::start();
    broker.text("log create orders -p 2");
    broker.run_with("append orders", "a\nb\nc\n").assert_success();
    broker.run_with("append orders --partition 1", "d\n").assert_success();
    broker.run("group seek billing --to end").assert_failure(1, &["no consumer group"]);
    // The member has committed nothing, so every record counts.
    let id = broker.join();
    assert_eq!(broker.text("group list"), "group state lag logs\nbilling active, 1 member 4 orders\n");
    for line in ["group seek billing orders --to end", "group delete billing"] {
        broker.run(line).assert_failure(1, &["has 1 member"]);
    }

    let members = vec![leave_group::Member { id, instance: None }];
    broker.call(&leave_group::Request { group: "billing".into(), members, ..Default::default() });
    broker.commit(1);
    let described =
        "billing: 0 members, lag 3\npartition offset end lag member\norders/0 1 3 2 -\norders/1 - 1 1 -\n";
    assert_eq!(broker.text("group describe billing"), described);
    broker.run("group seek billing --to 1").assert_failure(2, &["one partition"]);
    broker.run("group seek billing orders/0 --to 4").assert_failure(1, &["outside its offsets 0..3"]);
    broker.run("group seek billing orders/2 --to end").assert_failure(1, &["no such partition"]);
    assert!(
        broker.text("group seek billing --to end --dry-run").contains("orders/0 1 3 0\norders/1 - 1 0\n")
    );
    broker.text("group delete billing --dry-run");
    assert_eq!(broker.text("group describe billing"), described);
    for (arguments, lag) in
        [("--to end", 0), ("orders/0 --to 2", 1), ("--to start", 4), ("--to 2999-01-01", 0), ("--to @1", 4)]
    {
        broker.text(&format!("group seek billing {arguments}"));
        assert_eq!(broker.run("group describe billing -o json").json()[0]["lag"], lag, "{arguments}");
    }
    broker.text("group delete billing");
    assert_eq!(broker.text("group list"), "");
}

#[test]
fn partition_list_and_the_log_of_a_node_name_partitions_by_log_and_number() {
    let broker = Broker::start();
    broker.text("log create orders");
    broker.process.wait_logged(&["partition=orders/0"]);
    let listed =
        crate::command::tidelog(&["partition", "list", "orders", "--cluster", &broker.address]).stdout;
    let cells = Vec::from_iter(listed.lines().map(|line| Vec::from_iter(line.split_whitespace())));
    assert_eq!(
        [cells[0][0], cells[0][2], cells[1][0], cells[1][2]],
        ["partition", "leader", "orders/0", "1"]
    );
}

#[test]
fn create_tells_a_script_whether_its_configs_were_applied() {
    let broker = Broker::start();
    broker.run("log create t -c retention.ms=1000 -c retention.ms=5000").assert_failure(2, &["given twice"]);
    assert!(broker.text("log create t -o json").contains(r#""created":true"#));
    assert!(broker.text("log create t -c cleanup.policy=compact -o json").contains(r#""created":false"#));
}
