//! Nodes of a real cluster whose disks are full, on real kernel file systems.
//!
//! Some tests use the consistent core.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::command::tidelog_with_stdin;
use crate::disk::Disk;
use crate::faulty_disk::{FaultyDisk, FileSystem, NEEDS_ROOT};
use crate::history::{ReportedRecord, check_all_logs, check_log, last_acked, read_local_from};
use crate::kernel::prepare_with_data_on;
use crate::node::ProcessExt;
use std::path::Path;
use tidelog_metadata::Query;
use tidelog_net::client::reads::Target;
use tidelog_net::client::wire::Reply;
use tidelog_net::client::{ConsistencyLevel, NodeId, PartitionId};
use tidelog_net::{Client, ClientOptions, ClientRequest};

/// Appends `records` unique records of about `bytes` bytes each, with a timeout of one second. Returns the outcome and
/// the error message of each.
pub(crate) fn append(
    cluster: &Cluster,
    name: &str,
    records: usize,
    bytes: usize,
) -> Vec<(ReportedRecord, String)> {
    let lines: Vec<String> = (0..records).map(|n| format!("{name}:{n}:{}", "z".repeat(bytes))).collect();
    let output = cluster.append(&lines.join("\n"), &["--in-flight", "4", "--timeout", "1s"]);
    let to_outcome = |(line, payload): (&serde_json::Value, String)| {
        (ReportedRecord::new(payload, line), line["error"].as_str().unwrap_or_default().to_owned())
    };
    output.json().iter().zip(lines).map(to_outcome).collect()
}

/// Appends one record, with enough time for the cluster to get a leader or space.
pub(crate) fn append_one(cluster: &Cluster, payload: &str) -> ReportedRecord {
    append_one_via(&cluster.cluster_addresses(), payload)
}

/// Like `append_one`, but the client is given only the addresses in `contact`.
fn append_one_via(contact: &str, payload: &str) -> ReportedRecord {
    let args = ["append", "--cluster", contact, "--output", "json", "--timeout", "40s"];
    let output = tidelog_with_stdin(&args, payload.as_bytes().to_vec());
    assert_eq!(output.code, 0, "appends resume automatically: {output:?}");
    ReportedRecord::new(payload, &output.json()[0])
}

/// Writes a file that takes all free space.
pub(crate) fn fill_disk(path: &Path) {
    use std::io::Write;
    let mut file = std::fs::File::create(path).expect("a file");
    for chunk_bytes in [1 << 20, 64 << 10, 4 << 10] {
        let bytes = vec![1; chunk_bytes];
        while file.write_all(&bytes).is_ok() {}
    }
    drop(file.sync_all());
}

/// Returns the total size in bytes of a node's WAL segments, including the spare ones that are preallocated for later
/// use.
pub(crate) fn wal_bytes(cluster: &Cluster, node: u64) -> u64 {
    let files = std::fs::read_dir(cluster.paths(node).data.join("shard-0000")).expect("a directory");
    // A file may be renamed meanwhile.
    files
        .filter_map(|file| file.ok()?.metadata().ok())
        .filter(|file| file.is_file())
        .map(|file| file.len())
        .sum()
}

/// Appends until an append is rejected because the disk is full. The preallocated segments fill up first.
pub(crate) fn append_until_rejected(cluster: &Cluster, name: &str, history: &mut Vec<ReportedRecord>) {
    let rejected = (0..200).find_map(|attempt| {
        let outcomes = append(cluster, &format!("{name}:{attempt}"), 4, 500_000);
        history.extend(outcomes.iter().map(|(record, _)| record.clone()));
        // On a slow host, the timeout may expire before the request even reaches the node.
        outcomes.into_iter().find(|(record, reason)| record.outcome == "rejected" && reason.contains("busy"))
    });
    let (_, reason) = rejected.expect("the disk gets full");
    assert!(reason.contains("busy: the disk is full"), "{reason}");
}

/// Appends `lines` to a full disk, and returns the reason why the first line was rejected.
///
/// The client retries a busy append until its timeout. If an attempt is in flight at that moment, the outcome is
/// unknown, which says nothing about the node, so the command is run again.
pub(crate) fn rejection_reason(cluster: &Cluster, lines: &str) -> String {
    wait_for("a definite outcome of an append", || {
        let output = cluster.append(lines, &["--timeout", "1s"]);
        let first_outcome = output.json().remove(0);
        assert!(output.code == 1 && first_outcome["outcome"] != "acked", "{output:?}");
        let reason = first_outcome["error"].as_str().expect("a reason");
        (first_outcome["outcome"] == "rejected" && reason.contains("busy")).then(|| reason.to_owned())
    })
}

/// A disk of 256 MiB is filled and freed under load, ten times. Each time, appends are rejected with the reason, a vote
/// is still possible, and appends resume automatically.
///
/// Each round fills the segments that were preallocated before the filler file was written, and those segments stay: 80
/// MiB after the first round, and 16 MiB more after each further one. Ten rounds and one restart would make 240 MiB,
/// which is the entire disk. So halfway through, the test sets a retention for a while, as an operator would, until the
/// WAL is small again. The removed records have been checked before that.
#[test]
fn appends_resume_after_each_of_ten_full_disks() {
    let disk = FaultyDisk::new(FileSystem::Ext4, 256 << 20).expect(NEEDS_ROOT);
    let extra_config = "[wal]\nsegment_size = \"16MiB\"\nspare_segments = 1\n";
    let test_hooks = "wal.checkpoint_every=4MiB";
    let mut cluster = prepare_with_data_on(
        &disk,
        &ClusterSpec { nodes: 1, extra_config, test_hooks, ..ClusterSpec::default() },
    );
    cluster.start_and_wait_leader();
    let filler = disk.mount_point.join("filler");
    let mut history: Vec<ReportedRecord> = Vec::new();
    let mut wal_sizes_mib = Vec::new();
    let mut start_offset = 0;
    for round in 0..10 {
        fill_disk(&filler);
        append_until_rejected(&cluster, &format!("{round}"), &mut history);
        if round == 4 {
            // Restart on the full disk. The election needs a hard state and an entry to be written.
            cluster.kill_and_restart(1);
            cluster.wait_leader(0);
        }
        std::fs::remove_file(&filler).expect("the removal succeeds");
        history.push(append_one(&cluster, &format!("round {round} is over")));
        wal_sizes_mib.push(wal_bytes(&cluster, 1) >> 20);
        if round == 4 {
            check_all_logs(&cluster, &history);
            cluster.run_ok(&["log", "alter", "default", "--retention-bytes", "16MiB"]);
            let mut attempt = 0;
            wait_for("the log to be small", || {
                attempt += 1;
                history.extend(
                    append(&cluster, &format!("small {attempt}"), 4, 250_000)
                        .into_iter()
                        .map(|(record, _)| record),
                );
                (wal_bytes(&cluster, 1) <= 96 << 20).then_some(())
            });
            wal_sizes_mib.push(wal_bytes(&cluster, 1) >> 20);
            cluster.run_ok(&["log", "alter", "default", "--retention-bytes", "none"]);
            start_offset = log_start(&cluster);
            let last_offset = history.iter().filter_map(|record| record.offset).max();
            assert!(
                start_offset > 0 && Some(start_offset) <= last_offset,
                "retention removed a prefix of the log, but not all of it"
            );
        }
    }
    eprintln!("the log, in MiB, round by round: {wal_sizes_mib:?}");
    check_log_from(&cluster, start_offset, &history);
    cluster.stop();
    cluster.verify(1).assert_success();
    cluster.start_and_wait_leader();
    check_log_from(&cluster, start_offset, &history);
    cluster.stop();
}

/// Returns the start offset of node 1's log.
fn log_start(cluster: &Cluster) -> u64 {
    cluster.partition_status(1, 0).expect("the node responds")["start"].as_u64().expect("an offset")
}

/// Checks node 1's log from its start offset on. Earlier records were removed on purpose.
fn check_log_from(cluster: &Cluster, start_offset: u64, history: &[ReportedRecord]) {
    assert_eq!(log_start(cluster), start_offset, "no records were removed after retention was turned off");
    let log = read_local_from(cluster, 1, Some(start_offset));
    let history: Vec<ReportedRecord> = history
        .iter()
        .filter(|record| record.offset.is_none_or(|offset| offset >= start_offset))
        .cloned()
        .collect();
    check_log(&log, &history);
}

/// Nodes with full disks still vote: with first one and then two of three disks full, the leader is killed, and a new
/// leader is elected. Appends resume automatically as soon as a quorum has space.
#[test]
fn nodes_with_full_disks_vote() {
    let disks = [(); 3].map(|()| Disk::new(170 << 20).expect(NEEDS_ROOT));
    let mut cluster = Cluster::prepare(&ClusterSpec::default());
    let filler =
        |node: u64| disks[usize::try_from(node).expect("a node id fits") - 1].mount_point.join("filler");
    for (node, disk) in (1..).zip(&disks) {
        cluster.set_data_dir(node, disk.mount_point.join("data"));
    }
    cluster.start_all();
    let leader = cluster.wait_leader(0);
    let mut others: Vec<u64> = cluster.nodes().filter(|node| *node != leader).collect();
    let full_node = others.remove(0);
    let free_node = others.remove(0);
    let mut history = vec![append_one(&cluster, "first")];

    // A follower's disk fills up, and the other two nodes continue.
    fill_disk(&filler(full_node));
    fill_wal(&mut cluster, full_node, "one is full", &mut history);
    history.push(append_one(&cluster, "one of three is full"));
    // The full node still serves queries of the consistent core, because they write nothing.
    let client = Client::connect(ClientOptions::new(vec![cluster.address(full_node)])).expect("a client");
    let query = ClientRequest::query(PartitionId::CORE, Query::Leases(0).encode(), ConsistencyLevel::Local);
    let response = client.request(query.at(Target::Node(NodeId(full_node)))).wait();
    assert!(matches!(response, Ok(Reply::QueryResult { .. })), "{response:?}");
    // A client that knows only the full node is redirected.
    history.push(append_one_via(&cluster.address(full_node).to_string(), "asked of the full one"));

    // The leader is killed. The full node votes for the node that has every entry.
    cluster.make_leader(leader, 0);
    let old_generation = generation(&cluster, free_node);
    cluster.take(leader).kill();
    assert_eq!(
        cluster.wait_leader_among(0, &[full_node, free_node]),
        free_node,
        "the full node is missing entries"
    );
    assert!(generation(&cluster, full_node) > old_generation, "the full node has persisted a new generation");
    cluster.start_node(leader);
    history.push(append_one(&cluster, "a quorum has space again"));

    // Two nodes are full, and the second of them has every entry.
    let second_full_node = leader;
    fill_disk(&filler(second_full_node));
    cluster.wait_high_water(second_full_node, 0, last_acked(&history));
    fill_wal(&mut cluster, second_full_node, "two are full", &mut history);
    let last_acked_index = last_acked(&history);
    let old_generation = generation(&cluster, second_full_node);
    cluster.take(free_node).kill();
    let last_index = |cluster: &Cluster, node| cluster.partition_status(node, 0)?["last"].as_u64();
    assert!(
        last_index(&cluster, second_full_node) >= Some(last_acked_index),
        "the node has every entry that it helped to commit"
    );
    wait_for("one of two full nodes to lead", || {
        let leader_status = cluster.partition_status(second_full_node, 0)?;
        let follower_status = cluster.partition_status(full_node, 0)?;
        let same_new_generation = leader_status["generation"] == follower_status["generation"]
            && leader_status["generation"].as_u64() > Some(old_generation);
        (leader_status["role"] == "leader"
            && same_new_generation
            && follower_status["leader"] == second_full_node)
            .then_some(())
    });
    let outcomes = append(&cluster, "nowhere", 1, 10);
    assert_ne!(outcomes[0].0.outcome, "acked", "no quorum has space: {outcomes:?}");
    history.extend(outcomes.into_iter().map(|(record, _)| record));

    // Both nodes get space and resume automatically. The third node rejoins.
    for node in [full_node, second_full_node] {
        std::fs::remove_file(filler(node)).expect("the removal succeeds");
    }
    history.push(append_one(&cluster, "both have space"));
    cluster.start_node(free_node);
    check_all_logs(&cluster, &history);
    cluster.stop();
    cluster.assert_wals_intact();
}

/// Regression: a node with a full disk dropped the intact copies that its peers sent to repair its corrupt entries. Its
/// replica of the consistent core was therefore stuck at a corrupt entry, and never applied a later deletion that would
/// have freed the disk.
#[test]
fn node_with_full_disk_repairs_its_consistent_core() {
    const VALUE: &str = "the entry that is corrupt";
    let disk = Disk::new(170 << 20).expect(NEEDS_ROOT);
    let mut cluster = Cluster::prepare(&ClusterSpec::default());
    cluster.set_data_dir(3, disk.mount_point.join("data"));
    cluster.start_and_wait_leader();
    let client = Client::connect(ClientOptions::new(vec![cluster.address(3)])).expect("a client");
    // Any linearizable query will do: node 3 responds only once it has applied all committed entries.
    let linearizable_query = || {
        let query = ClientRequest::query(
            PartitionId::CORE,
            Query::Leases(0).encode(),
            ConsistencyLevel::Linearizable,
        );
        client.request(query.at(Target::Node(NodeId(3)))).wait().ok()
    };
    cluster.run_ok(&["kv", "put", "key", VALUE]);
    wait_for("the entry to reach node 3", linearizable_query);
    fill_disk(&disk.mount_point.join("filler"));
    fill_wal(&mut cluster, 3, "full", &mut Vec::new());
    cluster.kill_all();
    let files = std::fs::read_dir(disk.mount_point.join("data/shard-0000"))
        .expect("the WAL")
        .map(|file| file.expect("a file").path());
    let corrupt_entry = |file: &std::path::PathBuf| {
        let offset =
            std::fs::read(file).ok()?.windows(VALUE.len()).position(|bytes| bytes == VALUE.as_bytes())?;
        crate::corruption_targets::try_flip(file, offset as u64, 0)
    };
    assert!(files.filter_map(|file| corrupt_entry(&file)).count() > 0, "the entry is on the disk");

    // Start the peers only after the node has noticed again that its disk is full.
    cluster.spawn_node(3);
    let waits_for_space = |status: serde_json::Value| {
        status["waits"].as_array()?.iter().any(|wait| wait["kind"] == "space").then_some(())
    };
    wait_for("the node to run out of space", || waits_for_space(cluster.status(3)?));
    (1..=2).for_each(|node| cluster.spawn_node(node));
    // Wait only for the repair, and not for the replica to catch up, because a node with a full disk accepts no
    // ordinary new entries.
    wait_for("the repair of the core", || {
        cluster.node(3).log().contains("the log is intact again partition=core").then_some(())
    });
    cluster.stop();
}

#[test]
fn init_rejects_disk_smaller_than_segments() {
    let disk = Disk::tmpfs(32 << 20).expect(NEEDS_ROOT);
    let mut cluster = Cluster::prepare(&ClusterSpec::default());
    cluster.set_data_dir(1, disk.mount_point.join("data"));
    crate::command::tidelog(&["init", "--config", cluster.paths(1).config_str()])
        .assert_failure(1, &["too small"]);
    assert!(!disk.mount_point.join("data").exists());
}

fn generation(cluster: &Cluster, node: u64) -> u64 {
    let generation = || cluster.partition_status(node, 0)?["generation"].as_u64();
    wait_for("a node's generation", generation)
}

/// Appends until a node logs that it has no space for another segment, which means that it has used up its preallocated
/// ones.
fn fill_wal(cluster: &mut Cluster, node: u64, name: &str, history: &mut Vec<ReportedRecord>) {
    const NO_SPACE_MESSAGE: &str = "no disk space for another segment";
    let message_count = |cluster: &mut Cluster| cluster.node(node).log().matches(NO_SPACE_MESSAGE).count();
    let count_before = message_count(cluster);
    let mut attempt = 0;
    wait_for("a node to be full", || {
        attempt += 1;
        history.extend(
            append(cluster, &format!("{name} {attempt}"), 4, 500_000).into_iter().map(|(record, _)| record),
        );
        (message_count(cluster) > count_before).then_some(())
    });
}
