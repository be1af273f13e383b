//! Data directories and configurations that belong to another node or cluster, or are incomplete. Each is rejected with
//! a message, and stays unchanged.
//!
//! A data directory has an *identity file*, which records its node and its cluster in two copies of 4096 bytes each. It
//! also has one WAL for each shard, in `shard-0000` and so on. `assert_failure` takes the exit code: 1 for a failed
//! operation, and 2 for an invalid configuration.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec, STABLE_LEADER_CONFIG, STABLE_LEADER_HOOKS};
use crate::command::{ProgramOutput, TIDELOG_BIN, run, tidelog, tidelog_with_stdin};
use crate::node::ProcessExt;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use tidelog::internal::identity::Identity;

/// Returns the bytes of each file in a directory, except for the lock file, which records its last holder.
fn dir_contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = crate::node::read_files(dir);
    files.retain(|path, _| !path.ends_with("LOCK"));
    files
}

fn config_check(cluster: &Cluster, node: u64) -> ProgramOutput {
    tidelog(&["config", "check", cluster.paths(node).config_str()])
}

fn serve(cluster: &Cluster, node: u64) -> ProgramOutput {
    tidelog(&["serve", "--config", cluster.paths(node).config_str()])
}

/// Asserts that the node fails to start twice in a row, as `config check` predicts, and that its directory is
/// unchanged.
fn assert_rejected_unchanged(cluster: &Cluster, node: u64, parts: &[&str]) {
    let contents_before = dir_contents(&cluster.paths(node).data);
    config_check(cluster, node).assert_failure(2, parts);
    for _ in 0..2 {
        let output = serve(cluster, node);
        output.assert_failure(1, parts);
        assert_eq!(output.stdout, "", "the node must never become ready");
        assert!(
            dir_contents(&cluster.paths(node).data) == contents_before,
            "the directory must stay unchanged"
        );
    }
}

#[test]
fn serve_rejects_invalid_configuration() {
    let cluster = Cluster::prepare(&ClusterSpec {
        // The first setting has no unit, and the second is misspelled.
        extra_config: "[replication]\nheartbeat = \"50\"\nheartbaet = \"50ms\"\n",
        ..ClusterSpec::default()
    });
    let output = serve(&cluster, 1);
    output.assert_failure(2, &["n1.toml:", "replication.heartbeat", "no unit", "heartbaet", "next: "]);
    assert!(!cluster.paths(1).data.exists(), "no data directory is created");
    tidelog(&["serve", "--config", "/nonexistent/node.toml"])
        .assert_failure(2, &["/nonexistent/node.toml", "next: "]);
    cluster.paths(2).edit_config("[node]\n", "[node]\nshards = 65\n");
    tidelog(&["serve", "--config", cluster.paths(2).config_str()])
        .assert_failure(2, &["node.shards", "n2.toml:"]);
}

#[test]
fn data_directory_is_created_by_init_or_create_setting() {
    let mut cluster = Cluster::prepare(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let paths = cluster.paths(1).clone();
    paths.edit_config("create = true\n", "");
    serve(&cluster, 1).assert_failure(1, &[paths.data_str(), "missing or empty", "tidelog init"]);
    assert!(config_check(&cluster, 1).stdout.contains("tidelog init"));
    assert!(!paths.data.exists(), "no data directory is created for a rejected node");
    let init = || tidelog(&["init", "--config", paths.config_str(), "--output", "json"]);
    assert_eq!(init().json()[0]["data_dir"], paths.data_str());
    let contents_before = dir_contents(&paths.data);
    init().assert_failure(1, &["node 1", "already", "Nothing was changed"]);
    assert!(dir_contents(&paths.data) == contents_before);
    cluster.start_all();
    let run_with_env = |name: &str, value: &str, args: &[&str]| {
        run(std::process::Command::new(TIDELOG_BIN).env(name, value).args(args), Vec::new())
    };
    cluster.wait_serving();
    run_with_env("TIDELOG_CLUSTER", &cluster.cluster_addresses(), &["status"]).assert_success();
    // `acceptance` is the name of the test cluster.
    for (name, code) in [("acceptance", 0), ("elsewhere", 1)] {
        assert_eq!(cluster.command(&["status", "--cluster-name", name]).code, code, "{name}");
    }
    cluster.stop();

    let serve_args = ["serve", "--config", paths.config_str()];
    run_with_env("TIDELOG_NODE_CREATE", "maybe", &serve_args)
        .assert_failure(2, &["TIDELOG_NODE_CREATE", "true"]);
    let show_output = run_with_env("TIDELOG_NODE_CREATE", "true", &["config", "show", paths.config_str()]);
    assert!(
        show_output.stdout.contains("create = true # environment TIDELOG_NODE_CREATE"),
        "{show_output:?}"
    );
}

#[test]
fn serve_rejects_address_or_directory_in_use() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let index = cluster.append_acked("here\n", &[])[0];
    let output = serve(&cluster, 1);
    output.assert_failure(1, &["in use by another process", cluster.paths(1).data_str(), "stop it"]);

    let other_cluster = Cluster::prepare(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    other_cluster
        .paths(1)
        .edit_config(&other_cluster.address(1).to_string(), &cluster.address(1).to_string());
    serve(&other_cluster, 1)
        .assert_failure(1, &["cannot listen", &cluster.address(1).to_string(), "is in use"]);
    assert!(
        !other_cluster.paths(1).data.exists(),
        "no data directory is created for a node that cannot listen"
    );
    // Neither attempt disturbs the running node.
    assert_eq!(cluster.append_acked("there\n", &[]), [index + 1]);
    cluster.stop();
}

#[test]
fn serve_rejects_directory_of_other_node_or_cluster() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let index = cluster.append_acked("here\n", &[])[0];
    cluster.stop();
    // Another node's directory.
    let dir_1 = cluster.paths(1).data_str().to_owned();
    let dir_2 = cluster.paths(2).data_str().to_owned();
    cluster.paths(1).edit_config(&format!("{dir_1:?}"), &format!("{dir_2:?}"));
    let contents_before = dir_contents(&cluster.paths(2).data);
    serve(&cluster, 1).assert_failure(1, &[&dir_2, "belongs to node 2", "node 1"]);
    assert!(dir_contents(&cluster.paths(2).data) == contents_before);
    cluster.paths(1).edit_config(&format!("{dir_2:?}"), &format!("{dir_1:?}"));
    // Another cluster's directory, which differs in name or members.
    // Each case is a text in the configuration, its replacement, and the expected parts of the error.
    for (from, to, parts) in [
        ("\"acceptance\"", "\"elsewhere\"", ["\"acceptance\"", "\"elsewhere\""]),
        ("{ id = 3,", "{ id = 4,", ["[1, 2, 3]", "[1, 2, 4]"]),
    ] {
        cluster.paths(1).edit_config(from, to);
        assert_rejected_unchanged(&cluster, 1, &parts);
        cluster.paths(1).edit_config(to, from);
    }
    // Afterwards the node starts and still has its data.
    cluster.start_and_wait_leader();
    assert!(cluster.append_acked("there\n", &[])[0] > index);
    cluster.wait_committed_everywhere(index);
}

/// Regression: `config check` accepted directories that startup then rejected. The check must also tolerate a
/// running node, and create nothing.
#[test]
fn config_check_rejects_unusable_data_directory() {
    let mut cluster = Cluster::prepare(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let paths = cluster.paths(1).clone();
    let assert_check_passes = |cluster: &Cluster| {
        let output = config_check(cluster, 1);
        assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{output:?}");
    };
    assert_check_passes(&cluster);
    assert!(!paths.data.exists(), "the check creates no data directory");
    cluster.start_all();
    assert_check_passes(&cluster);
    cluster.append_acked("here\n", &[]);
    cluster.stop();
    let contents_before = dir_contents(&paths.data);
    assert_check_passes(&cluster);
    assert!(dir_contents(&paths.data) == contents_before);
    // A file, a path below a file, and an unrelated directory.
    let config = paths.config.to_str().expect("UTF-8").to_owned();
    let cluster_dir = paths.config.parent().expect("a directory").to_str().expect("UTF-8").to_owned();
    for (dir, reason) in [
        (config.clone(), "Not a directory"),
        (format!("{config}/below"), "Not a directory"),
        (cluster_dir, "it has no identity file, and is not empty"),
    ] {
        let valid_dir = format!("{:?}", paths.data);
        let invalid_dir = format!("{dir:?}");
        paths.edit_config(&valid_dir, &invalid_dir);
        config_check(&cluster, 1).assert_failure(2, &["node.data_dir", reason]);
        serve(&cluster, 1).assert_failure(1, &[reason]);
        paths.edit_config(&invalid_dir, &valid_dir);
    }
    assert_check_passes(&cluster);
}

/// A node from a separately bootstrapped cluster with the same name is detected by that cluster's random id. The other
/// nodes keep working, and log why the node is missing.
#[test]
fn directory_of_same_named_cluster_is_rejected() {
    let mut other_cluster = Cluster::prepare(&ClusterSpec::default());
    let mut cluster = Cluster::start(&ClusterSpec {
        extra_config: STABLE_LEADER_CONFIG,
        test_hooks: STABLE_LEADER_HOOKS,
        ..ClusterSpec::default()
    });
    let index = cluster.append_acked("here\n", &[])[0];
    other_cluster.start_and_wait_leader();
    other_cluster.stop();
    cluster.take(3).kill();
    let own_dir = cluster.paths(3).data_str().to_owned();
    let foreign_dir = other_cluster.paths(3).data_str().to_owned();
    cluster.paths(3).edit_config(&own_dir, &foreign_dir);
    cluster.spawn_node(3);
    let reason = ["belongs to a different cluster with the same name"];
    cluster.node(3).wait_logged(&reason);
    cluster.node(3).wait_not_ready_because(&reason);
    for node in [1, 2] {
        cluster.node(node).wait_logged(&reason);
    }
    // A client that is given the addresses of all three nodes notices the mismatch too.
    let mixed_append = cluster.append("nowhere\n", &[]);
    assert!(
        mixed_append.code == 1 && mixed_append.stdout.contains("belong to different clusters"),
        "{mixed_append:?}"
    );
    let valid_addresses = format!("{},{}", cluster.address(1), cluster.address(2));
    let append_output =
        tidelog_with_stdin(&["append", "--cluster", &valid_addresses, "--output", "json"], "there\n".into())
            .assert_success();
    let appended_index = append_output.json()[0]["index"].as_u64().expect("an index");
    let foreign_status = cluster.partition_status(3, 0).expect("the node reports its own status");
    assert_ne!(foreign_status["role"], "leader");
    cluster.take(3).kill();
    cluster.paths(3).edit_config(&foreign_dir, &own_dir);
    cluster.start_node(3);
    cluster.wait_high_water(3, 0, appended_index.max(index));
}

/// A node whose directory was wiped after the bootstrap has forgotten its votes and its log, so it is no longer the
/// same voter. It does not join, and every node logs why.
#[test]
fn wiped_node_neither_joins_nor_votes() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let index = cluster.append_acked("here\n", &[])[0];
    cluster.take(3).kill();
    let saved_dir = cluster.paths(3).data.with_extension("kept");
    std::fs::rename(&cluster.paths(3).data, &saved_dir).expect("a rename");
    cluster.spawn_node(3);
    let reason = ["data directory is not the one it joined with", "must not vote"];
    cluster.node(3).wait_not_ready_because(&reason);
    for node in [1, 2, 3] {
        cluster.node(node).wait_logged(&reason);
    }
    let status = cluster.status(3).expect("the node responds");
    assert_eq!((&status["cluster"], &status["partitions"]), (&"".into(), &serde_json::json!([])), "{status}");

    // The wiped node does not vote, so with one more member down, the remaining node has no quorum.
    let next_index = cluster.append_acked("there\n", &[])[0];
    assert!(next_index > index);
    cluster.take(2).kill();
    wait_for("node 1 to have no leader", || {
        cluster.partition_status(1, 0)?["leader"].is_null().then_some(())
    });
    let output = cluster.append("nowhere\n", &["--timeout", "1s"]);
    assert_eq!(output.code, 1, "{output:?}");
    // Restoring the old directory is enough.
    cluster.wipe(3);
    std::fs::rename(&saved_dir, &cluster.paths(3).data).expect("a rename");
    cluster.start_node(3);
    cluster.wait_high_water(3, 0, next_index);
}

/// Asserts that the WAL tools report the missing WAL, as startup does. A node that has its identity file but no WAL
/// must not vote, however often it is started.
fn assert_tools_report_missing_wal(cluster: &Cluster) {
    for command in ["verify", "repair"] {
        let output = tidelog(&["wal", command, cluster.paths(1).data_str()]);
        let text = format!("{}{}", output.stdout, output.stderr);
        assert_eq!((output.code, text.contains("the WAL is missing")), (1, true), "{output:?}");
    }
}

#[test]
fn directory_without_wal_is_rejected() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    cluster.append_acked("here\n", &[]);
    cluster.stop();
    let wal_dir = cluster.paths(1).data.join("shard-0000");
    let saved_dir = cluster.paths(1).data.with_extension("kept");
    std::fs::rename(&wal_dir, &saved_dir).expect("a rename");
    assert_rejected_unchanged(&cluster, 1, &["the WAL is missing", "must not vote", "Restore"]);
    assert_tools_report_missing_wal(&cluster);
    // A WAL directory with only spare segments is rejected too.
    std::fs::create_dir_all(&wal_dir).expect("a directory");
    for entry in std::fs::read_dir(&saved_dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().expect("a name");
        if name.to_string_lossy().starts_with("free-") {
            std::fs::copy(&path, wal_dir.join(name)).expect("a copy");
        }
    }
    assert_rejected_unchanged(&cluster, 1, &["the WAL is missing", "must not vote", "Restore"]);
    assert_tools_report_missing_wal(&cluster);
    std::fs::remove_dir_all(&wal_dir).expect("the removal succeeds");
    std::fs::rename(&saved_dir, &wal_dir).expect("a rename");
    cluster.start_and_wait_leader();
}

#[test]
fn corrupt_missing_or_foreign_identity_is_rejected() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    cluster.append_acked("here\n", &[]);
    cluster.stop();
    let path = cluster.paths(1).data.join("identity");
    let intact_file = std::fs::read(&path).expect("the identity");
    // Corrupt one byte of each copy, or replace one copy with that of another directory.
    let mut both_copies_corrupt = intact_file.clone();
    both_copies_corrupt[40] ^= 1;
    both_copies_corrupt[4096 + 50] ^= 1;
    let mut other_cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    other_cluster.stop();
    let foreign_file = std::fs::read(other_cluster.paths(1).data.join("identity")).expect("the identity");
    let mixed_copies = [&intact_file[..4096], &foreign_file[4096..]].concat();
    let too_long = [intact_file.as_slice(), &[0; 4096]].concat();
    for (bytes, expected_text) in [
        (both_copies_corrupt.as_slice(), "checksum"),
        (mixed_copies.as_slice(), "are intact, but differ"),
        (too_long.as_slice(), "12288 bytes"),
        (&intact_file[..100], "100 bytes"),
        (&[], "0 bytes"),
        (&[7; 4096], "magic"),
    ] {
        std::fs::write(&path, bytes).expect("a file");
        assert_rejected_unchanged(&cluster, 1, &["identity", expected_text, "Restore it"]);
    }
    std::fs::remove_file(&path).expect("the removal succeeds");
    assert_rejected_unchanged(&cluster, 1, &["no identity file", "not empty", "shard-0000"]);
    // The tools report the same problem.
    let verify_output = tidelog(&["wal", "verify", "--output", "json", cluster.paths(1).data_str()]);
    assert_eq!(
        (verify_output.code, &verify_output.json()[0]["outcome"]),
        (1, &"corrupt".into()),
        "{verify_output:?}"
    );
    let reason = verify_output.json()[0]["identity"].as_str().map(str::to_owned);
    assert!(reason.is_some_and(|reason| reason.contains("no identity file")), "{verify_output:?}");
    assert_eq!(tidelog(&["wal", "repair", cluster.paths(1).data_str()]).code, 1);
    // The same bytes in a new file count as a copied directory, because the identity records its own inode. A copy may
    // be outdated, so the operator must accept it with `node adopt`.
    std::fs::write(&path, &intact_file).expect("a file");
    assert_rejected_unchanged(&cluster, 1, &["copied or restored", "tidelog node adopt"]);
    tidelog(&["node", "adopt", cluster.paths(1).data_str()]).assert_success();
    cluster.start_node(1);
    cluster.stop();
}

/// If only one of the two copies of the identity is corrupt, the node logs that, starts, and repairs the copy before it
/// serves.
#[test]
fn identity_with_one_intact_copy_is_repaired_at_startup() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let mut last_index = cluster.append_acked("here\n", &[])[0];
    cluster.stop();
    let path = cluster.paths(1).data.join("identity");
    // Ignore the fields that each start rewrites: the WAL epoch and its history, the file's inode and creation time,
    // and the checksums.
    let stable_fields = |file: &[u8]| {
        let pages = file.chunks(4096).map(|page| Identity::decode(page).expect("an intact page"));
        let pages = pages.map(|page| Identity {
            wal_epoch: 0,
            epoch_history: Vec::new(),
            file_identity: None,
            ..page
        });
        pages.collect::<Vec<_>>()
    };
    let flip_bit = |mut bytes: Vec<u8>, offset: usize| {
        bytes[offset] ^= 0x10;
        bytes
    };
    type CorruptFn<'a> = &'a dyn Fn(Vec<u8>) -> Vec<u8>;
    let corruptions: [(CorruptFn<'_>, &str); 4] = [
        (&|intact| flip_bit(intact, 40), "the first of the two copies in the identity file is corrupt"),
        (
            &|intact| flip_bit(intact, 4096 + 40),
            "the second of the two copies in the identity file is corrupt",
        ),
        (&|intact| intact[..5000].to_vec(), "the second of the two copies in the identity file is corrupt"),
        (&|intact| intact[..4096].to_vec(), "the second of the two copies in the identity file is corrupt"),
    ];
    for (corrupt, message) in corruptions {
        let intact = std::fs::read(&path).expect("the identity");
        assert_eq!(intact.len(), 8192);
        assert!(intact[..4096] == intact[4096..], "the two copies must be equal");
        let bytes = corrupt(intact.clone());
        std::fs::write(&path, &bytes).expect("a file");
        let verify_output = cluster.verify(1);
        assert_eq!(verify_output.code, 1, "{message}: {verify_output:?}");
        assert!(verify_output.stdout.contains(message), "{verify_output:?}");
        cluster.start_node(1);
        cluster.node(1).wait_logged(&[message, "identity"]);
        let repaired = std::fs::read(&path).expect("the identity");
        assert!(
            stable_fields(&repaired) == stable_fields(&intact),
            "{message}: the identity must be repaired"
        );
        let next_index = cluster.append_acked("there\n", &[])[0];
        assert!(next_index > last_index);
        last_index = next_index;
        cluster.stop();
        cluster.verify(1).assert_success();
    }
}

/// Each shard after the first has an identity file of its own.
#[test]
fn identity_file_of_additional_shard_is_verified() {
    let mut cluster = Cluster::prepare(&ClusterSpec { nodes: 1, partitions: 2, ..ClusterSpec::default() });
    cluster.paths(1).edit_config("[node]\n", "[node]\nshards = 2\n");
    cluster.start_all();
    cluster.wait_leader(0);
    cluster.wait_leader(1);
    cluster.stop();
    let path = cluster.paths(1).data.join("identity-0001");
    let assert_verify_reports = |cluster: &Cluster, message: &str| {
        let verify_output = cluster.verify(1);
        assert!(verify_output.code == 1 && verify_output.stdout.contains(message), "{verify_output:?}");
    };
    let mut bytes = std::fs::read(&path).expect("the file");
    bytes[40] ^= 0x10;
    std::fs::write(&path, bytes).expect("a file");
    assert_verify_reports(&cluster, "the first of the two copies");
    cluster.start_node(1);
    cluster.node(1).wait_logged(&["identity-0001", "Check the disk"]);
    cluster.stop();
    cluster.verify(1).assert_success();
    std::fs::write(&path, "").expect("a file");
    assert_verify_reports(&cluster, "`identity-0001` is not valid");
    std::fs::remove_file(&path).expect("the removal succeeds");
    assert_verify_reports(&cluster, "shard 1 is missing");
}
