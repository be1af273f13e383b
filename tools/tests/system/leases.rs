//! Leases, fences and tasks: programs that stand still, die and come back, and a core that loses its leader.

use crate::clock::wait_for;
use crate::cluster::{Cluster, Shape};
use crate::command::{Said, tidelog, tidelog_with};
use crate::node::Process;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::os::fd::AsFd;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tidelog_net::client::{Level, PartitionId, Target, TaskEvent};
use tidelog_net::{Client, ClientOptions};
use worker::{Job, work};

#[allow(clippy::disallowed_methods)]
#[path = "../../../net/examples/worker_pool/worker.rs"]
mod worker;

fn run(cluster: &Cluster, args: &[&str]) -> Said {
    tidelog(&[args, &["--cluster", &cluster.contact(), "--output", "json"]].concat())
}

fn line(said: &Said) -> Value {
    assert_eq!((said.code, said.stderr.as_str()), (0, ""), "{said:?}");
    said.json().remove(0)
}

fn core_leader(cluster: &Cluster) -> u64 {
    run(cluster, &["member", "list", "--partition", "1"]).json()[0]["leader"].as_u64().expect("a leader")
}

fn append(cluster: &Cluster, fence: &str) -> Said {
    let args = ["append", "--timeout", "2s", "--fence", fence, "--cluster", &cluster.contact()];
    tidelog_with(&args, "a record".into())
}

fn refused(append: &Said, why: &str) {
    assert!(append.code == 1 && append.stdout.contains(why), "{append:?}");
}

/// A member that no node answers any more hears that it holds nothing when its lease is over, and not when a question fails.
#[test]
fn a_member_that_hears_nothing_holds_nothing() {
    let mut cluster = Cluster::start(&Shape::default());
    let addresses = cluster.nodes().map(|node| cluster.address(node)).collect();
    let core = Client::connect(ClientOptions::new(addresses)).expect("a client").consistent_core();
    let mut part = core.join("jobs", 1, Duration::from_secs(1)).wait().expect("a member");
    assert!(matches!(part.wait_next(), Ok(TaskEvent::Got(_))));
    // Somebody revokes the lease: others get the task, and it hears so at once.
    let mut revoked = core.join("others", 1, Duration::from_secs(3600)).wait().expect("a member");
    assert!(matches!(revoked.wait_next(), Ok(TaskEvent::Got(_))));
    core.revoke(revoked.token()).wait().expect("an answer");
    assert_eq!(revoked.wait_next().expect("an answer"), TaskEvent::Ended);

    cluster.kill_all();
    assert_eq!(part.wait_next().expect("no question fails before"), TaskEvent::Ended);
    assert_eq!(part.tasks().count(), 0);
}

/// Programs that wait for something, each with its output.
struct Waiting(Vec<Child>);

impl Waiting {
    fn start(cluster: &Cluster, args: &[&str]) -> Child {
        let mut command = Command::new(crate::command::PROGRAM);
        command.args(args).args(["--cluster", &cluster.contact(), "--output", "json"]);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("it starts")
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        for child in &mut self.0 {
            drop(child.kill());
            drop(child.wait());
        }
    }
}

/// The next line that a program prints.
fn next_line(from: &mut impl BufRead) -> Value {
    let mut line = String::new();
    from.read_line(&mut line).expect("its output");
    serde_json::from_str(&line).unwrap_or_else(|error| panic!("{line:?}: {error}"))
}

/// All nodes are away for longer than any single request waits. Members of groups, watches and those who wait for a lease used to
/// end then, though nothing had happened to what they hold.
#[test]
fn whoever_waits_goes_on_when_the_nodes_are_back() {
    let mut cluster = Cluster::start(&Shape::default());
    let held = line(&run(&cluster, &["lease", "grant", "printer", "--ttl", "1h"]));
    let all = [
        &["task", "join", "jobs", "--tasks", "1", "--ttl", "90s"][..],
        &["core", "watch"],
        &["lease", "grant", "printer", "--ttl", "1h", "--wait"],
    ];
    let mut waiting = Waiting(all.map(|args| Waiting::start(&cluster, args)).into());
    let mut outputs = Vec::new();
    for child in &mut waiting.0 {
        outputs.push(BufReader::new(child.stdout.take().expect("a pipe")));
    }
    assert_eq!(next_line(&mut outputs[0])["event"], "got");
    // The watch is there from this change on.
    wait_for("the watch", || {
        line(&run(&cluster, &["core", "put", "a", "1"]));
        let mut ready = [PollFd::new(outputs[1].get_ref().as_fd(), PollFlags::POLLIN)];
        (poll(&mut ready, PollTimeout::from(100u8)) == Ok(1)).then_some(())
    });
    assert_eq!(next_line(&mut outputs[1])["key"], "a");

    cluster.kill_all();
    // Requests of the programs wait for 20 s at most.
    std::thread::park_timeout(Duration::from_secs(22));
    for child in &mut waiting.0 {
        assert_eq!(child.try_wait().expect("a child"), None, "it waits");
    }
    cluster.start_all();
    cluster.wait_leader(1);
    line(&run(&cluster, &["core", "put", "b", "2"]));
    while next_line(&mut outputs[1])["key"] != "b" {}
    let lease = held["lease"].to_string();
    assert_eq!(tidelog(&["lease", "revoke", &lease, "--cluster", &cluster.contact()]).code, 0);
    assert_eq!(next_line(&mut outputs[2])["lease"].as_u64().map(|next| next > 0), Some(true));
    let tasks = run(&cluster, &["task", "list", "jobs"]).json();
    assert!(tasks[0]["lease"].is_u64(), "{tasks:?}");
    cluster.stop();
}

/// `task join | worker`: the worker dies, and others get its tasks although there is nothing to print.
#[test]
fn a_member_leaves_when_nobody_reads_its_tasks() {
    let mut cluster = Cluster::start(&Shape::default());
    let join = ["task", "join", "jobs", "--tasks", "1", "--ttl", "1h"];
    let mut first = Waiting(vec![Waiting::start(&cluster, &join)]);
    let mut output = BufReader::new(first.0[0].stdout.take().expect("a pipe"));
    assert_eq!(next_line(&mut output)["event"], "got");
    let mut second = Waiting(vec![Waiting::start(&cluster, &join)]);
    drop(output);
    let mut output = BufReader::new(second.0[0].stdout.take().expect("a pipe"));
    assert_eq!(next_line(&mut output)["event"], "got");
    assert!(first.0[0].wait().expect("it ends").success());
    cluster.stop();
}

/// Five leases end at once, with as many keys as they may have. A watch that is up to date hears of each deletion.
#[test]
fn a_watch_hears_of_everything_that_ends_with_leases() {
    let mut cluster = Cluster::start(&Shape::default());
    let core = client(&cluster.contact()).consistent_core();
    let mut watch = core.watch("", 1);
    let leases: Vec<u64> = (0..5)
        .map(|number| {
            let granted = core.grant(format!("r{number}"), "a", Duration::from_secs(10)).wait();
            granted.expect("an answer").expect("free").token
        })
        .collect();
    std::thread::scope(|scope| {
        for (number, lease) in leases.iter().enumerate() {
            let core = &core;
            scope.spawn(move || {
                for key in 0..1024 {
                    core.put_leased(format!("{number}/{key}"), "", *lease).wait().expect("it is set");
                    if key % 32 == 0 {
                        assert!(core.keep([*lease]).wait().expect("an answer").is_empty());
                    }
                }
            });
        }
    });
    assert!(core.keep(leases).wait().expect("an answer").is_empty());
    let changes = std::iter::repeat_with(|| watch.wait_next().expect("no change is forgotten before"));
    let deleted = changes.filter(|change| change.value.is_none()).take(5 * 1024);
    let keys: std::collections::BTreeSet<_> = deleted.map(|change| change.key).collect();
    assert_eq!(keys.len(), 5 * 1024);
    cluster.stop();
}

#[test]
fn a_late_holder_changes_nothing() {
    let mut cluster = Cluster::start(&Shape::default());
    let grant = |ttl| line(&run(&cluster, &["lease", "grant", "printer", "--ttl", ttl, "--holder", "a"]));
    let first = grant("1h");
    assert_eq!(first["lease"], first["token"]);
    assert_eq!(first["fence"], format!("printer:{}", first["token"]));
    assert!(first["resource"].is_string(), "jq rounds such numbers");
    let held = run(&cluster, &["lease", "grant", "printer", "--ttl", "1s"]);
    held.refused(1, &["held by \"a\"", "--wait"]);
    assert_eq!(held.json(), [json!({ "outcome": "held", "holder": "a" })]);
    let lease = first["lease"].to_string();
    let fence = |lease: &Value| format!("printer:{lease}");
    assert_eq!(append(&cluster, &fence(&first["token"])).code, 0);
    assert_eq!(
        line(&run(&cluster, &["core", "put", "printers/a", "ready", "--lease", &lease]))["version"],
        1
    );

    let short = grant("2s");
    assert_eq!(short["lease"], first["lease"]);
    assert!((1..=2000).contains(&short["expires_in_ms"].as_u64().expect("a number")), "{short}");

    // Nobody keeps it: the next one gets the resource, and the key is gone.
    let second = line(&run(&cluster, &["lease", "grant", "printer", "--ttl", "1h", "--wait"]));
    assert!(second["token"].as_u64() > first["token"].as_u64());
    assert!(run(&cluster, &["core", "list"]).json().is_empty());
    let kept = run(&cluster, &["lease", "keep", &lease]);
    assert_eq!((kept.code, kept.json()), (1, vec![json!({ "lease": first["lease"], "kept": false })]));

    // The earlier holder is refused once the later one has appended, also without the core.
    assert_eq!(append(&cluster, &fence(&second["token"])).code, 0);
    refused(&append(&cluster, &fence(&first["token"])), "another holder has appended");
    // A token that nobody was given closes nothing.
    refused(&append(&cluster, "printer:18446744073709551615"), "has not granted");
    assert_eq!(append(&cluster, &fence(&second["token"])).code, 0);
    append(&cluster, "scanner:1").refused(1, &["does not know a resource \"scanner\""]);
    run(&cluster, &["lease", "grant", "17", "--ttl", "5s"]).refused(2, &["is no number"]);
    run(&cluster, &["lease", "grant", "x", "--ttl", "5ms"]).refused(2, &["from 1 second to 1 hour"]);

    // Everything is there without the core's leader, and the lease has its whole time.
    cluster.take(core_leader(&cluster)).kill();
    let listed = run(&cluster, &["lease", "list"]).json();
    assert_eq!(
        (listed.len(), &listed[0]["lease"], &listed[0]["resource"]),
        (1, &second["lease"], &json!("printer"))
    );
    assert_eq!(
        tidelog(&["lease", "revoke", &second["lease"].to_string(), "--cluster", &cluster.contact()]).code,
        0
    );
    assert!(run(&cluster, &["lease", "list"]).json().is_empty());
    cluster.stop();
}

/// The core has no majority, and one of its nodes waits for an operator: partitions go on to heed the tokens that they know, and
/// clients find the nodes that work.
#[test]
fn fences_hold_without_the_core() {
    let mut cluster = Cluster::prepare(&Shape { nodes: 5, partitions: 8, ..Shape::default() });
    cluster.start_all();
    let both = |partition: &u64| [4, 5].iter().all(|node| cluster.partition(*node, *partition).is_some());
    let partition = wait_for("a partition on nodes 4 and 5", || (0..8).find(both)).to_string();
    // Every node says how many partitions there are, also one without a replica of the first.
    let placed =
        |node| client(&cluster.address(node).to_string()).partition_of("a key").wait().expect("an answer");
    assert!((2..=5).all(|node| placed(node) == placed(1)));
    let contact = [4, 5].map(|node| cluster.address(node).to_string()).join(",");
    let append = |lease: &Value| {
        let fence = format!("printer:{lease}");
        let args = [
            "append",
            "--partition",
            &partition,
            "--fence",
            &fence,
            "--cluster",
            &contact,
            "--timeout",
            "20s",
        ];
        tidelog_with(&args, "a record".into())
    };
    let grant = |ttl| line(&run(&cluster, &["lease", "grant", "printer", "--ttl", ttl, "--holder", "a"]));
    let first = grant("1h");
    assert_eq!(append(&first["token"]).code, 0);
    assert_eq!(grant("2s")["lease"], first["lease"]);
    let second = line(&run(&cluster, &["lease", "grant", "printer", "--ttl", "1h", "--wait"]));
    assert_eq!(append(&second["token"]).code, 0);
    (1..=3).for_each(|node| cluster.take(node).kill());
    assert_eq!(append(&second["token"]).code, 0, "the newest holder goes on");
    refused(&append(&first["token"]), "another holder has appended");

    // A node with an empty directory that nobody has admitted yet knows nothing of the core. Clients go on to others.
    (2..=3).for_each(|node| _ = cluster.start_node(node));
    std::fs::remove_dir_all(&cluster.place(1).data).expect("it is there");
    let waits = Process::joining(&cluster.place(1).config, &contact);
    let first_asked = format!("{},{contact}", cluster.address(1));
    for _ in 0..5 {
        let said = tidelog(&["core", "put", "a", "1", "--cluster", &first_asked]);
        assert_eq!((said.code, said.stderr.as_str()), (0, ""));
    }
    drop(waits);
    cluster.stop();
}

/// The library keeps leases through fail-over, and says when one is over: by its own clock, if it hears nothing.
#[test]
fn leases_are_kept_until_nobody_answers() {
    let mut cluster = Cluster::start(&Shape::default());
    let core = client(&cluster.contact()).consistent_core();
    let time = Duration::from_secs(4);
    let leases: Vec<_> = (0..20)
        .map(|n| core.lease(format!("r{n}"), time).wait().expect("an answer").expect("free"))
        .collect();
    let held = core.lease("r7", time).wait().expect("an answer");
    assert_eq!(held.err().map(|held| held.holder.len()), Some(32), "somebody holds it, under a random name");
    let (mut last, mut kept) = (leases[7].left(), 0);
    wait_for("leases are kept", || {
        let left = leases[7].left();
        assert!(leases.iter().all(|lease| !lease.left().is_zero()));
        kept += u32::from(left > last);
        last = left;
        if kept == 1 && cluster.running().len() == 3 {
            let leader = core_leader(&cluster);
            cluster.take(leader).kill();
        }
        (kept == 4).then_some(())
    });
    // One that is given back is free long before its time is over, also if it is the only one of its program.
    let hour = Duration::from_secs(3600);
    let other = client(&cluster.contact()).consistent_core();
    let hold = |name: &str| other.lease(name, hour).wait().expect("an answer").expect("free");
    hold("one").release().wait().expect("it ends");
    drop(hold("two"));
    wait_for("both are free", || {
        let free = |name: &str| core.lease(name, time).wait().ok()?.ok();
        free("one").zip(free("two"))
    });
    cluster.kill_all();
    let lease = &leases[0];
    lease.ended().wait().expect("it ends");
    assert!(lease.left().is_zero());
}

#[test]
fn a_watch_goes_on_when_nodes_die() {
    let mut cluster = Cluster::start(&Shape::default());
    let core = client(&cluster.contact()).consistent_core();
    let watcher = {
        let mut watch = core.watch("a/", 1);
        std::thread::spawn(move || -> Vec<(u64, Option<Vec<u8>>)> {
            let changes = std::iter::repeat_with(|| watch.wait_next().expect("a change"));
            changes.map(|change| (change.version, change.value)).take(40).collect()
        })
    };
    for number in 0..40u8 {
        core.put("b/other", [number]).wait().expect("it is set");
        core.put("a/1", [number]).wait().expect("it is set");
        if number == 20 {
            cluster.take(core_leader(&cluster)).kill();
        }
    }
    let seen = watcher.join().expect("it ends");
    assert!(seen.is_sorted_by(|a, b| a.0 < b.0), "{seen:?}");
    // A change whose outcome was unknown may have been made twice.
    let mut values: Vec<_> = seen.into_iter().map(|(_, value)| value.expect("a value")[0]).collect();
    values.dedup();
    assert!(values.iter().copied().eq(0..values.len() as u8) && values.len() >= 37, "{values:?}");
    cluster.stop();
}

const WORKER: &str = "TIDELOG_TEST_WORKER";

fn job(name: &str) -> Job {
    Job { name: name.into(), parts: 12, partition: PartitionId(0), patience: Duration::from_secs(1) }
}

fn client(contact: &str) -> Client {
    let addresses = contact.split(',').map(|address| address.parse().expect("an address")).collect();
    Client::connect(ClientOptions::new(addresses)).expect("a client")
}

/// The worker processes of the next test: this very program, which runs only this.
#[test]
#[ignore = "started by another test"]
fn a_worker() {
    let Ok(told) = std::env::var(WORKER) else { return };
    let (name, contact) = told.split_once(' ').expect("a job and a cluster");
    work(&client(contact), &job(name), |_| std::thread::park_timeout(Duration::from_millis(60)))
        .expect("the job is done");
}

fn hire(contact: &str, job: &str) -> Child {
    let mut command = Command::new(std::env::current_exe().expect("this program"));
    command.args(["--exact", "leases::a_worker", "--ignored"]).env(WORKER, format!("{job} {contact}"));
    command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().expect("it starts")
}

/// Workers are stopped beyond the time of their lease and woken, and killed, and the core's leader is killed: every part of each
/// job is done once.
#[test]
fn no_part_of_a_job_is_done_twice_or_left_undone() {
    let rounds: u64 = std::env::var("TIDELOG_TEST_ROUNDS").ok().and_then(|n| n.parse().ok()).unwrap_or(3);
    let mut cluster = Cluster::start(&Shape::default());
    let contact = cluster.contact();
    let results = client(&contact);
    for round in 0..rounds {
        let name = format!("job-{round}");
        let mut workers: Vec<Child> = (0..3).map(|_| hire(&contact, &name)).collect();
        let done = || -> BTreeMap<u32, u32> {
            let (mut parts, mut from) = (BTreeMap::new(), tidelog_types::Index(1));
            loop {
                let read = results.read(PartitionId(0), from.., Level::Linearizable, Target::Leader).wait();
                let read = read.expect("the log is there");
                let (next, end) = (read.next, read.high_water);
                let found = read.into_iter().filter_map(|record| job(&name).part_of(&record.payload));
                found.for_each(|part| *parts.entry(part).or_default() += 1);
                if next > end {
                    return parts;
                }
                from = next;
            }
        };
        wait_for("the first parts", || (done().len() as u64 > round % 4).then_some(()));
        let pid = |worker: &Child| Pid::from_raw(i32::try_from(worker.id()).expect("a pid"));
        kill(pid(&workers[0]), Signal::SIGSTOP).expect("it runs");
        let stopped = workers.remove(0);
        if round % 3 == 1 {
            workers[0].kill().expect("it runs");
            workers.remove(0).wait().expect("it ends");
            workers.push(hire(&contact, &name));
        }
        if round % 3 == 2 {
            let leader = core_leader(&cluster);
            cluster.take(leader).kill();
            cluster.start_node(leader);
        }
        // The others do the rest, those parts too that the stopped one has begun.
        for mut worker in workers {
            assert!(worker.wait().expect("it ends").success());
        }
        let parts = done();
        kill(pid(&stopped), Signal::SIGCONT).expect("it is there");
        let mut woken = stopped;
        assert!(woken.wait().expect("it ends").success());
        assert_eq!(done(), parts, "the one that was stopped changes nothing");
        assert_eq!(parts, (0..12).map(|part| (part, 1)).collect(), "round {round}");
    }
    cluster.stop();
}
