//! `tidelog read` at every level on every node, and `tidelog tail` through the loss of a leader.

use crate::clock::wait_for;
use crate::cluster::{Cluster, Shape};
use crate::command::PROGRAM;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use tidelog::{Index, Level, NodeId, PartitionId};
use tidelog_net::{Client, ClientOptions, Target};
use tidelog_simulator::log_history::LogHistory;

#[test]
fn every_node_serves_every_level() {
    let mut cluster = Cluster::start(&Shape::default());
    for round in 0..5 {
        let ack = cluster.append(&format!("{round}\n"), &[]).json().remove(0);
        let (index, token) = (ack["index"].to_string(), ack["token"].as_str().expect("a token").to_owned());
        for node in cluster.nodes() {
            let node = node.to_string();
            let levels: [&[&str]; 4] = [
                &["--level", "linearizable"],
                &["--level", "session", "--token", &token],
                &["--token", &token],
                &["--level", "stale", "--max-staleness", "0s"],
            ];
            for level in levels {
                let said =
                    cluster.tidelog("read", &[&["--node", &node, "--from", &index][..], level].concat());
                let lines = said.json();
                assert_eq!((said.code, lines.len()), (0, 2), "{level:?}: {said:?}");
                assert_eq!(lines[0]["index"], ack["index"]);
            }
            let old = cluster.tidelog("read", &["--node", &node, "--max-staleness", "1h"]).json();
            assert!(old.last().expect("an end")["staleness_ms"].is_u64(), "{old:?}");
        }
    }
    let wrong: [(&[&str], &str); 4] = [
        (&["--level", "session"], "--token"),
        (&["--token", "t1-0"], "no token"),
        (&["--level", "linearizable", "--max-staleness", "1s"], "--max-staleness is for --level stale"),
        (&["--level", "newest"], "newest"),
    ];
    for (args, part) in wrong {
        cluster.tidelog("read", args).refused(2, &[part]);
    }
    cluster.stop();
}

#[test]
fn a_tail_goes_on_when_its_leader_is_killed() {
    let mut cluster = Cluster::start(&Shape::default());
    let mut acked = cluster.append_all("one\ntwo\n", &[]);
    let mut child = Command::new(PROGRAM)
        .args(["tail", "--cluster", &cluster.contact(), "--from", "first", "--output", "json"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("the program starts");
    let output = BufReader::new(child.stdout.take().expect("a pipe"));
    let (sender, lines) = std::sync::mpsc::channel();
    std::thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
    let next = || -> Value {
        let line = wait_for("the next line of the tail", || lines.try_recv().ok());
        serde_json::from_str(&line).expect("JSON")
    };
    let mut seen: Vec<u64> = (0..2).map(|_| next()["index"].as_u64().expect("a record")).collect();
    assert_eq!(next()["event"], json!("caught_up"));

    let leader = cluster.wait_leader(0);
    drop(cluster.take(leader));
    let left: Vec<u64> = cluster.nodes().filter(|node| *node != leader).collect();
    cluster.wait_leader_among(0, &left);
    acked.extend(cluster.append_all("three\nfour\n", &[]));
    cluster.start_node(leader);
    acked.extend(cluster.append_all("five\n", &[]));
    while seen.len() < acked.len() {
        seen.push(next()["index"].as_u64().expect("a record"));
    }
    assert_eq!(seen, acked, "each once, in order");
    child.kill().expect("it runs");
    child.wait().expect("a child");
    cluster.stop();
}

/// Two programs append, and one reads from each node, with and without leases. A checker of linearizability that others
/// wrote judges the answers.
#[test]
fn reads_of_all_nodes_are_linearizable_while_leaders_stop_and_die() {
    const P: PartitionId = PartitionId(0);
    let mut cluster =
        Cluster::start(&Shape { extra: "[replication]\nlease_reads = \"on\"\n", ..Shape::default() });
    let (history, over) = (Mutex::new(LogHistory::default()), AtomicBool::new(false));
    let [clock, appends, reads] = [0; 3].map(AtomicU64::new);
    let (now, lock) = (|| clock.fetch_add(1, SeqCst), || history.lock().expect("no panic"));
    let addresses = cluster.nodes().map(|node| cluster.address(node)).collect();
    let options = ClientOptions::new(addresses).timeout(Duration::from_secs(2));
    let program = |node: Option<u64>| {
        let client = Client::connect(options.clone()).expect("a client");
        for level in
            [Level::Linearizable, Level::Lease].into_iter().cycle().take_while(|_| !over.load(SeqCst))
        {
            let called = now();
            if let Some(node) = node.map(NodeId) {
                let Ok(read) = client.read(P, ..=Index(1), level, Target::Node(node)).wait() else {
                    continue;
                };
                lock().read(called, now(), read.high_water.get());
                reads.fetch_add(1, SeqCst);
            } else if let Ok(done) = client.append(P, "record").wait() {
                lock().appended(called, now(), done.index.get());
                appends.fetch_add(1, SeqCst);
            }
        }
    };
    std::thread::scope(|scope| {
        for node in [None, None, Some(1), Some(2), Some(3)] {
            scope.spawn(move || program(node));
        }
        cluster.stop_and_kill_leaders(0, |what| {
            for count in [&appends, &reads] {
                let goal = count.load(SeqCst) + 100;
                wait_for(what, || (count.load(SeqCst) >= goal).then_some(()));
            }
        });
        over.store(true, SeqCst);
    });
    lock().judge().expect("linearizable");
    cluster.stop();
}

/// The tail ended when its node had been admitted again and had no replica yet.
#[test]
fn a_tail_of_one_node_waits_while_that_node_has_no_replica() {
    let mut cluster = Cluster::start(&Shape::default());
    cluster.append_all("before\n", &[]);
    let contact = cluster.contact();
    let run = |args: &[&str]| {
        let said = crate::command::tidelog(&[args, &["--cluster", &contact]].concat());
        assert_eq!(said.code, 0, "{said:?}");
    };
    let args = ["tail", "--node", "3", "--from", "first", "--cluster", &contact];
    let mut tail = Command::new(PROGRAM).args(args).stdout(Stdio::piped()).spawn().expect("it starts");
    let mut lines = BufReader::new(tail.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
    assert_eq!(lines.next().as_deref(), Some("before"));
    cluster.take(3).kill();
    std::fs::remove_dir_all(&cluster.place(3).data).expect("it is removed");
    cluster.begin_joining(3);
    // The core comes first, so the node serves without partition 0.
    run(&["member", "replace", "3", "--partition", "1"]);
    cluster.node(3).wait_ready();
    cluster.append_all("after\n", &[]);
    run(&["member", "replace", "3"]);
    assert_eq!(lines.next().as_deref(), Some("after"));
    tail.kill().and_then(|()| tail.wait()).expect("it ends");
    cluster.stop();
    cluster.tidelog("tail", &["--timeout", "300ms"]).refused(1, &["300 ms"]);
}

/// The retry read the entry that had opened its session, and failed because retention had removed it.
#[test]
fn a_conditional_append_is_found_again_after_its_entries_were_removed() {
    let mut cluster =
        Cluster::start(&Shape { nodes: 1, extra: "[retention]\nage = \"1s\"\n", ..Shape::default() });
    let session = ["--session", "s", "--first-sequence", "1", "--expect"];
    let append = |end: &str| cluster.append_all("once\n", &[&session[..], &[end]].concat());
    let first = append("1@1");
    wait_for("retention", || {
        cluster.append_all("more\n", &[]);
        (cluster.partition(1, 0)?["first_readable"].as_u64() > Some(first[0])).then_some(())
    });
    for end in ["1@1", "1", "18446744073709551615"] {
        assert_eq!(append(end), first, "{end}");
    }
    cluster.stop();
}
