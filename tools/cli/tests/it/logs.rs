//! Tests of named logs through the command line: their lifecycle, invalid input, and the commands for operators.
//!
//! Every cluster also has the log `default` and the consistent core. `assert_failure` takes the exit code: 1 for a
//! failed operation, and 2 for invalid usage.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec, STABLE_LEADER_CONFIG, STABLE_LEADER_HOOKS};
use crate::command::{BackgroundCommand, ProgramOutput, TIDELOG_BIN, run, tidelog};
use serde_json::{Value, json};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs a command line that may fail.
fn try_run(cluster: &Cluster, line: &str) -> ProgramOutput {
    cluster.command(&words(line))
}

/// Runs a command line that must succeed, and returns its JSON lines.
fn run_ok(cluster: &Cluster, line: &str) -> Vec<Value> {
    cluster.run_ok(&words(line))
}

/// Returns the records that `read` prints with these flags, separated by spaces.
fn read(cluster: &Cluster, flags: &str) -> String {
    let output = tidelog(&words(&format!("read --cluster {} {flags}", cluster.cluster_addresses())));
    assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{flags}");
    output.stdout.lines().collect::<Vec<_>>().join(" ")
}

/// Returns the value of the field `name` from each line that has it.
fn u64_fields(lines: &[Value], name: &str) -> Vec<u64> {
    lines.iter().filter_map(|line| line[name].as_u64()).collect()
}

/// Appends lines, all of which must be rejected, and returns the reason for the first rejection.
fn append_rejected(cluster: &Cluster, lines: &str, flags: &str) -> String {
    let output = cluster.append(lines, &words(flags));
    let outcomes = output.json();
    assert_eq!((output.code, outcomes.len()), (1, lines.lines().count()), "{flags}: {}", output.stderr);
    assert!(outcomes.iter().all(|line| line["outcome"] == "rejected"), "{outcomes:?}");
    outcomes[0]["error"].to_string()
}

#[test]
fn directory_backup_restores_into_another_node() {
    let start_with_partitions =
        |partitions| Cluster::start(&ClusterSpec { nodes: 1, partitions, ..ClusterSpec::default() });
    let source = start_with_partitions(2);
    let target = start_with_partitions(1);
    let dir = tempfile::tempdir().unwrap();
    let backup_dir = dir.path().join("new/backups").display().to_string();
    run_ok(&source, "log alter default --retention-age 1h");
    source.append_acked("a\nb\nc\n", &words("--partition 1"));
    assert_eq!(u64_fields(&run_ok(&source, &format!("backup create --to {backup_dir}")), "records"), [3]);
    let backup_command = |verb| tidelog(&["backup", verb, "--from", &backup_dir, "--output", "json"]);
    assert_eq!(
        (u64_fields(&backup_command("list").json(), "backup"), backup_command("verify").code),
        (vec![1], 0)
    );

    assert_eq!(
        run_ok(&target, &format!("restore --from {backup_dir}"))[0]["logs"][0]["retention_suspended"],
        true
    );
    assert_eq!(read(&target, "--partition 1"), "a b c");
    assert_eq!(
        run_ok(&target, "log alter default --resume-retention")[0]["settings"]["suspended"],
        "nothing"
    );

    // Delete the backup's data files. The verification and a restore must both fail, and the restore must create no
    // log.
    let cluster_tag = backup_command("list").json().remove(0)["cluster"].take();
    std::fs::remove_dir_all(format!("{backup_dir}/{}", cluster_tag.as_str().unwrap())).unwrap();
    let rejected = try_run(&target, &format!("restore --from {backup_dir} --log default --as copy"));
    assert_eq!(
        (backup_command("verify").code, rejected.code, run_ok(&target, "log list").len()),
        (1, 1, 1),
        "the exit codes of verify and restore, and the number of logs"
    );
}

#[test]
fn log_lifecycle_from_create_to_delete() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let created = run_ok(&cluster, "log create orders").remove(0);
    assert_eq!((&created["partition_count"], &created["settings"]["replicas"]), (&json!(1), &json!(3)));
    assert_eq!(run_ok(&cluster, "log create orders")[0]["id"], created["id"], "a create can be repeated");
    let repeated = tidelog(&words(&format!("log create orders --cluster {}", cluster.cluster_addresses())));
    assert!(repeated.stdout.starts_with("already exists"), "{}", repeated.stdout);

    let acks = cluster.append("a\nb\nc\nd\ne\n", &words("orders --batch 2 --expect 0")).json();
    // Each batch of two records has one sequence number, and one Raft entry.
    assert_eq!(
        (u64_fields(&acks, "offset"), u64_fields(&acks, "sequence")),
        (vec![0, 1, 2, 3, 4], vec![1, 1, 2, 2, 3])
    );
    assert!(acks[0]["index"] == acks[1]["index"] && acks[1]["index"] != acks[2]["index"], "{acks:?}");
    assert_eq!(read(&cluster, "orders --from 1 --to 3"), "b c", "both ends lie inside batches");
    assert_eq!(read(&cluster, "orders --last 2"), "d e");
    assert_eq!(read(&cluster, "orders --from now"), "");
    assert_eq!(read(&cluster, "default"), "", "logs are independent");
    let timestamps = u64_fields(&run_ok(&cluster, "read orders"), "timestamp_ms");
    // `--from @T` begins at the first record whose timestamp is at least T.
    for timestamp in [timestamps[0], timestamps[4], timestamps[4] + 1] {
        let records = run_ok(&cluster, &format!("read orders --from @{timestamp}"));
        assert_eq!(
            u64_fields(&records, "offset"),
            Vec::from_iter((0..5).filter(|offset| timestamps[*offset as usize] >= timestamp))
        );
    }

    run_ok(&cluster, "cursor set orders billing --offset 3");
    try_run(&cluster, "log trim orders --before 4")
        .assert_failure(1, &["cursor billing protects the records at and after offset 3"]);
    assert_eq!(run_ok(&cluster, "log trim orders --before 3")[0]["start"], 3);
    assert_eq!(read(&cluster, "orders"), "d e", "a trim is exact inside a batch");
    let cursors = run_ok(&cluster, "cursor list orders");
    assert_eq!((&cursors[0]["name"], u64_fields(&cursors, "offset")), (&json!("billing"), vec![3]));
    run_ok(&cluster, "cursor delete orders billing");
    assert!(run_ok(&cluster, "cursor list orders").is_empty());

    run_ok(&cluster, "log create fenced --require-fence");
    // `7:3` is a fence: the resource 7 with the fencing token 3.
    run_ok(&cluster, "cursor set fenced a --offset 0 --fence 7:3");
    for line in ["cursor delete fenced a", "log trim fenced --before 0", "log seal fenced"] {
        try_run(&cluster, line).assert_failure(1, &["protected by a fencing token", "--force"]);
        run_ok(&cluster, &format!("{line} --force"));
    }
    run_ok(&cluster, "log delete fenced");

    // After the leader is killed, the other nodes still know the start offset and the next offset.
    let leader =
        run_ok(&cluster, "log describe orders")[0]["partitions"][0]["leader"].as_u64().expect("a node");
    cluster.take(leader).kill();
    let addresses = cluster.cluster_addresses();
    let mut tail = BackgroundCommand::start(&words(&format!(
        "tail orders --from first --output json --cluster {addresses}"
    )));
    assert_eq!(u64_fields(&cluster.append("f\n", &["orders"]).json(), "offset"), [5]);
    assert_eq!(run_ok(&cluster, "log seal orders")[0]["end"], 6);
    let lines: Vec<Value> =
        std::iter::repeat_with(|| tail.next_line()).take_while(|line| line["event"] != "sealed").collect();
    assert_eq!((u64_fields(&lines, "offset"), tail.wait_exit()), (vec![3, 4, 5], Some(0)));
    cluster.start_node(leader);

    assert_eq!(run_ok(&cluster, "log alter orders --quota 1MiB")[0]["settings"]["quota_bytes"], 1 << 20);
    let described = run_ok(&cluster, "log describe orders").remove(0);
    let bounds_and_seal = |partition: &Value| {
        json!([partition["partition"], partition["start"], partition["end"], partition["sealed"]])
    };
    assert_eq!(bounds_and_seal(&described["partitions"][0]), json!([0, 3, 6, true]), "{described}");

    run_ok(&cluster, "log delete orders");
    let names: Vec<Value> = run_ok(&cluster, "log list").iter().map(|log| log["name"].clone()).collect();
    assert_eq!(names, ["default"]);
    for node in cluster.nodes() {
        // Only the partition of `default` and the consistent core remain.
        wait_for("the replicas to be deleted", || {
            (cluster.status(node)?["partitions"].as_array()?.len() == 2).then_some(())
        });
    }
    // A new log with the same name has a new id, and starts empty.
    assert_ne!(run_ok(&cluster, "log create orders")[0]["id"], created["id"]);
    assert_eq!(u64_fields(&cluster.append("new\n", &["orders"]).json(), "offset"), [0]);
    assert_eq!(read(&cluster, "orders"), "new");
    assert_eq!(run_ok(&cluster, "log alter orders --partitions 2")[0]["partition_count"], 2);
    let described = run_ok(&cluster, "log describe orders").remove(0);
    assert_eq!(bounds_and_seal(&described["partitions"][1]), json!([1, 0, 0, false]), "{described}");
    cluster.stop();

    // The WAL of a node that was never killed shows every step above. `forget` is the record that deletes a partition.
    let data_dir = cluster.paths(leader % 3 + 1).data_str();
    let dump = tidelog(&["wal", "dump", data_dir]).stdout;
    for part in [
        "offsets 2..4",
        "sets the cursor billing to offset 3",
        "moves the log start to offset 3",
        "quota 1MiB",
        "seal at",
        "forget at",
    ] {
        assert!(dump.contains(part), "{part}: {dump}");
    }
    assert_eq!(tidelog(&["wal", "verify", "--compare", data_dir, cluster.paths(leader).data_str()]).code, 0);
}

#[test]
fn invalid_input_gives_clear_error_and_changes_nothing() {
    let cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    for line in ["log create a --record-bytes-max 1536KiB", "log create sealed", "log seal sealed"] {
        run_ok(&cluster, line);
    }
    for line in [
        "log create fenced --require-fence",
        "log create full --quota 1",
        "log create gone",
        "log delete gone",
    ] {
        run_ok(&cluster, line);
    }
    cluster.append_acked("one\ntwo\n", &["a"]);
    // The first append exceeds the quota of one byte, so the log rejects all later ones.
    cluster.append("first\n", &["full"]);
    run_ok(&cluster, "log trim a --before 1");
    let describe_all_logs = || {
        let logs = run_ok(&cluster, "log list");
        let names = logs.iter().filter_map(|log| log["name"].as_str());
        names.map(|name| run_ok(&cluster, &format!("log describe {name}"))).collect::<Vec<_>>()
    };
    let descriptions_before = describe_all_logs();

    for name in ["", &"x".repeat(129), "a/b", "..", "a\tb", "a\u{1b}[0m"] {
        cluster.command(&["log", "create", name]).assert_failure(2, &["is not a valid name for a log"]);
        cluster.command(&["cursor", "delete", name]).assert_failure(2, &["is not a valid name for a cursor"]);
    }
    let mut command = Command::new(TIDELOG_BIN);
    command
        .args(["log", "create", "--cluster", &cluster.cluster_addresses()])
        .arg(OsStr::from_bytes(b"a\xff"));
    run(&mut command, Vec::new()).assert_failure(2, &["invalid UTF-8"]);

    for (line, code, expected_text) in [
        ("append a --batch 0", 2, "0 is not in 1..=65536"),
        ("log create b --partitions 65537", 2, "65537 is not in 1..=65536"),
        ("log create b --quota 0", 2, "`none` for no limit"),
        ("log alter a", 2, "nothing to change"),
        ("log create b --partitions 65536", 1, "too many partitions: 65536 requested"),
        ("read a --from 2 --to 1", 2, "--from 2 is after --to 1"),
        (
            "log create b --replicas 2",
            1,
            "2 replicas need as many nodes on different hosts, but the cluster has only 1",
        ),
        ("log alter a --replicas 2", 1, "2 replicas need as many nodes"),
        ("log alter sealed --partitions 2", 1, "the log sealed is sealed, so no partitions can be added"),
        // `1@7` is offset 1 in recovery epoch 7. That counter advances when a log loses records, which this log never
        // has.
        ("read a --from 1@7", 1, "the position is not in this log's history"),
        ("log trim a --before 2@7", 1, "the position is not in this log's history"),
        ("log create a --partitions 2", 1, "the log a already exists"),
        ("read a --from 3", 1, "offset 3 is past the end of the log (next offset: 2)"),
        ("read a --from 0", 1, "the records before offset 1 were removed"),
        ("read a --partition 1", 1, "the log a has no partition 1"),
        ("log trim a --before 3", 1, "offset 3 is past the end of the log"),
        ("cursor set a c --offset 3", 1, "offset 3 is past the end of the log"),
        ("cursor set a c --offset 0", 1, "the records before offset 1 were removed"),
        ("append gone", 1, "log \"gone\" does not exist"),
        ("read gone", 1, "log \"gone\" does not exist"),
        ("log trim gone --before 0", 1, "log \"gone\" does not exist"),
        ("log alter gone --quota 1MiB", 1, "log \"gone\" does not exist"),
    ] {
        try_run(&cluster, line).assert_failure(code, &[expected_text]);
    }
    let record_of_kib = |kibibytes: usize| format!("{}\n", "x".repeat(kibibytes << 10));
    for (lines, flags, expected_text) in [
        (record_of_kib(1024).repeat(2), "a --batch 2", "over the limit of 2097152"),
        (record_of_kib(1) + &record_of_kib(1537), "a --batch 2", "the limit is 1572864"),
        (record_of_kib(1), "a --expect 3", "the log ends at offset 2"),
        (record_of_kib(1), "sealed", "the log is sealed at offset 0"),
        (record_of_kib(1), "fenced", "requires the current fencing token"),
        (record_of_kib(1), "full", "its log's quota is 1"),
    ] {
        let reason = append_rejected(&cluster, &lines, flags);
        assert!(reason.contains(expected_text), "{flags}: {reason}");
    }
    assert_eq!(describe_all_logs(), descriptions_before);
}

#[test]
fn seal_reports_failed_partition_and_seals_others() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    run_ok(&cluster, "log create a --partitions 3 --replicas 1");
    let described = run_ok(&cluster, "log describe a").remove(0);
    let leaders = u64_fields(described["partitions"].as_array().expect("a list"), "leader");
    // Each partition has its only replica on a different node, so only partition 0 becomes unavailable.
    cluster.take(leaders[0]).kill();
    // Retry, because on a busy machine more than one partition may time out.
    let output = wait_for("two partitions to be sealed", || {
        Some(try_run(&cluster, "log seal a --timeout 300ms")).filter(|output| output.json().len() == 2)
    });
    assert!(output.code == 1 && output.stderr.contains("cannot seal partition 0 "), "{}", output.stderr);
    assert_eq!(u64_fields(&output.json(), "partition"), [1, 2], "{leaders:?}");
}

#[test]
fn admin_commands_accept_partition_by_log_name() {
    let cluster = Cluster::start(&ClusterSpec::default());
    run_ok(&cluster, "log create solo --partitions 2 --replicas 1");
    run_ok(&cluster, "log create wide --partitions 2");
    cluster.append_acked("one\ntwo\n", &words("wide --partition 1"));
    let partition_id =
        run_ok(&cluster, "log describe wide")[0]["partitions"][1]["id"].as_u64().expect("an id");
    // `partition` is the cluster-wide id of a partition, and `number` is its number within its log.
    let is_wide_partition_1 =
        |line: &Value| line["partition"] == partition_id && line["log"] == "wide" && line["number"] == 1;
    for line in [
        "partition list wide/1",
        "partition explain wide/1",
        "recover plan wide/1",
        &format!("partition list {partition_id}"),
    ] {
        let lines = run_ok(&cluster, line);
        assert!(lines.len() == 1 && is_wide_partition_1(&lines[0]), "{line}: {lines:?}");
    }
    assert_eq!(
        run_ok(&cluster, "partition list").len(),
        5,
        "one partition of default, and two of each new log"
    );
    assert_eq!(u64_fields(&run_ok(&cluster, "partition list wide"), "number"), [0, 1]);
    assert_eq!(
        run_ok(&cluster, "partition explain solo/0")[0]["missing"],
        0,
        "the log needs only one replica"
    );
    let moved = run_ok(&cluster, "partition transfer-leader --all wide --to 2 --timeout 40s");
    assert_eq!(u64_fields(&moved, "leader"), [2, 2]);
    let replica = cluster.partition_status(2, partition_id).expect("a replica");
    assert!(is_wide_partition_1(&replica) && replica["start"] == 0 && replica["end"] == 2, "{replica}");

    // Draining a node moves its replicas away. The only replica of a partition can move, but three replicas on three
    // nodes cannot.
    let node = run_ok(&cluster, "partition list solo/0")[0]["leader"].clone();
    cluster.append_acked("kept\n", &["solo"]);
    let drained = run_ok(&cluster, &format!("node drain {node}")).remove(0);
    assert_eq!(
        (&drained["movable_replicas"], &drained["unmovable_replicas"]),
        (&json!(0), &json!(3)),
        "{drained}"
    );
    assert_eq!(read(&cluster, "solo"), "kept");
}

/// Regression: a node that was restarted with a stale `[retention]` section removed acknowledged records on all
/// replicas.
#[test]
fn retention_config_of_one_node_removes_no_records() {
    // A leadership transfer must finish within an election timeout, also on a busy host.
    let mut cluster = Cluster::start(&ClusterSpec {
        extra_config: STABLE_LEADER_CONFIG,
        test_hooks: STABLE_LEADER_HOOKS,
        ..ClusterSpec::default()
    });
    cluster.append_acked(&"kept\n".repeat(100), &[]);
    cluster.take(3).kill();
    cluster.paths(3).edit_config("[wal]", "[retention]\nage = \"1s\"\n[wal]");
    cluster.start_node(3);
    // The node also leads a second log with a retention of its own. When that log's record is gone, enough time has
    // passed for the stale setting to have removed the records of `default` too.
    run_ok(&cluster, "log create witness --retention-age 1s");
    run_ok(&cluster, "partition transfer-leader witness/0 --to 3 --timeout 40s");
    // Node 3 also leads partition 0, that of `default`.
    cluster.make_leader(3, 0);
    cluster.append_acked("removed\n", &["witness"]);
    wait_for("the retention of the second log", || read(&cluster, "witness").is_empty().then_some(()));
    assert_eq!(read(&cluster, "default").split(' ').count(), 100);
}
