//! `tidelog doctor` against what `tidelog serve` then does.

use crate::cluster::{Cluster, Shape};
use crate::command::{PROGRAM, run, tidelog};
use crate::disk::Disk;
use crate::rig::NEEDS_ROOT;
use std::process::Command;

/// Asserts that both commands refuse the node for the same reason, after the shell has run `setup`.
fn both_refuse(config: &str, setup: &str, reason: &str) {
    let of = |command: &str| {
        let script = format!("{setup}; exec \"$0\" {command} --config \"$1\"");
        run(Command::new("sh").args(["-c", &script, PROGRAM, config]), Vec::new())
    };
    let doctor = of("doctor");
    assert_eq!(doctor.code, 1, "{setup}: {doctor:?}");
    assert!(doctor.stdout.contains(reason) && doctor.stdout.contains("would not start"), "{doctor:?}");
    of("serve").refused(1, &[reason]);
}

#[test]
fn doctor_refuses_what_serve_refuses() {
    let mut cluster = Cluster::prepare(&Shape { nodes: 1, ..Shape::default() });
    let (config, data) = (cluster.place(1).config_name().to_owned(), cluster.place(1).data.clone());
    let text = std::fs::read_to_string(&config).expect("the configuration");
    std::fs::write(&config, text.replace("[node]\n", "[node]\nshards = 2\n")).expect("the configuration");
    let doctor = || tidelog(&["doctor", "--config", &config, "--output", "json"]);
    cluster.start_all();
    both_refuse(&config, ":", "in use by another process");
    cluster.stop();
    let fit = doctor();
    assert_eq!((fit.code, &fit.json()[0]["verdict"]), (0, &"ok".into()), "{fit:?}");

    let absent = format!("export TIDELOG_NODE_CREATE=false TIDELOG_NODE_DATA_DIR={}/absent", data.display());
    for (setup, reason) in [
        ("ulimit -n 1024", "file descriptors"),
        ("export TIDELOG_NODE_CORES=1022-1023", "may not use"),
        ("export TIDELOG_CLUSTER_NAME=other", "belongs to the cluster"),
        ("export TIDELOG_NODE_SHARDS=1", "created with [node] shards = 2"),
        ("export TIDELOG_NODE_LISTEN=192.0.2.1:7101", "192.0.2.1"),
        ("export TIDELOG_NODE_DATA_DIR=/dev/null/data", "to which this user may write"),
        (&absent, "missing or empty"),
    ] {
        both_refuse(&config, setup, reason);
    }
    let taken = std::net::TcpListener::bind(cluster.address(1).to_string()).expect("the node's address");
    both_refuse(&config, ":", &cluster.address(1).to_string());

    // Every reason is reported at once.
    std::fs::remove_file(data.join(tidelog::internal::identity::file_name(tidelog_types::ShardId(1))))
        .expect("the identity of shard 1");
    assert_eq!(doctor().json()[0]["refusals"].as_array().map(Vec::len), Some(2));
    drop(taken);
    both_refuse(&config, ":", "how new the WAL of shard 1 is");
}

/// Such a node would wait for space and never become ready.
#[test]
fn doctor_refuses_a_host_without_room_for_a_segment() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -f 16384; exec \"$0\" doctor --dir \"$1\"", PROGRAM]).arg(dir.path());
    let said = run(&mut command, Vec::new());
    assert!(said.code == 1 && said.stdout.contains("ulimit -f"), "{said:?}");
}

#[test]
fn doctor_warns_of_a_directory_in_memory() {
    let said = tidelog(&["doctor", "--dir", "/dev/shm"]);
    assert!(said.stdout.contains("in memory and not durable"), "{said:?}");
}

/// The file `LOCK` has no block, as after a power loss, so the process id cannot be written either.
#[test]
fn a_node_starts_on_a_full_disk_and_doctor_says_so() {
    let disk = Disk::tmpfs(150 << 20).expect(NEEDS_ROOT);
    let mut cluster = Cluster::prepare_in(&disk.at, &Shape { nodes: 1, ..Shape::default() });
    cluster.start_all();
    cluster.stop();
    std::fs::write(cluster.place(1).data.join("LOCK"), "").expect("an empty file");
    assert!(std::fs::write(disk.at.join("filler"), vec![1; 150 << 20]).is_err());
    let said = tidelog(&["doctor", "--config", cluster.place(1).config_name()]);
    assert!(said.code == 0 && said.stdout.contains("could not be measured"), "{said:?}");
    cluster.start_node(1);
    cluster.wait_leader(0);
    cluster.stop();
}
