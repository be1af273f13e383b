//! Named logs through the command line: their life, bad input, and the commands for operators.

use crate::clock::wait_for;
use crate::cluster::{Cluster, Shape};
use crate::command::{PROGRAM, ProgramOutput, Running, run, tidelog};
use serde_json::{Value, json};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs a command line that may fail.
fn said(cluster: &Cluster, line: &str) -> ProgramOutput {
    cluster.command(&words(line))
}

/// Runs a command line that must succeed, and returns its JSON lines.
fn done(cluster: &Cluster, line: &str) -> Vec<Value> {
    cluster.done(&words(line))
}

/// Returns the records that `read` prints with these flags, with blanks between them.
fn read(cluster: &Cluster, flags: &str) -> String {
    let said = tidelog(&words(&format!("read --cluster {} {flags}", cluster.contact())));
    assert_eq!((said.code, said.stderr.as_str()), (0, ""), "{flags}");
    said.stdout.lines().collect::<Vec<_>>().join(" ")
}

fn field(lines: &[Value], name: &str) -> Vec<u64> {
    lines.iter().filter_map(|line| line[name].as_u64()).collect()
}

/// Appends lines, all of which must be refused, and returns the reason for the first one.
fn refusal(cluster: &Cluster, lines: &str, flags: &str) -> String {
    let said = cluster.append(lines, &words(flags));
    let outcomes = said.json();
    assert_eq!((said.code, outcomes.len()), (1, lines.lines().count()), "{flags}: {}", said.stderr);
    assert!(outcomes.iter().all(|line| line["outcome"] == "refused"), "{outcomes:?}");
    outcomes[0]["error"].to_string()
}

#[test]
fn a_backup_in_a_directory_is_restored_into_another_node() {
    let start = |partitions| Cluster::start(&Shape { nodes: 1, partitions, ..Shape::default() });
    let (old, new, dir) = (start(2), start(1), tempfile::tempdir().unwrap());
    let place = dir.path().join("new/backups").display().to_string();
    done(&old, "log alter default --retention-age 1h");
    old.append_all("a\nb\nc\n", &words("--partition 1"));
    assert_eq!(field(&done(&old, &format!("backup create --to {place}")), "records"), [3]);
    let offline = |verb| tidelog(&["backup", verb, "--from", &place, "--output", "json"]);
    assert_eq!((field(&offline("list").json(), "backup"), offline("verify").code), (vec![1], 0));

    assert_eq!(done(&new, &format!("restore --from {place}"))[0]["logs"][0]["retention_suspended"], true);
    assert_eq!(read(&new, "--partition 1"), "a b c");
    assert_eq!(done(&new, "log alter default --resume-retention")[0]["settings"]["suspended"], "nothing");

    let cluster = offline("list").json().remove(0)["cluster"].take();
    std::fs::remove_dir_all(format!("{place}/{}", cluster.as_str().unwrap())).unwrap();
    let refused = said(&new, &format!("restore --from {place} --log default --as copy"));
    assert_eq!((offline("verify").code, refused.code, done(&new, "log list").len()), (1, 1, 1));
}

#[test]
fn the_life_of_a_log() {
    let mut cluster = Cluster::start(&Shape::default());
    let created = done(&cluster, "log create orders").remove(0);
    assert_eq!((&created["partition_count"], &created["settings"]["replicas"]), (&json!(1), &json!(3)));
    assert_eq!(done(&cluster, "log create orders")[0]["id"], created["id"], "a create can be repeated");

    let acks = cluster.append("a\nb\nc\nd\ne\n", &words("--log orders --batch 2 --expect 0")).json();
    assert_eq!(
        (field(&acks, "offset"), field(&acks, "sequence")),
        (vec![0, 1, 2, 3, 4], vec![1, 1, 2, 2, 3])
    );
    assert!(acks[0]["index"] == acks[1]["index"] && acks[1]["index"] != acks[2]["index"], "{acks:?}");
    assert_eq!(read(&cluster, "--log orders --from 1 --to 3"), "b c", "both ends lie inside batches");
    assert_eq!(read(&cluster, "--log orders --last 2"), "d e");
    assert_eq!(read(&cluster, "--log orders --from now"), "");
    assert_eq!(read(&cluster, "--log default"), "", "logs are apart");
    let times = field(&done(&cluster, "read --log orders"), "timestamp_ms");
    for time in [times[0], times[4], times[4] + 1] {
        let later = done(&cluster, &format!("read --log orders --from @{time}"));
        assert_eq!(field(&later, "offset"), Vec::from_iter((0..5).filter(|at| times[*at as usize] >= time)));
    }

    done(&cluster, "cursor set billing --log orders --offset 3");
    said(&cluster, "log trim orders --before 4")
        .refused(1, &["the cursor billing holds the records from offset 3 on"]);
    assert_eq!(done(&cluster, "log trim orders --before 3")[0]["start"], 3);
    assert_eq!(read(&cluster, "--log orders"), "d e", "a trim is exact inside a batch");
    let cursors = done(&cluster, "cursor list --log orders");
    assert_eq!((&cursors[0]["name"], field(&cursors, "offset")), (&json!("billing"), vec![3]));
    done(&cluster, "cursor delete billing --log orders");
    assert!(done(&cluster, "cursor list --log orders").is_empty());

    done(&cluster, "log create fenced --require-fence");
    done(&cluster, "cursor set a --log fenced --offset 0 --fence 7:3");
    for line in ["cursor delete a --log fenced", "log trim fenced --before 0", "log seal fenced"] {
        said(&cluster, line).refused(1, &["protected by a fence", "--force"]);
        done(&cluster, &format!("{line} --force"));
    }
    done(&cluster, "log delete fenced");

    // The leader goes, and the others know the start and the next offset.
    let leader =
        done(&cluster, "log describe orders")[0]["partitions"][0]["leader"].as_u64().expect("a node");
    cluster.take(leader).kill();
    let contact = cluster.contact();
    let mut tail =
        Running::start(&words(&format!("tail --log orders --from first --output json --cluster {contact}")));
    assert_eq!(field(&cluster.append("f\n", &["--log", "orders"]).json(), "offset"), [5]);
    assert_eq!(done(&cluster, "log seal orders")[0]["end"], 6);
    let lines: Vec<Value> =
        std::iter::repeat_with(|| tail.next_line()).take_while(|line| line["event"] != "sealed").collect();
    assert_eq!((field(&lines, "offset"), tail.wait_end()), (vec![3, 4, 5], Some(0)));
    cluster.start_node(leader);

    assert_eq!(done(&cluster, "log alter orders --quota 1MiB")[0]["settings"]["quota_bytes"], 1 << 20);
    let described = done(&cluster, "log describe orders").remove(0);
    let extent = |p: &Value| json!([p["partition"], p["start"], p["end"], p["sealed"]]);
    assert_eq!(extent(&described["partitions"][0]), json!([0, 3, 6, true]), "{described}");

    done(&cluster, "log delete orders");
    let names: Vec<Value> = done(&cluster, "log list").iter().map(|log| log["name"].clone()).collect();
    assert_eq!(names, ["default"]);
    for node in cluster.nodes() {
        wait_for("the replicas to go", || {
            (cluster.status(node)?["partitions"].as_array()?.len() == 2).then_some(())
        });
    }
    assert_ne!(done(&cluster, "log create orders")[0]["id"], created["id"]);
    assert_eq!(field(&cluster.append("new\n", &["--log", "orders"]).json(), "offset"), [0]);
    assert_eq!(read(&cluster, "--log orders"), "new");
    assert_eq!(done(&cluster, "log alter orders --partitions 2")[0]["partition_count"], 2);
    let described = done(&cluster, "log describe orders").remove(0);
    assert_eq!(extent(&described["partitions"][1]), json!([1, 0, 0, false]), "{described}");
    cluster.stop();

    let data = cluster.place(leader % 3 + 1).data_name();
    let dump = tidelog(&["wal", "dump", data]).stdout;
    for part in [
        "offsets 2..4",
        "sets the cursor billing to offset 3",
        "begin at offset 3",
        "quota 1MiB",
        "seal at",
        "forget at",
    ] {
        assert!(dump.contains(part), "{part}: {dump}");
    }
    assert_eq!(tidelog(&["wal", "diff", data, cluster.place(leader).data_name()]).code, 0);
}

#[test]
fn bad_input_gets_a_clear_error_and_changes_nothing() {
    let cluster = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    for line in ["log create a --record-bytes-max 1536KiB", "log create sealed", "log seal sealed"] {
        done(&cluster, line);
    }
    for line in [
        "log create fenced --require-fence",
        "log create full --quota 1",
        "log create gone",
        "log delete gone",
    ] {
        done(&cluster, line);
    }
    cluster.append_all("one\ntwo\n", &["--log", "a"]);
    cluster.append("first\n", &["--log", "full"]);
    done(&cluster, "log trim a --before 1");
    let state = || {
        let logs = done(&cluster, "log list");
        let names = logs.iter().filter_map(|log| log["name"].as_str());
        names.map(|name| done(&cluster, &format!("log describe {name}"))).collect::<Vec<_>>()
    };
    let before = state();

    for name in ["", &"x".repeat(129), "a/b", "..", "a\tb", "a\u{1b}[0m"] {
        cluster.command(&["log", "create", name]).refused(2, &["is not a valid name for a log"]);
        cluster.command(&["cursor", "delete", name]).refused(2, &["is not a valid name for a cursor"]);
    }
    let mut command = Command::new(PROGRAM);
    command.args(["log", "create", "--cluster", &cluster.contact()]).arg(OsStr::from_bytes(b"a\xff"));
    run(&mut command, Vec::new()).refused(2, &["invalid UTF-8"]);

    for (line, code, part) in [
        ("append --log a --batch 0", 2, "0 is not in 1..=65536"),
        ("log create b --partitions 65537", 2, "65537 is not in 1..=65536"),
        ("log create b --quota 0", 2, "`none` means no limit"),
        ("log alter a", 2, "nothing to change"),
        ("read --log a --from 2 --to 1", 2, "--from 2 is behind --to 1"),
        ("log create b --partitions 65536", 1, "more partitions, not for 65536"),
        (
            "log create b --replicas 2",
            1,
            "2 replicas need as many nodes on different hosts, and the cluster has 1",
        ),
        ("log alter a --replicas 2", 1, "2 replicas need as many nodes"),
        ("log alter sealed --partitions 2", 1, "the log sealed is sealed and takes no more partitions"),
        ("read --log a --from 1@7", 1, "the position is not from this log's history"),
        ("log trim a --before 2@7", 1, "the position is not from this log's history"),
        ("log create a --partitions 2", 1, "the log a exists already"),
        ("read --log a --from 3", 1, "offset 3 lies behind the end of the log, which is at offset 2"),
        ("read --log a --from 0", 1, "the records before offset 1 have been removed"),
        ("read --log a --partition 1", 1, "the log a has no partition 1"),
        ("log trim a --before 3", 1, "offset 3 lies behind the end of the log"),
        ("cursor set c --log a --offset 3", 1, "offset 3 lies behind the end of the log"),
        ("cursor set c --log a --offset 0", 1, "the records before offset 1 have been removed"),
        ("append --log gone", 1, "there is no log \"gone\""),
        ("read --log gone", 1, "there is no log \"gone\""),
        ("log trim gone --before 0", 1, "there is no log \"gone\""),
        ("log alter gone --quota 1MiB", 1, "there is no log \"gone\""),
    ] {
        said(&cluster, line).refused(code, &[part]);
    }
    let record = |kibibytes: usize| format!("{}\n", "x".repeat(kibibytes << 10));
    for (lines, flags, part) in [
        (record(1024).repeat(2), "--log a --batch 2", "over the limit of 2097152"),
        (record(1) + &record(1537), "--log a --batch 2", "the limit is 1572864"),
        (record(1), "--log a --expect 3", "the log ends at offset 2"),
        (record(1), "--log sealed", "the log is sealed at offset 0"),
        (record(1), "--log fenced", "needs the current fence"),
        (record(1), "--log full", "the quota of its log is 1"),
    ] {
        let why = refusal(&cluster, &lines, flags);
        assert!(why.contains(part), "{flags}: {why}");
    }
    assert_eq!(state(), before);
}

#[test]
fn a_seal_reports_the_partition_that_fails_and_seals_the_others() {
    let mut cluster = Cluster::start(&Shape::default());
    done(&cluster, "log create a --partitions 3 --replicas 1");
    let described = done(&cluster, "log describe a").remove(0);
    let leaders = field(described["partitions"].as_array().expect("a list"), "leader");
    cluster.take(leaders[0]).kill();
    // On a busy machine, more than one partition may miss the time-out.
    let said = wait_for("two seals", || {
        Some(said(&cluster, "log seal a --timeout 300ms")).filter(|said| said.json().len() == 2)
    });
    assert!(said.code == 1 && said.stderr.contains("cannot seal partition 0 "), "{}", said.stderr);
    assert_eq!(field(&said.json(), "partition"), [1, 2], "{leaders:?}");
}

#[test]
fn operators_name_a_partition_by_its_log() {
    let cluster = Cluster::start(&Shape::default());
    done(&cluster, "log create solo --partitions 2 --replicas 1");
    done(&cluster, "log create wide --partitions 2");
    cluster.append_all("one\ntwo\n", &words("--log wide --partition 1"));
    let id = done(&cluster, "log describe wide")[0]["partitions"][1]["id"].as_u64().expect("an id");
    let is_it = |line: &Value| line["partition"] == id && line["log"] == "wide" && line["number"] == 1;
    for line in [
        "member list --log wide --partition 1",
        "partition explain 1 --log wide",
        "recover plan --log wide --partition 1",
        &format!("member list --partition {id}"),
    ] {
        let lines = done(&cluster, line);
        assert!(lines.len() == 1 && is_it(&lines[0]), "{line}: {lines:?}");
    }
    assert_eq!(done(&cluster, "member list").len(), 6, "default, both logs, and the core");
    assert_eq!(field(&done(&cluster, "partition list --log wide"), "number"), [0, 1]);
    assert_eq!(done(&cluster, "partition explain 0 --log solo")[0]["missing"], 0, "it wants one replica");
    let moved = done(&cluster, "leader transfer --all --log wide --to 2 --timeout 40s");
    assert_eq!(field(&moved, "leader"), [2, 2]);
    let replica = cluster.partition(2, id).expect("a replica");
    assert!(is_it(&replica) && replica["start"] == 0 && replica["end"] == 2, "{replica}");

    // The only replica of a partition can move, and three replicas on three nodes cannot.
    let node = done(&cluster, "member list --log solo --partition 0")[0]["leader"].clone();
    cluster.append_all("kept\n", &["--log", "solo"]);
    let drained = done(&cluster, &format!("node drain {node}")).remove(0);
    assert_eq!((&drained["holds"], &drained["keeps"]), (&json!(0), &json!(3)), "{drained}");
    assert_eq!(read(&cluster, "--log solo"), "kept");
}

/// Regression: a node that was restarted with a stale `[retention]` removed acknowledged records on all replicas.
#[test]
fn the_file_of_one_node_removes_no_record() {
    let mut cluster = Cluster::start(&Shape::default());
    cluster.append_all(&"kept\n".repeat(100), &[]);
    cluster.take(3).kill();
    cluster.place(3).edit("[wal]", "[retention]\nage = \"1s\"\n[wal]");
    cluster.start_node(3);
    // The node leads a second log, whose own retention shows that the age has passed and has been acted on.
    done(&cluster, "log create witness --retention-age 1s");
    done(&cluster, "leader transfer --log witness --partition 0 --to 3 --timeout 40s");
    cluster.make_leader(3, 0);
    cluster.append_all("removed\n", &["--log", "witness"]);
    wait_for("the retention of the second log", || read(&cluster, "--log witness").is_empty().then_some(()));
    assert_eq!(read(&cluster, "--log default").split(' ').count(), 100);
}
