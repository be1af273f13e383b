//! The `lease` and `task` commands, the client thread that renews leases, and the example `worker_pool`.
//!
//! The consistent core grants leases on named resources. A lease's id is also its fencing token. The *tasks* of a group
//! are leased to the group's members in the same way.
//!
//! The semantics of leases, fences and tasks are tested by the simulator's scenarios.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::command::{BackgroundCommand, ProgramOutput, TIDELOG_BIN, tidelog};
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

fn append_with_fence(cluster: &Cluster, fence: &Value) -> ProgramOutput {
    cluster.append("a record", &["--fence", fence.as_str().expect("a fence")])
}

#[test]
fn leases_are_granted_renewed_listed_and_revoked() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let grant = ["lease", "grant", "printer", "--ttl", "1h"];
    let first_lease = cluster.run_ok(&[&grant[..], &["--holder", "a"]].concat()).remove(0);
    assert_eq!(first_lease["lease"], first_lease["token"]);
    assert_eq!(first_lease["fence"], format!("printer:{}", first_lease["token"].as_str().unwrap()));
    assert!(
        first_lease["resource"].is_string(),
        "the resource id must be a string, because jq would round such a large number"
    );
    assert!(
        (1..=3_600_000).contains(&first_lease["expires_in_ms"].as_u64().expect("a number")),
        "{first_lease}"
    );
    let conflict = cluster.command(&grant);
    conflict.assert_failure(1, &["held by \"a\"", "--wait"]);
    assert_eq!(conflict.json(), [json!({ "outcome": "held", "holder": "a" })]);
    let lease_id = first_lease["lease"].as_str().unwrap();
    assert_eq!(append_with_fence(&cluster, &first_lease["fence"]).code, 0);
    cluster.run_ok(&["kv", "put", "printers/a", "ready", "--lease", lease_id]);
    assert_eq!(
        cluster.run_ok(&["lease", "renew", lease_id]),
        [json!({ "lease": first_lease["lease"], "renewed": true })]
    );
    let expected_listing = json!({ "lease": first_lease["lease"], "resource": "printer", "holder": "a", "ttl_ms": 3_600_000, "keys": 1 });
    assert_eq!(cluster.run_ok(&["lease", "list"]), [expected_listing]);

    // The holder shortens its lease to one second, and the next client waits for it to expire.
    let shorter_grant =
        client(&cluster).consistent_core().grant("printer", "a", Duration::from_secs(1)).wait();
    shorter_grant.expect("a response").expect("the current holder is granted the lease again");
    let second_lease = cluster.run_ok(&[&grant[..], &["--wait"]].concat()).remove(0);
    let renewal = cluster.command(&["lease", "renew", lease_id]);
    assert_eq!(
        (renewal.code, renewal.json()),
        (1, vec![json!({ "lease": first_lease["lease"], "renewed": false })])
    );
    assert_eq!(append_with_fence(&cluster, &second_lease["fence"]).code, 0);
    let stale_append = append_with_fence(&cluster, &first_lease["fence"]);
    assert!(
        stale_append.code == 1 && stale_append.stdout.contains("another holder has written"),
        "{stale_append:?}"
    );

    let revoke = [
        "lease",
        "revoke",
        second_lease["lease"].as_str().unwrap(),
        "--cluster",
        &cluster.cluster_addresses(),
    ];
    assert_eq!(tidelog(&revoke).code, 0);
    assert!(cluster.run_ok(&["lease", "list"]).is_empty());

    append_with_fence(&cluster, &json!("scanner:1")).assert_failure(1, &["unknown resource \"scanner\""]);
    // `recover skip-entry` rejects an entry of the core that has not failed: here an applied one, and a future one.
    cluster.command(&["recover", "skip-entry", "2"]).assert_failure(1, &["has already applied entry 2"]);
    cluster.command(&["recover", "skip-entry", "99999"]).assert_failure(1, &["is not stuck at entry 99999"]);
    cluster.command(&["lease", "grant", "17", "--ttl", "5s"]).assert_failure(2, &["must not be a number"]);
    cluster.command(&["lease", "grant", "x", "--ttl", "5ms"]).assert_failure(2, &["from 1s to 1h"]);
    cluster.stop();
}

#[test]
fn lease_run_passes_fence_and_propagates_exit_code() {
    let cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let contact = cluster.cluster_addresses();
    let run = |command: &[&str]| {
        tidelog(&[&["lease", "run", "job", "--ttl", "1h", "--cluster", &contact, "--"], command].concat())
    };
    run(&["/nonexistent"]).assert_failure(1, &["cannot run /nonexistent"]);
    let script =
        "$0 lease list | grep -qw ^$TIDELOG_TOKEN && echo a | $0 append --fence $TIDELOG_FENCE && exit 7";
    assert_eq!(run(&["sh", "-c", script, TIDELOG_BIN]).code, 7);
    run(&[TIDELOG_BIN, "lease", "run", "job", "--", "true"]).assert_failure(1, &["is held by"]);
    assert!(cluster.run_ok(&["lease", "list"]).is_empty());
}

#[test]
fn lease_run_kills_command_before_lease_becomes_free() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let contact = cluster.cluster_addresses();
    let core = client(&cluster).consistent_core();
    // Runs a shell script, which begins with `prelude`, under a lease on `resource`. Returns the `lease run` process,
    // and a function that tells whether the script's child is still alive.
    let start = |resource: &str, prelude: &str| {
        // The child of the command ignores SIGTERM.
        let script = &format!("trap '' TERM; {prelude} sleep 600 & echo $!; wait");
        let mut run = BackgroundCommand::start(&[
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
        let child_cwd = format!("/proc/{}/cwd", run.next_line());
        let is_alive = move || std::fs::read_link(&child_cwd).is_ok();
        assert!(is_alive());
        (run, is_alive)
    };
    // This run keeps its lease until the cluster is killed at the end.
    let (disconnected_run, is_alive) = start("cut-off", "");
    // These two runs stop renewing. Each resource is named after the signal that its `lease run` process receives.
    let killed = start("SIGKILL", "");
    killed.0.signal(Signal::SIGKILL);
    // Regression: `lease run` has a second process, the guard, which kills the command when the lease runs out. The
    // guard learned the command's process id from the main process after the command had started, so it never learned
    // the id if the main process was suspended at once, as it is here.
    let suspended = start("SIGSTOP", "kill -STOP $PPID;");
    for (signal, (_, is_alive)) in [("SIGKILL", &killed), ("SIGSTOP", &suspended)] {
        core.wait_until_free(signal).wait().expect("a response");
        assert!(!is_alive(), "after {signal}");
    }
    assert!(
        is_alive() && cluster.run_ok(&["lease", "list"]).len() == 1,
        "the first lease must have been renewed in the meantime"
    );
    cluster.kill_all();
    assert_eq!(disconnected_run.wait_exit(), Some(1));
    wait_for("the command to exit", || (!is_alive()).then_some(()));
}

/// Simulates the pipeline `task join | worker` when the worker dies. Other members must get its tasks, although `task
/// join` has nothing to print and so gets no write error.
#[test]
fn task_member_leaves_when_its_stdout_is_closed() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let contact = cluster.cluster_addresses();
    let join =
        ["task", "join", "jobs", "--tasks", "1", "--ttl", "1h", "--cluster", &contact, "--output", "json"];
    let mut first_member = BackgroundCommand::start(&join);
    assert_eq!(first_member.next_line()["event"], "assigned");
    let mut second_member = BackgroundCommand::start(&join);
    assert_eq!(first_member.stop_reading(), Some(0));
    let assignment = second_member.next_line();
    assert_eq!(assignment["event"], "assigned");
    let tasks = cluster.run_ok(&["task", "list", "jobs"]);
    assert!(tasks[0]["lease"].is_string() && tasks[0]["fence"] == assignment["fence"], "{tasks:?}");
    cluster.stop();
}

/// The simulator runs the lease renewer without its background thread and without the host's clock, so this test covers
/// the thread and the clock.
#[test]
fn background_thread_renews_leases() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let core = client(&cluster).consistent_core();
    drop(core.lease("printer", HOUR).wait().expect("a response").expect("the resource is free"));
    wait_for("the dropped lease to end", || {
        core.leases().wait().expect("a response").is_empty().then_some(())
    });

    let acquire = || core.lease_when_free("printer", Duration::from_secs(1)).wait().expect("a response");
    let mut lease = acquire();
    let mut last_remaining = HOUR;
    wait_for("the lease to be renewed", || {
        let remaining = lease.remaining();
        if remaining.is_zero() {
            // The lease has expired, because the host paused for a second.
            (lease, last_remaining) = (acquire(), HOUR);
            return None;
        }
        // The remaining time only grows if the lease was renewed.
        (std::mem::replace(&mut last_remaining, remaining) < remaining).then_some(())
    });
    cluster.kill_all();
    lease.ended().wait().expect("the lease ends");
    assert!(lease.remaining().is_zero());
}

/// A worker pauses in its third part of the job, and loses its lease. Another worker does the rest of the job.
#[test]
fn worker_pool_example_does_each_part_once() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let client = client(&cluster);
    let job = Job { name: "job".into(), parts: 12, partition: PartitionId(0), timeout: HOUR };
    let (paused_tx, paused_rx) = channel();
    let (resume_tx, resume_rx) = channel();
    let first_worker = std::thread::spawn({
        let client = client.clone();
        let job = job.clone();
        let mut started_parts = 0;
        let do_part = move |_| {
            started_parts += 1;
            if started_parts == 3 {
                paused_tx.send(()).expect("the test waits");
                resume_rx.recv().expect("the test resumes the worker")
            }
        };
        move || work(&client, &job, do_part).expect("the job is done")
    });
    paused_rx.recv().expect("the worker reaches its third part");
    let core = client.consistent_core();
    core.revoke(core.leases().wait().expect("a response")[0].lease).wait().expect("a response");
    let second_worker_parts = work(&client, &job, |_| {}).expect("the job is done");
    resume_tx.send(()).expect("the worker waits");
    let first_worker_parts = first_worker.join().expect("no panic");
    assert_eq!((first_worker_parts.len(), second_worker_parts.len()), (2, 10));

    let read = client.partition_by_id(job.partition).read(..).wait().expect("the log");
    let mut parts: Vec<u32> = read.into_iter().filter_map(|record| job.part_of(&record.payload)).collect();
    parts.sort_unstable();
    assert_eq!(parts, Vec::from_iter(0..12));
    cluster.stop();
}
