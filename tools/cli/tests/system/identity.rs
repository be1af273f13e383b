//! Nodes whose data directory was copied, restored from an older copy, run twice, or emptied.

use crate::clock::wait_for;
use crate::cluster::{Cluster, STEADY, Shape};
use crate::command::tidelog;
use crate::kernel::with_data_on;
use crate::node::{self, ProcessExt, free_address};
use crate::rig::{FileSystem, NEEDS_ROOT, Rig};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for entry in std::fs::read_dir(from).expect("a directory") {
        let path = entry.expect("an entry").path();
        let into = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy(&path, &into);
        } else {
            std::fs::copy(&path, &into).expect("a copy");
        }
    }
}

fn adopt(dir: &Path, args: &[&str]) -> Value {
    let name = dir.to_str().expect("UTF-8");
    let said = tidelog(&[&["node", "adopt", name, "--output", "json"], args].concat());
    assert_eq!((said.code, said.stderr.as_str()), (0, ""), "{said:?}");
    said.json().remove(0)
}

/// A cluster in which a follower (`victim`) was rolled back to a copy of its directory. The copy lacks records up to
/// `last`, which only the victim and the leader had.
struct RolledBack {
    leader: u64,
    victim: u64,
    other: u64,
    copy: PathBuf,
    last: u64,
}

fn roll_back(cluster: &mut Cluster) -> RolledBack {
    let leader = cluster.wait_leader(0);
    let (victim, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let data = cluster.place(victim).data.clone();
    let older = data.with_extension("older");
    cluster.take(victim).kill();
    copy(&data, &older);
    cluster.start_node(victim);
    let caught_up = cluster.append_all("before\n", &[])[0];
    cluster.wait_high_water(victim, 0, caught_up);
    cluster.take(other).kill();
    let last = cluster.append_all(&"acknowledged by two\n".repeat(10), &[]).pop().expect("ten");
    cluster.take(victim).kill();
    std::fs::rename(&data, data.with_extension("newest")).expect("a rename");
    std::fs::rename(&older, &data).expect("a rename");
    RolledBack { leader, victim, other, copy: data, last }
}

/// Regression: the restored node formed a quorum with the absent one, and ten acknowledged records were lost.
#[test]
fn a_directory_put_back_from_an_older_copy() {
    let mut cluster = Cluster::start(&Shape::default());
    let RolledBack { leader, victim, other, copy, last } = roll_back(&mut cluster);
    let config = cluster.place(victim).config_name().to_owned();
    let adopt_it = format!("tidelog node adopt {}", copy.display());
    for _ in 0..2 {
        tidelog(&["serve", "--config", &config]).refused(1, &["copied or restored", &adopt_it]);
    }
    // The third node catches up from the leader, without the restored one.
    cluster.start_node(other);
    cluster.wait_leader_among(0, &[leader, other]);
    cluster.wait_high_water(other, 0, last);
    // Restoring the node's newest directory is enough.
    std::fs::remove_dir_all(&copy).expect("it is removed");
    std::fs::rename(copy.with_extension("newest"), &copy).expect("a rename");
    cluster.start_node(victim);
    cluster.wait_high_water(victim, 0, last);
    cluster.stop();
}

/// An operator wrongly adopts an older copy. The other nodes remember that the node was started since, even after their
/// own restart. They refuse the node, and it remembers that.
#[test]
fn an_older_copy_that_was_adopted_is_found_out_by_the_others() {
    let mut cluster = Cluster::start(&Shape::default());
    let RolledBack { leader, victim, other, copy, last } = roll_back(&mut cluster);
    cluster.kill_and_start(leader);
    let seen = adopt(&copy, &["--dry-run"]);
    assert_eq!((&seen["adopted"], &seen["in_place"]), (&false.into(), &false.into()), "{seen}");
    let adopted = adopt(&copy, &[]);
    assert_eq!((&adopted["adopted"], &adopted["node"]), (&true.into(), &victim.into()), "{adopted}");
    assert_eq!(adopt(&copy, &[])["in_place"], true);
    cluster.begin(victim);
    cluster.node(leader).wait_logged(&["peer refused", "is an older state of itself"]);
    cluster.node(victim).wait_logged(&["no longer votes or confirms", "tidelog member replace"]);
    let waiting = cluster.status(victim).expect("it answers")["waiting"].clone();
    assert!(waiting.as_str().is_some_and(|why| why.contains("tidelog member replace")), "{waiting}");
    // With the third node, the cluster has every record and continues.
    cluster.start_node(other);
    cluster.wait_leader_among(0, &[leader, other]);
    cluster.wait_high_water(other, 0, last);
    assert!(cluster.append_all("after\n", &[])[0] > last);
    // The exclusion survives a restart, and the node does not vote for the one that is left.
    cluster.take(victim).kill();
    cluster.begin(victim);
    cluster.node(victim).wait_waiting(&["no longer votes or confirms", "tidelog member replace"]);
    cluster.take(leader).kill();
    assert_eq!(cluster.append("nowhere\n", &["--timeout", "2s"]).code, 1, "one is no quorum");
    cluster.start_node(leader);
    cluster.wait_leader_among(0, &[leader, other]);
    cluster.append_all("again\n", &[]);
}

/// Writes the files of a copy over those of a directory, which keep their inodes, and removes the others.
fn put_in_place(copied: &Path, dir: &Path) {
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        let older = copied.join(path.file_name().expect("a name"));
        match (older.is_dir(), older.exists()) {
            (true, _) => put_in_place(&older, &path),
            (false, true) => drop(std::fs::copy(&older, &path).expect("a copy")),
            (false, false) => std::fs::remove_file(&path).expect("it is removed"),
        }
    }
}

/// A copy made since the last start and restored into the same files passes all local checks. Only a peer that
/// remembers what was durable can detect it.
#[test]
fn an_older_state_in_the_same_files_is_found_out_by_the_others() {
    let mut cluster = Cluster::start(&Shape::default());
    let leader = cluster.wait_leader(0);
    let (victim, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let data = cluster.place(victim).data.clone();
    let older = data.with_extension("older");
    let caught_up = cluster.append_all("before\n", &[])[0];
    cluster.wait_high_water(victim, 0, caught_up);
    cluster.node(victim).signal(nix::sys::signal::Signal::SIGSTOP);
    copy(&data, &older);
    cluster.node(victim).signal(nix::sys::signal::Signal::SIGCONT);
    cluster.take(other).kill();
    let last = cluster.append_all(&"acknowledged by two\n".repeat(10), &[]).pop().expect("ten");
    cluster.take(victim).kill();
    put_in_place(&older, &data);
    let identity = std::fs::read(data.join("identity")).expect("an identity");
    cluster.begin(victim);
    cluster.node(victim).wait_logged(&["is an older state of itself", "no longer votes or confirms"]);
    cluster.node(leader).wait_logged(&["peer refused", "was durable in opening"]);
    // The node elects no leader that lacks the ten records.
    cluster.start_node(other);
    cluster.wait_leader_among(0, &[leader, other]);
    cluster.wait_high_water(other, 0, last);
    // The identity file is put back once more, and the exclusion lifted. The names of the openings show nothing now.
    // The leader still compares the log with the entries that the node had acknowledged.
    cluster.take(victim).kill();
    std::fs::write(data.join("identity"), identity).expect("it is put back");
    adopt(&data, &["--lift-bar"]);
    assert_eq!(cluster.partition(leader, 0).expect("it answers")["lost"], json!([]));
    cluster.begin(victim);
    cluster.node(victim).wait_logged(&["this data directory lacks entry", "no longer votes or confirms"]);
    // The core may have lost an entry too. The first leader that notices ends the node's part in all partitions.
    let mut has_noticed =
        |node: &u64| cluster.node(*node).log().contains("a follower lacks an entry that it had confirmed");
    let finder =
        wait_for("a leader that notices the loss", || [leader, other].into_iter().find(&mut has_noticed));
    let status = cluster.status(finder).expect("it answers");
    let partitions = status["partitions"].as_array().expect("partitions");
    assert!(partitions.iter().any(|partition| partition["lost"] == json!([victim])), "{status}");
    cluster.stop();
}

/// Asserts that the others refuse a node that lost acknowledged entries up to `last`. It then rejoins on an empty
/// directory.
fn is_refused_and_replaced(cluster: &mut Cluster, victim: u64, why: &str, last: u64) {
    cluster.begin(victim);
    cluster.node(victim).wait_logged(&["is an older state of itself", why, "tidelog member replace"]);
    cluster.wipe(victim);
    cluster.begin_joining(victim);
    let (node, contact) = (victim.to_string(), cluster.contact());
    tidelog(&["member", "replace", &node, "--cluster", &contact, "--timeout", "60s"]).succeeded();
    cluster.wait_high_water(victim, 0, last);
    // It is a voter again.
    cluster.take(victim % 3 + 1).kill();
    cluster.wait_leader_among(0, &cluster.running());
    assert!(cluster.append_all("after\n", &[])[0] > last);
}

/// The image has the same inodes and times of birth, so the node's own checks pass.
#[test]
fn an_older_image_of_a_disk_is_found_out_by_the_others() {
    let rig = Rig::new(FileSystem::Ext4, 256 << 20).expect(NEEDS_ROOT);
    let mut cluster = with_data_on(&rig, &Shape::default());
    cluster.start_until_led();
    cluster.take(1).kill();
    rig.save_image().expect("an image");
    cluster.start_node(1);
    cluster.wait_leader(0);
    let last = cluster.append_all("after the image\n", &[])[0];
    cluster.wait_high_water(1, 0, last);
    cluster.take(1).kill();
    rig.restore_image().expect("the image");
    is_refused_and_replaced(&mut cluster, 1, "has started since", last);
}

/// A WAL whose newest segments are gone looks like a WAL that ends earlier.
#[test]
fn the_loss_of_the_newest_segments_is_found_out_by_the_others() {
    let mut cluster = Cluster::start(&Shape::default());
    let victim = cluster.wait_leader(0) % 3 + 1;
    // More than one segment.
    let last = cluster.append_all(&format!("{}\n", "x".repeat(100_000)).repeat(200), &[]).pop().expect("one");
    cluster.wait_confirmed(victim, 0, last);
    cluster.take(victim).kill();
    let files = std::fs::read_dir(cluster.place(victim).data.join("shard-0000")).expect("a log");
    let files = files.map(|file| file.expect("an entry").path());
    let mut segments: Vec<_> =
        files.filter(|path| path.extension().is_some_and(|end| end == "wal")).collect();
    segments.sort();
    assert!(segments.len() > 1, "{segments:?}");
    segments[1..].iter().for_each(|path| std::fs::remove_file(path).expect("it is removed"));
    is_refused_and_replaced(&mut cluster, victim, "was durable in opening", last);
}

/// Regression: two processes on two copies of one directory were both accepted, and both counted.
#[test]
fn a_directory_that_runs_twice() {
    let mut cluster = Cluster::start(&Shape { extra: STEADY, ..Shape::default() });
    cluster.append_all("here\n", &[]);
    let leader = cluster.wait_leader(0);
    let victim = leader % 3 + 1;
    let place = cluster.place(victim).clone();
    let double = place.data.with_extension("double");
    let config = place.config.with_extension("double.toml");
    cluster.take(victim).kill();
    copy(&place.data, &double);
    cluster.start_node(victim);
    let text = std::fs::read_to_string(&place.config).expect("the configuration");
    let own = cluster.address(victim).to_string();
    let text = text.replace(&own, &free_address().to_string());
    let text = text.replace(&format!("{:?}", place.data), &format!("{double:?}"));
    std::fs::write(&config, &text).expect("a configuration");
    // The copy is refused by its own location check.
    let name = config.to_str().expect("UTF-8").to_owned();
    tidelog(&["serve", "--config", &name]).refused(1, &["copied or restored"]);
    // With that check turned off, the node warns, and every peer refuses it.
    std::fs::write(&config, text.replace("[node]\n", "[node]\nplace = \"unchecked\"\n"))
        .expect("a configuration");
    let second = node::serve(&config, &[]);
    second.wait_logged(&["place = \"unchecked\" is set", "would not notice"]);
    second.wait_waiting(&["older state of itself", "no longer votes or confirms"]);
    let more = cluster.append_all(&"on\n".repeat(20), &[]).pop().expect("twenty");
    cluster.wait_high_water(victim, 0, more);
    let status = cluster.status(leader).expect("it answers");
    assert_eq!(status["connected"].as_array().map(Vec::len), Some(2), "{status}");
    second.kill();
    cluster.stop();
}

/// Regression: an initial member that was emptied before the bootstrap was recorded with its old incarnation, and was
/// refused for ever.
#[test]
fn a_directory_that_was_wiped_before_formation() {
    let mut cluster = Cluster::prepare(&Shape::default());
    cluster.begin(1);
    cluster.begin(2);
    cluster.node(1).wait_waiting(&["not bootstrapped yet", "Not connected: 3"]);
    cluster.node(2).wait_waiting(&["not bootstrapped yet"]);
    cluster.wipe(2);
    cluster.node(1).wait_waiting(&["Not connected: 2, 3"]);
    cluster.begin(3);
    cluster.begin(2);
    for node in 1..=3 {
        cluster.node(node).wait_ready();
    }
    cluster.wait_leader(0);
    let index = cluster.append_all("here\n", &[])[0];
    cluster.wait_high_water(2, 0, index);
    cluster.stop();
}
