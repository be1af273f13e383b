//! Directories and configurations that are foreign or incomplete. Each is refused with a message, and stays unchanged.

use crate::clock::wait_for;
use crate::cluster::{Cluster, STEADY, Shape};
use crate::command::{PROGRAM, ProgramOutput, run, tidelog, tidelog_with};
use crate::node::ProcessExt;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use tidelog::internal::identity::Identity;

/// Returns the bytes of each file in a directory. The lock file names its last holder, and is left out.
fn content(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = crate::node::files(dir);
    files.retain(|path, _| !path.ends_with("LOCK"));
    files
}

fn check(cluster: &Cluster, node: u64) -> ProgramOutput {
    tidelog(&["config", "check", cluster.place(node).config_name()])
}

fn serve(cluster: &Cluster, node: u64) -> ProgramOutput {
    tidelog(&["serve", "--config", cluster.place(node).config_name()])
}

/// Asserts that the node is refused twice in a row, as `config check` predicts, and that its directory is unchanged.
fn refused_unchanged(cluster: &Cluster, node: u64, parts: &[&str]) {
    let before = content(&cluster.place(node).data);
    check(cluster, node).refused(2, parts);
    for _ in 0..2 {
        let said = serve(cluster, node);
        said.refused(1, parts);
        assert_eq!(said.stdout, "", "it was never ready");
        assert!(content(&cluster.place(node).data) == before, "the directory is left as it is");
    }
}

#[test]
fn a_wrong_configuration() {
    let cluster = Cluster::prepare(&Shape {
        extra: "[replication]\nheartbeat = \"50\"\nheartbaet = \"50ms\"\n",
        ..Shape::default()
    });
    let said = serve(&cluster, 1);
    said.refused(2, &["n1.toml:", "replication.heartbeat", "no unit", "heartbaet", "next: "]);
    assert!(!cluster.place(1).data.exists(), "nothing is made for it");
    tidelog(&["serve", "--config", "/nonexistent/node.toml"])
        .refused(2, &["/nonexistent/node.toml", "next: "]);
    cluster.place(2).edit("[node]\n", "[node]\nshards = 65\n");
    tidelog(&["serve", "--config", cluster.place(2).config_name()]).refused(2, &["node.shards", "n2.toml:"]);
}

#[test]
fn a_directory_is_created_by_init_or_by_a_key() {
    let mut cluster = Cluster::prepare(&Shape { nodes: 1, ..Shape::default() });
    let place = cluster.place(1).clone();
    place.edit("create = true\n", "");
    serve(&cluster, 1).refused(1, &[place.data_name(), "missing or empty", "tidelog init"]);
    assert!(check(&cluster, 1).stdout.contains("tidelog init"));
    assert!(!place.data.exists(), "nothing is made for a node that is refused");
    let init = || tidelog(&["init", "--config", place.config_name(), "--output", "json"]);
    assert_eq!(init().json()[0]["data_dir"], place.data_name());
    let before = content(&place.data);
    init().refused(1, &["node 1", "already", "Nothing was changed"]);
    assert!(content(&place.data) == before);
    cluster.start_all();
    let with = |name: &str, value: &str, args: &[&str]| {
        run(std::process::Command::new(PROGRAM).env(name, value).args(args), Vec::new())
    };
    cluster.wait_served();
    with("TIDELOG_CLUSTER", &cluster.contact(), &["status"]).succeeded();
    for (name, code) in [("acceptance", 0), ("elsewhere", 1)] {
        assert_eq!(cluster.command(&["status", "--cluster-name", name]).code, code, "{name}");
    }
    cluster.stop();

    let serve = ["serve", "--config", place.config_name()];
    with("TIDELOG_NODE_CREATE", "maybe", &serve).refused(2, &["TIDELOG_NODE_CREATE", "true"]);
    let shown = with("TIDELOG_NODE_CREATE", "true", &["config", "show", place.config_name()]);
    assert!(shown.stdout.contains("create = true # environment TIDELOG_NODE_CREATE"), "{shown:?}");
}

#[test]
fn an_address_in_use_and_a_directory_in_use() {
    let mut cluster = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    let index = cluster.append_all("here\n", &[])[0];
    let said = serve(&cluster, 1);
    said.refused(1, &["in use by another process", cluster.place(1).data_name(), "stop it"]);

    let other = Cluster::prepare(&Shape { nodes: 1, ..Shape::default() });
    other.place(1).edit(&other.address(1).to_string(), &cluster.address(1).to_string());
    serve(&other, 1).refused(1, &["cannot listen", &cluster.address(1).to_string(), "is in use"]);
    assert!(!other.place(1).data.exists(), "nothing is made for a node that cannot listen");
    // Neither attempt disturbs the running node.
    assert_eq!(cluster.append_all("there\n", &[]), [index + 1]);
    cluster.stop();
}

#[test]
fn directories_of_others() {
    let mut cluster = Cluster::start(&Shape::default());
    let index = cluster.append_all("here\n", &[])[0];
    cluster.stop();
    // Another node's directory.
    let (one, two) = (cluster.place(1).data_name().to_owned(), cluster.place(2).data_name().to_owned());
    cluster.place(1).edit(&format!("{one:?}"), &format!("{two:?}"));
    let before = content(&cluster.place(2).data);
    serve(&cluster, 1).refused(1, &[&two, "belongs to node 2", "node 1"]);
    assert!(content(&cluster.place(2).data) == before);
    cluster.place(1).edit(&format!("{two:?}"), &format!("{one:?}"));
    // Another cluster's directory, which differs in name or members.
    for (from, to, parts) in [
        ("\"acceptance\"", "\"elsewhere\"", ["\"acceptance\"", "\"elsewhere\""]),
        ("{ id = 3,", "{ id = 4,", ["[1, 2, 3]", "[1, 2, 4]"]),
    ] {
        cluster.place(1).edit(from, to);
        refused_unchanged(&cluster, 1, &parts);
        cluster.place(1).edit(to, from);
    }
    // Afterwards the node starts and still has its data.
    cluster.start_until_led();
    assert!(cluster.append_all("there\n", &[])[0] > index);
    cluster.wait_committed_everywhere(index);
}

/// Regression: `config check` accepted directories that the start then refused. The check tolerates a running node, and
/// creates nothing.
#[test]
fn a_configuration_is_not_sound_if_its_directory_is_not() {
    let mut cluster = Cluster::prepare(&Shape { nodes: 1, ..Shape::default() });
    let place = cluster.place(1).clone();
    let sound = |cluster: &Cluster| {
        let said = check(cluster, 1);
        assert_eq!((said.code, said.stderr.as_str()), (0, ""), "{said:?}");
    };
    sound(&cluster);
    assert!(!place.data.exists(), "nothing is made for a check");
    cluster.start_all();
    sound(&cluster);
    cluster.append_all("here\n", &[]);
    cluster.stop();
    let before = content(&place.data);
    sound(&cluster);
    assert!(content(&place.data) == before);
    // A file, a path below a file, and an unrelated directory.
    let config = place.config.to_str().expect("UTF-8").to_owned();
    let top = place.config.parent().expect("a directory").to_str().expect("UTF-8").to_owned();
    for (dir, why) in [
        (config.clone(), "Not a directory"),
        (format!("{config}/below"), "Not a directory"),
        (top, "it has no identity file, and is not empty"),
    ] {
        let (own, other) = (format!("{:?}", place.data), format!("{dir:?}"));
        place.edit(&own, &other);
        check(&cluster, 1).refused(2, &["node.data_dir", why]);
        serve(&cluster, 1).refused(1, &[why]);
        place.edit(&other, &own);
    }
    sound(&cluster);
}

/// A separately bootstrapped cluster with the same name is recognised by its random id. The other nodes keep working,
/// and log why one is missing.
#[test]
fn a_directory_of_another_cluster_with_the_same_name() {
    let mut other = Cluster::prepare(&Shape::default());
    let mut cluster = Cluster::start(&Shape { extra: STEADY, ..Shape::default() });
    let index = cluster.append_all("here\n", &[])[0];
    other.start_until_led();
    other.stop();
    cluster.take(3).kill();
    let (own, foreign) = (cluster.place(3).data_name().to_owned(), other.place(3).data_name().to_owned());
    cluster.place(3).edit(&own, &foreign);
    cluster.begin(3);
    let because = ["belongs to another cluster with the same name"];
    cluster.node(3).wait_logged(&because);
    cluster.node(3).wait_waiting(&because);
    for node in [1, 2] {
        cluster.node(node).wait_logged(&because);
    }
    let mixed = cluster.append("nowhere\n", &[]);
    assert!(mixed.code == 1 && mixed.stdout.contains("belong to different clusters"), "{mixed:?}");
    let right = format!("{},{}", cluster.address(1), cluster.address(2));
    let more =
        tidelog_with(&["append", "--cluster", &right, "--output", "json"], "there\n".into()).succeeded();
    let more = more.json()[0]["index"].as_u64().expect("an index");
    let strange = cluster.partition(3, 0).expect("it answers for itself");
    assert_ne!(strange["role"], "leader");
    cluster.take(3).kill();
    cluster.place(3).edit(&foreign, &own);
    cluster.start_node(3);
    cluster.wait_high_water(3, 0, more.max(index));
}

/// An emptied node of a bootstrapped cluster is no longer the same voter. It does not join, and every node logs why.
#[test]
fn a_wiped_directory() {
    let mut cluster = Cluster::start(&Shape::default());
    let index = cluster.append_all("here\n", &[])[0];
    cluster.take(3).kill();
    let kept = cluster.place(3).data.with_extension("kept");
    std::fs::rename(&cluster.place(3).data, &kept).expect("a rename");
    cluster.begin(3);
    let because = ["runs on another data directory than the one that joined", "must not vote"];
    cluster.node(3).wait_waiting(&because);
    for node in [1, 2, 3] {
        cluster.node(node).wait_logged(&because);
    }
    let status = cluster.status(3).expect("it answers");
    assert_eq!((&status["cluster"], &status["partitions"]), (&"".into(), &serde_json::json!([])), "{status}");

    // The emptied node does not vote. With one more member gone, the remaining one has no quorum.
    let more = cluster.append_all("there\n", &[])[0];
    assert!(more > index);
    cluster.take(2).kill();
    wait_for("node 1 to have no leader", || cluster.partition(1, 0)?["leader"].is_null().then_some(()));
    let said = cluster.append("nowhere\n", &["--timeout", "1s"]);
    assert_eq!(said.code, 1, "{said:?}");
    // Restoring the old directory is enough.
    cluster.wipe(3);
    std::fs::rename(&kept, &cluster.place(3).data).expect("a rename");
    cluster.start_node(3);
    cluster.wait_high_water(3, 0, more);
}

/// Asserts that the tools report the WAL as gone, as the start does. An identity without its WAL must not vote, however
/// often it is started.
fn tools_say_that_it_is_gone(cluster: &Cluster) {
    for command in ["verify", "repair"] {
        let said = tidelog(&["wal", command, cluster.place(1).data_name()]);
        let told = format!("{}{}", said.stdout, said.stderr);
        assert_eq!((said.code, told.contains("the WAL is gone")), (1, true), "{said:?}");
    }
}

#[test]
fn a_directory_that_has_lost_its_log() {
    let mut cluster = Cluster::start(&Shape::default());
    cluster.append_all("here\n", &[]);
    cluster.stop();
    let log = cluster.place(1).data.join("shard-0000");
    let kept = cluster.place(1).data.with_extension("kept");
    std::fs::rename(&log, &kept).expect("a rename");
    refused_unchanged(&cluster, 1, &["the WAL is gone", "must not vote", "Restore"]);
    tools_say_that_it_is_gone(&cluster);
    // A directory with only spare segments is refused too.
    std::fs::create_dir_all(&log).expect("a directory");
    for entry in std::fs::read_dir(&kept).expect("a directory") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().expect("a name");
        if name.to_string_lossy().starts_with("free-") {
            std::fs::copy(&path, log.join(name)).expect("a copy");
        }
    }
    refused_unchanged(&cluster, 1, &["the WAL is gone", "must not vote", "Restore"]);
    tools_say_that_it_is_gone(&cluster);
    std::fs::remove_dir_all(&log).expect("it is removed");
    std::fs::rename(&kept, &log).expect("a rename");
    cluster.start_until_led();
}

#[test]
fn a_damaged_a_lost_and_a_foreign_identity() {
    let mut cluster = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    cluster.append_all("here\n", &[]);
    cluster.stop();
    let path = cluster.place(1).data.join("identity");
    let sound = std::fs::read(&path).expect("the identity");
    // Damage one byte of each copy, or replace one copy with another directory's.
    let mut damaged = sound.clone();
    damaged[40] ^= 1;
    damaged[4096 + 50] ^= 1;
    let mut other = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    other.stop();
    let foreign = std::fs::read(other.place(1).data.join("identity")).expect("the identity");
    let mixed = [&sound[..4096], &foreign[4096..]].concat();
    let longer = [sound.as_slice(), &[0; 4096]].concat();
    for (bytes, part) in [
        (damaged.as_slice(), "checksum"),
        (mixed.as_slice(), "both whole, but differ"),
        (longer.as_slice(), "12288 bytes"),
        (&sound[..100], "100 bytes"),
        (&[], "0 bytes"),
        (&[7; 4096], "magic"),
    ] {
        std::fs::write(&path, bytes).expect("a file");
        refused_unchanged(&cluster, 1, &["identity", part, "Restore it"]);
    }
    std::fs::remove_file(&path).expect("it is removed");
    refused_unchanged(&cluster, 1, &["no identity file", "not empty", "shard-0000"]);
    // The tools report the same problem.
    let verdict = tidelog(&["wal", "verify", "--output", "json", cluster.place(1).data_name()]);
    assert_eq!((verdict.code, &verdict.json()[0]["outcome"]), (1, &"damaged".into()), "{verdict:?}");
    let why = verdict.json()[0]["identity"].as_str().map(str::to_owned);
    assert!(why.is_some_and(|why| why.contains("no identity file")), "{verdict:?}");
    assert_eq!(tidelog(&["wal", "repair", cluster.place(1).data_name()]).code, 1);
    // The same bytes in a new file count as a copied directory.
    std::fs::write(&path, &sound).expect("a file");
    refused_unchanged(&cluster, 1, &["copied or restored", "tidelog node adopt"]);
    tidelog(&["node", "adopt", cluster.place(1).data_name()]).succeeded();
    cluster.start_node(1);
    cluster.stop();
}

/// One damaged copy costs only a log line. The node starts, and repairs the copy before it serves.
#[test]
fn an_identity_with_one_good_copy() {
    let mut cluster = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    let mut last = cluster.append_all("here\n", &[])[0];
    cluster.stop();
    let path = cluster.place(1).data.join("identity");
    // Ignore the fields that each start rewrites: the WAL's opening, the file's location, and the checksums.
    let content = |file: &[u8]| {
        let pages = file.chunks(4096).map(|page| Identity::decode(page).expect("a whole page"));
        let pages = pages.map(|page| Identity { wal_epoch: 0, openings: Vec::new(), place: None, ..page });
        pages.collect::<Vec<_>>()
    };
    let struck = |mut bytes: Vec<u8>, at: usize| {
        bytes[at] ^= 0x10;
        bytes
    };
    type Spoil<'a> = &'a dyn Fn(Vec<u8>) -> Vec<u8>;
    let spoils: [(Spoil<'_>, &str); 4] = [
        (&|sound| struck(sound, 40), "the first of its two copies is not whole"),
        (&|sound| struck(sound, 4096 + 40), "the second of its two copies is not whole"),
        (&|sound| sound[..5000].to_vec(), "the second of its two copies is not whole"),
        (&|sound| sound[..4096].to_vec(), "the second of its two copies is not whole"),
    ];
    for (spoil, said) in spoils {
        let sound = std::fs::read(&path).expect("the identity");
        assert_eq!(sound.len(), 8192);
        assert!(sound[..4096] == sound[4096..], "the same page twice");
        let bytes = spoil(sound.clone());
        std::fs::write(&path, &bytes).expect("a file");
        let verdict = cluster.verify(1);
        assert_eq!(verdict.code, 1, "{said}: {verdict:?}");
        assert!(verdict.stdout.contains(said), "{verdict:?}");
        cluster.start_node(1);
        cluster.node(1).wait_logged(&[said, "identity"]);
        let mended = std::fs::read(&path).expect("the identity");
        assert!(content(&mended) == content(&sound), "{said}: it is as it was before");
        let next = cluster.append_all("there\n", &[])[0];
        assert!(next > last);
        last = next;
        cluster.stop();
        cluster.verify(1).succeeded();
    }
}

#[test]
fn the_identity_file_of_a_further_shard_is_verified() {
    let mut cluster = Cluster::prepare(&Shape { nodes: 1, partitions: 2, ..Shape::default() });
    cluster.place(1).edit("[node]\n", "[node]\nshards = 2\n");
    cluster.start_all();
    cluster.wait_leader(0);
    cluster.wait_leader(1);
    cluster.stop();
    let path = cluster.place(1).data.join("identity-0001");
    let finds = |cluster: &Cluster, said: &str| {
        let verdict = cluster.verify(1);
        assert!(verdict.code == 1 && verdict.stdout.contains(said), "{verdict:?}");
    };
    let mut bytes = std::fs::read(&path).expect("the file");
    bytes[40] ^= 0x10;
    std::fs::write(&path, bytes).expect("a file");
    finds(&cluster, "the first of its two copies");
    cluster.start_node(1);
    cluster.node(1).wait_logged(&["identity-0001", "Check the disk"]);
    cluster.stop();
    cluster.verify(1).succeeded();
    std::fs::write(&path, "").expect("a file");
    finds(&cluster, "`identity-0001` is not valid");
    std::fs::remove_file(&path).expect("it is removed");
    finds(&cluster, "shard 1 is missing");
}
