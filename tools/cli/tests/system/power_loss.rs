//! A power loss on all nodes tears the last write on a majority, and all partitions recover by themselves.
//! If a node has also lost its disk, one command recovers them.
//!
//! Killing a process tears no write, so the tests append a torn batch to the WAL of a killed node. The batch affects
//! every partition, including the consistent core.

use crate::clock::wait_for;
use crate::cluster::{CORE, Cluster, ClusterSpec};
use crate::command::tidelog;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The kinds of log entries that occur in these clusters.
const ENTRY_KINDS: [&str; 6] = ["noop", "data", "session_open", "settings", "configuration", "log_start"];
const PAGE_BYTES: usize = 4096;

/// The end of the WAL of a node that has a single shard.
struct WalEnd {
    file: String,
    /// The offset of the last batch in `file`.
    batch_offset: u64,
    /// The generation and the index of each partition's last entry.
    last_entries: BTreeMap<u64, (u64, u64)>,
}

impl WalEnd {
    /// Finds the end of the WAL with `wal dump`.
    fn read(data_dir: &Path) -> WalEnd {
        let dump =
            tidelog(&["wal", "dump", "--output", "json", "--payload", "none", data_dir.to_str().unwrap()]);
        let mut end = WalEnd { file: String::new(), batch_offset: 0, last_entries: BTreeMap::new() };
        for line in dump.json() {
            let number = |field: &str| line[field].as_u64().unwrap();
            if line["event"] == "batch" {
                (end.file, end.batch_offset) = (line["file"].as_str().unwrap().to_owned(), number("offset"));
            } else if ENTRY_KINDS.iter().any(|kind| line["kind"] == *kind) {
                end.last_entries.insert(number("partition"), (number("generation"), number("index")));
            }
        }
        end
    }

    /// Appends a batch of which only the header and the footer have reached the disk. `docs/internals/formats/batch.md`
    /// has the layout.
    ///
    /// `last_intact` gives the generation and index of each partition's last entry that is intact on any node. The
    /// footer claims that the batch held each partition's entries from the end of this node's log up to one past that
    /// entry.
    fn append_torn_batch(&self, last_intact: &BTreeMap<u64, (u64, u64)>) {
        let file = std::fs::OpenOptions::new().read(true).write(true).open(&self.file).unwrap();
        let mut prev_header = [0; 128];
        file.read_exact_at(&mut prev_header, self.batch_offset).unwrap();
        // Reads eight bytes of the previous batch's header. It has `store_id` at offset 16, `segment_seq` at 24, `lsn`
        // at 40, `batch_seq` at 48, and `total_len` at 80.
        let prev_field =
            |offset: usize| u64::from_le_bytes(prev_header[offset..offset + 8].try_into().unwrap());
        let prev_batch_bytes = prev_field(80) & 0xffff_ffff;
        let lsn = prev_field(40) + prev_batch_bytes;
        let sequence = prev_field(48) + 1;

        let mut spans = Vec::new();
        let mut record_count = 0;
        for (partition, (generation, index)) in last_intact {
            let last_index = self.last_entries[partition].1;
            let count = index + 1 - last_index;
            // Each span has these fields: partition, generation, first index, count and byte offset, and kind (2 for
            // ordinary entries). The batch header and each imaginary record take 128 bytes.
            spans.extend([
                *partition,
                *generation,
                last_index + 1,
                count | (128 + 128 * record_count) << 32,
                2,
            ]);
            record_count += count;
        }
        let footer_offset = (128 + 128 * record_count as usize).next_multiple_of(PAGE_BYTES);
        // The footer has a header of 64 bytes, followed by the spans.
        let batch_bytes = (footer_offset + 64 + 8 * spans.len()).next_multiple_of(PAGE_BYTES);
        let with_magic_and_crc = |words: &[u64], magic: &[u8]| {
            let body = Vec::from_iter(words.iter().flat_map(|word| word.to_le_bytes()));
            [magic, &crc32c::crc32c(&body).to_le_bytes(), &body].concat()
        };
        // Start from the previous header without its magic and checksum, so word `i` is at offset `8 + 8 * i`.
        let mut header = Vec::from_iter((8..128).step_by(8).map(prev_field));
        header[0] &= 0xffff_ffff; // no flags
        // `lsn`, `batch_seq`, `prev_lsn` and `durable_lsn`.
        header[4..8].copy_from_slice(&[lsn, sequence, prev_field(40), lsn]);
        // `total_len` with `footer_offset`, `record_count`, and `prev_crc`.
        header[9..12].copy_from_slice(&[
            batch_bytes as u64 | (footer_offset as u64) << 32,
            record_count,
            prev_field(0) >> 32,
        ]);
        let header = with_magic_and_crc(&header, b"TLba");
        let header_crc = u32::from_le_bytes(header[4..8].try_into().unwrap());
        // `store_id`, `segment_seq`, `lsn`, `batch_seq`, the number of spans, `echo_batch_seq` (none), and
        // `header_crc`.
        let footer_header =
            [prev_field(16), prev_field(24), lsn, sequence, last_intact.len() as u64, 0, header_crc.into()];
        let footer = with_magic_and_crc(&[&footer_header[..], &spans].concat(), b"TLfo");

        let mut batch = vec![0; batch_bytes];
        batch[..header.len()].copy_from_slice(&header);
        batch[footer_offset..][..footer.len()].copy_from_slice(&footer);
        file.write_all_at(&batch, self.batch_offset + prev_batch_bytes).unwrap();
    }
}

const PARTITIONS: u64 = 12;

/// Starts a cluster with a record in one partition, and kills all nodes. Then, on nodes 1 and 2, tears the next entry
/// of every partition and of the consistent core.
fn cluster_after_power_loss() -> Cluster {
    let mut cluster = Cluster::start(&ClusterSpec { partitions: PARTITIONS, ..ClusterSpec::default() });
    cluster.append_acked("before\n", &["--partition", "0"]);
    cluster.run_ok(&["cluster", "set", "--balancing", "off"]);
    wait_for("equal logs", || {
        let log_ends = |node| {
            let end = |replica: &Value| {
                [replica["last"].clone(), replica["durable"].clone(), replica["high_water"].clone()]
            };
            Some(Vec::from_iter(cluster.status(node)?["partitions"].as_array()?.iter().map(end)))
        };
        let ends_on_node_1 = log_ends(1)?;
        (ends_on_node_1.iter().all(|[last, _, committed]| last == committed)
            && [log_ends(2)?, log_ends(3)?] == [ends_on_node_1.clone(), ends_on_node_1])
        .then_some(())
    });
    cluster.kill_all();
    let wal_ends = [1, 2, 3].map(|node| WalEnd::read(&cluster.paths(node).data));
    let newest_entry =
        |partition: &u64| (*partition, wal_ends.iter().map(|end| end.last_entries[partition]).max().unwrap());
    let last_intact = wal_ends[0].last_entries.keys().map(newest_entry).collect();
    wal_ends[..2].iter().for_each(|end| end.append_torn_batch(&last_intact));
    cluster
}

/// Waits until `health` reports torn entries for all partitions, and returns the recovery plan.
fn wait_recovery_plan(cluster: &Cluster) -> Vec<Value> {
    wait_for("`health` to report the torn entries", || {
        let health = cluster.command(&["health"]).json().pop()?;
        // The consistent core counts as one more partition.
        let all_partitions = format!("{} partitions", PARTITIONS + 1);
        let covers_all = |finding: &Value| {
            finding["kind"] == "torn_entries"
                && finding["text"].as_str().unwrap().starts_with(&all_partitions)
        };
        health["findings"].as_array()?.iter().any(covers_all).then_some(())
    });
    let plan = cluster.command(&["recover", "plan"]).json();
    assert!(
        plan.len() as u64 == PARTITIONS + 1 && plan.iter().any(|line| line["partition"] == CORE),
        "{plan:?}"
    );
    for line in &plan {
        // The plan keeps everything up to `kept_to`, and discards only the torn entry.
        let torn_index = line["kept_to"].as_u64().unwrap() + 1;
        assert_eq!(
            line["given_up"],
            json!({ "first": torn_index, "last": torn_index, "known_committed": false }),
            "{line}"
        );
    }
    plan
}

fn assert_recovered(cluster: &Cluster) {
    cluster.wait_serving();
    cluster.append_acked("after\n", &["--partition", "0"]);
    let read =
        tidelog(&["read", "--cluster", &cluster.cluster_addresses(), "--partition", "0", "--output", "text"]);
    assert_eq!(read.assert_success().stdout, "before\nafter\n");
}

#[test]
fn all_partitions_serve_again_after_power_loss_without_an_operator() {
    let mut cluster = cluster_after_power_loss();
    (1..=3).for_each(|node| cluster.spawn_node(node));
    assert_recovered(&cluster);
    // The consistent core counts as one more partition.
    wait_for("an alarm for every partition", || {
        let alarms = cluster.command(&["recover", "clear-alarm", "--dry-run"]).json();
        (alarms.len() as u64 == PARTITIONS + 1).then_some(())
    });
    let health = cluster.command(&["health"]).json().pop().unwrap();
    let findings = health["findings"].as_array().unwrap();
    assert!(findings.iter().any(|finding| finding["kind"] == "possible_loss"), "{health}");
    cluster.run_ok(&["recover", "clear-alarm"]);
    cluster.run_ok(&["health", "--wait", "60s"]);
    cluster.stop();
}

#[test]
fn node_replacement_continues_after_power_loss_recovery() {
    let mut cluster = cluster_after_power_loss();
    std::fs::remove_dir_all(&cluster.paths(3).data).unwrap();
    (1..=2).for_each(|node| cluster.spawn_node(node));
    cluster.spawn_joining(3);
    let plan = wait_recovery_plan(&cluster);
    cluster.run_ok(&["recover", "apply", "--lost", "3", "--plan", plan[0]["plan"].as_str().unwrap()]);
    cluster.run_ok(&["node", "add", "3", "--address", &cluster.address(3).to_string()]);
    cluster.run_ok(&["cluster", "set", "--balancing", "on"]);
    assert_recovered(&cluster);
    cluster.stop();
}
