//! Checks that `tidelog doctor` predicts what `tidelog serve` then does.

use crate::cluster::{Cluster, ClusterSpec};
use crate::command::{TIDELOG_BIN, run, tidelog};
use crate::disk::Disk;
use crate::faulty_disk::NEEDS_ROOT;
use std::process::Command;

/// Asserts that `doctor` and `serve` reject the node for the same reason, after the shell has run the command `setup`
/// (`:` does nothing).
fn assert_both_reject(config: &str, setup: &str, reason: &str) {
    let run_after_setup = |command: &str| {
        let script = format!("{setup}; exec \"$0\" {command} --config \"$1\"");
        run(Command::new("sh").args(["-c", &script, TIDELOG_BIN, config]), Vec::new())
    };
    let doctor = run_after_setup("doctor");
    assert_eq!(doctor.code, 1, "{setup}: {doctor:?}");
    assert!(doctor.stdout.contains(reason) && doctor.stdout.contains("would not start"), "{doctor:?}");
    run_after_setup("serve").assert_failure(1, &[reason]);
}

#[test]
fn doctor_rejects_what_serve_rejects() {
    let mut cluster = Cluster::prepare(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let config = cluster.paths(1).config_str().to_owned();
    let data = cluster.paths(1).data.clone();
    let config_text = std::fs::read_to_string(&config).expect("the configuration");
    std::fs::write(&config, config_text.replace("[node]\n", "[node]\nshards = 2\n"))
        .expect("the configuration");
    let doctor = || tidelog(&["doctor", "--config", &config, "--output", "json"]);
    cluster.start_all();
    assert_both_reject(&config, ":", "in use by another process");
    cluster.stop();
    let healthy = doctor();
    assert_eq!((healthy.code, &healthy.json()[0]["result"]), (0, &"ok".into()), "{healthy:?}");

    let missing_dir_setup =
        format!("export TIDELOG_NODE_CREATE=false TIDELOG_NODE_DATA_DIR={}/absent", data.display());
    for (setup, reason) in [
        ("ulimit -n 1024", "file descriptors"),
        ("export TIDELOG_NODE_CPUS=1022-1023", "not available to this process"),
        ("export TIDELOG_CLUSTER_NAME=other", "belongs to cluster"),
        ("export TIDELOG_NODE_SHARDS=1", "created with [node] shards = 2"),
        ("export TIDELOG_NODE_LISTEN=192.0.2.1:7101", "192.0.2.1"),
        ("export TIDELOG_NODE_DATA_DIR=/dev/null/data", "that this user can write to"),
        (&missing_dir_setup, "missing or empty"),
    ] {
        assert_both_reject(&config, setup, reason);
    }
    let listener = std::net::TcpListener::bind(cluster.address(1).to_string()).expect("the node's address");
    assert_both_reject(&config, ":", &cluster.address(1).to_string());

    // With the address still in use, also remove the identity file of shard 1, which records how recent that shard's
    // WAL must be. `doctor` reports both problems at once.
    std::fs::remove_file(data.join(tidelog::internal::identity::file_name(tidelog_types::ShardId(1))))
        .expect("the identity of shard 1");
    assert_eq!(doctor().json()[0]["rejections"].as_array().map(Vec::len), Some(2));
    drop(listener);
    assert_both_reject(&config, ":", "the WAL of shard 1 is up to date");
}

/// The file size limit is smaller than a WAL segment, so a node would wait for space and never become ready.
#[test]
fn doctor_rejects_host_without_space_for_segment() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -f 16384; exec \"$0\" doctor --dir \"$1\"", TIDELOG_BIN]).arg(dir.path());
    let output = run(&mut command, Vec::new());
    assert!(output.code == 1 && output.stdout.contains("ulimit -f"), "{output:?}");
}

#[test]
fn doctor_warns_of_in_memory_directory() {
    let output = tidelog(&["doctor", "--dir", "/dev/shm"]);
    assert!(output.stdout.contains("in memory and not durable"), "{output:?}");
}

/// The test empties the data directory's `LOCK` file, so that it has no allocated block, as after a power loss. On the
/// full disk, the node then cannot even write its process id into that file.
#[test]
fn node_starts_on_full_disk_as_doctor_predicts() {
    let disk = Disk::tmpfs(150 << 20).expect(NEEDS_ROOT);
    let mut cluster =
        Cluster::prepare_in(&disk.mount_point, &ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    cluster.start_all();
    cluster.stop();
    std::fs::write(cluster.paths(1).data.join("LOCK"), "").expect("an empty file");
    assert!(std::fs::write(disk.mount_point.join("filler"), vec![1; 150 << 20]).is_err());
    let output = tidelog(&["doctor", "--config", cluster.paths(1).config_str()]);
    assert!(output.code == 0 && output.stdout.contains("could not be measured"), "{output:?}");
    cluster.start_node(1);
    cluster.wait_leader(0);
    cluster.stop();
}
