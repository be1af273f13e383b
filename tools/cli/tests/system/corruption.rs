//! Changes bytes of a WAL without the node's knowledge. A torn tail must be truncated and reported. Corruption must be
//! reported, and repaired from other nodes if there are any.
//!
//! The WAL's segment files hold batches: a header, records, and a footer that lists the records of this batch and of
//! the previous one.
//!
//! The helpers of `Cluster` take node and partition numbers, the node first. For example, `wait_high_water(node,
//! partition, index)` waits until a node knows that the index is committed.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::command::tidelog;
use crate::history::{Load, check_all_logs, read_local};
use crate::node::ProcessExt;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The offset of a payload byte within a record, whose header has 64 bytes.
const PAYLOAD_BYTE_OFFSET: u64 = 64 + 5;

/// The location of a WAL batch in a segment file.
pub(crate) struct BatchLocation {
    pub(crate) file: PathBuf,
    pub(crate) offset: u64,
    bytes: u64,
    /// The file offset of the record that `batch_of` looked up, or 0 if the batch was not found through a record.
    record_offset: u64,
}

fn dump(dir: &Path) -> Vec<Value> {
    let output = tidelog(&["wal", "dump", "--output", "json", dir.to_str().expect("UTF-8")]).assert_success();
    // The only permitted warning is about a bad checkpoint, which the dump does not need.
    let is_checkpoint_warning = |line: &str| line.contains("skipping a corrupt checkpoint");
    assert!(output.stderr.lines().all(is_checkpoint_warning), "{}", output.stderr);
    output.json()
}

/// Returns the batch that contains the entry at `index` of partition 0.
pub(crate) fn batch_of(dir: &Path, index: u64) -> BatchLocation {
    let mut batch = None;
    for line in dump(dir) {
        let number = |field: &str| line[field].as_u64().expect("a number");
        if line["event"] == "batch" {
            let file = PathBuf::from(line["file"].as_str().expect("a path"));
            batch = Some(BatchLocation {
                file,
                offset: number("offset"),
                bytes: number("bytes"),
                record_offset: 0,
            });
        } else if line["partition"] == 0 && line["kind"] == "data" && line["index"] == index {
            return BatchLocation {
                record_offset: number("offset"),
                ..batch.expect("every record is in a batch")
            };
        }
    }
    panic!("index {index} is not in {}", dir.display());
}

/// Returns the file and offset at which the WAL ends.
fn wal_end(dir: &Path) -> (PathBuf, u64) {
    let lines = dump(dir);
    let last_batch = lines.iter().rfind(|line| line["event"] == "batch").expect("a batch");
    let number = |field: &str| last_batch[field].as_u64().expect("a number");
    (PathBuf::from(last_batch["file"].as_str().expect("a path")), number("offset") + number("bytes"))
}

/// Applies `change` to the `len` bytes at `offset`.
fn modify_bytes(file: &Path, offset: u64, change: impl Fn(&mut [u8]), len: u64) {
    let handle = std::fs::OpenOptions::new().read(true).write(true).open(file).expect("the segment");
    let mut buffer = vec![0; usize::try_from(len).expect("a size")];
    handle.read_exact_at(&mut buffer, offset).expect("a read");
    change(&mut buffer);
    handle.write_all_at(&buffer, offset).expect("a write");
}

/// Flips the bits of `mask` in one payload byte of the record that `batch_of` looked up.
fn flip_payload_bits(batch: &BatchLocation, mask: u8) {
    modify_bytes(&batch.file, batch.record_offset + PAYLOAD_BYTE_OFFSET, |bytes| bytes[0] ^= mask, 1);
}

/// Returns the number of corrupt entries of partition 0 that a node's status reports.
fn corrupt_entries(cluster: &Cluster, node: u64) -> Option<u64> {
    cluster.partition_status(node, 0)?["corrupt_entries"].as_u64()
}

fn wait_repaired(cluster: &Cluster, node: u64) {
    wait_for(&format!("node {node} to repair its corrupt entries"), || {
        (corrupt_entries(cluster, node)? == 0).then_some(())
    });
}

fn payloads(cluster: &Cluster, node: u64) -> Vec<String> {
    read_local(cluster, node).into_iter().map(|record| record.payload).collect()
}

/// One bit is flipped in the middle of the WAL. The node starts, reports the location, and repairs the entry from the
/// other nodes.
#[test]
fn mid_log_bit_flip_is_reported_and_repaired() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    cluster.append_acked("before\n", &[]);
    let corrupt_index = cluster.append_acked("the one that is hit\n", &[])[0];
    let last_index = cluster.append_acked("after\n", &[])[0];
    cluster.wait_high_water(2, 0, last_index);
    cluster.stop();

    let data_dir = cluster.paths(2).data.clone();
    let batch = batch_of(&data_dir, corrupt_index);
    flip_payload_bits(&batch, 0x10);
    let file = batch.file.to_str().expect("UTF-8");
    let location_parts =
        [file, &batch.offset.to_string(), "partition 0", &format!("index {corrupt_index}"), "corrupt"];
    let verify_output = cluster.verify(2);
    assert_eq!(verify_output.code, 1);
    for part in location_parts {
        assert!(verify_output.stdout.contains(part), "{part}: {verify_output:?}");
    }
    cluster.verify(1).assert_success();

    // Without its peers, the node cannot repair the entry, and reports the corruption.
    let ready = cluster.start_node(2);
    let recovery = ready["recovery"].as_str().expect("a recovery report");
    for part in location_parts {
        assert!(recovery.contains(part), "{part}: {recovery}");
    }
    wait_for("the corruption in the status", || (corrupt_entries(&cluster, 2)? == 1).then_some(()));
    cluster.start_node(1);
    cluster.start_node(3);
    wait_repaired(&cluster, 2);
    cluster.wait_leader(0);
    cluster.wait_high_water(2, 0, last_index);
    assert_eq!(payloads(&cluster, 2), ["before", "the one that is hit", "after"]);
    cluster.stop();
    let verify_output = cluster.verify(2);
    assert_eq!(verify_output.code, 0, "a repaired entry no longer counts as corrupt: {verify_output:?}");
}

/// Old batches are corrupted under a running node that no client reads from. The scrubber finds the corruption and
/// reports its location, and the node repairs it.
#[test]
fn scrubber_finds_and_repairs_unread_corruption() {
    let extra_config = "[scrub]\nrate = \"4MiB\"\n";
    let test_hooks = "scrub.every=500ms";
    let mut cluster = Cluster::start(&ClusterSpec { extra_config, test_hooks, ..ClusterSpec::default() });
    let lines: Vec<String> = (0..40).map(|i| format!("entry {i} {}", "x".repeat(i * 40))).collect();
    let mut indexes = Vec::new();
    for line in &lines {
        indexes.push(cluster.append_acked(&format!("{line}\n"), &[])[0]);
    }
    let last_index = *indexes.last().expect("entries");
    cluster.wait_committed_everywhere(last_index);
    let data_dir = cluster.paths(2).data.clone();
    // The footer of the next batch repeats which entries a batch contains. Only every third batch is corrupted, so that
    // the neighbours of each stay intact.
    let corrupt_indexes: Vec<u64> = indexes.iter().copied().skip(2).step_by(3).take(8).collect();
    for index in &corrupt_indexes {
        let batch = batch_of(&data_dir, *index);
        flip_payload_bits(&batch, 0x10);
    }
    let scrub_status = |field: &str| {
        let status = cluster.status(2)?;
        Some(status["scrub"][0][field].clone())
    };
    wait_for("the corruption to be repaired", || {
        (scrub_status("repaired")?.as_u64()? >= corrupt_indexes.len() as u64).then_some(())
    });
    wait_repaired(&cluster, 2);
    // `last` describes the most recent corruption, and names its segment file.
    let location = scrub_status("last").expect("a status");
    assert!(location.as_str().expect("a description").contains(".wal"), "{location}");
    let repaired_after_two_passes = || {
        let passes = scrub_status("passes").and_then(|passes| passes.as_u64()).expect("a number");
        wait_for("two more scrub passes", || (scrub_status("passes")?.as_u64()? >= passes + 2).then_some(()));
        scrub_status("repaired").expect("a status")
    };
    // The counter also includes intact entries of the consistent core that shared a corrupt batch.
    assert_eq!(repaired_after_two_passes(), repaired_after_two_passes(), "nothing is repaired again");
    assert_eq!(
        cluster.node(2).log().matches("corruption found;").count(),
        corrupt_indexes.len(),
        "each corruption is logged once"
    );
    assert_eq!(payloads(&cluster, 2), lines);
    cluster.stop();
    cluster.assert_wals_intact();
}

/// A bit is flipped in a single-node cluster, which has no peer to repair from. Only the reads that reach the record
/// fail.
#[test]
fn bit_flip_in_only_copy_fails_only_affected_reads() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    cluster.append_acked("before\n", &[]);
    let corrupt_index = cluster.append_acked("the one that is hit\n", &[])[0];
    cluster.append_acked("after\n", &[]);
    cluster.stop();
    let batch = batch_of(&cluster.paths(1).data, corrupt_index);
    flip_payload_bits(&batch, 0x10);
    let file = batch.file.to_str().expect("UTF-8");
    cluster.start_node(1);
    let location_parts = [file, &batch.offset.to_string(), "partition 0", &format!("index {corrupt_index}")];
    cluster.append_acked("more\n", &[]);
    let read = cluster.subcommand("read", &["--partition", "0", "--node", "1", "--from", "1"]);
    assert_ne!(read.code, 0, "{read:?}");
    let text = format!("{}{}", read.stdout, read.stderr);
    for part in location_parts {
        assert!(text.contains(part), "{part}: {text}");
    }
    let read_before_corruption =
        cluster.subcommand("read", &["--partition", "0", "--node", "1", "--to", "1"]).assert_success();
    assert_eq!(read_before_corruption.json()[0]["payload"], "YmVmb3Jl", "expected `before` in base64");
    // Once the bit is restored, the log is intact again.
    cluster.stop();
    flip_payload_bits(&batch, 0x10);
    cluster.start_node(1);
    assert_eq!(payloads(&cluster, 1), ["before", "the one that is hit", "after", "more"]);
    cluster.stop();
}

/// Each node has different corrupt entries. No node can lead at first, yet all are repaired without an operator.
#[test]
fn different_corruption_on_every_node_is_repaired() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let lines: Vec<String> = (0..6).map(|i| format!("entry {i}")).collect();
    let indexes: Vec<u64> =
        lines.iter().map(|line| cluster.append_acked(&format!("{line}\n"), &[])[0]).collect();
    let last_index = *indexes.last().expect("entries");
    cluster.wait_committed_everywhere(last_index);
    cluster.stop();
    for node in cluster.nodes() {
        // Node 1 loses the lines 0 and 3, node 2 the lines 1 and 4, and node 3 the lines 2 and 5.
        for line_number in [node - 1, node + 2] {
            let index = indexes[usize::try_from(line_number).expect("small")];
            let batch = batch_of(&cluster.paths(node).data, index);
            flip_payload_bits(&batch, 0x01);
        }
        assert_eq!(cluster.verify(node).code, 1);
    }
    cluster.start_and_wait_leader();
    for node in cluster.nodes() {
        wait_repaired(&cluster, node);
        cluster.wait_high_water(node, 0, last_index);
        assert_eq!(payloads(&cluster, node), lines, "node {node}");
    }
    cluster.append_acked("and on\n", &[]);
    cluster.stop();
    cluster.assert_wals_intact();
}

/// Flips a bit in two hundred bytes, at most twenty per round, anywhere in the batches of one node: headers, records,
/// footers, checkpoints and the ends of WAL epochs. Neighbours of batches that were corrupted in earlier rounds are
/// included, because the scrubber has moved the live data out of those batches.
///
/// Each round takes place between two passes of the scrubber, and avoids two kinds of double fault. First, it never
/// corrupts neighbouring batches, because the footer of one lists the contents of the other, and a node does not start
/// if it cannot tell what a corrupt batch contained. Second, it corrupts only one checkpoint, because the WAL refers to
/// two so that it can lose one. A checkpoint is replaced after a second at the earliest, so no further checkpoint is
/// corrupted until there are newer ones.
#[test]
fn node_survives_two_hundred_bit_flips() {
    let extra_config = "[wal]\nsegment_size = \"16MiB\"\nspare_segments = 1\n[scrub]\nrate = \"64MiB\"\n";
    let test_hooks = "wal.checkpoint_every=1MiB,scrub.every=300ms";
    let mut cluster = Cluster::start(&ClusterSpec { extra_config, test_hooks, ..ClusterSpec::default() });
    let lines: Vec<String> = (0..70).map(|i| format!("entry {i} {}", "x".repeat(i * 7))).collect();
    let mut last_index = 0;
    for line in &lines {
        last_index = cluster.append_acked(&format!("{line}\n"), &[])[0];
    }
    cluster.wait_high_water(2, 0, last_index);
    let mut random = SplitMix64::seed_from_u64(7);
    let mut random_below = |bound: u64| random.next_u64() % bound.max(1);
    let mut flips = 0;
    // Maps the file and the offset of each corrupted batch to the offset of its end.
    let mut corrupt_batch_ends: BTreeMap<(PathBuf, u64), u64> = BTreeMap::new();
    let mut round = 0;
    let mut corrupt_checkpoints: BTreeSet<u64> = BTreeSet::new();
    while flips < 200 {
        round += 1;
        assert!(round <= 40, "only {flips} flips were possible in 40 rounds");
        cluster.take(2).kill();
        let data_dir = cluster.paths(2).data.clone();
        // Each batch, with the ids of the checkpoints that have records in it.
        let mut batches: Vec<(BatchLocation, BTreeSet<u64>)> = Vec::new();
        for line in dump(&data_dir) {
            let number = |field: &str| line[field].as_u64().expect("a number");
            if line["event"] == "batch" {
                let file = PathBuf::from(line["file"].as_str().expect("a path"));
                let batch = BatchLocation {
                    file,
                    offset: number("offset"),
                    bytes: number("bytes"),
                    record_offset: 0,
                };
                batches.push((batch, BTreeSet::new()));
            } else if line["kind"].as_str().is_some_and(|kind| kind.starts_with("checkpoint")) {
                let (_, batch_checkpoints) = batches.last_mut().expect("every record is in a batch");
                // A checkpoint's records carry its id in the `generation` field.
                batch_checkpoints.insert(number("generation"));
            }
        }
        let mut corrupted_batches: BTreeSet<usize> = BTreeSet::new();
        // Require two intact checkpoints newer than the last one that was corrupted, plus one that may be unfinished.
        let all_checkpoints: BTreeSet<u64> =
            batches.iter().flat_map(|(_, batch_checkpoints)| batch_checkpoints.iter().copied()).collect();
        let newer_checkpoints = all_checkpoints
            .iter()
            .filter(|id| corrupt_checkpoints.last().is_none_or(|last_corrupt| *id > last_corrupt))
            .count();
        if newer_checkpoints >= 3 {
            corrupt_checkpoints.clear();
        }
        // Try each batch once, in random order, because a WAL whose segments were reclaimed has too few batches for
        // twenty flips.
        let mut shuffled_positions: Vec<usize> = (0..batches.len()).collect();
        for i in (1..shuffled_positions.len()).rev() {
            shuffled_positions.swap(i, usize::try_from(random_below(i as u64 + 1)).expect("small"));
        }
        for position in shuffled_positions {
            let (batch, batch_checkpoints) = &batches[position];
            let affected_checkpoints: BTreeSet<u64> =
                corrupt_checkpoints.union(batch_checkpoints).copied().collect();
            let neighbours = position.saturating_sub(1)..=position + 1;
            let checkpoint_loss_allowed =
                batch_checkpoints.is_empty() || newer_checkpoints >= 3 && affected_checkpoints.len() == 1;
            if corrupted_batches.len() == 20
                || flips == 200
                || !checkpoint_loss_allowed
                || corrupted_batches.range(neighbours).next().is_some()
            {
                continue;
            }
            corrupted_batches.insert(position);
            corrupt_checkpoints = affected_checkpoints;
            // Stay near the beginning of the batch, because the rest of a small batch is padding.
            let flip_offset = batch.offset + random_below(batch.bytes.min(1100));
            let bit = 1 << random_below(8);
            modify_bytes(&batch.file, flip_offset, |bytes| bytes[0] ^= bit, 1);
            corrupt_batch_ends.insert((batch.file.clone(), batch.offset), batch.offset + batch.bytes);
            flips += 1;
        }
        cluster.start_node(2);
        wait_repaired(&cluster, 2);
        cluster.wait_high_water(2, 0, last_index);
        assert_eq!(payloads(&cluster, 2), lines, "round {round}");
        let passes = || cluster.status(2)?["scrub"][0]["passes"].as_u64();
        let passes_before = wait_for("the scrubber's passes", passes);
        wait_for("two more scrub passes", || (passes()? >= passes_before + 2).then_some(()));
        wait_repaired(&cluster, 2);
    }
    assert_eq!(flips, 200);
    assert_eq!(payloads(&cluster, 2), lines);
    cluster.stop();
    // The corrupted batches are still on disk, but recovery starts after them, and the node has moved their live data.
    // `wal verify` reports them as `superseded`. If both a batch and its successor were corrupted, it cannot tell what
    // the batch contained, so it reports that batch, but no other, as `unknown`.
    let verify_output = tidelog(&["wal", "verify", "--output", "json", cluster.paths(2).data_str()]);
    let report = &verify_output.json()[0];
    assert!(
        report["startup_error"].is_null() && report["headers_bad"].as_array().is_some_and(Vec::is_empty),
        "{report}"
    );
    let mut unknown_count = 0;
    for finding in report["findings"].as_array().expect("findings") {
        let file = PathBuf::from(finding["file"].as_str().expect("a path"));
        let offset = finding["offset"].as_u64();
        match finding["classification"].as_str().expect("a result") {
            "superseded" => {}
            "unknown" => {
                let end = corrupt_batch_ends
                    .get(&(file.clone(), offset.expect("a number")))
                    .expect("the test corrupted this batch");
                assert!(
                    corrupt_batch_ends.contains_key(&(file, *end)),
                    "the test also corrupted the next batch: {finding}"
                );
                unknown_count += 1;
            }
            _ => panic!("unexpected finding: {finding}"),
        }
    }
    assert_eq!(verify_output.code, i32::from(unknown_count > 0), "{report}");
}

/// A power loss leaves the last batch half written. The node starts, reports the torn batch, and fetches the record
/// from the other nodes.
#[test]
fn torn_tail_is_reported_and_refetched_from_peers() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let first_index = cluster.append_acked("whole\n", &[])[0];
    let last_index = cluster.append_acked(&format!("torn{}\n", "n".repeat(9000)), &[])[0];
    for node in cluster.nodes() {
        cluster.wait_confirmed(node, 0, last_index);
    }
    let follower = cluster.nodes().find(|node| *node != cluster.wait_leader(0)).expect("a follower");
    cluster.kill_all();

    let batch = batch_of(&cluster.paths(follower).data, last_index);
    assert!(batch.bytes > 8192, "the batch is large enough to be torn");
    // Later batches would show that this batch was once durable. A power loss would lose them too, so they are zeroed
    // as well.
    let (end_file, end) = wal_end(&cluster.paths(follower).data);
    assert_eq!(end_file, batch.file);
    // Only the first page of the batch reaches the disk.
    let tear_offset = batch.offset + 4096;
    modify_bytes(&batch.file, tear_offset, |bytes| bytes.fill(0), end - tear_offset);
    let verify_output = cluster.verify(follower);
    assert_eq!(verify_output.code, 0, "a torn tail is not corruption: {verify_output:?}");
    let file = batch.file.to_str().expect("UTF-8").to_owned();
    assert!(verify_output.stdout.contains(&file), "{verify_output:?}");

    let mut recovery = String::new();
    for id in cluster.nodes() {
        cluster.spawn_node(id);
    }
    for id in cluster.nodes() {
        let ready = cluster.node(id).wait_ready();
        if id == follower {
            recovery = ready["recovery"].as_str().expect("a recovery report").to_owned();
        }
    }
    for part in [file.as_str(), &batch.offset.to_string()] {
        assert!(recovery.contains(part), "{part}: {recovery}");
    }
    cluster.wait_leader(0);
    cluster.wait_high_water(follower, 0, last_index);
    let log = read_local(&cluster, follower);
    assert_eq!((log[0].index, log[1].index, log.len()), (first_index, last_index, 2));
    assert!(log[1].payload.ends_with("nnn"), "the record was fetched from the other nodes");
    cluster.stop();
}

/// There is garbage past the end of the WAL, as in a recycled or half-written page. The node starts with all its
/// records.
#[test]
fn garbage_past_end_of_wal_is_ignored() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let index = cluster.append_acked("here\n", &[])[0];
    cluster.take(1).kill();
    let (file, end) = wal_end(&cluster.paths(1).data);
    // Write 200 bytes, none of which is zero.
    modify_bytes(&file, end, |bytes| bytes.iter_mut().zip(1u8..).for_each(|(byte, n)| *byte = n | 1), 200);
    cluster.start_node(1);
    let next_index = cluster.append_acked("there\n", &[])[0];
    assert!(next_index > index);
    let log: Vec<String> = read_local(&cluster, 1).into_iter().map(|record| record.payload).collect();
    assert_eq!(log, ["here", "there"]);
    cluster.stop();
    cluster.verify(1).assert_success();
}

/// Runs `wal verify`, also with `--compare`, on the directories of nodes that are writing. A growing tail is not corruption, and
/// replicas that are a few records apart do not contradict each other.
#[test]
fn verify_and_diff_succeed_under_load() {
    const ROUNDS: usize = 8;
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let load = Load::start(&cluster, "load", &["--in-flight", "4", "--timeout", "10s"]);
    load.wait_acked(200);
    let dirs: Vec<String> = cluster.nodes().map(|node| cluster.paths(node).data_str().to_owned()).collect();
    for round in 0..ROUNDS {
        let dir_a = &dirs[round % dirs.len()];
        let dir_b = &dirs[(round + 1) % dirs.len()];
        let verify_output = tidelog(&["wal", "verify", dir_a, "--output", "json"]);
        assert_eq!(
            (verify_output.code, verify_output.stderr.as_str()),
            (0, ""),
            "round {round}: {verify_output:?}"
        );
        // Up to four appends in flight may share one WAL record.
        assert!(verify_output.json()[0]["records"].as_u64() > Some(200 / 4), "{verify_output:?}");
        let diff = tidelog(&["wal", "verify", "--compare", dir_a, dir_b, "--output", "json"]);
        assert_eq!(diff.code, 0, "round {round}: {diff:?}");
        assert!(diff.json()[2]["partitions"][0]["same_entries"].as_u64() > Some(0), "{diff:?}");
        load.wait_acked(1);
    }
    let history = load.finish();
    assert!(check_all_logs(&cluster, &history) >= 200 + ROUNDS);
    cluster.stop();
    for (i, dir) in dirs.iter().enumerate() {
        let diff = tidelog(&["wal", "verify", "--compare", dir, &dirs[(i + 1) % dirs.len()]]);
        assert!(diff.code == 0 && diff.stdout.contains("\nsame: "), "{diff:?}");
        assert_eq!(tidelog(&["wal", "verify", dir]).code, 0);
    }
}
