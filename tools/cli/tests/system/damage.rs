//! Bytes of a WAL are changed without its node knowing. A torn tail is truncated and reported. Damage is reported, and
//! repaired from other nodes if there are any.

use crate::clock::wait_for;
use crate::cluster::{Cluster, Shape};
use crate::command::tidelog;
use crate::history::{Load, judge_all, read_local};
use crate::node::ProcessExt;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{RngCore, SeedableRng};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The offset of a payload byte within a record.
const HIT: u64 = 64 + 5;

/// A batch in a file.
pub(crate) struct Batch {
    pub(crate) file: PathBuf,
    pub(crate) offset: u64,
    bytes: u64,
    /// The offset of the record by which the batch was found.
    record: u64,
}

fn dump(dir: &Path) -> Vec<Value> {
    let said = tidelog(&["wal", "dump", "--output", "json", dir.to_str().expect("UTF-8")]).succeeded();
    // The only permitted warning is about a bad checkpoint, which the dump does not need.
    let warned = |line: &str| line.contains("a checkpoint is bad");
    assert!(said.stderr.lines().all(warned), "{}", said.stderr);
    said.json()
}

/// The batch in which an entry of partition 0 lies.
pub(crate) fn batch_of(dir: &Path, index: u64) -> Batch {
    let mut batch = None;
    for line in dump(dir) {
        let number = |field: &str| line[field].as_u64().expect("a number");
        if line["event"] == "batch" {
            let file = PathBuf::from(line["file"].as_str().expect("a path"));
            batch = Some(Batch { file, offset: number("offset"), bytes: number("bytes"), record: 0 });
        } else if line["partition"] == 0 && line["kind"] == "data" && line["index"] == index {
            return Batch { record: number("offset"), ..batch.expect("a record lies in a batch") };
        }
    }
    panic!("index {index} is not in {}", dir.display());
}

/// Returns the file and offset at which the WAL ends.
fn end_of(dir: &Path) -> (PathBuf, u64) {
    let lines = dump(dir);
    let last = lines.iter().rfind(|line| line["event"] == "batch").expect("a batch");
    let number = |field: &str| last[field].as_u64().expect("a number");
    (PathBuf::from(last["file"].as_str().expect("a path")), number("offset") + number("bytes"))
}

fn overwrite(file: &Path, offset: u64, change: impl Fn(&mut [u8]), bytes: u64) {
    let handle = std::fs::OpenOptions::new().read(true).write(true).open(file).expect("the segment");
    let mut piece = vec![0; usize::try_from(bytes).expect("a size")];
    handle.read_exact_at(&mut piece, offset).expect("a read");
    change(&mut piece);
    handle.write_all_at(&piece, offset).expect("a write");
}

/// Damaged entries of partition 0 on a node, as its status says.
fn damaged(cluster: &Cluster, node: u64) -> Option<u64> {
    cluster.partition(node, 0)?["damaged"].as_u64()
}

fn wait_whole(cluster: &Cluster, node: u64) {
    wait_for(&format!("node {node} to be whole"), || (damaged(cluster, node)? == 0).then_some(()));
}

fn payloads(cluster: &Cluster, node: u64) -> Vec<String> {
    read_local(cluster, node).into_iter().map(|record| record.payload).collect()
}

/// One bit is flipped in the middle of the WAL. The node starts, reports the place, and repairs the entry from the
/// others.
#[test]
fn a_flipped_bit_in_the_middle_of_the_log() {
    let mut cluster = Cluster::start(&Shape::default());
    cluster.append_all("before\n", &[]);
    let hit = cluster.append_all("the one that is hit\n", &[])[0];
    let last = cluster.append_all("after\n", &[])[0];
    cluster.wait_high_water(2, 0, last);
    cluster.stop();

    let data = cluster.place(2).data.clone();
    let batch = batch_of(&data, hit);
    overwrite(&batch.file, batch.record + HIT, |bytes| bytes[0] ^= 0x10, 1);
    let file = batch.file.to_str().expect("UTF-8");
    let place = [file, &batch.offset.to_string(), "partition 0", &format!("index {hit}"), "damaged"];
    let verdict = cluster.verify(2);
    assert_eq!(verdict.code, 1);
    for part in place {
        assert!(verdict.stdout.contains(part), "{part}: {verdict:?}");
    }
    cluster.verify(1).succeeded();

    // Alone, the node cannot repair the entry, and reports the damage.
    let ready = cluster.start_node(2);
    let recovery = ready["recovery"].as_str().expect("what was found");
    for part in place {
        assert!(recovery.contains(part), "{part}: {recovery}");
    }
    wait_for("the damage in the status", || (damaged(&cluster, 2)? == 1).then_some(()));
    cluster.start_node(1);
    cluster.start_node(3);
    wait_whole(&cluster, 2);
    cluster.wait_leader(0);
    cluster.wait_high_water(2, 0, last);
    assert_eq!(payloads(&cluster, 2), ["before", "the one that is hit", "after"]);
    cluster.stop();
    let verdict = cluster.verify(2);
    assert_eq!(verdict.code, 0, "what was written again is not damage any more: {verdict:?}");
}

/// Old batches are corrupted under a running node that no client reads. The node finds the damage, reports a place, and
/// repairs it.
#[test]
fn damage_that_nobody_reads() {
    let extra = "[scrub]\nrate = \"4MiB\"\nevery = \"500ms\"\n";
    let mut cluster = Cluster::start(&Shape { extra, ..Shape::default() });
    let lines: Vec<String> = (0..40).map(|i| format!("entry {i} {}", "x".repeat(i * 40))).collect();
    let mut indexes = Vec::new();
    for line in &lines {
        indexes.push(cluster.append_all(&format!("{line}\n"), &[])[0]);
    }
    let last = *indexes.last().expect("entries");
    cluster.wait_committed_everywhere(last);
    let data = cluster.place(2).data.clone();
    // The footer of the next batch repeats which entries a batch holds. Only every third batch is damaged, so
    // that the neighbours of each stay intact.
    let hits: Vec<u64> = indexes.iter().copied().skip(2).step_by(3).take(8).collect();
    for index in &hits {
        let batch = batch_of(&data, *index);
        overwrite(&batch.file, batch.record + HIT, |bytes| bytes[0] ^= 0x10, 1);
    }
    let scrub = |field: &str| {
        let status = cluster.status(2)?;
        Some(status["scrub"][0][field].clone())
    };
    wait_for("the damage to be found", || (scrub("repaired")?.as_u64()? >= hits.len() as u64).then_some(()));
    wait_whole(&cluster, 2);
    let place = scrub("last").expect("a status");
    assert!(place.as_str().expect("words").contains(".wal"), "{place}");
    let repaired_after_two_passes = || {
        let passes = scrub("passes").and_then(|passes| passes.as_u64()).expect("a number");
        wait_for("two more passes", || (scrub("passes")?.as_u64()? >= passes + 2).then_some(()));
        scrub("repaired").expect("a status")
    };
    // The counter also has the intact entries of the core that shared a damaged batch.
    assert_eq!(repaired_after_two_passes(), repaired_after_two_passes(), "nothing is repaired again");
    assert_eq!(cluster.node(2).log().matches("damage found;").count(), hits.len(), "each once");
    assert_eq!(payloads(&cluster, 2), lines);
    cluster.stop();
    cluster.assert_all_sound();
}

/// A flipped bit in a cluster of one node, which has no peer to ask. Only the reads that reach the record fail.
#[test]
fn a_flipped_bit_in_the_only_copy() {
    let mut cluster = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    cluster.append_all("before\n", &[]);
    let hit = cluster.append_all("the one that is hit\n", &[])[0];
    cluster.append_all("after\n", &[]);
    cluster.stop();
    let batch = batch_of(&cluster.place(1).data, hit);
    overwrite(&batch.file, batch.record + HIT, |bytes| bytes[0] ^= 0x10, 1);
    let file = batch.file.to_str().expect("UTF-8");
    cluster.start_node(1);
    let place = [file, &batch.offset.to_string(), "partition 0", &format!("index {hit}")];
    cluster.append_all("more\n", &[]);
    let read = cluster.tidelog("read", &["--node", "1", "--from", "1"]);
    assert_ne!(read.code, 0, "{read:?}");
    let words = format!("{}{}", read.stdout, read.stderr);
    for part in place {
        assert!(words.contains(part), "{part}: {words}");
    }
    let before = cluster.tidelog("read", &["--node", "1", "--to", "1"]).succeeded();
    assert_eq!(before.json()[0]["payload"], "YmVmb3Jl", "the text `before`");
    // With the bit restored, the node is sound again.
    cluster.stop();
    overwrite(&batch.file, batch.record + HIT, |bytes| bytes[0] ^= 0x10, 1);
    cluster.start_node(1);
    assert_eq!(payloads(&cluster, 1), ["before", "the one that is hit", "after", "more"]);
    cluster.stop();
}

/// Each node has different damaged entries. None can lead at first, yet all are repaired without an operator.
#[test]
fn different_damage_on_every_node() {
    let mut cluster = Cluster::start(&Shape::default());
    let lines: Vec<String> = (0..6).map(|i| format!("entry {i}")).collect();
    let indexes: Vec<u64> =
        lines.iter().map(|line| cluster.append_all(&format!("{line}\n"), &[])[0]).collect();
    let last = *indexes.last().expect("entries");
    cluster.wait_committed_everywhere(last);
    cluster.stop();
    for node in cluster.nodes() {
        for at in [node - 1, node + 2] {
            let index = indexes[usize::try_from(at).expect("small")];
            let batch = batch_of(&cluster.place(node).data, index);
            overwrite(&batch.file, batch.record + HIT, |bytes| bytes[0] ^= 1, 1);
        }
        assert_eq!(cluster.verify(node).code, 1);
    }
    cluster.start_until_led();
    for node in cluster.nodes() {
        wait_whole(&cluster, node);
        cluster.wait_high_water(node, 0, last);
        assert_eq!(payloads(&cluster, node), lines, "node {node}");
    }
    cluster.append_all("and on\n", &[]);
    cluster.stop();
    cluster.assert_all_sound();
}

/// Flips two hundred bytes, at most twenty in a round, anywhere in the batches of one node: headers, records, footers,
/// checkpoints and the ends of epochs. Neighbours of batches hit in earlier rounds are included, because the scrubber
/// has moved the live data away from those.
///
/// A round lies between two passes of the scrubber, and avoids two kinds of double fault. It never hits neighbouring
/// batches: each lists the other's contents, and the node refuses a batch whose contents are *unknown*. It hits only
/// one checkpoint: the WAL names two, so that one may be lost. A checkpoint is replaced after a second at the earliest,
/// so none is hit until there are newer ones.
#[test]
fn two_hundred_flipped_bytes() {
    let extra = "[wal]\nsegment_size = \"16MiB\"\nspare_segments = 1\ncheckpoint_every = \"1MiB\"\n\
                 [scrub]\nrate = \"64MiB\"\nevery = \"300ms\"\n";
    let mut cluster = Cluster::start(&Shape { extra, ..Shape::default() });
    let lines: Vec<String> = (0..70).map(|i| format!("entry {i} {}", "x".repeat(i * 7))).collect();
    let mut last = 0;
    for line in &lines {
        last = cluster.append_all(&format!("{line}\n"), &[])[0];
    }
    cluster.wait_high_water(2, 0, last);
    let mut random = SplitMix64::seed_from_u64(7);
    let mut below = |bound: u64| random.next_u64() % bound.max(1);
    let mut flips = 0;
    let mut touched: BTreeMap<(PathBuf, u64), u64> = BTreeMap::new();
    let mut round = 0;
    let mut checkpoints: BTreeSet<u64> = BTreeSet::new();
    while flips < 200 {
        round += 1;
        assert!(round <= 40, "{flips} flips found room in 40 rounds");
        cluster.take(2).kill();
        let data = cluster.place(2).data.clone();
        let mut batches: Vec<(Batch, BTreeSet<u64>)> = Vec::new();
        for line in dump(&data) {
            let number = |field: &str| line[field].as_u64().expect("a number");
            if line["event"] == "batch" {
                let file = PathBuf::from(line["file"].as_str().expect("a path"));
                let batch = Batch { file, offset: number("offset"), bytes: number("bytes"), record: 0 };
                batches.push((batch, BTreeSet::new()));
            } else if line["kind"].as_str().is_some_and(|kind| kind.starts_with("checkpoint")) {
                let (_, checkpoints) = batches.last_mut().expect("a record lies in a batch");
                checkpoints.insert(number("generation"));
            }
        }
        let mut hit: BTreeSet<usize> = BTreeSet::new();
        // Require two intact checkpoints newer than the one hit last, plus one that may be unfinished.
        let known: BTreeSet<u64> = batches.iter().flat_map(|(_, of)| of.iter().copied()).collect();
        let newer = known.iter().filter(|number| checkpoints.last().is_none_or(|hit| *number > hit)).count();
        if newer >= 3 {
            checkpoints.clear();
        }
        // Try each batch once, in random order. A reclaimed WAL has too few batches for twenty hits.
        let mut order: Vec<usize> = (0..batches.len()).collect();
        for i in (1..order.len()).rev() {
            order.swap(i, usize::try_from(below(i as u64 + 1)).expect("small"));
        }
        for at in order {
            let (batch, of) = &batches[at];
            let with: BTreeSet<u64> = checkpoints.union(of).copied().collect();
            let near = at.saturating_sub(1)..=at + 1;
            let one_may_go = of.is_empty() || newer >= 3 && with.len() == 1;
            if hit.len() == 20 || flips == 200 || !one_may_go || hit.range(near).next().is_some() {
                continue;
            }
            hit.insert(at);
            checkpoints = with;
            let at = batch.offset + below(batch.bytes.min(1100));
            let bit = 1 << below(8);
            overwrite(&batch.file, at, |bytes| bytes[0] ^= bit, 1);
            touched.insert((batch.file.clone(), batch.offset), batch.offset + batch.bytes);
            flips += 1;
        }
        cluster.start_node(2);
        wait_whole(&cluster, 2);
        cluster.wait_high_water(2, 0, last);
        assert_eq!(payloads(&cluster, 2), lines, "round {round}");
        let passes = || cluster.status(2)?["scrub"][0]["passes"].as_u64();
        let before = wait_for("the scrubber's passes", passes);
        wait_for("two more passes", || (passes()? >= before + 2).then_some(()));
        wait_whole(&cluster, 2);
    }
    assert_eq!(flips, 200);
    assert_eq!(payloads(&cluster, 2), lines);
    cluster.stop();
    // The node starts after these batches and has moved their live data. `wal verify` cannot know that if both a batch
    // and its successor were hit, and reports such a batch as unknown, but no other.
    let verdict = tidelog(&["wal", "verify", "--output", "json", cluster.place(2).data_name()]);
    let told = &verdict.json()[0];
    assert!(told["stopped"].is_null() && told["headers_bad"].as_array().is_some_and(Vec::is_empty), "{told}");
    let mut unknown = 0;
    for found in told["findings"].as_array().expect("findings") {
        let (file, offset) =
            (PathBuf::from(found["file"].as_str().expect("a path")), found["offset"].as_u64());
        match found["verdict"].as_str().expect("a verdict") {
            "superseded" => {}
            "unknown" => {
                let end = touched.get(&(file.clone(), offset.expect("a number"))).expect("it was hit");
                assert!(touched.contains_key(&(file, *end)), "and the one behind it: {found}");
                unknown += 1;
            }
            _ => panic!("{found}"),
        }
    }
    assert_eq!(verdict.code, i32::from(unknown > 0), "{told}");
}

/// A power failure leaves the last batch half written. The node starts, reports it, and gets the record from the
/// others.
#[test]
fn a_torn_tail() {
    let mut cluster = Cluster::start(&Shape::default());
    let first = cluster.append_all("whole\n", &[])[0];
    let last = cluster.append_all(&format!("torn{}\n", "n".repeat(9000)), &[])[0];
    for node in cluster.nodes() {
        cluster.wait_confirmed(node, 0, last);
    }
    let node = cluster.nodes().find(|node| *node != cluster.wait_leader(0)).expect("a follower");
    cluster.kill_all();

    let batch = batch_of(&cluster.place(node).data, last);
    assert!(batch.bytes > 8192, "its end can be torn off");
    // Later batches would prove that this one was once complete. A power failure loses them too.
    let (end_file, end) = end_of(&cluster.place(node).data);
    assert_eq!(end_file, batch.file);
    let torn = batch.offset + 4096;
    overwrite(&batch.file, torn, |bytes| bytes.fill(0), end - torn);
    let verdict = cluster.verify(node);
    assert_eq!(verdict.code, 0, "a torn tail is not damage: {verdict:?}");
    let file = batch.file.to_str().expect("UTF-8").to_owned();
    assert!(verdict.stdout.contains(&file), "{verdict:?}");

    let mut recovery = String::new();
    for started in cluster.nodes() {
        cluster.begin(started);
    }
    for started in cluster.nodes() {
        let ready = cluster.node(started).wait_ready();
        if started == node {
            recovery = ready["recovery"].as_str().expect("what was found").to_owned();
        }
    }
    for part in [file.as_str(), &batch.offset.to_string()] {
        assert!(recovery.contains(part), "{part}: {recovery}");
    }
    cluster.wait_leader(0);
    cluster.wait_high_water(node, 0, last);
    let log = read_local(&cluster, node);
    assert_eq!((log[0].index, log[1].index, log.len()), (first, last, 2));
    assert!(log[1].payload.ends_with("nnn"), "it came from the others");
    cluster.stop();
}

/// Garbage behind the end, as a recycled or half-written page may hold it: the node starts with all it had.
#[test]
fn garbage_behind_the_end() {
    let mut cluster = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    let index = cluster.append_all("here\n", &[])[0];
    cluster.take(1).kill();
    let (file, end) = end_of(&cluster.place(1).data);
    overwrite(&file, end, |bytes| bytes.iter_mut().zip(1u8..).for_each(|(byte, n)| *byte = n | 1), 200);
    cluster.start_node(1);
    let more = cluster.append_all("there\n", &[])[0];
    assert!(more > index);
    let log: Vec<String> = read_local(&cluster, 1).into_iter().map(|record| record.payload).collect();
    assert_eq!(log, ["here", "there"]);
    cluster.stop();
    cluster.verify(1).succeeded();
}

/// `wal verify` and `wal diff` on the directories of nodes that write meanwhile: a moving tail is not damage,
/// and replicas that are some records apart do not contradict each other.
#[test]
fn looking_at_logs_under_load() {
    const LOOKS: usize = 8;
    let mut cluster = Cluster::start(&Shape::default());
    let load = Load::start(&cluster, "load", &["--in-flight", "4", "--timeout", "10s"]);
    load.wait_acked(200);
    let dirs: Vec<String> = cluster.nodes().map(|node| cluster.place(node).data_name().to_owned()).collect();
    for look in 0..LOOKS {
        let (one, other) = (&dirs[look % dirs.len()], &dirs[(look + 1) % dirs.len()]);
        let verdict = tidelog(&["wal", "verify", one, "--output", "json"]);
        assert_eq!((verdict.code, verdict.stderr.as_str()), (0, ""), "look {look}: {verdict:?}");
        // The four appends in flight may share an entry.
        assert!(verdict.json()[0]["records"].as_u64() > Some(200 / 4), "{verdict:?}");
        let diff = tidelog(&["wal", "diff", one, other, "--output", "json"]);
        assert_eq!(diff.code, 0, "look {look}: {diff:?}");
        assert!(diff.json()[0]["partitions"][0]["same_entries"].as_u64() > Some(0), "{diff:?}");
        load.wait_acked(1);
    }
    let told = load.finish();
    assert!(judge_all(&cluster, &told) >= 200 + LOOKS);
    cluster.stop();
    for (at, dir) in dirs.iter().enumerate() {
        let diff = tidelog(&["wal", "diff", dir, &dirs[(at + 1) % dirs.len()]]);
        assert!(diff.code == 0 && diff.stdout.starts_with("same"), "{diff:?}");
        assert_eq!(tidelog(&["wal", "verify", dir]).code, 0);
    }
}
