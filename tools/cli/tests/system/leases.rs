//! The commands `lease` and `task`, the thread that keeps leases, and the example `worker_pool`.
//!
//! The rules of leases, fences and tasks are tested by scenarios of the simulator.

use crate::clock::wait_for;
use crate::cluster::{Cluster, Shape};
use crate::command::{PROGRAM, ProgramOutput, Running, tidelog};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::sync::mpsc::channel;
use std::time::Duration;
use tidelog_net::client::PartitionId;
use tidelog_net::{Client, ClientOptions};
use worker::{Job, work};

#[allow(clippy::disallowed_methods)]
#[path = "../../../../net/server/examples/worker_pool/worker.rs"]
mod worker;

const HOUR: Duration = Duration::from_secs(3600);

fn client(cluster: &Cluster) -> Client {
    let addresses = cluster.nodes().map(|node| cluster.address(node)).collect();
    Client::connect(ClientOptions::new(addresses).timeout(Duration::from_secs(40))).expect("a client")
}

fn append(cluster: &Cluster, fence: &Value) -> ProgramOutput {
    cluster.append("a record", &["--fence", fence.as_str().expect("a fence")])
}

#[test]
fn leases_are_granted_kept_listed_and_revoked() {
    let mut cluster = Cluster::start(&Shape::default());
    let grant = ["lease", "grant", "printer", "--ttl", "1h"];
    let first = cluster.done(&[&grant[..], &["--holder", "a"]].concat()).remove(0);
    assert_eq!(first["lease"], first["token"]);
    assert_eq!(first["fence"], format!("printer:{}", first["token"]));
    assert!(first["resource"].is_string(), "jq rounds such numbers");
    assert!((1..=3_600_000).contains(&first["expires_in_ms"].as_u64().expect("a number")), "{first}");
    let held = cluster.command(&grant);
    held.refused(1, &["held by \"a\"", "--wait"]);
    assert_eq!(held.json(), [json!({ "outcome": "held", "holder": "a" })]);
    let lease = first["lease"].to_string();
    assert_eq!(append(&cluster, &first["fence"]).code, 0);
    cluster.done(&["core", "put", "printers/a", "ready", "--lease", &lease]);
    assert_eq!(cluster.done(&["lease", "keep", &lease]), [json!({ "lease": first["lease"], "kept": true })]);
    let listed = json!({ "lease": first["lease"], "resource": "printer", "holder": "a", "ttl_ms": 3_600_000, "keys": 1 });
    assert_eq!(cluster.done(&["lease", "list"]), [listed]);

    // The holder shortens its lease to a second, and the next program waits for that.
    let shortened = client(&cluster).consistent_core().grant("printer", "a", Duration::from_secs(1)).wait();
    shortened.expect("an answer").expect("the same holder");
    let second = cluster.done(&[&grant[..], &["--wait"]].concat()).remove(0);
    let kept = cluster.command(&["lease", "keep", &lease]);
    assert_eq!((kept.code, kept.json()), (1, vec![json!({ "lease": first["lease"], "kept": false })]));
    assert_eq!(append(&cluster, &second["fence"]).code, 0);
    let late = append(&cluster, &first["fence"]);
    assert!(late.code == 1 && late.stdout.contains("another holder has written"), "{late:?}");

    let revoke = ["lease", "revoke", &second["lease"].to_string(), "--cluster", &cluster.contact()];
    assert_eq!(tidelog(&revoke).code, 0);
    assert!(cluster.done(&["lease", "list"]).is_empty());

    append(&cluster, &json!("scanner:1")).refused(1, &["does not know a resource \"scanner\""]);
    cluster.command(&["recover", "skip-entry", "2"]).refused(1, &["is past entry 2"]);
    cluster.command(&["recover", "skip-entry", "99999"]).refused(1, &["has not failed at entry 99999"]);
    cluster.command(&["lease", "grant", "17", "--ttl", "5s"]).refused(2, &["is no number"]);
    cluster.command(&["lease", "grant", "x", "--ttl", "5ms"]).refused(2, &["from 1 second to 1 hour"]);
    cluster.stop();
}

#[test]
fn a_command_under_a_lease_gets_the_fence_and_passes_its_exit_code_on() {
    let cluster = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    let contact = cluster.contact();
    let run = |command: &[&str]| {
        tidelog(&[&["lease", "run", "job", "--ttl", "1h", "--cluster", &contact, "--"], command].concat())
    };
    run(&["/nonexistent"]).refused(1, &["cannot run /nonexistent"]);
    let script = "$0 lease keep $TIDELOG_TOKEN && echo a | $0 append --fence $TIDELOG_FENCE && exit 7";
    assert_eq!(run(&["sh", "-c", script, PROGRAM]).code, 7);
    run(&[PROGRAM, "lease", "run", "job", "--", "true"]).refused(1, &["is held by"]);
    assert!(cluster.done(&["lease", "list"]).is_empty());
}

#[test]
fn a_command_is_gone_before_another_program_gets_its_lease() {
    let mut cluster = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    let (contact, core) = (cluster.contact(), client(&cluster).consistent_core());
    let start = |resource: &str, first: &str| {
        // The child of the command ignores SIGTERM.
        let script = &format!("trap '' TERM; {first} sleep 600 & echo $!; wait");
        let mut run = Running::start(&[
            "lease",
            "run",
            resource,
            "--ttl",
            "5s",
            "--cluster",
            &contact,
            "--",
            "sh",
            "-c",
            script,
        ]);
        let child = format!("/proc/{}/cwd", run.next_line());
        let is_alive = move || std::fs::read_link(&child).is_ok();
        assert!(is_alive());
        (run, is_alive)
    };
    let (cut_off, is_alive) = start("cut-off", "");
    let lease = cluster.done(&["lease", "grant", "kept", "--ttl", "5s"])[0]["lease"].to_string();
    let mut keep =
        Running::start(&["lease", "keep", &lease, "--follow", "--cluster", &contact, "-o", "json"]);
    assert_eq!(keep.next_line()["kept"], true);
    let killed = start("SIGKILL", "");
    killed.0.signal(Signal::SIGKILL);
    // Regression: the guard learned of a command only after its start, from the process that is suspended here.
    let suspended = start("SIGSTOP", "kill -STOP $PPID;");
    for (signal, (_, is_alive)) in [("SIGKILL", &killed), ("SIGSTOP", &suspended)] {
        core.wait_until_free(signal).wait().expect("an answer");
        assert!(!is_alive(), "after {signal}");
    }
    assert!(is_alive() && cluster.done(&["lease", "list"]).len() == 2, "the older leases were renewed");
    cluster.kill_all();
    assert_eq!((cut_off.wait_end(), keep.wait_end()), (Some(1), Some(1)));
    wait_for("the end of the command", || (!is_alive()).then_some(()));
}

/// `task join | worker`: the worker dies, and others get its tasks although there is nothing to print.
#[test]
fn a_member_leaves_when_nobody_reads_its_tasks() {
    let mut cluster = Cluster::start(&Shape::default());
    let contact = cluster.contact();
    let join =
        ["task", "join", "jobs", "--tasks", "1", "--ttl", "1h", "--cluster", &contact, "--output", "json"];
    let mut first = Running::start(&join);
    assert_eq!(first.next_line()["event"], "got");
    let mut second = Running::start(&join);
    assert_eq!(first.stop_reading(), Some(0));
    let got = second.next_line();
    assert_eq!(got["event"], "got");
    let tasks = cluster.done(&["task", "list", "jobs"]);
    assert!(tasks[0]["lease"].is_u64() && tasks[0]["fence"] == got["fence"], "{tasks:?}");
    cluster.stop();
}

/// The simulator runs the keeper without its thread and without the clock of the host.
#[test]
fn a_thread_keeps_the_leases_of_a_program() {
    let mut cluster = Cluster::start(&Shape::default());
    let core = client(&cluster).consistent_core();
    drop(core.lease("printer", HOUR).wait().expect("an answer").expect("free"));
    wait_for("the lease that was dropped to end", || {
        core.leases().wait().expect("an answer").is_empty().then_some(())
    });

    let hold = || core.lease_when_free("printer", Duration::from_secs(1)).wait().expect("an answer");
    let (mut lease, mut last) = (hold(), HOUR);
    wait_for("the lease to be kept", || {
        let left = lease.left();
        if left.is_zero() {
            // The host stood still for a second.
            (lease, last) = (hold(), HOUR);
            return None;
        }
        (std::mem::replace(&mut last, left) < left).then_some(())
    });
    cluster.kill_all();
    lease.ended().wait().expect("it ends");
    assert!(lease.left().is_zero());
}

/// A worker pauses in its third part, and loses its lease. Another one does the rest of the job.
#[test]
fn the_workers_of_the_example_do_each_part_once() {
    let mut cluster = Cluster::start(&Shape::default());
    let client = client(&cluster);
    let job = Job { name: "job".into(), parts: 12, partition: PartitionId(0), patience: HOUR };
    let ((stands_still, stood_still), (wake, woken)) = (channel(), channel());
    let first = std::thread::spawn({
        let (client, job, mut begun) = (client.clone(), job.clone(), 0);
        let part = move |_| {
            begun += 1;
            if begun == 3 {
                stands_still.send(()).expect("the test waits");
                woken.recv().expect("the test goes on")
            }
        };
        move || work(&client, &job, part).expect("the job is done")
    });
    stood_still.recv().expect("the worker reaches its third part");
    let core = client.consistent_core();
    core.revoke(core.leases().wait().expect("an answer")[0].lease).wait().expect("an answer");
    let by_second = work(&client, &job, |_| {}).expect("the job is done");
    wake.send(()).expect("the worker waits");
    let by_first = first.join().expect("no panic");
    assert_eq!((by_first.len(), by_second.len()), (2, 10));

    let read = client.partition_by_id(job.partition).read(..).wait().expect("the log");
    let mut parts: Vec<u32> = read.into_iter().filter_map(|record| job.part_of(&record.payload)).collect();
    parts.sort_unstable();
    assert_eq!(parts, Vec::from_iter(0..12));
    cluster.stop();
}
