//! Leaderships that move on request, and before a node stops.

use crate::clock::wait_for;
use crate::cluster::{Cluster, STEADY, Shape};
use crate::command::{Said, tidelog};
use crate::history::{Load, Told};
use nix::sys::signal::Signal;

fn generation(cluster: &Cluster, node: u64, partition: u64) -> u64 {
    let replica = cluster.partition(node, partition).expect("the node answers");
    replica["generation"].as_u64().expect("a generation")
}

fn transfer(cluster: &Cluster, args: &[&str]) -> Said {
    let contact = cluster.contact();
    let fixed = ["leader", "transfer", "--cluster", &contact, "--output", "json", "--timeout", "40s"];
    tidelog(&[&fixed, args].concat())
}

/// No append failed or was left unknown: clients repeat by themselves what was refused as busy.
fn assert_acknowledged(told: &[Told]) {
    let other: Vec<_> = told.iter().filter(|told| told.outcome != "acked").take(5).collect();
    assert!(other.is_empty(), "{other:?}");
}

/// The named node leads in the next generation, and what was done is said.
#[test]
fn a_leadership_moves_on_request() {
    let cluster = Cluster::start(&Shape { partitions: 3, extra: STEADY, ..Shape::default() });
    let leader = cluster.wait_leader(0);
    let target = leader % 3 + 1;
    let (to, before) = (target.to_string(), generation(&cluster, leader, 0));
    let load = Load::start(&cluster, "moves", &[]);
    load.wait_acked(200);
    let said = transfer(&cluster, &["--partition", "0", "--to", &to]);
    assert_eq!((said.code, said.stderr.as_str()), (0, ""), "{said:?}");
    let line = &said.json()[0];
    assert_eq!((&line["transferred"], &line["leader"]), (&true.into(), &target.into()), "{said:?}");
    assert_eq!(line["generation"], before + 1, "one election, and no other: {said:?}");
    load.wait_acked(200);
    assert_acknowledged(&load.finish());
    assert_eq!(cluster.wait_leader(0), target);

    // The same said again finds it done.
    let said = transfer(&cluster, &["--partition", "0", "--to", &to]);
    assert_eq!((said.code, &said.json()[0]["generation"]), (0, &(before + 1).into()), "{said:?}");

    let said = transfer(&cluster, &["--all", "--to", &to]);
    assert_eq!((said.code, said.json().len()), (0, 4), "the core is moved too: {said:?}");
    assert!((0..4).all(|partition| cluster.wait_leader(partition) == target));

    let said = transfer(&cluster, &["--partition", "1", "--to", "9"]);
    let why = said.json()[0]["error"].as_str().expect("a reason").to_owned();
    assert_eq!(said.code, 1);
    assert!(why.contains("node 9 is no voter of the partition"), "{why}");
}

/// A leader refused for the moment in which it had not heard from the target yet, and the command gave up.
#[test]
fn a_transfer_waits_for_its_target() {
    let mut cluster = Cluster::start(&Shape::default());
    let target = cluster.wait_leader(0) % 3 + 1;
    cluster.take(target).kill();
    let (to, contact) = (target.to_string(), cluster.contact());
    let args =
        ["leader", "transfer", "--partition", "0", "--to", &to, "--cluster", &contact, "--output", "json"];
    let within = |time| tidelog(&[&args[..], &["--timeout", time]].concat());
    let said = within("1s");
    assert!(said.code == 1 && said.json()[0]["took_ms"].as_u64() >= Some(1000), "{said:?}");
    let said = std::thread::scope(|scope| {
        let asked = scope.spawn(|| within("40s"));
        cluster.start_node(target);
        asked.join().expect("no panic")
    });
    assert_eq!((said.code, &said.json()[0]["leader"]), (0, &target.into()), "{said:?}");
}

/// SIGTERM of a node that leads everything: each partition gets another leader in one step.
#[test]
fn a_node_that_stops_hands_over_first() {
    let mut cluster = Cluster::start(&Shape { partitions: 4, extra: STEADY, ..Shape::default() });
    let leader = cluster.wait_leader(0);
    let said = transfer(&cluster, &["--all", "--to", &leader.to_string()]);
    assert_eq!(said.code, 0, "{said:?}");
    let before: Vec<u64> = (0..4).map(|partition| generation(&cluster, leader, partition)).collect();
    let load = Load::start(&cluster, "stops", &[]);
    load.wait_acked(200);
    let stopped = cluster.take(leader);
    stopped.signal(Signal::SIGTERM);
    let (code, log) = stopped.wait_end();
    assert_eq!(code, Some(0), "{log}");
    assert!(!log.contains("the node stops while it leads"), "{log}");
    load.wait_acked(200);
    assert_acknowledged(&load.finish());
    for (partition, before) in (0..).zip(before) {
        let now = cluster.wait_leader(partition);
        assert_ne!(now, leader);
        assert_eq!(
            generation(&cluster, now, partition),
            before + 1,
            "partition {partition} had one election"
        );
    }
}

/// How many partitions each node leads, as far as the nodes agree.
fn leads(cluster: &Cluster, partitions: u64) -> Vec<usize> {
    let leaders: Vec<u64> = (0..partitions).map(|partition| cluster.wait_leader(partition)).collect();
    cluster.nodes().map(|node| leaders.iter().filter(|leader| **leader == node).count()).collect()
}

fn is_level(leads: &[usize]) -> bool {
    leads.iter().max().unwrap() - leads.iter().min().unwrap() < 2
}

/// A drained node leads nothing, and gets nothing back by itself.
#[test]
fn a_drained_node_leads_nothing() {
    let cluster = Cluster::start(&Shape {
        partitions: 4,
        extra: "[replication]\nbalance_after = \"500ms\"\n",
        ..Shape::default()
    });
    cluster.done(&["leader", "transfer", "--all", "--to", "2", "--timeout", "40s"]);
    let contact = cluster.contact();
    let node = |args: &[&str]| {
        let said = tidelog(&[&["node"], args, &["--cluster", &contact, "--output", "json"]].concat());
        assert_eq!((said.code, said.stderr.as_str()), (0, ""), "{said:?}");
        said.json().remove(0)
    };
    assert_eq!(node(&["drain", "2"])["leads"], 0);
    assert_eq!(cluster.status(2).expect("the node answers")["drained"], true);
    wait_for("the other two to share the leaderships", || (leads(&cluster, 4) == [2, 0, 2]).then_some(()));
    assert_eq!(node(&["undrain", "2"])["drained"], false);
    wait_for("node 2 to get leaderships back", || is_level(&leads(&cluster, 4)).then_some(()));
}

/// Whoever came first leads everything; after a quiet time the others have their share.
#[test]
fn leaderships_spread_over_the_nodes() {
    let cluster = Cluster::start(&Shape {
        partitions: 6,
        extra: "[replication]\nbalance_after = \"500ms\"\n",
        ..Shape::default()
    });
    cluster.done(&["leader", "transfer", "--all", "--to", "1", "--timeout", "40s"]);
    wait_for("leaderships to spread", || is_level(&leads(&cluster, 6)).then_some(()));
}
