//! Nodes whose data directory was copied, restored from an older copy, used by two processes, or wiped.
//!
//! Such a node may have forgotten votes and entries that it acknowledged, so it must not count towards a quorum. A node
//! detects a copied directory itself, because its `identity` file records the inode and creation time. Its peers detect
//! a rollback, because they remember how far its WAL had advanced: each start of the node begins a new numbered WAL
//! epoch. The node is then excluded until an operator replaces it.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec, STABLE_LEADER_CONFIG, STABLE_LEADER_HOOKS};
use crate::command::tidelog;
use crate::faulty_disk::{FaultyDisk, FileSystem, NEEDS_ROOT};
use crate::kernel::prepare_with_data_on;
use crate::node::{self, ProcessExt, free_address};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for entry in std::fs::read_dir(from).expect("a directory") {
        let path = entry.expect("an entry").path();
        let destination = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy_dir(&path, &destination);
        } else {
            std::fs::copy(&path, &destination).expect("a copy");
        }
    }
}

/// Runs `tidelog node adopt`, with which an operator declares that a moved or copied directory is the node's current
/// one. Returns the command's JSON output.
fn adopt(dir: &Path, args: &[&str]) -> Value {
    let name = dir.to_str().expect("UTF-8");
    let output = tidelog(&[&["node", "adopt", name, "--output", "json"], args].concat());
    assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{output:?}");
    output.json().remove(0)
}

/// A cluster in which a follower (`victim`) was rolled back to an older copy of its directory. The copy is missing the
/// latest records, which only the victim and the leader had. Only the leader is running.
struct RolledBack {
    leader: u64,
    victim: u64,
    other_follower: u64,
    /// The victim's data directory, which now holds the older copy.
    copy: PathBuf,
    /// The index of the last acknowledged record.
    last_index: u64,
}

/// Produces the state that `RolledBack` describes. The victim's current directory is kept, with the extension `newest`.
fn roll_back(cluster: &mut Cluster) -> RolledBack {
    let leader = cluster.wait_leader(0);
    let victim = leader % 3 + 1;
    let other_follower = (leader + 1) % 3 + 1;
    let data = cluster.paths(victim).data.clone();
    let older_copy = data.with_extension("older");
    cluster.take(victim).kill();
    copy_dir(&data, &older_copy);
    cluster.start_node(victim);
    let first_index = cluster.append_acked("before\n", &[])[0];
    cluster.wait_high_water(victim, 0, first_index);
    cluster.take(other_follower).kill();
    let last_index = cluster
        .append_acked(&"acknowledged by two\n".repeat(10), &[])
        .pop()
        .expect("the index of the tenth record");
    cluster.take(victim).kill();
    std::fs::rename(&data, data.with_extension("newest")).expect("a rename");
    std::fs::rename(&older_copy, &data).expect("a rename");
    RolledBack { leader, victim, other_follower, copy: data, last_index }
}

/// Regression: the restored node formed a quorum with the node that had been offline, and ten acknowledged records were
/// lost.
#[test]
fn directory_restored_from_older_copy_is_rejected() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let RolledBack { leader, victim, other_follower, copy, last_index } = roll_back(&mut cluster);
    let config = cluster.paths(victim).config_str().to_owned();
    let adopt_hint = format!("tidelog node adopt {}", copy.display());
    for _ in 0..2 {
        tidelog(&["serve", "--config", &config]).assert_failure(1, &["copied or restored", &adopt_hint]);
    }
    // The third node catches up from the leader, without the restored one.
    cluster.start_node(other_follower);
    cluster.wait_leader_among(0, &[leader, other_follower]);
    cluster.wait_high_water(other_follower, 0, last_index);
    // Restoring the node's newest directory is enough.
    std::fs::remove_dir_all(&copy).expect("the removal succeeds");
    std::fs::rename(copy.with_extension("newest"), &copy).expect("a rename");
    cluster.start_node(victim);
    cluster.wait_high_water(victim, 0, last_index);
    cluster.stop();
}

/// An operator wrongly adopts an older copy. The other nodes remember, even after their own restart, that the node has
/// been started since the copy was made. They reject the node, and the node persists its exclusion.
#[test]
fn peers_detect_wrongly_adopted_older_copy() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let RolledBack { leader, victim, other_follower, copy, last_index } = roll_back(&mut cluster);
    cluster.kill_and_restart(leader);
    let dry_run = adopt(&copy, &["--dry-run"]);
    assert_eq!((&dry_run["adopted"], &dry_run["in_place"]), (&false.into(), &false.into()), "{dry_run}");
    let adopted = adopt(&copy, &[]);
    assert_eq!((&adopted["adopted"], &adopted["node"]), (&true.into(), &victim.into()), "{adopted}");
    // `in_place` means that there is nothing left to adopt.
    assert_eq!(adopt(&copy, &[])["in_place"], true);
    cluster.spawn_node(victim);
    cluster.node(leader).wait_logged(&["peer rejected", "was rolled back to an older state"]);
    cluster.node(victim).wait_logged(&["no longer votes or acknowledges", "tidelog node replace"]);
    let wait_reason = cluster.status(victim).expect("the node responds")["waiting"].clone();
    assert!(
        wait_reason.as_str().is_some_and(|reason| reason.contains("tidelog node replace")),
        "{wait_reason}"
    );
    // With the third node, the cluster has every record and continues.
    cluster.start_node(other_follower);
    cluster.wait_leader_among(0, &[leader, other_follower]);
    cluster.wait_high_water(other_follower, 0, last_index);
    assert!(cluster.append_acked("after\n", &[])[0] > last_index);
    // The exclusion survives a restart, so the node does not vote for the only remaining node.
    cluster.take(victim).kill();
    cluster.spawn_node(victim);
    cluster.node(victim).wait_not_ready_because(&["no longer votes or acknowledges", "tidelog node replace"]);
    cluster.take(leader).kill();
    assert_eq!(cluster.append("nowhere\n", &["--timeout", "2s"]).code, 1, "a single node is not a quorum");
    cluster.start_node(leader);
    cluster.wait_leader_among(0, &[leader, other_follower]);
    cluster.append_acked("again\n", &[]);
}

/// Overwrites the files in `dir` with those of a copy, so that they keep their inodes, and removes the files that the
/// copy does not have.
fn restore_in_place(source: &Path, dir: &Path) {
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        let source_path = source.join(path.file_name().expect("a name"));
        match (source_path.is_dir(), source_path.exists()) {
            (true, _) => restore_in_place(&source_path, &path),
            (false, true) => drop(std::fs::copy(&source_path, &path).expect("a copy")),
            (false, false) => std::fs::remove_file(&path).expect("the removal succeeds"),
        }
    }
}

/// A copy made since the last start and restored into the same files passes all local checks. Only a peer that
/// remembers what was durable can detect it.
#[test]
fn peers_detect_older_state_restored_in_place() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let leader = cluster.wait_leader(0);
    let victim = leader % 3 + 1;
    let other_follower = (leader + 1) % 3 + 1;
    let data = cluster.paths(victim).data.clone();
    let older_copy = data.with_extension("older");
    let first_index = cluster.append_acked("before\n", &[])[0];
    cluster.wait_high_water(victim, 0, first_index);
    cluster.node(victim).signal(nix::sys::signal::Signal::SIGSTOP);
    copy_dir(&data, &older_copy);
    cluster.node(victim).signal(nix::sys::signal::Signal::SIGCONT);
    cluster.take(other_follower).kill();
    let last_index = cluster
        .append_acked(&"acknowledged by two\n".repeat(10), &[])
        .pop()
        .expect("the index of the tenth record");
    cluster.take(victim).kill();
    restore_in_place(&older_copy, &data);
    let identity = std::fs::read(data.join("identity")).expect("an identity");
    cluster.spawn_node(victim);
    cluster
        .node(victim)
        .wait_logged(&["was rolled back to an older state", "no longer votes or acknowledges"]);
    cluster.node(leader).wait_logged(&["peer rejected", "was durable in WAL epoch"]);
    // The node does not help to elect a leader that is missing the ten records.
    cluster.start_node(other_follower);
    cluster.wait_leader_among(0, &[leader, other_follower]);
    cluster.wait_high_water(other_follower, 0, last_index);
    // Restore the identity file once more, and lift the exclusion (`--lift-exclusion`). The history of WAL epochs no longer
    // reveals the rollback, but the leader still compares the node's log with the entries that the node had
    // acknowledged.
    cluster.take(victim).kill();
    std::fs::write(data.join("identity"), identity).expect("the file is restored");
    let dry_run = tidelog(&["node", "adopt", data.to_str().expect("UTF-8"), "--lift-exclusion", "--dry-run"]);
    assert!(dry_run.stdout.contains("The exclusion would be lifted"), "{dry_run:?}");
    adopt(&data, &["--lift-exclusion"]);
    // `lost` lists the followers that the leader has found to be missing acknowledged entries.
    assert_eq!(cluster.partition_status(leader, 0).expect("the node responds")["lost"], json!([]));
    cluster.spawn_node(victim);
    cluster
        .node(victim)
        .wait_logged(&["this data directory is missing entry", "no longer votes or acknowledges"]);
    // The consistent core may have lost an entry too, and may have another leader. Whichever leader first notices a
    // loss excludes the node from all partitions.
    let mut has_noticed = |node: &u64| {
        cluster.node(*node).log().contains("a follower is missing an entry that it had acknowledged")
    };
    let detecting_leader = wait_for("a leader that notices the loss", || {
        [leader, other_follower].into_iter().find(&mut has_noticed)
    });
    let status = cluster.status(detecting_leader).expect("the node responds");
    let partitions = status["partitions"].as_array().expect("partitions");
    assert!(partitions.iter().any(|partition| partition["lost"] == json!([victim])), "{status}");
    cluster.stop();
}

/// Asserts that the other nodes reject a node that has lost acknowledged entries up to `last_index`, and that the node
/// logs `reason`. The node then rejoins with an empty directory.
fn assert_rejected_then_replace(cluster: &mut Cluster, victim: u64, reason: &str, last_index: u64) {
    cluster.spawn_node(victim);
    cluster.node(victim).wait_logged(&["was rolled back to an older state", reason, "tidelog node replace"]);
    cluster.wipe(victim);
    cluster.spawn_joining(victim);
    let node = victim.to_string();
    let contact = cluster.cluster_addresses();
    tidelog(&["node", "replace", &node, "--cluster", &contact, "--timeout", "60s"]).assert_success();
    cluster.wait_high_water(victim, 0, last_index);
    // The node is a voter again, so it forms a quorum with just one other node.
    cluster.take(victim % 3 + 1).kill();
    cluster.wait_leader_among(0, &cluster.running());
    assert!(cluster.append_acked("after\n", &[])[0] > last_index);
}

/// Node 1 is rolled back to an earlier image of its entire disk. The image has the same inodes and file creation times,
/// so the node's own checks pass.
#[test]
fn peers_detect_older_disk_image() {
    let disk = FaultyDisk::new(FileSystem::Ext4, 256 << 20).expect(NEEDS_ROOT);
    let mut cluster = prepare_with_data_on(&disk, &ClusterSpec::default());
    cluster.start_and_wait_leader();
    cluster.take(1).kill();
    disk.save_image().expect("an image");
    cluster.start_node(1);
    cluster.wait_leader(0);
    let last_index = cluster.append_acked("after the image\n", &[])[0];
    cluster.wait_high_water(1, 0, last_index);
    cluster.take(1).kill();
    disk.restore_image().expect("the image");
    assert_rejected_then_replace(&mut cluster, 1, "has already run", last_index);
}

/// A WAL whose newest segments were deleted looks like a WAL that ends earlier, so the node cannot detect the loss
/// itself.
#[test]
fn peers_detect_loss_of_newest_segments() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let victim = cluster.wait_leader(0) % 3 + 1;
    // Write more than one segment.
    let last_index = cluster
        .append_acked(&format!("{}\n", "x".repeat(100_000)).repeat(200), &[])
        .pop()
        .expect("the index of the last record");
    cluster.wait_confirmed(victim, 0, last_index);
    cluster.take(victim).kill();
    let files = std::fs::read_dir(cluster.paths(victim).data.join("shard-0000")).expect("a log");
    let files = files.map(|file| file.expect("an entry").path());
    let mut segments: Vec<_> =
        files.filter(|path| path.extension().is_some_and(|extension| extension == "wal")).collect();
    segments.sort();
    assert!(segments.len() > 1, "{segments:?}");
    segments[1..].iter().for_each(|path| std::fs::remove_file(path).expect("the removal succeeds"));
    assert_rejected_then_replace(&mut cluster, victim, "was durable in WAL epoch", last_index);
}

/// Regression: two processes on two copies of one directory were both accepted, and both counted towards the quorum.
#[test]
fn second_process_on_copied_directory_is_rejected() {
    let mut cluster = Cluster::start(&ClusterSpec {
        extra_config: STABLE_LEADER_CONFIG,
        test_hooks: STABLE_LEADER_HOOKS,
        ..ClusterSpec::default()
    });
    cluster.append_acked("here\n", &[]);
    let leader = cluster.wait_leader(0);
    let victim = leader % 3 + 1;
    let paths = cluster.paths(victim).clone();
    let duplicate_dir = paths.data.with_extension("double");
    let config = paths.config.with_extension("double.toml");
    cluster.take(victim).kill();
    copy_dir(&paths.data, &duplicate_dir);
    cluster.start_node(victim);
    let text = std::fs::read_to_string(&paths.config).expect("the configuration");
    let original_address = cluster.address(victim).to_string();
    let text = text.replace(&original_address, &free_address().to_string());
    let text = text.replace(&format!("{:?}", paths.data), &format!("{duplicate_dir:?}"));
    std::fs::write(&config, &text).expect("a configuration");
    // The copy is rejected by the node's own check for copied directories.
    let config_arg = config.to_str().expect("UTF-8").to_owned();
    tidelog(&["serve", "--config", &config_arg]).assert_failure(1, &["copied or restored"]);
    // With that check turned off, the node logs a warning, and every peer rejects it.
    std::fs::write(&config, text.replace("[node]\n", "[node]\nreject_copied_dir = false\n"))
        .expect("a configuration");
    let duplicate_process = node::serve(&config, &[]);
    duplicate_process.wait_logged(&["node.reject_copied_dir is false", "would not notice"]);
    duplicate_process
        .wait_not_ready_because(&["rolled back to an older state", "no longer votes or acknowledges"]);
    let last_index =
        cluster.append_acked(&"on\n".repeat(20), &[]).pop().expect("the index of the last record");
    cluster.wait_high_water(victim, 0, last_index);
    let status = cluster.status(leader).expect("the node responds");
    // The leader is connected to its two real peers only.
    assert_eq!(status["connected"].as_array().map(Vec::len), Some(2), "{status}");
    duplicate_process.kill();
    cluster.stop();
}

/// Regression: an initial member was wiped before the bootstrap. Its old incarnation was recorded, so the node was
/// rejected forever.
#[test]
fn member_wiped_before_bootstrap_still_joins() {
    let mut cluster = Cluster::prepare(&ClusterSpec::default());
    cluster.spawn_node(1);
    cluster.spawn_node(2);
    cluster.node(1).wait_not_ready_because(&["not bootstrapped yet", "Not connected: 3"]);
    cluster.node(2).wait_not_ready_because(&["not bootstrapped yet"]);
    cluster.wipe(2);
    cluster.node(1).wait_not_ready_because(&["Not connected: 2, 3"]);
    cluster.spawn_node(3);
    cluster.spawn_node(2);
    for node in 1..=3 {
        cluster.node(node).wait_ready();
    }
    cluster.wait_leader(0);
    let index = cluster.append_acked("here\n", &[])[0];
    cluster.wait_high_water(2, 0, index);
    cluster.stop();
}
