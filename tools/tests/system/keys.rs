//! The key space: values that several programs change without losing each other's changes.

use crate::clock::wait_for;
use crate::cluster::{Cluster, STEADY, Shape};
use crate::command::{Said, tidelog, tidelog_with};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidelog_net::client::{Conflict, ConsistentCore, Outcome};
use tidelog_net::{Client, ClientOptions};
use tidelog_simulator::key_history::{Asked, KeyHistories, Told};

fn core(cluster: &Cluster, args: &[&str]) -> Said {
    tidelog(&[&["core"], args, &["--cluster", &cluster.contact(), "--output", "json"]].concat())
}

fn line(said: &Said) -> Value {
    assert_eq!((said.code, said.stderr.as_str()), (0, ""), "{said:?}");
    said.json().remove(0)
}

#[test]
fn keys_are_set_read_listed_and_deleted() {
    let mut cluster = Cluster::start(&Shape::default());
    assert_eq!(
        line(&core(&cluster, &["put", "jobs/limit", "20"])),
        json!({ "outcome": "done", "version": 1 })
    );
    assert_eq!(line(&core(&cluster, &["put", "jobs/owner", "worker 7", "--if-version", "0"]))["version"], 2);
    let conflict = core(&cluster, &["put", "jobs/owner", "worker 8", "--if-version", "0"]);
    conflict.refused(1, &["has version 2", "nothing was changed", "--if-version"]);
    assert_eq!(conflict.json(), [json!({ "outcome": "conflict", "version": 2 })]);
    core(&cluster, &["delete", "jobs/none", "--if-version", "3"])
        .refused(1, &["there is no key \"jobs/none\""]);
    let contact = cluster.contact();
    let from_input = ["core", "put", "other", "-", "--cluster", &contact];
    assert_eq!(tidelog_with(&from_input, "a\nb\n".into()).code, 0);
    let get = tidelog(&["core", "get", "other", "--cluster", &contact]);
    assert_eq!((get.code, get.stdout.as_str()), (0, "a\nb\n"), "as it is");
    core(&cluster, &["put", "big", &"x".repeat(24577)]).refused(1, &["a value has at most 24576 bytes"]);
    let long = tidelog_with(&["core", "put", "big", "-", "--cluster", &contact], "x".repeat(1 << 20).into());
    long.refused(1, &["a value has at most 24576 bytes"]);
    let absent = core(&cluster, &["get", "big"]);
    absent.refused(1, &["there is no key \"big\""]);
    assert_eq!(absent.json(), [json!({ "key": "big", "version": 0 })], "scripts can tell it from a failure");

    // Also without the node that led the core, and after a restart of all.
    let views =
        tidelog(&["member", "list", "--partition", "1", "--cluster", &contact, "--output", "json"]).json();
    cluster.take(views[0]["leader"].as_u64().expect("a leader")).kill();
    assert_eq!(line(&core(&cluster, &["delete", "other"]))["version"], 4);
    cluster.kill_all();
    cluster.start_all();
    let listed = core(&cluster, &["list", "jobs/"]).json();
    let expected = [
        json!({ "key": "jobs/limit", "value": "20", "version": 1 }),
        json!({ "key": "jobs/owner", "value": "worker 7", "version": 2 }),
    ];
    assert_eq!(listed, expected);
    assert_eq!(core(&cluster, &["list"]).json().len(), 2);
    cluster.stop();
}

/// Four programs change one key, each on condition that nobody else did, while the core's leader is killed. No version is
/// followed by two changes.
#[test]
fn no_change_of_a_key_is_lost_when_the_leader_of_the_core_dies() {
    let mut cluster = Cluster::start(&Shape::default());
    line(&core(&cluster, &["put", "counter", "0"]));
    let contact = cluster.contact();
    let stop = AtomicBool::new(false);
    // The version that each acknowledged change replaced, and the value that it wrote.
    let changes: Vec<(u64, u64, u64)> = std::thread::scope(|scope| {
        let run = || {
            let mut done = Vec::new();
            while !stop.load(Ordering::Relaxed) || done.len() < 20 {
                let said = tidelog(&["core", "get", "counter", "--cluster", &contact, "--output", "json"]);
                let before = line(&said);
                let version = before["version"].as_u64().expect("a version");
                let next =
                    before["value"].as_str().and_then(|n| n.parse::<u64>().ok()).expect("a number") + 1;
                let (value, condition) = (next.to_string(), version.to_string());
                let put = ["put", "counter", &value, "--if-version", &condition];
                let said =
                    tidelog(&[&["core"], &put[..], &["--cluster", &contact, "--output", "json"]].concat());
                if said.code == 0 {
                    done.push((version, said.json()[0]["version"].as_u64().expect("a version"), next));
                }
            }
            done
        };
        let writers: Vec<_> = (0..4).map(|_| scope.spawn(run)).collect();
        let views =
            tidelog(&["member", "list", "--partition", "1", "--cluster", &contact, "--output", "json"])
                .json();
        cluster.take(views[0]["leader"].as_u64().expect("a leader")).kill();
        line(&tidelog(&["core", "put", "other", "1", "--cluster", &contact, "--output", "json"]));
        stop.store(true, Ordering::Relaxed);
        writers.into_iter().flat_map(|writer| writer.join().expect("it ends")).collect()
    });
    assert!(changes.len() >= 80, "{}", changes.len());
    let by_version: BTreeMap<u64, u64> =
        changes.iter().map(|(_, version, value)| (*version, *value)).collect();
    let replaced: BTreeMap<u64, u64> =
        changes.iter().map(|(before, version, _)| (*before, *version)).collect();
    assert_eq!(
        (by_version.len(), replaced.len()),
        (changes.len(), changes.len()),
        "each version has one successor"
    );
    // The value counts every change: acknowledged ones, and those of unknown outcome that took effect.
    assert!(by_version.values().is_sorted_by(|a, b| a < b), "{by_version:?}");
    let last = line(&core(&cluster, &["get", "counter"]));
    let last: u64 = last["value"].as_str().and_then(|n| n.parse().ok()).expect("a number");
    assert!(last >= changes.len() as u64, "{last}");
    cluster.stop();
}

/// The leader of the core is alone, and takes a change. The client asks again and is refused. It used to say that nothing was changed.
#[test]
fn what_may_have_been_changed_is_not_called_refused() {
    let mut cluster = Cluster::start(&Shape { extra: STEADY, ..Shape::default() });
    core(&cluster, &["put", "a", "1"]);
    let leader = cluster.wait_leader(1);
    let others: Vec<u64> = cluster.nodes().filter(|node| *node != leader).collect();
    others.iter().for_each(|node| cluster.node(*node).signal(Signal::SIGSTOP));
    let alone = cluster.address(leader).to_string();
    let put = tidelog(&["core", "put", "a", "2", "--cluster", &alone, "--output", "json"]);
    others.iter().for_each(|node| cluster.node(*node).signal(Signal::SIGCONT));
    assert_eq!((put.code, &put.json()[0]["outcome"]), (1, &json!("unknown")), "{put:?}");
    cluster.wait_leader(1);
    cluster.stop();
}

/// Four programs get, set and delete keys while leaders of the core stand still and die. What they are told is judged by a
/// checker of linearizability that others wrote.
#[test]
fn the_key_space_is_linearizable_while_leaders_stop_and_die() {
    let mut cluster = Cluster::start(&Shape::default());
    let (histories, over) = (Mutex::new(KeyHistories::default()), AtomicBool::new(false));
    let operations = || histories.lock().expect("no panic").operations();
    let more = |what: &str| {
        let goal = operations() + 200;
        wait_for(what, || (operations() >= goal).then_some(()));
    };
    let addresses: Vec<_> = cluster.nodes().map(|node| cluster.address(node)).collect();
    std::thread::scope(|scope| {
        for program in 1..=4 {
            let options = ClientOptions::new(addresses.clone()).timeout(Duration::from_secs(2));
            let (histories, over) = (&histories, &over);
            scope.spawn(move || {
                let core = Client::connect(options).expect("a client").consistent_core();
                for number in 0.. {
                    if over.load(Ordering::Relaxed) {
                        return;
                    }
                    operate(&core, program << 32 | number, histories);
                }
            });
        }
        cluster.stop_and_kill_leaders(1, more);
        over.store(true, Ordering::Relaxed);
    });
    histories.into_inner().expect("no panic").judge().expect("linearizable");
    cluster.stop();
}

/// One operation on the key that is in use.
fn operate(core: &ConsistentCore, number: u64, histories: &Mutex<KeyHistories>) {
    let lock = || histories.lock().expect("no panic");
    let (key, version) = lock().key();
    let name = format!("key {key}");
    let expected = if number.is_multiple_of(3) { 0 } else { version.unwrap_or(0) };
    let change = |to| lock().call(key, Asked::Change { to, expected: Some(expected) });
    let (call, told) = match number % 8 {
        0..=3 => {
            let call = lock().call(key, Asked::Get);
            let found = core.get(name).wait().map(|found| match found {
                Some(found) => {
                    let value = found.value.as_slice().try_into().expect("a number");
                    Told::Found(u64::from_le_bytes(value), found.version)
                }
                None => Told::Found(0, 0),
            });
            (call, found)
        }
        4 => {
            let call = change(0);
            let done = core.delete_if(name, expected).wait();
            (call, done.map(|done| done.map_or_else(conflict, |_| Told::Changed(None))))
        }
        _ => {
            let call = change(number);
            let done = core.put_if(name, number.to_le_bytes(), expected).wait();
            (call, done.map(|done| done.map_or_else(conflict, |version| Told::Changed(Some(version)))))
        }
    };
    let told = told.unwrap_or_else(|error| match error.outcome() {
        Outcome::NotDone => Told::Failed,
        _ => Told::Unknown,
    });
    lock().answer(call, told);
}

fn conflict(conflict: Conflict) -> Told {
    Told::Conflict(conflict.version)
}
